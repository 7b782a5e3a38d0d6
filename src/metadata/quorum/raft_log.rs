//! The persistent state of a quorum member, rebuilt from the records of the metadata partition.
//!
//! The partition is append-only, whereas Raft overwrites entries. A later record therefore overrides earlier ones:
//!
//! | Record | Entries in the Raft log afterwards |
//! |---|---|
//! | entries 0, 1 and 2 of epoch 1 | 0, 1 and 2 of epoch 1 |
//! | entry 1 of epoch 2 | 0 of epoch 1, and 1 of epoch 2 |
//! | snapshot marker for entry 0 | 1 of epoch 2 |
//!
//! A *snapshot marker* is a record that names the last entry in a snapshot. A third kind of record stores the *hard
//! state*: the current epoch (Raft's term) and this node's vote in it.
//!
//! Once a snapshot is durable, the whole Raft log is appended to the partition again ([`RaftLog::records`]), and the
//! partition's log start offset advances to that copy. After a crash, the log start offset can revert to the start of
//! its segment. A replay may therefore begin at any record before the copy, and the first entry that it sees can have
//! any index. [`RaftLogLoader::finish`] checks that a snapshot marker covers all entries that are missing at the start.
//!
//! Invariants:
//!
//! - Entries are contiguous and follow the snapshot.
//! - Entry epochs never decrease, and never exceed the epoch of the hard state.
//! - The epoch of the hard state never decreases, and each epoch has at most one vote.
//! - A duplicate entry is ignored. A conflicting entry must have a different epoch than the existing one, and replaces
//!   all entries from its index onwards. The new entry's epoch may be the lower one, because a new leader also
//!   replicates the entries of earlier leaders.

use std::fmt;

use super::record::RaftRecord;
use super::{Entry, EntryId, HardState, Persist, VoterSet};
use crate::error::Unreadable;
use crate::types::Offset;
use crate::util::invariant::debug_invariant;

/// The state that a quorum is restored from: the hard state, the id of the latest snapshot, and the entries after it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RaftLog {
    hard_state: HardState,
    snapshot: Option<EntryId>,
    snapshot_voter_set: Option<VoterSet>,
    /// The index of the first entry, or of the next entry if there are none.
    start_index: Offset,
    entries: Vec<Entry>,
}

impl fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftLog")
            .field("hard_state", &self.hard_state)
            .field("snapshot", &self.snapshot)
            .field("start_index", &self.start_index)
            .field("end_index", &self.end_index())
            .finish_non_exhaustive()
    }
}

impl RaftLog {
    /// Returns the latest epoch and vote.
    #[must_use]
    pub const fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns the id of the last entry included in the latest snapshot, or `None` if there is no snapshot.
    #[must_use]
    pub const fn snapshot(&self) -> Option<EntryId> {
        self.snapshot
    }

