//! Arranges a flush for the appends that no thread waits for.
//!
//! The first append after a sync starts a timer. The records then become durable in one of two ways:
//!
//! - The [`FlushListener`] syncs the partition once the flush interval has passed, or earlier on request.
//! - The log's journal commits them before that, with one fsync for many partitions.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::clock::{Clock, MonotonicTime};
use crate::partition::journal::{Journal, JournalClient};
use crate::partition::settings::AtomicSettings;
use crate::util::size_class::AtomicSizeClass;

/// The longest time after which a failed flush is due again. The partition's maintenance then repeats it.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Times a partition's next flush, and announces it to the log's flusher and journal. Performs no I/O.
pub(crate) struct FlushScheduler {
    /// Runs while a flush is scheduled.
    timer: Timer,
    /// Whether the scheduled flush repeats one that has failed.
    is_retry: AtomicBool,
    size_class: Arc<AtomicSizeClass>,
    listener: Option<Arc<dyn FlushListener>>,
    journal: OnceLock<JournalHandle>,
    clock: Arc<dyn Clock>,
    settings: Arc<AtomicSettings>,
}

/// The log's journal, and the partition's identity in it.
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
    pub(in crate::partition) fn new(
        listener: Option<Arc<dyn FlushListener>>,
        clock: Arc<dyn Clock>,
        settings: Arc<AtomicSettings>,
    ) -> Self {
        Self {
            timer: Timer::stopped(),
            is_retry: AtomicBool::new(false),
            size_class: Arc::default(),
            listener,
            journal: OnceLock::new(),
            clock,
            settings,
        }
    }

    /// Returns whether the partition's latest write was small or bulk. Its syncs and jobs are scheduled by that class.
    pub(crate) const fn size_class(&self) -> &Arc<AtomicSizeClass> {
        &self.size_class
    }

    /// Returns the time at which the flush is due, or `None` if none is scheduled.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        let started_at = self.timer.started_at()?;
        let interval = self.settings.flush_interval();
        let delay = if self.is_retry.load(Ordering::Relaxed) { interval.min(MAX_RETRY_DELAY) } else { interval };
        Some(started_at.after(delay))
    }

    /// Schedules a flush after an append, unless one is scheduled already.
    pub(super) fn schedule(&self) {
        if self.timer.is_running() {
            return;
        }
        self.is_retry.store(false, Ordering::Relaxed);
        self.timer.start(self.clock.monotonic());
        self.offer_to_journal();
        if let Some(listener) = &self.listener {
            listener.on_flush_needed();
        }
    }

    /// Makes a scheduled flush due soon, but not immediately, because a sync has failed.
    pub(super) fn retry_soon(&self) {
        if self.timer.is_running() {
            self.is_retry.store(true, Ordering::Relaxed);
            self.timer.start(self.clock.monotonic());
        }
    }

    /// Stops the timer, and withdraws the partition from the journal's next commit.
    pub(super) fn cancel(&self) {
        self.timer.stop();
        if let Some(JournalHandle { journal, key, .. }) = self.journal() {
            journal.remove_waiting(*key);
        }
    }

    /// Records that a commit of the journal has taken the unsynced appends, which therefore need no flush.
    pub(super) fn on_taken_by_journal(&self) {
        self.timer.stop();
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

/// An atomic `Option<MonotonicTime>`, so that the flush deadline can be read without a lock.
struct Timer(AtomicU64);

impl Timer {
    const STOPPED: u64 = u64::MAX;

    const fn stopped() -> Self {
        Self(AtomicU64::new(Self::STOPPED))
    }

    fn start(&self, now: MonotonicTime) {
        self.0.store(now.0.min(Self::STOPPED - 1), Ordering::Release);
    }

    fn stop(&self) {
        self.0.store(Self::STOPPED, Ordering::Release);
    }

    fn is_running(&self) -> bool {
        self.0.load(Ordering::Relaxed) != Self::STOPPED
    }

    fn started_at(&self) -> Option<MonotonicTime> {
        let time = self.0.load(Ordering::Acquire);
        if time == Self::STOPPED { None } else { Some(MonotonicTime(time)) }
    }
}
