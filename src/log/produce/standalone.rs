//! A producer's route to a partition of a standalone log.

use crate::error::Result;
use crate::log::manager::local_topics::Route;
use crate::log::state_machine::ProducerIdentity;
use crate::partition::{AppendInfo, AppendTicket, BatchLimits, Partition};
use crate::record::builder::BatchBuilder;
use crate::types::{Offset, ProducerId};

/// A leader that is local and never changes, and whose records are committed once they are durable.
#[derive(Clone, Debug)]
pub(crate) struct StandaloneLeader(Partition);

impl StandaloneLeader {
    /// Returns the leader of a standalone log's partition, or `None` in a cluster.
    pub(crate) fn of(route: &Route) -> Option<Self> {
        let replica = route.replica.as_ref()?;
        if !replica.is_standalone() {
            return None;
        }
        Some(Self(replica.partition().clone()))
    }

    pub(crate) fn limits(&self) -> BatchLimits {
        BatchLimits::of(&self.0)
    }

    /// Appends a batch. A batch that starts a transaction is rejected unless [`Self::verify`] has succeeded.
    #[inline]
    pub(crate) fn append(&self, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.0.append_verified(batch)
    }

    /// Lets `producer` start a transaction in each partition, if `add_partitions` succeeds at the coordinator. A
    /// partition records this permission as a *verification guard* (KIP-890), which the transaction's marker clears.
    ///
    /// The guards are set before the coordinator is called. If they were set afterwards, the marker could arrive in
    /// between, and a guard would remain for a transaction that has ended.
    pub(crate) fn verify<'a>(
        leaders: impl Iterator<Item = &'a Self> + Clone,
        producer: ProducerIdentity,
        add_partitions: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        for leader in leaders.clone() {
            leader.0.begin_txn_verification(producer.id, producer.epoch);
        }
        let result = add_partitions();
        if result.is_err() {
            for leader in leaders {
                leader.0.cancel_txn_verification(producer.id, producer.epoch);
            }
        }
        result
    }

    /// Blocks until an append is durable. The calling thread performs the sync or shares one.
    pub(crate) fn wait_durable(&self, ticket: AppendTicket) -> Result<()> {
        self.0.wait_durable(ticket)
    }

    pub(crate) fn poll_durable(&self, ticket: AppendTicket) -> Option<Result<()>> {
        self.0.poll_durable(ticket)
    }

    pub(crate) fn has_producer(&self, id: ProducerId) -> bool {
        self.0.has_producer(id)
    }

    pub(crate) fn log_end_offset(&self) -> Offset {
        self.0.log_end_offset()
    }
}
