//! The bounded queue of the built-in transports.

use std::collections::VecDeque;

use crate::cluster::transport::Frame;
use crate::types::NodeId;

/// Frames, each with the peer that it comes from or goes to.
#[derive(Debug, Default)]
pub(super) struct FrameQueue<const MAX_FRAMES: usize = 16_384> {
    frames: VecDeque<(NodeId, Frame)>,
    bytes: usize,
}

impl<const MAX_FRAMES: usize> FrameQueue<MAX_FRAMES> {
    /// Queues `frame`, or returns `false` if the queue is full. A queue below `max_bytes` accepts a frame of any size,
    /// so that small frames cannot starve large ones.
    pub(super) fn push(&mut self, peer: NodeId, frame: Frame, max_bytes: usize) -> bool {
        if self.bytes() >= max_bytes || self.frames.len() >= MAX_FRAMES {
            return false;
        }
        self.bytes += frame.len();
        self.frames.push_back((peer, frame));
        true
    }

    pub(super) fn pop(&mut self) -> Option<(NodeId, Frame)> {
        let (peer, frame) = self.frames.pop_front()?;
        self.bytes -= frame.len();
        Some((peer, frame))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }
}
