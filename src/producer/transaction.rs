//! The transactional producer, which writes atomically to any number of partitions (KIP-98).
//!
//! ```text
//!   open ─► begin ─► send, send, .. ─┬─► commit         all records become visible to read-committed consumers
//!                                    └─► abort, drop    none do
//! ```
//!
//! A [`TransactionalProducer`] wraps a [`Producer`]. Before the first batch for a partition is appended, the
//! coordinator *adds* that partition to the transaction. The coordinator learns of the transaction only when it adds
//! the first partition, and the transaction is *registered* from then on. An unregistered transaction has written
//! nothing, so it needs no markers. The [`TransactionManager`] tracks this state.
//!
//! A commit flushes all batches, waits until they are durable, and asks the coordinator to end the transaction. The
//! coordinator then writes the transaction markers, which the commit does not wait for.
//!
//! A transaction with a consumer's offsets takes these steps in a row. Each needs a sync in a standalone log, and
//! replication in a cluster:
//!
//! 1. The markers of the previous transaction. This step overlaps with the poll and the processing.
//! 2. The coordinator adds the partitions of the records and the offsets, so that it can end the transaction in them.
//! 3. The records and the offsets, which are written at the same time.
//! 4. The decision to commit, which must not be durable before them.
//!
//! In a standalone log, a transaction that consists of one batch, its *sole batch*, saves a sync. The batch is synced
//! together with the marker, after the coordinator has stored its decision to commit. A power loss in between keeps the
//! whole batch or none of it, and the commit has not returned yet, so either outcome is valid.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::builder::ProducerBuilder;
use super::delivery::{RecordMetadata, TransactionDelivery};
use super::partition_queue::{FlushScope, PartitionQueue, SyncOutcome};
use super::partitioner::Partitioner;
use super::transaction_manager::{TransactionManager, TxnPartition, abortable_error};
use super::{BufferFullPolicy, Producer};
use crate::coordinator::keep_alive::KeepAlive;
use crate::error::{Error, Result};
use crate::group::state_machine::{DEFAULT_MAX_POLL_INTERVAL, TransactionOffsets};
use crate::node::Node;
use crate::partition::AppendTicket;
use crate::record::builder::Record;
use crate::record::control::TransactionResult;
use crate::runtime::clients::call_order::Subject;
use crate::runtime::clients::turn::Turn;
use crate::state_machine::ProducerIdentity;
use crate::transaction::state_machine::MAX_LEASED_TIMEOUT;
use crate::types::{Compression, ProducerEpoch, ProducerId};
use crate::util::trace;

/// Builder for a [`TransactionalProducer`], created by
/// [`Log::transactional_producer`](crate::Log::transactional_producer).
///
/// It has the settings of [`ProducerBuilder`], except for `acks`, `idempotent` and `linger`. A commit always waits
/// until all records are durable. A batch stays open until it is full, waited on or committed, because read-committed
/// consumers cannot see it earlier anyway.
#[must_use]
pub struct TransactionalProducerBuilder {
    pub(super) node: Arc<Node>,
    pub(super) id: String,
    pub(super) timeout: Option<Duration>,
    pub(super) producer: ProducerBuilder,
}

impl TransactionalProducerBuilder {
    pub(crate) fn new(node: Arc<Node>, id: String) -> Self {
        let producer = ProducerBuilder::new(Arc::clone(&node)).linger(UNLIMITED_LINGER);
        Self { node, id, timeout: None, producer }
    }

