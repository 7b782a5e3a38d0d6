//! Replicas that cannot be trusted: volumes that lose unsynced writes without a reboot, and directories that return
//! from an old copy.
//!
//! Node 0 is the controller and holds no replicas. The data nodes are numbered from 1.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::cluster::DataLoss;
use taffrail::config::{CleanupPolicy, Durability};
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Offset, Record, TopicConfig};

use crate::support::cluster::{TestCluster, active_nodes};
use crate::support::trees::copy_over;
use crate::support::{fault_stride, sample};

const SECOND: Duration = Duration::from_secs(1);
/// Longer than the session timeout.
const OUTAGE: Duration = Duration::from_secs(15);

fn start(config: TopicConfig) -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", config);
    assert_eq!(cluster.leader("t", 0), 1);
    cluster
}

fn values(numbers: Range<u32>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

/// Sends the numbers, and waits until they are acknowledged and every follower knows that they are committed.
fn send(cluster: &TestCluster, numbers: Range<u32>) {
    let producer = cluster.log(0).producer().open().unwrap();
    for value in values(numbers) {
        producer.send("t", Record::new(&value).key(&value)).unwrap().wait().unwrap();
    }
    cluster.run_for(SECOND);
}

/// Appends a record to the log of a node that considers itself the leader, without waiting for a commit.
fn append(cluster: &TestCluster, node: u32, value: &str) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).timestamp(cluster.clock().wall())).unwrap();
    let partition = cluster.log(node).raw_partition("t", 0).unwrap();
    let _uncommitted = partition.append(&mut batch).unwrap();
}

/// Starts the nodes one after the other, and gives the controller time to elect each of them.
fn start_nodes(cluster: &TestCluster, nodes: &[u32]) {
    for &node in nodes {
        cluster.restart(node);
        cluster.run_for(OUTAGE);
    }
}

/// Stops a node, copies its directory, and starts it again.
fn copy_directory(cluster: &TestCluster, node: u32) -> MemoryStorage {
    cluster.stop(node);
    let copy = cluster.storage(node).snapshot();
    start_nodes(cluster, &[node]);
    copy
}

fn losses(cluster: &TestCluster) -> Vec<DataLoss> {
    cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss
}

/// Returns the contents of the segments that a node saved before it truncated them.
fn saved_segments(cluster: &TestCluster, node: u32) -> Vec<u8> {
    let storage = cluster.storage(node);
    let mut bytes = Vec::new();
    for path in storage.paths() {
        if path.extension().is_some_and(|extension| extension == "kept") {
            bytes.extend(storage.durable_contents(path).unwrap());
        }
    }
    bytes
}

#[track_caller]
fn assert_nothing_lost(cluster: &TestCluster, expected: &[String]) {
    let replica_count = cluster.state("t", 0).replicas.len();
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0).len() == replica_count);
    cluster.run_for(SECOND);
    for node in cluster.isr("t", 0) {
        assert_eq!(cluster.values(node, "t", 0), expected, "node {node}");
    }
    assert_eq!(losses(cluster), []);
}

#[test]
fn volume_that_loses_unsynced_writes_without_a_reboot_erases_nothing() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..100);
    cluster.stop(3);
    send(&cluster, 100..200);
    cluster.kill(2);
    cluster.lose_unsynced_writes(1);
    start_nodes(&cluster, &[1, 3]);
    assert_eq!(cluster.state("t", 0).leader, None);
    start_nodes(&cluster, &[2]);
    assert_nothing_lost(&cluster, &values(0..200));
}

#[test]
fn directory_restored_from_an_old_copy_erases_nothing() {
    for durability in sample([Durability::Auto, Durability::Sync]) {
        let cluster = start(TopicConfig::new().durability(durability));
        send(&cluster, 0..100);
        let copy = copy_directory(&cluster, 3);
        send(&cluster, 100..200);
        (1..=3).for_each(|node| cluster.stop(node));
        cluster.restore(3, copy);
        start_nodes(&cluster, &[3, 2, 1]);
        assert_nothing_lost(&cluster, &values(0..200));
    }
}

