//! Connects a coordinator shard to its partition.
//!
//! ```text
//!  command ─► runner ─► batch ─► partition (page cache) ─► PendingWrite ─┐
//!                ▲                                                       │ awaited outside the lock
//!                └──────── replies ◄── committed ◄── Input::WriteDone ◄──┘
//! ```
//!
//! The *runner* (`StateMachineRunner`) passes commands to the shard, collects the resulting events into batches, and
//! holds each reply until its events are committed.
//!
//! [`ShardDriver::step`] does not wait for appends to be committed. It returns a [`PendingWrite`]. The caller awaits
//! that write without holding its lock on the driver, and reports the result as another input. A loaded shard's state
//! counts as committed only once the replayed records are committed. A failed write unloads the shard and fails all
//! pending requests.
//!
//! In a standalone log (one without a cluster), a command loads the shard if necessary. If a disk failure has poisoned
//! the partition, the partition is reopened first. In a cluster, the `CoordinatorRuntime` loads the shard for one
//! leader epoch, and appends fail in any other epoch. A partition worker runs each append there, and the first step
//! after it has finished returns the `PendingWrite`.
//!
//! A transaction marker ([`Input::Marker`]) is a separate batch. It waits until all earlier batches are committed, and
//! later commands queue up after it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use super::shard_append::{AppendOutcome, ShardAppend};
use super::shard_loader::{LoadedShard, load_shard};
use super::state_machine_runner::{EventBatch, StateMachineRunner};
use super::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::clock::{Clock, ClockReading, MonotonicTime};
use crate::config::CorruptionPolicy;
use crate::error::{Error, OtherError, Result};
use crate::log::manager::log_cleaner::LogCleaner;
use crate::log::replica::Replica;
use crate::log::runtime::background_errors::report_error;
use crate::log::runtime::completion::Completion;
use crate::log::runtime::environment::Environment;
use crate::log::runtime::job_queue::Job;
use crate::log::state_machine::{CoordinatorRecord, CoordinatorShard, ProducerIdentity};
use crate::partition::{AppendTicket, BatchLimits, Partition};
use crate::record::builder::{BatchBuilder, Record};
use crate::types::{LeaderEpoch, Offset, Sequence, Timestamp, TopicPartition};
use crate::util::sync::Notify;
use crate::util::{mutants, trace};

/// In a cluster, a shard is unloaded when more requests than this wait for a commit. Callers that time out leave their
/// requests behind, so an isolated leader would otherwise accumulate them.
const MAX_WAITING_REQUESTS: usize = 10_000;

/// Delivers the result of a request to its caller.
pub(crate) type Responder<R> = Arc<Completion<Result<R>>>;

/// An input to [`ShardDriver::step`]. `C` is the shard's command, and `R` is its reply to a successful command.
pub(crate) enum Input<C, R> {
    Command(C, Responder<R>),
    /// Load the shard unless it is already loaded.
    Load,
    /// Continue after a worker's append, if it has finished.
    PollAppend,
    /// A [`PendingWrite`] was committed or failed.
    WriteDone(WriteId, Result<()>),
    /// Append a transaction marker.
    Marker(TxnMarkerEntry, MarkerResponder),
}

/// Identifies an append. `load_count` lets the driver ignore the results of appends from before a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteId {
    load_count: u64,
    end_offset: Offset,
}

/// An append that is not committed yet. Its result must be reported with [`Input::WriteDone`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingWrite {
    pub(crate) id: WriteId,
    /// Identifies the append to `Flusher::wait_durable` and `Replica::poll_committed`.
    pub(crate) ticket: AppendTicket,
}

/// Loads a coordinator shard from its partition, and appends the shard's events to it. `M` is the state machine, and
/// `R` is its reply to a successful command.
#[derive(Debug)]
pub(crate) struct ShardDriver<M: CoordinatorShard<Reply = Result<R>>, R> {
    source: ShardSource,
    clock: Arc<dyn Clock>,
    env: Arc<Environment>,
    cleaner: Arc<LogCleaner>,
    corruption_policy: CorruptionPolicy,
    active: Option<ActiveShard<M, R>>,
    /// Incremented on every load.
    load_count: u64,
    unloaded: Notify,
}

