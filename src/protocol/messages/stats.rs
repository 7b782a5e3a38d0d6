//! The request for partition statistics, which supplies topic descriptions and consumer lag. Kafka has no equivalent.

use crate::error::Error;
use crate::protocol::schema::layout;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, Offset, OffsetLocation, Timestamp, TopicId};

structs! {
    struct PartitionStatsRequest {
        partitions: Vec<PartitionStatsQuery>,
    }

    struct PartitionStatsQuery {
        topic_id: TopicId,
        partition: u32,
        current_leader_epoch: Option<LeaderEpoch>,
        /// If set, requests the `OffsetLocation` of this offset instead of the statistics of the whole partition.
        committed_offset: Option<Offset>,
        committed_leader_epoch: Option<LeaderEpoch>,
        /// An offset for which the client has cached `OffsetLocation::next_timestamp`. The leader need not read that
        /// timestamp from its log again.
        cached_offset: Option<Offset>,
        /// Whether to return the segments together with the location.
        lists_segments: bool [tag 0],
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
        location: OffsetLocation,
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
        /// Whether the leader has yet to compare its log with the partition's manifest, which lists the uploaded
        /// objects.
        awaits_manifest: bool [tag 8],
        segment_list: Vec<SegmentData> [tag 9],
    }

    struct SegmentData {
        base_offset: Offset,
        end_offset: Offset,
        bytes: u64,
        modified: Timestamp,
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
}

layout!(OffsetLocation: log_start_offset, last_stable_offset, high_watermark, log_end_offset, truncated_at, lag_bytes,
    bytes_after_segment, segment_bytes, segment_max_timestamp, next_timestamp, segment_append_time [tag 0]);
