//! Tests that durable data that is corrupt or missing is reported, and takes only its own partition offline.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.
//!
//! A `Damage` deletes a file, empties it, cuts it in half, or flips a bit at a byte position.
//!
//! `storage.snapshot()` returns a copy of the storage as a process crash would leave it. The original stays usable.

use std::ops::Range;
use std::time::Duration;

use taffrail::config::{CleanupPolicy, CorruptionPolicy, Durability, Ratio, Retention};
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{
    BatchBuilder, Error, Log, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp, TopicConfig,
};

use crate::support::damage::{Damage, assert_verifies, files_in};
use crate::support::{fault_stride, wal};

/// The size of a one-record batch in these tests.
const BATCH_BYTES: usize = 70;
const FINDINGS_FILE: &str = "data/t-0/findings.taffrail";

fn open(storage: &MemoryStorage, policy: CorruptionPolicy) -> Log {
    Log::builder("data").storage(storage.shared()).background_threads(false).corruption_policy(policy).open().unwrap()
}

fn segment_path(base: u64) -> String {
    format!("data/t-0/{base:020}.log")
}

/// Returns the storage of two logs in which `t-0` has three segments of four batches. The first log was killed, and the
/// second was closed cleanly.
fn stopped_logs(policy: CleanupPolicy) -> [MemoryStorage; 2] {
    [true, false].map(|is_killed| {
        let storage = MemoryStorage::new(1);
        let log = open(&storage, CorruptionPolicy::Offline);
        let config = TopicConfig::new().partitions(2).segment_bytes(280).retention(Retention::forever());
        // With this ratio, closing does not compact.
        log.create_topic("t", config.cleanup_policy(policy).min_cleanable_dirty_ratio(Ratio::new(1.0))).unwrap();
        for _ in 0..12 {
            wal::append(&log.raw_partition("t", 0).unwrap(), 1, "v");
        }
        if is_killed { storage.kill() } else { log.close().map(|()| storage).unwrap() }
    })
}

fn reported_corrupt_offsets(partition: &Partition) -> Vec<u64> {
    partition.recovery().corrupt_ranges.iter().flat_map(|range| range.offsets.start.0..range.offsets.end.0).collect()
}

/// Opens the log twice, and asserts each time that the offsets in `lost` are reported and `t-0` is offline. Then calls
/// `acknowledge_corruption`, and asserts that all other records are readable.
#[track_caller]
fn assert_offline_until_acknowledged(storage: &MemoryStorage, lost: Range<u64>) {
    for should_acknowledge in [false, true] {
        let log = open(storage, CorruptionPolicy::default());
        let partition = log.raw_partition("t", 0).unwrap();
        assert_eq!((reported_corrupt_offsets(&partition), log.recovery_problems().len()), (lost.clone().collect(), 1));
        let error = wal::offsets(&partition).unwrap_err().to_string();
        assert!(error.contains("t-0 is offline") && error.contains(&format!("offsets {lost:?}")), "{error}");
        let send = |index| log.producer().open()?.send("t", Record::new("v").key("k").partition(index))?.wait();
        assert!(matches!(send(0), Err(Error::PartitionOffline { .. })));
        send(1).unwrap();
        if should_acknowledge {
            partition.acknowledge_corruption().unwrap();
            assert!(!partition.is_offline() && log.recovery_problems().is_empty());
        }
        log.close().unwrap();
    }
    let log = open(storage, CorruptionPolicy::default());
    let partition = log.raw_partition("t", 0).unwrap();
    assert!(partition.verify().unwrap().is_empty() && log.recovery_problems().is_empty());
    assert!(wal::offsets(&partition).unwrap().into_iter().eq((0..lost.start).chain(lost.end..12)));
    assert_eq!(wal::append(&partition, 1, "v"), Offset(12));
}

#[test]
fn missing_offsets_are_reported_at_open() {
    for original in [CleanupPolicy::Delete, CleanupPolicy::Compact].into_iter().flat_map(stopped_logs) {
        for (damage, surviving_batches) in [(Damage::Delete, 0), (Damage::Empty, 0), (Damage::Halve, 2)] {
            for base in [0, 4, 8] {
                let storage = original.snapshot();
                damage.apply(&storage, segment_path(base));
                assert_offline_until_acknowledged(&storage, base + surviving_batches..base + 4);
            }
        }
    }
}

