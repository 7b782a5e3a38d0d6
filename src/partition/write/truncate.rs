//! Removes records from the end of the log, or *restarts* it: replaces it with an empty log at another offset.

use std::sync::Arc;

use super::batch_split::BatchSplit;
use super::writer::{OFFSET_OVERFLOW, Writer};
#[cfg(doc)]
use crate::config::HighWatermarkMode;
use crate::error::{Error, Result};
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::LogSegments;
use crate::partition::replica::high_watermark::SuspendedRequests;
use crate::partition::{Partition, ProducerState};
use crate::segment::SegmentConfig;
use crate::types::Offset;
use crate::util::invariant::debug_invariant;
use crate::util::{sync, trace};

/// Controls whether [`Partition::truncate_to`](crate::Partition::truncate_to) may remove committed records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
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
    /// All records below `offset` are kept, even across a crash during the call, and the log start offset does not
    /// change. A batch that contains `offset` is rewritten without the removed records, and starts a new segment. The
    /// rewritten batch keeps its compression, its leader epoch and its producer, whose sequence numbers continue after
    /// the last remaining record.
    ///
    /// The log then ends at `offset`, with two exceptions:
    ///
    /// - An offset at or beyond the log end removes no records.
    /// - If there is a gap in the offsets before `offset`, the log ends after the last remaining batch.
    ///
    /// Under [`HighWatermarkMode::Automatic`], forced truncation below the high watermark starts a new leader epoch, so
    /// that consumers that read the removed records get [`Error::LogTruncation`]. Under [`HighWatermarkMode::Manual`],
    /// a trailing leader epoch that has no records is removed, and is not reused.
    ///
    /// Records that were already read stay valid. However, if any of them borrows the memory map of the truncated
    /// segment, that segment may have to be copied. Drop such records first to avoid the copy. The call waits for a
    /// running step of compaction.
    ///
    /// ```
    /// use taffrail::partition::TruncateMode;
    /// use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};
    /// # let directory = tempfile::tempdir()?;
    /// # let partition = Partition::open(directory.path().join("wal"), PartitionConfig::new())?;
    /// let mut batch = BatchBuilder::new();
    /// for _ in 0..10 {
    ///     batch.push(&Record::new("entry"))?;
    /// }
    /// partition.append(&mut batch)?.wait()?;
    /// assert_eq!(partition.truncate_to(Offset(7), TruncateMode::Force)?, Offset(7));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::OffsetOutOfRange`] if `offset` is below the log start offset. Use [`Partition::reset_to`] instead.
    /// - [`Error::BelowHighWatermark`] if the log would end below the high watermark and `mode` is not
    ///   [`TruncateMode::Force`].
    /// - [`Error::Corrupt`] if `offset` is inside a corrupt range. Restore the segment, or truncate to the start of
    ///   that range.
    /// - [`Error::DecompressedSizeExceeded`] or [`Error::CodecDisabled`] if the batch to rewrite cannot be decoded.
    /// - [`Error::ManagedPartition`] if the partition is part of a cluster.
    /// - [`Error::Io`] if a file operation fails before truncation starts.
    /// - [`Error::Poisoned`] if truncation fails partway or the partition was already poisoned. Reopening recovers a
    ///   prefix of the log. If the error is [retriable](crate::ErrorKind::Retriable), the next write reopens it, so
    ///   repeat the truncation first.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    pub fn truncate_to(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        self.check_not_replicated()?;
        self.inner.ensure_writable()?;
        let mut cleaner = self.inner.cleaner.pause();
        let removal = self.inner.lock_removals()?;
        let mut writer = self.inner.lock_writer()?;
        let end = self.log_end_offset();
        self.inner.published.view().check_not_deleted(self.name(), offset, end)?;
        if offset < end {
            Truncation::new(&mut writer).remove_records(offset, mode, || cleaner.reset())?;
        } else {
            writer.metadata.remove_empty_epoch(end)?;
        }
        drop(writer);
        drop(removal);
        drop(cleaner);
        self.inner.published.notify();
        Ok(self.log_end_offset())
    }

    /// Durably removes the batch that contains `offset` and all later ones, as a Kafka follower does. Returns the new
    /// log end offset.
    ///
    /// Use this with [`Partition::append_as_follower`], so that every batch stays identical to the leader's. Unlike
    /// with [`Partition::truncate_to`], records below `offset` can be removed too, and the log start offset moves back
    /// if the log would end below it. A replica can be repaired by truncating to the offset in [`Error::Corrupt`] and
    /// fetching again.
    ///
    /// If `offset` is inside a corrupt range, the whole range is removed. Gaps and leader epochs are handled as in
    /// [`Partition::truncate_to`].
    ///
    /// # Errors
    ///
    /// Fails like [`Partition::truncate_to`], except that any offset is accepted and no codec is needed to rewrite a
    /// batch.
    pub fn truncate_as_follower(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        self.check_not_replicated()?;
        self.inner.ensure_writable()?;
        self.truncate_whole_batches(offset, mode)
    }

    /// Implements [`Self::truncate_as_follower`]. A replicated partition must be a follower, and keeps its log start
    /// offset unless `offset` is below it.
    pub(crate) fn truncate_whole_batches(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        let _removal = self.inner.lock_removals()?;
        let mut writer = self.inner.lock_writer()?;
        writer.check_follower()?;
        let end = self.log_end_offset();
        if offset < end {
            // A replica must not fetch the records below its log start offset again.
            let start_policy = if self.is_replicated() { LogStart::Keep } else { LogStart::MoveBack };
            Truncation::new(&mut writer).remove_batches(offset, mode, start_policy)?;
        } else {
            writer.metadata.remove_empty_epoch(end)?;
        }
        drop(writer);
        self.inner.published.notify();
        Ok(self.log_end_offset())
    }

    /// Durably discards all records, and continues with an empty log that starts and ends at `offset`.
    ///
    /// `offset` can be below, within or beyond the current log. Use this to start a new partition at an offset other
    /// than zero, or after the application has installed a snapshot of its own state. Committed and
    /// [pinned](crate::partition::PartitionHandle::pin) records are discarded too, and so is the state of idempotent
    /// producers. Under [`HighWatermarkMode::Automatic`], a new leader epoch starts.
    ///
    /// A crash during the call leaves either the empty log or a prefix of the old one, which may also be empty. When
    /// installing a snapshot, store it before this call, and repeat the call after a restart if the log does not start
    /// at `offset`.
    ///
    /// Equivalent to Kafka's `truncateFullyAndStartAt`.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidRecord`] if `offset` is above [`Offset::MAX`].
    /// - [`Error::ManagedPartition`] if the partition is part of a cluster.
    /// - [`Error::Poisoned`] if a file operation fails or the partition was already poisoned.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    #[doc(alias = "truncateFullyAndStartAt")]
    pub fn reset_to(&self, offset: Offset) -> Result<()> {
        self.check_not_replicated()?;
        self.inner.ensure_writable()?;
        self.truncate_fully_and_start_at(offset)
    }

    /// Durably discards a follower's records, leader epochs and producer state, and continues with an empty log at
    /// `offset`. A crash leaves either that log or a prefix of the old one.
    pub(crate) fn truncate_fully_and_start_at(&self, offset: Offset) -> Result<()> {
        let _removal = self.inner.lock_removals()?;
        Truncation::remove_all(&mut *self.inner.lock_writer()?, offset, ProducerState::default())?;
        self.inner.published.notify();
        Ok(())
    }
}

