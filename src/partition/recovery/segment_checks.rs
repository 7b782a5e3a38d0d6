//! Compares the segments with the expected log and with the earlier findings, and updates the findings in memory.
//!
//! These checks find what a scan of the batches cannot: a sealed segment that is short or overlaps the next one, and a
//! corrupt range that has been restored. They use the *inventory*, the file that lists the segments and their sizes.

use std::cmp::Ordering;

use super::report::CorruptRange;
use super::scan::RecoveringLog;
use crate::error::{Corruption, Error, Result};
use crate::partition::metadata::inventory::{Inventory, ListState};
use crate::segment::{Decoding, ReadBounds, Segment};
use crate::types::Offset;

const READ_BYTES: usize = 1 << 20;

/// Removes the earlier findings whose data has been restored, adds the segments that the inventory shows to be
/// incomplete, and notes what must be replayed. Call this before the segments are verified.
pub(super) fn check_known_ranges(log: &mut RecoveringLog<'_>) -> Result<()> {
    let tracker = &log.dir.corruption;
    for range in tracker.findings().ranges {
        if is_restored(log, &range)? {
            tracker.with_state(|known| known.findings.remove_restored(&range));
        }
    }
    for offsets in &log.expected.incomplete {
        if let Some(segment) = log.segments.iter().find(|segment| segment.base_offset() == offsets.start) {
            report_missing_end(log, segment, offsets.end)?;
        }
    }
    log.replay_from = tracker.findings().replay_from;
    Ok(())
}

/// Reports the sealed segments that end too early or too late, among those that the inventory does not describe.
/// Call this after the segments are verified.
pub(super) fn check_segment_ends(log: &RecoveringLog<'_>, inventory: &Inventory) -> Result<()> {
    let known_ranges = log.dir.corruption.findings().ranges;
    for (segment, next) in log.segments.iter().zip(log.segments.iter().skip(1)) {
        let base = segment.base_offset();
        let end = next.base_offset();
        let covers_end = |range: &CorruptRange| range.segment() == Some(base) && range.offsets.end >= end;
        if !must_check_end(log, inventory, base) || known_ranges.iter().any(covers_end) {
            continue;
        }
        match segment.reader().end_offset_before(Offset::MAX)?.cmp(&end) {
            Ordering::Less => report_missing_end(log, segment, end)?,
            Ordering::Equal => {}
            Ordering::Greater => report_overlap(log, segment, end)?,
        }
    }
    Ok(())
}

/// Makes reads fail at the missing ranges of the recovered log.
pub(super) fn mark_incomplete_segments(log: &RecoveringLog<'_>) {
    let sealed = &log.segments[..log.segments.len() - 1];
    for range in log.dir.corruption.findings().ranges {
        let Some(base) = range.segment() else { continue };
        let Some(segment) = sealed.iter().find(|segment| segment.base_offset() == base) else { continue };
        // Without the mark, retention and searches by timestamp would not notice a short file. Reads would notice it
        // only while the log has no offset gaps.
        let ends_early = range.position >= segment.size() && !range.offsets.is_empty();
        if range.is_missing() || ends_early {
            segment.reader().mark_incomplete();
        }
    }
}

/// Returns whether only its offsets can reveal that the sealed segment at `base` has lost its last records.
fn must_check_end(log: &RecoveringLog<'_>, inventory: &Inventory, base: Offset) -> bool {
    if log.expected.must_reach_next.contains(&base) {
        return true;
    }
    match inventory.list_state {
        // The inventory has the size of every other sealed segment, so `check_known_ranges` has found the short ones.
        ListState::Recorded => false,
        // The inventory is missing, or was rewritten before a deliberate change, so it may lack this segment's size.
        ListState::RetractedOrMissing => {
            // An early end proves a loss only in a log that has never had gaps. A read would notice that loss, but
            // retention and searches by timestamp can pass over a segment without reading it. The metadata log, which
            // never keeps an inventory, uses neither of the two.
            let is_metadata_log = log.dir.inventory.is_none();
            !log.expected.has_had_gaps && !is_metadata_log
        }
    }
}

/// Reports the offsets between the last valid batch of a sealed segment and `end`, where the segment should end.
fn report_missing_end(log: &RecoveringLog<'_>, segment: &Segment, end: Offset) -> Result<()> {
    let offsets = segment.reader().valid_end_offset(end)?.max(log.log_start)..end;
    // A short segment that still reaches its end was compacted after the inventory was written.
    if !offsets.is_empty() {
        let path = segment.reader().path();
        let reason = Corruption::Missing;
        let range = CorruptRange { path, position: segment.size(), offsets, reason, was_durable: true };
        log.dir.corruption.add(&range);
    }
    Ok(())
}

/// Reports that a sealed segment continues beyond `end`, where the next one starts. Reads would never notice.
fn report_overlap(log: &RecoveringLog<'_>, segment: &Segment, end: Offset) -> Result<()> {
    let reader = segment.reader();
    let offsets = reader.valid_end_offset(end)?..end;
    let position = reader.approximate_position(offsets.start)?;
    let reason = format!("the segment overlaps the one at offset {end}, which may remain of an older copy");
    let reason = Corruption::Malformed { reason };
    log.dir.corruption.add(&CorruptRange { path: reader.path(), position, offsets, reason, was_durable: true });
    Ok(())
}

/// Returns whether a previously corrupt range has no corruption, and at least one batch or its missing file has
/// returned.
fn is_restored(log: &RecoveringLog<'_>, range: &CorruptRange) -> Result<bool> {
    let mut segments = log.segments.iter().peekable();
    let mut offset = range.offsets.start;
    let mut has_batches = false;
    let mut has_file = false;
    while let Some(segment) = segments.next() {
        let next_base_offset = segments.peek().map(|next| next.base_offset());
        let up_to = range.offsets.end;
        let bounds = ReadBounds {
            up_to,
            next_base_offset,
            leader_epochs: Some(log.epochs.entries()),
            contiguous: !log.expected.has_had_gaps,
            ..ReadBounds::default()
        };
        has_file |= has_missing_file_returned(range, segment, log.log_start);
        let end_in_segment = up_to.min(next_base_offset.unwrap_or(Offset::MAX));
        while offset < end_in_segment {
            match segment.reader().read_with(offset, READ_BYTES, &bounds, Decoding::ChecksumOnly) {
                Ok(read) if read.next_offset > offset => {
                    has_batches |= !read.batches.is_empty();
                    offset = read.next_offset;
                }
                Err(error @ Error::Io { .. }) => return Err(error),
                _ => return Ok(false),
            }
        }
    }
    Ok(has_batches || has_file)
}

/// Returns whether `range` describes data that was missing from `segment` at the start of the log, and the file has
/// since grown beyond the position of that data.
///
/// Reads cannot always show this, because compaction may have removed all of the segment's batches above `log_start`.
fn has_missing_file_returned(range: &CorruptRange, segment: &Segment, log_start: Offset) -> bool {
    let is_from_segment = range.segment() == Some(segment.base_offset());
    let is_at_log_start = range.offsets.start <= log_start;
    is_from_segment && is_at_log_start && range.is_missing() && segment.size() > range.position
}
