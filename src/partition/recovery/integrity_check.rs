//! Detects missing data during recovery. The *manifest* is a file that lists the expected segments and the synced
//! offset. Data that the manifest lists but the segments lack is added to the *findings*, the persistent record of
//! unresolved corruption.
//!
//! The loader calls the methods of [`IntegrityCheck`] in this order:
//!
//! 1. `start` compares the directory listing with the manifest.
//! 2. `prepare` updates the findings before the batches are verified.
//! 3. `check_segment_ends` and `record_lost_tail` add the losses that the verification has revealed.
//! 4. `save_findings` stores the findings.
//! 5. `finish` writes the new manifest.

use std::ops::Range;

use super::replay::{RecoveryState, readers_of};
use super::report::{CorruptRange, RecoveryReport};
use crate::error::{Corruption, Error, Result};
use crate::partition::corruption::findings::Findings;
use crate::partition::corruption::tracker::{CorruptionHandling, CorruptionState};
use crate::partition::metadata::manifest::Manifest;
use crate::partition::metadata::partition_dir::{CheckpointedOffsets, PartitionDir};

use crate::segment::{Decoding, ReadBounds, Segment, SegmentFileName};
use crate::types::Offset;

const READ_BYTES: usize = 1 << 20;

/// The information that one recovery run has about the data that should exist.
pub(crate) struct IntegrityCheck<'a> {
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
    /// The base offsets of the sealed segments that are newer than the manifest, or whose size differs from the size in
    /// the manifest.
    unrecorded_segments: Vec<Offset>,
    is_active_segment_missing: bool,
}

impl<'a> IntegrityCheck<'a> {
    /// Compares `files`, the base offset and size of each segment file, with the manifest. Creates an empty file in
    /// place of each missing sealed segment, so that the log start offset stays the same and every missing range
    /// belongs to a segment. If `checkpoints` has no log start offset, takes it from the manifest.
    pub(crate) fn start(
        dir: &'a PartitionDir,
        files: &mut Vec<(Offset, u64)>,
        checkpoints: &mut CheckpointedOffsets,
        is_reopen: bool,
        requires_findings: bool,
    ) -> Result<Self> {
        if !is_reopen || dir.fails_on_corruption() {
            dir.load_findings(requires_findings)?;
        }

        let manifest =
            if dir.manifest.is_some() { Manifest::read(&*dir.storage, &dir.path)? } else { Manifest::default() };
        if checkpoints.log_start.is_none() && manifest.log_start > Offset::ZERO {
            checkpoints.log_start = Some(manifest.log_start);
        }
        if !is_reopen && let Some(writer) = &dir.manifest {
            // Record the base offset from which segments were written entirely since the machine last booted, and so
            // cannot have been through a power loss. After a reboot, that excludes every segment that has data.
            writer.set_boot_start(manifest.boot_start(&*dir.storage).unwrap_or(first_unwritten_base(files)));
        }
        let synced_end = manifest.synced_offset.max(checkpoints.recovery_point.unwrap_or_default());
        let unsynced_writes_survived =
            !is_reopen && manifest.is_from_current_boot(&*dir.storage) && !dir.has_failed_sync()?;
        let is_replica = dir.corruption.handling() == CorruptionHandling::Repair;

        let mut durable_end = synced_end;
        let mut is_active_segment_missing = false;
        if unsynced_writes_survived {
            // No write was lost, so unsynced data must exist too: every segment that the manifest lists and, for a
            // replica, all records below the high watermark.
            if let Some(active_base) = manifest.active_base_offset() {
                durable_end = durable_end.max(active_base);
                is_active_segment_missing = match files.last() {
                    Some(&(last_base, _)) => last_base < active_base,
                    None => true,
                };
            }
            if is_replica && let Some(high_watermark) = checkpoints.high_watermark {
                durable_end = durable_end.max(high_watermark);
            }
        }

        let log_start = checkpoints.log_start.unwrap_or_default();
        let mut incomplete = manifest.incomplete_segments(files, log_start..durable_end);
        if is_replica && let Some(&(first, _)) = files.first() {
            // A power loss can leave an outdated manifest or none. A gap before the first segment may therefore be a
            // deliberate deletion or a lost file. Treat it as lost. Otherwise the other replicas could adopt the higher
            // log start offset and delete their copies too.
            let start = checkpoints.log_start.max(manifest.first_base_offset()).unwrap_or_default();
            let is_already_listed = incomplete.iter().any(|offsets| offsets.start < first);
            if start < first && !is_already_listed {
                incomplete.push(start..first);
            }
        }
        create_missing_segments(dir, files, &incomplete)?;
        let unrecorded_segments = manifest.unrecorded_segments(files, &dir.corruption.findings());
        Ok(Self {
            dir,
            manifest,
            unsynced_writes_survived,
            durable_end,
            synced_end,
            incomplete,
            unrecorded_segments,
            is_active_segment_missing,
        })
    }

    pub(crate) const fn durable_end(&self) -> Offset {
        self.durable_end
    }

