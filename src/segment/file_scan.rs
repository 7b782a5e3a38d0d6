//! Checks every batch of a `.log` file without opening its segment, so that nothing is written.

use std::io;
use std::ops::Range;

use crc_fast::{CrcAlgorithm, Digest};

use super::bounds::ReadBounds;
use super::scan::{BatchCursor, find_next_valid_batch};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Corruption;
use crate::record::header::{BatchHeader, CRC_DATA_START};
use crate::storage::StorageFile;
use crate::types::Offset;

/// The size of one read. It is small enough for the data to stay in the processor's cache until it is checksummed.
const CHUNK_BYTES: u64 = 512 << 10;
/// The size of the largest batch that is loaded before its checksum is verified. A larger batch is first checksummed in
/// chunks, so that a corrupt length field cannot cause a huge allocation.
const MAX_UNCONFIRMED_BYTES: u64 = 4 << 20;
/// The most bytes to read when checking for a v0 or v1 message, whose length field may be corrupt.
const MAX_LEGACY_BYTES: u64 = 64 << 20;

/// Splits a file into [`Region`]s.
pub(crate) struct FileScan<'a> {
    cursor: BatchCursor<'a>,
    validator: BatchValidator<'a>,
    expected: ExpectedOffset,
    /// The byte positions that have not been scanned yet.
    remaining: Range<u64>,
    /// Whether to accept offsets more than 2^31 − 1 above the segment's base offset.
    allows_overflow: bool,
}

/// A part of a `.log` file.
pub(crate) enum Region<'a> {
    /// A valid batch: its header and all of its bytes.
    Batch(BatchHeader, &'a [u8]),
    /// Invalid bytes up to the next valid batch, whose base offset is `resume_offset`, or to the end of the file.
    Corrupt { reason: Corruption, resume_offset: Option<Offset> },
    /// Zeros up to the end of the file.
    Zeros,
    /// A message in Kafka's v0 or v1 format, which ends the scan.
    Legacy,
}

impl<'a> FileScan<'a> {
    /// Starts a scan of the segment whose base offset is `base`.
    ///
    /// If `allows_overflow` is set, accepts offsets more than 2^31 − 1 above `base`. They do not fit in an index entry,
    /// but old Kafka brokers could write them.
    pub(crate) fn new(
        file: &'a dyn StorageFile,
        base: Offset,
        bounds: &ReadBounds<'a>,
        allows_overflow: bool,
    ) -> io::Result<Self> {
        let (len, validator) = (file.len()?, BatchValidator::with_bounds(base, bounds));
        let (cursor, expected) = (BatchCursor::new(file, len, CHUNK_BYTES), validator.expected_at_start());
        Ok(Self { cursor, validator, expected, remaining: 0..len, allows_overflow })
    }

    /// Returns the next region and its byte positions.
    pub(crate) fn next_region(&mut self) -> io::Result<Option<(Range<u64>, Region<'_>)>> {
        let Range { start, end } = self.remaining;
        if start >= end {
            return Ok(None);
        }
        let (next, region) = match self.verify(start)? {
            Ok(header) => {
                self.expected = self.validator.expected_after(&header);
                (start + header.size(), Region::Batch(header, self.cursor.read_bytes(start, header.size())?))
            }
            Err(_) if self.cursor.is_zero_filled(start)? => (end, Region::Zeros),
            Err(_) if self.is_legacy(start)? => (end, Region::Legacy),
            Err(reason) => {
                self.expected.exact = false;
                let next =
                    find_next_valid_batch(self.cursor.file(), end, start, &self.validator, self.expected, |_| None)?;
                let header = next.map(|next| self.cursor.parse_header(next)).transpose()?.and_then(Result::ok);
                (
                    next.unwrap_or(end),
                    Region::Corrupt { reason, resume_offset: header.map(|header| header.base_offset()) },
                )
            }
        };
        self.remaining.start = next;
        Ok(Some((start..next, region)))
    }

    fn is_legacy(&self, position: u64) -> io::Result<bool> {
        let end = self.remaining.end.min(position + MAX_LEGACY_BYTES);
        Ok(BatchCursor::new(self.cursor.file(), end, 0).legacy_magic(position)?.is_some())
    }

    /// Verifies the batch at `position`. The outer error is a failed read. The inner error means that the batch is
    /// corrupt.
    fn verify(&mut self, position: u64) -> io::Result<Result<BatchHeader, Corruption>> {
        let Ok(header) = self.cursor.parse_header(position)? else { return self.cursor.parse_header(position) };
        if header.size() > MAX_UNCONFIRMED_BYTES {
            let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
            let (mut from, end) = (position + CRC_DATA_START as u64, position + header.size());
            while from < end {
                digest.update(self.cursor.read_bytes(from, CHUNK_BYTES.min(end - from))?);
                from += CHUNK_BYTES;
            }
            let (computed, stored) = (u32::try_from(digest.finalize()).unwrap_or_default(), header.checksum());
            if computed != stored {
                return Ok(Err(Corruption::Checksum { computed, stored }));
            }
        }
        let mut validator = self.validator;
        // Accept an overflowing offset by validating the batch against its own base offset. Do not do so if the next
        // batch goes back to a lower offset, which indicates that this base offset is corrupt.
        if self.allows_overflow
            && !self
                .cursor
                .parse_header(position + header.size())?
                .is_ok_and(|next| next.base_offset() < header.next_offset())
        {
            validator.base_offset = header.base_offset();
        }
        self.cursor.verify_with_lookahead(position, &validator, self.expected)
    }
}
