//! Fetches from the assigned partitions in round-robin order.
//!
//! A local replica is read directly. Results from other nodes are taken from the buffers that a `Prefetcher` fills.
//!
//! Each poll of a consumer or reader calls [`Fetcher::fetch`], which takes these steps:
//!
//! 1. Pick the next partition that may have something to return, and give it a *turn*.
//! 2. Take its buffered result, or read its local replica.
//! 3. If there are records, advance the position and add them to the poll's result. Otherwise, register a *listener*
//!    with the local replica, which wakes the poll when the replica changes.
//! 4. Continue until every such partition has had a turn, or the poll has reached one of its limits. Partitions that
//!    have more records then take further turns.
//!
//! ```text
//!  Fetcher ─► RoundRobin ─► PartitionFetcher ─► read         the buffered result, or the local replica
//!                                  ├──────────► Remainders   the records that the poll has no room for
//!                                  └──────────► fetch_error  the offset reset policy, and other retries
//! ```
//!
//! Between fetches, a client seeks and pauses through [`AssignedPartitions`].
//!
//! Invariants:
//!
//! - A position advances only past returned records or invisible offsets (transaction markers, aborted records, gaps).
//!   Errors leave it unchanged. Only a seek, the offset reset policy or a rewind moves it elsewhere.
//! - A group member returns records only during its lease: the period in which the coordinator cannot have reassigned
//!   its partitions to another member.
//! - A fetch tries only the partitions that may have changed since they were last found empty. These are the *ready*
//!   partitions (see `ready_set`).

mod assigned_partitions;
mod bound;
mod buffer_pool;
mod collector;
mod context;
mod end_offsets;
mod fetch_error;
mod options;
pub(super) mod outage;
mod outcome;
mod partition_fetcher;
mod poll_errors;
pub(super) mod poll_size;
mod read;
mod ready_set;
mod remainders;
mod repeated_reads;
mod round_robin;

use std::sync::Arc;
use std::task::Poll;

use self::assigned_partitions::AssignedPartitions;
pub(super) use self::bound::FetchBound;
use self::bound::{BoundTracker, RemainingPartitions};
use self::context::FetchContext;
#[cfg(feature = "async")]
pub(super) use self::options::PollScope;
use self::options::PollSettings;
pub(super) use self::options::{FetchOptions, Handling, Selection};
pub(super) use self::outcome::FetchOutcome;
use self::outcome::TurnOutcome;
use self::poll_errors::PollErrors;
pub(super) use self::round_robin::FailedPartitions;
use self::round_robin::RoundRobin;
use super::membership::MembershipManager;
use super::position::Position;
use super::prefetch::position_validation::PositionValidator;
use super::prefetch::remote_lookups::RemoteLookups;
use super::subscription_state::SubscriptionState;
use super::waker::PollWaker;
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::node::Node;
use crate::node::fetch::prefetcher::{PrefetchOptions, Prefetcher};
use crate::util::sync::{self, Signal, signal_waker};

/// Reads the assigned partitions for a consumer or reader.
pub(super) struct Fetcher {
    pub(super) partitions: AssignedPartitions,
    pub(super) round_robin: RoundRobin,
    pub(super) settings: PollSettings,
    waker: PollWaker,
    /// `None` in a standalone log.
    prefetcher: Option<Box<dyn Prefetcher>>,
    remote_lookups: RemoteLookups,
    /// The group membership whose lease permits reading. `None` unless the consumer has joined a group.
    membership: Option<Arc<MembershipManager>>,
    pub(super) errors: PollErrors,
    bound: BoundTracker,
    validator: PositionValidator,
}

impl Fetcher {
    pub(super) fn new(node: Arc<Node>, options: FetchOptions) -> Self {
        let assignment = SubscriptionState::new(node.local_topics().version());
        let waker = PollWaker::new();
        let prefetcher = node.partitions().prefetcher(PrefetchOptions {
            waker: signal_waker(waker.signal()),
            isolation: options.isolation,
            max_partition_bytes: options.max_fetch_bytes(),
        });
        let has_prefetcher = prefetcher.is_some();
        Self {
            partitions: AssignedPartitions { node, assignment, isolation: options.isolation, has_prefetcher },
            round_robin: RoundRobin::new(&options),
            settings: PollSettings::new(options),
            waker,
            prefetcher,
            remote_lookups: RemoteLookups::default(),
            membership: None,
            errors: PollErrors::default(),
            bound: BoundTracker::default(),
            validator: PositionValidator::default(),
        }
    }

