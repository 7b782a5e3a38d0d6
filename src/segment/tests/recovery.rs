//! Tests segment recovery, preallocation, truncation, failed writes and deletion.

use std::sync::Arc;

use super::support::{SegmentDir, all_backends, append, batch, config, header, memory_dir, read_all, root_dir};
use crate::error::{Corruption, Error};
use crate::record::BatchHeader;
use crate::segment::{AbortedTransaction, ReadBounds, RecoveryChecks, RecoveryMode, RecoveryOptions, Segment};
use crate::storage::{Fault, MemoryStorage};
use crate::types::{Offset, ProducerId, Timestamp};

const BATCH_BYTES: usize = 100;

/// Returns `count` batches, each with two records and 100 bytes.
fn make_batches(count: u64) -> Vec<Vec<u8>> {
    (0..count).map(|i| batch(i * 2, 2, BATCH_BYTES, 1000 + i as i64)).collect()
}

fn append_all(segment: &mut Segment, batches: &[Vec<u8>]) {
    for bytes in batches {
        append(segment, bytes);
    }
}

fn load_from_bytes(dir: &SegmentDir, bytes: &[u8]) -> Segment {
    dir.write_file(0, "log", bytes);
    dir.load_segment(0, &config(250))
}

/// Records each batch, rejects the one at byte `reject_at`, and reports an aborted transaction for every second batch.
#[derive(Default)]
struct RecordingChecks {
    /// The byte position, base offset and size of each accepted batch.
    seen: Vec<(u64, Offset, usize)>,
    reject_at: Option<u64>,
}

