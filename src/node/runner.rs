//! Runs a state machine, batches its events, and defers its replies until they are committed.
//!
//! ```text
//!  submit ─► decide ─► apply ─► pending events ─ next_batch ─► in flight ─ on_committed ─► next_reply
//!                └── the reply is deferred ───────────────────────────────────────────────────┘
//! ```
//!
//! Commands that arrive while a batch is in flight share the next batch. Replies without events are also deferred,
//! because they may reflect uncommitted state. After a failed append or a loss of leadership, the owner must fail the
//! callers returned by [`StateMachineRunner::drain_responders`] and rebuild the runner from the log.
//!
//! Invariants:
//!
//! - At most one batch is in flight.
//! - Replies are released in command order.
//! - Actions are returned only while all events are committed.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::clock::{ClockReading, MonotonicTime};
use crate::mutants;
use crate::record::control::TransactionResult;
use crate::state_machine::{
    CoordinatorShard, Decision, EventContext, ProducerIdentity, RaftStateMachine, StateMachine,
};
use crate::types::Offset;

/// The kind of log that stores the events, which determines their offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogKind {
    /// A batch is one entry with one offset.
    Raft,
    /// Each event is a record with its own offset. A batch belongs to one producer or is not transactional.
    Partition,
}

/// A state machine with its uncommitted events and deferred replies. `A` is the responder returned with each reply.
#[derive(Debug)]
pub(super) struct StateMachineRunner<M: StateMachine, A> {
    state_machine: M,
    log_kind: LogKind,
    next_batch_offset: Offset,
    /// Events that are applied but not yet in a batch, each with its producer if it is transactional.
    pending_events: VecDeque<(Option<ProducerIdentity>, M::Event)>,
    /// Whether a batch has been taken for appending and is not committed yet.
    in_flight: bool,
    /// Replies waiting for `committed_end` to reach their required offset.
    deferred: VecDeque<DeferredReply<M::Reply, A>>,
    committed_end: Offset,
}

#[derive(Debug)]
struct DeferredReply<R, A> {
    required_offset: Offset,
    responder: A,
    reply: R,
}

/// Events to append atomically.
#[derive(Debug)]
pub(super) struct EventBatch<E> {
    /// The offset at which the batch must be appended.
    pub(super) base_offset: Offset,
    /// The producer, if the events are transactional.
    pub(super) producer: Option<ProducerIdentity>,
    pub(super) events: Vec<E>,
}

impl<M: RaftStateMachine, A> StateMachineRunner<M, A> {
    /// Wraps a state machine that has replayed a Raft log up to `end_offset`. The replayed entries count as committed.
    pub(super) fn for_raft_log(state_machine: M, end_offset: Offset, now: ClockReading) -> Self {
        Self::new(state_machine, LogKind::Raft, end_offset, now)
    }
}

impl<M: CoordinatorShard, A> StateMachineRunner<M, A> {
    /// Wraps a state machine that has replayed a partition up to `end_offset`. The replayed records count as in flight
    /// until [`Self::on_committed`] covers them.
    pub(super) fn for_partition(state_machine: M, end_offset: Offset, now: ClockReading) -> Self {
        let runner = Self::new(state_machine, LogKind::Partition, end_offset, now);
        Self { in_flight: true, committed_end: Offset::ZERO, ..runner }
    }
}

impl<M: StateMachine, A> StateMachineRunner<M, A> {
    fn new(mut state_machine: M, log_kind: LogKind, end_offset: Offset, now: ClockReading) -> Self {
        state_machine.on_loaded(now);
        let (pending_events, deferred) = (VecDeque::new(), VecDeque::new());
        Self {
            state_machine,
            log_kind,
            next_batch_offset: end_offset,
            pending_events,
            in_flight: false,
            deferred,
            committed_end: end_offset,
        }
    }

    /// Returns the state machine, which may contain uncommitted changes. See [`Self::is_fully_committed`].
    pub(super) const fn state_machine(&self) -> &M {
        &self.state_machine
    }

    /// Returns the state machine. The caller may change only transient state.
    pub(super) const fn state_machine_mut(&mut self) -> &mut M {
        &mut self.state_machine
    }

    /// Returns `true` if every applied event is committed.
    pub(super) fn is_fully_committed(&self) -> bool {
        self.pending_events.is_empty() && !self.in_flight
    }

    /// Passes a command to the state machine, applies the resulting events and defers the reply.
    pub(super) fn submit(&mut self, now: ClockReading, command: M::Command, responder: A) {
        self.submit_checked(now, command, responder, |_| None);
    }

    /// Like [`Self::submit`], but calls `check_producer` before applying transactional events. If that returns a reply,
    /// the events are discarded and the caller receives that reply instead.
    pub(super) fn submit_checked(
        &mut self,
        now: ClockReading,
        command: M::Command,
        responder: A,
        check_producer: impl FnOnce(ProducerIdentity) -> Option<M::Reply>,
    ) {
        let Decision { events, producer, reply } = self.state_machine.decide(now, command);
        let rejection = producer.filter(|_| !events.is_empty()).and_then(check_producer);
        let (events, reply) = rejection.map_or((events, reply), |rejection| (Vec::new(), rejection));
        for event in events {
            let offset = self.next_event_offset();
            self.state_machine.apply(EventContext { offset, timestamp: Some(now.wall), producer }, &event);
            self.pending_events.push_back((producer, event));
        }
        let required_offset = match (self.pending_events.is_empty(), self.in_flight) {
            (false, _) => self.pending_end_offset(),
            (true, true) => self.next_batch_offset,
            (true, false) => self.committed_end,
        };
        self.deferred.push_back(DeferredReply { required_offset, responder, reply });
    }

