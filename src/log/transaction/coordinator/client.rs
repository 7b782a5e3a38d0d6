//! Sends producers' requests to the coordinator of their transactional id, on this node or another.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::request::TxnRequest;
use super::standalone::StandaloneCoordinator;
use crate::clock::{ClockReading, MonotonicTime};
#[cfg(doc)]
use crate::error::ProtocolError;
use crate::error::{Error, Result, TransactionError};
#[cfg(feature = "wire")]
use crate::log::coordinator::runtime::shard_index;
use crate::log::group::coordinator::TransactionVerifier;
#[cfg(feature = "wire")]
use crate::log::manager::local_topics::Topic;
use crate::log::runtime::environment::Environment;
use crate::log::runtime::executor::BoxFuture;
use crate::log::runtime::scheduled_task::ScheduledTask;
use crate::log::runtime::scheduler::Scheduler;
use crate::log::state_machine::ProducerIdentity;
use crate::log::transaction::state_machine::{Reply, validate_id, validate_timeout};
use crate::record::control::TransactionResult;
use crate::types::{TopicId, TopicPartition};
use crate::util::sync::Notify;
use crate::util::trace;

/// The entry point for transaction requests, and the owner of this node's coordinator.
///
/// In a cluster, calls are retried until their deadline after [`TransactionError::ConcurrentTransactions`] and after
/// routing errors, such as [`ProtocolError::NotCoordinator`]. In a standalone log, they do all their work on the
/// calling thread, and futures are ready on the first poll.
pub(crate) struct TransactionClient {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    coordinator: Coordinator,
    /// The number of unfinished calls to [`Self::abort_in_background`].
    pending_aborts: AtomicUsize,
    abort_finished: Notify,
}

/// This node's transaction coordinator.
pub(crate) enum Coordinator {
    Standalone(StandaloneCoordinator),
    Cluster(Box<dyn ClusterTransactions>),
}

/// This node's coordinator in a cluster, and its access to those on the other nodes.
pub(crate) trait ClusterTransactions: ScheduledTask {
    /// Starts to load the shards that this node leads, and to serve other nodes.
    fn start(&self);

    /// Runs a request on the coordinator of `id`, and counts in `attempts` how often it was sent.
    fn call<'a>(
        &'a self,
        id: &'a str,
        request: TxnRequest<'a>,
        deadline: MonotonicTime,
        attempts: &'a mut u64,
    ) -> BoxFuture<'a, Result<Reply>>;

    /// Runs a request on this node's coordinator, without retries.
    #[cfg(feature = "wire")]
    fn call_local<'a>(
        &'a self,
        id: &'a str,
        request: TxnRequest<'a>,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<Reply>>;

    /// Returns the state topic, which is created if necessary.
    #[cfg(feature = "wire")]
    fn state_topic(&self, deadline: MonotonicTime) -> BoxFuture<'_, Result<Arc<Topic>>>;
}

impl TransactionClient {
    pub(crate) fn new(env: Arc<Environment>, scheduler: Arc<Scheduler>, coordinator: Coordinator) -> Self {
        Self { env, scheduler, coordinator, pending_aborts: AtomicUsize::new(0), abort_finished: Notify::default() }
    }

    pub(crate) fn start(&self) {
        match &self.coordinator {
            Coordinator::Standalone(coordinator) => coordinator.start(),
            Coordinator::Cluster(coordinator) => coordinator.start(),
        }
    }

    const fn is_in_cluster(&self) -> bool {
        matches!(self.coordinator, Coordinator::Cluster(_))
    }

    #[cfg(all(test, not(loom)))]
    pub(crate) fn standalone(&self) -> &StandaloneCoordinator {
        let Coordinator::Standalone(coordinator) = &self.coordinator else { panic!("the node is in a cluster") };
        coordinator
    }

    /// Acquires a transactional id, after fencing its previous producer and aborting that producer's transaction.
    pub(crate) fn init_producer_id(&self, id: &str, timeout: Duration) -> Result<ProducerIdentity> {
        if self.is_in_cluster() {
            // Validate before sending, because some invalid values cannot be encoded in a request.
            validate_id(id)?;
            validate_timeout(timeout)?;
        }
        expect_identity(self.call_blocking(id, TxnRequest::InitProducerId { timeout, expected: None })?)
    }

