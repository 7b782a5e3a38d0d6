//! Reads single records and ranges of records by offset, in either direction.
//!
//! A [`RecordRange`] has a buffer of records at each end, and refills an empty one from the offsets between them. Each
//! read uses the current view of the segments.

use std::collections::VecDeque;
use std::fmt;
use std::iter::FusedIterator;
use std::ops::{Bound, Range, RangeBounds};

use super::fetch::{FetchData, ReadOptions, check_range, read_view, remote_offset};
use crate::error::{Error, Result};
use crate::partition::PartitionHandle;
use crate::partition::published::{LogOffsets, LogSegments, ReadLimit};
use crate::record::OwnedRecord;
use crate::segment::{ReadBounds, RecordRun, is_plain, read_plain_records};
use crate::types::Offset;

/// A range first fetches one batch, so that reading a few records is cheap. Later fetches grow between these sizes.
const MIN_FETCH_BYTES: usize = 16 << 10;
const MAX_FETCH_BYTES: usize = 256 << 10;

impl PartitionHandle {
    /// Returns the record at `offset`, or `None` if there is none.
    ///
    /// This method, [`first`](Self::first), [`last`](Self::last) and [`range`](Self::range) are for the application
    /// that writes the partition. Unlike [`read`](Self::read), they see a record as soon as it is appended, before it
    /// is durable or committed. They skip transaction markers and the records of aborted transactions.
    ///
    /// The result is `None` if the record is skipped or was removed by compaction, or if `offset` is at or beyond the
    /// log end offset. The whole batch that contains `offset` is verified and decompressed, so use `range` for
    /// consecutive records.
    ///
    /// ```
    /// use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};
    /// # let directory = tempfile::tempdir()?;
    /// let partition = Partition::open(directory.path().join("wal"), PartitionConfig::new())?;
    /// let mut batch = BatchBuilder::new();
    /// batch.push(&Record::new("placed"))?;
    /// partition.append(&mut batch)?.wait()?;
    /// assert_eq!(partition.get(Offset(0))?.unwrap().value_str(), Some("placed"));
    /// assert_eq!(partition.get(Offset(1))?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::OffsetOutOfRange`] if `offset` is below the log start offset, so that a deleted record is not
    /// mistaken for one that was never written. Fails like [`Self::read`] if the batch is unreadable or the
    /// partition can no longer be used.
    pub fn get(&self, offset: Offset) -> Result<Option<OwnedRecord>> {
        let options = ReadOptions::new().max_bytes(0).up_to(ReadLimit::LogEnd);
        let result = self.with_view(|view, offsets| {
            // During `reset_to`, the log end offset can be below the log start offset.
            let is_beyond_log = offset >= offsets.log_end.max(view.local_log_start);
            if is_beyond_log {
                return Ok(None);
            }
            let fetched = read_view(self, view, offsets, offset, options)?;
            Ok(record_at(&fetched, offset))
        });
        if remote_offset(&result).is_some() {
            let fetched = self.remote().read(offset, options)?;
            return Ok(record_at(&fetched, offset));
        }
        result
    }

    /// Returns the oldest record, or `None` if there is none. See [`Self::get`] for which records are visible.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::read`] if a batch is unreadable or the partition can no longer be used.
    pub fn first(&self) -> Result<Option<OwnedRecord>> {
        self.retry_if_changed(|| self.range(..).next())
    }

    /// Returns the newest record, or `None` if there is none. See [`Self::get`] for which records are visible.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::read`] if a batch is unreadable or the partition can no longer be used.
    pub fn last(&self) -> Result<Option<OwnedRecord>> {
        self.retry_if_changed(|| self.range(..).next_back())
    }