    /// Sets the maximum time from a transaction's first write to its end, up to 15 minutes (Kafka:
    /// `transaction.timeout.ms`).
    ///
    /// By default, a transaction gets as much time as the handler of a poll, which is 5 minutes. If a consumer with a
    /// longer [`max_poll_interval`](crate::consumer::ConsumerBuilder::max_poll_interval) begins a transaction, the
    /// producer uses that interval from then on.
    ///
    /// The coordinator aborts a transaction that takes longer, because an open transaction blocks read-committed
    /// consumers. A pause of the coordinator's process does not count. If the producer's process dies, its transaction
    /// ends much sooner: when a standalone log is opened again, or after about 10 s in a cluster.
    #[doc(alias = "transaction.timeout.ms")]
    pub const fn transaction_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets how long a batch is retried in a cluster. See [`ProducerBuilder::delivery_timeout`].
    #[doc(alias = "delivery.timeout.ms")]
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.producer = self.producer.delivery_timeout(timeout);
        self
    }

    /// Sets the batch size in bytes. See [`ProducerBuilder::batch_size`].
    #[doc(alias = "batch.size")]
    pub fn batch_size(mut self, bytes: usize) -> Self {
        self.producer = self.producer.batch_size(bytes);
        self
    }

    /// Sets the total buffer memory in bytes. See [`ProducerBuilder::buffer_memory`].
    #[doc(alias = "buffer.memory")]
    pub fn buffer_memory(mut self, bytes: usize) -> Self {
        self.producer = self.producer.buffer_memory(bytes);
        self
    }

    /// Sets the behaviour when buffer memory is exhausted. See [`ProducerBuilder::buffer_full_policy`].
    #[doc(alias = "max.block.ms")]
    pub fn buffer_full_policy(mut self, policy: BufferFullPolicy) -> Self {
        self.producer = self.producer.buffer_full_policy(policy);
        self
    }

    /// Sets the compression codec. See [`ProducerBuilder::compression`].
    #[doc(alias = "compression.type")]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.producer = self.producer.compression(compression);
        self
    }

    /// Sets the partitioner. See [`ProducerBuilder::partitioner`].
    #[doc(alias = "partitioner.class")]
    pub fn partitioner(mut self, partitioner: impl Partitioner) -> Self {
        self.producer = self.producer.partitioner(partitioner);
        self
    }

    /// Seeds the choice of partitions for records without a key. See [`ProducerBuilder::seed`].
    pub fn seed(mut self, seed: u64) -> Self {
        self.producer = self.producer.seed(seed);
        self
    }

    /// Opens the producer and acquires its transactional id, like Kafka's `initTransactions`.
    ///
    /// Before this returns, any previous producer with the id is fenced and its open transaction is aborted. The first
    /// call on a log creates the `__transaction_state` topic.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if a setting is out of range.
    /// - [`Error::InvalidName`] if the id is empty or longer than 32,767 bytes.
    /// - [`Error::ConcurrentTransactions`] if the previous transaction cannot complete because one of its partitions
    ///   rejects writes.
    /// - [`Error::CodecDisabled`] if the codec's feature is disabled.
    /// - [`Error::Closed`] if the log is closed.
    /// - A storage error, such as [`Error::Io`], if the coordinator cannot write its state.
    /// - [`Error::TimedOut`] if a cluster has no available coordinator within its
    ///   [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    #[doc(alias = "initTransactions")]
    pub fn open(self) -> Result<TransactionalProducer> {
        let turn = self.take_turn()?;
        self.open_in(&turn)
    }

    /// Takes a place in the order of the calls that open this transactional id. [`Self::open_in`] waits for an earlier
    /// call that was cancelled but is still running, because that call could otherwise fence the new producer.
    pub(super) fn take_turn(&self) -> Result<Turn> {
        Turn::take(self.node.scheduler(), Subject::TransactionalId(self.id.clone()))
    }

    pub(super) fn open_in(self, turn: &Turn) -> Result<TransactionalProducer> {
        let Self { node, id, timeout, producer } = self;
        let (_, config) = producer.into_validated()?;
        let timeout = timeout.map_or(Timeout::PollInterval(DEFAULT_MAX_POLL_INTERVAL), Timeout::Configured);
        let deadline = node.env().api_deadline();
        turn.wait()?;
        let acquire = node.txn_client().acquire_id(&id, timeout.duration(), deadline);
        let identity = node.scheduler().block_on(turn.run(acquire))??;
        let keep_alive = node.txn_client().keep_alive(&id);
        let txn_manager = TransactionManager::new(id, Arc::clone(node.txn_client()), identity);
        let producer = Producer::new(node, config, None, Some(Arc::clone(&txn_manager)))?;
        Ok(TransactionalProducer {
            producer,
            txn_manager,
            timeout,
            state: SessionState::Ready,
            sole_batch: None,
            _keep_alive: keep_alive,
        })
    }
}

impl fmt::Debug for TransactionalProducerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionalProducerBuilder")
            .field("id", &self.id)
            .field("timeout", &self.timeout)
            .field("producer", &self.producer)
            .finish_non_exhaustive()
    }
}

/// Sends records in transactions, one transaction at a time.
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// let log = Log::open(directory.path().join("data"))?;
/// log.ensure_topic("orders", TopicConfig::new())?;
/// log.ensure_topic("invoices", TopicConfig::new())?;
/// let mut producer = log.transactional_producer("billing-1").open()?;
///
/// let transaction = producer.begin()?;
/// transaction.send("orders", Record::new("placed").key("customer-7"))?;
/// transaction.send("invoices", Record::new("12.50").key("customer-7"))?;
/// transaction.commit()?;
///
/// // Dropping a transaction aborts it, so read-committed consumers never see this record.
/// let transaction = producer.begin()?;
/// transaction.send("orders", Record::new("placed twice").key("customer-7"))?;
/// drop(transaction);
///
/// let mut reader = log.reader().topics(["orders"]).open()?;
/// let orders = reader.poll(Duration::from_secs(1))?;
/// let values: Vec<_> = orders.iter().map(|record| record.value_str()).collect();
/// assert_eq!(values, [Some("placed")]);
/// # log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "KafkaProducer")]
pub struct TransactionalProducer {
    pub(super) producer: Producer,
    pub(super) txn_manager: Arc<TransactionManager>,
    timeout: Timeout,
    state: SessionState,
    sole_batch: Option<SoleBatch>,
    _keep_alive: KeepAlive,
}