    /// Returns a new producer id and epoch for `producer`, unless another producer has acquired the transactional id
    /// (KIP-360).
    pub(crate) fn reinitialize(
        &self,
        id: &str,
        timeout: Duration,
        producer: ProducerIdentity,
    ) -> Result<ProducerIdentity> {
        // In a cluster, try an abort first, because it also bumps the epoch and is safe to retry. A new coordinator can
        // recognize a retried abort from its log, but cannot distinguish a retried `InitProducerId` from one sent by a
        // fenced producer.
        if self.is_in_cluster() {
            match self.end_transaction(id, producer, TransactionResult::Aborted) {
                Err(error) if is_rejection(&error) => {}
                result => return result,
            }
        }
        expect_identity(self.call_blocking(id, TxnRequest::InitProducerId { timeout, expected: Some(producer) })?)
    }

    /// Adds partitions to the producer's transaction. This is idempotent and fails once the transaction has ended, so
    /// it also verifies the transaction (KIP-890).
    pub(crate) async fn add_partitions_async(
        &self,
        id: &str,
        producer: ProducerIdentity,
        partitions: &[(TopicId, TopicPartition)],
        deadline: MonotonicTime,
    ) -> Result<()> {
        let request = TxnRequest::AddPartitions { producer, partitions };
        self.call(id, request, deadline, /* attempts */ &mut 0).await?;
        Ok(())
    }

    /// Checks that the producer's transaction is ongoing and includes the partitions. Producers that predate KIP-890
    /// add their partitions themselves.
    pub(crate) async fn verify_partitions(
        &self,
        id: &str,
        producer: ProducerIdentity,
        partitions: &[(TopicId, TopicPartition)],
        deadline: MonotonicTime,
    ) -> Result<()> {
        let request = TxnRequest::VerifyPartitions { producer, partitions };
        self.call(id, request, deadline, /* attempts */ &mut 0).await?;
        Ok(())
    }

    /// Runs a request on this node's coordinator, without retries. Fails if another node coordinates `id`.
    #[cfg(feature = "wire")]
    pub(crate) async fn call_local(&self, id: &str, request: TxnRequest<'_>, deadline: MonotonicTime) -> Result<Reply> {
        match &self.coordinator {
            Coordinator::Standalone(coordinator) => coordinator.handle(id, request),
            Coordinator::Cluster(coordinator) => coordinator.call_local(id, request, deadline).await,
        }
    }

    /// Returns the state topic, which is created if necessary, and the index of the partition that stores `id`.
    #[cfg(feature = "wire")]
    pub(crate) async fn state_partition(&self, id: &str, deadline: MonotonicTime) -> Result<(Arc<Topic>, u32)> {
        let topic = match &self.coordinator {
            Coordinator::Standalone(coordinator) => coordinator.runtime().state_topic(deadline).await?,
            Coordinator::Cluster(coordinator) => coordinator.state_topic(deadline).await?,
        };
        let index = shard_index(id, topic.routes.len());
        Ok((topic, index))
    }

    /// Blocks on [`Self::add_partitions_async`].
    pub(crate) fn add_partitions(
        &self,
        id: &str,
        producer: ProducerIdentity,
        partitions: &[(TopicId, TopicPartition)],
    ) -> Result<()> {
        self.scheduler.block_on(self.add_partitions_async(id, producer, partitions, self.env.api_deadline()))?
    }

    /// Commits or aborts the producer's transaction, and returns its identity for the next one.
    ///
    /// In a cluster, a commit that may have taken effect fails only with [`Error::CommitOutcomeUnknown`].
    pub(crate) fn end_transaction(
        &self,
        id: &str,
        producer: ProducerIdentity,
        outcome: TransactionResult,
    ) -> Result<ProducerIdentity> {
        let mut attempts = 0;
        let call = self.call(id, TxnRequest::EndTxn { producer, outcome }, self.env.api_deadline(), &mut attempts);
        let result = self.scheduler.block_on(call).and_then(|reply| expect_identity(reply?));
        if !self.is_in_cluster() || outcome == TransactionResult::Aborted {
            return result;
        }
        let Err(error) = result else { return result };
        // An earlier attempt may have committed before another producer acquired the transactional id. The coordinator
        // then no longer knows that result, so its rejection does not prove that the commit failed.
        let may_hide_commit = attempts > 1
            && matches!(
                error,
                Error::ProducerFenced { .. } | Error::Transaction(TransactionError::InvalidProducerIdMapping { .. })
            );
        if is_rejection(&error) && !may_hide_commit {
            return Err(error);
        }
        Err(Error::CommitOutcomeUnknown { cause: Arc::new(error) })
    }

