//! Closes the offset gaps in the output of compaction with *gap fillers*: batches that have offsets, but no records.
//!
//! A batch's checksum does not cover its base offset. Next to a gap, a flipped bit could move the batch unnoticed: a
//! record at offset 16, between records at 10 and 30, would fit at 20 too. With fillers for 11..16 and 17..30, a batch
//! that moves overlaps a neighbour, and every read and scan reports that.
//!
//! A round removes the fillers of earlier rounds like any other empty batch, and writes new ones. A gap therefore takes
//! one filler for each leader epoch in it, however often it grows.
//!
//! A gap stays open in these cases:
//!
//! - It ends above the *tombstone horizon*, the offset that a replica's log must reach if the replica is to keep that
//!   log. A replica's log may then end inside the gap, so that the filler would start below that replica's log end
//!   offset. Neither Kafka nor the previous release can append such a batch. A later round closes the gap.
//! - It ends too far above the segment's base offset for an index entry.

use std::ops::Range;

use super::plan::CompactionPlan;
use super::segment_writer::CleanedSegmentWriter;
use crate::record::encode::gap_filler;
use crate::types::{LeaderEpoch, Offset};

/// The number of offsets that one segment can span.
const MAX_SEGMENT_OFFSETS: u64 = 1 << 31;

/// Adds fillers from the end of `output` to `end`, unless that gap must stay open. The output starts at `base`.
pub(super) fn close_gap(output: &mut CleanedSegmentWriter, plan: &CompactionPlan, base: Offset, end: Offset) {
    if end > plan.tombstone_horizon || end.0 - base.0 > MAX_SEGMENT_OFFSETS {
        return;
    }
    while output.next_offset() < end {
        let (offsets, epoch) = within_first_epoch(output.next_offset()..end, &plan.epochs);
        let (header, bytes) = gap_filler(offsets, epoch);
        output.add(header, &bytes, None);
    }
}

/// Returns the leading part of `offsets` that has one leader epoch, and that epoch. A reader takes the epoch of its
/// position from the last batch that it has read, so a filler must not reach into the next epoch.
fn within_first_epoch(
    offsets: Range<Offset>,
    epochs: &[(LeaderEpoch, Offset)],
) -> (Range<Offset>, Option<LeaderEpoch>) {
    let (started, later) = epochs.split_at(epochs.partition_point(|(_, start)| *start <= offsets.start));
    let end = later.first().map_or(offsets.end, |(_, start)| offsets.end.min(*start));
    (offsets.start..end, started.last().map(|(epoch, _)| *epoch))
}
