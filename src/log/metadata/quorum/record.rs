//! The record format of the metadata partition, which is independent of the quorum implementation.
//!
//! Each record is stored as the value of a Kafka record without a key. A [`Persist`] is one atomic write that the
//! quorum requests: new log entries and, if it changed, the Raft hard state (epoch and vote). Its records form one
//! batch. Integers are big-endian.
//!
//! ```text
//!  byte  0  4  CRC-32 (IEEE) of the remaining bytes
//!        4  1  version: 0
//!        5  1  kind
//!
//!  kind 0: entry            kind 1: hard state                kind 2: snapshot marker
//!        6  8  index              6  4  epoch                       6  8  last included index
//!       14  4  epoch             10  1  vote flag (0 or 1)         14  4  last included epoch
//!       18  .. payload           11  4  voted node id, or 0
//!
//!  kind 3: like kind 0, with a voter set instead of the payload
//!  kind 4: like kind 1, followed by the 16-byte quorum id
//!  kind 5: like kind 2, followed by a voter set
//! ```
//!
//! A voter set lists the voters and then the learners. Each list is a 1-byte count, followed by a 4-byte node id and a
//! 16-byte directory id for each member.
//!
//! The layout of the first five bytes is fixed, so an unsupported version can be distinguished from corruption. Records
//! have their own CRC because the batch CRC is recomputed when records are rewritten.
//!
//! Indexes are non-negative `i64` values and epochs are non-negative `i32` values, as in Kafka. Every record that
//! decodes successfully encodes to the same bytes.

use bytes::Bytes;

use super::{Entry, EntryId, HardState, Persist, VoterSet};
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::field_reader::FieldReader;

const VERSION: u8 = 0;
const ENTRY: u8 = 0;
const HARD_STATE: u8 = 1;
const SNAPSHOT: u8 = 2;
const VOTER_SET_ENTRY: u8 = 3;
const HARD_STATE_WITH_QUORUM_ID: u8 = 4;
const SNAPSHOT_WITH_VOTER_SET: u8 = 5;
const CHECKSUM_BYTES: usize = 4;
const ENTRY_HEADER_BYTES: usize = 18;

/// A record in the metadata partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RaftRecord {
    Entry(Entry),
    HardState(HardState),
    /// A durable snapshot includes all entries up to this one. The voter set is the latest among those entries.
    Snapshot(EntryId, Option<VoterSet>),
}