/// Determines how a shard is loaded.
#[derive(Debug)]
enum ShardSource {
    /// The driver loads it on demand.
    Standalone(Arc<Replica>),
    /// The `CoordinatorRuntime` loads it and passes it to [`ShardDriver::activate`].
    Cluster {
        name: TopicPartition,
        /// The error for requests while the shard is not loaded.
        unavailable: Error,
    },
}

/// A shard that is loaded.
struct ActiveShard<M: CoordinatorShard<Reply = Result<R>>, R> {
    replica: Arc<Replica>,
    runner: StateMachineRunner<M, Responder<R>>,
    /// A marker that is not appended yet, followed by the requests that arrived after it.
    queue: VecDeque<QueuedRequest<M::Command, R>>,
    /// Kept between appends to reuse its buffer.
    builder: Option<Box<BatchBuilder>>,
    running_append: Option<RunningAppend>,
    epoch: LeaderEpoch,
    /// The corruption that was skipped while loading.
    load_errors: Vec<Error>,
    repair_version: u64,
}

/// An append on a partition worker. `Replica::changed` fires once it has an outcome.
struct RunningAppend {
    _job: Job<()>,
    outcome: Arc<Completion<AppendOutcome>>,
}

enum QueuedRequest<C, R> {
    Command(C, Responder<R>),
    Marker(TxnMarkerEntry, MarkerResponder),
}

impl<M: CoordinatorShard<Reply = Result<R>>, R> fmt::Debug for ActiveShard<M, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActiveShard")
            .field("epoch", &self.epoch)
            .field("load_errors", &self.load_errors)
            .finish_non_exhaustive()
    }
}

impl<M: CoordinatorShard<Reply = Result<R>> + Default, R> ShardDriver<M, R> {
    /// Creates the driver of partition `name`. `standalone` is its replica, or `None` in a cluster.
    pub(crate) fn new(
        name: TopicPartition,
        standalone: Option<Arc<Replica>>,
        clock: Arc<dyn Clock>,
        env: Arc<Environment>,
        cleaner: Arc<LogCleaner>,
        corruption_policy: CorruptionPolicy,
    ) -> Self {
        let source = match standalone {
            Some(replica) => ShardSource::Standalone(replica),
            None => ShardSource::Cluster {
                unavailable: Error::Other(OtherError::NotCoordinator { partition: name.clone() }),
                name,
            },
        };
        Self {
            source,
            clock,
            env,
            cleaner,
            corruption_policy,
            active: None,
            load_count: 0,
            unloaded: Notify::default(),
        }
    }

    pub(crate) const fn is_standalone(&self) -> bool {
        matches!(self.source, ShardSource::Standalone(_))
    }

    /// Returns the replica that stores the shard. In a cluster, returns `None` unless the shard is loaded.
    pub(crate) fn replica(&self) -> Option<&Arc<Replica>> {
        match &self.source {
            ShardSource::Standalone(replica) => Some(replica),
            ShardSource::Cluster { .. } => Some(&self.active.as_ref()?.replica),
        }
    }

    /// Returns the log of [`Self::replica`].
    pub(crate) fn partition(&self) -> Option<&Partition> {
        Some(self.replica()?.partition())
    }

    /// Fires when the shard is unloaded.
    pub(crate) const fn unloaded(&self) -> &Notify {
        &self.unloaded
    }

    /// Returns `true` if the partition of a standalone log has records but the shard is not loaded.
    pub(crate) fn needs_load(&self) -> bool {
        self.active.is_none() && self.partition().is_some_and(|log| log.log_end_offset() > log.log_start_offset())
    }

    /// Returns the error for a request that the shard cannot handle now.
    pub(crate) fn unavailable_error(&self) -> Error {
        match &self.source {
            ShardSource::Standalone(replica) => Error::LogChanged { offset: replica.partition().log_end_offset() },
            ShardSource::Cluster { name, .. } if self.active.is_some() => {
                Error::Other(OtherError::NotCoordinator { partition: name.clone() })
            }
            ShardSource::Cluster { unavailable, .. } => unavailable.clone(),
        }
    }

