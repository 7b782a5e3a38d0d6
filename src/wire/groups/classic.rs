//! `JoinGroup`, `SyncGroup`, `Heartbeat` and `LeaveGroup`.

use bytes::Bytes;

use super::{check_group, client_host, execute, execute_classic, new_member_id, to_code};
use crate::error::{Error, Result};
use crate::group::state_machine::{
    self, ClassicReply, ClassicRequest, Command, Epoch, GroupProtocol, HeartbeatIntent, JoinRequest, MemberIdentity,
    MemberName, MemberReport, NameProblem, Protocol, SyncRequest,
};
use crate::protocol::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember,
    LeaveGroupRequest, LeaveGroupResponse, LeaveGroupResponseMember, SyncGroupRequest, SyncGroupResponse,
};
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::security::Operation;

/// The number of members that one `LeaveGroup` can remove. Any others are ignored. This bounds the work of the
/// coordinator, which compares each of them with all members of the group.
const MAX_LEAVING_MEMBERS: usize = 10_000;
const UNEXPECTED_REPLY: Error = codes::UNKNOWN_SERVER_ERROR;

pub(in crate::wire) async fn join_group(context: RequestContext, request: JoinGroupRequest) -> JoinGroupResponse {
    let JoinGroupRequest { group_id, session_timeout, member_id, group_instance_id, protocols, .. } = request;
    let id_prefix = group_instance_id.as_ref().unwrap_or(&context.client_id);
    let join = JoinRequest {
        new_member_id: new_member_id(&context, id_prefix),
        name: MemberName { member_id: member_id.clone(), instance_id: group_instance_id },
        requires_member_id: context.version >= 4,
        can_skip_assignment: context.version >= 9,
        client_id: context.client_id.clone(),
        client_host: client_host(&context),
        session_timeout,
        rebalance_timeout: request.rebalance_timeout.unwrap_or(session_timeout),
        protocol_type: request.protocol_type,
        protocols: protocols
            .into_iter()
            .map(|entry| Protocol { name: entry.name, metadata: detach(&entry.metadata) })
            .collect(),
    };
    let failed = |error, member_id| JoinGroupResponse { error: Some(error), member_id, ..JoinGroupResponse::default() };
    let joined = match send(&context, &group_id, ClassicRequest::Join(join)).await {
        Ok(ClassicReply::Joined(joined)) => joined,
        Ok(ClassicReply::MemberIdRequired(member_id)) => return failed(codes::MEMBER_ID_REQUIRED, member_id),
        Ok(_) => return failed(UNEXPECTED_REPLY, member_id),
        // The member would exceed a memory limit of the coordinator.
        Err(Error::RecordTooLarge { .. }) => return failed(codes::GROUP_MAX_SIZE_REACHED, member_id),
        Err(error) => return failed(to_code(&error), member_id),
    };
    let members = joined.members.into_iter().map(|(name, metadata)| JoinGroupResponseMember {
        member_id: name.member_id,
        group_instance_id: name.instance_id,
        metadata,
    });
    JoinGroupResponse {
        generation_id: Some(joined.generation.0),
        protocol_type: Some(joined.protocol_type),
        protocol_name: joined.protocol,
        leader: joined.leader,
        skip_assignment: joined.skip_assignment,
        member_id: joined.member_id,
        members: members.collect(),
        ..JoinGroupResponse::default()
    }
}

pub(in crate::wire) async fn sync_group(context: RequestContext, request: SyncGroupRequest) -> SyncGroupResponse {
    // Since version 5, the request must name the protocol (KIP-559).
    if context.version >= 5 && (request.protocol_type.is_none() || request.protocol_name.is_none()) {
        return SyncGroupResponse { error: Some(codes::INCONSISTENT_GROUP_PROTOCOL), ..SyncGroupResponse::default() };
    }
    let sync = SyncRequest {
        member: identity(request.member_id, request.group_instance_id, request.generation_id),
        protocol_type: request.protocol_type,
        protocol: request.protocol_name,
        assignments: request
            .assignments
            .into_iter()
            .map(|entry| (entry.member_id, detach(&entry.assignment)))
            .collect(),
    };
    let error = match send(&context, &request.group_id, ClassicRequest::Sync(sync)).await {
        Ok(ClassicReply::Synced { protocol_type, protocol, assignment }) => {
            return SyncGroupResponse {
                protocol_type: Some(protocol_type),
                protocol_name: Some(protocol),
                assignment,
                ..SyncGroupResponse::default()
            };
        }
        Ok(_) => UNEXPECTED_REPLY,
        // The assignment exceeds a memory limit, so the group has started a new rebalance.
        Err(Error::RecordTooLarge { .. }) => codes::REBALANCE_IN_PROGRESS,
        Err(error) => codes::for_sync_group(&to_code(&error)),
    };
    SyncGroupResponse { error: Some(error), ..SyncGroupResponse::default() }
}

pub(in crate::wire) async fn heartbeat(context: RequestContext, request: HeartbeatRequest) -> HeartbeatResponse {
    let member = identity(request.member_id, request.group_instance_id, request.generation_id);
    let result = send(&context, &request.group_id, ClassicRequest::Heartbeat(member)).await;
    let error = result.err().and_then(|error| codes::for_heartbeat(&to_code(&error)));
    HeartbeatResponse { error, ..HeartbeatResponse::default() }
}

