//! Tests that corruption in a partition's files is reported with its location, and is never served or silently skipped.
//!
//! An `Oracle` tracks which records were appended, acknowledged and read, and checks a recovered partition against
//! them.
//!
//! `storage.snapshot()` returns a copy of the storage as a process crash would leave it. The original stays usable.

use std::sync::Arc;

use taffrail::clock::ManualClock;
use taffrail::config::{CorruptionPolicy, Durability};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::record::BatchHeader;
use taffrail::storage::MemoryStorage;
use taffrail::types::IsolationLevel;
use taffrail::{Error, ErrorKind, Offset, Partition, PartitionConfig, ReadOptions, Result, Timestamp};

use crate::support::damage::reboot;
use crate::support::oracle::{Oracle, read_content};
use crate::support::{sample, wal};

const DIRECTORY: &str = "data/wal-0";

fn config() -> PartitionConfig {
    PartitionConfig::new().durability(Durability::Os).segment_bytes(2_000).index_interval_bytes(300)
}

fn open(storage: &MemoryStorage) -> Result<Partition> {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Partition::builder(DIRECTORY)
        .config(config())
        .storage(storage.shared())
        .clock(clock)
        .corruption_policy(CorruptionPolicy::Tolerate)
        .open()
}

/// Writes 40 batches across several segments. Then closes the partition if `close` is set, or else simulates a process
/// crash.
fn setup(close: bool) -> (MemoryStorage, Oracle) {
    let storage = MemoryStorage::new(1);
    let mut oracle = Oracle::default();
    let partition = open(&storage).unwrap();
    for round in 0..40_u64 {
        let (mut batch, values) = oracle.next_batch(1 + round % 3, 20 + usize::try_from(round % 50).unwrap());
        oracle.record_attempt(partition.log_end_offset(), &values);
        let _ = partition.append(&mut batch).unwrap();
    }
    if close {
        partition.close().unwrap();
        return (storage, oracle);
    }
    (storage.kill(), oracle)
}

/// Returns each segment's path, with the byte position and header of each batch.
fn layout(storage: &MemoryStorage) -> Vec<(String, Vec<(u64, BatchHeader)>)> {
    let mut segments = Vec::new();
    for path in storage.paths() {
        let name = path.to_string_lossy().into_owned();
        if !name.ends_with(".log") {
            continue;
        }
        let bytes = storage.contents(&name).unwrap();
        let mut batches = Vec::new();
        let mut position = 0;
        while position < bytes.len() {
            let header = BatchHeader::parse(&bytes[position..]).unwrap();
            batches.push((position as u64, header));
            position += usize::try_from(header.size()).unwrap();
        }
        segments.push((name, batches));
    }
    segments
}

fn options() -> ReadOptions {
    ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).up_to(ReadLimit::LogEnd).max_bytes(700)
}

/// Reads the whole log, seeking past corrupt ranges. Returns the offsets read and the ranges skipped.
fn read_skipping_corruption(partition: &Partition) -> (Vec<u64>, Vec<std::ops::Range<u64>>) {
    let mut read = Vec::new();
    let mut skipped = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.log_end_offset() {
        match partition.try_read(offset, options()) {
            Ok(fetched) => {
                assert!(!fetched.is_empty(), "empty read at offset {offset}");
                read.extend(fetched.records().map(|record| record.offset().0));
                offset = fetched.next_offset();
            }
            Err(Error::Corrupt { offsets, .. }) => {
                assert!(offsets.start <= offset && offset < offsets.end, "{offset} is not in {offsets:?}");
                skipped.push(offset.0..offsets.end.0);
                offset = offsets.end;
            }
            Err(error) => panic!("{error}"),
        }
    }
    (read, skipped)
}

