//! Writes the output of compaction for one *group*: consecutive source segments that are merged into one.
//!
//! The first segment takes the group's base offset, regardless of its first batch. Recompression can make the output
//! outgrow that segment, in which case a new segment starts at the next batch. Writes are buffered, and synced
//! periodically to keep the final fsync short.

use std::path::PathBuf;
use std::sync::Arc;

use super::super::metadata::partition_dir::PartitionDir;
use super::super::write::segment_swap;
use crate::error::Result;
use crate::record::header::BatchHeader;
use crate::segment::{AbortedTransaction, RollParams, Segment, SegmentConfig, SegmentReader};
use crate::types::{Offset, Timestamp};

/// The current segment is synced each time this many bytes have been written to it.
const MAX_UNSYNCED_BYTES: u64 = 32 << 20;

/// A buffered writer for `.cleaned` segments.
#[derive(Debug)]
pub(in crate::partition) struct CleanedSegmentWriter {
    dir: Arc<PartitionDir>,
    config: SegmentConfig,
    /// Full segments, already synced.
    sealed: Vec<Segment>,
    current: Segment,
    unsynced_bytes: u64,
    /// Batches not yet written. `headers` and `aborted` hold their headers and transaction index entries.
    buffer: Vec<u8>,
    headers: Vec<BatchHeader>,
    aborted: Vec<AbortedTransaction>,
    next_offset: Offset,
}

impl CleanedSegmentWriter {
    /// Creates a writer with an empty segment at `base`, for records from the `.log` files `sources`.
    pub(in crate::partition) fn new(
        dir: &Arc<PartitionDir>,
        base: Offset,
        config: SegmentConfig,
        sources: &[PathBuf],
    ) -> Result<Self> {
        Ok(Self {
            dir: Arc::clone(dir),
            config,
            sealed: Vec::new(),
            current: segment_swap::create(dir, base, &config, sources)?,
            unsynced_bytes: 0,
            buffer: Vec::new(),
            headers: Vec::new(),
            aborted: Vec::new(),
            next_offset: base,
        })
    }

    /// Changes the base offset of the first segment. No batch may have been added.
    pub(in crate::partition) fn restart_at(&mut self, base: Offset) -> Result<()> {
        self.current = segment_swap::create(&self.dir, base, &self.config, &[self.current.reader().path()])?;
        self.next_offset = base;
        Ok(())
    }

    /// Returns the offset after the last batch added, or the base offset if there is none.
    pub(in crate::partition) fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Buffers a batch and its transaction index entry, if any.
    pub(super) fn add(&mut self, header: BatchHeader, bytes: &[u8], aborted: Option<AbortedTransaction>) {
        self.next_offset = header.next_offset();
        self.buffer.extend_from_slice(bytes);
        self.headers.push(header);
        if let Some(entry) = aborted {
            self.aborted.push(entry);
        }
    }

