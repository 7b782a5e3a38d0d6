//! The transaction index (`<base>.txnindex`), which lists the transactions whose abort marker is in the segment.
//!
//! ```text
//!  entry, 34 bytes, big-endian   0         2             10             18            26                34
//!                                | version | producer id | first offset | last offset | last stable offset |
//!  version             i16   0
//!  first offset        i64   of the transaction's first record in this partition
//!  last offset         i64   of its abort marker
//!  last stable offset  i64   after this abort
//! ```
//!
//! Last offsets are strictly increasing. The file is created by the first abort. Unlike the other indexes, it cannot be
//! rebuilt from the segment alone, because that requires the producer state. It is therefore synced with the `.log`,
//! and corruption in it is an error.
//!
//! Kafka's format has no checksum. The partition stores a checksum separately (`TxnIndexChecksums`) when the segment is
//! sealed or closed. It computes that from the entries in memory.

use std::fmt;
use std::path::Path;

use super::append_only_vec::AppendOnlyVec;
use super::file::read_index;
use super::table::read_field;
use crate::error::{Corruption, Error};
use crate::segment::files::FileKind;
use crate::types::{Offset, ProducerId};

/// The size of an entry in the file.
pub(crate) const ENTRY_BYTES: usize = 34;

/// An aborted transaction that wrote records to the partition (Kafka: `AbortedTxn`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct AbortedTransaction {
    /// The producer that owned the transaction.
    pub producer_id: ProducerId,
    /// The offset of the transaction's first record in this partition.
    pub first_offset: Offset,
    /// The offset of the abort marker.
    ///
    /// If the marker was lost to corruption, this is the offset of the next marker, or of the producer's next records
    /// that are not part of the transaction.
    pub last_offset: Offset,
    /// The last stable offset after the abort: the first offset of the earliest transaction that was still open, or
    /// otherwise the offset after the marker.
    pub last_stable_offset: Offset,
}

/// The offsets of an aborted transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AbortedRange {
    pub(crate) producer_id: ProducerId,
    pub(crate) first_offset: Offset,
    /// The offset of the abort marker or, if the marker was lost to corruption, of the producer's next batch.
    pub(crate) last_offset: Offset,
}

impl AbortedTransaction {
    fn as_words(&self) -> [u64; 4] {
        [self.producer_id.0.cast_unsigned(), self.first_offset.0, self.last_offset.0, self.last_stable_offset.0]
    }

    fn from_words([producer_id, first, last, stable]: [u64; 4]) -> Self {
        Self {
            producer_id: ProducerId(producer_id.cast_signed()),
            first_offset: Offset(first),
            last_offset: Offset(last),
            last_stable_offset: Offset(stable),
        }
    }

    /// Computes the CRC-32 (IEEE) of `entries` in their on-disk encoding.
    pub(crate) fn checksum(entries: &[Self]) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for entry in entries {
            hasher.update(&entry.to_bytes());
        }
        hasher.finalize()
    }

    pub(crate) fn to_bytes(self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        for (field, word) in bytes[2..].as_chunks_mut().0.iter_mut().zip(self.as_words()) {
            *field = word.to_be_bytes();
        }
        bytes
    }
}

/// The aborted transactions of a segment, ordered by marker offset (Kafka: `TransactionIndex`).
pub struct TxnIndex {
    base_offset: Offset,
    entries: AppendOnlyVec<4>,
}

impl fmt::Debug for TxnIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TxnIndex")
            .field("base_offset", &self.base_offset)
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}

impl TxnIndex {
    /// Creates an empty index for the segment with the given base offset.
    pub(crate) fn new(base_offset: Offset) -> Self {
        Self { base_offset, entries: AppendOnlyVec::new() }
    }

