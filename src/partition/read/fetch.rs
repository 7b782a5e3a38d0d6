//! The read path: fetching batches, waiting for new records and searching by timestamp.
//!
//! A read takes no writer lock. It works on a view of the segments. A read returns whole batches from one segment,
//! without copying them, after validating their framing and checksums. The returned bytes never change.

use std::fmt;
use std::iter::FusedIterator;
use std::sync::Arc;
use std::time::Duration;

use super::raw_fetch::RawFetch;
use crate::clock::{Clock as _, MonotonicTime, SystemClock};
use crate::error::{Corruption, Error, Result};
use crate::partition::PartitionHandle;
use crate::partition::health::Status;
use crate::partition::metadata::leader_epochs::divergent_offset;
use crate::partition::published::{LogOffsets, LogSegments, ReadLimit};
use crate::partition::recovery::report::CorruptRange;
use crate::record::batches::{Batch, BatchIter, Batches};
use crate::record::control::ControlRecord;
use crate::record::decode::{RecordView, Records};
use crate::record::owned::{OwnedRecord, OwnedRecords};
use crate::segment::OffsetAndTimestamp;
use crate::segment::{AbortedRange, AbortedTransaction, Decoding, ReadBounds, SegmentReader};
use crate::types::{IsolationLevel, LeaderEpoch, Offset, ProducerId, Timestamp, TopicPartition};
use crate::util::sync;

/// Options for [`PartitionHandle::read`] and `Log::fetch`.
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Offset, Partition, PartitionConfig, ReadOptions};
/// # let directory = tempfile::tempdir()?;
/// # let partition = Partition::open(directory.path().join("wal-0"), PartitionConfig::new())?;
/// // Read up to 1 MiB. If there are no records yet, wait up to 10 ms for some.
/// let options = ReadOptions::new().max_bytes(1 << 20).max_wait(Duration::from_millis(10));
/// for record in &partition.read(Offset::ZERO, options)? {
///     println!("{:?}", record.value_str());
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct ReadOptions {
    pub(crate) max_bytes: usize,
    pub(crate) isolation_level: IsolationLevel,
    pub(crate) up_to: ReadLimit,
    pub(crate) max_wait: Duration,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self::new()
    }
}

impl ReadOptions {
    /// Creates the default options: read up to 256 KiB of committed records without waiting.
    pub const fn new() -> Self {
        Self {
            max_bytes: 256 << 10,
            isolation_level: IsolationLevel::ReadCommitted,
            up_to: ReadLimit::HighWatermark,
            max_wait: Duration::ZERO,
        }
    }

    /// Sets the maximum number of bytes to return (`max.partition.fetch.bytes`). The first batch is returned even if it
    /// is larger.
    ///
    /// Default: 256 KiB (Kafka: 1 MiB), so that validated batches are still in the CPU cache when the caller reads
    /// them.
    #[doc(alias = "max.partition.fetch.bytes")]
    pub const fn max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Sets which transactional records are returned (`isolation.level`). Default: [`IsolationLevel::ReadCommitted`].
    #[doc(alias = "isolation.level")]
    pub const fn isolation_level(mut self, isolation_level: IsolationLevel) -> Self {
        self.isolation_level = isolation_level;
        self
    }

    /// Sets the upper limit of the read. Default: [`ReadLimit::HighWatermark`].
    pub const fn up_to(mut self, up_to: ReadLimit) -> Self {
        self.up_to = up_to;
        self
    }

    /// Sets how long [`PartitionHandle::read`] waits if no records are available (`fetch.max.wait.ms`). Default: zero.
    ///
    /// The wait ends after this much real time even if the partition's clock stands still.
    #[doc(alias = "fetch.max.wait.ms")]
    pub const fn max_wait(mut self, wait: Duration) -> Self {
        self.max_wait = wait;
        self
    }

    pub(crate) fn max_offset(&self, offsets: LogOffsets) -> Offset {
        match (self.up_to, self.isolation_level) {
            (ReadLimit::LogEnd, _) => offsets.log_end,
            (ReadLimit::HighWatermark, IsolationLevel::ReadCommitted) => offsets.last_stable,
            (ReadLimit::HighWatermark, IsolationLevel::ReadUncommitted) => offsets.high_watermark,
        }
    }
}

/// The batches returned by [`PartitionHandle::read`] and `Log::fetch`.
///
/// The batches are already validated, so iteration cannot fail. Their bytes remain valid and unchanged even if the log
/// is truncated, compacted or closed.
#[derive(Clone, Default)]
pub struct FetchData {
    fetch_offset: Offset,
    next_offset: Offset,
    /// Leader epoch of the offset just before `next_offset`, if known.
    leader_epoch: Option<LeaderEpoch>,
    high_watermark: Offset,
    log_start_offset: Offset,
    /// The offset up to which the read could have continued without a limit on its size.
    max_offset: Offset,
    /// See [`Self::compacted_end`].
    compacted_end: Offset,
    batches: Batches,
    /// For each batch, whether it belongs to an aborted transaction. May be empty if none does.
    aborted: Vec<bool>,
    /// Keeps the segment's files from being unlinked.
    segment: Option<Arc<SegmentReader>>,
}

impl fmt::Debug for FetchData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FetchData")
            .field("fetch_offset", &self.fetch_offset)
            .field("next_offset", &self.next_offset)
            .field("high_watermark", &self.high_watermark)
            .field("batches", &self.batches.len())
            .finish_non_exhaustive()
    }
}

