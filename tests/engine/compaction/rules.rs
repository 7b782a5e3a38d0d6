//! Example-based tests for each log compaction rule. A *round* is one pass of the cleaner: it records the latest offset
//! of each key in its *offset map*, rewrites the segments, and swaps them in.
//!
//! The `put` helpers append one batch of (key, value, timestamp) rows. `put_from_producer` first takes the producer id,
//! the base sequence and whether the batch is transactional.
//!
//! `batch_layout` returns the (base offset, last offset, record count) of each batch. `record_lines` formats each
//! committed record as "offset key value", with "-" for null.
//!
//! A *pin* keeps retention and compaction from removing the records at or after its offset.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanerConfig, CleanupPolicy, Durability, Ratio, Retention};
use taffrail::partition::{CompactionStatus, CompactionStopReason, TruncateMode};
use taffrail::record::TransactionResult;
use taffrail::storage::{Fault, MemoryStorage, OperationKind, Storage};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::IsolationLevel;
use taffrail::{Error, Offset, Partition, ReadOptions, Timestamp};

use crate::support::compacted::*;
use crate::support::sample;

const HUNDRED_MS: Duration = Duration::from_millis(100);
/// The size of one slot in the cleaner's offset map. The cleaner always leaves some slots empty.
const MAP_SLOT_BYTES: usize = 24;
const TXN_INDEX_ENTRY_BYTES: usize = 34;

/// Compacts the whole partition as if the wall time were `now_ms`.
fn compact(partition: &Partition, now_ms: i64) -> taffrail::partition::CompactionReport {
    let report = partition.compact_all_at(at_millis(now_ms)).unwrap();
    assert_eq!(report.stop_reason, CompactionStopReason::Complete);
    report
}

/// With `delete.retention.ms` = 100, compacting at time 1000 sets the delete horizon to 1100 (KIP-534).
#[test]
fn tombstone_is_removed_at_delete_horizon() {
    let (partition, ..) = new_partition(config().delete_retention(HUNDRED_MS));
    let rows =
        [(Some("k1"), Some("v"), 1), (Some("k2"), Some("v"), 2), (Some("k1"), None, 3), (Some("k2"), Some("v"), 4)];
    put(&partition, &rows);
    partition.roll().unwrap();
    let report = compact(&partition, 1000);
    assert_eq!((report.records_kept, report.records_dropped, report.cleaned_offset), (2, 2, Offset(4)));
    assert_eq!(record_lines(&partition), ["2 k1 -", "3 k2 v"]);
    assert_eq!(batch_layout(&partition), [(0, 3, 2)]);
    let header = headers(&partition)[0];
    assert_eq!(header.delete_horizon(), Some(Timestamp(1100)));
    assert_eq!(header.max_timestamp(), Some(Timestamp(4)));

    compact(&partition, 1099);
    assert_eq!(record_lines(&partition), ["2 k1 -", "3 k2 v"], "the delete horizon has not passed");
    compact(&partition, 1100);
    assert_eq!(record_lines(&partition), ["3 k2 v"]);
    assert_eq!(batch_layout(&partition), [(0, 3, 1)]);
    assert_eq!(headers(&partition)[0].delete_horizon(), Some(Timestamp(1100)), "the delete horizon must not change");

    put(&partition, &[(Some("k2"), Some("w"), 5)]);
    partition.roll().unwrap();
    compact(&partition, 1200);
    assert_eq!(batch_layout(&partition), [(4, 4, 1)], "an empty batch is removed unless it is the last");
}

/// A batch whose records are all removed keeps its header in two cases: it is the last batch that the round cleans, or
/// it is a producer's last data batch.
#[test]
fn emptied_batch_keeps_its_header_while_needed() {
    let (partition, ..) = new_partition(config().delete_retention(HUNDRED_MS));
    put_from_producer(
        &partition,
        7,
        0,
        /* transactional */ false,
        &[(Some("a"), Some("1"), 1), (Some("b"), Some("1"), 1)],
    );
    put(&partition, &[(Some("a"), Some("2"), 2), (Some("b"), None, 2)]);
    put(&partition, &[(Some("c"), None, 3)]);
    partition.roll().unwrap();
    compact(&partition, 1000);
    assert_eq!(batch_layout(&partition), [(0, 1, 0), (2, 3, 2), (4, 4, 1)]);
    let header = headers(&partition)[0];
    assert_eq!((header.producer_id().map(|id| id.0), header.last_sequence().map(|s| s.0)), (Some(7), Some(1)));
    assert_eq!((header.base_timestamp(), header.max_timestamp()), (-1, Some(Timestamp(1))));
    compact(&partition, 1100);
    assert_eq!(batch_layout(&partition), [(0, 1, 0), (2, 3, 1), (4, 4, 0)], "the last batch of the round is retained");

    put_from_producer(&partition, 7, 2, /* transactional */ false, &[(Some("a"), Some("3"), 5)]);
    partition.roll().unwrap();
    compact(&partition, 1200);
    assert_eq!(batch_layout(&partition), [(5, 5, 1)], "neither empty batch is needed any more");
}

