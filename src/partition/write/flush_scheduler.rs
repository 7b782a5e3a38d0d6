//! Arranges a flush for the appends that no thread waits for.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use crate::clock::{Clock, MonotonicTime};
use crate::partition::journal::{Journal, JournalClient};
use crate::partition::settings::AtomicSettings;

/// The value of [`FlushScheduler::scheduled_at`] while no flush is needed.
const NOT_SCHEDULED: u64 = u64::MAX;

/// Times a partition's next flush, and announces it to the log's flusher and journal. Performs no I/O.
pub(crate) struct FlushScheduler {
    /// The [`MonotonicTime`] from which the flush interval counts, usually that of the oldest unsynced append.
    scheduled_at: AtomicU64,
    listener: Option<Arc<dyn FlushListener>>,
    journal: OnceLock<JournalHandle>,
    clock: Arc<dyn Clock>,
    settings: Arc<AtomicSettings>,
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

impl FlushScheduler {
    pub(crate) fn new(
        listener: Option<Arc<dyn FlushListener>>,
        clock: Arc<dyn Clock>,
        settings: Arc<AtomicSettings>,
    ) -> Self {
        Self { scheduled_at: AtomicU64::new(NOT_SCHEDULED), listener, journal: OnceLock::new(), clock, settings }
    }

    /// Returns the time at which the flush is due, or `None` if none is scheduled.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        match self.scheduled_at.load(Ordering::Acquire) {
            NOT_SCHEDULED => None,
            time => Some(MonotonicTime(time).after(self.settings.flush_interval())),
        }
    }

    /// Schedules a flush after an append, unless one is scheduled already.
    pub(super) fn schedule(&self) {
        if self.scheduled_at.load(Ordering::Relaxed) == NOT_SCHEDULED {
            self.start_timer();
            self.offer_to_journal();
            if let Some(listener) = &self.listener {
                listener.on_flush_needed();
            }
        }
    }

    /// Restarts the interval of a scheduled flush, so that a failed one is not retried immediately.
    pub(super) fn postpone(&self) {
        if self.scheduled_at.load(Ordering::Relaxed) != NOT_SCHEDULED {
            self.start_timer();
        }
    }

    /// Stops the timer, and withdraws the partition from the journal's next commit.
    pub(super) fn cancel(&self) {
        self.stop_timer();
        if let Some(JournalHandle { journal, key, .. }) = self.journal() {
            journal.remove_waiting(*key);
        }
    }

    fn start_timer(&self) {
        self.scheduled_at.store(self.clock.monotonic().0.min(NOT_SCHEDULED - 1), Ordering::Release);
    }

    /// Replaces [`Self::cancel`] during a commit of the journal, which has already withdrawn the partition.
    pub(super) fn stop_timer(&self) {
        self.scheduled_at.store(NOT_SCHEDULED, Ordering::Release);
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
}
