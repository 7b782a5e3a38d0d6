//! The limits and the result of a segment read.

use crate::record::batches::Batches;
use crate::types::{LeaderEpoch, Offset};

/// The upper limit of a segment read, and the partition state used to validate its batches.
///
/// ```
/// use taffrail::segment::ReadBounds;
/// use taffrail::Offset;
/// let mut bounds = ReadBounds::default();
/// bounds.up_to = Offset(100);
/// assert_eq!(bounds.next_base_offset, None);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadBounds<'a> {
    /// Exclusive upper limit. Only batches that are entirely below this offset are returned.
    pub up_to: Offset,
    /// The log end offset, or [`Offset::MAX`] if unknown. It distinguishes a batch beyond the read limit from one with
    /// a corrupt offset: a first batch that extends past `up_to` normally just ends the read, but is reported as
    /// corrupt if it also extends past the log end offset.
    pub log_end_offset: Offset,
    /// The base offset of the next segment, or `None` for the last segment.
    pub next_base_offset: Option<Offset>,
    /// The leader epochs and their start offsets in ascending order, if known. Each batch's epoch is checked against
    /// them.
    pub leader_epochs: Option<&'a [(LeaderEpoch, Offset)]>,
    /// Whether each batch must start at the offset after the previous batch. This holds for a log that was never
    /// compacted.
    pub contiguous: bool,
}

impl Default for ReadBounds<'_> {
    /// Returns bounds with no read limit and no partition state.
    fn default() -> Self {
        Self {
            up_to: Offset::MAX,
            log_end_offset: Offset::MAX,
            next_base_offset: None,
            leader_epochs: None,
            contiguous: false,
        }
    }
}

impl ReadBounds<'_> {
    /// Returns `true` if a segment that should be contiguous ended before the next segment's base offset.
    pub(super) fn is_tail_missing(&self, fetched: &SegmentBatches) -> bool {
        self.contiguous
            && fetched.end_of_segment
            && self.next_base_offset.is_some_and(|next| fetched.next_offset < next)
    }

    /// Advances a read that reached the end of the segment to the next segment's base offset. The read never advances
    /// past `up_to`, because records might yet be written at the offsets beyond that limit.
    ///
    /// If the segment's tail is missing, clears `end_of_segment` instead, so that the next read reports the corruption.
    pub(super) fn adjust_for_segment_end(&self, mut fetched: SegmentBatches) -> SegmentBatches {
        if self.is_tail_missing(&fetched) {
            fetched.end_of_segment = false;
        } else if fetched.end_of_segment
            && let Some(next) = self.next_base_offset
        {
            fetched.next_offset = fetched.next_offset.max(next.min(self.up_to));
        }
        fetched
    }
}

/// The level of validation that a read applies to each batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decoding {
    /// Verify the checksum, then decompress and validate the records.
    Records,
    /// Like `Records`, for a search that drops the records at once. The memory of a large decompressed batch then
    /// returns to the operating system, instead of staying in the thread's heap.
    ShortLivedRecords,
    /// Verify the checksum. Only the headers and bytes of the batches may be used.
    ChecksumOnly,
}

/// The result of [`SegmentReader::read`](super::SegmentReader::read).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SegmentBatches {
    /// The validated batches, starting with the first whose last offset is at or after the requested offset.
    pub batches: Batches,
    /// The offset at which to continue reading.
    pub next_offset: Offset,
    /// Whether the read reached the end of the segment.
    pub end_of_segment: bool,
}
