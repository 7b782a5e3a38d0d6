//! Consumer groups: membership, partition assignment and committed offsets.
//!
//! [`GroupCoordinatorShard`] is a [`StateMachine`] over one partition of `__consumer_offsets`, and manages all groups
//! that hash to that partition. [`MemberStateMachine`] is the client side. They use the protocol of KIP-848: the
//! coordinator computes a target assignment and reconciles each member to it independently.
//!
//! # Epochs
//!
//! The group epoch increases when the members, subscriptions or subscribed topics change. A target assignment is
//! computed for one group epoch. A member's epoch is that of the target it has been reconciled to. During
//! reconciliation, a member moves through these phases:
//!
//! ```text
//!  Stable ── nothing to revoke, all partitions free ──► Stable, at the target epoch
//!  Stable ── partitions to revoke ──► Unrevoked ── no longer owned ──► continues as from Stable
//!  Stable ── partitions held by others ──► Unreleased, at the target epoch ── freed ──► Stable
//! ```
//!
//! An `Unrevoked` member's epoch is below the group epoch, and advances whenever it releases some of its partitions.
//!
//! # Exclusive ownership
//!
//! A partition is given to a member only if no other member has it assigned or pending revocation. A partition is
//! released when its member's heartbeats stop reporting it, or when that member leaves or exceeds the session or
//! rebalance timeout.
//!
//! The network can delay, duplicate and reorder heartbeats, and the coordinator can be reloaded. Each reload starts a
//! new `Incarnation`. To rule out stale heartbeats, a heartbeat releases partitions only if two conditions hold: its
//! sequence number is the member's highest so far, and the member has already received a response from the current
//! incarnation.
//!
//! # Leases
//!
//! A member may read for one session timeout from when its last successful heartbeat was *sent*. This period is its
//! lease. The coordinator measures the session from when that heartbeat *arrived*, so a member has always stopped
//! reading by the time it is removed. A disconnected member resumes reading after a successful heartbeat, which shows
//! that its partitions were not reassigned.
//!
//! A new coordinator does not know when the leases began. It therefore waits for the session timeout in the member's
//! record, or for the configured one if the record has none.
//!
//! If that were always a full session, repeated changes of coordinator could keep a dead member in its group. In a
//! cluster, the coordinator therefore lowers the stored timeout while the member sends no heartbeats, but never below
//! the rest of the lease. For example, after 20 s of silence in a session of 45 s, at most 25 s of the lease are left.
//! The coordinator raises the stored timeout again before it answers a heartbeat.
//!
//! The record also names the [`process`] that the member runs in. If a restarted node proves that this process has
//! ended, the member leaves at once.
//!
//! # Time
//!
//! Session and rebalance timeouts use a clock that advances by at most one second between two commands, so groups
//! survive the suspension of the process. Members expire only on [`Command::Tick`], which must be handled after all
//! commands that have already arrived. Ticks are periodic. The node submits an extra one before a command that would
//! otherwise count an expired member, such as one that describes or deletes the member's group.
//!
//! # Static membership
//!
//! Members with an instance id keep their partitions across a restart. [`HeartbeatIntent::LeaveTemporarily`] reserves
//! the assignment for one session timeout, and the next member to join with that instance id takes the assignment over.
//! If the previous member has not left, it is fenced and the new member takes over only its target assignment. The
//! partitions move once the fenced member leaves or its session expires.
//!
//! # Offsets
//!
//! A commit takes effect whole, or fails. It carries the member's current epoch, or an earlier one at which the member
//! already had each of the partitions (KIP-1251). Non-members can commit only while the group is empty. Transactional
//! commits stay pending until [`StateMachine::end_transaction`]. Offsets never expire for a subscribed topic, during a
//! rebalance, or while the group has pending transactional offsets.
//!
//! # Resets
//!
//! After a reset, only progress from the new offset can be committed. Suppose that a partition is reset to offset 0
//! while its consumer is at offset 500. Each of these rules rejects a commit of offset 500:
//!
//! - [`Command::ResetRunningGroup`] revokes the partition in the same batch. Until the owner has released it, the
//!   owner's commits for it fail. The release advances the owner's epoch, so a commit that arrives later fails too.
//! - Each offset is stored with the [`ResetId`] of its latest reset, and a commit can name the one that its sender
//!   knows. This stops a consumer that is not a member.
//! - If a transaction already has a pending offset of 500, its further commits fail. That offset precedes the reset in
//!   the log, so it cannot replace offset 0 even if the transaction commits.
//!
//! # Deleted topics
//!
//! In a cluster, a coordinator can miss the deletion of a topic. Each offset therefore stores its topic id, and is
//! ignored and deleted if the topic now has another id. A coordinator's metadata is never older than that of the
//! coordinators before it. So if it does not know a stored topic id, the topic was deleted, and cannot be a new one
//! that it has yet to learn of.
//!
//! Unknown records are skipped and stay in the log.
//!
//! # Kafka clients
//!
//! Kafka's KIP-848 clients send a [`ClientHeartbeat`], and can share a group with this crate's members. All other Kafka
//! clients use the protocol in [`classic`]. A group can change its protocol only while it is empty, and keeps its
//! offsets when it does.
//!
//! # Invariants
//!
//! - Within a group, a partition is in at most one current assignment.
//! - Epochs never decrease.
//! - A rejected command changes nothing.
//! - The replayed state depends only on the latest record of each key.

