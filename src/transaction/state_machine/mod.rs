//! The transaction coordinator. It tracks the producer, partitions and state of each transactional id.
//!
//! ```text
//!  (new id), Empty, Complete  ── InitProducerId ───────────►  Empty
//!  Empty, Ongoing, Complete   ── AddPartitions ────────────►  Ongoing
//!  Ongoing                    ── EndTxn ───────────────────►  Prepared(commit or abort)
//!  Ongoing                    ── InitProducerId, timeout ──►  Prepared(abort)
//!  Empty, Complete            ── EndTxn(abort) ────────────►  Prepared(abort)
//!  Prepared                   ── markers are durable ──────►  Complete
//!  Empty, Complete            ── no producer for 7 days ───►  (removed)
//! ```
//!
//! The coordinator is divided into *shards*. Each is a [`StateMachine`] over one partition of `__transaction_state`,
//! and owns the ids that hash to it. `decide` turns commands into events, `codec` stores events as Kafka records, and
//! `state` applies them.
//!
//! **Epochs.** The epoch is bumped for each new producer instance and for each transaction (KIP-890, transaction
//! version 2). Markers carry an epoch one above that of the transaction's records, and the producer continues with that
//! epoch. Late records, requests and markers from an earlier transaction are therefore fenced. When the epochs of a
//! producer id are exhausted, [`Reply::NeedsProducerId`] asks the caller to supply a new id. Kafka clients
//! that predate KIP-890 keep their epoch between transactions, and end them with [`Command::EndTxnInEpoch`]. Their late
//! requests are recognized by their [`connections`].
//!
//! **Completion.** The result of a prepared transaction is final, so the caller gets its reply before the markers are
//! written. Marker writes are idempotent. They are repeated, even after a crash, until [`Command::Complete`] confirms
//! that the markers are durable. The same steps abort a transaction that times out, or whose id is acquired by a new
//! producer.
//!
//! **Time.** A transaction times out in two ways. Every transaction has a timeout, which counts from its first write.
//! The transaction of an *embedded* producer (one of this crate, as opposed to a Kafka client) also has a [`lease`],
//! which is much shorter, and which the producer's process renews. The coordinator aborts the transaction when either
//! expires.
//!
//! Transactional offset commits need no special handling. The group's offsets partition is added to the transaction and
//! receives a marker like any other.
//!
//! Invariants:
//!
//! - A transactional id has one producer id and epoch at a time, and no such pair is ever reused.
//! - A prepared transaction completes with the prepared result.
//! - A rejected command changes nothing.

mod codec;
mod connections;
mod decide;
mod lease;
mod state;

use std::time::Duration;

use crate::clock::{ClockReading, MonotonicTime, WallBounds};
use crate::error::{Result, Unreadable};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::state_machine::{
    CoordinatorRecord, CoordinatorShard, Decision, EventContext, ProducerIdentity, StateMachine,
};
use crate::types::{ProducerId, TopicPartition};

pub(crate) use connections::ConnectionId;
pub(crate) use decide::{validate_id, validate_timeout};
pub(crate) use lease::RENEWAL_INTERVAL;
#[cfg(test)]
use state::PartitionsByTopic;
pub(crate) use state::{BumpReason, TransactionCoordinatorShard, TransactionMetadata, TransactionState};

/// Kafka's default for `transaction.max.timeout.ms`.
pub(crate) const MAX_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The longest timeout that a record can store. A transaction with a lease may last this long, because the death of its
/// producer ends it earlier.
pub(crate) const MAX_LEASED_TIMEOUT: Duration = Duration::from_millis(i32::MAX as u64);
const _: () = assert!(
    MAX_TRANSACTION_TIMEOUT.as_millis() <= MAX_LEASED_TIMEOUT.as_millis(),
    "a record could not store the timeout"
);

/// The time after which an unused id is removed (Kafka: `transactional.id.expiration.ms`).
pub(crate) const ID_EXPIRATION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The interval between scans for expired ids (Kafka: `transaction.remove.expired.transaction.cleanup.interval.ms`).
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The time from a load until the first scan for expired ids. It exceeds the interval between keep-alives, so that
/// every open producer sends a keep-alive before the scan, even after a long outage or with a wrong wall clock.
pub(crate) const EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(15 * 60);

/// The age at which a keep-alive rewrites the record of an unused id.
pub(crate) const REFRESH_AGE: Duration = Duration::from_secs(24 * 3600);

