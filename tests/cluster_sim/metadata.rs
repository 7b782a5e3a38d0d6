//! The invariants of the metadata quorum: its elections, its committed entries, and what each member has stored.
//!
//! The model represents a metadata log as the list of its entries' epochs. As in Raft, an index and an epoch together
//! identify an entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use taffrail::Offset;
use taffrail::testkit::quorum::{Entry, EntryId, HardState, Persist, QuorumContext, ReplicaKey, VoterSet};
use taffrail::types::{LeaderEpoch, NodeId};

use crate::trace::Trace;

/// The state that one member of the quorum has synced, and therefore must not forget.
#[derive(Default)]
struct Synced {
    epoch: LeaderEpoch,
    votes: BTreeMap<LeaderEpoch, NodeId>,
    /// The epoch of each entry, by index. This includes the entries that a snapshot has replaced.
    log: Vec<LeaderEpoch>,
    /// Whether the member's disk was rolled back. It may then have forgotten a vote, but must still not change it.
    was_rolled_back: bool,
}

#[derive(Default)]
pub(crate) struct MetadataModel {
    members: BTreeMap<ReplicaKey, Synced>,
    /// The members that lost their disk or their identity file. Their nodes return as new members.
    wiped: BTreeSet<ReplicaKey>,
    /// Every entry that any member has written.
    written: BTreeMap<EntryId, Entry>,
    /// The epoch of each committed entry, by index.
    committed: Vec<LeaderEpoch>,
    initial_voter_set: VoterSet,
    /// The voter sets in the written entries.
    voter_sets: BTreeMap<EntryId, VoterSet>,
    snapshots: BTreeMap<EntryId, Bytes>,
    /// The leader of each epoch according to any member.
    leaders: BTreeMap<LeaderEpoch, NodeId>,
    /// The epochs whose leader has announced its own leadership.
    started_epochs: BTreeSet<LeaderEpoch>,
    /// The nodes whose removal from the quorum was requested, and may still take effect.
    pub(crate) pending_removals: Vec<u32>,
    /// The node that most recently voted for another node.
    pub(crate) last_node_to_vote: Option<u32>,
}

/// The events that `quorum_observer` reports from each node.
impl MetadataModel {
    /// Checks that a member that starts still has everything that it had synced. Returns the epochs of its entries.
    pub(crate) fn on_start(&mut self, context: &QuorumContext<'_>) -> Vec<LeaderEpoch> {
        let key = context.local;
        let node = context.local.node_id;
        let hard_state = context.log.hard_state();
        assert!(!self.wiped.contains(&key), "node {node} has the identity of its lost disk");
        if context.initial_voters.contains(&node) && self.members.keys().all(|other| other.node_id != node) {
            self.initial_voter_set.voters.push(key);
        }
        let mut log = match context.log.snapshot() {
            Some(id) => self.on_snapshot(id, &context.snapshot),
            None => Vec::new(),
        };
        log.extend(context.log.entries().iter().map(|entry| entry.epoch));
        self.record_entries(context.log.entries());

        let synced = self.members.entry(key).or_default();
        assert!(log.starts_with(&synced.log), "node {node} lost synced metadata: {:?} became {log:?}", synced.log);
        synced.log.clone_from(&log);
        self.record_hard_state(key, hard_state);
        log
    }

    /// Records the start of a write, which may or may not reach the disk. The member is no longer required to keep the
    /// synced entries that the write replaces.
    pub(crate) fn on_write(&mut self, key: ReplicaKey, entries: &[Entry], trace: &mut Trace) {
        self.record_entries(entries);
        let log = &mut self.members.get_mut(&key).unwrap().log;
        let conflicts = |entry: &&Entry| log.get(entry.index.0 as usize).is_some_and(|epoch| *epoch != entry.epoch);
        if let Some(entry) = entries.iter().find(conflicts) {
            trace.count("truncated metadata logs");
            log.truncate(entry.index.0 as usize);
        }
    }

    pub(crate) fn on_synced(&mut self, key: ReplicaKey, write: &Persist) {
        if let Some(hard_state) = write.hard_state {
            self.record_hard_state(key, hard_state);
        }
        overwrite(&mut self.members.get_mut(&key).unwrap().log, &write.entries);
    }

    /// Checks that the entries of a member's `log` in `range` match the committed entries. A newly committed entry must
    /// have been synced by a majority.
    pub(crate) fn on_commit(&mut self, node: NodeId, log: &[LeaderEpoch], range: Range<Offset>, trace: &mut Trace) {
        for (index, &epoch) in log[..range.end.0 as usize].iter().enumerate().skip(range.start.0 as usize) {
            let id = EntryId { index: Offset(index as u64), epoch };
            if let Some(&known) = self.committed.get(index) {
                assert!(known == epoch, "node {node} commits metadata entry {id} instead of that of epoch {known}");
                continue;
            }
            // This entry may have been committed together with a later one that has a different voter set, so a
            // majority of any of those sets is enough.
            let mut sets = (index..log.len()).map(|last| self.voter_set_of(&log[..=last]));
            assert!(
                sets.any(|set| self.has_majority(set, |synced| synced.log.get(index) == Some(&epoch))),
                "node {node} commits metadata entry {id} before a majority has synced it"
            );
            if let Some(set) = self.voter_sets.get(&id) {
                let voters = ids(&set.voters);
                let learners = ids(&set.learners);
                let previous = self.voters();
                trace.log(format_args!("entry {id} commits the voters {voters:?} and the learners {learners:?}"));
                if voters != previous {
                    trace.count(if voters.len() > previous.len() { "voters added" } else { "voters removed" });
                }
            }
            self.committed.push(epoch);
        }
    }

