//! Tests segments with corrupt index files, torn tails, flipped bits and invalid lengths.
//!
//! Reads must never return corrupt data, valid batches must stay readable, and errors must report where to resume.

use std::ops::Range;

use super::support::{EPOCH, SegmentDir, all_backends, append, batch, config, header, memory_dir, read_all, root_dir};
use crate::error::{Corruption, Error};
use crate::record::{BatchBuilder, Record, verify_checksum};
use crate::segment::{ReadBounds, RecoveryOptions, SegmentBatches, SegmentReader};
use crate::storage::{Fault, MemoryStorage};
use crate::types::{LeaderEpoch, Offset, Timestamp};

const INDEX_INTERVAL_BYTES: u32 = 250;
const BASE: u64 = 100;

/// Writes a sealed segment of `count` batches, each with three records and about 100 bytes, and returns the batches.
fn write_segment(dir: &SegmentDir, count: u64) -> Vec<Vec<u8>> {
    let mut segment = dir.create_segment(BASE, &config(INDEX_INTERVAL_BYTES));
    let batches: Vec<_> = (0..count).map(|i| batch(BASE + i * 3, 3, 100 + i as usize % 7, 1000 + i as i64)).collect();
    for bytes in &batches {
        append(&mut segment, bytes);
    }
    segment.seal().unwrap();
    batches
}

/// Returns the bounds for reading a whole segment of `count` batches from `write_segment`.
fn bounds(count: u64) -> ReadBounds<'static> {
    ReadBounds {
        up_to: Offset(BASE + count * 3),
        next_base_offset: Some(Offset(BASE + count * 3)),
        leader_epochs: Some(&[(EPOCH, Offset(0))]),
        contiguous: true,
        ..ReadBounds::default()
    }
}

/// Returns the byte position, unreadable offsets and reason of an `Error::Corrupt`. Panics on any other result.
fn expect_corrupt(result: crate::error::Result<SegmentBatches>) -> (u64, Range<Offset>, Corruption) {
    match result {
        Err(Error::Corrupt { position, offsets, reason, .. }) => (position, offsets, reason),
        other => panic!("expected Error::Corrupt, got {other:?}"),
    }
}

/// Reads the whole segment. Returns the readable batches and the offset ranges reported by [`Error::Corrupt`].
fn read_skipping_corruption(reader: &SegmentReader, bounds: &ReadBounds<'_>) -> (Vec<Vec<u8>>, Vec<Range<u64>>) {
    let mut batches = Vec::new();
    let mut corrupt_ranges = Vec::new();
    let mut next = reader.base_offset();
    while next < bounds.up_to {
        match reader.read(next, 350, bounds) {
            Ok(fetched) => {
                batches.extend(fetched.batches.iter().map(|batch| batch.bytes().to_vec()));
                assert!(fetched.next_offset > next || fetched.end_of_segment, "the read should make progress");
                next = fetched.next_offset;
            }
            Err(Error::Corrupt { offsets, .. }) => {
                assert_eq!(offsets.start, next);
                assert!(offsets.end > next, "skipping the corrupt range should make progress");
                corrupt_ranges.push(offsets.start.0..offsets.end.0);
                next = offsets.end;
            }
            Err(other) => panic!("{other:?}"),
        }
    }
    (batches, corrupt_ranges)
}

