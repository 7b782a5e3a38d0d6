//! Repeats the records of a poll whose handler has failed, and finds the record that fails. Performs no I/O.
//!
//! A poll has *failed* if its transaction is aborted, or if the application seeks back to the committed offsets before
//! it has processed the poll. Its partitions are then polled apart from the others, until they have passed its records.
//!
//! The first retry is immediate, and has as many records as the poll had. Each further failure starts a backoff, and
//! makes the retries smaller. Suppose that a poll has the offsets 0 to 499, and that the handler always fails on 100:
//!
//! | Records in a retry | Retries that succeed | Retry that fails |
//! |--:|---|---|
//! | 500 | | 0 to 499 |
//! | 63 | 0 to 62 | 63 to 125 |
//! | 8 | 63 to 94 | 95 to 102 |
//! | 1 | 95 to 99 | 100 |
//!
//! The group's offset then names the failing record. A partition that was not in the failed retry is polled as usual
//! again, so a stuck record stops only its own partition.

use std::ops::Range;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::consumer::consumer_records::ConsumerRecords;
use crate::consumer::processing::RetryBackoff;
use crate::consumer::subscription_state::SubscriptionState;
use crate::group::state_machine::PartitionSet;
use crate::ids::PartitionId;
use crate::types::Offset;
use crate::util::collections::SortedMap;

/// Each failed retry divides the size of the next ones by this.
const NARROWING_FACTOR: usize = 8;

/// The offsets of a poll, by partition.
pub(super) type PolledOffsets = SortedMap<PartitionId, FailedOffsets>;

/// One partition's part of a failed poll.
pub(super) struct FailedOffsets {
    /// Where the retry starts. This is before the failed records if earlier polls have not been committed.
    pub(super) restart: Offset,
    pub(super) failed: Range<Offset>,
}

/// The failed polls whose records have not been processed yet. No two of them share a partition.
pub(in crate::consumer) struct Retries {
    backoff: RetryBackoff,
    failed_polls: Vec<FailedPoll>,
    pause: Pause,
}

/// The time after a failed retry in which no other retry starts. If many partitions are stuck, it leaves time for the
/// other partitions, and limits the output that the retries abort.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pause {
    /// It starts with the next poll, because a loop that sleeps after a failure would otherwise miss it.
    Due,
    Until(MonotonicTime),
}

pub(in crate::consumer) struct FailedPoll {
    offsets: PolledOffsets,
    /// Whether the poll had only one record, which is therefore the one that fails.
    has_single_record: bool,
    /// The limit on the records of a retry.
    pub(in crate::consumer) max_records: usize,
    /// Includes the failures of the larger polls that had these records.
    pub(super) failures: u32,
    first_failure_at: MonotonicTime,
    backoff_end: MonotonicTime,
}

impl FailedPoll {
    pub(in crate::consumer) fn partitions(&self) -> PartitionSet {
        self.offsets.keys().copied().collect()
    }

    /// If the poll had only one record, returns its partition and the position before it.
    pub(super) fn single_record(&self) -> Option<(PartitionId, Offset)> {
        let (partition, offsets) = self.offsets.first_key_value()?;
        self.has_single_record.then_some((*partition, offsets.failed.start))
    }

    /// If the poll had only one record, and `retry` has that record, returns for how long it has been failing.
    pub(in crate::consumer) fn time_since_first_failure(
        &self,
        retry: &ConsumerRecords,
        now: MonotonicTime,
    ) -> Option<Duration> {
        let (_, offsets) = self.offsets.first_key_value().filter(|_| self.has_single_record)?;
        let record = retry.iter().next()?;
        offsets.failed.contains(&record.offset()).then(|| now.since(self.first_failure_at))
    }
}

impl Retries {
    pub(super) fn new(backoff: RetryBackoff) -> Self {
        Self { backoff, failed_polls: Vec::new(), pause: Pause::Until(MonotonicTime::default()) }
    }

    pub(in crate::consumer) const fn is_empty(&self) -> bool {
        self.failed_polls.is_empty()
    }

    /// Records the failure of a poll that had at most `max_count` records at `offsets`.
    pub(super) fn record_failure(
        &mut self,
        offsets: PolledOffsets,
        max_count: usize,
        now: MonotonicTime,
    ) -> &FailedPoll {
        let offset_count: u64 = offsets.values().map(|part| part.failed.end.0 - part.failed.start.0).sum();
        let count = usize::try_from(offset_count).map_or(max_count, |count| count.min(max_count)).max(1);
        let is_retried = |poll: &mut FailedPoll| poll.offsets.keys().any(|partition| offsets.contains_key(partition));
        let retried = self.failed_polls.extract_if(.., is_retried).max_by_key(|poll| poll.failures);
        let has_single_record = count == 1;
        let mut failed = FailedPoll {
            offsets,
            has_single_record,
            max_records: count,
            failures: 1,
            first_failure_at: now,
            backoff_end: now,
        };
        if let Some(earlier) = retried {
            failed.max_records = count.min(earlier.max_records).div_ceil(NARROWING_FACTOR);
            failed.failures = earlier.failures.saturating_add(1);
            failed.first_failure_at = earlier.first_failure_at;
            failed.backoff_end = now.after(self.backoff.delay(earlier.failures));
            self.pause = Pause::Due;
        }
        self.failed_polls.push_mut(failed)
    }

    /// Forgets the partitions that have passed their failed records, have moved elsewhere, or are no longer assigned.
    pub(in crate::consumer) fn remove_finished(&mut self, assignment: &SubscriptionState) {
        let held = self.partitions();
        let positions: SortedMap<_, _> =
            assignment.states_in(&held).map(|state| (state.partition_id(), state.processed_position())).collect();
        for poll in &mut self.failed_polls {
            poll.offsets.retain(|partition, offsets| match positions.get(partition) {
                None => false,
                // The committed offset is being looked up.
                Some(None) => true,
                Some(Some(position)) => (offsets.restart..offsets.failed.end).contains(&position.offset),
            });
        }
        self.failed_polls.retain(|poll| !poll.offsets.is_empty());
    }

    /// Returns the partitions that only retries may read.
    pub(in crate::consumer) fn partitions(&self) -> PartitionSet {
        self.failed_polls.iter().flat_map(|poll| poll.offsets.keys().copied()).collect()
    }

    /// Starts the pause, if a retry has failed since the last call.
    pub(in crate::consumer) fn start_pause(&mut self, now: MonotonicTime) {
        if self.pause == Pause::Due {
            self.pause = Pause::Until(now.after(self.backoff.initial.min(RetryBackoff::default().initial)));
        }
    }

    pub(in crate::consumer) fn is_backing_off(&self, now: MonotonicTime) -> bool {
        self.next_due(now).is_some()
    }

    /// Returns the polls that may be retried, starting with the one that has failed the longest time ago.
    pub(in crate::consumer) fn due(&self, now: MonotonicTime) -> impl Iterator<Item = &FailedPoll> {
        self.failed_polls.iter().filter(move |poll| self.retry_time(poll) <= now)
    }

    /// Returns the next time after `now` at which a retry becomes due.
    pub(in crate::consumer) fn next_due(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.failed_polls.iter().map(|poll| self.retry_time(poll)).filter(|time| *time > now).min()
    }

    fn retry_time(&self, poll: &FailedPoll) -> MonotonicTime {
        match self.pause {
            Pause::Due => MonotonicTime(u64::MAX),
            Pause::Until(end) => poll.backoff_end.max(end),
        }
    }
}
