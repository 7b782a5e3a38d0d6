//! Queues the messages (*frames*) from other nodes until the transport's `recv` returns them. *Bulk* frames transfer
//! records. All others, such as heartbeats, are *control* frames.

use std::collections::VecDeque;
use std::time::Duration;

use super::priority::Priority;
use crate::clock::{Clock, SystemClock};
use crate::cluster::transport::Frame;
use crate::cluster::transport::queue::FrameQueue;
use crate::types::NodeId;
use crate::util::sync::{Condvar, Mutex, wait_for};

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
    /// The peers that have queued control frames, in the order in which they are served.
    control: VecDeque<PeerQueue>,
    /// The same for bulk frames.
    bulk: VecDeque<PeerQueue>,
    /// The number of control frames in a row that were returned while a bulk frame was waiting.
    consecutive_control_frames: usize,
    is_closed: bool,
}

/// The queued frames of one priority from one peer.
struct PeerQueue {
    from: NodeId,
    frames: FrameQueue,
}

impl Inbox {
    pub(super) fn new(max_queued_bytes: usize) -> Self {
        Self { max_queued_bytes, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Queues a frame. Returns `false` if the frame was dropped, because the inbox is closed or the peer's queue is
    /// full.
    pub(super) fn push(&self, from: NodeId, priority: Priority, frame: Frame) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            return false;
        }
        let is_queued = state.queue_for(from, priority).push(from, frame, self.max_queued_bytes);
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
    /// Returns a peer's queue. A peer without one gets an empty queue, which is served last.
    fn queue_for(&mut self, from: NodeId, priority: Priority) -> &mut FrameQueue {
        let queues = match priority {
            Priority::Control => &mut self.control,
            Priority::Bulk => &mut self.bulk,
        };
        if let Some(index) = queues.iter().position(|queue| queue.from == from) {
            return &mut queues[index].frames;
        }
        let index = queues.len();
        queues.push_back(PeerQueue { from, frames: FrameQueue::default() });
        &mut queues[index].frames
    }

    fn pop(&mut self) -> Option<(NodeId, Frame)> {
        let queues = if self.bulk.is_empty() {
            self.consecutive_control_frames = 0;
            &mut self.control
        } else if self.control.is_empty() || self.consecutive_control_frames >= MAX_CONSECUTIVE_CONTROL_FRAMES {
            self.consecutive_control_frames = 0;
            &mut self.bulk
        } else {
            self.consecutive_control_frames += 1;
            &mut self.control
        };
        let mut queue = queues.pop_front()?;
        let (from, frame) = queue.frames.pop()?;
        if !queue.frames.is_empty() {
            queues.push_back(queue);
        }
        Some((from, frame))
    }
}
