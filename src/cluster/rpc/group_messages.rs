//! Converts between the group coordinator's types and the messages that carry them between nodes.
//!
//! A request names one group and succeeds or fails as a whole. A failure is returned in place of the response, so the
//! error fields of Kafka's responses are not used.

use std::time::Duration;

use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, Result};
use crate::group::state_machine::{
    Assignor, CommittedOffsets, Epoch, GroupList, GroupProtocol, GroupSnapshot, GroupState, GroupSummary,
    HeartbeatIntent, HeartbeatRequest, HeartbeatResponse, Incarnation, MemberDescription, MemberDetails, MemberReport,
    OffsetAndMetadata, OffsetCommit, OffsetSource, PartitionSet, ReconciliationPhase, Reply, ResetId, Revocation,
    Subscription, decode_partitions, encode_partitions,
};
use crate::ids::PartitionId;
use crate::protocol::{
    Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, CoordinatorIncarnation,
    DescribedAssignment, DescribedGroup, DescribedMember, DescribedTopicPartitions, ListGroupsResponse, ListedGroup,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
    TopicPartitions, group_by_topic, round_down_to_millis,
};
use crate::types::{TopicId, TopicPartition, check_topic_name};

// The member epochs that have a special meaning in a heartbeat (KIP-848).
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;
const STATIC_LEAVE_EPOCH: i32 = -2;

const CLASSIC_TYPE: &str = "classic";

type NewOffsets = Vec<(TopicPartition, OffsetAndMetadata)>;

pub(crate) fn encode_heartbeat(heartbeat: HeartbeatRequest) -> ConsumerGroupHeartbeatRequest {
    let HeartbeatRequest { group, member_id, intent, details, report } = heartbeat;
    ConsumerGroupHeartbeatRequest {
        group_id: group,
        member_id,
        member_epoch: match intent {
            HeartbeatIntent::Join => JOIN_EPOCH,
            HeartbeatIntent::KeepAlive(epoch) => epoch.to_i32(),
            HeartbeatIntent::Leave => LEAVE_EPOCH,
            HeartbeatIntent::LeaveTemporarily => STATIC_LEAVE_EPOCH,
        },
        instance_id: details.instance_id,
        rack_id: details.rack,
        rebalance_timeout: Some(details.rebalance_timeout),
        subscribed_topic_names: Some(details.subscription.topics.into_iter().collect()),
        subscribed_topic_regex: details.subscription.pattern,
        server_assignor: details.assignor.map(|assignor| assignor.name().to_owned()),
        topic_partitions: Some(encode_partitions(&report.owned)),
        sequence: report.sequence,
        last_incarnation: report.last_incarnation.map(encode_incarnation),
        session_timeout: details.session_timeout,
        client_id: details.client_id,
        client_host: details.client_host,
        process: details.process.map(Into::into),
        is_draining: report.revocation == Revocation::Draining,
    }
}

pub(crate) fn decode_heartbeat(request: ConsumerGroupHeartbeatRequest) -> Result<HeartbeatRequest> {
    let intent =
        decode_intent(request.member_epoch).ok_or_else(|| Error::invalid_request("the member epoch is below -2"))?;
    // In Kafka, an omitted field means "unchanged". That is not supported here, and treating the field as empty could
    // release partitions that are still in use, so reject the request.
    let (Some(rebalance_timeout), Some(topics), Some(owned)) =
        (request.rebalance_timeout, request.subscribed_topic_names, request.topic_partitions)
    else {
        return Err(Error::invalid_request(
            "a heartbeat must have a rebalance timeout, a subscription and the owned partitions",
        ));
    };
    let details = MemberDetails {
        instance_id: request.instance_id,
        rack: request.rack_id,
        client_id: request.client_id,
        client_host: request.client_host,
        subscription: Subscription {
            topics: topics.into_iter().collect(),
            pattern: request.subscribed_topic_regex,
            ..Subscription::default()
        },
        assignor: request.server_assignor.as_deref().map(decode_assignor).transpose()?,
        rebalance_timeout,
        session_timeout: request.session_timeout,
        process: request.process.map(Into::into),
    };
    let last_incarnation = request.last_incarnation.as_ref().map(decode_incarnation);
    let revocation = if request.is_draining { Revocation::Draining } else { Revocation::OneByOne };
    let report =
        MemberReport { sequence: request.sequence, last_incarnation, owned: decode_partitions(&owned), revocation };
    Ok(HeartbeatRequest { group: request.group_id, member_id: request.member_id, intent, details, report })
}

