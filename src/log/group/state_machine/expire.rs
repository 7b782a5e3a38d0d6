//! Expires committed offsets, and deletes groups that have neither members nor offsets.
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

use super::classic::ClassicGroup;
use super::commits::offset_tombstone;
use super::offsets::OffsetCommit;
use super::protocol::GroupState;
use super::state::{GroupCoordinatorShard, GroupEntry};
use super::topics::TopicResolver;
use super::{EXPIRY_CHECK_INTERVAL, Event, MAX_RECORDS_PER_COMMAND};
use crate::clock::ClockReading;
use crate::types::Timestamp;

/// Decides which offsets have expired at one point in time.
struct ExpiryCheck {
    now: Timestamp,
    /// The time since the coordinator was loaded.
    uptime_ms: i64,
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
        let has_run_for_whole_period = period_ms <= self.uptime_ms;
        expires_at <= self.now.0 && has_run_for_whole_period
    }
}

pub(super) fn expire(state: &mut GroupCoordinatorShard, now: ClockReading) -> Vec<Event> {
    // The resolver maps subscriptions to topics. Take it out, because it updates its cache while the loop borrows
    // `state`.
    let mut resolver = state.transient.resolver.take();
    let retention_ms = i64::try_from(state.transient.config.offsets_retention.as_millis()).unwrap_or(i64::MAX);
    // The incarnation holds the time at which this coordinator was loaded.
    let uptime = now.monotonic.since(state.transient.incarnation.0.monotonic);
    let uptime_ms = i64::try_from(uptime.as_millis()).unwrap_or(i64::MAX);
    let check = ExpiryCheck { now: now.wall, uptime_ms, retention_ms };
    let mut events = Vec::new();
    for (name, group) in state.groups() {
        let classic = state.classic_group(name);
        events.extend(expire_group(name, group, classic.as_deref(), &check, resolver.as_mut()));
        if events.len() > MAX_RECORDS_PER_COMMAND {
            break;
        }
    }
    state.transient.resolver = resolver;
    let is_done = events.len() <= MAX_RECORDS_PER_COMMAND;
    state.transient.next_expiry = if is_done { now.monotonic.after(EXPIRY_CHECK_INTERVAL) } else { now.monotonic };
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