#[test]
fn flipped_bit_after_a_crash_truncates_no_acknowledged_record() {
    let [killed, _] = stopped_logs(CleanupPolicy::Delete);
    for (index, offset) in (8..12).enumerate() {
        // These byte positions are in a batch's base offset (twice), length, leader epoch, magic byte, last offset
        // delta and value.
        for position in [3, 7, 10, 15, 16, 26, 68] {
            let storage = killed.snapshot();
            Damage::Flip(index * BATCH_BYTES + position).apply(&storage, segment_path(8));
            assert_offline_until_acknowledged(&storage, offset..offset + 1);
        }
    }
}

#[test]
fn restoring_the_file_clears_the_report() {
    for (storage, base) in
        [0, 4, 8].into_iter().flat_map(|base| stopped_logs(CleanupPolicy::Delete).map(|log| (log, base)))
    {
        let backup = storage.contents(segment_path(base)).unwrap();
        Damage::Delete.apply(&storage, segment_path(base));
        assert_eq!(open(&storage, CorruptionPolicy::Offline).recovery_problems().len(), 1);
        storage.set_contents(segment_path(base), &backup).unwrap();
        let log = open(&storage, CorruptionPolicy::Offline);
        assert!(log.recovery_problems().is_empty(), "{:?}", log.recovery_problems());
        assert_eq!(wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap().len(), 12);
    }
}

#[test]
fn tolerated_missing_segment_is_not_mistaken_for_a_compacted_range() {
    let [_, storage] = stopped_logs(CleanupPolicy::Compact);
    Damage::Delete.apply(&storage, segment_path(4));
    for _ in 0..2 {
        let log = open(&storage, CorruptionPolicy::Tolerate);
        let partition = log.raw_partition("t", 0).unwrap();
        assert!(matches!(log.compact(("t", 0)), Err(Error::Corrupt { .. })));
        assert!(
            matches!(wal::offsets(&partition), Err(Error::Corrupt { offsets, .. }) if offsets == (Offset(4)..Offset(8)))
        );
        assert_eq!(partition.read(Offset(8), ReadOptions::new()).unwrap().records().count(), 4);
        wal::append(&partition, 1, "v");
    }
}

#[test]
fn old_timestamps_of_an_incomplete_segment_do_not_hide_its_loss() {
    for damage in [Damage::Delete, Damage::Halve] {
        let storage = MemoryStorage::new(1);
        let log = open(&storage, CorruptionPolicy::Tolerate);
        let config =
            TopicConfig::new().segment_bytes(280).retention(Retention::forever().age(Duration::from_hours(24)));
        log.create_topic("t", config).unwrap();
        for _ in 0..9 {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("v").key("k").timestamp(Timestamp(1))).unwrap();
            log.raw_partition("t", 0).unwrap().append(&mut batch).unwrap().wait().unwrap();
        }
        log.close().unwrap();
        damage.apply(&storage, segment_path(0));

        let log = open(&storage, CorruptionPolicy::Tolerate);
        let partition = log.raw_partition("t", 0).unwrap();
        partition.maintain().unwrap();
        assert_eq!(partition.log_start_offset(), Offset(0));
    }
}

/// Returns a closed log with a compacted topic, in which only `findings.taffrail` shows that offsets 4..8 were lost.
fn log_with_recorded_loss() -> MemoryStorage {
    let [_, storage] = stopped_logs(CleanupPolicy::Compact);
    Damage::Delete.apply(&storage, segment_path(4));
    open(&storage, CorruptionPolicy::Offline).close().unwrap();
    storage
}

#[test]
fn lost_record_of_a_loss_is_reported_until_it_is_acknowledged() {
    let original = log_with_recorded_loss();
    for damage in [Damage::Delete, Damage::Empty] {
        let storage = original.snapshot();
        damage.apply(&storage, FINDINGS_FILE);
        for _ in 0..2 {
            let log = open(&storage.snapshot(), CorruptionPolicy::Offline);
            let error = wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap_err().to_string();
            assert!(
                error.contains("t-0 is offline") && crate::support::with_slashes(&error).contains(FINDINGS_FILE),
                "{error}"
            );

            let read_only = Log::builder("data").storage(storage.snapshot().shared()).open_read_only().unwrap();
            let error = read_only.backup("backup").unwrap_err().to_string();
            assert!(crate::support::with_slashes(&error).contains(FINDINGS_FILE), "{error}");

            let repaired = storage.snapshot();
            let report = Verifier::new("data").storage(repaired.shared()).repair(RepairMode::Write).unwrap();
            assert!(!report.repaired.is_empty() && report.remaining.is_empty(), "{report:?}");
            assert!(open(&repaired, CorruptionPolicy::Offline).recovery_problems().is_empty());

            open(&storage, CorruptionPolicy::Offline).close().unwrap();
        }
        let log = open(&storage, CorruptionPolicy::Offline);
        log.partition(("t", 0)).unwrap().acknowledge_corruption().unwrap();
        assert_eq!(wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap(), [0, 1, 2, 3, 8, 9, 10, 11]);
        log.close().unwrap();
        assert_verifies(&storage, "data", "after the loss was acknowledged");
        assert!(open(&storage, CorruptionPolicy::Offline).recovery_problems().is_empty());
    }
}

