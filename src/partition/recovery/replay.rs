//! Scans batches during recovery to verify them and to rebuild leader epochs, producer state and transaction indexes.
//!
//! The loader keeps its progress in a [`RecoveryState`], and uses two kinds of scan:
//!
//! - *Verifying* a segment also rebuilds its indexes, and finds where the log ends. This covers the segments that may
//!   have unsynced data.
//! - *Replaying* only applies batches to the producer state. This covers the data between the newest producer snapshot
//!   and the first of those segments. See [`ProducerReplay`].
//!
//! Both apply only valid batches, and add the others to the findings.

use std::ops::Range;
use std::sync::Arc;

use super::expected_log::ExpectedLog;
use super::missing_epochs::add_missing_epochs;
use super::producer_replay::{ProducerReplay, report_corruption};
use super::report::RecoveryReport;
use super::saved_tails::SavedTails;
use crate::error::{Corruption, Error, Result};
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::partition_dir::{PartitionDir, PartitionFlags};
use crate::partition::producers::snapshot_files::SnapshotFiles;
use crate::partition::producers::state::{ProducerState, parse_control_record};
use crate::partition::producers::txn_index_checksums::TxnIndexChecksums;
use crate::partition::segment_list::SegmentList;
use crate::record::header::BatchHeader;
use crate::segment::{
    AbortedTransaction, RecoveryChecks, RecoveryMode, RecoveryOptions, Segment, SegmentReader, SegmentRecovery,
};
use crate::types::{Offset, Timestamp};
use crate::util::trace;

/// The partition state while recovery is in progress.
pub(crate) struct RecoveryState {
    pub(crate) segments: Vec<Segment>,
    pub(crate) log_start: Offset,
    /// The offset after the last batch seen so far.
    pub(crate) end: Offset,
    pub(crate) recovery_point: Offset,
    pub(crate) expected: ExpectedLog,
    pub(crate) saved_tails: SavedTails,
    /// If set, verification starts no later than this offset, because the producer state and transaction indexes from
    /// there on may have been derived from corrupt data.
    pub(crate) replay_from: Option<Offset>,
    /// The byte position and cause of an invalid tail that recovery did not truncate.
    pub(crate) corrupt_tail: Option<(u64, Corruption)>,
    /// Records below this offset are committed. It can be beyond the end of the log.
    pub(crate) high_watermark: Offset,
    /// Whether the log is expected to have no offset gaps between batches. `false` if compaction is merely enabled.
    pub(crate) contiguous: bool,
    pub(crate) epochs: LeaderEpochCache,
    /// Whether epochs missing from the checkpoint are taken from the batches rather than treated as corruption.
    pub(crate) rebuild_epochs: bool,
    pub(crate) flags: PartitionFlags,
    pub(crate) producers: ProducerState,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) txn_checksums: TxnIndexChecksums,
    /// Wall-clock time used as `last_seen` for all loaded producers.
    pub(crate) now: Timestamp,
    pub(crate) report: RecoveryReport,
}

/// A byte position in one of the segments. Positions are ordered as in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    /// An index into [`RecoveryState::segments`].
    pub(crate) segment: usize,
    pub(crate) byte: u64,
}

impl LogPosition {
    pub(crate) const fn start_of_segment(segment: usize) -> Self {
        Self { segment, byte: 0 }
    }

    /// Returns the byte at which a scan from this position starts in `segment`, which is this segment or a later one.
    pub(crate) const fn first_byte_in(self, segment: usize) -> u64 {
        if segment == self.segment { self.byte } else { 0 }
    }
}

impl RecoveryState {
    /// Marks the shutdown as unclean and reports the offsets in `lost` as lost. Only the first range is kept.
    pub(crate) fn record_lost(&mut self, lost: Range<Offset>) {
        self.report.clean_shutdown = false;
        if self.report.lost_offsets.is_none() {
            self.report.lost_offsets = Some(lost);
        }
    }

    /// Raises the expected end of the log to at least `count` offsets after the last valid batch.
    pub(crate) fn expect_more(&mut self, count: u64) {
        let found_end = self.end.max(self.log_start);
        self.expected.end = self.expected.end.max(found_end.plus(count));
    }

