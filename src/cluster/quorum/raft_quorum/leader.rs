//! The Raft leader's decisions about members: which voter changes are safe, when to promote a learner (a member that
//! replicates the log but does not vote yet), and which voter should lead next. A member is identified by its node id
//! and directory id, so a node that has lost its disk returns as a different member.

use std::time::Duration;

use super::engine::Engine;
use crate::clock::MonotonicTime;
use crate::metadata::quorum::{ReplicaKey, VoterChange, VoterChangeError, VoterSet};
use crate::types::{NodeId, Offset};
use crate::util::collections::SortedMap;

/// The state that exists only while this node leads the quorum.
pub(super) struct LeaderState {
    local: ReplicaKey,
    election_timeout: Duration,
    elected_at: MonotonicTime,
    now: MonotonicTime,
    /// The time of each member's latest response. A removed member stays here until it is notified of its removal.
    last_contact: SortedMap<ReplicaKey, MonotonicTime>,
    /// The index that a learner must reach to become a voter: the end of the leader's log at the latest heartbeat. The
    /// current end would be unsuitable, because under load it can stay ahead of a learner forever.
    catch_up_target: Offset,
}

impl LeaderState {
    pub(super) const fn new(
        local: ReplicaKey,
        election_timeout: Duration,
        now: MonotonicTime,
        log_end: Offset,
    ) -> Self {
        Self { local, election_timeout, elected_at: now, now, last_contact: SortedMap::new(), catch_up_target: log_end }
    }

    pub(super) const fn set_time(&mut self, now: MonotonicTime) {
        self.now = now;
    }

    pub(super) const fn on_heartbeat(&mut self, log_end: Offset) {
        self.catch_up_target = log_end;
    }

    pub(super) fn on_response(&mut self, member: ReplicaKey) {
        self.last_contact.insert(member, self.now);
    }

    pub(super) fn last_contact(&self, member: ReplicaKey) -> Option<MonotonicTime> {
        if member == self.local { Some(self.now) } else { self.last_contact.get(&member).copied() }
    }

    /// Forgets and returns the former members, that is, those that have responded but are no longer in `voter_set`.
    pub(super) fn take_removed(&mut self, voter_set: &VoterSet) -> Vec<ReplicaKey> {
        let is_removed = |key: &ReplicaKey| voter_set.members().all(|member| member != *key);
        let removed: Vec<_> = self.last_contact.keys().copied().filter(is_removed).collect();
        for key in &removed {
            self.last_contact.remove(key);
        }
        removed
    }

    /// Returns the voter set that results from `change`. Fails if that set is invalid, or if it has different voters
    /// and a majority of its voters is not reachable.
    pub(super) fn plan(&self, current: &VoterSet, change: VoterChange) -> Result<VoterSet, VoterChangeError> {
        let mut next = current.clone();
        match change {
            VoterChange::Add(key) if key.node_id == self.local.node_id && key != self.local => {
                let reason = format!("node {} leads the quorum from another directory", key.node_id);
                return Err(VoterChangeError::Rejected(reason));
            }
            VoterChange::Add(key) => {
                next.removed.retain(|node| *node != key.node_id);
                next.learners.retain(|learner| learner.node_id != key.node_id);
                if !next.voters.contains(&key) {
                    next.learners.push(key);
                    next.learners.sort_unstable();
                }
            }
            VoterChange::Remove(node) => next.remove(node),
        }
        next.validate().map_err(VoterChangeError::Rejected)?;
        if next.voters == current.voters || self.has_reachable_majority(&next) {
            return Ok(next);
        }
        // A new leader may not have heard from all reachable voters yet.
        if self.now.since(self.elected_at) < self.election_timeout {
            return Err(VoterChangeError::InProgress);
        }
        let silent: Vec<_> =
            next.voters.iter().filter(|key| !self.is_reachable(**key, &next)).map(|key| key.node_id.0).collect();
        Err(VoterChangeError::Rejected(format!(
            "the quorum would lose its majority: voters {silent:?} are unreachable; restart or remove them first"
        )))
    }

    /// Returns the next voter set to propose for a learner that has reached `catch_up_target`, if any. If the learner's
    /// node is still a voter under an old directory id, the set removes that voter. Otherwise, it makes the learner a
    /// voter.
    pub(super) fn next_promotion(&self, engine: &Engine) -> Option<VoterSet> {
        let current = engine.voter_set();
        for &learner in &current.learners {
            let is_ready = self.is_reachable(learner, current) && engine.has_caught_up(learner, self.catch_up_target);
            if !is_ready {
                continue;
            }
            let mut next = current.clone();
            match next.voters.binary_search_by_key(&learner.node_id, |voter| voter.node_id) {
                Ok(old_identity) => {
                    next.voters.remove(old_identity);
                }
                Err(position) => {
                    next.voters.insert(position, learner);
                    next.learners.retain(|other| *other != learner);
                }
            }
            if next.validate().is_ok() && self.has_reachable_majority(&next) {
                return Some(next);
            }
        }
        None
    }

    /// Returns `preferred` if it is a reachable voter, or else the voter that can take over soonest.
    pub(super) fn successor(&self, engine: &Engine, preferred: Option<NodeId>) -> Option<ReplicaKey> {
        let voter_set = engine.voter_set();
        let other_voters = voter_set.voters.iter().copied().filter(|voter| *voter != self.local);
        other_voters.max_by_key(|&voter| SuccessorRank {
            is_reachable: self.is_reachable(voter, voter_set),
            is_preferred: Some(voter.node_id) == preferred,
            acknowledged_end: engine.acknowledged_end(voter),
            last_contact: self.last_contact(voter),
        })
    }

    fn has_reachable_majority(&self, voter_set: &VoterSet) -> bool {
        let reachable = voter_set.voters.iter().filter(|voter| self.is_reachable(**voter, voter_set)).count();
        2 * reachable > voter_set.voters.len()
    }

    /// Returns `true` if `member` has responded recently, and its node has not since responded from another directory.
    fn is_reachable(&self, member: ReplicaKey, voter_set: &VoterSet) -> bool {
        let Some(contact) = self.last_contact(member) else { return false };
        if self.now.since(contact) >= self.election_timeout {
            return false;
        }
        let is_replaced = voter_set.members().any(|other| {
            other.node_id == member.node_id && self.last_contact(other).is_some_and(|time| time > contact)
        });
        !is_replaced
    }
}

/// Orders the voters by how suitable they are as the next leader. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SuccessorRank {
    is_reachable: bool,
    is_preferred: bool,
    acknowledged_end: Option<Offset>,
    last_contact: Option<MonotonicTime>,
}
