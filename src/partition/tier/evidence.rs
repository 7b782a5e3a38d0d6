//! Decides whether a copy of a tiered partition's records may be destroyed. Performs no I/O.

use super::state::TierState;
use crate::config::BucketAccess;
use crate::types::Offset;

/// A way to destroy a copy of committed records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destruction {
    /// Removes records from the disk, because the bucket has them.
    Evict,
    /// Removes superseded records, tombstones and markers from the disk.
    Compact,
    /// Replaces the bucket's copy of a compacted partition with the local log.
    Replace,
    /// Removes the objects below the log start offset from the manifest, and then deletes them.
    Expire,
    /// Deletes the objects that the manifest does not list.
    Sweep,
}

impl TierState {
    /// Returns the offset below which the evidence permits `destruction`.
    pub(crate) fn permitted_end(&self, destruction: Destruction) -> Offset {
        let is_owner = self.config.access == BucketAccess::Owner;
        match destruction {
            Destruction::Evict if self.is_eviction_suspended => Offset::ZERO,
            // The absence of records proves no compaction.
            Destruction::Replace if !self.download.is_whole() => Offset::ZERO,
            Destruction::Compact if !is_owner => Offset::MAX,
            // Compaction waits for the upload, so that the copy in the bucket misses no tombstone or marker.
            Destruction::Evict | Destruction::Compact => self.tiered_offset,
            Destruction::Replace | Destruction::Expire | Destruction::Sweep => Offset::MAX,
        }
    }
}
