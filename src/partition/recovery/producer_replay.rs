//! Derives the producer state from a snapshot and the batches after it.
//!
//! Only verified batches are applied. A state that lacks a corrupt batch is provisional: the corrupt range is saved as
//! a finding before the state is stored, and recovery replays the segment again once that range is readable.

use std::ops::Range;

use super::report::CorruptRange;
use crate::error::Result;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_files::{RemovedMarker, SnapshotFiles};
use crate::partition::producers::state::{AppendOrigin, DuplicateBatch, ProducerState, parse_control_record};
use crate::partition::published::LogSegments;
use crate::partition::segment_list::SegmentList;
use crate::record::header::BatchHeader;
use crate::segment::{AbortedTransaction, ReadBounds, SegmentCorruption, SegmentReader};
use crate::storage::checkpoint::skip_if_disk_full;
use crate::types::{Offset, Timestamp};

/// The search for a retry's original ends once it has read this much of other producers' batches. The batches that a
/// producer has in flight are normally much closer to each other.
const MAX_SKIPPED_BYTES: usize = 64 << 20;

/// The log from which recovery, truncation, retention and uploads rebuild the producer state.
pub(crate) struct ProducerReplay<'a> {
    pub(super) dir: &'a PartitionDir,
    pub(super) segments: &'a SegmentList,
    pub(super) log_start: Offset,
    /// Whether the log has no offset gaps between batches.
    pub(super) contiguous: bool,
    /// Wall-clock time used as `last_seen` for all producers.
    pub(super) now: Timestamp,
}

impl<'a> ProducerReplay<'a> {
    pub(crate) const fn new(dir: &'a PartitionDir, view: &'a LogSegments, now: Timestamp) -> Self {
        Self { dir, segments: &view.segments, log_start: view.local_log_start, contiguous: view.contiguous, now }
    }

    /// Returns the producer state as of `end`, by replaying the log from the newest valid snapshot at or below it. The
    /// caller must hold the writer lock.
    pub(crate) fn rebuild(
        &self,
        snapshots: &mut SnapshotFiles,
        end: Offset,
        high_watermark: Offset,
    ) -> Result<ProducerState> {
        let (snapshot_offset, mut producers) = self.load_snapshot(snapshots, end, high_watermark)?;
        for index in self.segments_from(snapshot_offset) {
            self.apply_segment(&mut producers, index, snapshot_offset..end)?;
        }
        self.forget_deleted_transactions(&mut producers, end)?;
        Ok(producers)
    }

    /// Returns the newest valid snapshot at or below `end` with its offset, or an empty one at offset 0.
    pub(crate) fn read_snapshot(&self, snapshots: &mut SnapshotFiles, end: Offset) -> Result<(Offset, ProducerState)> {
        let first_base = self.segments.first().map_or(end, |first| first.base_offset());
        Ok(snapshots.read_for_replay(self.dir, first_base, end)?.unwrap_or_default())
    }

    /// Like [`Self::read_snapshot`], but adds the state that a snapshot omits for the batches above `high_watermark`:
    /// the completed transactions that still hold back the last stable offset, and the batches that may be retried.
    pub(super) fn load_snapshot(
        &self,
        snapshots: &mut SnapshotFiles,
        end: Offset,
        high_watermark: Offset,
    ) -> Result<(Offset, ProducerState)> {
        let (offset, mut producers) = self.read_snapshot(snapshots, end)?;
        producers.reset_last_seen(self.now);
        if offset <= high_watermark {
            return Ok((offset, producers));
        }
        let mut replayed = ProducerState::default();
        let mut has_marker = false;
        let skipped = self.for_each_batch(high_watermark..offset, &mut |header, bytes| {
            has_marker |= header.is_control();
            replayed.apply(header, parse_control_record(header, bytes), self.now);
        })?;
        if has_marker || !skipped.is_empty() {
            // A marker's transaction may have started below the high watermark, so replay from an earlier snapshot.
            let (earlier_offset, earlier) = self.read_snapshot(snapshots, high_watermark)?;
            replayed = earlier;
            self.apply_valid_batches(&mut replayed, earlier_offset..offset)?;
        }
        producers.restore_from_replay(replayed, offset);
        Ok((offset, producers))
    }

