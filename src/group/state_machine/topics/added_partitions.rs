//! Gives a group an offset in each partition that is added to one of its topics.
//!
//! A consumer stores its start in a partition when it first gets that partition. If a topic grows while its group is
//! stopped, nobody does so. The group would then have no lag there, and would not notice if records were deleted.
//!
//! The coordinator therefore derives these offsets whenever they are fetched. A group's offset for partition 0 stores
//! how many partitions the topic had when the group began to read it. If the group has had members, or has offsets for
//! all of those partitions, it reads the whole topic. It is then at offset 0 in each later partition until it commits
//! there.
//!
//! Some of Kafka's clients commit nothing in an empty partition. If partition 0 has no offset, the group's first offset
//! in the topic takes its place.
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
        for (first, commit, topic) in self.first_offsets() {
            let Some(initial_count) = self.count_before_growth(first, commit, topic) else { continue };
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
        let topic = self.topics.0.get(&partition.topic)?;
        if partition.partition > 0 {
            return self.committed(partition, topic)?.initial_partitions;
        }
        let first = (0..topic.partitions).find_map(|index| self.committed(&(&partition.topic, index).into(), topic));
        Some(first.map_or(topic.partitions, |first| self.initial_count(first, topic)))
    }

    /// Returns the initial partition count of `topic`, given the group's first offset in it.
    fn initial_count(&self, first: &OffsetCommit, topic: &AssignableTopic) -> u32 {
        match first.initial_partitions {
            Some(count) => count,
            // Kafka or an earlier release has stored the offset, or it is not that of partition 0. If members lack the
            // partitions of the latest growth, they have not run since.
            None if self.has_had_members => topic.grown_from.unwrap_or(topic.partitions),
            None => topic.partitions,
        }
    }

    /// Returns the offsets to store again when those of `deleted` are deleted. A deleted partition must no longer count
    /// as added, because it would get the offset 0 at once.
    pub(in crate::group::state_machine) fn rewrites_for_deletion(
        &self,
        deleted: &[TopicPartition],
    ) -> SortedMap<TopicPartition, OffsetCommit> {
        let mut rewrites = SortedMap::new();
        for (first, commit, topic) in self.first_offsets() {
            let Some(initial_count) = self.count_before_growth(first, commit, topic) else { continue };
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
    fn count_before_growth(
        &self,
        first: &TopicPartition,
        commit: &OffsetCommit,
        topic: &AssignableTopic,
    ) -> Option<u32> {
        let count = self.initial_count(commit, topic);
        let has_all_offsets = || (0..count).all(|index| self.committed(&(&first.topic, index).into(), topic).is_some());
        (count < topic.partitions && (self.has_had_members || has_all_offsets())).then_some(count)
    }

    /// Returns the group's first offset in each existing topic.
    fn first_offsets(&self) -> impl Iterator<Item = (&'a TopicPartition, &'a OffsetCommit, &'a AssignableTopic)> {
        let topics = self.topics;
        let mut previous_topic = None;
        self.offsets.into_iter().flat_map(OffsetStore::iter).filter_map(move |(partition, commit)| {
            if previous_topic == Some(&partition.topic) {
                return None;
            }
            let topic = topics.0.get(&partition.topic).filter(|topic| commit.applies_to(topic.id))?;
            previous_topic = Some(&partition.topic);
            Some((partition, commit, topic))
        })
    }

    /// Ignores an offset that was committed for an earlier topic with the same name.
    fn committed(&self, partition: &TopicPartition, topic: &AssignableTopic) -> Option<&'a OffsetCommit> {
        self.offsets?.get(partition).filter(|commit| commit.applies_to(topic.id))
    }
}

/// Returns the offset of an added partition, given the group's first offset in its topic.
fn start_beside(first: &OffsetCommit) -> OffsetCommit {
    let value = OffsetAndMetadata::from_kafka(0, None, String::new());
    OffsetCommit {
        source: OffsetSource::AddedPartition,
        ..OffsetCommit::new(value, first.commit_timestamp, first.topic_id)
    }
}
