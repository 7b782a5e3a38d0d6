//! Handles the requests for the group coordinator.

use std::sync::Arc;

use crate::cluster::rpc::group_messages::{self as messages, only_group};
use crate::cluster::rpc::router::Router;
use crate::error::Result;
use crate::group::coordinator::{GroupCoordinator, GroupRequest};
use crate::group::state_machine::{Command, Epoch, MemberIdentity, Restart};
use crate::protocol::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, DeleteGroupsRequest, DeleteGroupsResponse, ListGroupsRequest, ListGroupsResponse,
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse, OffsetFetchResponseGroup, ReleaseMembersRequest, ReleaseMembersResponse, Request,
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use crate::state_machine::ProducerIdentity;
use crate::types::{TopicPartition, check_topic_name};
use crate::util::collections::SortedSet;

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
    add(router, groups, release_members);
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
    let heartbeat = messages::decode_heartbeat(request)?;
    let reply = groups.handle(heartbeat.into()).await?;
    Ok(messages::encode_heartbeat_reply(reply))
}

async fn commit_offsets(groups: Coordinator, request: OffsetCommitRequest) -> Result<OffsetCommitResponse> {
    let (offsets, topic_ids) = messages::decode_new_offsets(request.topics)?;
    let command = if request.moves_members {
        Command::ResetRunningGroup { group: request.group_id, offsets }
    } else if request.is_reset {
        Command::ResetOffsets { group: request.group_id, offsets }
    } else if request.creates_group {
        Command::CreateGroup { group: request.group_id, offsets }
    } else if request.keeps_existing {
        Command::InitializeOffsets { group: request.group_id, offsets }
    } else {
        let member = member(request.generation_id_or_member_epoch, request.member_id, request.group_instance_id);
        Command::CommitOffsets { group: request.group_id, member, offsets, producer: None }
    };
    groups.handle(GroupRequest { topic_ids, coordinator_epoch: request.coordinator_epoch, ..command.into() }).await?;
    Ok(OffsetCommitResponse::default())
}

async fn commit_txn_offsets(groups: Coordinator, request: TxnOffsetCommitRequest) -> Result<TxnOffsetCommitResponse> {
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        topics.push(topic.into());
    }
    let (offsets, topic_ids) = messages::decode_new_offsets(topics)?;
    let member = member(request.generation_id_or_member_epoch, request.member_id, request.group_instance_id);
    let producer = Some(ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch });
    let command = Command::CommitOffsets { group: request.group_id, member, offsets, producer };
    let transactional_id = Some(request.transactional_id);
    let coordinator_epoch = request.coordinator_epoch;
    groups.handle(GroupRequest { topic_ids, transactional_id, coordinator_epoch, ..command.into() }).await?;
    Ok(TxnOffsetCommitResponse::default())
}

async fn fetch_offsets(groups: Coordinator, request: OffsetFetchRequest) -> Result<OffsetFetchResponse> {
    let group = only_group(request.groups)?;
    let partitions =
        group.topics.map(|topics| partitions(topics.into_iter().map(|topic| (topic.name, topic.partition_indexes))));
    let fetch =
        Command::FetchOffsets { group: group.group_id.clone(), partitions, require_stable: request.require_stable };
    let reply = groups.handle(fetch.into()).await?;
    let topics = messages::encode_committed_offsets(reply.into_offsets()?);
    let group = OffsetFetchResponseGroup { group_id: group.group_id, topics, error: None };
    Ok(OffsetFetchResponse { groups: vec![group], ..OffsetFetchResponse::default() })
}

async fn delete_offsets(groups: Coordinator, request: OffsetDeleteRequest) -> Result<OffsetDeleteResponse> {
    let topics = request.topics.into_iter().map(|topic| {
        let indexes = topic.partitions.iter().map(|entry| entry.partition_index).collect();
        (topic.name, indexes)
    });
    let partitions = partitions(topics);
    groups.handle(Command::DeleteOffsets { group: request.group_id, partitions }.into()).await?;
    Ok(OffsetDeleteResponse::default())
}

async fn describe(groups: Coordinator, request: ConsumerGroupDescribeRequest) -> Result<ConsumerGroupDescribeResponse> {
    let describe = Command::Describe { group: only_group(request.group_ids)? };
    let reply = groups.handle(describe.into()).await?;
    let group = messages::encode_description(reply.into_description()?);
    Ok(ConsumerGroupDescribeResponse { groups: vec![group], ..ConsumerGroupDescribeResponse::default() })
}

async fn list(groups: Coordinator, request: ListGroupsRequest) -> Result<ListGroupsResponse> {
    let list = groups.list(request.partition, request.since).await?;
    Ok(messages::encode_group_list(list))
}

