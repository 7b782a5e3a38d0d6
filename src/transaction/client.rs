//! Sends producers' requests to the coordinator of their transactional id, on this node or another.
//!
//! A parameter named `id` is a transactional id. The coordinator's *mode* delivers the requests: by a direct call in a
//! standalone log, and over the network in a cluster.
//!
//! Each transaction of a producer in this process has a *lease*, which shows the coordinator that the producer is
//! alive. The producer holds the lease from the transaction's first request until its end. A coordinator in this
//! process sees directly that the lease is held. For a coordinator on another node, a background task sends renewals.
//! If the coordinator sees neither for a whole lease period, the lease expires and the coordinator aborts the
//! transaction. Consumers thus need not wait for the much longer transaction timeout of a producer that has died.
//!
//! A *keep-alive* is unrelated to leases. The coordinator removes a transactional id that has been unused for
//! [`ID_EXPIRATION`], so this client periodically tells it which ids still have an open producer.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "wire")]
use super::admin::TransactionAdmin;
use super::coordinator::TransactionCoordinator;
use super::held_leases::HeldLease;
use super::request::{TxnCall, TxnRequest};
use super::verification::VerificationGuard;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::ClusterConfig;
use crate::coordinator::keep_alive::{KEEP_ALIVE_INTERVAL, KeepAlive, KeepAlives};
use crate::coordinator::runtime::shard_index;
use crate::directory::base_components::BaseComponents;
use crate::directory::local_topics::Topic;
#[cfg(doc)]
use crate::error::OtherError;
use crate::error::{Error, Result};
use crate::group::coordinator::TransactionVerifier;
use crate::partition::Partition;
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::runtime::environment::Environment;
use crate::runtime::executor::BoxFuture;
use crate::runtime::next_deadline::earlier;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::runtime::scheduler::Scheduler;
use crate::state_machine::ProducerIdentity;
use crate::transaction::state_machine::{
    ConnectionId, EXPIRY_GRACE_PERIOD, ID_EXPIRATION, REFRESH_AGE, Reply, validate_id, validate_timeout,
};
use crate::types::{TopicId, TopicPartition};

/// The period of a lease in a standalone log. The coordinator is in the same process, so a lease expires only if the
/// producer has dropped it without ending the transaction.
const STANDALONE_LEASE: Duration = Duration::from_secs(10);

// The state machine cannot import the interval between keep-alives, so its limits are checked here.
const _: () = assert!(
    KEEP_ALIVE_INTERVAL.as_millis() < EXPIRY_GRACE_PERIOD.as_millis(),
    "an id in use could expire after a load"
);
const _: () = assert!(
    REFRESH_AGE.as_millis() + KEEP_ALIVE_INTERVAL.as_millis() < ID_EXPIRATION.as_millis(),
    "an id in use could expire before its refresh"
);

/// The entry point for transaction requests, and the owner of this node's coordinator.
///
/// In a cluster, calls are retried until their deadline after [`Error::ConcurrentTransactions`] and after
/// routing errors, such as [`OtherError::NotCoordinator`]. In a standalone log, they do all their work on the
/// calling thread, and futures are ready on the first poll.
pub(crate) struct TransactionClient {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    coordinator: Arc<TransactionCoordinator>,
    keep_alives: KeepAlives,
}

impl TransactionClient {
    pub(crate) fn new(base: &BaseComponents, coordinator: Arc<TransactionCoordinator>) -> Self {
        let keep_alives = KeepAlives::new(KEEP_ALIVE_INTERVAL);
        Self { env: Arc::clone(&base.env), scheduler: Arc::clone(&base.scheduler), coordinator, keep_alives }
    }

    pub(crate) fn start(&self) {
        self.coordinator.mode().start(&self.coordinator);
    }

    /// Returns `true` if a call may wait for another node.
    pub(crate) fn waits_for_peers(&self) -> bool {
        self.coordinator.mode().waits_for_peers()
    }

    /// Waits for the markers of the prepared transaction of `id`, which this node must coordinate.
    #[cfg(all(test, not(loom)))]
    pub(crate) fn wait_for_markers(&self, id: &str) -> Result<()> {
        let mode = self.coordinator.mode();
        let context = mode.prepare_context(&self.coordinator, id)?;
        self.scheduler.block_on(mode.wait_for_markers(&self.coordinator, context, id))
    }

    /// Acquires a transactional id, after fencing its previous producer and aborting that producer's transaction.
    pub(crate) async fn acquire_id(
        &self,
        id: &str,
        timeout: Duration,
        deadline: MonotonicTime,
    ) -> Result<ProducerIdentity> {
        // Validate before sending, because some invalid values cannot be encoded in a request.
        validate_id(id)?;
        validate_timeout(timeout)?;
        let request = TxnRequest::InitProducerId { timeout, lease: Some(self.lease_period()), expected: None };
        expect_identity(self.call(id, request, deadline, /* attempts */ &mut 0).await?)
    }

