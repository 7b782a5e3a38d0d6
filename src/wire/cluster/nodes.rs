//! Handles `DescribeQuorum`, `AddRaftVoter`, `RemoveRaftVoter` and `UnregisterBroker`.

use super::latest_image;
use crate::cluster::admin::operations::ClusterOperations;
use crate::cluster::membership::ClusterMember;
use crate::error::{Error, Result};
use crate::metadata::state_machine::Command;
use crate::protocol::{
    AddRaftVoterRequest, AddRaftVoterResponse, DescribeQuorumPartition, DescribeQuorumRequest, DescribeQuorumResponse,
    DescribedQuorum, DescribedQuorumReplica, DescribedQuorumTopic, QuorumReplica, QuorumState, RemoveRaftVoterRequest,
    RemoveRaftVoterResponse, UnregisterBrokerRequest, UnregisterBrokerResponse,
};
use crate::types::{NodeId, Offset};
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::context::audit::{Scope, audited};
use crate::wire::security::{Operation, Resource};

/// Kafka's name for the metadata log.
const METADATA_TOPIC: &str = "__cluster_metadata";

pub(in crate::wire) async fn describe_quorum(
    context: RequestContext,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let described = describe(&context, &request).await;
    let (error, error_message) = codes::fields(&described);
    let mut response = DescribeQuorumResponse { error, error_message, ..Default::default() };
    if let Ok(quorum) = described {
        response.topics.push(DescribedQuorumTopic { topic_name: METADATA_TOPIC.to_owned(), partitions: vec![quorum] });
    }
    response
}

async fn describe(context: &RequestContext, request: &DescribeQuorumRequest) -> Result<DescribedQuorum> {
    context.authorize(Operation::Describe, Resource::Cluster)?;
    let [topic] = &request.topics[..] else { return Err(codes::UNKNOWN_TOPIC_OR_PARTITION) };
    let is_first_partition = matches!(topic.partitions[..], [DescribeQuorumPartition { partition_index: 0 }]);
    if topic.topic_name != METADATA_TOPIC || !is_first_partition {
        return Err(codes::UNKNOWN_TOPIC_OR_PARTITION);
    }
    let quorum = quorum(context).await?;
    let describe_replica = |replica: &QuorumReplica| DescribedQuorumReplica {
        replica_id: replica.node_id,
        replica_directory_id: replica.directory_id.unwrap_or_default(),
        log_end_offset: replica.end_index,
        ..Default::default()
    };
    Ok(DescribedQuorum {
        leader_id: Some(quorum.controller),
        leader_epoch: quorum.epoch,
        high_watermark: quorum.high_watermark,
        current_voters: quorum.voters.iter().map(describe_replica).collect(),
        observers: quorum.learners.iter().map(describe_replica).collect(),
        ..Default::default()
    })
}

/// Returns the state of the quorum, after contacting the active controller.
async fn quorum(context: &RequestContext) -> Result<QuorumState> {
    let image = latest_image(context).await?;
    if let Some(member) = ClusterMember::of(context.node().controller()) {
        return Ok(member.quorum());
    }
    let node_id = context.node().env().node_id();
    let high_watermark = Offset(image.version());
    let voters = vec![QuorumReplica { node_id, directory_id: None, end_index: Some(high_watermark) }];
    Ok(QuorumState { controller: node_id, high_watermark, voters, ..Default::default() })
}

pub(in crate::wire) async fn add_raft_voter(
    context: RequestContext,
    request: AddRaftVoterRequest,
) -> AddRaftVoterResponse {
    let context = context.with_timeout(request.timeout);
    let (error, error_message) = codes::fields(&add_voter(&context, &request).await);
    AddRaftVoterResponse { error, error_message, ..Default::default() }
}

/// Ignores the request's directory id and listeners, because the controller gets them from the running node.
async fn add_voter(context: &RequestContext, request: &AddRaftVoterRequest) -> Result<()> {
    let operations = authorize_change(context, request.cluster_id.as_deref())?;
    let node = request.voter_id;
    audited(context, Scope::Cluster, format!("add voter {node}"), operations.add_voter(node)).await
}

pub(in crate::wire) async fn remove_raft_voter(
    context: RequestContext,
    request: RemoveRaftVoterRequest,
) -> RemoveRaftVoterResponse {
    let (error, error_message) = codes::fields(&remove_voter(&context, &request).await);
    RemoveRaftVoterResponse { error, error_message, ..Default::default() }
}

async fn remove_voter(context: &RequestContext, request: &RemoveRaftVoterRequest) -> Result<()> {
    let operations = authorize_change(context, request.cluster_id.as_deref())?;
    let quorum = quorum(context).await?;
    let node = request.voter_id;
    let is_named = |member: &QuorumReplica| {
        member.node_id == node && member.directory_id.unwrap_or_default() == request.voter_directory_id
    };
    if !quorum.voters.iter().chain(&quorum.learners).any(is_named) {
        let reason = format!("the quorum has no node {node} with this directory id");
        return Err(codes::with_message(&codes::VOTER_NOT_FOUND, reason));
    }
    audited(context, Scope::Cluster, format!("remove voter {node}"), operations.remove_voter(node)).await
}

pub(in crate::wire) async fn unregister_broker(
    context: RequestContext,
    request: UnregisterBrokerRequest,
) -> UnregisterBrokerResponse {
    let (error, error_message) = codes::fields(&unregister(&context, request.broker_id).await);
    UnregisterBrokerResponse { error, error_message, ..Default::default() }
}

async fn unregister(context: &RequestContext, node: NodeId) -> Result<()> {
    let operations = authorize_change(context, /* cluster id */ None)?;
    if latest_image(context).await?.node(node).is_none() {
        return Err(codes::BROKER_ID_NOT_REGISTERED);
    }
    let removal = operations.execute(Command::UnregisterNode { node });
    match audited(context, Scope::Cluster, format!("unregister node {node}"), removal).await {
        Err(Error::InvalidReassignment { reason }) => Err(Error::invalid_request(reason)),
        result => result,
    }
}

/// Checks that the client may change the cluster's nodes, and that it means this cluster.
fn authorize_change(context: &RequestContext, cluster_id: Option<&str>) -> Result<ClusterOperations> {
    context.authorize(Operation::Alter, Resource::Cluster)?;
    if cluster_id.is_some_and(|id| id != context.node().cluster_id()) {
        return Err(codes::INCONSISTENT_CLUSTER_ID);
    }
    match ClusterMember::of(context.node().controller()) {
        Some(member) => Ok(ClusterOperations::new(member, context.deadline())),
        None => Err(Error::invalid_request("this log is not part of a cluster")),
    }
}
