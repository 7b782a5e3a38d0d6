//! A partition that this node stores, and its role in replication.

mod cluster_replica;
mod follower;
mod leader;
mod replicated_log;
mod work_queue;
mod write_health;

use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::partition::{AppendTicket, Partition};
use crate::types::LeaderEpoch;
use crate::util::sync::Notify;

pub(crate) use cluster_replica::{Assignment, ClusterReplica, ControllerQueues};
pub(crate) use leader::SessionLink;
pub(crate) use replicated_log::{Divergence, PartitionFetch, PartitionResponse};
pub(crate) use work_queue::{PartitionId, WorkQueue};

/// A local replica. In a standalone log it is always the leader, and a record is committed once it is durable.
#[derive(Debug)]
pub(crate) struct Replica {
    partition: Partition,
    changed: Notify,
    cluster: Option<Arc<ClusterReplica>>,
}

impl Replica {
    pub(crate) fn standalone(partition: Partition) -> Arc<Self> {
        let changed = Notify::default();
        // Only the fetches of Kafka clients wait for a standalone replica.
        if cfg!(feature = "wire") {
            let changed = changed.clone();
            partition.set_observer(Box::new(move || changed.notify()));
        }
        Arc::new(Self { partition, changed, cluster: None })
    }

    pub(crate) fn in_cluster(replica: Arc<ClusterReplica>) -> Arc<Self> {
        let partition = replica.partition().clone();
        let changed = replica.changed().clone();
        Arc::new(Self { partition, changed, cluster: Some(replica) })
    }

    pub(crate) fn cluster(&self) -> Option<&ClusterReplica> {
        self.cluster.as_deref()
    }

    #[inline]
    pub(crate) const fn partition(&self) -> &Partition {
        &self.partition
    }

    #[inline]
    pub(crate) const fn is_standalone(&self) -> bool {
        self.cluster.is_none()
    }

    /// Fails unless this replica is the leader, in the `expected` epoch if one is given.
    #[inline]
    pub(crate) fn check_leader(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        match self.cluster() {
            Some(replica) => replica.check_leader(expected),
            None => Ok(()),
        }
    }

    /// Fails unless this replica follows in the `expected` epoch and its high watermark keeps up with the leader's.
    pub(crate) fn check_readable_follower(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        match self.cluster() {
            Some(replica) => replica.check_readable_follower(expected),
            None => Ok(()),
        }
    }

    /// Fails unless this replica is the leader and its ISR is large enough to commit records.
    #[inline]
    pub(crate) fn check_min_isr(&self) -> Result<()> {
        match self.cluster() {
            Some(replica) => replica.check_min_isr(),
            None => Ok(()),
        }
    }

    /// Fails while the high watermark of a new leader may be below that of its predecessor (KIP-207).
    pub(crate) fn check_offsets_available(&self) -> Result<()> {
        match self.cluster() {
            Some(replica) => replica.check_offsets_available(),
            None => Ok(()),
        }
    }

    /// Returns `Ok` if an append was committed, an error if it failed, or `None` if it is still pending. In a cluster,
    /// the records may still be committed after an error.
    pub(crate) fn poll_committed(&self, ticket: AppendTicket) -> Option<Result<()>> {
        match self.cluster() {
            Some(replica) => replica.poll_committed(ticket),
            None => self.partition.poll_durable(ticket),
        }
    }

    /// Waits until [`Self::poll_committed`] has a result. A standalone replica syncs on the calling thread.
    pub(crate) async fn committed(&self, ticket: AppendTicket) -> Result<()> {
        if self.is_standalone() {
            return self.partition.wait_durable(ticket);
        }
        if self.partition.durable_offset() < ticket.end() {
            self.partition.request_flush();
        }
        self.changed.until(|| self.poll_committed(ticket)).await
    }

    /// Fires when the log start offset, the high watermark, the last stable offset, the role or the ISR
    /// changes, and when the replica fails or is repaired. A standalone replica needs the `wire` feature for this.
    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Returns the latest time at which this replica is known to have been the only leader, or `None` if there is no
    /// such time.
    pub(crate) fn leadership_confirmed_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        match self.cluster() {
            Some(replica) => replica.leadership_confirmed_at(now),
            None => Some(now),
        }
    }
}
