//! Syncing, checkpointing, poisoning and closing a partition.
//!
//! A sync extends the zero-filled preallocation under the writer lock, then releases the lock and syncs the segments
//! and, if needed, the directory. The high watermark advances afterwards. The recovery point never passes the synced
//! offset.
//!
//! After a failed fsync the state of the disk is unknown, so the partition is poisoned. Reads below the high watermark
//! continue, but writers and waiters get an error until [`Partition::reopen`] has recovered it. A marker file forces
//! the same recovery in the next process.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::offset_checkpoints::CheckpointKind;
use super::{Health, Inner, Partition, RecoveryReport, WriterState, snapshot_files};
use crate::clock::MonotonicTime;
use crate::error::{CloseReason, Error, Result};
use crate::segment::SegmentReader;
use crate::trace;
use crate::types::{LeaderEpoch, Offset};

/// Size of the zero-filled preallocation at the end of the active segment, if the partition requires syncs.
const PREALLOCATION_BYTES: u64 = 512 << 10;
/// A sync extends the preallocation once less than this remains.
const MIN_PREALLOCATION_BYTES: u64 = PREALLOCATION_BYTES / 2;

/// The files that one sync must cover.
struct PendingSync {
    end: Offset,
    /// The group commit generation. A truncation or reopen starts a new one, which invalidates this sync.
    generation: u64,
    sealed: Vec<Arc<SegmentReader>>,
    /// Producer snapshots, which spare recovery from replaying the log before them.
    snapshots: Vec<Offset>,
    /// The active segment. Appends made during this sync are left to the next one.
    active: Option<Arc<SegmentReader>>,
    /// Set if the directory needs a sync. See [`directory_version_of`].
    directory_version: Option<(Offset, u64)>,
}

impl Partition {
    /// Blocks until everything appended so far is synced to disk. The records are then visible to readers, unless the
    /// application manages the high watermark.
    ///
    /// # Errors
    ///
    /// - [`Error::Poisoned`] if this or an earlier sync failed.
    /// - [`Error::Io`] if the disk is too full to update the partition's metadata. The call can be retried.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    pub fn sync(&self) -> Result<()> {
        self.inner.check_writable()?;
        self.inner.flush()
    }

    /// Blocks until everything below `offset` is synced. Concurrent callers share one fsync.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LogEndOffsetMismatch`] if `offset` is beyond the log end offset, or [`Error::LogChanged`] if
    /// the log is truncated or reopened during the call. Otherwise fails like [`Partition::sync`].
    pub fn sync_to(&self, offset: Offset) -> Result<()> {
        self.inner.check_writable()?;
        self.inner.sync_to(offset, self.inner.group_commit.generation())
    }

    /// Syncs each partition up to its log end offset.
    ///
    /// # Errors
    ///
    /// Returns the first error from [`Partition::sync`]. The remaining partitions are still synced.
    pub fn sync_many<'p>(partitions: impl IntoIterator<Item = &'p Self>) -> Result<()> {
        partitions.into_iter().map(Self::sync).fold(Ok(()), Result::and)
    }

    /// Advances the high watermark to `offset` under [`HighWatermarkMode::Manual`](crate::config::HighWatermarkMode::Manual).
    ///
    /// The high watermark never moves backwards. Records that are not yet durable become visible once they are.
    ///
    /// # Errors
    ///
    /// - [`Error::PolicyViolation`] if the high watermark mode is automatic.
    /// - [`Error::OffsetOutOfRange`] if `offset` is beyond the log end offset.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn advance_high_watermark(&self, offset: Offset) -> Result<()> {
        let inner = &*self.inner;
        inner.check_writable()?;
        if inner.high_watermark_mode != crate::config::HighWatermarkMode::Manual {
            return Err(Error::PolicyViolation("advance_high_watermark requires HighWatermarkMode::Manual"));
        }
        let writer = inner.writer.lock();
        inner.check_health()?;
        let log_end_offset = inner.published.log_end();
        if offset > log_end_offset {
            let (partition, log_start_offset) = (self.name().clone(), self.log_start_offset());
            return Err(Error::OffsetOutOfRange { partition, requested: offset, log_start_offset, log_end_offset });
        }
        inner.requested_high_watermark.fetch_max(offset.0, Ordering::AcqRel);
        inner.mark_durable(if inner.requires_sync() { self.synced_offset() } else { log_end_offset });
        drop(writer);
        inner.changed.notify();
        Ok(())
    }

    /// Starts a leader epoch at the log end offset (KIP-101). The epoch is durable on return, and subsequent leader
    /// appends carry it.
    ///
    /// # Errors
    ///
    /// - [`Error::PolicyViolation`] if `epoch` is not greater than the current epoch.
    /// - [`Error::Io`] if the epoch checkpoint cannot be written.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn begin_leader_epoch(&self, epoch: LeaderEpoch) -> Result<()> {
        self.inner.check_writable()?;
        let mut writer = self.inner.writer.lock();
        self.inner.check_health()?;
        if epoch <= writer.epoch {
            return Err(Error::PolicyViolation("a new leader epoch must be greater than the current one"));
        }
        let mut epochs = writer.epochs.clone();
        epochs.assign(epoch, self.inner.published.log_end());
        self.inner.replace_epochs(&mut writer, epochs)?;
        writer.epoch = epoch;
        Ok(())
    }

    /// Returns the error that poisoned the partition, or `None` if it is healthy or closed. A poisoned partition
    /// rejects writes until [`Partition::reopen`] succeeds.
    #[must_use]
    pub fn poison_cause(&self) -> Option<Arc<Error>> {
        let cause = self.inner.poison_cause.lock().clone();
        cause.filter(|_| self.inner.health() == Health::Poisoned)
    }

    /// Syncs the log, writes the indexes, checkpoints and clean-shutdown file, and unlocks the directory.
    ///
    /// Other handles return [`Error::Closed`] afterwards. Closing a closed partition succeeds.
    ///
    /// # Errors
    ///
    /// - [`Error::Io`] or [`Error::Poisoned`] if the shutdown was not clean. The partition is still closed, and the
    ///   next open recovers it.
    /// - [`Error::PolicyViolation`] if the partition belongs to a [`Log`](crate::Log).
    /// - [`Error::Forked`] if called in a forked child process.
    pub fn close(self) -> Result<()> {
        if !self.inner.dir.is_standalone() {
            return Err(Error::PolicyViolation(
                "cannot close a partition that belongs to a log; close the log instead",
            ));
        }
        self.inner.close(CloseReason::PartitionClosed)
    }

    /// Closes a partition on behalf of the log that owns it.
    pub(crate) fn close_in_log(&self, reason: CloseReason) -> Result<()> {
        self.inner.close(reason)
    }
}