impl FetchData {
    /// Validates and decompresses the data that another node has read with [`PartitionHandle::read_raw`]. The data is
    /// not trusted.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidBatch`], [`Error::CodecDisabled`] or [`Error::DecompressedSizeExceeded`] if the
    /// first batch is unreadable. An unreadable batch after it ends the result.
    pub(crate) fn from_raw(
        raw: RawFetch,
        fetch_offset: Offset,
        isolation_level: IsolationLevel,
        max_decompressed_bytes: usize,
    ) -> Result<Self> {
        let (batches, next_offset) = raw.decode(fetch_offset, isolation_level, max_decompressed_bytes)?;
        let RawFetch { high_watermark, log_start_offset, compacted_end, .. } = raw;
        let max_offset = raw.max_offset(isolation_level);
        let mut fetched = Self {
            fetch_offset,
            next_offset,
            high_watermark,
            log_start_offset,
            max_offset,
            compacted_end,
            batches,
            ..Self::default()
        };
        // The sender's epoch applies only if decoding has reached the end of the sender's read.
        let epoch_of_gap = if next_offset == raw.next_offset { raw.leader_epoch } else { None };
        fetched.leader_epoch = last_fetched_epoch(&fetched, || epoch_of_gap);
        if fetched.may_have_aborted_batches(isolation_level) {
            fetched.aborted = aborted_batches(raw.aborted, &fetched);
        }
        Ok(fetched)
    }

    fn may_have_aborted_batches(&self, isolation_level: IsolationLevel) -> bool {
        isolation_level == IsolationLevel::ReadCommitted && self.batches.iter().any(is_transactional_data)
    }

    /// Returns the offset to pass to the next read. Equals the requested offset if this read made no progress.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Replaces the end of the readable offsets, which [`Self::has_more`] compares with.
    #[cfg(feature = "tiering")]
    pub(in crate::partition) fn with_max_offset(self, max_offset: Offset) -> Self {
        Self { max_offset, ..self }
    }

    /// Drops the batches, and keeps the offsets.
    pub(crate) fn without_batches(self) -> Self {
        Self { batches: Batches::default(), aborted: Vec::new(), segment: None, ..self }
    }

    /// Returns `true` if the read ended before the last offset that was readable at the time.
    pub(crate) fn has_more(&self) -> bool {
        self.next_offset < self.max_offset
    }

    /// Returns the number of records in the visible batches, without decoding them. It exceeds the number that
    /// [`Self::records`] returns only if the read started inside a batch.
    pub(crate) fn max_record_count(&self) -> usize {
        let mut visible = self.visible_batches();
        let mut count = 0;
        while let Some(batch) = visible.next() {
            count += batch.header().record_count() as usize;
        }
        count
    }

    /// Returns an offset, at most the high watermark, below which the log has a newer record for every key that
    /// compaction has removed from this result.
    pub(crate) fn compacted_end(&self) -> Offset {
        self.compacted_end
    }

    /// Returns the offset that was requested.
    pub(crate) fn fetch_offset(&self) -> Offset {
        self.fetch_offset
    }

    /// Returns the leader epoch of the offset before [`Self::next_offset`], even if compaction removed that record.
    /// Returns `None` if it is unknown or the read made no progress.
    pub(crate) fn leader_epoch(&self) -> Option<LeaderEpoch> {
        self.leader_epoch
    }

    /// Returns the high watermark at the time of the read.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the log start offset at the time of the read.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.log_start_offset
    }

    /// Returns `true` if there are no batches.
    ///
    /// A non-empty result can still have no visible records, so always continue from [`Self::next_offset`].
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns the batches as stored, including control batches, aborted batches and records below the requested
    /// offset.
    #[must_use]
    pub fn batches(&self) -> &Batches {
        &self.batches
    }

    /// Iterates over data and control batches. Skips aborted batches under [`IsolationLevel::ReadCommitted`].
    pub(crate) fn non_aborted_batches(&self) -> impl Iterator<Item = Batch<'_>> {
        let aborted = self.aborted.iter().copied().chain(std::iter::repeat(false));
        self.batches.iter().zip(aborted).filter(|(_, is_aborted)| !is_aborted).map(|(batch, _)| batch)
    }

    /// Returns the batches that [`Self::records`] reads.
    pub(super) fn visible_batches(&self) -> VisibleBatches<'_> {
        VisibleBatches { batches: self.batches.iter(), aborted: self.aborted.iter() }
    }

    /// Iterates over [`Self::records`].
    pub fn iter(&self) -> FetchedRecords<'_> {
        self.records()
    }

    /// Iterates over the records from the requested offset onwards. Skips control records and, under
    /// [`IsolationLevel::ReadCommitted`], aborted records.
    pub fn records(&self) -> FetchedRecords<'_> {
        FetchedRecords { visible: self.visible_batches(), current: Records::empty(), fetch_offset: self.fetch_offset }
    }
}

impl<'a> IntoIterator for &'a FetchData {
    type Item = RecordView<'a>;
    type IntoIter = FetchedRecords<'a>;

    fn into_iter(self) -> FetchedRecords<'a> {
        self.records()
    }
}

impl IntoIterator for FetchData {
    type Item = OwnedRecord;
    type IntoIter = IntoFetchedRecords;

    /// Iterates over [`Self::records`] in owned handles, without copying them.
    fn into_iter(self) -> IntoFetchedRecords {
        IntoFetchedRecords { fetched: self, next_batch: 0, current: None }
    }
}

