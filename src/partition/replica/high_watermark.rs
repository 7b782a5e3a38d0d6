//! Decides how far the high watermark and the last stable offset may advance.
//!
//! In *automatic* mode, the high watermark follows the *durable offset*, which is the end of the fsynced records if the
//! partition requires syncs, and otherwise the log end offset. In *manual* mode, the application or the cluster
//! requests an offset, and the high watermark advances to it as soon as the records are durable on this replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::config::HighWatermarkMode;
use crate::partition::producers::state::ProducerState;
use crate::partition::published::PublishedState;
use crate::partition::write::flush_state::FlushState;
use crate::types::Offset;
use crate::util::sync::Mutex;

/// Publishes the high watermark and the last stable offset as records become durable.
pub(crate) struct HighWatermark {
    mode: HighWatermarkMode,
    /// Only used in manual mode, where the high watermark advances under this lock.
    request: Mutex<ManualTarget>,
    /// Set once a transactional batch is in the log; until then the last stable offset is the high watermark.
    has_transactions: AtomicBool,
    published: Arc<PublishedState>,
    flush: Arc<FlushState>,
    producers: Arc<Mutex<ProducerState>>,
}

struct ManualTarget {
    /// The high watermark that the application or the node has requested.
    offset: Offset,
    /// Whether new requests are ignored, during a truncation or reopen.
    is_suspended: bool,
}

/// A guard that makes [`HighWatermark::request`] do nothing while the guard exists.
pub(crate) struct SuspendedRequests(Arc<HighWatermark>);

impl Drop for SuspendedRequests {
    fn drop(&mut self) {
        self.0.request.lock().is_suspended = false;
    }
}

impl HighWatermark {
    pub(crate) fn new(
        mode: HighWatermarkMode,
        published: &Arc<PublishedState>,
        flush: &Arc<FlushState>,
        producers: &Arc<Mutex<ProducerState>>,
    ) -> Self {
        Self {
            mode,
            request: Mutex::new(ManualTarget { offset: published.high_watermark(), is_suspended: false }),
            has_transactions: AtomicBool::new(false),
            published: Arc::clone(published),
            flush: Arc::clone(flush),
            producers: Arc::clone(producers),
        }
    }

    /// Returns whether the high watermark and the leader epochs are set by the application or, in a cluster, by the
    /// node.
    pub(crate) fn is_manual(&self) -> bool {
        self.mode == HighWatermarkMode::Manual
    }

    pub(crate) fn has_transactions(&self) -> bool {
        self.has_transactions.load(Ordering::Acquire)
    }

    pub(crate) fn set_has_transactions(&self, has_transactions: bool) {
        self.has_transactions.store(has_transactions, Ordering::Release);
    }

    pub(crate) fn requested(&self) -> Offset {
        self.request.lock().offset
    }

    /// Advances a manual high watermark towards `offset`, as far as the log is durable. Returns whether it moved.
    pub(crate) fn request(&self, offset: Offset) -> bool {
        let mut request = self.request.lock();
        if request.is_suspended || !self.is_manual() {
            return false;
        }
        let offset = offset.min(self.published.log_end());
        request.offset = request.offset.max(offset);
        self.advance_if_durable(request.offset)
    }

    /// Ignores requests during a truncation or reopen, since their offsets may refer to removed records. The caller
    /// must hold the writer lock.
    pub(crate) fn suspend_requests(self: &Arc<Self>) -> SuspendedRequests {
        self.request.lock().is_suspended = true;
        SuspendedRequests(Arc::clone(self))
    }

    pub(crate) fn lower_requested(&self, offset: Offset) {
        let mut request = self.request.lock();
        request.offset = request.offset.min(offset);
    }

    /// Advances the high watermark and last stable offset now that everything below `end` is durable. In manual mode,
    /// the high watermark is capped at the requested offset.
    pub(crate) fn mark_durable(&self, end: Offset) {
        if self.is_manual() {
            let request = self.request.lock();
            self.advance_if_durable(end.min(request.offset));
        } else {
            self.advance(end);
        }
    }

    /// Advances the high watermark to `offset` or the durable offset, whichever is lower. Returns whether it moved. The
    /// caller must hold the `request` lock. The durable offset is read under that lock. A value read earlier could be
    /// too high, because a change to the config or the ISR can make unsynced records stop counting as durable.
    fn advance_if_durable(&self, offset: Offset) -> bool {
        let offset = offset.min(self.flush.durable_offset());
        if offset <= self.published.high_watermark() {
            return false;
        }
        self.advance(offset);
        true
    }

    fn advance(&self, high_watermark: Offset) {
        self.published.advance_high_watermark(high_watermark);
        let high_watermark = self.published.high_watermark();
        let last_stable = if self.has_transactions() {
            let mut producers = self.producers.lock();
            let last_stable = producers.update_last_stable(high_watermark);
            last_stable.max(self.published.view().local_log_start)
        } else {
            high_watermark
        };
        self.published.advance_last_stable(last_stable);
    }

    /// Recomputes the last stable offset, which must not be below the log start offset.
    pub(crate) fn refresh_last_stable(&self) {
        self.advance(self.published.high_watermark());
    }
}
