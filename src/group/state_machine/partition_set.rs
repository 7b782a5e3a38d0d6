//! A set of partitions keyed by topic id, so that a recreated topic is distinct from its predecessor.

use crate::ids::PartitionId;
use crate::types::TopicId;
use crate::util::collections::{SortedMap, SortedSet};

/// A set of partitions. A topic is in the map only if it has at least one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartitionSet(SortedMap<TopicId, SortedSet<u32>>);

impl PartitionSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of partitions across all topics.
    pub(crate) fn count(&self) -> usize {
        self.0.values().map(SortedSet::len).sum()
    }

    pub(crate) fn contains(&self, topic: TopicId, partition: u32) -> bool {
        self.0.get(&topic).is_some_and(|indexes| indexes.contains(&partition))
    }

    pub(crate) fn insert(&mut self, topic: TopicId, partition: u32) -> bool {
        self.0.entry(topic).or_default().insert(partition)
    }

    /// Iterates in order of topic id and partition index.
    pub(crate) fn iter(&self) -> impl Iterator<Item = PartitionId> {
        self.0.iter().flat_map(|(topic, indexes)| indexes.iter().map(|index| PartitionId::new(*topic, *index)))
    }

    /// Iterates over the partitions grouped by topic.
    pub(crate) fn topics(&self) -> impl Iterator<Item = (TopicId, &SortedSet<u32>)> {
        self.0.iter().map(|(topic, indexes)| (*topic, indexes))
    }

    pub(crate) fn for_topic(&self, topic: TopicId) -> impl Iterator<Item = u32> {
        self.0.get(&topic).into_iter().flatten().copied()
    }

    pub(crate) fn difference(&self, other: &Self) -> Self {
        self.iter().filter(|id| !other.contains(id.topic_id, id.index)).collect()
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        self.iter().filter(|id| other.contains(id.topic_id, id.index)).collect()
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).collect()
    }

    pub(crate) fn is_subset(&self, other: &Self) -> bool {
        self.iter().all(|id| other.contains(id.topic_id, id.index))
    }

    pub(crate) fn intersects(&self, other: &Self) -> bool {
        self.iter().any(|id| other.contains(id.topic_id, id.index))
    }
}

impl FromIterator<PartitionId> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(partitions: I) -> Self {
        let mut set = Self::default();
        for id in partitions {
            set.insert(id.topic_id, id.index);
        }
        set
    }
}
