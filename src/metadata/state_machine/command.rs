//! Requests to the controller, and their results.
//!
//! The commands about elections use these terms. A replica is *trusted* to have all committed records if it is in the
//! ISR or among the eligible leader replicas (ELR, KIP-966). It becomes *untrusted* if it may have lost data, as in a
//! crash, and also *suspect* if there is a sign of an actual loss.
//!
//! In the commands about tiered storage, a *tier* is the uploaded records of one topic, and the *catalog* is the object
//! in the bucket that lists the topics and their tiers.

use std::fmt;
use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Duration;

use crate::config::{ConfigDifference, TopicConfig};
use crate::error::{Error, OtherError};
use crate::ids::{DirectoryId, IncarnationId, MetadataLogId, NodeEpoch, PartitionId};
use crate::protocol::stored_struct;
use crate::types::{LeaderEpoch, NodeId, Offset, PartitionState, ProducerId, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// A request to the controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// Sets the cluster id, unless one is already set.
    Format { cluster_id: String },
    /// Records that a cluster has a new controller.
    RecordElection { incarnation_id: IncarnationId },
    /// Makes a restored log skip the leader epochs below `first_leader_epoch`, and the producer ids below
    /// `min_producer_id`.
    FinishRestore { first_leader_epoch: LeaderEpoch, min_producer_id: ProducerId },
    /// Turns a standalone log into a cluster, unless it already is one. Existing partitions get `node` as their only
    /// replica. `leader_epoch` must be at least the highest leader epoch in those partitions. `log_id` identifies the
    /// metadata log, and must be random.
    EnableCluster { log_id: MetadataLogId, node: NodeId, leader_epoch: LeaderEpoch },
    /// Like `EnableCluster`, but also replaces the cluster id and skips the producer ids below `min_producer_id`.
    ConvertToCluster {
        cluster_id: String,
        log_id: MetadataLogId,
        node: NodeId,
        leader_epoch: LeaderEpoch,
        min_producer_id: ProducerId,
    },
    /// Creates a topic. In a cluster, a retry with the same name and id succeeds, and `assignments` has the replicas of
    /// each partition. If `assignments` is empty, the controller chooses the replicas.
    CreateTopic { name: String, id: TopicId, config: TopicConfig, assignments: Vec<Vec<NodeId>> },
    /// Creates a topic unless it exists. Fails if the existing topic has fewer partitions than `config`, or retains or
    /// protects records less than `config` asks for.
    EnsureTopic { name: String, id: TopicId, config: TopicConfig },
    /// Creates an internal topic unless it already exists.
    EnsureInternalTopic { name: String, id: TopicId, config: TopicConfig },
    /// Deletes a topic and its records.
    DeleteTopic { name: String },
    /// Deletes a topic, or replies with [`Reply::Conflict`] if it no longer exists. A retry cannot delete a newer topic
    /// with the same name.
    DeleteTopicById { id: TopicId },
    /// Increases a topic's partition count to `total`. `assignments` is as in `CreateTopic`, for the new partitions.
    AddPartitions { name: String, total: u32, assignments: Vec<Vec<NodeId>> },
    /// Replaces a topic's configuration. The partition count must not change. In a cluster, the replication factor must
    /// not change either, and an unset replication factor or minimum ISR size keeps its current value.
    SetTopicConfig { name: String, config: TopicConfig },
    /// Like `SetTopicConfig`, for a configuration that was derived from the one with this
    /// [fingerprint](TopicConfig::fingerprint). Replies with [`Reply::Conflict`] if the topic now has another one.
    UpdateTopicConfig { name: String, fingerprint: String, config: TopicConfig },
    /// Adds a topic whose partitions were found in the log directory, but are missing from the metadata. The topic
    /// retains all records until its configuration is set.
    ImportTopic { name: String, id: TopicId, partitions: u32 },
    /// Confirms that a deleted topic's directories are gone.
    CompleteDeletion { id: TopicId },
    /// Allocates a block of unused producer ids, starting at or after `min_id`.
    AllocateProducerIds { min_id: ProducerId },
    /// Changes settings of users, clients or nodes. The changes succeed or fail together.
    ChangeSettings { changes: Vec<SettingChange> },
    /// Reads a topic's partition count. The reply reflects all earlier commands.
    CountPartitions { name: String },
    /// Registers a node, which stays fenced until it has applied its own registration. A retry returns the same node
    /// epoch.
    ///
    /// Unless `previous_run` shows that the node's latest registration ended in a clean shutdown, its replicas become
    /// untrusted.
    RegisterNode { registration: Registration, previous_run: PreviousRun },
    /// Extends a node's session.
    Heartbeat(Heartbeat),
    /// Fences the nodes whose sessions have expired. The active controller submits this command itself when the
    /// earliest session expires.
    FenceExpiredNodes,
    /// Moves each partition to its target replicas, or cancels its reassignment if the target is `None`. `throttle` is
    /// in bytes per second.
    AlterReassignments { targets: SortedMap<TopicPartition, Option<Vec<NodeId>>>, throttle: Option<NonZeroU64> },
    /// Sets whether a node is excluded from receiving new replicas.
    CordonNode { node: NodeId, is_cordoned: bool },
    /// Removes a node that is not active and has no replicas. A retry succeeds.
    UnregisterNode { node: NodeId },
    /// Changes the ISRs of partitions that `node` leads. Each change succeeds or fails on its own.
    AlterPartition { node: NodeId, node_epoch: NodeEpoch, changes: Vec<IsrChange> },
    /// Reports changes in the [condition](ReplicaCondition) of replicas on `node`. Unknown replicas are ignored.
    ReportReplicas { node: NodeId, node_epoch: NodeEpoch, reports: Vec<ReplicaReport> },
    /// Elects leaders for offline partitions by comparing their replicas' logs. An outdated comparison is ignored. If
    /// `accepts_loss` is set, the best log is elected even if it may lack committed records.
    ElectByLogs { comparisons: Vec<LogComparison>, accepts_loss: bool },
    /// Reports that the leader of `leader_epoch` lacks committed `offsets` that `follower` has.
    ReportDivergence { partition: PartitionId, follower: NodeId, leader_epoch: LeaderEpoch, offsets: Range<Offset> },
    /// Records offsets that were lost in the unclean election that started the leader epoch `epoch`.
    ReportLoss { partition: PartitionId, epoch: LeaderEpoch, first_offset: Offset, end_offset: Option<Offset> },
    /// Clears a partition's loss report, provided that its latest loss started the leader epoch `epoch`.
    AcknowledgeLoss { partition: PartitionId, epoch: LeaderEpoch },
    /// Moves the leadership of each partition to its first replica, if that replica is in sync. `partitions` has the
    /// indexes for each topic, or is `None` for all partitions.
    ElectPreferredLeaders { partitions: Option<SortedMap<String, SortedSet<u32>>> },
    /// Ties a restored log to its bucket, unless it has one.
    AttachBucket { identity: super::BucketIdentity },
    /// Creates or changes a topic of a standalone log, so that it has the settings and the tier id from the catalog.
    #[cfg(feature = "tiering")]
    RestoreTopic(Box<crate::tiering::format::CatalogTopic>),
    /// Deletes a topic of a read replica, a log that follows another log's uploads, because the catalog no longer has
    /// the topic's records.
    UnfollowTopic { id: TopicId },
    /// Generates a tier id for each topic that needs one, and the identity of the bucket if the log has none yet.
    AssignMissingTiers { seed: u64 },
    /// Confirms that the catalog exists, and has listed these tiers as deleted.
    ConfirmCatalog { deleted: Vec<crate::types::TierId> },
}

