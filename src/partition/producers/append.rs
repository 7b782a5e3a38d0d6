//! Appends transaction markers and transactional batches, and manages transaction verification (KIP-890).

use super::state::AppendOrigin;
use super::state_manager::ProducerCheck;
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::partition::write::append::{AppendInfo, AppendPreconditions};
use crate::record::builder::BatchBuilder;
use crate::record::control::{EndTxnMarker, TransactionVersion, marker_batch};
use crate::record::header::BatchHeader;
use crate::types::{LeaderEpoch, ProducerEpoch, ProducerId};

impl Partition {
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
    /// - A non-retriable error if a newer coordinator has written a marker.
    /// - [`Error::InvalidTransactionState`] if a commit belongs to a later transaction than the open one.
    /// - [`Error::InvalidRecord`] if the producer id or epoch is negative.
    /// - [`Error::NotLeader`] if the partition is a follower in a cluster.
    /// - [`Error::Io`], [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`], as for [`Partition::append`].
    #[doc(alias = "WriteTxnMarkers")]
    pub fn append_marker(&self, marker: &EndTxnMarker, version: TransactionVersion) -> Result<AppendInfo<'_>> {
        self.append_marker_in_epoch(marker, version, None)
    }

    /// Appends like [`Self::append_marker`], and checks that the partition is in `leader_epoch`, if one is given.
    pub(crate) fn append_marker_in_epoch(
        &self,
        marker: &EndTxnMarker,
        version: TransactionVersion,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Result<AppendInfo<'_>> {
        self.inner.ensure_writable()?;
        let mut bytes = marker_batch(marker);
        let header = BatchHeader::parse(&bytes).map_err(|_| INVALID_MARKER_PRODUCER)?;
        let expected = AppendPreconditions::in_epoch(leader_epoch);
        self.append_bytes(
            ProducerCheck::Marker(marker, version),
            expected,
            &header,
            &mut bytes,
            /* append_time */ None,
        )
    }

    /// Appends a batch from a producer whose transactions this log coordinates.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TransactionAborted`], without writing, if the batch would open a transaction that
    /// has no verification guard. Otherwise fails like [`Partition::append`].
    #[inline]
    pub(crate) fn append_verified(&self, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.append_builder(AppendOrigin::VerifiedClient, None, batch)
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
}

const INVALID_MARKER_PRODUCER: Error =
    Error::invalid_record("the producer id and epoch of a transaction marker must not be negative");
