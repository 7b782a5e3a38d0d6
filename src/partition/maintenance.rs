//! Periodic maintenance: flushing, checkpointing, producer expiration, retention and compaction.
//!
//! A partition starts no threads, so its owner must call [`PartitionHandle::maintain`] regularly. The methods that
//! delete, pin or compact records on demand are here too.

use std::sync::Weak;
use std::time::Duration;

use super::compaction::{CleanupStall, CompactionReport, CompactionStatus};
use super::metadata::offset_checkpoints::CheckpointKind;
use super::read::offset_location::AppendTotals;
use super::retention::append_times::RecordAges;
use super::retention::pins::RetentionPin;
use super::retention::rules::{AgeLimit, DeletedSegment, GroupProgress, SegmentSummary};
use super::write::quota::{DiskFullHandler, QuotaShare};
use super::write::writer::Writer;
use super::{Components, Partition, PartitionHandle, PartitionKind};
use crate::clock::{ClockReading, MonotonicTime, WallBounds};
use crate::error::{Error, Result};
use crate::storage::checkpoint::{lacked_space, skip_if_disk_full};
use crate::types::Offset;
use crate::util::sync::MutexGuard;
use crate::util::trace;

/// The work done by one call to [`PartitionHandle::maintain`].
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

impl PartitionHandle {
    /// Runs the maintenance tasks that are due by the partition's clock.
    ///
    /// Calling this every few hundred milliseconds is enough.
    ///
    /// 1. Syncs records that have been unsynced for `flush_interval`.
    /// 2. Syncs sealed segments and writes checkpoints, every `checkpoint_interval`. Less often, also syncs the active
    ///    segment and its indexes if it has grown, so that recovery can skip that part of it.
    /// 3. Expires producers that have been inactive for `producer_id_expiration`.
    /// 4. Unloads the active segment's indexes after `index_idle_timeout` without an append, and closes the sealed
    ///    segments that have not been read for that long. Rebuilds the active segment's indexes if they are damaged.
    /// 5. Deletes segments according to the retention settings, unless the partition is a follower in a cluster. Rolls
    ///    the active segment if its oldest record would otherwise wait too long for retention or compaction.
    /// 6. Runs about 8 MiB of compaction I/O, if the partition needs it and is not part of a `Log`.
    ///
    /// The first two tasks are postponed if the disk is too full for them, so that retention still runs.
    ///
    /// A `Log` maintains its own partitions. A direct call does not know the committed offsets, so
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) treats all records as unread. Before
    /// it removes uploaded segments from the disk, it downloads and verifies their objects. They stay if that fails.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, or any error from [`Self::sync`]. The
    /// tasks before the failed one are not undone. Retention is the last task that can fail, so deleted segments are
    /// always reported. Compaction errors are only available from [`Partition::compaction_error`].
    pub fn maintain(&self) -> Result<MaintenanceReport> {
        let report = self.maintenance().run_at(self.inner.clock.now())?;
        let evicted = self.downloader().evict_requested();
        // An error would replace the report, and the caller would never learn of the deleted segments. If there are
        // any, leave the error to the next attempt.
        if report.deleted_segments.is_empty() {
            evicted?;
        }
        Ok(report)
    }

    /// Protects the records at and after `offset` from retention, manual deletion and compaction until the pin is
    /// dropped.
    ///
    /// Pins are not stored. In a `Log`, set them directly after opening it: retention first runs after a second, or
    /// after a quarter of a second if the log was not closed. Compaction starts at once, so use
    /// [`min_compaction_lag`](crate::PartitionConfig::min_compaction_lag) to keep superseded records across a restart.
    ///
    /// In a cluster, a pin protects only this node's replica. If the leader deletes records that this follower has yet
    /// to copy, the follower keeps the pinned ones, logs a warning, and stays out of sync until no pin is below its
    /// high watermark.
    ///
    /// A pin does not delay a repair. A damaged replica is truncated or emptied, and copies the leader's log again. It
    /// thus loses the pinned records that the leader no longer has. To keep them, pin them on every replica.
    ///
    /// If compaction failed while replacing segments and poisoned the partition ([`Self::poison_cause`]),
    /// reopening may finish the replacement, even if that removes pinned records.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OffsetOutOfRange`] if `offset` is outside the log, or [`Error::Closed`] or [`Error::Forked`] if
    /// the partition can no longer be used.
    pub fn pin(&self, offset: Offset) -> Result<RetentionPin> {
        self.inner.retention.pin(offset)
    }

    /// Returns the reason that compaction could not make progress when it last ran, if any.
    ///
    /// Waiting for a retention pin, a consumer group in `hold_for_groups` or an open transaction does not count as a
    /// stall.
    #[must_use]
    pub fn cleanup_stall(&self) -> Option<CleanupStall> {
        self.inner.cleaner.stall()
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
            tier: super::TierStats::of(self),
        }
    }
}

