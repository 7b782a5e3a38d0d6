//! Periodic maintenance: flushing, checkpointing, producer expiration, retention and compaction.
//!
//! A partition starts no threads, so its owner must call [`Partition::maintain`] regularly.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Partition;
use super::compaction::CompactionReport;
use super::retention::cleanup_stall::CleanupStall;
use super::retention::rules::{AgeLimit, DeletedSegment, GroupProgress, RetentionPolicy};
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, Result};
use crate::segment::SegmentReader;
use crate::storage::checkpoint::{lacked_space, skip_if_disk_full};
use crate::types::{Offset, Timestamp};

/// The work done by one call to [`Partition::maintain`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MaintenanceReport {
    /// Whether records were synced because the flush interval had elapsed.
    pub synced: bool,
    /// Number of sealed segments synced to shorten recovery. Only applies to `Durability::Os`.
    pub segments_synced: usize,
    /// Whether the recovery point and high watermark were checkpointed.
    pub checkpointed: bool,
    /// Whether the active segment's indexes were unloaded from memory.
    pub index_unloaded: bool,
    /// Number of inactive producers whose state was removed.
    pub producers_expired: usize,
    /// The segments deleted by retention.
    pub deleted_segments: Vec<DeletedSegment>,
    /// The compaction round that finished, if any. Failures are reported by [`Partition::compaction_error`].
    pub compaction: Option<CompactionReport>,
}

/// Point-in-time statistics for a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct PartitionStats {
    /// The number of segments.
    pub segments: usize,
    /// Total size of the segments in bytes, excluding indexes.
    pub bytes: u64,
    /// Size in bytes of deleted segments that stay on disk because readers still reference them.
    pub pending_delete_bytes: u64,
    /// Time since the oldest such segment was deleted.
    pub oldest_pending_delete: Option<Duration>,
    /// The first readable offset.
    pub log_start_offset: Offset,
    /// The offset that the next record will get.
    pub log_end_offset: Offset,
    /// The offset below which records are committed.
    pub high_watermark: Offset,
    /// The offset below which records are synced to disk.
    pub synced_offset: Offset,
    /// The state of tiered storage, or `None` if the partition is not tiered. The sizes above cover only the disk.
    #[cfg(feature = "tiering")]
    pub tier: Option<super::TierStats>,
}

