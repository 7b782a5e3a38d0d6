//! Advances a [`ManualClock`] for a blocked call in a log without background threads. Otherwise a call such as a `poll`
//! with a timeout would wait for ever in a test that has only one thread.
//!
//! The call cannot know whether another thread is about to wake it, or to advance the clock. It therefore sleeps in
//! real time before each step, for as long as the step. After [`MAX_SLEEP`] in total, it stops sleeping, and the clock
//! *skips ahead*. For example, a `poll` with a timeout of one minute returns after about two seconds of real time.
//!
//! The sleeps affect only how long the call takes: without other threads, the clock takes the same steps in every run.

use std::time::Duration;

use crate::clock::{Clock, ManualClock, MonotonicTime};

/// If another thread was the last to advance the clock, a call sleeps this long before it advances the clock itself.
/// This is also the longest step in a standalone log.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);
/// How long a call with a timeout sleeps before it skips ahead.
const MAX_SLEEP: Duration = Duration::from_secs(2);
const _: () = assert!(MAX_SLEEP.as_millis() >= TAKEOVER_DELAY.as_millis(), "a call would never take over the clock");
/// The longest step in a cluster. All nodes are ticked after each step, so this is also the time that a message between
/// two nodes takes.
const CLUSTER_STEP: Duration = Duration::from_millis(5);

/// The state of one blocked call.
pub(crate) struct ClockDriver {
    max_sleep: Duration,
    /// The real time that the call has slept since another thread advanced the clock.
    slept: Duration,
}

impl ClockDriver {
    /// Creates the driver of a call that ends by its own timers.
    pub(crate) const fn new() -> Self {
        Self { max_sleep: MAX_SLEEP, slept: Duration::ZERO }
    }

    /// Creates the driver of a call that ends at `deadline`. Without a deadline, the clock never advances faster than
    /// real time, because it would otherwise race ahead until everything in the log had expired.
    pub(crate) const fn until(deadline: MonotonicTime) -> Self {
        let max_sleep = if deadline.0 == u64::MAX { Duration::MAX } else { MAX_SLEEP };
        Self { max_sleep, slept: Duration::ZERO }
    }

    /// Lets `clock` advance from `now` towards `wake_at`, unless the caller is woken first. `sleep` blocks for up to
    /// the given real time. Like this method, it returns `true` if the caller was woken.
    pub(super) fn step(
        &mut self,
        clock: &ManualClock,
        now: MonotonicTime,
        wake_at: MonotonicTime,
        sleep: &dyn Fn(Duration) -> bool,
    ) -> bool {
        let is_standalone = clock.nodes().is_empty();
        let max_step = if is_standalone { TAKEOVER_DELAY } else { CLUSTER_STEP };
        // Whole milliseconds keep the wall clock in step with the monotonic one.
        let millis = wake_at.0.saturating_sub(now.0).div_ceil(1_000_000);
        let step = Duration::from_millis(millis).min(max_step);
        let real_time = step.min(self.max_sleep.saturating_sub(self.slept));
        let was_woken = sleep(real_time);
        let was_advanced_by_other_thread = clock.monotonic() != now;
        if was_advanced_by_other_thread {
            self.slept = Duration::ZERO;
            return was_woken;
        }
        if was_woken {
            return true;
        }
        self.slept += real_time;
        if clock.is_driven_by_current_thread() || self.slept >= TAKEOVER_DELAY {
            clock.advance(step);
            for node in clock.nodes() {
                node.tick();
            }
        }
        false
    }
}