impl Inner {
    /// Syncs up to `offset`, which was observed in the given group commit generation.
    pub(super) fn sync_to(&self, offset: Offset, generation: u64) -> Result<()> {
        if self.flags_dirty.load(Ordering::Acquire) {
            self.flush_flags_before_sync()?;
        }
        let publish = |end| {
            self.on_synced(Offset(end));
            self.changed.notify();
        };
        self.group_commit.sync_to(offset.0, generation, || self.run_sync(), publish, || self.writer.lock())
    }

    /// Persists deferred flags ahead of the sync, so that a full disk does not poison the partition.
    fn flush_flags_before_sync(&self) -> Result<()> {
        let writer = self.writer.lock();
        if self.check_writable().is_err() {
            return Ok(()); // a close may have synced the offset; the group commit decides
        }
        self.flush_flags(&writer).map_err(|error| {
            if !is_disk_full(&error) {
                return self.poison(error);
            }
            if self.unsynced_since.load(Ordering::Relaxed) > 0 {
                self.unsynced_since.store(self.clock.monotonic().0.saturating_add(1), Ordering::Release);
            }
            error
        })
    }

    /// Syncs everything appended before this call that is not truncated in the meantime. Later appends are not waited
    /// for, so concurrent writers cannot starve it.
    pub(super) fn flush(&self) -> Result<()> {
        let (mut target, mut generation, mut recovery) = self.flush_target();
        loop {
            match self.sync_to(target, generation) {
                Err(Error::LogChanged { .. } | Error::LogEndOffsetMismatch { .. }) => {}
                result => return result,
            }
            let _truncation_guard = self.writer.lock();
            let current = self.flush_target();
            let retained_end =
                self.group_commit.retained_since(generation).filter(|_| Arc::ptr_eq(&recovery, &current.2));
            // After a reopen it is unknown which records predate this call, so sync all of them.
            target = retained_end.map_or(current.0, |retained_end| target.min(Offset(retained_end)).min(current.0));
            (generation, recovery) = (current.1, current.2);
        }
    }

    /// Returns the log end offset, its group commit generation (or an earlier one), and the current recovery report,
    /// whose identity reveals a reopen.
    fn flush_target(&self) -> (Offset, u64, Arc<RecoveryReport>) {
        loop {
            let recovery = Arc::clone(&self.recovery.lock());
            let generation = self.group_commit.generation();
            let end = self.published.log_end();
            if self.group_commit.generation() == generation {
                return (end, generation, recovery);
            }
        }
    }

