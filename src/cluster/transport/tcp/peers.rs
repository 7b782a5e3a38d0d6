//! The peers, their addresses and their connections.
//!
//! Only the application decides which node ids may be peers. The network supplies nothing but their addresses.
//! A *foreign* peer belongs to another cluster.
//!
//! Each peer has four connections: an outgoing and an incoming one for each of the two priorities. The handshake of an
//! incoming connection carries a `Request`, in which the other process states its node id, its cluster and its
//! `Origin`. The origin is the address at which it listens, and an *incarnation*: a random id that changes when it
//! restarts.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::duplicates::{Conflict, DuplicateDetector};
use super::handshake::{Origin, Rejection, RejectionKind, Request};
use super::link::Link;
use super::priority::Priority;
use super::settings::Settings;
use super::status::PeerStatus;
use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::cluster::transport::{ClusterIdentity, Frame, MAX_FRAME_BYTES};
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::RwLock;
use crate::util::trace;

/// The time that a closing node has to send its last responses.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);
/// The time in which this node notices that a peer has closed its connections. The peer may restart sooner.
const CLOSE_DELAY: Duration = Duration::from_millis(500);
/// The number of peers beyond which only the application can add more. Each peer takes four threads.
const MAX_PEERS: usize = 256;

pub(super) struct Peers {
    pub(super) settings: Arc<Settings>,
    state: RwLock<State>,
    duplicates: Arc<DuplicateDetector>,
}

#[derive(Default)]
struct State {
    /// `None` until a log is opened with this transport.
    cluster: Option<ClusterIdentity>,
    peers: SortedMap<NodeId, Peer>,
    /// The nodes that may not connect, even if they are among the allowed ones.
    removed: SortedSet<NodeId>,
    is_closed: bool,
}

/// Dropping a peer closes its connections. The arrays are indexed by [`Priority`].
struct Peer {
    addresses: Addresses,
    outgoing: [Link; 2],
    /// The current connection, or the reason why there is none.
    incoming: [Result<Incoming, String>; 2],
    dropped_frames: AtomicU64,
}

/// The places at which a peer may be listening.
#[derive(Clone, Default)]
struct Addresses {
    /// From the peer's latest handshake.
    announced: Option<String>,
    /// From the application.
    configured: Option<String>,
    /// From the cluster metadata. It is not tried if the application has configured an address.
    learned: Option<String>,
}

impl Addresses {
    /// Returns the distinct addresses in the order in which they are tried. Any of them may be outdated.
    fn candidates(&self) -> Vec<String> {
        let mut candidates = Vec::new();
        for address in [self.announced.as_ref(), self.expected()].into_iter().flatten() {
            if !candidates.contains(address) {
                candidates.push(address.clone());
            }
        }
        candidates
    }

    /// Returns the address at which the peer should be, according to the application or else the metadata.
    fn expected(&self) -> Option<&String> {
        self.configured.as_ref().or(self.learned.as_ref())
    }

    fn claim_of(&self, origin: &Origin) -> Claim {
        let Some(address) = &origin.address else { return Claim::Unsupported };
        if self.configured.as_ref() == Some(address) {
            Claim::Configured
        } else if self.learned.as_ref() == Some(address) {
            Claim::Registered
        } else {
            Claim::Unsupported
        }
    }
}

/// How well the address that a process announces supports its claim to be a peer. Weakest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The process announces no address, or an unexpected one.
    Unsupported,
    /// It announces the address in the cluster metadata.
    Registered,
    /// It announces the address that the application has set.
    Configured,
}

struct Incoming {
    cluster: Option<ClusterIdentity>,
    origin: Origin,
    /// Increases in the order in which connections are accepted.
    connection_id: u64,
    socket: Arc<TcpStream>,
    /// When another process first tried to connect with the same node id.
    contested_at: Option<MonotonicTime>,
}

