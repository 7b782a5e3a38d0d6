//! Applies retention to the open partitions, subject to the retention holds of consumer groups.
//!
//! A *hold* keeps records until certain groups have read them, up to a size limit. This module supplies each partition
//! with the groups' committed offsets, and reports unread records that were deleted because a hold exceeded its size
//! limit.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::local_topics::{LocalTopics, Route, Target, Topic, Topics};
use super::metrics::report_retention_metrics;
use super::retention_loss::{RetentionLoss, RetentionLossQueue};
use super::space_reclaimer::SpaceReclaimer;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::QuotaPolicy;
use crate::error::Error;
use crate::log::group::client::GroupClient;
use crate::log::group::state_machine::{CommittedOffsets, OffsetCommit};
use crate::log::runtime::environment::Environment;
use crate::partition::{DeletedSegment, DeletionReason, GroupProgress, Partition};
use crate::types::{Offset, Timestamp, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sort::sort_by_key;
use crate::util::sync::Mutex;
use crate::util::trace;

/// A segment that may be deleted to enforce the disk quota, together with all older segments of its partition.
struct QuotaCandidate<'t> {
    topic: &'t Topic,
    partition: &'t Partition,
    newest_timestamp: Timestamp,
    bytes: u64,
    end_offset: Offset,
}

/// The schedule for applying the age limits. By default, every pass applies them.
#[derive(Default)]
struct AgeChecks {
    interval: Duration,
    next: MonotonicTime,
}

impl AgeChecks {
    /// Returns `true` if a check is due, and then schedules the next one.
    fn take_due(&mut self, now: MonotonicTime) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now.after(self.interval);
        true
    }
}

/// Runs retention, and notifies subscribers when it deletes records despite a hold.
pub(crate) struct RetentionManager {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    groups: Box<dyn HoldingGroups>,
    age_checks: Mutex<AgeChecks>,
}

