//! Executes the actions of a plan. `plan/action.rs` says what each one does, and why their order is safe.

use std::ops::Range;
use std::path::PathBuf;

use super::missing_epochs::store_completed_epochs;
use super::plan::EndPlan;
use super::plan::action::{EndAction, FileAction, TailAction};
use super::report::{CorruptRange, RecoveryReport};
use super::scan::RecoveringLog;
use super::segment_opener::SegmentOpener;
use super::segment_removal::{quarantine, remove_segment_files};
use crate::error::{Corruption, Error, Result};
use crate::partition::journal::JournalStamp;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::inventory::{Inventory, UpdateMethod};
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::metadata::sync_failed_marker;
use crate::partition::producers::snapshot_files;
use crate::partition::producers::state::ProducerState;
use crate::partition::tier::recovery::fit_tier_to_log;
use crate::segment::{Deletion, PENDING_LOG_SUFFIX, SegmentFileName};
use crate::storage::checkpoint::{lacked_space, skip_if_disk_full};
use crate::types::{LeaderEpoch, Offset};
use crate::util::{mutants, trace};

/// Changes the directory, and keeps the log in memory in step with it.
pub(super) struct Applier<'a> {
    pub(super) log: RecoveringLog<'a>,
    dir: &'a PartitionDir,
    opener: SegmentOpener<'a>,
    /// The stored list of segments, as it was before the first action.
    inventory: &'a Inventory,
    /// The files that tie journal entries to this partition. They remain only if the journal's replay was incomplete.
    journal_stamps: Vec<JournalStamp>,
    /// The file that has the first of the bytes that were cut.
    saved_tail: Option<PathBuf>,
}

impl<'a> Applier<'a> {
    pub(super) const fn new(
        log: RecoveringLog<'a>,
        opener: SegmentOpener<'a>,
        inventory: &'a Inventory,
        journal_stamps: Vec<JournalStamp>,
    ) -> Self {
        Self { log, dir: opener.dir, opener, inventory, journal_stamps, saved_tail: None }
    }

    pub(super) fn apply_file_action(&mut self, action: FileAction) -> Result<()> {
        let dir = self.dir;
        match action {
            FileAction::ResetFlags => dir.flags().write(PartitionFlags::UNKNOWN)?,
            FileAction::SaveLogStart => {
                skip_if_disk_full(dir.checkpoints.save_staged(CheckpointKind::LogStart))?;
            }
            FileAction::CreatePlaceholder(base) => self.create_placeholder(base)?,
            FileAction::ResetCheckpoint(kind) => {
                skip_if_disk_full(dir.checkpoints.write(kind, self.log.log_start))?;
            }
            FileAction::RecordLossOfAllSegments(offsets) => {
                dir.corruption.with_state(|state| {
                    state.findings.lost_offsets.get_or_insert(offsets);
                });
                skip_if_disk_full(dir.findings_store().save())?;
            }
            FileAction::CreateFlags(flags) => dir.flags().write(flags)?,
            FileAction::CreateFirstSegment(base) => self.create_first_segment(base)?,
            FileAction::StoreEpochs(epochs) => store_completed_epochs(dir, &epochs)?,
            FileAction::CutSegmentsAfter(torn) => self.cut_segments_after(torn)?,
        }
        Ok(())
    }

    pub(super) fn apply_tail_action(&mut self, action: TailAction) -> Result<()> {
        match action {
            TailAction::TrimZeros { position } => self.log.active_mut().truncate_zeros(position),
            TailAction::CutTail { position, reason } => self.cut_tail(position, &reason),
            TailAction::AdoptPending { base, len } => self.adopt_pending(base, len),
            TailAction::DeletePending { base } => {
                self.dir.remove(&SegmentFileName::new(base, PENDING_LOG_SUFFIX).to_string())?;
                // The offsets will be used again, so a power loss must not restore the file.
                self.dir.sync_directory()
            }
        }
    }

    /// Executes the last actions, and returns the log and the complete report.
    pub(super) fn apply_end(mut self, plan: EndPlan) -> Result<(RecoveringLog<'a>, RecoveryReport)> {
        let EndPlan { actions, mut report } = plan;
        report.segments_verified = self.log.segments_verified;
        report.bytes_verified = self.log.bytes_verified;
        if let Some(tail) = &mut report.truncated_tail {
            tail.saved_to = self.saved_tail.take();
        }
        for action in actions {
            self.apply_end_action(action, &mut report)?;
        }
        self.dir.corruption.findings().add_to_report(&mut report);
        Ok((self.log, report))
    }

