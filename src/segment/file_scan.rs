//! Walks the batches of a `.log` file in order, without opening its segment. Recovery, verification, copies, index
//! builds and searches all use this scan, so that they agree on which batches are valid. Only reads by offset have
//! their own loops (`read_batches.rs` and `plain_records.rs`), which return the buffer that they read.
//!
//! Start with `next_region` and `verify`. The other methods are single steps, for callers with a loop of their own.
//!
//! `src/guide/design/durability_and_recovery.md` explains the design.

use std::fmt;
use std::io;
use std::ops::Range;

use super::bounds::ReadBounds;
use super::damaged_batch::{DamagedBatch, holds_records};
use super::index::offset_index::{IndexEntry, OffsetIndex};
use super::index::source::IndexSource;
use super::resume::{find_end, find_resume_position};
use super::scan::{BatchCursor, HEADER_CHUNK_BYTES};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Corruption;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::storage::StorageFile;
use crate::storage::unreadable::if_readable;
use crate::types::{Compression, Offset};

/// The size of one read. It is small enough for the data to stay in the processor's cache until it is checksummed.
const CHUNK_BYTES: u64 = 512 << 10;

/// Splits a `.log` file into valid batches and the [`Region`]s between them. It writes nothing and takes no lock.
///
/// A batch is valid if its checksum matches, and its offsets and leader epoch fit the segment and the batches around
/// it. A record's value can hold valid batches, so the scan never searches for one. After an invalid batch, it resumes
/// at that batch's end if the end is certain, and otherwise at an entry of the [offset index](Self::set_index).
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
pub struct FileScan<'a> {
    cursor: BatchCursor<'a>,
    validator: BatchValidator<'a>,
    expected: ExpectedOffset,
    index: IndexSource<'a>,
    /// The byte positions that have not been scanned yet.
    remaining: Range<u64>,
    /// Whether to accept offsets more than 2^31 − 1 above the segment's base offset.
    allows_overflow: bool,
    /// See [`Self::set_synced_offset`].
    synced_offset: Offset,
    /// Whether bytes were skipped since the last valid batch, so that `expected` is only a lower bound.
    follows_corruption: bool,
}

impl fmt::Debug for FileScan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileScan").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

