//! Compares the segments with the [`ExpectedLog`] during recovery, and keeps the findings and the inventory up to date.
//!
//! The loader calls the methods of [`IntegrityCheck`] in this order:
//!
//! 1. `start` reads the inventory, and `expect` decides what the log must contain.
//! 2. `prepare` updates the findings before the batches are verified.
//! 3. `check_segment_ends` and `record_lost_tail` add the losses that the verification has revealed.
//! 4. `save_findings` stores the findings, and `retract_lost_data` removes what is gone from the inventory.
//! 5. `finish` writes the new inventory.

use std::cmp::Ordering;
use std::ops::Range;

use super::expected_log::{Evidence, ExpectedLog, UnsyncedWrites};
use super::leftover_files::DirectoryContents;
use super::replay::RecoveryState;
use super::report::CorruptRange;
use super::stale_segments::segment_after_clean_end;
use crate::error::{Corruption, Error, Result};
use crate::partition::corruption::tracker::CorruptionState;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::inventory::{Inventory, NewerSegments, UpdateMethod};
use crate::partition::metadata::partition_dir::{CheckpointedOffsets, PartitionDir, PartitionFlags};
use crate::segment::{Decoding, ReadBounds, Segment, SegmentFileName};
use crate::types::Offset;

const READ_BYTES: usize = 1 << 20;

