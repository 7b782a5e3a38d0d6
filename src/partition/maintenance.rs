//! Periodic maintenance: flushing, checkpointing, producer expiration, retention and compaction.
//!
//! A partition starts no threads, so its owner must call [`Partition::maintain`] regularly.

use std::time::Duration;

use super::compact::CompactionReport;
use super::retention::{DeletedSegment, GroupProgress};
use super::{Inner, Partition, WriterState};
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::Result;
use crate::types::Offset;

/// Kafka's `producer.id.expiration.check.interval.ms`.
const PRODUCER_EXPIRATION_CHECK_INTERVAL: Duration = Duration::from_secs(600);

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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
}

impl Partition {
    /// Runs the maintenance tasks that are due at `now`. Calling this every few hundred milliseconds is enough.
    ///
    /// 1. Syncs records that have been unsynced for `flush_interval`.
    /// 2. Syncs sealed segments and writes checkpoints, every `checkpoint_interval`.
    /// 3. Expires producers that have been inactive for `producer_id_expiration`.
    /// 4. Unloads the active segment's indexes after `index_idle_timeout` without an append.
    /// 5. Deletes segments according to the retention settings.
    /// 6. Runs about 8 MiB of compaction I/O, if the partition is standalone and needs it.
    ///
    /// A [`Log`](crate::Log) maintains its own partitions. A direct call does not know the committed offsets, so
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) treats all records as unread.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`](crate::Error::Io) if a file operation fails, or any error from [`Partition::sync`].
    /// Earlier tasks stay done. Retention is the last task that can fail, so deleted segments are always reported.
    /// Compaction errors are only available from [`Partition::compaction_error`].
    pub fn maintain(&self, now: ClockReading) -> Result<MaintenanceReport> {
        self.maintain_with_group_progress(now, None)
    }

    /// Runs [`Self::maintain`] with the progress of the groups that retention waits for.
    pub(crate) fn maintain_with_group_progress(
        &self,
        now: ClockReading,
        progress: Option<GroupProgress<'_>>,
    ) -> Result<MaintenanceReport> {
        let inner = &*self.inner;
        inner.check_writable()?;
        let mut report = MaintenanceReport::default();
        if inner.flush_deadline().is_some_and(|deadline| deadline <= now.monotonic) {
            inner.flush()?;
            report.synced = true;
        }
        let mut writer = inner.writer.lock();
        inner.check_writable()?;
        inner.retry_failed_deletes(&mut writer);
        if now.monotonic >= writer.last_checkpoint.after(writer.config.checkpoint_interval) {
            drop(writer);
            report.segments_synced = inner.sync_sealed()?;
            writer = inner.writer.lock();
            inner.check_writable()?;
            inner.write_checkpoints(&mut writer, now.monotonic)?;
            report.checkpointed = true;
        }
        report.producers_expired = inner.expire_producers(&mut writer, now);
        report.index_unloaded = inner.unload_index_if_idle(&mut writer, now.monotonic)?;
        inner.pending_deletes.lock().retain(|segment| segment.reader.strong_count() > 0);
        report.deleted_segments = inner.apply_retention(writer, now.wall, progress)?;
        report.compaction = inner.compact_standalone(now);
        Ok(report)
    }

    /// Returns the partition's current statistics.
    #[must_use]
    pub fn stats(&self) -> PartitionStats {
        let view = self.inner.published.view();
        let pending_deletes = self.inner.pending_deletes.lock();
        let still_referenced = || pending_deletes.iter().filter(|segment| segment.reader.strong_count() > 0);
        let now = self.inner.clock.monotonic();
        PartitionStats {
            segments: view.segments.len(),
            bytes: view.size_bytes(),
            pending_delete_bytes: still_referenced().map(|segment| segment.bytes).sum(),
            oldest_pending_delete: still_referenced().map(|segment| now.since(segment.deleted_at)).max(),
            log_start_offset: view.log_start,
            log_end_offset: self.log_end_offset(),
            high_watermark: self.high_watermark(),
            synced_offset: self.synced_offset(),
        }
    }
}

impl Inner {
    /// Returns when the flush interval expires for the oldest unsynced append, or `None` if no sync is needed.
    pub(super) fn flush_deadline(&self) -> Option<MonotonicTime> {
        let since = self.unsynced_since.load(std::sync::atomic::Ordering::Acquire);
        let since = MonotonicTime(since.checked_sub(1)?);
        Some(since.after(self.settings.flush_interval()))
    }

    /// Expires inactive producers if the check interval has elapsed. Returns the number expired.
    fn expire_producers(&self, writer: &mut WriterState, now: ClockReading) -> usize {
        let expiration = writer.config.producer_id_expiration;
        if now.monotonic < writer.last_expiration_check.after(expiration.min(PRODUCER_EXPIRATION_CHECK_INTERVAL)) {
            return 0;
        }
        writer.last_expiration_check = now.monotonic;
        self.producers.lock().expire(now.wall, expiration)
    }

    fn unload_index_if_idle(&self, writer: &mut WriterState, now: MonotonicTime) -> Result<bool> {
        let end = self.published.log_end();
        if writer.last_activity.0 != end {
            writer.last_activity = (end, now);
        }
        if writer.index_unloaded || now.since(writer.last_activity.1) < writer.config.index_idle_timeout {
            return Ok(false);
        }
        writer.active.release_index_memory()?;
        writer.index_unloaded = true;
        Ok(true)
    }
}
