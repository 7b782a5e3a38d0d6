//! A transport for nodes that run in the same process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Select, Sender};

use super::{Frame, MAX_FRAME_BYTES, Transport};
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Mutex, ProcessLocal, RwLock};

const MAX_QUEUED_FRAMES: usize = 4096;
const MAX_QUEUED_BYTES: usize = 2 * MAX_FRAME_BYTES;

/// A network of nodes in one process, for examples and tests. Clones refer to the same network.
///
/// Frames arrive in order and are not copied. Each node queues up to 4,096 incoming frames with a total size of up to
/// 256 MiB. Further frames are dropped.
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
#[derive(Clone, Debug, Default)]
pub struct InProcessNetwork {
    members: Arc<RwLock<Members>>,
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
        let (sender, receiver) = crossbeam_channel::bounded(MAX_QUEUED_FRAMES);
        let queued_bytes = Arc::default();
        let mut members = self.members.write();
        members.inboxes.insert(node, Inbox { sender: sender.clone(), queued_bytes: Arc::clone(&queued_bytes) });
        members.disconnected.remove(&node);
        InProcessTransport {
            network: ProcessLocal::new(self.clone()),
            node,
            sender: ProcessLocal::new(Mutex::new(Some(sender))),
            receiver: ProcessLocal::new(receiver),
            queued_bytes,
        }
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

/// A frame and its sender.
type ReceivedFrame = (NodeId, Frame);

/// One node's connection to an [`InProcessNetwork`]. The node leaves the network when this is closed or dropped.
#[derive(Debug)]
pub struct InProcessTransport {
    network: ProcessLocal<InProcessNetwork>,
    node: NodeId,
    /// Keeps the channel open until `close`. When the node joins again with a new transport, the network drops its own
    /// sender. Without this second sender, `recv` on the old transport would then return immediately instead of
    /// waiting.
    sender: ProcessLocal<Mutex<Option<Sender<ReceivedFrame>>>>,
    receiver: ProcessLocal<Receiver<ReceivedFrame>>,
    queued_bytes: Arc<AtomicUsize>,
}

impl InProcessTransport {
    fn wait_for_frame(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        if let Ok(received) = self.receiver.try_recv() {
            return Some(received);
        }
        // Use `Select`, because `recv_timeout` yields before it blocks, which takes milliseconds on a busy machine.
        let mut select = Select::new();
        select.recv(&self.receiver);
        let operation = select.select_timeout(timeout).ok()?;
        operation.recv(&self.receiver).ok()
    }

    /// Returns `false` if this transport was closed, or was replaced because its node joined again.
    fn is_member(&self, members: &Members) -> bool {
        members.inboxes.get(&self.node).is_some_and(|inbox| Arc::ptr_eq(&inbox.queued_bytes, &self.queued_bytes))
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
        let received = if timeout.is_zero() { self.receiver.try_recv().ok() } else { self.wait_for_frame(timeout) };
        let (from, frame) = received?;
        self.queued_bytes.fetch_sub(frame.len(), Ordering::Relaxed);
        Some((from, frame))
    }

    fn close(&self) {
        let mut members = self.network.members.write();
        if self.is_member(&members) {
            members.inboxes.remove(&self.node);
        }
        drop(members);
        // Dropping the last sender wakes the receiver.
        self.sender.lock().take();
        // Discard the queued frames.
        while self.recv(Duration::ZERO).is_some() {}
    }
}

impl Drop for InProcessTransport {
    fn drop(&mut self) {
        if !self.network.is_inherited() {
            self.close();
        }
    }
}

#[derive(Debug, Default)]
struct Members {
    inboxes: SortedMap<NodeId, Inbox>,
    disconnected: SortedSet<NodeId>,
}

#[derive(Debug)]
struct Inbox {
    sender: Sender<ReceivedFrame>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Inbox {
    fn push(&self, from: NodeId, frame: Frame) {
        let len = frame.len();
        if len > MAX_FRAME_BYTES {
            return;
        }
        let previous_bytes = self.queued_bytes.fetch_add(len, Ordering::Relaxed);
        if previous_bytes + len > MAX_QUEUED_BYTES {
            self.queued_bytes.fetch_sub(len, Ordering::Relaxed);
            return;
        }
        let sent = self.sender.try_send((from, frame));
        if sent.is_err() {
            self.queued_bytes.fetch_sub(len, Ordering::Relaxed);
        }
    }
}
