//! Per-partition state of idempotent and transactional producers (KIP-98).
//!
//! A batch is checked before the write and applied after it, so a failed write leaves the state unchanged. Recovery,
//! truncation and follower appends apply batches without checking them.
//!
//! - A client batch that matches one of the producer's last five batches is a duplicate and gets the original offsets.
//!   A snapshot has only the last one, so the state manager looks for the others in the log.
//! - Any other client batch must not have a stale epoch. Its sequence must follow the previous batch, wrapping to 0
//!   after 2^31 − 1, or be 0 in a new epoch. An unknown producer can start at any sequence.
//! - Batches that a coordinator writes skip the duplicate and sequence checks. A transaction marker must have neither a
//!   stale producer epoch nor a stale coordinator epoch.
//! - While a transaction is open, its producer cannot append non-transactional batches or batches with a newer epoch.
//!   This keeps the records of different transactions apart.
//! - A transaction that the log coordinates can start only with a *verification guard*, a permission that is set for
//!   its producer beforehand ([`ProducerState::set_verification_guard`], KIP-890). The transaction's marker clears the
//!   guard, so a delayed batch cannot follow the marker, even if the producer has expired.
//! - A producer's inactivity is measured from the timestamp of its last batch, or from the local time at which that
//!   batch was appended, whichever is later. A snapshot lacks the local time, so `append_times.rs` supplies a bound
//!   for it. A producer with an open transaction never expires. Retention does not remove producers.
//!
//! This module performs no I/O. Each producer uses less than 512 bytes.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::transactions::UnstableTransactions;
use crate::error::{Error, Result};
use crate::record::batches::Batches;
use crate::record::control::{ControlRecord, EndTxnMarker, TransactionResult, TransactionVersion};
use crate::record::header::BatchHeader;
use crate::segment::AbortedTransaction;
use crate::types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};
use crate::util::collections::SortedMap;

/// Tracks the producers and transactions of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProducerState {
    entries: SortedMap<ProducerId, ProducerStateEntry>,
    transactions: UnstableTransactions,
    /// The epoch with which each verified producer may open a transaction.
    verification_guards: SortedMap<ProducerId, ProducerEpoch>,
}

/// The state of one producer id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProducerStateEntry {
    pub(crate) epoch: ProducerEpoch,
    /// Epoch of the coordinator that wrote the last marker.
    pub(crate) coordinator_epoch: Option<i32>,
    /// Timestamp of the last batch or marker.
    pub(crate) last_timestamp: Option<Timestamp>,
    /// Local wall-clock time at which the entry was last updated or loaded.
    pub(crate) last_seen: Timestamp,
    /// First offset of the open transaction, if any.
    pub(crate) txn_first_offset: Option<Offset>,
    pub(crate) recent_batches: RecentBatches,
}

/// A producer's latest batches in its current epoch, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecentBatches {
    batches: [BatchMetadata; MAX_RECENT_BATCHES],
    len: usize,
}

/// Matches the number of batches that an idempotent producer may have in flight.
const MAX_RECENT_BATCHES: usize = 5;

/// The details of an appended batch that duplicate detection needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchMetadata {
    /// `None` for coordinator batches, which have no sequence numbers.
    pub(crate) last_sequence: Option<Sequence>,
    pub(crate) last_offset: Offset,
    /// Last offset minus base offset.
    pub(crate) offset_delta: u32,
    pub(crate) timestamp: Option<Timestamp>,
}

/// The source of an append, which determines how it is validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendOrigin {
    Client,
    /// A client whose transactions are verified with one of this log's coordinators.
    VerifiedClient,
    Coordinator,
}

/// The original offsets and timestamp of a retried batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DuplicateBatch {
    pub(crate) offsets: Range<Offset>,
    pub(crate) timestamp: Option<Timestamp>,
}

/// Whether a valid transaction marker has been written before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MarkerStatus {
    New,
    Duplicate,
}

