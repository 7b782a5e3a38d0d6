//! Tests that timestamp lookups, compaction and truncation do not scan every segment or list the directory repeatedly.
//! Also tests that lookups stay correct when they skip segments.

use taffrail::config::CleanupPolicy;
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{BatchBuilder, Offset, Partition, Record, Timestamp};

use crate::support::wal;

/// Opens a partition with `count` sealed segments. Each has one record, whose key and timestamp are its offset.
fn partition_with_segments(storage: &MemoryStorage, count: i64, policy: CleanupPolicy) -> Partition {
    let partition = wal::open(storage, wal::config().segment_bytes(100).cleanup_policy(policy));
    for offset in 0..count {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("value").key(&offset.to_be_bytes()).timestamp(Timestamp(offset))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
    partition.roll().unwrap();
    partition
}

/// Returns the storage operations that `work` performs.
fn operations_of(storage: &MemoryStorage, work: impl FnOnce()) -> Vec<Operation> {
    storage.record_history();
    let before = storage.history().len();
    work();
    storage.history().split_off(before)
}

fn count_listings(operations: &[Operation]) -> usize {
    operations.iter().filter(|operation| operation.kind == OperationKind::List).count()
}

#[test]
fn repeated_timestamp_lookup_reads_only_the_matching_segment() {
    let storage = MemoryStorage::new(1);
    let partition = partition_with_segments(&storage, 50, CleanupPolicy::Delete);
    let find = |timestamp| partition.offset_for_timestamp(Timestamp(timestamp)).unwrap().map(|found| found.offset);
    assert_eq!(find(50), None);
    for offset in [0, 17, 49] {
        let operations = operations_of(&storage, || assert_eq!(find(offset), Some(Offset(offset.cast_unsigned()))));
        let stem = format!("{offset:020}");
        assert!(!operations.is_empty());
        assert!(operations.iter().all(|operation| operation.path.file_stem().unwrap() == &*stem), "{operations:#?}");
    }
}

#[test]
fn timestamp_lookup_finds_records_appended_after_a_truncation() {
    let partition = partition_with_segments(&MemoryStorage::new(1), 20, CleanupPolicy::Delete);
    assert_eq!(partition.offset_for_timestamp(Timestamp(100)).unwrap(), None);
    partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("value").timestamp(Timestamp(100))).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
    partition.roll().unwrap();
    assert_eq!(partition.offset_for_timestamp(Timestamp(100)).unwrap().unwrap().offset, Offset(5));
}

#[test]
fn compaction_lists_the_directory_once() {
    let storage = MemoryStorage::new(1);
    let partition = partition_with_segments(&storage, 20, CleanupPolicy::Compact);
    let operations = operations_of(&storage, || {
        partition.compact_all_at(wal::far_future()).unwrap();
    });
    let is_new_log = |operation: &&Operation| {
        operation.kind == OperationKind::Create && operation.path.to_string_lossy().ends_with(".log.cleaned")
    };
    assert_eq!(operations.iter().filter(is_new_log).count(), 20);
    assert_eq!(count_listings(&operations), 1);
}

#[test]
fn truncation_does_not_list_the_directory() {
    let storage = MemoryStorage::new(1);
    let partition = partition_with_segments(&storage, 20, CleanupPolicy::Delete);
    let truncate = || assert_eq!(partition.truncate_to(Offset(18), TruncateMode::Force).unwrap(), Offset(18));
    assert_eq!(count_listings(&operations_of(&storage, truncate)), 0);
}

#[test]
fn failed_index_read_does_not_hide_a_segment_from_later_lookups() {
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, wal::config().segment_bytes(1 << 20).index_interval_bytes(1));
    for timestamp in [1000, 500, 500, 500] {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("value").timestamp(Timestamp(timestamp))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
    partition.roll().unwrap();
    storage.fail_when(|operation| {
        let is_time_index = operation.path.extension().is_some_and(|extension| extension == "timeindex");
        (is_time_index && operation.kind == OperationKind::Read).then_some(Fault::Io)
    });
    // This lookup may fail, but must not affect the next one.
    let _ = partition.offset_for_timestamp(Timestamp(900));
    storage.clear_faults();
    assert_eq!(partition.offset_for_timestamp(Timestamp(900)).unwrap().map(|found| found.offset), Some(Offset(0)));
}
