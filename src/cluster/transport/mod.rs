//! The network between the nodes of a cluster.
//!
//! The application connects its nodes by implementing [`Transport`] over the network that it already has.
//! [`InProcessNetwork`] connects nodes that run in the same process, and the `tcp` feature provides `TcpTransport`.

mod frame;
mod identity;
mod in_process;
mod queue;
#[cfg(feature = "tcp")]
pub(crate) mod tcp;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::types::NodeId;

pub use frame::Frame;
pub(crate) use identity::ClusterIdentity;
pub use in_process::{InProcessNetwork, InProcessTransport};
#[cfg(feature = "tls")]
pub use tcp::TlsConfig;
#[cfg(feature = "tcp")]
pub use tcp::{PeerStatus, TcpStatus, TcpTransport, TcpTransportBuilder};

/// The largest `max_message_bytes` that a topic in a cluster can have: 64 MiB.
pub const MAX_BATCH_BYTES: usize = crate::config::ClusterConfig::MAX_BATCH_BYTES;

/// The size of the largest frame that a node accepts: 128 MiB (Kafka: `socket.request.max.bytes`). The frames that
/// it sends are [much smaller](Transport#frame-size).
///
/// The limit is twice [`MAX_BATCH_BYTES`], because a batch can grow when compaction rewrites it. A transport that reads
/// a frame's length from the network should check it against this limit before allocating memory.
pub const MAX_FRAME_BYTES: usize = 2 * MAX_BATCH_BYTES;

