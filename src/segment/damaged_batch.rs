//! Works out where an invalid batch ends, and whether an incomplete write explains it.
//!
//! A write can be incomplete in two ways. An *interrupted write* is what a killed process leaves: the start of a batch,
//! followed only by zeros. A *failed write* leaves a single batch, any parts of which may be missing. A complete batch
//! with a flipped bit is neither of these, but corruption.
//!
//! Three things indicate the end of a batch, and none is enough alone:
//!
//! - The length field. The checksum does not cover it, so it can be wrong unnoticed.
//! - The position at which the checksum matches. A sender can choose a record's value so that the checksum also matches
//!   at an earlier position.
//! - The position that the lengths of the records add up to. The contents of a value cannot influence it, but it is
//!   unknown if the records are compressed.

use std::io;
use std::ops::Range;

use super::scan::{BatchCursor, VERIFY_CHUNK_BYTES};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Error;
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, CRC_DATA_START, HEADER_BYTES};
use crate::record::varint;
use crate::storage::unreadable::if_readable;
use crate::types::Offset;

/// The size of the base offset and the length field, which the length does not include.
const LOG_OVERHEAD: u64 = 12;
/// The length of a record without key, value and headers.
const MIN_RECORD_LENGTH: u64 = 6;
const MAX_VARINT_BYTES: u64 = 5;
/// Limits the bytes that are examined to find other ends at which the checksum matches.
const MAX_SEARCH_BYTES: u64 = 64 << 20;
/// Limits the number of such ends that are tried. Only a forged batch has more than one.
const MAX_CHECKSUM_MATCHES: usize = 8;
const MAX_DECOMPRESSED_BYTES: usize = 64 << 20;
/// The offsets of one segment differ by at most this much.
const MAX_OFFSET_GAP: u64 = i32::MAX.unsigned_abs() as u64;
/// The polynomial of CRC-32C, with its bits reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The header of an invalid batch. Any of its fields may be wrong.
pub(super) struct DamagedBatch {
    position: u64,
    header: [u8; HEADER_BYTES],
}

/// The byte position at which a [`DamagedBatch`] ends. A scan may resume at an exact end, but not at a lower bound.
pub(super) enum BatchEnd {
    Exactly(u64),
    AtLeast(u64),
}

impl BatchEnd {
    /// Returns the earliest position at which the batch can end.
    pub(super) const fn position(&self) -> u64 {
        match *self {
            Self::Exactly(position) | Self::AtLeast(position) => position,
        }
    }
}

impl DamagedBatch {
    /// Returns `None` if the header is incomplete or unreadable.
    pub(super) fn read(cursor: &mut BatchCursor<'_>, position: u64) -> io::Result<Option<Self>> {
        let bytes = if_readable(cursor.read_bytes(position, HEADER_BYTES as u64))?;
        Ok(bytes.unwrap_or_default().first_chunk().map(|header| Self { position, header: *header }))
    }

    /// Returns the end according to the length field.
    pub(super) fn declared_end(&self) -> u64 {
        self.position + LOG_OVERHEAD + u64::from(self.length())
    }

