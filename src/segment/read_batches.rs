//! Collects validated batches from a segment in a single pass.
//!
//! A small fetch usually needs one file read. A large one first reads a little to find its first batch, because the
//! batch before that may be large too. A *lookup* is a read of a single batch (`max_bytes` is 0). It predicts where
//! that batch ends, and reads only a little further. The pass stops at the first invalid batch and reports the reason.
//!
//! [`read_batches`] serves fetches. It starts at an index entry, skips the batches before the requested offset, and
//! collects batches up to a limit. `BatchCollector::step` handles any one batch. Once the next base offset is known
//! exactly, faster loops take over the skipping and the collecting, until they meet a batch that needs `step` again.
//!
//! [`read_batches_strict`] serves compaction, which reads by byte position.

use std::hint::black_box;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::bounds::{Decoding, ReadBounds, SegmentBatches};
use super::log_file::LogFile;
use super::scan::{BaseOffsetCheck, BatchCursor, VERIFY_CHUNK_BYTES, compare_with_successors};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::{Corruption, Error, Result};
use crate::record::BatchError;
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES, skip_consecutive_batches, verify_checksum};
use crate::storage::unreadable::{if_readable, read_ahead};
use crate::types::Offset;

/// [`read_batches_strict`] stops adding batches once it holds this many decompressed bytes.
const MAX_DECOMPRESSED_BYTES_PER_READ: usize = 16 << 20;
/// Extra bytes to read, to allow for skipping to the target batch and peeking at the next header.
const READ_AHEAD_BYTES: u64 = 4096;
/// A fetch of more bytes searches for its first batch in a separate read.
const MAX_SINGLE_READ_BYTES: u64 = 32 << 10;
const CACHE_LINE_BYTES: usize = 64;
/// The most bytes to load into the CPU cache ahead of a search. This covers the default index interval and the start of
/// the batch after it.
const MAX_PREFETCH_BYTES: usize = 6 << 10;
/// If batches are larger than this, the prefetch loads only the expected position of each skipped header.
const MAX_PREFETCHED_BATCH_BYTES: usize = 512;
/// Reads release the memory of earlier bytes once per interval of this size (see `release_earlier_bytes`). One page
/// table maps this many bytes on most systems.
const RELEASE_INTERVAL_BYTES: u64 = 2 << 20;
/// The number of bytes that are released at a time. It covers the previous read, unless that was unusually large.
const RELEASE_BYTES: u64 = 32 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct ReadRequest<'a> {
    pub(super) validator: BatchValidator<'a>,
    pub(super) from: Offset,
    pub(super) max_bytes: usize,
    pub(super) decoding: Decoding,
    pub(super) up_to: Offset,
    /// No valid batch at or after `from` extends past this offset.
    pub(super) log_end_offset: Offset,
    /// The number of bytes of the segment that are visible to readers.
    pub(super) segment_size: u64,
}

#[derive(Debug)]
pub(super) struct ReadOutput {
    pub(super) fetched: SegmentBatches,
    /// The invalid batch that stopped the read, if any.
    pub(super) rejected: Option<RejectedBatch>,
}

#[derive(Debug)]
pub(super) struct RejectedBatch {
    pub(super) position: u64,
    pub(super) error: BatchError,
}

/// Why a read ended normally.
enum ReadEnd {
    EndOfSegment,
    LimitReached,
}

/// Why a read cannot continue at the current position.
enum ReadFailure {
    Rejected(BatchError),
    Io(Error),
}

impl From<Corruption> for ReadFailure {
    fn from(reason: Corruption) -> Self {
        Self::Rejected(BatchError::Corrupt(reason))
    }
}

/// The state of one `read_batches` call.
struct BatchCollector<'a> {
    log: &'a LogFile,
    request: &'a ReadRequest<'a>,
    /// Buffered file contents, starting at byte `chunk_start`.
    chunk: Bytes,
    chunk_start: u64,
    /// Whether the first chunk is only for finding the requested batch, and has not been replaced yet.
    is_searching: bool,
    position: u64,
    expected: ExpectedOffset,
    /// The offset of the index entry that the read started from. It is cleared once a batch is found to end there.
    indexed_offset: Option<Offset>,
    /// In a lookup, the position at which the requested batch probably ends.
    predicted_end: Option<u64>,
    /// The position of the previous batch, if it was skipped because of its header alone.
    skipped_position: Option<u64>,
    batches: Batches,
    /// File position of the first batch in `batches`.
    batches_start: u64,
    next_offset: Offset,
}

