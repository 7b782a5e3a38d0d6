//! Reads validated batches by offset.
//!
//! The fast path of [`OffsetSearch::read`] looks up a start position in the offset index and reads one chunk. It skips
//! to the requested offset, then validates the offsets, CRC and record framing of each batch. The result ends before
//! the first invalid batch.
//!
//! If the fast path returns no batches because of corruption, the slow path (`locate`) scans from the last valid index
//! entry, verifying every CRC and skipping corruption. The scan determines which offsets are unreadable and where
//! reading can resume. The slow path returns [`Error::Corrupt`](crate::Error::Corrupt) only if the requested offset is
//! one of the unreadable offsets. Once a segment is known to be corrupt, all of its reads take the slow path.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::bounds::{Decoding, ReadBounds, SegmentBatches};
use super::file_scan::FileScan;
use super::index::cache::IndexCache;
use super::index::offset_index::OffsetIndex;
use super::log_file::LogFile;
use super::read_batches::{ReadOutput, ReadRequest, RejectedBatch, read_batches};
use super::scan::VERIFY_CHUNK_BYTES;
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::{Corruption, Result};
use crate::record::BatchError;
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::types::Offset;

/// Finds batches by offset, using the offset index.
pub(super) struct OffsetSearch<'a> {
    pub(super) log: &'a LogFile,
    pub(super) indexes: &'a IndexCache,
}

/// The byte position and header of a valid batch.
#[derive(Debug)]
pub(crate) struct BatchLocation {
    pub(crate) position: u64,
    pub(crate) header: BatchHeader,
}

/// The point from which `locate` scans.
struct ScanStart {
    /// The current offset index, which may have been rebuilt while looking for the start.
    offset_index: Arc<OffsetIndex>,
    position: u64,
    /// The base offset expected at `position`.
    expected: ExpectedOffset,
}