#[test]
fn invalid_index_files_are_rebuilt() {
    for dir in all_backends() {
        let batches = write_segment(&dir, 40);
        for extension in ["index", "timeindex"] {
            let original = dir.read_file(BASE, extension).unwrap();
            let size = if extension == "index" { 8 } else { 12 };
            let edit = |change: &dyn Fn(&mut Vec<u8>)| {
                let mut bytes = original.clone();
                change(&mut bytes);
                Some(bytes)
            };
            let cases = [
                ("missing", None),
                ("empty", Some(Vec::new())),
                ("short", edit(&|b| b.truncate(b.len() - size * 2))),
                ("torn", edit(&|b| b.truncate(b.len() - 3))),
                ("zero-padded", edit(&|b| b.resize(b.len() + size * 4, 0))),
                ("long", edit(&|b| b.extend([0x7f; 12].iter().cycle().take(size)))),
                ("zeros", edit(&|b| b.fill(0))),
                ("out of order", edit(&|b| b.copy_within(0..size, size))),
                ("a wrong first entry", edit(&|b| b[size - 1] ^= 1)),
                ("a wrong last entry", edit(&|b| *b.last_mut().unwrap() ^= 1)),
                (
                    "from another segment",
                    edit(&|b| b.iter_mut().skip(size - 1).step_by(size).for_each(|byte| *byte += 1)),
                ),
            ];
            for (case, bytes) in cases {
                match bytes {
                    Some(bytes) => dir.write_file(BASE, extension, &bytes),
                    None => dir.remove_file(BASE, extension),
                }
                let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
                let result = read_all(segment.reader(), Offset(BASE), 400, &bounds(40)).unwrap();
                assert_eq!(result, batches, "{} {extension} {case}", dir.name);
                let result = segment.reader().offset_for_timestamp(Timestamp(1030), Offset(0), &bounds(40)).unwrap();
                assert_eq!(result.unwrap().offset, Offset(BASE + 30 * 3), "{} {extension} {case}", dir.name);
                assert_eq!(segment.reader().largest_timestamp().unwrap(), Some(Timestamp(1039)), "{extension} {case}");
                drop(segment);
                assert_eq!(dir.read_file(BASE, extension).unwrap(), original, "{} {extension} {case}", dir.name);
            }
        }
    }
}

/// Loading compares only the first and last entries with the log, so an invalid entry in the middle is detected later.
#[test]
fn invalid_index_entry_is_detected_on_use() {
    let dir = memory_dir();
    let batches = write_segment(&dir, 60);
    let original = dir.read_file(BASE, "index").unwrap();
    let entries = original.len() / 8;
    let middle = entries / 2 * 8;
    let position = u32::from_be_bytes(original[middle + 4..middle + 8].try_into().unwrap());
    let mut starts = batches.iter().scan(0, |end, bytes| Some(std::mem::replace(end, *end + bytes.len() as u32)));
    let next_start = starts.find(|start| *start > position).unwrap();
    let positions = [position + 1, position + 2, position - 1, next_start];
    let offsets = [original[middle + 3] + 1, original[middle + 3] + 2, original[middle + 3] - 1];
    let wrong = positions.map(|wrong| (4, wrong.to_be_bytes().to_vec())).into_iter();
    // `field` is a byte position within the entry: 4 for its position field, and 3 for the low byte of its offset.
    for (field, change) in wrong.chain(offsets.map(|wrong| (3, vec![wrong]))) {
        let mut bytes = original.clone();
        bytes[middle + field..middle + field + change.len()].copy_from_slice(&change);
        dir.write_file(BASE, "index", &bytes);
        let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
        for read_bounds in [bounds(60), ReadBounds { contiguous: false, ..bounds(60) }] {
            for (i, bytes) in batches.iter().enumerate() {
                for offset in 0..3 {
                    let fetched = segment.reader().read(Offset(BASE + i as u64 * 3 + offset), 1, &read_bounds).unwrap();
                    assert_eq!(fetched.batches.iter().next().unwrap().bytes(), bytes);
                }
            }
        }
    }
}

/// An inaccessible index file causes a rebuild but no error.
#[test]
fn unwritable_index_stays_in_memory() {
    let storage = MemoryStorage::new(3);
    let dir = root_dir(&storage);
    let batches = write_segment(&dir, 40);
    dir.remove_file(BASE, "index");
    let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
    storage.fail_when(|operation| {
        let is_index = operation.path.extension().is_some_and(|e| e == "index");
        is_index.then_some(Fault::PermissionDenied)
    });
    assert_eq!(read_all(segment.reader(), Offset(BASE), 400, &bounds(40)).unwrap(), batches);
    assert!(dir.read_file(BASE, "index").is_none());
    assert!(!segment.offset_index().unwrap().is_empty());
}

