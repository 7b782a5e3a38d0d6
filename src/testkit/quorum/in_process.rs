//! A minimal Raft for tests that start an existing cluster with several voters, in a build without the feature `raft`.
//!
//! It elects a leader and commits entries by Raft's rules, so nodes can restart. It cannot create a cluster or change
//! its voters. All members must run in one process, because a message is not encoded: the sender adds it to a shared
//! list, and sends only its index in that list. This also lets the leader offer its whole log in each message, instead
//! of tracking what each follower lacks.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{
    Entry, EntryId, HardState, InvalidMessage, MetadataQuorum, NotLeader, Output, Persist, PersistSeq, QuorumContext,
    QuorumStatus, RaftLog, RaftRecord, ReplicaKey, ReplicaStatus, Role, VoterSet,
};
use crate::clock::MonotonicTime;
use crate::error::Error;
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// Creates the quorums of the nodes of one cluster, and holds the messages that they have sent.
#[derive(Clone, Default)]
pub struct InProcessVoters {
    messages: Arc<Mutex<Vec<Message>>>,
}

impl InProcessVoters {
    /// Creates the quorum of a node from its stored log.
    ///
    /// # Errors
    ///
    /// Returns an error message if the log does not name the voters.
    pub fn restore(&self, context: &QuorumContext<'_>) -> Result<Box<dyn MetadataQuorum>, String> {
        if context.log.voter_set().is_none() {
            return Err("the metadata log does not name the voters".to_owned());
        }
        Ok(Box::new(Member {
            voters: self.clone(),
            local: context.local,
            election_timeout: context.election_timeout,
            log: Arc::new(context.log.clone()),
            snapshot: context.snapshot.clone(),
            high_watermark: context.log.start_index(),
            state: State::Follower,
            leader: None,
            announced: None,
            now: MonotonicTime(0),
            deadline: None,
            outputs: VecDeque::new(),
            last_seq: PersistSeq::default(),
            awaited_sync: None,
        }))
    }
}

impl fmt::Debug for InProcessVoters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InProcessVoters").finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Message {
    sender: ReplicaKey,
    epoch: LeaderEpoch,
    body: Body,
}

#[derive(Clone)]
enum Body {
    RequestVote { last_entry: Option<EntryId> },
    Vote,
    Append { log: Arc<RaftLog>, snapshot: Bytes, high_watermark: Offset },
    Appended { end: Offset },
}

enum State {
    Follower,
    Candidate {
        votes: Vec<NodeId>,
    },
    /// `first_index` is the index of the epoch's first entry. `ends` has the end index that each member has
    /// acknowledged.
    Leader {
        first_index: Offset,
        ends: SortedMap<NodeId, Offset>,
    },
    Stopped(Error),
}

struct Member {
    voters: InProcessVoters,
    local: ReplicaKey,
    election_timeout: Duration,
    /// The log as it is once all `outputs` have been handled.
    log: Arc<RaftLog>,
    snapshot: Bytes,
    high_watermark: Offset,
    state: State,
    /// A new leader sets this to its own id only once it has committed the first entry of its epoch.
    leader: Option<NodeId>,
    /// The content of the latest [`Output::Leadership`].
    announced: Option<(LeaderEpoch, Option<NodeId>)>,
    now: MonotonicTime,
    /// The time of a leader's next heartbeat, or of another member's next election. `None` before the first tick.
    deadline: Option<MonotonicTime>,
    outputs: VecDeque<Output>,
    last_seq: PersistSeq,
    /// The write that must be durable before the next output is emitted.
    awaited_sync: Option<PersistSeq>,
}

impl Member {
    fn epoch(&self) -> LeaderEpoch {
        self.log.hard_state().epoch
    }

    fn voter_set(&self) -> &VoterSet {
        self.log.voter_set().expect("`restore` has checked that the log names the voters")
    }

    fn is_voter(&self, key: ReplicaKey) -> bool {
        self.voter_set().voters.contains(&key)
    }

    fn majority(&self) -> usize {
        self.voter_set().voters.len() / 2 + 1
    }

    fn persist(&mut self, hard_state: Option<HardState>, entries: Vec<Entry>) {
        self.last_seq.0 += 1;
        let persist = Persist { seq: self.last_seq, hard_state, entries };
        Arc::make_mut(&mut self.log).apply_write(&persist).expect("the write should continue the log");
        self.outputs.push_back(Output::Persist(persist));
    }

    fn persist_vote(&mut self, epoch: LeaderEpoch, vote: Option<NodeId>) {
        self.persist(Some(HardState { epoch, vote, ..self.log.hard_state() }), Vec::new());
    }

    fn send(&mut self, to: NodeId, body: Body) {
        let mut messages = self.voters.messages.lock();
        let number = messages.len().to_be_bytes();
        messages.push(Message { sender: self.local, epoch: self.epoch(), body });
        self.outputs.push_back(Output::Send { to, message: Bytes::copy_from_slice(&number) });
    }

    fn broadcast(&mut self, body: &Body) {
        for member in self.voter_set().clone().members() {
            if member != self.local {
                self.send(member.node_id, body.clone());
            }
        }
    }

