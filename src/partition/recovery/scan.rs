//! Scans batches during recovery to verify them and to rebuild the state that is derived from them.
//!
//! There are two kinds of scan:
//!
//! - *Verifying* a segment also rebuilds its indexes, and finds where the log ends. This covers the segments that may
//!   have unsynced data, except for the *prefix* of the first one: the leading batches that an *index checkpoint*
//!   covers. Such a checkpoint records that the segment's indexes are valid up to an offset.
//! - *Replaying* only applies batches to the producer state. This covers the data between the newest producer snapshot
//!   and the first of those segments. See [`ProducerReplay`].
//!
//! Both apply only valid batches, and add the others to the findings. A scan stores indexes, snapshots and leader
//! epochs as it goes, because deferring them would need either a second read of the log or unbounded memory. They can
//! all be derived again. A scan never removes a record: it describes the end of the log, and the planner judges it.

use std::mem;
use std::sync::Arc;

use super::expected_log::ExpectedLog;
use super::leftover_files::DirectoryContents;
use super::missing_epochs::{complete_epochs, store_completed_epochs};
use super::producer_replay::{ProducerReplay, report_corruption};
use super::report::CorruptRange;
use super::saved_tails::SavedTails;
use super::segment_opener::SegmentOpener;
use super::survey::Survey;
use crate::config::{BucketAccess, PartitionConfig};
use crate::error::{Corruption, Error, Result};
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_files::SnapshotFiles;
use crate::partition::producers::state::{ProducerState, parse_control_record};
use crate::partition::producers::txn_index_checksums::TxnIndexChecksums;
use crate::partition::segment_list::SegmentList;
use crate::partition::tier::recovery::tier_progress;
use crate::record::header::BatchHeader;
use crate::segment::{
    AbortedTransaction, IndexedPrefix, InvalidTail, RecoveryChecks, RecoveryMode, RecoveryOptions, Segment,
    SegmentReader, SegmentRecovery,
};
use crate::types::{Offset, Timestamp};
use crate::util::invariant::debug_invariant;
use crate::util::trace;

/// The log while recovery is in progress. It has at least one segment once the first round is complete.
pub(super) struct RecoveringLog<'a> {
    pub(super) dir: &'a PartitionDir,
    pub(super) segments: Vec<Segment>,
    pub(super) log_start: Offset,
    /// The offset after the last batch seen so far.
    pub(super) end: Offset,
    pub(super) recovery_point: Offset,
    /// The position from which the log may be unsynced.
    pub(super) unsynced_from: LogPosition,
    /// Records below this offset are committed. It can be beyond the end of the log.
    pub(super) high_watermark: Offset,
    pub(super) cleaned_offset: Option<Offset>,
    /// What the metadata files say that the log must contain. The planner may raise the end in its own copy.
    pub(super) expected: ExpectedLog,
    /// If set, the producer state and the transaction indexes from this offset on may have been derived from corrupt
    /// data.
    pub(super) replay_from: Option<Offset>,
    /// Whether the log is expected to have no offset gaps between batches. `false` if compaction is merely enabled.
    pub(super) contiguous: bool,
    pub(super) epochs: LeaderEpochCache,
    /// See [`ScanSettings::rebuilds_epochs`].
    pub(super) rebuilds_epochs: bool,
    pub(super) flags: PartitionFlags,
    /// The flags as they were before any batch was scanned.
    initial_flags: PartitionFlags,
    pub(super) producers: ProducerState,
    pub(super) snapshots: SnapshotFiles,
    pub(super) txn_checksums: TxnIndexChecksums,
    pub(super) saved_tails: SavedTails,
    /// Wall-clock time used as `last_seen` for all loaded producers.
    now: Timestamp,
    pub(super) segments_verified: usize,
    pub(super) bytes_verified: u64,
}

/// What a scan may assume about the batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ScanSettings {
    pub(super) flags: PartitionFlags,
    pub(super) has_had_gaps: bool,
    /// Whether epochs missing from the checkpoint are taken from the batches rather than treated as corruption.
    pub(super) rebuilds_epochs: bool,
}

/// The batches that recovery verifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verification<'a> {
    /// The log is unchanged since its clean shutdown, and ends at `end`.
    None {
        end: Offset,
    },
    /// The segment that contains this offset, and all later ones.
    From(Offset),
    /// The batches from the last index entry of this prefix onwards.
    After(&'a IndexedPrefix),
    WholeLog,
}

