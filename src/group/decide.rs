//! Turns a command to the group coordinator into events and a response, or an error. Only state that is not persisted,
//! such as timers, is modified here.

use std::collections::BTreeSet;

use super::classic::{CONSUMER_PROTOCOL_TYPE, ClassicRequest, MemberName};
use super::protocol::{GroupProtocol, GroupSnapshot, GroupState, GroupSummary, HeartbeatIntent, MemberDescription};
use super::state::GroupCoordinatorShard;
use super::{Command, CommandResult, Reply, classic_commands, commits, expire, heartbeat, sweep};
use crate::clock::ClockReading;
use crate::config::GroupConfig;
use crate::error::Error;

pub(super) fn decide(state: &mut GroupCoordinatorShard, now: ClockReading, command: Command) -> CommandResult {
    match command {
        // The node and administrators remove the members of either protocol with this command.
        Command::Heartbeat(request)
            if matches!(request.intent, HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily)
                && state.transient.classic.get(&request.group).is_some() =>
        {
            let leave = ClassicRequest::Leave(vec![MemberName { member_id: request.member_id, instance_id: None }]);
            Ok((classic_commands::decide(state, now.wall, &request.group, leave)?.0, Reply::Left))
        }
        Command::Heartbeat(request) => heartbeat::decide(state, now, *request),
        Command::ClientHeartbeat(request) => heartbeat::decide_for_client(state, now, *request),
        Command::Classic { group, request } => classic_commands::decide(state, now.wall, &group, *request),
        Command::PendingOffsets { group } => {
            let partitions = state.group(&group).map(|entry| entry.offsets.pending_partitions());
            Ok((Vec::new(), Reply::Partitions(partitions.unwrap_or_default())))
        }
        Command::CommitOffsets { group, member, offsets, producer } => {
            commits::commit(state, now, &group, member.as_ref(), producer.is_some(), offsets)
        }
        Command::FetchOffsets { group, partitions, require_stable } => {
            commits::fetch(state, &group, partitions, require_stable)
        }
        Command::CheckFetcher { group, member } => commits::check_fetcher(state, &group, &member),
        Command::ResetOffsets { group, offsets } => commits::reset(state, now, &group, offsets),
        Command::DeleteOffsets { group, partitions } => commits::delete_offsets(state, &group, &partitions),
        Command::DeleteGroup { group } => commits::delete_group(state, &group),
        Command::Describe { group } => describe(state, group),
        Command::List => Ok((Vec::new(), list(state))),
        Command::UpdateTopics(topics) => Ok((sweep::update_topics(state, now, topics), Reply::Done)),
        Command::DeleteTopicOffsets { topic } => Ok((sweep::delete_topic_offsets(state, now, topic), Reply::Done)),
        Command::Configure(config) => {
            configure(state, config);
            Ok((Vec::new(), Reply::Done))
        }
        Command::Tick => Ok((sweep::tick(state, now), Reply::Done)),
        Command::Expire => Ok((expire::expire(state, now), Reply::Done)),
    }
}

/// Installs `config`. Members that have sent no heartbeat since the coordinator was loaded have not been granted a
/// session timeout yet, so their sessions restart with the configured timeout.
fn configure(state: &mut GroupCoordinatorShard, config: GroupConfig) {
    state.transient.config = config;
    let member_timers = state.transient.timers.values_mut().flat_map(|member_timers| member_timers.values_mut());
    let elapsed = state.transient.clock.elapsed();
    // A sequence number of 0 means that no heartbeat has arrived yet.
    for timers in member_timers.filter(|timers| timers.last_sequence == 0) {
        timers.session_timeout = config.session_timeout;
        timers.session_deadline = elapsed + config.session_timeout;
        timers.revocation_deadline = timers.revocation_deadline.map(|deadline| deadline.max(timers.session_deadline));
    }
}

fn describe(state: &GroupCoordinatorShard, group: String) -> CommandResult {
    if let Some(classic) = state.classic_group(&group) {
        return Ok((Vec::new(), Reply::Description(Box::new(classic_commands::describe(state, group, &classic)))));
    }
    let Some(entry) = state.group(&group) else { return Err(Error::UnknownGroup { group }) };
    let consumer_group = &entry.consumer_group;
    let members = consumer_group.members().map(|(member_id, member)| {
        let current = member.current.clone();
        MemberDescription {
            member_id: member_id.clone(),
            details: member.details.as_deref().cloned(),
            epoch: current.as_ref().and_then(super::CurrentAssignment::epoch),
            phase: current.as_ref().map(|current| current.phase).unwrap_or_default(),
            is_replaced: consumer_group.is_replaced(member_id),
            assigned: current.as_ref().map(|current| current.assigned.clone()).unwrap_or_default(),
            revoking: current.map(|current| current.revoking).unwrap_or_default(),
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

fn list(state: &GroupCoordinatorShard) -> Reply {
    let summarize = |group: &String| {
        let consumer_group = state.group(group).map(|entry| &entry.consumer_group);
        let (state, protocol_type, is_classic) = match (state.classic_group(group), consumer_group) {
            (Some(classic), _) => (classic.state(), classic.protocol_type().to_owned(), true),
            (None, Some(offsets_only)) if offsets_only.has_no_records() => (GroupState::Empty, String::new(), true),
            (None, consumer_group) => (consumer_group?.state(), CONSUMER_PROTOCOL_TYPE.to_owned(), false),
        };
        Some(GroupSummary { group: group.clone(), state, protocol_type, is_classic })
    };
    // A classic group has no record until its first rebalance ends.
    let ids: BTreeSet<_> = state.groups().map(|(id, _)| id).chain(state.transient.classic.ids()).collect();
    Reply::Groups(ids.into_iter().filter_map(summarize).collect())
}
