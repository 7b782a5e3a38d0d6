//! Expires committed offsets, and deletes groups that have neither members nor offsets.
//!
//! A periodic *check* (`Command::Expire`) deletes an offset once two periods have passed: the retention period, and
//! then a grace period. Nothing expires unless a retention period is configured. The check skips a group that is
//! rebalancing, that has pending transactional offsets, or for which a topic holds its records back from retention.
//!
//! # The retention period
//!
//! An offset's retention period starts at its last use. Uses are stored, so a restart does not affect the period.
//! These events count as a use:
//!
//! - The offset is committed.
//! - Its group becomes empty.
//! - The coordinator *renews* the offset: it writes the offset's record again, with the current time.
//!
//! The check renews an offset while a member subscribes to its topic. A consumer that assigns its partitions manually,
//! or has stopped polling, is not a member. It instead sends periodic *keep-alives*, which renew the offsets of its
//! group if the group is empty. In a classic group that does not consist of consumers, the subscriptions are unknown,
//! so no offset expires until the group is empty.
//!
//! While a retention period is configured, a commit also stores a renewal time. An offset that lacks one was committed
//! without a retention period, by Kafka, or by an earlier release. Nobody has tracked its uses, so it may have been in
//! use until a moment ago. The first check renews it, which gives it a whole period.
//!
//! An old Kafka client can commit an explicit expire timestamp, which overrides the period until the offset is written
//! again.
//!
//! # The grace period
//!
//! The retention period can end while the log is down, when no consumer can show that it is alive. An offset whose
//! period has ended is therefore only *overdue*. It expires once the coordinator has run for the *grace period*, which
//! is ten minutes, or the retention period if that is shorter.
//!
//! A process may never run for that long, so an overdue offset stores how much of the grace period it has had. For
//! example, if each run of the process stores four minutes, the offset expires in the third run.

use std::time::Duration;

use super::commits::offset_tombstone;
use super::offsets::{Grace, OffsetCommit, OffsetUsage};
use super::protocol::GroupState;
use super::state::{GroupCoordinatorShard, GroupEntry};
use super::topics::TopicResolver;
use super::{EXPIRY_CHECK_INTERVAL, Event, MAX_RECORDS_PER_COMMAND};
use crate::clock::{ClockReading, MonotonicTime, WallBounds};
use crate::protocol::round_down_to_millis;
use crate::types::{Timestamp, TopicPartition};

/// The grace period, unless the retention period is shorter. A Kafka broker also runs for ten minutes before it first
/// checks for expired offsets.
pub(crate) const MAX_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// The time from a load until the second check. The intervals then double until the grace period has ended.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// An overdue offset is written again only if that stores at least this much more of its grace period.
const MIN_STORED_GRACE: Duration = Duration::from_secs(15);
const _: () =
    assert!(MIN_STORED_GRACE.as_millis() <= MIN_CHECK_INTERVAL.as_millis(), "the second check would store nothing");

/// A keep-alive renews the offsets whose last use is this old, or an eighth of the retention period if that is less.
pub(crate) const MAX_KEEP_ALIVE_AGE: Duration = Duration::from_secs(480);

/// What a check does with an offset.
enum Verdict {
    Keep,
    Rewrite(OffsetUsage),
    Delete,
}

/// Decides which offsets have expired at one point in time.
struct ExpiryCheck {
    /// The upper bound of the true time, which is uncertain after the wall clock has jumped. It is stored as the time
    /// of a use, so that a retention period never starts too early.
    now: Timestamp,
    /// How much earlier than `now` the true time can be. An offset is overdue only if its period has ended by that
    /// earlier time.
    uncertainty: Duration,
    /// The time since the coordinator was loaded.
    uptime: Duration,
    retention: Duration,
}

impl ExpiryCheck {
    fn judge_subscribed(&self, committed: &OffsetCommit) -> Verdict {
        if committed.last_use() + renewal_age(self.retention) <= self.now {
            Verdict::Rewrite(OffsetUsage::renewed_at(self.now))
        } else {
            Verdict::Keep
        }
    }

    /// `empty_since` is the time at which the group became empty, if it is empty and has had members.
    fn judge_unsubscribed(&self, committed: &OffsetCommit, empty_since: Option<Timestamp>) -> Verdict {
        let is_last_use_unknown = committed.usage.renewed_at.is_none() && committed.expire_timestamp.is_none();
        if is_last_use_unknown {
            return Verdict::Rewrite(OffsetUsage::renewed_at(self.now));
        }
        let last_use = committed.last_use().max(empty_since.unwrap_or(committed.commit_timestamp));
        let retention_end = committed.expire_timestamp.unwrap_or(last_use + self.retention);
        let earliest_true_time = self.now - self.uncertainty;
        if earliest_true_time < retention_end {
            return Verdict::Keep;
        }
        self.judge_overdue(committed.usage, retention_end)
    }

