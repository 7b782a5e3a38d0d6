//! Appends transaction markers to the partitions that this node leads.
//!
//! Markers for `__consumer_offsets` are appended by the group coordinator, which tracks the partition's end offset and
//! must apply each marker to its pending offsets.

use std::sync::Arc;

use crate::clock::ClockReading;
use crate::coordinator::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::directory::replica::Replica;
use crate::error::Result;
use crate::group::coordinator::GroupCoordinator;
use crate::partition::AppendTicket;
use crate::types::LeaderEpoch;

/// The write of one transaction marker to a partition that this node leads.
#[derive(Clone)]
pub(crate) struct MarkerWrite {
    pub(super) replica: Arc<Replica>,
    leader_epoch: Option<LeaderEpoch>,
    pub(super) state: AppendState,
}

/// What has become of the marker's append. Whether the partition's log is durable or committed is a separate question.
#[derive(Clone)]
pub(super) enum AppendState {
    /// The group coordinator performs the append.
    Delegated(MarkerResponder),
    Appended(AppendTicket),
    /// Nothing was appended, because the marker has no transaction left to end. A batch with a later epoch is already
    /// in the log, or the partition is a read replica, which has rejected the transaction's records too.
    ///
    /// That later batch may not be committed yet, so [`MarkerWrite::wait_until_log_committed`] still waits.
    Obsolete,
}

impl MarkerWrite {
    /// Appends `marker`, or passes it to the group coordinator. If `leader_epoch` is given, the replica must lead in
    /// that epoch.
    pub(crate) fn start(
        groups: &GroupCoordinator,
        marker: TxnMarkerEntry,
        replica: &Arc<Replica>,
        leader_epoch: Option<LeaderEpoch>,
        now: ClockReading,
    ) -> Result<Self> {
        let partition = replica.partition();
        let delegated = groups.submit_marker(partition.name(), marker, now);
        let state = if let Some(responder) = delegated {
            AppendState::Delegated(responder)
        } else {
            match marker.write(replica, leader_epoch, now, |_, _| {})? {
                Some(ticket) => AppendState::Appended(ticket),
                None => AppendState::Obsolete,
            }
        };
        Ok(Self { replica: Arc::clone(replica), leader_epoch, state })
    }

    /// Starts a background sync of the log, which has the marker or the batch that made it obsolete. Does nothing if
    /// the group coordinator performs the append.
    pub(crate) fn request_flush(&self) {
        if !matches!(self.state, AppendState::Delegated(_)) {
            self.replica.partition().flusher().request_flush();
        }
    }

    /// Takes the result of a delegated append, if it is available.
    pub(super) fn poll_delegated(&mut self) -> Result<()> {
        let AppendState::Delegated(responder) = &self.state else { return Ok(()) };
        if let Some(result) = responder.try_take() {
            self.state = AppendState::Appended(result?);
        }
        Ok(())
    }

    /// Waits until the partition is committed up to its current log end offset.
    ///
    /// This also waits for an [obsolete](AppendState::Obsolete) marker. Suppose that the batch that made it obsolete is
    /// at offset 10, and that the high watermark is 8. A new leader could lack that batch. The transaction would then
    /// be open in its log, and would need the marker after all.
    pub(crate) async fn wait_until_log_committed(self) -> Result<()> {
        if let AppendState::Delegated(responder) = &self.state {
            responder.wait_async().await?;
        }
        let ticket = self.replica.partition().log_end_ticket();
        // Check that the leader epoch is unchanged. If it has changed, the log may have been truncated since the
        // append.
        self.replica.check_leader(self.leader_epoch)?;
        self.replica.committed(ticket).await
    }
}
