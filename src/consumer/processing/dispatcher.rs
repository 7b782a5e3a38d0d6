//! Decides which of a consumer's unfinished records its polls return, and how many more it may fetch.
//!
//! A fetched record is *unfinished* until the application marks it as done. It is *ready* if it waits neither for an
//! earlier record of its key nor for a retry, and *pending* while a handler has it. If a seek or the end of the
//! assignment discards a pending record, that record is *lost*. It still counts towards the limits, and blocks its key,
//! until its handler ends. Each partition's *gate* says which of its ready records polls may return.
//!
//! A partition is *leaving* while it is being revoked, or its consumer is stopping. Its gate then passes only the
//! records that precede a pending or finished one, so that one committed offset can cover all finished work.
//!
//! The consumer's thread adds the fetched records, polls take the ready ones, and the handlers' threads mark them as
//! done or drop them. One lock covers all partitions, because they share the limits. Whenever a handler ends, the
//! dispatcher wakes the poll, and tells it to try that partition.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use super::limits::{Amount, SharedLimits};
use super::partition_queue::{Attempt, Gate, PartitionQueue, ProcessingOrder};
use super::retry_backoff::{MAX_WHILE_LEAVING, RetryBackoff};
use crate::clock::{Clock, MonotonicTime};
use crate::config::invalid_setting;
use crate::consumer::consumer_record::ConsumerRecord;
use crate::consumer::consumer_records::{PartitionRecords, PositionedRecord};
use crate::consumer::membership::MembershipManager;
use crate::consumer::position::Position;
use crate::error::Result;
use crate::ids::PartitionId;
use crate::types::Offset;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::metrics::{self, Timer};
use crate::util::sync::Mutex;

/// A consumer's settings for concurrent handlers.
#[derive(Clone, Copy, Debug)]
pub(in crate::consumer) struct PendingOptions {
    pub(in crate::consumer) order: ProcessingOrder,
    pub(in crate::consumer) limit: Amount,
    pub(in crate::consumer) backoff: RetryBackoff,
}

impl Default for PendingOptions {
    fn default() -> Self {
        let limit = Amount { records: 1000, bytes: 64 << 20 };
        Self { order: ProcessingOrder::default(), limit, backoff: RetryBackoff::default() }
    }
}

impl PendingOptions {
    pub(in crate::consumer) fn validate(&self) -> Result<()> {
        if self.limit.records == 0 {
            return Err(invalid_setting("max_pending_records", "must be at least 1"));
        }
        if self.limit.bytes == 0 {
            return Err(invalid_setting("max_pending_bytes", "must be at least 1"));
        }
        self.backoff.validate()
    }
}

/// Identifies one attempt at a record. Tickets increase in the order in which polls return records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::consumer) struct Ticket(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RecordId {
    partition: PartitionId,
    /// The number that the partition's queue has given to the record. Unlike an offset, it is not reused after a seek.
    number: u64,
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done { first_attempt_at: MonotonicTime },
    Dropped,
}

/// What happens to a record after an attempt.
enum NextStep {
    /// The record backs off after `attempts` failures, and then becomes ready again.
    Retry { attempts: u32, topic: Arc<str> },
    /// The record leaves its queue.
    Remove,
}

/// The unfinished and lost records of one topic.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) records: usize,
    /// The longest time since a first attempt.
    pub(super) oldest_age: Duration,
}

/// The unfinished records of a consumer. Clones share their state.
#[derive(Clone)]
pub(in crate::consumer) struct Dispatcher {
    shared: Arc<Shared>,
}

