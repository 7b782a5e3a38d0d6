//! Applies retention to the open partitions, subject to the retention holds of consumer groups.
//!
//! A hold keeps records until certain groups have read them, up to a size limit. This module supplies each partition
//! with the groups' committed offsets, and reports unread records that were deleted because a hold exceeded its size
//! limit.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::sync::{Arc, Weak};

use super::environment::Environment;
use super::group_client::GroupClient;
use super::local_topics::{LocalTopics, Topic};
use super::metrics::report_retention_metrics;
use crate::clock::ClockReading;
use crate::error::Error;
use crate::partition::{DeletedSegment, GroupProgress, Partition};
use crate::sync::Mutex;
use crate::trace;
use crate::types::{Offset, TopicPartition};

/// Runs retention, and notifies subscribers when it deletes records despite a hold.
pub(crate) struct RetentionManager {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    groups: Arc<GroupClient>,
    loss_subscribers: Mutex<Vec<Weak<RetentionLossQueue>>>,
}

impl RetentionManager {
    pub(super) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, groups: Arc<GroupClient>) -> Self {
        Self { env, topics, groups, loss_subscribers: Mutex::new(Vec::new()) }
    }

    /// Returns a queue that receives all future losses until it is dropped.
    pub(crate) fn subscribe_to_losses(&self) -> Arc<RetentionLossQueue> {
        let queue = Arc::new(RetentionLossQueue::default());
        self.loss_subscribers.lock().push(Arc::downgrade(&queue));
        queue
    }

    /// Runs retention and the other periodic work of every open partition.
    pub(super) fn maintain_partitions(&self, now: ClockReading) {
        let topics = self.topics.snapshot();
        let mut group_offsets = HeldGroupOffsets::default();
        for topic in topics.values() {
            group_offsets.fetch(&self.groups, topic);
            for partition in topic.local_partitions() {
                match partition.maintain_with_group_progress(now, group_offsets.min_committed(topic, partition)) {
                    Ok(report) => {
                        report_retention_metrics(topic, &report.deleted_segments);
                        self.report_losses(&group_offsets, topic, partition, &report.deleted_segments);
                    }
                    Err(Error::Poisoned { .. } | Error::Closed { .. }) => {}
                    Err(error) => {
                        trace::warn(self.env.directory(), || format!("partition maintenance failed: {error}"));
                    }
                }
                // Sample the appended bytes before compaction or retention removes them.
                partition.append_totals();
            }
        }
    }

    /// Notifies the subscribers of any unread records in the deleted segments.
    fn report_losses(
        &self,
        group_offsets: &HeldGroupOffsets,
        topic: &Topic,
        partition: &Partition,
        deleted: &[DeletedSegment],
    ) {
        let unread = deleted.iter().filter(|deleted| deleted.is_unread());
        let losses: Vec<_> = unread.flat_map(|deleted| group_offsets.losses(topic, partition, deleted)).collect();
        if losses.is_empty() {
            return;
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

type PartitionOffsets = BTreeMap<TopicPartition, Offset>;

/// The committed offsets of groups with retention holds, cached for one maintenance pass.
#[derive(Debug, Default)]
pub(crate) struct HeldGroupOffsets {
    /// A value is `None` if the group's offsets could not be fetched.
    by_group: BTreeMap<String, Option<PartitionOffsets>>,
}

impl HeldGroupOffsets {
    /// Fetches the offsets of the groups that hold `topic`, unless they are already cached.
    pub(crate) fn fetch(&mut self, groups: &GroupClient, topic: &Topic) {
        for group in &topic.config.partition.retention.held_groups {
            if let Entry::Vacant(entry) = self.by_group.entry(group.clone()) {
                entry.insert(groups.committed_offsets(group).ok());
            }
        }
    }

    fn committed_offset(&self, group: &str, partition: &TopicPartition) -> Option<Offset> {
        self.by_group.get(group)?.as_ref()?.get(partition).copied()
    }

    /// Returns the lowest committed offset of the groups that hold the partition, or `None` if the topic has no holds.
    /// `min_offset` is `None` if any of the groups has no known committed offset.
    pub(crate) fn min_committed<'t>(&self, topic: &'t Topic, partition: &Partition) -> Option<GroupProgress<'t>> {
        let groups = &topic.config.partition.retention.held_groups;
        if groups.is_empty() {
            return None;
        }
        let offsets = groups.iter().map(|group| self.committed_offset(group, partition.name()));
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
                .committed_offset(group, partition.name())
                .filter(|committed| *committed <= partition.high_watermark());
            let committed = committed.unwrap_or(Offset::ZERO);
            let offsets = committed.max(deleted.base_offset)..deleted.end_offset;
            let loss = RetentionLoss { offsets, bytes: deleted.bytes };
            (!loss.offsets.is_empty()).then(|| ((partition.name().clone(), group.clone()), loss))
        });
        losses.collect()
    }
}

/// Records that were deleted before a group consumed them, despite its retention hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetentionLoss {
    pub(crate) offsets: Range<Offset>,
    /// The total size of the segments that contained the records.
    pub(crate) bytes: u64,
}

/// The losses that a subscriber has not taken yet, merged into one entry per partition and group.
#[derive(Debug, Default)]
pub(crate) struct RetentionLossQueue {
    pending: Mutex<BTreeMap<(TopicPartition, String), RetentionLoss>>,
}

impl RetentionLossQueue {
    /// Takes the losses reported since the last call.
    pub(crate) fn take(&self) -> BTreeMap<(TopicPartition, String), RetentionLoss> {
        std::mem::take(&mut *self.pending.lock())
    }

    fn merge(&self, key: &(TopicPartition, String), loss: &RetentionLoss) {
        match self.pending.lock().entry(key.clone()) {
            Entry::Vacant(entry) => drop(entry.insert(loss.clone())),
            Entry::Occupied(mut existing) => {
                let existing = existing.get_mut();
                existing.offsets =
                    existing.offsets.start.min(loss.offsets.start)..existing.offsets.end.max(loss.offsets.end);
                existing.bytes += loss.bytes;
            }
        }
    }
}
