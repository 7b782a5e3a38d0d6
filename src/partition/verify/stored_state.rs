//! Reads everything in a partition directory except its segments, without locking or changing it.

use std::path::{Path, PathBuf};

use super::problem::{Problem, ProblemKind};
use crate::error::{Error, Result};
use crate::partition::corruption::findings::Findings;
use crate::partition::journal::{self, JournalToken};
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::manifest::Manifest;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::{
    EPOCH_CHECKPOINT_FILE, EXPORT_MARKER_FILE, FLAGS_FILE, FLAGS_VERSION, MAX_FLAGS_BYTES, PartitionFlags, local_entry,
    read_findings,
};
use crate::partition::metadata::user_metadata;
use crate::partition::producers::snapshot_codec;
use crate::partition::producers::snapshot_files::MAX_SNAPSHOT_BYTES;
use crate::partition::producers::txn_index_checksums::TxnIndexChecksums;
use crate::partition::recovery::integrity_check::end_of_lost_directory;
use crate::partition::recovery::merged_segments::{Merge, find_merges};
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::{
    OffsetCheckpoint, clean_shutdown_file, partition_metadata, read_all, read_epochs, read_framed,
};
use crate::storage::directory::{LOCK_FILE_NAME, file_exists, list_partition, parent_of};
use crate::storage::{DirEntry, Storage};
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

/// The offset checkpoints and the clean-shutdown file of a log or an unmanaged partition.
#[derive(Default)]
pub(crate) struct StoredCheckpoints {
    /// The entries of each checkpoint file, indexed by `CheckpointKind`. `None` if the file is missing or invalid.
    by_kind: [Option<SortedMap<TopicPartition, Offset>>; 4],
    /// Whether the clean-shutdown file exists.
    pub(crate) is_clean: bool,
    pub(crate) problems: Vec<Problem>,
}

impl StoredCheckpoints {
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Self> {
        let is_clean = file_exists(storage, &directory.join(clean_shutdown_file::NAME))?;
        let mut stored = Self { is_clean, ..Self::default() };
        for kind in CheckpointKind::ALL {
            let entries = OffsetCheckpoint::read(storage, &directory.join(kind.file_name()));
            stored.by_kind[kind as usize] = Problem::record_if_invalid(&mut stored.problems, entries)?;
        }
        Ok(stored)
    }

    /// Returns the partitions that have a recovery point.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = &TopicPartition> {
        self.by_kind[CheckpointKind::RecoveryPoint as usize].iter().flat_map(SortedMap::keys)
    }
}