/// The result of a successful [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The cluster id in effect, whether new or existing.
    Formatted { cluster_id: String },
    /// The topic was created or imported.
    Created { id: TopicId },
    /// The topic exists and is unchanged. `differences` lists the settings that differ from the request.
    AlreadyExists { id: TopicId, differences: Vec<ConfigDifference> },
    /// The caller owns `PRODUCER_ID_BLOCK_SIZE` producer ids, starting at `first`.
    ProducerIds { first: ProducerId },
    /// The partition count was increased.
    PartitionsAdded { previous_count: u32 },
    /// The topic's partition count, or 0 if it does not exist.
    PartitionCount { count: u32 },
    /// The node is registered. Images whose version is at least `node_epoch` reflect the registration.
    Registered { node_epoch: NodeEpoch },
    /// The heartbeat was accepted. Images whose version is at least `metadata_version` include any changes that the
    /// heartbeat caused. `slow_node` is the node whose disk the controller has declared slow, if any.
    Heartbeat { is_fenced: bool, metadata_version: u64, disk: DiskVerdict, slow_node: Option<NodeId> },
    /// The new state of each partition, in request order.
    PartitionsAltered { results: Vec<Result<PartitionState, IsrRejection>> },
    /// Images whose version is at least `metadata_version` reflect the reports.
    ReplicasReported { metadata_version: u64 },
    /// The leaders of `count` partitions changed.
    LeadersElected { count: usize },
    /// The command succeeded and has no result.
    Done,
    /// Nothing was changed, because the command was based on outdated metadata.
    Conflict,
}

