//! Reads validated batches by offset.
//!
//! The fast path of [`SegmentReader::read`] looks up a start position in the offset index and reads one chunk. It skips
//! to the requested offset, then validates the offsets, CRC and record framing of each batch. The result ends before
//! the first invalid batch.
//!
//! If that leaves the result empty, the slow path (`locate`) scans from the last valid index entry, verifying every CRC
//! and skipping corruption. This determines which offsets are unreadable and where reading can resume. It returns
//! [`Error::Corrupt`] only if the requested offset is in that range.

use std::io;

use bytes::Bytes;

use super::files::FileKind;
use super::offset_index::OffsetIndex;
use super::read_batches::{ReadOutput, ReadRequest, read_batches};
use super::reader::SegmentReader;
use super::scan::{BatchCursor, VERIFY_CHUNK_BYTES, find_next_valid_batch};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::{Corruption, Error, Result};
use crate::record::BatchError;
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::types::{LeaderEpoch, Offset};

/// The upper limit of a segment read, and the partition state used to validate its batches.
///
/// ```
/// use taffrail::segment::ReadBounds;
/// use taffrail::Offset;
/// let bounds = ReadBounds { up_to: Offset(100), ..ReadBounds::default() };
/// assert_eq!(bounds.next_base_offset, None);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct ReadBounds<'a> {
    /// Exclusive upper limit. Only batches that are entirely below this offset are returned.
    pub up_to: Offset,
    /// The log end offset, or [`Offset::MAX`] if unknown. If the first batch of a read extends past both this and
    /// `up_to`, it is treated as corrupt.
    pub log_end_offset: Offset,
    /// The base offset of the next segment, or `None` for the last segment.
    pub next_base_offset: Option<Offset>,
    /// The leader epochs and their start offsets in ascending order, if known. Each batch's epoch is checked against
    /// them.
    pub leader_epochs: Option<&'a [(LeaderEpoch, Offset)]>,
    /// Whether each batch must start at the offset after the previous batch. This holds for a log that was never
    /// compacted.
    pub contiguous: bool,
}

impl Default for ReadBounds<'_> {
    /// Returns bounds with no read limit and no partition state.
    fn default() -> Self {
        Self {
            up_to: Offset::MAX,
            log_end_offset: Offset::MAX,
            next_base_offset: None,
            leader_epochs: None,
            contiguous: false,
        }
    }
}

impl ReadBounds<'_> {
    /// Returns `true` if a segment that should be contiguous ended before the next segment's base offset.
    fn is_tail_missing(&self, fetched: &SegmentBatches) -> bool {
        self.contiguous
            && fetched.end_of_segment
            && self.next_base_offset.is_some_and(|next| fetched.next_offset < next)
    }

    /// Advances a read that reached the end of the segment to the next segment's base offset. It never advances past
    /// `up_to`, because offsets beyond that limit may still be written.
    ///
    /// If the segment's tail is missing, clears `end_of_segment` instead, so that the next read reports the corruption.
    fn adjust_for_segment_end(&self, mut fetched: SegmentBatches) -> SegmentBatches {
        if self.is_tail_missing(&fetched) {
            fetched.end_of_segment = false;
        } else if let Some(next) = self.next_base_offset.filter(|_| fetched.end_of_segment) {
            fetched.next_offset = fetched.next_offset.max(next.min(self.up_to));
        }
        fetched
    }
}

/// The result of [`SegmentReader::read`].
#[derive(Clone, Debug, Default)]
pub struct SegmentBatches {
    /// The validated batches, starting with the first whose last offset is at or after the requested offset.
    pub batches: Batches,
    /// The offset at which to continue reading.
    pub next_offset: Offset,
    /// Whether the read reached the end of the segment.
    pub end_of_segment: bool,
}

/// The byte position and header of a valid batch.
#[derive(Debug)]
struct BatchLocation {
    position: u64,
    header: BatchHeader,
}

