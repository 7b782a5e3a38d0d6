//! The layouts and API keys of the requests for remote administration.
//!
//! Unlike the messages in `protocol`, these contain the public types of `cluster`. A later field of such a type needs a
//! tag, so that clients and servers of different versions still understand each other.

use std::fmt::Debug;
use std::ops::Range;

use super::status::ReplicaStatus;
use crate::cluster::admin::description::{ClusterDescription, DataLoss, NodeDescription};
use crate::cluster::admin::quorum::{QuorumDescription, QuorumMember};
use crate::cluster::admin::reassignment::{ReassignmentPlan, ReassignmentProgress};
#[cfg(feature = "internals")]
use crate::protocol::MessageType;
use crate::protocol::schema::layout;
use crate::protocol::{DecodeError, Decoder, Encoder, Field, Format, Initial, Message, Request, structs};
use crate::types::{NodeId, Offset, PartitionState, TopicPartition};
use crate::wire::security::Operation;

/// The first API key of these requests. Kafka's keys are all lower.
pub(crate) const FIRST_KEY: i16 = 10_500;
const FORMAT: Format = Format { versions: 0..=0, flexible_since: Some(0) };

/// A request for remote administration.
pub(crate) trait OperatorRequest: Request<Response = Response<Self::Value>> {
    /// The permission that the client needs on the cluster.
    const OPERATION: Operation;
    /// The result of a successful request.
    type Value: Initial;
}

/// Implements [`OperatorRequest`] for each row of the form `key: Request => Value, Operation;`.
macro_rules! requests {
    ($($key:literal: $request:ident => $value:ty, $operation:ident;)*) => {
        $(
            impl Message for $request {
                const FORMAT: Format = FORMAT;
            }

            impl Request for $request {
                const API_KEY: i16 = $key;
                type Response = Response<$value>;
            }

            impl OperatorRequest for $request {
                const OPERATION: Operation = Operation::$operation;
                type Value = $value;
            }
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
    10507: ElectPreferredLeaders => usize, Alter;
    10508: SetVoter => Done, Alter;
    10509: SetCordoned => Done, Alter;
    10510: UnregisterNode => Done, Alter;
    10511: ElectUncleanLeader => Option<DataLoss>, Alter;
    10512: AcknowledgeDataLoss => Done, Alter;
    10513: GetReplicaStatus => ReplicaStatus, Describe;
    // Verifying can start a repair, or take a partition offline.
    10514: VerifyReplica => Vec<Range<Offset>>, Alter;
    10515: AcknowledgeCorruption => Done, Alter;
    10516: AttachStore => Vec<LostOffsets>, Alter;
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
    struct Failure { code: i16, message: String }

    struct Status {
        node: NodeId,
        cluster: Option<ClusterDescription>,
        addresses: Vec<NodeAddress>,
        partitions: Vec<PartitionEntry>,
        corrupt_replicas: Vec<TopicPartition> [tag 10000],
        store_problems: Vec<String> [tag 10001],
    }
    struct NodeAddress { node: NodeId, host: String, port: u16 }
    struct PartitionEntry { partition: TopicPartition, state: PartitionState }

    struct Plan { targets: Vec<Target>, throttle: Option<u64>, drained_node: Option<NodeId> }
    struct Target { partition: TopicPartition, replicas: Vec<NodeId> }
}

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

impl<T: Initial> Default for Response<T> {
    fn default() -> Self {
        Self { failure: None, value: T::INITIAL }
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