/// Flips bits in every byte of a batch in the middle of the segment.
#[test]
fn bit_flip_in_sealed_segment_affects_only_its_batch() {
    let (storage, _) = setup(/* close */ true);
    let segments = layout(&storage);
    let (path, batches) = &segments[1];
    let index = batches.len() / 2;
    let (position, header) = batches[index];
    let all_offsets: Vec<u64> = (0..open(&storage.snapshot()).unwrap().log_end_offset().0).collect();
    for byte in 0..header.size() {
        for bit in [0, 6] {
            let corrupted = storage.snapshot();
            corrupted.flip_bit(path, position + byte, bit).unwrap();
            let partition = open(&corrupted).unwrap();
            let (read, skipped) = read_skipping_corruption(&partition);
            let lost: Vec<u64> = all_offsets.iter().copied().filter(|offset| !read.contains(offset)).collect();
            let expected: Vec<u64> = (header.base_offset().0..header.next_offset().0).collect();
            assert_eq!(lost, expected, "byte {byte} bit {bit}");
            assert_eq!(skipped, [header.base_offset().0..header.next_offset().0], "byte {byte} bit {bit}");
            let error = partition.try_read(header.base_offset(), options()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corruption);
            assert!(
                matches!(&error, Error::Corrupt { path: reported_path, position: reported_position, .. }
                if reported_path == std::path::Path::new(&path) && *reported_position == position),
                "byte {byte} bit {bit}: {error}"
            );
        }
    }
}

/// Recovery after an unclean shutdown verifies the corrupt sealed segment, but does not modify it.
#[test]
fn recovery_reports_corruption_in_sealed_segments() {
    let (storage, _) = setup(/* close */ false);
    let segments = layout(&storage);
    let (path, batches) = &segments[1];
    let (position, header) = batches[batches.len() / 2];
    let before = storage.contents(path).unwrap();
    for byte in 0..header.size() {
        let corrupted = storage.snapshot();
        corrupted.flip_bit(path, position + byte, 3).unwrap();
        let changed = corrupted.contents(path).unwrap();
        let partition = open(&corrupted).unwrap();
        let recovery = partition.recovery();
        let [range] = &recovery.corrupt_ranges[..] else { panic!("byte {byte}: {recovery:?}") };
        assert_eq!((range.position, &range.offsets), (position, &(header.base_offset()..header.next_offset())));
        assert_eq!(corrupted.contents(path).unwrap(), changed, "recovery must not modify a sealed segment");
        let (_, skipped) = read_skipping_corruption(&partition);
        assert_eq!(skipped, [header.base_offset().0..header.next_offset().0], "byte {byte}");
    }
    assert_eq!(storage.contents(path).unwrap(), before);
}

/// The truncated tail contains valid batches, so recovery saves it to a separate file.
#[test]
fn tail_from_an_invalid_unsynced_batch_is_truncated_and_saved() {
    let (storage, oracle) = setup(/* close */ false);
    let segments = layout(&storage);
    let (path, batches) = segments.last().unwrap();
    let (position, header) = batches[batches.len() / 2];
    let original = storage.contents(path).unwrap();
    for byte in 0..header.size() {
        let corrupted = storage.snapshot();
        corrupted.flip_bit(path, position + byte, 5).unwrap();
        let changed = corrupted.contents(path).unwrap();
        // Simulate a power loss, which can leave an invalid batch between valid unsynced ones. After a mere process
        // crash, recovery would report the batch as corrupt instead of truncating it.
        let corrupted = reboot(&corrupted);
        let partition = open(&corrupted).unwrap();
        let recovery = partition.recovery();
        let tail = recovery.truncated_tail.as_ref().unwrap_or_else(|| panic!("byte {byte}: nothing was truncated"));
        assert_eq!((tail.position, tail.bytes), (position, original.len() as u64 - position), "byte {byte}");
        let saved = tail.saved_to.as_ref().unwrap();
        let start = usize::try_from(position).unwrap();
        assert_eq!(&corrupted.contents(saved).unwrap()[..], &changed[start..]);
        assert_eq!(partition.log_end_offset(), header.base_offset());
        oracle.check(&partition);
    }
}

