//! Handles heartbeats on the coordinator: joining, session renewal, reconciliation and leaving.

use std::sync::Arc;
use std::time::Duration;

use super::consumer_group::{ConsumerGroup, ConsumerGroupMember};
use super::partition_set::PartitionSet;
use super::protocol::{
    ClientHeartbeat, Epoch, HeartbeatIntent, HeartbeatRequest, HeartbeatResponse, MemberDetails, MemberReport,
    ReconciliationPhase, Subscription,
};
use super::reconcile::{CurrentAssignment, Presence};
use super::staged_group::StagedGroup;
use super::state::{GroupCoordinatorShard, MemberTimers, TransientState};
use super::validation::{check_details, check_group_id, check_name, check_timeout};
use super::{CommandResult, Event, Reply};
use crate::clock::ClockReading;
use crate::error::{Error, GroupError, MembershipProblem, Result};

/// Maximum number of departed members that the coordinator remembers so that it can reject their delayed joins.
const MAX_DEPARTED_MEMBERS: usize = 10_000;
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn decide(state: &mut GroupCoordinatorShard, now: ClockReading, request: HeartbeatRequest) -> CommandResult {
    check_ids(&request.group, &request.member_id)?;
    match request.intent {
        HeartbeatIntent::Join => join(state, now, request),
        HeartbeatIntent::KeepAlive(epoch) => keep_alive(state, now, request, epoch),
        HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily => {
            let events = leave(state, now, &request);
            Ok((events, Reply::Left))
        }
    }
}

/// Completes the heartbeat of a Kafka client from the member's stored state, and handles it like any other.
pub(super) fn decide_for_client(
    state: &mut GroupCoordinatorShard,
    now: ClockReading,
    request: ClientHeartbeat,
) -> CommandResult {
    let ClientHeartbeat { group, member_id, intent, topics, pattern, owned, .. } = request;
    check_ids(&group, &member_id)?;
    let is_join = intent == HeartbeatIntent::Join;
    let is_full_request = is_join || (request.rebalance_timeout.is_some() && owned.is_some());
    let consumer_group = state.group(&group).map(|entry| &entry.consumer_group);
    let member = consumer_group.and_then(|consumer_group| consumer_group.member(&member_id));
    if is_join && let Some(consumer_group) = consumer_group {
        check_client_join(&group, &member_id, request.instance_id.as_ref(), consumer_group)?;
    }
    // A join inherits nothing from an earlier membership with the same id.
    let stored = match member {
        Some(member) if !is_join => member.details.as_deref().cloned().unwrap_or_default(),
        _ => MemberDetails::default(),
    };
    let details = MemberDetails {
        instance_id: request.instance_id.or(stored.instance_id),
        rack: request.rack.or(stored.rack).filter(|rack| !rack.is_empty()),
        client_id: request.client_id,
        client_host: request.client_host,
        subscription: Subscription {
            topics: topics.unwrap_or(stored.subscription.topics),
            pattern: pattern.or(stored.subscription.pattern).filter(|pattern| !pattern.is_empty()),
        },
        assignor: request.assignor.or(stored.assignor),
        rebalance_timeout: request.rebalance_timeout.unwrap_or(stored.rebalance_timeout),
        session_timeout: None,
    };
    let current = member.and_then(|member| member.current.as_ref());
    let owned = client_owned_partitions(owned, intent, current);
    // A client has one heartbeat in flight, on an ordered connection, so each counts as its latest.
    let sequence = match state.transient.member_timers(&group, &member_id) {
        Some(timers) => timers.last_sequence + 1,
        None => 1,
    };
    let report = MemberReport { sequence, last_incarnation: Some(state.transient.incarnation), owned: owned.clone() };
    let request = HeartbeatRequest { group, member_id, intent, details, report };
    let (events, mut reply) = if is_join { add_member(state, now, request)? } else { decide(state, now, request)? };
    let needs_assignment = is_full_request || !events.is_empty();
    if needs_assignment
        && let Reply::Heartbeat(response) = &mut reply
        && response.assignment.is_none()
    {
        response.assignment = Some(owned);
    }
    Ok((events, reply))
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
    let member = consumer_group.member(member_id);
    let changes_instance_id = member.is_some_and(|member| member.instance_id() != instance_id);
    if changes_instance_id || consumer_group.is_replaced(member_id) {
        return Err(fenced_epoch_error(group, member_id, Epoch(0)));
    }
    Ok(())
}

