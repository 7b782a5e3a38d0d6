//! Removes records from the end of the log.
//!
//! Batch boundaries and gaps can put the new log end below the requested offset, so it is computed before anything
//! changes. The order of the remaining steps ensures that a crash leaves a prefix of the log:
//!
//! 1. Lower the recovery point on disk, so that later appends are not mistaken for synced data.
//! 2. Lower the published offsets, so that readers stop at the new end.
//! 3. Delete whole segments from newest to oldest, each durably before the next.
//! 4. Truncate and sync the segment that contains the new end.
//! 5. Publish the new view. Bytes that readers already hold do not change.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::offset_checkpoints::CheckpointKind;
use super::partition_dir::parse_base_offset;
use super::published::LogSegments;
use super::read::read_bounds;
use super::replay::rebuild_producers;
use super::{Inner, Partition, WriterState};
use crate::config::HighWatermarkMode;
use crate::epochs::LeaderEpochCache;
use crate::error::{Error, Result};
use crate::segment::{Segment, SegmentReader};
use crate::trace;
use crate::types::{LeaderEpoch, Offset};

/// Controls whether [`Partition::truncate_to`] may remove committed records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TruncateMode {
    /// Reject truncation below the high watermark.
    #[default]
    UncommittedOnly,
    /// Allow truncation below the high watermark, even though readers may have seen the records.
    Force,
}

impl Partition {
    /// Durably removes the records at and after `offset`, and returns the new log end offset.
    ///
    /// Whole batches are removed, including the one that contains `offset`. The log then ends after the last remaining
    /// record, which can be below `offset`. If that batch is corrupt, the log ends after the last valid batch before
    /// it. A replica can therefore be repaired by truncating to the offset in [`Error::Corrupt`] and fetching again.
    ///
    /// An offset at or beyond the log end removes no records. Under [`HighWatermarkMode::Manual`] it still removes a
    /// trailing leader epoch that has no records, as a follower requires before its next fetch. That epoch is not
    /// reused.
    ///
    /// Under [`HighWatermarkMode::Automatic`], forced truncation below the high watermark starts a new leader epoch, so
    /// that consumers that read the removed records get [`Error::LogTruncation`].
    ///
    /// # Errors
    ///
    /// - [`Error::BelowHighWatermark`] if the log would end below the high watermark and `mode` is not
    ///   [`TruncateMode::Force`].
    /// - [`Error::Io`] if a file operation fails before truncation starts.
    /// - [`Error::Poisoned`] if truncation fails partway or the partition was already poisoned. Reopening recovers a
    ///   prefix of the log.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    pub fn truncate_to(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        let inner = &*self.inner;
        inner.check_writable()?;
        let mut writer = inner.writer.lock();
        inner.check_writable()?;
        let end = inner.published.log_end();
        if offset >= end {
            inner.remove_empty_epoch(&mut writer, end)?;
        } else {
            // An in-flight sync could otherwise advance the high watermark after the check below and acknowledge its
            // waiters.
            inner.group_commit.invalidate_in_flight(end.0);
            let high_watermark = inner.published.high_watermark();
            let view = inner.published.view();
            let new_end = inner.truncation_point(&view, offset)?;
            if new_end < high_watermark && mode == TruncateMode::UncommittedOnly {
                return Err(Error::BelowHighWatermark { requested: new_end, high_watermark });
            }
            inner.truncate(&mut writer, &view, new_end).map_err(|error| inner.poison(error))?;
            trace::info(&inner.dir.path, || format!("truncated log from offset {end} to {new_end}"));
        }
        drop(writer);
        inner.changed.notify();
        Ok(inner.published.log_end())
    }
}

impl Inner {
    /// Returns the log end offset after truncating at `offset`: the end of the last valid batch before it, or `offset`
    /// itself if it precedes all segments.
    fn truncation_point(&self, view: &LogSegments, offset: Offset) -> Result<Offset> {
        let index = view.segment_index(offset);
        let Some(segment) = view.segments.get(index).filter(|segment| segment.base_offset() <= offset) else {
            return Ok(offset);
        };
        let limit = read_bounds(view, index, self.published.log_end());
        match segment.header_for_offset(offset, &limit) {
            Ok(batch) => segment.end_offset_before(batch.map_or(offset, |batch| batch.base_offset().min(offset))),
            Err(Error::Corrupt { .. }) => Ok(segment.valid_end_offset(offset)?.max(view.log_start.min(offset))),
            Err(error) => Err(error),
        }
    }

