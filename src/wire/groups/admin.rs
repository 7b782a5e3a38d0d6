//! `ListGroups`, `DescribeGroups`, `ConsumerGroupDescribe` and `DeleteGroups`.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{check_group, distinct, execute, execute_classic, to_code};
use crate::error::{Error, Result};
use crate::group::{
    ClassicMemberRecord, ClassicReply, ClassicRequest, Command, Epoch, GroupProtocol, GroupState, GroupSummary,
};
use crate::node::group_messages::{encode_description, encode_summary};
use crate::protocol::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DeletableGroupResult, DeleteGroupsRequest,
    DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, DescribedClassicGroup, DescribedClassicMember,
    DescribedGroup, ListGroupsRequest, ListGroupsResponse,
};
use crate::wire::admin::concurrently;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};

/// The `member_type` of a member that uses KIP-848.
const CONSUMER_MEMBER: i8 = 1;

pub(in crate::wire) async fn list_groups(context: RequestContext, request: ListGroupsRequest) -> ListGroupsResponse {
    let node = context.node();
    let groups = match node.groups().local_coordinator().for_clients().list(node.local_topics()).await {
        Ok(groups) => groups,
        // The request is for this node, so the client must not look for another coordinator.
        Err(error) => {
            let is_loading = matches!(error, Error::NotCoordinator { .. });
            let error = if is_loading { codes::COORDINATOR_LOAD_IN_PROGRESS } else { to_code(&error) };
            return ListGroupsResponse { error: Some(error), ..ListGroupsResponse::default() };
        }
    };
    let sees_all = context.is_allowed(Operation::Describe, Resource::Cluster);
    let is_visible =
        |group: &GroupSummary| sees_all || context.is_allowed(Operation::Describe, Resource::Group(&group.group));
    let [states, types] = [request.states_filter, request.types_filter]
        .map(|filter| filter.iter().map(|name| name.trim().to_lowercase()).collect::<BTreeSet<_>>());
    let matches = |filter: &BTreeSet<String>, name: &str| filter.is_empty() || filter.contains(&name.to_lowercase());
    let groups = groups.into_iter().filter(is_visible).map(encode_summary);
    let groups = groups.filter(|group| matches(&states, &group.group_state) && matches(&types, &group.group_type));
    ListGroupsResponse { groups: groups.collect(), ..ListGroupsResponse::default() }
}

pub(in crate::wire) async fn describe_groups(
    context: RequestContext,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let mut groups = Vec::new();
    for group_id in distinct(request.groups) {
        let operations =
            context.authorized_operations(request.include_authorized_operations, Resource::Group(&group_id));
        let group = match describe_classic(&context, &group_id).await {
            Ok(group) => DescribedClassicGroup { authorized_operations: operations, ..group },
            // Before KIP-1043, a group that does not exist was reported as dead.
            Err(Error::UnknownGroup { .. }) if context.version < 6 => DescribedClassicGroup {
                group_state: "Dead".to_owned(),
                authorized_operations: operations,
                ..DescribedClassicGroup::default()
            },
            Err(error) => DescribedClassicGroup {
                error: Some(to_code(&error)),
                error_message: codes::message(&error),
                ..DescribedClassicGroup::default()
            },
        };
        groups.push(DescribedClassicGroup { group_id, ..group });
    }
    DescribeGroupsResponse { groups, ..DescribeGroupsResponse::default() }
}

async fn describe_classic(context: &RequestContext, group: &str) -> Result<DescribedClassicGroup> {
    check_group(context, Operation::Describe, group)?;
    let ClassicReply::Description(state, record) = execute_classic(context, group, ClassicRequest::Describe).await?
    else {
        return Err(codes::UNKNOWN_SERVER_ERROR);
    };
    // During a rebalance, the protocol and the assignments are outdated.
    let is_stable = state == GroupState::Stable;
    let member = |member: ClassicMemberRecord| DescribedClassicMember {
        member_id: member.member_id,
        group_instance_id: member.instance_id,
        client_id: member.client_id,
        client_host: member.client_host,
        member_metadata: if is_stable { member.metadata } else { Bytes::new() },
        member_assignment: if is_stable { member.assignment } else { Bytes::new() },
    };
    Ok(DescribedClassicGroup {
        group_state: state.to_string(),
        protocol_type: record.protocol_type,
        protocol_data: record.protocol.filter(|_| is_stable).unwrap_or_default(),
        members: record.members.into_iter().map(member).collect(),
        ..DescribedClassicGroup::default()
    })
}

pub(in crate::wire) async fn consumer_group_describe(
    context: RequestContext,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::new();
    for group_id in distinct(request.group_ids) {
        groups.push(match describe_consumer(&context, &group_id).await {
            Ok(group) => DescribedGroup {
                authorized_operations: context
                    .authorized_operations(request.include_authorized_operations, Resource::Group(&group_id)),
                ..group
            },
            Err(error) => DescribedGroup {
                error: Some(to_code(&error)),
                error_message: codes::message(&error),
                group_id,
                ..DescribedGroup::default()
            },
        });
    }
    ConsumerGroupDescribeResponse { groups, ..ConsumerGroupDescribeResponse::default() }
}

async fn describe_consumer(context: &RequestContext, group: &str) -> Result<DescribedGroup> {
    check_group(context, Operation::Describe, group)?;
    let snapshot = execute(context, Command::Describe { group: group.to_owned() }).await?.into_description()?;
    // On this error, clients describe the group as a classic one. A group at epoch 0 only has offsets.
    if snapshot.protocol != GroupProtocol::Consumer || snapshot.epoch == Epoch(0) {
        return Err(codes::GROUP_ID_NOT_FOUND);
    }
    let mut group = encode_description(snapshot);
    for member in &mut group.members {
        (member.revoking, member.state, member.is_replaced) = (Vec::new(), 0, false);
        member.member_type = CONSUMER_MEMBER;
        for assignment in [&mut member.assignment, &mut member.target_assignment] {
            assignment.topic_partitions.retain_mut(|entry| {
                let topic = context.node().local_topics().get_by_id(entry.topic_id);
                topic.map(|topic| entry.topic_name = topic.name.to_string()).is_ok()
            });
            for entry in &assignment.topic_partitions {
                context.authorize(Operation::Describe, Resource::Topic(&entry.topic_name))?;
            }
        }
    }
    Ok(group)
}

pub(in crate::wire) async fn delete_groups(
    context: RequestContext,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let groups = distinct(request.groups_names);
    let results = concurrently(&groups, |group_id| async {
        let result = match check_group(&context, Operation::Delete, group_id) {
            Ok(()) => execute(&context, Command::DeleteGroup { group: group_id.clone() }).await,
            Err(error) => Err(error),
        };
        DeletableGroupResult { group_id: group_id.clone(), error: result.err().as_ref().map(to_code) }
    });
    DeleteGroupsResponse { results: results.await, ..DeleteGroupsResponse::default() }
}
