//! The `.log` file of a segment, addressed by byte position (Kafka: `FileRecords`).
//!
//! The writer publishes the size with a `Release` store after writing the data, so readers need no lock.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::config::SegmentConfig;
use super::file_scan::FileScan;
use super::files::{FileKind, SegmentFiles};
use super::index::lookup_margin::LookupMargin;
use super::index::source::IndexSource;
use super::scan::{BatchCursor, HEADER_CHUNK_BYTES};
use super::validator::BatchValidator;
use crate::error::{Corruption, Error, Result};
use crate::record::header::BatchHeader;
use crate::storage::directory::restrict_access;
use crate::storage::rewriter::Rewriter;
use crate::storage::unreadable::readable_parts;
use crate::storage::{Storage, StorageFile};
use crate::types::{Offset, Timestamp};
use crate::util::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Chunk size for copying, zeroing or rewriting a range.
const CHUNK_BYTES: u64 = 1 << 20;
/// Writeback stops at a multiple of this size, so that the end of the file stays dirty in the page cache.
///
/// Linux's page cache holds a file in *folios*, which are runs of pages that it treats as one. With small appends, a
/// folio has at most this size. If the last folio were written back, it would be clean and could be evicted. The next
/// append would then have to read it again.
const WRITEBACK_BYTES: u64 = 256 << 10;

/// A `.log` file and the size up to which it can be read.
#[derive(Debug)]
pub(super) struct LogFile {
    pub(super) files: Arc<SegmentFiles>,
    pub(super) base_offset: Offset,
    pub(super) config: SegmentConfig,
    /// The current limit on the decompressed size of a batch. It overrides the value in `config`, because the limit can
    /// change while the segment is open.
    max_decompressed_bytes: AtomicUsize,
    size: AtomicU64,
    /// The position from which [`Self::continue_writeback`] continues.
    writeback_position: AtomicU64,
    /// See [`Self::mark_corrupt`].
    is_corrupt: AtomicBool,
    /// How far a read of a single batch reads beyond the position at which it expects the batch to end.
    pub(super) lookup_margin: LookupMargin,
}

/// The result of [`LogFile::find_header`].
pub(super) enum HeaderSearch {
    Found(BatchHeader),
    NotFound,
    InvalidHeader,
}

impl LogFile {
    pub(super) fn new(files: Arc<SegmentFiles>, base_offset: Offset, config: SegmentConfig, size: u64) -> Self {
        let max_decompressed_bytes = AtomicUsize::new(config.max_decompressed_bytes);
        Self {
            files,
            base_offset,
            config,
            max_decompressed_bytes,
            size: AtomicU64::new(size),
            writeback_position: AtomicU64::new(size),
            is_corrupt: AtomicBool::new(false),
            lookup_margin: LookupMargin::default(),
        }
    }

    /// Returns another `LogFile` for the same file, with the current settings and the given size.
    pub(super) fn with_size(&self, size: u64) -> Self {
        let config = SegmentConfig { max_decompressed_bytes: self.max_decompressed_bytes(), ..self.config };
        let is_corrupt = AtomicBool::new(self.is_corrupt());
        Self { is_corrupt, ..Self::new(Arc::clone(&self.files), self.base_offset, config, size) }
    }

    /// Records that the file has a corrupt batch. From then on, reads verify the batches that they skip. A read that
    /// followed a corrupt length field could land inside a record's value, and take the bytes there for a batch.
    pub(super) fn mark_corrupt(&self) {
        self.is_corrupt.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    pub(super) fn file(&self) -> &dyn StorageFile {
        self.files.log().as_ref()
    }

    pub(super) fn path(&self) -> PathBuf {
        self.files.path(FileKind::Log)
    }

    /// Returns the size in bytes of the data visible to readers. The file may be longer.
    pub(super) fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    /// Makes the first `size` bytes visible to readers.
    pub(super) fn publish_size(&self, size: u64) {
        self.size.store(size, Ordering::Release);
    }

    /// Returns the bytes that are ready for [`Self::continue_writeback`], or `None` if there are none.
    pub(super) fn writeback_range(&self) -> Option<Range<u64>> {
        let start = self.writeback_position.load(Ordering::Relaxed);
        let end = self.size() / WRITEBACK_BYTES * WRITEBACK_BYTES;
        (start < end).then_some(start..end)
    }

    /// Starts to write the bytes that were appended since the last call to the disk.
    pub(super) fn continue_writeback(&self) {
        let Some(range) = self.writeback_range() else { return };
        self.writeback_position.store(range.end, Ordering::Relaxed);
        self.file().start_writeback(range);
    }

    pub(super) fn max_decompressed_bytes(&self) -> usize {
        self.max_decompressed_bytes.load(Ordering::Acquire)
    }

    pub(super) fn set_max_decompressed_bytes(&self, bytes: usize) {
        self.max_decompressed_bytes.store(bytes, Ordering::Release);
    }

    /// Returns a cursor for reading single batch headers up to byte `end`.
    pub(super) fn header_cursor(&self, end: u64) -> BatchCursor<'_> {
        BatchCursor::new(self.file(), end, HEADER_CHUNK_BYTES)
    }

