//! Reads everything in a partition directory except its segments, without locking or changing it.
//!
//! The verifier calls [`StoredState::read`] to learn what the segments should contain, and then scans them. Besides
//! Kafka's checkpoints, that information comes from the flags, the findings and the *inventory*: the file that lists
//! the segments, their sizes, and the offset below which the log is synced.

use std::path::Path;

use super::problem::{Problem, ProblemKind};
use super::stored_tier::StoredTier;
use crate::error::{Error, Result};
use crate::partition::corruption::findings::Findings;
use crate::partition::corruption::findings_store::read_findings;
use crate::partition::journal::{self, JournalStamp};
use crate::partition::metadata::file_names::{
    EPOCH_CHECKPOINT_FILE, FLAGS_FILE, SYNC_FAILED_FILE, check_tier_supported,
};
use crate::partition::metadata::flags::{FLAGS_VERSION, MAX_FLAGS_BYTES, PartitionFlags};
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_checkpoints::{CheckpointedOffsets, local_entry};
use crate::partition::metadata::{synced_marker, user_metadata};
use crate::partition::producers::snapshot_codec;
use crate::partition::producers::snapshot_files::MAX_SNAPSHOT_BYTES;
use crate::partition::producers::txn_index_checksums::TxnIndexChecksums;
use crate::partition::recovery::expected_log::{Evidence, ExpectedLog, UnsyncedWrites};
use crate::partition::recovery::leftover_files::files_with_suffix;
use crate::partition::recovery::merged_segments::{Merge, current_segments, find_merges};
use crate::partition::recovery::stale_segments::{hide_stale_segments, segment_after_clean_end};
use crate::partition::recovery::unsynced_tail::find_torn_segment;
use crate::segment::{FileScan, ReadBounds, Region, SegmentFileName};
use crate::storage::checkpoint::{clean_shutdown_file, partition_metadata, read_all, read_epochs, read_framed};
use crate::storage::directory::{LOCK_FILE_NAME, NODE_STATE_FILE, file_exists, if_exists, list_partition, parent_of};
use crate::storage::{DirEntry, Storage};
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// The offset checkpoints and the clean-shutdown file of a log, or of a partition that is used without a log.
#[derive(Default)]
pub(crate) struct StoredCheckpoints {
    /// The entries of each checkpoint file, indexed by `CheckpointKind`. `None` if the file is missing or invalid.
    by_kind: [Option<SortedMap<TopicPartition, Offset>>; 4],
    /// Whether the clean-shutdown file exists.
    pub(crate) is_clean: bool,
    /// Whether the directory belongs to a node of a cluster.
    is_cluster_node: bool,
    pub(crate) problems: Vec<Problem>,
}

impl StoredCheckpoints {
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Self> {
        let is_clean = file_exists(storage, &directory.join(clean_shutdown_file::NAME))?;
        let is_cluster_node = file_exists(storage, &directory.join(NODE_STATE_FILE))?;
        let mut stored = Self { is_clean, is_cluster_node, ..Self::default() };
        for kind in CheckpointKind::ALL {
            let entries = kind.read_verified(storage, &directory.join(kind.file_name()));
            stored.by_kind[kind as usize] = Problem::record_if_invalid(&mut stored.problems, entries)?;
        }
        Ok(stored)
    }

    fn offsets(&self, name: &TopicPartition, parent: &Self) -> CheckpointedOffsets {
        CheckpointedOffsets {
            recovery_point: self.offset(CheckpointKind::RecoveryPoint, name, parent),
            log_start: self.offset(CheckpointKind::LogStart, name, parent),
            high_watermark: self.offset(CheckpointKind::HighWatermark, name, parent),
            cleaned_offset: self.offset(CheckpointKind::Cleaner, name, parent),
        }
    }

    /// Returns a partition's offset from its own checkpoint file or, if it has no such file, from the parent
    /// directory's.
    fn offset(&self, kind: CheckpointKind, name: &TopicPartition, parent: &Self) -> Option<Offset> {
        if let Some(entries) = &self.by_kind[kind as usize] {
            return local_entry(entries, name);
        }
        let parent_entries = parent.by_kind[kind as usize].as_ref()?;
        parent_entries.get(name).copied()
    }

