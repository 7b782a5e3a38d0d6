//! The state machine interface shared by the group coordinator, the transaction coordinator and the controller.
//!
//! ```text
//!  command ──► decide ──► events ──► encode ──► one batch in the log
//!                │                                      │ replayed in order
//!                ▼ deferred until committed             ▼
//!              reply                        decode ──► apply ──► state ──► actions, deadline, snapshot
//! ```
//!
//! The *runtime* is the code in the node that runs a state machine. It applies the events of a decision immediately and
//! appends them as one batch. It defers the reply and any resulting actions until the batch is committed. If the append
//! fails or leadership is lost, the runtime discards the state machine and rebuilds it from the log.
//!
//! Events are persisted in one of two ways:
//!
//! - The controller's: as entries in the metadata log, with snapshots to bound the replay.
//! - [`CoordinatorShard`]: as Kafka key-value records in a compacted partition.

pub(crate) mod partition_for;

use std::fmt;

use crate::clock::{ClockReading, MonotonicTime, WallBounds};
use crate::error::Unreadable;
use crate::record::control::TransactionResult;
use crate::types::{Offset, ProducerEpoch, ProducerId, Timestamp};

/// A sans-IO state machine whose state is derived from a log. It uses no threads, locks, clocks, files or channels.
///
/// Implementations must follow these rules:
///
/// 1. **Only events change persistent state.** `decide` may update transient state such as deadlines, but discarding
///    its events must leave the persistent state unchanged.
/// 2. **Replay is deterministic.** The same events in the same order produce the same state, on any node and at any
///    time. If the state depends on a timestamp, the event must contain that timestamp.
/// 3. **`apply` cannot fail.** It ignores references to entities that no longer exist.
/// 4. **Actions depend only on the state.** They are idempotent and reappear after a replay. They run once the events
///    that caused them are committed, and repeat until an event records their completion.
/// 5. **Deadlines are not persisted.** `on_loaded` restarts them after a replay.
/// 6. **Input bytes are untrusted.** `decode` and `restore` never panic or allocate based on an unchecked length. If
///    they accept an input, then encoding the result and decoding it again must give the same value.
pub(crate) trait StateMachine {
    /// A request to the state machine.
    type Command;
    /// A persistent state change.
    type Event: fmt::Debug;
    /// The result of a command. A rejected command has a reply but no events.
    type Reply: fmt::Debug;
    /// A side effect that the runtime must perform.
    type Action;

    /// Returns the events and the reply for `command`, without applying the events.
    fn decide(&mut self, now: ClockReading, command: Self::Command) -> Decision<Self::Event, Self::Reply>;

    /// Applies a newly decided or replayed event.
    fn apply(&mut self, context: EventContext, event: &Self::Event);

    /// Commits or discards the events that `producer` wrote in the transaction that ends at `marker_offset`.
    ///
    /// Only state machines that write transactional events need to override this.
    fn end_transaction(&mut self, marker_offset: Offset, producer: ProducerIdentity, result: TransactionResult) {
        let _ = (marker_offset, producer, result);
    }

    /// Starts the deadlines at `now`. Called after the replay and before the first command.
    fn on_loaded(&mut self, now: ClockReading);

    /// Returns the actions to perform at `now`, in a deterministic order.
    fn actions(&self, now: ClockReading) -> Vec<Self::Action>;

    /// Returns the next time at which a timer expires, if any.
    fn deadline(&self) -> Option<MonotonicTime>;
}

/// A state machine that is persisted in one partition of a compacted topic, like Kafka's `CoordinatorShard`.
///
/// The latest record for a key must hold that key's entire state, so that compaction loses nothing.
pub(crate) trait CoordinatorShard: StateMachine {
    /// Whether loading may continue after a corrupt record. Enable this only if keys are independent, and stale state
    /// for one key is less harmful than making all keys unavailable.
    const SKIPS_CORRUPT_RECORDS: bool = false;

    /// Returns the producer to whose transaction `command` would add events, if any.
    fn transactional_producer(_command: &Self::Command) -> Option<ProducerId> {
        None
    }

    /// Tells the shard the earliest and the latest time that it can be now, given that the wall clock may be wrong. The
    /// bounds apply to the next commands.
    ///
    /// The shard stores the latest time when it records that something was used, and compares with the earliest time
    /// when it checks for expiry. Nothing therefore expires early.
    fn set_wall_bounds(&mut self, _bounds: WallBounds) {}

    /// Encodes an event as a record.
    fn encode(event: &Self::Event) -> CoordinatorRecord;

    /// Decodes a record, or describes why it is invalid. Returns `None` for an unknown record type, which is skipped
    /// but stays in the log.
    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Option<Self::Event>, Unreadable>;
}

/// An encoded coordinator event. A record without a value is a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CoordinatorRecord {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Option<Vec<u8>>,
}

/// The events and the reply produced by a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decision<E, R> {
    /// The events to append atomically, in order. Empty if nothing changes.
    pub(crate) events: Vec<E>,
    /// The producer whose transaction contains the events, or `None` if they are not transactional.
    pub(crate) producer: Option<ProducerIdentity>,
    /// The reply to release once the events are committed.
    pub(crate) reply: R,
}

impl<E, R> Decision<E, R> {
    /// Creates a decision without events.
    pub(crate) const fn reply(reply: R) -> Self {
        Self { events: Vec::new(), producer: None, reply }
    }

    /// Creates a decision with non-transactional events.
    pub(crate) const fn events(events: Vec<E>, reply: R) -> Self {
        Self { events, producer: None, reply }
    }
}

/// Metadata of the record that contains an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EventContext {
    pub(crate) offset: Offset,
    pub(crate) timestamp: Option<Timestamp>,
    /// The producer of a transactional event. Such an event stays pending until [`StateMachine::end_transaction`].
    pub(crate) producer: Option<ProducerIdentity>,
}

/// A producer id and epoch, like Kafka's `ProducerIdAndEpoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProducerIdentity {
    pub(crate) id: ProducerId,
    pub(crate) epoch: ProducerEpoch,
}