    /// Removes a trailing leader epoch without records, if the application manages epochs.
    fn remove_empty_epoch(&self, writer: &mut WriterState, end: Offset) -> Result<()> {
        let mut epochs = writer.epochs.clone();
        if self.high_watermark_mode == HighWatermarkMode::Manual && epochs.truncate_from_end(end) {
            self.replace_epochs(writer, epochs)?;
        }
        Ok(())
    }

    /// Returns the leader epochs for a log truncated to `new_end`. In automatic mode, removing committed records starts
    /// a new epoch.
    fn epochs_after_truncation(&self, writer: &WriterState, new_end: Offset) -> LeaderEpochCache {
        let mut epochs = writer.epochs.clone();
        epochs.truncate_from_end(new_end);
        let truncates_committed = new_end.max(self.published.view().log_start) < self.published.high_watermark();
        if let Some(next) = writer
            .epoch
            .0
            .checked_add(1)
            .filter(|_| truncates_committed && self.high_watermark_mode == HighWatermarkMode::Automatic)
        {
            epochs.assign(LeaderEpoch(next), new_end);
        }
        epochs
    }

    /// Truncates the log to `new_end`, which must be a batch or segment boundary.
    fn truncate(&self, writer: &mut WriterState, view: &LogSegments, new_end: Offset) -> Result<()> {
        writer.rewind_count += 1;
        let epochs = self.epochs_after_truncation(writer, new_end);
        self.persist_highest_epoch(writer, &epochs)?;
        self.dir.write_checkpoint(CheckpointKind::RecoveryPoint, self.recovery_point().min(new_end))?;
        self.truncate_cleaner_checkpoint(writer, view, new_end)?;
        self.group_commit.reset(self.group_commit.synced_offset().min(new_end.0), new_end.0);
        self.requested_high_watermark.fetch_min(new_end.0, Ordering::AcqRel);
        self.unsynced_since.store(0, Ordering::Release);
        self.truncate_producer_state(writer, new_end)?;
        self.published.lower_all(new_end);
        if self.high_watermark_mode == HighWatermarkMode::Manual {
            self.dir.write_checkpoint(CheckpointKind::HighWatermark, self.published.high_watermark())?;
        }
        // The checkpoint can be ahead of the view if an earlier segment deletion failed partway.
        self.dir.write_checkpoint(CheckpointKind::LogStart, view.log_start.min(new_end))?;
        let retained_count = view.segments.partition_point(|segment| segment.base_offset() <= new_end);
        let (retained, deleted) = view.segments.split_at(retained_count);
        self.remove_stray_segments(view)?;
        self.delete_newest_first(writer, deleted)?;
        match retained.split_last() {
            None => self.create_first_segment(writer, new_end, epochs),
            Some((new_active, sealed)) => {
                self.truncate_segment(writer, new_active, new_end)?;
                self.publish_truncated(writer, sealed, new_end, epochs)
            }
        }
    }

    /// Moves a cleaner checkpoint beyond `new_end` back to the base of the new active segment, so that later appends
    /// count as dirty.
    fn truncate_cleaner_checkpoint(&self, writer: &mut WriterState, view: &LogSegments, new_end: Offset) -> Result<()> {
        if writer.cleaned_offset.is_some_and(|cleaned| cleaned > new_end) {
            let new_active = view.segments.iter().rev().find(|segment| segment.base_offset() <= new_end);
            let lowered = new_active.map_or(new_end, |segment| segment.base_offset());
            self.dir.write_checkpoint(CheckpointKind::Cleaner, lowered)?;
            writer.cleaned_offset = Some(lowered);
        }
        Ok(())
    }

    /// Restores the producer state as of `new_end`. Removing a marker reopens its transaction, so the last stable
    /// offset is lowered before any data is truncated.
    fn truncate_producer_state(&self, writer: &mut WriterState, new_end: Offset) -> Result<()> {
        if !writer.flags.has_producers {
            return Ok(());
        }
        let (readers, now) = (&self.published.view().segments, self.clock.wall());
        let mut producers = rebuild_producers(&self.dir, &mut writer.snapshots, readers, new_end, now)?;
        let last_stable = producers.update_last_stable(self.published.high_watermark().min(new_end));
        *self.producers.lock() = producers;
        if writer.flags.has_transactions {
            self.published.lower_last_stable(last_stable.max(self.published.view().log_start.min(new_end)));
        }
        Ok(())
    }

