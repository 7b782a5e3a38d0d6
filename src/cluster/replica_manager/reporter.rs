//! Sends the replicas' ISR changes, confirmations and problems to the controller. Also recovers failed replicas, and
//! tests whether the disks of unwritable ones accept writes again.
//!
//! A replica asks for this work by adding its id to one of the [`ControllerQueues`]. Each queue has its own task.

use std::sync::Arc;
use std::time::Duration;

use super::registry::Registry;
use crate::cluster::replica::{ControllerQueues, Divergence, WorkQueue};
use crate::cluster::replication::{IsrChange, IsrOutcome};
use crate::error::{Error, OtherError, Result};
use crate::ids::{NodeEpoch, PartitionId};
use crate::metadata::state_machine::{self, ReplicaCondition, ReplicaReport};
use crate::runtime::executor::{BoxFuture, Executor};
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedSet;
use crate::util::trace;

const MAX_CHANGES_PER_REQUEST: usize = 4096;
/// The pause between recovery attempts. It limits the rate of elections and recoveries that a broken disk causes.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// The requests that replicas send to the controller. Each call has a timeout.
pub(crate) trait ControllerChannel: Send + Sync {
    /// Sends the changes at most once, and returns their results in the same order.
    fn alter_partition(
        &self,
        node_epoch: NodeEpoch,
        changes: Vec<state_machine::IsrChange>,
    ) -> BoxFuture<'_, Result<Vec<Result<()>>>>;

    /// Reports that a partition's leader lacks committed records that the local replica has.
    fn report_divergence(&self, partition: PartitionId, divergence: Divergence) -> BoxFuture<'_, Result<()>>;

    /// Reports the first offset that the unclean election of `epoch` may have lost.
    fn report_loss(
        &self,
        partition: PartitionId,
        epoch: LeaderEpoch,
        first_offset: Offset,
    ) -> BoxFuture<'_, Result<()>>;

    /// Reports the condition of replicas. Succeeds once this node has applied the resulting metadata.
    fn report_replicas(&self, node_epoch: NodeEpoch, reports: Vec<ReplicaReport>) -> BoxFuture<'_, Result<()>>;
}

/// Sends the requests of the replicas in the [`ControllerQueues`].
pub(super) struct Reporter {
    pub(super) executor: Arc<Executor>,
    pub(super) registry: Arc<Registry>,
    pub(super) queues: Arc<ControllerQueues>,
    pub(super) controller: Arc<dyn ControllerChannel>,
    pub(super) retry_backoff: Duration,
}

impl Reporter {
    pub(super) fn start(self) {
        let reporter = Arc::new(self);
        reporter.executor.spawn(Arc::clone(&reporter).send_isr_changes()).detach();
        reporter.executor.spawn(Arc::clone(&reporter).confirm_removals()).detach();
        reporter.executor.spawn(Arc::clone(&reporter).recover_replicas()).detach();
        reporter.executor.spawn(Arc::clone(&reporter).report_corrupt_leaders()).detach();
        reporter.executor.spawn(Arc::clone(&reporter).report_divergences()).detach();
        reporter.executor.spawn(Arc::clone(&reporter).report_unwritable_replicas()).detach();
        reporter.executor.spawn(Arc::clone(&reporter).probe_unwritable_replicas()).detach();
    }

    /// Reports each *divergence*: a leader that lacks committed records that the local replica has. Retries each report
    /// until the controller has received it.
    async fn report_divergences(self: Arc<Self>) {
        loop {
            self.queues.divergences.ready().await;
            for id in self.queues.divergences.drain() {
                let Some(divergence) =
                    self.registry.get(id).and_then(|replica| replica.as_follower().take_divergence())
                else {
                    continue;
                };
                while self.controller.report_divergence(id, divergence.clone()).await.is_err() {
                    self.executor.sleep(self.retry_backoff).await;
                }
            }
        }
    }

    /// Sends each leader's confirmation that its partition no longer needs the replicas whose removal is pending. The
    /// controller waits for that before it stops treating a former ISR member as electable, and before it removes the
    /// old replicas of a reassignment.
    async fn confirm_removals(self: Arc<Self>) {
        loop {
            self.queues.confirmations.ready().await;
            let mut reports = Vec::new();
            for id in self.queues.confirmations.drain() {
                let Some(replica) = self.registry.get(id) else { continue };
                let Some(partition_epoch) = replica.as_leader().removal_confirmed_in() else { continue };
                let condition = ReplicaCondition::ConfirmsRemoval { partition_epoch };
                reports.push(ReplicaReport { topic_id: id.topic_id, partition: id.index, condition });
            }
            self.send_reports(&reports).await;
        }
    }

    async fn report_unwritable_replicas(self: Arc<Self>) {
        self.report_queued(&self.queues.unwritable, ReplicaCondition::Unwritable).await;
    }

    async fn report_corrupt_leaders(self: Arc<Self>) {
        self.report_queued(&self.queues.corrupt_leaders, ReplicaCondition::Corrupt).await;
    }

    /// Reports each replica that is added to `queue`. Never returns.
    async fn report_queued(&self, queue: &WorkQueue, condition: ReplicaCondition) {
        loop {
            queue.ready().await;
            let partitions: Vec<_> = queue.drain().collect();
            self.report(&partitions, condition).await;
        }
    }