/// Returns the partitions that a Kafka client counts as owning. If it omitted them, these are all that it holds.
fn client_owned_partitions(
    reported: Option<PartitionSet>,
    intent: HeartbeatIntent,
    current: Option<&CurrentAssignment>,
) -> PartitionSet {
    let Some(current) = current else { return reported.unwrap_or_default() };
    let held = current.assigned.union(&current.revoking);
    let Some(reported) = reported else { return held };
    let is_at_current_epoch = current.epoch().is_some_and(|epoch| intent == HeartbeatIntent::KeepAlive(epoch));
    if is_at_current_epoch {
        // A client may report a partition that it was about to acquire when the coordinator took it back.
        reported.intersection(&held)
    } else {
        reported
    }
}

fn check_ids(group: &str, member_id: &str) -> Result<()> {
    check_group_id(group)?;
    check_name(member_id, "member id must not be empty", "member id must not exceed 32,767 bytes")
}

fn join(state: &mut GroupCoordinatorShard, now: ClockReading, request: HeartbeatRequest) -> CommandResult {
    let HeartbeatRequest { group, member_id, details, report, .. } = &request;
    let existing = state.group(group).and_then(|entry| entry.consumer_group.member(member_id)).cloned();
    if let Some(member) = existing {
        let session_timeout = negotiate_session_timeout(details, &state.transient)?;
        return handle_duplicate_join(state, group, member_id, &member, report, session_timeout);
    }
    if state.transient.has_left(group, member_id) {
        return Err(unknown_member_error(group, member_id));
    }
    add_member(state, now, request)
}

/// Adds a member that owns no partitions. If it is already in the group, it starts again with its target assignment.
fn add_member(state: &mut GroupCoordinatorShard, now: ClockReading, request: HeartbeatRequest) -> CommandResult {
    let HeartbeatRequest { group, member_id, details, report, .. } = request;
    if state.transient.classic.get(&group).is_some() {
        let reason = "its members use the classic protocol; stop them first, or use another group".to_owned();
        return Err(Error::Group(GroupError::InconsistentGroupProtocol { group, reason }));
    }
    let consumer_group = state.group(&group).map(|group| &group.consumer_group);
    let existing = consumer_group.and_then(|consumer_group| consumer_group.member(&member_id)).cloned();
    check_details(&details)?;
    let session_timeout = negotiate_session_timeout(&details, &state.transient)?;
    let details = to_persisted(details);
    let previous_id = match (consumer_group, &details.instance_id) {
        (Some(consumer_group), Some(instance_id)) => consumer_group.instance_owner(instance_id).cloned(),
        _ => None,
    };
    let limit = state.transient.config.max_members;
    let grows_group = previous_id.is_none() && existing.is_none();
    if grows_group && consumer_group.is_some_and(|consumer_group| consumer_group.assignable_members().count() >= limit)
    {
        return Err(Error::Group(GroupError::GroupMaxSizeReached { group, limit }));
    }
    let mut staged = StagedGroup::new(&group, consumer_group, now.wall);
    if let Some(tombstone) = state.group(&group).and_then(|entry| entry.classic_tombstone(&group)) {
        staged.push(tombstone);
    }
    let Some(resolver) = &mut state.transient.resolver else {
        return Err(Error::Group(GroupError::CoordinatorLoading { group }));
    };
    let event = Event::MemberMetadata {
        group: group.clone(),
        member_id: member_id.clone(),
        details: Some(Arc::new(details.clone())),
    };
    staged.push(event);
    let outcome = if let Some(existing) = existing {
        let needs_rebalance = rejoin_affects_target(&existing, &details);
        let assigned = existing.current.map(|current| current.assigned).unwrap_or_default();
        init_assignment(&mut staged, &member_id, assigned);
        JoinOutcome { needs_rebalance, removed_member_id: None }
    } else if let Some(previous_id) = &previous_id {
        replace_static_member(&mut staged, previous_id, &member_id, &details)
    } else {
        init_assignment(&mut staged, &member_id, PartitionSet::default());
        JoinOutcome { needs_rebalance: true, removed_member_id: None }
    };
    if outcome.needs_rebalance {
        staged.bump_group_epoch();
    }
    staged.update_target_assignment(resolver);
    staged.reconcile(&member_id, Some(&PartitionSet::default()));
    if let Some(removed_member_id) = outcome.removed_member_id {
        state.transient.record_departure(&group, &removed_member_id);
    }
    state.transient.renew_session(&group, &member_id, &report, session_timeout);
    let reply = finish_heartbeat(
        &mut state.transient,
        &group,
        &member_id,
        staged.consumer_group.member(&member_id),
        staged.has_assignment_change(),
        &report,
    );
    Ok((staged.into_events(), reply))
}

