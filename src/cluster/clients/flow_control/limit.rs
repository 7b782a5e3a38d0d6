//! Estimates how many bytes may be in flight on a path. Performs no I/O.
//!
//! A *path* consists of the links that a batch crosses before it is acknowledged. The *target* is the time that a batch
//! may take to cross it. The path is *congested* if a batch has recently exceeded the target while other batches waited
//! to be sent. The *backlog* is the size of all incomplete batches, whether or not they have been sent.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;

const INITIAL_BYTES: usize = 64 << 10;
/// The lowest limit. Fewer bytes than this are never the reason why a batch is late.
pub(super) const MIN_BYTES: usize = 8 << 10;
/// The limit is at most this multiple of the bytes that have crossed the path together. A link may pass a short burst
/// much faster than a long one.
const MAX_GROWTH: usize = 8;
/// The time that a batch may take, in addition to three round trips of the empty path.
const QUEUE_TIME: Duration = Duration::from_millis(400);
/// The upper limit on the target.
const MAX_TARGET: Duration = ClusterConfig::DEFAULT_SESSION_TIMEOUT.checked_div(2).expect("the divisor is not zero");
/// A measurement counts for the period in which it was made, and for the next one.
const PERIOD: Duration = Duration::from_secs(10);
/// The backlog that producers may have on a path that has carried nothing yet.
const MIN_BACKLOG_BYTES: usize = 512 << 10;

/// The bytes that a path carries within a target time.
///
/// Suppose that a batch takes 100 ms, and that 50 kB cross the path in that time. With a target of 400 ms, the limit
/// rises to 200 kB. If the batch takes 800 ms instead, the limit falls to 25 kB.
pub(super) struct InFlightLimit {
    bytes: usize,
    /// The round trip of the empty path.
    round_trip: Duration,
    period_start: MonotonicTime,
    current: Period,
    previous: Period,
}

#[derive(Default)]
struct Period {
    crossed_bytes: usize,
    highest_estimate: usize,
    /// Whether a batch took longer than the target while others waited.
    was_congested: bool,
}

/// A batch that has crossed the path.
#[derive(Clone, Copy)]
pub(super) struct Crossing {
    pub(super) batch_bytes: usize,
    pub(super) duration: Duration,
    /// The size of all batches that have crossed within `duration`, including this one.
    pub(super) total_bytes: usize,
    /// Whether at least [`MIN_BYTES`] were in flight once the batch was sent. If not, a delay of the batch was not
    /// caused by a queue of batches.
    pub(super) may_have_queued: bool,
    pub(super) has_waiting_batches: bool,
}

impl InFlightLimit {
    pub(super) fn new(now: MonotonicTime) -> Self {
        Self {
            bytes: INITIAL_BYTES,
            round_trip: Duration::ZERO,
            period_start: now,
            current: Period::default(),
            previous: Period::default(),
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the backlog above which producers must wait. Unless the path is congested, it is at least what the path
    /// has carried in the current and previous periods, so that producers can continue at their recent rate throughout
    /// a failover.
    pub(super) fn max_backlog_bytes(&self) -> usize {
        let recent_bytes = self.current.crossed_bytes + self.previous.crossed_bytes;
        let reserve = if self.is_congested() { 0 } else { recent_bytes.max(MIN_BACKLOG_BYTES) };
        reserve.max(4 * self.bytes)
    }

    /// Returns the size to which the batches of a partition may grow. Unless the path is congested, the size grows with
    /// the partition's backlog. A partition has at most five batches in flight, so only large batches can clear that
    /// backlog quickly.
    pub(super) fn max_batch_bytes(&self, backlog_bytes: usize) -> usize {
        if self.is_congested() { self.bytes / 4 } else { (self.bytes / 2).max(backlog_bytes / 5) }
    }

    pub(super) const fn round_trip(&self) -> Duration {
        self.round_trip
    }

    pub(super) const fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    pub(super) fn record_crossing(&mut self, crossing: Crossing) {
        let Crossing { batch_bytes, duration, total_bytes, may_have_queued, has_waiting_batches } = crossing;
        let target = (QUEUE_TIME + 3 * self.round_trip).min(MAX_TARGET);
        let scaled = total_bytes as u128 * target.as_nanos() / duration.as_nanos().max(1);
        let estimate = usize::try_from(scaled).unwrap_or(usize::MAX).min(MAX_GROWTH * total_bytes);
        self.current.crossed_bytes += batch_bytes;
        self.current.highest_estimate = self.current.highest_estimate.max(estimate);
        // A batch that was on time can only raise the limit. A late one replaces it, if a queue may have delayed it.
        if duration <= target {
            self.bytes = self.bytes.max(estimate);
        } else if may_have_queued {
            self.bytes = estimate.max(MIN_BYTES);
            self.current.was_congested |= has_waiting_batches;
        }
    }

    /// Forgets old measurements, because the links may have changed since then.
    pub(super) fn expire(&mut self, now: MonotonicTime) {
        let age = now.since(self.period_start);
        if age < PERIOD {
            return;
        }
        let ended = std::mem::take(&mut self.current);
        self.previous = if age < 2 * PERIOD { ended } else { Period::default() };
        self.period_start = now;
        self.bytes = self.bytes.min(self.previous.highest_estimate.max(INITIAL_BYTES));
    }

    const fn is_congested(&self) -> bool {
        self.current.was_congested || self.previous.was_congested
    }
}