    /// Returns the partitions that have a recovery point.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = &TopicPartition> {
        self.by_kind[CheckpointKind::RecoveryPoint as usize].iter().flat_map(SortedMap::keys)
    }
}

/// The state of a segment that should exist, according to the directory listing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SegmentStatus {
    Present,
    /// The file is missing or too short.
    Incomplete,
}

/// An unfinished operation that has left `.log.swap` files, and that recovery would complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Swap {
    /// A truncation is replacing the last batch with a shorter one, whose file follows all segments.
    BatchSplit,
    /// A compaction or a repair is replacing segments.
    Segments,
}

/// The files that a power loss may have damaged, because they may predate the last reboot and are never synced.
#[derive(Clone, Copy)]
enum PowerLossExposure {
    /// The directory is a Kafka broker's. A broker syncs its indexes, so a power loss explains no damage to them.
    NoFiles,
    /// The inventory is from the current boot, and says that only the files named after a lower offset predate it.
    FilesBelow(Offset),
    /// No inventory is from the current boot, so the machine may have rebooted after any file was written.
    AllFiles,
}

/// The expected state of a partition's segments, according to its checkpoints and other metadata files.
pub(crate) struct StoredState {
    /// The segments that should exist, by base offset.
    pub(crate) segments: SortedMap<Offset, SegmentStatus>,
    /// The segments that a broker's interrupted compaction has left beside the ones that they replace. `segments` does
    /// not list the replaced ones.
    pub(crate) merges: Vec<Merge>,
    power_loss_exposure: PowerLossExposure,
    pub(crate) log_start: Offset,
    pub(crate) recovery_point: Offset,
    pub(crate) expected: ExpectedLog,
    pub(crate) swap: Option<Swap>,
    /// Whether the partition was shut down cleanly.
    pub(crate) is_clean: bool,
    /// Whether the directory lacks taffrail's flags file, as a broker's does.
    pub(crate) is_imported: bool,
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) epochs: LeaderEpochCache,
    /// The corruption and data loss that were recorded earlier and are still unresolved.
    pub(crate) findings: Findings,
    pub(crate) txn_checksums: TxnIndexChecksums,
    /// The offsets of the producer snapshots that recovery may use.
    pub(crate) snapshots: SortedSet<Offset>,
    pub(crate) tier: StoredTier,
    pub(crate) problems: Vec<Problem>,
}