impl RetentionManager {
    pub(crate) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, groups: Box<dyn HoldingGroups>) -> Self {
        Self { env, topics, groups, age_checks: Mutex::default() }
    }

    /// Implements [`LogBuilder::retention_check_interval`](crate::LogBuilder::retention_check_interval).
    pub(crate) fn set_check_interval(&self, interval: Duration) {
        /// Kafka's `log.initial.task.delay.ms`. It ensures that a node that restarts often still deletes records.
        const MAX_INITIAL_DELAY: Duration = Duration::from_secs(30);
        let next = self.env.clock().monotonic().after(interval.min(MAX_INITIAL_DELAY));
        *self.age_checks.lock() = AgeChecks { interval, next };
    }

    /// Returns a queue that receives a [`RetentionLoss`] whenever a standalone log deletes records despite a hold.
    /// Dropping the queue ends the subscription.
    pub(crate) fn subscribe_to_losses(&self) -> Arc<RetentionLossQueue> {
        let queue = Arc::new(RetentionLossQueue::default());
        self.groups.subscribe(Arc::downgrade(&queue));
        queue
    }

    /// Runs retention and the other periodic work of every open partition. Then frees space by compaction if necessary,
    /// and enforces the disk quota.
    pub(crate) fn maintain_partitions(&self, now: ClockReading, reclaimer: &SpaceReclaimer, is_reserve_used: bool) {
        let is_check_due = self.age_checks.lock().take_due(now.monotonic);
        let is_disk_full = is_reserve_used || reclaimer.has_failed_append();
        let checks_age = is_check_due || is_disk_full || reclaimer.quota().is_some();
        let topics = self.topics.snapshot();
        let held_groups = held_groups(&topics);
        let group_offsets = self.groups.take_offsets(&held_groups, now.monotonic);
        self.run_pass(&topics, &group_offsets, now, reclaimer, checks_age);
        self.groups.finish_pass(&held_groups);
    }

    /// Returns the offsets for [`Self::catch_up`].
    pub(crate) fn group_offsets(&self) -> HeldGroupOffsets {
        let topics = self.topics.snapshot();
        self.groups.take_offsets(&held_groups(&topics), self.env.clock().monotonic())
    }

    /// Runs a pass outside the schedule, for a process that may end before the next one.
    pub(crate) fn catch_up(&self, group_offsets: &HeldGroupOffsets, reclaimer: &SpaceReclaimer) {
        let now = self.env.now();
        let topics = self.topics.snapshot();
        // An application drops its pins when it exits, even if its next run needs the records.
        let mut renewed_pins = Vec::new();
        for topic in topics.values() {
            for partition in topic.local_partitions() {
                renewed_pins.extend(partition.renew_released_pins());
                // New records with old timestamps wait for a scheduled check of their age.
                let _pin = partition.pin_new_records();
                self.maintain_partition(topic, partition, group_offsets, now, /* checks_age */ true);
            }
        }
        self.run_pass(&topics, group_offsets, now, reclaimer, /* checks_age */ false);
        drop(renewed_pins);
    }

    fn run_pass(
        &self,
        topics: &Topics,
        group_offsets: &HeldGroupOffsets,
        now: ClockReading,
        reclaimer: &SpaceReclaimer,
        checks_age: bool,
    ) {
        for topic in topics.values() {
            for partition in topic.local_partitions() {
                self.maintain_partition(topic, partition, group_offsets, now, checks_age);
            }
        }
        reclaimer.evict(now);
        let excess_bytes = reclaimer.maintain(now);
        if let Some(usage) = reclaimer.quota()
            && usage.quota().policy == QuotaPolicy::DeleteOldest
        {
            let is_freed = self.delete_oldest(topics, group_offsets, excess_bytes, now.wall);
            // If deleting could not bring the log within its disk quota, make appends fail instead.
            usage.set_rejects_excess(!is_freed);
        }
    }

    fn maintain_partition(
        &self,
        topic: &Topic,
        partition: &Partition,
        group_offsets: &HeldGroupOffsets,
        now: ClockReading,
        checks_age: bool,
    ) {
        let errors = self.env.background_errors();
        // Report a failed producer snapshot first, because the maintenance below retries it and clears the error.
        if let Some(error) = partition.snapshot_error() {
            errors.report("store a producer snapshot", &error);
        }
        let progress = group_offsets.min_committed(topic, partition.name());
        match partition.maintain_with_group_progress(now, progress, checks_age) {
            Ok(report) => {
                report_retention_metrics(topic, &report.deleted_segments);
                self.report_losses(group_offsets, topic, partition, &report.deleted_segments);
            }
            Err(Error::Closed { .. }) => {}
            Err(error) => errors.report("maintain a partition", &error),
        }
        for error in partition.cleanup_errors() {
            errors.report("free the space of a partition", &error);
        }
        // Called only for its side effect: it updates the partition's count of appended bytes. New bytes must be
        // counted before compaction or retention removes them.
        partition.append_totals();
    }

    /// Deletes the oldest segments of the whole log to free `bytes`. Returns `false` if it could not free that much.
    fn delete_oldest(&self, topics: &Topics, group_offsets: &HeldGroupOffsets, bytes: u64, now: Timestamp) -> bool {
        if bytes == 0 {
            return true;
        }
        // A later candidate of a partition replaces the earlier one, because deleting it deletes both.
        let mut last_by_partition = SortedMap::new();
        let mut planned_bytes = 0;
        for candidate in self.quota_candidates(topics, bytes, now) {
            if planned_bytes >= bytes {
                break;
            }
            planned_bytes += candidate.bytes;
            last_by_partition.insert(candidate.partition.name(), candidate);
        }
        let mut freed_bytes = 0;
        for QuotaCandidate { topic, partition, end_offset, .. } in last_by_partition.into_values() {
            match partition.delete_for_quota(end_offset) {
                Ok(deleted) => {
                    trace::warn(partition.path(), || {
                        format!(
                            "disk quota exceeded, deleted the records below offset {}",
                            partition.log_start_offset()
                        )
                    });
                    freed_bytes += deleted.iter().map(|segment| segment.bytes).sum::<u64>();
                    report_retention_metrics(topic, &deleted);
                    if topic.route(partition.name().partition).is_ok_and(is_leader) {
                        self.report_losses(group_offsets, topic, partition, &deleted);
                    }
                }
                Err(error) => self.env.background_errors().report("enforce the disk quota", &error),
            }
        }
        freed_bytes >= bytes
    }

    /// Returns the segments of all partitions that may be deleted to free `bytes`, oldest first.
    fn quota_candidates<'t>(&self, topics: &'t Topics, bytes: u64, now: Timestamp) -> Vec<QuotaCandidate<'t>> {
        let mut candidates = Vec::new();
        for topic in topics.values().filter(|topic| topic.config.partition.cleanup_policy.deletes()) {
            // The records of a tiered topic leave the disk only by eviction, even before it has a tier id.
            if topic.config.tiering.is_enabled {
                continue;
            }
            for partition in topic.local_partitions() {
                let segments = match partition.quota_candidates(bytes, now) {
                    Ok(segments) => segments,
                    Err(error) => {
                        self.env.background_errors().report("enforce the disk quota", &error);
                        continue;
                    }
                };
                for (newest_timestamp, segment) in segments {
                    candidates.push(QuotaCandidate {
                        topic,
                        partition,
                        newest_timestamp,
                        bytes: segment.bytes,
                        end_offset: segment.end_offset,
                    });
                }
            }
        }
        // The sort is stable, so the segments of each partition stay in order.
        sort_by_key(&mut candidates, |candidate| candidate.newest_timestamp);
        candidates
    }

    /// Reports any unread records in the deleted segments.
    fn report_losses(
        &self,
        group_offsets: &HeldGroupOffsets,
        topic: &Topic,
        partition: &Partition,
        deleted: &[DeletedSegment],
    ) {
        let mut losses = Vec::new();
        for segment in deleted {
            if segment.is_unread() || segment.reason == DeletionReason::Quota {
                losses.extend(group_offsets.losses(topic, partition, segment));
            }
        }
        if !losses.is_empty() {
            self.groups.report_losses(topic.id, partition.name().partition, &losses);
        }
    }
}

