//! A partition that this node stores, and its role in replication.

use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::partition::{AppendTicket, Partition};
use crate::sync::Notify;
use crate::types::LeaderEpoch;

/// A local replica. In a standalone log it is always the leader, and a record is committed once it is durable.
#[derive(Debug)]
pub(crate) struct Replica {
    partition: Partition,
    changed: Notify,
}

impl Replica {
    pub(crate) fn standalone(partition: Partition) -> Arc<Self> {
        Arc::new(Self { partition, changed: Notify::default() })
    }

    #[inline]
    pub(crate) const fn partition(&self) -> &Partition {
        &self.partition
    }

    #[inline]
    pub(crate) const fn is_standalone(&self) -> bool {
        true
    }

    /// Fails unless this replica is the leader, in the `expected` epoch if one is given.
    pub(crate) fn check_leader(&self, _expected: Option<LeaderEpoch>) -> Result<()> {
        Ok(())
    }

    /// Fails if the ISR is too small to commit records.
    pub(crate) fn check_min_isr(&self) -> Result<()> {
        Ok(())
    }

    /// Fails while the high watermark of a new leader may be below that of its predecessor (KIP-207).
    pub(crate) fn check_offsets_available(&self) -> Result<()> {
        Ok(())
    }

    /// Returns whether an append was committed, or `None` if that is not decided yet.
    pub(crate) fn poll_committed(&self, ticket: AppendTicket) -> Option<Result<()>> {
        self.partition.poll_durable(ticket)
    }

    /// Waits until [`Self::poll_committed`] has a result. A standalone replica syncs on the calling thread.
    pub(crate) async fn committed(&self, ticket: AppendTicket) -> Result<()> {
        self.partition.wait_durable(ticket)
    }

    /// In a cluster, fires when the high watermark, the last stable offset, the role or the health changes.
    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Returns the latest time at which no other node can have been the leader, if any is known.
    pub(crate) fn leadership_confirmed_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        Some(now)
    }
}