/// Cuts the last batch off at each of its bytes in turn. The file then either ends or continues with filler bytes.
#[test]
fn torn_tail_is_truncated() {
    let (storage, oracle) = setup(/* close */ false);
    let segments = layout(&storage);
    let (path, batches) = segments.last().unwrap();
    let (position, header) = *batches.last().unwrap();
    let bytes = storage.contents(path).unwrap();
    for len in sample(0..header.size()) {
        for filler in [None, Some(0), Some(0xff)] {
            let torn = storage.snapshot();
            let keep = usize::try_from(position + len).unwrap();
            let mut contents = bytes[..keep].to_vec();
            if let Some(filler) = filler {
                contents.resize(bytes.len() + 100, filler);
            }
            if contents.starts_with(&bytes) {
                continue; // The batch ends in zeros, so it is still complete.
            }
            torn.set_contents(path, &contents).unwrap();
            // Only a power loss explains arbitrary bytes.
            let torn = if filler == Some(0xff) { reboot(&torn) } else { torn };
            let partition = open(&torn).unwrap();
            assert_eq!(
                partition.log_end_offset(),
                header.base_offset(),
                "{len} bytes of the last batch, then {filler:?}"
            );
            let has_nonzero_tail = contents[usize::try_from(position).unwrap()..].iter().any(|byte| *byte != 0);
            assert_eq!(
                partition.recovery().truncated_tail.is_some(),
                has_nonzero_tail,
                "only a non-zero tail should be reported: {len} {filler:?}"
            );
            assert!(partition.recovery().truncated_tail.as_ref().is_none_or(|tail| tail.saved_to.is_some()));
            oracle.check(&partition);
        }
    }
}

#[test]
fn corrupt_indexes_are_rebuilt() {
    let (storage, _) = setup(/* close */ true);
    let expected = read_content(&open(&storage.snapshot()).unwrap());
    let segments = layout(&storage);
    let index_path = |index: usize, suffix: &str| segments[index].0.replace(".log", suffix);
    for suffix in [".index", ".timeindex"] {
        for index in 0..segments.len() {
            let path = index_path(index, suffix);
            let valid = storage.contents(&path).unwrap().to_vec();
            let other = storage.contents(index_path((index + 1) % segments.len(), suffix)).unwrap().to_vec();
            let short = valid[..valid.len() / 2].to_vec();
            let long = [&valid[..], &valid[..]].concat();
            let padded = [&valid[..], &[0; 240]].concat();
            let noise = vec![0xa5; valid.len() + 5];
            for (case, invalid) in [
                ("short", short),
                ("long", long),
                ("padded", padded),
                ("foreign", other),
                ("noise", noise),
                ("empty", vec![]),
            ] {
                let corrupted = storage.snapshot();
                corrupted.set_contents(&path, &invalid).unwrap();
                let partition = open(&corrupted).unwrap_or_else(|error| panic!("{case} {path}: {error}"));
                assert_eq!(read_content(&partition), expected, "{case} {path}");
                for offset in 0..partition.log_end_offset().0 {
                    let fetched = partition.try_read(Offset(offset), options().max_bytes(1)).unwrap();
                    assert_eq!(fetched.records().next().map(|record| record.offset().0), Some(offset), "{case} {path}");
                }
                for timestamp in [0, 1_000, 1_020, 1_050, 2_000] {
                    let found = partition.offset_for_timestamp(Timestamp(timestamp)).unwrap();
                    // The record at offset n has the timestamp 1001 + n.
                    let first = u64::try_from((timestamp - 1_001).max(0)).unwrap();
                    let expected = if timestamp < 2_000 { Some(first) } else { None };
                    assert_eq!(found.map(|found| found.offset.0), expected, "{case} {path}");
                }
            }
        }
    }
}

#[test]
fn missing_segment_is_reported() {
    let (storage, _) = setup(/* close */ true);
    let segments = layout(&storage);
    let missing = storage.snapshot();
    let partition = {
        let shared = missing.shared();
        shared.remove(std::path::Path::new(&segments[1].0)).unwrap();
        open(&missing).unwrap()
    };
    let first = segments[1].1[0].1.base_offset().0;
    let next = segments[2].1[0].1.base_offset().0;
    let (read, skipped) = read_skipping_corruption(&partition);
    assert_eq!(skipped, [first..next]);
    assert!(read.iter().all(|offset| !(first..next).contains(offset)));
}