/// One node's connection to the other nodes of its cluster.
///
/// A transport moves opaque [`Frame`]s. It may lose, delay, duplicate and reorder them, because nodes retransmit and
/// deduplicate their requests. It must follow these rules, which `testkit::transport_suite` checks:
///
/// 1. A frame arrives whole and unaltered, or not at all. Its division into chunks may change.
/// 2. A frame arrives only at its destination, with the id of the node that sent it. Nodes trust this id, so the
///    transport is responsible for authenticating peers.
/// 3. A frame of up to 4,000,000 bytes that is sent repeatedly to a reachable node eventually arrives.
/// 4. [`send`](Self::send) never blocks. Queues are bounded, and frames that do not fit are dropped.
/// 5. [`recv`](Self::recv) returns when a frame arrives or the timeout passes.
/// 6. If [`is_refusing`](Self::is_refusing) reports a stopped node on one peer, it does so on all of them.
///
/// A node never sends an empty frame, or a frame to itself. A transport should not let
/// [bulk frames](Frame::is_bulk) delay the others, which include heartbeats.
///
/// # Frame size
///
/// A frame has at most 4,000,000 bytes, however large the batches are. It therefore fits gRPC's default limit of 4 MiB,
/// with room for the application's own envelope. A larger message is sent as several frames in a row, so the queue for
/// a peer should hold at least 32 MiB.
///
/// # Examples
///
/// `examples/tokio_transport.rs` has a transport over tokio's sockets that a service can copy, with framing, bounded
/// queues and reconnection. See also [Writing a transport](crate::guide::transports).
///
/// This minimal transport connects two nodes in one process through bounded channels:
///
/// ```
/// use std::collections::BTreeMap;
/// use std::sync::Mutex;
/// use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
/// use std::time::Duration;
/// use taffrail::cluster::transport::Frame;
/// use taffrail::{ClusterConfig, Log, NodeId, Transport};
///
/// #[derive(Debug)]
/// struct Channels {
///     id: NodeId,
///     peers: BTreeMap<NodeId, SyncSender<(NodeId, Frame)>>,
///     inbox: Mutex<Receiver<(NodeId, Frame)>>,
/// }
///
/// impl Transport for Channels {
///     fn send(&self, to: NodeId, frame: Frame) {
///         if let Some(peer) = self.peers.get(&to) {
///             let _ = peer.try_send((self.id, frame)); // Drops the frame if the queue is full.
///         }
///     }
///
///     fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
///         self.inbox.lock().ok()?.recv_timeout(timeout).ok()
///     }
///
///     fn is_refusing(&self, _node: NodeId) -> bool {
///         false // Channels have no connections to refuse.
///     }
/// }
///
/// # let directory = tempfile::tempdir()?;
/// # let root = directory.path();
/// let cluster = ClusterConfig::new("shop", [NodeId(1)]);
/// let (to_first, first_inbox) = sync_channel(256);
/// let (to_second, second_inbox) = sync_channel(256);
/// let peers = BTreeMap::from([(NodeId(1), to_first), (NodeId(2), to_second)]);
/// let open = |id: NodeId, inbox| {
///     let transport = Channels { id, peers: peers.clone(), inbox: Mutex::new(inbox) };
///     Log::builder(root.join(id.to_string())).cluster(id, cluster.clone(), transport).format_if_empty(true).open()
/// };
/// let first = open(NodeId(1), first_inbox)?;
/// let second = open(NodeId(2), second_inbox)?;
/// second.cluster()?.wait_for_nodes(2, Duration::from_secs(30))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Transport: Send + Sync + fmt::Debug + 'static {
    /// Queues `frame` for the node `to`. Drops it if that node is unknown or unreachable, or if the queue is full.
    ///
    /// Any thread can call this method, even while another thread is in [`recv`](Self::recv). The implementation must
    /// not call back into the [`Log`](crate::Log).
    ///
    /// A call that blocks holds up the node's work with all its peers. If one call takes about a second, or the calls
    /// for one peer keep taking over 10 ms, [`Log::background_errors`](crate::Log::background_errors) reports it.
    fn send(&self, to: NodeId, frame: Frame);

    /// Returns the next frame and its sender, or `None` if none arrives within `timeout`. Does not block if `timeout`
    /// is zero.
    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)>;

    /// Returns `true` if the latest attempt to connect to `node` was refused, which suggests that its process has
    /// ended. A timeout does not count. A transport that cannot tell returns `false`.
    ///
    /// If a majority of the voters reports a node, the controller fences it after a third of its
    /// [session timeout](crate::ClusterConfig::session_timeout()) without a heartbeat. By default, a crash then pauses
    /// writes for about 1 s instead of 3 s. Every node must therefore try to connect to a peer that it has lost, even
    /// if that peer normally opens the connection.
    ///
    /// This is only a hint, and no guarantee depends on it. The implementation must not block, or call back into the
    /// [`Log`](crate::Log).
    fn is_refusing(&self, node: NodeId) -> bool;

    /// Makes current and later calls to [`recv`](Self::recv) return without waiting. Called when the node shuts down.
    ///
    /// The default implementation does nothing, so shutdown waits for the current call to time out.
    fn close(&self) {}

    /// Returns the nodes that the application has configured as peers. The list may include this node, and is empty by
    /// default. The implementation must not block, or call back into the [`Log`](crate::Log).
    ///
    /// A node with an empty directory asks its peers for the cluster, and
    /// [creates none](crate::LogBuilder::format_if_empty) until all of them have responded.
    fn peers(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Returns the address at which other nodes reach this one, in any format and up to 512 bytes long. The node reads
    /// it when it starts, and publishes it in the cluster metadata. The default is `None`.
    fn advertised_address(&self) -> Option<String> {
        None
    }

    /// Receives the last known [addresses](Self::advertised_address) of all nodes, whenever they change. The node
    /// stores them, and repeats the call after a restart if it advertises the same address as before. The default
    /// implementation ignores them. While there is no controller, they include nodes that have not registered yet.
    ///
    /// A node that is missing from `addresses` advertises no address, is not registered, or is not active. Once it has
    /// disconnected, the transport should release whatever it holds for that node, and accept it again if it returns.
    ///
    /// An address may be outdated, and does not entitle a node to connect. Do not use it for a node whose address the
    /// application has configured. The implementation must not block, or call back into the [`Log`](crate::Log).
    fn learn_addresses(&self, _addresses: &[(NodeId, String)]) {}

    /// Receives the identity of the node's cluster when the node starts, and again if it joins the cluster later.
    /// `log_id` distinguishes clusters with the same `cluster_id`, and is `None` until the node has joined.
    ///
    /// Nodes reject the frames of other clusters themselves, so the default implementation does nothing. A transport
    /// that [detects duplicates](Self::is_duplicate) must not mistake a node of another cluster for one. The
    /// implementation must not block, or call back into the [`Log`](crate::Log).
    fn learn_cluster(&self, _cluster_id: &str, _log_id: Option<[u8; 16]>) {}

    /// Returns `true` if the transport has given up because another process is connected to the cluster with this
    /// node's id. The node then stops with an error. The default is `false`.
    fn is_duplicate(&self) -> bool {
        false
    }
}

impl<T: Transport + ?Sized> Transport for Arc<T> {
    fn send(&self, to: NodeId, frame: Frame) {
        (**self).send(to, frame);
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        (**self).recv(timeout)
    }

    fn close(&self) {
        (**self).close();
    }

    fn peers(&self) -> Vec<NodeId> {
        (**self).peers()
    }

    fn advertised_address(&self) -> Option<String> {
        (**self).advertised_address()
    }

    fn learn_addresses(&self, addresses: &[(NodeId, String)]) {
        (**self).learn_addresses(addresses);
    }

    fn learn_cluster(&self, cluster_id: &str, log_id: Option<[u8; 16]>) {
        (**self).learn_cluster(cluster_id, log_id);
    }

    fn is_duplicate(&self) -> bool {
        (**self).is_duplicate()
    }

    fn is_refusing(&self, node: NodeId) -> bool {
        (**self).is_refusing(node)
    }
}
