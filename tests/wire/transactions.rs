//! Tests of both transaction protocols, on a standalone log and in a cluster.

use std::time::Duration;

use taffrail::config::Durability;
use taffrail::storage::MemoryStorage;
use taffrail::types::{NodeId, ProducerEpoch, ProducerId, Sequence};
use taffrail::wire::{Access, Operation, Resource, Server};
use taffrail::{BatchBuilder, Offset, Partition, TopicConfig};

use super::client::{Client, Request};
use super::{
    Broker, Cluster, Fetched, NOW, batch, batch_with, create_topic_request, fetch, metadata, produce, produce_request,
    produce_result, topic_error,
};
use crate::quotas::throttle_producers;
use crate::support::wait_until;

/// A producer with the transactional id `id`, which writes to the first partition of `orders`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Producer {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

impl Producer {
    pub(crate) fn init(coordinator: &mut Client) -> Result<Self, i16> {
        let mut response = coordinator.call(&Request::new(22, 0).string("id").i32(60_000));
        match response.skip(4).i16() {
            0 => Ok(Self { id: response.i64(), epoch: response.i16() }),
            code => Err(code),
        }
    }

    pub(crate) fn request(self, api_key: i16, version: i16) -> Request {
        Request::new(api_key, version).string("id").i64(self.id).i16(self.epoch)
    }

    pub(crate) fn add_partition(self, coordinator: &mut Client) -> i16 {
        coordinator.call(&self.request(24, 0).partition("orders", 0)).skip(4).partition().i16()
    }

    fn batch(self, sequence: i32, value: &str) -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        builder.set_producer(ProducerId(self.id), ProducerEpoch(self.epoch), Sequence(sequence));
        builder.set_transactional(true);
        batch_with(builder, value)
    }

    pub(crate) fn produce(self, leader: &mut Client, sequence: i32, value: &str) -> Result<i64, i16> {
        produce_result(leader.call(&produce_request(Some("id"), -1, "orders", &self.batch(sequence, value))))
    }

    /// Sends `WriteTxnMarkers`, as an operator's tool does.
    fn write_marker(self, leader: &mut Client, commits: bool) -> i16 {
        let marker = Request::flexible(27, 1).count(1).i64(self.id).i16(self.epoch).i8(commits.into());
        leader.call(&marker.count(1).compact("orders").numbers(&[0]).end(1).i32(0).end(2)).skip(23).i16()
    }

    /// Starts a transaction with one record.
    pub(crate) fn begin(client: &mut Client) -> Self {
        let producer = Self::init(client).unwrap();
        assert_eq!(producer.add_partition(client), 0);
        assert_eq!(producer.produce(client, 0, "open"), Ok(0));
        producer
    }

    pub(crate) fn end(self, coordinator: &mut Client, commits: bool) -> i16 {
        coordinator.call(&self.request(26, 2).i8(commits.into())).skip(4).i16()
    }
}

/// Repeats a request while the coordinator is still completing the previous transaction.
pub(crate) fn retry(mut request: impl FnMut() -> i16) -> i16 {
    let mut code = 0;
    wait_until("the previous transaction completes", || {
        code = request();
        code != 51
    });
    code
}

/// Aborts a transaction and commits the next one, both in the same epoch. Returns once the markers are written.
fn run_older_protocol(producer: Producer, coordinator: &mut Client, leader: &mut Client) {
    assert_eq!(producer.produce(leader, 0, "not added"), Err(48));
    assert_eq!(producer.add_partition(coordinator), 0);
    assert_eq!(producer.produce(leader, 1, "overtaking"), Err(19));
    assert_eq!(producer.produce(leader, 0, "aborted"), Ok(0));
    assert_eq!([false, false, true].map(|commits| retry(|| producer.end(coordinator, commits))), [0, 0, 48]);
    assert_eq!(producer.produce(leader, 1, "late"), Err(48));
    assert_eq!(retry(|| producer.add_partition(coordinator)), 0);
    assert_eq!(producer.produce(leader, 1, "committed"), Ok(2));
    assert_eq!(fetch(leader, "orders", 0).last_stable_offset, 2);
    assert_eq!([(); 2].map(|()| retry(|| producer.end(coordinator, true))), [0, 0]);
    let first = fetch(leader, "orders", 0);
    let second = fetch(leader, "orders", 2);
    assert_eq!((first.aborted, first.values[0].as_str()), (vec![0], "aborted"));
    assert_eq!(second, Fetched { last_stable_offset: 4, values: vec!["committed".to_owned()], ..Fetched::default() });
}

