//! Messages for producer ids and transactions. Tags from 10000 up are additions to Kafka's protocol.

use std::time::Duration;

use super::common::{OffsetCommitRequestPartition, OffsetCommitRequestTopic, PartitionError, TopicErrors};
use crate::error::Error;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, ProducerEpoch, ProducerId, TopicId};

structs! {
    struct InitProducerIdRequest {
        transactional_id: Option<String>,
        transaction_timeout: Duration,
        producer_id: Option<ProducerId> [versions 3..=5],
        producer_epoch: Option<ProducerEpoch> [versions 3..=5],
        /// The expected coordinator epoch. A mismatch fails the request, so that a request that was delayed across a
        /// failover cannot fence the producer after its retry has succeeded.
        coordinator_epoch: Option<LeaderEpoch> [tag 10000],
        /// The period of each transaction's lease. It is ignored if a Kafka client sends it.
        lease: Option<Duration> [tag 10001],
    }

    struct InitProducerIdResponse {
        throttle_time: Duration,
        error: Option<Error>,
        producer_id: Option<ProducerId>,
        producer_epoch: Option<ProducerEpoch>,
    }

    struct AddPartitionsToTxnRequest {
        transactions: Vec<AddPartitionsToTxnTransaction> [versions 4..=5],
        v3_and_below_transactional_id: String [versions 0..=3],
        v3_and_below_producer_id: ProducerId [versions 0..=3],
        v3_and_below_producer_epoch: ProducerEpoch [versions 0..=3],
        v3_and_below_topics: Vec<AddPartitionsToTxnTopic> [versions 0..=3],
    }

    struct AddPartitionsToTxnTransaction {
        transactional_id: String,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        verify_only: bool,
        topics: Vec<AddPartitionsToTxnTopic>,
    }

    struct AddPartitionsToTxnTopic {
        name: String,
        partitions: Vec<u32>,
        topic_id: Option<TopicId> [tag 10000],
    }

    struct AddPartitionsToTxnResponse {
        throttle_time: Duration,
        error: Option<Error> [versions 4..=5],
        results_by_transaction: Vec<AddPartitionsToTxnResult> [versions 4..=5],
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult> [versions 0..=3],
    }

    struct AddPartitionsToTxnResult {
        transactional_id: String,
        topic_results: Vec<AddPartitionsToTxnTopicResult>,
    }

    struct AddPartitionsToTxnTopicResult {
        name: String,
        results_by_partition: Vec<PartitionError>,
    }

    struct TxnOffsetCommitRequest {
        transactional_id: String,
        group_id: String,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        generation_id_or_member_epoch: Option<u32> [versions 3..=5],
        member_id: String [versions 3..=5],
        group_instance_id: Option<String> [versions 3..=5],
        topics: Vec<TxnOffsetCommitRequestTopic>,
        /// The expected leader epoch of the group's `__consumer_offsets` partition. A mismatch fails the request.
        coordinator_epoch: Option<LeaderEpoch> [tag 10000],
    }

    struct TxnOffsetCommitRequestTopic {
        name: String,
        partitions: Vec<TxnOffsetCommitRequestPartition>,
        topic_id: Option<TopicId> [tag 10000],
    }

    /// Differs from `OffsetCommitRequestPartition` only in the first version that has the leader epoch.
    struct TxnOffsetCommitRequestPartition {
        partition_index: u32,
        committed_offset: i64,
        committed_leader_epoch: Option<LeaderEpoch> [versions 2..=5],
        committed_metadata: Option<String>,
        known_reset: Option<u64> [tag 10000],
    }

    struct TxnOffsetCommitResponse {
        throttle_time: Duration,
        topics: Vec<TopicErrors>,
    }

    struct EndTxnRequest {
        transactional_id: String,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        committed: bool,
    }

    struct EndTxnResponse {
        throttle_time: Duration,
        error: Option<Error>,
        producer_id: Option<ProducerId> [versions 5..=5],
        producer_epoch: Option<ProducerEpoch> [versions 5..=5],
    }

    /// Changes the timeout of a producer's later transactions.
    struct SetTransactionTimeoutRequest {
        transactional_id: String,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        transaction_timeout: Duration,
    }

    struct SetTransactionTimeoutResponse {}

    /// Renews the lease of a producer's open transaction.
    struct RenewLeaseRequest {
        transactional_id: String,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
    }

    struct RenewLeaseResponse {}

    struct WriteTxnMarkersRequest {
        markers: Vec<WritableTxnMarker>,
    }

    struct WritableTxnMarker {
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        /// `true` to commit, `false` to abort.
        transaction_result: bool,
        topics: Vec<WritableTxnMarkerTopic>,
        coordinator_epoch: LeaderEpoch,
        /// Whether the marker has the same producer epoch as the records, as before KIP-890.
        keeps_epoch: bool [tag 10000],
    }

    struct WritableTxnMarkerTopic {
        name: String,
        partition_indexes: Vec<u32>,
        topic_id: Option<TopicId> [tag 10000],
    }

    struct WriteTxnMarkersResponse {
        markers: Vec<WritableTxnMarkerResult>,
    }

    struct WritableTxnMarkerResult {
        producer_id: ProducerId,
        topics: Vec<TopicErrors>,
    }
}

/// Implements `From` between two topic structs with the same fields, so that plain and transactional offset commits can
/// share code. The braces name each topic's partition struct.
macro_rules! convert_topic {
    ($from:ident { $from_partition:ident } => $to:ident { $to_partition:ident }) => {
        impl From<$from> for $to {
            fn from($from { name, partitions, topic_id }: $from) -> Self {
                let convert = |partition: $from_partition| $to_partition {
                    partition_index: partition.partition_index,
                    committed_offset: partition.committed_offset,
                    committed_leader_epoch: partition.committed_leader_epoch,
                    committed_metadata: partition.committed_metadata,
                    known_reset: partition.known_reset,
                };
                Self { name, partitions: partitions.into_iter().map(convert).collect(), topic_id }
            }
        }
    };
}

convert_topic! {
    OffsetCommitRequestTopic { OffsetCommitRequestPartition }
        => TxnOffsetCommitRequestTopic { TxnOffsetCommitRequestPartition }
}
convert_topic! {
    TxnOffsetCommitRequestTopic { TxnOffsetCommitRequestPartition }
        => OffsetCommitRequestTopic { OffsetCommitRequestPartition }
}
