//! Wrong timestamps and wrong wall clocks, which neither shorten nor prolong the life of a record. The cluster
//! simulator uses them too.

use std::time::Duration;

use taffrail::Timestamp;

use super::rng::Rng;

const DAY_MS: i64 = 86_400_000;

/// Returns how far a wrong clock is ahead, in milliseconds. A negative number means that it is behind.
pub(super) fn clock_error_ms(rng: &mut Rng) -> i64 {
    rng.pick(&[8, 8, 8, 400, -8, -400]) * DAY_MS
}

/// Sometimes returns a timestamp that a producer could give to a record at `now`, although it is far from `now`.
pub(super) fn timestamp(rng: &mut Rng, now: Timestamp) -> Option<Timestamp> {
    let seconds = now.0 / 1_000;
    let microseconds = now.0 * 1_000;
    let timestamp = rng.pick(&[seconds, seconds, now.0 - 90 * DAY_MS, 0, now.0 + 90 * DAY_MS, microseconds]);
    rng.one_in(3).then_some(Timestamp(timestamp))
}

/// Returns the time after its append by which a record must be gone, if its topic names `age`.
pub(super) fn max_lifetime(age: Duration) -> Duration {
    2 * age + Duration::from_hours(1)
}
