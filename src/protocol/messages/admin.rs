//! The messages with which Kafka clients administer topics.

use std::time::Duration;

use super::common::PartitionsOfTopic;
use crate::error::Error;
use crate::protocol::structs;
use crate::types::{NodeId, TopicId};

structs! {
    struct CreateTopicsRequest {
        topics: Vec<CreatableTopic>,
        timeout: Duration,
        validate_only: bool,
    }

    struct CreatableTopic {
        name: String,
        num_partitions: Option<u32>,
        replication_factor: i16,
        assignments: Vec<CreatableReplicaAssignment>,
        configs: Vec<ConfigEntry>,
    }

    struct CreatableReplicaAssignment {
        partition_index: u32,
        broker_ids: Vec<NodeId>,
    }

    struct ConfigEntry {
        name: String,
        value: Option<String>,
    }

    struct CreateTopicsResponse {
        throttle_time: Duration,
        topics: Vec<CreatableTopicResult>,
    }

    struct CreatableTopicResult {
        name: String,
        topic_id: Option<TopicId> [versions 7..=7],
        error: Option<Error>,
        error_message: Option<String>,
        num_partitions: Option<u32> [versions 5..=7],
        replication_factor: i16 [versions 5..=7] = -1,
        configs: Option<Vec<CreatableTopicConfigs>> [versions 5..=7],
    }

    struct CreatableTopicConfigs {
        name: String,
        value: Option<String>,
        read_only: bool,
        config_source: i8 = -1,
        is_sensitive: bool,
    }

    struct DeleteTopicsRequest {
        topics: Vec<DeleteTopicState> [versions 6..=6],
        topic_names: Vec<String> [versions 0..=5],
        timeout: Duration,
    }

    struct DeleteTopicState {
        name: Option<String>,
        topic_id: Option<TopicId>,
    }

    struct DeleteTopicsResponse {
        throttle_time: Duration,
        responses: Vec<DeletableTopicResult>,
    }

    struct DeletableTopicResult {
        name: Option<String>,
        topic_id: Option<TopicId> [versions 6..=6],
        error: Option<Error>,
        error_message: Option<String> [versions 5..=6],
    }

    struct CreatePartitionsRequest {
        topics: Vec<CreatePartitionsTopic>,
        timeout: Duration,
        validate_only: bool,
    }

    struct CreatePartitionsTopic {
        name: String,
        count: u32,
        assignments: Option<Vec<CreatePartitionsAssignment>>,
    }

    struct CreatePartitionsAssignment {
        broker_ids: Vec<NodeId>,
    }

    struct CreatePartitionsResponse {
        throttle_time: Duration,
        results: Vec<CreatePartitionsTopicResult>,
    }

    struct CreatePartitionsTopicResult {
        name: String,
        error: Option<Error>,
        error_message: Option<String>,
    }

    struct AlterConfigsRequest {
        resources: Vec<AlterConfigsResource>,
        validate_only: bool,
    }

    struct AlterConfigsResource {
        /// 2 for a topic.
        resource_type: i8,
        resource_name: String,
        configs: Vec<ConfigEntry>,
    }

    struct AlterConfigsResponse {
        throttle_time: Duration,
        responses: Vec<AlterConfigsResourceResponse>,
    }

    struct AlterConfigsResourceResponse {
        error: Option<Error>,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
    }

    struct ElectLeadersRequest {
        /// 0 for a preferred election, 1 for an unclean one.
        election_type: i8 [versions 1..=2],
        /// `None` for all partitions.
        topic_partitions: Option<Vec<PartitionsOfTopic>>,
        timeout: Duration,
    }

    struct ElectLeadersResponse {
        throttle_time: Duration,
        error: Option<Error> [versions 1..=2],
        replica_election_results: Vec<ReplicaElectionResult>,
    }

    struct ReplicaElectionResult {
        topic: String,
        partition_result: Vec<PartitionElectionResult>,
    }

    struct PartitionElectionResult {
        partition_id: u32,
        error: Option<Error>,
        error_message: Option<String>,
    }
}
