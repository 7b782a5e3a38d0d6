//! Notifies lag monitors of *losses*: records that were deleted before a consumer group read them, despite a *retention
//! hold*. A hold asks retention to keep the records that a group has not consumed (see `Retention::hold_for_groups`).
//!
//! A standalone log passes each loss to the monitors' queues. In a cluster, a monitor can be on any node, so the leader
//! keeps a short history that it returns with the partition's statistics.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::ids::PartitionId;
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The number of maintenance passes with losses that are remembered for each partition.
const HISTORY_LEN: usize = 16;

/// Records that were deleted before a group consumed them, despite its retention hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetentionLoss {
    pub(crate) offsets: Range<Offset>,
    /// The total size of the segments that contained the records.
    pub(crate) bytes: u64,
}

impl RetentionLoss {
    /// Adds this loss to the entry for `key`.
    pub(crate) fn merge_into<K: Ord>(mut self, losses: &mut SortedMap<K, Self>, key: K) {
        if let Some(earlier) = losses.get(&key) {
            self.offsets.start = self.offsets.start.min(earlier.offsets.start);
            self.offsets.end = self.offsets.end.max(earlier.offsets.end);
            self.bytes = self.bytes.saturating_add(earlier.bytes);
        }
        losses.insert(key, self);
    }
}

/// The losses in one partition, by group id.
pub(crate) type LossesByGroup = SortedMap<String, RetentionLoss>;

/// The losses that one lag monitor has not taken yet, merged into one entry per partition and group.
#[derive(Debug, Default)]
pub(crate) struct RetentionLossQueue {
    pending: Mutex<SortedMap<(TopicPartition, String), RetentionLoss>>,
}

impl RetentionLossQueue {
    /// Takes the losses reported since the last call.
    pub(crate) fn take(&self) -> SortedMap<(TopicPartition, String), RetentionLoss> {
        std::mem::take(&mut *self.pending.lock())
    }

    pub(crate) fn merge(&self, key: &(TopicPartition, String), loss: &RetentionLoss) {
        loss.clone().merge_into(&mut self.pending.lock(), key.clone());
    }
}

/// An entry of a [`LossHistory`].
#[derive(Clone, Debug)]
pub(crate) struct RecentLoss {
    pub(crate) group: String,
    pub(crate) loss: RetentionLoss,
    /// The time since the deletion.
    pub(crate) age: Duration,
}

/// The losses that one maintenance pass caused in one partition.
#[derive(Debug)]
pub(crate) struct PassLosses {
    pub(crate) time: MonotonicTime,
    pub(crate) by_group: LossesByGroup,
}

/// The latest losses of each partition, oldest first.
#[derive(Debug, Default)]
pub(crate) struct LossHistory(Mutex<SortedMap<PartitionId, VecDeque<PassLosses>>>);

impl LossHistory {
    pub(crate) fn push(&self, partition: PartitionId, pass: PassLosses) {
        let mut partitions = self.0.lock();
        let passes = partitions.entry(partition).or_default();
        if passes.len() == HISTORY_LEN {
            passes.pop_front();
        }
        passes.push_back(pass);
    }

    pub(crate) fn get(&self, partition: PartitionId, now: MonotonicTime) -> Vec<RecentLoss> {
        let partitions = self.0.lock();
        let Some(passes) = partitions.get(&partition) else { return Vec::new() };
        let mut recent = Vec::new();
        for pass in passes {
            for (group, loss) in &pass.by_group {
                recent.push(RecentLoss { group: group.clone(), loss: loss.clone(), age: now.since(pass.time) });
            }
        }
        recent
    }

    pub(crate) fn retain_topics(&self, exists: impl Fn(TopicId) -> bool) {
        self.0.lock().retain(|id, _| exists(id.topic_id));
    }
}
