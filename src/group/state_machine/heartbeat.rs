//! Handles the heartbeats of the consumer protocol (KIP-848) on the coordinator.
//!
//! A heartbeat joins a group, keeps a session alive, or leaves. The first two take these steps:
//!
//! 1. Validate the request, and store the member's details if they are new.
//! 2. If the members or subscriptions have changed, bump the group epoch and compute a new target assignment.
//! 3. *Reconcile* the member: move its current assignment one step towards its target.
//! 4. Renew its session, and build the response.
//!
//! A heartbeat carries the member's *details*, such as its subscription and timeouts. It also carries a *report*: a
//! sequence number, and the partitions that the member owns.
//!
//! A handler returns events, and does not apply them. If one step depends on the events of another, they are *staged*:
//! applied to a copy of the group. Only the session timers, which are not persisted, are changed directly.
//!
//! A *static* member has an instance id. It is *replaced* when another member joins with the same instance id. If it
//! may still be reading, it stays in the group and keeps its partitions until it leaves or expires, but its heartbeats
//! fail.

use std::sync::Arc;
use std::time::Duration;

use super::consumer_group::{ConsumerGroup, ConsumerGroupMember};
use super::member_size::member_bytes;
use super::partition_set::PartitionSet;
use super::protocol::{
    Epoch, HeartbeatIntent, HeartbeatRequest, HeartbeatResponse, MemberDetails, MemberReport, PatternScope, Revocation,
    Subscription,
};
use super::reconcile::{CurrentAssignment, Presence};
use super::staged_group::StagedGroup;
use super::state::{GroupCoordinatorShard, TransientState};
use super::validation::{check_details, check_group_id, check_name, check_timeout};
use super::{CommandResult, Event, Reply};
use crate::clock::ClockReading;
use crate::error::{Error, MembershipProblem, OtherError, Result};
use crate::protocol::round_down_to_millis;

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

pub(super) fn check_ids(group: &str, member_id: &str) -> Result<()> {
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
    // Member ids are never reused. If this member has already left, the join is a delayed request from before it left.
    if state.transient.has_left(group, member_id) {
        return Err(unknown_member_error(group, member_id));
    }
    add_member(state, now, request)
}

/// Adds a member that owns no partitions.
///
/// Only a Kafka client can be in the group already. It keeps its member id when it joins again, so `client_heartbeat`
/// calls this function without going through [`join`]. Such a member keeps its target assignment, and its
/// reconciliation starts over.
pub(super) fn add_member(
    state: &mut GroupCoordinatorShard,
    now: ClockReading,
    request: HeartbeatRequest,
) -> CommandResult {
    let HeartbeatRequest { group, member_id, details, report, .. } = request;
    if state.transient.classic.get(&group).is_some() {
        let reason = "its members use the classic protocol; stop them first, or use another group".to_owned();
        return Err(Error::InconsistentGroupProtocol { group, reason });
    }
    let consumer_group = state.group(&group).map(|group| &group.consumer_group);
    check_details(&details)?;
    let session_timeout = negotiate_session_timeout(&details, &state.transient)?;
    let details = to_persisted(details, session_timeout);
    let limit = state.transient.config.max_members;
    if let Some(consumer_group) = consumer_group
        && grows_group(consumer_group, &member_id, &details)
        && consumer_group.assignable_members().count() >= limit
    {
        return Err(Error::GroupMaxSizeReached { group, limit });
    }

    let mut staged = StagedGroup::new(&group, consumer_group, now.wall);
    // The group may have used the classic protocol before it became empty. Delete that protocol's record.
    if let Some(tombstone) = state.group(&group).and_then(|entry| entry.classic_tombstone(&group)) {
        staged.push(tombstone);
    }
    let Some(resolver) = &mut state.transient.resolver else {
        return Err(Error::Other(OtherError::CoordinatorLoading { group }));
    };
    let outcome = stage_join(&mut staged, &member_id, &details);
    if outcome.needs_rebalance {
        staged.bump_group_epoch();
    }
    staged.update_target_assignment(resolver);
    staged.reconcile(&member_id, Some(&PartitionSet::default()), report.revocation);
    let update = MemberUpdate::from_staged(staged, &member_id);

    if let Some(removed_member_id) = outcome.removed_member_id {
        state.transient.record_departure(&group, &removed_member_id);
    }
    state.transient.renew_session(&group, &member_id, &report, session_timeout);
    let reply = finish_heartbeat(&mut state.transient, &group, &member_id, &update, &report);
    Ok((update.events, reply))
}