    /// Returns a double-ended iterator over the records whose offsets are in `offsets`.
    ///
    /// The range ends no later than the current log end offset, so it excludes later appends. See [`Self::get`]
    /// for which records are visible. To read only committed records, end the range at
    /// [`Self::last_stable_offset`].
    ///
    /// ```
    /// use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};
    /// # let directory = tempfile::tempdir()?;
    /// let partition = Partition::open(directory.path().join("wal"), PartitionConfig::new())?;
    /// let mut batch = BatchBuilder::new();
    /// for value in ["a", "b", "c"] {
    ///     batch.push(&Record::new(value))?;
    /// }
    /// partition.append(&mut batch)?.wait()?;
    /// for record in partition.range(Offset(1)..).rev() {
    ///     println!("{:?}", record?.value_str()); // "c", then "b"
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The iterator ends after returning an error:
    ///
    /// - [`Error::OffsetOutOfRange`] if records that it has yet to read are below the log start offset. A range without
    ///   a lower bound starts at the current log start offset, which can advance until the first call to `next`.
    /// - [`Error::LogChanged`] if a truncation, reset or reopen may have removed part of the range. The iterator
    ///   therefore never returns both removed records and the ones that replaced them.
    /// - The errors of [`Self::read`] if a batch is unreadable or the partition can no longer be used.
    pub fn range(&self, offsets: impl RangeBounds<Offset>) -> RecordRange<'_> {
        let after = |offset: &Offset| Offset(offset.0.saturating_add(1));
        let start = match offsets.start_bound() {
            Bound::Included(start) => Some(*start),
            Bound::Excluded(start) => Some(after(start)),
            Bound::Unbounded => None,
        };
        let end = match offsets.end_bound() {
            Bound::Included(end) => after(end),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => Offset::MAX,
        };
        let reset_count = self.inner.flusher.state().reset_count();
        let end = end.min(self.log_end_offset());
        RecordRange {
            partition: self,
            front: VecDeque::new(),
            start,
            end,
            back: VecDeque::new(),
            fetch_bytes: 0,
            expects_plain_batches: false,
            reset_count,
            original_end: end,
        }
    }

    /// Repeats `read` until no truncation or deletion has interfered with it.
    fn retry_if_changed(&self, read: impl Fn() -> Option<Result<OwnedRecord>>) -> Result<Option<OwnedRecord>> {
        loop {
            let log_start = self.log_start_offset();
            match read() {
                Some(Err(Error::LogChanged { .. })) => {}
                // Retry, because the records in the range may have been deleted while newer ones were appended.
                None if self.log_start_offset() != log_start => {}
                result => return result.transpose(),
            }
        }
    }
}

/// Passes the visible records of `fetched` whose offsets are in `range` to `visit`.
fn for_each_record(fetched: &FetchData, range: &Range<Offset>, mut visit: impl FnMut(OwnedRecord)) {
    let mut batches = fetched.visible_batches();
    while let Some(batch) = batches.next() {
        batch.for_each_owned_record(range, &mut visit);
    }
}

#[inline]
fn record_at(fetched: &FetchData, offset: Offset) -> Option<OwnedRecord> {
    let mut found = None;
    for_each_record(fetched, &(offset..offset.plus(1)), |record| found = Some(record));
    found
}

/// Collects the visible records of `fetched` that have the given offsets.
fn collect_records(fetched: &FetchData, offsets: Range<Offset>) -> RecordRun {
    let mut records = Vec::new();
    for_each_record(fetched, &offsets, |record| records.push(record));
    RecordRun { records, offsets, is_plain: fetched.batches().iter().all(|batch| is_plain(batch.header())) }
}

/// A double-ended iterator over records, returned by [`PartitionHandle::range`].
///
/// It fetches up to 256 KiB at a time, or one batch if that is larger. It does not keep records from being deleted; use
/// [`PartitionHandle::pin`] for that.
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct RecordRange<'a> {
    partition: &'a PartitionHandle,
    /// The fetched records below `start`.
    front: VecDeque<OwnedRecord>,
    /// The start of the offsets that have not been fetched. `None` stands for the log start offset.
    start: Option<Offset>,
    /// The end of the offsets that have not been fetched.
    end: Offset,
    /// The fetched records at and after `end`.
    back: VecDeque<OwnedRecord>,
    /// The size limit of the next fetch. It starts at zero, which fetches one batch.
    fetch_bytes: usize,
    /// Whether the batches of the previous fetch were all [plain](is_plain): small, uncompressed and not transactional.
    /// The next ones then probably are too, so the faster `read_plain` is tried first.
    expects_plain_batches: bool,
    /// The partition's reset count at the last check that found the log unchanged below `original_end`.
    reset_count: u64,
    /// The value of `end` when the range was created.
    original_end: Offset,
}

/// The end of a range to fetch from.
#[derive(Clone, Copy)]
enum Side {
    Front,
    Back,
}

/// The result of a read from the object store.
enum RemoteRun {
    Found(RecordRun),
    /// The requested offset is no longer among the remote records.
    NoLongerRemote,
}

