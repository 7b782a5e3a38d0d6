//! Orders a producer's incomplete batches by age, for linger expiry and for reclaiming memory.
//!
//! A batch is *open* from its first record until a thread takes it to append it. It is then *in flight* until it has a
//! result. Closing the producer flushes open batches and waits for those in flight. All batches have the same linger
//! time, so the oldest expires first.
//!
//! Batches that no caller waits for leave in *rounds*. A round starts when the oldest open batch expires. In a
//! standalone log, it takes only the expired batches.
//!
//! In a cluster, every request and every batch has a fixed cost on several nodes, and a further record costs almost
//! nothing. A round therefore takes all open batches, and the next round starts after an *interval*. The first record
//! after a pause still leaves at once.
//!
//! The interval grows with the number of batches in flight, so that a busier producer sends larger batches instead of
//! more of them. It ends early if the cluster acknowledges them quickly.
//!
//! A round skips a batch that must wait for the earlier batches of its partition. The skipped batch still takes
//! records, but counts as in flight here, so that it does not expire again. Once the earlier batches are acknowledged,
//! it is *reopened*, and joins the next round. If it left at once, each acknowledgement would cause a request of its
//! own.
//!
//! Invariants:
//!
//! - No batch is inserted after the queue is closed.
//! - A batch stays in the queue until it has a result.
//! - [`LingerQueue::deadline`] is never later than the start of the next round. It may be earlier until
//!   [`LingerQueue::refresh_deadline`] runs.

use std::ops::{Bound, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::runtime::scheduler::Scheduler;
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, MutexGuard};

/// Identifies a batch by its creation time, with a counter to break ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatchId {
    opened_at: MonotonicTime,
    counter: u64,
}

/// Maps each incomplete batch to the partition queue `Q` that holds it.
pub(super) struct LingerQueue<Q> {
    linger: Duration,
    pacing: Pacing,
    scheduler: Arc<Scheduler>,
    /// The task that flushes the expired batches.
    task: Weak<dyn ScheduledTask>,
    /// The time of the next round in [`MonotonicTime`] nanoseconds, or [`NO_DEADLINE`].
    deadline: AtomicU64,
    is_closed: AtomicBool,
    is_busy: AtomicBool,
    state: Mutex<State<Q>>,
}

const NO_DEADLINE: u64 = u64::MAX;

/// The shortest interval between rounds. A record waits for half of it on average, which is Kafka's default linger.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The limits on the interval when a round starts. It can shrink to [`MIN_INTERVAL`] once all batches are acknowledged.
const INITIAL_INTERVAL: RangeInclusive<Duration> = Duration::from_millis(15)..=Duration::from_millis(100);
/// What each batch in flight adds to the interval. For example, 200 batches give an interval of 30 ms.
const INTERVAL_PER_BATCH: Duration = Duration::from_micros(150);
/// A batch that has been in flight for longer is waiting for an outage to end, and does not make the producer busy.
const MAX_RECENT_AGE: Duration = Duration::from_millis(500);

/// When the batches that no caller waits for leave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pacing {
    /// Each at its own expiry. In a standalone log, batches gain nothing from leaving together.
    Individual,
    /// Together, and at most `max_interval` after the previous round.
    Rounds { max_interval: Duration },
}

struct State<Q> {
    open: SortedMap<BatchId, Arc<Q>>,
    in_flight: SortedMap<BatchId, Arc<Q>>,
    round_started_at: MonotonicTime,
    /// The end of the current interval. No round starts before it, even if a batch has expired.
    earliest_round_at: MonotonicTime,
    next_id: u64,
}

