//! Runs the transaction coordinator on the threads of its callers, for a standalone log.
//!
//! As in Kafka, the coordinator has one shard for each partition of `__transaction_state`. A [`TransactionContext`]
//! holds one shard, and the commit or abort markers that the shard is writing to other partitions.
//!
//! The thread that ends a transaction appends its markers, but does not sync them. They are synced in the background,
//! or by the next request for the same transactional id. No request waits for a timer or a background thread. The
//! caller instead runs [`TransactionCoordinator::advance`], which does the shard's pending work without blocking, and
//! then waits for the syncs itself.

mod local_markers;
mod startup_check;

use std::sync::Arc;

use self::local_markers::{LocalMarkers, MarkerTargets};
use self::startup_check::{StartupCheck, wait_for_hanging_markers};
use super::context::{PendingMarkers, TransactionContext};
use super::coordinator::{Resolution, TransactionCoordinator, TransactionMode};
use super::marker_write::AppendState;
use super::request::TxnCall;
use super::state_machine::{Command, Reply};
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::directory::base_components::BaseComponents;
use crate::error::Result;
use crate::group::coordinator::GroupCoordinator;
use crate::record::control::TransactionResult;
use crate::runtime::executor::{BoxFuture, Task};
use crate::runtime::parallelism::Parallelism;
use crate::state_machine::ProducerIdentity;
use crate::types::{ProducerId, TopicPartition};
use crate::util::sync::Mutex;

/// The [`TransactionMode`] of a standalone log, in which all shards and all partitions are local.
pub(crate) struct StandaloneTransactions {
    targets: Arc<MarkerTargets>,
    startup_check: StartupCheck,
    parallelism: Parallelism,
}

impl StandaloneTransactions {
    pub(crate) fn new(base: &BaseComponents, groups: &Arc<GroupCoordinator>) -> Self {
        let topics = Arc::clone(base.log_manager.topics());
        let targets = Arc::new(MarkerTargets { env: Arc::clone(&base.env), topics, groups: Arc::clone(groups) });
        let startup_check = StartupCheck::new(Arc::clone(&targets), Arc::clone(&base.metadata));
        Self { targets, startup_check, parallelism: base.scheduler.parallelism() }
    }

    /// Loads a shard unless it is empty. Also prevents its producer ids from being allocated again, because
    /// `__transaction_state` may have been imported from a Kafka broker, which allocated those ids.
    fn load(&self, coordinator: &TransactionCoordinator, context: &mut TransactionContext) {
        context.inner.reload(self.targets.env.now());
        let Some(shard) = context.inner.driver.committed_shard() else { return };
        for (_, transaction) in shard.transactions() {
            let next_id = transaction.metadata.producer_id.0.saturating_add(1);
            coordinator.producer_ids().skip_below(ProducerId(next_id));
        }
    }

    /// Ends the transactions that were open in a partition at startup, but that the coordinator no longer tracks. Kafka
    /// calls them hanging transactions. They occur if a power loss has dropped a marker, or if `__transaction_state`
    /// has lost records.
    fn end_hanging_transactions(&self, coordinator: &Arc<TransactionCoordinator>) {
        let runtime = coordinator.runtime();
        self.startup_check.resolve(runtime);
        for context in runtime.contexts_if_initialized() {
            coordinator.advance(context);
            wait_for_hanging_markers(context);
            runtime.schedule_context(context);
        }
    }

    /// Aborts the transactions that this crate's producers left open in earlier processes, without waiting for their
    /// leases to expire, and removes those producers' expired transactional ids. The lock on the directory proves that
    /// the earlier processes have ended.
    fn release_earlier_producers(&self, coordinator: &Arc<TransactionCoordinator>) {
        for context in coordinator.runtime().contexts_if_initialized() {
            let mut guard = context.lock();
            if !guard.inner.driver.is_loaded() {
                continue;
            }
            // If the write fails, the leases and the ids expire as they do in a cluster.
            guard.inner.submit_detached(self.targets.env.now(), Command::ReleaseEmbeddedProducers);
            drop(guard);
            coordinator.advance_and_schedule(context);
        }
    }