impl RaftRecord {
    /// Returns the records of a [`Persist`] in append order.
    pub(crate) fn from_persist(persist: &Persist) -> Vec<Self> {
        let mut records = Vec::with_capacity(persist.entries.len() + 1);
        if let Some(hard_state) = persist.hard_state {
            records.push(Self::HardState(hard_state));
        }
        for entry in &persist.entries {
            records.push(Self::Entry(entry.clone()));
        }
        records
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; CHECKSUM_BYTES];
        bytes.push(VERSION);
        match self {
            Self::Entry(entry) => put_entry(entry, &mut bytes),
            Self::HardState(state) => put_hard_state(*state, &mut bytes),
            Self::Snapshot(id, None) => {
                bytes.push(SNAPSHOT);
                put_id(*id, &mut bytes);
            }
            Self::Snapshot(id, Some(voter_set)) => {
                bytes.push(SNAPSHOT_WITH_VOTER_SET);
                put_id(*id, &mut bytes);
                voter_set.encode(&mut bytes);
            }
        }
        write_checksum(&mut bytes);
        bytes
    }

    /// Decodes a record, or describes why it is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let mut reader = FieldReader::new(bytes);
        let stored = reader.u32("the checksum")?;
        let computed = crc32fast::hash(reader.remaining());
        if stored != computed {
            return Err(format!("CRC-32 mismatch: computed {computed:08x}, stored {stored:08x}"));
        }
        match reader.u8("the version")? {
            VERSION => Self::decode_body(reader),
            other => Err(format!("unsupported record version {other}: expected {VERSION}")),
        }
    }

    fn decode_body(mut reader: FieldReader<'_>) -> Result<Self, String> {
        match reader.u8("the kind")? {
            ENTRY => {
                let EntryId { index, epoch } = read_id(&mut reader)?;
                Ok(Self::Entry(Entry {
                    index,
                    epoch,
                    payload: Bytes::copy_from_slice(reader.remaining()),
                    voter_set: None,
                }))
            }
            VOTER_SET_ENTRY => {
                let EntryId { index, epoch } = read_id(&mut reader)?;
                let voter_set = Some(VoterSet::decode(&mut reader)?);
                reader.finish()?;
                Ok(Self::Entry(Entry { index, epoch, payload: Bytes::new(), voter_set }))
            }
            HARD_STATE => {
                let state = read_hard_state(&mut reader)?;
                reader.finish()?;
                Ok(Self::HardState(state))
            }
            HARD_STATE_WITH_QUORUM_ID => {
                let mut state = read_hard_state(&mut reader)?;
                state.quorum_id = Some(reader.array("the quorum id")?);
                reader.finish()?;
                Ok(Self::HardState(state))
            }
            SNAPSHOT => {
                let id = read_id(&mut reader)?;
                reader.finish()?;
                Ok(Self::Snapshot(id, None))
            }
            SNAPSHOT_WITH_VOTER_SET => {
                let id = read_id(&mut reader)?;
                let voter_set = VoterSet::decode(&mut reader)?;
                reader.finish()?;
                Ok(Self::Snapshot(id, Some(voter_set)))
            }
            other => Err(format!("unknown record kind {other}")),
        }
    }
}

/// Computes the checksum of an encoded record and stores it in the first four bytes.
pub(crate) fn write_checksum(bytes: &mut [u8]) {
    if let Some((checksum, body)) = bytes.split_first_chunk_mut::<CHECKSUM_BYTES>() {
        *checksum = crc32fast::hash(body).to_be_bytes();
    }
}

fn put_entry(entry: &Entry, into: &mut Vec<u8>) {
    into.reserve(ENTRY_HEADER_BYTES + entry.payload.len());
    let kind = if entry.voter_set.is_some() { VOTER_SET_ENTRY } else { ENTRY };
    into.push(kind);
    put_id(entry.id(), into);
    match &entry.voter_set {
        Some(voter_set) => voter_set.encode(into),
        None => into.extend_from_slice(&entry.payload),
    }
}

fn put_hard_state(state: HardState, into: &mut Vec<u8>) {
    let kind = if state.quorum_id.is_some() { HARD_STATE_WITH_QUORUM_ID } else { HARD_STATE };
    into.push(kind);
    into.extend_from_slice(&state.epoch.0.to_be_bytes());
    into.push(u8::from(state.vote.is_some()));
    let voted_node = state.vote.unwrap_or(NodeId(0));
    into.extend_from_slice(&voted_node.0.to_be_bytes());
    if let Some(quorum_id) = &state.quorum_id {
        into.extend_from_slice(quorum_id);
    }
}

fn put_id(id: EntryId, into: &mut Vec<u8>) {
    into.extend_from_slice(&id.index.to_i64().to_be_bytes());
    into.extend_from_slice(&id.epoch.0.to_be_bytes());
}

fn read_id(reader: &mut FieldReader<'_>) -> Result<EntryId, String> {
    let index = reader.i64("the index")?;
    let index = Offset::from_i64(index).ok_or_else(|| format!("the index {index} is negative"))?;
    let epoch = read_epoch(reader)?;
    Ok(EntryId { index, epoch })
}

fn read_epoch(reader: &mut FieldReader<'_>) -> Result<LeaderEpoch, String> {
    let epoch = reader.i32("the epoch")?;
    LeaderEpoch::from_i32(epoch).ok_or_else(|| format!("the epoch {epoch} is negative"))
}

