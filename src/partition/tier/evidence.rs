//! Decides whether a copy of a tiered partition's records may be destroyed. Performs no I/O.
//!
//! Most ways to destroy one copy rely on the other copy being intact. The evidence that the bucket has the records is
//! the *manifest*, the object that lists the uploads. It counts only after the leader has checked it since its last
//! restart, which sets [`TierState::confirmed_end`]. Two things void the evidence, but a timeout does not:
//!
//! - A *conflict* means that the bucket contradicts the local log.
//! - A *fault* is a sign that an object is missing, corrupt or outdated, or that it belongs to another log.
//!
//! `src/guide/design/tiering.md` explains the design.

use super::state::{TierState, TierTracker};
use crate::config::BucketAccess;
use crate::types::Offset;

/// A way to destroy a copy of committed records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destruction {
    /// Removes records from the disk, because the bucket has them.
    Evict,
    /// Empties a follower, which then skips the uploaded records instead of copying them.
    Restart,
    /// Empties a leader from an unclean election that lacks uploaded records, so that it continues at the manifest's
    /// end.
    Adopt,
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
        let is_intact = self.faults.is_empty();
        match destruction {
            // The log may be smaller than its copy because it has lost records. Only a comparison rules that out.
            Destruction::Replace if !self.download.is_log_complete() => Offset::ZERO,
            // A log that does not own the bucket uploads nothing, so its compaction has nothing to wait for.
            Destruction::Compact if !is_owner => Offset::MAX,
            _ if self.conflict.is_some() => Offset::ZERO,
            // Compaction waits for the upload, so that the copy in the bucket misses no tombstone or marker.
            Destruction::Compact => self.tiered_offset,
            // These two do not rely on the objects, and can remove the damaged ones.
            Destruction::Replace | Destruction::Expire => Offset::MAX,
            _ if !is_intact => Offset::ZERO,
            Destruction::Evict => self.confirmed_end.min(self.tiered_offset),
            Destruction::Restart => self.confirmed_end,
            Destruction::Adopt | Destruction::Sweep => Offset::MAX,
        }
    }
}

impl TierTracker {
    /// Returns the offset at which compaction must stop.
    pub(crate) fn cleanable_end(&self) -> Offset {
        if self.is_compaction_suspended() {
            return Offset::ZERO;
        }
        self.with_state(|state| state.permitted_end(Destruction::Compact)).unwrap_or(Offset::MAX)
    }

    /// Returns the offset below which the evidence permits `destruction`. It is 0 without a tier. Does not block.
    pub(crate) fn permitted_end(&self, destruction: Destruction) -> Offset {
        self.with_state(|state| state.permitted_end(destruction)).unwrap_or_default()
    }

    /// Returns whether the evidence permits `destruction` at every offset. Does not block.
    pub(crate) fn permits(&self, destruction: Destruction) -> bool {
        self.permitted_end(destruction) == Offset::MAX
    }
}
