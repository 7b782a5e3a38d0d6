//! Lists the files of a partition without a lock, and detects the changes that invalidate a listing.
//!
//! The read-only tools call [`PartitionSource::with_files`], which lists the files before and after an operation. It
//! repeats the operation if the *writer*, the process that has the log open, has interfered. A listing shows the
//! directory as it would be after recovery, but changes nothing. This module uses these terms:
//!
//! - The *manifest* is a file that lists the expected segments and the synced offset.
//! - The *flags* record, for example, whether the log has ever had offset gaps. A directory that a Kafka broker wrote
//!   has no flags file.
//! - The *findings* are the corruption and data loss that the writer has recorded and not yet resolved.
//! - The *journal* is a write-ahead log that all partitions of a log share.
//! - A *merged* segment is the output of an interrupted compaction by a broker. It overlaps the segments that it was
//!   made from, which are its *sources*.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::files::{PartitionFiles, SegmentFile};
#[cfg(feature = "tiering")]
use super::remote::{RemoteRecords, RemoteSource};
use crate::error::{DataError, Error, Result};
use crate::partition::corruption::findings::Findings;
use crate::partition::journal::{self, JournalToken, PendingReplays};
use crate::partition::metadata::manifest::Manifest;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::{
    EPOCH_CHECKPOINT_FILE, FLAGS_FILE, PartitionFlags, SYNC_FAILED_FILE, file_base_offset, read_findings,
};
use crate::partition::recovery::integrity_check::end_of_lost_directory;
use crate::partition::recovery::merged_segments::{Merge, find_merges, swap_end_offset};
#[cfg(feature = "tiering")]
use crate::partition::verify::stored_tier::read_tier_file;
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::{clean_shutdown_file, partition_metadata, read_all, read_epochs};
use crate::storage::directory::{file_exists, list_partition};
use crate::storage::{DirEntry, Storage};
#[cfg(feature = "tiering")]
use crate::tiering::bucket::Bucket;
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
    #[cfg(feature = "tiering")]
    remote: Arc<RemoteSource>,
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
    /// Returns whether `merges` is still correct for `files`. If there are no merges, the size of the active segment is
    /// ignored. Otherwise, the active segment could be the source of a merge, so its size must be unchanged too.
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
            #[cfg(feature = "tiering")]
            remote: Arc::default(),
        }
    }

    /// Sets the bucket from which remote records are read.
    #[cfg(feature = "tiering")]
    pub(crate) fn with_bucket(self, bucket: Option<Bucket>) -> Self {
        Self { remote: Arc::new(RemoteSource::new(bucket)), ..self }
    }

    /// Returns the topic id in a partition's directory, unless it is missing or corrupt.
    pub(crate) fn topic_id(&self, name: &TopicPartition) -> Result<Option<TopicId>> {
        let path = self.directory.join(name.to_string()).join(partition_metadata::NAME);
        Ok(default_if_corrupt(partition_metadata::read(&*self.storage, &path))?.map(TopicId))
    }

    /// Returns a partition's entry in one of the log's checkpoint files.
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

