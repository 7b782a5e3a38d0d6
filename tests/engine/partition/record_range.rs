//! Tests `Partition::get`, `first`, `last` and `range`. The tests in `model.rs` also cover these methods, under random
//! operations.

use std::ops::Bound;

use taffrail::partition::TruncateMode;
use taffrail::record::{OwnedRecord, TransactionResult};
use taffrail::storage::MemoryStorage;
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, Record, Result};

use crate::support::compacted::{append_marker, put_from_producer};
use crate::support::scaled;
use crate::support::wal::{DIRECTORY, append, append_as_follower, append_unsynced, config, leader_batch, open};

fn offsets(records: impl Iterator<Item = Result<OwnedRecord>>) -> Vec<u64> {
    records.map(|record| record.unwrap().offset().0).collect()
}

fn offset(record: Result<Option<OwnedRecord>>) -> Option<u64> {
    record.unwrap().map(|record| record.offset().0)
}

/// Returns a partition with 30 batches of one record.
fn thirty_records(storage: &MemoryStorage) -> Partition {
    let partition = open(storage, config());
    (0..30).for_each(|_| append_unsynced(&partition, 1, "v"));
    partition
}

#[test]
fn long_ranges_meet_in_the_middle_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let partition = Partition::open(directory.path(), PartitionConfig::new().segment_bytes(700_000)).unwrap();
    for round in 0..600 {
        let value_bytes = if round % 200 == 150 { 40_000 } else { round };
        append_unsynced(&partition, round as u64 % 10 + 1, &"v".repeat(value_bytes));
    }
    let end = partition.log_end_offset().0;
    assert!(partition.stats().segments > 1 && partition.high_watermark().0 < end);
    assert_eq!(offsets(partition.range(..)), (0..end).collect::<Vec<_>>());
    assert_eq!(offsets(partition.range(..).rev()), (0..end).rev().collect::<Vec<_>>());
    let mut range = partition.range(Offset(2)..Offset(end - 2));
    for distance in 2..end / 2 {
        assert_eq!(offsets([range.next(), range.next_back()].into_iter().flatten()), [distance, end - 1 - distance]);
    }
    assert!(range.next().is_none() && range.next_back().is_none());
}

#[test]
fn get_returns_each_value_before_and_after_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let value = |offset: u64| offset.to_string().repeat(usize::try_from(offset % 50).unwrap());
    let open = || Partition::open(directory.path(), PartitionConfig::new()).unwrap();
    let check = |partition: Partition| {
        for offset in 0..3000 {
            let record = partition.get(Offset(offset)).unwrap().unwrap();
            assert_eq!((record.offset(), record.value_str()), (Offset(offset), Some(&*value(offset))));
        }
    };
    let partition = open();
    let mut batch = BatchBuilder::new();
    for offset in 0..3000 {
        batch.push(&Record::new(&value(offset))).unwrap();
        if offset % 3 != 1 {
            let _unsynced = partition.append(&mut batch).unwrap();
        }
    }
    check(partition);
    check(open());
}

#[test]
fn offsets_outside_the_log() {
    let partition = open(&MemoryStorage::new(1), config());
    assert_eq!([partition.first(), partition.last(), partition.get(Offset(0))].map(offset), [None; 3]);
    append(&partition, 10, "v");
    partition.delete_records(Offset(3)).unwrap();
    assert_eq!([partition.first(), partition.last()].map(offset), [Some(3), Some(9)]);
    assert_eq!([10, 11, u64::MAX].map(|at| offset(partition.get(Offset(at)))), [None; 3]);
    assert_eq!(offsets(partition.range((Bound::Excluded(Offset(7)), Bound::Included(Offset(u64::MAX))))), [8, 9]);
    for (start, end) in [(10, 20), (11, 20), (7, 5), (1, 1)] {
        assert!(partition.range(Offset(start)..Offset(end)).next().is_none(), "{start}..{end}");
    }
    assert!(partition.range(..Offset(2)).next_back().is_none());

    let mut range = partition.range(Offset(2)..);
    let backwards = partition.range(Offset(2)..).next_back().transpose();
    for result in [partition.get(Offset(2)), range.next().transpose(), backwards] {
        let error = result.unwrap_err();
        assert!(matches!(error, Error::OffsetOutOfRange { requested: Offset(2), log_start_offset: Offset(3), .. }));
    }
    assert!(range.next().is_none(), "an error ends the range");

    partition.clone().close().unwrap();
    for result in [partition.get(Offset(10)), partition.first(), partition.last()] {
        assert!(matches!(result, Err(Error::Closed { .. })));
    }
}

#[test]
fn gaps_markers_and_aborted_records_are_skipped() {
    let partition = open(&MemoryStorage::new(1), config());
    // Each row is a record's key, value and timestamp.
    let rows = [(Some("k"), Some("v"), 1); 2];
    for (producer, result) in [(1, TransactionResult::Aborted), (2, TransactionResult::Committed)] {
        put_from_producer(&partition, producer, 0, /* transactional */ true, &rows);
        append_marker(&partition, producer, result, 1);
    }
    partition.roll().unwrap();
    append_as_follower(&partition, &leader_batch(1000, "v", 0)).unwrap();
    put_from_producer(&partition, 3, 0, /* transactional */ true, &rows);
    assert_eq!(offset(partition.last()), Some(1002), "an open transaction is visible");
    assert_eq!(offsets(partition.range(..partition.last_stable_offset())), [3, 4, 1000]);
    append_marker(&partition, 3, TransactionResult::Aborted, 1);
    assert_eq!(offsets(partition.range(..).rev()), [1000, 4, 3]);
    assert_eq!(offsets(partition.range(..Offset(500)).rev()), [4, 3]);
    assert_eq!([partition.first(), partition.last()].map(offset), [Some(3), Some(1000)]);
    assert_eq!((0..1005).filter_map(|at| offset(partition.get(Offset(at)))).collect::<Vec<_>>(), [3, 4, 1000]);
}