struct Shared {
    group: String,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

struct State {
    options: PendingOptions,
    partitions: SortedMap<PartitionId, PartitionState>,
    limits: SharedLimits,
    /// The ready records, in the order in which polls return them. Some may have been discarded since.
    ready: VecDeque<RecordId>,
    /// The records that a handler has, including the lost ones.
    pending: SortedMap<Ticket, RecordId>,
    pending_bytes: usize,
    next_ticket: Ticket,
    /// The records that are backing off, by the time at which they become ready.
    backoffs: SortedSet<(MonotonicTime, RecordId)>,
    /// `None` if partitions are assigned manually.
    membership: Option<Weak<MembershipManager>>,
}

struct PartitionState {
    queue: PartitionQueue,
    topic: Arc<str>,
    done_timer: Timer,
    /// Wakes the poll, and makes it try this partition.
    waker: Waker,
    /// The numbers of the ready records that the gate has stopped. They are not in [`State::ready`].
    stopped: Vec<u64>,
}

impl Dispatcher {
    pub(in crate::consumer) fn new(group: &str, clock: Arc<dyn Clock>, options: PendingOptions) -> Self {
        let state = State {
            options,
            partitions: SortedMap::new(),
            limits: SharedLimits::new(options.limit),
            ready: VecDeque::new(),
            pending: SortedMap::new(),
            pending_bytes: 0,
            next_ticket: Ticket::default(),
            backoffs: SortedSet::new(),
            membership: None,
        };
        Self { shared: Arc::new(Shared { group: group.to_owned(), clock, state: Mutex::new(state) }) }
    }

    /// Returns the handle of a newly assigned partition's queue, which starts paused.
    pub(in crate::consumer) fn open_queue(&self, partition: PartitionId, topic: &Arc<str>) -> QueueHandle {
        let done_timer = metrics::PENDING_DONE_SECONDS.timer(&[self.group(), topic]);
        let mut state = self.shared.state.lock();
        let queue = PartitionQueue::new(state.options.order);
        let entry = PartitionState {
            queue,
            topic: Arc::clone(topic),
            done_timer,
            waker: Waker::noop().clone(),
            stopped: Vec::new(),
        };
        // Reuse the queue of an earlier assignment. Its lost records must block their keys until their handlers end.
        state.partitions.entry(partition).or_insert(entry).queue.gate = Gate::Paused;
        QueueHandle { dispatcher: self.clone(), partition }
    }

    /// Divides the limits among the assigned partitions, and sets the membership whose lease permits returning records.
    pub(in crate::consumer) fn configure(&self, partitions: usize, membership: Option<&Arc<MembershipManager>>) {
        let mut state = self.shared.state.lock();
        let used: Vec<_> = state.partitions.values().map(|entry| entry.queue.used()).collect();
        state.limits.divide(partitions, &used);
        state.membership = membership.map(Arc::downgrade);
    }

    /// Returns `true` if no record is unfinished or lost.
    pub(in crate::consumer) fn is_empty(&self) -> bool {
        self.shared.state.lock().limits.is_unused()
    }

    /// Returns `false` if no partition can take another record.
    pub(in crate::consumer) fn has_room(&self) -> bool {
        !self.shared.state.lock().limits.total_room().is_exhausted()
    }

    /// Makes the records ready whose backoffs have ended, and returns when the next backoff ends.
    pub(in crate::consumer) fn end_backoffs(&self) -> Option<MonotonicTime> {
        let now = self.shared.clock.monotonic();
        let mut state = self.shared.state.lock();
        loop {
            let &(end, id) = state.backoffs.first()?;
            if end > now {
                return Some(end);
            }
            state.backoffs.pop_first();
            state.update_queue(id.partition, |queue| queue.end_backoff(id.number));
        }
    }

    /// Returns `true` if [`Self::take`] would return a record.
    pub(in crate::consumer) fn has_ready(&self) -> bool {
        let first = self.shared.state.lock().first_ready();
        first.is_some() && self.has_valid_lease()
    }

    pub(super) fn group(&self) -> &str {
        &self.shared.group
    }

    /// Returns the backlog of each topic that has a queue.
    pub(super) fn backlogs(&self) -> SortedMap<Arc<str>, Backlog> {
        let now = self.now();
        let mut backlogs = SortedMap::<_, Backlog>::new();
        for entry in self.shared.state.lock().partitions.values() {
            let age = entry.queue.earliest_attempt().map_or_default(|time| now.since(time));
            let backlog = backlogs.entry(Arc::clone(&entry.topic)).or_default();
            backlog.records += entry.queue.used().records;
            backlog.oldest_age = backlog.oldest_age.max(age);
        }
        backlogs
    }

