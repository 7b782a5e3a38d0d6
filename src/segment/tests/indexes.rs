//! Tests the segment indexes: entry placement, lookups and file formats.

use proptest::prelude::*;

use super::support::{all_backends, append, batch, config, header, memory_dir, read_all, root_dir};
use crate::segment::validator::BatchValidator;
use crate::segment::{
    AbortedTransaction, IndexEntry, OffsetIndex, ReadBounds, RecoveryOptions, SegmentReader, TimeIndex, TimeIndexEntry,
    TxnIndex,
};
use crate::storage::{MemoryStorage, OperationKind};
use crate::types::{Offset, ProducerId, Timestamp};

const T0: i64 = 1_700_000_000_000;

fn entry(offset: u64, position: u64) -> IndexEntry {
    IndexEntry { offset: Offset(offset), position }
}

fn time_entry(timestamp: i64, offset: u64) -> TimeIndexEntry {
    TimeIndexEntry { timestamp: Timestamp(timestamp), offset: Offset(offset) }
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|i| u8::from_str_radix(&text[i..i + 2], 16).unwrap()).collect()
}

/// With a 300-byte interval and 180-byte batches, every second batch is indexed.
#[test]
fn adds_entry_when_interval_is_exceeded() {
    for dir in all_backends() {
        let mut segment = dir.create_segment(0, &config(300));
        for i in 0..5 {
            let bytes = batch(i * 10, 10, 180, T0);
            assert_eq!(bytes.len(), 180);
            append(&mut segment, &bytes);
        }
        let index = segment.offset_index().unwrap();
        assert_eq!(index.entries(), [entry(29, 360), entry(49, 720)], "{}", dir.name);
        assert_eq!(index.lookup(Offset(35)), entry(29, 360));
        assert_eq!(index.lookup(Offset(28)), entry(0, 0));
        let fetched = segment.reader().read(Offset(35), 1, &ReadBounds::default()).unwrap();
        assert_eq!(fetched.batches.iter().next().unwrap().header().base_offset(), Offset(30));
        assert_eq!(segment.reader().position_of(Offset(35), &ReadBounds::default()).unwrap(), Some(540));
        assert_eq!(segment.reader().position_of(Offset(50), &ReadBounds::default()).unwrap(), None);
    }
}

/// Indexing each batch separately gives the same entries as recovery.
#[test]
fn multi_batch_append_indexes_each_batch() {
    let dir = memory_dir();
    let mut segment = dir.create_segment(0, &config(0));
    let batches: Vec<_> = (0..3).map(|i| batch(i * 2, 2, 100, T0)).collect();
    let headers: Vec<_> = batches.iter().map(|bytes| header(bytes)).collect();
    segment.append_unchecked(&batches.concat(), &headers).unwrap();
    assert_eq!(segment.offset_index().unwrap().entries(), [entry(3, 100), entry(5, 200)]);
}

/// The golden bytes in this file were written by Kafka's index classes.
#[test]
fn golden_offset_index() {
    let bytes = unhex("00000003000000000000000a000010680000001300002102");
    let mut index = OffsetIndex::from_bytes(Offset(1000), &bytes).unwrap();
    assert_eq!(index.entries(), [entry(1003, 0), entry(1010, 4200), entry(1019, 8450)]);
    assert_eq!(index.to_bytes(), bytes);
    let lookups = [(1000, (1000, 0)), (1009, (1003, 0)), (1010, (1010, 4200)), (2000, (1019, 8450))];
    for (offset, (entry_offset, position)) in lookups {
        assert_eq!(index.lookup(Offset(offset)), entry(entry_offset, position));
    }
    index.truncate(Offset(1010));
    assert_eq!(index.entries(), [entry(1003, 0)]);
    let preallocated = [bytes, vec![0; 40]].concat();
    assert!(OffsetIndex::from_bytes(Offset(1000), &preallocated).is_err(), "zero padding should be rejected");
    assert!(OffsetIndex::from_bytes(Offset(1000), &[0; 7]).is_err());
}

