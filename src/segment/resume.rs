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
use std::path::Path;

use super::damaged_batch::{BatchEnd, DamagedBatch};
use super::file_scan::FileScan;
use super::files::{FileKind, SegmentFiles};
use super::index::offset_index::{IndexEntry, OffsetIndex, RawEntry};
use super::index::sparse_index::RelativeEntry as _;
use super::index::table::TableEntry as _;
use super::reader::SegmentReader;
use super::scan::{BaseOffsetCheck, BatchCursor, HEADER_CHUNK_BYTES, compare_with_successors};
use super::validator::{BatchValidator, ExpectedOffset};
use crate::storage::unreadable::read_or_zeros;
use crate::storage::{Storage, StorageFile};
use crate::types::Offset;

/// The most bytes to read from an index file.
const MAX_INDEX_BYTES: u64 = 64 << 20;

/// Where a scan finds the offset index, which it reads only after an invalid batch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IndexSource<'a> {
    None,
    Loaded(&'a OffsetIndex),
    /// The loaded index of an open segment, or else its file.
    Reader(&'a SegmentReader),
    /// The index file of an open segment.
    Files(&'a SegmentFiles),
    /// The index file next to the `.log` or `.log.swap` file at this path.
    NextTo(&'a dyn Storage, &'a Path),
}

impl IndexSource<'_> {
    /// Returns the entries without checking them, because those of a partly damaged file are still of use.
    pub(super) fn entries(self, base_offset: Offset) -> io::Result<Vec<IndexEntry>> {
        match self {
            Self::None => Ok(Vec::new()),
            Self::Loaded(index) => Ok(index.entries()),
            Self::Reader(reader) => match reader.indexes.loaded_offset_index() {
                Some(index) => Ok(index.entries()),
                None => Self::Files(&reader.log.files).entries(base_offset),
            },
            Self::Files(files) => match files.open_index(FileKind::OffsetIndex)? {
                Some(file) => read_entries(&**file, base_offset),
                None => Ok(Vec::new()),
            },
            Self::NextTo(storage, log) => {
                let name = log.file_name().unwrap_or_default().to_string_lossy().replace(".log", ".index");
                match storage.open_read_only(&log.with_file_name(name)) {
                    Ok(file) => read_entries(&*file, base_offset),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                    Err(error) => Err(error),
                }
            }
        }
    }
}

fn read_entries(file: &dyn StorageFile, base_offset: Offset) -> io::Result<Vec<IndexEntry>> {
    let bytes = read_or_zeros(file, 0..file.len()?.min(MAX_INDEX_BYTES))?;
    Ok(bytes.chunks_exact(RawEntry::BYTES).map(|entry| RawEntry::parse(entry).to_absolute(base_offset)).collect())
}

/// Returns the position at which to resume after the invalid batch at `position`, or `None` if there is none.
pub(super) fn find_resume_position(
    cursor: &mut BatchCursor<'_>,
    mut position: u64,
    validator: &BatchValidator<'_>,
    mut expected: ExpectedOffset,
    index: &[IndexEntry],
) -> io::Result<Option<u64>> {
    // If either this batch or the next could have the corrupt base offset, skip both.
    if let Ok(header) = cursor.verify_batch(position, validator, expected)?
        && compare_with_successors(cursor, position, &header, validator, expected)? == BaseOffsetCheck::Ambiguous
    {
        position += header.size();
    }
    // The invalid batch held at least one offset.
    let later = ExpectedOffset { offset: expected.offset.plus(1), exact: false };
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
    let positions = min_position..cursor.end();
    let mut scan = FileScan::with_validator(cursor.file(), cursor.end(), validator, HEADER_CHUNK_BYTES);
    for entry in index.iter().filter(|entry| positions.contains(&entry.position)) {
        scan.move_to(entry.position, later);
        let header = scan.confirm_entry(entry.offset)?;
        if header.is_some() {
            return Ok(Some(entry.position));
        }
    }
    Ok(None)
}

fn find_end(
    cursor: &mut BatchCursor<'_>,
    position: u64,
    validator: &BatchValidator<'_>,
    expected: ExpectedOffset,
    index: &[IndexEntry],
) -> io::Result<BatchEnd> {
    let Some(batch) = DamagedBatch::read(cursor, position)? else { return Ok(BatchEnd::AtLeast(position + 1)) };
    let declared_end = batch.declared_end();
    // Kafka's old formats have their length in the same place.
    if cursor.legacy_magic(position)?.is_some() {
        return Ok(BatchEnd::Exactly(declared_end));
    }
    let next_entry = index.iter().find(|entry| entry.position > declared_end);
    let limit = next_entry.map_or(cursor.end(), |entry| entry.position);
    batch.end(cursor, validator, expected, limit)
}
