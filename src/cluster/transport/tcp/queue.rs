//! The bounded queue at each end of a connection.

use std::collections::VecDeque;

use crate::cluster::transport::Frame;

const MAX_QUEUED_FRAMES: usize = 16_384;

/// Selects one of the two connections to a peer: `Bulk` for frames that transfer records, and `Control` for all others,
/// such as heartbeats. Also used as an array index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Control = 0,
    Bulk = 1,
}

impl Priority {
    pub(super) const ALL: [Self; 2] = [Self::Control, Self::Bulk];

    pub(super) const fn of(frame: &Frame) -> Self {
        if frame.is_bulk() { Self::Bulk } else { Self::Control }
    }
}

#[derive(Default)]
pub(super) struct FrameQueue {
    frames: VecDeque<Frame>,
    bytes: usize,
}

impl FrameQueue {
    /// Queues `frame`, or returns `false` if the queue is full. A queue below `max_bytes` accepts a frame of any size,
    /// so that small frames cannot starve large ones.
    pub(super) fn push(&mut self, frame: Frame, max_bytes: usize) -> bool {
        if self.bytes >= max_bytes || self.frames.len() >= MAX_QUEUED_FRAMES {
            return false;
        }
        self.bytes += frame.len();
        self.frames.push_back(frame);
        true
    }

    pub(super) fn pop(&mut self) -> Option<Frame> {
        let frame = self.frames.pop_front()?;
        self.bytes -= frame.len();
        Some(frame)
    }

    /// Removes frames until their total size reaches `bytes` or the queue is empty.
    pub(super) fn pop_many(&mut self, bytes: usize) -> Vec<Frame> {
        let remaining = self.bytes.saturating_sub(bytes);
        let mut frames = Vec::new();
        while self.bytes > remaining {
            let Some(frame) = self.pop() else { break };
            frames.push(frame);
        }
        frames
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }
}
