//! The request for partition statistics, which supplies topic descriptions and consumer lag. Kafka has no equivalent.

use crate::error::Error;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, Offset, Timestamp, TopicId};

structs! {
    struct PartitionStatsRequest {
        partitions: Vec<PartitionStatsQuery>,
    }

    struct PartitionStatsQuery {
        topic_id: TopicId,
        partition: u32,
        current_leader_epoch: Option<LeaderEpoch>,
        /// Requests the location of this offset instead of the partition's totals.
        committed_offset: Option<Offset>,
        committed_leader_epoch: Option<LeaderEpoch>,
        /// An offset whose `next_timestamp` the client already knows.
        cached_offset: Option<Offset>,
    }

    struct PartitionStatsResponse {
        /// One result per query, in the order of the request.
        partitions: Vec<PartitionStatsData>,
    }

    struct PartitionStatsData {
        error: Option<Error>,
        leader_epoch: Option<LeaderEpoch>,
        segments: usize,
        bytes: u64,
        pending_delete_bytes: u64,
        oldest_pending_delete_ms: Option<u64>,
        log_start_offset: Offset,
        log_end_offset: Offset,
        high_watermark: Offset,
        synced_offset: Offset,
        appended_records: u64,
        appended_bytes: u64,
        compaction_error: Option<Error>,
        losses: Vec<LossData>,
        location: LocationData,
        copied_offset: Option<Offset> [tag 0],
    }

    /// Unread records that retention deleted despite a group's hold.
    struct LossData {
        group: String,
        start_offset: Offset,
        end_offset: Offset,
        bytes: u64,
        age_ms: u64,
    }

    /// The location of a committed offset in the log, from which consumer lag is computed.
    struct LocationData {
        log_start_offset: Offset,
        last_stable_offset: Offset,
        high_watermark: Offset,
        log_end_offset: Offset,
        truncated_at: Option<Offset>,
        lag_bytes: u64,
        bytes_after_segment: u64,
        segment_bytes: u64,
        segment_max_timestamp: Option<Timestamp>,
        next_timestamp: Option<Timestamp>,
    }
}
