//! The transaction coordinator of a node. It serves the shards whose partitions this node leads.
//!
//! A producer gets its reply once the record with the decision (commit or abort) is below the high watermark of that
//! partition. The coordinator then sends the markers, and completes the transaction. If the coordinator stops before
//! that, whichever node loads the shard next sends the markers again.
//!
//! The coordinator also aborts a transaction that exceeds its timeout, or whose *lease* expires. Only the transactions
//! of this crate's producers have a lease, which the producer's process renews for as long as it runs the transaction.

use std::sync::Arc;
use std::time::Duration;

use super::context::{PendingMarkers, TransactionContext};
use super::held_leases::{HeldLease, HeldLeases};
use super::request::{TxnCall, TxnRequest};
use super::state_machine::{Command, ConnectionId, Reply};
use crate::clock::{ClockReading, MonotonicTime};
use crate::controller::producer_ids::ProducerIdManager;
use crate::coordinator::runtime::CoordinatorRuntime;
use crate::coordinator::shard_driver::Responder;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::directory::base_components::BaseComponents;
use crate::error::{Error, Result};
use crate::record::control::TransactionResult;
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, Executor, Task};
use crate::state_machine::{CoordinatorShard as _, ProducerIdentity};
use crate::types::{LeaderEpoch, TopicPartition};
use crate::util::sync::Mutex;

/// The longest that a request waits for metadata or for the previous transaction. The client must then retry it.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// The number of times that a request waits for the markers of the previous transaction.
const MAX_MARKER_WAITS: usize = 3;

/// Handles requests, and performs the actions that the loaded shards request: writing markers, timing out transactions
/// and expiring transactional ids.
pub(crate) struct TransactionCoordinator {
    env: Arc<Environment>,
    executor: Arc<Executor>,
    producer_ids: Arc<ProducerIdManager>,
    runtime: Arc<CoordinatorRuntime<TransactionContext>>,
    mode: Box<dyn TransactionMode>,
    held_leases: Arc<HeldLeases>,
}

impl TransactionCoordinator {
    pub(crate) fn new(
        base: &BaseComponents,
        producer_ids: Arc<ProducerIdManager>,
        runtime: Arc<CoordinatorRuntime<TransactionContext>>,
        mode: Box<dyn TransactionMode>,
    ) -> Arc<Self> {
        let executor = Arc::clone(base.scheduler.executor());
        Arc::new(Self {
            env: Arc::clone(&base.env),
            executor,
            producer_ids,
            runtime,
            mode,
            held_leases: Arc::default(),
        })
    }

    pub(crate) const fn runtime(&self) -> &Arc<CoordinatorRuntime<TransactionContext>> {
        &self.runtime
    }

    pub(super) fn mode(&self) -> &dyn TransactionMode {
        &*self.mode
    }

    pub(super) fn producer_ids(&self) -> &ProducerIdManager {
        &self.producer_ids
    }

    /// Runs a request for transactional id `id`, and waits until its reply is committed. If `epoch` is given, fails
    /// unless it is the current coordinator epoch.
    ///
    /// The caller must have found each partition that the request adds in this node's metadata. The coordinator treats
    /// a partition that is missing from the metadata as deleted, and sends it no marker.
    pub(crate) async fn handle(
        self: &Arc<Self>,
        id: &str,
        request: TxnRequest<'_>,
        epoch: Option<LeaderEpoch>,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        self.handle_from(None, id, request, epoch, deadline).await
    }

