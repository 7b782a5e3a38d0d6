//! Appends a batch or a transaction marker as the leader, and rolls the active segment on request.
//!
//! The batch is validated and sealed (encoded, compressed and checksummed) before the writer lock is taken.
//! [`Partition::append_locked`] has all steps under that lock. The fsync happens after it (see `flusher.rs`).

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::condition::AppendCondition;
use super::flusher::AppendTicket;
use super::log_validator::{LogValidator, ValidatedBatch};
use super::roll::{Roll, RollOutcome};
use super::writer::{OFFSET_OVERFLOW, Writer};
use crate::error::{Error, OtherError, Result};
use crate::partition::producers::state::{AppendOrigin, DuplicateBatch};
use crate::partition::producers::state_manager::ProducerCheck;
use crate::partition::replica::role::LeadershipId;
use crate::partition::{Components, Partition, PartitionHandle};
use crate::record::builder::BatchBuilder;
use crate::record::control::{EndTxnMarker, TransactionVersion, marker_batch};
use crate::record::header::{self, BatchHeader};
use crate::record::rewrite::BatchRewriter;
use crate::types::{LeaderEpoch, Offset, Timestamp};
use crate::util::metrics;

/// The most times that an append is retried after the log has freed space. Other appends can take that space first.
const MAX_DISK_FULL_RETRIES: u32 = 16;

const INVALID_MARKER_PRODUCER: Error =
    Error::invalid_record("the producer id and epoch of a transaction marker must not be negative");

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
    pub(crate) partition: &'p Partition,
    /// The value, at the time of the append, of a counter that changes whenever the partition is truncated or reopened.
    /// After such a change, `offsets` may refer to different records.
    pub(crate) reset_count: u64,
    /// The period as leader in which the append happened. `None` for follower appends and outside a cluster.
    pub(crate) leadership: Option<LeadershipId>,
    /// The timestamp of all records, if the partition uses `LogAppendTime`.
    pub(crate) append_time: Option<Timestamp>,
}

/// The conditions of a leader append that are checked under the writer lock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AppendPreconditions {
    /// The log end offset that [`Partition::append_at`] requires. A producer's retry is exempt from it.
    pub(crate) log_end: Option<Offset>,
    /// The epoch in which this replica must be the leader. Ignored unless the partition is replicated.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// Set by an `Appender`, the producer that writes only while nobody else does. Unlike `log_end`, this also checks
    /// the preceding batch, and the offset of a retry's original.
    pub(crate) condition: Option<AppendCondition>,
    /// Set if an earlier attempt may have written the batch: an upper bound on the time since then.
    pub(crate) retry_age: Option<Duration>,
}

impl AppendPreconditions {
    pub(crate) const fn in_epoch(leader_epoch: Option<LeaderEpoch>) -> Self {
        Self { log_end: None, leader_epoch, condition: None, retry_age: None }
    }
}

/// The result of one attempt to append a batch.
#[must_use]
pub(crate) enum AppendOutcome {
    Written(Range<Offset>),
    /// Nothing was written, because the batch is a producer's retry of this one.
    Duplicate(DuplicateBatch),
    /// Nothing was written. Sync the full segment outside the writer lock, and try again.
    RollNeedsSync,
}

