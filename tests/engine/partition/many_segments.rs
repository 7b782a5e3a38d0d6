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

const TIMESTAMP_CACHE: &str = "data/wal-0/timestamps.taffrail";

/// Returns a storage with a closed partition that has enough segments to cache their timestamps.
fn storage_with_timestamp_cache() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    partition_with_segments(&storage, 40, CleanupPolicy::Delete).close().unwrap();
    storage
}

fn find_offset(partition: &Partition, timestamp: i64) -> Option<u64> {
    partition.offset_for_timestamp(Timestamp(timestamp)).unwrap().map(|found| found.offset.0)
}

/// Opens the partition, looks up its last record and closes it. Returns whether that read the files of segment 20.
fn first_lookup_reads_an_older_segment(storage: &MemoryStorage) -> bool {
    let look_up = || assert_eq!(find_offset(&wal::open(storage, wal::config()), 39), Some(39));
    operations_of(storage, look_up).iter().any(|operation| {
        operation.kind == OperationKind::Read && operation.path.file_stem().unwrap() == "00000000000000000020"
    })
}

#[test]
fn first_timestamp_lookup_skips_older_segments_after_a_close_or_a_kill() {
    let storage = storage_with_timestamp_cache();
    assert!(!first_lookup_reads_an_older_segment(&storage));
    let _partition = wal::open(&storage, wal::config());
    assert!(!first_lookup_reads_an_older_segment(&storage.kill()));
}

#[test]
fn missing_or_corrupt_timestamp_cache_is_rebuilt() {
    let storage = storage_with_timestamp_cache();
    storage.shared().remove(TIMESTAMP_CACHE.as_ref()).unwrap();
    assert!(first_lookup_reads_an_older_segment(&storage));
    // Lower the timestamp of the last segment.
    let last_byte = storage.contents(TIMESTAMP_CACHE).unwrap().len() as u64 - 1;
    storage.flip_bit(TIMESTAMP_CACHE, last_byte, 0).unwrap();
    assert!(first_lookup_reads_an_older_segment(&storage));
    assert!(!first_lookup_reads_an_older_segment(&storage));
}

#[test]
fn outdated_timestamp_cache_does_not_hide_a_rewritten_segment() {
    const SEGMENT: &str = "data/wal-0/00000000000000000039.log";
    let storage = storage_with_timestamp_cache();
    let outdated = storage.contents(TIMESTAMP_CACHE).unwrap();
    let size = storage.contents(SEGMENT).unwrap().len();
    let partition = wal::open(&storage, wal::config());
    partition.truncate_to(Offset(39), TruncateMode::Force).unwrap();
    partition.roll().unwrap();
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("value").key(&[0; 8]).timestamp(Timestamp(100))).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
    partition.roll().unwrap();
    assert_eq!(storage.contents(SEGMENT).unwrap().len(), size);

    // The storage's clock has not advanced, so the modification time is the same too.
    let storage = storage.kill();
    assert_eq!(find_offset(&wal::open(&storage, wal::config()), 100), Some(39));

    // Another program would have left the cache in place.
    storage.set_contents(TIMESTAMP_CACHE, &outdated).unwrap();
    storage.set_modified(SEGMENT, Timestamp(5)).unwrap();
    assert_eq!(find_offset(&wal::open(&storage, wal::config()), 100), Some(39));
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
