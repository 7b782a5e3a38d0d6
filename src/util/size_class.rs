//! Keeps small work, such as an offset commit or a record for a quiet topic, from waiting behind bulk work.
//!
//! A partition's work has the size class of its latest write. In a queue that many partitions share, the two classes
//! take turns, so that neither can starve the other.
#![cfg_attr(not(feature = "log"), allow(dead_code, reason = "only a `Log` has shared queues"))]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

/// The size of the largest write that is small. The offset commit of several hundred partitions fits.
pub(crate) const MAX_SMALL_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SizeClass {
    #[default]
    Small,
    Bulk,
}

impl SizeClass {
    pub(crate) const fn for_bytes(bytes: usize) -> Self {
        if bytes <= MAX_SMALL_BYTES { Self::Small } else { Self::Bulk }
    }
}

/// The size class of a partition, which is [`SizeClass::Small`] at first.
#[derive(Debug, Default)]
pub(crate) struct AtomicSizeClass {
    is_bulk: AtomicBool,
}

impl AtomicSizeClass {
    pub(crate) fn get(&self) -> SizeClass {
        if self.is_bulk.load(Ordering::Relaxed) { SizeClass::Bulk } else { SizeClass::Small }
    }

    #[inline]
    pub(crate) fn set(&self, size_class: SizeClass) {
        self.is_bulk.store(size_class == SizeClass::Bulk, Ordering::Relaxed);
    }
}

/// A queue that alternates between the size classes, and keeps the order within each.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    small: VecDeque<T>,
    bulk: VecDeque<T>,
    /// The class that comes next if both have items.
    turn: SizeClass,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { small: VecDeque::new(), bulk: VecDeque::new(), turn: SizeClass::Small }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.small.is_empty() && self.bulk.is_empty()
    }

    /// Returns the first item of each class.
    pub(crate) fn fronts(&self) -> impl Iterator<Item = &T> {
        self.small.front().into_iter().chain(self.bulk.front())
    }

    pub(crate) const fn class_mut(&mut self, size_class: SizeClass) -> &mut VecDeque<T> {
        match size_class {
            SizeClass::Small => &mut self.small,
            SizeClass::Bulk => &mut self.bulk,
        }
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let is_turn_of_bulk = self.turn == SizeClass::Bulk && !self.bulk.is_empty();
        if is_turn_of_bulk || self.small.is_empty() {
            self.turn = SizeClass::Small;
            return self.bulk.pop_front();
        }
        self.turn = SizeClass::Bulk;
        self.small.pop_front()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn small_items_overtake_bulk_items_without_starving_them() {
        let mut queue = FairQueue::default();
        queue.class_mut(SizeClass::Bulk).extend(['A', 'B', 'C', 'D', 'E']);
        queue.class_mut(SizeClass::Small).extend(['a', 'b', 'c']);
        let order: String = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, "aAbBcCDE");
    }
}
