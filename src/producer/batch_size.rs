//! Adapts the batch size of one partition of a cluster to its load.
//!
//! Replicating a batch has a fixed cost on every node, which larger batches spread over more records. They cannot
//! simply be the default, because the partitions share the buffer memory.
//!
//! A batch starts with a buffer for twice the size of the previous batch, and gets a larger one if it needs it. A small
//! batch that waits for its leader thus holds little memory, and a steady stream is never copied.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::context::ProducerContext;

const MAX_BATCH_BYTES: usize = 256 << 10;

/// The size in bytes at which a partition's next batch is full.
#[derive(Debug)]
pub(super) struct BatchSize {
    current: AtomicUsize,
    /// The size to allocate for the next batch.
    expected: AtomicUsize,
    min: usize,
    max: usize,
}

impl BatchSize {
    /// The first batch gets a buffer of `first_buffer_bytes`, or a larger one if its first record needs it.
    pub(super) fn new(context: &ProducerContext, partitions: u32, first_buffer_bytes: usize) -> Self {
        let config = &context.config;
        let min = config.batch_size;
        let max = if config.is_batch_size_fixed {
            min
        } else {
            // Every partition needs memory for one open batch, and for one in flight.
            let share = config.buffer_memory / partitions.max(1) as usize;
            (share / 2).min(MAX_BATCH_BYTES)
        };
        Self { current: AtomicUsize::new(min), expected: AtomicUsize::new(first_buffer_bytes), min, max }
    }

    /// Returns the capacity to allocate for a batch that needs `bytes` now, and is full at `limit`. It is a power of
    /// two or the limit, so that buffers can be reused.
    pub(super) fn capacity_for(&self, bytes: u64, limit: usize) -> usize {
        let needed = usize::try_from(bytes).unwrap_or(usize::MAX).min(limit);
        needed.max(self.expected.load(Ordering::Relaxed)).next_power_of_two().min(limit)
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
        self.expected.store(2 * batch_bytes, Ordering::Relaxed);
        let current = self.get();
        if batch_bytes > current / 2 && current <= self.max / 2 {
            self.current.store(current * 2, Ordering::Relaxed);
        } else if batch_bytes < current / 8 && current > self.min {
            self.current.store(current / 2, Ordering::Relaxed);
        }
    }
}
