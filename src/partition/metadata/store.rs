//! Maintains a partition's leader epochs, flags and cleaner checkpoint.
//!
//! A change is written to disk before it takes effect in memory, except in these cases:
//!
//! - The `has_producers` flag only has to be on disk when the next sync completes.
//! - On a full disk, a replica defers writing a change that affects only epochs without records.
//! - Changes that are safe to lose may be written later: advancing the cleaner checkpoint, and dropping the epochs
//!   below the log start offset.
//!
//! The high watermark mode also decides who starts leader epochs. In the *automatic* mode, the partition starts them
//! itself. In the *manual* mode, the application or the cluster starts them.

use std::sync::Arc;

use super::flags::PartitionFlags;
use super::offset_checkpoints::CheckpointKind;
use super::partition_dir::PartitionDir;
use crate::error::{Corruption, Error, Result};
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::published::{LogSegments, PublishedState};
use crate::partition::replica::high_watermark::HighWatermark;
use crate::partition::write::flush_state::FlushState;
use crate::record::header::BatchHeader;
use crate::storage::checkpoint::{left_unchanged, skip_if_disk_full};
use crate::types::{LeaderEpoch, Offset};
use crate::util::mutants;
use crate::util::trace;

/// Keeps a [`LogMetadata`] consistent with its files. Guarded by the writer lock.
pub(crate) struct MetadataStore {
    current: LogMetadata,
    /// Whether epochs have been dropped in memory that may still be in the leader epoch checkpoint.
    has_forgotten_epochs: bool,
    dir: Arc<PartitionDir>,
    published: Arc<PublishedState>,
    health: Arc<Health>,
    flush: Arc<FlushState>,
    high_watermark: Arc<HighWatermark>,
}

/// The persistent facts about a log that are stored outside its segments.
pub(crate) struct LogMetadata {
    pub(crate) epochs: LeaderEpochCache,
    /// The leader epoch for new batches, which is the highest ever started.
    pub(crate) epoch: LeaderEpoch,
    pub(crate) flags: PartitionFlags,
    /// The cleaner checkpoint: the offset below which the log is compacted.
    pub(crate) cleaned_offset: Option<Offset>,
}

impl MetadataStore {
    pub(crate) fn new(handles: &Handles, current: LogMetadata) -> Self {
        let store = Self {
            current,
            has_forgotten_epochs: false,
            dir: Arc::clone(&handles.dir),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
            flush: Arc::clone(&handles.flush),
            high_watermark: Arc::clone(&handles.high_watermark),
        };
        store.publish_flags();
        store
    }

    /// Replaces the metadata with the result of recovery.
    pub(crate) fn reload(&mut self, recovered: LogMetadata) {
        self.current = recovered;
        self.publish_flags();
    }

    pub(crate) fn current(&self) -> &LogMetadata {
        &self.current
    }

    pub(crate) fn flags(&self) -> PartitionFlags {
        self.current.flags
    }

    /// Persists and applies `flags` if they have changed.
    pub(crate) fn update_flags(&mut self, flags: PartitionFlags) -> Result<()> {
        if flags == self.current.flags {
            return Ok(());
        }
        self.dir.flags().write(flags)?;
        self.current.flags = flags;
        self.publish_flags();
        if flags.has_gaps && self.published.view().contiguous {
            self.published.update_view(|view| view.contiguous = false);
        }
        Ok(())
    }

    /// Records that all sealed segments are synced. A failure only makes the next recovery tolerate more damage.
    pub(crate) fn forget_unsynced_rolls(&mut self) {
        if let Err(error) = self.update_flags(PartitionFlags { has_unsynced_rolls: false, ..self.flags() }) {
            // The file may have been replaced nevertheless, so the next unsynced roll must write it again.
            self.current.flags.has_unsynced_rolls = false;
            trace::warn!(self.dir, error = &error, "failed to record that the sealed segments are synced");
        }
    }

    /// Updates the components that depend on the flags. The current flags must already be on disk.
    fn publish_flags(&self) {
        self.flush.set_dirty_flags(false);
        self.high_watermark.set_has_transactions(self.current.flags.has_transactions);
        self.published.set_replica_history(self.current.flags.replica);
    }

