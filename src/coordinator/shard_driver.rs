//! Connects a coordinator shard to its partition.
//!
//! ```text
//!  command ─► runner ─► batches ─► partition (page cache) ─► pending writes ─┐
//!                ▲                                                           │ synced or replicated
//!                └──────── replies ◄── committed, oldest first ◄─────────────┘ outside the lock
//! ```
//!
//! The *runner* (`StateMachineRunner`) passes commands to the shard, collects the resulting events into batches, and
//! holds each reply until its events are committed.
//!
//! An append never waits for the commit of an earlier one. A batch has only one producer, so each transaction of a
//! group needs a batch for its offsets and another for its marker. If each waited for a round trip of 2 ms, the group
//! could not exceed 250 transactions per second, however many members it had.
//!
//! In a standalone log (one without a cluster), a command loads the shard if necessary. If a disk failure has poisoned
//! the partition, the partition is reopened first. In a cluster, the `CoordinatorRuntime` loads the shard for one
//! leader epoch, and appends fail in any other epoch. The [`ShardSource`] says which of the two applies.
//!
//! Each load chooses a [`ShardWriter`], which decides where the appends run:
//!
//! - In a standalone log, appends run within [`ShardDriver::step`], and a caller that waits for a reply syncs the
//!   partition on its own thread. If three commands arrive during that sync, only the next sync can commit them. The
//!   driver therefore holds their events back, and writes them in one append before the next sync. A transaction marker
//!   does not wait for the sync, and its append also writes those events.
//! - In a cluster, a worker thread runs one append at a time. Each append writes all batches and markers that were
//!   ready when it began.
//!
//! # Invariants
//!
//! 1. **The log holds a prefix of the shard's events.** An event may depend on any earlier one, committed or not. A
//!    batch is therefore appended only at the offset that the runner has assigned to it, and never after a batch that
//!    has failed or was lost. Truncation and recovery remove only a suffix, so every load finds a state that the shard
//!    once had.
//! 2. **Writes are committed in log order.** Only the oldest pending write is polled. Suppose that a recovery drops the
//!    batch at offset 5, and that a marker then gets that offset. The commit of the marker must not release the replies
//!    of the lost batch.
//! 3. **No reply reveals an uncommitted batch.** The runner holds a reply until everything before it is committed. That
//!    includes the records that the shard was loaded from.
//! 4. **A failure unloads the shard.** If a batch of events cannot be appended, or any write cannot be committed, the
//!    driver discards the state and fails all pending requests. Their batches may still be committed, so a request that
//!    was appended never gets the error of a later append, which could claim that nothing was written.
//!
//! # Transaction markers
//!
//! A marker ([`Input::Marker`]) takes up to two offsets, and can fence its producer. Until the marker is appended, the
//! driver knows neither the offset of the next event nor whether that producer may still write. Commands therefore wait
//! in a queue until the marker is appended, but not until it is committed. The sender of the marker gets a ticket, and
//! waits for the commit itself. A marker that cannot be appended changes nothing, so the shard stays loaded.
//!
//! To share one append, the queued commands go before the queued markers. A command never passes another command, or a
//! marker of its own producer, which would then end the wrong transaction. Suppose that the queue has a marker of
//! producer 1, a command of producer 2, and a command of producer 1. The next append writes the events of producer 2,
//! and then the marker. The command of producer 1 waits for the append after that.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use super::backlog::BacklogWatch;
use super::shard_append::{AppendOutcome, BatchContent, PendingWrite, ShardAppend, WrittenBatch};
use super::shard_loader::{LoadedShard, load_shard};
use super::shard_source::ShardSource;
use super::shard_writer::{ShardWriter, writer_for};
use super::state_machine_runner::StateMachineRunner;
use super::sync_turns::{SyncTurns, WriteProgress};
use super::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::CorruptionPolicy;
use crate::directory::log_cleaner::LogCleaner;
use crate::directory::replica::Replica;
use crate::error::{Error, Result};
use crate::partition::{BatchLimits, Partition};
use crate::record::builder::BatchBuilder;
use crate::runtime::background_errors::report_error;
use crate::runtime::completion::Completion;
use crate::runtime::environment::Environment;
use crate::state_machine::{CoordinatorShard, ProducerIdentity};
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedSet;
use crate::util::sync::Notify;
use crate::util::{mutants, trace};

