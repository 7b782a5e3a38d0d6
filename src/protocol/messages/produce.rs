//! Messages that append records. Tags from 10000 up are additions to Kafka's protocol.

use std::time::Duration;

use bytes::Bytes;

use crate::error::Error;
use crate::protocol::structs;
use crate::types::{Acks, LeaderEpoch, Offset, Timestamp, TopicId};

structs! {
    struct ProduceRequest {
        transactional_id: Option<String>,
        acks: Acks,
        timeout: Duration,
        topic_data: Vec<TopicProduceData>,
    }

    struct TopicProduceData {
        topic_id: TopicId,
        partition_data: Vec<PartitionProduceData>,
    }

    struct PartitionProduceData {
        index: u32,
        records: Bytes,
        current_leader_epoch: Option<LeaderEpoch> [tag 10000],
        /// Whether the batch was sent before the producer's previous batch was acknowledged.
        is_pipelined: bool [tag 10001],
    }

    struct ProduceResponse {
        responses: Vec<TopicProduceResponse>,
        throttle_time: Duration,
    }

    struct TopicProduceResponse {
        topic_id: TopicId,
        partition_responses: Vec<PartitionProduceResponse>,
    }

    struct PartitionProduceResponse {
        index: u32,
        error: Option<Error>,
        base_offset: Option<Offset>,
        log_append_time: Option<Timestamp>,
        log_start_offset: Option<Offset>,
        record_errors: Vec<BatchIndexAndErrorMessage>,
        error_message: Option<String>,
    }

    struct BatchIndexAndErrorMessage {
        batch_index: u32,
        batch_index_error_message: Option<String>,
    }
}