/// Returns `true` if the joining member is neither in the group nor replaces a static member.
fn grows_group(consumer_group: &ConsumerGroup, member_id: &str, details: &MemberDetails) -> bool {
    consumer_group.member(member_id).is_none() && previous_instance_owner(consumer_group, details).is_none()
}

/// Returns the id of the member that has the instance id in `details`, if any.
fn previous_instance_owner(consumer_group: &ConsumerGroup, details: &MemberDetails) -> Option<String> {
    let instance_id = details.instance_id.as_ref()?;
    consumer_group.instance_owner(instance_id).cloned()
}

/// Stages the details of a joining member, and the assignment that it starts with.
fn stage_join(staged: &mut StagedGroup, member_id: &str, details: &MemberDetails) -> JoinOutcome {
    let existing = staged.consumer_group.member(member_id).cloned();
    let previous_id = previous_instance_owner(&staged.consumer_group, details);
    stage_details(staged, member_id, details.clone());
    if let Some(existing) = existing {
        let needs_rebalance = rejoin_affects_target(&existing, details);
        let assigned = existing.current.map_or_default(|current| current.assigned);
        init_assignment(staged, member_id, assigned);
        JoinOutcome { needs_rebalance, removed_member_id: None }
    } else if let Some(previous_id) = &previous_id {
        replace_static_member(staged, previous_id, member_id, details)
    } else {
        init_assignment(staged, member_id, PartitionSet::default());
        JoinOutcome { needs_rebalance: true, removed_member_id: None }
    }
}

fn stage_details(staged: &mut StagedGroup, member_id: &str, details: MemberDetails) {
    let details = Some(Arc::new(details));
    staged.push(Event::MemberMetadata { group: staged.group_id(), member_id: member_id.to_owned(), details });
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
    // A retry is valid only if the member has made no progress since its join: it is still at the first epoch that it
    // was given, and owns nothing.
    let is_first_epoch = member
        .current
        .as_ref()
        .is_some_and(|current| current.previous_epoch == Epoch(0) && current.presence != Presence::TemporarilyLeft);
    if !is_first_epoch || !report.owned.is_empty() {
        return Err(fenced_epoch_error(group, member_id, Epoch(0)));
    }
    let mut events = Vec::new();
    if !state.transient.is_stale_report(group, member_id, report) {
        state.transient.renew_session(group, member_id, report, session_timeout);
        events.extend(extend_stored_session(group, member_id, member, session_timeout));
    }
    let reply = build_response(&state.transient, group, member_id, member.current.as_ref(), report);
    Ok((events, reply))
}

/// Returns the event that raises the session timeout in the member's record to `session_timeout`, if it is shorter.
///
/// In a cluster, the coordinator lowers the stored timeout while a member is silent, and the next coordinator waits
/// only for the stored time. A response lets the member read for a full session again, so the record must be raised
/// first. Most heartbeats need not call this function: a lowered timeout makes their details differ from the stored
/// ones, so [`keep_alive`] stores them again. A duplicate join and a heartbeat at the previous epoch do call it.
fn extend_stored_session(
    group: &str,
    member_id: &str,
    member: &ConsumerGroupMember,
    session_timeout: Duration,
) -> Option<Event> {
    let stored = member.details.as_deref()?;
    // A record without a timeout stands for the configured one, which is the longest that a member can get.
    let stored_timeout = stored.session_timeout?;
    if stored_timeout >= session_timeout {
        return None;
    }
    let details = Some(Arc::new(MemberDetails { session_timeout: Some(session_timeout), ..stored.clone() }));
    Some(Event::MemberMetadata { group: group.to_owned(), member_id: member_id.to_owned(), details })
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
    if old.has_left_temporarily() || !old.holds_partitions() {
        staged.remove_member(previous_id);
        inherit_target(staged, member_id, target);
        let assigned = old.current.map_or_default(|current| current.assigned);
        init_assignment(staged, member_id, assigned);
        JoinOutcome { needs_rebalance, removed_member_id: Some(previous_id.to_owned()) }
    } else {
        // The previous member may still be reading. It keeps its current assignment, and the new member waits for it.
        let group = staged.group_id();
        staged.push(Event::TargetAssignment { group, member_id: previous_id.to_owned(), partitions: None });
        inherit_target(staged, member_id, target);
        init_assignment(staged, member_id, PartitionSet::default());
        JoinOutcome { needs_rebalance, removed_member_id: None }
    }
}

