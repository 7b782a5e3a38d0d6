//! Handles the `ConsumerGroupHeartbeat` requests of Kafka clients (KIP-848).
//!
//! This crate's own members send all their details in every heartbeat, with a sequence number. A Kafka client omits the
//! fields that have not changed. This module fills them in from the member's stored state, and passes the complete
//! request to the `heartbeat` module.

use super::consumer_group::ConsumerGroup;
use super::heartbeat::{self, add_member, check_ids, fenced_epoch_error, fenced_instance_error};
use super::partition_set::PartitionSet;
use super::protocol::{
    ClientHeartbeat, Epoch, HeartbeatIntent, HeartbeatRequest, MemberDetails, MemberReport, PatternScope, Revocation,
    Subscription,
};
use super::reconcile::CurrentAssignment;
use super::state::GroupCoordinatorShard;
use super::{CommandResult, Reply};
use crate::clock::ClockReading;
use crate::error::Result;

/// Completes the heartbeat of a Kafka client from the member's stored state, and handles it like any other.
pub(super) fn decide(state: &mut GroupCoordinatorShard, now: ClockReading, request: ClientHeartbeat) -> CommandResult {
    let details = complete_details(&request, stored_details(state, &request.group, &request.member_id));
    let is_full_request = is_full_request(&request);
    let ClientHeartbeat { group, member_id, instance_id, intent, owned: reported, .. } = request;
    check_ids(&group, &member_id)?;
    let is_join = intent == HeartbeatIntent::Join;
    let consumer_group = state.group(&group).map(|entry| &entry.consumer_group);
    let member = consumer_group.and_then(|consumer_group| consumer_group.member(&member_id));
    if is_join && let Some(consumer_group) = consumer_group {
        check_client_join(&group, &member_id, instance_id.as_ref(), consumer_group)?;
    }
    let current = member.and_then(|member| member.current.as_ref());
    let owned = client_owned_partitions(reported, intent, current);
    // A client has one heartbeat in flight, on an ordered connection, so each counts as its latest.
    let sequence = match state.transient.member_timers(&group, &member_id) {
        Some(timers) => timers.last_sequence + 1,
        None => 1,
    };
    // Each load of the coordinator is a new *incarnation*. The `heartbeat` module trusts `owned` only if the report
    // names the current one, because the heartbeat could otherwise be a delayed one. A client's is always its latest.
    let last_incarnation = Some(state.transient.incarnation);
    let report = MemberReport { sequence, last_incarnation, owned: owned.clone(), revocation: Revocation::AllAtOnce };
    let completed = HeartbeatRequest { group, member_id, intent, details, report };
    // A client keeps its member id when it joins again, so its join is never treated as a duplicate.
    let (events, mut reply) =
        if is_join { add_member(state, now, completed)? } else { heartbeat::decide(state, now, completed)? };
    // The `heartbeat` module leaves the assignment out of the response if it equals `owned`. A Kafka client expects the
    // assignment anyway if it sent all fields, or if the heartbeat changed the group's state.
    let needs_assignment = is_full_request || !events.is_empty();
    if needs_assignment
        && let Reply::Heartbeat(response) = &mut reply
        && response.assignment.is_none()
    {
        response.assignment = Some(owned);
    }
    Ok((events, reply))
}

/// Returns `true` if the client has sent all fields, and not only those that have changed. A join always has them all.
/// In another heartbeat, the rebalance timeout and the owned partitions together are taken as the sign.
fn is_full_request(request: &ClientHeartbeat) -> bool {
    request.intent == HeartbeatIntent::Join || (request.rebalance_timeout.is_some() && request.owned.is_some())
}

/// Fills in the fields that a heartbeat omits. As in Kafka, they also keep their values if a member joins again.
pub(super) fn complete_details(request: &ClientHeartbeat, stored: Option<&MemberDetails>) -> MemberDetails {
    let stored = stored.cloned().unwrap_or_default();
    let topics = request.topics.clone().unwrap_or(stored.subscription.topics);
    let pattern = request.pattern.clone().or(stored.subscription.pattern).filter(|pattern| !pattern.is_empty());
    let pattern_scope = if pattern.is_some() { request.pattern_scope.clone() } else { PatternScope::default() };
    MemberDetails {
        instance_id: request.instance_id.clone().or(stored.instance_id),
        rack: request.rack.clone().or(stored.rack).filter(|rack| !rack.is_empty()),
        client_id: request.client_id.clone(),
        client_host: request.client_host.clone(),
        subscription: Subscription { topics, pattern, pattern_scope },
        assignor: request.assignor.or(stored.assignor),
        rebalance_timeout: request.rebalance_timeout.unwrap_or(stored.rebalance_timeout),
        session_timeout: None,
        process: None,
    }
}

fn stored_details<'a>(state: &'a GroupCoordinatorShard, group: &str, member_id: &str) -> Option<&'a MemberDetails> {
    state.group(group)?.consumer_group.member(member_id)?.details.as_deref()
}

pub(super) fn stored_pattern(state: &GroupCoordinatorShard, group: &str, member_id: &str) -> Option<String> {
    stored_details(state, group, member_id)?.subscription.pattern.clone()
}

/// Checks that a Kafka client may join an existing group with this member id and instance id.
fn check_client_join(
    group: &str,
    member_id: &str,
    instance_id: Option<&String>,
    consumer_group: &ConsumerGroup,
) -> Result<()> {
    // As in Kafka, a client cannot take over the instance id of a member that has not left.
    if let Some(instance_id) = instance_id
        && let Some(owner_id) = consumer_group.instance_owner(instance_id)
        && owner_id != member_id
        && let Some(owner) = consumer_group.member(owner_id)
        && !owner.has_left_temporarily()
    {
        return Err(fenced_instance_error(group, owner));
    }
    // A member that joins again must keep its instance id. It must also not have been *replaced*, which means that
    // another member has taken over that instance id.
    let member = consumer_group.member(member_id);
    let changes_instance_id = member.is_some_and(|member| member.instance_id() != instance_id);
    if changes_instance_id || consumer_group.is_replaced(member_id) {
        return Err(fenced_epoch_error(group, member_id, Epoch(0)));
    }
    Ok(())
}

/// Returns the partitions that a Kafka client counts as owning. If the heartbeat does not list them, the client is
/// assumed to own all that are assigned to it or pending revocation.
fn client_owned_partitions(
    reported: Option<PartitionSet>,
    intent: HeartbeatIntent,
    current: Option<&CurrentAssignment>,
) -> PartitionSet {
    let Some(current) = current else { return reported.unwrap_or_default() };
    let held = current.held();
    let Some(reported) = reported else { return held };
    let is_at_current_epoch = current.epoch().is_some_and(|epoch| intent == HeartbeatIntent::KeepAlive(epoch));
    if is_at_current_epoch {
        // A client may report a partition that it was about to acquire when the coordinator took it back. Ignore such a
        // partition.
        reported.intersection(&held)
    } else {
        // The `heartbeat` module accepts the previous epoch only if the client owns nothing beyond `held`. It needs the
        // whole report to check that.
        reported
    }
}
