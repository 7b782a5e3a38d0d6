//! Lists the files of a partition without a lock, and detects the changes that invalidate a listing.
//!
//! The read-only tools call [`PartitionSource::with_files`], which lists the files before and after an operation. It
//! repeats the operation if the *writer*, the process that has the log open, has interfered. A listing shows the
//! directory as it would be after recovery, but changes nothing.
//!
//! The *inventory* is the file that lists the segments, their sizes and the synced offset. A sealed segment is *torn*
//! if it has lost unsynced writes in a crash. The log then ends in that segment. A *merged* segment is the output of a
//! Kafka broker's compaction that was interrupted before it deleted the source segments, which a listing hides.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::files::{Extent, PartitionFiles, SegmentFile};
use super::remote::{RemoteRecords, RemoteSource};
use crate::error::{Error, Result};
use crate::partition::corruption::findings::Findings;
use crate::partition::corruption::findings_store::read_findings;
use crate::partition::journal::{self, JournalStamp};
use crate::partition::metadata::file_names::{EPOCH_CHECKPOINT_FILE, FLAGS_FILE, SYNC_FAILED_FILE};
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_checkpoints::CheckpointedOffsets;
use crate::partition::metadata::synced_marker;
use crate::partition::recovery::expected_log::{Evidence, ExpectedLog, UnsyncedWrites};
use crate::partition::recovery::journal_replay::PendingReplays;
use crate::partition::recovery::merged_segments::{Merge, current_segments, find_merges};
use crate::partition::recovery::stale_segments::hide_stale_segments;
use crate::partition::recovery::unsynced_tail::find_torn_segment;
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::{clean_shutdown_file, partition_metadata, read_all, read_epochs};
use crate::storage::directory::{LOCK_FILE_NAME, file_exists, list_partition};
use crate::storage::{DirEntry, Storage};
#[cfg(feature = "tiering")]
use crate::tiering::bucket::Bucket;
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};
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
    /// The last search for a torn segment in each partition that can have one.
    torn_segments: Mutex<SortedMap<TopicPartition, TornSegmentSearch>>,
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

/// The inputs and the result of [`find_torn_segment`].
#[derive(Debug)]
struct TornSegmentSearch {
    files: Vec<(Offset, u64)>,
    expected: ExpectedLog,
    torn: Option<Offset>,
}

