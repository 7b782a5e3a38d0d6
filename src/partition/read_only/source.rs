//! Lists the files of a partition without a lock, and detects the changes that invalidate a listing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::files::{PartitionFiles, SegmentFile};
use crate::error::{DataError, Error, Result};
use crate::partition::journal::{self, JournalToken, PendingReplays};
use crate::partition::metadata::manifest::Manifest;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::{
    EPOCH_CHECKPOINT_FILE, FLAGS_FILE, PartitionFlags, SYNC_FAILED_FILE, file_base_offset, read_findings,
};
use crate::partition::recovery::integrity_check::end_of_lost_directory;
use crate::partition::recovery::merged_segments::{Merge, find_merges, swap_end_offset};
use crate::partition::recovery::report::CorruptRange;
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::{clean_shutdown_file, partition_metadata, read_all, read_epochs};
use crate::storage::directory::{file_exists, list_partition};
use crate::storage::{DirEntry, Storage};
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The number of times that an operation runs before it gives up because the writer keeps replacing files.
const MAX_ATTEMPTS: usize = 100;
const MAX_CHECKPOINT_BYTES: u64 = 256 << 20;

/// A log directory that another process may be writing.
#[derive(Debug)]
pub(crate) struct LogSource {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) directory: PathBuf,
    /// The last contents of each checkpoint file, indexed by `CheckpointKind`.
    checkpoints: [Mutex<CachedCheckpoint>; 4],
    pending_replays: PendingReplays,
    /// The last search for merged segments in each partition that came from a broker.
    merges: Mutex<SortedMap<TopicPartition, KnownMerges>>,
}

/// The contents of a checkpoint file, kept so that it is not parsed again for every partition.
#[derive(Debug, Default)]
struct CachedCheckpoint {
    bytes: Bytes,
    entries: SortedMap<TopicPartition, Offset>,
}

/// The merged segments of a partition. They stay the same as long as its files do.
#[derive(Debug)]
struct KnownMerges {
    /// The base offset and size of each segment.
    files: Vec<(Offset, u64)>,
    merges: Vec<Merge>,
}

impl KnownMerges {
    /// Returns whether the result also holds for `files`. Appends matter only if they can extend a source.
    fn applies_to(&self, files: &[(Offset, u64)]) -> bool {
        if self.merges.is_empty()
            && let Some(((old_active_base, _), old_sealed)) = self.files.split_last()
            && let Some(((active_base, _), sealed)) = files.split_last()
        {
            return old_sealed == sealed && old_active_base == active_base;
        }
        self.files == files
    }
}

impl LogSource {
    pub(crate) fn new(storage: Arc<dyn Storage>, directory: &Path) -> Self {
        Self {
            storage,
            directory: directory.to_owned(),
            checkpoints: Default::default(),
            pending_replays: PendingReplays::default(),
            merges: Mutex::default(),
        }
    }

    /// Returns the topic id in a partition's directory, unless it is missing or corrupt.
    pub(crate) fn topic_id(&self, name: &TopicPartition) -> Result<Option<TopicId>> {
        let path = self.directory.join(name.to_string()).join(partition_metadata::NAME);
        Ok(default_if_corrupt(partition_metadata::read(&*self.storage, &path))?.map(TopicId))
    }

    fn checkpoint(&self, kind: CheckpointKind, name: &TopicPartition) -> Result<Option<Offset>> {
        let path = self.directory.join(kind.file_name());
        let mut cached = self.checkpoints[kind as usize].lock();
        let bytes = read_all(&*self.storage, &path, MAX_CHECKPOINT_BYTES)?.unwrap_or_default();
        if cached.bytes != bytes {
            let entries = kind.read(&*self.storage, &path)?.unwrap_or_default();
            *cached = CachedCheckpoint { bytes, entries };
        }
        Ok(cached.entries.get(name).copied())
    }
}

/// Selects the records that count as committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// All records in the files, whether or not they are synced.
    Written,
    /// The records below the synced offset that the writer stores in the manifest (`segments.taffrail`). If the machine
    /// has rebooted since then, all records count, because only data that reached the disk is left.
    Synced,
    /// The records below the high watermark, which is taken to be the highest of the given offset, the high watermark
    /// checkpoint and the cleaner checkpoint, since only committed records are compacted.
    Replicated(Offset),
}

/// A partition directory that another process may be writing.
#[derive(Clone, Debug)]
pub(crate) struct PartitionSource {
    pub(crate) log: Arc<LogSource>,
    pub(crate) name: TopicPartition,
    /// The id that the directory must have, or `None` to accept a directory that has none yet.
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) visibility: Visibility,
}

impl PartitionSource {
    pub(crate) fn directory(&self) -> PathBuf {
        self.log.directory.join(self.name.to_string())
    }