    /// Like [`Self::handle`], for a request that may have come from the `connection` of a Kafka client.
    pub(super) async fn handle_from(
        self: &Arc<Self>,
        connection: Option<ConnectionId>,
        id: &str,
        request: TxnRequest<'_>,
        epoch: Option<LeaderEpoch>,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        let received_at = self.executor.now();
        let wait_until = wait_limit(received_at, deadline);
        let mut new_producer_id = None;
        let mut marker_waits = 0;
        loop {
            let context = self.mode.prepare_context(self, id)?;
            let mut command = request.to_command(id, new_producer_id);
            if let Some(connection) = connection {
                command = Command::FromConnection { connection, command: Box::new(command) };
            }
            let responder = self.submit(context, id, command, epoch)?;
            // A new producer of a known transactional id normally inherits its producer id, with the next epoch.
            let is_new_producer = request.is_takeover();
            let may_reuse_producer_id = is_new_producer && new_producer_id.is_none();
            match self.runtime.complete(context, &responder).await {
                // The shard cannot allocate producer ids, so get one and submit the request again.
                Ok(Reply::NeedsProducerId) => {
                    let producer_id = self.producer_ids.allocate_unused_async(deadline).await?;
                    new_producer_id = Some(producer_id);
                }
                // Suppose that a producer has written to a partition in epoch 7, but that `__transaction_state` has
                // lost its records after epoch 5. The shard assigns epoch 6, which would not fence the earlier
                // producer. Remove the transactional id and submit the request again, which gives it a new producer id.
                Ok(Reply::Identity(producer)) if may_reuse_producer_id && self.was_epoch_used(producer) => {
                    let responder = self.submit(context, id, Command::Remove { id: id.to_owned(), producer }, epoch)?;
                    self.runtime.complete(context, &responder).await?;
                }
                // The previous transaction is not complete, so wait for its markers and submit the request again.
                Ok(Reply::Aborting) | Err(Error::ConcurrentTransactions) => {
                    if marker_waits == MAX_MARKER_WAITS {
                        return Err(Error::ConcurrentTransactions);
                    }
                    marker_waits += 1;
                    let markers = self.mode.wait_for_markers(self, context, id);
                    let finished = self.executor.timeout_at(wait_until, markers).await;
                    if finished.is_none() {
                        return Err(Error::ConcurrentTransactions);
                    }
                }
                result => return self.finish_request(context, request, received_at, result).await,
            }
        }
    }

    /// Does the work that must precede the reply, once `result` is final.
    async fn finish_request(
        self: &Arc<Self>,
        context: &Mutex<TransactionContext>,
        request: TxnRequest<'_>,
        received_at: MonotonicTime,
        result: Result<Reply>,
    ) -> Result<Reply> {
        if result.is_ok() && request.ends_transaction() {
            // Start sending the markers now, so that consumers need not wait for a background thread to do it.
            self.advance_and_schedule(context);
        }
        let must_confirm_leadership = match &result {
            // A verification writes nothing, so a replaced coordinator could confirm a transaction that has ended,
            // or a producer that is fenced.
            Ok(_) => request.only_verifies(),
            Err(error) => may_be_outdated(error),
        };
        if must_confirm_leadership {
            self.runtime.confirm_leadership(context, received_at).await?;
        }
        result
    }

    /// Returns whether a partition on this node has seen the epoch of `producer`, or a later one.
    fn was_epoch_used(&self, producer: ProducerIdentity) -> bool {
        let topics = self.runtime.topics().snapshot();
        let mut partitions = topics.values().flat_map(|topic| topic.local_partitions());
        partitions
            .any(|partition| partition.producer_state(producer.id).is_some_and(|state| state.epoch >= producer.epoch))
    }

    /// Submits a command to the shard, unless `epoch` is given and differs from the coordinator epoch.
    fn submit(
        &self,
        context: &Mutex<TransactionContext>,
        id: &str,
        command: Command,
        epoch: Option<LeaderEpoch>,
    ) -> Result<Responder<Reply>> {
        let mut context = context.lock();
        let driver = &context.inner.driver;
        if epoch.is_some_and(|epoch| epoch != driver.coordinator_epoch()) {
            return Err(driver.unavailable_error());
        }
        self.exclude_pauses(&mut context);
        Ok(context.submit(self.env.now(), id, command))
    }

    /// Submits a request whose reply nobody needs, and leaves its completion to the scheduler.
    pub(super) fn submit_detached(&self, id: &str, request: TxnRequest<'_>) {
        let Some(context) = self.runtime.context_for(id) else { return };
        context.lock().submit(self.env.now(), id, request.to_command(id, None));
        self.runtime.schedule_context(context);
    }

