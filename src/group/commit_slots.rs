//! Limits how many calls of `Log::commit_offset` and `Log::commit_offset_async` a node runs at a time for one group.
//! Each group has a fixed number of *slots*, like the permits of a semaphore, and a commit holds one until it ends.
//!
//! The requests of all groups share the executor, the connections between nodes and the partitions of the offsets
//! topic. A caller can start any number of futures, so the rest of a burst waits here, where it delays no other group.

use std::sync::{Arc, Weak};

use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::sync::slots::{Slot, Slots};

/// This many commits can share a sync and a round trip, and take a few milliseconds of CPU time.
const SLOTS_PER_GROUP: usize = 256;

#[derive(Default)]
pub(crate) struct CommitSlots(Mutex<Groups>);

/// Lets one commit be in progress until it is dropped.
pub(crate) struct CommitSlot {
    _slot: Slot,
    _queue: Arc<GroupQueue>,
}

impl CommitSlots {
    /// Waits for the turn of a commit. The calls for one group return in the order in which they were made.
    pub(crate) async fn acquire(&self, group: &str) -> CommitSlot {
        let queue = self.0.lock().queue_of(group);
        let _turn = queue.turn.acquire().await;
        CommitSlot { _slot: queue.slots.acquire().await, _queue: queue }
    }
}

struct GroupQueue {
    /// A single slot that lets only one commit at a time wait for `slots`, which keeps the commits in order.
    ///
    /// One sync frees many slots, and wakes the waiting commits. Without `turn`, a new commit of offset 20 could take a
    /// slot before a woken commit of offset 10 has run. Offset 10 would then overwrite offset 20.
    turn: Arc<Slots>,
    slots: Arc<Slots>,
}

#[derive(Default)]
struct Groups {
    queues: SortedMap<String, Weak<GroupQueue>>,
    /// The length of `queues` at which the entries of groups without commits are next removed.
    cleanup_len: usize,
}

impl Groups {
    fn queue_of(&mut self, group: &str) -> Arc<GroupQueue> {
        if let Some(queue) = self.queues.get(group).and_then(Weak::upgrade) {
            return queue;
        }
        if self.queues.len() >= self.cleanup_len {
            self.queues.retain(|_, queue| queue.strong_count() > 0);
            self.cleanup_len = 2 * self.queues.len();
        }
        let queue = Arc::new(GroupQueue { turn: Slots::new(1), slots: Slots::new(SLOTS_PER_GROUP) });
        self.queues.insert(group.to_owned(), Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn new_commit_does_not_overtake_one_that_was_woken() {
        let slots = CommitSlots::default();
        let context = &mut Context::from_waker(Waker::noop());
        let acquire = || Box::pin(slots.acquire("group"));
        let holders: Vec<_> = (0..SLOTS_PER_GROUP).map(|_| acquire().as_mut().poll(context)).collect();
        assert!(holders.iter().all(Poll::is_ready));
        let (mut older, mut newer) = (acquire(), acquire());
        assert!(older.as_mut().poll(context).is_pending());
        drop(holders);
        assert!(newer.as_mut().poll(context).is_pending());
        assert!(older.as_mut().poll(context).is_ready());
        assert!(newer.as_mut().poll(context).is_ready());
    }
}