#[test]
fn snapshot_of_a_running_node_erases_nothing_in_any_start_order() {
    for damaged in sample(1..=3) {
        let orders = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];
        for order in orders.into_iter().step_by(fault_stride()) {
            let cluster = start(TopicConfig::new().durability(Durability::Sync));
            send(&cluster, 0..3);
            let snapshot = cluster.storage(damaged).snapshot();
            send(&cluster, 3..6);
            (1..=3).for_each(|node| cluster.kill(node));
            cluster.restore(damaged, snapshot);
            cluster.run_for(OUTAGE);
            start_nodes(&cluster, &order);
            assert_nothing_lost(&cluster, &values(0..6));
        }
    }
}

#[test]
fn snapshot_that_is_copied_over_a_cleanly_stopped_node_erases_nothing() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..100);
    cluster.run_for(OUTAGE);
    let snapshot = cluster.storage(3).snapshot();
    send(&cluster, 100..200);
    cluster.kill(1);
    cluster.kill(2);
    cluster.run_for(OUTAGE);
    cluster.stop(3);
    // The snapshot has no clean-shutdown file, so the newer one stays.
    copy_over(&snapshot, &cluster.storage(3), "/log");
    cluster.run_for(OUTAGE);
    start_nodes(&cluster, &[3, 1, 2]);
    assert_nothing_lost(&cluster, &values(0..200));
}

#[test]
fn snapshot_that_is_copied_over_newer_segments_leaves_no_gap() {
    for policy in sample([CleanupPolicy::Compact, CleanupPolicy::Delete]) {
        for directory in sample(["/log", "/log/t-0"]) {
            for stopped in sample([&[1][..], &[1, 2, 3]]) {
                let cluster = start(TopicConfig::new().cleanup_policy(policy).segment_bytes(1_000));
                send(&cluster, 0..20);
                cluster.run_for(OUTAGE);
                let snapshot = cluster.storage(1).snapshot();
                send(&cluster, 20..60);
                cluster.run_for(OUTAGE);
                for &node in stopped {
                    cluster.kill(node);
                }
                copy_over(&snapshot, &cluster.storage(1), directory);
                start_nodes(&cluster, stopped);
                assert_nothing_lost(&cluster, &values(0..60));
            }
        }
    }
}

#[test]
fn killing_all_nodes_needs_no_operator() {
    for replication_factor in 1..=3 {
        let cluster = start(TopicConfig::new().replication_factor(replication_factor).durability(Durability::Os));
        send(&cluster, 0..3);
        (0..=3).for_each(|node| cluster.kill(node));
        (0..=3).for_each(|node| cluster.restart(node));
        cluster.run_for(OUTAGE);
        assert_nothing_lost(&cluster, &values(0..3));
    }
}

#[test]
fn full_disks_cause_neither_repeated_elections_nor_a_loss_report() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..1);
    // The followers receive record 1, but do not learn that it is committed.
    cluster.block(2, 1);
    cluster.block(3, 1);
    append(&cluster, 1, "1");
    cluster.run_for(SECOND);
    cluster.kill(1);
    cluster.heal();
    cluster.storage(2).set_disk_full();
    cluster.storage(3).set_disk_full();
    cluster.run_for(OUTAGE);
    let state = cluster.state("t", 0);
    assert!(state.leader.is_some());
    cluster.run_for(OUTAGE);
    assert_eq!(cluster.state("t", 0), state);

    cluster.storage(2).clear_disk_full();
    cluster.storage(3).clear_disk_full();
    start_nodes(&cluster, &[1]);
    assert_nothing_lost(&cluster, &values(0..2));
    assert_eq!(cluster.log(2).partition(("t", 0)).unwrap().high_watermark(), Offset(2));
}

#[test]
fn two_of_three_killed_replicas_suffice_for_an_election() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..3);
    (1..=3).for_each(|node| cluster.kill(node));
    cluster.run_for(OUTAGE);
    start_nodes(&cluster, &[3]);
    assert_eq!(cluster.state("t", 0).leader, None);
    start_nodes(&cluster, &[2]);
    send(&cluster, 3..6);
    assert_eq!(cluster.values(3, "t", 0), values(0..6));
    assert_eq!(losses(&cluster), []);
}

