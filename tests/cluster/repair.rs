//! Replicas restore corrupt and missing data from each other.
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.

use std::time::Duration;

use taffrail::config::{CleanupPolicy, Durability, Retention};
use taffrail::consumer::StartOffset;
use taffrail::storage::Storage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Error, Offset, Partition, ReadOptions, Record, Timestamp, TopicConfig};

use crate::support::cluster::{TestCluster, TestClusterBuilder};
use crate::support::damage::{Damage, files_in};
use crate::support::{fault_stride, sample, scaled, wal};

const SECOND: Duration = Duration::from_secs(1);
/// The number of records in `t-0`. Each is in its own batch, and they fill three segments with four batches each.
const RECORD_COUNT: u64 = 12;
/// The size of each batch that `start` writes.
pub(super) const BATCH_BYTES: usize = 72;

pub(super) fn topic() -> TopicConfig {
    TopicConfig::new().partitions(1).replication_factor(3).retention(Retention::forever()).segment_bytes(300)
}

pub(super) fn segment_path(base: u64) -> String {
    format!("/log/t-0/{base:020}.log")
}

fn values() -> Vec<String> {
    (0..RECORD_COUNT).map(|number| format!("{number:02}")).collect()
}

/// Starts a cluster in which `t-0` holds [`values`]. Returns the cluster and the ids of its data nodes, leader first.
pub(super) fn start(config: TopicConfig) -> (TestCluster, [u32; 3]) {
    start_with(TestCluster::builder(3), config)
}

pub(super) fn start_with(builder: TestClusterBuilder, config: TopicConfig) -> (TestCluster, [u32; 3]) {
    let cluster = builder.config(|config| config.offsets_topic_partitions(1)).start();
    cluster.create_topic("t", config);
    let producer = cluster.log(0).producer().open().unwrap();
    for (time, value) in (0..).zip(values()) {
        producer.send("t", Record::new(&value).key(&value).timestamp(Timestamp(time))).unwrap().wait().unwrap();
    }
    drop(producer);
    cluster.run_for(SECOND);
    assert_eq!(cluster.storage(1).contents(segment_path(4)).unwrap().len(), 4 * BATCH_BYTES);
    let leader = cluster.leader("t", 0);
    let followers = cluster.followers("t", 0);
    (cluster, [leader, followers[0], followers[1]])
}

fn replica(cluster: &TestCluster, node: u32) -> Partition {
    cluster.log(node).raw_partition("t", 0).unwrap()
}

/// Flips a bit in the value of the record at `offset` in a node's replica. The value starts at byte 69 of its batch.
pub(super) fn corrupt(cluster: &TestCluster, node: u32, offset: u8) {
    let position = usize::from(offset % 4) * BATCH_BYTES + 69;
    Damage::Flip(position).apply(&cluster.storage(node), segment_path((offset - offset % 4).into()));
}

/// Reads from the start until nothing more arrives.
fn consume(cluster: &TestCluster, node: u32) -> taffrail::Result<Vec<String>> {
    let mut reader = cluster.log(node).reader().topics(["t"]).open()?;
    let mut values = Vec::new();
    loop {
        let records = reader.poll(3 * SECOND)?;
        if records.is_empty() {
            return Ok(values);
        }
        values.extend(records.iter().map(|record| record.value_str().unwrap().to_owned()));
    }
}

/// Waits until every replica is in sync and all records can be read from each.
#[track_caller]
pub(super) fn assert_repaired(cluster: &TestCluster) {
    let is_complete = |node| {
        let records = cluster.log(node).raw_partition("t", 0).and_then(|replica| wal::read_all(&replica));
        records.is_ok_and(|records| records.into_iter().eq((0..).zip(values())))
    };
    cluster.run_until("all replicas are complete", || cluster.isr("t", 0) == [1, 2, 3] && (1..=3).all(is_complete));
}

#[test]
fn local_and_remote_consumers_see_no_error_while_a_corrupt_batch_is_repaired() {
    // These byte positions are in a batch's base offset, length, leader epoch, magic byte, checksum and value.
    for (position, is_local) in [7, 11, 15, 16, 18, 69].into_iter().zip([true, false].into_iter().cycle()) {
        for base in [0, 8] {
            let (cluster, [leader, follower, _]) = start(topic());
            Damage::Flip(3 * BATCH_BYTES + position).apply(&cluster.storage(leader), segment_path(base));
            assert_eq!(consume(&cluster, if is_local { leader } else { 0 }).unwrap(), values());
            assert_ne!(cluster.leader("t", 0), leader);
            let [repaired, healthy] =
                [leader, follower].map(|node| cluster.storage(node).contents(segment_path(base)).unwrap());
            assert_eq!(repaired, healthy[..4 * BATCH_BYTES]);
            assert!(cluster.log(leader).recovery_problems().is_empty());
        }
    }
}