impl OffsetSearch<'_> {
    /// Reads validated batches, starting with the first whose last offset is at or after `from`.
    pub(super) fn read(
        &self,
        from: Offset,
        max_bytes: usize,
        bounds: &ReadBounds<'_>,
        decoding: Decoding,
    ) -> Result<SegmentBatches> {
        let from = from.max(self.log.base_offset);
        if from >= bounds.up_to {
            return Ok(SegmentBatches { next_offset: from, ..SegmentBatches::default() });
        }
        let validator = BatchValidator::with_bounds(self.log.base_offset, bounds);
        let entry = self.indexes.lookup(self.log, &validator, from)?;
        // Position 0 is the start of the segment. It is not a real index entry, so there is no offset to confirm.
        let (expected, indexed_offset) = match entry.position {
            0 => (validator.expected_at_start(), None),
            _ => (validator.expected_anywhere(), Some(entry.offset)),
        };
        let request = ReadRequest {
            validator,
            from,
            max_bytes,
            decoding,
            up_to: bounds.up_to,
            log_end_offset: bounds.log_end_offset,
            segment_size: self.log.size(),
        };
        // The fast path would take an entry beyond the last batch for the end of the segment.
        let is_entry_outside = indexed_offset.is_some() && entry.position >= request.segment_size;
        if is_entry_outside || self.log.is_corrupt() {
            return self.read_slow(&request, bounds);
        }
        let ReadOutput { fetched, rejected } =
            read_batches(self.log, &request, entry.position, expected, indexed_offset)?;
        // The read either stopped at an invalid batch, or found that the last batches of the segment are missing.
        let met_corruption = || rejected.is_some() || bounds.is_tail_missing(&fetched);
        if fetched.batches.is_empty() && met_corruption() {
            return self.read_slow(&request, bounds);
        }
        Ok(bounds.adjust_for_segment_end(fetched))
    }

    /// Repeats a read that the fast path could not serve, starting at the batch that `locate` finds.
    #[cold]
    fn read_slow(&self, request: &ReadRequest<'_>, bounds: &ReadBounds<'_>) -> Result<SegmentBatches> {
        let Some(location) = self.locate(request.from, bounds, request.decoding)? else {
            // The segment has no batch from `from` onwards. Continue at the next segment, but not beyond `up_to`.
            let segment_end = bounds.next_base_offset.unwrap_or(request.from);
            let next_offset = segment_end.min(bounds.up_to).max(request.from);
            return Ok(SegmentBatches { next_offset, end_of_segment: true, ..SegmentBatches::default() });
        };
        let expected = ExpectedOffset::exactly(location.header.base_offset());
        let mut scan = self.log.scan(0..request.segment_size, &request.validator);
        scan.move_to(location.position, expected);
        // The scan makes more checks than `read_batches`, so end the read before the first batch that the scan rejects.
        let max_bytes = count_valid_bytes(&mut scan, request.max_bytes).map_err(|e| self.log.read_error(e))?;
        let request = ReadRequest { max_bytes, ..*request };
        let ReadOutput { fetched, rejected } = read_batches(self.log, &request, location.position, expected, None)?;
        if fetched.batches.is_empty()
            && let Some(RejectedBatch { position, error }) = rejected
        {
            let resume_offset = location.header.next_offset().max(request.from.plus(1));
            let unreadable = request.from..resume_offset;
            return Err(error.into_error(|reason| self.log.corrupt_error(position, unreadable, reason)));
        }
        Ok(bounds.adjust_for_segment_end(fetched))
    }

    /// Finds the first valid batch whose last offset is at or after `from`. Fails if `from` is in a corrupt range.
    ///
    /// Suppose that corrupt bytes lie between a batch that ends at offset 19 and one that starts at 30. For a `from` of
    /// 25, the error names the offsets `25..30`. For a `from` of 30, the scan passes the corrupt bytes, and succeeds.
    pub(super) fn locate(
        &self,
        from: Offset,
        bounds: &ReadBounds<'_>,
        decoding: Decoding,
    ) -> Result<Option<BatchLocation>> {
        let validator = BatchValidator::with_bounds(self.log.base_offset, bounds);
        let read_error = |e: io::Error| self.log.read_error(e);
        let end = self.log.size();
        let ScanStart { offset_index, position, expected } = self.find_scan_start(from, &validator, end)?;
        let mut scan = FileScan::with_validator(self.log.file(), end, &validator, VERIFY_CHUNK_BYTES);
        scan.set_index(&offset_index);
        scan.move_to(position, expected);
        // The position and reason of the first corruption since the last valid batch.
        let mut corruption: Option<(u64, Corruption)> = None;
        let corrupt_until = |(start, reason): (u64, Corruption), resume_offset: Offset| {
            self.log.corrupt_or_legacy_error(&mut self.log.header_cursor(end), start, from..resume_offset, reason)
        };
        while !scan.is_at_end() {
            let position = scan.position();
            let validated = self.validate_batch(&mut scan, from, bounds.log_end_offset, decoding);
            match validated.map_err(read_error)? {
                Ok(header) if header.last_offset() < from => {
                    corruption = None;
                    scan.advance(&header);
                }
                Ok(header) => {
                    if let Some(corruption) = corruption
                        && header.base_offset() > from
                    {
                        return Err(corrupt_until(corruption, header.base_offset()));
                    }
                    return Ok(Some(BatchLocation { position, header }));
                }
                Err(reason) => {
                    self.log.mark_corrupt();
                    scan.skip_corruption().map_err(read_error)?;
                    if corruption.is_none() {
                        corruption = Some((position, reason));
                    }
                }
            }
        }
        // The range of an error must include `from`, so that a caller who skips that range makes progress.
        let resume_offset = bounds.next_base_offset.unwrap_or(bounds.up_to).max(from.plus(1));
        if let Some(corruption) = corruption {
            return Err(corrupt_until(corruption, resume_offset));
        }
        if bounds.contiguous
            && let Some(next) = bounds.next_base_offset
            && scan.next_offset().max(from) < next
        {
            // The log has no offset gaps, yet this segment ends before the next one starts, so batches were lost.
            let missing = Corruption::Truncated { needed: end + HEADER_BYTES as u64, available: end };
            return Err(self.log.corrupt_error(end, from..resume_offset, missing));
        }
        Ok(None)
    }

    /// Finds where to start scanning for `from`: at the nearest index entry that matches a valid batch, or at the start
    /// of the segment. The first mismatch triggers an index rebuild.
    fn find_scan_start(&self, from: Offset, validator: &BatchValidator<'_>, end: u64) -> Result<ScanStart> {
        let mut offset_index = self.indexes.offset_index(self.log, validator)?;
        let mut cursor = self.log.header_cursor(end);
        let mut target = from;
        loop {
            let entry = offset_index.lookup(target);
            if entry.position == 0 {
                break;
            }
            let confirmed = cursor.confirm_entry(entry, validator, validator.expected_anywhere());
            let was_rebuilt = match confirmed.map_err(|e| self.log.read_error(e))? {
                Ok(header) => {
                    let expected = ExpectedOffset::exactly(header.base_offset());
                    return Ok(ScanStart { offset_index, position: entry.position, expected });
                }
                // Unreadable bytes are no evidence against the index.
                Err(Corruption::Unreadable) => false,
                Err(_) => self.indexes.try_rebuild(self.log, validator)?,
            };
            if was_rebuilt {
                offset_index = self.indexes.offset_index(self.log, validator)?;
                target = from;
            } else if let Some(previous_offset) = entry.offset.0.checked_sub(1) {
                // Try the entry before this one.
                target = Offset(previous_offset);
            } else {
                break;
            }
        }
        Ok(ScanStart { offset_index, position: 0, expected: validator.expected_at_start() })
    }

    /// Validates the next batch of `scan`. Its records are validated too if a read at `from` would decode them.
    ///
    /// The outer error is a failed read. The inner error means that the batch is corrupt.
    fn validate_batch(
        &self,
        scan: &mut FileScan<'_>,
        from: Offset,
        log_end_offset: Offset,
        decoding: Decoding,
    ) -> io::Result<std::result::Result<BatchHeader, Corruption>> {
        let header = match scan.verify()? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if header.last_offset() < from {
            return Ok(Ok(header));
        }
        // No batch extends past the end of the log, so its base offset, which the checksum does not cover, is wrong.
        if header.next_offset() > log_end_offset {
            let found = header.base_offset().to_i64();
            return Ok(Err(Corruption::UnexpectedBaseOffset { found, expected: scan.next_offset() }));
        }
        if decoding == Decoding::ChecksumOnly {
            return Ok(Ok(header));
        }
        let bytes = Bytes::copy_from_slice(scan.peek_bytes(header.size())?);
        match Batches::new(bytes).push_short_lived(0, header, self.log.max_decompressed_bytes()) {
            Err(BatchError::Corrupt(reason)) => Ok(Err(reason)),
            // A batch that cannot be decompressed is not corrupt. The read reports that error.
            _ => Ok(Ok(header)),
        }
    }
}

/// Returns the size of the next valid batches of `scan`, up to `max_bytes`.
fn count_valid_bytes(scan: &mut FileScan<'_>, max_bytes: usize) -> io::Result<usize> {
    let mut bytes = 0_usize;
    while bytes < max_bytes {
        let Ok(header) = scan.verify()? else { return Ok(bytes) };
        bytes = bytes.saturating_add(usize::try_from(header.size()).unwrap_or(usize::MAX));
        scan.advance(&header);
    }
    Ok(max_bytes)
}
