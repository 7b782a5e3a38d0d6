//! Segment operations for compaction: scanning the old segments and installing their replacement.
//!
//! As in Kafka's `LogCleaner`, the replacement is written with the suffix `.cleaned`. [`Segment::rename_to_swap`] marks
//! it as complete. [`Segment::install_log`] and [`Segment::install_indexes`] then give the files their final names.
//! Dropping a `.cleaned` segment deletes its files.

use std::path::Path;
use std::sync::Arc;

use super::SegmentConfig;
use super::files::{FileKind, SegmentFiles};
use super::read::ReadBounds;
use super::reader::SegmentReader;
use super::scan::{BatchCursor, VERIFY_CHUNK_BYTES};
use super::validator::{BatchValidator, ExpectedOffset};
use super::writer::Segment;
use crate::error::{Corruption, Error, Result};
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::storage::Storage;
use crate::types::{Offset, Timestamp};

/// A read stops adding batches once it holds this many decompressed bytes.
const MAX_DECOMPRESSED_BYTES_PER_READ: usize = 16 << 20;

impl Segment {
    /// Creates a `.cleaned` segment to hold the output of compaction.
    pub(crate) fn create_cleaned(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
    ) -> Result<Self> {
        let (capacity, index_bytes) = (config.segment_bytes.into(), config.segment_index_bytes.into());
        let files = SegmentFiles::create_cleaned(storage, directory, base_offset, capacity, index_bytes)?;
        Ok(Self::from_files(files, base_offset, 0, config).init_empty(Timestamp::default()))
    }

    /// Renames the files to `.swap`. The segment must be sealed and synced.
    pub(crate) fn rename_to_swap(&self) -> Result<()> {
        self.reader().files.rename_to_swap()
    }

    /// Abandons the swap by renaming the `.log` back to `.cleaned`.
    pub(crate) fn revert_to_cleaned(&self) -> Result<()> {
        self.reader().files.revert_to_cleaned()
    }

    /// Gives the `.log` its final name. The caller must sync the directory before installing the indexes.
    pub(crate) fn install_log(&self) -> Result<()> {
        self.reader().files.install_log()
    }

    /// Gives the index files their final names.
    pub(crate) fn install_indexes(&self) -> Result<()> {
        self.reader().files.install_indexes()
    }

    /// Sets the modification time of the `.log` to that of `other`.
    pub(crate) fn copy_modified_time(&self, other: &SegmentReader) -> Result<()> {
        let (time, path) = (other.modified()?, self.reader().path());
        let storage = self.reader().files.storage();
        storage.set_modified(&path, time).map_err(|e| Error::io("set the modification time of", path, e))
    }
}

impl SegmentReader {
    /// Reads up to `max_bytes` of validated batches from byte `position`. The first batch must start at or after
    /// `min_offset`. Returns at least one batch unless `position` is the end of the segment.
    ///
    /// Any corruption is an error. This includes an unexpected leader epoch, which the checksum does not cover.
    pub(crate) fn read_batches_at(
        &self,
        position: u64,
        max_bytes: u64,
        min_offset: Offset,
        bounds: ReadBounds<'_>,
    ) -> Result<Batches> {
        let validator = BatchValidator::with_bounds(self.base_offset, &bounds);
        let bytes = self.read_bytes_at(position, max_bytes)?;
        let mut batches = Batches::new(bytes.clone());
        let mut expected = ExpectedOffset { offset: min_offset, exact: false };
        loop {
            let start = batches.size_bytes();
            let rest = bytes.get(start..).unwrap_or_default();
            let limit_reached = !batches.is_empty() && batches.decompressed_bytes() >= MAX_DECOMPRESSED_BYTES_PER_READ;
            if rest.is_empty() || limit_reached {
                return Ok(batches);
            }
            let batch_position = position + start as u64;
            let header = match BatchHeader::parse(rest) {
                Ok(header) if header.size() > rest.len() as u64 && batch_position + header.size() <= self.size() => {
                    if batches.is_empty() {
                        return self.read_batches_at(batch_position, header.size(), expected.offset, bounds);
                    }
                    return Ok(batches);
                }
                // The chunk ends in the middle of a header.
                Err(Corruption::Truncated { .. })
                    if batch_position + (rest.len() as u64) < self.size() && !batches.is_empty() =>
                {
                    return Ok(batches);
                }
                parsed => parsed.and_then(|header| validator.validate(&header, rest, expected).map(|()| header)),
            };
            let header = header.map_err(|reason| self.corruption_error_at(batch_position, expected.offset, reason))?;
            let result = batches.push(start, header, self.config.max_decompressed_bytes);
            result.map_err(|error| {
                error.into_error(|reason| self.corruption_error_at(batch_position, expected.offset, reason))
            })?;
            expected = validator.expected_after(&header);
        }
    }