    /// Finds the end of the batch, whose base offset should be `expected`. The search for a position at which the
    /// checksum matches stops at byte `limit`.
    ///
    /// The batch is *intact up to* a position if its checksum matches and its records are valid when it ends there.
    pub(super) fn end(
        &self,
        cursor: &mut BatchCursor<'_>,
        validator: &BatchValidator<'_>,
        expected: ExpectedOffset,
        limit: u64,
    ) -> io::Result<BatchEnd> {
        let declared_end = self.declared_end();
        let unknown = BatchEnd::AtLeast(self.position + 1);
        // Trust the lengths of the records if the length field or the checksum agrees with them.
        if let Some(end) = self.end_of_records(cursor)? {
            if end == declared_end || self.is_intact_up_to(cursor, end)? {
                return Ok(BatchEnd::Exactly(end));
            }
            // If the next batch seems to start where the records end, the length field is probably wrong. However, that
            // next batch may be part of a record's value, so neither position is certain.
            if self.offsets_continue_at(cursor, validator, end)? {
                return Ok(unknown);
            }
        }
        // If the batch is intact up to its declared end, only a field outside the checksum is damaged.
        if self.is_intact_up_to(cursor, declared_end)? {
            return Ok(BatchEnd::Exactly(declared_end));
        }
        // The contents are damaged or the length is wrong. If the base offset is wrong as well, these bytes may not be
        // a header at all.
        if !self.has_base_offset(expected) {
            return Ok(unknown);
        }
        let matching_ends = self.ends_matching_checksum(cursor, limit)?;
        for end in &matching_ends {
            // The length field is damaged. This end is only a lower bound, because a Kafka client can pad a compressed
            // stream with bytes of its choice. The padding could hold a forged batch.
            if self.is_intact_up_to(cursor, *end)? {
                return Ok(BatchEnd::AtLeast(*end));
            }
        }
        if declared_end < self.records_start() {
            return Ok(unknown);
        }
        // Trust the length field if the checksum suggests no other end, and the next batch starts at the declared end.
        let matches_elsewhere = matching_ends.iter().any(|end| *end != declared_end);
        if !matches_elsewhere && self.offsets_continue_at(cursor, validator, declared_end)? {
            return Ok(BatchEnd::Exactly(declared_end));
        }
        if BatchHeader::parse(&self.header).is_ok() { Ok(BatchEnd::AtLeast(declared_end)) } else { Ok(unknown) }
    }

    /// Returns whether the bytes up to `written_end` can be the start of a valid batch. The file has only zeros from
    /// `written_end` onwards.
    pub(super) fn may_be_interrupted_write(&self, cursor: &mut BatchCursor<'_>, written_end: u64) -> io::Result<bool> {
        let declared_end = self.declared_end();
        if written_end >= declared_end || BatchHeader::parse(&self.header).is_err() {
            return Ok(false);
        }
        // The batch may be complete, with a length field that is too large. Collect the other ends that it could have.
        let other_ends = match self.end_of_records(cursor)? {
            // Data follows the last record, so the write did not stop inside the records.
            Some(end) if end < written_end => return Ok(false),
            Some(end) => vec![end],
            None if self.is_compressed() => self.ends_matching_checksum(cursor, declared_end)?,
            None => Vec::new(),
        };
        for end in other_ends {
            if self.is_intact_up_to(cursor, end)? {
                return Ok(false);
            }
        }
        // The file ends inside the batch.
        if declared_end > cursor.end() {
            return Ok(true);
        }
        self.lacks_last_bytes(cursor, written_end..declared_end)
    }

    /// Returns whether the checksum would match if the `zeros` at the end of the batch were other bytes. The zeros
    /// alone do not show that a write was interrupted, because most complete batches end in a zero too.
    fn lacks_last_bytes(&self, cursor: &mut BatchCursor<'_>, zeros: Range<u64>) -> io::Result<bool> {
        let mismatch = self.checksum_mismatch(cursor, zeros.end)?;
        if mismatch == 0 {
            return Ok(false);
        }
        // A CRC is linear. Running it backwards from the mismatch, over the length of the zeros, therefore yields the
        // 32 bits that would have to change from the first zero onwards, for the checksum to match.
        //
        // Suppose that the batch ends in two zeros. A `difference` of 0x0000_0741 means that the bytes 0x41 and 0x07
        // are missing there. A `difference` of 0x0003_0741 would need a third byte, so missing bytes cannot explain it.
        let zero_bits = (zeros.end - zeros.start) * 8;
        let difference = (0..zero_bits).fold(mismatch, |crc, _| unshift(crc));
        if zero_bits < u32::BITS.into() {
            return Ok(difference >> zero_bits == 0);
        }
        // With four or more zeros, some bytes in their place always make the checksum match, which proves nothing. If a
        // single flipped bit before the zeros also explains the mismatch, the batch is taken to be corrupt. If that bit
        // lies among the zeros, the write was interrupted just before it.
        let flipped_byte = self.find_flipped_byte(cursor, mismatch)?;
        Ok(flipped_byte.is_none_or(|position| zeros.contains(&position)))
    }

