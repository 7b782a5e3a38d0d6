//! Collects the inputs for lag computation from a node.

use std::collections::BTreeMap;

use super::compute::{LagInputs, RetentionLimits, resume_offset};
use crate::error::Result;
use crate::group::OffsetAndMetadata;
use crate::node::{HeldGroupOffsets, Node, Topic, Topics};
use crate::partition::{Partition, ReadOptions};
use crate::types::{Offset, Timestamp, TopicId, TopicPartition};

/// Maximum number of reads spent skipping aborted batches in search of the next visible record.
const MAX_TIMESTAMP_READS: usize = 8;

/// Caches a group's resume offset and the timestamp of its next unread record, so that the record is not read again on
/// every check. The topic id invalidates an entry when the topic is recreated.
pub(super) type TimestampCache = BTreeMap<TopicPartition, (TopicId, Offset, Timestamp)>;

/// One timestamp cache per group.
#[derive(Debug, Default)]
pub(super) struct TimestampCaches(BTreeMap<String, TimestampCache>);

impl TimestampCaches {
    pub(super) fn for_group(&mut self, group: &str) -> &mut TimestampCache {
        self.0.entry(group.to_owned()).or_default()
    }

    pub(super) fn retain_groups(&mut self, exists: impl Fn(&str) -> bool) {
        self.0.retain(|group, _| exists(group));
    }
}

pub(super) type CommittedOffsets = BTreeMap<TopicPartition, OffsetAndMetadata>;

/// Collects lag inputs. The committed offsets of each group that has a retention hold are fetched only once.
pub(super) struct LagCollector<'n> {
    node: &'n Node,
    topics: &'n Topics,
    held_offsets: HeldGroupOffsets,
}

impl<'n> LagCollector<'n> {
    pub(super) fn new(node: &'n Node, topics: &'n Topics) -> Self {
        Self { node, topics, held_offsets: HeldGroupOffsets::default() }
    }

    /// Returns the lag inputs for one partition, or `None` if the partition does not exist. The inner error means that
    /// the committed offset could not be located in the log.
    pub(super) fn collect(
        &mut self,
        group: &str,
        topic_partition: &TopicPartition,
        committed: Option<&OffsetAndMetadata>,
        cache: Option<&mut TimestampCache>,
    ) -> Option<Result<LagInputs>> {
        let topic = self.topics.get(topic_partition.topic.as_str())?;
        let partition = topic.partition(topic_partition.partition).ok()?;
        self.held_offsets.fetch(self.node.groups(), topic);
        Some(self.collect_partition(group, topic, partition, committed, cache))
    }

    fn collect_partition(
        &self,
        group: &str,
        topic: &Topic,
        partition: &Partition,
        committed: Option<&OffsetAndMetadata>,
        cache: Option<&mut TimestampCache>,
    ) -> Result<LagInputs> {
        let (committed, epoch) =
            (committed.map(|commit| commit.offset), committed.and_then(|commit| commit.leader_epoch));
        let location = partition.locate(committed.unwrap_or(Offset::ZERO), epoch)?;
        let position = resume_offset(committed, &location);
        let cached = cache
            .as_ref()
            .and_then(|cache| cache.get(partition.name()))
            .filter(|(id, offset, _)| (*id, *offset) == (topic.id, position));
        let next_timestamp = match cached {
            Some((.., timestamp)) => Some(*timestamp),
            None if position >= location.last_stable_offset => None,
            None => read_next_timestamp(partition, position),
        };
        // Do not cache a miss, because a record may be appended later.
        if let (Some(cache), Some(timestamp)) = (cache, next_timestamp) {
            cache.insert(partition.name().clone(), (topic.id, position, timestamp));
        }
        let limits = self.retention_limits(group, topic, partition, position);
        Ok(LagInputs { partition: partition.name().clone(), committed, location, next_timestamp, limits })
    }

    /// Returns the retention limits that apply at `position`.
    fn retention_limits(&self, group: &str, topic: &Topic, partition: &Partition, position: Offset) -> RetentionLimits {
        let config = topic.config.partition_config();
        if !config.cleanup_policy.deletes() {
            return RetentionLimits::default();
        }
        let retention = &config.retention;
        let hold = self.held_offsets.min_committed(topic, partition);
        let is_held = retention.held_groups.contains(group)
            || hold.is_some_and(|hold| hold.min_offset.is_none_or(|offset| offset <= position));
        let max_held_bytes = Some(retention.max_held_bytes).filter(|_| is_held);
        RetentionLimits { age: retention.age, bytes: retention.bytes, max_held_bytes }
    }
}

/// Returns the timestamp of the first visible record at or after `from`, or `None` if there is none or it cannot be
/// read.
fn read_next_timestamp(partition: &Partition, from: Offset) -> Option<Timestamp> {
    let mut offset = from;
    for _ in 0..MAX_TIMESTAMP_READS {
        let fetched = partition.try_read(offset, ReadOptions::new().max_bytes(1)).ok()?;
        if let Some(record) = fetched.iter().next() {
            return record.timestamp();
        }
        if fetched.next_offset() <= offset {
            return None;
        }
        offset = fetched.next_offset();
    }
    None
}
