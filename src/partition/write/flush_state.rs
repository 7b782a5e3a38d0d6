//! Tracks how much of the log is synced and when the next flush is due. Performs no I/O. The *group commit* lets all
//! threads that wait for a partition share one fsync. Its *generation* is a counter that advances when the partition is
//! truncated or *reopened* (recovered from disk again), because an offset may refer to a different record afterwards.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use crate::clock::{Clock, MonotonicTime};
use crate::partition::journal::{Journal, JournalClient};
use crate::partition::published::PublishedState;
use crate::partition::settings::AtomicSettings;
use crate::segment::SegmentReader;
use crate::types::Offset;
use crate::util::sync::{GroupCommit, Mutex, RecursiveRwLock};

/// The sync progress of a partition, accessible without the writer lock.
pub(crate) struct FlushState {
    group_commit: GroupCommit,
    /// The flush timer: monotonic time of the oldest unsynced append, in nanoseconds plus one. Zero if there is none.
    unsynced_since: AtomicU64,
    /// Notified when the flush timer starts.
    listener: Option<Arc<dyn FlushListener>>,
    journal: OnceLock<JournalHandle>,
    /// Held in shared mode by each sync of the active segment that runs outside the writer lock. A failed sync poisons
    /// the partition (makes it reject writes) before it releases this lock. A thread that holds this lock must not
    /// acquire the writer lock.
    segment_syncs: RecursiveRwLock<()>,
    /// Whether the `PartitionFlags` have a change that is not yet on disk.
    dirty_flags: AtomicBool,
    reopen_count: AtomicU64,
    /// One entry for each reopen: the generation just before the reopen, and the log end offset just after it.
    recovered_ends: Mutex<Vec<(u64, Offset)>>,
    clock: Arc<dyn Clock>,
    settings: Arc<AtomicSettings>,
    published: Arc<PublishedState>,
}

/// The log's journal, which makes the appends of many partitions durable with one fsync, and the partition's identity
/// in it.
pub(crate) struct JournalHandle {
    pub(crate) journal: Arc<Journal>,
    pub(crate) key: u64,
    client: Weak<dyn JournalClient>,
}

/// Receives a notification when a partition needs a flush.
pub(crate) trait FlushListener: Send + Sync + fmt::Debug {
    /// Called on the first append after a sync. Runs under the writer lock, so it must not block or call into the
    /// partition.
    fn on_flush_needed(&self);

    /// Called to have the partition synced now instead of at its flush deadline. Must not block.
    fn on_flush_requested(&self);

    /// Like [`Self::on_flush_requested`], but only a reader waits for the sync, so it may be delayed a little.
    fn on_reader_waiting(&self) {
        self.on_flush_requested();
    }
}

/// The files that one sync must cover.
pub(crate) struct PendingSync {
    pub(crate) end: Offset,
    /// The group commit generation. A truncation or reopen starts a new one, which invalidates this sync.
    pub(crate) generation: u64,
    pub(crate) sealed: Vec<Arc<SegmentReader>>,
    /// Offsets of the unsynced producer snapshots.
    pub(crate) snapshots: Vec<Offset>,
    /// The active segment. Appends made during this sync are left to the next one.
    pub(crate) active: Option<Arc<SegmentReader>>,
    /// Set if the directory needs a sync. Holds the active segment's base offset and a deletion counter, so it changes
    /// whenever a segment is created or deleted.
    pub(crate) directory_version: Option<(Offset, u64)>,
    /// Whether the partition has a token file, which shows that it may have entries in the journal. If so, the
    /// journal's checkpoint may sync the same segment concurrently.
    pub(crate) uses_journal: bool,
    /// Identifies the roll that is waiting for this sync, if any.
    pub(crate) roll_request: Option<u64>,
}

impl FlushState {
    pub(crate) fn new(
        synced_offset: Offset,
        listener: Option<Arc<dyn FlushListener>>,
        clock: &Arc<dyn Clock>,
        settings: &Arc<AtomicSettings>,
        published: &Arc<PublishedState>,
    ) -> Self {
        Self {
            group_commit: GroupCommit::new(synced_offset.0),
            unsynced_since: AtomicU64::new(0),
            listener,
            journal: OnceLock::new(),
            segment_syncs: RecursiveRwLock::new(()),
            dirty_flags: AtomicBool::new(false),
            reopen_count: AtomicU64::new(0),
            recovered_ends: Mutex::new(Vec::new()),
            clock: Arc::clone(clock),
            settings: Arc::clone(settings),
            published: Arc::clone(published),
        }
    }

    pub(crate) fn group_commit(&self) -> &GroupCommit {
        &self.group_commit
    }

    /// Lets `journal` commit the partition's appends from now on.
    pub(crate) fn set_journal(&self, journal: Arc<Journal>, client: Weak<dyn JournalClient>) {
        self.journal.get_or_init(|| JournalHandle { key: journal.new_key(), journal, client });
    }

    pub(crate) fn journal(&self) -> Option<&JournalHandle> {
        self.journal.get()
    }