/// An owning iterator over the records of a [`FetchData`].
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct IntoFetchedRecords {
    fetched: FetchData,
    next_batch: usize,
    current: Option<OwnedRecords>,
}

impl IntoFetchedRecords {
    /// Returns the leader epoch of the record that was returned last.
    pub(crate) fn leader_epoch(&self) -> Option<LeaderEpoch> {
        let batch = self.fetched.batches.get(self.next_batch.checked_sub(1)?)?;
        batch.header().leader_epoch()
    }
}

impl fmt::Debug for IntoFetchedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IntoFetchedRecords").field("fetched", &self.fetched).finish_non_exhaustive()
    }
}

impl Iterator for IntoFetchedRecords {
    type Item = OwnedRecord;

    fn next(&mut self) -> Option<OwnedRecord> {
        let FetchData { batches, aborted, fetch_offset, .. } = &self.fetched;
        loop {
            if let Some(records) = &mut self.current
                && let Some(record) = records.next_from(*fetch_offset)
            {
                return Some(record);
            }
            let batch = batches.get(self.next_batch)?;
            let is_aborted = aborted.get(self.next_batch) == Some(&true);
            let is_visible = !is_aborted && !batch.header().is_control();
            self.current = if is_visible { Some(batch.owned_records()) } else { None };
            self.next_batch += 1;
        }
    }
}

impl FusedIterator for IntoFetchedRecords {}

/// Splits a [`FetchData`] into parts with a limited number of records. The parts share its buffers.
#[derive(Debug)]
pub(crate) struct FetchSplitter {
    /// The data that has not been returned yet. Its `fetch_offset` is the offset at which the next part starts.
    rest: FetchData,
    /// The index of the first batch that may have records left.
    next_batch: usize,
}

impl FetchSplitter {
    pub(crate) const fn new(fetched: FetchData) -> Self {
        Self { rest: fetched, next_batch: 0 }
    }

    /// Returns the offset at which the next part starts.
    pub(crate) const fn start_offset(&self) -> Offset {
        self.rest.fetch_offset
    }

    /// Returns the stored size of the batches that were fetched, which no part exceeds.
    pub(crate) fn size_bytes(&self) -> usize {
        self.rest.batches.size_bytes()
    }

    /// Returns the memory that the splitter keeps in use: the stored batches and their decompressed records.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.size_bytes() + self.rest.batches.decompressed_bytes()
    }

    pub(crate) fn batch_count(&self) -> usize {
        self.rest.batches.len()
    }

    /// Returns how many of the next `max_records` records it takes for their contents to reach `max_bytes`, or
    /// `max_records` if they are smaller.
    pub(crate) fn records_to_reach(&self, max_bytes: usize, max_records: usize) -> usize {
        if self.memory_bytes() <= max_bytes {
            return max_records;
        }
        let mut records = self.rest.records();
        for _ in 0..self.next_batch {
            records.visible.skip_batch();
        }
        let mut bytes = 0;
        for (index, record) in records.take(max_records).enumerate() {
            bytes += record.content_bytes();
            if bytes >= max_bytes {
                return index + 1;
            }
        }
        max_records
    }

    /// Returns the number of offsets that no part has covered yet.
    pub(crate) fn remaining_offsets(&self) -> u64 {
        self.rest.next_offset.0.saturating_sub(self.rest.fetch_offset.0)
    }

    /// Like [`Self::split`], but the part has only records below `end`.
    pub(crate) fn split_below(mut self, end: Offset, max_records: usize) -> (FetchData, Option<Self>) {
        let count = self.rest.records().take(max_records).take_while(|record| record.offset() < end).count();
        if count > 0 {
            return self.split(count);
        }
        if self.rest.records().next().is_none() {
            // No visible record is left at all, so any limit returns the last part.
            return self.split(1);
        }
        // No visible record is below `end`, so return an empty part that only advances the position to `end`.
        let end = end.max(self.rest.fetch_offset);
        let mut headers = self.rest.batches.iter().map(|batch| *batch.header());
        let previous = headers.find(|header| header.base_offset() < end && end <= header.next_offset());
        let leader_epoch = previous.and_then(|header| header.leader_epoch());
        let part = FetchData { next_offset: end, leader_epoch, ..self.empty_part() };
        self.rest.fetch_offset = end;
        (part, Some(self))
    }

    fn empty_part(&self) -> FetchData {
        FetchData {
            batches: self.rest.batches.empty_clone(),
            aborted: Vec::new(),
            segment: self.rest.segment.clone(),
            ..self.rest
        }
    }

    /// Returns a part with up to `max_records` visible records, and the splitter if more records remain. The part's
    /// next offset and leader epoch are those of a read that ended after its last record. Callers must use only the
    /// part's records, not its batches.
    ///
    /// Suppose that the batches hold the offsets 0..4 and 4..8, a marker follows at 8, and `max_records` is 6. The
    /// first part has the records 0..6, and its next offset is 6. The second part has the records 6..8. It is the last
    /// part, so it also covers the marker, and its next offset is 9.
    pub(crate) fn split(mut self, max_records: usize) -> (FetchData, Option<Self>) {
        let mut part = self.empty_part();
        let mut wanted = max_records;
        while let Some(batch) = self.rest.batches.get(self.next_batch) {
            let header = *batch.header();
            let is_aborted = self.rest.aborted.get(self.next_batch) == Some(&true);
            if header.record_count() == 0 || header.is_control() || is_aborted {
                self.next_batch += 1;
                continue;
            }
            if wanted == 0 {
                return (part, Some(self));
            }
            let batch_count = header.record_count() as usize;
            // Most batches fit as a whole, and need not be decoded. The last one is decoded, so that a part that has
            // reached its limit ends right after a record.
            if header.base_offset() >= part.fetch_offset && batch_count < wanted {
                part.batches.push_shared(batch);
                wanted -= batch_count;
                self.next_batch += 1;
                continue;
            }
            // `move_records` removes the records that it moves from the batch in `rest`, so the next call continues
            // after them. The loop stays at this batch until no record is left to move, and the result is `None`.
            let moved = self.rest.batches.move_records(self.next_batch, part.fetch_offset, wanted, &mut part.batches);
            let Some((count, last_offset)) = moved else {
                self.next_batch += 1;
                continue;
            };
            wanted -= count;
            self.rest.fetch_offset = last_offset.plus(1);
            part.next_offset = last_offset.plus(1);
            part.leader_epoch = header.leader_epoch();
        }
        // The last part also covers any markers, aborted records and gaps after its records.
        part.next_offset = self.rest.next_offset;
        part.leader_epoch = self.rest.leader_epoch;
        (part, None)
    }
}

