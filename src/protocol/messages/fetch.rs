//! Messages that read records and look up offsets. Tags from 10000 up are additions to Kafka's protocol.

use std::time::Duration;

use bytes::Bytes;

use crate::error::Error;
use crate::ids::NodeEpoch;
use crate::protocol::structs;
use crate::types::{Fault, IsolationLevel, LeaderEpoch, NodeId, Offset, ProducerId, TierId, Timestamp, TopicId};

/// The value of [`ListOffsetsPartition::timestamp`] that requests the offset after the last visible record.
pub(crate) const LATEST_TIMESTAMP: i64 = -1;
/// The value of [`ListOffsetsPartition::timestamp`] that requests the log start offset.
pub(crate) const EARLIEST_TIMESTAMP: i64 = -2;
/// The value of [`ListOffsetsPartition::timestamp`] that requests the first offset that is not uploaded (KIP-1023).
pub(crate) const PENDING_UPLOAD_TIMESTAMP: i64 = -6;
/// Like [`PENDING_UPLOAD_TIMESTAMP`], but also starts the upload. Kafka has no equivalent.
pub(crate) const START_UPLOAD_TIMESTAMP: i64 = -100;

structs! {
    struct FetchRequest {
        /// Negative for a consumer.
        replica_id: i32 [versions 0..=14] = -1,
        max_wait: Duration,
        min_bytes: u32,
        max_bytes: u32 = 0x7fff_ffff,
        isolation_level: IsolationLevel,
        /// The fetch session (KIP-227), or 0 for none.
        session_id: i32 [versions 7..=18],
        /// 0 creates a session, and −1 fetches without one.
        session_epoch: i32 [versions 7..=18] = -1,
        topics: Vec<FetchTopic>,
        forgotten_topics_data: Vec<ForgottenTopic> [versions 7..=18],
        rack_id: String [versions 11..=18],
        /// `None` for a consumer.
        replica_state: Option<ReplicaState> [versions 15..=18] [tag 1],
    }

    /// A follower's fetch. It has its own API key, so that it is never queued behind consumers' fetches.
    struct ReplicaFetchRequest {
        fetch: FetchRequest,
    }

    struct ReplicaFetchResponse {
        fetch: FetchResponse,
    }

    /// Asks the leader to respond at once to a follower's fetch that is waiting for records. The follower sends this
    /// request when it has a change to report, such as a new position.
    struct InterruptFetchRequest {
        session_id: i32,
        session_epoch: i32,
    }

    struct InterruptFetchResponse {}

    /// An *echo request*, which measures the link to the receiver. It queues behind the records on that link, but uses
    /// no disk. It also asks the receiver, as a leader, for the latest measurements of its links to `followers`, and
    /// makes it measure those links again.
    struct PathEchoRequest {
        followers: Vec<NodeId>,
    }

    struct PathEchoResponse {
        /// In the order of the request.
        followers: Vec<FollowerEcho>,
    }

    /// What a leader's own echo requests have shown about its link to a follower.
    struct FollowerEcho {
        /// The round-trip time while nothing is queued on the link, or zero if it is unknown.
        round_trip: Duration,
        /// The batches that the leader received at least this long ago have crossed the link.
        lag: Option<Duration>,
    }

    /// Asks another replica, which need not be the leader, for batches that are corrupt in the sender's replica.
    struct RepairFetchRequest {
        topic_id: TopicId,
        partition: u32,
        /// The leader epoch of the requested offsets. If it is `None`, only committed batches are returned.
        leader_epoch: Option<LeaderEpoch>,
        start_offset: Offset,
        end_offset: Offset,
        /// Set if the loss of these offsets was acknowledged on the sender, but the sender could only guess the
        /// outcomes of the transactions that ended there. If the receiver has lost the offsets too, but knows those
        /// outcomes, it acknowledges the loss itself, and tells the sender to ask again.
        delegates_loss: bool [tag 10000],
    }

    struct RepairFetchResponse {
        records: Bytes,
        /// The offset up to which `records` is complete.
        next_offset: Offset,
        /// Whether the responding replica knows of no corruption anywhere in its log.
        is_intact: bool,
    }

    /// Asks another replica for the producers whose last batch is below the sender's local log start offset.
    struct DeletedBatchesRequest {
        topic_id: TopicId,
        partition: u32,
        log_start_offset: Offset,
    }

    struct DeletedBatchesResponse {
        producer_snapshot: Bytes,
    }

    struct ReplicaState {
        replica_id: NodeId,
        replica_epoch: Option<NodeEpoch>,
    }

    struct FetchTopic {
        topic: String [versions 0..=12],
        topic_id: TopicId [versions 13..=18],
        partitions: Vec<FetchPartition>,
    }

    struct FetchPartition {
        partition: u32,
        current_leader_epoch: Option<LeaderEpoch> [versions 9..=18],
        /// This is not an `Offset`, because a negative value from a client has an error code of its own.
        fetch_offset: i64,
        last_fetched_epoch: Option<LeaderEpoch> [versions 12..=18],
        log_start_offset: Option<Offset> [versions 5..=18],
        partition_max_bytes: u32,
        /// The high watermark that the follower knows (KIP-1166).
        high_watermark: Option<Offset> [versions 18..=18] [tag 1] = Some(Offset::MAX),
        /// The follower's records below this offset can count towards a commit. Depending on the topic's `Durability`,
        /// they have either been fsynced or only been written to the operating system.
        durable_offset: Option<Offset> [tag 10000],
        /// The follower's records below this offset have been fsynced, whatever the topic's `Durability`. The leader
        /// derives `fully_replicated_offset` from this field.
        synced_offset: Option<Offset> [tag 10001],
        /// The latest leader epoch in which the follower has *caught up* with the leader: its log below
        /// `durable_offset` has every record that was committed before that epoch.
        caught_up_epoch: Option<LeaderEpoch> [tag 10002],
        /// Whether the follower must stay out of the ISR, because its writes fail.
        stays_out_of_isr: bool [tag 10020],
        /// A follower's log start offset, if `log_start_offset` is only the start of its local segments.
        tiered_log_start_offset: Option<Offset> [tag 10021],
        /// The part of the partition's data in the object store that a follower has found damaged.
        tier_fault: Option<Fault> [tag 10022],
        /// Whether a consumer expects this node to be an in-sync follower rather than the leader (KIP-392).
        from_follower: bool [tag 10030],
    }

    struct ForgottenTopic {
        topic: String [versions 0..=12],
        topic_id: TopicId [versions 13..=18],
        partitions: Vec<u32>,
    }

    struct FetchResponse {
        throttle_time: Duration,
        error: Option<Error> [versions 7..=18],
        session_id: i32 [versions 7..=18],
        responses: Vec<FetchableTopicResponse>,
    }

    struct FetchableTopicResponse {
        topic: String [versions 0..=12],
        topic_id: TopicId [versions 13..=18],
        partitions: Vec<FetchPartitionData>,
    }

    struct FetchPartitionData {
        partition_index: u32,
        error: Option<Error>,
        high_watermark: Option<Offset>,
        last_stable_offset: Option<Offset>,
        log_start_offset: Option<Offset> [versions 5..=18],
        aborted_transactions: Option<Vec<AbortedTransaction>>,
        preferred_read_replica: Option<NodeId> [versions 11..=18],
        records: Bytes,
        diverging_epoch: Option<EpochEndOffset> [tag 0],
        current_leader: Option<LeaderIdAndEpoch> [tag 1],
        snapshot_id: Option<SnapshotId> [tag 2],
        /// The consumer's next fetch offset. It also skips any offsets that compaction removed after the last batch.
        next_offset: Option<Offset> [tag 10000],
        /// The leader epoch of the offset before `next_offset`.
        last_fetched_epoch: Option<LeaderEpoch> [tag 10001],
        /// If compaction has removed a record from this response, a newer one with its key is below this offset.
        compacted_end: Option<Offset> [tag 10002],
        log_end_offset: Option<Offset> [tag 10010],
        /// Every replica that keeps its log, in the ISR or not, has fsynced the records below this offset.
        fully_replicated_offset: Option<Offset> [tag 10011],
        /// Whether a follower's position is outside the leader's log. This is not an error code, because the follower
        /// still needs the offsets in this response.
        is_out_of_range: bool [tag 10012],
        /// If set, the follower counts towards a commit only once it reports a `caught_up_epoch` of at least `epoch`.
        /// The follower has caught up in that epoch when its durable offset reaches `end_offset`.
        required_epoch: Option<EpochEndOffset> [tag 10013],
        /// Tombstones and transaction markers below this offset may have been removed.
        tombstone_horizon: Option<Offset> [tag 10014],
        /// This and the next four fields are set for the followers of a tiered partition.
        tier_id: TierId [tag 10015],
        /// The offset below which the records are uploaded.
        tiered_offset: Option<Offset> [tag 10016],
        local_log_start_offset: Option<Offset> [tag 10017],
        /// The offset below which the follower may remove uploaded segments from its disk.
        evictable_offset: Option<Offset> [tag 10018],
        /// The part of the partition's data in the object store that the leader has found damaged.
        tier_fault: Option<Fault> [tag 10019],
        /// The producer state at the leader's local log start offset, for a follower that must restart there.
        producer_snapshot: Option<Bytes> [tag 10020],
    }

    struct AbortedTransaction {
        producer_id: ProducerId,
        first_offset: Offset,
        last_offset: Option<Offset> [tag 10000],
    }

    struct EpochEndOffset {
        epoch: Option<LeaderEpoch>,
        end_offset: Offset,
    }

    struct LeaderIdAndEpoch {
        leader_id: Option<NodeId>,
        leader_epoch: Option<LeaderEpoch>,
    }

    struct SnapshotId {
        end_offset: Offset,
        epoch: LeaderEpoch,
    }

    struct ListOffsetsRequest {
        replica_id: i32 = -1,
        isolation_level: IsolationLevel [versions 2..=10],
        topics: Vec<ListOffsetsTopic>,
        timeout: Duration [versions 10..=10],
    }

    struct ListOffsetsTopic {
        name: String,
        partitions: Vec<ListOffsetsPartition>,
        topic_id: Option<TopicId> [tag 10000],
    }

    struct ListOffsetsPartition {
        partition_index: u32,
        current_leader_epoch: Option<LeaderEpoch> [versions 4..=10],
        /// A timestamp, or −1 for the latest offset, −2 for the earliest, and −3 for the largest timestamp.
        timestamp: i64,
        /// Whether `timestamp` is an ordinary timestamp even if it is negative, instead of one of the special values
        /// above. The flag also makes the leader return the latest offset if no record matches.
        is_search: bool [tag 10000],
    }

    struct ListOffsetsResponse {
        throttle_time: Duration [versions 2..=10],
        topics: Vec<ListOffsetsTopicResponse>,
    }

    struct ListOffsetsTopicResponse {
        name: String,
        partitions: Vec<ListOffsetsPartitionResponse>,
    }

    struct ListOffsetsPartitionResponse {
        partition_index: u32,
        error: Option<Error>,
        timestamp: Option<Timestamp>,
        offset: Option<Offset>,
        leader_epoch: Option<LeaderEpoch> [versions 4..=10],
    }
}