impl Incoming {
    /// Records that another process claims the node id. For the first [`CLOSE_DELAY`], fails with a transient
    /// rejection: the peer may just have restarted, and this node may not have noticed the end of the old connection
    /// yet. Returns `Ok` if the connection has outlasted that delay, so both processes are running.
    fn contest(&mut self, node: NodeId) -> Result<(), Rejection> {
        let now = SystemClock.monotonic();
        let contested_at = *self.contested_at.get_or_insert(now);
        if now.since(contested_at) < CLOSE_DELAY {
            return Err(Rejection::transient(format!("the previous connection of node {node} has not ended yet")));
        }
        Ok(())
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Peers {
    pub(super) fn new(settings: Arc<Settings>) -> Self {
        Self { settings, state: RwLock::default(), duplicates: Arc::default() }
    }

    pub(super) fn set(&self, node: NodeId, address: &str) -> io::Result<()> {
        let mut state = self.state.write();
        if state.is_closed {
            return Err(io::Error::other(format!("cannot set the address of node {node}: the transport is closed")));
        }
        if node == self.settings.node {
            return Ok(());
        }
        let mut addresses = state.addresses(node);
        if addresses.configured.as_deref() != Some(address) {
            addresses.configured = Some(address.to_owned());
            addresses.announced = None;
        }
        self.set_addresses(&mut state, node, addresses)
    }

    /// Adopts the addresses in the cluster metadata, and forgets the nodes that have left the cluster.
    pub(super) fn learn(&self, learned: &[(NodeId, String)]) {
        let mut state = self.state.write();
        if state.is_closed {
            return;
        }
        for (node, peer) in &mut state.peers {
            if !learned.iter().any(|(id, _)| id == node) {
                peer.addresses.learned = None;
            }
        }
        state.peers.retain(|_, peer| peer.is_needed());
        for (node, address) in learned {
            if !self.is_allowed(&state, *node) {
                continue;
            }
            let addresses = Addresses { learned: Some(address.clone()), ..state.addresses(*node) };
            if let Err(error) = self.set_addresses(&mut state, *node, addresses) {
                self.log_failure(*node, &error);
            }
        }
    }

    /// Disconnects the peers that turn out to be foreign, and reconnects to all peers, so that they can do the same.
    pub(super) fn set_cluster(&self, cluster: ClusterIdentity) {
        let mut state = self.state.write();
        for (&node, peer) in &mut state.peers {
            peer.disconnect_if_foreign(&cluster);
            peer.outgoing = self.start_links(Some(&cluster), node, &peer.addresses.candidates());
        }
        state.cluster = Some(cluster);
    }

    fn log_failure(&self, node: NodeId, error: &io::Error) {
        trace::warn!(self.settings.node, error = error, "failed to connect to node {node}");
    }

    fn start_links(&self, cluster: Option<&ClusterIdentity>, node: NodeId, addresses: &[String]) -> [Link; 2] {
        let start = |priority| {
            let settings = Arc::clone(&self.settings);
            Link::start(settings, cluster.cloned(), node, addresses.to_vec(), priority, Arc::clone(&self.duplicates))
        };
        [start(Priority::Control), start(Priority::Bulk)]
    }

    /// Returns `true` if `node` is a peer, or may become one.
    fn is_allowed(&self, state: &State, node: NodeId) -> bool {
        if state.peers.contains_key(&node) {
            return true;
        }
        if node == self.settings.node || state.removed.contains(&node) || state.peers.len() >= MAX_PEERS {
            return false;
        }
        self.settings.allowed_nodes.iter().any(|range| range.contains(&node))
    }

    /// Adds or updates a peer. Its outgoing connections are replaced if there are other addresses to try.
    fn set_addresses(&self, state: &mut State, node: NodeId, addresses: Addresses) -> io::Result<()> {
        let candidates = addresses.candidates();
        if let Some(peer) = state.peers.get_mut(&node)
            && peer.addresses.candidates() == candidates
        {
            peer.addresses = addresses;
            return Ok(());
        }
        for address in &candidates {
            self.settings.check_peer_address(node, address)?;
        }
        let outgoing = self.start_links(state.cluster.as_ref(), node, &candidates);
        if let Some(peer) = state.peers.get_mut(&node) {
            peer.addresses = addresses;
            peer.outgoing = outgoing;
        } else {
            let incoming = Priority::ALL.map(|_| Err("the peer has not connected".to_owned()));
            state.peers.insert(node, Peer { addresses, outgoing, incoming, dropped_frames: AtomicU64::new(0) });
        }
        Ok(())
    }

    pub(super) fn remove(&self, node: NodeId) {
        let mut state = self.state.write();
        state.removed.insert(node);
        let _dropped_after_unlock = state.peers.remove(&node);
        drop(state);
    }

    /// Returns the peers whose addresses the application has set.
    pub(super) fn configured(&self) -> Vec<NodeId> {
        let state = self.state.read();
        state.peers.iter().filter(|(_, peer)| peer.addresses.configured.is_some()).map(|(node, _)| *node).collect()
    }

    /// Returns `true` if this node must give up, because another process is running with its node id.
    pub(super) fn is_duplicate(&self) -> bool {
        self.duplicates.is_duplicate()
    }

    pub(super) fn is_refusing(&self, node: NodeId) -> bool {
        let state = self.state.read();
        let Some(peer) = state.peers.get(&node) else { return false };
        peer.outgoing[Priority::Control as usize].was_refused()
    }

    pub(super) fn advertised_address(&self) -> Option<String> {
        self.settings.advertised_address.clone()
    }

    pub(super) fn send(&self, to: NodeId, priority: Priority, frame: Frame) {
        if !(1..=MAX_FRAME_BYTES).contains(&frame.len()) {
            return;
        }
        let state = self.state.read();
        let Some(peer) = state.peers.get(&to) else { return };
        let is_queued = peer.outgoing[priority as usize].send(frame);
        if !is_queued {
            peer.dropped_frames.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn count_dropped_frame(&self, from: NodeId) {
        if let Some(peer) = self.state.read().peers.get(&from) {
            peer.dropped_frames.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Registers an incoming connection, and closes the one that it replaces.
    pub(super) fn attach(
        &self,
        request: &Request,
        connection_id: u64,
        socket: Arc<TcpStream>,
    ) -> Result<(), Rejection> {
        let state = &mut *self.state.write();
        let node = self.settings.node;
        let Request { from, priority, ref origin, .. } = *request;
        if state.is_closed || self.is_duplicate() {
            return Err(Rejection::transient(format!("node {node} is shutting down")));
        }
        if let Some(peer) = state.peers.get_mut(&from) {
            check_cluster(state.cluster.as_ref(), request)?;
            peer.resolve_process_conflict(state.cluster.as_ref(), request)?;
        }
        // An allowed node becomes a peer here, provided that it announces an address to which this node can connect.
        if origin.address.is_some() && self.is_allowed(state, from) {
            let addresses = Addresses { announced: origin.address.clone(), ..state.addresses(from) };
            self.set_addresses(state, from, addresses)?;
        }
        let Some(peer) = state.peers.get_mut(&from) else {
            return Err(Rejection::other(format!(
                "node {from} is not a peer of node {node}; add it to the peers, or allow it and advertise its address"
            )));
        };
        // A new peer is added even if it is foreign, so that it can be told that its cluster id is wrong.
        check_cluster(state.cluster.as_ref(), request)?;
        let incoming = &mut peer.incoming[priority as usize];
        // Keep the newest connection. If this node stalls, the peer times out and reconnects. The listener later
        // accepts the peer's abandoned connections together with its current one, and their handshakes can finish in
        // any order.
        if incoming.as_ref().is_ok_and(|current| current.connection_id > connection_id) {
            return Err(Rejection::transient(format!("node {from} has a newer connection")));
        }
        let cluster = request.cluster.clone();
        *incoming = Ok(Incoming { cluster, origin: origin.clone(), connection_id, socket, contested_at: None });
        peer.outgoing[priority as usize].skip_backoff();
        Ok(())
    }

    /// Records why an incoming connection has ended, and forgets the peer if nothing else refers to it. Returns `false`
    /// if this node had already closed the connection.
    pub(super) fn detach(&self, from: NodeId, priority: Priority, connection_id: u64, reason: &str) -> bool {
        let mut state = self.state.write();
        let Some(peer) = state.peers.get_mut(&from) else { return false };
        let incoming = &mut peer.incoming[priority as usize];
        let is_current = incoming.as_ref().is_ok_and(|current| current.connection_id == connection_id);
        if !is_current {
            return false;
        }
        *incoming = Err(reason.to_owned());
        peer.outgoing[priority as usize].check_connection();
        if !peer.is_needed() {
            state.peers.remove(&from);
        }
        true
    }

    pub(super) fn status(&self) -> BTreeMap<NodeId, PeerStatus> {
        self.state.read().peers.iter().map(|(node, peer)| (*node, peer.status())).collect()
    }

    pub(super) fn close(&self) {
        let previous = std::mem::replace(&mut *self.state.write(), State { is_closed: true, ..State::default() });
        let deadline = SystemClock.monotonic().after(FLUSH_TIMEOUT);
        for peer in previous.peers.values() {
            for link in &peer.outgoing {
                link.flush(deadline);
            }
        }
    }
}

impl State {
    fn addresses(&self, node: NodeId) -> Addresses {
        match self.peers.get(&node) {
            Some(peer) => peer.addresses.clone(),
            None => Addresses::default(),
        }
    }
}

impl Peer {
    /// Returns `true` while the application or the cluster metadata lists the peer, or it is connected to this node.
    fn is_needed(&self) -> bool {
        self.addresses.expected().is_some() || self.incoming.iter().any(Result::is_ok)
    }

    fn disconnect_if_foreign(&mut self, own: &ClusterIdentity) {
        for incoming in &mut self.incoming {
            if let Ok(Incoming { cluster: Some(cluster), .. }) = incoming
                && own.is_foreign(cluster)
            {
                *incoming = Err("the peer belongs to another cluster".to_owned());
                self.addresses.announced = None;
            }
        }
    }

    /// Decides between the process that sent `request` and another one that is connected as the same peer, if any.
    /// Without this, the two would keep replacing each other's connections.
    ///
    /// The connected process normally stays, and this fails. It is disconnected instead in two cases:
    ///
    /// - Only the new process has shown that it belongs to this cluster.
    /// - The new process has the better [`Claim`]. The connected one may then run on a copy of the peer's directory,
    ///   and have connected while the peer was restarting.
    fn resolve_process_conflict(&mut self, own: Option<&ClusterIdentity>, request: &Request) -> Result<(), Rejection> {
        for incoming in &mut self.incoming {
            let Ok(current) = incoming else { continue };
            if current.origin.incarnation == request.origin.incarnation {
                continue;
            }
            let has_better_claim = self.addresses.claim_of(&request.origin) > self.addresses.claim_of(&current.origin);
            let kind = match Conflict::of(own, current.cluster.as_ref(), request.cluster.as_ref()) {
                // Both processes count as this node of this cluster. Storing an error closes the current connection.
                Conflict::Duplicate if has_better_claim => {
                    *incoming = Err("the process was not at the peer's address".to_owned());
                    continue;
                }
                Conflict::Duplicate => RejectionKind::Duplicate,
                // The processes may belong to different clusters, so the new one must wait, but not give up.
                Conflict::Undecided => RejectionKind::Other,
                Conflict::SecondIsMember => {
                    *incoming = Err("the process had not joined the cluster".to_owned());
                    continue;
                }
            };
            let node = request.from;
            current.contest(node)?;
            let host = current.socket.peer_addr()?.ip();
            let reason = format!("another process is connected as node {node}, from {host}");
            return Err(Rejection { kind, reason });
        }
        Ok(())
    }

    fn status(&self) -> PeerStatus {
        PeerStatus {
            address: self.addresses.candidates().into_iter().next().unwrap_or_default(),
            outgoing_error: self.outgoing.iter().find_map(Link::error),
            incoming_error: self.incoming.iter().find_map(|incoming| incoming.as_ref().err().cloned()),
            queued_bytes: self.outgoing.iter().map(Link::queued_bytes).sum(),
            dropped_frames: self.dropped_frames.load(Ordering::Relaxed),
        }
    }
}

/// Rejects a request from a foreign node. Accepts it if either side does not know its cluster yet.
fn check_cluster(own: Option<&ClusterIdentity>, request: &Request) -> Result<(), Rejection> {
    let (Some(own), Some(other)) = (own, &request.cluster) else { return Ok(()) };
    if !own.is_foreign(other) {
        return Ok(());
    }
    let reason = format!(
        "node {} of cluster {} has reached another cluster, with the id {}",
        request.from, other.cluster_id, own.cluster_id
    );
    Err(Rejection { kind: RejectionKind::Foreign, reason })
}