    /// Holds the lease of the transaction of `producer`, which belongs to this process.
    pub(super) fn hold_lease(self: &Arc<Self>, id: &str, producer: ProducerIdentity) -> HeldLease {
        let renewals = self.mode.start_renewals(self, id, producer);
        self.held_leases.hold(producer, renewals)
    }

    /// Renews the lease of the transaction of `producer`. Returns [`Error::ProducerFenced`] if it has ended.
    ///
    /// Unlike a command, this waits for no commit. A slow follower would otherwise delay the reply, and with it the
    /// producer's next renewal. The reply promises nothing, and only tells the producer whether to continue.
    pub(crate) fn renew_lease(self: &Arc<Self>, id: &str, producer: ProducerIdentity) -> Result<()> {
        let context = self.runtime.local_context(id)?;
        let mut guard = context.lock();
        self.exclude_pauses(&mut guard);
        let driver = &mut guard.inner.driver;
        let Some(shard) = driver.shard_mut() else { return Err(driver.unavailable_error()) };
        shard.renew_lease(self.executor.now(), id, producer)?;
        drop(guard);
        // When a producer misses renewals, the shard stores for how long it has been silent, so that the next
        // coordinator continues from there. After this renewal, the scheduler must reset any such stored time.
        self.runtime.schedule_context(context);
        Ok(())
    }

    /// Decides how to end a transaction that `producer` has left open in `partition`, according to shard `index`.
    /// An unknown transaction is aborted.
    pub(crate) async fn resolve(
        &self,
        index: u32,
        producer: ProducerIdentity,
        partition: &TopicPartition,
    ) -> Result<Resolution> {
        let context = self.runtime.context_at(index)?;
        // Confirm the leadership, because a replaced coordinator would not know the transactions that its successor has
        // begun.
        self.runtime.confirm_leadership(context, self.executor.now()).await?;
        let driver = &context.lock().inner.driver;
        // Uncommitted state is safe to use, because a transaction completes only after its result is committed.
        let shard = driver.shard().ok_or_else(|| driver.unavailable_error())?;
        for (id, transaction) in shard.transactions() {
            let metadata = &transaction.metadata;
            if metadata.producer_id == producer.id || metadata.previous_producer_id == Some(producer.id) {
                return match metadata.resolve_hanging_txn(producer, partition) {
                    Some(result) => Ok(Resolution::Hanging(result)),
                    None => Ok(Resolution::Pending { id: id.clone() }),
                };
            }
        }
        Ok(Resolution::Hanging(TransactionResult::Aborted))
    }

    /// Advances every context if the earliest deadline has passed.
    pub(super) fn run_timers(self: &Arc<Self>, now: ClockReading) {
        if self.env.check_open().is_err() {
            return;
        }
        let deadline_expired = self.runtime.clear_expired_deadline(now.monotonic);
        if deadline_expired {
            for context in self.runtime.contexts_if_initialized() {
                self.advance_and_schedule(context);
            }
            self.mode.after_timers(self);
        }
    }

    /// Does all work of `context` that needs no waiting, and reports the context's next deadline to the scheduler.
    pub(crate) fn advance_and_schedule(self: &Arc<Self>, context: &Mutex<TransactionContext>) {
        self.advance(context);
        self.runtime.schedule_context(context);
    }

    /// Like [`Self::advance_and_schedule`], for a caller that has more to do before it calls `schedule_context` itself.
    pub(crate) fn advance(self: &Arc<Self>, context: &Mutex<TransactionContext>) {
        let send_markers = |id: &str, marker, partitions| self.mode.send_markers(self, id, marker, partitions);
        let mut context = context.lock();
        // Read the clock before `exclude_pauses` postpones the timers. In the other order, a pause of the process
        // between the two steps would advance `now` but not the timers, and transactions could time out early.
        let now = self.env.now();
        self.exclude_pauses(&mut context);
        if let Some(shard) = context.inner.driver.shard_mut() {
            shard.set_wall_bounds(self.env.clock_monitor().observe(now));
            shard.renew_due_leases(now.monotonic, |producer| self.held_leases.is_held(producer));
        }
        context.advance(now, &send_markers);
    }

