//! Advances the log start offset and deletes old segments, subject to retention pins.
//!
//! The order of the steps ensures that a crash leaves a suffix of the log:
//!
//! 1. Checkpoint the new log start offset. From here on, recovery deletes the segments below it.
//! 2. Publish a view without those segments.
//! 3. Rename their files, oldest first. Each is unlinked when its last reader is dropped.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use super::offset_checkpoints::CheckpointKind;
use super::published::LogSegments;
use super::retention::{
    self, DeletedSegment, DeletionLimits, DeletionReason, GroupHold, GroupProgress, RetentionPolicy, SegmentSummary,
};
use super::{Inner, Partition, WriterState};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::mutants;
use crate::segment::SegmentReader;
use crate::sync::{self, Mutex, MutexGuard};
use crate::trace;
use crate::types::{Offset, Timestamp};

/// Protects the records at and after an offset from deletion and compaction until it is dropped.
///
/// Created by [`Partition::pin`]. A pin does not prevent truncation.
#[derive(Debug)]
pub struct RetentionPin {
    id: u64,
    offset: Offset,
    registry: Arc<PinRegistry>,
}

impl RetentionPin {
    /// Returns the first pinned offset.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.offset
    }
}

impl Drop for RetentionPin {
    fn drop(&mut self) {
        self.registry.table.lock().offsets.remove(&self.id);
    }
}

/// The live retention pins of a partition.
#[derive(Debug)]
pub(super) struct PinRegistry {
    table: Mutex<PinTable>,
}

#[derive(Debug, Default)]
struct PinTable {
    next_id: u64,
    offsets: BTreeMap<u64, Offset>,
}

impl PinRegistry {
    pub(super) fn new() -> Self {
        Self { table: Mutex::new(PinTable::default()) }
    }

    pub(super) fn add(self: &Arc<Self>, offset: Offset) -> RetentionPin {
        let mut table = self.table.lock();
        let id = table.next_id;
        table.next_id += 1;
        table.offsets.insert(id, offset);
        RetentionPin { id, offset, registry: Arc::clone(self) }
    }

    pub(super) fn min_offset(&self) -> Option<Offset> {
        self.table.lock().offsets.values().min().copied()
    }
}

/// A deleted segment that readers may still reference.
#[derive(Debug)]
pub(super) struct PendingDelete {
    pub(super) reader: Weak<SegmentReader>,
    pub(super) bytes: u64,
    pub(super) deleted_at: MonotonicTime,
}

impl Partition {
    /// Protects the records at and after `offset` from retention, manual deletion and compaction until the pin is
    /// dropped.
    ///
    /// If a compaction swap has poisoned the partition ([`Partition::poison_cause`]), reopening may still complete that
    /// swap.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OffsetOutOfRange`] if `offset` is outside the log, or [`Error::Closed`] or [`Error::Forked`] if
    /// the partition can no longer be used.
    pub fn pin(&self, offset: Offset) -> Result<RetentionPin> {
        self.inner.check_readable()?;
        let _writer = self.inner.writer.lock();
        self.inner.check_offset_in_range(offset)?;
        Ok(self.inner.pins.add(offset))
    }

