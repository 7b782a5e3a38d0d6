//! Maintains the offset index and the time index while a segment is being appended to.
//!
//! For a segment opened from disk, the indexing state is restored before the first append rather than on open. Sealing
//! a segment, which happens when it is rolled or closed, adds a final time index entry. Restoring removes that entry,
//! so that the indexes stay identical to those that recovery would build.

use std::sync::Arc;

use super::cache::{IndexCache, IndexState, LoadedIndexes, spill_indexes};
use super::indexer::Indexer;
use super::offset_index::OffsetIndex;
use super::sparse_index::SparseIndex;
use super::time_index::TimeIndex;
use crate::error::Result;
use crate::record::header::BatchHeader;
use crate::segment::file_scan::Region;
use crate::segment::log_file::LogFile;
use crate::segment::validator::BatchValidator;
use crate::types::Timestamp;

/// The writer's indexing state. Readers see the same indexes through the [`IndexCache`].
#[derive(Debug)]
pub(crate) struct ActiveIndexes {
    pub(crate) offset_index: Arc<OffsetIndex>,
    pub(crate) time_index: Arc<TimeIndex>,
    /// The max timestamp of the first batch.
    pub(crate) first_timestamp: Option<Timestamp>,
    indexer: Indexer,
    /// Whether `indexer` has seen every batch of the segment. It is `false` if the state was restored from the files.
    has_seen_all_batches: bool,
}

impl ActiveIndexes {
    /// Creates the indexes of an empty segment and publishes them to readers through `cache`.
    pub(crate) fn create(log: &LogFile, cache: &IndexCache) -> Self {
        let indexes = Self {
            offset_index: Arc::new(OffsetIndex(SparseIndex::file_backed(log.base_offset, &log.files))),
            time_index: Arc::new(TimeIndex(SparseIndex::file_backed(log.base_offset, &log.files))),
            first_timestamp: None,
            indexer: Indexer::new(log.config.index_interval_bytes),
            has_seen_all_batches: true,
        };
        indexes.publish(cache);
        indexes
    }

    /// Restores the state from the existing indexes and the end of the log, and publishes the indexes to readers
    /// through `cache`.
    pub(crate) fn restore(log: &LogFile, cache: &IndexCache) -> Result<Self> {
        let validator = BatchValidator::new(log.base_offset);
        let mut time_index = cache.time_index(log, &validator)?;
        let offset_index = cache.offset_index(log, &validator)?;
        let last_indexed = offset_index.last();
        let indexed_end = match last_indexed {
            Some(entry) => entry.offset.plus(1),
            None => log.base_offset,
        };
        // Remove the time entry that sealing added, which points past the last batch in the offset index.
        if time_index.last().is_some_and(|entry| entry.offset >= indexed_end) {
            let truncated = time_index.0.truncated(|entry| entry.offset < indexed_end);
            time_index = Arc::new(TimeIndex(truncated));
        }
        let mut indexer = Indexer::new(log.config.index_interval_bytes);
        indexer.last_position = last_indexed.map_or(0, |entry| entry.position);
        indexer.max_time_entry = time_index.last();
        scan_tail_timestamps(log, &mut indexer, &validator)?;
        if log.is_corrupt() {
            // New entries would ignore the timestamps of the corrupt batches, and be wrong once those batches are
            // repaired. Keep the index out of its file, so that the next load rebuilds it.
            time_index = Arc::new(TimeIndex(time_index.0.move_to_memory()));
        }
        let first_timestamp = log.first_timestamp()?;
        let restored = Self { offset_index, time_index, first_timestamp, indexer, has_seen_all_batches: false };
        restored.publish(cache);
        Ok(restored)
    }

    /// Makes these indexes the ones that readers get from `cache`.
    fn publish(&self, cache: &IndexCache) {
        let indexes = LoadedIndexes::new(Arc::clone(&self.offset_index), Arc::clone(&self.time_index));
        cache.replace(indexes, IndexState::Active);
    }

    /// Indexes the batches that were written at byte `start`.
    #[inline]
    pub(crate) fn add_batches(&mut self, start: u64, headers: &[BatchHeader]) {
        if start == 0 {
            self.first_timestamp = headers.first().and_then(BatchHeader::max_timestamp);
        }
        let mut position = start;
        let mut added = false;
        for header in headers {
            added |= self.indexer.add_batch(position, header, &self.offset_index, &self.time_index);
            position += header.size();
        }
        if added {
            self.offset_index.0.write_full_blocks();
            self.time_index.0.write_full_blocks();
        }
    }

    /// Writes the entries that do not fill a block yet.
    pub(crate) fn write_pending(&self) {
        self.offset_index.0.write_pending();
        self.time_index.0.write_pending();
    }

    /// Adds the final time index entry, and moves the indexes from memory to disk.
    pub(crate) fn seal(self, cache: &IndexCache) {
        self.indexer.append_time_entry(&self.time_index);
        let (offset_index, time_index) = spill_indexes(self.offset_index, self.time_index);
        let mut indexes = LoadedIndexes::new(offset_index, time_index);
        if self.has_seen_all_batches
            && let Some(entry) = self.indexer.max_time_entry
        {
            indexes.sealed_timestamp = Some(entry.timestamp);
        }
        cache.replace(indexes, IndexState::Stored);
    }

    /// Moves the current entries from memory to disk. Appending can continue.
    pub(crate) fn release_memory(&mut self, cache: &IndexCache) {
        (self.offset_index, self.time_index) =
            spill_indexes(Arc::clone(&self.offset_index), Arc::clone(&self.time_index));
        self.publish(cache);
    }
}

/// Updates the indexer's max timestamp from the batches at and after the last offset index entry. Marks the log as
/// corrupt if one of them is.
fn scan_tail_timestamps(log: &LogFile, indexer: &mut Indexer, validator: &BatchValidator<'_>) -> Result<()> {
    let mut scan = log.scan(indexer.last_position..log.size(), validator);
    while let Some((_, region)) = scan.next_region().map_err(|e| log.read_error(e))? {
        match region {
            Region::Batch(header, _) => indexer.update_max_timestamp(&header),
            Region::Corrupt { .. } => log.mark_corrupt(),
            Region::Zeros | Region::Legacy => {}
        }
    }
    Ok(())
}