    /// Returns the contiguous entries after the snapshot.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the entry at `index`, or `None` if it does not exist or is covered by the snapshot.
    #[must_use]
    pub fn entry(&self, index: Offset) -> Option<&Entry> {
        let position = index.0.checked_sub(self.start_index.0)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    /// Returns the first index that the snapshot does not cover.
    #[must_use]
    pub const fn start_index(&self) -> Offset {
        self.start_index
    }

    /// Returns the index of the next entry to be appended.
    #[must_use]
    pub fn end_index(&self) -> Offset {
        self.start_index.plus(self.entries.len() as u64)
    }

    /// Returns the id of the last entry, even if it is only in the snapshot.
    #[must_use]
    pub fn last_entry_id(&self) -> Option<EntryId> {
        self.entries.last().map(Entry::id).or(self.snapshot)
    }

    /// Returns the latest voter set, which may be uncommitted, or `None` if none has been recorded.
    #[must_use]
    pub fn voter_set(&self) -> Option<&VoterSet> {
        self.voter_set_before(self.end_index())
    }

    /// Returns the latest voter set in the entries before `end`, or else the one in the snapshot.
    #[must_use]
    pub fn voter_set_before(&self, end: Offset) -> Option<&VoterSet> {
        let count = self.entries.partition_point(|entry| entry.index < end);
        let in_entries = self.entries[..count].iter().rev().find_map(|entry| entry.voter_set.as_ref());
        in_entries.or(self.snapshot_voter_set.as_ref())
    }

    /// Returns the snapshot marker: the record which states that a snapshot covers the entries up to `last_included`.
    #[must_use]
    pub fn snapshot_marker(&self, last_included: EntryId) -> RaftRecord {
        let voter_set = self.voter_set_before(last_included.index.plus(1));
        RaftRecord::Snapshot(last_included, voter_set.cloned())
    }

    /// Returns the records that reproduce this log, for rewriting it after a snapshot. The records need not be written
    /// in one atomic batch, because a partial rewrite is harmless.
    pub fn records(&self) -> impl Iterator<Item = RaftRecord> {
        let entries = self.entries.iter().cloned().map(RaftRecord::Entry);
        let snapshot = self.snapshot.map(|last_included| self.snapshot_marker(last_included));
        std::iter::once(RaftRecord::HardState(self.hard_state)).chain(snapshot).chain(entries)
    }

    /// Applies a write requested by the quorum. After an error, the quorum must be stopped.
    ///
    /// # Errors
    ///
    /// Returns the reason if the write leaves a gap, or one of its records is rejected.
    pub fn apply_write(&mut self, persist: &Persist) -> Result<(), String> {
        if let Some(first) = persist.entries.first()
            && first.index > self.end_index()
        {
            return Err(format!("entry {} leaves a gap: expected index {}", first.id(), self.end_index()));
        }
        for record in RaftRecord::from_persist(persist) {
            self.apply(record)?;
        }
        Ok(())
    }

    /// Applies one record. A rejected record changes nothing.
    ///
    /// # Errors
    ///
    /// Returns the reason if the record cannot follow the earlier ones.
    pub fn apply(&mut self, record: RaftRecord) -> Result<(), String> {
        match record {
            RaftRecord::Entry(entry) => self.append(entry)?,
            RaftRecord::HardState(state) => self.set_hard_state(state)?,
            RaftRecord::Snapshot(last_included, voter_set) => {
                if let Some(voter_set) = &voter_set {
                    voter_set.validate()?;
                }
                self.apply_snapshot_marker(last_included)?;
                self.snapshot_voter_set = voter_set;
            }
        }
        self.check_invariants();
        Ok(())
    }

    /// Checks what holds even during a replay. [`Self::validate`] checks the rest once the replay is complete.
    fn check_invariants(&self) {
        debug_invariant!(
            self.entries.last().is_none_or(|last| last.index.plus(1) == self.end_index()),
            "the entries are contiguous: {self:?}"
        );
        debug_invariant!(
            self.snapshot.is_none_or(|snapshot| snapshot.index < self.start_index),
            "the entries follow the snapshot: {self:?}"
        );
    }

    fn set_hard_state(&mut self, state: HardState) -> Result<(), String> {
        let HardState { epoch, vote, .. } = self.hard_state;
        if state.epoch < epoch {
            return Err(format!("hard state epoch decreases from {epoch} to {}", state.epoch));
        }
        if state.epoch == epoch && vote.is_some() && vote != state.vote {
            return Err(format!("conflicting votes in epoch {epoch}"));
        }
        self.hard_state = state;
        Ok(())
    }

    fn append(&mut self, entry: Entry) -> Result<(), String> {
        self.check_entry_order(entry.id())?;
        if let Some(voter_set) = &entry.voter_set {
            voter_set.validate()?;
            if !entry.payload.is_empty() {
                return Err(format!("entry {} has both a payload and a voter set", entry.id()));
            }
        }
        if let Some(existing) = self.entry(entry.index) {
            if *existing == entry {
                return Ok(());
            }
            if existing.epoch == entry.epoch {
                return Err(format!("entry {} conflicts with existing entry {}", entry.id(), existing.id()));
            }
        }
        self.truncate_to(entry.index);
        self.entries.push(entry);
        Ok(())
    }

    /// Checks that an entry can follow its predecessor, ignoring any existing entry at its index.
    fn check_entry_order(&self, id: EntryId) -> Result<(), String> {
        let EntryId { index, epoch } = id;
        if index >= Offset::MAX {
            return Err(format!("entry {id} exceeds the maximum index"));
        }
        if let Some(snapshot) = self.snapshot
            && index <= snapshot.index
        {
            return Err(format!("entry {id} is already covered by snapshot {snapshot}"));
        }
        // A replay can begin at any entry, so a gap before the first one is left for `validate` to check.
        if index > self.end_index() && !self.entries.is_empty() {
            return Err(format!("entry {id} leaves a gap: expected index {}", self.end_index()));
        }
        if let Some(previous) = self.previous_entry_id(index)
            && epoch < previous.epoch
        {
            return Err(format!("entry {id} has a lower epoch than entry {previous}"));
        }
        Ok(())
    }

    /// Returns the id of the entry before `index`, if it is known.
    fn previous_entry_id(&self, index: Offset) -> Option<EntryId> {
        let previous = index.checked_sub(1)?;
        if let Some(entry) = self.entry(previous) {
            return Some(entry.id());
        }
        self.snapshot.filter(|snapshot| snapshot.index == previous)
    }

    /// Removes the entries from `index` onwards, so that the next entry has that index.
    fn truncate_to(&mut self, index: Offset) {
        let retained = index.0.saturating_sub(self.start_index.0);
        self.entries.truncate(usize::try_from(retained).unwrap_or(0));
        if self.entries.is_empty() {
            self.start_index = index;
        }
    }

    /// Removes the entries that a snapshot covers. Later entries are kept unless the log conflicts with the snapshot.
    ///
    /// Suppose that the log has entries 5 to 9, all of epoch 2:
    ///
    /// | Last entry in the snapshot | Entries afterwards |
    /// |---|---|
    /// | 7 of epoch 2, which the log has | 8 and 9 |
    /// | 7 of epoch 3, which conflicts with the log | none; the next is 8 |
    /// | 12, which is after the log | none; the next is 13 |
    /// | 4, which is before the log | 5 to 9 |
    fn apply_snapshot_marker(&mut self, last_included: EntryId) -> Result<(), String> {
        if last_included.index >= Offset::MAX {
            return Err(format!("snapshot {last_included} exceeds the maximum index"));
        }
        if let Some(current) = self.snapshot
            && (last_included.index < current.index || last_included.epoch < current.epoch)
        {
            return Err(format!("snapshot moves backwards from {current} to {last_included}"));
        }
        let next = last_included.index.plus(1);
        let has_last_included = self.entry(last_included.index).is_some_and(|entry| entry.epoch == last_included.epoch);
        let starts_after_snapshot = self.start_index > last_included.index;
        if has_last_included {
            let covered = usize::try_from(next.0 - self.start_index.0).unwrap_or(usize::MAX);
            self.entries.drain(..covered.min(self.entries.len()));
            self.start_index = next;
        } else if !starts_after_snapshot {
            // The log ends before the snapshot or conflicts with it, so none of its entries can be kept.
            self.entries.clear();
            self.start_index = next;
        }
        self.snapshot = Some(last_included);
        Ok(())
    }

    /// Checks after a replay that no entries are missing and that the epochs are consistent.
    fn validate(&self) -> Result<(), String> {
        let expected = match self.snapshot {
            Some(snapshot) => snapshot.index.plus(1),
            None => Offset::ZERO,
        };
        if self.start_index > expected {
            return Err(format!("entries start at index {}: expected {expected}", self.start_index));
        }
        if let Some(first) = self.entries.first()
            && let Some(snapshot) = self.snapshot
            && first.epoch < snapshot.epoch
        {
            return Err(format!("entry {} has a lower epoch than snapshot {snapshot}", first.id()));
        }
        if let Some(last) = self.last_entry_id()
            && last.epoch > self.hard_state.epoch
        {
            return Err(format!("entry {last} is newer than hard state epoch {}", self.hard_state.epoch));
        }
        Ok(())
    }
}

/// Rebuilds a [`RaftLog`] from the records of the metadata partition, in order.
#[derive(Debug, Default)]
pub struct RaftLogLoader {
    raft_log: RaftLog,
}

impl RaftLogLoader {
    /// Decodes and applies the value of the next record.
    ///
    /// # Errors
    ///
    /// Returns the reason if the record is invalid, or cannot follow the earlier ones.
    pub fn replay_record(&mut self, value: &[u8]) -> Result<(), String> {
        Ok(self.replay(value)?)
    }

