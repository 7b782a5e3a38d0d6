//! What a crash explains is cut without an operator, and everything else is corruption. All observers agree on that.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{Durability, Retention};
use taffrail::storage::{Fault, MemoryStorage, OperationKind, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{ProblemKind, Verifier};
use taffrail::{ErrorKind, Log, LogBuilder, Offset, Partition, Timestamp, TopicConfig};

use crate::support::damage::{Damage, assert_verifies, files_in, reboot};
use crate::support::wal;

const PARTITION: &str = "data/t-0";
const METADATA: &str = "data/__taffrail_metadata-0";

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    Log::builder(directory).storage(storage.shared()).background_threads(false).disk_reserve_bytes(0)
}

/// Returns an open log with 100 acknowledged records in six segments.
fn log_with_six_segments(durability: Durability) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage, "data").open().unwrap();
    log.create_topic("t", TopicConfig::new().durability(durability).retention(Retention::forever())).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    for count in 1..=100 {
        wal::append(&partition, 1, "value");
        if count % 19 == 0 {
            partition.roll().unwrap();
        }
    }
    (storage, log)
}

fn files_named(storage: &MemoryStorage, directory: &str, part: &str) -> Vec<PathBuf> {
    let mut files = files_in(storage, directory);
    files.retain(|path| path.to_string_lossy().contains(part));
    files
}

fn offsets_in(log: &Log) -> Vec<u64> {
    wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap()
}

/// Asserts that no observer reports a problem, and that all see the same consecutive offsets. Returns the open log.
fn assert_recovers(storage: &MemoryStorage, context: &str) -> Log {
    assert_verifies(storage, "data", context);
    builder(storage, "data").open_read_only().unwrap().backup("backup").expect(context);
    let log = builder(storage, "data").open().expect(context);
    assert!(log.recovery_problems().is_empty(), "{context}: {:?}", log.recovery_problems());
    assert_verifies(storage, "data", context);

    let partition = log.raw_partition("t", 0).unwrap();
    let expected: Vec<u64> = (partition.log_start_offset().0..partition.log_end_offset().0).collect();
    assert_eq!(offsets_in(&log), expected, "{context}");
    let backup = Verifier::new("backup").storage(storage.shared()).verify().unwrap();
    let copy = backup.partitions.iter().find(|summary| summary.partition.topic == "t").unwrap();
    assert_eq!(copy.offsets.end, partition.log_end_offset(), "{context}");
    log
}

fn assert_all_report_loss(storage: &MemoryStorage, context: &str) {
    let verified = Verifier::new("data").storage(storage.shared()).verify().unwrap();
    assert!(!verified.problems.is_empty(), "{context}: the log verifies");
    let backup = builder(storage, "data").open_read_only().unwrap().backup("backup");
    assert_eq!(backup.expect_err(context).kind(), ErrorKind::Corruption, "{context}");
    let log = builder(storage, "data").open().unwrap();
    assert!(log.raw_partition("t", 0).unwrap().is_offline(), "{context}: the partition is online");
}

#[test]
fn power_loss_with_many_appends_in_flight_needs_no_operator() {
    let (storage, log) = log_with_six_segments(Durability::Sync);
    for _ in 0..12 {
        wal::append_unsynced(&log.raw_partition("t", 0).unwrap(), 1, "in flight");
    }
    for seed in 0..8 {
        let recovered = assert_recovers(&storage.crash(seed), &format!("seed {seed}"));
        assert!(offsets_in(&recovered).len() >= 100, "seed {seed}");
    }
}

#[test]
fn power_loss_with_unsynced_sealed_segments_needs_no_operator() {
    let (storage, _log) = log_with_six_segments(Durability::Os);
    for seed in 0..8 {
        assert_recovers(&storage.crash(seed), &format!("seed {seed}"));
    }
}

#[test]
fn power_loss_after_deleting_unsynced_records_needs_no_operator() {
    for start in [38, 50, 100] {
        let (storage, log) = log_with_six_segments(Durability::Os);
        log.raw_partition("t", 0).unwrap().delete_records(Offset(start)).unwrap();
        for seed in 0..4 {
            assert_recovers(&storage.crash(seed), &format!("start {start}, seed {seed}"));
        }
    }
}

#[test]
fn saved_tail_expires_with_its_segment() {
    let (storage, _log) = log_with_six_segments(Durability::Os);
    let storage = reboot(&storage);
    Damage::Flip(200).apply(&storage, &files_named(&storage, PARTITION, ".log")[5]);
    builder(&storage, "data").open().unwrap().close().unwrap();

    let log = builder(&storage, "data").open().unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    partition.delete_records(Offset(95)).unwrap();
    assert_eq!(files_named(&storage, PARTITION, ".cut-").len(), 1);
    partition.delete_records(partition.high_watermark()).unwrap();
    assert_eq!(files_named(&storage, PARTITION, ".cut-").len(), 0);
}

fn damage_segment_after_kill(index: usize, damage: Damage) -> MemoryStorage {
    let (storage, _log) = log_with_six_segments(Durability::Os);
    let storage = storage.kill();
    damage.apply(&storage, &files_named(&storage, PARTITION, ".log")[index]);
    storage
}

#[test]
fn first_segment_deleted_after_a_kill_is_reported() {
    assert_all_report_loss(&damage_segment_after_kill(0, Damage::Delete), "first segment");
}

#[test]
fn last_segment_deleted_after_a_kill_is_reported() {
    assert_all_report_loss(&damage_segment_after_kill(5, Damage::Delete), "last segment");
}

#[test]
fn last_batch_flipped_after_a_kill_is_reported() {
    let batch_bytes = wal::batch(1, "value").encode().unwrap().len();
    assert_all_report_loss(&damage_segment_after_kill(5, Damage::Flip(5 * batch_bytes - 3)), "last batch");
}