    pub(super) fn node(&self) -> &Arc<Node> {
        &self.partitions.node
    }

    /// Returns the signal that an idle poll waits on.
    pub(super) fn signal(&self) -> &sync::Arc<Signal> {
        self.waker.signal()
    }

    pub(super) fn waker(&self) -> &PollWaker {
        &self.waker
    }

    pub(super) fn assignment(&self) -> &SubscriptionState {
        &self.partitions.assignment
    }

    pub(super) fn assignment_mut(&mut self) -> &mut SubscriptionState {
        &mut self.partitions.assignment
    }

    pub(super) fn membership(&self) -> Option<&Arc<MembershipManager>> {
        self.membership.as_ref()
    }

    pub(super) fn set_membership(&mut self, membership: Option<Arc<MembershipManager>>) {
        self.membership = membership;
    }

    pub(super) fn now(&self) -> MonotonicTime {
        self.partitions.now()
    }

    /// Like [`AssignedPartitions::position`], but also completes a pending lookup, so that the next fetch starts at the
    /// result.
    pub(super) fn resolve_position(
        &mut self,
        topic: &str,
        partition_index: u32,
        deadline: MonotonicTime,
    ) -> Result<Option<Position>> {
        if let Some(prefetcher) = &mut self.prefetcher {
            prefetcher.receive(&mut self.partitions.assignment);
        }
        self.partitions.resolve_position(topic, partition_index, deadline)
    }

    /// Returns when an idle poll must fetch again even without a signal. Never later than `deadline`.
    pub(super) fn next_check(&self, deadline: MonotonicTime) -> MonotonicTime {
        let deadline = self.round_robin.next_retry().map_or(deadline, |next_retry| next_retry.min(deadline));
        match &self.prefetcher {
            Some(prefetcher) => prefetcher.next_check(deadline),
            None => deadline,
        }
    }

    /// Lets one of the partitions that have discarded records for lack of memory read them again.
    pub(super) fn permit_repeated_read(&mut self) {
        self.round_robin.permit_repeated_read(&mut self.partitions.assignment);
    }

    /// Ends the current `poll_to_end` loop, if there is one.
    pub(super) fn clear_end_offsets(&mut self) {
        self.bound.clear_end_offsets(&mut self.partitions.assignment);
    }

    /// Fetches from the ready partitions without waiting, up to the limits of one poll and the end of `bound`.
    pub(super) fn fetch(&mut self, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        self.errors.clear_partition();
        self.partitions.refresh_metadata()?;
        let error = match self.fetch_within(bound) {
            Err(error) => error,
            outcome => return outcome,
        };
        // Return the error, unless unavailable nodes have caused it. Such an outage becomes a background error.
        outage::wait_out(self.partitions.node.env(), Err(error))?;
        self.errors.clear_partition();
        // Keep the poll from sleeping, so that it repeats the request, and gives the other partitions their turns.
        self.signal().raise();
        Ok(FetchOutcome::Idle)
    }

    /// Like [`Self::fetch`], for some of the partitions.
    pub(super) fn fetch_selected(&mut self, selection: Selection, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        self.settings.selection = selection;
        let outcome = self.fetch(bound);
        self.settings.selection = Selection::All;
        outcome
    }

