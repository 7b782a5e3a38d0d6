//! Scans batches sequentially, and finds the next valid batch after corruption.
//!
//! Length fields are not trusted: a header or batch is read only if it is within the size that the caller gives for the
//! segment. The file is read in bounded chunks, or one batch at a time if a batch is larger.
//!
//! After a corrupt batch, [`find_next_valid_batch`] tries these positions in order:
//!
//! 1. The declared end of the corrupt batch, assuming that only its payload is corrupt. Consecutive batches with a
//!    corrupt payload count as one. There are two exceptions. First, if valid batches start before that end and lead
//!    exactly to it, the length field is too large, and the first of those batches is used instead. Second, if the
//!    offsets of the corrupt batch and the next batch overlap, and either base offset could be the wrong one, both
//!    batches are skipped.
//! 2. Every byte up to the next anchor, which is a position from the offset index or the end of the segment.
//! 3. The anchor itself.
//!
//! A candidate batch needs a valid checksum and plausible offsets. Its base offset cannot be verified exactly, because
//! the checksum does not cover that field and the preceding batch is corrupt. However, the corrupt batch held at least
//! one offset, so the candidate's base offset must be greater than the one that was expected for the corrupt batch.
//!
//! A record value can contain an entire encoded batch, which would pass those checks. To avoid picking it, the
//! byte-wise search follows the length fields from each candidate, header by header. It picks the first candidate for
//! which this *chain* leads exactly to the anchor.

use std::io;

use bytes::Bytes;

use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Corruption;
use crate::record::header::{BatchHeader, HEADER_BYTES, verify_checksum};
use crate::record::legacy;
use crate::storage::StorageFile;
use crate::types::Offset;

/// Read size for scans that need only the headers.
pub(super) const HEADER_CHUNK_BYTES: u64 = 16 << 10;
/// Read size for scans that verify checksums.
pub(super) const VERIFY_CHUNK_BYTES: u64 = 1 << 20;
/// Read size for recovery, which reads the whole segment.
pub(super) const RECOVERY_CHUNK_BYTES: u64 = 4 << 20;
/// A chain of this many valid headers is accepted without following it to its end.
const MAX_CHAIN_LENGTH: usize = 1024;

/// A buffered reader for the batches in a `.log` file.
///
/// Where a method returns a nested `Result`, the outer error is a failed read and the inner error is a corrupt batch.
#[derive(Debug)]
pub(super) struct BatchCursor<'a> {
    file: &'a dyn StorageFile,
    end: u64,
    chunk: Bytes,
    chunk_start: u64,
    pub(super) chunk_bytes: u64,
}

impl<'a> BatchCursor<'a> {
    /// Creates a cursor over the first `end` bytes of `file`.
    pub(super) fn new(file: &'a dyn StorageFile, end: u64, chunk_bytes: u64) -> Self {
        Self { file, end, chunk: Bytes::new(), chunk_start: 0, chunk_bytes }
    }

