//! Timestamp lookups in a segment.
//!
//! The time index gives a lower bound for the search. From there, the batches are verified up to the first one whose
//! max timestamp reaches the target, and that batch is read. A corrupt batch could have any timestamp, so the search
//! reads that batch too, which reports the corruption.

use super::bounds::{Decoding, ReadBounds};
use super::index::cache::IndexCache;
use super::log_file::{HeaderSearch, LogFile};
use super::offset_search::OffsetSearch;
use super::validator::BatchValidator;
use crate::error::Result;
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// Finds records by timestamp, using both indexes.
pub(super) struct TimestampSearch<'a> {
    pub(super) log: &'a LogFile,
    pub(super) indexes: &'a IndexCache,
}

impl TimestampSearch<'_> {
    /// Finds the first record at or after offset `from` whose timestamp is at or after `timestamp`.
    ///
    /// Returns the record's timestamp, offset and leader epoch.
    pub(super) fn find(
        &self,
        timestamp: Timestamp,
        from: Offset,
        bounds: &ReadBounds<'_>,
    ) -> Result<Option<(Timestamp, Offset, Option<LeaderEpoch>)>> {
        let validator = BatchValidator::with_bounds(self.log.base_offset, bounds);
        let from = from.max(self.log.base_offset);
        let mut next_offset = self.search_start_offset(timestamp, &validator)?.max(from);
        while next_offset < bounds.up_to {
            let candidate = match self.find_candidate(timestamp, next_offset, &validator)? {
                HeaderSearch::Found(header) => header.base_offset().max(next_offset),
                // Read batch by batch, which reports the corruption.
                HeaderSearch::InvalidHeader => next_offset,
                HeaderSearch::NotFound => break,
            };
            let search = OffsetSearch { log: self.log, indexes: self.indexes };
            let fetched =
                search.read(candidate, /* max_bytes: one batch */ 1, bounds, Decoding::ShortLivedRecords)?;
            for batch in &fetched.batches {
                for record in batch.records() {
                    if let Some(record_timestamp) = record.timestamp()
                        && record_timestamp >= timestamp
                        && record.offset() >= from
                    {
                        return Ok(Some((record_timestamp, record.offset(), batch.header().leader_epoch())));
                    }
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
            let Some(entry) = self.indexes.time_index_from(self.log, validator, timestamp)?.lookup(timestamp) else {
                return Ok(self.log.base_offset);
            };
            let position = self.indexes.lookup(self.log, validator, entry.offset)?.position;
            let batch = self.log.find_header(position, validator, |header| header.last_offset() >= entry.offset)?;
            if let HeaderSearch::Found(header) = batch
                && header.last_offset() == entry.offset
                && header.max_timestamp() == Some(entry.timestamp)
            {
                return Ok(entry.offset);
            }
            let was_rebuilt = self.indexes.try_rebuild(self.log, validator)?;
            if !was_rebuilt {
                return Ok(self.log.base_offset);
            }
        }
    }

    /// Finds the first batch that ends at or after `from`, and is corrupt or reaches `timestamp`.
    fn find_candidate(
        &self,
        timestamp: Timestamp,
        from: Offset,
        validator: &BatchValidator<'_>,
    ) -> Result<HeaderSearch> {
        let position = self.indexes.lookup(self.log, validator, from)?.position;
        let mut scan = self.log.scan(position..self.log.size(), validator);
        if position == 0 {
            scan.move_to(0, validator.expected_at_start());
        }
        while let Some(header) = scan.peek_header().map_err(|e| self.log.read_error(e))? {
            if header.last_offset() >= from {
                let is_match = header.max_timestamp().is_some_and(|max| max >= timestamp);
                if is_match || scan.verify().map_err(|e| self.log.read_error(e))?.is_err() {
                    return Ok(HeaderSearch::Found(header));
                }
            }
            scan.advance(&header);
        }
        if scan.is_at_end() { Ok(HeaderSearch::NotFound) } else { Ok(HeaderSearch::InvalidHeader) }
    }
}
