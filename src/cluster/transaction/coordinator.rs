//! The transaction coordinator of a node in a cluster. It serves the shards whose partitions this node leads.
//!
//! A *shard* is the coordinator state for one partition of `__transaction_state`.
//!
//! Each prepared transaction has a task that sends its markers and then completes it. The tasks are cancelled when the
//! shard is unloaded, and the next coordinator starts them again.

use std::sync::Arc;
use std::time::Duration;

use super::marker_channel::MarkerChannel;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::ClusterConfig;
use crate::error::{Error, Result, TransactionError};
use crate::log::coordinator::runtime::{CoordinatorContext, CoordinatorKind, CoordinatorRuntime};
use crate::log::coordinator::txn_marker::TxnMarkerEntry;
use crate::log::manager::local_topics::LocalTopics;
use crate::log::metadata::producer_ids::ProducerIdManager;
use crate::log::runtime::environment::Environment;
use crate::log::runtime::executor::{Executor, Task};
use crate::log::state_machine::ProducerIdentity;
use crate::log::transaction::coordinator::TxnRequest;
use crate::log::transaction::state_machine::{
    Action, Command, Reply, STATE_PARTITIONS, STATE_TOPIC, TransactionCoordinatorShard,
};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::types::{LeaderEpoch, TopicPartition};
use crate::util::collections::{Entry, SortedMap};
use crate::util::sync::{Mutex, Notify};
use crate::util::trace;

/// The longest that a request waits for metadata or for the previous transaction. The client must then retry it.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Handles requests, and performs the actions that the loaded shards request: writing markers, timing out transactions
/// and expiring transactional ids.
pub(crate) struct ClusterCoordinator {
    env: Arc<Environment>,
    executor: Arc<Executor>,
    topics: Arc<LocalTopics>,
    producer_ids: Arc<ProducerIdManager>,
    markers: Arc<MarkerChannel>,
    runtime: Arc<CoordinatorRuntime<ClusterContext>>,
}

impl ClusterCoordinator {
    pub(super) fn new(
        env: Arc<Environment>,
        executor: Arc<Executor>,
        topics: Arc<LocalTopics>,
        producer_ids: Arc<ProducerIdManager>,
        markers: Arc<MarkerChannel>,
        runtime: Arc<CoordinatorRuntime<ClusterContext>>,
    ) -> Arc<Self> {
        Arc::new(Self { env, executor, topics, producer_ids, markers, runtime })
    }

    pub(super) fn start(self: &Arc<Self>) {
        let this = Arc::clone(self);
        self.runtime.start_shards(move |context| this.run_actions(context));
    }

    pub(super) fn runtime(&self) -> &CoordinatorRuntime<ClusterContext> {
        &self.runtime
    }

    pub(crate) fn markers(&self) -> &MarkerChannel {
        &self.markers
    }

    /// Runs a request for transactional id `id`, and waits until its reply is committed. If `epoch` is given, fails
    /// unless it is the current coordinator epoch.
    pub(crate) async fn handle(
        &self,
        id: &str,
        request: TxnRequest<'_>,
        epoch: Option<LeaderEpoch>,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        let context = self.runtime.local_context(id)?;
        let received_at = self.executor.now();
        let wait_until = received_at.after(MAX_WAIT.min(deadline.since(received_at) / 2));

        // A coordinator treats a partition that is not in its metadata as deleted, and sends it no marker. This node
        // must therefore know a partition before adding it to a transaction. Any later coordinator then knows it too,
        // because that coordinator's election comes later in the metadata log.
        let check_partitions = || request.check_partitions(&self.topics.snapshot());
        self.executor.timeout_at(wait_until, self.topics.changed().until(|| check_partitions().ok())).await;
        check_partitions()?;

        let mut new_producer_id = None;
        loop {
            let responder = {
                let inner = &mut context.lock().inner;
                if epoch.is_some_and(|epoch| epoch != inner.driver.coordinator_epoch()) {
                    return Err(inner.driver.unavailable_error());
                }
                inner.submit_detached(self.env.now(), request.to_command(id, new_producer_id))
            };
            match self.runtime.complete(context, &responder).await {
                Ok(Reply::NeedsProducerId) => {
                    let producer_id = self.producer_ids.allocate_async(deadline).await?;
                    new_producer_id = Some(producer_id);
                }
                Ok(Reply::Aborting) | Err(Error::Transaction(TransactionError::ConcurrentTransactions)) => {
                    let completed = context.lock().completed.clone();
                    let is_prepared = || context.lock().is_prepared(id);
                    let completion = completed.until(|| if is_prepared() { None } else { Some(()) });
                    self.executor
                        .timeout_at(wait_until, completion)
                        .await
                        .ok_or(Error::Transaction(TransactionError::ConcurrentTransactions))?;
                }
                Err(error) if may_be_outdated(&error) => {
                    self.runtime.confirm_leadership(context, received_at).await?;
                    return Err(error);
                }
                // A verification writes nothing, so a replaced coordinator could confirm a transaction that has ended.
                Ok(reply) if matches!(request, TxnRequest::VerifyPartitions { .. }) => {
                    self.runtime.confirm_leadership(context, received_at).await?;
                    return Ok(reply);
                }
                result => return result,
            }
        }
    }