/// One truncation or restart of the log, under the removal lock and the writer lock.
pub(crate) struct Truncation<'w> {
    pub(super) writer: &'w mut Writer,
    /// The log as it was before.
    view: sync::Arc<LogSegments>,
    /// Suspends the requests to advance the high watermark, which could refer to removed records.
    _suspended: SuspendedRequests,
}

/// What happens to the log start offset if the first removed batch starts below it.
///
/// The examples are for a log that starts at offset 25, inside the batch 20..30.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LogStart {
    /// It moves back no further than to the requested offset. Truncating at 27 leaves an empty log at 25, and
    /// truncating at 22 leaves one at 22.
    Keep,
    /// It moves back to the start of that batch. Truncating at 27 or at 22 leaves an empty log at 20.
    MoveBack,
}

impl<'w> Truncation<'w> {
    pub(super) fn new(writer: &'w mut Writer) -> Self {
        let suspended = writer.high_watermark.suspend_requests();
        Self { view: writer.published.view(), writer, _suspended: suspended }
    }

    /// Removes the records from `offset` onwards, even if it is inside a batch.
    ///
    /// `abort_compaction` must delete any unfinished compaction output. If such files remained, recovery would discard
    /// the segment that replaces a split batch.
    fn remove_records(mut self, offset: Offset, mode: TruncateMode, abort_compaction: impl FnOnce()) -> Result<()> {
        let end = self.writer.published.log_end();
        let bounds = self.view.truncation_bounds(offset, end);
        if !BatchSplit::is_needed(&self.view, offset, &bounds)? {
            return self.remove_batches(offset, mode, LogStart::Keep);
        }
        self.check_allowed(offset, mode)?;
        abort_compaction();
        let config = SegmentConfig::from(self.writer.config());
        let split = BatchSplit::prepare(&self.writer.dir, &self.view, offset, &bounds, &config)?;
        self.truncate(offset, Some(split)).map_err(|error| self.writer.health.poison(error))?;
        trace::info!(self.writer.dir, "truncated log from offset {end} to {offset}, inside a batch");
        Ok(())
    }

