//! Keeps a voter that was restored from an old copy of its directory from casting unsafe votes.
//!
//! Raft assumes that a voter remembers its votes and entries. A voter that has forgotten them could vote twice in one
//! term, or elect a leader that lacks committed entries. A voter cannot tell from its own files whether they are an old
//! copy, so each voter uses a [`VoteGuard`] after every start:
//!
//! 1. The guard asks the other voters for their terms and the ends of their logs. The local list of voters may be
//!    outdated, so it also asks the voters named in the responses, and any candidate.
//! 2. Until all have responded, this node neither votes nor campaigns.
//! 3. It then votes only in terms after the reported ones, and only for a candidate whose log is at least as up to date
//!    as the reported logs. It campaigns once its own log has caught up with them.
//!
//! A voter that does not respond is ignored after one election timeout, because the quorum must work without it. An old
//! copy is therefore harmless only while the other voters are reachable.
//!
//! For as long as this node runs, it also rejects any candidate that lacks an entry that was reported as committed.
//! Former voters with outdated logs therefore cannot elect a leader among themselves.

use std::time::Duration;

use super::message::VoterState;
use crate::clock::MonotonicTime;
use crate::metadata::quorum::ReplicaKey;
use crate::types::NodeId;

/// The number of election timeouts after which the guard ends in any case. The voter with the best log may be unable to
/// win an election, for example because that log removes it from the quorum.
const MAX_ELECTION_TIMEOUTS: u32 = 10;

/// The maximum number of voters to ask, which bounds the memory that their responses can use.
const MAX_ASKED_VOTERS: usize = 64;

/// The term and the Raft index of a log's last entry. A greater value is a more up-to-date log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct LogEnd {
    // The derived ordering compares the fields in this order.
    pub(super) term: u64,
    pub(super) index: u64,
}

/// Restricts a voter's votes, based on the responses of the other voters since it started.
#[derive(Default)]
pub(super) struct VoteGuard {
    node_id: NodeId,
    /// Identifies this run of the node, so that responses to requests from before a restart are ignored.
    round: u64,
    election_timeout: Duration,
    /// The voters that have not responded yet, or whose log is ahead of this node's.
    peers: Vec<Peer>,
    /// Every voter that has been among the `peers`.
    asked: Vec<ReplicaKey>,
    has_ended: bool,
    /// The highest term in which this node may have voted before it started.
    highest_term: u64,
    /// The last entry that a voter has reported as committed. Every future leader has it.
    committed: LogEnd,
    started_at: Option<MonotonicTime>,
    next_request_at: MonotonicTime,
}

struct Peer {
    key: ReplicaKey,
    /// The end of the peer's log in its first response.
    log_end: Option<LogEnd>,
    /// The time of the peer's latest response, or of the first request to it.
    silent_since: Option<MonotonicTime>,
}

impl VoteGuard {
    pub(super) fn new(node_id: NodeId, round: u64, election_timeout: Duration) -> Self {
        Self { node_id, round, election_timeout, ..Self::default() }
    }

    /// Adds those of `voters` that have not been asked yet to the peers whose responses the guard requires.
    pub(super) fn add_voters(&mut self, voters: &[ReplicaKey]) {
        for &key in voters {
            let is_new = key.node_id != self.node_id && !self.asked.contains(&key);
            if is_new && !self.has_ended && self.asked.len() < MAX_ASKED_VOTERS {
                self.asked.push(key);
                self.peers.push(Peer { key, log_end: None, silent_since: None });
                self.next_request_at = MonotonicTime::default();
            }
        }
    }

    /// Stops waiting for any voter, now or later.
    pub(super) fn end(&mut self) {
        self.peers.clear();
        self.has_ended = true;
    }

    pub(super) const fn round(&self) -> u64 {
        self.round
    }

    /// Stops waiting for one voter.
    pub(super) fn ignore(&mut self, voter: ReplicaKey) {
        self.peers.retain(|peer| peer.key != voter);
    }

    /// Returns `false` while this node may lack entries that it has acknowledged, or that are committed.
    pub(super) fn allows_leading(&self, own_log_end: LogEnd) -> bool {
        self.peers.is_empty() && own_log_end >= self.committed
    }

    /// Returns `true` if the responses so far rule out a vote for a candidate whose log ends at `log_end`.
    pub(super) fn knows_better_log(&self, log_end: LogEnd) -> bool {
        let has_better_log = |peer: &Peer| peer.log_end.is_some_and(|peer_end| peer_end > log_end);
        self.committed > log_end || self.peers.iter().any(has_better_log)
    }

    /// Returns `true` if this node may vote in `term` for a candidate whose log ends at `log_end`.
    pub(super) fn allows_vote(&self, term: u64, log_end: LogEnd) -> bool {
        let have_all_responded = self.peers.iter().all(|peer| peer.log_end.is_some());
        term > self.highest_term && have_all_responded && !self.knows_better_log(log_end)
    }

    /// Records a response. Returns `false` if it was not expected.
    pub(super) fn on_response(&mut self, from: ReplicaKey, state: &VoterState, now: MonotonicTime) -> bool {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.key == from) else { return false };
        peer.silent_since = Some(now);
        let committed = LogEnd { term: state.committed_term, index: state.committed_index };
        self.committed = self.committed.max(committed);
        if peer.log_end.is_none() {
            peer.log_end = Some(LogEnd { term: state.last_term, index: state.last_index });
            self.highest_term = self.highest_term.max(state.term);
            self.add_voters(&state.voters);
        }
        true
    }

    /// Stops waiting for the peers that are silent, or that this node's log has caught up with.
    pub(super) fn update(&mut self, own_log_end: LogEnd, now: MonotonicTime) {
        let started_at = *self.started_at.get_or_insert(now);
        if now.since(started_at) >= self.election_timeout.saturating_mul(MAX_ELECTION_TIMEOUTS) {
            self.end();
        }
        for peer in &mut self.peers {
            peer.silent_since.get_or_insert(now);
        }
        self.peers.retain(|peer| {
            let is_silent = now.since(peer.silent_since.unwrap_or(now)) >= self.election_timeout;
            let has_caught_up = peer.log_end.is_some_and(|end| end <= own_log_end);
            !is_silent && !has_caught_up
        });
    }

    /// Returns the voters to ask now, and schedules the next requests.
    pub(super) fn due_requests(&mut self, now: MonotonicTime, interval: Duration) -> Vec<ReplicaKey> {
        if now < self.next_request_at {
            return Vec::new();
        }
        self.next_request_at = now.after(interval);
        self.peers.iter().map(|peer| peer.key).collect()
    }

    /// Returns the time of the next requests, if there are any.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        if self.peers.is_empty() { None } else { Some(self.next_request_at) }
    }
}
