//! Detects missing data during recovery. The *manifest* is a file that lists the expected segments and the synced
//! offset. Data that the manifest lists but the segments lack is added to the *findings*, the persistent record of
//! unresolved corruption.

use std::ops::Range;

use super::corruption_tracker::{CorruptionHandling, CorruptionState};
use super::manifest::Manifest;
use super::partition_dir::{CheckpointedOffsets, PartitionDir};
use super::recovery_report::CorruptRange;
use super::replay::{RecoveryState, readers_of};
use crate::error::{Corruption, Error, Result};

use crate::segment::{Decoding, ReadBounds, Segment};
use crate::types::Offset;

const READ_BYTES: usize = 1 << 20;

/// The information that one recovery run has about the data that should exist.
pub(super) struct IntegrityCheck<'a> {
    dir: &'a PartitionDir,
    manifest: Manifest,
    /// Set if the process was restarted, but there was no reboot and no failed sync. The last write may then be
    /// incomplete, but all earlier writes are intact.
    unsynced_writes_survived: bool,
    /// Records below this offset should have survived the crash, so a missing one indicates corruption.
    durable_end: Offset,
    /// The highest offset that a completed sync is known to have reached.
    synced_end: Offset,
    /// The offset ranges of the sealed segments that are missing or too short.
    incomplete: Vec<Range<Offset>>,
    is_active_segment_missing: bool,
}

impl<'a> IntegrityCheck<'a> {
    /// Compares `files`, the base offset and size of each segment file, with the manifest. Creates an empty file in
    /// place of each missing sealed segment, so that the log start offset stays the same and every missing range
    /// belongs to a segment. If `checkpoints` has no log start offset, takes it from the manifest.
    pub(super) fn start(
        dir: &'a PartitionDir,
        files: &mut Vec<(Offset, u64)>,
        checkpoints: &mut CheckpointedOffsets,
        is_reopen: bool,
    ) -> Result<Self> {
        if !is_reopen || dir.fails_on_corruption() {
            dir.load_findings()?;
        }

        let manifest =
            if dir.manifest.is_some() { Manifest::read(&*dir.storage, &dir.path)? } else { Manifest::default() };
        if checkpoints.log_start.is_none() && manifest.log_start > Offset::ZERO {
            checkpoints.log_start = Some(manifest.log_start);
        }
        if !is_reopen && let Some(writer) = &dir.manifest {
            let first_unwritten = files.last().map_or(Offset::ZERO, |(base, len)| base.plus(u64::from(*len > 0)));
            writer.set_boot_start(manifest.boot_start(&*dir.storage).unwrap_or(first_unwritten));
        }
        let synced_end = manifest.synced_offset.max(checkpoints.recovery_point.unwrap_or_default());
        let unsynced_writes_survived =
            !is_reopen && manifest.is_from_current_boot(&*dir.storage) && !dir.has_failed_sync();
        let active_base = manifest.active_base_offset().filter(|_| unsynced_writes_survived);
        let is_replica = dir.corruption.handling() == CorruptionHandling::Repair;
        let committed = checkpoints.high_watermark.filter(|_| unsynced_writes_survived && is_replica);
        let known_ends = [checkpoints.recovery_point, active_base, committed];
        let durable_end = known_ends.into_iter().flatten().fold(manifest.synced_offset, Offset::max);
        let is_active_segment_missing = active_base > files.last().map(|(base, _)| *base);
        let mut incomplete =
            manifest.incomplete_segments(files, checkpoints.log_start.unwrap_or_default()..durable_end);
        if is_replica && let Some(&(first, _)) = files.first() {
            // A power loss can leave an outdated manifest or none. A gap before the first segment may therefore be a
            // deliberate deletion or a lost file. Treat it as lost. Otherwise the other replicas could adopt the higher
            // log start offset and delete their copies too.
            let start = checkpoints.log_start.max(manifest.first_base_offset()).unwrap_or_default();
            if start < first && incomplete.iter().all(|offsets| offsets.start >= first) {
                incomplete.push(start..first);
            }
        }
        for base in incomplete.iter().map(|offsets| offsets.start) {
            if let Err(index) = files.binary_search_by_key(&base, |file| file.0) {
                let path = dir.join(&format!("{:020}.log", base.0));
                dir.storage.create(&path, 0).map_err(|error| Error::io("create", path, error))?;
                files.insert(index, (base, 0));
            }
        }
        Ok(Self {
            dir,
            manifest,
            unsynced_writes_survived,
            durable_end,
            synced_end,
            incomplete,
            is_active_segment_missing,
        })
    }