#[test]
fn golden_time_index() {
    let mut index = TimeIndex::new(Offset(1000));
    assert!(index.append(time_entry(T0 + 5, 1010)).is_ok());
    assert!(index.append(time_entry(T0 + 5, 1015)).is_err());
    assert!(index.append(time_entry(T0 + 99, 1019)).is_ok());
    let bytes = unhex("0000018bcfe568050000000a0000018bcfe5686300000013");
    assert_eq!(index.to_bytes(), bytes);
    assert_eq!(TimeIndex::from_bytes(Offset(1000), &bytes).unwrap().entries(), index.entries());
    assert_eq!(index.lookup(Timestamp(T0)), None);
    assert_eq!(index.lookup(Timestamp(T0 + 5)), Some(time_entry(T0 + 5, 1010)));
    assert_eq!(index.lookup(Timestamp(T0 + 98)), Some(time_entry(T0 + 5, 1010)));
    index.truncate(Offset(1019));
    assert_eq!(index.last(), Some(time_entry(T0 + 5, 1010)));
    assert!(TimeIndex::from_bytes(Offset(1000), &[bytes, vec![0; 12]].concat()).is_err());
}

/// Both fields must increase, except that the time index may repeat an offset. This applies to appending and to
/// parsing.
#[test]
fn rejects_out_of_order_entries() {
    let mut offset_index = OffsetIndex::new(Offset(1000));
    assert!(offset_index.append(entry(1003, 100)).is_ok());
    for invalid in [entry(1003, 200), entry(1002, 200), entry(1004, 100), entry(1004, 99), entry(999, 200)] {
        assert!(offset_index.append(invalid).is_err(), "{invalid:?}");
    }
    for invalid in ["0000000300000064", "0000000200000065", "0000000400000063", "fffffff000000065"] {
        let bytes = [offset_index.to_bytes(), unhex(invalid)].concat();
        assert!(OffsetIndex::from_bytes(Offset(1000), &bytes).is_err(), "{invalid}");
    }
    let mut time_index = TimeIndex::new(Offset(1000));
    assert!(time_index.append(time_entry(-1, 1003)).is_err());
    assert!(time_index.append(time_entry(5, 1003)).is_ok());
    for invalid in [time_entry(5, 1004), time_entry(4, 1004), time_entry(6, 1002), time_entry(6, 999)] {
        assert!(time_index.append(invalid).is_err(), "{invalid:?}");
    }
    assert!(time_index.append(time_entry(6, 1003)).is_ok(), "the time index should allow a repeated offset");
    for invalid in ["000000000000000600000004", "000000000000000700000002", "ffffffffffffffff00000004"] {
        let bytes = [time_index.to_bytes(), unhex(invalid)].concat();
        assert!(TimeIndex::from_bytes(Offset(1000), &bytes).is_err(), "{invalid}");
    }
}

#[test]
fn golden_transaction_index() {
    let aborted = |producer, first, last, stable| AbortedTransaction {
        producer_id: ProducerId(producer),
        first_offset: Offset(first),
        last_offset: Offset(last),
        last_stable_offset: Offset(stable),
    };
    let entries = [aborted(1000, 1001, 1012, 1013), aborted(1001, 1005, 1015, 1016)];
    let bytes = unhex(
        "000000000000000003e800000000000003e900000000000003f400000000000003f5\
                     000000000000000003e900000000000003ed00000000000003f700000000000003f8",
    );
    let index = TxnIndex::from_bytes(Offset(1000), &bytes).unwrap();
    assert_eq!(index.entries(), entries);
    assert_eq!(index.to_bytes(), bytes);
    assert!(!index.push(entries[1]));
    assert!(index.entries_from(Offset(1013)).eq([entries[1]]));
    assert_eq!(index.truncated(Offset(1015)).entries(), [entries[0]]);
    assert!(TxnIndex::from_bytes(Offset(1000), &[0, 1]).is_err());
    assert!(TxnIndex::from_bytes(Offset(1000), &[vec![0, 1], vec![0; 32]].concat()).is_err(), "version 1");

    let dir = memory_dir();
    let mut segment = dir.create_segment(1000, &config(4096));
    assert_eq!(*segment.reader().aborted_transactions().unwrap(), []);
    segment.append_aborted_transaction(entries[0]).unwrap();
    assert_eq!(*segment.reader().aborted_transactions().unwrap(), [entries[0]]);
    segment.append_aborted_transaction(entries[1]).unwrap();
    assert!(segment.append_aborted_transaction(entries[1]).is_err());
    assert_eq!(*segment.reader().aborted_transactions().unwrap(), entries);
    assert_eq!(dir.read_file(1000, "txnindex").unwrap(), bytes);
    assert_eq!(*dir.load_segment(1000, &config(4096)).reader().aborted_transactions().unwrap(), entries);
}

