//! Handles `AlterPartitionReassignments` and `ListPartitionReassignments` (KIP-455).

use super::{PartitionFilter, latest_image};
use crate::error::Result;
use crate::metadata::state_machine::{Command, MetadataImage};
use crate::protocol::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse, OngoingPartitionReassignment, OngoingTopicReassignment, ReassignablePartition,
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use crate::types::TopicPartition;
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};
use crate::wire::{admin, codes};

pub(in crate::wire) async fn alter(
    context: RequestContext,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let context = context.with_timeout(request.timeout);
    let altered = alter_all(&context, &request).await;
    let (error, error_message) = codes::fields(&altered);
    let responses = altered.unwrap_or_default();
    let allow_replication_factor_change = request.allow_replication_factor_change;
    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        error,
        error_message,
        responses,
        ..Default::default()
    }
}

/// Sends one command for each partition, because each succeeds or fails by itself, as in Kafka.
async fn alter_all(
    context: &RequestContext,
    request: &AlterPartitionReassignmentsRequest,
) -> Result<Vec<ReassignableTopicResponse>> {
    context.authorize(Operation::Alter, Resource::Cluster)?;
    let image = latest_image(context).await?;
    let topics = &request.topics;
    let mut entries = Vec::new();
    for topic in topics {
        entries.extend(topic.partitions.iter().map(|partition| (&topic.name, partition)));
    }
    let results = admin::concurrently(context, &entries, |(topic, partition)| async {
        let altered = alter_partition(context, &image, topic, partition, request.allow_replication_factor_change).await;
        let (error, error_message) = codes::fields(&altered);
        ReassignablePartitionResponse { partition_index: partition.partition_index, error, error_message }
    });
    let mut results = results.await.into_iter();
    let mut responses = Vec::with_capacity(topics.len());
    for topic in topics {
        let partitions = results.by_ref().take(topic.partitions.len()).collect();
        responses.push(ReassignableTopicResponse { name: topic.name.clone(), partitions });
    }
    Ok(responses)
}

async fn alter_partition(
    context: &RequestContext,
    image: &MetadataImage,
    name: &str,
    wanted: &ReassignablePartition,
    allows_factor_change: bool,
) -> Result<()> {
    let index = wanted.partition_index;
    let topic = image.topic(name).ok_or(codes::UNKNOWN_TOPIC_OR_PARTITION)?;
    if index >= topic.config.partitions {
        return Err(codes::UNKNOWN_TOPIC_OR_PARTITION);
    }
    let is_moving = topic.partitions.get(index as usize).is_some_and(|partition| partition.reassignment.is_some());
    if wanted.replicas.is_none() && !is_moving {
        return Err(codes::NO_REASSIGNMENT_IN_PROGRESS);
    }
    let env = context.node().env();
    if env.cluster().is_none() {
        if wanted.replicas.as_deref() != Some(&[env.node_id()]) {
            return Err(codes::with_message(&codes::INVALID_REPLICA_ASSIGNMENT, "this log has only one node"));
        }
        return Ok(());
    }
    if !allows_factor_change
        && let Some(replicas) = &wanted.replicas
        && let Some(partition) = topic.partitions.get(index as usize)
    {
        let factor = partition.target_replicas().len();
        if replicas.len() != factor {
            let message = format!("the replication factor would change from {factor} to {}", replicas.len());
            return Err(codes::with_message(&codes::INVALID_REPLICATION_FACTOR, message));
        }
    }
    let targets = [(TopicPartition::from((name, index)), wanted.replicas.clone())].into_iter().collect();
    admin::execute(context, name, Command::AlterReassignments { targets, throttle: None }).await
}

pub(in crate::wire) async fn list(
    context: RequestContext,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let context = context.with_timeout(request.timeout);
    let requested = request.topics.map(|topics| topics.into_iter().map(|topic| (topic.name, topic.partition_indexes)));
    let filter = PartitionFilter(requested.map(admin::distinct_partitions));
    let listed = list_matching(&context, &filter).await;
    let (error, error_message) = codes::fields(&listed);
    let topics = listed.unwrap_or_default();
    ListPartitionReassignmentsResponse { error, error_message, topics, ..Default::default() }
}

async fn list_matching(context: &RequestContext, filter: &PartitionFilter) -> Result<Vec<OngoingTopicReassignment>> {
    context.authorize(Operation::Describe, Resource::Cluster)?;
    // With stale metadata, a reassignment that has just started would pass for a complete one.
    let image = latest_image(context).await?;
    let mut topics = Vec::new();
    for topic in image.topics() {
        let mut partitions = Vec::new();
        for (partition_index, partition) in (0..).zip(&topic.partitions) {
            let Some(reassignment) = &partition.reassignment else { continue };
            if !filter.matches(&topic.name, partition_index) {
                continue;
            }
            let mut removing_replicas = partition.state.replicas.clone();
            removing_replicas.retain(|node| !reassignment.target.contains(node));
            partitions.push(OngoingPartitionReassignment {
                partition_index,
                replicas: [reassignment.target.as_slice(), &removing_replicas].concat(),
                adding_replicas: reassignment.added.keys().copied().collect(),
                removing_replicas,
            });
        }
        if !partitions.is_empty() {
            topics.push(OngoingTopicReassignment { name: topic.name.clone(), partitions });
        }
    }
    Ok(topics)
}