/// A transaction that no marker has ended yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenTransaction {
    pub(crate) producer_id: ProducerId,
    /// Producer epoch of the transaction's records.
    pub(crate) epoch: ProducerEpoch,
}

/// Identifies the last record of an active producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastRecord {
    pub(crate) epoch: ProducerEpoch,
    /// `None` if the producer has written only markers in this epoch.
    pub(crate) last_data_offset: Option<Offset>,
}

impl ProducerState {
    /// Fails if the producer has been fenced by a newer epoch.
    pub(crate) fn check_epoch(&self, id: ProducerId, epoch: ProducerEpoch) -> Result<()> {
        match self.entries.get(&id) {
            Some(producer) if epoch < producer.epoch => Err(producer.fenced_error(id, epoch)),
            _ => Ok(()),
        }
    }

    /// Validates a batch. Returns the original if it is a duplicate, or `None` if it should be appended.
    pub(crate) fn check_batch(&self, batch: &BatchHeader, origin: AppendOrigin) -> Result<Option<DuplicateBatch>> {
        let Some(id) = batch.producer_id() else { return Ok(None) };
        let Some(epoch) = batch.producer_epoch() else { return Ok(None) };
        let Some(producer) = self.entries.get(&id) else {
            self.check_verification_guard(batch, id, epoch, origin)?;
            return Ok(None);
        };
        let is_client = origin != AppendOrigin::Coordinator;
        if is_client
            && epoch == producer.epoch
            && let Some(original) = producer.recent_batches.find_duplicate(batch)
        {
            return Ok(Some(original.as_duplicate()));
        }
        if epoch < producer.epoch {
            return Err(producer.fenced_error(id, epoch));
        }
        if is_client && let Some(found) = batch.base_sequence() {
            let expected = producer.next_sequence(epoch);
            if found != expected {
                return Err(Error::OutOfOrderSequence { producer_id: id, expected, found });
            }
        }
        match producer.txn_first_offset {
            None => {
                self.check_verification_guard(batch, id, epoch, origin)?;
                Ok(None)
            }
            Some(_) if !batch.is_transactional() => Err(Error::InvalidTransactionState {
                reason: "cannot append a non-transactional batch while the producer has an open transaction",
            }),
            Some(_) if epoch > producer.epoch => Err(Error::InvalidTransactionState {
                reason: "a transaction from an earlier producer epoch is still open in the partition",
            }),
            Some(_) => Ok(None),
        }
    }

    /// Returns the offset after the producer's last batch, if `batch` may repeat one of its last five batches that
    /// this state lacks. A state that comes from a snapshot has only the last one.
    ///
    /// Suppose that a producer has sent the sequences 0..10 and 10..20, and the partition then restarts. The state now
    /// knows only 10..20. If the producer retries 0..10, the caller must look for the original in the log.
    pub(crate) fn end_of_unknown_batches(&self, batch: &BatchHeader) -> Option<Offset> {
        let producer = self.entries.get(&batch.producer_id()?)?;
        let recent = &producer.recent_batches;
        if Some(producer.epoch) != batch.producer_epoch() || recent.len == MAX_RECENT_BATCHES {
            return None;
        }
        let oldest_known = recent.as_slice().first()?.first_sequence()?;
        let is_earlier = batch.last_sequence()?.precedes(oldest_known);
        if is_earlier { Some(recent.last_offset()?.plus(1)) } else { None }
    }

    /// Rejects a batch from a verified client that would open a transaction without a matching guard.
    fn check_verification_guard(
        &self,
        batch: &BatchHeader,
        id: ProducerId,
        epoch: ProducerEpoch,
        origin: AppendOrigin,
    ) -> Result<()> {
        let needs_guard = origin == AppendOrigin::VerifiedClient && batch.is_transactional();
        if needs_guard && self.verification_guards.get(&id) != Some(&epoch) {
            return Err(Error::TransactionAborted);
        }
        Ok(())
    }