    pub(super) const fn durable_end(&self) -> Offset {
        self.durable_end
    }

    /// Adds the missing ranges to the findings, removes earlier findings whose data has been restored, and tells
    /// `state` what to verify.
    pub(super) fn prepare(&self, state: &mut RecoveryState) -> Result<()> {
        let tracker = &self.dir.corruption;
        for range in tracker.findings().ranges {
            if is_restored(state, &range)? {
                tracker.with_state(|CorruptionState { findings, .. }| {
                    findings.ranges.retain(|other| *other != range);
                    findings.lost_offsets.take_if(|lost| *lost == range.offsets);
                    findings.require_replay(range.segment().unwrap_or_default());
                });
            }
        }
        for offsets in &self.incomplete {
            let Some(segment) = state.segments.iter().find(|segment| segment.base_offset() == offsets.start) else {
                continue;
            };
            let reader = segment.reader();
            let offsets = reader.valid_end_offset(offsets.end)?.max(state.log_start)..offsets.end;
            let (path, position) = (reader.path(), reader.size());
            tracker.add(&CorruptRange { path, position, offsets, reason: Corruption::Missing, was_durable: true });
        }
        state.replay_from = tracker.findings().replay_from;
        state.durable_end = self.durable_end;
        state.synced_end = self.synced_end;
        if !self.dir.fails_on_corruption() {
            state.holes_possible_from = if self.unsynced_writes_survived { Offset::MAX } else { self.durable_end };
        }
        state.report.may_have_lost_tail = self.is_active_segment_missing;
        Ok(())
    }

    /// Durably records that the last segment lacks `lost`, so that the log can continue after those offsets.
    pub(super) fn record_lost_tail(&self, state: &mut RecoveryState, lost: Range<Offset>) -> Result<()> {
        let Some(segment) = state.segments.last() else { return Ok(()) };
        let (position, reason) = state.corrupt_tail.take().unwrap_or((segment.size(), Corruption::Missing));
        // A replica does not mark the range as durable, because the lost records may never have been committed. The
        // node decides later whether to restore them.
        let was_durable = self.dir.corruption.handling() != CorruptionHandling::Repair;
        self.dir.corruption.with_state(|known| known.findings.ranges.retain(|range| range.offsets.start < lost.start));
        self.dir.corruption.add(&CorruptRange {
            path: segment.reader().path(),
            position,
            offsets: lost,
            reason,
            was_durable,
        });
        self.dir.save_findings()
    }