#[test]
fn uncommitted_record_of_a_later_epoch_does_not_outrank_committed_records() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..1);
    // Only node 3 receives record 1. Node 2 then leads, and appends another record at the same offset.
    cluster.block(1, 2);
    cluster.block(2, 3);
    append(&cluster, 1, "1");
    cluster.run_for(SECOND);
    cluster.stop(1);
    cluster.run_for(SECOND);
    append(&cluster, 2, "uncommitted");
    cluster.stop(2);
    let copy = cluster.storage(2).snapshot();
    // Node 3 commits record 1 in a third epoch, in which nothing is appended.
    cluster.heal();
    start_nodes(&cluster, &[1, 2]);
    assert_eq!(cluster.log(3).partition(("t", 0)).unwrap().high_watermark(), Offset(2));

    (1..=3).for_each(|node| cluster.kill(node));
    cluster.restore(2, copy);
    cluster.run_for(OUTAGE);
    start_nodes(&cluster, &[2, 1, 3]);
    assert_nothing_lost(&cluster, &values(0..2));
}

#[test]
fn old_copy_does_not_outrank_a_log_that_retention_has_emptied() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..3);
    let snapshot = cluster.storage(2).snapshot();
    send(&cluster, 3..6);
    let leader = cluster.log(1).raw_partition("t", 0).unwrap();
    leader.delete_records(leader.high_watermark()).unwrap();
    cluster.run_for(OUTAGE);
    (1..=3).for_each(|node| cluster.kill(node));
    cluster.restore(2, snapshot);
    cluster.run_for(OUTAGE);
    start_nodes(&cluster, &[2, 3, 1]);
    assert_nothing_lost(&cluster, &[]);
    assert_eq!(cluster.log(2).partition(("t", 0)).unwrap().log_end_offset(), Offset(6));
}

#[test]
fn old_copy_of_a_compacted_replica_does_not_revive_a_deleted_key() {
    let config = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).delete_retention(SECOND);
    let cluster = start(config.durability(Durability::Sync).segment_bytes(100));
    send(&cluster, 0..2);
    let snapshot = cluster.storage(3).snapshot();
    let producer = cluster.log(0).producer().open().unwrap();
    producer.send("t", Record::tombstone("0")).unwrap().wait().unwrap();
    send(&cluster, 2..4);
    // The first round sets the tombstone's expiry time, and the second one removes it.
    for _ in 0..2 {
        cluster.log(1).raw_partition("t", 0).unwrap().compact_all().unwrap();
        cluster.run_for(2 * SECOND);
    }
    assert_eq!(cluster.values(1, "t", 0), values(1..4));

    cluster.restore(3, snapshot);
    start_nodes(&cluster, &[3]);
    assert_eq!(cluster.isr("t", 0), [1, 2, 3]);
    assert_eq!(cluster.values(3, "t", 0), values(1..4));
}

#[test]
fn stale_sole_replica_is_reported() {
    let cluster = start(TopicConfig::new().replication_factor(1));
    send(&cluster, 0..3);
    let copy = copy_directory(&cluster, 1);
    send(&cluster, 3..6);
    cluster.restore(1, copy);
    start_nodes(&cluster, &[1]);
    assert_eq!(losses(&cluster)[0].first_offset, Some(Offset(3)));
}

#[test]
fn node_whose_disk_was_full_for_a_whole_run_is_not_taken_for_an_old_copy() {
    let cluster = TestCluster::builder(1).customize(|_, builder| builder.disk_reserve_bytes(0)).start();
    cluster.create_topic("t", TopicConfig::new());
    send(&cluster, 0..3);
    cluster.kill(1);
    cluster.storage(1).set_disk_full();
    start_nodes(&cluster, &[1]);
    assert_eq!(active_nodes(&cluster.log(0)), [0, 1]);
    cluster.kill(1);
    cluster.storage(1).clear_disk_full();
    start_nodes(&cluster, &[1]);
    assert_nothing_lost(&cluster, &values(0..3));
}

#[test]
fn node_without_its_state_file_refuses_to_start_and_keeps_its_records() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..3);
    for node in [1, 0] {
        cluster.stop(node);
        let storage = cluster.storage(node);
        storage.remove(Path::new("/log/node.taffrail")).unwrap();
        let paths = storage.paths();
        let error = cluster.try_restart(node, cluster.config().clone()).unwrap_err();
        assert!(error.to_string().contains("`node.taffrail`"), "{error}");
        assert_eq!(storage.paths(), paths);
    }
}

