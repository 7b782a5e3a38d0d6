//! A fair semaphore for futures.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{Mutex, Notify};

/// A semaphore that serves its waiters in order, so that a busy one cannot starve the others.
pub(crate) struct Slots {
    count: usize,
    /// The tickets of the holders, followed by those of the waiters. Each fires when its waiter gets a slot, so that a
    /// release does not wake thousands of waiters.
    tickets: Mutex<VecDeque<Arc<Notify>>>,
}

impl Slots {
    pub(crate) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self { count, tickets: Mutex::default() })
    }

    pub(crate) async fn acquire(self: &Arc<Self>) -> Slot {
        let slot = Slot { slots: Arc::clone(self), ticket: Arc::default() };
        self.tickets.lock().push_back(Arc::clone(&slot.ticket));
        slot.ticket.until_true(|| self.is_holder(&slot.ticket)).await;
        slot
    }

    fn is_holder(&self, ticket: &Arc<Notify>) -> bool {
        self.tickets.lock().iter().take(self.count).any(|holder| Arc::ptr_eq(holder, ticket))
    }
}

/// Releases a slot, or a place in the queue for one, when dropped.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    ticket: Arc<Notify>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut tickets = self.slots.tickets.lock();
        // The ticket is usually near the front, so this takes no longer in a long queue.
        if let Some(index) = tickets.iter().position(|ticket| Arc::ptr_eq(ticket, &self.ticket)) {
            tickets.remove(index);
        }
        let newest_holder = tickets.get(self.slots.count - 1).cloned();
        drop(tickets);
        if let Some(ticket) = newest_holder {
            ticket.notify();
        }
    }
}