#[test]
fn missing_data_is_detected_at_open_and_restored_without_a_read() {
    for policy in [CleanupPolicy::Delete, CleanupPolicy::Compact] {
        let (cluster, [node, ..]) = start(topic().cleanup_policy(policy));
        for damage in [Damage::Delete, Damage::Empty, Damage::Halve] {
            for base in sample([0, 4, 8]) {
                cluster.stop(node);
                damage.apply(&cluster.storage(node), segment_path(base));
                cluster.restart(node);
                let size = || cluster.log(node).partition(("t", 0)).map_or(0, |replica| replica.stats().bytes);
                cluster.run_until("the data is restored", || size() == RECORD_COUNT * BATCH_BYTES as u64);
                assert_repaired(&cluster);
            }
        }
    }
}

#[test]
fn marker_that_is_deleted_before_its_repair_leaves_no_transaction_open() {
    // The marker is at offset 16. The log then starts either inside its segment, or after it.
    for log_start in [Offset(17), Offset(22)] {
        let (cluster, [_, follower, _]) = start(topic());
        let mut transactional = cluster.log(0).transactional_producer("p").open().unwrap();
        let transaction = transactional.begin().unwrap();
        for _ in 0..4 {
            transaction.send("t", Record::new("in").timestamp(Timestamp(20))).unwrap().wait().unwrap();
        }
        transaction.commit().unwrap();
        cluster.run_for(SECOND);
        let producer = cluster.log(0).producer().open().unwrap();
        for _ in 0..7 {
            producer.send("t", Record::new("on").timestamp(Timestamp(20))).unwrap().wait().unwrap();
        }
        cluster.run_for(SECOND);
        cluster.stop(follower);
        Damage::Empty.apply(&cluster.storage(follower), segment_path(16));
        cluster.log(0).delete_records(("t", 0), log_start).unwrap();
        for _ in 0..2 {
            cluster.restart(follower);
            cluster.run_for(3 * SECOND);
            assert_eq!(replica(&cluster, follower).last_stable_offset(), Offset(24), "log start {log_start}");
            cluster.kill(follower);
        }
    }
}

#[test]
fn crashes_do_not_reopen_a_transaction_whose_corrupt_marker_was_deleted() {
    let (cluster, [_, follower, _]) = start(topic());
    // The record and the marker are at offsets 12 and 13, in the same segment.
    let mut transactional = cluster.log(0).transactional_producer("p").open().unwrap();
    let transaction = transactional.begin().unwrap();
    transaction.send("t", Record::new("in")).unwrap().wait().unwrap();
    transaction.commit().unwrap();
    cluster.run_for(SECOND);
    let producer = cluster.log(0).producer().open().unwrap();
    for _ in 0..2 {
        producer.send("t", Record::new("on")).unwrap().wait().unwrap();
    }
    cluster.run_for(SECOND);
    cluster.kill(follower);
    Damage::Flip(BATCH_BYTES + 60).apply(&cluster.storage(follower), segment_path(12));
    cluster.log(0).delete_records(("t", 0), Offset(14)).unwrap();
    for stop in [TestCluster::kill, TestCluster::power_loss, TestCluster::kill] {
        cluster.restart(follower);
        cluster.run_for(3 * SECOND);
        assert_eq!(replica(&cluster, follower).last_stable_offset(), Offset(16));
        stop(&cluster, follower);
        // Recovery discards this snapshot too, unless a checkpoint has passed it.
        cluster.storage(follower).set_contents("/log/t-0/00000000000000000016.snapshot", &[]).unwrap();
    }
}

#[test]
fn verify_finds_a_segment_that_was_deleted_while_open() {
    for base in [0, 4, 8] {
        let (cluster, [_, node, _]) = start(topic());
        assert!(replica(&cluster, node).verify().unwrap().is_empty());
        Damage::Delete.apply(&cluster.storage(node), segment_path(base));
        assert_eq!(replica(&cluster, node).verify().unwrap().len(), 1);
        cluster
            .run_until("the file is restored", || cluster.storage(node).modified(segment_path(base).as_ref()).is_ok());
        assert_repaired(&cluster);
    }
}

#[test]
fn missing_first_segment_is_detected_without_the_segment_list_file() {
    let (cluster, [node, ..]) = start(topic().cleanup_policy(CleanupPolicy::Compact));
    cluster.stop(node);
    Damage::Delete.apply(&cluster.storage(node), segment_path(0));
    Damage::Delete.apply(&cluster.storage(node), "/log/t-0/inventory.taffrail");
    cluster.restart(node);
    assert_repaired(&cluster);
}

/// Writes [`values`] in batches of three, and deletes those before `log_start`. Then stops node 1, which loses its
/// first segment and its list of segments.
fn lose_first_segment(log_start: u64) -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", topic().segment_bytes(200));
    let mut producer = cluster.log(0).producer().open().unwrap();
    for batch in values().chunks(3) {
        for value in batch {
            let _ = producer.send("t", Record::new(value)).unwrap();
        }
        producer.flush().unwrap();
    }
    cluster.log(0).delete_records(("t", 0), Offset(log_start)).unwrap();
    cluster.run_for(SECOND);
    cluster.stop(1);
    assert!(cluster.storage(1).contents(segment_path(6)).is_some());
    Damage::Delete.apply(&cluster.storage(1), segment_path(0));
    Damage::Delete.apply(&cluster.storage(1), "/log/t-0/inventory.taffrail");
    cluster
}

