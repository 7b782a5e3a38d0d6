//! Keeps the producer state, its snapshots and the transaction indexes consistent with the log.
//!
//! Validation depends on the origin of the batch, and runs before anything is rolled or written:
//!
//! - Client batches are checked for duplicates, producer epoch, sequence and transaction state. If the log's
//!   transaction coordinator manages the transaction, the transaction must also have been verified (KIP-890).
//! - Coordinator batches are checked for producer epoch and transaction state.
//! - Transaction markers are checked for producer epoch and coordinator epoch, according to the transaction version.
//! - Follower appends are not checked.
//!
//! The producer state is updated after the write.

use std::sync::Arc;
use std::time::Duration;

use super::snapshot_files::{self, RemovedMarker, SnapshotFiles, SnapshotSync};
use super::state::{AppendOrigin, DuplicateBatch, MarkerStatus, ProducerState, parse_control_record};
use super::txn_index_checksums::TxnIndexChecksums;
use crate::clock::{Clock, MonotonicTime};
use crate::error::{Error, Result};
use crate::partition::handles::Handles;
use crate::partition::health::Health;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::PublishedState;
use crate::partition::recovery::producer_replay::ProducerReplay;
use crate::partition::retention::append_times::RecordAges;
use crate::partition::retention::clock_monitor::ClockMonitor;
use crate::record::control::{EndTxnMarker, TransactionVersion};
use crate::record::header::BatchHeader;
use crate::segment::{AbortedTransaction, Segment, SegmentReader};
use crate::types::Offset;
use crate::util::sync::Mutex;

/// Kafka's `producer.id.expiration.check.interval.ms`.
pub(crate) const PRODUCER_EXPIRATION_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The reason to look for expired producers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpirationCheck {
    /// The interval has passed.
    Regular,
    /// This process has made its first append, and the previous process may have stopped before its own check.
    CatchUp,
}

/// A check that has removed at least one producer.
#[derive(Clone, Copy)]
struct Expiry {
    at: MonotonicTime,
    /// The result of [`ProducerStateManager::remembered_time`] at that time.
    remembered: Duration,
}

/// Validates and applies producer batches, like Kafka's class of the same name. Guarded by the partition's writer lock.
///
/// The in-memory [`ProducerState`] has its own lock, because syncs and queries use it without the writer lock.
pub(crate) struct ProducerStateManager {
    files: ProducerFiles,
    /// The [catch-up check](ExpirationCheck::CatchUp) is due once the log grows beyond this offset, at which it was
    /// opened. `None` if none is needed, because the partition had no producers then or a check has run since.
    catch_up_check_after: Option<Offset>,
    last_expiration_check: MonotonicTime,
    last_expiry: Option<Expiry>,
    producers: Arc<Mutex<ProducerState>>,
    dir: Arc<PartitionDir>,
    clock: Arc<dyn Clock>,
    clock_monitor: Arc<ClockMonitor>,
    published: Arc<PublishedState>,
    health: Arc<Health>,
}

/// The files from which recovery restores the producer state and validates the transaction indexes.
pub(crate) struct ProducerFiles {
    pub(crate) snapshots: SnapshotFiles,
    /// An index checkpoint writes these without the writer lock. The writer lock is never acquired while holding this.
    pub(crate) txn_checksums: Arc<Mutex<TxnIndexChecksums>>,
}

/// The producer validation to apply to a fully encoded batch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProducerCheck<'a> {
    Batch(AppendOrigin),
    Marker(&'a EndTxnMarker, TransactionVersion),
    /// For the markers that a restore derives from the producer state itself.
    Skip,
}

impl ProducerStateManager {
    pub(crate) fn new(handles: &Handles, files: ProducerFiles, now: MonotonicTime) -> Self {
        let has_producers = !handles.producers.lock().is_empty();
        Self {
            files,
            catch_up_check_after: has_producers.then_some(handles.published.log_end()),
            last_expiration_check: now,
            last_expiry: None,
            producers: Arc::clone(&handles.producers),
            dir: Arc::clone(&handles.dir),
            clock: Arc::clone(&handles.clock),
            clock_monitor: Arc::clone(&handles.clock_monitor),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
        }
    }