impl RecoveryChecks for RecordingChecks {
    fn check_batch(
        &mut self,
        position: u64,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<Option<AbortedTransaction>, Corruption> {
        if self.reject_at == Some(position) {
            return Err(Corruption::Epoch { found: 1, expected: None });
        }
        assert_eq!(BatchHeader::parse(bytes).as_ref(), Ok(header));
        self.seen.push((position, header.base_offset(), bytes.len()));
        Ok((header.base_offset().0 % 4 == 2).then(|| aborted(header.base_offset().0)))
    }
}

/// Returns an aborted transaction that starts at `offset` and has its marker at `offset + 1`.
fn aborted(offset: u64) -> AbortedTransaction {
    AbortedTransaction {
        producer_id: ProducerId(9),
        first_offset: Offset(offset),
        last_offset: Offset(offset + 1),
        last_stable_offset: Offset(offset + 2),
    }
}

#[test]
fn recovery_visits_every_batch_and_rebuilds_indexes() {
    for dir in all_backends() {
        let batches = make_batches(6);
        dir.write_file(0, "index", &[1; 16]);
        dir.write_file(0, "txnindex", &[9; 50]);
        let mut segment = load_from_bytes(&dir, &batches.concat());
        let mut checks = RecordingChecks::default();
        let recovery = segment.recover(&RecoveryOptions::active(), &mut checks).unwrap();
        assert_eq!((recovery.valid_bytes, recovery.batches, recovery.invalid_tail), (600, 6, None), "{}", dir.name);
        assert_eq!((recovery.next_offset, recovery.max_timestamp), (Some(Offset(12)), Some(Timestamp(1005))));
        assert_eq!(checks.seen, (0..6).map(|i| (i * 100, Offset(i * 2), 100)).collect::<Vec<_>>());
        assert_eq!(*segment.reader().aborted_transactions().unwrap(), [aborted(2), aborted(6), aborted(10)]);
        assert_eq!(dir.read_file(0, "txnindex").unwrap().len(), 3 * 34);
        assert_eq!(dir.read_file(0, "index").unwrap(), [0, 0, 0, 7, 0, 0, 1, 44]);
        assert_eq!(dir.read_file(0, "timeindex").unwrap().len(), 2 * 12);
    }
}

#[test]
fn active_recovery_stops_at_first_invalid_batch() {
    let dir = memory_dir();
    let batches = make_batches(6);
    let mut bytes = batches.concat();
    bytes[290] ^= 1;
    let recovery = load_from_bytes(&dir, &bytes).recover(&RecoveryOptions::active(), &mut ()).unwrap();
    assert_eq!((recovery.valid_bytes, recovery.next_offset), (200, Some(Offset(4))));
    let tail = recovery.invalid_tail.unwrap();
    assert!(matches!(tail.reason, Corruption::Checksum { .. }));
    assert_eq!(
        (tail.position, tail.all_zeros, tail.cause == crate::segment::TailCause::InterruptedWrite, tail.legacy_magic),
        (200, false, false, None)
    );
    assert_eq!(recovery.corrupt_ranges, []);
    assert_eq!(dir.read_file(0, "log").unwrap(), bytes, "recovery should not modify the log");

    let mut checks = RecordingChecks { reject_at: Some(300), ..RecordingChecks::default() };
    let recovery = load_from_bytes(&dir, &batches.concat()).recover(&RecoveryOptions::active(), &mut checks).unwrap();
    assert_eq!((recovery.valid_bytes, checks.seen.len()), (300, 3));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn recovery_distinguishes_zero_tail_from_corruption() {
    for dir in all_backends() {
        let mut bytes = make_batches(3).concat();
        bytes.resize(5_000_000, 0);
        let mut segment = load_from_bytes(&dir, &bytes);
        let recovery = segment.recover(&RecoveryOptions::active(), &mut ()).unwrap();
        let tail = recovery.invalid_tail.unwrap();
        assert_eq!(
            (recovery.valid_bytes, tail.all_zeros, tail.cause == crate::segment::TailCause::InterruptedWrite),
            (300, true, true),
            "{}",
            dir.name
        );
        segment.truncate_bytes(300).unwrap();
        assert_eq!(dir.read_file(0, "log").unwrap().len(), 300);
        *bytes.last_mut().unwrap() = 1;
        let recovery = load_from_bytes(&dir, &bytes).recover(&RecoveryOptions::active(), &mut ()).unwrap();
        assert!(!recovery.invalid_tail.unwrap().all_zeros);
    }
}

#[test]
fn sealed_recovery_keeps_batches_after_corruption() {
    let dir = memory_dir();
    let batches = make_batches(12);
    let mut bytes = batches.concat();
    bytes[150] ^= 1;
    bytes[508] = 0x7f;
    bytes.truncate(1150);
    let options = RecoveryOptions { contiguous: true, ..RecoveryOptions::sealed(Offset(24)) };
    let mut segment = load_from_bytes(&dir, &bytes);
    let recovery = segment.recover(&options, &mut ()).unwrap();
    let corrupt_ranges: Vec<_> = recovery
        .corrupt_ranges
        .iter()
        .map(|range| (range.position, range.offsets.start.0..range.offsets.end.0))
        .collect();
    assert_eq!(corrupt_ranges, [(100, 2..4), (500, 10..12), (1100, 22..24)]);
    assert_eq!((recovery.batches, recovery.next_offset, recovery.invalid_tail), (9, Some(Offset(22)), None));
    assert_eq!(segment.offset_index().unwrap().lookup(Offset(20)).position, 900);
    bytes.truncate(1100);
    let recovery = load_from_bytes(&dir, &bytes).recover(&options, &mut ()).unwrap();
    assert_eq!(
        recovery.corrupt_ranges.last().unwrap().offsets,
        Offset(22)..Offset(24),
        "the missing tail should be reported"
    );
}

#[test]
fn offset_gap_is_corruption_only_if_contiguous() {
    let dir = memory_dir();
    let batches = make_batches(6);
    let bytes = [&batches[..2], &batches[3..]].concat().concat();
    let recovery = load_from_bytes(&dir, &bytes).recover(&RecoveryOptions::active(), &mut ()).unwrap();
    assert_eq!((recovery.batches, recovery.invalid_tail), (5, None));
    let contiguous = RecoveryOptions { contiguous: true, ..RecoveryOptions::active() };
    let recovery = load_from_bytes(&dir, &bytes).recover(&contiguous, &mut ()).unwrap();
    assert_eq!(
        recovery.invalid_tail.unwrap().reason,
        Corruption::UnexpectedBaseOffset { found: 6, expected: Offset(4) }
    );
    let out_of_order = [&batches[..3], &batches[1..2]].concat().concat();
    let recovery = load_from_bytes(&dir, &out_of_order).recover(&RecoveryOptions::active(), &mut ()).unwrap();
    assert_eq!(recovery.invalid_tail.unwrap().position, 300);
}

#[test]
fn legacy_message_is_reported() {
    let dir = memory_dir();
    // magic 0, attributes 0, null key, value "hello", with its CRC-32
    let mut message = vec![0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 5];
    message.extend(b"hello");
    let crc = crc32(&message);
    let framed = [&2_u64.to_be_bytes()[..], &(message.len() as u32 + 4).to_be_bytes(), &crc.to_be_bytes(), &message];
    let bytes = [make_batches(1).concat(), framed.concat()].concat();
    let mut segment = load_from_bytes(&dir, &bytes);
    let result = segment.reader().read(Offset(2), 100, &ReadBounds::default());
    assert!(matches!(result, Err(Error::LegacyFormat { position: 100, magic: 0, .. })), "{result:?}");
    let recovery = segment.recover(&RecoveryOptions::active(), &mut ()).unwrap();
    assert_eq!(recovery.invalid_tail.unwrap().legacy_magic, Some(0));
}

/// Computes CRC-32 (IEEE) bit by bit.
fn crc32(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0_u32, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| if crc & 1 == 1 { crc >> 1 ^ 0xedb8_8320 } else { crc >> 1 })
    })
}

