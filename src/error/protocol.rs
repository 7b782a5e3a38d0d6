//! Errors about the protocol between nodes and with Kafka clients.

use std::time::Duration;

use super::{Abbreviated, ErrorKind};
use crate::types::{LeaderEpoch, NodeId, TopicId, TopicPartition};

/// The reason for an [`Error::Protocol`](super::Error::Protocol).
#[derive(Clone, Debug, thiserror::Error)]
#[allow(unnameable_types, reason = "applications must not depend on these reasons")]
pub enum ProtocolError {
    /// A member of a classic group sent a request for another generation than the current one. It must rejoin.
    #[error("group {} is not at generation {generation}; rejoin", Abbreviated(group))]
    IllegalGeneration {
        /// The group id.
        group: String,
        /// The generation in the request.
        generation: u32,
    },
    /// A classic group is rebalancing. The member must rejoin.
    #[error("group {} is rebalancing; rejoin", Abbreviated(group))]
    RebalanceInProgress {
        /// The group id.
        group: String,
    },
    /// A member of a classic group requested a session timeout outside the allowed range.
    #[error("the session timeout of {timeout:?} is not between 6 seconds and 30 minutes")]
    InvalidSessionTimeout {
        /// The requested timeout.
        timeout: Duration,
    },
    /// The request's leader epoch is older than the receiver's.
    #[error("leader epoch {epoch} of {partition} is older than the current epoch {current}; retry")]
    FencedLeaderEpoch {
        /// The affected partition.
        partition: TopicPartition,
        /// The leader epoch in the request.
        epoch: LeaderEpoch,
        /// The leader epoch known to the receiver.
        current: LeaderEpoch,
    },
    /// The request's leader epoch is newer than the receiver's.
    #[error("leader epoch {epoch} of {partition} is newer than the receiver's epoch {current}; retry")]
    UnknownLeaderEpoch {
        /// The affected partition.
        partition: TopicPartition,
        /// The leader epoch in the request.
        epoch: LeaderEpoch,
        /// The leader epoch known to the receiver.
        current: LeaderEpoch,
    },
    /// The topic id is not in the receiver's metadata, which may be out of date.
    #[error("unknown topic id {id}")]
    UnknownTopicId {
        /// The topic id.
        id: TopicId,
    },
    /// The node is not the coordinator, or is still loading its state. A request that was in progress may have taken
    /// effect.
    #[error("the node is not the coordinator for {partition}; retry")]
    NotCoordinator {
        /// The partition that stores the coordinator's state.
        partition: TopicPartition,
    },
    /// The node is not the active controller.
    #[error("node {node} is not the active controller; retry")]
    NotController {
        /// The id of the node.
        node: NodeId,
    },
    /// Another node is starting, stopping or overloaded. The request may have taken effect.
    #[error("node {node} is unavailable; retry")]
    NodeUnavailable {
        /// The id of the node.
        node: NodeId,
    },
    /// This node cannot tell yet which topics exist.
    #[error("this node has not loaded the cluster's topics yet; retry, and check that it can reach the voters")]
    MetadataNotLoaded,
    /// A node sent a request with an outdated node epoch (Kafka: broker epoch). It must register with the controller
    /// again.
    #[error("the registration of node {node} is not current; it must register again")]
    StaleNodeEpoch {
        /// The id of the node.
        node: NodeId,
    },
    /// An ISR change is based on an outdated partition state.
    #[error("the ISR change for {partition} is based on an outdated partition epoch")]
    StalePartitionEpoch {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// An ISR change includes a node that is fenced or has restarted (KIP-903).
    #[error("node {node} cannot be in the ISR of {partition}: it is fenced or has restarted")]
    IneligibleReplica {
        /// The affected partition.
        partition: TopicPartition,
        /// The id of the node.
        node: NodeId,
    },
    /// A node does not know a follower's or consumer's fetch session, or expected another session epoch (KIP-227).
    #[error("the fetch session is unknown or out of sequence; start a new one")]
    InvalidFetchSession,
    /// A request or its response exceeds the size limit for messages between nodes (Kafka: `socket.request.max.bytes`).
    #[error("a message of {size} bytes exceeds the limit of {limit} bytes between nodes")]
    RequestTooLarge {
        /// The size of the message in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
}

impl ProtocolError {
    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::FencedLeaderEpoch { .. }
            | Self::UnknownLeaderEpoch { .. }
            | Self::UnknownTopicId { .. }
            | Self::NotCoordinator { .. }
            | Self::NotController { .. }
            | Self::NodeUnavailable { .. }
            | Self::MetadataNotLoaded
            | Self::StaleNodeEpoch { .. }
            | Self::StalePartitionEpoch { .. }
            | Self::IneligibleReplica { .. }
            | Self::InvalidFetchSession => ErrorKind::Retriable,
            Self::IllegalGeneration { .. }
            | Self::RebalanceInProgress { .. }
            | Self::InvalidSessionTimeout { .. }
            | Self::RequestTooLarge { .. } => ErrorKind::NonRetriable,
        }
    }
}
