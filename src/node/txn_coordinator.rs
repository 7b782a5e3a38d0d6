//! Routes requests to the transaction coordinator's shards and performs their actions.
//!
//! The actions are writing markers, timing out transactions and expiring transactional ids. They run:
//!
//! - on the thread that ends a transaction, without waiting for syncs;
//! - in [`Node::wait_for_txn_markers`], which does wait for syncs;
//! - in the scheduler, and at startup.
//!
//! Lock order: a transaction context is locked with no other lock held, and before any partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::completion::Completion;
use super::runtime::{CoordinatorContext, CoordinatorKind, CoordinatorRuntime, drive_one_write, drive_until_complete};
use super::shard_driver::{Input, Responder};
use super::txn_markers::PendingTxnMarkers;
use super::{Node, Topic};
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::Result;
use crate::partition::OpenTransaction;
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::sync::Mutex;
use crate::trace;
use crate::txn::{Action, Command, Reply, STATE_PARTITIONS, STATE_TOPIC, TransactionCoordinatorShard};
use crate::types::{ProducerEpoch, ProducerId, TopicPartition};

/// The runtime state for one partition of `__transaction_state`.
#[derive(Debug)]
pub(super) struct TransactionContext {
    inner: CoordinatorContext<TransactionCoordinatorShard, Reply>,
    /// The markers being written, by transactional id.
    pending_markers: BTreeMap<String, PendingTxnMarkers>,
    /// The markers for hanging transactions found at startup.
    hanging_markers: Vec<PendingTxnMarkers>,
}

impl CoordinatorKind for TransactionContext {
    type Shard = TransactionCoordinatorShard;
    type Reply = Reply;

    const TOPIC: &'static str = STATE_TOPIC;
    const PARTITIONS: u32 = STATE_PARTITIONS;
    /// Large enough for a record that lists every partition of the largest transaction.
    const MAX_MESSAGE_BYTES: u32 = 16 << 20;

    fn runtime(node: &Node) -> &CoordinatorRuntime<Self> {
        &node.txn_runtime
    }

    fn new(inner: CoordinatorContext<TransactionCoordinatorShard, Reply>) -> Self {
        Self { inner, pending_markers: BTreeMap::new(), hanging_markers: Vec::new() }
    }

    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        let deadlines = self.pending_markers.values().chain(&self.hanging_markers).map(|markers| markers.deadline);
        deadlines.chain(self.inner.deadline(now)).min()
    }

    fn inner_mut(&mut self) -> &mut CoordinatorContext<TransactionCoordinatorShard, Reply> {
        &mut self.inner
    }
}

/// Client requests.
impl Node {
    /// Sends a command to the shard that owns transactional id `id`, and waits until the reply is committed.
    ///
    /// If the shard needs a new producer id, allocates one and calls `build_command` again with it.
    pub(crate) fn call_txn_coordinator(
        &self,
        id: &str,
        build_command: impl Fn(Option<ProducerId>) -> Command,
    ) -> Result<Reply> {
        match self.call_txn_shard(id, build_command(None))? {
            Reply::NeedsProducerId => {
                let producer_id = self.allocate_unused_producer_id()?;
                self.call_txn_shard(id, build_command(Some(producer_id)))
            }
            other => Ok(other),
        }
    }

    fn call_txn_shard(&self, id: &str, command: Command) -> Result<Reply> {
        let ends_transaction = matches!(command, Command::EndTxn { .. });
        let context = self.context_for::<TransactionContext>(id)?;
        let responder = Arc::new(Completion::new());
        context.lock().submit(self, id, command, &responder);
        drive_until_complete(context, &responder, || self.now());
        let reply = responder.wait();
        if ends_transaction && reply.is_ok() {
            self.advance_txn_context(context);
        }
        self.schedule_context(context);
        reply
    }

