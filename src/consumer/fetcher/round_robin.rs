//! Gives the assigned partitions their turns in a fetch.
//!
//! A *turn* reads one partition once. Only the *ready* partitions get one: those that may have changed since they were
//! last found empty. A partition's *remainder* is the part of a read that exceeded the poll's limits.
//!
//! An *attempt* is one or more fetches of a poll that treat failed partitions alike ([`FailedPartitions`]), and share
//! one limit on how far they skip aborted records. While a poll can still wait, each fetch is an attempt of its own.
//! Once it cannot wait, all of its remaining fetches are one attempt, so that the poll ends.
//!
//! If handlers run concurrently, each partition has a *queue* of the records that they have yet to finish. A partition
//! is *throttled* if its buffered records wait for room in its queue, or if it has discarded them for lack of memory.
//! The *prefetcher*, which fetches from other nodes in the background, sends no fetch for such a partition.
//!
//! - Whatever the result of a turn, the next one goes to the next partition, also in the next poll. A busy or failing
//!   partition cannot starve the others. Only a partition whose remainder does not fit in memory keeps its turn.
//! - A poll that has records returns them. If it meets an error, it leaves that to the next poll.
//! - After a poll has returned a partition's error, waiting polls give that partition no turn for [`ERROR_BACKOFF`].
//!
//! An `index` is a partition's place in the assignment.

use std::time::Duration;

use super::collector::FetchCollector;
use super::context::FetchContext;
use super::options::{FetchOptions, Handling};
use super::outcome::{FetchOutcome, TurnOutcome};
use super::partition_fetcher::PartitionFetcher;
use super::read;
use super::ready_set::ReadySet;
use super::remainders::NextTurn;
use super::repeated_reads::RepeatedReads;
use crate::clock::MonotonicTime;
use crate::consumer::consumer_records::ConsumerRecords;
use crate::consumer::position::FetchPosition;
use crate::consumer::processing::Amount;
use crate::consumer::subscription_state::{Buffered, StartCommit, SubscriptionState, TopicPartitionState};
use crate::directory::local_topics::Target;
use crate::error::{Error, Result};

/// How long waiting polls skip a partition after its error. Hundreds of partitions can fail at once, so it is long.
const ERROR_BACKOFF: Duration = Duration::from_secs(1);

/// Decides which partition is fetched next, and which ones must wait.
pub(in crate::consumer) struct RoundRobin {
    ready: ReadySet,
    partition_fetcher: PartitionFetcher,
    repeated_reads: RepeatedReads,
    failed_partitions: FailedPartitions,
    /// The number of times that a partition was tried.
    #[cfg(test)]
    pub(in crate::consumer) visit_count: usize,
}

/// How the current attempt of a poll treats the partitions whose errors were returned less than [`ERROR_BACKOFF`] ago.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::consumer) enum FailedPartitions {
    /// The poll cannot wait, so it tries them. If it skipped them, its empty result would look like the end of the log.
    Retry,
    /// The poll can wait, so it skips them. `next_retry` is when the first of the skipped partitions is due.
    Skip { next_retry: Option<MonotonicTime> },
}

/// Whether a partition is read in its turn.
enum Admission {
    /// It is read, and may return as many records and bytes as fit in `room`.
    Read { room: Amount },
    /// The consumer must first prepare the partition, which it does before its next fetch.
    FetchAgain,
    /// It gets no more turns until a change makes it ready again.
    Wait,
}

impl RoundRobin {
    pub(super) fn new(options: &FetchOptions) -> Self {
        Self {
            ready: ReadySet::default(),
            partition_fetcher: PartitionFetcher::new(options),
            repeated_reads: RepeatedReads::default(),
            failed_partitions: FailedPartitions::Retry,
            #[cfg(test)]
            visit_count: 0,
        }
    }

    /// Resets the state that lasts for one attempt.
    pub(in crate::consumer) fn begin_attempt(&mut self, failed_partitions: FailedPartitions) {
        self.partition_fetcher.clear_skip_limits();
        self.failed_partitions = failed_partitions;
    }