#[test]
fn broker_can_verify_and_add_partitions() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let producer = Producer::init(&mut client).unwrap();
    let request = |verify_only: bool| {
        let transaction = Request::flexible(24, 5).count(1).compact("id").i64(producer.id).i16(producer.epoch);
        transaction.i8(verify_only.into()).count(1).compact("orders").numbers(&[0]).end(3)
    };
    let authorize = |access: &Access<'_>| access.operation != Operation::ClusterAction;
    let restricted = Server::builder(&broker.log).authorizer(authorize).build().unwrap();
    assert_eq!(Client::connect(&restricted).call(&request(false)).skip(5).i16(), 31);
    let codes = [true, true, false, true].map(|verify_only| client.call(&request(verify_only)).skip(24).i16());
    assert_eq!(codes, [48, 48, 0, 0]);
    assert_eq!(producer.produce(&mut client, 0, "a"), Ok(0));
}

#[test]
fn older_protocol_keeps_the_epoch() {
    let broker = Broker::new();
    let producer = Producer::init(&mut broker.connect()).unwrap();
    run_older_protocol(producer, &mut broker.connect(), &mut broker.connect());
}

#[test]
fn previous_producer_stays_fenced_after_a_restart() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let [zombie, producer] = [(); 2].map(|()| Producer::init(&mut client).unwrap());
    run_older_protocol(producer, &mut client, &mut broker.connect());
    // The zombie's epoch is one below that of the last transaction. With KIP-890, it would own that transaction.
    let broker = broker.crash();
    let mut client = broker.connect();
    let reinitialize = Request::new(22, 4).i8(0).compact("id").i32(60_000).i64(zombie.id).i16(zombie.epoch).i8(0);
    assert_eq!(client.call(&reinitialize).skip(5).i16(), 90);
    assert_eq!((zombie.add_partition(&mut client), zombie.end(&mut client, true)), (47, 90));
    assert_eq!(zombie.produce(&mut client, 0, "fenced"), Err(47));
    assert_eq!(producer.add_partition(&mut client), 0);
}

#[test]
fn older_protocol_keeps_the_outcome_after_a_power_loss_on_an_unsynced_topic() {
    for seed in 0..8 {
        let broker = Broker::open(MemoryStorage::new(seed), |server| server);
        broker.log.create_topic("orders", TopicConfig::new().durability(Durability::Os)).unwrap();
        let mut client = broker.connect();
        let producer = Producer::init(&mut client).unwrap();
        assert_eq!(producer.add_partition(&mut client), 0);
        assert_eq!(producer.produce(&mut client, 0, "committed"), Ok(0));
        broker.log.partition(("orders", 0)).unwrap().sync().unwrap();
        assert_eq!(producer.end(&mut client, true), 0);
        assert_eq!(retry(|| producer.add_partition(&mut client)), 0);

        let broker = Broker::open(broker.storage.crash(seed), |server| server);
        let mut client = broker.connect();
        assert_eq!(retry(|| producer.end(&mut client, false)), 0);
        let Fetched { aborted, values, .. } = fetch(&mut client, "orders", 0);
        assert_eq!((aborted, values), (vec![], vec!["committed".to_owned()]), "seed {seed}");
    }
}