    /// Writes the markers of a prepared transaction and waits for their syncs. Failed markers are retried later.
    ///
    /// The next command for `id` then completes the transaction, in the same append as its own events.
    pub(crate) fn wait_for_txn_markers(&self, id: &str) -> Result<()> {
        let context = self.context_for::<TransactionContext>(id)?;
        self.advance_txn_context(context);
        while drive_one_write(context, || self.now()) {}
        self.advance_txn_context(context);
        let delegated = context.lock().pending_markers.get(id).map(PendingTxnMarkers::delegated).unwrap_or_default();
        for (name, responder) in &delegated {
            self.wait_for_offsets_marker(name, responder);
        }
        self.advance_txn_context(context);
        let written = context.lock().pending_markers.get(id).map(PendingTxnMarkers::written).unwrap_or_default();
        for (partition, ticket) in &written {
            // The next advance sees the error and writes the marker again.
            drop(partition.wait_durable(*ticket));
        }
        self.schedule_context(context);
        Ok(())
    }
}

/// Transaction coordinator startup and background work.
impl Node {
    /// Loads all non-empty shards and resumes their prepared transactions. Also skips their producer ids, because the
    /// state topic may have been imported from a broker.
    pub(super) fn recover_transactions(&self) {
        let (contexts, now) = (self.existing_contexts::<TransactionContext>(), self.now());
        for context in contexts {
            let mut guard = context.lock();
            if !guard.inner.driver.needs_load() {
                continue;
            }
            guard.inner.reload(now);
            if let Some(shard) = guard.inner.driver.committed_shard() {
                let max_id = shard.transactions().map(|(_, transaction)| transaction.metadata.producer_id.0).max();
                self.skip_producer_ids_below(ProducerId(max_id.map_or(0, |id| id.saturating_add(1))));
            }
        }
        self.resolve_hanging_transactions(contexts);
        for context in contexts {
            self.advance_txn_context(context);
            self.schedule_context(context);
        }
    }

    /// Queues markers for transactions that are open in a partition but that no coordinator will end.
    ///
    /// This happens when a power loss drops a marker from an unsynced topic after the coordinator has completed the
    /// transaction. The coordinator's decision is used if it is still known; otherwise the transaction is aborted.
    ///
    /// Imported topics are skipped until they are configured, because they may be returned to a broker. Producer ids
    /// that this log did not allocate are also skipped, because the application manages them.
    fn resolve_hanging_transactions(&self, contexts: &[Mutex<TransactionContext>]) {
        let (topics, image) = (self.topics(), self.image.load());
        let is_managed = |topic: &&Arc<Topic>| image.topic(&topic.name).is_some_and(|metadata| !metadata.imported);
        let mut open_transactions = Vec::new();
        for topic in topics.values().filter(is_managed) {
            for (index, partition) in (0..).zip(&topic.partitions) {
                let name = || TopicPartition { topic: topic.name.to_string(), partition: index };
                let transactions = partition.open_transactions().into_iter();
                let transactions =
                    transactions.filter(|transaction| transaction.producer_id < image.next_producer_id());
                open_transactions.extend(transactions.map(|transaction| (name(), transaction)));
            }
        }
        if open_transactions.is_empty() {
            return;
        }
        let mut by_producer = BTreeMap::new();
        for context in contexts {
            let context = context.lock();
            let partition = context.inner.driver.partition();
            match context.inner.driver.committed_shard() {
                Some(shard) => {
                    for (_, transaction) in shard.transactions() {
                        let ids = [Some(transaction.metadata.producer_id), transaction.metadata.previous_producer_id];
                        by_producer.extend(ids.into_iter().flatten().map(|id| (id, transaction.metadata.clone())));
                    }
                }
                None if partition.log_end_offset() == partition.log_start_offset() => {}
                // Without this shard's state, hanging transactions cannot be distinguished from ongoing ones.
                None => return,
            }
        }
        let Some(context) = contexts.first() else { return };
        for (name, OpenTransaction { producer_id, epoch }) in open_transactions {
            let identity = ProducerIdentity { id: producer_id, epoch };
            let result = by_producer
                .get(&producer_id)
                .map_or(Some(TransactionResult::Aborted), |metadata| metadata.resolve_hanging_txn(identity, &name));
            let Some(result) = result else { continue };
            trace::warn(&self.log_dir.directory, || {
                format!("ending hanging transaction of producer {} in {name} with result {result:?}", producer_id.0)
            });
            let epoch_bumped = epoch.0 < i16::MAX;
            let producer = ProducerIdentity { epoch: ProducerEpoch(epoch.0.saturating_add(1)), ..identity };
            context.lock().hanging_markers.push(PendingTxnMarkers::new(producer, result, epoch_bumped, vec![name]));
        }
    }

