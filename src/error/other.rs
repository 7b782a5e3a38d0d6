//! The errors that only the library tells apart.

use std::sync::Arc;
use std::time::Duration;

use super::{Abbreviated, Error, ErrorKind};
use crate::types::{LeaderEpoch, NodeId, ProducerId, TopicId, TopicPartition};

/// The reason for an [`Error::Other`]. It is not part of the public API.
///
/// The library matches on these variants to choose Kafka's error code, and to retry or reroute its own requests. An
/// error that an application would handle or test for belongs in [`Error`] instead.
#[derive(Clone, Debug, thiserror::Error)]
#[doc(hidden)]
#[allow(unnameable_types, reason = "applications must not depend on these reasons")]
pub enum OtherError {
    /// Two topics have the same id. Either a directory was copied along with its `partition.metadata`, or the id
    /// belongs to a deleted topic whose files have not been removed yet.
    #[error(
        "topic {name:?} has the same id {id} as topic {existing:?}; remove `partition.metadata` from the copied \
         directories"
    )]
    DuplicateTopicId { name: String, id: TopicId, existing: String },
    /// A retry has arrived so late that the partition may have forgotten the original batch.
    #[error(
        "the partition may have forgotten the batches of producer {producer_id}, so it cannot recognize a retry; set \
         the topic's `producer_id_expiration` above the producer's delivery timeout"
    )]
    UnknownProducerId { producer_id: ProducerId },
    /// A handle of a producer was flushed, but has sent no records since an earlier failure. The caller may mean the
    /// records that failed, so the flush must not succeed. This happens if the handle repeats a failed flush, or if it
    /// was cloned from a handle that had not flushed its records.
    #[error(
        "this handle of a producer has sent no records since a failure, so its flush cannot tell whether the caller's \
         records are stored, and repeating it will fail again; send the records again, which may duplicate some; to \
         share a producer, clone it first, send through the clone, and flush that same clone; the earlier failure: \
         {cause}"
    )]
    FlushOfOtherHandle { cause: Arc<Error> },

    // Consumer groups.
    /// The group coordinator is loading and does not have topic metadata yet.
    #[error("the coordinator for group {group:?} is loading; retry")]
    CoordinatorLoading { group: String },
    /// A member of a classic group sent a request for another generation than the current one. It must rejoin.
    #[error("group {} is not at generation {generation}; rejoin", Abbreviated(group))]
    IllegalGeneration { group: String, generation: u32 },
    /// A classic group is rebalancing. The member must rejoin.
    #[error("group {} is rebalancing; rejoin", Abbreviated(group))]
    RebalanceInProgress { group: String },
    /// A member of a classic group requested a session timeout outside the allowed range.
    #[error("the session timeout of {timeout:?} is not between 6 seconds and 30 minutes")]
    InvalidSessionTimeout { timeout: Duration },

    // Transactions.
    /// All producer ids up to 2^63 - 1 have been allocated.
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,

    // Clusters.
    /// The leader changed before an append was committed. The records may or may not be in the log.
    #[error("the leader of {partition} changed before the write was committed; its outcome is unknown")]
    LeadershipLost { partition: TopicPartition },
    /// The leader cannot confirm the partition's high watermark, because it is new (KIP-207) or cannot reach its peers.
    #[error("the leader of {partition} cannot confirm its high watermark: it is new or isolated; retry")]
    OffsetNotAvailable { partition: TopicPartition },
    /// The metadata quorum on a node stopped because of an internal error.
    #[error("the metadata quorum stopped: {reason}; restart the node if this error persists")]
    QuorumStopped { reason: String },
    /// A custom `Replication` implementation broke the trait's contract.
    #[error("{reason}")]
    ReplicationViolation { reason: &'static str },
    /// A message between nodes is malformed or violates the protocol.
    #[error("invalid message between nodes: {reason}")]
    InvalidRequest { reason: String },

    // Requests between nodes.
    /// The request's leader epoch is older than the receiver's.
    #[error("leader epoch {epoch} of {partition} is older than the current epoch {current}; retry")]
    FencedLeaderEpoch { partition: TopicPartition, epoch: LeaderEpoch, current: LeaderEpoch },
    /// The request's leader epoch is newer than the receiver's.
    #[error("leader epoch {epoch} of {partition} is newer than the receiver's epoch {current}; retry")]
    UnknownLeaderEpoch { partition: TopicPartition, epoch: LeaderEpoch, current: LeaderEpoch },
    /// The topic id is not in the receiver's metadata, which may be out of date.
    #[error("unknown topic id {id}")]
    UnknownTopicId { id: TopicId },
    /// The node is not the coordinator, or is still loading its state. A request that was in progress may have taken
    /// effect.
    #[error("the node is not the coordinator for {partition}; retry, and check that enough nodes are running")]
    NotCoordinator { partition: TopicPartition },
    /// The node is not the active controller.
    #[error("node {node} is not the active controller; retry")]
    NotController { node: NodeId },
    /// Another node is starting, stopping or overloaded. The request may have taken effect.
    #[error("node {node} is unavailable; retry")]
    NodeUnavailable { node: NodeId },
    /// A node sent a request with an outdated node epoch (Kafka: broker epoch). It must register with the controller
    /// again.
    #[error("the registration of node {node} is not current; it must register again")]
    StaleNodeEpoch { node: NodeId },
    /// An ISR change is based on an outdated partition state.
    #[error("the ISR change for {partition} is based on an outdated partition epoch")]
    StalePartitionEpoch { partition: TopicPartition },
    /// An ISR change includes a node that is fenced or has restarted (KIP-903).
    #[error("node {node} cannot be in the ISR of {partition}: it is fenced or has restarted")]
    IneligibleReplica { partition: TopicPartition, node: NodeId },
    /// A node does not know a follower's or consumer's fetch session, or expected another session epoch (KIP-227).
    #[error("the fetch session is unknown or out of sequence; start a new one")]
    InvalidFetchSession,
    /// A request or its response exceeds the size limit for messages between nodes (Kafka: `socket.request.max.bytes`).
    #[error("a message of {size} bytes exceeds the limit of {limit} bytes between nodes")]
    RequestTooLarge { size: usize, limit: usize },
    /// An error that is known only by Kafka's code. It came from another node, or is meant for a Kafka client.
    #[error("another node reported an error (Kafka error code {code}): {message}")]
    Remote { code: i16, kind: ErrorKind, message: String },
}

