//! Reads and verifies the batches at given positions of a `.log` file.
//!
//! Length fields are not trusted: a header or batch is read only if it is within the size that the caller gives for the
//! segment. The file is read in bounded chunks, or one batch at a time if a batch is larger.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};

use super::index::offset_index::IndexEntry;
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Corruption;
use crate::record::header::{BatchHeader, CRC_DATA_START, HEADER_BYTES, verify_checksum};
use crate::record::legacy;
use crate::storage::StorageFile;
use crate::storage::unreadable::{if_readable, read_ahead};
use crate::types::Offset;

/// Read size for scans that need only the headers.
pub(super) const HEADER_CHUNK_BYTES: u64 = 16 << 10;
/// Read size for scans that verify checksums.
pub(super) const VERIFY_CHUNK_BYTES: u64 = 1 << 20;
/// Read size for recovery, which reads the whole segment.
pub(super) const RECOVERY_CHUNK_BYTES: u64 = 4 << 20;
/// The size of the largest batch that is loaded before its checksum is verified. A larger batch is first checksummed in
/// chunks, so that a corrupt length field cannot cause a huge allocation.
const MAX_UNCONFIRMED_BYTES: u64 = 4 << 20;
/// The size of the largest v0 or v1 message that is recognized. Its length field may be corrupt.
const MAX_LEGACY_BYTES: u64 = 64 << 20;