    /// Removes the batch that contains `offset` and all later ones.
    fn remove_batches(mut self, offset: Offset, mode: TruncateMode, start_policy: LogStart) -> Result<()> {
        let end = self.writer.published.log_end();
        let batch_boundary = self.writer.log.truncation_point(&self.view, offset)?;
        let new_end = if batch_boundary < self.view.local_log_start && start_policy == LogStart::Keep {
            // Cutting at the boundary would move the log start offset back with it. No local record would remain
            // anyway, so restart the log empty instead.
            let local_end = self.view.local_log_start.min(offset);
            // The restart removes nothing from the object store, so check only the removal of the local records.
            self.check_allowed(local_end, mode)?;
            // A restart forgets the leader epochs and producers of the records that are only in the object store, so
            // the empty log must start before those records too. If the offsets 10..25 are only in the object store,
            // truncating at 27 inside the batch 20..30 checks 25, and restarts at 10.
            let start = local_end.min(self.view.log_start());
            self.restart(start, ProducerState::default()).map_err(|error| self.writer.health.poison(error))?;
            start
        } else {
            self.check_allowed(batch_boundary, mode)?;
            self.truncate(batch_boundary, None).map_err(|error| self.writer.health.poison(error))?;
            batch_boundary
        };
        trace::info!(self.writer.dir, "truncated log from offset {end} to {new_end}");
        Ok(())
    }

    /// Implements [`Partition::truncate_fully_and_start_at`].
    pub(crate) fn remove_all(writer: &mut Writer, start: Offset, producers: ProducerState) -> Result<()> {
        writer.check_follower()?;
        check_may_remove_uploaded(&writer.dir)?;
        if start > Offset::MAX {
            return Err(Error::InvalidRecord { reason: OFFSET_OVERFLOW });
        }
        let mut truncation = Truncation::new(writer);
        truncation.restart(start, producers).map_err(|error| truncation.writer.health.poison(error))?;
        trace::info!(truncation.writer.dir, "truncated the whole log and restarted at offset {start}");
        Ok(())
    }