fn inherit_target(staged: &mut StagedGroup, member_id: &str, target: PartitionSet) {
    if !target.is_empty() {
        let group = staged.group_id();
        staged.push(Event::TargetAssignment { group, member_id: member_id.to_owned(), partitions: Some(target) });
    }
}

/// Sets the assignment that a new member's first reconciliation step starts from. This stages no event, because that
/// step writes the member's current assignment.
fn init_assignment(staged: &mut StagedGroup, member_id: &str, assigned: PartitionSet) {
    let current = Some(CurrentAssignment::initial(assigned));
    staged.apply_unrecorded(&Event::CurrentAssignment {
        group: staged.group_id(),
        member_id: member_id.to_owned(),
        current,
    });
}

/// Handles a heartbeat from a member that has already joined, and whose member epoch is `epoch`.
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
    // The resolver maps subscriptions to topics. The coordinator creates it when it first receives the topic metadata.
    let has_topic_metadata = state.transient.resolver.is_some();
    if !has_topic_metadata {
        return Err(Error::Other(OtherError::CoordinatorLoading { group }));
    }
    // A delayed or duplicated heartbeat gets the current state, and changes nothing.
    if state.transient.is_stale_report(&group, &member_id, &report) {
        let reply = build_response(&state.transient, &group, &member_id, Some(current), &report);
        return Ok((Vec::new(), reply));
    }
    let sent_epoch = check_epoch(&group, &member_id, current, epoch, &report)?;
    // A member can report partitions that are not assigned to it only if it received them before the group was deleted
    // and recreated. Epochs restart in a recreated group, so the epoch check alone does not detect this.
    let owns_unassigned = !report.owned.is_subset(&current.held());
    if old_details.instance_id != details.instance_id || owns_unassigned {
        return Err(fenced_epoch_error(&group, &member_id, epoch));
    }
    let session_timeout = negotiate_session_timeout(&details, &state.transient)?;
    let details = to_persisted(details, session_timeout);
    // This is also true if the coordinator has lowered the stored session timeout. Storing the details raises it again.
    let details_changed = **old_details != details;
    if details_changed {
        check_details(&details)?;
    }
    let owned = trusted_owned_partitions(&state.transient, &report);

    let update = if sent_epoch == SentEpoch::Previous {
        // The member has missed a response, and only its current and previous epochs are accepted. Skip the
        // reconciliation, because another new epoch would fence the member if it missed this response too.
        let mut update = MemberUpdate::unchanged(member);
        update.events.extend(extend_stored_session(&group, &member_id, member, session_timeout));
        update
    } else if !details_changed && consumer_group.is_target_current() {
        // Only this member's current assignment can change, so avoid staging, which copies the group.
        match consumer_group.next_assignment(&member_id, owned, report.revocation) {
            Some(next) => MemberUpdate {
                member: Some(member.with_assignment(next.clone())),
                assignment_changed: true,
                events: consumer_group.assignment_events(&group, &member_id, next),
            },
            None => MemberUpdate::unchanged(member),
        }
    } else {
        let mut staged = StagedGroup::new(&group, Some(consumer_group), now.wall);
        if details_changed {
            let sharing_members = members_sharing_matches(&group, consumer_group, &member_id, &details);
            stage_changed_details(&mut staged, &member_id, old_details, details, sharing_members);
        }
        if let Some(resolver) = &mut state.transient.resolver {
            staged.update_target_assignment(resolver);
        }
        staged.reconcile(&member_id, owned, report.revocation);
        MemberUpdate::from_staged(staged, &member_id)
    };

    state.transient.renew_session(&group, &member_id, &report, session_timeout);
    let reply = finish_heartbeat(&mut state.transient, &group, &member_id, &update, &report);
    Ok((update.events, reply))
}

