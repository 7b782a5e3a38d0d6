//! Consumer lag and partition statistics as seen from any node, and retention that waits for consumer groups.
//!
//! A *hold* (`Retention::hold_for_groups`) keeps the segments that a group has not consumed, up to a size limit.
//! Node 0 has no replicas.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use taffrail::clock::{Clock, SystemClock};
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, Retention};
use taffrail::lag::{LagAlert, LagMonitor};
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::{Error, Log, Offset, Record, TopicConfig};

use super::fetching::{append, append_values};
use crate::support::cluster::{Faults, TestCluster, active_nodes};
use crate::support::consumers::OnePartition as _;

const SECOND: Duration = Duration::from_secs(1);

fn commit(cluster: &TestCluster, partition: u32, offset: u64) {
    let mut consumer = cluster.log(0).consumer("g").assign([("t", partition)]).open().unwrap();
    consumer.commit_offsets([(("t", partition), Offset(offset))]).unwrap();
}

/// Starts a lag monitor, and returns it with a receiver for its alerts.
fn monitor(log: &Log) -> (LagMonitor, Receiver<LagAlert>) {
    let (sender, alerts) = channel();
    let builder = log.lag_monitor().on_alert(move |alert| {
        // The test may have dropped the receiver.
        let _ = sender.send(alert.clone());
    });
    (builder.start().unwrap(), alerts)
}

/// Returns a configuration in which each 900-byte record fills a segment, and retention deletes every segment that is
/// not held for group `g`.
fn held_topic(max_held_bytes: u64) -> TopicConfig {
    let retention = Retention::forever().bytes(1).hold_for_groups(["g"], max_held_bytes);
    TopicConfig::new().segment_bytes(1_000).retention(retention)
}

fn log_start(cluster: &TestCluster, node: u32, partition: u32) -> u64 {
    cluster.log(node).partition(("t", partition)).unwrap().log_start_offset().0
}

#[test]
fn lag_is_the_same_on_every_node_and_during_a_failover() {
    let cluster = TestCluster::builder(3).faults(Faults::LOSSY).start();
    cluster.create_topic(
        "t",
        TopicConfig::new().retention(Retention::forever().age(3600 * SECOND)).partitions(3).replication_factor(3),
    );
    for partition in 0..3 {
        append(&cluster, partition, 5);
        commit(&cluster, partition, partition.into());
    }
    let bytes = cluster.log(1).lag("g").unwrap().total.bytes;
    let check = |node| {
        let lag = cluster.log(node).lag("g").unwrap();
        assert_eq!(lag.partitions.iter().map(|lag| lag.records).collect::<Vec<_>>(), [5, 4, 3]);
        assert!(lag.partitions.iter().all(|lag| lag.time.is_some() && lag.time_to_deletion.is_some()));
        assert!(bytes > 0 && lag.total.bytes == bytes);
    };
    (0..=3).for_each(check);
    cluster.kill(3);
    (0..=2).for_each(check);
    assert!(matches!(cluster.log(0).lag("other"), Err(Error::UnknownGroup { .. })));
}

#[test]
fn describe_topic_returns_the_other_partitions_while_a_leader_is_down() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().partitions(3).replication_factor(1));
    let expected = [0, 1, 2].map(|partition| {
        append(&cluster, partition, u64::from(partition) + 1);
        cluster.log(cluster.leader("t", partition)).partition(("t", partition)).unwrap().stats()
    });
    for node in 0..=3 {
        assert_eq!(cluster.log(node).describe_topic("t").unwrap().partitions, expected);
    }
    cluster.kill(cluster.leader("t", 0));
    for limit in [2 * SECOND, SECOND / 50] {
        let start = cluster.now();
        let description = cluster.log(0).describe_topic("t").unwrap();
        let stats = cluster.log(0).stats().unwrap();
        assert!(cluster.now().since(start) <= limit);
        assert_eq!(description.partitions[1..], expected[1..]);
        assert!(matches!(description.unavailable[..], [(0, _)]));
        assert_eq!((stats.topics, stats.partitions), (1, 0));
        cluster.run_until("the leader is fenced", || cluster.state("t", 0).leader.is_none());
    }
}

#[test]
fn monitor_measures_rates_and_raises_alerts_across_a_failover() {
    let cluster = TestCluster::builder(3).faults(Faults::LOSSY).start();
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    commit(&cluster, 0, 0);
    let log = cluster.log(0);
    let (_monitor, alerts) = monitor(&log);
    for is_last_round in [false, true] {
        for _ in 0..8 {
            append(&cluster, 0, 10);
            cluster.run_for(SECOND);
        }
        let rate = log.stats().unwrap().produce_rate.unwrap();
        assert!((4.0..16.0).contains(&rate.records), "{rate:?}");
        if !is_last_round {
            let old = cluster.leader("t", 0);
            cluster.kill(old);
            cluster.run_until("a new leader is elected", || {
                let now = cluster.now();
                log.tick();
                assert_eq!(cluster.now(), now, "the monitor waited for another node");
                cluster.leader("t", 0) != old
            });
        }
    }
    assert_eq!(alerts.try_recv().ok(), None);
    commit(&cluster, 0, 1_000);
    cluster.run_until("the alert is raised", || matches!(alerts.try_recv(), Ok(LagAlert::InvalidOffset { .. })));
}

