//! Logic shared by the offset index and the time index.
//!
//! Entries are kept in an [`IndexTable`] with offsets relative to the segment's base offset. Callers see absolute
//! offsets. Entries must be strictly increasing to allow binary search, so out-of-order entries are rejected both on
//! append and on load.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::file::{MAX_INDEX_BYTES, read_index, trim_padding};
use super::table::{IndexTable, TableEntry, WARM_BYTES};
use crate::error::{Corruption, Error};
use crate::segment::files::{FileKind, SegmentFiles};
use crate::types::Offset;
use crate::util::trace;

/// The stored form of an index entry, whose offset is relative to the segment's base offset.
pub(crate) trait RelativeEntry: TableEntry {
    /// The same entry with an absolute offset.
    type Absolute;
    /// The value by which entries are looked up.
    type Key: Copy + Ord;
    /// The file that stores these entries.
    const KIND: FileKind;
    /// The name of the index in error messages.
    const NAME: &'static str;
    /// Stands in for the previous entry when `can_follow` checks the first entry of an index.
    const LOWER_BOUND: Self;
    /// Returns `true` if this entry is correctly ordered after `previous`.
    fn can_follow(&self, previous: &Self) -> bool;
    /// Converts to the stored form, or returns `None` if a field is out of range.
    fn from_absolute(absolute: Self::Absolute, base_offset: Offset) -> Option<Self>;
    fn to_absolute(self, base_offset: Offset) -> Self::Absolute;
    fn key(self, base_offset: Offset) -> Self::Key;
}

/// A sorted index over one segment. Each entry takes `WORDS` 64-bit words in memory.
#[derive(Debug)]
pub(crate) struct SparseIndex<E, const WORDS: usize> {
    base_offset: Offset,
    table: IndexTable<E, WORDS>,
    checked: Checked<E>,
}

/// The entries of an index whose order has been checked.
#[derive(Clone, Copy, Debug)]
enum Checked<E> {
    All,
    /// This entry and the later ones. `load` has not checked the start of the file.
    From(E),
}

impl<E: RelativeEntry, const WORDS: usize> SparseIndex<E, WORDS> {
    /// Creates an empty in-memory index.
    pub(crate) fn new(base_offset: Offset) -> Self {
        Self { base_offset, table: IndexTable::new(None), checked: Checked::All }
    }

    /// Creates an empty index that writes its entries to the segment's index file, unless that is read-only.
    pub(crate) fn file_backed(base_offset: Offset, files: &Arc<SegmentFiles>) -> Self {
        if files.is_read_only() {
            return Self::new(base_offset);
        }
        Self { base_offset, table: IndexTable::new(Some((Arc::clone(files), E::KIND))), checked: Checked::All }
    }

    /// Creates an index from the first `len` bytes of the index file, which the caller has checked.
    pub(crate) fn from_checked_file(base_offset: Offset, files: &Arc<SegmentFiles>, len: usize) -> Self {
        Self { base_offset, table: IndexTable::from_file(files, E::KIND, len / E::BYTES), checked: Checked::All }
    }

    /// Loads the index file, or returns `None` if it is missing or malformed.
    ///
    /// The *warm end* is the last `WARM_BYTES` of the file, where most lookups end. If that part is enough to search
    /// for `min_key` and larger keys, the rest of the file is neither read nor checked. For example, if the warm end of
    /// an offset index starts with offset 9000, it is enough for a `min_key` of 9500, but not for one of 8000.
    pub(crate) fn load(base_offset: Offset, files: &Arc<SegmentFiles>, min_key: E::Key) -> io::Result<Option<Self>> {
        let Some(file) = files.open_index(E::KIND)? else { return Ok(None) };
        let len = file.len()?;
        if files.is_read_only() {
            // The file's owner may have padded it, and may change it at any time.
            let bytes = file.read(0..len.min(MAX_INDEX_BYTES))?;
            return Ok(Self::from_bytes(base_offset, trim_padding(&bytes, E::BYTES)).ok());
        }
        // The file may be corrupt, so check its length before allocating.
        if len > files.max_index_entries()? * E::BYTES as u64 {
            return Ok(None);
        }
        if !len.is_multiple_of(E::BYTES as u64) {
            return Ok(None);
        }
        let Ok(count) = usize::try_from(len / E::BYTES as u64) else { return Ok(None) };
        let table = IndexTable::<E, WORDS>::from_file(files, E::KIND, count);
        // Start one entry before the warm end, so that each warm entry is compared with its predecessor.
        let skipped = count.saturating_sub(WARM_BYTES / E::BYTES + 1);
        if skipped > 0 {
            let bytes = table.read_bytes(skipped, count - skipped)?;
            let Ok(mut entries) = parse_entries::<E>(&bytes) else { return Ok(None) };
            if let Some(first_warm) = entries.nth(1)
                && first_warm.key(base_offset) <= min_key
            {
                return Ok(Some(Self { base_offset, table, checked: Checked::From(first_warm) }));
            }
        }
        let bytes = table.read_bytes(0, count)?;
        if parse_entries::<E>(&bytes).is_err() {
            return Ok(None);
        }
        Ok(Some(Self { base_offset, table, checked: Checked::All }))
    }