    /// Fetches once, unless every partition has reached the end of `bound`.
    fn fetch_within(&mut self, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        let Some(bound) = bound else { return self.fetch_once() };
        let RemainingPartitions { to_fetch, to_validate, has_unknown_ends } = self.remaining_partitions(bound)?;
        if to_fetch.is_empty() && !has_unknown_ends {
            // Every partition is at its end. No fetch would notice a truncation now, so check the positions instead.
            let Some((index, position)) = to_validate else { return Ok(FetchOutcome::BoundReached) };
            return self.validate_position(index, position);
        }
        let count_before = to_fetch.len();
        self.bound.begin_fetch(bound, to_fetch);
        let outcome = self.fetch_once();
        self.bound.end_fetch();
        if !matches!(outcome, Ok(FetchOutcome::Idle)) {
            return outcome;
        }
        // Even a fetch without records can bring a position to its end, for example by skipping a transaction marker.
        // The poll must not sleep then, because it may have reached its bound.
        let remaining = self.remaining_partitions(bound)?;
        let is_unchanged = remaining.to_fetch.len() == count_before && remaining.has_unknown_ends == has_unknown_ends;
        Ok(if is_unchanged { FetchOutcome::Idle } else { FetchOutcome::Retry })
    }

    /// Takes the results of the background requests, gives the partitions their turns, and sends the next requests.
    fn fetch_once(&mut self) -> Result<FetchOutcome> {
        if !self.context().has_valid_lease() {
            return Ok(FetchOutcome::Idle);
        }
        if let Some(prefetcher) = &mut self.prefetcher {
            prefetcher.restrict_to(self.bound.partition_ids().map(Iterator::collect));
            prefetcher.receive(&mut self.partitions.assignment);
        } else {
            self.remote_lookups.poll(
                &self.partitions.node,
                &mut self.partitions.assignment,
                self.settings.options.isolation,
                self.waker.signal(),
            );
        }
        let (round_robin, mut context) = self.split_borrow();
        let outcome = round_robin.fetch(&mut context);
        let Some(prefetcher) = &mut self.prefetcher else { return outcome };
        prefetcher.send(&self.partitions.assignment);
        let Ok(FetchOutcome::Idle) = outcome else { return outcome };
        // Check once more for responses before the poll goes to sleep.
        let has_new_results = prefetcher.receive(&mut self.partitions.assignment);
        Ok(if has_new_results { FetchOutcome::Retry } else { FetchOutcome::Idle })
    }

    /// Checks, without waiting, that the log has not been truncated below `position`. A failed check is handled like
    /// the error of a fetch.
    fn validate_position(&mut self, index: usize, position: Position) -> Result<FetchOutcome> {
        let waker = signal_waker(self.signal());
        let result =
            self.validator.poll(&self.partitions.node, self.partitions.assignment.state_mut(index), position, &waker);
        let mut context = self.context();
        match result {
            Poll::Pending => Ok(FetchOutcome::Idle),
            Poll::Ready(Ok(())) => Ok(FetchOutcome::Retry),
            Poll::Ready(Err(error)) => match fetch_error::handle(&mut context, index, error) {
                Ok(TurnOutcome::Retry) => Ok(FetchOutcome::Retry),
                Ok(_) => Ok(FetchOutcome::Idle),
                Err(error) => {
                    context.set_error_partition(index);
                    Err(error)
                }
            },
        }
    }

    fn remaining_partitions(&mut self, bound: &FetchBound) -> Result<RemainingPartitions> {
        self.bound.remaining_partitions(bound, &mut self.partitions, self.waker.signal())
    }

    fn context(&mut self) -> FetchContext<'_> {
        let (_, context) = self.split_borrow();
        context
    }

    /// Borrows the round robin separately from the parts that it works with.
    fn split_borrow(&mut self) -> (&mut RoundRobin, FetchContext<'_>) {
        let context = FetchContext {
            partitions: &mut self.partitions,
            settings: &self.settings,
            signal: self.waker.signal(),
            prefetcher: &mut self.prefetcher,
            membership: self.membership.as_deref(),
            errors: &mut self.errors,
            bound: &mut self.bound,
        };
        (&mut self.round_robin, context)
    }
}

#[cfg(all(test, not(loom)))]
impl Fetcher {
    /// Returns the number of listeners that can raise the signal, derived from its reference count. The waker holds one
    /// reference, and each listener holds two.
    pub(super) fn listener_count(&self) -> usize {
        (sync::Arc::strong_count(self.signal()) - 1).div_ceil(2)
    }
}