    /// Deletes an overdue offset if its grace period is over, and otherwise stores how much of the period has passed.
    ///
    /// Suppose that the retention period ends at 12:00, while the log is down. A coordinator runs from 12:10 to 12:14,
    /// and stores "4 minutes, as of 12:14". The next coordinator is loaded at 13:00. At 13:02, 48 minutes have passed
    /// since 12:14, but it has run for only 2 of them. It therefore stores "6 minutes, as of 13:02".
    fn judge_overdue(&self, usage: OffsetUsage, retention_end: Timestamp) -> Verdict {
        let grace_period = grace_period(self.retention);
        // The consumers have had a whole grace period to renew the offset, even if it has only just become overdue.
        if self.uptime >= grace_period {
            return Verdict::Delete;
        }
        let stored = self.stored_grace(usage, retention_end);
        let time_since_stored = Duration::from_millis(self.now.0.abs_diff(stored.as_of.0));
        let uptime_since_stored = time_since_stored.min(self.uptime);
        let total = stored.elapsed.saturating_add(uptime_since_stored);
        if total >= grace_period {
            return Verdict::Delete;
        }
        if uptime_since_stored < MIN_STORED_GRACE {
            return Verdict::Keep;
        }
        // The record stores whole milliseconds.
        let grace = Grace { as_of: self.now, elapsed: round_down_to_millis(total) };
        Verdict::Rewrite(OffsetUsage { grace: Some(grace), ..usage })
    }

    /// Returns how much of the grace period had passed (`elapsed`) when the offset was last written (`as_of`). If no
    /// valid value is stored, the count starts from zero at `retention_end`.
    fn stored_grace(&self, usage: OffsetUsage, retention_end: Timestamp) -> Grace {
        let not_started = Grace { as_of: retention_end, elapsed: Duration::ZERO };
        let Some(stored) = usage.grace else { return not_started };
        let was_used_since = stored.as_of < retention_end;
        let was_clock_ahead = stored.as_of > self.now;
        if was_used_since || was_clock_ahead { not_started } else { stored }
    }
}

fn grace_period(retention: Duration) -> Duration {
    retention.min(MAX_GRACE_PERIOD)
}

/// Returns the time after which an offset that is still in use is renewed.
fn renewal_age(retention: Duration) -> Duration {
    (retention / 8).max(Duration::from_millis(1))
}

/// Returns the event that writes an offset again with another `usage`.
fn rewrite(group: &str, partition: &TopicPartition, committed: &OffsetCommit, usage: OffsetUsage) -> Event {
    // The record version that stores the usage has no expire timestamp.
    let committed = OffsetCommit { usage, expire_timestamp: None, ..committed.clone() };
    Event::OffsetCommit { group: group.to_owned(), partition: partition.clone(), committed: Some(committed) }
}

/// Renews the offsets of `group`, which has an open consumer, unless the group has members.
pub(super) fn keep_alive(state: &mut GroupCoordinatorShard, now: ClockReading, group: &str) -> Vec<Event> {
    let Some(retention) = state.transient.config.offsets_retention else { return Vec::new() };
    let Some(entry) = state.group(group) else { return Vec::new() };
    if state.has_members(group) {
        return Vec::new();
    }
    let max_age = renewal_age(retention).min(MAX_KEEP_ALIVE_AGE);
    let mut events = Vec::new();
    for (partition, committed) in entry.offsets.iter() {
        let was_used_recently = now.wall < committed.last_use() + max_age;
        // A new record would supersede a pending offset, which an open transaction is about to commit.
        if was_used_recently || entry.offsets.is_pending(partition) {
            continue;
        }
        events.push(rewrite(group, partition, committed, OffsetUsage::renewed_at(now.wall)));
        if events.len() == MAX_RECORDS_PER_COMMAND {
            break;
        }
    }
    if events.len() == MAX_RECORDS_PER_COMMAND {
        // More offsets may need a renewal. Make `expire` run at once, and continue this keep-alive.
        let schedule = &mut state.transient.expiry;
        schedule.unfinished_keep_alives.insert(group.to_owned(), now.wall);
        schedule.next_check = schedule.next_check.min(now.monotonic);
    }
    events
}

/// Returns the time as of which offsets expire.
///
/// If the process was paused, the check runs late. In a cluster, the keep-alives of other nodes could not arrive during
/// the pause, so the check uses the time at which it was due. A standalone log can use the current time, because it
/// sends its consumers' keep-alives before it runs the check.
fn check_time(state: &GroupCoordinatorShard, now: ClockReading) -> ClockReading {
    if !state.transient.is_in_cluster {
        return now;
    }
    let due = state.transient.expiry.next_check.min(now.monotonic);
    ClockReading { monotonic: due, wall: now.wall - now.monotonic.since(due) }
}

