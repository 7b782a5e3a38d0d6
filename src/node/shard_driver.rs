//! Connects one coordinator shard to the partition that stores its records.
//!
//! ```text
//!  command ─► runner ─► batch ─► partition (page cache) ─► PendingWrite ─┐
//!                ▲                                                       │ awaited outside the lock
//!                └──────── replies ◄── committed ◄── Input::WriteDone ◄──┘
//! ```
//!
//! [`ShardDriver::step`] does not wait for appends to become durable. It returns a [`PendingWrite`], and the caller
//! reports the result as another input. If the topic does not require a sync, the write completes immediately.
//!
//! The first command loads the shard, and the loaded state counts as committed once its records are durable. A failed
//! append or sync unloads the shard and fails all pending requests. The next command reloads it, reopening the
//! partition first if it is poisoned.
//!
//! A transaction marker ([`Input::Marker`]) is a separate batch. It waits until all earlier batches are durable, and
//! later commands queue up after it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use super::completion::Completion;
use super::runner::{EventBatch, StateMachineRunner};
use super::shard_loader::{LoadedShard, load_shard};
use super::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::clock::{Clock, ClockReading, MonotonicTime};
use crate::error::{Error, Result};
use crate::mutants;
use crate::partition::{AppendTicket, Partition};
use crate::record::builder::{BatchBuilder, Record};
use crate::state_machine::{CoordinatorRecord, CoordinatorShard, ProducerIdentity};
use crate::trace;
use crate::types::{LeaderEpoch, Offset, Sequence};

/// Delivers the result of a request to its caller.
pub(crate) type Responder<R> = Arc<Completion<Result<R>>>;

/// An input to [`ShardDriver::step`].
pub(super) enum Input<C, R> {
    Command(C, Responder<R>),
    /// Load the shard unless it is already loaded.
    Load,
    /// A [`PendingWrite`] became durable or failed.
    WriteDone(WriteToken, Result<()>),
    /// Append a transaction marker.
    Marker(TxnMarkerEntry, MarkerResponder),
}

/// Identifies an append. `generation` counts the loads of the shard, so that results from before a reload are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteToken {
    generation: u64,
    end_offset: Offset,
}

/// An append that is not durable yet. Its result must be reported with [`Input::WriteDone`].
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingWrite {
    pub(super) token: WriteToken,
    /// Identifies the append to `Partition::wait_durable` and `Partition::poll_durable`.
    pub(super) ticket: AppendTicket,
}

/// Loads a coordinator shard from its partition, and appends the shard's events to it.
#[derive(Debug)]
pub(super) struct ShardDriver<M: CoordinatorShard<Reply = Result<R>>, R> {
    partition: Partition,
    clock: Arc<dyn Clock>,
    active: Option<ActiveShard<M, R>>,
    /// Incremented on every load.
    generation: u64,
}

struct ActiveShard<M: CoordinatorShard<Reply = Result<R>>, R> {
    runner: StateMachineRunner<M, Responder<R>>,
    /// A marker that is waiting for earlier writes, followed by the requests that arrived after it.
    queue: VecDeque<QueuedRequest<M::Command, R>>,
    builder: BatchBuilder,
    epoch: LeaderEpoch,
    /// The corruption that was skipped while loading.
    load_errors: Vec<Error>,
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
    pub(super) fn new(partition: Partition, clock: Arc<dyn Clock>) -> Self {
        Self { partition, clock, active: None, generation: 0 }
    }

    pub(super) const fn partition(&self) -> &Partition {
        &self.partition
    }

    /// Returns `true` if the partition has records but the shard is not loaded.
    pub(super) fn needs_load(&self) -> bool {
        self.active.is_none() && self.partition.log_end_offset() > self.partition.log_start_offset()
    }

    /// Returns the shard if it is loaded and has no uncommitted changes.
    pub(super) fn committed_shard(&self) -> Option<&M> {
        let active = self.active.as_ref().filter(|active| active.runner.is_fully_committed())?;
        Some(active.runner.state_machine())
    }

    /// Returns the shard if it is loaded. It may contain uncommitted changes.
    pub(super) fn shard(&self) -> Option<&M> {
        Some(self.active.as_ref()?.runner.state_machine())
    }

    /// Returns the shard if it is loaded. The caller may change only transient state.
    pub(super) fn shard_mut(&mut self) -> Option<&mut M> {
        Some(self.active.as_mut()?.runner.state_machine_mut())
    }

    /// Returns how many times the shard has been loaded, or `None` if it is not loaded now. When this number changes,
    /// the caller must supply any state that is not stored in the partition again.
    pub(super) fn generation(&self) -> Option<u64> {
        self.active.as_ref().map(|_| self.generation)
    }

