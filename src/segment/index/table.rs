//! Storage for sorted, fixed-size index entries. Older entries are in a file and newer ones in memory.
//!
//! ```text
//!  entries   0 ....... file_only ....... written ........ len
//!            file only  |  file and memory  |  memory only
//! ```
//!
//! A single writer appends entries and writes them in 4 KiB blocks, without syncing. Readers search without locking.
//! Once all entries are written, [`IndexTable::to_file_only`] gives a replacement that holds none in memory.

use std::hint::select_unpredictable;
use std::io::{self, IoSlice};
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::append_only_vec::AppendOnlyVec;
use super::resident_copy::ResidentCopy;
use crate::segment::files::{FileKind, SegmentFiles};
use crate::storage::StorageFile;
use crate::util::sync::atomic::{AtomicUsize, Ordering};

/// A fixed-size entry, stored as bytes on disk and as 64-bit words in memory.
pub(crate) trait TableEntry: Copy + PartialEq + std::fmt::Debug {
    /// The size of an entry on disk.
    const BYTES: usize;
    /// Appends the encoded entry to `out`.
    fn write(&self, out: &mut Vec<u8>);
    /// Decodes an entry from exactly [`Self::BYTES`] bytes.
    fn parse(bytes: &[u8]) -> Self;
    fn to_words(self) -> [u64; 2];
    fn from_words(words: [u64; 2]) -> Self;
}

/// Entries are written in blocks of up to this size.
const BLOCK_BYTES: usize = 4096;
/// The size of the *warm end* of a file, as in Kafka's `AbstractIndex`. Most lookups are for recent entries, and read
/// only these bytes, which therefore stay in the page cache.
pub(super) const WARM_BYTES: usize = 8192;

/// The entries of one index. Only the first `WORDS` words of [`TableEntry::to_words`] are stored.
#[derive(Debug)]
pub(crate) struct IndexTable<E, const WORDS: usize> {
    file: Option<(Arc<SegmentFiles>, FileKind)>,
    /// The number of leading entries that are only in the file.
    file_only: usize,
    /// A copy of the file-only entries, which is made once they are searched often.
    resident: ResidentCopy,
    memory: AppendOnlyVec<WORDS>,
    /// The number of entries written to the file, including those that are also in memory.
    written: AtomicUsize,
    entry: PhantomData<E>,
}

impl<E: TableEntry, const WORDS: usize> IndexTable<E, WORDS> {
    /// Creates an empty table, which is memory-only if `file` is `None`.
    pub(crate) fn new(file: Option<(Arc<SegmentFiles>, FileKind)>) -> Self {
        Self {
            file,
            file_only: 0,
            resident: ResidentCopy::default(),
            memory: AppendOnlyVec::new(),
            written: AtomicUsize::new(0),
            entry: PhantomData,
        }
    }

    /// Creates a table over the first `count` entries of an existing file.
    pub(crate) fn from_file(files: &Arc<SegmentFiles>, kind: FileKind, count: usize) -> Self {
        Self { file_only: count, written: AtomicUsize::new(count), ..Self::new(Some((Arc::clone(files), kind))) }
    }

    pub(crate) fn len(&self) -> usize {
        self.file_only + self.memory.len()
    }

    pub(crate) const fn file_only_len(&self) -> usize {
        self.file_only
    }

    pub(crate) fn has_entries_in_memory(&self) -> bool {
        self.memory.len() > 0
    }

    /// Returns the entry at `index`, or `None` if it is out of bounds or cannot be read.
    pub(crate) fn get(&self, index: usize) -> Option<E> {
        if index < self.file_only {
            let entries = self.read(index, 1).ok()?;
            entries.first().copied()
        } else {
            self.get_in_memory(index - self.file_only)
        }
    }

    /// Returns the entry at `index`, counting from the first entry in memory.
    fn get_in_memory(&self, index: usize) -> Option<E> {
        self.memory.get(index).map(Self::decode_words)
    }

    pub(crate) fn last(&self) -> Option<E> {
        self.get(self.len().checked_sub(1)?)
    }

    /// Appends an entry. Must not be called concurrently.
    pub(crate) fn push(&self, entry: E) {
        let words = entry.to_words();
        self.memory.push(std::array::from_fn(|i| words[i]));
    }