    /// Sets `has_producers`, leaving it to [`Self::flush_flags`] to persist.
    pub(crate) fn set_has_producers(&mut self) {
        self.current.flags.has_producers = true;
        self.flush.set_dirty_flags(true);
    }

    /// Persists the deferred `has_producers` flag. Must run before any batch with a producer id counts as synced.
    pub(crate) fn flush_flags(&self) -> Result<()> {
        if self.flush.has_dirty_flags() {
            self.dir.flags().write(self.current.flags)?;
            self.flush.set_dirty_flags(false);
        }
        Ok(())
    }

    /// Durably starts a leader epoch at the log end offset.
    pub(crate) fn begin_epoch(&mut self, epoch: LeaderEpoch) -> Result<()> {
        if epoch <= self.current.epoch {
            return Err(Error::InvalidLeaderEpoch {
                reason: "a new leader epoch must be greater than the current one",
            });
        }
        self.begin_or_resume_epoch(epoch)?;
        Ok(())
    }

    /// Like [`Self::begin_epoch`], but also accepts the current epoch. Returns the epoch's start offset.
    pub(crate) fn begin_leadership(&mut self, epoch: LeaderEpoch) -> Result<Offset> {
        mutants::inject!(CLUSTER_SKIPPED_EPOCH_ENTRY, return Ok(self.published.log_end()));
        self.begin_or_resume_epoch(epoch)
    }

    fn begin_or_resume_epoch(&mut self, epoch: LeaderEpoch) -> Result<Offset> {
        if epoch < self.current.epoch {
            return Err(Error::InvalidLeaderEpoch {
                reason: "cannot lead in an epoch that is older than the current one",
            });
        }
        let mut epochs = self.current.epochs.clone();
        let end = self.published.log_end();
        let has_changed = epochs.assign(epoch, end);
        if has_changed {
            self.replace_empty_epochs(epochs)?;
        }
        self.current.epoch = epoch;
        match self.current.epochs.entries().last() {
            Some((_, start)) => Ok(*start),
            None => Ok(end),
        }
    }

    /// Returns the epoch for a leader append at `start`. If it is not the latest entry of the leader epochs yet, adds
    /// and checkpoints it.
    #[inline]
    pub(crate) fn ensure_epoch(&mut self, start: Offset) -> Result<LeaderEpoch> {
        let epoch = self.current.epoch;
        let is_latest_entry = match self.current.epochs.entries().last() {
            Some(&(latest, latest_start)) => latest == epoch && latest_start <= start,
            None => false,
        };
        if !is_latest_entry {
            let mut epochs = self.current.epochs.clone();
            epochs.assign(epoch, start);
            self.replace_epochs(epochs)?;
        }
        Ok(epoch)
    }

    /// Returns the leader epochs as they will be after the batches in `chunk` are appended, or `None` if the batches
    /// only continue the latest epoch.
    ///
    /// If the batches start in an older epoch than the latest local one, the local epochs without records are dropped.
    /// Suppose that this replica began epoch 5 at offset 100, but appended nothing. It then follows a leader whose
    /// batch at offset 100 is from epoch 4. The entry for epoch 5 would contradict that batch, so it is dropped.
    pub(crate) fn epochs_after_append(&self, chunk: &[BatchHeader]) -> Result<Option<LeaderEpochCache>> {
        if let Some(&(latest, start)) = self.current.epochs.entries().last()
            && start <= self.published.log_end()
            && chunk.iter().all(|header| header.leader_epoch() == Some(latest))
        {
            return Ok(None);
        }
        let mut epochs = self.current.epochs.clone();
        let first = chunk.iter().find_map(BatchHeader::leader_epoch);
        // A failed append may have left an epoch that starts after the log end offset. Drop it, but keep an epoch that
        // starts exactly there.
        epochs.truncate_from_end(self.published.log_end().plus(1));
        if let Some(first) = first
            && let Some(latest) = epochs.latest()
            && first < latest
        {
            epochs.truncate_from_end(self.end_of_records()?);
        }
        self.assign_epochs(&mut epochs, chunk)?;
        Ok(Some(epochs))
    }

