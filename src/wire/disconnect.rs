//! The reasons for closing a client's connection.

use crate::error::Error;
use crate::protocol::DecodeError;

/// The reason why the application must close a client's socket.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Disconnect {
    /// The client sent a malformed or oversized request, or one that the server does not support.
    #[error("invalid request: {0}")]
    InvalidRequest(String),
    /// The client's credentials were wrong, it sent a request before authenticating, or its user was removed or
    /// [replaced](super::Server::set_users).
    #[error("the client did not authenticate")]
    Unauthenticated,
    /// A produce request with `acks=0` failed. Such a request has no response, so closing the connection is the only
    /// way to make the client refresh its metadata.
    #[error("a produce request with acks=0 failed")]
    ProduceFailed,
    /// A transactional producer's request arrived after that producer had moved to a newer connection. The request was
    /// refused, because it may belong to an earlier transaction.
    #[error("the producer has replaced this connection with a newer one")]
    Replaced,
    /// The client has been idle, or has not read its responses, for too long. See
    /// [`Connection::timeout`](super::Connection::timeout).
    #[error("the connection timed out")]
    TimedOut,
    /// The server has reached [`max_connections`](super::ServerBuilder::max_connections), or the user has reached
    /// a share of it.
    #[error("too many connections")]
    TooManyConnections,
    /// The user's requests in progress and unread responses exceed a share of
    /// [`max_buffered_bytes`](super::ServerBuilder::max_buffered_bytes).
    #[error("the user's requests and unread responses take too much memory")]
    MemoryLimit,
    /// The node is part of a cluster, and its disk has not responded for most of
    /// [`max_replica_lag`](crate::config::ClusterConfig::max_replica_lag()). Further requests would only block more
    /// threads. Other nodes take over its partitions, and it accepts clients again once the disk responds.
    #[error("the node's disk does not respond")]
    DiskStalled,
    /// The log is closed, or has stopped after a fatal error.
    #[error(transparent)]
    LogStopped(Error),
}

impl From<DecodeError> for Disconnect {
    fn from(error: DecodeError) -> Self {
        Self::InvalidRequest(error.to_string())
    }
}
