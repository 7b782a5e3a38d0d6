//! [`Segment`], the write side of a segment.
//!
//! An append writes the batches in one call, adds any index entries (see `indexer.rs`), and then publishes the new size
//! to readers. A failed write is durably rolled back to the published size before the error is returned.
//!
//! ```text
//!  .log   | batches ............... | zeros ...... |
//!         0                       size          file_len
//! ```
//!
//! The zeros are preallocated and synced in advance, so that an append does not change the file length and its sync
//! need not wait for the file system's journal. *Sealing* the segment, which is done when appends to it end, removes
//! the zeros. Until then, the file length does not indicate the size of the data. The storage may also preallocate for
//! unsynced appends, if that makes them cheaper.

use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::bounds::ReadBounds;
use super::config::SegmentConfig;
use super::data_end::find_data_end;
use super::files::{FileKind, FileState, SegmentFiles};
use super::index::active_indexes::ActiveIndexes;
use super::index::cache::{IndexState, LoadedIndexes};
use super::index::check::can_cut_indexes;
use super::index::checkpoint::IndexedPrefix;
use super::index::offset_index::OffsetIndex;
use super::index::time_index::TimeIndex;
use super::index::txn_index::AbortedTransaction;
use super::index::txn_index_writer::TxnIndexWriter;
use super::log_file::LogFile;
use super::reader::SegmentReader;
use super::records::SegmentRecords;
use super::recovery::{RecoveryChecks, RecoveryOptions, RecoveryOutput, SegmentRecovery, recover_log};
use super::roll::{self, RollParams, RollReason, SegmentState};
use super::scan::{BatchCursor, VERIFY_CHUNK_BYTES};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::{Error, Result};
use crate::record::batches::Batches;
use crate::record::builder::BatchBuilder;
use crate::record::header::BatchHeader;
use crate::storage::directory::{lock_out_partition, sync_directory};
use crate::storage::{Storage, StorageLock};
use crate::types::{Offset, Timestamp};

/// Index entries store byte positions as `i32`, which limits the size of a segment.
const MAX_SEGMENT_BYTES: u64 = i32::MAX.unsigned_abs() as u64;

/// A `.log` file of record batches, and its indexes (Kafka: `LogSegment`).
///
/// See the [module documentation](super) for what a segment leaves to the caller.
///
/// # Examples
///
/// ```
/// use taffrail::{BatchBuilder, Offset, Record, Segment};
/// # let directory = tempfile::tempdir()?;
///
/// let mut segment = Segment::create(&directory, Offset(100))?;
/// let mut batch = BatchBuilder::new();
/// batch.push(&Record::new("placed"))?;
/// segment.append(&mut batch)?;
/// segment.close()?;
///
/// let segment = Segment::open(&directory, Offset(100))?;
/// for record in segment.read(Offset(100)) {
///     assert_eq!(record?.value_str(), Some("placed"));
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Segment {
    reader: Arc<SegmentReader>,
    config: SegmentConfig,
    created: Option<Timestamp>,
    /// The length of the `.log` file, including preallocated space.
    file_len: u64,
    /// The indexes that appends add entries to. This is `None` in a segment that was just loaded, sealed, truncated or
    /// recovered, or whose indexes were rebuilt, until `prepare_for_append` restores them.
    active_indexes: Option<ActiveIndexes>,
    /// Set by a truncation, which drops `active_indexes` and may remove the final time index entry. `seal` must then
    /// restore `active_indexes`, in order to add that entry again.
    was_truncated: bool,
    txn_writer: TxnIndexWriter,
    last_append: LastAppend,
    /// Held by a writable segment that does not belong to a partition.
    pub(super) directory_locks: Vec<Box<dyn StorageLock>>,
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segment")
            .field("path", &self.reader.path())
            .field("base_offset", &self.base_offset())
            .field("size", &self.size())
            .finish_non_exhaustive()
    }
}

/// The outcome of the last public append. A partition tracks its offsets and failures itself, and uses only the
/// crate-private methods, which do not update this.
#[derive(Debug)]
enum LastAppend {
    /// No public append has succeeded yet, so only the file shows the end offset.
    None,
    /// The batches up to this offset were in the file when it was opened, and may not be durable. `make_writable` must
    /// write them again before the first append.
    ByEarlierWriter(Offset),
    EndedAt(Offset),
    /// A failed write could not be removed from the file.
    Poisoned(Box<Error>),
}

/// The space that an append may take.
#[derive(Clone, Copy)]
pub(crate) enum DiskSpace {
    Free,
    /// The free space, and also the reserve that is set aside for recovering from a full disk.
    Reserved,
}

impl Segment {
    /// Creates an empty segment in `directory`, without syncing the directory.
    ///
    /// `created` is the current wall-clock time. The segment's age is measured from it if the first batch has no
    /// timestamp.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file already exists or cannot be created.
    pub(crate) fn create_unsynced(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
        created: Timestamp,
    ) -> Result<Self> {
        Self::create_in_state(storage, directory, base_offset, config, FileState::Live, created)
    }