mod assign;
mod classic;
mod classic_commands;
mod client_heartbeat;
mod codec;
mod commits;
mod consumer_group;
mod decide;
mod expire;
mod heartbeat;
mod member;
mod member_size;
#[cfg(feature = "wire")]
mod memory;
mod offsets;
mod partition_set;
mod process;
mod protocol;
mod reconcile;
mod staged_group;
mod state;
mod sweep;
mod topics;
mod validation;

use std::sync::Arc;
use std::time::Duration;

use crate::clock::{ClockReading, MonotonicTime, WallBounds};
use crate::config::GroupConfig;
use crate::error::{Error, Result, Unreadable};
use crate::record::control::TransactionResult;
use crate::state_machine::{
    CoordinatorRecord, CoordinatorShard, Decision, EventContext, ProducerIdentity, StateMachine,
};
use crate::types::{Offset, ProducerId, TopicPartition};

pub(crate) use self::{commits::check_offsets, protocol::Incarnation};
#[cfg(feature = "cluster")]
pub(crate) use self::{member::INITIAL_HEARTBEAT_INTERVAL, sweep::SILENCE_INTERVAL};
pub(crate) use self::{protocol::PatternScope, topics::compile_pattern_within};
pub(crate) use classic::{
    ClassicGroupRecord, ClassicMemberRecord, ClassicReply, ClassicRequest, JoinRequest, MemberName, NameProblem,
    Protocol, SyncRequest,
};
pub(crate) use codec::{decode_partitions, encode_partitions};
#[cfg(test)]
pub(crate) use commits::REQUIRES_CURRENT_EPOCH;
pub(crate) use expire::{MAX_GRACE_PERIOD, MAX_KEEP_ALIVE_AGE};
pub(crate) use member::{
    AssignmentChanges, Contact, DEFAULT_MAX_POLL_INTERVAL, MemberConfig, MemberStateMachine, PendingRevocation,
};
pub(crate) use offsets::{CommittedOffsets, OffsetAndMetadata, OffsetCommit, OffsetSource, ResetId};
pub(crate) use partition_set::PartitionSet;
pub(crate) use process::{NodeProcess, Restart};
pub use protocol::{Assignor, GroupProtocol, GroupState};
pub(crate) use protocol::{
    ClientHeartbeat, Epoch, GroupList, GroupSnapshot, GroupSummary, HeartbeatIntent, HeartbeatRequest,
    HeartbeatResponse, MemberDescription, MemberDetails, MemberIdentity, MemberReport, OffsetsOwner,
    ReconciliationPhase, Revocation, Subscription, TransactionOffsets,
};
pub(crate) use reconcile::{AwaitedAction, AwaitedMember, CurrentAssignment};
pub(crate) use state::GroupCoordinatorShard;
pub(crate) use topics::{AssignableTopic, TopicsSnapshot, compile_pattern};
pub(crate) use validation::{check_details, check_group_id, check_timeout};

/// Maximum size of a committed offset's metadata (Kafka's `offset.metadata.max.bytes`).
pub(crate) const MAX_OFFSET_METADATA_BYTES: usize = 4096;

/// Interval between checks for expired offsets (Kafka's `offsets.retention.check.interval.ms`), except after a load.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Limits the records written by one [`Command::Tick`], [`Command::UpdateTopics`] or [`Command::Expire`]. Any remaining
/// work is rescheduled immediately.
const MAX_RECORDS_PER_COMMAND: usize = 1000;

