//! Records the writes, commits and elections of all simulated nodes, and checks the rules that span nodes.
//!
//! The numbers in failure messages refer to the rules documented on `MetadataQuorum`.

use std::collections::{BTreeMap, BTreeSet};

use taffrail::testkit::quorum::{Entry, EntryId, Persist, RaftLog, RaftRecord, ReplicaKey, VoterSet};
use taffrail::types::{LeaderEpoch, NodeId, Offset};

/// The size of each entry's checksum in the simulated state machine.
const CHECKSUM_BYTES: usize = 4;

#[derive(Default)]
pub(super) struct History {
    /// Whether the simulation delivers forged messages. If so, the checks are disabled, because consensus does not
    /// tolerate messages that are well-formed but false.
    pub(super) has_forged_messages: bool,
    /// The state of the simulated state machine: the concatenated checksums of all committed entries. A snapshot is a
    /// prefix of this state.
    state: Vec<u8>,
    /// Proposals that a leader has accepted.
    proposals: BTreeMap<EntryId, Entry>,
    /// The committed voter sets, by index.
    voter_sets: BTreeMap<Offset, VoterSet>,
    /// The voter sets that any node has written, whether or not they are committed.
    written_voter_sets: BTreeMap<EntryId, VoterSet>,
    /// The durable entries, as (entry, node that synced it).
    synced_entries: BTreeSet<(EntryId, ReplicaKey)>,
    /// The durable votes.
    synced_votes: BTreeSet<Vote>,
    /// The epochs whose leader has announced itself.
    led_epochs: BTreeSet<LeaderEpoch>,
    leaders: BTreeMap<LeaderEpoch, NodeId>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Vote {
    epoch: LeaderEpoch,
    candidate: NodeId,
    voter: ReplicaKey,
}

impl History {
    /// Returns the index after the last committed entry.
    pub(super) fn end(&self) -> Offset {
        Offset((self.state.len() / CHECKSUM_BYTES) as u64)
    }

    /// Returns the state after the entry at `index`, or no bytes if that entry is not committed.
    pub(super) fn snapshot(&self, index: Offset) -> &[u8] {
        let entries = usize::try_from(index.0 + 1).unwrap_or(usize::MAX);
        self.state.get(..entries.saturating_mul(CHECKSUM_BYTES)).unwrap_or_default()
    }

    /// Returns the latest committed voter set.
    pub(super) fn voter_set(&self) -> Option<&VoterSet> {
        self.voter_sets.values().next_back()
    }

    /// Returns the latest committed voter set, and those that may still be committed.
    pub(super) fn possible_voter_sets(&self) -> impl Iterator<Item = &VoterSet> {
        let uncommitted = self.written_voter_sets.iter().filter(|(id, _)| id.index >= self.end());
        uncommitted.map(|(_, voter_set)| voter_set).chain(self.voter_set())
    }

    pub(super) fn on_proposed(&mut self, entry: Entry) {
        self.proposals.insert(entry.id(), entry);
    }

    pub(super) fn on_written(&mut self, persist: &Persist) {
        for entry in &persist.entries {
            if let Some(voter_set) = &entry.voter_set {
                self.written_voter_sets.insert(entry.id(), voter_set.clone());
            }
        }
    }

    pub(super) fn on_synced(&mut self, node: ReplicaKey, persist: &Persist) {
        for entry in &persist.entries {
            self.synced_entries.insert((entry.id(), node));
        }
        if let Some(state) = persist.hard_state
            && let Some(candidate) = state.vote
        {
            self.synced_votes.insert(Vote { epoch: state.epoch, candidate, voter: node });
        }
    }

    /// Records the next committed entry without checking it.
    pub(super) fn push(&mut self, entry: &Entry) {
        self.state.extend(checksum(entry));
        if let Some(voter_set) = &entry.voter_set {
            self.voter_sets.insert(entry.index, voter_set.clone());
        }
    }

