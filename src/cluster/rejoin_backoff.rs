//! The time for which a replica or a node stays out of the cluster after its disk has failed.

use std::time::Duration;

use crate::clock::MonotonicTime;

/// The interval between tests of a disk that keeps failing.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const MIN_DELAY: Duration = Duration::from_millis(500);
const MAX_DELAY: Duration = Duration::from_secs(30);
/// A disk that has worked for this long starts with the shortest delay again.
const RESET_AFTER: Duration = Duration::from_secs(60);

/// Doubles the delay whenever a disk fails soon after it has recovered. This limits the elections and pauses that an
/// unreliable disk can cause.
#[derive(Debug, Default)]
pub(crate) struct RejoinBackoff {
    delay: Duration,
    recovered_at: Option<MonotonicTime>,
}

impl RejoinBackoff {
    /// Returns the earliest time at which to rejoin after a new failure.
    pub(crate) fn on_failure(&mut self, now: MonotonicTime) -> MonotonicTime {
        self.delay = match self.recovered_at {
            Some(time) if now.since(time) < RESET_AFTER => (self.delay * 2).min(MAX_DELAY),
            _ => MIN_DELAY,
        };
        now.after(self.delay)
    }

    pub(crate) const fn on_recovery(&mut self, now: MonotonicTime) {
        self.recovered_at = Some(now);
    }
}