    /// Advances the log start offset to `offset`, or to the lowest [`RetentionPin`] if that is lower. Returns the new
    /// log start offset.
    ///
    /// The change is durable on return, and segments entirely below the new offset are deleted. The cleanup policy and
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) are ignored. The log start offset never moves
    /// backwards.
    ///
    /// # Errors
    ///
    /// - [`Error::OffsetOutOfRange`] if `offset` is above the log end offset.
    /// - [`Error::AboveHighWatermark`] if `offset` is in the log, but above the high watermark.
    /// - [`Error::Io`] if a file operation fails.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn advance_log_start_offset(&self, offset: Offset) -> Result<Offset> {
        self.inner.check_writable()?;
        let mut writer = self.inner.writer.lock();
        self.inner.check_writable()?;
        let pinned = self.inner.pins.min_offset().unwrap_or(Offset::MAX);
        self.inner.check_deletable(offset)?;
        self.inner.advance_log_start(&mut writer, offset.min(pinned))?;
        Ok(self.log_start_offset())
    }

    /// Deletes the records below `offset`, or below the high watermark if it is `None`. Returns the new log start
    /// offset.
    ///
    /// Equivalent to Kafka's `DeleteRecords` (KIP-107). Ignores
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups).
    ///
    /// # Errors
    ///
    /// Returns [`Error::PolicyViolation`] if the cleanup policy does not include deletion, or [`Error::OffsetPinned`]
    /// if any of the records are pinned. Otherwise fails like [`Partition::advance_log_start_offset`].
    #[doc(alias = "DeleteRecords")]
    pub fn delete_records(&self, offset: Option<Offset>) -> Result<Offset> {
        let inner = &*self.inner;
        inner.check_writable()?;
        let mut writer = inner.writer.lock();
        inner.check_writable()?;
        if !writer.config.cleanup_policy.deletes() {
            return Err(Error::PolicyViolation("delete_records requires a cleanup policy that includes delete"));
        }
        let requested = offset.unwrap_or_else(|| self.high_watermark());
        inner.check_deletable(requested)?;
        if let Some(pinned) = inner.pins.min_offset().filter(|pinned| *pinned < requested) {
            return Err(Error::OffsetPinned { pinned, requested });
        }
        inner.advance_log_start(&mut writer, requested)?;
        Ok(self.log_start_offset())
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
    /// if the partition is not writable.
    pub fn delete_segments_while(
        &self,
        mut predicate: impl FnMut(&SegmentSummary) -> bool,
    ) -> Result<Vec<DeletedSegment>> {
        let inner = &*self.inner;
        inner.check_writable()?;
        let (old_view, candidates) = inner.deletable_segments()?;
        let count = candidates.iter().take_while(|summary| predicate(summary)).count();
        let mut writer = inner.writer.lock();
        inner.check_writable()?;
        let (view, deletable) = inner.deletable_segments()?;
        let pairs = candidates.iter().zip(&deletable).zip(old_view.segments.iter().zip(&view.segments));
        let unchanged = pairs
            .take_while(|((old_summary, summary), (old_segment, segment))| {
                old_summary == summary && Arc::ptr_eq(old_segment, segment)
            })
            .count();
        let count = count.min(unchanged);
        inner.delete_oldest_segments(
            &mut writer,
            &vec![DeletionReason::Manual; count],
            inner.published.view().log_start,
        )
    }
}

impl Inner {
    /// Checks that all records before `requested` exist and are committed.
    fn check_deletable(&self, requested: Offset) -> Result<()> {
        let requested = requested.max(self.published.view().log_start);
        self.check_offset_in_range(requested)?;
        let high_watermark = self.published.high_watermark();
        if requested > high_watermark {
            return Err(Error::AboveHighWatermark { partition: self.dir.name.clone(), requested, high_watermark });
        }
        Ok(())
    }

    fn check_offset_in_range(&self, requested: Offset) -> Result<()> {
        let log_end_offset = self.published.log_end();
        let log_start_offset = self.published.view().log_start;
        if requested < log_start_offset || requested > log_end_offset {
            return Err(Error::OffsetOutOfRange {
                partition: self.dir.name.clone(),
                requested,
                log_start_offset,
                log_end_offset,
            });
        }
        Ok(())
    }

    /// Deletes the segments that exceed the retention limits.
    pub(super) fn apply_retention(
        &self,
        writer: MutexGuard<'_, WriterState>,
        now: Timestamp,
        progress: Option<GroupProgress<'_>>,
    ) -> Result<Vec<DeletedSegment>> {
        let mut writer = writer;
        let mut plan = self.deletion_plan(&writer, now, progress)?;
        // Unsynced records must not displace synced ones, or a power loss would lose both.
        if !plan.is_empty() && self.requires_sync() && self.group_commit.synced_offset() < self.published.log_end().0 {
            drop(writer);
            self.flush()?;
            writer = self.writer.lock();
            self.check_writable()?;
            let count = plan.len();
            plan = self.deletion_plan(&writer, now, progress)?;
            plan.truncate(count);
        }
        let start = self.published.view().log_start;
        let deleted = self.delete_oldest_segments(&mut writer, &plan, start)?;
        for DeletedSegment { base_offset, end_offset, bytes, .. } in
            deleted.iter().filter(|segment| segment.is_unread())
        {
            trace::warn(&self.dir.path, || {
                format!(
                    "group hold limit exceeded, deleted unread offsets {base_offset}..{end_offset} ({bytes} \
                         bytes)"
                )
            });
        }
        Ok(deleted)
    }