#[track_caller]
fn assert_repaired_from(cluster: &TestCluster, log_start: u64) {
    let expected: Vec<_> = (0..).zip(values()).filter(|(offset, _)| *offset >= log_start).collect();
    cluster.run_until("the replica is complete", || {
        let records = cluster.log(1).raw_partition("t", 0).and_then(|replica| wal::read_all(&replica));
        records.is_ok_and(|records| records == expected) && cluster.log(1).recovery_problems().is_empty()
    });
    assert_eq!(replica(cluster, 1).log_start_offset(), Offset(log_start));
}

#[test]
fn missing_first_segment_is_restored_wherever_the_log_starts() {
    for log_start in 0..6 {
        let cluster = lose_first_segment(log_start);
        for _ in 0..2 {
            cluster.restart(1);
            assert_repaired_from(&cluster, log_start);
            cluster.power_loss(1);
        }
    }
}

#[test]
fn power_loss_while_a_partly_deleted_batch_is_restored_loses_nothing() {
    for operations in (0..).step_by(4 * fault_stride()) {
        let cluster = lose_first_segment(4);
        cluster.restart(1);
        let storage = cluster.storage(1);
        let crash = storage.operation_count() + operations;
        storage.crash_at(crash);
        cluster.run_for(SECOND / 2);
        let has_crashed = storage.operation_count() >= crash;
        cluster.power_loss(1);
        cluster.restart(1);
        assert_repaired_from(&cluster, 4);
        if !has_crashed {
            break;
        }
    }
}

#[test]
fn missing_first_segment_is_detected_after_a_power_loss() {
    for index in sample(0..3) {
        let (cluster, nodes) = start(topic().durability(Durability::Sync));
        cluster.power_loss(nodes[index]);
        Damage::Delete.apply(&cluster.storage(nodes[index]), segment_path(0));
        cluster.restart(nodes[index]);
        assert_repaired(&cluster);
    }
}

#[test]
fn gap_below_the_log_start_does_not_hide_the_lost_end_of_another_segment() {
    let (cluster, [leader, node, _]) = start(topic());
    replica(&cluster, leader).delete_records(Offset(1)).unwrap();
    cluster.run_for(SECOND);
    for id in 1..=3 {
        cluster.kill(id);
    }
    // Only a scan of the segments finds this damage. The repair of the first one leaves out offset 0.
    corrupt(&cluster, node, 0);
    let storage = cluster.storage(node);
    Damage::Halve.apply(&storage, segment_path(4));
    Damage::Delete.apply(&storage, "/log/t-0/inventory.taffrail");
    Damage::Delete.apply(&storage, "/log/recovery-point-offset-checkpoint");
    for id in 1..=3 {
        cluster.restart(id);
    }
    cluster.run_for(10 * SECOND);
    assert_eq!(cluster.values(node, "t", 0), values()[1..]);
}

#[test]
fn loss_on_the_only_eligible_leader_does_not_spread() {
    for lost in sample([segment_path(0), segment_path(4), segment_path(8), "/log/t-0".to_owned()]) {
        let (cluster, [leader, second, third]) = start(topic().min_insync_replicas(1));
        for node in [second, third, leader] {
            cluster.stop(node);
        }
        let storage = cluster.storage(leader);
        for path in &files_in(&storage, &lost) {
            storage.remove(path).unwrap();
        }
        // The directory may not exist.
        let _ = storage.remove_directory(lost.as_ref());
        cluster.restart(leader);
        cluster.run_for(3 * SECOND);
        for node in [second, third] {
            cluster.restart(node);
        }
        assert_repaired(&cluster);
    }
}

#[test]
fn replicas_that_are_all_corrupt_repair_each_other() {
    for is_killed in [false, true] {
        let (cluster, nodes) = start(topic());
        // Each of the batches at offsets 8, 9 and 10 stays intact on only one replica.
        for (node, offsets) in nodes.into_iter().zip([[8, 9], [9, 10], [8, 10]]) {
            if is_killed {
                cluster.kill(node);
            }
            for offset in offsets {
                corrupt(&cluster, node, offset);
            }
        }
        if is_killed {
            for node in nodes {
                cluster.restart(node);
            }
        } else {
            assert_eq!(consume(&cluster, 0).unwrap(), values());
        }
        assert_repaired(&cluster);
        assert!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss.is_empty());
    }
}

#[test]
fn corrupt_last_batch_after_a_kill_is_not_mistaken_for_a_torn_write() {
    // These byte positions are in a batch's base offset, length and value.
    for position in sample([7, 10, 69]) {
        let (cluster, [leader, second, third]) = start(topic());
        for node in [second, third] {
            cluster.stop(node);
        }
        cluster.kill(leader);
        Damage::Flip(3 * BATCH_BYTES + position).apply(&cluster.storage(leader), segment_path(8));
        cluster.restart(leader);
        cluster.run_for(12 * SECOND);
        for node in [second, third] {
            cluster.restart(node);
        }
        assert_repaired(&cluster);
    }
}