    /// Like [`Self::create_unsynced`], but names the file `.log.pending` until [`SegmentFiles::install_pending`].
    pub(crate) fn create_pending(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
        created: Timestamp,
    ) -> Result<Self> {
        Self::create_in_state(storage, directory, base_offset, config, FileState::Pending, created)
    }

    /// Creates an empty segment whose `.log` file has the name for `state`.
    fn create_in_state(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
        state: FileState,
        created: Timestamp,
    ) -> Result<Self> {
        let files = SegmentFiles::create(storage, directory, base_offset, config, state)?;
        Ok(Self::from_files(files, base_offset, 0, config).init_empty(created))
    }

    /// Opens an existing segment without reading its records or indexes. `len` is the length of the `.log` file in
    /// bytes, and is used as the segment size.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be opened.
    pub(crate) fn load(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        len: u64,
        config: &SegmentConfig,
    ) -> Result<Self> {
        let files = SegmentFiles::open(storage, directory, base_offset, len, config)?;
        Ok(Self::from_files(files, base_offset, len, config))
    }

    /// Opens the batches that the `.log` file has now. Nothing is written until [`Self::make_writable`].
    pub(super) fn open_read_only(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
    ) -> Result<Self> {
        let files = SegmentFiles::open_read_only(storage, directory, base_offset, config)?;
        let size = find_data_end(&files, base_offset).map_err(|e| files.io_error("read", FileKind::Log, e))?;
        Ok(Self::from_files(files, base_offset, size, config))
    }

    /// Prepares a segment from [`Segment::open`] for its first append. Does nothing for any other segment.
    fn make_writable(&mut self) -> Result<()> {
        if self.files().is_read_only() {
            self.reopen_writable()?;
        }
        if let LastAppend::ByEarlierWriter(end) = self.last_append {
            // The earlier writer may not have synced the file or its directory entry. If one of its syncs failed, later
            // syncs skip the affected pages unless they are written again. Rewrite all batches, so that the next sync
            // covers them.
            self.check_no_other_writer()?;
            self.rewrite(0)?;
            sync_directory(&**self.files().storage(), self.files().directory())?;
            self.last_append = LastAppend::EndedAt(end);
        }
        Ok(())
    }

    /// Opens the files of a read-only segment again for writing, and removes any preallocated zeros.
    fn reopen_writable(&mut self) -> Result<()> {
        let storage = self.files().storage();
        let directory = self.files().directory();
        let directory_locks = lock_out_partition(&**storage, directory)?;
        // Another writer may have changed the file since it was opened.
        let current = Self::open_read_only(storage, directory, self.base_offset(), &self.config)?;
        let last_append = LastAppend::ByEarlierWriter(current.end_offset()?);
        let file_len = current.read_file_len()?;
        if !current.has_only_zeros_after_data(file_len)? {
            return Err(self.other_writer_error());
        }
        let loaded = Self::load(storage, directory, self.base_offset(), current.size(), &self.config)?;
        let mut writable = Self { file_len, last_append, directory_locks, ..loaded };
        writable.trim_preallocation()?;
        *self = writable;
        Ok(())
    }

    fn has_only_zeros_after_data(&self, file_len: u64) -> Result<bool> {
        let log = &self.reader.log;
        let file = self.files().storage().open_read_only(&log.path()).map_err(|e| log.read_error(e))?;
        let mut cursor = BatchCursor::new(&*file, file_len, VERIFY_CHUNK_BYTES);
        cursor.is_zero_filled(self.size()).map_err(|e| log.read_error(e))
    }

    /// Returns the length of the `.log` file, including what other handles have written.
    fn read_file_len(&self) -> Result<u64> {
        let file = self.files().storage().open_read_only(&self.reader.path());
        file.and_then(|file| file.len()).map_err(|e| self.reader.log.read_error(e))
    }

    fn check_no_other_writer(&self) -> Result<()> {
        if self.read_file_len()? == self.file_len { Ok(()) } else { Err(self.other_writer_error()) }
    }

    fn other_writer_error(&self) -> Error {
        let error = io::Error::other("another writer has changed the file; open the segment again");
        self.files().io_error("append to", FileKind::Log, error)
    }

    /// Returns the reader. Clone the `Arc` to read from other threads.
    ///
    /// The first append after [`Segment::open`] replaces the reader. Earlier clones do not see the new records.
    #[must_use]
    pub fn reader(&self) -> &Arc<SegmentReader> {
        &self.reader
    }

    /// Returns the base offset, which names the segment's files.
    #[must_use]
    pub fn base_offset(&self) -> Offset {
        self.reader.base_offset()
    }