#[test]
fn latest_value_per_key_is_retained() {
    let (partition, ..) = new_partition(config().delete_retention(HUNDRED_MS));
    for (key, value) in [("ana", "dark"), ("bo", "light"), ("ana", "light"), ("cy", "dark"), ("bo", "dark")] {
        put(&partition, &[(Some(key), Some(value), 1)]);
    }
    partition.roll().unwrap();
    compact(&partition, 1000);
    assert_eq!(record_lines(&partition), ["2 ana light", "3 cy dark", "4 bo dark"]);
    let first = partition.try_read(Offset(0), ReadOptions::new()).unwrap();
    assert_eq!(first.records().next().map(|record| record.offset()), Some(Offset(2)));
    assert_eq!(put(&partition, &[(Some("ana"), None, 2)]), Offset(5));
    partition.roll().unwrap();
    compact(&partition, 2000);
    assert_eq!(record_lines(&partition), ["3 cy dark", "4 bo dark", "5 ana -"]);
    compact(&partition, 2099);
    assert_eq!(record_lines(&partition), ["3 cy dark", "4 bo dark", "5 ana -"]);
    compact(&partition, 2100);
    assert_eq!(record_lines(&partition), ["3 cy dark", "4 bo dark"]);
    assert_eq!(batch_layout(&partition), [(3, 3, 1), (4, 4, 1), (5, 5, 0)]);
    assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(0), Offset(6)));
}

#[test]
fn records_without_key_are_retained() {
    let (partition, ..) = new_partition(config().cleanup_policy(CleanupPolicy::Delete));
    put(&partition, &[(None, Some("x"), 1), (Some(""), Some("old"), 1), (None, Some("y"), 1)]);
    put(&partition, &[(Some(""), Some("empty"), 1)]);
    partition.roll().unwrap();
    assert!(matches!(partition.compact_all_at(at_millis(1)), Err(Error::CleanupPolicyMismatch { .. })));
    partition.set_config(config()).unwrap();
    compact(&partition, 1000);
    assert_eq!(record_lines(&partition), ["0 - x", "2 - y", "3  empty"], "an empty key is not a null key");
}

/// Aborted records are removed in the first round. Their marker gets a delete horizon only in a round that finds no
/// data from the transaction.
#[test]
fn aborted_records_are_removed_before_their_marker() {
    let (partition, storage, clock) = new_partition(config().delete_retention(HUNDRED_MS));
    put(&partition, &[(Some("a"), Some("old"), 1)]);
    put_from_producer(
        &partition,
        9,
        0,
        /* transactional */ true,
        &[(Some("a"), Some("aborted"), 2), (Some("z"), Some("aborted"), 2)],
    );
    put_from_producer(&partition, 8, 0, /* transactional */ true, &[(Some("b"), Some("committed"), 2)]);
    append_marker(&partition, 9, TransactionResult::Aborted, 3);
    append_marker(&partition, 8, TransactionResult::Committed, 3);
    put_from_producer(&partition, 9, 2, /* transactional */ true, &[(Some("c"), Some("committed"), 4)]);
    append_marker(&partition, 9, TransactionResult::Committed, 4);
    put_from_producer(&partition, 8, 1, /* transactional */ false, &[(Some("end"), Some("1"), 5)]);
    partition.roll().unwrap();
    let expected = ["0 a old", "3 b committed", "6 c committed", "8 end 1"];
    assert_eq!(record_lines(&partition), expected);
    let txn_index_entries = |storage: &MemoryStorage| {
        storage
            .contents(format!("{PATH}/00000000000000000000.txnindex"))
            .map_or(0, |bytes| bytes.len() / TXN_INDEX_ENTRY_BYTES)
    };
    assert_eq!(txn_index_entries(&storage), 1);

    compact(&partition, 1000);
    assert_eq!(record_lines(&partition), expected, "an aborted record must not supersede a committed one");
    assert_eq!(batch_layout(&partition), [(0, 0, 1), (3, 3, 1), (4, 4, 1), (5, 5, 1), (6, 6, 1), (7, 7, 1), (8, 8, 1)]);
    assert_eq!(txn_index_entries(&storage), 1, "the round found aborted data, so the index entry is retained");
    assert!(headers(&partition).iter().all(|header| header.delete_horizon().is_none()));

    compact(&partition, 1010);
    let horizons = |partition: &Partition| -> Vec<_> {
        headers(partition).iter().filter_map(|h| Some((h.base_offset().0, h.delete_horizon()?.0))).collect()
    };
    assert_eq!(horizons(&partition), [(4, 1110)], "only the aborted transaction has no data left");
    assert_eq!(txn_index_entries(&storage), 0);
    assert_eq!(record_lines(&partition), expected);
    compact(&partition, 1109);
    assert_eq!(batch_layout(&partition).len(), 7);
    compact(&partition, 1110);
    assert_eq!(batch_layout(&partition), [(0, 0, 1), (3, 3, 1), (5, 5, 1), (6, 6, 1), (7, 7, 1), (8, 8, 1)]);

    partition.clone().close().unwrap();
    let partition = builder(&storage, &clock, config()).open().unwrap();
    assert_eq!(record_lines(&partition), expected);
    assert_eq!(partition.last_stable_offset(), Offset(9));
}

