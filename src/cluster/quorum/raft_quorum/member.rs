//! Connects the Raft engine to the other members: checks identities, and dispatches messages and timers.
//!
//! `RaftQuorum` forwards its calls to [`Member`]. A member is identified by its node id and the random *directory id*
//! of its metadata log. Messages also carry a *quorum id*, so that two separately created logs are never mixed.
//!
//! Before a new quorum exists, its initial voters learn each other's directory ids. This is called *discovery*.
//!
//! Raft assumes that a member never forgets a vote or an entry, but a node can be restored from an old copy of its
//! directory. To detect that, members ask each other for a [`VoterState`], which describes a log:
//!
//! - After every start, the [`VoteGuard`] collects the states of the other voters, and restricts this node's votes.
//! - A leader that is the only voter expects no *rival*: another node that campaigns or acts as a leader. If one
//!   appears, the leader asks for its state. Either the rival has missed its own removal, or this node is *outdated*: a
//!   copy from before other voters were added. An outdated node stops.
//! - The real quorum may have removed the outdated node, or know it under a newer directory id, and so send it no Raft
//!   messages. A leader therefore keeps sending notices to the removed voters. A sole voter also treats the sender of
//!   any message that is addressed to its node id, but not to its directory id, as a rival.

use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::discovery::Discovery;
use super::election_timer::ELECTION_TICKS;
use super::engine::{Engine, HEARTBEAT_TICKS};
use super::leader::LeaderState;
use super::message::{
    Body, Chunk, DiscoveryRequest, HEADER_BYTES, Header, MAX_APPEND_BYTES, MESSAGE_OVERHEAD_BYTES, VoterState, require,
};
use super::outbox::Outbox;
use super::storage::to_raft_id;
use super::transfers::{IncomingTransfer, OutgoingTransfers, Receipt};
use super::vote_guard::{LogEnd, VoteGuard};
use crate::clock::MonotonicTime;
use crate::ids::{DirectoryId, QuorumId};
use crate::metadata::quorum::{
    EntryId, NotLeader, QuorumContext, QuorumStatus, ReplicaKey, ReplicaStatus, Role, VoterChange, VoterChangeError,
};
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::mutants;

/// Stands in for the directory id of a recipient if the sender does not know it.
const UNKNOWN_DIRECTORY: DirectoryId = DirectoryId([0; 16]);

/// This node's part in the quorum. Every call that changes its state must be followed by [`Member::flush`].
pub(super) struct Member {
    local: ReplicaKey,
    engine: Engine,
    /// Holds the outputs for the node, such as messages to send, until the log writes that precede them are synced.
    pub(super) outbox: Outbox,
    /// Collects the directory ids of the initial voters. Set only on such a voter, until its log belongs to a quorum.
    discovery: Option<Discovery>,
    /// Set while this node is the leader.
    leader: Option<LeaderState>,
    vote_guard: VoteGuard,
    outgoing: OutgoingTransfers,
    incoming: IncomingTransfer,
    /// The header of the message being processed. Responses are addressed with it, because the sender may be missing
    /// from this node's voter set.
    current_header: Option<Header>,
    /// The quorum id in the latest Raft message. It stands in for this node's own while the log is empty.
    offered_quorum_id: Option<QuorumId>,
    /// Whether this node was the only voter the last time that it was the leader.
    has_led_alone: bool,
    /// Whether a rival has shown that this node is an old copy.
    is_outdated: bool,
    /// The earliest time at which this node, as the leader, contacts the removed voters again.
    next_notice_at: MonotonicTime,
    max_message_bytes: usize,
    tick_interval: Duration,
    /// The time of the engine's latest tick.
    last_tick: Option<MonotonicTime>,
    now: MonotonicTime,
}

