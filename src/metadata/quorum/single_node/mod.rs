//! A quorum with one voter, which becomes leader as soon as its vote for itself is durable.
//!
//! ```text
//!  restore ─► Persist(epoch + 1) ─ synced ─► Committed(existing entries) ─► Leadership
//!  propose ─► Persist(entries)   ─ synced ─► Committed(entries)
//! ```
//!
//! The quorum performs no I/O. `Persist`, `Committed` and `Leadership` are outputs of `poll`. A [`Persist`] asks the
//! caller to write to the Raft log atomically, and the caller reports the sync with `on_synced`. With a single voter,
//! every durable entry is committed. Each restart begins a new epoch. Proposals made between two polls share one write,
//! and several writes may be in flight.
//!
//! Invariant: `high_watermark <= synced_end <= next_index`.

use std::collections::VecDeque;
use std::fmt;
use std::mem;

use bytes::Bytes;

use super::{
    Entry, EntryId, HardState, InvalidMessage, MetadataQuorum, NotLeader, Output, Persist, PersistSeq, QuorumStatus,
    RaftLog, ReplicaStatus, Role,
};
use crate::clock::MonotonicTime;
use crate::error::Error;
use crate::ids::QuorumId;
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::invariant::debug_invariant;

/// The [`MetadataQuorum`] for a standalone log, or a cluster with one voter.
///
/// # Examples
///
/// ```
/// use bytes::Bytes;
/// use taffrail::testkit::quorum::{MetadataQuorum, Output, RaftLog, SingleNodeQuorum};
/// use taffrail::types::LeaderEpoch;
/// use taffrail::{NodeId, Offset};
///
/// let mut quorum = SingleNodeQuorum::restore(NodeId(0), &RaftLog::default())?;
/// let Some(Output::Persist(vote)) = quorum.poll() else { panic!("expected the vote") };
/// quorum.on_synced(vote.seq); // Call this after writing and syncing the vote.
/// assert!(matches!(quorum.poll(), Some(Output::Leadership { epoch: LeaderEpoch(1), .. })));
///
/// let index = quorum.propose(LeaderEpoch(1), Bytes::from_static(b"a topic"))?;
/// let Some(Output::Persist(entry)) = quorum.poll() else { panic!("expected the entry") };
/// quorum.on_synced(entry.seq);
/// assert_eq!(quorum.poll(), Some(Output::committed(index..Offset(1))));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct SingleNodeQuorum {
    node_id: NodeId,
    quorum_id: Option<QuorumId>,
    /// The latest durable epoch.
    epoch: LeaderEpoch,
    state: ElectionState,
    /// The sequence number of the last [`Persist`] emitted.
    last_seq: PersistSeq,
    /// The writes awaiting a sync, each with the end index of its entries.
    in_flight: VecDeque<(PersistSeq, Offset)>,
    /// Proposals that are not in a [`Persist`] yet.
    proposed: Vec<Entry>,
    next_index: Offset,
    /// The index after the last durable entry.
    synced_end: Offset,
    /// The index after the last entry emitted as committed.
    high_watermark: Offset,
}

impl fmt::Debug for SingleNodeQuorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SingleNodeQuorum")
            .field("node_id", &self.node_id)
            .field("epoch", &self.epoch)
            .field("high_watermark", &self.high_watermark)
            .finish_non_exhaustive()
    }
}

/// The node's progress towards leadership.
#[derive(Debug)]
enum ElectionState {
    /// The vote for this epoch has not been emitted yet.
    Starting(LeaderEpoch),
    /// The vote is in this write, which is not synced yet.
    PersistingVote(PersistSeq, LeaderEpoch),
    /// The vote is durable, but leadership has not been announced.
    Elected,
    Leader,
    Stopped(Error),
}

impl SingleNodeQuorum {
    /// Creates the quorum from a node's log. The node will become leader in the next epoch.
    ///
    /// # Errors
    ///
    /// Returns an error message if the log belongs to a quorum with other members, or its epoch is
    /// already `i32::MAX`.
    pub fn restore(node_id: NodeId, raft_log: &RaftLog) -> Result<Self, String> {
        let HardState { epoch, quorum_id, .. } = raft_log.hard_state();
        let is_only_member = match raft_log.voter_set() {
            Some(voter_set) => voter_set.members().all(|key| key.node_id == node_id),
            None => quorum_id.is_none(),
        };
        if !is_only_member {
            return Err("the metadata log is shared with other voters; enable the `raft` feature".to_owned());
        }
        let Some(new_epoch) = next_epoch(epoch) else {
            return Err(format!("cannot start a new epoch: {epoch} is the maximum"));
        };
        let end = raft_log.end_index();
        Ok(Self {
            node_id,
            quorum_id,
            epoch,
            state: ElectionState::Starting(new_epoch),
            last_seq: PersistSeq::default(),
            in_flight: VecDeque::new(),
            proposed: Vec::new(),
            next_index: end,
            synced_end: end,
            high_watermark: raft_log.start_index(),
        })
    }

