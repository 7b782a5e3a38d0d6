//! A broker's log cleaner merges several segments into one. If it is interrupted, or its directory is copied while it
//! runs, the merged segment can lie beside some of its sources.

use std::sync::Arc;

use taffrail::clock::ManualClock;
use taffrail::config::{CorruptionPolicy, Retention};
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::tools::verify::Verifier;
use taffrail::types::LeaderEpoch;
use taffrail::{BatchBuilder, Error, Log, LogBuilder, Offset, ReadOptions, Record, Timestamp, TopicConfig};

use crate::support::damage::files_in;
use crate::support::{sample, wal};

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Log::builder(directory).storage(storage.shared()).clock(clock).background_threads(false).disk_reserve_bytes(0)
}

fn segment_path(base: u64) -> String {
    format!("data/t-0/{base:020}.log")
}

/// Encodes one batch for each offset. Its only record has the offset as its value.
fn batches(offsets: impl IntoIterator<Item = u64>) -> Vec<u8> {
    offsets.into_iter().flat_map(|offset| wal::leader_batch(offset, &offset.to_string(), 0)).collect()
}

/// Returns a closed log whose partition `t-0` consists of `segments` alone, each given by its base offset and bytes.
fn log_with_segments(segments: &[(u64, Vec<u8>)]) -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage, "data").open().unwrap();
    log.create_topic("t", TopicConfig::new().retention(Retention::forever())).unwrap();
    log.close().unwrap();
    for path in files_in(&storage, "data/t-0").iter().filter(|path| !path.ends_with("partition.metadata")) {
        storage.remove(path).unwrap();
    }
    storage.sync_directory("data/t-0".as_ref()).unwrap();
    storage.set_contents("data/t-0/leader-epoch-checkpoint", b"0\n1\n0 0\n").unwrap();
    for (base, bytes) in segments {
        storage.set_contents(segment_path(*base), bytes).unwrap();
    }
    storage.sync_directory("data/t-0".as_ref()).unwrap();
    storage
}

fn read_only(storage: &MemoryStorage, start: u64) -> taffrail::Result<Vec<u64>> {
    let mut partition = builder(storage, "data").open_read_only()?.partition(("t", 0))?;
    partition.seek(Offset(start));
    let mut offsets = Vec::new();
    loop {
        let fetched = partition.read(ReadOptions::new())?;
        if fetched.is_empty() {
            return Ok(offsets);
        }
        offsets.extend(fetched.records().map(|record| record.offset().0));
    }
}

#[track_caller]
fn assert_opens_with(storage: &MemoryStorage, directory: &str, expected: &[u64]) {
    let log = builder(storage, directory).open().unwrap();
    assert!(log.recovery_problems().is_empty(), "{:?}", log.recovery_problems());
    let partition = log.raw_partition("t", 0).unwrap();
    let records: Vec<_> = expected.iter().map(|offset| (*offset, offset.to_string())).collect();
    assert_eq!(wal::read_all(&partition).unwrap(), records);
    assert_eq!(partition.verify().unwrap(), []);
    log.close().unwrap();
    assert_eq!(Verifier::new(directory).storage(storage.shared()).verify().unwrap().problems, []);
}

/// Asserts that a read-only log, the verifier, a backup and an open log all find the offsets `expected`.
#[track_caller]
fn assert_has_offsets(storage: &MemoryStorage, expected: &[u64]) {
    assert_eq!(read_only(storage, 0).unwrap(), expected);
    assert_eq!(read_only(storage, 100).unwrap(), expected[expected.partition_point(|offset| *offset < 100)..]);
    let report = Verifier::new("data").storage(storage.shared()).verify().unwrap();
    assert_eq!(report.problems, []);
    assert_eq!(report.partitions[0].records, expected.len() as u64);
    builder(storage, "data").open_read_only().unwrap().backup("backup").unwrap();
    builder(storage, "backup").open_read_only().unwrap().restore_backup("restored").unwrap();
    assert_opens_with(storage, "restored", expected);
    assert_opens_with(storage, "data", expected);
    assert_opens_with(storage, "data", expected);
}

#[test]
fn merged_segment_replaces_its_source() {
    for end in [200, 210] {
        let mut segments = vec![(0, batches(0..200)), (100, batches(100..200))];
        if end > 200 {
            segments.push((200, batches(200..end)));
        }
        let storage = log_with_segments(&segments);
        assert_has_offsets(&storage, &(0..end).collect::<Vec<_>>());
        assert!(!files_in(&storage, "data").iter().any(|path| path.to_string_lossy().contains("100.log")));
    }
}

#[test]
fn source_with_compacted_records_is_set_aside() {
    for merged in [vec![7, 150, 199], vec![7, 199]] {
        let source = batches(100..200);
        let storage = log_with_segments(&[(0, batches(merged.clone())), (100, source.clone()), (200, batches([200]))]);
        assert_has_offsets(&storage, &[merged, vec![200]].concat());
        assert_eq!(storage.contents(segment_path(100) + ".kept").unwrap(), source);
    }
}