#[test]
fn range_fails_only_if_its_own_records_are_truncated() {
    let partition = thirty_records(&MemoryStorage::new(1));
    let mut below = partition.range(..Offset(20));
    let mut across = partition.range(..Offset(21));
    assert_eq!(offsets([below.next(), across.next()].into_iter().flatten()), [0, 0]);
    partition.truncate_to(Offset(20), TruncateMode::Force).unwrap();
    append(&partition, 5, "new");
    assert_eq!(offsets(below), (1..20).collect::<Vec<_>>());
    assert!(matches!(across.collect::<Vec<_>>()[..], [Err(Error::LogChanged { .. })]));
}

#[test]
fn range_reports_records_that_are_deleted_before_it_reads_them() {
    let partition = thirty_records(&MemoryStorage::new(1));
    let mut forwards = partition.range(..);
    let mut backwards = partition.range(..).rev();
    assert_eq!(offsets([forwards.next(), backwards.next()].into_iter().flatten()), [0, 29]);
    append(&partition, 1, "later");
    partition.delete_records(Offset(27)).unwrap();
    assert!(matches!(forwards.next(), Some(Err(Error::OffsetOutOfRange { requested: Offset(1), .. }))));
    assert_eq!(offsets(backwards), [28, 27]);
}

#[test]
fn range_returns_the_records_on_its_side_of_a_corrupt_batch() {
    for reverse in [false, true] {
        let storage = MemoryStorage::new(1);
        let partition = thirty_records(&storage);
        let batch_bytes = partition.stats().bytes / 30;
        // Corrupt the batch at offset 10.
        storage.flip_bit(format!("{DIRECTORY}/{:020}.log", 0), 11 * batch_bytes - 2, 0).unwrap();
        let mut found: Vec<_> =
            if reverse { partition.range(..).rev().collect() } else { partition.range(..).collect() };
        assert!(matches!(found.pop(), Some(Err(Error::Corrupt { .. }))));
        let expected: Vec<_> = if reverse { (11..30).rev().collect() } else { (0..10).collect() };
        assert_eq!(offsets(found.into_iter()), expected);
    }
}

/// A range decodes most batches without a fetch, so it must make the same checks.
#[test]
fn range_detects_a_change_to_any_byte_of_a_batch() {
    let storage = MemoryStorage::new(1);
    let partition = thirty_records(&storage);
    let batch_bytes = partition.stats().bytes / 30;
    let path = format!("{DIRECTORY}/{:020}.log", 0);
    for position in 10 * batch_bytes..11 * batch_bytes {
        storage.flip_bit(&path, position, 0).unwrap();
        let mut found: Vec<_> = partition.range(..).collect();
        assert!(matches!(found.pop(), Some(Err(Error::Corrupt { .. }))), "position {position}");
        assert_eq!(offsets(found.into_iter()), (0..10).collect::<Vec<_>>(), "position {position}");
        storage.flip_bit(&path, position, 0).unwrap();
    }
}

#[test]
fn range_skips_an_aborted_transaction_between_other_records() {
    let partition = thirty_records(&MemoryStorage::new(1));
    put_from_producer(&partition, 1, 0, /* transactional */ true, &[(Some("k"), Some("v"), 1)]);
    append(&partition, 1, "v");
    append_marker(&partition, 1, TransactionResult::Aborted, 1);
    append(&partition, 1, "v");
    append(&partition, 1, "v");
    assert_eq!(offsets(partition.range(Offset(28)..)), [28, 29, 31, 33, 34]);
    assert_eq!(offsets(partition.range(Offset(28)..).rev()), [34, 33, 31, 29, 28]);
}

/// Runs `check` repeatedly while another thread calls `change` with consecutive round numbers, from 1.
fn check_during_changes(change: impl Fn(u64) + Send, check: impl Fn()) {
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || (1..scaled(2000)).for_each(change));
        while !writer.is_finished() {
            check();
        }
    });
}

fn append_one(partition: &Partition) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("a")).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

#[test]
fn first_and_last_find_a_record_while_the_log_start_advances() {
    let partition = Partition::builder("wal").storage(MemoryStorage::new(1).shared()).open().unwrap();
    append_one(&partition);
    let change = |round| {
        append_one(&partition);
        partition.delete_records(Offset(round)).unwrap();
    };
    check_during_changes(change, || assert!(partition.first().unwrap().and(partition.last().unwrap()).is_some()));
}

#[test]
fn get_beyond_the_log_returns_none_during_resets() {
    let partition = Partition::builder("wal").storage(MemoryStorage::new(1).shared()).open().unwrap();
    let change = |round: u64| partition.reset_to(Offset(10 + round % 2 * 90)).unwrap();
    check_during_changes(change, || assert_eq!(partition.get(Offset(1000)).unwrap(), None));
}
