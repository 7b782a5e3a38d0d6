//! Loads a partition from disk and recovers it after a crash, like Kafka's `LogLoader`.
//!
//! 1. Clean up leftover files and replay any entries in the log's journal. Then read the checkpoints, leader epochs and
//!    flags, and compare the segments with the inventory (the stored list of expected segments).
//! 2. Verify the segment that contains the recovery point, and all later ones. After a clean shutdown, check only the
//!    active segment from its last index entry.
//! 3. Cut the unsynced tail at its first invalid batch, and delete segments below the log start offset.
//! 4. Rewrite the data above the recovery point, and sync it.
//! 5. After an unclean shutdown, start a new leader epoch unless the application manages epochs.
//!
//! # Invariants
//!
//! - Recovery can be interrupted and repeated. It changes nothing until the clean-shutdown file is removed, and a
//!   second run truncates the same bytes.
//! - The log ends at the first invalid batch that the crash explains (see `expected_log.rs`). The rest, including any
//!   later segments, is saved in `.cut-` files.
//! - A pending segment has no synced records. It is deleted unless the log reaches its base offset.
//! - All other corrupt ranges are reported and left in place. Reads fail there and can resume after them.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::expected_log::{CrashDamage, ExpectedLog};
use super::integrity_check::{IntegrityCheck, RecoveryCause};
use super::journal_replay::JournalContents;
use super::leftover_files::{DirectoryContents, clean_up_directory};
use super::merged_segments::{Merge, find_merges, replace_sources};
use super::replay::{LogPosition, RecoveryState, readers_of};
use super::report::{PossibleLoss, RecoveryReport, TruncatedTail};
use super::segment_split::SegmentSplit;
use super::stale_segments::find_stale_segments;
use super::stale_txn_indexes::remove_stale_txn_indexes;
use super::unsynced_tail::find_torn_segment;
use crate::clock::Clock;
use crate::config::{Durability, HighWatermarkMode, PartitionConfig};
use crate::error::{Corruption, Error, OtherError, Result};
use crate::partition::journal::JournalStamp;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::{CheckpointedOffsets, FlagsFile, PartitionDir, PartitionFlags};
use crate::partition::metadata::store::LogMetadata;
use crate::partition::metadata::timestamp_cache;
use crate::partition::producers::snapshot_files;
use crate::partition::producers::state::ProducerState;
use crate::partition::producers::state_manager::ProducerFiles;
use crate::partition::producers::txn_index_checksums::TxnIndexChecksums;
use crate::partition::published::{LogOffsets, LogSegments};
use crate::partition::segment_list::SegmentList;
use crate::partition::tier::recovery::{expect_unknown_loss, fit_tier_to_log};
use crate::partition::write::local_log::LocalLogFiles;
use crate::segment::{
    Deletion, InvalidTail, PENDING_LOG_SUFFIX, Segment, SegmentConfig, SegmentFileName, SegmentReader, TailCause,
};
use crate::storage::checkpoint::{lacked_space, skip_if_disk_full};
use crate::storage::directory::parent_of;
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedSet;
use crate::util::{mutants, trace};

/// The first offset of a partition that has no segment and no checkpoint.
const FIRST_OFFSET: Offset = Offset::ZERO;

/// The partition state that recovery produces, grouped by the component that takes it over. All records are synced.
pub(crate) struct LoadedLog {
    pub(crate) view: LogSegments,
    pub(crate) offsets: LogOffsets,
    pub(crate) segment_files: LocalLogFiles,
    pub(crate) metadata: LogMetadata,
    pub(crate) producers: ProducerState,
    pub(crate) producer_files: ProducerFiles,
    pub(crate) report: RecoveryReport,
}

/// The inputs for one run of recovery.
pub(crate) struct LogLoader<'a> {
    pub(crate) dir: &'a PartitionDir,
    pub(crate) config: &'a PartitionConfig,
    pub(crate) segment_config: &'a SegmentConfig,
    pub(crate) clock: &'a dyn Clock,
    /// On reopen, the segments that are already open. Their file handles are reused so that existing readers stay
    /// valid.
    pub(crate) open_segments: &'a [Arc<SegmentReader>],
    /// The base offsets of the segments that recovery has replaced by completing a compaction swap. Their old file
    /// handles must not be reused. The set is kept across failed attempts.
    pub(crate) replaced: &'a mut SortedSet<Offset>,
    pub(crate) clean_shutdown: bool,
    /// On reopen, the high watermark that the application last requested.
    pub(crate) requested_high_watermark: Option<Offset>,
}

/// Where the files of a partition come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// An earlier open has stored these flags.
    Existing(PartitionFlags),
    /// There are neither flags nor records.
    Created,
    /// There is a log without flags, as in the directory of a Kafka broker.
    Imported,
}

