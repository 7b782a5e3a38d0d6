//! Tells jumps of the wall clock from the passing of time.
//!
//! A *jump* is a change of the wall clock by more than 10 seconds relative to the monotonic clock. It may be a mistake,
//! so it is *confirmed* only after it has lasted for a while. Until then, the *trusted* time continues as if there had
//! been no jump, and the true time is taken to lie between the trusted time and the wall clock.

use std::time::Duration;

use super::{ClockReading, MonotonicTime};
use crate::types::Timestamp;

/// Changes of the wall clock up to this size count as drift, and take effect immediately.
pub(crate) const MAX_DRIFT_MS: u64 = 10_000;
/// A larger change forwards is confirmed, and takes effect, once it has lasted for this long.
pub(crate) const JUMP_CONFIRMATION: Duration = Duration::from_hours(1);
/// The same for a change backwards. The wait is longer, because trusting a clock that is wrongly behind is dangerous:
/// its later correction would be a jump forwards, which expires records. Waiting costs little, because the ages of
/// records still grow with the monotonic clock.
const BACKWARD_JUMP_CONFIRMATION: Duration = Duration::from_hours(7 * 24);

/// The range in which the true time lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WallBounds {
    /// The lower bound. Use it to decide whether something has expired, so that nothing expires early.
    pub(crate) earliest: Timestamp,
    /// The upper bound. Use it as the start of a period after which something expires, so that the period is never too
    /// short.
    pub(crate) latest: Timestamp,
}

impl WallBounds {
    pub(crate) const fn exactly(time: Timestamp) -> Self {
        Self { earliest: time, latest: time }
    }

    pub(crate) const fn width(self) -> Duration {
        Duration::from_millis(self.latest.0.abs_diff(self.earliest.0))
    }

    /// Returns whether `time` differs from neither bound by more than a drift.
    pub(crate) const fn agrees_with(self, time: Timestamp) -> bool {
        self.earliest.0.abs_diff(time.0) <= MAX_DRIFT_MS && self.latest.0.abs_diff(time.0) <= MAX_DRIFT_MS
    }

    pub(crate) fn after(self, duration: Duration) -> Self {
        Self { earliest: self.earliest + duration, latest: self.latest + duration }
    }

    pub(crate) fn before(self, duration: Duration) -> Self {
        Self { earliest: self.earliest - duration, latest: self.latest - duration }
    }
}

/// Detects jumps of the wall clock by tracking its *skew*: wall-clock time minus monotonic time, in milliseconds.
///
/// Suspending the machine looks like a forward jump, because the monotonic clock stops while the machine is suspended.
/// So does the time between two runs of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JumpDetector {
    /// The skew without the unconfirmed jump.
    trusted_skew: i64,
    latest_skew: i64,
    jump: Option<UnconfirmedJump>,
}

/// A jump of the wall clock that has not lasted long enough yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UnconfirmedJump {
    /// In milliseconds on the monotonic clock. This is before the clock's origin if an earlier run saw the jump.
    started_at_ms: i64,
    /// The size in milliseconds (negative if backwards). If the wall clock moves again during the wait, this keeps the
    /// size closest to zero, because only that much has lasted for the whole wait.
    size_ms: i64,
}

/// The state of a [`JumpDetector`] in wall-clock times, which keep their meaning after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClockCheckpoint {
    /// The time without the unconfirmed jump.
    pub(crate) trusted: Timestamp,
    /// The size of the unconfirmed jump, or zero.
    pub(crate) jump_ms: i64,
    /// When that jump was first seen. If the wall clock has moved again since, this time has moved with it.
    pub(crate) jump_seen_at: Timestamp,
}

impl JumpDetector {
    /// Creates a detector for which `now` is correct.
    pub(crate) fn trusting(now: ClockReading) -> Self {
        Self { trusted_skew: skew(now), latest_skew: skew(now), jump: None }
    }