#[test]
fn merged_batch_may_have_fewer_records_than_its_source() {
    let encode = |values: &[&str]| {
        let mut batch = BatchBuilder::new();
        batch.set_base_offset(Offset(100));
        batch.set_leader_epoch(LeaderEpoch(0));
        for value in values {
            batch.push(&Record::new(value).key(value).timestamp(Timestamp(1))).unwrap();
        }
        batch.encode().unwrap().to_vec()
    };
    // Let a compaction remove the first record of the batch.
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, wal::config().cleanup_policy(taffrail::config::CleanupPolicy::Compact));
    let source = encode(&["101", "101"]);
    wal::append_as_follower(&partition, &source).unwrap();
    partition.roll().unwrap();
    partition.compact_all_at(wal::far_future()).unwrap();
    let fetched = partition.read(Offset(100), ReadOptions::new()).unwrap();
    let merged = [batches([7]), fetched.batches().iter().next().unwrap().bytes().to_vec()].concat();

    let storage = log_with_segments(&[(0, merged), (100, source), (102, batches([102]))]);
    assert_has_offsets(&storage, &[7, 101, 102]);
}

#[test]
fn source_that_continues_after_the_merged_segment_is_kept() {
    let storage = log_with_segments(&[(0, batches(0..200)), (50, batches(50..100)), (100, batches(100..250))]);
    assert_has_offsets(&storage, &(0..250).collect::<Vec<_>>());
}

#[test]
fn merged_segment_may_be_copied_into_a_closed_log() {
    let storage = log_with_segments(&[(0, batches(0..100)), (100, batches(100..200)), (200, batches(200..210))]);
    assert_opens_with(&storage, "data", &(0..210).collect::<Vec<_>>());
    storage.set_contents(segment_path(0), &batches(0..200)).unwrap();
    assert_has_offsets(&storage, &(0..210).collect::<Vec<_>>());
}

#[test]
fn replacement_survives_a_power_loss_at_every_operation() {
    let original = log_with_segments(&[
        (0, batches([1, 11, 12, 21, 22, 31, 32])),
        (10, batches(10..13)),
        (20, batches(21..23)),
        (30, batches(31..35)),
    ]);
    for operation in sample(0..) {
        let storage = original.snapshot();
        storage.crash_at(operation);
        let has_opened = builder(&storage, "data").open().is_ok_and(|log| log.partition(("t", 0)).is_ok());
        assert_opens_with(&storage.crash(operation), "data", &[1, 11, 12, 21, 22, 31, 32, 33, 34]);
        if has_opened {
            break;
        }
    }
}

/// The last batch of the first segment has offset 99, which one flipped bit turns into 227, 355 or 65,635.
#[test]
fn corrupt_base_offset_does_not_pass_for_a_merge() {
    let identical = |offsets: std::ops::Range<u64>| offsets.flat_map(|offset| wal::leader_batch(offset, "v", 0));
    let layouts = [
        [(0, batches(0..100)), (100, batches(100..228)), (228, batches(228..230))],
        [(0, identical(0..100).collect()), (100, identical(100..228).collect()), (228, identical(228..230).collect())],
    ];
    for segments in &layouts {
        let last_batch = (segments[0].1.len() - segments[0].1.len().div_ceil(100)) as u64;
        for (byte, bit) in [(7, 7), (6, 0), (5, 0)] {
            let storage = log_with_segments(segments);
            storage.flip_bit(segment_path(0), last_batch + byte, bit).unwrap();
            assert!(matches!(read_only(&storage, 0), Err(Error::Corrupt { .. })));
            let problems = Verifier::new("data").storage(storage.shared()).verify().unwrap().problems;
            assert_eq!(problems[0].offsets, Some(Offset(99)..Offset(100)));
            let log = builder(&storage, "data").corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
            let partition = log.raw_partition("t", 0).unwrap();
            assert!(matches!(wal::offsets(&partition), Err(Error::Corrupt { .. })));
            let (records, _) = wal::read_from(&partition, Offset(100), taffrail::partition::ReadLimit::LogEnd).unwrap();
            assert!(records.iter().map(|(offset, _)| *offset).eq(100..230));
        }
    }
}

#[test]
fn segments_with_different_records_at_the_same_offsets_are_both_kept() {
    let other: Vec<u8> = (100..200).flat_map(|offset| wal::leader_batch(offset, "other", 0)).collect();
    let storage = log_with_segments(&[(0, batches(0..200)), (100, other.clone())]);
    assert_ne!(Verifier::new("data").storage(storage.shared()).verify().unwrap().problems, []);
    builder(&storage, "data").open().unwrap().close().unwrap();
    assert_eq!(storage.contents(segment_path(0)).unwrap(), batches(0..200));
    assert_eq!(storage.contents(segment_path(100)).unwrap(), other);
}