/// Delivers the result of a request to its caller.
pub(crate) type Responder<R> = Arc<Completion<Result<R>>>;

/// An input to [`ShardDriver::step`]. `C` is the shard's command, and `R` is its reply to a successful command.
pub(crate) enum Input<C, R> {
    Command(C, Responder<R>),
    /// Load the shard unless it is already loaded.
    Load,
    /// Continue after an append or a commit that has finished.
    Poll,
    /// The sync of a write has failed. Polling does not show every such failure, for example the lack of a descriptor.
    SyncFailed(PendingWrite, Error),
    /// Append a transaction marker.
    Marker(TxnMarkerEntry, MarkerResponder),
}

/// Loads a coordinator shard from its partition, and appends the shard's events to it. `M` is the state machine, and
/// `R` is its reply to a successful command.
#[derive(Debug)]
pub(crate) struct ShardDriver<M: CoordinatorShard<Reply = Result<R>>, R> {
    source: ShardSource,
    env: Arc<Environment>,
    cleaner: Arc<LogCleaner>,
    corruption_policy: CorruptionPolicy,
    active: Option<ActiveShard<M, R>>,
    /// Incremented on every load.
    load_count: u64,
    unloaded: Notify,
}

/// A shard that is loaded.
struct ActiveShard<M: CoordinatorShard<Reply = Result<R>>, R> {
    replica: Arc<Replica>,
    runner: StateMachineRunner<M, Responder<R>>,
    /// The markers that wait for the next append, and the commands that arrived while a marker was not appended yet.
    queue: VecDeque<QueuedRequest<M::Command, R>>,
    /// The responders of the markers in the current append, in order.
    marker_responders: Vec<MarkerResponder>,
    /// Oldest first.
    pending_writes: VecDeque<PendingWrite>,
    /// Kept between appends to reuse its buffer.
    builder: Option<Box<BatchBuilder>>,
    writer: Box<dyn ShardWriter>,
    epoch: LeaderEpoch,
    /// The corruption that was skipped while loading.
    load_errors: Vec<Error>,
    /// The partition's counter from before the load. It advances when the disk turns out to lack records that the
    /// object store has, and again when they are downloaded.
    repair_version: u64,
    backlog: BacklogWatch,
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
    pub(super) fn new(
        source: ShardSource,
        env: Arc<Environment>,
        cleaner: Arc<LogCleaner>,
        corruption_policy: CorruptionPolicy,
    ) -> Self {
        Self { source, env, cleaner, corruption_policy, active: None, load_count: 0, unloaded: Notify::default() }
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
        self.source.unavailable_error(self.is_loaded())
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

    pub(crate) fn has_pending_writes(&self) -> bool {
        self.active.as_ref().is_some_and(|active| !active.pending_writes.is_empty())
    }

    /// Returns the state with which waiting callers take turns at syncing the writes. Returns `None` in a cluster,
    /// or if the shard is not loaded.
    pub(crate) fn sync_turns(&mut self) -> Option<SyncTurns<'_>> {
        self.active.as_mut()?.sync_turns()
    }

    /// Returns `true` while a caller in a standalone log is syncing the shard's writes on its own thread.
    fn is_syncing(&mut self) -> bool {
        self.sync_turns().is_some_and(|turns| turns.running_sync().is_some())
    }

    /// Returns the number of requests that wait for an append or a commit.
    pub(crate) fn deferred_count(&self) -> usize {
        let Some(active) = &self.active else { return 0 };
        active.runner.deferred_count() + active.queue.len() + active.marker_responders.len()
    }

