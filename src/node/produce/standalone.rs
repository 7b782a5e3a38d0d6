//! A producer's access to a partition of a standalone log.

use crate::clock::MonotonicTime;
use crate::directory::local_topics::Route;
use crate::error::{Error, Result};
use crate::partition::{
    AppendCondition, AppendInfo, AppendOrigin, AppendPreconditions, AppendTicket, BatchLimits, Partition, WeakPartition,
};
use crate::record::builder::BatchBuilder;
use crate::record::control::TransactionVersion;
use crate::state_machine::ProducerIdentity;
use crate::transaction::client::TransactionClient;
use crate::types::{LeaderEpoch, Offset, ProducerId, TopicId, TopicPartition};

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

    pub(crate) fn downgrade(&self) -> WeakLeader {
        WeakLeader(self.0.downgrade())
    }

    pub(crate) fn limits(&self) -> BatchLimits {
        BatchLimits::of(&self.0)
    }

    /// Appends a batch. A batch that starts a transaction is rejected unless [`Self::verify`] has succeeded.
    #[inline]
    pub(crate) fn append(&self, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        self.0.append_builder(AppendOrigin::VerifiedClient, None, batch)
    }

    /// Appends the batch of an appender.
    pub(crate) fn append_if(&self, condition: AppendCondition, batch: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        let preconditions = AppendPreconditions { condition: Some(condition), ..AppendPreconditions::default() };
        match self.0.seal_and_append(batch, AppendOrigin::VerifiedClient, preconditions) {
            Err(Error::LogEndOffsetMismatch { expected, actual }) => {
                // The log has records that the appender did not expect. Make them durable, and thus visible, so that
                // the application can read them when it handles the conflict.
                self.0.flusher().wait_durable(self.0.log_end_ticket())?;
                Err(Error::AppendConflict { partition: self.0.name().clone(), expected, log_end_offset: actual })
            }
            result => result,
        }
    }

    /// Adds the partitions of `leaders` to the producer's transaction. Each partition then accepts the producer's
    /// transactional batches until the transaction's commit or abort marker arrives.
    pub(crate) async fn verify(
        leaders: &[(TopicId, &Self)],
        transactions: &TransactionClient,
        id: &str,
        producer: ProducerIdentity,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let mut partitions = Vec::with_capacity(leaders.len());
        for (topic_id, leader) in leaders {
            partitions.push((*topic_id, &leader.0));
        }
        let guard = transactions.verify_for_append(id, producer, &partitions, TransactionVersion::V2, deadline).await?;
        guard.keep_until_marker();
        Ok(())
    }

    /// Blocks until an append is durable. The calling thread performs the sync or shares one.
    pub(crate) fn wait_durable(&self, ticket: AppendTicket) -> Result<()> {
        self.0.flusher().wait_durable(ticket)
    }

    /// Returns the result of `wait_durable`, or `None` if that call would block.
    pub(crate) fn poll_durable(&self, ticket: AppendTicket) -> Option<Result<()>> {
        self.0.flusher().poll_durable(ticket)
    }

    /// Blocks until everything appended so far is synced.
    pub(crate) fn sync(&self) -> Result<()> {
        self.0.sync_log()
    }

    /// Returns whether the partition was reopened after the append, and recovery has kept the appended records.
    pub(crate) fn was_recovered(&self, ticket: AppendTicket) -> bool {
        self.0.flusher().was_recovered(ticket)
    }

    /// Returns the current leader epoch, unless the append may have been lost.
    pub(crate) fn epoch_if_kept(&self, ticket: AppendTicket) -> Option<LeaderEpoch> {
        // Read the epoch before the check. If the append is lost after the check, the partition then starts a later
        // epoch than the one that is returned.
        let epoch = self.0.leader_epoch();
        let was_reset = ticket.is_independent_of(self.0.log_end_ticket());
        let is_kept = !was_reset || self.0.flusher().was_recovered(ticket);
        is_kept.then_some(epoch)
    }

    pub(crate) fn name(&self) -> &TopicPartition {
        self.0.name()
    }

    pub(crate) fn has_producer(&self, id: ProducerId) -> bool {
        self.0.has_producer(id)
    }

    pub(crate) fn log_end_offset(&self) -> Offset {
        self.0.log_end_offset()
    }
}

/// A [`StandaloneLeader`] that does not keep a deleted partition in memory.
#[derive(Clone)]
pub(crate) struct WeakLeader(WeakPartition);

impl WeakLeader {
    pub(crate) fn upgrade(&self) -> Option<StandaloneLeader> {
        self.0.upgrade().map(StandaloneLeader)
    }
}