#[test]
fn sole_in_sync_replica_waits_for_a_repair_source_and_keeps_its_newer_records() {
    let (cluster, [leader, second, third]) = start(topic().min_insync_replicas(1));
    for node in [second, third] {
        cluster.stop(node);
    }
    corrupt(&cluster, leader, 9);
    assert_eq!(consume(&cluster, leader).unwrap(), values()[..9]);
    cluster.log(0).producer().open().unwrap().send("t", Record::new("new")).unwrap().wait().unwrap();
    cluster.restart(second);
    assert_eq!(consume(&cluster, leader).unwrap(), [values(), vec!["new".to_owned()]].concat());
}

#[test]
fn repair_resumes_once_the_range_that_no_replica_has_is_truncated() {
    let (cluster, [leader, second, third]) = start(topic().min_insync_replicas(1));
    let append = || {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("xx").key("xx").timestamp(Timestamp(0))).unwrap();
        replica(&cluster, leader).append(&mut batch).unwrap().offsets.start
    };
    assert_eq!(append(), Offset(12));
    cluster.run_for(SECOND);
    cluster.isolate(leader);
    assert_eq!(append(), Offset(13));
    assert_eq!(append(), Offset(14));
    assert_eq!(append(), Offset(15));
    cluster.stop(leader);
    cluster.heal();
    cluster.wait_for_new_leader("t", 0, leader);
    cluster.stop(second);
    cluster.stop(third);

    // The partition has no leader, so the uncommitted records stay, and the repair stops at offset 14.
    cluster.restart(leader);
    cluster.restart(second);
    cluster.run_for(SECOND);
    corrupt(&cluster, leader, 12);
    corrupt(&cluster, leader, 14);
    assert_eq!(replica(&cluster, leader).verify().unwrap().len(), 2);
    cluster.run_for(3 * SECOND);
    cluster.restart(third);
    cluster.run_for(5 * SECOND);
    assert_eq!(wal::offsets(&replica(&cluster, leader)).unwrap(), (0..13).collect::<Vec<_>>());
}

#[test]
fn corruption_in_the_only_copy_of_an_uncommitted_record_waits_for_an_acknowledgement() {
    let (cluster, [leader, second, third]) = start(topic());
    cluster.kill(second);
    cluster.kill(third);
    for _ in 12..15 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("xx").key("xx").timestamp(Timestamp(0))).unwrap();
        let _uncommitted = replica(&cluster, leader).append(&mut batch).unwrap();
    }
    cluster.run_until("the leader is alone", || cluster.isr("t", 0) == [leader]);
    cluster.stop(leader);
    corrupt(&cluster, leader, 13);
    for node in [second, third, leader] {
        cluster.restart(node);
    }
    cluster.run_for(10 * SECOND);
    assert_eq!(cluster.isr("t", 0), [leader]);
    assert_eq!(cluster.log(leader).recovery_problems().len(), 1);

    replica(&cluster, leader).acknowledge_corruption().unwrap();
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0) == [1, 2, 3]);
    let uncommitted = vec!["xx".to_owned(); 2];
    assert_eq!(consume(&cluster, second).unwrap(), [values(), uncommitted].concat());
}

#[test]
fn repair_survives_the_loss_of_its_source() {
    let (cluster, [leader, second, third]) = start(topic());
    for offset in [5, 7] {
        corrupt(&cluster, third, offset);
    }
    assert_eq!(replica(&cluster, third).verify().unwrap().len(), 2);
    // A repair builds the new segment in a `.cleaned` file.
    let copy = || cluster.storage(third).contents(segment_path(4) + ".cleaned").unwrap_or_default();
    cluster.run_until("one batch is restored", || copy().len() > BATCH_BYTES);
    for node in [leader, second] {
        cluster.kill(node);
    }
    cluster.wipe(leader);
    cluster.run_for(20 * SECOND);
    for node in [leader, second] {
        cluster.restart(node);
    }
    assert_repaired(&cluster);
}

#[test]
fn power_loss_during_a_repair_loses_nothing() {
    for operations in (0..60).step_by(4 * fault_stride()) {
        let (cluster, [.., node]) = start(topic());
        replica(&cluster, node).sync().unwrap();
        corrupt(&cluster, node, 5);
        replica(&cluster, node).verify().unwrap();
        cluster.storage(node).crash_at(cluster.storage(node).operation_count() + operations);
        cluster.run_for(SECOND / 10);
        cluster.power_loss(node);
        cluster.restart(node);
        assert_repaired(&cluster);
    }
}