    /// Like [`Self::replay_record`], but tells a record of another release from a corrupt one.
    pub(crate) fn replay(&mut self, value: &[u8]) -> Result<(), Unreadable> {
        let record = RaftRecord::decode(value)?;
        Ok(self.raft_log.apply(record)?)
    }

    /// Returns the log.
    ///
    /// # Errors
    ///
    /// Returns the reason if the log is incomplete.
    pub fn finish(self) -> Result<RaftLog, String> {
        self.raft_log.validate()?;
        Ok(self.raft_log)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{LeaderEpoch, NodeId};

    fn id(index: u64, epoch: i32) -> EntryId {
        EntryId { index: Offset(index), epoch: LeaderEpoch(epoch) }
    }

    fn entry(index: u64, epoch: i32) -> RaftRecord {
        let payload = Bytes::from(format!("{index} of {epoch}"));
        RaftRecord::Entry(Entry { index: Offset(index), epoch: LeaderEpoch(epoch), payload, voter_set: None })
    }

    fn hard_state(epoch: i32) -> RaftRecord {
        RaftRecord::HardState(HardState { epoch: LeaderEpoch(epoch), vote: Some(NodeId(1)), quorum_id: None })
    }

    fn snapshot_marker(index: u64, epoch: i32) -> RaftRecord {
        RaftRecord::Snapshot(id(index, epoch), None)
    }

    fn replay(records: &[RaftRecord]) -> Result<RaftLog, String> {
        let mut loader = RaftLogLoader::default();
        records.iter().try_for_each(|record| loader.replay_record(&record.encode()))?;
        loader.finish()
    }

    fn ids(raft_log: &RaftLog) -> Vec<EntryId> {
        raft_log.entries().iter().map(Entry::id).collect()
    }

    /// Returns the records from the diagram in the module documentation.
    fn example_records() -> Vec<RaftRecord> {
        let before = [hard_state(1), entry(0, 1), entry(1, 1), entry(2, 1), hard_state(2), entry(1, 2), entry(2, 2)];
        before.into_iter().chain([hard_state(2), snapshot_marker(1, 2), entry(2, 2), entry(3, 2)]).collect()
    }

    #[test]
    fn replay_drops_overwritten_and_snapshotted_entries() {
        let raft_log = replay(&example_records()).unwrap();
        assert_eq!((raft_log.hard_state().epoch, raft_log.snapshot()), (LeaderEpoch(2), Some(id(1, 2))));
        assert_eq!(ids(&raft_log), [id(2, 2), id(3, 2)]);
        assert_eq!(
            (raft_log.start_index(), raft_log.end_index(), raft_log.last_entry_id()),
            (Offset(2), Offset(4), Some(id(3, 2)))
        );
        assert_eq!((raft_log.entry(Offset(1)), raft_log.entry(Offset(4))), (None, None));
    }

    #[test]
    fn replay_can_start_anywhere_before_rewrite() {
        let records = example_records();
        let expected = replay(&records).unwrap();
        for from in 0..=7 {
            assert_eq!(replay(&records[from..]).as_ref(), Ok(&expected), "from record {from}");
        }
        assert_eq!(replay(&records[8..]), Err("entry 3 (epoch 2) is newer than hard state epoch 0".to_owned()));
        let short = replay(&[hard_state(2), entry(1, 2), entry(2, 2)]);
        assert_eq!(short, Err("entries start at index 1: expected 0".to_owned()));
        let uncovered = replay(&[hard_state(2), snapshot_marker(4, 2), entry(6, 2)]);
        assert_eq!(uncovered, Err("entries start at index 6: expected 5".to_owned()));
    }

    #[test]
    fn rewrite_restores_entries_before_replay_start() {
        let entries = [entry(0, 1), entry(1, 1), entry(2, 1), entry(3, 1)];
        let mut raft_log = replay(&[&[hard_state(1)], &entries[..]].concat()).unwrap();
        assert_eq!(raft_log.apply(snapshot_marker(0, 1)), Ok(()));
        let rewritten: Vec<_> = raft_log.records().collect();
        for from in 0..entries.len() {
            let records = [&entries[from..], &rewritten].concat();
            assert_eq!(replay(&records).as_ref(), Ok(&raft_log), "from entry {from}");
        }
    }

    #[test]
    fn full_or_partial_rewrite_is_idempotent() {
        let raft_log = replay(&example_records()).unwrap();
        let rewritten: Vec<_> = raft_log.records().collect();
        assert_eq!(replay(&rewritten).as_ref(), Ok(&raft_log));
        for count in 0..rewritten.len() {
            let torn: Vec<_> = example_records().into_iter().chain(rewritten[..count].iter().cloned()).collect();
            assert_eq!(replay(&torn).as_ref(), Ok(&raft_log), "after rewriting {count} records");
        }
    }

    #[test]
    fn conflicting_snapshot_replaces_entries() {
        let old = [hard_state(5), entry(0, 1), entry(1, 1), entry(2, 1)];
        let replay_with = |record: RaftRecord| replay(&[&old[..], &[record]].concat()).unwrap();
        assert_eq!(ids(&replay_with(snapshot_marker(1, 1))), [id(2, 1)]);
        assert_eq!(ids(&replay_with(snapshot_marker(1, 3))), []);
        assert_eq!(ids(&replay_with(snapshot_marker(0, 3))), []);
        assert_eq!(
            (replay_with(snapshot_marker(1, 3)).end_index(), replay_with(snapshot_marker(9, 3)).end_index()),
            (Offset(2), Offset(10))
        );
    }

    #[test]
    fn invalid_records_are_rejected_without_changes() {
        let base = [hard_state(4), snapshot_marker(1, 2), entry(2, 2), entry(3, 3)];
        let max = i64::MAX.cast_unsigned();
        let cases = [
            (entry(5, 3), "entry 5 (epoch 3) leaves a gap: expected index 4"),
            (entry(1, 4), "entry 1 (epoch 4) is already covered by snapshot 1 (epoch 2)"),
            (entry(4, 2), "entry 4 (epoch 2) has a lower epoch than entry 3 (epoch 3)"),
            (entry(2, 1), "entry 2 (epoch 1) has a lower epoch than entry 1 (epoch 2)"),
            (entry(max, 4), "entry 9223372036854775807 (epoch 4) exceeds the maximum index"),
            (snapshot_marker(0, 2), "snapshot moves backwards from 1 (epoch 2) to 0 (epoch 2)"),
            (snapshot_marker(1, 1), "snapshot moves backwards from 1 (epoch 2) to 1 (epoch 1)"),
            (snapshot_marker(max, 4), "snapshot 9223372036854775807 (epoch 4) exceeds the maximum index"),
            (hard_state(3), "hard state epoch decreases from 4 to 3"),
        ];
        for (record, reason) in cases {
            let mut raft_log = replay(&base).unwrap();
            assert_eq!(raft_log.apply(record), Err(reason.to_owned()));
            assert_eq!(Ok(raft_log), replay(&base));
        }
    }

    #[test]
    fn rejects_conflicting_vote_or_entry_in_same_epoch() {
        let vote = |node| RaftRecord::HardState(HardState { epoch: LeaderEpoch(4), vote: node, quorum_id: None });
        let mut raft_log = RaftLog::default();
        assert_eq!(raft_log.apply(vote(None)), Ok(()));
        assert_eq!(raft_log.apply(vote(Some(NodeId(1)))), Ok(()));
        assert_eq!(raft_log.apply(vote(Some(NodeId(2)))), Err("conflicting votes in epoch 4".to_owned()));
        assert_eq!(raft_log.apply(vote(None)), Err("conflicting votes in epoch 4".to_owned()));
        assert_eq!(raft_log.apply(entry(0, 4)), Ok(()));
        let conflicting =
            Entry { index: Offset(0), epoch: LeaderEpoch(4), payload: Bytes::from_static(b"other"), voter_set: None };
        assert!(raft_log.apply(RaftRecord::Entry(conflicting)).is_err());
    }

    #[test]
    fn entry_of_earlier_epoch_replaces_uncommitted_entries() {
        let raft_log = replay(&[hard_state(4), entry(0, 1), entry(1, 3), entry(2, 3), entry(1, 2)]).unwrap();
        assert_eq!(ids(&raft_log), [id(0, 1), id(1, 2)]);
    }

    #[test]
    fn apply_write_rejects_gaps() {
        let persist = |index| {
            let entry = Entry {
                index: Offset(index),
                epoch: LeaderEpoch(0),
                payload: Bytes::from_static(b"x"),
                voter_set: None,
            };
            Persist { seq: super::super::PersistSeq(1), hard_state: None, entries: vec![entry] }
        };
        let mut raft_log = RaftLog::default();
        assert_eq!(
            raft_log.apply_write(&persist(1)),
            Err("entry 1 (epoch 0) leaves a gap: expected index 0".to_owned())
        );
        assert_eq!(raft_log.apply_write(&persist(0)), Ok(()));
        assert_eq!(raft_log.apply_write(&persist(1)), Ok(()));
    }
}
