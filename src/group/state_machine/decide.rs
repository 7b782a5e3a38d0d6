//! Turns a command to the group coordinator into events and a response, or an error. Only state that is not persisted,
//! such as timers, is modified here.

use super::classic::{CONSUMER_PROTOCOL_TYPE, ClassicRequest, MemberName};
use super::protocol::{
    GroupList, GroupProtocol, GroupSnapshot, GroupState, GroupSummary, HeartbeatIntent, HeartbeatRequest,
    MemberDescription,
};
use super::state::GroupCoordinatorShard;
use super::{Command, CommandResult, Reply, classic_commands, client_heartbeat, commits, expire, heartbeat, sweep};
use crate::clock::ClockReading;
use crate::error::Error;
use crate::types::Offset;
use crate::util::collections::SortedSet;

pub(super) fn decide(state: &mut GroupCoordinatorShard, now: ClockReading, command: Command) -> CommandResult {
    match command {
        Command::Heartbeat(request) => decide_heartbeat(state, now, *request),
        Command::ClientHeartbeat(request) => client_heartbeat::decide(state, now, *request),
        Command::FetchPattern { group, member_id } => {
            Ok((Vec::new(), Reply::Pattern(client_heartbeat::stored_pattern(state, &group, &member_id))))
        }
        Command::Classic { group, request } => classic_commands::decide(state, now.wall, &group, *request),
        Command::PendingOffsets { group } => {
            let partitions = state.group(&group).map(|entry| entry.offsets.pending_partitions());
            Ok((Vec::new(), Reply::Partitions(partitions.unwrap_or_default())))
        }
        Command::CommitOffsets { group, member, offsets, producer } => {
            commits::commit(state, now, &group, member.as_ref(), producer.map(|producer| producer.id), offsets)
        }
        // An open consumer periodically fetches no partitions, as a *keep-alive* for its group's offsets. If the group
        // has no members, the offsets would otherwise expire, so the coordinator writes the older ones again.
        Command::FetchOffsets { group, partitions: Some(partitions), .. } if partitions.is_empty() => {
            Ok((expire::keep_alive(state, now, &group), Reply::Offsets(Vec::new())))
        }
        Command::FetchOffsets { group, partitions, require_stable } => {
            commits::fetch(state, &group, partitions, require_stable)
        }
        Command::CheckFetcher { group, member } => commits::check_fetcher(state, &group, &member),
        Command::InitializeOffsets { group, offsets } => commits::initialize_offsets(state, now, &group, offsets),
        Command::CreateGroup { group, offsets } => commits::create_group(state, now, &group, offsets),
        Command::ResetOffsets { group, offsets } => commits::reset(state, now, &group, offsets),
        Command::ResetRunningGroup { group, offsets } => commits::reset_running(state, now, &group, offsets),
        Command::DeleteOffsets { group, partitions } => commits::delete_offsets(state, &group, &partitions),
        Command::DeleteGroup { group } => commits::delete_group(state, &group),
        Command::Describe { group } => describe(state, group),
        Command::List => Ok((Vec::new(), Reply::Groups(list(state, Offset::ZERO).groups))),
        Command::ListSince(offset) => Ok((Vec::new(), Reply::GroupList(list(state, offset)))),
        Command::UpdateTopics(topics) => Ok((sweep::update_topics(state, now, topics), Reply::Done)),
        Command::DeleteTopicOffsets { topic } => Ok((sweep::delete_topic_offsets(state, now, topic), Reply::Done)),
        Command::Configure(config) => {
            state.configure(config);
            Ok((Vec::new(), Reply::Done))
        }
        Command::Tick => Ok((sweep::tick(state, now), Reply::Done)),
        Command::Expire => Ok((expire::expire(state, now), Reply::Done)),
    }
}

fn decide_heartbeat(state: &mut GroupCoordinatorShard, now: ClockReading, request: HeartbeatRequest) -> CommandResult {
    // Heartbeat commands belong to the KIP-848 protocol, but the node and administrators also use them to remove
    // members of classic groups. Translate such a command into a classic leave.
    let is_leave = matches!(request.intent, HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily);
    if is_leave && state.transient.classic.get(&request.group).is_some() {
        let leave = ClassicRequest::Leave(vec![MemberName { member_id: request.member_id, instance_id: None }]);
        let (events, _classic_reply) = classic_commands::decide(state, now.wall, &request.group, leave)?;
        return Ok((events, Reply::Left));
    }
    heartbeat::decide(state, now, request)
}

fn describe(state: &GroupCoordinatorShard, group: String) -> CommandResult {
    if let Some(classic) = state.classic_group(&group) {
        let description = classic_commands::describe(state, group, &classic);
        return Ok((Vec::new(), Reply::Description(Box::new(description))));
    }
    let Some(entry) = state.group(&group) else { return Err(Error::UnknownGroup { group }) };
    let consumer_group = &entry.consumer_group;
    let members = consumer_group.members().map(|(member_id, member)| {
        let current = member.current.clone();
        let process = member.details.as_ref().and_then(|details| details.process.as_ref());
        MemberDescription {
            member_id: member_id.clone(),
            details: member.details.as_deref().cloned(),
            node: process.map(|process| process.node),
            epoch: current.as_ref().and_then(super::CurrentAssignment::epoch),
            phase: current.as_ref().map_or_default(|current| current.phase),
            is_replaced: consumer_group.is_replaced(member_id),
            assigned: current.as_ref().map_or_default(|current| current.assigned.clone()),
            revoking: current.map_or_default(|current| current.revoking),
            target: member.target(),
        }
    });
    let description = GroupSnapshot {
        state: consumer_group.state(),
        epoch: consumer_group.epoch().unwrap_or_default(),
        target_epoch: consumer_group.target_epoch().unwrap_or_default(),
        assignor: consumer_group.assignor(),
        members: members.collect(),
        protocol: GroupProtocol::Consumer,
        group,
    };
    Ok((Vec::new(), Reply::Description(Box::new(description))))
}

fn list(state: &GroupCoordinatorShard, since: Offset) -> GroupList {
    let mut ids = SortedSet::new();
    for (id, group) in state.groups() {
        if group.last_change >= since || group.consumer_group.has_members() {
            ids.insert(id);
        }
    }
    // A classic group has no record until its first rebalance ends.
    ids.extend(state.transient.classic.ids());
    let mut summaries = Vec::new();
    for id in ids {
        if let Some(summary) = summarize(state, id) {
            summaries.push(summary);
        }
    }
    let without_record = summaries.iter().filter(|summary| state.group(&summary.group).is_none()).count();
    let total = state.group_count() + without_record;
    GroupList { groups: summaries, total, end: state.changes_end(), incarnation: state.incarnation() }
}

fn summarize(state: &GroupCoordinatorShard, group: &str) -> Option<GroupSummary> {
    if let Some(classic) = state.classic_group(group) {
        return Some(GroupSummary {
            group: group.to_owned(),
            state: classic.state(),
            protocol_type: classic.protocol_type().to_owned(),
            is_classic: true,
        });
    }
    let consumer_group = &state.group(group)?.consumer_group;
    if consumer_group.has_no_records() {
        // As in Kafka, a group that only has offsets counts as a classic group.
        return Some(GroupSummary {
            group: group.to_owned(),
            state: GroupState::Empty,
            protocol_type: String::new(),
            is_classic: true,
        });
    }
    Some(GroupSummary {
        group: group.to_owned(),
        state: consumer_group.state(),
        protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
        is_classic: false,
    })
}
