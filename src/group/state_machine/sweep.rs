//! The group coordinator's background work.
//!
//! - A *tick* runs periodically. It removes the members that have missed a deadline, and fires the timers of classic
//!   groups. In a cluster, it also stores how much of its session each *silent* member has left. A member is silent if
//!   its heartbeats have stopped.
//! - A *sweep* follows a change of the topic metadata. It deletes the offsets of deleted topics, and starts a rebalance
//!   in the groups whose subscribed partitions have changed.
//!
//! Both return the events to write. One command writes a limited number of them, so a large sweep continues in the
//! following ticks.
//!
//! This module also decides when the next tick and the next check for expired offsets are due.

use std::sync::Arc;
use std::time::Duration;

use super::classic::ClassicRequest;
use super::commits::offset_tombstone;
use super::consumer_group::ConsumerGroup;
use super::member_size::member_bytes;
use super::partition_set::PartitionSet;
use super::staged_group::StagedGroup;
use super::state::{GroupCoordinatorShard, GroupEntry, TopicIds};
use super::topics::{TopicResolver, TopicsSnapshot};
use super::{Action, Command, Event, HeartbeatIntent, MAX_RECORDS_PER_COMMAND, MemberDetails, classic_commands};
use crate::clock::{ClockReading, MonotonicTime};
use crate::ids::PartitionId;
use crate::protocol::round_down_to_millis;
use crate::types::{Timestamp, TopicPartition};
use crate::util::collections::SortedSet;

/// Limits the rate of ticks, because each visits all members.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(20);

/// The number of records that removing a member writes.
const TOMBSTONES_PER_MEMBER: usize = 3;

/// How often the rest of a silent member's session is stored. A running member of a cluster sends at least two
/// heartbeats in this time, so it does not count as silent.
pub(crate) const SILENCE_INTERVAL: Duration = Duration::from_secs(2);

/// Once a tick has this many bytes of silent members' records, the other members wait for the next tick.
const MAX_SILENCE_BYTES: usize = 256 << 10;

/// Installs new topic metadata and starts a sweep.
pub(super) fn update_topics(
    state: &mut GroupCoordinatorShard,
    now: ClockReading,
    topics: Arc<TopicsSnapshot>,
) -> Vec<Event> {
    let deleted = newly_deleted_topics(state, &topics);
    // An unfinished sweep may have left a topic in `deleted_topics` that has since been recreated. Drop such a topic
    // from `deleted_topics` if its old offsets are gone, so that the sweep does not delete offsets committed for the
    // new topic.
    let mut unfinished = std::mem::take(&mut state.transient.deleted_topics);
    unfinished.retain(|name| {
        let is_recreated = topics.0.contains_key(name);
        !is_recreated || state.has_offsets_for_topic(name)
    });
    state.transient.deleted_topics.extend(unfinished);
    state.transient.deleted_topics.extend(deleted);
    state.transient.resolver = Some(TopicResolver::new(topics));
    let events = sweep(state, now.wall);
    if state.transient.needs_sweep {
        state.transient.next_tick = now.monotonic;
    }
    events
}

/// Returns the names of the topics that `topics` shows to have been deleted or recreated since the last update.
fn newly_deleted_topics(state: &GroupCoordinatorShard, topics: &TopicsSnapshot) -> SortedSet<String> {
    let previous_topics = state.transient.resolver.as_ref().map(TopicResolver::topics);
    let mut deleted = SortedSet::new();
    if let Some(previous_topics) = previous_topics {
        for (name, topic) in &previous_topics.0 {
            if topics.id(name) != Some(topic.id) {
                deleted.insert(name.clone());
            }
        }
    } else {
        // On the first update after loading, any topic that has offsets but no metadata was deleted.
        for (_, partition, _) in state.committed_offsets() {
            if !topics.0.contains_key(&partition.topic) {
                deleted.insert(partition.topic.clone());
            }
        }
    }
    deleted
}

/// Starts a sweep that removes the offsets of a deleted topic.
pub(super) fn delete_topic_offsets(state: &mut GroupCoordinatorShard, now: ClockReading, topic: String) -> Vec<Event> {
    state.transient.deleted_topics.insert(topic);
    sweep(state, now.wall)
}

