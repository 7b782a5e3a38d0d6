//! Rewrites a corrupt segment from its own valid batches and those of other replicas.
//!
//! The copy is written to `.cleaned` files, and swapped in like the output of a compaction once it is complete. Until
//! then the original is unchanged, so a failed repair loses nothing and other replicas can still copy from it.
//!
//! The caller starts a [`SegmentRepair`] and calls `advance` until the copy is complete, and then `install`. Whenever
//! `advance` reports an unreadable range, the caller either supplies its batches with `fill`, or gives them up with
//! `discard`.
//!
//! The producer state and the transaction indexes were derived from the corrupt segment. If they may not match the
//! copy, `install` records in the findings that a *replay* is needed, which rebuilds them from the batches.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::lost_markers::LostMarkers;
use crate::error::{Error, Result};
use crate::partition::PartitionHandle;
use crate::partition::compaction::CleanedSegmentWriter;
use crate::partition::producers::state::parse_control_record;
use crate::partition::published::LogSegments;
use crate::partition::replica::follower_append::parse_fetched_batches;
use crate::partition::write::roll::{Roll, RollOutcome};
use crate::partition::write::writer::Writer;
use crate::record::header::BatchHeader;
use crate::record::{ControlRecord, TransactionResult, marker_batch, set_base_offset, set_leader_epoch};
use crate::segment::{Decoding, SegmentConfig, SegmentReader};
use crate::types::{LeaderEpoch, Offset};
use crate::util::sync::MutexGuard;

/// The number of bytes to read or send at a time.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// A repair in progress. Dropping it deletes the unfinished copy.
pub(crate) struct SegmentRepair {
    partition: PartitionHandle,
    original: Arc<SegmentReader>,
    output: CleanedSegmentWriter,
    lost_markers: LostMarkers,
    /// The offsets that have not been copied yet.
    remaining: Range<Offset>,
    /// The end of the latest unreadable range. While `remaining` starts below it, `advance` does not read the original.
    unreadable_end: Offset,
    /// Whether the copy so far has an offset gap before any of its batches.
    has_gaps: bool,
    /// Whether the copy has batches from another replica.
    is_patched: bool,
    /// Whether the repair needs a replay. It does if the original's transaction index is missing, is corrupt or lists
    /// other abort markers than the copy has, or if a batch that was found corrupt has become readable again.
    needs_replay: bool,
    /// The number of truncations and reopens when the repair started. A later truncation or reopen invalidates the
    /// copy.
    rewind_count: u64,
}

/// The result of [`SegmentRepair::advance`].
pub(crate) enum RepairStep {
    /// The caller has nothing to do but to call `advance` again. The step need not have copied a batch. It may instead
    /// have skipped deleted offsets, or have found an unreadable range that a later step reports.
    InProgress,
    /// The original cannot be read in this range. To continue, the caller must cover at least the start of the range
    /// with `fill` or `discard`.
    Unreadable(WantedRange),
    /// The copy is complete and can be installed.
    Complete,
}

/// A range of offsets to request from other replicas, all within one leader epoch. All replicas that have an offset in
/// the same epoch have the same record there.
#[derive(Clone, Debug)]
pub(crate) struct WantedRange {
    pub(crate) offsets: Range<Offset>,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
}

impl WantedRange {
    /// Returns `false` if retention or a truncation has removed the start of the range from `partition`.
    pub(crate) fn is_still_wanted(&self, partition: &PartitionHandle) -> bool {
        let (view, offsets) = partition.inner.published.load();
        let start = self.offsets.start;
        (view.local_log_start..offsets.log_end).contains(&start) && view.epoch_at(start) == self.leader_epoch
    }
}

impl SegmentRepair {
    /// Starts to repair the segment at `base`, sealing it if it is active. If the segment no longer exists or holds no
    /// offsets, forgets its corruption and returns `None`.
    pub(crate) fn start(partition: &PartitionHandle, base: Offset) -> Result<Option<Self>> {
        // Stop compaction, which also writes `.cleaned` files. Compaction does not resume while the partition needs
        // repair.
        partition.inner.cleaner.pause().reset();
        Self::start_with_cleaner_paused(partition, base)
    }