/// The only batch of the transaction that is being committed. It has been appended, and is synced after the
/// coordinator's decision to commit.
struct SoleBatch {
    queue: Arc<PartitionQueue>,
    ticket: AppendTicket,
}

/// The transaction timeout that the coordinator has for a producer.
#[derive(Clone, Copy, Debug)]
enum Timeout {
    /// The application has set it.
    Configured(Duration),
    /// It is the default `max_poll_interval`, or the longest one of a consumer that has begun a transaction.
    PollInterval(Duration),
}

impl Timeout {
    const fn duration(self) -> Duration {
        match self {
            Self::Configured(duration) | Self::PollInterval(duration) => duration,
        }
    }
}

/// The state left by the previous transaction, which `begin` must resolve first.
#[derive(Clone, Debug)]
enum SessionState {
    Ready,
    /// A commit or abort was requested, but its result is unknown.
    EndInDoubt(TransactionResult),
    /// The transaction ended without giving the producer its next epoch, for example after a timeout.
    NeedsReinit,
    /// Another producer owns the transactional id.
    Fenced(Error),
}

impl SessionState {
    /// Returns the state that an error from the coordinator implies. Returns `None` if the error says nothing about the
    /// transaction or its id, for example because the coordinator was unavailable.
    fn implied_by(error: &Error) -> Option<Self> {
        if has_ended_differently(error) {
            Some(Self::NeedsReinit)
        } else if has_lost_transactional_id(error) {
            Some(Self::Fenced(error.clone()))
        } else {
            None
        }
    }
}

impl TransactionalProducer {
    /// Returns the current producer id. It changes when its epochs are exhausted, about every 32,000 transactions.
    #[must_use]
    pub fn producer_id(&self) -> ProducerId {
        self.txn_manager.producer().id
    }

    /// Returns the producer epoch of the open or next transaction.
    #[must_use]
    pub fn epoch(&self) -> ProducerEpoch {
        self.txn_manager.producer().epoch
    }