impl Reply {
    /// The error for a reply that the command cannot have.
    pub(crate) const UNEXPECTED: Error =
        Error::Internal { reason: "the controller's reply does not match the command" };
}

stored_struct! {
    /// Sets one setting of one entity, or removes it if `value` is `None`. `Debug` omits the value.
    #[derive(Clone, PartialEq, Eq)]
    pub(crate) struct SettingChange {
        pub(crate) key: String,
        pub(crate) value: Option<String>,
    }
}

impl fmt::Debug for SettingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.key)
    }
}

stored_struct! {
    /// A node's description of itself, like Kafka's `BrokerRegistration`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct Registration {
        pub(crate) id: NodeId,
        /// A random id that changes whenever the node starts.
        pub(crate) incarnation_id: IncarnationId,
        /// A random id that is stored in the node's log directory.
        pub(crate) directory_id: DirectoryId,
        pub(crate) rack: Option<String>,
        /// Whether the node acts only as a client, and is therefore never assigned replicas.
        pub(crate) client_only: bool,
        /// The time without a heartbeat after which the node is fenced.
        pub(crate) session_timeout: Duration,
        /// The host and port at which Kafka clients reach the node.
        pub(crate) client_address: Option<(String, u16)>,
        /// The address at which the other nodes' transports reach the node.
        pub(crate) peer_address: Option<String>,
    }
}

/// The information in a node's directory about the last run that used it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PreviousRun {
    /// The node epoch of that run, if it stopped cleanly (KIP-966).
    pub(crate) clean_node_epoch: Option<NodeEpoch>,
    /// The version of the last metadata image that the directory reflects.
    pub(crate) metadata_version: u64,
    /// Whether the operating system may have restarted before the run's writes were synced.
    pub(crate) may_have_lost_unsynced_writes: bool,
}

/// The logs of an offline partition's running replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogComparison {
    pub(crate) topic_id: TopicId,
    pub(crate) partition: u32,
    /// The leader epoch in which the replicas described their logs.
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) logs: Vec<ReplicaLog>,
}

/// A replica's description of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaLog {
    pub(crate) node: NodeId,
    pub(crate) node_epoch: NodeEpoch,
    /// The latest leader epoch for which the log has every record that was committed in earlier epochs.
    pub(crate) caught_up_epoch: Option<LeaderEpoch>,
    pub(crate) end_offset: Offset,
    pub(crate) high_watermark: Offset,
    /// Whether a part of the log is waiting to be repaired from other replicas.
    pub(crate) is_corrupt: bool,
}

/// A leader's proposal for a new ISR. Both epochs identify the partition state on which the proposal is based.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IsrChange {
    pub(crate) topic_id: TopicId,
    pub(crate) partition: u32,
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) partition_epoch: u32,
    /// Each member with the node epoch of its latest fetch (KIP-903). The epoch can be `None` only for a replica that
    /// is already in the ISR.
    pub(crate) isr: Vec<(NodeId, Option<NodeEpoch>)>,
}

/// The reason why an [`IsrChange`] was rejected, named after Kafka's error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IsrRejection {
    UnknownPartition,
    /// The leader epoch is older than the partition's.
    FencedLeaderEpoch {
        current: LeaderEpoch,
    },
    /// The leader epoch is newer than the partition's.
    UnknownLeaderEpoch {
        current: LeaderEpoch,
    },
    /// The partition epoch differs from the partition's. An earlier attempt may have succeeded.
    InvalidUpdateVersion,
    /// The sender is not the leader, or the ISR is not a set of replicas that contains the leader.
    InvalidRequest,
    /// A member of the proposed ISR is fenced or offline, or its node has registered again since its latest fetch.
    IneligibleReplica(NodeId),
}

impl IsrRejection {
    /// Converts the rejection of `change` to an error. `topic` is the topic's name, if it exists.
    pub(crate) fn into_error(self, topic: Option<&str>, change: &IsrChange) -> Error {
        let Some(topic) = topic else { return Error::Other(OtherError::UnknownTopicId { id: change.topic_id }) };
        let partition = TopicPartition::from((topic, change.partition));
        let epoch = change.leader_epoch;
        match self {
            Self::UnknownPartition => Error::Other(OtherError::UnknownTopicId { id: change.topic_id }),
            Self::FencedLeaderEpoch { current } => {
                Error::Other(OtherError::FencedLeaderEpoch { partition, epoch, current })
            }
            Self::UnknownLeaderEpoch { current } => {
                Error::Other(OtherError::UnknownLeaderEpoch { partition, epoch, current })
            }
            Self::InvalidUpdateVersion => Error::Other(OtherError::StalePartitionEpoch { partition }),
            Self::InvalidRequest => Error::Other(OtherError::InvalidRequest {
                reason: format!("the ISR of {partition} must come from its leader, contain it, and list only replicas"),
            }),
            Self::IneligibleReplica(node) => Error::Other(OtherError::IneligibleReplica { partition, node }),
        }
    }
}