/// A request to the transaction coordinator. The `id` and `ids` fields are transactional ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// Acquires the transactional id and fences its previous producer.
    InitProducerId {
        id: String,
        timeout: Duration,
        /// The period of each transaction's lease. Kafka's clients have none.
        lease: Option<Duration>,
        /// The caller's current identity, if it is reinitializing (KIP-360). The request then fails if another producer
        /// has acquired the id.
        expected: Option<ProducerIdentity>,
        /// An unused producer id, supplied after [`Reply::NeedsProducerId`].
        new_producer_id: Option<ProducerId>,
    },
    /// Changes the timeout of the producer's later transactions.
    SetTimeout { id: String, producer: ProducerIdentity, timeout: Duration },
    /// Adds partitions to the transaction before they are written to. The first partition starts the transaction.
    AddPartitions { id: String, producer: ProducerIdentity, partitions: Vec<TopicPartition> },
    /// Commits or aborts the transaction.
    EndTxn {
        id: String,
        producer: ProducerIdentity,
        outcome: TransactionResult,
        /// An unused producer id, supplied after [`Reply::NeedsProducerId`].
        new_producer_id: Option<ProducerId>,
    },
    /// Like `EndTxn`, but the producer keeps its epoch, as in the protocol before KIP-890.
    EndTxnInEpoch { id: String, producer: ProducerIdentity, outcome: TransactionResult },
    /// Runs the command of a Kafka client, unless it may be a delayed copy from an earlier transaction.
    FromConnection { connection: ConnectionId, command: Box<Self> },
    /// Checks that the transaction is ongoing and includes the partitions.
    VerifyPartitions { id: String, producer: ProducerIdentity, partitions: Vec<TopicPartition> },
    /// Reports that the transaction's markers are durable in all its partitions.
    Complete { id: String, producer: ProducerIdentity },
    /// Aborts the transaction if it has exceeded its timeout.
    AbortTimedOut { id: String, producer: ProducerIdentity },
    /// Aborts the transaction if its lease has expired. Otherwise, stores for how long its producer has been silent.
    CheckLease { id: String },
    /// Reports that no embedded producer is open. Ends their leases, and removes their expired ids at once.
    ReleaseEmbeddedProducers,
    /// Removes the id if `producer` holds it and has begun no transaction, so that it gets a new producer id.
    Remove { id: String, producer: ProducerIdentity },
    /// Keeps the id from expiring, because a producer that has acquired it is still open.
    KeepAlive { id: String },
    /// Removes these ids if they have expired.
    Expire { ids: Vec<String> },
}

/// The response to a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The producer id and epoch for the caller's next transaction.
    Identity(ProducerIdentity),
    /// The previous producer's transaction is being aborted. Retry the command.
    Aborting,
    /// Retry the command with a new producer id.
    NeedsProducerId,
    /// The command did not run, because the producer has replaced the connection from which it came.
    ConnectionReplaced,
    /// The command did not run, because its connection is older than the shard's load, and the producer may have
    /// replaced it. The command runs if the client repeats it, which shows that the connection is still in use.
    ConnectionUnknown,
    /// The command succeeded.
    Done,
}

/// A state change, persisted as one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// Replaces the metadata of a transactional id.
    Updated {
        id: String,
        metadata: TransactionMetadata,
        /// The reason for the epoch bump, if there was one. Not persisted.
        bump_reason: Option<BumpReason>,
    },
    /// Removes an expired transactional id.
    Removed { id: String },
}

/// Work that the node performs for the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Write a marker to each partition that still exists, then submit [`Command::Complete`].
    WriteMarkers {
        id: String,
        producer: ProducerIdentity,
        outcome: TransactionResult,
        partitions: Vec<TopicPartition>,
        version: TransactionVersion,
    },
    /// Submit [`Command::AbortTimedOut`].
    AbortTimedOut { id: String, producer: ProducerIdentity },
    /// Submit [`Command::CheckLease`].
    CheckLease { id: String },
    /// Submit [`Command::Expire`].
    Expire { ids: Vec<String> },
}

impl StateMachine for TransactionCoordinatorShard {
    type Command = Command;
    type Event = Event;
    type Reply = Result<Reply>;
    type Action = Action;

    fn decide(&mut self, now: ClockReading, command: Command) -> Decision<Event, Result<Reply>> {
        // The wall clock may be wrong, so the true time is only known to lie within bounds. Expiry uses the earliest
        // time, and new timestamps use the latest, so that no id expires early.
        let bounds = self.wall_bounds.unwrap_or(WallBounds::exactly(now.wall));
        let removes_ids = matches!(command, Command::Expire { .. } | Command::ReleaseEmbeddedProducers);
        let wall = if removes_ids { bounds.earliest } else { bounds.latest };
        match decide::decide(self, ClockReading { wall, ..now }, command) {
            Ok((events, reply)) => {
                debug_assert!(events.iter().all(|event| self.is_valid_transition(event)), "{events:?}");
                Decision::events(events, Ok(reply))
            }
            Err(error) => Decision::reply(Err(error)),
        }
    }

    fn apply(&mut self, context: EventContext, event: &Event) {
        self.apply_event(context.offset, event);
    }

    fn on_loaded(&mut self, now: ClockReading) {
        self.restore_deadlines(now);
        self.connections = connections::Connections::new(now.monotonic);
    }

    fn actions(&self, now: ClockReading) -> Vec<Action> {
        self.pending_actions(now)
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        let lease_checks = self.lease_timers.values().map(|timer| timer.check_at);
        let next_timeout = self.deadlines.values().copied().chain(lease_checks).min();
        // Schedule an expiration scan only if there are any ids.
        if !self.has_ids() {
            return next_timeout;
        }
        match next_timeout {
            Some(next_timeout) => Some(next_timeout.min(self.next_expiry)),
            None => Some(self.next_expiry),
        }
    }
}

impl CoordinatorShard for TransactionCoordinatorShard {
    fn set_wall_bounds(&mut self, bounds: WallBounds) {
        self.wall_bounds = Some(bounds);
    }

    fn encode(event: &Event) -> CoordinatorRecord {
        codec::encode(event)
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> std::result::Result<Option<Event>, Unreadable> {
        codec::decode(key, value)
    }
}

#[cfg(test)]
mod tests;
