//! Structs that several messages share. Tags from 10000 up are additions to Kafka's protocol.

use crate::error::Error;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, TopicId};

structs! {
    struct TopicErrors {
        name: String,
        partitions: Vec<PartitionError>,
    }

    struct PartitionError {
        partition_index: u32,
        error: Option<Error>,
    }

    struct RequestedPartitions {
        name: String,
        partition_indexes: Vec<u32>,
    }

    struct PartitionsOfTopic {
        topic: String,
        partitions: Vec<u32>,
    }

    struct OffsetCommitRequestTopic {
        name: String,
        partitions: Vec<OffsetCommitRequestPartition>,
        topic_id: Option<TopicId> [tag 10000],
    }

    struct OffsetCommitRequestPartition {
        partition_index: u32,
        /// Negative to leave the partition without an offset.
        committed_offset: i64,
        committed_leader_epoch: Option<LeaderEpoch> [versions 6..=i16::MAX],
        committed_metadata: Option<String>,
        /// The latest reset of the partition that the sender knows. The commit fails if there was a later one.
        known_reset: Option<u64> [tag 10000],
    }
}
