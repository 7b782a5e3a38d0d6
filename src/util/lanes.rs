//! Keeps small work, such as an offset commit or a record for a quiet topic, from waiting behind bulk work.
//!
//! A queue that many partitions share has two *lanes*. A partition uses the one that suits the size of its latest
//! write. The lanes take turns, so that neither can starve the other.
#![cfg_attr(not(feature = "log"), allow(dead_code, reason = "only a `Log` has shared queues"))]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

/// The size of the largest write that is small. The offset commit of several hundred partitions fits.
pub(crate) const MAX_SMALL_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    #[default]
    Small,
    Bulk,
}

impl Lane {
    pub(crate) const fn for_bytes(bytes: usize) -> Self {
        if bytes <= MAX_SMALL_BYTES { Self::Small } else { Self::Bulk }
    }
}

/// The lane of a partition, which is [`Lane::Small`] at first.
#[derive(Debug, Default)]
pub(crate) struct AtomicLane {
    is_bulk: AtomicBool,
}

impl AtomicLane {
    pub(crate) fn get(&self) -> Lane {
        if self.is_bulk.load(Ordering::Relaxed) { Lane::Bulk } else { Lane::Small }
    }

    #[inline]
    pub(crate) fn set(&self, lane: Lane) {
        self.is_bulk.store(lane == Lane::Bulk, Ordering::Relaxed);
    }
}

/// A queue that keeps the order within each lane.
#[derive(Debug)]
pub(crate) struct LaneQueue<T> {
    small: VecDeque<T>,
    bulk: VecDeque<T>,
    /// The lane that comes next if both have items.
    turn: Lane,
}

impl<T> Default for LaneQueue<T> {
    fn default() -> Self {
        Self { small: VecDeque::new(), bulk: VecDeque::new(), turn: Lane::Small }
    }
}

impl<T> LaneQueue<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.small.is_empty() && self.bulk.is_empty()
    }

    /// Returns the first item of each lane.
    pub(crate) fn fronts(&self) -> impl Iterator<Item = &T> {
        self.small.front().into_iter().chain(self.bulk.front())
    }

    pub(crate) const fn lane(&mut self, lane: Lane) -> &mut VecDeque<T> {
        match lane {
            Lane::Small => &mut self.small,
            Lane::Bulk => &mut self.bulk,
        }
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let is_turn_of_bulk = self.turn == Lane::Bulk && !self.bulk.is_empty();
        if is_turn_of_bulk || self.small.is_empty() {
            self.turn = Lane::Small;
            return self.bulk.pop_front();
        }
        self.turn = Lane::Bulk;
        self.small.pop_front()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn small_items_overtake_bulk_items_without_starving_them() {
        let mut queue = LaneQueue::default();
        queue.lane(Lane::Bulk).extend(['A', 'B', 'C', 'D', 'E']);
        queue.lane(Lane::Small).extend(['a', 'b', 'c']);
        let order: String = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, "aAbBcCDE");
    }
}
