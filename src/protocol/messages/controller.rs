//! Messages that nodes send to the controller. Tags from 10000 up are additions to Kafka's protocol.
//!
//! A *metadata image* is the state that results from applying the events of the metadata log, and its *version* is the
//! number of events applied.

use std::time::Duration;

use bytes::Bytes;

use super::fetch::{LeaderIdAndEpoch, SnapshotId};
use super::quorum::QuorumState;
use crate::error::Error;
use crate::ids::{DirectoryId, IncarnationId, MetadataLogId, NodeEpoch};
use crate::protocol::structs;
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerId, Timestamp, TopicId};

structs! {
    struct BrokerRegistrationRequest {
        broker_id: NodeId,
        cluster_id: String,
        incarnation_id: IncarnationId,
        listeners: Vec<Listener>,
        features: Vec<Feature>,
        rack: Option<String>,
        is_migrating_zk_broker: bool,
        log_dirs: Vec<DirectoryId>,
        /// The node epoch of the previous run, if it stopped cleanly (KIP-966).
        previous_broker_epoch: Option<NodeEpoch>,
        session_timeout: Duration [tag 10000],
        /// Whether the node acts only as a client, and is therefore never assigned replicas.
        client_only: bool [tag 10001],
        /// Whether the node may have lost unsynced writes, for example in a power failure.
        may_have_lost_data: bool [tag 10002],
        /// The version of the last metadata image that the node's directory reflects.
        metadata_version: u64 [tag 10003],
        /// The id of the metadata log that the node has followed so far, if any.
        log_id: Option<MetadataLogId> [tag 10030],
        /// The address that the node's transport advertises.
        peer_address: Option<String> [tag 10031],
    }

    struct Listener {
        name: String,
        host: String,
        port: u16,
        security_protocol: i16,
    }

    struct Feature {
        name: String,
        min_supported_version: i16,
        max_supported_version: i16,
    }

    struct BrokerRegistrationResponse {
        throttle_time: Duration,
        error: Option<Error>,
        broker_epoch: Option<NodeEpoch>,
    }

    struct BrokerHeartbeatRequest {
        broker_id: NodeId,
        broker_epoch: NodeEpoch,
        /// The version of the metadata image that the node has applied. Unlike in Kafka, this is not a log offset.
        current_metadata_offset: Option<u64>,
        want_fence: bool,
        want_shut_down: bool,
        /// The version of the metadata image that the node has stored in its directory.
        stored_version: u64 [tag 10000],
        /// The nodes that refuse the sender's connections.
        refusing_nodes: Vec<NodeId> [tag 10001],
        /// The recent speed of the sender's disk, as a `DiskSpeed`: 0 is unknown, 1 responsive, 2 stalling and 3 slow.
        disk_speed: i8 [tag 10002],
        /// The sender's wall-clock time.
        time: Option<Timestamp> [tag 10003],
    }

    struct BrokerHeartbeatResponse {
        throttle_time: Duration,
        error: Option<Error>,
        is_caught_up: bool,
        is_fenced: bool = true,
        should_shut_down: bool,
        /// The controller's answer to `disk_speed`, as a `DiskVerdict`: 0 is normal, 1 asks for test writes, and 2
        /// declares the node's disk slow.
        disk_verdict: i8 [tag 10000],
        /// The node whose disk the controller has declared slow, if any.
        slow_node: Option<NodeId> [tag 10001],
        /// The range in which the true wall-clock time lies, which the controller derives from the nodes' clocks.
        earliest_time: Option<Timestamp> [tag 10002],
        latest_time: Option<Timestamp> [tag 10003],
    }

    struct AlterPartitionRequest {
        broker_id: NodeId,
        broker_epoch: NodeEpoch,
        topics: Vec<AlterPartitionTopic>,
    }

    struct AlterPartitionTopic {
        topic_id: TopicId,
        partitions: Vec<AlterPartitionData>,
    }

    struct AlterPartitionData {
        partition_index: u32,
        leader_epoch: LeaderEpoch,
        new_isr_with_epochs: Vec<BrokerState>,
        leader_recovery_state: i8,
        partition_epoch: u32,
    }

    struct BrokerState {
        broker_id: NodeId,
        broker_epoch: Option<NodeEpoch>,
    }

    struct AlterPartitionResponse {
        throttle_time: Duration,
        error: Option<Error>,
        topics: Vec<AlterPartitionTopicResult>,
    }

    struct AlterPartitionTopicResult {
        topic_id: TopicId,
        partitions: Vec<AlterPartitionResult>,
    }

    struct AlterPartitionResult {
        partition_index: u32,
        error: Option<Error>,
        leader_id: Option<NodeId>,
        leader_epoch: LeaderEpoch,
        isr: Vec<NodeId>,
        leader_recovery_state: i8,
        partition_epoch: u32,
    }

    struct AllocateProducerIdsRequest {
        broker_id: NodeId,
        broker_epoch: NodeEpoch,
    }

    struct AllocateProducerIdsResponse {
        throttle_time: Duration,
        error: Option<Error>,
        producer_id_start: ProducerId,
        producer_id_len: u32,
    }

    /// Reports replicas of the sender that have failed or may have lost data. Kafka has no equivalent.
    struct ReportReplicasRequest {
        broker_epoch: NodeEpoch,
        replicas: Vec<ReportedReplica>,
    }

    /// The fields after `partition` encode one `ReplicaCondition`, so at most one of them is set. If none is, the
    /// condition is `Incomplete`: the replica is usable, but may lack records at the end of its log.
    struct ReportedReplica {
        topic_id: TopicId,
        partition: u32,
        /// The replica is unusable.
        is_offline: bool,
        /// The replica is repairing a range of its log.
        is_corrupt: bool [tag 10001],
        /// The replica cannot store more records.
        is_unwritable: bool [tag 10020],
        /// Reports no failure. The replica is the leader, and confirms that the partition no longer needs the replicas
        /// whose removal is pending in this partition epoch: former members of the ISR, or the old replicas of a
        /// reassignment.
        confirmed_epoch: Option<u32> [tag 10021],
        /// The replica is usable again and has lost nothing. It was offline for a reason such as a lack of file
        /// descriptors or memory.
        is_intact: bool [tag 10022],
    }

    struct ReportReplicasResponse {
        /// Metadata images with at least this version reflect the reports.
        metadata_version: u64,
    }

    /// Fetches committed entries of the metadata log. Kafka uses its `Fetch` request for this.
    struct FetchMetadataRequest {
        /// The index of the first entry to return, or `None` to return no entries.
        start: Option<Offset>,
        max_wait: Duration,
        /// The version of the newest metadata image that the sender has seen.
        known_version: u64 [tag 0],
        /// The incarnation id of the controller that was elected last in that image. If the receiver's metadata names a
        /// different one at that version, the receiver's metadata log was rolled back, for example to a backup.
        known_incarnation_id: IncarnationId [tag 1],
    }

    struct FetchMetadataResponse {
        log_id: MetadataLogId,
        /// The version of the latest committed image.
        metadata_version: u64,
        entries: Vec<MetadataEntry>,
        /// Set if the entry at the requested `start` has been replaced by a snapshot, which the node must fetch
        /// instead.
        snapshot_id: Option<SnapshotId> [tag 0],
        /// Whether the controller's metadata log lacks events that the requesting node has already seen.
        is_rolled_back: bool [tag 1],
        quorum: Option<QuorumState> [tag 2],
    }

    struct MetadataEntry {
        epoch: LeaderEpoch,
        payload: Bytes,
    }

    struct FetchSnapshotRequest {
        replica_id: Option<NodeId>,
        max_bytes: u32 = 0x7fff_ffff,
        topics: Vec<FetchSnapshotTopic>,
    }

    struct FetchSnapshotTopic {
        name: String,
        partitions: Vec<FetchSnapshotPartition>,
    }

    struct FetchSnapshotPartition {
        partition: u32,
        current_leader_epoch: Option<LeaderEpoch>,
        snapshot_id: SnapshotId,
        position: usize,
    }

    struct FetchSnapshotResponse {
        throttle_time: Duration,
        error: Option<Error>,
        topics: Vec<FetchSnapshotTopicResult>,
    }

    struct FetchSnapshotTopicResult {
        name: String,
        partitions: Vec<FetchSnapshotPartitionResult>,
    }

    struct FetchSnapshotPartitionResult {
        index: u32,
        error: Option<Error>,
        snapshot_id: SnapshotId,
        size: usize,
        position: usize,
        unaligned_records: Bytes,
        current_leader: Option<LeaderIdAndEpoch> [tag 0],
    }
}