    /// Removes the files of deleted segments whose rename failed, so that they cannot reappear after the new log end.
    fn remove_stray_segments(&self, view: &LogSegments) -> Result<()> {
        let mut removed_any = false;
        for entry in self.dir.list()? {
            let base = parse_base_offset(&entry.name, ".log");
            if base.is_some_and(|base| !view.segments.iter().any(|segment| segment.base_offset() == base)) {
                self.dir.remove(&entry.name)?;
                removed_any = true;
            }
        }
        if removed_any { self.dir.sync_directory() } else { Ok(()) }
    }

    /// Discards the whole log and restarts it at `new_end`, which must be below the log start offset.
    pub(super) fn restart_at(&self, writer: &mut WriterState, new_end: Offset) -> Result<()> {
        let view = self.published.view();
        let end = self.truncation_point(&view, new_end)?;
        self.truncate(writer, &view, end)
    }

    /// Creates an empty segment at `new_end` after truncation has deleted all others.
    fn create_first_segment(&self, writer: &mut WriterState, new_end: Offset, epochs: LeaderEpochCache) -> Result<()> {
        let dir = &self.dir;
        writer.active = Segment::create(&dir.storage, &dir.path, new_end, &writer.segment_config, self.clock.wall())?;
        dir.sync_directory()?;
        self.publish_truncated(writer, &[], new_end, epochs)
    }

    /// Deletes segments in descending order, syncing the directory after each.
    fn delete_newest_first(&self, writer: &mut WriterState, deleted: &[Arc<SegmentReader>]) -> Result<()> {
        for segment in deleted.iter().rev() {
            writer.unsynced.retain(|other| !Arc::ptr_eq(segment, other));
            self.mark_segments_deleted(writer, std::slice::from_ref(segment))?;
            self.dir.sync_directory()?;
        }
        Ok(())
    }

    /// Truncates a segment durably and makes it the active one.
    fn truncate_segment(&self, writer: &mut WriterState, reader: &Arc<SegmentReader>, new_end: Offset) -> Result<()> {
        if !Arc::ptr_eq(reader, writer.active.reader()) {
            writer.active = Segment::reopen_for_append(reader)?;
        }
        writer.unsynced.retain(|other| !Arc::ptr_eq(reader, other));
        writer.active.truncate(new_end)?;
        writer.active.reader().sync()?;
        self.dir.sync_directory()
    }

    /// Updates the snapshots and leader epochs for the new log end, and publishes the truncated view.
    fn publish_truncated(
        &self,
        writer: &mut WriterState,
        sealed: &[Arc<SegmentReader>],
        new_end: Offset,
        epochs: LeaderEpochCache,
    ) -> Result<()> {
        writer.snapshots.remove_above(&self.dir, new_end)?;
        self.dir.write_epochs(epochs.entries())?;
        writer.epoch = writer.epoch.max(epochs.latest().unwrap_or_default());
        writer.epochs = epochs;
        let segments = sealed.iter().chain([writer.active.reader()]).cloned().collect();
        let epochs = writer.epochs.entries().to_vec();
        writer.index_unloaded = false;
        self.published.publish(self.next_view(|view| {
            view.segments = segments;
            view.epochs = epochs;
            view.log_start = view.log_start.min(new_end);
        }));
        self.record_txn_index_checksum(writer);
        self.sync_after_truncation(writer, new_end)
    }

    /// Updates the synced offset and high watermark. The truncated segment is already synced. If the partition requires
    /// syncs, earlier segments are synced here, since no waiter may remain to trigger that.
    fn sync_after_truncation(&self, writer: &mut WriterState, new_end: Offset) -> Result<()> {
        self.flush_flags(writer)?;
        if self.requires_sync() {
            for segment in writer.unsynced.drain(..) {
                segment.sync()?;
            }
        }
        if writer.unsynced.is_empty() {
            writer.directory_dirty = false;
            self.group_commit.mark_synced(new_end.0);
        }
        self.mark_durable(if self.requires_sync() { new_end } else { self.published.high_watermark() });
        Ok(())
    }
}