impl<Q> LingerQueue<Q> {
    pub(super) fn new(
        linger: Duration,
        pacing: Pacing,
        scheduler: Arc<Scheduler>,
        task: Weak<dyn ScheduledTask>,
    ) -> Self {
        let state = State {
            open: SortedMap::new(),
            in_flight: SortedMap::new(),
            round_started_at: MonotonicTime::default(),
            earliest_round_at: MonotonicTime::default(),
            next_id: 0,
        };
        Self {
            linger,
            pacing,
            scheduler,
            task,
            deadline: AtomicU64::new(NO_DEADLINE),
            is_closed: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    #[inline]
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Returns `true` if no batch is open or in flight.
    pub(super) fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.open.is_empty() && state.in_flight.is_empty()
    }

    /// Returns `true` if the latest round has left so many batches in flight that, at [`INTERVAL_PER_BATCH`] each, they
    /// add up to more than [`MIN_INTERVAL`]. That takes 67 batches.
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Inserts a batch opened at `now`. Returns its id, or `None` if the queue is closed.
    pub(super) fn insert(&self, now: MonotonicTime, queue: &Arc<Q>) -> Option<BatchId> {
        let mut state = self.state.lock();
        if self.is_closed() {
            return None;
        }
        let batch_id = BatchId { opened_at: now, counter: state.next_id };
        state.next_id += 1;
        state.open.insert(batch_id, Arc::clone(queue));
        self.lower_deadline_and_unlock(state);
        Some(batch_id)
    }

    /// If the deadline has become earlier, updates it and tells the scheduler.
    fn lower_deadline_and_unlock(&self, state: MutexGuard<'_, State<Q>>) {
        let deadline = self.compute_deadline(&state);
        if deadline < self.deadline.load(Ordering::Relaxed) {
            self.deadline.store(deadline, Ordering::Release);
            drop(state);
            self.scheduler.activate(&self.task);
        }
    }

    fn compute_deadline(&self, state: &State<Q>) -> u64 {
        let Some((oldest, _)) = state.open.first_key_value() else { return NO_DEADLINE };
        self.expiry(*oldest).max(state.earliest_round_at).0
    }

    /// Returns the time at which a batch's linger time expires.
    fn expiry(&self, batch_id: BatchId) -> MonotonicTime {
        batch_id.opened_at.after(self.linger)
    }

    /// Stops the linger timer of a batch.
    pub(super) fn stop_timer(&self, batch_id: BatchId) {
        let mut state = self.state.lock();
        if let Some(queue) = state.open.remove(&batch_id) {
            state.in_flight.insert(batch_id, queue);
        }
    }

    /// Adds an expired batch to the next round, unless it has completed. Undoes [`Self::stop_timer`].
    pub(super) fn reopen(&self, batch_id: BatchId) {
        let mut state = self.state.lock();
        let Some(queue) = state.in_flight.remove(&batch_id) else { return };
        state.open.insert(batch_id, queue);
        self.lower_deadline_and_unlock(state);
    }

    /// Starts a round if one is due at `now`, and returns its batches, oldest first.
    pub(super) fn start_round(&self, now: MonotonicTime) -> Vec<(BatchId, Arc<Q>)> {
        let mut state = self.state.lock();
        if now.0 < self.compute_deadline(&state) {
            return Vec::new();
        }
        let Pacing::Rounds { max_interval } = self.pacing else { return self.expired_in(&state, now) };
        let is_busy = state.start_interval(now, max_interval);
        self.is_busy.store(is_busy, Ordering::Relaxed);
        // Take all open batches, including those whose linger time has not expired.
        self.expired_in(&state, MonotonicTime(u64::MAX))
    }

    /// Removes a batch that has completed or stayed empty.
    pub(super) fn remove(&self, batch_id: BatchId) {
        let mut state = self.state.lock();
        let mut removed = state.in_flight.remove(&batch_id);
        if removed.is_none() {
            removed = state.open.remove(&batch_id);
        }
        let is_round_complete = matches!(self.pacing, Pacing::Rounds { .. }) && state.in_flight.is_empty();
        if is_round_complete {
            state.shorten_interval(self.scheduler.env().clock().monotonic());
            self.lower_deadline_and_unlock(state);
        } else {
            drop(state);
        }
        // This may be the last reference to the partition queue, so drop it outside the lock.
        drop(removed);
    }

    /// Returns the oldest open batch, skipping those up to and including `after`.
    pub(super) fn oldest(&self, after: Option<BatchId>) -> Option<(BatchId, Arc<Q>)> {
        let state = self.state.lock();
        let start = match after {
            Some(after) => Bound::Excluded(after),
            None => Bound::Unbounded,
        };
        let (batch_id, queue) = state.open.range((start, Bound::Unbounded)).next()?;
        Some((*batch_id, Arc::clone(queue)))
    }

    /// Returns the batches whose linger time has expired, oldest first.
    pub(super) fn expired(&self, now: MonotonicTime) -> Vec<(BatchId, Arc<Q>)> {
        self.expired_in(&self.state.lock(), now)
    }

    fn expired_in(&self, state: &State<Q>, now: MonotonicTime) -> Vec<(BatchId, Arc<Q>)> {
        let expired = state.open.iter().take_while(|(batch_id, _)| self.expiry(**batch_id) <= now);
        expired.map(|(batch_id, queue)| (*batch_id, Arc::clone(queue))).collect()
    }

    /// Returns the partition queues that have an open batch, oldest first.
    pub(super) fn open_queues(&self) -> Vec<Arc<Q>> {
        self.state.lock().open.values().cloned().collect()
    }

    /// Returns the next time to check for expired batches.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        match self.deadline.load(Ordering::Acquire) {
            NO_DEADLINE => None,
            deadline => Some(MonotonicTime(deadline)),
        }
    }

    /// Recomputes the deadline from the open batches.
    pub(super) fn refresh_deadline(&self) {
        let state = self.state.lock();
        self.deadline.store(self.compute_deadline(&state), Ordering::Release);
    }

    /// Rejects further batches, and returns the partition queues that have an open or in-flight batch.
    pub(super) fn close(&self) -> Vec<Arc<Q>> {
        let state = self.state.lock();
        self.is_closed.store(true, Ordering::Release);
        drop(state);
        self.incomplete_queues()
    }

    /// Returns the partition queue of each open or in-flight batch.
    pub(super) fn incomplete_queues(&self) -> Vec<Arc<Q>> {
        let state = self.state.lock();
        state.open.values().chain(state.in_flight.values()).cloned().collect()
    }
}

