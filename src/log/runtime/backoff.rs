//! Delays between retries.

use std::time::Duration;

const INITIAL_DELAY: Duration = Duration::from_millis(20);
const MAX_DELAY: Duration = Duration::from_millis(250);

/// Exponential backoff up to 250 ms (Kafka: `retry.backoff.ms` and `retry.backoff.max.ms`).
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    initial: Duration,
    delay: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at 20 ms.
    pub(crate) const fn new() -> Self {
        Self::starting_at(INITIAL_DELAY)
    }

    /// Creates a backoff that starts at `initial`. If that exceeds the maximum delay, every delay equals `initial`.
    pub(crate) const fn starting_at(initial: Duration) -> Self {
        Self { initial, delay: initial }
    }

    /// Returns the time to wait before the next retry.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let delay = self.delay;
        self.delay = delay.saturating_mul(2).min(MAX_DELAY).max(self.initial);
        delay
    }

    pub(crate) const fn reset(&mut self) {
        self.delay = self.initial;
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new()
    }
}