#[test]
fn batch_that_no_replica_has_is_reported_until_its_loss_is_acknowledged() {
    let (cluster, nodes) = start(topic());
    for node in nodes {
        corrupt(&cluster, node, 5);
    }
    assert!(matches!(consume(&cluster, 0), Err(Error::Corrupt { offsets, .. }) if offsets == (Offset(5)..Offset(6))));
    cluster.run_for(2 * SECOND);
    let state = cluster.state("t", 0);
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.state("t", 0), state, "the leadership must not keep moving");
    assert_eq!(cluster.log(1).recovery_problems().len(), 1);

    replica(&cluster, 1).acknowledge_corruption().unwrap();
    cluster
        .run_until("the reports clear", || nodes.iter().all(|node| cluster.log(*node).recovery_problems().is_empty()));
    assert_eq!(consume(&cluster, 0).unwrap(), [&values()[..5], &values()[6..]].concat());
}

#[test]
fn new_replica_catches_up_with_a_log_that_ends_in_a_gap() {
    let (cluster, nodes) = start(topic());
    for node in nodes {
        corrupt(&cluster, node, 11);
    }
    consume(&cluster, 0).unwrap_err();
    cluster.run_for(2 * SECOND);
    for node in nodes {
        replica(&cluster, node).acknowledge_corruption().unwrap();
    }
    cluster.run_for(2 * SECOND);

    let follower = cluster.followers("t", 0)[0];
    cluster.wipe(follower);
    cluster.restart(follower);
    cluster.run_until("the follower has the records", || cluster.values(follower, "t", 0) == values()[..11]);
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0) == [1, 2, 3]);
    assert_eq!(replica(&cluster, follower).log_end_offset(), Offset(RECORD_COUNT));
}

#[test]
fn offset_lookup_waits_for_the_repair() {
    let (cluster, [leader, ..]) = start(topic());
    corrupt(&cluster, leader, 5);
    let mut reader =
        cluster.log(0).reader().topics(["t"]).start_offset(StartOffset::Time(Timestamp(5))).open().unwrap();
    assert_eq!(reader.poll(5 * SECOND).unwrap().iter().next().unwrap().offset(), Offset(5));
    assert_ne!(cluster.leader("t", 0), leader);
}

#[test]
fn compaction_starts_a_repair_and_then_resumes() {
    let (cluster, [_, follower, _]) = start(topic().cleanup_policy(CleanupPolicy::Compact));
    corrupt(&cluster, follower, 5);
    assert!(matches!(cluster.log(follower).compact(("t", 0)), Err(Error::Corrupt { .. })));
    cluster.run_for(SECOND);
    cluster.log(follower).compact(("t", 0)).unwrap();
    assert_repaired(&cluster);
}

/// Deletes the key `00` in a compacted topic, and seals the segment that holds the tombstone on each node.
fn start_with_deleted_key() -> (TestCluster, [u32; 3]) {
    let (cluster, nodes) = start(topic().cleanup_policy(CleanupPolicy::Compact).delete_retention(SECOND));
    let producer = cluster.log(0).producer().open().unwrap();
    producer.send("t", Record::tombstone("00").timestamp(Timestamp(20))).unwrap().wait().unwrap();
    for node in nodes {
        replica(&cluster, node).roll().unwrap();
        replica(&cluster, node).sync().unwrap();
    }
    producer.send("t", Record::new("12").key("12").timestamp(Timestamp(21))).unwrap().wait().unwrap();
    drop(producer);
    (cluster, nodes)
}

/// Adds a record, waits until tombstones from the previous round have expired, and compacts a node's whole replica.
fn compact_later(cluster: &TestCluster, node: u32) {
    let producer = cluster.log(0).producer().open().unwrap();
    producer.send("t", Record::new("more").key("more").timestamp(Timestamp(22))).unwrap().wait().unwrap();
    cluster.run_for(2 * SECOND);
    replica(cluster, node).roll().unwrap();
    cluster.log(node).compact(("t", 0)).unwrap();
}

/// Returns whether a reader of a node's replica ends up with a value for the key of [`start_with_deleted_key`].
fn is_key_revived(cluster: &TestCluster, node: u32) -> bool {
    let replica = replica(cluster, node);
    let mut has_value = false;
    let mut next = Offset::ZERO;
    while next < replica.high_watermark() {
        let data = replica.try_read(next, ReadOptions::new()).unwrap();
        for record in data.records().filter(|record| record.key() == Some(b"00")) {
            has_value = record.value().is_some();
        }
        next = data.next_offset();
    }
    has_value
}

#[test]
fn range_from_an_uncompacted_replica_is_compacted_again() {
    let (cluster, [leader, follower, other]) = start_with_deleted_key();
    compact_later(&cluster, follower);
    // No replica is intact, so the follower cannot copy a whole log.
    for node in [leader, follower, other] {
        corrupt(&cluster, node, 9);
        assert_eq!(replica(&cluster, node).verify().unwrap().len(), 1);
    }
    // With a corrupt length, the range includes the gap that the deleted record has left before this batch.
    Damage::Flip(11).apply(&cluster.storage(follower), segment_path(0));
    assert_eq!(replica(&cluster, follower).verify().unwrap().len(), 2);
    cluster.run_for(2 * SECOND);
    replica(&cluster, follower).acknowledge_corruption().unwrap();
    cluster.run_for(2 * SECOND);
    compact_later(&cluster, follower);
    compact_later(&cluster, follower);
    assert!(!is_key_revived(&cluster, follower));
}

