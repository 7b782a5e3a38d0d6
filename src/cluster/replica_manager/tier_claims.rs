//! Lets the winner of an unclean election in a tiered partition begin to lead.
//!
//! That replica may lack records that earlier leaders uploaded to the object store. The *manifest* is the object that
//! lists those records. The replica has no role until it has taken these steps:
//!
//! 1. It *claims* the manifest, so that no earlier leader can extend it.
//! 2. If its log lacks uploaded records, it will drop its local ones. It first verifies their uploaded copies.
//! 3. It *adopts* the uploaded records, by making its log continue them.
//! 4. It tells the controller where the loss begins.

use std::sync::Arc;

use super::registry::Registry;
use super::reporter::ControllerChannel;
use crate::cluster::replica::{ClusterReplica, ControllerQueues, TierClaim};
use crate::directory::local_topics::LocalTopics;
use crate::error::Result;
use crate::node::tier::restart;
use crate::runtime::background_errors::report_error;
use crate::runtime::executor::race;
use crate::runtime::scheduler::Scheduler;
use crate::tiering::bucket::is_fault;
use crate::tiering::format::PartitionPrefix;
use crate::tiering::retries::StoreBackoff;
use crate::types::Offset;

/// Runs a task for each replica that waits for a [`TierClaim`].
pub(super) struct TierClaims {
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) registry: Arc<Registry>,
    pub(super) queues: Arc<ControllerQueues>,
    pub(super) controller: Arc<dyn ControllerChannel>,
    pub(super) topics: Arc<LocalTopics>,
}

impl TierClaims {
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.queues.tier_claims.ready().await;
            for id in self.queues.tier_claims.drain() {
                let Some(replica) = self.registry.get(id) else { continue };
                self.scheduler.executor().spawn(Arc::clone(&self).serve(replica)).detach();
            }
        }
    }

    async fn serve(self: Arc<Self>, replica: Arc<ClusterReplica>) {
        let Some(claim) = replica.roles().tier_claim() else { return };
        race(replica.roles().until_claim_ends(claim), self.claim_and_lead(&replica, claim)).await;
        // The metadata named this replica as the leader before it had that role. Wake the tasks that wait to lead the
        // partition, so that they check again.
        self.topics.notify_change();
    }

    async fn claim_and_lead(&self, replica: &Arc<ClusterReplica>, claim: TierClaim) {
        let env = self.scheduler.env();
        let executor = self.scheduler.executor();
        let mut backoff = StoreBackoff::default();
        let mut verified_end = Offset::ZERO;
        let first_lost = loop {
            match self.adopt_uploads(replica, claim, &mut verified_end).await {
                Ok(Some(offset)) => break offset,
                Ok(None) => return,
                Err(error) => report_error!(
                    env,
                    &error,
                    partition = replica.partition().name(),
                    "failed to lead after an unclean election"
                ),
            }
            executor.sleep(backoff.next_delay(env.next_seed())).await;
        };
        // Only this replica knows the offset, so the controller must have it before new records reuse it.
        while self.controller.report_loss(replica.id(), claim.loss_epoch, first_lost).await.is_err() {
            executor.sleep(backoff.next_delay(env.next_seed())).await;
        }
        let replica = Arc::clone(replica);
        executor.run_blocking(move || replica.roles().lead_after_claim(claim)).await;
    }

    /// Returns the first offset that the election may have lost, or `None` if the replica no longer needs `claim`.
    /// `verified_end` keeps the progress of the verification for the next attempt.
    async fn adopt_uploads(
        &self,
        replica: &Arc<ClusterReplica>,
        claim: TierClaim,
        verified_end: &mut Offset,
    ) -> Result<Option<Offset>> {
        let gate = replica.tier_access().gate(replica.partition())?;
        let prefix = PartitionPrefix { tier: claim.tier, partition: replica.partition().name().partition };
        let point = restart::fence_and_load(&gate, replica.partition(), prefix, claim.leader_epoch).await;
        let offsets = replica.partition().log_state();
        // The offset at which the log and the manifest first differ, or else the end of the shorter one.
        let matching_end = offsets.matching_end(&point.manifest);
        if matching_end < point.manifest.end {
            // Suppose that the disk has 20..80, and that the manifest has the same records and ends at 100. The replica
            // is about to drop 20..80, so verify the uploaded copies of that range. `verify` checks the range
            // `verified_end..matching_end`, and advances `verified_end` as it goes.
            *verified_end = offsets.local_log_start.max(*verified_end);
            match gate.remote.verifier.verify(prefix, &point.manifest, verified_end, matching_end).await {
                // A missing or invalid object (a *fault*) does not stop the election. The bucket has reported it to the
                // partition, so `TierClaim::adopt` saves all local records as `.kept` files before it drops them.
                Err(error) if is_fault(&error) => {}
                result => result?,
            }
        }
        let replica = Arc::clone(replica);
        self.scheduler.executor().run_blocking(move || replica.roles().adopt_uploads(claim, &point)).await
    }
}
