//! Messages of the classic group protocol, which only Kafka clients send.

use std::time::Duration;

use bytes::Bytes;

use crate::error::Error;
use crate::protocol::structs;

structs! {
    struct JoinGroupRequest {
        group_id: String,
        session_timeout: Duration,
        rebalance_timeout: Option<Duration> [versions 1..=i16::MAX],
        member_id: String,
        group_instance_id: Option<String> [versions 5..=i16::MAX],
        protocol_type: String,
        protocols: Vec<JoinGroupRequestProtocol>,
        reason: Option<String> [versions 8..=i16::MAX],
    }

    struct JoinGroupRequestProtocol {
        name: String,
        metadata: Bytes,
    }

    struct JoinGroupResponse {
        throttle_time: Duration [versions 2..=i16::MAX],
        error: Option<Error>,
        generation_id: Option<u32>,
        protocol_type: Option<String> [versions 7..=i16::MAX],
        /// Nullable from version 7, but an empty string serves in every version.
        protocol_name: String,
        leader: String,
        skip_assignment: bool [versions 9..=i16::MAX],
        member_id: String,
        members: Vec<JoinGroupResponseMember>,
    }

    struct JoinGroupResponseMember {
        member_id: String,
        group_instance_id: Option<String> [versions 5..=i16::MAX],
        metadata: Bytes,
    }

    struct SyncGroupRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        group_instance_id: Option<String> [versions 3..=i16::MAX],
        protocol_type: Option<String> [versions 5..=i16::MAX],
        protocol_name: Option<String> [versions 5..=i16::MAX],
        assignments: Vec<SyncGroupRequestAssignment>,
    }

    struct SyncGroupRequestAssignment {
        member_id: String,
        assignment: Bytes,
    }

    struct SyncGroupResponse {
        throttle_time: Duration [versions 1..=i16::MAX],
        error: Option<Error>,
        protocol_type: Option<String> [versions 5..=i16::MAX],
        protocol_name: Option<String> [versions 5..=i16::MAX],
        assignment: Bytes,
    }

    struct HeartbeatRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        group_instance_id: Option<String> [versions 3..=i16::MAX],
    }

    struct HeartbeatResponse {
        throttle_time: Duration [versions 1..=i16::MAX],
        error: Option<Error>,
    }

    struct LeaveGroupRequest {
        group_id: String,
        member_id: String [versions 0..=2],
        members: Vec<LeaveGroupRequestMember> [versions 3..=i16::MAX],
    }

    struct LeaveGroupRequestMember {
        member_id: String,
        group_instance_id: Option<String>,
        reason: Option<String> [versions 5..=i16::MAX],
    }

    struct LeaveGroupResponse {
        throttle_time: Duration [versions 1..=i16::MAX],
        error: Option<Error>,
        members: Vec<LeaveGroupResponseMember> [versions 3..=i16::MAX],
    }

    struct LeaveGroupResponseMember {
        member_id: String,
        group_instance_id: Option<String>,
        error: Option<Error>,
    }

    struct DescribeGroupsRequest {
        groups: Vec<String>,
        include_authorized_operations: bool [versions 3..=i16::MAX],
    }

    struct DescribeGroupsResponse {
        throttle_time: Duration [versions 1..=i16::MAX],
        groups: Vec<DescribedClassicGroup>,
    }

    struct DescribedClassicGroup {
        error: Option<Error>,
        error_message: Option<String> [versions 6..=i16::MAX],
        group_id: String,
        group_state: String,
        protocol_type: String,
        protocol_data: String,
        members: Vec<DescribedClassicMember>,
        authorized_operations: i32 [versions 3..=i16::MAX] = i32::MIN,
    }

    struct DescribedClassicMember {
        member_id: String,
        group_instance_id: Option<String> [versions 4..=i16::MAX],
        client_id: String,
        client_host: String,
        member_metadata: Bytes,
        member_assignment: Bytes,
    }
}