async fn delete(groups: Coordinator, request: DeleteGroupsRequest) -> Result<DeleteGroupsResponse> {
    let delete = Command::DeleteGroup { group: only_group(request.groups_names)? };
    groups.handle(GroupRequest { coordinator_epoch: request.coordinator_epoch, ..delete.into() }).await?;
    Ok(DeleteGroupsResponse::default())
}

async fn release_members(groups: Coordinator, request: ReleaseMembersRequest) -> Result<ReleaseMembersResponse> {
    let restart = Restart { process: request.process.into(), clean_epoch: request.clean_epoch };
    groups.release_members(request.partition, &restart).await?;
    Ok(ReleaseMembersResponse {})
}

/// Returns the member that commits offsets. A request without an epoch comes from outside the group, and gives `None`.
fn member(epoch: Option<u32>, member_id: String, instance_id: Option<String>) -> Option<MemberIdentity> {
    let epoch = Epoch(epoch?);
    Some(MemberIdentity { member_id, instance_id, epoch })
}

/// Flattens the topics of a request into partitions. Drops duplicates and invalid topic names. The names are checked
/// because each partition gets a copy of its topic name: a small request with an overlong name could use a lot of
/// memory.
fn partitions(topics: impl Iterator<Item = (String, Vec<u32>)>) -> Vec<TopicPartition> {
    let mut partitions = SortedSet::new();
    for (name, indexes) in topics {
        if check_topic_name(&name).is_err() {
            continue;
        }
        for index in indexes {
            partitions.insert(TopicPartition::from((&*name, index)));
        }
    }
    partitions.into_iter().collect()
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::{ManualClock, MonotonicTime};
    use crate::cluster::peers::testing::new_router;
    use crate::config::TopicConfig;
    use crate::error::{Error, OtherError};
    use crate::metadata::state_machine::{Command as AdminCommand, OFFSETS_TOPIC};
    use crate::node::Node;
    use crate::protocol::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
    use crate::types::{LeaderEpoch, NodeId, TopicId};

    fn call<R: Request>(node: &Node, request: &R) -> Result<()> {
        let router = new_router(node);
        register(&router, node.groups().local_coordinator());
        node.scheduler().block_on(router.call(NodeId(0), request, MonotonicTime(u64::MAX)))?.map(drop)
    }

    #[test]
    fn bad_requests_are_rejected_and_change_nothing() {
        let node = Node::new(Arc::new(ManualClock::default()));
        let id = TopicId([1; 16]);
        node.admin()
            .execute(
                "t",
                AdminCommand::CreateTopic {
                    name: "t".to_owned(),
                    id,
                    config: TopicConfig::new(),
                    assignments: Vec::new(),
                },
            )
            .unwrap();
        let (_, name) = node.groups().offsets_partition_for("g").unwrap();
        let epoch = node.local_topics().get(OFFSETS_TOPIC).unwrap().partition(name.partition).unwrap().leader_epoch();
        let commit = |topic_id, epoch, count| {
            let partitions = vec![OffsetCommitRequestPartition::default(); count];
            let topics = vec![OffsetCommitRequestTopic { name: "t".to_owned(), partitions, topic_id }];
            let group_id = "g".to_owned();
            let coordinator_epoch = Some(epoch);
            call(&node, &OffsetCommitRequest { group_id, topics, coordinator_epoch, ..OffsetCommitRequest::default() })
        };
        assert!(matches!(commit(None, epoch, 1), Err(Error::Other(OtherError::InvalidRequest { .. }))));
        assert!(matches!(commit(Some(TopicId([2; 16])), epoch, 1), Err(Error::UnknownTopic { .. })));
        assert!(matches!(commit(Some(id), epoch, 10_000), Err(Error::RecordTooLarge { .. })));
        assert!(commit(Some(id), LeaderEpoch(epoch.0 + 1), 1).is_err());
        for result in [
            call(&node, &ConsumerGroupHeartbeatRequest::default()),
            call(
                &node,
                &ConsumerGroupHeartbeatRequest { member_epoch: -3, ..ConsumerGroupHeartbeatRequest::default() },
            ),
            call(&node, &OffsetFetchRequest::default()),
            call(&node, &DeleteGroupsRequest::default()),
        ] {
            assert!(matches!(result, Err(Error::Other(OtherError::InvalidRequest { .. }))), "{result:?}");
        }
        let list = ListGroupsRequest { partition: 50, ..ListGroupsRequest::default() };
        assert!(matches!(call(&node, &list), Err(Error::Other(OtherError::NotCoordinator { .. }))));
        assert_eq!(node.groups().list().unwrap(), []);
        commit(Some(id), epoch, 1).unwrap();
    }
}