    /// Stops the high watermark from advancing, and fails if `mode` does not allow the log to end at `new_end`.
    fn check_allowed(&self, new_end: Offset, mode: TruncateMode) -> Result<()> {
        let writer = &*self.writer;
        // Invalidate any sync in progress. It could otherwise advance the high watermark after this check, and
        // acknowledge records that are about to be removed.
        writer.flush.group_commit().invalidate_in_flight(writer.published.log_end().0);
        let high_watermark = writer.published.high_watermark();
        if new_end >= high_watermark {
            return Ok(());
        }
        match mode {
            TruncateMode::UncommittedOnly => Err(Error::BelowHighWatermark { requested: new_end, high_watermark }),
            TruncateMode::Force => check_may_remove_uploaded(&writer.dir),
        }
    }

    /// Truncates the log to `new_end`, which must be a batch or segment boundary, or inside the batch of `split`.
    ///
    /// The order of the steps ensures that a crash leaves a prefix of the log:
    ///
    /// 1. Lower the recovery point on disk, so that later appends are not mistaken for synced data.
    /// 2. Lower the published offsets, so that readers stop at the new end.
    /// 3. Delete whole segments from newest to oldest, each durably before the next.
    /// 4. Truncate and sync the segment that contains the new end.
    /// 5. Publish the new view. Bytes that readers already hold do not change.
    ///
    /// If `split` is given, steps 2 to 4 keep its original batch whole. That batch is then replaced by the shortened
    /// one (see `batch_split.rs`).
    fn truncate(&mut self, new_end: Offset, split: Option<BatchSplit>) -> Result<()> {
        let Self { writer, view, .. } = self;
        writer.begin_truncation()?;
        debug_invariant!(writer.check_follower().is_ok(), "a leader's log is never truncated");
        debug_invariant!(!writer.journal.has_stamp(), "bytes that the journal describes never change");
        let bounds = view.truncation_bounds(new_end, writer.published.log_end());
        // The batches below `unchanged_end` stay as they are, and those from `boundary` on are removed whole. To
        // truncate at 27 inside the batch 20..30, these are 20 and 30.
        let (unchanged_end, boundary) = match &split {
            Some(split) => (split.original.start, split.original.end),
            None => (new_end, new_end),
        };
        let epochs = writer.metadata.epochs_after_truncation(new_end);
        writer.metadata.persist_highest_epoch(&epochs)?;

        // Step 1: lower the recovery point, and the other stored offsets that could be above the new end.
        let recovery_point = lowered_recovery_point(writer, view, unchanged_end)?;
        writer.dir.checkpoints.write(CheckpointKind::RecoveryPoint, recovery_point)?;
        writer.metadata.truncate_cleaner_checkpoint(view, unchanged_end)?;
        writer.flush.truncate(new_end);
        writer.retract_from(new_end)?;

        // Step 2: lower the published offsets, and the checkpoints of the high watermark and the log start offset.
        writer.high_watermark.lower_requested(new_end);
        writer.producers.truncate(writer.metadata.flags(), boundary)?;
        writer.published.lower_all(boundary);
        if writer.high_watermark.is_manual() {
            let high_watermark = writer.published.high_watermark().min(new_end);
            writer.dir.checkpoints.write(CheckpointKind::HighWatermark, high_watermark)?;
        }
        // The checkpoint can be ahead of the view if an earlier segment deletion failed partway.
        writer.dir.checkpoints.write(CheckpointKind::LogStart, view.local_log_start.min(new_end))?;

        // Steps 3 and 4: remove the batches.
        let mut segments = writer.log.truncate(view, new_end, boundary, &bounds)?;
        if let Some(split) = split {
            writer.published.update_view(|view| view.segments = segments);
            writer.producers.record_txn_index_checksum(writer.metadata.flags());
            if writer.metadata.flags().has_producers {
                // The earlier segments may now be entirely below the log start offset, and recovery deletes those.
                writer.producers.ensure_durable_snapshot(unchanged_end)?;
            }
            segments = writer.log.replace_last_batch(split.segment, new_end, &bounds)?;
            writer.producers.truncate(writer.metadata.flags(), new_end)?;
        }

        // Step 5: forget what described the removed records, and publish the view.
        writer.producers.remove_snapshots_above(new_end)?;
        forget_corruption_from(&writer.dir, new_end)?;
        writer.metadata.set_truncated_epochs(epochs)?;
        writer.published.update_view(|view| {
            view.segments = segments;
            view.epochs = writer.metadata().epochs.entries().to_vec();
            view.local_log_start = view.local_log_start.min(new_end);
        });
        writer.producers.record_txn_index_checksum(writer.metadata.flags());
        self.sync_after_truncation(new_end)
    }