    /// Sets a verification guard that lets the producer open a transaction until its next marker arrives (KIP-890).
    ///
    /// After this call and before the first append, the caller must confirm with the coordinator that the transaction
    /// is ongoing and includes this partition. That order ensures that the transaction's marker arrives after the guard
    /// is set, and so clears it.
    pub(crate) fn set_verification_guard(&mut self, id: ProducerId, epoch: ProducerEpoch) {
        // A fenced producer must not overwrite its successor's guard.
        let guard_epoch = self.verification_guards.entry(id).or_insert(epoch);
        *guard_epoch = epoch.max(*guard_epoch);
    }

    /// Clears the producer's guard unless it belongs to an epoch newer than `epoch`.
    pub(crate) fn clear_verification_guard(&mut self, id: ProducerId, epoch: ProducerEpoch) {
        if self.verification_guards.get(&id).is_some_and(|guard_epoch| *guard_epoch <= epoch) {
            self.verification_guards.remove(&id);
        }
    }

    pub(crate) fn clear_verification_guards(&mut self) {
        self.verification_guards.clear();
    }

    /// Validates a marker.
    pub(crate) fn check_marker(&self, marker: &EndTxnMarker, version: TransactionVersion) -> Result<MarkerStatus> {
        let producer_id = marker.producer_id;
        let epoch = marker.producer_epoch;
        let Some(producer) = self.entries.get(&producer_id) else { return Ok(MarkerStatus::New) };
        if epoch < producer.epoch {
            return Err(producer.fenced_error(producer_id, epoch));
        }
        if let Some(current) = producer.coordinator_epoch
            && marker.coordinator_epoch < current
        {
            return Err(Error::CoordinatorFenced { producer_id, epoch: marker.coordinator_epoch, current });
        }
        if marker.result == TransactionResult::Committed
            && producer.txn_first_offset.is_some()
            && producer.is_later_transaction(epoch)
        {
            return Err(Error::InvalidTransactionState {
                reason: "the commit marker belongs to a later transaction than the open one",
            });
        }
        // Under V2, each marker bumps the producer epoch. A marker with the current epoch therefore repeats the
        // previous one, and must not end a transaction that has started since.
        if version == TransactionVersion::V1 || epoch > producer.epoch {
            return Ok(MarkerStatus::New);
        }
        if producer.txn_first_offset.is_some() {
            return Err(producer.fenced_error(producer_id, epoch));
        }
        Ok(MarkerStatus::Duplicate)
    }

    /// Applies an appended batch. Returns a transaction index entry if the batch aborts a transaction, either as an
    /// abort marker or by revealing that a marker was lost.
    pub(crate) fn apply(
        &mut self,
        batch: &BatchHeader,
        control: Option<ControlRecord>,
        now: Timestamp,
    ) -> Option<AbortedTransaction> {
        let id = batch.producer_id()?;
        let epoch = batch.producer_epoch()?;
        let (coordinator_epoch, is_abort) = match control {
            Some(ControlRecord::Abort { coordinator_epoch }) => (coordinator_epoch, true),
            Some(ControlRecord::Commit { coordinator_epoch }) => (coordinator_epoch, false),
            // Either a marker emptied by compaction or another kind of control batch.
            _ if batch.is_control() => return None,
            _ => return self.apply_data(batch, id, epoch, now),
        };
        let producer = self.entries.entry(id).or_insert_with(|| ProducerStateEntry::new(epoch));
        // A marker for a later transaction means that the open transaction's marker was lost.
        let marker_was_lost = producer.txn_first_offset.is_some() && producer.is_later_transaction(epoch);
        producer.update(batch, epoch, now);
        producer.coordinator_epoch = if coordinator_epoch >= 0 { Some(coordinator_epoch) } else { None };
        let first_offset = producer.txn_first_offset.take()?;
        let last_offset = batch.last_offset();
        let last_stable_offset = self.transactions.complete(first_offset, last_offset);
        let aborted = AbortedTransaction { producer_id: id, first_offset, last_offset, last_stable_offset };
        if is_abort || marker_was_lost { Some(aborted) } else { None }
    }

