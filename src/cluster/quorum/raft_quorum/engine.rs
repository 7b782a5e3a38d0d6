//! Wraps the `raft` crate's `RawNode`: advances its timers, stores its log entries and keeps its members up to date.
//!
//! `Member` drives the [`Engine`]. A *voter set* is a log entry that lists the voters and learners. The `raft` crate
//! calls an epoch a *term*, and counts entries from 1, so the Raft index of an entry is its [`Offset`] plus one.
//!
//! A voter set takes effect as soon as it is in the log, as in KIP-853 and in section 4.1 of the Raft dissertation. The
//! voters therefore depend only on the log, and the commit index need not be stored. This is safe because consecutive
//! sets differ in at most one voter, and a leader proposes a set only after it has committed both the previous set and
//! an entry of its own epoch.

use bytes::Bytes;
use raft::eraftpb::{ConfChange, ConfChangeType, Message, MessageType};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};

use super::election_timer::{ELECTION_TICKS, ElectionTimer, TIMEOUT_LIMIT_TICKS};
use super::message::{VoterState, require};
use super::outbox::{Announcement, Outbox};
use super::storage::{
    LogStore, PLACEHOLDER_ID, decode_voter_set, encode_voter_set, to_entry, to_entry_id, to_epoch, to_node_id,
    to_raft_id, to_term,
};
use super::vote_guard::LogEnd;
use crate::ids::QuorumId;
use crate::metadata::quorum::record::RaftRecord;
use crate::metadata::quorum::{EntryId, HardState, QuorumContext, RaftLog, ReplicaKey, Role, VoterSet};
use crate::types::Offset;
use crate::util::collections::SortedSet;
use crate::util::mutants;

/// The number of ticks between a leader's heartbeats.
pub(super) const HEARTBEAT_TICKS: u16 = 10;
const _: () = assert!(HEARTBEAT_TICKS < ELECTION_TICKS, "the voters would replace a healthy leader");
/// The most ticks by which the timers advance at once. A longer gap is time in which this node could not listen to the
/// others, for example because it was writing its vote.
const MAX_TICKS_PER_STEP: usize = 2 * HEARTBEAT_TICKS as usize;
const _: () = assert!(
    MAX_TICKS_PER_STEP + (HEARTBEAT_TICKS as usize) < ELECTION_TICKS as usize,
    "a single gap could start an election"
);
const MAX_APPENDS_IN_FLIGHT: usize = 16;
/// The largest term increase that one message may cause. It exceeds the number of elections that a member can plausibly
/// miss. Without a limit, one bad message could use up all the epochs.
const MAX_TERM_INCREASE: u64 = 1 << 22;

/// One instance of the Raft algorithm. Every call that changes its state must be followed by [`Engine::flush`].
pub(super) struct Engine {
    node: RawNode<LogStore>,
    local: ReplicaKey,
    timer: ElectionTimer,
    /// The latest voter set in the log. Empty if there is none.
    voter_set: VoterSet,
    /// The index of the entry that held `voter_set` when it was loaded, or `None` if it came from a snapshot.
    voter_set_index: Option<Offset>,
    /// The voter set of the snapshot that is being received.
    received_voter_set: Option<VoterSet>,
    /// Whether a leader has reported that this node is no longer a member. Such a node starts no elections.
    is_removed: bool,
}

impl Engine {
    pub(super) fn new(context: &QuorumContext<'_>, max_append_bytes: usize) -> Result<Self, String> {
        let config = raft::Config {
            election_tick: ELECTION_TICKS.into(),
            max_election_tick: TIMEOUT_LIMIT_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS.into(),
            applied: context.log.start_index().0,
            max_size_per_msg: max_append_bytes as u64,
            max_inflight_msgs: MAX_APPENDS_IN_FLIGHT,
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::new(to_raft_id(context.local))
        };
        let store = LogStore { log: context.log.clone(), snapshot: context.snapshot.clone() };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut engine = Self {
            node: RawNode::new(&config, store, &logger).map_err(|error| error.to_string())?,
            local: context.local,
            timer: ElectionTimer::new(context.seed),
            voter_set: VoterSet::default(),
            voter_set_index: None,
            received_voter_set: None,
            is_removed: false,
        };
        engine.load_voter_set()?;
        engine.campaign_if_only_voter();
        Ok(engine)
    }

    pub(super) fn log(&self) -> &RaftLog {
        &self.node.store().log
    }

    pub(super) const fn voter_set(&self) -> &VoterSet {
        &self.voter_set
    }

