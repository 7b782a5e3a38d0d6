//! Timestamp lookups in a segment.
//!
//! The time index gives a lower bound for the search. From there, the batches are verified up to the first one whose
//! max timestamp reaches the target, and that batch is read. A corrupt batch could have any timestamp, so the search
//! reads that batch too, which reports the corruption.

use super::bounds::{Decoding, ReadBounds};
use super::index::cache::IndexCache;
use super::index::check::time_entry_matches_log;
use super::index::time_index::{TimeIndex, TimeIndexEntry};
use super::log_file::{HeaderSearch, LogFile};
use super::offset_search::OffsetSearch;
use super::validator::BatchValidator;
use crate::error::Result;
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// The record found by a search for a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct OffsetAndTimestamp {
    /// The record's timestamp, which is at or after the requested one.
    pub timestamp: Timestamp,
    /// The record's offset.
    pub offset: Offset,
    /// The leader epoch of the record's batch, if it has one.
    pub leader_epoch: Option<LeaderEpoch>,
}

/// Finds records by timestamp, using both indexes.
pub(super) struct TimestampSearch<'a> {
    pub(super) log: &'a LogFile,
    pub(super) indexes: &'a IndexCache,
}

/// The result of a lookup in the time index. An entry from the file may be damaged, so the lookup compares it with the
/// log. An entry in memory needs no such comparison.
enum TimeLookup {
    Found(TimeIndexEntry),
    NoEntry,
    /// The file is unreadable, or its entry does not match the log.
    Damaged,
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
    ) -> Result<Option<OffsetAndTimestamp>> {
        let validator = BatchValidator::with_bounds(self.log.base_offset, bounds);
        let from = from.max(self.log.base_offset);
        let mut next_offset = self.search_start_offset(timestamp, &validator)?.max(from);
        while next_offset < bounds.up_to {
            let read_from = match self.find_batch_to_read(timestamp, next_offset, &validator)? {
                HeaderSearch::Found(header) => header.base_offset().max(next_offset),
                // Read batch by batch, which reports the corruption.
                HeaderSearch::InvalidHeader => next_offset,
                HeaderSearch::NotFound => break,
            };
            let search = OffsetSearch { log: self.log, indexes: self.indexes };
            let fetched =
                search.read(read_from, /* max_bytes: one batch */ 1, bounds, Decoding::ShortLivedRecords)?;
            for batch in &fetched.batches {
                for record in batch.records() {
                    if let Some(record_timestamp) = record.timestamp()
                        && record_timestamp >= timestamp
                        && record.offset() >= from
                    {
                        let leader_epoch = batch.header().leader_epoch();
                        return Ok(Some(OffsetAndTimestamp {
                            timestamp: record_timestamp,
                            offset: record.offset(),
                            leader_epoch,
                        }));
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

    /// Returns the largest timestamp in the segment.
    pub(super) fn largest(&self) -> Result<Option<Timestamp>> {
        let validator = BatchValidator::new(self.log.base_offset);
        // The result combines the time index with a scan from `position`, so the time index must cover all earlier
        // batches. Get `position` first, because the segment may grow between the two steps.
        let position = self.indexed_position(Offset::MAX, &validator)?;
        let time_index = self.indexes.time_index_from(self.log, &validator, Timestamp(i64::MAX))?;
        let indexed = match self.last_entry(&time_index, &validator)? {
            TimeLookup::Found(entry) => Some(entry.timestamp),
            TimeLookup::NoEntry => None,
            TimeLookup::Damaged => {
                self.indexes.try_rebuild(self.log, &validator)?;
                return self.log.largest_timestamp_from(0);
            }
        };
        let scanned = self.log.largest_timestamp_from(position)?;
        // Any timestamp is larger than `None`.
        Ok(indexed.max(scanned))
    }

    /// Returns the last entry of the time index. Only its timestamp is confirmed, not its offset.
    fn last_entry(&self, time_index: &TimeIndex, validator: &BatchValidator<'_>) -> Result<TimeLookup> {
        if let Some(entry) = time_index.0.find_last_in_memory(|_| true) {
            return Ok(TimeLookup::Found(entry));
        }
        Ok(match time_index.0.find_last_in_file(|_| true) {
            Ok(None) => TimeLookup::NoEntry,
            Ok(Some(entry)) if self.matches_log(entry, entry.offset, validator)? => TimeLookup::Found(entry),
            Ok(Some(_)) | Err(_) => TimeLookup::Damaged,
        })
    }

    /// Returns the last entry of the time index whose timestamp is at or before `timestamp`.
    fn entry_at_or_before(
        &self,
        time_index: &TimeIndex,
        timestamp: Timestamp,
        validator: &BatchValidator<'_>,
    ) -> Result<TimeLookup> {
        let is_at_or_before = |entry: TimeIndexEntry| entry.timestamp <= timestamp;
        if let Some(entry) = time_index.0.find_last_in_memory(is_at_or_before) {
            return Ok(TimeLookup::Found(entry));
        }
        Ok(match time_index.0.find_last_in_file(is_at_or_before) {
            Ok(None) => TimeLookup::NoEntry,
            Ok(Some(entry)) if self.is_first_with_timestamp(time_index, entry, validator)? => TimeLookup::Found(entry),
            Ok(Some(_)) | Err(_) => TimeLookup::Damaged,
        })
    }

    /// Returns the offset at which to start searching for `timestamp`, according to the time index. Rebuilds the
    /// indexes if the entry does not match the log.
    fn search_start_offset(&self, timestamp: Timestamp, validator: &BatchValidator<'_>) -> Result<Offset> {
        loop {
            let time_index = self.indexes.time_index_from(self.log, validator, timestamp)?;
            if let Some(offset) = self.confirmed_start_offset(&time_index, timestamp, validator)? {
                return Ok(offset);
            }
            let was_rebuilt = self.indexes.try_rebuild(self.log, validator)?;
            if !was_rebuilt {
                return Ok(self.log.base_offset);
            }
        }
    }

    /// Like [`Self::search_start_offset`], but returns `None` if the entry is unreadable or does not match the log.
    fn confirmed_start_offset(
        &self,
        time_index: &TimeIndex,
        timestamp: Timestamp,
        validator: &BatchValidator<'_>,
    ) -> Result<Option<Offset>> {
        let entry = match self.entry_at_or_before(time_index, timestamp, validator)? {
            TimeLookup::Found(entry) => entry,
            TimeLookup::NoEntry => return Ok(Some(self.log.base_offset)),
            TimeLookup::Damaged => return Ok(None),
        };
        let position = self.indexed_position(entry.offset, validator)?;
        let batch = self.log.find_header(position, validator, |header| header.last_offset() >= entry.offset)?;
        let HeaderSearch::Found(header) = batch else { return Ok(None) };
        let is_match = header.last_offset() == entry.offset && header.max_timestamp() == Some(entry.timestamp);
        Ok(is_match.then_some(entry.offset))
    }

    /// Returns whether no batch between the previous entry and `entry` reaches the timestamp of `entry`.
    fn is_first_with_timestamp(
        &self,
        time_index: &TimeIndex,
        entry: TimeIndexEntry,
        validator: &BatchValidator<'_>,
    ) -> Result<bool> {
        let Ok(previous) = time_index.0.find_last_in_file(|other| other.timestamp < entry.timestamp) else {
            return Ok(false);
        };
        self.matches_log(entry, previous.map_or(self.log.base_offset, |previous| previous.offset), validator)
    }

    /// Returns whether `entry` describes the first batch from offset `from` onwards that reaches its timestamp.
    fn matches_log(&self, entry: TimeIndexEntry, from: Offset, validator: &BatchValidator<'_>) -> Result<bool> {
        let offset_index = self.indexes.offset_index_from(self.log, validator, Offset::MAX)?;
        time_entry_matches_log(self.log, &offset_index, entry, from).map_err(|e| self.log.read_error(e))
    }

    /// Returns the byte position from which to scan for `offset`.
    fn indexed_position(&self, offset: Offset, validator: &BatchValidator<'_>) -> Result<u64> {
        let entry = self.indexes.confirmed_entry(self.log, validator, |entry| entry.offset <= offset)?;
        Ok(entry.position)
    }

    /// Finds the first batch that ends at or after `from`, and is corrupt or reaches `timestamp`.
    fn find_batch_to_read(
        &self,
        timestamp: Timestamp,
        from: Offset,
        validator: &BatchValidator<'_>,
    ) -> Result<HeaderSearch> {
        let position = self.indexed_position(from, validator)?;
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