    /// Blocks on [`Self::acquire_id`].
    #[cfg(all(test, not(loom)))]
    pub(crate) fn init_producer_id(&self, id: &str, timeout: Duration) -> Result<ProducerIdentity> {
        self.scheduler.block_on(self.acquire_id(id, timeout, self.env.api_deadline()))?
    }

    /// Returns the period of a transaction's lease. In a cluster, it equals a group member's session timeout. If a
    /// process that consumes and produces dies, its partitions are then reassigned at about the time when its
    /// transaction is aborted.
    pub(crate) fn lease_period(&self) -> Duration {
        self.env.cluster().map_or(STANDALONE_LEASE, ClusterConfig::member_session_timeout)
    }

    /// Keeps the lease of the transaction of `producer` from expiring until the result is dropped. Must be called
    /// before the transaction's first request.
    pub(crate) fn hold_lease(&self, id: &str, producer: ProducerIdentity) -> HeldLease {
        self.coordinator.hold_lease(id, producer)
    }

    /// Changes the timeout of the later transactions of `producer`, which must have none open.
    pub(crate) fn set_timeout(&self, id: &str, producer: ProducerIdentity, timeout: Duration) -> Result<()> {
        let request = TxnRequest::SetTimeout { producer, timeout };
        self.scheduler.block_on(self.call(id, request, self.env.api_deadline(), /* attempts */ &mut 0))??;
        Ok(())
    }

    /// Sends keep-alives for `id` until the result is dropped. A fenced producer needs this too: if the id expired, the
    /// coordinator would forget the fencing, and that producer could acquire the id again.
    pub(crate) fn keep_alive(&self, id: &str) -> KeepAlive {
        self.keep_alives.add(id, &self.scheduler)
    }

    /// Sends a keep-alive without waiting. Its result is ignored, because many more follow before the id can expire.
    fn send_keep_alive(&self, id: String) {
        if !self.waits_for_peers() {
            // In a standalone log, an ordinary call would make the scheduler's thread wait for a sync.
            self.coordinator.submit_detached(&id, TxnRequest::KeepAlive);
            return;
        }
        let coordinator = Arc::clone(&self.coordinator);
        let deadline = self.env.api_deadline();
        self.scheduler.executor().spawn_detached(Box::pin(async move {
            let call = TxnCall { id: &id, request: TxnRequest::KeepAlive, deadline, attempts: &mut 0 };
            let _ = coordinator.mode().call(&coordinator, call).await;
        }));
    }

