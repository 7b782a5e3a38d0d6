//! Appends a producer's batches to one partition of a standalone log (a log that is not part of a cluster).
//!
//! The outcome of an append is known when it returns, so a batch is never kept for a retry. Each append yields a
//! *ticket* (`AppendTicket`), which is used later to check whether that append is durable. An unsynced append can be
//! lost if the partition is truncated, or is *reopened*, which runs recovery on its files again. Both events advance
//! the reset count of the partition, and a ticket records the reset count of its append.

use std::sync::Arc;
use std::time::Duration;

use super::{BatchCompletion, BatchMetadata, FlushScope, PartitionQueue, ProducerBatch};
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::node::produce::{Acknowledgement, StandaloneLeader};
use crate::partition::{AppendCondition, AppendInfo, AppendTicket};
use crate::producer::context::ProducerContext;
use crate::producer::linger_queue::BatchId;
use crate::producer::sequencer::Sequencer;
use crate::producer::transaction_manager::{TransactionManager, TxnPartition};
use crate::record::builder::BatchBuilder;
use crate::state_machine::ProducerIdentity;
use crate::types::{Acks, Sequence, TopicId, TopicPartition};
use crate::util::metrics;
use crate::util::sync::Mutex;

pub(in crate::producer) struct StandaloneSender {
    context: Arc<ProducerContext>,
    topic: Arc<str>,
    topic_id: TopicId,
    partition_index: u32,
    leader: StandaloneLeader,
    /// The send lock. It is held from taking a batch until the batch is appended, which keeps the batches in order.
    send_state: Mutex<SendState>,
}

/// State guarded by the send lock.
#[derive(Default)]
struct SendState {
    /// The metadata version at which the topic was last known to exist.
    metadata_version: Option<u64>,
    /// The latest append, until it is known to be durable.
    last_ticket: Option<AppendTicket>,
    /// The batch of the latest append.
    last_batch: Option<BatchId>,
    /// Appends that preceded a reopen or truncation and are not yet known to be durable or lost.
    stale_tickets: Vec<AppendTicket>,
    /// `None` until this partition first joins a transaction.
    txn_sequence: Option<TxnSequence>,
    /// Created for the first batch of an idempotent producer.
    sequencer: Option<Sequencer>,
}

/// The producer id and epoch under which a partition last joined a transaction, and the next sequence number.
#[derive(Clone, Copy)]
struct TxnSequence {
    producer: ProducerIdentity,
    next_sequence: Sequence,
}

/// The appends to one partition that are not known to be durable.
pub(in crate::producer) struct UnsyncedAppends {
    /// The tickets that cover those appends.
    pub(in crate::producer) tickets: Vec<AppendTicket>,
    /// The latest batch, if it still waits for a sync and metrics are enabled. Its latency is measured after the sync.
    pub(in crate::producer) batch_to_measure: Option<BatchId>,
}

/// The result of [`StandaloneSender::sync_unless_lost`].
pub(in crate::producer) enum SyncOutcome {
    Durable,
    Lost,
}

