//! The read side of a segment, which combines its `.log` file and its indexes.
//!
//! Besides reads and searches, it offers the operations that need no exclusive access to the segment: syncing its
//! files, closing them while they are idle, copying them, and marking them as deleted.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::bounds::{Decoding, ReadBounds, SegmentBatches};
use super::file_scan::{FileScan, Region};
use super::files::Deletion;
use super::index::cache::{IndexCache, LoadedIndexes};
use super::index::checkpoint::{IndexCheckpoint, IndexedPrefix, sync_sparse_indexes};
use super::index::offset_index::{IndexEntry, OffsetIndex};
use super::index::source::IndexSource;
use super::index::sparse_index::relative_offset;
use super::index::time_index::TimeIndex;
use super::index::txn_index::{AbortedTransaction, TxnIndex};
use super::index::txn_index_cache::TxnIndexCache;
use super::log_file::LogFile;
use super::offset_search::{BatchLocation, OffsetSearch};
use super::read_batches::read_batches_strict;
use super::recovery::SegmentCorruption;
use super::timestamp_search::{OffsetAndTimestamp, TimestampSearch};
use super::usage::Activity;
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::{Corruption, Error, Result};
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES, verify_checksum};
use crate::storage::unreadable::read_or_zeros;
use crate::storage::{Storage, StorageFile};
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// The read side of a [`Segment`](super::Segment), shared through an `Arc`.
///
/// Any number of threads can read while the segment is being appended to.
pub struct SegmentReader {
    pub(super) log: LogFile,
    pub(super) indexes: IndexCache,
    pub(super) txn_cache: TxnIndexCache,
    /// Whether batches are missing from the end of the file.
    is_incomplete: AtomicBool,
}

impl fmt::Debug for SegmentReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentReader")
            .field("path", &self.path())
            .field("base_offset", &self.base_offset())
            .field("size", &self.size())
            .finish_non_exhaustive()
    }
}

impl SegmentReader {
    pub(super) fn new(log: LogFile, indexes: LoadedIndexes) -> Self {
        Self {
            log,
            indexes: IndexCache::new(indexes),
            txn_cache: TxnIndexCache::new(),
            is_incomplete: AtomicBool::new(false),
        }
    }

    /// Returns the base offset, which names the segment's files and is a lower bound on its offsets.
    #[must_use]
    pub fn base_offset(&self) -> Offset {
        self.log.base_offset
    }

