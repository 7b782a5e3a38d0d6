//! Looks up the end of a partition and deletes its oldest records, wherever its leader is.

use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::error::{Error, OtherError, Result};
use crate::metadata::state_machine::is_internal;
use crate::node::Node;
use crate::node::fetch::position::Position;
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::types::{IsolationLevel, Offset, TopicId, TopicPartition};

/// Implements [`crate::Log::high_watermark`].
pub(crate) async fn high_watermark(node: Arc<Node>, partition: TopicPartition) -> Result<Offset> {
    let deadline = node.env().api_deadline();
    let topic_id = node.find_topic_async(&partition.topic, Some(partition.partition), deadline).await?.id;
    let result = look_up_end(&node, topic_id, partition.partition, IsolationLevel::ReadUncommitted, deadline).await;
    result.map_err(|error| name_deleted_topic(error, partition.topic))
}

/// Implements [`crate::Log::delete_records`].
pub(crate) async fn delete(node: Arc<Node>, partition: TopicPartition, before: Offset) -> Result<Offset> {
    check_records_deletable(&partition.topic)?;
    let deadline = node.env().api_deadline();
    let topic_id = node.find_topic_async(&partition.topic, Some(partition.partition), deadline).await?.id;
    let result =
        node.partitions().delete_records(PartitionQuery::new(topic_id, partition.partition, before), deadline).await;
    result.map_err(|error| name_deleted_topic(error, partition.topic))
}

/// Rejects an internal topic, because the coordinators rebuild their state from its records.
pub(crate) fn check_records_deletable(topic: &str) -> Result<()> {
    if is_internal(topic) {
        let reason = "the records of an internal topic cannot be deleted";
        return Err(Error::ManagedPartition { reason });
    }
    Ok(())
}

/// Returns the offset after the last visible record, from a leader that has confirmed its leadership.
pub(super) async fn look_up_end(
    node: &Node,
    topic_id: TopicId,
    partition: u32,
    isolation: IsolationLevel,
    deadline: MonotonicTime,
) -> Result<Offset> {
    let queries = [PartitionQuery::new(topic_id, partition, OffsetSpec::Latest)];
    let mut results = node.partitions().list_offsets(&queries, isolation, deadline).await;
    results.pop().ok_or(Error::Internal { reason: "an offset lookup has no result" })?
}

/// Returns the id of the topic of `partition`. Fails if `position` is from another topic.
pub(super) async fn find_topic_id(
    node: &Node,
    partition: &TopicPartition,
    position: Position,
    deadline: MonotonicTime,
) -> Result<TopicId> {
    let TopicPartition { topic: name, partition: index } = partition;
    let known_id = node.find_topic_async(name, Some(*index), deadline).await?.id;
    if position.check_topic(name, known_id).is_ok() {
        return Ok(known_id);
    }
    // The position may come from a node with newer metadata.
    node.controller().sync_metadata(deadline).await?;
    let current_id = node.find_known_topic(name, Some(*index))?.id;
    position.check_topic(name, current_id)?;
    Ok(current_id)
}

/// Replaces the error for an unknown topic id, which means that the topic was deleted during the call, with one that
/// has the topic's name.
pub(super) fn name_deleted_topic(error: Error, name: String) -> Error {
    match error {
        Error::Other(OtherError::UnknownTopicId { .. }) => Error::UnknownTopic { name },
        other => other,
    }
}