    /// Begins a transaction. The coordinator is not involved until the first record is written.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ProducerFenced`] if another producer has acquired the transactional id, which is permanent.
    /// Returns [`Error::Closed`] if the log is closed.
    ///
    /// If the result of the previous commit or abort is unknown, this call retries it and returns any error.
    /// [`Error::TransactionTimedOut`], [`Error::TransactionAborted`] and
    /// [`Error::InvalidTransactionState`] mean that the transaction ended differently than requested. After
    /// these errors, call `begin` again to continue. After any other error, the result is still unknown. If the
    /// producer was fenced, it can never learn the result.
    #[doc(alias = "beginTransaction")]
    pub fn begin(&mut self) -> Result<Transaction<'_>> {
        self.begin_with_poll_interval(DEFAULT_MAX_POLL_INTERVAL)
    }

    /// Like [`Self::begin`], for a consumer with this `max_poll_interval`.
    pub(crate) fn begin_with_poll_interval(&mut self, interval: Duration) -> Result<Transaction<'_>> {
        self.producer.accumulator.check_open()?;
        self.producer.context.node.check_open()?;
        if self.txn_manager.is_open() {
            // The previous transaction was leaked, so nothing has aborted it.
            self.abort()?;
        }
        let identity = match self.state.clone() {
            SessionState::Ready => self.txn_manager.producer(),
            SessionState::EndInDoubt(outcome) => self.end_transaction(outcome)?,
            SessionState::NeedsReinit => self.reinitialize()?,
            SessionState::Fenced(error) => return Err(error),
        };
        self.state = SessionState::Ready;
        self.sole_batch = None;
        self.txn_manager.set_producer(identity);
        self.raise_timeout(interval)?;
        self.txn_manager.begin();
        // Check after opening the transaction. If the log starts to close later, the close finds the transaction and
        // ends it. If the close has started earlier, this check fails.
        self.node().check_not_closing()?;
        Ok(self.open_transaction())
    }

    /// Raises the timeout to a consumer's `max_poll_interval`, unless the application has set the timeout.
    fn raise_timeout(&mut self, poll_interval: Duration) -> Result<()> {
        let Timeout::PollInterval(current) = self.timeout else { return Ok(()) };
        let timeout = poll_interval.min(MAX_LEASED_TIMEOUT);
        if timeout <= current {
            return Ok(());
        }
        let result = self.node().txn_client().set_timeout(&self.txn_manager.id, self.txn_manager.producer(), timeout);
        match &result {
            Ok(()) => self.timeout = Timeout::PollInterval(timeout),
            Err(error) => {
                if let Some(state) = SessionState::implied_by(error) {
                    self.state = state;
                }
            }
        }
        result
    }

    /// Returns a handle to the transaction that [`Self::begin`] has started.
    pub(super) const fn open_transaction(&mut self) -> Transaction<'_> {
        Transaction { producer: self, is_ended: false }
    }

    /// Closes the producer. No records are buffered between transactions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Producer::close`].
    pub fn close(self) -> Result<()> {
        self.producer.close()
    }

    fn node(&self) -> &Arc<Node> {
        &self.producer.context.node
    }

    /// Asks the coordinator to commit or abort, and updates `self.state`. Returns the identity for the next
    /// transaction.
    fn end_transaction(&mut self, outcome: TransactionResult) -> Result<ProducerIdentity> {
        self.state = SessionState::EndInDoubt(outcome);
        let response = self.request_end(outcome);
        self.state = match &response {
            Ok(_) => SessionState::Ready,
            Err(error) => SessionState::implied_by(error).unwrap_or(SessionState::EndInDoubt(outcome)),
        };
        response
    }

    fn request_end(&self, outcome: TransactionResult) -> Result<ProducerIdentity> {
        let producer = self.txn_manager.producer();
        let next_identity = self.node().txn_client().end_transaction(&self.txn_manager.id, producer, outcome)?;
        if outcome == TransactionResult::Committed {
            self.sync_sole_batch()?;
        }
        Ok(next_identity)
    }

    /// Asks the coordinator for the next epoch, in the state [`SessionState::NeedsReinit`].
    ///
    /// This request succeeds however the last transaction has ended, and even if the transactional id has expired.
    /// Fencing is therefore the only error that changes the state.
    fn reinitialize(&mut self) -> Result<ProducerIdentity> {
        let producer = self.txn_manager.producer();
        let result = self.node().txn_client().reinitialize(&self.txn_manager.id, self.timeout.duration(), producer);
        if let Err(error @ Error::ProducerFenced { .. }) = &result {
            self.state = SessionState::Fenced(error.clone());
        }
        result
    }

    /// Calls `send`, unless the transaction has failed. An error fails the transaction.
    fn send_in_transaction<T>(&self, send: impl FnOnce(&Producer) -> Result<T>) -> Result<T> {
        let result = match self.txn_manager.check_not_failed() {
            Ok(()) => self.txn_manager.fail_on_error(send(&self.producer)),
            Err(error) => Err(error),
        };
        result.map_err(|error| self.explain_send_error(error))
    }

    /// Returns the error to report for a failed send.
    ///
    /// A timeout bumps the epoch, so a partition reports it as if another producer had fenced this one. The coordinator
    /// knows the difference. If it says that the transaction has timed out, that error replaces the partition's.
    pub(super) fn explain_send_error(&self, error: Error) -> Error {
        if !is_fenced_or_aborted(&error) {
            return error;
        }
        match self.verify_identity() {
            Err(timeout @ Error::TransactionTimedOut { .. }) => abortable_error(&timeout),
            _ => error,
        }
    }

    /// Returns the reason why the transaction cannot commit after one of its writes has failed with `write_error`.
    ///
    /// A partition cannot distinguish fencing from a timeout, so the coordinator is asked for the actual reason.
    fn explain_failed_write(&self, write_error: Error) -> Error {
        if !is_fenced_or_aborted(&write_error) {
            return write_error;
        }
        match self.verify_identity() {
            Ok(()) => write_error,
            Err(coordinator_error) => coordinator_error,
        }
    }

    /// Updates `self.state` for a commit that failed before the coordinator was asked to commit, and returns the error
    /// to report. If the transaction may still be open, the result is [`Error::TransactionAbortable`].
    fn on_commit_rejected(&mut self, error: Error) -> Error {
        // `implied_by` takes `InvalidTransactionState` to mean that the transaction has ended. That holds only for the
        // reply to a commit or abort, and neither was requested here. A partition returns the same error when it
        // rejects a batch, which does not end the transaction.
        if let Error::InvalidTransactionState { .. } = error {
            return abortable_error(&error);
        }
        let Some(state) = SessionState::implied_by(&error) else { return abortable_error(&error) };
        self.state = state;
        error
    }

    /// Checks that the coordinator still accepts this producer id and epoch, by adding an empty list of partitions.
    fn verify_identity(&self) -> Result<()> {
        self.node().txn_client().add_partitions(&self.txn_manager.id, self.txn_manager.producer(), &[])
    }

    /// Returns the partitions of a standalone log whose first batch of this transaction is still unsent. The result is
    /// empty in a cluster, where the leader of each partition adds it to the transaction.
    fn pending_partitions(&self) -> Vec<TxnPartition> {
        let identity = self.txn_manager.producer();
        let mut partitions = Vec::new();
        for queue in self.producer.metadata.queues() {
            if let Some(sender) = queue.sender.as_standalone()
                && !sender.has_joined_transaction(identity)
                && queue.has_unsent_batch()
            {
                partitions.push(sender.txn_partition());
            }
        }
        partitions
    }

    /// Adds `partitions` to the transaction in one request, and allows each of them to accept the producer's batches.
    /// Does nothing for a single partition.
    fn add_partitions_together(&self, partitions: &[TxnPartition]) -> Result<()> {
        // Each partition is otherwise added when its batch is appended. For a single partition, adding it here would
        // save no request.
        if partitions.len() < 2 {
            return Ok(());
        }
        self.txn_manager.add_and_verify_partitions(self.node(), self.txn_manager.producer(), partitions)
    }

    /// Starts to write the remaining records, so that they become durable while the offsets of `group` are stored.
    fn start_flush(&self, group: &str) -> Result<()> {
        let pending = self.pending_partitions();
        if !pending.is_empty() {
            // Add the partitions of both the records and the offsets in one request, so that the coordinator writes and
            // syncs its state only once.
            let mut partitions = vec![self.node().groups().offsets_partition(group)?];
            partitions.extend(pending.iter().map(TxnPartition::name));
            let identity = self.txn_manager.mark_registered()?;
            self.node().txn_client().add_partitions(&self.txn_manager.id, identity, &partitions)?;
            // That request involved only the coordinator. The partitions of the records must also be allowed to accept
            // the batches, which takes a second request. The coordinator already has them, so it writes nothing. If
            // there is only one such partition, the append of its batch makes that request instead.
            self.add_partitions_together(&pending)?;
        }
        self.producer.accumulator.start_flush();
        Ok(())
    }

    /// If the whole transaction is one unsent batch for a standalone log, appends it and leaves its sync to
    /// [`Self::sync_sole_batch`].
    fn append_sole_batch(&mut self) {
        // The list has one entry for each batch that is open or in flight. Take it before checking `may_be_registered`.
        // If another thread completes a batch, that batch is then either in the list or has already registered the
        // transaction with the coordinator.
        let queues = self.producer.accumulator.linger_queue.incomplete_queues();
        let [queue] = queues.as_slice() else { return };
        let Some(sender) = queue.sender.as_standalone() else { return };
        if self.txn_manager.may_be_registered() {
            // The transaction may have earlier batches or offsets, so this batch is not known to be the only one.
            return;
        }
        // The flush that follows reports a failure.
        let _ = queue.flush(FlushScope::All);
        if let Some(ticket) = sender.take_unsynced_ticket() {
            self.sole_batch = Some(SoleBatch { queue: Arc::clone(queue), ticket });
        }
    }

    /// Syncs the sole batch, if there is one, after the coordinator has accepted the commit. If the batch was lost
    /// before it could be synced, the transaction counts as aborted.
    fn sync_sole_batch(&self) -> Result<()> {
        let Some(SoleBatch { queue, ticket }) = &self.sole_batch else { return Ok(()) };
        let Some(sender) = queue.sender.as_standalone() else { return Ok(()) };
        match sender.sync_unless_lost(*ticket) {
            Ok(SyncOutcome::Durable) => Ok(()),
            Ok(SyncOutcome::Lost) => Err(Error::TransactionAborted),
            Err(error) => Err(Error::CommitOutcomeUnknown { cause: Arc::new(error) }),
        }
    }

    /// Writes the transaction's remaining records, and waits until all of them are durable, except for a sole batch.
    fn flush(&mut self) -> Result<()> {
        self.append_sole_batch();
        self.add_partitions_together(&self.pending_partitions())?;
        self.producer.flush_records()
    }

    fn commit(&mut self) -> std::result::Result<(), CommitFailure> {
        let result = self.flush_and_commit();
        // A close of the log waits for the commit, and a callback may close the log, so end the commit first.
        self.txn_manager.end();
        self.producer.wait_for_callbacks();
        result
    }

    fn flush_and_commit(&mut self) -> std::result::Result<(), CommitFailure> {
        if let Some(cause) = self.txn_manager.failure() {
            let reason = self.explain_failed_write(cause);
            return Err(CommitFailure::Aborted(self.on_commit_rejected(reason)));
        }
        if let Err(error) = self.flush() {
            self.txn_manager.record_failure(&error);
            let reason = self.explain_failed_write(error);
            return Err(CommitFailure::Aborted(self.on_commit_rejected(reason)));
        }
        if !self.txn_manager.is_registered() {
            // There is nothing to write, but success tells the application that it still owns the transactional id.
            if let Err(error) = self.verify_identity() {
                return Err(CommitFailure::Aborted(self.on_commit_rejected(error)));
            }
            return Ok(());
        }
        let identity = self.end_transaction(TransactionResult::Committed).map_err(CommitFailure::InDoubt)?;
        self.txn_manager.set_producer(identity);
        Ok(())
    }

    fn send_offsets(&self, txn_offsets: TransactionOffsets) -> Result<()> {
        self.txn_manager.check_not_failed()?;
        let TransactionOffsets { group, mut member, offsets, topic_ids, .. } = txn_offsets;
        if offsets.is_empty() && !txn_offsets.has_earlier_offsets {
            return Ok(());
        }
        // The group coordinator itself adds the group's partition of `__consumer_offsets` to the transaction.
        let identity = self.txn_manager.mark_registered()?;
        let groups = self.node().groups();
        let transactional_id = &self.txn_manager.id;
        let deadline = self.node().env().api_deadline();
        let result = loop {
            // Passing the topic ids rejects offsets that were read from another log, or before the topic was recreated.
            let result = groups.commit_txn_offsets(
                transactional_id,
                identity,
                &group,
                member.clone(),
                (offsets.clone(), &topic_ids),
                deadline,
            );
            // A rebalance advances the member epoch. If the member has kept its partitions, retry with the new epoch,
            // which `next_identity` waits for. `owner` is the consumer's membership, if it has joined the group.
            if !matches!(result, Err(Error::StaleMemberEpoch { .. })) {
                break result;
            }
            let Some(owner) = &txn_offsets.owner else { break result };
            let Some(stale) = &member else { break result };
            let Some(current) = owner.next_identity(stale, deadline) else { break result };
            member = Some(current);
        };
        result.map_err(|error| explain_removed_member(error, txn_offsets.membership_error))
    }

    /// Discards the unwritten records. Returns what remains to be done.
    ///
    /// Fails if the result of a commit is unknown, as when a transaction is dropped after such a commit. The
    /// transaction may have committed, so it is left for the next `begin` to resolve.
    fn prepare_abort(&mut self) -> Result<AbortPlan> {
        self.txn_manager.end();
        self.producer.accumulator.abort_batches();
        // Check only now, because an append that was running on another thread may have added its partition.
        let may_be_registered = self.txn_manager.may_be_registered();
        self.producer.context.discard_failures(&mut self.producer.failure_cursor);
        // The coordinator has nothing to abort if it never knew the transaction, or if the id has a new owner.
        if !may_be_registered || matches!(self.state, SessionState::Fenced(_)) {
            self.txn_manager.unregister(self.txn_manager.producer());
            return Ok(AbortPlan::NothingToAbort);
        }
        if let SessionState::EndInDoubt(TransactionResult::Committed) = self.state {
            return Err(Error::InvalidTransactionState {
                reason: "the result of the commit is unknown; call `begin` to resolve it",
            });
        }
        Ok(AbortPlan::AskCoordinator)
    }

    /// Aborts without waiting for another node. In a cluster, the abort runs in the background, and the next `begin`
    /// reinitializes the producer to get a new epoch.
    fn abort_dropped(&mut self) -> Result<()> {
        let is_in_cluster = self.node().txn_client().waits_for_peers();
        if !is_in_cluster {
            return self.abort();
        }
        let plan = self.prepare_abort()?;
        if plan == AbortPlan::AskCoordinator {
            self.state = SessionState::NeedsReinit;
            let node = Arc::clone(self.node());
            let txn_manager = Arc::clone(&self.txn_manager);
            let producer = txn_manager.producer();
            let abort = async move { txn_manager.abort_abandoned(&node, producer).await };
            self.node().scheduler().executor().spawn(abort).detach();
        }
        Ok(())
    }

    fn abort(&mut self) -> Result<()> {
        let plan = self.prepare_abort()?;
        if plan == AbortPlan::NothingToAbort {
            return Ok(());
        }
        let result = match self.end_transaction(TransactionResult::Aborted) {
            Err(error) if has_ended_differently(&error) => self.reinitialize(),
            other => other,
        };
        let identity = match result {
            Ok(identity) => identity,
            // The new owner of the transactional id has already aborted the transaction.
            Err(error) if has_lost_transactional_id(&error) => {
                self.txn_manager.unregister(self.txn_manager.producer());
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.state = SessionState::Ready;
        self.txn_manager.set_producer(identity);
        Ok(())
    }
}

impl fmt::Debug for TransactionalProducer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionalProducer").field("id", &self.txn_manager.id).finish_non_exhaustive()
    }
}