#[test]
fn timed_out_transaction_is_aborted_and_its_producer_fenced() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let producer = Producer::init(&mut client).unwrap();
    producer.add_partition(&mut client);
    producer.produce(&mut client, 0, "a").unwrap();
    for _ in 0..5 {
        broker.clock.advance(Duration::from_secs(60));
        broker.log.tick();
    }
    assert_eq!(producer.end(&mut client, true), 47);
    assert_eq!(fetch(&mut client, "orders", 0).aborted, [0]);
}

#[test]
fn newer_protocol_adds_partitions_implicitly_and_bumps_the_epoch() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let first = Producer::init(&mut client).unwrap();
    let send = |client: &mut Client, producer: Producer| {
        let request = Request::new(0, 12).i8(0).compact("id").i16(-1).i32(30_000).i8(2).compact("orders").i8(2).i32(0);
        client.call(&request.compact(producer.batch(0, "v")).raw(&[0; 3])).skip(14).i16()
    };
    assert_eq!(send(&mut client, first), 0);
    let mut response = client.call(&Request::new(26, 5).i8(0).compact("id").i64(first.id).i16(first.epoch).i8(1).i8(0));
    assert_eq!(response.skip(5).i16(), 0);
    let second = Producer { id: response.i64(), epoch: response.i16() };
    assert_eq!((second.id, second.epoch), (first.id, first.epoch + 1));
    assert_eq!([first, second].map(|producer| send(&mut client, producer)), [47, 0]);
    assert_eq!(fetch(&mut client, "orders", 0).last_stable_offset, 2);
}

impl Cluster {
    /// Returns the coordinator's node id and a new producer.
    fn init_producer(&self) -> (i32, Producer) {
        let mut response = self.connect(1).call(&Request::new(10, 1).string("id").i8(1));
        assert_eq!((response.skip(4).i16(), response.string()), (0, String::new()));
        let coordinator = response.i32();
        let mut producer = Err(0);
        wait_until("the coordinator has loaded", || {
            producer = Producer::init(&mut self.connect(coordinator));
            producer.is_ok()
        });
        (coordinator, producer.unwrap())
    }

    /// Creates `orders` with one partition, and elects the first replica.
    fn create_topic(&self, [leader, second, third]: [i32; 3]) {
        let request = Request::new(19, 2).i32(1).string("orders").i32(-1).i16(-1).i32(1).i32(0);
        let request = request.i32(3).i32(leader).i32(second).i32(third);
        let request = request.i32(1).string("retention.ms").string("-1").i32(30_000).i8(0);
        assert_eq!(topic_error(self.connect(second).call(&request)), 0);
        let duplicate = create_topic_request("orders", 1, ("flush.ms", "1"), false);
        assert_eq!(topic_error(self.connect(leader).call(&duplicate)), 36);
        let elect = Request::new(43, 0).partition("orders", 0).i32(30_000);
        assert!(matches!(self.connect(leader).call(&elect).skip(4).partition().i16(), 0 | 84));
        assert_eq!(self.connect(leader).call(&elect).skip(4).partition().i16(), 84);
        wait_until("all nodes know the leader", || {
            (0..3).all(|node| metadata(&mut self.connect(node), Some("orders")).topics[0].2 == [leader])
        });
    }
}

#[test]
fn clients_find_leaders_and_coordinators_in_a_cluster() {
    let cluster = Cluster::start(1);
    assert_eq!(metadata(&mut cluster.connect(2), None).brokers, [0, 1, 2].map(|id| (id, format!("node-{id}"), 9092)));
    let (coordinator, producer) = cluster.init_producer();
    let leader = (coordinator + 1) % 3;
    let follower = (coordinator + 2) % 3;
    assert_eq!(Producer::init(&mut cluster.connect(leader)).unwrap_err(), 16);

    // Give the partition another leader than the coordinator, so that verification and markers cross the network.
    cluster.create_topic([leader, follower, coordinator]);
    assert_eq!(produce(&mut cluster.connect(follower), "orders", &batch("a")), Err(6));
    assert_eq!(fetch(&mut cluster.connect(follower), "orders", 0).error, 6);
    run_older_protocol(producer, &mut cluster.connect(coordinator), &mut cluster.connect(leader));
}

