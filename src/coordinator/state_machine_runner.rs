//! Runs a state machine, batches its events, and defers its replies until they are committed.
//!
//! ```text
//!  submit ─► decide ─► apply ─► pending events ─ next_batch ─► in flight ─ on_committed ─► next_reply
//!                └── the reply is deferred ───────────────────────────────────────────────────┘
//! ```
//!
//! Any number of batches can be in flight. After a failed append or a loss of leadership, the runner's owner must fail
//! the callers returned by [`StateMachineRunner::drain_responders`] and rebuild the runner from the log.
//!
//! A *responder* identifies the caller that waits for a reply.
//!
//! Invariants:
//!
//! - A reply is released only when every event and marker that was applied before it is committed. This includes
//!   replies without events of their own, because they may reflect uncommitted state.
//! - Replies are released in command order.

use std::collections::VecDeque;
use std::ops::Range;

use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, Result};
use crate::record::control::TransactionResult;
use crate::state_machine::{
    CoordinatorRecord, CoordinatorShard, Decision, EventContext, ProducerIdentity, StateMachine,
};
use crate::types::Offset;
use crate::util::invariant::debug_invariant;
use crate::util::mutants;

/// Beyond this size, a batch takes no further commands, however high the limit of the partition is.
const FULL_BATCH_BYTES: u64 = 4 << 20;

/// A state machine with its uncommitted events and deferred replies. `A` is the responder returned with each reply.
#[derive(Debug)]
pub(crate) struct StateMachineRunner<M: StateMachine, A> {
    state_machine: M,
    next_batch_offset: Offset,
    /// Events that are applied but not yet in a batch.
    pending_events: VecDeque<PendingEvent<M::Event>>,
    /// Replies waiting for `committed_end` to reach their required offset.
    deferred: VecDeque<DeferredReply<M::Reply, A>>,
    committed_end: Offset,
}

#[derive(Debug)]
struct PendingEvent<E> {
    /// The producer, if the event is transactional.
    producer: Option<ProducerIdentity>,
    event: E,
    /// Whether this is the first event of its command. The events of one command must be in the same batch.
    starts_command: bool,
}

#[derive(Debug)]
struct DeferredReply<R, A> {
    required_offset: Offset,
    responder: A,
    reply: R,
}

/// Events to append atomically.
#[derive(Debug)]
pub(crate) struct EventBatch {
    /// The offset at which the batch must be appended.
    pub(crate) base_offset: Offset,
    /// The producer, if the events are transactional.
    pub(crate) producer: Option<ProducerIdentity>,
    pub(crate) records: Vec<CoordinatorRecord>,
}

impl<M: StateMachine, A> StateMachineRunner<M, A> {
    /// Wraps a state machine that has replayed a partition up to `end_offset`. The replayed records count as in flight
    /// until [`Self::on_committed`] covers them.
    pub(crate) fn for_partition(mut state_machine: M, end_offset: Offset, now: ClockReading) -> Self {
        state_machine.on_loaded(now);
        Self {
            state_machine,
            next_batch_offset: end_offset,
            pending_events: VecDeque::new(),
            deferred: VecDeque::new(),
            committed_end: Offset::ZERO,
        }
    }

    /// Returns the state machine, which may contain uncommitted changes. See [`Self::is_fully_committed`].
    pub(crate) const fn state_machine(&self) -> &M {
        &self.state_machine
    }

    /// Returns the state machine. The caller may change only transient state, which is not stored in the log.
    pub(crate) const fn state_machine_mut(&mut self) -> &mut M {
        &mut self.state_machine
    }

    /// Returns `true` if every applied event is committed.
    pub(crate) fn is_fully_committed(&self) -> bool {
        self.committed_end >= self.next_event_offset()
    }

