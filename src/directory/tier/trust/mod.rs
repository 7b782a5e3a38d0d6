//! Records the reasons to distrust the bucket, or this log's own directories.

pub(crate) mod conflicts;
pub(super) mod fault_router;
pub(super) mod sequence_files;
pub(crate) mod startup_barrier;
pub(crate) mod write_marks;
