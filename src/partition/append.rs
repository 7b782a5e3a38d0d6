//! The leader's append path.
//!
//! An append runs these steps under the writer lock:
//!
//! 1. **Validate** the partition's health, the producer state and the expected log end offset. A duplicate batch
//!    returns here.
//! 2. **Assign** the base offset and leader epoch. The checksum does not cover them, so they are patched in place. A
//!    new epoch is checkpointed durably before the batch is written.
//! 3. **Roll** if the batch does not fit in the active segment.
//! 4. **Write** any changed [`PartitionFlags`], then all batches in a single write.
//! 5. **Publish** the producer state, the log end offset and, if no fsync is required, the high watermark, in that
//!    order.
//!
//! A failed write leaves only changes that are harmless on retry, such as an empty segment or a new epoch at the log
//! end. The fsync happens outside the lock (see `flush.rs`). Follower appends share steps 3 to 5.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::partition_dir::PartitionFlags;
use super::producer_append::ProducerCheck;
use super::producer_state::AppendOrigin;
use super::{Inner, Partition, WriterState};
use bytes::Bytes;

use crate::config::HighWatermarkMode;
use crate::epochs::LeaderEpochCache;
use crate::error::{Error, Result};
use crate::mutants;
use crate::record::batches::Batches;
use crate::record::builder::BatchBuilder;
use crate::record::control::ControlRecord;
use crate::record::header::{self, BatchHeader, HEADER_BYTES};
use crate::segment::{RollParams, Segment};
use crate::trace;
use crate::types::{Compression, LeaderEpoch, Offset, Timestamp};

/// The result of a successful append.
///
/// The records have been written but may not be durable until [`AppendInfo::wait`] returns. Dropping this value does
/// not cancel the append.
#[derive(Debug)]
#[must_use = "the records may not be durable until `wait` returns"]
pub struct AppendInfo<'p> {
    /// The offsets of the records.
    pub offsets: Range<Offset>,
    /// Whether the batch was a producer retry. If so, nothing was written and `offsets` are those of the original
    /// batch.
    pub duplicate: bool,
    pub(super) partition: &'p Partition,
    /// The group commit generation in which the offsets were assigned.
    pub(super) generation: u64,
    /// The timestamp of all records, if the partition uses `LogAppendTime`.
    pub(crate) append_time: Option<Timestamp>,
}

impl AppendInfo<'_> {
    /// Blocks until the records are durable under the partition's [`Durability`](crate::config::Durability). Concurrent waiters
    /// share one fsync.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LogChanged`] if the log was truncated or reopened in the meantime, in which case the outcome is
    /// unknown. Otherwise fails like [`Partition::sync`].
    pub fn wait(self) -> Result<()> {
        self.partition.wait_durable(self.ticket())
    }
}