pub(crate) fn encode_heartbeat_reply(reply: Reply) -> ConsumerGroupHeartbeatResponse {
    let defaults = ConsumerGroupHeartbeatResponse::default();
    // The only other reply to a heartbeat is `Reply::Left`, which is sent as a negative member epoch.
    let Reply::Heartbeat(response) = reply else {
        return ConsumerGroupHeartbeatResponse { member_epoch: LEAVE_EPOCH, ..defaults };
    };
    // Round the timeouts down to whole milliseconds, because the codec would round them up. A longer timeout would let
    // the member keep its partitions after the coordinator has reassigned them.
    ConsumerGroupHeartbeatResponse {
        member_epoch: response.epoch.to_i32(),
        heartbeat_interval: response.heartbeat_interval,
        assignment: response.assignment.map(|assigned| Assignment { topic_partitions: encode_partitions(&assigned) }),
        incarnation: Some(encode_incarnation(response.incarnation)),
        session_timeout: round_down_to_millis(response.session_timeout),
        revocation_timeout: response.revocation_timeout.map(round_down_to_millis),
        reset: encode_partitions(&response.reset),
        ..defaults
    }
}

pub(crate) fn decode_heartbeat_reply(sequence: u64, response: ConsumerGroupHeartbeatResponse) -> Reply {
    let Some(epoch) = decode_epoch(response.member_epoch) else { return Reply::Left };
    Reply::Heartbeat(HeartbeatResponse {
        sequence,
        epoch,
        incarnation: decode_incarnation(&response.incarnation.unwrap_or_default()),
        // With an interval of zero, the member would send heartbeats in an endless loop.
        heartbeat_interval: response.heartbeat_interval.max(Duration::from_millis(1)),
        session_timeout: response.session_timeout,
        assignment: response.assignment.map(|assignment| decode_partitions(&assignment.topic_partitions)),
        revocation_timeout: response.revocation_timeout,
        reset: decode_partitions(&response.reset),
    })
}

pub(crate) fn encode_new_offsets(offsets: NewOffsets, topic_ids: Vec<TopicId>) -> Vec<OffsetCommitRequestTopic> {
    let entries = offsets.into_iter().zip(topic_ids).map(|((name, value), id)| {
        let partition = OffsetCommitRequestPartition {
            partition_index: name.partition,
            committed_offset: value.kafka_offset(),
            committed_leader_epoch: value.leader_epoch.filter(|epoch| epoch.0 >= 0),
            committed_metadata: Some(value.metadata),
            known_reset: value.known_reset.map(|id| id.0),
        };
        ((name.topic, Some(id)), partition)
    });
    let mut topics = Vec::new();
    for ((name, topic_id), partitions) in group_by_topic(entries) {
        topics.push(OffsetCommitRequestTopic { name, partitions, topic_id });
    }
    topics
}

pub(crate) fn decode_new_offsets(topics: Vec<OffsetCommitRequestTopic>) -> Result<(NewOffsets, Vec<TopicId>)> {
    let mut offsets = Vec::new();
    let mut topic_ids = Vec::new();
    for topic in topics {
        check_topic_name(&topic.name).map_err(Error::invalid_request)?;
        let id = topic.topic_id.ok_or_else(|| Error::invalid_request("an offset commit must have topic ids"))?;
        for partition in topic.partitions {
            let value = OffsetAndMetadata::from_kafka(
                partition.committed_offset,
                partition.committed_leader_epoch,
                partition.committed_metadata.unwrap_or_default(),
            );
            let value = OffsetAndMetadata { known_reset: partition.known_reset.map(ResetId), ..value };
            offsets.push(((&*topic.name, partition.partition_index).into(), value));
            topic_ids.push(id);
        }
    }
    Ok((offsets, topic_ids))
}

pub(crate) fn encode_committed_offsets(offsets: CommittedOffsets) -> Vec<OffsetFetchResponseTopic> {
    let entries = offsets.into_iter().map(|(name, committed)| {
        let partition = OffsetFetchResponsePartition {
            partition_index: name.partition,
            committed_offset: committed.value.kafka_offset(),
            committed_leader_epoch: committed.value.leader_epoch,
            metadata: Some(committed.value.metadata),
            error: None,
            commit_timestamp: committed.commit_timestamp,
            last_reset: committed.last_reset.0,
            is_transactional: committed.source == OffsetSource::Transaction,
            is_added_partition: committed.source == OffsetSource::AddedPartition,
        };
        ((name.topic, committed.topic_id), partition)
    });
    let mut topics = Vec::new();
    for ((name, topic_id), partitions) in group_by_topic(entries) {
        topics.push(OffsetFetchResponseTopic { name, partitions, topic_id });
    }
    topics
}