/// Reads batches from byte `position`, where the base offset must satisfy `expected`.
///
/// If `position` came from an index entry, `indexed_offset` is that entry's offset. The entry is verified: one of the
/// batches from `position` onwards must have exactly that last offset.
pub(super) fn read_batches(
    log: &LogFile,
    request: &ReadRequest<'_>,
    position: u64,
    expected: ExpectedOffset,
    indexed_offset: Option<Offset>,
) -> Result<ReadOutput> {
    let max_fetched_bytes = request.segment_size.saturating_sub(position).min(request.max_bytes as u64);
    // The requested batch may not be the one at `position`.
    let may_skip = request.from > indexed_offset.unwrap_or(expected.offset);
    let mut collector = BatchCollector {
        log,
        request,
        chunk: Bytes::new(),
        chunk_start: position,
        is_searching: may_skip && max_fetched_bytes > MAX_SINGLE_READ_BYTES,
        position,
        expected,
        indexed_offset,
        predicted_end: indexed_offset.and_then(|offset| predict_lookup_end(log, request, offset, position)),
        skipped_position: None,
        batches: Batches::default(),
        batches_start: position,
        next_offset: request.from,
    };
    let outcome = collector.run();
    if let Some(predicted_end) = collector.predicted_end {
        log.lookup_margin.record(collector.position.saturating_sub(predicted_end));
    }
    let end_of_segment = matches!(outcome, Ok(ReadEnd::EndOfSegment));
    let rejected = match outcome {
        Ok(_) => None,
        Err(ReadFailure::Rejected(error)) => Some(RejectedBatch { position: collector.position, error }),
        Err(ReadFailure::Io(error)) => return Err(error),
    };
    if request.decoding == Decoding::ChecksumOnly {
        release_earlier_bytes(log, position..collector.position);
    }
    let fetched = SegmentBatches { batches: collector.batches, next_offset: collector.next_offset, end_of_segment };
    Ok(ReadOutput { fetched, rejected })
}

/// Returns the average size of the records before the index entry at `offset` and `position`.
fn average_record_bytes(log: &LogFile, offset: Offset, position: u64) -> u64 {
    position / (offset.0 - log.base_offset.0).max(1)
}

/// If `request` is for one batch, predicts where that batch ends, from the index entry at `offset` and `position`.
fn predict_lookup_end(log: &LogFile, request: &ReadRequest<'_>, offset: Offset, position: u64) -> Option<u64> {
    // Count the records from the indexed one up to and including the requested one.
    let records = request.from.0 - offset.0 + 1;
    let bytes = records.saturating_mul(average_record_bytes(log, offset, position));
    (request.max_bytes == 0).then_some(position.saturating_add(bytes))
}

/// Lets the storage release the mapped pages before the byte range `read`. To keep that rare, it happens only if `read`
/// crosses a multiple of [`RELEASE_INTERVAL_BYTES`].
///
/// Batches that are not decoded are sent to another process or checked once. If their pages stayed mapped, the resident
/// size of the process would grow with all the data that it has served.
fn release_earlier_bytes(log: &LogFile, read: Range<u64>) {
    let interval_start = read.start - read.start % RELEASE_INTERVAL_BYTES;
    if interval_start > 0 && read.end >= interval_start + RELEASE_INTERVAL_BYTES {
        log.file().release_range(interval_start.saturating_sub(RELEASE_BYTES)..interval_start);
    }
}