/// Preallocated space does not count as data, even after a failed write into it.
#[test]
fn preallocated_space_is_used_and_trimmed() {
    let storage = MemoryStorage::new(5);
    let dir = root_dir(&storage);
    let mut segment = dir.create_segment(0, &config(250));
    assert!(segment.preallocate(256, 512).unwrap());
    assert_eq!(dir.read_file(0, "log").unwrap(), [0; 512]);
    assert!(!segment.preallocate(256, 512).unwrap());
    let batches = make_batches(12);
    append(&mut segment, &batches[0]);
    assert_eq!((segment.size(), dir.read_file(0, "log").unwrap().len()), (100, 512));

    for size in [0, 50, 99] {
        storage.fail_at(storage.operation_count(), Fault::ShortWrite(size));
        assert!(matches!(segment.append_unchecked(&batches[1], &[header(&batches[1])]), Err(Error::Io { .. })));
        let bytes = dir.read_file(0, "log").unwrap();
        assert_eq!(bytes[..100], batches[0]);
        let zeros = if size == 0 { 412 } else { 0 };
        assert_eq!(bytes[100..], vec![0; zeros], "only a partial write should cost the preallocated space");
        segment.preallocate(256, 412).unwrap();
    }
    for bytes in &batches[1..4] {
        append(&mut segment, bytes);
    }
    assert!(segment.preallocate(256, 512).unwrap());
    assert_eq!(dir.read_file(0, "log").unwrap().len(), 400 + 512);
    assert!(segment.trim_preallocation().unwrap() && !segment.trim_preallocation().unwrap());
    assert_eq!(dir.read_file(0, "log").unwrap(), batches[..4].concat());
    for bytes in &batches[4..] {
        append(&mut segment, bytes);
    }
    assert_eq!(read_all(segment.reader(), Offset(0), 300, &ReadBounds::default()).unwrap(), batches);
}