    pub(super) fn now(&self) -> MonotonicTime {
        self.shared.clock.monotonic()
    }

    /// Makes up to `max_records` ready records pending. The caller must pass each ticket to [`Self::end_attempt`].
    pub(super) fn take(&self, max_records: usize) -> Vec<(Ticket, Attempt)> {
        let mut attempts = Vec::new();
        if !self.has_valid_lease() {
            return attempts;
        }
        let now = self.now();
        let mut state = self.shared.state.lock();
        while attempts.len() < max_records
            && let Some(id) = state.first_ready()
        {
            state.ready.pop_front();
            attempts.extend(state.begin_attempt(id, now));
        }
        attempts
    }

    /// Removes a pending record, or schedules its retry, and wakes the poll. Does nothing if the attempt has ended.
    pub(super) fn end_attempt(&self, ticket: Ticket, outcome: Outcome) {
        let mut state = self.shared.state.lock();
        let Some(id) = state.pending.remove(&ticket) else { return };
        let Some(entry) = state.partitions.get_mut(&id.partition) else { return };
        let waker = entry.waker.clone();
        let done_timer = entry.done_timer.clone();
        let gate = entry.queue.gate;
        let bytes = entry.queue.record(id.number).map_or(0, |record| record.view().content_bytes());
        let next_step = match outcome {
            Outcome::Done { .. } => NextStep::Remove,
            Outcome::Dropped => match entry.queue.begin_backoff(id.number) {
                Some(attempts) => NextStep::Retry { attempts, topic: Arc::clone(&entry.topic) },
                // The record is lost, so no poll may return it again.
                None => NextStep::Remove,
            },
        };
        match next_step {
            NextStep::Retry { attempts, .. } => {
                let mut delay = state.options.backoff.delay(attempts);
                if gate == Gate::Leaving {
                    // The revocation or the stop is waiting for this record.
                    delay = delay.min(MAX_WHILE_LEAVING);
                }
                state.backoffs.insert((self.now().after(delay), id));
            }
            NextStep::Remove => state.update_queue(id.partition, |queue| queue.remove(id.number)),
        }
        state.pending_bytes -= bytes;
        drop(state);
        waker.wake();
        if let Outcome::Done { first_attempt_at } = outcome {
            done_timer.record(|| self.now().since(first_attempt_at));
        }
        if let NextStep::Retry { topic, .. } = next_step {
            metrics::PENDING_RETRIES.increment(&[self.group(), &topic], 1);
        }
    }

    /// Returns `true` if a handler's record was discarded, or if another member may own its partition by now.
    pub(super) fn is_lost(&self, ticket: Ticket) -> bool {
        let state = self.shared.state.lock();
        let Some(id) = state.pending.get(&ticket) else { return true };
        let is_discarded = state.partitions.get(&id.partition).is_none_or(|entry| entry.queue.is_lost(id.number));
        drop(state);
        is_discarded || !self.has_valid_lease()
    }

    /// Returns `false` if the group could have reassigned the partitions to another member by now.
    fn has_valid_lease(&self) -> bool {
        let Some(membership) = self.shared.state.lock().membership.clone() else { return true };
        membership.upgrade().is_some_and(|membership| membership.can_fetch())
    }

    /// Returns the record that a handler has had for the longest time.
    pub(in crate::consumer) fn oldest_pending(&self) -> Option<(Ticket, ConsumerRecord)> {
        let state = self.shared.state.lock();
        let (ticket, id) = state.pending.first_key_value()?;
        let record = state.partitions.get(&id.partition)?.queue.record(id.number)?;
        Some((*ticket, record.clone()))
    }

