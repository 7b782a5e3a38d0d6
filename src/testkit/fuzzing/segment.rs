//! Fuzzes segment recovery with an arbitrary `.log` file.

use std::path::Path;
use std::sync::Arc;

use crate::error::{Corruption, Error};
use crate::record::{BatchHeader, verify_checksum};
use crate::segment::{ReadBounds, RecoveryOptions, Segment, SegmentConfig, SegmentReader};
use crate::storage::{MemoryStorage, Storage};
use crate::types::{Offset, Timestamp};

const LOG_PATH: &str = "/00000000000000000000.log";

/// Recovers and reads `data` as a sealed segment, and then as an active one.
///
/// Recovery must terminate, keep only valid batches and be idempotent. Reads must return only batches with a valid
/// checksum, in order.
///
/// The first byte holds options and the remaining input is the file. Bit 0 requires contiguous offsets, bits 1 to 6 set
/// the next segment's base offset, and bit 7 corrects the checksums so that later checks are reached.
pub fn segment_recovery(data: &[u8]) {
    let Some((flags, bytes)) = data.split_first() else { return };
    let mut bytes = bytes.to_vec();
    if flags & 0x80 != 0 {
        fix_checksums(&mut bytes);
    }
    let memory = MemoryStorage::new(1);
    memory.set_contents(LOG_PATH, &bytes).expect("no storage faults are injected");
    let storage = memory.shared();
    let contiguous = flags & 1 != 0;
    let end = Offset(u64::from((flags >> 1) & 0x3f) * 4 + 1);

    let sealed = RecoveryOptions { contiguous, ..RecoveryOptions::sealed(end) };
    let mut segment = load(&storage, &bytes);
    let recovery = segment.recover(&sealed, &mut ()).expect("no storage faults are injected");
    assert!(recovery.corrupt_ranges.is_sorted_by_key(|range| range.position));
    check_reads(
        segment.reader(),
        &ReadBounds { up_to: end, next_base_offset: Some(end), contiguous, ..ReadBounds::default() },
    );

    let active = RecoveryOptions { contiguous, ..RecoveryOptions::active() };
    let mut segment = load(&storage, &bytes);
    let recovery = segment.recover(&active, &mut ()).expect("no storage faults are injected");
    assert!(recovery.valid_bytes <= bytes.len() as u64);
    segment.truncate_bytes(recovery.valid_bytes).expect("no storage faults are injected");
    let second = segment.recover(&active, &mut ()).expect("no storage faults are injected");
    assert_eq!(second.valid_bytes, recovery.valid_bytes);
    assert_eq!(second.invalid_tail, None);
    assert_eq!(second.batches, recovery.batches);
    assert_eq!(second.next_offset, recovery.next_offset);
    check_reads(segment.reader(), &ReadBounds { contiguous, ..ReadBounds::default() });
}

fn load(storage: &Arc<dyn Storage>, bytes: &[u8]) -> Segment {
    let config =
        SegmentConfig { index_interval_bytes: 100, max_decompressed_bytes: 1 << 16, ..SegmentConfig::default() };
    Segment::load(storage, Path::new("/"), Offset(0), bytes.len() as u64, &config)
        .expect("no storage faults are injected")
}

/// Corrects the checksum of each batch, up to the first invalid header.
fn fix_checksums(bytes: &mut [u8]) {
    let mut position = 0;
    while let Some(rest) = bytes.get_mut(position..) {
        let Ok(header) = BatchHeader::parse(rest) else { return };
        let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
        let Some(batch) = rest.get_mut(..size) else { return };
        if let Err(Corruption::Checksum { computed, .. }) = verify_checksum(batch, &header) {
            batch[17..21].copy_from_slice(&computed.to_be_bytes());
        }
        position += size;
    }
}

/// Reads the segment from its start, skipping corrupt ranges, and checks the returned batches.
fn check_reads(reader: &SegmentReader, bounds: &ReadBounds<'_>) {
    let mut next = Offset(0);
    for _ in 0..1000 {
        if next >= bounds.up_to {
            return;
        }
        match reader.read(next, 300, bounds) {
            Ok(fetched) => {
                for batch in &fetched.batches {
                    verify_checksum(batch.bytes(), batch.header())
                        .expect("a returned batch should have a valid checksum");
                    assert!(batch.header().next_offset() <= bounds.up_to);
                    assert_eq!(batch.records().count(), batch.header().record_count() as usize);
                }
                if fetched.batches.is_empty() {
                    break;
                }
                assert!(fetched.next_offset > next);
                next = fetched.next_offset;
            }
            Err(Error::Corrupt { offsets, .. }) => {
                assert!(offsets.start == next && offsets.end > next);
                next = offsets.end;
            }
            Err(_) => break,
        }
    }
    // These lookups may fail on a corrupt segment, but they must not panic.
    let _ = reader.offset_for_timestamp(Timestamp(1), Offset(0), bounds);
    let _ = reader.largest_timestamp();
}