impl StoredState {
    /// Reads a directory. A missing directory counts as empty, and an invalid file as missing.
    pub(crate) fn read(
        storage: &dyn Storage,
        path: &Path,
        name: &TopicPartition,
        parent: &StoredCheckpoints,
    ) -> Result<Self> {
        // Read the synced offsets before the listing, so that a running writer cannot make the log appear too short.
        let local = StoredCheckpoints::read(storage, path)?;
        let inventory = Inventory::read(storage, path)?;
        let mut entries = list_partition(storage, path)?;
        let stale_bases = hide_stale_segments(storage, path, &mut entries, &inventory)?;
        check_tier_supported(path, &entries)?;
        let checkpoints = local.offsets(name, parent);
        let mut files = FileChecker { storage, path, entries: &entries, problems: local.problems };
        files.report_stale_segments(&stale_bases);
        // The clean-shutdown file is in the partition's own directory, or in that of its log. A lock file shows that
        // the partition was last opened without its log, so the log's file does not apply.
        let is_clean = local.is_clean || (parent.is_clean && !files.exists(LOCK_FILE_NAME));
        // A Kafka broker writes no flags file.
        let is_imported = !files.exists(FLAGS_FILE);

        // Read the other metadata files.
        let flags = files.read_flags()?;
        files.check_user_metadata(flags.unwrap_or(PartitionFlags::UNKNOWN))?;
        // Unless the inventory is from the current boot, a power loss may have followed the partition's last write.
        let boot_start = inventory.boot_start(storage);
        let may_have_rebooted = boot_start.is_none();
        let power_loss_exposure = match boot_start {
            _ if is_imported => PowerLossExposure::NoFiles,
            Some(offset) => PowerLossExposure::FilesBelow(offset),
            None => PowerLossExposure::AllFiles,
        };
        if may_have_rebooted {
            files.check_journal()?;
        }
        let findings = files.report_if_invalid(read_findings(storage, path))?;
        let topic_id =
            files.report_if_invalid(partition_metadata::read(storage, &path.join(partition_metadata::NAME)))?;
        let epochs = files.report_if_invalid(read_epoch_cache(storage, path))?;
        let txn_checksums = match TxnIndexChecksums::read_file(storage, path) {
            // A crash can explain the damage, and recovery writes the file again.
            Err(Error::CorruptFile { .. }) if !is_clean || may_have_rebooted => TxnIndexChecksums::default(),
            result => files.report_if_invalid(result)?,
        };

        // Determine the offsets that the segments must cover.
        let logs = files_with_suffix(&entries, ".log");
        if is_clean && let Some(base) = segment_after_clean_end(&logs, &inventory, checkpoints.recovery_point) {
            files.report_unexpected_segment(base);
        }
        let swap = find_swap(&entries, &logs, &inventory);
        // The `.log` files, with each committed `.log.swap` file in place of the segments that it replaces.
        let segments_after_swaps: Vec<_> =
            current_segments(storage, path, &entries).iter().map(|(base, file)| (*base, file.len)).collect();
        let is_metadata_log = name.topic.starts_with("__taffrail_");
        let evidence = Evidence {
            // The swap file of a batch split replaces only a batch, and no segment.
            files: if swap == Some(Swap::BatchSplit) { &logs } else { &segments_after_swaps },
            inventory: &inventory,
            checkpoints,
            synced_marker: synced_marker::find(&entries),
            flags,
            findings: &findings,
            writes: UnsyncedWrites::new(storage, &inventory, is_clean, files.exists(SYNC_FAILED_FILE)),
            // As in recovery, only a topic's partition counts as a replica, which must reach its stored high watermark.
            // A node opens its metadata log as `PartitionKind::Metadata` instead.
            is_replica: parent.is_cluster_node && !is_metadata_log,
        };
        let mut state = Self {
            segments: SortedMap::new(),
            merges: Vec::new(),
            power_loss_exposure,
            log_start: evidence.stored_log_start(),
            recovery_point: checkpoints.recovery_point.unwrap_or_default(),
            expected: ExpectedLog::new(&evidence),
            swap,
            is_clean,
            is_imported,
            topic_id,
            epochs,
            findings,
            txn_checksums,
            snapshots: files_with_suffix(&entries, ".snapshot").into_iter().map(|(offset, _)| offset).collect(),
            tier: StoredTier::default(),
            problems: Vec::new(),
        };

        state.list_kept_segments(storage, path, &entries, &logs, &inventory)?;

        // Check the remaining files.
        for (base, _) in files_with_suffix(&entries, ".log.swap") {
            files.problems.extend(check_swap_file(storage, path, base)?);
        }
        // After a crash, recovery deletes the snapshots above the recovery point.
        state.snapshots.retain(|offset| is_clean || *offset <= state.recovery_point);
        files.check_snapshots(&state)?;
        state.tier.local_log_start = state.log_start;
        let tier_result = state.tier.read_file(storage, path, &entries);
        files.report_if_corrupt(ProblemKind::Directory, tier_result)?;
        state.problems = files.problems;
        Ok(state)
    }

    /// Returns whether the files that are named after `offset` may predate the last reboot. That reboot may have
    /// followed a power loss, which can damage the files that are never synced.
    pub(super) fn may_have_seen_power_loss(&self, offset: Offset) -> bool {
        let exposed_end = match self.power_loss_exposure {
            PowerLossExposure::NoFiles => Offset::ZERO,
            PowerLossExposure::FilesBelow(end) => end,
            PowerLossExposure::AllFiles => Offset::MAX,
        };
        offset < exposed_end
    }

    pub(crate) fn merge_at(&self, base: Offset) -> Option<&Merge> {
        self.merges.iter().find(|merge| merge.base_offset == base)
    }

    /// Fills `segments` with the segments that recovery would keep, and `merges` with the interrupted compactions of a
    /// broker that it would complete. `logs` has the base offset and the size of each `.log` file. May advance
    /// `log_start`.
    fn list_kept_segments(
        &mut self,
        storage: &dyn Storage,
        path: &Path,
        entries: &[DirEntry],
        logs: &[(Offset, u64)],
        inventory: &Inventory,
    ) -> Result<()> {
        // Recovery would first complete an interrupted swap or compaction, which can leave offset gaps.
        match self.swap {
            Some(_) => self.expected.has_had_gaps = true,
            None => self.merges = find_merges(storage, path, logs, /* has_flags */ !self.is_imported, inventory)?,
        }
        if !self.merges.is_empty() {
            self.expected.allow_all_gaps();
        }
        self.list_segments(entries, inventory);
        self.align_with_log_start();
        // Recovery ends the log in the first sealed segment that has lost unsynced writes.
        if let Some(torn) = find_torn_segment(storage, path, logs, &self.expected, self.epochs.entries(), None)? {
            self.segments.retain(|base, _| *base <= torn);
        }
        Ok(())
    }