/// The batches of a [`FetchData`], without control batches and aborted batches.
#[derive(Clone, Debug)]
pub(super) struct VisibleBatches<'a> {
    batches: BatchIter<'a>,
    aborted: std::slice::Iter<'a, bool>,
}

impl<'a> VisibleBatches<'a> {
    /// Skips one stored batch, whether or not it is visible.
    fn skip_batch(&mut self) {
        self.batches.next();
        self.aborted.next();
    }

    #[inline]
    pub(super) fn next(&mut self) -> Option<Batch<'a>> {
        loop {
            let batch = self.batches.next()?;
            let aborted = self.aborted.next().copied().unwrap_or_default();
            if !aborted && !batch.header().is_control() {
                return Some(batch);
            }
        }
    }
}

/// An iterator over the records of a [`FetchData`].
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct FetchedRecords<'a> {
    visible: VisibleBatches<'a>,
    current: Records<'a>,
    fetch_offset: Offset,
}

impl fmt::Debug for FetchedRecords<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FetchedRecords").field("fetch_offset", &self.fetch_offset).finish_non_exhaustive()
    }
}

impl FetchedRecords<'_> {
    pub(crate) fn empty() -> Self {
        let visible = VisibleBatches { batches: BatchIter::empty(), aborted: [].iter() };
        Self { visible, current: Records::empty(), fetch_offset: Offset::ZERO }
    }

    /// Moves to the next visible batch. Returns `false` if there is none.
    #[inline(never)]
    fn advance(&mut self) -> bool {
        let Some(batch) = self.visible.next() else {
            self.current = Records::empty();
            return false;
        };
        self.current = batch.records();
        true
    }
}

impl<'a> Iterator for FetchedRecords<'a> {
    type Item = RecordView<'a>;

    #[expect(clippy::inline_always, reason = "a function call per record doubles the iteration time")]
    #[inline(always)]
    fn next(&mut self) -> Option<RecordView<'a>> {
        loop {
            match self.current.next() {
                Some(record) if record.offset() >= self.fetch_offset => return Some(record),
                Some(_) => {}
                None => {
                    if !self.advance() {
                        return None;
                    }
                }
            }
        }
    }

    fn fold<B, F: FnMut(B, RecordView<'a>) -> B>(mut self, initial: B, mut visit: F) -> B {
        let mut folded = initial;
        loop {
            let records = std::mem::replace(&mut self.current, Records::empty());
            for record in records {
                if record.offset() >= self.fetch_offset {
                    folded = visit(folded, record);
                }
            }
            if !self.advance() {
                return folded;
            }
        }
    }
}

impl FusedIterator for FetchedRecords<'_> {}

impl PartitionHandle {
    /// Reads batches starting at `offset`, waiting up to [`ReadOptions::max_wait`] if none are available.
    ///
    /// If the records are only in the object store, waits for their download regardless of `max_wait`.
    ///
    /// # Errors
    ///
    /// - [`Error::OffsetOutOfRange`] if `offset` is below the log start offset or above the log end offset.
    /// - [`Error::Corrupt`] if the batch at `offset` is corrupt, or if corruption hides whether its transaction was
    ///   committed. Reading can resume at the end of the reported range.
    /// - [`Error::DecompressedSizeExceeded`], [`Error::CodecDisabled`] or [`Error::LegacyFormat`] if the batch cannot
    ///   be decoded.
    /// - [`Error::PartitionOffline`] if the partition is [offline](PartitionHandle::is_offline), or
    ///   [`Error::ReplicaUnderRepair`] while a replica in a cluster restores corrupt data.
    /// - [`Error::Io`] if a file cannot be read.
    /// - [`Error::Tier`] if the object store denies access, lacks the manifest, or is unavailable for 30 seconds.
    /// - [`Error::Poisoned`] if a flush performed while waiting fails, or the call would wait in a log that has failed.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    #[doc(alias = "fetch")]
    pub fn read(&self, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        let fetched = self.read_existing(offset, options)?;
        if !fetched.is_empty() || options.max_wait.is_zero() || fetched.next_offset > offset {
            return Ok(fetched);
        }
        self.wait_for_data(offset, options)?;
        // A panic or a failure of the `Log` ends the wait at once. Return that error, so that the caller does not spin
        // on empty reads.
        self.inner.health.check_not_failed()?;
        self.read_existing(offset, options)
    }

