//! Delays between retries.

use std::fmt::Display;
use std::time::Duration;

use super::trace::{self, Fields};
use crate::error::Error;

const INITIAL_DELAY: Duration = Duration::from_millis(20);
const INITIAL_ELECTION_DELAY: Duration = Duration::from_millis(5);
const MAX_DELAY: Duration = Duration::from_millis(250);

/// Exponential backoff, by default up to 250 ms (Kafka: `retry.backoff.ms` and `retry.backoff.max.ms`).
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    initial: Duration,
    max: Duration,
    delay: Duration,
    /// Each delay grows by itself divided by this number.
    growth_divisor: u32,
}

impl Backoff {
    /// Creates a backoff that starts at 20 ms.
    pub(crate) const fn new() -> Self {
        Self::starting_at(INITIAL_DELAY)
    }

    /// Creates a backoff that starts at `initial`. If that exceeds the maximum delay, every delay equals `initial`.
    pub(crate) const fn starting_at(initial: Duration) -> Self {
        Self::between(initial, MAX_DELAY)
    }

    /// Creates a backoff that doubles from `initial` up to `max`.
    pub(crate) const fn between(initial: Duration, max: Duration) -> Self {
        Self { initial, max, delay: initial, growth_divisor: 1 }
    }

    /// Creates a backoff for requests to a newly elected leader that is not ready yet.
    ///
    /// The delay starts at 5 ms and grows by a quarter, so it is at most 5 ms plus a quarter of the time waited so far.
    /// If the leader is ready after 100 ms, the next retry follows within 30 ms.
    pub(crate) const fn after_election() -> Self {
        Self { growth_divisor: 4, ..Self::starting_at(INITIAL_ELECTION_DELAY) }
    }

    /// Returns the time to wait before the next retry.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let delay = self.delay;
        self.delay = delay.saturating_add(delay / self.growth_divisor).min(self.max).max(self.initial);
        delay
    }

    /// Like [`Self::next_delay`], for a `request` in a cluster that has failed with `cause`. Logs both.
    pub(crate) fn after_failure(&mut self, subject: Fields<'_>, request: impl Display, cause: &Error) -> Duration {
        let delay = self.next_delay();
        trace::event!(
            DEBUG,
            "taffrail::cluster::retry",
            subject,
            error = cause,
            "{request} failed, backing off for {delay:?}"
        );
        delay
    }

    /// Overrides the next delay, even beyond the maximum. The later ones grow from it.
    pub(crate) const fn set_next_delay(&mut self, delay: Duration) {
        self.delay = delay;
    }

    pub(crate) const fn reset(&mut self) {
        self.delay = self.initial;
    }
}