    /// If the current attempt has skipped failed partitions, returns when the first of them is due.
    pub(in crate::consumer) fn next_retry(&self) -> Option<MonotonicTime> {
        match self.failed_partitions {
            FailedPartitions::Retry => None,
            FailedPartitions::Skip { next_retry } => next_retry,
        }
    }

    /// Lets one of the partitions that have discarded records for lack of memory read them again.
    pub(super) fn permit_repeated_read(&mut self, assignment: &mut SubscriptionState) {
        if let Some(index) = self.repeated_reads.permit_next(assignment.revision()) {
            assignment.mark_received(index);
        }
    }

    /// Returns `true` if a partition waits for [`Self::permit_repeated_read`].
    pub(in crate::consumer) fn has_deferred_reads(&self) -> bool {
        self.repeated_reads.has_deferred()
    }

    /// Gives the ready partitions their turns in round-robin order.
    pub(super) fn fetch(&mut self, context: &mut FetchContext<'_>) -> Result<FetchOutcome> {
        self.ready.refresh(&mut context.partitions.assignment, context.signal);
        let mut collector =
            FetchCollector::new(context.settings.poll_limits(), context.settings.options.max_fetch_bytes());
        let outcome_without_records = self.take_first_turns(context, &mut collector)?;
        // The partitions that have more records take further turns, as far as the poll's limits allow.
        while let Some(index) = collector.next_to_fetch_again() {
            if let TurnOutcome::Records(records) = self.take_turn(context, index, &mut collector)? {
                collector.add(index, records);
            }
        }
        if collector.is_empty() {
            return Ok(outcome_without_records);
        }
        let records = collector.into_records();
        // The lease may have expired during the reads.
        if !context.has_valid_lease() {
            rewind(context.assignment_mut(), &records);
            return Ok(FetchOutcome::Idle);
        }
        Ok(FetchOutcome::Records(records))
    }

    /// Gives each ready partition one turn, until the poll is full. Returns the outcome that the fetch has if it finds
    /// no records: `Retry` if a turn has asked for another fetch, and otherwise `Idle`.
    fn take_first_turns(
        &mut self,
        context: &mut FetchContext<'_>,
        collector: &mut FetchCollector,
    ) -> Result<FetchOutcome> {
        let mut outcome_without_records = FetchOutcome::Idle;
        let mut start = context.assignment().next_fetch_index();
        for _ in 0..self.ready.len() {
            let Some(index) = self.ready.next_from(start) else { break };
            start = index + 1;
            let state = context.state(index);
            if context.bound.excludes(state) || context.settings.selection.excludes(state) {
                continue;
            }
            if let Some(retry_at) = self.backoff_end(context, index) {
                let next_retry = self.next_retry().map_or(retry_at, |earlier| earlier.min(retry_at));
                self.failed_partitions = FailedPartitions::Skip { next_retry: Some(next_retry) };
                continue;
            }
            match self.take_turn(context, index, collector)? {
                TurnOutcome::Records(records) => collector.add(index, records),
                TurnOutcome::Retry => outcome_without_records = FetchOutcome::Retry,
                TurnOutcome::NoRoom | TurnOutcome::Idle => {}
            }
            if collector.is_finished() {
                break;
            }
        }
        Ok(outcome_without_records)
    }

    /// Returns when a partition that has failed gets its next turn, or `None` if it need not wait.
    fn backoff_end(&self, context: &FetchContext<'_>, index: usize) -> Option<MonotonicTime> {
        let retry_at = context.state(index).prefetch.retry_at?;
        let must_wait = self.failed_partitions != FailedPartitions::Retry && context.partitions.now() < retry_at;
        if must_wait { Some(retry_at) } else { None }
    }

