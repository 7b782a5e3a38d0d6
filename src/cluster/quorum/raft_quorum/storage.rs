//! Presents a [`RaftLog`] to the `raft` crate, and converts between the two sets of types.
//!
//! Indexes in the `raft` crate start at 1, so an entry's Raft index is its [`Offset`] plus one. Raft terms correspond
//! to epochs. A voter set is passed as an ordinary entry whose `context` holds the encoded set.

use bytes::Bytes;
use raft::{GetEntriesContext, RaftState, StorageError, eraftpb};

use crate::metadata::quorum::{Entry, EntryId, RaftLog, ReplicaKey, VoterSet};
use crate::protocol::stored;
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::mutants;

/// An upper bound for the size of an entry's term and lengths in a message.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 16;
/// Matches no member, because their Raft ids are odd.
pub(super) const PLACEHOLDER_ID: u64 = 2;

/// A copy of the log, including unsynced writes. It is kept in memory because the `raft` crate panics on read errors.
pub(super) struct LogStore {
    pub(super) log: RaftLog,
    pub(super) snapshot: Bytes,
}

impl raft::Storage for LogStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let stored = self.log.hard_state();
        let mut state = RaftState::default();
        state.hard_state.term = to_term(stored.epoch);
        // A Raft id is made from a node id and a directory id (see `to_raft_id`), but the stored vote has only the node
        // id. No candidate matches the placeholder, so this node grants no further vote in the stored term.
        state.hard_state.vote = match stored.vote {
            Some(node) => (u64::from(node.0) << 32) | PLACEHOLDER_ID,
            None => raft::INVALID_ID,
        };
        // The commit index is not stored, so only the entries in the snapshot are known to be committed.
        state.hard_state.commit = self.log.start_index().0;
        Ok(state)
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut size = 0;
        for index in low..high {
            let entry = to_raft_entry(self.entry(index)?);
            size += (ENTRY_OVERHEAD_BYTES + entry.data.len() + entry.context.len()) as u64;
            if size > max_size && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.log.start_index().0 {
            return match self.log.snapshot() {
                Some(last_included) => Ok(to_term(last_included.epoch)),
                None => Ok(0),
            };
        }
        Ok(to_term(self.entry(index)?.epoch))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.start_index().0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.end_index().0)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<eraftpb::Snapshot> {
        let id = self.log.snapshot().ok_or(StorageError::SnapshotTemporarilyUnavailable)?;
        let mut snapshot = eraftpb::Snapshot { data: self.snapshot.clone(), ..Default::default() };
        snapshot.mut_metadata().index = id.index.0 + 1;
        snapshot.mut_metadata().term = to_term(id.epoch);
        Ok(snapshot)
    }
}

impl LogStore {
    fn entry(&self, index: u64) -> Result<&Entry, StorageError> {
        if index <= self.log.start_index().0 {
            return Err(StorageError::Compacted);
        }
        self.log.entry(Offset(index - 1)).ok_or(StorageError::Unavailable)
    }
}

/// Returns a member's id in the `raft` crate: the node id in the high 32 bits, and a hash of the directory id in the
/// low 32 bits. The lowest bit is always set, which leaves the even ids free for placeholders.
pub(super) fn to_raft_id(key: ReplicaKey) -> u64 {
    let mut hash = crc32fast::hash(&key.directory_id.0);
    mutants::inject!(CLUSTER_WIPED_VOTER_VOTES, hash = 0);
    (u64::from(key.node_id.0) << 32) | u64::from(hash | 1)
}

pub(super) fn to_node_id(raft_id: u64) -> Option<NodeId> {
    if raft_id == raft::INVALID_ID {
        return None;
    }
    u32::try_from(raft_id >> 32).ok().map(NodeId)
}

pub(super) fn to_term(epoch: LeaderEpoch) -> u64 {
    u64::try_from(epoch.0).unwrap_or(0)
}

pub(super) fn to_epoch(term: u64) -> Result<LeaderEpoch, String> {
    i32::try_from(term).map(LeaderEpoch).map_err(|_| format!("epoch {term} exceeds the maximum"))
}

pub(super) fn to_entry_id(index: u64, term: u64) -> Result<EntryId, String> {
    let offset = index.checked_sub(1).ok_or("no entry has Raft index 0")?;
    let epoch = to_epoch(term)?;
    Ok(EntryId { index: Offset(offset), epoch })
}

pub(super) fn to_entry(entry: &eraftpb::Entry) -> Result<Entry, String> {
    let EntryId { index, epoch } = to_entry_id(entry.index, entry.term)?;
    let voter_set = decode_voter_set(&entry.context)?;
    Ok(Entry { index, epoch, payload: entry.data.clone(), voter_set })
}

fn to_raft_entry(entry: &Entry) -> eraftpb::Entry {
    eraftpb::Entry {
        index: entry.index.0 + 1,
        term: to_term(entry.epoch),
        data: entry.payload.clone(),
        context: encode_voter_set(entry.voter_set.as_ref()).into(),
        ..Default::default()
    }
}

/// Encodes a voter set, or returns no bytes for `None`.
pub(super) fn encode_voter_set(voter_set: Option<&VoterSet>) -> Vec<u8> {
    match voter_set {
        Some(voter_set) => stored::encode(voter_set),
        None => Vec::new(),
    }
}

pub(super) fn decode_voter_set(bytes: &[u8]) -> Result<Option<VoterSet>, String> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let voter_set: VoterSet = stored::decode(bytes)?;
    voter_set.validate()?;
    Ok(Some(voter_set))
}