    /// Returns the result of the transaction that `producer` has open in `partition`, or `None` if shard `index` has yet
    /// to end it. A transaction that the shard does not know counts as aborted.
    pub(crate) async fn resolve(
        &self,
        index: u32,
        producer: ProducerIdentity,
        partition: &TopicPartition,
    ) -> Result<Option<TransactionResult>> {
        let context = self.runtime.context_at(index)?;
        // Confirm the leadership, because a replaced coordinator would not know the transactions that its successor has
        // begun.
        self.runtime.confirm_leadership(context, self.executor.now()).await?;
        let driver = &context.lock().inner.driver;
        // Uncommitted state is safe to use, because a transaction completes only after its result is committed.
        let shard = driver.shard().ok_or_else(|| driver.unavailable_error())?;
        let mut transactions = shard.transactions().map(|(_, transaction)| &transaction.metadata);
        let owner = transactions
            .find(|owner| owner.producer_id == producer.id || owner.previous_producer_id == Some(producer.id));
        match owner {
            Some(owner) => Ok(owner.resolve_hanging_txn(producer, partition)),
            None => Ok(Some(TransactionResult::Aborted)),
        }
    }

    /// Times out transactions and expires transactional ids.
    pub(super) fn run_timers(self: &Arc<Self>, now: ClockReading) {
        if self.env.check_open().is_err() {
            return;
        }
        let deadline_expired = self.runtime.clear_expired_deadline(now.monotonic);
        if deadline_expired {
            for context in self.runtime.contexts_if_initialized() {
                self.run_actions(context);
                self.runtime.schedule_context(context);
            }
        }
    }

    fn run_actions(self: &Arc<Self>, context: &Mutex<ClusterContext>) {
        let mut context = context.lock();
        let now = self.env.now();
        context.cancel_outdated_tasks();
        let coordinator_epoch = context.inner.driver.coordinator_epoch();
        for action in context.inner.driver.actions(now) {
            match action {
                Action::WriteMarkers { id, producer, outcome: result, partitions, is_epoch_bumped } => {
                    let version = if is_epoch_bumped { TransactionVersion::V2 } else { TransactionVersion::V1 };
                    let marker = TxnMarkerEntry { producer, result, version, coordinator_epoch };
                    if let Entry::Vacant(entry) = context.marker_tasks.entry(producer) {
                        let task = self.executor.spawn(Arc::clone(self).complete(id, marker, partitions));
                        entry.insert(task);
                    }
                }
                Action::AbortTimedOut { id, producer } => {
                    context.inner.submit_detached(now, Command::AbortTimedOut { id, producer });
                }
                Action::Expire { ids } => {
                    context.inner.submit_detached(now, Command::Expire { ids });
                }
            }
        }
    }

    /// Sends the markers of a prepared transaction, and then completes it.
    async fn complete(self: Arc<Self>, id: String, marker: TxnMarkerEntry, partitions: Vec<TopicPartition>) {
        if let Err(error) = self.markers.send(marker, partitions).await {
            // The task stays in `marker_tasks`, so it is not started again.
            trace::warn(self.env.directory(), || format!("leaving transaction {id} to a newer coordinator: {error}"));
            return;
        }
        let Some(context) = self.runtime.context_for(&id) else { return };
        let mut context = context.lock();
        context.inner.submit_detached(self.env.now(), Command::Complete { id, producer: marker.producer });
        context.marker_tasks.remove(&marker.producer);
        context.completed.notify();
    }
}

/// The runtime state for one partition of `__transaction_state`.
#[derive(Debug)]
pub(super) struct ClusterContext {
    inner: CoordinatorContext<TransactionCoordinatorShard, Reply>,
    /// The task of each prepared transaction, by the identity in its markers.
    marker_tasks: SortedMap<ProducerIdentity, Task<()>>,
    /// The shard's load count when `marker_tasks` were started. The tasks are cancelled when it changes.
    load_count: Option<u64>,
    /// Fires when a transaction completes or the shard is unloaded.
    completed: Notify,
}

impl ClusterContext {
    fn is_prepared(&self, id: &str) -> bool {
        self.inner.driver.shard().is_some_and(|shard| shard.is_prepared(id))
    }

    fn cancel_outdated_tasks(&mut self) {
        if self.load_count != self.inner.driver.load_count() {
            self.load_count = self.inner.driver.load_count();
            self.marker_tasks.clear();
            self.completed.notify();
        }
    }
}

impl CoordinatorKind for ClusterContext {
    type Shard = TransactionCoordinatorShard;
    type Reply = Reply;

    const TOPIC: &'static str = STATE_TOPIC;

    fn partition_count(cluster: Option<&ClusterConfig>) -> u32 {
        cluster.map_or(STATE_PARTITIONS, |cluster| cluster.transaction_topic_partitions)
    }

    fn new(inner: CoordinatorContext<TransactionCoordinatorShard, Reply>) -> Self {
        Self { inner, marker_tasks: SortedMap::new(), load_count: None, completed: Notify::default() }
    }

    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        // Return no deadline while writes are uncommitted, because timers cannot fire then. The context is scheduled
        // again when the writes commit.
        let is_committed = self.inner.driver.committed_shard().is_some();
        let deadline = self.inner.deadline(now);
        if is_committed { deadline } else { None }
    }

    fn inner_mut(&mut self) -> &mut CoordinatorContext<TransactionCoordinatorShard, Reply> {
        &mut self.inner
    }
}

/// Returns `true` if `error` could be caused by the stale state of a coordinator that has been replaced. A rejection
/// appends no records, so the coordinator must confirm its leadership separately before it returns such an error.
fn may_be_outdated(error: &Error) -> bool {
    match error {
        Error::ProducerFenced { epoch, current, .. } => epoch > current,
        Error::Transaction(
            TransactionError::InvalidProducerIdMapping { .. } | TransactionError::InvalidTransactionState { .. },
        ) => true,
        _ => false,
    }
}