/// The effect of a join on the rest of the group.
struct JoinOutcome {
    /// Whether the target assignment must be recomputed.
    needs_rebalance: bool,
    /// The previous owner of the instance id, if it was removed.
    removed_member_id: Option<String>,
}

/// Handles a join from an existing member. The request was either delayed, or retried after a lost response.
fn handle_duplicate_join(
    state: &mut GroupCoordinatorShard,
    group: &str,
    member_id: &str,
    member: &ConsumerGroupMember,
    report: &MemberReport,
    session_timeout: Duration,
) -> CommandResult {
    let Some(entry) = state.group(group) else { return Err(unknown_member_error(group, member_id)) };
    if entry.consumer_group.is_replaced(member_id) {
        return Err(fenced_instance_error(group, member));
    }
    let is_first_epoch = member
        .current
        .as_ref()
        .is_some_and(|current| current.previous_epoch == Epoch(0) && current.presence != Presence::TemporarilyLeft);
    if !is_first_epoch || !report.owned.is_empty() {
        return Err(fenced_epoch_error(group, member_id, Epoch(0)));
    }
    if !state.transient.is_stale_report(group, member_id, report) {
        state.transient.renew_session(group, member_id, report, session_timeout);
    }
    let reply = build_response(&state.transient, group, member_id, member.current.as_ref(), report);
    Ok((Vec::new(), reply))
}

/// Transfers the target assignment of the static member `previous_id` to `member_id`. If the previous member has left
/// or holds no partitions, it is removed and its current assignment is transferred too.
fn replace_static_member(
    staged: &mut StagedGroup,
    previous_id: &str,
    member_id: &str,
    details: &MemberDetails,
) -> JoinOutcome {
    let old = staged.consumer_group.member(previous_id).cloned().unwrap_or_default();
    let target = old.target();
    let needs_rebalance = rejoin_affects_target(&old, details);
    let can_remove = old.has_left_temporarily() || !old.holds_partitions();
    if can_remove {
        staged.remove_member(previous_id);
    } else {
        staged.push(Event::TargetAssignment {
            group: staged.group_id(),
            member_id: previous_id.to_owned(),
            partitions: None,
        });
    }
    if !target.is_empty() {
        staged.push(Event::TargetAssignment {
            group: staged.group_id(),
            member_id: member_id.to_owned(),
            partitions: Some(target),
        });
    }
    if can_remove {
        let assigned = old.current.map(|current| current.assigned).unwrap_or_default();
        init_assignment(staged, member_id, assigned);
        JoinOutcome { needs_rebalance, removed_member_id: Some(previous_id.to_owned()) }
    } else {
        init_assignment(staged, member_id, PartitionSet::default());
        JoinOutcome { needs_rebalance, removed_member_id: None }
    }
}

/// Sets the assignment that a new member's first reconciliation step starts from.
fn init_assignment(staged: &mut StagedGroup, member_id: &str, assigned: PartitionSet) {
    let current = Some(CurrentAssignment::initial(assigned));
    staged.apply_unrecorded(&Event::CurrentAssignment {
        group: staged.group_id(),
        member_id: member_id.to_owned(),
        current,
    });
}

