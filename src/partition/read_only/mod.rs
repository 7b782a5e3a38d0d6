//! Reads a partition without a lock, while another process may be writing it.
//!
//! Each operation lists the directory, reads what it needs, and lists the directory again. The operation is repeated if
//! segments were replaced in between. Files are never mapped, because the writer can shorten them, and they are not
//! kept open, so that deleted segments free their space. The first invalid batch after the synced offset (below which
//! the writer has fsynced the log) is taken as the end of the log, because it can be zero-filled preallocation or a
//! write in progress.

mod files;
mod lookahead;
#[cfg_attr(not(feature = "tiering"), path = "remote_disabled.rs")]
mod remote;
mod source;
mod tail;
#[cfg(feature = "tiering")]
mod tiered;

use std::fmt;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use bytes::Bytes;

use super::published::{LogOffsets, ReadLimit};
use super::read::fetch::{FetchData, ReadOptions};
use super::read::raw_fetch::RawFetch;
use super::retention::rules::SegmentSummary;
use crate::error::{Error, Result};
use crate::partition::metadata::leader_epochs::divergent_offset;
use crate::record::batches::Batches;
use crate::record::header::BatchHeader;
use crate::segment::AbortedRange;
use crate::types::{IsolationLevel, LeaderEpoch, Offset, OffsetLocation, Timestamp, TopicPartition};
use files::SegmentFile;
use lookahead::Lookahead;

pub(crate) use files::{BatchLocation, PartitionFiles};
pub(crate) use remote::RemoteRecords;
pub(crate) use source::{LogSource, PartitionSource, Visibility};
pub(crate) use tail::Tail;
#[cfg(feature = "tiering")]
pub use tiered::TierStatus;

/// Receives a verified batch.
type Visitor<'a, B = BatchLocation> = &'a mut dyn FnMut(&B, &[u8]) -> Result<ControlFlow<()>>;

/// The interval at which a waiting read looks for new records.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reads one partition of a [`ReadOnlyLog`](crate::tools::ReadOnlyLog) from a position that advances with each read.
///
/// Reuse the reader: the first call may scan the active segment, and later calls scan only new batches.
pub struct ReadOnlyPartition {
    source: PartitionSource,
    max_decompressed_bytes: usize,
    /// The partition's end offsets, as of the last operation.
    tail: Tail,
    appended_bytes: u64,
    cursor: Cursor,
}

impl fmt::Debug for ReadOnlyPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadOnlyPartition")
            .field("name", &self.name())
            .field("position", &self.position())
            .finish_non_exhaustive()
    }
}

/// The offsets and size of a partition, returned by [`ReadOnlyPartition::status`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The first offset that can be read.
    pub log_start_offset: Offset,
    /// The offset at which `read_committed` reads stop.
    pub last_stable_offset: Offset,
    /// The offset at which `read_uncommitted` reads stop.
    pub high_watermark: Offset,
    /// The offset after the last batch that has been written.
    pub log_end_offset: Offset,
    /// The size of the batches on the disk in bytes, without indexes and preallocation.
    pub size_bytes: u64,
    /// The number of segments.
    pub segments: usize,
    /// The bytes appended since the first call on this [`ReadOnlyPartition`]. Data that was appended and deleted
    /// between two calls is not counted.
    pub appended_bytes: u64,
}

/// The fetch position, and the state that speeds up a read from it.
#[derive(Clone, Debug, Default)]
struct Cursor {
    /// `None` stands for the log start offset.
    offset: Option<Offset>,
    /// The leader epoch of the last batch that was read.
    epoch: Option<LeaderEpoch>,
    last_batch: Option<BatchLocation>,
    /// What a scan ahead of the position has found out about the results of transactions.
    lookahead: Lookahead,
}

/// The batches that one read has collected.
struct CollectedBatches {
    records: Vec<u8>,
    /// The offset at which the next read continues. It skips an offset gap after the last batch, and so can exceed the
    /// read's limit. If the last batch ends at 10 and the next one starts at 20, it is 20 even with a limit of 15.
    end: Offset,
    /// The first local batch that belongs to a transaction.
    first_transactional: Option<BatchLocation>,
    /// The aborted transactions among remote batches.
    aborted: Vec<AbortedRange>,
}

impl CollectedBatches {
    const fn starting_at(offset: Offset) -> Self {
        Self { records: Vec::new(), end: offset, first_transactional: None, aborted: Vec::new() }
    }