    /// Returns the size of the segment in bytes, excluding preallocated space.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.reader.size()
    }

    /// Returns the current offset index, with all of its entries in memory.
    ///
    /// If the `.index` file is missing or does not match the `.log`, the index is rebuilt from the batches. Use
    /// [`OffsetIndex::open`] to learn what the file holds, or what is wrong with it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] or [`Error::CorruptFile`] if a failed read prevents loading or rebuilding the index.
    pub fn offset_index(&self) -> Result<Arc<OffsetIndex>> {
        let index = self.reader.offset_index(&BatchValidator::new(self.base_offset()))?;
        self.reader.indexes.check_complete(&self.reader.log)?;
        let copy = index.0.copy_to_memory(self.files())?;
        Ok(copy.map_or(index, |copy| Arc::new(OffsetIndex(copy))))
    }

    /// Like [`Segment::offset_index`], for the time index.
    ///
    /// # Errors
    ///
    /// Fails like [`Segment::offset_index`].
    pub fn time_index(&self) -> Result<Arc<TimeIndex>> {
        let index = self.reader.time_index(&BatchValidator::new(self.base_offset()))?;
        self.reader.indexes.check_complete(&self.reader.log)?;
        let copy = index.0.copy_to_memory(self.files())?;
        Ok(copy.map_or(index, |copy| Arc::new(TimeIndex(copy))))
    }

    /// Returns the offset after the last batch, or the base offset if the segment is empty.
    ///
    /// # Errors
    ///
    /// - [`Error::CorruptFile`] if the file does not end with a complete batch, as can happen after a crash. Open the
    ///   directory as a [`Partition`](crate::Partition) to recover it.
    /// - [`Error::Poisoned`] if a failed append could not be rolled back.
    /// - [`Error::Io`] if the file cannot be read.
    pub fn end_offset(&self) -> Result<Offset> {
        match &self.last_append {
            LastAppend::ByEarlierWriter(offset) | LastAppend::EndedAt(offset) => Ok(*offset),
            LastAppend::Poisoned(error) => Err(Error::clone(error)),
            LastAppend::None => self.reader.clean_end_offset()?.ok_or_else(|| {
                let reason = "it does not end with a complete batch; open the directory as a partition to recover it";
                Error::malformed_file(self.reader.path(), reason)
            }),
        }
    }

    /// Returns an iterator over the records at or after `from`. It skips control records, but not the records of
    /// aborted transactions. Use [`Segment::reader`] to read whole batches.
    pub fn read(&self, from: Offset) -> SegmentRecords {
        SegmentRecords::new(Arc::clone(&self.reader), from)
    }

    /// Appends a batch at the [end offset](Self::end_offset), clears the builder, and returns the offsets of the
    /// records. They are durable after [`Segment::sync`] or [`Segment::close`].
    ///
    /// This replaces the builder's base offset. Use [`Segment::append_encoded`] to choose the offsets.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`BatchBuilder::encode`] and [`Segment::append_encoded`]. The builder keeps its records.
    pub fn append(&mut self, batch: &mut BatchBuilder) -> Result<Range<Offset>> {
        self.make_writable()?;
        batch.set_base_offset(self.end_offset()?);
        let offsets = self.append_encoded(batch.encode()?)?;
        batch.clear();
        Ok(offsets)
    }

    /// Validates encoded batches, appends them unchanged without syncing, and returns the offsets that they span.
    ///
    /// The offsets must increase, starting at or after the [end offset](Self::end_offset), and be at most 2^31 − 1
    /// above the base offset. Gaps are allowed, as in a compacted log.
    ///
    /// # Errors
    ///
    /// After an error, none of the batches is appended.
    ///
    /// - [`Error::InvalidBatch`] if a batch is corrupt or incomplete, or its offsets are out of order or out of range.
    /// - [`Error::InvalidRecord`] if `bytes` is empty.
    /// - [`Error::BatchTooLarge`] if the segment would exceed 2^31 − 1 bytes.
    /// - [`Error::Locked`] if a log or a partition has the directory open.
    /// - [`Error::Io`] if the write fails, or another writer has appended since this segment last did. Two appends at
    ///   the same instant are not detected, so give each file one writer.
    /// - [`Error::Poisoned`] if a failed write could not be removed from the file. All later appends fail too.
    /// - The errors of [`Segment::end_offset`] and [`Batches::parse`].
    pub fn append_encoded(&mut self, bytes: &[u8]) -> Result<Range<Offset>> {
        self.make_writable()?;
        let headers = self.validate_batches(bytes)?;
        let (Some(first), Some(last)) = (headers.first(), headers.last()) else {
            return Err(Error::invalid_record("there is no batch to append"));
        };
        self.check_no_other_writer()?;
        if let Err(error) = self.append_unchecked(bytes, &headers) {
            if matches!(error, Error::Poisoned { .. }) {
                self.last_append = LastAppend::Poisoned(Box::new(error.clone()));
            }
            return Err(error);
        }
        self.last_append = LastAppend::EndedAt(last.next_offset());
        Ok(first.base_offset()..last.next_offset())
    }

    /// Checks that a read would accept the batches in `bytes` at the end of the segment, and returns their headers.
    fn validate_batches(&self, bytes: &[u8]) -> Result<Vec<BatchHeader>> {
        let validator = BatchValidator::new(self.base_offset());
        let mut expected = ExpectedOffset::at_least(self.end_offset()?);
        let batches = Batches::parse(Bytes::copy_from_slice(bytes), self.config.max_decompressed_bytes)?;
        let mut headers = Vec::with_capacity(batches.len());
        let mut position = 0;
        for batch in &batches {
            let header = batch.header();
            if let Err(reason) = validator.validate(header, batch.bytes(), expected) {
                return Err(Error::InvalidBatch { position, reason });
            }
            expected = validator.expected_after(header);
            position += header.size();
            headers.push(*header);
        }
        Ok(headers)
    }

    /// Appends batches in a single write, without syncing. Readers see either all of them or none.
    ///
    /// `headers` must match the batches in `bytes`, in order and including their assigned offsets. Offsets must
    /// increase, and be between the base offset and 2^31 − 1 above it. This is not checked here, but reads report a
    /// violation as corruption.
    ///
    /// # Errors
    ///
    /// - [`Error::BatchTooLarge`] if the segment would exceed 2^31 − 1 bytes.
    /// - [`Error::Io`] if the append failed and the segment is unchanged.
    /// - [`Error::Poisoned`] if a failed write could not be rolled back. The caller must not append to the segment
    ///   again.
    pub(crate) fn append_unchecked(&mut self, bytes: &[u8], headers: &[BatchHeader]) -> Result<()> {
        self.append_using(DiskSpace::Free, bytes, headers)
    }

    /// Like [`Self::append_unchecked`], with a choice of the space that the batches may take.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    pub(crate) fn append_using(&mut self, space: DiskSpace, bytes: &[u8], headers: &[BatchHeader]) -> Result<()> {
        let position = self.size();
        let size = bytes.len() as u64;
        debug_assert_eq!(headers.iter().map(BatchHeader::size).sum::<u64>(), size);
        if position + size > MAX_SEGMENT_BYTES {
            return Err(Error::BatchTooLarge { size, limit: MAX_SEGMENT_BYTES - position.min(MAX_SEGMENT_BYTES) });
        }
        self.prepare_for_append()?;
        let slices = [IoSlice::new(bytes)];
        let written = match space {
            DiskSpace::Free => self.reader.log.file().write(position, &slices),
            DiskSpace::Reserved => self.reader.log.file().write_reserved(position, &slices),
        };
        if let Err(error) = written {
            return Err(self.roll_back_write(position, size, error));
        }
        self.file_len = self.file_len.max(position + size);
        if let Some(indexes) = &mut self.active_indexes {
            indexes.add_batches(position, headers);
        }
        self.reader.log.publish_size(position + size);
        Ok(())
    }

    /// Syncs the `.log` file and the transaction index to disk, unless the segment was only opened and read.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FlushIncomplete`] if either sync fails, or [`Error::Io`] for a path or permission error. The
    /// records may or may not be durable, and later syncs fail too.
    pub fn sync(&self) -> Result<()> {
        if self.files().is_read_only() {
            return Ok(());
        }
        self.reader.sync().map_err(Error::during_flush)
    }

    /// Seals the segment: removes the preallocated space, adds the final time index entry, and moves the indexes from
    /// memory to disk.
    ///
    /// This does not sync. A later append unseals the segment. A segment that was only opened and read is not changed.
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
        if let Some(indexes) = self.active_indexes.take() {
            indexes.seal(&self.reader.indexes);
        }
        Ok(())
    }

    /// [Seals](Self::seal) and [syncs](Self::sync) the segment. Dropping a segment does neither.
    ///
    /// # Errors
    ///
    /// Fails like [`Segment::sync`] if a file operation fails.
    pub fn close(mut self) -> Result<()> {
        self.seal().map_err(Error::during_flush)?;
        self.sync()
    }

    /// Creates a `.cleaned` segment to hold the output of compaction. Dropping it deletes its files.
    ///
    /// As in Kafka's `LogCleaner`, [`SegmentFiles::rename_to_swap`] marks it as complete.
    /// [`SegmentFiles::install_log`] and [`SegmentFiles::install_indexes`] then give the files their final names.
    pub(crate) fn create_cleaned(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
    ) -> Result<Self> {
        Self::create_in_state(storage, directory, base_offset, config, FileState::Cleaned, Timestamp::default())
    }

    /// Creates a writer for a segment that already has readers, using the file length as its size.
    ///
    /// The writer shares the readers' file handles instead of opening its own. Only those handles know which
    /// memory-mapped bytes the readers hold, and those bytes must stay valid if the segment is truncated.
    pub(crate) fn reopen_for_append(reader: &Arc<SegmentReader>) -> Result<Self> {
        // Truncating at the largest offset makes a copy for the new writer to append to.
        let txn_index = reader.txn_index()?.truncated(Offset::MAX);
        let segment = Self::reopen(reader)?;
        segment.reader.txn_cache.replace(Arc::new(txn_index));
        // Keep the previous reader from rebuilding the index files, which the new writer will change.
        reader.indexes.leave_to_writer();
        Ok(segment)
    }

    /// Like [`Self::reopen_for_append`], but forgets a failed sync, because recovery rewrites the unsynced data. It
    /// also forgets the transaction index, because recovery checks its file.
    pub(crate) fn reopen_for_recovery(reader: &Arc<SegmentReader>) -> Result<Self> {
        reader.log.files.clear_sync_failure();
        Self::reopen(reader)
    }

    fn reopen(reader: &SegmentReader) -> Result<Self> {
        let len = reader.log.file().len().map_err(|e| reader.log.read_error(e))?;
        let new_reader = SegmentReader::new(reader.log.with_size(len), LoadedIndexes::default());
        Ok(Self::from_reader(Arc::new(new_reader), len))
    }

    fn from_files(files: SegmentFiles, base_offset: Offset, len: u64, config: &SegmentConfig) -> Self {
        let reader =
            SegmentReader::new(LogFile::new(Arc::new(files), base_offset, *config, len), LoadedIndexes::default());
        Self::from_reader(Arc::new(reader), len)
    }

    fn from_reader(reader: Arc<SegmentReader>, file_len: u64) -> Self {
        Self {
            config: reader.log.config,
            reader,
            created: None,
            file_len,
            active_indexes: None,
            was_truncated: false,
            txn_writer: TxnIndexWriter::default(),
            last_append: LastAppend::None,
            directory_locks: Vec::new(),
        }
    }

    /// Prepares a newly created segment for appending.
    fn init_empty(mut self, created: Timestamp) -> Self {
        self.created = Some(created);
        self.active_indexes = Some(ActiveIndexes::create(&self.reader.log, &self.reader.indexes));
        self
    }

    /// Before the first append, gives the segment its own copy of the `.log` if the file has other hard links, whose
    /// contents must not change. Also restores the [`ActiveIndexes`].
    #[inline]
    fn prepare_for_append(&mut self) -> Result<()> {
        if self.active_indexes.is_some() {
            return Ok(());
        }
        self.unseal()
    }

    #[cold]
    fn unseal(&mut self) -> Result<()> {
        let log = self.reader.log.file();
        log.unshare().map_err(|e| self.files().io_error("copy", FileKind::Log, e))?;
        // `ActiveIndexes::restore` truncates the time index after the last entry of the offset index.
        let last_indexed = self.reader.offset_index(&BatchValidator::new(self.base_offset()))?.last();
        self.prepare_index_truncation(last_indexed.map_or(self.base_offset(), |entry| entry.offset.plus(1)))?;
        self.active_indexes = Some(ActiveIndexes::restore(&self.reader.log, &self.reader.indexes)?);
        self.was_truncated = false;
        Ok(())
    }

    /// Prepares the sparse indexes (the offset index and the time index) for removing their entries from offset `end`
    /// onwards. A damaged entry in a file could make that truncation keep the wrong entries, so this compares the
    /// entries with the log, and rebuilds the indexes if they differ.
    fn prepare_index_truncation(&mut self, end: Offset) -> Result<()> {
        let validator = BatchValidator::new(self.base_offset());
        let time_index = self.reader.time_index(&validator)?;
        let offset_index = self.reader.offset_index(&validator)?;
        let log = &self.reader.log;
        // In a corrupt segment, a mismatch may be the fault of the batch instead of the entry. Entries in memory need
        // no check, because damage to a file does not affect them.
        if log.is_corrupt() || !self.reader.indexes.has_file_only_entries() {
            return Ok(());
        }
        let can_cut = can_cut_indexes(log, &offset_index, &time_index, end).map_err(|e| log.read_error(e))?;
        if can_cut { Ok(()) } else { self.rebuild_sparse_indexes() }
    }

    /// Rebuilds the sparse indexes if a reader has found a wrong entry in their files.
    pub(crate) fn rebuild_damaged_indexes(&mut self) -> Result<()> {
        if self.reader.indexes.is_damaged() && !self.reader.is_corrupt() {
            self.rebuild_sparse_indexes()?;
        }
        Ok(())
    }

    fn rebuild_sparse_indexes(&mut self) -> Result<()> {
        self.reader.indexes.rebuild_for_writer(&self.reader.log)?;
        self.active_indexes = None;
        Ok(())
    }

    /// Restores the file after a failed write of `size` bytes, and returns the error to report.
    fn roll_back_write(&mut self, position: u64, size: u64, error: io::Error) -> Error {
        let error = self.files().io_error(Error::WRITE, FileKind::Log, error);
        if error.is_shortage() {
            // The process had no file descriptor left to reopen the file, so nothing was written.
            return error;
        }
        match self.erase_partial_write(position, size) {
            Ok(()) => error,
            Err(_) => Error::Poisoned { path: self.files().directory().to_owned(), cause: Arc::new(error) },
        }
    }

    /// Durably removes whatever a failed write of `size` bytes at `position` left in the file.
    ///
    /// The next append reuses the offsets. Without the sync, a power loss could bring back a batch of the failed write,
    /// with a valid checksum, in place of the one that was acknowledged at its offsets.
    fn erase_partial_write(&mut self, position: u64, size: u64) -> Result<()> {
        let erased = self.erase_range(position..position + size);
        erased.map_err(|e| self.files().io_error("truncate", FileKind::Log, e))?;
        self.files().sync_log()
    }

    /// Removes the bytes that a failed write may have left in `range`, which directly follows the data.
    ///
    /// If the write has not changed the preallocated zeros, they stay, and only the bytes beyond them are truncated.
    /// Otherwise the file is truncated to the end of the data.
    ///
    /// Suppose that the data ends at byte 100, the zeros end at 150, and the write was to reach 200. The file is cut to
    /// 150 bytes if the bytes from 100 to 150 are still zeros, and otherwise to 100 bytes.
    fn erase_range(&mut self, range: Range<u64>) -> io::Result<()> {
        let preallocated = range.start..self.file_len.clamp(range.start, range.end);
        // Writing the zeros again is not an option. That can need disk space, and would look like corruption if a kill
        // interrupted it.
        let is_untouched =
            self.reader.log.file().read(preallocated).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0));
        if !is_untouched {
            self.file_len = range.start;
        }
        self.truncate_file(self.file_len)
    }

    fn truncate_file(&self, len: u64) -> io::Result<()> {
        self.reader.log.file().truncate(len)
    }

    /// Returns the reason to roll a new segment before the append described by `params`, if any.
    ///
    /// `max_age` limits the time between the segment's first batch and the append (Kafka: `segment.ms`).
    #[inline]
    pub(crate) fn roll_reason(
        &mut self,
        params: &RollParams,
        max_age: Option<Duration>,
        now: Timestamp,
    ) -> Option<RollReason> {
        // If this fails, there are no active indexes. The append prepares again and reports the error.
        let _ = self.prepare_for_append();
        let created = self.created(now);
        let indexes = self.active_indexes.as_ref();
        let segment = SegmentState {
            base_offset: self.base_offset(),
            size: self.size(),
            first_timestamp: self.first_timestamp(),
            created,
            offset_entries: indexes.map_or(0, |indexes| indexes.offset_index.len()),
            time_entries: indexes.map_or(0, |indexes| indexes.time_index.len()),
        };
        roll::roll_reason(&segment, params, &self.config, max_age, now)
    }

    /// Lowers the size at which this segment is rolled.
    pub(crate) fn limit_size(&mut self, segment_bytes: u32) {
        self.config.segment_bytes = self.config.segment_bytes.min(segment_bytes);
    }

    /// Returns the cached max timestamp of the first batch, without reading the file.
    pub(crate) fn first_timestamp(&self) -> Option<Timestamp> {
        self.active_indexes.as_ref().and_then(|state| state.first_timestamp)
    }

    /// Returns the creation time. For a loaded segment, this is the file's modification time at the first call.
    #[inline]
    fn created(&mut self, now: Timestamp) -> Timestamp {
        if let Some(created) = self.created {
            return created;
        }
        let created = self.reader.modified().unwrap_or(now);
        self.created = Some(created);
        created
    }

    /// Preallocates zero-filled space after the data. If fewer than `min_remaining` preallocated bytes are left,
    /// extends the file to `bytes` bytes past the end of the data. Never extends the file beyond `segment_bytes`.
    /// Returns `true` if the file grew.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read or extended.
    pub(crate) fn preallocate(&mut self, min_remaining: u64, bytes: u64) -> Result<bool> {
        let size = self.size();
        let limit = u64::from(self.config.segment_bytes).min(MAX_SEGMENT_BYTES);
        let target_len = size.saturating_add(bytes).min(limit);
        let has_enough_left = self.file_len - size >= min_remaining;
        let would_grow = target_len > self.file_len;
        if has_enough_left || !would_grow {
            return Ok(false);
        }
        self.prepare_for_append()?;
        if let Err(error) = self.reader.log.file().extend(target_len) {
            // The disk may be full, so release any space that was preallocated before the failure. If that fails too,
            // the length read below accounts for the space.
            let _ = self.truncate_file(self.file_len);
            let actual_len = self.reader.log.file().len().unwrap_or(target_len);
            self.file_len = self.file_len.max(actual_len);
            return Err(self.files().io_error("extend", FileKind::Log, error));
        }
        self.file_len = target_len;
        Ok(true)
    }

    /// Returns the number of zeros after the data.
    pub(crate) fn preallocated_bytes(&self) -> u64 {
        self.file_len - self.size()
    }

    /// Lets the storage preallocate for an unsynced append of `bytes` bytes, and for those that follow it.
    #[inline]
    pub(crate) fn preallocate_unsynced(&mut self, bytes: u64) {
        let start = self.size();
        // Without active indexes, `prepare_for_append` has not run yet. The file may then have other hard links, and
        // must not be modified.
        let is_prepared = self.active_indexes.is_some();
        if start + bytes <= self.file_len || !is_prepared {
            return;
        }
        if let Some(len) = self.reader.log.file().prepare_append(start..start + bytes) {
            self.file_len = len;
        }
    }

    /// Removes the preallocated space from the end of the file. Returns `true` if there was any.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be truncated.
    pub(crate) fn trim_preallocation(&mut self) -> Result<bool> {
        if self.file_len <= self.size() {
            return Ok(false);
        }
        self.truncate_file(self.size()).map_err(|e| self.files().io_error("truncate", FileKind::Log, e))?;
        self.file_len = self.size();
        Ok(true)
    }

    /// Writes the index entries that are only in memory, without syncing. A failed write is only logged.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read.
    pub(crate) fn write_index_entries(&mut self) -> Result<()> {
        if self.was_truncated {
            self.prepare_for_append()?;
        }
        if let Some(indexes) = &self.active_indexes {
            indexes.write_pending();
        }
        Ok(())
    }

    /// Writes the sparse indexes to disk and releases their memory. Later lookups search the files.
    ///
    /// An index that cannot be written stays in memory.
    pub(crate) fn release_index_memory(&mut self) {
        if let Some(indexes) = &mut self.active_indexes {
            indexes.release_memory(&self.reader.indexes);
        }
    }

    /// Removes the batch that contains `offset` and all later batches, along with their index entries. If `offset` is
    /// in a corrupt range, truncates at the start of that range.
    ///
    /// If anything is removed, [`Segment::reader`] returns a new reader. The previous reader keeps its old size.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Segment::truncate_bytes`].
    pub(crate) fn truncate(&mut self, offset: Offset, bounds: &ReadBounds<'_>) -> Result<()> {
        match self.reader.position_of(offset, bounds) {
            Ok(None) => Ok(()),
            Ok(Some(position)) | Err(Error::Corrupt { position, .. } | Error::LegacyFormat { position, .. }) => {
                self.shrink(position, /* file_len */ position, offset)
            }
            Err(error) => Err(error),
        }
    }

    /// Truncates the segment to `size` bytes, which must be a batch boundary. Updates the indexes and replaces the
    /// reader, like [`Segment::truncate`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file cannot be read or truncated, or [`Error::CorruptFile`] if the transaction index
    /// is corrupt.
    pub(crate) fn truncate_bytes(&mut self, size: u64) -> Result<()> {
        self.shrink(size, /* file_len */ size, Offset::MAX)
    }

    /// Like [`Self::truncate_bytes`], for a file that has only zeros after `size`. Truncating a file with other hard
    /// links copies it first, so it can fail on a full disk. The zeros then remain as preallocated space.
    pub(crate) fn truncate_zeros(&mut self, size: u64) -> Result<()> {
        match self.truncate_bytes(size) {
            Err(error) if error.is_disk_full() => self.shrink(size, self.file_len, Offset::MAX),
            result => result,
        }
    }

    /// Replaces the reader with one that ends before the batch that contains `offset`. Unlike `truncate`, this leaves
    /// the hidden batches in the file until the segment is sealed, so the previous reader can still read them until
    /// then.
    pub(crate) fn hide_from(&mut self, offset: Offset, bounds: &ReadBounds<'_>) -> Result<()> {
        let position = self.reader.position_of(offset, bounds)?;
        let Some(position) = position else { return Ok(()) };
        self.shrink(position, self.file_len, offset)
    }

    /// Reduces the data to its first `size` bytes, and the file to `file_len` bytes. The remaining batches must have
    /// only offsets below `limit`.
    ///
    /// The segment gets a new reader, whose indexes lack the entries of the removed batches.
    fn shrink(&mut self, size: u64, file_len: u64, limit: Offset) -> Result<()> {
        let end_offset = self.reader.truncation_point_at(size, limit)?;
        self.prepare_index_truncation(end_offset)?;
        let validator = BatchValidator::new(self.base_offset());
        let offset_index = self.reader.offset_index(&validator)?;
        let time_index = self.reader.time_index(&validator)?;
        let txn_index = self.reader.txn_index()?;
        self.truncate_file(file_len).map_err(|e| self.files().io_error("truncate", FileKind::Log, e))?;
        // The previous reader may still be in use. Keep it from rebuilding the index files, which are cut next.
        self.reader.indexes.leave_to_writer();
        let offset_index =
            OffsetIndex(offset_index.0.truncated(|entry| entry.position < size && entry.offset < end_offset));
        let time_index = TimeIndex(time_index.0.truncated(|entry| entry.offset < end_offset));
        let indexes = LoadedIndexes::new(Arc::new(offset_index), Arc::new(time_index));
        let reader = SegmentReader::new(self.reader.log.with_size(size), indexes);
        reader.log.files.mark_txn_index_dirty();
        let retained = txn_index.truncated(end_offset);
        let entries_removed = retained.len() < txn_index.len();
        reader.txn_cache.replace(Arc::new(retained));
        self.reader = Arc::new(reader);
        self.file_len = file_len;
        self.active_indexes = None;
        self.was_truncated = true;
        if entries_removed {
            self.trim_txn_index_file()?;
        }
        Ok(())
    }

    /// Reads the `.log` from byte position `from` to its end and writes it back unchanged, without syncing.
    ///
    /// After a failed sync or a crash, this is the only way to ensure that the next sync covers these bytes. They may
    /// exist only in the page cache, where the operating system no longer marks them as dirty.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read or written.
    pub(crate) fn rewrite(&mut self, from: u64) -> Result<()> {
        self.reader.log.rewrite(from)
    }

    /// Makes lookups use the index entries of `prefix` until the segment is recovered. `prefix` is the start of the
    /// segment, whose entries an index checkpoint has shown to be intact.
    ///
    /// After a crash, the index files are incomplete or torn. A lookup that loaded them would therefore have to rebuild
    /// them from all batches.
    pub(crate) fn use_indexes_of(&self, prefix: &IndexedPrefix) {
        self.reader.indexes.replace(prefix.loaded_indexes(&self.reader.log), IndexState::Rebuilt);
        self.reader.txn_cache.replace(Arc::new(prefix.txn_index()));
    }

    /// Like [`Self::recover_after`], for the whole segment.
    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn recover(
        &mut self,
        options: &RecoveryOptions,
        checks: &mut dyn RecoveryChecks,
    ) -> Result<SegmentRecovery> {
        self.recover_after(None, options, checks)
    }

    /// Verifies the batches, and rebuilds all three indexes.
    ///
    /// `prefix` is the start of the segment, whose index entries are known to be intact. Those entries are kept, and
    /// the scan starts at the last batch in the offset index of `prefix`. `checks` must return no aborted transaction
    /// below the end of `prefix`, because `prefix` already lists those transactions.
    ///
    /// The `.log` is not modified. In [`RecoveryMode::Active`](super::RecoveryMode::Active), pass
    /// [`SegmentRecovery::valid_bytes`] to [`Segment::truncate_bytes`] before appending.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the log cannot be read or the transaction index cannot be updated.
    pub(crate) fn recover_after(
        &mut self,
        prefix: Option<&IndexedPrefix>,
        options: &RecoveryOptions,
        checks: &mut dyn RecoveryChecks,
    ) -> Result<SegmentRecovery> {
        let RecoveryOutput { report, indexes, aborted } = recover_log(&self.reader.log, prefix, options, checks)?;
        self.active_indexes = None;
        self.reader.indexes.replace(indexes, IndexState::Rebuilt);
        self.rebuild_txn_index(&aborted)?;
        Ok(report)
    }

    /// Appends an entry to the transaction index and writes it to the file, without syncing.
    ///
    /// # Errors
    ///
    /// - [`Error::Io`] if the file cannot be read or written. The entry is not added.
    /// - [`Error::CorruptFile`] if the existing index is corrupt.
    /// - [`Error::InvalidRecord`] if the entry is out of order or out of range.
    pub(crate) fn append_aborted_transaction(&mut self, aborted: AbortedTransaction) -> Result<()> {
        self.txn_writer.append(&self.reader.log, &self.reader.txn_cache, aborted)
    }

    /// Replaces the entries of the transaction index, and syncs the file.
    pub(crate) fn rebuild_txn_index(&mut self, aborted: &[AbortedTransaction]) -> Result<()> {
        self.txn_writer.rebuild(&self.reader.log, &self.reader.txn_cache, aborted)
    }

    pub(crate) fn remove_last_txn_entry(&mut self) -> Result<()> {
        self.txn_writer.remove_last(&self.reader.log, &self.reader.txn_cache)
    }

    /// Truncates the `.txnindex` to the entries in memory, after a failed write or after removing entries.
    pub(crate) fn trim_txn_index_file(&mut self) -> Result<()> {
        self.txn_writer.trim_file(&self.reader.log, &self.reader.txn_cache)
    }

    /// Sets the modification time of the `.log` to that of `other`.
    pub(crate) fn copy_modified_time(&self, other: &SegmentReader) -> Result<()> {
        let time = other.modified()?;
        let path = self.reader.path();
        let storage = self.files().storage();
        storage.set_modified(&path, time).map_err(|e| Error::io("set the modification time of", path, e))
    }

    pub(crate) fn files(&self) -> &SegmentFiles {
        &self.reader.log.files
    }
}