    fn set_leader(&mut self, leader: Option<NodeId>) {
        self.leader = leader;
        if self.announced != Some((self.epoch(), leader)) {
            self.announced = Some((self.epoch(), leader));
            self.outputs.push_back(Output::Leadership { epoch: self.epoch(), leader });
        }
    }

    /// Schedules an election after `delay`. Each node adds a different time, so that votes are not split.
    fn schedule_election(&mut self, delay: Duration) {
        let stagger = self.election_timeout / 50 * self.local.node_id.0;
        self.deadline = Some(self.now.after(delay + stagger));
    }

    fn become_follower(&mut self, leader: Option<NodeId>) {
        self.state = State::Follower;
        self.set_leader(leader);
        self.schedule_election(self.election_timeout);
    }

    fn campaign(&mut self) {
        self.schedule_election(self.election_timeout);
        if !self.is_voter(self.local) {
            return;
        }
        self.persist_vote(LeaderEpoch(self.epoch().0 + 1), Some(self.local.node_id));
        self.state = State::Candidate { votes: Vec::new() };
        self.set_leader(None);
        self.broadcast(&Body::RequestVote { last_entry: self.log.last_entry_id() });
        self.on_vote(self.local.node_id);
    }

    fn on_vote_request(&mut self, candidate: NodeId, last_entry: Option<EntryId>) {
        // Raft's rule: the candidate's log must be at least as up to date as the voter's. `None` is an empty log.
        let is_up_to_date = match (last_entry, self.log.last_entry_id()) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(theirs), Some(ours)) => (theirs.epoch, theirs.index) >= (ours.epoch, ours.index),
        };
        if is_up_to_date && self.log.hard_state().vote.is_none() {
            self.persist_vote(self.epoch(), Some(candidate));
            self.schedule_election(self.election_timeout);
            self.send(candidate, Body::Vote);
        }
    }

    fn on_vote(&mut self, voter: NodeId) {
        let majority = self.majority();
        let State::Candidate { votes } = &mut self.state else { return };
        if !votes.contains(&voter) {
            votes.push(voter);
        }
        if votes.len() >= majority {
            self.state = State::Leader { first_index: self.log.end_index(), ends: SortedMap::new() };
            // The epoch's first entry is empty. Committing it also commits the entries of earlier epochs.
            self.append(Bytes::new());
        }
    }

    fn append(&mut self, payload: Bytes) {
        self.persist(None, vec![Entry::new(self.log.end_index(), self.epoch(), payload)]);
        self.replicate();
        self.on_appended(self.local.node_id, self.log.end_index());
    }

    fn replicate(&mut self) {
        let log = Arc::clone(&self.log);
        self.broadcast(&Body::Append { log, snapshot: self.snapshot.clone(), high_watermark: self.high_watermark });
        self.deadline = Some(self.now.after(self.election_timeout / 2));
    }

    fn on_appended(&mut self, member: NodeId, end: Offset) {
        let voters = self.voter_set().voters.clone();
        let majority = self.majority();
        let State::Leader { first_index, ends } = &mut self.state else { return };
        let known_end = ends.get(&member).copied().unwrap_or(Offset::ZERO);
        ends.insert(member, end.max(known_end));
        let holders = voters.iter().filter(|voter| ends.get(&voter.node_id).is_some_and(|other| *other >= end));
        let is_on_majority = holders.count() >= majority;
        // Entries of earlier epochs are committed only together with one of this epoch.
        let includes_own_epoch = end > *first_index;
        if is_on_majority && includes_own_epoch && end > self.high_watermark {
            self.commit(end);
            self.set_leader(Some(self.local.node_id));
            self.replicate();
        }
    }

    fn commit(&mut self, end: Offset) {
        if end > self.high_watermark {
            self.outputs.push_back(Output::Committed { range: self.high_watermark..end });
            self.high_watermark = end;
        }
    }

    /// Copies what this member lacks of the leader's log.
    fn copy_log(&mut self, source: &RaftLog, snapshot: Bytes) {
        if let Some(last_included) = source.snapshot()
            && !self.contains(last_included)
        {
            let voter_set = source.voter_set_before(source.start_index()).cloned();
            self.replace_with_snapshot(RaftRecord::Snapshot(last_included, voter_set.clone()), snapshot.clone());
            self.high_watermark = source.start_index();
            self.outputs.push_back(Output::Restore { last_included, voter_set, snapshot });
        }
        let common = source.entries().partition_point(|entry| self.contains(entry.id()));
        if common < source.entries().len() {
            self.persist(None, source.entries()[common..].to_vec());
        }
    }

    /// Returns whether the log or its snapshot has an entry of the leader's log.
    fn contains(&self, id: EntryId) -> bool {
        id.index < self.log.start_index() || self.log.entry(id.index).map(Entry::id) == Some(id)
    }

    fn replace_with_snapshot(&mut self, marker: RaftRecord, snapshot: Bytes) {
        Arc::make_mut(&mut self.log).apply(marker).expect("the snapshot should be newer than the previous one");
        self.snapshot = snapshot;
    }

    fn describe(&self, members: &[ReplicaKey]) -> Vec<ReplicaStatus> {
        let mut replicas = Vec::new();
        for &ReplicaKey { node_id, directory_id } in members {
            let end_index = match &self.state {
                State::Leader { ends, .. } => ends.get(&node_id).copied(),
                _ => None,
            };
            replicas.push(ReplicaStatus { node_id, directory_id: Some(directory_id), end_index, last_contact: None });
        }
        replicas
    }
}

