//! The partitions of deleted topics whose files a background thread has yet to remove.
//!
//! That thread does not hold the admin lock, so it only empties the directories, and leaves their topic ids. The rest
//! of a deletion follows under the lock, and removes whatever is left. A crash or an error thus leaves a directory of a
//! topic that the metadata has deleted, and the queue itself need not be stored.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::types::{TopicId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::{Condvar, Mutex};

pub(crate) struct RemovalQueue {
    /// A thread is working on the first entry, if there is one.
    partitions: Mutex<VecDeque<(TopicId, TopicPartition)>>,
    shortened: Condvar,
}

impl RemovalQueue {
    pub(super) fn new() -> Self {
        Self { partitions: Mutex::new(VecDeque::new()), shortened: Condvar::new() }
    }

    /// Adds the partitions of a topic. Returns `true` if the caller must have a thread call [`Self::drain`].
    pub(super) fn add(&self, id: TopicId, names: impl Iterator<Item = TopicPartition>) -> bool {
        let mut partitions = self.partitions.lock();
        let was_empty = partitions.is_empty();
        partitions.extend(names.map(|name| (id, name)));
        was_empty && !partitions.is_empty()
    }

    /// Calls `remove_files` for each partition until the queue is empty.
    pub(super) fn drain(&self, remove_files: impl Fn(TopicId, &TopicPartition)) {
        let mut partitions = self.partitions.lock();
        while let Some((id, name)) = partitions.front().cloned() {
            drop(partitions);
            let result = catch_unwind(AssertUnwindSafe(|| remove_files(id, &name)));
            if let Err(panic) = result {
                self.clear();
                resume_unwind(panic);
            }
            partitions = self.partitions.lock();
            partitions.pop_front();
            self.shortened.notify_all();
        }
    }

    /// Releases the waiting threads if no thread can drain the queue.
    pub(super) fn clear(&self) {
        self.partitions.lock().clear();
        self.shortened.notify_all();
    }

    /// Returns the topics whose directories no other thread may change yet.
    pub(crate) fn topics(&self) -> SortedSet<TopicId> {
        self.partitions.lock().iter().map(|(id, _)| *id).collect()
    }

    /// Waits until the queue has no topic with this name. Returns whether it had one.
    pub(crate) fn wait_for_topic(&self, topic: &str) -> bool {
        // Some file systems ignore case.
        self.wait_for(|name| name.topic.eq_ignore_ascii_case(topic))
    }

    /// Waits until the queue is empty. Returns whether it had a partition.
    pub(crate) fn wait_for_all(&self) -> bool {
        self.wait_for(|_| true)
    }

    fn wait_for(&self, is_awaited: impl Fn(&TopicPartition) -> bool) -> bool {
        let mut partitions = self.partitions.lock();
        let mut has_waited = false;
        while partitions.iter().any(|(_, name)| is_awaited(name)) {
            self.shortened.wait(&mut partitions);
            has_waited = true;
        }
        has_waited
    }
}
