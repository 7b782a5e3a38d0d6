//! Finds where the log ends after a crash.
//!
//! The log ends at its first invalid batch that the crash explains. Recovery cuts the rest, and the verifier and the
//! read-only tools ignore it.
//!
//! A power loss or a failed sync can lose any unsynced write, even if a later write survives. It thus explains any
//! damage from the offset `ExpectedLog::holes_possible_from` on. A sealed segment with such damage is *torn*.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::expected_log::{CrashDamage, ExpectedLog};
use crate::error::{Corruption, Error, Result};
use crate::segment::{FileScan, IndexSource, IndexedPrefix, ReadBounds, Region, SegmentFileName};
use crate::storage::{Storage, StorageFile};
use crate::types::{LeaderEpoch, Offset};

/// Returns the base offset of the first sealed segment that has lost unsynced writes. That segment is the last one of
/// the log. Reads only the sealed segments that can have lost some.
///
/// `files` holds the base offset and size of each segment, in ascending order. `synced_prefix` is the start of a
/// segment that is known to be intact, and is not read.
pub(crate) fn find_torn_segment(
    storage: &dyn Storage,
    directory: &Path,
    files: &[(Offset, u64)],
    expected: &ExpectedLog,
    leader_epochs: &[(LeaderEpoch, Offset)],
    synced_prefix: Option<&IndexedPrefix>,
) -> Result<Option<Offset>> {
    for (&(base, _), &(next_base, _)) in files.iter().zip(files.iter().skip(1)) {
        if next_base <= expected.holes_possible_from {
            continue;
        }
        let path = SegmentFileName::log(base).path_in(directory);
        let read_error = |error| Error::io("read", &path, error);
        let file = match storage.open_read_only(&path) {
            // Retention or compaction has removed the segment.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            result => result.map_err(read_error)?,
        };
        let index = IndexSource::NextTo(storage, &path);
        let prefix = synced_prefix.filter(|prefix| prefix.base_offset == base);
        if is_torn(&*file, index, base..next_base, expected, leader_epochs, prefix).map_err(read_error)? {
            return Ok(Some(base));
        }
    }
    Ok(None)
}

/// Returns whether the sealed segment that should hold `offsets` has damage that the crash explains.
fn is_torn(
    file: &dyn StorageFile,
    index: IndexSource<'_>,
    offsets: Range<Offset>,
    expected: &ExpectedLog,
    leader_epochs: &[(LeaderEpoch, Offset)],
    synced_prefix: Option<&IndexedPrefix>,
) -> io::Result<bool> {
    let bounds = ReadBounds {
        next_base_offset: Some(offsets.end),
        contiguous: !expected.has_had_gaps,
        leader_epochs: Some(leader_epochs),
        ..ReadBounds::default()
    };
    let mut scan = FileScan::new(file, offsets.start, &bounds)?;
    scan.set_index_source(index);
    if let Some(prefix) = synced_prefix {
        prefix.skip(&mut scan);
    }
    let mut valid_end = scan.next_offset();
    let mut corrupt_tail = None;
    while let Some((bytes, region)) = scan.next_region()? {
        match region {
            Region::Batch(header, _) => valid_end = header.next_offset(),
            // The crash has only undone the removal of the preallocated zeros.
            Region::Zeros if valid_end == offsets.end => {}
            // A failed read is no evidence of a lost write.
            Region::Corrupt { reason: Corruption::Unreadable, resume_offset } => {
                valid_end = resume_offset.unwrap_or(offsets.end);
            }
            _ if valid_end >= expected.holes_possible_from => return Ok(true),
            Region::Corrupt { resume_offset: None, .. } => corrupt_tail = Some(bytes.start),
            _ => {}
        }
    }
    let ends_early = valid_end < offsets.end && !expected.allows_gap_after(offsets.start);
    if !ends_early {
        return Ok(false);
    }
    match corrupt_tail {
        // The corrupt batch was synced, so the crash does not explain it. But it ends at the synced offset at the
        // latest, so unsynced batches must have followed it in this segment. If nothing follows it, those are lost.
        Some(position) if valid_end.max(expected.log_start) < expected.synced_end => {
            scan.is_last_batch(position, valid_end)
        }
        _ => Ok(valid_end >= expected.holes_possible_from),
    }
}

/// Returns whether the log ends at the invalid batch at which `scan` has stopped in the last segment. Otherwise that
/// batch is corrupt. Another process may be appending.
pub(crate) fn is_end_of_log(scan: &mut FileScan<'_>, expected: &ExpectedLog) -> io::Result<bool> {
    // The log is synced up to its start offset, so the batches that follow still count.
    if scan.next_offset() < expected.log_start {
        return Ok(false);
    }
    match expected.crash_damage_at(scan.next_offset()) {
        CrashDamage::None => Ok(false),
        CrashDamage::LastWrite => Ok(was_being_written(scan)? || scan.is_failed_write()?),
        CrashDamage::Any => Ok(scan.peek()?.err() != Some(Corruption::Unreadable)),
    }
}

fn was_being_written(scan: &mut FileScan<'_>) -> io::Result<bool> {
    // Try twice, because a running writer can change the bytes between two reads: once when it starts to write the
    // batch, and once when it completes the batch.
    for _ in 0..2 {
        if scan.is_interrupted_write()? {
            return Ok(true);
        }
        scan.discard_buffer();
        if scan.peek()?.is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}
