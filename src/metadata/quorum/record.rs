//! The record format of the metadata partition, which is independent of the quorum implementation.
//!
//! Each record is stored as the value of a Kafka record without a key. A [`Persist`] is one atomic write that the
//! quorum requests: new log entries and, if it changed, the Raft hard state (epoch and vote). Its records form one
//! batch. Integers are big-endian.
//!
//! ```text
//!  byte  0  4  CRC-32 (IEEE) of the remaining bytes
//!        4  1  version: 1
//!        5  .. the `RaftRecord`
//! ```
//!
//! The layout of the first five bytes is fixed, so an unsupported version can be distinguished from corruption. Records
//! have their own CRC because the batch CRC is recomputed when records are rewritten.

use super::{Entry, EntryId, HardState, Persist, VoterSet};
use crate::error::Unreadable;
use crate::protocol::{stored, stored_enum};
use crate::util::field_reader::FieldReader;

const VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 4;

stored_enum! {
    /// A record in the metadata partition.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum RaftRecord {
        /// An entry of the log.
        Entry(entry: Entry) = 0,
        /// The latest epoch and vote.
        HardState(state: HardState) = 1,
        /// A durable snapshot includes all entries up to this one. The voter set is the latest among those entries.
        Snapshot(last_included: EntryId, voter_set: Option<VoterSet>) = 2,
    }
}

impl RaftRecord {
    /// Returns the records of a [`Persist`] in append order.
    #[must_use]
    pub fn from_persist(persist: &Persist) -> Vec<Self> {
        let mut records = Vec::with_capacity(persist.entries.len() + 1);
        if let Some(hard_state) = persist.hard_state {
            records.push(Self::HardState(hard_state));
        }
        for entry in &persist.entries {
            records.push(Self::Entry(entry.clone()));
        }
        records
    }

    /// Returns the value of the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; CHECKSUM_BYTES];
        bytes.push(VERSION);
        bytes.extend(stored::encode(self));
        write_checksum(&mut bytes);
        bytes
    }

    /// Decodes a record, or describes why it is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let mut reader = FieldReader::new(bytes);
        let stored = reader.u32("the checksum")?;
        let computed = crc32fast::hash(reader.remaining());
        if stored != computed {
            return Err(format!("CRC-32 mismatch: computed {computed:08x}, stored {stored:08x}").into());
        }
        let version = reader.u8("the version")?;
        if version != VERSION {
            return Err(Unreadable::Version { found: version.into(), supported: VERSION.into() });
        }
        let record: Self = stored::decode(reader.remaining())?;
        record.validate()?;
        Ok(record)
    }

    fn validate(&self) -> Result<(), String> {
        match self {
            Self::Entry(Entry { voter_set: Some(_), payload, .. }) if !payload.is_empty() => {
                Err("an entry has both a payload and a voter set".to_owned())
            }
            Self::Entry(Entry { voter_set: Some(set), .. }) | Self::Snapshot(_, Some(set)) => set.validate(),
            _ => Ok(()),
        }
    }
}

/// Computes the checksum of an encoded record and stores it in the first four bytes.
pub(crate) fn write_checksum(bytes: &mut [u8]) {
    if let Some((checksum, body)) = bytes.split_first_chunk_mut::<CHECKSUM_BYTES>() {
        *checksum = crc32fast::hash(body).to_be_bytes();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::ids::{DirectoryId, QuorumId};
    use crate::metadata::quorum::ReplicaKey;
    use crate::types::{LeaderEpoch, NodeId, Offset};

    fn samples() -> [RaftRecord; 7] {
        let voters = vec![ReplicaKey { node_id: NodeId(7), directory_id: DirectoryId([9; 16]) }];
        let voter_set = Some(VoterSet::new(voters));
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
            RaftRecord::HardState(HardState { quorum_id: Some(QuorumId([9; 16])), ..HardState::default() }),
            RaftRecord::Snapshot(id, voter_set),
        ]
    }

    #[test]
    fn encoding_matches_documented_layout() {
        let voter_set = [&[1, 2, 0, 0, 0, 7][..], &[9; 16], &[0, 1, 0]].concat();
        let id: &[u8] = &[0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3];
        let no_vote: &[u8] = &[1, 1, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
        let expected: [&[u8]; 7] = [
            &[&[1, 0][..], id, &[3, b'a', b'b', 0xff, 0, 0]].concat(),
            &[&[1, 1, 0, 0, 0, 3, 0, 0, 0, 7][..], &[0; 16], &[0, 0]].concat(),
            &[no_vote, &[0; 16], &[0, 0]].concat(),
            &[&[1, 2][..], id, &[0, 0xff, 0]].concat(),
            &[&[1, 0][..], id, &[1], &voter_set, &[0, 0]].concat(),
            &[no_vote, &[9; 16], &[0, 0]].concat(),
            &[&[1, 2][..], id, &[0], &voter_set, &[0]].concat(),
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
        let with_id = |kind: u8, rest: &[u8]| [&[1, kind][..], &[0; 12], rest].concat();
        let cases: [(&[u8], &str); 10] = [
            (&[0, 0], "unsupported version 0: this release supports version 1"),
            (&[1, 9], "unknown kind 9 of RaftRecord"),
            (&[1, 0, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "value out of range in field index"),
            (&[1, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff], "value out of range in field epoch"),
            (&with_id(2, &[0, 0xff, 0, 0]), "unexpected trailing bytes: 1"),
            (&with_id(2, &[0, 0xff, 1, 5, 0]), "unknown tag 5"),
            (&with_id(2, &[0, 1, 1, 1, 0, 0]), "a quorum needs at least one voter"),
            (&with_id(0, &[2, b'a', 1, 1, 1, 0, 0, 0]), "an entry has both a payload and a voter set"),
            (&[1, 1, 0, 0, 0, 0, 0x80, 0, 0, 0], "value out of range in field vote"),
            (&[1, 1, 0, 0], "unexpected end of input in field epoch"),
        ];
        for (body, reason) in cases {
            let mut bytes = vec![0; CHECKSUM_BYTES];
            bytes.extend_from_slice(body);
            write_checksum(&mut bytes);
            assert_eq!(RaftRecord::decode(&bytes).unwrap_err().to_string(), reason);
        }
    }
}