#[test]
fn failed_write_rolls_back_or_poisons() {
    let storage = MemoryStorage::new(6);
    let dir = root_dir(&storage);
    let mut segment = dir.create_segment(0, &config(0));
    let batches = make_batches(4);
    append(&mut segment, &batches[0]);
    for fault in [Fault::NoSpace, Fault::Io, Fault::ShortWrite(70)] {
        storage.fail_at(storage.operation_count(), fault);
        assert!(matches!(
            segment.append_unchecked(&batches[1], &[header(&batches[1])]),
            Err(Error::Io { operation: "write", .. })
        ));
        assert_eq!(dir.read_file(0, "log").unwrap(), batches[0]);
        assert_eq!((segment.size(), segment.offset_index().unwrap().len()), (100, 0));
    }
    append(&mut segment, &batches[1]);
    storage.fail_from(storage.operation_count(), Fault::Io);
    assert!(matches!(segment.append_unchecked(&batches[2], &[header(&batches[2])]), Err(Error::Poisoned { .. })));
    storage.clear_faults();
    assert_eq!(read_all(segment.reader(), Offset(0), 300, &ReadBounds::default()).unwrap(), batches[..2]);
}

#[test]
fn truncate_removes_containing_and_later_batches() {
    for dir in all_backends() {
        let mut segment = dir.create_segment(0, &config(0));
        let batches = make_batches(10);
        append_all(&mut segment, &batches);
        for offset in [2, 8, 14] {
            segment.append_aborted_transaction(aborted(offset)).unwrap();
        }
        let old_reader = Arc::clone(segment.reader());
        segment.truncate(Offset(20), &ReadBounds::default()).unwrap();
        assert_eq!(segment.size(), 1000);
        segment.truncate(Offset(11), &ReadBounds::default()).unwrap();
        assert_eq!((segment.size(), old_reader.size()), (500, 1000), "{}", dir.name);
        assert!(!Arc::ptr_eq(&old_reader, segment.reader()));
        assert_eq!(*segment.reader().aborted_transactions().unwrap(), [aborted(2), aborted(8)]);
        assert_eq!(segment.offset_index().unwrap().last().unwrap().offset, Offset(9));
        assert_eq!(segment.time_index().unwrap().last().unwrap().offset, Offset(9));
        let replacement = batch(10, 4, 150, 5000);
        append(&mut segment, &replacement);
        let read = read_all(segment.reader(), Offset(0), 300, &ReadBounds::default()).unwrap();
        assert_eq!(read, [&batches[..5], &[replacement]].concat());
        segment.append_aborted_transaction(aborted(12)).unwrap();
        assert_eq!(dir.read_file(0, "txnindex").unwrap().len(), 3 * 34);
        segment.truncate(Offset(0), &ReadBounds::default()).unwrap();
        assert_eq!((segment.size(), dir.read_file(0, "log").unwrap().len()), (0, 0));
        assert_eq!((segment.offset_index().unwrap().len(), segment.time_index().unwrap().len()), (0, 0));
    }
}

/// The files are renamed immediately and stay readable until the last reader is dropped.
#[test]
fn deleted_segment_is_removed_after_last_reader() {
    for dir in all_backends() {
        let mut segment = dir.create_segment(0, &config(0));
        let batches = make_batches(5);
        append_all(&mut segment, &batches);
        segment.append_aborted_transaction(aborted(2)).unwrap();
        segment.seal().unwrap();
        let reader = Arc::clone(segment.reader());
        reader.mark_deleted(17, crate::segment::Deletion::Recorded).unwrap();
        let names = || dir.storage.list(&dir.directory).unwrap().into_iter().map(|e| e.name).collect::<Vec<_>>();
        let base = "0".repeat(20);
        let deleted_names = ["index", "log", "timeindex", "txnindex"].map(|e| format!("{base}.{e}.17.deleted"));
        assert_eq!(names(), deleted_names, "{}", dir.name);
        assert!(reader.path().ends_with(&deleted_names[1]));
        drop(segment);
        assert_eq!(read_all(&reader, Offset(0), 250, &ReadBounds::default()).unwrap(), batches);
        drop(reader);
        assert_eq!(names(), [""; 0], "{}", dir.name);
    }
}

