//! Connects a consumer's assignment to its [`ProcessingTracker`]s and its [`Dispatcher`].
//!
//! - A partition's tracker knows the *unconfirmed* records of ordinary polls: those that were returned since the
//!   application last polled or committed.
//! - The dispatcher has a *queue* for each partition, with the *unfinished* records for concurrent handlers: those that
//!   are not marked as done. Such a record is *pending* while a handler has it.
//!
//! The manager also repeats the polls that have failed, fills the queues, reports records that stay unfinished, and
//! runs the *handover*, in which revoked partitions wait for their handlers.

mod handover;
mod retries;

use std::sync::Arc;
use std::time::Duration;

use self::handover::Handover;
pub(super) use self::handover::{AwaitedRecord, Drained};
use self::retries::{FailedOffsets, PolledOffsets, Retries};
use super::consumer_record::ConsumerRecord;
use super::consumer_records::{ConsumerRecords, PartitionRecords};
use super::fetcher::{FetchBound, FetchOutcome, Fetcher, Handling, Selection};
use super::membership::PollLease;
use super::processing::{Dispatcher, Gate, PendingGauges, PendingOptions, ProcessingTracker, QueueHandle, Ticket};
use super::subscription_state::{PartitionSelector, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::state_machine::{PartitionSet, PendingRevocation};
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::types::{Offset, TopicPartition};
use crate::util::sync::listener_waker;

/// The longest time between two searches for records that stay unfinished. A background error expires unless it is
/// reported again.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(MAX_REPORT_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// A record is reported once it has failed this many times.
const FAILURES_TO_REPORT: u32 = 10;

/// Tracks which of the fetched records the application has processed.
pub(super) struct ProcessingManager {
    /// The trackers of the partitions that may have unconfirmed records.
    recent: Vec<ProcessingTracker>,
    /// An upper bound on the number of unconfirmed records.
    unconfirmed_count: usize,
    /// The lease of the unconfirmed records, if a member has polled any.
    lease: Option<Arc<PollLease>>,
    retries: Retries,
    /// When the next retry becomes due that the latest fetch has had to leave out.
    next_retry: Option<MonotonicTime>,
    dispatcher: Dispatcher,
    /// `None` until there are queues.
    gauges: Option<Arc<PendingGauges>>,
    max_poll_interval: Duration,
    /// The value of the assignment's change counter when the queues were last configured. `None` until the first poll
    /// for pending records, before which there are no queues.
    configured_revision: Option<u64>,
    next_backoff_end: Option<MonotonicTime>,
    next_report: MonotonicTime,
    /// The oldest pending record, and since when it is known to be the oldest.
    oldest_pending: Option<(Ticket, MonotonicTime)>,
    handover: Handover,
}

impl ProcessingManager {
    pub(super) fn new(fetcher: &Fetcher, group: &str, options: PendingOptions, max_poll_interval: Duration) -> Self {
        Self {
            recent: Vec::new(),
            unconfirmed_count: 0,
            lease: None,
            retries: Retries::new(options.backoff),
            next_retry: None,
            dispatcher: Dispatcher::new(group, Arc::clone(fetcher.node().clock()), options),
            gauges: None,
            max_poll_interval,
            configured_revision: None,
            next_backoff_end: None,
            next_report: fetcher.now(),
            oldest_pending: None,
            handover: Handover::default(),
        }
    }

    pub(super) const fn max_poll_interval(&self) -> Duration {
        self.max_poll_interval
    }
}

/// The records of ordinary polls.
impl ProcessingManager {
    /// Fetches the records of an ordinary poll: a retry if one is due, and otherwise those of the other partitions.
    pub(super) fn fetch(&mut self, fetcher: &mut Fetcher, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        if self.retries.is_empty() {
            return fetcher.fetch(bound);
        }
        self.retries.remove_finished(fetcher.assignment());
        let now = fetcher.now();
        self.retries.start_pause(now);
        self.next_retry = self.retries.next_due(now);
        for failed in self.retries.due(now) {
            let selection = Selection::Retry { partitions: failed.partitions(), max_records: failed.max_records };
            match fetcher.fetch_selected(selection, bound)? {
                FetchOutcome::Idle => {}
                FetchOutcome::Records(mut records) => {
                    records.time_since_first_failure = failed.time_since_first_failure(&records, now);
                    return Ok(FetchOutcome::Records(records));
                }
                outcome => return Ok(outcome),
            }
        }
        fetcher.fetch_selected(Selection::Except(self.retries.partitions()), bound)
    }

    /// Records that an ordinary poll is about to return `records`, of which there are at most `max_count`.
    pub(super) fn record_poll(&mut self, fetcher: &Fetcher, records: &mut ConsumerRecords, max_count: usize) {
        self.unconfirmed_count += if records.time_since_first_failure.is_some() { 1 } else { max_count };
        if let Some(membership) = fetcher.membership() {
            records.limit_to(self.lease.get_or_insert_with(|| membership.poll_lease()));
        }
    }

    pub(super) const fn has_unconfirmed_records(&self) -> bool {
        self.unconfirmed_count > 0
    }

    /// Records that the application has committed `offsets` of its own.
    pub(super) fn record_commit(&self, offsets: Vec<(TopicPartition, Offset)>) {
        if let Some(lease) = &self.lease {
            lease.record_commit(offsets);
        }
    }

    /// Returns `true` if a poll would have to wait before it repeats some failed records.
    pub(super) fn is_backing_off(&self, now: MonotonicTime) -> bool {
        self.retries.is_backing_off(now)
    }

    /// Returns `true` if the end of the member's lease has kept the application from some unconfirmed records.
    pub(super) fn has_withheld_records(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.has_ended())
    }

    /// Moves the positions back to the records that the end of the member's lease has kept from the application.
    pub(super) fn rewind_to_withheld(&self, fetcher: &mut Fetcher) {
        if let Some(lease) = self.lease.as_ref().filter(|lease| lease.has_ended()) {
            fetcher.assignment_mut().rewind_to_withheld(lease);
        }
    }

    /// Records that the application has processed the records that ordinary polls have given it.
    pub(super) fn confirm_all(&mut self, fetcher: &mut Fetcher) {
        if let Some(lease) = &self.lease {
            lease.finish();
        }
        self.rewind_to_withheld(fetcher);
        self.lease = None;
        self.unconfirmed_count = 0;
        for tracker in self.recent.drain(..) {
            tracker.confirm();
        }
    }

    /// Records that the application has failed to process the unconfirmed records of the selected partitions. The
    /// caller must move their positions back.
    pub(super) fn record_failure(&mut self, fetcher: &Fetcher, selector: PartitionSelector<'_>) {
        let assignment = fetcher.assignment();
        let mut offsets = PolledOffsets::new();
        for index in assignment.select(selector) {
            let state = &assignment.states()[index];
            if let Some(failed) = state.processing.as_ref().and_then(ProcessingTracker::unconfirmed_offsets) {
                let restart = state.committed.map_or(failed.start, |committed| committed.offset.min(failed.start));
                offsets.insert(state.partition_id(), FailedOffsets { restart, failed });
            }
        }
        if offsets.is_empty() {
            return;
        }
        let failed = self.retries.record_failure(offsets, self.unconfirmed_count, fetcher.now());
        if failed.failures >= FAILURES_TO_REPORT
            && let Some((id, offset)) = failed.single_record()
            && let Some(state) = assignment.states().iter().find(|state| state.partition_id() == id)
        {
            let reason = "its poll keeps failing, and should give up on it if it can never succeed";
            report_unfinished(fetcher, &Error::UnfinishedRecord { partition: state.topic_partition(), offset, reason });
        }
    }

    /// Returns the tracker of a partition for which the current poll has fetched `records`.
    pub(super) fn tracker(&mut self, fetcher: &mut Fetcher, records: &PartitionRecords) -> Result<ProcessingTracker> {
        let index = fetcher.partitions.index_of(records.topic(), records.partition())?;
        let tracker = fetcher.assignment_mut().state_mut(index).processing.get_or_insert_default();
        // A tracker with unconfirmed records is listed already.
        if tracker.first_unconfirmed().is_none() {
            self.recent.push(tracker.clone());
        }
        Ok(tracker.clone())
    }

    /// Records that an ordinary poll returns `records`.
    pub(super) fn add_unconfirmed(&mut self, fetcher: &mut Fetcher, records: &ConsumerRecords) -> Result<()> {
        for partition in records.partitions() {
            let tracker = self.tracker(fetcher, partition)?;
            tracker.add_unconfirmed(partition.start(), partition.next_offset());
        }
        Ok(())
    }
}

