//! Repeats a failed request, so that work of many requests keeps its progress.
//!
//! Work that started over after each error would never finish on a store that fails now and then. A request that is
//! part of such work is therefore repeated where it has failed. The request gets [`MIN_ATTEMPTS`] attempts as long as
//! the store is *working*. The store counts as working from each successful request until some request has used up its
//! retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use crate::clock::{Clock as _, MonotonicTime, SystemClock};
use crate::error::{Error, Result};
use crate::util::backoff::Backoff;
use crate::util::random::Random;

/// The time after which a caller that waits for the store gets an error.
pub(crate) const RETRY_TIME: Duration = Duration::from_secs(30);
/// If one request in seven fails, this many failures in a row happen once in 280 million requests.
const MIN_ATTEMPTS: u32 = 10;
/// A request is given up after this time even if it has had fewer than [`MIN_ATTEMPTS`]. This matters if a working
/// store begins to hang, so that each attempt lasts until its timeout.
const MAX_RETRY_TIME: Duration = Duration::from_secs(120);
/// The limit of a [`StoreBackoff`].
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How a bucket repeats a request that the store has failed to answer.
#[derive(Clone, Debug, Default)]
pub(crate) enum RetryMode {
    #[default]
    Never,
    /// Repeats it without a pause, and only while the store is working. For a thread that must not sleep.
    AtOnce,
    /// Repeats it for at least [`RETRY_TIME`].
    WithPauses(Arc<dyn Pause>),
}

/// Passes the time between two attempts.
pub(crate) trait Pause: fmt::Debug + Send + Sync {
    /// Blocks for `delay` after an attempt has failed with `cause`. An error ends the attempts.
    fn wait(&self, delay: Duration, cause: &Error) -> Result<()>;
}

/// The pause of an application's thread.
#[derive(Debug)]
pub(super) struct Sleep;

impl Pause for Sleep {
    fn wait(&self, delay: Duration, _cause: &Error) -> Result<()> {
        std::thread::sleep(delay);
        Ok(())
    }
}

/// Decides whether to repeat a request. Clones share what they know about the store.
#[derive(Clone, Debug, Default)]
pub(super) struct Retries {
    pub(super) mode: RetryMode,
    is_store_working: Arc<AtomicBool>,
}

impl Retries {
    pub(super) fn record_success(&self) {
        self.is_store_working.store(true, Ordering::Relaxed);
    }

    /// Returns once it is time for the next attempt. Returns `error` if there must be none.
    pub(super) fn prepare_retry(&self, failures: &mut Failures, kind: io::ErrorKind, error: Error) -> Result<()> {
        failures.count += 1;
        let now = SystemClock.monotonic();
        let is_occasional = self.is_store_working.load(Ordering::Relaxed) && failures.may_be_occasional(now);
        match &self.mode {
            RetryMode::Never => Err(error),
            RetryMode::AtOnce if is_occasional => Ok(()),
            RetryMode::WithPauses(pause) if is_occasional || failures.has_time_left(now) => {
                pause.wait(failures.next_delay(kind), &error)
            }
            RetryMode::AtOnce | RetryMode::WithPauses(_) => {
                self.is_store_working.store(false, Ordering::Relaxed);
                Err(error)
            }
        }
    }
}

/// The failed attempts of one request.
pub(super) struct Failures {
    started_at: MonotonicTime,
    count: u32,
    /// The pauses so far, and a fixed time for each timeout.
    waited: Duration,
    backoff: StoreBackoff,
}

impl Failures {
    pub(super) fn new(started_at: MonotonicTime) -> Self {
        Self { started_at, count: 0, waited: Duration::ZERO, backoff: StoreBackoff::default() }
    }

    /// Returns whether the failures so far can still be bad luck with a working store, rather than an outage.
    fn may_be_occasional(&self, now: MonotonicTime) -> bool {
        self.count < MIN_ATTEMPTS && now.since(self.started_at) < MAX_RETRY_TIME
    }

    fn has_time_left(&self, now: MonotonicTime) -> bool {
        self.waited.max(now.since(self.started_at)) < RETRY_TIME
    }

    fn next_delay(&mut self, kind: io::ErrorKind) -> Duration {
        // Count each timeout as half of the retry time. No time is then left after the third timeout, even if the
        // store's own time limit is much shorter.
        if kind == io::ErrorKind::TimedOut {
            self.waited += RETRY_TIME / 2;
        }
        // Make the first retry at once. Most failures affect only one attempt, for example because the server has
        // closed an idle connection.
        if self.count == 1 {
            return Duration::ZERO;
        }
        let delay = self.backoff.next_delay(Random::from_system().below(u64::MAX));
        self.waited += delay;
        delay
    }
}

/// Exponential backoff from 100 ms to 5 s, with jitter so that many partitions do not retry at once.
#[derive(Clone, Debug)]
pub(crate) struct StoreBackoff(Backoff);

impl Default for StoreBackoff {
    fn default() -> Self {
        Self(Backoff::between(Duration::from_millis(100), MAX_BACKOFF))
    }
}

impl StoreBackoff {
    /// Returns the time to wait before the next attempt. `random` selects it from the upper half of the current limit.
    pub(crate) fn next_delay(&mut self, random: u64) -> Duration {
        let limit_millis = u64::try_from(self.0.next_delay().as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(limit_millis - random % (limit_millis / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_count_towards_the_retry_time() {
        let start = MonotonicTime::default();
        let mut failures = Failures::new(start);
        assert!(!failures.has_time_left(start.after(RETRY_TIME)));
        assert!(failures.may_be_occasional(start.after(RETRY_TIME)));
        assert!(!failures.may_be_occasional(start.after(MAX_RETRY_TIME)));
        for _ in 0..2 {
            assert!(failures.has_time_left(start));
            failures.next_delay(io::ErrorKind::TimedOut);
        }
        assert!(!failures.has_time_left(start));
    }
}
