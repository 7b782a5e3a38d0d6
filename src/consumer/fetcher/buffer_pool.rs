//! Limits the memory of the records that partitions keep between their turns.
//!
//! A fetch can have many more records than a poll returns. The partition keeps this *remainder* while the other
//! partitions take their turns, because reading it again would repeat its download, its checksums and its
//! decompression. Once half of the memory is in use, the fetches become smaller, so that every partition can keep its
//! remainder.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::consumer::subscription_state::Reservation;
use crate::partition::FetchSplitter;

/// Fetches of compressed records are limited, so that at least this many fit in the memory after decompression.
const MIN_FETCHES: usize = 8;

/// Counts the bytes that the partitions of one consumer or reader keep between their turns.
pub(super) struct BufferPool {
    limit: usize,
    reserved: Arc<AtomicUsize>,
    /// By how many times the latest fetch that left a remainder had grown through decompression.
    compression_ratio: usize,
}

impl BufferPool {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, reserved: Arc::default(), compression_ratio: 1 }
    }

    /// Reserves `bytes`, or returns `None` if they do not fit.
    pub(super) fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let available = self.limit.saturating_sub(self.reserved.load(Ordering::Relaxed));
        if bytes <= available { Some(Reservation::new(&self.reserved, bytes)) } else { None }
    }

    /// Reserves `bytes` even if they exceed the limit, provided that nothing else is reserved.
    pub(super) fn reserve_alone(&self, bytes: usize) -> Option<Reservation> {
        let is_unused = self.reserved.load(Ordering::Relaxed) == 0;
        if is_unused { Some(Reservation::new(&self.reserved, bytes)) } else { None }
    }

    /// Learns from a remainder how much the records grow through decompression.
    pub(super) fn observe(&mut self, remainder: &FetchSplitter) {
        self.compression_ratio = (remainder.memory_bytes() / remainder.size_bytes().max(1)).max(1);
    }

    /// Returns the bytes that each of `partitions` should keep at most, or `None` if less than half of the memory is in
    /// use. The partitions share the second half equally: with a limit of 16 MiB, each of 8 partitions gets 1 MiB.
    pub(super) fn share(&self, partitions: usize) -> Option<usize> {
        let half = self.limit / 2;
        if self.reserved.load(Ordering::Relaxed) < half {
            return None;
        }
        Some((half / partitions.max(1)).max(1))
    }

    /// Returns the stored bytes that a turn should decode at most, or `None` if it needs no limit.
    pub(super) fn max_read_bytes(&self, partitions: usize) -> Option<usize> {
        let memory = match self.share(partitions) {
            Some(share) => share,
            None if self.compression_ratio > 1 => self.limit / MIN_FETCHES,
            None => return None,
        };
        Some((memory / self.compression_ratio).max(1))
    }
}
