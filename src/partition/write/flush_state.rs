//! Tracks how much of the log is synced. Performs no I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::flush_scheduler::FlushScheduler;
use crate::partition::published::PublishedState;
use crate::partition::settings::AtomicSettings;
use crate::types::Offset;
use crate::util::sync::{GroupCommit, Mutex, RecursiveRwLock};

/// The sync progress of a partition, accessible without the writer lock.
pub(crate) struct FlushState {
    group_commit: GroupCommit,
    pub(crate) scheduler: FlushScheduler,
    pub(super) running_syncs: RunningSyncs,
    pub(crate) reopens: ReopenHistory,
    /// Whether the `PartitionFlags` have a change that is not yet on disk.
    dirty_flags: AtomicBool,
    settings: Arc<AtomicSettings>,
    published: Arc<PublishedState>,
}

impl FlushState {
    /// Creates the state of a recovered log, whose records are all synced.
    pub(in crate::partition) fn new(
        scheduler: FlushScheduler,
        settings: &Arc<AtomicSettings>,
        published: &Arc<PublishedState>,
    ) -> Self {
        Self {
            group_commit: GroupCommit::new(published.log_end().0),
            scheduler,
            running_syncs: RunningSyncs { lock: RecursiveRwLock::new(()), has_failed: AtomicBool::new(false) },
            reopens: ReopenHistory { reopens: Mutex::new(Vec::new()), published_count: AtomicU64::new(0) },
            dirty_flags: AtomicBool::new(false),
            settings: Arc::clone(settings),
            published: Arc::clone(published),
        }
    }

    pub(crate) fn group_commit(&self) -> &GroupCommit {
        &self.group_commit
    }

    /// Returns the reset count, which changes on truncation and reopen.
    pub(crate) fn reset_count(&self) -> u64 {
        self.group_commit.reset_count()
    }

    pub(crate) fn synced_offset(&self) -> Offset {
        Offset(self.group_commit.synced_offset())
    }

    /// Returns the synced offset, capped at the log end offset.
    pub(crate) fn recovery_point(&self) -> Offset {
        self.synced_offset().min(self.published.log_end())
    }

    /// Returns the synced offset if the partition requires syncs, and otherwise the log end offset.
    pub(crate) fn durable_offset(&self) -> Offset {
        if self.settings.requires_sync() { self.recovery_point() } else { self.published.log_end() }
    }

    /// Records that everything below `end` was synced outside the group commit.
    pub(crate) fn mark_synced(&self, end: Offset, publish: impl FnOnce()) {
        self.group_commit.mark_synced(end.0, publish);
    }

    /// Returns whether the partition flags have a change that must be persisted before a sync completes.
    pub(crate) fn has_dirty_flags(&self) -> bool {
        self.dirty_flags.load(Ordering::Acquire)
    }

    pub(crate) fn set_dirty_flags(&self, dirty: bool) {
        self.dirty_flags.store(dirty, Ordering::Release);
    }

    /// Advances the reset count for a log truncated to `new_end`.
    pub(crate) fn truncate(&self, new_end: Offset) {
        let synced_offset = self.synced_offset().min(new_end);
        let retained_end = new_end;
        self.group_commit.reset(synced_offset.0, retained_end.0);
        self.scheduler.cancel();
    }

    /// Advances the reset count for a recovered log. A wait for an append with an earlier reset count succeeds only if
    /// that append was already synced.
    pub(crate) fn reset(&self, log_end: Offset) {
        self.scheduler.cancel();
        self.reopens.add(Reopen { previous_reset_count: self.reset_count(), log_end });
        let retained_end = self.synced_offset().min(log_end);
        // Recovery has synced the whole log.
        let synced_offset = log_end;
        self.group_commit.reset(synced_offset.0, retained_end.0);
    }
}

/// The syncs of segments that are running outside the writer lock. Each holds the lock in shared mode.
///
/// A new sync can overtake a thread that is blocked in [`Self::wait`]. With a fair lock, it would queue behind that
/// thread while holding the writer lock, which would block appends.
pub(super) struct RunningSyncs {
    lock: RecursiveRwLock<()>,
    /// Whether a sync has failed, and no sync of the whole log has begun since.
    has_failed: AtomicBool,
}

impl RunningSyncs {
    /// Counts a sync as running until the guard is dropped. Call this under the writer lock, and do not acquire that
    /// lock again while holding the guard. A failed sync must be recorded before it drops the guard.
    pub(super) fn begin(&self) -> impl Sized {
        self.lock.read()
    }

    pub(super) fn record_failure(&self) {
        self.has_failed.store(true, Ordering::Release);
    }

    /// Called when a sync begins that covers everything that the failed ones should have.
    pub(super) fn forget_failures(&self) {
        self.has_failed.store(false, Ordering::Release);
    }

    /// Returns whether no sync is running, and none has left bytes unsynced.
    pub(super) fn have_all_succeeded(&self) -> bool {
        self.lock.try_write().is_some() && !self.has_failed.load(Ordering::Acquire)
    }

    /// Waits until no sync is running.
    pub(super) fn wait(&self) {
        drop(self.lock.write());
    }
}

/// The recoveries that a partition has been through while it was open.
pub(crate) struct ReopenHistory {
    reopens: Mutex<Vec<Reopen>>,
    published_count: AtomicU64,
}

struct Reopen {
    previous_reset_count: u64,
    /// The end of the recovered log.
    log_end: Offset,
}

impl ReopenHistory {
    fn add(&self, reopen: Reopen) {
        self.reopens.lock().push(reopen);
    }

    /// Records that readers now see the result of the latest reopen.
    pub(super) fn mark_published(&self) {
        self.published_count.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn published_count(&self) -> u64 {
        self.published_count.load(Ordering::Acquire)
    }

    /// Returns the offset below which the records have survived every reopen since `reset_count`, if there was one.
    pub(crate) fn recovered_end(&self, reset_count: u64) -> Option<Offset> {
        let reopens = self.reopens.lock();
        reopens.iter().filter(|reopen| reopen.previous_reset_count >= reset_count).map(|reopen| reopen.log_end).min()
    }
}
