//! Finds the records that retention holds protect, and those that were deleted despite a hold.
//!
//! A hold keeps records until certain consumer groups have read them, up to a size limit.

use std::sync::{Arc, Weak};

use crate::clock::MonotonicTime;
use crate::directory::local_topics::Topic;
use crate::directory::retention_loss::{LossesByGroup, RetentionLoss, RetentionLossQueue};
use crate::group::client::GroupClient;
use crate::group::state_machine::{CommittedOffsets, OffsetCommit};
use crate::partition::{CommittedBounds, DeletedSegment, DeletionReason, GroupProgress, Partition};
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;

/// Fetches the committed offsets of the groups that have holds, and reports the unread records that they lose.
pub(crate) trait HoldingGroups: Send + Sync {
    /// Returns the offsets that are available without waiting for another node.
    fn take_offsets(&self, groups: &SortedSet<&String>, now: MonotonicTime) -> HeldGroupOffsets;

    /// Prepares for the next maintenance pass.
    fn finish_pass(&self, groups: &SortedSet<&String>);

    /// Reports the unread records that a pass has deleted from one partition.
    fn report_losses(&self, topic_id: TopicId, partition: &TopicPartition, losses: LossesByGroup);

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
            // A coordinator skips corrupt records when it loads. A skipped commit may have moved the group back to a
            // lower offset, so the commits that remain do not justify a deletion. Such a group is left out.
            if let Ok(offsets) =
                self.groups.fetch_offsets(group, None, /* require_stable */ false, MonotonicTime(u64::MAX))
                && self.groups.local_coordinator().has_all_commits(group)
            {
                fetched.push((group.clone(), offsets));
            }
        }
        fetched.into_iter().collect()
    }

    fn finish_pass(&self, _groups: &SortedSet<&String>) {}

    fn report_losses(&self, _topic_id: TopicId, partition: &TopicPartition, losses: LossesByGroup) {
        let mut subscribers = self.loss_subscribers.lock();
        subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        for subscriber in subscribers.iter().filter_map(Weak::upgrade) {
            for (group, loss) in &losses {
                subscriber.merge(&(partition.clone(), group.clone()), loss);
            }
        }
    }

    fn subscribe(&self, queue: Weak<RetentionLossQueue>) {
        self.loss_subscribers.lock().push(queue);
    }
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

    /// Returns the progress of the groups that hold the partition, or `None` if the topic has no holds.
    pub(crate) fn progress<'t>(&self, topic: &'t Topic, partition: &TopicPartition) -> Option<GroupProgress<'t>> {
        let groups = &topic.config.partition.retention.held_groups;
        if groups.is_empty() {
            return None;
        }
        let mut lowest = Offset(u64::MAX);
        let mut highest = Offset::ZERO;
        for group in groups {
            let Some(committed) = self.committed_offset(group, topic, partition) else {
                return Some(GroupProgress { groups, committed: None });
            };
            lowest = lowest.min(committed);
            highest = highest.max(committed);
        }
        Some(GroupProgress { groups, committed: Some(CommittedBounds { lowest, highest }) })
    }

    /// Returns the part of the `deleted` segments that each group with a hold had not read.
    pub(super) fn losses(&self, topic: &Topic, partition: &Partition, deleted: &[DeletedSegment]) -> LossesByGroup {
        let mut losses = LossesByGroup::new();
        // A segment that was deleted for the disk quota is not marked as unread, but may have unread records too.
        for segment in deleted.iter().filter(|segment| segment.is_unread() || segment.reason == DeletionReason::Quota) {
            for group in &topic.config.partition.retention.held_groups {
                // A group counts as having read nothing if its offset is unknown, or is beyond the end of this log.
                let committed = match self.committed_offset(group, topic, partition.name()) {
                    Some(committed) if committed <= partition.high_watermark() => committed,
                    _ => Offset::ZERO,
                };
                let offsets = committed.max(segment.base_offset)..segment.end_offset;
                if !offsets.is_empty() {
                    RetentionLoss { offsets, bytes: segment.bytes }.merge_into(&mut losses, group.clone());
                }
            }
        }
        losses
    }
}