    /// Checks an entry that a node reports as committed, and records it if no node has reported it before.
    pub(super) fn check_commit(&mut self, entry: &Entry, log: &RaftLog) -> Result<(), String> {
        if entry.index == self.end() {
            let is_synced = has_majority(log, entry.index, &|voter| self.synced_entries.contains(&(entry.id(), voter)));
            self.check_unless_forged(is_synced, "1: a majority must sync an entry before it is committed")?;
            let is_proposed = match self.proposals.get(&entry.id()) {
                Some(proposal) => proposal == entry,
                // The entries that the quorum creates itself have no payload.
                None => entry.payload.is_empty(),
            };
            self.check_unless_forged(
                is_proposed,
                "7: a proposal must be committed unchanged, and only at its own index",
            )?;
            self.push(entry);
        }
        self.check_unless_forged(
            self.snapshot(entry.index).ends_with(&checksum(entry)),
            "2: a committed entry is identical on every node",
        )
    }

    pub(super) fn check_snapshot(
        &self,
        index: Offset,
        voter_set: Option<&VoterSet>,
        snapshot: &[u8],
    ) -> Result<(), String> {
        let expected = self.voter_sets.range(..=index).next_back().map(|(_, voter_set)| voter_set);
        self.check_unless_forged(
            snapshot == self.snapshot(index) && voter_set == expected,
            "2: a snapshot must match the committed entries",
        )
    }

    pub(super) fn check_leader(&mut self, epoch: LeaderEpoch, leader: NodeId) -> Result<(), String> {
        let first = *self.leaders.entry(epoch).or_insert(leader);
        self.check_unless_forged(first == leader, "3: an epoch has at most one leader")
    }

    /// Checks a node's announcement of its own leadership. `committed` is the index after the last entry that the node
    /// has reported as committed.
    pub(super) fn check_election(
        &mut self,
        epoch: LeaderEpoch,
        leader: NodeId,
        log: &RaftLog,
        committed: Offset,
    ) -> Result<(), String> {
        let is_new = self.led_epochs.insert(epoch);
        self.check_unless_forged(is_new, "3: an epoch is never led twice")?;
        if log.hard_state().epoch > epoch {
            // The node entered a later epoch while this announcement waited for a sync. Skip the remaining checks,
            // because a later leader may have changed the log.
            return Ok(());
        }
        let has_voted = |voter| self.synced_votes.contains(&Vote { epoch, candidate: leader, voter });
        let is_elected = has_majority(log, log.start_index(), &has_voted);
        self.check_unless_forged(
            is_elected,
            "1 and 8: a majority of the recorded directories must sync their votes for a leader",
        )?;
        if let Some(first_uncommitted) = log.entry(committed) {
            self.check_unless_forged(
                first_uncommitted.epoch == epoch,
                "4: leadership is announced after every earlier commit",
            )?;
        }
        Ok(())
    }

    fn check_unless_forged(&self, condition: bool, rule: &str) -> Result<(), String> {
        check(condition || self.has_forged_messages, rule)
    }
}

/// Returns `true` if `agrees` holds for a majority of any voter set that was in effect at index `start` or later. Any
/// of these sets is accepted, because implementations differ in when they switch to a new one.
fn has_majority(log: &RaftLog, start: Offset, agrees: &dyn Fn(ReplicaKey) -> bool) -> bool {
    let has_majority_in = |set: &VoterSet| {
        let agreeing = set.voters.iter().filter(|voter| agrees(**voter)).count();
        2 * agreeing > set.voters.len()
    };
    if log.voter_set_before(start).is_some_and(has_majority_in) {
        return true;
    }
    let later_entries = log.entries().iter().filter(|entry| entry.index >= start);
    later_entries.filter_map(|entry| entry.voter_set.as_ref()).any(has_majority_in)
}

fn checksum(entry: &Entry) -> [u8; CHECKSUM_BYTES] {
    crc32fast::hash(&RaftRecord::Entry(entry.clone()).encode()).to_be_bytes()
}

pub(super) fn check(condition: bool, rule: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(rule.to_owned()) }
}
