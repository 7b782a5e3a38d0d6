//! Bounds the number of data objects that a node has in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::util::sync::{Mutex, Notify};

/// A semaphore that serves its waiters in order, so that a busy partition cannot starve the others.
pub(crate) struct Slots {
    count: usize,
    /// The tickets of the holders, followed by those of the waiters. They are in ascending order.
    tickets: Mutex<VecDeque<u64>>,
    released: Notify,
}

impl Slots {
    pub(crate) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self { count, tickets: Mutex::default(), released: Notify::default() })
    }

    pub(crate) async fn acquire(self: &Arc<Self>) -> Slot {
        let slot = Slot { slots: Arc::clone(self), ticket: self.take_ticket() };
        let position = || self.tickets.lock().partition_point(|ticket| *ticket < slot.ticket);
        self.released.until_true(|| position() < self.count).await;
        slot
    }

    fn take_ticket(&self) -> u64 {
        let mut tickets = self.tickets.lock();
        let ticket = tickets.back().map_or(0, |last| last + 1);
        tickets.push_back(ticket);
        ticket
    }
}

/// Releases a slot, or a place in the queue for one, when dropped.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    ticket: u64,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.tickets.lock().retain(|ticket| *ticket != self.ticket);
        self.slots.released.notify();
    }
}