    /// Returns `true` while a marker waits for a partition worker. New commands then wait in a queue.
    pub(crate) fn has_waiting_marker(&self) -> bool {
        self.active.as_ref().is_some_and(ActiveShard::has_waiting_marker)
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
            Some(active) if !active.has_waiting_marker() => active.submit(now, command, responder),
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

    /// Processes one input, appends what is ready, and sends the replies that are committed. Waits for no commit.
    pub(crate) fn step(&mut self, now: ClockReading, input: Input<M::Command, R>) {
        match input {
            Input::Command(command, responder) => match self.ensure_loaded(now) {
                Ok(()) => self.submit(now, command, responder),
                Err(error) => responder.complete(Err(error)),
            },
            Input::Load => {
                let result = self.ensure_loaded(now);
                // In a cluster, an unloaded shard is routine. The task that loads it reports its own failures.
                if let Err(error) = result
                    && let ShardSource::Standalone(replica) = &self.source
                {
                    let name = replica.partition().name();
                    report_error!(self.env, &error, partition = name, "failed to load coordinator state");
                }
            }
            Input::SyncFailed(write, error) => self.fail_sync(write, &error),
            Input::Poll => {}
            Input::Marker(marker, responder) => match self.ensure_loaded(now) {
                Ok(()) => self.submit_marker(marker, responder),
                Err(error) => responder.complete(Err(error)),
            },
        }
        let was_syncing = self.is_syncing();
        self.append_and_reply(now);
        // Commands that arrive during a caller's sync are held back. If the call above has found that sync complete,
        // append them now.
        if was_syncing && !self.is_syncing() {
            self.append_and_reply(now);
        }
    }

    /// Appends what is ready, and sends the replies that are committed.
    pub(super) fn append_and_reply(&mut self, now: ClockReading) {
        while let Some(active) = &mut self.active {
            let Some(outcome) = active.next_outcome(now) else { break };
            self.finish_append(outcome);
        }
        self.complete_writes();
    }

    /// Loads the shard of a standalone log if necessary. In a cluster, fails unless the shard can handle requests.
    fn ensure_loaded(&mut self, now: ClockReading) -> Result<()> {
        match &self.source {
            ShardSource::Standalone(replica) => self.load_standalone(now, Arc::clone(replica)),
            ShardSource::Cluster { .. } => {
                self.unload_if_unavailable();
                if self.is_loaded() { Ok(()) } else { Err(self.unavailable_error()) }
            }
        }
    }

    /// Loads the shard unless it is loaded and up to date.
    fn load_standalone(&mut self, now: ClockReading, replica: Arc<Replica>) -> Result<()> {
        let partition = replica.partition();
        if partition.health().is_poisoned() {
            self.fail(&self.unavailable_error());
            partition.reopen()?;
        }
        if self.active.as_ref().is_some_and(ActiveShard::is_outdated) {
            self.fail(&self.unavailable_error());
        }
        if self.is_loaded() {
            return Ok(());
        }
        let loaded = load_shard(partition, self.corruption_policy)?;
        let epoch = partition.leader_epoch();
        self.activate(now, replica, epoch, loaded);
        Ok(())
    }

    /// Starts to use a shard that was loaded from `replica` in `epoch`. No reply is released until the loaded records
    /// are committed.
    pub(crate) fn activate(
        &mut self,
        now: ClockReading,
        replica: Arc<Replica>,
        epoch: LeaderEpoch,
        loaded: LoadedShard<M>,
    ) {
        let LoadedShard { shard, end_offset, load_errors, repair_version, .. } = loaded;
        for error in &load_errors {
            trace::warn!(replica.partition(), error = error, "skipped corrupt coordinator state");
        }
        let ticket = replica.partition().log_end_ticket();
        let writer = writer_for(&replica);
        let mut active = ActiveShard {
            replica,
            runner: StateMachineRunner::for_partition(shard, end_offset, now),
            queue: VecDeque::new(),
            marker_responders: Vec::new(),
            pending_writes: VecDeque::new(),
            builder: None,
            writer,
            epoch,
            load_errors,
            repair_version,
            backlog: BacklogWatch::default(),
        };
        // The loaded records count as a pending write, which holds back the replies until they are committed.
        active.track_write(PendingWrite { end_offset, ticket });
        self.active = Some(active);
        self.load_count += 1;
        // If the epoch has ended, the log may have been truncated, so the ticket may not cover the loaded records.
        self.unload_if_unavailable();
        self.complete_writes();
    }

    /// Unloads the shard if its replica can no longer commit records, if it may have been loaded without records that
    /// the object store has, or if very many requests have waited for a long time without any commit.
    pub(crate) fn unload_if_unavailable(&mut self) {
        let waiting = self.deferred_count();
        let Some(active) = &mut self.active else { return };
        active.backlog.observe(waiting, active.runner.committed_end(), &**self.env.clock());
        if let Err(error) = check_can_commit(&active.replica, active.epoch) {
            self.fail(&error);
        } else if active.is_outdated() || active.backlog.is_stuck() {
            self.fail(&self.unavailable_error());
        }
    }

    /// Sends the replies that are committed. Unloads the shard if a write has failed.
    fn complete_writes(&mut self) {
        let Some(active) = &mut self.active else { return };
        let result = active.poll_commits();
        while let Some((responder, reply)) = active.runner.next_reply() {
            responder.complete(reply);
        }
        if let Err(error) = result {
            self.fail(&error);
        }
    }

    /// Unloads the shard and fails all pending requests.
    pub(crate) fn fail(&mut self, error: &Error) {
        let mut error = self.source.record_failure(error.clone());
        let Some(mut active) = self.active.take() else { return };
        self.unloaded.notify();
        // The records of the pending requests may already be in the log, so the error must not claim that nothing was
        // written.
        if let Error::NotEnoughReplicas { partition, in_sync, required } = error {
            error = Error::NotEnoughReplicasAfterAppend { partition, in_sync, required };
        }
        for responder in active.runner.drain_responders() {
            responder.complete(Err(error.clone()));
        }
        for responder in active.marker_responders {
            responder.complete(Err(error.clone()));
        }
        for request in active.queue {
            match request {
                QueuedRequest::Command(_, responder) => responder.complete(Err(error.clone())),
                QueuedRequest::Marker(_, responder) => responder.complete(Err(error.clone())),
            }
        }
    }

    /// Unloads the shard after the sync of `write` has failed, unless that write is no longer pending.
    fn fail_sync(&mut self, write: PendingWrite, error: &Error) {
        // An earlier sync may have covered some of the writes before it.
        self.complete_writes();
        if self.active.as_ref().is_some_and(|active| active.pending_writes.contains(&write)) {
            self.fail(error);
        }
    }

    fn finish_append(&mut self, outcome: AppendOutcome) {
        let Some(active) = &mut self.active else { return };
        let result = active.apply_outcome(outcome, &self.cleaner);
        if let Err(error) = result {
            self.fail_append(&error);
        }
    }

    /// Unloads the shard after an append has failed with `error`. Only the requests that were not appended get `error`.
    /// Those in earlier batches may still be committed, so they get an error that does not claim that nothing was
    /// written.
    fn fail_append(&mut self, error: &Error) {
        self.complete_writes();
        let unknown_outcome = self.unavailable_error();
        if let Some(active) = &mut self.active
            && let Some(last_write) = active.pending_writes.back()
        {
            for responder in active.runner.drain_responders_below(last_write.end_offset) {
                responder.complete(Err(unknown_outcome.clone()));
            }
        }
        self.fail(error);
    }
}

impl<M: CoordinatorShard<Reply = Result<R>>, R> ActiveShard<M, R> {
    /// Returns `true` if a marker is queued or being appended, or if commands are still queued behind a marker.
    fn has_waiting_marker(&self) -> bool {
        !self.queue.is_empty() || !self.marker_responders.is_empty()
    }

