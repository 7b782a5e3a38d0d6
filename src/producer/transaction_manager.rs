//! Client-side transaction state, which the partition queues consult before each append (Kafka: `TransactionManager`).
//!
//! `begin` moves the manager from idle to open. The first batch for each partition adds that partition to the
//! transaction at the coordinator. After a failed send, the transaction can only be aborted. A commit or abort returns
//! the manager to idle, with a new producer epoch.
//!
//! Invariants:
//!
//! - The coordinator durably adds a partition to the transaction before any record is appended to it. This is verified
//!   again whenever a batch would start a transaction in the partition.
//! - Partitions are tracked by topic id, so a recreated topic is a different topic.
//! - No batch is appended outside a transaction or in a failed one.
//!
//! Late batches from a fenced or timed-out producer are therefore never appended.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::node::Node;
use crate::partition::Partition;
use crate::state_machine::ProducerIdentity;
use crate::sync::Mutex;
use crate::types::{TopicId, TopicPartition};

/// A transactional id and the state of its current transaction.
#[derive(Debug)]
pub(super) struct TransactionManager {
    pub(super) id: String,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    producer: ProducerIdentity,
    phase: Phase,
    /// The partitions that the coordinator has added to the transaction.
    partitions: BTreeSet<(TopicId, u32)>,
    /// Set if a request to add partitions failed, but may still have taken effect.
    has_unconfirmed_partitions: bool,
    /// The error that prevents the open transaction from committing.
    failure: Option<Error>,
}

/// A partition to add to the transaction.
#[derive(Debug)]
pub(super) struct TxnPartition {
    pub(super) topic_id: TopicId,
    pub(super) name: TopicPartition,
    pub(super) partition: Partition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Open,
}

impl TransactionManager {
    pub(super) fn new(id: String, producer: ProducerIdentity) -> Arc<Self> {
        let state = State {
            producer,
            phase: Phase::Idle,
            partitions: BTreeSet::new(),
            has_unconfirmed_partitions: false,
            failure: None,
        };
        Arc::new(Self { id, state: Mutex::new(state) })
    }

    pub(super) fn producer(&self) -> ProducerIdentity {
        self.state.lock().producer
    }

    /// Sets the producer id and epoch for the next transaction.
    pub(super) fn set_producer(&self, producer: ProducerIdentity) {
        self.state.lock().producer = producer;
    }

    /// Opens a transaction with the given producer id and epoch.
    pub(super) fn begin(&self, producer: ProducerIdentity) {
        *self.state.lock() = State {
            producer,
            phase: Phase::Open,
            partitions: BTreeSet::new(),
            has_unconfirmed_partitions: false,
            failure: None,
        };
    }

    /// Rejects further batches. Returns `true` if the coordinator may have registered the transaction.
    pub(super) fn end(&self) -> bool {
        let mut state = self.state.lock();
        state.phase = Phase::Idle;
        state.has_unconfirmed_partitions || !state.partitions.is_empty()
    }

    /// Returns `true` if the coordinator has added any partition to the transaction.
    pub(super) fn has_partitions(&self) -> bool {
        !self.state.lock().partitions.is_empty()
    }

    /// Marks the open transaction as failed. Only the first error is kept.
    pub(super) fn record_failure(&self, error: &Error) {
        let mut state = self.state.lock();
        if state.phase == Phase::Open {
            state.failure.get_or_insert_with(|| error.clone());
        }
    }

    /// Returns the error that prevents the transaction from committing, if any.
    pub(super) fn failure(&self) -> Option<Error> {
        self.state.lock().failure.clone()
    }

    /// Adds a partition to the open transaction if necessary, and returns the transaction's producer id and epoch.
    ///
    /// `added_as` is the producer id and epoch under which the caller last added this partition.
    pub(super) fn maybe_add_partition(
        &self,
        node: &Node,
        added_as: Option<ProducerIdentity>,
        entry: impl FnOnce() -> TxnPartition,
    ) -> Result<ProducerIdentity> {
        let producer = self.check_open()?;
        if added_as == Some(producer) {
            return Ok(producer);
        }
        let entry = entry();
        let is_added = self.state.lock().partitions.contains(&entry.key());
        if !is_added {
            self.add_partitions(node, producer, &[entry])?;
        }
        Ok(producer)
    }

    /// Asks the coordinator to add partitions to the transaction.
    ///
    /// Each partition's verification guard (KIP-890) is set before the request is sent, so that a marker written after
    /// the response always clears the guard.
    pub(super) fn add_partitions(
        &self,
        node: &Node,
        producer: ProducerIdentity,
        entries: &[TxnPartition],
    ) -> Result<()> {
        for entry in entries {
            entry.partition.begin_txn_verification(producer.id, producer.epoch);
        }
        let partitions: Vec<_> = entries.iter().map(|entry| (entry.topic_id, entry.name.clone())).collect();
        let result = node.txn_client().add_partitions(&self.id, producer, &partitions);
        let mut state = self.state.lock();
        match result {
            Ok(()) => state.partitions.extend(entries.iter().map(TxnPartition::key)),
            Err(error) => {
                // `ConcurrentTransactions` guarantees that the request had no effect.
                state.has_unconfirmed_partitions |= !matches!(error, Error::ConcurrentTransactions);
                for entry in entries {
                    entry.partition.cancel_txn_verification(producer.id, producer.epoch);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn check_open(&self) -> Result<ProducerIdentity> {
        let state = self.state.lock();
        match (&state.failure, state.phase) {
            (_, Phase::Idle) => Err(Error::TransactionAborted),
            (Some(failure), Phase::Open) => Err(abortable_error(failure)),
            (None, Phase::Open) => Ok(state.producer),
        }
    }
}

impl TxnPartition {
    const fn key(&self) -> (TopicId, u32) {
        (self.topic_id, self.name.partition)
    }
}

/// Wraps `cause` in [`Error::TransactionAbortable`], unless it is already wrapped.
pub(super) fn abortable_error(cause: &Error) -> Error {
    match cause {
        Error::TransactionAbortable { .. } => cause.clone(),
        other => Error::TransactionAbortable { cause: Arc::new(other.clone()) },
    }
}