    fn deletion_plan(
        &self,
        writer: &WriterState,
        now: Timestamp,
        progress: Option<GroupProgress<'_>>,
    ) -> Result<retention::DeletionPlan> {
        let view = self.published.view();
        let summaries = self.segment_summaries();
        let age = writer.config.retention.age.unwrap_or_default();
        let cutoff = now.0.saturating_sub(i64::try_from(age.as_millis()).unwrap_or(i64::MAX));
        let largest = |index: usize| self.largest_timestamp(&view, index, Timestamp(cutoff), now);
        let limits = self.deletion_limits();
        let limits = DeletionLimits {
            group_hold: GroupHold::from_config(&writer.config, progress, limits.high_watermark),
            ..limits
        };
        retention::plan(&summaries, RetentionPolicy::from(&writer.config), limits, now, largest)
    }

    /// Returns a segment's largest timestamp, or its modification time if it has none. The time index is only a hint,
    /// so a value before `cutoff` is confirmed against the batch headers.
    pub(super) fn largest_timestamp(
        &self,
        view: &LogSegments,
        index: usize,
        cutoff: Timestamp,
        now: Timestamp,
    ) -> Result<Timestamp> {
        let Some(segment) = view.segments.get(index) else { return Ok(now) };
        let indexed = segment.largest_timestamp()?;
        if indexed.is_some_and(|largest| largest >= cutoff) {
            return Ok(indexed.unwrap_or(now));
        }
        match segment.scan_largest_timestamp()? {
            Some(largest) => Ok(largest),
            None => self
                .dir
                .storage
                .modified(&segment.path())
                .map_err(|error| Error::io("read the modification time of", segment.path(), error)),
        }
    }

    /// Returns the current view and its leading segments that are eligible for deletion.
    fn deletable_segments(&self) -> Result<(sync::Arc<LogSegments>, Vec<SegmentSummary>)> {
        let (view, offsets) = self.published.load();
        let mut summaries = summaries_of(&view, offsets.log_end);
        let delete_all = RetentionPolicy { max_bytes: Some(0), max_age: None };
        let count =
            retention::plan(&summaries, delete_all, self.deletion_limits(), Timestamp(0), |_| Ok(Timestamp(0)))?.len();
        summaries.truncate(count);
        Ok((view, summaries))
    }

    fn deletion_limits(&self) -> DeletionLimits {
        DeletionLimits {
            log_start: self.published.view().log_start,
            high_watermark: self.published.high_watermark(),
            pinned: self.pins.min_offset().filter(|_| !mutants::is_enabled(mutants::RETENTION_IGNORES_PINS)),
            group_hold: None,
        }
    }

    fn segment_summaries(&self) -> Vec<SegmentSummary> {
        summaries_of(&self.published.view(), self.published.log_end())
    }

    /// Advances the log start offset to `start` and deletes the segments below it.
    fn advance_log_start(&self, writer: &mut WriterState, start: Offset) -> Result<()> {
        if start <= self.published.view().log_start {
            return Ok(());
        }
        let summaries = self.segment_summaries();
        let is_below_start = |summary: &&SegmentSummary| summary.end_offset <= start;
        let mut count = summaries.iter().take_while(is_below_start).count();
        if count == summaries.len() && summaries.last().is_some_and(|active| active.bytes == 0) {
            count -= 1; // keep an empty active segment
        }
        self.delete_oldest_segments(writer, &vec![DeletionReason::BelowLogStart; count], start).map(drop)
    }