impl StandaloneSender {
    pub(super) fn new(
        context: &Arc<ProducerContext>,
        topic: &Topic,
        partition_index: u32,
        leader: StandaloneLeader,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            topic: Arc::clone(&topic.name),
            topic_id: topic.id,
            partition_index,
            leader,
            send_state: Mutex::default(),
        }
    }

    fn append_and_complete(&self, state: &mut SendState, batch: ProducerBatch) -> Result<()> {
        let condition = batch.condition;
        // Dropping `in_flight` completes the batch with its `result`. This initial one remains if the append panics.
        let result = Err(Error::Internal { reason: "a thread panicked while appending the batch" });
        let mut in_flight = InFlightBatch { batch, result };
        in_flight.result = in_flight.batch.with_compression(|builder| self.append(state, builder, condition));
        if in_flight.result.is_ok() {
            state.last_batch = Some(in_flight.batch.completion.id);
        }
        in_flight.result.clone().map(drop)
    }

    fn append(
        &self,
        state: &mut SendState,
        builder: &mut BatchBuilder,
        condition: Option<AppendCondition>,
    ) -> Result<BatchMetadata> {
        let ProducerContext { config, sync_backlog, txn_manager, .. } = &*self.context;
        if self.context.is_async() {
            // Limit the unsynced data. An async `send` must not block, so the producer's background thread waits here
            // for the syncs instead. Unsent batches then use up the buffer memory, which slows down `send`.
            sync_backlog.sync_excess(config.max_unsynced_bytes);
        }
        self.check_topic(state)?;
        let condition = condition.map(|condition| self.prepare_condition(state, condition)).transpose()?;
        let bytes = builder.size_bytes();
        let appended = self.append_sequenced(state, builder, condition).map_err(|error| self.translate_error(error))?;
        self.track_ticket(state, appended.ticket());
        // The backlog forces syncs so that consumers see records sooner. Transactional batches are left out, because
        // they become visible only when the transaction commits.
        if config.acks == Acks::All && txn_manager.is_none() {
            sync_backlog.add(&self.leader, appended.ticket(), bytes);
        }
        let position = Acknowledgement { base_offset: appended.offsets.start, append_time: appended.append_time };
        let required_sync = if config.acks == Acks::All { Some(appended.ticket()) } else { None };
        Ok(BatchMetadata { position, required_sync })
    }

    /// Completes an appender's condition, which requires that the log ends with the appender's previous batch. If the
    /// log is known to have kept that batch, adds the current leader epoch as proof.
    ///
    /// Fails if an earlier batch was not appended, or can no longer become durable.
    fn prepare_condition(&self, state: &SendState, condition: AppendCondition) -> Result<AppendCondition> {
        if let Some(error) = self.context.last_failure() {
            return Err(error);
        }
        let Some(previous) = state.last_ticket else { return Ok(condition) };
        if let Some(Err(error)) = self.try_wait_durable(previous) {
            return Err(error);
        }
        Ok(condition.with_previous_kept_in(self.leader.epoch_if_kept(previous)))
    }

    /// Records `ticket` as the latest append. Once that append is durable, so are all earlier ones, except those with
    /// an earlier reset count. Such appends are kept in `stale_tickets` until their outcome is known.
    ///
    /// Suppose that an append writes the offsets 10..20, that a reopen loses them, and that the next append writes
    /// 10..30. A sync of the second append says nothing about the first, whose loss a flush must still report.
    fn track_ticket(&self, state: &mut SendState, ticket: AppendTicket) {
        let previous = state.last_ticket.replace(ticket);
        let Some(previous) = previous else { return };
        // Forget `previous` if it has the same reset count, because `ticket` then covers it. Also forget it if `acks`
        // does not require durability.
        if !previous.is_independent_of(ticket) || self.context.config.acks != Acks::All {
            return;
        }
        match self.try_wait_durable(previous) {
            Some(Ok(())) => {}
            Some(Err(error)) => self.context.record_failure(&error),
            None => state.stale_tickets.push(previous),
        }
    }

    #[cfg(test)]
    pub(in crate::producer) fn stale_ticket_count(&self) -> usize {
        self.send_state.lock().stale_tickets.len()
    }

    /// Appends a batch, with the next sequence number if the producer is idempotent or transactional.
    fn append_sequenced(
        &self,
        state: &mut SendState,
        builder: &mut BatchBuilder,
        condition: Option<AppendCondition>,
    ) -> Result<AppendInfo<'_>> {
        if let Some(txn_manager) = &self.context.txn_manager {
            return self.append_in_transaction(txn_manager, state, builder);
        }
        let Some(id) = self.context.producer_id else { return self.leader.append(builder) };
        let node = &self.context.node;
        let sequencer = if let Some(sequencer) = &mut state.sequencer {
            sequencer
        } else {
            let sequencer = Sequencer::new(id, node, &self.leader)?;
            state.sequencer.insert(sequencer)
        };
        sequencer.append(node, &self.leader, builder, |builder| match condition {
            Some(condition) => self.leader.append_if(condition, builder),
            None => self.leader.append(builder),
        })
    }

    /// Appends a batch as part of the open transaction.
    fn append_in_transaction(
        &self,
        txn_manager: &TransactionManager,
        state: &mut SendState,
        builder: &mut BatchBuilder,
    ) -> Result<AppendInfo<'_>> {
        let record_count = u32::try_from(builder.len()).unwrap_or(u32::MAX);
        let sequence = self.join_transaction(txn_manager, state)?;
        builder.set_producer(sequence.producer.id, sequence.producer.epoch, sequence.next_sequence);
        builder.set_transactional(true);
        let appended = match self.leader.append(builder) {
            Ok(appended) => appended,
            // The batch would start a transaction in the partition, but the partition has no record that the
            // coordinator verified that transaction. Verify it now and try again.
            Err(Error::TransactionAborted) => {
                self.verify_transaction(txn_manager, *sequence)?;
                self.leader.append(builder)?
            }
            Err(error) => return Err(error),
        };
        sequence.next_sequence = sequence.next_sequence.plus(record_count);
        Ok(appended)
    }

    /// Checks with the coordinator that a transaction unknown to the partition is still ongoing.
    #[cold]
    fn verify_transaction(&self, txn_manager: &TransactionManager, sequence: TxnSequence) -> Result<()> {
        let TxnSequence { producer, next_sequence } = sequence;
        txn_manager.add_and_verify_partitions(&self.context.node, producer, &[self.txn_partition()])?;
        if next_sequence != Sequence(0) {
            // The transaction has already written to this partition, yet the partition does not know it. Those earlier
            // records must have been truncated.
            return Err(Error::LogChanged { offset: self.leader.log_end_offset() });
        }
        Ok(())
    }

    /// Adds the partition to the open transaction if necessary, and returns its sequence in that transaction.
    fn join_transaction<'s>(
        &self,
        txn_manager: &TransactionManager,
        state: &'s mut SendState,
    ) -> Result<&'s mut TxnSequence> {
        let last_added_by = state.txn_sequence.map(|current| current.producer);
        let producer = txn_manager.maybe_add_partition(&self.context.node, last_added_by, || self.txn_partition())?;
        // Each transaction has its own producer epoch, in which the sequence numbers start at 0.
        let next_sequence = match state.txn_sequence {
            Some(current) if current.producer == producer => current.next_sequence,
            _ => Sequence(0),
        };
        Ok(state.txn_sequence.insert(TxnSequence { producer, next_sequence }))
    }

    /// Returns whether [`Self::join_transaction`] has succeeded for the transaction of `producer`. Each transaction has
    /// an epoch of its own, so `producer` identifies it.
    pub(in crate::producer) fn has_joined_transaction(&self, producer: ProducerIdentity) -> bool {
        self.send_state.lock().txn_sequence.is_some_and(|current| current.producer == producer)
    }

    pub(in crate::producer) fn txn_partition(&self) -> TxnPartition {
        TxnPartition { topic_id: self.topic_id, index: self.partition_index, leader: self.leader.clone() }
    }

    /// Fails if the topic was deleted, even if it has since been recreated.
    fn check_topic(&self, state: &mut SendState) -> Result<()> {
        let version = self.context.node.local_topics().version();
        if state.metadata_version != Some(version) {
            if self.is_topic_deleted() {
                return Err(Error::UnknownTopic { name: self.topic.to_string() });
            }
            state.metadata_version = Some(version);
        }
        Ok(())
    }

    fn is_topic_deleted(&self) -> bool {
        let topics = self.context.node.local_topics().snapshot();
        match topics.get(&self.topic) {
            // A different id means that the topic was recreated.
            Some(topic) => topic.id != self.topic_id,
            None => true,
        }
    }

    /// Maps `Closed` to `UnknownTopic` if the partition was closed because its topic was deleted.
    fn translate_error(&self, error: Error) -> Error {
        match error {
            Error::Closed { .. } if self.is_topic_deleted() => Error::UnknownTopic { name: self.topic.to_string() },
            other => other,
        }
    }

    /// Returns the error to report for a batch that was appended, but is not known to be durable.
    fn translate_sync_error(&self, error: Error) -> Error {
        let partition = TopicPartition { topic: self.topic.to_string(), partition: self.partition_index };
        self.translate_error(error).after_append(partition)
    }

    /// Blocks until an append is durable.
    fn wait_durable(&self, ticket: AppendTicket) -> Result<()> {
        self.leader.wait_durable(ticket).map_err(|error| self.translate_sync_error(error))
    }

    /// Returns the result of [`Self::wait_durable`] if it is available without blocking.
    fn try_wait_durable(&self, ticket: AppendTicket) -> Option<Result<()>> {
        let durable = self.leader.poll_durable(ticket)?;
        Some(durable.map_err(|error| self.translate_sync_error(error)))
    }

    /// Removes and returns the latest ticket if its append still needs a sync, so that a flush does not wait for it. A
    /// transaction that consists of one batch uses this to postpone the sync until the coordinator has accepted the
    /// commit. The transaction then calls `sync_unless_lost`.
    pub(in crate::producer) fn take_unsynced_ticket(&self) -> Option<AppendTicket> {
        let mut state = self.send_state.lock();
        if self.try_wait_durable(state.last_ticket?).is_some() {
            return None;
        }
        state.last_ticket.take()
    }

    /// Syncs an append. Unlike [`Self::wait_durable`], this checks whether recovery kept the append when the partition
    /// was reopened. An error means that it is still unknown whether the append will survive.
    pub(in crate::producer) fn sync_unless_lost(&self, ticket: AppendTicket) -> Result<SyncOutcome> {
        match self.leader.wait_durable(ticket) {
            Ok(()) => return Ok(SyncOutcome::Durable),
            // A deleted topic can never be synced, so an error would leave the outcome unknown forever. The append
            // counts as lost, unless an earlier reopen recovered it.
            Err(_) if self.is_topic_deleted() => {}
            // The partition was truncated or reopened. Make the records that remain durable.
            Err(Error::LogChanged { .. }) => self.leader.sync()?,
            Err(error) => return Err(error),
        }
        Ok(if self.leader.was_recovered(ticket) { SyncOutcome::Durable } else { SyncOutcome::Lost })
    }

    /// Returns what a flush that starts now must wait for.
    pub(in crate::producer) fn unsynced(&self) -> UnsyncedAppends {
        let state = self.send_state.lock();
        let is_unsynced = |ticket| self.leader.poll_durable(ticket).is_none();
        let is_measured = metrics::ENABLED && state.last_ticket.is_some_and(is_unsynced);
        let batch_to_measure = if is_measured { state.last_batch } else { None };
        UnsyncedAppends { tickets: state.tickets(), batch_to_measure }
    }

    /// Blocks until the appends of `tickets` are durable, if `acks` requires it.
    ///
    /// A permanent failure is returned once. After a transient one, such as a full disk, the next call waits for the
    /// same append again.
    pub(in crate::producer) fn wait_all_durable(&self, tickets: &[AppendTicket]) -> Result<()> {
        if self.context.config.acks != Acks::All {
            return Ok(());
        }
        let mut result = Ok(());
        for &ticket in tickets {
            let durable = self.wait_durable(ticket);
            // Polling tells the two kinds of failure apart. It returns a permanent failure again, but returns `None` if
            // a later sync could still succeed.
            let is_final = durable.is_ok() || self.try_wait_durable(ticket).is_some();
            if is_final {
                self.finish_ticket(ticket, &durable);
            }
            // Keep the first error.
            result = result.and(durable);
        }
        result
    }

    /// Forgets an append whose outcome is known. A failure is recorded first, because the flush that found it may have
    /// timed out, and the next flush must then report it.
    fn finish_ticket(&self, ticket: AppendTicket, outcome: &Result<()>) {
        let mut state = self.send_state.lock();
        if let Err(error) = outcome
            && state.tickets().contains(&ticket)
        {
            self.context.record_failure(error);
        }
        state.remove_ticket(ticket);
    }

    /// Returns `true` if [`Self::wait_all_durable`] has nothing to wait for or to report. Never blocks.
    pub(in crate::producer) fn is_idle(&self) -> bool {
        let Some(state) = self.send_state.try_lock() else { return false };
        self.context.config.acks != Acks::All || state.tickets().is_empty()
    }

    pub(super) fn flush(&self, queue: &PartitionQueue, scope: FlushScope) -> Result<()> {
        let mut state = self.send_state.lock();
        queue.take_batches(scope, |batch| self.append_and_complete(&mut state, batch))
    }

    pub(super) fn try_flush(&self, queue: &PartitionQueue, last: BatchId) -> Option<Result<()>> {
        let mut state = self.send_state.try_lock()?;
        Some(queue.take_batches(FlushScope::UpTo(last), |batch| self.append_and_complete(&mut state, batch)))
    }

    pub(super) fn wait(&self, batch: &BatchCompletion) -> Result<Acknowledgement> {
        if batch.result().is_none() {
            // A failure is stored in the batch.
            let _ = batch.queue.flush(FlushScope::UpTo(batch.id));
        }
        let result = batch.result().ok_or(Error::Internal { reason: "the batch was flushed but has no result" })?;
        let appended = result.clone()?;
        if let Some(ticket) = appended.required_sync {
            self.wait_durable(ticket)?;
        }
        Ok(appended.position)
    }

    pub(super) fn wait_timeout(
        &self,
        batch: &Arc<BatchCompletion>,
        timeout: Duration,
    ) -> Option<Result<Acknowledgement>> {
        let awaited = Arc::clone(batch);
        let wait = move || awaited.queue.sender.wait(&awaited).map(drop);
        match self.context.run_with_timeout(timeout, Box::new(wait))? {
            Ok(()) => batch.position(),
            Err(error) => Some(Err(error)),
        }
    }

    pub(super) fn try_wait(&self, batch: &BatchCompletion) -> Option<Result<Acknowledgement>> {
        if let Ok(BatchMetadata { position, required_sync: Some(ticket) }) = batch.result()? {
            let durable = self.try_wait_durable(*ticket)?;
            return Some(durable.map(|()| *position));
        }
        batch.position()
    }

    /// Fails all appends that are not yet durable.
    pub(super) fn on_topic_deleted(&self) {
        let tickets = self.send_state.lock().take_tickets();
        if self.context.config.acks != Acks::All {
            return;
        }
        for ticket in tickets {
            if let Some(Err(error)) = self.try_wait_durable(ticket) {
                self.context.record_failure(&error);
            }
        }
    }
}

impl SendState {
    /// Returns the tickets of the appends whose outcome is not known yet, oldest first.
    fn tickets(&self) -> Vec<AppendTicket> {
        let mut tickets = self.stale_tickets.clone();
        tickets.extend(self.last_ticket);
        tickets
    }

    /// Removes and returns all tickets, oldest first.
    fn take_tickets(&mut self) -> Vec<AppendTicket> {
        let mut tickets = std::mem::take(&mut self.stale_tickets);
        tickets.extend(self.last_ticket.take());
        tickets
    }

    fn remove_ticket(&mut self, ticket: AppendTicket) {
        self.stale_tickets.retain(|stale| *stale != ticket);
        if self.last_ticket == Some(ticket) {
            self.last_ticket = None;
        }
    }
}

/// A guard that completes a batch and then frees its buffer when dropped, even if the append panics.
struct InFlightBatch {
    batch: ProducerBatch,
    result: Result<BatchMetadata>,
}

impl Drop for InFlightBatch {
    fn drop(&mut self) {
        self.batch.complete_in_flush(self.result.clone());
    }
}