/// Fetches the committed offsets of the groups that have holds, and reports the unread records that they lose.
pub(crate) trait HoldingGroups: Send + Sync {
    /// Returns the offsets that are available without waiting for another node.
    fn take_offsets(&self, groups: &SortedSet<&String>, now: MonotonicTime) -> HeldGroupOffsets;

    /// Prepares for the next maintenance pass.
    fn finish_pass(&self, groups: &SortedSet<&String>);

    /// Reports the unread records that a pass has deleted from one partition, keyed by partition and group id.
    fn report_losses(&self, topic_id: TopicId, partition: u32, losses: &[((TopicPartition, String), RetentionLoss)]);

    /// Adds later losses to `queue`, unless they are reported in the partitions' statistics instead.
    fn subscribe(&self, queue: Weak<RetentionLossQueue>);
}

/// The groups of a standalone log.
pub(crate) struct LocalHoldingGroups {
    groups: Arc<GroupClient>,
    loss_subscribers: Mutex<Vec<Weak<RetentionLossQueue>>>,
}

impl LocalHoldingGroups {
    pub(crate) fn new(groups: Arc<GroupClient>) -> Self {
        Self { groups, loss_subscribers: Mutex::default() }
    }
}

impl HoldingGroups for LocalHoldingGroups {
    fn take_offsets(&self, groups: &SortedSet<&String>, _now: MonotonicTime) -> HeldGroupOffsets {
        let mut fetched = Vec::new();
        for &group in groups {
            if let Ok(offsets) = self.groups.fetch_offsets(group, None, /* require_stable */ false) {
                fetched.push((group.clone(), offsets));
            }
        }
        fetched.into_iter().collect()
    }

