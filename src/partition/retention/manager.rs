//! Applies the retention rules and explicit deletion requests to the start of the log, subject to retention pins.
//!
//! A *pin* protects the records from an offset onwards. Each deletion first chooses a number of the oldest segments,
//! and then calls `delete_oldest_segments`. It holds the *removal lock* throughout, which excludes other deletions,
//! truncations and new pins. The *writer lock* also blocks appends, so it is released for the slow steps.
//!
//! `src/guide/design/full_disk.md` explains the design of deletion on a full disk.

use std::sync::Arc;
use std::time::Duration;

use super::append_times::{AppendTimes, RecordAges};
use super::pending_deletes::PendingDeletes;
use super::pins::{PinRegistry, RetentionPin};
use super::rules::{
    self, AgeLimit, DeletedSegment, DeletionLimits, DeletionReason, GroupHold, GroupProgress, RetentionPolicy,
    SegmentSummary,
};
use crate::clock::ClockReading;
use crate::error::{Error, Result};
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_files::{self, SnapshotSync};
use crate::partition::published::{LogSegments, PublishedState};
use crate::partition::write::flusher::Flusher;
use crate::partition::write::roll::{Roll, RollOutcome};
use crate::partition::write::writer::{PendingDeletion, Writer};
use crate::storage::checkpoint::{lacked_space, left_unchanged, skip_if_disk_full};
use crate::types::Offset;
use crate::util::sync::{Mutex, MutexGuard};
use crate::util::{mutants, trace};

/// Decides how far the log start offset advances, and has the [`Writer`] delete the segments below it.
pub(crate) struct PartitionRetention {
    pub(crate) pins: Arc<PinRegistry>,
    pending_deletes: Arc<PendingDeletes>,
    pub(crate) append_times: Arc<AppendTimes>,
    pub(super) dir: Arc<PartitionDir>,
    pub(super) published: Arc<PublishedState>,
    pub(super) health: Arc<Health>,
    pub(super) removal_lock: Arc<Mutex<()>>,
    writer: Arc<Mutex<Writer>>,
    pub(super) flusher: Arc<Flusher>,
}

impl PartitionRetention {
    pub(in crate::partition) fn new(handles: &Handles, writer: &Arc<Mutex<Writer>>, flusher: &Arc<Flusher>) -> Self {
        Self {
            pins: Arc::clone(&handles.pins),
            pending_deletes: Arc::clone(&handles.pending_deletes),
            append_times: Arc::clone(&handles.append_times),
            dir: Arc::clone(&handles.dir),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
            removal_lock: Arc::clone(&handles.removal_lock),
            writer: Arc::clone(writer),
            flusher: Arc::clone(flusher),
        }
    }

    pub(crate) fn pending_deletes(&self) -> &PendingDeletes {
        &self.pending_deletes
    }

    /// Implements [`PartitionHandle::pin`](crate::partition::PartitionHandle::pin).
    pub(crate) fn pin(&self, offset: Offset) -> Result<RetentionPin> {
        self.health.check_readable()?;
        let _removal = self.removal_lock.lock();
        let _writer = self.writer.lock();
        self.check_offset_in_range(offset)?;
        Ok(self.pins.add(offset))
    }

    /// Advances a follower's log start offset towards the leader's, as far as its high watermark and pins allow.
    pub(crate) fn follow_log_start_offset(&self, leader_start: Offset) -> Result<()> {
        self.health.check_writable()?;
        let _removal = self.removal_lock.lock();
        let writer = self.lock_writer()?;
        writer.check_follower()?;
        let pinned = self.pins.min_offset().unwrap_or(Offset::MAX);
        self.advance_log_start(writer, leader_start.min(self.published.high_watermark()).min(pinned))
    }