pub(crate) fn decode_committed_offsets(topics: Vec<OffsetFetchResponseTopic>) -> Result<CommittedOffsets> {
    let mut offsets = Vec::new();
    for OffsetFetchResponseTopic { name, partitions, topic_id } in topics {
        check_topic_name(&name).map_err(Error::invalid_request)?;
        for partition in partitions {
            let metadata = partition.metadata.unwrap_or_default();
            let value =
                OffsetAndMetadata::from_kafka(partition.committed_offset, partition.committed_leader_epoch, metadata);
            let last_reset = ResetId(partition.last_reset);
            let source = match (partition.is_transactional, partition.is_added_partition) {
                (true, _) => OffsetSource::Transaction,
                (false, true) => OffsetSource::AddedPartition,
                (false, false) => OffsetSource::Commit,
            };
            let committed =
                OffsetCommit { last_reset, source, ..OffsetCommit::new(value, partition.commit_timestamp, topic_id) };
            offsets.push(((&*name, partition.partition_index).into(), committed));
        }
    }
    Ok(offsets)
}

pub(crate) fn encode_group_list(list: GroupList) -> ListGroupsResponse {
    ListGroupsResponse {
        groups: list.groups.into_iter().map(encode_summary).collect(),
        total: list.total,
        end: list.end,
        incarnation: Some(encode_incarnation(list.incarnation)),
        ..ListGroupsResponse::default()
    }
}

pub(crate) fn decode_group_list(response: ListGroupsResponse) -> Result<GroupList> {
    Ok(GroupList {
        groups: response.groups.into_iter().map(decode_summary).collect::<Result<_>>()?,
        total: response.total,
        end: response.end,
        incarnation: decode_incarnation(&response.incarnation.unwrap_or_default()),
    })
}

pub(crate) fn encode_summary(summary: GroupSummary) -> ListedGroup {
    let group_type = if summary.is_classic { CLASSIC_TYPE } else { "consumer" };
    ListedGroup {
        group_id: summary.group,
        protocol_type: summary.protocol_type,
        group_state: state_name(summary.state).to_owned(),
        group_type: group_type.to_owned(),
    }
}

fn decode_summary(listed: ListedGroup) -> Result<GroupSummary> {
    Ok(GroupSummary {
        group: listed.group_id,
        state: decode_state(&listed.group_state)?,
        protocol_type: listed.protocol_type,
        is_classic: listed.group_type == CLASSIC_TYPE,
    })
}

pub(crate) fn encode_description(group: GroupSnapshot) -> DescribedGroup {
    let (classic_protocol_type, classic_assignor) = match group.protocol {
        GroupProtocol::Consumer => (None, None),
        GroupProtocol::Classic { protocol_type, assignor } => (Some(protocol_type), assignor),
    };
    DescribedGroup {
        classic_protocol_type,
        classic_assignor,
        group_id: group.group,
        group_state: state_name(group.state).to_owned(),
        group_epoch: group.epoch.0,
        assignment_epoch: group.target_epoch.0,
        assignor_name: group.assignor.name().to_owned(),
        members: group.members.into_iter().map(encode_member).collect(),
        ..DescribedGroup::default()
    }
}

pub(crate) fn decode_description(group: DescribedGroup) -> Result<GroupSnapshot> {
    Ok(GroupSnapshot {
        group: group.group_id,
        state: decode_state(&group.group_state)?,
        epoch: Epoch(group.group_epoch),
        target_epoch: Epoch(group.assignment_epoch),
        protocol: match group.classic_protocol_type {
            Some(protocol_type) => GroupProtocol::Classic { protocol_type, assignor: group.classic_assignor },
            None => GroupProtocol::Consumer,
        },
        assignor: decode_assignor(&group.assignor_name)?,
        members: group.members.into_iter().map(decode_member).collect::<Result<_>>()?,
    })
}

