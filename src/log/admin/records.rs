//! Looks up the end of a partition and deletes its oldest records, wherever its leader is.

use std::sync::Arc;

use super::partition_handle::check_records_deletable;
use crate::error::{Error, OtherError, Result};
use crate::log::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::log::node::Node;
use crate::types::{IsolationLevel, Offset, TopicPartition};

/// Implements [`crate::Log::end_offset`].
pub(crate) async fn end_offset(node: Arc<Node>, partition: TopicPartition) -> Result<Offset> {
    let deadline = node.env().api_deadline();
    let topic_id = node.find_topic_async(&partition.topic, Some(partition.partition), deadline).await?.id;
    let queries = [PartitionQuery::new(topic_id, partition.partition, OffsetSpec::Latest)];
    let mut results = node.partitions().list_offsets(&queries, IsolationLevel::ReadUncommitted, deadline).await;
    let result = results.pop().ok_or(Error::Internal { reason: "an offset lookup has no result" })?;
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

fn name_deleted_topic(error: Error, name: String) -> Error {
    match error {
        Error::Other(OtherError::UnknownTopicId { .. }) => Error::UnknownTopic { name },
        other => other,
    }
}
