//! Reports compaction that cannot make progress.

use std::fmt;

/// The reason that compaction cannot make progress, returned by
/// [`PartitionHandle::cleanup_stall`](crate::partition::PartitionHandle::cleanup_stall).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CleanupStall {
    /// Compaction failed. [`Partition::compaction_error`](crate::Partition::compaction_error) returns the error.
    CompactionFailed,
    /// The disk has no space for the output of compaction.
    DiskFull,
}

impl fmt::Display for CleanupStall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CompactionFailed => f.write_str("compaction failed; see Partition::compaction_error"),
            Self::DiskFull => f.write_str("the disk is too full for compaction; free some space"),
        }
    }
}