impl SegmentReader {
    /// Reads validated batches, starting with the first whose last offset is at or after `from`.
    ///
    /// Returns up to `max_bytes` of whole batches below `bounds.up_to`. The first batch is returned even if it exceeds
    /// `max_bytes`. An unreadable batch after the first ends the result without an error.
    ///
    /// # Errors
    ///
    /// - [`Error::Corrupt`] if `from` is in a corrupt range. Continue from the end of that range to skip it.
    /// - [`Error::LegacyFormat`] if the data at `from` is a valid message in Kafka's v0 or v1 format.
    /// - [`Error::CodecDisabled`] or [`Error::DecompressedSizeExceeded`] if the first batch cannot be decompressed.
    /// - [`Error::Io`] if the `.log` file cannot be read.
    pub fn read(&self, from: Offset, max_bytes: usize, bounds: &ReadBounds<'_>) -> Result<SegmentBatches> {
        let from = from.max(self.base_offset);
        if from >= bounds.up_to {
            return Ok(SegmentBatches { next_offset: from, ..SegmentBatches::default() });
        }
        let validator = BatchValidator::with_bounds(self.base_offset, bounds);
        let entry = self.offset_index(&validator)?.lookup(from);
        let (expected, indexed_offset) = match entry.position {
            0 => (validator.expected_at_start(), None),
            _ => (validator.expected_anywhere(), Some(entry.offset)),
        };
        let request = ReadRequest {
            validator,
            from,
            max_bytes,
            up_to: bounds.up_to,
            log_end_offset: bounds.log_end_offset,
            segment_size: self.size(),
        };
        let ReadOutput { fetched, rejected } = read_batches(self, &request, entry.position, expected, indexed_offset)?;
        match rejected {
            _ if !fetched.batches.is_empty() => Ok(bounds.adjust_for_segment_end(fetched)),
            None if !bounds.is_tail_missing(&fetched) => Ok(bounds.adjust_for_segment_end(fetched)),
            _ => self.read_slow(&request, bounds),
        }
    }

    #[cold]
    fn read_slow(&self, request: &ReadRequest<'_>, bounds: &ReadBounds<'_>) -> Result<SegmentBatches> {
        let Some(location) = self.locate(request.from, bounds)? else {
            let next_offset = bounds.next_base_offset.unwrap_or(request.from).min(bounds.up_to).max(request.from);
            return Ok(SegmentBatches { next_offset, end_of_segment: true, ..SegmentBatches::default() });
        };
        let expected = ExpectedOffset { offset: location.header.base_offset(), exact: true };
        let ReadOutput { fetched, rejected } = read_batches(self, request, location.position, expected, None)?;
        match rejected {
            Some((position, error)) if fetched.batches.is_empty() => Err(error.into_error(|reason| {
                let resume_offset = location.header.next_offset().max(request.from.plus(1));
                self.corrupt_error(position, request.from..resume_offset, reason)
            })),
            _ => Ok(bounds.adjust_for_segment_end(fetched)),
        }
    }

    /// Returns the byte position of the first batch whose last offset is at or after `offset`, if any.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`], [`Error::LegacyFormat`] or [`Error::Io`] under the same conditions as
    /// [`SegmentReader::read`].
    pub fn position_of(&self, offset: Offset, bounds: &ReadBounds<'_>) -> Result<Option<u64>> {
        Ok(self.locate(offset.max(self.base_offset), bounds)?.map(|location| location.position))
    }

    /// Returns the header of the first batch whose last offset is at or after `offset`.
    pub(crate) fn header_for_offset(&self, offset: Offset, bounds: &ReadBounds<'_>) -> Result<Option<BatchHeader>> {
        Ok(self.locate(offset.max(self.base_offset), bounds)?.map(|location| location.header))
    }

    /// Finds the first valid batch whose last offset is at or after `from`. Fails if `from` is in a corrupt range.
    fn locate(&self, from: Offset, bounds: &ReadBounds<'_>) -> Result<Option<BatchLocation>> {
        let validator = BatchValidator::with_bounds(self.base_offset, bounds);
        let read_error = |e: io::Error| self.files.io_error("read", FileKind::Log, e);
        let end = self.size();
        let (offset_index, mut position, mut expected) = self.find_scan_start(from, &validator, end)?;
        let mut cursor = BatchCursor::new(self.files.log().as_ref(), end, VERIFY_CHUNK_BYTES);
        let mut corruption: Option<(u64, Corruption)> = None;
        while position < end {
            match self
                .validate_batch(&mut cursor, position, &validator, expected, from, bounds.log_end_offset)
                .map_err(read_error)?
            {
                Ok(header) if header.last_offset() < from => {
                    corruption = None;
                    expected = validator.expected_after(&header);
                    position += header.size();
                }
                Ok(header) => {
                    return match corruption {
                        Some((start, reason)) if header.base_offset() > from => {
                            Err(self.corrupt_or_legacy_error(&mut cursor, start, from..header.base_offset(), reason))
                        }
                        _ => Ok(Some(BatchLocation { position, header })),
                    };
                }
                Err(reason) => {
                    let next_indexed = |after| offset_index.first_after_position(after).map(|entry| entry.position);
                    let next = find_next_valid_batch(
                        self.files.log().as_ref(),
                        end,
                        position,
                        &validator,
                        expected,
                        next_indexed,
                    )
                    .map_err(read_error)?;
                    corruption.get_or_insert((position, reason));
                    expected.exact = false;
                    position = next.unwrap_or(end);
                }
            }
        }
        let resume_offset = bounds.next_base_offset.unwrap_or(bounds.up_to).max(from.plus(1));
        match (corruption, bounds.next_base_offset) {
            (Some((start, reason)), _) => {
                Err(self.corrupt_or_legacy_error(&mut cursor, start, from..resume_offset, reason))
            }
            (None, Some(next)) if bounds.contiguous && expected.offset.max(from) < next => {
                let missing = Corruption::Truncated { needed: end + HEADER_BYTES as u64, available: end };
                Err(self.corrupt_error(end, from..resume_offset, missing))
            }
            _ => Ok(None),
        }
    }