    /// Returns the records that hold back the commits of their partitions after at least `attempts` attempts.
    pub(in crate::consumer) fn failing_records(&self, attempts: u32) -> Vec<ConsumerRecord> {
        let state = self.shared.state.lock();
        state.partitions.values().filter_map(|entry| entry.queue.first_if_attempted(attempts)).cloned().collect()
    }
}

impl State {
    /// Applies `change` to a queue, and updates the limits. `change` returns the record that has become ready, if any.
    fn update_queue(&mut self, partition: PartitionId, change: impl FnOnce(&mut PartitionQueue) -> Option<u64>) {
        let Some(entry) = self.partitions.get_mut(&partition) else { return };
        let old = entry.queue.used();
        let ready = change(&mut entry.queue);
        let new = entry.queue.used();
        self.limits.update(old, new);
        if let Some(number) = ready {
            self.ready.push_back(RecordId { partition, number });
        }
        if entry.queue.gate == Gate::Unassigned && new.records == 0 {
            self.partitions.remove(&partition);
            // The queue of a later assignment numbers its records from zero again.
            self.backoffs.retain(|(_, id)| id.partition != partition);
        }
    }

    /// Returns the next record for a poll, and leaves it at the front of `ready`. Returns `None` if there is none, or
    /// if the handlers already have as much as the limits allow.
    ///
    /// Removes the entries before that record from `ready`. Those of discarded records are dropped, and those that a
    /// gate stops move to [`PartitionState::stopped`].
    fn first_ready(&mut self) -> Option<RecordId> {
        // The queues can exceed the limits after the consumer has gained partitions, but the pending records never do.
        let limit = self.options.limit;
        if self.pending.len() >= limit.records || self.pending_bytes >= limit.bytes {
            return None;
        }
        loop {
            let id = *self.ready.front()?;
            if let Some(entry) = self.partitions.get_mut(&id.partition)
                && entry.queue.is_ready(id.number)
            {
                if entry.queue.may_return(id.number) {
                    return Some(id);
                }
                entry.stopped.push(id.number);
            }
            self.ready.pop_front();
        }
    }

    /// Makes the backoffs of `partition` end by `latest_end`.
    fn shorten_backoffs(&mut self, partition: PartitionId, latest_end: MonotonicTime) {
        let is_too_late = |(end, id): &(MonotonicTime, RecordId)| id.partition == partition && *end > latest_end;
        let too_late: Vec<_> = self.backoffs.iter().copied().filter(is_too_late).collect();
        for (end, id) in too_late {
            self.backoffs.remove(&(end, id));
            self.backoffs.insert((latest_end, id));
        }
    }

    fn begin_attempt(&mut self, id: RecordId, now: MonotonicTime) -> Option<(Ticket, Attempt)> {
        let attempt = self.partitions.get_mut(&id.partition)?.queue.begin_attempt(id.number, now)?;
        let ticket = self.next_ticket;
        self.next_ticket.0 += 1;
        self.pending.insert(ticket, id);
        self.pending_bytes += attempt.record.view().content_bytes();
        Some((ticket, attempt))
    }
}

/// The queue of an assigned partition. Dropping the handle discards the partition's records.
pub(in crate::consumer) struct QueueHandle {
    dispatcher: Dispatcher,
    partition: PartitionId,
}

impl QueueHandle {
    /// Sets which records polls may return, and the waker that makes the poll try this partition.
    pub(in crate::consumer) fn configure(&self, gate: Gate, waker: Waker) {
        let mut state = self.dispatcher.shared.state.lock();
        let Some(entry) = state.partitions.get_mut(&self.partition) else { return };
        let begins_to_leave = gate == Gate::Leaving && entry.queue.gate != Gate::Leaving;
        entry.queue.gate = gate;
        entry.waker = waker;
        // The gate may let these records pass now. If not, `first_ready` stops them again.
        let stopped = std::mem::take(&mut entry.stopped);
        state.ready.extend(stopped.into_iter().map(|number| RecordId { partition: self.partition, number }));
        if begins_to_leave {
            state.shorten_backoffs(self.partition, self.dispatcher.now().after(MAX_WHILE_LEAVING));
        }
    }

    /// Returns how much the partition may fetch.
    pub(in crate::consumer) fn room(&self) -> Amount {
        let state = self.dispatcher.shared.state.lock();
        let Some(entry) = state.partitions.get(&self.partition) else { return Amount::default() };
        // Too many finished records cannot be committed, because an earlier record is still unfinished.
        if entry.queue.is_too_far_ahead() {
            return Amount::default();
        }
        state.limits.room(entry.queue.used())
    }

