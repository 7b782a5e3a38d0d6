//! The errors that only the library tells apart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{Abbreviated, Error, ErrorKind};
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerId, Timestamp, TopicId, TopicPartition};

/// The reason for an [`Error::Other`]. It is not part of the public API.
///
/// The library matches on these variants to choose Kafka's error code, and to retry or reroute its own requests. A new
/// error belongs here, unless an application would handle it differently than other errors of its kind.
#[derive(Clone, Debug, thiserror::Error)]
#[doc(hidden)]
#[allow(unnameable_types, reason = "applications must not depend on these reasons")]
pub enum OtherError {
    // Stored data that cannot be used.
    /// A record in a coordinator's state partition cannot be read. Nothing was changed.
    #[error("coordinator state in {} is corrupt at offset {offset}: {reason}", path.display())]
    CorruptCoordinatorState { path: PathBuf, offset: Offset, reason: String },
    /// A file has a format version that this release does not support.
    #[error("{} has format version {found}, but this release supports version {supported}", path.display())]
    UnsupportedVersion { path: PathBuf, found: i64, supported: i64 },
    /// A message has a valid checksum but uses Kafka's legacy format (magic 0 or 1), which is not supported.
    #[error(
        "{} contains a legacy message (magic {magic}) at byte {position}; rewrite the log with a newer broker first",
        path.display()
    )]
    LegacyFormat { path: PathBuf, position: u64, magic: i8 },
    /// A batch requires a compression codec whose Cargo feature is disabled.
    #[error("{codec} compression is not available; enable the `{codec}` crate feature")]
    CodecDisabled { codec: &'static str },
    /// The directory belongs to a different cluster than expected.
    #[error("{} belongs to {found}, not to {expected}", path.display())]
    InconsistentClusterId { path: PathBuf, found: String, expected: String },
    /// The topic id in a partition directory's `partition.metadata` is not the id of its topic.
    #[error(
        "{} has {}, but its topic has id {expected}; move it out of the log directory",
        path.display(),
        describe_topic_id(*found)
    )]
    InconsistentTopicId { path: PathBuf, found: Option<TopicId>, expected: TopicId },
    /// Two topics have the same id. Either a directory was copied along with its `partition.metadata`, or the id
    /// belongs to a deleted topic whose files have not been removed yet.
    #[error(
        "topic {name:?} has the same id {id} as topic {existing:?}; remove `partition.metadata` from the copied \
         directories"
    )]
    DuplicateTopicId { name: String, id: TopicId, existing: String },

    // Calls that conflict with the state or the settings of their target.
    /// A truncation would remove committed records and was not forced.
    #[error(
        "truncation would remove committed records: the log would end at offset {requested}, below the high \
         watermark {high_watermark}"
    )]
    BelowHighWatermark { requested: Offset, high_watermark: Offset },
    /// A deletion would remove records that are not committed yet.
    #[error(
        "cannot delete the records of {partition} before offset {requested}: only records below the high watermark \
         {high_watermark} can be deleted"
    )]
    AboveHighWatermark { partition: TopicPartition, requested: Offset, high_watermark: Offset },
    /// A [`RetentionPin`](crate::partition::RetentionPin) protects some of the records to be deleted.
    #[error("cannot delete records before offset {requested}: a `RetentionPin` holds offset {pinned}")]
    OffsetPinned { pinned: Offset, requested: Offset },
    /// A record without a key was written to a compacted log.
    #[error("record {index} of the batch has no key, which a compacted log requires")]
    NullKey { index: u32 },
    /// A timestamp is negative or outside the range that the partition accepts.
    #[error("invalid timestamp {timestamp} (milliseconds since the Unix epoch): {reason}")]
    InvalidTimestamp { timestamp: Timestamp, reason: &'static str },
    /// The key passed to a method such as `TopicConfig::set` is unknown.
    #[error("unknown {kind} setting {}; the closest valid key is {closest}", Abbreviated(name))]
    UnknownSetting { kind: &'static str, name: String, closest: &'static str },
    /// The name differs from an existing topic's only in dots and underscores, which collide in metric names, or in
    /// case, which some file systems ignore.
    #[error("topic name {name:?} collides with topic {existing:?}: names must differ in more than case, '.' and '_'")]
    TopicNameCollision { name: String, existing: String },
    /// The operation needs compaction or deletion, which the partition's `cleanup.policy` does not include.
    #[error("{reason}")]
    CleanupPolicyMismatch { reason: &'static str },
    /// The operation is reserved for the log or cluster that manages the partition.
    #[error("{reason}")]
    ManagedPartition { reason: &'static str },
    /// The partition cannot begin a leader epoch, because it has already reached or passed that epoch.
    #[error("{reason}")]
    InvalidLeaderEpoch { reason: &'static str },
    /// The topic or partition exists, but is not assigned to this consumer or reader.
    #[error(
        "{}topic {topic:?} is not assigned to this consumer or reader",
        partition.map(|index| format!("partition {index} of ")).unwrap_or_default()
    )]
    NotAssigned { topic: String, partition: Option<u32> },
    /// A retry has arrived so late that the partition may have forgotten the original batch.
    #[error(
        "the partition may have forgotten the batches of producer {producer_id}, so it cannot recognize a retry; set \
         the topic's `producer_id_expiration` above the producer's delivery timeout"
    )]
    UnknownProducerId { producer_id: ProducerId },
    /// A seek has selected all partitions of a consumer that has none.
    #[error(
        "this consumer has no partitions to seek in; poll until it has some, or close the group's consumers and call \
         `Log::reset_group_offsets`"
    )]
    NothingAssigned,
    /// A consumer's transaction would commit records that it has not polled.
    #[error(
        "records of {partition} were polled outside a transaction, and are not committed; begin the transaction \
         first and call its `poll`, or end that input with `commit` or `seek_to_committed`"
    )]
    InputNotCommitted { partition: TopicPartition },
    /// An appender accepts no more batches, because one of them has failed.
    #[error("the appender has ended, so open a new one; an earlier batch failed: {cause}")]
    AppenderFailed { cause: Arc<Error> },
    /// A clone of a producer was flushed on behalf of its original, whose failure another flush has already reported.
    #[error(
        "this clone of a producer has sent no records, so its flush cannot tell whether an earlier failure affects the \
         caller, and repeating it will fail again; clone the producer first, send through the clone, and flush that \
         same clone; the earlier failure: {cause}"
    )]
    FlushOfOtherHandle { cause: Arc<Error> },
    /// A subscription pattern is not a supported regular expression.
    #[error("invalid topic pattern {}: {reason}", Abbreviated(pattern))]
    InvalidPattern { pattern: String, reason: String },

    // Consumer groups.
    /// The group has no static member with this instance id.
    #[error("group {} has no member with instance id {}", Abbreviated(group), Abbreviated(instance))]
    UnknownInstanceId { group: String, instance: String },
    /// The group has reached its maximum size (Kafka: `group.consumer.max.size`).
    #[error("group {group:?} has reached its limit of {limit} members (`GroupConfig::max_members`)")]
    GroupMaxSizeReached { group: String, limit: usize },
    /// The member's protocol does not match that of the group's members.
    ///
    /// A `Consumer` cannot join a group while Kafka clients use it with `group.protocol=classic`.
    #[error("group {} rejected a member: {reason}", Abbreviated(group))]
    InconsistentGroupProtocol { group: String, reason: String },
    /// The committed offsets for the topic are in use, because a member of the group subscribes to it.
    #[error("group {group:?} is still subscribed to topic {topic:?}; close or resubscribe its consumers first")]
    GroupSubscribedToTopic { group: String, topic: String },
    /// The group has no committed offset for the partition.
    #[error("group {group:?} has no committed offset for {partition}")]
    NoCommittedOffset { group: String, partition: TopicPartition },
    /// An open transaction has a pending offset commit for the partition (KIP-447).
    #[error("group {group:?} has a pending transactional offset commit for {partition}; retry")]
    UnstableOffsetCommit { group: String, partition: TopicPartition },
    /// The metadata attached to an offset commit is too large (Kafka: `offset.metadata.max.bytes`).
    #[error("offset metadata for {partition} is {size} bytes; the limit is {limit} bytes")]
    OffsetMetadataTooLarge { partition: TopicPartition, size: usize, limit: usize },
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
    /// The markers of the previous transaction with this transactional id are still being written.
    ///
    /// If the error persists, one of that transaction's partitions is poisoned. Find it with
    /// [`PartitionHandle::poison_cause`](crate::partition::PartitionHandle::poison_cause) and recover it with
    /// `Log::reopen_partition`.
    #[error(
        "the previous transaction is still completing; retry, and if that keeps failing, look in \
         `Log::background_errors` for a corrupt or poisoned partition"
    )]
    ConcurrentTransactions,
    /// A newer transaction coordinator has already written a marker for the producer. Nothing was written.
    #[error("coordinator epoch {epoch} is fenced by coordinator epoch {current}, for producer {}", producer_id.0)]
    CoordinatorFenced { producer_id: ProducerId, epoch: i32, current: i32 },
    /// All producer ids up to 2^63 - 1 have been allocated.
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,

    // Clusters.
    /// The partition has no leader, because none of the replicas that can be elected is running.
    #[error("{partition} has no leader; retry, and restart its replicas if they are down")]
    LeaderNotAvailable { partition: TopicPartition },
    /// The leader changed before an append was committed. The records may or may not be in the log.
    #[error("the leader of {partition} changed before the write was committed; its outcome is unknown")]
    LeadershipLost { partition: TopicPartition },
    /// The ISR is smaller than `min_insync_replicas`. Nothing was written.
    #[error("{partition} has {in_sync} in-sync replicas but needs {required}; restart the missing nodes")]
    NotEnoughReplicas { partition: TopicPartition, in_sync: u32, required: u32 },
    /// The ISR shrank below `min_insync_replicas` after an append. The records may still be committed later.
    #[error("{partition} has {in_sync} in-sync replicas but needs {required}; the outcome of the write is unknown")]
    NotEnoughReplicasAfterAppend { partition: TopicPartition, in_sync: u32, required: u32 },
    /// The replica is restoring corrupt or missing data from another replica, or from the object store.
    #[error("a replica of {partition} is restoring corrupt data from another copy; retry")]
    ReplicaUnderRepair { partition: TopicPartition },
    /// The leader cannot confirm the partition's high watermark, because it is new (KIP-207) or cannot reach its peers.
    #[error("the leader of {partition} cannot confirm its high watermark: it is new or isolated; retry")]
    OffsetNotAvailable { partition: TopicPartition },
    /// The metadata quorum on a node stopped because of an internal error.
    #[error("the metadata quorum stopped: {reason}; restart the node if this error persists")]
    QuorumStopped { reason: String },
    /// A call timed out because this node found no active controller among the voters. The call may have taken effect.
    #[error("timed out without an active controller; check that a majority of the voters is running and reachable")]
    QuorumUnavailable,
    /// A node did not complete a request in time. The request may have taken effect.
    ///
    /// This can be the local node, if it was waiting for others.
    #[error("node {node} could not complete the request in time; check that it is running and can reach its peers")]
    RequestTimedOut { node: NodeId },
    /// The controller refused to add or remove a voter.
    #[error("cannot add or remove voter {node}: {reason}")]
    InvalidVoterChange { node: NodeId, reason: String },
    /// A request to move replicas, to cordon a node (exclude it from new replicas) or to unregister a node was
    /// rejected.
    #[error("{reason}")]
    InvalidReassignment { reason: String },
    /// A topic needs more replicas than the cluster has nodes.
    #[error(
        "cannot place {requested} replicas on {nodes} nodes; start or uncordon nodes, or lower `replication_factor`"
    )]
    InvalidReplicationFactor { requested: u32, nodes: u32 },
    /// The node id is already in use by a running node that has a different log directory, or a copy of this one.
    #[error("another running node has the id {node}; give each node its own id, and never run a copy of its directory")]
    DuplicateNodeId { node: NodeId },
    /// Another node runs an incompatible version of this library.
    #[error("node {node} does not support {feature}; run compatible versions on all nodes")]
    UnsupportedProtocol { node: NodeId, feature: String },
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
    /// This node cannot tell yet which topics exist.
    #[error(
        "this node has not loaded the cluster's topics yet; retry, and check that the voters are reachable, and that \
         those of a new cluster were formatted"
    )]
    MetadataNotLoaded,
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
            Self::CorruptCoordinatorState { .. } => ErrorKind::Corruption,
            Self::LeadershipLost { .. } | Self::NotEnoughReplicasAfterAppend { .. } => ErrorKind::OutcomeUnknown,
            Self::OffsetPinned { .. }
            | Self::UnstableOffsetCommit { .. }
            | Self::CoordinatorLoading { .. }
            | Self::ConcurrentTransactions
            | Self::LeaderNotAvailable { .. }
            | Self::NotEnoughReplicas { .. }
            | Self::ReplicaUnderRepair { .. }
            | Self::OffsetNotAvailable { .. }
            | Self::QuorumStopped { .. }
            | Self::QuorumUnavailable
            | Self::RequestTimedOut { .. }
            | Self::FencedLeaderEpoch { .. }
            | Self::UnknownLeaderEpoch { .. }
            | Self::UnknownTopicId { .. }
            | Self::NotCoordinator { .. }
            | Self::NotController { .. }
            | Self::NodeUnavailable { .. }
            | Self::MetadataNotLoaded
            | Self::NothingAssigned
            | Self::StaleNodeEpoch { .. }
            | Self::StalePartitionEpoch { .. }
            | Self::IneligibleReplica { .. }
            | Self::InvalidFetchSession => ErrorKind::Retriable,
            Self::UnsupportedVersion { .. }
            | Self::LegacyFormat { .. }
            | Self::CodecDisabled { .. }
            | Self::InconsistentClusterId { .. }
            | Self::InconsistentTopicId { .. }
            | Self::DuplicateTopicId { .. }
            | Self::BelowHighWatermark { .. }
            | Self::AboveHighWatermark { .. }
            | Self::NullKey { .. }
            | Self::InvalidTimestamp { .. }
            | Self::UnknownSetting { .. }
            | Self::TopicNameCollision { .. }
            | Self::CleanupPolicyMismatch { .. }
            | Self::ManagedPartition { .. }
            | Self::InvalidLeaderEpoch { .. }
            | Self::NotAssigned { .. }
            | Self::InputNotCommitted { .. }
            | Self::UnknownProducerId { .. }
            | Self::AppenderFailed { .. }
            | Self::FlushOfOtherHandle { .. }
            | Self::InvalidPattern { .. }
            | Self::UnknownInstanceId { .. }
            | Self::GroupMaxSizeReached { .. }
            | Self::InconsistentGroupProtocol { .. }
            | Self::GroupSubscribedToTopic { .. }
            | Self::NoCommittedOffset { .. }
            | Self::OffsetMetadataTooLarge { .. }
            | Self::IllegalGeneration { .. }
            | Self::RebalanceInProgress { .. }
            | Self::InvalidSessionTimeout { .. }
            | Self::CoordinatorFenced { .. }
            | Self::ProducerIdsExhausted
            | Self::InvalidVoterChange { .. }
            | Self::InvalidReassignment { .. }
            | Self::InvalidReplicationFactor { .. }
            | Self::DuplicateNodeId { .. }
            | Self::UnsupportedProtocol { .. }
            | Self::ReplicationViolation { .. }
            | Self::InvalidRequest { .. }
            | Self::RequestTooLarge { .. } => ErrorKind::NonRetriable,
        }
    }
}

fn describe_topic_id(id: Option<TopicId>) -> String {
    match id {
        Some(id) => format!("topic id {id}"),
        None => "no topic id".to_owned(),
    }
}
