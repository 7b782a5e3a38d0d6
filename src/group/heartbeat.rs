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
use crate::error::{Error, MembershipProblem, Result};

/// Maximum number of departed members that the coordinator remembers so that it can reject their delayed joins.
const MAX_DEPARTED_MEMBERS: usize = 10_000;
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn decide(state: &mut GroupCoordinatorShard, now: ClockReading, request: HeartbeatRequest) -> CommandResult {
    check_ids(&request.group, &request.member_id)?;
    match request.intent {
        HeartbeatIntent::Join => join(state, now, request),
        HeartbeatIntent::KeepAlive(epoch) => keep_alive(state, now, request, epoch),
        HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily => Ok((leave(state, now, &request), Reply::Left)),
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
    let is_full = is_join || request.rebalance_timeout.is_some() && owned.is_some();
    let consumer_group = state.group(&group).map(|entry| &entry.consumer_group);
    let member = consumer_group.and_then(|consumer_group| consumer_group.member(&member_id));
    if let Some(consumer_group) = consumer_group.filter(|_| is_join) {
        // As in Kafka, a client cannot take over the instance id of a member that has not left.
        let owner = request.instance_id.as_ref().and_then(|instance_id| consumer_group.instance_owner(instance_id));
        let owner = owner.filter(|owner| **owner != member_id).and_then(|owner| consumer_group.member(owner));
        if let Some(owner) = owner.filter(|owner| !owner.has_left_temporarily()) {
            return Err(fenced_instance_error(&group, owner));
        }
        if member.is_some_and(|member| member.instance_id() != request.instance_id.as_ref())
            || consumer_group.is_replaced(&member_id)
        {
            return Err(fenced_epoch_error(&group, &member_id, Epoch(0)));
        }
    }
    let stored = member.filter(|_| !is_join).and_then(|member| member.details.as_deref()).cloned().unwrap_or_default();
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
    let held = current.map(|current| current.assigned.union(&current.revoking)).unwrap_or_default();
    let owned = match owned {
        // A client may report a partition that it was about to acquire when the coordinator took it back.
        Some(owned) if current.and_then(CurrentAssignment::epoch).map(HeartbeatIntent::KeepAlive) == Some(intent) => {
            owned.intersection(&held)
        }
        owned => owned.unwrap_or(held),
    };
    // A client has one heartbeat in flight, on an ordered connection, so each counts as its latest.
    let sequence = state.transient.member_timers(&group, &member_id).map_or(0, |timers| timers.last_sequence) + 1;
    let report = MemberReport { sequence, last_incarnation: Some(state.transient.incarnation), owned: owned.clone() };
    let request = HeartbeatRequest { group, member_id, intent, details, report };
    let (events, mut reply) = if is_join { add_member(state, now, request) } else { decide(state, now, request) }?;
    if let Reply::Heartbeat(response) = &mut reply
        && (is_full || !events.is_empty())
    {
        response.assignment.get_or_insert(owned);
    }
    Ok((events, reply))
}

fn check_ids(group: &str, member_id: &str) -> Result<()> {
    check_group_id(group)?;
    check_name(member_id, "member id must not be empty", "member id must not exceed 32,767 bytes")
}

fn join(state: &mut GroupCoordinatorShard, now: ClockReading, request: HeartbeatRequest) -> CommandResult {
    let HeartbeatRequest { group, member_id, details, report, .. } = &request;
    if let Some(member) = state.group(group).and_then(|entry| entry.consumer_group.member(member_id)).cloned() {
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
        return Err(Error::InconsistentGroupProtocol { group, reason });
    }
    let consumer_group = state.group(&group).map(|group| &group.consumer_group);
    let existing = consumer_group.and_then(|consumer_group| consumer_group.member(&member_id)).cloned();
    check_details(&details)?;
    let session_timeout = negotiate_session_timeout(&details, &state.transient)?;
    let details = to_persisted(details);
    let previous_id =
        details.instance_id.as_ref().and_then(|instance_id| consumer_group?.instance_owner(instance_id)).cloned();
    let limit = state.transient.config.max_members;
    if previous_id.is_none()
        && existing.is_none()
        && consumer_group.is_some_and(|consumer_group| consumer_group.assignable_members().count() >= limit)
    {
        return Err(Error::GroupMaxSizeReached { group, limit });
    }
    let mut staged = StagedGroup::new(&group, consumer_group, now.wall);
    if let Some(tombstone) = state.group(&group).and_then(|entry| entry.classic_tombstone(&group)) {
        staged.push(tombstone);
    }
    let Some(resolver) = &mut state.transient.resolver else { return Err(Error::CoordinatorLoading { group }) };
    let event = Event::MemberMetadata {
        group: group.clone(),
        member_id: member_id.clone(),
        details: Some(Arc::new(details.clone())),
    };
    staged.push(event);
    let (needs_rebalance, removed) = if let Some(existing) = existing {
        init_assignment(&mut staged, &member_id, existing.current.map(|current| current.assigned).unwrap_or_default());
        (existing.details.is_none_or(|old| affects_target(&old, &details)), None)
    } else if let Some(previous_id) = &previous_id {
        replace_static_member(&mut staged, previous_id, &member_id, &details)
    } else {
        init_assignment(&mut staged, &member_id, PartitionSet::default());
        (true, None)
    };
    if needs_rebalance {
        staged.bump_group_epoch();
    }
    staged.update_target_assignment(resolver);
    staged.reconcile(&member_id, Some(&PartitionSet::default()));
    if let Some(removed) = removed {
        state.transient.record_departure(&group, &removed);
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
    let is_stale =
        state.transient.member_timers(group, member_id).is_some_and(|timers| report.sequence <= timers.last_sequence);
    if !is_stale {
        state.transient.renew_session(group, member_id, report, session_timeout);
    }
    Ok((Vec::new(), build_response(&state.transient, group, member_id, member.current.as_ref(), report)))
}

/// Transfers the target assignment of the static member `previous_id` to `member_id`. If the previous member has left
/// or holds no partitions, it is removed and its current assignment is transferred too.
///
/// Returns whether the target assignment must be recomputed, and the previous member's id if it was removed.
fn replace_static_member(
    staged: &mut StagedGroup,
    previous_id: &str,
    member_id: &str,
    details: &MemberDetails,
) -> (bool, Option<String>) {
    let old = staged.consumer_group.member(previous_id).cloned().unwrap_or_default();
    let partitions = Some(old.target()).filter(|target| !target.is_empty());
    let needs_rebalance = old.details.as_deref().is_none_or(|old| affects_target(old, details));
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
    if partitions.is_some() {
        staged.push(Event::TargetAssignment { group: staged.group_id(), member_id: member_id.to_owned(), partitions });
    }
    let assigned = old.current.filter(|_| can_remove).map(|current| current.assigned).unwrap_or_default();
    init_assignment(staged, member_id, assigned);
    (needs_rebalance, can_remove.then(|| previous_id.to_owned()))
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
        return Err(Error::CoordinatorLoading { group });
    }
    if state.transient.member_timers(&group, &member_id).is_some_and(|timers| report.sequence <= timers.last_sequence) {
        return Ok((Vec::new(), build_response(&state.transient, &group, &member_id, Some(current), &report)));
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
    let owned = (report.last_incarnation == Some(state.transient.incarnation)).then_some(&report.owned);
    if missed_epoch_bump || !has_changed && consumer_group.is_target_current() {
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
        let event =
            next_assignment.map(|current| Event::CurrentAssignment { group, member_id, current: Some(current) });
        return Ok((event.into_iter().collect(), reply));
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
    match current.epoch() {
        Some(current_epoch) if current_epoch == epoch => Ok(false),
        Some(current_epoch)
            if epoch < current_epoch
                && epoch == current.previous_epoch
                && report.owned.is_subset(&current.assigned) =>
        {
            Ok(true)
        }
        _ => Err(fenced_epoch_error(group, member_id, epoch)),
    }
}

fn leave(state: &mut GroupCoordinatorShard, now: ClockReading, request: &HeartbeatRequest) -> Vec<Event> {
    let HeartbeatRequest { group, member_id, intent, .. } = request;
    let Some(consumer_group) = state.group(group).map(|group| &group.consumer_group) else { return Vec::new() };
    let Some(member) = consumer_group.member(member_id) else { return Vec::new() };
    let is_replaced = consumer_group.is_replaced(member_id);
    let mut staged = StagedGroup::new(group, Some(consumer_group), now.wall);
    match &member.current {
        Some(current)
            if *intent == HeartbeatIntent::LeaveTemporarily && member.instance_id().is_some() && !is_replaced =>
        {
            let Presence::Active(previous_epoch) = current.presence else { return Vec::new() };
            let (assigned, revoking) = (current.assigned.clone(), PartitionSet::default());
            let suspended = CurrentAssignment {
                presence: Presence::TemporarilyLeft,
                previous_epoch,
                phase: ReconciliationPhase::Stable,
                assigned,
                revoking,
            };
            let current = Some(suspended);
            staged.push(Event::CurrentAssignment { group: group.clone(), member_id: member_id.clone(), current });
            state.transient.record_temporary_leave(group, member_id);
        }
        _ => {
            staged.remove_member(member_id);
            if !is_replaced {
                staged.bump_group_epoch();
            }
            state.transient.record_departure(group, member_id);
        }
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
    if let Some(timers) = transient.timers.get_mut(group).and_then(|group_timers| group_timers.get_mut(member_id)) {
        let details = member.and_then(|member| member.details.as_ref());
        let rebalance_timeout = details.map_or(Duration::ZERO, |details| details.rebalance_timeout);
        // If this response is lost, the member keeps its partitions until its session expires, so the revocation
        // deadline must not precede the session deadline.
        let deadline = timers.session_deadline.max(elapsed + rebalance_timeout);
        timers.revocation_deadline = match timers.revocation_deadline {
            _ if !member.is_some_and(ConsumerGroupMember::is_revoking) => None,
            Some(existing_deadline) if !assignment_changed => Some(existing_deadline),
            _ => Some(deadline),
        };
    }
    build_response(transient, group, member_id, member.and_then(|member| member.current.as_ref()), report)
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
    Reply::Heartbeat(HeartbeatResponse {
        sequence: report.sequence,
        epoch: current.and_then(CurrentAssignment::epoch).unwrap_or_default(),
        incarnation: transient.incarnation,
        heartbeat_interval: heartbeat_interval(transient, timers.map(|timers| timers.session_timeout)),
        session_timeout: timers.map_or(Duration::ZERO, |timers| timers.session_timeout),
        assignment: Some(assigned).filter(|assigned| *assigned != report.owned),
        revocation_timeout: timers
            .and_then(|timers| timers.revocation_deadline)
            .map(|deadline| deadline.saturating_sub(elapsed)),
    })
}

/// Returns the configured heartbeat interval, capped at a third of the session timeout so that one late heartbeat does
/// not expire the session.
fn heartbeat_interval(transient: &TransientState, session_timeout: Option<Duration>) -> Duration {
    let max_interval = session_timeout.map_or(Duration::MAX, |session_timeout| session_timeout / 3);
    transient.config.heartbeat_interval.min(max_interval).max(MIN_HEARTBEAT_INTERVAL)
}

/// Looks up a member, failing if it is unknown or another member has taken over its instance id.
pub(super) fn unfenced_member<'a>(
    group: &str,
    member_id: &str,
    instance_id: Option<&str>,
    consumer_group: &'a ConsumerGroup,
) -> Result<&'a ConsumerGroupMember> {
    let instance_owner = instance_id.and_then(|instance_id| consumer_group.instance_owner(instance_id));
    match consumer_group.member(member_id) {
        Some(member) if consumer_group.is_replaced(member_id) => Err(fenced_instance_error(group, member)),
        Some(member) => Ok(member),
        None if instance_owner.is_some() => Err(Error::FencedInstanceId {
            group: group.to_owned(),
            instance: instance_id.unwrap_or_default().to_owned(),
        }),
        None => Err(unknown_member_error(group, member_id)),
    }
}

fn fenced_instance_error(group: &str, member: &ConsumerGroupMember) -> Error {
    Error::FencedInstanceId { group: group.to_owned(), instance: member.instance_id().cloned().unwrap_or_default() }
}

pub(super) fn unknown_member_error(group: &str, member_id: &str) -> Error {
    Error::UnknownMemberId { group: group.to_owned(), member: member_id.to_owned(), reason: MembershipProblem::Removed }
}

pub(super) fn fenced_epoch_error(group: &str, member_id: &str, epoch: Epoch) -> Error {
    Error::FencedMemberEpoch { group: group.to_owned(), member: member_id.to_owned(), epoch: epoch.0 }
}

/// Returns whether changing a member's details from `old` to `new` can affect the target assignment.
fn affects_target(old: &MemberDetails, new: &MemberDetails) -> bool {
    old.subscription != new.subscription || old.assignor != new.assignor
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
    let session_timeout = details.session_timeout.map_or(max_timeout, |requested| requested.min(max_timeout));
    check_timeout("session_timeout", session_timeout)?;
    Ok(session_timeout)
}

impl TransientState {
    pub(super) fn member_timers(&self, group: &str, member_id: &str) -> Option<&MemberTimers> {
        self.timers.get(group)?.get(member_id)
    }

    /// Renews the member's session. Call this only for the heartbeat with the member's highest sequence number so far.
    fn renew_session(&mut self, group: &str, member_id: &str, report: &MemberReport, session_timeout: Duration) {
        let group_timers = self.timers.entry(group.to_owned()).or_default();
        let previous = group_timers.get(member_id);
        // An earlier response may have granted a longer session, which the member relies on until this response
        // arrives. The deadline therefore never moves earlier.
        let granted_deadline = previous.map_or(Duration::ZERO, |timers| timers.session_deadline);
        let session_deadline = granted_deadline.max(self.clock.elapsed() + session_timeout);
        let revocation_deadline = previous.and_then(|timers| timers.revocation_deadline);
        group_timers.insert(
            member_id.to_owned(),
            MemberTimers { last_sequence: report.sequence, session_timeout, session_deadline, revocation_deadline },
        );
    }

    fn record_temporary_leave(&mut self, group: &str, member_id: &str) {
        let elapsed = self.clock.elapsed();
        if let Some(timers) = self.timers.get_mut(group).and_then(|group_timers| group_timers.get_mut(member_id)) {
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