/// The last segment after a clean shutdown, according to its indexes and the headers of its last batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClosedSegment {
    pub(super) size: u64,
    /// The end offset, or `None` if the headers do not lead exactly to the end of the file.
    pub(super) end: Option<Offset>,
    /// The offset of the last abort marker that the transaction index lists.
    pub(super) last_indexed_abort: Option<Offset>,
}

/// The last segment after it has been verified.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastSegment {
    pub(super) base: Offset,
    /// The size in bytes, including an invalid tail.
    pub(super) size: u64,
    /// The offset after the last valid batch.
    pub(super) end: Offset,
}

/// The log after all scans.
#[derive(Debug)]
pub(super) struct ScannedLog {
    pub(super) last: LastSegment,
    /// The first corrupt range with records that the log must have.
    pub(super) first_corrupt_range: Option<CorruptRange>,
    pub(super) epochs: LeaderEpochCache,
    pub(super) flags: PartitionFlags,
    /// If the partition is tiered, the offset up to which it is uploaded, and its access to the bucket.
    pub(super) tier: Option<(Offset, BucketAccess)>,
}

/// A byte position in one of the segments. Positions are ordered as in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogPosition {
    /// An index into [`RecoveringLog::segments`].
    pub(super) segment: usize,
    pub(super) byte: u64,
}

impl LogPosition {
    /// Returns the byte at which a scan from this position starts in `segment`, which is this segment or a later one.
    pub(super) const fn first_byte_in(self, segment: usize) -> u64 {
        if segment == self.segment { self.byte } else { 0 }
    }
}

impl<'a> RecoveringLog<'a> {
    /// Takes over the `segments` that the survey has opened, and the snapshots and saved tails in `contents`. All
    /// records count as committed, and none as synced.
    pub(super) fn new(
        opener: &SegmentOpener<'a>,
        config: &PartitionConfig,
        survey: &Survey,
        settings: ScanSettings,
        segments: Vec<Segment>,
        contents: &mut DirectoryContents,
    ) -> Result<Self> {
        let dir = opener.dir;
        let ScanSettings { flags, has_had_gaps, rebuilds_epochs } = settings;
        let log_start = survey.expected.log_start;
        let txn_checksums =
            if flags.has_transactions { TxnIndexChecksums::read(dir)? } else { TxnIndexChecksums::default() };
        Ok(Self {
            dir,
            segments,
            log_start,
            end: log_start,
            recovery_point: survey.recovery_point(),
            unsynced_from: LogPosition { segment: 0, byte: 0 },
            high_watermark: Offset::MAX,
            cleaned_offset: survey.checkpoints.cleaned_offset,
            expected: ExpectedLog { has_had_gaps, ..survey.expected.clone() },
            replay_from: None,
            contiguous: !has_had_gaps && !config.cleanup_policy.compacts(),
            epochs: survey.current_epochs().clone(),
            rebuilds_epochs,
            flags,
            initial_flags: flags,
            producers: ProducerState::default(),
            snapshots: mem::take(&mut contents.snapshots),
            txn_checksums,
            saved_tails: mem::take(&mut contents.saved_tails),
            now: opener.clock.wall(),
            segments_verified: 0,
            bytes_verified: 0,
        })
    }

    /// Checks what holds once recovery is complete, whatever the directory contained. The writer checks the order of
    /// the segments and the epochs.
    pub(super) fn check_invariants(&self) {
        debug_invariant!(self.segments[0].base_offset() <= self.log_start, "a segment contains the log start offset");
        debug_invariant!(self.log_start <= self.end, "the log reaches its start offset");
        debug_invariant!(self.active().base_offset() <= self.end, "the log ends in the active segment");
        debug_invariant!(self.log_start <= self.high_watermark, "deleted records are committed");
        debug_invariant!(self.cleaned_offset <= Some(self.end), "only existing records count as compacted");
        debug_invariant!(self.snapshots.newest() <= Some(self.end), "no snapshot is beyond the log end");
        debug_invariant!(
            self.epochs.entries().iter().all(|(_, start)| *start <= self.end),
            "no leader epoch starts beyond the log end"
        );
    }

    pub(super) fn active(&self) -> &Segment {
        &self.segments[self.segments.len() - 1]
    }