/// A request to the group coordinator.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Command {
    /// Handles a member's heartbeat. Returns [`Reply::Heartbeat`] or [`Reply::Left`].
    Heartbeat(Box<HeartbeatRequest>),
    /// Like [`Self::Heartbeat`], for a Kafka client.
    ClientHeartbeat(Box<ClientHeartbeat>),
    /// Looks up the pattern that a member subscribes to. Returns [`Reply::Pattern`].
    FetchPattern { group: String, member_id: String },
    /// Handles a request of the classic protocol. Returns [`Reply::Classic`].
    Classic { group: String, request: Box<ClassicRequest> },
    /// Commits offsets.
    CommitOffsets {
        group: String,
        /// The committing member. `None` is accepted only if the group is empty.
        member: Option<MemberIdentity>,
        offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
        /// If set, the offsets take effect when this producer's transaction commits.
        producer: Option<ProducerIdentity>,
    },
    /// Fetches committed offsets. Returns [`Reply::Offsets`], omitting partitions that have none.
    FetchOffsets {
        group: String,
        /// `None` selects all partitions. An empty list fetches nothing, and is a *keep-alive*: an open consumer sends
        /// it so that the offsets of a group without members do not expire.
        partitions: Option<Vec<TopicPartition>>,
        /// Whether to fail if a selected partition has a pending transactional offset.
        require_stable: bool,
    },
    /// Lists the partitions that have a pending transactional offset. Returns [`Reply::Partitions`].
    PendingOffsets { group: String },
    /// Fails if the group uses KIP-848, and `member` is not one of its members at its current epoch.
    CheckFetcher { group: String, member: MemberIdentity },
    /// Creates a group that starts at `offsets`. Does nothing if the group exists.
    CreateGroup { group: String, offsets: Vec<(TopicPartition, OffsetAndMetadata)> },
    /// Stores the offsets of those partitions that have neither a committed nor a pending one.
    InitializeOffsets { group: String, offsets: Vec<(TopicPartition, OffsetAndMetadata)> },
    /// Overwrites offsets of an empty group.
    ResetOffsets { group: String, offsets: Vec<(TopicPartition, OffsetAndMetadata)> },
    /// Overwrites offsets, and takes their partitions from the members that own them.
    ResetRunningGroup { group: String, offsets: Vec<(TopicPartition, OffsetAndMetadata)> },
    /// Deletes offsets of topics that no member subscribes to.
    DeleteOffsets { group: String, partitions: Vec<TopicPartition> },
    /// Deletes an empty group and its offsets.
    DeleteGroup { group: String },
    /// Describes a group. Returns [`Reply::Description`].
    Describe { group: String },
    /// Lists all groups. Returns [`Reply::Groups`].
    List,
    /// Lists the groups that have members, or have changed at or after this offset of the coordinator's partition.
    /// Returns [`Reply::GroupList`].
    ListSince(Offset),
    /// Replaces the topic metadata. It is not persisted, so it must be sent after every load and every change. Members
    /// cannot join or renew their sessions until it has been sent.
    ///
    /// Deletes the offsets of deleted and recreated topics, and bumps the epoch of each group whose subscribed
    /// partitions changed.
    UpdateTopics(Arc<TopicsSnapshot>),
    /// Deletes every group's offsets for a topic that no longer exists.
    DeleteTopicOffsets { topic: String },
    /// Sets the configuration of all groups. It is not persisted, so it must be sent after every load. The session
    /// timeout must be the same on every node that can lead the partition.
    Configure(GroupConfig),
    /// Removes members that exceeded their session or rebalance timeout, and continues the unfinished work of
    /// [`Command::UpdateTopics`] and [`Command::DeleteTopicOffsets`].
    Tick,
    /// Deletes expired offsets, and groups that have neither members nor offsets.
    Expire,
}

/// The response to a successful [`Command`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    /// The member's epoch, assignment and timeouts.
    Heartbeat(HeartbeatResponse),
    /// The member has left the group.
    Left,
    Classic(Box<ClassicReply>),
    Partitions(Vec<TopicPartition>),
    Pattern(Option<String>),
    /// Committed offsets by partition.
    Offsets(CommittedOffsets),
    /// The state of one group.
    Description(Box<GroupSnapshot>),
    /// All groups, sorted by id.
    Groups(Vec<GroupSummary>),
    GroupList(GroupList),
    /// The command has no result to return.
    Done,
}

const UNEXPECTED_REPLY: Error = Error::Internal { reason: "the group coordinator's reply does not match the request" };

impl Reply {
    pub(crate) fn into_heartbeat(self) -> Result<HeartbeatResponse> {
        if let Self::Heartbeat(heartbeat) = self { Ok(heartbeat) } else { Err(UNEXPECTED_REPLY) }
    }

    /// Returns the committed offsets, without the negative ones that Kafka clients can commit.
    pub(crate) fn into_offsets(self) -> Result<CommittedOffsets> {
        let mut offsets = self.into_all_offsets()?;
        offsets.retain(|(_, committed)| committed.value.negative_offset.is_none());
        Ok(offsets)
    }