#[test]
fn compacted_replica_waits_for_an_election_before_it_copies_a_range() {
    let (cluster, [leader, follower, other]) = start_with_deleted_key();
    // The second round removes the tombstone. The other replicas still have the record that it deleted.
    compact_later(&cluster, follower);
    compact_later(&cluster, follower);
    cluster.stop(follower);
    Damage::Delete.apply(&cluster.storage(follower), segment_path(0));
    cluster.run_for(SECOND);
    cluster.kill(leader);
    cluster.kill(other);
    cluster.run_for(30 * SECOND);
    // Both nodes return untrusted, so neither is an eligible leader. The election needs the logs of both.
    cluster.restart(other);
    cluster.run_for(SECOND);
    cluster.stop(other);
    cluster.restart(leader);
    cluster.restart(follower);
    cluster.run_for(30 * SECOND);
    cluster.restart(other);
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0) == [1, 2, 3]);
    compact_later(&cluster, follower);
    compact_later(&cluster, follower);
    assert!(!is_key_revived(&cluster, follower));
}

#[test]
fn repair_does_not_revive_a_key_whose_tombstone_the_other_replicas_have_removed() {
    let (cluster, [leader, follower, other]) = start_with_deleted_key();
    for node in [leader, other, leader, other] {
        cluster.run_for(SECOND);
        cluster.log(node).compact(("t", 0)).unwrap();
    }
    let expected = cluster.values(leader, "t", 0);
    assert_eq!((expected.len(), expected[0].as_str()), (12, "01"));

    Damage::Flip(66).apply(&cluster.storage(follower), segment_path(RECORD_COUNT));
    assert_eq!(replica(&cluster, follower).verify().unwrap().len(), 1);
    cluster.run_for(SECOND);
    assert_eq!((cluster.values(follower, "t", 0), cluster.isr("t", 0)), (expected, vec![1, 2, 3]));
}

/// Deletes the key `00`, and compacts only the leader's replica until the tombstone is gone. Another node then leads,
/// which has the same tombstone horizon, but still has the tombstone and the deleted record. Returns the new leader,
/// the former one and the third node.
fn start_with_uncompacted_leader() -> (TestCluster, [u32; 3]) {
    let (cluster, [compacted, ..]) = start(topic().cleanup_policy(CleanupPolicy::Compact).delete_retention(SECOND));
    let producer = cluster.log(0).producer().open().unwrap();
    producer.send("t", Record::tombstone("00").timestamp(Timestamp(20))).unwrap().wait().unwrap();
    replica(&cluster, compacted).roll().unwrap();
    producer.send("t", Record::new("12").key("12").timestamp(Timestamp(21))).unwrap().wait().unwrap();
    for _ in 0..2 {
        cluster.run_for(2 * SECOND);
        cluster.log(compacted).compact(("t", 0)).unwrap();
    }
    // The followers receive the horizon together with this record.
    producer.send("t", Record::new("13").key("13").timestamp(Timestamp(22))).unwrap().wait().unwrap();
    drop(producer);
    cluster.run_for(SECOND);
    cluster.stop(compacted);
    cluster.restart(compacted);
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0) == [1, 2, 3]);
    let leader = cluster.leader("t", 0);
    let other = (1..=3).find(|node| ![compacted, leader].contains(node)).unwrap();
    // `values` would fail on a tombstone.
    assert_eq!(cluster.values(compacted, "t", 0)[0], "01");
    let first = replica(&cluster, leader).try_read(Offset::ZERO, ReadOptions::new()).unwrap();
    assert_eq!(first.records().next().unwrap().key(), Some(&b"00"[..]));
    (cluster, [leader, compacted, other])
}

fn log_end(cluster: &TestCluster, node: u32) -> u64 {
    cluster.log(node).raw_partition("t", 0).map_or(0, |replica| replica.log_end_offset().0)
}

/// Wipes the node `copier`, and returns once it has copied the deleted record, but not yet its tombstone.
fn start_copy(cluster: &TestCluster, copier: u32) {
    cluster.stop(copier);
    cluster.run_for(SECOND);
    cluster.wipe(copier);
    cluster.set_round_trip(Duration::from_millis(20));
    cluster.restart(copier);
    cluster.run_until("the copy has begun", || log_end(cluster, copier) > 0);
    assert!(log_end(cluster, copier) <= RECORD_COUNT);
}

#[test]
fn copy_of_a_compacted_log_resumes_after_a_full_disk() {
    let (cluster, [leader, _, copier]) = start_with_uncompacted_leader();
    start_copy(&cluster, copier);
    let epoch = cluster.state("t", 0).leader_epoch;
    let progress = log_end(&cluster, copier);
    cluster.storage(copier).set_disk_full();
    cluster.run_until("the leader has a new epoch", || cluster.state("t", 0).leader_epoch > epoch);
    assert_eq!(cluster.leader("t", 0), leader);
    cluster.storage(copier).clear_disk_full();
    cluster.run_until("the copy is in sync", || {
        assert!(log_end(&cluster, copier) >= progress, "the copy has started again");
        cluster.isr("t", 0).contains(&copier)
    });
}

