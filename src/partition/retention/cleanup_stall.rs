//! Reports retention and compaction that cannot make progress.

use std::fmt;

use crate::partition::metadata::partition_dir::PartitionDir;
use crate::segment::SegmentReader;
use crate::types::{Offset, Timestamp};
use crate::util::sync::Mutex;
use crate::util::trace;

/// A segment is reported as a stall if its largest timestamp is more than this many milliseconds in the future.
const MAX_AHEAD_MS: i64 = 3_600_000;

/// The reason that retention or compaction cannot make progress, returned by
/// [`PartitionHandle::cleanup_stall`](crate::partition::PartitionHandle::cleanup_stall).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CleanupStall {
    /// The next segment to delete or compact has a timestamp more than an hour in the future. Retention by age and
    /// `min_compaction_lag` keep that segment and all later ones until the timestamp is old enough.
    #[non_exhaustive]
    FutureTimestamp {
        /// The segment's base offset.
        base_offset: Offset,
        /// The segment's largest timestamp.
        timestamp: Timestamp,
    },
    /// Compaction failed. [`Partition::compaction_error`](crate::Partition::compaction_error) returns the error.
    CompactionFailed,
    /// The disk has no space for the output of compaction.
    DiskFull,
}

impl fmt::Display for CleanupStall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FutureTimestamp { base_offset, timestamp } => write!(
                f,
                "the segment at offset {base_offset} has the future timestamp {} ms; delete its records, or set \
                 min_compaction_lag to zero if the topic is compacted",
                timestamp.0
            ),
            Self::CompactionFailed => f.write_str("compaction failed; see Partition::compaction_error"),
            Self::DiskFull => f.write_str("the disk is too full for compaction; free some space"),
        }
    }
}

/// Tracks whether a segment with a future timestamp blocks retention or compaction. Logs one warning per segment.
pub(crate) struct StallTracker {
    /// The name of the blocked task, for the warning.
    task: &'static str,
    segment: Mutex<Option<BlockingSegment>>,
}

/// A segment whose largest timestamp is too far in the future.
#[derive(Clone, Copy)]
struct BlockingSegment {
    base_offset: Offset,
    largest_timestamp: Timestamp,
}

impl BlockingSegment {
    /// Returns `None` unless `segment` has a timestamp more than [`MAX_AHEAD_MS`] after `now`.
    fn detect(segment: &SegmentReader, now: Timestamp) -> Option<Self> {
        if segment.size() == 0 {
            return None;
        }
        // Ignore read errors, because the task itself reports them.
        let Ok(Some(largest_timestamp)) = segment.largest_timestamp() else { return None };
        Self::if_in_future(segment.base_offset(), largest_timestamp, now)
    }

    fn if_in_future(base_offset: Offset, largest_timestamp: Timestamp, now: Timestamp) -> Option<Self> {
        if largest_timestamp.0 <= now.0.saturating_add(MAX_AHEAD_MS) {
            return None;
        }
        Some(Self { base_offset, largest_timestamp })
    }
}

impl StallTracker {
    pub(crate) fn new(task: &'static str) -> Self {
        Self { task, segment: Mutex::new(None) }
    }

    pub(crate) fn stall(&self) -> Option<CleanupStall> {
        let segment = (*self.segment.lock())?;
        Some(CleanupStall::FutureTimestamp { base_offset: segment.base_offset, timestamp: segment.largest_timestamp })
    }

    /// Records whether `next` has a future timestamp. `next` is the segment that must become old enough before the task
    /// can continue.
    pub(crate) fn update(&self, dir: &PartitionDir, next: Option<&SegmentReader>, now: Timestamp) {
        let current = next.and_then(|segment| BlockingSegment::detect(segment, now));
        self.set(dir, current);
    }

    /// Like [`Self::update`], for records that are only in the object store.
    pub(crate) fn update_remote(&self, dir: &PartitionDir, base_offset: Offset, largest: Timestamp, now: Timestamp) {
        self.set(dir, BlockingSegment::if_in_future(base_offset, largest, now));
    }

    pub(crate) fn clear(&self) {
        *self.segment.lock() = None;
    }

    fn set(&self, dir: &PartitionDir, current: Option<BlockingSegment>) {
        let previous = std::mem::replace(&mut *self.segment.lock(), current);
        let is_new = previous.map(|segment| segment.base_offset) != current.map(|segment| segment.base_offset);
        if is_new && let Some(stall) = self.stall() {
            trace::warn!(dir, "{} is stalled: {stall}", self.task);
        }
    }
}
