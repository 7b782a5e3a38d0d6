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
use crate::segment::file_scan::FileScan;
use crate::segment::log_file::LogFile;
use crate::segment::validator::BatchValidator;
use crate::types::Timestamp;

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
    let scan_from = |position| log.scan(position..log.size(), &BatchValidator::new(log.base_offset));
    if index.is_empty() {
        let mut scan = scan_from(0);
        return Ok(is_largest_timestamp(&mut scan, None)? && scan.is_at_end());
    }
    if index.0.is_fully_checked() {
        let Some(first) = index.first() else { return Ok(false) };
        // This entry is at or before the first indexed batch that has a timestamp, so the scan is short.
        let matches_log = skip_to_time_entry(&mut scan_from(0), first)?;
        if !matches_log {
            return Ok(false);
        }
    }
    let Some(last) = index.last() else { return Ok(false) };
    let mut scan = scan_from(offset_index.lookup(last.offset).position);
    let matches_log = skip_to_time_entry(&mut scan, last)?;
    if !matches_log {
        return Ok(false);
    }
    is_largest_timestamp(&mut scan, Some(last.timestamp))
}

/// Moves to the batch that ends at the entry's offset. Returns whether it exists and has the entry's timestamp.
///
/// Also returns `true` on reaching an invalid batch, because corruption in the log does not invalidate the index.
fn skip_to_time_entry(scan: &mut FileScan<'_>, entry: TimeIndexEntry) -> io::Result<bool> {
    while let Some(header) = scan.peek_header()? {
        if header.last_offset() >= entry.offset {
            let is_match = header.last_offset() == entry.offset && header.max_timestamp() == Some(entry.timestamp);
            return Ok(is_match || scan.verify()?.is_err());
        }
        scan.advance(&header);
    }
    Ok(!scan.is_at_end())
}

/// Returns whether no remaining batch has a larger timestamp than `timestamp`. Stops at an invalid header.
fn is_largest_timestamp(scan: &mut FileScan<'_>, timestamp: Option<Timestamp>) -> io::Result<bool> {
    while let Some(header) = scan.peek_header()? {
        if header.max_timestamp() > timestamp {
            return Ok(false);
        }
        scan.advance(&header);
    }
    Ok(true)
}