    pub(crate) fn on_leader_known(&mut self, epoch: LeaderEpoch, leader: NodeId) {
        let known = *self.leaders.entry(epoch).or_insert(leader);
        assert!(known == leader, "the quorum has the leaders {known} and {leader} in epoch {epoch}");
    }

    /// Checks the election of a member that announces its own leadership.
    pub(crate) fn on_elected(&mut self, node: NodeId, log: &[LeaderEpoch], epoch: LeaderEpoch, trace: &mut Trace) {
        trace.log(format_args!("node {node} is the controller in epoch {epoch}"));
        if self.controller().is_some_and(|previous| previous != node.0) {
            trace.count("controller changes");
        }
        assert!(self.started_epochs.insert(epoch), "node {node} starts to lead epoch {epoch} twice");
        let set = self.voter_set_of(&log[..log.partition_point(|earlier| *earlier < epoch)]);
        assert!(
            self.has_majority(set, |synced| synced.votes.get(&epoch) == Some(&node)),
            "node {node} leads epoch {epoch} without the synced votes of a majority"
        );
    }

    /// Checks a snapshot, and returns the epochs of the entries that it replaces.
    pub(crate) fn on_snapshot(&mut self, id: EntryId, snapshot: &Bytes) -> Vec<LeaderEpoch> {
        let index = id.index.0 as usize;
        assert!(self.committed.get(index) == Some(&id.epoch), "a snapshot includes the uncommitted entry {id}");
        let known = self.snapshots.entry(id).or_insert_with(|| snapshot.clone());
        assert!(known == snapshot, "two snapshots of the metadata at entry {id} differ");
        self.committed[..=index].to_vec()
    }

    /// Records that a member is replacing its log with a snapshot of the entries in `log`. `is_synced` is `true` once
    /// the replacement is durable.
    pub(crate) fn on_restore(&mut self, key: ReplicaKey, log: &[LeaderEpoch], is_synced: bool) {
        let synced = &mut self.members.get_mut(&key).unwrap().log;
        let common = synced.iter().zip(log).take_while(|(old, new)| old == new).count();
        if common < log.len() {
            *synced = log[..if is_synced { log.len() } else { common }].to_vec();
        }
    }

    pub(crate) fn on_wipe(&mut self, node: u32, trace: &mut Trace) {
        if self.voters().contains(&node) {
            trace.count("wiped voters");
        }
        self.wiped.extend(self.members.keys().filter(|key| key.node_id.0 == node));
    }

    /// Records that a node's disk was replaced with a copy, from a time when the node had had the `kept` identities.
    pub(crate) fn on_rollback(&mut self, node: u32, kept: &[ReplicaKey], trace: &mut Trace) {
        if self.voters().contains(&node) {
            trace.count("rolled-back voters");
        }
        for key in self.identities(node) {
            if kept.contains(&key) {
                let synced = self.members.get_mut(&key).unwrap();
                synced.epoch = LeaderEpoch::default();
                synced.log.clear();
                synced.was_rolled_back = true;
                // No other node may have heard of a candidacy that failed. Only the candidate could have counted its
                // own vote, so changing that one is harmless.
                synced.votes.retain(|epoch, vote| *vote != key.node_id || self.leaders.get(epoch) == Some(vote));
            } else {
                self.wiped.insert(key);
            }
        }
    }

    fn record_entries(&mut self, entries: &[Entry]) {
        for entry in entries {
            let known = self.written.entry(entry.id()).or_insert_with(|| entry.clone());
            assert!(known == entry, "two metadata entries have the id {}", entry.id());
            self.voter_sets.extend(entry.voter_set.clone().map(|set| (entry.id(), set)));
        }
    }

    fn record_hard_state(&mut self, key: ReplicaKey, HardState { epoch, vote, .. }: HardState) {
        let node = key.node_id;
        let synced = self.members.get_mut(&key).unwrap();
        assert!(epoch >= synced.epoch, "the quorum epoch of node {node} fell from {} to {epoch}", synced.epoch);
        synced.epoch = epoch;
        if let Some(&earlier) = synced.votes.get(&epoch) {
            let is_forgotten = vote.is_none() && synced.was_rolled_back;
            assert!(
                vote == Some(earlier) || is_forgotten,
                "node {node} changes its vote in epoch {epoch} from {earlier} to {vote:?}"
            );
        } else if let Some(candidate) = vote {
            synced.votes.insert(epoch, candidate);
            let is_member =
                self.voter_sets.values().chain([&self.initial_voter_set]).any(|set| set.voters.contains(&key));
            assert!(is_member, "node {node} votes in epoch {epoch}, but its disk never joined the quorum");
            self.last_node_to_vote = if candidate == node { None } else { Some(node.0) };
        }
    }

