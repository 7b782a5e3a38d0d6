//! Polls briefly for a message before a thread blocks.
//!
//! Waking a blocked thread can take longer than a nearby node needs to respond, so the thread first yields and polls a
//! few times. On a busy machine, however, a yield can cost a whole time slice. After a slow yield, the thread therefore
//! blocks without polling for a while.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Clock;

const MAX_YIELDS: usize = 16;
/// The duration from which a yield counts as slow: longer than handling a message, and shorter than a time slice.
const SLOW_YIELD: Duration = Duration::from_micros(500);
/// After a slow yield, polling pauses for this many times the yield's duration. This limits the time lost to slow
/// yields to about 3%.
const PAUSE_FACTOR: u32 = 32;
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Remembers whether yielding has recently been slow.
#[derive(Debug, Default)]
pub(crate) struct Spinner {
    /// The time at which polling resumes, in nanoseconds on the monotonic clock.
    paused_until: AtomicU64,
}

impl Spinner {
    /// Calls `poll` at least once, and returns the first `Some` that it produces. Returns `None` if the caller should
    /// block instead.
    pub(crate) fn spin<T>(&self, clock: &dyn Clock, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
        if let Some(value) = poll() {
            return Some(value);
        }
        for _ in 0..MAX_YIELDS {
            if !self.try_yield(clock) {
                return None;
            }
            if let Some(value) = poll() {
                return Some(value);
            }
        }
        None
    }

    /// Yields the thread and returns `true`, unless polling is paused.
    fn try_yield(&self, clock: &dyn Clock) -> bool {
        let yield_start = clock.monotonic();
        if yield_start.0 < self.paused_until.load(Ordering::Relaxed) {
            return false;
        }
        std::thread::yield_now();
        let yield_end = clock.monotonic();
        let yield_duration = yield_end.since(yield_start);
        if yield_duration >= SLOW_YIELD {
            let pause = yield_duration.saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE);
            self.paused_until.store(yield_end.after(pause).0, Ordering::Relaxed);
        }
        true
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::{ManualClock, MonotonicTime};
    use crate::types::Timestamp;

    /// A clock on which every yield is slow.
    #[derive(Debug)]
    struct BusyClock(ManualClock);

    impl Clock for BusyClock {
        fn wall(&self) -> Timestamp {
            self.0.wall()
        }

        fn monotonic(&self) -> MonotonicTime {
            self.0.advance(SLOW_YIELD);
            self.0.monotonic()
        }
    }

    #[test]
    fn slow_yield_pauses_polling() {
        let spinner = Spinner::default();
        let busy = BusyClock(ManualClock::at(Timestamp(0)));
        let count_polls = |clock: &dyn Clock| {
            let mut polls = 0;
            spinner.spin::<()>(clock, || {
                polls += 1;
                None
            });
            polls
        };
        assert_eq!(count_polls(&busy), 2);
        assert_eq!(count_polls(&busy.0), 1);
        busy.0.advance(SLOW_YIELD * PAUSE_FACTOR);
        assert_eq!(count_polls(&busy.0), 1 + MAX_YIELDS);
    }
}