    /// Returns the shard if it is loaded and has no uncommitted changes.
    pub(crate) fn committed_shard(&self) -> Option<&M> {
        let runner = &self.active.as_ref()?.runner;
        if runner.is_fully_committed() { Some(runner.state_machine()) } else { None }
    }

    /// Returns the shard if it is loaded. It may contain uncommitted changes.
    pub(crate) fn shard(&self) -> Option<&M> {
        Some(self.active.as_ref()?.runner.state_machine())
    }

    /// Returns the shard if it is loaded. The caller may change only state that is not stored in the partition.
    pub(crate) fn shard_mut(&mut self) -> Option<&mut M> {
        Some(self.active.as_mut()?.runner.state_machine_mut())
    }

    /// Returns `true` for the shard of an empty partition in a standalone log, which only its first command loads.
    pub(crate) fn is_unused(&self) -> bool {
        self.is_standalone() && !self.is_loaded() && !self.needs_load()
    }

    pub(crate) const fn is_loaded(&self) -> bool {
        self.active.is_some()
    }

    /// Returns how many times the shard has been loaded, or `None` if it is not loaded now. When this number changes,
    /// the shard has lost any state that is not stored in the partition, and the caller must supply that state again.
    pub(crate) fn load_count(&self) -> Option<u64> {
        if self.is_loaded() { Some(self.load_count) } else { None }
    }

    /// Returns the corruption that was skipped while loading.
    pub(crate) fn load_errors(&self) -> &[Error] {
        match &self.active {
            Some(active) => &active.load_errors,
            None => &[],
        }
    }

    /// Wakes one thread that is waiting for a reply, if there is any, so that it takes over the pending writes.
    pub(crate) fn wake_one_waiter(&self) {
        let Some(active) = &self.active else { return };
        for responder in active.runner.responders() {
            let had_waiter = responder.wake();
            if had_waiter {
                return;
            }
        }
        for request in &active.queue {
            let had_waiter = match request {
                QueuedRequest::Command(_, responder) => responder.wake(),
                QueuedRequest::Marker(_, responder) => responder.wake(),
            };
            if had_waiter {
                return;
            }
        }
    }

    /// Returns the number of requests that wait for a commit.
    pub(crate) fn deferred_count(&self) -> usize {
        self.active.as_ref().map_or(0, |active| active.runner.deferred_count() + active.queue.len())
    }

