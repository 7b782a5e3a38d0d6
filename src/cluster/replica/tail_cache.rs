//! A leader's latest batches, from which it serves the followers and consumers that keep up.
//!
//! Such a fetch cannot wait for the disk, so it needs no worker. A cache lasts for one leader epoch, in which the log is
//! never truncated.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::clock::MonotonicTime;
use crate::record::header::BatchHeader;
use crate::types::{IsolationLevel, Offset};
use crate::util::invariant::debug_invariant;
use crate::util::memory_budget::Reservation;

/// The size limit of all caches of a node.
pub(crate) const MAX_CACHED_BYTES: usize = 32 << 20;
const MAX_BATCHES: usize = 16;
/// The most bytes that a read copies in order to join batches. For more, a worker maps the file.
const MAX_COPIED_BYTES: usize = 64 << 10;
/// A cache is emptied one to two of these periods after the last append.
const EXPIRY_PERIOD: Duration = Duration::from_millis(500);

/// Consecutive batches, exactly as they were written.
#[derive(Debug, Default)]
pub(super) struct TailCache {
    batches: VecDeque<CachedBatch>,
    /// The high watermark at the latest append. Consumers have until the next one to fetch the records below it.
    previous_high_watermark: Offset,
    expires_at: Option<MonotonicTime>,
}

#[derive(Debug)]
pub(super) struct CachedBatch {
    offsets: Range<Offset>,
    is_transactional: bool,
    bytes: Bytes,
    _reservation: Reservation,
}

impl CachedBatch {
    pub(super) fn new(header: &BatchHeader, bytes: Bytes, reservation: Reservation) -> Self {
        let offsets = header.base_offset()..header.next_offset();
        Self { offsets, is_transactional: header.is_transactional(), bytes, _reservation: reservation }
    }
}

impl TailCache {
    pub(super) fn push(&mut self, batch: CachedBatch, high_watermark: Offset, now: MonotonicTime) {
        // Earlier batches are still uncommitted, so a reader probably asks for them and this batch at once. That read
        // would be too large for the cache to serve. Free the batch now, so that the next append can reuse its memory.
        if batch.bytes.len() > MAX_COPIED_BYTES && high_watermark < batch.offsets.start {
            return;
        }
        if self.batches.back().is_some_and(|last| last.offsets.end != batch.offsets.start) {
            self.batches.clear();
        }
        while let Some(oldest) = self.batches.front()
            && (oldest.offsets.end <= self.previous_high_watermark || self.batches.len() >= MAX_BATCHES)
        {
            self.batches.pop_front();
        }
        self.batches.push_back(batch);
        self.check_invariants();
        self.previous_high_watermark = high_watermark;
        // All caches expire at the same times, so that they share a wake-up of the timer thread.
        let period_nanos = MonotonicTime(0).after(EXPIRY_PERIOD).0;
        let period_start = MonotonicTime(now.0 - now.0 % period_nanos);
        self.expires_at = Some(period_start.after(2 * EXPIRY_PERIOD));
    }

    fn check_invariants(&self) {
        debug_invariant!(self.batches.len() <= MAX_BATCHES, "a cache has at most {MAX_BATCHES} batches");
        debug_invariant!(
            self.batches.iter().is_sorted_by(|previous, next| previous.offsets.end == next.offsets.start),
            "cached batches are consecutive"
        );
    }

    /// Empties the cache if it has expired. Otherwise returns the time at which it will.
    pub(super) fn expire(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        if self.expires_at.is_some_and(|time| time <= now) {
            *self = Self::default();
        }
        self.expires_at
    }

    /// Returns the batches that have exactly `offsets`, or `None` if they must be read from the log.
    pub(super) fn read(&self, offsets: Range<Offset>, isolation: IsolationLevel, max_bytes: usize) -> Option<Bytes> {
        let first = self.batches.iter().position(|batch| batch.offsets.start == offsets.start)?;
        let last = self.batches.iter().position(|batch| batch.offsets.end == offsets.end)?;
        if last < first {
            return None;
        }
        let batches = || self.batches.range(first..=last);
        // Only the log knows which transactions were aborted.
        if isolation == IsolationLevel::ReadCommitted && batches().any(|batch| batch.is_transactional) {
            return None;
        }
        if first == last {
            return Some(self.batches[first].bytes.clone());
        }
        let size = batches().map(|batch| batch.bytes.len()).sum();
        if size > max_bytes.min(MAX_COPIED_BYTES) {
            return None;
        }
        let mut joined = Vec::with_capacity(size);
        for batch in batches() {
            joined.extend_from_slice(&batch.bytes);
        }
        Some(joined.into())
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::util::memory_budget::MemoryBudget;
    use crate::util::random::Random;

    /// Each record is one byte, which is its offset.
    fn records(offsets: Range<u64>) -> Bytes {
        offsets.map(|offset| u8::try_from(offset).unwrap()).collect()
    }

    #[test]
    fn returns_exactly_the_requested_records_and_frees_them_when_idle() {
        let budget = MemoryBudget::new(12);
        let mut hits = 0;
        for seed in 0..50 {
            let mut random = Random::seeded(seed);
            let mut cache = TailCache::default();
            let mut end = 0;
            let mut transactional = Vec::new();
            while end < 200 {
                // Some records, such as markers, bypass the cache.
                let start = end + u64::from(random.below(8) == 0);
                end = start + 1 + random.below(3);
                let bytes = records(start..end);
                let is_transactional = random.below(8) == 0;
                if is_transactional {
                    transactional.push(start);
                }
                let Some(reservation) = budget.reserve(bytes.len()) else { break };
                let offsets = Offset(start)..Offset(end);
                let batch = CachedBatch { offsets, is_transactional, bytes, _reservation: reservation };
                cache.push(batch, Offset(start.saturating_sub(random.below(5))), MonotonicTime(0));
                for from in end.saturating_sub(12)..=end {
                    if let Some(found) = cache.read(Offset(from)..Offset(end), IsolationLevel::ReadCommitted, 6) {
                        assert_eq!(found, records(from..end));
                        assert!(found.len() <= 6 && transactional.last() < Some(&from));
                        hits += 1;
                    }
                }
            }
            let expiry = cache.expire(MonotonicTime(0)).unwrap();
            assert_eq!(cache.expire(expiry), None);
            let _almost_all = budget.reserve(11);
            assert!(budget.reserve(1).is_some());
        }
        assert!(hits > 100);
    }
}