    /// Replaces the log with an empty one at `start`, where it has the state `producers`.
    ///
    /// The log start offset changes on disk only after all segments, snapshots and epochs are gone. Until then, a crash
    /// leaves a prefix of the old log, as in [`Self::truncate`].
    pub(super) fn restart(&mut self, start: Offset, producers: ProducerState) -> Result<()> {
        self.delete_all_segments(start)?;
        self.writer.producers.clear()?;
        if producers != ProducerState::default() {
            self.install_producers(start, producers)?;
        }
        self.writer.metadata.set_truncated_epochs(self.writer.metadata.epochs_after_restart(start))?;
        self.writer.dir.tier.restart_at(start)?;
        self.start_empty_log(start)
    }

    /// Durably stores the producer state of a log that is about to restart at `start`.
    pub(super) fn install_producers(&mut self, start: Offset, producers: ProducerState) -> Result<()> {
        let mut flags = self.writer.metadata.flags();
        flags.has_producers = true;
        flags.has_transactions |= !producers.open_transactions().is_empty();
        self.writer.metadata.update_flags(flags)?;
        self.writer.producers.install(start, producers)
    }

    /// Durably deletes the segments of a log that is about to restart at `start`.
    pub(super) fn delete_all_segments(&mut self, start: Offset) -> Result<()> {
        let Self { writer, view, .. } = self;
        writer.begin_truncation()?;
        let obsolete_count = count_obsolete_segments(view)?;
        let lowest = view.local_log_start.min(start);
        writer.metadata.flush_flags()?;
        writer.metadata.persist_highest_epoch(&LeaderEpochCache::new())?;
        writer.flush.truncate(lowest);
        writer.retract_from(Offset::ZERO)?;
        writer.high_watermark.lower_requested(lowest);
        writer.published.lower_all(lowest);
        writer.dir.checkpoints.write(CheckpointKind::LogStart, view.local_log_start)?;
        writer.dir.checkpoints.write(CheckpointKind::RecoveryPoint, writer.flush.recovery_point())?;
        writer.dir.checkpoints.write(CheckpointKind::HighWatermark, lowest)?;
        writer.metadata.truncate_cleaner_checkpoint(view, lowest)?;
        writer.log.remove_stray_segments(view)?;
        // First delete the segments that lie entirely below the log start offset. If a crash left only those, the log
        // would end below its start offset, which recovery reports as a loss.
        let segments = view.segments.to_vec();
        let (obsolete, current) = segments.split_at(obsolete_count);
        for segment in obsolete {
            writer.log.delete_newest_first(std::slice::from_ref(segment))?;
        }
        writer.log.delete_newest_first(current)?;
        forget_corruption_from(&writer.dir, Offset::ZERO)
    }

    /// Completes a restart. It takes effect on disk with the checkpoint of the log start offset.
    pub(super) fn start_empty_log(&mut self, start: Offset) -> Result<()> {
        let Self { writer, view, .. } = self;
        writer.dir.checkpoints.write(CheckpointKind::LogStart, start)?;
        writer.log.create_first_segment(start)?;
        let segments = vec![Arc::clone(writer.log.active())].into();
        let epochs = writer.metadata().epochs.entries().to_vec();
        let view = LogSegments {
            segments,
            local_log_start: start,
            tier_start: writer.dir.tier.log_start(),
            epochs,
            contiguous: view.contiguous,
            compacted_end: Offset::ZERO,
        };
        writer.published.restart_at(view, start);
        writer.producers.record_txn_index_checksum(writer.metadata.flags());
        self.sync_after_truncation(start)
    }

