//! The time index (`<base>.timeindex`), which maps timestamps to offsets.
//!
//! ```text
//!  entry, 12 bytes, big-endian   0           8        12
//!                                | timestamp | offset |
//!  timestamp  i64   largest timestamp in the segment, up to and including the batch that ends at `offset`
//!  offset     i32   last offset of the first batch with that timestamp, relative to the segment's base offset
//! ```
//!
//! Any record with a larger timestamp than an entry therefore has a larger offset. Timestamps are strictly increasing,
//! and offsets never decrease. The last entry of a sealed segment holds its largest timestamp. Like the offset index,
//! the file is only a hint and can be rebuilt.

use std::fmt;
use std::path::Path;

use super::sparse_index::{RelativeEntry, SparseIndex, absolute_offset, relative_offset};
use super::table::{TableEntry, read_field};
use crate::error::{Corruption, Error};
use crate::segment::files::FileKind;
use crate::types::{Offset, Timestamp};

/// An entry in a [`TimeIndex`]: no record up to `offset` has a timestamp after `timestamp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct TimeIndexEntry {
    /// The largest timestamp in the segment up to `offset`.
    pub timestamp: Timestamp,
    /// The last offset of the first batch with that timestamp.
    pub offset: Offset,
}

impl TimeIndexEntry {
    /// Creates an entry.
    #[must_use]
    pub const fn new(timestamp: Timestamp, offset: Offset) -> Self {
        Self { timestamp, offset }
    }
}

/// A sparse index from timestamps to offsets (Kafka: `TimeIndex`).
///
/// ```
/// use taffrail::segment::{TimeIndex, TimeIndexEntry};
/// use taffrail::{Offset, Timestamp};
/// let mut index = TimeIndex::new(Offset(1000));
/// let entry = TimeIndexEntry::new(Timestamp(50), Offset(1010));
/// index.append(entry)?;
/// assert!(index.append(TimeIndexEntry::new(Timestamp(50), Offset(1015))).is_err());
/// assert_eq!(index.lookup(Timestamp(60)), Some(entry));
/// assert_eq!(index.lookup(Timestamp(49)), None);
/// # Ok::<(), taffrail::Error>(())
/// ```
pub struct TimeIndex(pub(crate) SparseIndex<RawEntry, 2>);

impl fmt::Debug for TimeIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_summary("TimeIndex", f)
    }
}

/// The on-disk form of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RawEntry {
    timestamp: i64,
    offset: i32,
}

impl TableEntry for RawEntry {
    const BYTES: usize = 12;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.timestamp.to_be_bytes());
        out.extend_from_slice(&self.offset.to_be_bytes());
    }

    #[inline]
    fn parse(bytes: &[u8]) -> Self {
        Self { timestamp: i64::from_be_bytes(read_field(bytes, 0)), offset: i32::from_be_bytes(read_field(bytes, 8)) }
    }

    fn to_words(self) -> [u64; 2] {
        [self.timestamp.cast_unsigned(), u64::from(self.offset.cast_unsigned())]
    }

    #[expect(clippy::cast_possible_truncation, reason = "the word holds an i32")]
    fn from_words([timestamp, offset]: [u64; 2]) -> Self {
        Self { timestamp: timestamp.cast_signed(), offset: (offset as u32).cast_signed() }
    }
}

impl RelativeEntry for RawEntry {
    type Absolute = TimeIndexEntry;
    type Key = Timestamp;
    const KIND: FileKind = FileKind::TimeIndex;
    const NAME: &'static str = "time index";
    const LOWER_BOUND: Self = Self { timestamp: -1, offset: 0 };

    fn can_follow(&self, previous: &Self) -> bool {
        self.timestamp > previous.timestamp && self.offset >= previous.offset
    }

    fn from_absolute(entry: TimeIndexEntry, base_offset: Offset) -> Option<Self> {
        Some(Self { timestamp: entry.timestamp.0, offset: relative_offset(entry.offset, base_offset)? })
    }

    fn key(self, _base_offset: Offset) -> Timestamp {
        Timestamp(self.timestamp)
    }

    fn to_absolute(self, base_offset: Offset) -> TimeIndexEntry {
        TimeIndexEntry { timestamp: Timestamp(self.timestamp), offset: absolute_offset(self.offset, base_offset) }
    }
}

impl TimeIndex {
    /// Creates an empty in-memory index for the segment with the given base offset.
    #[must_use]
    pub fn new(base_offset: Offset) -> Self {
        Self(SparseIndex::new(base_offset))
    }

    /// Reads the `.timeindex` file at `path` into memory. The file is never changed, and is not compared with the
    /// `.log`.
    ///
    /// The zeros with which a Kafka broker preallocates the file are ignored.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] unless the name is a 20-digit base offset and `.timeindex`.
    /// - [`Error::CorruptFile`] if an entry is malformed or out of order.
    /// - [`Error::Io`] if the file does not exist or cannot be read.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        SparseIndex::open(path.as_ref()).map(Self)
    }

    /// Parses the contents of a `.timeindex` file.
    ///
    /// # Errors
    ///
    /// Returns [`Corruption::Malformed`] if an entry is incomplete or out of order. Zero padding counts as out of
    /// order.
    pub fn from_bytes(base_offset: Offset, bytes: &[u8]) -> Result<Self, Corruption> {
        SparseIndex::from_bytes(base_offset, bytes).map(Self)
    }

    /// Encodes the index in the `.timeindex` file format.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_bytes()
    }

    /// Returns the last entry whose timestamp is at or before `timestamp`.
    ///
    /// Returns `None` if there is none. The caller should then search from the start of the segment.
    #[must_use]
    pub fn lookup(&self, timestamp: Timestamp) -> Option<TimeIndexEntry> {
        self.0.find_last(|entry| entry.timestamp <= timestamp.0).unwrap_or_default()
    }

    /// Returns the last entry, if any.
    pub(crate) fn last(&self) -> Option<TimeIndexEntry> {
        self.0.last()
    }

    /// Returns the first entry, if any.
    pub(crate) fn first(&self) -> Option<TimeIndexEntry> {
        self.0.first()
    }

    /// Returns all entries in timestamp order.
    #[must_use]
    pub fn entries(&self) -> Vec<TimeIndexEntry> {
        self.0.entries()
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the index has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends an entry in memory.
    ///
    /// The timestamp must be greater than the last entry's. The offset must be at least the last entry's, and at most
    /// 2^31 − 1 above the base offset.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidRecord`] if the entry is out of order or out of range.
    pub fn append(&mut self, entry: TimeIndexEntry) -> Result<(), Error> {
        self.0.push(entry).map_err(Error::invalid_record)
    }

    /// Removes all entries at or after `offset`.
    pub fn truncate(&mut self, offset: Offset) {
        self.0 = self.0.truncated(|entry| entry.offset < offset);
    }
}