#[test]
fn crash_while_a_loss_is_recorded_or_acknowledged_does_not_make_its_record_look_lost() {
    let [_, original] = stopped_logs(CleanupPolicy::Compact);
    Damage::Delete.apply(&original, segment_path(4));
    let run = |storage: &MemoryStorage| {
        let log = Log::builder("data").storage(storage.shared()).background_threads(false).open()?;
        log.partition(("t", 0))?.acknowledge_corruption()
    };
    for operation in (0..).step_by(fault_stride()) {
        let storage = original.snapshot();
        storage.kill_at(operation);
        let result = run(&storage);
        let killed = storage.kill();
        for survivor in [killed.snapshot().crash(operation), killed] {
            let report = open(&survivor, CorruptionPolicy::Offline).partition(("t", 0)).unwrap().recovery();
            assert!(report.corrupt_ranges.iter().all(|range| !range.path.ends_with(FINDINGS_FILE)), "{operation}");
        }
        if result.is_ok() {
            break;
        }
    }
}

/// Without a reboot, a hole in unsynced records cannot be told from corruption of records that survived a kill.
#[test]
fn volume_that_drops_unsynced_writes_is_reported_and_keeps_synced_records() {
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, PartitionConfig::new());
    wal::append(&partition, 3, "synced");
    for _ in 0..20 {
        wal::append_unsynced(&partition, 1, &"x".repeat(1000));
    }
    let mut offline_count = 0;
    for seed in 0..50 {
        let recovered = wal::open(&storage.lose_unsynced_writes(seed), PartitionConfig::new());
        offline_count += usize::from(recovered.is_offline());
        recovered.acknowledge_corruption().unwrap();
        assert!(wal::offsets(&recovered).unwrap().starts_with(&[0, 1, 2]), "seed {seed}");
    }
    assert!(offline_count > 0);
}

#[test]
fn failed_append_does_not_reappear_after_a_clean_shutdown() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage, CorruptionPolicy::Offline);
    log.create_topic("t", TopicConfig::new()).unwrap();
    storage.fail_when(|operation| {
        let is_append = operation.kind == OperationKind::Write && operation.path.ends_with(segment_path(0));
        is_append.then_some(Fault::ShortWrite(27))
    });
    log.raw_partition("t", 0).unwrap().append(&mut wal::batch(1, "v")).unwrap_err();
    storage.clear_faults();
    log.close().unwrap();
    for seed in 0..20 {
        assert!(storage.crash(seed).contents(segment_path(0)).unwrap().is_empty(), "seed {seed}");
    }
}

#[test]
fn failed_append_does_not_replace_the_next_one_after_a_power_loss() {
    const FAILED_VALUE: &[u8] = b"never acknowledged";
    let storage = MemoryStorage::new(1);
    let log = open(&storage, CorruptionPolicy::Offline);
    log.create_topic("t", TopicConfig::new().durability(Durability::Os)).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    let mut failed_batch = BatchBuilder::new();
    failed_batch.push(&Record::new(FAILED_VALUE)).unwrap();
    failed_batch.push(&Record::new("not written")).unwrap();
    let written_bytes = failed_batch.encode().unwrap().len() as u64 - 1;
    storage.fail_when(move |operation| {
        let is_append = operation.kind == OperationKind::Write && operation.path.ends_with(segment_path(0));
        is_append.then_some(Fault::ShortWrite(written_bytes))
    });
    partition.append(&mut failed_batch).unwrap_err();
    storage.clear_faults();
    partition.append(&mut wal::batch(1, "v")).unwrap().wait().unwrap();
    for seed in 0..50 {
        let contents = storage.crash(seed).contents(segment_path(0)).unwrap_or_default();
        let has_failed_value = contents.windows(FAILED_VALUE.len()).any(|bytes| bytes == FAILED_VALUE);
        assert!(!has_failed_value, "seed {seed}");
    }
}