#[test]
fn lookup_spans_disk_and_memory() {
    for dir in all_backends() {
        let mut segment = dir.create_segment(500, &config(0));
        for i in 0..1300_u64 {
            append(&mut segment, &batch(500 + i * 3, 1, 70, T0 + i as i64));
            if i == 600 || i == 1200 {
                segment.release_index_memory();
            }
        }
        let validator = BatchValidator::new(Offset(500));
        let index = segment.reader().offset_index(&validator).unwrap();
        let time_index = segment.reader().time_index(&validator).unwrap();
        assert_eq!(segment.offset_index().unwrap().entries(), index.entries());
        let entries = index.entries();
        let time_entries = time_index.entries();
        assert_eq!((entries.len(), time_entries.len()), (1299, 1299), "{}", dir.name);
        for offset in (490..500 + 1300 * 3 + 5).map(Offset) {
            let expected = entries.iter().rfind(|e| e.offset <= offset).copied();
            assert_eq!(index.lookup(offset), expected.unwrap_or(entry(500, 0)), "{} {offset}", dir.name);
        }
        for timestamp in T0 - 1..T0 + 1301 {
            let expected = time_entries.iter().rfind(|e| e.timestamp.0 <= timestamp).copied();
            assert_eq!(time_index.lookup(Timestamp(timestamp)), expected, "{} {timestamp}", dir.name);
        }
    }
}

/// Returns a storage with a sealed segment at offset 0, which has 3,000 batches of one record and indexes them all.
fn storage_with_large_indexes() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let mut segment = root_dir(&storage).create_segment(0, &config(0));
    for offset in 0..3000 {
        append(&mut segment, &batch(offset, 1, 70, T0 + offset as i64));
    }
    segment.seal().unwrap();
    storage
}

fn assert_finds_record(reader: &SegmentReader, offset: u64) {
    let bounds = ReadBounds::default();
    assert_eq!(reader.read(Offset(offset), 1, &bounds).unwrap().next_offset, Offset(offset + 1));
    let found = reader.offset_for_timestamp(Timestamp(T0 + offset as i64), Offset(0), &bounds).unwrap();
    assert_eq!(found.unwrap().offset, Offset(offset));
}

#[test]
fn lookups_at_the_tail_read_only_the_warm_end() {
    let storage = storage_with_large_indexes();
    let dir = root_dir(&storage);
    storage.record_history();
    let segment = dir.load_segment(0, &config(0));
    assert_eq!(segment.end_offset().unwrap(), Offset(3000));
    assert_eq!(segment.reader().largest_timestamp().unwrap(), Some(Timestamp(T0 + 2999)));
    for offset in [2999, 2400] {
        assert_finds_record(segment.reader(), offset);
    }
    for (extension, entry_bytes) in [("index", 8), ("timeindex", 12)] {
        let mut reads = storage.history();
        reads.retain(|operation| operation.kind == OperationKind::Read && operation.path == dir.path(0, extension));
        let lowest = reads.iter().map(|read| read.range.start).min().unwrap();
        assert!(2999 * entry_bytes - lowest <= 8192 + entry_bytes, "read byte {lowest} of the {extension}");
    }
}

#[test]
fn corruption_before_the_warm_end_is_repaired_by_an_older_lookup_or_an_append() {
    let storage = storage_with_large_indexes();
    for extension in ["index", "timeindex"] {
        for appends in [false, true] {
            let dir = root_dir(&storage.snapshot());
            let original = dir.read_file(0, extension).unwrap();
            let mut corrupt = original.clone();
            corrupt[4096..8192].fill(0);
            dir.write_file(0, extension, &corrupt);
            let mut segment = dir.load_segment(0, &config(0));
            assert_finds_record(segment.reader(), 2999);
            assert_eq!(dir.read_file(0, extension).unwrap(), corrupt);
            if appends {
                append(&mut segment, &batch(3000, 1, 70, T0));
            }
            assert_finds_record(segment.reader(), 600);
            assert_eq!(dir.read_file(0, extension).unwrap(), original);
        }
    }
}