    /// Implements [`crate::Partition::delete_records`].
    pub(crate) fn delete_records(&self, requested: Offset) -> Result<Offset> {
        self.health.check_writable()?;
        let _removal = self.removal_lock.lock();
        let writer = self.lock_writer()?;
        writer.check_leader(/* expected epoch */ None)?;
        self.check_deletable(requested)?;
        self.check_unpinned(requested)?;
        self.advance_log_start(writer, requested)?;
        Ok(self.published.view().log_start())
    }

    /// Fails if a committed record below `requested` is pinned. The caller must hold the removal lock.
    pub(crate) fn check_unpinned(&self, requested: Offset) -> Result<()> {
        match self.pins.min_offset() {
            Some(pinned) if pinned < requested.min(self.published.high_watermark()) => {
                Err(Error::OffsetPinned { pinned, requested })
            }
            _ => Ok(()),
        }
    }

    /// Implements [`crate::Partition::delete_segments_while`].
    pub(crate) fn delete_segments_while(
        &self,
        mut predicate: impl FnMut(&SegmentSummary) -> bool,
    ) -> Result<Vec<DeletedSegment>> {
        self.health.check_writable()?;
        let (old_view, offsets) = self.published.load();
        let mut accepted = Vec::new();
        for summary in self.deletable_segments(&old_view, offsets.log_end) {
            if !predicate(&summary) {
                break;
            }
            accepted.push(summary);
        }
        let _removal = self.removal_lock.lock();
        let writer = self.lock_writer()?;
        writer.check_leader(/* expected epoch */ None)?;
        let view = self.published.view();
        // The predicate ran without locks, so delete only the leading segments that have not changed since: each must
        // be the same file at the same index, with the offsets and the size that the predicate has seen.
        let mut count = 0;
        for summary in self.deletable_segments(&view, self.published.log_end()) {
            let Some(old_segment) = old_view.segments.get(count) else { break };
            let is_same_file = view.segments.index_of(old_segment) == Some(count);
            if !is_same_file || accepted.get(count) != Some(&summary) {
                break;
            }
            count += 1;
        }
        drop((old_view, view)); // lets each deletion free its space at once

        let start = self.published.view().log_start();
        self.delete_oldest_segments(writer, &vec![DeletionReason::Manual; count], start)
    }

    /// Deletes the segments that exceed the retention limits.
    pub(crate) fn apply_retention(
        &self,
        ages: RecordAges<'_>,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> Result<Vec<DeletedSegment>> {
        let _removal = self.removal_lock.lock();
        self.pins.forget_released();
        #[cfg(feature = "tiering")]
        if let Some(deleted) = self.apply_tiered_retention(ages, progress, age_limit)? {
            return Ok(deleted);
        }
        let mut writer = self.lock_writer()?;
        self.pending_deletes.prune();
        let mut plan = self.deletion_plan(&writer, ages, progress, age_limit);
        // Sync the new records before deleting old ones, or a power loss could leave the log with neither.
        if !plan.is_empty() && self.flusher.needs_flush() {
            drop(writer);
            skip_if_disk_full(self.flusher.flush())?;
            writer = self.lock_writer()?;
            // Plan again, because the lock was released. Newer appends are unsynced, so they must not enlarge the plan.
            let count = plan.len();
            plan = self.deletion_plan(&writer, ages, progress, age_limit);
            plan.truncate(count);
        }
        let start = self.published.view().log_start();
        let deleted = self.delete_oldest_segments(writer, &plan, start)?;
        self.warn_if_unread(&deleted);
        Ok(deleted)
    }

    pub(super) fn warn_if_unread(&self, deleted: &[DeletedSegment]) {
        for segment in deleted.iter().filter(|segment| segment.is_unread()) {
            let DeletedSegment { base_offset, end_offset, bytes, .. } = segment;
            trace::warn!(
                self.dir,
                "group hold limit exceeded, deleted unread offsets {base_offset}..{end_offset} ({bytes} bytes)"
            );
        }
    }