    pub(crate) fn has_running_append(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.running_append.is_some())
    }

    /// Returns `true` while a marker waits to be appended. New commands then queue behind it.
    pub(crate) fn has_waiting_marker(&self) -> bool {
        self.active.as_ref().is_some_and(|active| !active.queue.is_empty())
    }

    /// Returns the coordinator epoch, which is the partition's leader epoch at load time, or 0 if the shard is not
    /// loaded.
    pub(crate) fn coordinator_epoch(&self) -> LeaderEpoch {
        self.active.as_ref().map_or(LeaderEpoch(0), |active| active.epoch)
    }

    /// Returns the offset below which the shard's events are known to be committed.
    pub(crate) fn committed_end(&self) -> Offset {
        self.active.as_ref().map_or(Offset::ZERO, |active| active.runner.committed_end())
    }

    /// Returns the time at which the shard's next timer expires.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        self.active.as_ref()?.runner.deadline()
    }

    /// Submits a command whose events are appended by the next [`Self::step`]. The command fails if the shard is not
    /// loaded.
    pub(crate) fn submit(&mut self, now: ClockReading, command: M::Command, responder: Responder<R>) {
        match &mut self.active {
            Some(active) if active.queue.is_empty() => active.submit(now, command, responder),
            Some(active) => active.queue.push_back(QueuedRequest::Command(command, responder)),
            None => responder.complete(Err(self.unavailable_error())),
        }
    }

    fn submit_marker(&mut self, marker: TxnMarkerEntry, responder: MarkerResponder) {
        match &mut self.active {
            Some(active) => active.queue.push_back(QueuedRequest::Marker(marker, responder)),
            None => responder.complete(Err(self.unavailable_error())),
        }
    }

    /// Processes one input and returns the new writes that are not committed yet.
    pub(crate) fn step(&mut self, now: ClockReading, input: Input<M::Command, R>) -> Vec<PendingWrite> {
        let mut writes = Vec::new();
        match input {
            Input::Command(command, responder) => match self.ensure_loaded(now, &mut writes) {
                Ok(()) => self.submit(now, command, responder),
                Err(error) => responder.complete(Err(error)),
            },
            Input::Load => {
                let result = self.ensure_loaded(now, &mut writes);
                // In a cluster, an unloaded shard is routine. The task that loads it reports its own failures.
                if let Err(error) = result
                    && let ShardSource::Standalone(replica) = &self.source
                {
                    let name = replica.partition().name();
                    report_error!(self.env, &error, partition = name, "failed to load coordinator state");
                }
            }
            Input::WriteDone(id, result) if id.load_count == self.load_count => match result {
                Ok(()) => self.on_committed(id.end_offset),
                Err(error) => self.fail(&error),
            },
            // Any other write was made before the shard was reloaded, so its requests have already failed.
            Input::WriteDone(..) | Input::PollAppend => {}
            Input::Marker(marker, responder) => match self.ensure_loaded(now, &mut writes) {
                Ok(()) => self.submit_marker(marker, responder),
                Err(error) => responder.complete(Err(error)),
            },
        }
        self.drain(now, &mut writes);
        writes
    }

    /// Loads the shard of a standalone log if necessary. In a cluster, fails unless the shard can handle requests.
    ///
    /// If the loaded records are not committed yet, adds a pending write for them to `writes`.
    fn ensure_loaded(&mut self, now: ClockReading, writes: &mut Vec<PendingWrite>) -> Result<()> {
        match &self.source {
            ShardSource::Standalone(replica) => {
                let write = self.load_standalone(now, Arc::clone(replica))?;
                writes.extend(write);
                Ok(())
            }
            ShardSource::Cluster { .. } => {
                self.unload_if_unavailable();
                if self.is_loaded() { Ok(()) } else { Err(self.unavailable_error()) }
            }
        }
    }

    /// Loads the shard unless it is loaded and up to date. Returns the pending write of [`Self::activate`], if any.
    fn load_standalone(&mut self, now: ClockReading, replica: Arc<Replica>) -> Result<Option<PendingWrite>> {
        let partition = replica.partition();
        if partition.health().is_poisoned() {
            self.fail(&self.unavailable_error());
            partition.reopen()?;
        }
        if self.active.as_ref().is_some_and(ActiveShard::is_outdated) {
            self.fail(&self.unavailable_error());
        }
        if self.is_loaded() {
            return Ok(None);
        }
        let loaded = load_shard(partition, self.corruption_policy)?;
        let epoch = partition.leader_epoch();
        Ok(self.activate(now, replica, epoch, loaded))
    }

    /// Starts to use a shard that was loaded from `replica` in `epoch`. No reply is released until the loaded records
    /// are committed. If they are not committed yet, returns a pending write for them.
    pub(crate) fn activate(
        &mut self,
        now: ClockReading,
        replica: Arc<Replica>,
        epoch: LeaderEpoch,
        loaded: LoadedShard<M>,
    ) -> Option<PendingWrite> {
        let LoadedShard { shard, end_offset, load_errors, repair_version, .. } = loaded;
        for error in &load_errors {
            trace::warn!(replica.partition(), error = error, "skipped corrupt coordinator state");
        }
        let ticket = replica.partition().log_end_ticket();
        self.active = Some(ActiveShard {
            replica,
            runner: StateMachineRunner::for_partition(shard, end_offset, now),
            queue: VecDeque::new(),
            builder: None,
            running_append: None,
            epoch,
            load_errors,
            repair_version,
        });
        self.load_count += 1;
        // If the epoch has ended, the log may have been truncated, so the ticket may not cover the loaded records.
        self.unload_if_unavailable();
        self.track_write(end_offset, ticket)
    }

    /// Unloads the shard if its replica can no longer commit records, if it is outdated, or if more than
    /// [`MAX_WAITING_REQUESTS`] requests are waiting.
    pub(crate) fn unload_if_unavailable(&mut self) {
        let Some(active) = &self.active else { return };
        if let Err(error) = check_can_commit(&active.replica, active.epoch) {
            self.fail(&error);
        } else if active.is_outdated() || self.deferred_count() > MAX_WAITING_REQUESTS {
            self.fail(&self.unavailable_error());
        }
    }

    /// Handles the result of an append if it is already known, and otherwise returns it as a pending write.
    fn track_write(&mut self, end_offset: Offset, ticket: AppendTicket) -> Option<PendingWrite> {
        let id = WriteId { load_count: self.load_count, end_offset };
        let replica = self.replica()?;
        let result = replica.poll_committed(ticket);
        // An injected bug for tests. Its argument tells the group coordinator from the transaction coordinator.
        if mutants::coordinator_commits_early(M::SKIPS_CORRUPT_RECORDS) {
            self.on_committed(end_offset);
            return None;
        }
        match result {
            Some(Ok(())) => self.on_committed(end_offset),
            Some(Err(error)) => self.fail(&error),
            None => {
                // A standalone log needs no background flush, because the thread that waits for the reply syncs the
                // partition itself.
                if !replica.is_standalone() {
                    replica.partition().flusher().request_flush();
                }
                return Some(PendingWrite { id, ticket });
            }
        }
        None
    }

    fn on_committed(&mut self, end_offset: Offset) {
        if let Some(active) = &mut self.active {
            active.runner.on_committed(end_offset);
        }
    }

    /// Unloads the shard and fails all pending requests.
    pub(crate) fn fail(&mut self, error: &Error) {
        let mut error = error.clone();
        if let ShardSource::Cluster { name, unavailable } = &mut self.source {
            error = to_client_error(name, error);
            *unavailable = error.clone();
        }
        let Some(mut active) = self.active.take() else { return };
        self.unloaded.notify();
        // The records of the pending requests may already be in the log, so the error must not claim that nothing was
        // written.
        if let Error::Other(OtherError::NotEnoughReplicas { partition, in_sync, required }) = error {
            error = Error::Other(OtherError::NotEnoughReplicasAfterAppend { partition, in_sync, required });
        }
        for responder in active.runner.drain_responders() {
            responder.complete(Err(error.clone()));
        }
        for request in active.queue {
            match request {
                QueuedRequest::Command(_, responder) => responder.complete(Err(error.clone())),
                QueuedRequest::Marker(_, responder) => responder.complete(Err(error.clone())),
            }
        }
    }

    /// Appends the batches and markers that are ready, and sends committed replies. Adds the new pending writes to
    /// `writes`.
    fn drain(&mut self, now: ClockReading, writes: &mut Vec<PendingWrite>) {
        while let Some(active) = &mut self.active {
            match active.next_outcome(now, &*self.clock) {
                Ok(Some(outcome)) => {
                    let write = self.finish_append(outcome);
                    writes.extend(write);
                }
                Ok(None) => break,
                Err(error) => self.fail(&error),
            }
        }
        if let Some(active) = &mut self.active {
            while let Some((responder, reply)) = active.runner.next_reply() {
                responder.complete(reply);
            }
        }
    }

    fn finish_append(&mut self, outcome: AppendOutcome) -> Option<PendingWrite> {
        let active = self.active.as_mut()?;
        let ticket = match outcome {
            AppendOutcome::Batch { builder, result: Ok(ticket) } => {
                self.cleaner.on_internal_append(builder.size_bytes() as u64);
                active.builder = Some(builder);
                ticket
            }
            AppendOutcome::Batch { result: Err(error), .. } => {
                self.fail(&error);
                return None;
            }
            AppendOutcome::Marker { appended, result } => {
                let QueuedRequest::Marker(entry, responder) = active.queue.pop_front()? else {
                    unreachable!("a marker stays first in the queue until it is appended");
                };
                for marker in &appended {
                    active.runner.on_marker_appended(marker.offsets.clone(), entry.producer, marker.result);
                }
                responder.complete(result);
                appended.last()?.ticket
            }
        };
        self.track_write(ticket.end(), ticket)
    }
}