#[test]
fn election_waits_while_every_reporter_shows_signs_of_loss() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..3);
    let copies = [1, 2].map(|node| (node, copy_directory(&cluster, node)));
    send(&cluster, 3..6);
    (1..=3).for_each(|node| cluster.kill(node));
    cluster.run_for(OUTAGE);
    for (node, copy) in copies {
        cluster.restore(node, copy);
    }
    start_nodes(&cluster, &[1, 2]);
    assert_eq!(cluster.state("t", 0).leader, None);
    start_nodes(&cluster, &[3]);
    assert_nothing_lost(&cluster, &values(0..6));
}

/// Returns a cluster in which nodes 1 and 2 have silently lost the records `3..6`, which is one fault too many. They
/// have continued with the records `10..12`. Node 3 is intact, and has just returned.
fn with_two_silent_losses() -> TestCluster {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..3);
    let snapshots = [1, 2].map(|node| (node, cluster.storage(node).snapshot()));
    send(&cluster, 3..6);
    cluster.kill(1);
    cluster.kill(2);
    cluster.isolate(3);
    cluster.stop(3);
    cluster.heal();
    cluster.run_for(OUTAGE);
    for (node, snapshot) in snapshots {
        cluster.restore(node, snapshot);
    }
    start_nodes(&cluster, &[1, 2]);
    send(&cluster, 10..12);
    start_nodes(&cluster, &[3]);
    cluster
}

#[test]
fn follower_keeps_committed_records_until_their_loss_is_acknowledged() {
    let cluster = with_two_silent_losses();
    // Restarts and elections do not change the follower's decision.
    start_nodes(&cluster, &[1, 2, 3]);
    assert_eq!(cluster.values(3, "t", 0), values(0..6));
    assert_eq!(cluster.isr("t", 0), [1, 2]);
    let [loss] = &losses(&cluster)[..] else { panic!("one loss should be reported") };
    assert_eq!((loss.first_offset, loss.end_offset), (Some(Offset(3)), Some(Offset(6))));

    let segment = cluster.storage(3).contents("/log/t-0/00000000000000000000.log").unwrap();
    cluster.log(0).cluster().unwrap().acknowledge_data_loss(loss).unwrap();
    assert_nothing_lost(&cluster, &[values(0..3), values(10..12)].concat());
    assert_eq!(saved_segments(&cluster, 3), segment);
}

#[test]
fn operator_can_elect_the_follower_that_kept_the_records() {
    let cluster = with_two_silent_losses();
    cluster.stop(1);
    cluster.stop(2);
    cluster.log(0).cluster().unwrap().elect_unclean_leader(("t", 0)).unwrap().unwrap();
    start_nodes(&cluster, &[1, 2]);
    assert_eq!(cluster.isr("t", 0), [1, 2, 3]);
    for node in [1, 2] {
        assert_eq!(cluster.values(node, "t", 0), values(0..6));
        assert!(!saved_segments(&cluster, node).is_empty());
    }
}

#[cfg(feature = "raft")]
#[test]
fn three_voters_need_two_more_to_elect_the_follower_that_kept_the_records() {
    use taffrail::NodeId;

    let cluster = with_two_silent_losses();
    let admin = cluster.log(3).cluster().unwrap();
    for node in 1..=3 {
        admin.add_voter(NodeId(node)).unwrap();
    }
    admin.remove_voter(NodeId(0)).unwrap();

    start_nodes(&cluster, &[4, 5]);
    for node in 4..=5 {
        admin.add_voter(NodeId(node)).unwrap();
    }
    cluster.stop(1);
    cluster.stop(2);
    admin.elect_unclean_leader(("t", 0)).unwrap().unwrap();
    start_nodes(&cluster, &[1, 2]);
    for node in 4..=5 {
        admin.remove_voter(NodeId(node)).unwrap();
    }
    assert_eq!(cluster.isr("t", 0), [1, 2, 3]);
    for node in 1..=3 {
        assert_eq!(cluster.values(node, "t", 0), values(0..6));
    }
}