    /// Replaces the state with the result of recovery, whose local log starts at `log_start`.
    pub(crate) fn reload(&mut self, mut producers: ProducerState, files: ProducerFiles, log_start: Offset) {
        // Recovery cannot replay deleted batches, so keep what the old state knows about them.
        producers.restore_producers_below(&self.producers.lock(), log_start.min(self.published.high_watermark()));
        *self.producers.lock() = producers;
        self.files = files;
    }

    /// Forgets all producers and deletes the snapshots. The caller syncs the directory.
    pub(crate) fn clear(&mut self) -> Result<()> {
        *self.producers.lock() = ProducerState::default();
        self.files.snapshots.remove_all(&self.dir)
    }

    /// Durably replaces the state with `producers`, which is the state at `offset`. Any later snapshot must follow
    /// from it.
    pub(crate) fn install(&mut self, offset: Offset, mut producers: ProducerState) -> Result<()> {
        self.files.snapshots.replace(&self.dir, offset, &producers)?;
        producers.reset_last_seen(self.clock.wall());
        *self.producers.lock() = producers;
        Ok(())
    }

    /// Prepares for the first segment to start at `new_base` instead of `base`, which is in the middle of a batch.
    ///
    /// Suppose that a repair restores the batch 153..160 in a log that starts at offset 155. The snapshot at 155 is
    /// then no longer at the start of a segment, and will be pruned. This copies it to offset 153.
    pub(crate) fn copy_first_snapshot(&mut self, base: Offset, new_base: Offset) -> Result<()> {
        match self.files.snapshots.read_for_replay(&self.dir, new_base, base)? {
            Some((_, producers)) => self.files.snapshots.replace(&self.dir, new_base, &producers),
            None => Ok(()),
        }
    }

    /// Returns the newest snapshot at or below `end` with its offset, or an empty one at offset 0.
    pub(crate) fn read_snapshot(&mut self, end: Offset) -> Result<(Offset, ProducerState)> {
        let view = self.published.view();
        ProducerReplay::new(&self.dir, &view, self.clock.wall()).read_snapshot(&mut self.files.snapshots, end)
    }

    pub(crate) fn clear_verification_guards(&self) {
        self.producers.lock().clear_verification_guards();
    }

    /// Validates a batch against the producer state. If the batch is a duplicate, returns the offsets of the original.
    /// For a duplicate marker, that range is empty.
    #[inline]
    pub(crate) fn check(&self, check: ProducerCheck<'_>, header: &BatchHeader) -> Result<Option<DuplicateBatch>> {
        match check {
            ProducerCheck::Batch(origin) if header.producer_id().is_some() => self.check_batch(header, origin),
            ProducerCheck::Batch(_) | ProducerCheck::Skip => Ok(None),
            ProducerCheck::Marker(marker, version) => self.check_marker(marker, version),
        }
    }

    fn check_batch(&self, header: &BatchHeader, origin: AppendOrigin) -> Result<Option<DuplicateBatch>> {
        let result = self.producers.lock().check_batch(header, origin);
        if matches!(result, Err(Error::OutOfOrderSequence { .. }))
            && let Some(original) = self.find_original_in_log(header)?
        {
            return Ok(Some(original));
        }
        result
    }

    /// Recognizes the retry of a batch that was in flight when a snapshot was taken, as happens at every close. The
    /// snapshot has only the producer's last batch.
    #[cold]
    fn find_original_in_log(&self, retry: &BatchHeader) -> Result<Option<DuplicateBatch>> {
        let Some(end) = self.producers.lock().end_of_unknown_batches(retry) else { return Ok(None) };
        let view = self.published.view();
        ProducerReplay::new(&self.dir, &view, self.clock.wall()).find_original(retry, end)
    }