    fn apply_end_action(&mut self, action: EndAction, report: &mut RecoveryReport) -> Result<()> {
        let dir = self.dir;
        let log = &mut self.log;
        match action {
            EndAction::SkipLostOffsets { offsets, position, reason, was_durable } => {
                let path = log.active().reader().path();
                self.skip_lost_offsets(&CorruptRange { path, position, offsets, reason, was_durable })?;
            }
            EndAction::DeleteObsolete(bases) => {
                for base in bases {
                    remove_segment_files(dir, base)?;
                }
                dir.sync_directory()?;
            }
            EndAction::RestartLog { obsolete } => report.quarantined = self.restart_log(&obsolete)?,
            EndAction::SaveFindings => self.save_findings(report)?,
            EndAction::RetractInventory => {
                if let Some(writer) = &dir.inventory {
                    writer.retract_lost(self.inventory, log.segment_sizes(), log.end)?;
                }
            }
            EndAction::RemoveLaterSnapshots => log.snapshots.remove_above(dir, log.end)?,
            EndAction::SyncLog { synced_end } => self.sync_log(synced_end)?,
            EndAction::RemoveJournalStamps => {
                for stamp in &self.journal_stamps {
                    stamp.remove(&*dir.storage)?;
                }
            }
            EndAction::ClearFailedSync => {
                sync_failed_marker::remove(dir)?;
                dir.sync_directory()?;
            }
            EndAction::LowerCheckpoint(kind, offset) => {
                let name = kind.file_name();
                trace::warn!(dir, "resetting {name} to {offset}, because it is beyond log end offset {}", log.end);
                dir.checkpoints.write(kind, offset)?;
                if kind == CheckpointKind::Cleaner {
                    log.cleaned_offset = Some(offset);
                }
            }
            EndAction::FitTierToLog => fit_tier_to_log(dir, log.log_start, log.end)?,
            EndAction::UpdateEpochs { start } => self.update_epochs(start)?,
            EndAction::FinishCreation => dir.finish_creation()?,
            EndAction::WriteInventory => self.write_inventory(None),
            EndAction::WriteInventoryIfChanged => self.write_inventory(Some(self.inventory)),
            EndAction::PruneSnapshots => log.snapshots.prune(dir, &log.readers()),
            EndAction::ExpireSavedTails => {
                let readers = log.readers();
                log.saved_tails.expire(dir, |base| readers.find(base).is_none());
            }
            EndAction::RecordActiveTxnChecksum => log.txn_checksums.record_active(dir, &log.readers()),
            EndAction::RecordMissingTxnChecksums => log.txn_checksums.record_missing(dir, &log.readers(), log.end),
        }
        Ok(())
    }

    fn create_placeholder(&mut self, base: Offset) -> Result<()> {
        let path = SegmentFileName::log(base).path_in(&self.dir.path);
        self.dir.storage.create(&path, 0).map_err(|error| Error::io("create", path, error))?;
        let index = self.log.segments.partition_point(|segment| segment.base_offset() < base);
        self.log.segments.insert(index, self.opener.open(base, 0)?);
        Ok(())
    }

    fn create_first_segment(&mut self, base: Offset) -> Result<()> {
        self.log.segments.push(self.opener.create(base)?);
        mutants::inject!(SKIPPED_DIRECTORY_SYNC, return Ok(()));
        self.dir.sync_unless_creating()
    }

    /// Moves all segments after the one at `torn` out of the log, because that segment has lost unsynced writes.
    fn cut_segments_after(&mut self, torn: Offset) -> Result<()> {
        let later = self.log.segments.split_off(self.log.segment_index(torn) + 1);
        let later_bases: Vec<_> = later.into_iter().map(|segment| segment.base_offset()).collect();
        let path = self.log.active().reader().path();
        trace::warn!(self.dir, path = &path, "cutting the later segments, because this one has lost unsynced writes");
        for &base in later_bases.iter().rev() {
            self.opener.replaced.insert(base);
            self.saved_tail = Some(self.log.saved_tails.move_segment(self.dir, base, torn)?);
        }
        self.dir.sync_directory()
    }