    pub(crate) fn into_all_offsets(self) -> Result<CommittedOffsets> {
        if let Self::Offsets(offsets) = self { Ok(offsets) } else { Err(UNEXPECTED_REPLY) }
    }

    pub(crate) fn into_description(self) -> Result<GroupSnapshot> {
        if let Self::Description(description) = self { Ok(*description) } else { Err(UNEXPECTED_REPLY) }
    }

    pub(crate) fn into_group_list(self) -> Result<GroupList> {
        if let Self::GroupList(list) = self { Ok(list) } else { Err(UNEXPECTED_REPLY) }
    }

    pub(crate) fn into_groups(self) -> Result<Vec<GroupSummary>> {
        if let Self::Groups(groups) = self { Ok(groups) } else { Err(UNEXPECTED_REPLY) }
    }
}

/// The events that a command produces and its response, or the reason it was rejected.
type CommandResult = Result<(Vec<Event>, Reply)>;

/// A state change, stored as one record. A `None` value is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Event {
    /// A committed offset (key types 0 and 1).
    OffsetCommit { group: String, partition: TopicPartition, committed: Option<OffsetCommit> },
    /// A classic group (key type 2).
    ClassicGroup { group: String, record: Option<Arc<ClassicGroupRecord>> },
    /// The group epoch (key type 3).
    GroupEpoch { group: String, epoch: Option<Epoch> },
    /// A member's details and subscription (key type 5).
    MemberMetadata { group: String, member_id: String, details: Option<Arc<MemberDetails>> },
    /// The group epoch that the target assignment was computed for (key type 6).
    TargetEpoch { group: String, epoch: Option<Epoch> },
    /// A member's target assignment (key type 7).
    TargetAssignment { group: String, member_id: String, partitions: Option<PartitionSet> },
    /// A member's current assignment (key type 8).
    CurrentAssignment { group: String, member_id: String, current: Option<CurrentAssignment> },
    /// A tombstone for the subscribed topic metadata (key type 4), which only Kafka writes.
    PartitionMetadataTombstone { group: String },
}

/// A command that the coordinator asks the node to submit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Submit [`Command::Tick`], after all commands that have already arrived.
    Tick,
    /// Submit [`Command::Expire`].
    Expire,
}

impl StateMachine for GroupCoordinatorShard {
    type Command = Command;
    type Event = Event;
    type Reply = Result<Reply>;
    type Action = Action;

    fn decide(&mut self, now: ClockReading, command: Command) -> Decision<Event, Result<Reply>> {
        self.transient.clock.step(now.monotonic);
        // If the wall clock has jumped, the true time is known only within bounds. Use the upper bound, so that a
        // retention period that starts now cannot end early.
        let wall = self.transient.wall_bounds.map_or(now.wall, |bounds| bounds.latest);
        let now = ClockReading { wall, ..now };
        let producer = match &command {
            Command::CommitOffsets { producer, .. } => *producer,
            _ => None,
        };
        match decide::decide(self, now, command) {
            Ok((events, reply)) => Decision { events, producer, reply: Ok(reply) },
            Err(error) => Decision::reply(Err(error)),
        }
    }

    fn apply(&mut self, context: EventContext, event: &Event) {
        self.apply_event(context, event);
    }

    fn end_transaction(&mut self, marker_offset: Offset, producer: ProducerIdentity, result: TransactionResult) {
        self.complete_transaction(marker_offset, producer, result);
    }

    fn on_loaded(&mut self, now: ClockReading) {
        self.start_sessions(now);
    }

    fn actions(&self, now: ClockReading) -> Vec<Action> {
        self.due_actions(now)
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        self.next_action_time()
    }
}

impl CoordinatorShard for GroupCoordinatorShard {
    /// Corrupt records can be skipped, because losing an offset commit only makes the group resume from an earlier one.
    const SKIPS_CORRUPT_RECORDS: bool = true;

    fn transactional_producer(command: &Command) -> Option<ProducerId> {
        match command {
            Command::CommitOffsets { producer: Some(producer), .. } => Some(producer.id),
            _ => None,
        }
    }

    fn set_wall_bounds(&mut self, bounds: WallBounds) {
        self.transient.wall_bounds = Some(bounds);
    }

    fn encode(event: &Event) -> CoordinatorRecord {
        codec::encode(event)
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> std::result::Result<Option<Event>, Unreadable> {
        codec::decode(key, value)
    }
}

#[cfg(test)]
mod tests;
