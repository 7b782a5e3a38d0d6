//! Validates a batch header against its surroundings in the log.
//!
//! The CRC does not cover the base offset, length or leader epoch. These are checked against the previous batch, the
//! segment's bounds and the partition's leader epochs.

use super::bounds::ReadBounds;
use crate::error::Corruption;
use crate::record::header::{BatchHeader, validate_absent_epoch};
use crate::types::{LeaderEpoch, Offset};

/// The offset and leader epoch constraints on the batches of one segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchValidator<'a> {
    pub(super) base_offset: Offset,
    pub(super) next_base_offset: Option<Offset>,
    /// Whether each batch must start directly after the previous one, as in a log that was never compacted.
    pub(super) contiguous: bool,
    /// The leader epochs and their start offsets in ascending order, if known.
    pub(super) leader_epochs: Option<&'a [(LeaderEpoch, Offset)]>,
}

/// A constraint on the next batch's base offset: equal to `offset` if `exact`, and otherwise at least `offset`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpectedOffset {
    pub(super) offset: Offset,
    pub(super) exact: bool,
}

impl ExpectedOffset {
    pub(super) const fn exactly(offset: Offset) -> Self {
        Self { offset, exact: true }
    }

    pub(super) const fn at_least(offset: Offset) -> Self {
        Self { offset, exact: false }
    }

    #[inline]
    fn allows(self, base_offset: Offset) -> bool {
        if self.exact { base_offset == self.offset } else { base_offset >= self.offset }
    }
}

impl<'a> BatchValidator<'a> {
    pub(super) fn with_bounds(base_offset: Offset, bounds: &ReadBounds<'a>) -> Self {
        Self {
            base_offset,
            next_base_offset: bounds.next_base_offset,
            contiguous: bounds.contiguous,
            leader_epochs: bounds.leader_epochs,
        }
    }

    /// Creates a validator that knows only the segment's base offset.
    pub(super) fn new(base_offset: Offset) -> Self {
        Self { base_offset, next_base_offset: None, contiguous: false, leader_epochs: None }
    }

    pub(super) fn expected_at_start(&self) -> ExpectedOffset {
        ExpectedOffset { offset: self.base_offset, exact: self.contiguous }
    }

    /// Returns the constraint for a batch whose predecessor is unknown.
    pub(super) fn expected_anywhere(&self) -> ExpectedOffset {
        ExpectedOffset::at_least(self.base_offset)
    }

    pub(super) fn expected_after(&self, header: &BatchHeader) -> ExpectedOffset {
        ExpectedOffset { offset: header.next_offset(), exact: self.contiguous }
    }

    /// Returns `true` if the base offset of `next` is valid directly after `header`.
    pub(super) fn is_valid_successor(&self, header: &BatchHeader, next: &BatchHeader) -> bool {
        self.expected_after(header).allows(next.base_offset())
    }

    /// Validates the offsets and leader epoch of `header`, which was parsed from the start of `bytes`.
    #[expect(clippy::inline_always, reason = "part of the per-batch hot path")]
    #[inline(always)]
    pub(super) fn validate(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
        expected: ExpectedOffset,
    ) -> Result<(), Corruption> {
        let base_offset = header.base_offset();
        let in_order = expected.allows(base_offset);
        // As in Kafka, an offset relative to the segment's base offset must fit in an `i32`.
        let in_range = header.last_offset().0.wrapping_sub(self.base_offset.0) <= i32::MAX.unsigned_abs().into();
        let overlaps_next_segment = self.next_base_offset.is_some_and(|next| header.last_offset() >= next);
        if !in_order || !in_range || overlaps_next_segment {
            return Err(Corruption::UnexpectedBaseOffset { found: base_offset.to_i64(), expected: expected.offset });
        }
        self.validate_epoch(header, bytes)
    }

    #[expect(clippy::inline_always, reason = "part of the per-batch hot path")]
    #[inline(always)]
    fn validate_epoch(&self, header: &BatchHeader, bytes: &[u8]) -> Result<(), Corruption> {
        let Some(epoch) = header.leader_epoch() else { return validate_absent_epoch(bytes) };
        let Some(epochs) = self.leader_epochs else { return Ok(()) };
        // The batch belongs to the last epoch that starts at or before its base offset.
        let started_epochs = epochs.partition_point(|(_, start)| *start <= header.base_offset());
        // If there is none, take the first. It starts at the log start offset, which can be inside or after the batch.
        let Some(&(expected, start)) = epochs.get(started_epochs.saturating_sub(1)) else { return Ok(()) };
        // The whole batch is older than the first known epoch, so there is nothing to compare with.
        if start > header.last_offset() {
            return Ok(());
        }
        if epoch != expected {
            return Err(Corruption::Epoch { found: epoch.0, expected: Some(expected) });
        }
        Ok(())
    }
}
