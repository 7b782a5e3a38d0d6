//! Walks the batches of a `.log` file in order, without opening its segment. Everything that reads a whole file uses
//! this scan, so that recovery, verification and copies agree on which batches are valid.

use std::io;
use std::ops::Range;

use crc_fast::{CrcAlgorithm, Digest};

use super::bounds::ReadBounds;
use super::index::offset_index::IndexEntry;
use super::scan::{BatchCursor, find_next_valid_batch};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Corruption;
use crate::record::header::{BatchHeader, CRC_DATA_START, HEADER_BYTES};
use crate::storage::StorageFile;
use crate::types::Offset;

/// The size of one read. It is small enough for the data to stay in the processor's cache until it is checksummed.
const CHUNK_BYTES: u64 = 512 << 10;
/// The size of the largest batch that is loaded before its checksum is verified. A larger batch is first checksummed in
/// chunks, so that a corrupt length field cannot cause a huge allocation.
const MAX_UNCONFIRMED_BYTES: u64 = 4 << 20;
/// The most bytes to read when checking for a v0 or v1 message, whose length field may be corrupt.
const MAX_LEGACY_BYTES: u64 = 64 << 20;

/// Splits a `.log` file into valid batches and the [`Region`]s between them. It writes nothing and takes no lock.
///
/// A batch is valid if its checksum matches, and its offsets and leader epoch fit the segment and the batches around
/// it.
///
/// ```
/// use taffrail::segment::{FileScan, ReadBounds, Region};
/// use taffrail::storage::{FileStorage, Storage};
/// use taffrail::Offset;
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("00000000000000000100.log");
/// # std::fs::write(&path, [])?;
///
/// let file = FileStorage::new().open_read_only(&path)?;
/// let mut scan = FileScan::new(&*file, Offset(100), &ReadBounds::default())?;
/// while let Some((bytes, region)) = scan.next_region()? {
///     if let Region::Corrupt { reason, .. } = region {
///         println!("bytes {bytes:?} are corrupt: {reason}");
///     }
/// }
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct FileScan<'a> {
    cursor: BatchCursor<'a>,
    validator: BatchValidator<'a>,
    expected: ExpectedOffset,
    /// The byte positions that have not been scanned yet.
    remaining: Range<u64>,
    /// Whether to accept offsets more than 2^31 − 1 above the segment's base offset.
    allows_overflow: bool,
    /// See [`Self::set_synced_offset`].
    synced_offset: Offset,
    /// Whether bytes were skipped since the last valid batch, so that `expected` is only a lower bound.
    follows_corruption: bool,
}

/// A part of a `.log` file, returned by [`FileScan::next_region`].
#[derive(Debug)]
pub enum Region<'a> {
    /// A valid batch: its header and all of its bytes.
    Batch(BatchHeader, &'a [u8]),
    /// Invalid bytes up to the next valid batch, or to the end of the file.
    #[non_exhaustive]
    Corrupt {
        /// The reason that no valid batch starts at the first of these bytes.
        reason: Corruption,
        /// The base offset of the next valid batch, if there is one.
        resume_offset: Option<Offset>,
    },
    /// Zeros up to the end of the file, as preallocation leaves them.
    Zeros,
    /// Messages in Kafka's v0 or v1 format, up to the next valid batch or to the end of the file.
    Legacy,
}

impl<'a> FileScan<'a> {
    /// Starts a scan of the segment whose base offset is `base`, up to the current length of `file`. Of `bounds`, only
    /// `next_base_offset`, `leader_epochs` and `contiguous` apply.
    ///
    /// # Errors
    ///
    /// Fails if the length of the file cannot be read.
    pub fn new(file: &'a dyn StorageFile, base: Offset, bounds: &ReadBounds<'a>) -> io::Result<Self> {
        Ok(Self::with_len(file, file.len()?, base, bounds))
    }

    /// Starts a scan of the first `len` bytes of `file`.
    pub(crate) fn with_len(file: &'a dyn StorageFile, len: u64, base: Offset, bounds: &ReadBounds<'a>) -> Self {
        let validator = BatchValidator::with_bounds(base, bounds);
        Self {
            cursor: BatchCursor::new(file, len, CHUNK_BYTES),
            validator,
            expected: validator.expected_at_start(),
            remaining: 0..len,
            allows_overflow: false,
            synced_offset: Offset::ZERO,
            follows_corruption: false,
        }
    }