    /// Returns the position of the byte in which one flipped bit explains the checksum `mismatch` at the declared end.
    /// In a batch of 1 MiB, some bit explains one mismatch in 500 by chance, so the records must also be valid once
    /// that bit is corrected.
    fn find_flipped_byte(&self, cursor: &mut BatchCursor<'_>, mismatch: u32) -> io::Result<Option<u64>> {
        let len = self.declared_end() - self.checksummed_start();
        let Some(flipped) = find_flipped_bit(mismatch, len) else { return Ok(None) };
        let mut checksummed = cursor.read_bytes(self.checksummed_start(), len)?.to_vec();
        let mut checksum = self.checksum();
        let position = match flipped {
            FlippedBit::InChecksum => {
                checksum ^= mismatch;
                // The checksum is big-endian, and directly precedes the bytes that it covers.
                self.checksummed_start() - 1 - u64::from(mismatch.trailing_zeros() / 8)
            }
            FlippedBit::InData { index } => {
                let position = usize::try_from(index / 8).ok();
                let Some(byte) = position.and_then(|position| checksummed.get_mut(position)) else { return Ok(None) };
                *byte ^= 1 << (index % 8);
                self.checksummed_start() + index / 8
            }
        };
        Ok(has_valid_records(checksum, &checksummed).then_some(position))
    }

    /// Returns whether the bytes up to `written_end` can be a single batch with parts missing. The file has only zeros
    /// from `written_end` onwards, and the batch should start at the offset `expected`.
    pub(super) fn may_be_failed_write(
        &self,
        cursor: &mut BatchCursor<'_>,
        expected: Offset,
        written_end: u64,
    ) -> io::Result<bool> {
        if written_end - self.position > MAX_SEARCH_BYTES {
            return Ok(false);
        }
        let declared_end = self.declared_end();
        // A later header shows that more than one batch was written. If the records confirm the declared end, however,
        // a header before that end is only part of a value.
        let is_end_confirmed = self.end_of_records(cursor)? == Some(declared_end);
        if !is_end_confirmed && self.has_later_header(cursor, expected, written_end)? {
            return Ok(false);
        }
        let lacks_length = self.length() == 0;
        if lacks_length {
            return Ok(true);
        }
        // Data follows the batch, so it was not the last write.
        if declared_end < written_end {
            return Ok(false);
        }
        for end in self.ends_matching_checksum(cursor, declared_end)? {
            if self.is_intact_up_to(cursor, end)? {
                // All bytes that the checksum covers were written. The only missing part that is accepted then is the
                // base offset.
                return Ok(end == declared_end && self.lacks_base_offset(expected));
            }
        }
        // The file ends inside the batch.
        if declared_end > cursor.end() {
            return Ok(true);
        }
        let mismatch = self.checksum_mismatch(cursor, declared_end)?;
        let has_flipped_bit = self.find_flipped_byte(cursor, mismatch)?.is_some();
        Ok(!has_flipped_bit)
    }

    /// Returns whether a batch with offsets above `expected` seems to start before `written_end`. Such a header may be
    /// part of a value, so it only serves as a sign of corruption. No scan resumes there.
    fn has_later_header(&self, cursor: &mut BatchCursor<'_>, expected: Offset, written_end: u64) -> io::Result<bool> {
        let max_size = cursor.end() - self.records_start();
        let written = cursor.read_bytes(self.position, written_end - self.position)?;
        let later_offsets = expected.plus(1)..expected.plus(MAX_OFFSET_GAP);
        let mut headers = written.windows(HEADER_BYTES).skip(HEADER_BYTES).flat_map(BatchHeader::parse);
        Ok(headers.any(|header| later_offsets.contains(&header.base_offset()) && header.size() <= max_size))
    }