    /// Makes a test write on each queued replica, to find out whether its disk accepts writes again.
    async fn probe_unwritable_replicas(self: Arc<Self>) {
        loop {
            self.queues.write_probes.ready().await;
            for id in self.queues.write_probes.drain() {
                let Some(replica) = self.registry.get(id) else { continue };
                self.executor.run_scan(move || replica.health().probe_writes()).await;
            }
        }
    }

    /// Sends one request at a time. The replication protocol decides whether to retry a change that failed.
    async fn send_isr_changes(self: Arc<Self>) {
        loop {
            self.queues.isr_changes.ready().await;
            let changes = self.take_isr_changes();
            // Without a node epoch, all replicas resign, so their changes need no outcome.
            let Some(node_epoch) = self.registry.node_epoch() else { continue };
            if changes.is_empty() {
                continue;
            }
            let mut request = Vec::with_capacity(changes.len());
            for (id, change) in &changes {
                request.push(to_command(*id, change));
            }
            // If the whole request fails, there are no results, and every outcome is unknown.
            let results = self.controller.alter_partition(node_epoch, request).await.unwrap_or_default();
            for (index, (id, change)) in changes.iter().enumerate() {
                if let Some(replica) = self.registry.get(*id) {
                    let outcome = match results.get(index) {
                        Some(result) => to_outcome(result),
                        None => IsrOutcome::Unknown,
                    };
                    replica.as_leader().on_isr_outcome(change, outcome);
                }
            }
            if !results.iter().any(Result::is_ok) {
                self.executor.sleep(self.retry_backoff).await;
            }
        }
    }

    /// Takes the changes for one request from the queued replicas.
    fn take_isr_changes(&self) -> Vec<(PartitionId, IsrChange)> {
        let mut changes = Vec::new();
        for id in self.queues.isr_changes.drain().take(MAX_CHANGES_PER_REQUEST) {
            let Some(replica) = self.registry.get(id) else { continue };
            if let Some(change) = replica.as_leader().take_isr_change() {
                changes.push((id, change));
            }
        }
        changes
    }

    /// Reports failed replicas and reopens them. Recovery can drop records, so a replica is reopened only after the
    /// controller has marked it as offline.
    async fn recover_replicas(self: Arc<Self>) {
        // The replicas that were reported as offline, and have yet to recover.
        let mut offline = SortedSet::new();
        loop {
            if offline.is_empty() {
                self.queues.failures.ready().await;
            }
            let mut newly_failed = Vec::new();
            for id in self.queues.failures.drain() {
                // A replica may have been removed or have recovered since it was queued.
                if self.registry.get(id).is_some_and(|replica| replica.health().is_offline()) {
                    newly_failed.push(id);
                }
            }
            self.report(&newly_failed, ReplicaCondition::Offline).await;
            offline.extend(&newly_failed);
            let mut recovered = Vec::new();
            for id in std::mem::take(&mut offline) {
                let Some(replica) = self.registry.get(id) else { continue };
                let partition = replica.partition().clone();
                match self.executor.run_blocking(move || replica.health().recover()).await {
                    Ok(condition) => {
                        recovered.push(ReplicaReport { topic_id: id.topic_id, partition: id.index, condition });
                    }
                    Err(error) => {
                        // Log only the first attempt after each failure.
                        if newly_failed.contains(&id) {
                            trace::warn!(partition, error = &error, "failed to recover the replica, retrying");
                        }
                        offline.insert(id);
                    }
                }
            }
            self.send_reports(&recovered).await;
            self.executor.sleep(RECOVERY_INTERVAL).await;
        }
    }

    async fn report(&self, partitions: &[PartitionId], condition: ReplicaCondition) {
        let mut reports = Vec::with_capacity(partitions.len());
        for id in partitions {
            reports.push(ReplicaReport { topic_id: id.topic_id, partition: id.index, condition });
        }
        self.send_reports(&reports).await;
    }

    /// Retries until the controller has accepted the reports.
    async fn send_reports(&self, reports: &[ReplicaReport]) {
        for chunk in reports.chunks(MAX_CHANGES_PER_REQUEST) {
            loop {
                if let Some(node_epoch) = self.registry.node_epoch()
                    && self.controller.report_replicas(node_epoch, chunk.to_vec()).await.is_ok()
                {
                    break;
                }
                self.executor.sleep(self.retry_backoff).await;
            }
        }
    }
}

fn to_command(PartitionId { topic_id, index: partition }: PartitionId, change: &IsrChange) -> state_machine::IsrChange {
    state_machine::IsrChange {
        topic_id,
        partition,
        leader_epoch: change.leader_epoch,
        partition_epoch: change.partition_epoch,
        isr: change.isr.iter().map(|&(node, epoch)| (node, Some(NodeEpoch(epoch)))).collect(),
    }
}

const fn to_outcome(result: &Result<()>) -> IsrOutcome {
    match result {
        Ok(()) => IsrOutcome::Accepted,
        Err(Error::Other(OtherError::FencedLeaderEpoch { .. } | OtherError::StalePartitionEpoch { .. })) => {
            IsrOutcome::Stale
        }
        Err(Error::Other(OtherError::IneligibleReplica { .. })) => IsrOutcome::Rejected,
        Err(_) => IsrOutcome::Unknown,
    }
}
