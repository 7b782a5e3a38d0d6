//! Makes one attempt at a request to a group coordinator on another node.

use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::{Command, GroupSummary, Reply, check_offsets};
use crate::node::group_coordinator::GroupRequest;
use crate::node::group_messages::{self as messages, only_group};
use crate::node::router::Router;
use crate::protocol::{
    ConsumerGroupDescribeRequest, DeleteGroupsRequest, ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest,
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic, OffsetFetchRequest, OffsetFetchRequestGroup,
    OffsetFetchRequestTopic, TxnOffsetCommitRequest, group_by_topic,
};
use crate::types::{NodeId, TopicPartition};

pub(super) async fn call(router: &Router, to: NodeId, request: GroupRequest, deadline: MonotonicTime) -> Result<Reply> {
    // Validate before sending, because an offset that is out of range would be encoded as a negative one.
    check_offsets(request.group(), request.new_offsets())?;
    let GroupRequest { command, topic_ids, transactional_id, coordinator_epoch, .. } = request;
    match command {
        Command::Heartbeat(heartbeat) => {
            let sequence = heartbeat.report.sequence;
            let response = router.call(to, &messages::encode_heartbeat(*heartbeat), deadline).await?;
            return Ok(messages::decode_heartbeat_reply(sequence, response));
        }
        Command::FetchOffsets { group: group_id, partitions, require_stable } => {
            let topic = |(name, partition_indexes)| OffsetFetchRequestTopic { name, partition_indexes };
            let topics = partitions.map(|partitions| indexes_by_topic(partitions).map(topic).collect());
            let groups = vec![OffsetFetchRequestGroup { group_id, topics, ..OffsetFetchRequestGroup::default() }];
            let response = router
                .call(to, &OffsetFetchRequest { groups, require_stable, ..OffsetFetchRequest::default() }, deadline)
                .await?;
            return messages::decode_committed_offsets(only_group(response.groups)?.topics).map(Reply::Offsets);
        }
        Command::Describe { group } => {
            let request = ConsumerGroupDescribeRequest { group_ids: vec![group], include_authorized_operations: false };
            let group = only_group(router.call(to, &request, deadline).await?.groups)?;
            return Ok(Reply::Description(Box::new(messages::decode_description(group)?)));
        }
        Command::CommitOffsets { group: group_id, member, offsets, producer } => {
            let topics = messages::encode_new_offsets(offsets, topic_ids);
            let member = member.map(|member| (Some(member.epoch.0), member.member_id, member.instance_id));
            let (epoch, member_id, group_instance_id) = member.unwrap_or_default();
            if let Some(producer) = producer {
                let request = TxnOffsetCommitRequest {
                    transactional_id: transactional_id.unwrap_or_default(),
                    group_id,
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    generation_id: epoch,
                    member_id,
                    group_instance_id,
                    topics: topics.into_iter().map(Into::into).collect(),
                    coordinator_epoch,
                };
                router.call(to, &request, deadline).await?;
            } else {
                let request = OffsetCommitRequest {
                    group_id,
                    generation_id_or_member_epoch: epoch,
                    member_id,
                    group_instance_id,
                    topics,
                    coordinator_epoch,
                    ..OffsetCommitRequest::default()
                };
                router.call(to, &request, deadline).await?;
            }
        }
        Command::ResetOffsets { group: group_id, offsets } => {
            let topics = messages::encode_new_offsets(offsets, topic_ids);
            let request = OffsetCommitRequest {
                group_id,
                topics,
                coordinator_epoch,
                is_reset: true,
                ..OffsetCommitRequest::default()
            };
            router.call(to, &request, deadline).await?;
        }
        Command::DeleteOffsets { group: group_id, partitions } => {
            let topic = |(name, indexes): (String, Vec<u32>)| {
                let partitions =
                    indexes.into_iter().map(|partition_index| OffsetDeleteRequestPartition { partition_index });
                OffsetDeleteRequestTopic { name, partitions: partitions.collect() }
            };
            let topics = indexes_by_topic(partitions).map(topic).collect();
            router.call(to, &OffsetDeleteRequest { group_id, topics }, deadline).await?;
        }
        Command::DeleteGroup { group } => {
            router.call(to, &DeleteGroupsRequest { groups_names: vec![group], coordinator_epoch }, deadline).await?;
        }
        _ => return Err(Error::Internal("the command is not a client request")),
    }
    Ok(Reply::Done)
}

/// Lists the groups in one partition of the offsets topic.
pub(super) async fn list(
    router: &Router,
    to: NodeId,
    partition: u32,
    deadline: MonotonicTime,
) -> Result<Vec<GroupSummary>> {
    let response = router.call(to, &ListGroupsRequest { partition, ..ListGroupsRequest::default() }, deadline).await?;
    response.groups.into_iter().map(messages::decode_summary).collect()
}

fn indexes_by_topic(partitions: Vec<TopicPartition>) -> impl Iterator<Item = (String, Vec<u32>)> {
    group_by_topic(partitions.into_iter().map(|name| (name.topic, name.partition)))
}