    /// Fills `segments` with the segment files that exist, and with those that other files show to be missing.
    fn list_segments(&mut self, entries: &[DirEntry], inventory: &Inventory) {
        let logs = files_with_suffix(entries, ".log");
        for &(base, _) in &logs {
            self.segments.insert(base, SegmentStatus::Present);
        }
        for offsets in &self.expected.incomplete {
            self.segments.insert(offsets.start, SegmentStatus::Incomplete);
        }
        // A broker's directory has no inventory, but an index without a `.log` file also reveals a missing segment.
        if self.is_clean {
            for (base, _) in files_with_suffix(entries, ".index") {
                self.expect_segment(base);
            }
        }
        // The inventory's active segment is missing if all files start below it. If a later file exists, the missing
        // segment is not listed, because recovery attributes its loss to the segment before it.
        if let Some(base) = inventory.active_base_offset()
            && logs.last().is_none_or(|&(last_base, _)| last_base < base)
        {
            self.expect_segment(base);
        }
        self.segments.retain(|base, _| !self.merges.iter().any(|merge| merge.replaces(*base)));
        if self.segments.is_empty() {
            self.segments.insert(self.log_start, SegmentStatus::Incomplete);
        }
    }

    /// Removes the segments that lie entirely below `log_start`, or advances `log_start` to the first segment.
    fn align_with_log_start(&mut self) {
        match self.segments.range(..=self.log_start).next_back() {
            // The segment at `first` contains the log start offset, so the earlier segments are obsolete.
            Some((&first, _)) => self.segments.retain(|base, _| *base >= first),
            // All segments start later, so the log starts with the first of them.
            None => self.log_start = self.segments.keys().copied().next().unwrap_or_default(),
        }
    }

    /// Lists the segment at `base` as incomplete, if it should hold durable records and is not listed yet.
    fn expect_segment(&mut self, base: Offset) {
        if (self.log_start..self.expected.end).contains(&base) {
            self.segments.entry(base).or_insert(SegmentStatus::Incomplete);
        }
    }
}

/// Reads the files of one listing of a partition's directory, and collects their problems.
struct FileChecker<'a> {
    storage: &'a dyn Storage,
    path: &'a Path,
    entries: &'a [DirEntry],
    problems: Vec<Problem>,
}

