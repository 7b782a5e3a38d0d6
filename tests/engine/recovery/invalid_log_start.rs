//! Tests recovery when the checkpointed log start offset is wrong, for example beyond the log end offset.
//!
//! Applying such an offset would delete every record. In a checkpoint without a checksum, one corrupt digit is enough
//! to cause this. Recovery therefore quarantines the segments instead of deleting them, by adding `.kept` to their
//! names.

use taffrail::storage::{Fault, MemoryStorage};
use taffrail::testkit::LogTestExt;
use taffrail::{BatchBuilder, Log, Offset, Partition, PartitionConfig, ReadOptions, Record, TopicConfig};

const CHECKPOINT: &str = "data/wal-0/log-start-offset-checkpoint";

fn try_open(storage: &MemoryStorage) -> taffrail::Result<Partition> {
    let config = PartitionConfig::new().segment_bytes(1_500);
    Partition::builder("data/wal-0").config(config).storage(storage.shared()).open()
}

fn open(storage: &MemoryStorage) -> Partition {
    try_open(storage).unwrap()
}

fn append(partition: &Partition, count: usize) {
    for _ in 0..count {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&"v".repeat(100))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

fn record_count(partition: &Partition) -> usize {
    let mut offset = partition.log_start_offset();
    let mut count = 0;
    while offset < partition.log_end_offset() {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        count += fetched.records().count();
        offset = fetched.next_offset();
    }
    count
}

fn quarantined_files(storage: &MemoryStorage) -> Vec<String> {
    let names = storage.paths().into_iter().map(|path| path.to_string_lossy().into_owned());
    names.filter(|name| name.contains(".kept")).collect()
}

#[test]
fn corrupt_log_start_offset_quarantines_segments() {
    for clean in [true, false] {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage);
        append(&partition, 50);
        let segments = partition.stats().segments;
        let storage = if clean {
            partition.close().unwrap();
            storage
        } else {
            storage.kill()
        };
        for round in 1..=2 {
            // The inventory would show that the offset is wrong.
            storage.set_contents("data/wal-0/inventory.taffrail", &[]).unwrap();
            // A checkpoint file has a version, an entry count, and one "topic partition offset" line per entry.
            storage.set_contents(CHECKPOINT, format!("0\n1\nwal 0 {}\n", 900 * round).as_bytes()).unwrap();
            let partition = open(&storage);
            assert_eq!(
                (partition.log_start_offset(), partition.log_end_offset()),
                (Offset(900 * round), Offset(900 * round))
            );
            let recovery = partition.recovery();
            assert_eq!(recovery.restarted_at, Some(Offset(900 * round)));
            assert!(!recovery.quarantined.is_empty());
            append(&partition, 1);
            partition.close().unwrap();
            // Quarantined files survive reopening and truncation.
            let partition = open(&storage);
            assert!(partition.recovery().quarantined.is_empty());
            partition.truncate_to(Offset(900 * round), taffrail::partition::TruncateMode::Force).unwrap();
            append(&partition, 1);
            partition.close().unwrap();
            let logs = quarantined_files(&storage).iter().filter(|name| name.contains(".log.kept")).count();
            assert_eq!(logs, segments + usize::try_from(round).unwrap() - 1);
        }
        // Restore the original segments as `RecoveryReport::quarantined` describes: keep only the quarantined files,
        // without their `.kept` suffix. Skip the segment at offset 900, which the second round quarantined.
        let names = quarantined_files(&storage).into_iter().filter(|name| !name.contains("000900"));
        let names: Vec<_> = names.collect();
        let restored = MemoryStorage::new(2);
        for name in names {
            let bytes = storage.contents(&name).unwrap();
            restored.set_contents(name.trim_end_matches(".kept"), &bytes).unwrap();
        }
        let partition = open(&restored);
        assert_eq!(
            (partition.log_start_offset(), partition.log_end_offset(), record_count(&partition)),
            (Offset(0), Offset(50), 50)
        );
    }
}

#[test]
fn restart_is_reported_although_its_recovery_was_interrupted() {
    let damaged = MemoryStorage::new(1);
    let partition = open(&damaged);
    append(&partition, 12);
    partition.close().unwrap();
    damaged.set_contents("data/wal-0/inventory.taffrail", &[]).unwrap();
    damaged.set_contents(CHECKPOINT, b"0\n1\nwal 0 900\n").unwrap();
    for operation in 0.. {
        let storage = damaged.snapshot();
        storage.crash_at(storage.operation_count() + operation);
        if try_open(&storage).is_ok() {
            break;
        }
        let partition = open(&storage.crash(operation));
        assert_eq!(partition.recovery().restarted_at, Some(Offset(900)), "crash at operation {operation}");
    }
}

/// Crashes at every operation between persisting the log start offset and deleting the segments.
#[test]
fn interrupted_deletion_is_completed_without_quarantine() {
    for target in [3, 17, 30, 49, 50] {
        for operation in 0..200 {
            let storage = MemoryStorage::new(operation);
            let partition = open(&storage);
            append(&partition, 50);
            storage.crash_at(storage.operation_count() + operation);
            let result = partition.delete_records(Offset(target));
            let survivor = storage.crash(operation);
            drop(partition);
            let partition = open(&survivor);
            let start = partition.log_start_offset();
            assert!(start == Offset(target) || (result.is_err() && start == Offset(0)), "{start} after {result:?}");
            assert_eq!((partition.log_end_offset(), record_count(&partition) as u64), (Offset(50), 50 - start.0));
            assert!(quarantined_files(&survivor).is_empty() && partition.recovery().quarantined.is_empty());
            if result.is_ok() {
                break;
            }
        }
    }
}

#[test]
fn failed_deletion_does_not_take_effect_after_a_reopen() {
    const WAL: (&str, u32) = ("wal", 0);
    let open_log = |storage: &MemoryStorage| {
        Log::builder("data").storage(storage.shared()).background_threads(false).open().unwrap()
    };
    let log_start = |log: &Log| log.raw_partition("wal", 0).unwrap().log_start_offset();
    for fault_point in 0.. {
        let storage = MemoryStorage::new(1);
        let log = open_log(&storage);
        log.create_topic("wal", TopicConfig::new()).unwrap();
        append(&log.raw_partition("wal", 0).unwrap(), 3);
        storage.fail_from(storage.operation_count() + fault_point, Fault::SyncFailure);
        if log.delete_records(WAL, Offset(2)).is_ok() {
            break;
        }
        storage.clear_faults();
        log.reopen_partition(WAL).unwrap();
        let start = log_start(&log);
        assert_eq!(log_start(&open_log(&storage.kill())), start, "fault at {fault_point}");
    }
}