    /// Reads without waiting for new records.
    fn read_existing(&self, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        let result = self.with_view(|view, offsets| read_view(self, view, offsets, offset, options));
        if let Some(offset) = remote_offset(&result) {
            return self.remote().read(offset, options);
        }
        result
    }

    /// Reads the batches available at `offset` without waiting.
    ///
    /// If they must be downloaded from the object store first, starts the download and returns no batches.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::read`].
    pub fn try_read(&self, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        self.try_read_with_epoch(offset, None, options)
    }

    /// Reads like [`Self::try_read`], after checking that the record before `offset` still has leader epoch
    /// `epoch` (KIP-320). The check and the read use the same view, so no truncation can come between them.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LogTruncation`] if the epoch ends below `offset` or is no longer in the log. Otherwise fails
    /// like [`Self::try_read`].
    pub(crate) fn try_read_with_epoch(
        &self,
        offset: Offset,
        epoch: Option<LeaderEpoch>,
        options: ReadOptions,
    ) -> Result<FetchData> {
        let result = self.with_view(|view, offsets| {
            check_epoch(self.name(), view, offsets, offset, epoch)?;
            read_view(self, view, offsets, offset, options)
        });
        if let Some(offset) = remote_offset(&result) {
            return self.remote().try_read(offset, options);
        }
        result
    }

    /// Reads like [`Self::try_read_with_epoch`], for another node. Verifies checksums, but does not decode or
    /// decompress the records.
    pub(crate) fn read_raw(
        &self,
        offset: Offset,
        epoch: Option<LeaderEpoch>,
        options: ReadOptions,
    ) -> Result<RawFetch> {
        let result = self.read_local_raw(offset, epoch, options);
        if let Some(offset) = remote_offset(&result) {
            return self.remote().read_raw(offset, options);
        }
        result
    }

    /// Like [`Self::read_raw`], but an offset that is only in the object store is out of range.
    pub(crate) fn read_local_raw(
        &self,
        offset: Offset,
        epoch: Option<LeaderEpoch>,
        options: ReadOptions,
    ) -> Result<RawFetch> {
        self.with_view(|view, offsets| read_view_raw(self, view, offsets, offset, epoch, options))
    }

    /// Makes the checks of [`Self::read_local_raw`], and returns the offsets of a read of all visible records. The
    /// caller supplies those records, their epoch and their aborted transactions.
    pub(crate) fn plan_raw_read(
        &self,
        offset: Offset,
        epoch: Option<LeaderEpoch>,
        options: ReadOptions,
    ) -> Result<RawFetch> {
        self.with_view(|view, offsets| {
            check_epoch(self.name(), view, offsets, offset, epoch)?;
            check_range(self.name(), view, offsets, offset)?;
            Ok(RawFetch {
                next_offset: options.max_offset(offsets).max(offset),
                high_watermark: offsets.high_watermark,
                last_stable_offset: offsets.last_stable,
                log_start_offset: view.log_start(),
                ..RawFetch::default()
            })
        })
    }

    /// Returns the result of [`Self::read_raw`] if no record is visible at `offset`. Never reads from the disk.
    pub(crate) fn read_raw_at_end(
        &self,
        offset: Offset,
        epoch: Option<LeaderEpoch>,
        options: ReadOptions,
    ) -> Result<Option<RawFetch>> {
        self.with_view(|view, offsets| {
            if offset < options.max_offset(offsets).max(view.local_log_start) {
                return Ok(None);
            }
            read_view_raw(self, view, offsets, offset, epoch, options).map(Some)
        })
    }

    /// Returns the first record below the last stable offset whose timestamp is at or after `timestamp` (milliseconds
    /// since the Unix epoch), or `None` if there is none.
    ///
    /// Equivalent to Kafka's `offsetsForTimes`.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::read`] if the partition is closed or the search reaches an unreadable batch.
    #[doc(alias = "offsetsForTimes")]
    #[doc(alias = "ListOffsets")]
    pub fn offset_for_timestamp(&self, timestamp: Timestamp) -> Result<Option<OffsetAndTimestamp>> {
        // Search the disk first, so that a concurrent eviction hides no record. A remote match is older, and wins.
        let local = self.offset_for_timestamp_with(timestamp, IsolationLevel::ReadCommitted);
        if let Some(found) = self.remote().wait_for_search(timestamp)? {
            return Ok(Some(found));
        }
        local
    }

    /// Searches like [`Self::offset_for_timestamp`], up to the offset at which reads with `isolation_level` stop.
    /// Searches only the segments, and so never waits for the object store.
    pub(crate) fn offset_for_timestamp_with(
        &self,
        timestamp: Timestamp,
        isolation_level: IsolationLevel,
    ) -> Result<Option<OffsetAndTimestamp>> {
        let options = ReadOptions::new().isolation_level(isolation_level);
        self.with_view(|view, offsets| search_by_timestamp(view, offsets, options.max_offset(offsets), timestamp))
    }

    /// Runs `read` on behalf of a client or a follower. Fails if the partition is offline. If a replica's read finds
    /// corruption, schedules a repair.
    pub(crate) fn with_view<T>(&self, read: impl Fn(&LogSegments, LogOffsets) -> Result<T>) -> Result<T> {
        self.inner.dir.check_online()?;
        self.with_consistent_view(read).map_err(|error| self.repair().on_read_error(error))
    }