    /// Skips batches from byte `start` while `should_skip` accepts their headers, until `max_bytes` have been skipped.
    /// The first batch must start at or after `min_offset`. Never skips the last batch or one with an invalid header.
    ///
    /// Returns the byte position reached and the lowest base offset allowed there.
    pub(crate) fn skip_batches_while(
        &self,
        start: u64,
        max_bytes: u64,
        min_offset: Offset,
        bounds: ReadBounds<'_>,
        should_skip: &mut dyn FnMut(&BatchHeader, &[u8]) -> bool,
    ) -> Result<(u64, Offset)> {
        let validator = BatchValidator::with_bounds(self.base_offset, &bounds);
        let mut cursor = self.header_cursor(self.size());
        let (mut position, mut expected) = (start, ExpectedOffset { offset: min_offset, exact: false });
        while position < self.size().min(start.saturating_add(max_bytes)) {
            let read_error = |e| self.files.io_error("read", FileKind::Log, e);
            let Ok(header) = cursor.read_header(position, &validator, expected).map_err(read_error)? else { break };
            let bytes = cursor.read_bytes(position, HEADER_BYTES as u64).map_err(read_error)?;
            if position + header.size() >= self.size() || !should_skip(&header, bytes) {
                break;
            }
            expected = validator.expected_after(&header);
            position += header.size();
        }
        Ok((position, expected.offset))
    }

    fn read_bytes_at(&self, position: u64, max_bytes: u64) -> Result<bytes::Bytes> {
        let end = self.size().min(position.saturating_add(max_bytes.max(HEADER_BYTES as u64)));
        self.files.log().read(position..end.max(position)).map_err(|e| self.files.io_error("read", FileKind::Log, e))
    }

    fn corruption_error_at(&self, position: u64, from: Offset, reason: Corruption) -> Error {
        let mut cursor = BatchCursor::new(self.files.log().as_ref(), self.size(), VERIFY_CHUNK_BYTES);
        self.corrupt_or_legacy_error(&mut cursor, position, from..from.plus(1), reason)
    }

    /// Sums the record counts of the data batches whose last offset is at or after `from`. Stops at the first invalid
    /// header.
    pub(crate) fn count_records(&self, from: Offset) -> Result<u64> {
        let validator = BatchValidator::new(self.base_offset);
        let mut cursor = self.header_cursor(self.size());
        let (mut position, mut expected, mut count) =
            (self.indexed_position(from)?, validator.expected_anywhere(), 0_u64);
        while position < self.size() {
            let header = cursor
                .read_header(position, &validator, expected)
                .map_err(|e| self.files.io_error("read", FileKind::Log, e))?;
            let Ok(header) = header else { break };
            if header.last_offset() >= from && !header.is_control() {
                count += u64::from(header.record_count());
            }
            expected = validator.expected_after(&header);
            position += header.size();
        }
        Ok(count)
    }

    /// Returns the sizes in bytes of the offset index and the time index.
    pub(crate) fn index_sizes(&self) -> Result<[u64; 2]> {
        const OFFSET_ENTRY_BYTES: u64 = 8;
        const TIME_ENTRY_BYTES: u64 = 12;
        let validator = BatchValidator::new(self.base_offset);
        let (offset_entries, time_entries) =
            (self.offset_index(&validator)?.len() as u64, self.time_index(&validator)?.len() as u64);
        Ok([offset_entries * OFFSET_ENTRY_BYTES, time_entries * TIME_ENTRY_BYTES])
    }
}