/// The cleaner skips a fully superseded batch when it rewrites the segment, but that batch must still count as data of
/// its transaction and producer.
#[test]
fn skipped_batches_update_transaction_state() {
    let (partition, ..) = new_partition(config().delete_retention(HUNDRED_MS));
    for sequence in 0..2 {
        put_from_producer(
            &partition,
            9,
            2 * sequence,
            /* transactional */ true,
            &[(Some("a"), Some("v"), 1), (Some("b"), Some("v"), 1)],
        );
        append_marker(&partition, 9, TransactionResult::Committed, 1);
    }
    put(&partition, &[(Some("a"), Some("w"), 1), (Some("b"), Some("w"), 1)]);
    partition.roll().unwrap();
    let report = compact(&partition, 1000);
    assert_eq!((report.records_kept, report.records_dropped), (2, 4));
    assert_eq!(
        batch_layout(&partition),
        [(2, 2, 1), (3, 4, 0), (5, 5, 1), (6, 7, 2)],
        "the producer's first batch is not needed"
    );
    assert!(
        headers(&partition).iter().all(|header| header.delete_horizon().is_none()),
        "both transactions had data in this round"
    );
    compact(&partition, 1001);
    let horizons: Vec<_> =
        headers(&partition).iter().map(|header| header.delete_horizon().map(|horizon| horizon.0)).collect();
    assert_eq!(horizons, [Some(1101), None, None, None], "the first transaction has no data left");
}

/// The empty batch preserves the producer's epoch.
#[test]
fn last_marker_of_a_producer_is_kept_as_an_empty_batch() {
    let (partition, ..) = new_partition(config().delete_retention(HUNDRED_MS));
    append_marker(&partition, 9, TransactionResult::Aborted, 1);
    put(&partition, &[(Some("a"), Some("1"), 2)]);
    partition.roll().unwrap();
    compact(&partition, 1000);
    assert_eq!(headers(&partition)[0].delete_horizon(), Some(Timestamp(1100)));
    compact(&partition, 1100);
    assert_eq!(batch_layout(&partition), [(0, 0, 0), (1, 1, 1)]);
    assert!(headers(&partition)[0].is_control());
    compact(&partition, 1200);
    assert_eq!(batch_layout(&partition), [(0, 0, 0), (1, 1, 1)]);
}

#[test]
fn pinned_recent_and_unstable_records_are_not_compacted() {
    let (partition, _, clock) = new_partition(config());
    for round in 0..4_i64 {
        put(&partition, &[(Some("a"), Some("v"), 1000 * round)]);
        partition.roll().unwrap();
        clock.advance(Duration::from_secs(1));
    }
    let pin = partition.pin(Offset(2)).unwrap();
    compact(&partition, 10_000);
    assert_eq!(
        batch_layout(&partition),
        [(1, 1, 1), (2, 2, 1), (3, 3, 1)],
        "records at or after the pin must be retained"
    );
    drop(pin);
    partition.set_config(config().min_compaction_lag(Duration::from_secs(7))).unwrap();
    compact(&partition, 9999);
    assert_eq!(batch_layout(&partition).len(), 2, "the record at 3000 ms is within the minimum lag");
    put_from_producer(&partition, 5, 0, /* transactional */ true, &[(Some("a"), Some("open"), 4000)]);
    partition.roll().unwrap();
    partition.set_config(config()).unwrap();
    compact(&partition, 20_000);
    assert_eq!(
        batch_layout(&partition),
        [(3, 3, 1), (4, 4, 1)],
        "an open transaction must not supersede committed records"
    );
    append_marker(&partition, 5, TransactionResult::Committed, 4001);
    partition.roll().unwrap();
    compact(&partition, 20_000);
    assert_eq!(batch_layout(&partition), [(4, 4, 1), (5, 5, 1)]);
}