    /// Runs `read` on the current view, and retries on error if the log changed in the meantime.
    ///
    /// A concurrent truncation can make data look corrupt or out of range. The truncation lowers the offsets, truncates
    /// the file and then publishes the view, so both the offsets and the view are compared.
    pub(crate) fn with_consistent_view<T>(&self, read: impl Fn(&LogSegments, LogOffsets) -> Result<T>) -> Result<T> {
        loop {
            self.inner.health.check_readable()?;
            let (view, offsets) = self.inner.published.load();
            let result = read(&view, offsets);
            if result.is_ok() {
                return result;
            }
            if self.is_view_current(&view, offsets) {
                // The partition may have been closed and deleted during the read.
                self.inner.health.check_readable()?;
                return result;
            }
        }
    }

    /// Returns `true` if `view` is still the published one, and none of `offsets` has moved back.
    pub(crate) fn is_view_current(&self, view: &sync::Arc<LogSegments>, offsets: LogOffsets) -> bool {
        let (current_view, current_offsets) = self.inner.published.load();
        sync::Arc::ptr_eq(view, &current_view) && current_offsets.all_at_least(offsets)
    }

    /// Blocks until `offset` is readable, reading it would fail, or the wait times out. Requests a background flush of
    /// any unsynced records. If their flush deadline passes during the wait, flushes them on the calling thread.
    fn wait_for_data(&self, offset: Offset, options: ReadOptions) -> Result<()> {
        let start = self.inner.clock.monotonic();
        let real_start = SystemClock.monotonic();
        let deadline = start.after(options.max_wait);
        loop {
            let ready = || self.is_ready_to_read(offset, options);
            let mut last_step = WaitStep::TimedOut;
            // Returns the duration of the sleep, or `None` to end the wait.
            let before_sleep = || {
                self.flusher().expedite_flush();
                // Real time counts too, because a test's clock may stand still.
                let waited = SystemClock.monotonic().since(real_start).min(options.max_wait);
                let now = self.inner.clock.monotonic().max(start.after(waited));
                last_step = WaitStep::at(now, deadline, self.flush_deadline());
                match last_step {
                    WaitStep::Sleep(timeout) => Some(timeout),
                    WaitStep::Flush | WaitStep::TimedOut => None,
                }
            };
            // An append that already holds the writer lock may not notify this waiter, so the wait can rely on
            // notifications only once it has seen that lock free.
            let try_handshake = || self.inner.writer.try_lock().is_some();
            let is_ready = self.inner.published.changed().wait_until(try_handshake, ready, before_sleep);
            if is_ready {
                return Ok(());
            }
            match last_step {
                WaitStep::Flush => self.inner.flusher.flush()?,
                WaitStep::Sleep(_) | WaitStep::TimedOut => return Ok(()),
            }
        }
    }

    /// Returns the time at which the next flush is due, if one is scheduled and the partition can still run it.
    fn flush_deadline(&self) -> Option<MonotonicTime> {
        let flush_at = self.inner.flusher.state().scheduler.deadline()?;
        if self.inner.health.status() == Status::Open { Some(flush_at) } else { None }
    }

    /// Returns whether a read at `offset` would make progress or fail.
    fn is_ready_to_read(&self, offset: Offset, options: ReadOptions) -> bool {
        let (view, offsets) = self.inner.published.load();
        let in_range = view.local_log_start <= offset && offset <= offsets.log_end;
        let has_stopped = self.inner.health.status() == Status::Closed || self.inner.health.has_failed();
        options.max_offset(offsets) > offset || !in_range || has_stopped
    }
}

/// What a read that has found no data does next.
#[derive(Clone, Copy)]
enum WaitStep {
    /// Sleep until a notification arrives, for at most this long.
    Sleep(Duration),
    /// Flush the unsynced records on this thread, and then wait again.
    Flush,
    TimedOut,
}

impl WaitStep {
    /// `deadline` is the end of the wait, and `flush_at` is the time at which the next flush is due.
    fn at(now: MonotonicTime, deadline: MonotonicTime, flush_at: Option<MonotonicTime>) -> Self {
        if flush_at.is_some_and(|flush_at| flush_at <= now) {
            return Self::Flush;
        }
        let wake_at = flush_at.map_or(deadline, |flush_at| flush_at.min(deadline));
        let timeout = wake_at.since(now);
        if timeout.is_zero() { Self::TimedOut } else { Self::Sleep(timeout) }
    }
}

/// If a read of the segments has failed only because its offset is in the object store, returns that offset.
///
/// The error then reports an offset as out of range although it lies between the log's start and end offsets.
pub(in crate::partition) fn remote_offset<T>(local_result: &Result<T>) -> Option<Offset> {
    let Err(Error::OffsetOutOfRange { requested, log_start_offset, log_end_offset, .. }) = local_result else {
        return None;
    };
    if (log_start_offset..log_end_offset).contains(&requested) { Some(*requested) } else { None }
}

/// Reads and decodes batches for a reader in this process.
pub(crate) fn read_view(
    partition: &PartitionHandle,
    view: &LogSegments,
    offsets: LogOffsets,
    offset: Offset,
    options: ReadOptions,
) -> Result<FetchData> {
    let (mut fetched, transactions) = read_with_aborts(partition, view, offsets, offset, options, Decoding::Records)?;
    if let Some(transactions) = transactions {
        fetched.aborted = aborted_batches(transactions, &fetched);
    }
    Ok(fetched)
}