    /// Returns the transaction index entry that applying an abort marker would produce.
    pub(crate) fn preview_abort(
        &self,
        batch: &BatchHeader,
        control: Option<ControlRecord>,
    ) -> Option<AbortedTransaction> {
        if !matches!(control, Some(ControlRecord::Abort { .. })) {
            return None;
        }
        let producer_id = batch.producer_id()?;
        let first_offset = self.entries.get(&producer_id)?.txn_first_offset?;
        let last_offset = batch.last_offset();
        let last_stable_offset = self.transactions.last_stable_after(first_offset, last_offset);
        Some(AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset })
    }

    /// Returns the first offset of the producer's open transaction, if applying `batch` would reveal that the marker of
    /// that transaction was lost.
    pub(crate) fn preview_lost_marker(&self, batch: &BatchHeader, control: Option<ControlRecord>) -> Option<Offset> {
        let producer = self.entries.get(&batch.producer_id()?)?;
        let epoch = batch.producer_epoch()?;
        let is_later = match control {
            Some(ControlRecord::Abort { .. } | ControlRecord::Commit { .. }) => producer.is_later_transaction(epoch),
            _ => !batch.is_control() && epoch > producer.epoch,
        };
        if is_later { producer.txn_first_offset } else { None }
    }

    /// Applies a batch like [`Self::apply`], but remembers its producer only while the producer has an open
    /// transaction. This keeps the state small during a scan of a whole partition.
    pub(crate) fn track_transactions(
        &mut self,
        batch: &BatchHeader,
        control: Option<ControlRecord>,
    ) -> Option<AbortedTransaction> {
        let id = batch.producer_id()?;
        let aborted = self.apply(batch, control, Timestamp::default());
        self.update_last_stable(batch.next_offset());
        if self.open_transaction_epoch(id).is_none() {
            self.entries.remove(&id);
        }
        aborted
    }

    /// Applies a data batch. If the batch has a newer epoch than the producer's open transaction, that transaction's
    /// marker was lost, and the transaction is treated as aborted.
    fn apply_data(
        &mut self,
        batch: &BatchHeader,
        id: ProducerId,
        epoch: ProducerEpoch,
        now: Timestamp,
    ) -> Option<AbortedTransaction> {
        let producer = self.entries.entry(id).or_insert_with(|| ProducerStateEntry::new(epoch));
        let unfinished_txn = if epoch > producer.epoch { producer.txn_first_offset.take() } else { None };
        producer.add_batch(batch, epoch, now);
        self.maybe_begin_transaction(id, batch);
        let first_offset = unfinished_txn?;
        let last_offset = batch.base_offset();
        let last_stable_offset = self.transactions.complete(first_offset, last_offset);
        Some(AbortedTransaction { producer_id: id, first_offset, last_offset, last_stable_offset })
    }

    fn maybe_begin_transaction(&mut self, id: ProducerId, batch: &BatchHeader) {
        let Some(producer) = self.entries.get_mut(&id) else { return };
        if batch.is_transactional() && producer.txn_first_offset.is_none() {
            producer.txn_first_offset = Some(batch.base_offset());
            self.transactions.begin(batch.base_offset());
        }
    }

    /// Ends the producer's open transaction without an outcome. It must have no records left.
    pub(crate) fn forget_transaction(&mut self, id: ProducerId) {
        let Some(producer) = self.entries.get_mut(&id) else { return };
        if let Some(first_offset) = producer.txn_first_offset.take() {
            self.transactions.forget(first_offset);
        }
    }

    /// Inserts an entry from a snapshot. Returns `false` if the id was already present.
    pub(crate) fn restore(&mut self, id: ProducerId, producer: ProducerStateEntry) -> bool {
        if let Some(first) = producer.txn_first_offset {
            self.transactions.begin(first);
        }
        self.entries.insert(id, producer).is_none()
    }

    /// Adds the completed transactions and recent batches that a snapshot omits. `replayed` is the result of replaying
    /// part of the log up to `snapshot_offset`.
    pub(crate) fn restore_from_replay(&mut self, replayed: Self, snapshot_offset: Offset) {
        self.restore_recent_batches(&replayed, snapshot_offset);
        self.transactions.restore_unreplicated(replayed.transactions, snapshot_offset);
    }

    /// Adds the recent batches below `end` that only `other` knows. Both states must describe the same log up to there.
    pub(crate) fn restore_recent_batches(&mut self, other: &Self, end: Offset) {
        for (id, known) in &other.entries {
            let Some(entry) = self.entries.get_mut(id) else { continue };
            let batches = known.recent_batches.below(end);
            let has_same_last_batch = batches.last_offset() == entry.recent_batches.last_offset();
            if has_same_last_batch && batches.len >= entry.recent_batches.len {
                entry.recent_batches = batches;
            }
        }
    }

    /// Copies from `other` the producers whose last batch is below `log_start`, unless this state has a later batch or
    /// a later epoch for them.
    ///
    /// Those batches have been deleted, so neither a replay nor a repair can bring them back. A state that was read
    /// from a damaged disk can therefore lack their producers.
    ///
    /// A producer whose last batch in `other` is at or above `log_start` is left out, even with its earlier
    /// batches. If it has expired in this state, those batches would bring it back with an outdated sequence number.
    pub(crate) fn restore_producers_below(&mut self, other: &Self, log_start: Offset) {
        for (id, known) in &other.entries {
            let Some(last) = known.recent_batches.last().filter(|last| last.last_offset < log_start) else { continue };
            let entry = self.entries.entry(*id).or_insert_with(|| ProducerStateEntry::new(known.epoch));
            if entry.epoch <= known.epoch && entry.recent_batches.are_all_below(last.last_offset) {
                entry.epoch = known.epoch;
                entry.last_timestamp = last.timestamp;
                entry.last_seen = known.last_seen;
                entry.recent_batches = known.recent_batches.clone();
            }
        }
    }

    /// Returns the part of the state that recognizes retries, for the producers that have written most recently.
    ///
    /// Open transactions are left out. Compaction could remove their markers before the replica that receives this
    /// state has copied them, and the transactions would then stay open on that replica.
    pub(crate) fn for_retries(&self) -> Self {
        /// Keeps the snapshot small enough for a fetch response.
        const MAX_PRODUCERS: usize = 100_000;

        let mut entries: Vec<_> = self.iter().collect();
        // The producers without a batch sort first, and so are the first to be left out.
        entries.sort_by_key(|(_, producer)| producer.recent_batches.last_offset());
        let mut state = Self::default();
        for (id, producer) in entries.into_iter().rev().take(MAX_PRODUCERS) {
            state.restore(id, ProducerStateEntry { txn_first_offset: None, ..producer.clone() });
        }
        state
    }

    /// Records that the producers were loaded from a snapshot at `now`, and so have last written no later than that.
    pub(crate) fn reset_last_seen(&mut self, now: Timestamp) {
        for producer in self.entries.values_mut() {
            producer.last_seen = now;
        }
    }

    pub(crate) fn open_transactions(&self) -> Vec<OpenTransaction> {
        let mut open = Vec::new();
        for (id, producer) in &self.entries {
            if producer.txn_first_offset.is_some() {
                open.push(OpenTransaction { producer_id: *id, epoch: producer.epoch });
            }
        }
        open
    }

    pub(crate) fn get(&self, id: ProducerId) -> Option<&ProducerStateEntry> {
        self.entries.get(&id)
    }

    pub(crate) fn open_transaction_epoch(&self, id: ProducerId) -> Option<ProducerEpoch> {
        let producer = self.entries.get(&id)?;
        if producer.txn_first_offset.is_some() { Some(producer.epoch) } else { None }
    }

    /// Returns the largest producer id that satisfies `predicate`.
    pub(crate) fn max_producer_id(&self, predicate: impl Fn(ProducerId) -> bool) -> Option<ProducerId> {
        self.entries.keys().copied().rfind(|id| predicate(*id))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn contains(&self, id: ProducerId) -> bool {
        self.entries.contains_key(&id)
    }

    /// Iterates over the entries in producer id order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (ProducerId, &ProducerStateEntry)> {
        self.entries.iter().map(|(id, producer)| (*id, producer))
    }

    pub(crate) fn last_records(&self) -> SortedMap<ProducerId, LastRecord> {
        let last_record = |producer: &ProducerStateEntry| LastRecord {
            epoch: producer.epoch,
            last_data_offset: producer.recent_batches.last().map(|metadata| metadata.last_offset),
        };
        self.entries.iter().map(|(id, producer)| (*id, last_record(producer))).collect()
    }

    /// Removes producers that have been inactive for `expiration`, and returns their number. The batches below
    /// `old_end` are known to have been appended at least that long ago. If it is `None`, no batch counts as that old.
    pub(crate) fn expire(&mut self, now: Timestamp, expiration: Duration, old_end: Option<Offset>) -> usize {
        let previous_len = self.entries.len();
        let expiration = i64::try_from(expiration.as_millis()).unwrap_or(i64::MAX);
        self.entries.retain(|_, producer| {
            let idle_ms = now.0.saturating_sub(producer.last_active(old_end).0);
            producer.txn_first_offset.is_some() || idle_ms < expiration
        });
        previous_len - self.entries.len()
    }

    /// Removes the producers that have expired in `later`, unless they have an open transaction here.
    pub(crate) fn expire_like(&mut self, later: &Self) {
        self.entries.retain(|id, producer| producer.txn_first_offset.is_some() || later.contains(*id));
    }

    /// Stops tracking the transactions whose marker is below `high_watermark`, and returns the last stable offset.
    pub(crate) fn update_last_stable(&mut self, high_watermark: Offset) -> Offset {
        self.transactions.update_last_stable(high_watermark)
    }

    /// Returns the highest coordinator epoch among the latest markers of the producers, or 0 if there are none.
    pub(crate) fn max_coordinator_epoch(&self) -> LeaderEpoch {
        let epochs = self.iter().filter_map(|(_, entry)| entry.coordinator_epoch);
        LeaderEpoch(epochs.max().unwrap_or(0))
    }
}