    /// Updates the synced offset and high watermark after a truncation. The truncated segment is already synced. If the
    /// partition requires syncs, earlier segments are synced here, because there may be no waiter left to trigger a
    /// sync.
    fn sync_after_truncation(&mut self, new_end: Offset) -> Result<()> {
        let writer = &mut *self.writer;
        // Advance the reset count, the counter by which readers detect a truncation. A `RecordRange` that was created
        // during this truncation must fail, because it may already have returned removed records.
        writer.flush.group_commit().invalidate_in_flight(new_end.0);
        writer.fit_tier_to_log()?;
        writer.metadata.flush_flags()?;
        if writer.settings.requires_sync() {
            writer.log.sync_sealed()?;
        }
        // A concurrent sync of another file may have poisoned the partition.
        writer.health.check_open()?;
        // If no syncs are required, the records were durable as soon as they were appended. The sync then gives no
        // reason to move the high watermark.
        let advance_to = if writer.settings.requires_sync() { new_end } else { writer.published.high_watermark() };
        if writer.log.unsynced_sealed().is_empty() {
            writer.log.mark_directory_synced();
            writer.flush.mark_synced(new_end, || writer.high_watermark.mark_durable(advance_to));
        }
        writer.high_watermark.refresh_last_stable();
        writer.record_segments();
        Ok(())
    }
}

/// Returns the recovery point for a log whose batches below `unchanged_end` survive a truncation.
fn lowered_recovery_point(writer: &Writer, view: &LogSegments, unchanged_end: Offset) -> Result<Offset> {
    let recovery_point = writer.flush.recovery_point().min(unchanged_end);
    let may_be_in_gap = !view.contiguous && recovery_point > view.local_log_start;
    if !may_be_in_gap {
        return Ok(recovery_point);
    }
    // If the recovery point were inside an offset gap, recovery would mistake the gap for a corrupt base offset. Move
    // the recovery point back to the end of a batch.
    writer.log.truncation_point(view, recovery_point)
}

/// Fails in a tiered partition of a standalone log, which would then contradict its manifest.
fn check_may_remove_uploaded(dir: &PartitionDir) -> Result<()> {
    if dir.kind != PartitionKind::Replica && dir.tier.id().is_some() {
        return Err(Error::ManagedPartition {
            reason: "cannot truncate the committed records of a tiered partition, because they may be uploaded",
        });
    }
    Ok(())
}

/// Forgets the known corruption in data that a truncation has removed.
fn forget_corruption_from(dir: &PartitionDir, end: Offset) -> Result<()> {
    dir.corruption.with_state(|state| {
        for removed in state.findings.ranges.extract_if(.., |range| range.offsets.start >= end) {
            // This range may have been the only reason why no replica could repair its segment, so allow another
            // attempt.
            if let Some(base) = removed.segment() {
                state.unrepairable.remove(&base);
            }
        }
        if state.findings.replay_from.is_some_and(|offset| offset >= end) {
            state.findings.replay_from = None;
        }
    });
    dir.findings_store().save()
}

/// Returns the number of leading segments that lie entirely below the log start offset.
fn count_obsolete_segments(view: &LogSegments) -> Result<usize> {
    let index = view.segment_index(view.local_log_start);
    let Some(segment) = view.segments.get(index) else { return Ok(index) };
    let is_sealed = index + 1 < view.segments.len();
    // An offset gap at the end of a sealed segment can contain the log start offset.
    if !view.contiguous && is_sealed && segment.end_offset_before(Offset::MAX)? < view.local_log_start {
        return Ok(index + 1);
    }
    Ok(index)
}