impl FileChecker<'_> {
    fn exists(&self, name: &str) -> bool {
        self.entries.iter().any(|entry| entry.name == name)
    }

    /// Returns the content of a file that a repair can rebuild. If it is invalid, reports that and returns the default.
    fn report_if_invalid<T: Default>(&mut self, content: Result<T>) -> Result<T> {
        Ok(Problem::record_if_invalid(&mut self.problems, content.map(Some))?.unwrap_or_default())
    }

    fn report_if_corrupt(&mut self, kind: ProblemKind, result: Result<()>) -> Result<()> {
        let Err(Error::CorruptFile { path, reason }) = &result else { return result };
        self.problems.push(Problem::new(kind, path, reason.to_string()));
        Ok(())
    }

    fn report_unexpected_segment(&mut self, base: Offset) {
        let path = SegmentFileName::log(base).path_in(self.path);
        let description = "the log was closed without this segment, which may belong to another copy of the directory";
        self.problems.push(Problem::new(ProblemKind::DerivedFile, &path, description));
    }

    fn report_stale_segments(&mut self, bases: &[Offset]) {
        for &base in bases {
            let path = SegmentFileName::log(base).path_in(self.path);
            let description = "the segment remains of an older copy of the directory, and is not part of the log";
            self.problems.push(Problem::new(ProblemKind::DerivedFile, &path, description));
        }
    }

    /// Reads the partition's flags as recovery does. An invalid file is reported, even if it can be corrected.
    fn read_flags(&mut self) -> Result<Option<PartitionFlags>> {
        let result = read_framed(self.storage, &self.path.join(FLAGS_FILE), FLAGS_VERSION, MAX_FLAGS_BYTES);
        match self.report_if_invalid(result)? {
            Some(bytes) => Ok(Some(PartitionFlags::parse(&bytes))),
            None => PartitionFlags::read_or_unknown(self.storage, self.path),
        }
    }

    fn check_user_metadata(&mut self, flags: PartitionFlags) -> Result<()> {
        let result = user_metadata::read(self.storage, self.path, flags);
        self.report_if_corrupt(ProblemKind::UserMetadata, result.map(drop))
    }

    /// Reports the loss of the log's write-ahead journal. After a power loss, some records may be only there.
    fn check_journal(&mut self) -> Result<()> {
        let log_directory = parent_of(self.path).unwrap_or(Path::new("."));
        let result = journal::check_exists(self.storage, log_directory, &JournalStamp::find(self.path, self.entries));
        let Err(error @ Error::CorruptFile { .. }) = &result else { return result };
        self.problems.push(Problem::new(ProblemKind::Records, self.path, error.to_string()));
        Ok(())
    }

    /// Reports the invalid producer snapshots, except those that a crash may have torn.
    ///
    /// The writer's unfinished snapshots are at or above the recovery point. Recovery also writes snapshots at lower
    /// offsets, so a power loss can tear one at any offset.
    fn check_snapshots(&mut self, state: &StoredState) -> Result<()> {
        for (offset, _) in files_with_suffix(self.entries, ".snapshot") {
            let may_be_unfinished = !state.is_clean && offset >= state.recovery_point;
            if may_be_unfinished || state.may_have_seen_power_loss(offset) {
                continue;
            }
            let path = SegmentFileName::new(offset, ".snapshot").path_in(self.path);
            let bytes = self.report_if_invalid(read_all(self.storage, &path, MAX_SNAPSHOT_BYTES))?;
            if let Some(bytes) = bytes
                && let Err(reason) = snapshot_codec::parse(&bytes, offset)
            {
                self.problems.push(Problem::new(ProblemKind::DerivedFile, &path, reason.to_string()));
            }
        }
        Ok(())
    }
}

/// Returns the first corruption in a `.log.swap` file, as a problem of the segment that recovery will make of it.
fn check_swap_file(storage: &dyn Storage, directory: &Path, base: Offset) -> Result<Option<Problem>> {
    let path = SegmentFileName::new(base, ".log.swap").path_in(directory);
    let read_error = |error| Error::io("read", &path, error);
    // If the file is gone, a running writer has completed the swap.
    let Some(file) = if_exists(storage.open_read_only(&path)).map_err(read_error)? else { return Ok(None) };
    let mut scan = FileScan::new(&*file, base, &ReadBounds::default()).map_err(read_error)?;
    while let Some((bytes, region)) = scan.next_region().map_err(read_error)? {
        if let Region::Corrupt { reason, .. } = region {
            let description = format!("the `.swap` file that replaces it is corrupt: {reason}");
            let problem = Problem::new(ProblemKind::Records, &path.with_extension(""), description);
            return Ok(Some(Problem { position: Some(bytes.start), ..problem }));
        }
    }
    Ok(None)
}

/// Classifies the `.log.swap` files, if there are any. Only a batch split leaves a single one after all segments.
fn find_swap(entries: &[DirEntry], logs: &[(Offset, u64)], inventory: &Inventory) -> Option<Swap> {
    // The highest base offset that the listing or the inventory has, or `None` if neither has a segment.
    let last_segment = logs.last().map(|(base, _)| *base).max(inventory.active_base_offset());
    match files_with_suffix(entries, ".log.swap").as_slice() {
        [] => None,
        [(base, _)] if last_segment.is_some_and(|last| last < *base) => Some(Swap::BatchSplit),
        _ => Some(Swap::Segments),
    }
}

fn read_epoch_cache(storage: &dyn Storage, directory: &Path) -> Result<LeaderEpochCache> {
    let path = directory.join(EPOCH_CHECKPOINT_FILE);
    let entries = read_epochs(storage, &path)?.unwrap_or_default();
    LeaderEpochCache::from_entries(entries).map_err(|reason| Error::CorruptFile { path, reason })
}