    /// Creates a detector that continues from `previous`, as if no time had passed between it and `opened_at`. The
    /// next reading therefore shows the time between the two runs as a jump forwards.
    pub(crate) fn resume(previous: ClockCheckpoint, opened_at: MonotonicTime, now: ClockReading) -> Self {
        let trusted_skew = skew(ClockReading::new(previous.trusted, opened_at));
        let lasted_ms = now.wall.0.saturating_sub(previous.jump_seen_at.0).max(0);
        let jump = UnconfirmedJump {
            started_at_ms: millis(now.monotonic).saturating_sub(lasted_ms),
            size_ms: previous.jump_ms,
        };
        Self { trusted_skew, latest_skew: trusted_skew, jump: (jump.size_ms != 0).then_some(jump) }
    }

    /// Records a reading, and returns the bounds of the true time. They differ only during an unconfirmed jump.
    pub(crate) fn observe(&mut self, now: ClockReading) -> WallBounds {
        let now_ms = millis(now.monotonic);
        self.latest_skew = skew(now);
        let size_ms = self.unconfirmed_ms();
        // Another jump in the same direction does not restart the wait. Otherwise, a machine that is suspended often
        // would never confirm a jump.
        let mut jump = self.jump.filter(|jump| jump.size_ms.signum() == size_ms.signum());
        if let Some(ongoing) = &mut jump {
            ongoing.size_ms = std::cmp::min_by_key(ongoing.size_ms, size_ms, |size| size.unsigned_abs());
        }
        if let Some(confirmed) = jump.take_if(|jump| jump.has_lasted(now_ms)) {
            self.trusted_skew = self.trusted_skew.saturating_add(confirmed.size_ms);
        }
        if self.unconfirmed_ms().unsigned_abs() <= MAX_DRIFT_MS {
            self.trusted_skew = self.latest_skew;
            self.jump = None;
        } else {
            self.jump = jump.or(Some(UnconfirmedJump { started_at_ms: now_ms, size_ms: self.unconfirmed_ms() }));
        }

        let expected = Timestamp(self.trusted_skew.saturating_add(now_ms));
        WallBounds { earliest: expected.min(now.wall), latest: expected.max(now.wall) }
    }

    /// Returns how far the last reading was ahead of the trusted time, in milliseconds.
    pub(crate) const fn unconfirmed_ms(&self) -> i64 {
        self.latest_skew.saturating_sub(self.trusted_skew)
    }

    pub(crate) fn checkpoint(&self, now: MonotonicTime) -> ClockCheckpoint {
        let trusted = Timestamp(self.trusted_skew.saturating_add(millis(now)));
        let Some(UnconfirmedJump { started_at_ms, size_ms }) = self.jump else {
            return ClockCheckpoint { trusted, ..ClockCheckpoint::default() };
        };
        // `resume` subtracts this time from the wall clock to learn how long the jump has lasted. Suppose that the
        // clock jumps forwards by another day, 10 minutes after the first jump. With the latest skew, the result is
        // still 10 minutes. With the skew of the first jump, it would include that day, and confirm the jump at once.
        let jump_seen_at = Timestamp(self.latest_skew.saturating_add(started_at_ms));
        ClockCheckpoint { trusted, jump_ms: size_ms, jump_seen_at }
    }
}

impl UnconfirmedJump {
    fn has_lasted(self, now_ms: i64) -> bool {
        let required = if self.size_ms > 0 { JUMP_CONFIRMATION } else { BACKWARD_JUMP_CONFIRMATION };
        let lasted_ms = u64::try_from(now_ms.saturating_sub(self.started_at_ms)).unwrap_or(0);
        Duration::from_millis(lasted_ms) >= required
    }
}

const fn millis(time: MonotonicTime) -> i64 {
    (time.0 / 1_000_000).cast_signed()
}

const fn skew(now: ClockReading) -> i64 {
    now.wall.0.saturating_sub(millis(now.monotonic))
}