    /// Buffers transaction index entries for batches that will be added later.
    pub(in crate::partition) fn add_aborted(&mut self, entries: &[AbortedTransaction]) {
        self.aborted.extend(entries);
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Flushes the buffer, then writes the consecutive batches in `bytes` directly.
    pub(in crate::partition) fn write_run(&mut self, headers: &[BatchHeader], bytes: &[u8]) -> Result<()> {
        self.flush()?;
        if let Some(last) = headers.last() {
            self.next_offset = last.next_offset();
        }
        self.write(headers, bytes)
    }

    /// Writes the buffered batches.
    pub(super) fn flush(&mut self) -> Result<()> {
        let headers = std::mem::take(&mut self.headers);
        let bytes = std::mem::take(&mut self.buffer);
        self.write(&headers, &bytes)?;
        // Reuse the allocations.
        self.headers = headers;
        self.buffer = bytes;
        self.headers.clear();
        self.buffer.clear();
        Ok(())
    }

    /// Writes consecutive batches, and rolls whenever the current segment is full.
    fn write(&mut self, mut headers: &[BatchHeader], mut bytes: &[u8]) -> Result<()> {
        while let Some(first) = headers.first() {
            let count = self.make_room(first, headers, bytes.len())?;
            let (chunk, rest) = headers.split_at(count);
            let size = chunk.iter().map(BatchHeader::size).sum::<u64>();
            let chunk_len = usize::try_from(size).unwrap_or(usize::MAX).min(bytes.len());
            let (chunk_bytes, rest_bytes) = bytes.split_at(chunk_len);
            self.current.append_unchecked(chunk_bytes, chunk)?;
            self.write_txn_index_entries(chunk)?;
            self.maybe_sync(size)?;
            headers = rest;
            bytes = rest_bytes;
        }
        Ok(())
    }

    /// Rolls if `first`, the first of `headers`, does not fit in the current segment. Returns how many leading batches
    /// to write next, which is at least one. `size` is the total size of the batches.
    fn make_room(&mut self, first: &BatchHeader, headers: &[BatchHeader], size: usize) -> Result<usize> {
        if self.can_append(headers, size) {
            return Ok(headers.len());
        }
        let count = self.count_fitting(headers);
        if count > 0 {
            return Ok(count);
        }
        self.roll(first.base_offset())?;
        Ok(self.count_fitting(headers).max(1))
    }

    /// Returns how many leading batches fit in the current segment. An empty segment accepts at least one.
    fn count_fitting(&mut self, headers: &[BatchHeader]) -> usize {
        let mut size = 0;
        for (count, header) in headers.iter().enumerate() {
            size += header.size();
            let chunk = &headers[..=count];
            if !self.can_append(chunk, usize::try_from(size).unwrap_or(usize::MAX)) {
                return count;
            }
        }
        headers.len()
    }

    /// Returns whether the current segment and its indexes have room for `chunk`, which has `size` bytes.
    fn can_append(&mut self, chunk: &[BatchHeader], size: usize) -> bool {
        let Some(last) = chunk.last() else { return true };
        let is_first_batch = chunk.len() == 1 && self.current.size() == 0;
        let roll_params = RollParams { bytes: size as u64, max_timestamp: None, last_offset: last.last_offset() };
        let fits = u64::from(self.config.segment_bytes) >= self.current.size() + size as u64;
        is_first_batch || (fits && self.current.roll_reason(&roll_params, None, Timestamp::default()).is_none())
    }

    /// Seals and syncs the current segment, and starts a new one at `base`.
    pub(in crate::partition) fn roll(&mut self, base: Offset) -> Result<()> {
        let next = segment_swap::create(&self.dir, base, &self.config, &[self.current.reader().path()])?;
        let mut previous = std::mem::replace(&mut self.current, next);
        previous.seal()?;
        previous.reader().sync()?;
        self.unsynced_bytes = 0;
        self.sealed.push(previous);
        Ok(())
    }

    /// Writes the transaction index entries for the abort markers in `written`.
    fn write_txn_index_entries(&mut self, written: &[BatchHeader]) -> Result<()> {
        let Some(last) = written.last() else { return Ok(()) };
        let count = self.aborted.partition_point(|entry| entry.last_offset <= last.last_offset());
        for entry in self.aborted.drain(..count) {
            self.current.append_aborted_transaction(entry)?;
        }
        Ok(())
    }

    fn maybe_sync(&mut self, written: u64) -> Result<()> {
        self.unsynced_bytes += written;
        if self.unsynced_bytes >= MAX_UNSYNCED_BYTES {
            self.unsynced_bytes = 0;
            self.current.reader().sync()?;
        }
        Ok(())
    }

    /// Returns the segments, sealed and synced. They inherit the modification time of `source`, the last segment they
    /// replace.
    pub(super) fn finish(self, source: &SegmentReader) -> Result<Vec<Segment>> {
        let segments = self.seal()?;
        for segment in &segments {
            segment.copy_modified_time(source)?;
        }
        Ok(segments)
    }

    /// Returns the segments, sealed and synced.
    pub(in crate::partition) fn seal(mut self) -> Result<Vec<Segment>> {
        self.flush()?;
        // A transaction index entry is normally written with its abort marker. Write the remaining entries, whose
        // markers were lost.
        for entry in &self.aborted {
            self.current.append_aborted_transaction(*entry)?;
        }
        self.current.seal()?;
        self.current.reader().sync()?;
        self.sealed.push(self.current);
        Ok(self.sealed)
    }
}