/// After a failed sync, the data becomes durable only if it is written again.
#[test]
fn rewritten_bytes_are_covered_by_the_next_sync() {
    let storage = MemoryStorage::new(8);
    let dir = root_dir(&storage);
    let mut segment = dir.create_segment(0, &config(250));
    dir.storage.sync_directory(&dir.directory).unwrap();
    let batches = make_batches(30);
    append_all(&mut segment, &batches[..10]);
    segment.sync().unwrap();
    append_all(&mut segment, &batches[10..]);
    storage.fail_at(storage.operation_count(), Fault::SyncFailure);
    let Err(Error::FlushIncomplete { cause }) = segment.sync() else { panic!("the sync should be incomplete") };
    assert!(matches!(*cause, Error::Io { operation: "sync", .. }));
    let mut segment = Segment::reopen_for_recovery(segment.reader()).unwrap();
    segment.rewrite(1000).unwrap();
    segment.sync().unwrap();
    assert_eq!(storage.crash(1).contents("/00000000000000000000.log").unwrap(), batches.concat());
}

/// Readers see only complete, published batches.
#[test]
fn reads_run_concurrently_with_appends() {
    for dir in all_backends() {
        let mut segment = dir.create_segment(0, &config(500));
        let reader = Arc::clone(segment.reader());
        let batches = make_batches(400);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let mut next = Offset(0);
                    while next < Offset(800) {
                        let bounds = ReadBounds { contiguous: true, ..ReadBounds::default() };
                        let fetched = reader.read(next, 1000, &bounds).unwrap();
                        for batch in &fetched.batches {
                            assert_eq!(batch.bytes(), batches[batch.header().base_offset().0 as usize / 2]);
                        }
                        next = fetched.next_offset;
                    }
                });
            }
            for (i, bytes) in batches.iter().enumerate() {
                append(&mut segment, bytes);
                if i % 100 == 50 {
                    segment.release_index_memory();
                }
            }
        });
    }
}

#[test]
fn recovery_mode_determines_valid_bytes() {
    let dir = memory_dir();
    let mut bytes = make_batches(3).concat();
    bytes[120] ^= 4;
    for (mode, valid) in [(RecoveryMode::Active, 100), (RecoveryMode::Sealed, 300)] {
        let options = RecoveryOptions { mode, ..RecoveryOptions::active() };
        assert_eq!(load_from_bytes(&dir, &bytes).recover(&options, &mut ()).unwrap().valid_bytes, valid);
    }
}

#[test]
fn rejected_txn_index_entry_is_not_written() {
    let dir = memory_dir();
    let mut segment = dir.create_segment(0, &config(250));
    segment.append_aborted_transaction(aborted(2)).unwrap();
    let ends_before_start = AbortedTransaction { first_offset: Offset(9), ..aborted(4) };
    assert!(segment.append_aborted_transaction(ends_before_start).is_err());
    assert_eq!(*dir.load_segment(0, &config(250)).reader().aborted_transactions().unwrap(), [aborted(2)]);
}

/// A reader copies the entries of the transaction index while the writer replaces the index. The index is large so that
/// the copy is still in progress at that point.
#[test]
fn concurrent_reader_does_not_restore_replaced_txn_index() {
    let segment = memory_dir().create_segment(0, &config(250));
    let reader = segment.reader();
    let index = reader.txn_index().unwrap();
    assert!((0..100_000).all(|i| index.push(aborted(i * 2))));
    let idle_references = Arc::strong_count(&index);
    std::thread::scope(|scope| {
        let copying = scope.spawn(|| reader.aborted_transactions().unwrap());
        while Arc::strong_count(&index) == idle_references && !copying.is_finished() {
            std::hint::spin_loop();
        }
        reader.txn_cache.replace(Arc::new(index.truncated(Offset(2))));
    });
    assert_eq!(reader.aborted_transactions().unwrap().len(), 1);
}
