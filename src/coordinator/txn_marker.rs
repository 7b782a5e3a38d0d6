//! Appends a commit or abort marker to one partition.
//!
//! In a cluster, a partition rejects the marker if it has seen a higher coordinator epoch.
//!
//! A standalone log (one without a cluster) has only one coordinator per transactional id, so a partition with a higher
//! coordinator epoch must have been copied from another log. The marker is then written with that higher epoch. If the
//! marker were rejected, the transaction would never end, and would block read-committed consumers.
//!
//! A marker must end only its own transaction. After a power loss, an unsynced partition can keep the records of an
//! aborted transaction but lose its marker and everything after it. Before the producer's next marker is appended, that
//! hanging transaction is aborted, so that the marker does not commit it.

use std::sync::Arc;

use crate::clock::ClockReading;
use crate::directory::replica::Replica;
use crate::error::{Error, Result, TierProblem};
use crate::partition::{AppendInfo, AppendTicket};
use crate::record::control::{EndTxnMarker, TransactionResult, TransactionVersion};
use crate::runtime::completion::Completion;
use crate::state_machine::ProducerIdentity;
use crate::types::{LeaderEpoch, ProducerEpoch};

/// The content of a transaction's markers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TxnMarkerEntry {
    pub(crate) producer: ProducerIdentity,
    pub(crate) result: TransactionResult,
    pub(crate) version: TransactionVersion,
    pub(crate) coordinator_epoch: LeaderEpoch,
}

/// Delivers the result of a marker write by the group coordinator. The marker counts once the ticket is committed.
pub(crate) type MarkerResponder = Arc<Completion<Result<AppendTicket>>>;

impl TxnMarkerEntry {
    /// Appends the marker, after aborting any earlier hanging transaction of the producer. Calls `on_append` for each
    /// marker. If `leader_epoch` is given, this node must be the partition's leader in that epoch.
    ///
    /// Returns the ticket to pass to `Flusher::wait_durable`, or `None` if the partition needs no marker.
    pub(crate) fn write(
        self,
        replica: &Replica,
        leader_epoch: Option<LeaderEpoch>,
        now: ClockReading,
        mut on_append: impl FnMut(&AppendInfo<'_>, TransactionResult),
    ) -> Result<Option<AppendTicket>> {
        let partition = replica.partition();
        if self.version == TransactionVersion::V2
            && let Some(open_epoch) = partition.open_transaction_epoch(self.producer.id)
        {
            // With KIP-890, the open transaction's own marker would have the next epoch. If this marker has an even
            // higher epoch, it belongs to a later transaction.
            let abort_epoch = ProducerEpoch(open_epoch.0.saturating_add(1));
            if abort_epoch < self.producer.epoch {
                let appended = self.append(replica, leader_epoch, TransactionResult::Aborted, abort_epoch, now)?;
                on_append(&appended, TransactionResult::Aborted);
            }
        }
        match self.append(replica, leader_epoch, self.result, self.producer.epoch, now) {
            Ok(appended) => {
                on_append(&appended, self.result);
                Ok(Some(appended.ticket()))
            }
            // `ProducerFenced`: the partition has seen a later producer epoch or a later transaction, so this marker is
            // obsolete. `NotOwner`: the partition only reads what another log uploads, so it has rejected the
            // transaction's records too.
            Err(Error::ProducerFenced { .. } | Error::Tier { problem: TierProblem::NotOwner, .. }) => Ok(None),
            // In a standalone log, `append` returns this error only if the producer has no open transaction, so there
            // is nothing to end.
            Err(Error::CoordinatorFenced { .. }) if !partition.is_replicated() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Appends one marker. If a standalone log's partition has a higher coordinator epoch and the transaction is still
    /// open, retries with that epoch.
    fn append(
        self,
        replica: &Replica,
        leader_epoch: Option<LeaderEpoch>,
        result: TransactionResult,
        producer_epoch: ProducerEpoch,
        now: ClockReading,
    ) -> Result<AppendInfo<'_>> {
        let partition = replica.partition();
        let producer_id = self.producer.id;
        let mut marker = EndTxnMarker {
            result,
            producer_id,
            producer_epoch,
            coordinator_epoch: self.coordinator_epoch.0,
            timestamp: now.wall,
        };
        match replica.append_marker(&marker, self.version, leader_epoch) {
            Err(Error::CoordinatorFenced { current, .. })
                if !partition.is_replicated() && partition.open_transaction_epoch(producer_id).is_some() =>
            {
                marker.coordinator_epoch = current;
                replica.append_marker(&marker, self.version, leader_epoch)
            }
            other => other,
        }
    }
}