/// A buffered reader for the batches in a `.log` file.
///
/// Where a method returns a nested `Result`, the outer error is a failed read and the inner error is a corrupt batch.
/// A batch that the disk cannot read is corrupt.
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

    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Returns `len` bytes from `position`, or fewer if the file or the cursor's range ends first.
    #[inline]
    pub(super) fn read_bytes(&mut self, position: u64, len: u64) -> io::Result<&[u8]> {
        let len = len.min(self.end.saturating_sub(position));
        let chunk_end = self.chunk_start + self.chunk.len() as u64;
        if position < self.chunk_start || position + len > chunk_end {
            let read_size = len.max(self.chunk_bytes.min(self.end.saturating_sub(position)));
            self.chunk = read_ahead(self.file, position..position + read_size, len)?;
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
        let Some(bytes) = if_readable(self.read_bytes(position, HEADER_BYTES as u64))? else {
            return Ok(Err(Corruption::Unreadable));
        };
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
        let header = match self.parse_header(position)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let bytes = self.read_bytes(position, HEADER_BYTES as u64)?;
        Ok(validator.validate(&header, bytes, expected).map(|()| header))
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
        let verified = if_readable(self.verify_contents(position, header))?;
        Ok(verified.unwrap_or(Err(Corruption::Unreadable)))
    }

    fn verify_contents(&mut self, position: u64, header: BatchHeader) -> io::Result<Result<BatchHeader, Corruption>> {
        if header.size() > MAX_UNCONFIRMED_BYTES {
            let computed = self.checksum(position + CRC_DATA_START as u64..position + header.size())?;
            if computed != header.checksum() {
                return Ok(Err(Corruption::Checksum { computed, stored: header.checksum() }));
            }
        }
        let bytes = self.read_bytes(position, header.size())?;
        Ok(verify_checksum(bytes, &header).map(|()| header))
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
        if compare_with_successors(self, position, &header, validator, expected)? != BaseOffsetCheck::Valid {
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

    /// Returns the header at the position of `entry` if its batch is intact, and valid headers lead from it to a batch
    /// that ends at the offset of `entry`.
    pub(super) fn confirm_entry(
        &mut self,
        entry: IndexEntry,
        validator: &BatchValidator<'_>,
        expected: ExpectedOffset,
    ) -> io::Result<Result<BatchHeader, Corruption>> {
        let first = match self.verify_batch(entry.position, validator, expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let mut last = first;
        let mut position = entry.position;
        while last.last_offset() < entry.offset {
            position += last.size();
            last = match self.read_header(position, validator, validator.expected_after(&last))? {
                Ok(header) => header,
                Err(reason) => return Ok(Err(reason)),
            };
        }
        if last.last_offset() > entry.offset {
            let found = last.base_offset().to_i64();
            return Ok(Err(Corruption::UnexpectedBaseOffset { found, expected: entry.offset }));
        }
        Ok(Ok(first))
    }

    /// Computes the CRC-32C of `range` in chunks.
    pub(super) fn checksum(&mut self, range: Range<u64>) -> io::Result<u32> {
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        let mut from = range.start;
        while from < range.end {
            digest.update(self.read_bytes(from, VERIFY_CHUNK_BYTES.min(range.end - from))?);
            from += VERIFY_CHUNK_BYTES;
        }
        Ok(u32::try_from(digest.finalize()).unwrap_or_default())
    }

    /// Returns whether all bytes from `from` onwards are readable and zero.
    pub(super) fn is_zero_filled(&mut self, from: u64) -> io::Result<bool> {
        let mut position = from;
        while position < self.end {
            let Some(bytes) = if_readable(self.read_bytes(position, self.chunk_bytes))? else { return Ok(false) };
            if bytes.is_empty() {
                break;
            }
            if !is_zeros(bytes) {
                return Ok(false);
            }
            position += bytes.len() as u64;
        }
        Ok(true)
    }

    /// Returns the position after the last nonzero byte, and at least `from`.
    pub(super) fn end_of_data(&mut self, from: u64) -> io::Result<u64> {
        let mut end = self.end;
        while end > from {
            let start = from.max(end.saturating_sub(HEADER_CHUNK_BYTES));
            let bytes = self.read_bytes(start, end - start)?;
            if !is_zeros(bytes)
                && let Some(last) = bytes.iter().rposition(|byte| *byte != 0)
            {
                return Ok(start + last as u64 + 1);
            }
            end = start;
        }
        Ok(from)
    }

    /// Returns the magic byte if there is a valid v0 or v1 message at `position`.
    pub(super) fn legacy_magic(&mut self, position: u64) -> io::Result<Option<i8>> {
        // Every format starts with an 8-byte offset and a 4-byte length, and has its magic byte at position 16.
        let bytes = if_readable(self.read_bytes(position, 17))?;
        let Some(prefix) = bytes.unwrap_or_default().first_chunk::<17>() else { return Ok(None) };
        let magic = prefix[16].cast_signed();
        if !matches!(magic, 0 | 1) {
            return Ok(None);
        }
        let length = u32::from_be_bytes([prefix[8], prefix[9], prefix[10], prefix[11]]);
        let message = if_readable(self.read_bytes(position, MAX_LEGACY_BYTES.min(12 + u64::from(length))))?;
        if legacy::validate(message.unwrap_or_default()).is_err() {
            return Ok(None);
        }
        Ok(Some(magic))
    }
}

/// Returns the position and the magic byte of what follows the leading batches, if that is a v0 or v1 message.
pub(crate) fn find_legacy_message(file: &dyn StorageFile) -> io::Result<Option<(u64, i8)>> {
    /// Only the headers are needed.
    const READ_BYTES: u64 = 16 << 10;
    let mut cursor = BatchCursor::new(file, file.len()?, READ_BYTES);
    let mut position = 0;
    let mut last_batch = None;
    while let Ok(header) = cursor.parse_header(position)? {
        last_batch = Some((position, header));
        position += header.size();
    }
    let Some(magic) = cursor.legacy_magic(position)? else { return Ok(None) };
    // If the last batch has a corrupt length, `position` may be inside a record's value, which can hold a v0 or v1
    // message. Trust the position only if that batch is intact.
    if let Some((start, header)) = last_batch
        && cursor.verify_contents(start, header)?.is_err()
    {
        return Ok(None);
    }
    Ok(Some((position, magic)))
}

fn is_zeros(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    // Comparing slices is much faster than testing each byte.
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}

/// The result of checking a batch's base offset against the following batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BaseOffsetCheck {
    Valid,
    Corrupt,
    /// Either this base offset is corrupt, or that of the next batch.
    Ambiguous,
}

/// Checks the base offset of the otherwise valid batch at `position` against the following batches.
///
/// This is the only way to detect a wrong base offset when `expected` is not exact, that is, in a log with gaps or
/// after corruption. The base offset counts as valid unless the following batches are evidence against it.
pub(super) fn compare_with_successors(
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
    let lower_bound = ExpectedOffset::at_least(expected.offset);
    if cursor.verify_batch(second_position, validator, lower_bound)?.is_err() {
        return Ok(BaseOffsetCheck::Valid);
    }
    // The offsets of this batch (the first) and the next (the second) conflict, so one of them is corrupt. The third
    // batch decides. Assume that the second directly follows the first: if the third's base offset does not fit that
    // assumption, the first is corrupt.
    //
    // Suppose that the first batch claims the offsets 40 to 49, and the second claims 20 to 29. If the first is right,
    // the second really has 50 to 59. A third batch at 60 fits that. One at 30 shows that the first is wrong.
    let third_position = second_position + second.size();
    let third = cursor.parse_header(third_position)?.ok().map(|third| third.base_offset());
    // Without a third batch, the base offset of the next segment takes its place.
    let Some(third) = third.or(validator.next_base_offset) else {
        // There is no third batch to decide, and the second batch's base offset may be torn. Trust the first if it
        // starts exactly at the expected offset.
        let is_trusted = header.base_offset() == expected.offset;
        return Ok(if is_trusted { BaseOffsetCheck::Valid } else { BaseOffsetCheck::Corrupt });
    };
    let offsets_in_second = second.next_offset().0 - second.base_offset().0;
    let expected_third = header.next_offset().plus(offsets_in_second);
    // `contiguous` means that the log has no gaps between offsets.
    if validator.contiguous {
        return Ok(if third == expected_third { BaseOffsetCheck::Valid } else { BaseOffsetCheck::Corrupt });
    }
    if third < expected_third {
        return Ok(BaseOffsetCheck::Corrupt);
    }
    // In a log with gaps, the third batch does not show which of the two is corrupt. Blame the batch for which a single
    // flipped bit in its base offset explains the conflict.
    //
    // Suppose that the first batch may start at 32 or later, and claims 48 to 57. The second claims 50 to 59, and the
    // third starts at 100. One flipped bit moves the first to 32, and another moves the second to 58. Either resolves
    // the conflict, so the result is ambiguous.
    if !fits_after_bit_flip(header, expected.offset..second.base_offset()) {
        return Ok(BaseOffsetCheck::Valid);
    }
    let may_be_second = fits_after_bit_flip(&second, header.next_offset()..third);
    Ok(if may_be_second { BaseOffsetCheck::Ambiguous } else { BaseOffsetCheck::Corrupt })
}

/// Returns whether flipping one bit of its base offset would move a batch entirely into `offsets`.
fn fits_after_bit_flip(header: &BatchHeader, offsets: Range<Offset>) -> bool {
    let count = header.next_offset().0 - header.base_offset().0;
    (0..63).any(|bit| {
        let base = header.base_offset().0 ^ (1 << bit);
        offsets.start.0 <= base && base.saturating_add(count) <= offsets.end.0
    })
}