/// The records of concurrent handlers.
impl ProcessingManager {
    pub(super) const fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    /// Returns `true` once the application has polled for pending records.
    const fn has_queues(&self) -> bool {
        self.configured_revision.is_some()
    }

    /// Returns when a poll must update the manager and fetch again, even if nothing wakes it.
    pub(super) fn next_check(&self) -> Option<MonotonicTime> {
        let next_report = if self.has_queues() { Some(self.next_report) } else { None };
        [self.next_retry, self.next_backoff_end, self.handover.next_deadline(), next_report].into_iter().flatten().min()
    }

    /// Applies the changes of the assignment, ends the backoffs that are due, and reports the records that are stuck.
    pub(super) fn update(&mut self, fetcher: &mut Fetcher) {
        self.next_retry = None;
        let is_ordinary_poll = fetcher.settings.handling == Handling::Sequential;
        if is_ordinary_poll {
            if !self.has_queues() {
                return;
            }
            // The application has used concurrent handlers before. An ordinary poll does not read the queues, so it
            // must fetch their records again.
            self.rewind_to_unfinished(fetcher, |state| !state.paused);
        }
        self.configure_queues(fetcher);
        self.next_backoff_end = self.dispatcher.end_backoffs();
        let now = fetcher.now();
        if now >= self.next_report {
            self.next_report = now.after(MAX_REPORT_INTERVAL.min(self.max_poll_interval / 2));
            self.report_stuck_records(fetcher, now);
        }
    }

