//! Sizes the file read of a *lookup*, which is a read of one batch.
//!
//! A lookup starts at an index entry, and most of its time goes into copying the bytes from there on. The segment's
//! average record size predicts where the batch ends. If the read is too short, the lookup needs a second one. It
//! therefore adds a *margin*, which follows the errors of the recent predictions.

use std::sync::atomic::{AtomicU64, Ordering};

/// A margin of this size makes a lookup read as much as any other fetch.
const MAX_BYTES: u64 = 16 << 10;
/// Each lookup whose error is small removes this fraction of the margin.
const DECAY_DIVISOR: u64 = 256;

/// The bytes that a lookup reads beyond the predicted end of its batch.
#[derive(Debug)]
pub(in crate::segment) struct LookupMargin(AtomicU64);

impl Default for LookupMargin {
    fn default() -> Self {
        Self(AtomicU64::new(MAX_BYTES))
    }
}

impl LookupMargin {
    pub(in crate::segment) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Records that a lookup needed `excess` bytes more than predicted. The margin shrinks a little, but is then at
    /// least twice `excess`, up to [`MAX_BYTES`].
    pub(in crate::segment) fn record(&self, excess: u64) {
        let current = self.bytes();
        let next = (current - current / DECAY_DIVISOR).max(excess.saturating_mul(2)).min(MAX_BYTES);
        if next != current {
            self.0.store(next, Ordering::Relaxed);
        }
    }
}
