//! Creates, syncs, truncates, replaces and deletes segment files, like Kafka's `LocalLog`.
//!
//! The *preallocation* is a run of zeros after the last batch of the active segment, which later appends overwrite.

use std::sync::Arc;
use std::time::Duration;

use super::segment_swap;
use crate::clock::{Clock, MonotonicTime};
use crate::config::PartitionConfig;
use crate::error::{Corruption, Error, Result};
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::{LogSegments, PublishedState};
use crate::partition::recovery::saved_tails::SavedTails;
use crate::partition::retention::pending_deletes::PendingDeletes;
use crate::partition::segment_list::SegmentList;
use crate::record::header::BatchHeader;
use crate::segment::{
    AbortedTransaction, Deletion, DiskSpace, ReadBounds, RollParams, Segment, SegmentConfig, SegmentFileName,
    SegmentReader,
};
use crate::types::{Offset, Timestamp};
use crate::util::collections::SortedSet;
use crate::util::invariant::debug_invariant;
use crate::util::{mutants, trace};

/// Maximum size of the zero-filled preallocation at the end of the active segment, if the partition requires syncs.
const MAX_PREALLOCATION_BYTES: u64 = 512 << 10;
/// If the partition requires no syncs, it preallocates only after writing this much to a segment without a sync. This
/// keeps the preallocation proportional to the data.
const UNSYNCED_PREALLOCATION_START_BYTES: u64 = 128 << 10;
/// Before an append that the journal makes durable, the file is extended with zeros to a multiple of this size.
const JOURNALED_PREALLOCATION_BYTES: u64 = 64 << 10;
/// The usual block size of a file system. Preallocating to the end of a block takes no additional space.
const BLOCK_BYTES: u64 = 4 << 10;

/// The write side of a partition's segments. Guarded by the writer lock.
pub(crate) struct LocalLog {
    files: LocalLogFiles,
    segment_config: SegmentConfig,
    /// Segments below the log start offset whose rename to `.deleted` must be retried.
    failed_deletes: Vec<Arc<SegmentReader>>,
    /// The error of the last retry of `failed_deletes`.
    delete_error: Option<Error>,
    /// Whether a failed creation or deletion may have left a `.log` file that is not in the view.
    may_have_stray_segments: bool,
    /// Counts the renames of segments. It is the `n` that makes the `.<n>.deleted` file names unique.
    rename_count: u64,
    /// The number of bytes appended since the partition was opened, or since [`Self::restart_preallocation`].
    appended_bytes: u64,
    /// The log end offset that maintenance last saw.
    last_seen_end: Offset,
    /// The time at which maintenance first saw `last_seen_end`.
    idle_since: MonotonicTime,
    index_unloaded: bool,
    /// The time at which maintenance last looked for idle sealed segments.
    last_idle_check: MonotonicTime,
    dir: Arc<PartitionDir>,
    clock: Arc<dyn Clock>,
    published: Arc<PublishedState>,
    health: Arc<Health>,
    pending_deletes: Arc<PendingDeletes>,
}

/// The files that the writer has to sync or remove.
pub(crate) struct LocalLogFiles {
    active: Segment,
    /// Sealed segments whose bytes may not all be synced.
    unsynced: Vec<Arc<SegmentReader>>,
    /// Whether a file has been created, renamed or removed since the last directory sync.
    directory_dirty: bool,
    saved_tails: SavedTails,
}

impl LocalLogFiles {
    /// Takes over the files of a recovered log, which are all synced.
    pub(crate) fn new(active: Segment, saved_tails: SavedTails) -> Self {
        Self { active, unsynced: Vec::new(), directory_dirty: false, saved_tails }
    }
}

/// A value that changes whenever a segment is created or renamed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct DirectoryVersion {
    active_base: Offset,
    rename_count: u64,
}

