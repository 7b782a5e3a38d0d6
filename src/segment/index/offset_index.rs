//! The offset index (`<base>.index`), which maps offsets to byte positions in the `.log`.
//!
//! ```text
//!  entry, 8 bytes, big-endian   0        4          8
//!                               | offset | position |
//!  offset    i32   last offset of the batch at `position`, relative to the segment's base offset
//!  position  i32   first byte of that batch in the `.log`
//! ```
//!
//! Both fields are strictly increasing. The file has no header, checksum or padding. It is only a hint: entries are
//! verified on use, and an invalid index is rebuilt from the `.log`. Kafka can write one entry for several batches that
//! were appended together, using the last offset of the last batch.

use std::fmt;
use std::io;
use std::path::Path;

use super::sparse_index::{RelativeEntry, SparseIndex, absolute_offset, relative_offset};
use super::table::{TableEntry, read_field};
use crate::error::{Corruption, Error};
use crate::segment::files::FileKind;
use crate::types::Offset;

/// An entry in an [`OffsetIndex`]: the batch that ends at `offset` starts at byte `position`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct IndexEntry {
    /// The last offset of the batch, or of a run of batches that Kafka appended together.
    pub offset: Offset,
    /// The byte position of the batch in the `.log` file.
    pub position: u64,
}

impl IndexEntry {
    /// Creates an entry.
    #[must_use]
    pub const fn new(offset: Offset, position: u64) -> Self {
        Self { offset, position }
    }
}

/// A sparse index from offsets to byte positions (Kafka: `OffsetIndex`).
///
/// Read an `.index` file with [`OffsetIndex::open`], or get the index of an open segment from
/// [`Segment::offset_index`](crate::Segment::offset_index).
///
/// # Examples
///
/// ```no_run
/// use taffrail::{Offset, OffsetIndex};
///
/// let index = OffsetIndex::open("orders-0/00000000000000001000.index")?;
/// println!("scan from byte {}", index.lookup(Offset(1015)).position);
/// # Ok::<(), taffrail::Error>(())
/// ```
///
/// An index can also be built in memory:
///
/// ```
/// use taffrail::segment::IndexEntry;
/// use taffrail::{Offset, OffsetIndex};
///
/// let mut index = OffsetIndex::new(Offset(1000));
/// index.append(IndexEntry::new(Offset(1010), 4200))?;
/// index.append(IndexEntry::new(Offset(1019), 8450))?;
///
/// // A lookup returns the byte position from which to scan for the offset.
/// assert_eq!(index.lookup(Offset(1015)).position, 4200);
/// assert_eq!(index.lookup(Offset(1009)).position, 0);
///
/// // The encoding is that of Kafka's `.index` files.
/// let parsed = OffsetIndex::from_bytes(Offset(1000), &index.to_bytes())?;
/// assert_eq!(parsed.entries(), index.entries());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct OffsetIndex(
    /// In memory, each entry takes one 64-bit word.
    ///
    /// A segment's own index may have its older entries only in the file, so any method that returns entries may read
    /// that file. An index that is handed to the application has all entries in memory, and never does.
    pub(crate) SparseIndex<RawEntry, 1>,
);

impl fmt::Debug for OffsetIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_summary("OffsetIndex", f)
    }
}

/// The on-disk form of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RawEntry {
    offset: i32,
    position: i32,
}

impl TableEntry for RawEntry {
    const BYTES: usize = 8;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.offset.to_be_bytes());
        out.extend_from_slice(&self.position.to_be_bytes());
    }

    #[inline]
    fn parse(bytes: &[u8]) -> Self {
        Self { offset: i32::from_be_bytes(read_field(bytes, 0)), position: i32::from_be_bytes(read_field(bytes, 4)) }
    }

    fn to_words(self) -> [u64; 2] {
        let offset = u64::from(self.offset.cast_unsigned());
        let position = u64::from(self.position.cast_unsigned());
        [(offset << 32) | position, 0]
    }

    #[expect(clippy::cast_possible_truncation, reason = "splits the word into its two halves")]
    fn from_words([word, _]: [u64; 2]) -> Self {
        Self { offset: ((word >> 32) as u32).cast_signed(), position: (word as u32).cast_signed() }
    }
}

impl RelativeEntry for RawEntry {
    type Absolute = IndexEntry;
    type Key = Offset;
    const KIND: FileKind = FileKind::OffsetIndex;
    const NAME: &'static str = "offset index";
    /// Both fields must exceed those of the previous entry. With −1, the first entry may be 0, but not negative.
    const LOWER_BOUND: Self = Self { offset: -1, position: -1 };

