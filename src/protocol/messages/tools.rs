//! The requests with which Kafka's tools manage replicas, the quorum and transactions. Nodes do not send them.

use std::time::Duration;

use super::common::{PartitionError, PartitionsOfTopic, RequestedPartitions};
use crate::error::Error;
use crate::ids::DirectoryId;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, Timestamp};

// Replicas
structs! {
    struct ListPartitionReassignmentsRequest {
        timeout: Duration,
        topics: Option<Vec<RequestedPartitions>>,
    }

    struct ListPartitionReassignmentsResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
        topics: Vec<OngoingTopicReassignment>,
    }

    struct OngoingTopicReassignment {
        name: String,
        partitions: Vec<OngoingPartitionReassignment>,
    }

    struct OngoingPartitionReassignment {
        partition_index: u32,
        replicas: Vec<NodeId>,
        adding_replicas: Vec<NodeId>,
        removing_replicas: Vec<NodeId>,
    }

    struct DescribeLogDirsRequest {
        topics: Option<Vec<PartitionsOfTopic>>,
    }

    struct DescribeLogDirsResponse {
        throttle_time: Duration,
        error: Option<Error> [versions 3..=4],
        results: Vec<DescribeLogDirsResult>,
    }

    struct DescribeLogDirsResult {
        error: Option<Error>,
        log_dir: String,
        topics: Vec<DescribeLogDirsTopic>,
        total_bytes: i64 [versions 4..=4] = -1,
        usable_bytes: i64 [versions 4..=4] = -1,
    }

    struct DescribeLogDirsTopic {
        name: String,
        partitions: Vec<DescribeLogDirsPartition>,
    }

    struct DescribeLogDirsPartition {
        partition_index: u32,
        partition_size: i64,
        offset_lag: i64,
        is_future_key: bool,
    }

    struct AlterReplicaLogDirsRequest {
        dirs: Vec<AlterReplicaLogDir>,
    }

    struct AlterReplicaLogDir {
        path: String,
        topics: Vec<AlterReplicaLogDirTopic>,
    }

    struct AlterReplicaLogDirTopic {
        name: String,
        partitions: Vec<u32>,
    }

    struct AlterReplicaLogDirsResponse {
        throttle_time: Duration,
        results: Vec<AlterReplicaLogDirTopicResult>,
    }

    struct AlterReplicaLogDirTopicResult {
        topic_name: String,
        partitions: Vec<PartitionError>,
    }
}

// The quorum
structs! {
    struct DescribeQuorumRequest {
        topics: Vec<DescribeQuorumTopic>,
    }

    struct DescribeQuorumTopic {
        topic_name: String,
        partitions: Vec<DescribeQuorumPartition>,
    }

    struct DescribeQuorumPartition {
        partition_index: u32,
    }

    struct DescribeQuorumResponse {
        error: Option<Error>,
        error_message: Option<String> [versions 2..=2],
        topics: Vec<DescribedQuorumTopic>,
        nodes: Vec<QuorumNode> [versions 2..=2],
    }

    struct DescribedQuorumTopic {
        topic_name: String,
        partitions: Vec<DescribedQuorum>,
    }

    struct DescribedQuorum {
        partition_index: u32,
        error: Option<Error>,
        error_message: Option<String> [versions 2..=2],
        leader_id: Option<NodeId>,
        leader_epoch: LeaderEpoch,
        high_watermark: Offset,
        current_voters: Vec<DescribedQuorumReplica>,
        observers: Vec<DescribedQuorumReplica>,
    }

    struct DescribedQuorumReplica {
        replica_id: NodeId,
        replica_directory_id: DirectoryId [versions 2..=2],
        log_end_offset: Option<Offset>,
        last_fetch_timestamp: Option<Timestamp> [versions 1..=2],
        last_caught_up_timestamp: Option<Timestamp> [versions 1..=2],
    }

    struct QuorumNode {
        node_id: NodeId,
        listeners: Vec<QuorumListener>,
    }

    struct QuorumListener {
        name: String,
        host: String,
        port: u16,
    }

    struct AddRaftVoterRequest {
        cluster_id: Option<String>,
        timeout: Duration,
        voter_id: NodeId,
        voter_directory_id: DirectoryId,
        listeners: Vec<QuorumListener>,
    }

    struct AddRaftVoterResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
    }

    struct RemoveRaftVoterRequest {
        cluster_id: Option<String>,
        voter_id: NodeId,
        voter_directory_id: DirectoryId,
    }

    struct RemoveRaftVoterResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
    }
}

// Transactions
structs! {
    struct DescribeProducersRequest {
        topics: Vec<RequestedPartitions>,
    }

    struct DescribeProducersResponse {
        throttle_time: Duration,
        topics: Vec<DescribeProducersTopic>,
    }

    struct DescribeProducersTopic {
        name: String,
        partitions: Vec<DescribeProducersPartition>,
    }

    struct DescribeProducersPartition {
        partition_index: u32,
        error: Option<Error>,
        error_message: Option<String>,
        active_producers: Vec<ActiveProducer>,
    }

    struct ActiveProducer {
        producer_id: ProducerId,
        producer_epoch: i32,
        last_sequence: Option<i32>,
        last_timestamp: Option<Timestamp>,
        coordinator_epoch: Option<i32>,
        current_txn_start_offset: Option<Offset>,
    }

    struct DescribeTransactionsRequest {
        transactional_ids: Vec<String>,
    }

    struct DescribeTransactionsResponse {
        throttle_time: Duration,
        transaction_states: Vec<DescribedTransaction>,
    }

    struct DescribedTransaction {
        error: Option<Error>,
        transactional_id: String,
        transaction_state: String,
        transaction_timeout: u32,
        transaction_start_time: Option<Timestamp>,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        topics: Vec<PartitionsOfTopic>,
    }

    struct ListTransactionsRequest {
        state_filters: Vec<String>,
        producer_id_filters: Vec<i64>,
        duration_filter: i64 [versions 1..=2] = -1,
        transactional_id_pattern: Option<String> [versions 2..=2],
    }

    struct ListTransactionsResponse {
        throttle_time: Duration,
        error: Option<Error>,
        unknown_state_filters: Vec<String>,
        transaction_states: Vec<ListedTransaction>,
    }

    struct ListedTransaction {
        transactional_id: String,
        producer_id: ProducerId,
        transaction_state: String,
    }
}
