//! Compares the segments with the [`ExpectedLog`] during recovery, and keeps the findings and the manifest up to date.
//!
//! The loader calls the methods of [`IntegrityCheck`] in this order:
//!
//! 1. `start` reads the manifest, and `expect` decides what the log must contain.
//! 2. `prepare` updates the findings before the batches are verified.
//! 3. `check_segment_ends` and `record_lost_tail` add the losses that the verification has revealed.
//! 4. `save_findings` stores the findings.
//! 5. `finish` writes the new manifest.

use std::ops::Range;

use super::expected_log::{Evidence, ExpectedLog, UnsyncedWrites};
use super::leftover_files::DirectoryContents;
use super::replay::{RecoveryState, readers_of};
use super::report::{CorruptRange, RecoveryReport};
use crate::error::{Corruption, Error, Result};
use crate::partition::corruption::findings::Findings;
use crate::partition::corruption::tracker::{CorruptionHandling, CorruptionState};
use crate::partition::metadata::manifest::Manifest;
use crate::partition::metadata::partition_dir::{CheckpointedOffsets, PartitionDir, PartitionFlags};
use crate::segment::{Decoding, ReadBounds, Segment, SegmentFileName};
use crate::types::Offset;

const READ_BYTES: usize = 1 << 20;

/// The information that one recovery run has about the data that should exist.
pub(crate) struct IntegrityCheck<'a> {
    dir: &'a PartitionDir,
    manifest: Manifest,
    writes: UnsyncedWrites,
}

/// The event that a recovery follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecoveryCause {
    CleanShutdown,
    Crash,
    /// The partition is open already, and a write or sync may have failed.
    Reopen,
}

impl<'a> IntegrityCheck<'a> {
    pub(crate) fn start(
        dir: &'a PartitionDir,
        contents: &DirectoryContents,
        cause: RecoveryCause,
        requires_findings: bool,
    ) -> Result<Self> {
        let storage = &*dir.storage;
        if cause != RecoveryCause::Reopen || dir.fails_on_corruption() {
            dir.load_findings(requires_findings)?;
        }
        let manifest = if dir.manifest.is_some() { Manifest::read(storage, &dir.path)? } else { Manifest::default() };
        if cause == RecoveryCause::Reopen {
            return Ok(Self { dir, manifest, writes: UnsyncedWrites::MayBeLost });
        }
        if let Some(writer) = &dir.manifest {
            // Record the base offset from which segments were written entirely since the machine last booted, and so
            // cannot have been through a power loss. After a reboot, that excludes every segment that has data.
            writer
                .set_boot_start(manifest.boot_start(storage).unwrap_or(first_unwritten_base(&contents.segment_files)));
        }
        let was_clean = cause == RecoveryCause::CleanShutdown;
        let writes = UnsyncedWrites::new(storage, &manifest, was_clean, contents.has_failed_sync);
        Ok(Self { dir, manifest, writes })
    }

    /// Returns what the log must contain. Creates an empty file in place of each missing sealed segment, so that the
    /// log start offset stays the same and every missing range belongs to a segment.
    pub(crate) fn expect(
        &self,
        contents: &mut DirectoryContents,
        checkpoints: CheckpointedOffsets,
        flags: Option<PartitionFlags>,
    ) -> Result<ExpectedLog> {
        let expected = ExpectedLog::new(&Evidence {
            files: &contents.segment_files,
            manifest: &self.manifest,
            checkpoints,
            synced_marker: contents.synced_marker,
            flags,
            findings: &self.dir.corruption.findings(),
            writes: self.writes,
            is_replica: self.dir.is_replica(),
        });
        create_missing_segments(self.dir, &mut contents.segment_files, &expected.incomplete)?;
        Ok(expected)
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
        for offsets in &state.expected.incomplete {
            let Some(segment) = state.segments.iter().find(|segment| segment.base_offset() == offsets.start) else {
                continue;
            };
            let range = missing_range(segment, state.log_start, offsets.end)?;
            // A segment that still reaches its end was compacted after the manifest was written.
            if !range.offsets.is_empty() {
                tracker.add(&range);
            }
        }
        state.replay_from = tracker.findings().replay_from;
        Ok(())
    }

    /// Reports the sealed segments that end too early, among those that the manifest does not describe. Call this
    /// after the segments are verified.
    pub(crate) fn check_segment_ends(&self, state: &RecoveryState) -> Result<()> {
        // With compaction enabled, reads accept an offset gap even if the log has never had one, so they would not
        // notice lost records. Check every segment of such a log, unless the manifest guarantees that its last segment
        // and all later ones end without a gap.
        let reads_would_miss_loss = !state.expected.has_had_gaps && !state.contiguous;
        let checks_all = reads_would_miss_loss && !self.manifest.has_contiguous_tail();
        let known_ranges = self.dir.corruption.findings().ranges;
        for (segment, next) in state.segments.iter().zip(state.segments.iter().skip(1)) {
            let base = segment.base_offset();
            let end = next.base_offset();
            let is_unrecorded = state.expected.unrecorded_segments.contains(&base);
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
                self.dir.corruption.add(&range);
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
        let was_durable = !self.dir.is_replica();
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
        let has_all_writes = report.clean_shutdown || (self.writes == UnsyncedWrites::Survived && report.is_intact());
        // An empty active segment can be missing without any loss.
        let has_all_segments = self.manifest.active_base_offset() <= active_base;
        if !(has_all_writes && has_all_segments)
            && let Some(writer) = &self.dir.manifest
        {
            // The manifest may list data that is gone. Durably stop expecting that data before the log grows again.
            writer.retract_lost(&self.manifest, state.segment_sizes(), state.end)?;
        }
        Ok(())
    }

    /// Completes the report, makes reads fail at the missing ranges, and writes the manifest of the recovered log.
    pub(crate) fn finish(self, state: &mut RecoveryState, synced_offset: Offset) {
        let findings = self.dir.corruption.findings();
        let readers = readers_of(&state.segments);
        let sealed_readers = &readers[..readers.len().saturating_sub(1)];
        let is_replica = self.dir.is_replica();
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
            writer.record_segments(state.segment_sizes(), state.log_start, synced_offset, clean_manifest);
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
    if report.truncated_tail.is_some() && report.lost_offsets.is_some() {
        findings.truncated_tail.clone_from(&report.truncated_tail);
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