impl OtherError {
    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::Remote { kind, .. } => *kind,
            Self::LeadershipLost { .. } => ErrorKind::OutcomeUnknown,
            Self::CoordinatorLoading { .. }
            | Self::OffsetNotAvailable { .. }
            | Self::QuorumStopped { .. }
            | Self::FencedLeaderEpoch { .. }
            | Self::UnknownLeaderEpoch { .. }
            | Self::UnknownTopicId { .. }
            | Self::NotCoordinator { .. }
            | Self::NotController { .. }
            | Self::NodeUnavailable { .. }
            | Self::StaleNodeEpoch { .. }
            | Self::StalePartitionEpoch { .. }
            | Self::IneligibleReplica { .. }
            | Self::InvalidFetchSession => ErrorKind::Retriable,
            Self::DuplicateTopicId { .. }
            | Self::UnknownProducerId { .. }
            | Self::FlushOfOtherHandle { .. }
            | Self::IllegalGeneration { .. }
            | Self::RebalanceInProgress { .. }
            | Self::InvalidSessionTimeout { .. }
            | Self::ProducerIdsExhausted
            | Self::ReplicationViolation { .. }
            | Self::InvalidRequest { .. }
            | Self::RequestTooLarge { .. } => ErrorKind::NonRetriable,
        }
    }
}