    fn next_event_offset(&self) -> Offset {
        match self.log_kind {
            LogKind::Raft => self.next_batch_offset,
            LogKind::Partition => self.next_batch_offset.plus(self.pending_events.len() as u64),
        }
    }

    /// Returns the end offset that the log will have once all pending events are appended.
    fn pending_end_offset(&self) -> Offset {
        match self.log_kind {
            LogKind::Raft => self.next_batch_offset.plus(1),
            LogKind::Partition => self.next_event_offset(),
        }
    }

    /// Takes the next batch to append, unless one is already in flight.
    pub(super) fn next_batch(&mut self) -> Option<EventBatch<M::Event>> {
        if self.in_flight {
            return None;
        }
        let producer = self.pending_events.front()?.0;
        let count = self.pending_events.iter().take_while(|(other, _)| *other == producer).count();
        let count = if self.log_kind == LogKind::Raft { self.pending_events.len() } else { count };
        let base_offset = self.next_batch_offset;
        let events: Vec<_> = self.pending_events.drain(..count).map(|(_, event)| event).collect();
        self.in_flight = true;
        self.next_batch_offset = match self.log_kind {
            LogKind::Raft => base_offset.plus(1),
            LogKind::Partition => base_offset.plus(events.len() as u64),
        };
        Some(EventBatch { base_offset, producer, events })
    }

    /// Applies a transaction marker that was appended at `offsets`, and treats it as the batch in flight. All earlier
    /// events must be committed.
    pub(super) fn on_marker_appended(
        &mut self,
        offsets: Range<Offset>,
        producer: ProducerIdentity,
        result: TransactionResult,
    ) {
        if !mutants::is_enabled(mutants::GROUP_IGNORES_TXN_MARKER) {
            self.state_machine.end_transaction(offsets.start, producer, result);
        }
        self.next_batch_offset = offsets.end;
        self.in_flight = true;
    }

    pub(super) fn deferred_count(&self) -> usize {
        self.deferred.len()
    }

    /// Searches the deferred replies in order, and returns the first responder that satisfies `predicate`.
    pub(super) fn find_responder(&self, predicate: impl Fn(&A) -> bool) -> Option<&A> {
        self.deferred.iter().map(|deferred| &deferred.responder).find(|responder| predicate(responder))
    }

    /// Records that all offsets below `end` are committed.
    pub(super) fn on_committed(&mut self, end: Offset) {
        self.committed_end = self.committed_end.max(end);
        self.in_flight &= self.committed_end < self.next_batch_offset;
    }

    /// Takes the oldest reply and its responder if the events that it depends on are committed.
    pub(super) fn next_reply(&mut self) -> Option<(A, M::Reply)> {
        self.deferred.front().filter(|deferred| deferred.required_offset <= self.committed_end)?;
        self.deferred.pop_front().map(|deferred| (deferred.responder, deferred.reply))
    }

    /// Discards all deferred replies and returns their responders.
    pub(super) fn drain_responders(&mut self) -> Vec<A> {
        self.deferred.drain(..).map(|deferred| deferred.responder).collect()
    }

    /// Returns the state machine's actions, or none while it has uncommitted changes.
    pub(super) fn actions(&self, now: ClockReading) -> Vec<M::Action> {
        if self.is_fully_committed() { self.state_machine.actions(now) } else { Vec::new() }
    }

    /// Returns the time at which the state machine's next timer expires.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        self.state_machine.deadline()
    }
}

/// Encodes a batch as one Raft entry. Each event is prefixed with its length as a big-endian `u32`.
pub(super) fn encode_entry<M: RaftStateMachine>(batch: &EventBatch<M::Event>) -> Bytes {
    let mut bytes = Vec::new();
    for event in &batch.events {
        put_event::<M>(event, &mut bytes);
    }
    Bytes::from(bytes)
}

fn put_event<M: RaftStateMachine>(event: &M::Event, into: &mut Vec<u8>) {
    let start = into.len();
    into.extend_from_slice(&[0; 4]);
    M::encode(event, into);
    let length = u32::try_from(into.len() - start - 4).expect("an encoded event should be smaller than 4 GiB");
    into[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// Applies the events of a committed entry. After an error, the state machine must be discarded.
pub(super) fn replay_entry<M: RaftStateMachine>(
    state_machine: &mut M,
    context: EventContext,
    entry: &[u8],
) -> Result<(), String> {
    let mut rest = entry;
    while !rest.is_empty() {
        let (length, tail) = rest.split_first_chunk().ok_or("entry ends in the middle of an event length")?;
        let length = usize::try_from(u32::from_be_bytes(*length)).map_err(|_| "event length is out of range")?;
        let (event, tail) = tail.split_at_checked(length).ok_or("entry ends in the middle of an event")?;
        state_machine.apply(context, &M::decode(event)?);
        rest = tail;
    }
    Ok(())
}
