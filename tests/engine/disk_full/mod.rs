//! Recovery from a full disk, and limits on disk use.

mod cluster;
mod compaction;
mod disk;
mod overwrites;
mod quota;
mod standalone;
