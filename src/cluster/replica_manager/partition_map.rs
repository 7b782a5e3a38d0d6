//! A map keyed by topic id and partition index. Replication looks up a partition for every batch, so the partitions of
//! a topic are indexed directly instead of searched.

use crate::ids::PartitionId;
use crate::types::TopicId;
use crate::util::collections::SortedMap;

/// A map from partitions to values, whose lookups take the same time however many partitions a topic has.
///
/// A topic's memory grows with its highest partition index, so insert only partitions that exist.
pub(super) struct PartitionMap<T> {
    /// The values by partition index. The last element of each vector has a value.
    topics: SortedMap<TopicId, Vec<Option<T>>>,
}

impl<T> Default for PartitionMap<T> {
    fn default() -> Self {
        Self { topics: SortedMap::new() }
    }
}

impl<T> PartitionMap<T> {
    pub(super) const fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Counts the entries by visiting them.
    pub(super) fn len(&self) -> usize {
        self.topics.values().flatten().flatten().count()
    }

    pub(super) fn get(&self, PartitionId { topic_id, index }: PartitionId) -> Option<&T> {
        let values = self.topics.get(&topic_id)?;
        values.get(index as usize)?.as_ref()
    }

    pub(super) fn insert(&mut self, PartitionId { topic_id, index }: PartitionId, value: T) {
        let index = index as usize;
        let values = self.topics.entry(topic_id).or_default();
        while values.len() <= index {
            values.push(None);
        }
        values[index] = Some(value);
    }

    pub(super) fn remove(&mut self, PartitionId { topic_id, index }: PartitionId) -> Option<T> {
        let values = self.topics.get_mut(&topic_id)?;
        let removed = values.get_mut(index as usize)?.take();
        while let Some(None) = values.last() {
            values.pop();
        }
        if values.is_empty() {
            self.topics.remove(&topic_id);
        }
        removed
    }

    /// Visits the entries in the order of their ids.
    pub(super) fn for_each(&self, mut visit: impl FnMut(PartitionId, &T)) {
        for (topic_id, values) in &self.topics {
            for (index, value) in (0..).zip(values) {
                if let Some(value) = value {
                    visit(PartitionId::new(*topic_id, index), value);
                }
            }
        }
    }
}