    /// Offers the unsynced appends to the journal's next commit.
    pub(crate) fn offer_to_journal(&self) {
        if let Some(JournalHandle { journal, key, client }) = self.journal() {
            journal.add_waiting(*key, Weak::clone(client));
        }
    }

    /// Marks a sync of segments as in progress until the guard is dropped. Call this under the writer lock.
    pub(crate) fn begin_segment_sync(&self) -> impl Sized {
        // This lock lets readers overtake a thread that is blocked in `wait_for_segment_syncs`. With a fair lock, the
        // caller would queue behind that thread while holding the writer lock, which would block appends.
        self.segment_syncs.read()
    }

    pub(crate) fn is_syncing_segment(&self) -> bool {
        self.segment_syncs.try_write().is_none()
    }

    /// Waits for the syncs of segments that are in progress.
    pub(crate) fn wait_for_segment_syncs(&self) {
        let exclusive = self.segment_syncs.write();
        drop(exclusive);
    }

    /// Returns the group commit generation, which changes on truncation and reopen.
    pub(crate) fn generation(&self) -> u64 {
        self.group_commit.generation()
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

    pub(crate) fn request_flush(&self) {
        if let Some(listener) = &self.listener {
            listener.on_flush_requested();
        }
    }

    pub(crate) fn request_flush_for_reader(&self) {
        if let Some(listener) = &self.listener {
            listener.on_reader_waiting();
        }
    }

    /// Records that everything below `end` was synced outside the group commit.
    pub(crate) fn mark_synced(&self, end: Offset) {
        self.group_commit.mark_synced(end.0);
    }

    /// Returns the time at which the oldest unsynced append must be flushed, or `None` if no sync is needed.
    pub(crate) fn flush_deadline(&self) -> Option<MonotonicTime> {
        let timer = self.unsynced_since.load(Ordering::Acquire);
        if timer == 0 {
            return None;
        }
        let since = MonotonicTime(timer - 1);
        Some(since.after(self.settings.flush_interval()))
    }

    /// Starts the flush timer after an append, unless it is already running.
    pub(crate) fn start_timer(&self) {
        if self.unsynced_since.load(Ordering::Relaxed) == 0 {
            self.set_timer();
            self.offer_to_journal();
            if let Some(listener) = &self.listener {
                listener.on_flush_needed();
            }
        }
    }

    /// Restarts the flush timer if it is running, so that a failed flush is not retried immediately.
    pub(crate) fn restart_timer(&self) {
        if self.unsynced_since.load(Ordering::Relaxed) > 0 {
            self.set_timer();
        }
    }

    fn set_timer(&self) {
        let now = self.clock.monotonic();
        self.unsynced_since.store(now.0.saturating_add(1), Ordering::Release);
    }

    /// Stops the flush timer, and withdraws the partition from the journal's next commit.
    pub(crate) fn clear_timer(&self) {
        self.clear_timer_for_journal_commit();
        if let Some(JournalHandle { journal, key, .. }) = self.journal() {
            journal.remove_waiting(*key);
        }
    }

    /// Stops the flush timer without withdrawing the partition from the journal. Used during a journal commit, which
    /// has already taken the partition off its waiting list.
    pub(crate) fn clear_timer_for_journal_commit(&self) {
        self.unsynced_since.store(0, Ordering::Release);
    }

    /// Returns whether the partition flags have a change that must be persisted before a sync completes.
    pub(crate) fn has_dirty_flags(&self) -> bool {
        self.dirty_flags.load(Ordering::Acquire)
    }

    pub(crate) fn set_dirty_flags(&self, dirty: bool) {
        self.dirty_flags.store(dirty, Ordering::Release);
    }

    /// Starts a new generation for a log truncated to `new_end`.
    pub(crate) fn truncate(&self, new_end: Offset) {
        let synced_offset = self.synced_offset().min(new_end);
        self.group_commit.reset(synced_offset.0, new_end.0);
        self.clear_timer();
    }

    /// Starts a new generation for a recovered log. A wait for an append from an earlier generation succeeds only if
    /// that append was already synced.
    pub(crate) fn reset(&self, synced_offset: Offset, log_end: Offset) {
        self.clear_timer();
        self.recovered_ends.lock().push((self.generation(), log_end));
        let retained_end = self.synced_offset().min(log_end);
        self.group_commit.reset(synced_offset.0, retained_end.0);
    }

    /// Returns whether the log was reopened since `generation`, and the offsets below `end` survived each of those
    /// reopens.
    pub(crate) fn was_recovered(&self, end: Offset, generation: u64) -> bool {
        let mut was_reopened = false;
        for &(last_generation, recovered_end) in &*self.recovered_ends.lock() {
            if last_generation < generation {
                continue;
            }
            if recovered_end < end {
                return false;
            }
            was_reopened = true;
        }
        was_reopened
    }

    /// Counts a reopen, once the recovered log has been published.
    pub(crate) fn record_reopen(&self) {
        self.reopen_count.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn reopen_count(&self) -> u64 {
        self.reopen_count.load(Ordering::Acquire)
    }
}
