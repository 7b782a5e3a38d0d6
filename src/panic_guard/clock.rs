//! A clock that catches the panics of the application's clock.

use std::fmt;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::PanicGuard;
use crate::clock::{Clock, ClockReading, ManualClock, MonotonicTime, SystemClock};
use crate::types::Timestamp;

/// Forwards to the application's clock until that panics. It then continues from the last reading at the pace of the
/// system's clock, so that the interrupted operation can finish, and timeouts still expire.
pub(super) struct GuardedClock {
    inner: Arc<dyn Clock>,
    guard: Arc<PanicGuard>,
    last_wall: AtomicI64,
    last_monotonic: AtomicU64,
    /// The time of the first panic, by the system's clock.
    panicked_at: OnceLock<MonotonicTime>,
}

impl GuardedClock {
    pub(super) const fn new(inner: Arc<dyn Clock>, guard: Arc<PanicGuard>) -> Self {
        let (last_wall, last_monotonic) = (AtomicI64::new(0), AtomicU64::new(0));
        Self { inner, guard, last_wall, last_monotonic, panicked_at: OnceLock::new() }
    }

    /// Returns the result of `read`, or `None` if the application's clock panics or has panicked before.
    fn try_read<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        if self.panicked_at.get().is_some() {
            return None;
        }
        self.guard.catch(read).ok()
    }

    #[cold]
    fn extrapolate(&self) -> ClockReading {
        let now = SystemClock.monotonic();
        let panicked_at = *self.panicked_at.get_or_init(|| now);
        let elapsed = now.since(panicked_at);
        ClockReading {
            wall: Timestamp(self.last_wall.load(Ordering::Relaxed)) + elapsed,
            monotonic: MonotonicTime(self.last_monotonic.load(Ordering::Relaxed)).after(elapsed),
        }
    }

    fn record_wall(&self, time: Timestamp) {
        // Every send reads the wall clock. Writing only the changes keeps the threads from contending for this field.
        if self.last_wall.load(Ordering::Relaxed) != time.0 {
            self.last_wall.store(time.0, Ordering::Relaxed);
        }
    }

    fn record_monotonic(&self, time: MonotonicTime) {
        self.last_monotonic.fetch_max(time.0, Ordering::Relaxed);
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide the application's")]
impl Clock for GuardedClock {
    fn wall(&self) -> Timestamp {
        let Some(time) = self.try_read(|| self.inner.wall()) else { return self.extrapolate().wall };
        self.record_wall(time);
        time
    }

    fn monotonic(&self) -> MonotonicTime {
        let Some(time) = self.try_read(|| self.inner.monotonic()) else { return self.extrapolate().monotonic };
        self.record_monotonic(time);
        time
    }

    fn now(&self) -> ClockReading {
        let Some(now) = self.try_read(|| self.inner.now()) else { return self.extrapolate() };
        self.record_wall(now.wall);
        self.record_monotonic(now.monotonic);
        now
    }

    fn as_manual(&self) -> Option<&ManualClock> {
        self.try_read(|| self.inner.as_manual())?
    }
}

impl fmt::Debug for GuardedClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}