    fn cut_tail(&mut self, position: u64, reason: &Corruption) -> Result<()> {
        let log = &mut self.log;
        let index = log.segments.len() - 1;
        let segment = &mut log.segments[index];
        self.saved_tail = match log.saved_tails.copy_tail(self.dir, segment, position) {
            Ok(copy) => Some(copy),
            // Opening on a full disk takes priority over keeping a copy of unsynced data.
            Err(error) if lacked_space(&error) => None,
            Err(error) => return Err(error),
        };
        let path = segment.reader().path();
        let bytes = segment.size().saturating_sub(position);
        trace::warn!(self.dir, path = &path, error = reason, "truncating {bytes} bytes at position {position}");
        segment.truncate_bytes(position)
    }

    /// Makes the pending segment at `base` the active one. The earlier segments are synced before it gets its name.
    fn adopt_pending(&mut self, base: Offset, len: u64) -> Result<()> {
        self.rewrite_and_sync(Offset::ZERO)?;
        self.dir.sync_directory()?;
        let pending_path = SegmentFileName::new(base, PENDING_LOG_SUFFIX).path_in(&self.dir.path);
        self.dir.rename(&pending_path, &SegmentFileName::log(base).path_in(&self.dir.path))?;
        self.log.segments.push(self.opener.open(base, len)?);
        Ok(())
    }

    /// Saves `lost` as a finding, and starts a new segment after it, so that the lost offsets are not reused.
    fn skip_lost_offsets(&mut self, lost: &CorruptRange) -> Result<()> {
        let Range { start, end } = lost.offsets;
        self.dir.corruption.with_state(|state| state.findings.ranges.retain(|range| range.offsets.start < start));
        self.dir.corruption.add(lost);
        self.dir.findings_store().save()?;
        self.log.end = end;
        self.log.segments.push(self.opener.create(end)?);
        self.dir.sync_directory()
    }

    /// Replaces a log that ends below its start offset with an empty one that starts there. The segments are not
    /// deleted, but *quarantined*: kept under another name. Returns their new paths.
    fn restart_log(&mut self, obsolete: &[Offset]) -> Result<Vec<PathBuf>> {
        let dir = self.dir;
        let log = &mut self.log;
        let RecoveringLog { log_start, end, .. } = *log;
        trace::warn!(dir, "log end offset {end} is below log start offset {log_start}, restarting with an empty log");
        // Once the empty log exists, the next recovery could no longer tell that it has replaced another one.
        if dir.kind.reports_losses() {
            dir.corruption.with_state(|state| state.findings.restarted_at = Some(log_start));
            skip_if_disk_full(dir.findings_store().save())?;
        }
        let mut quarantined = Vec::new();
        for segment in log.segments.drain(..).rev() {
            if segment.size() > 0 {
                quarantine(dir, segment.base_offset(), &mut quarantined)?;
            } else {
                segment.reader().mark_deleted(0, Deletion::Recorded)?;
            }
            dir.sync_directory()?;
        }
        for &base in obsolete.iter().rev() {
            quarantine(dir, base, &mut quarantined)?;
            dir.sync_directory()?;
        }
        for path in &quarantined {
            trace::warn!(dir, path = path, "quarantined file because the log ends below its start offset");
        }
        // An older snapshot would bring back transactions whose markers were lost.
        log.snapshots.remove_all(dir)?;
        dir.sync_directory()?;
        log.segments.push(self.opener.create(log_start)?);
        dir.sync_directory()?;
        log.end = log_start;
        log.producers = ProducerState::default();
        Ok(quarantined)
    }

    /// Merges the losses in `report` with the earlier findings, and saves them.
    fn save_findings(&self, report: &RecoveryReport) -> Result<()> {
        let tracker = &self.dir.corruption;
        let active_base = self.log.active().base_offset();
        tracker.with_state(|state| {
            let findings = &mut state.findings;
            findings.replay_from = None;
            // Forget the ranges that were truncated from the end of the active segment.
            findings.ranges.retain(|range| {
                let is_in_active_segment = range.segment().is_some_and(|base| base >= active_base);
                let was_truncated = is_in_active_segment && range.offsets.start >= self.log.end;
                !was_truncated
            });
            if self.dir.kind.reports_losses() {
                findings.add_losses(report);
            }
        });
        tracker.require_replay_after_repair();
        match self.dir.findings_store().save() {
            Err(error) if error.is_disk_full() && self.can_open_with_unsaved_findings() => {}
            result => result?,
        }
        if let Some(lost) = &report.lost_offsets {
            trace::error!(self.dir, "lost synced records at offsets {}..{}", lost.start, lost.end);
        }
        Ok(())
    }