    /// Runs `operation` on a listing, and repeats it if compaction, truncation or retention may have affected it.
    pub(crate) fn with_files<T>(&self, mut operation: impl FnMut(&PartitionFiles) -> Result<T>) -> Result<T> {
        let mut files = self.list()?;
        for _ in 0..MAX_ATTEMPTS {
            let result = operation(&files);
            let later = self.list()?;
            let has_shrunk = later.log_start != files.log_start || later.durable_end < files.durable_end;
            // Also retry an error after an apparent roll. The new segment may come from a truncation inside a batch,
            // which moves that batch there (see `batch_split.rs`).
            let has_rolled = later.active_base_offset() != files.active_base_offset();
            let error_may_be_stale = result.is_err() && (has_shrunk || has_rolled);
            if files.is_continued_by(&later) && !error_may_be_stale {
                return result;
            }
            files = later;
        }
        Err(Error::LogChanged { offset: files.durable_end })
    }

    /// Lists the segments and reads the metadata files.
    ///
    /// The synced offset and the high watermark are read before the listing, so that the listed segments contain all
    /// records below them. The log start offset and the flags are read after the listing, because the writer stores
    /// them before it changes the segments.
    fn list(&self) -> Result<PartitionFiles> {
        let storage = &*self.log.storage;
        let directory = self.directory();
        let manifest = Manifest::read(storage, &directory)?;
        let is_from_current_boot = manifest.is_from_current_boot(storage);
        if !is_from_current_boot {
            // Only a reboot can leave the segments without data that is in the journal. Otherwise they contain
            // everything that was written, synced or not.
            self.log.pending_replays.check(storage, &self.log.directory, &directory)?;
        }
        let recovery_point = self.log.checkpoint(CheckpointKind::RecoveryPoint, &self.name)?;
        let mut durable_end = manifest.synced_offset.max(recovery_point.unwrap_or_default());
        let high_watermark = match self.visibility {
            Visibility::Synced if is_from_current_boot => Some(durable_end),
            Visibility::Written | Visibility::Synced => None,
            Visibility::Replicated(known) => Some(known.max(self.checkpointed_high_watermark()?)),
        };
        let entries = list_partition(storage, &directory)?;
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        let is_replica = matches!(self.visibility, Visibility::Replicated(_));
        if !is_from_current_boot && !is_replica {
            journal::check_exists(storage, &self.log.directory, &JournalToken::find(&directory, &entries))?;
        }
        let has_flags = exists(FLAGS_FILE);
        let mut segments = current_segments(storage, &directory, &entries);
        let checkpointed_start =
            self.log.checkpoint(CheckpointKind::LogStart, &self.name)?.unwrap_or(manifest.log_start);
        if recovery_point.is_some() && segments.is_empty() && !has_flags && !is_replica {
            let was_clean = file_exists(storage, &self.log.directory.join(clean_shutdown_file::NAME))?;
            durable_end = end_of_lost_directory(durable_end, checkpointed_start, was_clean);
        }
        let sizes: Vec<_> = segments.iter().map(|segment| (segment.base_offset, segment.sealed_size)).collect();
        let is_swapping = segments.iter().any(SegmentFile::is_swap);
        let merges = if is_swapping { Vec::new() } else { self.find_merges(&sizes, has_flags, &manifest)? };
        apply_merges(&mut segments, &merges);
        let mut missing = manifest.incomplete_segments(&sizes, checkpointed_start..durable_end);
        let findings = read_findings(storage, &directory)?;
        findings.check_complete()?;
        let mut unrecorded_segments = Vec::new();
        if merges.is_empty() {
            unrecorded_segments = manifest.unrecorded_segments(&sizes, &findings);
        }
        if !unrecorded_segments.is_empty() {
            // The writer may have compacted these segments after the manifest was read. It has then changed that first.
            let still_unrecorded = Manifest::read(storage, &directory)?.unrecorded_segments(&sizes, &findings);
            unrecorded_segments.retain(|base| still_unrecorded.contains(base));
        }
        let loss = findings
            .describe_loss()
            .map(|reason| Error::Data(DataError::UnacknowledgedLoss { partition: self.name.clone(), reason }));
        missing.extend(findings.ranges.into_iter().filter(CorruptRange::is_missing).map(|range| range.offsets));
        let first_missing = missing.iter().map(|range| range.start).min();
        let first_present = sizes.first().map(|(base, _)| *base);
        let first_base = match (first_missing, first_present) {
            (Some(missing), Some(present)) => missing.min(present),
            (Some(base), None) | (None, Some(base)) => base,
            (None, None) => Offset::ZERO,
        };
        let log_start = checkpointed_start.max(first_base);
        let obsolete_count = segments.partition_point(|segment| segment.base_offset <= log_start).saturating_sub(1);
        segments.drain(..obsolete_count);
        if let Some(active) = segments.last_mut() {
            active.sealed_size = 0;
            active.is_merged = false;
        }
        let epochs = default_if_corrupt(read_epochs(storage, &directory.join(EPOCH_CHECKPOINT_FILE)))?;
        let mut flags =
            default_if_corrupt(PartitionFlags::read(storage, &directory))?.unwrap_or(PartitionFlags::UNKNOWN);
        flags.has_gaps |= !merges.is_empty();
        if self.topic_id.is_some() && self.log.topic_id(&self.name)? != self.topic_id {
            return Err(Error::UnknownTopic { name: self.name.topic.clone() });
        }
        Ok(PartitionFiles {
            storage: Arc::clone(&self.log.storage),
            snapshots: entries
                .iter()
                .filter_map(|entry| SegmentFileName::parse_offset(&entry.name, ".snapshot"))
                .collect(),
            epochs: epochs.unwrap_or_default(),
            directory,
            segments,
            log_start,
            durable_end,
            high_watermark,
            missing,
            unrecorded_segments,
            loss,
            flags,
            is_imported: !has_flags,
            unsynced_writes_survived: is_from_current_boot && !exists(SYNC_FAILED_FILE),
        })
    }

