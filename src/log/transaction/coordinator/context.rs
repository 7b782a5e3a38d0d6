//! One shard of a standalone log's transaction coordinator, and the markers that it is writing.
//!
//! A *shard* is the coordinator state for one partition of `__transaction_state`.

use std::sync::Arc;

use super::pending_markers::{MarkerTargets, PendingTxnMarkers};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::ClusterConfig;
use crate::log::coordinator::runtime::{CoordinatorContext, CoordinatorKind};
use crate::log::coordinator::shard_driver::{Input, Responder};
use crate::log::runtime::completion::Completion;
use crate::log::transaction::state_machine::{
    Action, Command, Reply, STATE_PARTITIONS, STATE_TOPIC, TransactionCoordinatorShard,
};
use crate::util::collections::SortedMap;

/// The runtime state for one partition of `__transaction_state`.
#[derive(Debug)]
pub(super) struct TransactionContext {
    pub(super) inner: CoordinatorContext<TransactionCoordinatorShard, Reply>,
    /// The markers being written, by transactional id.
    pub(super) pending_markers: SortedMap<String, PendingTxnMarkers>,
    /// The markers for hanging transactions: those found open in a partition at startup that no shard would end.
    pub(super) hanging_markers: Vec<PendingTxnMarkers>,
}

impl CoordinatorKind for TransactionContext {
    type Shard = TransactionCoordinatorShard;
    type Reply = Reply;

    const TOPIC: &'static str = STATE_TOPIC;

    fn partition_count(_cluster: Option<&ClusterConfig>) -> u32 {
        STATE_PARTITIONS
    }

    fn new(inner: CoordinatorContext<TransactionCoordinatorShard, Reply>) -> Self {
        Self { inner, pending_markers: SortedMap::new(), hanging_markers: Vec::new() }
    }

    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        let deadlines = self.pending_markers.values().chain(&self.hanging_markers).map(|markers| markers.deadline);
        deadlines.chain(self.inner.deadline(now)).min()
    }

    fn inner_mut(&mut self) -> &mut CoordinatorContext<TransactionCoordinatorShard, Reply> {
        &mut self.inner
    }
}

impl TransactionContext {
    /// Submits a client command. If the previous transaction's markers are durable, completes that transaction in the
    /// same batch.
    pub(super) fn submit(
        &mut self,
        targets: MarkerTargets<'_>,
        now: ClockReading,
        id: &str,
        command: Command,
        responder: &Responder<Reply>,
    ) {
        let epoch = self.inner.driver.coordinator_epoch();
        if let Some(markers) = self.pending_markers.get_mut(id) {
            let is_durable = markers.advance(targets, epoch, now);
            if is_durable {
                let complete = Command::Complete { id: id.to_owned(), producer: markers.producer };
                self.pending_markers.remove(id);
                self.inner.driver.submit(now, complete, Arc::new(Completion::new()));
            }
        }
        self.inner.step(now, Input::Command(command, Arc::clone(responder)));
    }

    /// Completes finished writes, times out transactions, expires transactional ids and writes markers, without waiting
    /// for syncs.
    pub(super) fn advance(&mut self, targets: MarkerTargets<'_>, now: ClockReading) {
        self.inner.reload(now);
        self.inner.poll_writes(now);
        self.run_actions(now);
        self.write_markers(targets, now);
    }

    fn run_actions(&mut self, now: ClockReading) {
        for action in self.inner.driver.actions(now) {
            match action {
                Action::WriteMarkers { id, producer, outcome, partitions, is_epoch_bumped } => {
                    let in_progress = self.pending_markers.get(&id).is_some_and(|markers| markers.producer == producer);
                    if !in_progress {
                        let markers = PendingTxnMarkers::new(producer, outcome, is_epoch_bumped, partitions);
                        self.pending_markers.insert(id, markers);
                    }
                }
                Action::AbortTimedOut { id, producer } => {
                    self.inner.submit_detached(now, Command::AbortTimedOut { id, producer });
                }
                Action::Expire { ids } => {
                    self.inner.submit_detached(now, Command::Expire { ids });
                }
            }
        }
    }

    fn write_markers(&mut self, targets: MarkerTargets<'_>, now: ClockReading) {
        let epoch = self.inner.driver.coordinator_epoch();
        self.hanging_markers.retain_mut(|markers| {
            let is_durable = markers.advance(targets, epoch, now);
            !is_durable
        });
        let mut completed = Vec::new();
        for (id, markers) in &mut self.pending_markers {
            let is_durable = markers.advance(targets, epoch, now);
            if is_durable {
                completed.push((id.clone(), markers.producer));
            }
        }
        for (id, producer) in completed {
            self.pending_markers.remove(&id);
            self.inner.submit_detached(now, Command::Complete { id, producer });
        }
    }
}
