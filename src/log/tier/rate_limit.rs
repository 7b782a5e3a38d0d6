//! Limits a node's uploads or downloads to a number of bytes per second (KIP-956).

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::util::sync::Mutex;

#[derive(Debug)]
pub(crate) struct RateLimit {
    bytes_per_second: Option<u64>,
    next_start: Mutex<MonotonicTime>,
}

impl RateLimit {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, next_start: Mutex::default() }
    }

    /// Returns the time at which a transfer of `bytes` may start, and delays the later ones accordingly.
    pub(crate) fn reserve(&self, bytes: u64, now: MonotonicTime) -> MonotonicTime {
        let Some(rate) = self.bytes_per_second else { return now };
        let mut next_start = self.next_start.lock();
        let start = now.max(*next_start);
        *next_start = start.after(Duration::from_micros(bytes.saturating_mul(1_000_000) / rate));
        start
    }
}