impl ProducerStateEntry {
    fn new(epoch: ProducerEpoch) -> Self {
        Self {
            epoch,
            coordinator_epoch: None,
            last_timestamp: None,
            last_seen: Timestamp::default(),
            txn_first_offset: None,
            recent_batches: RecentBatches::default(),
        }
    }

    /// Returns the time from which the producer's inactivity is measured.
    ///
    /// That is normally the later of `last_timestamp` and `last_seen`. But loading a snapshot resets `last_seen`, so
    /// with an expiration of 24 hours and a restart every 12, no producer would ever expire. The batches below
    /// `old_end` are known to have been appended long enough ago, so `last_seen` is ignored if the producer has no
    /// later batch. A recent marker still keeps the producer, because it sets `last_timestamp`.
    fn last_active(&self, old_end: Option<Offset>) -> Timestamp {
        let has_only_old_batches = old_end.is_some_and(|end| self.recent_batches.are_all_below(end));
        match self.last_timestamp {
            Some(timestamp) if has_only_old_batches => timestamp,
            None if has_only_old_batches => Timestamp(i64::MIN),
            Some(timestamp) => timestamp.max(self.last_seen),
            None => self.last_seen,
        }
    }

    /// Updates the epoch and timestamps for a data batch or marker.
    fn update(&mut self, batch: &BatchHeader, epoch: ProducerEpoch, now: Timestamp) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.recent_batches = RecentBatches::default();
        }
        self.last_timestamp = batch.max_timestamp();
        self.last_seen = now;
    }

    /// Returns whether a marker with `epoch` belongs to a later transaction. A transaction's own marker has the same
    /// epoch as its records, or that epoch plus one.
    fn is_later_transaction(&self, epoch: ProducerEpoch) -> bool {
        i32::from(epoch.0) > i32::from(self.epoch.0) + 1
    }

    fn add_batch(&mut self, batch: &BatchHeader, epoch: ProducerEpoch, now: Timestamp) {
        self.update(batch, epoch, now);
        self.recent_batches.push(BatchMetadata::from_header(batch));
    }

    /// Returns the next expected sequence in `epoch`, which must not be stale.
    fn next_sequence(&self, epoch: ProducerEpoch) -> Sequence {
        if epoch != self.epoch {
            return Sequence(0);
        }
        match self.recent_batches.last().and_then(|metadata| metadata.last_sequence) {
            Some(last) => last.plus(1),
            None => Sequence(0),
        }
    }

    #[cold]
    fn fenced_error(&self, producer_id: ProducerId, epoch: ProducerEpoch) -> Error {
        Error::ProducerFenced { producer_id, epoch, current: self.epoch }
    }
}