    /// Starts a scan of the byte range `range`, with reads that are sized for headers. The first batch may have any
    /// base offset in the segment.
    pub(super) fn scan<'a>(&'a self, range: Range<u64>, validator: &BatchValidator<'a>) -> FileScan<'a> {
        let mut scan = FileScan::with_validator(self.file(), range.end, validator, HEADER_CHUNK_BYTES);
        scan.set_index_source(IndexSource::Files(&self.files));
        scan.move_to(range.start, validator.expected_anywhere());
        scan
    }

    /// Scans from byte `start` for the first header that satisfies `predicate`. Stops at an invalid header.
    pub(super) fn find_header(
        &self,
        start: u64,
        validator: &BatchValidator<'_>,
        predicate: impl Fn(&BatchHeader) -> bool,
    ) -> Result<HeaderSearch> {
        let mut scan = self.scan(start..self.size(), validator);
        if start == 0 {
            // In a log without gaps, the first batch must start exactly at the segment's base offset.
            scan.move_to(0, validator.expected_at_start());
        }
        while let Some(header) = scan.peek_header().map_err(|e| self.read_error(e))? {
            if predicate(&header) {
                return Ok(HeaderSearch::Found(header));
            }
            scan.advance(&header);
        }
        if scan.is_at_end() { Ok(HeaderSearch::NotFound) } else { Ok(HeaderSearch::InvalidHeader) }
    }

    /// Returns the offset after the last batch that is within the first `size` bytes, scanning from byte `start`. Skips
    /// invalid headers. Returns the segment's base offset if the scan finds no valid header.
    pub(super) fn end_offset_at(&self, start: u64, size: u64, validator: &BatchValidator<'_>) -> Result<Offset> {
        let mut scan = self.scan(start..size, validator);
        let mut end_offset = self.base_offset;
        while !scan.is_at_end() {
            // A scan that continues after corruption must look ahead. It could otherwise accept a header with a corrupt
            // length or offset, and then reject the valid batches that follow.
            if let Some(header) = scan.peek_header_with_lookahead().map_err(|e| self.read_error(e))? {
                end_offset = header.next_offset();
                scan.advance(&header);
            } else {
                scan.skip_corruption().map_err(|e| self.read_error(e))?;
            }
        }
        Ok(end_offset)
    }

    /// Like [`Self::end_offset_at`], but verifies each batch. Returns `None` if the first `size` bytes end in corrupt
    /// data.
    pub(super) fn verified_end_offset_at(
        &self,
        start: u64,
        size: u64,
        validator: &BatchValidator<'_>,
    ) -> Result<Option<Offset>> {
        let mut scan = self.scan(start..size, validator);
        let mut end_offset = Some(self.base_offset);
        while !scan.is_at_end() {
            // `?` returns a failed read. The remaining error means that the batch is corrupt.
            let verified = scan.verify().map_err(|e| self.read_error(e))?;
            if let Ok(header) = verified {
                end_offset = Some(header.next_offset());
                scan.advance(&header);
            } else {
                end_offset = None;
                scan.skip_corruption().map_err(|e| self.read_error(e))?;
            }
        }
        Ok(end_offset)
    }