pub(in crate::wire) async fn leave_group(context: RequestContext, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let is_batch = context.version >= 3;
    let names: Vec<_> = if is_batch {
        let members = request.members.into_iter().take(MAX_LEAVING_MEMBERS);
        members
            .map(|member| MemberName { member_id: member.member_id, instance_id: member.group_instance_id })
            .collect()
    } else {
        vec![MemberName { member_id: request.member_id, instance_id: None }]
    };
    let results = match leave(&context, &request.group_id, &names).await {
        Ok(results) => results,
        Err(error) => return LeaveGroupResponse { error: Some(to_code(&error)), ..LeaveGroupResponse::default() },
    };
    let mut members = Vec::with_capacity(names.len());
    for (name, result) in names.into_iter().zip(results) {
        let error = match result {
            Ok(()) => None,
            Err(NameProblem::Unknown) => Some(codes::UNKNOWN_MEMBER_ID),
            Err(NameProblem::Fenced) => Some(codes::FENCED_INSTANCE_ID),
        };
        members.push(LeaveGroupResponseMember {
            member_id: name.member_id,
            group_instance_id: name.instance_id,
            error,
        });
    }
    // Without batching, the response has no list of members, so it carries the error of its only member.
    let error = match members.first() {
        Some(member) if !is_batch => member.error.clone(),
        _ => None,
    };
    LeaveGroupResponse { error, members, ..LeaveGroupResponse::default() }
}

/// Removes members from a group of either protocol, because admin clients use `LeaveGroup` for both.
async fn leave(
    context: &RequestContext,
    group: &str,
    names: &[MemberName],
) -> Result<Vec<std::result::Result<(), NameProblem>>> {
    let reply = send(context, group, ClassicRequest::Leave(names.to_vec())).await?;
    let ClassicReply::Left(mut results) = reply else {
        return Err(UNEXPECTED_REPLY);
    };
    if results.iter().any(std::result::Result::is_ok) {
        return Ok(results);
    }

    // No classic member was removed, so the group may use the consumer protocol.
    remove_consumer_members(context, group, names, &mut results).await?;
    Ok(results)
}

/// If the group uses the consumer protocol (KIP-848), removes the members that `names` identify by sending a leaving
/// heartbeat for each. `results` has an entry for each name, which becomes `Ok` if the name identifies a member.
async fn remove_consumer_members(
    context: &RequestContext,
    group: &str,
    names: &[MemberName],
    results: &mut [std::result::Result<(), NameProblem>],
) -> Result<()> {
    let reply = execute(context, Command::Describe { group: group.to_owned() }).await;
    let Ok(description) = reply.and_then(state_machine::Reply::into_description) else { return Ok(()) };
    if description.protocol != GroupProtocol::Consumer {
        return Ok(());
    }
    for member in description.members {
        let details = member.details.unwrap_or_default();
        let instance_id = details.instance_id.as_deref();
        let entry = names.iter().zip(&mut *results).find(|(name, _)| refers_to(name, &member.member_id, instance_id));
        let Some((_, result)) = entry else { continue };
        *result = Ok(());
        let leave = state_machine::HeartbeatRequest {
            group: group.to_owned(),
            member_id: member.member_id,
            intent: HeartbeatIntent::Leave,
            details,
            report: MemberReport::default(),
        };
        execute(context, Command::Heartbeat(Box::new(leave))).await?;
    }
    Ok(())
}

/// Returns `true` if `name` identifies the member with these ids. An instance id suffices without a member id.
fn refers_to(name: &MemberName, member_id: &str, instance_id: Option<&str>) -> bool {
    if name.instance_id.is_none() {
        return name.member_id == member_id;
    }
    name.instance_id.as_deref() == instance_id && (name.member_id.is_empty() || name.member_id == member_id)
}

async fn send(context: &RequestContext, group: &str, request: ClassicRequest) -> Result<ClassicReply> {
    check_group(context, Operation::Read, group)?;
    execute_classic(context, group, request).await
}

/// Builds a member's identity, with its generation as the epoch. A negative generation wraps to an epoch above
/// `i32::MAX`, which matches no group.
const fn identity(member_id: String, instance_id: Option<String>, generation: i32) -> MemberIdentity {
    MemberIdentity { member_id, instance_id, epoch: Epoch(generation.cast_unsigned()) }
}

/// Copies bytes that the group stores. A slice would keep the whole request in memory, outside the group's limits.
fn detach(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::GroupConfig;
    use crate::log::Log;
    use crate::protocol::{JoinGroupRequestProtocol, SyncGroupRequestAssignment};
    use crate::storage::MemoryStorage;
    use crate::wire::Server;

    #[test]
    fn members_do_not_keep_their_requests_in_memory() {
        let groups = GroupConfig::new().initial_rebalance_delay(Duration::ZERO);
        let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared()).groups(groups);
        let log = builder.advertised_address("broker", 9092).open().unwrap();
        let context = Server::builder(&log).build().unwrap().context(0);
        let scheduler = log.node().scheduler();
        scheduler.block_on(log.node().group_partition("g", context.deadline())).unwrap().unwrap();
        let frame = Bytes::from(vec![0; 1024]);

        let join = JoinGroupRequest {
            group_id: "g".to_owned(),
            session_timeout: Duration::from_secs(60),
            protocol_type: "connect".to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name: "default".to_owned(), metadata: frame.slice(..4) }],
            ..JoinGroupRequest::default()
        };
        let joined = scheduler.block_on(join_group(context.clone(), join)).unwrap();
        assert_eq!(joined.members[0].metadata.len(), 4);
        assert!(frame.is_unique());

        let member_id = joined.member_id;
        let assignments =
            vec![SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: frame.slice(..8) }];
        let sync = SyncGroupRequest {
            group_id: "g".to_owned(),
            generation_id: 1,
            member_id,
            assignments,
            ..SyncGroupRequest::default()
        };
        assert_eq!(scheduler.block_on(sync_group(context, sync)).unwrap().assignment.len(), 8);
        assert!(frame.is_unique());
    }
}
