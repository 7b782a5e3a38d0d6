//! Decides when to ask one peer for the state of the outstanding calls. Performs no I/O.
//!
//! A late response rarely means that a frame was lost. More often the link, the peer or its disk is slow, and queries
//! would add to the load. A call therefore waits for longer than similar calls have taken, and the queries of all calls
//! share one frame. Only a link that has lost a frame is asked early and often.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::protocol::is_long_poll;
use crate::util::collections::SortedMap;

/// No query is sent for a call that is younger than this.
pub(super) const MIN_DELAY: Duration = Duration::from_millis(20);
/// The time between the queries on a link that has not lost a frame recently.
pub(super) const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a lost frame makes further losses likely.
const LOSS_MEMORY: Duration = Duration::from_secs(5);
/// The longest delay, except for that of a long poll on a slow link. It limits the wait for a lost frame.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(300);
const _: () = assert!(MIN_DELAY.as_millis() <= MAX_DELAY.as_millis(), "`clamp` would panic");
/// The upper limit on the expected duration of a call.
pub(super) const MAX_EXPECTED_DURATION: Duration = Duration::from_secs(1);
/// An expected duration is halved at most once in this time.
const HALF_LIFE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct StatusSchedule {
    /// The expected durations by API key.
    durations: SortedMap<i16, ExpectedDuration>,
    last_loss_at: Option<MonotonicTime>,
    /// The time of the latest query for the *bulk* calls, which transfer records (`true`), and for the others
    /// (`false`). A transport can queue them separately.
    last_query_at: SortedMap<bool, MonotonicTime>,
}

/// The longest of the recent durations.
#[derive(Default)]
struct ExpectedDuration {
    duration: Duration,
    changed_at: MonotonicTime,
}

impl StatusSchedule {
    /// Returns the time until a new call first asks for a status query.
    pub(super) fn first_delay(&self, api_key: i16, now: MonotonicTime) -> Duration {
        if self.is_lossy(now) {
            return MIN_DELAY;
        }
        let expected = self.durations.get(&api_key).map_or(Duration::ZERO, |expected| expected.duration);
        let delay = (2 * expected).clamp(MIN_DELAY, MAX_DELAY);
        if !is_long_poll(api_key) {
            return delay;
        }
        // A long poll is a request that the peer holds until it has something to report. Wait for over half of its
        // expected duration, so that it causes only one query in an idle cluster. If polls take 1 s, the first query is
        // sent after 600 ms, and the poll ends before the second is due.
        delay.max(expected * 3 / 5)
    }

    /// Records a query for the calls with this bulk flag. Returns `false` instead if the previous one is too recent.
    pub(super) fn try_query(&mut self, is_bulk: bool, now: MonotonicTime) -> bool {
        let interval = if self.is_lossy(now) { MIN_DELAY } else { QUERY_INTERVAL };
        if self.last_query_at.get(&is_bulk).is_some_and(|time| now.since(*time) < interval) {
            return false;
        }
        self.last_query_at.insert(is_bulk, now);
        true
    }

    /// Records the duration of a call that has lost no frame.
    pub(super) fn record_duration(&mut self, api_key: i16, duration: Duration, now: MonotonicTime) {
        let expected = self.durations.entry(api_key).or_default();
        // A longer duration takes effect at once. A shorter one lowers the expectation by at most half per `HALF_LIFE`.
        if duration < expected.duration && now.since(expected.changed_at) < HALF_LIFE {
            return;
        }
        expected.duration = duration.clamp(expected.duration / 2, MAX_EXPECTED_DURATION);
        expected.changed_at = now;
    }

    pub(super) const fn record_loss(&mut self, now: MonotonicTime) {
        self.last_loss_at = Some(now);
    }

    fn is_lossy(&self, now: MonotonicTime) -> bool {
        self.last_loss_at.is_some_and(|time| now.since(time) < LOSS_MEMORY)
    }
}
