//! A producer gives up on a connection, and a request that it had sent there arrives during its next transaction. In
//! the protocol before KIP-890, both transactions have the same epoch.

use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::wire::{Disconnect, Server};

use super::client::{Client, Request, Response};
use super::transactions::{Producer, retry};
use super::{Broker, fetch};
use crate::support::cluster::TestCluster;

const COORDINATOR_NOT_AVAILABLE: i16 = 15;
const CONCURRENT_TRANSACTIONS: i16 = 51;

fn add_offsets(producer: Producer, client: &mut Client) -> i16 {
    client.call(&producer.request(25, 0).string("g")).skip(4).i16()
}

fn commit_offset(producer: Producer, client: &mut Client, offset: i64) -> i16 {
    let request = Request::new(28, 0).string("id").string("g").i64(producer.id).i16(producer.epoch);
    client.call(&request.partition("orders", 0).i64(offset).string("")).skip(4).partition().i16()
}

#[track_caller]
fn assert_refused(code: i16, client: &mut Client) {
    assert_eq!(code, COORDINATOR_NOT_AVAILABLE);
    // A client that still uses the connection must be made to open a new one.
    assert!(matches!(client.try_read_frame(), Err(Disconnect::Replaced)));
}

#[test]
fn delayed_commit_or_abort_does_not_end_the_next_transaction() {
    for commits in [false, true] {
        let broker = Broker::new();
        let [mut old, mut new] = [(); 2].map(|()| broker.connect());
        let producer = Producer::begin(&mut old);
        assert_eq!(producer.end(&mut new, commits), 0);
        assert_eq!(retry(|| producer.add_partition(&mut new)), 0);
        assert_eq!(producer.produce(&mut new, 1, "first"), Ok(2));

        assert_refused(producer.end(&mut old, commits), &mut old);
        assert_eq!(producer.produce(&mut new, 2, "second"), Ok(3));
        assert_eq!(fetch(&mut new, "orders", 0).last_stable_offset, 2);
        assert_eq!([(); 2].map(|()| retry(|| producer.end(&mut new, true))), [0, 0]);
        let fetched = fetch(&mut new, "orders", 2);
        assert_eq!((fetched.aborted, fetched.values), (vec![], vec!["first".to_owned(), "second".to_owned()]));
    }
}

#[test]
fn delayed_request_begins_no_transaction() {
    for add in [Producer::add_partition, add_offsets] {
        let broker = Broker::new();
        let [mut old, mut new] = [(); 2].map(|()| broker.connect());
        let producer = Producer::init(&mut old).unwrap();
        assert_eq!(add(producer, &mut new), 0);
        assert_eq!([(); 2].map(|()| retry(|| producer.end(&mut new, true))), [0, 0]);

        assert_refused(add(producer, &mut old), &mut old);
        assert_eq!(producer.end(&mut new, false), 48, "no transaction should be ongoing");
    }
}

#[test]
fn delayed_offset_commit_does_not_replace_that_of_the_next_transaction() {
    let broker = Broker::new();
    let [mut old, mut new] = [(); 2].map(|()| broker.connect());
    let producer = Producer::init(&mut old).unwrap();
    assert_eq!((add_offsets(producer, &mut new), commit_offset(producer, &mut new, 5)), (0, 0));
    assert_eq!(producer.end(&mut new, true), 0);
    assert_eq!((retry(|| add_offsets(producer, &mut new)), commit_offset(producer, &mut new, 10)), (0, 0));

    assert_refused(commit_offset(producer, &mut old, 5), &mut old);
    assert_eq!([(); 2].map(|()| retry(|| producer.end(&mut new, true))), [0, 0]);
    assert_eq!(broker.log.committed_offset("g", ("orders", 0)).unwrap().unwrap().offset.0, 10);
}

#[test]
fn producer_that_reconnects_before_every_request_commits() {
    let broker = Broker::new();
    let producer = Producer::init(&mut broker.connect()).unwrap();
    for sequence in 0..3 {
        assert_eq!(retry(|| producer.add_partition(&mut broker.connect())), 0);
        assert_eq!(add_offsets(producer, &mut broker.connect()), 0);
        assert_eq!(commit_offset(producer, &mut broker.connect(), sequence.into()), 0);
        producer.produce(&mut broker.connect(), sequence, "value").unwrap();
        assert_eq!([(); 2].map(|()| retry(|| producer.end(&mut broker.connect(), true))), [0, 0]);
    }
    assert_eq!(fetch(&mut broker.connect(), "orders", 0).last_stable_offset, 6);
}

#[test]
fn connections_of_a_fenced_producer_replace_none_of_its_successor() {
    let broker = Broker::new();
    let [mut successor_client, mut zombie_client] = [(); 2].map(|()| broker.connect());
    let zombie = Producer::init(&mut zombie_client).unwrap();
    assert_eq!((zombie.add_partition(&mut zombie_client), zombie.end(&mut zombie_client, false)), (0, 0));
    let successor = Producer::init(&mut successor_client).unwrap();
    assert_eq!(successor.add_partition(&mut successor_client), 0);
    assert_eq!(zombie.end(&mut broker.connect(), true), 90);
    assert_eq!(successor.end(&mut successor_client, true), 0);
}

/// The new coordinator does not know which connections the producer has used on other nodes.
#[test]
fn delayed_abort_does_not_end_a_transaction_on_a_new_coordinator() {
    let builder = TestCluster::builder(3).config(|config| config.transaction_topic_partitions(1));
    let cluster = builder.customize(|_, builder| builder.advertised_address("broker", 9092)).start();
    cluster.create_topic("orders", TopicConfig::new());
    drop(cluster.log(0).transactional_producer("setup").open().unwrap());
    let call = |client: &mut Client, request: &Request| {
        client.send(request);
        let mut frame = None;
        cluster.run_until("the response arrives", || {
            frame = client.try_read_frame().unwrap();
            frame.is_some()
        });
        let mut response = Response(frame.unwrap());
        response.skip(8);
        response
    };
    let servers = [0, 1, 2, 3].map(|node| Server::builder(&cluster.log(node)).build().unwrap());
    let connect = |node: u32| Client::connect(&servers[node as usize]);
    let mut abandoned = [0, 1, 2, 3].map(connect);

    let first = cluster.leader("__transaction_state", 0);
    let mut client = connect(first);
    let mut response = call(&mut client, &Request::new(22, 0).string("id").i32(60_000));
    assert_eq!(response.i16(), 0);
    let producer = Producer { id: response.i64(), epoch: response.i16() };
    assert_eq!(call(&mut client, &producer.request(24, 0).partition("orders", 0)).partition().i16(), 0);

    cluster.stop(first);
    let second = cluster.wait_for_new_leader("__transaction_state", 0, first);
    cluster.run_for(Duration::from_secs(1));
    let end = |commits: bool| producer.request(26, 2).i8(commits.into());
    let old = &mut abandoned[second as usize];
    assert_eq!(call(old, &end(false)).i16(), CONCURRENT_TRANSACTIONS);
    // The transaction is still ongoing. A client that has read the error is alive, so it may use its connection.
    assert_eq!(call(old, &end(true)).i16(), 0);
}