impl<Q> State<Q> {
    /// Starts the interval after a round that sends all open batches. Returns whether they make the producer busy.
    ///
    /// The batches of this round count, and so do the recent ones in flight. Up to 100 batches give an interval of
    /// 15 ms, 200 give 30 ms, and 667 or more give 100 ms.
    fn start_interval(&mut self, now: MonotonicTime, max_interval: Duration) -> bool {
        let recent = self.in_flight.keys().rev().take_while(|batch| now.since(batch.opened_at) < MAX_RECENT_AGE);
        let batches = u32::try_from(self.open.len() + recent.count()).unwrap_or(u32::MAX);
        let proportional = INTERVAL_PER_BATCH.saturating_mul(batches);
        let interval = proportional.clamp(*INITIAL_INTERVAL.start(), *INITIAL_INTERVAL.end()).min(max_interval);
        self.round_started_at = now;
        self.earliest_round_at = now.after(interval);
        proportional > MIN_INTERVAL
    }

    /// Shortens the interval once all batches are acknowledged, to twice the time that they took, but not below
    /// [`MIN_INTERVAL`]. If a round with an interval of 30 ms is acknowledged after 8 ms, the next may start at 16 ms.
    fn shorten_interval(&mut self, now: MonotonicTime) {
        let interval = MIN_INTERVAL.max(now.since(self.round_started_at).saturating_mul(2));
        self.earliest_round_at = self.earliest_round_at.min(self.round_started_at.after(interval));
    }
}

impl BatchId {
    pub(super) const fn opened_at(self) -> MonotonicTime {
        self.opened_at
    }

    /// Numbers increase in the order in which a producer opens its batches.
    pub(super) const fn number(self) -> u64 {
        self.counter
    }

    pub(super) const fn is_newer_than(self, other: Self) -> bool {
        self.counter > other.counter
    }
}