impl Partition {
    /// Appends a batch at the log end offset and clears the builder, keeping its buffer.
    ///
    /// Appends with a producer id ([`BatchBuilder::producer`]) are idempotent (KIP-98). Sequence numbers must be
    /// consecutive, and a retry of one of the producer's last five batches is not written again.
    ///
    /// # Errors
    ///
    /// If the batch is rejected, nothing is appended and the builder keeps its records.
    ///
    /// - [`Error::InvalidRecord`] if the batch is empty or its offsets would overflow.
    /// - [`Error::BatchTooLarge`] or [`Error::DecompressedSizeExceeded`] if it exceeds a size limit.
    /// - [`Error::NullKey`] if the partition is compacted and a record has no key.
    /// - [`Error::InvalidTimestamp`] if a timestamp is outside the configured bounds.
    /// - [`Error::CodecDisabled`] if the compression codec is not enabled in this build.
    /// - [`Error::ProducerFenced`] if the partition has seen a newer producer epoch.
    /// - [`Error::OutOfOrderSequence`] if the sequence does not follow the previous batch.
    /// - [`Error::InvalidTransactionState`] if the producer has an open transaction that the batch does not belong to.
    /// - [`Error::Io`] if the write fails, for example on a full disk.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn append(&self, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.append_builder(ProducerCheck::Batch(AppendOrigin::Client), None, batch)
    }

    /// Appends a batch only if the log end offset equals `expected_end`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LogEndOffsetMismatch`], without appending, if the offsets differ. Otherwise fails like
    /// [`Partition::append`].
    pub fn append_at(&self, expected_end: Offset, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.append_builder(ProducerCheck::Batch(AppendOrigin::Client), Some(expected_end), batch)
    }

    pub(super) fn append_builder(
        &self,
        check: ProducerCheck<'_>,
        expected_end: Option<Offset>,
        batch: &mut BatchBuilder,
    ) -> Result<AppendInfo<'_>> {
        let inner = &*self.inner;
        inner.check_writable()?;
        let append_time = inner.validate_client_batch(batch)?;
        let header = *batch.seal(append_time)?;
        inner.check_decompressed_size(&header, batch.size_bytes())?;
        let mut info = self.append_bytes(check, expected_end, header, batch.sealed_bytes_mut())?;
        if append_time.is_none() || !info.duplicate {
            info.append_time = append_time;
        }
        batch.clear();
        Ok(info)
    }

    /// Appends a sealed batch.
    pub(super) fn append_bytes(
        &self,
        check: ProducerCheck<'_>,
        expected_end: Option<Offset>,
        header: BatchHeader,
        bytes: &mut [u8],
    ) -> Result<AppendInfo<'_>> {
        let inner = &*self.inner;
        let limit = inner.settings.max_batch_bytes();
        if header.size() > limit {
            return Err(Error::BatchTooLarge { size: header.size(), limit });
        }
        let mut writer = inner.writer.lock();
        inner.check_health()?;
        let original = inner.check_producer(check, &header)?;
        let (duplicate, append_time) = (original.is_some(), original.as_ref().and_then(|original| original.timestamp));
        let offsets = match original {
            Some(original) => original.offsets,
            None => inner.append_sealed(&mut writer, expected_end, header, bytes)?,
        };
        let generation = inner.group_commit.generation();
        let has_waiters = inner.changed.has_waiters();
        drop(writer);
        if has_waiters && !duplicate {
            inner.changed.notify();
        }
        Ok(AppendInfo { offsets, duplicate, partition: self, generation, append_time })
    }

    /// Seals the active segment and starts a new one at the log end offset. Does nothing if the active segment is
    /// empty.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, or [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`]
    /// if the partition is not writable. A failed fsync poisons the partition.
    pub fn roll(&self) -> Result<()> {
        self.inner.check_writable()?;
        let mut writer = self.inner.writer.lock();
        self.inner.check_writable()?;
        if writer.active.reader().size() == 0 {
            return Ok(());
        }
        let end = self.inner.published.log_end();
        let result = self.inner.roll(&mut writer, end);
        drop(writer);
        self.inner.changed.notify();
        result
    }
}

impl Inner {
    /// Rejects a compressed batch that would exceed the decompression limit when read.
    fn check_decompressed_size(&self, header: &BatchHeader, size: usize) -> Result<()> {
        let (records_size, limit) = (size - HEADER_BYTES, self.settings.max_decompressed_bytes());
        if header.compression() != Compression::None && records_size > limit {
            return Err(Error::DecompressedSizeExceeded { codec: header.compression().name(), limit });
        }
        Ok(())
    }

    /// Runs the checks that do not need the writer lock. Returns the append time if the partition uses `LogAppendTime`.
    fn validate_client_batch(&self, batch: &BatchBuilder) -> Result<Option<Timestamp>> {
        if let Some(index) = batch.first_null_key().filter(|_| self.settings.is_compacted()) {
            return Err(Error::NullKey { index });
        }
        if self.settings.uses_log_append_time() {
            return Ok(Some(self.clock.wall()));
        }
        if let Some((min, max)) = batch.timestamp_range() {
            self.check_timestamps(min, max)?;
        }
        Ok(None)
    }

