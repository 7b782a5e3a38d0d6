//! Replicas find and repair damage that no client reads.

use std::time::Duration;

use taffrail::NodeId;
use taffrail::cluster::ReassignmentPlan;
use taffrail::config::CleanupPolicy;
use taffrail::storage::{Fault, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};

use super::repair::{BATCH_BYTES, assert_repaired, corrupt, segment_path, start, start_with, topic};
use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::damage::Damage;
use crate::support::wal;

const SECOND: Duration = Duration::from_secs(1);
const POLICIES: [CleanupPolicy; 2] = [CleanupPolicy::Delete, CleanupPolicy::Compact];

/// Compaction is delayed, so that it does not find the damage first.
fn start_scrubbing(policy: CleanupPolicy) -> (TestCluster, [u32; 3]) {
    let cleaner = taffrail::config::CleanerConfig::new().backoff(3600 * SECOND);
    let builder =
        TestCluster::builder(3).customize(move |_, builder| builder.cleaner(cleaner).scrub_interval(Some(SECOND)));
    start_with(builder, topic().cleanup_policy(policy))
}

/// Returns the batches in a node's files. Reading them through the log would start a repair.
fn stored(cluster: &TestCluster, node: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    for base in 0..12 {
        let file = cluster.storage(node).contents(segment_path(base)).unwrap_or_default();
        bytes.extend(file.chunks(BATCH_BYTES).filter(|batch| batch.iter().any(|byte| *byte != 0)).flatten());
    }
    bytes
}

#[track_caller]
fn assert_restored(cluster: &TestCluster, expected: &[u8], context: &str) {
    cluster.run_until(context, || (1..=3).all(|node| stored(cluster, node) == expected));
    assert_repaired(cluster);
    assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, [], "{context}");
}

#[test]
fn every_kind_of_damage_is_repaired_in_sealed_and_active_segments() {
    // These byte positions are in a batch's base offset, length, leader epoch and value.
    let flips = [7, 11, 15, 69].map(|position| Damage::Flip(BATCH_BYTES + position));
    for policy in POLICIES {
        for damage in flips.into_iter().chain([Damage::Delete, Damage::Empty]) {
            let (cluster, [leader, follower, _]) = start_scrubbing(policy);
            let expected = stored(&cluster, leader);
            for (node, base) in [(follower, 8), (leader, 4)] {
                damage.apply(&cluster.storage(node), segment_path(base));
                assert_restored(&cluster, &expected, &format!("{damage:?} at {base} with {policy:?} is repaired"));
            }
        }
    }
}

#[test]
fn replicas_with_different_corruption_lose_nothing() {
    for policy in POLICIES {
        let (cluster, nodes) = start_scrubbing(policy);
        let expected = stored(&cluster, 1);
        for (node, offsets) in nodes.into_iter().zip([[1, 5], [5, 10], [1, 10]]) {
            for offset in offsets {
                corrupt(&cluster, node, offset);
            }
        }
        assert_restored(&cluster, &expected, "all replicas are repaired");
    }
}

#[test]
fn replicas_with_different_truncated_segments_lose_nothing() {
    for policy in POLICIES {
        let (cluster, nodes) = start_scrubbing(policy);
        let expected = stored(&cluster, 1);
        for (node, base) in nodes.into_iter().zip([0, 4, 4]) {
            Damage::Halve.apply(&cluster.storage(node), segment_path(base));
        }
        cluster.run_for(10 * SECOND);
        for node in nodes {
            assert!(stored(&cluster, node) == expected, "{:?}", cluster.log(node).recovery_problems());
        }
        assert_repaired(&cluster);
    }
}

#[test]
fn compacted_replica_keeps_its_log_if_the_others_have_unread_corruption() {
    let (cluster, [leader, second, third]) = start(topic().cleanup_policy(CleanupPolicy::Compact));
    let expected = stored(&cluster, leader);
    corrupt(&cluster, leader, 10);
    corrupt(&cluster, second, 10);
    corrupt(&cluster, third, 1);
    assert_eq!(cluster.log(third).partition(("t", 0)).unwrap().verify().unwrap().len(), 1);
    assert_restored(&cluster, &expected, "all replicas are repaired");
}

