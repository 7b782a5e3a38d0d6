//! The part of a tier's state that concerns lost records.

use std::ops::Range;

use crate::clock::MonotonicTime;
use crate::types::Offset;

/// What is known about the uploaded records that a partition lacks.
#[derive(Clone, Debug, Default)]
pub(crate) struct DownloadState {
    /// Damage that is noted only in memory. Adding it to the findings would take a standalone partition offline.
    pub(super) suspected: Vec<Range<Offset>>,
    /// The damage that the latest download could not repair.
    pub(super) unavailable: Vec<Range<Offset>>,
    pub(super) retry_at: Option<MonotonicTime>,
    pub(super) comparison: Comparison,
}

/// The result of comparing a compacted log with its copy in the bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Comparison {
    #[default]
    Due,
    /// Compaction explains the absence of every uploaded record that the log lacks.
    Complete,
    /// The log is not known to be complete, so the comparison is repeated at `retry_at`.
    Inconclusive { retry_at: MonotonicTime },
}

impl DownloadState {
    pub(crate) fn is_log_complete(&self) -> bool {
        self.comparison == Comparison::Complete
    }

    /// Forgets what was known about the segments, after they were recovered, truncated or rewritten.
    pub(crate) fn invalidate_comparison(&mut self) {
        self.comparison = Comparison::Due;
    }

    pub(super) fn is_retry_due(&self, now: MonotonicTime) -> bool {
        self.retry_at.is_some_and(|time| time <= now)
    }
}
