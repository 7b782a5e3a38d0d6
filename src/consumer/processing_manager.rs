//! Connects a consumer's assignment to its [`ProcessingTracker`]s and its [`Dispatcher`].

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::consumer_record::ConsumerRecord;
use super::consumer_records::{ConsumerRecords, PartitionRecords};
use super::fetcher::{FetchOutcome, Fetcher, Handling};
use super::processing::{Dispatcher, Gate, PendingOptions, ProcessingTracker, QueueHandle, Ticket};
use super::subscription_state::TopicPartitionState;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::log::runtime::background_errors::report_error;
use crate::log::runtime::next_deadline::earlier;
use crate::types::{Offset, TopicPartition};
use crate::util::sync::listener_waker;

/// The longest time between two searches for records that stay unfinished. A background error expires unless it is
/// reported again.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A record is reported once it has failed this many times.
const FAILURES_TO_REPORT: u32 = 10;

/// Tracks which of the fetched records the application has processed.
pub(super) struct ProcessingManager {
    /// The trackers of the partitions that may have unconfirmed records.
    recent: Vec<ProcessingTracker>,
    dispatcher: Dispatcher,
    max_poll_interval: Duration,
    /// The revision of the assignment that the queues are configured for. `None` until the first poll for pending
    /// records, before which there are no queues.
    configured_revision: Option<u64>,
    next_backoff_end: Option<MonotonicTime>,
    next_report: MonotonicTime,
    /// The oldest pending record, and since when it is known to be the oldest.
    oldest_pending: Option<(Ticket, MonotonicTime)>,
    /// When the current revocation was first noticed.
    handover_start: Option<MonotonicTime>,
    /// When the consumer stops waiting for the records of the partitions that are leaving.
    handover_deadline: Option<MonotonicTime>,
}

impl ProcessingManager {
    pub(super) fn new(fetcher: &Fetcher, options: PendingOptions, max_poll_interval: Duration) -> Self {
        Self {
            recent: Vec::new(),
            dispatcher: Dispatcher::new(Arc::clone(fetcher.node().clock()), options),
            max_poll_interval,
            configured_revision: None,
            next_backoff_end: None,
            next_report: fetcher.now(),
            oldest_pending: None,
            handover_start: None,
            handover_deadline: None,
        }
    }
}

/// The records of ordinary polls.
impl ProcessingManager {
    /// Records that the application has processed the records that ordinary polls have returned.
    pub(super) fn confirm_all(&mut self) {
        for tracker in self.recent.drain(..) {
            tracker.confirm();
        }
    }

