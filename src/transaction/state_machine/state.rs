//! The transaction coordinator's state, and the code that applies events to it.
//!
//! [`TransactionMetadata`] mirrors the latest `__transaction_state` record for a transactional id. [`BumpReason`] is
//! used to tell a producer why it was fenced. The reason is not persisted, so it is lost when the coordinator reloads.

use std::time::Duration;

use super::Event;
use super::connections::Connections;
use super::lease::{Lease, LeaseTimer};
use crate::clock::{MonotonicTime, WallBounds};
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::types::{Offset, ProducerEpoch, ProducerId, Timestamp, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// The state of a transactional id (Kafka: `TransactionState`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionState {
    /// The producer is initialized but has not started a transaction.
    Empty,
    /// At least one partition has been added.
    Ongoing,
    /// The result is final, and markers are being written.
    Prepared(TransactionResult),
    /// All markers have been written.
    Complete(TransactionResult),
}

impl TransactionState {
    /// Returns `true` if `next` is a valid successor of this state.
    ///
    /// A producer can abort a transaction to which it has added no partitions, so `Prepared(Aborted)` can also follow
    /// `Empty` and `Complete`.
    pub(super) fn can_transition_to(self, next: Self) -> bool {
        let is_idle = matches!(self, Self::Empty | Self::Complete(_));
        match next {
            Self::Empty => is_idle,
            Self::Ongoing | Self::Prepared(TransactionResult::Aborted) => is_idle || self == Self::Ongoing,
            Self::Prepared(TransactionResult::Committed) => self == Self::Ongoing,
            Self::Complete(outcome) => self == Self::Prepared(outcome),
        }
    }
}

/// Partition indexes, keyed by topic name.
pub(crate) type PartitionsByTopic = SortedMap<String, SortedSet<u32>>;

/// The persisted state of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TransactionMetadata {
    pub(crate) producer_id: ProducerId,
    /// In `Prepared`, this is the epoch of the markers. If the producer uses [`TRANSACTION_VERSION`], the markers'
    /// epoch is one above the epoch of the transaction's records.
    pub(crate) producer_epoch: ProducerEpoch,
    /// The producer id that was just replaced because its epochs were exhausted.
    pub(crate) previous_producer_id: Option<ProducerId>,
    /// In `Prepared`, the producer id to switch to if the current one's epochs are exhausted.
    pub(crate) next_producer_id: Option<ProducerId>,
    pub(crate) timeout_ms: u32,
    /// The lease that the producer must renew while a transaction is ongoing, or `None` for a Kafka client.
    pub(crate) lease: Option<Lease>,
    pub(crate) state: TransactionState,
    /// Empty unless `Ongoing` or `Prepared`.
    pub(crate) partitions: PartitionsByTopic,
    pub(crate) updated_at: Timestamp,
    pub(crate) started_at: Option<Timestamp>,
    /// The transaction protocol version that the producer uses.
    pub(crate) version: i16,
}

/// The protocol version that taffrail uses, in which every transaction bumps the epoch (KIP-890).
pub(super) const TRANSACTION_VERSION: i16 = 2;

/// The in-memory state of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TransactionEntry {
    pub(crate) metadata: TransactionMetadata,
    /// The reason for the latest epoch bump.
    pub(super) bump_reason: BumpReason,
}

/// The reason why a producer epoch was bumped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BumpReason {
    /// The bump happened before the coordinator was loaded, or there has been none yet.
    #[default]
    Unknown,
    /// The producer with this epoch ended its transaction or reinitialized.
    OwnerRequest(ProducerEpoch),
    /// Another producer acquired the transactional id.
    Takeover,
    /// The transaction with this epoch timed out.
    Timeout(ProducerEpoch),
    /// The lease of the transaction with this epoch expired.
    LeaseExpiry(ProducerEpoch),
}