fn keep_alive(
    state: &mut GroupCoordinatorShard,
    now: ClockReading,
    request: HeartbeatRequest,
    epoch: Epoch,
) -> CommandResult {
    let HeartbeatRequest { group, member_id, details, report, .. } = request;
    let Some(entry) = state.group(&group) else { return Err(unknown_member_error(&group, &member_id)) };
    let consumer_group = &entry.consumer_group;
    let member = unfenced_member(&group, &member_id, details.instance_id.as_deref(), consumer_group)?;
    let (Some(old_details), Some(current)) = (&member.details, &member.current) else {
        return Err(fenced_epoch_error(&group, &member_id, epoch));
    };
    if state.transient.resolver.is_none() {
        return Err(Error::Group(GroupError::CoordinatorLoading { group }));
    }
    if state.transient.is_stale_report(&group, &member_id, &report) {
        let reply = build_response(&state.transient, &group, &member_id, Some(current), &report);
        return Ok((Vec::new(), reply));
    }
    let missed_epoch_bump = check_epoch(&group, &member_id, current, epoch, &report)?;
    // A member can report partitions that are not assigned to it only if it received them before the group was deleted
    // and recreated. Epochs restart in a recreated group, so the epoch check alone does not detect this.
    let owns_unassigned = !report.owned.is_subset(&current.assigned.union(&current.revoking));
    if old_details.instance_id != details.instance_id || owns_unassigned {
        return Err(fenced_epoch_error(&group, &member_id, epoch));
    }
    let session_timeout = negotiate_session_timeout(&details, &state.transient)?;
    let details = to_persisted(details);
    let has_changed = **old_details != details;
    if has_changed {
        check_details(&details)?;
    }
    // Sequence numbers are lost when the coordinator is reloaded, so a heartbeat from before the reload cannot be
    // recognized as stale. Therefore trust the reported partitions only if the member has had a response from this
    // incarnation, that is, since the last load.
    let is_report_trusted = report.last_incarnation == Some(state.transient.incarnation);
    let owned = if is_report_trusted { Some(&report.owned) } else { None };
    // Staging copies the group, which is unnecessary if only this member's current assignment can change.
    let is_group_up_to_date = !has_changed && consumer_group.is_target_current();
    if missed_epoch_bump || is_group_up_to_date {
        let next_assignment = if missed_epoch_bump { None } else { consumer_group.next_assignment(&member_id, owned) };
        let member = member.with_assignment(next_assignment.as_ref());
        state.transient.renew_session(&group, &member_id, &report, session_timeout);
        let reply = finish_heartbeat(
            &mut state.transient,
            &group,
            &member_id,
            Some(&member),
            next_assignment.is_some(),
            &report,
        );
        let mut events = Vec::new();
        if let Some(current) = next_assignment {
            events.push(Event::CurrentAssignment { group, member_id, current: Some(current) });
        }
        return Ok((events, reply));
    }
    let mut staged = StagedGroup::new(&group, Some(consumer_group), now.wall);
    if has_changed {
        let needs_rebalance = affects_target(old_details, &details);
        let details = Some(Arc::new(details));
        staged.push(Event::MemberMetadata { group: group.clone(), member_id: member_id.clone(), details });
        if needs_rebalance {
            staged.bump_group_epoch();
        }
    }
    if let Some(resolver) = &mut state.transient.resolver {
        staged.update_target_assignment(resolver);
    }
    staged.reconcile(&member_id, owned);
    state.transient.renew_session(&group, &member_id, &report, session_timeout);
    let reply = finish_heartbeat(
        &mut state.transient,
        &group,
        &member_id,
        staged.consumer_group.member(&member_id),
        staged.has_assignment_change(),
        &report,
    );
    Ok((staged.into_events(), reply))
}

/// Validates the member epoch. Returns `true` if the member still uses its previous epoch, because it missed the
/// response with the current one. The caller then skips reconciliation, so that the member cannot fall two epochs
/// behind.
fn check_epoch(
    group: &str,
    member_id: &str,
    current: &CurrentAssignment,
    epoch: Epoch,
    report: &MemberReport,
) -> Result<bool> {
    let Some(current_epoch) = current.epoch() else { return Err(fenced_epoch_error(group, member_id, epoch)) };
    if epoch == current_epoch {
        return Ok(false);
    }
    let is_previous_epoch = epoch < current_epoch && epoch == current.previous_epoch;
    if is_previous_epoch && report.owned.is_subset(&current.assigned) {
        return Ok(true);
    }
    Err(fenced_epoch_error(group, member_id, epoch))
}

fn leave(state: &mut GroupCoordinatorShard, now: ClockReading, request: &HeartbeatRequest) -> Vec<Event> {
    let HeartbeatRequest { group, member_id, intent, .. } = request;
    let Some(consumer_group) = state.group(group).map(|group| &group.consumer_group) else { return Vec::new() };
    let Some(member) = consumer_group.member(member_id) else { return Vec::new() };
    let is_replaced = consumer_group.is_replaced(member_id);
    let mut staged = StagedGroup::new(group, Some(consumer_group), now.wall);
    let keeps_assignment =
        *intent == HeartbeatIntent::LeaveTemporarily && member.instance_id().is_some() && !is_replaced;
    if keeps_assignment && let Some(current) = &member.current {
        let Presence::Active(previous_epoch) = current.presence else { return Vec::new() };
        let reserved = CurrentAssignment {
            presence: Presence::TemporarilyLeft,
            previous_epoch,
            phase: ReconciliationPhase::Stable,
            assigned: current.assigned.clone(),
            revoking: PartitionSet::default(),
        };
        staged.push(Event::CurrentAssignment {
            group: group.clone(),
            member_id: member_id.clone(),
            current: Some(reserved),
        });
        state.transient.record_temporary_leave(group, member_id);
    } else {
        staged.remove_member(member_id);
        if !is_replaced {
            staged.bump_group_epoch();
        }
        state.transient.record_departure(group, member_id);
    }
    staged.into_events()
}

