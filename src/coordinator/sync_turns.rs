//! Decides which caller syncs a shard's writes in a standalone log. Performs no I/O.
//!
//! A caller that needs a reply syncs the shard's pending writes itself. Suppose that caller A is syncing when B, C and
//! D submit their requests. B arrived first, so it waits for A's sync, and then runs one sync for all three. C and D
//! sleep until they have their replies, so that each of them is woken only once.

use super::shard_append::PendingWrite;
use crate::types::Offset;

/// What a caller must do for its request to be synced.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SyncRole {
    /// No sync is running. Sync this write, which is the newest.
    Sync(PendingWrite),
    /// Wait for the running sync of this write. Then call [`SyncTurns::end_wait`] and run the next sync, even if
    /// the request has its reply, because other callers depend on that.
    SyncNext(PendingWrite),
    /// Only wait for the reply. Another caller runs the next sync.
    Wait,
}

/// The syncs that callers have taken on.
#[derive(Default)]
pub(super) struct AssignedSyncs {
    /// The newest write that a caller has begun to sync.
    syncing_write: Option<PendingWrite>,
    /// Whether a caller has the role [`SyncRole::SyncNext`].
    is_next_sync_assigned: bool,
}

/// How far a shard has written and committed.
#[derive(Clone, Copy)]
pub(super) struct WriteProgress {
    /// `None` if all writes are committed.
    pub(super) newest_pending: Option<PendingWrite>,
    pub(super) committed_end: Offset,
}

/// Hands out the syncs of a shard. It borrows the shard, so `progress` stays current.
pub(crate) struct SyncTurns<'a> {
    pub(super) assigned: &'a mut AssignedSyncs,
    pub(super) progress: WriteProgress,
}

impl SyncTurns<'_> {
    /// Returns the newest pending write, which the caller must sync before it polls the shard again.
    pub(crate) fn begin_sync(&mut self) -> Option<PendingWrite> {
        let write = self.progress.newest_pending?;
        self.assigned.syncing_write = Some(write);
        Some(write)
    }

    /// Assigns a role to a caller that has submitted a request. Returns `None` if every request has its reply.
    pub(crate) fn assign_role(&mut self) -> Option<SyncRole> {
        if self.assigned.is_next_sync_assigned {
            return Some(SyncRole::Wait);
        }
        if let Some(write) = self.running_sync() {
            self.assigned.is_next_sync_assigned = true;
            return Some(SyncRole::SyncNext(write));
        }
        self.begin_sync().map(SyncRole::Sync)
    }

    /// Ends the role [`SyncRole::SyncNext`], so that the shard appends its commands again.
    pub(super) fn end_wait(&mut self) {
        *self.assigned = AssignedSyncs::default();
    }

    /// Returns the write that a caller is syncing.
    pub(super) fn running_sync(&self) -> Option<PendingWrite> {
        self.assigned.syncing_write.filter(|write| write.end_offset > self.progress.committed_end)
    }

    /// Returns `true` if new commands need the next sync anyway. They then wait, and share one append before it.
    pub(super) fn holds_back_commands(&self) -> bool {
        self.running_sync().is_some() || self.assigned.is_next_sync_assigned
    }
}