impl RecentBatches {
    pub(crate) fn from_last(metadata: Option<BatchMetadata>) -> Self {
        let mut window = Self::default();
        if let Some(metadata) = metadata {
            window.push(metadata);
        }
        window
    }

    pub(crate) fn last(&self) -> Option<&BatchMetadata> {
        self.as_slice().last()
    }

    fn last_offset(&self) -> Option<Offset> {
        self.last().map(|batch| batch.last_offset)
    }

    /// Returns `true` if every batch ends below `offset`, or there is no batch.
    fn are_all_below(&self, offset: Offset) -> bool {
        self.last_offset().is_none_or(|last| last < offset)
    }

    fn below(&self, end: Offset) -> Self {
        let mut batches = Self::default();
        for batch in self.as_slice().iter().filter(|batch| batch.last_offset < end) {
            batches.push(*batch);
        }
        batches
    }

    fn as_slice(&self) -> &[BatchMetadata] {
        self.batches.get(..self.len).unwrap_or_default()
    }

    fn push(&mut self, metadata: BatchMetadata) {
        if self.len == MAX_RECENT_BATCHES {
            self.batches.rotate_left(1);
        } else {
            self.len += 1;
        }
        if let Some(last) = self.batches.get_mut(self.len - 1) {
            *last = metadata;
        }
    }

