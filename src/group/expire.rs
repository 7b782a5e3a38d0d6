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
use super::{Event, MAX_RECORDS_PER_COMMAND};
use crate::clock::ClockReading;
use crate::types::Timestamp;

pub(super) fn expire(state: &mut GroupCoordinatorShard, now: ClockReading) -> Vec<Event> {
    let mut resolver = state.transient.resolver.take();
    let retention_ms = i64::try_from(state.transient.config.offsets_retention.as_millis()).unwrap_or(i64::MAX);
    // The incarnation holds the time at which this coordinator was loaded.
    let uptime = now.monotonic.since(state.transient.incarnation.0.monotonic);
    let uptime_ms = i64::try_from(uptime.as_millis()).unwrap_or(i64::MAX);
    let mut events = Vec::new();
    for (name, group) in state.groups() {
        let classic = state.classic_group(name);
        events.extend(expire_group(
            name,
            group,
            classic.as_deref(),
            now.wall,
            uptime_ms,
            retention_ms,
            resolver.as_mut(),
        ));
        if events.len() > MAX_RECORDS_PER_COMMAND {
            break;
        }
    }
    state.transient.resolver = resolver;
    state.schedule_expiry(now, /* is_done */ events.len() <= MAX_RECORDS_PER_COMMAND);
    events.truncate(MAX_RECORDS_PER_COMMAND);
    events
}

fn expire_group(
    name: &str,
    group: &GroupEntry,
    classic: Option<&ClassicGroup>,
    now: Timestamp,
    uptime_ms: i64,
    retention_ms: i64,
    resolver: Option<&mut TopicResolver>,
) -> Vec<Event> {
    let GroupEntry { consumer_group, offsets, .. } = group;
    let state = classic.map_or_else(|| consumer_group.state(), ClassicGroup::state);
    if offsets.has_pending() || !matches!(state, GroupState::Empty | GroupState::Stable) {
        return Vec::new();
    }
    // Pattern subscriptions cannot be resolved without topic metadata.
    if state == GroupState::Stable && resolver.is_none() {
        return Vec::new();
    }
    let subscribed =
        classic.map_or_else(|| Some(consumer_group.subscribed_topics(resolver)), ClassicGroup::subscribed_topics);
    let Some(subscribed) = subscribed else { return Vec::new() };
    let changed_at = consumer_group.epoch_timestamp().max(group.classic.as_ref().and_then(|record| record.timestamp));
    let empty_since = changed_at.filter(|_| state == GroupState::Empty);
    let is_expired = |committed: &OffsetCommit| {
        let retention_start = committed.commit_timestamp.max(empty_since.unwrap_or(committed.commit_timestamp));
        let expires_at =
            committed.expire_timestamp.map_or(retention_start.0.saturating_add(retention_ms), |expires| expires.0);
        expires_at <= now.0 && expires_at.saturating_sub(retention_start.0) <= uptime_ms
    };
    let entries = offsets.iter();
    let expired =
        entries.filter(|(partition, committed)| !subscribed.contains(&partition.topic) && is_expired(committed));
    let mut events: Vec<_> = expired.map(|(partition, _)| offset_tombstone(name, partition)).collect();
    if state == GroupState::Empty && events.len() == offsets.iter().count() {
        events.extend(group.tombstones(name));
    }
    events
}
