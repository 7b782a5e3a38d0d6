//! Decides where a scan resumes after an invalid batch.
//!
//! A record's value can hold valid batches, so a scan never searches for one. It resumes only at these positions:
//!
//! 1. The invalid batch's own end, if that is certain (see `damaged_batch.rs`). If the batch there is invalid too, the
//!    same applies to it.
//! 2. Otherwise, the first offset index entry that matches a valid batch, and is not known to lie inside the invalid
//!    one. A rebuilt index keeps the entries at which its scan has resumed, so later scans resume there too.
//!
//! If there is neither, the rest of the segment is corrupt.

use std::io;

use super::damaged_batch::{BatchEnd, DamagedBatch};
use super::index::offset_index::IndexEntry;
use super::scan::{BaseOffsetCheck, BatchCursor, compare_with_successors};
use super::validator::{BatchValidator, ExpectedOffset};

/// Returns the position at which to resume after the invalid batch at `position`, or `None` if there is none.
/// `expected` is the base offset that the invalid batch should have.
pub(super) fn find_resume_position(
    cursor: &mut BatchCursor<'_>,
    mut position: u64,
    validator: &BatchValidator<'_>,
    mut expected: ExpectedOffset,
    index: &[IndexEntry],
) -> io::Result<Option<u64>> {
    // The checksum does not cover the base offset. This batch may therefore pass `verify_batch`, and be invalid only
    // because its offsets conflict with those of the next batch. If either of the two could have the corrupt base
    // offset, neither can be trusted. Treat the next batch as the invalid one, so that the scan resumes after both.
    if let Ok(header) = cursor.verify_batch(position, validator, expected)?
        && compare_with_successors(cursor, position, &header, validator, expected)? == BaseOffsetCheck::Ambiguous
    {
        position += header.size();
    }
    // The invalid batch held at least one offset, so every batch after it has a higher base offset.
    let later = ExpectedOffset::at_least(expected.offset.plus(1));

    // Rule 1: go from the end of one invalid batch to the next, until a batch is valid. Each iteration starts with
    // `position` and `expected` describing an invalid batch. If the end of that batch is uncertain, the loop yields the
    // earliest position at which it can end.
    let min_position = loop {
        match find_end(cursor, position, validator, expected, index)? {
            BatchEnd::Exactly(end) => position = end,
            BatchEnd::AtLeast(end) => break end,
        }
        if position >= cursor.end() {
            return Ok(None);
        }
        if cursor.verify_batch(position, validator, later)?.is_ok() {
            return Ok(Some(position));
        }
        expected = later;
    };

    // Rule 2: use the index. An entry before `min_position` does not lie beyond the invalid batch.
    let positions = min_position..cursor.end();
    for entry in index.iter().filter(|entry| positions.contains(&entry.position)) {
        if cursor.confirm_entry(*entry, validator, later)?.is_ok() {
            return Ok(Some(entry.position));
        }
    }
    Ok(None)
}

/// Finds the end of the invalid batch at `position`.
pub(super) fn find_end(
    cursor: &mut BatchCursor<'_>,
    position: u64,
    validator: &BatchValidator<'_>,
    expected: ExpectedOffset,
    index: &[IndexEntry],
) -> io::Result<BatchEnd> {
    let Some(batch) = DamagedBatch::read(cursor, position)? else { return Ok(BatchEnd::AtLeast(position + 1)) };
    let declared_end = batch.declared_end();
    // A message in Kafka's format v0 or v1 has its length in the same place as a batch. That length is reliable here,
    // because `legacy_magic` has verified the message's checksum over exactly that many bytes.
    if cursor.legacy_magic(position)?.is_some() {
        return Ok(BatchEnd::Exactly(declared_end));
    }
    // If the length is wrong, `end` searches for a position at which the checksum matches. Stop that search at the
    // first indexed batch beyond the declared end.
    let next_entry = index.iter().find(|entry| entry.position > declared_end);
    let search_limit = next_entry.map_or(cursor.end(), |entry| entry.position);
    batch.end(cursor, validator, expected, search_limit)
}
