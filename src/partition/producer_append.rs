//! Appends transaction markers and connects the append path to the producer state.
//!
//! Validation depends on the origin of the batch, and runs before anything is rolled or written:
//!
//! - Client batches are checked for duplicates, producer epoch, sequence and transaction state. If the log coordinates
//!   the transaction, it must also have been verified (KIP-890).
//! - Coordinator batches are checked for producer epoch and transaction state.
//! - Markers are checked for producer epoch and coordinator epoch, according to the transaction version.
//! - Follower appends are not checked.
//!
//! The producer state is updated after the write.

use std::collections::BTreeMap;

use super::append::parse_control_record;
use super::producer_state::{AppendOrigin, DuplicateBatch, LastRecord};
use super::{AppendInfo, Inner, Partition, WriterState};
use crate::error::{Error, Result};
use crate::record::builder::BatchBuilder;
use crate::record::control::{EndTxnMarker, TransactionVersion, marker_batch};
use crate::record::header::BatchHeader;
use crate::segment::AbortedTransaction;
use crate::types::{ProducerEpoch, ProducerId};

/// The producer validation to apply to a sealed batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum ProducerCheck<'a> {
    Batch(AppendOrigin),
    Marker(&'a EndTxnMarker, TransactionVersion),
}

impl Partition {
    /// Appends a marker that commits or aborts a producer's transaction in this partition.
    ///
    /// The marker occupies one offset. If the producer has no open transaction, it only updates the producer and
    /// coordinator epochs. Under [`TransactionVersion::V2`] (KIP-890), a repeated marker is not written and is reported
    /// as a duplicate with an empty offset range.
    ///
    /// A [`Log`](crate::Log) writes the markers for its own transactions, so this method is for applications that
    /// coordinate transactions themselves. Inside a log, they must use producer ids that the log never allocates. On
    /// open, a log that uses transactions ends any open transaction that has one of its ids but is unknown to its
    /// coordinators. Imported topics are exempt until their config is set.
    ///
    /// # Errors
    ///
    /// - [`Error::ProducerFenced`] if the producer epoch is stale or, under V2, equals that of the open transaction.
    /// - [`Error::CoordinatorFenced`] if a newer coordinator has written a marker.
    /// - [`Error::InvalidTransactionState`] if a commit belongs to a later transaction than the open one.
    /// - [`Error::InvalidRecord`] if the producer id or epoch is negative.
    /// - [`Error::Io`], [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`], as for [`Partition::append`].
    #[doc(alias = "WriteTxnMarkers")]
    pub fn append_marker(&self, marker: &EndTxnMarker, version: TransactionVersion) -> Result<AppendInfo<'_>> {
        self.inner.check_writable()?;
        let mut bytes = marker_batch(marker);
        let header = BatchHeader::parse(&bytes).map_err(|_| INVALID_MARKER_PRODUCER)?;
        self.append_bytes(ProducerCheck::Marker(marker, version), None, header, &mut bytes)
    }

    /// Appends a batch from a producer whose transactions this log coordinates.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TransactionAborted`], without writing, if the batch would open a transaction that has no
    /// verification guard. Otherwise fails like [`Partition::append`].
    pub(crate) fn append_verified(&self, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.append_builder(ProducerCheck::Batch(AppendOrigin::VerifiedClient), None, batch)
    }

    /// Sets a verification guard that lets the producer open a transaction until its next marker arrives (KIP-890).
    ///
    /// After this call and before the first append, the caller must confirm with the coordinator that the transaction
    /// is ongoing and includes this partition. That order ensures that the transaction's marker arrives after the guard
    /// is set, and so clears it.
    pub(crate) fn begin_txn_verification(&self, id: ProducerId, epoch: ProducerEpoch) {
        self.inner.producers.lock().set_verification_guard(id, epoch);
    }

    /// Clears the guard set by [`Self::begin_txn_verification`].
    pub(crate) fn cancel_txn_verification(&self, id: ProducerId, epoch: ProducerEpoch) {
        self.inner.producers.lock().clear_verification_guard(id, epoch);
    }

    /// Rejects a producer that has been fenced by a newer epoch.
    pub(crate) fn check_producer_epoch(&self, id: ProducerId, epoch: ProducerEpoch) -> Result<()> {
        self.inner.producers.lock().check_epoch(id, epoch)
    }

    /// Appends a coordinator's batch, skipping the duplicate and sequence checks.
    ///
    /// # Errors
    ///
    /// Fails like [`Partition::append`].
    pub(crate) fn append_as_coordinator(&self, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.append_builder(ProducerCheck::Batch(AppendOrigin::Coordinator), None, batch)
    }
}

const INVALID_MARKER_PRODUCER: Error =
    Error::InvalidRecord("the producer id and epoch of a transaction marker must not be negative");

impl Inner {
    /// Validates a batch against the producer state. Returns the original if it is a duplicate.
    pub(super) fn check_producer(
        &self,
        check: ProducerCheck<'_>,
        header: &BatchHeader,
    ) -> Result<Option<DuplicateBatch>> {
        match check {
            ProducerCheck::Batch(_) if header.producer_id().is_none() => Ok(None),
            ProducerCheck::Batch(origin) => self.producers.lock().check_batch(header, origin),
            ProducerCheck::Marker(marker, version) => {
                let mut producers = self.producers.lock();
                // Even a rejected marker invalidates the coordinator's earlier confirmation.
                producers.clear_verification_guard(marker.producer_id, version.max_ended_epoch(marker.producer_epoch));
                let is_new = producers.check_marker(marker, version)?;
                drop(producers);
                let end = self.published.log_end();
                Ok((!is_new).then_some(DuplicateBatch { offsets: end..end, timestamp: None }))
            }
        }
    }

    /// Writes the transaction index entry for an abort marker ahead of the marker itself, so that a failure leaves
    /// neither.
    pub(super) fn index_abort(
        &self,
        writer: &mut WriterState,
        bytes: &[u8],
        headers: &[BatchHeader],
    ) -> Result<Option<AbortedTransaction>> {
        let [header] = headers else { return Ok(None) };
        if !header.is_control() {
            return Ok(None);
        }
        let aborted = self.producers.lock().preview_abort(header, parse_control_record(header, bytes));
        if let Some(aborted) = aborted
            && let Err(error) = writer.active.append_aborted_transaction(aborted)
        {
            let rollback = writer.active.trim_txn_index_file();
            return Err(if rollback.is_ok() { error } else { self.poison(error) });
        }
        Ok(aborted)
    }

    /// Applies written batches to the producer state and indexes their aborts, except `indexed`, which is already
    /// written. Must run before the published offsets advance.
    pub(super) fn update_producer_state(
        &self,
        writer: &mut WriterState,
        bytes: &[u8],
        headers: &[BatchHeader],
        indexed: Option<AbortedTransaction>,
    ) -> Result<()> {
        let now = self.clock.wall();
        let mut position = 0_usize;
        let mut producers = self.producers.lock();
        for header in headers {
            let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
            let batch = bytes.get(position..position.saturating_add(size)).unwrap_or_default();
            position = position.saturating_add(size);
            let aborted = producers.apply(header, parse_control_record(header, batch), now);
            if let Some(aborted) = aborted.filter(|aborted| Some(*aborted) != indexed) {
                writer.active.append_aborted_transaction(aborted).map_err(|error| self.poison(error))?;
            }
        }
        Ok(())
    }

    /// Returns the last record of each producer, whose batch header compaction must retain.
    pub(super) fn active_producers(&self) -> BTreeMap<ProducerId, LastRecord> {
        self.producers.lock().last_records()
    }
}
