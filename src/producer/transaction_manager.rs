//! Client-side transaction state, which the partition queues consult before each append (Kafka: `TransactionManager`).
//!
//! `begin` moves the manager from idle to open. The first batch for each partition adds that partition to the
//! transaction at the coordinator. After a failed send, the transaction can only be aborted. A commit or abort returns
//! the manager to idle, with a new producer epoch. Closing the log waits for a commit in progress, and aborts any other
//! transaction that the coordinator may know.
//!
//! `begin` does not contact the coordinator, which learns of a transaction when it adds the first partition. The
//! transaction is *registered* from then until the coordinator ends it.
//!
//! The coordinator aborts a transaction whose *lease* the producer has stopped renewing. The manager holds the lease
//! from just before the transaction's first request until the manager is idle again. If the coordinator has missed the
//! commit or abort, it therefore ends the transaction soon afterwards.
//!
//! Only in a standalone log does the producer add the partition itself. In a cluster, the partition's leader adds it on
//! receiving the batch (KIP-890). In both cases, the group coordinator adds its `__consumer_offsets` partition when it
//! receives offsets. A request whose receiver adds the partition makes an *implicit add*.
//!
//! Invariants:
//!
//! - The coordinator durably adds a partition to the transaction before any record is appended to it. This is verified
//!   again whenever a batch would start a transaction in the partition.
//! - Partitions are tracked by topic id, so a recreated topic is a different topic.
//! - No batch is appended outside a transaction or in a failed one.
//!
//! Late batches from a fenced or timed-out producer are therefore never appended.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::node::Node;
use crate::node::produce::StandaloneLeader;
use crate::state_machine::ProducerIdentity;
use crate::transaction::client::TransactionClient;
use crate::transaction::held_leases::HeldLease;
use crate::types::{TopicId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::{Mutex, Notify};
use crate::util::trace;

/// A transactional id and the state of its current transaction.
#[derive(Debug)]
pub(super) struct TransactionManager {
    pub(super) id: String,
    client: Arc<TransactionClient>,
    state: Mutex<State>,
    /// Fires when the phase becomes idle, and when the coordinator has ended the transaction.
    ended: Notify,
}

#[derive(Debug)]
struct State {
    producer: ProducerIdentity,
    phase: Phase,
    /// The partitions that the coordinator has added to the transaction.
    partitions: SortedSet<PartitionId>,
    registration: Registration,
    lease: Option<HeldLease>,
    /// The error that prevents the open transaction from committing.
    failure: Option<Error>,
}

/// A partition of a standalone log to add to the transaction.
#[derive(Debug)]
pub(super) struct TxnPartition {
    pub(super) topic_id: TopicId,
    pub(super) index: u32,
    pub(super) leader: StandaloneLeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Open,
    /// Like `Open`, but the application has called `commit`.
    Committing,
}

/// Whether the coordinator knows the transaction. This only advances, in the order of the variants, until the
/// coordinator has ended the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Registration {
    Unregistered,
    /// A request to add partitions failed, but may still have taken effect.
    InDoubt,
    /// A partition was added, or a produce or offset commit request was sent whose receiver adds one.
    Registered,
}

impl TransactionManager {
    pub(super) fn new(id: String, client: Arc<TransactionClient>, producer: ProducerIdentity) -> Arc<Self> {
        let state = Mutex::new(State::new(producer, Phase::Idle));
        Arc::new(Self { id, client, state, ended: Notify::default() })
    }

    pub(super) fn producer(&self) -> ProducerIdentity {
        self.state.lock().producer
    }

    /// Sets the producer id and epoch for the next transaction, once the coordinator has ended the current one.
    pub(super) fn set_producer(&self, producer: ProducerIdentity) {
        self.unregister(self.producer());
        self.state.lock().producer = producer;
    }

    /// Opens a transaction with the current producer id and epoch.
    pub(super) fn begin(&self) {
        let mut state = self.state.lock();
        *state = State::new(state.producer, Phase::Open);
    }

    pub(super) fn is_open(&self) -> bool {
        self.state.lock().phase != Phase::Idle
    }

    /// Makes a close of the log wait until [`Self::end`] is called.
    pub(super) fn start_commit(&self) {
        let mut state = self.state.lock();
        if state.phase == Phase::Open {
            state.phase = Phase::Committing;
        }
    }