    /// Accepts offsets more than 2^31 − 1 above the segment's base offset. They do not fit in an index entry, but old
    /// Kafka brokers could write them.
    pub const fn allow_overflow(&mut self) {
        self.allows_overflow = true;
    }

    /// Tells the scan of the last segment an offset at which the log once ended.
    ///
    /// In a log with gaps, nothing else bounds the base offset of the last batch. If that batch follows a gap, and it
    /// or the gap spans this offset, its base offset is corrupt.
    pub(crate) const fn set_synced_offset(&mut self, offset: Offset) {
        self.synced_offset = offset;
    }

    /// Sets the size of one read from the file.
    pub(crate) const fn set_chunk_bytes(&mut self, bytes: u64) {
        self.cursor.chunk_bytes = bytes;
    }

    /// Returns the next region and its byte positions, or `None` at the end of the file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn next_region(&mut self) -> io::Result<Option<(Range<u64>, Region<'_>)>> {
        if self.is_at_end() {
            return Ok(None);
        }
        let start = self.position();
        let region = match self.verify()? {
            Ok(header) => {
                self.advance(&header);
                Region::Batch(header, self.cursor.read_bytes(start, header.size())?)
            }
            Err(reason) => self.skip_invalid_region(reason)?,
        };
        Ok(Some((start..self.remaining.start, region)))
    }

    /// Classifies the invalid bytes at the current position and moves past them.
    fn skip_invalid_region(&mut self, reason: Corruption) -> io::Result<Region<'static>> {
        if self.cursor.is_zero_filled(self.remaining.start)? {
            self.remaining.start = self.remaining.end;
            return Ok(Region::Zeros);
        }
        if self.is_legacy()? {
            self.skip_corruption()?;
            return Ok(Region::Legacy);
        }
        let resume_offset = self.skip_corruption()?;
        Ok(Region::Corrupt { reason, resume_offset })
    }

    /// Returns the byte position of the next batch.
    pub(crate) const fn position(&self) -> u64 {
        self.remaining.start
    }

    /// Returns the lowest base offset that the next batch can have.
    pub(crate) const fn next_offset(&self) -> Offset {
        self.expected.offset
    }

    pub(crate) const fn is_at_end(&self) -> bool {
        self.remaining.start >= self.remaining.end
    }

    /// Returns whether the place of the next batch's header holds only zeros.
    pub(crate) fn is_at_zeros(&mut self) -> io::Result<bool> {
        let header = self.cursor.read_bytes(self.remaining.start, HEADER_BYTES as u64)?;
        Ok(header.iter().all(|byte| *byte == 0))
    }

    /// Moves forward to the batch that ends at `entry.offset`, if valid headers lead there from `entry.position`.
    /// Returns whether it did. Such an entry confirms the batch's base offset, which its checksum does not cover.
    pub(crate) fn seek(&mut self, entry: IndexEntry) -> io::Result<bool> {
        if entry.position <= self.position() {
            return Ok(false);
        }
        let mut position = entry.position;
        let mut expected = ExpectedOffset { offset: self.expected.offset, exact: false };
        while let Ok(header) = self.cursor.read_header(position, &self.validator, expected)? {
            if header.last_offset() > entry.offset {
                break;
            }
            if header.last_offset() == entry.offset {
                self.remaining.start = position;
                self.expected = ExpectedOffset { offset: header.base_offset(), exact: true };
                return Ok(true);
            }
            position += header.size();
            expected = self.validator.expected_after(&header);
        }
        Ok(false)
    }

    /// Returns the next batch without moving past it. The inner error means that the batch is corrupt, and is
    /// [`Corruption::Missing`] at the end of the file.
    pub(crate) fn peek(&mut self) -> io::Result<Result<(BatchHeader, &[u8]), Corruption>> {
        match self.verify()? {
            Ok(header) => Ok(Ok((header, self.cursor.read_bytes(self.remaining.start, header.size())?))),
            Err(reason) => Ok(Err(reason)),
        }
    }

    /// Returns the header of the next batch if it is valid. Unlike [`Self::peek`], normally skips the checksum.
    pub(super) fn peek_header(&mut self) -> io::Result<Option<BatchHeader>> {
        let position = self.position();
        let header = self.cursor.read_header_with_lookahead(position, &self.validator, self.expected)?;
        Ok(header.ok())
    }

    /// Moves past the next batch, which has `header`.
    pub(crate) fn advance(&mut self, header: &BatchHeader) {
        self.remaining.start += header.size();
        self.expected = self.validator.expected_after(header);
        self.follows_corruption = false;
    }

    /// Returns the position of the first valid batch after the next one, which is corrupt.
    pub(crate) fn find_next_valid_batch(&self) -> io::Result<Option<u64>> {
        if self.is_at_end() {
            return Ok(None);
        }
        let Range { start, end } = self.remaining;
        find_next_valid_batch(self.cursor.file(), end, start, &self.validator, self.expected, |_| None)
    }

    /// Moves from a corrupt batch to the next valid one, and returns its base offset. Moves to the end of the file if
    /// there is none.
    pub(crate) fn skip_corruption(&mut self) -> io::Result<Option<Offset>> {
        self.remaining.start = self.find_next_valid_batch()?.unwrap_or(self.remaining.end);
        self.expected.exact = false;
        self.follows_corruption = true;
        let header = self.cursor.parse_header(self.remaining.start)?;
        Ok(header.ok().map(|header| header.base_offset()))
    }

    /// Makes the next call read the file again, in case another process has changed it.
    pub(crate) fn discard_buffer(&mut self) {
        self.cursor = BatchCursor::new(self.cursor.file(), self.remaining.end, self.cursor.chunk_bytes);
    }

    fn is_legacy(&self) -> io::Result<bool> {
        let end = self.remaining.end.min(self.position() + MAX_LEGACY_BYTES);
        let mut cursor = BatchCursor::new(self.cursor.file(), end, 0);
        let magic = cursor.legacy_magic(self.position())?;
        Ok(magic.is_some())
    }

    /// Verifies the next batch. The outer error is a failed read. The inner error means that the batch is corrupt.
    fn verify(&mut self) -> io::Result<Result<BatchHeader, Corruption>> {
        if self.is_at_end() {
            return Ok(Err(Corruption::Missing));
        }
        let position = self.position();
        let header = match self.cursor.parse_header(position)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if header.size() > MAX_UNCONFIRMED_BYTES {
            let computed = self.checksum_in_chunks(&header)?;
            if computed != header.checksum() {
                return Ok(Err(Corruption::Checksum { computed, stored: header.checksum() }));
            }
        }
        let mut validator = self.validator;
        // Accept an overflowing offset by validating the batch against its own base offset. Do not do so if the next
        // batch goes back to a lower offset, which indicates that this base offset is corrupt.
        if self.allows_overflow {
            let successor = self.successor_base_offset(&header)?;
            let goes_back = successor.is_some_and(|next| next < header.next_offset());
            if !goes_back {
                validator.base_offset = header.base_offset();
            }
        }
        let header = match self.cursor.verify_with_lookahead(position, &validator, self.expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if self.skips_synced_offset(&header) {
            let successor = self.successor_base_offset(&header)?;
            let is_confirmed = successor.is_some_and(|next| next >= header.next_offset());
            if !is_confirmed {
                let found = header.base_offset().to_i64();
                return Ok(Err(Corruption::UnexpectedBaseOffset { found, expected: self.expected.offset }));
            }
        }
        Ok(Ok(header))
    }

    fn checksum_in_chunks(&mut self, header: &BatchHeader) -> io::Result<u32> {
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        let mut from = self.position() + CRC_DATA_START as u64;
        let end = self.position() + header.size();
        while from < end {
            digest.update(self.cursor.read_bytes(from, CHUNK_BYTES.min(end - from))?);
            from += CHUNK_BYTES;
        }
        Ok(u32::try_from(digest.finalize()).unwrap_or_default())
    }

    /// Returns the base offset in the header that follows the next batch, which has `header`.
    fn successor_base_offset(&mut self, header: &BatchHeader) -> io::Result<Option<Offset>> {
        let successor = self.cursor.parse_header(self.remaining.start + header.size())?;
        Ok(successor.ok().map(|successor| successor.base_offset()))
    }

    /// Returns whether the next batch follows a gap, and no batch would end at the synced offset if it were valid.
    fn skips_synced_offset(&self, header: &BatchHeader) -> bool {
        let previous_end = self.expected.offset;
        !self.follows_corruption
            && previous_end < header.base_offset()
            && previous_end < self.synced_offset
            && self.synced_offset < header.next_offset()
    }
}