impl Partition {
    /// Deletes the records below the offset `before`, and returns the new log start offset.
    ///
    /// The change is durable on return, and segments entirely below the new offset are deleted. The log start offset
    /// never moves backwards. If the records still need a sync to be committed, this call syncs them first.
    ///
    /// Like Kafka's `DeleteRecords` (KIP-107), except that it works under any cleanup policy.
    ///
    /// # Errors
    ///
    /// - [`Error::OffsetOutOfRange`] if `before` is above the log end offset.
    /// - [`Error::AboveHighWatermark`] if `before` is in the log, but above a high watermark that the application
    ///   advances.
    /// - [`Error::OffsetPinned`] if a [`RetentionPin`] protects any of the records. Nothing is deleted. To delete the
    ///   records below the pin, call this again with the pinned offset that the error names.
    /// - [`Error::Io`] if a file operation fails. On a full disk, some of the segments may have been deleted.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    #[doc(alias = "DeleteRecords", alias = "advance_log_start_offset", alias = "trim")]
    pub fn delete_records(&self, before: Offset) -> Result<Offset> {
        self.inner.ensure_writable()?;
        self.commit_up_to(before)?;
        self.inner.retention.delete_records(before)
    }

    /// Returns the earliest and the latest wall-clock time that `now`, a reading of the partition's clock, may stand
    /// for. They differ while a jump of the wall clock is not trusted yet.
    pub(crate) fn wall_bounds(&self, now: ClockReading) -> WallBounds {
        self.inner.clock_monitor.observe(now)
    }

    /// Like [`Self::delete_records`], but rejects a topic that is only compacted, as a Kafka broker does.
    pub(crate) fn delete_records_if_policy_allows(&self, before: Offset) -> Result<Offset> {
        self.inner.ensure_writable()?;
        if !self.config().cleanup_policy.deletes() {
            return Err(Error::CleanupPolicyMismatch {
                reason: "`delete_records` requires a cleanup policy that includes delete",
            });
        }
        self.delete_records(before)
    }

    /// Syncs the records below `offset` if they are in the log, and only a sync keeps them from being committed.
    pub(crate) fn commit_up_to(&self, offset: Offset) -> Result<()> {
        let is_pending = self.high_watermark() < offset && offset <= self.log_end_offset();
        if is_pending && !self.inner.high_watermark.is_manual() { self.inner.flusher.flush() } else { Ok(()) }
    }

    /// Deletes the oldest segments while `predicate` returns `true`, regardless of the cleanup policy. Only unpinned
    /// segments entirely below the high watermark are considered.
    ///
    /// The predicate runs without locks and may call into the partition. Deletion stops at a segment that has changed
    /// or been pinned in the meantime.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, or [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`]
    /// if the partition is not writable. Returns [`Error::NotLeader`] if it is a follower in a cluster.
    pub fn delete_segments_while(&self, predicate: impl FnMut(&SegmentSummary) -> bool) -> Result<Vec<DeletedSegment>> {
        self.inner.ensure_writable()?;
        self.inner.retention.delete_segments_while(predicate)
    }

