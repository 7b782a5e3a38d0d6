//! Calls fsync on a partition's own files, outside the writer lock.
//!
//! Each sync collects its files under the writer lock, releases the lock for the fsyncs, and then marks the files as
//! synced. It advances no offset. The `Flusher` does that with the [`CompletedSync`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::flush_state::FlushState;
use super::pending_sync::{PendingSync, SyncScope};
use super::writer::Writer;
use crate::error::Result;
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_files;
use crate::types::Offset;
use crate::util::sync::{Mutex, MutexGuard};

/// Syncs the files of one [`SyncScope`] on the calling thread, which must not hold the writer lock.
pub(super) struct FileSyncer {
    state: Arc<FlushState>,
    writer: Arc<Mutex<Writer>>,
    dir: Arc<PartitionDir>,
    health: Arc<Health>,
    whole_log_syncs: AtomicU64,
}

/// A sync whose files are durable, but whose end offset is not yet published.
pub(super) struct CompletedSync(PendingSync);

impl CompletedSync {
    /// Returns the offset below which the records are synced, unless the reset count has changed.
    pub(super) fn end(&self) -> Offset {
        self.0.end
    }

    /// Returns the reset count at which the sync began.
    pub(super) fn reset_count(&self) -> u64 {
        self.0.reset_count
    }

    pub(super) fn sealed_segment_count(&self) -> usize {
        self.0.sealed.len()
    }
}

impl FileSyncer {
    pub(super) fn new(handles: &Handles, writer: &Arc<Mutex<Writer>>) -> Self {
        Self {
            state: Arc::clone(&handles.flush),
            writer: Arc::clone(writer),
            dir: Arc::clone(&handles.dir),
            health: Arc::clone(&handles.health),
            whole_log_syncs: AtomicU64::new(0),
        }
    }

    /// Returns how often the whole log was synced since the partition was opened.
    pub(super) fn whole_log_syncs(&self) -> u64 {
        self.whole_log_syncs.load(Ordering::Relaxed)
    }

    /// Syncs everything written so far.
    pub(super) fn sync_whole_log(&self) -> Result<CompletedSync> {
        let mut writer = self.finish_roll_and_lock()?;
        let mut pending = PendingSync::of_whole_log(&mut writer)?;
        self.unlock_and_sync(writer, &mut pending)?;
        self.whole_log_syncs.fetch_add(1, Ordering::Relaxed);
        if pending.needs_completion() {
            pending.complete(&mut self.writer.lock());
        }
        Ok(CompletedSync(pending))
    }

    /// Syncs everything except the active segment. Also returns the writer lock, under which the files were marked as
    /// synced.
    pub(super) fn sync_sealed_and_lock(&self) -> Result<(CompletedSync, MutexGuard<'_, Writer>)> {
        let writer = self.finish_roll_and_lock()?;
        writer.metadata.flush_flags()?;
        let mut pending = PendingSync::of_sealed_segments(&writer);
        if pending.covers_only_snapshots() {
            // No other sync depends on this one, so neither has to wait for the other.
            drop(writer);
            self.sync_files(&mut pending)?;
        } else {
            self.unlock_and_sync(writer, &mut pending)?;
        }
        let mut writer = self.writer.lock();
        pending.complete(&mut writer);
        Ok((CompletedSync(pending), writer))
    }

    /// Returns the writer lock at a time when no segment is pending. Fails if the partition is not writable.
    ///
    /// During a roll, appends go to a *pending* segment, which has a temporary file name. If there is one, this method
    /// syncs the earlier segments outside the lock, and then gives the pending segment its final name.
    pub(super) fn finish_roll_and_lock(&self) -> Result<MutexGuard<'_, Writer>> {
        let mut writer = self.writer.lock();
        self.health.check_writable()?;
        while writer.has_pending_segment() {
            let mut sealed = PendingSync::of_sealed_segments(&writer);
            self.unlock_and_sync(writer, &mut sealed)?;
            writer = self.writer.lock();
            self.health.check_writable()?;
            sealed.complete(&mut writer);
            writer.install_pending_segment()?;
        }
        Ok(writer)
    }

    /// Releases the writer lock and syncs the files in `pending`, which other threads may be syncing too.
    fn unlock_and_sync(&self, writer: MutexGuard<'_, Writer>, pending: &mut PendingSync) -> Result<()> {
        let in_progress = self.state.running_syncs.begin();
        drop(writer);

        if let Err(error) = self.sync_files(pending) {
            self.state.running_syncs.record_failure();
            return Err(error);
        }
        drop(in_progress);
        self.health.check_open()
    }

    fn sync_files(&self, pending: &mut PendingSync) -> Result<()> {
        for offset in std::mem::take(&mut pending.snapshots) {
            match snapshot_files::sync(&self.dir, offset) {
                Ok(_) => pending.snapshots.push(offset),
                // The snapshot is not marked as synced, but the partition stays healthy.
                Err(error) => snapshot_files::record_failure(&self.dir, &error),
            }
        }
        for segment in &pending.sealed {
            segment.sync().map_err(|error| self.health.fail_sync(error))?;
        }
        if let SyncScope::WholeLog { active, .. } = &pending.scope {
            active.sync().map_err(|error| self.health.fail_sync(error))?;
        }
        if pending.directory_version.is_some() {
            self.dir.sync_directory().map_err(|error| self.health.fail_sync(error))?;
        }
        Ok(())
    }
}