    fn has_majority(&self, set: &VoterSet, predicate: impl Fn(&Synced) -> bool) -> bool {
        2 * set.voters.iter().filter(|key| predicate(&self.members[key])).count() > set.voters.len()
    }

    /// Returns the latest voter set in `log`. A voter set takes effect as soon as it is written.
    fn voter_set_of(&self, log: &[LeaderEpoch]) -> &VoterSet {
        let latest = self.voter_sets.iter().rfind(|(id, _)| log.get(id.index.0 as usize) == Some(&id.epoch));
        latest.map_or(&self.initial_voter_set, |(_, set)| set)
    }
}

/// Queries for the actors.
impl MetadataModel {
    /// Returns the node that most recently became the controller.
    pub(crate) fn controller(&self) -> Option<u32> {
        self.started_epochs.last().map(|epoch| self.leaders[epoch].0)
    }

    /// Returns `true` if no member has written an entry that is not committed yet but could become committed.
    pub(crate) fn is_fully_committed(&self) -> bool {
        self.written.last_key_value().is_some_and(|(id, _)| (id.index.0 as usize) < self.committed.len())
    }

    /// Returns every identity that a node has had in the quorum.
    pub(crate) fn identities(&self, node: u32) -> Vec<ReplicaKey> {
        self.members.keys().copied().filter(|key| key.node_id.0 == node).collect()
    }

    /// Returns `true` if the node is or was the only voter. An old copy of its disk could then form a quorum by itself.
    pub(crate) fn was_sole_voter(&self, node: u32) -> bool {
        self.voter_sets.values().chain([&self.initial_voter_set]).any(|set| ids(&set.voters) == [node])
    }

    /// Returns `true` unless the node lacks committed entries, and is a voter according to those or to its own log.
    /// A former voter never catches up, and only the current voters can tell it that its log is outdated.
    pub(crate) fn has_caught_up(&self, node: u32) -> bool {
        let mut keys = self.identities(node);
        keys.retain(|key| !self.wiped.contains(key));
        keys.iter().all(|key| {
            let synced = &self.members[key];
            let is_voter = |log: &[LeaderEpoch]| self.voter_set_of(log).voters.contains(key);
            synced.log.starts_with(&self.committed) || !(is_voter(&self.committed) || is_voter(&synced.log))
        })
    }

    /// Returns the node ids of the committed voters.
    pub(crate) fn voters(&self) -> Vec<u32> {
        ids(&self.voter_set_of(&self.committed).voters)
    }

    /// Returns `true` if a majority of the voters still have their disks, whichever pending voter changes take effect.
    /// The disk of `node_to_wipe`, if given, counts as lost.
    pub(crate) fn keeps_majority(&self, node_to_wipe: Option<u32>) -> bool {
        let is_lost = |key: &ReplicaKey| self.wiped.contains(key) || node_to_wipe == Some(key.node_id.0);
        let stays = |key: &&ReplicaKey| !is_lost(key) && !self.pending_removals.contains(&key.node_id.0);
        let uncommitted = self.voter_sets.iter().filter(|(id, _)| id.index.0 as usize >= self.committed.len());
        uncommitted.map(|(_, set)| set).chain([self.voter_set_of(&self.committed)]).all(|set| {
            let lost = set.members().filter(is_lost).count();
            lost == 0 || lost < set.voters.iter().filter(stays).count()
        })
    }

    /// Returns the reason why the quorum has not fully recovered, if there is one.
    pub(crate) fn pending_recovery(&self) -> Option<&'static str> {
        let VoterSet { voters, learners, .. } = self.voter_set_of(&self.committed);
        if voters.iter().any(|key| self.wiped.contains(key)) {
            return Some("has not replaced a wiped voter");
        }
        if !learners.is_empty() {
            return Some("has not promoted a learner");
        }
        if voters.iter().any(|key| self.members[key].log != self.committed) {
            return Some("has a lagging voter");
        }
        None
    }
}

/// Applies a write to a log that is given as the epochs of its entries.
pub(crate) fn overwrite(log: &mut Vec<LeaderEpoch>, entries: &[Entry]) {
    if let Some(first) = entries.first() {
        assert!(first.index.0 as usize <= log.len(), "the metadata log has a gap before entry {}", first.id());
        log.truncate(first.index.0 as usize);
        log.extend(entries.iter().map(|entry| entry.epoch));
    }
}

fn ids(keys: &[ReplicaKey]) -> Vec<u32> {
    keys.iter().map(|key| key.node_id.0).collect()
}
