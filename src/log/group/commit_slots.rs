//! Limits how many asynchronous commits of one group a node sends at a time.
//!
//! The requests of all groups share the executor, the links and the partitions of the offsets topic. A caller can start
//! any number of futures, so the rest of a burst waits here, where it delays no other group.

use std::sync::{Arc, Weak};

use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::sync::slots::{Slot, Slots};

/// This many commits share a sync and a round trip, and take a few milliseconds of CPU time.
const SLOTS_PER_GROUP: usize = 256;

#[derive(Default)]
pub(crate) struct CommitSlots(Mutex<Groups>);

impl CommitSlots {
    /// Waits for the turn of a commit. The commits of a group get their slots in order.
    pub(crate) async fn acquire(&self, group: &str) -> Slot {
        let slots = self.0.lock().slots_of(group);
        slots.acquire().await
    }
}

#[derive(Default)]
struct Groups {
    slots: SortedMap<String, Weak<Slots>>,
    /// The idle groups are forgotten when there are this many groups, instead of on every call.
    cleanup_len: usize,
}

impl Groups {
    fn slots_of(&mut self, group: &str) -> Arc<Slots> {
        if let Some(slots) = self.slots.get(group).and_then(Weak::upgrade) {
            return slots;
        }
        if self.slots.len() >= self.cleanup_len {
            self.slots.retain(|_, slots| slots.strong_count() > 0);
            self.cleanup_len = 2 * self.slots.len();
        }
        let slots = Slots::new(SLOTS_PER_GROUP);
        self.slots.insert(group.to_owned(), Arc::downgrade(&slots));
        slots
    }
}