    /// Returns the latest voter set that is known to be committed. As an exception, the first voter set is returned
    /// even while it is uncommitted, because there is no earlier one.
    pub(super) fn committed_voter_set(&self, high_watermark: Offset) -> &VoterSet {
        if let Some(index) = self.voter_set_index
            && index >= high_watermark
            && let Some(previous) = self.log().voter_set_before(index)
        {
            return previous;
        }
        &self.voter_set
    }

    /// Returns the term and the Raft index of the last committed entry.
    pub(super) fn last_committed(&self) -> LogEnd {
        let (index, term) = self.node.raft.raft_log.commit_info();
        LogEnd { term, index }
    }

    pub(super) fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub(super) fn log_end(&self) -> LogEnd {
        let log = &self.node.raft.raft_log;
        LogEnd { term: log.last_term(), index: log.last_index() }
    }

    /// Describes this node's log for another member. `round` is copied from that member's `StateRequest`, so that the
    /// member can match the response to its request.
    pub(super) fn state(&self, round: u64) -> VoterState {
        let log_end = self.log_end();
        let committed = self.last_committed();
        VoterState {
            round,
            term: self.term(),
            last_term: log_end.term,
            last_index: log_end.index,
            committed_term: committed.term,
            committed_index: committed.index,
            voter_set_index: self.voter_set_raft_index(),
            voters: self.voter_set.voters.clone(),
        }
    }

    /// Returns `true` if the other member was restored from an old copy of its directory, made when that member was the
    /// only voter. Entries that it has committed on its own since then are not part of this quorum's log.
    ///
    /// For example, the other member's latest voter set is at index 1 and lists only that member, while this node's is
    /// at index 20. If the other's were at index 30, the quorum could really have shrunk to one voter.
    pub(super) fn is_outdated_sole_voter(&self, other: &VoterState) -> bool {
        other.voters.len() == 1 && other.voter_set_index <= self.voter_set_raft_index()
    }

    /// Returns `true` if another member has a later change of the voters, which this node's log lacks.
    pub(super) fn lacks_voter_change(&self, other: &VoterState) -> bool {
        other.voter_set_index > self.voter_set_raft_index() && other.voters != self.voter_set.voters
    }

    /// Returns the Raft index of the latest voter set, or of the snapshot's last entry if the set came from there.
    fn voter_set_raft_index(&self) -> u64 {
        match self.voter_set_index {
            Some(offset) => offset.0 + 1,
            // The snapshot's last entry is at the offset `start_index - 1`, so its Raft index is `start_index`.
            None => self.log().start_index().0,
        }
    }

    /// Fails if another member's term is too far ahead to be genuine.
    pub(super) fn check_term(&self, term: u64) -> Result<(), String> {
        // A new member with an empty log starts at term 0, however old the quorum is.
        let is_empty = self.node.raft.raft_log.last_index() == 0;
        require(is_empty || term <= self.term() + MAX_TERM_INCREASE, "the term is implausibly far ahead")
    }