    /// Returns the base offset and size of each segment.
    pub(crate) fn segment_sizes(&self) -> Vec<(Offset, u64)> {
        self.segments.iter().map(|segment| (segment.base_offset(), segment.size())).collect()
    }

    /// Returns the index of the segment that contains `offset`, or 0 if it precedes all segments.
    pub(crate) fn segment_index(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1)
    }

    /// Returns the indexed position at or before the recovery point, whose segment must have been verified.
    pub(crate) fn recovery_point_position(&self) -> Result<LogPosition> {
        let segment = self.segment_index(self.recovery_point);
        let byte = self.segments[segment].reader().approximate_position(self.recovery_point)?;
        Ok(LogPosition { segment, byte })
    }

    /// Returns the offset from which the batches of the segment at `index` must be applied to the producer state. That
    /// is its base offset, unless a later snapshot can be trusted.
    pub(crate) fn first_offset_to_apply(&mut self, dir: &PartitionDir, index: usize) -> Result<Offset> {
        let reader = self.segments[index].reader();
        let base = reader.base_offset();
        let snapshot = self.snapshots.read_newest(dir, self.recovery_point)?.map_or(base, |(offset, _)| offset);
        if snapshot <= base || self.replay_from.is_some() || self.epochs.entries().is_empty() {
            return Ok(base);
        }
        // A torn entry of the transaction index can look like an earlier abort, so no entry proves that it was synced.
        let may_have_aborts = self.txn_checksums.needs_rebuild(reader)? || !reader.txn_index()?.is_empty();
        Ok(if may_have_aborts { base } else { snapshot })
    }

    /// Resets the producer state to `offset`. Later snapshots may describe records that were lost or corrupt.
    pub(crate) fn rewind_producers(&mut self, dir: &PartitionDir, offset: Offset) -> Result<()> {
        self.snapshots.remove_above(dir, offset)?;
        self.rebuild_producers(dir, offset)
    }

    /// Returns the base offset of the batch at `position`.
    fn offset_at(&self, position: LogPosition) -> Result<Offset> {
        let Some(segment) = self.segments.get(position.segment) else { return Ok(self.end) };
        if position.byte > 0
            && let Some(header) = segment.reader().header_at(position.byte)?
        {
            return Ok(header.base_offset());
        }
        Ok(segment.base_offset())
    }

    /// Discards the active segment's batches from `start` onwards after an unclean shutdown. This is a deliberate bug,
    /// used only by the `REUSED_OFFSET` mutant to check that the tests detect it.
    pub(crate) fn discard_verified(&mut self, start: LogPosition) -> Result<()> {
        if !self.report.clean_shutdown && start.segment + 1 == self.segments.len() {
            self.end = self.offset_at(start)?;
            self.segments[start.segment].truncate_bytes(start.byte)?;
        }
        Ok(())
    }

    /// Verifies one segment. The producer state must already cover its batches below `apply_from`.
    pub(crate) fn verify_segment(
        &mut self,
        dir: &PartitionDir,
        index: usize,
        apply_from: Offset,
    ) -> Result<SegmentRecovery> {
        let is_last = index + 1 == self.segments.len();
        let next_base_offset = self.segments.get(index + 1).map(Segment::base_offset);
        let mode = if is_last { RecoveryMode::Active } else { RecoveryMode::Sealed };
        let ExpectedLog { synced_end, holes_possible_from, has_had_gaps, .. } = self.expected;
        let options = RecoveryOptions {
            mode,
            holes_possible_from,
            synced_offset: if is_last && synced_end > self.log_start { synced_end } else { Offset::ZERO },
            // A batch's checksum does not cover its base offset, so a corrupt base offset in the last batch looks like
            // an offset gap. To detect that, accept gaps in the active segment only if the log has had a gap before.
            contiguous: self.contiguous || (is_last && !has_had_gaps),
            next_base_offset,
        };
        let mut replayer = BatchReplayer {
            apply_from,
            epochs: &mut self.epochs,
            rebuild_epochs: self.rebuild_epochs,
            producers: &mut self.producers,
            flags: &mut self.flags,
            now: self.now,
        };
        let Some(segment) = self.segments.get_mut(index) else { return Ok(SegmentRecovery::default()) };
        let base = segment.base_offset();
        let scan = segment.recover(&options, &mut replayer)?;
        self.end = scan.next_offset.unwrap_or(base);
        let mut lacked_epochs = false;
        if !self.rebuild_epochs && has_epoch_mismatch(&scan) {
            lacked_epochs = add_missing_epochs(dir, &self.segments, &mut self.epochs)?;
        }
        if lacked_epochs || self.end < apply_from {
            // The scan has skipped valid batches, or the snapshot describes batches that the segment has lost.
            self.rewind_producers(dir, base)?;
            return self.verify_segment(dir, index, base);
        }
        self.report.segments_verified += 1;
        self.report.bytes_verified += scan.valid_bytes;
        report_corruption(dir, self.segments[index].reader(), &scan.corrupt_ranges, self.log_start);
        Ok(scan)
    }

    /// Compares the leader epochs with the last batch of the log, unless its segment is going to be verified.
    pub(crate) fn check_last_epoch(&mut self, dir: &PartitionDir) -> Result<()> {
        let Some(index) = self.segments.iter().rposition(|segment| segment.size() > 0) else { return Ok(()) };
        let is_trusted = self.report.clean_shutdown || index < self.segment_index(self.recovery_point);
        if is_trusted && !self.rebuild_epochs && self.segments[index].reader().last_epoch()? > self.epochs.latest() {
            add_missing_epochs(dir, &self.segments, &mut self.epochs)?;
        }
        Ok(())
    }
}

