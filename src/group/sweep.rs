//! Background work: removes expired members, and updates groups and offsets after topic changes. Such an update is
//! called a *sweep*, and may be spread over several commands.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::commits::offset_tombstone;
use super::consumer_group::ConsumerGroup;
use super::partition_set::PartitionSet;
use super::staged_group::StagedGroup;
use super::state::GroupCoordinatorShard;
use super::topics::{TopicResolver, TopicsSnapshot};
use super::{Action, EXPIRY_CHECK_INTERVAL, Event, MAX_RECORDS_PER_COMMAND, classic_commands};
use crate::clock::{ClockReading, MonotonicTime};
use crate::types::Timestamp;

/// Limits the rate of ticks, because each visits all members.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(20);

/// Installs new topic metadata and starts a sweep.
pub(super) fn update_topics(
    state: &mut GroupCoordinatorShard,
    now: ClockReading,
    topics: Arc<TopicsSnapshot>,
) -> Vec<Event> {
    let deleted: BTreeSet<String> = match &state.transient.resolver {
        // On the first update after loading, any topic that has offsets but no metadata was deleted.
        None => state
            .committed_offsets()
            .map(|(_, partition, _)| &partition.topic)
            .filter(|name| !topics.0.contains_key(*name))
            .cloned()
            .collect(),
        Some(previous) => {
            let id = |name| topics.0.get(name).map(|topic| topic.id);
            let removed = previous.topics().0.iter().filter(|(name, topic)| id(*name) != Some(topic.id));
            removed.map(|(name, _)| name.clone()).collect()
        }
    };
    // An unfinished sweep may have left a topic in `deleted_topics` that has since been recreated. Drop such a topic
    // from `deleted_topics` if its old offsets are gone, so that the sweep does not delete offsets committed for the
    // new topic.
    let mut unfinished = std::mem::take(&mut state.transient.deleted_topics);
    unfinished.retain(|name| !topics.0.contains_key(name) || state.has_offsets_for_topic(name));
    state.transient.deleted_topics.extend(unfinished.into_iter().chain(deleted));
    state.transient.resolver = Some(TopicResolver::new(topics));
    state.transient.needs_sweep = true;
    let events = sweep(state, now.wall, MAX_RECORDS_PER_COMMAND);
    if state.transient.needs_sweep {
        state.transient.next_tick = now.monotonic;
    }
    events
}

/// Starts a sweep that removes the offsets of a deleted topic.
pub(super) fn delete_topic_offsets(state: &mut GroupCoordinatorShard, now: ClockReading, topic: String) -> Vec<Event> {
    state.transient.deleted_topics.insert(topic);
    state.transient.needs_sweep = true;
    sweep(state, now.wall, MAX_RECORDS_PER_COMMAND)
}

/// Removes expired members. If there are none, continues an unfinished sweep.
pub(super) fn tick(state: &mut GroupCoordinatorShard, now: ClockReading) -> Vec<Event> {
    let mut events = remove_expired_members(state, now.wall);
    let budget = MAX_RECORDS_PER_COMMAND.saturating_sub(events.len());
    if state.transient.needs_sweep {
        // The sweep must see the groups without the removed members. The removals are not applied yet, so if there are
        // any, the sweep waits for the next tick.
        if events.is_empty() {
            events.extend(sweep(state, now.wall, budget));
        }
    }
    events.extend(classic_commands::tick(state, now.wall, MAX_RECORDS_PER_COMMAND.saturating_sub(events.len())));
    let is_done = events.len() < MAX_RECORDS_PER_COMMAND && !state.transient.needs_sweep;
    let (next_step, elapsed) = (state.transient.clock.next_step(), state.transient.clock.elapsed());
    let next_timer = state.transient.classic.time_to_next_deadline(elapsed);
    let next_tick =
        next_timer.map_or(next_step, |delay| next_step.min(now.monotonic.after(delay.max(MIN_TICK_INTERVAL))));
    state.transient.next_tick = if is_done { next_tick } else { now.monotonic };
    events
}