impl Partition {
    /// Runs the maintenance tasks that are due by the partition's clock.
    ///
    /// Calling this every few hundred milliseconds is enough.
    ///
    /// 1. Syncs records that have been unsynced for `flush_interval`.
    /// 2. Syncs sealed segments and writes checkpoints, every `checkpoint_interval`.
    /// 3. Expires producers that have been inactive for `producer_id_expiration`.
    /// 4. Unloads the active segment's indexes after `index_idle_timeout` without an append.
    /// 5. Deletes segments according to the retention settings, unless the partition is a follower in a cluster.
    /// 6. Runs about 8 MiB of compaction I/O, if the partition needs it and is not part of a `Log`.
    ///
    /// The first two tasks are postponed if the disk is too full for them, so that retention still runs.
    ///
    /// A `Log` maintains its own partitions. A direct call does not know the committed offsets, so
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) treats all records as unread. It
    /// sends no request to an object store either, and evicts what the latest check of the store permits.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, or any error from [`Partition::sync`]. The
    /// tasks before the failed one are not undone. Retention is the last task that can fail, so deleted segments are
    /// always reported. Compaction errors are only available from [`Partition::compaction_error`].
    pub fn maintain(&self) -> Result<MaintenanceReport> {
        let report = self.maintain_at(self.inner.clock.now())?;
        let evicted = self.evict_requested();
        // Deletions must be reported, so the error then waits for the next attempt.
        if report.deleted_segments.is_empty() {
            evicted?;
        }
        Ok(report)
    }

    /// Runs [`Self::maintain`] with a reading of the partition's clock that the caller has already taken.
    pub(crate) fn maintain_at(&self, now: ClockReading) -> Result<MaintenanceReport> {
        self.maintain_with_group_progress(now, None, AgeLimit::Apply)
    }

    /// Runs [`Self::maintain`] with the committed offsets of the consumer groups that retention waits for.
    pub(crate) fn maintain_with_group_progress(
        &self,
        now: ClockReading,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> Result<MaintenanceReport> {
        let inner = &*self.inner;
        inner.ensure_writable()?;
        let wall = inner.clock_monitor.observe(now);
        inner.settings.clear_cached_wall_time();
        let mut report = MaintenanceReport::default();
        if inner.flusher.state().scheduler.deadline().is_some_and(|deadline| deadline <= now.monotonic) {
            report.synced = skip_if_disk_full(inner.flusher.flush())?;
        }
        let mut writer = inner.writer.lock();
        inner.health.check_writable()?;
        writer.log.retry_failed_deletes();
        if writer.is_checkpoint_due(now.monotonic) {
            drop(writer);
            match inner.flusher.sync_sealed() {
                Ok(count) => report.segments_synced = count,
                Err(error) if lacked_space(&error) => {}
                Err(error) => return Err(error),
            }
            report.checkpointed = skip_if_disk_full(self.write_checkpoints(now.monotonic))?;
            if !report.checkpointed {
                // The disk was too full for the checkpoint, so give back the preallocated space.
                skip_if_disk_full(self.free_preallocation())?;
            }
            writer = inner.lock_writer()?;
            if report.checkpointed {
                writer.retry_failed_snapshot();
            }
        }
        // After a jump of the wall clock, the time is uncertain. Use its lower bound, so that nothing expires early.
        report.producers_expired = writer.expire_producers(ClockReading { wall: wall.earliest, ..now });
        report.index_unloaded = writer.unload_index_if_idle(now.monotonic);
        if inner.dir.corruption.rejects_clients() {
            // Delete nothing until the corruption has been repaired or acknowledged.
            return Ok(report);
        }
        let deletes_by_age = !writer.is_follower() && RetentionPolicy::from(writer.config()).max_age.is_some();
        drop(writer);

        report.deleted_segments = inner.retention.apply_retention(wall.earliest, progress, age_limit)?;
        if deletes_by_age {
            self.update_retention_stall(wall.latest);
        } else {
            inner.retention_stall.clear();
        }
        report.compaction = inner.cleaner.compact_unmanaged(now);
        Ok(report)
    }

    /// Records whether retention by age is stalled, because the oldest records have a timestamp far in the future.
    fn update_retention_stall(&self, now: Timestamp) {
        let inner = &*self.inner;
        if let Some((base_offset, timestamp)) = self.oldest_remote_timestamp() {
            inner.retention_stall.update_remote(&inner.dir.path, base_offset, timestamp, now);
            return;
        }
        let oldest = inner.published.view().segments.first().cloned();
        inner.retention_stall.update(&inner.dir.path, oldest.as_deref(), now);
    }

    /// Checkpoints the recovery point and the high watermark, without blocking appends.
    fn write_checkpoints(&self, now: MonotonicTime) -> Result<()> {
        let inner = &*self.inner;
        // This lock prevents a truncation between reading the offsets and checkpointing them.
        let _removal = inner.lock_removals()?;
        let recovery_point = inner.lock_writer()?.recovery_point();
        inner.dir.stage_progress(recovery_point, inner.published.high_watermark())?;
        inner.writer.lock().record_checkpoint(now);
        Ok(())
    }

    /// Returns the reason that retention or compaction could not make progress when it last ran, if any.
    ///
    /// Waiting for a retention pin, a consumer group in `hold_for_groups` or an open transaction does not count as a
    /// stall.
    #[must_use]
    pub fn cleanup_stall(&self) -> Option<CleanupStall> {
        self.inner.retention_stall.stall().or_else(|| self.inner.cleaner.stall())
    }

    /// Returns the errors that keep space from being freed although [`Self::maintain`] succeeds: those of compaction,
    /// and of renaming the files of deleted segments.
    pub(crate) fn cleanup_errors(&self) -> Vec<Error> {
        let delete_error = self.inner.writer.lock().log.delete_error();
        let compaction_error = if self.inner.settings.is_compacted() { self.compaction_error() } else { None };
        delete_error.into_iter().chain(compaction_error).collect()
    }

    /// Returns the error of the last producer snapshot, if it has failed. [`Self::maintain`] retries it with the next
    /// checkpoint.
    pub(crate) fn snapshot_error(&self) -> Option<Error> {
        self.inner.dir.snapshot_error.lock().as_deref().cloned()
    }

    /// Returns the segments with new bytes that no sync is about to write to the disk.
    pub(crate) fn segments_for_writeback(&self) -> Vec<Weak<SegmentReader>> {
        if self.inner.settings.requires_sync() {
            return Vec::new();
        }
        let view = self.inner.published.view();
        let unsynced = view.segments.range(view.segment_index(self.synced_offset())..view.segments.len());
        unsynced.filter(|segment| segment.needs_writeback()).map(Arc::downgrade).collect()
    }

    /// Returns the partition's current statistics.
    #[must_use]
    pub fn stats(&self) -> PartitionStats {
        let view = self.inner.published.view();
        let (pending_delete_bytes, oldest) = self.inner.retention.pending_deletes().size_and_oldest();
        let now = self.inner.clock.monotonic();
        PartitionStats {
            segments: view.segments.len(),
            bytes: view.size_bytes(),
            pending_delete_bytes,
            oldest_pending_delete: oldest.map(|deleted_at| now.since(deleted_at)),
            log_start_offset: view.log_start(),
            log_end_offset: self.log_end_offset(),
            high_watermark: self.high_watermark(),
            synced_offset: self.synced_offset(),
            #[cfg(feature = "tiering")]
            tier: self.tier_stats(),
        }
    }
}
