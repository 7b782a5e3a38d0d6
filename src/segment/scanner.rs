//! Scans a `.log` file that another process may be writing.

use std::io;

use super::scan::{BatchCursor, find_next_valid_batch};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Corruption;
use crate::record::header::BatchHeader;
use crate::storage::StorageFile;
use crate::types::Offset;

/// The size of one read from the file.
const CHUNK_BYTES: u64 = 64 << 10;

/// Verifies the batches of one segment in order. Uses no index and writes nothing.
pub(crate) struct SegmentScanner<'a> {
    cursor: BatchCursor<'a>,
    validator: BatchValidator<'a>,
    len: u64,
    position: u64,
    expected: ExpectedOffset,
}

impl<'a> SegmentScanner<'a> {
    /// Starts at the first batch. `contiguous` means that the log has no offset gaps between batches.
    pub(crate) fn new(
        file: &'a dyn StorageFile,
        base_offset: Offset,
        next_base_offset: Option<Offset>,
        contiguous: bool,
    ) -> io::Result<Self> {
        let validator = BatchValidator { next_base_offset, contiguous, ..BatchValidator::new(base_offset) };
        let (len, expected) = (file.len()?, validator.expected_at_start());
        Ok(Self { cursor: BatchCursor::new(file, len, CHUNK_BYTES), validator, len, position: 0, expected })
    }

    pub(crate) const fn position(&self) -> u64 {
        self.position
    }

    /// Returns the lowest base offset that the next batch can have.
    pub(crate) const fn next_offset(&self) -> Offset {
        self.expected.offset
    }

    /// Moves forward to `position` if a valid batch with a base offset of at most `max_offset` starts there. Returns
    /// that batch's header, or `None` if there is no such batch.
    pub(crate) fn try_skip_to(&mut self, position: u64, max_offset: Offset) -> io::Result<Option<BatchHeader>> {
        if !(self.position..self.len).contains(&position) {
            return Ok(None);
        }
        let expected = ExpectedOffset { exact: self.expected.exact && position == self.position, ..self.expected };
        let header = self.cursor.verify_batch(position, &self.validator, expected)?.ok();
        Ok(header.filter(|header| header.base_offset() <= max_offset).inspect(|header| {
            (self.position, self.expected.offset) = (position, header.base_offset());
        }))
    }

    /// Returns the next batch and moves past it. The inner error is [`Corruption::Missing`] at the end of the file.
    pub(crate) fn next_batch(&mut self) -> io::Result<Result<(BatchHeader, &[u8]), Corruption>> {
        let position = self.position;
        if position >= self.len {
            return Ok(Err(Corruption::Missing));
        }
        let header = match self.cursor.verify_batch(position, &self.validator, self.expected)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        (self.position, self.expected) = (position + header.size(), self.validator.expected_after(&header));
        // The cursor still holds the bytes that it verified, so the file is not read again.
        Ok(Ok((header, self.cursor.read_bytes(position, header.size())?)))
    }

    /// Moves from an invalid batch to the next valid one, and returns its base offset.
    pub(crate) fn skip_corruption(&mut self) -> io::Result<Option<Offset>> {
        if self.position >= self.len {
            return Ok(None);
        }
        let file = self.cursor.file();
        let found = find_next_valid_batch(file, self.len, self.position, &self.validator, self.expected, |_| None)?;
        let Some(position) = found else { return Ok(None) };
        Ok(self.try_skip_to(position, Offset::MAX)?.map(|header| header.base_offset()))
    }
}
