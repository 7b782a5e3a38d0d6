//! Limits how far a producer runs ahead of the syncs of a standalone log.
//!
//! An append frees its batch's buffer, so the buffer memory does not slow down a producer that is faster than the disk.
//! Its records would pile up in the page cache, where consumers cannot see them yet.

use std::collections::VecDeque;

use crate::node::produce::{StandaloneLeader, WeakLeader};
use crate::partition::AppendTicket;
use crate::util::sync::Mutex;

/// Bounds the memory of a producer that never waits. Older appends are forgotten.
const MAX_APPENDS: usize = 1 << 16;

/// A producer's appends that may not be synced yet.
#[derive(Default)]
pub(super) struct SyncBacklog(Mutex<State>);

#[derive(Default)]
struct State {
    /// Oldest first.
    appends: VecDeque<Append>,
    bytes: usize,
}

#[derive(Clone)]
struct Append {
    leader: WeakLeader,
    ticket: AppendTicket,
    bytes: usize,
}

impl SyncBacklog {
    /// Adds an append of `bytes`, unless it needs no sync.
    pub(super) fn add(&self, leader: &StandaloneLeader, ticket: AppendTicket, bytes: usize) {
        if leader.poll_durable(ticket).is_some() {
            return;
        }
        let mut state = self.0.lock();
        state.remove_finished();
        if state.appends.len() == MAX_APPENDS {
            state.remove_oldest();
        }
        state.appends.push_back(Append { leader: leader.downgrade(), ticket, bytes });
        state.bytes += bytes;
    }

    /// Syncs the oldest appends until at most `max_bytes` are left.
    pub(super) fn sync_excess(&self, max_bytes: usize) {
        while let Some(oldest) = self.oldest_excess(max_bytes) {
            // If the partition is gone, the next call of `oldest_excess` removes this append.
            let Some(leader) = oldest.leader.upgrade() else { continue };
            let result = leader.wait_durable(oldest.ticket);
            if result.is_err() {
                // The batch's deliveries and the next flush report the error. Repeating the sync could fail forever.
                self.0.lock().remove_oldest();
            }
        }
    }

    pub(super) fn exceeds(&self, max_bytes: usize) -> bool {
        self.oldest_excess(max_bytes).is_some()
    }

    /// Returns the oldest unsynced append if the backlog exceeds `max_bytes`.
    fn oldest_excess(&self, max_bytes: usize) -> Option<Append> {
        let mut state = self.0.lock();
        state.remove_finished();
        if state.bytes > max_bytes { state.appends.front().cloned() } else { None }
    }
}

impl State {
    /// Removes the leading appends that are synced or have failed.
    fn remove_finished(&mut self) {
        while let Some(oldest) = self.appends.front() {
            if let Some(leader) = oldest.leader.upgrade()
                && leader.poll_durable(oldest.ticket).is_none()
            {
                return;
            }
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        if let Some(oldest) = self.appends.pop_front() {
            self.bytes -= oldest.bytes;
        }
    }
}