    /// Adds the leader epochs that start in `chunk` to `epochs`. Fails if a batch contradicts the result.
    fn assign_epochs(&self, epochs: &mut LeaderEpochCache, chunk: &[BatchHeader]) -> Result<()> {
        // The first batch of an empty log can start below the log start offset, where no epochs are kept.
        let start_of = |header: &BatchHeader| header.base_offset().max(self.published.log_end());
        for header in chunk {
            if let Some(epoch) = header.leader_epoch()
                && epochs.latest().is_none_or(|latest| epoch > latest)
            {
                epochs.assign(epoch, start_of(header));
            }
        }
        for header in chunk {
            let Some(found) = header.leader_epoch() else { continue };
            let expected = epochs.epoch_for_offset(start_of(header));
            if Some(found) != expected {
                let reason = Corruption::Epoch { found: found.0, expected };
                return Err(Error::InvalidBatch { position: 0, reason });
            }
        }
        Ok(())
    }

    /// Returns the offset after the last record. This is below the log end offset if an empty active segment follows a
    /// gap.
    fn end_of_records(&self) -> Result<Offset> {
        let view = self.published.view();
        let end = self.published.log_end();
        let mut newest_first = view.segments.iter().rev();
        let Some(active) = newest_first.next() else { return Ok(end) };
        let Some(previous) = newest_first.next() else { return Ok(end) };
        if active.size() > 0 {
            return Ok(end);
        }
        Ok(previous.end_offset_before(end)?.max(view.local_log_start))
    }

    /// Persists and applies the result of [`Self::epochs_after_append`].
    pub(crate) fn update_epochs(&mut self, epochs: LeaderEpochCache) -> Result<()> {
        if epochs != self.current.epochs {
            let latest = epochs.latest().unwrap_or_default();
            self.replace_epochs(epochs)?;
            self.current.epoch = self.current.epoch.max(latest);
        }
        Ok(())
    }

    /// Checkpoints `epochs` durably, then applies and publishes them.
    fn replace_epochs(&mut self, epochs: LeaderEpochCache) -> Result<()> {
        self.persist_highest_epoch(&epochs)?;
        if let Err(error) = self.dir.epoch_checkpoint.write(epochs.entries()) {
            if left_unchanged(&error) {
                return Err(error);
            }
            // The failed write may still have reached the disk, so restore the old checkpoint.
            return Err(match self.dir.epoch_checkpoint.write(self.current.epochs.entries()) {
                Ok(()) => error,
                Err(_) => self.health.poison(error),
            });
        }
        self.apply_epochs(epochs);
        Ok(())
    }

    /// Like [`Self::replace_epochs`], for a change that affects only epochs without records.
    ///
    /// A replica with a full disk must still be able to lead and follow, so that its records can be read and deleted.
    /// It therefore defers the checkpoint until the next append, when the writer's `write_batches` stores it ahead of
    /// the batches. Losing the change in a crash before that is harmless.
    fn replace_empty_epochs(&mut self, epochs: LeaderEpochCache) -> Result<()> {
        match self.replace_epochs(epochs.clone()) {
            Err(error) if self.dir.kind == PartitionKind::Replica && left_unchanged(&error) => {
                self.dir.epoch_checkpoint.defer_write();
                self.apply_epochs(epochs);
                Ok(())
            }
            result => result,
        }
    }

    fn apply_epochs(&mut self, epochs: LeaderEpochCache) {
        epochs.check_invariants();
        self.current.epochs = epochs;
        let entries = self.current.epochs.entries().to_vec();
        self.published.update_view(|view| view.epochs = entries);
    }

    /// Saves the current leader epoch in the flags file if `epochs` lacks it, so that the epoch is never reused.
    pub(crate) fn persist_highest_epoch(&mut self, epochs: &LeaderEpochCache) -> Result<()> {
        let current = self.current.epoch;
        let is_in_checkpoint = epochs.latest().is_some_and(|latest| latest >= current);
        let is_in_flags = self.current.flags.highest_epoch.is_some_and(|highest| highest >= current);
        if is_in_checkpoint || is_in_flags {
            return Ok(());
        }
        self.update_flags(PartitionFlags { highest_epoch: Some(current), ..self.current.flags })
    }