    /// Returns whether the base offset seems to be unwritten: it is zero instead of `expected`. If `expected` has only
    /// one bit set, as 64 has, a flipped bit explains the zero too, and the result is `false`.
    fn lacks_base_offset(&self, expected: Offset) -> bool {
        self.base_offset() == Offset::ZERO && expected.0.count_ones() > 1
    }

    /// Returns whether the records lead beyond the declared end, and are intact up to there.
    pub(super) fn is_longer_than_declared(&self, cursor: &mut BatchCursor<'_>) -> io::Result<bool> {
        match self.end_of_records(cursor)? {
            Some(end) if end > self.declared_end() => self.is_intact_up_to(cursor, end),
            _ => Ok(false),
        }
    }

    /// Follows the lengths of the records. Returns `None` if they are compressed, invalid or unreadable.
    fn end_of_records(&self, cursor: &mut BatchCursor<'_>) -> io::Result<Option<u64>> {
        if self.is_compressed() {
            return Ok(None);
        }
        let mut position = self.records_start();
        for _ in 0..self.record_count() {
            let bytes = if_readable(cursor.read_bytes(position, MAX_VARINT_BYTES))?;
            let Some(size) = bytes.and_then(record_size) else { return Ok(None) };
            position += size;
        }
        Ok(Some(position))
    }

    /// Returns whether the checksum and the records are valid if the batch ends at `end`.
    fn is_intact_up_to(&self, cursor: &mut BatchCursor<'_>, end: u64) -> io::Result<bool> {
        if end < self.records_start() || end > cursor.end() {
            return Ok(false);
        }
        if if_readable(cursor.checksum(self.checksummed_start()..end))? != Some(self.checksum()) {
            return Ok(false);
        }
        let checksummed = cursor.read_bytes(self.checksummed_start(), end - self.checksummed_start())?;
        Ok(has_valid_records(self.checksum(), checksummed))
    }

    /// Returns the bits in which the stored checksum differs from that of the bytes up to `end`.
    fn checksum_mismatch(&self, cursor: &mut BatchCursor<'_>, end: u64) -> io::Result<u32> {
        Ok(cursor.checksum(self.checksummed_start()..end)? ^ self.checksum())
    }

    /// Returns the ends up to byte `limit` at which the checksum matches. Stops at unreadable bytes.
    fn ends_matching_checksum(&self, cursor: &mut BatchCursor<'_>, limit: u64) -> io::Result<Vec<u64>> {
        let table: Vec<u32> = (0..256).map(|byte| (0..8).fold(byte, |crc, _| shift(crc))).collect();
        let limit = limit.min(self.position + MAX_SEARCH_BYTES);
        // A CRC-32C inverts its state at the end, so compare the running state with the inverted checksum.
        let wanted = !self.checksum();
        let mut ends = Vec::new();
        let mut crc = u32::MAX;
        let mut position = self.checksummed_start();
        while position < limit {
            let chunk = if_readable(cursor.read_bytes(position, VERIFY_CHUNK_BYTES.min(limit - position)))?;
            let Some(chunk @ [_, ..]) = chunk else { break };
            for byte in chunk {
                crc = (crc >> 8) ^ table[usize::from(crc.to_le_bytes()[0] ^ byte)];
                position += 1;
                if crc == wanted && ends.len() < MAX_CHECKSUM_MATCHES {
                    ends.push(position);
                }
            }
        }
        Ok(ends)
    }

    /// Returns whether there is a header at `position` whose offsets follow those of this batch.
    fn offsets_continue_at(
        &self,
        cursor: &mut BatchCursor<'_>,
        validator: &BatchValidator<'_>,
        position: u64,
    ) -> io::Result<bool> {
        let Ok(next) = cursor.parse_header(position)? else { return Ok(false) };
        let Some(distance) = next.base_offset().0.checked_sub(self.base_offset().0) else { return Ok(false) };
        // Either the last offset delta or the record count may be the damaged field.
        let counts = [u64::from(self.last_offset_delta()) + 1, self.record_count().into()];
        let allows_gaps = !validator.contiguous;
        Ok(counts.into_iter().any(|count| distance == count || (distance > count && allows_gaps)))
    }

