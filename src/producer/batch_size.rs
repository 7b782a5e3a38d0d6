//! Adapts the batch size of one partition of a cluster to its load.
//!
//! Replicating a batch has a fixed cost on every node, which larger batches spread over more records. They cannot
//! simply be the default, because every batch reserves its full size in the buffer pool.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::builder::ProducerConfig;

const MAX_BATCH_BYTES: usize = 256 << 10;

/// The size in bytes at which a partition's next batch is full.
pub(super) struct BatchSize {
    current: AtomicUsize,
    min: usize,
    max: usize,
}

impl BatchSize {
    pub(super) fn new(config: &ProducerConfig, partitions: u32) -> Self {
        let min = config.batch_size;
        let max = if config.is_batch_size_fixed {
            min
        } else {
            // Every partition needs memory for one open batch, and for one in flight.
            let share = config.buffer_memory / partitions.max(1) as usize;
            (share / 2).min(MAX_BATCH_BYTES)
        };
        Self { current: AtomicUsize::new(min), min, max }
    }

    #[inline]
    pub(super) fn get(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Halves the size until it is at most `max_bytes`, or is the configured size.
    pub(super) fn shrink_to(&self, max_bytes: usize) {
        let mut size = self.get();
        while size > max_bytes.max(self.min) {
            size /= 2;
        }
        self.current.store(size, Ordering::Relaxed);
    }

    /// Doubles the size after a batch that was more than half full, and halves it after one that was nearly empty.
    pub(super) fn adapt(&self, batch_bytes: usize) {
        let current = self.get();
        if batch_bytes > current / 2 && current <= self.max / 2 {
            self.current.store(current * 2, Ordering::Relaxed);
        } else if batch_bytes < current / 8 && current > self.min {
            self.current.store(current / 2, Ordering::Relaxed);
        }
    }
}
