//! Divides a limited amount, such as bytes of memory, among the users of a server.
//!
//! A *user* is the name with which a client has authenticated, or the host of an anonymous client. A user's *share* is
//! seven eighths of what the other users leave. In a pool of 64 MiB, the first user can reserve 56 MiB. A second user
//! can then reserve 7 of the remaining 8 MiB. A server with one user therefore wastes little, and another user still
//! finds room.

use std::sync::Arc;
use std::task::Waker;

use crate::util::collections::SortedMap;
use crate::util::invariant::debug_invariant;
use crate::util::sync::{Mutex, Notify, NotifyGuard};

/// The memory that a connection may use without drawing on a pool. Small requests therefore never wait for large ones.
pub(super) const UNPOOLED_BYTES: usize = 64 << 10;

pub(super) struct Pool {
    limit: usize,
    usage: Mutex<Usage>,
    released: Notify,
}

#[derive(Default)]
struct Usage {
    total: usize,
    /// No amount is zero.
    by_user: SortedMap<Arc<str>, usize>,
}

impl Usage {
    fn available(&self, user: &str, limit: usize) -> usize {
        let own = self.by_user.get(user).copied().unwrap_or(0);
        let left_by_others = limit - (self.total - own);
        // The last unit is not kept free, because nobody could ever reserve it.
        let kept_free = if left_by_others > 1 { left_by_others.div_ceil(8) } else { 0 };
        (left_by_others - kept_free).saturating_sub(own)
    }

    fn check_invariants(&self, limit: usize) {
        debug_invariant!(self.total <= limit, "the reserved amount {} is within the limit of {limit}", self.total);
        debug_invariant!(self.by_user.values().sum::<usize>() == self.total, "the users' amounts add up to the total");
    }
}

impl Pool {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, usage: Mutex::default(), released: Notify::default() })
    }

    pub(super) const fn limit(&self) -> usize {
        self.limit
    }

    /// Returns how much more `user` may reserve.
    pub(super) fn available(&self, user: &str) -> usize {
        self.usage.lock().available(user, self.limit)
    }

    /// Returns `true` if more than three eighths of the pool are reserved. Up to that point, another user can still
    /// reserve half of the pool, which is the most that one message costs.
    pub(super) fn is_scarce(&self) -> bool {
        self.usage.lock().total > self.limit / 8 * 3
    }

    /// Wakes `waker` whenever a reservation shrinks.
    pub(super) fn subscribe(&self, waker: Waker) -> NotifyGuard {
        self.released.subscribe(waker)
    }

    /// Returns the amount to reserve for messages of `bytes`. The first [`UNPOOLED_BYTES`] cost nothing. The cost is at
    /// most half of the pool, so that even the largest message fits in a user's share of an empty pool.
    pub(super) fn message_cost(&self, bytes: usize) -> usize {
        bytes.saturating_sub(UNPOOLED_BYTES).min(self.limit / 2)
    }
}

/// A user's part of a [`Pool`], which is released when this is dropped.
pub(super) struct Reservation {
    pool: Arc<Pool>,
    /// `None` while the amount is zero.
    user: Option<Arc<str>>,
    amount: usize,
}

impl Reservation {
    pub(super) fn empty(pool: &Arc<Pool>) -> Self {
        Self { pool: Arc::clone(pool), user: None, amount: 0 }
    }

    /// Waits until `user` may reserve `amount`.
    pub(super) async fn wait_for(pool: &Arc<Pool>, user: &str, amount: usize) -> Self {
        let mut reservation = Self::empty(pool);
        pool.released.until_true(|| reservation.try_resize(user, amount)).await;
        reservation
    }

    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.amount == 0
    }

    /// Changes the amount, or returns `false` if it would exceed the share of `user`. A reservation keeps its first
    /// user until it is empty again.
    #[must_use]
    pub(super) fn try_resize(&mut self, user: &str, amount: usize) -> bool {
        if amount <= self.amount {
            self.shrink_to(amount);
            return true;
        }
        let user = self.user.clone().unwrap_or_else(|| user.into());
        let added = amount - self.amount;
        let mut usage = self.pool.usage.lock();
        if added > usage.available(&user, self.pool.limit) {
            return false;
        }
        usage.total += added;
        *usage.by_user.entry(Arc::clone(&user)).or_default() += added;
        usage.check_invariants(self.pool.limit);
        self.user = Some(user);
        self.amount = amount;
        true
    }

    /// Moves the amount to a new reservation.
    pub(super) fn take(&mut self) -> Self {
        let empty = Self::empty(&self.pool);
        std::mem::replace(self, empty)
    }

    pub(super) fn release(&mut self) {
        self.shrink_to(0);
    }

    fn shrink_to(&mut self, amount: usize) {
        let Some(user) = &self.user else { return };
        let removed = self.amount - amount;
        if removed == 0 {
            return;
        }
        let mut usage = self.pool.usage.lock();
        usage.total -= removed;
        let own = usage.by_user.get_mut(user).expect("the reservation should be counted");
        *own -= removed;
        if *own == 0 {
            usage.by_user.remove(user);
        }
        usage.check_invariants(self.pool.limit);
        drop(usage);
        self.amount = amount;
        if amount == 0 {
            self.user = None;
        }
        self.pool.released.notify();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}