#[test]
fn unconsumed_records_are_retained_before_and_after_a_failover() {
    let cluster = TestCluster::builder(3).faults(Faults::LOSSY).start();
    cluster.create_topic("t", held_topic(1 << 20).partitions(3).replication_factor(3));
    (0..3).for_each(|partition| append_values(&cluster, partition, 8, &"x".repeat(900)));
    let all_start_at =
        |offset| (1..=2).all(|node| (0..3).all(|partition| log_start(&cluster, node, partition) == offset));
    cluster.run_for(3 * SECOND);
    assert!(all_start_at(0));
    for offset in [2, 5] {
        (0..3).for_each(|partition| commit(&cluster, partition, offset));
        cluster.run_until("the consumed records are deleted", || all_start_at(offset));
        cluster.run_for(3 * SECOND);
        assert!(all_start_at(offset));
        cluster.kill(3);
    }
}

#[test]
fn leader_that_cannot_reach_the_coordinator_retains_all_records() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("first", TopicConfig::new());
    let mut consumer = cluster.log(0).consumer("g").assign([("first", 0)]).open().unwrap();
    consumer.commit_offsets([(("first", 0), Offset(0))]).unwrap();
    // This node joins after the replicas of the offsets topic were assigned, so it is never the coordinator.
    cluster.restart(4);
    cluster.run_until("the node is active", || active_nodes(&cluster.log(0)).contains(&4));
    cluster.create_topic("t", held_topic(1 << 20).partitions(8).replication_factor(1));
    let partition = (0..8).find(|partition| cluster.leader("t", *partition) == 4).unwrap();
    append_values(&cluster, partition, 5, &"x".repeat(900));
    (1..=3).for_each(|node| cluster.block(4, node));
    cluster.run_for(SECOND);
    commit(&cluster, partition, 3);
    cluster.run_for(12 * SECOND);
    assert_eq!(log_start(&cluster, 4, partition), 0);
    cluster.heal();
    cluster.run_until("the consumed records are deleted", || log_start(&cluster, 4, partition) == 3);
}

#[test]
fn exceeded_hold_is_reported_once_to_running_monitors_on_every_node() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", held_topic(3_000).replication_factor(3));
    let monitors: Vec<_> = (0..=3).map(|node| monitor(&cluster.log(node))).collect();
    append_values(&cluster, 0, 8, &"x".repeat(900));
    cluster.run_for(3 * SECOND);
    let (_late_monitor, late_alerts) = monitor(&cluster.log(0));
    cluster.run_for(3 * SECOND);
    for (_, alerts) in &monitors {
        let alerts: Vec<_> = alerts.try_iter().collect();
        assert!(
            matches!(&alerts[..], [LagAlert::HoldExceeded { lost, .. }] if *lost == (Offset(0)..Offset(5))),
            "{alerts:?}"
        );
    }
    assert_eq!(late_alerts.try_recv().ok(), None);
}

#[test]
fn consumer_and_monitor_run_on_background_threads_and_are_freed() {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let timeout = 60 * SECOND;
    let config = ClusterConfig::new("test", [NodeId(0)]).offsets_topic_partitions(1);
    let network = InProcessNetwork::new();
    let storage = MemoryStorage::new(1);
    let builder = |id| Log::builder(format!("/{id}")).storage(storage.shared()).clock(Arc::clone(&clock));
    builder(0).format(NodeId(0), &config).unwrap();
    let open = |id| builder(id).cluster(NodeId(id), config.clone(), network.join(NodeId(id))).client_only(id == 1);
    let leader = open(0).open().unwrap();
    let client = open(1).open().unwrap();
    client.cluster().unwrap().wait_for_nodes(1, timeout).unwrap();
    client.create_topic("t", TopicConfig::new()).unwrap();
    let (monitor, alerts) = monitor(&client);
    let producer = leader.producer().open().unwrap();
    let mut consumer = client.consumer("g").assign([("t", 0)]).open().unwrap();
    for count in 1..=200 {
        let _delivery = producer.send("t", Record::new("value")).unwrap();
        assert_eq!(consumer.poll(timeout).unwrap().one_partition().next_offset(), Offset(count));
    }
    consumer.commit_offsets([(("t", 0), Offset(1_000))]).unwrap();
    assert!(matches!(alerts.recv_timeout(timeout), Ok(LagAlert::InvalidOffset { .. })));
    client.close().unwrap();
    leader.close().unwrap();
    drop((monitor, producer, consumer));
    assert_eq!(Arc::strong_count(&clock), 1);
}