    /// Adds the missing ranges to the findings, removes earlier findings whose data has been restored, and tells
    /// `state` what to verify.
    pub(crate) fn prepare(&self, state: &mut RecoveryState) -> Result<()> {
        let tracker = &self.dir.corruption;
        for range in tracker.findings().ranges {
            if is_restored(state, &range)? {
                tracker.with_state(|CorruptionState { findings, .. }| {
                    findings.ranges.retain(|other| *other != range);
                    if findings.lost_offsets.as_ref() == Some(&range.offsets) {
                        findings.lost_offsets = None;
                    }
                    findings.require_replay(range.segment().unwrap_or_default());
                });
            }
        }
        for offsets in &self.incomplete {
            let Some(segment) = state.segments.iter().find(|segment| segment.base_offset() == offsets.start) else {
                continue;
            };
            tracker.add(&missing_range(segment, state.log_start, offsets.end)?);
        }
        state.replay_from = tracker.findings().replay_from;
        state.durable_end = self.durable_end;
        state.synced_end = self.synced_end;
        if !self.dir.fails_on_corruption() {
            // A hole is an invalid batch before valid ones. A crash leaves one only if it drops unsynced writes.
            state.holes_possible_from = if self.unsynced_writes_survived { Offset::MAX } else { self.durable_end };
        }
        state.report.may_have_lost_tail = self.is_active_segment_missing;
        Ok(())
    }

    /// Reports the sealed segments that end too early, among those that the manifest does not describe. Call this
    /// after the segments are verified.
    pub(crate) fn check_segment_ends(&self, state: &RecoveryState) -> Result<()> {
        // With compaction enabled, reads accept an offset gap even if the log has never had one, so they would not
        // notice lost records. Check every segment of such a log, unless the manifest guarantees that its last segment
        // and all later ones end without a gap.
        let reads_would_miss_loss = !state.has_had_gaps && !state.contiguous;
        let checks_all = reads_would_miss_loss && !self.manifest.has_contiguous_tail();
        let known_ranges = self.dir.corruption.findings().ranges;
        for (segment, next) in state.segments.iter().zip(state.segments.iter().skip(1)) {
            let base = segment.base_offset();
            let end = next.base_offset();
            let is_unrecorded = self.unrecorded_segments.binary_search(&base).is_ok();
            if !checks_all && !is_unrecorded {
                continue;
            }
            let is_reported =
                known_ranges.iter().any(|range| range.segment() == Some(base) && range.offsets.end >= end);
            if is_reported || segment.reader().end_offset_before(Offset::MAX)? >= end {
                continue;
            }
            let range = missing_range(segment, state.log_start, end)?;
            if !range.offsets.is_empty() {
                // In a segment that is checked only because of `checks_all`, an earlier power loss may have caused the
                // gap by dropping unsynced records.
                let was_durable = is_unrecorded && range.offsets.start < state.holes_possible_from;
                self.dir.corruption.add(&CorruptRange { was_durable, ..range });
            }
        }
        Ok(())
    }