    /// Runs compaction for roughly `budget_bytes` of reads and writes. A read counts as at least a sixteenth of its
    /// decompressed size.
    ///
    /// One run of compaction, called a *round*, can span several calls. This call continues the round in progress, or
    /// starts one if `min.cleanable.dirty.ratio` or `max.compaction.lag.ms` is exceeded. Concurrent calls are
    /// serialized.
    ///
    /// The active segment is never compacted; use [`PartitionHandle::roll`] to seal it. Compaction also stops at the
    /// first segment protected by an open transaction, a [`RetentionPin`] or
    /// `min.compaction.lag.ms`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    ///
    /// Other errors, such as [`Error::Io`] and [`Error::Corrupt`], are also reported by
    /// [`Partition::compaction_error`]. After a [retriable](crate::ErrorKind::Retriable) error, compaction pauses for
    /// an increasing multiple of [`backoff`](crate::config::CleanerConfig::backoff). After any other error, or ten
    /// failures in a row, it is disabled until the partition is reopened. A lack of descriptors or memory does not
    /// count towards the ten.
    pub fn compact(&self, budget_bytes: u64) -> Result<CompactionStatus> {
        self.maintenance().compact_at(self.inner.clock.now(), budget_bytes)
    }

    /// Compacts everything that is currently cleanable, regardless of the dirty ratio.
    ///
    /// Finishes any round in progress first. Segments that are already clean are rewritten too, which removes expired
    /// tombstones.
    ///
    /// ```
    /// use taffrail::{BatchBuilder, CleanupPolicy, Partition, PartitionConfig, ReadOptions, Record};
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path().join("themes-0");
    /// let partition = Partition::open(&path, PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact))?;
    /// for (user, theme) in [("ana", "dark"), ("bo", "light"), ("ana", "light")] {
    ///     let mut batch = BatchBuilder::new();
    ///     batch.push(&Record::new(theme).key(user))?;
    ///     partition.append(&mut batch)?.wait()?;
    /// }
    /// partition.roll()?;
    /// let report = partition.compact_all()?;
    /// assert_eq!((report.records_kept, report.records_dropped), (2, 1));
    /// let data = partition.read(partition.log_start_offset(), ReadOptions::default())?;
    /// assert_eq!(data.records().next().and_then(|record| record.value_str()), Some("light"));
    /// # partition.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::CleanupPolicyMismatch`] if the cleanup policy does not include compaction. Otherwise fails like
    /// [`Partition::compact`]. A full disk is reported as
    /// [`DiskFull`](crate::partition::CompactionStopReason::DiskFull) rather than as an error.
    pub fn compact_all(&self) -> Result<CompactionReport> {
        self.maintenance().compact_all_at(self.inner.clock.now())
    }

    /// Returns the most recent compaction error, if any.
    ///
    /// If its [kind](Error::kind) is [`Retriable`](crate::error::ErrorKind::Retriable), compaction is attempted up to
    /// ten times, and a successful round clears the error. Otherwise compaction is disabled. [`Partition::reopen`]
    /// clears the error in either case.
    #[must_use]
    pub fn compaction_error(&self) -> Option<Error> {
        self.inner.cleaner.compaction_error()
    }
}

/// The periodic work that a log does for a partition, and the accounting of its disk space.
pub(crate) struct PartitionMaintenance<'a> {
    pub(super) inner: &'a Components,
}

