//! Kafka clients of a node whose disk is full or frozen.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, Retention};
use taffrail::storage::MemoryStorage;
use taffrail::types::{NodeId, ProducerEpoch, ProducerId, Sequence};
use taffrail::wire::Server;
use taffrail::{BatchBuilder, Log, TopicConfig};

use super::client::Client;
use super::{Broker, batch, batch_with, fetch, produce};
use crate::support::broken_disk::BrokenDisk;
use crate::support::cluster::active_nodes;
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

/// More than the space that a partition with one record has allocated.
const LARGE_BYTES: usize = 10_000;
const NOT_ENOUGH_REPLICAS: i16 = 19;
const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
const KAFKA_STORAGE_ERROR: i16 = 56;

fn send(client: &mut Client, producer: i64, epoch: i16, sequence: i32, value: &str) -> Result<i64, i16> {
    let mut builder = BatchBuilder::new();
    builder.set_producer(ProducerId(producer), ProducerEpoch(epoch), Sequence(sequence));
    produce(client, "orders", &batch_with(builder, value))
}

/// After `OUT_OF_ORDER_SEQUENCE_NUMBER`, librdkafka starts a new epoch for all of its partitions. It then sends batches
/// again that another leader has already written.
#[test]
fn batch_after_a_retriable_error_gets_a_retriable_error() {
    let large = "b".repeat(LARGE_BYTES);
    // Each case has the epoch and sequence of an appended batch, and those of the rejected batch that follows it.
    for (appended, epoch, rejected) in [(0, 0, 1), (7, 1, 0), (i32::MAX - 1, 0, i32::MAX)] {
        let broker = Broker::new();
        let client = &mut broker.connect();
        let next = Sequence(rejected).plus(1).0;
        assert_eq!(send(client, 1, 0, appended, "a"), Ok(0));
        BrokenDisk::Full.apply(&broker.storage);
        assert_eq!(send(client, 1, epoch, rejected, &large), Err(KAFKA_STORAGE_ERROR));
        assert_eq!(send(client, 1, epoch, next, "c"), Err(NOT_ENOUGH_REPLICAS));
        BrokenDisk::repair(&broker.storage);
        assert_eq!(send(client, 1, epoch, next, "c"), Err(NOT_ENOUGH_REPLICAS));
        assert_eq!(send(client, 1, epoch, rejected, &large), Ok(1));
        assert_eq!(send(client, 1, epoch, next, "c"), Ok(2));
        assert_eq!(fetch(client, "orders", 0).values, ["a", &large, "c"]);
        assert_eq!(send(client, 1, epoch, next + 5, "d"), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
    }
}

#[test]
fn batch_after_a_retriable_error_gets_a_retriable_error_however_many_were_rejected() {
    let large = "b".repeat(LARGE_BYTES);
    let broker = Broker::new();
    let client = &mut broker.connect();
    assert_eq!(send(client, 0, 0, 0, "a"), Ok(0));
    BrokenDisk::Full.apply(&broker.storage);
    for producer in 1..1_100 {
        assert_eq!(send(client, producer, 0, 0, &large), Err(KAFKA_STORAGE_ERROR));
    }
    assert_eq!(send(client, 0, 0, 1, &large), Err(KAFKA_STORAGE_ERROR));
    assert_eq!(send(client, 0, 0, 2, "c"), Err(NOT_ENOUGH_REPLICAS));
}

#[test]
fn batch_after_a_final_error_is_out_of_order() {
    let broker = Broker::new();
    broker.log.set_topic_config("orders", TopicConfig::new().max_message_bytes(200)).unwrap();
    let client = &mut broker.connect();
    assert_eq!(send(client, 1, 0, 0, "a"), Ok(0));
    send(client, 1, 0, 1, &"b".repeat(200)).unwrap_err();
    assert_eq!(send(client, 1, 0, 2, "c"), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
}

#[test]
fn leader_that_freezes_under_a_kafka_client_is_fenced_and_accepts_no_more_clients() {
    // No session expires during the test, so the node must ask to be fenced.
    let config = ClusterConfig::new("test", [NodeId(0)])
        .session_timeout(10 * WATCHDOG)
        .max_replica_lag(Duration::from_millis(1_500));
    let network = InProcessNetwork::new();
    let disks = [0, 1, 2, 3].map(|seed| HookedStorage::new(MemoryStorage::new(seed).shared()));
    let logs = [0, 1, 2, 3].map(|id| {
        let builder = || Log::builder("/log").storage(disks[id as usize].shared()).disk_reserve_bytes(0);
        if id == 0 {
            builder().format(NodeId(id), &config).unwrap();
        }
        let builder = builder().client_only(id == 0).advertised_address(format!("node-{id}"), 9092);
        builder.cluster(NodeId(id), config.clone(), network.join(NodeId(id))).open().unwrap()
    });
    let servers = logs.each_ref().map(|log| Server::builder(log).build().unwrap());
    logs[0].cluster().unwrap().wait_for_nodes(4, WATCHDOG).unwrap();
    logs[0].create_topic("orders", TopicConfig::new().retention(Retention::forever())).unwrap();
    let state = || logs[0].partition_states("orders").unwrap().remove(0);
    let leader = state().leader.unwrap();
    let server = &servers[leader.0 as usize];
    let mut writer = Client::connect(server);
    let mut idle = Client::connect(server);
    wait_until("the leader accepts records", || produce(&mut writer, "orders", &batch("a")).is_ok());

    std::thread::scope(|scope| {
        let frozen = disks[leader.0 as usize].freeze();
        scope.spawn(move || writer.write(&super::produce_request(None, -1, "orders", &batch("b")).frame()));
        wait_until("the leader is fenced", || !active_nodes(&logs[0]).contains(&leader.0));
        assert!(server.accept("192.0.2.1").is_err());
        assert!(idle.write(&[]).is_err());
        wait_until("a successor is known", || state().leader != Some(leader));
        let successor = state().leader.unwrap();
        let mut client = Client::connect(&servers[successor.0 as usize]);
        wait_until("the successor accepts records", || produce(&mut client, "orders", &batch("c")).is_ok());
        drop(frozen);
    });
    wait_until("the node has rejoined", || state().isr.contains(&leader));
    let fetched = fetch(&mut Client::connect(&servers[state().leader.unwrap().0 as usize]), "orders", 0);
    assert_eq!(fetched.values, ["a", "c"], "{fetched:?} from {:?}", state());
    server.accept("192.0.2.1").unwrap();
}

#[test]
fn blocked_partition_delays_no_kafka_client_of_another() {
    let config = ClusterConfig::new("test", [NodeId(0)]).session_timeout(10 * WATCHDOG).io_threads(1);
    let network = InProcessNetwork::new();
    let disks = [0, 1].map(|seed| HookedStorage::new(MemoryStorage::new(seed).shared()));
    let builder = |id: u32| Log::builder("/log").storage(disks[id as usize].shared()).disk_reserve_bytes(0);
    builder(0).format(NodeId(0), &config).unwrap();
    let logs = [0, 1].map(|id| {
        let builder = builder(id).advertised_address(format!("node-{id}"), 9092);
        builder.cluster(NodeId(id), config.clone(), network.join(NodeId(id))).open().unwrap()
    });
    let servers = logs.each_ref().map(|log| Server::builder(log).build().unwrap());
    logs[0].cluster().unwrap().wait_for_nodes(2, WATCHDOG).unwrap();
    let leader = |topic| logs[0].partition_states(topic).unwrap()[0].leader.unwrap().0 as usize;
    let connect = |topic| Client::connect(&servers[leader(topic)]);
    for topic in ["history", "live"] {
        logs[0].create_topic(topic, TopicConfig::new().replication_factor(2).retention(Retention::forever())).unwrap();
        wait_until("the leader accepts records", || produce(&mut connect(topic), topic, &batch("a")).is_ok());
    }

    std::thread::scope(|scope| {
        let (_release_on_drop, released) = crossbeam_channel::unbounded::<()>();
        let blocked = Arc::new(AtomicUsize::new(0));
        // The follower may get the batch from the leader's memory. Its write blocks in that case.
        let follower = 1 - leader("history");
        for (node, point) in [(leader("history"), HookPoint::BeforeRead), (follower, HookPoint::BeforeWrite)] {
            let released = released.clone();
            let blocked = Arc::clone(&blocked);
            disks[node].set_hook(point, move |path| {
                if path.to_string_lossy().contains("history-") {
                    blocked.fetch_add(1, Ordering::SeqCst);
                    released.recv().unwrap_err();
                }
                Ok(())
            });
        }
        scope.spawn(|| fetch(&mut connect("history"), "history", 0));
        scope.spawn(|| produce(&mut connect("history"), "history", &batch("b")));
        wait_until("the fetch and the replication block", || blocked.load(Ordering::SeqCst) >= 2);
        assert_eq!(produce(&mut connect("live"), "live", &batch("b")), Ok(1));
        assert_eq!(fetch(&mut connect("live"), "live", 0).values, ["a", "b"]);
    });
}