/// Runs the first of these jobs that has events to write, and then fires the timers of the classic groups:
///
/// 1. Remove expired members.
/// 2. Continue an unfinished sweep.
/// 3. Shorten the stored sessions of silent members.
pub(super) fn tick(state: &mut GroupCoordinatorShard, now: ClockReading) -> Vec<Event> {
    let mut events = remove_expired_members(state, now.wall);
    // The sweep must see the groups without the removed members. The removals are not applied yet, so if there are any,
    // the sweep waits for the next tick.
    if state.transient.needs_sweep && events.is_empty() {
        events = sweep(state, now.wall);
    }
    if events.is_empty() {
        events = shorten_stored_sessions(state);
    }
    let remaining_records = MAX_RECORDS_PER_COMMAND.saturating_sub(events.len());
    let classic_events = classic_commands::tick(state, now.wall, remaining_records);
    events.extend(classic_events);
    // A tick that has reached the record limit may have left work undone, so the next one follows at once.
    let is_done = events.len() < MAX_RECORDS_PER_COMMAND && !state.transient.needs_sweep;
    state.transient.next_tick = if is_done { next_tick_time(state, now.monotonic) } else { now.monotonic };
    events
}

/// Returns when the next tick is due: at the next timer of a classic group, or earlier if the shard's clock must be
/// advanced. That clock needs regular steps, because it discounts a long gap as a stall of the process.
fn next_tick_time(state: &GroupCoordinatorShard, now: MonotonicTime) -> MonotonicTime {
    let next_step = state.transient.clock.next_step();
    let elapsed = state.transient.clock.elapsed();
    let Some(delay) = state.transient.classic.time_to_next_deadline(elapsed) else { return next_step };
    let next_timer = now.after(delay.max(MIN_TICK_INTERVAL));
    next_step.min(next_timer)
}

/// Removes members that missed their session or revocation deadline.
fn remove_expired_members(state: &mut GroupCoordinatorShard, timestamp: Timestamp) -> Vec<Event> {
    let elapsed = state.transient.clock.elapsed();
    let mut events = Vec::new();
    let mut removed = Vec::new();
    for (group, group_timers) in &state.transient.timers {
        let max_removals = (MAX_RECORDS_PER_COMMAND - events.len()) / TOMBSTONES_PER_MEMBER;
        let mut expired = Vec::new();
        for (member_id, timers) in group_timers {
            if expired.len() == max_removals {
                break;
            }
            if timers.is_expired(elapsed) {
                expired.push(member_id.clone());
            }
        }
        if expired.is_empty() {
            continue;
        }
        let consumer_group = state.group(group).map(|entry| &entry.consumer_group);
        let staged = StagedGroup::new(group, consumer_group, timestamp);
        events.extend(removal_events(staged, &expired));
        for member_id in expired {
            removed.push((group.clone(), member_id));
        }
        // Another group needs room for at least one member's tombstones and an epoch bump.
        if events.len() + TOMBSTONES_PER_MEMBER + 1 > MAX_RECORDS_PER_COMMAND {
            break;
        }
    }
    for (group, member_id) in removed {
        state.transient.record_departure(&group, &member_id);
    }
    events
}