    /// Starts to abort the producer's transaction. Later transactions have other epochs and are not affected.
    pub(crate) fn abort_in_background(self: &Arc<Self>, id: String, producer: ProducerIdentity) {
        let this = Arc::clone(self);
        self.pending_aborts.fetch_add(1, Ordering::AcqRel);
        let abort = async move {
            let request = TxnRequest::EndTxn { producer, outcome: TransactionResult::Aborted };
            let result = this.call(&id, request, this.env.api_deadline(), /* attempts */ &mut 0).await;
            if let Err(error) = result
                && !is_rejection(&error)
            {
                trace::warn(this.env.directory(), || format!("failed to abort a dropped transaction of {id}: {error}"));
            }
            this.pending_aborts.fetch_sub(1, Ordering::AcqRel);
            this.abort_finished.notify();
        };
        self.scheduler.executor().spawn(abort).detach();
    }

    fn call_blocking(&self, id: &str, request: TxnRequest<'_>) -> Result<Reply> {
        self.scheduler.block_on(self.call(id, request, self.env.api_deadline(), /* attempts */ &mut 0))?
    }

    /// Runs a request. In a cluster, counts in `attempts` how often it was sent.
    async fn call(
        &self,
        id: &str,
        request: TxnRequest<'_>,
        deadline: MonotonicTime,
        attempts: &mut u64,
    ) -> Result<Reply> {
        match &self.coordinator {
            Coordinator::Standalone(coordinator) => coordinator.handle(id, request),
            Coordinator::Cluster(coordinator) => coordinator.call(id, request, deadline, attempts).await,
        }
    }
}

impl TransactionVerifier for TransactionClient {
    fn verify<'a>(
        &'a self,
        transactional_id: &'a str,
        producer: ProducerIdentity,
        partitions: &'a [(TopicId, TopicPartition)],
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.add_partitions_async(transactional_id, producer, partitions, deadline))
    }
}

impl ScheduledTask for TransactionClient {
    fn deadline(&self) -> Option<MonotonicTime> {
        match &self.coordinator {
            Coordinator::Standalone(coordinator) => coordinator.deadline(),
            Coordinator::Cluster(coordinator) => coordinator.deadline(),
        }
    }

    fn run(&self, now: ClockReading) {
        match &self.coordinator {
            Coordinator::Standalone(coordinator) => coordinator.run(now),
            Coordinator::Cluster(coordinator) => coordinator.run(now),
        }
    }

    fn fail(&self, error: &Error) {
        match &self.coordinator {
            Coordinator::Standalone(coordinator) => coordinator.fail(error),
            Coordinator::Cluster(coordinator) => coordinator.fail(error),
        }
    }

    /// Waits for the aborts of dropped transactions, which would otherwise block `read_committed` consumers until the
    /// transaction timeout.
    fn drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.abort_finished.until(|| (self.pending_aborts.load(Ordering::Acquire) == 0).then_some(())))
    }
}

/// Returns `true` if the coordinator refused a request because of the state of its transactional id.
const fn is_rejection(error: &Error) -> bool {
    matches!(
        error,
        Error::ProducerFenced { .. }
            | Error::Transaction(
                TransactionError::InvalidProducerIdMapping { .. }
                    | TransactionError::TransactionTimedOut { .. }
                    | TransactionError::TransactionAborted
                    | TransactionError::InvalidTransactionState { .. }
            )
    )
}

pub(crate) const fn expect_identity(reply: Reply) -> Result<ProducerIdentity> {
    match reply {
        Reply::Identity(identity) => Ok(identity),
        _ => Err(Error::Internal { reason: "the coordinator did not return a producer id and epoch" }),
    }
}
