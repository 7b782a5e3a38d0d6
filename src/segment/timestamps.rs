//! Timestamp lookups in a segment.
//!
//! The time index gives a lower bound for the search. From there, headers are scanned for the first batch whose max
//! timestamp reaches the target, and that batch is read. If a header is invalid, the search falls back to reading batch
//! by batch, which reports the corruption.

use std::io;

use super::files::FileKind;
use super::read::ReadBounds;
use super::reader::SegmentReader;
use super::scan::{BatchCursor, find_next_valid_batch};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::{Error, Result};
use crate::record::header::BatchHeader;
use crate::types::{LeaderEpoch, Offset, Timestamp};

enum HeaderSearch {
    Found(BatchHeader),
    NotFound,
    InvalidHeader,
}

impl SegmentReader {
    /// Finds the first record at or after offset `from` whose timestamp is at or after `timestamp`.
    ///
    /// Returns the record's timestamp, offset and leader epoch, or `None` if there is no such record below
    /// `bounds.up_to`. Control records are included in the search.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SegmentReader::read`] if the search reaches an unreadable batch.
    pub fn offset_for_timestamp(
        &self,
        timestamp: Timestamp,
        from: Offset,
        bounds: &ReadBounds<'_>,
    ) -> Result<Option<(Timestamp, Offset, Option<LeaderEpoch>)>> {
        let validator = BatchValidator::with_bounds(self.base_offset, bounds);
        let from = from.max(self.base_offset);
        let mut next_offset = self.search_start_offset(timestamp, &validator)?.max(from);
        while next_offset < bounds.up_to {
            let Some(candidate) = self.next_candidate_offset(timestamp, next_offset, &validator)? else { break };
            next_offset = candidate;
            let fetched = self.read(next_offset, 1, bounds)?;
            for batch in &fetched.batches {
                let header = batch.header();
                let mut records = batch.records();
                let hit = records.find_map(|record| {
                    record
                        .timestamp()
                        .filter(|t| *t >= timestamp && record.offset() >= from)
                        .map(|t| (t, record.offset()))
                });
                if let Some((timestamp, offset)) = hit {
                    return Ok(Some((timestamp, offset, header.leader_epoch())));
                }
            }
            if fetched.batches.is_empty() {
                break;
            }
            next_offset = fetched.next_offset;
        }
        Ok(None)
    }

    /// Returns the offset at which to start searching for `timestamp`, according to the time index. Rebuilds the
    /// indexes if the entry does not match the log.
    fn search_start_offset(&self, timestamp: Timestamp, validator: &BatchValidator<'_>) -> Result<Offset> {
        loop {
            let Some(entry) = self.time_index(validator)?.lookup(timestamp) else { return Ok(self.base_offset) };
            let position = self.offset_index(validator)?.lookup(entry.offset).position;
            let batch = self.find_header(position, validator, |header| header.last_offset() >= entry.offset)?;
            match batch {
                HeaderSearch::Found(header)
                    if header.last_offset() == entry.offset && header.max_timestamp() == Some(entry.timestamp) =>
                {
                    return Ok(entry.offset);
                }
                _ => {}
            }
            if !self.try_rebuild_indexes(validator)? {
                return Ok(self.base_offset);
            }
        }
    }

    /// Returns the first offset at or after `from` in a batch whose max timestamp is at least `timestamp`. Returns
    /// `from` if the scan reaches an invalid header.
    fn next_candidate_offset(
        &self,
        timestamp: Timestamp,
        from: Offset,
        validator: &BatchValidator<'_>,
    ) -> Result<Option<Offset>> {
        let position = self.offset_index(validator)?.lookup(from).position;
        let is_candidate = |header: &BatchHeader| {
            header.last_offset() >= from && header.max_timestamp().is_some_and(|max| max >= timestamp)
        };
        Ok(match self.find_header(position, validator, is_candidate)? {
            HeaderSearch::Found(header) => Some(header.base_offset().max(from)),
            HeaderSearch::InvalidHeader => Some(from),
            HeaderSearch::NotFound => None,
        })
    }