    fn sync_turns(&mut self) -> Option<SyncTurns<'_>> {
        let newest_pending = self.pending_writes.back().copied();
        self.writer.sync_turns(WriteProgress { newest_pending, committed_end: self.runner.committed_end() })
    }

    /// Starts the next append unless one is running. Returns the outcome of an append that has finished, or `None` if
    /// the append is still running or there is nothing to append.
    fn next_outcome(&mut self, now: ClockReading) -> Option<AppendOutcome> {
        if self.writer.is_appending() {
            return self.writer.take_outcome();
        }
        let append = self.next_append(now)?;
        self.writer.start_append(append, &self.replica, self.epoch)
    }

    /// Takes the batches and markers that are ready. Returns `None` if there are none.
    fn next_append(&mut self, now: ClockReading) -> Option<ShardAppend> {
        let awaits_sync = self.sync_turns().is_some_and(|turns| turns.holds_back_commands());
        // During a caller's sync, the commands wait, so that they share one append before the next sync. A queued
        // marker does not wait, and takes them along.
        if awaits_sync && self.queue.is_empty() {
            return None;
        }
        let markers = self.drain_queue(now);
        let max_bytes = BatchLimits::of(self.replica.partition()).max_batch_bytes();
        let mut batches = Vec::new();
        while let Some(batch) = self.runner.next_batch(max_bytes) {
            batches.push(batch);
        }
        if batches.is_empty() && markers.is_empty() {
            return None;
        }
        let builder = self.builder.take().unwrap_or_default();
        Some(ShardAppend { batches, markers, builder, now })
    }

