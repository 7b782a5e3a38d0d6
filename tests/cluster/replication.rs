//! Leaders and followers: fetching, the ISR, truncation, and the recovery of failed replicas.
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.
//!
//! A replica is *poisoned* after a failed sync: it rejects writes until its node reopens it.
//!
//! `cluster.block(from, to)` drops the messages that one node sends to another, until `cluster.heal()`.

use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::cluster::replication::{
    Fetch, FetchDecision, IsrChange, IsrOutcome, LeaderOutput, LogView, PartitionMetadata, Replication,
};
use taffrail::config::{CleanupPolicy, Durability, Retention};
use taffrail::storage::{Fault, Operation, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::NodeId;
use taffrail::{BatchBuilder, Error, Offset, Partition, Record, Timestamp, TopicConfig};

use crate::support::cluster::{Faults, TestCluster};
use crate::support::compacted::{batches, record_lines};
use crate::support::wal;

const TOPIC: &str = "orders";
const SECOND: Duration = Duration::from_secs(1);
/// Enough for a few round trips, and much less than the time for which a leader lets an empty fetch wait.
const MOMENT: Duration = Duration::from_millis(50);
/// The time for which a follower can lag before it is removed from the ISR (Kafka's `replica.lag.time.max.ms`).
const MAX_LAG: Duration = Duration::from_secs(4);

fn topic() -> TopicConfig {
    TopicConfig::new().partitions(1).replication_factor(3).retention(Retention::forever())
}

/// Starts three data nodes. Returns the leader of partition 0, followed by its followers in election order.
fn start(config: TopicConfig) -> (TestCluster, [u32; 3]) {
    let cluster = TestCluster::builder(3).config(|config| config.max_replica_lag(MAX_LAG)).start();
    cluster.create_topic(TOPIC, config);
    cluster.run_for(MOMENT);
    let leader = cluster.leader(TOPIC, 0);
    let followers = cluster.followers(TOPIC, 0);
    (cluster, [leader, followers[0], followers[1]])
}

fn replica(cluster: &TestCluster, node: u32) -> Partition {
    cluster.log(node).raw_partition(TOPIC, 0).unwrap()
}

/// Appends one batch per value, without running the cluster.
fn append(cluster: &TestCluster, node: u32, values: &[&str]) {
    for value in values {
        wal::append_unsynced(&replica(cluster, node), 1, value);
    }
}

/// Appends the values, and returns the time that it took to commit them.
#[track_caller]
fn commit(cluster: &TestCluster, node: u32, values: &[&str]) -> Duration {
    let leader = replica(cluster, node);
    let started = cluster.now();
    append(cluster, node, values);
    cluster.run_until("the records are committed", || leader.high_watermark() == leader.log_end_offset());
    cluster.now().since(started)
}

/// Runs until a new leader is elected and has had time to take over. Returns its id.
#[track_caller]
fn wait_for_failover(cluster: &TestCluster, old_leader: u32) -> u32 {
    let leader = cluster.wait_for_new_leader(TOPIC, 0, old_leader);
    cluster.run_for(MOMENT);
    leader
}

/// Runs until all replicas are in sync and have committed `values`, and checks that their batches are identical.
#[track_caller]
fn assert_converges(cluster: &TestCluster, values: &[&str]) {
    let has_converged = |node| {
        cluster
            .log(node)
            .partition((TOPIC, 0))
            .is_ok_and(|replica| replica.high_watermark() == replica.log_end_offset())
            && cluster.values(node, TOPIC, 0) == values
    };
    cluster.run_until("the replicas converge", || cluster.isr(TOPIC, 0) == [1, 2, 3] && (1..=3).all(has_converged));
    for node in [2, 3] {
        assert_eq!(batches(&replica(cluster, node)), batches(&replica(cluster, 1)));
    }
}

/// Fails all syncs in the directory of partition 0.
fn fail_syncs(cluster: &TestCluster, node: u32) {
    cluster.storage(node).fail_when(|operation| {
        let is_sync = operation.kind == OperationKind::Sync;
        (is_sync && operation.path.starts_with("/log/orders-0")).then_some(Fault::SyncFailure)
    });
}

#[test]
fn replicas_are_byte_identical_on_a_lossy_network() {
    for durability in [Durability::Auto, Durability::Sync] {
        let (cluster, [leader, ..]) = start(topic().durability(durability).segment_bytes(1024));
        cluster.set_faults(Faults::LOSSY);
        let values: Vec<_> = (0..100).map(|number| number.to_string()).collect();
        let values: Vec<_> = values.iter().map(String::as_str).collect();
        for chunk in values.chunks(3) {
            append(&cluster, leader, chunk);
            cluster.run_for(Duration::from_millis(7));
        }
        assert_converges(&cluster, &values);
    }
}

#[test]
fn each_commit_takes_one_round_trip() {
    let (cluster, [leader, follower, _]) = start(topic().durability(Durability::Auto));
    for _ in 0..20 {
        assert_eq!(commit(&cluster, leader, &["a"]), Duration::from_millis(2));
    }
    cluster.run_for(MOMENT);
    assert_eq!(replica(&cluster, follower).high_watermark(), Offset(20));
}

#[test]
fn sync_durability_commits_without_waiting_for_the_flush_interval() {
    let (cluster, nodes @ [leader, ..]) = start(topic().durability(Durability::Sync).flush_interval(60 * SECOND));
    wal::append(&replica(&cluster, leader), 1, "a");
    assert!(commit(&cluster, leader, &[]) < MOMENT);
    assert_eq!(nodes.map(|node| replica(&cluster, node).synced_offset()), [Offset(1); 3]);
}

#[test]
fn new_partition_interrupts_the_waiting_fetch() {
    let (cluster, _) = start(topic().partitions(3));
    cluster.create_topic("new", topic());
    let leader = cluster.log(cluster.leader("new", 0)).raw_partition("new", 0).unwrap();
    wal::append_unsynced(&leader, 1, "a");
    cluster.run_for(MOMENT);
    assert_eq!(leader.high_watermark(), Offset(1));
}

#[test]
fn append_to_a_follower_is_rejected() {
    let (cluster, [leader, follower, _]) = start(topic());
    commit(&cluster, leader, &["a"]);
    let error = replica(&cluster, follower).append(&mut wal::batch(1, "b")).unwrap_err();
    assert!(matches!(error, Error::NotLeader { .. }), "{error}");
    assert_converges(&cluster, &["a"]);
}

#[test]
fn failover_keeps_records_that_only_the_leader_knew_were_committed() {
    let (cluster, [leader, first, second]) = start(topic());
    commit(&cluster, leader, &["a", "b"]);
    cluster.power_loss(leader);
    assert_eq!([first, second].map(|node| replica(&cluster, node).high_watermark()), [Offset(0); 2]);
    assert_eq!(wait_for_failover(&cluster, leader), first);
    assert_eq!(replica(&cluster, first).high_watermark(), Offset(2));
    commit(&cluster, first, &["c"]);
    cluster.restart(leader);
    assert_converges(&cluster, &["a", "b", "c"]);
}

#[test]
fn deposed_leader_commits_nothing_and_truncates_by_epoch() {
    let (cluster, [leader, ..]) = start(topic());
    commit(&cluster, leader, &["a"]);
    cluster.isolate(leader);
    append(&cluster, leader, &["x", "y"]);
    let successor = wait_for_failover(&cluster, leader);
    commit(&cluster, successor, &["b", "c", "d"]);
    assert_eq!(replica(&cluster, leader).high_watermark(), Offset(1));
    cluster.heal();
    assert_converges(&cluster, &["a", "b", "c", "d"]);
}

#[test]
fn follower_ahead_of_the_new_leader_truncates() {
    let (cluster, [leader, behind, ahead]) = start(topic());
    commit(&cluster, leader, &["a"]);
    cluster.block(leader, behind);
    append(&cluster, leader, &["x"]);
    cluster.run_until("one follower has the record", || cluster.values(ahead, TOPIC, 0) == ["a", "x"]);
    cluster.kill(leader);
    cluster.heal();
    assert_eq!(wait_for_failover(&cluster, leader), behind);
    assert_eq!(cluster.values(ahead, TOPIC, 0), ["a"]);
}

#[test]
fn epochs_come_only_from_the_controller() {
    let (cluster, [leader, ..]) = start(topic());
    let first_epoch = cluster.state(TOPIC, 0).leader_epoch;
    commit(&cluster, leader, &["a"]);
    cluster.kill(leader);
    let successor = wait_for_failover(&cluster, leader);
    let epoch = cluster.state(TOPIC, 0).leader_epoch;
    assert_eq!(replica(&cluster, successor).end_offset_for_epoch(epoch), Some((epoch, Offset(1))));
    commit(&cluster, successor, &["b"]);
    cluster.restart(leader);
    assert_converges(&cluster, &["a", "b"]);
    for node in 1..=3 {
        assert_eq!(replica(&cluster, node).end_offset_for_epoch(first_epoch), Some((first_epoch, Offset(1))));
        assert_eq!(replica(&cluster, node).end_offset_for_epoch(epoch), Some((epoch, Offset(2))));
    }
}

#[test]
fn stalled_follower_delays_commits_by_the_lag_limit_and_rejoins() {
    let (cluster, [leader, stalled, _]) = start(topic());
    cluster.limit_bandwidth(leader, stalled, Some(1));
    let delay = commit(&cluster, leader, &["a"]);
    assert!((MAX_LAG..MAX_LAG + MOMENT).contains(&delay), "{delay:?}");
    assert!(!cluster.isr(TOPIC, 0).contains(&stalled));
    assert!(commit(&cluster, leader, &["b"]) < MOMENT);
    cluster.limit_bandwidth(leader, stalled, None);
    assert_converges(&cluster, &["a", "b"]);
}

#[test]
fn isr_shrinks_only_through_the_controller() {
    let (cluster, [leader, stalled, _]) = start(topic());
    cluster.kill(0);
    commit(&cluster, leader, &["a"]);
    cluster.block(leader, stalled);
    append(&cluster, leader, &["b"]);
    cluster.run_for(cluster.config().get_request_timeout() + 2 * MAX_LAG);
    assert_eq!(replica(&cluster, leader).high_watermark(), Offset(1));
    cluster.restart(0);
    commit(&cluster, leader, &[]);
}

#[test]
fn nothing_is_committed_below_min_isr() {
    let (cluster, [leader, first, second]) = start(topic());
    cluster.stop(first);
    commit(&cluster, leader, &["a"]);
    cluster.stop(second);
    append(&cluster, leader, &["b"]);
    cluster.run_for(3 * MAX_LAG);
    assert_eq!((cluster.isr(TOPIC, 0), replica(&cluster, leader).high_watermark()), (vec![leader], Offset(1)));
    cluster.restart(first);
    commit(&cluster, leader, &[]);
}

#[test]
fn eligible_replica_takes_over_when_the_last_leader_loses_its_disk() {
    let (cluster, [leader, stale, eligible]) = start(topic());
    cluster.stop(stale);
    commit(&cluster, leader, &["a"]);
    cluster.stop(eligible);
    assert_eq!(cluster.state(TOPIC, 0).eligible_leaders, [NodeId(eligible)]);
    cluster.wipe(leader);
    cluster.run_until("the leader is fenced", || cluster.state(TOPIC, 0).leader.is_none());
    cluster.restart(leader);
    cluster.restart(stale);
    cluster.run_for(10 * SECOND);
    assert_eq!(cluster.state(TOPIC, 0).leader, None);
    cluster.restart(eligible);
    assert_converges(&cluster, &["a"]);
}

#[test]
fn auto_durability_syncs_before_a_commit_only_while_the_leader_is_alone_in_the_isr() {
    let (cluster, [leader, first, second]) = start(topic().durability(Durability::Auto).min_insync_replicas(1));
    let synced_after = |value| {
        commit(&cluster, leader, &[value]);
        replica(&cluster, leader).synced_offset().0
    };
    assert_eq!(synced_after("a"), 0);
    cluster.stop(first);
    cluster.stop(second);
    assert_eq!(synced_after("b"), 2);
    cluster.restart(first);
    cluster.run_until("the follower rejoins", || cluster.isr(TOPIC, 0).len() == 2);
    cluster.run_for(MOMENT);
    assert_eq!(synced_after("c"), 2);
}

#[test]
fn wiped_leader_copies_the_log_from_its_successor() {
    let (cluster, [leader, ..]) = start(topic());
    commit(&cluster, leader, &["a", "b"]);
    cluster.wipe(leader);
    cluster.restart(leader);
    assert_converges(&cluster, &["a", "b"]);
}

#[test]
fn log_start_offset_reaches_idle_followers_and_respects_their_pins() {
    let (cluster, nodes @ [leader, _, pinned]) = start(topic());
    let log_starts = || nodes.map(|node| replica(&cluster, node).log_start_offset().0);
    commit(&cluster, leader, &["a", "b", "c"]);
    cluster.run_for(SECOND);
    let pin = replica(&cluster, pinned).pin(Offset(1)).unwrap();
    replica(&cluster, leader).delete_records(Offset(2)).unwrap();
    cluster.run_for(MOMENT);
    assert_eq!(log_starts(), [2, 2, 1]);
    drop(pin);
    cluster.run_for(SECOND);
    assert_eq!(log_starts(), [2, 2, 2]);
}

#[test]
fn lagging_follower_adopts_a_log_start_offset_inside_a_batch() {
    let (cluster, [leader, follower, _]) = start(topic());
    commit(&cluster, leader, &["a"]);
    cluster.stop(follower);
    wal::append_unsynced(&replica(&cluster, leader), 5, "b");
    commit(&cluster, leader, &["c"]);
    replica(&cluster, leader).delete_records(Offset(4)).unwrap();
    cluster.restart(follower);
    assert_converges(&cluster, &["b", "b", "c"]);
    assert_eq!(replica(&cluster, follower).log_start_offset(), Offset(4));
}

#[test]
fn followers_compact_and_keep_tombstones_for_an_absent_replica() {
    let config = topic().durability(Durability::Auto).cleanup_policy(CleanupPolicy::Compact).delete_retention(SECOND);
    let (cluster, nodes @ [leader, follower, absent]) = start(config);
    let assert_compacts_to = |node, expected: &[&str]| {
        for _ in 0..2 {
            cluster.run_for(2 * SECOND);
            replica(&cluster, node).roll().unwrap();
            cluster.log(node).compact((TOPIC, 0)).unwrap();
        }
        assert_eq!(record_lines(&replica(&cluster, node)), expected, "node {node}");
    };
    commit(&cluster, leader, &["a"]);
    cluster.stop(absent);
    commit(&cluster, leader, &["b"]);
    let mut batch = BatchBuilder::new();
    batch.push(&Record::tombstone("k").timestamp(Timestamp(1))).unwrap();
    batch.push(&Record::new("c").key("other").timestamp(Timestamp(1))).unwrap();
    // The append is deliberately not awaited.
    let _ = replica(&cluster, leader).append(&mut batch).unwrap();
    for node in [leader, follower] {
        assert_compacts_to(node, &["2 k -", "3 other c"]);
    }
    cluster.restart(absent);
    cluster.run_until("the follower rejoins", || cluster.isr(TOPIC, 0).len() == 3);
    // The leader still keeps the tombstone, because the follower that rejoined has not synced it. A power loss on that
    // follower could otherwise bring the key back.
    assert_compacts_to(leader, &["2 k -", "3 other c"]);
    replica(&cluster, absent).roll().unwrap();
    for node in nodes {
        assert_compacts_to(node, &["3 other c"]);
    }
}

#[test]
fn poisoned_leader_is_replaced_and_recovers() {
    let (cluster, [leader, ..]) = start(topic().durability(Durability::Auto));
    commit(&cluster, leader, &["a"]);
    fail_syncs(&cluster, leader);
    replica(&cluster, leader).sync().unwrap_err();
    let successor = wait_for_failover(&cluster, leader);
    assert!(commit(&cluster, successor, &["b"]) < MOMENT);
    cluster.run_for(3 * SECOND);
    assert!(!cluster.isr(TOPIC, 0).contains(&leader));
    cluster.storage(leader).clear_faults();
    assert_converges(&cluster, &["a", "b"]);
}

#[test]
fn poisoned_follower_is_reopened_only_after_reporting_to_the_controller() {
    let (cluster, [leader, follower, _]) = start(topic().durability(Durability::Sync));
    commit(&cluster, leader, &["a"]);
    cluster.block(follower, 0);
    fail_syncs(&cluster, follower);
    append(&cluster, leader, &["b"]);
    cluster.run_for(MOMENT);
    cluster.storage(follower).clear_faults();
    cluster.run_for(2 * SECOND);
    assert!(replica(&cluster, follower).poison_cause().is_some());
    assert_eq!(replica(&cluster, leader).high_watermark(), Offset(1));
    cluster.heal();
    assert_converges(&cluster, &["a", "b"]);
}

#[test]
fn poisoned_sole_replica_leads_again_after_recovery() {
    let cluster = TestCluster::new(1);
    cluster.create_topic(TOPIC, topic().replication_factor(1));
    commit(&cluster, 1, &["a"]);
    fail_syncs(&cluster, 1);
    append(&cluster, 1, &["b"]);
    cluster.run_until("the partition is offline", || cluster.state(TOPIC, 0).leader.is_none());
    cluster.storage(1).clear_faults();
    cluster.run_for(2 * SECOND);
    commit(&cluster, 1, &["c"]);
    assert_eq!(cluster.values(1, TOPIC, 0)[0], "a");
}

#[test]
fn corrupt_leader_is_repaired_from_its_successor() {
    let (cluster, [leader, absent, _]) = start(topic());
    cluster.stop(absent);
    commit(&cluster, leader, &["a", "b"]);
    // Byte 65 is in the first record, after the 61-byte batch header.
    cluster.storage(leader).flip_bit("/log/orders-0/00000000000000000000.log", 65, 0).unwrap();
    cluster.restart(absent);
    wait_for_failover(&cluster, leader);
    assert_converges(&cluster, &["a", "b"]);
}

#[test]
fn follower_without_space_backs_off_for_that_partition_only() {
    let (cluster, [leader, follower, _]) = start(topic().partitions(6));
    commit(&cluster, leader, &["a"]);
    let storage = cluster.storage(follower);
    storage.record_history();
    let is_append =
        |operation: &Operation| operation.kind == OperationKind::Write && operation.path.starts_with("/log/orders-0");
    storage.fail_when(move |operation| is_append(operation).then_some(Fault::NoSpace));
    append(&cluster, leader, &["b"]);
    cluster.run_for(2 * SECOND);
    assert!(storage.history().into_iter().filter(is_append).count() < 20);

    let sibling = (1..6).find(|index| cluster.leader(TOPIC, *index) == leader).unwrap();
    let sibling = cluster.log(leader).raw_partition(TOPIC, sibling).unwrap();
    wal::append_unsynced(&sibling, 1, "c");
    cluster.run_for(MOMENT);
    assert_eq!(sibling.high_watermark(), Offset(1));
    storage.clear_faults();
    assert_converges(&cluster, &["a", "b"]);
}

#[test]
fn idle_traffic_does_not_grow_with_the_partition_count() {
    let [few, many] = [3, 90].map(|partitions| {
        let (cluster, _) = start(topic().partitions(partitions));
        let before = cluster.bytes_sent();
        cluster.run_for(2 * MAX_LAG);
        assert_eq!(cluster.state(TOPIC, 0).partition_epoch, 0, "idle followers stay in sync");
        cluster.bytes_sent() - before
    });
    assert!(many < few + few / 10, "{many} bytes, compared with {few}");
}

/// A replication protocol that commits records that do not exist, and always asks to be polled again immediately.
#[derive(Debug)]
struct FaultyReplication;

impl Replication for FaultyReplication {
    fn on_metadata(&mut self, _: &PartitionMetadata<'_>, _: &LogView<'_>, _: MonotonicTime) {}

    fn on_fetch(&mut self, _: &Fetch, _: &LogView<'_>, _: MonotonicTime) -> FetchDecision {
        FetchDecision::OutOfRange
    }

    fn on_isr_outcome(&mut self, _: &IsrChange, _: IsrOutcome, _: MonotonicTime) {}

    fn poll(&mut self, _: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        let mut output = LeaderOutput::new(Offset::MAX);
        output.deadline = Some(now);
        output
    }
}

#[test]
fn faulty_custom_replication_commits_nothing() {
    let cluster = TestCluster::builder(3).customize(|_, log| log.replication(|_| Box::new(FaultyReplication))).start();
    cluster.create_topic(TOPIC, topic());
    let leader = cluster.leader(TOPIC, 0);
    let producer = cluster.log(leader).producer().open().unwrap();
    let error = producer.send(TOPIC, Record::new("a")).unwrap().wait().unwrap_err();
    assert!(matches!(error, Error::DeliveryUnknown { .. }), "{error}");
    assert!(format!("{error:?}").contains("high watermark beyond the log end offset"), "{error:?}");
    cluster.run_for(SECOND);
    assert_eq!(replica(&cluster, leader).high_watermark(), Offset(0));
}

/// A replica that could not write for a while still has all committed records.
#[test]
fn electing_a_replica_whose_disk_was_full_is_not_reported_as_loss() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().replication_factor(3).durability(Durability::Os));
    let producer = cluster.log(0).producer().open().unwrap();
    producer.send("t", Record::new("committed")).unwrap().wait().unwrap();
    let leader = cluster.leader("t", 0);
    let followers = cluster.followers("t", 0);
    cluster.stop(followers[1]);

    // The remaining follower is elected, but cannot store its leader epoch.
    cluster.storage(followers[0]).set_disk_full();
    cluster.kill(leader);
    cluster.run_for(Duration::from_secs(15));
    cluster.storage(followers[0]).clear_disk_full();
    cluster.run_for(Duration::from_secs(15));

    cluster.power_loss(leader);
    cluster.restart(leader);
    cluster.restart(followers[1]);
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0) == [1, 2, 3]);
    assert_eq!(cluster.values(leader, "t", 0), ["committed"]);
    assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
}
