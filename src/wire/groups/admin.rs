//! `ListGroups`, `DescribeGroups`, `ConsumerGroupDescribe` and `DeleteGroups`.

use bytes::Bytes;

use super::{check_group, distinct, execute, execute_classic, to_code};
use crate::cluster::rpc::group_messages::{encode_description, encode_summary};
use crate::error::{Error, Result};
use crate::group::state_machine::{
    ClassicMemberRecord, ClassicReply, ClassicRequest, Command, Epoch, GroupProtocol, GroupState,
};
use crate::protocol::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DeletableGroupResult, DeleteGroupsRequest,
    DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, DescribedAssignment, DescribedClassicGroup,
    DescribedClassicMember, DescribedGroup, ListGroupsRequest, ListGroupsResponse,
};
use crate::util::collections::SortedSet;
use crate::wire::admin::concurrently;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::context::audit::{Scope, audited};
use crate::wire::security::{Operation, Resource};

/// The `member_type` of a member that uses KIP-848.
const CONSUMER_MEMBER: i8 = 1;

pub(in crate::wire) async fn list_groups(context: RequestContext, request: ListGroupsRequest) -> ListGroupsResponse {
    let node = context.node();
    let list = node.groups().local_coordinator().for_clients().list(node.local_topics());
    let groups = match context.call_coordinator(list).await {
        Ok(groups) => groups,
        Err(error) => {
            let error = codes::for_list_groups(&error);
            return ListGroupsResponse { error: Some(error), ..ListGroupsResponse::default() };
        }
    };
    let sees_all = context.is_allowed(Operation::Describe, Resource::Cluster);
    let states = NameFilter::new(&request.states_filter);
    let types = NameFilter::new(&request.types_filter);
    let mut listed = Vec::new();
    for summary in groups {
        let is_visible = sees_all || context.is_allowed(Operation::Describe, Resource::Group(&summary.group));
        if !is_visible {
            continue;
        }
        let group = encode_summary(summary);
        if states.matches(&group.group_state) && types.matches(&group.group_type) {
            listed.push(group);
        }
    }
    ListGroupsResponse { groups: listed, ..ListGroupsResponse::default() }
}

/// A case-insensitive set of names. An empty filter matches every name.
struct NameFilter(SortedSet<String>);

impl NameFilter {
    fn new(names: &[String]) -> Self {
        Self(names.iter().map(|name| name.trim().to_lowercase()).collect())
    }

    fn matches(&self, name: &str) -> bool {
        self.0.is_empty() || self.0.contains(&name.to_lowercase())
    }
}

pub(in crate::wire) async fn describe_groups(
    context: RequestContext,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let ids = distinct(request.groups);
    let descriptions = concurrently(&context, &ids, |id| describe_classic(&context, id)).await;
    let mut groups = Vec::new();
    for (group_id, description) in ids.into_iter().zip(descriptions) {
        let operations =
            context.authorized_operations(request.include_authorized_operations, Resource::Group(&group_id));
        let group = match description {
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
    let reply = execute_classic(context, group, ClassicRequest::Describe).await?;
    let ClassicReply::Description(state, mut record) = reply else {
        return Err(codes::UNKNOWN_SERVER_ERROR);
    };
    // During a rebalance, the protocol and the assignments are outdated.
    if state != GroupState::Stable {
        record.protocol = None;
        for member in &mut record.members {
            member.metadata = Bytes::new();
            member.assignment = Bytes::new();
        }
    }
    Ok(DescribedClassicGroup {
        group_state: state.to_string(),
        protocol_type: record.protocol_type,
        protocol_data: record.protocol.unwrap_or_default(),
        members: record.members.into_iter().map(describe_classic_member).collect(),
        ..DescribedClassicGroup::default()
    })
}

fn describe_classic_member(member: ClassicMemberRecord) -> DescribedClassicMember {
    DescribedClassicMember {
        member_id: member.member_id,
        group_instance_id: member.instance_id,
        client_id: member.client_id,
        client_host: member.client_host,
        member_metadata: member.metadata,
        member_assignment: member.assignment,
    }
}

pub(in crate::wire) async fn consumer_group_describe(
    context: RequestContext,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let ids = distinct(request.group_ids);
    let descriptions = concurrently(&context, &ids, |id| describe_consumer(&context, id)).await;
    let mut groups = Vec::new();
    for (group_id, description) in ids.into_iter().zip(descriptions) {
        let group = match description {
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
        };
        groups.push(group);
    }
    ConsumerGroupDescribeResponse { groups, ..ConsumerGroupDescribeResponse::default() }
}

async fn describe_consumer(context: &RequestContext, group: &str) -> Result<DescribedGroup> {
    check_group(context, Operation::Describe, group)?;
    let mut snapshot = execute(context, Command::Describe { group: group.to_owned() }).await?.into_description()?;
    // `GROUP_ID_NOT_FOUND` makes clients retry with the classic `DescribeGroups`. That also applies to a group at epoch
    // 0, which has committed offsets but has never had a member.
    if snapshot.protocol != GroupProtocol::Consumer || snapshot.epoch == Epoch(0) {
        return Err(codes::GROUP_ID_NOT_FOUND);
    }
    // Report the partitions that a member is still revoking as assigned, because it owns them until it has finished.
    for member in &mut snapshot.members {
        member.assigned = member.assigned.union(&member.revoking);
    }
    let mut group = encode_description(snapshot);
    for member in &mut group.members {
        // These tagged fields do not exist in Kafka. With their default values, they are omitted.
        member.revoking = Vec::new();
        member.state = 0;
        member.is_replaced = false;
        member.node = None;

        member.member_type = CONSUMER_MEMBER;
        member.subscribed_topic_regex.get_or_insert_default();
        resolve_topic_names(context, &mut member.assignment)?;
        resolve_topic_names(context, &mut member.target_assignment)?;
    }
    Ok(group)
}

/// Fills in the names of the assigned topics, and removes those that no longer exist. Fails unless the client may
/// describe all the others.
fn resolve_topic_names(context: &RequestContext, assignment: &mut DescribedAssignment) -> Result<()> {
    let entries = std::mem::take(&mut assignment.topic_partitions);
    for mut entry in entries {
        if let Ok(topic) = context.node().local_topics().get_by_id(entry.topic_id) {
            entry.topic_name = topic.name.to_string();
            assignment.topic_partitions.push(entry);
        }
    }
    for entry in &assignment.topic_partitions {
        context.authorize(Operation::Describe, Resource::Topic(&entry.topic_name))?;
    }
    Ok(())
}

pub(in crate::wire) async fn delete_groups(
    context: RequestContext,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let groups = distinct(request.groups_names);
    let results = concurrently(&context, &groups, |group_id| async {
        let result = match check_group(&context, Operation::Delete, group_id) {
            Ok(()) => {
                let deletion = execute(&context, Command::DeleteGroup { group: group_id.clone() });
                let action = format!("delete group {:?}", group_id.as_str());
                audited(&context, Scope::Group(group_id), action, deletion).await
            }
            Err(error) => Err(error),
        };
        DeletableGroupResult { group_id: group_id.clone(), error: result.err().as_ref().map(to_code) }
    });
    DeleteGroupsResponse { results: results.await, ..DeleteGroupsResponse::default() }
}