/// The state of all transactional ids in one partition of `__transaction_state`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TransactionCoordinatorShard {
    transactions: SortedMap<String, TransactionEntry>,
    /// The ids in the `Prepared` state, whose markers are pending, each with the offset of its latest record.
    prepared: SortedMap<String, Offset>,
    /// The time at which each ongoing transaction times out.
    pub(super) deadlines: SortedMap<String, MonotonicTime>,
    /// The timer of each ongoing transaction that has a lease.
    pub(super) lease_timers: SortedMap<String, LeaseTimer>,
    pub(super) connections: Connections,
    /// For how long this process had been paused in total at the last `exclude_pauses`, which postpones the timers by
    /// any new pauses. `None` before the first call.
    pub(super) paused_time: Option<Duration>,
    /// The time of the next scan for expired ids.
    pub(super) next_expiry: MonotonicTime,
    /// The range in which the true wall-clock time lies, if the runtime has set it. Otherwise, the time of each command
    /// is trusted.
    pub(super) wall_bounds: Option<WallBounds>,
}

impl TransactionCoordinatorShard {
    pub(crate) fn transaction(&self, id: &str) -> Option<&TransactionEntry> {
        self.transactions.get(id)
    }

    pub(crate) fn transactions(&self) -> impl Iterator<Item = (&String, &TransactionEntry)> {
        self.transactions.iter()
    }

    pub(super) fn has_ids(&self) -> bool {
        !self.transactions.is_empty()
    }

    pub(crate) fn is_prepared(&self, id: &str) -> bool {
        self.prepared.contains_key(id)
    }

    /// Returns `true` if the transaction of `id` is prepared, by a record below `end`.
    pub(crate) fn is_prepared_below(&self, id: &str, end: Offset) -> bool {
        self.prepared.get(id).is_some_and(|offset| *offset < end)
    }

    /// Returns the transactions whose markers are pending.
    pub(super) fn prepared(&self) -> impl Iterator<Item = (&String, &TransactionEntry)> {
        self.prepared.keys().filter_map(|id| self.transactions.get_key_value(id))
    }

    pub(super) fn is_valid_transition(&self, event: &Event) -> bool {
        match event {
            Event::Updated { id, metadata, .. } => {
                let previous = match self.transactions.get(id) {
                    Some(entry) => entry.metadata.state,
                    None => TransactionState::Empty,
                };
                // A keep-alive or a new timeout rewrites a complete transaction.
                let is_refresh = matches!(previous, TransactionState::Complete(_)) && previous == metadata.state;
                is_refresh || previous.can_transition_to(metadata.state)
            }
            Event::Removed { .. } => true,
        }
    }

    pub(super) fn apply_event(&mut self, offset: Offset, event: &Event) {
        match event {
            Event::Updated { id, metadata, bump_reason } => {
                if matches!(metadata.state, TransactionState::Prepared(_)) {
                    self.prepared.insert(id.clone(), offset);
                } else {
                    self.prepared.remove(id);
                }
                if metadata.state != TransactionState::Ongoing {
                    self.deadlines.remove(id);
                    self.lease_timers.remove(id);
                }
                let previous = match self.transactions.get(id) {
                    Some(entry) => entry.bump_reason,
                    None => BumpReason::Unknown,
                };
                let bump_reason = bump_reason.unwrap_or(previous);
                self.transactions.insert(id.clone(), TransactionEntry { metadata: metadata.clone(), bump_reason });
            }
            Event::Removed { id } => {
                self.transactions.remove(id);
                self.connections.remove(id);
                self.prepared.remove(id);
                self.deadlines.remove(id);
                self.lease_timers.remove(id);
            }
        }
    }
}

impl TransactionMetadata {
    /// Returns `true` if the markers of the transaction have a higher epoch than its records (KIP-890).
    pub(super) const fn bumps_epoch(&self) -> bool {
        self.version >= TRANSACTION_VERSION
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(u64::from(self.timeout_ms))
    }

    /// Returns `true` if no epoch is left for another transaction. The maximum epoch is reserved for fencing.
    pub(super) const fn is_epoch_exhausted(&self) -> bool {
        self.producer_epoch.0 >= i16::MAX - 1
    }

