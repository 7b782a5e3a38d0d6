//! Passes commands to groups that use Kafka's classic protocol, and turns the resulting records into events.
//!
//! An empty group can switch between the classic protocol and the consumer protocol (KIP-848). The first record of the
//! new protocol is written together with tombstones for the records of the old one.

use std::sync::Arc;

use super::classic::{
    CONSUMER_PROTOCOL_TYPE, ClassicGroup, ClassicGroupRecord, ClassicMemberRecord, ClassicRequest, JoinRequest,
};
use super::protocol::{
    Assignor, Epoch, GroupProtocol, GroupSnapshot, MemberDescription, MemberDetails, ReconciliationPhase, Subscription,
};
use super::state::GroupCoordinatorShard;
use super::validation::{check_group_id, check_name_length};
use super::{CommandResult, Event, PartitionSet, Reply};
use crate::error::{Error, Result};
use crate::types::Timestamp;
use crate::util::collections::SortedSet;

pub(super) fn decide(
    state: &mut GroupCoordinatorShard,
    timestamp: Timestamp,
    group: &str,
    request: ClassicRequest,
) -> CommandResult {
    check_group_id(group)?;
    match &request {
        ClassicRequest::Join(join) => check_join(state, group, join)?,
        ClassicRequest::Describe => check_is_classic(state, group)?,
        _ => {}
    }
    let stored = match state.group(group) {
        Some(entry) if entry.current_classic().is_some() => entry.classic.clone(),
        _ => None,
    };
    let transient = &mut state.transient;
    let now = transient.clock.elapsed();
    let config = &transient.config;
    let (reply, record) = transient.classic.handle(group, stored.as_deref(), request, config, now, timestamp)?;
    let events = write_events(state, group, record);
    Ok((events, Reply::Classic(Box::new(reply))))
}

/// Checks that the group has no members of the other protocol, and that the names in `join` fit in a record.
fn check_join(state: &GroupCoordinatorShard, group: &str, join: &JoinRequest) -> Result<()> {
    if state.group(group).is_some_and(|entry| entry.consumer_group.has_members()) {
        let reason = "its members use the consumer protocol (KIP-848); set group.protocol=consumer".to_owned();
        return Err(Error::InconsistentGroupProtocol { group: group.to_owned(), reason });
    }
    let too_long_reason = "the names in a join request must not exceed 32,767 bytes";
    for name in [&join.new_member_id, &join.client_id, &join.client_host, &join.protocol_type] {
        check_name_length(name, too_long_reason)?;
    }
    if let Some(instance_id) = &join.name.instance_id {
        check_name_length(instance_id, too_long_reason)?;
    }
    for protocol in &join.protocols {
        check_name_length(&protocol.name, too_long_reason)?;
    }
    Ok(())
}

/// Checks that the group exists and is a classic group. As in Kafka, a group that only has offsets counts as one.
fn check_is_classic(state: &GroupCoordinatorShard, group: &str) -> Result<()> {
    let has_no_consumer_records = state.group(group).is_some_and(|entry| entry.consumer_group.has_no_records());
    if state.classic_group(group).is_some() || has_no_consumer_records {
        return Ok(());
    }
    Err(Error::UnknownGroup { group: group.to_owned() })
}

/// Fires the timers of the classic groups, stopping once there are `limit` events.
pub(super) fn tick(state: &mut GroupCoordinatorShard, timestamp: Timestamp, limit: usize) -> Vec<Event> {
    let now = state.transient.clock.elapsed();
    let mut events = Vec::new();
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

/// Returns the events that store `record`, if there is one, and delete the group's records of the consumer protocol.
fn write_events(state: &GroupCoordinatorShard, group: &str, record: Option<ClassicGroupRecord>) -> Vec<Event> {
    let Some(record) = record else { return Vec::new() };
    let mut events = match state.group(group) {
        Some(entry) if !entry.consumer_group.has_members() => entry.consumer_group.tombstones(group),
        _ => Vec::new(),
    };
    events.push(Event::ClassicGroup { group: group.to_owned(), record: Some(Arc::new(record)) });
    events
}

/// Describes a classic group in the terms of KIP-848. The generation serves as every epoch.
pub(super) fn describe(state: &GroupCoordinatorShard, group: String, classic: &ClassicGroup) -> GroupSnapshot {
    let ClassicGroupRecord { protocol_type, generation, protocol, members, .. } = classic.to_record();
    let is_consumer = protocol_type == CONSUMER_PROTOCOL_TYPE;
    let mut snapshots = Vec::with_capacity(members.len());
    for member in members {
        // Only the subscription and assignment of a consumer can be parsed.
        let topics = if is_consumer { member.subscribed_topics().unwrap_or_default() } else { SortedSet::new() };
        let assigned = match &state.transient.resolver {
            Some(resolver) if is_consumer => member.assigned_partitions(resolver.topics()).unwrap_or_default(),
            _ => PartitionSet::default(),
        };
        snapshots.push(describe_member(member, generation, topics, assigned));
    }
    GroupSnapshot {
        group,
        state: classic.state(),
        epoch: generation,
        target_epoch: generation,
        assignor: Assignor::default(),
        members: snapshots,
        protocol: GroupProtocol::Classic { protocol_type, assignor: protocol },
    }
}

fn describe_member(
    member: ClassicMemberRecord,
    generation: Epoch,
    topics: SortedSet<String>,
    assigned: PartitionSet,
) -> MemberDescription {
    let details = MemberDetails {
        instance_id: member.instance_id,
        client_id: member.client_id,
        client_host: member.client_host,
        subscription: Subscription { topics, ..Subscription::default() },
        ..MemberDetails::default()
    };
    MemberDescription {
        member_id: member.member_id,
        details: Some(details),
        node: None,
        epoch: Some(generation),
        phase: ReconciliationPhase::Stable,
        is_replaced: false,
        target: assigned.clone(),
        assigned,
        revoking: PartitionSet::default(),
    }
}
