//! The consensus interface through which the controller commits metadata, and the Raft log that stores the entries.

pub(crate) mod raft_log;
pub(crate) mod record;
mod single_node;
mod voter_set;

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::clock::MonotonicTime;
use crate::error::Error;
use crate::ids::{DirectoryId, QuorumId};
use crate::protocol::stored_struct;
use crate::types::{LeaderEpoch, NodeId, Offset};

pub use raft_log::{RaftLog, RaftLogLoader};
pub use single_node::SingleNodeQuorum;
pub(crate) use voter_set::MAX_VOTERS;
pub use voter_set::{ReplicaKey, VoterChange, VoterChangeError, VoterSet};

/// Creates a quorum, or describes why that is not possible. A node calls it at startup and after a storage error.
pub type QuorumFactory = dyn Fn(&QuorumContext<'_>) -> Result<Box<dyn MetadataQuorum>, String> + Send + Sync;

/// The stored state and the settings from which a [`QuorumFactory`] creates a quorum.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QuorumContext<'a> {
    /// The identity of this node.
    pub local: ReplicaKey,
    /// The voters with which the quorum is first created. Empty if this node's directory was not formatted for one of
    /// those voters. Once the log has a voter set, that set takes precedence.
    pub initial_voters: &'a [NodeId],
    /// The stored log.
    pub log: &'a RaftLog,
    /// The content of the snapshot that [`RaftLog::snapshot`] identifies. Empty if there is no snapshot.
    pub snapshot: Bytes,
    /// The minimum time without contact with the leader after which a voter starts an election.
    pub election_timeout: Duration,
    /// The maximum size of the message in an [`Output::Send`], in bytes.
    pub max_message_bytes: usize,
    /// The seed for all random choices. It differs for each node and each start.
    pub seed: u64,
}

impl<'a> QuorumContext<'a> {
    /// Creates a context for a test, with an empty snapshot, an election timeout of 1 second and messages of at most 1
    /// MiB.
    #[must_use]
    pub const fn new(local: ReplicaKey, initial_voters: &'a [NodeId], log: &'a RaftLog, seed: u64) -> Self {
        Self {
            local,
            initial_voters,
            log,
            snapshot: Bytes::new(),
            election_timeout: Duration::from_secs(1),
            max_message_bytes: 1 << 20,
            seed,
        }
    }
}

/// A sans-IO consensus protocol that agrees on one sequence of entries.
///
/// Methods must not block or panic, whatever a peer sends. After each call, the node calls [`poll`](Self::poll) until
/// it returns `None` and handles the outputs in order. It reports each finished sync with
/// [`on_synced`](Self::on_synced).
///
/// Implementations must follow these rules:
///
/// 1. **Persist first.** An [`Output::Send`] or [`Output::Committed`] is emitted only after every [`Output::Persist`]
///    that it depends on has been reported as synced. The log that the quorum was restored from counts as synced.
/// 2. **Commits are contiguous.** [`Output::Committed`] ranges have no gaps or overlaps. The first starts after the
///    restored snapshot, or at 0. After an [`Output::Restore`], the next starts after `last_included`. A committed
///    entry never changes and is identical on every node.
/// 3. **Epochs never decrease**, even across restarts. An epoch has at most one leader. A node that restarts or steps
///    down cannot lead the same epoch again. Each [`Output::Leadership`] differs from the previous one.
/// 4. **Commits precede leadership.** A node announces its own leadership only after emitting all earlier commits.
///    Until then it rejects proposals.
/// 5. **Messages may be lost, duplicated or reordered.** The quorum retransmits them, and splits snapshots and entries
///    that exceed [`QuorumContext::max_message_bytes`].
/// 6. **Storage errors are fatal.** After [`on_storage_error`](Self::on_storage_error), the quorum emits and accepts
///    nothing, and [`status`](Self::status) reports the cause. An invalid message from a peer only returns an error and
///    changes nothing.
/// 7. **A proposal may be lost.** After an epoch change, its outcome is unknown until some entry is committed at its
///    index.
/// 8. **A voter is a [`ReplicaKey`].** A node with a new directory id neither votes nor acknowledges entries under
///    its old identity, even if it was formatted as an initial voter again.
pub trait MetadataQuorum: fmt::Debug + Send {
    /// Advances the quorum's timers to `now`, which never decreases. The node calls this at the
    /// [`deadline`](Self::deadline), and before it gives the quorum new messages or requests.
    fn tick(&mut self, now: MonotonicTime);