/// The information that one recovery run has about the data that should exist.
pub(crate) struct IntegrityCheck<'a> {
    dir: &'a PartitionDir,
    inventory: Inventory,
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
    pub(crate) fn start(dir: &'a PartitionDir, contents: &DirectoryContents, cause: RecoveryCause) -> Result<Self> {
        let storage = &*dir.storage;
        let inventory =
            if dir.inventory.is_some() { Inventory::read(storage, &dir.path)? } else { Inventory::default() };
        if cause == RecoveryCause::Reopen {
            return Ok(Self { dir, inventory, writes: UnsyncedWrites::MayBeLost });
        }
        if let Some(writer) = &dir.inventory {
            // After a reboot, every segment that has data may have been through a power loss.
            let boot_start = inventory.boot_start(storage).unwrap_or(first_unwritten_base(&contents.segment_files));
            writer.set_boot_start(boot_start);
        }
        let was_clean = cause == RecoveryCause::CleanShutdown;
        let writes = UnsyncedWrites::new(storage, &inventory, was_clean, contents.has_failed_sync);
        Ok(Self { dir, inventory, writes })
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
            inventory: &self.inventory,
            checkpoints,
            synced_marker: contents.synced_marker,
            flags,
            findings: &self.dir.corruption.findings(),
            writes: self.writes,
            is_replica: self.dir.kind == PartitionKind::Replica,
        });
        create_missing_segments(self.dir, &mut contents.segment_files, &expected.incomplete)?;
        Ok(expected)
    }

    /// Returns the base offset of the active segment according to the inventory.
    pub(crate) fn listed_active_base(&self) -> Option<Offset> {
        self.inventory.active_base_offset()
    }

    /// Adds the missing ranges to the findings, removes earlier findings whose data has been restored, and tells
    /// `state` what to verify.
    pub(crate) fn prepare(&self, state: &mut RecoveryState) -> Result<()> {
        let tracker = &self.dir.corruption;
        for range in tracker.findings().ranges {
            if is_restored(state, &range)? {
                tracker.with_state(|known| known.findings.remove_restored(&range));
            }
        }
        for offsets in &state.expected.incomplete {
            if let Some(segment) = state.segments.iter().find(|segment| segment.base_offset() == offsets.start) {
                self.report_missing_end(segment, state.log_start, offsets.end)?;
            }
        }
        state.replay_from = tracker.findings().replay_from;
        if self.writes == UnsyncedWrites::None {
            let base = segment_after_clean_end(&state.segment_sizes(), &self.inventory, Some(state.recovery_point));
            state.report.unexpected_segment = base.map(|base| SegmentFileName::log(base).path_in(&self.dir.path));
        }
        Ok(())
    }

    /// Reports the sealed segments that end too early or too late, among those that the inventory does not describe.
    /// Call this after the segments are verified.
    pub(crate) fn check_segment_ends(&self, state: &RecoveryState) -> Result<()> {
        let known_ranges = self.dir.corruption.findings().ranges;
        for (segment, next) in state.segments.iter().zip(state.segments.iter().skip(1)) {
            let base = segment.base_offset();
            let end = next.base_offset();
            let covers_end = |range: &CorruptRange| range.segment() == Some(base) && range.offsets.end >= end;
            if !self.must_check_end(state, base) || known_ranges.iter().any(covers_end) {
                continue;
            }
            match segment.reader().end_offset_before(Offset::MAX)?.cmp(&end) {
                Ordering::Less => self.report_missing_end(segment, state.log_start, end)?,
                Ordering::Equal => {}
                Ordering::Greater => self.report_overlap(segment, end)?,
            }
        }
        Ok(())
    }

    /// Returns whether only its offsets can reveal that the sealed segment at `base` has lost its last records.
    fn must_check_end(&self, state: &RecoveryState, base: Offset) -> bool {
        let is_unrecorded = state.expected.unrecorded_segments.contains(&base);
        // A read comes too late to notice the gap, because retention and searches by timestamp skip unread segments.
        // The metadata log, which never has an inventory, uses neither.
        let is_any_gap_a_loss = !state.expected.has_had_gaps && self.dir.inventory.is_some();
        match self.inventory.newer_segments {
            NewerSegments::Contiguous => is_unrecorded,
            NewerSegments::MayHaveGaps => is_unrecorded || is_any_gap_a_loss,
        }
    }

    /// Reports the offsets between the last valid batch of a sealed segment and `end`, where the segment should end.
    fn report_missing_end(&self, segment: &Segment, log_start: Offset, end: Offset) -> Result<()> {
        let offsets = segment.reader().valid_end_offset(end)?.max(log_start)..end;
        // A short segment that still reaches its end was compacted after the inventory was written.
        if !offsets.is_empty() {
            let path = segment.reader().path();
            let reason = Corruption::Missing;
            let range = CorruptRange { path, position: segment.size(), offsets, reason, was_durable: true };
            self.dir.corruption.add(&range);
        }
        Ok(())
    }

    /// Reports that a sealed segment continues beyond `end`, where the next one starts. Reads would never notice.
    fn report_overlap(&self, segment: &Segment, end: Offset) -> Result<()> {
        let reader = segment.reader();
        let offsets = reader.valid_end_offset(end)?..end;
        let position = reader.approximate_position(offsets.start)?;
        let reason = format!("the segment overlaps the one at offset {end}, which may remain of an older copy");
        let reason = Corruption::Malformed { reason };
        self.dir.corruption.add(&CorruptRange { path: reader.path(), position, offsets, reason, was_durable: true });
        Ok(())
    }

    /// Durably records that the last segment lacks `lost`, so that the log can continue after those offsets.
    pub(crate) fn record_lost_tail(&self, state: &mut RecoveryState, lost: Range<Offset>) -> Result<()> {
        let Some(segment) = state.segments.last() else { return Ok(()) };
        let (position, reason) = state.corrupt_tail.take().unwrap_or((segment.size(), Corruption::Missing));
        // A replica does not mark the range as durable, because the lost records may never have been committed. The
        // node decides later whether to restore them.
        let was_durable = self.dir.kind != PartitionKind::Replica;
        self.dir.corruption.with_state(|known| known.findings.ranges.retain(|range| range.offsets.start < lost.start));
        let range = CorruptRange { path: segment.reader().path(), position, offsets: lost, reason, was_durable };
        self.dir.corruption.add(&range);
        self.dir.save_findings()
    }

    /// Merges the report with the earlier findings and saves them. Call this before updating the checkpoints or the
    /// inventory. Once they are updated, another recovery can no longer detect the loss.
    pub(crate) fn save_findings(&self, state: &RecoveryState) -> Result<()> {
        let tracker = &self.dir.corruption;
        let active_base = state.segments.last().map(Segment::base_offset);
        tracker.with_state(|CorruptionState { findings, .. }| {
            findings.replay_from = None;
            // Forget the ranges that were truncated from the end of the active segment.
            findings.ranges.retain(|range| range.offsets.start < state.end || range.segment() < active_base);
            if self.dir.kind.reports_losses() {
                findings.add_losses(&state.report);
            }
        });
        tracker.require_replay_after_repair();
        match self.dir.save_findings() {
            Err(error) if error.is_disk_full() && self.can_open_with_unsaved_findings() => Ok(()),
            result => result,
        }
    }

    /// A standalone log must open after a power loss even if the disk is full. A replica with a gap must fail instead:
    /// once its recovery point has passed the unsaved gap, it would forget it and rejoin the ISR without those records.
    fn can_open_with_unsaved_findings(&self) -> bool {
        let is_replica_with_gap =
            self.dir.kind == PartitionKind::Replica && !self.dir.corruption.findings().ranges.is_empty();
        !is_replica_with_gap && !self.dir.corruption.needs_repair()
    }

    /// If the inventory may list data that is gone, durably stops expecting that data before the log grows again.
    pub(crate) fn retract_lost_data(&self, state: &RecoveryState) -> Result<()> {
        let Some(writer) = &self.dir.inventory else { return Ok(()) };
        let report = &state.report;
        let has_all_writes = report.clean_shutdown || (self.writes == UnsyncedWrites::Survived && report.is_intact());
        // An empty active segment can be missing without any loss.
        let has_all_segments = self.inventory.active_base_offset() <= state.segments.last().map(Segment::base_offset);
        if has_all_writes && has_all_segments {
            return Ok(());
        }
        writer.retract_lost(&self.inventory, state.segment_sizes(), state.end)
    }

    /// Makes reads fail at the missing ranges, completes the report, and writes the inventory of the recovered log.
    pub(crate) fn finish(self, state: &mut RecoveryState) {
        let findings = self.dir.corruption.findings();
        let sealed = &state.segments[..state.segments.len().saturating_sub(1)];
        for range in &findings.ranges {
            let Some(base) = range.segment() else { continue };
            let Some(segment) = sealed.iter().find(|segment| segment.base_offset() == base) else { continue };
            // Retention and searches by timestamp do not notice a short file. Reads do only while the log has no gaps.
            let ends_early = range.position >= segment.size() && !range.offsets.is_empty();
            if range.is_missing() || ends_early {
                segment.reader().mark_incomplete();
            }
        }
        findings.add_to_report(&mut state.report);
        if let Some(writer) = &self.dir.inventory {
            let stored = if state.report.clean_shutdown { Some(&self.inventory) } else { None };
            let method = UpdateMethod::for_log(state.contiguous, state.segments.len());
            writer.record_segments(state.segment_sizes(), state.log_start, state.end, stored, method);
        }
    }
}

/// Returns an offset that separates the segments with data, whose base offsets are below it, from the segments that
/// have yet to be written.
fn first_unwritten_base(files: &[(Offset, u64)]) -> Offset {
    let Some(&(active_base, active_size)) = files.last() else { return Offset::ZERO };
    if active_size == 0 { active_base } else { active_base.plus(1) }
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

/// Returns whether a previously corrupt range has no corruption, and at least one batch has returned.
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
            contiguous: !state.expected.has_had_gaps,
            ..ReadBounds::default()
        };
        // Compaction may have removed all of the segment's batches above the log start offset.
        if range.segment() == Some(segment.base_offset()) && range.offsets.start <= state.log_start {
            has_batches |= range.is_missing() && segment.size() > range.position;
        }
        let end_in_segment = up_to.min(next_base_offset.unwrap_or(Offset::MAX));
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