/// What an abort must do after it has discarded the unwritten records.
#[derive(PartialEq, Eq)]
enum AbortPlan {
    NothingToAbort,
    AskCoordinator,
}

/// The result of writing a consumer's offsets at the start of a commit.
enum OffsetsOutcome {
    Written,
    /// The consumer may not commit these offsets.
    RejectedByGroup(Error),
    /// This write or an earlier one has failed for another reason. The [`TransactionManager`] stores the first error.
    TransactionFailed,
}

/// Why a transaction's commit has failed.
pub(crate) enum CommitFailure {
    /// The coordinator was never asked to commit.
    Aborted(Error),
    /// The coordinator was asked to commit, so only it knows the outcome for certain.
    InDoubt(Error),
}

impl CommitFailure {
    fn into_error(self) -> Error {
        match self {
            Self::Aborted(error) | Self::InDoubt(error) => error,
        }
    }
}

/// An open transaction. It is aborted when dropped. In a cluster, that abort finishes in the background.
/// [`Log::close`](crate::Log::close) aborts it too, unless its commit has been called.
///
/// To commit a consumer's offsets too, use [`Consumer::begin_transaction`](crate::Consumer::begin_transaction).
#[must_use = "a transaction is aborted when dropped"]
pub struct Transaction<'p> {
    producer: &'p mut TransactionalProducer,
    is_ended: bool,
}

