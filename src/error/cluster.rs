//! Errors about clusters.

use super::ErrorKind;
use crate::types::{NodeId, TopicPartition};

/// The reason for an [`Error::Cluster`](super::Error::Cluster).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The node does not lead the partition. Nothing was written.
    #[error("the node is not the leader of {partition}; use a producer or consumer, which finds the leader")]
    #[doc(alias = "NOT_LEADER_OR_FOLLOWER")]
    #[non_exhaustive]
    NotLeader {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The partition has no leader, because none of the replicas that can be elected is running.
    #[error("{partition} has no leader; retry, and restart its replicas if they are down")]
    #[doc(alias = "LEADER_NOT_AVAILABLE")]
    #[non_exhaustive]
    LeaderNotAvailable {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The leader changed before an append was committed. The records may or may not be in the log.
    #[error("the leader of {partition} changed before the write was committed; its outcome is unknown")]
    #[non_exhaustive]
    LeadershipLost {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The ISR is smaller than `min_insync_replicas`. Nothing was written.
    #[error("{partition} has {in_sync} in-sync replicas but needs {required}; restart the missing nodes")]
    #[doc(alias = "NOT_ENOUGH_REPLICAS")]
    #[non_exhaustive]
    NotEnoughReplicas {
        /// The affected partition.
        partition: TopicPartition,
        /// The size of the ISR.
        in_sync: u32,
        /// The topic's `min_insync_replicas`.
        required: u32,
    },
    /// The ISR shrank below `min_insync_replicas` after an append. The records may still be committed later.
    #[error("{partition} has {in_sync} in-sync replicas but needs {required}; the outcome of the write is unknown")]
    #[doc(alias = "NOT_ENOUGH_REPLICAS_AFTER_APPEND")]
    #[non_exhaustive]
    NotEnoughReplicasAfterAppend {
        /// The affected partition.
        partition: TopicPartition,
        /// The size of the ISR.
        in_sync: u32,
        /// The topic's `min_insync_replicas`.
        required: u32,
    },
    /// The replica is restoring corrupt or missing data from another replica, or from the object store.
    #[error("a replica of {partition} is restoring corrupt data from another copy; retry")]
    #[doc(alias = "REPLICA_NOT_AVAILABLE")]
    #[non_exhaustive]
    ReplicaUnderRepair {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The leader cannot confirm the partition's high watermark, because it is new (KIP-207) or cannot reach its peers.
    #[error("the leader of {partition} cannot confirm its high watermark: it is new or isolated; retry")]
    #[doc(alias = "OFFSET_NOT_AVAILABLE")]
    #[non_exhaustive]
    OffsetNotAvailable {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The metadata quorum on a node stopped because of an internal error.
    #[error("the metadata quorum stopped: {reason}; restart the node if this error persists")]
    #[non_exhaustive]
    QuorumStopped {
        /// A description of the problem.
        reason: String,
    },
    /// A call timed out because this node found no active controller among the voters. The call may have taken effect.
    #[error("timed out without an active controller; check that a majority of the voters is running and reachable")]
    QuorumUnavailable,
    /// A node did not complete a request in time. The request may have taken effect.
    ///
    /// This can be the local node, if it was waiting for others.
    #[error("node {node} could not complete the request in time; check that it is running and can reach its peers")]
    #[doc(alias = "REQUEST_TIMED_OUT")]
    #[non_exhaustive]
    RequestTimedOut {
        /// The id of the node.
        node: NodeId,
    },
    /// A cluster did not reach the requested state in time. It may still reach it later.
    #[error("timed out waiting for {condition}")]
    #[non_exhaustive]
    WaitTimedOut {
        /// A description of the requested state, and of the part that was not reached.
        condition: String,
    },
    /// The controller refused to add or remove a voter.
    #[error("cannot add or remove voter {node}: {reason}")]
    #[non_exhaustive]
    InvalidVoterChange {
        /// The id of the node.
        node: NodeId,
        /// The reason for the refusal.
        reason: String,
    },
    /// A request to move replicas, to cordon a node (exclude it from new replicas) or to unregister a node was
    /// rejected.
    #[error("{reason}")]
    #[doc(alias = "INVALID_REPLICA_ASSIGNMENT")]
    #[non_exhaustive]
    InvalidReassignment {
        /// A description of the request and of the reason for rejecting it.
        reason: String,
    },
    /// A topic needs more replicas than the cluster has nodes.
    #[error("cannot place {requested} replicas on {nodes} nodes; start more nodes or lower `replication_factor`")]
    #[doc(alias = "INVALID_REPLICATION_FACTOR")]
    #[non_exhaustive]
    InvalidReplicationFactor {
        /// The replication factor.
        requested: u32,
        /// The number of nodes that can hold replicas.
        nodes: u32,
    },
    /// The node id is already in use by a running node that has a different log directory, or a copy of this one.
    #[error("another running node has the id {node}; give each node its own id, and never run a copy of its directory")]
    #[doc(alias = "DUPLICATE_BROKER_REGISTRATION")]
    #[non_exhaustive]
    DuplicateNodeId {
        /// The id of the node.
        node: NodeId,
    },
    /// Another node runs an incompatible version of this library.
    #[error("node {node} does not support {feature}; run compatible versions on all nodes")]
    #[non_exhaustive]
    UnsupportedProtocol {
        /// The id of the node.
        node: NodeId,
        /// The protocol version or the request that the node does not support.
        feature: String,
    },
    /// A custom `Replication` implementation broke the trait's contract.
    #[error("{reason}")]
    #[non_exhaustive]
    ReplicationViolation {
        /// The rule that the implementation broke.
        reason: &'static str,
    },
    /// A message between nodes is malformed or violates the protocol.
    #[error("invalid message between nodes: {reason}")]
    #[doc(alias = "INVALID_REQUEST")]
    #[non_exhaustive]
    InvalidRequest {
        /// A description of the problem.
        reason: String,
    },
}

impl ClusterError {
    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::NotLeader { .. }
            | Self::LeaderNotAvailable { .. }
            | Self::NotEnoughReplicas { .. }
            | Self::OffsetNotAvailable { .. }
            | Self::ReplicaUnderRepair { .. }
            | Self::QuorumUnavailable
            | Self::QuorumStopped { .. }
            | Self::RequestTimedOut { .. }
            | Self::WaitTimedOut { .. } => ErrorKind::Retriable,
            Self::LeadershipLost { .. } | Self::NotEnoughReplicasAfterAppend { .. } => ErrorKind::OutcomeUnknown,
            Self::ReplicationViolation { .. }
            | Self::InvalidVoterChange { .. }
            | Self::DuplicateNodeId { .. }
            | Self::InvalidReassignment { .. }
            | Self::InvalidReplicationFactor { .. }
            | Self::UnsupportedProtocol { .. }
            | Self::InvalidRequest { .. } => ErrorKind::NonRetriable,
        }
    }
}