/// Flips every bit of the first batch, the last batch, and middle batches with and without an index entry.
#[test]
fn bit_flip_affects_only_its_batch() {
    let dir = memory_dir();
    let batches = write_segment(&dir, 12);
    let original = batches.concat();
    let index = dir.read_file(BASE, "index").unwrap();
    for target in [0, 3, 4, 5, 11] {
        let start: usize = batches[..target].iter().map(Vec::len).sum();
        let corrupt_range = BASE + target as u64 * 3..BASE + target as u64 * 3 + 3;
        for byte_index in (start..start + batches[target].len()).step_by(crate::util::fault_stride()) {
            for bit in 0..8 {
                let mut bytes = original.clone();
                bytes[byte_index] ^= 1 << bit;
                dir.write_file(BASE, "log", &bytes);
                dir.write_file(BASE, "index", &index);
                let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
                let (readable, corrupt_ranges) = read_skipping_corruption(segment.reader(), &bounds(12));
                let expected: Vec<_> = [&batches[..target], &batches[target + 1..]].concat();
                let case = format!("batch {target} byte {} bit {bit}", byte_index - start);
                assert_eq!(corrupt_ranges, std::slice::from_ref(&corrupt_range), "{case}");
                assert!(readable == expected, "{case}");
                for (i, batch) in batches.iter().enumerate() {
                    let offset = Offset(BASE + i as u64 * 3 + byte_index as u64 % 3);
                    let result = segment.reader().read(offset, 1, &bounds(12));
                    if i == target {
                        let (position, offsets, _) = expect_corrupt(result);
                        assert_eq!((position, offsets.end), (start as u64, Offset(corrupt_range.end)), "{case}");
                    } else {
                        assert_eq!(result.unwrap().batches.iter().next().unwrap().bytes(), batch, "{case}");
                    }
                }
            }
        }
    }
}

/// When offset gaps are allowed, as in a compacted log, the previous batch cannot show that a base offset is too high.
/// Only the following batches can.
#[test]
fn following_batches_reveal_corrupt_base_offset() {
    let dir = memory_dir();
    let batches = write_segment(&dir, 12);
    let gaps_allowed = ReadBounds { contiguous: false, ..bounds(12) };
    let mut bytes = batches.concat();
    let start: usize = batches[..5].iter().map(Vec::len).sum();
    bytes[start + 7] += 4;
    dir.write_file(BASE, "log", &bytes);
    let segment = dir.load_segment(BASE, &config(100_000));
    let (readable, corrupt_ranges) = read_skipping_corruption(segment.reader(), &gaps_allowed);
    assert_eq!(corrupt_ranges, [BASE + 15..BASE + 18]);
    assert_eq!(readable.len(), 11);
    assert!(readable.iter().all(|bytes| batches.contains(bytes)));
}

/// The checksum does not cover the base offset. This test guards against a power loss that tears both the start of a
/// segment and a later batch's base offset, which could make that batch appear to be the first.
#[test]
fn torn_base_offset_after_corruption_is_rejected() {
    for dir in all_backends() {
        let mut bytes = write_segment(&dir, 6).concat();
        let last = bytes.len() - 100 - 5;
        let end = Offset(BASE + 18);
        bytes[..last].fill(0);
        for (base, is_readable) in [(BASE, false), (BASE + 15, true)] {
            bytes[last..last + 8].copy_from_slice(&base.to_be_bytes());
            dir.write_file(BASE, "log", &bytes);
            let entry = [(base + 2 - BASE) as u32, last as u32];
            dir.write_file(BASE, "index", &entry.map(u32::to_be_bytes).concat());
            let mut segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
            let options = RecoveryOptions { contiguous: true, ..RecoveryOptions::sealed(end) };
            let recovery = segment.recover(&options, &mut ()).unwrap();
            assert_eq!(recovery.next_offset, is_readable.then_some(end), "{}", dir.name);
            let (readable, corrupt_ranges) = read_skipping_corruption(segment.reader(), &bounds(6));
            assert_eq!(
                (readable.len(), corrupt_ranges[0].start, corrupt_ranges.len()),
                (usize::from(is_readable), BASE, 1),
                "{}",
                dir.name
            );
        }
    }
}

