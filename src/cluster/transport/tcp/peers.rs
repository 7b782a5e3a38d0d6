//! The configured peers and their connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::link::Link;
use super::queue::Priority;
use super::settings::Settings;
use super::status::PeerStatus;
use crate::clock::{Clock, SystemClock};
use crate::cluster::transport::{Frame, MAX_FRAME_BYTES};
use crate::types::NodeId;
use crate::util::collections::SortedMap;
use crate::util::sync::RwLock;

/// The time that a closing node has to send its last responses.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Peers {
    settings: Arc<Settings>,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    peers: SortedMap<NodeId, Peer>,
    is_closed: bool,
}

/// Dropping a peer closes its connections. The arrays are indexed by [`Priority`].
struct Peer {
    address: String,
    outgoing: [Link; 2],
    /// The current connection, or the reason why there is none.
    incoming: [Result<Incoming, String>; 2],
    dropped_frames: AtomicU64,
}

struct Incoming {
    /// Increases in the order in which connections are accepted.
    connection_id: u64,
    socket: Arc<TcpStream>,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Peers {
    pub(super) fn new(settings: Arc<Settings>) -> Self {
        Self { settings, state: RwLock::default() }
    }

    pub(super) fn set(&self, node: NodeId, address: &str) -> io::Result<()> {
        let mut state = self.state.write();
        if state.is_closed {
            return Err(io::Error::other(format!("cannot set the address of node {node}: the transport is closed")));
        }
        if node == self.settings.node || state.peers.get(&node).is_some_and(|peer| peer.address == address) {
            return Ok(());
        }
        self.settings.check_peer_address(node, address)?;
        let start = |priority| Link::start(Arc::clone(&self.settings), node, address.to_owned(), priority);
        let outgoing = [start(Priority::Control)?, start(Priority::Bulk)?];
        let address = address.to_owned();
        let peer = if let Some(previous) = state.peers.remove(&node) {
            // Only the outgoing connections depend on the address.
            Peer { address, outgoing, incoming: previous.incoming, dropped_frames: previous.dropped_frames }
        } else {
            let incoming = Priority::ALL.map(|_| Err("the peer has not connected".to_owned()));
            Peer { address, outgoing, incoming, dropped_frames: AtomicU64::new(0) }
        };
        state.peers.insert(node, peer);
        Ok(())
    }

    pub(super) fn remove(&self, node: NodeId) {
        let _dropped_after_unlock = self.state.write().peers.remove(&node);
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
        from: NodeId,
        priority: Priority,
        connection_id: u64,
        socket: Arc<TcpStream>,
    ) -> io::Result<()> {
        let mut state = self.state.write();
        let node = self.settings.node;
        if state.is_closed {
            return Err(io::Error::other(format!("node {node} is shutting down")));
        }
        let Some(peer) = state.peers.get_mut(&from) else {
            return Err(io::Error::other(format!("node {from} is not a peer of node {node}; add it with set_peer")));
        };
        let incoming = &mut peer.incoming[priority as usize];
        // Keep the newest connection. If this node stalls, the peer times out and reconnects. The listener later
        // accepts the peer's abandoned connections together with its current one, and their handshakes can finish in
        // any order.
        if incoming.as_ref().is_ok_and(|current| current.connection_id > connection_id) {
            return Err(io::Error::other(format!("node {from} has a newer connection")));
        }
        *incoming = Ok(Incoming { connection_id, socket });
        peer.outgoing[priority as usize].skip_backoff();
        Ok(())
    }

    /// Records why an incoming connection has ended. Returns `false` if this node had already closed it.
    pub(super) fn detach(&self, from: NodeId, priority: Priority, connection_id: u64, reason: &str) -> bool {
        let mut state = self.state.write();
        let Some(peer) = state.peers.get_mut(&from) else { return false };
        let incoming = &mut peer.incoming[priority as usize];
        let is_current = incoming.as_ref().is_ok_and(|current| current.connection_id == connection_id);
        if is_current {
            *incoming = Err(reason.to_owned());
        }
        is_current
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

impl Peer {
    fn status(&self) -> PeerStatus {
        PeerStatus {
            address: self.address.clone(),
            outgoing_error: self.outgoing.iter().find_map(Link::error),
            incoming_error: self.incoming.iter().find_map(|incoming| incoming.as_ref().err().cloned()),
            queued_bytes: self.outgoing.iter().map(Link::queued_bytes).sum(),
            dropped_frames: self.dropped_frames.load(Ordering::Relaxed),
        }
    }
}
