//! A limit on the memory that several holders use together.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::util::invariant::debug_invariant;

#[derive(Debug)]
pub(crate) struct MemoryBudget {
    max_bytes: usize,
    used_bytes: AtomicUsize,
}

impl MemoryBudget {
    pub(crate) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, used_bytes: AtomicUsize::new(0) })
    }

    /// Returns `None` if the budget is used up. While any of it is left, a reservation of any size succeeds, so the
    /// last one may exceed the budget.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let used_before = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        // If the reservation is refused, dropping it subtracts the bytes again.
        let reservation = Reservation { budget: Arc::clone(self), bytes };
        if used_before < self.max_bytes { Some(reservation) } else { None }
    }
}

/// Uses a part of a budget until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let used_before = self.budget.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        debug_invariant!(self.bytes <= used_before, "a budget gets back no more than was reserved");
    }
}