#[test]
fn compacted_replica_is_repaired_although_the_others_cannot_read_another_segment() {
    let (cluster, [leader, second, third]) = start(topic().cleanup_policy(CleanupPolicy::Compact));
    let expected = stored(&cluster, leader);
    for node in [leader, second] {
        cluster.storage(node).fail_when(|operation| {
            let is_bad_sector =
                operation.kind == OperationKind::Read && operation.path.ends_with("t-0/00000000000000000004.log");
            if is_bad_sector { Some(Fault::Io) } else { None }
        });
    }
    corrupt(&cluster, third, 1);
    assert_eq!(cluster.log(third).partition(("t", 0)).unwrap().verify().unwrap().len(), 1);
    cluster.run_until("the replica is repaired", || stored(&cluster, third) == expected);
}

#[test]
fn last_running_replica_is_reported_and_keeps_its_files() {
    for policy in POLICIES {
        for damage in [Damage::Flip(69), Damage::Halve] {
            let (cluster, [leader, second, third]) = start_scrubbing(policy);
            let expected = stored(&cluster, leader);
            cluster.stop(second);
            cluster.stop(third);
            damage.apply(&cluster.storage(leader), segment_path(4));
            let damaged = stored(&cluster, leader);
            cluster.run_for(5 * SECOND);
            assert_eq!(cluster.log(leader).recovery_problems().len(), 1);
            assert_eq!(stored(&cluster, leader), damaged);
            cluster.restart(second);
            cluster.restart(third);
            assert_restored(&cluster, &expected, "the replica is repaired");
        }
    }
}

/// Starts a cluster without scrubbing, whose topic may have a single replica.
fn start_unscrubbed(policy: CleanupPolicy) -> (TestCluster, [u32; 3]) {
    let cleaner = taffrail::config::CleanerConfig::new().backoff(3600 * SECOND);
    let builder = TestCluster::builder(3).customize(move |_, builder| builder.cleaner(cleaner).scrub_interval(None));
    start_with(builder, topic().cleanup_policy(policy).min_insync_replicas(1))
}

fn reassign(cluster: &TestCluster, target: &[u32]) {
    let plan = ReassignmentPlan::new().assign(("t", 0), target.iter().copied().map(NodeId));
    cluster.log(0).cluster().unwrap().reassign(&plan).unwrap();
}

#[track_caller]
fn assert_only_replica_has(cluster: &TestCluster, node: u32, expected: &[u8]) {
    cluster.run_until("the other replicas are removed", || cluster.state("t", 0).replicas == [NodeId(node)]);
    assert!(stored(cluster, node) == expected, "the last replica is damaged");
}

#[test]
fn survivor_is_verified_and_repaired_before_the_other_replicas_are_deleted() {
    for policy in POLICIES {
        for (replica, base, damage) in [(0, 4, Damage::Flip(69)), (1, 8, Damage::Flip(69)), (1, 0, Damage::Halve)] {
            let (cluster, nodes) = start_unscrubbed(policy);
            let survivor = nodes[replica];
            let expected = stored(&cluster, survivor);
            damage.apply(&cluster.storage(survivor), segment_path(base));
            reassign(&cluster, &[survivor]);
            assert_only_replica_has(&cluster, survivor, &expected);
        }
    }
}

#[test]
fn original_replica_is_verified_again_before_a_cancellation_deletes_an_in_sync_one() {
    let (cluster, [original, added, stopped]) = start_unscrubbed(CleanupPolicy::Delete);
    let expected = stored(&cluster, original);
    reassign(&cluster, &[original]);
    assert_only_replica_has(&cluster, original, &expected);
    cluster.stop(stopped);
    reassign(&cluster, &[added, stopped]);
    cluster.run_until("the new replica is in sync", || cluster.isr("t", 0).contains(&added));
    corrupt(&cluster, original, 5);
    cluster.log(0).cluster().unwrap().cancel_reassignments([("t", 0)]).unwrap();
    assert_only_replica_has(&cluster, original, &expected);
}