    /// Returns the size in bytes of the data visible to readers. The file may be longer.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.log.size()
    }

    /// Returns the current path of the `.log` file.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.log.path()
    }

    /// Returns the modification time of the `.log` file. Retention uses it if no record has a timestamp.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the file's metadata cannot be read.
    pub(crate) fn modified(&self) -> Result<Timestamp> {
        let files = &self.log.files;
        let modified = files.with_log_path(|path| files.storage().modified(path));
        modified.map_err(|e| Error::io("read the modification time of", self.path(), e))
    }

    /// Reads validated batches, starting with the first whose last offset is at or after `from`.
    ///
    /// Returns up to `max_bytes` of whole batches below `bounds.up_to`. The first batch is returned even if it exceeds
    /// `max_bytes`. An unreadable batch after the first ends the result without an error.
    ///
    /// # Errors
    ///
    /// - [`Error::Corrupt`] if `from` is in a corrupt range. Continue from the end of that range to skip it.
    /// - [`Error::LegacyFormat`] if the data at `from` is a valid message in Kafka's v0 or v1 format.
    /// - [`Error::DecompressedSizeExceeded`] or [`Error::CodecDisabled`] if the first batch cannot be decompressed.
    /// - [`Error::Io`] if the `.log` file cannot be read.
    pub fn read(&self, from: Offset, max_bytes: usize, bounds: &ReadBounds<'_>) -> Result<SegmentBatches> {
        self.read_with(from, max_bytes, bounds, Decoding::Records)
    }

    /// Reads like [`Self::read`], validating as much as `decoding` specifies.
    pub(crate) fn read_with(
        &self,
        from: Offset,
        max_bytes: usize,
        bounds: &ReadBounds<'_>,
        decoding: Decoding,
    ) -> Result<SegmentBatches> {
        let mut read = self.search().read(from, max_bytes, bounds, decoding)?;
        // A gap filler is a batch without records, which covers offsets that compaction has removed. Each replica
        // compacts on its own, so another replica's log can end inside one of this segment's fillers. A read that
        // starts inside a filler treats the rest of it as a gap, and continues after it.
        if let Some(first) = read.batches.get(0).map(|batch| *batch.header())
            && first.is_gap_filler()
            && first.base_offset() < from
        {
            read = self.search().read(first.next_offset(), max_bytes, bounds, decoding)?;
        }
        if read.end_of_segment && self.is_incomplete() {
            if let Some(last_batch) = read.batches.iter().next_back() {
                // Stop after this batch, so that the next read reports the missing offsets.
                read.next_offset = last_batch.header().next_offset();
                read.end_of_segment = false;
            } else {
                self.check_complete(from, bounds)?;
            }
        }
        Ok(read)
    }

    /// Records that batches are missing from the end of the file, so that a read of their offsets fails. Such a read
    /// could otherwise mistake the gap for one left by compaction.
    pub(crate) fn mark_incomplete(&self) {
        self.is_incomplete.store(true, Ordering::Relaxed);
    }

    /// Records that the segment has a corrupt batch, which makes reads verify the batches that they skip.
    pub(crate) fn mark_corrupt(&self) {
        self.log.mark_corrupt();
    }

    /// Returns whether a scan has found an invalid batch.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.log.is_corrupt()
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::Relaxed)
    }

    /// Fails if batches at or after `from` are known to be missing.
    pub(crate) fn check_complete(&self, from: Offset, bounds: &ReadBounds<'_>) -> Result<()> {
        // The missing offsets end where the next segment starts. The last segment has no such range.
        let Some(end) = bounds.next_base_offset else { return Ok(()) };
        if !self.is_incomplete() {
            return Ok(());
        }
        let position = self.size();
        let first_missing = self.end_offset_before(end)?.max(from);
        Err(self.log.corrupt_error(position, first_missing..end, Corruption::Missing))
    }

    /// Computes how to split a segment whose offsets are too far above its base offset to fit in index entries. Returns
    /// the base offset and byte position of each part.
    ///
    /// A new part starts at each batch that ends more than 2^31 − 1 offsets above the base offset of the current part.
    /// The scan stops at a malformed header, and at a batch that does not fit and has a wrong checksum.
    ///
    /// Returns an empty vector if the offsets of a batch with a valid checksum decrease or exceed `end`, because that
    /// indicates corruption.
    pub(crate) fn split_points(&self, end: Offset) -> Result<Vec<(Offset, u64)>> {
        let mut base = self.base_offset();
        let mut scan = self.log.scan(0..self.size(), &BatchValidator::new(base));
        let mut parts = vec![(base, 0)];
        while let Some(header) = scan.peek_unvalidated_header().map_err(|e| self.log.read_error(e))? {
            let is_in_order = scan.next_offset() <= header.base_offset() && header.next_offset() <= end;
            let fits_in_part = is_in_order && relative_offset(header.last_offset(), base).is_some();
            if !fits_in_part {
                // The offsets of a corrupt batch prove nothing.
                let bytes = scan.peek_bytes(header.size()).map_err(|e| self.log.read_error(e))?;
                if verify_checksum(bytes, &header).is_err() {
                    break;
                }
                if !is_in_order {
                    return Ok(Vec::new());
                }
                base = header.base_offset();
                parts.push((base, scan.position()));
            }
            scan.advance(&header);
        }
        Ok(parts)
    }

    /// Returns the byte position of the first batch whose last offset is at or after `offset`, if any.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`], [`Error::LegacyFormat`] or [`Error::Io`] under the same conditions as
    /// [`SegmentReader::read`].
    pub(crate) fn position_of(&self, offset: Offset, bounds: &ReadBounds<'_>) -> Result<Option<u64>> {
        let location = self.locate(offset, bounds)?;
        Ok(location.map(|location| location.position))
    }

    /// Finds the first record at or after offset `from` whose timestamp is at or after `timestamp`.
    ///
    /// Returns `None` if there is no such record below `bounds.up_to`. Control records are included in the search.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SegmentReader::read`] if the search reaches an unreadable batch.
    pub fn offset_for_timestamp(
        &self,
        timestamp: Timestamp,
        from: Offset,
        bounds: &ReadBounds<'_>,
    ) -> Result<Option<OffsetAndTimestamp>> {
        TimestampSearch { log: &self.log, indexes: &self.indexes }.find(timestamp, from, bounds)
    }

    /// Returns the largest timestamp in the segment, or `None` if no record has one.
    ///
    /// This takes it from the last entry of the time index, and from the batches that the index does not cover yet.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read.
    pub fn largest_timestamp(&self) -> Result<Option<Timestamp>> {
        TimestampSearch { log: &self.log, indexes: &self.indexes }.largest()
    }

    /// Returns the largest timestamp without any I/O, if this process has written the whole segment and sealed it.
    pub(crate) fn sealed_timestamp(&self) -> Option<Timestamp> {
        self.indexes.sealed_timestamp()
    }

    /// Returns the largest timestamp in the segment by scanning every batch header. Invalid headers are skipped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the `.log` file cannot be read.
    #[cfg(test)]
    pub(crate) fn scan_largest_timestamp(&self) -> Result<Option<Timestamp>> {
        self.log.largest_timestamp_from(0)
    }

    /// Returns the transactions whose abort marker is in this segment, ordered by marker offset.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the transaction index cannot be read, or [`Error::CorruptFile`] if it is corrupt. It
    /// cannot be rebuilt from this segment alone.
    pub(crate) fn aborted_transactions(&self) -> Result<Arc<Vec<AbortedTransaction>>> {
        self.txn_cache.entries(&self.log)
    }

    /// Syncs the `.log` file and the transaction index to disk. This can run concurrently with appends.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if either sync fails.
    pub(crate) fn sync(&self) -> Result<()> {
        self.log.files.sync_txn_index()?;
        self.log.files.sync_log()
    }

    /// Returns a checkpoint for the first `log_bytes`, which end at offset `end`, if one is possible. The segment may
    /// grow meanwhile, but must not be truncated.
    ///
    /// An *index checkpoint* holds the sizes and a checksum of the indexes, so that recovery can keep their entries
    /// instead of rebuilding them. Entries that still match the checksum of `previous` need not be compared with the
    /// log again.
    pub(crate) fn index_checkpoint(
        &self,
        previous: Option<&IndexCheckpoint>,
        end: Offset,
        log_bytes: u64,
    ) -> Result<Option<IndexCheckpoint>> {
        IndexCheckpoint::compute(&self.log, &self.indexes, &*self.txn_index()?, previous, end, log_bytes)
    }

    /// Returns the part of the segment that `checkpoint` describes, or `None` if the files differ from it.
    pub(crate) fn confirmed_prefix(&self, checkpoint: &IndexCheckpoint) -> Result<Option<IndexedPrefix>> {
        checkpoint.confirm(&self.log)
    }

    /// Syncs the entries that were written to the offset index and the time index.
    pub(crate) fn sync_sparse_indexes(&self) -> Result<()> {
        sync_sparse_indexes(&self.log)
    }

    /// Returns whether the transaction index has changes that [`Self::sync`] has yet to cover.
    pub(crate) fn is_txn_index_dirty(&self) -> bool {
        self.log.files.is_txn_index_dirty()
    }

    /// Returns the handle of the `.log` file.
    pub(crate) fn log_file(&self) -> &Arc<dyn StorageFile> {
        self.log.files.log()
    }

    pub(crate) fn needs_writeback(&self) -> bool {
        self.log.writeback_range().is_some()
    }

    /// Starts to write the new bytes to the disk. This makes nothing durable, and can block.
    pub(crate) fn continue_writeback(&self) {
        self.log.continue_writeback();
    }

    /// Opens the `.log` file again, for reads that use neither a memory map nor a cache.
    pub(crate) fn open_uncached(&self) -> std::io::Result<Arc<dyn StorageFile>> {
        let files = &self.log.files;
        files.with_log_path(|path| files.storage().open_uncached(path))
    }

    /// Renames the segment's files to `<name>.<serial>.deleted`. They remain readable, and are removed when the last
    /// reference to the segment is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file cannot be renamed.
    pub(crate) fn mark_deleted(&self, serial: u64, deletion: Deletion) -> Result<()> {
        self.log.files.mark_deleted(serial, deletion)
    }

    /// Returns `true` if the segment is marked as deleted. Another segment may then be using its original file names.
    pub(crate) fn is_deleted(&self) -> bool {
        self.log.files.is_deleted()
    }

    /// Returns `true` if the segment's file is still named `.log.pending`. A new segment can have that name until the
    /// segments before it are synced.
    pub(crate) fn is_pending(&self) -> bool {
        self.log.files.is_pending()
    }

    /// Returns `false` if the segment is deleted or pending, or its swap has not finished.
    pub(crate) fn has_final_names(&self) -> bool {
        self.log.files.has_final_names()
    }

    /// Closes the files until they are next used.
    pub(crate) fn release_files(&self) {
        self.log.files.release();
    }

    /// Closes the files and unloads the sparse indexes, if the segment was not used since the previous call. The
    /// segment must be sealed and synced, because a closed file may never report a failed writeback.
    ///
    /// The transaction index stays loaded. Only recovery compares its file with a checksum, so loading the file again
    /// could accept damaged entries.
    pub(crate) fn release_if_idle(&self) {
        let files = &self.log.files;
        let activity = files.usage.check();
        if activity == Activity::NewlyIdle {
            self.indexes.unload(&self.log);
            files.drop_index_handles();
            files.release();
        }
    }

    pub(crate) fn set_max_decompressed_bytes(&self, bytes: usize) {
        self.log.set_max_decompressed_bytes(bytes);
    }

    /// Finds the first valid batch whose last offset is at or after `offset`. Fails if `offset` is in a corrupt range.
    pub(crate) fn locate(&self, offset: Offset, bounds: &ReadBounds<'_>) -> Result<Option<BatchLocation>> {
        self.search().locate(offset.max(self.log.base_offset), bounds, Decoding::Records)
    }

    /// Returns the header of the first batch whose last offset is at or after `offset`.
    pub(crate) fn header_for_offset(&self, offset: Offset, bounds: &ReadBounds<'_>) -> Result<Option<BatchHeader>> {
        let location = self.locate(offset, bounds)?;
        Ok(location.map(|location| location.header))
    }

    /// Returns the batch header at byte `position`, or `None` if there is no valid header.
    pub(crate) fn header_at(&self, position: u64) -> Result<Option<BatchHeader>> {
        let validator = BatchValidator::new(self.log.base_offset);
        let mut cursor = self.log.header_cursor(self.size());
        let header = cursor.read_header(position, &validator, validator.expected_anywhere());
        Ok(header.map_err(|e| self.log.read_error(e))?.ok())
    }

    /// Returns the byte position of the last indexed batch whose last offset is at or before `offset`, or 0.
    pub(crate) fn indexed_position(&self, offset: Offset) -> Result<u64> {
        if offset <= self.log.base_offset {
            return Ok(0);
        }
        self.last_indexed_position(|entry| entry.offset <= offset)
    }

    /// Returns the byte position of the last index entry that satisfies `predicate` and matches the log, or 0.
    fn last_indexed_position(&self, predicate: impl Fn(IndexEntry) -> bool) -> Result<u64> {
        let entry = self.indexes.confirmed_entry(&self.log, &BatchValidator::new(self.log.base_offset), predicate)?;
        Ok(entry.position)
    }

    /// Returns a lower bound on the byte position of the batch that contains `offset`. It is off by at most one index
    /// interval plus one batch. This reads no batch, so it is only an estimate if the index may be damaged.
    pub(crate) fn approximate_position(&self, offset: Offset) -> Result<u64> {
        if offset <= self.log.base_offset {
            return Ok(0);
        }
        let entry = self.indexes.lookup(&self.log, &BatchValidator::new(self.log.base_offset), offset)?;
        Ok(entry.position.min(self.size()))
    }

    /// Returns the first offset of a batch that starts roughly `bytes` before the batch that contains `offset`. The
    /// result comes from the index, so it is only a hint.
    pub(crate) fn offset_before(&self, offset: Offset, bytes: u64) -> Result<Offset> {
        let index = self.indexes.offset_index_from(&self.log, &BatchValidator::new(self.log.base_offset), offset)?;
        let position = index.lookup(offset).position.saturating_sub(bytes);
        // Find the last entry at or before `position`. It holds the last offset of a batch, so the next batch starts
        // one offset later.
        match index.last_before_position(position + 1) {
            Some(entry) => Ok(entry.offset.plus(1)),
            None => Ok(self.log.base_offset),
        }
    }

    /// Returns the offset after the last batch entirely below `offset`, or the base offset if there is no such batch.
    /// Skips invalid headers, but does not verify the checksum of that batch.
    pub(crate) fn end_offset_before(&self, offset: Offset) -> Result<Offset> {
        let position = match self.position_of(offset, &ReadBounds::default()) {
            Ok(Some(position)) | Err(Error::Corrupt { position, .. } | Error::LegacyFormat { position, .. }) => {
                position
            }
            Ok(None) => self.size(),
            Err(error) => return Err(error),
        };
        let validator = BatchValidator::new(self.log.base_offset);
        let start = self.last_indexed_position(|entry| entry.position < position)?;
        self.log.end_offset_at(start, position, &validator)
    }

    /// Returns the end offset after cutting the segment to `size` bytes, which hold only offsets below `limit`.
    ///
    /// If those bytes end in corrupt data, the result is `limit`, because that data may hold any offset below `limit`.
    /// The corrupt data stays in the file, to be reported and repaired. If it were removed, its offsets would look like
    /// a gap from compaction.
    ///
    /// Suppose that `limit` is 50, and that the last valid batch in those bytes ends before offset 40. The result is 40
    /// if that batch ends at byte `size`, and 50 if corrupt data follows it.
    pub(crate) fn truncation_point_at(&self, size: u64, limit: Offset) -> Result<Offset> {
        let validator = BatchValidator::new(self.log.base_offset);
        let start = self.last_indexed_position(|entry| entry.position < size)?;
        match self.log.verified_end_offset_at(start, size, &validator)? {
            Some(end_offset) => Ok(end_offset.min(limit)),
            None => Ok(limit),
        }
    }

    /// Returns the offset after the last batch that is entirely below `offset` and has a valid checksum, or the base
    /// offset if there is none.
    pub(crate) fn valid_end_offset(&self, offset: Offset) -> Result<Offset> {
        let mut end = self.log.base_offset;
        self.for_each_batch(
            self.log.base_offset,
            &ReadBounds { up_to: offset, ..ReadBounds::default() },
            &mut |header, _| {
                if header.next_offset() <= offset {
                    end = end.max(header.next_offset());
                }
            },
        )?;
        Ok(end)
    }

    /// Returns the end offset of a cleanly closed segment, or `None` if the headers after the last index entry do not
    /// lead exactly to the end of the file.
    pub(crate) fn clean_end_offset(&self) -> Result<Option<Offset>> {
        let (last, end_position) = self.last_header()?;
        let end_offset = last.map_or(self.base_offset(), |header| header.next_offset());
        Ok((end_position == self.size()).then_some(end_offset))
    }

    /// Returns the unverified leader epoch of the last batch.
    pub(crate) fn last_epoch(&self) -> Result<Option<LeaderEpoch>> {
        let (last, _) = self.last_header()?;
        Ok(last.and_then(|header| header.leader_epoch()))
    }

    /// Follows the headers from the last index entry. Returns the last valid one, and the position after its batch.
    fn last_header(&self) -> Result<(Option<BatchHeader>, u64)> {
        let validator = BatchValidator::new(self.base_offset());
        let start = self.indexed_position(Offset::MAX)?;
        let mut scan = self.log.scan(start..self.size(), &validator);
        let mut last = None;
        while let Some(header) = scan.peek_header().map_err(|e| self.log.read_error(e))? {
            scan.advance(&header);
            last = Some(header);
        }
        Ok((last, scan.position()))
    }

    /// Verifies the batches that overlap `from..bounds.up_to`, and calls `visit` for each valid one. Returns the
    /// corrupt ranges. Messages in Kafka's old formats are skipped, and are not corrupt.
    pub(crate) fn for_each_batch(
        &self,
        from: Offset,
        bounds: &ReadBounds<'_>,
        visit: &mut dyn FnMut(&BatchHeader, &[u8]),
    ) -> Result<Vec<SegmentCorruption>> {
        let mut skipped = Vec::new();
        let end = bounds.up_to.min(bounds.next_base_offset.unwrap_or(Offset::MAX));
        if from.max(self.log.base_offset) >= end {
            return Ok(skipped);
        }
        let mut scan = self.scan_from(from, bounds)?;
        while scan.next_offset() < end {
            let first_offset = scan.next_offset();
            let Some((positions, region)) = scan.next_region().map_err(|e| self.log.read_error(e))? else { break };
            let (reason, resume_offset) = match region {
                Region::Batch(header, bytes) => {
                    if header.last_offset() >= from && header.base_offset() < end {
                        visit(&header, bytes);
                    }
                    continue;
                }
                Region::Legacy => continue,
                Region::Zeros => (Corruption::Missing, end),
                Region::Corrupt { reason, resume_offset } => (reason, resume_offset.unwrap_or(end).min(end)),
            };
            self.mark_corrupt();
            // The scan can start before `from`. Do not report a corrupt range that lies entirely before that offset.
            if resume_offset > from {
                let offsets = first_offset..resume_offset;
                skipped.push(SegmentCorruption { position: positions.start, offsets, reason });
            }
        }
        Ok(skipped)
    }

    /// Starts a scan at the index entry for `from`, or at the first batch if the log does not confirm that entry.
    fn scan_from<'a>(&'a self, from: Offset, bounds: &ReadBounds<'a>) -> Result<FileScan<'a>> {
        let base = self.log.base_offset;
        let mut scan = FileScan::with_len(self.log.file(), self.size(), base, bounds);
        if from > base {
            let entry = self.indexes.lookup(&self.log, &BatchValidator::new(base), from)?;
            scan.seek(entry).map_err(|e| self.log.read_error(e))?;
        }
        scan.set_index_source(self.index_source());
        Ok(scan)
    }

    /// Reads up to `max_bytes` of validated batches from byte `position`. The first batch must start at or after
    /// `min_offset`. Returns at least one batch unless `position` is the end of the segment.
    ///
    /// Any corruption is an error. This includes an unexpected leader epoch, which the checksum does not cover.
    pub(crate) fn read_batches_at(
        &self,
        position: u64,
        max_bytes: u64,
        min_offset: Offset,
        bounds: ReadBounds<'_>,
    ) -> Result<Batches> {
        read_batches_strict(&self.log, position, max_bytes, min_offset, bounds)
    }

    /// Skips batches from byte `start` while `should_skip` accepts their headers, until `max_bytes` have been skipped.
    /// The first batch must start at or after `min_offset`. Never skips a batch with an invalid header. Nor does it
    /// skip the last batch, whose header compaction may have to keep.
    ///
    /// `should_skip` receives each header both parsed and as bytes. Returns the byte position reached and the lowest
    /// base offset allowed there.
    pub(crate) fn skip_batches_while(
        &self,
        start: u64,
        max_bytes: u64,
        min_offset: Offset,
        bounds: ReadBounds<'_>,
        should_skip: &mut dyn FnMut(&BatchHeader, &[u8]) -> bool,
    ) -> Result<(u64, Offset)> {
        let validator = BatchValidator::with_bounds(self.log.base_offset, &bounds);
        let read_error = |e| self.log.read_error(e);
        let mut scan = self.log.scan(0..self.size(), &validator);
        scan.move_to(start, ExpectedOffset::at_least(min_offset));
        while scan.position() < start.saturating_add(max_bytes) {
            let Some(header) = scan.peek_header().map_err(read_error)? else { break };
            let is_last = scan.position() + header.size() >= self.size();
            let bytes = scan.peek_bytes(HEADER_BYTES as u64).map_err(read_error)?;
            if is_last || !should_skip(&header, bytes) {
                break;
            }
            scan.advance(&header);
        }
        Ok((scan.position(), scan.next_offset()))
    }

    /// Returns the sizes in bytes of the offset index and the time index.
    pub(crate) fn index_sizes(&self) -> Result<[u64; 2]> {
        const OFFSET_ENTRY_BYTES: u64 = 8;
        const TIME_ENTRY_BYTES: u64 = 12;
        let validator = BatchValidator::new(self.log.base_offset);
        let offset_entries = self.offset_index(&validator)?.len() as u64;
        let time_entries = self.time_index(&validator)?.len() as u64;
        Ok([offset_entries * OFFSET_ENTRY_BYTES, time_entries * TIME_ENTRY_BYTES])
    }

    /// Copies a byte range of the `.log` to a new file and syncs it.
    pub(crate) fn copy_range(&self, range: Range<u64>, destination: &Path, storage: &Arc<dyn Storage>) -> Result<()> {
        self.log.copy_range(range, destination, storage, |file, chunk| file.read(chunk))
    }

    /// Like [`Self::copy_range`], but writes zeros in place of unreadable blocks.
    pub(crate) fn salvage_range(
        &self,
        range: Range<u64>,
        destination: &Path,
        storage: &Arc<dyn Storage>,
    ) -> Result<()> {
        self.log.copy_range(range, destination, storage, read_or_zeros)
    }

    /// Returns the offset index, loading or rebuilding it on first use.
    pub(super) fn offset_index(&self, validator: &BatchValidator<'_>) -> Result<Arc<OffsetIndex>> {
        self.indexes.offset_index(&self.log, validator)
    }

    /// Returns the offset index if it is loaded, and otherwise its file.
    pub(crate) fn index_source(&self) -> IndexSource<'_> {
        match self.indexes.loaded_offset_index() {
            Some(index) => IndexSource::Shared(index),
            None => IndexSource::Files(&self.log.files),
        }
    }

    /// Returns the time index, loading or rebuilding it on first use.
    pub(super) fn time_index(&self, validator: &BatchValidator<'_>) -> Result<Arc<TimeIndex>> {
        self.indexes.time_index(&self.log, validator)
    }

    /// Returns the transaction index, loading it on first use.
    pub(crate) fn txn_index(&self) -> Result<Arc<TxnIndex>> {
        self.txn_cache.get(&self.log)
    }

    fn search(&self) -> OffsetSearch<'_> {
        OffsetSearch { log: &self.log, indexes: &self.indexes }
    }
}