    /// Postpones the shard's timeouts and leases by the time for which this process has been paused since the last
    /// call.
    fn exclude_pauses(&self, context: &mut TransactionContext) {
        if let Some(shard) = context.inner.driver.shard_mut() {
            shard.exclude_pauses(self.executor.paused_time());
        }
    }
}

/// What the coordinators know about a transaction that is open in a partition.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// The coordinator of this transactional id tracks the transaction, and will end it.
    Pending { id: String },
    /// No coordinator will write the marker, which must have this result.
    Hanging(TransactionResult),
}

/// Carries requests to their coordinator, and markers to their partitions. In each method, `coordinator` is this
/// node's coordinator, and `id` is a transactional id. A standalone log and a cluster each have an implementation.
pub(crate) trait TransactionMode: Send + Sync {
    /// Starts to load the shards that this node leads, and to end hanging transactions.
    fn start(&self, coordinator: &Arc<TransactionCoordinator>);

    /// Returns `true` if a request may wait for another node. Otherwise, every future is ready on the first poll.
    fn waits_for_peers(&self) -> bool;

    /// Runs a request on the coordinator of its transactional id.
    fn call<'a>(
        &'a self,
        coordinator: &'a Arc<TransactionCoordinator>,
        call: TxnCall<'a>,
    ) -> BoxFuture<'a, Result<Reply>>;

    /// Starts a task that renews the lease of the transaction of `producer`, if another node may coordinate it.
    fn start_renewals(
        &self,
        coordinator: &Arc<TransactionCoordinator>,
        id: &str,
        producer: ProducerIdentity,
    ) -> Option<Task<()>>;

    /// Asks all shards about the transaction that `producer` has open in `partition`. The state topic must exist.
    fn resolve<'a>(
        &'a self,
        coordinator: &'a TransactionCoordinator,
        producer: ProducerIdentity,
        partition: &'a TopicPartition,
    ) -> BoxFuture<'a, Result<Resolution>>;

    /// Returns the context that owns `id`, ready for a command.
    fn prepare_context<'a>(
        &self,
        coordinator: &'a Arc<TransactionCoordinator>,
        id: &str,
    ) -> Result<&'a Mutex<TransactionContext>>;

    /// Starts to deliver the markers of a prepared transaction. The caller holds the lock of its context.
    fn send_markers(
        &self,
        coordinator: &Arc<TransactionCoordinator>,
        id: &str,
        marker: TxnMarkerEntry,
        partitions: Vec<TopicPartition>,
    ) -> Box<dyn PendingMarkers>;

    /// Waits for the markers of the prepared transaction of `id`, if there is one. May return early if one fails.
    fn wait_for_markers<'a>(
        &'a self,
        coordinator: &'a Arc<TransactionCoordinator>,
        context: &'a Mutex<TransactionContext>,
        id: &'a str,
    ) -> BoxFuture<'a, ()>;

    /// Called after the timer has serviced every context, which may have loaded shards.
    fn after_timers(&self, _coordinator: &TransactionCoordinator) {}
}

/// Returns the time until which a request may wait at the coordinator, so that its reply arrives before `deadline`.
pub(crate) fn wait_limit(now: MonotonicTime, deadline: MonotonicTime) -> MonotonicTime {
    // The other half of the time is left for the write and the reply.
    now.after(MAX_WAIT.min(deadline.since(now) / 2))
}

/// Returns `true` if `error` could be caused by the stale state of a coordinator that has been replaced. A rejection
/// appends no records, so the coordinator must confirm its leadership separately before it returns such an error.
fn may_be_outdated(error: &Error) -> bool {
    match error {
        // If the producer's epoch is above the one that this coordinator knows, a newer coordinator may have assigned
        // it.
        Error::ProducerFenced { epoch, current, .. } => epoch > current,
        Error::InvalidProducerIdMapping { .. } | Error::InvalidTransactionState { .. } => true,
        _ => false,
    }
}