    /// Adds the next batch, or returns `false` if it ends after `limit` or would take the total size above `max_bytes`.
    /// The first batch may have any size.
    fn try_add(&mut self, header: &BatchHeader, bytes: &[u8], limit: Offset, max_bytes: usize) -> bool {
        let is_full = !self.records.is_empty() && self.records.len() + bytes.len() > max_bytes;
        if is_full || header.next_offset() > limit {
            // The next read continues at this batch, after any offset gap before it.
            self.end = self.end.max(header.base_offset());
            return false;
        }
        self.records.extend_from_slice(bytes);
        self.end = header.next_offset();
        true
    }
}

/// The first record at or after an offset.
#[derive(Clone, Copy, Default)]
struct NextRecord {
    /// The number of bytes from the record's batch to the log end.
    bytes_to_log_end: u64,
    timestamp: Option<Timestamp>,
}

/// The records from an offset to the log end. For a remote offset, its object counts as its segment.
struct UnreadRecords {
    first: NextRecord,
    segment_bytes: u64,
    segment_max_timestamp: Option<Timestamp>,
    segment_modified: Option<Timestamp>,
    bytes_after_segment: u64,
}

impl ReadOnlyPartition {
    pub(crate) fn new(source: PartitionSource, max_decompressed_bytes: usize) -> Self {
        Self { source, max_decompressed_bytes, tail: Tail::default(), appended_bytes: 0, cursor: Cursor::default() }
    }

    /// Returns the topic and the partition index.
    #[must_use]
    pub const fn name(&self) -> &TopicPartition {
        &self.source.name
    }

    /// Returns the offset of the next read. Before the first read or seek it is `None`, which stands for the log start
    /// offset.
    #[must_use]
    pub const fn position(&self) -> Option<Offset> {
        self.cursor.offset
    }

    /// Sets the offset of the next read.
    pub fn seek(&mut self, offset: Offset) {
        self.cursor = Cursor { offset: Some(offset), ..Cursor::default() };
    }

    /// Returns the current offsets and size.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] if the topic was deleted, or its replica was moved off this node.
    /// - [`Error::LogChanged`] if the writer replaced segments during each of many attempts. Call it again.
    /// - [`Error::Io`] if a file cannot be read.
    pub fn status(&mut self) -> Result<PartitionStatus> {
        let status = self.with_tail(|_, files, tail| {
            Ok(PartitionStatus {
                log_start_offset: files.log_start(),
                last_stable_offset: tail.last_stable,
                high_watermark: tail.high_watermark,
                log_end_offset: tail.log_end,
                size_bytes: bytes_from_segment(files, tail, 0),
                segments: files.segments.len(),
                appended_bytes: 0,
            })
        })?;
        Ok(PartitionStatus { appended_bytes: self.appended_bytes, ..status })
    }

    /// Returns the segments, oldest first.
    ///
    /// # Errors
    ///
    /// Fails like [`status`](Self::status).
    pub fn segments(&mut self) -> Result<Vec<SegmentSummary>> {
        self.with_tail(|_, files, tail| {
            let mut summaries = Vec::with_capacity(files.segments.len());
            for (index, segment) in files.segments.iter().enumerate() {
                let (end_offset, bytes) = match files.segments.get(index + 1) {
                    Some(next) => (next.base_offset, segment.sealed_size()),
                    None => (tail.log_end, tail.active_size()),
                };
                summaries.push(SegmentSummary { base_offset: segment.base_offset, end_offset, bytes });
            }
            Ok(summaries)
        })
    }

    /// Returns the offsets of the segments that are missing or too short, and those of an unacknowledged loss from the
    /// end of the log. Use a [`Verifier`](crate::tools::verify::Verifier) to find corruption within a segment.
    ///
    /// # Errors
    ///
    /// Fails like [`status`](Self::status).
    pub fn missing_offsets(&mut self) -> Result<Vec<Range<Offset>>> {
        self.with_tail(|_, files, tail| {
            let mut missing = files.confirmed_missing()?;
            if files.segments.is_empty() && missing.is_empty() {
                // Without any segment, every offset that the log should have is missing.
                missing.push(files.local_log_start..files.expected.end.max(tail.log_end));
            }
            // Drop the empty ranges, and those that are entirely below the local log start offset.
            missing.retain(|offsets| offsets.end > offsets.start.max(files.local_log_start));
            if let Some(lost) = &files.lost_tail
                && !missing.contains(lost)
            {
                missing.push(lost.clone());
            }
            Ok(missing)
        })
    }

