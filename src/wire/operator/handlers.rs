//! Handles the requests that administer the cluster. [`respond`] authorizes each one before its handler runs, and
//! records it in the audit log unless it only reads.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::messages::{
    AcknowledgeCorruption, AcknowledgeDataLoss, AttachStore, CancelReassignments, ClusterRequest, Done,
    ElectPreferredLeaders, ElectUncleanLeader, GetReplicaStatus, GetStatus, ListReassignments, LostOffsets,
    NodeAddress, PartitionEntry, Plan, PlanDrain, PlanRebalance, PlanReplicationFactor, Reassign, Response,
    SetCordoned, SetVoter, Status, UnregisterNode, VerifyReplica,
};
use super::status::ReplicaStatus;
use crate::cluster::admin::description::{self, DataLoss};
use crate::cluster::admin::operations::ClusterOperations;
use crate::cluster::admin::reassignment::{self, ReassignmentPlan, ReassignmentProgress};
use crate::cluster::membership::ClusterMember;
use crate::error::Result;
use crate::ids::PartitionId;
use crate::metadata::state_machine::Command;
use crate::partition::Partition;
use crate::types::{NodeId, Offset, TopicPartition};
use crate::wire::context::RequestContext;
use crate::wire::context::audit::{Scope, audited};
use crate::wire::security::{Operation, Resource};
use crate::wire::{admin, codes};

pub(in crate::wire) trait Handle: ClusterRequest + fmt::Debug {
    /// Returns the partition that the request's audit event names.
    fn partition(&self) -> Option<&TopicPartition> {
        None
    }

    fn handle(self, context: &RequestContext) -> impl Future<Output = Result<Self::Value>> + Send;
}

pub(in crate::wire) async fn respond<R: Handle>(context: RequestContext, request: R) -> Response<R::Value> {
    let result = if context.authorize(R::OPERATION, Resource::Cluster).is_err() {
        let message = format!("user {} lacks the permission {:?} on the cluster", context.principal(), R::OPERATION);
        Err(codes::with_message(&codes::CLUSTER_AUTHORIZATION_FAILED, message))
    } else if R::OPERATION == Operation::Describe {
        request.handle(&context).await
    } else {
        let partition = request.partition().cloned();
        let scope = partition.as_ref().map_or(Scope::Cluster, |name| Scope::Partition(&name.topic, name.partition));
        audited(&context, scope, format!("{request:?}"), request.handle(&context)).await
    };
    Response::new(result)
}

impl Handle for GetStatus {
    async fn handle(self, context: &RequestContext) -> Result<Status> {
        admin::sync_metadata(context).await;
        let node = context.node();
        let cluster = ClusterMember::of(node.controller()).map(|member| description::describe(node, &member));
        let mut addresses = Vec::new();
        for other in node.metadata().image().nodes() {
            if let Some((host, port)) = other.registration.client_address.clone() {
                addresses.push(NodeAddress { node: other.registration.id, host, port });
            }
        }
        let mut partitions = Vec::new();
        let mut corrupt_replicas = Vec::new();
        for topic in node.local_topics().snapshot().values() {
            for (index, route) in (0..).zip(&topic.routes) {
                partitions.push(PartitionEntry { partition: (&*topic.name, index).into(), state: route.state.clone() });
                let Some(replica) = &route.replica else { continue };
                let status = replica_status(replica.partition());
                if status.has_loss || status.is_repairing {
                    corrupt_replicas.push((&*topic.name, index).into());
                }
            }
        }
        let store_problems = match node.uploads() {
            Some(uploads) => uploads.problems().await.iter().map(ToString::to_string).collect(),
            None => Vec::new(),
        };
        Ok(Status { node: node.env().node_id(), cluster, addresses, partitions, corrupt_replicas, store_problems })
    }
}

impl Handle for PlanRebalance {
    async fn handle(self, context: &RequestContext) -> Result<Plan> {
        let plan = operations(context)?.plan_rebalance().await?;
        validate(context, &plan)
    }
}