    /// Returns the oldest segments that could be deleted to meet the log's disk quota (unpinned and entirely below the
    /// high watermark), until their total size reaches `max_bytes`. Each is paired with its age.
    pub(crate) fn quota_candidates(
        &self,
        max_bytes: u64,
        now: ClockReading,
    ) -> Result<Vec<(Duration, SegmentSummary)>> {
        self.health.check_writable()?;
        self.dir.check_online()?;
        let (view, offsets) = self.published.load();
        let mut candidates = Vec::new();
        let mut bytes = 0;
        let ages = self.append_times.ages(now);
        let mut age = Duration::MAX;
        for summary in self.deletable_segments(&view, offsets.log_end) {
            if bytes >= max_bytes {
                break;
            }
            bytes += summary.bytes;
            // Segments are deleted in order, so none may count as older than the one before it.
            age = age.min(ages.below(summary.end_offset));
            candidates.push((age, summary));
        }
        Ok(candidates)
    }

    /// Deletes the [`Self::quota_candidates`] that start below `end` to meet the disk quota, even on a follower.
    pub(crate) fn delete_for_quota(&self, end: Offset) -> Result<Vec<DeletedSegment>> {
        let _removal = self.removal_lock.lock();
        let writer = self.lock_writer()?;
        let is_tiered = self.dir.tier.id().is_some();
        if is_tiered || !writer.config().cleanup_policy.deletes() {
            return Ok(Vec::new());
        }
        let count = self
            .deletable_segments(&self.published.view(), self.published.log_end())
            .take_while(|summary| summary.base_offset < end)
            .count();
        let start = self.published.view().log_start();
        self.delete_oldest_segments(writer, &vec![DeletionReason::Quota; count], start)
    }

    /// Rejects an offset above the log end offset or the high watermark. An offset below the log start offset is
    /// accepted.
    fn check_deletable(&self, requested: Offset) -> Result<()> {
        let requested = requested.max(self.published.view().log_start());
        self.check_offset_in_range(requested)?;
        let high_watermark = self.published.high_watermark();
        if requested > high_watermark {
            return Err(Error::AboveHighWatermark { partition: self.dir.name.clone(), requested, high_watermark });
        }
        Ok(())
    }

    fn check_offset_in_range(&self, requested: Offset) -> Result<()> {
        let log_end_offset = self.published.log_end();
        let view = self.published.view();
        if requested < view.log_start() || requested > log_end_offset {
            return Err(view.out_of_range(&self.dir.name, requested, log_end_offset));
        }
        Ok(())
    }

    fn deletion_plan(
        &self,
        writer: &Writer,
        ages: RecordAges<'_>,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> rules::DeletionPlan {
        let config = writer.config();
        // A follower deletes only what is below the leader's log start offset.
        let mut policy = if writer.is_follower() { RetentionPolicy::default() } else { RetentionPolicy::from(config) };
        if age_limit == AgeLimit::Ignore {
            policy.max_age = None;
        }
        let view = self.published.view();
        let summaries = summaries_of(&view, self.published.log_end());
        let mut limits = self.deletion_limits();
        limits.group_hold = GroupHold::from_config(config, progress, limits.high_watermark);
        rules::plan(summaries, view.size_bytes(), policy, limits, |end| ages.below(end))
    }