    /// Checks that `min..=max` is within the configured timestamp bounds.
    pub(super) fn check_timestamps(&self, min: Timestamp, max: Timestamp) -> Result<()> {
        let Some((max_before_ms, max_after_ms)) = self.settings.timestamp_bounds() else { return Ok(()) };
        let now = self.clock.wall().0;
        if min.0 < now.saturating_sub(max_before_ms) {
            let reason = "further in the past than max_timestamp_before allows";
            return Err(Error::InvalidTimestamp { timestamp: min, reason });
        }
        if max.0 > now.saturating_add(max_after_ms) {
            let reason = "further in the future than max_timestamp_after allows";
            return Err(Error::InvalidTimestamp { timestamp: max, reason });
        }
        Ok(())
    }

    /// Appends a sealed batch that has passed producer validation.
    fn append_sealed(
        &self,
        writer: &mut WriterState,
        expected: Option<Offset>,
        header: BatchHeader,
        bytes: &mut [u8],
    ) -> Result<Range<Offset>> {
        let start = self.published.log_end();
        if let Some(expected) = expected.filter(|expected| *expected != start) {
            return Err(Error::LogEndOffsetMismatch { expected, actual: start });
        }
        let epoch_is_current =
            |(epoch, epoch_start): &(LeaderEpoch, Offset)| *epoch == writer.epoch && *epoch_start <= start;
        if !writer.epochs.entries().last().is_some_and(epoch_is_current) {
            let mut epochs = writer.epochs.clone();
            epochs.assign(writer.epoch, start);
            self.replace_epochs(writer, epochs)?;
        }
        header::set_base_offset(bytes, start);
        header::set_leader_epoch(bytes, writer.epoch);
        let header = header.with_offset_and_epoch(start, Some(writer.epoch));
        if header.next_offset() > Offset::MAX {
            return Err(Error::InvalidRecord(OFFSET_OVERFLOW));
        }
        self.maybe_roll(writer, start, bytes.len() as u64, std::slice::from_ref(&header))?;
        if header.producer_id().is_some() {
            self.enable_producer_tracking(writer);
            let has_transactions = writer.flags.has_transactions || header.is_transactional();
            self.update_flags(writer, PartitionFlags { has_transactions, ..writer.flags })?;
        }
        self.write_and_publish(writer, bytes, std::slice::from_ref(&header))?;
        Ok(start..header.next_offset())
    }

    /// Checkpoints `epochs` durably, then installs them in the writer and the view.
    pub(super) fn replace_epochs(&self, writer: &mut WriterState, epochs: LeaderEpochCache) -> Result<()> {
        self.persist_highest_epoch(writer, &epochs)?;
        if let Err(error) = self.dir.write_epochs(epochs.entries()) {
            // The failed write may still have reached the disk, so restore the old checkpoint.
            return Err(match self.dir.write_epochs(writer.epochs.entries()) {
                Ok(()) => error,
                Err(_) => self.poison(error),
            });
        }
        writer.epochs = epochs;
        let entries = writer.epochs.entries().to_vec();
        self.published.publish(self.next_view(|view| view.epochs = entries));
        Ok(())
    }

    /// Saves the current leader epoch in the flags file if `epochs` lacks it, so that it is never reused.
    pub(super) fn persist_highest_epoch(&self, writer: &mut WriterState, epochs: &LeaderEpochCache) -> Result<()> {
        if epochs.latest() >= Some(writer.epoch) || writer.flags.highest_epoch >= Some(writer.epoch) {
            return Ok(());
        }
        self.update_flags(writer, PartitionFlags { highest_epoch: Some(writer.epoch), ..writer.flags })
    }