    /// Like [`Self::start`], for a caller that has already stopped compaction.
    pub(crate) fn start_with_cleaner_paused(partition: &PartitionHandle, base: Offset) -> Result<Option<Self>> {
        let inner = &*partition.inner;
        let writer = seal_segment(partition, base)?;
        let view = inner.published.view();
        let index = view.segment_index(base);
        let original = view.segments.get(index).filter(|segment| segment.base_offset() == base);
        // Without a next segment, this one is still active, which means that it is empty.
        let (Some(original), Some(end)) = (original, view.next_base(index)) else {
            forget_segment(partition, base)?;
            return Ok(None);
        };
        let original = Arc::clone(original);
        original.mark_corrupt();
        let config = SegmentConfig::from(writer.config());
        let mut output = CleanedSegmentWriter::new(&inner.dir, base, config, &[original.path()])?;
        // `None` if the transaction index is corrupt or missing. The replay then rebuilds it.
        let aborted = match original.aborted_transactions() {
            Err(Error::CorruptFile { .. }) => None,
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
            Ok(entries) => Some(entries),
        };
        if let Some(entries) = &aborted {
            output.add_aborted(entries);
        }
        Ok(Some(Self {
            partition: partition.clone(),
            original,
            output,
            lost_markers: LostMarkers::new(base),
            remaining: base..end,
            unreadable_end: base,
            has_gaps: false,
            is_patched: false,
            needs_replay: aborted.is_none(),
            rewind_count: writer.rewind_count(),
        }))
    }

    /// Copies the next valid batches of the original, or reports the unreadable range at which the copy has stopped.
    pub(crate) fn advance(&mut self) -> Result<RepairStep> {
        self.partition.inner.health.check_writable()?;
        let view = self.partition.inner.published.view();
        let index = self.index_in(&view)?;
        let Range { start, end } = self.remaining;
        if start >= end {
            return Ok(RepairStep::Complete);
        }
        // Unreadable offsets below the log start offset are not needed.
        let obsolete_end = self.unreadable_end.min(view.local_log_start);
        if start < obsolete_end {
            self.skip_to(obsolete_end);
            return Ok(RepairStep::InProgress);
        }
        if start < self.unreadable_end {
            let offsets = start..self.unreadable_end.min(view.epoch_end(start));
            let leader_epoch = view.epoch_at(start);
            return Ok(RepairStep::Unreadable(WantedRange { offsets, leader_epoch }));
        }
        self.copy_chunk(&view, index)?;
        Ok(RepairStep::InProgress)
    }