    /// Fetches from one partition, and records whose turn is next. Fails only if the poll has no records yet.
    fn take_turn(
        &mut self,
        context: &mut FetchContext<'_>,
        index: usize,
        collector: &mut FetchCollector,
    ) -> Result<TurnOutcome> {
        let prefetch = &context.state(index).prefetch;
        let had_buffered = prefetch.buffered.is_some();
        let was_throttled = prefetch.is_throttled;
        let result = self.fetch_partition(context, index, collector);
        let handling = context.settings.handling;
        // Reserve memory for the remainder, if the turn has left one. Whether it fits decides whose turn is next.
        let next_turn = self.partition_fetcher.remainders().reserve(context.state_mut(index), handling);
        // A buffered result or a throttle stops the prefetcher's fetches, and the turn may have removed either.
        if had_buffered || was_throttled {
            context.update_prefetcher(index);
        }
        match result {
            Ok(TurnOutcome::Idle) => Ok(TurnOutcome::Idle),
            Ok(outcome) => {
                end_active_turn(context, index, &outcome, next_turn, collector);
                Ok(outcome)
            }
            Err(error) if collector.is_empty() => {
                end_failed_turn(context, index, &error);
                Err(error)
            }
            Err(error) => {
                // Return the records so far, and start the next poll at this partition. An error of the local log need
                // not be kept, because the next read meets it again, with current details. An error of another node
                // arrives as the buffered result, which the turn has taken.
                let must_keep_error = had_buffered || read::is_store_error(context.state(index), &error);
                if must_keep_error {
                    put_back_error(context, index, error);
                }
                context.assignment_mut().set_next_fetch_index(index);
                collector.finish();
                Ok(TurnOutcome::Idle)
            }
        }
    }

    /// Fetches from one partition. If it is idle, makes sure that its next change raises the signal.
    fn fetch_partition(
        &mut self,
        context: &mut FetchContext<'_>,
        index: usize,
        collector: &mut FetchCollector,
    ) -> Result<TurnOutcome> {
        #[cfg(test)]
        {
            self.visit_count += 1;
        }
        let room = match self.admit(context, index) {
            Admission::Read { room } => room,
            Admission::FetchAgain => return Ok(TurnOutcome::Retry),
            Admission::Wait => {
                self.ready.remove(index);
                return Ok(TurnOutcome::Idle);
            }
        };
        context.state_mut(index).prefetch.is_throttled = false;
        collector.begin_turn(room);
        match self.partition_fetcher.fetch(context, &mut self.ready, index, collector)? {
            TurnOutcome::Idle => self.watch_idle_partition(context, index, collector),
            outcome => Ok(outcome),
        }
    }

    /// Decides whether a partition is read in its turn. If its queue has no room, makes it wait for room.
    fn admit(&mut self, context: &mut FetchContext<'_>, index: usize) -> Admission {
        let state = context.state(index);
        if must_not_read(context, state) {
            return Admission::Wait;
        }
        if state.start_commit == StartCommit::Due && !state.fetch_position.is_awaiting_lookup() {
            // The partition has no committed offset, and must commit its start first. The consumer sends that commit
            // before it fetches again.
            return Admission::FetchAgain;
        }
        let room = match (context.settings.handling, &state.queue) {
            // The partition has no queue for its handlers yet. The consumer creates it before it fetches again.
            (Handling::Concurrent, None) => return Admission::FetchAgain,
            (Handling::Concurrent, Some(queue)) => queue.room(),
            // An ordinary poll must not overtake the records of concurrent handlers, so it has no room.
            (Handling::Sequential, Some(queue)) if !queue.is_empty() => Amount::default(),
            (Handling::Sequential, _) => Amount::UNLIMITED,
        };
        if room.is_exhausted() {
            // The partition becomes ready again when one of its handlers ends.
            context.state_mut(index).wait_for_queue_room();
            return Admission::Wait;
        }
        // Reading discarded records again is expensive, so the partitions that need to do it wait for permission, which
        // `permit_repeated_read` gives to one at a time.
        if state.prefetch.has_discarded_records() && context.settings.handling == Handling::Concurrent {
            let is_permitted = self.repeated_reads.request(index, context.assignment().revision());
            if !is_permitted {
                return Admission::Wait;
            }
        }
        Admission::Read { room }
    }