fn read_hard_state(reader: &mut FieldReader<'_>) -> Result<HardState, String> {
    let epoch = read_epoch(reader)?;
    let has_voted = reader.flag("the vote flag")?;
    let node = reader.u32("the vote")?;
    if !has_voted && node != 0 {
        return Err(format!("found a vote for node {node}, but the vote flag is not set"));
    }
    let vote = if has_voted { Some(NodeId(node)) } else { None };
    Ok(HardState { epoch, vote, quorum_id: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::metadata::quorum::ReplicaKey;

    fn samples() -> [RaftRecord; 7] {
        let voters = vec![ReplicaKey { node_id: NodeId(7), directory_id: [9; 16] }];
        let voter_set = Some(VoterSet { voters, learners: Vec::new() });
        let id = EntryId { index: Offset(0x0102), epoch: LeaderEpoch(3) };
        [
            RaftRecord::Entry(Entry {
                index: id.index,
                epoch: id.epoch,
                payload: Bytes::from_static(b"ab"),
                voter_set: None,
            }),
            RaftRecord::HardState(HardState { epoch: LeaderEpoch(3), vote: Some(NodeId(7)), quorum_id: None }),
            RaftRecord::HardState(HardState::default()),
            RaftRecord::Snapshot(id, None),
            RaftRecord::Entry(Entry {
                index: id.index,
                epoch: id.epoch,
                payload: Bytes::new(),
                voter_set: voter_set.clone(),
            }),
            RaftRecord::HardState(HardState { quorum_id: Some([9; 16]), ..HardState::default() }),
            RaftRecord::Snapshot(id, voter_set),
        ]
    }

    #[test]
    fn encoding_matches_documented_layout() {
        let voter_set = [&[1, 0, 0, 0, 7][..], &[9; 16], &[0]].concat();
        let expected: [&[u8]; 7] = [
            &[0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3, b'a', b'b'],
            &[0, 1, 0, 0, 0, 3, 1, 0, 0, 0, 7],
            &[0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[0, 2, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3],
            &[&[0, 3, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3][..], &voter_set].concat(),
            &[&[0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0][..], &[9; 16]].concat(),
            &[&[0, 5, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3][..], &voter_set].concat(),
        ];
        for (record, body) in samples().iter().zip(expected) {
            let bytes = record.encode();
            assert_eq!(bytes[4..], *body);
            assert_eq!(bytes[..4], crc32fast::hash(body).to_be_bytes());
            assert_eq!(RaftRecord::decode(&bytes).as_ref(), Ok(record));
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        for bytes in samples().map(|record| record.encode()) {
            for length in 0..bytes.len() {
                assert!(RaftRecord::decode(&bytes[..length]).is_err(), "{length} bytes of {bytes:?}");
            }
            for bit in 0..bytes.len() * 8 {
                let mut flipped = bytes.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(RaftRecord::decode(&flipped).is_err(), "bit {bit} of {bytes:?}");
            }
        }
    }

    #[test]
    fn validates_content_despite_valid_checksum() {
        let cases: [(&[u8], &str); 8] = [
            (&[1, 0], "unsupported record version 1: expected 0"),
            (&[0, 9], "unknown record kind 9"),
            (&[0, 0, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "the index -9223372036854775808 is negative"),
            (&[0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff], "the epoch -1 is negative"),
            (&[0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "unexpected trailing bytes: 1"),
            (&[0, 1, 0, 0, 0, 0, 2, 0, 0, 0, 0], "invalid value 2 for the vote flag: expected 0 or 1"),
            (&[0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 5], "found a vote for node 5, but the vote flag is not set"),
            (&[0, 1, 0, 0], "cannot read the epoch: expected 4 bytes, found 2"),
        ];
        for (body, reason) in cases {
            let mut bytes = vec![0; CHECKSUM_BYTES];
            bytes.extend_from_slice(body);
            write_checksum(&mut bytes);
            assert_eq!(RaftRecord::decode(&bytes), Err(reason.to_owned()));
        }
    }
}
