//! Makes one attempt at a request to a group coordinator on another node.

use crate::clock::MonotonicTime;
use crate::cluster::rpc::group_messages::{self as messages, only_group};
use crate::cluster::rpc::router::Router;
use crate::error::{Error, Result};
use crate::group::coordinator::GroupRequest;
use crate::group::state_machine::{Command, GroupList, Reply, Restart, check_offsets};
use crate::protocol::{
    ConsumerGroupDescribeRequest, DeleteGroupsRequest, ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest,
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic, OffsetFetchRequest, OffsetFetchRequestGroup,
    ReleaseMembersRequest, RequestedPartitions, TxnOffsetCommitRequest, group_by_topic,
};
use crate::types::{NodeId, Offset, TopicPartition};

pub(super) async fn call(router: &Router, to: NodeId, request: GroupRequest, deadline: MonotonicTime) -> Result<Reply> {
    // Validate before sending, because an offset that is out of range would be encoded as a negative one. Start offsets
    // are known to be in range, and may exceed the size of a commit.
    let creates_group = matches!(request.command, Command::CreateGroup { .. });
    let keeps_existing = matches!(request.command, Command::InitializeOffsets { .. });
    let moves_members = matches!(request.command, Command::ResetRunningGroup { .. });
    let is_reset = moves_members || matches!(request.command, Command::ResetOffsets { .. });
    if !creates_group && !keeps_existing {
        check_offsets(request.group(), request.new_offsets())?;
    }
    let GroupRequest { command, topic_ids, transactional_id, coordinator_epoch, .. } = request;
    match command {
        Command::Heartbeat(heartbeat) => {
            let sequence = heartbeat.report.sequence;
            let response = router.call(to, &messages::encode_heartbeat(*heartbeat), deadline).await?;
            Ok(messages::decode_heartbeat_reply(sequence, response))
        }
        Command::FetchOffsets { group: group_id, partitions, require_stable } => {
            let topics = partitions.map(offset_fetch_topics);
            let groups = vec![OffsetFetchRequestGroup { group_id, topics, ..OffsetFetchRequestGroup::default() }];
            let request = OffsetFetchRequest { groups, require_stable, ..OffsetFetchRequest::default() };
            let response = router.call(to, &request, deadline).await?;
            let group = only_group(response.groups)?;
            Ok(Reply::Offsets(messages::decode_committed_offsets(group.topics)?))
        }
        Command::Describe { group } => {
            let request = ConsumerGroupDescribeRequest { group_ids: vec![group], include_authorized_operations: false };
            let response = router.call(to, &request, deadline).await?;
            let group = only_group(response.groups)?;
            Ok(Reply::Description(Box::new(messages::decode_description(group)?)))
        }
        Command::CommitOffsets { group: group_id, member, offsets, producer } => {
            let topics = messages::encode_new_offsets(offsets, topic_ids);
            let (epoch, member_id, group_instance_id) = match member {
                Some(member) => (Some(member.epoch.0), member.member_id, member.instance_id),
                None => (None, String::new(), None),
            };
            if let Some(producer) = producer {
                let request = TxnOffsetCommitRequest {
                    transactional_id: transactional_id.unwrap_or_default(),
                    group_id,
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    generation_id_or_member_epoch: epoch,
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
            Ok(Reply::Done)
        }
        Command::CreateGroup { group: group_id, offsets }
        | Command::InitializeOffsets { group: group_id, offsets }
        | Command::ResetOffsets { group: group_id, offsets }
        | Command::ResetRunningGroup { group: group_id, offsets } => {
            let topics = messages::encode_new_offsets(offsets, topic_ids);
            let request = OffsetCommitRequest {
                group_id,
                topics,
                coordinator_epoch,
                is_reset,
                creates_group,
                keeps_existing,
                moves_members,
                ..OffsetCommitRequest::default()
            };
            router.call(to, &request, deadline).await?;
            Ok(Reply::Done)
        }
        Command::DeleteOffsets { group: group_id, partitions } => {
            let topics = offset_delete_topics(partitions);
            router.call(to, &OffsetDeleteRequest { group_id, topics }, deadline).await?;
            Ok(Reply::Done)
        }
        Command::DeleteGroup { group } => {
            router.call(to, &DeleteGroupsRequest { groups_names: vec![group], coordinator_epoch }, deadline).await?;
            Ok(Reply::Done)
        }
        _ => Err(Error::Internal { reason: "the command is not a client request" }),
    }
}

/// Runs [`Command::ListSince`] in one partition of the offsets topic.
pub(super) async fn list(
    router: &Router,
    to: NodeId,
    partition: u32,
    since: Offset,
    deadline: MonotonicTime,
) -> Result<GroupList> {
    let request = ListGroupsRequest { partition, since, ..ListGroupsRequest::default() };
    messages::decode_group_list(router.call(to, &request, deadline).await?)
}

/// Tells the coordinator of one partition of the offsets topic that this node has restarted.
pub(super) async fn release_members(
    router: &Router,
    to: NodeId,
    partition: u32,
    restart: &Restart,
    deadline: MonotonicTime,
) -> Result<()> {
    let Restart { process, clean_epoch } = restart.clone();
    router.call(to, &ReleaseMembersRequest { partition, process: process.into(), clean_epoch }, deadline).await?;
    Ok(())
}

fn offset_fetch_topics(partitions: Vec<TopicPartition>) -> Vec<RequestedPartitions> {
    let mut topics = Vec::new();
    for (name, partition_indexes) in indexes_by_topic(partitions) {
        topics.push(RequestedPartitions { name, partition_indexes });
    }
    topics
}

fn offset_delete_topics(partitions: Vec<TopicPartition>) -> Vec<OffsetDeleteRequestTopic> {
    let mut topics = Vec::new();
    for (name, indexes) in indexes_by_topic(partitions) {
        let partitions = indexes.into_iter().map(|partition_index| OffsetDeleteRequestPartition { partition_index });
        topics.push(OffsetDeleteRequestTopic { name, partitions: partitions.collect() });
    }
    topics
}

fn indexes_by_topic(partitions: Vec<TopicPartition>) -> impl Iterator<Item = (String, Vec<u32>)> {
    group_by_topic(partitions.into_iter().map(|name| (name.topic, name.partition)))
}
