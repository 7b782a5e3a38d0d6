//! Chooses how many records a poll returns if the application has not set `max_poll_records`. Performs no I/O.
//!
//! A loop that commits after each poll processes one poll per commit. With 500 records and a commit of 20 ms, that is
//! 25,000 records per second, however quick its handler is. Polls therefore grow for as long as the commit takes a
//! large share of the loop's time. A slow handler keeps the smallest size, and so repeats few records after a crash.
//!
//! A handler's past speed says nothing about its next record. The group therefore allows one `max_poll_interval` for
//! every 500 records of a poll, and that limits how far polls can grow.

use std::time::Duration;

use crate::clock::MonotonicTime;

/// The size of the first poll, and the smallest. Kafka: `max.poll.records`.
pub(in crate::consumer) const BASE_RECORDS: usize = 500;
/// The most intervals that a poll gets. It then has 5,500 records.
const MAX_INTERVALS: u32 = 11;
/// The most time that a poll gets by growing, so that a handler that hangs loses its partitions within an hour.
const MAX_POLL_TIME: Duration = Duration::from_mins(55);
/// A poll is at most this multiple of the previous one, which is all that is known about the handler.
const MAX_GROWTH: usize = 2;
/// Polls grow until their handler takes this many times as long as their commit.
const HANDLER_TIME_PER_COMMIT_TIME: u32 = 4;
/// Polls grow no further once their handler takes this long, however slow the commits are.
const MAX_HANDLER_TIME: Duration = Duration::from_secs(1);

/// The limit on the records of a consumer's next poll.
pub(in crate::consumer) struct PollSize {
    limit: usize,
    max_limit: usize,
    /// Set from the end of a poll that has records until the start of the next poll.
    iteration: Option<Iteration>,
}

/// One iteration of the application's loop: from a poll that returns records to the next poll.
struct Iteration {
    records: usize,
    started_at: MonotonicTime,
    /// The duration of the iteration's last commit. Any earlier commits count as handler time, because a larger poll
    /// would not save them.
    commit_time: Duration,
}

impl PollSize {
    pub(in crate::consumer) fn new(max_poll_interval: Duration) -> Self {
        let fits = |intervals: &u32| max_poll_interval.saturating_mul(*intervals) <= MAX_POLL_TIME;
        let max_intervals = (2..=MAX_INTERVALS).rfind(fits).unwrap_or(1);
        Self { limit: BASE_RECORDS, max_limit: max_intervals as usize * BASE_RECORDS, iteration: None }
    }

    /// Returns how many times `max_poll_interval` the application gets for a poll of this many records.
    pub(in crate::consumer) fn intervals_for(records: usize) -> u32 {
        u32::try_from(records.div_ceil(BASE_RECORDS)).unwrap_or(MAX_INTERVALS).max(1)
    }

    /// Returns the limit for a poll that starts or continues at `now`.
    pub(in crate::consumer) fn limit(&mut self, now: MonotonicTime) -> usize {
        if let Some(iteration) = self.iteration.take() {
            self.limit = iteration.fitting_records(now).clamp(BASE_RECORDS, self.max_limit);
        }
        self.limit
    }

    pub(in crate::consumer) const fn record_poll(&mut self, records: usize, now: MonotonicTime) {
        self.iteration = Some(Iteration { records, started_at: now, commit_time: Duration::ZERO });
    }

    /// Records a commit that the application has waited for.
    pub(in crate::consumer) const fn record_commit(&mut self, duration: Duration) {
        if let Some(iteration) = &mut self.iteration {
            iteration.commit_time = duration;
        }
    }
}

impl Iteration {
    /// Returns the number of records that the handler could process in the target time, at its speed in this iteration.
    ///
    /// If 1,000 records took 50 ms and their commit 20 ms, the target is 80 ms, and the next poll has 1,600 records.
    fn fitting_records(&self, ended_at: MonotonicTime) -> usize {
        let handler_time = ended_at.since(self.started_at).saturating_sub(self.commit_time);
        let target_time = MAX_HANDLER_TIME.min(self.commit_time * HANDLER_TIME_PER_COMMIT_TIME);
        let fitting = self.records as u128 * target_time.as_nanos() / handler_time.as_nanos().max(1);
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX);
        fitting.min(MAX_GROWTH * self.records)
    }
}