#[test]
fn unfinished_copy_that_wins_an_unclean_election_keeps_its_log_under_the_next_leader() {
    let (cluster, [leader, compacted, copier]) = start_with_uncompacted_leader();
    start_copy(&cluster, copier);
    cluster.block(leader, copier);
    cluster.block(compacted, copier);
    cluster.stop(compacted);
    cluster.stop(leader);
    cluster.heal();
    cluster.run_for(30 * SECOND);
    cluster.log(0).cluster().unwrap().elect_unclean_leader(("t", 0)).unwrap();
    assert_eq!(cluster.leader("t", 0), copier);
    cluster.restart(compacted);
    cluster.run_until("the former leader is in sync", || cluster.isr("t", 0).contains(&compacted));
    let producer = cluster.log(0).producer().open().unwrap();
    producer.send("t", Record::new("new").key("new").timestamp(Timestamp(30))).unwrap().wait().unwrap();
    let end = log_end(&cluster, copier);
    assert!(end < RECORD_COUNT);

    cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
    assert_eq!(cluster.leader("t", 0), compacted);
    drop(producer.send("t", Record::new("newer").key("newer").timestamp(Timestamp(31))).unwrap());
    cluster.run_until("the record is replicated", || {
        assert!(log_end(&cluster, copier) >= end, "a replica in the ISR has discarded its log");
        log_end(&cluster, copier) > end
    });
}

#[test]
fn copy_that_continues_from_another_leader_does_not_revive_a_key() {
    for restarts in [false, true] {
        let (cluster, [leader, compacted, copier]) = start_with_uncompacted_leader();
        start_copy(&cluster, copier);
        cluster.block(leader, copier);
        if restarts {
            cluster.stop(copier);
        }
        cluster.stop(leader);
        assert_eq!(cluster.wait_for_new_leader("t", 0, leader), compacted);
        if restarts {
            cluster.restart(copier);
        }
        cluster.run_until("the copy is in sync", || cluster.isr("t", 0).contains(&copier));
        assert!(!is_key_revived(&cluster, copier), "restarts: {restarts}");
    }
}

#[test]
fn copy_that_begins_under_an_outdated_high_watermark_does_not_revive_a_key() {
    let (cluster, [leader, compacted, copier]) = start_with_uncompacted_leader();
    for node in [copier, compacted, leader] {
        cluster.stop(node);
    }
    // A crash leaves a checkpoint that is some seconds old. This one is older than all records.
    let checkpoint = b"0\n1\nt 0 0\n";
    cluster.storage(leader).set_contents("/log/replication-offset-checkpoint", checkpoint).unwrap();
    cluster.restart(leader);
    cluster.wipe(copier);
    cluster.set_round_trip(Duration::from_millis(20));
    cluster.restart(copier);
    cluster.run_until("the copy has begun", || log_end(&cluster, copier) > 0);
    assert!(log_end(&cluster, copier) <= RECORD_COUNT);
    assert_eq!(replica(&cluster, leader).high_watermark(), Offset::ZERO);

    cluster.block(leader, copier);
    cluster.stop(leader);
    cluster.restart(compacted);
    assert_eq!(cluster.wait_for_new_leader("t", 0, leader), compacted);
    cluster.run_until("the copy is in sync", || cluster.isr("t", 0).contains(&copier));
    assert!(!is_key_revived(&cluster, copier));
}

#[test]
fn compacted_replicas_keep_their_logs_if_all_have_lost_the_end() {
    let (cluster, [leader, follower, other]) = start(topic().cleanup_policy(CleanupPolicy::Compact));
    for node in [follower, other, leader] {
        cluster.stop(node);
        let storage = cluster.storage(node);
        let bytes = storage.contents(segment_path(8)).unwrap();
        storage.set_contents(segment_path(8), &bytes[..3 * BATCH_BYTES]).unwrap();
    }
    for node in [follower, other, leader] {
        cluster.restart(node);
        cluster.run_for(SECOND);
        let storage = cluster.storage(node);
        let batch_counts = [0, 4, 8].map(|base| storage.contents(segment_path(base)).unwrap().len() / BATCH_BYTES);
        assert_eq!(batch_counts, [4, 4, 3], "node {node}");
    }
}

#[test]
fn coordinator_does_not_skip_a_corrupt_commit() {
    const OFFSETS: &str = "__consumer_offsets";
    let (cluster, _) = start(topic());
    let open = || cluster.log(0).consumer("g").assign([("t", 0)]).open().unwrap();
    open().commit_offsets([(("t", 0), Offset(7))]).unwrap();
    let successor = cluster.followers(OFFSETS, 0)[0];
    Damage::Flip(69).apply(&cluster.storage(successor), format!("/log/{OFFSETS}-0/{:020}.log", 0));
    cluster.stop(cluster.leader(OFFSETS, 0));
    assert_eq!(open().poll(10 * SECOND).unwrap().iter().next().unwrap().offset(), Offset(7));
    assert_ne!(cluster.leader(OFFSETS, 0), successor);
}

