//! The write side of a segment.
//!
//! An append writes the batches in one call, adds any index entries (see `indexer.rs`), and then publishes the new
//! size. A failed write is rolled back to the published size before the error is returned.
//!
//! ```text
//!  .log   | batches ............... | zeros ...... |
//!         0                       size          file_len
//! ```
//!
//! The zeros are preallocated and synced in advance, so that syncing an append does not wait for the file system's
//! journal. Sealing the segment removes them. Until then, the file length does not indicate the size of the data.
//!
//! For a loaded segment, the indexing state is restored before the first append rather than on open. This removes the
//! time index entry that sealing added, so that the indexes stay identical to those that recovery would build.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::files::{self, FileKind, SegmentFiles};
use super::index::SparseIndex;
use super::indexer::Indexer;
use super::offset_index::OffsetIndex;
use super::reader::{LoadedIndexes, SegmentReader, spill_indexes};
use super::roll::{self, SegmentState};
use super::time_index::TimeIndex;
use super::validator::BatchValidator;
use super::{RollParams, RollReason, SegmentConfig};
use crate::error::{Error, Result};
use crate::record::header::BatchHeader;
use crate::storage::{FileStorage, Storage};
use crate::types::{Offset, Timestamp};

/// Index entries store byte positions as `i32`, which limits the size of a segment.
const MAX_SEGMENT_BYTES: u64 = i32::MAX.unsigned_abs() as u64;
/// Write size for zeroing or rewriting a range.
pub(super) const WRITE_CHUNK_BYTES: u64 = 1 << 20;

/// The writer's handle to a `.log` file and its indexes (Kafka: `LogSegment`). Readers share its [`SegmentReader`].
///
/// ```
/// use std::path::Path;
/// use taffrail::record::BatchHeader;
/// use taffrail::segment::{ReadBounds, SegmentConfig};
/// use taffrail::storage::MemoryStorage;
/// use taffrail::{BatchBuilder, Offset, Record, Segment, Timestamp};
///
/// let storage = MemoryStorage::new(1).shared();
/// let mut segment =
///     Segment::create(&storage, Path::new("/"), Offset(0), &SegmentConfig::default(), Timestamp(0))?;
/// let mut batch = BatchBuilder::new();
/// batch.push(&Record::new("placed").key("customer-7"))?;
/// let bytes = batch.encode()?;
/// let header = BatchHeader::parse(bytes)?;
/// segment.append(bytes, &[header])?;
///
/// let fetched = segment.reader().read(Offset(0), 1 << 20, &ReadBounds::default())?;
/// assert_eq!(fetched.next_offset, Offset(1));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Segment {
    pub(super) reader: Arc<SegmentReader>,
    pub(super) config: SegmentConfig,
    created: Option<Timestamp>,
    pub(super) file_len: u64,
    pub(super) append_state: Option<AppendState>,
    /// Set after truncation, when the time index may lack its final entry.
    pub(super) was_truncated: bool,
    /// Set if the transaction index file may have stale bytes after its last entry.
    pub(super) txn_index_torn: bool,
}

/// State that exists only while the segment is being appended to.
#[derive(Debug)]
pub(super) struct AppendState {
    offset_index: Arc<OffsetIndex>,
    time_index: Arc<TimeIndex>,
    indexer: Indexer,
    first_timestamp: Option<Timestamp>,
}

