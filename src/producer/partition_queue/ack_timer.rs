//! Reports how long the batches of one partition wait for their acknowledgements.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::Clock;
use crate::producer::linger_queue::BatchId;
use crate::util::metrics::{self, Timer};

pub(super) struct AckTimer {
    timer: Timer,
    /// The batches with lower numbers are not measured again. A partition acknowledges its batches in order.
    next_number: AtomicU64,
}

impl AckTimer {
    pub(super) fn new(topic: &str) -> Self {
        Self { timer: metrics::SEND_ACK_SECONDS.timer(&[topic]), next_number: AtomicU64::new(0) }
    }

    /// Records that the producer has just learned of the acknowledgement of `batch`, unless it knew already.
    #[inline]
    pub(super) fn record(&self, batch: BatchId, clock: &dyn Clock) {
        if !metrics::ENABLED || batch.number() < self.next_number.load(Ordering::Relaxed) {
            return;
        }
        let previous = self.next_number.fetch_max(batch.number() + 1, Ordering::Relaxed);
        if previous <= batch.number() {
            self.timer.record(|| clock.monotonic().since(batch.opened_at()));
        }
    }
}