    /// Merges the report with the earlier findings and saves them. Call this before updating the checkpoints or the
    /// manifest. Once they are updated, another recovery can no longer detect the loss.
    pub(super) fn save_findings(&self, state: &mut RecoveryState) -> Result<()> {
        let (tracker, report) = (&self.dir.corruption, &mut state.report);
        let active_base = state.segments.last().map(Segment::base_offset);
        tracker.with_state(|CorruptionState { findings, .. }| {
            findings.replay_from = None;
            findings.ranges.retain(|range| range.offsets.start < state.end || range.segment() < active_base);
            if matches!(tracker.handling(), CorruptionHandling::Report(_)) {
                let saved_tail = report.truncated_tail.clone().filter(|tail| tail.saved_to.is_some());
                findings.truncated_tail = saved_tail.or(findings.truncated_tail.take());
                findings.restarted_at = report.restarted_at.or(findings.restarted_at);
                let lost = findings.lost_offsets.take().into_iter().chain(report.lost_offsets.clone());
                findings.lost_offsets = lost.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
            }
        });
        tracker.require_replay_after_repair();
        // A standalone log must open after a power loss even if the disk is full. A replica with a gap must not: once
        // its recovery point has passed the gap, it would forget the gap and rejoin the ISR without those records.
        let is_replica_with_gap =
            tracker.handling() == CorruptionHandling::Repair && !tracker.findings().ranges.is_empty();
        match self.dir.save_findings() {
            Err(error) if error.is_disk_full() && !tracker.needs_repair() && !is_replica_with_gap => {}
            result => result?,
        }
        if !report.clean_shutdown
            && (!self.unsynced_writes_survived || !report.is_intact())
            && let Some(writer) = &self.dir.manifest
        {
            writer.retract(sizes_of(&state.segments), &[], self.manifest.synced_offset.min(state.end))?;
        }
        Ok(())
    }

    /// Completes the report, makes reads fail at the missing ranges, and writes the manifest of the recovered log.
    pub(super) fn finish(self, state: &mut RecoveryState, synced_offset: Offset) {
        let (findings, readers, report) =
            (self.dir.corruption.findings(), readers_of(&state.segments), &mut state.report);
        for base in findings.ranges.iter().filter(|range| range.is_missing()).filter_map(CorruptRange::segment) {
            if let Some(sealed) = readers.iter().rev().skip(1).find(|reader| reader.base_offset() == base) {
                sealed.mark_incomplete();
            }
        }
        report.corrupt_ranges = findings.ranges;
        report.truncated_tail = findings.truncated_tail.or(report.truncated_tail.take());
        report.lost_offsets = findings.lost_offsets.or(report.lost_offsets.take());
        report.restarted_at = findings.restarted_at.or(report.restarted_at);
        if let Some(writer) = &self.dir.manifest {
            let synced_offset = synced_offset.max(self.manifest.synced_offset.min(state.end));
            writer.record_segments(
                sizes_of(&state.segments),
                state.log_start,
                synced_offset,
                Some(&self.manifest).filter(|_| report.clean_shutdown),
            );
        }
    }
}

/// Returns the offset below which a partition counts as lost, if all of its files are gone although it has a recovery
/// point. After an unclean shutdown it may have had records from that point on, so at least one offset counts as lost.
pub(super) fn end_of_lost_directory(recovery_point: Offset, log_start: Offset, was_clean: bool) -> Offset {
    if was_clean { recovery_point } else { recovery_point.max(log_start.plus(1)) }
}

/// Returns whether a previously corrupt range now contains at least one batch and no corruption.
fn is_restored(state: &RecoveryState, range: &CorruptRange) -> Result<bool> {
    let mut segments = state.segments.iter().peekable();
    let (mut offset, mut has_batches) = (range.offsets.start, false);
    while let Some(segment) = segments.next() {
        let next_base_offset = segments.peek().map(|next| next.base_offset());
        let (up_to, leader_epochs) = (range.offsets.end, Some(state.epochs.entries()));
        let bounds = ReadBounds {
            up_to,
            next_base_offset,
            leader_epochs,
            contiguous: state.contiguous,
            ..ReadBounds::default()
        };
        while offset < up_to.min(next_base_offset.unwrap_or(up_to)) {
            match segment.reader().read_with(offset, READ_BYTES, &bounds, Decoding::ChecksumOnly) {
                Ok(read) if read.next_offset > offset => {
                    has_batches |= !read.batches.is_empty();
                    offset = read.next_offset;
                }
                Err(error @ Error::Io { .. }) => return Err(error),
                _ => return Ok(false),
            }
        }
    }
    Ok(has_batches)
}

fn sizes_of(segments: &[Segment]) -> Vec<(Offset, u64)> {
    segments.iter().map(|segment| (segment.base_offset(), segment.size())).collect()
}