    /// Returns `true` at the maximum epoch, which is never given to a producer.
    pub(super) const fn is_epoch_reserved(&self) -> bool {
        self.producer_epoch.0 == i16::MAX
    }

    pub(super) const fn next_epoch(&self) -> ProducerEpoch {
        ProducerEpoch(self.producer_epoch.0.saturating_add(1))
    }

    pub(crate) fn topic_partitions(&self) -> impl Iterator<Item = TopicPartition> {
        self.partitions.iter().flat_map(|(topic, indexes)| {
            indexes.iter().map(move |index| TopicPartition { topic: topic.clone(), partition: *index })
        })
    }

    /// Returns `true` if the current producer id and epoch directly follow `producer`, either by one epoch bump or
    /// because its exhausted producer id was replaced.
    ///
    /// For example, id 7 with epoch 5 follows id 7 with epoch 4. A new id with epoch 0 follows id 7 with epoch 32,766,
    /// if `previous_producer_id` is 7.
    pub(super) fn is_successor_of(&self, producer: ProducerIdentity) -> bool {
        let is_next_epoch =
            self.producer_id == producer.id && i32::from(producer.epoch.0) + 1 == i32::from(self.producer_epoch.0);
        let is_rotated_id = self.previous_producer_id == Some(producer.id)
            && producer.epoch.0 >= i16::MAX - 1
            && self.producer_epoch == ProducerEpoch(0);
        is_next_epoch || is_rotated_id
    }

    /// Decides whether to commit or abort a *hanging* transaction: one that `producer` has left open in `partition`.
    /// Returns `None` if the coordinator still tracks the transaction and will end it.
    pub(crate) fn resolve_hanging_txn(
        &self,
        producer: ProducerIdentity,
        partition: &TopicPartition,
    ) -> Option<TransactionResult> {
        if self.is_tracking(producer) && self.contains(partition) {
            return None;
        }
        match self.state {
            // This is the transaction that completed last, and the partition has lost its marker.
            TransactionState::Complete(outcome) if self.bumps_epoch() && self.is_successor_of(producer) => {
                Some(outcome)
            }
            // The result is no longer known.
            _ => Some(TransactionResult::Aborted),
        }
    }

    /// Returns `true` if the ongoing or prepared transaction is the one whose records `producer` wrote.
    fn is_tracking(&self, producer: ProducerIdentity) -> bool {
        if self.producer_id != producer.id {
            return false;
        }
        let has_same_epoch = self.producer_epoch == producer.epoch;
        match self.state {
            TransactionState::Ongoing => has_same_epoch,
            // Before transaction version 2, markers have the same epoch as the records.
            TransactionState::Prepared(_) => self.is_successor_of(producer) || (has_same_epoch && !self.bumps_epoch()),
            TransactionState::Empty | TransactionState::Complete(_) => false,
        }
    }

    /// Returns the metadata after the current transaction, if any, has ended. An undecided transaction is aborted,
    /// which fences its producer.
    pub(crate) fn ended(&self, now: Timestamp) -> Self {
        let mut ended = Self { partitions: PartitionsByTopic::new(), updated_at: now, ..self.clone() };
        match self.state {
            TransactionState::Ongoing => {
                ended.state = TransactionState::Complete(TransactionResult::Aborted);
                ended.producer_epoch = self.next_epoch();
            }
            TransactionState::Prepared(result) => ended.state = TransactionState::Complete(result),
            TransactionState::Empty | TransactionState::Complete(_) => {}
        }
        if let Some(next_id) = ended.next_producer_id.take() {
            ended.previous_producer_id = Some(self.producer_id);
            ended.producer_id = next_id;
            ended.producer_epoch = ProducerEpoch(0);
        }
        ended
    }

    pub(super) fn contains(&self, partition: &TopicPartition) -> bool {
        self.partitions.get(&partition.topic).is_some_and(|indexes| indexes.contains(&partition.partition))
    }
}
