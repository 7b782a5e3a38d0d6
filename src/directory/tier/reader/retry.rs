//! Decides when to repeat a failed read of the store, and when to report its error.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::error::{Error, ErrorKind};
use crate::tiering::bucket::CORRUPT_ATTEMPTS;
use crate::tiering::retries::{RETRY_TIME, StoreBackoff};

/// The failures of one read.
pub(super) struct Retry {
    pub(super) runner: Runner,
    started_at: MonotonicTime,
    corrupt_attempts: u32,
    backoff: StoreBackoff,
}

/// The thread that runs the jobs of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Runner {
    Background,
    /// The blocked reader itself, in a log without background threads. It must not wait for a timer, because the clock
    /// may be a manual one that only the reader's thread advances.
    Reader,
}

pub(super) struct RetryDecision {
    pub(super) should_report: bool,
    /// The time until the next attempt.
    pub(super) delay: Duration,
}

impl Retry {
    pub(super) fn new(now: MonotonicTime, runner: Runner) -> Self {
        Self { runner, started_at: now, corrupt_attempts: 0, backoff: StoreBackoff::default() }
    }

    /// Returns whether an object has seemed missing or corrupt. The cause can be an outdated manifest in the cache,
    /// which lists objects that have been deleted since.
    pub(super) const fn should_reload_manifest(&self) -> bool {
        self.corrupt_attempts > 0
    }

    pub(super) fn record_failure(&mut self, error: &Error, now: MonotonicTime, random: u64) -> RetryDecision {
        if error.kind() == ErrorKind::Corruption {
            self.corrupt_attempts += 1;
            if self.corrupt_attempts < CORRUPT_ATTEMPTS {
                return RetryDecision { should_report: false, delay: Duration::ZERO };
            }
        }
        let should_report = !self.waits_after(error) || now.since(self.started_at) >= RETRY_TIME;
        RetryDecision { should_report, delay: self.backoff.next_delay(random) }
    }

    /// Returns whether the reader waits for the cause of `error` to go away.
    pub(super) fn waits_after(&self, error: &Error) -> bool {
        error.kind() == ErrorKind::Retriable && self.runner == Runner::Background
    }
}