/// Returns the partitions that the member reports as its own, or `None` if the report may be outdated. With `None`,
/// reconciliation releases none of the member's partitions.
///
/// Each load of the coordinator starts a new *incarnation*, which does not know the members' sequence numbers. It
/// therefore cannot recognize a delayed heartbeat from before the load. A report is trusted only if the member sent it
/// after it had received a response from this incarnation.
fn trusted_owned_partitions<'a>(transient: &TransientState, report: &'a MemberReport) -> Option<&'a PartitionSet> {
    if report.last_incarnation == Some(transient.incarnation) { Some(&report.owned) } else { None }
}

/// Stages a member's `new` details, and gives its new subscription to `sharing_members` too. Bumps the group epoch if
/// the change can affect the target assignment.
fn stage_changed_details(
    staged: &mut StagedGroup,
    member_id: &str,
    old: &MemberDetails,
    new: MemberDetails,
    sharing_members: Vec<(&str, &MemberDetails)>,
) {
    let needs_rebalance = affects_target(old, &new);
    for (other_id, other) in sharing_members {
        let subscription = new.subscription.clone();
        stage_details(staged, other_id, MemberDetails { subscription, ..other.clone() });
    }
    stage_details(staged, member_id, new);
    if needs_rebalance {
        staged.bump_group_epoch();
    }
}

/// If the pattern of `member_id` has begun to match more topics, returns the other members that get those topics too.
/// They are the members that had the same subscription as `member_id`.
///
/// A Kafka client's subscription lists the topics that match its pattern and that it may describe. The list is updated
/// at the client's own heartbeat. Suppose that three members subscribe to `orders.*`, and `orders-eu` is created with 6
/// partitions. If the match were not shared, the first member to send a heartbeat would get all 6, only to give up 4.
///
/// A member that is not authorized to describe the topic drops it at its next heartbeat, before it is assigned any of
/// its partitions. Only additions are shared, so two members with different permissions cannot keep adding and removing
/// the topic for each other.
pub(super) fn members_sharing_matches<'a>(
    group_id: &str,
    group: &'a ConsumerGroup,
    member_id: &str,
    new: &MemberDetails,
) -> Vec<(&'a str, &'a MemberDetails)> {
    /// Limits the records of one heartbeat. The members of a larger group find the topics themselves.
    const MAX_SHARED_BYTES: usize = 512 << 10;

    let Some(old) = group.member(member_id).and_then(|member| member.details.as_deref()) else { return Vec::new() };
    if !only_adds_matches(&old.subscription, &new.subscription) {
        return Vec::new();
    }
    let added_bytes = member_bytes(group_id, member_id, new).saturating_sub(member_bytes(group_id, member_id, old));
    let mut members = Vec::new();
    let mut bytes = 0;
    for (id, _, details) in group.assignable_members() {
        if id != member_id && details.subscription == old.subscription {
            members.push((id.as_str(), &**details));
            bytes += member_bytes(group_id, id, details) + added_bytes;
        }
    }
    if bytes <= MAX_SHARED_BYTES { members } else { Vec::new() }
}

fn only_adds_matches(old: &Subscription, new: &Subscription) -> bool {
    let PatternScope::Authorized(before) = &old.pattern_scope else { return false };
    let PatternScope::Authorized(after) = &new.pattern_scope else { return false };
    old.topics == new.topics && old.pattern == new.pattern && before.len() < after.len() && before.is_subset(after)
}

/// The events of a heartbeat, and their effect on the member that sent it.
struct MemberUpdate {
    /// The member once `events` are applied.
    member: Option<ConsumerGroupMember>,
    assignment_changed: bool,
    events: Vec<Event>,
}

impl MemberUpdate {
    fn unchanged(member: &ConsumerGroupMember) -> Self {
        Self { member: Some(member.clone()), assignment_changed: false, events: Vec::new() }
    }

    fn from_staged(staged: StagedGroup, member_id: &str) -> Self {
        Self {
            member: staged.consumer_group.member(member_id).cloned(),
            assignment_changed: staged.has_assignment_change(),
            events: staged.into_events(),
        }
    }
}

/// A valid member epoch in a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SentEpoch {
    Current,
    /// The member has missed the response with its current epoch.
    Previous,
}