impl Member {
    pub(super) fn new(context: &QuorumContext<'_>) -> Result<Self, String> {
        require(
            context.max_message_bytes >= 2 * MESSAGE_OVERHEAD_BYTES,
            "the maximum message size must be at least 256 bytes",
        )?;
        require(context.election_timeout >= Duration::from_millis(1), "the election timeout must be at least 1 ms")?;
        let payload_bytes = (context.max_message_bytes - MESSAGE_OVERHEAD_BYTES).min(MAX_APPEND_BYTES);
        let engine = Engine::new(context, payload_bytes)?;
        let mut vote_guard = VoteGuard::new(context.local.node_id, context.seed, context.election_timeout);
        vote_guard.add_voters(&engine.voter_set().voters);
        let discovery = Discovery::new(context);
        let is_joining = context.log.hard_state().quorum_id.is_none() && discovery.is_none();
        if is_joining {
            // A node that joins an existing quorum has a new identity, so it cannot have forgotten any votes.
            vote_guard.end();
        }
        Ok(Self {
            local: context.local,
            engine,
            vote_guard,
            outbox: Outbox::new(context.log),
            discovery,
            leader: None,
            outgoing: OutgoingTransfers::new(payload_bytes, context.seed),
            incoming: IncomingTransfer::default(),
            current_header: None,
            offered_quorum_id: None,
            has_led_alone: false,
            is_outdated: false,
            next_notice_at: MonotonicTime::default(),
            max_message_bytes: context.max_message_bytes,
            tick_interval: context.election_timeout / ELECTION_TICKS.into(),
            last_tick: None,
            now: MonotonicTime::default(),
        })
    }

    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        let Some(last_tick) = self.last_tick else { return Some(self.now) };
        let timeout = self.engine.ticks_until_step().map(|ticks| last_tick.after(self.duration_of(ticks)));
        let discovery_deadline = self.discovery.as_ref().and_then(Discovery::deadline);
        [timeout, discovery_deadline, self.vote_guard.deadline()].into_iter().flatten().min()
    }

    fn duration_of(&self, ticks: u32) -> Duration {
        self.tick_interval.saturating_mul(ticks)
    }

    fn heartbeat_interval(&self) -> Duration {
        self.tick_interval * u32::from(HEARTBEAT_TICKS)
    }

    pub(super) fn tick(&mut self, now: MonotonicTime) {
        self.now = now;
        if let Some(leader) = &mut self.leader {
            leader.set_time(now);
        }
        let ticks = self.take_due_ticks(now);
        self.vote_guard.update(self.engine.log_end(), now);
        for voter in self.vote_guard.due_requests(now, self.heartbeat_interval()) {
            self.request_state(voter);
        }
        for _ in 0..ticks {
            let may_lead = self.vote_guard.allows_leading(self.engine.log_end());
            let has_sent_heartbeats = self.engine.tick(may_lead);
            if has_sent_heartbeats {
                self.on_heartbeat();
            }
        }
    }

    /// Returns the number of ticks by which the engine must advance, and moves `last_tick` past them.
    ///
    /// Suppose that a leader's next heartbeat is due in 10 ticks. After 4.5 ticks, this returns 4, and the half tick
    /// counts towards the next call. After a pause of 500 ticks, it returns 10, and the other 490 are dropped.
    fn take_due_ticks(&mut self, now: MonotonicTime) -> u32 {
        let last_tick = self.last_tick.unwrap_or(now);
        let elapsed_ticks = now.since(last_tick).as_nanos() / self.tick_interval.as_nanos();
        let elapsed_ticks = u32::try_from(elapsed_ticks).unwrap_or(u32::MAX);
        let ticks_until_step = self.engine.ticks_until_step().unwrap_or(0);
        if elapsed_ticks > ticks_until_step {
            // After a pause or a slow write, advance by only one step and drop the remaining ticks. Peers then have
            // time to respond before the next timeout.
            self.last_tick = Some(now);
            ticks_until_step
        } else {
            self.last_tick = Some(last_tick.after(self.duration_of(elapsed_ticks)));
            elapsed_ticks
        }
    }

    fn on_heartbeat(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.on_heartbeat(self.engine.log().end_index());
        }
        for (to, chunk) in self.outgoing.on_heartbeat() {
            self.send(to, &Body::Chunk(chunk));
        }
        // The `raft` crate pauses appends to a member after sending it a snapshot. Resume the appends once no chunks
        // are being sent to that member.
        let voter_set = self.engine.voter_set().clone();
        for member in voter_set.members() {
            if !self.outgoing.is_sending_to(member) {
                self.engine.finish_snapshot(member);
            }
        }
        // Notify the removed voters once per election timeout. If one of them is restored from a copy in which it was
        // the only voter, it leads alone and contacts nobody. Only this notice can show it that it is outdated.
        if self.now >= self.next_notice_at {
            self.next_notice_at = self.now.after(self.duration_of(ELECTION_TICKS.into()));
            for &node_id in &voter_set.removed {
                self.notify_removed(ReplicaKey { node_id, directory_id: UNKNOWN_DIRECTORY });
            }
        }
    }

    /// Processes a message, or describes why it is invalid.
    pub(super) fn step(&mut self, sender: NodeId, message: &[u8]) -> Result<(), String> {
        let (header, body) = Header::decode(message)?;
        let Header { from, to, .. } = header;
        require(from.node_id == sender && sender != self.local.node_id, "the message names the wrong sender")?;
        require(to.node_id == self.local.node_id, "the message is addressed to another node")?;
        let mut is_for_other_directory = to != self.local;
        mutants::inject!(CLUSTER_WIPED_VOTER_VOTES, is_for_other_directory = false);
        let body = Body::decode(body)?;
        // Ignore messages for this node's previous directory id, which peers send until the voter set is updated. The
        // sender of a discovery request does not know any directory id yet.
        if is_for_other_directory && !matches!(body, Body::DiscoveryRequest(_)) {
            // If this node is the only voter, the sender may know a later voter set, which lacks this directory.
            if self.has_led_alone && self.can_follow(header.quorum_id) {
                self.request_state(from);
            }
            return Ok(());
        }
        let precedes_quorum = matches!(body, Body::DiscoveryRequest(_) | Body::DiscoveryResponse { .. });
        require(
            precedes_quorum || self.can_follow(header.quorum_id),
            "the sender's metadata log was created separately from this node's; check that each node has the right \
             directory",
        )?;
        match body {
            Body::DiscoveryRequest(request) => self.on_discovery_request(from, request)?,
            Body::DiscoveryResponse { round } => {
                if let Some(discovery) = &mut self.discovery {
                    discovery.on_response(from, round);
                }
            }
            Body::Raft(message) => self.step_raft(header, message.into_message()?)?,
            Body::Removed { term, index } => self.engine.on_removed(term, index),
            Body::StateRequest { round } => {
                self.current_header = Some(header);
                self.send(from, &Body::StateResponse(self.engine.state(round)));
            }
            Body::StateResponse(state) => self.on_voter_state(from, &state)?,
            Body::EntriesLost => self.engine.reset_progress(from),
            Body::Chunk(chunk) => self.receive_chunk(header, &chunk)?,
            Body::ChunkResponse { transfer_id, position } => {
                if let Some(chunk) = self.outgoing.on_response(from, transfer_id, position) {
                    self.send(from, &Body::Chunk(chunk));
                }
            }
        }
        Ok(())
    }

    fn on_discovery_request(&mut self, from: ReplicaKey, request: DiscoveryRequest) -> Result<(), String> {
        let Some(discovery) = &self.discovery else { return Ok(()) };
        if discovery.accepts(request)? {
            // The quorum does not exist yet, so this node cannot have forgotten any votes.
            self.vote_guard.end();
            self.send(from, &Body::DiscoveryResponse { round: request.round });
        }
        Ok(())
    }

    /// Handles the response to a `StateRequest`, which was sent either to a rival or for the vote guard.
    fn on_voter_state(&mut self, from: ReplicaKey, state: &VoterState) -> Result<(), String> {
        self.engine.check_term(state.term)?;
        // Ignore a response to a request from before this node restarted.
        if state.round != self.vote_guard.round() {
            return Ok(());
        }
        if self.has_led_alone {
            self.on_rival_state(from, state);
        } else if self.engine.is_outdated_sole_voter(state) {
            // The sender is an old copy from when it was the only voter, so its log must not restrict this node's
            // votes.
            self.vote_guard.ignore(from);
        } else {
            let was_expected = self.vote_guard.on_response(from, state, self.now);
            if was_expected {
                self.engine.observe_term(state.term);
                self.vote_guard.update(self.engine.log_end(), self.now);
            }
        }
        Ok(())
    }

    /// Decides, on a sole voter, whether its own log or that of a rival is outdated.
    ///
    /// Suppose that this node's latest voter set is at index 1. If the rival has committed a different set at index 20,
    /// this node is an old copy. If this node's set is at index 30 instead, and lacks the rival, the rival has missed
    /// its removal.
    fn on_rival_state(&mut self, rival: ReplicaKey, state: &VoterState) {
        if self.engine.lacks_voter_change(state) {
            // Only a committed change proves that this node is outdated. An uncommitted one may have been overwritten.
            self.is_outdated = state.committed_index >= state.voter_set_index;
        } else if !self.is_member(rival) && self.engine.can_change_voters() {
            self.notify_removed(rival);
        }
    }

    fn is_member(&self, key: ReplicaKey) -> bool {
        self.engine.voter_set().members().any(|member| member == key)
    }

    /// Returns `true` if this node has turned out to be a copy from when it was the only voter. It may have committed
    /// entries of its own since it started, so it cannot follow the real leader.
    pub(super) const fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Returns `true` if the log belongs to the given quorum, or is still empty.
    fn can_follow(&self, quorum_id: QuorumId) -> bool {
        let log = self.engine.log();
        match log.hard_state().quorum_id {
            Some(own_id) => own_id == quorum_id,
            None => log.last_entry_id().is_none(),
        }
    }

    /// Passes a Raft message to the engine, unless that is unsafe because one of the two nodes may be an old copy.
    fn step_raft(&mut self, header: Header, message: Message) -> Result<(), String> {
        let kind = message.msg_type;
        let is_from_candidate = matches!(kind, MessageType::MsgRequestPreVote | MessageType::MsgRequestVote);
        let is_from_leader =
            matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot);
        // The only voter must not follow a rival before it knows whose log is outdated. `on_rival_state` decides that.
        if self.has_led_alone && (is_from_candidate || is_from_leader) {
            self.request_state(header.from);
            return Ok(());
        }
        self.offered_quorum_id = Some(header.quorum_id);
        // The vote guard must also ask the voters that this node's log does not list. A candidate may be such a voter.
        // During discovery, the log lists no voters at all, so any sender may be one.
        if is_from_candidate || self.discovery.is_some() {
            self.vote_guard.add_voters(&[header.from]);
        }
        if self.must_abstain(&message) {
            return Ok(());
        }
        let has_lost_entries = self.engine.has_lost_entries(&message);
        self.engine.step(header.from, message)?;
        self.current_header = Some(header);
        if has_lost_entries {
            self.send(header.from, &Body::EntriesLost);
        }
        self.note_contact(header.from, kind);
        Ok(())
    }

    /// On a leader, records that a member has responded, or tells a former member that it was removed.
    fn note_contact(&mut self, from: ReplicaKey, kind: MessageType) {
        let is_member = self.is_member(from);
        match kind {
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if is_member => {
                if let Some(leader) = &mut self.leader {
                    leader.on_response(from);
                }
            }
            // A non-member that asks for votes has missed its removal, so notify it.
            MessageType::MsgRequestPreVote if !is_member && self.engine.can_change_voters() => {
                self.notify_removed(from);
            }
            _ => {}
        }
    }

    /// Returns `true` if acting on the message could contradict a vote or an entry that this node has forgotten.
    fn must_abstain(&self, message: &Message) -> bool {
        let candidate_log_end = LogEnd { term: message.log_term, index: message.index };
        match message.msg_type {
            // Refuse the pre-vote too. Otherwise, a candidate that cannot win would keep starting elections, each of
            // which restarts the timers of better candidates.
            MessageType::MsgRequestPreVote => self.vote_guard.knows_better_log(candidate_log_end),
            MessageType::MsgRequestVote => !self.vote_guard.allows_vote(message.term, candidate_log_end),
            MessageType::MsgTimeoutNow => !self.vote_guard.allows_leading(self.engine.log_end()),
            _ => false,
        }
    }

    fn receive_chunk(&mut self, header: Header, chunk: &Chunk) -> Result<(), String> {
        if !self.engine.follows(header.from) {
            return Ok(());
        }
        let Receipt { position, completed } = self.incoming.receive(chunk)?;
        if let Some(bytes) = completed {
            let Body::Raft(message) = Body::decode(&bytes)? else {
                return Err("the chunks do not form a Raft message".to_owned());
            };
            self.step_raft(header, message.into_message()?)?;
        } else {
            self.current_header = Some(header);
        }
        self.send(header.from, &Body::ChunkResponse { transfer_id: chunk.transfer_id, position });
        Ok(())
    }

    pub(super) fn propose(&mut self, epoch: LeaderEpoch, batch: Bytes) -> Result<Offset, NotLeader> {
        self.leader_state(epoch)?;
        let index = self.engine.log().end_index();
        self.engine.propose(batch).map_err(|_| self.not_leader())?;
        Ok(index)
    }

    pub(super) fn resign(&mut self, epoch: LeaderEpoch, preferred: Option<NodeId>) {
        if let Ok(leader) = self.leader_state(epoch) {
            let successor = leader.successor(&self.engine, preferred);
            self.engine.resign(successor);
        }
    }

    /// Proposes a voter change. If the change would remove this leader, it resigns instead, so that its successor can
    /// make the change.
    pub(super) fn change_voters(&mut self, epoch: LeaderEpoch, change: VoterChange) -> Result<(), VoterChangeError> {
        let leader = self.leader_state(epoch)?;
        let next = leader.plan(self.engine.voter_set(), change)?;
        if next == *self.engine.voter_set() {
            return Ok(());
        }
        if !self.engine.can_change_voters() {
            return Err(VoterChangeError::InProgress);
        }
        if !next.voters.contains(&self.local) {
            self.resign(epoch, None);
            return Err(self.not_leader().into());
        }
        self.engine.propose_voter_set(&next).map_err(VoterChangeError::Rejected)
    }

    pub(super) fn compact(&mut self, last_included: EntryId, snapshot: Bytes) -> Result<(), String> {
        self.engine.compact(last_included, snapshot, &mut self.outbox)
    }

    /// Returns the leader's state if this member still leads in `epoch`, and the outbox has already reported that
    /// leadership to the node.
    fn leader_state(&self, epoch: LeaderEpoch) -> Result<&LeaderState, NotLeader> {
        let announced = self.outbox.announced();
        let is_announced = announced.epoch == epoch && announced.leader == Some(self.local.node_id);
        let is_current = self.engine.log().hard_state().epoch == epoch && self.engine.accepts_proposals();
        match &self.leader {
            Some(leader) if is_announced && is_current => Ok(leader),
            _ => Err(self.not_leader()),
        }
    }

    fn not_leader(&self) -> NotLeader {
        let announced = self.outbox.announced();
        let has_stopped_leading = announced.leader == Some(self.local.node_id) && !self.engine.accepts_proposals();
        let leader = if has_stopped_leading { None } else { announced.leader };
        NotLeader { epoch: announced.epoch, leader }
    }

    pub(super) fn status(&self) -> QuorumStatus {
        let announced = self.outbox.announced();
        let voter_set = self.engine.committed_voter_set(announced.high_watermark);
        let voters = match &self.discovery {
            Some(discovery) => {
                discovery.voters().iter().map(|&node_id| ReplicaStatus { node_id, ..Default::default() }).collect()
            }
            None => voter_set.voters.iter().map(|key| self.replica_status(*key)).collect(),
        };
        let is_leader = announced.leader == Some(self.local.node_id);
        QuorumStatus {
            epoch: announced.epoch,
            leader: announced.leader,
            role: if is_leader { Role::Leader } else { self.engine.non_leader_role() },
            high_watermark: announced.high_watermark,
            voters,
            learners: voter_set.learners.iter().map(|key| self.replica_status(*key)).collect(),
            removed_voters: voter_set.removed.clone(),
            error: None,
        }
    }

    fn replica_status(&self, member: ReplicaKey) -> ReplicaStatus {
        ReplicaStatus {
            node_id: member.node_id,
            directory_id: Some(member.directory_id),
            end_index: self.engine.acknowledged_end(member),
            last_contact: self.leader.as_ref().and_then(|leader| leader.last_contact(member)),
        }
    }

    /// Continues collecting the initial voters' directory ids, promotes a learner that has caught up, and queues all
    /// outputs. An error is fatal.
    pub(super) fn flush(&mut self) -> Result<(), String> {
        self.flush_engine()?;
        self.current_header = None;
        let request_interval = self.heartbeat_interval();
        if let Some(discovery) = &mut self.discovery {
            if let Some(voter_set) = discovery.voter_set() {
                self.vote_guard.end();
                self.engine.create_quorum(&voter_set, &mut self.outbox)?;
                return self.flush_engine();
            }
            for (node_id, request) in discovery.requests(self.now, request_interval) {
                // The recipient's directory id is not known yet.
                let to = ReplicaKey { node_id, directory_id: UNKNOWN_DIRECTORY };
                self.send(to, &Body::DiscoveryRequest(request));
            }
        }
        self.advance_voter_changes()
    }

    /// On a leader whose latest voter set is committed, notifies the removed members and promotes the next learner.
    fn advance_voter_changes(&mut self) -> Result<(), String> {
        if let Some(leader) = &mut self.leader
            && self.engine.can_change_voters()
        {
            let promotion = leader.next_promotion(&self.engine);
            for member in leader.take_removed(self.engine.voter_set()) {
                self.notify_removed(member);
            }
            if let Some(voter_set) = promotion {
                self.engine.propose_voter_set(&voter_set)?;
                self.flush_engine()?;
            }
        }
        Ok(())
    }

    /// Queues the engine's writes and messages, and updates the state that depends on this node's role.
    fn flush_engine(&mut self) -> Result<(), String> {
        let messages = self.engine.flush(self.quorum_id(), &mut self.outbox)?;
        for message in messages {
            if let Some(to) = self.find_recipient(message.to)
                && to.node_id != self.local.node_id
            {
                self.send(to, &Body::Raft(message.into()));
            }
        }
        if self.engine.log().hard_state().quorum_id.is_some() {
            self.discovery = None;
        }
        if self.engine.is_leader() {
            self.has_led_alone = self.engine.voter_set().voters == [self.local];
            if self.leader.is_none() {
                let election_timeout = self.tick_interval * u32::from(ELECTION_TICKS);
                let log_end = self.engine.log().end_index();
                self.leader = Some(LeaderState::new(self.local, election_timeout, self.now, log_end));
            }
        } else {
            self.leader = None;
            self.outgoing.clear();
        }
        Ok(())
    }

    /// Returns the node with the given Raft id: the sender of the message being processed, or else a member.
    fn find_recipient(&self, raft_id: u64) -> Option<ReplicaKey> {
        if let Some(header) = self.current_header
            && to_raft_id(header.from) == raft_id
        {
            return Some(header.from);
        }
        self.engine.voter_set().members().find(|member| to_raft_id(*member) == raft_id)
    }

    /// Asks `member` for its [`VoterState`]. The response echoes `round`, which identifies this run of the node.
    fn request_state(&mut self, member: ReplicaKey) {
        self.send(member, &Body::StateRequest { round: self.vote_guard.round() });
    }

    fn notify_removed(&mut self, former_member: ReplicaKey) {
        let LogEnd { term, index } = self.engine.last_committed();
        self.send(former_member, &Body::Removed { term, index });
    }

    /// Sends a message, in chunks if it is too large. Only one chunked transfer per recipient runs at a time. Further
    /// large messages are dropped in the meantime, and Raft retransmits them.
    fn send(&mut self, to: ReplicaKey, body: &Body) {
        let mut body = body.encode();
        if HEADER_BYTES + body.len() > self.max_message_bytes {
            if self.outgoing.is_sending_to(to) {
                return;
            }
            let first_chunk = self.outgoing.start(to, body.into());
            body = Body::Chunk(first_chunk).encode();
        }
        let header = Header { from: self.local, to, quorum_id: self.quorum_id() };
        self.outbox.send(to.node_id, header.encode(&body));
    }

    /// Returns the id of this node's quorum. A node with an empty log has none, and uses the id that it was sent.
    fn quorum_id(&self) -> QuorumId {
        if let Some(own_id) = self.engine.log().hard_state().quorum_id {
            return own_id;
        }
        match self.current_header {
            Some(header) => header.quorum_id,
            None => self.offered_quorum_id.unwrap_or_default(),
        }
    }
}