/// The other nodes could have elected a new coordinator, which could have ended the transaction.
#[test]
fn an_isolated_coordinator_does_not_verify_a_transaction() {
    let cluster = Cluster::start(3);
    let (node, producer) = cluster.init_producer();
    cluster.create_topic([node, (node + 1) % 3, (node + 2) % 3]);
    let mut client = cluster.connect(node);
    assert_eq!(producer.add_partition(&mut client), 0);

    cluster.network.disconnect(NodeId(node.cast_unsigned()));
    let request = Request::new(0, 3).string("id").i16(-1).i32(200).partition("orders", 0);
    produce_result(client.call(&request.bytes(&producer.batch(0, "unverified")))).unwrap_err();
    let log = &cluster.logs[usize::try_from(node).unwrap()];
    assert_eq!(log.partition(("orders", 0)).unwrap().log_end_offset(), Offset::ZERO);
    cluster.network.reconnect(NodeId(node.cast_unsigned()));
}

/// An application that read the end of the stream would drop the connection, and with it the batch.
#[test]
fn connection_reads_nothing_while_a_batch_waits_for_its_append() {
    for is_throttled in [false, true] {
        let cluster = Cluster::start(1);
        let (coordinator, producer) = cluster.init_producer();
        let leader = (coordinator + 1) % 3;
        cluster.create_topic([leader, (leader + 1) % 3, coordinator]);
        assert_eq!(producer.add_partition(&mut cluster.connect(coordinator)), 0);
        if is_throttled {
            throttle_producers(&cluster.servers[usize::try_from(leader).unwrap()]);
        }

        // The leader cannot verify the transaction, so the batch waits.
        cluster.network.disconnect(NodeId(coordinator.cast_unsigned()));
        let mut client = cluster.connect(leader);
        client.send(&produce_request(Some("id"), -1, "orders", &producer.batch(0, "a")));
        assert_eq!(client.write(&[0]).unwrap(), 0, "throttled: {is_throttled}");
        cluster.network.reconnect(NodeId(coordinator.cast_unsigned()));
    }
}

fn describe_producers_request() -> Request {
    Request::flexible(61, 0).count(1).compact("orders").numbers(&[0, 0]).end(2)
}

fn describe_request(id: &str) -> Request {
    Request::flexible(65, 0).count(1).compact(id).end(1)
}

fn assert_first_transaction_aborts(leader: &mut Client) {
    wait_until("the marker is committed", || fetch(leader, "orders", 0).last_stable_offset == 2);
    assert_eq!(fetch(leader, "orders", 0).aborted, [0]);
}

#[test]
fn open_transaction_and_its_producer_are_described() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let Producer { id, epoch } = Producer::begin(&mut client);
    let producer = Request::expected().count(1).i64(id).i32(epoch.into()).i32(0).i64(NOW.0).i32(-1).i64(0);
    client.call(&describe_producers_request()).skip(21).assert_rest(&producer.end(4));
    let state = Request::expected().i16(0).compact("id").compact("Ongoing").i32(60_000).i64(NOW.0).i64(id).i16(epoch);
    client.call(&describe_request("id")).skip(6).assert_rest(&state.count(1).compact("orders").numbers(&[0]).end(3));
    assert_eq!(client.call(&describe_request("unknown")).skip(6).i16(), 105);
}

#[test]
fn transaction_is_listed_if_every_filter_matches() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let id = Producer::begin(&mut client).id;
    broker.clock.advance(Duration::from_millis(10));
    let mut list = |state: &str, producer, duration, pattern: &str| {
        let states = Request::flexible(66, 2).count(2).compact(state).compact("Odd");
        client.call(&states.count(1).i64(producer).i64(duration).compact(pattern).end(1))
    };
    let start = Request::expected().i16(0).count(1).compact("Odd");
    let found = start.clone().count(1).compact("id").i64(id).compact("Ongoing").end(2);
    list("Ongoing", id, 9, "i.").skip(5).assert_rest(&found);
    let nothing = start.count(0).end(1);
    list("Empty", id, 9, "i.").skip(5).assert_rest(&nothing);
    list("Ongoing", id + 1, 9, "i.").skip(5).assert_rest(&nothing);
    list("Ongoing", id, 10, "i.").skip(5).assert_rest(&nothing);
    list("Ongoing", id, 9, "i").skip(5).assert_rest(&nothing);
    assert_eq!(list("Ongoing", id, 9, "(").skip(5).i16(), 128);
}