    /// Copies the first batches of `remaining`. If they are unreadable, copies nothing and sets `unreadable_end`.
    /// `index` is the position of the original in `view`.
    fn copy_chunk(&mut self, view: &LogSegments, index: usize) -> Result<()> {
        let Range { start, end } = self.remaining;
        match self.original.read_with(start, CHUNK_BYTES, &view.read_bounds(index, end), Decoding::ChecksumOnly) {
            Ok(read) if read.next_offset > start => {
                let headers: Vec<_> = read.batches.iter().map(|batch| *batch.header()).collect();
                self.needs_replay |= self.is_any_in_findings(&headers);
                self.write(&headers, &read.batches.into_bytes())?;
                self.skip_to(read.next_offset);
            }
            Ok(_) => return Err(Error::LogChanged { offset: start }),
            // The range must cover at least one offset, or the next step would repeat this read.
            Err(Error::Corrupt { offsets, .. }) => self.unreadable_end = offsets.end.clamp(start.plus(1), end),
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => self.unreadable_end = end,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Continues the copy with batches from another replica.
    pub(crate) fn fill(&mut self, patch: &Patch) -> Result<()> {
        if let Some(first) = patch.headers.first()
            && self.must_start_before_segment(first)
        {
            self.output.restart_at(first.base_offset())?;
        }
        if !self.needs_replay {
            self.needs_replay = !self.matches_txn_index(patch)?;
        }
        self.write(&patch.headers, &patch.records)?;
        self.skip_to(patch.next_offset);
        self.is_patched = true;
        Ok(())
    }

    /// Returns whether the original's transaction index has exactly the abort markers of `patch`. It may not, if the
    /// other replica has replaced a lost marker.
    fn matches_txn_index(&self, patch: &Patch) -> Result<bool> {
        let covered = self.remaining.start..patch.next_offset;
        let entries = self.original.aborted_transactions()?;
        let indexed = entries.iter().map(|entry| entry.last_offset).filter(|offset| covered.contains(offset));
        Ok(indexed.eq(patch.abort_offsets()))
    }

    /// Returns `true` if the copy of the log's first segment must begin with a batch that starts before that segment.
    ///
    /// Suppose that the log starts at offset 155, inside the batch 153..160, and that the file with this batch is lost.
    /// Recovery puts an empty segment at offset 155 in its place, but the copy must start at 153.
    fn must_start_before_segment(&self, header: &BatchHeader) -> bool {
        let base = self.original.base_offset();
        let is_first_segment = self.partition.inner.published.view().segments.index_of(&self.original) == Some(0);
        is_first_segment && self.output.next_offset() == base && header.base_offset() < base
    }

    /// Gives up the unreadable offsets below `end`. The transactions whose markers were among them get new ones.
    pub(crate) fn discard(&mut self, end: Offset) -> Result<()> {
        let lost = self.remaining.start..end;
        let view = self.partition.inner.published.view();
        for marker in self.lost_markers.replacements(&self.partition, &lost)? {
            let offset = self.remaining.start;
            let mut bytes = marker_batch(&marker);
            set_base_offset(&mut bytes, offset);
            if let Some(epoch) = view.epoch_at(offset) {
                set_leader_epoch(&mut bytes, epoch);
            }
            let header = BatchHeader::parse(&bytes).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
            self.write(&[header], &bytes)?;
            self.skip_to(header.next_offset());
            // The transaction index must have the offset of the new marker.
            self.needs_replay |= marker.result == TransactionResult::Aborted;
        }
        self.skip_to(end);
        Ok(())
    }

    /// Leaves the remaining offsets below `offset` out of the copy.
    pub(super) fn skip_to(&mut self, offset: Offset) {
        self.remaining.start = self.remaining.start.max(offset);
    }

    /// Replaces the original with the complete copy.
    pub(crate) fn install(self) -> Result<()> {
        let inner = &*self.partition.inner;
        let base = self.original.base_offset();
        let has_gaps = self.has_gaps || self.output.next_offset() < self.remaining.end;
        let copies = self.output.seal()?;
        // Ignore errors, because the original file may have been deleted. The modification time matters only for the
        // retention of records without timestamps.
        for copy in &copies {
            if copy.copy_modified_time(&self.original).is_err() {
                break;
            }
        }
        let _removal = inner.lock_removals()?;
        let mut writer = inner.lock_writer()?;
        let is_current = inner.published.view().segments.index_of(&self.original).is_some();
        if !is_current || writer.rewind_count() != self.rewind_count {
            return Err(Error::LogChanged { offset: base });
        }
        if self.needs_replay {
            inner.dir.corruption.with_state(|state| state.findings.require_replay(base));
        }
        inner.dir.findings_store().save()?;
        if self.is_patched {
            // The copied batches may contain records that compaction had already removed here. Compact this range
            // again. Otherwise, those records would outlive the tombstones that deleted them.
            writer.mark_dirty_from(base)?;
        }
        writer.replace_segments(std::slice::from_ref(&self.original), &copies, has_gaps)?;
        inner.dir.forget_suspected(&(base..self.remaining.end));
        forget_segment(&self.partition, base)
    }

    fn write(&mut self, headers: &[BatchHeader], bytes: &[u8]) -> Result<()> {
        let mut expected = self.output.next_offset();
        for header in headers {
            if header.base_offset() < expected {
                return Err(Error::LogEndOffsetMismatch { expected: header.base_offset(), actual: expected });
            }
            self.has_gaps |= header.base_offset() > expected;
            expected = header.next_offset();
            self.lost_markers.track(header);
        }
        self.output.write_run(headers, bytes)
    }

    /// Returns whether the findings list one of these batches as corrupt.
    fn is_any_in_findings(&self, headers: &[BatchHeader]) -> bool {
        let ranges = self.partition.corruption().findings().ranges;
        ranges.iter().any(|range| headers.iter().any(|header| range.offsets.contains(&header.last_offset())))
    }

    fn index_in(&self, view: &LogSegments) -> Result<usize> {
        view.segments.index_of(&self.original).ok_or(Error::LogChanged { offset: self.remaining.start })
    }
}

/// Validated batches from another replica, which cover the start of a [`WantedRange`].
pub(crate) struct Patch {
    headers: Vec<BatchHeader>,
    records: Bytes,
    /// The exclusive end of the covered offsets. It is beyond the last batch if compaction left a gap there.
    next_offset: Offset,
}

impl Patch {
    /// Validates the result of `Repair::read_for_repair` on another node. Returns `None` if it is unusable.
    pub(crate) fn new(wanted: &WantedRange, records: Bytes, next_offset: Offset) -> Option<Self> {
        // Accept any leader epoch here, because the loop below compares it with the wanted one.
        let headers = parse_fetched_batches(&records, LeaderEpoch(i32::MAX)).ok()?;
        if next_offset <= wanted.offsets.start || next_offset > wanted.offsets.end {
            return None;
        }
        let covered = wanted.offsets.start..next_offset;
        for header in &headers {
            if !covered.contains(&header.last_offset()) {
                return None;
            }
            if let Some(found) = header.leader_epoch()
                && let Some(expected) = wanted.leader_epoch
                && found != expected
            {
                return None;
            }
        }
        let batch_bytes: u64 = headers.iter().map(BatchHeader::size).sum();
        if batch_bytes != records.len() as u64 {
            return None;
        }
        Some(Self { headers, records, next_offset })
    }

    /// Returns the offsets of the abort markers.
    fn abort_offsets(&self) -> Vec<Offset> {
        let mut offsets = Vec::new();
        let mut rest = &self.records[..];
        for header in &self.headers {
            let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
            let Some((bytes, later)) = rest.split_at_checked(size) else { break };
            if matches!(parse_control_record(header, bytes), Some(ControlRecord::Abort { .. })) {
                offsets.push(header.last_offset());
            }
            rest = later;
        }
        offsets
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.records.len() as u64
    }
}

/// Rolls if the segment at `base` is active and holds offsets. Returns with the writer lock held.
pub(crate) fn seal_segment(partition: &PartitionHandle, base: Offset) -> Result<MutexGuard<'_, Writer>> {
    let inner = &*partition.inner;
    let is_active = || inner.published.view().segments.last().is_some_and(|active| active.base_offset() == base);
    let mut writer = inner.lock_writer()?;
    while base < inner.published.log_end() && is_active() {
        let roll = Roll::new(&mut writer, inner.published.log_end()).run_unchecked()?;
        if roll == RollOutcome::NeedsSync {
            drop(writer);
            inner.flusher.sync_for_roll()?;
            writer = inner.lock_writer()?;
        }
    }
    Ok(writer)
}

/// Removes a segment's ranges from the partition's known corruption. The caller must hold the writer lock.
fn forget_segment(partition: &PartitionHandle, base: Offset) -> Result<()> {
    let inner = &*partition.inner;
    inner.dir.corruption.with_state(|state| state.findings.ranges.retain(|range| range.segment() != Some(base)));
    inner.cleaner.clear_failure();
    inner.published.notify();
    inner.dir.findings_store().save()
}
