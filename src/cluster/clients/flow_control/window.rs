//! The batches that are in flight on one path, and those that wait for their turn. Performs no I/O.
//!
//! A *path* consists of the links that a batch crosses before it is acknowledged. A batch is in flight from its turn
//! until it is cancelled or known to have crossed. An acknowledgement shows that it has crossed. So do *echo requests*,
//! which follow the batches over the links but use no disk.

use std::task::Waker;

use super::echoes::ECHO_INTERVAL;
use super::limit::{Crossing, InFlightLimit, MIN_BYTES};
use crate::clock::MonotonicTime;
use crate::types::TopicId;
use crate::util::collections::SortedMap;
use crate::util::invariant::debug_invariant;

/// A batch of up to this size does not wait if its topic has no other batch on the path.
const SMALL_BATCH_BYTES: usize = 4 << 10;

/// Identifies a batch, and orders those that wait. Each round has at most one batch of each topic, so the topics take
/// turns. If three batches of topic A wait in rounds 0, 1 and 2, a new batch of topic B joins round 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn {
    round: u64,
    id: u64,
}

pub(super) struct PathWindow {
    pub(super) limit: InFlightLimit,
    /// The size of all incomplete batches for this path, whether or not they have been sent.
    pub(super) backlog_bytes: usize,
    pub(super) has_task: bool,
    next_id: u64,
    waiting: SortedMap<Turn, WaitingBatch>,
    /// The batches by the id of their turn.
    in_flight: SortedMap<u64, SentBatch>,
    in_flight_bytes: usize,
    crossed_bytes: usize,
}

struct WaitingBatch {
    topic: TopicId,
    bytes: usize,
    waker: Option<Waker>,
}

struct SentBatch {
    topic: TopicId,
    bytes: usize,
    sent_at: MonotonicTime,
    /// The window's `crossed_bytes` at `sent_at`.
    crossed_before: usize,
    /// See [`Crossing::may_have_queued`]. Only such a batch can lower the limit.
    may_have_queued: bool,
}

impl PathWindow {
    pub(super) fn new(now: MonotonicTime) -> Self {
        Self {
            limit: InFlightLimit::new(now),
            backlog_bytes: 0,
            has_task: false,
            next_id: 0,
            waiting: SortedMap::new(),
            in_flight: SortedMap::new(),
            in_flight_bytes: 0,
            crossed_bytes: 0,
        }
    }

    /// Adds a batch, which is in flight at once if there is room. The last batch in flight may exceed the limit.
    pub(super) fn add(&mut self, topic: TopicId, bytes: usize, now: MonotonicTime) -> Turn {
        self.limit.expire(now);
        let topic_round = self.waiting.iter().rev().find(|(_, batch)| batch.topic == topic).map(|(turn, _)| turn.round);
        let current_round = self.waiting.keys().next().map_or(0, |turn| turn.round);
        let turn = Turn { round: topic_round.map_or(current_round, |round| round + 1), id: self.next_id };
        self.next_id += 1;
        let is_topic_quiet = || topic_round.is_none() && self.in_flight.values().all(|batch| batch.topic != topic);
        let can_start = self.has_room() || (bytes <= SMALL_BATCH_BYTES && is_topic_quiet());
        let batch = WaitingBatch { topic, bytes, waker: None };
        if can_start {
            self.start(turn, batch, now);
        } else {
            self.waiting.insert(turn, batch);
        }
        self.check_invariants();
        turn
    }

    /// Returns `true` if the batch may be sent. Otherwise, wakes `waker` once it may.
    pub(super) fn poll_turn(&mut self, turn: Turn, waker: &Waker) -> bool {
        let Some(batch) = self.waiting.get_mut(&turn) else { return true };
        batch.waker = Some(waker.clone());
        false
    }

    /// Removes a batch without measuring it.
    pub(super) fn cancel(&mut self, turn: Turn, now: MonotonicTime) {
        self.waiting.remove(&turn);
        if let Some(batch) = self.in_flight.remove(&turn.id) {
            self.in_flight_bytes -= batch.bytes;
            self.start_waiting(now);
        }
        self.check_invariants();
    }

    pub(super) fn acknowledge(&mut self, turn: Turn, now: MonotonicTime) {
        self.record_crossing(turn.id, now);
        self.start_waiting(now);
        self.check_invariants();
    }

    /// Records that the batches that were sent by `time` have crossed the path.
    pub(super) fn confirm_sent_by(&mut self, time: MonotonicTime, now: MonotonicTime) {
        let crossed: Vec<_> =
            self.in_flight.iter().filter(|(_, batch)| batch.sent_at <= time).map(|(id, _)| *id).collect();
        for id in crossed {
            self.record_crossing(id, now);
        }
        self.start_waiting(now);
        self.check_invariants();
    }

    /// Returns the time at which the oldest batch in flight was sent.
    pub(super) fn oldest_send(&self) -> Option<MonotonicTime> {
        self.in_flight.values().map(|batch| batch.sent_at).min()
    }

    /// Returns `true` if it matters whether the batches in flight wait for a link or for a disk: either other batches
    /// wait for their places, or a batch that could lower the limit is late.
    pub(super) fn needs_echo(&self, now: MonotonicTime) -> bool {
        if !self.waiting.is_empty() {
            return true;
        }
        // A batch crosses the path and back, and may first wait for its followers' next fetches.
        let usual_duration = ECHO_INTERVAL + self.limit.round_trip() * 3 / 2;
        self.in_flight.values().any(|batch| batch.may_have_queued && now.since(batch.sent_at) >= usual_duration)
    }

    const fn has_room(&self) -> bool {
        self.in_flight_bytes < self.limit.bytes()
    }

    fn record_crossing(&mut self, id: u64, now: MonotonicTime) {
        let Some(batch) = self.in_flight.remove(&id) else { return };
        self.in_flight_bytes -= batch.bytes;
        self.crossed_bytes += batch.bytes;
        self.limit.record_crossing(Crossing {
            batch_bytes: batch.bytes,
            duration: now.since(batch.sent_at),
            total_bytes: self.crossed_bytes - batch.crossed_before,
            may_have_queued: batch.may_have_queued,
            has_waiting_batches: !self.waiting.is_empty(),
        });
    }

    fn start_waiting(&mut self, now: MonotonicTime) {
        while self.has_room() {
            let Some((turn, batch)) = self.waiting.pop_first() else { return };
            self.start(turn, batch, now);
        }
    }

    fn start(&mut self, turn: Turn, batch: WaitingBatch, now: MonotonicTime) {
        let WaitingBatch { topic, bytes, waker } = batch;
        self.in_flight_bytes += bytes;
        let may_have_queued = self.in_flight_bytes >= MIN_BYTES;
        let sent = SentBatch { topic, bytes, sent_at: now, crossed_before: self.crossed_bytes, may_have_queued };
        self.in_flight.insert(turn.id, sent);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn check_invariants(&self) {
        debug_invariant!(
            self.in_flight.values().map(|batch| batch.bytes).sum::<usize>() == self.in_flight_bytes,
            "each batch in flight is counted once"
        );
    }
}