#[test]
#[cfg(all(feature = "gzip", feature = "lz4", feature = "snappy", feature = "zstd"))]
fn codecs_and_unchanged_batches_are_preserved() {
    use taffrail::BatchBuilder;
    use taffrail::types::Compression;

    let (partition, ..) = new_partition(config());
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        for part in 0..2 {
            let mut batch = BatchBuilder::new().compression(codec);
            for key in 0..5 {
                push(&mut batch, (Some(&format!("{codec:?}{}", key + 3 * part)), Some("value"), 7));
            }
            append(&partition, &mut batch);
        }
    }
    partition.roll().unwrap();
    let before = batches(&partition);
    compact(&partition, 1000);
    let after = batches(&partition);
    for (before, after) in before.chunks(2).zip(after.chunks(2)) {
        assert_eq!(before[1], after[1]);
        let old_batches = parse_batches(&before[0]);
        let new_batches = parse_batches(&after[0]);
        let old = old_batches.iter().next().unwrap();
        let new = new_batches.iter().next().unwrap();
        assert_eq!(new.header().compression(), old.header().compression());
        assert_eq!((old.records().len(), new.records().len()), (5, 3));
    }
}

#[test]
fn segments_are_merged_and_small_offset_map_gives_the_same_result() {
    let fill = |partition: &Partition| {
        for n in 0..200_u64 {
            put(partition, &[(Some(&format!("key-{}", n % 50)), Some("value"), 1)]);
            if n % 10 == 9 {
                partition.roll().unwrap();
            }
        }
    };
    let (reference, ..) = new_partition(config());
    fill(&reference);
    let report = compact(&reference, 1000);
    assert_eq!((report.segments_before, report.segments_after, report.rounds), (20, 1, 1));
    assert_eq!((report.records_kept, report.records_dropped, report.keys), (50, 150, 50));
    assert_eq!((reference.stats().segments, batch_layout(&reference)[0]), (2, (150, 150, 1)));

    let storage = MemoryStorage::new(3);
    let clock = Arc::new(ManualClock::at(Timestamp(1000)));
    let small_map = CleanerConfig::new().dedupe_buffer_size(12 * MAP_SLOT_BYTES);
    let partition = builder(&storage, &clock, config()).cleaner(small_map).open().unwrap();
    fill(&partition);
    let mut ends = Vec::new();
    loop {
        match partition.compact_at(at_millis(1000), 1 << 30).unwrap() {
            CompactionStatus::Finished(report) => {
                assert!(report.keys <= 10 && report.map_bytes <= 12 * MAP_SLOT_BYTES as u64);
                assert_eq!(record_lines(&partition).last(), record_lines(&reference).last());
                ends.push(report.cleaned_offset.0);
            }
            CompactionStatus::Idle => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(ends[..3], [10, 20, 30], "each round should map ten keys");
    let report = compact(&partition, 1000);
    assert_eq!(record_lines(&partition), record_lines(&reference));
    assert!(report.rounds >= 1 && partition.log_end_offset() == reference.log_end_offset());
}

/// A round ends in the middle of a batch if the batch has more distinct keys than the offset map can hold.
#[test]
fn round_can_end_mid_batch() {
    let storage = MemoryStorage::new(3);
    let clock = Arc::new(ManualClock::at(Timestamp(1000)));
    let small_map = CleanerConfig::new().dedupe_buffer_size(4 * MAP_SLOT_BYTES);
    let partition = builder(&storage, &clock, config().delete_retention(HUNDRED_MS)).cleaner(small_map).open().unwrap();
    let keys = ["a", "b", "c", "d", "e", "f", "a", "b", "c", "d", "e", "f"];
    let rows: Vec<_> = keys.iter().map(|key| (Some(*key), Some("v"), 1)).collect();
    put(&partition, &rows);
    put(&partition, &[(Some("a"), None, 2)]);
    partition.roll().unwrap();
    let report = compact(&partition, 1000);
    assert_eq!(report.rounds, 5, "expected three keys per round: {report}");
    let expected: Vec<String> =
        (7..12).map(|n: usize| format!("{n} {} v", keys[n])).chain(["12 a -".to_owned()]).collect();
    assert_eq!(record_lines(&partition), expected);
    assert_eq!(batch_layout(&partition), [(0, 11, 5), (12, 12, 1)]);
}

/// A batch is still dirty if only some of its keys fit in the offset map, so the retention period of its tombstones
/// must not start.
#[test]
fn delete_horizon_is_set_once_the_whole_batch_is_cleaned() {
    let storage = MemoryStorage::new(3);
    let clock = Arc::new(ManualClock::at(Timestamp(1000)));
    let small_map = CleanerConfig::new().dedupe_buffer_size(4 * MAP_SLOT_BYTES);
    let config = config().delete_retention(HUNDRED_MS).min_cleanable_dirty_ratio(Ratio::new(0.0));
    let partition = builder(&storage, &clock, config).cleaner(small_map).open().unwrap();
    let rows = [(Some("a"), None, 1), (Some("b"), Some("v"), 1), (Some("c"), Some("v"), 1), (Some("d"), None, 1)];
    put(&partition, &[&rows[..], &[(None, Some("no key"), 1)]].concat());
    partition.roll().unwrap();
    let mut rounds = Vec::new();
    for millis in [1000, 2000] {
        let report = loop {
            match partition.compact_at(at_millis(millis), 1).unwrap() {
                CompactionStatus::Finished(report) => break report,
                CompactionStatus::Idle => panic!("the partition should need compaction"),
                _ => {}
            }
        };
        let header = headers(&partition)[0];
        rounds.push((report.cleaned_offset.0, header.record_count(), header.delete_horizon().map(|horizon| horizon.0)));
    }
    // Each entry has the cleaned offset, record count and delete horizon after one round.
    assert_eq!(rounds, [(3, 5, None), (5, 5, Some(2100))]);
    assert_eq!(record_lines(&partition), ["0 a -", "1 b v", "2 c v", "3 d -", "4 - no key"]);
}

/// Lowering the segment size forces the cleaner to roll its output.
#[test]
fn oversized_output_is_split_into_segments() {
    let (partition, storage, clock) = new_partition(config());
    for n in 0..20_u64 {
        put(&partition, &[(Some(&format!("key-{n}")), Some(&"v".repeat(100)), 1)]);
    }
    partition.roll().unwrap();
    let before = batches(&partition);
    partition.set_config(config().segment_bytes(1000)).unwrap();
    let report = compact(&partition, 1000);
    assert_eq!((report.segments_before, report.segments_after), (1, 4));
    assert_eq!(batches(&partition), before);
    assert!(storage.paths().iter().all(|path| !path.to_string_lossy().ends_with(".swap")));
    partition.clone().close().unwrap();
    let partition = builder(&storage, &clock, config()).open().unwrap();
    assert_eq!(batches(&partition), before);
}

#[test]
fn dirty_ratio_and_max_lag_trigger_compaction() {
    let (partition, _, clock) = new_partition(config());
    let run_rounds = |partition: &Partition, millis| {
        let mut rounds = 0;
        loop {
            match partition.compact_at(at_millis(millis), 1).unwrap() {
                CompactionStatus::Idle => return rounds,
                CompactionStatus::Finished(_) => rounds += 1,
                _ => {}
            }
        }
    };
    assert_eq!(run_rounds(&partition, 1000), 0);
    for key in ["a", "b", "c", "d"] {
        put(&partition, &[(Some(key), Some("v"), 10)]);
        partition.roll().unwrap();
    }
    assert_eq!(run_rounds(&partition, 1000), 1, "the whole log is dirty");
    clock.advance(Duration::from_millis(50));
    put(&partition, &[(Some("a"), Some("w"), 50)]);
    partition.roll().unwrap();
    assert_eq!(run_rounds(&partition, 1000), 0, "a dirty ratio of 0.2 is below the threshold");
    partition.set_config(config().max_compaction_lag(Some(HUNDRED_MS))).unwrap();
    assert_eq!(run_rounds(&partition, 149), 0, "just below the maximum lag");
    assert_eq!(run_rounds(&partition, 150), 1);
    partition.set_config(config().min_cleanable_dirty_ratio(Ratio::new(0.1))).unwrap();
    put(&partition, &[(Some("a"), Some("x"), 50)]);
    partition.roll().unwrap();
    assert_eq!(run_rounds(&partition, 1000), 1);
    partition.set_config(config().max_compaction_lag(Some(HUNDRED_MS))).unwrap();
    put(&partition, &[(Some("a"), Some("x"), 1000)]);
    put(&partition, &[(Some("a"), Some("x"), 1100)]);
    assert_eq!(partition.stats().segments, 2, "exactly at the maximum lag");
    put(&partition, &[(Some("a"), Some("x"), 1101)]);
    assert_eq!(partition.stats().segments, 3, "exceeding the maximum lag must roll the segment");
}

/// With the `CompactAndDelete` policy, maintenance also applies retention to the compacted segments.
#[test]
fn maintenance_compacts_unmanaged_partition() {
    let compact_and_delete =
        config().cleanup_policy(CleanupPolicy::CompactAndDelete).retention(Retention::forever().age(HUNDRED_MS));
    let (partition, _storage, clock) = new_partition(compact_and_delete);
    for time in [10, 20, 30] {
        clock.advance(Duration::from_millis(10));
        put(&partition, &[(Some("a"), Some("v"), time)]);
        partition.roll().unwrap();
    }
    let report = partition.maintain().unwrap();
    assert_eq!(report.compaction.map(|report| report.records_dropped), Some(2));
    assert_eq!((record_lines(&partition), partition.log_start_offset()), (vec!["2 a v".to_owned()], Offset(0)));
    clock.advance(Duration::from_millis(101));
    let report = partition.maintain().unwrap();
    assert!(report.deleted_segments.len() == 1 && report.compaction.is_none());
    assert_eq!((record_lines(&partition).len(), partition.log_start_offset()), (0, Offset(3)));
}

/// A cleaned segment inherits the modification time of the last segment that it replaces.
#[test]
fn modification_time_is_preserved() {
    let (partition, storage, _) = new_partition(config());
    for time in [100, 200] {
        storage.set_time(Timestamp(time));
        put(&partition, &[(Some("a"), Some("v"), 1)]);
        partition.roll().unwrap();
    }
    storage.set_time(Timestamp(900));
    compact(&partition, 1000);
    let path = format!("{PATH}/00000000000000000000.log");
    assert_eq!(storage.modified(path.as_ref()).unwrap(), Timestamp(200));
}

#[test]
fn existing_fetches_keep_old_data_and_new_reads_see_compacted_data() {
    let (partition, ..) = new_partition(config());
    for n in 0..30_u64 {
        put_from_producer(
            &partition,
            4,
            i32::try_from(n).unwrap(),
            /* transactional */ true,
            &[(Some(&format!("k{}", n % 3)), Some("v"), 1)],
        );
        if n % 5 == 4 {
            append_marker(
                &partition,
                4,
                if n == 14 { TransactionResult::Aborted } else { TransactionResult::Committed },
                1,
            );
            partition.roll().unwrap();
        }
    }
    let fetches: Vec<_> =
        (0..36).step_by(6).map(|offset| partition.try_read(Offset(offset), ReadOptions::new()).unwrap()).collect();
    let before: Vec<Vec<u64>> = fetches.iter().map(|f| f.records().map(|r| r.offset().0).collect()).collect();
    let original = read(&partition, IsolationLevel::ReadCommitted);
    compact(&partition, 1000);
    assert!(partition.stats().pending_delete_bytes > 0, "fetched data must keep the old segments alive");
    let after: Vec<Vec<u64>> = fetches.iter().map(|f| f.records().map(|r| r.offset().0).collect()).collect();
    assert_eq!(before, after);
    drop(fetches);
    let compacted = read(&partition, IsolationLevel::ReadCommitted);
    assert_eq!(compacted.len(), 3);
    for from in 0..36 {
        let expected: Vec<_> = compacted.iter().filter(|(offset, ..)| *offset >= from).cloned().collect();
        assert_eq!(read_from(&partition, Offset(from), IsolationLevel::ReadCommitted), expected, "from {from}");
    }
    assert!(compacted.iter().all(|record| original.contains(record)));
}

/// Each of the four operations discards an in-flight round, and the next round starts from scratch.
#[test]
fn truncation_deletion_reopen_and_close_interrupt_compaction() {
    let prepare = || {
        let (partition, storage, clock) = new_partition(config().durability(Durability::Os));
        for n in 0..40_u64 {
            put(&partition, &[(Some(&format!("k{}", n % 4)), Some(&format!("{n}")), 1)]);
            if n % 10 == 9 {
                partition.roll().unwrap();
            }
        }
        (partition, storage, clock)
    };
    let step = |partition: &Partition| {
        matches!(partition.compact_at(at_millis(1), 1).unwrap(), CompactionStatus::InProgress { .. })
    };
    let leftovers = |storage: &MemoryStorage| {
        storage.paths().iter().filter(|p| p.extension().is_some_and(|e| e == "cleaned" || e == "swap")).count()
    };
    for steps in sample(0..40) {
        let (partition, ..) = prepare();
        (0..steps).take_while(|_| step(&partition)).count();
        let in_progress = batch_layout(&partition).len() == 40;
        let end = partition.truncate_to(Offset(25), TruncateMode::Force).unwrap();
        // If compaction has finished, no records remain below offset 25, so the log is truncated to its start.
        assert!(end == if in_progress { Offset(25) } else { Offset(0) }, "{end} after {steps} steps");
        assert_eq!(put(&partition, &[(Some("k1"), Some("again"), 1)]), end);
        partition.roll().unwrap();
        let report = compact(&partition, 1000);
        let retained: &[&str] = &["22 k2 22", "23 k3 23", "24 k0 24", "25 k1 again"];
        assert_eq!(record_lines(&partition), if in_progress { retained } else { &["0 k1 again"] }, "{steps}: {report}");

        let (partition, ..) = prepare();
        (0..steps).take_while(|_| step(&partition)).count();
        partition.delete_records(Offset(10)).unwrap();
        compact(&partition, 1000);
        assert_eq!(record_lines(&partition), ["36 k0 36", "37 k1 37", "38 k2 38", "39 k3 39"]);
        assert_eq!(partition.log_start_offset(), Offset(10));

        let (partition, storage, _) = prepare();
        (0..steps).take_while(|_| step(&partition)).count();
        partition.reopen().unwrap();
        assert_eq!(leftovers(&storage), 0, "after {steps} steps");
        compact(&partition, 1000);
        assert_eq!(record_lines(&partition).len(), 4);

        let (partition, storage, clock) = prepare();
        (0..steps).take_while(|_| step(&partition)).count();
        partition.clone().close().unwrap();
        assert_eq!(leftovers(&storage), 0, "after {steps} steps");
        assert!(matches!(partition.compact_at(at_millis(1), 1), Err(Error::Closed { .. })));
        let partition = builder(&storage, &clock, config()).open().unwrap();
        assert!(partition.recovery().clean_shutdown);
        assert_eq!(record_lines(&partition).last().map(String::as_str), Some("39 k3 39"));
    }
}

#[test]
fn new_pin_interrupts_compaction() {
    let (partition, ..) = new_partition(config());
    for _ in 0..2 {
        put(&partition, &[(Some("a"), Some("v"), 1)]);
    }
    partition.roll().unwrap();
    assert!(matches!(partition.compact_at(at_millis(1), 1).unwrap(), CompactionStatus::InProgress { .. }));
    let pin = partition.pin(Offset(0)).unwrap();
    let report = loop {
        match partition.compact_at(at_millis(1), 1).unwrap() {
            CompactionStatus::Finished(report) => break report,
            CompactionStatus::Idle => panic!("expected a compaction report"),
            _ => {}
        }
    };
    assert_eq!(report.stop_reason, CompactionStopReason::Interrupted);
    assert_eq!(batch_layout(&partition), [(0, 0, 1), (1, 1, 1)]);
    drop(pin);
    compact(&partition, 1);
    assert_eq!(batch_layout(&partition), [(1, 1, 1)]);
}

#[test]
fn cleaner_checkpoint_persists_and_is_lowered_by_truncation() {
    let (partition, storage, clock) = new_partition(config());
    for n in 0..6 {
        put(&partition, &[(Some("a"), Some("v"), 1)]);
        if n % 2 == 1 {
            partition.roll().unwrap();
        }
    }
    compact(&partition, 1);
    let checkpoint = |storage: &MemoryStorage| {
        let bytes = storage.contents(format!("{PATH}/cleaner-offset-checkpoint")).unwrap();
        String::from_utf8(bytes.trim_ascii_end().to_vec()).unwrap()
    };
    // A checkpoint file has a version, an entry count, and one "topic partition offset" line per entry. The topic is
    // named `kept`.
    assert_eq!(checkpoint(&storage), "0\n1\nkept 0 6");
    partition.clone().close().unwrap();
    let partition = builder(&storage, &clock, config()).open().unwrap();
    assert!(matches!(partition.compact_at(at_millis(1), 1), Ok(CompactionStatus::Idle)), "nothing is dirty");
    partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    assert_eq!(checkpoint(&storage), "0\n1\nkept 0 0");
}

/// The whole segment that contains the truncation point becomes dirty, both in memory and in the checkpoint.
#[test]
fn records_appended_after_truncation_are_dirty() {
    let (partition, storage, _) = new_partition(config());
    for n in 0..6 {
        put(&partition, &[(Some(&format!("k{n}")), Some("v"), 1)]);
        if n % 2 == 1 {
            partition.roll().unwrap();
        }
    }
    // This segment size is too small for segments to be merged.
    partition.set_config(config().segment_bytes(200)).unwrap();
    assert_eq!(compact(&partition, 1).cleaned_offset, Offset(6));
    assert_eq!(partition.truncate_to(Offset(5), TruncateMode::Force).unwrap(), Offset(5));
    let checkpoint = storage.contents(format!("{PATH}/cleaner-offset-checkpoint")).unwrap();
    // The last line has the topic (`kept`), the partition and the first dirty offset.
    assert_eq!(checkpoint.trim_ascii_end(), b"0\n1\nkept 0 4", "expected the base offset of the truncated segment");
    for key in ["k1", "k9"] {
        put(&partition, &[(Some(key), Some("again"), 1)]);
    }
    partition.roll().unwrap();
    compact(&partition, 1);
    assert_eq!(record_lines(&partition), ["0 k0 v", "2 k2 v", "3 k3 v", "4 k4 v", "5 k1 again", "6 k9 again"]);
}

/// The compaction report gives the full disk as its stop reason, and compaction is retried after the backoff.
#[test]
fn full_disk_leaves_old_segments_intact() {
    let (partition, storage, clock) = new_partition(config());
    for _ in 0..6 {
        put(&partition, &[(Some("a"), Some("v"), 1)]);
    }
    partition.roll().unwrap();
    let before = (batches(&partition), partition.stats().segments);
    storage.set_disk_full();
    let report = partition.compact_all().unwrap();
    assert!(
        matches!(&report.stop_reason, CompactionStopReason::DiskFull { path, .. } if path.starts_with(PATH)),
        "{report}"
    );
    assert_eq!((report.segments_before, report.cleaned_offset), (0, Offset(0)));
    assert_eq!((batches(&partition), partition.stats().segments), before);
    assert!(partition.compaction_error().is_none());
    assert_eq!(partition.cleanup_stall(), Some(taffrail::partition::CleanupStall::DiskFull));
    storage.clear_disk_full();
    assert!(matches!(partition.compact(1), Ok(CompactionStatus::Idle)), "the backoff has not elapsed");
    clock.advance(Duration::from_secs(15));
    assert!(matches!(partition.compact(1), Ok(CompactionStatus::InProgress { .. })));
    compact(&partition, 1);
    assert_eq!(record_lines(&partition), ["5 a v"]);
}

/// Fails each file creation and write in turn with `ENOSPC`.
#[test]
fn briefly_full_disk_loses_no_records() {
    // Returns the numbers of the operations that need disk space, and whether compaction reported a full disk.
    let run = |fail_at: Option<u64>| {
        let (partition, storage, _clock) = new_partition(config());
        for n in 0..8_u64 {
            put(&partition, &[(Some(&format!("k{}", n % 3)), Some("v"), 1)]);
        }
        partition.roll().unwrap();
        let before = batches(&partition);
        storage.record_history();
        if let Some(fail_at) = fail_at {
            storage.fail_at(fail_at, Fault::NoSpace);
        }
        let report = partition.compact_all().unwrap();
        let needs_space = |kind| matches!(kind, OperationKind::Create | OperationKind::Write);
        let history = storage.history().into_iter().filter(|operation| needs_space(operation.kind));
        let operations: Vec<u64> = history.map(|operation| operation.number).collect();
        storage.clear_faults();
        let is_full = matches!(report.stop_reason, CompactionStopReason::DiskFull { .. });
        if is_full && report.segments_after == 0 {
            assert_eq!(batches(&partition), before, "{fail_at:?}");
        }
        compact(&partition, 1);
        assert_eq!(record_lines(&partition), ["5 k2 v", "6 k0 v", "7 k1 v"], "{fail_at:?}");
        (operations, is_full)
    };
    let (operations, _) = run(None);
    let disk_full_runs = operations.iter().filter(|fail_at| run(Some(**fail_at)).1).count();
    assert!(disk_full_runs >= 3, "only {disk_full_runs} of {} operations reported a full disk", operations.len());
}

/// Appends and other maintenance continue while the partition is uncleanable.
#[test]
fn corrupt_partition_is_uncleanable_until_reopened() {
    let (partition, storage, _clock) = new_partition(config());
    for n in 0..6 {
        put(&partition, &[(Some("a"), Some("v"), n)]);
    }
    partition.roll().unwrap();
    let segment_path = format!("{PATH}/00000000000000000000.log");
    storage.flip_bit(&segment_path, 100, 3).unwrap();
    let error = partition.compact_all().unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    assert!(matches!(partition.compaction_error(), Some(Error::Corrupt { .. })));
    assert_eq!(partition.cleanup_stall(), Some(taffrail::partition::CleanupStall::CompactionFailed));
    assert!(matches!(partition.compact_all(), Err(Error::Corrupt { .. })), "a retry must return the same error");
    assert_eq!(partition.maintain().unwrap().compaction, None);
    put(&partition, &[(Some("a"), Some("w"), 9)]);
    storage.flip_bit(&segment_path, 100, 3).unwrap();
    partition.reopen().unwrap();
    assert!(partition.compaction_error().is_none());
    partition.roll().unwrap();
    compact(&partition, 1);
    assert_eq!(record_lines(&partition), ["6 a w"]);
}

/// A failed segment swap is either rolled back or completed by the next reopen.
#[test]
fn compaction_survives_io_error_at_every_operation() {
    // Returns the number of storage operations in the first compaction, and whether that compaction succeeded.
    let run = |fault: Option<u64>| {
        let (partition, storage, clock) = new_partition(config());
        for n in 0..8_u64 {
            put(&partition, &[(Some(&format!("k{}", n % 2)), Some("v"), 1)]);
            if n % 2 == 1 {
                partition.roll().unwrap();
            }
        }
        let first_operation = storage.operation_count();
        if let Some(fail_at) = fault {
            storage.fail_at(first_operation + fail_at, Fault::Io);
        }
        let result = partition.compact_all();
        let count = storage.operation_count() - first_operation;
        storage.clear_faults();
        let actual = record_lines(&partition);
        let expected = ["6 k0 v", "7 k1 v"];
        assert_eq!(actual[actual.len() - 2..], expected, "{fault:?}: {result:?}");
        if result.is_err() {
            partition.reopen().unwrap();
            partition.roll().unwrap();
        }
        compact(&partition, 1);
        assert_eq!(record_lines(&partition), expected, "{fault:?}");
        assert!(storage.paths().iter().all(|path| {
            let name = path.to_string_lossy();
            !name.ends_with(".cleaned") && !name.ends_with(".swap")
        }));
        put(&partition, &[(Some("k0"), Some("more"), 1)]);
        partition.clone().close().unwrap();
        let partition = builder(&storage, &clock, config()).open().unwrap();
        assert_eq!(record_lines(&partition), ["6 k0 v", "7 k1 v", "8 k0 more"], "{fault:?}");
        (count, result.is_ok())
    };
    let (count, _) = run(None);
    let failures = (0..count).filter(|fail_at| !run(Some(*fail_at)).1).count();
    assert!(failures > 20, "only {failures} of {count} faults failed the compaction");
}