    /// Returns the leading segments that are eligible for deletion. `end` is the log end offset.
    fn deletable_segments<'v>(
        &self,
        view: &'v LogSegments,
        end: Offset,
    ) -> impl Iterator<Item = SegmentSummary> + use<'v> {
        rules::deletable(summaries_of(view, end), self.deletion_limits())
    }

    pub(super) fn deletion_limits(&self) -> DeletionLimits {
        let mut limits = DeletionLimits {
            log_start: self.published.view().log_start(),
            high_watermark: self.published.high_watermark(),
            pinned: self.pins.min_offset(),
            group_hold: None,
        };
        mutants::inject!(RETENTION_IGNORES_PINS, limits.pinned = None);
        limits
    }

    /// Advances the log start offset to `start` and deletes the segments below it.
    pub(super) fn advance_log_start(&self, writer: MutexGuard<'_, Writer>, start: Offset) -> Result<()> {
        if start <= self.published.view().log_start() {
            return Ok(());
        }
        let mut count = summaries_of(&self.published.view(), self.published.log_end())
            .take_while(|summary| summary.end_offset <= start)
            .count();
        if count == self.published.view().segments.len() && writer.active_size() == 0 {
            count -= 1; // keep an empty active segment
        }
        self.delete_oldest_segments(writer, &vec![DeletionReason::BelowLogStart; count], start)?;
        Ok(())
    }

    /// Deletes the oldest `reasons.len()` segments, and advances the log start offset to at least `start`. `reasons`
    /// has one entry for each segment, oldest first.
    pub(super) fn delete_oldest_segments(
        &self,
        writer: MutexGuard<'_, Writer>,
        reasons: &[DeletionReason],
        start: Offset,
    ) -> Result<Vec<DeletedSegment>> {
        let summaries: Vec<_> =
            summaries_of(&self.published.view(), self.published.log_end()).take(reasons.len()).collect();
        drop(writer);
        #[cfg(feature = "tiering")]
        self.advance_tier_start(&summaries, start)?;
        let start = start.max(self.published.view().local_log_start);
        let result = self.delete_segments(&summaries, start);
        let view = self.published.view();
        let first_kept = view.segments.first().map(|segment| segment.base_offset());
        let mut deleted = Vec::new();
        for (summary, &reason) in summaries.iter().zip(reasons) {
            let is_gone = first_kept.is_some_and(|first_kept| summary.base_offset < first_kept);
            if !is_gone {
                break;
            }
            let SegmentSummary { base_offset, end_offset, bytes, .. } = *summary;
            deleted.push(DeletedSegment { base_offset, end_offset, bytes, reason });
        }
        // If a full disk interrupted the deletion, report the segments that are gone. The next call deletes the rest.
        let has_made_progress = !deleted.is_empty() && view.log_start() >= start;
        match result {
            Ok(()) => Ok(deleted),
            Err(error) if has_made_progress && error.is_disk_full() => Ok(deleted),
            Err(error) => Err(error),
        }
    }

    /// Deletes `planned`, which are the oldest segments, and advances the log start offset to at least `start`. The
    /// caller must hold the removal lock. Appends continue meanwhile.
    ///
    /// If the disk is too full for the checkpoint, the oldest segments are deleted one at a time until the checkpoint
    /// can be written. Some segments may therefore have been deleted even if an error is returned.
    pub(super) fn delete_segments(&self, mut planned: &[SegmentSummary], start: Offset) -> Result<()> {
        loop {
            let error = match self.checkpoint_and_delete(planned, start) {
                Err(error) if lacked_space(&error) => error,
                result => return result,
            };
            let mut writer = self.flusher.finish_roll_and_lock()?;
            if self.count_unchanged(planned) == 0 {
                return Err(error);
            }
            let is_deleted = writer.delete_first_segment()?;
            if !is_deleted {
                return Err(error);
            }
            planned = planned.get(1..).unwrap_or_default();
        }
    }

    /// Makes one attempt to delete `planned`. The order of the steps ensures that a crash leaves a suffix of the log:
    ///
    /// 1. Roll, if the active segment is among `planned`.
    /// 2. Checkpoint the new log start offset. From here on, recovery deletes the segments below it.
    /// 3. Publish a view without those segments.
    /// 4. Rename their files, oldest first. Each is unlinked when its last reader is dropped.
    fn checkpoint_and_delete(&self, planned: &[SegmentSummary], start: Offset) -> Result<()> {
        let previous_start = self.published.view().local_log_start;
        if planned.is_empty() && start <= previous_start {
            return Ok(());
        }
        let mut writer = self.flusher.finish_roll_and_lock()?;
        let includes_active = || self.count_unchanged(planned) == self.published.view().segments.len();
        while includes_active() {
            let roll = Roll::new(&mut writer, self.published.log_end()).run()?;
            if roll == RollOutcome::Done {
                break;
            }
            drop(writer);
            self.flusher.sync_for_roll()?;
            writer = self.flusher.finish_roll_and_lock()?;
        }
        let sealed_count = self.published.view().segments.len().saturating_sub(1);
        let deletion = writer.prepare_deletion(self.count_unchanged(planned).min(sealed_count), start)?;
        drop(writer);
        self.persist_deletion(&deletion, previous_start)?;
        // Freeing a file is slow, so keep the segments until the writer lock is released.
        let previous_view = self.published.view();
        self.writer.lock().complete_deletion(&deletion);
        drop(previous_view);
        Ok(())
    }

    /// Returns how many leading segments in `planned` still have their planned size. Only the last one can differ, if
    /// it was the active segment and has grown since.
    fn count_unchanged(&self, planned: &[SegmentSummary]) -> usize {
        let view = self.published.view();
        planned
            .iter()
            .zip(view.segments.iter())
            .take_while(|(summary, segment)| summary.bytes == segment.size())
            .count()
    }

    /// Makes a deletion durable, without holding the writer lock.
    fn persist_deletion(&self, deletion: &PendingDeletion, previous_start: Offset) -> Result<()> {
        // A power loss must not leave a log that ends below its start offset.
        let starts_inside_segment = self.published.view().segments.find(deletion.start).is_none();
        if starts_inside_segment && deletion.start > self.flusher.state().synced_offset() {
            self.flusher.flush()?;
        }
        // The producer snapshot takes the place of the deleted batches. Sync it even if it is not listed as unsynced,
        // because it may come from a previous process that never synced it.
        if let Some(offset) = deletion.snapshot {
            let outcome = snapshot_files::sync_if_intact(&self.dir, offset)?;
            if outcome == SnapshotSync::Missing {
                self.lock_writer()?.producers.ensure_durable_snapshot(offset)?;
            }
        }
        if deletion.needs_directory_sync {
            self.dir.sync_directory().map_err(|error| self.health.fail_sync(error))?;
        } else if deletion.snapshot.is_some() {
            self.dir.sync_directory()?;
        }
        self.checkpoint_log_start(deletion.start, previous_start)
    }

    /// Durably sets the log start checkpoint to `start`. After an error, the checkpoint is still `previous_start`, or
    /// else the partition is poisoned.
    fn checkpoint_log_start(&self, start: Offset, previous_start: Offset) -> Result<()> {
        if let Err(error) = self.dir.checkpoints.write(CheckpointKind::LogStart, start) {
            if left_unchanged(&error) {
                return Err(error);
            }
            // The failed write may still have reached the disk, so restore the old checkpoint.
            return match self.dir.checkpoints.write(CheckpointKind::LogStart, previous_start) {
                Ok(()) => Err(error),
                Err(_) => Err(self.health.poison(error)),
            };
        }
        Ok(())
    }

    pub(super) fn lock_writer(&self) -> Result<MutexGuard<'_, Writer>> {
        let writer = self.writer.lock();
        self.health.check_writable()?;
        Ok(writer)
    }
}

pub(super) fn summaries_of(view: &LogSegments, end: Offset) -> impl ExactSizeIterator<Item = SegmentSummary> {
    (0..view.segments.len()).map(move |index| {
        let (base_offset, bytes) = match view.segments.get(index) {
            Some(segment) => (segment.base_offset(), segment.size()),
            None => (end, 0),
        };
        SegmentSummary { base_offset, end_offset: view.next_base(index).unwrap_or(end), bytes }
    })
}
