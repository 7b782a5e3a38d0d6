//! Decides which batches get index entries, and builds indexes from a log file.
//!
//! As in Kafka's `LogSegment`, a batch gets an offset index entry if it starts more than `index.interval.bytes` after
//! the previous entry, or after the start of the file. Whenever such an entry is added, the largest timestamp so far is
//! added to the time index. The time index of a sealed segment ends with its largest timestamp.
//!
//! Appending, rebuilding and recovery all use [`Indexer`], so they produce identical files.

use std::io;
use std::sync::Arc;

use super::offset_index::{IndexEntry, OffsetIndex};
use super::sparse_index::SparseIndex;
use super::time_index::{TimeIndex, TimeIndexEntry};
use crate::error::Corruption;
use crate::record::header::BatchHeader;
use crate::segment::file_scan::FileScan;
use crate::segment::log_file::LogFile;
use crate::segment::scan::VERIFY_CHUNK_BYTES;
use crate::segment::validator::BatchValidator;
use crate::types::Timestamp;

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

    fn add_entry(&mut self, position: u64, header: &BatchHeader, offset_index: &OffsetIndex, time_index: &TimeIndex) {
        // The time entry comes first. A concurrent reader that sees the new position relies on the time index for all
        // earlier batches, and would otherwise miss their timestamps.
        self.append_time_entry(time_index);
        offset_index.0.push_if_valid(IndexEntry { offset: header.last_offset(), position });
        self.last_position = position;
    }

    pub(crate) fn update_max_timestamp(&mut self, header: &BatchHeader) {
        let Some(timestamp) = header.max_timestamp() else { return };
        let is_new_max = self.max_time_entry.is_none_or(|max| timestamp > max.timestamp);
        if is_new_max {
            self.max_time_entry = Some(TimeIndexEntry { timestamp, offset: header.last_offset() });
        }
    }

    /// Appends the largest timestamp so far to the time index, unless it is already there.
    pub(crate) fn append_time_entry(&self, time_index: &TimeIndex) {
        if let Some(max) = self.max_time_entry {
            time_index.0.push_if_valid(max);
        }
    }
}

/// Fills a new offset index and a new time index from a scan of the log.
pub(crate) struct IndexBuilder {
    pub(crate) offset_index: OffsetIndex,
    time_index: TimeIndex,
    indexer: Indexer,
}

impl IndexBuilder {
    pub(crate) fn new(log: &LogFile) -> Self {
        Self {
            offset_index: OffsetIndex(SparseIndex::file_backed(log.base_offset, &log.files)),
            time_index: TimeIndex(SparseIndex::file_backed(log.base_offset, &log.files)),
            indexer: Indexer::new(log.config.index_interval_bytes),
        }
    }

    /// Creates a builder that adds to existing indexes. `indexer` has the state after their last entries.
    pub(super) const fn continuing(offset_index: OffsetIndex, time_index: TimeIndex, indexer: Indexer) -> Self {
        Self { offset_index, time_index, indexer }
    }

    /// Processes the next batch of `scan`. A batch after corruption always gets an entry, because later scans may have
    /// no other way to find it.
    pub(crate) fn add_batch(&mut self, scan: &FileScan<'_>, header: &BatchHeader) {
        let is_indexed = self.indexer.add_batch(scan.position(), header, &self.offset_index, &self.time_index);
        if !is_indexed && scan.follows_corruption() {
            self.indexer.add_entry(scan.position(), header, &self.offset_index, &self.time_index);
        }
    }

    pub(crate) fn max_timestamp(&self) -> Option<Timestamp> {
        self.indexer.max_time_entry.map(|entry| entry.timestamp)
    }

    pub(crate) fn finish(self) -> (Arc<OffsetIndex>, Arc<TimeIndex>) {
        self.indexer.append_time_entry(&self.time_index);
        (Arc::new(self.offset_index), Arc::new(self.time_index))
    }
}

/// How much of a log the disk could read.
pub(crate) enum Readability {
    Complete,
    Partial,
}

/// Indexes the batches that pass verification. Marks the log as corrupt if it has others.
pub(crate) fn index_log(log: &LogFile, validator: &BatchValidator<'_>) -> io::Result<(IndexBuilder, Readability)> {
    let end = log.size();
    let mut builder = IndexBuilder::new(log);
    let mut scan = log.scan(0..end, validator);
    scan.move_to(0, validator.expected_at_start());
    scan.set_chunk_bytes(VERIFY_CHUNK_BYTES);
    let mut readability = Readability::Complete;
    while !scan.is_at_end() {
        match scan.verify()? {
            Ok(header) => {
                builder.add_batch(&scan, &header);
                scan.advance(&header);
            }
            Err(reason) => {
                if reason == Corruption::Unreadable {
                    readability = Readability::Partial;
                }
                let is_preallocation = log.header_cursor(end).is_zero_filled(scan.position())?;
                if !is_preallocation && !scan.is_legacy()? {
                    log.mark_corrupt();
                }
                scan.skip_corruption()?;
            }
        }
    }
    Ok((builder, readability))
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::*;
    use crate::record::builder::{BatchBuilder, Record};
    use crate::types::Offset;

    #[test]
    fn loom_time_index_covers_every_indexed_position() {
        let mut builder = BatchBuilder::new();
        builder.set_base_offset(Offset(1));
        builder.push(&Record::new("value").timestamp(Timestamp(7))).unwrap();
        let header = BatchHeader::parse(builder.encode().unwrap()).unwrap();
        loom::model(move || {
            let indexes = Arc::new((OffsetIndex::new(Offset::ZERO), TimeIndex::new(Offset::ZERO)));
            let shared = Arc::clone(&indexes);
            let reader = loom::thread::spawn(move || {
                let (offset_index, time_index) = &*shared;
                if offset_index.last().is_some() {
                    assert_eq!(time_index.last().map(|entry| entry.timestamp), Some(Timestamp(7)));
                }
            });
            let (offset_index, time_index) = &*indexes;
            let is_indexed = Indexer::new(0).add_batch(100, &header, offset_index, time_index);
            assert!(is_indexed);
            reader.join().unwrap();
        });
    }
}