proptest! {
    #![proptest_config(crate::util::counts::proptest_config())]

    /// This test also checks that both indexes round-trip through their file formats.
    #[test]
    fn lookups_match_linear_scan(steps in prop::collection::vec((1_u64..50, 1_u64..5000, 0_i64..3), 0..200)) {
        let mut offset_index = OffsetIndex::new(Offset(7));
        let mut time_index = TimeIndex::new(Offset(7));
        let mut offset = 7;
        let mut position = 0;
        let mut timestamp = 0;
        let mut offset_model = Vec::new();
        let mut time_model = Vec::new();
        for (offset_step, bytes, time_step) in steps {
            offset += offset_step;
            position += bytes;
            timestamp += time_step;
            prop_assert!(offset_index.append(entry(offset, position)).is_ok());
            prop_assert!(offset_index.append(entry(offset, position + 1)).is_err());
            offset_model.push(entry(offset, position));
            let newer = time_model.last().is_none_or(|last: &TimeIndexEntry| last.timestamp.0 < timestamp);
            prop_assert_eq!(time_index.append(time_entry(timestamp, offset)).is_ok(), newer);
            if newer {
                time_model.push(time_entry(timestamp, offset));
            }
        }
        for target in 0..offset + 3 {
            let expected = offset_model.iter().rfind(|e| e.offset.0 <= target).copied().unwrap_or(entry(7, 0));
            prop_assert_eq!(offset_index.lookup(Offset(target)), expected);
        }
        for target in -1..timestamp + 2 {
            let expected = time_model.iter().rfind(|e| e.timestamp.0 <= target).copied();
            prop_assert_eq!(time_index.lookup(Timestamp(target)), expected);
        }
        let reparsed = OffsetIndex::from_bytes(Offset(7), &offset_index.to_bytes()).unwrap();
        prop_assert_eq!(reparsed.entries(), offset_model);
        let reparsed = TimeIndex::from_bytes(Offset(7), &time_index.to_bytes()).unwrap();
        prop_assert_eq!(reparsed.entries(), time_model);
    }

    /// After any mix of appending, reopening, releasing index memory and truncating, the index files are identical to
    /// those that recovery builds, and every offset is readable.
    #[test]
    fn sealed_indexes_match_recovered_indexes(
        steps in prop::collection::vec((0_u8..12, 1_u64..4, 70_usize..400, 0_i64..60), 1..60),
        interval in 0_u32..900,
    ) {
        let dir = memory_dir();
        let config = config(interval);
        let mut segment = dir.create_segment(40, &config);
        let mut model: Vec<Vec<u8>> = Vec::new();
        for (operation, records, size, timestamp) in steps {
            match operation {
                0 => {
                    segment.seal().unwrap();
                    segment = dir.load_segment(40, &config);
                }
                1 => segment.release_index_memory(),
                2 => segment.seal().unwrap(),
                3 if !model.is_empty() => {
                    model.truncate(model.len() * size / 400);
                    let end = model.last().map_or(Offset(40), |bytes| header(bytes).next_offset());
                    segment.truncate(end, &ReadBounds::default()).unwrap();
                }
                _ => {
                    let base = model.last().map_or(40, |bytes| header(bytes).next_offset().0);
                    let bytes = batch(base, records, size, timestamp);
                    append(&mut segment, &bytes);
                    model.push(bytes);
                }
            }
        }
        segment.seal().unwrap();
        let sealed_files = (dir.read_file(40, "index"), dir.read_file(40, "timeindex"));
        if model.is_empty() {
            return Ok(());
        }
        let bounds = ReadBounds { contiguous: true, ..ReadBounds::default() };
        prop_assert_eq!(read_all(segment.reader(), Offset(40), 700, &bounds).unwrap(), &model[..]);
        for bytes in &model {
            for offset in header(bytes).base_offset().0..header(bytes).next_offset().0 {
                let fetched = segment.reader().read(Offset(offset), 1, &bounds).unwrap();
                prop_assert_eq!(fetched.batches.iter().next().map(|b| b.bytes().to_vec()), Some(bytes.clone()));
            }
        }
        let largest = model.iter().filter_map(|bytes| header(bytes).max_timestamp()).max();
        prop_assert_eq!(segment.reader().largest_timestamp().unwrap(), largest);
        prop_assert_eq!(segment.reader().scan_largest_timestamp().unwrap(), largest);
        let mut segment = dir.load_segment(40, &config);
        segment.recover(&RecoveryOptions::active(), &mut ()).unwrap();
        prop_assert_eq!((dir.read_file(40, "index"), dir.read_file(40, "timeindex")), sealed_files);
    }
}