#[test]
fn aborted_records_stay_hidden_after_their_marker_is_restored() {
    let (cluster, [leader, ..]) = start(topic());
    let mut producer = cluster.log(0).transactional_producer("p").open().unwrap();
    let transaction = producer.begin().unwrap();
    for _ in 0..4 {
        transaction.send("t", Record::new("no").timestamp(Timestamp(20))).unwrap().wait().unwrap();
    }
    transaction.abort().unwrap();
    cluster.run_for(SECOND);
    replica(&cluster, leader).roll().unwrap();
    cluster.kill(leader);
    Damage::Delete.apply(&cluster.storage(leader), segment_path(16));
    cluster.restart(leader);
    cluster.run_for(12 * SECOND);
    cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
    assert_eq!(consume(&cluster, leader).unwrap(), values());
    assert_eq!((cluster.leader("t", 0), replica(&cluster, leader).last_stable_offset()), (leader, Offset(17)));
}

#[test]
fn flipped_bit_outside_the_log_files_loses_nothing_even_without_another_replica() {
    let (cluster, [leader, second, third]) = start(topic().min_insync_replicas(1).index_interval_bytes(1));
    for node in [second, third, leader] {
        cluster.stop(node);
    }
    for path in files_in(&cluster.storage(leader), "/log") {
        let size = cluster.storage(leader).contents(&path).map_or(0, |bytes| bytes.len());
        // The distance in bytes between the flipped bits, which depends on the typical size of the file.
        let step = match path.extension().and_then(|extension| extension.to_str()) {
            Some("log") => continue,
            None => 2,
            Some("metadata" | "properties") => 10,
            Some(_) => 23,
        };
        for position in (0..size).step_by(step).take(scaled(6)) {
            if cluster.storage(leader).contents(&path).is_some() {
                Damage::Flip(position).apply(&cluster.storage(leader), &path);
            }
            cluster.restart(leader);
            let is_committed = |replica: Partition| replica.high_watermark() == Offset(RECORD_COUNT);
            cluster.run_until("the replica leads", || {
                cluster.isr("t", 0) == [leader] && cluster.log(leader).raw_partition("t", 0).is_ok_and(is_committed)
            });
            assert_eq!(cluster.values(leader, "t", 0), values(), "{} at {position}", path.display());
            cluster.stop(leader);
        }
    }
    assert!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss.is_empty());
}

/// On a full disk, only `inventory.taffrail` records that the first segments were deleted on purpose.
#[test]
fn segments_deleted_on_full_disk_are_not_reported_as_lost_after_power_loss() {
    for seed in sample(0..12) {
        let cluster = TestCluster::builder(1).seed(seed).start();
        cluster.create_topic("t", topic().replication_factor(1));
        let producer = cluster.log(0).producer().open().unwrap();
        let write = || {
            for value in values() {
                producer.send("t", Record::new(&value).key(&value)).unwrap().wait().unwrap();
            }
        };
        write();
        cluster.storage(1).set_disk_full();
        assert_eq!(replica(&cluster, 1).delete_segments_while(|segment| segment.end_offset.0 <= 8).unwrap().len(), 2);
        cluster.storage(1).clear_disk_full();
        write();

        cluster.power_loss(1);
        cluster.restart(1);
        cluster.run_until("the replica is open", || cluster.log(1).partition(("t", 0)).is_ok());
        assert_eq!(replica(&cluster, 1).recovery().corrupt_ranges, [], "seed {seed}");
        assert_eq!(replica(&cluster, 1).log_start_offset(), Offset(8), "seed {seed}");
    }
}

#[test]
fn range_that_is_truncated_during_its_repair_is_not_reported_as_lost() {
    let (cluster, [old_leader, first, second]) = start(topic());
    let producer = cluster.log(0).producer().open().unwrap();
    for value in ["12", "13"] {
        producer.send("t", Record::new(value).key(value).timestamp(Timestamp(12))).unwrap().wait().unwrap();
    }
    cluster.isolate(old_leader);
    let damaged = replica(&cluster, old_leader);
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("14").key("14").timestamp(Timestamp(12))).unwrap();
    let _uncommitted = damaged.append(&mut batch).unwrap();
    damaged.sync().unwrap();
    assert_eq!(cluster.wait_for_new_leader("t", 0, old_leader), first);
    corrupt(&cluster, old_leader, 12);
    corrupt(&cluster, old_leader, 14);

    // The replica learns of the new leader while it waits for the last response about offset 14.
    cluster.heal();
    cluster.block(0, old_leader);
    cluster.clog(second, old_leader, 5 * SECOND);
    assert_eq!(damaged.verify().unwrap().len(), 2);
    cluster.run_for(SECOND);
    cluster.heal();
    cluster.run_until("the committed record is repaired", || {
        let result = damaged.try_read(Offset(12), ReadOptions::new());
        assert!(!matches!(result, Err(Error::Corrupt { .. })), "{result:?}");
        result.is_ok()
    });
}