    /// Reads batches at the position and moves past them. If there are none, checks again every 10 ms for about
    /// [`ReadOptions::max_wait`].
    ///
    /// # Errors
    ///
    /// The position does not change after an error. After one of the first three errors below, call
    /// [`seek`](Self::seek) to continue.
    ///
    /// - [`Error::OffsetOutOfRange`] if the position is below the log start offset or beyond the log end offset.
    /// - [`Error::LogTruncation`] if records that were already returned have been truncated.
    /// - [`Error::Corrupt`] if the next batch is corrupt or missing, or corruption hides the result of its transaction.
    /// - [`Error::InvalidBatch`], [`Error::DecompressedSizeExceeded`], [`Error::CodecDisabled`] or
    ///   [`Error::LegacyFormat`] if the next batch cannot be decoded.
    /// - [`Error::Tier`] if the next batch is only in the object store, and the log has none or cannot read it.
    /// - Any error from [`status`](Self::status).
    pub fn read(&mut self, options: ReadOptions) -> Result<FetchData> {
        let mut remaining = options.max_wait;
        loop {
            let (fetched, cursor) = self.with_tail(|this, files, tail| this.fetch(files, tail, options))?;
            self.cursor = cursor;
            if remaining.is_zero() || !fetched.is_empty() {
                return Ok(fetched);
            }
            std::thread::sleep(remaining.min(POLL_INTERVAL));
            remaining = remaining.saturating_sub(POLL_INTERVAL);
        }
    }