    /// Empties the queues of the selected partitions, and moves their positions back, so that ordinary polls fetch the
    /// unfinished records again. A partition with pending records keeps its queue, and is not fetched meanwhile.
    pub(super) fn rewind_to_unfinished(&self, fetcher: &mut Fetcher, is_selected: fn(&TopicPartitionState) -> bool) {
        if self.dispatcher.is_empty() {
            return;
        }
        let has_pending = |state: &TopicPartitionState| state.queue.as_ref().is_some_and(QueueHandle::has_pending);
        fetcher.assignment_mut().discard_unfinished_of(&|state| is_selected(state) && !has_pending(state));
    }

    /// If the assignment has changed, gives each partition a queue, and updates its gate and its waker.
    fn configure_queues(&mut self, fetcher: &mut Fetcher) {
        let revision = fetcher.assignment().revision();
        if self.configured_revision == Some(revision) {
            return;
        }
        self.configured_revision = Some(revision);
        if self.gauges.is_none() {
            self.gauges = PendingGauges::register(fetcher.node().env(), &self.dispatcher);
        }
        let partitions = fetcher.assignment().len();
        self.dispatcher.configure(partitions, fetcher.membership());
        for index in 0..partitions {
            let waker = listener_waker(fetcher.signal(), index);
            let state = fetcher.assignment_mut().state_mut(index);
            let gate = gate_of(state);
            let partition = state.partition_id();
            let queue = state.queue.get_or_insert_with(|| self.dispatcher.open_queue(partition, &state.topic));
            queue.configure(gate, waker);
        }
    }

