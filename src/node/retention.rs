//! Applies retention to the open partitions, subject to the retention holds of consumer groups.
//!
//! A *hold* keeps records until certain groups have read them, up to a size limit. This module supplies each partition
//! with the groups' committed offsets, and reports unread records that were deleted because a hold exceeded its size
//! limit.
//!
//! In a cluster, leaders enforce the holds. Each maintenance pass ends by requesting the offsets for the next pass, so
//! no pass waits for a coordinator. If a group's offsets have not arrived, its hold covers all records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::environment::Environment;
use super::executor::{Executor, Task};
use super::group_client::GroupClient;
use super::local_topics::{LocalTopics, Route, Target, Topic, Topics};
use super::metrics::report_retention_metrics;
use super::retention_loss::{LossHistory, RetentionLoss, RetentionLossQueue};
use super::space_reclaimer::SpaceReclaimer;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::QuotaPolicy;
use crate::error::{Error, Result};
use crate::group::{CommittedOffsets, OffsetCommit};
use crate::partition::{DeletedSegment, DeletionReason, GroupProgress, Partition};
use crate::sync::Mutex;
use crate::trace;
use crate::types::{Offset, Timestamp, TopicPartition};

/// How long a group's offsets remain usable after they were requested. Older offsets count as unknown, because the
/// group's offsets may have been reset to an earlier position in the meantime.
const MAX_OFFSET_AGE: Duration = Duration::from_secs(5);

/// A request for a group's offsets, and the time at which it expires.
type OffsetFetch = (Task<Result<CommittedOffsets>>, MonotonicTime);

/// Runs retention, and notifies subscribers when it deletes records despite a hold.
pub(crate) struct RetentionManager {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    groups: Arc<GroupClient>,
    executor: Arc<Executor>,
    offset_fetches: Mutex<BTreeMap<String, OffsetFetch>>,
    loss_history: Arc<LossHistory>,
    loss_subscribers: Mutex<Vec<Weak<RetentionLossQueue>>>,
}

impl RetentionManager {
    pub(super) fn new(
        env: Arc<Environment>,
        topics: Arc<LocalTopics>,
        groups: Arc<GroupClient>,
        executor: Arc<Executor>,
        loss_history: Arc<LossHistory>,
    ) -> Self {
        Self {
            env,
            topics,
            groups,
            executor,
            offset_fetches: Mutex::default(),
            loss_history,
            loss_subscribers: Mutex::new(Vec::new()),
        }
    }

    /// Returns a queue that receives a [`RetentionLoss`] whenever a standalone log deletes records despite a hold.
    /// Dropping the queue ends the subscription.
    pub(crate) fn subscribe_to_losses(&self) -> Arc<RetentionLossQueue> {
        let queue = Arc::new(RetentionLossQueue::default());
        self.loss_subscribers.lock().push(Arc::downgrade(&queue));
        queue
    }

    /// Runs retention and the other periodic work of every open partition. Then frees space by compaction if necessary,
    /// and enforces the disk quota.
    pub(super) fn maintain_partitions(&self, now: ClockReading, reclaimer: &SpaceReclaimer) {
        let topics = self.topics.snapshot();
        let held_groups = held_groups(&topics);
        let group_offsets = self.take_offsets(&held_groups, now.monotonic);
        for topic in topics.values() {
            for partition in topic.local_partitions() {
                // Report this first, because maintenance replaces the failed snapshot.
                if let Some(error) = partition.snapshot_error() {
                    self.env.background_errors().report("store a producer snapshot", &error);
                }
                match partition.maintain_with_group_progress(now, group_offsets.min_committed(topic, partition.name()))
                {
                    Ok(report) => {
                        report_retention_metrics(topic, &report.deleted_segments);
                        self.report_losses(&group_offsets, topic, partition, &report.deleted_segments);
                    }
                    Err(Error::Closed { .. }) => {}
                    Err(error) => self.env.background_errors().report("maintain a partition", &error),
                }
                for error in partition.cleanup_errors() {
                    self.env.background_errors().report("free the space of a partition", &error);
                }
                // Called only for its side effect: it updates the partition's count of appended bytes. New bytes must
                // be counted before compaction or retention removes them.
                partition.append_totals();
            }
        }
        let excess_bytes = reclaimer.maintain(now);
        if let Some(usage) = reclaimer.quota().filter(|usage| usage.quota().policy == QuotaPolicy::DeleteOldest) {
            let is_freed = self.delete_oldest(&topics, &group_offsets, excess_bytes, now.wall);
            // If deleting could not bring the log within its disk quota, make appends fail instead.
            usage.set_rejects_excess(!is_freed);
        }
        if self.env.cluster().is_some() {
            self.request_offsets(&held_groups);
            self.loss_history.retain_topics(|id| self.topics.get_by_id(id).is_ok());
        }
    }