    /// Finds where to start scanning for `from`: at the nearest index entry that matches a valid batch, or at the start
    /// of the segment. The first mismatch triggers an index rebuild.
    fn find_scan_start(
        &self,
        from: Offset,
        validator: &BatchValidator<'_>,
        end: u64,
    ) -> Result<(std::sync::Arc<OffsetIndex>, u64, ExpectedOffset)> {
        let mut offset_index = self.offset_index(validator)?;
        let mut cursor = self.header_cursor(end);
        let mut target = from;
        loop {
            let entry = offset_index.lookup(target);
            if entry.position == 0 {
                return Ok((offset_index, 0, validator.expected_at_start()));
            }
            let result = cursor.verify_batch(entry.position, validator, validator.expected_anywhere());
            match result.map_err(|e| self.files.io_error("read", FileKind::Log, e))? {
                Ok(header) if header.last_offset() <= entry.offset => {
                    let expected = ExpectedOffset { offset: header.base_offset(), exact: true };
                    if self.reaches_offset(&mut cursor, entry.position, entry.offset, validator)? {
                        return Ok((offset_index, entry.position, expected));
                    }
                }
                _ => {}
            }
            if self.try_rebuild_indexes(validator)? {
                offset_index = self.offset_index(validator)?;
                target = from;
            } else if let Some(previous_offset) = entry.offset.0.checked_sub(1) {
                target = Offset(previous_offset);
            } else {
                return Ok((offset_index, 0, validator.expected_at_start()));
            }
        }
    }

    /// Returns `true` if valid headers lead from byte `start` to a batch whose last offset is `offset`.
    fn reaches_offset(
        &self,
        cursor: &mut BatchCursor<'_>,
        start: u64,
        offset: Offset,
        validator: &BatchValidator<'_>,
    ) -> Result<bool> {
        let (mut position, mut expected) = (start, validator.expected_anywhere());
        loop {
            let header = cursor
                .read_header(position, validator, expected)
                .map_err(|e| self.files.io_error("read", FileKind::Log, e))?;
            match header {
                Ok(header) if header.last_offset() < offset => {
                    position += header.size();
                    expected = validator.expected_after(&header);
                }
                Ok(header) => return Ok(header.last_offset() == offset),
                Err(_) => return Ok(false),
            }
        }
    }

    /// Validates the batch at `position`. Its records are validated too if a read at `from` would return it.
    fn validate_batch(
        &self,
        cursor: &mut BatchCursor<'_>,
        position: u64,
        validator: &BatchValidator<'_>,
        expected: ExpectedOffset,
        from: Offset,
        log_end_offset: Offset,
    ) -> io::Result<std::result::Result<BatchHeader, Corruption>> {
        let header = match cursor.verify_with_lookahead(position, validator, expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if header.last_offset() >= from {
            if header.next_offset() > log_end_offset {
                let found = header.base_offset().to_i64();
                return Ok(Err(Corruption::UnexpectedBaseOffset { found, expected: expected.offset }));
            }
            let bytes = Bytes::copy_from_slice(cursor.read_bytes(position, header.size())?);
            let result = Batches::new(bytes).push(0, header, self.max_decompressed_bytes());
            if let Err(BatchError::Corrupt(reason)) = result {
                return Ok(Err(reason));
            }
        }
        Ok(Ok(header))
    }

    /// Returns [`Error::LegacyFormat`] if there is a valid legacy message at `position`, and [`Error::Corrupt`]
    /// otherwise.
    pub(super) fn corrupt_or_legacy_error(
        &self,
        cursor: &mut BatchCursor<'_>,
        position: u64,
        offsets: std::ops::Range<Offset>,
        reason: Corruption,
    ) -> Error {
        match cursor.legacy_magic(position) {
            Ok(Some(magic)) => Error::LegacyFormat { path: self.path(), position, magic },
            _ => self.corrupt_error(position, offsets, reason),
        }
    }

    fn corrupt_error(&self, position: u64, offsets: std::ops::Range<Offset>, reason: Corruption) -> Error {
        Error::Corrupt { path: self.path(), position, offsets, reason }
    }
}