#[test]
fn open_reads_no_sealed_segment_but_verify_does() {
    let [_, storage] = stopped_logs(CleanupPolicy::Delete);
    Damage::Flip(68).apply(&storage, segment_path(4));
    storage.record_history();
    let log = open(&storage, CorruptionPolicy::Offline);
    assert!(
        !storage.history().iter().any(|step| step.kind == OperationKind::Read && step.path.ends_with(segment_path(4)))
    );
    assert_eq!(log.partition(("t", 0)).unwrap().verify().unwrap().len(), 1);
    log.close().unwrap();
    assert_offline_until_acknowledged(&storage, 4..5);
}

#[test]
fn damaged_segment_list_and_checkpoints_are_not_reported_as_data_loss() {
    for original in stopped_logs(CleanupPolicy::Delete) {
        for path in files_in(&original, "data") {
            let name = path.to_str().unwrap();
            if name.ends_with("inventory.taffrail") || name.ends_with("-checkpoint") && !name.contains("metadata") {
                for damage in [Damage::Delete, Damage::Empty, Damage::Halve]
                    .into_iter()
                    .chain((0..40).step_by(2 * fault_stride()).map(Damage::Flip))
                {
                    let storage = original.snapshot();
                    damage.apply(&storage, &path);
                    let log = open(&storage, CorruptionPolicy::Offline);
                    for (_, report) in log.recovery_problems() {
                        assert_eq!(report.ignored_files.len(), 1, "{name}: {damage:?}");
                        assert_eq!(report.ignored_files[0].file_name(), path.file_name());
                        assert!(report.corrupt_ranges.is_empty() && report.lost_offsets.is_none(), "{report:?}");
                    }
                    assert_eq!(
                        wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap().len(),
                        12,
                        "{name}: {damage:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn crash_during_compaction_truncation_or_retention_causes_no_false_report() {
    for durability in [Durability::Sync, Durability::Os] {
        let config =
            PartitionConfig::new().segment_bytes(140).durability(durability).cleanup_policy(CleanupPolicy::Compact);
        let run = |storage: &MemoryStorage| {
            let partition = wal::try_open(storage, wal::DIRECTORY, config.clone())?;
            let append = || (0..5).try_for_each(|_| partition.append(&mut wal::batch(1, "v"))?.wait().map(drop));
            append()?;
            partition.truncate_to(Offset(1), TruncateMode::Force)?;
            append()?;
            partition.compact_all_at(wal::far_future())?;
            append()?;
            partition.delete_records(Offset(7))?;
            partition.close()
        };
        for operation in (0..).step_by(fault_stride()) {
            let storage = MemoryStorage::new(1);
            storage.kill_at(operation);
            if run(&storage).is_ok() {
                break;
            }
            let killed = storage.kill();
            for survivor in [killed.snapshot().crash(operation), killed] {
                let first = wal::open(&survivor, config.clone());
                let second = wal::open(&survivor.crash(operation), config.clone());
                assert!(!first.is_offline() && !second.is_offline(), "{operation}: {:?}", second.recovery());
            }
        }
    }
}

/// An imported segment is one that taffrail did not write, such as a segment copied from a Kafka broker.
#[test]
fn imported_segment_with_overflowing_offsets_is_split_even_across_a_crash() {
    // A segment's index covers only 2^31 offsets, so these batches need three segments.
    let offsets = [0, (1 << 31) + 5, (1 << 31) + 6, 1 << 33];
    for operation in 0.. {
        let storage = MemoryStorage::new(1);
        let bytes = offsets.map(|offset| wal::leader_batch(offset, "v", 0)).concat();
        storage.set_contents(format!("{}/{:020}.log", wal::DIRECTORY, 0), &bytes).unwrap();
        storage.crash_at(storage.operation_count() + operation);
        let has_opened = wal::try_open(&storage, wal::DIRECTORY, wal::config()).is_ok();
        let partition = wal::open(&storage.crash(operation), wal::config());
        assert_eq!((wal::offsets(&partition).unwrap(), partition.stats().segments), (offsets.to_vec(), 3));
        assert!(partition.recovery().is_intact());
        if has_opened {
            break;
        }
    }
}