/// Returns the events that replace the stored session timeout of each silent member of a cluster with the time that it
/// has left.
///
/// A new coordinator gives each member its stored timeout. Suppose that the timeout is 45 s, and that the coordinator
/// moves 30 s after a member has died. The new coordinator then waits about 15 s instead of another 45 s. This matters
/// in a rolling restart, which moves the coordinator several times.
fn shorten_stored_sessions(state: &GroupCoordinatorShard) -> Vec<Event> {
    let elapsed = state.transient.clock.elapsed();
    let mut events = Vec::new();
    let mut bytes = 0;
    for (group, group_timers) in &state.transient.timers {
        let Some(entry) = state.group(group) else { continue };
        for (member_id, timers) in group_timers {
            let Some(member) = entry.consumer_group.member(member_id) else { continue };
            // Only this crate's own members in a cluster have a `process`.
            let Some(details) = member.details.as_deref().filter(|details| details.process.is_some()) else { continue };
            let remaining = timers.session_deadline.saturating_sub(elapsed);
            // Each heartbeat restores the full session, so only a silent member falls so far below the stored value.
            let is_outdated = details.session_timeout.is_some_and(|stored| remaining + SILENCE_INTERVAL <= stored);
            if !is_outdated {
                continue;
            }
            // An instance id belongs to the member with the latest metadata record. If another member has taken over
            // this member's instance id, a new record would take the id back.
            if entry.consumer_group.is_replaced(member_id) {
                continue;
            }
            bytes += member_bytes(group, member_id, details);
            // Round up, because the member may read until its session ends.
            let rounded_up = round_down_to_millis(remaining) + Duration::from_millis(1);
            let details = Some(Arc::new(MemberDetails { session_timeout: Some(rounded_up), ..details.clone() }));
            events.push(Event::MemberMetadata { group: group.clone(), member_id: member_id.clone(), details });
            if events.len() == MAX_RECORDS_PER_COMMAND || bytes >= MAX_SILENCE_BYTES {
                return events;
            }
        }
    }
    events
}

/// Returns the events that remove members from a group, and that start a rebalance if one is needed.
fn removal_events(mut staged: StagedGroup, member_ids: &[String]) -> Vec<Event> {
    let mut needs_rebalance = false;
    for member_id in member_ids {
        if staged.consumer_group.member(member_id).is_none() {
            continue;
        }
        // A replaced static member has already passed its target assignment to its successor.
        if !staged.consumer_group.is_replaced(member_id) {
            needs_rebalance = true;
        }
        staged.remove_member(member_id);
    }
    if needs_rebalance {
        staged.bump_group_epoch();
    }
    staged.into_events()
}

/// Bumps the epoch of groups with an outdated target assignment and removes the offsets of deleted topics. Offsets are
/// removed even if no topic metadata has arrived yet. Sets `needs_sweep` to whether work is left.
fn sweep(state: &mut GroupCoordinatorShard, timestamp: Timestamp) -> Vec<Event> {
    // The resolver finds the topics that a subscription matches, and is `None` until topic metadata has arrived. Take
    // it out of `state`, because it updates its cache while the loop borrows `state`.
    let mut resolver = state.transient.resolver.take();
    let mut events = Vec::new();
    for (name, group) in state.groups() {
        // If the group epoch is ahead of the target's, a new target is already due, and needs no further epoch bump.
        let has_current_target = group.consumer_group.has_members() && group.consumer_group.is_target_current();
        if has_current_target
            && let Some(resolver) = &mut resolver
            && !is_target_valid(&group.consumer_group, resolver)
        {
            let mut staged = StagedGroup::new(name, Some(&group.consumer_group), timestamp);
            staged.bump_group_epoch();
            events.extend(staged.into_events());
        }
        for partition in group.offsets.partitions() {
            if is_of_deleted_topic(state, resolver.as_ref(), group, partition) {
                events.push(offset_tombstone(name, partition));
            }
        }
        if events.len() > MAX_RECORDS_PER_COMMAND {
            break;
        }
    }
    state.transient.resolver = resolver;
    // The next sweep regenerates any events dropped here.
    state.transient.needs_sweep = events.len() > MAX_RECORDS_PER_COMMAND;
    events.truncate(MAX_RECORDS_PER_COMMAND);
    if !state.transient.needs_sweep {
        state.transient.deleted_topics.clear();
    }
    events
}

/// Returns whether the group's offsets for `partition` were committed for a topic that has been deleted.
///
/// In a cluster, each offset has its topic's id, which is compared with the topic metadata once that has arrived. In
/// all other cases, the topic's name is looked up in `deleted_topics`.
fn is_of_deleted_topic(
    state: &GroupCoordinatorShard,
    resolver: Option<&TopicResolver>,
    group: &GroupEntry,
    partition: &TopicPartition,
) -> bool {
    if state.transient.topic_ids == TopicIds::Checked
        && let Some(resolver) = resolver
    {
        let Some(current_id) = resolver.topics().id(&partition.topic) else { return true };
        // A tombstone also removes pending offsets, so write one only if no committed or pending offset belongs to the
        // current topic id.
        let has_current_offset = group.offsets.all_for(partition).any(|offset| offset.applies_to(current_id));
        return !has_current_offset;
    }
    state.transient.deleted_topics.contains(&partition.topic)
}