    /// Reads the `.txnindex` file at `path` into memory. The file is never changed, and is not compared with the
    /// `.log`.
    ///
    /// A segment without aborted transactions usually has no such file.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] unless the name is a 20-digit base offset and `.txnindex`.
    /// - [`Error::CorruptFile`] if an entry is malformed or out of order.
    /// - [`Error::Io`] if the file does not exist or cannot be read.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        read_index(path.as_ref(), FileKind::TxnIndex, Self::from_bytes)
    }

    /// Parses the contents of a `.txnindex` file.
    ///
    /// # Errors
    ///
    /// Returns [`Corruption::Malformed`] if an entry is incomplete, has a version other than 0, or has offsets that
    /// are out of order.
    pub fn from_bytes(base_offset: Offset, bytes: &[u8]) -> Result<Self, Corruption> {
        let malformed = |reason: String| Err(Corruption::Malformed { reason });
        if !bytes.len().is_multiple_of(ENTRY_BYTES) {
            return malformed(format!(
                "file size {} is not a multiple of the transaction index entry size",
                bytes.len()
            ));
        }
        let index = Self::new(base_offset);
        for (entry_index, entry) in bytes.as_chunks::<ENTRY_BYTES>().0.iter().enumerate() {
            let version = i16::from_be_bytes(read_field(entry, 0));
            if version != 0 {
                return malformed(format!(
                    "entry {entry_index} of the transaction index has version {version}, expected 0"
                ));
            }
            let transaction = AbortedTransaction {
                producer_id: ProducerId(i64::from_be_bytes(read_field(entry, 2))),
                first_offset: Offset(u64::from_be_bytes(read_field(entry, 10))),
                last_offset: Offset(u64::from_be_bytes(read_field(entry, 18))),
                last_stable_offset: Offset(u64::from_be_bytes(read_field(entry, 26))),
            };
            let is_accepted = index.push(transaction);
            if !is_accepted {
                return malformed(format!("entry {entry_index} of the transaction index is out of order"));
            }
        }
        Ok(index)
    }

    /// Encodes the index in the `.txnindex` file format.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for entry in self.entries() {
            bytes.extend_from_slice(&entry.to_bytes());
        }
        bytes
    }

    /// Returns all entries, ordered by marker offset.
    #[must_use]
    pub fn entries(&self) -> Vec<AbortedTransaction> {
        let mut entries = Vec::with_capacity(self.len());
        for index in 0..self.len() {
            if let Some(entry) = self.get(index) {
                entries.push(entry);
            }
        }
        entries
    }

    /// Returns the entries whose marker is at or after `offset`.
    pub(crate) fn entries_from(&self, offset: Offset) -> impl Iterator<Item = AbortedTransaction> {
        (self.count_before(offset)..self.len()).filter_map(|i| self.get(i))
    }

    /// Returns the last entry, if any.
    pub(crate) fn last(&self) -> Option<AbortedTransaction> {
        self.get(self.len().checked_sub(1)?)
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `true` if the index has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends an entry and returns whether it was accepted. Readers may share the index, but only one thread may write.
    pub(crate) fn push(&self, entry: AbortedTransaction) -> bool {
        let accepted = self.accepts(&entry);
        if accepted {
            self.entries.push(entry.as_words());
        }
        accepted
    }

    /// Returns `true` if `entry` is valid as the next entry.
    pub(crate) fn accepts(&self, entry: &AbortedTransaction) -> bool {
        let offsets = [entry.first_offset, entry.last_offset, entry.last_stable_offset];
        let in_order = self.last().is_none_or(|previous| previous.last_offset < entry.last_offset);
        let in_range = entry.last_offset >= self.base_offset && entry.first_offset <= entry.last_offset;
        in_order && in_range && offsets.iter().all(|offset| *offset <= Offset::MAX)
    }

    /// Returns a copy without the transactions whose marker is at or after `offset`.
    pub(crate) fn truncated(&self, offset: Offset) -> Self {
        let index = Self::new(self.base_offset);
        for i in 0..self.count_before(offset) {
            if let Some(words) = self.entries.get(i) {
                index.entries.push(words);
            }
        }
        index
    }

    /// Returns the number of entries whose marker is before `offset`.
    fn count_before(&self, offset: Offset) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = usize::midpoint(low, high);
            match self.get(middle) {
                Some(entry) if entry.last_offset < offset => low = middle + 1,
                _ => high = middle,
            }
        }
        low
    }

    fn get(&self, index: usize) -> Option<AbortedTransaction> {
        self.entries.get(index).map(AbortedTransaction::from_words)
    }
}
