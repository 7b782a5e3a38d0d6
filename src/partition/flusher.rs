//! Syncs the log without blocking appends.
//!
//! A sync extends the zero-filled preallocation under the writer lock, then releases the lock and syncs the segments
//! and, if needed, the directory. The high watermark advances afterwards. The recovery point never passes the synced
//! offset.
//!
//! The *group commit* lets concurrent waiters share one fsync. Each truncation or reopen starts a new *generation* of
//! it. Offsets can be reused afterwards, so a request to sync names both an offset and the generation in which that
//! offset was observed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::flush_state::{FlushState, PendingSync};
use super::handles::Handles;
use super::health::Health;
use super::high_watermark::HighWatermark;
use super::partition_dir::PartitionDir;
use super::published::PublishedState;
use super::settings::AtomicSettings;
use super::snapshot_files;
use super::writer::Writer;
use crate::error::{Error, Result};
use crate::sync::Mutex;
use crate::trace;
use crate::types::Offset;

/// Runs syncs on the calling thread, which must not hold the writer lock.
pub(super) struct Flusher {
    state: Arc<FlushState>,
    sync_count: AtomicU64,
    writer: Arc<Mutex<Writer>>,
    dir: Arc<PartitionDir>,
    settings: Arc<AtomicSettings>,
    published: Arc<PublishedState>,
    health: Arc<Health>,
    high_watermark: Arc<HighWatermark>,
}

impl Flusher {
    pub(super) fn new(handles: &Handles, writer: &Arc<Mutex<Writer>>) -> Self {
        Self {
            state: Arc::clone(&handles.flush),
            sync_count: AtomicU64::new(0),
            writer: Arc::clone(writer),
            dir: Arc::clone(&handles.dir),
            settings: Arc::clone(&handles.settings),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
            high_watermark: Arc::clone(&handles.high_watermark),
        }
    }

    pub(super) fn state(&self) -> &FlushState {
        &self.state
    }

    pub(super) fn sync_count(&self) -> u64 {
        self.sync_count.load(Ordering::Relaxed)
    }

    /// Returns whether some records are not durable until the next sync.
    pub(super) fn needs_flush(&self) -> bool {
        self.settings.requires_sync() && self.state.synced_offset() < self.published.log_end()
    }

    /// Returns the outcome of an append that ended at `end` in `generation`, or `None` if it still needs a sync.
    pub(super) fn poll_durable(&self, end: Offset, generation: u64) -> Option<Result<()>> {
        if !self.settings.requires_sync() {
            return Some(Ok(()));
        }
        // Check the health before the synced offset, so that records synced by a concurrent close are reported as
        // durable.
        let readable = self.health.check_readable();
        match self.state.group_commit().try_result(end.0, generation) {
            Some(Ok(())) => Some(Ok(())),
            other => readable.err().map(Err).or(other),
        }
    }

    /// Syncs up to `offset`, which was observed in the given group commit generation.
    pub(super) fn sync_to(&self, offset: Offset, generation: u64) -> Result<()> {
        if self.state.has_dirty_flags() {
            self.flush_flags_before_sync()?;
        }
        let publish = |end| {
            self.on_synced(Offset(end));
            self.published.notify();
        };
        self.state.group_commit().sync_to(offset.0, generation, || self.run_sync(), publish, || self.writer.lock())
    }

    /// Writes pending changes to the `PartitionFlags`. This happens before the sync, because any failure during the
    /// sync poisons the partition, and a full disk should not.
    fn flush_flags_before_sync(&self) -> Result<()> {
        let writer = self.writer.lock();
        if self.health.check_writable().is_err() {
            // Let the group commit report the result, because closing may have synced the requested offset.
            return Ok(());
        }
        writer.flush_flags().map_err(|error| {
            if !error.is_disk_full() {
                return self.health.poison(error);
            }
            self.state.restart_timer();
            if self.needs_flush() {
                // Records appended before syncs became required have not started the timer.
                self.state.start_timer();
            }
            error
        })
    }

    /// Syncs all records appended before this call, unless they are truncated in the meantime. Later appends are not
    /// waited for, so concurrent writers cannot starve the caller.
    pub(super) fn flush(&self) -> Result<()> {
        let (mut target, mut generation, mut reopens) = self.flush_target();
        loop {
            match self.sync_to(target, generation) {
                Err(Error::LogChanged { .. } | Error::LogEndOffsetMismatch { .. }) => {}
                result => return result,
            }
            let _truncation_guard = self.writer.lock();
            let (end, current_generation, current_reopens) = self.flush_target();
            let retained_end =
                self.state.group_commit().retained_since(generation).filter(|_| reopens == current_reopens);
            // After a reopen it is unknown which records predate this call, so sync all of them.
            target = retained_end.map_or(end, |retained_end| target.min(Offset(retained_end)).min(end));
            (generation, reopens) = (current_generation, current_reopens);
        }
    }

    /// Returns the log end offset, its group commit generation (or an earlier one), and the number of reopens.
    fn flush_target(&self) -> (Offset, u64, u64) {
        loop {
            let reopens = self.state.reopen_count();
            let generation = self.state.generation();
            let end = self.published.log_end();
            if self.state.generation() == generation {
                return (end, generation, reopens);
            }
        }
    }

    /// Publishes a completed sync. The group commit cannot be reset while this runs.
    fn on_synced(&self, end: Offset) {
        if let Some(manifest) = &self.dir.manifest {
            manifest.record_sync(end);
        }
        if self.settings.requires_sync() {
            self.high_watermark.mark_durable(end);
        }
    }

    /// Syncs everything written so far and returns the synced offset.
    fn run_sync(&self) -> Result<u64> {
        let mut pending = {
            let mut writer = self.writer.lock();
            self.health.check_writable()?;
            writer.prepare_sync()?
        };
        self.sync_pending(&mut pending)?;
        self.sync_count.fetch_add(1, Ordering::Relaxed);
        if !pending.sealed.is_empty() || !pending.snapshots.is_empty() || pending.directory_version.is_some() {
            self.writer.lock().complete_sync(&pending);
        }
        Ok(pending.end.0)
    }

    /// Syncs the unsynced sealed segments outside the writer lock and advances the recovery point. Returns the number
    /// of segments synced.
    pub(super) fn sync_sealed(&self) -> Result<usize> {
        let mut pending = {
            let writer = self.writer.lock();
            self.health.check_writable()?;
            writer.prepare_sealed_sync()?
        };
        self.sync_pending(&mut pending)?;
        let mut writer = self.writer.lock();
        if writer.complete_sync(&pending) && !pending.sealed.is_empty() {
            self.state.mark_synced(pending.end);
            if pending.end >= self.published.log_end() {
                self.state.clear_timer();
            }
            // The partition may have switched to requiring syncs since the segments were sealed.
            self.on_synced(self.state.recovery_point());
            drop(writer);
            self.published.notify();
        }
        Ok(pending.sealed.len())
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
            segment.sync().map_err(|error| self.health.poison(error))?;
        }
        if pending.directory_version.is_some() {
            self.dir.sync_directory().map_err(|error| self.health.poison(error))?;
        }
        Ok(())
    }
}