    /// Returns the tracker of a partition for which the current poll has fetched `records`.
    pub(super) fn tracker(&mut self, fetcher: &mut Fetcher, records: &PartitionRecords) -> Result<ProcessingTracker> {
        let index = fetcher.index_of(records.topic(), records.partition())?;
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

    /// Returns when a poll must call [`Self::update`] or [`Self::poll_handover`] even if nothing wakes it.
    pub(super) fn next_check(&self) -> Option<MonotonicTime> {
        let next_report = if self.has_queues() { Some(self.next_report) } else { None };
        earlier(earlier(self.next_backoff_end, self.handover_deadline), next_report)
    }

    /// Applies the changes of the assignment, ends the backoffs that are due, and reports the records that are stuck.
    pub(super) fn update(&mut self, fetcher: &mut Fetcher) {
        if !self.has_queues() && fetcher.handling() == Handling::Sequential {
            return;
        }
        if fetcher.handling() == Handling::Sequential {
            self.take_back(fetcher, |state| !state.paused);
        }
        self.configure_queues(fetcher);
        self.next_backoff_end = self.dispatcher.end_backoffs();
        let now = fetcher.now();
        if now >= self.next_report {
            self.next_report = now.after(MAX_REPORT_INTERVAL.min(self.max_poll_interval / 2));
            self.report_stuck_records(fetcher, now);
        }
    }

    /// Leaves the unfinished records of the selected partitions to ordinary polls, which fetch them again. A partition
    /// with pending records keeps its queue, and is not fetched meanwhile.
    pub(super) fn take_back(&self, fetcher: &mut Fetcher, is_selected: fn(&TopicPartitionState) -> bool) {
        if self.dispatcher.is_empty() {
            return;
        }
        let has_pending = |state: &TopicPartitionState| state.queue.as_ref().is_some_and(QueueHandle::has_pending);
        fetcher.assignment_mut().discard_unfinished_of(&|state| is_selected(state) && !has_pending(state));
    }

    fn configure_queues(&mut self, fetcher: &mut Fetcher) {
        let revision = fetcher.assignment().revision();
        if self.configured_revision == Some(revision) {
            return;
        }
        self.configured_revision = Some(revision);
        let partitions = fetcher.assignment().len();
        self.dispatcher.configure(partitions, fetcher.membership());
        for index in 0..partitions {
            let waker = listener_waker(fetcher.signal(), index);
            let state = fetcher.assignment_mut().state_mut(index);
            let gate = gate_of(state);
            let partition = state.partition_id();
            let queue = state.queue.get_or_insert_with(|| self.dispatcher.open_queue(partition));
            queue.configure(gate, waker);
        }
    }

    /// Fetches records into the queues, until these are full or there are no more. Never returns any records.
    pub(super) fn fill_queues(&mut self, fetcher: &mut Fetcher) -> Result<FetchOutcome> {
        while self.dispatcher.has_room() {
            let records = match fetcher.fetch(None)? {
                FetchOutcome::Records(records) => records,
                outcome => return Ok(outcome),
            };
            for partition in records.into_partitions() {
                let index = fetcher.index_of(partition.topic(), partition.partition())?;
                let queue = fetcher.assignment().states()[index].queue.as_ref();
                queue.ok_or(Error::Internal { reason: "a partition was fetched without a queue" })?.push(partition);
            }
        }
        Ok(FetchOutcome::Idle)
    }

    fn report_stuck_records(&mut self, fetcher: &Fetcher, now: MonotonicTime) {
        for record in self.dispatcher.failing_records(FAILURES_TO_REPORT + 1) {
            report_stuck(fetcher, &record, "its handler keeps dropping it, and should give up after some attempts");
        }
        // Any other pending record may just be waiting in the application's queue.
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

    /// Waits until the partitions that are leaving have finished their work. `time_to_removal` is the time until the
    /// group removes this member for not releasing them. This gives up early enough for the final commit.
    pub(super) fn poll_handover(&mut self, fetcher: &mut Fetcher, time_to_removal: Duration) -> Poll<()> {
        self.update(fetcher);
        self.handover_deadline = None;
        let Some((partition, offset)) = awaited_record(fetcher) else { return Poll::Ready(()) };
        let now = fetcher.now();
        let waited = now.since(*self.handover_start.get_or_insert(now));
        let tenth = self.max_poll_interval / 10;
        let time_left = self.max_poll_interval.saturating_sub(waited).min(time_to_removal).saturating_sub(tenth);
        if !time_left.is_zero() {
            if waited >= tenth {
                self.dispatcher.mark_handover_as_slow();
            }
            self.handover_deadline = Some(now.after(time_left));
            return Poll::Pending;
        }
        let reason = "its partition could not wait for it any longer, so the next owner starts at or before it";
        report_unfinished(fetcher, partition, offset, reason);
        fetcher.assignment_mut().discard_unfinished_of(&|state| state.is_leaving);
        Poll::Ready(())
    }

    /// Records that no partition is leaving.
    pub(super) fn end_handover(&mut self) {
        if self.handover_start.is_some() {
            self.handover_start = None;
            self.handover_deadline = None;
            self.dispatcher.end_handover();
        }
    }
}

/// Returns a record that a leaving partition must finish before the next owner starts, if there is one.
pub(super) fn awaited_record(fetcher: &Fetcher) -> Option<(TopicPartition, Offset)> {
    let awaited_offset = match fetcher.handling() {
        Handling::Concurrent => QueueHandle::offset_before_handover,
        // An ordinary poll cannot return the records in the gaps.
        Handling::Sequential => QueueHandle::offset_in_handler,
    };
    let mut leaving = fetcher.assignment().states().iter().filter(|state| state.is_leaving);
    leaving.find_map(|state| {
        let offset = awaited_offset(state.queue.as_ref()?)?;
        Some((state.topic_partition(), offset))
    })
}

/// A paused partition that leaves must still fill its gaps, or the next owner would repeat finished work.
const fn gate_of(state: &TopicPartitionState) -> Gate {
    if state.is_leaving {
        Gate::Leaving
    } else if state.paused {
        Gate::Paused
    } else {
        Gate::Open
    }
}

fn report_stuck(fetcher: &Fetcher, record: &ConsumerRecord, reason: &'static str) {
    let partition = TopicPartition::from((record.topic(), record.partition()));
    report_unfinished(fetcher, partition, record.offset(), reason);
}

fn report_unfinished(fetcher: &Fetcher, partition: TopicPartition, offset: Offset, reason: &'static str) {
    let error = Error::UnfinishedRecord { partition, offset, reason };
    report_error!(fetcher.node().env(), &error, "a pending record holds up its partition");
}