    /// Returns the largest timestamp in the batches from byte `start` onwards. Skips invalid headers in the same
    /// way as [`Self::end_offset_at`].
    pub(super) fn largest_timestamp_from(&self, start: u64) -> Result<Option<Timestamp>> {
        let mut scan = self.scan(start..self.size(), &BatchValidator::new(self.base_offset));
        let mut largest = None;
        while !scan.is_at_end() {
            if let Some(header) = scan.peek_header_with_lookahead().map_err(|e| self.read_error(e))? {
                largest = largest.max(header.max_timestamp());
                scan.advance(&header);
            } else {
                scan.skip_corruption().map_err(|e| self.read_error(e))?;
            }
        }
        Ok(largest)
    }

    /// Returns the max timestamp of the first batch. Returns `None` if the file is empty, if the first header is
    /// invalid, or if that batch has no timestamp.
    pub(super) fn first_timestamp(&self) -> Result<Option<Timestamp>> {
        let validator = BatchValidator::new(self.base_offset);
        let mut cursor = BatchCursor::new(self.file(), self.size(), 0);
        let first = cursor.read_header(0, &validator, validator.expected_anywhere()).map_err(|e| self.read_error(e))?;
        Ok(first.ok().and_then(|header| header.max_timestamp()))
    }

    /// Copies what `read` returns for a byte range of the `.log` to a new file, and syncs it.
    ///
    /// The caller's `read` decides what happens at an unreadable block: it can fail, or return zeros in its place.
    pub(super) fn copy_range(
        &self,
        range: Range<u64>,
        destination: &Path,
        storage: &Arc<dyn Storage>,
        read: fn(&dyn StorageFile, Range<u64>) -> io::Result<Bytes>,
    ) -> Result<()> {
        let copy = storage.create(destination, 0).map_err(|e| Error::io("create", destination, e))?;
        self.files.with_log_path(|path| restrict_access(&**storage, destination, path))?;
        let mut position = range.start;
        while position < range.end {
            let chunk = position..range.end.min(position + CHUNK_BYTES);
            let bytes = read(self.file(), chunk).map_err(|e| self.read_error(e))?;
            if bytes.is_empty() {
                let error = io::Error::new(io::ErrorKind::UnexpectedEof, "file was truncated during the copy");
                return Err(self.files.io_error("copy", FileKind::Log, error));
            }
            copy.write(position - range.start, &[IoSlice::new(&bytes)])
                .map_err(|e| Error::io("write", destination, e))?;
            position += bytes.len() as u64;
        }
        copy.sync().map_err(|e| Error::io(Error::SYNC, destination, e))
    }

    /// Reads the data from byte `from` onwards and writes it back unchanged, so that the next sync covers it. After a
    /// failed fsync, the operating system may otherwise treat the data as already written. Skips unreadable blocks.
    pub(super) fn rewrite(&self, from: u64) -> Result<()> {
        let log = self.file();
        let path = self.path();
        let mut rewriter = Rewriter::new(&**self.files.storage(), &path, log);
        let end = self.size();
        let mut position = from;
        while position < end {
            let chunk_end = end.min(position + CHUNK_BYTES);
            for (start, bytes) in readable_parts(log, position..chunk_end).map_err(|e| self.read_error(e))? {
                rewriter.write(start, &bytes).map_err(|e| self.files.io_error("rewrite", FileKind::Log, e))?;
            }
            position = chunk_end;
        }
        Ok(())
    }

    /// Returns [`Error::LegacyFormat`] if there is a valid v0 or v1 message at `position`, and [`Error::Corrupt`]
    /// otherwise.
    pub(super) fn corrupt_or_legacy_error(
        &self,
        cursor: &mut BatchCursor<'_>,
        position: u64,
        offsets: Range<Offset>,
        reason: Corruption,
    ) -> Error {
        match cursor.legacy_magic(position) {
            Ok(Some(magic)) => Error::LegacyFormat { path: self.path(), position, magic },
            _ => self.corrupt_error(position, offsets, reason),
        }
    }

    pub(super) fn corrupt_error(&self, position: u64, offsets: Range<Offset>, reason: Corruption) -> Error {
        Error::Corrupt { path: self.path(), position, offsets, reason }
    }

    pub(super) fn read_error(&self, error: io::Error) -> Error {
        self.files.io_error("read", FileKind::Log, error)
    }
}
