//! Decides which batches get index entries, and builds indexes from a log file.
//!
//! As in Kafka's `LogSegment`, a batch gets an offset index entry if it starts more than `index.interval.bytes` after
//! the previous entry, or after the start of the file. Whenever such an entry is added, the largest timestamp so far is
//! added to the time index. The time index of a sealed segment ends with its largest timestamp.
//!
//! Appending, rebuilding and recovery all use [`Indexer`], so they produce identical files.

use std::io;

use super::offset_index::{IndexEntry, OffsetIndex};
use super::time_index::{TimeIndex, TimeIndexEntry};
use crate::error::Corruption;
use crate::record::header::BatchHeader;
use crate::segment::file_scan::FileScan;
use crate::segment::scan::{HEADER_CHUNK_BYTES, VERIFY_CHUNK_BYTES};
use crate::segment::validator::BatchValidator;
use crate::storage::StorageFile;

/// Tracks the state needed to add index entries for a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Indexer {
    pub(crate) interval_bytes: u64,
    /// Byte position of the last batch in the offset index.
    pub(crate) last_position: u64,
    /// The largest timestamp so far, with the last offset of the first batch that has it.
    pub(crate) max_time_entry: Option<TimeIndexEntry>,
}

impl Indexer {
    pub(crate) fn new(interval: u32) -> Self {
        Self { interval_bytes: interval.into(), last_position: 0, max_time_entry: None }
    }

    /// Processes the batch at `position`, and returns `true` if it was indexed.
    #[inline]
    pub(crate) fn add_batch(
        &mut self,
        position: u64,
        header: &BatchHeader,
        offset_index: &OffsetIndex,
        time_index: &TimeIndex,
    ) -> bool {
        self.update_max_timestamp(header);
        let needs_entry = position.saturating_sub(self.last_position) > self.interval_bytes;
        if needs_entry {
            self.add_entry(position, header, offset_index, time_index);
        }
        needs_entry
    }

    /// Processes the next batch of `scan`. A batch after corruption always gets an entry, because later scans may have
    /// no other way to find it.
    pub(crate) fn add_scanned_batch(
        &mut self,
        scan: &FileScan<'_>,
        header: &BatchHeader,
        offset_index: &OffsetIndex,
        time_index: &TimeIndex,
    ) {
        let is_indexed = self.add_batch(scan.position(), header, offset_index, time_index);
        if !is_indexed && scan.follows_corruption() {
            self.add_entry(scan.position(), header, offset_index, time_index);
        }
    }

    fn add_entry(&mut self, position: u64, header: &BatchHeader, offset_index: &OffsetIndex, time_index: &TimeIndex) {
        offset_index.0.push(IndexEntry { offset: header.last_offset(), position });
        self.append_time_entry(time_index);
        self.last_position = position;
    }

    pub(crate) fn update_max_timestamp(&mut self, header: &BatchHeader) {
        let Some(timestamp) = header.max_timestamp() else { return };
        let is_new_max = match self.max_time_entry {
            Some(max) => timestamp > max.timestamp,
            None => true,
        };
        if is_new_max {
            self.max_time_entry = Some(TimeIndexEntry { timestamp, offset: header.last_offset() });
        }
    }

    /// Appends the largest timestamp so far to the time index, unless it is already there.
    pub(crate) fn append_time_entry(&self, time_index: &TimeIndex) {
        if let Some(max) = self.max_time_entry {
            time_index.0.push(max);
        }
    }
}

/// Builds both indexes from the batch headers up to byte `end`. Returns `false` at the first invalid header, leaving
/// the indexes incomplete.
pub(crate) fn build_from_headers(
    file: &dyn StorageFile,
    end: u64,
    interval: u32,
    validator: &BatchValidator<'_>,
    offset_index: &OffsetIndex,
    time_index: &TimeIndex,
) -> io::Result<bool> {
    let mut indexer = Indexer::new(interval);
    let mut scan = FileScan::with_validator(file, end, validator, HEADER_CHUNK_BYTES);
    while !scan.is_at_end() {
        let Some(header) = scan.peek_header()? else { return Ok(false) };
        indexer.add_batch(scan.position(), &header, offset_index, time_index);
        scan.advance(&header);
    }
    indexer.append_time_entry(time_index);
    Ok(true)
}

/// Builds both indexes like [`build_from_headers`], but verifies every batch and skips the corrupt ones.
/// Returns `false` if any bytes were unreadable.
pub(crate) fn build_skipping_corruption(
    mut scan: FileScan<'_>,
    interval: u32,
    offset_index: &OffsetIndex,
    time_index: &TimeIndex,
) -> io::Result<bool> {
    let mut indexer = Indexer::new(interval);
    let mut is_readable = true;
    scan.set_chunk_bytes(VERIFY_CHUNK_BYTES);
    while !scan.is_at_end() {
        match scan.verify()? {
            Ok(header) => {
                indexer.add_scanned_batch(&scan, &header, offset_index, time_index);
                scan.advance(&header);
            }
            Err(reason) => {
                is_readable &= reason != Corruption::Unreadable;
                scan.skip_corruption()?;
            }
        }
    }
    indexer.append_time_entry(time_index);
    Ok(is_readable)
}