/// Removes members that missed their session or revocation deadline.
fn remove_expired_members(state: &mut GroupCoordinatorShard, timestamp: Timestamp) -> Vec<Event> {
    let elapsed = state.transient.clock.elapsed();
    let mut events = Vec::new();
    let mut removed = Vec::new();
    for (group, group_timers) in &state.transient.timers {
        let expired = group_timers.iter().filter(|(_, timers)| {
            timers.session_deadline <= elapsed || timers.revocation_deadline.is_some_and(|deadline| deadline <= elapsed)
        });
        // Removing a member writes three tombstones.
        let expired: Vec<_> = expired
            .map(|(member_id, _)| member_id.clone())
            .take((MAX_RECORDS_PER_COMMAND - events.len()) / 3)
            .collect();
        if expired.is_empty() {
            continue;
        }
        let mut staged = StagedGroup::new(group, state.group(group).map(|group| &group.consumer_group), timestamp);
        let mut needs_rebalance = false;
        for member_id in expired {
            if staged.consumer_group.member(&member_id).is_some() {
                needs_rebalance |= !staged.consumer_group.is_replaced(&member_id);
                staged.remove_member(&member_id);
            }
            removed.push((group.clone(), member_id));
        }
        if needs_rebalance {
            staged.bump_group_epoch();
        }
        events.extend(staged.into_events());
        // Another group needs room for at least three tombstones and an epoch bump.
        if MAX_RECORDS_PER_COMMAND - events.len().min(MAX_RECORDS_PER_COMMAND) < 4 {
            break;
        }
    }
    for (group, member_id) in removed {
        state.transient.record_departure(&group, &member_id);
    }
    events
}

/// Bumps the epoch of groups with an outdated target assignment and removes the offsets of deleted topics. Offsets are
/// removed even if no topic metadata has arrived yet. Returns at most `limit` events.
fn sweep(state: &mut GroupCoordinatorShard, timestamp: Timestamp, limit: usize) -> Vec<Event> {
    let mut resolver = state.transient.resolver.take();
    let mut events = Vec::new();
    for (name, group) in state.groups() {
        let has_target = group.consumer_group.has_members() && group.consumer_group.is_target_current();
        if resolver.as_mut().is_some_and(|resolver| has_target && !is_target_valid(&group.consumer_group, resolver)) {
            let mut staged = StagedGroup::new(name, Some(&group.consumer_group), timestamp);
            staged.bump_group_epoch();
            events.extend(staged.into_events());
        }
        let deleted = group.offsets.partitions().filter(|partition| match &resolver {
            // A tombstone also removes pending offsets, so write one only if no committed or pending offset belongs to
            // the current topic id.
            Some(resolver) if state.transient.uses_topic_ids => {
                let current_id = resolver.topics().id(&partition.topic);
                current_id.is_none_or(|id| !group.offsets.all_for(partition).any(|offset| offset.applies_to(id)))
            }
            _ => state.transient.deleted_topics.contains(&partition.topic),
        });
        events.extend(deleted.map(|partition| offset_tombstone(name, partition)));
        if events.len() > limit {
            break;
        }
    }
    state.transient.resolver = resolver;
    // The next sweep regenerates any events dropped here.
    state.transient.needs_sweep = events.len() > limit;
    events.truncate(limit);
    if !state.transient.needs_sweep {
        state.transient.deleted_topics.clear();
    }
    events
}

/// Returns whether the target assigns exactly the subscribed partitions, each to one of its subscribers.
fn is_target_valid(consumer_group: &ConsumerGroup, resolver: &mut TopicResolver) -> bool {
    let mut topics = BTreeSet::new();
    let mut targeted = PartitionSet::default();
    for (_, member, details) in consumer_group.assignable_members() {
        let subscribed = resolver.resolve(&details.subscription);
        let target = member.target();
        if !target.is_subset(&resolver.partitions(&subscribed)) {
            return false;
        }
        if !target.iter().all(|(topic, partition)| targeted.insert(topic, partition)) {
            return false;
        }
        topics.extend(subscribed);
    }
    targeted.count() == resolver.partitions(&topics).count()
}

impl GroupCoordinatorShard {
    pub(super) fn due_actions(&self, now: ClockReading) -> Vec<Action> {
        let tick = (self.needs_ticks() && self.transient.next_tick <= now.monotonic).then_some(Action::Tick);
        let is_expiry_due = self.groups().next().is_some() && self.transient.next_expiry <= now.monotonic;
        tick.into_iter().chain(is_expiry_due.then_some(Action::Expire)).collect()
    }

    pub(super) fn next_action_time(&self) -> Option<MonotonicTime> {
        let tick = self.needs_ticks().then_some(self.transient.next_tick);
        let expiry = self.groups().next().map(|_| self.transient.next_expiry);
        tick.into_iter().chain(expiry).min()
    }

    fn needs_ticks(&self) -> bool {
        !self.transient.timers.is_empty() || !self.transient.classic.is_empty() || self.transient.needs_sweep
    }

    /// Schedules the next offset expiry check, immediately if this one did not finish.
    pub(super) fn schedule_expiry(&mut self, now: ClockReading, is_done: bool) {
        self.transient.next_expiry = if is_done { now.monotonic.after(EXPIRY_CHECK_INTERVAL) } else { now.monotonic };
    }
}
