//! Passes commands to classic groups, and turns the resulting records into events.
//!
//! A group has the records of only one protocol. Writing the first record of the other protocol deletes them.

use std::sync::Arc;

use super::classic::{CONSUMER_PROTOCOL_TYPE, ClassicGroup, ClassicGroupRecord, ClassicMemberRecord, ClassicRequest};
use super::protocol::{
    Assignor, GroupProtocol, GroupSnapshot, MemberDescription, MemberDetails, ReconciliationPhase, Subscription,
};
use super::state::GroupCoordinatorShard;
use super::validation::{check_group_id, check_name};
use super::{CommandResult, Event, PartitionSet, Reply};
use crate::error::{Error, Result};
use crate::types::Timestamp;

pub(super) fn decide(
    state: &mut GroupCoordinatorShard,
    timestamp: Timestamp,
    group: &str,
    request: ClassicRequest,
) -> CommandResult {
    check_group_id(group)?;
    let entry = state.group(group);
    match &request {
        ClassicRequest::Join(_) if entry.is_some_and(|entry| entry.consumer_group.has_members()) => {
            let reason = "its members use the consumer protocol (KIP-848); set group.protocol=consumer".to_owned();
            return Err(Error::InconsistentGroupProtocol { group: group.to_owned(), reason });
        }
        ClassicRequest::Join(join) => {
            let names = [&join.new_member_id, &join.client_id, &join.client_host, &join.protocol_type].into_iter();
            let names = names.chain(&join.name.instance_id).chain(join.protocols.iter().map(|protocol| &protocol.name));
            check_lengths(names)?;
        }
        // As in Kafka, a group that only has offsets counts as a classic group.
        ClassicRequest::Describe
            if state.classic_group(group).is_none()
                && entry.is_none_or(|entry| !entry.consumer_group.has_no_records()) =>
        {
            return Err(Error::UnknownGroup { group: group.to_owned() });
        }
        _ => {}
    }
    let stored = entry.and_then(|entry| entry.current_classic().and(entry.classic.clone()));
    let transient = &mut state.transient;
    let now = (transient.clock.elapsed(), timestamp);
    let (reply, record) = transient.classic.handle(group, stored.as_deref(), request, &transient.config, now)?;
    Ok((write_events(state, group, record), Reply::Classic(Box::new(reply))))
}

fn check_lengths<'a>(names: impl Iterator<Item = &'a String>) -> Result<()> {
    let too_long_reason = "the names in a join request must not exceed 32,767 bytes";
    names.filter(|name| !name.is_empty()).try_for_each(|name| check_name(name, "", too_long_reason))
}

/// Fires the timers of the classic groups, stopping once there are `limit` events.
pub(super) fn tick(state: &mut GroupCoordinatorShard, timestamp: Timestamp, limit: usize) -> Vec<Event> {
    let (now, mut events) = (state.transient.clock.elapsed(), Vec::new());
    let groups: Vec<_> = state.transient.classic.ids().cloned().collect();
    for group in groups {
        if events.len() >= limit {
            break;
        }
        let record = state.transient.classic.tick(&group, now, timestamp);
        events.extend(write_events(state, &group, record));
    }
    events
}

fn write_events(state: &GroupCoordinatorShard, group: &str, record: Option<ClassicGroupRecord>) -> Vec<Event> {
    let Some(record) = record else { return Vec::new() };
    let unused = state.group(group).map(|entry| &entry.consumer_group).filter(|unused| !unused.has_members());
    let mut events = unused.map(|unused| unused.tombstones(group)).unwrap_or_default();
    events.push(Event::ClassicGroup { group: group.to_owned(), record: Some(Arc::new(record)) });
    events
}

/// Describes a classic group in the terms of KIP-848. The generation serves as every epoch.
pub(super) fn describe(state: &GroupCoordinatorShard, group: String, classic: &ClassicGroup) -> GroupSnapshot {
    let ClassicGroupRecord { protocol_type, generation, protocol, members, .. } = classic.to_record();
    let is_consumer = protocol_type == CONSUMER_PROTOCOL_TYPE;
    let resolver = state.transient.resolver.as_ref().filter(|_| is_consumer);
    let describe = |member: ClassicMemberRecord| {
        let topics = is_consumer.then(|| member.subscribed_topics()).flatten().unwrap_or_default();
        let assigned = resolver.and_then(|resolver| member.assigned_partitions(resolver.topics())).unwrap_or_default();
        let details = MemberDetails {
            instance_id: member.instance_id,
            client_id: member.client_id,
            client_host: member.client_host,
            subscription: Subscription { topics, pattern: None },
            ..MemberDetails::default()
        };
        MemberDescription {
            member_id: member.member_id,
            details: Some(details),
            epoch: Some(generation),
            phase: ReconciliationPhase::Stable,
            is_replaced: false,
            target: assigned.clone(),
            assigned,
            revoking: PartitionSet::default(),
        }
    };
    GroupSnapshot {
        group,
        state: classic.state(),
        epoch: generation,
        target_epoch: generation,
        assignor: Assignor::default(),
        members: members.into_iter().map(describe).collect(),
        protocol: GroupProtocol::Classic { protocol_type, assignor: protocol },
    }
}
