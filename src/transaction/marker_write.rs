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
    pub(super) state: WriteState,
}

#[derive(Clone)]
pub(super) enum WriteState {
    /// The group coordinator performs the append.
    Delegated(MarkerResponder),
    Appended(AppendTicket),
    /// The partition has seen a later epoch, and needs no marker.
    Skipped,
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
            WriteState::Delegated(responder)
        } else {
            let ticket = marker.write(replica, leader_epoch, now, |_, _| {})?;
            WriteState::after_append(ticket)
        };
        Ok(Self { replica: Arc::clone(replica), leader_epoch, state })
    }

    /// Starts the sync of an appended marker in the background.
    pub(crate) fn request_flush(&self) {
        if !matches!(self.state, WriteState::Delegated(_)) {
            self.replica.partition().flusher().request_flush();
        }
    }

    /// Takes the result of a delegated append, if it is available.
    pub(super) fn poll_delegated(&mut self) -> Result<()> {
        let WriteState::Delegated(responder) = &self.state else { return Ok(()) };
        if let Some(result) = responder.try_take() {
            self.state = WriteState::Appended(result?);
        }
        Ok(())
    }

    /// Waits until the partition is committed up to its current log end offset. This is necessary even if nothing was
    /// appended because the partition already has this marker or a newer producer epoch: that earlier batch may not be
    /// committed yet.
    pub(crate) async fn committed(self) -> Result<()> {
        if let WriteState::Delegated(responder) = &self.state {
            responder.wait_async().await?;
        }
        let ticket = self.replica.partition().log_end_ticket();
        // Check that the leader epoch is unchanged. If it has changed, the log may have been truncated since the
        // append.
        self.replica.check_leader(self.leader_epoch)?;
        self.replica.committed(ticket).await
    }
}

impl WriteState {
    const fn after_append(ticket: Option<AppendTicket>) -> Self {
        match ticket {
            Some(ticket) => Self::Appended(ticket),
            None => Self::Skipped,
        }
    }
}
