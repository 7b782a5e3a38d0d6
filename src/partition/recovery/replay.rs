//! Scans batches during recovery to verify them and to rebuild leader epochs, producer state and transaction indexes.
//!
//! The loader keeps its progress in a [`RecoveryState`], and uses two kinds of scan:
//!
//! - *Verifying* a segment checks every batch, and applies it to the producer state. This covers the data that may be
//!   unsynced.
//! - *Replaying* only applies batches to the producer state. This covers the data between the newest producer snapshot
//!   and the point where verification starts. Truncation and retention use it too, through [`rebuild_producers`].

use std::ops::Range;
use std::sync::Arc;

use super::expected_log::ExpectedLog;
use super::report::{CorruptRange, RecoveryReport};
use super::saved_tails::SavedTails;
use crate::error::{Corruption, Error, Result};
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::partition_dir::{PartitionDir, PartitionFlags};
use crate::partition::producers::snapshot_files::{RemovedMarker, SnapshotFiles};
use crate::partition::producers::state::{ProducerState, parse_control_record};
use crate::partition::producers::txn_index_checksums::TxnIndexChecksums;
use crate::partition::segment_list::SegmentList;
use crate::record::header::{BatchHeader, verify_checksum};
use crate::segment::{
    AbortedTransaction, RecoveryChecks, RecoveryMode, RecoveryOptions, Segment, SegmentCorruption, SegmentReader,
    SegmentRecovery,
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

    /// Returns the indexed position at or before the recovery point. Falls back to the start of the segment if there is
    /// no valid header at that position.
    pub(crate) fn verification_start(&self) -> Result<LogPosition> {
        let index = self.segment_index(self.recovery_point);
        let Some(segment) = self.segments.get(index) else { return Ok(LogPosition::start_of_segment(index)) };
        let byte = segment.reader().indexed_position(self.recovery_point)?;
        if byte > 0 && segment.reader().header_at(byte)?.is_some() {
            return Ok(LogPosition { segment: index, byte });
        }
        Ok(LogPosition::start_of_segment(index))
    }

    /// Returns the base offset of the batch at `position`.
    pub(crate) fn offset_at(&self, position: LogPosition) -> Result<Offset> {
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

    /// Verifies and replays one segment, starting at `start_position`.
    pub(crate) fn verify_segment(
        &mut self,
        dir: &PartitionDir,
        index: usize,
        start_position: u64,
    ) -> Result<SegmentRecovery> {
        let is_last = index + 1 == self.segments.len();
        let next_base_offset = self.segments.get(index + 1).map(Segment::base_offset);
        let mode = if is_last { RecoveryMode::Active } else { RecoveryMode::Sealed };
        let ExpectedLog { synced_end, holes_possible_from, has_had_gaps, .. } = self.expected;
        let options = RecoveryOptions {
            mode,
            start_position,
            holes_possible_from,
            synced_offset: if is_last && synced_end > self.log_start { synced_end } else { Offset::ZERO },
            // A batch's checksum does not cover its base offset, so a corrupt base offset in the last batch looks like
            // an offset gap. To detect that, accept gaps in the active segment only if the log has had a gap before.
            contiguous: self.contiguous || (is_last && !has_had_gaps),
            next_base_offset,
        };
        let mut replayer = BatchReplayer {
            epochs: &mut self.epochs,
            rebuild_epochs: self.rebuild_epochs,
            producers: &mut self.producers,
            flags: &mut self.flags,
            now: self.now,
        };
        let Some(segment) = self.segments.get_mut(index) else { return Ok(SegmentRecovery::default()) };
        let base = segment.base_offset();
        let scan = segment.recover(&options, &mut replayer)?;
        if scan.next_offset.is_none() && start_position > 0 {
            // The batch at `start_position` was invalid, so scan the whole segment to find where the log ends.
            self.rebuild_producers(dir, base)?;
            return self.verify_segment(dir, index, 0);
        }
        self.end = scan.next_offset.unwrap_or(base);
        self.report.segments_verified += 1;
        self.report.bytes_verified += scan.valid_bytes.saturating_sub(start_position);
        let path = segment.reader().path();
        for corruption in &scan.corrupt_ranges {
            let offsets = corruption.offsets.clone();
            let was_durable = offsets.start.max(self.log_start) < offsets.end;
            dir.corruption.add(&CorruptRange {
                path: path.clone(),
                position: corruption.position,
                offsets,
                reason: corruption.reason.clone(),
                was_durable,
            });
        }
        Ok(scan)
    }
}

/// Checks the leader epoch of each well-formed batch and applies the batch to the producer state.
struct BatchReplayer<'a> {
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
        if header.producer_id().is_none() {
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

    /// Forgets the open transactions whose records are all deleted. If corrupt data is deleted before its repair, their
    /// markers may be gone with it, and nothing else would end them. One that is still open has no records to hide.
    pub(crate) fn forget_deleted_transactions(&mut self, dir: &PartitionDir) -> Result<()> {
        let mut markers = Vec::new();
        for (producer, entry) in self.producers.iter() {
            let is_deleted = entry.recent_batches.last().is_some_and(|batch| batch.last_offset < self.log_start);
            if is_deleted && entry.txn_first_offset.is_some() {
                markers.push(RemovedMarker { producer, previous_marker: None, offset: self.end });
            }
        }
        if markers.is_empty() {
            return Ok(());
        }
        self.snapshots.close_transactions(dir, &markers)?;
        self.rebuild_producers(dir, self.end)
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
        let snapshot = self.snapshots.read_newest(dir, max_snapshot_offset)?;
        let (snapshot_offset, mut producers) = snapshot.unwrap_or_default();
        producers.reset_last_seen(self.now);
        let uncommitted = self.high_watermark..snapshot_offset;
        restore_uncommitted(&mut producers, dir, &mut self.snapshots, readers, uncommitted, self.now)?;
        for index in segment_index(readers, snapshot_offset)..readers.len() {
            let Some(segment) = self.segments.get_mut(index) else { break };
            let Some(reader) = readers.get(index) else { break };
            let is_active = index + 1 == readers.len();
            if is_active && (snapshot_offset..end).contains(&reader.base_offset()) {
                // With this snapshot, the next recovery need not replay the sealed segments.
                self.snapshots.write(dir, reader.base_offset(), &producers);
            }
            let offsets = snapshot_offset..end_within(readers, index, end);
            let aborted = replay_segment(dir, &mut producers, reader, offsets, self.now)?;
            if self.flags.has_transactions && !is_indexed(reader, &aborted)? {
                trace::warn(&reader.path(), || "rebuilding transaction index from the log");
                // The replay has not seen the aborts before the snapshot, so keep their entries.
                let mut entries = indexed_aborts_below(reader, snapshot_offset)?;
                entries.extend(aborted);
                segment.rebuild_txn_index(0, &entries)?;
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

/// Returns the index of the segment that contains `offset`, or 0 if it precedes all segments.
fn segment_index(readers: &SegmentList, offset: Offset) -> usize {
    readers.count_starting_up_to(offset).saturating_sub(1)
}

/// Limits `end` to the end of the segment at `index`.
fn end_within(readers: &SegmentList, index: usize, end: Offset) -> Offset {
    readers.get(index + 1).map_or(end, |next| end.min(next.base_offset()))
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

/// Applies a segment's batches in `range` to `producers`, and returns the transactions they abort.
fn replay_segment(
    dir: &PartitionDir,
    producers: &mut ProducerState,
    reader: &SegmentReader,
    range: Range<Offset>,
    now: Timestamp,
) -> Result<Vec<AbortedTransaction>> {
    let mut aborted = Vec::new();
    let is_replica = dir.is_replica();
    let mut has_bad_checksum = false;
    let skipped = reader.for_each_batch(range.start, range.end, &mut |header, bytes| {
        if is_replica && verify_checksum(bytes, header).is_err() {
            has_bad_checksum = true;
        }
        if let Some(transaction) = producers.apply(header, parse_control_record(header, bytes), now) {
            aborted.push(transaction);
        }
    })?;
    if is_replica && (!skipped.is_empty() || has_bad_checksum) {
        report_invalid_segment(dir, reader);
        dir.corruption.require_replay_after_repair();
        return Ok(aborted);
    }
    // The state lacks these batches. The finding makes recovery replay them if they become readable again.
    for SegmentCorruption { position, offsets, reason } in skipped {
        if reason == Corruption::Unreadable {
            dir.corruption.add(&CorruptRange { path: reader.path(), position, offsets, reason, was_durable: true });
        }
    }
    Ok(aborted)
}

/// Records that a segment is corrupt, unless that is already known. The recorded offset range is empty, because the
/// unreadable offsets are not known yet. The repair from other replicas scans the segment to find them.
fn report_invalid_segment(dir: &PartitionDir, reader: &SegmentReader) {
    let base = reader.base_offset();
    let is_reported = dir.corruption.findings().ranges.iter().any(|range| range.segment() == Some(base));
    if !is_reported {
        dir.corruption.add(&CorruptRange {
            path: reader.path(),
            position: 0,
            offsets: base..base,
            reason: Corruption::Malformed { reason: "the segment has an invalid batch".to_owned() },
            was_durable: true,
        });
    }
}

/// Returns the producer state as of `end`, by replaying the log from the newest valid snapshot at or below it.
pub(crate) fn rebuild_producers(
    dir: &PartitionDir,
    snapshots: &mut SnapshotFiles,
    readers: &SegmentList,
    end: Offset,
    high_watermark: Offset,
    now: Timestamp,
) -> Result<ProducerState> {
    let (snapshot_offset, mut producers) = snapshots.read_newest(dir, end)?.unwrap_or_default();
    producers.reset_last_seen(now);
    restore_uncommitted(&mut producers, dir, snapshots, readers, high_watermark..snapshot_offset, now)?;
    let first = segment_index(readers, snapshot_offset);
    for (index, reader) in (first..).zip(readers.range(first..readers.len())) {
        replay_segment(dir, &mut producers, reader, snapshot_offset..end_within(readers, index, end), now)?;
    }
    Ok(producers)
}

/// Restores the state that a snapshot omits for the batches in `range`, which runs from the high watermark to the
/// snapshot's offset. That state consists of the completed transactions that still hold back the last stable offset,
/// and the batches that producers may retry.
fn restore_uncommitted(
    producers: &mut ProducerState,
    dir: &PartitionDir,
    snapshots: &mut SnapshotFiles,
    readers: &SegmentList,
    range: Range<Offset>,
    now: Timestamp,
) -> Result<()> {
    if range.is_empty() {
        return Ok(());
    }
    let mut replayed = ProducerState::default();
    let may_have_marker = replay_range(&mut replayed, readers, range.clone(), now)?;
    if may_have_marker {
        // A marker's transaction may have started below the high watermark, so replay again from an earlier snapshot.
        let (snapshot_offset, snapshot) = snapshots.read_newest(dir, range.start)?.unwrap_or_default();
        replayed = snapshot;
        replay_range(&mut replayed, readers, snapshot_offset..range.end, now)?;
    }
    producers.restore_from_replay(replayed, range.end);
    Ok(())
}

/// Applies the batches in `range` to `producers`, except one that extends beyond its end. The range has been deleted, so
/// corrupt batches cannot be repaired, and are left out.
pub(crate) fn replay_batches_below(
    producers: &mut ProducerState,
    readers: &SegmentList,
    range: Range<Offset>,
) -> Result<()> {
    for reader in readers.range(segment_index(readers, range.start)..readers.len()) {
        reader.for_each_batch(range.start, range.end, &mut |header, bytes| {
            if header.next_offset() <= range.end && verify_checksum(bytes, header).is_ok() {
                producers.apply(header, parse_control_record(header, bytes), Timestamp::default());
            }
        })?;
    }
    Ok(())
}

/// Applies the batches in `range` to `producers`. Returns whether the range has a transaction marker, or offsets that
/// could not be read.
pub(crate) fn replay_range(
    producers: &mut ProducerState,
    readers: &SegmentList,
    range: Range<Offset>,
    now: Timestamp,
) -> Result<bool> {
    let mut may_have_marker = false;
    for reader in readers.range(segment_index(readers, range.start)..readers.len()) {
        let skipped = reader.for_each_batch(range.start, range.end, &mut |header, bytes| {
            may_have_marker |= header.is_control();
            producers.apply(header, parse_control_record(header, bytes), now);
        })?;
        may_have_marker |= !skipped.is_empty();
    }
    Ok(may_have_marker)
}

pub(crate) fn readers_of(segments: &[Segment]) -> Vec<Arc<SegmentReader>> {
    segments.iter().map(|segment| Arc::clone(segment.reader())).collect()
}