impl RecordRange<'_> {
    /// Fetches until the buffer on `side` has a record, or the whole range is fetched.
    #[inline(never)]
    fn fill(&mut self, side: Side) -> Result<()> {
        while self.has_unfetched_offsets() && self.buffer(side).is_empty() {
            if let Err(error) = self.fetch(side) {
                // The iterator ends after an error.
                self.start = Some(self.end);
                self.front = VecDeque::new();
                self.back = VecDeque::new();
                return Err(error);
            }
        }
        Ok(())
    }

    fn has_unfetched_offsets(&self) -> bool {
        self.start.is_none_or(|start| start < self.end)
    }

    fn buffer(&mut self, side: Side) -> &mut VecDeque<OwnedRecord> {
        match side {
            Side::Front => &mut self.front,
            Side::Back => &mut self.back,
        }
    }

    /// Refills the buffer on `side`, which must be empty.
    fn fetch(&mut self, side: Side) -> Result<()> {
        let local = self.partition.with_view(|view, offsets| self.read(view, offsets, side));
        let next_run = match remote_offset(&local) {
            None => local,
            Some(offset) => match self.read_remote(offset, side) {
                Ok(RemoteRun::Found(run)) => Ok(Some(run)),
                // The start of the log has moved. The buffer stays empty, so `fill` fetches again.
                Ok(RemoteRun::NoLongerRemote) | Err(Error::OffsetOutOfRange { .. }) => return Ok(()),
                Err(error) => Err(error),
            },
        };
        // This comes before any error of the read, because a truncation can be the cause of that error.
        self.check_unchanged()?;
        let Some(run) = next_run? else {
            // Nothing remains to be fetched.
            self.start = Some(self.end);
            return Ok(());
        };
        match side {
            Side::Front => self.start = Some(run.offsets.end),
            Side::Back => self.end = run.offsets.start,
        }
        *self.buffer(side) = VecDeque::from(run.records);
        self.expects_plain_batches = run.is_plain;
        self.fetch_bytes = (self.fetch_bytes * 4).clamp(MIN_FETCH_BYTES, MAX_FETCH_BYTES);
        Ok(())
    }

    /// Reads batches at one side of the remaining offsets. Returns `None` if nothing remains.
    fn read(&self, view: &LogSegments, offsets: LogOffsets, side: Side) -> Result<Option<RecordRun>> {
        let start = self.start.unwrap_or(view.log_start());
        let end = self.end.min(offsets.log_end);
        view.check_not_deleted(self.partition.name(), start, offsets.log_end)?;
        if start >= end {
            return Ok(None);
        }
        let next = match side {
            Side::Front => start,
            Side::Back => Offset(end.0 - 1),
        };
        // If `next` is only in the object store, this error makes `fetch` read it from there.
        check_range(self.partition.name(), view, offsets, next)?;
        let start = start.max(view.local_log_start);
        match side {
            Side::Front => self.read_front(view, offsets, start..end),
            Side::Back => self.read_back(view, offsets, start..end).map(Some),
        }
    }

    /// Reads from the object store. `next` is the first or the last remaining offset, depending on `side`.
    fn read_remote(&self, next: Offset, side: Side) -> Result<RemoteRun> {
        let fetched = match side {
            Side::Front => {
                let options = ReadOptions::new().max_bytes(self.fetch_bytes).up_to(ReadLimit::LogEnd);
                Some(self.partition.remote().read(next, options)?)
            }
            Side::Back => {
                let start = self.start.unwrap_or_default().max(self.partition.log_start_offset());
                self.partition.remote().read_back(start..next.plus(1), self.fetch_bytes)?
            }
        };
        let Some(fetched) = fetched else { return Ok(RemoteRun::NoLongerRemote) };
        let end = fetched.next_offset().min(self.end);
        Ok(RemoteRun::Found(collect_records(&fetched, fetched.fetch_offset()..end)))
    }

    /// Reads the first batches in `range`. Returns `None` if the read makes no progress.
    fn read_front(&self, view: &LogSegments, offsets: LogOffsets, range: Range<Offset>) -> Result<Option<RecordRun>> {
        let Range { start, end } = range;
        if let Some(run) = self.read_plain(view, offsets, start..end)? {
            return Ok(Some(run));
        }
        let fetched = self.read_below(view, offsets, start..end)?;
        let next = fetched.next_offset().min(end);
        if next <= start {
            return Ok(None);
        }
        Ok(Some(collect_records(&fetched, start..next)))
    }

    /// Reads the last batches in `range`, which must not be empty.
    ///
    /// For the range 0..1000, the estimate may be offset 900. If the read from 900 stops at 980, its records are
    /// discarded, and the batches from 980 are read instead. The result covers 980..1000, and the next fetch reads the
    /// last batches in 0..980.
    fn read_back(&self, view: &LogSegments, offsets: LogOffsets, range: Range<Offset>) -> Result<RecordRun> {
        let Range { start, end } = range;
        // Batches can only be read forwards. Start early enough that one read usually reaches the end.
        let last = Offset(end.0 - 1);
        let estimate = match view.segments.get(view.segment_index(last)) {
            Some(segment) if self.fetch_bytes > 0 => segment.offset_before(last, self.fetch_bytes as u64 / 2)?,
            _ => last,
        };
        let mut from = estimate.clamp(start, last);
        if let Some(run) = self.read_plain(view, offsets, from..end)?
            && run.offsets.end == end
        {
            return Ok(run);
        }
        loop {
            let later_offsets = from.plus(1)..end;
            match self.read_below(view, offsets, from..end) {
                // The read stopped before the end, so there are later batches.
                Ok(fetched) if later_offsets.contains(&fetched.next_offset()) => from = fetched.next_offset(),
                Ok(fetched) => {
                    let first = match fetched.batches().iter().next() {
                        Some(batch) => batch.header().base_offset(),
                        None => from,
                    };
                    // The first batch can start before `from`. Keep its earlier records too, if they are in the range.
                    let run_start = first.clamp(start, from);
                    return Ok(collect_records(&fetched, run_start..end));
                }
                // Return the records after the corruption first. A later fetch reaches the corrupt batch again, and
                // reports it.
                Err(Error::Corrupt { offsets: corrupt, .. }) if later_offsets.contains(&corrupt.end) => {
                    from = corrupt.end;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Tries to read the first records in `range` with [`read_plain_records`], which is faster than a fetch.
    fn read_plain(&self, view: &LogSegments, offsets: LogOffsets, range: Range<Offset>) -> Result<Option<RecordRun>> {
        if !self.expects_plain_batches {
            return Ok(None);
        }
        let index = view.segment_index(range.start);
        let Some(segment) = view.segments.get(index) else { return Ok(None) };
        let bounds = ReadBounds { log_end_offset: offsets.log_end, ..view.read_bounds(index, range.end) };
        read_plain_records(segment, range.start, self.fetch_bytes, &bounds)
    }

    /// Fails if part of the range may have been removed since it was created.
    fn check_unchanged(&mut self) -> Result<()> {
        let group_commit = self.partition.inner.flusher.state().group_commit();
        // This returns the current reset count, or `None` if the log may have been cut below `original_end`.
        let reset_count = group_commit.check_retained(self.original_end.0, self.reset_count);
        self.reset_count = reset_count.ok_or(Error::LogChanged { offset: self.original_end })?;
        Ok(())
    }

    /// Reads the batches from `range.start` that are entirely below `range.end`. If there are none, reads the batch
    /// that spans `range.end`.
    fn read_below(&self, view: &LogSegments, offsets: LogOffsets, range: Range<Offset>) -> Result<FetchData> {
        // Under the default options, a read skips aborted records and stops at the last stable offset. Replace that
        // offset to make the read stop elsewhere.
        let read = |last_stable, max_bytes| {
            let options = ReadOptions::new().max_bytes(max_bytes);
            read_view(self.partition, view, LogOffsets { last_stable, ..offsets }, range.start, options)
        };
        let fetched = read(range.end, self.fetch_bytes)?;
        if fetched.next_offset() > range.start {
            return Ok(fetched);
        }
        read(offsets.log_end, 0)
    }
}

impl Iterator for RecordRange<'_> {
    type Item = Result<OwnedRecord>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty()
            && let Err(error) = self.fill(Side::Front)
        {
            return Some(Err(error));
        }
        if let Some(record) = self.front.pop_front() {
            return Some(Ok(record));
        }
        self.back.pop_front().map(Ok)
    }
}

impl DoubleEndedIterator for RecordRange<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty()
            && let Err(error) = self.fill(Side::Back)
        {
            return Some(Err(error));
        }
        if let Some(record) = self.back.pop_back() {
            return Some(Ok(record));
        }
        self.front.pop_back().map(Ok)
    }
}

impl FusedIterator for RecordRange<'_> {}

impl fmt::Debug for RecordRange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordRange").field("partition", self.partition.name()).finish_non_exhaustive()
    }
}
