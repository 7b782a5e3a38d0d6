//! The unreadable end of a segment, for which recovery has reserved more offsets than it can have records.
//!
//! If the disk cannot read the end of the log after a crash, recovery does not know how many records are there. Each
//! record takes at least one byte, so recovery reserves one offset for each unreadable byte, and appends continue after
//! those offsets.
//!
//! Suppose that 4,096 bytes are unreadable from offset 100 on, so that the offsets `100..4196` are reserved. Later, the
//! disk can read the bytes again, and they hold ten records. The offsets `110..4196` are then *unused*. They must
//! become a gap, like those that compaction leaves, or they would count as lost records.

use std::sync::Arc;

use super::segment_repair::{CHUNK_BYTES, RepairStep, SegmentRepair};
use crate::error::{Corruption, Error, Result};
use crate::partition::PartitionHandle;
use crate::partition::recovery::report::CorruptRange;
use crate::segment::SegmentReader;
use crate::types::Offset;

/// A corrupt range that extends to the end of its segment, and has one offset for each of its bytes.
pub(super) struct ReservedTail<'a> {
    partition: &'a PartitionHandle,
    range: &'a CorruptRange,
    segment: Arc<SegmentReader>,
}

impl<'a> ReservedTail<'a> {
    /// Returns `None` if `range` is not a reserved tail.
    pub(super) fn of(partition: &'a PartitionHandle, range: &'a CorruptRange) -> Option<Self> {
        let view = partition.inner.published.view();
        let segment = view.segments.iter().find(|segment| segment.path() == range.path)?;
        let tail_bytes = segment.size().saturating_sub(range.position);
        let has_offset_per_byte = range.offsets.start.plus(tail_bytes) == range.offsets.end;
        has_offset_per_byte.then(|| Self { partition, range, segment: Arc::clone(segment) })
    }

    /// Handles the `error` from reading the tail again. If the read has only run into the preallocated zeros after the
    /// tail's batches, turns the unused offsets into a gap. Otherwise the tail is still damaged, and this fails.
    pub(super) fn resolve_read_error(self, error: Error) -> Result<()> {
        match self.first_unused_offset(&error)? {
            Some(unused_from) => self.remove_unused_offsets(unused_from),
            None => Err(error),
        }
    }

    /// Returns the offset after the tail's last record, if `error` only reports the zeros that follow that record.
    fn first_unused_offset(&self, error: &Error) -> Result<Option<Offset>> {
        let Self { range, segment, .. } = self;
        let Error::Corrupt { path, position, offsets, reason } = error else { return Ok(None) };
        // The zeros count as preallocated space only if they follow a batch of the tail. If the whole tail is zeros,
        // the disk may have replaced the unreadable blocks with them.
        let follows_batch = *path == range.path && *position > range.position;
        if !follows_batch || *reason == Corruption::Unreadable {
            return Ok(None);
        }
        for start in (*position..segment.size()).step_by(CHUNK_BYTES) {
            let end = segment.size().min(start + CHUNK_BYTES as u64);
            let bytes = segment.log_file().read(start..end).map_err(|error| Error::io("read", path, error))?;
            if bytes.iter().any(|&byte| byte != 0) {
                return Ok(None);
            }
        }
        Ok(Some(offsets.start))
    }

    /// Rewrites the segment, so that the offsets from `unused_from` on are a gap. Fails if that would also
    /// discard a batch.
    fn remove_unused_offsets(self, unused_from: Offset) -> Result<()> {
        let Self { partition, range, segment } = self;
        // Do not keep the file that is about to be replaced open.
        drop(segment);
        let mut cleaner = partition.inner.cleaner.pause();
        cleaner.reset();
        let base = range.segment().unwrap_or_default();
        let Some(mut repair) = SegmentRepair::start_with_cleaner_paused(partition, base)? else { return Ok(()) };
        loop {
            match repair.advance()? {
                RepairStep::InProgress => {}
                RepairStep::Unreadable(wanted) if wanted.offsets.start >= unused_from => {
                    repair.skip_to(wanted.offsets.end);
                }
                RepairStep::Unreadable(_) => return Err(range.to_error()),
                RepairStep::Complete => return repair.install(),
            }
        }
    }
}
