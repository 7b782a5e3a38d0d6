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
//! Corruption in the log after the last entry does not invalidate the index.
//!
//! Lookups search the file itself, which has no checksum and can be damaged at any time. An entry that comes from the
//! file is therefore compared with the log whenever it is used. A read does so as it goes, and the other uses call this
//! module.

use std::io;

use super::offset_index::{IndexEntry, OffsetIndex};
use super::time_index::{TimeIndex, TimeIndexEntry};
use crate::error::Corruption;
use crate::segment::file_scan::FileScan;
use crate::segment::log_file::LogFile;
use crate::segment::validator::BatchValidator;
use crate::types::{Offset, Timestamp};

/// The result of [`find_confirmed_entry`].
pub(super) enum ConfirmedEntry {
    /// The last entry that satisfies the predicate, or the start of the segment if none does.
    Exact(IndexEntry),
    /// An earlier entry or the start of the segment, because the wanted entry is unreadable or does not match the log.
    BeforeDamage(IndexEntry),
}

/// Finds the last entry that satisfies `predicate` and matches the log, or else the start of the segment.
pub(super) fn find_confirmed_entry(
    log: &LogFile,
    index: &OffsetIndex,
    predicate: impl Fn(IndexEntry) -> bool,
) -> io::Result<ConfirmedEntry> {
    // An entry in memory needs no comparison with the log, because damage to the file does not affect it.
    if let Some(entry) = index.0.find_last_in_memory(&predicate) {
        return Ok(ConfirmedEntry::Exact(entry));
    }
    let mut rejected = match index.0.find_last_in_file(&predicate) {
        Ok(None) => return Ok(ConfirmedEntry::Exact(index.start())),
        Ok(Some(entry)) if offset_entry_matches_log(log, entry)? => return Ok(ConfirmedEntry::Exact(entry)),
        Ok(Some(entry)) => entry,
        Err(_) => return Ok(ConfirmedEntry::BeforeDamage(index.start())),
    };
    // Step back one entry at a time, until one matches the log.
    while let Ok(Some(entry)) =
        index.0.find_last_in_file(|entry| predicate(entry) && entry.position < rejected.position)
    {
        if offset_entry_matches_log(log, entry)? {
            return Ok(ConfirmedEntry::BeforeDamage(entry));
        }
        rejected = entry;
    }
    Ok(ConfirmedEntry::BeforeDamage(index.start()))
}

/// Returns whether `entry` describes the first batch from offset `from` onwards that reaches its timestamp.
///
/// The choice of `from` decides how much is confirmed. Suppose that the batches that end at 10 and 20 both have the
/// timestamp 500, and that damage has changed the offset of the entry from 10 to 20. With `from` = 20, the entry
/// matches, so only its timestamp is confirmed. With the offset of the previous entry as `from`, the scan reaches the
/// batch at 10 first, and the entry does not match.
pub(crate) fn time_entry_matches_log(
    log: &LogFile,
    offset_index: &OffsetIndex,
    entry: TimeIndexEntry,
    from: Offset,
) -> io::Result<bool> {
    let from = from.min(entry.offset);
    let (ConfirmedEntry::Exact(start) | ConfirmedEntry::BeforeDamage(start)) =
        find_confirmed_entry(log, offset_index, |start| start.offset <= from)?;
    skip_to_time_entry(&mut log.scan(start.position..log.size(), &BatchValidator::new(log.base_offset)), entry)
}

/// Returns whether removing the entries from offset `end` onwards keeps the right ones. That holds if all entries are
/// in order, and those on both sides of the cut match the log.
pub(crate) fn can_cut_indexes(
    log: &LogFile,
    offset_index: &OffsetIndex,
    time_index: &TimeIndex,
    end: Offset,
) -> io::Result<bool> {
    let Some(mut offsets) = offset_index.0.checked_entries() else { return Ok(false) };
    let Some(mut times) = time_index.0.checked_entries() else { return Ok(false) };
    // Only the entries that come from the files can be damaged.
    offsets.truncate(offset_index.0.file_only_len());
    times.truncate(time_index.0.file_only_len());

    let (kept, removed) = offsets.split_at(offsets.partition_point(|entry| entry.offset < end));
    for entry in kept.last().into_iter().chain(removed.first()) {
        if !offset_entry_matches_log(log, *entry)? {
            return Ok(false);
        }
    }
    let (kept, removed) = times.split_at(times.partition_point(|entry| entry.offset < end));
    let from = kept.last().map_or(log.base_offset, |entry| entry.offset);
    for entry in kept.last().into_iter().chain(removed.first()) {
        if !time_entry_matches_log(log, offset_index, *entry, from)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether all of the entries match the batch headers that follow in `scan`. `largest` is the largest timestamp
/// of the earlier batches, if any of them has one.
///
/// Each batch that matches the first remaining entry of an index removes that entry. A wrong entry is never removed,
/// so the scan then runs out of batches.
pub(super) fn all_entries_match_log(
    scan: &mut FileScan<'_>,
    mut offsets: &[IndexEntry],
    mut times: &[TimeIndexEntry],
    mut largest: Option<Timestamp>,
) -> io::Result<bool> {
    while !offsets.is_empty() || !times.is_empty() {
        let Some(header) = scan.peek_header()? else { return Ok(false) };
        let offset = header.last_offset();
        if offsets.first() == Some(&IndexEntry { offset, position: scan.position() }) {
            offsets = &offsets[1..];
        }
        // Only a batch that raises the largest timestamp can have a time index entry.
        if let Some(timestamp) = header.max_timestamp()
            && is_new_largest(timestamp, largest)
        {
            largest = Some(timestamp);
            if times.first() == Some(&TimeIndexEntry { timestamp, offset }) {
                times = &times[1..];
            }
        }
        scan.advance(&header);
    }
    Ok(true)
}

/// Returns `true` if the first and last entries match the log, and no later batch lacks an entry.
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

/// Moves to the batch that ends at the entry's offset. Returns whether it exists, has the entry's timestamp, and is the
/// first to reach that timestamp.
///
/// Also returns `true` on reaching an invalid batch, because corruption in the log does not invalidate the index.
fn skip_to_time_entry(scan: &mut FileScan<'_>, entry: TimeIndexEntry) -> io::Result<bool> {
    while let Some(header) = scan.peek_header()? {
        let reaches_offset = header.last_offset() >= entry.offset;
        let reaches_timestamp = header.max_timestamp().is_some_and(|max| max >= entry.timestamp);
        if reaches_offset || reaches_timestamp {
            let is_match = header.last_offset() == entry.offset && header.max_timestamp() == Some(entry.timestamp);
            return Ok(is_match || scan.verify()?.is_err());
        }
        scan.advance(&header);
    }
    Ok(!scan.is_at_end())
}

/// Returns whether `timestamp` exceeds `largest`, which is `None` until a batch has a timestamp.
fn is_new_largest(timestamp: Timestamp, largest: Option<Timestamp>) -> bool {
    largest.is_none_or(|largest| timestamp > largest)
}

/// Returns whether no remaining batch has a larger timestamp than `largest`. If `largest` is `None`, no batch may have
/// a timestamp at all. Stops at an invalid header.
fn is_largest_timestamp(scan: &mut FileScan<'_>, largest: Option<Timestamp>) -> io::Result<bool> {
    while let Some(header) = scan.peek_header()? {
        if header.max_timestamp().is_some_and(|timestamp| is_new_largest(timestamp, largest)) {
            return Ok(false);
        }
        scan.advance(&header);
    }
    Ok(true)
}