/// The synced and committed offsets of a partition, according to the manifest and the checkpoints.
struct WriterProgress {
    /// Whether the machine has kept running since the manifest was written.
    is_from_current_boot: bool,
    /// Whether the log has a recovery point for the partition, which shows that the partition once existed.
    has_recovery_point: bool,
    /// The offset below which the log is known to be synced.
    durable_end: Offset,
    /// `None` if all records are visible.
    high_watermark: Option<Offset>,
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
            if let Err(Error::Tier { .. }) = result {
                // The request was retried already, and no change to the files explains its failure.
                return result;
            }
            let has_new_start =
                later.log_start() != files.log_start() || later.local_log_start != files.local_log_start;
            let has_shrunk = has_new_start || later.durable_end < files.durable_end;
            // Also retry an error if the active segment has changed. That looks like a roll, but a truncation inside a
            // batch also creates a segment, and moves the remaining part of the batch into it (see `batch_split.rs`).
            let has_rolled = later.active_base_offset() != files.active_base_offset();
            let error_may_be_stale = result.is_err() && (has_shrunk || has_rolled);
            if files.is_continued_by(&later) && !error_may_be_stale {
                return result;
            }
            files = later;
        }
        Err(Error::LogChanged { offset: files.durable_end })
    }

    /// Fails if the partition has remote records, but no store or no manifest for them.
    #[cfg(feature = "tiering")]
    pub(crate) fn check_remote_readable(&self) -> Result<()> {
        match self.list()?.remote {
            Some(remote) => remote.check_readable(),
            None => Ok(()),
        }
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
        let progress = self.read_progress(&directory, &manifest)?;

        // List the segment files.
        let entries = list_partition(storage, &directory)?;
        self.check_journal_exists(&directory, &entries, &progress)?;
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        let has_flags = exists(FLAGS_FILE);
        let mut segments = current_segments(storage, &directory, &entries);
        let sizes = sizes_of(&segments);

        // Determine the offsets that those files should cover.
        let checkpointed_start =
            self.log.checkpoint(CheckpointKind::LogStart, &self.name)?.unwrap_or(manifest.log_start);
        let mut durable_end = progress.durable_end;
        let has_lost_all_files = progress.has_recovery_point && segments.is_empty() && !has_flags;
        if has_lost_all_files && !self.is_replica() {
            let was_clean = file_exists(storage, &self.log.directory.join(clean_shutdown_file::NAME))?;
            durable_end = end_of_lost_directory(durable_end, checkpointed_start, was_clean);
        }

        // Hide the segments that a merged segment replaces.
        let is_swapping = segments.iter().any(SegmentFile::is_swap);
        let merges = if is_swapping { Vec::new() } else { self.find_merges(&sizes, has_flags, &manifest)? };
        apply_merges(&mut segments, &merges);
        let has_merges = !merges.is_empty();

        // Find out which data is missing.
        let findings = read_findings(storage, &directory)?;
        findings.check_complete()?;
        let missing = missing_ranges(&manifest, &findings, &sizes, checkpointed_start..durable_end);
        let unrecorded_segments =
            if has_merges { Vec::new() } else { self.unrecorded_segments(&manifest, &findings, &sizes)? };

        let log_start = checkpointed_start.max(first_offset(&sizes, &missing));
        remove_segments_below(&mut segments, log_start);
        if let Some(active) = segments.last_mut() {
            // The active segment can still grow, so its listed size means nothing.
            active.sealed_size = 0;
            active.is_merged = false;
        }

        // Read the remaining metadata files.
        let epochs = default_if_corrupt(read_epochs(storage, &directory.join(EPOCH_CHECKPOINT_FILE)))?;
        let stored_flags = default_if_corrupt(PartitionFlags::read(storage, &directory))?;
        let mut flags = stored_flags.unwrap_or(PartitionFlags::UNKNOWN);
        flags.has_gaps |= has_merges;
        #[cfg(feature = "tiering")]
        let tier_file = read_tier_file(storage, &directory, &entries)?;
        #[cfg(not(feature = "tiering"))]
        crate::partition::metadata::partition_dir::check_not_tiered(&directory, &entries)?;
        self.check_topic_id()?;

        Ok(PartitionFiles {
            storage: Arc::clone(&self.log.storage),
            snapshots: snapshot_offsets(&entries),
            epochs: epochs.unwrap_or_default(),
            directory,
            segments,
            local_log_start: log_start,
            #[cfg(feature = "tiering")]
            remote: tier_file.map(|file| RemoteRecords::new(&self.log.remote, file, &self.name, log_start)),
            durable_end,
            high_watermark: progress.high_watermark,
            missing,
            unrecorded_segments,
            loss: self.loss_error(&findings),
            flags,
            is_imported: !has_flags,
            unsynced_writes_survived: progress.is_from_current_boot && !exists(SYNC_FAILED_FILE),
        })
    }

    const fn is_replica(&self) -> bool {
        matches!(self.visibility, Visibility::Replicated(_))
    }

    /// Reads the synced offset and the high watermark. Fails if the segments lack records that are in the journal.
    fn read_progress(&self, directory: &Path, manifest: &Manifest) -> Result<WriterProgress> {
        let storage = &*self.log.storage;
        let is_from_current_boot = manifest.is_from_current_boot(storage);
        if !is_from_current_boot {
            // Only a reboot can leave the segments without data that is in the journal. Otherwise they contain
            // everything that was written, synced or not.
            self.log.pending_replays.check(storage, &self.log.directory, directory)?;
        }
        let recovery_point = self.log.checkpoint(CheckpointKind::RecoveryPoint, &self.name)?;
        let durable_end = manifest.synced_offset.max(recovery_point.unwrap_or_default());
        let high_watermark = match self.visibility {
            Visibility::Synced if is_from_current_boot => Some(durable_end),
            Visibility::Written | Visibility::Synced => None,
            Visibility::Replicated(known) => Some(known.max(self.checkpointed_high_watermark()?)),
        };
        Ok(WriterProgress {
            is_from_current_boot,
            has_recovery_point: recovery_point.is_some(),
            durable_end,
            high_watermark,
        })
    }

    /// Fails if records may have been lost together with a file of the journal.
    fn check_journal_exists(&self, directory: &Path, entries: &[DirEntry], progress: &WriterProgress) -> Result<()> {
        // The journal is needed only after a reboot, and a replica can fetch the records again.
        if progress.is_from_current_boot || self.is_replica() {
            return Ok(());
        }
        let tokens = JournalToken::find(directory, entries);
        journal::check_exists(&*self.log.storage, &self.log.directory, &tokens)
    }

    /// Returns the base offsets of the sealed segments whose size is not in the manifest. Compaction has not produced
    /// these segments, so an offset gap at their end means that data is missing.
    fn unrecorded_segments(
        &self,
        manifest: &Manifest,
        findings: &Findings,
        sizes: &[(Offset, u64)],
    ) -> Result<Vec<Offset>> {
        let mut unrecorded = manifest.unrecorded_segments(sizes, findings);
        if !unrecorded.is_empty() {
            // The writer may have compacted these segments since `manifest` was read. The writer updates the manifest
            // before it replaces a segment, so reading the manifest again reveals that.
            let latest_manifest = Manifest::read(&*self.log.storage, &self.directory())?;
            let still_unrecorded = latest_manifest.unrecorded_segments(sizes, findings);
            unrecorded.retain(|base| still_unrecorded.contains(base));
        }
        Ok(unrecorded)
    }

    /// Fails if the topic was deleted, even if a new topic has taken its name.
    fn check_topic_id(&self) -> Result<()> {
        if self.topic_id.is_some() && self.log.topic_id(&self.name)? != self.topic_id {
            return Err(Error::UnknownTopic { name: self.name.topic.clone() });
        }
        Ok(())
    }

    fn loss_error(&self, findings: &Findings) -> Option<Error> {
        let reason = findings.describe_loss()?;
        Some(Error::Data(DataError::UnacknowledgedLoss { partition: self.name.clone(), reason }))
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
        // The search has read segment files if there is no flags file or if it found a merge. Only then is its result
        // worth caching.
        if !has_flags || !merges.is_empty() {
            let known = KnownMerges { files: files.to_vec(), merges: merges.clone() };
            self.log.merges.lock().insert(self.name.clone(), known);
        }
        Ok(merges)
    }
}