    /// Binary-searches for the last entry that satisfies `predicate`, which must hold for a prefix of the entries.
    pub(crate) fn find_last(&self, predicate: impl Fn(&E) -> bool) -> io::Result<Option<E>> {
        match self.find_last_in_memory(&predicate) {
            Some(entry) => Ok(Some(entry)),
            None => self.find_last_in_file(predicate),
        }
    }

    /// Like [`Self::find_last`], among the entries in memory.
    pub(crate) fn find_last_in_memory(&self, predicate: impl Fn(&E) -> bool) -> Option<E> {
        self.memory.find_last(|words| predicate(&Self::decode_words(words))).map(Self::decode_words)
    }

    /// Like [`Self::find_last`], among the entries that are only in the file.
    pub(crate) fn find_last_in_file(&self, predicate: impl Fn(&E) -> bool) -> io::Result<Option<E>> {
        // This counts the search, and copies the file into memory once it has been searched often.
        let copy = self.resident.for_search(self.file_only * E::BYTES, || self.read_bytes(0, self.file_only));
        if let Some(entries) = copy {
            return Ok(search(entries, predicate));
        }
        // Read single entries until `low..high` is no larger than the warm end, and then read all of that range.
        //
        // Suppose that the file has 10,000 entries, of which the last 1,024 are warm. The first step reads entry 8,976.
        // If that satisfies `predicate`, only the warm end remains. Otherwise the search bisects the earlier entries.
        let warm_entries = WARM_BYTES / E::BYTES;
        let mut low = 0;
        let mut high = self.file_only;
        while high - low > warm_entries {
            let is_first_step = high == self.file_only;
            let middle = if is_first_step { high - warm_entries } else { usize::midpoint(low, high) };
            let entry = E::parse(&self.read_bytes(middle, 1)?);
            if predicate(&entry) {
                low = middle;
            } else {
                high = middle;
            }
        }
        Ok(search(&self.read_bytes(low, high - low)?, predicate))
    }

    /// Returns all entries. The file-only entries are omitted if they cannot be read.
    pub(crate) fn entries(&self) -> Vec<E> {
        let mut entries = self.read(0, self.file_only).unwrap_or_default();
        entries.extend(self.entries_in_memory());
        entries
    }

    pub(crate) fn entries_in_memory(&self) -> impl Iterator<Item = E> {
        (0..self.memory.len()).filter_map(|index| self.get_in_memory(index))
    }

    /// Returns a copy that never reads the file, or `None` if all entries are in memory already.
    pub(crate) fn copy_to_memory(&self) -> io::Result<Option<Self>> {
        if self.file_only == 0 {
            return Ok(None);
        }
        let copy = Self::new(None);
        for entry in self.read(0, self.file_only)?.into_iter().chain(self.entries_in_memory()) {
            copy.push(entry);
        }
        Ok(Some(copy))
    }

    /// Reads `count` entries from the file, starting at index `first`.
    fn read(&self, first: usize, count: usize) -> io::Result<Vec<E>> {
        Ok(self.read_bytes(first, count)?.chunks_exact(E::BYTES).map(E::parse).collect())
    }

    /// Like [`Self::read`], without parsing the entries.
    pub(super) fn read_bytes(&self, first: usize, count: usize) -> io::Result<Bytes> {
        if count == 0 {
            return Ok(Bytes::new());
        }
        let Some((files, kind)) = &self.file else { return Ok(Bytes::new()) };
        let Some(file) = files.open_index(*kind)? else { return Err(io::ErrorKind::NotFound.into()) };
        let start = (first * E::BYTES) as u64;
        let end = ((first + count) * E::BYTES) as u64;
        let bytes = file.read(start..end)?;
        if bytes.len() < count * E::BYTES {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes)
    }

    fn decode_words(words: [u64; WORDS]) -> E {
        let mut padded = [0; 2];
        padded[..WORDS].copy_from_slice(&words);
        E::from_words(padded)
    }

    /// Writes the pending entries in whole blocks. Any remainder stays unwritten.
    pub(crate) fn write_full_blocks(&self) -> io::Result<()> {
        let entries_per_block = BLOCK_BYTES / E::BYTES;
        let unwritten = self.len() - self.written.load(Ordering::Relaxed);
        if unwritten < entries_per_block {
            Ok(())
        } else {
            self.write_entries(unwritten - unwritten % entries_per_block)
        }
    }

    /// Writes all unwritten entries.
    pub(crate) fn write_pending(&self) -> io::Result<()> {
        self.write_entries(self.len() - self.written.load(Ordering::Relaxed))
    }