#[test]
fn no_replica_is_deleted_while_the_survivor_cannot_be_verified() {
    let (cluster, [_, survivor, _]) = start_unscrubbed(CleanupPolicy::Delete);
    let expected = stored(&cluster, survivor);
    cluster.storage(survivor).fail_when(|operation| {
        let is_open = operation.kind == OperationKind::Open && operation.path.ends_with("t-0/00000000000000000004.log");
        is_open.then_some(Fault::Io)
    });
    reassign(&cluster, &[survivor]);
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.state("t", 0).replicas.len(), 3);
    cluster.storage(survivor).clear_faults();
    assert_only_replica_has(&cluster, survivor, &expected);
}

/// Lets a node open only one segment of `t-0` in each `interval`, as if it took that long to read.
#[cfg(feature = "slow-tests")]
fn slow_down_reading(cluster: &TestCluster, node: u32, interval: Duration) {
    use taffrail::clock::Clock as _;

    let clock = cluster.clock();
    let next_open = std::sync::Mutex::new(cluster.now());
    cluster.storage(node).fail_when(move |operation| {
        let is_segment = operation.path.starts_with("/log/t-0") && operation.path.extension() == Some("log".as_ref());
        if operation.kind != OperationKind::Open || !is_segment {
            return None;
        }
        let mut next_open = next_open.lock().unwrap();
        if clock.monotonic() < *next_open {
            return Some(Fault::Io);
        }
        *next_open = clock.monotonic().after(interval);
        None
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn verification_outlasts_restarts_but_counts_for_one_reassignment() {
    for stop in [TestCluster::stop, TestCluster::kill] {
        let (cluster, nodes @ [_, survivor, _]) = start_unscrubbed(CleanupPolicy::Delete);
        let expected = stored(&cluster, survivor);
        slow_down_reading(&cluster, survivor, 12 * SECOND);
        reassign(&cluster, &[survivor]);
        // Each process has the time to read two of the three segments.
        for _ in 0..2 {
            assert_eq!(cluster.state("t", 0).replicas.len(), 3);
            cluster.run_for(20 * SECOND);
            cluster.storage(survivor).clear_faults();
            stop(&cluster, survivor);
            cluster.restart(survivor);
            cluster.run_until("the replica is open", || cluster.log(survivor).partition(("t", 0)).is_ok());
            slow_down_reading(&cluster, survivor, 12 * SECOND);
        }
        assert_eq!(cluster.state("t", 0).replicas, [NodeId(survivor)]);

        cluster.storage(survivor).clear_faults();
        reassign(&cluster, &nodes);
        cluster.run_until("all replicas are in sync", || cluster.isr("t", 0).len() == 3);
        corrupt(&cluster, survivor, 1);
        reassign(&cluster, &[survivor]);
        assert_only_replica_has(&cluster, survivor, &expected);
    }
}

#[test]
fn offline_repair_makes_a_follower_restore_its_records_when_it_starts() {
    let last_value = Damage::Flip(3 * BATCH_BYTES + 69);
    for stop in [TestCluster::stop, TestCluster::kill] {
        for (base, damage) in [(0, last_value), (8, last_value), (4, Damage::Halve), (4, Damage::Delete)] {
            let builder = TestCluster::builder(3).customize(|_, builder| builder.scrub_interval(None));
            let (cluster, [_, follower, _]) = start_with(builder, topic());
            let expected = stored(&cluster, follower);
            stop(&cluster, follower);
            damage.apply(&cluster.storage(follower), segment_path(base));
            Verifier::new(DIRECTORY).storage(cluster.storage(follower).shared()).repair(RepairMode::Write).unwrap();
            cluster.restart(follower);
            assert_restored(&cluster, &expected, &format!("{damage:?} at {base} is repaired"));
        }
    }
}

#[test]
#[cfg(unix)]
fn mapped_segment_that_was_truncated_is_repaired_without_a_bus_error() {
    use taffrail::{ClusterConfig, InProcessNetwork, Log, Record};

    let root = tempfile::tempdir().unwrap();
    let config = ClusterConfig::new("test", [NodeId(1)]);
    Log::builder(root.path().join("1")).format(NodeId(1), &config).unwrap();
    let network = InProcessNetwork::new();
    // The voter is dropped last.
    let logs = [NodeId(2), NodeId(1)].map(|id| {
        let builder = Log::builder(root.path().join(id.to_string())).scrub_interval(Some(Duration::ZERO));
        builder.cluster(id, config.clone(), network.join(id)).open().unwrap()
    });
    let log = &logs[0];
    log.cluster().unwrap().wait_for_nodes(2, 60 * SECOND).unwrap();
    log.create_topic("t", topic().replication_factor(2).segment_bytes(128 << 10)).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..3 {
        producer.send("t", Record::new(&vec![7; 50_000])).unwrap().wait().unwrap();
    }
    // Reading maps the file.
    assert_eq!(log.partition(("t", 0)).unwrap().verify().unwrap(), []);
    let path = root.path().join("2/t-0/00000000000000000000.log");
    let expected = std::fs::read(&path).unwrap();
    std::fs::write(&path, []).unwrap();
    crate::support::wait_until("the file is restored", || std::fs::read(&path).is_ok_and(|bytes| bytes == expected));
}

#[test]
fn unreadable_block_is_repaired_whoever_finds_it() {
    type Finder = fn(&TestCluster, u32);
    let finders: [(&str, Option<Duration>, Finder); 4] = [
        ("scrubbing", Some(SECOND), |_, _| {}),
        ("a read", None, |cluster, node| drop(wal::read_all(&cluster.log(node).raw_partition("t", 0).unwrap()))),
        ("verify", None, |cluster, node| drop(cluster.log(node).partition(("t", 0)).unwrap().verify())),
        ("recovery", Some(SECOND), TestCluster::restart),
    ];
    for policy in POLICIES {
        for (name, interval, find) in finders {
            for (replica, base) in [(0, 4), (0, 8), (1, 0), (1, 8)] {
                let builder = TestCluster::builder(3).customize(move |_, builder| builder.scrub_interval(interval));
                let (cluster, nodes) = start_with(builder, topic().cleanup_policy(policy));
                let node = nodes[replica];
                let expected = stored(&cluster, node);
                let disk = cluster.bad_blocks(node);
                disk.add(segment_path(base), 100..200);
                find(&cluster, node);
                let context = format!("{name} repairs segment {base} of replica {replica} with {policy:?}");
                cluster.run_until(&context, || !disk.paths().contains(&segment_path(base).into()));
                assert_restored(&cluster, &expected, &context);
            }
        }
    }
}

#[test]
fn unreadable_block_is_repaired_if_a_follower_or_compaction_finds_it() {
    for policy in POLICIES {
        let cleaner = taffrail::config::CleanerConfig::new().backoff(3600 * SECOND);
        let builder =
            TestCluster::builder(3).customize(move |_, builder| builder.cleaner(cleaner).scrub_interval(None));
        let (cluster, [leader, follower, _]) = start_with(builder, topic().cleanup_policy(policy));
        let disk = cluster.bad_blocks(leader);
        disk.add(segment_path(4), 100..200);
        if policy == CleanupPolicy::Compact {
            cluster.log(leader).compact(("t", 0)).unwrap_err();
        } else {
            cluster.wipe(follower);
            cluster.restart(follower);
        }
        cluster.run_until("the segment is replaced", || !disk.paths().contains(&segment_path(4).into()));
        assert_repaired(&cluster);
    }
}

#[test]
fn replica_that_cannot_read_its_last_batch_of_several_records_catches_up() {
    for policy in POLICIES {
        let (cluster, [leader, follower, other]) = start(topic().cleanup_policy(policy));
        let mut producer = cluster.log(0).producer().linger(SECOND).open().unwrap();
        for key in ["a", "b"] {
            let _delivery = producer.send("t", taffrail::Record::new("value").key(key)).unwrap();
        }
        producer.flush().unwrap();
        drop(producer);
        for node in [leader, follower, other] {
            cluster.kill(node);
        }
        // After a reboot, no replica is known to be complete until their logs have been compared.
        for node in [leader, other, follower] {
            cluster.restore(node, crate::support::damage::reboot(&cluster.storage(node)));
        }
        cluster.bad_blocks(follower).add(segment_path(12), 0..10);
        for node in [leader, other] {
            cluster.restart(node);
        }
        cluster.restart(follower);
        let end = || cluster.log(follower).raw_partition("t", 0).map(|replica| replica.log_end_offset().0);
        cluster.run_until("the replica has the batch", || end().is_ok_and(|end| end == 14));
        cluster.run_until("the replica is in sync", || cluster.isr("t", 0) == [1, 2, 3]);
    }
}