    fn has_base_offset(&self, expected: ExpectedOffset) -> bool {
        let max_gap = if expected.exact { 0 } else { MAX_OFFSET_GAP };
        (expected.offset..=expected.offset.plus(max_gap)).contains(&self.base_offset())
    }

    const fn checksummed_start(&self) -> u64 {
        self.position + CRC_DATA_START as u64
    }

    const fn records_start(&self) -> u64 {
        self.position + HEADER_BYTES as u64
    }

    fn base_offset(&self) -> Offset {
        Offset(u64::from_be_bytes(std::array::from_fn(|i| self.header[i])))
    }

    fn length(&self) -> u32 {
        self.field(8)
    }

    fn checksum(&self) -> u32 {
        self.field(17)
    }

    const fn is_compressed(&self) -> bool {
        self.header[22] & 0b111 != 0
    }

    fn last_offset_delta(&self) -> u32 {
        self.field(23)
    }

    fn record_count(&self) -> u32 {
        self.field(57)
    }

    /// Returns the four bytes from `start`. `record/header.rs` has the layout.
    fn field(&self, start: usize) -> u32 {
        u32::from_be_bytes(std::array::from_fn(|i| self.header[start + i]))
    }
}

/// Returns whether `batch` is long enough for `count` uncompressed records.
pub(super) fn holds_records(batch: &[u8], count: u32) -> bool {
    let mut rest = batch.get(HEADER_BYTES..).unwrap_or_default();
    for _ in 0..count {
        let size = record_size(rest).and_then(|size| usize::try_from(size).ok());
        let Some(following) = size.and_then(|size| rest.get(size..)) else { return false };
        rest = following;
    }
    true
}

/// Returns the size of the record that starts `bytes`, including its length field.
#[inline]
fn record_size(bytes: &[u8]) -> Option<u64> {
    let mut rest = bytes;
    let length = u64::try_from(varint::read_i32(&mut rest)?).ok()?;
    if length < MIN_RECORD_LENGTH { None } else { Some((bytes.len() - rest.len()) as u64 + length) }
}

/// Returns whether `checksummed`, the part of a batch that `checksum` covers, holds valid records.
fn has_valid_records(checksum: u32, checksummed: &[u8]) -> bool {
    let size = (CRC_DATA_START + checksummed.len()) as u64;
    let Ok(length) = u32::try_from(size - LOG_OVERHEAD) else { return false };
    // Supply the base offset, length, leader epoch and magic byte, which the checksum does not cover.
    let parts = [&[0; 8][..], &length.to_be_bytes(), &[0, 0, 0, 0, 2], &checksum.to_be_bytes(), checksummed];
    let parsed = Batches::parse(parts.concat().into(), MAX_DECOMPRESSED_BYTES);
    // Any other error means that this build cannot decompress the records.
    !matches!(parsed, Err(Error::InvalidBatch { .. }))
}

/// The place of the one bit that makes a checksum wrong.
enum FlippedBit {
    InChecksum,
    /// `index` counts from the lowest bit of the first byte that the checksum covers.
    InData {
        index: u64,
    },
}

/// Finds the bit, in the checksum or in the `len` bytes that it covers, that explains `mismatch`.
fn find_flipped_bit(mismatch: u32, len: u64) -> Option<FlippedBit> {
    if mismatch.is_power_of_two() {
        return Some(FlippedBit::InChecksum);
    }
    let mut difference = mismatch;
    for index in (0..len * 8).rev() {
        difference = unshift(difference);
        if difference == 1 {
            return Some(FlippedBit::InData { index });
        }
    }
    None
}

/// Advances a CRC-32C by one zero bit.
const fn shift(crc: u32) -> u32 {
    if crc & 1 == 0 { crc >> 1 } else { (crc >> 1) ^ POLYNOMIAL }
}

/// Undoes [`shift`].
const fn unshift(crc: u32) -> u32 {
    if crc >> 31 == 0 { crc << 1 } else { ((crc ^ POLYNOMIAL) << 1) | 1 }
}
