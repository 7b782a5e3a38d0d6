//! Segment helpers for the partition: finding end offsets, visiting batches, copying files, and reopening a sealed
//! segment for writing.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::files::FileKind;
use super::reader::{LoadedIndexes, SegmentReader};
use super::scan::{BatchCursor, find_next_valid_batch};
use super::validator::BatchValidator;
use super::writer::Segment;
use super::{ReadBounds, SegmentConfig};
use crate::error::{Error, Result};
use crate::record::header::{BatchHeader, verify_checksum};
use crate::storage::Storage;
use crate::types::Offset;

const COPY_CHUNK_BYTES: u64 = 1 << 20;

impl Segment {
    /// Creates a writer for a segment that already has readers, using the file length as its size. It shares their file
    /// handles, so the data that they hold stays valid if the segment is truncated.
    pub(crate) fn reopen_for_append(reader: &Arc<SegmentReader>) -> Result<Self> {
        let len = reader.files.log().len().map_err(|e| reader.files.io_error("read", FileKind::Log, e))?;
        let config = SegmentConfig { max_decompressed_bytes: reader.max_decompressed_bytes(), ..reader.config };
        let new_reader =
            SegmentReader::new(Arc::clone(&reader.files), reader.base_offset, config, len, LoadedIndexes::default());
        Ok(Self::from_reader(Arc::new(new_reader), len))
    }

    /// Returns the end offset of a cleanly closed segment, or `None` if the headers after the last index entry do not
    /// lead exactly to the end of the file.
    pub(crate) fn clean_end_offset(&self) -> Result<Option<Offset>> {
        let validator = BatchValidator::new(self.base_offset());
        let start = self.reader().offset_index(&validator)?.last().map_or(0, |entry| entry.position);
        let mut cursor = self.reader().header_cursor(self.size());
        let (mut position, mut expected) = (start, validator.expected_anywhere());
        while position < self.size() {
            let header = cursor
                .read_header(position, &validator, expected)
                .map_err(|e| self.reader().files.io_error("read", FileKind::Log, e))?;
            let Ok(header) = header else { return Ok(None) };
            expected = validator.expected_after(&header);
            position += header.size();
        }
        Ok(Some(if start == 0 && position == 0 { self.base_offset() } else { expected.offset })
            .filter(|_| position == self.size()))
    }
}

impl SegmentReader {
    /// Returns the end offset that truncating to `offset` would leave: the offset after the last batch entirely below
    /// it, or the base offset. Skips corrupt data, as truncation does.
    pub(crate) fn end_offset_before(&self, offset: Offset) -> Result<Offset> {
        let position = match self.position_of(offset, &ReadBounds::default()) {
            Ok(Some(position)) | Err(Error::Corrupt { position, .. } | Error::LegacyFormat { position, .. }) => {
                position
            }
            Ok(None) => self.size(),
            Err(error) => return Err(error),
        };
        let validator = BatchValidator::new(self.base_offset);
        self.end_offset_at(position, &*self.offset_index(&validator)?, &validator)
    }

    /// Returns the byte position of the last indexed batch whose last offset is at or before `offset`, or 0.
    pub(crate) fn indexed_position(&self, offset: Offset) -> Result<u64> {
        if offset <= self.base_offset {
            return Ok(0);
        }
        Ok(self.offset_index(&BatchValidator::new(self.base_offset))?.lookup(offset).position)
    }

    /// Returns the batch header at byte `position`, or `None` if there is no valid header.
    pub(crate) fn header_at(&self, position: u64) -> Result<Option<BatchHeader>> {
        let validator = BatchValidator::new(self.base_offset);
        let header = self.header_cursor(self.size()).read_header(position, &validator, validator.expected_anywhere());
        Ok(header.map_err(|e| self.files.io_error("read", FileKind::Log, e))?.ok())
    }

    /// Calls `visit` for each batch with a valid header that overlaps `from..to`. Checksums are not verified.
    pub(crate) fn for_each_batch(
        &self,
        from: Offset,
        to: Offset,
        visit: &mut dyn FnMut(&BatchHeader, &[u8]),
    ) -> Result<()> {
        if self.base_offset >= to {
            return Ok(());
        }
        let validator = BatchValidator::new(self.base_offset);
        let log = self.files.log().as_ref();
        let read_error = |e| self.files.io_error("read", FileKind::Log, e);
        let end = self.size();
        let mut cursor = BatchCursor::new(log, end, COPY_CHUNK_BYTES);
        let (mut position, mut expected) = (self.indexed_position(from)?, validator.expected_anywhere());
        while position < end {
            let Ok(header) = cursor.read_header(position, &validator, expected).map_err(read_error)? else {
                position = find_next_valid_batch(log, end, position, &validator, expected, |_| None)
                    .map_err(read_error)?
                    .unwrap_or(end);
                continue;
            };
            if header.base_offset() >= to {
                break;
            }
            if header.last_offset() >= from {
                visit(&header, cursor.read_bytes(position, header.size()).map_err(read_error)?);
            }
            expected = validator.expected_after(&header);
            position += header.size();
        }
        Ok(())
    }

    /// Returns the offset after the last batch that is entirely below `offset` and has a valid checksum, or the base
    /// offset if there is none.
    pub(crate) fn valid_end_offset(&self, offset: Offset) -> Result<Offset> {
        let mut end = self.base_offset;
        self.for_each_batch(self.base_offset, offset, &mut |header, bytes| {
            if header.next_offset() <= offset && verify_checksum(bytes, header).is_ok() {
                end = end.max(header.next_offset());
            }
        })?;
        Ok(end)
    }

    /// Copies a byte range of the `.log` to a new file and syncs it.
    pub(crate) fn copy_range(&self, range: Range<u64>, destination: &Path, storage: &Arc<dyn Storage>) -> Result<()> {
        let copy = storage.create(destination, 0).map_err(|e| Error::io("create", destination, e))?;
        let mut position = range.start;
        while position < range.end {
            let chunk = position..range.end.min(position + COPY_CHUNK_BYTES);
            let bytes = self.files.log().read(chunk).map_err(|e| self.files.io_error("read", FileKind::Log, e))?;
            if bytes.is_empty() {
                let error = io::Error::new(io::ErrorKind::UnexpectedEof, "file was truncated during the copy");
                return Err(self.files.io_error("copy", FileKind::Log, error));
            }
            copy.write(position - range.start, &[IoSlice::new(&bytes)])
                .map_err(|e| Error::io("write", destination, e))?;
            position += bytes.len() as u64;
        }
        copy.sync().map_err(|e| Error::io("sync", destination, e))
    }

    /// Copies the transaction index entries whose marker is before `end` to a new file and syncs it. Creates no file if
    /// there are none.
    pub(crate) fn copy_txn_index(&self, end: Offset, destination: &Path, storage: &Arc<dyn Storage>) -> Result<()> {
        let index = self.txn_index()?.truncated(end);
        if index.is_empty() {
            return Ok(());
        }
        let copy = storage.create(destination, 0).map_err(|e| Error::io("create", destination, e))?;
        copy.write(0, &[IoSlice::new(&index.to_bytes())]).map_err(|e| Error::io("write", destination, e))?;
        copy.sync().map_err(|e| Error::io("sync", destination, e))
    }
}