fn has_epoch_mismatch(scan: &SegmentRecovery) -> bool {
    let skipped = scan.corrupt_ranges.iter().map(|range| &range.reason);
    let tail = scan.invalid_tail.iter().map(|tail| &tail.reason);
    skipped.chain(tail).any(|reason| matches!(reason, Corruption::Epoch { .. }))
}

/// Checks the leader epoch of each well-formed batch and applies the batch to the producer state.
struct BatchReplayer<'a> {
    apply_from: Offset,
    epochs: &'a mut LeaderEpochCache,
    rebuild_epochs: bool,
    producers: &'a mut ProducerState,
    flags: &'a mut PartitionFlags,
    now: Timestamp,
}

impl RecoveryChecks for BatchReplayer<'_> {
    fn check_batch(
        &mut self,
        _position: u64,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> std::result::Result<Option<AbortedTransaction>, Corruption> {
        self.check_epoch(header)?;
        if header.producer_id().is_none() || header.last_offset() < self.apply_from {
            return Ok(None);
        }
        self.flags.has_producers = true;
        self.flags.has_transactions |= header.is_transactional();
        Ok(self.producers.apply(header, parse_control_record(header, bytes), self.now))
    }
}

impl BatchReplayer<'_> {
    /// Checks a batch's leader epoch. Epochs are checkpointed before their batches are written, so a mismatch is
    /// corruption.
    fn check_epoch(&mut self, header: &BatchHeader) -> std::result::Result<(), Corruption> {
        let Some(found) = header.leader_epoch() else { return Ok(()) };
        let base = header.base_offset();
        if self.rebuild_epochs && Some(found) > self.epochs.latest() {
            self.epochs.assign(found, base);
        }
        match self.epochs.epoch_for_offset(base).or_else(|| self.epochs.epoch_for_offset(header.last_offset())) {
            Some(expected) if expected != found => Err(Corruption::Epoch { found: found.0, expected: Some(expected) }),
            // A missing entry is accepted, because epochs below the log start offset are not retained.
            _ => Ok(()),
        }
    }
}

impl RecoveryState {
    /// Rebuilds the producer state up to `end` from the newest snapshot. If a transaction index is invalid, first
    /// rebuilds that index by replaying the log from its segment onwards.
    pub(crate) fn rebuild_producers(&mut self, dir: &PartitionDir, end: Offset) -> Result<()> {
        if !self.flags.has_producers {
            return Ok(());
        }
        let readers = SegmentList::from(readers_of(&self.segments));
        if let Some(first_invalid) = self.first_invalid_txn_index(&readers)? {
            self.replay_producers(dir, &readers, first_invalid, end)?;
            self.txn_checksums.record_rebuilt(dir, &readers.to_vec());
        }
        self.replay_producers(dir, &readers, end, end)
    }

