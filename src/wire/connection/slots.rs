//! Limits the number of connections, without letting one client lock out the others.
//!
//! Each open connection holds one [`Slot`]. A connection is *pending* until its client has logged in or, on a server
//! without passwords, has sent a request. It is then *established*, and counts towards its user's share of the slots.
//!
//! On a full server, a new connection *evicts* a pending one: it takes the slot, and wakes the evicted connection,
//! whose next poll fails.

use std::cmp::Reverse;
use std::sync::Arc;
use std::task::Waker;

use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::wire::disconnect::Disconnect;
use crate::wire::pool::{Pool, Reservation};

pub(super) struct Slots {
    established: Arc<Pool>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_id: u64,
    /// The number of pending and established connections.
    open_count: usize,
    /// The number of evicted connections that the application has yet to drop.
    evicted_count: usize,
    /// The wakers of the pending connections, by host and id. Every host has at least one.
    pending: SortedMap<Arc<str>, SortedMap<u64, Waker>>,
}

impl Slots {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { established: Pool::new(limit), state: Mutex::default() })
    }

    /// Returns the slot for a new connection from `host`.
    pub(super) fn acquire(self: &Arc<Self>, host: &str) -> Result<Slot, Disconnect> {
        let limit = self.established.limit();
        let mut state = self.state.lock();
        let mut evicted = None;
        if state.open_count == limit {
            // An evicted connection keeps its socket, and perhaps a thread, until the application drops it. Limit the
            // number of those connections too.
            if state.evicted_count == limit {
                return Err(Disconnect::TooManyConnections);
            }
            let (host, id) = state.next_to_evict().ok_or(Disconnect::TooManyConnections)?;
            evicted = state.remove_pending(&host, id);
            state.open_count -= 1;
            state.evicted_count += 1;
        }
        let host = Arc::from(host);
        let id = state.next_id;
        state.next_id += 1;
        state.open_count += 1;
        state.pending.entry(Arc::clone(&host)).or_default().insert(id, Waker::noop().clone());
        drop(state);
        if let Some(waker) = evicted {
            waker.wake();
        }
        Ok(Slot { slots: Arc::clone(self), host, id, share: Reservation::empty(&self.established) })
    }
}

impl State {
    /// Returns the oldest pending connection of the host that has the most.
    fn next_to_evict(&self) -> Option<(Arc<str>, u64)> {
        let (host, ids) = self.pending.iter().min_by_key(|(_, ids)| (Reverse(ids.len()), ids.keys().next()))?;
        Some((Arc::clone(host), *ids.keys().next()?))
    }

    fn waker_mut(&mut self, host: &str, id: u64) -> Option<&mut Waker> {
        self.pending.get_mut(host)?.get_mut(&id)
    }

    fn remove_pending(&mut self, host: &str, id: u64) -> Option<Waker> {
        let ids = self.pending.get_mut(host)?;
        let waker = ids.remove(&id);
        if ids.is_empty() {
            self.pending.remove(host);
        }
        waker
    }
}

/// Counts one connection until it is dropped.
pub(super) struct Slot {
    slots: Arc<Slots>,
    host: Arc<str>,
    id: u64,
    share: Reservation,
}

impl Slot {
    pub(super) const fn is_established(&self) -> bool {
        !self.share.is_empty()
    }

    /// Fails if the connection was evicted. Otherwise, arranges for `waker` to be woken when it is.
    pub(super) fn check(&self, waker: &Waker) -> Result<(), Disconnect> {
        if self.is_established() {
            return Ok(());
        }
        let mut state = self.slots.state.lock();
        let stored = state.waker_mut(&self.host, self.id).ok_or(Disconnect::TooManyConnections)?;
        stored.clone_from(waker);
        Ok(())
    }

    /// Protects the connection from eviction. Fails if it was already evicted, or if `user` has too many connections.
    pub(super) fn establish(&mut self, user: &str) -> Result<(), Disconnect> {
        let mut share = Reservation::empty(&self.slots.established);
        let has_room = share.try_resize(user, 1);
        if !has_room {
            return Err(Disconnect::TooManyConnections);
        }
        let waker = self.slots.state.lock().remove_pending(&self.host, self.id);
        if waker.is_none() {
            return Err(Disconnect::TooManyConnections);
        }
        self.share = share;
        Ok(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        let waker = state.remove_pending(&self.host, self.id);
        let was_evicted = waker.is_none() && !self.is_established();
        if was_evicted {
            state.evicted_count -= 1;
        } else {
            state.open_count -= 1;
        }
        self.share.release();
        // Unlock before `waker` is dropped, because dropping it runs the application's code.
        drop(state);
    }
}
