//! The cluster metadata state machine: nodes, topics, partition leaders, and producer id allocation.
//!
//! ```text
//!          CreateTopic, EnsureTopic           DeleteTopic                    CompleteDeletion
//!  (none) ─────────────────────────► active ─────────────► pending deletion ─────────────────► (none)
//!          ImportTopic               │    ▲
//!                                    └────┘
//!                         AddPartitions, SetTopicConfig
//! ```
//!
//! [`MetadataImage`] is a [`StateMachine`]: commands produce events, and only events change the state. A node creates
//! and deletes directories to match that state. [`Action::DeleteTopicDirs`] repeats until [`Command::CompleteDeletion`]
//! confirms that the directories are gone.
//!
//! After [`Command::EnableCluster`], the image also has nodes and the replicas of each partition. Deletions are then
//! never pending: each node deletes the directories whose topic id is not in the image. Events record the outcome of
//! placements and elections, so a release that changes those rules still replays the same state.
//!
//! Invariants:
//!
//! - Topic names follow Kafka's rules and have no reserved prefix.
//! - Topic ids are unique, including those of topics pending deletion.
//! - Producer id blocks never overlap.
//! - A rejected command changes nothing.
//! - The events of one command take effect together. An image that reflects only some of those events must not be
//!   published.

mod bucket;
mod codec;
mod command;
mod decide;
mod election;
mod entry_size;
mod history;
mod image;
mod leadership;
mod loss;
mod loss_report;
mod membership;
mod names;
mod node;
mod partition;
mod placement;
mod planner;
mod reassignment;
#[cfg(all(feature = "cluster", feature = "tools"))]
mod recovery;
mod replicated_topics;
mod tier_commands;
mod tiers;
mod validation;

use crate::clock::{ClockReading, MonotonicTime};
use crate::config::TopicConfig;
use crate::error::Result;
use crate::ids::{DirectoryId, IncarnationId, MetadataLogId, NodeEpoch};
use crate::protocol::stored_enum;
use crate::state_machine::{Decision, EventContext, StateMachine};
use crate::types::{LeaderEpoch, NodeId, ProducerId, TopicId};

pub(crate) use bucket::{BucketIdentity, BucketImage, TierEvent};
pub(crate) use command::{
    Command, DiskSpeed, DiskVerdict, Heartbeat, IsrChange, IsrRejection, LogComparison, PreviousRun, Registration,
    ReplicaCondition, ReplicaLog, ReplicaReport, Reply, SettingChange,
};
pub(crate) use history::{BackupPoint, MetadataPosition, SKIPPED_PRODUCER_IDS, epoch_after_restore};
pub(crate) use image::capacity::MAX_SNAPSHOT_BYTES;
pub(crate) use image::settings::{SettingName, Settings};
pub(crate) use image::{MetadataImage, TopicImage};
pub(crate) use loss_report::LossReport;
pub(crate) use membership::MAX_PEER_ADDRESS_BYTES;
pub(crate) use names::{
    OFFSETS_TOPIC, STATE_TOPIC, check_allowed_topic_name, check_cluster_id, check_topic_id, is_internal,
};
pub(crate) use node::{NodeImage, NodeStatus};
pub(crate) use partition::{PartitionImage, PartitionOrigin, PendingRemoval, Reassignment};
pub(crate) use planner::{Targets, nodes_awaiting_rebalance, plan_drain, plan_rebalance, plan_replication_factor};
pub(crate) use replicated_topics::{
    check_assignments, check_default_factor, default_replication_factor, internal_replication_factor,
};

/// The events and the reply of an accepted command.
type ControllerResult = Result<(Vec<Event>, Reply)>;