    /// Publishes a completed sync. The group commit cannot be reset while this runs.
    fn on_synced(&self, end: Offset) {
        if self.requires_sync() {
            self.mark_durable(end);
        }
    }

    /// Syncs everything written so far and returns the synced offset.
    fn run_sync(&self) -> Result<u64> {
        let mut pending = {
            let mut writer = self.writer.lock();
            self.check_writable()?;
            self.prepare_sync(&mut writer)?
        };
        self.sync_pending(&mut pending)?;
        self.count_sync();
        if !pending.sealed.is_empty() || !pending.snapshots.is_empty() || pending.directory_version.is_some() {
            self.complete_sync(&mut self.writer.lock(), &pending);
        }
        Ok(pending.end.0)
    }

    fn sync_pending(&self, pending: &mut PendingSync) -> Result<()> {
        pending.snapshots.retain(|offset| {
            let result = snapshot_files::sync(&self.dir, *offset);
            if let Err(error) = &result {
                trace::warn(&self.dir.path, || format!("failed to sync producer snapshot: {error}"));
            }
            result.is_ok()
        });
        for segment in pending.sealed.iter().chain(&pending.active) {
            segment.sync().map_err(|error| self.poison(error))?;
        }
        if pending.directory_version.is_some() {
            self.dir.sync_directory().map_err(|error| self.poison(error))?;
        }
        Ok(())
    }

    /// Collects the files to sync, and extends the preallocation so that the same fsync covers it.
    fn prepare_sync(&self, writer: &mut WriterState) -> Result<PendingSync> {
        if self.requires_sync() {
            // Preallocation is only an optimization. A full disk must not fail the sync of existing records.
            let result = writer.active.preallocate(MIN_PREALLOCATION_BYTES, PREALLOCATION_BYTES);
            if let Err(error @ Error::Poisoned { .. }) = result {
                return Err(self.poison(error));
            }
        }
        self.flush_flags(writer).map_err(|error| self.poison(error))?;
        self.unsynced_since.store(0, Ordering::Release);
        let (sealed, active) = (writer.unsynced.clone(), Some(Arc::clone(writer.active.reader())));
        let directory_version = writer.directory_dirty.then(|| directory_version_of(writer));
        let snapshots = writer.snapshots.unsynced();
        Ok(PendingSync {
            end: self.published.log_end(),
            generation: self.group_commit.generation(),
            sealed,
            snapshots,
            active,
            directory_version,
        })
    }

    /// Syncs the unsynced sealed segments outside the writer lock and advances the recovery point. Returns the number
    /// of segments synced.
    pub(super) fn sync_sealed(&self) -> Result<usize> {
        let mut pending = {
            let writer = self.writer.lock();
            self.check_writable()?;
            let directory_version = writer.directory_dirty.then(|| directory_version_of(&writer));
            self.flush_flags(&writer)?;
            let snapshots = writer.snapshots.unsynced();
            // A failed append may have left an empty segment that starts after the log end offset.
            let end = writer.active.base_offset().min(self.published.log_end());
            let generation = self.group_commit.generation();
            PendingSync { end, generation, sealed: writer.unsynced.clone(), snapshots, active: None, directory_version }
        };
        self.sync_pending(&mut pending)?;
        let mut writer = self.writer.lock();
        if self.complete_sync(&mut writer, &pending) && !pending.sealed.is_empty() {
            self.group_commit.mark_synced(pending.end.0);
        }
        Ok(pending.sealed.len())
    }

    /// Marks the files in `pending` as synced. Returns `false` if a truncation or reopen invalidated the sync.
    ///
    /// Files stay listed as unsynced until this point, so that a concurrent sync or close covers them too. If the
    /// active segment was sealed in the meantime it stays listed, because it may have grown after its fsync.
    fn complete_sync(&self, writer: &mut WriterState, pending: &PendingSync) -> bool {
        writer.snapshots.mark_synced(&pending.snapshots);
        if self.group_commit.generation() != pending.generation {
            return false;
        }
        writer.unsynced.retain(|segment| !pending.sealed.iter().any(|synced| Arc::ptr_eq(segment, synced)));
        if pending.directory_version.is_some_and(|version| version == directory_version_of(writer)) {
            writer.directory_dirty = false;
        }
        true
    }