    /// Returns the original of `retry`, if that is one of the last five batches that its producer wrote below `end`.
    /// Replays more and more of the log before `end`, until those batches are known. With `end` at 100, for example, it
    /// replays from offset 98, then from 96, 92, 84 and so on. A range that starts inside a batch grows to include it.
    pub(crate) fn find_original(&self, retry: &BatchHeader, end: Offset) -> Result<Option<DuplicateBatch>> {
        let mut start = Offset(end.0.saturating_sub(1));
        let mut skipped_bytes = 0;
        loop {
            // Double the length of the range.
            start = Offset(start.0.saturating_sub(end.0 - start.0));
            let mut replayed = ProducerState::default();
            self.for_each_batch(start..end, &mut |header, bytes| {
                start = start.min(header.base_offset());
                let has_same_producer =
                    header.producer_id() == retry.producer_id() && header.producer_epoch() == retry.producer_epoch();
                if has_same_producer && !header.is_control() {
                    replayed.apply(header, None, self.now);
                } else {
                    skipped_bytes += bytes.len();
                }
            })?;
            if let Ok(Some(original)) = replayed.check_batch(retry, AppendOrigin::Client) {
                return Ok(Some(original));
            }
            // The original can still come up if `retry` precedes all replayed batches of its producer, and there are
            // fewer than five of those.
            let may_find_more = start > self.log_start && replayed.end_of_unknown_batches(retry).is_some();
            if !may_find_more || skipped_bytes >= MAX_SKIPPED_BYTES {
                return Ok(None);
            }
        }
    }

    /// Applies the batches in `range` of the segment at `index`, and returns the transactions that they abort. Durably
    /// adds the corrupt batches to the findings.
    pub(super) fn apply_segment(
        &self,
        producers: &mut ProducerState,
        index: usize,
        range: Range<Offset>,
    ) -> Result<Vec<AbortedTransaction>> {
        let mut aborted = Vec::new();
        let Some(reader) = self.segments.get(index) else { return Ok(aborted) };
        let skipped = reader.for_each_batch(range.start, &self.bounds(index, range.end), &mut |header, bytes| {
            let transaction = producers.apply(header, parse_control_record(header, bytes), self.now);
            aborted.extend(transaction);
        })?;
        if !skipped.is_empty() {
            report_corruption(self.dir, reader, &skipped, self.log_start);
            self.dir.corruption.require_replay_after_repair();
            skip_if_disk_full(self.dir.findings_store().save())?;
        }
        Ok(aborted)
    }

    /// Applies the batches in `range`, except one that extends beyond its end. Returns the corrupt ranges that reach
    /// beyond the log start offset, without adding them to the findings.
    pub(crate) fn apply_valid_batches(
        &self,
        producers: &mut ProducerState,
        range: Range<Offset>,
    ) -> Result<Vec<CorruptRange>> {
        let mut skipped = self.for_each_batch(range.clone(), &mut |header, bytes| {
            if header.next_offset() <= range.end {
                producers.apply(header, parse_control_record(header, bytes), self.now);
            }
        })?;
        skipped.retain(CorruptRange::is_needed);
        Ok(skipped)
    }

    /// Forgets each open transaction whose records are all deleted, if its marker may have been deleted too.
    ///
    /// Suppose that a transaction's last batch is at offset 40, that its marker at 60 became corrupt, and that the log
    /// now starts at 100. The replay has never seen the marker. Deleted batches are never repaired, so the transaction
    /// would stay open for good. Forgetting it is safe even if it really is open, because it has no records to hide.
    ///
    /// `producers` is the state at `end`. Returns the markers that are assumed to be gone.
    pub(crate) fn forget_deleted_transactions(
        &self,
        producers: &mut ProducerState,
        end: Offset,
    ) -> Result<Vec<RemovedMarker>> {
        let mut markers = Vec::new();
        for (producer, entry) in producers.iter() {
            if entry.txn_first_offset.is_some()
                && let Some(last) = entry.recent_batches.last()
                && self.may_lack_batches(last.last_offset.plus(1)..self.log_start.min(end))?
            {
                markers.push(RemovedMarker { producer, previous_marker: None, offset: end });
            }
        }
        for marker in &markers {
            producers.forget_transaction(marker.producer);
        }
        Ok(markers)
    }