#[test]
fn leader_epoch_mismatch_is_corruption() {
    let dir = memory_dir();
    let batches = write_segment(&dir, 12);
    let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
    let epochs = [(EPOCH, Offset(0)), (LeaderEpoch(9), Offset(BASE + 30))];
    let with_later_epoch = ReadBounds { leader_epochs: Some(&epochs), ..bounds(12) };
    let (readable, corrupt_ranges) = read_skipping_corruption(segment.reader(), &with_later_epoch);
    assert_eq!(readable, batches[..10]);
    assert_eq!(corrupt_ranges, [BASE + 30..BASE + 36]);
    let (_, _, reason) = expect_corrupt(segment.reader().read(Offset(BASE + 31), 1, &with_later_epoch));
    assert_eq!(reason, Corruption::Epoch { found: EPOCH.0, expected: Some(LeaderEpoch(9)) });
}

#[test]
fn reads_continue_past_corrupt_length() {
    for dir in all_backends().into_iter().take(2) {
        let batches = write_segment(&dir, 30);
        let start: usize = batches[..9].iter().map(Vec::len).sum();
        for length in [0, 1, 48, 49, 50, 90, 91, 200, 195, 1000, 5000, u32::MAX >> 1, u32::MAX] {
            let mut bytes = batches.concat();
            if bytes[start + 8..start + 12] == length.to_be_bytes() {
                continue;
            }
            bytes[start + 8..start + 12].copy_from_slice(&length.to_be_bytes());
            dir.write_file(BASE, "log", &bytes);
            let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
            let (readable, corrupt_ranges) = read_skipping_corruption(segment.reader(), &bounds(30));
            assert_eq!(corrupt_ranges, [BASE + 27..BASE + 30], "{} {length}", dir.name);
            assert_eq!(readable.len(), 29);
            let fetched = segment.reader().read(Offset(BASE + 31), 1, &bounds(30)).unwrap();
            assert_eq!(fetched.batches.iter().next().unwrap().bytes(), batches[10]);
        }
    }
}

#[test]
fn batch_embedded_in_record_value_is_ignored() {
    let dir = memory_dir();
    let inner = batch(BASE + 4, 2, 100, 5);
    let mut builder = BatchBuilder::new();
    builder.set_base_offset(Offset(BASE + 3));
    builder.set_leader_epoch(EPOCH);
    for _ in 0..3 {
        builder.push(&Record::new(&inner).timestamp(Timestamp(1))).unwrap();
    }
    let outer = builder.encode().unwrap().to_vec();
    let batches = [batch(BASE, 3, 100, 1), outer, batch(BASE + 6, 3, 100, 1), batch(BASE + 9, 3, 100, 1)];
    let mut bytes = batches.concat();
    bytes[batches[0].len() + 11] ^= 0x40;
    dir.write_file(BASE, "log", &bytes);
    let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
    let (readable, corrupt_ranges) = read_skipping_corruption(segment.reader(), &bounds(4));
    assert_eq!(corrupt_ranges, [BASE + 3..BASE + 6]);
    assert_eq!(readable, [&batches[0][..], &batches[2], &batches[3]]);
}

/// A contiguous segment that ends before the next one starts has lost batches, which must not be skipped silently.
#[test]
fn missing_tail_is_corruption() {
    for dir in all_backends() {
        let batches = write_segment(&dir, 12);
        let truncated_len: usize = batches[..10].iter().map(Vec::len).sum();
        for len in [truncated_len, truncated_len + 5, truncated_len + 70] {
            dir.write_file(BASE, "log", &batches.concat()[..len]);
            let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
            let (readable, corrupt_ranges) = read_skipping_corruption(segment.reader(), &bounds(12));
            assert_eq!(readable, batches[..10], "{}", dir.name);
            assert_eq!(corrupt_ranges, [BASE + 30..BASE + 36]);
        }
        dir.write_file(BASE, "log", &batches.concat()[..truncated_len]);
        let segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
        let gaps_allowed = ReadBounds { contiguous: false, ..bounds(12) };
        let fetched = segment.reader().read(Offset(BASE + 30), 1, &gaps_allowed).unwrap();
        assert!(fetched.end_of_segment && fetched.batches.is_empty());
        assert_eq!(fetched.next_offset, Offset(BASE + 36));
    }
}