    /// Returns the first offset below the last stable offset whose timestamp is at or after `timestamp` (milliseconds
    /// since the Unix epoch), or `None` if there is none. Equivalent to Kafka's `offsetsForTimes`.
    ///
    /// # Errors
    ///
    /// Fails like [`read`](Self::read) if the search reaches an unreadable batch.
    pub fn offset_for_timestamp(&mut self, timestamp: Timestamp) -> Result<Option<Offset>> {
        self.with_tail(|this, files, tail| {
            #[cfg(feature = "tiering")]
            if let Some(offset) = this.find_remote_timestamp(files, timestamp)? {
                return Ok(Some(offset));
            }
            let mut found = None;
            for (index, segment) in files.segments.iter().enumerate() {
                let entry = files.time_index(segment).and_then(|time_index| time_index.lookup(timestamp));
                let from = entry.map_or(segment.base_offset, |entry| entry.offset).max(files.local_log_start);
                files.scan_segment(index, from, None, &mut |batch, bytes| {
                    if batch.header.max_timestamp().is_some_and(|largest| largest >= timestamp) {
                        found = this.find_record(bytes, files.local_log_start, Some(timestamp))?;
                    }
                    Ok(if found.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
                })?;
                if found.is_some() {
                    break;
                }
            }
            match found {
                Some((offset, _)) if offset < tail.last_stable => Ok(Some(offset)),
                _ => Ok(None),
            }
        })
    }

    /// Fails if the writer has recorded a loss that is neither repaired nor acknowledged.
    pub(crate) fn check_no_loss(&self) -> Result<()> {
        self.source.with_files(PartitionFiles::check_no_loss)
    }

    pub(crate) const fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Returns the data for computing the lag at a committed `offset` with leader epoch `epoch`.
    pub(crate) fn locate(&mut self, offset: Offset, epoch: Option<LeaderEpoch>) -> Result<OffsetLocation> {
        // Skip the truncation check in a cluster, because a replica that lags behind its leader would look truncated.
        let is_replica = matches!(self.source.visibility, Visibility::Replicated(_));
        let epoch = if is_replica { None } else { epoch };
        self.with_tail(|this, files, tail| {
            let truncated_at = epoch.and_then(|epoch| divergent_offset(&files.epochs, tail.log_end, offset, epoch));
            let offset = truncated_at.unwrap_or(offset).max(files.log_start()).min(tail.last_stable);
            let unread = this.unread_from(files, tail, offset)?;
            let first_unstable = this.next_record(files, tail, tail.last_stable)?;
            Ok(OffsetLocation {
                log_start_offset: files.log_start(),
                last_stable_offset: tail.last_stable,
                high_watermark: tail.high_watermark,
                log_end_offset: tail.log_end,
                truncated_at,
                lag_bytes: unread.first.bytes_to_log_end.saturating_sub(first_unstable.bytes_to_log_end),
                bytes_after_segment: unread.bytes_after_segment,
                segment_bytes: unread.segment_bytes,
                segment_max_timestamp: unread.segment_max_timestamp,
                segment_append_time: unread.segment_modified,
                next_timestamp: unread.first.timestamp,
            })
        })
    }

    fn unread_from(&self, files: &PartitionFiles, tail: &Tail, offset: Offset) -> Result<UnreadRecords> {
        #[cfg(feature = "tiering")]
        if let Some(remote) = files.remote_at(offset) {
            return self.unread_from_remote(remote, files, tail, offset);
        }
        let index = files.segment_index(offset);
        let first = self.next_record(files, tail, offset)?;
        let bytes_after_segment = bytes_from_segment(files, tail, index + 1);
        Ok(UnreadRecords {
            first,
            segment_bytes: bytes_from_segment(files, tail, index) - bytes_after_segment,
            segment_max_timestamp: max_timestamp(files, tail, index)?.max(first.timestamp),
            segment_modified: modification_time(files, index),
            bytes_after_segment,
        })
    }

    /// Runs `operation` with a current listing of the files and an up-to-date `Tail`.
    fn with_tail<T>(&mut self, operation: impl Fn(&Self, &PartitionFiles, &Tail) -> Result<T>) -> Result<T> {
        if self.source.topic_id.is_none() {
            self.source.topic_id = self.source.log.topic_id(self.name())?;
        }
        let (result, growth, tail) = self.source.with_files(|files| {
            let tail = self.tail.advanced(files)?;
            // The current size of the previously active segment and all later ones.
            let recent_bytes = match self.tail.active {
                Some(base) => bytes_from_segment(files, &tail, files.segment_index(base)),
                None => 0,
            };
            let growth = recent_bytes.saturating_sub(self.tail.active_size());
            let result = operation(self, files, &tail)?;
            Ok((result, growth, tail))
        })?;
        self.tail = tail;
        self.appended_bytes += growth;
        Ok(result)
    }

    fn check_position(&self, files: &PartitionFiles, log_end_offset: Offset, position: Offset) -> Result<()> {
        let partition = self.name().clone();
        let log_start_offset = files.log_start();
        if let Some(epoch) = self.cursor.epoch
            && let Some(divergent_offset) = divergent_offset(&files.epochs, log_end_offset, position, epoch)
        {
            return Err(Error::LogTruncation { partition, epoch, position, divergent_offset });
        }
        if position < log_start_offset || position > log_end_offset {
            return Err(Error::OffsetOutOfRange { partition, requested: position, log_start_offset, log_end_offset });
        }
        Ok(())
    }

    /// Reads at the position, and returns the cursor for the next read.
    fn fetch(&self, files: &PartitionFiles, tail: &Tail, options: ReadOptions) -> Result<(FetchData, Cursor)> {
        let Tail { log_end, high_watermark, last_stable, .. } = *tail;
        let mut cursor = self.cursor.clone();
        let offset = cursor.offset.unwrap_or(files.log_start());
        self.check_position(files, log_end, offset)?;
        let limit = options.max_offset(LogOffsets { log_end, high_watermark, last_stable });
        let CollectedBatches { records, end, first_transactional, mut aborted } =
            collect_batches(files, offset..limit, options.max_bytes, &mut cursor.last_batch)?;

        // Find out which transactions in these batches were aborted. Their markers may come after the batches.
        if options.isolation_level == IsolationLevel::ReadCommitted
            && let Some(first) = first_transactional
        {
            // `end` may lie beyond an offset gap, and `last_batch` may have been scanned but not collected. Both are at
            // or after the end of the collected batches, so the lower of the two is enough.
            let batches_end = match cursor.last_batch {
                Some(last) => last.header.next_offset().min(end),
                None => end,
            };
            cursor.lookahead = cursor.lookahead.covering(files, first, batches_end.min(last_stable))?;
            aborted.clone_from(&cursor.lookahead.aborted);
        }
        // An epoch that starts at or after the limit has not been read, even if a gap has carried `end` past its start.
        let read_end = end.min(limit);
        let last_read_epoch = files.epochs.iter().rfind(|(_, start)| *start < read_end);
        // `from_raw` rejects batches beyond the high watermark or the last stable offset, depending on the isolation
        // level. A read up to the log end therefore passes the log end offset for both.
        let (high_watermark, last_stable_offset) = match options.up_to {
            ReadLimit::LogEnd => (log_end, log_end),
            ReadLimit::HighWatermark => (high_watermark, limit),
        };
        let raw = RawFetch {
            records: records.into(),
            next_offset: end,
            leader_epoch: last_read_epoch.map(|(epoch, _)| *epoch),
            high_watermark,
            last_stable_offset,
            log_start_offset: files.log_start(),
            aborted,
            ..RawFetch::default()
        };
        let fetched = FetchData::from_raw(raw, offset, options.isolation_level, self.max_decompressed_bytes)?;
        if fetched.next_offset() > offset {
            cursor.epoch = fetched.leader_epoch();
        }
        cursor.offset = Some(fetched.next_offset());
        Ok((fetched, cursor))
    }

    /// Finds the first record at or after `offset`.
    fn next_record(&self, files: &PartitionFiles, tail: &Tail, offset: Offset) -> Result<NextRecord> {
        let mut found = NextRecord::default();
        let mut hint = tail.last_batch;
        if offset < tail.log_end {
            files.scan(offset, &mut hint, &mut |batch, bytes| {
                // A batch that cannot be decoded still counts towards the lag.
                if let Ok(Some((_, timestamp))) = self.find_record(bytes, offset, None) {
                    found.timestamp = timestamp;
                }
                let size = bytes_from_segment(files, tail, files.segment_index(batch.segment));
                found.bytes_to_log_end = size.saturating_sub(batch.position);
                Ok(ControlFlow::Break(()))
            })?;
        }
        Ok(found)
    }

    /// Returns the offset and timestamp of the first record in `batch` whose offset is at least `offset`. If
    /// `min_timestamp` is given, the record must also have a timestamp at or after it.
    fn find_record(
        &self,
        batch: &[u8],
        offset: Offset,
        min_timestamp: Option<Timestamp>,
    ) -> Result<Option<(Offset, Option<Timestamp>)>> {
        let batches = Batches::parse(Bytes::copy_from_slice(batch), self.max_decompressed_bytes)?;
        let mut records = batches.iter().flat_map(|batch| batch.records());
        let is_late_enough = |timestamp: Option<Timestamp>| match min_timestamp {
            Some(min) => timestamp.is_some_and(|timestamp| timestamp >= min),
            None => true,
        };
        let found = records.find(|record| record.offset() >= offset && is_late_enough(record.timestamp()));
        Ok(found.map(|record| (record.offset(), record.timestamp())))
    }
}

/// Collects the batches that end within `offsets`, up to `max_bytes`. The first batch may exceed that size.
///
/// `last_batch` receives the last batch scanned, as in [`PartitionFiles::scan`].
fn collect_batches(
    files: &PartitionFiles,
    offsets: Range<Offset>,
    max_bytes: usize,
    last_batch: &mut Option<BatchLocation>,
) -> Result<CollectedBatches> {
    #[cfg(feature = "tiering")]
    if let Some(remote) = files.remote_at(offsets.start) {
        return tiered::collect_batches(remote, offsets, max_bytes);
    }
    let mut collected = CollectedBatches::starting_at(offsets.start);
    if offsets.is_empty() {
        return Ok(collected);
    }
    let scanned = files.scan(offsets.start, last_batch, &mut |batch, bytes| {
        let is_added = collected.try_add(&batch.header, bytes, offsets.end, max_bytes);
        if !is_added {
            return Ok(ControlFlow::Break(()));
        }
        if collected.first_transactional.is_none() && batch.header.is_transactional() {
            collected.first_transactional = Some(*batch);
        }
        Ok(if collected.end < offsets.end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    });
    match scanned {
        Ok(Some(log_end)) => collected.end = log_end,
        Ok(None) => {}
        // Return the batches before the corruption. The next read reports it.
        Err(Error::Corrupt { .. }) if !collected.records.is_empty() => {}
        Err(error) => return Err(error),
    }
    Ok(collected)
}

/// Returns the total size of the segment at `index` and all later ones.
fn bytes_from_segment(files: &PartitionFiles, tail: &Tail, index: usize) -> u64 {
    let active_size = if index < files.segments.len() { tail.active_size() } else { 0 };
    files.segments.iter().skip(index).map(SegmentFile::sealed_size).sum::<u64>() + active_size
}

/// Estimates the largest timestamp in a segment. Scans a sealed segment only if it has no time index.
fn max_timestamp(files: &PartitionFiles, tail: &Tail, index: usize) -> Result<Option<Timestamp>> {
    let Some(segment) = files.segments.get(index) else { return Ok(None) };
    let indexed = files.time_index(segment).and_then(|time_index| time_index.last()).map(|entry| entry.timestamp);
    let mut max = indexed;
    // The time index may not cover the newest batch yet.
    if let Some(last_batch) = tail.last_batch
        && last_batch.segment == segment.base_offset
    {
        max = max.max(last_batch.header.max_timestamp());
    }
    if max.is_none() {
        files.scan_segment(index, segment.base_offset, None, &mut |batch, _| {
            max = max.max(batch.header.max_timestamp());
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(max)
}

/// Returns when a segment was last written, if its file shows that. Another process may have deleted it meanwhile.
fn modification_time(files: &PartitionFiles, index: usize) -> Option<Timestamp> {
    let modified = files.storage.modified(&files.segments.get(index)?.path).ok()?;
    (modified > Timestamp(0)).then_some(modified)
}