    fn is_leader_of(&self, epoch: LeaderEpoch) -> bool {
        matches!(self.state, ElectionState::Leader) && epoch == self.epoch
    }

    fn leader(&self) -> Option<NodeId> {
        match self.state {
            ElectionState::Leader => Some(self.node_id),
            _ => None,
        }
    }

    fn check_invariants(&self) {
        let indexes = [self.high_watermark, self.synced_end, self.next_index];
        debug_invariant!(indexes.is_sorted(), "high watermark <= synced end <= next index: {indexes:?}");
    }

    /// Returns the next output in priority order: commits, leadership, then writes.
    fn next_output(&mut self) -> Option<Output> {
        if self.can_commit() && self.high_watermark < self.synced_end {
            let committed = self.high_watermark..self.synced_end;
            self.high_watermark = self.synced_end;
            self.check_invariants();
            return Some(Output::Committed { range: committed });
        }
        if matches!(self.state, ElectionState::Elected) {
            self.state = ElectionState::Leader;
            return Some(Output::Leadership { epoch: self.epoch, leader: Some(self.node_id) });
        }
        self.next_persist().map(Output::Persist)
    }

    /// Returns `true` once the vote is durable. Commits wait for the vote because entries from before a restart may be
    /// unsynced. They are in the same log as the vote, so syncing the vote makes them durable too.
    const fn can_commit(&self) -> bool {
        matches!(self.state, ElectionState::Elected | ElectionState::Leader)
    }

    fn next_persist(&mut self) -> Option<Persist> {
        let seq = PersistSeq(self.last_seq.0 + 1);
        let hard_state = match self.state {
            ElectionState::Starting(epoch) => {
                self.state = ElectionState::PersistingVote(seq, epoch);
                Some(HardState { epoch, vote: Some(self.node_id), quorum_id: self.quorum_id })
            }
            _ => None,
        };
        if hard_state.is_none() && self.proposed.is_empty() {
            return None;
        }
        self.last_seq = seq;
        self.in_flight.push_back((seq, self.next_index));
        let entries = mem::take(&mut self.proposed);
        Some(Persist { seq, hard_state, entries })
    }
}

impl MetadataQuorum for SingleNodeQuorum {
    fn tick(&mut self, _now: MonotonicTime) {}

    fn step(&mut self, from: NodeId, _message: &[u8]) -> Result<(), InvalidMessage> {
        Err(InvalidMessage { from, reason: format!("node {} is the only voter", self.node_id) })
    }

    fn propose(&mut self, epoch: LeaderEpoch, batch: Bytes) -> Result<Offset, NotLeader> {
        let index = self.next_index;
        if !self.is_leader_of(epoch) || index >= Offset::MAX {
            return Err(NotLeader { epoch: self.epoch, leader: self.leader() });
        }
        self.proposed.push(Entry { index, epoch, payload: batch, voter_set: None });
        self.next_index = index.plus(1);
        Ok(index)
    }

    /// Starts a new election. As the only voter, the node commits its pending entries and leads the next epoch.
    fn resign(&mut self, epoch: LeaderEpoch, _successor: Option<NodeId>) {
        if self.is_leader_of(epoch)
            && let Some(next) = next_epoch(epoch)
        {
            self.state = ElectionState::Starting(next);
        }
    }

    fn on_snapshot_created(&mut self, _last_included: EntryId, _snapshot: Bytes) {}

    fn on_synced(&mut self, synced_seq: PersistSeq) {
        while let Some(&(seq, end_index)) = self.in_flight.front()
            && seq <= synced_seq
        {
            self.synced_end = end_index;
            self.in_flight.pop_front();
        }
        if let ElectionState::PersistingVote(vote_seq, epoch) = self.state
            && vote_seq <= synced_seq
        {
            self.epoch = epoch;
            self.state = ElectionState::Elected;
        }
        self.check_invariants();
    }

    fn on_storage_error(&mut self, cause: Error) {
        if !matches!(self.state, ElectionState::Stopped(_)) {
            self.state = ElectionState::Stopped(cause);
        }
    }

    fn poll(&mut self) -> Option<Output> {
        if matches!(self.state, ElectionState::Stopped(_)) { None } else { self.next_output() }
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        None
    }

    fn status(&self) -> QuorumStatus {
        let (role, error) = match &self.state {
            ElectionState::Leader => (Role::Leader, None),
            ElectionState::Stopped(cause) => (Role::Stopped, Some(cause.clone())),
            _ => (Role::Candidate, None),
        };
        let voters =
            vec![ReplicaStatus { node_id: self.node_id, end_index: Some(self.synced_end), ..ReplicaStatus::default() }];
        QuorumStatus {
            epoch: self.epoch,
            leader: self.leader(),
            role,
            high_watermark: self.high_watermark,
            voters,
            learners: Vec::new(),
            removed_voters: Vec::new(),
            error,
        }
    }
}

fn next_epoch(epoch: LeaderEpoch) -> Option<LeaderEpoch> {
    epoch.0.checked_add(1).map(LeaderEpoch)
}

#[cfg(test)]
mod tests;