    fn check_marker(&self, marker: &EndTxnMarker, version: TransactionVersion) -> Result<Option<DuplicateBatch>> {
        let mut producers = self.producers.lock();
        // Any marker shows that the coordinator is ending the transaction. Revoke the producer's permission to
        // open it (the verification guard) even if the marker is then rejected.
        producers.clear_verification_guard(marker.producer_id, version.max_ended_epoch(marker.producer_epoch));
        let status = producers.check_marker(marker, version)?;
        drop(producers);
        let end = self.published.log_end();
        match status {
            MarkerStatus::New => Ok(None),
            MarkerStatus::Duplicate => Ok(Some(DuplicateBatch { offsets: end..end, timestamp: None })),
        }
    }

    /// Writes the transaction index entry for an abort marker ahead of the marker itself, so that a failure to write
    /// the entry cannot leave a marker without one. Returns the entry, if one was written. A marker among several
    /// batches, as in a follower's append, is left to [`Self::apply`].
    #[inline]
    pub(crate) fn index_abort(
        &self,
        active: &mut Segment,
        bytes: &[u8],
        headers: &[BatchHeader],
    ) -> Result<Option<AbortedTransaction>> {
        match headers {
            [header] if header.is_control() => self.index_marker(active, bytes, header),
            _ => Ok(None),
        }
    }

