//! Tells a task which partitions have changed, so that it does no work for idle ones.

use std::collections::VecDeque;

use crate::ids::PartitionId;
use crate::util::collections::SortedSet;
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
    members: SortedSet<PartitionId>,
}

impl WorkQueue {
    /// Adds a partition. If it is already queued, it keeps its place.
    pub(crate) fn push(&self, id: PartitionId) {
        let mut entries = self.entries.lock();
        let is_new = entries.members.insert(id);
        if is_new {
            entries.order.push_back(id);
            drop(entries);
            self.pushed.notify();
        }
    }

    /// Puts distinct partitions before all others, in the given order, even if they are already queued.
    pub(crate) fn prepend(&self, ids: impl Iterator<Item = PartitionId>) {
        let mut order: VecDeque<_> = ids.collect();
        if order.is_empty() {
            return;
        }
        let mut members: SortedSet<_> = order.iter().copied().collect();
        let mut entries = self.entries.lock();
        for &id in &entries.order {
            let is_new = members.insert(id);
            if is_new {
                order.push_back(id);
            }
        }
        *entries = Entries { order, members };
        drop(entries);
        self.pushed.notify();
    }

    /// Removes partitions as the iterator advances. Those added after this call stay in the queue.
    pub(crate) fn drain(&self) -> impl Iterator<Item = PartitionId> + Send {
        let count = self.entries.lock().order.len();
        std::iter::from_fn(|| self.pop()).take(count)
    }

    pub(crate) fn take_all(&self) -> VecDeque<PartitionId> {
        std::mem::take(&mut *self.entries.lock()).order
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
        entries.members.remove(&id);
        Some(id)
    }
}