    /// Writes and syncs the markers for the transactional id `id`, whose transaction the coordinator has decided to
    /// commit or abort. A marker that cannot be written is retried later.
    ///
    /// This does not record in `__transaction_state` that the transaction is complete. The next request for `id` does
    /// that, in the same append as its own changes.
    fn sync_markers(&self, coordinator: &Arc<TransactionCoordinator>, context: &Mutex<TransactionContext>, id: &str) {
        // Append the markers. The decision to commit or abort is already durable, because the caller has received a
        // reply that depends on it.
        coordinator.advance(context);
        let writes = context.lock().unsynced_writes(id);
        self.parallelism.sync_each(writes.len(), &|index| {
            let write = &writes[index];
            if let AppendState::Appended(ticket) = write.state {
                // If the sync fails, the next `LocalMarkers::poll` sees the error and writes the marker again.
                let _ = write.replica.partition().flusher().wait_synced(ticket);
            }
        });
        coordinator.runtime().schedule_context(context);
    }
}

impl TransactionMode for StandaloneTransactions {
    fn start(&self, coordinator: &Arc<TransactionCoordinator>) {
        let runtime = coordinator.runtime();
        self.startup_check.create_state_topic_for_pending_offsets(runtime);
        let contexts = runtime.contexts_if_topic_exists();
        if contexts.is_empty() {
            return;
        }
        for context in contexts {
            self.load(coordinator, &mut context.lock());
        }
        self.startup_check.list_open_transactions(contexts);
        self.end_hanging_transactions(coordinator);
        self.release_earlier_producers(coordinator);
    }

    fn waits_for_peers(&self) -> bool {
        false
    }

    fn call<'a>(
        &'a self,
        coordinator: &'a Arc<TransactionCoordinator>,
        call: TxnCall<'a>,
    ) -> BoxFuture<'a, Result<Reply>> {
        *call.attempts += 1;
        Box::pin(coordinator.handle(call.id, call.request, None, call.deadline))
    }

    fn start_renewals(
        &self,
        _coordinator: &Arc<TransactionCoordinator>,
        _id: &str,
        _producer: ProducerIdentity,
    ) -> Option<Task<()>> {
        None
    }

    fn resolve<'a>(
        &'a self,
        coordinator: &'a TransactionCoordinator,
        producer: ProducerIdentity,
        partition: &'a TopicPartition,
    ) -> BoxFuture<'a, Result<Resolution>> {
        Box::pin(async move {
            // A shard that does not know the producer gives this answer, so any other answer takes precedence.
            let unknown = Resolution::Hanging(TransactionResult::Aborted);
            for (index, context) in (0..).zip(coordinator.runtime().contexts_if_topic_exists()) {
                let is_empty_shard = context.lock().inner.driver.is_unused();
                if is_empty_shard {
                    continue;
                }
                let resolution = coordinator.resolve(index, producer, partition).await?;
                if resolution != unknown {
                    return Ok(resolution);
                }
            }
            Ok(unknown)
        })
    }

    fn prepare_context<'a>(
        &self,
        coordinator: &'a Arc<TransactionCoordinator>,
        id: &str,
    ) -> Result<&'a Mutex<TransactionContext>> {
        let context = coordinator.runtime().ensure_context_for(id)?;
        if !self.startup_check.is_finished() {
            // End the hanging transactions first. The shard remembers only whether the latest transaction of each
            // transactional id was committed or aborted, and this request may overwrite that.
            sync_shard(coordinator, context);
            self.end_hanging_transactions(coordinator);
        }
        Ok(context)
    }

    fn send_markers(
        &self,
        _coordinator: &Arc<TransactionCoordinator>,
        _id: &str,
        marker: TxnMarkerEntry,
        partitions: Vec<TopicPartition>,
    ) -> Box<dyn PendingMarkers> {
        Box::new(LocalMarkers::new(&self.targets, marker, partitions))
    }

    fn wait_for_markers<'a>(
        &'a self,
        coordinator: &'a Arc<TransactionCoordinator>,
        context: &'a Mutex<TransactionContext>,
        id: &'a str,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if self.targets.env.check_open().is_ok() {
                self.sync_markers(coordinator, context, id);
            }
        })
    }

    fn after_timers(&self, coordinator: &TransactionCoordinator) {
        self.startup_check.resolve(coordinator.runtime());
    }
}

/// Loads the shard if necessary, and syncs its pending writes.
fn sync_shard(coordinator: &Arc<TransactionCoordinator>, context: &Mutex<TransactionContext>) {
    coordinator.advance(context);
    let mut had_write = true;
    while had_write {
        had_write = coordinator.runtime().sync_pending_writes(context);
    }
}