/// A part of a `.log` file, returned by [`FileScan::next_region`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Region<'a> {
    /// A valid batch: its header and all of its bytes.
    Batch(BatchHeader, &'a [u8]),
    /// Invalid or unreadable bytes up to the batch at which the scan resumes, or to the end of the file.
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

/// What the following batch says about a batch's base offset, which the checksum does not cover.
#[derive(PartialEq, Eq)]
enum Successor {
    /// The following batch starts at or after the end of this one.
    Confirms,
    /// The following batch starts below the end of this one.
    Contradicts,
    /// No well-formed header follows.
    Missing,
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
        Self::with_validator(file, len, &validator, CHUNK_BYTES)
    }

    /// Starts a scan of the first `len` bytes of `file`, which reads `chunk_bytes` at a time.
    pub(super) fn with_validator(
        file: &'a dyn StorageFile,
        len: u64,
        validator: &BatchValidator<'a>,
        chunk_bytes: u64,
    ) -> Self {
        Self {
            cursor: BatchCursor::new(file, len, chunk_bytes),
            validator: *validator,
            expected: validator.expected_at_start(),
            index: IndexSource::None,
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

    /// Sets the segment's offset index. Without it, a destroyed batch header makes the rest of the file corrupt.
    pub fn set_index(&mut self, index: &'a OffsetIndex) {
        self.index = IndexSource::Borrowed(index);
    }

    /// Like [`Self::set_index`], for an index that is read only if it is needed.
    pub(crate) fn set_index_source(&mut self, index: IndexSource<'a>) {
        self.index = index;
    }

    /// Sets an offset at which the log once ended, and which must therefore be the end of a batch. This applies only to
    /// a scan of the last segment.
    ///
    /// The checksum does not cover a batch's base offset. If the log can have gaps between offsets, the previous batch
    /// gives only a lower bound, and the last batch has no successor to compare with. The scan therefore reports the
    /// last batch as corrupt if it follows a gap, and `offset` lies inside the gap or the batch.
    ///
    /// Suppose that `offset` is 100, the previous batch ends at 90, and the last batch claims to start at 218. No batch
    /// would end at 100, so the base offset 218 must be wrong.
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
    /// Fails if the file cannot be accessed. A bad block is a [`Region::Corrupt`] instead.
    pub fn next_region(&mut self) -> io::Result<Option<(Range<u64>, Region<'_>)>> {
        if self.is_at_end() {
            return Ok(None);
        }
        let start = self.position();
        let header = match self.verify()? {
            Ok(header) => header,
            Err(reason) => {
                let mut rescan = self.without_buffer();
                let region = self.skip_invalid_region(reason)?;
                let invalid = (start..self.position(), region);
                if self.is_at_end() {
                    return Ok(Some(invalid));
                }
                // The batch may have looked invalid only because a writer was still writing it into preallocated space.
                // The scan has since found a later batch, so that write would be complete by now. Read the batch again.
                let Ok(header) = rescan.verify()? else { return Ok(Some(invalid)) };
                *self = rescan;
                header
            }
        };
        self.advance(&header);
        let region = Region::Batch(header, self.cursor.read_bytes(start, header.size())?);
        Ok(Some((start..self.remaining.start, region)))
    }

    /// Returns a scan at the same position that reads the file again.
    pub(super) fn without_buffer(&self) -> Self {
        let cursor = BatchCursor::new(self.cursor.file(), self.remaining.end, self.cursor.chunk_bytes);
        Self { cursor, remaining: self.remaining.clone(), index: self.index.clone(), ..*self }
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

    /// Returns whether a valid message in Kafka's v0 or v1 format is next.
    pub(crate) fn is_legacy(&self) -> io::Result<bool> {
        Ok(self.legacy_magic()?.is_some())
    }

    /// Returns the magic byte of the next message, if [it has one of those formats](Self::is_legacy).
    pub(crate) fn legacy_magic(&self) -> io::Result<Option<i8>> {
        self.new_cursor().legacy_magic(self.position())
    }

    /// Moves forward to the batch that ends at `entry.offset`, if valid headers lead there from `entry.position`.
    /// Returns whether it did. Such an entry confirms the batch's base offset, which its checksum does not cover.
    pub(crate) fn seek(&mut self, entry: IndexEntry) -> io::Result<bool> {
        if entry.position <= self.position() {
            return Ok(false);
        }
        let previous_position = self.position();
        let previous_expected = self.expected;
        self.move_to(entry.position, ExpectedOffset::at_least(self.expected.offset));
        if let Some(header) = self.skip_to_batch_ending_at(entry.offset)? {
            self.expected = ExpectedOffset::exactly(header.base_offset());
            return Ok(true);
        }
        self.move_to(previous_position, previous_expected);
        Ok(false)
    }

    /// Continues the scan at byte `position`, where a batch with the `expected` base offset should start.
    pub(super) const fn move_to(&mut self, position: u64, expected: ExpectedOffset) {
        self.remaining.start = position;
        self.expected = expected;
    }

    /// Moves past the batches that end before `offset`. Returns the next header if valid headers lead to it, and its
    /// last offset is exactly `offset`.
    pub(super) fn skip_to_batch_ending_at(&mut self, offset: Offset) -> io::Result<Option<BatchHeader>> {
        while let Some(header) = self.peek_header()? {
            if header.last_offset() == offset {
                return Ok(Some(header));
            }
            if header.last_offset() > offset {
                break;
            }
            self.move_to(self.position() + header.size(), self.validator.expected_after(&header));
        }
        Ok(None)
    }

    /// Returns the next batch without moving past it. The inner error means that the batch is corrupt, and is
    /// [`Corruption::Missing`] at the end of the file.
    pub(crate) fn peek(&mut self) -> io::Result<Result<(BatchHeader, &[u8]), Corruption>> {
        match self.verify()? {
            Ok(header) => Ok(Ok((header, self.cursor.read_bytes(self.remaining.start, header.size())?))),
            Err(reason) => Ok(Err(reason)),
        }
    }

    /// Returns the next `len` bytes without moving past them, or fewer at the end of the file.
    pub(super) fn peek_bytes(&mut self, len: u64) -> io::Result<&[u8]> {
        self.cursor.read_bytes(self.remaining.start, len)
    }

    /// Returns the next header without checking its offsets, leader epoch or checksum. Returns `None` if it is
    /// malformed, or if its batch extends past the end of the file.
    pub(super) fn peek_unvalidated_header(&mut self) -> io::Result<Option<BatchHeader>> {
        let header = self.cursor.parse_header(self.remaining.start)?;
        Ok(header.ok())
    }

    /// Returns the next header, or `None` if it is invalid or the file has ended. Does not verify the checksum.
    #[inline]
    pub(crate) fn peek_header(&mut self) -> io::Result<Option<BatchHeader>> {
        if self.is_at_end() {
            return Ok(None);
        }
        let header = self.cursor.read_header(self.remaining.start, &self.validator, self.expected)?;
        Ok(header.ok())
    }

    /// Like [`Self::peek_header`], but verifies the whole batch if the header after it is not a valid successor. A scan
    /// that continues after corruption needs this, because a corrupt length or offset would make it reject valid
    /// batches.
    pub(super) fn peek_header_with_lookahead(&mut self) -> io::Result<Option<BatchHeader>> {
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

    /// Returns whether the invalid bytes at the current position are what a killed writer leaves: at most the start of
    /// the next batch, and then only zeros. Unreadable bytes never are.
    ///
    /// This reads the file again. If a writer is running, it may have completed the batch, and the result is `false`.
    pub(crate) fn is_interrupted_write(&self) -> io::Result<bool> {
        let mut cursor = self.new_cursor();
        let position = self.position();
        let Some(written_end) = if_readable(cursor.end_of_data(position))? else { return Ok(false) };
        if written_end < position + HEADER_BYTES as u64 {
            // The nonzero bytes end inside the header. That is also true of a complete batch without records, but
            // mistaking such a batch for an interrupted write loses no records.
            return Ok(if_readable(cursor.read_bytes(position, HEADER_BYTES as u64))?.is_some());
        }
        let Some(batch) = DamagedBatch::read(&mut cursor, position)? else { return Ok(false) };
        let is_interrupted = if_readable(batch.may_be_interrupted_write(&mut cursor, written_end))?;
        Ok(is_interrupted == Some(true))
    }

    /// Returns whether the invalid bytes at the current position may be what a failed last write leaves: any parts of
    /// one batch. A batch with a flipped bit is not.
    pub(crate) fn is_failed_write(&self) -> io::Result<bool> {
        let mut cursor = self.new_cursor();
        let Some(written_end) = if_readable(cursor.end_of_data(self.position()))? else { return Ok(false) };
        let Some(batch) = DamagedBatch::read(&mut cursor, self.position())? else { return Ok(false) };
        let is_failed = if_readable(batch.may_be_failed_write(&mut cursor, self.next_offset(), written_end))?;
        Ok(is_failed == Some(true))
    }

    /// Returns the position at which the scan would resume after the corrupt batch at the current position.
    pub(super) fn find_resume_position(&self) -> io::Result<Option<u64>> {
        if self.is_at_end() {
            return Ok(None);
        }
        let index = self.index_entries()?;
        find_resume_position(&mut self.new_cursor(), self.position(), &self.validator, self.expected, &index)
    }

    /// Returns the end offset of the valid batches that start where the corrupt batch at the current position seems to
    /// end, if there are any.
    ///
    /// Those batches may be part of a value in the corrupt batch, so the scan does not resume there. They may also be
    /// real, so recovery can use the result to avoid reusing their offsets.
    pub(super) fn apparent_end_offset(&self) -> io::Result<Option<Offset>> {
        let index = self.index_entries()?;
        let batch_end = find_end(&mut self.new_cursor(), self.position(), &self.validator, self.expected, &index)?;
        let mut scan = self.without_buffer();
        // The corrupt batch has taken at least one offset.
        scan.move_to(batch_end.position(), ExpectedOffset::at_least(self.next_offset().plus(1)));
        scan.follows_corruption = true;
        let mut end = None;
        while let Ok(header) = scan.verify()? {
            scan.advance(&header);
            end = Some(header.next_offset());
        }
        Ok(end)
    }

    /// Returns whether the corrupt batch at byte `position` has its full length, and at most zeros follow it.
    /// `min_offset` is the lowest base offset that it can have.
    pub(crate) fn is_last_batch(&self, position: u64, min_offset: Offset) -> io::Result<bool> {
        let mut cursor = self.new_cursor();
        let Some(batch) = DamagedBatch::read(&mut cursor, position)? else { return Ok(false) };
        let expected = ExpectedOffset::at_least(min_offset);
        let found_end = batch.end(&mut cursor, &self.validator, expected, self.remaining.end)?.position();
        // No batch ends inside its own header, so such a result means that no end was found.
        let is_unknown = found_end < position + HEADER_BYTES as u64;
        let end = if is_unknown { batch.declared_end() } else { found_end };
        let Some(written_end) = if_readable(cursor.end_of_data(position))? else { return Ok(false) };
        let has_full_length = end <= self.remaining.end;
        let only_zeros_follow = written_end <= end;
        Ok(has_full_length && only_zeros_follow)
    }

    /// Returns the unchecked entries of the offset index.
    pub(super) fn index_entries(&self) -> io::Result<Vec<IndexEntry>> {
        self.index.entries(self.validator.base_offset)
    }

    /// Moves from a corrupt batch to the valid one at which the scan can resume, and returns its base offset. Moves to
    /// the end of the file if there is none.
    pub(crate) fn skip_corruption(&mut self) -> io::Result<Option<Offset>> {
        self.remaining.start = self.find_resume_position()?.unwrap_or(self.remaining.end);
        self.expected.exact = false;
        self.follows_corruption = true;
        let header = self.peek_unvalidated_header()?;
        Ok(header.map(|header| header.base_offset()))
    }

    /// Returns whether the scan has skipped corruption to reach the next batch.
    pub(super) const fn follows_corruption(&self) -> bool {
        self.follows_corruption
    }

    fn new_cursor(&self) -> BatchCursor<'a> {
        BatchCursor::new(self.cursor.file(), self.remaining.end, HEADER_CHUNK_BYTES)
    }

    /// Makes the next call read the file again, in case another process has changed it.
    pub(crate) fn discard_buffer(&mut self) {
        *self = self.without_buffer();
    }

    /// Verifies the next batch. The outer error is a failed read. The inner error means that the batch is corrupt.
    pub(super) fn verify(&mut self) -> io::Result<Result<BatchHeader, Corruption>> {
        if self.is_at_end() {
            return Ok(Err(Corruption::Missing));
        }
        let position = self.position();
        let header = match self.cursor.parse_header(position)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let validator = self.validator_for(&header)?;
        let header = match self.cursor.verify_with_lookahead(position, &validator, self.expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if self.is_longer_than_declared(&header)? {
            // The field does not count its own 4 bytes, or the 8 of the base offset.
            return Ok(Err(Corruption::Header { field: "batchLength", value: header.size().cast_signed() - 12 }));
        }
        if self.skips_synced_offset(&header) && self.successor(&header)? != Successor::Confirms {
            let found = header.base_offset().to_i64();
            return Ok(Err(Corruption::UnexpectedBaseOffset { found, expected: self.expected.offset }));
        }
        Ok(Ok(header))
    }

    /// Returns the validator for the next batch, which has `header`.
    ///
    /// A validator rejects offsets more than 2^31 − 1 above its base offset. To [allow](Self::allow_overflow) them, it
    /// gets the batch's own base offset instead of the segment's. If the following batch goes back to a lower offset,
    /// however, the high offset may be corrupt, so the limit stays.
    #[inline]
    fn validator_for(&mut self, header: &BatchHeader) -> io::Result<BatchValidator<'a>> {
        let mut validator = self.validator;
        if self.allows_overflow && self.successor(header)? != Successor::Contradicts {
            validator.base_offset = header.base_offset();
        }
        Ok(validator)
    }

    /// Returns whether the records of the next batch extend past the length in its `header`. The checksum does not rule
    /// that out, because a sender can choose a value that makes it fit a shorter, damaged length too.
    fn is_longer_than_declared(&mut self, header: &BatchHeader) -> io::Result<bool> {
        if header.compression() != Compression::None
            || holds_records(self.peek_bytes(header.size())?, header.record_count())
        {
            return Ok(false);
        }
        match DamagedBatch::read(&mut self.cursor, self.remaining.start)? {
            Some(batch) => batch.is_longer_than_declared(&mut self.cursor),
            None => Ok(false),
        }
    }

    /// Compares the `header` of the batch at the current position with that of the batch after it.
    fn successor(&mut self, header: &BatchHeader) -> io::Result<Successor> {
        match self.cursor.parse_header(self.remaining.start + header.size())? {
            Ok(next) if next.base_offset() >= header.next_offset() => Ok(Successor::Confirms),
            Ok(_) => Ok(Successor::Contradicts),
            Err(_) => Ok(Successor::Missing),
        }
    }

    /// Returns whether the next batch follows a gap in the offsets, and `synced_offset` lies inside that gap or inside
    /// the batch. No batch would then end at `synced_offset`, although the log once ended there.
    fn skips_synced_offset(&self, header: &BatchHeader) -> bool {
        if self.follows_corruption {
            // A batch in the skipped bytes may have ended at `synced_offset`.
            return false;
        }
        let previous_end = self.expected.offset;
        let follows_gap = previous_end < header.base_offset();
        follows_gap && previous_end < self.synced_offset && self.synced_offset < header.next_offset()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::io::IoSlice;

    use super::*;
    use crate::record::builder::{BatchBuilder, Record};
    use crate::record::header::set_base_offset;
    use crate::storage::{MemoryStorage, Storage as _};

    #[test]
    fn batch_that_is_written_during_the_scan_is_not_corrupt() {
        let mut builder = BatchBuilder::new();
        builder.push(&Record::new(&[1; 200])).unwrap();
        let mut batch = builder.encode().unwrap().to_vec();
        let size = batch.len() as u64;
        let file = MemoryStorage::new(1).create("segment".as_ref(), 0).unwrap();
        file.extend(3 * size).unwrap();
        let mut write_batch = |offset| {
            set_base_offset(&mut batch, Offset(offset));
            file.write(offset * size, &[IoSlice::new(&batch)]).unwrap();
        };
        write_batch(0);

        // The first read also buffers zeros in the place of the second header.
        let mut scan = FileScan::new(&*file, Offset::ZERO, &ReadBounds::default()).unwrap();
        scan.set_chunk_bytes(size + 100);
        scan.next_region().unwrap();
        write_batch(1);
        write_batch(2);
        for offset in [1, 2] {
            let (_, region) = scan.next_region().unwrap().unwrap();
            assert!(matches!(region, Region::Batch(header, _) if header.base_offset() == Offset(offset)), "{region:?}");
        }
    }
}
