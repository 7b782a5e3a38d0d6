//! Messages that append and delete records. Tags from 10000 up are additions to Kafka's protocol.

use std::time::Duration;

use bytes::Bytes;

use crate::error::Error;
use crate::protocol::structs;
use crate::types::{Acks, LeaderEpoch, Offset, Timestamp, TopicId};

/// Returns Kafka's number for `acks`.
pub(crate) const fn encode_acks(acks: Acks) -> i16 {
    match acks {
        Acks::All => -1,
        Acks::None => 0,
        Acks::Leader => 1,
    }
}

pub(crate) fn decode_acks(number: i16) -> Option<Acks> {
    [Acks::All, Acks::None, Acks::Leader].into_iter().find(|acks| encode_acks(*acks) == number)
}

structs! {
    struct ProduceRequest {
        transactional_id: Option<String> [versions 3..=13],
        /// See [`encode_acks`]. This is not an `Acks`, because an invalid value has an error code of its own.
        acks: i16 = -1,
        timeout: Duration,
        topic_data: Vec<TopicProduceData>,
    }

    struct TopicProduceData {
        name: String [versions 0..=12],
        topic_id: TopicId [versions 13..=13],
        partition_data: Vec<PartitionProduceData>,
    }

    struct PartitionProduceData {
        index: u32,
        records: Bytes,
        current_leader_epoch: Option<LeaderEpoch> [tag 10000],
        /// Whether the batch was sent before the producer's previous batch was acknowledged.
        is_pipelined: bool [tag 10001],
        /// Set only in a [`ConditionalProduceRequest`].
        condition: Option<ProduceCondition> [tag 10002],
        /// Set if an earlier attempt may have written the batch: an upper bound on the milliseconds since then.
        retry_age_ms: Option<i64> [tag 10003],
        /// Whether the next two fields apply. They have the range of the timestamps that the application has chosen,
        /// and the leader checks no others. Only nodes are believed, and not Kafka clients.
        lists_given_timestamps: bool [tag 10004],
        min_given_timestamp: Option<Timestamp> [tag 10005],
        max_given_timestamp: Option<Timestamp> [tag 10006],
    }

    /// What the partition must end with for an appender's batch to be written. This encodes an `AppendCondition`.
    struct ProduceCondition {
        /// 0 for a new appender's first batch, which requires nothing. 1 if the log must end at `offset`, and 2 if its
        /// last batch must also be from the same producer.
        kind: i8,
        offset: Option<Offset>,
        last_epoch: Option<LeaderEpoch>,
    }

    /// An appender's batches, each with a [`ProduceCondition`]. The request has its own API key, so that a node without
    /// support for conditions rejects it. In a `ProduceRequest`, that node would skip the conditions as unknown tags,
    /// and write the batches unchecked.
    struct ConditionalProduceRequest {
        produce: ProduceRequest,
    }

    struct ConditionalProduceResponse {
        produce: ProduceResponse,
    }

    /// Like Kafka's `DeleteRecords`, but for one partition, whose topic id and leader epoch are checked.
    struct AdvanceLogStartRequest {
        topic_id: TopicId,
        partition: u32,
        current_leader_epoch: Option<LeaderEpoch>,
        offset: Offset,
    }

    struct AdvanceLogStartResponse {
        log_start_offset: Offset,
    }

    struct ProduceResponse {
        responses: Vec<TopicProduceResponse>,
        throttle_time: Duration [versions 1..=13],
        /// Set if the batches that have timed out are still pending, and a [`ProduceResultsRequest`] can wait for them.
        continuation: Option<u64> [tag 10000],
    }

    /// Waits for the batches that were still pending in a [`ProduceResponse`] with this `continuation`.
    struct ProduceResultsRequest {
        continuation: u64,
    }

    /// The latest results of the original request, which replace those in the previous response.
    struct ProduceResultsResponse {
        produce: ProduceResponse,
    }

    struct TopicProduceResponse {
        name: String [versions 0..=12],
        topic_id: TopicId [versions 13..=13],
        partition_responses: Vec<PartitionProduceResponse>,
    }

    struct PartitionProduceResponse {
        index: u32,
        error: Option<Error>,
        base_offset: Option<Offset>,
        log_append_time: Option<Timestamp> [versions 2..=13],
        log_start_offset: Option<Offset> [versions 5..=13],
        record_errors: Vec<BatchIndexAndErrorMessage> [versions 8..=13],
        error_message: Option<String> [versions 8..=13],
    }

    struct BatchIndexAndErrorMessage {
        batch_index: u32,
        batch_index_error_message: Option<String>,
    }
}
