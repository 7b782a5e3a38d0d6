//! The received frames that wait for `recv`. *Bulk* frames transfer records. All others, such as heartbeats, are
//! *control* frames.

use std::collections::VecDeque;
use std::time::Duration;

use super::queue::{FrameQueue, Priority};
use crate::clock::{Clock, SystemClock};
use crate::sync::{Condvar, Mutex, wait_for};
use crate::transport::Frame;
use crate::types::NodeId;

/// After this many control frames in a row, a bulk frame goes first, so that a peer that floods this node with control
/// frames cannot stop all replication.
const MAX_CONSECUTIVE_CONTROL_FRAMES: usize = 64;

/// Returns control frames before bulk frames, and serves the peers in round-robin order.
pub(super) struct Inbox {
    max_queued_bytes: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// For each priority, the peers that have queued frames, in the order in which they are served.
    queues: [VecDeque<(NodeId, FrameQueue)>; 2],
    consecutive_control_frames: usize,
    is_closed: bool,
}

impl Inbox {
    pub(super) fn new(max_queued_bytes: usize) -> Self {
        Self { max_queued_bytes, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Returns `false` if the frame was dropped.
    pub(super) fn push(&self, from: NodeId, priority: Priority, frame: Frame) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            return false;
        }
        let queues = &mut state.queues[priority as usize];
        let index = queues.iter().position(|(node, _)| *node == from).unwrap_or_else(|| {
            queues.push_back((from, FrameQueue::default()));
            queues.len() - 1
        });
        let is_queued = queues[index].1.push(frame, self.max_queued_bytes);
        drop(state);
        self.changed.notify_all();
        is_queued
    }

    pub(super) fn pop(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        let deadline = SystemClock.monotonic().after(timeout);
        let mut state = self.state.lock();
        loop {
            if let Some(received) = state.pop() {
                return Some(received);
            }
            let remaining = deadline.since(SystemClock.monotonic());
            if state.is_closed || remaining.is_zero() {
                return None;
            }
            wait_for(&self.changed, &mut state, remaining);
        }
    }

    pub(super) fn close(&self) {
        *self.state.lock() = State { is_closed: true, ..State::default() };
        self.changed.notify_all();
    }
}

impl State {
    fn pop(&mut self) -> Option<(NodeId, Frame)> {
        let [control, bulk] = &mut self.queues;
        let is_bulk_next = control.is_empty() || self.consecutive_control_frames >= MAX_CONSECUTIVE_CONTROL_FRAMES;
        let (queues, consecutive) = match (bulk.is_empty(), is_bulk_next) {
            (true, _) => (control, 0),
            (false, true) => (bulk, 0),
            (false, false) => (control, self.consecutive_control_frames + 1),
        };
        self.consecutive_control_frames = consecutive;
        let (from, mut queue) = queues.pop_front()?;
        let frame = queue.pop()?;
        if !queue.is_empty() {
            queues.push_back((from, queue));
        }
        Some((from, frame))
    }
}