    /// Returns a new producer id and epoch for `producer`, unless another producer has acquired the transactional id
    /// (KIP-360).
    pub(crate) fn reinitialize(
        &self,
        id: &str,
        timeout: Duration,
        producer: ProducerIdentity,
    ) -> Result<ProducerIdentity> {
        // Try an abort first, because it also bumps the epoch and is safe to retry. A reloaded coordinator can
        // recognize a retried abort from its log, but cannot distinguish a retried `InitProducerId` from one sent by a
        // fenced producer.
        let aborted = self.end_transaction(id, producer, TransactionResult::Aborted);
        let was_rejected = aborted.as_ref().is_err_and(is_rejection);
        if !was_rejected {
            return aborted;
        }
        let request =
            TxnRequest::InitProducerId { timeout, lease: Some(self.lease_period()), expected: Some(producer) };
        self.request_identity(id, request, self.env.api_deadline(), /* attempts */ &mut 0)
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

    /// Confirms that partitions which this node leads are part of the producer's transaction, and lets the producer
    /// start the transaction in them (KIP-890). With [`TransactionVersion::V2`], adds them to the transaction.
    pub(crate) async fn verify_for_append<'a>(
        &self,
        id: &str,
        producer: ProducerIdentity,
        partitions: &'a [(TopicId, &'a Partition)],
        version: TransactionVersion,
        deadline: MonotonicTime,
    ) -> Result<VerificationGuard<'a>> {
        // The guard allows the producer to start a transaction in the partitions, until a transaction marker clears it.
        // Set it before the coordinator is called. If it were set afterwards, the marker could arrive in between, and
        // the guard would remain for a transaction that has ended.
        let guard = VerificationGuard::set(partitions, producer);
        let mut names = Vec::with_capacity(partitions.len());
        for (topic_id, partition) in partitions {
            names.push((*topic_id, partition.name().clone()));
        }
        let request = match version {
            TransactionVersion::V1 => TxnRequest::VerifyPartitions { producer, partitions: &names },
            TransactionVersion::V2 => TxnRequest::AddPartitions { producer, partitions: &names },
        };
        self.call(id, request, deadline, /* attempts */ &mut 0).await?;
        Ok(guard)
    }

    /// Runs a request on this node's coordinator, without retries. Fails if another node coordinates `id`.
    /// `connection` is set if the request came straight from a Kafka producer.
    pub(crate) async fn call_local(
        &self,
        connection: Option<ConnectionId>,
        id: &str,
        request: TxnRequest<'_>,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        self.coordinator.handle_from(connection, id, request, None, deadline).await
    }

    #[cfg(feature = "wire")]
    pub(crate) fn admin(&self) -> TransactionAdmin<'_> {
        TransactionAdmin { env: &self.env, coordinator: &self.coordinator }
    }

    /// Returns `__transaction_state`, which is created if necessary, and the index of the partition that stores `id`.
    pub(crate) async fn state_partition(&self, id: &str, deadline: MonotonicTime) -> Result<(Arc<Topic>, u32)> {
        let topic = self.coordinator.runtime().state_topic(deadline).await?;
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
    /// A commit that may have taken effect fails only with [`Error::CommitOutcomeUnknown`].
    pub(crate) fn end_transaction(
        &self,
        id: &str,
        producer: ProducerIdentity,
        outcome: TransactionResult,
    ) -> Result<ProducerIdentity> {
        let mut attempts = 0;
        let deadline = self.env.api_deadline();
        let request = TxnRequest::EndTxn { producer, outcome };
        let mut result = self.request_identity(id, request, deadline, &mut attempts);
        // A failed write makes the coordinator reload its state from the log, so one retry may succeed.
        if result.as_ref().is_err_and(is_storage_failure) {
            result = self.request_identity(id, request, deadline, &mut attempts);
        }
        match result {
            Err(error) if outcome == TransactionResult::Committed && !proves_commit_failed(&error, attempts) => {
                Err(Error::CommitOutcomeUnknown { cause: Arc::new(error) })
            }
            result => result,
        }
    }

    /// Aborts the producer's transaction, unless it has ended. Later transactions have other epochs and are not
    /// affected.
    pub(crate) async fn abort_if_open(&self, id: &str, producer: ProducerIdentity) -> Result<()> {
        let request = TxnRequest::EndTxn { producer, outcome: TransactionResult::Aborted };
        match self.call(id, request, self.env.api_deadline(), /* attempts */ &mut 0).await {
            Err(error) if !is_rejection(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Blocks on [`Self::call`], for a request whose reply is a producer id and epoch.
    fn request_identity(
        &self,
        id: &str,
        request: TxnRequest<'_>,
        deadline: MonotonicTime,
        attempts: &mut u64,
    ) -> Result<ProducerIdentity> {
        let reply = self.scheduler.block_on(self.call(id, request, deadline, attempts))?;
        expect_identity(reply?)
    }

    /// Runs a request, and counts in `attempts` how often it was sent.
    pub(crate) async fn call(
        &self,
        id: &str,
        request: TxnRequest<'_>,
        deadline: MonotonicTime,
        attempts: &mut u64,
    ) -> Result<Reply> {
        self.coordinator.mode().call(&self.coordinator, TxnCall { id, request, deadline, attempts }).await
    }
}

impl fmt::Debug for TransactionClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionClient").finish_non_exhaustive()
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
        Box::pin(async move {
            let result = self.add_partitions_async(transactional_id, producer, partitions, deadline).await;
            // Return the error of the last attempt instead of the timeout that wraps it. The producer needs that error
            // to tell whether its batch may have been written.
            result.map_err(|error| error.last_attempt().clone())
        })
    }
}

impl ScheduledTask for TransactionClient {
    fn deadline(&self) -> Option<MonotonicTime> {
        earlier(self.keep_alives.deadline(), self.coordinator.runtime().deadline())
    }

    fn run(&self, now: ClockReading) {
        for id in self.keep_alives.take_due(now.monotonic) {
            if self.env.check_open().is_ok() {
                self.send_keep_alive(id);
            }
        }
        self.coordinator.run_timers(now);
    }

    fn fail(&self, error: &Error) {
        self.coordinator.runtime().fail_all(error);
    }
}

/// Returns `true` if the coordinator refused a request because of the state of its transactional id.
const fn is_rejection(error: &Error) -> bool {
    matches!(
        error,
        Error::ProducerFenced { .. }
            | Error::InvalidProducerIdMapping { .. }
            | Error::TransactionTimedOut { .. }
            | Error::TransactionAborted
            | Error::InvalidTransactionState { .. }
    )
}

/// Returns `true` if a commit that was sent `attempts` times and ended with `error` has certainly not taken effect.
const fn proves_commit_failed(error: &Error, attempts: u64) -> bool {
    // Suppose that the first attempt commits, but its reply is lost. Another producer then acquires the transactional
    // id, and the coordinator forgets the result. It rejects the second attempt, although the transaction is committed.
    let has_lost_id = matches!(error, Error::ProducerFenced { .. } | Error::InvalidProducerIdMapping { .. });
    if has_lost_id && attempts > 1 {
        return false;
    }
    is_rejection(error)
}

/// Returns `true` if the coordinator failed to write its state.
fn is_storage_failure(error: &Error) -> bool {
    matches!(
        error,
        Error::Io { .. } | Error::LogChanged { .. } | Error::Poisoned { .. } | Error::LogEndOffsetMismatch { .. }
    )
}

pub(crate) const fn expect_identity(reply: Reply) -> Result<ProducerIdentity> {
    match reply {
        Reply::Identity(identity) => Ok(identity),
        _ => Err(Error::Internal { reason: "the coordinator did not return a producer id and epoch" }),
    }
}