    pub(super) fn file(&self) -> &'a dyn StorageFile {
        self.file
    }

    /// Returns `len` bytes from `position`, or fewer if the file or the cursor's range ends first.
    #[inline]
    pub(super) fn read_bytes(&mut self, position: u64, len: u64) -> io::Result<&[u8]> {
        let len = len.min(self.end.saturating_sub(position));
        let chunk_end = self.chunk_start + self.chunk.len() as u64;
        if position < self.chunk_start || position + len > chunk_end {
            let read_size = len.max(self.chunk_bytes.min(self.end.saturating_sub(position)));
            self.chunk = self.file.read(position..position + read_size)?;
            self.chunk_start = position;
        }
        let from = usize::try_from(position - self.chunk_start).unwrap_or(usize::MAX).min(self.chunk.len());
        let len = usize::try_from(len).unwrap_or(usize::MAX).min(self.chunk.len() - from);
        Ok(&self.chunk[from..from + len])
    }

    /// Parses the header at `position`, and checks that the batch ends within the cursor's range.
    #[inline]
    pub(super) fn parse_header(&mut self, position: u64) -> io::Result<Result<BatchHeader, Corruption>> {
        let available = self.end.saturating_sub(position);
        let bytes = self.read_bytes(position, HEADER_BYTES as u64)?;
        let header = match BatchHeader::parse(bytes) {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if header.size() > available {
            return Ok(Err(Corruption::Truncated { needed: header.size(), available }));
        }
        Ok(Ok(header))
    }

    /// Parses the header at `position`, and validates its offsets and leader epoch.
    #[inline]
    pub(super) fn read_header(
        &mut self,
        position: u64,
        validator: &BatchValidator<'_>,
        expected: ExpectedOffset,
    ) -> io::Result<Result<BatchHeader, Corruption>> {
        let parsed = self.parse_header(position)?;
        let bytes = self.read_bytes(position, HEADER_BYTES as u64)?;
        let header = match parsed {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if let Err(reason) = validator.validate(&header, bytes, expected) {
            return Ok(Err(reason));
        }
        Ok(Ok(header))
    }

    /// Reads the header like [`Self::read_header`], and also verifies the batch's checksum.
    pub(super) fn verify_batch(
        &mut self,
        position: u64,
        validator: &BatchValidator<'_>,
        expected: ExpectedOffset,
    ) -> io::Result<Result<BatchHeader, Corruption>> {
        let header = match self.read_header(position, validator, expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let bytes = self.read_bytes(position, header.size())?;
        if let Err(reason) = verify_checksum(bytes, &header) {
            return Ok(Err(reason));
        }
        Ok(Ok(header))
    }

    /// Verifies the batch like [`Self::verify_batch`], and also checks its base offset against the following batches.
    pub(super) fn verify_with_lookahead(
        &mut self,
        position: u64,
        validator: &BatchValidator<'_>,
        expected: ExpectedOffset,
    ) -> io::Result<Result<BatchHeader, Corruption>> {
        let header = match self.verify_batch(position, validator, expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if conflicts_with_successors(self, position, &header, validator, expected)? {
            let found = header.base_offset().to_i64();
            return Ok(Err(Corruption::UnexpectedBaseOffset { found, expected: expected.offset }));
        }
        Ok(Ok(header))
    }

    /// Reads the header like [`Self::read_header`], for a scan that moves past the batch without reading its records.
    ///
    /// If the next header is not a valid successor, this header may have a corrupt length or offset, which would make
    /// the scan reject valid batches. Only then is the whole batch verified.
    pub(super) fn read_header_with_lookahead(
        &mut self,
        position: u64,
        validator: &BatchValidator<'_>,
        expected: ExpectedOffset,
    ) -> io::Result<Result<BatchHeader, Corruption>> {
        let header = match self.read_header(position, validator, expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let next_position = position + header.size();
        if next_position == self.end {
            return Ok(Ok(header));
        }
        match self.parse_header(next_position)? {
            Ok(next) if validator.is_valid_successor(&header, &next) => Ok(Ok(header)),
            _ => self.verify_with_lookahead(position, validator, expected),
        }
    }

    /// Returns whether all bytes from `from` onwards are zero.
    pub(super) fn is_zero_filled(&mut self, from: u64) -> io::Result<bool> {
        static ZEROS: [u8; 4096] = [0; 4096];
        let mut position = from;
        while position < self.end {
            let bytes = self.read_bytes(position, self.chunk_bytes)?;
            if bytes.is_empty() {
                break;
            }
            // Comparing slices is much faster than testing each byte.
            if bytes.chunks(ZEROS.len()).any(|chunk| !ZEROS.starts_with(chunk)) {
                return Ok(false);
            }
            position += bytes.len() as u64;
        }
        Ok(true)
    }

    /// Returns the magic byte if there is a valid v0 or v1 message at `position`.
    pub(super) fn legacy_magic(&mut self, position: u64) -> io::Result<Option<i8>> {
        // Every format starts with an 8-byte offset and a 4-byte length, and has its magic byte at position 16.
        let Some(prefix) = self.read_bytes(position, 17)?.first_chunk::<17>() else { return Ok(None) };
        let magic = prefix[16].cast_signed();
        if !matches!(magic, 0 | 1) {
            return Ok(None);
        }
        let length = u32::from_be_bytes([prefix[8], prefix[9], prefix[10], prefix[11]]);
        let message = self.read_bytes(position, 12 + u64::from(length))?;
        if legacy::validate(message).is_err() {
            return Ok(None);
        }
        Ok(Some(magic))
    }
}

/// Returns `true` if the following batches show that the otherwise valid batch at `position` has a wrong base offset.
///
/// This is the only way to detect a wrong base offset when `expected` is not exact, that is, in a log with gaps or
/// after corruption.
pub(super) fn conflicts_with_successors(
    cursor: &mut BatchCursor<'_>,
    position: u64,
    header: &BatchHeader,
    validator: &BatchValidator<'_>,
    expected: ExpectedOffset,
) -> io::Result<bool> {
    Ok(compare_with_successors(cursor, position, header, validator, expected)? != BaseOffsetCheck::Valid)
}

/// The result of checking a batch's base offset against the following batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BaseOffsetCheck {
    Valid,
    Corrupt,
    /// Either this base offset is corrupt, or that of the next batch, which ends at byte `next_end`.
    Ambiguous {
        next_end: u64,
    },
}

fn compare_with_successors(
    cursor: &mut BatchCursor<'_>,
    position: u64,
    header: &BatchHeader,
    validator: &BatchValidator<'_>,
    expected: ExpectedOffset,
) -> io::Result<BaseOffsetCheck> {
    let second_position = position + header.size();
    if expected.exact || second_position >= cursor.end {
        return Ok(BaseOffsetCheck::Valid);
    }
    let Ok(second) = cursor.parse_header(second_position)? else { return Ok(BaseOffsetCheck::Valid) };
    if validator.is_valid_successor(header, &second) {
        return Ok(BaseOffsetCheck::Valid);
    }
    // A second batch that is itself corrupt is no evidence against the first.
    let lower_bound = ExpectedOffset { offset: expected.offset, exact: false };
    if cursor.verify_batch(second_position, validator, lower_bound)?.is_err() {
        return Ok(BaseOffsetCheck::Valid);
    }
    // The offsets of this batch (the first) and the next (the second) conflict, so one of them is corrupt. The third
    // batch decides. Assume that the second directly follows the first: if the third's base offset does not fit that
    // assumption, the first is corrupt.
    let third_position = second_position + second.size();
    let third = cursor.parse_header(third_position)?.ok().map(|third| third.base_offset());
    let Some(third) = third.or(validator.next_base_offset) else {
        // There is no third batch to decide, and the second batch's base offset may be torn. Trust the first if it
        // starts exactly at the expected offset.
        let is_trusted = header.base_offset() == expected.offset;
        return Ok(if is_trusted { BaseOffsetCheck::Valid } else { BaseOffsetCheck::Corrupt });
    };
    let offsets_in_second = second.next_offset().0 - second.base_offset().0;
    let expected_third = header.next_offset().plus(offsets_in_second);
    if third < expected_third || (validator.contiguous && third != expected_third) {
        return Ok(BaseOffsetCheck::Corrupt);
    }
    // In a log with gaps, the third batch does not show which of the two is corrupt. Blame the batch for which a single
    // flipped bit in its base offset explains the conflict.
    if validator.contiguous || !fits_after_bit_flip(header, expected.offset..second.base_offset()) {
        Ok(BaseOffsetCheck::Valid)
    } else if fits_after_bit_flip(&second, header.next_offset()..third) {
        Ok(BaseOffsetCheck::Ambiguous { next_end: third_position })
    } else {
        Ok(BaseOffsetCheck::Corrupt)
    }
}

/// Returns whether flipping one bit of its base offset would move a batch entirely into `offsets`.
fn fits_after_bit_flip(header: &BatchHeader, offsets: std::ops::Range<Offset>) -> bool {
    let count = header.next_offset().0 - header.base_offset().0;
    (0..63).any(|bit| {
        let base = header.base_offset().0 ^ (1 << bit);
        offsets.start.0 <= base && base.saturating_add(count) <= offsets.end.0
    })
}

/// Returns the position of the next valid batch after the corrupt one at `position`, or `None` if there is none before
/// `end`.
///
/// `next_anchor` returns the first indexed position after a given position.
pub(super) fn find_next_valid_batch(
    file: &dyn StorageFile,
    end: u64,
    position: u64,
    validator: &BatchValidator<'_>,
    expected: ExpectedOffset,
    next_anchor: &dyn Fn(u64) -> Option<u64>,
) -> io::Result<Option<u64>> {
    let mut probe = BatchCursor::new(file, end, HEADER_CHUNK_BYTES);
    let mut position = position;
    // If either this batch or the next could have the corrupt base offset, skip both.
    if let Ok(header) = probe.read_header(position, validator, expected)?
        && let BaseOffsetCheck::Ambiguous { next_end } =
            compare_with_successors(&mut probe, position, &header, validator, expected)?
    {
        if next_end == end {
            return Ok(None);
        }
        if probe.verify_batch(next_end, validator, expected)?.is_ok() {
            return Ok(Some(next_end));
        }
        position = next_end;
    }

    // Step 1: follow the length field. The corrupt batch held at least one offset.
    let expected = ExpectedOffset { offset: expected.offset.plus(1), exact: false };
    if let Some(declared_end) = declared_end_of_corruption(&mut probe, position, validator, expected)? {
        let interior = position + 1..declared_end;
        let nested = search_range(&mut probe, interior, validator, expected, /* ends_at_anchor */ true)?;
        if nested.is_some() {
            return Ok(nested);
        }
        if declared_end < end {
            return Ok(Some(declared_end));
        }
        return Ok(None);
    }

    // Steps 2 and 3: search up to each anchor in turn, and then try the anchor itself.
    let mut from = position + 1;
    loop {
        let anchor = next_anchor(from - 1).filter(|anchor| (from..end).contains(anchor));
        let to = anchor.unwrap_or(end);
        if let Some(batch_position) = search_range(&mut probe, from..to, validator, expected, anchor.is_some())? {
            return Ok(Some(batch_position));
        }
        let Some(anchor) = anchor else { return Ok(None) };
        if probe.verify_batch(anchor, validator, expected)?.is_ok() {
            return Ok(Some(anchor));
        }
        from = anchor + 1;
    }
}

/// Follows the length fields from the corrupt batch at `position` to a valid batch or to the end of the file. Returns
/// `None` if they lead to an invalid header instead.
fn declared_end_of_corruption(
    probe: &mut BatchCursor<'_>,
    position: u64,
    validator: &BatchValidator<'_>,
    expected: ExpectedOffset,
) -> io::Result<Option<u64>> {
    let Ok(header) = probe.parse_header(position)? else { return Ok(None) };
    let mut declared_end = position + header.size();
    while declared_end < probe.end && probe.verify_batch(declared_end, validator, expected)?.is_err() {
        let Ok(header) = probe.read_header(declared_end, validator, expected)? else { return Ok(None) };
        declared_end += header.size();
    }
    Ok(Some(declared_end))
}

/// Searches `range` byte by byte for a valid batch whose chain of headers leads to the end of the range.
///
/// `ends_at_anchor` means that a batch is expected to end exactly at the end of the range. Without it, the range may
/// end in a torn batch that no chain can get past, so the search falls back to the first batch that is valid on its
/// own.
fn search_range(
    probe: &mut BatchCursor<'_>,
    range: std::ops::Range<u64>,
    validator: &BatchValidator<'_>,
    expected: ExpectedOffset,
    ends_at_anchor: bool,
) -> io::Result<Option<u64>> {
    let end = probe.end;
    let mut scanner = BatchCursor::new(probe.file, end, VERIFY_CHUNK_BYTES);
    let mut fallback = None;
    // Limit the bytes spent on checking candidates, so that crafted data cannot make the search quadratic.
    let mut budget = (range.end - range.start).saturating_mul(8).saturating_add(VERIFY_CHUNK_BYTES);
    let mut position = range.start;
    while position < range.end && budget > 0 {
        let window = scanner.read_bytes(position, VERIFY_CHUNK_BYTES)?;
        if window.len() < HEADER_BYTES {
            break;
        }
        let last = window.len() - HEADER_BYTES;
        let available = end - position;
        // Byte 16 of a batch is the magic byte, which must be 2.
        let is_candidate =
            |i: usize| window[i + 16] == 2 && could_start_batch(&window[i..], available, validator, expected);
        let Some(skip) = (0..=last).find(|i| is_candidate(*i)) else {
            position += last as u64 + 1;
            continue;
        };
        position += skip as u64;
        if position >= range.end {
            break;
        }
        if let Ok(header) = probe.read_header(position, validator, expected)? {
            budget = budget.saturating_sub(header.size());
            if verify_checksum(probe.read_bytes(position, header.size())?, &header).is_ok() {
                if chain_reaches(probe, position, range.end, validator, &mut budget)? {
                    return Ok(Some(position));
                }
                if fallback.is_none() {
                    fallback = Some(position);
                }
            }
        }
        position += 1;
    }
    if ends_at_anchor {
        return Ok(None);
    }
    Ok(fallback)
}

/// Filters candidate positions cheaply, using only the base offset and length.
fn could_start_batch(bytes: &[u8], available: u64, validator: &BatchValidator<'_>, expected: ExpectedOffset) -> bool {
    let byte_at = |position: usize| bytes.get(position).copied().unwrap_or(u8::MAX);
    let base_offset = u64::from_be_bytes(std::array::from_fn(byte_at));
    let length = u64::from(u32::from_be_bytes([byte_at(8), byte_at(9), byte_at(10), byte_at(11)]));
    let max_base_offset = match validator.next_base_offset {
        Some(next) => next.0,
        None => validator.base_offset.0.saturating_add(i32::MAX.unsigned_abs().into()),
    };
    // The length field excludes the first 12 bytes of the 61-byte header, so it is at least 49.
    (expected.offset.0..=max_base_offset).contains(&base_offset) && length >= 49 && length < available
}

/// Returns `true` if valid headers lead from `position` exactly to `target`. Subtracts the bytes read from `budget`.
fn chain_reaches(
    probe: &mut BatchCursor<'_>,
    mut position: u64,
    target: u64,
    validator: &BatchValidator<'_>,
    budget: &mut u64,
) -> io::Result<bool> {
    let mut expected = validator.expected_anywhere();
    for _ in 0..MAX_CHAIN_LENGTH {
        if position >= target {
            return Ok(position == target);
        }
        *budget = budget.saturating_sub(HEADER_BYTES as u64);
        let Ok(header) = probe.read_header(position, validator, expected)? else { return Ok(false) };
        position += header.size();
        expected = validator.expected_after(&header);
    }
    Ok(true)
}
