//! Expires committed offsets, and deletes groups that have neither members nor offsets.
//!
//! Nothing expires unless a retention period is configured. A group for which a topic holds records never expires.
//!
//! The start of the retention period depends on the group:
//!
//! - If it never had members: the commit time.
//! - If it is empty: the later of the commit time and the time it became empty.
//! - If it is stable: the commit time, but offsets of subscribed topics never expire. In a classic group that does not
//!   consist of consumers, every topic counts as subscribed.
//!
//! In all three cases an explicit expire timestamp, set by an old client, overrides the retention period. Nothing
//! expires while the group is rebalancing or has pending transactional offsets.
//!
//! Downtime must not count towards the retention period, because no consumer can join during it. The log does not
//! record downtime, so an offset expires only if the coordinator has been running for a whole retention period since it
//! was loaded.
//!
//! An empty group can still have open consumers: those that assign their partitions manually, and those that have
//! stopped polling. Each of their keep-alives starts the period again.

use super::classic::ClassicGroup;
use super::commits::offset_tombstone;
use super::offsets::OffsetCommit;
use super::protocol::GroupState;
use super::state::{GroupCoordinatorShard, GroupEntry};
use super::topics::TopicResolver;
use super::{EXPIRY_CHECK_INTERVAL, Event, MAX_RECORDS_PER_COMMAND};
use crate::clock::{ClockReading, MonotonicTime};
use crate::types::Timestamp;

/// Decides which offsets have expired at one point in time.
struct ExpiryCheck {
    now: Timestamp,
    /// The time since the coordinator was loaded, or since the latest keep-alive of an empty group.
    unused_ms: i64,
    retention_ms: i64,
}

impl ExpiryCheck {
    /// `empty_since` is the time at which the group became empty, if it has had members.
    fn is_expired(&self, committed: &OffsetCommit, empty_since: Option<Timestamp>) -> bool {
        let retention_start = match empty_since {
            Some(empty_since) => committed.commit_timestamp.max(empty_since),
            None => committed.commit_timestamp,
        };
        let expires_at = match committed.expire_timestamp {
            Some(expire_timestamp) => expire_timestamp.0,
            None => retention_start.0.saturating_add(self.retention_ms),
        };
        let period_ms = expires_at.saturating_sub(retention_start.0);
        let has_run_for_whole_period = period_ms <= self.unused_ms;
        expires_at <= self.now.0 && has_run_for_whole_period
    }
}

/// Notes that `group` has an open consumer.
pub(super) fn keep_alive(state: &mut GroupCoordinatorShard, now: ClockReading, group: &str) {
    if state.transient.config.offsets_retention.is_some() && state.group(group).is_some() {
        state.transient.keep_alives.insert(group.to_owned(), now.monotonic);
    }
}

/// Returns the time as of which offsets expire. In a cluster, a late check uses the time at which it was due, because
/// keep-alives could not arrive while the node was paused. A standalone log sends them before the check.
fn check_time(state: &GroupCoordinatorShard, now: ClockReading) -> ClockReading {
    if !state.transient.is_in_cluster {
        return now;
    }
    let due = state.transient.next_expiry.min(now.monotonic);
    ClockReading { monotonic: due, wall: now.wall - now.monotonic.since(due) }
}

/// Returns the time since which the coordinator has seen no sign of an open consumer outside the group.
fn unused_since(state: &GroupCoordinatorShard, group: &str) -> MonotonicTime {
    match state.transient.keep_alives.get(group) {
        Some(received_at) if !state.has_members(group) => *received_at,
        // The incarnation holds the time at which this coordinator was loaded.
        _ => state.transient.incarnation.0.monotonic,
    }
}

pub(super) fn expire(state: &mut GroupCoordinatorShard, now: ClockReading) -> Vec<Event> {
    let Some(retention) = state.transient.config.offsets_retention else {
        state.transient.next_expiry = now.monotonic.after(EXPIRY_CHECK_INTERVAL);
        return Vec::new();
    };
    // The resolver maps subscriptions to topics. Take it out, because it updates its cache while the loop borrows
    // `state`.
    let mut resolver = state.transient.resolver.take();
    let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
    let as_of = check_time(state, now);
    let mut events = Vec::new();
    let held_groups = resolver.as_ref().map(|resolver| resolver.topics().held_groups()).unwrap_or_default();
    for (name, group) in state.groups() {
        if held_groups.contains(name) {
            continue;
        }
        let unused = as_of.monotonic.since(unused_since(state, name));
        let unused_ms = i64::try_from(unused.as_millis()).unwrap_or(i64::MAX);
        let check = ExpiryCheck { now: as_of.wall, unused_ms, retention_ms };
        let classic = state.classic_group(name);
        events.extend(expire_group(name, group, classic.as_deref(), &check, resolver.as_mut()));
        if events.len() > MAX_RECORDS_PER_COMMAND {
            break;
        }
    }
    state.transient.resolver = resolver;
    state.transient.keep_alives.retain(|_, received_at| as_of.monotonic.since(*received_at) < retention);
    let is_done = events.len() <= MAX_RECORDS_PER_COMMAND;
    state.transient.next_expiry = if is_done { now.monotonic.after(EXPIRY_CHECK_INTERVAL) } else { as_of.monotonic };
    events.truncate(MAX_RECORDS_PER_COMMAND);
    events
}

/// Returns the tombstones for a group's expired offsets, and for the group itself if nothing else is left of it.
fn expire_group(
    name: &str,
    group: &GroupEntry,
    classic: Option<&ClassicGroup>,
    check: &ExpiryCheck,
    resolver: Option<&mut TopicResolver>,
) -> Vec<Event> {
    let GroupEntry { consumer_group, offsets, .. } = group;
    let state = match classic {
        Some(classic) => classic.state(),
        None => consumer_group.state(),
    };
    if offsets.has_pending() {
        return Vec::new();
    }
    let empty_since = match state {
        GroupState::Empty => {
            let classic_timestamp = group.classic.as_ref().and_then(|record| record.timestamp);
            consumer_group.epoch_timestamp().max(classic_timestamp)
        }
        GroupState::Stable if resolver.is_some() => None,
        // The group is rebalancing, or its patterns cannot be resolved because there is no topic metadata yet.
        _ => return Vec::new(),
    };
    let subscribed = match classic {
        Some(classic) => classic.subscribed_topics(),
        None => Some(consumer_group.subscribed_topics(resolver)),
    };
    // If the subscriptions are unknown, every topic counts as subscribed.
    let Some(subscribed) = subscribed else { return Vec::new() };
    let mut events = Vec::new();
    for (partition, committed) in offsets.iter() {
        if !subscribed.contains(&partition.topic) && check.is_expired(committed, empty_since) {
            events.push(offset_tombstone(name, partition));
        }
    }
    if state == GroupState::Empty && events.len() == offsets.iter().count() {
        events.extend(group.tombstones(name));
    }
    events
}