    /// Scans from byte `start` for the first header that satisfies `predicate`.
    fn find_header(
        &self,
        start: u64,
        validator: &BatchValidator<'_>,
        predicate: impl Fn(&BatchHeader) -> bool,
    ) -> Result<HeaderSearch> {
        let end = self.size();
        let mut cursor = self.header_cursor(end);
        let (mut position, mut expected) =
            (start, if start == 0 { validator.expected_at_start() } else { validator.expected_anywhere() });
        while position < end {
            let header = cursor.read_header(position, validator, expected).map_err(|e| self.read_error(e))?;
            let Ok(header) = header else { return Ok(HeaderSearch::InvalidHeader) };
            if predicate(&header) {
                return Ok(HeaderSearch::Found(header));
            }
            expected = validator.expected_after(&header);
            position += header.size();
        }
        Ok(HeaderSearch::NotFound)
    }

    /// Returns the largest timestamp in the segment, or `None` if no record has one.
    ///
    /// This trusts the time index, and only scans the batches from the last offset index entry onwards.
    /// [`SegmentReader::scan_largest_timestamp`] does not depend on the indexes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read.
    pub fn largest_timestamp(&self) -> Result<Option<Timestamp>> {
        let validator = BatchValidator::new(self.base_offset);
        let indexed = self.time_index(&validator)?.last().map(|entry| entry.timestamp);
        let position = self.offset_index(&validator)?.last().map_or(0, |entry| entry.position);
        Ok(indexed.max(self.largest_timestamp_from(position, &validator, validator.expected_anywhere())?))
    }

    /// Returns the largest timestamp in the segment by scanning every batch header. Invalid headers are skipped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read.
    pub fn scan_largest_timestamp(&self) -> Result<Option<Timestamp>> {
        let validator = BatchValidator::new(self.base_offset);
        self.largest_timestamp_from(0, &validator, validator.expected_at_start())
    }

    fn largest_timestamp_from(
        &self,
        start: u64,
        validator: &BatchValidator<'_>,
        mut expected: ExpectedOffset,
    ) -> Result<Option<Timestamp>> {
        let end = self.size();
        let mut cursor = self.header_cursor(end);
        let mut largest = None;
        let mut position = start;
        while position < end {
            let header = cursor.read_header(position, validator, expected).map_err(|e| self.read_error(e))?;
            if let Ok(header) = header {
                largest = largest.max(header.max_timestamp());
                expected = validator.expected_after(&header);
                position += header.size();
            } else {
                let log = self.files.log().as_ref();
                position = find_next_valid_batch(log, end, position, validator, expected, |_| None)
                    .map_err(|e| self.read_error(e))?
                    .unwrap_or(end);
            }
        }
        Ok(largest)
    }

    /// Returns the max timestamp of the first batch, from which the segment's age is measured (Kafka: `segment.ms`).
    ///
    /// Returns `None` if the segment is empty, or its first batch has no timestamp or an invalid header.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read.
    pub fn first_timestamp(&self) -> Result<Option<Timestamp>> {
        let validator = BatchValidator::new(self.base_offset);
        let mut cursor = BatchCursor::new(self.files.log().as_ref(), self.size(), 0);
        let first = cursor.read_header(0, &validator, validator.expected_anywhere()).map_err(|e| self.read_error(e))?;
        Ok(first.ok().and_then(|header| header.max_timestamp()))
    }

    /// Returns a lower bound on the byte position of the batch that contains `offset`. It is off by at most one index
    /// interval plus one batch.
    pub(crate) fn approximate_position(&self, offset: Offset) -> Result<u64> {
        Ok(self.offset_index(&BatchValidator::new(self.base_offset))?.lookup(offset).position.min(self.size()))
    }

    fn read_error(&self, error: io::Error) -> Error {
        self.files.io_error("read", FileKind::Log, error)
    }
}