impl<M: CoordinatorShard<Reply = Result<R>>, R> ActiveShard<M, R> {
    /// Starts the next append unless one is running. Returns the outcome of an append that has finished.
    fn next_outcome(&mut self, now: ClockReading, clock: &dyn Clock) -> Result<Option<AppendOutcome>> {
        if self.running_append.is_some() {
            return Ok(self.take_worker_outcome());
        }
        let Some(append) = self.next_append(now, clock)? else { return Ok(None) };
        let epoch = self.epoch;
        let partition = self.replica.partition().clone();
        // Without a partition worker, the append runs on this thread.
        let Some(queue) = self.replica.write_queue() else { return Ok(Some(append.run(&partition, epoch))) };
        let outcome = Arc::new(Completion::new());
        let sender = Arc::clone(&outcome);
        let changed = self.replica.changed().clone();
        let job = queue.submit_or_run(move || {
            sender.complete(append.run(&partition, epoch));
            changed.notify();
        });
        self.running_append = Some(RunningAppend { _job: job, outcome });
        Ok(self.take_worker_outcome())
    }

    /// Returns the outcome of the running append once it has finished.
    fn take_worker_outcome(&mut self) -> Option<AppendOutcome> {
        let outcome = self.running_append.as_ref()?.outcome.try_take()?;
        self.running_append = None;
        Some(outcome)
    }