stored_enum! {
    /// A change to the cluster metadata. Events refer to topics by id, because ids, unlike names, are never reused.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) enum Event {
        /// Sets the cluster id.
        Formatted { cluster_id: String } = 0,
        TopicCreated {
            name: String,
            id: TopicId,
            config: TopicConfig,
            /// Whether the topic was found on disk instead of being created by a request.
            imported: bool,
        } = 1,
        PartitionsAdded { id: TopicId, total: u32 } = 2,
        ConfigChanged { id: TopicId, config: TopicConfig } = 3,
        TopicDeleted { id: TopicId } = 4,
        DeletionCompleted { id: TopicId } = 5,
        /// Every producer id below `next` may be in use.
        ProducerIdsAllocated { next: ProducerId } = 6,
        SettingChanged(change: SettingChange) = 7,
        /// Turns a standalone log into a cluster. `log_id` is the random id of its metadata log.
        ClusterEnabled { log_id: MetadataLogId } = 8,
        /// Replaces any earlier registration of the node. The node starts out fenced, with the node epoch `epoch`.
        NodeRegistered { registration: Registration, epoch: NodeEpoch } = 9,
        NodeStatusChanged { node: NodeId, status: NodeStatus } = 10,
        /// Records that a node has stored metadata that includes its current registration. If the node later starts
        /// with older metadata, its directory must have been restored from an old copy.
        RegistrationStored { node: NodeId } = 11,
        /// Sets whether a node is excluded from receiving new replicas.
        NodeCordoned { node: NodeId, is_cordoned: bool } = 12,
        /// Removes a node. It cannot register again with the directory `directory_id`. Without that id, the cluster
        /// *forgets* the node: it keeps nothing about it, and the node may return like a new one.
        NodeUnregistered { node: NodeId, directory_id: Option<DirectoryId> } = 13,
        /// Replaces the range of offsets that partition `index` may have lost.
        LossReportChanged { id: TopicId, index: u32, report: LossReport } = 14,
        /// Sets the state of new or existing partitions, in index order.
        PartitionsChanged { id: TopicId, partitions: Vec<(u32, PartitionImage)> } = 15,
        Tier(event: TierEvent) = 16,
        /// Starts the history of a restored log, whose partitions continue in `first_leader_epoch`.
        Restored { first_leader_epoch: LeaderEpoch } = 17,
        /// Precedes the changes of a new controller. `incarnation_id` is random, and differs for each election.
        ControllerElected { incarnation_id: IncarnationId } = 18,
    }
}

/// The number of producer ids allocated at once, as in Kafka's `ProducerIdsBlock`.
pub(crate) const PRODUCER_ID_BLOCK_SIZE: i64 = 1000;

/// A side effect that the node must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Delete the directories `name-0` to `name-(partitions - 1)` if they belong to topic `id`. A recreated topic with
    /// the same name has a different id.
    DeleteTopicDirs { name: String, id: TopicId, partitions: u32 },
}

impl StateMachine for MetadataImage {
    type Command = Command;
    type Event = Event;
    type Reply = Result<Reply>;
    type Action = Action;

    fn decide(&mut self, now: ClockReading, command: Command) -> Decision<Event, Result<Reply>> {
        let (mut events, reply) = match decide::decide(self, now.monotonic, command) {
            Ok(accepted) => accepted,
            Err(error) => return Decision::reply(Err(error)),
        };
        if let Err(error) = codec::check_storable(self, &events) {
            return Decision::reply(Err(error));
        }
        reassignment::update_resized_topics(self, &mut events);
        Decision::events(events, Ok(reply))
    }

    fn apply(&mut self, _context: EventContext, event: &Event) {
        self.apply_event(event);
    }

    fn on_loaded(&mut self, now: ClockReading) {
        self.restart_sessions(now.monotonic);
    }

    fn actions(&self, _now: ClockReading) -> Vec<Action> {
        let mut actions = Vec::new();
        for (&id, deletion) in self.pending_deletions() {
            actions.push(Action::DeleteTopicDirs { name: deletion.name.clone(), id, partitions: deletion.partitions });
        }
        actions
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        self.sessions.next_deadline()
    }
}

#[cfg(test)]
mod tests;