    /// Writes all unwritten entries, truncates the file after the last one, and closes it until it is next used.
    pub(crate) fn write_all(&self) -> io::Result<()> {
        let Some((files, kind)) = &self.file else { return Ok(()) };
        self.write_pending()?;
        let file = files.open_or_create_index(*kind)?;
        truncate_file(files, &*file, *kind, (self.len() * E::BYTES) as u64)?;
        // The index may never be synced, so the storage would otherwise keep it open in preference to the files in use.
        file.release();
        Ok(())
    }

    /// Writes the next `count` unwritten entries to the file, creating the file if necessary.
    fn write_entries(&self, count: usize) -> io::Result<()> {
        let Some((files, kind)) = &self.file else { return Ok(()) };
        let from = self.written.load(Ordering::Relaxed);
        let file = files.open_or_create_index(*kind)?;
        if count > 0 {
            let mut bytes = Vec::with_capacity(count * E::BYTES);
            let first = from.saturating_sub(self.file_only);
            for index in first..first + count {
                if let Some(entry) = self.get_in_memory(index) {
                    entry.write(&mut bytes);
                }
            }
            file.write((from * E::BYTES) as u64, &[IoSlice::new(&bytes)])?;
        }
        self.written.store(from + count, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the path of the backing file, if any.
    pub(crate) fn path(&self) -> Option<PathBuf> {
        self.file.as_ref().map(|(files, kind)| files.path(*kind))
    }

    /// Returns an equivalent table that holds no entries in memory, or `None` if some are not yet written.
    pub(crate) fn to_file_only(&self) -> Option<Self> {
        let (files, kind) = self.file.as_ref()?;
        if self.written.load(Ordering::Relaxed) != self.len() {
            return None;
        }
        Some(Self::from_file(files, *kind, self.len()))
    }

    /// Returns a table with the first `count` entries, and truncates the file to match. A failure to truncate is
    /// ignored, since later writes overwrite any stale entries.
    pub(crate) fn truncated(&self, count: usize) -> Self {
        let count = count.min(self.len());
        let file_only = self.file_only.min(count);
        let written = self.written.load(Ordering::Relaxed).min(count);
        let table = Self { file_only, written: AtomicUsize::new(written), ..Self::new(self.file.clone()) };
        for index in 0..count - file_only {
            if let Some(words) = self.memory.get(index) {
                table.memory.push(words);
            }
        }
        if let Some((files, kind)) = &self.file
            && let Ok(Some(file)) = files.open_index(*kind)
        {
            let _ = truncate_file(files, &*file, *kind, (written * E::BYTES) as u64);
        }
        table
    }
}

/// Truncates an index file, and syncs it if that removes entries of the offset index. If the sync fails, so do the
/// later syncs of the segment.
///
/// Without the sync, a power loss could bring a removed entry back after new batches have taken the place of the old
/// ones. The entry could then point into a record's value, and a read could take the bytes there for a batch.
fn truncate_file(files: &SegmentFiles, file: &dyn StorageFile, kind: FileKind, len: u64) -> io::Result<()> {
    let removes_positions = kind == FileKind::OffsetIndex && file.len()? > len;
    file.truncate(len)?;
    if removes_positions { files.sync_file(kind, file).map_err(io::Error::other) } else { Ok(()) }
}

/// Returns the `N` bytes of an encoded entry that start at byte `start`. A missing field reads as zero.
#[inline]
pub(crate) fn read_field<const N: usize>(entry: &[u8], start: usize) -> [u8; N] {
    match entry.get(start..).unwrap_or_default().first_chunk() {
        Some(field) => *field,
        None => [0; N],
    }
}

/// Returns the last of the encoded `entries` that satisfies `predicate`.
///
/// Parses only the entries that it visits. Parsing all of them would take longer than reading the batch that the caller
/// is looking for.
fn search<E: TableEntry>(entries: &[u8], predicate: impl Fn(&E) -> bool) -> Option<E> {
    let entry_at = |index: usize| E::parse(&entries[index * E::BYTES..][..E::BYTES]);
    let mut len = entries.len() / E::BYTES;
    if len == 0 {
        return None;
    }
    let mut low = 0;
    while len > 1 {
        let middle = low + len / 2;
        low = select_unpredictable(predicate(&entry_at(middle)), middle, low);
        len -= len / 2;
    }
    let entry = entry_at(low);
    if predicate(&entry) { Some(entry) } else { None }
}