/// Like [`read_view`], but checks the reader's epoch, and does not decode the batches.
fn read_view_raw(
    partition: &PartitionHandle,
    view: &LogSegments,
    offsets: LogOffsets,
    offset: Offset,
    epoch: Option<LeaderEpoch>,
    options: ReadOptions,
) -> Result<RawFetch> {
    check_epoch(partition.name(), view, offsets, offset, epoch)?;
    let (fetched, aborted) = read_with_aborts(partition, view, offsets, offset, options, Decoding::ChecksumOnly)?;
    Ok(RawFetch {
        aborted: aborted.unwrap_or_default(),
        records: fetched.batches.into_bytes(),
        next_offset: fetched.next_offset,
        leader_epoch: fetched.leader_epoch,
        compacted_end: fetched.compacted_end,
        high_watermark: offsets.high_watermark,
        last_stable_offset: offsets.last_stable,
        log_start_offset: view.log_start(),
    })
}

/// Reads batches and, if the reader needs them, the aborted transactions that overlap them.
///
/// A transaction whose marker is corrupt is indexed as aborted, although it may have been committed. The read ends
/// before a batch of such a transaction, or fails if that batch is the first.
#[inline]
fn read_with_aborts(
    partition: &PartitionHandle,
    view: &LogSegments,
    offsets: LogOffsets,
    offset: Offset,
    options: ReadOptions,
    decoding: Decoding,
) -> Result<(FetchData, Option<Vec<AbortedRange>>)> {
    check_range(partition.name(), view, offsets, offset)?;
    let mut fetched = read_segments(view, offsets, offset, options, decoding)?;
    if !fetched.may_have_aborted_batches(options.isolation_level) {
        return Ok((fetched, None));
    }
    let aborted = collect_aborted_transactions(view, &fetched)?;
    if options.up_to == ReadLimit::HighWatermark
        && let Some(undecided) = first_undecided_batch(partition, &fetched, &aborted)
    {
        if undecided.offsets.start <= offset {
            return Err(undecided.to_error());
        }
        // Read again, with a last stable offset that makes the read stop before that batch.
        let offsets = LogOffsets { last_stable: undecided.offsets.start, ..offsets };
        fetched = read_segments(view, offsets, offset, options, decoding)?;
    }
    Ok((fetched, Some(aborted)))
}

/// Finds the first aborted batch whose real marker may be in a known corrupt range. Returns the location of that range
/// with the offsets of the batch.
///
/// Suppose that a batch has the offsets 10..15, the offsets 20..30 are corrupt, and the transaction index says that the
/// batch's transaction was aborted at offset 50. The corrupt range may have held a commit marker for that transaction,
/// so the batch can be neither returned nor skipped.
fn first_undecided_batch(
    partition: &PartitionHandle,
    fetched: &FetchData,
    aborted: &[AbortedRange],
) -> Option<CorruptRange> {
    // A replica rejects readers until it has restored the range.
    if !partition.corruption().needs_repair() || partition.is_replicated() {
        return None;
    }
    let ranges = partition.corruption().findings().ranges;
    for batch in fetched.batches.iter().filter(|batch| is_transactional_data(*batch)) {
        let header = batch.header();
        let offsets = header.base_offset()..header.next_offset();
        let transaction = aborted.iter().find(|entry| {
            header.producer_id() == Some(entry.producer_id)
                && (entry.first_offset..entry.last_offset).contains(&offsets.start)
        });
        let Some(transaction) = transaction else { continue };
        let before_abort = offsets.end..transaction.last_offset;
        if let Some(range) = ranges.iter().find(|range| before_abort.contains(&range.offsets.start)) {
            let reason = format!("the transaction's marker may be in the damage at offset {}", range.offsets.start);
            return Some(CorruptRange { offsets, reason: Corruption::Malformed { reason }, ..range.clone() });
        }
    }
    None
}

/// Reads from the first segment in `view` that has batches at or after `offset`.
#[inline]
fn read_segments(
    view: &LogSegments,
    offsets: LogOffsets,
    offset: Offset,
    options: ReadOptions,
    decoding: Decoding,
) -> Result<FetchData> {
    let max_offset = options.max_offset(offsets);
    let mut fetched = FetchData {
        fetch_offset: offset,
        next_offset: offset,
        high_watermark: offsets.high_watermark,
        log_start_offset: view.log_start(),
        max_offset,
        compacted_end: view.compacted_end.min(offsets.high_watermark),
        ..FetchData::default()
    };
    let mut index = view.segment_index(offset);
    while let Some(segment) = view.segments.get(index)
        && fetched.next_offset < max_offset
    {
        let limits = ReadBounds { log_end_offset: offsets.log_end, ..view.read_bounds(index, max_offset) };
        let read = segment.read_with(fetched.next_offset, options.max_bytes, &limits, decoding)?;
        fetched.next_offset = read.next_offset.max(fetched.next_offset);
        if !read.batches.is_empty() {
            fetched.batches = read.batches;
            fetched.segment = Some(Arc::clone(segment));
            break;
        }
        if !read.end_of_segment {
            break;
        }
        index += 1;
    }
    fetched.leader_epoch = last_fetched_epoch(&fetched, || view.epoch_before(fetched.next_offset));
    Ok(fetched)
}

/// Returns the leader epoch of the last batch read, or `epoch_of_gap` if the read ended after an offset gap, such as
/// compaction leaves.
fn last_fetched_epoch(fetched: &FetchData, epoch_of_gap: impl FnOnce() -> Option<LeaderEpoch>) -> Option<LeaderEpoch> {
    if fetched.next_offset == fetched.fetch_offset {
        return None;
    }
    match fetched.batches.iter().next_back() {
        Some(batch) if batch.header().next_offset() == fetched.next_offset => batch.header().leader_epoch(),
        _ => epoch_of_gap(),
    }
}