    /// Processes a message that node `from` emitted as [`Output::Send`].
    ///
    /// # Errors
    ///
    /// Returns [`InvalidMessage`] if the message is not valid for this quorum. The state is unchanged.
    fn step(&mut self, from: NodeId, message: &[u8]) -> Result<(), InvalidMessage>;

    /// Proposes `batch` as one atomic entry, and returns the index that it will have if it commits in `epoch`.
    ///
    /// `batch` must not be empty. Empty entries are reserved for the implementation, and the controller skips them.
    ///
    /// # Errors
    ///
    /// Returns [`NotLeader`] if this node is not the leader of `epoch`. Nothing is proposed.
    fn propose(&mut self, epoch: LeaderEpoch, batch: Bytes) -> Result<Offset, NotLeader>;

    /// Resigns as leader of `epoch`, preferring `successor` as the next leader. Does nothing in any other epoch.
    fn resign(&mut self, epoch: LeaderEpoch, successor: Option<NodeId>);

    /// Starts a change of the voters, which is complete once [`status`](Self::status) shows it. Like a proposal, the
    /// change may be lost. Repeating it is harmless.
    ///
    /// # Errors
    ///
    /// Returns a [`VoterChangeError`] if the change was not started. The default implementation rejects every change.
    fn change_voters(&mut self, _epoch: LeaderEpoch, _change: VoterChange) -> Result<(), VoterChangeError> {
        let reason = "the active controller cannot change the voters; build it with the `raft` feature";
        Err(VoterChangeError::Rejected(reason.to_owned()))
    }

    /// Reports that the committed entries up to `last_included` were replaced by the durable `snapshot`. The quorum
    /// sends the snapshot to the members that lack those entries.
    fn on_snapshot_created(&mut self, last_included: EntryId, snapshot: Bytes);

    /// Reports that every [`Persist`] up to and including `seq` is durable. Duplicate and out-of-order reports are
    /// allowed.
    fn on_synced(&mut self, seq: PersistSeq);

    /// Reports that writing or syncing the log failed, so its contents are unknown. This stops the quorum.
    fn on_storage_error(&mut self, cause: Error);

    /// Returns the next output, or `None` if there is none.
    fn poll(&mut self) -> Option<Output>;

    /// Returns the time at which [`tick`](Self::tick) must next be called, if any.
    fn deadline(&self) -> Option<MonotonicTime>;

    /// Returns the state of the quorum as seen by this node.
    fn status(&self) -> QuorumStatus;
}

/// A request or notification from the quorum to the node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Output {
    /// Write this to the log, sync it, and call [`MetadataQuorum::on_synced`].
    Persist(Persist),
    /// Send a message.
    #[non_exhaustive]
    Send {
        /// The recipient.
        to: NodeId,
        /// The bytes to pass to the recipient's [`MetadataQuorum::step`].
        message: Bytes,
    },
    /// The entries in this index range are committed. The range is never empty.
    #[non_exhaustive]
    Committed {
        /// The indexes of the newly committed entries.
        range: Range<Offset>,
    },
    /// Replace all state with this snapshot. The node makes the snapshot and all earlier writes durable before it polls
    /// again, or reports a storage error.
    #[non_exhaustive]
    Restore {
        /// The last entry included in the snapshot.
        last_included: EntryId,
        /// The voter set as of that entry, if one had been recorded.
        voter_set: Option<VoterSet>,
        /// The serialized state.
        snapshot: Bytes,
    },
    /// A new epoch started, its leader became known, or its leader was lost.
    #[non_exhaustive]
    Leadership {
        /// The epoch.
        epoch: LeaderEpoch,
        /// The leader of the epoch, if known.
        leader: Option<NodeId>,
    },
}

impl Output {
    /// Creates an [`Output::Committed`].
    #[must_use]
    pub fn committed(range: Range<Offset>) -> Self {
        Self::Committed { range }
    }

    /// Creates an [`Output::Leadership`].
    #[must_use]
    pub fn leadership(epoch: LeaderEpoch, leader: Option<NodeId>) -> Self {
        Self::Leadership { epoch, leader }
    }
}

/// State that must be written to the log atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Persist {
    /// The sequence number, which starts at 1 and increases by one with each write.
    pub seq: PersistSeq,
    /// The hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// New entries with consecutive indexes. They replace all existing entries from the first index onwards.
    pub entries: Vec<Entry>,
}