    /// Deletes the oldest segments of the whole log to free `bytes`. Returns `false` if it could not free that much.
    fn delete_oldest(&self, topics: &Topics, group_offsets: &HeldGroupOffsets, bytes: u64, now: Timestamp) -> bool {
        if bytes == 0 {
            return true;
        }
        let mut candidates = Vec::new();
        for topic in topics.values().filter(|topic| topic.config.partition.cleanup_policy.deletes()) {
            for partition in topic.local_partitions() {
                let segments = match partition.quota_candidates(bytes, now) {
                    Ok(segments) => segments,
                    Err(error) => {
                        self.env.background_errors().report("enforce the disk quota", &error);
                        continue;
                    }
                };
                candidates.extend(segments.into_iter().map(|(newest, segment)| (newest, segment, topic, partition)));
            }
        }
        // The sort is stable, so the segments of each partition stay in order.
        candidates.sort_by_key(|(newest, ..)| *newest);
        let (mut plan, mut planned_bytes) = (BTreeMap::new(), 0);
        for (_, segment, topic, partition) in candidates {
            if planned_bytes >= bytes {
                break;
            }
            planned_bytes += segment.bytes;
            plan.insert(partition.name(), (topic, partition, segment.end_offset));
        }
        let mut freed_bytes = 0;
        for (topic, partition, end) in plan.into_values() {
            match partition.delete_for_quota(end) {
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

    /// Returns the offsets that are available without waiting for another node.
    fn take_offsets(&self, groups: &BTreeSet<&String>, now: MonotonicTime) -> HeldGroupOffsets {
        if self.env.cluster().is_none() {
            let fetch = |&group: &&String| {
                Some((group.clone(), self.groups.fetch_offsets(group, None, /* require_stable */ false).ok()?))
            };
            return groups.iter().filter_map(fetch).collect();
        }
        let mut arrived = Vec::new();
        let mut fetches = self.offset_fetches.lock();
        fetches.retain(|_, (_, expires_at)| now < *expires_at);
        fetches.retain(|group, (task, _)| {
            let Some(result) = task.try_take() else { return true };
            arrived.extend(result.map(|offsets| (group.clone(), offsets)));
            false
        });
        arrived.into_iter().collect()
    }

    fn request_offsets(&self, groups: &BTreeSet<&String>) {
        let deadline = self.executor.now().after(MAX_OFFSET_AGE);
        for &group in groups {
            let (client, name) = (Arc::clone(&self.groups), group.clone());
            let fetch = async move {
                client.fetch_offsets_async(&name, None, /* require_stable */ false, deadline).await
            };
            self.offset_fetches.lock().entry(group.clone()).or_insert_with(|| (self.executor.spawn(fetch), deadline));
        }
    }

    /// Reports any unread records in the deleted segments: to the subscribers in a standalone log, and to the loss
    /// history in a cluster.
    fn report_losses(
        &self,
        group_offsets: &HeldGroupOffsets,
        topic: &Topic,
        partition: &Partition,
        deleted: &[DeletedSegment],
    ) {
        let unread = deleted.iter().filter(|deleted| deleted.is_unread() || deleted.reason == DeletionReason::Quota);
        let losses: Vec<_> = unread.flat_map(|deleted| group_offsets.losses(topic, partition, deleted)).collect();
        if losses.is_empty() {
            return;
        }
        if self.env.cluster().is_some() {
            let merged = RetentionLossQueue::default();
            for (key, loss) in &losses {
                merged.merge(key, loss);
            }
            let losses = merged.take().into_iter().map(|((_, group), loss)| (group, loss)).collect();
            return self.loss_history.push((topic.id, partition.name().partition), (self.executor.now(), losses));
        }
        let mut subscribers = self.loss_subscribers.lock();
        subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        for subscriber in subscribers.iter().filter_map(Weak::upgrade) {
            for (key, loss) in &losses {
                subscriber.merge(key, loss);
            }
        }
    }
}

fn is_leader(route: &Route) -> bool {
    matches!(route.target(), Target::Local(_))
}

/// Returns the groups that have a hold on a partition that this node leads.
fn held_groups(topics: &Topics) -> BTreeSet<&String> {
    let led = topics.values().filter(|topic| topic.routes.iter().any(is_leader));
    led.flat_map(|topic| &topic.config.partition.retention.held_groups).collect()
}

/// The committed offsets of groups with retention holds. Omits the groups whose offsets could not be fetched.
#[derive(Debug)]
pub(crate) struct HeldGroupOffsets {
    by_group: BTreeMap<String, BTreeMap<TopicPartition, OffsetCommit>>,
}

impl FromIterator<(String, CommittedOffsets)> for HeldGroupOffsets {
    fn from_iter<I: IntoIterator<Item = (String, CommittedOffsets)>>(groups: I) -> Self {
        Self { by_group: groups.into_iter().map(|(group, offsets)| (group, offsets.into_iter().collect())).collect() }
    }
}

impl HeldGroupOffsets {
    fn committed_offset(&self, group: &str, topic: &Topic, partition: &TopicPartition) -> Option<Offset> {
        let committed = self.by_group.get(group)?.get(partition)?;
        committed.applies_to(topic.id).then_some(committed.value.offset)
    }

    /// Returns the lowest committed offset of the groups that hold the partition, or `None` if the topic has no holds.
    /// `min_offset` is `None` if any of the groups has no known committed offset.
    pub(crate) fn min_committed<'t>(&self, topic: &'t Topic, partition: &TopicPartition) -> Option<GroupProgress<'t>> {
        let groups = &topic.config.partition.retention.held_groups;
        if groups.is_empty() {
            return None;
        }
        let offsets = groups.iter().map(|group| self.committed_offset(group, topic, partition));
        let lowest =
            offsets.reduce(|lowest, committed| lowest.zip(committed).map(|(lowest, committed)| lowest.min(committed)));
        Some(GroupProgress { groups, min_offset: lowest.flatten() })
    }

    /// Returns the part of a deleted segment that each group with a hold had not consumed, keyed by partition and group
    /// id.
    fn losses(
        &self,
        topic: &Topic,
        partition: &Partition,
        deleted: &DeletedSegment,
    ) -> Vec<((TopicPartition, String), RetentionLoss)> {
        let groups = topic.config.partition.retention.held_groups.iter();
        let losses = groups.filter_map(|group| {
            let committed = self
                .committed_offset(group, topic, partition.name())
                .filter(|committed| *committed <= partition.high_watermark());
            let committed = committed.unwrap_or(Offset::ZERO);
            let offsets = committed.max(deleted.base_offset)..deleted.end_offset;
            let loss = RetentionLoss { offsets, bytes: deleted.bytes };
            (!loss.offsets.is_empty()).then(|| ((partition.name().clone(), group.clone()), loss))
        });
        losses.collect()
    }
}
