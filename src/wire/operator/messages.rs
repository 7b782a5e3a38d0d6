//! The layouts and API keys of the requests for remote administration.
//!
//! Unlike the messages in `protocol`, these contain public types of the crate. A field that is added to such a type
//! must be a tagged field (`[tag N]`), so that clients and servers of different versions still understand each other.

use std::fmt::Debug;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::status::{PartitionInfo, ReplicaStatus, TopicInfo};
use crate::admin::groups::{GroupOffset, OffsetResetTarget};
use crate::cluster::admin::description::{ClusterDescription, DataLoss, NodeDescription};
use crate::cluster::admin::quorum::{QuorumDescription, QuorumMember};
use crate::cluster::admin::reassignment::{ReassignmentPlan, ReassignmentProgress};
use crate::config::TopicConfig;
use crate::consumer::CommittedOffset;
use crate::error::{Error, OtherError};
use crate::node::fetch::position::Position;
use crate::partition::SegmentSummary;
#[cfg(feature = "internals")]
use crate::protocol::MessageType;
use crate::protocol::schema::layout;
use crate::protocol::{
    DecodeError, Decoder, DescribedGroup, Encoder, Field, Format, Initial, Message, Nullable, Request, encode_error,
    structs,
};
use crate::types::{
    IsolationLevel, LeaderEpoch, NodeId, Offset, OffsetLocation, PartitionState, Timestamp, TopicId, TopicPartition,
};
use crate::wire::codes;
use crate::wire::security::Operation;

/// The first API key of these requests. Kafka's keys are all lower.
pub(crate) const FIRST_KEY: i16 = 10_500;
const FORMAT: Format = Format { versions: 0..=0, flexible_since: Some(0) };

/// A request for remote administration.
pub(crate) trait OperatorRequest: Request<Response = Response<Self::Value>> {
    /// The result of a successful request.
    type Value: Initial;
}

/// A request that concerns the cluster as a whole.
pub(crate) trait ClusterRequest: OperatorRequest {
    /// The permission that the client needs on the cluster.
    const OPERATION: Operation;
}

/// Implements [`OperatorRequest`] for each row of the form `key: Request => Value;`. A row that ends in an operation is
/// a [`ClusterRequest`] too.
macro_rules! requests {
    ($($key:literal: $request:ident => $value:ty $(, $operation:ident)?;)*) => {
        $(
            impl Message for $request {
                const FORMAT: Format = FORMAT;
            }

            impl Request for $request {
                const API_KEY: i16 = $key;
                type Response = Response<$value>;
            }

            impl OperatorRequest for $request {
                type Value = $value;
            }

            $(impl ClusterRequest for $request {
                const OPERATION: Operation = Operation::$operation;
            })?
        )*

        /// Every request, followed by its response.
        #[cfg(feature = "internals")]
        pub(crate) static MESSAGE_TYPES: &[MessageType] = &[$(
            MessageType::of::<$request>($key, stringify!($request)),
            MessageType::of::<Response<$value>>($key, concat!("the response to ", stringify!($request))),
        )*];
    };
}

requests! {
    10500: GetStatus => Status, Describe;
    10501: PlanRebalance => Plan, Describe;
    10502: PlanDrain => Plan, Describe;
    10503: PlanReplicationFactor => Plan, Describe;
    10504: Reassign => Done, Alter;
    10505: ListReassignments => Vec<ReassignmentProgress>, Describe;
    10506: CancelReassignments => Done, Alter;
    // Returns the number of partitions whose leader has changed.
    10507: ElectPreferredLeaders => usize, Alter;
    10508: SetVoter => Done, Alter;
    10509: SetCordoned => Done, Alter;
    10510: UnregisterNode => Done, Alter;
    10511: ElectUncleanLeader => Option<DataLoss>, Alter;
    10512: AcknowledgeDataLoss => Done, Alter;
    10513: GetReplicaStatus => ReplicaStatus, Describe;
    // Returns the unreadable offsets. Needs `Alter`, because verifying can start a repair, or take a partition offline.
    10514: VerifyReplica => Vec<Range<Offset>>, Alter;
    10515: AcknowledgeCorruption => Done, Alter;
    10516: AttachStore => Vec<LostOffsets>, Alter;

    // The handlers of the remaining requests authorize each topic and group.
    10517: GetTopics => Vec<TopicInfo>;
    10518: GetPartitions => Vec<Response<PartitionInfo>>;
    // Returns each segment with the time of its last write.
    10519: GetSegments => Vec<(SegmentSummary, Timestamp)>;
    10520: FindOffset => Offset;
    // Returns the new log start offset.
    10521: DeleteRecords => Offset;
    10522: FetchRecords => Fetched;
    10523: ProduceRecords => Produced;
    10524: GetGroups => Vec<GroupEntry>;
    10525: GetGroup => Group;
    10526: GetLag => Lag;
    10527: ResetGroup => Vec<(TopicPartition, Offset)>;
    10528: DeleteGroup => Done;
}