    /// Submits queued commands up to the next marker. Returns that marker if all earlier writes are committed, and
    /// otherwise the next batch, if one is ready.
    fn next_append(&mut self, now: ClockReading, clock: &dyn Clock) -> Result<Option<ShardAppend>> {
        let is_command = |request: &mut _| matches!(request, &mut QueuedRequest::Command(..));
        while let Some(QueuedRequest::Command(command, responder)) = self.queue.pop_front_if(is_command) {
            self.submit(now, command, responder);
        }
        if let Some(QueuedRequest::Marker(marker, _)) = self.queue.front()
            && self.runner.is_fully_committed()
        {
            return Ok(Some(ShardAppend::Marker(*marker, now)));
        }
        let max_bytes = BatchLimits::of(self.replica.partition()).max_batch_bytes();
        let Some(batch) = self.runner.next_batch(max_bytes) else { return Ok(None) };
        self.encode(&batch, clock.wall()).map(Some)
    }

    fn encode(&mut self, batch: &EventBatch, timestamp: Timestamp) -> Result<ShardAppend> {
        let mut builder = self.builder.take().unwrap_or_default();
        builder.clear();
        builder.default_timestamp(timestamp);
        if let Some(producer) = batch.producer {
            builder.producer(producer.id, producer.epoch, Sequence(0));
            builder.transactional(true);
        }
        for CoordinatorRecord { key, value } in &batch.records {
            let record = match value {
                Some(value) => Record::new(value).key(key),
                None => Record::tombstone(key),
            };
            builder.push(&record)?;
        }
        Ok(ShardAppend::Batch { builder, base_offset: batch.base_offset })
    }

    /// Returns whether the shard was loaded without records that the object store has.
    fn is_outdated(&self) -> bool {
        self.repair_version != self.replica.partition().corruption().version()
    }

    /// Submits a command, rejecting transactional writes from a fenced producer.
    ///
    /// Checking now is sufficient, because the events are appended before the next marker can fence the producer.
    fn submit(&mut self, now: ClockReading, command: M::Command, responder: Responder<R>) {
        let partition = self.replica.partition();
        let reject_fenced = |producer: ProducerIdentity| {
            let error = partition.with_producers(|state| state.check_epoch(producer.id, producer.epoch)).err()?;
            Some(Err(error))
        };
        self.runner.submit(now, command, responder, reject_fenced);
    }
}

/// Fails unless `replica` leads in `epoch` and has enough in-sync replicas.
pub(crate) fn check_can_commit(replica: &Replica, epoch: LeaderEpoch) -> Result<()> {
    replica.check_leader(Some(epoch))?;
    replica.check_min_isr()
}

/// Converts the errors that an election or a reload can resolve to [`OtherError::NotCoordinator`], so that clients
/// retry.
fn to_client_error(name: &TopicPartition, error: Error) -> Error {
    match error {
        Error::RecordTooLarge { .. }
        | Error::Corrupt { .. }
        | Error::PartitionOffline { .. }
        | Error::Other(
            OtherError::NotEnoughReplicas { .. }
            | OtherError::NotEnoughReplicasAfterAppend { .. }
            | OtherError::CorruptCoordinatorState { .. },
        ) => error,
        _ => Error::Other(OtherError::NotCoordinator { partition: name.clone() }),
    }
}