    /// Returns whether searches for `min_key` and larger keys read only entries that are known to be in order.
    pub(crate) fn is_checked_from(&self, min_key: E::Key) -> bool {
        match self.checked {
            Checked::All => true,
            Checked::From(first) => first.key(self.base_offset) <= min_key,
        }
    }

    pub(crate) fn is_fully_checked(&self) -> bool {
        matches!(self.checked, Checked::All)
    }

    /// Reads the file at `path` into an in-memory index.
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        read_index(path, E::KIND, |base_offset, bytes| Self::from_bytes(base_offset, trim_padding(bytes, E::BYTES)))
    }

    /// Parses the contents of an index file into an in-memory index.
    pub(crate) fn from_bytes(base_offset: Offset, bytes: &[u8]) -> Result<Self, Corruption> {
        let index = Self::new(base_offset);
        for entry in parse_entries(bytes)? {
            index.table.push(entry);
        }
        Ok(index)
    }

    /// Like [`Self::from_bytes`], but stops at the first entry that is incomplete or out of order.
    pub(crate) fn from_valid_start(base_offset: Offset, bytes: &[u8]) -> Self {
        let index = Self::new(base_offset);
        let mut last = E::LOWER_BOUND;
        for entry in bytes.chunks_exact(E::BYTES).map(E::parse) {
            if !entry.can_follow(&last) {
                break;
            }
            index.table.push(entry);
            last = entry;
        }
        index
    }

    /// Returns a copy whose lookups cannot fail, or `None` if all entries are in memory already.
    pub(crate) fn copy_to_memory(&self, files: &SegmentFiles) -> Result<Option<Self>, Error> {
        let table = self.table.copy_to_memory().map_err(|error| files.io_error("read", E::KIND, error))?;
        Ok(table.map(|table| Self { table, ..*self }))
    }

    /// Returns a copy that is never written, and empties the file. The next load therefore rebuilds the index.
    pub(crate) fn move_to_memory(&self) -> Self {
        let copy = Self::new(self.base_offset);
        for entry in self.table.entries() {
            copy.table.push(entry);
        }
        // Only the truncation of the file is wanted, not the table that this returns.
        self.table.truncated(0);
        copy
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.table.len() * E::BYTES);
        for entry in self.table.entries() {
            entry.write(&mut bytes);
        }
        bytes
    }

    /// Encodes all entries. Those that are only in the file may have been damaged since the load, so this checks their
    /// order again. Returns `None` if they are out of order, or if the file cannot be read.
    pub(crate) fn to_checked_bytes(&self) -> Option<Bytes> {
        let mut bytes = self.table.read_bytes(0, self.table.file_only_len()).ok()?.to_vec();
        for entry in self.table.entries_in_memory() {
            entry.write(&mut bytes);
        }
        let is_in_order = parse_entries::<E>(&bytes).is_ok();
        is_in_order.then(|| bytes.into())
    }

    /// Like [`Self::to_checked_bytes`], but returns the entries.
    pub(crate) fn checked_entries(&self) -> Option<Vec<E::Absolute>> {
        let bytes = self.to_checked_bytes()?;
        Some(decode_entries::<E>(&bytes, self.base_offset).collect())
    }

    pub(crate) fn base_offset(&self) -> Offset {
        self.base_offset
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Writes the `Debug` output of the public type `name`. It leaves out the entries, which may be only in the file.
    pub(super) fn fmt_summary(&self, name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct(name).field("base_offset", &self.base_offset).field("len", &self.len()).finish_non_exhaustive()
    }

    pub(crate) fn has_entries_in_memory(&self) -> bool {
        self.table.has_entries_in_memory()
    }

    /// Returns the number of leading entries that are only in the file, where damage can change them at any time.
    pub(crate) const fn file_only_len(&self) -> usize {
        self.table.file_only_len()
    }

    /// Returns the last entry that satisfies `predicate`.
    pub(crate) fn find_last(&self, predicate: impl Fn(&E) -> bool) -> io::Result<Option<E::Absolute>> {
        let entry = self.table.find_last(predicate)?;
        Ok(entry.map(|entry| entry.to_absolute(self.base_offset)))
    }

    /// Like [`Self::find_last`], among the entries in memory.
    pub(crate) fn find_last_in_memory(&self, predicate: impl Fn(E::Absolute) -> bool) -> Option<E::Absolute> {
        let entry = self.table.find_last_in_memory(|entry| predicate(entry.to_absolute(self.base_offset)));
        entry.map(|entry| entry.to_absolute(self.base_offset))
    }

    /// Like [`Self::find_last`], among the entries that are only in the file.
    pub(crate) fn find_last_in_file(&self, predicate: impl Fn(E::Absolute) -> bool) -> io::Result<Option<E::Absolute>> {
        let entry = self.table.find_last_in_file(|entry| predicate(entry.to_absolute(self.base_offset)))?;
        Ok(entry.map(|entry| entry.to_absolute(self.base_offset)))
    }

    pub(crate) fn first(&self) -> Option<E::Absolute> {
        self.table.get(0).map(|entry| entry.to_absolute(self.base_offset))
    }

    pub(crate) fn last(&self) -> Option<E::Absolute> {
        self.table.last().map(|entry| entry.to_absolute(self.base_offset))
    }

    pub(crate) fn entries(&self) -> Vec<E::Absolute> {
        let stored = self.table.entries();
        let mut entries = Vec::with_capacity(stored.len());
        for entry in stored {
            entries.push(entry.to_absolute(self.base_offset));
        }
        entries
    }

    /// Appends an entry, or returns the reason that it is not valid. Must not be called concurrently.
    pub(crate) fn push(&self, absolute: E::Absolute) -> Result<(), &'static str> {
        let entry = E::from_absolute(absolute, self.base_offset).filter(|entry| entry.can_follow(&E::LOWER_BOUND));
        let Some(entry) = entry else { return Err("the index entry is out of range for its segment") };
        if self.table.last().is_some_and(|last| !entry.can_follow(&last)) {
            return Err("the index entry is out of order: it does not follow the last entry");
        }
        self.table.push(entry);
        Ok(())
    }

    /// Like [`Self::push`], but leaves out an entry that is not valid. The index is only a hint.
    pub(crate) fn push_if_valid(&self, absolute: E::Absolute) {
        let _ = self.push(absolute);
    }

    /// Returns an index with the leading entries that satisfy `keep`, and truncates the file to match.
    pub(crate) fn truncated(&self, keep: impl Fn(&E::Absolute) -> bool) -> Self {
        let count = self.entries().partition_point(keep);
        Self { table: self.table.truncated(count), ..*self }
    }

    /// Writes the unwritten entries that fill whole blocks. A failure is only logged.
    pub(crate) fn write_full_blocks(&self) {
        if let Err(error) = self.table.write_full_blocks() {
            self.warn_write_failed(&error);
        }
    }

    /// Writes all unwritten entries, and keeps them in memory too. A failure is only logged.
    pub(crate) fn write_pending(&self) {
        if let Err(error) = self.table.write_pending() {
            self.warn_write_failed(&error);
        }
    }

    /// Writes all entries to the file and returns an equivalent index that holds none in memory, or `None` on failure.
    pub(crate) fn spill(&self) -> Option<Self> {
        if let Err(error) = self.table.write_all() {
            self.warn_write_failed(&error);
            return None;
        }
        let table = self.table.to_file_only()?;
        Some(Self { table, ..*self })
    }

    /// Logs a failed write. This is not an error: the entries stay in memory, and the file is rebuilt later.
    fn warn_write_failed(&self, error: &io::Error) {
        if let Some(path) = self.table.path() {
            trace::warn!(
                trace::Fields::of_partition_file(&path),
                error = &error,
                "cannot write index, will rebuild it on the next open"
            );
        }
    }
}