impl AppendInfo<'_> {
    /// Blocks until the records are durable under the partition's [`Durability`](crate::config::Durability). Concurrent
    /// waiters share one fsync.
    ///
    /// Under `Durability::Os` the append itself made the records durable, so this always returns `Ok` immediately, even
    /// if they have been truncated since.
    ///
    /// In a cluster this covers only the local replica, so a change of leader can still discard the records. To wait
    /// until they are committed, send them with a `Producer`.
    ///
    /// # Errors
    ///
    /// After any error, the records may or may not be in the log, so appending them again can duplicate them.
    ///
    /// - [`Error::DeliveryUnknown`] if the log was truncated or reopened in the meantime, or if the sync lacked disk
    ///   space or a descriptor. In the second case, [`PartitionHandle::sync`] can still make the records durable.
    /// - [`Error::Poisoned`] if this or an earlier sync failed.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    #[inline]
    pub fn wait(self) -> Result<()> {
        if !self.partition.inner.settings.requires_sync() {
            return Ok(());
        }
        let durable = self.partition.flusher().wait_durable(self.ticket());
        durable.map_err(|error| error.after_append(self.partition.name().clone()))
    }

    /// Returns a ticket for checking the durability of this append later.
    pub(crate) fn ticket(&self) -> AppendTicket {
        AppendTicket { end: self.offsets.end, reset_count: self.reset_count, leadership: self.leadership }
    }
}

impl PartitionHandle {
    /// Seals the active segment and starts a new one at the log end offset. Does nothing if the active segment is
    /// empty.
    ///
    /// If the partition requires syncs, this waits until the sealed segment is synced. Appends on other threads
    /// continue meanwhile, until they have filled the new segment.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, or [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`]
    /// if the partition is not writable. A failed fsync poisons the partition.
    pub fn roll(&self) -> Result<()> {
        self.inner.roll()
    }
}

impl Components {
    /// Implements [`PartitionHandle::roll`].
    pub(in crate::partition) fn roll(&self) -> Result<()> {
        self.ensure_writable()?;
        let mut writer = self.lock_writer()?;
        if writer.active_size() == 0 {
            return Ok(());
        }
        let mut attempt = Roll::new(&mut writer, self.published.log_end()).run();
        drop(writer);
        while matches!(attempt, Ok(RollOutcome::NeedsSync)) {
            self.flusher.sync_for_roll()?;
            attempt =
                self.lock_writer().and_then(|mut writer| Roll::new(&mut writer, self.published.log_end()).resume());
        }
        // Even a failed roll may have made records durable, so wake the readers before returning its error.
        self.published.notify();
        attempt?;
        if self.settings.requires_sync() {
            self.flusher.sync_sealed()?;
        }
        Ok(())
    }
}

impl Partition {
    /// Returns a builder that uses the partition's [clock](crate::partition::PartitionBuilder::clock) for records
    /// without a timestamp. The builder keeps the clock when it is reused.
    #[must_use]
    pub fn batch_builder(&self) -> BatchBuilder {
        BatchBuilder::with_clock(Arc::clone(&self.inner.clock))
    }

    /// Appends a batch at the log end offset and clears the builder, keeping its buffer.
    ///
    /// Appends with a producer id ([`BatchBuilder::set_producer`]) are idempotent (KIP-98). Sequence numbers must be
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
    /// - [`Error::InvalidTransactionState`] if the producer has an open transaction that the batch does not
    ///   belong to.
    /// - [`Error::NotLeader`] if the partition is a follower in a cluster.
    /// - [`Error::Io`] if the write fails, for example on a full disk.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    #[inline]
    pub fn append(&self, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.append_builder(AppendOrigin::Client, None, batch)
    }

    /// Appends a batch only if the log end offset equals `expected_end`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LogEndOffsetMismatch`], without appending, if the offsets differ. Also returns the errors of
    /// [`Partition::append`].
    pub fn append_at(&self, expected_end: Offset, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.append_builder(AppendOrigin::Client, Some(expected_end), batch)
    }

