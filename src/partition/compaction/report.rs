//! Compaction progress and results.

use std::fmt;
use std::path::PathBuf;

use crate::types::Offset;

/// Statistics for one or more compaction rounds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionReport {
    /// Number of segments that were replaced.
    pub segments_before: usize,
    /// Number of segments that replaced them.
    pub segments_after: usize,
    /// Size of the replaced segments in bytes, excluding indexes.
    pub bytes_before: u64,
    /// Size of the new segments in bytes, excluding indexes.
    pub bytes_after: u64,
    /// Number of records retained by the last round.
    pub records_kept: u64,
    /// Number of records removed.
    pub records_dropped: u64,
    /// Largest number of distinct keys in the offset map in one round.
    pub keys: u64,
    /// Peak size of the offset map in bytes.
    pub map_bytes: u64,
    /// Number of rounds. Several are needed if the keys do not all fit in the offset map.
    pub rounds: usize,
    /// The offset below which the log is compacted and has at most one record per key.
    pub cleaned_offset: Offset,
    /// The reason the last round stopped.
    pub stop_reason: CompactionStopReason,
}

/// The reason a compaction round stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompactionStopReason {
    /// The whole cleanable range was compacted.
    #[default]
    Complete,
    /// The offset map filled up, or was taking long to build. The next round continues from
    /// [`cleaned_offset`](CompactionReport::cleaned_offset).
    MapFull,
    /// The round was interrupted by a truncation, reopen, segment deletion, retention pin or config change. Segments
    /// that had not been replaced yet are unchanged.
    Interrupted,
    /// The disk is full. No records are lost: segments that were already replaced stay compacted, and the rest are
    /// unchanged.
    #[non_exhaustive]
    DiskFull {
        /// The file that could not be written.
        path: PathBuf,
    },
}

impl CompactionReport {
    /// Combines this report with that of the following round.
    pub(super) fn merge(self, next: Self) -> Self {
        Self {
            segments_before: self.segments_before + next.segments_before,
            segments_after: self.segments_after + next.segments_after,
            bytes_before: self.bytes_before + next.bytes_before,
            bytes_after: self.bytes_after + next.bytes_after,
            records_kept: next.records_kept,
            records_dropped: self.records_dropped + next.records_dropped,
            keys: self.keys.max(next.keys),
            map_bytes: self.map_bytes.max(next.map_bytes),
            rounds: self.rounds + next.rounds,
            cleaned_offset: next.cleaned_offset,
            stop_reason: next.stop_reason,
        }
    }
}

impl fmt::Display for CompactionReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { segments_before, segments_after, bytes_before, bytes_after, .. } = self;
        write!(
            f,
            "{segments_before} segments ({bytes_before} bytes) rewritten as {segments_after} ({bytes_after} bytes), "
        )?;
        let Self { records_kept, records_dropped, cleaned_offset, stop_reason, .. } = self;
        write!(
            f,
            "{records_kept} records kept, {records_dropped} dropped, compacted up to {cleaned_offset} \
             ({stop_reason:?})"
        )
    }
}

/// Result of a call to [`Partition::compact`](crate::Partition::compact).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompactionStatus {
    /// There is nothing to do at the moment.
    Idle,
    /// The budget is used up. The next call continues the round.
    #[non_exhaustive]
    InProgress {
        /// Number of bytes read and written by this call, as counted for the budget.
        bytes: u64,
    },
    /// The round has ended.
    Finished(Box<CompactionReport>),
}