    /// Adds fetched records. Each one is copied, because it would otherwise keep a whole batch, response or segment in
    /// memory, which no limit would count.
    pub(in crate::consumer) fn push(&self, records: PartitionRecords) {
        // The offset reset policy may have moved the position back.
        self.truncate(records.start().offset);
        for PositionedRecord { record, start, .. } in records.into_positioned() {
            let record = record.into_copy();
            self.dispatcher.shared.state.lock().update_queue(self.partition, |queue| queue.push(record, start));
        }
    }

    /// Discards the records at and after `offset`.
    pub(in crate::consumer) fn truncate(&self, offset: Offset) {
        self.update(|queue| queue.truncate(offset));
    }

    /// Discards the records at and after the target of a seek. The earlier ones must still be finished.
    pub(in crate::consumer) fn seek(&self, offset: Offset) {
        self.update(|queue| queue.seek(offset));
    }

    /// Discards all records, like a seek to before the first of them.
    pub(in crate::consumer) fn discard_all(&self) {
        self.seek(Offset::ZERO);
    }

    /// Returns the position before the first unfinished record.
    pub(in crate::consumer) fn first_position(&self) -> Option<Position> {
        self.read(PartitionQueue::first_position)
    }

    /// Returns the offset of the first unfinished record.
    pub(in crate::consumer) fn first_offset(&self) -> Option<Offset> {
        self.read(PartitionQueue::first_offset)
    }

    /// Returns the offset after the last record that a poll has returned.
    pub(in crate::consumer) fn returned_end(&self) -> Option<Offset> {
        self.read(PartitionQueue::returned_end)
    }

    /// Returns `true` if no record is unfinished or lost.
    pub(in crate::consumer) fn is_empty(&self) -> bool {
        self.read(PartitionQueue::used).records == 0
    }

    /// Returns `true` if a record is pending and not lost.
    pub(in crate::consumer) fn has_pending(&self) -> bool {
        self.read(PartitionQueue::has_pending)
    }

    /// Returns the offset of a record whose handler has not ended, whether or not the record is lost.
    pub(in crate::consumer) fn offset_in_handler(&self) -> Option<Offset> {
        self.read(PartitionQueue::offset_in_handler)
    }

    /// Returns the offset of a record that must be finished before the next owner can start without repeating work.
    pub(in crate::consumer) fn offset_before_handover(&self) -> Option<Offset> {
        self.read(|queue| queue.first_gap().or_else(|| queue.offset_in_handler()))
    }

    /// Stops counting the lost records, and frees their keys, although their handlers are still running.
    pub(in crate::consumer) fn forget_handlers(&self) {
        let state = self.dispatcher.shared.state.lock();
        let Some(entry) = state.partitions.get(&self.partition) else { return };
        let is_lost = |id: &RecordId| id.partition == self.partition && entry.queue.is_lost(id.number);
        let tickets: Vec<_> = state.pending.iter().filter(|(_, id)| is_lost(id)).map(|(ticket, _)| *ticket).collect();
        drop(state);
        for ticket in tickets {
            self.dispatcher.end_attempt(ticket, Outcome::Dropped);
        }
    }

    fn read<R: Default>(&self, read: impl FnOnce(&PartitionQueue) -> R) -> R {
        let state = self.dispatcher.shared.state.lock();
        state.partitions.get(&self.partition).map_or_default(|entry| read(&entry.queue))
    }

    fn update(&self, change: impl FnOnce(&mut PartitionQueue)) {
        self.dispatcher.shared.state.lock().update_queue(self.partition, |queue| {
            change(queue);
            None
        });
    }
}

impl Drop for QueueHandle {
    fn drop(&mut self) {
        self.update(|queue| {
            queue.seek(Offset::ZERO);
            queue.gate = Gate::Unassigned;
        });
    }
}

impl fmt::Debug for QueueHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueHandle").field("partition", &self.partition).finish_non_exhaustive()
    }
}