/// Recovery keeps the complete batches, and appending resumes after them.
#[test]
fn recovers_tail_torn_at_any_byte() {
    for dir in all_backends().into_iter().take(2) {
        let batches = write_segment(&dir, 6);
        let valid_len: usize = batches[..5].iter().map(Vec::len).sum();
        for torn in 0..batches[5].len() {
            dir.write_file(BASE, "log", &batches.concat()[..valid_len + torn]);
            let mut segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
            let recovery = segment.recover(&RecoveryOptions::active(), &mut ()).unwrap();
            assert_eq!(recovery.valid_bytes, valid_len as u64, "{} {torn}", dir.name);
            assert_eq!(recovery.next_offset, Some(Offset(BASE + 15)));
            assert_eq!(
                recovery.invalid_tail.as_ref().map(|tail| tail.position),
                (torn > 0).then_some(valid_len as u64)
            );
            assert!(recovery.invalid_tail.is_none_or(|tail| tail.cause == crate::segment::TailCause::InterruptedWrite));
            segment.truncate_bytes(recovery.valid_bytes).unwrap();
            append(&mut segment, &batches[5]);
            assert_eq!(read_all(segment.reader(), Offset(BASE), 500, &bounds(6)).unwrap(), batches);
        }
    }
}

/// Returned batches must have a valid checksum and be in order. Their base offsets are not compared with the originals.
/// A plausible but wrong base offset is undetectable if the batch has an offset gap or a corrupt batch on both sides.
#[test]
fn randomly_corrupted_batches_are_never_returned() {
    let dir = memory_dir();
    let batches = write_segment(&dir, 20);
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random_below = |bound: usize| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            (random % bound as u64) as usize
        };
        let mut bytes = batches.concat();
        for _ in 0..=random_below(6) {
            let byte_index = random_below(bytes.len());
            match random_below(4) {
                0 => bytes[byte_index] = random_below(256) as u8,
                1 => {
                    let end = (byte_index + random_below(200)).min(bytes.len());
                    bytes.drain(byte_index..end);
                }
                2 => bytes.insert(byte_index, random_below(256) as u8),
                _ => bytes.extend_from_within(byte_index..(byte_index + 150).min(bytes.len())),
            }
            if bytes.is_empty() {
                break;
            }
        }
        dir.write_file(BASE, "log", &bytes);
        let mut segment = dir.load_segment(BASE, &config(INDEX_INTERVAL_BYTES));
        for read_bounds in [bounds(20), ReadBounds { contiguous: false, ..bounds(20) }] {
            let (readable, _) = read_skipping_corruption(segment.reader(), &read_bounds);
            let mut next = Offset(BASE);
            for bytes in &readable {
                let header = header(bytes);
                verify_checksum(bytes, &header).unwrap();
                let in_order = header.base_offset() >= next || !read_bounds.contiguous;
                assert!(in_order && header.next_offset() <= read_bounds.up_to, "seed {seed}");
                assert!(
                    batches.iter().any(|original| original[8..] == bytes[8..]),
                    "seed {seed}: read returned a batch that was never written"
                );
                next = header.next_offset();
            }
            let result = segment.reader().offset_for_timestamp(Timestamp(1010), Offset(0), &read_bounds);
            assert!(!matches!(result, Ok(Some(found)) if found.timestamp < Timestamp(1010)));
        }
        segment.recover(&RecoveryOptions::sealed(Offset(BASE + 60)), &mut ()).unwrap();
        let recovery = segment.recover(&RecoveryOptions::active(), &mut ()).unwrap();
        segment.truncate_bytes(recovery.valid_bytes).unwrap();
        let after = segment.recover(&RecoveryOptions::active(), &mut ()).unwrap();
        assert_eq!((after.valid_bytes, after.invalid_tail), (recovery.valid_bytes, None), "seed {seed}");
    }
}