    /// Durably records that the last segment lacks `lost`, so that the log can continue after those offsets.
    pub(crate) fn record_lost_tail(&self, state: &mut RecoveryState, lost: Range<Offset>) -> Result<()> {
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
    pub(crate) fn save_findings(&self, state: &mut RecoveryState) -> Result<()> {
        let tracker = &self.dir.corruption;
        let report = &state.report;
        let active_base = state.segments.last().map(Segment::base_offset);
        tracker.with_state(|CorruptionState { findings, .. }| {
            findings.replay_from = None;
            // Forget the ranges that were truncated from the end of the active segment.
            findings.ranges.retain(|range| range.offsets.start < state.end || range.segment() < active_base);
            if matches!(tracker.handling(), CorruptionHandling::Report(_)) {
                copy_losses_to_findings(report, findings);
            }
        });
        tracker.require_replay_after_repair();
        // A standalone log must open after a power loss even if the disk is too full to save the findings. A replica
        // with a gap must fail instead: once its recovery point has passed the unsaved gap, it would forget the gap and
        // rejoin the ISR without those records.
        let is_replica_with_gap =
            tracker.handling() == CorruptionHandling::Repair && !tracker.findings().ranges.is_empty();
        if let Err(error) = self.dir.save_findings() {
            let can_open_anyway = error.is_disk_full() && !tracker.needs_repair() && !is_replica_with_gap;
            if !can_open_anyway {
                return Err(error);
            }
        }
        let has_all_writes = report.clean_shutdown || (self.unsynced_writes_survived && report.is_intact());
        if !has_all_writes && let Some(writer) = &self.dir.manifest {
            // The manifest may list data that is gone. Durably stop expecting that data before the log grows again.
            writer.retract(sizes_of(&state.segments), &[], self.manifest.synced_offset.min(state.end))?;
        }
        Ok(())
    }

    /// Completes the report, makes reads fail at the missing ranges, and writes the manifest of the recovered log.
    pub(crate) fn finish(self, state: &mut RecoveryState, synced_offset: Offset) {
        let findings = self.dir.corruption.findings();
        let readers = readers_of(&state.segments);
        let sealed_readers = &readers[..readers.len().saturating_sub(1)];
        let is_replica = self.dir.corruption.handling() == CorruptionHandling::Repair;
        for range in &findings.ranges {
            let Some(base) = range.segment() else { continue };
            let Some(sealed) = sealed_readers.iter().find(|reader| reader.base_offset() == base) else { continue };
            // Reads notice a short file only while the log has no gaps, and the repair of another segment can add one.
            let ends_early = range.position >= sealed.size() && !range.offsets.is_empty();
            if range.is_missing() || (is_replica && ends_early) {
                sealed.mark_incomplete();
            }
        }
        copy_findings_to_report(findings, &mut state.report);
        if let Some(writer) = &self.dir.manifest {
            let synced_offset = synced_offset.max(self.manifest.synced_offset.min(state.end));
            let clean_manifest = if state.report.clean_shutdown { Some(&self.manifest) } else { None };
            writer.record_segments(sizes_of(&state.segments), state.log_start, synced_offset, clean_manifest);
        }
    }
}

/// Returns an offset that separates the segments with data, whose base offsets are below it, from the segments that
/// have yet to be written.
fn first_unwritten_base(files: &[(Offset, u64)]) -> Offset {
    let Some(&(active_base, active_size)) = files.last() else { return Offset::ZERO };
    if active_size == 0 { active_base } else { active_base.plus(1) }
}

/// Returns the range between the last valid batch of a sealed segment and `end`, where the segment should end.
fn missing_range(segment: &Segment, log_start: Offset, end: Offset) -> Result<CorruptRange> {
    let reader = segment.reader();
    let first_missing = reader.valid_end_offset(end)?.max(log_start);
    Ok(CorruptRange {
        path: reader.path(),
        position: reader.size(),
        offsets: first_missing..end,
        reason: Corruption::Missing,
        was_durable: true,
    })
}

/// Creates an empty file for each of the `incomplete` segments that has none, and adds it to `files`.
fn create_missing_segments(
    dir: &PartitionDir,
    files: &mut Vec<(Offset, u64)>,
    incomplete: &[Range<Offset>],
) -> Result<()> {
    for offsets in incomplete {
        let base = offsets.start;
        if let Err(index) = files.binary_search_by_key(&base, |&(file_base, _)| file_base) {
            let path = SegmentFileName::log(base).path_in(&dir.path);
            dir.storage.create(&path, 0).map_err(|error| Error::io("create", path, error))?;
            files.insert(index, (base, 0));
        }
    }
    Ok(())
}

/// Adds the losses in `report` to `findings`. The lost offsets are combined, and the other losses replace earlier ones.
fn copy_losses_to_findings(report: &RecoveryReport, findings: &mut Findings) {
    if let Some(tail) = &report.truncated_tail
        && tail.is_possible_loss
    {
        findings.truncated_tail = Some(tail.clone());
    }
    if report.restarted_at.is_some() {
        findings.restarted_at = report.restarted_at;
    }
    if let Some(lost) = &report.lost_offsets {
        findings.lost_offsets = match &findings.lost_offsets {
            Some(earlier) => Some(earlier.start.min(lost.start)..earlier.end.max(lost.end)),
            None => Some(lost.clone()),
        };
    }
}

/// Copies `findings` into `report`. A loss that is only in `report` stays there.
fn copy_findings_to_report(findings: Findings, report: &mut RecoveryReport) {
    report.corrupt_ranges = findings.ranges;
    if findings.truncated_tail.is_some() {
        report.truncated_tail = findings.truncated_tail;
    }
    if findings.lost_offsets.is_some() {
        report.lost_offsets = findings.lost_offsets;
    }
    if findings.restarted_at.is_some() {
        report.restarted_at = findings.restarted_at;
    }
}

/// Returns the end of the lost offsets, for a partition that has a recovery point but no files.
///
/// After an unclean shutdown, the partition may have had records beyond its recovery point. At least one offset then
/// counts as lost, even if the recovery point suggests an empty log.
pub(crate) fn end_of_lost_directory(recovery_point: Offset, log_start: Offset, was_clean: bool) -> Offset {
    if was_clean { recovery_point } else { recovery_point.max(log_start.plus(1)) }
}

/// Returns whether a previously corrupt range now contains at least one batch and no corruption.
fn is_restored(state: &RecoveryState, range: &CorruptRange) -> Result<bool> {
    let mut segments = state.segments.iter().peekable();
    let mut offset = range.offsets.start;
    let mut has_batches = false;
    while let Some(segment) = segments.next() {
        let next_base_offset = segments.peek().map(|next| next.base_offset());
        let up_to = range.offsets.end;
        let bounds = ReadBounds {
            up_to,
            next_base_offset,
            leader_epochs: Some(state.epochs.entries()),
            contiguous: state.contiguous,
            ..ReadBounds::default()
        };
        let end_in_segment = match next_base_offset {
            Some(next_base_offset) => up_to.min(next_base_offset),
            None => up_to,
        };
        while offset < end_in_segment {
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
    let mut sizes = Vec::with_capacity(segments.len());
    for segment in segments {
        sizes.push((segment.base_offset(), segment.size()));
    }
    sizes
}
