//! A transport over TCP, with optional mutual TLS.
//!
//! A connection carries frames of one [`Priority`] in one direction, and has a thread at each end. A slow or hostile
//! peer can therefore block only its own threads and fill only its own queues.
//!
//! ```text
//! send ──► Link (queue, thread) ──► Connection ──► Listener (thread per connection) ──► Inbox ──► recv
//! ```
//!
//! Lock order: other locks can be acquired while the lock of [`Peers`] is held, but never the reverse. No other locks
//! are nested, and no lock is held during blocking I/O.

#[cfg(feature = "tls")]
pub(crate) mod certificate_advice;
mod connection;
mod duplicates;
mod handshake;
mod inbox;
mod link;
mod listener;
mod peers;
mod priority;
mod settings;
mod socket;
mod status;
#[cfg(feature = "tls")]
mod tls;

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use self::inbox::Inbox;
use self::listener::Listener;
use self::peers::Peers;
use self::priority::Priority;
use self::settings::{Settings, with_context};
use super::{ClusterIdentity, Frame, Transport};
use crate::ids::MetadataLogId;
use crate::types::NodeId;
use crate::util::collections::SortedMap;
use crate::util::random::Random;
use crate::util::sync::ProcessLocal;

pub use status::{PeerStatus, TcpStatus};
#[cfg(feature = "tls")]
pub use tls::TlsConfig;

/// A [`Transport`] over TCP, for nodes in different processes. The `tls` feature adds mutual TLS.
///
/// The transport connects to its peers in the background, and reconnects when a connection breaks or falls silent.
/// [Bulk frames](Frame::is_bulk) have their own connections and queues, so records do not delay heartbeats. Each peer
/// takes four connections and four threads. See the [deployment guide](crate::guide::deployment).
///
/// Wrap the transport in an [`Arc`] before passing it to [`LogBuilder::cluster`](crate::LogBuilder::cluster) to keep
/// access to [`Self::status`] and [`Self::set_peer`]. Closing the log closes the transport and frees its port.
///
/// # Examples
///
/// ```
/// use taffrail::{NodeId, TcpTransport};
///
/// let first = TcpTransport::builder(NodeId(1)).bind("127.0.0.1:0")?;
/// let second = TcpTransport::builder(NodeId(2)).peer(NodeId(1), first.local_addr()).bind("127.0.0.1:0")?;
/// first.set_peer(NodeId(2), second.local_addr())?;
/// println!("{}", first.status());
/// # Ok::<(), std::io::Error>(())
/// ```
pub struct TcpTransport {
    peers: Arc<Peers>,
    inbox: Arc<Inbox>,
    /// A forked child process leaks a `ProcessLocal` instead of dropping it. The listener holds clones of `peers` and
    /// `inbox`, so the child does not run their destructors either.
    listener: ProcessLocal<Listener>,
}

impl TcpTransport {
    /// Returns a builder for the transport of `node`, which must be the id that the log is opened with.
    pub fn builder(node: NodeId) -> TcpTransportBuilder {
        TcpTransportBuilder { settings: Settings::new(node), peers: SortedMap::new() }
    }

    /// Returns the address that the transport listens on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Adds a peer or changes its address. See [`TcpTransportBuilder::peer`].
    ///
    /// # Errors
    ///
    /// Fails if the address is not `host:port` or [requires TLS](TcpTransportBuilder::allow_plaintext), or if the
    /// transport is closed. The peer then keeps its previous address.
    pub fn set_peer(&self, node: NodeId, address: impl fmt::Display) -> io::Result<()> {
        self.peers.set(node, &address.to_string())
    }