impl LocalLog {
    pub(crate) fn new(handles: &Handles, files: LocalLogFiles, config: &PartitionConfig, now: MonotonicTime) -> Self {
        Self {
            files,
            segment_config: SegmentConfig::from(config),
            failed_deletes: Vec::new(),
            delete_error: None,
            may_have_stray_segments: false,
            rename_count: 0,
            appended_bytes: 0,
            last_seen_end: handles.published.log_end(),
            idle_since: now,
            index_unloaded: false,
            last_idle_check: now,
            dir: Arc::clone(&handles.dir),
            clock: Arc::clone(&handles.clock),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
            pending_deletes: Arc::clone(&handles.pending_deletes),
        }
    }

    /// Replaces the files with the result of recovery.
    pub(crate) fn reload(&mut self, files: LocalLogFiles) {
        self.files = files;
        self.failed_deletes.clear(); // recovery has removed them
        self.index_unloaded = false;
    }

    pub(crate) fn set_config(&mut self, config: &PartitionConfig) {
        self.segment_config = SegmentConfig::from(config);
        self.files.active.limit_size(self.segment_config.segment_bytes);
        for segment in self.published.view().segments.iter() {
            segment.set_max_decompressed_bytes(config.max_decompressed_bytes);
        }
    }

    pub(crate) fn active(&self) -> &Arc<SegmentReader> {
        self.files.active.reader()
    }

    pub(crate) fn active_mut(&mut self) -> &mut Segment {
        &mut self.files.active
    }

