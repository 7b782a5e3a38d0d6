//! A transport for nodes that run in the same process.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::queue::FrameQueue;
use super::{Frame, MAX_FRAME_BYTES, Transport};
use crate::clock::{Clock, SystemClock};
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Condvar, Mutex, ProcessLocal, RwLock, wait_for};

const MAX_QUEUED_FRAMES: usize = 4096;
const MAX_QUEUED_BYTES: usize = 2 * MAX_FRAME_BYTES;

/// A network of nodes in one process, for examples and tests. Clones refer to the same network.
///
/// Frames arrive in order and are not copied. Each node queues incoming frames until it has 4,096, or their total
/// size reaches 256 MiB. Further frames are dropped.
///
/// ```
/// use std::time::Duration;
/// use taffrail::cluster::transport::{Frame, Transport};
/// use taffrail::{InProcessNetwork, NodeId};
///
/// let network = InProcessNetwork::new();
/// let first = network.join(NodeId(1));
/// let second = network.join(NodeId(2));
/// first.send(NodeId(2), Frame::from(vec![1, 2, 3]));
/// let (from, frame) = second.recv(Duration::ZERO).expect("the frame is queued");
/// assert_eq!((from, frame.len()), (NodeId(1), 3));
/// ```
#[derive(Clone, Default)]
pub struct InProcessNetwork {
    members: Arc<RwLock<Members>>,
}

impl fmt::Debug for InProcessNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InProcessNetwork").finish_non_exhaustive()
    }
}

impl InProcessNetwork {
    /// Creates a network without nodes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Connects `node` to the network and returns its transport.
    ///
    /// A node that restarts joins again. Its previous transport can then no longer send, and gets no more frames.
    #[must_use]
    pub fn join(&self, node: NodeId) -> InProcessTransport {
        let inbox = Arc::new(Inbox::default());
        let mut members = self.members.write();
        members.inboxes.insert(node, Arc::clone(&inbox));
        members.disconnected.remove(&node);
        InProcessTransport { network: ProcessLocal::new(self.clone()), node, inbox: ProcessLocal::new(inbox) }
    }

    /// Drops all frames that are sent to or from `node` until it [reconnects](Self::reconnect) or joins again. To the
    /// other nodes, this looks like a crash.
    pub fn disconnect(&self, node: NodeId) {
        self.members.write().disconnected.insert(node);
    }

    /// Undoes [`Self::disconnect`].
    pub fn reconnect(&self, node: NodeId) {
        self.members.write().disconnected.remove(&node);
    }
}

/// One node's connection to an [`InProcessNetwork`]. The node leaves the network when this is closed or dropped.
pub struct InProcessTransport {
    network: ProcessLocal<InProcessNetwork>,
    node: NodeId,
    inbox: ProcessLocal<Arc<Inbox>>,
}

impl fmt::Debug for InProcessTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InProcessTransport").field("node", &self.node).finish_non_exhaustive()
    }
}

impl InProcessTransport {
    /// Returns `false` if this transport was closed, or was replaced because its node joined again.
    fn is_member(&self, members: &Members) -> bool {
        members.inboxes.get(&self.node).is_some_and(|inbox| Arc::ptr_eq(inbox, &self.inbox))
    }
}

impl Transport for InProcessTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        let members = self.network.members.read();
        if self.is_member(&members)
            && !members.disconnected.contains(&self.node)
            && !members.disconnected.contains(&to)
            && let Some(inbox) = members.inboxes.get(&to)
        {
            inbox.push(self.node, frame);
        }
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        self.inbox.pop(timeout)
    }

    fn close(&self) {
        let mut members = self.network.members.write();
        if self.is_member(&members) {
            members.inboxes.remove(&self.node);
            members.disconnected.remove(&self.node);
        }
        drop(members);
        self.inbox.close();
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        // This network has no connections, and a disconnected node is silent.
        false
    }
}

impl Drop for InProcessTransport {
    fn drop(&mut self) {
        // Only the process that created the transport closes it, and not a forked child.
        if !self.network.is_inherited() {
            self.close();
        }
    }
}

#[derive(Debug, Default)]
struct Members {
    inboxes: SortedMap<NodeId, Arc<Inbox>>,
    disconnected: SortedSet<NodeId>,
}

/// The frames that wait for one transport's `recv`.
#[derive(Debug, Default)]
struct Inbox {
    state: Mutex<InboxState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct InboxState {
    frames: FrameQueue<MAX_QUEUED_FRAMES>,
    is_closed: bool,
}

impl Inbox {
    /// Queues `frame`, or drops it if it does not fit.
    fn push(&self, from: NodeId, frame: Frame) {
        if frame.len() > MAX_FRAME_BYTES {
            return;
        }
        self.state.lock().frames.push(from, frame, MAX_QUEUED_BYTES);
        self.changed.notify_all();
    }

    fn pop(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        let mut state = self.state.lock();
        let mut remaining = timeout;
        while state.frames.is_empty() && !state.is_closed && !remaining.is_zero() {
            let deadline = SystemClock.monotonic().after(remaining);
            wait_for(&self.changed, &mut state, remaining);
            remaining = deadline.since(SystemClock.monotonic());
        }
        state.frames.pop()
    }

    /// Discards the queued frames, and wakes the receivers.
    fn close(&self) {
        *self.state.lock() = InboxState { is_closed: true, ..InboxState::default() };
        self.changed.notify_all();
    }
}
