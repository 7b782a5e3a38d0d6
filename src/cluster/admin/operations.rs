//! The administrative operations that wait for other nodes, as futures. `Cluster` blocks on them, and the handlers of
//! clients' requests await them.

use std::num::NonZeroU64;
use std::sync::Arc;

use super::description::DataLoss;
use super::reassignment::ReassignmentPlan;
use crate::clock::MonotonicTime;
use crate::cluster::membership::ClusterMember;
use crate::controller::client::Membership as _;
use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::{self, Command, Reply, Targets};
use crate::types::NodeId;

/// Operations that share one deadline. `Cluster` documents their effects and errors.
pub(crate) struct ClusterOperations {
    member: Arc<ClusterMember>,
    deadline: MonotonicTime,
}

impl ClusterOperations {
    pub(crate) const fn new(member: Arc<ClusterMember>, deadline: MonotonicTime) -> Self {
        Self { member, deadline }
    }

    pub(crate) async fn add_voter(&self, node: NodeId) -> Result<()> {
        self.member.add_voter(node, self.deadline).await
    }

    pub(crate) async fn remove_voter(&self, node: NodeId) -> Result<()> {
        self.member.remove_voter(node, self.deadline).await
    }

    pub(crate) async fn acknowledge_data_loss(&self, loss: &DataLoss) -> Result<()> {
        let partition = PartitionId::new(loss.topic_id, loss.partition.partition);
        self.member.elections().acknowledge(partition, loss.leader_epoch, self.deadline).await
    }

    pub(crate) async fn elect_preferred_leaders(&self) -> Result<usize> {
        match self.member.execute(Command::ElectPreferredLeaders { partitions: None }, self.deadline).await? {
            Reply::LeadersElected { count } => Ok(count),
            _ => Err(Reply::UNEXPECTED),
        }
    }

    pub(crate) async fn plan_rebalance(&self) -> Result<ReassignmentPlan> {
        let image = self.member.latest_image(self.deadline).await?;
        Ok(ReassignmentPlan::computed(state_machine::plan_rebalance(&image), None))
    }

    pub(crate) async fn plan_replication_factor(&self, topic: &str, replicas: u32) -> Result<ReassignmentPlan> {
        let image = self.member.latest_image(self.deadline).await?;
        Ok(ReassignmentPlan::computed(state_machine::plan_replication_factor(&image, topic, replicas)?, None))
    }

    pub(crate) async fn plan_drain(&self, node: NodeId) -> Result<ReassignmentPlan> {
        let image = self.member.latest_image(self.deadline).await?;
        Ok(ReassignmentPlan::computed(state_machine::plan_drain(&image, node)?, Some(node)))
    }

    pub(crate) async fn reassign(&self, plan: &ReassignmentPlan) -> Result<()> {
        if plan.throttle == Some(0) {
            return Err(Error::InvalidConfig { setting: "throttle", reason: "must not be zero".to_owned() });
        }
        let throttle = plan.throttle.and_then(NonZeroU64::new);
        self.start_moves(plan.targets.clone(), throttle).await?;
        let Some(drained) = plan.drained_node else { return Ok(()) };
        self.execute(Command::CordonNode { node: drained, is_cordoned: true }).await?;
        // The node may have received replicas since the plan was computed.
        let remaining = self.plan_drain(drained).await?;
        self.start_moves(remaining.targets, throttle).await
    }

    async fn start_moves(&self, targets: Targets, throttle: Option<NonZeroU64>) -> Result<()> {
        let targets = targets.into_iter().map(|(name, target)| (name, Some(target))).collect();
        self.execute(Command::AlterReassignments { targets, throttle }).await
    }

    /// Runs a command on the controller, and waits until this node has applied it.
    pub(crate) async fn execute(&self, command: Command) -> Result<()> {
        self.member.execute(command, self.deadline).await?;
        Ok(())
    }
}