/// Fails if the record before `position` was truncated (KIP-320). The truncation goes undetected if the log has no
/// epochs, or if the record precedes the log's first epoch.
fn check_epoch(
    partition: &TopicPartition,
    view: &LogSegments,
    offsets: LogOffsets,
    position: Offset,
    epoch: Option<LeaderEpoch>,
) -> Result<()> {
    let Some(epoch) = epoch else { return Ok(()) };
    let Some(divergent_offset) = divergent_offset(&view.epochs, offsets.log_end, position, epoch) else {
        return Ok(());
    };
    Err(Error::LogTruncation { partition: partition.clone(), epoch, position, divergent_offset })
}

/// Fails unless the segments can serve `offset`. For a remote offset, the caller then turns to the object store.
pub(super) fn check_range(
    partition: &TopicPartition,
    view: &LogSegments,
    offsets: LogOffsets,
    offset: Offset,
) -> Result<()> {
    if offset < view.local_log_start || offset > offsets.log_end {
        return Err(view.out_of_range(partition, offset, offsets.log_end));
    }
    Ok(())
}

fn is_transactional_data(batch: Batch<'_>) -> bool {
    batch.header().is_transactional() && !batch.header().is_control()
}

/// Returns, for each fetched batch, whether it belongs to an aborted transaction.
fn aborted_batches(mut entries: Vec<AbortedRange>, fetched: &FetchData) -> Vec<bool> {
    entries.sort_by_key(|entry| entry.first_offset);
    let mut pending = entries.into_iter().peekable();
    let mut open: Vec<AbortedRange> = Vec::new();
    let mut aborted = Vec::with_capacity(fetched.batches.len());
    for batch in &fetched.batches {
        let header = batch.header();
        while let Some(entry) = pending.next_if(|entry| entry.first_offset <= header.last_offset()) {
            open.push(entry);
        }
        // A transaction ends at its marker or, if that was lost, at the producer's next batch.
        open.retain(|entry| header.base_offset() < entry.last_offset);
        let has_aborted_txn = |producer: ProducerId| open.iter().any(|entry| entry.producer_id == producer);
        aborted.push(is_transactional_data(batch) && header.producer_id().is_some_and(has_aborted_txn));
    }
    apply_abort_markers(fetched, &mut aborted);
    aborted
}

/// Flags the batches whose abort marker is in the same fetch, even if the transaction index lacks the entry.
fn apply_abort_markers(fetched: &FetchData, aborted: &mut [bool]) {
    // The batches are visited backwards, so each marker comes before the batches that it ends. These are the producers
    // whose next marker after the current batch is an abort.
    let mut aborted_producers: Vec<ProducerId> = Vec::new();
    let mut batches = fetched.batches.iter();
    for is_aborted in aborted.iter_mut().rev() {
        let Some(batch) = batches.next_back() else { return };
        let Some(producer) = batch.header().producer_id() else { continue };
        match batch.control() {
            Some(ControlRecord::Abort { .. }) if !aborted_producers.contains(&producer) => {
                aborted_producers.push(producer);
            }
            Some(ControlRecord::Commit { .. }) => aborted_producers.retain(|other| *other != producer),
            Some(_) => {}
            None => {
                if batch.header().is_transactional() && aborted_producers.contains(&producer) {
                    *is_aborted = true;
                }
            }
        }
    }
}

/// Returns the aborted transactions that overlap the fetched offsets.
fn collect_aborted_transactions(view: &LogSegments, fetched: &FetchData) -> Result<Vec<AbortedRange>> {
    let first_offset = match fetched.batches.iter().next() {
        Some(batch) => batch.header().base_offset(),
        None => fetched.fetch_offset,
    };
    aborted_between(view, first_offset, fetched.next_offset)
}

/// Returns the aborted transactions that overlap the local offsets `first_offset..end`.
pub(crate) fn aborted_between(view: &LogSegments, first_offset: Offset, end: Offset) -> Result<Vec<AbortedRange>> {
    let mut entries = Vec::new();
    let mut index = view.segments.skip_without_aborts(view.segment_index(first_offset))?;
    while let Some(segment) = view.segments.get(index) {
        for entry in segment.txn_index()?.entries_from(first_offset) {
            if entry.first_offset < end {
                let AbortedTransaction { producer_id, first_offset, last_offset, .. } = entry;
                entries.push(AbortedRange { producer_id, first_offset, last_offset });
            }
            // All transactions that overlap the fetch had ended by this entry, so no later entry is relevant.
            if entry.last_stable_offset >= end {
                return Ok(entries);
            }
        }
        index = view.segments.skip_without_aborts(index + 1)?;
    }
    Ok(entries)
}

fn search_by_timestamp(
    view: &LogSegments,
    offsets: LogOffsets,
    max_offset: Offset,
    timestamp: Timestamp,
) -> Result<Option<OffsetAndTimestamp>> {
    let mut index = view.segments.skip_older(0, timestamp)?;
    while let Some(segment) = view.segments.get(index)
        && segment.base_offset() < max_offset
    {
        let limits = ReadBounds { log_end_offset: offsets.log_end, ..view.read_bounds(index, max_offset) };
        if segment.largest_timestamp()?.is_some_and(|largest| largest >= timestamp)
            && let Some(found) = segment.offset_for_timestamp(timestamp, view.local_log_start, &limits)?
        {
            return Ok(Some(found));
        }
        segment.check_complete(view.local_log_start, &limits)?;
        index = view.segments.skip_older(index + 1, timestamp)?;
    }
    Ok(None)
}