    /// Returns the earliest deadline of any shard.
    pub(super) fn txn_deadline(&self) -> Option<MonotonicTime> {
        self.txn_runtime.next_deadline.get()
    }

    /// Services all shards if a deadline has passed. Returns `true` if it did.
    pub(super) fn tick_transactions(&self, now: ClockReading) -> bool {
        if self.check_open().is_err() || !self.txn_runtime.next_deadline.clear_if_expired(now.monotonic) {
            return false;
        }
        for context in self.txn_runtime.contexts() {
            self.advance_txn_context(context);
            self.schedule_context(context);
        }
        true
    }

    /// Completes finished writes, runs actions and writes markers, without waiting for syncs.
    fn advance_txn_context(&self, context: &Mutex<TransactionContext>) {
        let now = self.now();
        let mut context = context.lock();
        context.inner.reload(now);
        context.inner.poll_writes(now);
        context.run_actions(now);
        context.write_markers(self, now);
    }
}

impl TransactionContext {
    /// Submits a client command. If the previous transaction's markers are durable, completes it in the same batch.
    fn submit(&mut self, node: &Node, id: &str, command: Command, responder: &Responder<Reply>) {
        let (now, epoch) = (node.now(), self.inner.driver.epoch());
        if let Some(markers) = self.pending_markers.get_mut(id)
            && markers.advance(node, epoch, now)
        {
            let complete = Command::Complete { id: id.to_owned(), producer: markers.producer };
            self.pending_markers.remove(id);
            self.inner.driver.submit(now, complete, Arc::new(Completion::new()));
        }
        self.inner.step(now, Input::Command(command, Arc::clone(responder)));
    }

    /// Submits a command without waiting for its reply.
    fn submit_detached(&mut self, now: ClockReading, command: Command) {
        self.inner.submit_detached(now, command);
    }

    fn run_actions(&mut self, now: ClockReading) {
        for action in self.inner.driver.actions(now) {
            match action {
                Action::WriteMarkers { id, producer, outcome: result, partitions, is_epoch_bumped: epoch_bumped } => {
                    let in_progress = self.pending_markers.get(&id).is_some_and(|markers| markers.producer == producer);
                    if !in_progress {
                        self.pending_markers
                            .insert(id, PendingTxnMarkers::new(producer, result, epoch_bumped, partitions));
                    }
                }
                Action::AbortTimedOut { id, producer } => {
                    self.submit_detached(now, Command::AbortTimedOut { id, producer })
                }
                Action::Expire { ids } => self.submit_detached(now, Command::Expire { ids }),
            }
        }
    }

    fn write_markers(&mut self, node: &Node, now: ClockReading) {
        let epoch = self.inner.driver.epoch();
        self.hanging_markers.retain_mut(|markers| !markers.advance(node, epoch, now));
        let mut completed = Vec::new();
        for (id, markers) in &mut self.pending_markers {
            if markers.advance(node, epoch, now) {
                completed.push((id.clone(), markers.producer));
            }
        }
        for (id, producer) in completed {
            self.pending_markers.remove(&id);
            self.submit_detached(now, Command::Complete { id, producer });
        }
    }
}