structs! {
    struct GetStatus {}
    struct PlanRebalance {}
    struct PlanDrain { node: NodeId }
    struct PlanReplicationFactor { topic: String, replicas: u32 }
    struct Reassign { plan: Plan }
    struct ListReassignments {}
    struct CancelReassignments { partitions: Vec<TopicPartition> }
    struct ElectPreferredLeaders {}
    struct SetVoter { node: NodeId, is_voter: bool }
    struct SetCordoned { node: NodeId, is_cordoned: bool }
    struct UnregisterNode { node: NodeId }
    struct ElectUncleanLeader { partition: TopicPartition }
    struct AcknowledgeDataLoss { loss: DataLoss }
    struct GetReplicaStatus { node: NodeId, partition: TopicPartition }
    struct VerifyReplica { node: NodeId, partition: TopicPartition }
    struct AcknowledgeCorruption { node: NodeId, partition: TopicPartition }
    struct AttachStore { node: NodeId, is_dry_run: bool }

    struct Done {}
    struct LostOffsets { partition: TopicPartition, offsets: Vec<Range<Offset>> }
    struct Failure {
        code: i16,
        message: String,
        /// The encoded `Error`, unless the server has only a code and a message.
        details: Bytes [tag 10000],
    }

    /// The wire form of [`ServerStatus`](super::status::ServerStatus).
    struct Status {
        /// The node that responds.
        node: NodeId,
        /// `None` if the log is standalone.
        cluster: Option<ClusterDescription>,
        addresses: Vec<NodeAddress>,
        partitions: Vec<PartitionEntry>,
        /// The partitions whose replica on `node` has damage that is neither repaired nor acknowledged yet.
        corrupt_replicas: Vec<TopicPartition> [tag 10000],
        store_problems: Vec<String> [tag 10001],
    }
    struct NodeAddress { node: NodeId, host: String, port: u16 }
    struct PartitionEntry { partition: TopicPartition, state: PartitionState }

    struct Plan {
        targets: Vec<Target>,
        /// In bytes per second, or `None` for no limit.
        throttle: Option<u64>,
        drained_node: Option<NodeId>,
    }
    struct Target { partition: TopicPartition, replicas: Vec<NodeId> }
}

structs! {
    /// Without a name, lists the topics that the user may describe.
    struct GetTopics { name: Option<String> }
    /// Without an index, covers all partitions, and does not wait for an election.
    struct GetPartitions { topic: String, index: Option<u32> }
    struct GetSegments { partition: TopicPartition }
    struct FindOffset { partition: TopicPartition, time: Timestamp }
    struct DeleteRecords { partition: TopicPartition, before: Offset }

    struct FetchRecords { partition: TopicPartition, position: Position, isolation: IsolationLevel, max_bytes: usize }
    struct Fetched {
        /// `None` if the client is above its quota, and must repeat the request after `throttle_time`.
        next: Option<Position>,
        /// The stored batches, without those of aborted transactions.
        batches: Bytes,
        max_decompressed_bytes: usize,
        log_start_offset: Offset,
        high_watermark: Offset,
        throttle_time: Duration,
    }

    struct ProduceRecords {
        topic: String,
        /// The records, as one uncompressed batch.
        batch: Bytes,
        /// One entry for each record.
        choices: Vec<RecordChoices>,
    }
    /// What a batch cannot say about a record: whether the client has chosen its partition and its timestamp.
    struct RecordChoices {
        /// `None` if the server's producer chooses the partition.
        partition: Option<u32>,
        /// If `false`, the server ignores the timestamp in the batch, and sends the record without one.
        has_timestamp: bool,
    }
    struct Produced {
        /// The number of records that were acknowledged. They can include records after the first failure.
        acknowledged: usize,
        /// The index in the request and the error of the first record that failed.
        first_failure: Option<(usize, Failure)>,
        throttle_time: Duration,
    }

    struct GetGroups {}
    struct GroupEntry { name: String, state: String }
    struct GetGroup { group: String }
    struct Group {
        description: DescribedGroup,
        offsets: Vec<GroupOffset>,
        /// The names of the topics in the members' assignments.
        topic_names: Vec<(TopicId, String)>,
    }
    struct GetLag { group: String }
    struct Lag { server_time: Timestamp, partitions: Vec<LagEntry> }
    /// The inputs for the lag in one partition. The client computes the lag, because it has the samples for the rates.
    struct LagEntry {
        partition: TopicPartition,
        committed: Option<Offset>,
        location: OffsetLocation,
        retention_ms: Option<u64>,
        retention_bytes: Option<u64>,
        max_held_bytes: Option<u64>,
        leader_epoch: Option<LeaderEpoch>,
        /// The bytes appended since the leader's replica was opened. Two values can be compared only if they have the
        /// same `leader_epoch`.
        appended_bytes: u64,
    }
    /// Without a topic, covers all of the group's topics. Without an index, covers all partitions of the topic.
    struct ResetGroup {
        group: String,
        topic: Option<String>,
        index: Option<u32>,
        target: ResetTarget,
        /// Permits the reset even if the group has members. If `false`, the server refuses to reset such a group. This
        /// does not state that the group has any members.
        is_running: bool,
    }
    struct ResetTarget { kind: i8, value: i64 }
    struct DeleteGroup { group: String }
}