    /// Fetches records into the queues, until these are full or there are no more. Never returns any records.
    ///
    /// A partition whose fetched records did not fit in memory must read them again, which costs a whole batch for a
    /// few records. Each call therefore reads only one such partition.
    pub(super) fn fill_queues(&self, fetcher: &mut Fetcher) -> Result<FetchOutcome> {
        fetcher.permit_repeated_read();
        while self.dispatcher.has_room() {
            match fetcher.fetch(None)? {
                FetchOutcome::Records(records) => add_to_queues(fetcher, records)?,
                // Another partition waits to read its records again, which only the next call permits.
                FetchOutcome::Idle if fetcher.round_robin.has_deferred_reads() => return Ok(FetchOutcome::Retry),
                outcome => return Ok(outcome),
            }
        }
        Ok(FetchOutcome::Idle)
    }

    fn report_stuck_records(&mut self, fetcher: &Fetcher, now: MonotonicTime) {
        // An attempt counts from its start, so attempt 11 is the first that shows 10 failures.
        for record in self.dispatcher.failing_records(FAILURES_TO_REPORT + 1) {
            report_stuck(fetcher, &record, "its handler keeps dropping it, and should give up if it can never succeed");
        }
        // Report only the oldest pending record. The later ones may just be waiting behind it for a free handler.
        let Some((ticket, record)) = self.dispatcher.oldest_pending() else { return };
        match self.oldest_pending {
            Some((oldest, since)) if oldest == ticket => {
                if now.since(since) >= self.max_poll_interval {
                    report_stuck(fetcher, &record, "its handler has kept it for longer than `max_poll_interval`");
                }
            }
            _ => self.oldest_pending = Some((ticket, now)),
        }
    }

    /// Stops reading the revoked partitions, and returns those whose work has ended. A partition gives up its records
    /// if it finishes none for `timeout`.
    pub(super) fn poll_handover(
        &mut self,
        fetcher: &mut Fetcher,
        revocation: &PendingRevocation,
        timeout: Duration,
    ) -> Drained {
        fetcher.assignment_mut().set_leaving(&revocation.partitions);
        self.handover.restart_reset_partitions(fetcher, revocation);
        self.update(fetcher);
        self.handover.poll(fetcher, revocation, timeout)
    }

    /// Records that no partition is being revoked.
    pub(super) fn end_handover(&mut self, fetcher: &mut Fetcher) {
        fetcher.assignment_mut().set_leaving(&PartitionSet::default());
        self.handover = Handover::default();
    }
}

fn add_to_queues(fetcher: &Fetcher, records: ConsumerRecords) -> Result<()> {
    for partition in records.into_partitions() {
        let index = fetcher.partitions.index_of(partition.topic(), partition.partition())?;
        let Some(queue) = &fetcher.assignment().states()[index].queue else {
            return Err(Error::Internal { reason: "a partition was fetched without a queue" });
        };
        queue.push(partition);
    }
    Ok(())
}

/// Returns which of a partition's queued records polls may return. Even if it is paused, a partition that is being
/// revoked returns the unfinished records before its finished ones, or the next owner would repeat finished work.
fn gate_of(state: &TopicPartitionState) -> Gate {
    if state.is_leaving && !state.is_deleted() {
        Gate::Leaving
    } else if state.paused || state.is_deleted() {
        Gate::Paused
    } else {
        Gate::Open
    }
}

fn report_stuck(fetcher: &Fetcher, record: &ConsumerRecord, reason: &'static str) {
    let partition = TopicPartition::from((record.topic(), record.partition()));
    report_unfinished(fetcher, &Error::UnfinishedRecord { partition, offset: record.offset(), reason });
}

fn report_unfinished(fetcher: &Fetcher, error: &Error) {
    report_error!(fetcher.node().env(), error, "an unfinished record holds up its partition");
}
