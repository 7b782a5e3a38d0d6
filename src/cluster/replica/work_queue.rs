//! Tells a task which partitions have changed, so that it does no work for idle ones.

use std::collections::VecDeque;

use crate::ids::PartitionId;
use crate::types::TopicId;
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify};

/// A FIFO queue that holds each partition at most once.
#[derive(Debug, Default)]
pub(crate) struct WorkQueue {
    entries: Mutex<Entries>,
    pushed: Notify,
}

#[derive(Debug, Default)]
struct Entries {
    order: VecDeque<PartitionId>,
    /// One bit for each partition of a topic. Every batch passes several queues, so a search would be too slow.
    members: SortedMap<TopicId, Vec<u64>>,
}

impl Entries {
    /// Returns the word that has the bit of `id`, and that bit.
    fn member_bit(&mut self, id: PartitionId) -> (&mut u64, u64) {
        let words = self.members.entry(id.topic_id).or_default();
        let index = (id.index / u64::BITS) as usize;
        if words.len() <= index {
            words.resize(index + 1, 0);
        }
        (&mut words[index], 1 << (id.index % u64::BITS))
    }

    fn push(&mut self, id: PartitionId) {
        let (word, bit) = self.member_bit(id);
        if *word & bit == 0 {
            *word |= bit;
            self.order.push_back(id);
        }
    }
}

impl WorkQueue {
    /// Adds a partition, which must exist. If it is already queued, it keeps its place.
    pub(crate) fn push(&self, id: PartitionId) {
        let mut entries = self.entries.lock();
        let was_empty = entries.order.is_empty();
        entries.push(id);
        drop(entries);
        if was_empty {
            self.pushed.notify();
        }
    }

    /// Puts partitions before all others, in the given order, even if they are already queued.
    pub(crate) fn prepend(&self, ids: impl Iterator<Item = PartitionId>) {
        let mut reordered = Entries::default();
        for id in ids {
            reordered.push(id);
        }
        if reordered.order.is_empty() {
            return;
        }
        let mut entries = self.entries.lock();
        for &id in &entries.order {
            reordered.push(id);
        }
        *entries = reordered;
        drop(entries);
        self.pushed.notify();
    }

    /// Removes partitions as the iterator advances. Those added after this call stay in the queue.
    pub(crate) fn drain(&self) -> impl Iterator<Item = PartitionId> + Send {
        let count = self.entries.lock().order.len();
        std::iter::from_fn(|| self.pop()).take(count)
    }

    pub(crate) fn take_all(&self) -> VecDeque<PartitionId> {
        let mut entries = self.entries.lock();
        if entries.order.is_empty() {
            return VecDeque::new();
        }
        entries.members.clear();
        // The next round probably has as many partitions.
        let next = VecDeque::with_capacity(entries.order.len());
        std::mem::replace(&mut entries.order, next)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.lock().order.is_empty()
    }

    /// Waits until the queue is not empty.
    pub(crate) async fn ready(&self) {
        self.pushed.until(|| self.entries.lock().order.front().copied()).await;
    }

    fn pop(&self) -> Option<PartitionId> {
        let mut entries = self.entries.lock();
        let id = entries.order.pop_front()?;
        let (word, bit) = entries.member_bit(id);
        *word &= !bit;
        if entries.order.is_empty() {
            // Forget the topics, which may have been deleted.
            entries.members.clear();
        }
        Some(id)
    }
}