    /// Poisons the partition because its state on disk is unknown. Returns the error for the caller.
    pub(super) fn poison(&self, cause: Error) -> Error {
        let cause = match cause {
            Error::Poisoned { cause, .. } => cause,
            other => Arc::new(other),
        };
        let cause = Arc::clone(self.poison_cause.lock().get_or_insert(cause));
        trace::warn(&self.dir.path, || format!("partition poisoned, rejecting writes until it is reopened: {cause}"));
        let error = Error::Poisoned { path: self.dir.path.clone(), cause };
        self.group_commit.fail(&error);
        if self.health() == Health::Open {
            self.set_health(Health::Poisoned);
        }
        self.dir.mark_failed_sync();
        self.changed.notify();
        error
    }

    pub(super) fn poisoned_error(&self) -> Error {
        let cause = self
            .poison_cause
            .lock()
            .clone()
            .unwrap_or_else(|| Arc::new(Error::Internal("the cause was cleared by a concurrent reopen")));
        Error::Poisoned { path: self.dir.path.clone(), cause }
    }

    /// Returns the offset below which everything is synced.
    pub(super) fn recovery_point(&self) -> Offset {
        Offset(self.group_commit.synced_offset()).min(self.published.log_end())
    }

    /// Writes the recovery point and the high watermark.
    pub(super) fn write_checkpoints(&self, writer: &mut WriterState, now: MonotonicTime) -> Result<()> {
        self.dir.stage_checkpoint(CheckpointKind::RecoveryPoint, self.recovery_point())?;
        self.dir.stage_checkpoint(CheckpointKind::HighWatermark, self.published.high_watermark())?;
        writer.last_checkpoint = now;
        Ok(())
    }

    /// Closes the partition. Later calls do nothing.
    pub(super) fn close(&self, reason: CloseReason) -> Result<()> {
        if self.dir.storage.is_forked() {
            return Err(Error::Forked);
        }
        let mut cleaner = self.cleaner.lock();
        let mut writer = self.writer.lock();
        // Delete unfinished compaction output while the directory is still locked.
        cleaner.reset();
        let result = match self.health() {
            Health::Closed => return Ok(()),
            Health::Poisoned => Err(self.poisoned_error()),
            Health::Open => self.shut_down(&mut writer),
        };
        self.close_reason.get_or_init(|| reason);
        self.set_health(Health::Closed);
        self.group_commit.fail(&self.closed_error());
        if result.is_err() {
            self.dir.mark_failed_sync();
        }
        self.dir.unlock();
        if let Err(error) = &result {
            trace::warn(&self.dir.path, || format!("failed to close the partition cleanly: {error}"));
        }
        result
    }

    fn shut_down(&self, writer: &mut WriterState) -> Result<()> {
        let end = self.published.log_end();
        let was_trimmed = writer.active.trim_preallocation()?;
        writer.active.seal()?;
        self.write_snapshot(writer, end);
        self.sync_producer_state(writer)?;
        let is_synced =
            self.group_commit.synced_offset() >= end.0 && writer.unsynced.is_empty() && !writer.directory_dirty;
        // A log can have thousands of idle partitions, so skip the fsync if nothing changed.
        if was_trimmed || !is_synced || self.dir.is_standalone() {
            self.sync_files_on_close(writer)?;
        }
        self.group_commit.mark_synced(end.0);
        if self.requires_sync() {
            self.mark_durable(end);
        }
        self.write_checkpoints(writer, self.clock.monotonic())?;
        self.dir.stage_checkpoint(CheckpointKind::LogStart, self.published.view().log_start)?;
        self.dir.write_clean_shutdown_file()
    }

    fn sync_files_on_close(&self, writer: &mut WriterState) -> Result<()> {
        for segment in writer.unsynced.drain(..) {
            segment.sync()?;
        }
        writer.active.reader().sync()?;
        self.dir.sync_directory()?;
        self.dir.write_epochs(writer.epochs.entries())
    }
}

fn is_disk_full(error: &Error) -> bool {
    let is_out_of_space = |kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    matches!(error, Error::Io { source, .. } if is_out_of_space(source.kind()))
}

/// Returns a value that changes whenever a segment is created or deleted.
fn directory_version_of(writer: &WriterState) -> (Offset, u64) {
    (writer.active.base_offset(), writer.delete_sequence)
}

impl Drop for Inner {
    /// Closes the partition when the last handle is dropped. Errors are only logged.
    fn drop(&mut self) {
        if self.health() != Health::Closed {
            drop(self.close(CloseReason::PartitionClosed));
        }
    }
}