    /// Moves to another member's term, if that is later.
    pub(super) fn observe_term(&mut self, term: u64) {
        if term > self.term() {
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(super) fn follows(&self, member: ReplicaKey) -> bool {
        self.node.raft.leader_id == to_raft_id(member)
    }

    /// Returns `true` on a leader that has committed an entry of its epoch and is not resigning.
    pub(super) fn accepts_proposals(&self) -> bool {
        self.is_leader() && self.node.raft.commit_to_current_term() && !self.is_resigning()
    }

    /// Returns `true` on a leader that accepts proposals and whose latest voter set is committed.
    pub(super) fn can_change_voters(&self) -> bool {
        self.accepts_proposals() && self.is_voter_set_committed()
    }

    fn is_voter_set_committed(&self) -> bool {
        match self.voter_set_index {
            // `committed` is a Raft index, and so equals the offset after the last committed entry.
            Some(index) => index.0 < self.node.raft.raft_log.committed,
            // A snapshot contains only committed entries.
            None => true,
        }
    }

    /// Returns the role of a node that has not announced its own leadership.
    pub(super) fn non_leader_role(&self) -> Role {
        if self.node.raft.state != StateRole::Follower {
            return Role::Candidate;
        }
        if self.can_campaign() {
            return Role::Follower;
        }
        let has_leader = self.node.raft.leader_id != raft::INVALID_ID;
        let is_listed_as_learner = !self.is_removed && self.voter_set.learners.contains(&self.local);
        if has_leader || is_listed_as_learner { Role::Learner } else { Role::Observer }
    }

    /// Returns the index after the last entry that `member` has acknowledged to this leader.
    pub(super) fn acknowledged_end(&self, member: ReplicaKey) -> Option<Offset> {
        if !self.is_leader() {
            return None;
        }
        let progress = self.node.raft.prs().get(to_raft_id(member))?;
        Some(Offset(progress.matched))
    }

    /// Returns `true` if `member` has the latest voter set and the entries before `end`.
    pub(super) fn has_caught_up(&self, member: ReplicaKey, end: Offset) -> bool {
        let Some(acknowledged) = self.acknowledged_end(member) else { return false };
        let lacks_voter_set = self.voter_set_index.is_some_and(|index| acknowledged <= index);
        acknowledged >= end && !lacks_voter_set
    }

    /// Returns the number of ticks after which the timers must advance, or `None` if no timer is running.
    pub(super) fn ticks_until_step(&self) -> Option<u32> {
        let raft = &self.node.raft;
        let ticks = if self.is_leader() {
            usize::from(HEARTBEAT_TICKS).saturating_sub(raft.heartbeat_elapsed())
        } else if self.can_campaign() || raft.leader_id != raft::INVALID_ID {
            self.timer.timeout_ticks(raft.state).saturating_sub(raft.election_elapsed)
        } else {
            return None;
        };
        u32::try_from(ticks.clamp(1, MAX_TICKS_PER_STEP)).ok()
    }

    /// Advances the timers by one tick. Returns `true` if the leader sent heartbeats. Unless `may_lead` is set, a
    /// timeout starts no election.
    pub(super) fn tick(&mut self, may_lead: bool) -> bool {
        let was_resigning = self.is_resigning();
        if self.is_leader() {
            self.postpone_quorum_check();
        }
        let timeout_ticks = self.timer.timeout_ticks(self.node.raft.state);
        // The `+ 1` is the tick below.
        let times_out = !self.is_leader() && self.node.raft.election_elapsed + 1 >= timeout_ticks;
        self.node.raft.set_randomized_election_timeout(timeout_ticks);
        self.node.tick();
        if times_out {
            self.timer.randomize();
        }
        // Become a follower without a leader in two cases that the `raft` crate does not handle:
        // - The election timeout has expired on a node that must not campaign, such as a learner.
        // - A leadership transfer has failed. The resigning leader must stop leading anyway.
        let may_campaign = may_lead && self.can_campaign();
        let has_transfer_ended = was_resigning && !self.is_resigning();
        if (times_out && !may_campaign) || has_transfer_ended {
            self.step_down();
        }
        let has_sent_heartbeats = self.is_leader() && self.node.raft.heartbeat_elapsed() == 0;
        if has_sent_heartbeats {
            self.remind_successor();
        }
        has_sent_heartbeats
    }

    /// Tells the successor of a resigning leader again to start its election, if it has the whole log. The `raft` crate
    /// does so only once, but that message can be lost, and a voter ignores it just after a restart.
    fn remind_successor(&mut self) {
        let raft = &mut self.node.raft;
        if let Some(successor) = raft.lead_transferee
            && raft.prs().get(successor).is_some_and(|progress| progress.matched == raft.raft_log.last_index())
        {
            raft.send_timeout_now(successor);
        }
    }

    /// Returns `true` while this leader is transferring its leadership to another voter.
    fn is_resigning(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Holds back a new leader's check that a majority still responds, while its followers may still be writing its
    /// first entry. On a leader, `election_elapsed` counts the ticks towards that check.
    fn postpone_quorum_check(&mut self) {
        let is_in_grace_period = self.timer.take_grace_tick();
        if is_in_grace_period {
            self.node.raft.election_elapsed = 0;
        }
    }

    /// Processes a decoded message, unless it contradicts the log in a way that would make the `raft` crate panic.
    pub(super) fn step(&mut self, from: ReplicaKey, mut message: Message) -> Result<(), String> {
        message.from = to_raft_id(from);
        message.to = self.node.raft.id;
        let last_index = self.node.raft.raft_log.last_index();
        self.check_term(message.term)?;
        // A message from an earlier term needs no checks, because the `raft` crate does not apply it.
        if message.term >= self.term() {
            match message.msg_type {
                MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                    if self.has_lost_entries(&message) {
                        // The `raft` crate must not commit an entry that this log lacks.
                        message.commit = 0;
                    }
                    self.is_removed = false;
                }
                MessageType::MsgAppendResponse if message.term == self.term() && self.is_leader() => {
                    require(message.index <= last_index, "the acknowledged index is beyond the end of the log")?;
                }
                MessageType::MsgSnapshot => self.accept_snapshot(from, &mut message)?,
                MessageType::MsgTimeoutNow if self.is_removed => return Ok(()),
                _ => {}
            }
        }
        // Ignore the result: `step` fails only for a late response from a former member.
        let _ = self.node.step(message);
        self.avoid_split_vote();
        Ok(())
    }

    /// Stops asking for pre-votes if this node has just granted one to a node with a lower id. Two voters that time out
    /// within half a round trip would otherwise grant each other's pre-vote, and then each vote for itself.
    fn avoid_split_vote(&mut self) {
        let raft = &self.node.raft;
        let supports_lower_id = |message: &Message| {
            message.msg_type == MessageType::MsgRequestPreVoteResponse && !message.reject && message.to < raft.id
        };
        if raft.state == StateRole::PreCandidate && raft.msgs.iter().any(supports_lower_id) {
            // Keep the timer running, because the other node may be unable to win.
            let elapsed = raft.election_elapsed;
            self.step_down();
            self.node.raft.election_elapsed = elapsed;
        }
    }

    /// Checks a snapshot message against the log, records its voter set, and prepares it for the `raft` crate.
    fn accept_snapshot(&mut self, from: ReplicaKey, message: &mut Message) -> Result<(), String> {
        let committed = self.last_committed();
        let replaces_committed_entry = message.index == committed.index && message.log_term != committed.term;
        let has_decreasing_term = message.index > committed.index && message.log_term < committed.term;
        require(
            !replaces_committed_entry && !has_decreasing_term,
            "the snapshot conflicts with the committed entries",
        )?;
        self.received_voter_set = decode_voter_set(&message.context)?;
        self.is_removed = false;
        // The `raft` crate ignores a snapshot that does not list this node, such as a snapshot from before the node was
        // added. List just the sender and this node for now. `flush` then loads the real members.
        let members = message.mut_snapshot().mut_metadata().mut_conf_state();
        members.voters = vec![to_raft_id(from)];
        members.learners = vec![self.node.raft.id];
        Ok(())
    }

    /// Returns `true` if `message` is a heartbeat whose commit index shows that this node has lost an acknowledged
    /// entry. An entry can be lost if the last write was corrupted on disk, because recovery mistakes it for a torn
    /// write and truncates it.
    pub(super) fn has_lost_entries(&self, message: &Message) -> bool {
        let log = &self.node.raft.raft_log;
        let is_current_heartbeat = message.msg_type == MessageType::MsgHeartbeat && message.term >= self.term();
        if !is_current_heartbeat || message.commit <= log.committed {
            return false;
        }
        let has_committed_entry = message.commit_term != 0 && log.match_term(message.commit, message.commit_term);
        !has_committed_entry
    }

    /// Forgets what `member` has acknowledged, so that this leader searches for the end of the member's log again.
    pub(super) fn reset_progress(&mut self, member: ReplicaKey) {
        let next_index = self.node.raft.raft_log.last_index() + 1;
        if self.is_leader()
            && let Some(progress) = self.node.raft.mut_prs().get_mut(to_raft_id(member))
        {
            *progress = raft::Progress::new(next_index, MAX_APPENDS_IN_FLIGHT);
            progress.recent_active = true;
        }
    }

    /// Handles a leader's notice that this node is not a member as of the committed entry at `index` and `term`.
    ///
    /// The node obeys the notice, and starts no more elections, only if its log is behind that entry. A node that lacks
    /// a committed entry cannot win an election anyway, so obeying an outdated notice is harmless.
    pub(super) fn on_removed(&mut self, term: u64, index: u64) {
        let committed = LogEnd { term, index };
        if !self.is_leader() && self.log_end() < committed {
            self.is_removed = true;
            self.step_down();
        }
    }

    /// Appends the first voter set in a new epoch, and starts an election.
    pub(super) fn create_quorum(&mut self, voter_set: &VoterSet, outbox: &mut Outbox) -> Result<(), String> {
        let term = self.node.raft.term + 1;
        self.node.raft.become_follower(term, raft::INVALID_ID);
        let entry = raft::eraftpb::Entry { context: encode_voter_set(Some(voter_set)).into(), ..Default::default() };
        let is_appended = self.node.raft.append_entry(&mut [entry]);
        require(is_appended, "failed to append the first voter set")?;
        // This node's directory id becomes the id of the new quorum.
        self.flush(QuorumId(self.local.directory_id.0), outbox)?;
        self.node.campaign().map_err(|error| error.to_string())
    }

    pub(super) fn propose(&mut self, payload: Bytes) -> Result<(), String> {
        self.node.propose(Vec::new(), payload.into()).map_err(|error| error.to_string())
    }

    /// Proposes a voter set. [`Self::can_change_voters`] must be `true`.
    pub(super) fn propose_voter_set(&mut self, voter_set: &VoterSet) -> Result<(), String> {
        self.node.propose(encode_voter_set(Some(voter_set)), Vec::new()).map_err(|error| error.to_string())
    }

    pub(super) fn resign(&mut self, successor: Option<ReplicaKey>) {
        if let Some(successor) = successor {
            self.node.transfer_leader(to_raft_id(successor));
        } else {
            self.step_down();
            self.campaign_if_only_voter();
        }
    }

    /// Resumes appends to a member that has been sent a snapshot. If the member never received the snapshot, it rejects
    /// those appends, and the leader sends the snapshot again.
    pub(super) fn finish_snapshot(&mut self, member: ReplicaKey) {
        let id = to_raft_id(member);
        if self.node.raft.prs().get(id).is_some_and(|progress| progress.state == ProgressState::Snapshot) {
            self.node.report_snapshot(id, SnapshotStatus::Finish);
        }
    }

    /// Discards the log entries that are covered by a snapshot that the node has created.
    pub(super) fn compact(
        &mut self,
        last_included: EntryId,
        snapshot: Bytes,
        outbox: &mut Outbox,
    ) -> Result<(), String> {
        let is_in_log = self.log().entry(last_included.index).is_some_and(|entry| entry.id() == last_included);
        if !is_in_log {
            return Ok(());
        }
        // Commit the snapshot's entries first. The node may have fetched them from the controller as an observer,
        // before the `raft` crate learned that they are committed.
        self.node.raft.raft_log.maybe_commit(last_included.index.0 + 1, to_term(last_included.epoch));
        let quorum_id = self.log().hard_state().quorum_id.unwrap_or_default();
        self.flush(quorum_id, outbox)?;
        outbox.on_snapshot(last_included);
        let store = self.node.mut_store();
        store.snapshot = snapshot;
        let record = store.log.snapshot_marker(last_included);
        store.log.apply(record)
    }

    /// Passes the pending writes and the resulting state to `outbox`, and returns the messages to send.
    ///
    /// If the log does not belong to a quorum yet, `quorum_id` is stored together with its first entry or snapshot.
    pub(super) fn flush(&mut self, quorum_id: QuorumId, outbox: &mut Outbox) -> Result<Vec<Message>, String> {
        let mut messages = Vec::new();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            let may_change_voters = self.write(&ready, quorum_id, outbox)?;
            messages.extend(ready.take_messages());
            messages.extend(ready.take_persisted_messages());
            let number = ready.number();
            self.node.advance_append_async(ready);
            // Load the voter set before the leader acknowledges its own write below, so that committing the write
            // requires a majority of the new voters.
            if may_change_voters {
                self.load_voter_set()?;
            }
            self.node.on_persist_ready(number);
            self.node.advance_apply();
        }
        if self.node.raft.commit_to_current_term() {
            self.timer.on_commit();
        }
        outbox.announce(self.announcement());
        for message in &mut messages {
            self.complete_message(message);
        }
        // Sort to keep the output deterministic, because the `raft` crate emits messages in hash table order.
        messages.sort_by_key(|message| message.to);
        Ok(messages)
    }

    /// Returns the state to report to the node once the pending writes are synced.
    fn announcement(&self) -> Announcement {
        let raft = &self.node.raft;
        let log = self.log();
        // This node reports itself as the leader only while it accepts proposals.
        let leader = if self.is_leader() && !self.accepts_proposals() { None } else { to_node_id(raft.leader_id) };
        let mut high_watermark = Offset(raft.raft_log.committed);
        mutants::inject!(CLUSTER_APPLY_BEFORE_COMMIT, high_watermark = log.end_index());
        Announcement { epoch: log.hard_state().epoch, leader, high_watermark }
    }

    /// Fills in the fields of an outgoing message that the `raft` crate does not set.
    fn complete_message(&self, message: &mut Message) {
        if message.has_snapshot() {
            let log = self.log();
            let voter_set = log.voter_set_before(log.start_index());
            message.context = encode_voter_set(voter_set).into();
        } else if message.msg_type == MessageType::MsgHeartbeat {
            // Send the term of the committed entry, so that the recipient can check that it has the same entry. If
            // the term was discarded with a snapshot, send no commit index.
            message.commit_term = self.node.raft.raft_log.term(message.commit).unwrap_or(0);
            if message.commit_term == 0 {
                message.commit = 0;
            }
        }
    }

    /// Stores the hard state and either entries or a snapshot. Returns `true` if the voter set may have changed.
    fn write(&mut self, ready: &raft::Ready, quorum_id: QuorumId, outbox: &mut Outbox) -> Result<bool, String> {
        let entries = ready.entries().iter().map(to_entry).collect::<Result<Vec<_>, _>>()?;
        let has_snapshot = !ready.snapshot().is_empty();
        let adds_voter_set = entries.iter().any(|entry| entry.voter_set.is_some());
        let overwrites_voter_set =
            self.voter_set_index.is_some_and(|index| entries.iter().any(|entry| entry.index <= index));
        let may_change_voters = has_snapshot || adds_voter_set || overwrites_voter_set;

        let mut hard_state = HardState {
            epoch: to_epoch(self.node.raft.term)?,
            vote: to_node_id(self.node.raft.vote),
            quorum_id: self.log().hard_state().quorum_id,
        };
        mutants::inject!(CLUSTER_VOTE_NOT_PERSISTED, hard_state.vote = None);
        let is_new_vote = hard_state.vote.is_some() && hard_state != self.log().hard_state();
        if is_new_vote {
            self.timer.on_vote();
        }
        if hard_state.quorum_id.is_none() && (has_snapshot || !entries.is_empty()) {
            hard_state.quorum_id = Some(quorum_id);
        }

        let store = self.node.mut_store();
        outbox.persist(&mut store.log, hard_state, entries)?;
        if has_snapshot {
            let metadata = ready.snapshot().get_metadata();
            let last_included = to_entry_id(metadata.index, metadata.term)?;
            let voter_set = self.received_voter_set.take();
            store.log.apply(RaftRecord::Snapshot(last_included, voter_set.clone()))?;
            store.snapshot = ready.snapshot().data.clone();
            outbox.restore(last_included, voter_set, store.snapshot.clone());
        }
        Ok(may_change_voters)
    }

    /// Makes the `raft` crate's members match the latest voter set in the log.
    fn load_voter_set(&mut self) -> Result<(), String> {
        self.voter_set = self.log().voter_set().cloned().unwrap_or_default();
        let latest_change = self.log().entries().iter().rfind(|entry| entry.voter_set.is_some());
        self.voter_set_index = latest_change.map(|entry| entry.index);

        let mut voters = to_raft_ids(&self.voter_set.voters);
        let learners = to_raft_ids(&self.voter_set.learners);
        if voters.is_empty() {
            // The `raft` crate requires at least one voter.
            voters.insert(PLACEHOLDER_ID);
        }
        let known = self.node.raft.prs().iter().map(|(id, _)| *id);
        let removed: SortedSet<_> = known.filter(|id| !voters.contains(id) && !learners.contains(id)).collect();

        for &id in &voters {
            self.change_member(ConfChangeType::AddNode, id)?;
        }
        for &id in learners.difference(&voters) {
            self.change_member(ConfChangeType::AddLearnerNode, id)?;
        }
        for id in removed {
            self.change_member(ConfChangeType::RemoveNode, id)?;
        }
        Ok(())
    }

    fn change_member(&mut self, change_type: ConfChangeType, raft_id: u64) -> Result<(), String> {
        let change = ConfChange { change_type, node_id: raft_id, ..Default::default() };
        self.node.apply_conf_change(&change).map_err(|error| error.to_string())?;
        Ok(())
    }

    fn can_campaign(&self) -> bool {
        self.node.raft.promotable() && !self.is_removed
    }

    fn campaign_if_only_voter(&mut self) {
        if self.voter_set.voters == [self.local] {
            // If the election does not start now, the election timeout starts one later.
            let _ = self.node.campaign();
        }
    }

    fn step_down(&mut self) {
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, raft::INVALID_ID);
    }
}

fn to_raft_ids(keys: &[ReplicaKey]) -> SortedSet<u64> {
    keys.iter().copied().map(to_raft_id).collect()
}