impl Transaction<'_> {
    /// Sends a record as part of the transaction, like [`Producer::send`].
    ///
    /// The record is written when its batch is full, its delivery is waited on, or the transaction commits.
    /// Read-committed consumers see it only after the commit, which fails if the record does.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Producer::send`], or [`Error::TransactionAbortable`] if the transaction has already
    /// failed. After any error, the transaction can only be aborted.
    pub fn send<'r>(&self, topic: &str, record: impl Borrow<Record<'r>>) -> Result<TransactionDelivery> {
        self.producer.send_in_transaction(|producer| producer.send(topic, record)).map(TransactionDelivery)
    }

    /// Sends a record as part of the transaction, like [`Producer::send_with_callback`].
    ///
    /// A successful result means that the record is written, not that the transaction has committed.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::send`] and [`Producer::send_with_callback`]. After any error, the transaction can
    /// only be aborted.
    pub fn send_with_callback<'r>(
        &self,
        topic: &str,
        record: impl Borrow<Record<'r>>,
        callback: impl FnOnce(Result<RecordMetadata>) + Send + 'static,
    ) -> Result<()> {
        self.producer.send_in_transaction(|producer| producer.send_with_callback(topic, record, callback))
    }

    /// Adds a consumer's offsets to the transaction. After an error, the transaction can only be aborted.
    pub(crate) fn send_offsets(&self, offsets: TransactionOffsets) -> Result<()> {
        self.producer.txn_manager.fail_on_error(self.producer.send_offsets(offsets))
    }

    /// Commits the transaction together with a consumer's offsets.
    pub(crate) fn commit_with(mut self, offsets: TransactionOffsets) -> std::result::Result<(), CommitFailure> {
        self.producer.txn_manager.start_commit();
        match self.write_offsets(offsets) {
            OffsetsOutcome::RejectedByGroup(error) => return Err(CommitFailure::Aborted(error)),
            // If the transaction has failed, `commit` returns the stored error, and tells a timeout from fencing.
            OffsetsOutcome::Written | OffsetsOutcome::TransactionFailed => self.producer.commit()?,
        }
        self.is_ended = true;
        Ok(())
    }

    /// Starts to write the remaining records, and adds `offsets` to the transaction. Any error fails the transaction.
    fn write_offsets(&self, offsets: TransactionOffsets) -> OffsetsOutcome {
        if !offsets.offsets.is_empty() {
            let started = self.producer.start_flush(&offsets.group);
            if let Err(error) = started {
                self.producer.txn_manager.record_failure(&error);
            }
        }
        if self.producer.txn_manager.failure().is_some() {
            return OffsetsOutcome::TransactionFailed;
        }
        match self.send_offsets(offsets) {
            Ok(()) => OffsetsOutcome::Written,
            Err(error) if rejects_offsets(&error) => OffsetsOutcome::RejectedByGroup(error),
            Err(_) => OffsetsOutcome::TransactionFailed,
        }
    }

    /// Returns the producer id and epoch that identify this transaction's records.
    #[must_use]
    pub fn identity(&self) -> (ProducerId, ProducerEpoch) {
        let ProducerIdentity { id, epoch } = self.producer.txn_manager.producer();
        (id, epoch)
    }

    /// Commits the transaction, and blocks until its records and the commit decision are durable.
    ///
    /// Each topic's own durability applies. Power loss can remove the records from a topic with
    /// [`Durability::Os`](crate::config::Durability::Os), while those in other topics survive.
    ///
    /// Read-committed consumers see the records in a partition once it has its commit marker. That is immediate unless
    /// the marker must be synced or replicated.
    ///
    /// # Errors
    ///
    /// After these errors, the transaction is aborted and none of its records are visible:
    ///
    /// - [`Error::TransactionAbortable`] if a send failed, if the log was closed before this call, or if the
    ///   transaction is empty and the coordinator is unavailable.
    /// - [`Error::TransactionTimedOut`] if the transaction exceeded its timeout, or if its lease expired because the
    ///   process was paused or could not reach the coordinator.
    /// - [`Error::ProducerFenced`] if another producer acquired the transactional id, even if the transaction is empty.
    /// - [`Error::TransactionAborted`] if the coordinator aborted it and no longer knows the reason, or
    ///   if its only batch was lost before it was synced.
    ///
    /// The result is unknown after [`Error::CommitOutcomeUnknown`], which reports a storage failure or an unavailable
    /// coordinator. The next [`begin`](TransactionalProducer::begin) retries the commit. If the failure has poisoned a
    /// partition, reopen that first. If the coordinator has not received the commit, it aborts the transaction after
    /// about 10 s, so that readers need not wait for the retry.
    #[doc(alias = "commitTransaction")]
    pub fn commit(mut self) -> Result<()> {
        self.producer.txn_manager.start_commit();
        // If the commit fails, `drop` cleans up.
        self.producer.commit().map_err(CommitFailure::into_error)?;
        self.is_ended = true;
        Ok(())
    }

    /// Aborts the transaction. Read-committed consumers never see its records, and deliveries of unwritten records fail
    /// with [`Error::TransactionAborted`].
    ///
    /// # Errors
    ///
    /// Returns a storage error, such as [`Error::Io`], if the coordinator cannot write its state. Returns
    /// [`Error::TimedOut`] if it is unavailable. The transaction is then aborted by the next
    /// [`begin`](TransactionalProducer::begin), by closing the log, or when its lease expires.
    #[doc(alias = "abortTransaction")]
    pub fn abort(mut self) -> Result<()> {
        self.is_ended = true;
        self.producer.abort()
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        // `is_inherited` is true in a forked child process, which must not abort its parent's transaction.
        if self.is_ended || self.producer.producer.metadata.is_inherited() {
            return;
        }
        if let Err(error) = self.producer.abort_dropped() {
            let id = &self.producer.txn_manager.id;
            trace::warn!(
                self.producer.producer.context.node.env(),
                error = &error,
                "failed to abort a dropped transaction of {id}"
            );
        }
    }
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("producer", &self.producer).finish_non_exhaustive()
    }
}