/// The expected state of a partition's segments, according to its checkpoints and other metadata files.
pub(crate) struct StoredState {
    /// The base offset of each segment that should exist, and whether the segment is known to lack data.
    pub(crate) segments: SortedMap<Offset, bool>,
    /// The segments that overlap their sources. `segments` lacks the sources that they replace.
    pub(crate) merges: Vec<Merge>,
    /// The segments below this offset may have been through a power loss, which can damage files that are never synced.
    pub(crate) boot_start: Offset,
    pub(crate) log_start: Offset,
    pub(crate) recovery_point: Offset,
    /// Records below this offset cannot have been lost in a crash, so a missing one indicates corruption.
    pub(crate) durable_end: Offset,
    /// Whether the partition was shut down cleanly.
    pub(crate) is_clean: bool,
    /// Whether the directory lacks taffrail's flags file, as a broker's does.
    pub(crate) is_imported: bool,
    /// Whether the log is known to have no offset gaps between batches.
    pub(crate) contiguous: bool,
    /// The base offsets of the sealed segments that must not end in an offset gap, even if the log is not contiguous.
    pub(crate) unrecorded_segments: Vec<Offset>,
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) epochs: LeaderEpochCache,
    /// The corruption and data loss that were recorded earlier and are still unresolved.
    pub(crate) findings: Findings,
    pub(crate) txn_checksums: TxnIndexChecksums,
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
        let manifest = Manifest::read(storage, path)?;
        let entries = list_partition(storage, path)?;
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        let checkpoint = |kind: CheckpointKind| match &local.by_kind[kind as usize] {
            Some(entries) => local_entry(entries, name),
            None => parent.by_kind[kind as usize].as_ref()?.get(name).copied(),
        };
        let mut problems = local.problems.clone();
        if exists(EXPORT_MARKER_FILE) {
            let description = "an export into this directory was not finished";
            problems.push(Problem::new(ProblemKind::Directory, &path.join(EXPORT_MARKER_FILE), description));
        }
        let flags = read_flags(storage, path, &mut problems)?;
        check_user_metadata(storage, path, flags, &mut problems)?;
        let boot_start = manifest.boot_start(storage);
        if boot_start.is_none() {
            let log_directory = parent_of(path).unwrap_or(Path::new("."));
            journal::check_exists(storage, log_directory, &JournalToken::find(path, &entries))?;
        }
        let is_clean = local.is_clean || (parent.is_clean && !exists(LOCK_FILE_NAME));
        let is_imported = !exists(FLAGS_FILE);
        let topic_id = partition_metadata::read(storage, &path.join(partition_metadata::NAME));
        let epochs = read_epoch_cache(storage, path.join(EPOCH_CHECKPOINT_FILE));
        let findings = read_findings(storage, path);
        let checksums = match TxnIndexChecksums::read_file(storage, path) {
            // The file is neither synced nor replaced atomically, and recovery writes it again.
            Err(Error::CorruptFile { .. }) if !is_clean || boot_start.is_none() => Ok(TxnIndexChecksums::default()),
            result => result,
        };
        let log_start = checkpoint(CheckpointKind::LogStart).unwrap_or(manifest.log_start);
        let logs: Vec<_> = files(&entries, ".log").collect();
        let recovery_point = match checkpoint(CheckpointKind::RecoveryPoint) {
            Some(offset) if is_imported && logs.is_empty() => end_of_lost_directory(offset, log_start, is_clean),
            Some(offset) => offset,
            None => Offset::ZERO,
        };
        let mut durable_end = recovery_point.max(manifest.synced_offset);
        if let Some(active_base) = manifest.active_base_offset()
            && manifest.is_from_current_boot(storage)
        {
            durable_end = durable_end.max(active_base);
        }
        let is_swapping = files(&entries, ".log.swap").next().is_some();
        let merges = if is_swapping { Vec::new() } else { find_merges(storage, path, &logs, !is_imported, &manifest)? };
        let contiguous =
            !flags.has_gaps && checkpoint(CheckpointKind::Cleaner).is_none() && !is_swapping && merges.is_empty();
        let mut state = Self {
            segments: SortedMap::new(),
            contiguous,
            unrecorded_segments: Vec::new(),
            merges,
            // A broker syncs its indexes.
            boot_start: if is_imported { Offset::ZERO } else { boot_start.unwrap_or(Offset::MAX) },
            log_start,
            recovery_point,
            durable_end,
            is_clean,
            is_imported,
            topic_id: Problem::record_if_invalid(&mut problems, topic_id)?.map(TopicId),
            epochs: Problem::record_if_invalid(&mut problems, epochs)?.unwrap_or_default(),
            findings: Problem::record_if_invalid(&mut problems, findings.map(Some))?.unwrap_or_default(),
            txn_checksums: Problem::record_if_invalid(&mut problems, checksums.map(Some))?.unwrap_or_default(),
            problems,
        };
        if state.merges.is_empty() {
            state.unrecorded_segments = manifest.unrecorded_segments(&logs, &state.findings);
        }
        state.list_segments(&entries, &manifest);
        state.check_snapshots(storage, path, &entries)?;
        Ok(state)
    }

    fn list_segments(&mut self, entries: &[DirEntry], manifest: &Manifest) {
        let logs: Vec<_> = files(entries, ".log").collect();
        self.segments.extend(logs.iter().map(|(base, _)| (*base, false)));
        let incomplete = manifest.incomplete_segments(&logs, self.log_start..self.durable_end);
        self.segments.extend(incomplete.iter().map(|offsets| (offsets.start, true)));
        // A broker's directory has no manifest, but an index without a `.log` file also reveals a missing segment.
        if self.is_clean {
            for (base, _) in files(entries, ".index") {
                self.expect_segment(base);
            }
        }
        if let Some(base) = manifest.active_base_offset() {
            self.expect_segment(base);
        }
        self.segments.retain(|base, _| !self.merges.iter().any(|merge| merge.replaces(*base)));
        if self.segments.is_empty() {
            self.segments.insert(self.log_start, true);
        }
        match self.segments.range(..=self.log_start).next_back() {
            Some((&first, _)) => self.segments.retain(|base, _| *base >= first),
            None => self.log_start = self.segments.keys().copied().next().unwrap_or_default(),
        }
    }

    /// Lists the segment at `base` as incomplete, if it should hold durable records and is not listed yet.
    fn expect_segment(&mut self, base: Offset) {
        if (self.log_start..self.durable_end).contains(&base) {
            self.segments.entry(base).or_insert(true);
        }
    }

    /// Reports the invalid producer snapshots. After a crash, those from the recovery point onwards may be unsynced,
    /// and are not checked.
    fn check_snapshots(&mut self, storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
        for (offset, _) in files(entries, ".snapshot") {
            if !self.is_clean && offset >= self.recovery_point {
                continue;
            }
            let path = SegmentFileName::new(offset, ".snapshot").path_in(directory);
            let bytes = Problem::record_if_invalid(&mut self.problems, read_all(storage, &path, MAX_SNAPSHOT_BYTES))?;
            if let Some(bytes) = bytes
                && let Err(reason) = snapshot_codec::parse(&bytes, offset)
            {
                self.problems.push(Problem::new(ProblemKind::DerivedFile, &path, reason.to_string()));
            }
        }
        Ok(())
    }
}