    /// Returns the corruption that was skipped while loading.
    pub(super) fn load_errors(&self) -> &[Error] {
        self.active.as_ref().map_or(&[], |active| &active.load_errors)
    }

    /// Wakes one thread that is waiting for a reply, if there is any.
    pub(super) fn wake_one_waiter(&self) {
        if let Some(active) = &self.active {
            active.runner.find_responder(|responder| responder.wake());
        }
    }

    /// Returns the number of deferred replies.
    #[cfg(all(test, not(loom)))]
    pub(super) fn deferred_count(&self) -> usize {
        let count = std::cell::Cell::new(0);
        let increment = |_: &Responder<R>| {
            count.set(count.get() + 1);
            false
        };
        self.active.as_ref().map(|active| active.runner.find_responder(increment));
        count.get()
    }

    /// Returns the coordinator epoch, which is the partition's leader epoch at load time, or 0 if the shard is not
    /// loaded.
    pub(super) fn epoch(&self) -> LeaderEpoch {
        self.active.as_ref().map_or(LeaderEpoch(0), |active| active.epoch)
    }

    /// Returns the shard's actions, or none while it has uncommitted changes.
    pub(super) fn actions(&self, now: ClockReading) -> Vec<M::Action> {
        self.active.as_ref().map_or_else(Vec::new, |active| active.runner.actions(now))
    }