impl Handle for PlanDrain {
    async fn handle(self, context: &RequestContext) -> Result<Plan> {
        let plan = operations(context)?.plan_drain(self.node).await?;
        validate(context, &plan)
    }
}

impl Handle for PlanReplicationFactor {
    async fn handle(self, context: &RequestContext) -> Result<Plan> {
        let plan = operations(context)?.plan_replication_factor(&self.topic, self.replicas).await?;
        validate(context, &plan)
    }
}

impl Handle for Reassign {
    async fn handle(self, context: &RequestContext) -> Result<Done> {
        operations(context)?.reassign(&self.plan.into_reassignment_plan()).await?;
        Ok(Done {})
    }
}

impl Handle for ListReassignments {
    async fn handle(self, context: &RequestContext) -> Result<Vec<ReassignmentProgress>> {
        Ok(reassignment::list(context.node()).await)
    }
}

impl Handle for CancelReassignments {
    async fn handle(self, context: &RequestContext) -> Result<Done> {
        // A target of `None` cancels the partition's reassignment.
        let targets = self.partitions.into_iter().map(|partition| (partition, None)).collect();
        operations(context)?.execute(Command::AlterReassignments { targets, throttle: None }).await?;
        Ok(Done {})
    }
}

impl Handle for ElectPreferredLeaders {
    async fn handle(self, context: &RequestContext) -> Result<usize> {
        operations(context)?.elect_preferred_leaders().await
    }
}

impl Handle for SetVoter {
    async fn handle(self, context: &RequestContext) -> Result<Done> {
        if self.is_voter {
            operations(context)?.add_voter(self.node).await?;
        } else {
            operations(context)?.remove_voter(self.node).await?;
        }
        Ok(Done {})
    }
}

impl Handle for SetCordoned {
    async fn handle(self, context: &RequestContext) -> Result<Done> {
        operations(context)?.execute(Command::CordonNode { node: self.node, is_cordoned: self.is_cordoned }).await?;
        Ok(Done {})
    }
}

impl Handle for UnregisterNode {
    async fn handle(self, context: &RequestContext) -> Result<Done> {
        operations(context)?.execute(Command::UnregisterNode { node: self.node }).await?;
        Ok(Done {})
    }
}

impl Handle for ElectUncleanLeader {
    fn partition(&self) -> Option<&TopicPartition> {
        Some(&self.partition)
    }

    async fn handle(self, context: &RequestContext) -> Result<Option<DataLoss>> {
        let member = member(context)?;
        admin::sync_metadata(context).await;
        let index = self.partition.partition;
        let topic = context.node().local_topics().get(&self.partition.topic)?;
        // Fail if the partition does not exist.
        topic.route(index)?;
        let was_elected = member.elections().elect(PartitionId::new(topic.id, index), context.deadline()).await?;
        if !was_elected {
            return Ok(None);
        }
        let image = context.node().metadata().image();
        Ok(image.topic_by_id(topic.id).and_then(|topic| DataLoss::find(topic, index)))
    }
}

impl Handle for AcknowledgeDataLoss {
    fn partition(&self) -> Option<&TopicPartition> {
        Some(&self.loss.partition)
    }

    async fn handle(self, context: &RequestContext) -> Result<Done> {
        operations(context)?.acknowledge_data_loss(&self.loss).await?;
        Ok(Done {})
    }
}

impl Handle for GetReplicaStatus {
    async fn handle(self, context: &RequestContext) -> Result<ReplicaStatus> {
        let partition = local_replica(context, self.node, &self.partition).await?;
        Ok(replica_status(&partition))
    }
}

impl Handle for VerifyReplica {
    fn partition(&self) -> Option<&TopicPartition> {
        Some(&self.partition)
    }

    async fn handle(self, context: &RequestContext) -> Result<Vec<Range<Offset>>> {
        let partition = local_replica(context, self.node, &self.partition).await?;
        let ranges = partition.verify()?;
        Ok(ranges.into_iter().map(|range| range.offsets).collect())
    }
}

