//! Checks that an index file matches its `.log` file.
//!
//! Loading has already verified that the entries are complete and increasing. This module compares the first and last
//! entries with the batch headers. An offset index entry must point to the start of a batch whose last offset is the
//! entry's offset. A run of batches with that last offset is also accepted, because Kafka can write one entry for a
//! multi-batch append. The index must also be complete: no batch after its last entry may be one that should have been
//! indexed.
//!
//! While all lookups are for recent records, only the end of a large index is loaded (see `cache.rs`).
//! `is_fully_checked` is then `false`, and the first entry is not compared.
//!
//! Corruption in the log after the last entry does not invalidate the index. Every entry is verified again when it is
//! used.

use std::io;

use super::offset_index::{IndexEntry, OffsetIndex};
use super::time_index::{TimeIndex, TimeIndexEntry};
use crate::error::Corruption;
use crate::segment::log_file::LogFile;
use crate::segment::validator::BatchValidator;
use crate::types::{Offset, Timestamp};

pub(crate) fn offset_index_matches_log(log: &LogFile, index: &OffsetIndex) -> io::Result<bool> {
    let mut last_indexed = 0;
    if !index.is_empty() {
        if index.0.is_fully_checked() {
            let Some(first) = index.first() else { return Ok(false) };
            if !offset_entry_matches_log(log, first)? {
                return Ok(false);
            }
        }
        let Some(last) = index.last() else { return Ok(false) };
        if !offset_entry_matches_log(log, last)? {
            return Ok(false);
        }
        last_indexed = last.position;
    }
    let is_entry_missing = is_entry_missing_after(log, last_indexed)?;
    Ok(!is_entry_missing)
}

/// Returns `true` if the headers starting at the entry's position lead to a batch that ends at the entry's offset.
fn offset_entry_matches_log(log: &LogFile, entry: IndexEntry) -> io::Result<bool> {
    let mut scan = log.scan(entry.position..log.size(), &BatchValidator::new(log.base_offset));
    let header = scan.skip_to_batch_ending_at(entry.offset)?;
    // Unreadable bytes are no evidence against the index.
    Ok(header.is_some() || scan.verify()? == Err(Corruption::Unreadable))
}

/// Returns `true` if a batch starts more than one index interval after byte `last_indexed`. Stops and returns `false`
/// at an invalid header.
fn is_entry_missing_after(log: &LogFile, last_indexed: u64) -> io::Result<bool> {
    let mut scan = log.scan(last_indexed..log.size(), &BatchValidator::new(log.base_offset));
    while let Some(header) = scan.peek_header()? {
        if scan.position() - last_indexed > log.config.index_interval_bytes.into() {
            return Ok(true);
        }
        scan.advance(&header);
    }
    Ok(false)
}

/// Returns `true` if the first and last entries match the log, and no later batch has a larger timestamp.
pub(crate) fn time_index_matches_log(log: &LogFile, index: &TimeIndex, offset_index: &OffsetIndex) -> io::Result<bool> {
    if index.is_empty() {
        // An empty index is valid only if no batch has a timestamp, that is, none has one larger than -1.
        let sentinel = TimeIndexEntry { timestamp: Timestamp(-1), offset: log.base_offset };
        return time_entry_matches_log(log, sentinel, offset_index, /* is_last */ true);
    }
    if index.0.is_fully_checked() {
        let Some(first) = index.first() else { return Ok(false) };
        if !time_entry_matches_log(log, first, offset_index, /* is_last */ false)? {
            return Ok(false);
        }
    }
    let Some(last) = index.last() else { return Ok(false) };
    time_entry_matches_log(log, last, offset_index, /* is_last */ true)
}

/// Returns `true` if the batch that ends at the entry's offset has the entry's timestamp. With `is_last`, also requires
/// that no later batch has a larger one.
///
/// Also returns `true` on reaching an invalid header, because corruption in the log does not invalidate the index.
fn time_entry_matches_log(
    log: &LogFile,
    entry: TimeIndexEntry,
    offset_index: &OffsetIndex,
    is_last: bool,
) -> io::Result<bool> {
    // A negative timestamp stands for an empty index. There is no batch to match, so only check the timestamps.
    let mut matched = entry.timestamp.0 < 0;
    // Only the last entry needs the offset index to find its batch. The first entry is at or before the first indexed
    // batch that has a timestamp, so scan for it from the start of the file.
    let start = if matched || !is_last { 0 } else { offset_index.lookup(entry.offset).position };
    let mut scan = log.scan(start..log.size(), &BatchValidator::new(log.base_offset));
    while !scan.is_at_end() {
        let Some(header) = scan.peek_header()? else { return Ok(true) };
        let last_offset: Offset = header.last_offset();
        if !matched && last_offset >= entry.offset {
            if last_offset != entry.offset || header.max_timestamp() != Some(entry.timestamp) {
                return Ok(false);
            }
            if !is_last {
                return Ok(true);
            }
            matched = true;
        }
        if matched && header.max_timestamp().is_some_and(|timestamp| timestamp > entry.timestamp) {
            return Ok(false);
        }
        scan.advance(&header);
    }
    Ok(matched)
}
