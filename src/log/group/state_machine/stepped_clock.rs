//! A clock that discounts time during which the process was suspended or stalled.

use std::time::Duration;

use crate::clock::MonotonicTime;

/// Maximum time counted between two steps.
pub(super) const MAX_STEP: Duration = Duration::from_secs(1);

/// Measures elapsed time in steps of at most [`MAX_STEP`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SteppedClock {
    last_step: MonotonicTime,
    elapsed: Duration,
}

impl SteppedClock {
    pub(super) const fn new(now: MonotonicTime) -> Self {
        Self { last_step: now, elapsed: Duration::ZERO }
    }

    /// Adds the time since the last step, capped at [`MAX_STEP`].
    pub(super) fn step(&mut self, now: MonotonicTime) {
        self.elapsed += now.since(self.last_step).min(MAX_STEP);
        self.last_step = self.last_step.max(now);
    }

    /// Returns the time counted up to the last step.
    pub(super) const fn elapsed(&self) -> Duration {
        self.elapsed
    }

    /// Returns when to step next, early enough that a slightly late step loses no time.
    pub(super) fn next_step(&self) -> MonotonicTime {
        self.last_step.after(MAX_STEP / 2)
    }
}