/// A change in the condition of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaReport {
    pub(crate) topic_id: TopicId,
    pub(crate) partition: u32,
    pub(crate) condition: ReplicaCondition,
}

/// The condition of a reported replica. `Offline`, `Incomplete` and `Intact` remove the replica from the ISR and from
/// the eligible leader replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaCondition {
    /// The replica is unusable. If it was a candidate, it becomes suspect. It can neither lead nor join the ISR until
    /// it is reported as `Incomplete` or `Intact`, or its node registers again.
    Offline,
    /// The replica is usable, but may lack records at the end of its log. If it was a candidate, it becomes suspect.
    Incomplete,
    /// The replica went offline without losing anything, for example because the process ran out of file descriptors or
    /// memory, and is usable again. It stays untrusted, as after a crash, but is no longer suspect.
    Intact,
    /// The replica is repairing a corrupt range of its log. If it is the leader, another replica takes over if
    /// possible.
    Corrupt,
    /// The replica has lost nothing, but cannot store more records. It leaves the ISR, unless the ISR would then be
    /// below its minimum size.
    Unwritable,
    /// The replica is the leader, and confirms that the partition no longer needs certain other replicas.
    ///
    /// Until this report, the controller keeps former members of the ISR as candidates for elections, and keeps the old
    /// replicas of a reassignment. It then drops those candidates or, if there are none, completes the reassignment. It
    /// ignores the report if the partition has changed since `partition_epoch`.
    ConfirmsRemoval { partition_epoch: u32 },
}

/// The state that a node reports in a heartbeat. The node does not send `voters` and `quorum_members`. The controller's
/// node fills them in when it receives the request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    pub(crate) node: NodeId,
    pub(crate) node_epoch: NodeEpoch,
    /// The version of the image that the node has applied.
    pub(crate) metadata_version: u64,
    /// The version that the node has stored in its directory. It lags behind while the disk is full.
    pub(crate) stored_version: u64,
    /// Moves the node's leaderships to other nodes, and fences the node until it registers again.
    pub(crate) shutting_down: bool,
    /// Fences the node until a heartbeat without this flag.
    pub(crate) wants_fence: bool,
    pub(crate) disk: DiskSpeed,
    /// The nodes that refuse this node's connections. Ignored unless this node is a voter. A node that refuses a
    /// majority of the voters can be fenced before its session expires.
    pub(crate) refusing_nodes: Vec<NodeId>,
    /// The current voters of the metadata quorum.
    pub(crate) voters: Vec<NodeId>,
    /// The voters and the learners. The controller unregisters the client-only nodes that have gone, except these. It
    /// unregisters none while this is `None`, which means that it has only just been elected and does not know them.
    pub(crate) quorum_members: Option<Vec<NodeId>>,
}

/// The recent speed of a node's disk. The discriminants are sent in heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DiskSpeed {
    #[default]
    Unknown = 0,
    /// Test writes finish quickly, and few other operations have been blocked.
    Responsive = 1,
    /// Operations have been blocked for most of the last few seconds, and still are.
    Stalling = 2,
    /// A controller has declared the disk slow.
    Slow = 3,
}

/// The controller's answer to a [`DiskSpeed`]. The discriminants are sent in the responses to heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DiskVerdict {
    #[default]
    Normal = 0,
    /// Another node's disk is stalling. The node must make test writes, so that the disks can be compared.
    NeedsTest = 1,
    /// The node's disk is slow, so its replicas leave each ISR that is large enough without them.
    Slow = 2,
}

impl DiskSpeed {
    pub(crate) const fn from_code(code: i8) -> Self {
        match code {
            1 => Self::Responsive,
            2 => Self::Stalling,
            3 => Self::Slow,
            _ => Self::Unknown,
        }
    }
}

impl DiskVerdict {
    pub(crate) const fn from_code(code: i8) -> Self {
        match code {
            1 => Self::NeedsTest,
            2 => Self::Slow,
            _ => Self::Normal,
        }
    }
}
