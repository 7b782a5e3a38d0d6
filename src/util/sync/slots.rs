//! A fair semaphore for futures. Its permits are called *slots*.
//!
//! Each caller takes a numbered ticket, and joins one queue. The first `count` tickets in the queue hold the slots, and
//! the others wait.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{Mutex, Notify};

/// A semaphore that serves its waiters in order, so that a busy one cannot starve the others.
pub(crate) struct Slots {
    count: usize,
    /// The tickets of the holders, followed by those of the waiters, in the order of their numbers.
    tickets: Mutex<VecDeque<Arc<Ticket>>>,
}

struct Ticket {
    number: u64,
    /// Fires when this waiter gets a slot, so that a release does not wake thousands of waiters.
    granted: Notify,
}

impl Slots {
    pub(crate) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self { count, tickets: Mutex::default() })
    }

    pub(crate) async fn acquire(self: &Arc<Self>) -> Slot {
        let slot = Slot { slots: Arc::clone(self), ticket: self.take_ticket() };
        slot.ticket.granted.until_true(|| self.is_holder(&slot.ticket)).await;
        slot
    }

    fn take_ticket(&self) -> Arc<Ticket> {
        let mut tickets = self.tickets.lock();
        let number = tickets.back().map_or(0, |last| last.number + 1);
        let ticket = Arc::new(Ticket { number, granted: Notify::default() });
        tickets.push_back(Arc::clone(&ticket));
        ticket
    }

    fn is_holder(&self, ticket: &Ticket) -> bool {
        self.tickets.lock().get(self.count).is_none_or(|first_waiter| ticket.number < first_waiter.number)
    }
}

/// Releases a slot, or a place in the queue for one, when dropped.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    ticket: Arc<Ticket>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut tickets = self.slots.tickets.lock();
        if let Ok(index) = tickets.binary_search_by_key(&self.ticket.number, |ticket| ticket.number) {
            tickets.remove(index);
        }
        // If this ticket held a slot, the first waiter has moved up to this position. Otherwise, the ticket at this
        // position held a slot already, and notifying it is harmless.
        let newest_holder = tickets.get(self.slots.count - 1).cloned();
        drop(tickets);
        if let Some(ticket) = newest_holder {
            ticket.granted.notify();
        }
    }
}
