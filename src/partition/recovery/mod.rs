//! Loads a partition from disk, and recovers it after a crash.

pub(super) mod integrity_check;
pub(super) mod leftover_files;
pub(super) mod loader;
pub(super) mod merged_segments;
pub(super) mod replay;
pub(super) mod report;
pub(super) mod segment_split;