    fn can_follow(&self, previous: &Self) -> bool {
        self.offset > previous.offset && self.position > previous.position
    }

    fn from_absolute(entry: IndexEntry, base_offset: Offset) -> Option<Self> {
        Some(Self {
            offset: relative_offset(entry.offset, base_offset)?,
            position: i32::try_from(entry.position).ok()?,
        })
    }

    fn key(self, base_offset: Offset) -> Offset {
        absolute_offset(self.offset, base_offset)
    }

    fn to_absolute(self, base_offset: Offset) -> IndexEntry {
        IndexEntry {
            offset: absolute_offset(self.offset, base_offset),
            position: u64::from(self.position.cast_unsigned()),
        }
    }
}

impl OffsetIndex {
    /// Creates an empty in-memory index for the segment with the given base offset.
    #[must_use]
    pub fn new(base_offset: Offset) -> Self {
        Self(SparseIndex::new(base_offset))
    }

    /// Reads the `.index` file at `path` into memory. The file is never changed, and is not compared with the `.log`.
    ///
    /// The zeros with which a Kafka broker preallocates the file are ignored.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] unless the name is a 20-digit base offset and `.index`.
    /// - [`Error::CorruptFile`] if an entry is malformed or out of order.
    /// - [`Error::Io`] if the file does not exist or cannot be read.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        SparseIndex::open(path.as_ref()).map(Self)
    }

    /// Parses the contents of an `.index` file.
    ///
    /// # Errors
    ///
    /// Returns [`Corruption::Malformed`] if an entry is incomplete or out of order. Zero padding counts as out of
    /// order.
    pub fn from_bytes(base_offset: Offset, bytes: &[u8]) -> Result<Self, Corruption> {
        SparseIndex::from_bytes(base_offset, bytes).map(Self)
    }

    /// Like [`Self::from_bytes`], but ignores the end of a file that a power loss has torn.
    pub(crate) fn from_valid_start(base_offset: Offset, bytes: &[u8]) -> Self {
        Self(SparseIndex::from_valid_start(base_offset, bytes))
    }

    /// Encodes the index in the `.index` file format.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_bytes()
    }

    /// Returns the last entry whose offset is at or before `offset`.
    ///
    /// If there is none, returns the start of the segment. A scan can always start there.
    #[must_use]
    pub fn lookup(&self, offset: Offset) -> IndexEntry {
        // If the file cannot be read, a scan from the start of the segment is slower, but still correct.
        self.try_lookup(offset).unwrap_or_else(|_| self.start())
    }

    /// Like [`Self::lookup`], but fails if the file cannot be read.
    pub(crate) fn try_lookup(&self, offset: Offset) -> io::Result<IndexEntry> {
        let Some(distance) = offset.0.checked_sub(self.0.base_offset().0) else { return Ok(self.start()) };
        let entry = self.0.find_last(|entry| u64::from(entry.offset.cast_unsigned()) <= distance)?;
        Ok(entry.unwrap_or_else(|| self.start()))
    }

    /// Returns the entry that stands for the start of the segment.
    pub(crate) fn start(&self) -> IndexEntry {
        IndexEntry { offset: self.0.base_offset(), position: 0 }
    }

    /// Returns the last entry whose position is below `position`. Returns `None` if there is none, or if the file
    /// cannot be read.
    pub(crate) fn last_before_position(&self, position: u64) -> Option<IndexEntry> {
        self.0.find_last(|entry| u64::from(entry.position.cast_unsigned()) < position).unwrap_or_default()
    }

    /// Returns the last entry, if any.
    #[must_use]
    pub fn last(&self) -> Option<IndexEntry> {
        // This is also `None` if the entry is only in the file, and cannot be read.
        self.0.last()
    }

    /// Returns the first entry, if any.
    #[must_use]
    pub fn first(&self) -> Option<IndexEntry> {
        // This is also `None` if the entry is only in the file, and cannot be read.
        self.0.first()
    }

    /// Returns all entries in offset order.
    #[must_use]
    pub fn entries(&self) -> Vec<IndexEntry> {
        // If the file cannot be read, this omits the entries that are only there.
        self.0.entries()
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the index has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends an entry in memory.
    ///
    /// The offset and position must be greater than those of the last entry. The position, and the offset relative to
    /// the base offset, must be between 0 and 2^31 − 1.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidRecord`] if the entry is out of order or out of range.
    pub fn append(&mut self, entry: IndexEntry) -> Result<(), Error> {
        self.0.push(entry).map_err(Error::invalid_record)
    }

    /// Removes all entries at or after `offset`.
    pub fn truncate(&mut self, offset: Offset) {
        self.0 = self.0.truncated(|entry| entry.offset < offset);
    }
}
