//! Compares the segments with the expected log and with the earlier findings, and updates the findings in memory.
//!
//! These checks find what a scan of the batches cannot: a sealed segment that is short or overlaps the next one, and a
//! corrupt range that has been restored. They use the *inventory*, the file that lists the segments and their sizes. A
//! sealed segment is *unrecorded* if it is newer than the inventory, or has another size than the inventory says.

use std::cmp::Ordering;

use super::report::CorruptRange;
use super::scan::RecoveringLog;
use crate::error::{Corruption, Error, Result};
use crate::partition::metadata::inventory::{Inventory, NewerSegments};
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
    let is_unrecorded = log.expected.unrecorded_segments.contains(&base);
    // In a log that has never had gaps, a read would notice the missing offsets. But retention and searches by
    // timestamp can pass over a segment without reading it, so its end is checked now. The metadata log, which never
    // has an inventory, uses neither of the two.
    let is_any_gap_a_loss = !log.expected.has_had_gaps && log.dir.inventory.is_some();
    match inventory.newer_segments {
        NewerSegments::Contiguous => is_unrecorded,
        // The inventory is missing, or was rewritten before a deliberate change, so it may not list every segment.
        NewerSegments::MayHaveGaps => is_unrecorded || is_any_gap_a_loss,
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

/// Returns whether a previously corrupt range has no corruption, and at least one batch has returned.
fn is_restored(log: &RecoveringLog<'_>, range: &CorruptRange) -> Result<bool> {
    let mut segments = log.segments.iter().peekable();
    let mut offset = range.offsets.start;
    let mut has_batches = false;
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
        // Compaction may have removed all of the segment's batches above the log start offset, so that the reads below
        // find none. A file that has grown beyond the position of the missing data then counts as a returned batch.
        if range.segment() == Some(segment.base_offset()) && range.offsets.start <= log.log_start {
            has_batches |= range.is_missing() && segment.size() > range.position;
        }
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
    Ok(has_batches)
}