    /// Returns the batch with the same first and last sequence, if any.
    fn find_duplicate(&self, batch: &BatchHeader) -> Option<BatchMetadata> {
        let first = batch.base_sequence()?;
        let last = batch.last_sequence()?;
        let has_same_sequences = |metadata: &&BatchMetadata| {
            metadata.last_sequence == Some(last) && metadata.first_sequence() == Some(first)
        };
        self.as_slice().iter().rev().find(has_same_sequences).copied()
    }
}

impl BatchMetadata {
    fn from_header(batch: &BatchHeader) -> Self {
        let last_offset = batch.last_offset();
        let base = batch.base_offset();
        Self {
            last_sequence: batch.last_sequence(),
            last_offset,
            // A batch has at most 2^31 offsets.
            offset_delta: u32::try_from(last_offset.0 - base.0).unwrap_or(u32::MAX),
            timestamp: batch.max_timestamp(),
        }
    }

    fn first_sequence(&self) -> Option<Sequence> {
        self.last_sequence.map(|last| last.minus(self.offset_delta))
    }

    fn as_duplicate(self) -> DuplicateBatch {
        let first = Offset(self.last_offset.0.saturating_sub(self.offset_delta.into()));
        DuplicateBatch { offsets: first..self.last_offset.plus(1), timestamp: self.timestamp }
    }
}

/// Decompression limit for control batches, in case another implementation compressed one.
const MAX_CONTROL_BATCH_BYTES: usize = 1 << 20;

/// Returns the control record in `batch`, or `None` if there is none.
pub(crate) fn parse_control_record(header: &BatchHeader, batch: &[u8]) -> Option<ControlRecord> {
    if !header.is_control() {
        return None;
    }
    let mut batches = Batches::new(Bytes::copy_from_slice(batch));
    batches.push(0, *header, MAX_CONTROL_BATCH_BYTES).ok()?;
    batches.iter().next()?.control()
}

#[cfg(test)]
mod tests;