/// Returns whether the target assigns exactly the subscribed partitions, each to one of its subscribers.
fn is_target_valid(consumer_group: &ConsumerGroup, resolver: &mut TopicResolver) -> bool {
    let mut topics = SortedSet::new();
    let mut targeted = PartitionSet::default();
    for (_, member, details) in consumer_group.assignable_members() {
        let subscribed = resolver.resolve(&details.subscription);
        let target = member.target();
        for PartitionId { topic_id, index } in target.iter() {
            let exists = resolver.topic(topic_id).is_some_and(|topic| index < topic.partitions);
            if !exists || !subscribed.contains(&topic_id) {
                return false;
            }
            let is_new = targeted.insert(topic_id, index);
            if !is_new {
                return false;
            }
        }
        topics.extend(subscribed);
    }
    targeted.count() == resolver.partitions(&topics).count()
}

impl GroupCoordinatorShard {
    /// Returns `true` if the result of `command` depends on who is in a group, and a member of that group has missed a
    /// deadline by `now`. A [`Command::Tick`] must then remove that member first.
    ///
    /// The heartbeat of an existing member needs no tick, so a late one can still renew its session.
    pub(crate) fn needs_tick_before(&self, command: &Command, now: MonotonicTime) -> bool {
        let elapsed = self.transient.clock.elapsed_at(now);
        let group = match command {
            Command::List | Command::ListSince(_) => {
                let mut groups = self.transient.timers.keys().chain(self.transient.classic.ids());
                return groups.any(|group| self.has_expired_members(group, elapsed));
            }
            Command::Describe { group }
            | Command::DeleteGroup { group }
            | Command::DeleteOffsets { group, .. }
            | Command::ResetOffsets { group, .. }
            | Command::ResetRunningGroup { group, .. }
            | Command::CreateGroup { group, .. }
            | Command::CommitOffsets { group, member: None, .. } => group,
            // A join fails if the group is full, or has members that use another protocol.
            Command::Heartbeat(request) if request.intent == HeartbeatIntent::Join => &request.group,
            Command::ClientHeartbeat(request) if request.intent == HeartbeatIntent::Join => &request.group,
            Command::Classic { group, request } => match &**request {
                ClassicRequest::Describe => group,
                ClassicRequest::Join(join) if join.name.member_id.is_empty() => group,
                _ => return false,
            },
            _ => return false,
        };
        self.has_expired_members(group, elapsed)
    }

    fn has_expired_members(&self, group: &str, elapsed: Duration) -> bool {
        if let Some(classic) = self.transient.classic.get(group) {
            return classic.has_expired_members(elapsed);
        }
        let Some(members) = self.transient.timers.get(group) else { return false };
        members.values().any(|timers| timers.is_expired(elapsed))
    }

    pub(super) fn due_actions(&self, now: ClockReading) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.tick_time().is_some_and(|time| time <= now.monotonic) {
            actions.push(Action::Tick);
        }
        if self.expiry_time().is_some_and(|time| time <= now.monotonic) {
            actions.push(Action::Expire);
        }
        actions
    }

    pub(super) fn next_action_time(&self) -> Option<MonotonicTime> {
        [self.tick_time(), self.expiry_time()].into_iter().flatten().min()
    }

    /// Returns the time of the next tick, or `None` if it would have nothing to do.
    fn tick_time(&self) -> Option<MonotonicTime> {
        let has_timers = !self.transient.timers.is_empty() || !self.transient.classic.is_empty();
        if has_timers || self.transient.needs_sweep { Some(self.transient.next_tick) } else { None }
    }

    /// Returns the time of the next check for expired offsets, or `None` if there are no groups.
    fn expiry_time(&self) -> Option<MonotonicTime> {
        if self.group_count() > 0 { Some(self.transient.expiry.next_check) } else { None }
    }
}