    /// Returns the batches up to and including the first marker of a transaction that is open now, if there is one.
    pub(crate) fn until_transaction_end<'a>(&self, headers: &'a [BatchHeader]) -> Option<&'a [BatchHeader]> {
        let producers = self.producers.lock();
        let is_open = |id| producers.open_transaction_epoch(id).is_some();
        let index =
            headers.iter().position(|header| header.is_control() && header.producer_id().is_some_and(is_open))?;
        Some(&headers[..=index])
    }

    /// Implements [`Self::index_abort`] for a control batch.
    #[cold]
    fn index_marker(
        &self,
        active: &mut Segment,
        bytes: &[u8],
        header: &BatchHeader,
    ) -> Result<Option<AbortedTransaction>> {
        let aborted = self.producers.lock().preview_abort(header, parse_control_record(header, bytes));
        let Some(aborted) = aborted else { return Ok(None) };
        if let Err(error) = active.append_aborted_transaction(aborted) {
            let rollback = active.trim_txn_index_file();
            return Err(if rollback.is_ok() { error } else { self.health.poison(error) });
        }
        Ok(Some(aborted))
    }

    /// Applies written batches to the producer state, and adds the transactions that they abort to the transaction
    /// index. Skips the entry `indexed`, which is already written. Must run before the new offsets are published to
    /// readers.
    pub(crate) fn apply(
        &self,
        active: &mut Segment,
        bytes: &[u8],
        headers: &[BatchHeader],
        indexed: Option<AbortedTransaction>,
    ) -> Result<()> {
        // After a jump of the wall clock, the true time is only known to lie in a range. An append uses the latest time
        // in that range, and expiry uses the earliest, so that no producer expires early.
        let now = self.clock_monitor.latest(self.clock.wall());
        let mut position = 0_usize;
        let mut producers = self.producers.lock();
        for header in headers {
            let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
            let batch = bytes.get(position..position.saturating_add(size)).unwrap_or_default();
            position = position.saturating_add(size);
            let aborted = producers.apply(header, parse_control_record(header, batch), now);
            if let Some(aborted) = aborted
                && Some(aborted) != indexed
            {
                active.append_aborted_transaction(aborted).map_err(|error| self.health.poison(error))?;
            }
        }
        Ok(())
    }

    /// Expires inactive producers if a check is due. Returns the number expired.
    ///
    /// The first regular check waits for a whole interval, so that producers can finish their retries after a start. If
    /// every process exits sooner than that, no producer would ever expire. A process therefore also runs one catch-up
    /// check, as soon as it has appended something. Both kinds of check apply the same rule.
    pub(crate) fn expire(&mut self, now: MonotonicTime, ages: RecordAges<'_>, expiration: Duration) -> usize {
        let Some(check) = self.due_expiration_check(now, expiration) else { return 0 };
        self.catch_up_check_after = None;
        if check == ExpirationCheck::Regular {
            self.last_expiration_check = now;
        }
        // The batches below this offset are known to have been appended at least `expiration` ago.
        let old_batches_end = ages.end_of_age(expiration);
        // A new reading of the wall clock is not trusted at once, so this is the earliest time that it can be now. Soon
        // after a start, it does not include the time since the previous process stopped.
        let earliest_now = ages.wall().earliest;
        let expired = self.producers.lock().expire(earliest_now, expiration, old_batches_end);
        if expired > 0 {
            self.last_expiry = Some(Expiry { at: now, remembered: self.remembered_time(expiration) });
        }
        expired
    }

    fn due_expiration_check(&self, now: MonotonicTime, expiration: Duration) -> Option<ExpirationCheck> {
        let interval = expiration.min(PRODUCER_EXPIRATION_CHECK_INTERVAL);
        if now >= self.last_expiration_check.after(interval) {
            Some(ExpirationCheck::Regular)
        } else if self.catch_up_check_after.is_some_and(|end| end < self.published.log_end()) {
            Some(ExpirationCheck::CatchUp)
        } else {
            None
        }
    }

    /// Returns the length of the recent period whose producers are all still known. That is normally `expiration`, but
    /// less if the setting was recently lower. Suppose that producers expired under a setting of one hour, which was
    /// then raised to a day. Ten minutes after that expiry, only the last 70 minutes are covered.
    pub(crate) fn remembered_time(&self, expiration: Duration) -> Duration {
        let Some(Expiry { at: expired_at, remembered }) = self.last_expiry else { return expiration };
        let elapsed = self.clock.monotonic().since(expired_at);
        expiration.min(remembered.saturating_add(elapsed))
    }

    /// Restores the producer state as of `new_end`. Removing a marker reopens its transaction, so the last stable
    /// offset is lowered before any data is truncated.
    pub(crate) fn truncate(&mut self, flags: PartitionFlags, new_end: Offset) -> Result<()> {
        if !flags.has_producers {
            return Ok(());
        }
        let view = self.published.view();
        let now = self.clock.wall();
        let high_watermark = self.published.high_watermark().min(new_end);
        let mut producers =
            ProducerReplay::new(&self.dir, &view, now).rebuild(&mut self.files.snapshots, new_end, high_watermark)?;
        // A snapshot has only each producer's last batch, but earlier ones are retried if their responses were lost.
        producers.restore_recent_batches(&self.producers.lock(), new_end);
        producers.restore_producers_below(&self.producers.lock(), view.local_log_start.min(new_end));
        let last_stable = producers.update_last_stable(high_watermark);
        *self.producers.lock() = producers;
        if flags.has_transactions {
            let new_start = self.published.view().local_log_start.min(new_end);
            self.published.lower_last_stable(last_stable.max(new_start));
        }
        Ok(())
    }

    /// Writes a snapshot at the log end offset and prunes old ones, if the partition may have had a producer.
    pub(crate) fn write_snapshot(&mut self, flags: PartitionFlags) {
        if flags.has_producers && self.published.log_end() > Offset::ZERO {
            // Tasks that serve other partitions take this lock, so it must not be held during the write.
            let producers = self.producers.lock().clone();
            self.files.snapshots.write(&self.dir, self.published.log_end(), &producers);
            self.prune_snapshots();
            self.record_txn_index_checksum(flags);
        }
    }

    /// Durably writes a snapshot at the log end offset, even if one exists.
    #[cfg(feature = "tiering")]
    pub(crate) fn replace_last_snapshot(&mut self) -> Result<()> {
        let producers = self.producers.lock().clone();
        self.files.snapshots.replace(&self.dir, self.published.log_end(), &producers)
    }

    /// Writes an empty snapshot before the first batch with a producer id, so that earlier records never need
    /// replaying.
    pub(crate) fn write_first_snapshot(&mut self) {
        let end = self.published.log_end();
        if self.published.view().local_log_start < end {
            self.files.snapshots.write(&self.dir, end, &ProducerState::default());
        }
    }

    /// Ensures that there is an intact and synced snapshot at `start`, so that the producer state survives the deletion
    /// of earlier segments.
    pub(crate) fn ensure_durable_snapshot(&mut self, start: Offset) -> Result<()> {
        // An existing snapshot may come from a previous process that never synced it.
        let outcome = if self.has_snapshot(start) {
            snapshot_files::sync_if_intact(&self.dir, start)?
        } else {
            SnapshotSync::Missing
        };
        if outcome == SnapshotSync::Missing {
            self.files.snapshots.untrack(start);
            let view = self.published.view();
            let now = self.clock.wall();
            let producers =
                ProducerReplay::new(&self.dir, &view, now).rebuild(&mut self.files.snapshots, start, start)?;
            // On a full disk, freeing space takes priority over the producer state.
            if let Err(error) = self.files.snapshots.try_write(&self.dir, start, &producers)
                && !error.is_disk_full()
            {
                return Err(error);
            }
            snapshot_files::sync(&self.dir, start)?;
        }
        self.dir.sync_directory()?;
        self.files.snapshots.mark_synced(&[start]);
        Ok(())
    }

    /// Syncs the contents of the unsynced snapshots. The caller must sync the directory.
    pub(crate) fn sync_snapshots(&mut self) -> Result<()> {
        let unsynced = self.files.snapshots.unsynced();
        for offset in &unsynced {
            snapshot_files::sync(&self.dir, *offset)?;
        }
        self.files.snapshots.mark_synced(&unsynced);
        Ok(())
    }

    pub(crate) const fn snapshot_files(&mut self) -> &mut SnapshotFiles {
        &mut self.files.snapshots
    }

    pub(crate) fn txn_checksums(&self) -> Arc<Mutex<TxnIndexChecksums>> {
        Arc::clone(&self.files.txn_checksums)
    }

    pub(crate) fn has_snapshot(&self, offset: Offset) -> bool {
        self.files.snapshots.contains(offset)
    }

    pub(crate) fn unsynced_snapshots(&self) -> Vec<Offset> {
        self.files.snapshots.unsynced()
    }

    pub(crate) fn mark_snapshots_synced(&mut self, offsets: &[Offset]) {
        self.files.snapshots.mark_synced(offsets);
    }

    pub(crate) fn remove_snapshots_above(&mut self, end: Offset) -> Result<()> {
        self.files.snapshots.remove_above(&self.dir, end)
    }

    /// Deletes the snapshots that the current segments no longer need.
    pub(crate) fn prune_snapshots(&mut self) {
        self.files.snapshots.prune(&self.dir, &self.published.view().segments);
    }

    /// Records the checksum of the active segment's transaction index.
    pub(crate) fn record_txn_index_checksum(&mut self, flags: PartitionFlags) {
        if flags.has_transactions {
            self.files.txn_checksums.lock().record_active(&self.dir, &self.published.view().segments);
        }
    }

    /// Ends the transactions of `markers` in the snapshots, before compaction removes the markers from the log.
    pub(crate) fn close_transactions(&mut self, markers: &[RemovedMarker]) -> Result<()> {
        self.files.snapshots.close_transactions(&self.dir, markers)
    }

    /// Drops the transaction index checksums of `old`, which do not apply to the segments that replace them.
    pub(crate) fn prepare_swap(&mut self, old: &[Arc<SegmentReader>]) {
        self.files.txn_checksums.lock().remove(&self.dir, old);
        for segment in old {
            self.files.snapshots.recheck(segment.base_offset());
        }
    }

    /// Updates the checksums and snapshots once `new` has been swapped in.
    pub(crate) fn complete_swap(&mut self, new: &[Segment]) {
        self.files.txn_checksums.lock().record(&self.dir, new.iter().map(Segment::reader));
        self.prune_snapshots();
    }
}
