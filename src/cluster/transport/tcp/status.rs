//! The state of a TCP transport's connections, for operators.

use std::collections::BTreeMap;
use std::fmt;

use crate::types::NodeId;

/// The result of [`TcpTransport::status`](super::TcpTransport::status). It is displayed with one line per peer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TcpStatus {
    /// The state of each peer.
    pub peers: BTreeMap<NodeId, PeerStatus>,
    /// The number of incoming connections that did not complete the handshake.
    pub rejected_connections: u64,
    /// The source of the last such connection, and the reason.
    pub last_rejection: Option<String>,
}

/// The state of the connections to and from one peer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The address that is tried first: the one that the peer has announced, or else a configured or learned one.
    pub address: String,
    /// The reason why this node is not connected to the peer, or `None` if it is.
    pub outgoing_error: Option<String>,
    /// The reason why the peer is not connected to this node, or `None` if it is.
    pub incoming_error: Option<String>,
    /// The size of the frames that wait to be sent to the peer.
    pub queued_bytes: usize,
    /// The number of frames to or from the peer that were dropped because a queue was full.
    pub dropped_frames: u64,
}

impl PeerStatus {
    /// Returns `true` if the connections in both directions are established.
    #[must_use]
    pub const fn is_connected(&self) -> bool {
        self.outgoing_error.is_none() && self.incoming_error.is_none()
    }
}

impl fmt::Display for TcpStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (node, peer) in &self.peers {
            write!(f, "node {node} at {}: ", peer.address)?;
            match (&peer.outgoing_error, &peer.incoming_error) {
                (Some(error), _) => writeln!(f, "cannot send: {error}")?,
                (None, Some(error)) => writeln!(f, "cannot receive: {error}")?,
                (None, None) => writeln!(f, "connected")?,
            }
        }
        write!(f, "rejected connections: {}", self.rejected_connections)?;
        if let Some(rejection) = &self.last_rejection {
            write!(f, " (last: {rejection})")?;
        }
        Ok(())
    }
}