#[test]
fn flipped_last_batch_that_ends_in_zeros_does_not_pass_for_a_partial_write() {
    let (storage, log) = log_with_six_segments(Durability::Os);
    wal::append(&log.raw_partition("t", 0).unwrap(), 1, "value\0\0\0\0\0\0\0\0");
    let storage = storage.kill();
    let path = &files_named(&storage, PARTITION, ".log")[5];
    let mut bytes = storage.contents(path).unwrap().to_vec();
    let last_letter = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[last_letter] ^= 2;
    // Preallocated space follows the batch.
    bytes.extend([0; 1000]);
    storage.set_contents(path, &bytes).unwrap();
    assert_all_report_loss(&storage, "last batch");
}

#[test]
fn power_loss_does_not_explain_damage_to_a_segment_that_was_synced_for_its_roll() {
    let (storage, _log) = log_with_six_segments(Durability::Sync);
    for damage in [Damage::Delete, Damage::Halve, Damage::Flip(200)] {
        let storage = reboot(&storage.snapshot());
        // The manifest is never synced.
        Damage::Empty.apply(&storage, format!("{PARTITION}/inventory.taffrail"));
        damage.apply(&storage, &files_named(&storage, PARTITION, ".log")[2]);
        assert_all_report_loss(&storage, &format!("{damage:?}"));
    }
}

/// Asserts that no outcome of a power loss hides a flipped bit in the first segment.
fn assert_power_loss_hides_no_damage(storage: &MemoryStorage) {
    Damage::Flip(200).apply(storage, &files_named(storage, PARTITION, ".log")[0]);
    for seed in 0..16 {
        let verified = Verifier::new("data").storage(storage.crash(seed).shared()).verify().unwrap();
        assert!(verified.problems.iter().any(|problem| problem.kind == ProblemKind::Records), "seed {seed}");
    }
}

#[test]
fn power_loss_does_not_explain_damage_after_the_durability_was_raised() {
    let (storage, log) = log_with_six_segments(Durability::Os);
    log.set_topic_config("t", TopicConfig::new().durability(Durability::Sync).retention(Retention::forever())).unwrap();
    assert_power_loss_hides_no_damage(&storage);
}

#[test]
fn power_loss_does_not_explain_damage_after_a_checkpoint_has_failed() {
    for fault in [Fault::NoSpace, Fault::PermissionDenied] {
        for is_in_log in [false, true] {
            let storage = MemoryStorage::new(1);
            let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
            let mut log = None;
            let partition = if is_in_log {
                let log = log.insert(builder(&storage, "data").clock(Arc::clone(&clock) as _).open().unwrap());
                log.create_topic("t", TopicConfig::new().retention(Retention::forever())).unwrap();
                log.raw_partition("t", 0).unwrap()
            } else {
                Partition::builder(PARTITION).storage(storage.shared()).clock(Arc::clone(&clock) as _).open().unwrap()
            };
            for _ in 0..5 {
                wal::append(&partition, 1, "value");
            }
            storage.fail_when(move |operation| (operation.kind == OperationKind::Create).then_some(fault));
            clock.advance(Duration::from_secs(10));
            match &log {
                Some(log) => log.tick(),
                None => assert!(!partition.maintain().is_ok_and(|report| report.checkpointed)),
            }
            assert_power_loss_hides_no_damage(&storage);
        }
    }
}

#[test]
fn power_loss_does_not_explain_damage_after_an_inventory_write_and_a_checkpoint_have_failed() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let partition =
        Partition::builder(PARTITION).storage(storage.shared()).clock(Arc::clone(&clock) as _).open().unwrap();
    storage.fail_when(|operation| operation.path.ends_with("inventory.taffrail").then_some(Fault::NoSpace));
    for _ in 0..5 {
        wal::append(&partition, 1, "value");
    }
    storage.clear_faults();
    storage.fail_when(|operation| (operation.kind == OperationKind::Create).then_some(Fault::NoSpace));
    clock.advance(Duration::from_secs(10));
    assert!(!partition.maintain().is_ok_and(|report| report.checkpointed));
    assert_power_loss_hides_no_damage(&storage);
}

/// Returns the position after the last nonzero byte.
fn written_len(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

#[test]
fn metadata_log_opens_with_a_hole_among_its_unacknowledged_entries() {
    let (storage, log) = log_with_six_segments(Durability::Sync);
    let crashed = reboot(&storage.snapshot());
    let segment = &files_named(&storage, METADATA, ".log")[0];
    let acknowledged_len = written_len(&storage.contents(segment).unwrap());
    log.create_topic("torn", TopicConfig::new()).unwrap();
    log.create_topic("complete", TopicConfig::new()).unwrap();
    let mut bytes = storage.contents(segment).unwrap().to_vec();
    bytes[acknowledged_len + 80..acknowledged_len + 120].fill(0);
    crashed.set_contents(segment, &bytes).unwrap();

    builder(&crashed.snapshot(), "data").open().unwrap();
    assert_eq!(assert_recovers(&crashed, "hole").list_topics().unwrap(), ["t"]);
}

#[test]
fn flipped_bit_in_the_last_acknowledged_metadata_entry_is_not_a_torn_write() {
    let (storage, _log) = log_with_six_segments(Durability::Sync);
    let segment = &files_named(&storage, METADATA, ".log")[0];
    for seed in 0..4 {
        let crashed = storage.crash(seed);
        Damage::Flip(written_len(&crashed.contents(segment).unwrap()) - 1).apply(&crashed, segment);
        assert_eq!(builder(&crashed, "data").open().unwrap_err().kind(), ErrorKind::Corruption);
        assert!(crashed.list(PARTITION.as_ref()).is_ok());
    }
}