impl Handle for AcknowledgeCorruption {
    fn partition(&self) -> Option<&TopicPartition> {
        Some(&self.partition)
    }

    async fn handle(self, context: &RequestContext) -> Result<Done> {
        let partition = local_replica(context, self.node, &self.partition).await?;
        partition.acknowledge_corruption()?;
        Ok(Done {})
    }
}

impl Handle for AttachStore {
    #[cfg(feature = "tiering")]
    async fn handle(self, context: &RequestContext) -> Result<Vec<LostOffsets>> {
        use crate::tiering::AttachMode;

        check_node(context, self.node)?;
        let mode = if self.is_dry_run { AttachMode::DryRun } else { AttachMode::Write };
        let report = crate::log::tiering::require_store(context.node(), "attach the store")?.attach(mode).await?;
        Ok(report.lost_offsets.into_iter().map(|(partition, offsets)| LostOffsets { partition, offsets }).collect())
    }

    #[cfg(not(feature = "tiering"))]
    async fn handle(self, _context: &RequestContext) -> Result<Vec<LostOffsets>> {
        Err(codes::with_message(&codes::INVALID_REQUEST, "the server was built without tiered storage"))
    }
}

fn replica_status(partition: &Partition) -> ReplicaStatus {
    if partition.is_replicated() {
        let progress = partition.corruption().repair_progress();
        let has_loss = !progress.lost_offsets.is_empty();
        return ReplicaStatus { is_repairing: progress.is_repairing, has_loss, lost_offsets: progress.lost_offsets };
    }
    let report = partition.recovery();
    let mut lost_offsets: Vec<_> = report.corrupt_ranges.iter().map(|range| range.offsets.clone()).collect();
    lost_offsets.extend(report.lost_offsets.clone());
    ReplicaStatus { is_repairing: false, has_loss: !report.is_intact(), lost_offsets }
}

fn member(context: &RequestContext) -> Result<Arc<ClusterMember>> {
    ClusterMember::of(context.node().controller()).ok_or_else(|| {
        codes::with_message(&codes::INVALID_REQUEST, "the server is standalone, not a node of a cluster")
    })
}

fn operations(context: &RequestContext) -> Result<ClusterOperations> {
    Ok(ClusterOperations::new(member(context)?, context.deadline()))
}

/// Fails if the controller would reject `plan`, so that an operator is not shown a plan that cannot start.
fn validate(context: &RequestContext, plan: &ReassignmentPlan) -> Result<Plan> {
    let targets = plan.targets().map(|(partition, replicas)| (partition.clone(), Some(replicas.to_vec()))).collect();
    admin::validate(context, Command::AlterReassignments { targets, throttle: None })?;
    Ok(Plan::new(plan))
}

/// Fails if the request is for another node, as can happen behind a load balancer.
fn check_node(context: &RequestContext, node: NodeId) -> Result<()> {
    let local = context.node().env().node_id();
    if node == local {
        return Ok(());
    }
    let message = format!("the request is for node {node}, but has reached node {local}");
    Err(codes::with_message(&codes::NOT_LEADER_OR_FOLLOWER, message))
}

/// Returns this node's replica of a partition. If it finds none, catches up with the controller, and looks again.
async fn local_replica(context: &RequestContext, node: NodeId, name: &TopicPartition) -> Result<Partition> {
    let reject = |message: String| codes::with_message(&codes::NOT_LEADER_OR_FOLLOWER, message);
    check_node(context, node)?;
    let find = || {
        let topic = context.node().local_topics().get(&name.topic)?;
        match &topic.route(name.partition)?.replica {
            Some(replica) => Ok(replica.partition().clone()),
            None => Err(reject(format!("node {node} has no open replica of {name}"))),
        }
    };
    if let Ok(partition) = find() {
        return Ok(partition);
    }
    admin::sync_metadata(context).await;
    find()
}