    /// Submits the queued commands, and returns the queued markers. Stops at a command whose producer has one of those
    /// markers, because the command belongs to the producer's next transaction.
    fn drain_queue(&mut self, now: ClockReading) -> Vec<TxnMarkerEntry> {
        let mut markers = Vec::new();
        let mut marker_producers = SortedSet::new();
        while let Some(request) = self.queue.pop_front() {
            match request {
                QueuedRequest::Marker(marker, responder) => {
                    markers.push(marker);
                    marker_producers.insert(marker.producer.id);
                    self.marker_responders.push(responder);
                }
                QueuedRequest::Command(command, responder) => {
                    let follows_own_marker =
                        M::transactional_producer(&command).is_some_and(|id| marker_producers.contains(&id));
                    if follows_own_marker {
                        self.queue.push_front(QueuedRequest::Command(command, responder));
                        break;
                    }
                    self.submit(now, command, responder);
                }
            }
        }
        markers
    }

    /// Tracks the batches that an append has written, applies its markers, and replies to their senders.
    fn apply_outcome(&mut self, outcome: AppendOutcome, cleaner: &LogCleaner) -> Result<()> {
        self.builder = Some(outcome.builder);
        for WrittenBatch { offsets, ticket, content } in outcome.written {
            let end_offset = offsets.end;
            match content {
                BatchContent::Events { size_bytes } => cleaner.on_internal_append(size_bytes),
                BatchContent::Marker { producer, result } => {
                    self.runner.on_marker_appended(offsets, producer, result)?;
                }
            }
            self.track_write(PendingWrite { end_offset, ticket });
        }
        let marker_results = outcome.result?;
        for (responder, result) in self.marker_responders.drain(..).zip(marker_results) {
            responder.complete(result);
        }
        Ok(())
    }

    fn track_write(&mut self, write: PendingWrite) {
        self.pending_writes.push_back(write);
        self.writer.request_sync(&self.replica);
    }

    /// Tells the runner which writes are committed. Fails if the oldest of the others has failed.
    fn poll_commits(&mut self) -> Result<()> {
        while let Some(&write) = self.pending_writes.front() {
            let mut result = self.replica.poll_committed(write.ticket);
            // An injected bug for tests. Its argument tells the group coordinator from the transaction coordinator.
            if mutants::coordinator_commits_early(M::SKIPS_CORRUPT_RECORDS) {
                result = Some(Ok(()));
            }
            let Some(result) = result else { break };
            result?;
            self.pending_writes.pop_front();
            self.runner.on_committed(write.end_offset);
        }
        Ok(())
    }

    /// Returns `true` if the shard must be loaded again, because the partition has since been found to lack records
    /// that the object store has, or has downloaded them.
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
        self.runner.state_machine_mut().set_wall_bounds(partition.wall_bounds(now));
        self.runner.submit(now, command, responder, reject_fenced);
    }
}

/// Fails unless `replica` leads in `epoch` and has enough in-sync replicas.
pub(crate) fn check_can_commit(replica: &Replica, epoch: LeaderEpoch) -> Result<()> {
    replica.check_leader(Some(epoch))?;
    replica.check_min_isr()
}