    /// Returns whether the producer state may lack any of the batches in `range`.
    fn may_lack_batches(&self, range: Range<Offset>) -> Result<bool> {
        if range.is_empty() {
            return Ok(false);
        }
        // The batches of deleted segments are known only through a snapshot. If one of those segments was corrupt, the
        // snapshot may lack some of them.
        let first_base = self.segments.first().map_or(range.end, |first| first.base_offset());
        let findings = self.dir.corruption.findings();
        let mut corrupt_segments = findings.ranges.iter().filter_map(CorruptRange::segment).chain(findings.replay_from);
        if range.start < first_base && corrupt_segments.any(|base| base < first_base) {
            return Ok(true);
        }
        // Otherwise, the state lacks a batch only if the valid batches leave a gap in `range`.
        let mut complete_end = range.start.max(first_base);
        self.for_each_batch(range.clone(), &mut |header, _| {
            if header.base_offset() <= complete_end {
                complete_end = header.next_offset();
            }
        })?;
        Ok(complete_end < range.end)
    }

    /// Calls `visit` for each valid batch that overlaps `range`, and returns the corrupt ranges. Those that lie below
    /// the log start offset are marked as not [needed](CorruptRange::is_needed).
    pub(crate) fn for_each_batch(
        &self,
        range: Range<Offset>,
        visit: &mut dyn FnMut(&BatchHeader, &[u8]),
    ) -> Result<Vec<CorruptRange>> {
        let mut skipped = Vec::new();
        for index in self.segments_from(range.start) {
            let Some(reader) = self.segments.get(index) else { break };
            for corruption in reader.for_each_batch(range.start, &self.bounds(index, range.end), visit)? {
                skipped.push(corrupt_range(reader, corruption, self.log_start));
            }
        }
        Ok(skipped)
    }

    /// Returns the indexes of the segment that contains `offset` and of all later ones.
    fn segments_from(&self, offset: Offset) -> Range<usize> {
        self.segments.count_starting_up_to(offset).saturating_sub(1)..self.segments.len()
    }

    /// The leader epochs are left out, because the producer state does not depend on them.
    fn bounds(&self, index: usize, up_to: Offset) -> ReadBounds<'static> {
        let next_base_offset = self.segments.get(index + 1).map(|next| next.base_offset());
        ReadBounds { up_to, next_base_offset, contiguous: self.contiguous, ..ReadBounds::default() }
    }
}

/// Adds the ranges that a scan of `reader` has skipped to the findings.
pub(super) fn report_corruption(
    dir: &PartitionDir,
    reader: &SegmentReader,
    skipped: &[SegmentCorruption],
    log_start: Offset,
) {
    // Records below the log start offset are deleted, so the log normally does not need them. A replica is the
    // exception, because it takes any finding that is not needed for the lost end of its log, and truncates there.
    // Suppose that its log holds the offsets 100..500, and that the deleted batch at 40 is corrupt. The replica must
    // not truncate at 40, so it marks that batch as needed, and repairs it.
    let needed_from = if dir.kind == PartitionKind::Replica { Offset::ZERO } else { log_start };
    for corruption in skipped {
        dir.corruption.add(&corrupt_range(reader, corruption.clone(), needed_from));
    }
}

/// Describes `corruption` as a finding. It is [needed](CorruptRange::is_needed) if it has an offset at or after
/// `needed_from`.
fn corrupt_range(reader: &SegmentReader, corruption: SegmentCorruption, needed_from: Offset) -> CorruptRange {
    let SegmentCorruption { position, offsets, reason } = corruption;
    let is_needed = offsets.start.max(needed_from) < offsets.end;
    CorruptRange { path: reader.path(), position, offsets, reason, was_durable: is_needed }
}