#[test]
fn follower_saves_what_it_truncates_after_an_unclean_election() {
    let cluster = start(TopicConfig::new().min_insync_replicas(1));
    cluster.stop(2);
    cluster.stop(3);
    send(&cluster, 0..3);
    cluster.stop(1);
    let segment = cluster.storage(1).contents("/log/t-0/00000000000000000000.log").unwrap();
    start_nodes(&cluster, &[2]);
    cluster.log(0).cluster().unwrap().elect_unclean_leader(("t", 0)).unwrap().unwrap();
    start_nodes(&cluster, &[1]);
    assert_eq!(cluster.isr("t", 0), [1, 2]);
    assert_eq!(saved_segments(&cluster, 1), segment);
}

/// Waits for a leader among the `running` nodes, and checks that it continues after the numbers below `count`.
#[track_caller]
fn assert_clean_election(cluster: &TestCluster, running: &[u32], count: u32) {
    cluster.run_for(OUTAGE);
    assert_eq!(cluster.isr("t", 0), running, "{:?}", cluster.state("t", 0));
    send(cluster, count..count + 1);
    assert_eq!(cluster.values(running[0], "t", 0), values(0..count + 1));
    assert_eq!(losses(cluster), []);
}

#[test]
#[cfg(feature = "raft")]
fn two_of_three_killed_voters_elect_a_leader() {
    for running in [[1, 2], [1, 3], [2, 3]] {
        let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
        cluster.create_topic("t", TopicConfig::new());
        send(&cluster, 0..5);
        for count in [5, 6] {
            (1..=3).for_each(|node| cluster.kill(node));
            for node in running {
                cluster.restart(node);
            }
            assert_clean_election(&cluster, &running, count);
        }
    }
}

#[test]
fn min_isr_killed_replicas_elect_a_leader_whether_they_are_fenced_or_register_first() {
    for (replicas, min_isr) in [(3, 2), (2, 1), (5, 3)] {
        for downtime in [Duration::ZERO, OUTAGE] {
            let cluster = TestCluster::new(replicas);
            cluster.create_topic("t", TopicConfig::new().replication_factor(replicas).min_insync_replicas(min_isr));
            send(&cluster, 0..5);
            // The session of node 1 expires first.
            cluster.kill(1);
            cluster.run_for(cluster.config().get_session_timeout() / 3);
            (2..=replicas).for_each(|node| cluster.kill(node));
            cluster.run_for(downtime);
            let running: Vec<_> = (1..=min_isr).collect();
            for &node in &running {
                cluster.restart(node);
            }
            assert_clean_election(&cluster, &running, 5);
        }
    }
}

#[test]
fn nothing_is_committed_without_a_replica_that_is_still_a_candidate() {
    let cluster = start(TopicConfig::new());
    send(&cluster, 0..5);
    cluster.kill(3);
    append(&cluster, 1, "5");
    cluster.run_until("node 3 is fenced", || cluster.isr("t", 0) == [1, 2]);
    cluster.block(1, 0);
    cluster.run_for(SECOND);
    assert_eq!(cluster.log(1).partition_states("t").unwrap()[0].isr.len(), 2);
    let leader = cluster.log(1).raw_partition("t", 0).unwrap();
    assert_eq!((leader.high_watermark(), cluster.state("t", 0).eligible_leaders.len()), (Offset(5), 1));
    cluster.heal();
    cluster.run_until("the record is committed", || leader.high_watermark() == Offset(6));
    assert_eq!(cluster.state("t", 0).eligible_leaders, []);
}

#[test]
fn last_in_sync_replica_syncs_before_the_others_stop_being_candidates() {
    let cluster = start(TopicConfig::new().replication_factor(2).min_insync_replicas(1).flush_interval(100 * OUTAGE));
    send(&cluster, 0..5);
    cluster.block(2, 1);
    append(&cluster, 1, "5");
    cluster.run_until("node 1 is the only candidate", || {
        cluster.isr("t", 0) == [1] && cluster.state("t", 0).eligible_leaders.is_empty()
    });
    assert!(cluster.log(1).raw_partition("t", 0).unwrap().synced_offset() >= Offset(5));
}
