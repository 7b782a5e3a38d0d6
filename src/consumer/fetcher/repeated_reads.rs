//! Makes the partitions take turns at reading again what they had to discard for lack of memory.
//!
//! With concurrent handlers, a partition's queue may have room for only a few records of a large batch. If the rest of
//! the batch does not fit in memory, the partition discards it, and must read the whole batch again for the next few
//! records. If every poll made all these reads, they would delay the partitions whose records are still in memory. The
//! consumer therefore permits only one such read each time that it fills the queues.

use crate::util::collections::SortedSet;

/// The partitions that wait to read their records again, by their indexes in the assignment.
#[derive(Default)]
pub(super) struct RepeatedReads {
    /// The revision of the assignment that the indexes refer to. A new revision gives every partition a turn, in which
    /// it makes its request again.
    revision: u64,
    deferred: SortedSet<usize>,
    permitted: SortedSet<usize>,
    /// The search for the next partition to permit starts here.
    next_index: usize,
}

impl RepeatedReads {
    /// Returns whether a partition may read its records again now. If not, it waits for [`Self::permit_next`].
    pub(super) fn request(&mut self, index: usize, revision: u64) -> bool {
        self.apply_revision(revision);
        let is_permitted = self.permitted.remove(&index);
        if !is_permitted {
            self.deferred.insert(index);
        }
        is_permitted
    }

    /// Grants the next request in round-robin order, and returns the index of its partition.
    pub(super) fn permit_next(&mut self, revision: u64) -> Option<usize> {
        self.apply_revision(revision);
        let index = *self.deferred.range(self.next_index..).next().or_else(|| self.deferred.first())?;
        self.deferred.remove(&index);
        self.permitted.insert(index);
        self.next_index = index + 1;
        Some(index)
    }

    pub(super) const fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    fn apply_revision(&mut self, revision: u64) {
        if self.revision != revision {
            self.revision = revision;
            self.deferred.clear();
            self.permitted.clear();
        }
    }
}
