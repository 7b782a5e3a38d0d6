//! Limits transfers to a number of bytes per second.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::clock::MonotonicTime;

/// The bucket's capacity is the rate divided by this number, which allows bursts of 100 ms of traffic.
const BURSTS_PER_SECOND: u64 = 10;
const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A leaky bucket, such as the one that all throttled partitions of a node share. The rate, in bytes per second, is an
/// argument of each call, so that a new rate also applies to the bytes that are already in the bucket.
#[derive(Default)]
pub(crate) struct Throttle {
    bytes: u64,
    updated_at: MonotonicTime,
}

impl Throttle {
    /// Returns the number of bytes that may be sent now. Zero means that the caller must wait.
    pub(crate) fn allowance(&self, rate: NonZeroU64, now: MonotonicTime) -> usize {
        let capacity = rate.get().div_ceil(BURSTS_PER_SECOND);
        capacity.saturating_sub(self.level(rate, now)).try_into().unwrap_or(usize::MAX)
    }

    /// Records bytes that were sent. They may exceed the allowance, because batches are never split.
    pub(crate) fn record(&mut self, bytes: u64, rate: NonZeroU64, now: MonotonicTime) {
        self.bytes = self.level(rate, now).saturating_add(bytes);
        self.updated_at = now;
    }

    /// Returns the time at which the bucket is empty.
    pub(crate) fn empty_at(&self, rate: NonZeroU64) -> MonotonicTime {
        self.updated_at.after(transfer_time(self.bytes, rate))
    }

    fn level(&self, rate: NonZeroU64, now: MonotonicTime) -> u64 {
        let leaked = now.since(self.updated_at).as_nanos().saturating_mul(rate.get().into()) / NANOS_PER_SECOND;
        self.bytes.saturating_sub(leaked.try_into().unwrap_or(u64::MAX))
    }
}

/// Returns the time that `bytes` take at `rate` bytes per second.
pub(crate) fn transfer_time(bytes: u64, rate: NonZeroU64) -> Duration {
    let nanos = (u128::from(bytes) * NANOS_PER_SECOND).div_ceil(rate.get().into());
    Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
}