/// Recovery can rebuild the checkpoint files from the segments.
#[test]
fn corrupt_checkpoints_lose_no_records() {
    for close in [true, false] {
        let (storage, oracle) = setup(close);
        let expected = read_content(&open(&storage.snapshot()).unwrap());
        let invalid: [&[u8]; 5] = [b"", b"0\n2\n5 10\n3 20\n", b"0\n1\n9 0\n", b"\xff\xfe noise", b"0\n7\n0 0\n"];
        for name in [
            "leader-epoch-checkpoint",
            "recovery-point-offset-checkpoint",
            "replication-offset-checkpoint",
            "log-start-offset-checkpoint",
        ] {
            for bytes in invalid {
                let corrupted = storage.snapshot();
                corrupted.set_contents(format!("{DIRECTORY}/{name}"), bytes).unwrap();
                let Ok(partition) = open(&corrupted) else { panic!("{name}: {}", String::from_utf8_lossy(bytes)) };
                if name == "leader-epoch-checkpoint" && bytes == b"0\n1\n9 0\n" {
                    continue; // `mismatched_epoch_checkpoint_is_reported` covers this well-formed file.
                }
                oracle.check(&partition);
                assert_eq!(read_content(&partition), expected, "{name}: {}", String::from_utf8_lossy(bytes));
            }
        }
    }
}

/// Batches whose leader epoch contradicts `leader-epoch-checkpoint` are neither served nor silently truncated.
#[test]
fn mismatched_epoch_checkpoint_is_reported() {
    let (storage, _) = setup(/* close */ true);
    storage.set_contents(format!("{DIRECTORY}/leader-epoch-checkpoint"), b"0\n1\n9 0\n").unwrap();
    let partition = open(&storage).unwrap();
    let error = partition.try_read(Offset(0), options()).unwrap_err();
    assert!(
        matches!(error, Error::Corrupt { reason: taffrail::error::Corruption::Epoch { found: 0, .. }, .. }),
        "{error}"
    );
}

#[test]
fn truncation_removes_no_record_below_its_offset_whatever_is_corrupt() {
    let (original, _) = setup(/* close */ true);
    let (path, batches) = layout(&original).swap_remove(0);
    let intact = original.contents(&path).unwrap().to_vec();
    for &(position, _) in &batches {
        let mut damaged = intact.clone();
        damaged[usize::try_from(position).unwrap()..][..61].fill(0);
        for (_, header) in &batches {
            let storage = original.snapshot();
            storage.set_contents(&path, &damaged).unwrap();
            let partition = open(&storage).unwrap();
            let end = partition.log_end_offset();
            match partition.truncate_to(header.last_offset(), TruncateMode::Force) {
                Ok(new_end) => assert_eq!(new_end, header.last_offset(), "corrupt at byte {position}"),
                Err(Error::Corrupt { offsets, .. }) => {
                    assert_eq!(partition.log_end_offset(), end);
                    assert_eq!(partition.truncate_to(offsets.start, TruncateMode::Force).unwrap(), offsets.start);
                }
                Err(error) => panic!("corrupt at byte {position}: {error}"),
            }
        }
    }
}

#[test]
fn outdated_epoch_checkpoint_does_not_overrule_intact_batches() {
    let path = format!("{DIRECTORY}/leader-epoch-checkpoint");
    for rolls in [false, true] {
        let (mut storage, _) = setup(/* close */ false);
        let outdated = storage.contents(&path).unwrap();
        // Each recovery starts an epoch.
        for _ in 0..3 {
            let partition = open(&storage).unwrap();
            wal::append(&partition, 1, "first");
            wal::append(&partition, 1, "second");
            if rolls {
                partition.roll().unwrap();
            }
            let records = wal::read_all(&partition).unwrap();
            let killed = storage.snapshot().kill();
            partition.close().unwrap();
            for stopped in [storage.snapshot(), killed.snapshot()] {
                stopped.set_contents(&path, &outdated).unwrap();
                assert_eq!(wal::read_all(&open(&stopped).unwrap()).unwrap(), records);
            }
            storage = killed;
        }
    }
}