    /// Persists and applies `flags` if they have changed.
    pub(super) fn update_flags(&self, writer: &mut WriterState, flags: PartitionFlags) -> Result<()> {
        if flags == writer.flags {
            return Ok(());
        }
        self.dir.write_flags(flags)?;
        writer.flags = flags;
        self.flags_dirty.store(false, Ordering::Release);
        self.has_transactions.store(flags.has_transactions, Ordering::Release);
        if flags.has_gaps && self.published.view().contiguous {
            self.published.publish(self.next_view(|view| view.contiguous = false));
        }
        Ok(())
    }

    /// Prepares for the first batch with a producer id. Persisting the flag is deferred until the next sync.
    pub(super) fn enable_producer_tracking(&self, writer: &mut WriterState) {
        if !writer.flags.has_producers {
            self.write_first_snapshot(writer);
            writer.flags.has_producers = true;
            self.flags_dirty.store(true, Ordering::Release);
        }
    }

    /// Persists the deferred `has_producers` flag. Must run before any batch with a producer id counts as synced.
    pub(super) fn flush_flags(&self, writer: &WriterState) -> Result<()> {
        if self.flags_dirty.load(Ordering::Acquire) {
            self.dir.write_flags(writer.flags)?;
            self.flags_dirty.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Writes batches to the active segment, then updates the producer state and the published offsets.
    pub(super) fn write_and_publish(
        &self,
        writer: &mut WriterState,
        bytes: &[u8],
        headers: &[BatchHeader],
    ) -> Result<()> {
        let Some(last) = headers.last() else { return Ok(()) };
        let aborted = self.index_abort(writer, bytes, headers)?;
        if let Err(error) = writer.active.append(bytes, headers) {
            if aborted.is_some() {
                writer.active.remove_last_txn_entry().map_err(|error| self.poison(error))?;
            }
            return Err(if matches!(error, Error::Poisoned { .. }) { self.poison(error) } else { error });
        }
        writer.index_unloaded = false;
        let end = last.next_offset();
        if headers.iter().any(|header| header.producer_id().is_some()) {
            self.update_producer_state(writer, bytes, headers, aborted)?;
        }
        let transactional = self.has_transactions.load(Ordering::Acquire);
        if !transactional && !self.requires_sync() && self.high_watermark_mode == HighWatermarkMode::Automatic {
            self.published.advance_all(end);
            return Ok(());
        }
        self.published.advance_log_end(end);
        if mutants::is_enabled(mutants::VISIBLE_BEFORE_DURABLE) {
            self.mark_durable(end);
        }
        if self.requires_sync() {
            if self.unsynced_since.load(Ordering::Relaxed) == 0 {
                self.unsynced_since.store(self.clock.monotonic().0.saturating_add(1), Ordering::Release);
                if let Some(listener) = &self.flush_listener {
                    listener.on_flush_needed();
                }
            }
        } else {
            self.mark_durable(end);
        }
        Ok(())
    }

    /// Rolls if the active segment cannot accept the batches.
    pub(super) fn maybe_roll(
        &self,
        writer: &mut WriterState,
        base: Offset,
        bytes: u64,
        headers: &[BatchHeader],
    ) -> Result<()> {
        let Some(last) = headers.last() else { return Ok(()) };
        let max_timestamp = headers.iter().filter_map(BatchHeader::max_timestamp).max();
        let roll_params = RollParams { bytes, max_timestamp, last_offset: last.last_offset() };
        let max_age = writer.config.effective_max_segment_age();
        // The wall clock is only needed if the segment's first batch has no timestamp.
        let needs_wall_clock = max_age.is_some() && writer.active.first_timestamp().is_none();
        let now = if needs_wall_clock { self.clock.wall() } else { Timestamp::default() };
        // A failed append may have left an empty segment whose base offset is after this batch.
        let starts_after_batch = writer.active.base_offset() > base;
        if !starts_after_batch && writer.active.roll_reason(&roll_params, max_age, now).is_none() {
            return Ok(());
        }
        self.roll(writer, base)
    }

    /// Seals the active segment and starts a new one at `base`, which must be at or after the log end offset.
    pub(super) fn roll(&self, writer: &mut WriterState, base: Offset) -> Result<()> {
        let is_empty = writer.active.reader().size() == 0;
        if is_empty && writer.active.reader().base_offset() == base {
            return Ok(());
        }
        if is_empty {
            self.delete_empty_active(writer)?;
        } else {
            writer.active.seal()?;
            if self.requires_sync() {
                self.sync_before_roll(writer)?;
            } else {
                writer.unsynced.push(Arc::clone(writer.active.reader()));
            }
        }
        self.write_snapshot(writer, self.published.log_end());
        let dir = &self.dir;
        let created = self.clock.wall();
        let next = Segment::create(&dir.storage, &dir.path, base, &writer.segment_config, created);
        // If the empty segment was deleted above, no segment is left to append to.
        let next = next.map_err(|error| if is_empty { self.poison(error) } else { error })?;
        writer.directory_dirty = true;
        if self.requires_sync() {
            if !mutants::is_enabled(mutants::SKIPPED_DIRECTORY_SYNC) {
                dir.sync_directory().map_err(|error| self.poison(error))?;
            }
            writer.directory_dirty = false;
        }
        let reader = Arc::clone(next.reader());
        writer.active = next;
        writer.index_unloaded = false;
        self.published.publish(self.next_view(|view| view.segments.push(reader)));
        trace::info(&dir.path, || format!("rolled new segment at offset {base}"));
        Ok(())
    }

    /// Deletes the empty active segment so that one with a different base offset can replace it.
    fn delete_empty_active(&self, writer: &mut WriterState) -> Result<()> {
        let empty = Arc::clone(writer.active.reader());
        self.mark_segments_deleted(writer, std::slice::from_ref(&empty))?;
        self.published.publish(self.next_view(|view| view.segments.retain(|segment| !Arc::ptr_eq(segment, &empty))));
        Ok(())
    }

    /// Syncs all segments, so that they are durable before the next one receives a record.
    fn sync_before_roll(&self, writer: &mut WriterState) -> Result<()> {
        let end = self.published.log_end();
        self.flush_flags(writer)?;
        for segment in writer.unsynced.drain(..) {
            segment.sync().map_err(|error| self.poison(error))?;
        }
        writer.active.reader().sync().map_err(|error| self.poison(error))?;
        self.group_commit.mark_synced(end.0);
        self.unsynced_since.store(0, Ordering::Release);
        self.mark_durable(end);
        Ok(())
    }

    /// Advances the high watermark and last stable offset now that everything below `end` is durable. In manual mode,
    /// the high watermark is capped at the offset that the application requested.
    pub(super) fn mark_durable(&self, end: Offset) {
        let high_watermark = match self.high_watermark_mode {
            HighWatermarkMode::Automatic => end,
            HighWatermarkMode::Manual => end.min(Offset(self.requested_high_watermark.load(Ordering::Acquire))),
        };
        self.published.advance_high_watermark(high_watermark);
        let high_watermark = self.published.high_watermark();
        let last_stable = if self.has_transactions.load(Ordering::Acquire) {
            self.producers.lock().update_last_stable(high_watermark).max(self.published.view().log_start)
        } else {
            high_watermark
        };
        self.published.advance_last_stable(last_stable);
    }
}

/// Returns the control record in `batch`, or `None` if there is none.
pub(super) fn parse_control_record(header: &BatchHeader, batch: &[u8]) -> Option<ControlRecord> {
    if !header.is_control() {
        return None;
    }
    let mut batches = Batches::new(Bytes::copy_from_slice(batch));
    batches.push(0, *header, MAX_CONTROL_BATCH_BYTES).ok()?;
    batches.iter().next()?.control()
}

/// The log end offset must be representable too, so no record can have `Offset::MAX`.
pub(super) const OFFSET_OVERFLOW: &str = "the log end offset would exceed the maximum offset, 2^63 - 1";

/// Decompression limit for control batches, in case another implementation compressed one.
const MAX_CONTROL_BATCH_BYTES: usize = 1 << 20;