    /// Passes a command to the state machine, applies the resulting events and defers the reply.
    ///
    /// Calls `check_producer` before applying transactional events. That function can reject the command by returning a
    /// reply. The events are then discarded, and the responder receives that reply instead.
    pub(crate) fn submit(
        &mut self,
        now: ClockReading,
        command: M::Command,
        responder: A,
        check_producer: impl FnOnce(ProducerIdentity) -> Option<M::Reply>,
    ) {
        let Decision { mut events, producer, mut reply } = self.state_machine.decide(now, command);
        if !events.is_empty()
            && let Some(producer) = producer
            && let Some(rejection) = check_producer(producer)
        {
            events.clear();
            reply = rejection;
        }
        for (index, event) in events.into_iter().enumerate() {
            let offset = self.next_event_offset();
            self.state_machine.apply(EventContext { offset, timestamp: Some(now.wall), producer }, &event);
            self.pending_events.push_back(PendingEvent { producer, event, starts_command: index == 0 });
        }
        // The reply may reflect any event that has been applied, so it waits until the latest one is committed.
        let required_offset = self.next_event_offset();
        self.deferred.push_back(DeferredReply { required_offset, responder, reply });
    }

    fn next_event_offset(&self) -> Offset {
        self.next_batch_offset.plus(self.pending_events.len() as u64)
    }

    /// Takes the next batch to append. `max_bytes` is the partition's limit on a batch.
    pub(crate) fn next_batch(&mut self, max_bytes: u64) -> Option<EventBatch>
    where
        M: CoordinatorShard,
    {
        // A record batch has one producer, so take only the leading events that share it.
        let producer = self.pending_events.front()?.producer;
        let mut records = Vec::new();
        let mut bytes = 0;
        // A command's events are never split, and `bytes` does not count the headers, so the batch ends well below the
        // limit. With a limit of 1 MiB, it takes no further command once its keys and values exceed 256 KiB.
        let full_bytes = FULL_BATCH_BYTES.min(max_bytes / 4);
        for pending in &self.pending_events {
            let is_full = bytes as u64 > full_bytes;
            if pending.producer != producer || (is_full && pending.starts_command) {
                break;
            }
            let record = M::encode(&pending.event);
            bytes += record.key.len() + record.value.as_ref().map_or(0, Vec::len);
            records.push(record);
        }
        self.pending_events.drain(..records.len());
        let base_offset = self.next_batch_offset;
        self.next_batch_offset = base_offset.plus(records.len() as u64);
        Some(EventBatch { base_offset, producer, records })
    }

    /// Applies a transaction marker that was appended at `offsets`. Fails unless it directly follows the last batch.
    pub(crate) fn on_marker_appended(
        &mut self,
        offsets: Range<Offset>,
        producer: ProducerIdentity,
        result: TransactionResult,
    ) -> Result<()> {
        debug_invariant!(self.pending_events.is_empty(), "no event is applied while a marker is being appended");
        if offsets.start != self.next_batch_offset {
            return Err(Error::LogEndOffsetMismatch { expected: self.next_batch_offset, actual: offsets.start });
        }
        self.next_batch_offset = offsets.end;
        mutants::inject!(GROUP_IGNORES_TXN_MARKER, return Ok(()));
        self.state_machine.end_transaction(offsets.start, producer, result);
        Ok(())
    }

    pub(crate) fn deferred_count(&self) -> usize {
        self.deferred.len()
    }

    /// Records that all offsets below `end` are committed.
    pub(crate) fn on_committed(&mut self, end: Offset) {
        self.committed_end = self.committed_end.max(end);
    }

    /// Takes the oldest reply and its responder if the events that it depends on are committed.
    pub(crate) fn next_reply(&mut self) -> Option<(A, M::Reply)> {
        let oldest = self.deferred.front()?;
        if oldest.required_offset > self.committed_end {
            return None;
        }
        let DeferredReply { responder, reply, .. } = self.deferred.pop_front()?;
        Some((responder, reply))
    }

    /// Discards all deferred replies and returns their responders.
    pub(crate) fn drain_responders(&mut self) -> Vec<A> {
        self.deferred.drain(..).map(|deferred| deferred.responder).collect()
    }

    /// Like [`Self::drain_responders`], but only for the replies that depend on no event at or after `end`.
    pub(crate) fn drain_responders_below(&mut self, end: Offset) -> Vec<A> {
        let count = self.deferred.partition_point(|deferred| deferred.required_offset <= end);
        self.deferred.drain(..count).map(|deferred| deferred.responder).collect()
    }

    pub(crate) const fn committed_end(&self) -> Offset {
        self.committed_end
    }

    /// Returns the time at which the state machine's next timer expires.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        self.state_machine.deadline()
    }
}