#[test]
fn transactions_are_hidden_and_unchanged_without_permission() {
    let broker = Broker::new();
    let producer = Producer::begin(&mut broker.connect());
    let authorize = |access: &Access<'_>| {
        access.operation == Operation::Describe && access.resource != Resource::TransactionalId("id")
    };
    let server = Server::builder(&broker.log).authorizer(authorize).build().unwrap();
    let mut client = Client::connect(&server);
    assert_eq!(client.call(&describe_producers_request()).skip(18).i16(), 29);
    assert_eq!(client.call(&describe_request("id")).skip(6).i16(), 53);
    let nothing = Request::expected().i16(0).count(0).count(0).end(1);
    client.call(&Request::flexible(66, 0).count(0).count(0).end(1)).skip(5).assert_rest(&nothing);
    assert_eq!(producer.write_marker(&mut client, false), 31);
    assert_eq!(producer.end(&mut broker.connect(), true), 0);
}

#[test]
fn producer_cannot_commit_after_an_operator_aborts() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let producer = Producer::begin(&mut client);
    assert_eq!(producer.write_marker(&mut client, true), 42);
    assert_eq!(Producer { epoch: 7, ..producer }.write_marker(&mut client, false), 47);
    assert_eq!(broker.log_end_offset(), 1);
    assert_eq!([(); 2].map(|()| producer.write_marker(&mut client, false)), [0, 0]);
    assert_eq!(producer.end(&mut client, true), 90);
    broker.log.partition(("orders", 0)).unwrap().sync().unwrap();
    assert_first_transaction_aborts(&mut client);
}

#[test]
fn operator_aborts_through_the_coordinator_on_another_node() {
    let cluster = Cluster::start(1);
    let (node, producer) = cluster.init_producer();
    cluster.create_topic([(node + 1) % 3, (node + 2) % 3, node]);
    let mut coordinator = cluster.connect(node);
    let mut leader = cluster.connect((node + 1) % 3);
    assert_eq!(producer.add_partition(&mut coordinator), 0);
    assert_eq!(producer.produce(&mut leader, 0, "open"), Ok(0));
    assert_eq!(leader.call(&describe_request("id")).skip(6).i16(), 16);
    assert_eq!(producer.write_marker(&mut coordinator, false), 6);
    assert_eq!(producer.write_marker(&mut leader, false), 0);
    assert_eq!(retry(|| producer.end(&mut coordinator, true)), 90);
    assert_first_transaction_aborts(&mut leader);
}

#[test]
fn operator_aborts_a_transaction_that_no_coordinator_knows() {
    let broker = Broker::new();
    broker.log.clone().close().unwrap();
    let producer = Producer { id: 1 << 40, epoch: 3 };
    let partition = Partition::builder("/log/orders-0").storage(broker.storage.shared()).open().unwrap();
    let mut builder = BatchBuilder::new();
    builder.set_producer(ProducerId(producer.id), ProducerEpoch(producer.epoch), Sequence(0));
    builder.set_transactional(true);
    builder.push(&taffrail::Record::new("hanging").timestamp(NOW)).unwrap();
    partition.append(&mut builder).unwrap().wait().unwrap();
    partition.close().unwrap();

    let broker = broker.crash();
    let mut client = broker.connect();
    Producer::init(&mut client).unwrap();
    assert_eq!(fetch(&mut client, "orders", 0).last_stable_offset, 0);
    assert_eq!(producer.write_marker(&mut client, false), 0);
    assert_first_transaction_aborts(&mut broker.crash().connect());
}