impl LogSource {
    pub(crate) fn new(storage: Arc<dyn Storage>, directory: &Path) -> Self {
        Self {
            storage,
            directory: directory.to_owned(),
            checkpoints: Default::default(),
            pending_replays: PendingReplays::default(),
            merges: Mutex::default(),
            torn_segments: Mutex::default(),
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
        default_if_corrupt(partition_metadata::read(&*self.storage, &path))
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
    /// The records below the synced offset that the writer stores in the inventory (`inventory.taffrail`). If the
    /// machine has rebooted since then, all records count, because only data that reached the disk is left.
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

    /// Returns the high watermark that the node has last written to its checkpoint.
    #[cfg(feature = "tools")]
    pub(crate) fn checkpointed_high_watermark(&self) -> Result<Option<Offset>> {
        self.log.checkpoint(CheckpointKind::HighWatermark, &self.name)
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
            let were_files_replaced = !files.is_continued_by(&later);
            let may_be_stale_error = result.is_err() && change_may_explain_error(&files, &later);
            let must_repeat = were_files_replaced || may_be_stale_error;
            if !must_repeat {
                return result;
            }
            files = later;
        }
        Err(Error::LogChanged { offset: files.expected.end })
    }

    /// Fails if the partition has remote records, but no store or no manifest for them.
    pub(crate) fn check_remote_readable(&self) -> Result<()> {
        let Some(remote) = self.list()?.remote else { return Ok(()) };
        remote.check_readable()
    }

    /// Lists the segments and reads the metadata files.
    ///
    /// The synced offset and the high watermark are read before the listing, so that the listed segments contain all
    /// records below them. The log start offset and the flags are read after the listing, because the writer stores
    /// them before it changes the segments.
    fn list(&self) -> Result<PartitionFiles> {
        let storage = &*self.log.storage;
        let directory = self.directory();
        let inventory = Inventory::read(storage, &directory)?;
        if !inventory.is_from_current_boot(storage) {
            // Only a reboot can leave the segments without data that is in the journal. Otherwise they contain
            // everything that was written, synced or not.
            self.log.pending_replays.check(storage, &self.log.directory, &directory)?;
        }
        let mut checkpoints = self.read_progress()?;

        // List the segment files.
        let mut entries = list_partition(storage, &directory)?;
        hide_stale_segments(storage, &directory, &mut entries, &inventory)?;
        self.check_journal_exists(&directory, &entries, &inventory)?;
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        // taffrail creates the flags file, so a directory without one counts as imported from a Kafka broker.
        let is_imported = !exists(FLAGS_FILE);
        let mut segments = segment_files(storage, &directory, &entries);
        let sizes = sizes_of(&segments);

        // Determine the offsets that those files should cover.
        checkpoints.log_start = self.log.checkpoint(CheckpointKind::LogStart, &self.name)?;
        let findings = read_findings(storage, &directory)?;
        findings.check_complete()?;
        let stored_flags = PartitionFlags::read_or_unknown(storage, &directory)?;
        // A lock file shows that the partition was last opened without its log.
        let shutdown_file_directory = if exists(LOCK_FILE_NAME) { &directory } else { &self.log.directory };
        let was_clean = file_exists(storage, &shutdown_file_directory.join(clean_shutdown_file::NAME))?;
        let mut expected = self.expected_log(&Evidence {
            files: &sizes,
            inventory: &inventory,
            checkpoints,
            synced_marker: synced_marker::find(&entries),
            flags: stored_flags,
            findings: &findings,
            writes: UnsyncedWrites::new(storage, &inventory, was_clean, exists(SYNC_FAILED_FILE)),
            is_replica: self.is_replica(),
        })?;

        // Hide the segments that recovery would remove. The search for merges opens `.log` files only, so it cannot
        // examine a listing in which a `.log.swap` file has taken the place of one.
        let is_swapping = segments.iter().any(SegmentFile::is_swap);
        let merges = if is_swapping { Vec::new() } else { self.find_merges(&sizes, is_imported, &inventory)? };
        apply_merges(&mut segments, &merges);
        if !merges.is_empty() {
            expected.allow_all_gaps();
        }
        let log_start = expected.log_start;
        remove_segments_below(&mut segments, log_start);
        let epochs = default_if_corrupt(read_epochs(storage, &directory.join(EPOCH_CHECKPOINT_FILE)))?;
        let epochs = epochs.unwrap_or_default();
        if let Some(torn) = self.find_torn_segment(sizes_of(&segments), &expected, &epochs)? {
            segments.retain(|segment| segment.base_offset <= torn);
        }
        if let Some(active) = segments.last_mut() {
            active.extent = Extent::Active;
        }

        let remote = RemoteRecords::find(&self.log.remote, storage, &directory, &entries, &self.name, log_start)?;
        self.check_topic_id()?;

        Ok(PartitionFiles {
            storage: Arc::clone(&self.log.storage),
            snapshots: snapshot_offsets(&entries),
            epochs,
            directory,
            segments,
            local_log_start: log_start,
            remote,
            high_watermark: self.high_watermark(&inventory, &checkpoints, &expected),
            missing: missing_ranges(&expected, &findings),
            loss: self.loss_error(&findings),
            lost_tail: findings.lost_offsets,
            flags: PartitionFlags {
                has_gaps: expected.has_had_gaps,
                ..stored_flags.unwrap_or(PartitionFlags::UNKNOWN)
            },
            is_imported,
            expected,
        })
    }

    const fn is_replica(&self) -> bool {
        matches!(self.visibility, Visibility::Replicated(_))
    }

    /// Reads the checkpoints that must not be newer than the listing.
    fn read_progress(&self) -> Result<CheckpointedOffsets> {
        let checkpoint = |kind| self.log.checkpoint(kind, &self.name);
        Ok(CheckpointedOffsets {
            recovery_point: checkpoint(CheckpointKind::RecoveryPoint)?,
            high_watermark: if self.is_replica() { checkpoint(CheckpointKind::HighWatermark)? } else { None },
            cleaned_offset: checkpoint(CheckpointKind::Cleaner)?,
            log_start: None,
        })
    }

    /// Returns the offset up to which records are visible, or `None` if all are.
    fn high_watermark(
        &self,
        inventory: &Inventory,
        checkpoints: &CheckpointedOffsets,
        expected: &ExpectedLog,
    ) -> Option<Offset> {
        match self.visibility {
            Visibility::Synced if inventory.has_latest_synced_offset(&*self.log.storage) => Some(expected.synced_end),
            Visibility::Written | Visibility::Synced => None,
            Visibility::Replicated(known) => {
                let checkpointed = checkpoints.high_watermark.unwrap_or(Offset::ZERO);
                let cleaned = checkpoints.cleaned_offset.unwrap_or(Offset::ZERO);
                Some(known.max(checkpointed).max(cleaned))
            }
        }
    }

    /// Fails if records may have been lost together with a file of the journal.
    fn check_journal_exists(&self, directory: &Path, entries: &[DirEntry], inventory: &Inventory) -> Result<()> {
        // The journal is needed only after a reboot, and a replica can fetch the records again.
        if inventory.is_from_current_boot(&*self.log.storage) || self.is_replica() {
            return Ok(());
        }
        let stamps = JournalStamp::find(directory, entries);
        journal::check_exists(&*self.log.storage, &self.log.directory, &stamps)
    }

    /// Returns what the listed files must contain.
    fn expected_log(&self, evidence: &Evidence<'_>) -> Result<ExpectedLog> {
        let mut expected = ExpectedLog::new(evidence);
        if !expected.must_reach_next.is_empty() {
            // These segments are newer than the inventory or differ from it, so a gap after them would count as a loss.
            // But the writer may have compacted them since the inventory was read. The writer updates the inventory
            // before it replaces a segment, so reading the inventory again reveals that.
            let inventory = Inventory::read(&*self.log.storage, &self.directory())?;
            let latest = ExpectedLog::new(&Evidence { inventory: &inventory, ..*evidence });
            expected.must_reach_next.retain(|base| latest.must_reach_next.contains(base));
        }
        Ok(expected)
    }

    /// Calls [`find_torn_segment`], unless the sealed segments have not changed since the last call.
    fn find_torn_segment(
        &self,
        mut files: Vec<(Offset, u64)>,
        expected: &ExpectedLog,
        epochs: &[(LeaderEpoch, Offset)],
    ) -> Result<Option<Offset>> {
        let Some((active_base, active_size)) = files.last_mut() else { return Ok(None) };
        // A crash can have lost writes only from `holes_possible_from` on. If the active segment starts at or before
        // that offset, every sealed segment ends below it, and none can be torn.
        if *active_base <= expected.holes_possible_from {
            return Ok(None);
        }
        // The search ignores the active segment, so its growth must not invalidate the cached result.
        *active_size = 0;
        if let Some(last) = self.log.torn_segments.lock().get(&self.name)
            && last.files == files
            && last.expected == *expected
        {
            return Ok(last.torn);
        }
        let torn = find_torn_segment(&*self.log.storage, &self.directory(), &files, expected, epochs, None)?;
        let search = TornSegmentSearch { files, expected: expected.clone(), torn };
        self.log.torn_segments.lock().insert(self.name.clone(), search);
        Ok(torn)
    }

    /// Fails if the topic was deleted, even if a new topic has taken its name.
    fn check_topic_id(&self) -> Result<()> {
        let Some(expected) = self.topic_id else { return Ok(()) };
        if self.log.topic_id(&self.name)? != Some(expected) {
            return Err(Error::UnknownTopic { name: self.name.topic.clone() });
        }
        Ok(())
    }

    fn loss_error(&self, findings: &Findings) -> Option<Error> {
        let reason = findings.describe_loss()?;
        Some(Error::UnacknowledgedLoss { partition: self.name.clone(), reason })
    }

    /// Returns the merged segments among `files`, which holds the base offset and size of each segment.
    fn find_merges(&self, files: &[(Offset, u64)], is_imported: bool, inventory: &Inventory) -> Result<Vec<Merge>> {
        if let Some(known) = self.log.merges.lock().get(&self.name)
            && known.applies_to(files)
        {
            return Ok(known.merges.clone());
        }
        let has_flags = !is_imported;
        let merges = match find_merges(&*self.log.storage, &self.directory(), files, has_flags, inventory) {
            // The writer has deleted a segment, so the next listing differs and the operation is repeated.
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            result => result?,
        };
        // The search has read segment files if the partition is imported or if it found a merge. Only then is its
        // result worth caching.
        if is_imported || !merges.is_empty() {
            let known = KnownMerges { files: files.to_vec(), merges: merges.clone() };
            self.log.merges.lock().insert(self.name.clone(), known);
        }
        Ok(merges)
    }
}

/// Returns whether the log has changed between two listings in a way that can make an operation on the first one fail.
fn change_may_explain_error(before: &PartitionFiles, after: &PartitionFiles) -> bool {
    let has_new_start = after.log_start() != before.log_start() || after.local_log_start != before.local_log_start;
    let has_lower_end = after.expected.end < before.expected.end;
    // A new active segment looks like a roll. But a truncation inside a batch also creates a segment, and moves the
    // remaining part of the batch into it (see `batch_split.rs`).
    let has_new_active_segment = after.active_base_offset() != before.active_base_offset();
    has_new_start || has_lower_end || has_new_active_segment
}

/// Returns the base offset and size of each segment.
fn sizes_of(segments: &[SegmentFile]) -> Vec<(Offset, u64)> {
    segments.iter().map(|segment| (segment.base_offset, segment.sealed_size())).collect()
}

/// Returns the offset ranges of the segments that are absent or too short, followed by the ranges that the writer has
/// recorded as missing.
fn missing_ranges(expected: &ExpectedLog, findings: &Findings) -> Vec<Range<Offset>> {
    let mut missing = expected.incomplete.clone();
    for range in &findings.ranges {
        if range.is_missing() {
            missing.push(range.offsets.clone());
        }
    }
    missing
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
            merged.extent = Extent::Merged(merge.len);
        }
    }
}

fn segment_files(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Vec<SegmentFile> {
    let mut files = Vec::new();
    for (base_offset, entry) in current_segments(storage, directory, entries) {
        let path = directory.join(&entry.name);
        files.push(SegmentFile { base_offset, path, extent: Extent::Sealed(entry.len) });
    }
    files
}

fn default_if_corrupt<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(Error::CorruptFile { .. }) => Ok(T::default()),
        other => other,
    }
}