/// Updates the member's revocation deadline and builds the response.
fn finish_heartbeat(
    transient: &mut TransientState,
    group: &str,
    member_id: &str,
    member: Option<&ConsumerGroupMember>,
    assignment_changed: bool,
    report: &MemberReport,
) -> Reply {
    let elapsed = transient.clock.elapsed();
    if let Some(timers) = transient.member_timers_mut(group, member_id) {
        let rebalance_timeout = match member.and_then(|member| member.details.as_ref()) {
            Some(details) => details.rebalance_timeout,
            None => Duration::ZERO,
        };
        // If this response is lost, the member keeps its partitions until its session expires, so the revocation
        // deadline must not precede the session deadline.
        let deadline = timers.session_deadline.max(elapsed + rebalance_timeout);
        let is_revoking = member.is_some_and(ConsumerGroupMember::is_revoking);
        if !is_revoking {
            timers.revocation_deadline = None;
        } else if assignment_changed || timers.revocation_deadline.is_none() {
            timers.revocation_deadline = Some(deadline);
        }
    }
    let current = member.and_then(|member| member.current.as_ref());
    build_response(transient, group, member_id, current, report)
}

fn build_response(
    transient: &TransientState,
    group: &str,
    member_id: &str,
    current: Option<&CurrentAssignment>,
    report: &MemberReport,
) -> Reply {
    let timers = transient.member_timers(group, member_id);
    let assigned = current.map(|current| current.assigned.clone()).unwrap_or_default();
    let elapsed = transient.clock.elapsed();
    let session_timeout = timers.map(|timers| timers.session_timeout);
    let revocation_deadline = timers.and_then(|timers| timers.revocation_deadline);
    Reply::Heartbeat(HeartbeatResponse {
        sequence: report.sequence,
        epoch: current.and_then(CurrentAssignment::epoch).unwrap_or_default(),
        incarnation: transient.incarnation,
        heartbeat_interval: heartbeat_interval(transient, session_timeout),
        session_timeout: session_timeout.unwrap_or(Duration::ZERO),
        assignment: if assigned == report.owned { None } else { Some(assigned) },
        revocation_timeout: revocation_deadline.map(|deadline| deadline.saturating_sub(elapsed)),
    })
}

/// Returns the configured heartbeat interval, capped at a third of the session timeout so that one late heartbeat does
/// not expire the session.
fn heartbeat_interval(transient: &TransientState, session_timeout: Option<Duration>) -> Duration {
    let mut interval = transient.config.heartbeat_interval;
    if let Some(session_timeout) = session_timeout {
        interval = interval.min(session_timeout / 3);
    }
    interval.max(MIN_HEARTBEAT_INTERVAL)
}

/// Looks up a member, failing if it is unknown or another member has taken over its instance id.
pub(super) fn unfenced_member<'a>(
    group: &str,
    member_id: &str,
    instance_id: Option<&str>,
    consumer_group: &'a ConsumerGroup,
) -> Result<&'a ConsumerGroupMember> {
    if let Some(member) = consumer_group.member(member_id) {
        if consumer_group.is_replaced(member_id) {
            return Err(fenced_instance_error(group, member));
        }
        return Ok(member);
    }
    if let Some(instance_id) = instance_id
        && consumer_group.instance_owner(instance_id).is_some()
    {
        return Err(Error::Group(GroupError::FencedInstanceId {
            group: group.to_owned(),
            instance: instance_id.to_owned(),
        }));
    }
    Err(unknown_member_error(group, member_id))
}

fn fenced_instance_error(group: &str, member: &ConsumerGroupMember) -> Error {
    Error::Group(GroupError::FencedInstanceId {
        group: group.to_owned(),
        instance: member.instance_id().cloned().unwrap_or_default(),
    })
}

pub(super) fn unknown_member_error(group: &str, member_id: &str) -> Error {
    Error::Group(GroupError::UnknownMemberId {
        group: group.to_owned(),
        member: member_id.to_owned(),
        reason: MembershipProblem::Removed,
    })
}