    /// Calls [`ProducerReplay::forget_deleted_transactions`] for the verified log.
    pub(crate) fn forget_deleted_transactions(&mut self, dir: &PartitionDir) -> Result<()> {
        if self.producers.open_transactions().is_empty() {
            return Ok(());
        }
        let readers = SegmentList::from(readers_of(&self.segments));
        let markers = self.replay(dir, &readers).forget_deleted_transactions(&mut self.producers, self.end)?;
        self.snapshots.close_transactions(dir, &markers)
    }

    const fn replay<'a>(&self, dir: &'a PartitionDir, segments: &'a SegmentList) -> ProducerReplay<'a> {
        ProducerReplay { dir, segments, log_start: self.log_start, contiguous: self.contiguous, now: self.now }
    }

    /// Loads the newest snapshot at or below `max_snapshot_offset` and replays the log up to `end`. Rebuilds any
    /// transaction index that lacks an abort, since such an index would expose aborted records.
    fn replay_producers(
        &mut self,
        dir: &PartitionDir,
        readers: &SegmentList,
        max_snapshot_offset: Offset,
        end: Offset,
    ) -> Result<()> {
        let replay = self.replay(dir, readers);
        let (snapshot_offset, mut producers) =
            replay.load_snapshot(&mut self.snapshots, max_snapshot_offset, self.high_watermark)?;
        for index in self.segment_index(snapshot_offset)..readers.len() {
            let Some(segment) = self.segments.get_mut(index) else { break };
            let Some(reader) = readers.get(index) else { break };
            let is_active = index + 1 == readers.len();
            if is_active && snapshot_offset < reader.base_offset() && reader.base_offset() <= end {
                // With this snapshot, the next recovery need not replay the sealed segments.
                self.snapshots.write(dir, reader.base_offset(), &producers);
            }
            let aborted = replay.apply_segment(&mut producers, index, snapshot_offset..end)?;
            if self.flags.has_transactions && !is_indexed(reader, &aborted)? {
                trace::warn!(dir, path = &reader.path(), "rebuilding transaction index from the log");
                // The replay has not seen the aborts before the snapshot, so keep their entries.
                let mut entries = indexed_aborts_below(reader, snapshot_offset)?;
                entries.extend(aborted);
                segment.rebuild_txn_index(&entries)?;
            }
        }
        self.flags.has_transactions |= !producers.open_transactions().is_empty();
        self.producers = producers;
        Ok(())
    }

    /// Returns the base offset of the first segment whose transaction index needs rebuilding.
    fn first_invalid_txn_index(&self, readers: &SegmentList) -> Result<Option<Offset>> {
        if !self.flags.has_transactions {
            return Ok(None);
        }
        for reader in readers.iter() {
            if self.txn_checksums.needs_rebuild(reader)? {
                return Ok(Some(reader.base_offset()));
            }
        }
        Ok(None)
    }

    /// Writes a producer snapshot at the base offset of segment `index`, to shorten the next recovery.
    pub(crate) fn write_snapshot(&mut self, dir: &PartitionDir, index: usize) {
        if !self.flags.has_producers {
            return;
        }
        let Some(segment) = self.segments.get(index) else { return };
        self.snapshots.write(dir, segment.base_offset(), &self.producers);
    }
}

/// Returns the entries of the segment's transaction index whose abort marker is below `end`.
fn indexed_aborts_below(reader: &SegmentReader, end: Offset) -> Result<Vec<AbortedTransaction>> {
    if end <= reader.base_offset() {
        return Ok(Vec::new());
    }
    Ok(reader.aborted_transactions()?.iter().copied().filter(|entry| entry.last_offset < end).collect())
}

/// Returns whether the segment's transaction index contains every entry in `aborted`.
fn is_indexed(reader: &SegmentReader, aborted: &[AbortedTransaction]) -> Result<bool> {
    let indexed = match reader.aborted_transactions() {
        Ok(indexed) => indexed,
        Err(Error::CorruptFile { .. }) => return Ok(false),
        Err(error) => return Err(error),
    };
    Ok(aborted.iter().all(|entry| {
        let found = indexed.binary_search_by_key(&entry.last_offset, |other| other.last_offset);
        found.is_ok_and(|index| indexed[index] == *entry)
    }))
}

pub(crate) fn readers_of(segments: &[Segment]) -> Vec<Arc<SegmentReader>> {
    segments.iter().map(|segment| Arc::clone(segment.reader())).collect()
}