    /// Returns the highest offset that the checkpoints show to be committed.
    fn checkpointed_high_watermark(&self) -> Result<Offset> {
        let high_watermark = self.log.checkpoint(CheckpointKind::HighWatermark, &self.name)?.unwrap_or_default();
        let cleaned_offset = self.log.checkpoint(CheckpointKind::Cleaner, &self.name)?.unwrap_or_default();
        Ok(high_watermark.max(cleaned_offset))
    }

    /// Returns the merged segments among `files`, which holds the base offset and size of each segment.
    fn find_merges(&self, files: &[(Offset, u64)], has_flags: bool, manifest: &Manifest) -> Result<Vec<Merge>> {
        if let Some(known) = self.log.merges.lock().get(&self.name)
            && known.applies_to(files)
        {
            return Ok(known.merges.clone());
        }
        let merges = match find_merges(&*self.log.storage, &self.directory(), files, has_flags, manifest) {
            // The writer has deleted a segment, so the next listing differs and the operation is repeated.
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            result => result?,
        };
        if !has_flags || !merges.is_empty() {
            let known = KnownMerges { files: files.to_vec(), merges: merges.clone() };
            self.log.merges.lock().insert(self.name.clone(), known);
        }
        Ok(merges)
    }
}

/// Removes the sources of each merge from `segments`, and marks the merged segment.
fn apply_merges(segments: &mut Vec<SegmentFile>, merges: &[Merge]) {
    for merge in merges {
        segments.retain(|segment| !merge.replaces(segment.base_offset));
        if let Some(merged) = segments.iter_mut().find(|segment| segment.base_offset == merge.base_offset) {
            merged.sealed_size = merge.len;
            merged.is_merged = true;
        }
    }
}

/// Returns the files that are named after an offset and end in `suffix`.
fn segment_files(directory: &Path, entries: &[DirEntry], suffix: &str) -> Vec<SegmentFile> {
    let mut files = Vec::new();
    for entry in entries {
        if let Some(base_offset) = SegmentFileName::parse_offset(&entry.name, suffix) {
            let path = directory.join(&entry.name);
            files.push(SegmentFile { base_offset, path, sealed_size: entry.len, is_merged: false });
        }
    }
    files
}

/// Returns the segments, with each committed `.log.swap` file in place of the segments that it replaces. A swap file is
/// committed if no `.cleaned` file has the same or a lower base offset.
fn current_segments(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Vec<SegmentFile> {
    let mut segments = segment_files(directory, entries, ".log");
    let bases: Vec<_> = segments.iter().map(|segment| segment.base_offset).collect();
    let min_cleaned = entries.iter().filter_map(|entry| file_base_offset(entry.name.strip_suffix(".cleaned")?)).min();
    for swap in segment_files(directory, entries, ".log.swap") {
        let is_uncommitted = min_cleaned.is_some_and(|cleaned| cleaned <= swap.base_offset);
        if is_uncommitted {
            continue;
        }
        // Errors can be ignored here. If the file was renamed, the next listing differs and the operation is repeated.
        // Any other error recurs when the file is scanned.
        let end = swap_end_offset(storage, directory, swap.base_offset, &bases).unwrap_or_default();
        let replaced = swap.base_offset..end.max(swap.base_offset.plus(1));
        segments.retain(|old| !replaced.contains(&old.base_offset));
        segments.push(swap);
    }
    segments.sort_by_key(|segment| segment.base_offset);
    segments
}

fn default_if_corrupt<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(Error::CorruptFile { .. }) => Ok(T::default()),
        other => other,
    }
}