pub(super) fn fenced_epoch_error(group: &str, member_id: &str, epoch: Epoch) -> Error {
    Error::Group(GroupError::FencedMemberEpoch {
        group: group.to_owned(),
        member: member_id.to_owned(),
        epoch: epoch.0,
    })
}

/// Returns whether changing a member's details from `old` to `new` can affect the target assignment.
fn affects_target(old: &MemberDetails, new: &MemberDetails) -> bool {
    old.subscription != new.subscription || old.assignor != new.assignor
}

/// Returns whether the target assignment can change if a member with the details `new` takes the place of `old`.
fn rejoin_affects_target(old: &ConsumerGroupMember, new: &MemberDetails) -> bool {
    match &old.details {
        Some(old_details) => affects_target(old_details, new),
        None => true,
    }
}

/// Reduces `details` to what the member record stores: rounds the rebalance timeout down to whole milliseconds, and
/// drops the session timeout.
fn to_persisted(details: MemberDetails) -> MemberDetails {
    let millis = u64::try_from(details.rebalance_timeout.as_millis()).unwrap_or(u64::MAX);
    MemberDetails { session_timeout: None, rebalance_timeout: Duration::from_millis(millis), ..details }
}

/// Returns the requested session timeout, capped at the configured one.
fn negotiate_session_timeout(details: &MemberDetails, transient: &TransientState) -> Result<Duration> {
    let max_timeout = transient.config.session_timeout;
    let session_timeout = details.session_timeout.unwrap_or(max_timeout).min(max_timeout);
    check_timeout("session_timeout", session_timeout)?;
    Ok(session_timeout)
}

impl TransientState {
    pub(super) fn member_timers(&self, group: &str, member_id: &str) -> Option<&MemberTimers> {
        self.timers.get(group)?.get(member_id)
    }

    fn member_timers_mut(&mut self, group: &str, member_id: &str) -> Option<&mut MemberTimers> {
        self.timers.get_mut(group)?.get_mut(member_id)
    }

    /// Returns whether this incarnation has already handled this heartbeat of the member, or a later one.
    fn is_stale_report(&self, group: &str, member_id: &str, report: &MemberReport) -> bool {
        self.member_timers(group, member_id).is_some_and(|timers| report.sequence <= timers.last_sequence)
    }

    /// Renews the member's session. Call this only for the heartbeat with the member's highest sequence number so far.
    fn renew_session(&mut self, group: &str, member_id: &str, report: &MemberReport, session_timeout: Duration) {
        let group_timers = self.timers.entry(group.to_owned()).or_default();
        let previous = group_timers.get(member_id);
        // An earlier response may have granted a longer session, which the member relies on until this response
        // arrives. The deadline therefore never moves earlier.
        let mut session_deadline = self.clock.elapsed() + session_timeout;
        if let Some(previous) = previous {
            session_deadline = session_deadline.max(previous.session_deadline);
        }
        let revocation_deadline = previous.and_then(|timers| timers.revocation_deadline);
        group_timers.insert(
            member_id.to_owned(),
            MemberTimers { last_sequence: report.sequence, session_timeout, session_deadline, revocation_deadline },
        );
    }

    fn record_temporary_leave(&mut self, group: &str, member_id: &str) {
        let elapsed = self.clock.elapsed();
        if let Some(timers) = self.member_timers_mut(group, member_id) {
            timers.session_deadline = elapsed + timers.session_timeout;
            timers.revocation_deadline = None;
        }
    }

    /// Drops the member's timers, and remembers its id for two session timeouts in order to reject delayed joins.
    pub(super) fn record_departure(&mut self, group: &str, member_id: &str) {
        if let Some(group_timers) = self.timers.get_mut(group) {
            group_timers.remove(member_id);
            if group_timers.is_empty() {
                self.timers.remove(group);
            }
        }
        let elapsed = self.clock.elapsed();
        if self.departed.len() >= MAX_DEPARTED_MEMBERS {
            self.departed.retain(|_, expires_at| *expires_at > elapsed);
        }
        if self.departed.len() >= MAX_DEPARTED_MEMBERS {
            self.departed.pop_first();
        }
        self.departed.insert(departed_key(group, member_id), elapsed + 2 * self.config.session_timeout);
    }

    fn has_left(&self, group: &str, member_id: &str) -> bool {
        let expires_at = self.departed.get(&departed_key(group, member_id));
        expires_at.is_some_and(|expires_at| *expires_at > self.clock.elapsed())
    }
}

fn departed_key(group: &str, member_id: &str) -> String {
    format!("{group}\0{member_id}")
}