impl LogLoader<'_> {
    pub(crate) fn load(self) -> Result<LoadedLog> {
        let dir = self.dir;
        let result = self.recover();
        // The failed operation may have been an fsync, so tell the next recovery that unsynced data may be lost.
        if matches!(&result, Err(error @ (Error::Io { .. } | Error::Poisoned { .. })) if !error.is_shortage()) {
            dir.mark_failed_sync();
        }
        result
    }

    fn recover(mut self) -> Result<LoadedLog> {
        // Read the directory, and work out which data it should have.
        let mut ignored_files = Vec::new();
        let mut contents = self.prepare_directory(&mut ignored_files)?;
        let journal_stamps = std::mem::take(&mut contents.journal_stamps);
        let pending_files = std::mem::take(&mut contents.pending_files);
        let DirectoryContents { has_failed_sync, has_active_txn_index, .. } = contents;
        let has_lost_journal = self.has_lost_journal(&journal_stamps)?;
        let checkpoints = self.dir.read_checkpoints()?;
        let flags_file = self.read_flags_file()?;
        let stored_flags = flags_file.map(|file| file.flags);
        let cause = self.cause(&contents);
        if cause == RecoveryCause::Reopen {
            // After a failed write, the file may have another log start offset than the one that was read from memory.
            skip_if_disk_full(self.dir.save_staged_checkpoint(CheckpointKind::LogStart))?;
        }
        if cause != RecoveryCause::Reopen || self.dir.kind == PartitionKind::Metadata {
            self.dir.load_findings(flags_file.is_some_and(|file| file.requires_findings))?;
        }
        let integrity = IntegrityCheck::start(self.dir, &contents, cause)?;
        let expected = integrity.expect(&mut contents, checkpoints, stored_flags)?;
        ignored_files.extend(self.dir.reset_corrupt_checkpoints(expected.log_start)?);
        if contents.has_flags && cause != RecoveryCause::Reopen {
            ignored_files.extend(self.dir.corrupt_shared_checkpoint());
        }
        let obsolete = split_off_obsolete(&mut contents.segment_files, expected.log_start);
        let mut state = self.load_or_create_segments(contents, &checkpoints, stored_flags, expected, &integrity)?;
        state.report.ignored_files = ignored_files;

        // Verify the batches, and record any loss.
        state.check_last_epoch(self.dir)?;
        self.cut_after_torn_segment(&mut state)?;
        integrity.prepare(&mut state)?;
        let initial_flags = state.flags;
        let verified_from = self.verify_segments(&mut state, has_active_txn_index)?;
        for (base, len) in pending_files {
            self.recover_pending_segment(&mut state, verified_from, base, len)?;
        }
        state.forget_deleted_transactions(self.dir)?;
        if state.flags != initial_flags {
            self.dir.write_flags(state.flags)?;
        }
        integrity.check_segment_ends(&state)?;
        if self.dir.kind == PartitionKind::Metadata {
            self.check_no_loss(&state)?;
        }
        mutants::inject!(REUSED_OFFSET, state.discard_verified(verified_from)?);
        if has_lost_journal {
            state.report.suspect(PossibleLoss::Synced);
            self.record_unknown_loss(&mut state);
        }
        expect_unknown_loss(self.dir, &mut state, cause);
        self.handle_lost_tail(&mut state, &integrity)?;
        let end = self.resolve_log_end(&mut state, &obsolete)?;
        integrity.save_findings(&state)?;
        integrity.retract_lost_data(&state)?;
        if let Some(lost) = &state.report.lost_offsets {
            trace::error!(self.dir, "lost synced records at offsets {}..{}", lost.start, lost.end);
        }

        // Make the recovered log durable.
        state.snapshots.remove_above(self.dir, end)?;
        // Records below `synced_end` normally need no rewrite. However, that offset includes records that were durable
        // only in the journal, so it is trusted only if the journal was replayed and no sync has failed.
        let is_journal_replayed = journal_stamps.is_empty();
        let rewrite_from =
            if is_journal_replayed && !has_failed_sync { state.expected.synced_end } else { Offset::ZERO };
        self.sync_recovered(&mut state, verified_from, rewrite_from)?;
        // These stamps were the only evidence of a lost journal until the findings were saved.
        for stamp in &journal_stamps {
            stamp.remove(&*self.dir.storage)?;
        }
        if has_failed_sync && state.report.clean_shutdown {
            // An earlier open or close failed, but left no unsynced records to rewrite.
            self.dir.clear_failed_sync()?;
            self.dir.sync_directory()?;
        }

        // Adjust the metadata files to the recovered log.
        let cleaned_offset = self.repair_cleaner_checkpoint(checkpoints.cleaned_offset, &state)?;
        self.repair_high_watermark_checkpoint(&checkpoints, end)?;
        fit_tier_to_log(self.dir, state.log_start, end)?;
        self.recover_leader_epoch(&mut state, end)?;
        self.dir.finish_creation()?;
        integrity.finish(&mut state);
        self.finish(state, cleaned_offset)
    }

    fn cause(&self, contents: &DirectoryContents) -> RecoveryCause {
        // A directory that had to be created again does not count as closed cleanly, even if its log was.
        let is_empty = contents.segment_files.is_empty() && !contents.has_flags;
        if !self.open_segments.is_empty() {
            RecoveryCause::Reopen
        } else if self.clean_shutdown || (is_empty && self.dir.log_had_clean_shutdown()) {
            RecoveryCause::CleanShutdown
        } else {
            RecoveryCause::Crash
        }
    }

    /// Loads the segments, or creates the first one if there are none.
    fn load_or_create_segments(
        &self,
        contents: DirectoryContents,
        checkpoints: &CheckpointedOffsets,
        stored_flags: Option<PartitionFlags>,
        mut expected: ExpectedLog,
        integrity: &IntegrityCheck<'_>,
    ) -> Result<RecoveryState> {
        // The node detects a lost directory by itself.
        let may_have_lost_tail = expected.end > expected.known_end && contents.has_flags;
        if self.dir.kind == PartitionKind::Replica {
            // See `record_unknown_loss`.
            expected.end = expected.known_end;
        }
        let offsets = expected.log_start..expected.end;
        let has_no_segments = contents.segment_files.is_empty();
        let has_history = checkpoints.log_start.is_some() || offsets != (FIRST_OFFSET..FIRST_OFFSET);
        let log_start = offsets.start;
        let mut first_base = log_start;
        if has_no_segments && !offsets.is_empty() {
            self.record_loss_of_all_segments(offsets)?;
            // The empty segment takes the name of the lost one. Otherwise a restored file would seem to end below the
            // log start offset, and would be deleted.
            first_base = integrity.listed_active_base().map_or(log_start, |base| base.min(log_start));
        }
        let mut state = self.load_state(contents, checkpoints, stored_flags, expected, log_start)?;
        if has_no_segments && !has_history {
            // A new partition has nothing to recover.
            state.report.clean_shutdown = true;
        }
        if may_have_lost_tail {
            state.report.suspect(PossibleLoss::Unsynced);
        }
        if state.segments.is_empty() {
            state.segments.push(self.create_segment(first_base)?);
            self.sync_first_segment()?;
        }
        Ok(state)
    }

    /// Saves the loss before recovery creates the files that would hide it from the next recovery.
    fn record_loss_of_all_segments(&self, offsets: Range<Offset>) -> Result<()> {
        if self.dir.kind.reports_losses() {
            self.dir.corruption.with_state(|state| {
                state.findings.lost_offsets.get_or_insert(offsets);
            });
            skip_if_disk_full(self.dir.save_findings())?;
        }
        Ok(())
    }

    /// Reports any durable records that are missing from the end of the log. Starts a new segment after them, so
    /// that their offsets are not reused and they can still be restored.
    fn handle_lost_tail(&self, state: &mut RecoveryState, integrity: &IntegrityCheck<'_>) -> Result<()> {
        let missing = state.end.max(state.log_start)..state.expected.end;
        if missing.is_empty() {
            return Ok(());
        }
        state.record_lost(missing.clone());
        if self.dir.kind != PartitionKind::Metadata {
            integrity.record_lost_tail(state, missing)?;
            state.end = state.expected.end;
            state.segments.push(self.create_segment(state.end)?);
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Records that an unknown number of records is missing after the last valid batch. At least one offset counts as
    /// lost. A replica leaves the loss to the controller instead, because no other replica may ever have that offset.
    fn record_unknown_loss(&self, state: &mut RecoveryState) {
        state.report.suspect(PossibleLoss::Unsynced);
        if self.dir.kind != PartitionKind::Replica {
            state.expect_more(1);
        }
    }

    /// If a sealed segment has lost unsynced writes, moves the later segments out of the log. That makes it the active
    /// segment, whose tail is cut when it is verified.
    fn cut_after_torn_segment(&mut self, state: &mut RecoveryState) -> Result<()> {
        let files = state.segment_sizes();
        let torn =
            find_torn_segment(&*self.dir.storage, &self.dir.path, &files, &state.expected, state.epochs.entries())?;
        let Some(torn_base) = torn else { return Ok(()) };
        let torn_index = state.segment_index(torn_base);
        state.segments.truncate(torn_index + 1);
        let torn = &state.segments[torn_index];
        let mut tail = TruncatedTail {
            path: torn.reader().path(),
            position: torn.size(),
            bytes: 0,
            reason: Corruption::Missing,
            saved_to: None,
        };
        trace::warn!(
            self.dir,
            path = &tail.path,
            "cutting the later segments, because this one has lost unsynced writes"
        );
        for &(base, len) in files[torn_index + 1..].iter().rev() {
            self.replaced.insert(base);
            tail.saved_to = Some(state.saved_tails.move_segment(self.dir, base, torn_base)?);
            tail.bytes += len;
        }
        self.dir.sync_directory()?;
        state.report.truncated_tail = Some(tail);
        state.report.suspect(PossibleLoss::Unsynced);
        state.report.clean_shutdown = false;
        Ok(())
    }

    /// Removes leftover files and the sources of merged segments, and replays the journal. If the directory came from a
    /// Kafka broker and is opened for the first time, also splits the segments whose offsets do not fit in an index
    /// entry. Sets stale segments aside, and adds their new paths to `ignored_files`.
    ///
    /// Journal stamps remain only if the active segment or a file of the journal is missing.
    fn prepare_directory(&mut self, ignored_files: &mut Vec<PathBuf>) -> Result<DirectoryContents> {
        let mut contents = self.clean_up_and_list()?;
        if !contents.journal_stamps.is_empty() {
            self.replay_journal(&contents.journal_stamps)?;
            contents = self.clean_up_and_list()?;
        }
        if self.cause(&contents) == RecoveryCause::Reopen {
            return Ok(contents);
        }
        loop {
            let (stale, merges) = self.find_overlaps(&contents)?;
            if !stale.is_empty() {
                self.set_aside_stale_segments(&stale, ignored_files)?;
            } else if !merges.is_empty() {
                let set_aside = |base| self.dir.quarantine(base, &mut Vec::new());
                for merge in &merges {
                    replace_sources(self.dir, &mut contents.snapshots, merge, self.segment_config, &set_aside)?;
                }
            } else if !contents.has_flags
                && let Some(split) = SegmentSplit::find(self.dir, &contents.segment_files, self.segment_config)?
            {
                split.commit(self.dir, &mut contents.snapshots)?;
            } else {
                let removed = remove_stale_txn_indexes(self.dir, &contents)?;
                if removed.is_empty() {
                    return Ok(contents);
                }
                // After a crash, such an index may merely be torn.
                if self.clean_shutdown {
                    ignored_files.extend(removed);
                }
            }
            contents = self.clean_up_and_list()?;
        }
    }

    fn clean_up_and_list(&mut self) -> Result<DirectoryContents> {
        let mut replaced = SortedSet::new();
        let result = clean_up_directory(self.dir, &mut replaced, &|base, len| self.open_segment(base, len));
        self.replaced.extend(replaced);
        result
    }

    /// Returns the base offsets of the stale segments, and the merged segments.
    fn find_overlaps(&self, contents: &DirectoryContents) -> Result<(Vec<Offset>, Vec<Merge>)> {
        let files = &contents.segment_files;
        if files.len() < 2 {
            return Ok((Vec::new(), Vec::new()));
        }
        let storage = &*self.dir.storage;
        let inventory = Inventory::read(storage, &self.dir.path)?;
        let stale = find_stale_segments(storage, &self.dir.path, files, &inventory)?;
        let merges = find_merges(storage, &self.dir.path, files, contents.has_flags, &inventory)?;
        Ok((stale, merges))
    }

    fn set_aside_stale_segments(&self, stale: &[Offset], new_paths: &mut Vec<PathBuf>) -> Result<()> {
        // The first segment can be the only evidence that the later ones are stale, so it goes last.
        for &base in stale.iter().rev() {
            trace::warn!(self.dir, "setting aside segment {base}, which remains of an older copy");
            self.dir.remove(&SegmentFileName::new(base, ".snapshot").to_string())?;
            self.dir.quarantine(base, new_paths)?;
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Returns whether records may have been lost with the journal, given the stamps that remain after the replay.
    fn has_lost_journal(&self, remaining: &[JournalStamp]) -> Result<bool> {
        if remaining.is_empty() {
            return Ok(false);
        }
        // Records are written to the segments before the journal. Only a reboot can lose those writes.
        let storage = &*self.dir.storage;
        let inventory = Inventory::read(storage, &self.dir.path)?;
        Ok(!inventory.is_from_current_boot(storage))
    }

    fn log_directory(&self) -> &Path {
        parent_of(&self.dir.path).unwrap_or(Path::new("."))
    }

    /// Replays this partition's journal entries. A log replays the entries of all its partitions when it starts. This
    /// is therefore needed only if that replay failed, on a reopen, or if the partition is opened without its log.
    fn replay_journal(&self, stamps: &[JournalStamp]) -> Result<()> {
        let storage = &*self.dir.storage;
        let contents = JournalContents::read(storage, self.log_directory(), stamps)?;
        let open_file = |base| {
            let is_current = |reader: &&Arc<SegmentReader>| reader.base_offset() == base && !reader.is_deleted();
            self.open_segments.iter().find(is_current).map(|reader| Arc::clone(reader.log_file()))
        };
        for stamp in stamps {
            contents.replay(storage, stamp, &open_file)?;
        }
        Ok(())
    }

    fn delete_below_log_start(&self, obsolete: &[(Offset, u64)]) -> Result<()> {
        if obsolete.is_empty() {
            return Ok(());
        }
        for (base, _) in obsolete {
            self.dir.remove_segment_files(*base)?;
        }
        self.dir.sync_directory()
    }

    /// Opens the segments and reads the remaining metadata files, without verifying any batch.
    fn load_state(
        &self,
        contents: DirectoryContents,
        checkpoints: &CheckpointedOffsets,
        stored_flags: Option<PartitionFlags>,
        mut expected: ExpectedLog,
        log_start: Offset,
    ) -> Result<RecoveryState> {
        let DirectoryContents { segment_files, snapshots, saved_tails, .. } = contents;
        // A crash during creation can leave an empty first segment without a flags file.
        let has_only_initial_segment = segment_files.iter().all(|file| *file == (FIRST_OFFSET, 0));
        let origin = match stored_flags {
            Some(flags) => Origin::Existing(flags),
            None if log_start == FIRST_OFFSET && has_only_initial_segment => Origin::Created,
            None => Origin::Imported,
        };
        let flags = self.ensure_flags(origin)?;
        let epochs = self.read_valid_epochs()?;
        let imported = origin == Origin::Imported;
        let rebuild_epochs = imported || epochs.entries().is_empty();
        let mut segments = Vec::with_capacity(segment_files.len());
        for (base, len) in segment_files {
            segments.push(self.open_segment(base, len)?);
        }
        if origin == Origin::Created {
            expected.has_had_gaps = false;
        }
        Ok(RecoveryState {
            segments,
            log_start,
            end: log_start,
            high_watermark: self.known_high_watermark(checkpoints).max(log_start),
            recovery_point: checkpoints.recovery_point.unwrap_or(log_start).max(log_start),
            replay_from: None,
            corrupt_tail: None,
            contiguous: !expected.has_had_gaps && !self.config.cleanup_policy.compacts(),
            expected,
            saved_tails,
            epochs,
            rebuild_epochs,
            flags,
            producers: ProducerState::default(),
            snapshots,
            txn_checksums: if flags.has_transactions {
                TxnIndexChecksums::read(self.dir)?
            } else {
                TxnIndexChecksums::default()
            },
            now: self.clock.wall(),
            report: RecoveryReport { clean_shutdown: self.clean_shutdown, imported, ..RecoveryReport::default() },
        })
    }

    /// Returns the partition's flags, and creates their file if there is none.
    fn ensure_flags(&self, origin: Origin) -> Result<PartitionFlags> {
        let flags = match origin {
            Origin::Existing(flags) => return Ok(flags),
            Origin::Imported => PartitionFlags::UNKNOWN,
            Origin::Created => {
                // Most partitions in a log get an idempotent producer. Setting a flag later costs three more fsyncs.
                let expects_producers = matches!(self.dir.kind, PartitionKind::Standalone | PartitionKind::Replica);
                let has_unsynced_rolls = match self.config.durability {
                    Durability::Os => true,
                    Durability::Auto => self.dir.kind == PartitionKind::Replica,
                    Durability::Sync => false,
                };
                PartitionFlags { has_producers: expects_producers, has_unsynced_rolls, ..PartitionFlags::NONE }
            }
        };
        self.dir.write_flags(flags)?;
        Ok(flags)
    }

    /// Returns the offset below which any recovered record is committed.
    fn known_high_watermark(&self, checkpoints: &CheckpointedOffsets) -> Offset {
        match self.config.high_watermark_mode {
            HighWatermarkMode::Automatic => Offset::MAX,
            HighWatermarkMode::Manual => {
                self.requested_high_watermark.or(checkpoints.high_watermark).unwrap_or_default()
            }
        }
    }

    /// Lowers the checkpoint of a manual high watermark if it is beyond the log end, so that the next recovery does not
    /// treat new records as committed.
    fn repair_high_watermark_checkpoint(&self, checkpoints: &CheckpointedOffsets, end: Offset) -> Result<()> {
        if self.config.high_watermark_mode == HighWatermarkMode::Manual && checkpoints.high_watermark > Some(end) {
            self.dir.write_checkpoint(CheckpointKind::HighWatermark, end)?;
        }
        Ok(())
    }

    /// Reads the epoch checkpoint. A missing or invalid one counts as empty, and is rebuilt from the log.
    fn read_valid_epochs(&self) -> Result<LeaderEpochCache> {
        let epochs = LeaderEpochCache::from_entries(self.dir.read_epochs()?.unwrap_or_default());
        if let Err(reason) = &epochs {
            trace::warn!(self.dir, error = &reason, "rebuilding invalid leader epoch checkpoint from the log");
        }
        Ok(epochs.unwrap_or_default())
    }

    /// Reads the flags, replacing a corrupt file with [`PartitionFlags::UNKNOWN`].
    fn read_flags_file(&self) -> Result<Option<FlagsFile>> {
        match FlagsFile::read(&*self.dir.storage, &self.dir.path) {
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn!(self.dir, path = &path, error = &reason, "resetting corrupt partition flags");
                self.dir.write_flags(PartitionFlags::UNKNOWN)?;
                Ok(Some(FlagsFile {
                    flags: PartitionFlags::UNKNOWN,
                    requires_findings: false,
                    requires_tier_file: self.dir.tier.requires_file(),
                }))
            }
            other => other,
        }
    }

    /// Opens a segment, reusing an existing reader unless its file was replaced, or it knows the file by another name.
    fn open_segment(&self, base: Offset, len: u64) -> Result<Segment> {
        if let Ok(index) = self.open_segments.binary_search_by_key(&base, |reader| reader.base_offset()) {
            let reader = &self.open_segments[index];
            // If another program has truncated the file, the handle's memory map extends past its end.
            let is_truncated = len < reader.size() && reader.log_file().len().is_ok_and(|known| len < known);
            if !is_truncated && !self.replaced.contains(&base) && reader.has_final_names() {
                return Segment::reopen_for_recovery(reader);
            }
        }
        Segment::load(&self.dir.storage, &self.dir.path, base, len, self.segment_config)
    }

    fn create_segment(&self, base: Offset) -> Result<Segment> {
        Segment::create_unsynced(&self.dir.storage, &self.dir.path, base, self.segment_config, self.clock.wall())
    }

    /// Makes the directory entry of a newly created first segment durable.
    fn sync_first_segment(&self) -> Result<()> {
        mutants::inject!(SKIPPED_DIRECTORY_SYNC, return Ok(()));
        self.dir.sync_unless_creating()
    }

    /// Verifies the part of the log that needs it. Returns the position from which the log may be unsynced.
    fn verify_segments(&self, state: &mut RecoveryState, has_active_txn_index: bool) -> Result<LogPosition> {
        let last = state.segments.len() - 1;
        let epochs_are_unknown = state.epochs.entries().is_empty();
        if state.report.clean_shutdown && !epochs_are_unknown && state.replay_from.is_none() {
            if let Some(end) = confirmed_clean_end(state, &state.segments[last], has_active_txn_index)? {
                state.end = end;
                state.rebuild_producers(self.dir, end)?;
                return Ok(LogPosition { segment: last, byte: state.segments[last].size() });
            }
            trace::warn!(self.dir, "active segment changed after a clean shutdown, running recovery");
        }
        let active = &state.segments[last];
        if state.report.clean_shutdown && active.size() > 0 {
            // A log that was truncated to its start has no epochs, although its segment can hold deleted records.
            let end = if epochs_are_unknown { confirmed_clean_end(state, active, has_active_txn_index)? } else { None };
            state.report.clean_shutdown = end == Some(state.log_start);
        }
        let verify_from = state.recovery_point.min(state.replay_from.unwrap_or(Offset::MAX));
        let first = if epochs_are_unknown { 0 } else { state.segment_index(verify_from) };
        let apply_from = state.first_offset_to_apply(self.dir, first)?;
        state.rewind_producers(self.dir, apply_from)?;
        self.scan_segments(state, first, apply_from)?;
        if epochs_are_unknown { Ok(LogPosition::start_of_segment(0)) } else { state.recovery_point_position() }
    }

    /// Verifies the segments from index `first` onwards, and truncates an invalid tail. The producer state must cover
    /// the log below `apply_from`.
    fn scan_segments(&self, state: &mut RecoveryState, first: usize, apply_from: Offset) -> Result<()> {
        for index in first..state.segments.len() {
            if index > first {
                state.write_snapshot(self.dir, index);
            }
            let scan = state.verify_segment(self.dir, index, apply_from)?;
            if let Some(tail) = scan.invalid_tail {
                self.truncate_tail(state, index, &tail)?;
            }
        }
        // The scan has rebuilt the transaction indexes. In a compacted log, their entries can differ from the old ones.
        state.txn_checksums.record_rebuilt(self.dir, &readers_of(&state.segments));
        if state.replay_from.is_some() {
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Adds the pending segment at `base`, which has `len` bytes, to the verified log if it continues that log.
    /// Otherwise deletes it. `from` is the position from which the log may be unsynced.
    fn recover_pending_segment(
        &self,
        state: &mut RecoveryState,
        from: LogPosition,
        base: Offset,
        len: u64,
    ) -> Result<()> {
        let name = SegmentFileName::new(base, PENDING_LOG_SUFFIX).to_string();
        let index = state.segments.len();
        let continues_log = len > 0 && state.end == base && state.segments[index - 1].base_offset() < base;
        if !continues_log {
            // The offsets will be used again, so sync the removal. Otherwise, a power loss could restore the file.
            self.dir.remove(&name)?;
            return self.dir.sync_directory();
        }
        state.report.clean_shutdown = false;
        // The earlier segments must be durable before the rename is. See `sync_recovered` for why they are rewritten.
        for earlier in from.segment..index {
            let segment = &mut state.segments[earlier];
            segment.rewrite(from.first_byte_in(earlier))?;
            segment.reader().sync()?;
        }
        self.dir.sync_directory()?;
        self.dir.rename(&self.dir.join(&name), &SegmentFileName::log(base).path_in(&self.dir.path))?;
        state.segments.push(self.open_segment(base, len)?);
        state.write_snapshot(self.dir, index);
        self.scan_segments(state, index, base)
    }

    /// Cuts the invalid tail of a segment, unless the tail held durable records that may still be restored.
    fn truncate_tail(&self, state: &mut RecoveryState, index: usize, tail: &InvalidTail) -> Result<()> {
        let path = state.segments[index].reader().path();
        let position = tail.position;
        let reason = tail.reason.clone();
        if let Some(magic) = tail.legacy_magic {
            return Err(Error::Other(OtherError::LegacyFormat { path, position, magic }));
        }
        self.estimate_loss(state, index, tail);
        let is_active = index + 1 == state.segments.len();
        let is_corruption = is_active && state.expected.crash_damage_at(state.end) == CrashDamage::None;
        if is_corruption && self.dir.kind == PartitionKind::Metadata {
            return Err(Error::Corrupt { path, position, offsets: state.end..state.expected.end, reason });
        }
        let segment = &mut state.segments[index];
        if tail.all_zeros {
            return segment.truncate_zeros(position);
        }
        if is_corruption {
            // After a crash, the tail can hold acknowledged records beyond the expected end. They keep their offsets,
            // so that they can be restored. A replica gets them from the others instead.
            if let Some(end) = tail.apparent_end
                && !self.clean_shutdown
                && self.dir.kind != PartitionKind::Replica
            {
                state.expected.end = state.expected.end.max(end);
            }
            state.corrupt_tail = Some((position, reason));
            return Ok(());
        }
        let saved_to = match state.saved_tails.copy_tail(self.dir, segment, position) {
            Ok(copy) => Some(copy),
            // Opening on a full disk takes priority over keeping a copy of unsynced data.
            Err(error) if lacked_space(&error) => None,
            Err(error) => return Err(error),
        };
        let bytes_in_later_segments = state.report.truncated_tail.as_ref().map_or(0, |later| later.bytes);
        let bytes = segment.size().saturating_sub(position) + bytes_in_later_segments;
        trace::warn!(self.dir, path = &path, error = &reason, "truncating {bytes} bytes at position {position}");
        state.report.truncated_tail = Some(TruncatedTail { path, position, bytes, reason, saved_to });
        state.report.clean_shutdown = false;
        segment.truncate_bytes(position)
    }

    /// Records what may have been lost with the invalid tail of the segment at `index`.
    fn estimate_loss(&self, state: &mut RecoveryState, index: usize, tail: &InvalidTail) {
        if tail.reason == Corruption::Unreadable {
            // After a crash, the number of records is unknown. Leave room for one per byte, so that they keep their
            // offsets if they become readable again. A replica gets them from the others instead.
            let bytes = state.segments[index].size() - tail.position;
            state.expect_more(if self.clean_shutdown || self.dir.kind == PartitionKind::Replica { 1 } else { bytes });
            state.report.suspect(PossibleLoss::Unsynced);
            return;
        }
        match (state.expected.crash_damage_at(state.end), &tail.cause) {
            (CrashDamage::None, _) | (_, TailCause::InterruptedWrite) => {}
            // The damage is in a deleted batch, and the synced offset shows that no acknowledged record follows it.
            (CrashDamage::LastWrite, TailCause::Other)
                if state.end < state.log_start && self.acknowledges_after_sync() => {}
            (CrashDamage::LastWrite, TailCause::Other) => self.record_unknown_loss(state),
            // The records may have been acknowledged without a sync.
            (CrashDamage::LastWrite | CrashDamage::Any, _) => {
                if self.config.durability != Durability::Sync {
                    state.report.suspect(PossibleLoss::Unsynced);
                }
            }
        }
    }

    fn acknowledges_after_sync(&self) -> bool {
        self.config.durability != Durability::Os && self.dir.kind != PartitionKind::Replica
    }

    /// Fails if synced records are corrupt or missing.
    fn check_no_loss(&self, state: &RecoveryState) -> Result<()> {
        if let Some(range) = self.dir.corruption.findings().ranges.iter().find(|range| range.was_durable) {
            return Err(range.to_error());
        }
        let offsets = state.end..state.expected.end.max(state.log_start);
        if offsets.is_empty() {
            return Ok(());
        }
        let reason =
            Corruption::Malformed { reason: format!("the log ends here but was synced up to offset {}", offsets.end) };
        let (path, position) = match state.segments.last() {
            Some(segment) => (segment.reader().path(), segment.size()),
            None => (self.dir.path.clone(), 0),
        };
        Err(Error::Corrupt { path, position, offsets, reason })
    }

    /// Returns the log end offset and deletes the `obsolete` segments. If the log ends below its start offset,
    /// quarantines all segments instead, and starts an empty log at the log start offset.
    ///
    /// The log is synced up to its start offset, so either records were lost or the checkpoint is corrupt. Kafka deletes
    /// the segments in both cases. In the second one that would lose the whole log, so the files are kept and reported.
    fn resolve_log_end(&self, state: &mut RecoveryState, obsolete: &[(Offset, u64)]) -> Result<Offset> {
        let end = state.end;
        if end >= state.log_start {
            self.delete_below_log_start(obsolete)?;
            return Ok(end);
        }
        trace::warn!(
            self.dir,
            "log end offset {end} is below log start offset {}, restarting with an empty log",
            state.log_start
        );
        for segment in state.segments.drain(..).rev() {
            if segment.size() > 0 {
                self.dir.quarantine(segment.base_offset(), &mut state.report.quarantined)?;
            } else {
                segment.reader().mark_deleted(0, Deletion::Recorded)?;
            }
            self.dir.sync_directory()?;
        }
        for (base, _) in obsolete.iter().rev() {
            self.dir.quarantine(*base, &mut state.report.quarantined)?;
            self.dir.sync_directory()?;
        }
        for path in &state.report.quarantined {
            trace::warn!(self.dir, path = path, "quarantined file because the log ends below its start offset");
        }
        // An older snapshot would bring back transactions whose markers were lost.
        state.snapshots.remove_all(self.dir)?;
        self.dir.sync_directory()?;
        state.segments.push(self.create_segment(state.log_start)?);
        self.dir.sync_directory()?;
        state.end = state.log_start;
        state.report.restarted_at = Some(state.log_start);
        state.producers = ProducerState::default();
        Ok(state.log_start)
    }

    /// Makes the recovered data durable.
    ///
    /// Even a partition that requires no syncs needs this. The previous process may have truncated a segment without
    /// syncing it, which leaves no trace. A power loss would then bring the removed records back.
    ///
    /// `from` is the position from which the log may be unsynced according to the checkpoint. The records below
    /// `rewrite_from` are known to have been synced since that checkpoint was written.
    fn sync_recovered(&self, state: &mut RecoveryState, from: LogPosition, rewrite_from: Offset) -> Result<()> {
        if state.report.clean_shutdown {
            return Ok(());
        }
        let had_failed_sync = self.dir.has_failed_sync()?;
        // After a failed fsync, later fsyncs only cover data that is written again. Always assume such a failure,
        // because the previous process may have been unable to record it.
        for (index, segment) in state.segments.iter_mut().enumerate().skip(from.segment) {
            let mut start = from.first_byte_in(index);
            if rewrite_from > state.recovery_point {
                start = start.max(segment.reader().approximate_position(rewrite_from)?);
            }
            segment.rewrite(start)?;
            segment.reader().sync()?;
        }
        // Remove `sync-failed.taffrail` before the directory is synced, so that a power loss cannot restore it.
        if had_failed_sync {
            self.dir.clear_failed_sync()?;
        }
        self.move_recovery_point_to_end(state)
    }

    /// The segments must be synced.
    fn move_recovery_point_to_end(&self, state: &mut RecoveryState) -> Result<()> {
        let end = state.end;
        // No later recovery would replace a snapshot below the recovery point that a power loss has torn.
        for offset in state.snapshots.unsynced() {
            match snapshot_files::sync(self.dir, offset) {
                Ok(_) => state.snapshots.mark_synced(&[offset]),
                Err(error) => snapshot_files::record_failure(self.dir, &error),
            }
        }
        self.dir.sync_directory()?;
        let result = self.dir.stage_checkpoint(CheckpointKind::RecoveryPoint, end);
        // Lowering the recovery point is required. Raising it only shortens the next recovery.
        if end < state.recovery_point {
            result?;
        } else {
            skip_if_disk_full(result)?;
        }
        Ok(())
    }

    /// Resets a cleaner checkpoint that is beyond the log end, so that new records are not treated as compacted.
    fn repair_cleaner_checkpoint(&self, cleaned: Option<Offset>, state: &RecoveryState) -> Result<Option<Offset>> {
        let RecoveryState { log_start, end, .. } = *state;
        let Some(cleaned) = cleaned else { return Ok(None) };
        if cleaned <= end {
            return Ok(Some(cleaned));
        }
        trace::warn!(self.dir, "resetting cleaner checkpoint {cleaned}, which is beyond log end offset {end}");
        self.dir.write_checkpoint(CheckpointKind::Cleaner, log_start)?;
        Ok(Some(log_start))
    }

    /// Trims the leader epochs to the recovered log. Starts an epoch if there has never been one, or after an unclean
    /// shutdown if the high watermark is automatic.
    fn recover_leader_epoch(&self, state: &mut RecoveryState, end: Offset) -> Result<()> {
        let previous_entries = state.epochs.entries().to_vec();
        // Readers may have seen an epoch whose records were lost, so it must not be reused. An epoch that starts
        // exactly at the log end has no records yet and is kept.
        let highest_epoch = state.epochs.latest().max(state.flags.highest_epoch);
        state.epochs.truncate_from_end(end.plus(1));
        let log_start = self.dir.tier.log_start().unwrap_or(state.log_start);
        state.epochs.truncate_from_start(log_start);
        let manages_epochs = self.config.high_watermark_mode == HighWatermarkMode::Automatic;
        let next = match highest_epoch {
            // A cluster assigns all leader epochs, including the first.
            None if self.dir.kind == PartitionKind::Replica => None,
            None => Some(LeaderEpoch(0)),
            Some(LeaderEpoch(latest)) if manages_epochs && !state.report.clean_shutdown => {
                latest.checked_add(1).map(LeaderEpoch)
            }
            // The trimming has removed every entry, so continue the highest epoch.
            Some(latest) if manages_epochs && state.epochs.latest().is_none() => Some(latest),
            Some(_) => None,
        };
        if let Some(epoch) = next {
            state.epochs.assign(epoch, end);
            state.report.new_leader_epoch = if state.report.clean_shutdown { None } else { Some(epoch) };
        }
        let is_persisted = state.epochs.latest() >= highest_epoch || state.flags.highest_epoch >= highest_epoch;
        if !is_persisted {
            state.flags.highest_epoch = highest_epoch;
            self.dir.write_flags(state.flags)?;
        }
        if state.rebuild_epochs && self.dir.is_offline() {
            // These epochs come from damaged batches. Without the file, the next recovery derives them again.
            self.dir.defer_epochs();
        } else if state.epochs.entries() != previous_entries {
            self.dir.write_or_defer_epochs(state.epochs.entries())?;
        }
        Ok(())
    }

    /// Assembles the result of recovery.
    fn finish(self, state: RecoveryState, cleaned_offset: Option<Offset>) -> Result<LoadedLog> {
        let log_end = state.end;
        let RecoveryState {
            mut segments,
            high_watermark,
            log_start,
            contiguous,
            epochs,
            flags,
            mut producers,
            mut snapshots,
            mut txn_checksums,
            mut saved_tails,
            report,
            ..
        } = state;
        let readers = SegmentList::from(readers_of(&segments));
        timestamp_cache::load(self.dir, &readers);
        snapshots.prune(self.dir, &readers);
        if report.restarted_at.is_none() {
            saved_tails.expire(self.dir, |base| readers.find(base).is_none());
        }
        if flags.has_transactions && !report.clean_shutdown {
            txn_checksums.record_active(self.dir, &readers);
        }
        if flags.has_transactions {
            txn_checksums.record_missing(self.dir, &readers, log_end);
        }
        let active = segments.pop().ok_or(Error::Internal { reason: "recovery left no active segment" })?;
        let high_watermark = high_watermark.min(log_end);
        let last_stable = producers.update_last_stable(high_watermark).max(log_start);
        let view = LogSegments {
            segments: readers,
            local_log_start: log_start,
            tier_start: self.dir.tier.log_start(),
            epochs: epochs.entries().to_vec(),
            contiguous,
        };
        let offsets = LogOffsets { log_end, high_watermark, last_stable };
        let epoch = epochs.latest().max(flags.highest_epoch).unwrap_or_default();
        if !report.clean_shutdown && log_start < log_end {
            trace::info!(self.dir, "recovered offsets {log_start}..{log_end} after an unclean shutdown");
        }
        trace::debug!(self.dir, "opened partition with offsets {log_start}..{log_end}: {report:?}");
        Ok(LoadedLog {
            view,
            offsets,
            segment_files: LocalLogFiles::new(active, saved_tails),
            metadata: LogMetadata { epochs, epoch, flags, cleaned_offset },
            producers,
            producer_files: ProducerFiles { snapshots, txn_checksums },
            report,
        })
    }
}

/// Removes the segments that lie entirely below `log_start` from `files`, and returns them. The last one always stays.
/// They are only deleted once the log is known to reach its start offset.
fn split_off_obsolete(files: &mut Vec<(Offset, u64)>, log_start: Offset) -> Vec<(Offset, u64)> {
    let obsolete_count = files.partition_point(|(base, _)| *base <= log_start).saturating_sub(1);
    files.drain(..obsolete_count).collect()
}

/// Returns the log end offset after a clean shutdown, or `None` if the active segment seems to have changed since. The
/// offset is read from unverified batch headers, so the other files must confirm it.
fn confirmed_clean_end(state: &RecoveryState, active: &Segment, has_txn_index: bool) -> Result<Option<Offset>> {
    let Some(end) = active.reader().clean_end_offset()? else { return Ok(None) };
    if end < state.recovery_point {
        return Ok(None);
    }
    let was_recorded_on_close = state.expected.end > Offset::ZERO;
    if was_recorded_on_close && end != state.expected.end {
        return Ok(None);
    }
    // An index that is newer than the segment would hide the records that get those offsets next.
    if has_txn_index && last_indexed_abort(active)?.is_some_and(|marker| marker >= end) {
        return Ok(None);
    }
    Ok(Some(end))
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