/// Returns the base offset and size of each segment.
fn sizes_of(segments: &[SegmentFile]) -> Vec<(Offset, u64)> {
    let mut sizes = Vec::with_capacity(segments.len());
    for segment in segments {
        sizes.push((segment.base_offset, segment.sealed_size));
    }
    sizes
}

/// Returns the offset ranges of the segments within `expected` that are absent or too short, followed by the ranges
/// that the writer has recorded as missing.
fn missing_ranges(
    manifest: &Manifest,
    findings: &Findings,
    sizes: &[(Offset, u64)],
    expected: Range<Offset>,
) -> Vec<Range<Offset>> {
    let mut missing = manifest.incomplete_segments(sizes, expected);
    for range in &findings.ranges {
        if range.is_missing() {
            missing.push(range.offsets.clone());
        }
    }
    missing
}

/// Returns the offset at which the first segment or missing range starts, or zero if there is neither. Missing ranges
/// count, so that a lost first segment is not mistaken for one that retention has deleted.
fn first_offset(sizes: &[(Offset, u64)], missing: &[Range<Offset>]) -> Offset {
    let mut first = match (sizes.first(), missing.first()) {
        (Some((base, _)), _) => *base,
        (None, Some(range)) => range.start,
        (None, None) => Offset::ZERO,
    };
    for range in missing {
        first = first.min(range.start);
    }
    first
}

/// Removes the segments that precede the one that contains `log_start`.
fn remove_segments_below(segments: &mut Vec<SegmentFile>, log_start: Offset) {
    let obsolete_count = segments.partition_point(|segment| segment.base_offset <= log_start).saturating_sub(1);
    segments.drain(..obsolete_count);
}

/// Returns the offsets of the producer snapshots among `entries`.
fn snapshot_offsets(entries: &[DirEntry]) -> Vec<Offset> {
    let mut offsets = Vec::new();
    for entry in entries {
        if let Some(offset) = SegmentFileName::parse_offset(&entry.name, ".snapshot") {
            offsets.push(offset);
        }
    }
    offsets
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
        // Even an empty swap file replaces the segment that has its base offset.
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