// The types below are defined elsewhere. `layout!` lists their fields in the order in which they are encoded.
layout!(TopicInfo: name, id, partitions, is_internal, imported, owns_remote_records, config);
layout!(PartitionInfo:
    log_start_offset, last_stable_offset, high_watermark, log_end_offset, segments, size_bytes, leader_epoch,
    appended_bytes, local_log_start_offset, tiered_offset, remote_bytes);
layout!(SegmentSummary: base_offset, end_offset, bytes);
layout!(GroupOffset: partition, committed, timestamp, is_transactional [tag 10000]);
layout!(CommittedOffset: offset, leader_epoch, metadata, topic_id);
layout!(Position: offset, leader_epoch, topic_id);
impl Nullable for TopicConfig {}

layout!(Range<Offset>: start, end);
layout!(ClusterDescription:
    controller, quorum, nodes, under_replicated, under_min_isr, offline, possible_loss, slow_node [tag 10000],
    awaiting_rebalance [tag 10001], awaiting_replicas [tag 10002], awaiting_voters [tag 10003]);
layout!(NodeDescription: id, rack, client_only, is_cordoned, is_active);
layout!(QuorumDescription: leader, epoch, high_watermark, voters, learners);
layout!(QuorumMember: id, lag);
layout!(DataLoss: partition, topic_id, leader_epoch, first_offset, end_offset);
layout!(ReassignmentProgress: partition, original, target, throttle, remaining_offsets, remaining_bytes);
layout!(ReplicaStatus: is_repairing, has_loss, lost_offsets);

impl Failure {
    pub(super) fn new(error: &Error) -> Self {
        // A `Remote` error is only a code and a message, which have fields of their own.
        let has_details = !matches!(error.last_attempt(), Error::Other(OtherError::Remote { .. }));
        let details = if has_details { encode_error(error).into() } else { Bytes::new() };
        Self { code: codes::of(error), message: codes::message(error).unwrap_or_default(), details }
    }
}

impl ResetTarget {
    const EARLIEST: i8 = 0;
    const LATEST: i8 = 1;
    const TIME: i8 = 2;
    const SHIFT: i8 = 3;
    const OFFSET: i8 = 4;

    pub(super) fn encode(target: OffsetResetTarget) -> Self {
        let (kind, value) = match target {
            OffsetResetTarget::Earliest => (Self::EARLIEST, 0),
            OffsetResetTarget::Latest => (Self::LATEST, 0),
            OffsetResetTarget::Time(time) => (Self::TIME, time.0),
            OffsetResetTarget::Shift(delta) => (Self::SHIFT, delta),
            OffsetResetTarget::Offset(offset) => (Self::OFFSET, offset.0.cast_signed()),
        };
        Self { kind, value }
    }

    pub(super) fn decode(&self) -> Result<OffsetResetTarget, Error> {
        match self.kind {
            Self::EARLIEST => Ok(OffsetResetTarget::Earliest),
            Self::LATEST => Ok(OffsetResetTarget::Latest),
            Self::TIME => Ok(OffsetResetTarget::Time(Timestamp(self.value))),
            Self::SHIFT => Ok(OffsetResetTarget::Shift(self.value)),
            Self::OFFSET => Ok(OffsetResetTarget::Offset(Offset(self.value.cast_unsigned()))),
            _ => Err(Error::invalid_request("the server does not know this kind of reset")),
        }
    }
}

impl Plan {
    pub(super) fn new(plan: &ReassignmentPlan) -> Self {
        let mut targets = Vec::new();
        for (partition, replicas) in plan.targets() {
            targets.push(Target { partition: partition.clone(), replicas: replicas.to_vec() });
        }
        Self { targets, throttle: plan.throttle, drained_node: plan.drained_node }
    }

    pub(super) fn into_reassignment_plan(self) -> ReassignmentPlan {
        let targets = self.targets.into_iter().map(|target| (target.partition, target.replicas)).collect();
        ReassignmentPlan { targets, throttle: self.throttle, drained_node: self.drained_node }
    }
}

/// The response to every request. After a failure, `value` has its default.
#[derive(Clone, Debug)]
pub(crate) struct Response<T> {
    pub(super) failure: Option<Failure>,
    pub(super) value: T,
}

impl<T: Initial> Response<T> {
    pub(super) fn new(result: Result<T, Error>) -> Self {
        match result {
            Ok(value) => Self { failure: None, value },
            Err(error) => Self { failure: Some(Failure::new(&error)), value: T::INITIAL },
        }
    }
}

impl<T: Initial> Initial for Response<T> {
    const INITIAL: Self = Self { failure: None, value: T::INITIAL };
}

impl<T: Initial> Default for Response<T> {
    fn default() -> Self {
        Self::INITIAL
    }
}

impl<T: Field> Field for Response<T> {
    fn write(&self, encoder: &mut Encoder) {
        self.failure.write(encoder);
        self.value.write(encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        self.failure.read(decoder)?;
        self.value.read(decoder)
    }
}

impl<T: Field + Initial + Clone + Debug + Send + Sync + 'static> Message for Response<T> {
    const FORMAT: Format = FORMAT;
}