/// Returns the offset and size of each file that is named after an offset and ends in `suffix`.
fn files(entries: &[DirEntry], suffix: &str) -> impl Iterator<Item = (Offset, u64)> {
    let files = entries.iter().filter(|entry| !entry.is_directory);
    files.filter_map(move |entry| Some((SegmentFileName::parse_offset(&entry.name, suffix)?, entry.len)))
}

/// Reads the partition's flags. An invalid file is added to `problems`, and counts as empty.
fn read_flags(storage: &dyn Storage, directory: &Path, problems: &mut Vec<Problem>) -> Result<PartitionFlags> {
    let result = read_framed(storage, &directory.join(FLAGS_FILE), FLAGS_VERSION, MAX_FLAGS_BYTES);
    let bytes = Problem::record_if_invalid(problems, result)?.unwrap_or_default();
    Ok(PartitionFlags::parse(&bytes))
}

/// Adds a problem if the user metadata is corrupt or has been lost.
fn check_user_metadata(
    storage: &dyn Storage,
    directory: &Path,
    flags: PartitionFlags,
    problems: &mut Vec<Problem>,
) -> Result<()> {
    match user_metadata::read(storage, directory, flags) {
        Ok(_) => Ok(()),
        Err(Error::CorruptFile { path, reason }) => {
            problems.push(Problem::new(ProblemKind::UserMetadata, &path, reason.to_string()));
            Ok(())
        }
        Err(error) => Err(error),
    }
}

fn read_epoch_cache(storage: &dyn Storage, path: PathBuf) -> Result<Option<LeaderEpochCache>> {
    let Some(entries) = read_epochs(storage, &path)? else { return Ok(None) };
    match LeaderEpochCache::from_entries(entries) {
        Ok(cache) => Ok(Some(cache)),
        Err(reason) => Err(Error::CorruptFile { path, reason }),
    }
}