    /// A standalone log must open after a power loss even if the disk is full. A replica with a gap must fail instead:
    /// once its recovery point has passed the unsaved gap, it would forget it and rejoin the ISR without those records.
    fn can_open_with_unsaved_findings(&self) -> bool {
        let tracker = &self.dir.corruption;
        let is_replica_with_gap = self.dir.kind == PartitionKind::Replica && !tracker.findings().ranges.is_empty();
        !is_replica_with_gap && !tracker.needs_repair()
    }

    /// Makes the whole log durable, even if the partition requires no syncs. The previous process may have truncated a
    /// segment without syncing it, which leaves no trace. A power loss would then bring the removed records back.
    fn sync_log(&mut self, synced_end: Offset) -> Result<()> {
        let had_failed_sync = sync_failed_marker::exists(self.dir)?;
        self.rewrite_and_sync(synced_end)?;
        // Remove `sync-failed.taffrail` before the directory is synced, so that a power loss cannot restore it.
        if had_failed_sync {
            sync_failed_marker::remove(self.dir)?;
        }
        self.move_recovery_point_to_end()
    }

    /// Makes the segments durable. The records below `synced_end` are known to have been synced.
    ///
    /// After a failed fsync, later fsyncs only cover data that is written again. This always assumes such a failure,
    /// because the previous process may have been unable to record it. The bytes that may be unsynced are therefore
    /// read and written back before the sync.
    fn rewrite_and_sync(&mut self, synced_end: Offset) -> Result<()> {
        let RecoveringLog { unsynced_from, recovery_point, .. } = self.log;
        for (index, segment) in self.log.segments.iter_mut().enumerate().skip(unsynced_from.segment) {
            let mut start = unsynced_from.first_byte_in(index);
            if synced_end > recovery_point {
                start = start.max(segment.reader().approximate_position(synced_end)?);
            }
            segment.rewrite(start)?;
            segment.reader().sync()?;
        }
        Ok(())
    }

    /// The caller must have synced the segments.
    fn move_recovery_point_to_end(&mut self) -> Result<()> {
        let log = &mut self.log;
        // Sync the snapshots first. Once they are below the recovery point, no later recovery writes them again, so one
        // that a power loss has torn would stay torn.
        for offset in log.snapshots.unsynced() {
            match snapshot_files::sync(self.dir, offset) {
                Ok(_) => log.snapshots.mark_synced(&[offset]),
                Err(error) => snapshot_files::record_failure(self.dir, &error),
            }
        }
        self.dir.sync_directory()?;
        let result = self.dir.checkpoints.stage(CheckpointKind::RecoveryPoint, log.end);
        // Lowering the recovery point is required. Raising it only shortens the next recovery.
        if log.end < log.recovery_point {
            result?;
        } else {
            skip_if_disk_full(result)?;
        }
        Ok(())
    }

    fn update_epochs(&mut self, start: Option<LeaderEpoch>) -> Result<()> {
        let dir = self.dir;
        let log = &mut self.log;
        let previous = log.epochs.clone();
        // An epoch that starts exactly at the log end has no records yet, and is kept.
        log.epochs.truncate_from_end(log.end.plus(1));
        log.epochs.truncate_from_start(dir.tier.log_start().unwrap_or(log.log_start));
        if let Some(epoch) = start {
            log.epochs.assign(epoch, log.end);
        }
        // The flags remember a trimmed epoch, so that it is never reused.
        let highest_remembered = log.epochs.latest().max(log.flags.highest_epoch);
        if let Some(latest) = previous.latest()
            && highest_remembered.is_none_or(|remembered| remembered < latest)
        {
            log.flags.highest_epoch = Some(latest);
            dir.flags().write(log.flags)?;
        }
        if log.rebuilds_epochs && dir.is_offline() {
            // These epochs come from damaged batches. Without the file, the next recovery derives them again.
            dir.epoch_checkpoint.defer_write();
        } else if log.epochs != previous {
            dir.epoch_checkpoint.write_or_defer(log.epochs.entries())?;
        }
        Ok(())
    }

    /// Skips the write if it would repeat `stored`.
    fn write_inventory(&self, stored: Option<&Inventory>) {
        let Some(writer) = &self.dir.inventory else { return };
        let log = &self.log;
        let method = UpdateMethod::for_log(log.contiguous, log.segments.len());
        writer.record_segments(log.segment_sizes(), log.log_start, log.end, stored, method);
    }
}