    /// Ends a turn that has found nothing. A local replica gets a listener, which raises the poll's signal when the
    /// replica changes. For any other partition, the prefetcher raises the signal when a result arrives.
    fn watch_idle_partition(
        &mut self,
        context: &mut FetchContext<'_>,
        index: usize,
        collector: &mut FetchCollector,
    ) -> Result<TurnOutcome> {
        let state = context.partitions.assignment.state_mut(index);
        match state.fetch_target() {
            Target::Local(_) if state.has_listener_with_id(index) => {}
            Target::Local(_) => {
                // A listener's id is the partition's index in the assignment. Replace any listener whose id is
                // outdated.
                state.listen(context.signal, index);
                // Fetch again, because the listener does not report changes from before it was registered.
                return self.partition_fetcher.fetch(context, &mut self.ready, index, collector);
            }
            Target::Remote(_) | Target::NoLeader => {
                state.listener = None;
                if !state.prefetch.has_records() {
                    self.ready.remove(index);
                }
            }
        }
        Ok(TurnOutcome::Idle)
    }
}

/// Returns `true` if a partition must not be read until something changes it. That change makes it ready again.
fn must_not_read(context: &FetchContext<'_>, state: &TopicPartitionState) -> bool {
    // A group member skips deleted partitions, because the group will revoke them.
    let awaits_revocation = state.is_leaving || (state.is_deleted() && context.membership.is_some());
    let awaits_start =
        state.fetch_position == FetchPosition::Uninitialized || state.start_commit == StartCommit::InFlight;
    state.paused || awaits_revocation || awaits_start
}

/// Ends a turn that was neither idle nor failed. Decides whether the poll is full, and whose turn is next.
fn end_active_turn(
    context: &mut FetchContext<'_>,
    index: usize,
    outcome: &TurnOutcome,
    next_turn: NextTurn,
    collector: &mut FetchCollector,
) {
    let state = context.state_mut(index);
    state.stop_listening_to_appends();
    state.prefetch.retry_at = None;
    let has_no_room = matches!(outcome, TurnOutcome::NoRoom);
    // Records are left over only if the turn has reached a limit or the poll's bound.
    if has_no_room || state.prefetch.has_remainder() {
        collector.finish();
    }
    // A partition for which this poll had no room has returned nothing, so it is first in the next poll.
    let keeps_turn = has_no_room || next_turn == NextTurn::SamePartition;
    let next_index = if keeps_turn { index } else { index + 1 };
    context.assignment_mut().set_next_fetch_index(next_index);
}

/// Records that the poll returns the error of a partition.
fn end_failed_turn(context: &mut FetchContext<'_>, index: usize, error: &Error) {
    let retry_at = context.partitions.now().after(ERROR_BACKOFF);
    let state = context.state_mut(index);
    state.listener = None;
    state.prefetch.retry_at = Some(retry_at);
    context.assignment_mut().set_next_fetch_index(index + 1);
    context.set_error_partition(index);
    if matches!(error, Error::UnknownTopic { .. }) {
        let topics = context.partitions.node.local_topics().snapshot();
        context.assignment_mut().mark_deletion_reported(index, &topics);
    }
}

/// Keeps an error from another node or the object store for the next poll. If it were discarded, only another
/// request would bring it back. Other partitions could have records again by then, so no poll might ever return it.
fn put_back_error(context: &mut FetchContext<'_>, index: usize, error: Error) {
    context.state_mut(index).prefetch.buffered = Some(Buffered::Ready(Err(error)));
    context.update_prefetcher(index);
}

/// Moves the positions back to the start of `records`, which the poll will not return.
fn rewind(assignment: &mut SubscriptionState, records: &ConsumerRecords) {
    for partition in records.partitions() {
        if let Some(index) = assignment.index_of(partition.topic(), partition.partition()) {
            assignment.set_position(index, FetchPosition::At(partition.start()));
        }
    }
}
