//! Decides how far the high watermark and the last stable offset may advance.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::producer_state::ProducerState;
use super::published::PublishedState;
use crate::config::HighWatermarkMode;
use crate::sync::Mutex;
use crate::types::Offset;

/// Publishes the high watermark and the last stable offset as records become durable.
pub(super) struct HighWatermark {
    mode: HighWatermarkMode,
    /// The high watermark that the application has requested in manual mode.
    requested: AtomicU64,
    /// Set once a transactional batch is in the log; until then the last stable offset is the high watermark.
    has_transactions: AtomicBool,
    published: Arc<PublishedState>,
    producers: Arc<Mutex<ProducerState>>,
}

impl HighWatermark {
    pub(super) fn new(
        mode: HighWatermarkMode,
        published: &Arc<PublishedState>,
        producers: &Arc<Mutex<ProducerState>>,
    ) -> Self {
        Self {
            mode,
            requested: AtomicU64::new(published.high_watermark().0),
            has_transactions: AtomicBool::new(false),
            published: Arc::clone(published),
            producers: Arc::clone(producers),
        }
    }

    /// Returns whether the application manages the high watermark and the leader epochs.
    pub(super) fn is_manual(&self) -> bool {
        self.mode == HighWatermarkMode::Manual
    }

    pub(super) fn has_transactions(&self) -> bool {
        self.has_transactions.load(Ordering::Acquire)
    }

    pub(super) fn set_has_transactions(&self, has_transactions: bool) {
        self.has_transactions.store(has_transactions, Ordering::Release);
    }

    pub(super) fn requested(&self) -> Offset {
        Offset(self.requested.load(Ordering::Acquire))
    }

    pub(super) fn raise_requested(&self, offset: Offset) {
        self.requested.fetch_max(offset.0, Ordering::AcqRel);
    }

    pub(super) fn lower_requested(&self, offset: Offset) {
        self.requested.fetch_min(offset.0, Ordering::AcqRel);
    }

    /// Advances the high watermark and last stable offset now that everything below `end` is durable. In manual mode,
    /// the high watermark is capped at the offset that the application requested.
    pub(super) fn mark_durable(&self, end: Offset) {
        let high_watermark = match self.mode {
            HighWatermarkMode::Automatic => end,
            HighWatermarkMode::Manual => end.min(self.requested()),
        };
        self.published.advance_high_watermark(high_watermark);
        let high_watermark = self.published.high_watermark();
        let last_stable = if self.has_transactions() {
            self.producers.lock().update_last_stable(high_watermark).max(self.published.view().log_start)
        } else {
            high_watermark
        };
        self.published.advance_last_stable(last_stable);
    }

    /// Recomputes the last stable offset, which must not be below the log start offset.
    pub(super) fn refresh_last_stable(&self) {
        self.mark_durable(self.published.high_watermark());
    }
}
