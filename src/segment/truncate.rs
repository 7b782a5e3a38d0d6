//! Truncates a segment, and rewrites its bytes in place.
//!
//! Truncation happens at a batch boundary and also applies to the indexes. It creates a new [`SegmentReader`]. The
//! previous reader keeps its old size, and still validates everything that it reads.

use std::io::IoSlice;
use std::sync::Arc;

use super::ReadBounds;
use super::files::FileKind;
use super::offset_index::OffsetIndex;
use super::reader::{LoadedIndexes, SegmentReader};
use super::scan::find_next_valid_batch;
use super::time_index::TimeIndex;
use super::validator::BatchValidator;
use super::writer::{Segment, WRITE_CHUNK_BYTES};
use crate::error::{Error, Result};
use crate::types::Offset;

impl Segment {
    /// Removes the batch that contains `offset` and all later batches, along with their index entries. If `offset` is
    /// in a corrupt range, truncates at the start of that range.
    ///
    /// If anything is removed, [`Segment::reader`] returns a new reader. The previous reader keeps its old size.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Segment::truncate_bytes`].
    pub fn truncate(&mut self, offset: Offset) -> Result<()> {
        match self.reader.position_of(offset, &ReadBounds::default()) {
            Ok(None) => Ok(()),
            Ok(Some(position)) | Err(Error::Corrupt { position, .. } | Error::LegacyFormat { position, .. }) => {
                self.truncate_bytes(position)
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
    pub fn truncate_bytes(&mut self, size: u64) -> Result<()> {
        let validator = BatchValidator::new(self.reader.base_offset);
        let (offset_index, time_index) = (self.reader.offset_index(&validator)?, self.reader.time_index(&validator)?);
        let txn_index = self.reader.txn_index()?;
        let end_offset = self.reader.end_offset_at(size, &offset_index, &validator)?;
        self.truncate_file(size).map_err(|e| self.reader.files.io_error("truncate", FileKind::Log, e))?;
        let offset_index =
            OffsetIndex(offset_index.0.truncated(|entry| entry.position < size && entry.offset < end_offset));
        let time_index = TimeIndex(time_index.0.truncated(|entry| entry.offset < end_offset));
        let indexes = LoadedIndexes {
            offset_index: Some(Arc::new(offset_index)),
            time_index: Some(Arc::new(time_index)),
            rebuilt: false,
        };
        let reader =
            SegmentReader::new(Arc::clone(&self.reader.files), self.reader.base_offset, self.config, size, indexes);
        reader.files.mark_txn_index_dirty();
        let retained = txn_index.truncated(end_offset);
        let entries_removed = retained.len() < txn_index.len();
        reader.set_txn_index(Some(Arc::new(retained)));
        self.reader = Arc::new(reader);
        self.file_len = size;
        self.append_state = None;
        self.was_truncated = true;
        if entries_removed { self.trim_txn_index_file() } else { Ok(()) }
    }

    /// Rewrites the log in place from byte position `from` to its end, without syncing.
    ///
    /// After a failed sync or a crash, this is the only way to ensure that the next sync covers these bytes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read or written.
    pub fn rewrite(&mut self, from: u64) -> Result<()> {
        let log = self.reader.files.log();
        let end = self.size();
        let mut position = from;
        while position < end {
            let chunk_end = end.min(position + WRITE_CHUNK_BYTES);
            let bytes =
                log.read(position..chunk_end).map_err(|e| self.reader.files.io_error("read", FileKind::Log, e))?;
            log.write(position, &[IoSlice::new(&bytes)])
                .map_err(|e| self.reader.files.io_error("rewrite", FileKind::Log, e))?;
            if bytes.is_empty() {
                break;
            }
            position += bytes.len() as u64;
        }
        Ok(())
    }
}

impl SegmentReader {
    /// Returns the offset after the last batch that is within the first `size` bytes.
    pub(super) fn end_offset_at(
        &self,
        size: u64,
        offset_index: &OffsetIndex,
        validator: &BatchValidator<'_>,
    ) -> Result<Offset> {
        let start = offset_index.last_before_position(size).map_or(0, |entry| entry.position);
        let mut cursor = self.header_cursor(size);
        let (mut position, mut expected) = (start, validator.expected_anywhere());
        let mut end_offset = self.base_offset;
        while position < size {
            let header = cursor
                .read_header(position, validator, expected)
                .map_err(|e| self.files.io_error("read", FileKind::Log, e))?;
            if let Ok(header) = header {
                end_offset = header.next_offset();
                position += header.size();
                expected = validator.expected_after(&header);
            } else {
                let next =
                    find_next_valid_batch(self.files.log().as_ref(), size, position, validator, expected, |_| None);
                position = next.map_err(|e| self.files.io_error("read", FileKind::Log, e))?.unwrap_or(size);
            }
        }
        Ok(end_offset)
    }
}