    /// Deletes one of the oldest segments for each entry in `reasons`.
    ///
    /// The new log start offset is the greater of `start` and the first remaining base offset. If no segment is deleted
    /// it is `start`, because the high watermark may not have passed a gap before the first segment.
    fn delete_oldest_segments(
        &self,
        writer: &mut WriterState,
        reasons: &[DeletionReason],
        start: Offset,
    ) -> Result<Vec<DeletedSegment>> {
        let summaries = self.segment_summaries();
        if reasons.len() == summaries.len() {
            self.roll(writer, self.published.log_end())?;
        }
        let view = self.published.view();
        let deleted: Vec<_> = view.segments.iter().take(reasons.len()).cloned().collect();
        if deleted.is_empty() && start <= view.log_start {
            return Ok(Vec::new());
        }
        // Persist `has_producers` first. Without it, recovery would not load producer state from below the log start
        // offset.
        self.flush_flags(writer)?;
        let first_kept = view.segments.get(deleted.len()).filter(|_| !deleted.is_empty());
        if let Some(first) = first_kept {
            self.ensure_durable_snapshot(writer, first.base_offset())?;
        }
        let start = first_kept.map_or(start, |segment| start.max(segment.base_offset()));
        let mut epochs = writer.epochs.clone();
        epochs.truncate_from_start(start);
        let result = self
            .dir
            .write_checkpoint(CheckpointKind::LogStart, start)
            .and_then(|()| self.dir.write_epochs(epochs.entries()));
        if let Err(error) = result {
            // The failed write may still have reached the disk, so restore the old checkpoints.
            let rollback = self.dir.write_checkpoint(CheckpointKind::LogStart, view.log_start);
            let rollback = rollback.and_then(|()| self.dir.write_epochs(writer.epochs.entries()));
            return Err(if rollback.is_ok() { error } else { self.poison(error) });
        }
        writer.epochs = epochs;
        let epochs = writer.epochs.entries().to_vec();
        self.published.publish(self.next_view(|view| {
            view.segments.drain(..deleted.len());
            view.log_start = start;
            view.epochs = epochs;
        }));
        self.refresh_last_stable();
        writer.unsynced.retain(|segment| !deleted.iter().any(|other| Arc::ptr_eq(segment, other)));
        self.changed.notify();
        // The deletion has taken effect, so a failed rename is retried later rather than returned.
        for segment in deleted {
            if let Err(error) = self.mark_segments_deleted(writer, std::slice::from_ref(&segment)) {
                trace::warn(&self.dir.path, || format!("failed to rename deleted segment, will retry: {error}"));
                writer.failed_deletes.push(segment);
            }
        }
        self.prune_snapshots(writer);
        let to_deleted = |(summary, reason): (&SegmentSummary, &DeletionReason)| DeletedSegment {
            base_offset: summary.base_offset,
            end_offset: summary.end_offset,
            bytes: summary.bytes,
            reason: *reason,
        };
        Ok(summaries.iter().zip(reasons).map(to_deleted).collect())
    }

    /// Recomputes the last stable offset, which must not be below the log start offset.
    fn refresh_last_stable(&self) {
        self.mark_durable(self.published.high_watermark());
    }

    /// Retries renaming deleted segments. Skips those whose offsets are back in the log's range, since the truncation
    /// that caused this already removed their files.
    pub(super) fn retry_failed_deletes(&self, writer: &mut WriterState) {
        let start = self.published.view().segments.first().map_or(Offset::ZERO, |segment| segment.base_offset());
        for segment in std::mem::take(&mut writer.failed_deletes) {
            writer.delete_sequence += 1;
            if segment.base_offset() >= start {
                continue;
            }
            match segment.mark_deleted(writer.delete_sequence) {
                Ok(()) => writer.directory_dirty = true,
                Err(_) => writer.failed_deletes.push(segment),
            }
        }
    }

    /// Renames the segments' files to `.deleted`, and returns the first error after trying all of them. Recovery
    /// removes any that remain below the log start offset.
    pub(super) fn mark_segments_deleted(&self, writer: &mut WriterState, deleted: &[Arc<SegmentReader>]) -> Result<()> {
        writer.directory_dirty |= !deleted.is_empty();
        let now = self.clock.monotonic();
        let mut result = Ok(());
        for segment in deleted {
            let pending = PendingDelete { reader: Arc::downgrade(segment), bytes: segment.size(), deleted_at: now };
            self.pending_deletes.lock().push(pending);
            writer.delete_sequence += 1;
            let base = segment.base_offset();
            trace::info(&self.dir.path, || format!("deleting segment at offset {base}"));
            result = result.and(segment.mark_deleted(writer.delete_sequence));
        }
        self.pending_deletes.lock().retain(|pending| pending.reader.strong_count() > 0);
        result
    }
}

fn summaries_of(view: &LogSegments, end: Offset) -> Vec<SegmentSummary> {
    let summarize = |(index, segment): (usize, &Arc<SegmentReader>)| SegmentSummary {
        base_offset: segment.base_offset(),
        end_offset: view.next_base(index).unwrap_or(end),
        bytes: segment.size(),
    };
    view.segments.iter().enumerate().map(summarize).collect()
}