fn uptime(state: &GroupCoordinatorShard, now: MonotonicTime) -> Duration {
    // The incarnation holds the time at which this coordinator was loaded.
    now.since(state.transient.incarnation.0.monotonic)
}

/// Returns the time until the next check. During the grace period, that is the uptime so far, so the intervals double.
/// With the full grace period, the checks run 0, 30, 60, 120, 240, 480 and 600 seconds after the load.
fn check_interval(uptime: Duration, retention: Duration) -> Duration {
    let remaining_grace = grace_period(retention).saturating_sub(uptime);
    if remaining_grace.is_zero() { EXPIRY_CHECK_INTERVAL } else { uptime.min(remaining_grace).max(MIN_CHECK_INTERVAL) }
}

/// Continues an unfinished keep-alive if there is one, and otherwise checks the groups. If the check needs more records
/// than one command may write, the next command is due at once, and continues at the same group.
pub(super) fn expire(state: &mut GroupCoordinatorShard, now: ClockReading) -> Vec<Event> {
    let Some(retention) = state.transient.config.offsets_retention else {
        state.transient.expiry.next_check = now.monotonic.after(EXPIRY_CHECK_INTERVAL);
        return Vec::new();
    };
    if let Some((group, wall)) = state.transient.expiry.unfinished_keep_alives.pop_first() {
        return keep_alive(state, ClockReading { wall, ..now }, &group);
    }
    let as_of = check_time(state, now);
    let uncertainty = state.transient.wall_bounds.map_or_default(WallBounds::width);
    let check = ExpiryCheck { now: as_of.wall, uncertainty, uptime: uptime(state, as_of.monotonic), retention };
    let first_group = std::mem::take(&mut state.transient.expiry.next_group);
    // The resolver maps subscriptions to topics. Take it out, because it updates its cache while the loop borrows
    // `state`.
    let mut resolver = state.transient.resolver.take();
    let held_groups = resolver.as_ref().map_or_default(|resolver| resolver.topics().held_groups());
    let mut events = Vec::new();
    let mut unfinished_group = None;
    for (name, group) in state.groups_from(&first_group) {
        if held_groups.contains(name) {
            continue;
        }
        events.extend(check_group(state, name, group, &check, resolver.as_mut()));
        if events.len() > MAX_RECORDS_PER_COMMAND {
            unfinished_group = Some(name.clone());
            break;
        }
    }
    state.transient.resolver = resolver;
    if let Some(group) = unfinished_group {
        events.truncate(MAX_RECORDS_PER_COMMAND);
        state.transient.expiry.next_group = group;
        state.transient.expiry.next_check = as_of.monotonic;
    } else {
        let interval = check_interval(uptime(state, now.monotonic), retention);
        state.transient.expiry.next_check = now.monotonic.after(interval);
    }
    events
}

/// Returns the events that rewrite or delete a group's offsets, and delete the group if nothing else is left of it.
fn check_group(
    shard: &GroupCoordinatorShard,
    name: &str,
    group: &GroupEntry,
    check: &ExpiryCheck,
    resolver: Option<&mut TopicResolver>,
) -> Vec<Event> {
    let GroupEntry { consumer_group, offsets, .. } = group;
    let classic = shard.classic_group(name);
    let state = match &classic {
        Some(classic) => classic.state(),
        None => consumer_group.state(),
    };
    if offsets.has_pending() {
        return Vec::new();
    }
    // The coordinator creates the resolver when it first receives the topic metadata.
    let has_topic_metadata = resolver.is_some();
    let empty_since = match state {
        GroupState::Empty => {
            // The group may have used either protocol, or both. Take the later of the times that exist.
            let classic_timestamp = group.classic.as_ref().and_then(|record| record.timestamp);
            consumer_group.epoch_timestamp().into_iter().chain(classic_timestamp).max()
        }
        GroupState::Stable if has_topic_metadata => None,
        // The group is rebalancing, or its patterns cannot be resolved because there is no topic metadata yet.
        _ => return Vec::new(),
    };
    let subscribed = match &classic {
        Some(classic) => classic.subscribed_topics(),
        None => Some(consumer_group.subscribed_topics(resolver)),
    };
    // If the subscriptions are unknown, any offset may be in use.
    let Some(subscribed) = subscribed else { return Vec::new() };
    let mut events = Vec::new();
    let mut deleted_count = 0;
    for (partition, committed) in offsets.iter() {
        let verdict = if subscribed.contains(&partition.topic) {
            check.judge_subscribed(committed)
        } else {
            check.judge_unsubscribed(committed, empty_since)
        };
        match verdict {
            Verdict::Keep => {}
            Verdict::Rewrite(usage) => events.push(rewrite(name, partition, committed, usage)),
            Verdict::Delete => {
                events.push(offset_tombstone(name, partition));
                deleted_count += 1;
            }
        }
    }
    if state == GroupState::Empty && deleted_count == offsets.iter().count() {
        events.extend(group.tombstones(name));
    }
    events
}