pub(crate) fn relative_offset(offset: Offset, base_offset: Offset) -> Option<i32> {
    let distance = offset.0.checked_sub(base_offset.0)?;
    i32::try_from(distance).ok()
}

pub(crate) fn absolute_offset(relative: i32, base_offset: Offset) -> Offset {
    base_offset.plus(u64::from(relative.cast_unsigned()))
}

/// Returns the whole entries in the `bytes` of an index file, without checking them.
pub(super) fn decode_entries<E: RelativeEntry>(
    bytes: &[u8],
    base_offset: Offset,
) -> impl DoubleEndedIterator<Item = E::Absolute> {
    bytes.chunks_exact(E::BYTES).map(move |entry| E::parse(entry).to_absolute(base_offset))
}

/// Parses an index file, checking that its entries are complete and in order.
fn parse_entries<E: RelativeEntry>(bytes: &[u8]) -> Result<impl ExactSizeIterator<Item = E>, Corruption> {
    let entries = || bytes.chunks_exact(E::BYTES).map(E::parse);
    if !bytes.len().is_multiple_of(E::BYTES) {
        return Err(Corruption::Malformed {
            reason: format!("file size {} is not a multiple of the {} entry size", bytes.len(), E::NAME),
        });
    }
    let mut last = E::LOWER_BOUND;
    for (i, entry) in entries().enumerate() {
        if !entry.can_follow(&last) {
            return Err(Corruption::Malformed { reason: format!("entry {i} of the {} is out of order", E::NAME) });
        }
        last = entry;
    }
    Ok(entries())
}