fn check_epoch(
    group: &str,
    member_id: &str,
    current: &CurrentAssignment,
    epoch: Epoch,
    report: &MemberReport,
) -> Result<SentEpoch> {
    let Some(current_epoch) = current.epoch() else { return Err(fenced_epoch_error(group, member_id, epoch)) };
    if epoch == current_epoch {
        return Ok(SentEpoch::Current);
    }
    let is_previous_epoch = epoch < current_epoch && epoch == current.previous_epoch;
    if is_previous_epoch && report.owned.is_subset(&current.held()) {
        return Ok(SentEpoch::Previous);
    }
    Err(fenced_epoch_error(group, member_id, epoch))
}

/// Removes a member, or reserves the assignment of a static member that leaves temporarily. Ignores unknown members.
fn leave(state: &mut GroupCoordinatorShard, now: ClockReading, request: &HeartbeatRequest) -> Vec<Event> {
    let HeartbeatRequest { group, member_id, intent, .. } = request;
    let Some(consumer_group) = state.group(group).map(|group| &group.consumer_group) else { return Vec::new() };
    let Some(member) = consumer_group.member(member_id) else { return Vec::new() };
    let is_replaced = consumer_group.is_replaced(member_id);
    let mut staged = StagedGroup::new(group, Some(consumer_group), now.wall);
    let keeps_assignment =
        *intent == HeartbeatIntent::LeaveTemporarily && member.instance_id().is_some() && !is_replaced;
    if keeps_assignment && let Some(current) = &member.current {
        // Ignore a repeated request.
        let Presence::Active(previous_epoch) = current.presence else { return Vec::new() };
        let reserved = CurrentAssignment {
            presence: Presence::TemporarilyLeft,
            previous_epoch,
            ..CurrentAssignment::initial(current.assigned.clone())
        };
        staged.push(Event::CurrentAssignment {
            group: group.clone(),
            member_id: member_id.clone(),
            current: Some(reserved),
        });
        state.transient.record_temporary_leave(group, member_id);
    } else {
        staged.remove_member(member_id);
        // A replaced static member has already passed its target to its successor, so no rebalance is needed.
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
    update: &MemberUpdate,
    report: &MemberReport,
) -> Reply {
    let member = update.member.as_ref();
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
        // The member gets a new rebalance timeout if its assignment has changed, or if it asks for more time.
        let restarts_deadline = update.assignment_changed || report.revocation == Revocation::Draining;
        if !is_revoking {
            timers.revocation_deadline = None;
        } else if restarts_deadline || timers.revocation_deadline.is_none() {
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
    let assigned = current.map_or_default(|current| current.assigned.clone());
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
        reset: current.map_or_default(|current| current.reset.clone()),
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
        return Err(Error::FencedInstanceId { group: group.to_owned(), instance: instance_id.to_owned() });
    }
    Err(unknown_member_error(group, member_id))
}

pub(super) fn fenced_instance_error(group: &str, member: &ConsumerGroupMember) -> Error {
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

/// Returns whether the target assignment can change if a member with the details `new` takes the place of `old`.
fn rejoin_affects_target(old: &ConsumerGroupMember, new: &MemberDetails) -> bool {
    old.details.as_ref().is_none_or(|old_details| affects_target(old_details, new))
}

/// Reduces `details` to what the member record stores. The rebalance timeout is rounded down to whole milliseconds, and
/// a requested session timeout is replaced with the one that was granted.
fn to_persisted(details: MemberDetails, session_timeout: Duration) -> MemberDetails {
    let millis = u64::try_from(details.rebalance_timeout.as_millis()).unwrap_or(u64::MAX);
    let has_requested_timeout = details.session_timeout.is_some();
    let session_timeout = if has_requested_timeout { Some(session_timeout) } else { None };
    MemberDetails { session_timeout, rebalance_timeout: Duration::from_millis(millis), ..details }
}

/// Returns the requested session timeout in whole milliseconds, capped at the configured one.
fn negotiate_session_timeout(details: &MemberDetails, transient: &TransientState) -> Result<Duration> {
    let max_timeout = transient.config.session_timeout;
    let session_timeout = match details.session_timeout {
        Some(requested) => round_down_to_millis(requested.min(max_timeout)),
        None => max_timeout,
    };
    check_timeout("session_timeout", session_timeout)?;
    Ok(session_timeout)
}