    /// Writes batches to the active segment. `indexed_abort` is the transaction index entry that was already written
    /// for them, if any. It is removed if the write fails.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    pub(crate) fn append(
        &mut self,
        space: DiskSpace,
        bytes: &[u8],
        headers: &[BatchHeader],
        indexed_abort: Option<AbortedTransaction>,
    ) -> Result<()> {
        if let Err(error) = self.files.active.append_using(space, bytes, headers) {
            if indexed_abort.is_some() {
                self.files.active.remove_last_txn_entry().map_err(|error| self.health.poison(error))?;
            }
            if matches!(error, Error::Poisoned { .. }) {
                return Err(self.health.poison(error));
            }
            return Err(error);
        }
        self.appended_bytes += bytes.len() as u64;
        self.index_unloaded = false;
        Ok(())
    }

    /// Returns whether the active segment cannot accept the batches.
    #[inline]
    pub(crate) fn needs_roll(
        &mut self,
        base: Offset,
        bytes: u64,
        headers: &[BatchHeader],
        max_age: Option<Duration>,
    ) -> bool {
        let Some(last) = headers.last() else { return false };
        let mut max_timestamp = None;
        for header in headers {
            max_timestamp = max_timestamp.max(header.max_timestamp());
        }
        let roll_params = RollParams { bytes, max_timestamp, last_offset: last.last_offset() };
        // The wall clock is only needed if the segment's first batch has no timestamp.
        let needs_wall_clock = max_age.is_some() && self.files.active.first_timestamp().is_none();
        let now = if needs_wall_clock { self.clock.wall() } else { Timestamp::default() };
        self.is_active_misplaced(base) || self.files.active.roll_reason(&roll_params, max_age, now).is_some()
    }

    /// Returns whether the base offset of the active segment is wrong for a batch that starts at `base`. A failed
    /// append can leave such a segment, because it creates the segment before it writes.
    ///
    /// Suppose that an empty log ends at offset 25:
    ///
    /// - A failed append of the batch 40..50 leaves a segment at 40, which starts after a batch at 25. Only an empty
    ///   segment can start after the next batch.
    /// - A failed append of the batch 20..30 leaves an empty segment at 20, which starts too early for a batch at 25.
    ///
    /// A segment at the log end offset never starts too early. The one at 25 accepts a batch at 40, after a gap.
    #[inline]
    fn is_active_misplaced(&self, base: Offset) -> bool {
        let active = &self.files.active;
        let starts_after_batch = active.base_offset() > base;
        let starts_too_early = || active.base_offset() < base.min(self.published.log_end());
        starts_after_batch || (active.size() == 0 && starts_too_early())
    }

    /// Starts and publishes a new active segment. The previous one must have been sealed, or deleted if it was empty.
    pub(crate) fn start_segment(&mut self, base: Offset) -> Result<()> {
        let is_empty = self.files.active.reader().size() == 0;
        let dir = &self.dir;
        let created = self.clock.wall();
        let next = match Segment::create_unsynced(&dir.storage, &dir.path, base, &self.segment_config, created) {
            Ok(next) => next,
            Err(error) => {
                self.may_have_stray_segments = true;
                if is_empty {
                    // The empty segment was deleted, so no segment is left to append to.
                    return Err(self.health.poison(error));
                }
                return Err(error);
            }
        };
        self.activate(next);
        Ok(())
    }

    /// Starts and publishes a pending segment. The previous active segment must have been sealed, and is added to
    /// `files.unsynced`.
    pub(crate) fn start_pending_segment(&mut self, base: Offset) -> Result<()> {
        let dir = &self.dir;
        let next = Segment::create_pending(&dir.storage, &dir.path, base, &self.segment_config, self.clock.wall())?;
        self.defer_active_sync();
        self.activate(next);
        Ok(())
    }

    /// Gives the pending segment its final name. A failure is handled like a failed sync.
    pub(crate) fn install_pending_segment(&mut self) -> Result<()> {
        self.files.active.files().install_pending().map_err(|error| self.health.fail_sync(error))?;
        self.mark_directory_changed();
        Ok(())
    }

    pub(crate) fn mark_directory_changed(&mut self) {
        self.files.directory_dirty = true;
        // Change the result of `unsynced_directory_version`. A directory sync that is in progress may not cover the
        // change, so it must not clear `directory_dirty`.
        self.rename_count += 1;
    }

    /// Makes a newly created segment the active one.
    fn activate(&mut self, next: Segment) {
        debug_invariant!(!self.active().is_pending(), "only the active segment can be pending");
        let base = next.base_offset();
        self.files.directory_dirty = true;
        mutants::inject!(SKIPPED_DIRECTORY_SYNC, self.files.directory_dirty = false);
        let reader = Arc::clone(next.reader());
        self.files.active = next;
        self.index_unloaded = false;
        self.published.update_view(|view| view.segments.push(reader));
        trace::debug!(self.dir, "rolled new segment at offset {base}");
    }

    /// Deletes the empty active segment so that one with a different base offset can replace it.
    pub(crate) fn delete_empty_active(&mut self) -> Result<()> {
        let empty = Arc::clone(self.files.active.reader());
        self.mark_segments_deleted(std::slice::from_ref(&empty), Deletion::Unrecorded)?;
        self.published.update_view(|view| view.segments.truncate(view.segments.len() - 1));
        Ok(())
    }

    /// Unloads the active segment's indexes after `timeout` without an append. Returns whether this call did so.
    pub(crate) fn unload_index_if_idle(&mut self, now: MonotonicTime, timeout: Duration) -> bool {
        let end = self.published.log_end();
        if self.last_seen_end != end {
            self.last_seen_end = end;
            self.idle_since = now;
        }
        if self.index_unloaded || now.since(self.idle_since) < timeout {
            return false;
        }
        self.files.active.release_index_memory();
        self.index_unloaded = true;
        true
    }

    /// Returns whether it is time to look for idle sealed segments again, and if so starts the next `interval`.
    pub(crate) fn begin_idle_check(&mut self, now: MonotonicTime, interval: Duration) -> bool {
        if now.since(self.last_idle_check) < interval {
            return false;
        }
        self.last_idle_check = now;
        true
    }

    /// Returns the base offset of the first segment that may have unsynced bytes.
    pub(crate) fn first_unsynced_base(&self) -> Offset {
        let sealed_bases = self.files.unsynced.iter().map(|segment| segment.base_offset());
        sealed_bases.min().unwrap_or(self.files.active.base_offset())
    }

    /// Extends the zero-filled preallocation of the active segment if less than half of it remains. Its size grows
    /// with the data appended, so that partitions with little traffic take little space. After 40 KiB of appends, for
    /// example, it is extended to 40 KiB, plus the rest of the last block, once less than 20 KiB remain.
    pub(crate) fn preallocate(&mut self) -> Result<()> {
        let size = self.files.active.size();
        let wanted = self.appended_bytes.min(MAX_PREALLOCATION_BYTES);
        let bytes = (size + wanted).next_multiple_of(BLOCK_BYTES) - size;
        // Preallocation is only an optimization. A full disk must not fail the sync of existing records.
        let min_remaining = wanted / 2;
        let result = self.files.active.preallocate(min_remaining, bytes);
        if let Err(error @ Error::Poisoned { .. }) = result {
            return Err(self.health.poison(error));
        }
        Ok(())
    }

    /// Removes the preallocation if it exceeds the most that [`Self::preallocate`] creates. Returns whether it was
    /// removed.
    pub(crate) fn trim_large_preallocation(&mut self) -> Result<bool> {
        if self.files.active.preallocated_bytes() <= MAX_PREALLOCATION_BYTES + BLOCK_BYTES {
            return Ok(false);
        }
        self.files.active.trim_preallocation()
    }

    /// Preallocates for an append of `bytes` bytes that requires no sync, if the partition is busy.
    #[inline]
    pub(crate) fn preallocate_unsynced(&mut self, bytes: u64) {
        if self.has_many_unsynced_bytes() {
            self.files.active.preallocate_unsynced(bytes);
        }
    }

    /// Preallocates for a small append of `bytes` bytes that the journal is likely to make durable. The page cache then
    /// grows by one large allocation (a *folio*) instead of many small ones, which saves more than the zeros cost. A
    /// small segment gets no zeros, which keeps them proportional to the data.
    pub(crate) fn preallocate_journaled(&mut self, bytes: u64) {
        let size = self.files.active.size();
        let is_small_segment = size < 2 * JOURNALED_PREALLOCATION_BYTES;
        let is_large_append = bytes > JOURNALED_PREALLOCATION_BYTES / 4;
        if is_small_segment || is_large_append {
            return;
        }
        let end = (size + bytes).next_multiple_of(JOURNALED_PREALLOCATION_BYTES);
        // Preallocation is only an optimization. The append reports any error that affects it too.
        let _ = self.files.active.preallocate(bytes, end - size);
    }

    /// Returns whether [`Self::preallocate_unsynced`] writes zeros. Applies to a partition that requires no syncs. Each
    /// sync of its whole log resets `appended_bytes`, which therefore counts the unsynced bytes.
    fn has_many_unsynced_bytes(&self) -> bool {
        self.appended_bytes.min(self.files.active.size()) >= UNSYNCED_PREALLOCATION_START_BYTES
    }

    /// Removes the zeros of [`Self::preallocate_unsynced`] before a sync.
    ///
    /// If the zeros stayed, a later roll would remove them without a sync, and a power loss could bring them back.
    /// Recovery would then miss them, because it removes zeros only from segments that have unsynced records.
    pub(crate) fn trim_unsynced_preallocation(&mut self) -> Result<()> {
        if self.has_many_unsynced_bytes() {
            // Truncating a file that has another hard link copies the file. If the disk is too full for the copy, keep
            // the zeros. The next roll then syncs their removal.
            let trimmed = self.files.active.trim_preallocation();
            if let Err(error) = trimmed
                && !error.is_disk_full()
            {
                return Err(error);
            }
        }
        self.restart_preallocation();
        Ok(())
    }

    /// Makes the size of the preallocation grow from zero again. Called when a sync does not benefit from
    /// preallocation, because it is large or goes through the journal.
    pub(crate) const fn restart_preallocation(&mut self) {
        self.appended_bytes = 0;
    }

    /// Leaves the sync of the active segment, which has just been sealed, to a later flush.
    pub(crate) fn defer_active_sync(&mut self) {
        self.files.unsynced.push(Arc::clone(self.files.active.reader()));
    }

    pub(crate) fn unsynced_sealed(&self) -> &[Arc<SegmentReader>] {
        &self.files.unsynced
    }

    pub(crate) fn sync_sealed(&mut self) -> Result<()> {
        for segment in &self.files.unsynced {
            segment.sync()?;
        }
        self.files.unsynced.clear();
        Ok(())
    }

    pub(crate) fn sync_segments(&mut self) -> Result<()> {
        self.sync_sealed()?;
        self.active().sync()
    }

    /// Returns the version of the directory, or `None` if it is synced.
    pub(crate) fn unsynced_directory_version(&self) -> Option<DirectoryVersion> {
        if !self.files.directory_dirty {
            return None;
        }
        Some(DirectoryVersion { active_base: self.files.active.base_offset(), rename_count: self.rename_count })
    }

    pub(crate) fn mark_directory_synced(&mut self) {
        self.files.directory_dirty = false;
    }

    /// Marks the `sealed` segments as synced, and the directory too unless it has changed since `version`.
    pub(crate) fn mark_synced(&mut self, sealed: &[Arc<SegmentReader>], version: Option<DirectoryVersion>) {
        self.remove_from_unsynced(sealed);
        if version == self.unsynced_directory_version() {
            self.mark_directory_synced();
        }
    }

    fn remove_from_unsynced(&mut self, segments: &[Arc<SegmentReader>]) {
        let removed: SortedSet<_> = segments.iter().map(Arc::as_ptr).collect();
        self.files.unsynced.retain(|segment| !removed.contains(&Arc::as_ptr(segment)));
    }

    /// Deletes segments that are no longer in the published view. The deletion has thus already taken effect, so a
    /// failure to rename their files is not returned. The rename is retried later.
    pub(crate) fn delete_segments(&mut self, deleted: Vec<Arc<SegmentReader>>) {
        self.remove_from_unsynced(&deleted);
        for segment in deleted {
            if let Err(error) = self.mark_segments_deleted(std::slice::from_ref(&segment), Deletion::Recorded) {
                trace::warn!(self.dir, error = &error, "failed to rename deleted segment, will retry");
                self.failed_deletes.push(segment);
            }
        }
    }

    /// Retries renaming deleted segments. Skips those that are no longer below the first segment in the view. Only a
    /// truncation can move the first segment back, and it has already removed the files of those segments.
    pub(crate) fn retry_failed_deletes(&mut self) {
        let start = self.published.view().segments.first().map_or(Offset::ZERO, |segment| segment.base_offset());
        self.delete_error = None;
        for segment in std::mem::take(&mut self.failed_deletes) {
            self.rename_count += 1;
            if segment.base_offset() >= start {
                continue;
            }
            match segment.mark_deleted(self.rename_count, Deletion::Recorded) {
                Ok(()) => self.files.directory_dirty = true,
                Err(error) => {
                    self.delete_error = Some(error);
                    self.failed_deletes.push(segment);
                }
            }
        }
    }

    pub(crate) fn delete_error(&self) -> Option<Error> {
        self.delete_error.clone()
    }

    /// Renames the segments' files to `.deleted`, and returns the first error after trying all of them. Recovery
    /// removes any that remain below the log start offset.
    ///
    /// `deletion` is `Recorded` if a durable log start offset or a committed swap already shows on disk that the
    /// segments are obsolete. It is `Unrecorded` if they remain part of the log until their `.log` files are gone.
    fn mark_segments_deleted(&mut self, deleted: &[Arc<SegmentReader>], deletion: Deletion) -> Result<()> {
        if !deleted.is_empty() {
            self.files.directory_dirty = true;
        }
        let now = self.clock.monotonic();
        let first_base = self.published.view().segments.first().map(|first| first.base_offset());
        let mut result = Ok(());
        for segment in deleted {
            self.pending_deletes.add(segment, now);
            self.rename_count += 1;
            let base = segment.base_offset();
            trace::debug!(self.dir, "deleting segment at offset {base}");
            // A *saved tail* is a file with bytes that recovery has cut from the segment at some base offset.
            // Remove the saved tails of this segment. Also remove those below the whole log, which come from segments
            // that recovery has set aside.
            let is_below_log = |tail_base: Offset| first_base.is_some_and(|first_base| tail_base < first_base);
            self.files.saved_tails.expire(&self.dir, |tail_base| tail_base == base || is_below_log(tail_base));
            if let Err(error) = segment.mark_deleted(self.rename_count, deletion) {
                self.may_have_stray_segments = true;
                if result.is_ok() {
                    result = Err(error);
                }
            }
        }
        result
    }

    /// Returns the log end offset after truncating at `offset`: the end of the last batch that remains, or `offset`
    /// itself if it precedes all segments.
    pub(crate) fn truncation_point(&self, view: &LogSegments, offset: Offset) -> Result<Offset> {
        let index = view.segment_index(offset);
        let Some(segment) = view.segments.get(index) else { return Ok(offset) };
        if offset < segment.base_offset() {
            return Ok(offset);
        }
        let bounds = view.truncation_bounds(offset, self.published.log_end());
        match segment.locate(offset, &bounds) {
            Ok(Some(batch)) => {
                let base = batch.header.base_offset();
                if base < offset && batch.header.last_offset() == offset {
                    // Suppose that `offset` is 29, the last offset of the batch 20..30. An index entry for 29 leads
                    // straight to that batch. The truncation later searches for 20, which starts at an earlier entry,
                    // and may meet corruption that this search has skipped. So repeat the search with 20 now.
                    return self.truncation_point(view, base);
                }
                segment.truncation_point_at(batch.position, base.min(offset))
            }
            // No batch of the segment reaches `offset`, so all of them remain.
            Ok(None) => segment.truncation_point_at(segment.size(), offset),
            // Cutting at the start of the unreadable range would also remove records below `offset`. Only a replica can
            // fetch those again, so any other partition fails instead.
            Err(error @ Error::Corrupt { reason: Corruption::Unreadable, .. })
                if self.dir.kind != PartitionKind::Replica =>
            {
                Err(error)
            }
            // Cut where the corruption starts, but not below both `offset` and the local log start offset.
            Err(Error::Corrupt { position, .. }) => {
                let valid_end = segment.truncation_point_at(position, offset)?;
                let lower_bound = view.local_log_start.min(offset);
                Ok(valid_end.max(lower_bound))
            }
            Err(error) => Err(error),
        }
    }

    /// Durably removes the segments that start after `new_end`, and the batches from `boundary` onwards. Returns the
    /// remaining segments for the caller to publish.
    ///
    /// The two offsets are equal unless `new_end` is inside a batch. To truncate at 27 inside the batch 20..30,
    /// `boundary` is 30. That batch stays whole until [`Self::replace_last_batch`] shortens it.
    pub(crate) fn truncate(
        &mut self,
        view: &LogSegments,
        new_end: Offset,
        boundary: Offset,
        bounds: &ReadBounds<'_>,
    ) -> Result<SegmentList> {
        let mut retained = view.segments.clone();
        retained.truncate(view.segments.count_starting_up_to(new_end));
        let deleted: Vec<_> = view.segments.range(retained.len()..view.segments.len()).cloned().collect();
        self.remove_stray_segments(view)?;
        self.delete_newest_first(&deleted)?;
        match retained.last() {
            None => self.create_first_segment(new_end)?,
            Some(new_active) => self.truncate_segment(new_active, boundary, bounds)?,
        }
        self.index_unloaded = false;
        retained.set_last(Arc::clone(self.active()));
        Ok(retained)
    }

    /// Durably replaces the last batch of the log with the `.cleaned` segment `next`, which ends at `new_end`.
    /// Publishes and returns the new list of segments. See [`batch_split`](super::batch_split) for the steps.
    pub(crate) fn replace_last_batch(
        &mut self,
        next: Segment,
        new_end: Offset,
        bounds: &ReadBounds<'_>,
    ) -> Result<SegmentList> {
        segment_swap::remove_stale_files(&self.dir, std::slice::from_ref(&next))?;
        segment_swap::commit(&self.dir, std::slice::from_ref(&next))?;
        let base = next.base_offset();
        let mut previous = std::mem::replace(&mut self.files.active, next);
        let mut segments = self.published.view().segments.clone();
        // If the replaced batch was the first of its segment, nothing of that segment remains.
        let keeps_previous = previous.base_offset() < base;
        if keeps_previous {
            previous.hide_from(base, bounds)?;
            segments.set_last(Arc::clone(previous.reader()));
            segments.push(Arc::clone(self.active()));
        } else {
            segments.set_last(Arc::clone(self.active()));
        }
        self.published.update_view_and_lower_all(new_end, |view| view.segments.clone_from(&segments));
        if keeps_previous {
            previous.seal()?;
            previous.reader().sync()?;
        } else {
            self.mark_segments_deleted(std::slice::from_ref(previous.reader()), Deletion::Unrecorded)?;
        }
        segment_swap::install(&self.dir, std::slice::from_ref(&self.files.active))?;
        Ok(segments)
    }

    /// Removes the files of deleted segments whose rename failed, so that they cannot reappear after the new log end.
    pub(crate) fn remove_stray_segments(&self, view: &LogSegments) -> Result<()> {
        if !self.may_have_stray_segments {
            return Ok(());
        }
        let mut removed_any = false;
        for entry in self.dir.list()? {
            let base = SegmentFileName::parse_offset(&entry.name, ".log");
            if base.is_some_and(|base| view.segments.find(base).is_none()) {
                self.dir.remove(&entry.name)?;
                removed_any = true;
            }
        }
        if removed_any {
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Deletes segments in descending order, syncing the directory after each.
    pub(crate) fn delete_newest_first(&mut self, deleted: &[Arc<SegmentReader>]) -> Result<()> {
        for segment in deleted.iter().rev() {
            self.files.unsynced.retain(|other| !Arc::ptr_eq(segment, other));
            self.mark_segments_deleted(std::slice::from_ref(segment), Deletion::Unrecorded)?;
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Creates an empty segment at `new_end` after truncation has deleted all others.
    pub(crate) fn create_first_segment(&mut self, new_end: Offset) -> Result<()> {
        let dir = &self.dir;
        self.files.active =
            Segment::create_unsynced(&dir.storage, &dir.path, new_end, &self.segment_config, self.clock.wall())?;
        dir.sync_directory()
    }

    /// Durably removes a segment's batches from `boundary` onwards, and makes it the active segment.
    fn truncate_segment(
        &mut self,
        reader: &Arc<SegmentReader>,
        boundary: Offset,
        bounds: &ReadBounds<'_>,
    ) -> Result<()> {
        if !Arc::ptr_eq(reader, self.files.active.reader()) {
            self.files.active = Segment::reopen_for_append(reader)?;
        }
        self.files.unsynced.retain(|other| !Arc::ptr_eq(reader, other));
        self.files.active.truncate(boundary, bounds)?;
        self.files.active.reader().sync()?;
        self.dir.sync_directory()
    }

    /// Replaces `old`, which must be consecutive in the view, with `new`. See [`segment_swap`] for the steps.
    pub(crate) fn swap_segments(&mut self, old: &[Arc<SegmentReader>], new: &[Segment]) -> Result<()> {
        let index = match old.first() {
            Some(first) => self.published.view().segments.index_of(first),
            // The new segments replace nothing, and go before all others.
            None => Some(0),
        };
        let index = index.ok_or(Error::Internal { reason: "the segments to replace are not in the log" })?;
        segment_swap::remove_stale_files(&self.dir, new)?;
        if let Err(error) = segment_swap::commit(&self.dir, new) {
            let rollback = segment_swap::roll_back(&self.dir, new);
            if rollback.is_err() {
                return Err(self.health.poison(error));
            }
            return Err(error);
        }
        self.mark_segments_deleted(old, Deletion::Recorded).map_err(|error| self.health.poison(error))?;
        segment_swap::install(&self.dir, new).map_err(|error| self.health.poison(error))?;
        let new_readers = new.iter().map(|segment| Arc::clone(segment.reader()));
        self.published.update_view(|view| view.segments.replace(index..index + old.len(), new_readers));
        self.remove_from_unsynced(old);
        self.mark_directory_synced();
        Ok(())
    }
}