    /// Rejects further batches, and releases the lease.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.phase = Phase::Idle;
        state.lease = None;
        drop(state);
        self.ended.notify();
    }

    /// Waits until no commit is in progress. Then marks the open transaction, if any, as failed, so that it cannot
    /// commit.
    pub(super) async fn fail_unless_committed(&self, error: &Error) {
        loop {
            self.ended.until_true(|| self.state.lock().phase != Phase::Committing).await;
            let mut state = self.state.lock();
            // Another commit may have started since the wait ended.
            if state.phase != Phase::Committing {
                state.record_failure(error);
                return;
            }
        }
    }

    /// Asks the coordinator to abort the transaction of `producer`. A failure is only logged, because no caller waits.
    pub(super) async fn abort_abandoned(&self, node: &Node, producer: ProducerIdentity) {
        let id = &self.id;
        match node.txn_client().abort_if_open(id, producer).await {
            Ok(()) => self.unregister(producer),
            Err(error) => trace::warn!(node.env(), error = &error, "failed to abort an abandoned transaction of {id}"),
        }
    }

    /// Records that the coordinator has ended the transaction of `producer`. If the manager has moved on to another
    /// epoch, for example while an abort ran in the background, the newer transaction's registration is kept.
    pub(super) fn unregister(&self, producer: ProducerIdentity) {
        let mut state = self.state.lock();
        if state.producer == producer {
            state.registration = Registration::Unregistered;
        }
        drop(state);
        self.ended.notify();
    }

    /// Waits until the coordinator is known to have no open transaction of this producer.
    pub(super) async fn unregistered(&self) {
        self.ended.until_true(|| !self.may_be_registered()).await;
    }

    /// Returns `true` if the coordinator may have registered the transaction, and is not known to have ended it.
    pub(super) fn may_be_registered(&self) -> bool {
        self.state.lock().registration != Registration::Unregistered
    }

    /// Returns `true` if the coordinator has registered the transaction. The result is reliable only if all of the
    /// transaction's requests have succeeded. Otherwise, use `may_be_registered`.
    pub(super) fn is_registered(&self) -> bool {
        self.state.lock().registration == Registration::Registered
    }

    /// Marks the transaction as registered, before a request that makes the coordinator add a partition to it, such as
    /// a produce or an offset commit. Returns the producer id and epoch for that request.
    pub(super) fn mark_registered(&self) -> Result<ProducerIdentity> {
        let mut state = self.state.lock();
        let producer = state.check_open()?;
        state.registration = Registration::Registered;
        self.hold_lease(&mut state);
        Ok(producer)
    }

    /// Holds the lease of the open transaction, before a request that may register it with the coordinator.
    fn hold_lease(&self, state: &mut State) {
        if state.phase != Phase::Idle && state.lease.is_none() {
            state.lease = Some(self.client.hold_lease(&self.id, state.producer));
        }
    }

    /// Marks the open transaction as failed. Only the first error is kept.
    pub(super) fn record_failure(&self, error: &Error) {
        self.state.lock().record_failure(error);
    }

    /// Marks the open transaction as failed if `result` is an error. Returns `result`.
    pub(super) fn fail_on_error<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.record_failure(error);
        }
        result
    }

    /// Returns the error that prevents the transaction from committing, if any.
    pub(super) fn failure(&self) -> Option<Error> {
        self.state.lock().failure.clone()
    }

    /// Returns [`Error::TransactionAbortable`] if the transaction has failed, or [`Error::Closed`] if a close is why.
    pub(super) fn check_not_failed(&self) -> Result<()> {
        match self.failure() {
            Some(closed @ Error::Closed { .. }) => Err(closed),
            Some(failure) => Err(abortable_error(&failure)),
            None => Ok(()),
        }
    }

    /// Adds a partition to the open transaction if necessary, and returns the transaction's producer id and epoch.
    ///
    /// `last_added_by` is the producer id and epoch under which the caller last added this partition.
    pub(super) fn maybe_add_partition(
        &self,
        node: &Node,
        last_added_by: Option<ProducerIdentity>,
        entry: impl FnOnce() -> TxnPartition,
    ) -> Result<ProducerIdentity> {
        let producer = self.state.lock().check_open()?;
        if last_added_by == Some(producer) {
            return Ok(producer);
        }
        let entry = entry();
        let is_added = self.state.lock().partitions.contains(&entry.key());
        if !is_added {
            self.add_and_verify_partitions(node, producer, &[entry])?;
        }
        Ok(producer)
    }

    /// Asks the coordinator to add partitions of a standalone log to the transaction. Each of them then accepts the
    /// producer's batches until the transaction's marker arrives.
    pub(super) fn add_and_verify_partitions(
        &self,
        node: &Node,
        producer: ProducerIdentity,
        entries: &[TxnPartition],
    ) -> Result<()> {
        self.hold_lease(&mut self.state.lock());
        let mut leaders = Vec::with_capacity(entries.len());
        for entry in entries {
            leaders.push((entry.topic_id, &entry.leader));
        }
        // `verify` sends the request to the coordinator, and lets each partition accept the producer's batches.
        let verify =
            StandaloneLeader::verify(&leaders, node.txn_client(), &self.id, producer, node.env().api_deadline());
        let result = node.scheduler().block_on(verify).flatten();
        let mut state = self.state.lock();
        match &result {
            Ok(()) => {
                state.partitions.extend(entries.iter().map(TxnPartition::key));
                state.registration = Registration::Registered;
            }
            // The coordinator is still completing the previous transaction, and has added nothing.
            Err(Error::ConcurrentTransactions) => {}
            // After any other error, the request may still have added the partitions.
            Err(_) => {
                if state.registration == Registration::Unregistered {
                    state.registration = Registration::InDoubt;
                }
            }
        }
        result
    }
}

impl State {
    fn new(producer: ProducerIdentity, phase: Phase) -> Self {
        Self {
            producer,
            phase,
            partitions: SortedSet::new(),
            registration: Registration::Unregistered,
            lease: None,
            failure: None,
        }
    }

    fn record_failure(&mut self, error: &Error) {
        if self.phase != Phase::Idle && self.failure.is_none() {
            self.failure = Some(error.clone());
        }
    }

    /// Returns the producer id and epoch if a transaction is open and has not failed.
    fn check_open(&self) -> Result<ProducerIdentity> {
        if self.phase == Phase::Idle {
            return Err(Error::TransactionAborted);
        }
        if let Some(failure) = &self.failure {
            return Err(abortable_error(failure));
        }
        Ok(self.producer)
    }
}

impl TxnPartition {
    pub(super) fn name(&self) -> (TopicId, TopicPartition) {
        (self.topic_id, self.leader.name().clone())
    }

    const fn key(&self) -> PartitionId {
        PartitionId::new(self.topic_id, self.index)
    }
}

/// Wraps `cause` in [`Error::TransactionAbortable`], unless it is already wrapped.
pub(super) fn abortable_error(cause: &Error) -> Error {
    match cause {
        Error::TransactionAbortable { .. } => cause.clone(),
        other => Error::TransactionAbortable { cause: Arc::new(other.clone()) },
    }
}