fn encode_member(member: MemberDescription) -> DescribedMember {
    let details = member.details.unwrap_or_default();
    DescribedMember {
        member_id: member.member_id,
        instance_id: details.instance_id,
        rack_id: details.rack,
        member_epoch: match member.epoch {
            Some(epoch) => epoch.to_i32(),
            None => STATIC_LEAVE_EPOCH,
        },
        client_id: details.client_id,
        client_host: details.client_host,
        subscribed_topic_names: details.subscription.topics.into_iter().collect(),
        subscribed_topic_regex: details.subscription.pattern,
        assignment: encode_described_assignment(&member.assigned),
        target_assignment: encode_described_assignment(&member.target),
        revoking: encode_partitions(&member.revoking),
        state: member.phase as i8,
        is_replaced: member.is_replaced,
        node: member.node,
        ..DescribedMember::default()
    }
}

fn decode_member(member: DescribedMember) -> Result<MemberDescription> {
    let topics = member.subscribed_topic_names.into_iter().collect();
    let details = MemberDetails {
        instance_id: member.instance_id,
        rack: member.rack_id,
        client_id: member.client_id,
        client_host: member.client_host,
        subscription: Subscription { topics, pattern: member.subscribed_topic_regex, ..Subscription::default() },
        ..MemberDetails::default()
    };
    Ok(MemberDescription {
        member_id: member.member_id,
        details: Some(details),
        node: member.node,
        epoch: decode_epoch(member.member_epoch),
        phase: ReconciliationPhase::from_code(member.state)
            .ok_or_else(|| Error::invalid_request("unknown member state"))?,
        is_replaced: member.is_replaced,
        assigned: decode_described_assignment(&member.assignment),
        revoking: decode_partitions(&member.revoking),
        target: decode_described_assignment(&member.target_assignment),
    })
}

fn encode_described_assignment(assigned: &PartitionSet) -> DescribedAssignment {
    let mut topic_partitions = Vec::new();
    for TopicPartitions { topic_id, partitions } in encode_partitions(assigned) {
        topic_partitions.push(DescribedTopicPartitions { topic_id, topic_name: String::new(), partitions });
    }
    DescribedAssignment { topic_partitions }
}

fn decode_described_assignment(assignment: &DescribedAssignment) -> PartitionSet {
    let topics = assignment.topic_partitions.iter();
    topics.flat_map(|topic| topic.partitions.iter().map(|index| PartitionId::new(topic.topic_id, *index))).collect()
}

/// Returns the only entry in a message's list of groups.
pub(crate) fn only_group<T>(groups: Vec<T>) -> Result<T> {
    match <[T; 1]>::try_from(groups) {
        Ok([group]) => Ok(group),
        Err(_) => Err(Error::invalid_request("expected exactly one group")),
    }
}

/// Encodes an *incarnation*, which identifies a coordinator instance by the time at which it was loaded.
const fn encode_incarnation(Incarnation(loaded_at): Incarnation) -> CoordinatorIncarnation {
    CoordinatorIncarnation { wall: loaded_at.wall, monotonic: loaded_at.monotonic.0 }
}

const fn decode_incarnation(incarnation: &CoordinatorIncarnation) -> Incarnation {
    Incarnation(ClockReading { wall: incarnation.wall, monotonic: MonotonicTime(incarnation.monotonic) })
}

pub(crate) fn decode_intent(member_epoch: i32) -> Option<HeartbeatIntent> {
    match member_epoch {
        JOIN_EPOCH => Some(HeartbeatIntent::Join),
        LEAVE_EPOCH => Some(HeartbeatIntent::Leave),
        STATIC_LEAVE_EPOCH => Some(HeartbeatIntent::LeaveTemporarily),
        epoch => decode_epoch(epoch).map(HeartbeatIntent::KeepAlive),
    }
}

fn decode_epoch(epoch: i32) -> Option<Epoch> {
    u32::try_from(epoch).ok().map(Epoch)
}

fn decode_assignor(name: &str) -> Result<Assignor> {
    name.parse().map_err(|_| Error::invalid_request("unknown assignor"))
}

const fn state_name(state: GroupState) -> &'static str {
    match state {
        GroupState::Empty => "Empty",
        GroupState::Assigning => "Assigning",
        GroupState::Reconciling => "Reconciling",
        GroupState::Stable => "Stable",
        GroupState::PreparingRebalance => "PreparingRebalance",
        GroupState::CompletingRebalance => "CompletingRebalance",
    }
}

fn decode_state(name: &str) -> Result<GroupState> {
    name.parse().map_err(|_| Error::invalid_request("unknown group state"))
}
