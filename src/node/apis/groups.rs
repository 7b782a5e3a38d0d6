//! Handles the requests for the group coordinator.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::error::Result;
use crate::group::{Command, Epoch, MemberIdentity};
use crate::node::group_coordinator::{GroupCoordinator, GroupRequest};
use crate::node::group_messages::{self as messages, only_group};
use crate::node::router::Router;
use crate::protocol::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, DeleteGroupsRequest, DeleteGroupsResponse, ListGroupsRequest, ListGroupsResponse,
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse, OffsetFetchResponseGroup, Request, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use crate::state_machine::ProducerIdentity;
use crate::types::{TopicPartition, check_topic_name};

type Coordinator = Arc<GroupCoordinator>;

pub(crate) fn register(router: &Router, groups: &Coordinator) {
    add(router, groups, heartbeat);
    add(router, groups, commit_offsets);
    add(router, groups, commit_txn_offsets);
    add(router, groups, fetch_offsets);
    add(router, groups, delete_offsets);
    add(router, groups, describe);
    add(router, groups, list);
    add(router, groups, delete);
}

fn add<R: Request + 'static, F>(router: &Router, groups: &Coordinator, handler: fn(Coordinator, R) -> F)
where
    F: Future<Output = Result<R::Response>> + Send + 'static,
{
    let groups = Arc::clone(groups);
    router.register(move |_, request| handler(Arc::clone(&groups), request));
}

async fn heartbeat(
    groups: Coordinator,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse> {
    groups.handle(messages::decode_heartbeat(request)?.into()).await.map(messages::encode_heartbeat_reply)
}

async fn commit_offsets(groups: Coordinator, request: OffsetCommitRequest) -> Result<OffsetCommitResponse> {
    let (offsets, topic_ids) = messages::decode_new_offsets(request.topics)?;
    let command = if request.is_reset {
        Command::ResetOffsets { group: request.group_id, offsets }
    } else {
        let member = member(request.generation_id_or_member_epoch, request.member_id, request.group_instance_id);
        Command::CommitOffsets { group: request.group_id, member, offsets, producer: None }
    };
    groups.handle(GroupRequest { topic_ids, coordinator_epoch: request.coordinator_epoch, ..command.into() }).await?;
    Ok(OffsetCommitResponse::default())
}

async fn commit_txn_offsets(groups: Coordinator, request: TxnOffsetCommitRequest) -> Result<TxnOffsetCommitResponse> {
    let (offsets, topic_ids) = messages::decode_new_offsets(request.topics)?;
    let member = member(request.generation_id, request.member_id, request.group_instance_id);
    let producer = Some(ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch });
    let command = Command::CommitOffsets { group: request.group_id, member, offsets, producer };
    let (transactional_id, coordinator_epoch) = (Some(request.transactional_id), request.coordinator_epoch);
    groups.handle(GroupRequest { command, topic_ids, transactional_id, coordinator_epoch }).await?;
    Ok(TxnOffsetCommitResponse::default())
}

async fn fetch_offsets(groups: Coordinator, request: OffsetFetchRequest) -> Result<OffsetFetchResponse> {
    let group = only_group(request.groups)?;
    let partitions =
        group.topics.map(|topics| partitions(topics.into_iter().map(|topic| (topic.name, topic.partition_indexes))));
    let fetch =
        Command::FetchOffsets { group: group.group_id.clone(), partitions, require_stable: request.require_stable };
    let topics = messages::encode_committed_offsets(groups.handle(fetch.into()).await?.into_offsets()?);
    let group = OffsetFetchResponseGroup { group_id: group.group_id, topics, error: None };
    Ok(OffsetFetchResponse { groups: vec![group], ..OffsetFetchResponse::default() })
}

async fn delete_offsets(groups: Coordinator, request: OffsetDeleteRequest) -> Result<OffsetDeleteResponse> {
    let topics = request.topics.into_iter();
    let partitions = partitions(
        topics.map(|topic| (topic.name, topic.partitions.iter().map(|entry| entry.partition_index).collect())),
    );
    groups.handle(Command::DeleteOffsets { group: request.group_id, partitions }.into()).await?;
    Ok(OffsetDeleteResponse::default())
}

async fn describe(groups: Coordinator, request: ConsumerGroupDescribeRequest) -> Result<ConsumerGroupDescribeResponse> {
    let describe = Command::Describe { group: only_group(request.group_ids)? };
    let group = messages::encode_description(groups.handle(describe.into()).await?.into_description()?);
    Ok(ConsumerGroupDescribeResponse { groups: vec![group], ..ConsumerGroupDescribeResponse::default() })
}

async fn list(groups: Coordinator, request: ListGroupsRequest) -> Result<ListGroupsResponse> {
    let groups = groups.list(request.partition).await?.into_iter().map(messages::encode_summary).collect();
    Ok(ListGroupsResponse { groups, ..ListGroupsResponse::default() })
}

async fn delete(groups: Coordinator, request: DeleteGroupsRequest) -> Result<DeleteGroupsResponse> {
    let delete = Command::DeleteGroup { group: only_group(request.groups_names)? };
    groups.handle(GroupRequest { coordinator_epoch: request.coordinator_epoch, ..delete.into() }).await?;
    Ok(DeleteGroupsResponse::default())
}

fn member(epoch: Option<u32>, member_id: String, instance_id: Option<String>) -> Option<MemberIdentity> {
    Some(MemberIdentity { member_id, instance_id, epoch: Epoch(epoch?) })
}

/// Returns the distinct partitions that can have offsets. Duplicates and long names would multiply the memory used.
fn partitions(topics: impl Iterator<Item = (String, Vec<u32>)>) -> Vec<TopicPartition> {
    let mut partitions = BTreeSet::new();
    for (name, indexes) in topics.filter(|(name, _)| check_topic_name(name).is_ok()) {
        partitions.extend(indexes.into_iter().map(|index| TopicPartition::from((&*name, index))));
    }
    partitions.into_iter().collect()
}
