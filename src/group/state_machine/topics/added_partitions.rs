//! Gives a group an offset in each partition that is added to one of its topics.
//!
//! A consumer stores its start in a partition when it first gets that partition. If a topic grows while its group is
//! stopped, nobody does so. The group would then have no lag there, and would not notice if records were deleted.
//!
//! The coordinator therefore derives these offsets whenever they are fetched. A group's offset for partition 0 stores
//! how many partitions the topic had when the group began to read it. If the group has offsets for all of those, it
//! reads the whole topic, and is at offset 0 in each later partition until it commits there.
//!
//! Suppose that a topic grows from 2 partitions to 3:
//!
//! - A group with offsets for the partitions 0 and 1 is at offset 0 in partition 2.
//! - A group that was assigned only partition 0 has no offset in partition 2.
//! - Neither has a group that is created after the growth. It starts wherever its consumers are configured to.
//!
//! Growing a topic writes nothing here, so it does not matter whether the coordinator was running at the time.

use super::{AssignableTopic, TopicsSnapshot};
use crate::group::state_machine::offsets::{OffsetAndMetadata, OffsetCommit, OffsetSource, OffsetStore};
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;

/// Compares the offsets of one group with the current topics.
pub(in crate::group::state_machine) struct AddedPartitions<'a> {
    /// `None` if the group is new.
    pub(in crate::group::state_machine) offsets: Option<&'a OffsetStore>,
    pub(in crate::group::state_machine) topics: &'a TopicsSnapshot,
    /// Whether the group has ever had members, which subscribe to whole topics.
    pub(in crate::group::state_machine) has_had_members: bool,
}

impl<'a> AddedPartitions<'a> {
    /// Returns the offset of each added partition in which the group has not committed.
    pub(in crate::group::state_machine) fn starts(&self) -> SortedMap<TopicPartition, OffsetCommit> {
        let mut starts = SortedMap::new();
        for (first, commit) in self.offsets.into_iter().flat_map(OffsetStore::iter) {
            let Some(topic) = self.topic_starting_at(first) else { continue };
            let Some(initial_count) = self.count_before_growth(first, topic) else { continue };
            for index in initial_count..topic.partitions {
                let partition = TopicPartition::from((&first.topic, index));
                if self.committed(&partition, topic).is_none() {
                    starts.insert(partition, start_beside(commit));
                }
            }
        }
        starts
    }

    /// Returns the value of [`OffsetCommit::initial_partitions`] for a commit in `partition`.
    pub(in crate::group::state_machine) fn initial_partitions(&self, partition: &TopicPartition) -> Option<u32> {
        let topic = self.topic_starting_at(partition)?;
        let Some(previous) = self.committed(partition, topic) else { return Some(topic.partitions) };
        match previous.initial_partitions {
            Some(count) => Some(count),
            // Kafka or an earlier release has stored the offset. Members read whole topics, so if they lack only the
            // partitions of the latest growth, they have not run since.
            None if self.has_had_members => Some(topic.grown_from.unwrap_or(topic.partitions)),
            None => Some(topic.partitions),
        }
    }

    /// Returns the offsets to store again when those of `deleted` are deleted. A deleted partition must no longer count
    /// as added, because it would get the offset 0 at once.
    pub(in crate::group::state_machine) fn rewrites_for_deletion(
        &self,
        deleted: &[TopicPartition],
    ) -> SortedMap<TopicPartition, OffsetCommit> {
        let mut rewrites = SortedMap::new();
        for (first, commit) in self.offsets.into_iter().flat_map(OffsetStore::iter) {
            let Some(topic) = self.topic_starting_at(first) else { continue };
            let Some(initial_count) = self.count_before_growth(first, topic) else { continue };
            let added = initial_count..topic.partitions;
            let is_added = |other: &TopicPartition| other.topic == first.topic && added.contains(&other.partition);
            if deleted.iter().any(is_added) && !deleted.contains(first) {
                // The record version that stores the count has no expire timestamp.
                let initial_partitions = Some(topic.partitions);
                let rewritten = OffsetCommit { initial_partitions, expire_timestamp: None, ..commit.clone() };
                rewrites.insert(first.clone(), rewritten);
            }
        }
        rewrites
    }

    /// Returns the initial partition count of `topic`, if it has grown since and the group reads all of it.
    fn count_before_growth(&self, first: &TopicPartition, topic: &AssignableTopic) -> Option<u32> {
        let count = self.initial_partitions(first).filter(|count| *count < topic.partitions)?;
        let reads_whole_topic = (0..count).all(|index| self.committed(&(&first.topic, index).into(), topic).is_some());
        reads_whole_topic.then_some(count)
    }

    /// Returns the topic of `partition`, if that is partition 0 of an existing topic.
    fn topic_starting_at(&self, partition: &TopicPartition) -> Option<&'a AssignableTopic> {
        if partition.partition == 0 { self.topics.0.get(&partition.topic) } else { None }
    }

    /// Ignores an offset that was committed for an earlier topic with the same name.
    fn committed(&self, partition: &TopicPartition, topic: &AssignableTopic) -> Option<&'a OffsetCommit> {
        self.offsets?.get(partition).filter(|commit| commit.applies_to(topic.id))
    }
}

/// Returns the offset of an added partition, given the offset of its topic's partition 0.
fn start_beside(first: &OffsetCommit) -> OffsetCommit {
    let value = OffsetAndMetadata::from_kafka(0, None, String::new());
    OffsetCommit {
        source: OffsetSource::AddedPartition,
        ..OffsetCommit::new(value, first.commit_timestamp, first.topic_id)
    }
}
