//! The transaction coordinator of a standalone log. It routes requests to the shards and performs their actions.
//!
//! A *shard* is the coordinator state for one partition of `__transaction_state`.
//!
//! The actions are writing markers, timing out transactions and expiring transactional ids. They run:
//!
//! - on the thread that ends a transaction, without waiting for syncs;
//! - in [`StandaloneCoordinator::wait_for_markers`], which does wait for syncs;
//! - in the scheduler, and at startup.

use std::sync::Arc;

use super::context::TransactionContext;
use super::pending_markers::{MarkerTargets, PendingTxnMarkers};
use super::request::TxnRequest;
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, Result, TransactionError};
use crate::log::coordinator::runtime::CoordinatorRuntime;
use crate::log::group::coordinator::GroupCoordinator;
use crate::log::group::state_machine::OFFSETS_TOPIC;
use crate::log::manager::local_topics::{LocalTopics, Topic};
use crate::log::metadata::cache::MetadataCache;
use crate::log::metadata::controller_client::ControllerClient;
use crate::log::metadata::producer_ids::ProducerIdManager;
use crate::log::runtime::completion::Completion;
use crate::log::runtime::environment::Environment;
use crate::log::runtime::scheduled_task::ScheduledTask;
use crate::log::runtime::scheduler::Scheduler;
use crate::log::state_machine::ProducerIdentity;
use crate::log::transaction::state_machine::{Command, Reply};
use crate::partition::{OpenTransaction, Partition};
use crate::record::control::TransactionResult;
use crate::types::{ProducerEpoch, ProducerId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::trace;

/// The number of times to wait for the previous transaction. Each wait writes and syncs that transaction's markers.
const MAX_RETRIES: usize = 3;

/// Manages the transactions stored in `__transaction_state`.
pub(crate) struct StandaloneCoordinator {
    env: Arc<Environment>,
    metadata: Arc<MetadataCache>,
    topics: Arc<LocalTopics>,
    producer_ids: Arc<ProducerIdManager>,
    groups: Arc<GroupCoordinator>,
    runtime: Arc<CoordinatorRuntime<TransactionContext>>,
    /// The transactions that were open at startup and have not been compared with their shard's state yet.
    unchecked: Mutex<Vec<(TopicPartition, OpenTransaction)>>,
}

impl StandaloneCoordinator {
    pub(crate) fn new(
        env: Arc<Environment>,
        scheduler: Arc<Scheduler>,
        metadata: Arc<MetadataCache>,
        topics: Arc<LocalTopics>,
        controller: Arc<ControllerClient>,
        producer_ids: Arc<ProducerIdManager>,
        groups: Arc<GroupCoordinator>,
    ) -> Self {
        let runtime = CoordinatorRuntime::new(Arc::clone(&env), scheduler, Arc::clone(&topics), controller);
        Self { env, metadata, topics, producer_ids, groups, runtime, unchecked: Mutex::default() }
    }

    #[cfg(feature = "wire")]
    pub(super) fn runtime(&self) -> &CoordinatorRuntime<TransactionContext> {
        &self.runtime
    }

    /// Runs a request. If the previous transaction of `id` is still completing, finishes that transaction and retries.
    pub(super) fn handle(&self, id: &str, request: TxnRequest<'_>) -> Result<Reply> {
        for attempt in 0..=MAX_RETRIES {
            if attempt > 0 {
                self.wait_for_markers(id)?;
            }
            match self.call(id, |new_producer_id| request.to_command(id, new_producer_id)) {
                Ok(Reply::Aborting) | Err(Error::Transaction(TransactionError::ConcurrentTransactions)) => {}
                result => return result,
            }
        }
        Err(Error::Transaction(TransactionError::ConcurrentTransactions))
    }

    /// Sends a command to the shard that owns transactional id `id`, and waits until the reply is committed.
    ///
    /// If the shard needs a new producer id, allocates one and calls `build_command` again with it.
    pub(crate) fn call(&self, id: &str, build_command: impl Fn(Option<ProducerId>) -> Command) -> Result<Reply> {
        match self.call_shard(id, build_command(None))? {
            Reply::NeedsProducerId => {
                let producer_id = self.producer_ids.allocate_unused()?;
                self.call_shard(id, build_command(Some(producer_id)))
            }
            other => Ok(other),
        }
    }

    fn call_shard(&self, id: &str, command: Command) -> Result<Reply> {
        let ends_transaction = matches!(command, Command::EndTxn { .. } | Command::EndTxnInEpoch { .. });
        let context = self.runtime.ensure_context_for(id)?;
        if !self.unchecked.lock().is_empty() {
            // Resolve the transactions that were open at startup first. The shard remembers only the latest result for
            // each transactional id, and the command may overwrite it.
            self.advance(context);
            while self.runtime.drive_one_write(context) {}
            self.resolve_hanging_transactions();
        }
        let responder = Arc::new(Completion::new());
        context.lock().submit(self.marker_targets(), self.env.now(), id, command, &responder);
        self.runtime.drive_until_complete(context, &responder);
        let reply = responder.wait();
        if ends_transaction && reply.is_ok() {
            self.advance(context);
        }
        self.runtime.schedule_context(context);
        reply
    }

    /// Writes the markers of the prepared transaction of `id`, if any, and waits for their syncs. Failed markers are
    /// retried later.
    ///
    /// The next command for `id` then completes the transaction, in the same append as its own events.
    pub(crate) fn wait_for_markers(&self, id: &str) -> Result<()> {
        let context = self.runtime.ensure_context_for(id)?;
        self.advance(context);
        while self.runtime.drive_one_write(context) {}
        self.advance(context);
        let delegated = context.lock().pending_markers.get(id).map(PendingTxnMarkers::delegated).unwrap_or_default();
        for (name, responder) in &delegated {
            self.groups.wait_for_marker(name, responder);
        }
        self.advance(context);
        let written = context.lock().pending_markers.get(id).map(PendingTxnMarkers::written).unwrap_or_default();
        for (partition, ticket) in &written {
            // If the sync fails, the next call to `advance` sees the error and writes the marker again.
            let _ = partition.wait_synced(*ticket);
        }
        self.runtime.schedule_context(context);
        Ok(())
    }

    /// Loads all non-empty shards and resumes their prepared transactions. Also prevents their producer ids from being
    /// allocated again, because the state topic may have been imported from a broker.
    pub(super) fn start(&self) {
        self.create_state_topic_for_pending_offsets();
        let contexts = self.runtime.contexts_if_topic_exists();
        let now = self.env.now();
        for context in contexts {
            let mut guard = context.lock();
            if !guard.inner.driver.needs_load() {
                continue;
            }
            guard.inner.reload(now);
            if let Some(shard) = guard.inner.driver.committed_shard() {
                let max_id = shard.transactions().map(|(_, transaction)| transaction.metadata.producer_id.0).max();
                let next_id = match max_id {
                    Some(max_id) => max_id.saturating_add(1),
                    None => 0,
                };
                self.producer_ids.skip_below(ProducerId(next_id));
            }
        }
        if !contexts.is_empty() {
            *self.unchecked.lock() = self.open_transactions();
        }
        self.resolve_hanging_transactions();
        for context in contexts {
            self.advance(context);
            Self::wait_for_hanging_markers(context);
            self.runtime.schedule_context(context);
        }
    }

    /// Waits until the markers of hanging transactions are durable. Until then, a partition's last stable offset is
    /// lower than it was before the original marker was lost.
    fn wait_for_hanging_markers(context: &Mutex<TransactionContext>) {
        let written: Vec<_> = context.lock().hanging_markers.iter().flat_map(PendingTxnMarkers::written).collect();
        for (partition, ticket) in written {
            // If the sync fails, the next call to `advance` sees the error and writes the marker again.
            let _ = partition.wait_durable(ticket);
        }
    }

    /// Creates `__transaction_state` if it is missing although `__consumer_offsets` has open transactions. This happens
    /// if only the offsets topic was imported from a Kafka broker. A coordinator must abort those transactions, or the
    /// affected groups could never fetch their offsets.
    fn create_state_topic_for_pending_offsets(&self) {
        let Ok(offsets) = self.topics.get(OFFSETS_TOPIC) else { return };
        let has_state_topic = !self.runtime.contexts_if_topic_exists().is_empty();
        if has_state_topic || offsets.local_partitions().all(|partition| partition.open_transactions().is_empty()) {
            return;
        }
        if let Err(error) = self.runtime.ensure_context_for("") {
            trace::warn(self.env.directory(), || {
                format!("failed to abort the transactions in {OFFSETS_TOPIC}: {error}")
            });
        }
    }

    /// Returns the transactions that are open in any partition.
    ///
    /// Skips topics that were found on disk and have not been configured since (`imported`), because their directories
    /// may still be copied back to a Kafka broker. Except in `__consumer_offsets`, also skips producer ids that this
    /// log did not allocate, because the application ends those transactions itself.
    fn open_transactions(&self) -> Vec<(TopicPartition, OpenTransaction)> {
        let topics = self.topics.snapshot();
        let image = self.metadata.image();
        let is_managed = |topic: &&Arc<Topic>| image.topic(&topic.name).is_some_and(|metadata| !metadata.imported);
        let mut open_transactions = Vec::new();
        for topic in topics.values().filter(is_managed) {
            for (index, partition) in (0..).zip(topic.local_partitions()) {
                for transaction in partition.open_transactions() {
                    if transaction.producer_id < image.next_producer_id() || &*topic.name == OFFSETS_TOPIC {
                        let name = TopicPartition { topic: topic.name.to_string(), partition: index };
                        open_transactions.push((name, transaction));
                    }
                }
            }
        }
        open_transactions
    }

    /// Queues markers for *hanging* transactions: those that were open at startup but that no coordinator will end.
    ///
    /// This happens when a power loss drops a marker from an unsynced topic after the coordinator has completed the
    /// transaction. The coordinator's decision is used if it is still known; otherwise the transaction is aborted.
    /// A transaction that may belong to a shard that is not loaded is left for a later call.
    fn resolve_hanging_transactions(&self) {
        let mut unchecked = self.unchecked.lock();
        let contexts = self.runtime.contexts_if_initialized();
        if unchecked.is_empty() {
            return;
        }
        let is_empty = |partition: &Partition| partition.log_end_offset() == partition.log_start_offset();
        let mut by_producer = SortedMap::new();
        let mut has_all_shards = true;
        for context in contexts {
            let context = context.lock();
            match context.inner.driver.committed_shard() {
                Some(shard) => {
                    for (_, transaction) in shard.transactions() {
                        let metadata = &transaction.metadata;
                        by_producer.insert(metadata.producer_id, metadata.clone());
                        if let Some(previous_id) = metadata.previous_producer_id {
                            by_producer.insert(previous_id, metadata.clone());
                        }
                    }
                }
                None if context.inner.driver.partition().is_some_and(is_empty) => {}
                None => has_all_shards = false,
            }
        }
        let Some(context) = contexts.first() else { return };
        for (name, transaction) in std::mem::take(&mut *unchecked) {
            let OpenTransaction { producer_id, epoch } = transaction;
            if !has_all_shards && !by_producer.contains_key(&producer_id) {
                unchecked.push((name, transaction));
                continue;
            }
            let identity = ProducerIdentity { id: producer_id, epoch };
            let result = match by_producer.get(&producer_id) {
                Some(metadata) => metadata.resolve_hanging_txn(identity, &name),
                None => Some(TransactionResult::Aborted),
            };
            let Some(result) = result else { continue };
            trace::warn(self.env.directory(), || {
                format!("ending hanging transaction of producer {} in {name} with result {result:?}", producer_id.0)
            });
            let epoch_bumped = epoch.0 < i16::MAX;
            let producer = ProducerIdentity { epoch: ProducerEpoch(epoch.0.saturating_add(1)), ..identity };
            context.lock().hanging_markers.push(PendingTxnMarkers::new(producer, result, epoch_bumped, vec![name]));
            self.runtime.schedule_context(context);
        }
    }

    fn advance(&self, context: &Mutex<TransactionContext>) {
        let now = self.env.now();
        context.lock().advance(self.marker_targets(), now);
    }

    fn marker_targets(&self) -> MarkerTargets<'_> {
        MarkerTargets { topics: &self.topics, groups: &self.groups, errors: self.env.background_errors() }
    }
}

impl ScheduledTask for StandaloneCoordinator {
    fn deadline(&self) -> Option<MonotonicTime> {
        self.runtime.deadline()
    }

    fn run(&self, now: ClockReading) {
        if self.env.check_open().is_err() {
            return;
        }
        let deadline_expired = self.runtime.clear_expired_deadline(now.monotonic);
        if deadline_expired {
            for context in self.runtime.contexts_if_initialized() {
                self.advance(context);
                self.runtime.schedule_context(context);
            }
            self.resolve_hanging_transactions();
        }
    }

    fn fail(&self, error: &Error) {
        self.runtime.fail_all(error);
    }
}