    /// Returns the time at which the shard's next timer expires.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        self.active.as_ref()?.runner.deadline()
    }

    /// Submits a command whose events are appended by the next [`Self::step`]. The command fails if the shard is not
    /// loaded.
    pub(super) fn submit(&mut self, now: ClockReading, command: M::Command, responder: Responder<R>) {
        match &mut self.active {
            Some(active) if active.queue.is_empty() => active.submit(&self.partition, now, command, responder),
            Some(active) => active.queue.push_back(QueuedRequest::Command(command, responder)),
            None => responder.complete(Err(Error::LogChanged { offset: self.partition.log_end_offset() })),
        }
    }

    fn submit_marker(&mut self, marker: TxnMarkerEntry, responder: MarkerResponder) {
        match &mut self.active {
            Some(active) => active.queue.push_back(QueuedRequest::Marker(marker, responder)),
            None => responder.complete(Err(Error::LogChanged { offset: self.partition.log_end_offset() })),
        }
    }

    /// Processes one input and returns the new writes that are not durable yet.
    pub(super) fn step(&mut self, now: ClockReading, input: Input<M::Command, R>) -> Vec<PendingWrite> {
        let mut writes = Vec::new();
        match input {
            Input::Command(command, responder) => match self.ensure_loaded(now) {
                Ok(write) => {
                    writes.extend(write);
                    self.submit(now, command, responder);
                }
                Err(error) => responder.complete(Err(error)),
            },
            Input::Load => match self.ensure_loaded(now) {
                Ok(write) => writes.extend(write),
                Err(error) => {
                    trace::warn(self.partition.path(), || format!("failed to load coordinator state: {error}"));
                }
            },
            Input::WriteDone(token, result) if token.generation == self.generation => match result {
                Ok(()) => self.on_committed(token.end_offset),
                Err(error) => self.fail(&error),
            },
            // The write was made before the shard was reloaded, so its requests have already failed.
            Input::WriteDone(..) => {}
            Input::Marker(marker, responder) => match self.ensure_loaded(now) {
                Ok(write) => {
                    writes.extend(write);
                    self.submit_marker(marker, responder);
                }
                Err(error) => responder.complete(Err(error)),
            },
        }
        writes.extend(self.drain(now));
        writes
    }

    /// Loads the shard if necessary. No reply is released until the loaded records are durable.
    fn ensure_loaded(&mut self, now: ClockReading) -> Result<Option<PendingWrite>> {
        if self.partition.is_poisoned() {
            self.fail(&Error::LogChanged { offset: self.partition.log_end_offset() });
            self.partition.reopen()?;
        }
        if self.active.is_some() {
            return Ok(None);
        }
        let LoadedShard { shard, end_offset, load_errors, .. } = load_shard(&self.partition)?;
        for error in &load_errors {
            trace::warn(self.partition.path(), || error.to_string());
        }
        let epoch = self.partition.leader_epoch();
        let (runner, queue) = (StateMachineRunner::for_partition(shard, end_offset, now), VecDeque::new());
        self.active = Some(ActiveShard { runner, queue, builder: BatchBuilder::new(), epoch, load_errors });
        self.generation += 1;
        Ok(self.track_write(end_offset, self.partition.log_end_ticket()))
    }

    /// Handles the result of an append if it is already known, and otherwise returns it as a pending write.
    fn track_write(&mut self, end_offset: Offset, ticket: AppendTicket) -> Option<PendingWrite> {
        let token = WriteToken { generation: self.generation, end_offset };
        match self.partition.poll_durable(ticket) {
            _ if mutants::commits_before_sync(M::SKIPS_CORRUPT_RECORDS) => self.on_committed(end_offset),
            Some(Ok(())) => self.on_committed(end_offset),
            Some(Err(error)) => self.fail(&error),
            None => return Some(PendingWrite { token, ticket }),
        }
        None
    }

    fn on_committed(&mut self, end_offset: Offset) {
        if let Some(active) = &mut self.active {
            active.runner.on_committed(end_offset);
        }
    }

    /// Unloads the shard and fails all pending requests.
    fn fail(&mut self, error: &Error) {
        let Some(mut active) = self.active.take() else { return };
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

    /// Appends the batches and markers that are ready, and sends committed replies. Returns the new pending writes.
    fn drain(&mut self, now: ClockReading) -> Vec<PendingWrite> {
        let mut writes = Vec::new();
        loop {
            if let Some((marker, responder)) = self.process_queue(now) {
                writes.extend(self.write_marker(now, marker, &responder));
                continue;
            }
            let Some(batch) = self.active.as_mut().and_then(|active| active.runner.next_batch()) else { break };
            match self.append(&batch) {
                Ok((end_offset, ticket)) => writes.extend(self.track_write(end_offset, ticket)),
                Err(error) => self.fail(&error),
            }
        }
        if let Some(active) = &mut self.active {
            while let Some((responder, reply)) = active.runner.next_reply() {
                responder.complete(reply);
            }
        }
        writes
    }

    /// Submits queued commands up to the next marker, and returns that marker if all earlier writes are committed.
    fn process_queue(&mut self, now: ClockReading) -> Option<(TxnMarkerEntry, MarkerResponder)> {
        let active = self.active.as_mut()?;
        while matches!(active.queue.front()?, QueuedRequest::Command(..)) || active.runner.is_fully_committed() {
            match active.queue.pop_front()? {
                QueuedRequest::Command(command, responder) => active.submit(&self.partition, now, command, responder),
                QueuedRequest::Marker(marker, responder) => return Some((marker, responder)),
            }
        }
        None
    }

    /// Appends a transaction marker and applies it to the shard.
    fn write_marker(
        &mut self,
        now: ClockReading,
        marker: TxnMarkerEntry,
        responder: &MarkerResponder,
    ) -> Option<PendingWrite> {
        let active = self.active.as_mut()?;
        let mut last_append = None;
        let result = marker.write(&self.partition, now, |appended, txn_result| {
            let offsets = appended.offsets.clone();
            if offsets.is_empty() {
                return; // The partition already has this marker.
            }
            last_append = Some((offsets.end, appended.ticket()));
            active.runner.on_marker_appended(offsets, marker.producer, txn_result);
        });
        responder.complete(result);
        let (end_offset, ticket) = last_append?;
        self.track_write(end_offset, ticket)
    }

    /// Appends `batch`, and returns its end offset and the ticket for awaiting its durability.
    fn append(&mut self, batch: &EventBatch<M::Event>) -> Result<(Offset, AppendTicket)> {
        let Some(ActiveShard { builder, .. }) = &mut self.active else {
            return Err(Error::Internal("the coordinator shard is not loaded"));
        };
        builder.clear();
        builder.default_timestamp(self.clock.wall());
        if let Some(producer) = batch.producer {
            builder.producer(producer.id, producer.epoch, Sequence(0));
            builder.transactional(true);
        }
        for event in &batch.events {
            let CoordinatorRecord { key, value } = M::encode(event);
            let record = value.as_ref().map_or(Record::tombstone(&key), |value| Record::new(value).key(&key));
            builder.push(&record)?;
        }
        let appended = self.partition.append_as_coordinator(builder)?;
        // If another writer appended to the partition, the offsets that the shard has recorded are wrong.
        if appended.offsets.start != batch.base_offset {
            return Err(Error::LogEndOffsetMismatch { expected: batch.base_offset, actual: appended.offsets.start });
        }
        Ok((appended.offsets.end, appended.ticket()))
    }
}

impl<M: CoordinatorShard<Reply = Result<R>>, R> ActiveShard<M, R> {
    /// Submits a command, rejecting transactional writes from a fenced producer.
    ///
    /// Checking now is sufficient, because the events are appended before the next marker can fence the producer.
    fn submit(&mut self, partition: &Partition, now: ClockReading, command: M::Command, responder: Responder<R>) {
        let reject_fenced =
            |producer: ProducerIdentity| partition.check_producer_epoch(producer.id, producer.epoch).err().map(Err);
        self.runner.submit_checked(now, command, responder, reject_fenced);
    }
}