impl PartitionMaintenance<'_> {
    /// Runs [`PartitionHandle::maintain`] with a reading of the partition's clock that the caller has already taken.
    pub(crate) fn run_at(&self, now: ClockReading) -> Result<MaintenanceReport> {
        self.run_with_group_progress(now, None, AgeLimit::Apply)
    }

    /// Runs [`PartitionHandle::maintain`] with the committed offsets of the consumer groups that retention waits for.
    /// With [`AgeLimit::Ignore`], retention applies only the size limits.
    pub(crate) fn run_with_group_progress(
        &self,
        now: ClockReading,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> Result<MaintenanceReport> {
        let inner = self.inner;
        inner.ensure_writable()?;
        let ages = self.update_ages(now)?;
        inner.cleaner.hold_tombstones(progress)?;
        // Appends check timestamps against a cached time. Discard it, in case the wall clock has moved backwards.
        inner.settings.clear_cached_wall_time();
        let mut report = MaintenanceReport::default();
        if inner.flusher.deadline().is_some_and(|deadline| deadline <= now.monotonic) {
            report.synced = skip_if_disk_full(inner.flusher.flush())?;
        }

        let mut writer = self.checkpoint_if_due(now.monotonic, &mut report)?;
        report.producers_expired = writer.expire_producers(now.monotonic, ages);
        report.index_unloaded = writer.unload_index_if_idle(now.monotonic);
        self.run_idle_check_if_due(writer, now.monotonic)?;

        // Delete nothing until the corruption has been repaired or acknowledged.
        if inner.dir.corruption.rejects_clients() {
            return Ok(report);
        }
        report.deleted_segments = inner.retention.apply_retention(ages, progress, age_limit)?;
        // Retention ignores a jump of the wall clock until the jump is trusted. A roll deletes nothing, so it can use
        // ages that already include the jump.
        let rolled = skip_if_disk_full(self.roll_if_old(ages.unconfirmed()));
        // An error would replace the report, and the caller would never learn of the deleted segments. If there are
        // any, leave the error to the next call, which tries the roll again.
        if report.deleted_segments.is_empty() {
            rolled?;
        }
        report.compaction = inner.cleaner.compact_unmanaged(now);
        Ok(report)
    }

    /// Writes the checkpoints that are due, and retries failed deletions and producer snapshots. The syncs run outside
    /// the writer lock. Returns with that lock held, because the next tasks need it too.
    fn checkpoint_if_due(&self, now: MonotonicTime, report: &mut MaintenanceReport) -> Result<MutexGuard<'_, Writer>> {
        let inner = self.inner;
        let stored_index_checkpoint = self.checkpoint_active_segment(now)?;
        let mut writer = inner.writer.lock();
        inner.health.check_writable()?;
        writer.log.retry_failed_deletes();
        let is_due = stored_index_checkpoint || writer.is_checkpoint_due(now);
        if !is_due {
            return Ok(writer);
        }
        drop(writer);

        self.sync_and_checkpoint(now, report)?;
        let mut writer = inner.lock_writer()?;
        if report.checkpointed {
            writer.retry_failed_snapshot();
        }
        Ok(writer)
    }

    /// Once per `index_idle_timeout`, rebuilds the active segment's indexes if they are damaged, and then releases the
    /// idle segments outside the writer lock.
    fn run_idle_check_if_due(&self, mut writer: MutexGuard<'_, Writer>, now: MonotonicTime) -> Result<()> {
        let idle_timeout = writer.config().index_idle_timeout;
        let is_due = writer.log.begin_idle_check(now, idle_timeout);
        if !is_due {
            return Ok(());
        }
        // A rebuild blocks appends, so a disk that keeps damaging the files must not cause one at every call.
        if let Err(error) = writer.log.active_mut().rebuild_damaged_indexes() {
            trace::warn!(self.inner.dir, error = &error, "failed to rebuild the damaged indexes of the active segment");
        }
        drop(writer);
        self.release_idle_segments()
    }

    /// Syncs the sealed segments and their indexes, checkpoints the offsets, and adds the results to `report`. The
    /// caller must not hold the writer lock.
    fn sync_and_checkpoint(&self, now: MonotonicTime, report: &mut MaintenanceReport) -> Result<()> {
        match self.inner.flusher.sync_sealed() {
            Ok(count) => report.segments_synced = count,
            Err(error) if lacked_space(&error) => {}
            Err(error) => return Err(error),
        }
        self.sync_sealed_indexes()?;
        report.checkpointed = skip_if_disk_full(self.write_checkpoints(now))?;
        if !report.checkpointed {
            // The disk was too full for the checkpoint, so give back the preallocated space.
            skip_if_disk_full(self.free_preallocation())?;
        }
        Ok(())
    }

    /// Returns the ages of the records at `now`, which count from their append. When due, also stores the append times
    /// and the current time, from which the next process computes the ages.
    fn update_ages(&self, now: ClockReading) -> Result<RecordAges<'_>> {
        let inner = self.inner;
        inner.append_times.load(now);
        let writer = inner.lock_writer()?;
        let must_store_append_times = inner.append_times.update_samples(now);
        let uses_ages = writer.uses_ages();
        drop(writer);
        if uses_ages && must_store_append_times {
            let _removal = inner.lock_removals()?;
            inner.health.check_writable()?;
            inner.append_times.store(now);
        }
        // A log stores the current time once for all of its partitions. An unmanaged partition must store its own.
        if uses_ages && inner.dir.kind == PartitionKind::Unmanaged && inner.clock_monitor.is_store_due(now) {
            let _removal = inner.lock_removals()?;
            inner.health.check_writable()?;
            inner.store_own_clock(now);
        }
        Ok(inner.append_times.ages(now))
    }

    /// Rolls the active segment if its first record has reached the age that the settings allow.
    fn roll_if_old(&self, ages: RecordAges<'_>) -> Result<()> {
        let writer = self.inner.lock_writer()?;
        let after_first_record = writer.log.active().base_offset().plus(1);
        let first_age = ages.below(after_first_record);
        let max_age = writer.config().quiet_roll_age();
        let is_old = writer.active_size() > 0 && max_age.is_some_and(|max_age| first_age >= max_age);
        drop(writer);
        if is_old { self.inner.roll() } else { Ok(()) }
    }

    /// Stores an index checkpoint if one is due, and syncs the active segment. Returns whether it did. An *index
    /// checkpoint* is a checksum of the indexes up to an offset, which lets recovery skip the batches below it.
    fn checkpoint_active_segment(&self, now: MonotonicTime) -> Result<bool> {
        let inner = self.inner;
        let interval = inner.lock_writer()?.config().checkpoint_interval;
        // The partitions take turns at different times. In its turn, a partition stores a checkpoint only if its active
        // segment has grown enough.
        let turn = inner.index_checkpoints.lock().take_turn(now, interval);
        let Some(required_growth) = turn else { return Ok(false) };
        match inner.index_checkpointer().store_and_sync(required_growth) {
            Err(error) if lacked_space(&error) => Ok(false),
            result => result,
        }
    }

    fn sync_sealed_indexes(&self) -> Result<()> {
        // This lock keeps the segments from being replaced or closed meanwhile.
        let _removal = self.inner.lock_removals()?;
        self.inner.index_checkpointer().sync_sealed_indexes()
    }

    /// Releases the descriptors, maps and indexes of the synced sealed segments that were not used since the last call.
    /// Does not block appends.
    fn release_idle_segments(&self) -> Result<()> {
        let inner = self.inner;
        // This lock prevents a truncation, which would make a sealed segment active again.
        let _removal = inner.lock_removals()?;
        let first_unsynced = inner.lock_writer()?.log.first_unsynced_base();
        let view = inner.published.view();
        let synced_count = view.segments.count_starting_before(first_unsynced);
        for segment in view.segments.range(0..synced_count) {
            segment.release_if_idle();
        }
        Ok(())
    }

    /// Checkpoints the recovery point and the high watermark, without blocking appends. If that fails, syncs the
    /// inventory (the stored list of segments) instead, because that file also shows how far the log is synced.
    fn write_checkpoints(&self, now: MonotonicTime) -> Result<()> {
        let inner = self.inner;
        // This lock prevents a truncation between reading the offsets and checkpointing them.
        let _removal = inner.lock_removals()?;
        let recovery_point = inner.lock_writer()?.recovery_point();
        let high_watermark = inner.published.high_watermark();
        if let Err(error) = inner.dir.checkpoints.stage_progress(recovery_point, high_watermark) {
            inner.dir.sync_inventory();
            return Err(error);
        }
        inner.writer.lock().record_checkpoint(now);
        Ok(())
    }

    /// Returns the errors that keep space from being freed although [`PartitionHandle::maintain`] succeeds: those of
    /// compaction, and of renaming the files of deleted segments.
    pub(crate) fn cleanup_errors(&self) -> Vec<Error> {
        let delete_error = self.inner.writer.lock().log.delete_error();
        let compaction_error =
            if self.inner.settings.is_compacted() { self.inner.cleaner.compaction_error() } else { None };
        delete_error.into_iter().chain(compaction_error).collect()
    }

    /// Returns the error of the last producer snapshot, if it has failed. [`PartitionHandle::maintain`] retries it with
    /// the next checkpoint.
    pub(crate) fn snapshot_error(&self) -> Option<Error> {
        self.inner.dir.snapshot_error.lock().as_deref().cloned()
    }

    /// Runs [`Partition::compact`] as of `now`.
    pub(crate) fn compact_at(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus> {
        self.inner.ensure_writable()?;
        self.inner.cleaner.compact(now, budget_bytes)
    }

    /// Runs [`Partition::compact_all`] as of `now`.
    pub(crate) fn compact_all_at(&self, now: ClockReading) -> Result<CompactionReport> {
        self.inner.ensure_writable()?;
        self.inner.cleaner.compact_all(now)
    }

    /// Takes a sample and returns the totals since the partition was opened. The log calls this once per second.
    pub(crate) fn append_totals(&self) -> AppendTotals {
        let mut counter = self.inner.append_counter.lock();
        let (view, offsets) = self.inner.published.load();
        counter.sample(&view, offsets.log_end)
    }

    /// Durably frees the space that [`Partition::preallocate`] has taken.
    pub(crate) fn free_preallocation(&self) -> Result<()> {
        let was_trimmed = self.inner.lock_writer()?.trim_large_preallocation()?;
        if was_trimmed {
            self.inner.flusher.sync_own_files()?;
        }
        Ok(())
    }

    /// Sets the partition's current offsets in the log's in-memory checkpoints. The log writes them to disk later.
    pub(crate) fn stage_checkpoints(&self) -> Result<()> {
        let dir = &self.inner.dir;
        dir.checkpoints.stage(CheckpointKind::RecoveryPoint, self.inner.writer.lock().recovery_point())?;
        dir.checkpoints.stage(CheckpointKind::LogStart, self.inner.published.view().local_log_start)?;
        let cleaned = self.inner.writer.lock().metadata().cleaned_offset;
        if let Some(cleaned) = cleaned {
            dir.checkpoints.stage(CheckpointKind::Cleaner, cleaned)?;
        }
        dir.checkpoints.stage(CheckpointKind::HighWatermark, self.inner.published.high_watermark())
    }

    /// Lets the log free space when an append does not fit.
    pub(crate) fn set_disk_full_handler(&self, handler: Weak<dyn DiskFullHandler>) {
        self.inner.disk_full_handler.get_or_init(|| handler);
    }

    /// Counts the partition's size towards the log's disk quota until the partition is closed.
    pub(crate) fn set_quota(&self, quota: QuotaShare) {
        self.inner.writer.lock().set_quota(Some(quota));
    }
}
