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
    let ScanOutcome::ReachedEnd { valid_end, corrupt_tail } = scan_segment(&mut scan, offsets.end, expected)? else {
        return Ok(true);
    };
    let ends_early = valid_end < offsets.end && !expected.allows_gap_after(offsets.start);
    if !ends_early {
        return Ok(false);
    }
    let was_next_batch_synced = valid_end.max(expected.log_start) < expected.synced_end;
    match corrupt_tail {
        // Suppose that the log is synced up to 150, the batch at 140 is corrupt, and the next segment starts at 200.
        // The crash does not explain that batch. But the batch ends at 150 at the latest, so the unsynced offsets
        // 150..200 must have followed it. If it is the last batch in the file, the crash has lost them.
        Some(position) if was_next_batch_synced => scan.is_last_batch(position, valid_end),
        // Otherwise, the crash explains the early end only if all of the missing offsets may have been unsynced.
        _ => Ok(valid_end >= expected.holes_possible_from),
    }
}

/// The result of scanning a sealed segment.
enum ScanOutcome {
    /// The file has invalid bytes in a place where the crash explains them.
    CrashDamage,
    /// It has none, but it may still end too early.
    ReachedEnd {
        /// The offset after the last batch that is valid, or merely unreadable.
        valid_end: Offset,
        /// The byte position of a corrupt batch that no valid batch follows.
        corrupt_tail: Option<u64>,
    },
}

/// Scans the rest of a sealed segment, which should end at `next_base`.
fn scan_segment(scan: &mut FileScan<'_>, next_base: Offset, expected: &ExpectedLog) -> io::Result<ScanOutcome> {
    let mut valid_end = scan.next_offset();
    let mut corrupt_tail = None;
    while let Some((bytes, region)) = scan.next_region()? {
        match region {
            Region::Batch(header, _) => valid_end = header.next_offset(),
            // The crash has only undone the removal of the preallocated zeros.
            Region::Zeros if valid_end == next_base => {}
            // A failed read is no evidence of a lost write.
            Region::Corrupt { reason: Corruption::Unreadable, resume_offset } => {
                valid_end = resume_offset.unwrap_or(next_base);
            }
            damage => {
                if valid_end >= expected.holes_possible_from {
                    return Ok(ScanOutcome::CrashDamage);
                }
                if matches!(damage, Region::Corrupt { resume_offset: None, .. }) {
                    corrupt_tail = Some(bytes.start);
                }
            }
        }
    }
    Ok(ScanOutcome::ReachedEnd { valid_end, corrupt_tail })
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