    /// Replaces the certificates and the private key. Open connections continue, unless the new configuration does not
    /// trust their peers.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidInput`] if the transport was built without TLS, or if the new certificate does not
    /// name this node, has expired, or is not from one of the new CAs. The previous configuration then stays in use.
    #[cfg(feature = "tls")]
    pub fn set_tls(&self, config: TlsConfig) -> io::Result<()> {
        let Settings { node, tls: Some(tls), .. } = &*self.peers.settings else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the transport was built without TLS"));
        };
        tls.replace(config, *node)
    }

    /// Closes the connections to and from a node. Rejects new ones until [`Self::set_peer`] adds the node again, even
    /// if it is [allowed](TcpTransportBuilder::allow_nodes).
    pub fn remove_peer(&self, node: NodeId) {
        self.peers.remove(node);
    }

    /// Returns the state of the connections, including the reason why a peer is not connected.
    #[must_use]
    pub fn status(&self) -> TcpStatus {
        let (rejected_connections, last_rejection) = self.listener.rejections();
        TcpStatus { peers: self.peers.status(), rejected_connections, last_rejection }
    }
}

impl Transport for TcpTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        self.peers.send(to, Priority::of(&frame), frame);
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        self.inbox.pop(timeout)
    }

    /// Sends the queued frames for up to 100 ms, then closes the connections and the listener. A thread that is
    /// resolving a name or connecting ends when that attempt does.
    fn close(&self) {
        self.inbox.close();
        self.peers.close();
        self.listener.close();
    }

    fn peers(&self) -> Vec<NodeId> {
        self.peers.configured()
    }

    fn advertised_address(&self) -> Option<String> {
        self.peers.advertised_address()
    }

    fn learn_addresses(&self, addresses: &[(NodeId, String)]) {
        self.peers.learn(addresses);
    }

    fn learn_cluster(&self, cluster_id: &str, log_id: Option<[u8; 16]>) {
        let log_id = log_id.map(MetadataLogId);
        self.peers.set_cluster(ClusterIdentity { cluster_id: cluster_id.to_owned(), log_id });
    }

    /// Returns `true` once a peer has preferred another process with this node's id for two connection timeouts.
    fn is_duplicate(&self) -> bool {
        self.peers.is_duplicate()
    }

    fn is_refusing(&self, node: NodeId) -> bool {
        self.peers.is_refusing(node)
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        // A forked child process must not close the sockets, which it shares with its parent.
        if !self.listener.is_inherited() {
            self.close();
        }
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTransport").field("local_addr", &self.local_addr()).finish_non_exhaustive()
    }
}

/// Builder for a [`TcpTransport`].
#[derive(Clone, Debug)]
#[must_use]
pub struct TcpTransportBuilder {
    settings: Settings,
    peers: SortedMap<NodeId, String>,
}

impl TcpTransportBuilder {
    /// Adds a peer that listens on `address`, given as `host:port`. A host name is resolved on every connection
    /// attempt. The address replaces the one in the cluster metadata, so this node connects elsewhere only if the peer
    /// itself connects and [advertises](Self::advertise) another address.
    ///
    /// A node rejects connections from nodes that are neither its peers nor [allowed](Self::allow_nodes). A peer
    /// with the node's own id is ignored, so all nodes can use the same list. A voter with an empty directory
    /// [creates a cluster](crate::LogBuilder::format_if_empty) only after all its peers have responded.
    pub fn peer(mut self, node: NodeId, address: impl fmt::Display) -> Self {
        self.peers.insert(node, address.to_string());
        self
    }

    /// Calls [`Self::peer`] for each node and address.
    pub fn peers(mut self, peers: impl IntoIterator<Item = (NodeId, impl fmt::Display)>) -> Self {
        for (node, address) in peers {
            self = self.peer(node, address);
        }
        self
    }

    /// Tells the other nodes that they reach this one at `address`, given as `host:port` in up to 255 bytes (Kafka:
    /// `advertised.listeners`). They then follow this node when it moves, provided that its own
    /// [peers](Self::peer) are up to date. By default they use only the address that they have configured.
    pub fn advertise(mut self, address: impl fmt::Display) -> Self {
        self.settings.advertised_address = Some(address.to_string());
        self
    }