    fn finish_pass(&self, _groups: &SortedSet<&String>) {}

    fn report_losses(&self, _topic_id: TopicId, _partition: u32, losses: &[((TopicPartition, String), RetentionLoss)]) {
        let mut subscribers = self.loss_subscribers.lock();
        subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        for subscriber in subscribers.iter().filter_map(Weak::upgrade) {
            for (key, loss) in losses {
                subscriber.merge(key, loss);
            }
        }
    }

    fn subscribe(&self, queue: Weak<RetentionLossQueue>) {
        self.loss_subscribers.lock().push(queue);
    }
}

fn is_leader(route: &Route) -> bool {
    matches!(route.target(), Target::Local(_))
}

/// Returns the groups that have a hold on a partition that this node leads.
fn held_groups(topics: &Topics) -> SortedSet<&String> {
    let mut groups = SortedSet::new();
    for topic in topics.values() {
        if topic.routes.iter().any(is_leader) {
            groups.extend(&topic.config.partition.retention.held_groups);
        }
    }
    groups
}

/// The committed offsets of groups with retention holds. Omits the groups whose offsets could not be fetched.
#[derive(Debug)]
pub(crate) struct HeldGroupOffsets {
    by_group: SortedMap<String, SortedMap<TopicPartition, OffsetCommit>>,
}

impl FromIterator<(String, CommittedOffsets)> for HeldGroupOffsets {
    fn from_iter<I: IntoIterator<Item = (String, CommittedOffsets)>>(groups: I) -> Self {
        let mut by_group = SortedMap::new();
        for (group, offsets) in groups {
            let by_partition = offsets.into_iter().collect();
            by_group.insert(group, by_partition);
        }
        Self { by_group }
    }
}

impl HeldGroupOffsets {
    fn committed_offset(&self, group: &str, topic: &Topic, partition: &TopicPartition) -> Option<Offset> {
        let committed = self.by_group.get(group)?.get(partition)?;
        if committed.applies_to(topic.id) { Some(committed.value.offset) } else { None }
    }

    /// Returns the lowest committed offset of the groups that hold the partition, or `None` if the topic has no holds.
    /// `min_offset` is `None` if any of the groups has no known committed offset.
    pub(crate) fn min_committed<'t>(&self, topic: &'t Topic, partition: &TopicPartition) -> Option<GroupProgress<'t>> {
        let groups = &topic.config.partition.retention.held_groups;
        if groups.is_empty() {
            return None;
        }
        let mut min_offset = Offset(u64::MAX);
        for group in groups {
            let Some(committed) = self.committed_offset(group, topic, partition) else {
                return Some(GroupProgress { groups, min_offset: None });
            };
            min_offset = min_offset.min(committed);
        }
        Some(GroupProgress { groups, min_offset: Some(min_offset) })
    }

    /// Returns the part of a deleted segment that each group with a hold had not consumed, keyed by partition and group
    /// id.
    fn losses(
        &self,
        topic: &Topic,
        partition: &Partition,
        deleted: &DeletedSegment,
    ) -> Vec<((TopicPartition, String), RetentionLoss)> {
        let mut losses = Vec::new();
        for group in &topic.config.partition.retention.held_groups {
            let committed = match self.committed_offset(group, topic, partition.name()) {
                Some(committed) if committed <= partition.high_watermark() => committed,
                _ => Offset::ZERO,
            };
            let offsets = committed.max(deleted.base_offset)..deleted.end_offset;
            if !offsets.is_empty() {
                let key = (partition.name().clone(), group.clone());
                losses.push((key, RetentionLoss { offsets, bytes: deleted.bytes }));
            }
        }
        losses
    }
}
