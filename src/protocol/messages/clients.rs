//! Messages that only Kafka clients send.
//!
//! In `structs!`, `[versions a..=b]` limits a field to those message versions, `[tag n]` makes it a tagged field, and
//! `= value` sets its default.

use std::time::Duration;

use bytes::Bytes;

use super::admin::AlterConfigsResourceResponse;
use crate::error::Error;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, TopicId};

structs! {
    struct ApiVersionsRequest {
        client_software_name: String [versions 3..=4],
        client_software_version: String [versions 3..=4],
    }

    struct ApiVersionsResponse {
        error: Option<Error>,
        api_keys: Vec<ApiVersion>,
        throttle_time: Duration [versions 1..=4],
        supported_features: Vec<SupportedFeatureKey> [tag 0],
        finalized_features_epoch: i64 [tag 1] = -1,
        finalized_features: Vec<FinalizedFeatureKey> [tag 2],
    }

    struct ApiVersion {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }

    struct SupportedFeatureKey {
        name: String,
        min_version: i16,
        max_version: i16,
    }

    struct FinalizedFeatureKey {
        name: String,
        max_version_level: i16,
        min_version_level: i16,
    }

    struct SaslHandshakeRequest {
        mechanism: String,
    }

    struct SaslHandshakeResponse {
        error: Option<Error>,
        mechanisms: Vec<String>,
    }

    struct SaslAuthenticateRequest {
        auth_bytes: Bytes,
    }

    struct SaslAuthenticateResponse {
        error: Option<Error>,
        error_message: Option<String>,
        auth_bytes: Bytes,
        /// In milliseconds, or 0 if the session does not expire.
        session_lifetime: i64 [versions 1..=2],
    }

    struct MetadataRequest {
        /// `None` for all topics. Version 0 uses an empty list instead.
        topics: Option<Vec<MetadataRequestTopic>>,
        allow_auto_topic_creation: bool [versions 4..=13] = true,
        include_cluster_authorized_operations: bool [versions 8..=10],
        include_topic_authorized_operations: bool [versions 8..=13],
    }

    struct MetadataRequestTopic {
        topic_id: Option<TopicId> [versions 10..=13],
        name: Option<String>,
    }

    struct MetadataResponse {
        throttle_time: Duration [versions 3..=13],
        brokers: Vec<MetadataResponseBroker>,
        cluster_id: Option<String> [versions 2..=13],
        controller_id: Option<NodeId> [versions 1..=13],
        topics: Vec<MetadataResponseTopic>,
        cluster_authorized_operations: i32 [versions 8..=10] = i32::MIN,
        error: Option<Error> [versions 13..=13],
    }

    struct MetadataResponseBroker {
        node_id: NodeId,
        host: String,
        port: i32,
        rack: Option<String> [versions 1..=13],
    }

    struct MetadataResponseTopic {
        error: Option<Error>,
        name: Option<String>,
        topic_id: Option<TopicId> [versions 10..=13],
        is_internal: bool [versions 1..=13],
        partitions: Vec<MetadataResponsePartition>,
        topic_authorized_operations: i32 [versions 8..=13] = i32::MIN,
    }

    struct MetadataResponsePartition {
        error: Option<Error>,
        partition_index: u32,
        leader_id: Option<NodeId>,
        leader_epoch: Option<LeaderEpoch> [versions 7..=13],
        replica_nodes: Vec<NodeId>,
        isr_nodes: Vec<NodeId>,
        offline_replicas: Vec<NodeId> [versions 5..=13],
    }

    struct DescribeClusterRequest {
        include_cluster_authorized_operations: bool,
        /// 1 for brokers, 2 for controllers.
        endpoint_type: i8 [versions 1..=2] = 1,
        include_fenced_brokers: bool [versions 2..=2],
    }

    struct DescribeClusterResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
        endpoint_type: i8 [versions 1..=2] = 1,
        cluster_id: String,
        controller_id: Option<NodeId>,
        brokers: Vec<DescribeClusterBroker>,
        cluster_authorized_operations: i32 = i32::MIN,
    }

    struct DescribeClusterBroker {
        broker_id: NodeId,
        host: String,
        port: i32,
        rack: Option<String>,
        is_fenced: bool [versions 2..=2],
    }

    struct FindCoordinatorRequest {
        key: String [versions 0..=3],
        /// 0 for a group, 1 for a transactional id.
        key_type: i8 [versions 1..=6],
        coordinator_keys: Vec<String> [versions 4..=6],
    }

    struct FindCoordinatorResponse {
        throttle_time: Duration [versions 1..=6],
        error: Option<Error> [versions 0..=3],
        error_message: Option<String> [versions 1..=3],
        node_id: Option<NodeId> [versions 0..=3],
        host: String [versions 0..=3],
        port: i32 [versions 0..=3],
        coordinators: Vec<FoundCoordinator> [versions 4..=6],
    }

    struct FoundCoordinator {
        key: String,
        node_id: Option<NodeId>,
        host: String,
        port: i32 = -1,
        error: Option<Error>,
        error_message: Option<String>,
    }

    struct OffsetForLeaderEpochRequest {
        replica_id: i32 [versions 3..=4] = -2,
        topics: Vec<OffsetForLeaderTopic>,
    }

    struct OffsetForLeaderTopic {
        topic: String,
        partitions: Vec<OffsetForLeaderPartition>,
    }

    struct OffsetForLeaderPartition {
        partition: u32,
        current_leader_epoch: Option<LeaderEpoch>,
        leader_epoch: Option<LeaderEpoch>,
    }

    struct OffsetForLeaderEpochResponse {
        throttle_time: Duration,
        topics: Vec<OffsetForLeaderTopicResult>,
    }

    struct OffsetForLeaderTopicResult {
        topic: String,
        partitions: Vec<OffsetForLeaderPartitionResult>,
    }

    struct OffsetForLeaderPartitionResult {
        error: Option<Error>,
        partition: u32,
        leader_epoch: Option<LeaderEpoch>,
        end_offset: Option<Offset>,
    }

    struct AddOffsetsToTxnRequest {
        transactional_id: String,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        group_id: String,
    }

    struct AddOffsetsToTxnResponse {
        throttle_time: Duration,
        error: Option<Error>,
    }

    struct DeleteRecordsRequest {
        topics: Vec<DeleteRecordsTopic>,
        timeout: Duration,
    }

    struct DeleteRecordsTopic {
        name: String,
        partitions: Vec<DeleteRecordsPartition>,
    }

    struct DeleteRecordsPartition {
        partition_index: u32,
        /// −1 for the high watermark.
        offset: i64,
    }

    struct DeleteRecordsResponse {
        throttle_time: Duration,
        topics: Vec<DeleteRecordsTopicResult>,
    }

    struct DeleteRecordsTopicResult {
        name: String,
        partitions: Vec<DeleteRecordsPartitionResult>,
    }

    struct DeleteRecordsPartitionResult {
        partition_index: u32,
        low_watermark: Option<Offset>,
        error: Option<Error>,
    }

    struct DescribeConfigsRequest {
        resources: Vec<DescribeConfigsResource>,
        include_synonyms: bool,
        include_documentation: bool [versions 3..=4],
    }

    struct DescribeConfigsResource {
        resource_type: i8,
        resource_name: String,
        /// `None` for all keys.
        configuration_keys: Option<Vec<String>>,
    }

    struct DescribeConfigsResponse {
        throttle_time: Duration,
        results: Vec<DescribeConfigsResult>,
    }

    struct DescribeConfigsResult {
        error: Option<Error>,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        configs: Vec<DescribedConfig>,
    }

    struct DescribedConfig {
        name: String,
        value: Option<String>,
        read_only: bool,
        config_source: i8 = -1,
        is_sensitive: bool,
        synonyms: Vec<ConfigSynonym>,
        config_type: i8 [versions 3..=4],
        documentation: Option<String> [versions 3..=4],
    }

    struct ConfigSynonym {
        name: String,
        value: Option<String>,
        source: i8,
    }

    struct IncrementalAlterConfigsRequest {
        resources: Vec<IncrementalAlterConfigsResource>,
        validate_only: bool,
    }

    struct IncrementalAlterConfigsResource {
        resource_type: i8,
        resource_name: String,
        configs: Vec<AlterableConfig>,
    }

    struct AlterableConfig {
        name: String,
        /// 0 sets the value, 1 resets it, 2 adds to a list, and 3 removes from a list.
        config_operation: i8,
        value: Option<String>,
    }

    struct IncrementalAlterConfigsResponse {
        throttle_time: Duration,
        responses: Vec<AlterConfigsResourceResponse>,
    }
}
