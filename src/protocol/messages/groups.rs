//! Messages for the group coordinator. Tags from 10000 up are additions to Kafka's protocol.

use std::time::Duration;

use super::common::{OffsetCommitRequestTopic, RequestedPartitions, TopicErrors};
use crate::error::Error;
use crate::ids::NodeEpoch;
use crate::protocol::{ProcessDescription, TopicPartitions, structs};
use crate::types::{LeaderEpoch, NodeId, Offset, Timestamp, TopicId};

structs! {
    struct ConsumerGroupHeartbeatRequest {
        group_id: String,
        member_id: String,
        /// 0 to join, −1 to leave, and −2 to leave temporarily as a static member.
        member_epoch: i32,
        instance_id: Option<String>,
        rack_id: Option<String>,
        rebalance_timeout: Option<Duration>,
        subscribed_topic_names: Option<Vec<String>>,
        subscribed_topic_regex: Option<String> [versions 1..=i16::MAX],
        server_assignor: Option<String>,
        topic_partitions: Option<Vec<TopicPartitions>>,
        /// Increases with each heartbeat of the member, so that the coordinator can recognize a stale heartbeat.
        sequence: u64 [tag 10000],
        /// The coordinator instance from which the member received its latest response.
        last_incarnation: Option<CoordinatorIncarnation> [tag 10001],
        session_timeout: Option<Duration> [tag 10002],
        client_id: String [tag 10003],
        client_host: String [tag 10004],
        process: Option<ProcessDescription> [tag 10005],
        /// Whether the member is finishing the work of its revoked partitions, and asks for more time.
        is_draining: bool [tag 10006],
    }

    /// Tells a coordinator that a node has restarted, so that it removes the members whose processes have ended.
    struct ReleaseMembersRequest {
        /// The partition of the offsets topic.
        partition: u32,
        process: ProcessDescription,
        /// The node epoch of the node's previous process, if that process stopped cleanly.
        clean_epoch: Option<NodeEpoch>,
    }

    struct ReleaseMembersResponse {}

    /// Identifies a coordinator instance by the time at which it loaded its partition of `__consumer_offsets`.
    struct CoordinatorIncarnation {
        /// The time on the wall clock.
        wall: Timestamp,
        /// The time on the monotonic clock, in nanoseconds.
        monotonic: u64,
    }

    struct ConsumerGroupHeartbeatResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
        member_id: Option<String>,
        member_epoch: i32,
        heartbeat_interval: Duration,
        assignment: Option<Assignment>,
        incarnation: Option<CoordinatorIncarnation> [tag 10000],
        session_timeout: Duration [tag 10001],
        /// The time that the member has left to revoke the partitions outside its assignment.
        revocation_timeout: Option<Duration> [tag 10002],
        /// The partitions that the member must revoke because their offsets were reset.
        reset: Vec<TopicPartitions> [tag 10003],
    }

    struct Assignment {
        topic_partitions: Vec<TopicPartitions>,
    }

    struct ConsumerGroupDescribeRequest {
        group_ids: Vec<String>,
        include_authorized_operations: bool,
    }

    struct ConsumerGroupDescribeResponse {
        throttle_time: Duration,
        groups: Vec<DescribedGroup>,
    }

    struct DescribedGroup {
        error: Option<Error>,
        error_message: Option<String>,
        group_id: String,
        group_state: String,
        group_epoch: u32,
        assignment_epoch: u32,
        assignor_name: String,
        members: Vec<DescribedMember>,
        authorized_operations: i32 = i32::MIN,
        /// Set if the group uses the classic protocol.
        classic_protocol_type: Option<String> [tag 10000],
        classic_assignor: Option<String> [tag 10001],
    }

    struct DescribedMember {
        member_id: String,
        instance_id: Option<String>,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        subscribed_topic_regex: Option<String>,
        assignment: DescribedAssignment,
        target_assignment: DescribedAssignment,
        member_type: i8 [versions 1..=i16::MAX] = -1,
        /// The partitions that the member still owns, but must revoke.
        revoking: Vec<TopicPartitions> [tag 10000],
        /// 0 if the member is stable, 1 if it has yet to revoke partitions, and 2 if it waits for other members to
        /// release partitions.
        state: i8 [tag 10001],
        /// Whether another member has taken over this static member's instance id.
        is_replaced: bool [tag 10002],
        /// The node whose process runs the member.
        node: Option<NodeId> [tag 10003],
    }

    struct DescribedAssignment {
        topic_partitions: Vec<DescribedTopicPartitions>,
    }

    struct DescribedTopicPartitions {
        topic_id: TopicId,
        topic_name: String,
        partitions: Vec<u32>,
    }

    struct ListGroupsRequest {
        states_filter: Vec<String> [versions 4..=i16::MAX],
        types_filter: Vec<String> [versions 5..=i16::MAX],
        /// The partition of the offsets topic whose groups to list.
        partition: u32 [tag 10000],
        /// Omits the empty groups that have not changed at or after this offset of that partition.
        since: Offset [tag 10001],
    }

    struct ListGroupsResponse {
        throttle_time: Duration [versions 1..=i16::MAX],
        error: Option<Error>,
        groups: Vec<ListedGroup>,
        /// The number of groups in the partition, including those that are omitted.
        total: usize [tag 10000],
        /// The value of `since` that selects the changes after this response.
        end: Offset [tag 10001],
        incarnation: Option<CoordinatorIncarnation> [tag 10002],
    }

    struct ListedGroup {
        group_id: String,
        protocol_type: String,
        group_state: String [versions 4..=i16::MAX],
        group_type: String [versions 5..=i16::MAX],
    }

    struct DeleteGroupsRequest {
        groups_names: Vec<String>,
        /// The expected leader epoch of the group's `__consumer_offsets` partition. A mismatch fails the request.
        coordinator_epoch: Option<LeaderEpoch> [tag 10000],
    }

    struct DeleteGroupsResponse {
        throttle_time: Duration,
        results: Vec<DeletableGroupResult>,
    }

    struct DeletableGroupResult {
        group_id: String,
        error: Option<Error>,
    }

    struct OffsetDeleteRequest {
        group_id: String,
        topics: Vec<OffsetDeleteRequestTopic>,
    }

    struct OffsetDeleteRequestTopic {
        name: String,
        partitions: Vec<OffsetDeleteRequestPartition>,
    }

    struct OffsetDeleteRequestPartition {
        partition_index: u32,
    }

    struct OffsetDeleteResponse {
        error: Option<Error>,
        throttle_time: Duration,
        topics: Vec<TopicErrors>,
    }

    struct OffsetCommitRequest {
        group_id: String,
        generation_id_or_member_epoch: Option<u32>,
        member_id: String,
        group_instance_id: Option<String> [versions 7..=i16::MAX],
        /// Ignored: the retention period is the same for all groups.
        retention_time: i64 [versions 2..=4] = -1,
        topics: Vec<OffsetCommitRequestTopic>,
        /// The expected leader epoch of the group's `__consumer_offsets` partition. A mismatch fails the request.
        coordinator_epoch: Option<LeaderEpoch> [tag 10000],
        /// Whether an administrator overwrites the offsets of an empty group.
        is_reset: bool [tag 10001],
        /// Whether these are the start offsets of a new group. They are ignored if the group exists.
        creates_group: bool [tag 10002],
        /// Whether each offset is ignored if the group already has one for its partition.
        keeps_existing: bool [tag 10003],
        /// Whether a reset takes the partitions from the group's members, instead of requiring an empty group.
        moves_members: bool [tag 10004],
    }

    struct OffsetCommitResponse {
        throttle_time: Duration [versions 3..=i16::MAX],
        topics: Vec<TopicErrors>,
    }

    struct OffsetFetchRequest {
        group_id: String [versions 0..=7],
        topics: Option<Vec<RequestedPartitions>> [versions 0..=7],
        groups: Vec<OffsetFetchRequestGroup> [versions 8..=i16::MAX],
        require_stable: bool [versions 7..=i16::MAX],
    }

    struct OffsetFetchRequestGroup {
        group_id: String,
        member_id: Option<String> [versions 9..=i16::MAX],
        member_epoch: Option<u32> [versions 9..=i16::MAX],
        /// `None` for all topics.
        topics: Option<Vec<RequestedPartitions>>,
    }

    struct OffsetFetchResponse {
        throttle_time: Duration [versions 3..=i16::MAX],
        topics: Vec<OffsetFetchResponseTopic> [versions 0..=7],
        error: Option<Error> [versions 2..=7],
        groups: Vec<OffsetFetchResponseGroup> [versions 8..=i16::MAX],
    }

    struct OffsetFetchResponseGroup {
        group_id: String,
        topics: Vec<OffsetFetchResponseTopic>,
        error: Option<Error>,
    }

    struct OffsetFetchResponseTopic {
        name: String,
        partitions: Vec<OffsetFetchResponsePartition>,
        topic_id: Option<TopicId> [tag 10000],
    }

    struct OffsetFetchResponsePartition {
        partition_index: u32,
        committed_offset: i64 = -1,
        committed_leader_epoch: Option<LeaderEpoch> [versions 5..=i16::MAX],
        metadata: Option<String>,
        error: Option<Error>,
        commit_timestamp: Timestamp [tag 10000],
        is_transactional: bool [tag 10001],
        /// The latest reset of the partition, or 0.
        last_reset: u64 [tag 10002],
        is_added_partition: bool [tag 10003],
    }
}