/// The sequence number of a [`Persist`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PersistSeq(pub u64);

stored_struct! {
    /// An entry in the Raft log.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct Entry {
        /// The index in the log. Indexes are consecutive and start at 0.
        pub index: Offset,
        /// The epoch in which it was proposed.
        pub epoch: LeaderEpoch,
        /// The proposed bytes. Empty for an entry that the quorum created itself.
        pub payload: Bytes,
        /// The new members of the quorum, if this entry changes them. The payload of such an entry is empty.
        pub voter_set: Option<VoterSet>,
    }
}

impl Entry {
    /// Creates an entry that does not change the voter set.
    #[must_use]
    pub const fn new(index: Offset, epoch: LeaderEpoch, payload: Bytes) -> Self {
        Self { index, epoch, payload, voter_set: None }
    }

    /// Returns the entry's index and epoch.
    #[must_use]
    pub const fn id(&self) -> EntryId {
        EntryId { index: self.index, epoch: self.epoch }
    }
}

stored_struct! {
    /// Identifies an entry. Entries with the same index and epoch are identical.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct EntryId {
        /// The index in the log.
        pub index: Offset,
        /// The epoch in which it was proposed.
        pub epoch: LeaderEpoch,
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (epoch {})", self.index, self.epoch)
    }
}

stored_struct! {
    /// The election state that a voter must persist: Raft's `currentTerm` and `votedFor`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct HardState {
        /// The latest epoch that the node has seen.
        pub epoch: LeaderEpoch,
        /// The candidate that the node voted for in that epoch, if any.
        pub vote: Option<NodeId>,
        /// Identifies the quorum that the log belongs to, so that logs with separate histories are never merged. It is
        /// `None` if the log is empty or has only been used by a [`SingleNodeQuorum`].
        pub quorum_id: Option<QuorumId>,
    }
}

/// The state of the quorum as seen by one node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QuorumStatus {
    /// The latest epoch that is durable on this node.
    pub epoch: LeaderEpoch,
    /// The leader of that epoch, if known.
    pub leader: Option<NodeId>,
    /// This node's role.
    pub role: Role,
    /// The index after the last committed entry.
    pub high_watermark: Offset,
    /// The voters, as of the latest change that this node knows to be committed.
    pub voters: Vec<ReplicaStatus>,
    /// The members that become voters once they have caught up with the leader's log.
    pub learners: Vec<ReplicaStatus>,
    /// The nodes that were removed from the quorum, and not added again.
    pub removed_voters: Vec<NodeId>,
    /// The error that stopped the quorum, if any. The node then restores the quorum from its log. If the error is
    /// [`Error::InvalidLogDir`], the node stops instead, and reports that error with the path of its directory.
    pub error: Option<Error>,
}

/// The identity and progress of a voter or learner. Equivalent to Kafka's `QuorumInfo.ReplicaState`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// The id of the node.
    pub node_id: NodeId,
    /// The id of its log directory, if the log records it.
    pub directory_id: Option<DirectoryId>,
    /// The index after the last entry that the member has acknowledged. Only the leader knows it.
    pub end_index: Option<Offset>,
    /// The time of the member's latest response. Only the leader knows it.
    pub last_contact: Option<MonotonicTime>,
}

/// A node's role in the current epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// The node accepts proposals.
    Leader,
    /// The node is seeking election.
    Candidate,
    /// The node replicates the leader's log.
    Follower,
    /// The node replicates the leader's log, but is not a voter yet.
    Learner,
    /// The node is not a member of the quorum.
    Observer,
    /// The node stopped after an error.
    Stopped,
}

/// The error returned when a node is not the leader of a proposal's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node is not the leader of the requested epoch; the current epoch is {epoch}{}",
    leader.map_or_default(|id| format!(", led by node {id}"))
)]
#[non_exhaustive]
pub struct NotLeader {
    /// The latest epoch known to this node.
    pub epoch: LeaderEpoch,
    /// The leader of that epoch, if known.
    pub leader: Option<NodeId>,
}

/// The error returned for a message that is malformed or does not belong to this quorum.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid quorum message from node {from}: {reason}")]
#[non_exhaustive]
pub struct InvalidMessage {
    /// The sender.
    pub from: NodeId,
    /// The reason that the message was rejected.
    pub reason: String,
}