/// Returns `true` if the transaction has definitely ended, but not as requested.
const fn has_ended_differently(error: &Error) -> bool {
    matches!(
        error,
        Error::TransactionTimedOut { .. } | Error::TransactionAborted | Error::InvalidTransactionState { .. }
    )
}

/// Returns `true` if the transactional id has expired, or belongs to another producer now.
const fn has_lost_transactional_id(error: &Error) -> bool {
    matches!(error, Error::ProducerFenced { .. } | Error::InvalidProducerIdMapping { .. })
}

/// Returns `true` if a partition reports that the transaction has ended. Only the coordinator knows why.
pub(super) fn is_fenced_or_aborted(error: &Error) -> bool {
    let cause = match error {
        Error::TransactionAbortable { cause } => cause,
        other => other,
    };
    matches!(cause, Error::ProducerFenced { .. } | Error::TransactionAborted)
}

/// Returns the error to report for rejected offsets. `membership_error` is set if the consumer already knew that it was
/// not a member of its group.
///
/// The group coordinator does not say why it removed a member, so the consumer's own error is more useful. A removed
/// static member even looks fenced to the coordinator, because its instance id stays reserved.
fn explain_removed_member(coordinator_error: Error, membership_error: Option<Error>) -> Error {
    let may_be_removed = matches!(coordinator_error, Error::UnknownMemberId { .. } | Error::FencedInstanceId { .. });
    match membership_error {
        Some(error @ Error::UnknownMemberId { .. }) if may_be_removed => error,
        _ => coordinator_error,
    }
}

/// Returns `true` if `error` means that the consumer may not commit these offsets.
const fn rejects_offsets(error: &Error) -> bool {
    matches!(
        error,
        Error::UnknownMemberId { .. }
            | Error::FencedMemberEpoch { .. }
            | Error::FencedInstanceId { .. }
            | Error::OffsetsReset { .. }
            | Error::UnknownTopic { .. }
    )
}

/// The linger time of a transactional producer. It is longer than any transaction timeout, so it never expires.
const UNLIMITED_LINGER: Duration = Duration::from_secs(366 * 24 * 3600);
const _: () =
    assert!(UNLIMITED_LINGER.as_millis() > MAX_LEASED_TIMEOUT.as_millis(), "the linger could end within a transaction");
