//! The requests that move replicas and remove nodes.

use std::time::Duration;

use crate::error::Error;
use crate::protocol::structs;
use crate::types::NodeId;

structs! {
    /// Unlike in Kafka, all changes in the request succeed or fail together.
    struct AlterPartitionReassignmentsRequest {
        timeout: Duration,
        allow_replication_factor_change: bool [versions 1..=1] = true,
        topics: Vec<ReassignableTopic>,
    }

    struct ReassignableTopic {
        name: String,
        partitions: Vec<ReassignablePartition>,
    }

    struct ReassignablePartition {
        partition_index: u32,
        /// `None` cancels the reassignment.
        replicas: Option<Vec<NodeId>>,
    }

    struct AlterPartitionReassignmentsResponse {
        throttle_time: Duration,
        allow_replication_factor_change: bool [versions 1..=1] = true,
        error: Option<Error>,
        error_message: Option<String>,
        responses: Vec<ReassignableTopicResponse>,
    }

    struct ReassignableTopicResponse {
        name: String,
        partitions: Vec<ReassignablePartitionResponse>,
    }

    struct ReassignablePartitionResponse {
        partition_index: u32,
        error: Option<Error>,
        error_message: Option<String>,
    }

    struct UnregisterBrokerRequest {
        broker_id: NodeId,
    }

    struct UnregisterBrokerResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
    }
}