    /// Removes a trailing leader epoch without records. Does nothing unless the high watermark mode is manual.
    pub(crate) fn remove_empty_epoch(&mut self, end: Offset) -> Result<()> {
        if !self.high_watermark.is_manual() {
            return Ok(());
        }
        let mut epochs = self.current.epochs.clone();
        let has_changed = epochs.truncate_from_end(end);
        if has_changed {
            self.replace_empty_epochs(epochs)?;
        }
        Ok(())
    }

    /// Returns the leader epochs for a log truncated to `new_end`. With an automatic high watermark, removing committed
    /// records starts a new epoch.
    pub(crate) fn epochs_after_truncation(&self, new_end: Offset) -> LeaderEpochCache {
        let mut epochs = self.current.epochs.clone();
        epochs.truncate_from_end(new_end);
        // The records below the log start offset are deleted already, so the truncation does not remove them.
        let first_removed = new_end.max(self.published.view().local_log_start);
        let truncates_committed = first_removed < self.published.high_watermark();
        if truncates_committed { self.with_next_epoch(epochs, new_end) } else { epochs }
    }

    /// Returns the leader epochs for an empty log at `start`. With an automatic high watermark, a new epoch starts
    /// there.
    pub(crate) fn epochs_after_restart(&self, start: Offset) -> LeaderEpochCache {
        self.with_next_epoch(LeaderEpochCache::new(), start)
    }

    /// Adds a new epoch at `start`, unless the application manages epochs.
    fn with_next_epoch(&self, mut epochs: LeaderEpochCache, start: Offset) -> LeaderEpochCache {
        if let Some(next) = self.current.epoch.0.checked_add(1)
            && !self.high_watermark.is_manual()
        {
            epochs.assign(LeaderEpoch(next), start);
        }
        epochs
    }

    /// Persists and applies the epochs for a log that was truncated, or emptied to restart at another offset. The
    /// caller publishes the epochs to readers.
    pub(crate) fn set_truncated_epochs(&mut self, epochs: LeaderEpochCache) -> Result<()> {
        self.dir.epoch_checkpoint.write(epochs.entries())?;
        self.current.epoch = self.current.epoch.max(epochs.latest().unwrap_or_default());
        self.current.epochs = epochs;
        Ok(())
    }

    /// Drops the epochs below `start`. The caller publishes them. They can stay in the checkpoint until it is next
    /// written, because recovery drops them too.
    pub(crate) fn forget_epochs_below(&mut self, start: Offset) {
        self.current.epochs.truncate_from_start(start);
        self.has_forgotten_epochs = true;
    }

    /// Returns whether the leader epoch checkpoint may still have epochs from below the log start offset.
    pub(crate) const fn has_forgotten_epochs(&self) -> bool {
        self.has_forgotten_epochs
    }

    /// Writes a cleaner checkpoint before the first compaction creates offset gaps. The `has_gaps` flag is then not the
    /// only evidence that the gaps are deliberate.
    pub(crate) fn ensure_cleaner_checkpoint(&mut self) -> Result<()> {
        if self.current.flags.has_gaps {
            return Ok(());
        }
        let cleaned = self.current.cleaned_offset.unwrap_or(self.published.view().local_log_start);
        skip_if_disk_full(self.dir.checkpoints.write(CheckpointKind::Cleaner, cleaned))?;
        self.current.cleaned_offset = Some(cleaned);
        Ok(())
    }

    pub(crate) fn set_cleaned_offset(&mut self, cleaned: Offset) -> Result<()> {
        self.dir.checkpoints.stage(CheckpointKind::Cleaner, cleaned)?;
        self.current.cleaned_offset = Some(cleaned);
        Ok(())
    }

    /// If the cleaner checkpoint is beyond `new_end`, moves it back to the base of the new active segment, so that
    /// later appends count as dirty.
    pub(crate) fn truncate_cleaner_checkpoint(&mut self, view: &LogSegments, new_end: Offset) -> Result<()> {
        if self.current.cleaned_offset.is_some_and(|cleaned| cleaned > new_end) {
            let new_active = view.segments.iter().rev().find(|segment| segment.base_offset() <= new_end);
            let lowered = match new_active {
                Some(segment) => segment.base_offset(),
                None => new_end,
            };
            self.dir.checkpoints.write(CheckpointKind::Cleaner, lowered)?;
            self.current.cleaned_offset = Some(lowered);
        }
        Ok(())
    }
}