    pub(super) fn active_mut(&mut self) -> &mut Segment {
        let index = self.segments.len() - 1;
        &mut self.segments[index]
    }

    pub(super) fn readers(&self) -> SegmentList {
        SegmentList::from(readers_of(&self.segments))
    }

    /// Returns the base offset and size of each segment.
    pub(super) fn segment_sizes(&self) -> Vec<(Offset, u64)> {
        self.segments.iter().map(|segment| (segment.base_offset(), segment.size())).collect()
    }

    /// Returns the index of the segment that contains `offset`, or 0 if it precedes all segments.
    pub(super) fn segment_index(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1)
    }

    pub(super) fn describe_closed_segment(&self, has_txn_index: bool) -> Result<ClosedSegment> {
        let active = self.active();
        let end = active.reader().clean_end_offset()?;
        let last_indexed_abort = if has_txn_index && end.is_some() { last_indexed_abort(active)? } else { None };
        Ok(ClosedSegment { size: active.size(), end, last_indexed_abort })
    }

    pub(super) fn last_segment(&self) -> LastSegment {
        LastSegment { base: self.active().base_offset(), size: self.active().size(), end: self.end }
    }

    pub(super) fn describe(&self) -> ScannedLog {
        let ranges = self.dir.corruption.findings().ranges;
        ScannedLog {
            last: self.last_segment(),
            first_corrupt_range: ranges.into_iter().find(CorruptRange::is_needed),
            epochs: self.epochs.clone(),
            flags: self.flags,
            tier: tier_progress(self.dir),
        }
    }

    /// Takes the log to be synced and to end at `end`, without verifying it.
    pub(super) fn accept_clean_end(&mut self, end: Offset) -> Result<()> {
        self.end = end;
        self.unsynced_from = LogPosition { segment: self.segments.len() - 1, byte: self.active().size() };
        self.rebuild_producers(end)
    }

    /// Takes the log to be synced up to the indexed position at or before the recovery point. That segment must have
    /// been verified, and its tail must have been cut.
    pub(super) fn trust_up_to_recovery_point(&mut self) -> Result<()> {
        let segment = self.segment_index(self.recovery_point);
        let byte = self.segments[segment].reader().approximate_position(self.recovery_point)?;
        self.unsynced_from = LogPosition { segment, byte };
        Ok(())
    }

    /// Verifies the segment that contains `offset`, and all later ones. Returns the invalid tail of the last segment.
    pub(super) fn scan_from(&mut self, offset: Offset) -> Result<Option<InvalidTail>> {
        let first = self.segment_index(offset);
        // An index checkpoint in these segments describes the indexes that are about to be replaced.
        self.snapshots.remove_checkpoints_above(self.dir, self.segments[first].base_offset())?;
        let apply_from = self.first_offset_to_apply(first)?;
        self.scan_segments(first, apply_from, None)
    }

    /// Like [`Self::scan_from`], but keeps the index entries of `prefix`, and verifies only its last batches.
    pub(super) fn scan_after(&mut self, prefix: &IndexedPrefix) -> Result<Option<InvalidTail>> {
        let first = self.segment_index(prefix.base_offset);
        let segment = &self.segments[first];
        segment.use_indexes_of(prefix);
        // The stored checksum can cover later entries too, and the confirmed ones would then seem to be incomplete.
        self.txn_checksums.record(self.dir, [segment.reader()]);
        self.scan_segments(first, prefix.end, Some(prefix))
    }

    /// Verifies the segment at index `first`, which starts with `prefix`, and all later ones.
    fn scan_segments(
        &mut self,
        first: usize,
        apply_from: Offset,
        mut prefix: Option<&IndexedPrefix>,
    ) -> Result<Option<InvalidTail>> {
        let last = self.segments.len() - 1;
        self.rewind_producers(apply_from)?;
        for index in first..last {
            let scan = self.verify_segment(index, apply_from, prefix)?;
            prefix = None;
            // A sealed segment has a tail only if a power loss has undone the removal of its preallocated zeros.
            if let Some(zeros) = scan.invalid_tail {
                self.segments[index].truncate_zeros(zeros.position)?;
            }
            self.write_snapshot(index + 1);
        }
        Ok(self.verify_segment(last, apply_from, prefix)?.invalid_tail)
    }

    /// Verifies the last segment, which was added after the others had been verified. Returns its invalid tail.
    pub(super) fn scan_added_segment(&mut self) -> Result<Option<InvalidTail>> {
        let index = self.segments.len() - 1;
        self.write_snapshot(index);
        Ok(self.verify_segment(index, self.active().base_offset(), None)?.invalid_tail)
    }

    /// Stores the checksums of the transaction indexes that a scan has rebuilt. In a compacted log, their entries can
    /// differ from the old ones.
    pub(super) fn store_txn_checksums(&mut self) -> Result<()> {
        self.txn_checksums.record_rebuilt(self.dir, &readers_of(&self.segments));
        if self.replay_from.is_some() {
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Stores what the scans have learned about the producers.
    pub(super) fn store_producer_state(&mut self) -> Result<()> {
        self.forget_deleted_transactions()?;
        if self.flags != self.initial_flags {
            self.dir.flags().write(self.flags)?;
        }
        Ok(())
    }

    /// Returns the offset from which the batches of the segment at `index` must be applied to the producer state. That
    /// is its base offset, unless a later snapshot can be trusted.
    fn first_offset_to_apply(&mut self, index: usize) -> Result<Offset> {
        let reader = self.segments[index].reader();
        let base = reader.base_offset();
        let snapshot = self.snapshots.read_newest(self.dir, self.recovery_point)?.map_or(base, |(offset, _)| offset);
        if snapshot <= base || self.replay_from.is_some() || self.epochs.entries().is_empty() {
            return Ok(base);
        }
        // If the segment may have aborts, apply all its batches, which rebuilds its transaction index. The entries
        // below the snapshot cannot be kept, because a later entry that a crash has torn can look like one of them.
        let may_have_aborts = self.txn_checksums.needs_rebuild(reader)? || !reader.txn_index()?.is_empty();
        Ok(if may_have_aborts { base } else { snapshot })
    }

    /// Resets the producer state to `offset`. Later snapshots may describe records that were lost or corrupt.
    fn rewind_producers(&mut self, offset: Offset) -> Result<()> {
        self.snapshots.remove_above(self.dir, offset)?;
        self.rebuild_producers(offset)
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

    /// Discards the batches above the recovery point, if they are all in the active segment of a topic. This is a
    /// deliberate bug, used only by the `REUSED_OFFSET` mutant to check that the tests detect it.
    pub(super) fn discard_verified(&mut self) -> Result<()> {
        let start = self.unsynced_from;
        if start.segment + 1 == self.segments.len() && self.dir.kind != PartitionKind::Metadata {
            self.end = self.offset_at(start)?;
            self.segments[start.segment].truncate_bytes(start.byte)?;
        }
        Ok(())
    }

    /// Verifies one segment, except for its `prefix`. The producer state must already cover the batches below
    /// `apply_from`.
    fn verify_segment(
        &mut self,
        index: usize,
        apply_from: Offset,
        prefix: Option<&IndexedPrefix>,
    ) -> Result<SegmentRecovery> {
        let is_last = index + 1 == self.segments.len();
        let next_base_offset = self.segments.get(index + 1).map(Segment::base_offset);
        let mode = if is_last { RecoveryMode::Active } else { RecoveryMode::Sealed };
        let ExpectedLog { synced_end, holes_possible_from, has_had_gaps, .. } = self.expected;
        // The log once ended at the synced offset, so a batch ends there. The scan uses that to detect a corrupt base
        // offset in the log's last batch. The log start offset is no such evidence, because it can lie inside a batch.
        let former_log_end = (is_last && synced_end > self.log_start).then_some(synced_end);
        let options = RecoveryOptions {
            mode,
            holes_possible_from,
            synced_offset: former_log_end.unwrap_or_default(),
            // A batch's checksum does not cover its base offset, so a corrupt base offset in the last batch looks like
            // an offset gap. To detect that, accept gaps in the active segment only if the log has had a gap before.
            contiguous: self.contiguous || (is_last && !has_had_gaps),
            next_base_offset,
        };
        let mut replayer = BatchReplayer {
            apply_from,
            epochs: &mut self.epochs,
            rebuilds_epochs: self.rebuilds_epochs,
            producers: &mut self.producers,
            flags: &mut self.flags,
            now: self.now,
        };
        let segment = &mut self.segments[index];
        let base = segment.base_offset();
        let scan = segment.recover_after(prefix, &options, &mut replayer)?;
        self.end = scan.next_offset.unwrap_or(base);
        let mut lacked_epochs = false;
        if !self.rebuilds_epochs && has_epoch_mismatch(&scan) {
            lacked_epochs = self.add_missing_epochs()?;
        }
        if lacked_epochs || self.end < apply_from {
            // The scan has skipped valid batches, or the snapshot describes batches that the segment has lost.
            // The retries end: the segment cannot end below `base`, and each missing epoch is added only once.
            self.rewind_producers(base)?;
            return self.verify_segment(index, base, None);
        }
        self.segments_verified += 1;
        self.bytes_verified += scan.valid_bytes - prefix.map_or(0, |prefix| prefix.last_indexed_position);
        report_corruption(self.dir, self.segments[index].reader(), &scan.corrupt_ranges, self.log_start);
        Ok(scan)
    }

    /// Adds the epochs that an outdated checkpoint lacks. Returns whether there were any.
    fn add_missing_epochs(&mut self) -> Result<bool> {
        let Some(epochs) = complete_epochs(self.dir, &self.segments, &self.epochs)? else { return Ok(false) };
        store_completed_epochs(self.dir, &epochs)?;
        self.epochs = epochs;
        Ok(true)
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
    rebuilds_epochs: bool,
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
        if self.rebuilds_epochs && self.epochs.latest().is_none_or(|latest| latest < found) {
            self.epochs.assign(found, base);
        }
        match self.epochs.epoch_for_offset(base).or_else(|| self.epochs.epoch_for_offset(header.last_offset())) {
            Some(expected) if expected != found => Err(Corruption::Epoch { found: found.0, expected: Some(expected) }),
            // A missing entry is accepted, because epochs below the log start offset are not retained.
            _ => Ok(()),
        }
    }
}

impl<'a> RecoveringLog<'a> {
    /// Rebuilds the producer state up to `end` from the newest snapshot. If no checksum confirms a transaction index,
    /// first rebuilds that index by replaying the log from its segment onwards.
    fn rebuild_producers(&mut self, end: Offset) -> Result<()> {
        if !self.flags.has_producers {
            return Ok(());
        }
        let readers = self.readers();
        if let Some(first_invalid) = self.first_invalid_txn_index(&readers, end)? {
            self.replay_producers(&readers, first_invalid, end)?;
            let replayed = readers.iter().filter(|reader| reader.base_offset() < end);
            self.txn_checksums.record(self.dir, replayed);
        }
        // The replay above only rebuilds the indexes. The producer state comes from the newest snapshot in any case,
        // which also knows the batches that compaction has since removed, or that have become corrupt.
        self.replay_producers(&readers, end, end)
    }

    /// Calls [`ProducerReplay::forget_deleted_transactions`] for the verified log.
    fn forget_deleted_transactions(&mut self) -> Result<()> {
        if self.producers.open_transactions().is_empty() {
            return Ok(());
        }
        let readers = self.readers();
        let markers = self.replay(&readers).forget_deleted_transactions(&mut self.producers, self.end)?;
        self.snapshots.close_transactions(self.dir, &markers)
    }

    const fn replay<'b>(&self, segments: &'b SegmentList) -> ProducerReplay<'b>
    where
        'a: 'b,
    {
        ProducerReplay {
            dir: self.dir,
            segments,
            log_start: self.log_start,
            contiguous: self.contiguous,
            now: self.now,
        }
    }

    /// Loads the newest snapshot at or below `max_snapshot_offset` and replays the log up to `end`. Rebuilds any
    /// transaction index that lacks an abort, since such an index would expose aborted records.
    fn replay_producers(&mut self, readers: &SegmentList, max_snapshot_offset: Offset, end: Offset) -> Result<()> {
        let replay = self.replay(readers);
        let (snapshot_offset, mut producers) =
            replay.load_snapshot(&mut self.snapshots, max_snapshot_offset, self.high_watermark)?;
        for index in self.segment_index(snapshot_offset)..readers.len() {
            let Some(reader) = readers.get(index) else { break };
            let is_active = index + 1 == readers.len();
            if is_active && snapshot_offset < reader.base_offset() && reader.base_offset() <= end {
                // With this snapshot, the next recovery need not replay the sealed segments.
                self.snapshots.write(self.dir, reader.base_offset(), &producers);
            }
            let aborted = replay.apply_segment(&mut producers, index, snapshot_offset..end)?;
            if !self.flags.has_transactions {
                continue;
            }
            let is_fully_replayed = (snapshot_offset..end).contains(&reader.base_offset());
            if !self.is_txn_index_correct(reader, &aborted, is_fully_replayed)? {
                trace::warn!(self.dir, path = &reader.path(), "rebuilding transaction index from the log");
                // The replay has not seen the aborts before the snapshot, so keep their entries.
                let mut entries = indexed_aborts_below(reader, snapshot_offset)?;
                entries.extend(aborted);
                self.segments[index].rebuild_txn_index(&entries)?;
            }
        }
        self.flags.has_transactions |= !producers.open_transactions().is_empty();
        self.producers = producers;
        Ok(())
    }

    /// Compares a segment's transaction index with the transactions that a replay has found to be `aborted` in it.
    ///
    /// The index must have all of them. It may normally have further entries, because a replay cannot find an abort
    /// whose marker is lost, or lies in a part of the segment that was not replayed.
    fn is_txn_index_correct(
        &self,
        reader: &SegmentReader,
        aborted: &[AbortedTransaction],
        is_fully_replayed: bool,
    ) -> Result<bool> {
        if is_fully_replayed && !self.trusts_extra_entries(reader)? {
            has_only(reader, aborted)
        } else {
            is_indexed(reader, aborted)
        }
    }

    /// Returns whether a segment's transaction index may keep entries that a replay of the whole segment has not found.
    fn trusts_extra_entries(&self, reader: &SegmentReader) -> Result<bool> {
        let has_checksum = self.txn_checksums.contains(reader.base_offset());
        if has_checksum || reader.is_corrupt() {
            // The checksum vouches for the entries, or a corrupt batch may hide their markers. Neither helps if the
            // index is itself corrupt, or contradicts its checksum.
            Ok(!self.txn_checksums.needs_rebuild(reader)?)
        } else {
            Ok(false)
        }
    }

    /// Returns the base offset of the first segment whose transaction index must be rebuilt.
    ///
    /// A checksum describes the entries that the index had when the checksum was stored. Suppose that there were three,
    /// and that the index now has five. `needs_rebuild` checks only the first three. That suffices from `end` on, where
    /// a scan follows. A segment that starts below `end` is not scanned, so it must pass `covers`, which also fails
    /// because of the other two.
    fn first_invalid_txn_index(&self, readers: &SegmentList, end: Offset) -> Result<Option<Offset>> {
        if !self.flags.has_transactions {
            return Ok(None);
        }
        for reader in readers.iter() {
            let is_invalid = if reader.base_offset() < end {
                !self.txn_checksums.covers(reader)?
            } else {
                self.txn_checksums.needs_rebuild(reader)?
            };
            if is_invalid {
                return Ok(Some(reader.base_offset()));
            }
        }
        Ok(None)
    }

    /// Writes a producer snapshot at the base offset of segment `index`, to shorten the next recovery.
    fn write_snapshot(&mut self, index: usize) {
        if !self.flags.has_producers {
            return;
        }
        self.snapshots.write(self.dir, self.segments[index].base_offset(), &self.producers);
    }
}

/// Returns the entries of the segment's transaction index whose abort marker is below `end`.
fn indexed_aborts_below(reader: &SegmentReader, end: Offset) -> Result<Vec<AbortedTransaction>> {
    if end <= reader.base_offset() {
        return Ok(Vec::new());
    }
    Ok(reader.aborted_transactions()?.iter().copied().filter(|entry| entry.last_offset < end).collect())
}

/// Returns whether the segment's transaction index has exactly the entries in `aborted`.
fn has_only(reader: &SegmentReader, aborted: &[AbortedTransaction]) -> Result<bool> {
    Ok(is_indexed(reader, aborted)? && reader.txn_index()?.len() == aborted.len())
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

/// Returns the offset of the last abort marker that the segment's transaction index lists.
fn last_indexed_abort(segment: &Segment) -> Result<Option<Offset>> {
    match segment.reader().txn_index() {
        Ok(index) => Ok(index.last().map(|entry| entry.last_offset)),
        // Recovery rebuilds a corrupt index when it loads the producer state.
        Err(Error::CorruptFile { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn readers_of(segments: &[Segment]) -> Vec<Arc<SegmentReader>> {
    segments.iter().map(|segment| Arc::clone(segment.reader())).collect()
}