    /// Accepts the nodes in `ids` as peers at the addresses that they [advertise](Self::advertise), up to a total of
    /// 256 peers. Each call adds a range. With TLS, each node still needs the certificate for its id. Default: none.
    ///
    /// Such a peer is forgotten once it is neither registered in the cluster nor connected, and can connect again.
    ///
    /// If all nodes use both settings, a new node needs only one running node as its [peer](Self::peer).
    pub fn allow_nodes(mut self, ids: RangeInclusive<NodeId>) -> Self {
        self.settings.allowed_nodes.push(ids);
        self
    }

    /// Encrypts all connections and authenticates both ends (Kafka: `ssl.client.auth=required`). Default: plaintext.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, config: TlsConfig) -> Self {
        self.settings.tls = Some(tls::SharedTls::new(config));
        self
    }

    /// Allows listening on and connecting to non-loopback addresses without TLS. Default: `false`.
    ///
    /// **Without TLS, anyone who can reach the port can act as any node**, and so change or delete all data. This
    /// setting has no effect if TLS is configured.
    pub const fn allow_plaintext(mut self, allow: bool) -> Self {
        self.settings.allow_plaintext = allow;
        self
    }

    /// Sets the time limit for connecting and for the handshake (Kafka: `socket.connection.setup.timeout.ms`), and the
    /// time after which a silent connection is closed. Keep-alive messages hold idle connections open.
    /// Default: 5 s. Minimum: 50 ms.
    pub const fn connection_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connection_timeout = timeout;
        self
    }

    /// Sets the delay before reconnecting, which doubles after each failure and has up to 20% added at random (Kafka:
    /// `reconnect.backoff.ms` and `reconnect.backoff.max.ms`). Default: from 20 ms to 500 ms.
    pub const fn reconnect_backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.settings.initial_backoff = initial;
        self.settings.max_backoff = max;
        self
    }

    /// Sets the size in bytes at which a queue drops further frames (Kafka: `queued.max.request.bytes`).
    /// Default: 64 MiB.
    ///
    /// Each connection has a queue at both ends. A queue can exceed this size by one frame, so that frames of any size
    /// can be sent. It also holds at most 16,384 frames.
    pub const fn max_queued_bytes(mut self, bytes: usize) -> Self {
        self.settings.max_queued_bytes = bytes;
        self
    }

    /// Listens on `address` and starts to connect to the peers. With port 0, the system chooses a port, which
    /// [`TcpTransport::local_addr`] returns.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be resolved or bound, and for the same reasons as [`Self::listen`].
    pub fn bind(self, address: impl ToSocketAddrs) -> io::Result<TcpTransport> {
        let addresses = address.to_socket_addrs().map_err(with_context("cannot resolve the address to listen on"))?;
        let addresses: Vec<_> = addresses.collect();
        for address in &addresses {
            self.settings.check_security(*address)?;
        }
        let listener =
            TcpListener::bind(&*addresses).map_err(with_context(format!("cannot listen on {addresses:?}")))?;
        self.listen(listener)
    }

    /// Like [`Self::bind`], but uses an existing listener.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidInput`] if a setting or a peer's address is invalid, if an address
    /// [requires TLS](Self::allow_plaintext), or if the certificate does not name this node. Also fails if a thread
    /// cannot be started. An unreachable peer is not an error: see [`TcpTransport::status`].
    pub fn listen(self, listener: TcpListener) -> io::Result<TcpTransport> {
        self.settings.validate()?;
        self.settings.check_security(listener.local_addr()?)?;
        let incarnation = Random::from_system().below(u64::MAX);
        let settings = Arc::new(Settings {
            incarnation,
            // The transports from clones of one builder must not replace each other's certificates.
            #[cfg(feature = "tls")]
            tls: self.settings.tls.map(|shared| tls::SharedTls::new(shared.current())),
            ..self.settings
        });
        let peers = Arc::new(Peers::new(Arc::clone(&settings)));
        for (node, address) in &self.peers {
            peers.set(*node, address)?;
        }
        let inbox = Arc::new(Inbox::new(settings.max_queued_bytes));
        let listener = Listener::start(listener, settings, Arc::clone(&peers), Arc::clone(&inbox))?;
        Ok(TcpTransport { peers, inbox, listener: ProcessLocal::new(listener) })
    }
}