impl BatchCollector<'_> {
    /// Collects batches until the read ends. After a failure, the batches collected so far are still valid.
    #[inline]
    fn run(&mut self) -> std::result::Result<ReadEnd, ReadFailure> {
        loop {
            let flow = self.step()?;
            if let ControlFlow::Break(end) = flow {
                return Ok(end);
            }
        }
    }

    /// Collects or skips the next batch.
    #[inline]
    fn step(&mut self) -> std::result::Result<ControlFlow<ReadEnd>, ReadFailure> {
        if self.position >= self.request.segment_size {
            self.check_gap(None)?;
            return Ok(ControlFlow::Break(ReadEnd::EndOfSegment));
        }
        if self.is_full() {
            return Ok(ControlFlow::Break(ReadEnd::LimitReached));
        }
        if !self.is_buffered(HEADER_BYTES as u64) {
            // All collected batches must share one chunk.
            if !self.batches.is_empty() {
                return Ok(ControlFlow::Break(ReadEnd::LimitReached));
            }
            self.read_chunk(HEADER_BYTES as u64)?;
        }
        let header = self.parse_header()?;
        self.check_index_entry(&header)?;
        if header.last_offset() < self.request.from {
            self.skipped_position = Some(self.position);
            self.advance(&header);
            if self.is_next_offset_confirmed() {
                let (bytes, next) = skip_consecutive_batches(self.buffered(), self.expected.offset, self.request.from);
                self.position += bytes as u64;
                self.expected.offset = next;
            }
        } else {
            self.check_gap(Some(header.base_offset()))?;
            let flow = self.add_batch(header)?;
            if flow.is_break() {
                return Ok(flow);
            }
            self.advance(&header);
            if self.is_next_offset_confirmed() && self.request.decoding == Decoding::Records && !self.is_full() {
                self.add_consecutive_batches();
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    #[inline]
    fn advance(&mut self, header: &BatchHeader) {
        self.expected = self.request.validator.expected_after(header);
        self.position += header.size();
    }

    /// Returns whether the base offset of the next batch is known exactly, as the faster loops require. That is the
    /// case in a log without gaps, once a batch has matched the index entry at which the read started.
    #[inline]
    fn is_next_offset_confirmed(&self) -> bool {
        self.expected.exact && self.indexed_offset.is_none()
    }

    /// Checks that the requested offset was not skipped by mistake. `found` is the base offset of the first batch that
    /// was not skipped, or `None` at the end of the segment.
    ///
    /// If no batch has the requested offset, the read continues after the offset gap. A corrupt header in the last
    /// skipped batch could look like such a gap, so that batch is verified first. Suppose that offset 25 is requested,
    /// and that damage makes the batch with the offsets 20 to 29 claim to end at 21. The read skips that batch, and
    /// finds the next one at 30. Only the checksum of the skipped batch shows that 22 to 29 are not a gap.
    #[inline]
    fn check_gap(&mut self, found: Option<Offset>) -> std::result::Result<(), ReadFailure> {
        let Some(position) = self.skipped_position.take() else { return Ok(()) };
        // In a log without gaps, a corrupt header cannot pass for a gap. If the next batch starts at or before the
        // requested offset, there is no gap to explain.
        if self.request.validator.contiguous || found.is_some_and(|base| base <= self.request.from) {
            return Ok(());
        }
        if self.indexed_offset.is_some() {
            // No batch has matched the index entry, so the skipped offsets are unconfirmed.
            return Err(Corruption::Missing.into());
        }
        let validator = &self.request.validator;
        let mut cursor = self.log.header_cursor(self.request.segment_size);
        match cursor.verify_batch(position, validator, validator.expected_anywhere()) {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(reason)) => Err(reason.into()),
            Err(error) => Err(ReadFailure::Io(self.log.read_error(error))),
        }
    }

    /// Adds the buffered batches that directly follow the collected ones, up to the first that needs [`Self::step`].
    #[inline(never)]
    fn add_consecutive_batches(&mut self) {
        let ReadRequest { validator, max_bytes, up_to, .. } = *self.request;
        let mut start = self.batches.size_bytes();
        let mut rest = &self.chunk[self.chunk.len() - self.buffered().len()..];
        let mut expected = self.expected;
        while let Some(header) = BatchHeader::parse_if_valid(rest) {
            let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
            let Some(following) = rest.get(size..) else { break };
            let is_wanted = start + size <= max_bytes && header.next_offset() <= up_to;
            if !is_wanted || validator.validate(&header, rest, expected).is_err() {
                break;
            }
            let is_added = self.batches.push_uncompressed(start, header);
            if !is_added {
                break;
            }
            start += size;
            rest = following;
            expected.offset = header.next_offset();
        }
        self.position = self.batches_start + start as u64;
        self.expected = expected;
        self.next_offset = expected.offset;
    }

    /// Loads the batches from the index entry at `indexed_offset` to the requested one into the CPU cache, assuming
    /// that their records have the segment's average size.
    ///
    /// The position of each header depends on the previous one, so skipping small batches would wait for one cache miss
    /// after another. These loads are independent, so their misses overlap.
    fn prefetch(&self, indexed_offset: Offset) {
        let record_bytes = average_record_bytes(self.log, indexed_offset, self.position);
        let record_bytes = usize::try_from(record_bytes).unwrap_or(usize::MAX);
        let skipped_records = usize::try_from(self.request.from.0 - indexed_offset.0).unwrap_or(usize::MAX);
        let target = record_bytes.saturating_mul(skipped_records);
        let end = target.saturating_add(record_bytes).min(MAX_PREFETCH_BYTES) + CACHE_LINE_BYTES;
        let bytes = self.chunk.get(..end).unwrap_or(&self.chunk);
        let stride = if record_bytes > MAX_PREFETCHED_BATCH_BYTES { record_bytes } else { CACHE_LINE_BYTES };
        let mut combined = 0;
        let mut position = 0;
        // Load the headers of the skipped batches.
        while position < target.min(bytes.len()) {
            combined ^= bytes[position];
            position += stride;
        }
        // Load all of the requested batch.
        while position < bytes.len() {
            combined ^= bytes[position];
            position += CACHE_LINE_BYTES;
        }
        // This keeps the compiler from removing the loads.
        black_box(combined);
    }

    /// Returns `true` if the chunk has the next `len` bytes, or the rest of the segment.
    #[inline]
    fn is_buffered(&self, len: u64) -> bool {
        self.buffered().len() as u64 >= len.min(self.request.segment_size - self.position)
    }

    /// Replaces the chunk with one that starts at the current position and has at least `len` bytes, if they exist.
    #[inline(never)]
    fn read_chunk(&mut self, len: u64) -> std::result::Result<(), ReadFailure> {
        // Only the first chunk is a small one for the search. Any later chunk must have room for the whole result.
        let is_first_chunk = self.chunk.is_empty();
        self.is_searching &= is_first_chunk;
        let mut read_end = self.usual_chunk_end(len);
        // A lookup shortens its first read to the predicted end of its batch, plus a margin for wrong predictions.
        if is_first_chunk && let Some(predicted_end) = self.predicted_end {
            let wanted_end = predicted_end.saturating_add(self.log.lookup_margin.bytes());
            let needed_end = self.position + len;
            read_end = read_end.min(wanted_end.max(needed_end));
        }
        let result = if_readable(read_ahead(self.log.file(), self.position..read_end, len));
        let chunk = result.map_err(|e| ReadFailure::Io(self.log.read_error(e)))?;
        self.chunk = chunk.ok_or(Corruption::Unreadable)?;
        self.chunk_start = self.position;
        if let Some(indexed_offset) = self.indexed_offset {
            self.prefetch(indexed_offset);
        }
        Ok(())
    }

    /// Returns the end of a chunk that starts at the current position and has at least `len` bytes, if they exist.
    ///
    /// The chunk has room for the batches between an index entry and the requested batch, and for the result. With an
    /// index interval of 4 KiB, a fetch of 16 KiB thus reads 4 + 16 KiB, and `READ_AHEAD_BYTES` more. A search leaves
    /// out the room for the result.
    #[inline]
    fn usual_chunk_end(&self, len: u64) -> u64 {
        let max_skipped = u64::from(self.log.config.index_interval_bytes).min(VERIFY_CHUNK_BYTES);
        let result_bytes = if self.is_searching { 0 } else { self.request.max_bytes as u64 };
        let chunk_bytes = result_bytes.saturating_add(max_skipped + READ_AHEAD_BYTES).max(len);
        self.position.saturating_add(chunk_bytes).min(self.request.segment_size)
    }

    /// Returns the buffered bytes from the current position.
    #[inline]
    fn buffered(&self) -> &[u8] {
        let skip = usize::try_from(self.position - self.chunk_start).unwrap_or(usize::MAX);
        self.chunk.get(skip..).unwrap_or_default()
    }

    #[inline]
    fn parse_header(&self) -> std::result::Result<BatchHeader, Corruption> {
        let bytes = self.buffered();
        let header = BatchHeader::parse(bytes)?;
        let available = self.request.segment_size - self.position;
        if header.size() > available {
            return Err(Corruption::Truncated { needed: header.size(), available });
        }
        self.request.validator.validate(&header, bytes, self.expected)?;
        Ok(header)
    }

    /// Checks that the first batch to reach `indexed_offset` has exactly that last offset. A match confirms the batch's
    /// offsets, so they need not be compared with the following batches.
    #[inline]
    fn check_index_entry(&mut self, header: &BatchHeader) -> std::result::Result<(), Corruption> {
        let Some(offset) = self.indexed_offset else { return Ok(()) };
        if header.last_offset() < offset {
            return Ok(());
        }
        if header.last_offset() != offset {
            return Err(Corruption::UnexpectedBaseOffset { found: header.base_offset().to_i64(), expected: offset });
        }
        self.indexed_offset = None;
        self.expected = ExpectedOffset::exactly(header.base_offset());
        Ok(())
    }

    /// Validates a batch and adds it to the result, unless a limit ends the read before it.
    #[inline]
    fn add_batch(&mut self, header: BatchHeader) -> std::result::Result<ControlFlow<ReadEnd>, ReadFailure> {
        let is_past_up_to = header.next_offset() > self.request.up_to;
        // A first batch that extends past `up_to` is not returned either, but `stop_at_limit` must verify it.
        if (is_past_up_to && !self.batches.is_empty()) || !self.fits(&header) {
            return Ok(ControlFlow::Break(ReadEnd::LimitReached));
        }
        if self.is_searching || !self.is_buffered(header.size()) {
            // All collected batches must share one chunk.
            if !self.batches.is_empty() {
                return Ok(ControlFlow::Break(ReadEnd::LimitReached));
            }
            self.read_chunk(header.size())?;
        }
        if self.conflicts_with_successors(&header)? {
            let found = header.base_offset().to_i64();
            return Err(Corruption::UnexpectedBaseOffset { found, expected: self.expected.offset }.into());
        }
        if is_past_up_to {
            self.stop_at_limit(&header)?;
            return Ok(ControlFlow::Break(ReadEnd::LimitReached));
        }
        if self.batches.is_empty() {
            self.batches_start = self.position;
            let position_in_chunk = self.chunk.len() - self.buffered().len();
            self.batches = Batches::new(self.chunk.slice(position_in_chunk..));
        }
        let start = usize::try_from(self.position - self.batches_start).unwrap_or(usize::MAX);
        match self.request.decoding {
            Decoding::Records => {
                self.batches.push(start, header, self.log.max_decompressed_bytes()).map_err(ReadFailure::Rejected)?;
            }
            Decoding::ShortLivedRecords => {
                let limit = self.log.max_decompressed_bytes();
                self.batches.push_short_lived(start, header, limit).map_err(ReadFailure::Rejected)?;
            }
            Decoding::ChecksumOnly => self.batches.push_undecoded(start, header)?,
        }
        self.next_offset = header.next_offset();
        Ok(ControlFlow::Continue(()))
    }

    /// Handles a first batch that extends past `up_to`. The batch is verified first, so that a corrupt header is not
    /// mistaken for the read limit.
    ///
    /// No records remain below `up_to` if the batch starts at or after that offset, or if it is a gap filler (a batch
    /// without records, which covers offsets that compaction has removed). The next offset then becomes `up_to`.
    #[cold]
    fn stop_at_limit(&mut self, header: &BatchHeader) -> std::result::Result<(), Corruption> {
        let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
        let bytes = self.buffered().get(..size).unwrap_or_else(|| self.buffered());
        verify_checksum(bytes, header)?;
        if header.next_offset() > self.request.log_end_offset {
            let found = header.base_offset().to_i64();
            return Err(Corruption::UnexpectedBaseOffset { found, expected: self.expected.offset });
        }
        if header.base_offset() >= self.request.up_to || header.is_gap_filler() {
            self.next_offset = self.next_offset.max(self.request.up_to);
        }
        Ok(())
    }

    /// Returns `true` if the batch fits the limit on the result size. The first batch always fits.
    #[inline]
    fn fits(&self, header: &BatchHeader) -> bool {
        let bytes = self.batches.size_bytes() as u64 + header.size();
        self.batches.is_empty() || bytes <= self.request.max_bytes as u64
    }

    /// Returns `true` if the result has a batch, and has reached the limit on its size or its decompressed memory.
    #[inline]
    fn is_full(&self) -> bool {
        let is_at_limit = self.batches.size_bytes() >= self.request.max_bytes
            || self.batches.decompressed_bytes() >= self.log.max_decompressed_bytes();
        is_at_limit && !self.batches.is_empty()
    }

    /// Returns `true` if the following batches show that this batch has a wrong base offset. This only applies if the
    /// exact base offset is not known from the previous batch.
    #[inline]
    fn conflicts_with_successors(&self, header: &BatchHeader) -> std::result::Result<bool, ReadFailure> {
        if self.expected.exact || self.position + header.size() >= self.request.segment_size {
            return Ok(false);
        }
        let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
        let following_bytes = self.buffered().get(size..).unwrap_or_default();
        if let Ok(next) = BatchHeader::parse(following_bytes)
            && self.request.validator.is_valid_successor(header, &next)
        {
            return Ok(false);
        }
        let mut cursor = self.log.header_cursor(self.request.segment_size);
        let check = compare_with_successors(&mut cursor, self.position, header, &self.request.validator, self.expected)
            .map_err(|e| ReadFailure::Io(self.log.read_error(e)))?;
        Ok(check != BaseOffsetCheck::Valid)
    }
}

/// Reads batches from byte `position` for compaction. Unlike [`read_batches`], fails if any of them is invalid.
pub(super) fn read_batches_strict(
    log: &LogFile,
    position: u64,
    max_bytes: u64,
    min_offset: Offset,
    bounds: ReadBounds<'_>,
) -> Result<Batches> {
    let validator = BatchValidator::with_bounds(log.base_offset, &bounds);
    let Some(bytes) = read_bytes_at(log, position, max_bytes)? else {
        return Err(corruption_error_at(log, position, min_offset, Corruption::Unreadable));
    };
    if bytes.is_empty() && position < log.size() {
        return Err(corruption_error_at(log, position, min_offset, Corruption::Missing));
    }
    let chunk_end = position + bytes.len() as u64;
    let mut batches = Batches::new(bytes.clone());
    let mut expected = ExpectedOffset::at_least(min_offset);
    loop {
        let start = batches.size_bytes();
        let rest = bytes.get(start..).unwrap_or_default();
        let limit_reached = !batches.is_empty() && batches.decompressed_bytes() >= MAX_DECOMPRESSED_BYTES_PER_READ;
        // Only preallocated space can follow the last offset of a sealed segment.
        let is_complete = bounds.next_base_offset == Some(expected.offset) && rest.iter().all(|byte| *byte == 0);
        if rest.is_empty() || limit_reached || is_complete {
            return Ok(batches);
        }
        let batch_position = position + start as u64;
        let corrupt_error = |reason| corruption_error_at(log, batch_position, expected.offset, reason);
        let header = match BatchHeader::parse(rest) {
            Ok(header) => header,
            // The chunk ends in the middle of a header.
            Err(Corruption::Truncated { .. }) if chunk_end < log.size() && !batches.is_empty() => return Ok(batches),
            Err(reason) => return Err(corrupt_error(reason)),
        };
        let batch_end = batch_position + header.size();
        if chunk_end < batch_end && batch_end <= log.size() {
            // The chunk ends in the middle of a batch. If that is the first batch, read again with its full size.
            if !batches.is_empty() {
                return Ok(batches);
            }
            if max_bytes < header.size() {
                return read_batches_strict(log, batch_position, header.size(), expected.offset, bounds);
            }
            // The whole batch was requested, so the file has been truncated since it was opened.
            return Err(corrupt_error(Corruption::Truncated { needed: header.size(), available: rest.len() as u64 }));
        }
        validator.validate(&header, rest, expected).map_err(corrupt_error)?;
        batches.push(start, header, log.max_decompressed_bytes()).map_err(|error| error.into_error(corrupt_error))?;
        expected = validator.expected_after(&header);
    }
}

/// Reads up to `max_bytes`, but stops before an unreadable block. Returns `None` if the first batch is unreadable.
fn read_bytes_at(log: &LogFile, position: u64, max_bytes: u64) -> Result<Option<Bytes>> {
    let end = log.size().min(position.saturating_add(max_bytes.max(HEADER_BYTES as u64))).max(position);
    let read = |needed| if_readable(read_ahead(log.file(), position..end, needed)).map_err(|e| log.read_error(e));
    let Some(bytes) = read(HEADER_BYTES as u64)? else { return Ok(None) };
    match BatchHeader::parse(&bytes) {
        // The read has stopped inside the first batch. Read again, and this time fail if that batch is unreadable.
        Ok(first) if (bytes.len() as u64) < first.size().min(end - position) => read(first.size()),
        _ => Ok(Some(bytes)),
    }
}

fn corruption_error_at(log: &LogFile, position: u64, from: Offset, reason: Corruption) -> Error {
    let mut cursor = BatchCursor::new(log.file(), log.size(), VERIFY_CHUNK_BYTES);
    log.corrupt_or_legacy_error(&mut cursor, position, from..from.plus(1), reason)
}