    /// Returns the validator for the batches of untrusted clients. Fails if the partition is not writable.
    pub(crate) fn validator(&self) -> Result<LogValidator<'_>> {
        let inner = &*self.inner;
        inner.ensure_writable()?;
        Ok(LogValidator { settings: &inner.settings, clock: &*inner.clock })
    }

    /// Appends a batch like [`Self::seal_and_append`]. If its records were written, also returns it as it is stored.
    pub(crate) fn append_validated(
        &self,
        batch: ValidatedBatch,
        origin: AppendOrigin,
        expected: AppendPreconditions,
    ) -> Result<(AppendInfo<'_>, Option<Vec<u8>>)> {
        let ValidatedBatch { header, mut bytes, append_time } = batch;
        if expected.condition == Some(AppendCondition::Takeover) {
            return Ok((self.append_without_records(origin, expected.leader_epoch, &header, append_time)?, None));
        }
        let appended = self.append_bytes(ProducerCheck::Batch(origin), expected, &header, &mut bytes, append_time)?;
        let stored = if appended.duplicate { None } else { Some(bytes) };
        Ok((appended, stored))
    }

    /// Appends a batch and clears the builder.
    pub(crate) fn append_builder(
        &self,
        origin: AppendOrigin,
        expected_end: Option<Offset>,
        batch: &mut BatchBuilder,
    ) -> Result<AppendInfo<'_>> {
        let expected = AppendPreconditions { log_end: expected_end, ..AppendPreconditions::default() };
        // Unwrapping the result would copy it, which is measurable in a small append.
        let result = self.seal_and_append(batch, origin, expected);
        if result.is_ok() {
            batch.clear();
        }
        result
    }

    /// Appends like [`Partition::append`], but leaves the records in the builder so that they can be sent again.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    pub(crate) fn seal_and_append(
        &self,
        batch: &mut BatchBuilder,
        origin: AppendOrigin,
        expected: AppendPreconditions,
    ) -> Result<AppendInfo<'_>> {
        let inner = &*self.inner;
        inner.ensure_writable()?;
        let append_time = inner.settings.validate_client_batch(batch, &*inner.clock)?;
        let header = *batch.seal(append_time)?;
        inner.settings.check_decompressed_size(&header, batch.size_bytes())?;
        if expected.condition == Some(AppendCondition::Takeover) {
            return self.append_without_records(origin, expected.leader_epoch, &header, append_time);
        }
        self.append_bytes(ProducerCheck::Batch(origin), expected, &header, batch.sealed_bytes_mut(), append_time)
    }

    /// Appends a sealed batch, and tries again after a sync for a roll or after freeing space.
    ///
    /// `append_time` is its timestamp, if the partition uses `LogAppendTime`.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    pub(crate) fn append_bytes(
        &self,
        check: ProducerCheck<'_>,
        expected: AppendPreconditions,
        header: &BatchHeader,
        bytes: &mut [u8],
        append_time: Option<Timestamp>,
    ) -> Result<AppendInfo<'_>> {
        let inner = &*self.inner;
        inner.settings.check_batch_size(header)?;
        let mut disk_full_retries = 0;
        loop {
            let mut writer = inner.writer.lock();
            inner.health.check_open()?;
            let leadership = writer.check_leader(expected.leader_epoch)?;
            let outcome = self.append_locked(&mut writer, check, expected, header, bytes);
            let reset_count = inner.flusher.state().reset_count();
            let has_waiters = inner.published.changed().has_waiters();
            drop(writer);

            // Wake readers even if the append failed, because it may still have rolled the segment, which syncs earlier
            // records.
            let duplicate = matches!(outcome, Ok(AppendOutcome::Duplicate(_)));
            if has_waiters && !duplicate {
                inner.published.changed().notify();
            }
            inner.published.notify_observer();

            let info = |offsets, append_time| AppendInfo {
                offsets,
                duplicate,
                partition: self,
                reset_count,
                leadership,
                append_time,
            };
            match outcome {
                Ok(AppendOutcome::Written(offsets)) => return Ok(info(offsets, append_time)),
                Ok(AppendOutcome::Duplicate(original)) => {
                    let original_time = if append_time.is_some() { original.timestamp } else { None };
                    return Ok(info(original.offsets, original_time));
                }
                Ok(AppendOutcome::RollNeedsSync) => inner.flusher.sync_for_roll()?,
                Err(error) => {
                    inner.health.record_failed_write(header.size(), &error);
                    if disk_full_retries == MAX_DISK_FULL_RETRIES {
                        return Err(error);
                    }
                    let has_room = self.free_space(header.size(), &error);
                    if !has_room {
                        return Err(error);
                    }
                    disk_full_retries += 1;
                }
            }
        }
    }

    /// Makes one attempt to append a sealed batch. The caller has checked the partition's health and role.
    ///
    /// A failure leaves only changes that are harmless on retry, such as an empty segment or an epoch without records.
    #[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
    #[inline(always)]
    pub(in crate::partition) fn append_locked(
        &self,
        writer: &mut Writer,
        check: ProducerCheck<'_>,
        expected: AppendPreconditions,
        header: &BatchHeader,
        bytes: &mut [u8],
    ) -> Result<AppendOutcome> {
        // 1. Check the producer's epoch and sequence, and an appender's condition.
        let original = match expected.condition {
            None => writer.producers.check(check, header)?,
            Some(condition) => condition.check_batch(self, writer, check, header)?,
        };
        if let Some(original) = original {
            return Ok(AppendOutcome::Duplicate(original));
        }
        // A retry from an unknown producer is ambiguous. Either its first attempt wrote nothing, or that attempt wrote
        // the batch and the producer's state has expired since. Suppose that the partition remembers producers for one
        // hour. A retry after 5 minutes is then accepted, because a written batch would still be known. A retry after
        // 90 minutes is rejected, because it could be a duplicate.
        if let Some(age) = expected.retry_age
            && age >= writer.producers.remembered_time(writer.config().producer_id_expiration)
            && let Some(producer_id) = header.producer_id()
            && !self.has_producer(producer_id)
        {
            return Err(Error::Other(OtherError::UnknownProducerId { producer_id }));
        }

        // 2. Check that the log may continue at its end. Even a corrupt partition accepts transaction markers, so that
        // it does not block transactions that include other partitions.
        let start = writer.published.log_end();
        if !header.is_control() {
            // On a replica, the caller's check of the role has already failed if corruption keeps clients out.
            if !self.is_replicated() {
                writer.dir.check_online()?;
            }
            // The object store may show that another copy of this log has already used these offsets.
            writer.dir.tier.check_no_conflict(start)?;
        }
        if let Some(expected) = expected.log_end
            && expected != start
        {
            return Err(Error::LogEndOffsetMismatch { expected, actual: start });
        }

        // 3. Assign the base offset and the leader epoch, which is checkpointed first if it is new. The checksum covers
        // neither, so they are patched in place.
        let epoch = writer.metadata.ensure_epoch(start)?;
        header::set_base_offset(bytes, start);
        header::set_leader_epoch(bytes, epoch);
        let mut header = *header;
        header.assign(start, epoch);
        let end = header.next_offset();
        if end > Offset::MAX {
            return Err(Error::InvalidRecord { reason: OFFSET_OVERFLOW });
        }

        // 4. Roll if the batch does not fit in the active segment.
        let headers = std::slice::from_ref(&header);
        let roll = Roll::new(writer, start).make_room(bytes.len() as u64, headers)?;
        if roll == RollOutcome::NeedsSync {
            return Ok(AppendOutcome::RollNeedsSync);
        }

        // 5. Update the flags that tell recovery to look for producers and transactions.
        if header.producer_id().is_some() {
            writer.enable_producer_tracking();
            let mut flags = writer.metadata.flags();
            flags.has_transactions |= header.is_transactional();
            writer.metadata.update_flags(flags)?;
        }

        // 6. Write the batch, and publish it.
        writer.write_batches(bytes, headers)?;
        writer.publish_log_end(end);
        Ok(AppendOutcome::Written(start..end))
    }

    /// Appends a batch that has the offsets and sequence numbers of `header` but no records, as if it were compacted. A
    /// new `Appender` takes over a partition in this way: the log end offset moves, so the next batch of any earlier
    /// appender fails its condition.
    #[cold]
    fn append_without_records(
        &self,
        origin: AppendOrigin,
        leader_epoch: Option<LeaderEpoch>,
        header: &BatchHeader,
        append_time: Option<Timestamp>,
    ) -> Result<AppendInfo<'_>> {
        let mut rewriter = BatchRewriter::default();
        let mut bytes = rewriter.begin(header, /* delete_horizon */ None).finish()?.to_vec();
        let header = BatchHeader::parse(&bytes).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
        let expected = AppendPreconditions::in_epoch(leader_epoch);
        self.append_bytes(ProducerCheck::Batch(origin), expected, &header, &mut bytes, append_time)
    }

    /// Asks the log to free space if an append of `bytes` failed for lack of it. Returns `true` if a retry may succeed.
    #[cold]
    pub(crate) fn free_space(&self, bytes: u64, error: &Error) -> bool {
        let Some(handler) = self.inner.disk_full_handler.get().and_then(Weak::upgrade) else { return false };
        if !error.is_disk_full() {
            return false;
        }
        let has_room = handler.free_space(bytes, error);
        if !has_room {
            metrics::DISK_FULL_ERRORS.increment(&[], 1);
        }
        has_room
    }

    /// Appends a marker that commits or aborts a producer's transaction in this partition.
    ///
    /// The marker occupies one offset. If the producer has no open transaction, it only updates the producer and
    /// coordinator epochs. Under [`TransactionVersion::V2`] (KIP-890), a repeated marker is not written and is reported
    /// as a duplicate with an empty offset range.
    ///
    /// A `Log` writes the markers for its own transactions, so this method is for applications that coordinate
    /// transactions themselves. If the partition belongs to a `Log`, use producer ids that the log never allocates.
    /// Otherwise the log may end your open transactions when it is next opened, because their producer ids look like
    /// its own but its coordinators do not know them. The log does not end transactions in a topic that it discovered
    /// in existing directories, such as a broker's, until that topic's config is set.
    ///
    /// # Errors
    ///
    /// - [`Error::ProducerFenced`] if the producer epoch is stale or, under V2, equals that of the open transaction.
    /// - [`Error::CoordinatorFenced`] if a newer coordinator has written a marker.
    /// - [`Error::InvalidTransactionState`] if a commit belongs to a later transaction than the open one.
    /// - [`Error::InvalidRecord`] if the producer id or epoch is negative.
    /// - [`Error::NotLeader`] if the partition is a follower in a cluster.
    /// - [`Error::Io`], [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`], as for [`Partition::append`].
    #[doc(alias = "WriteTxnMarkers")]
    pub fn append_marker(&self, marker: &EndTxnMarker, version: TransactionVersion) -> Result<AppendInfo<'_>> {
        let (appended, _) = self.append_marker_in_epoch(marker, version, None)?;
        Ok(appended)
    }

    /// Appends like [`Self::append_marker`], and checks that the partition is in `leader_epoch`, if one is given.
    /// Also returns the batch as it is stored, unless the partition had this marker already.
    pub(crate) fn append_marker_in_epoch(
        &self,
        marker: &EndTxnMarker,
        version: TransactionVersion,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Result<(AppendInfo<'_>, Option<Vec<u8>>)> {
        self.inner.ensure_writable()?;
        let mut bytes = marker_batch(marker);
        let header = BatchHeader::parse(&bytes).map_err(|_| INVALID_MARKER_PRODUCER)?;
        let expected = AppendPreconditions::in_epoch(leader_epoch);
        let check = ProducerCheck::Marker(marker, version);
        let appended = self.append_bytes(check, expected, &header, &mut bytes, /* append_time */ None)?;
        let is_written = !appended.duplicate && !appended.offsets.is_empty();
        Ok((appended, is_written.then_some(bytes)))
    }
}