impl MetadataQuorum for Member {
    fn tick(&mut self, now: MonotonicTime) {
        self.now = now;
        let Some(deadline) = self.deadline else { return self.schedule_election(Duration::ZERO) };
        match self.state {
            _ if now < deadline => {}
            State::Leader { .. } => self.replicate(),
            State::Follower | State::Candidate { .. } => self.campaign(),
            State::Stopped(_) => {}
        }
    }

    fn step(&mut self, from: NodeId, message: &[u8]) -> Result<(), InvalidMessage> {
        let number = message.try_into().ok().map(usize::from_be_bytes);
        let Some(message) = number.and_then(|number| self.voters.messages.lock().get(number).cloned()) else {
            return Err(InvalidMessage { from, reason: "the message was not sent in this process".to_owned() });
        };
        let Message { sender, epoch, body } = message;
        let is_from_member = self.voter_set().members().any(|member| member == sender);
        // A leader may have joined the quorum in an entry that this member lacks.
        let is_from_leader = matches!(body, Body::Append { .. });
        if matches!(self.state, State::Stopped(_)) || !(is_from_member || is_from_leader) {
            return Ok(());
        }
        if epoch < self.epoch() {
            return Ok(());
        }
        if epoch > self.epoch() {
            self.persist_vote(epoch, None);
            if matches!(self.state, State::Leader { .. }) {
                self.schedule_election(Duration::ZERO);
            }
            self.state = State::Follower;
            self.set_leader(None);
        }
        match body {
            Body::RequestVote { last_entry } => self.on_vote_request(from, last_entry),
            Body::Vote if self.is_voter(sender) => self.on_vote(from),
            Body::Vote => {}
            Body::Append { log, snapshot, high_watermark } => {
                self.become_follower(Some(from));
                self.copy_log(&log, snapshot);
                self.commit(high_watermark);
                self.send(from, Body::Appended { end: log.end_index() });
            }
            Body::Appended { end } => self.on_appended(from, end),
        }
        Ok(())
    }

    fn propose(&mut self, epoch: LeaderEpoch, batch: Bytes) -> Result<Offset, NotLeader> {
        if self.leader != Some(self.local.node_id) || epoch != self.epoch() {
            return Err(NotLeader { epoch: self.epoch(), leader: self.leader });
        }
        let index = self.log.end_index();
        self.append(batch);
        Ok(index)
    }

    fn resign(&mut self, epoch: LeaderEpoch, _successor: Option<NodeId>) {
        if self.leader == Some(self.local.node_id) && epoch == self.epoch() {
            self.become_follower(None);
            // The other voters time out first.
            self.schedule_election(self.election_timeout * 2);
        }
    }

    fn on_snapshot_created(&mut self, last_included: EntryId, snapshot: Bytes) {
        self.replace_with_snapshot(self.log.snapshot_marker(last_included), snapshot);
    }

    fn on_synced(&mut self, seq: PersistSeq) {
        if self.awaited_sync.is_some_and(|awaited| awaited <= seq) {
            self.awaited_sync = None;
        }
    }

    fn on_storage_error(&mut self, cause: Error) {
        self.state = State::Stopped(cause);
        self.leader = None;
        self.outputs.clear();
    }

    fn poll(&mut self) -> Option<Output> {
        if self.awaited_sync.is_some() {
            return None;
        }
        let output = self.outputs.pop_front()?;
        if let Output::Persist(persist) = &output {
            self.awaited_sync = Some(persist.seq);
        }
        Some(output)
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        if matches!(self.state, State::Stopped(_)) { None } else { self.deadline }
    }

    fn status(&self) -> QuorumStatus {
        let (role, error) = match &self.state {
            State::Stopped(cause) => (Role::Stopped, Some(cause.clone())),
            // An elected leader counts as a candidate until it has committed an entry, which sets `self.leader`.
            State::Leader { .. } if self.leader.is_some() => (Role::Leader, None),
            State::Leader { .. } | State::Candidate { .. } => (Role::Candidate, None),
            State::Follower if self.is_voter(self.local) => (Role::Follower, None),
            State::Follower => (Role::Observer, None),
        };
        QuorumStatus {
            epoch: self.epoch(),
            leader: self.leader,
            role,
            high_watermark: self.high_watermark,
            voters: self.describe(&self.voter_set().voters),
            learners: self.describe(&self.voter_set().learners),
            removed_voters: self.voter_set().removed.clone(),
            error,
        }
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member").field("local", &self.local).field("epoch", &self.epoch()).finish_non_exhaustive()
    }
}
