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
        /// If set, requests the `LocationData` of this offset instead of the statistics of the whole partition.
        committed_offset: Option<Offset>,
        committed_leader_epoch: Option<LeaderEpoch>,
        /// An offset for which the client has cached `LocationData::next_timestamp`. The leader need not read that
        /// timestamp from its log again.
        cached_offset: Option<Offset>,
    }

    struct PartitionStatsResponse {
        /// One result per query, in the order of the request.
        partitions: Vec<PartitionStatsData>,
    }

    struct PartitionStatsData {
        error: Option<Error>,
        leader_epoch: Option<LeaderEpoch>,
        /// The number of segments.
        segments: usize,
        bytes: u64,
        /// The size of the deleted segments whose files remain because readers still use them.
        pending_delete_bytes: u64,
        /// The time since the oldest of those segments was deleted.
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
        /// During a reassignment, the offset up to which all target replicas have copied the log.
        copied_offset: Option<Offset> [tag 0],
        /// Set if the partition is tiered. The remaining fields apply only then.
        tiered_offset: Option<Offset> [tag 1],
        local_log_start_offset: Option<Offset> [tag 2],
        remote_bytes: Option<u64> [tag 3],
        upload_lag_records: u64 [tag 4],
        upload_lag_bytes: u64 [tag 5],
        upload_lag_ms: u64 [tag 6],
        upload_error: Option<Error> [tag 7],
        awaits_manifest: bool [tag 8],
    }

    /// Records that retention deleted before `group` read them, although the topic is configured to keep records for
    /// that group (`Retention::hold_for_groups`).
    struct LossData {
        group: String,
        start_offset: Offset,
        end_offset: Offset,
        bytes: u64,
        /// The time since the deletion.
        age_ms: u64,
    }

    /// The location of a committed offset in the log, from which consumer lag is computed.
    struct LocationData {
        log_start_offset: Offset,
        last_stable_offset: Offset,
        high_watermark: Offset,
        log_end_offset: Offset,
        /// The truncation point, if the log was truncated below the committed offset.
        truncated_at: Option<Offset>,
        /// The approximate size of the records between the committed offset and the last stable offset.
        lag_bytes: u64,
        /// The total size of the segments after the one that contains the committed offset.
        bytes_after_segment: u64,
        /// The size of the segment that contains the committed offset.
        segment_bytes: u64,
        segment_max_timestamp: Option<Timestamp>,
        /// The timestamp of the next unread record.
        next_timestamp: Option<Timestamp>,
    }
}