impl Segment {
    /// Opens the `.log` file at `path` for inspection, with default settings. The file length is used as the segment
    /// size.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidName`] if the file name is not a 20-digit base offset followed by `.log`, or
    /// [`Error::Io`] if the file cannot be opened.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let Some(base_offset) = files::parse_base_offset(&name) else {
            return Err(Error::InvalidName { name, reason: "expected a 20-digit base offset followed by .log" });
        };
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let storage: Arc<dyn Storage> = Arc::new(FileStorage::new());
        let len = storage.open(path, 0).and_then(|file| file.len()).map_err(|e| Error::io("open", path, e))?;
        Self::load(&storage, directory, base_offset, len, &SegmentConfig::default())
    }

    /// Creates an empty segment in `directory`.
    ///
    /// `created` is the current wall-clock time. The segment's age is measured from it if the first batch has no
    /// timestamp.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file already exists or cannot be created.
    pub fn create(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
        created: Timestamp,
    ) -> Result<Self> {
        let segment = Self::new(storage, directory, base_offset, 0, config, true)?;
        Ok(segment.init_empty(created))
    }

    /// Prepares a newly created segment for appending.
    pub(super) fn init_empty(mut self, created: Timestamp) -> Self {
        let base_offset = self.base_offset();
        self.created = Some(created);
        self.activate(
            Arc::new(OffsetIndex(SparseIndex::file_backed(base_offset, &self.reader.files))),
            Arc::new(TimeIndex(SparseIndex::file_backed(base_offset, &self.reader.files))),
            Indexer::new(self.config.index_interval_bytes),
            None,
        );
        self
    }

    /// Opens an existing segment without reading its records or indexes. `len` is the length of the `.log` file in
    /// bytes, and is used as the segment size.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be opened.
    pub fn load(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        len: u64,
        config: &SegmentConfig,
    ) -> Result<Self> {
        Self::new(storage, directory, base_offset, len, config, false)
    }

    fn new(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        len: u64,
        config: &SegmentConfig,
        create: bool,
    ) -> Result<Self> {
        let capacity = len.max(config.segment_bytes.into());
        let files =
            SegmentFiles::new(storage, directory, base_offset, capacity, config.segment_index_bytes.into(), create)?;
        Ok(Self::from_files(files, base_offset, len, config))
    }

    pub(super) fn from_files(files: SegmentFiles, base_offset: Offset, len: u64, config: &SegmentConfig) -> Self {
        let reader = SegmentReader::new(Arc::new(files), base_offset, *config, len, LoadedIndexes::default());
        Self::from_reader(Arc::new(reader), len)
    }

    pub(super) fn from_reader(reader: Arc<SegmentReader>, file_len: u64) -> Self {
        Self {
            config: reader.config,
            reader,
            created: None,
            file_len,
            append_state: None,
            was_truncated: false,
            txn_index_torn: false,
        }
    }

    /// Returns the shared reader. [`Segment::truncate`] and [`Segment::truncate_bytes`] replace it.
    #[must_use]
    pub fn reader(&self) -> &Arc<SegmentReader> {
        &self.reader
    }

    /// Returns the base offset, which names the segment's files.
    #[must_use]
    pub fn base_offset(&self) -> Offset {
        self.reader.base_offset
    }

    /// Returns the size of the segment in bytes, excluding preallocated space.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.reader.size()
    }

    /// Returns the offset index, loading it on first use. Returns an empty index if it cannot be loaded or rebuilt.
    ///
    /// ```no_run
    /// use taffrail::{Offset, Segment};
    /// let segment = Segment::open("./data/orders-2/00000000000002000000.log")?;
    /// let entry = segment.offset_index().lookup(Offset(2_350_000));
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    #[must_use]
    pub fn offset_index(&self) -> Arc<OffsetIndex> {
        let result = self.reader.offset_index(&BatchValidator::new(self.reader.base_offset));
        result.unwrap_or_else(|_| Arc::new(OffsetIndex::new(self.reader.base_offset)))
    }

    /// Returns the time index, loading it on first use. Returns an empty index if it cannot be loaded or rebuilt.
    #[must_use]
    pub fn time_index(&self) -> Arc<TimeIndex> {
        let result = self.reader.time_index(&BatchValidator::new(self.reader.base_offset));
        result.unwrap_or_else(|_| Arc::new(TimeIndex::new(self.reader.base_offset)))
    }

    /// Appends batches in a single write, without syncing. Readers see either all of them or none.
    ///
    /// `headers` must match the batches in `bytes`, in order and including their assigned offsets.
    ///
    /// # Errors
    ///
    /// - [`Error::BatchTooLarge`] if the segment would exceed 2^31 − 1 bytes.
    /// - [`Error::Io`] if the append failed and the segment is unchanged.
    /// - [`Error::Poisoned`] if a failed write could not be rolled back. The caller must not append to the segment
    ///   again.
    pub fn append(&mut self, bytes: &[u8], headers: &[BatchHeader]) -> Result<()> {
        let position = self.size();
        let size = bytes.len() as u64;
        debug_assert_eq!(headers.iter().map(BatchHeader::size).sum::<u64>(), size);
        if position + size > MAX_SEGMENT_BYTES {
            return Err(Error::BatchTooLarge { size, limit: MAX_SEGMENT_BYTES - position.min(MAX_SEGMENT_BYTES) });
        }
        self.prepare_for_append()?;
        if let Err(error) = self.reader.files.log().write(position, &[IoSlice::new(bytes)]) {
            return Err(self.roll_back_write(position, size, error));
        }
        self.file_len = self.file_len.max(position + size);
        self.index_batches(position, headers);
        self.reader.publish_size(position + size);
        Ok(())
    }

    fn index_batches(&mut self, start: u64, headers: &[BatchHeader]) {
        let Some(state) = &mut self.append_state else { return };
        if start == 0 {
            state.first_timestamp = headers.first().and_then(BatchHeader::max_timestamp);
        }
        let mut position = start;
        let mut added = false;
        for header in headers {
            added |= state.indexer.add_batch(position, header, &state.offset_index, &state.time_index);
            position += header.size();
        }
        if added {
            state.offset_index.0.write_full_blocks();
            state.time_index.0.write_full_blocks();
        }
    }

    /// Restores the file after a failed write of `size` bytes, and returns the error to report.
    fn roll_back_write(&mut self, position: u64, size: u64, error: io::Error) -> Error {
        let rollback = if self.file_len > position {
            self.write_zeros(position..self.file_len.min(position + size))
                .and_then(|()| self.truncate_file(self.file_len))
        } else {
            self.truncate_file(position)
        };
        let error = self.reader.files.io_error("write", FileKind::Log, error);
        match rollback {
            Ok(()) => error,
            Err(_) => Error::Poisoned { path: self.reader.files.directory().to_owned(), cause: Arc::new(error) },
        }
    }

    fn write_zeros(&self, range: std::ops::Range<u64>) -> io::Result<()> {
        let zeros = vec![0; usize::try_from((range.end - range.start).min(WRITE_CHUNK_BYTES)).unwrap_or(0)];
        let mut position = range.start;
        while position < range.end {
            let len = usize::try_from(range.end - position).unwrap_or(usize::MAX).min(zeros.len());
            self.reader.files.log().write(position, &[IoSlice::new(&zeros[..len])])?;
            position += len as u64;
        }
        Ok(())
    }

    pub(super) fn truncate_file(&self, len: u64) -> io::Result<()> {
        self.reader.files.log().truncate(len)
    }

    /// Restores the [`AppendState`] from the indexes and the log, unless it already exists.
    fn prepare_for_append(&mut self) -> Result<()> {
        if self.append_state.is_some() {
            return Ok(());
        }
        let log = self.reader.files.log();
        log.unshare().map_err(|e| self.reader.files.io_error("copy", FileKind::Log, e))?;
        let validator = BatchValidator::new(self.reader.base_offset);
        let time_index = self.reader.time_index(&validator)?;
        let offset_index = self.reader.offset_index(&validator)?;
        let last = offset_index.last();
        let end = last.map_or(self.reader.base_offset, |entry| entry.offset.plus(1));
        let time_index = match time_index.last() {
            Some(last) if last.offset >= end => Arc::new(TimeIndex(time_index.0.truncated(|entry| entry.offset < end))),
            _ => time_index,
        };
        let mut indexer = Indexer::new(self.config.index_interval_bytes);
        indexer.last_position = last.map_or(0, |entry| entry.position);
        indexer.max_time_entry = time_index.last();
        self.scan_tail_timestamps(&mut indexer, &validator)?;
        let first_timestamp = self.reader.first_timestamp()?;
        self.activate(offset_index, time_index, indexer, first_timestamp);
        Ok(())
    }

    /// Updates the indexer's max timestamp from the batches at and after the last offset index entry.
    fn scan_tail_timestamps(&self, indexer: &mut Indexer, validator: &BatchValidator<'_>) -> Result<()> {
        let mut cursor = self.reader.header_cursor(self.size());
        let (mut position, mut expected) = (indexer.last_position, validator.expected_anywhere());
        while position < self.size() {
            let header = cursor
                .read_header(position, validator, expected)
                .map_err(|e| self.reader.files.io_error("read", FileKind::Log, e))?;
            let Ok(header) = header else { break };
            indexer.update_max_timestamp(&header);
            position += header.size();
            expected = validator.expected_after(&header);
        }
        Ok(())
    }

    fn activate(
        &mut self,
        offset_index: Arc<OffsetIndex>,
        time_index: Arc<TimeIndex>,
        indexer: Indexer,
        first_timestamp: Option<Timestamp>,
    ) {
        let indexes = LoadedIndexes {
            offset_index: Some(Arc::clone(&offset_index)),
            time_index: Some(Arc::clone(&time_index)),
            rebuilt: false,
        };
        self.reader.set_indexes(indexes, true);
        self.append_state = Some(AppendState { offset_index, time_index, indexer, first_timestamp });
        self.was_truncated = false;
    }

    /// Returns the reason to roll a new segment before the append described by `params`, if any.
    ///
    /// `max_age` limits the time between the segment's first batch and the append (Kafka: `segment.ms`).
    pub fn roll_reason(
        &mut self,
        params: &RollParams,
        max_age: Option<Duration>,
        now: Timestamp,
    ) -> Option<RollReason> {
        let prepared = self.prepare_for_append();
        let state = self.append_state.as_ref().filter(|_| prepared.is_ok());
        let segment = SegmentState {
            base_offset: self.reader.base_offset,
            size: self.size(),
            first_timestamp: state.and_then(|state| state.first_timestamp),
            offset_entries: state.map_or(0, |state| state.offset_index.len()),
            time_entries: state.map_or(0, |state| state.time_index.len()),
            created: self.created(now),
        };
        roll::roll_reason(&segment, params, &self.config, max_age, now)
    }

    /// Returns the cached max timestamp of the first batch, without reading the file.
    pub(crate) fn first_timestamp(&self) -> Option<Timestamp> {
        self.append_state.as_ref().and_then(|state| state.first_timestamp)
    }

    /// Returns the creation time. For a loaded segment, this is the file's modification time at the first call.
    fn created(&mut self, now: Timestamp) -> Timestamp {
        *self.created.get_or_insert_with(|| self.reader.modified().unwrap_or(now))
    }

    /// Extends the zero-filled space after the data to `bytes` bytes if fewer than `min_remaining` bytes are left.
    /// Never extends the file beyond `segment_bytes`. Returns `true` if the file grew.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read or extended.
    pub fn preallocate(&mut self, min_remaining: u64, bytes: u64) -> Result<bool> {
        let size = self.size();
        let limit = u64::from(self.config.segment_bytes).min(MAX_SEGMENT_BYTES);
        let target_len = size.saturating_add(bytes).min(limit);
        if self.file_len - size >= min_remaining || target_len <= self.file_len {
            return Ok(false);
        }
        self.prepare_for_append()?;
        let result = self.reader.files.log().extend(target_len);
        if result.is_ok() {
            self.file_len = target_len;
        } else {
            self.file_len = self.reader.files.log().len().unwrap_or(target_len).max(self.file_len);
        }
        result.map(|()| true).map_err(|e| self.reader.files.io_error("extend", FileKind::Log, e))
    }

    /// Removes the preallocated space from the end of the file. Returns `true` if there was any.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be truncated.
    pub fn trim_preallocation(&mut self) -> Result<bool> {
        if self.file_len <= self.size() {
            return Ok(false);
        }
        self.truncate_file(self.size()).map_err(|e| self.reader.files.io_error("truncate", FileKind::Log, e))?;
        self.file_len = self.size();
        Ok(true)
    }

    /// Seals the segment: removes the preallocated space, adds the final time index entry, and moves the indexes from
    /// memory to disk.
    ///
    /// This does not sync. A later append unseals the segment.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be truncated or read. Failing to write an index is not an error;
    /// the index stays in memory.
    pub fn seal(&mut self) -> Result<()> {
        self.trim_preallocation()?;
        if self.was_truncated {
            self.prepare_for_append()?;
        }
        if let Some(state) = self.append_state.take() {
            state.indexer.append_time_entry(&state.time_index);
            self.reader.set_indexes(spill_indexes(state.offset_index, state.time_index, false), false);
        }
        Ok(())
    }

    /// Writes the indexes to disk and releases their memory. Later lookups search the files.
    ///
    /// # Errors
    ///
    /// Currently never fails. An index that cannot be written stays in memory.
    pub fn release_index_memory(&mut self) -> Result<()> {
        if let Some(state) = self.append_state.take() {
            let indexes = spill_indexes(state.offset_index, state.time_index, false);
            self.reader.set_indexes(indexes.clone(), true);
            if let (Some(offset_index), Some(time_index)) = (indexes.offset_index, indexes.time_index) {
                self.append_state = Some(AppendState { offset_index, time_index, ..state });
            }
        }
        if !self.txn_index_torn {
            self.reader.set_txn_index(None);
        }
        Ok(())
    }

    /// Syncs the `.log` file and the transaction index to disk. [`SegmentReader::sync`] does the same without access to
    /// the writer.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if either sync fails.
    pub fn sync(&self) -> Result<()> {
        self.reader.sync()
    }
}
