//! Tracks which assigned partitions may have something to return, so that a poll does not visit the others.
//!
//! A partition leaves the set when a fetch finds nothing, provided that one of these events will bring it back:
//!
//! - Its local replica changes. The partition's listener then raises the poll's signal, passing the partition's index
//!   in the assignment as a listener id.
//! - It receives a result from another node.
//! - The assignment's revision (change counter) advances, which brings back all partitions. This covers seeks, pauses,
//!   rebalances, metadata changes and offset lookups.
//!
//! A listener outlives the poll that registered it.

use crate::consumer::subscription_state::SubscriptionState;
use crate::util::collections::SortedSet;
use crate::util::sync::Signal;

/// The indexes of the partitions that the next fetch must try.
#[derive(Debug, Default)]
pub(super) struct ReadySet {
    indexes: SortedSet<usize>,
    /// The revision of the assignment that the indexes refer to.
    revision: Option<u64>,
}

impl ReadySet {
    /// Adds the partitions that may have changed since the last call.
    pub(super) fn refresh(&mut self, assignment: &mut SubscriptionState, signal: &Signal) {
        let mut changed = signal.take_listener_ids();
        while let Some(index) = assignment.pop_received() {
            changed.insert(index);
        }
        if self.revision == Some(assignment.revision()) {
            // An index may be from an earlier revision, and therefore out of range by now.
            for index in changed {
                if index < assignment.len() {
                    self.indexes.insert(index);
                }
            }
        } else {
            self.revision = Some(assignment.revision());
            self.indexes = (0..assignment.len()).collect();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.indexes.len()
    }

    /// Returns the first index at or after `start`, wrapping around.
    pub(super) fn next_from(&self, start: usize) -> Option<usize> {
        match self.indexes.range(start..).next() {
            Some(&index) => Some(index),
            None => self.indexes.first().copied(),
        }
    }

    pub(super) fn remove(&mut self, index: usize) {
        self.indexes.remove(&index);
    }
}
