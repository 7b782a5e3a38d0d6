//! Runs a consumer's fetches and offset lookups in the background, so that a poll never waits for a particular node.
//!
//! Each leader has at most one fetch and one lookup in flight. Only the polling thread starts them and takes their
//! results.
//!
//! If `fetch_from_followers` selects a follower for a partition, the partition is fetched from that node, under the
//! same rules as from a leader. Lookups always go to the leader. A fetch that fails on the follower is repeated on the
//! leader.
//!
//! Invariants:
//!
//! - A result is used only if the partition would still send the same query. A seek, pause, revocation or leader change
//!   therefore discards it.
//! - A partition has at most one buffered result, and no fetch is sent to a leader while its buffered results total
//!   [`MAX_FETCH_BYTES`] or more.
//! - A *long poll* is a fetch that the leader holds until it has records. It covers every partition that can be fetched
//!   from its leader. It starts only once the leader's buffered results are consumed, and is replaced as soon as
//!   another partition becomes fetchable.
//!
//! A stale leader may wrongly report that a position is beyond the log end or was truncated. Such an error is buffered
//! as *unconfirmed*, and is returned only after a lookup has confirmed that the node is still the leader.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::position::FetchPosition;
use super::subscription_state::{Buffered, SubscriptionState, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::node::executor::{Executor, Task};
use crate::node::router::is_routing_error;
use crate::node::{FetchLimits, FetchSpec, MAX_FETCH_BYTES, Node, OffsetSpec, PartitionClient, PartitionQuery, Target};
use crate::partition::RawFetch;
use crate::sync::{self, Signal, signal_waker};
use crate::types::{IsolationLevel, NodeId, Offset, TopicId};

/// The requests in flight for one consumer or reader in a cluster.
pub(super) struct Prefetcher {
    client: Arc<PartitionClient>,
    executor: Arc<Executor>,
    /// Wakes an idle poll (one that is waiting for records) when a request completes.
    waker: Waker,
    limits: FetchLimits,
    max_partition_bytes: usize,
    retry_backoff: Duration,
    fetches: BTreeMap<NodeId, InFlight<FetchSpec, RawFetch>>,
    lookups: BTreeMap<NodeId, InFlight<Lookup, Offset>>,
    /// Counts the calls to `receive` that found a completed request. Each partition remembers the round in which it
    /// last received records, so that the least recently served partitions are fetched first.
    receive_round: u64,
    /// The assignment's revision (change counter) at the last call to `send`. No new requests are needed until it
    /// changes.
    sent_revision: Option<u64>,
}

/// An offset lookup, with the partition's [`lookup_id`](super::subscription_state::Prefetch::lookup_id).
type Lookup = (OffsetSpec, u64);

/// A request to one leader. It has a query of type `T` and a result of type `R` for each partition.
struct InFlight<T, R> {
    /// Each query and its index in the request.
    queries: BTreeMap<(TopicId, u32), (PartitionQuery<T>, usize)>,
    task: Task<Vec<Result<R>>>,
    is_long_poll: bool,
}

impl<T: Copy + PartialEq, R> InFlight<T, R> {
    fn new(queries: &[PartitionQuery<T>], task: Task<Vec<Result<R>>>, is_long_poll: bool) -> Self {
        let entries =
            queries.iter().zip(0..).map(|(query, index)| ((query.topic_id, query.partition), (*query, index)));
        Self { queries: entries.collect(), task, is_long_poll }
    }

    fn index_of(&self, query: &PartitionQuery<T>) -> Option<usize> {
        self.queries.get(&(query.topic_id, query.partition)).filter(|(sent, _)| sent == query).map(|(_, index)| *index)
    }

    /// Returns how many of `queries` are part of this request.
    fn count_included(&self, queries: &[PartitionQuery<T>]) -> usize {
        queries.iter().filter_map(|query| self.index_of(query)).count()
    }

    /// If the request has completed, passes its results to `accept` and returns `true`. A result is discarded unless
    /// `current_query` still returns the same query for its partition.
    fn poll_results(
        &mut self,
        assignment: &mut SubscriptionState,
        current_query: impl Fn(&TopicPartitionState) -> Option<PartitionQuery<T>>,
        accept: impl Fn(&mut TopicPartitionState, Result<R>),
        waker: &Waker,
    ) -> bool {
        let Poll::Ready(results) = Pin::new(&mut self.task).poll(&mut Context::from_waker(waker)) else { return false };
        let mut results: Vec<_> = results.into_iter().map(Some).collect();
        for state in assignment.states_mut() {
            if let Some(result) = current_query(state).and_then(|query| results.get_mut(self.index_of(&query)?)?.take())
            {
                accept(state, result);
            }
        }
        true
    }
}

/// The requests that the assigned partitions need from one leader.
#[derive(Default)]
struct NodeRequests {
    /// The fetch queries, each paired with its partition's `Prefetch::last_served_round`, by which they are sorted.
    fetches: Vec<(u64, PartitionQuery<FetchSpec>)>,
    /// Whether the leader is expected to have a result for one of the fetches already.
    has_backlog: bool,
    /// The size of the records from this leader that no poll has returned yet, or `None` if no results are buffered.
    buffered_bytes: Option<usize>,
    lookups: Vec<PartitionQuery<Lookup>>,
    /// Whether any lookup is a first attempt, in which case the request is sent without the retry backoff.
    has_new_lookup: bool,
}

impl Prefetcher {
    /// Returns `None` for a standalone log.
    pub(super) fn new(
        node: &Node,
        signal: &sync::Arc<Signal>,
        isolation: IsolationLevel,
        max_partition_bytes: usize,
    ) -> Option<Self> {
        let cluster = node.env().cluster()?;
        Some(Self {
            client: Arc::clone(node.partitions()),
            executor: Arc::clone(node.scheduler().executor()),
            waker: signal_waker(signal),
            limits: FetchLimits { isolation, max_bytes: MAX_FETCH_BYTES, max_wait: cluster.max_fetch_wait },
            max_partition_bytes,
            retry_backoff: cluster.retry_backoff,
            fetches: BTreeMap::new(),
            lookups: BTreeMap::new(),
            receive_round: 0,
            sent_revision: None,
        })
    }

    /// Stores the results of completed requests in `assignment`, and returns whether there were any. Requests that are
    /// still in flight wake the idle poll when they complete.
    pub(super) fn receive(&mut self, assignment: &mut SubscriptionState) -> bool {
        let in_flight_count = self.fetches.len() + self.lookups.len();
        self.fetches.retain(|_, fetch| {
            let current_query = |state: &TopicPartitionState| fetch_query(state, self.max_partition_bytes);
            let accept = |state: &mut _, result| {
                accept_fetch(state, result, self.limits.isolation, self.receive_round + 1, self.executor.now());
            };
            !fetch.poll_results(assignment, current_query, accept, &self.waker)
        });
        self.lookups.retain(|_, lookup| !lookup.poll_results(assignment, lookup_query, accept_lookup, &self.waker));
        let any_completed = self.fetches.len() + self.lookups.len() < in_flight_count;
        if any_completed {
            self.receive_round += 1;
            assignment.bump_revision();
        }
        any_completed
    }

    /// Starts the requests that `assignment` needs and cancels the others. Call [`Self::receive`] before waiting.
    pub(super) fn send(&mut self, assignment: &SubscriptionState) {
        if self.sent_revision.replace(assignment.revision()) == Some(assignment.revision()) {
            return;
        }
        let requests_by_node = self.requests_by_node(assignment);
        self.fetches.retain(|node, _| requests_by_node.contains_key(node));
        self.lookups.retain(|node, _| requests_by_node.contains_key(node));
        // Each request is spawned as a task. Polling the new tasks on this thread starts the requests without the cost
        // of waking a background thread.
        Arc::clone(&self.executor).call_then_poll_tasks(|| {
            for (node, requests) in requests_by_node {
                self.send_lookup(node, &requests);
                self.send_fetch(node, requests);
            }
        });
    }

    fn requests_by_node(&self, assignment: &SubscriptionState) -> BTreeMap<NodeId, NodeRequests> {
        let mut requests_by_node: BTreeMap<_, NodeRequests> = BTreeMap::new();
        for state in assignment.states() {
            let Some(leader) = state.route().ok().and_then(|route| route.state.leader) else { continue };
            let lookup = lookup_query(state);
            let node = match state.follower() {
                Some(Target::Remote(follower)) if lookup.is_none() => follower,
                _ => leader,
            };
            let (requests, prefetch) = (requests_by_node.entry(node).or_default(), &state.prefetch);
            if let Some(query) = lookup {
                requests.lookups.push(query);
                requests.has_new_lookup |= !prefetch.has_lookup_failed;
            } else if let Some(query) = fetch_query(state, self.max_partition_bytes) {
                requests.fetches.push((prefetch.last_served_round, query));
                requests.has_backlog |= !prefetch.can_long_poll;
            } else if let Some(Buffered::Ready(result)) = prefetch.buffered.as_ref().filter(|_| !state.paused) {
                *requests.buffered_bytes.get_or_insert(0) += result.as_ref().map_or(0, |fetched| fetched.records.len());
            }
        }
        requests_by_node
    }

    fn send_fetch(&mut self, node: NodeId, mut requests: NodeRequests) {
        // The leader stops at the size limit, so the partitions that have waited longest go first (KIP-74).
        requests.fetches.sort_by_key(|(last_served_round, _)| *last_served_round);
        let queries: Vec<_> = requests.fetches.into_iter().map(|(_, query)| query).collect();
        // Keep a fetch in flight if it still serves some partition. A long poll is kept only if it serves all of them,
        // because it would delay the others.
        if let Some(fetch) = self.fetches.get(&node) {
            let included_count = fetch.count_included(&queries);
            if included_count > 0 && (included_count == queries.len() || !fetch.is_long_poll) {
                return;
            }
            self.fetches.remove(&node);
        }
        let is_long_poll = !requests.has_backlog;
        if queries.is_empty() || requests.buffered_bytes.is_some_and(|bytes| is_long_poll || bytes >= MAX_FETCH_BYTES) {
            return;
        }
        let limits = if is_long_poll { self.limits } else { FetchLimits { max_wait: Duration::ZERO, ..self.limits } };
        let (client, sent) = (Arc::clone(&self.client), queries.clone());
        let task = self.executor.spawn(async move { client.fetch_from(node, &sent, limits).await });
        self.fetches.insert(node, InFlight::new(&queries, task, is_long_poll));
    }

    fn send_lookup(&mut self, node: NodeId, requests: &NodeRequests) {
        if self.lookups.get(&node).is_some_and(|lookup| lookup.count_included(&requests.lookups) > 0) {
            return;
        }
        self.lookups.remove(&node);
        if requests.lookups.is_empty() {
            return;
        }
        let without_id = |&PartitionQuery { topic_id, partition, leader_epoch, spec: (spec, _) }: &PartitionQuery<
            Lookup,
        >| PartitionQuery { topic_id, partition, leader_epoch, spec };
        let queries: Vec<_> = requests.lookups.iter().map(without_id).collect();
        let delay = if requests.has_new_lookup { Duration::ZERO } else { self.retry_backoff };
        let (client, executor, isolation) =
            (Arc::clone(&self.client), Arc::clone(&self.executor), self.limits.isolation);
        let task = self.executor.spawn(async move {
            executor.sleep(delay).await;
            client.list_offsets_on(node, &queries, isolation).await
        });
        self.lookups.insert(node, InFlight::new(&requests.lookups, task, /* is_long_poll */ false));
    }
}

/// Returns the fetch that a partition needs from another node, if any.
fn fetch_query(state: &TopicPartitionState, max_bytes: usize) -> Option<PartitionQuery<FetchSpec>> {
    let is_remote = matches!(state.fetch_target(), Target::Remote(_));
    let position =
        state.remote_position().filter(|_| is_remote && !state.paused && state.prefetch.buffered.is_none())?;
    query(
        state,
        FetchSpec {
            offset: position.offset,
            last_epoch: position.leader_epoch,
            max_bytes,
            from_follower: state.follower().is_some(),
        },
    )
}

/// Returns the lookup that a partition needs, if any.
fn lookup_query(state: &TopicPartitionState) -> Option<PartitionQuery<Lookup>> {
    let spec = match (&state.prefetch.buffered, state.fetch_position) {
        // The error may come from a stale leader, whose log is out of date. This lookup detects that case, because a
        // node returns the latest offset only after confirming that it is still the leader.
        (Some(Buffered::UnconfirmedError(_)), _) => OffsetSpec::Latest,
        (None, FetchPosition::AwaitingLookup(spec)) => spec,
        _ => return None,
    };
    query(state, (spec, state.prefetch.lookup_id))
}

fn query<T>(state: &TopicPartitionState, spec: T) -> Option<PartitionQuery<T>> {
    let leader_epoch = Some(state.route().ok()?.state.leader_epoch);
    Some(PartitionQuery { topic_id: state.topic_id(), partition: state.partition_index, leader_epoch, spec })
}

fn accept_fetch(
    state: &mut TopicPartitionState,
    result: Result<RawFetch>,
    isolation: IsolationLevel,
    receive_round: u64,
    now: MonotonicTime,
) {
    state.prefetch.can_long_poll = true;
    match result {
        Ok(fetched) => {
            state.prefetch.use_leader_until.take_if(|time| *time <= now);
            let end = match isolation {
                IsolationLevel::ReadCommitted => fetched.last_stable_offset,
                IsolationLevel::ReadUncommitted => fetched.high_watermark,
            };
            let advanced = state.remote_position().is_some_and(|position| fetched.next_offset > position.offset);
            if advanced {
                (state.prefetch.can_long_poll, state.prefetch.last_served_round) =
                    (fetched.next_offset >= end, receive_round);
            }
            if advanced || state.fetch_position == FetchPosition::Earliest {
                state.prefetch.buffered = Some(Buffered::Ready(Ok(fetched)));
            }
        }
        Err(error) if state.follower().is_some() => state.prefetch.fall_back_to_leader(&error, now),
        Err(error) if is_routing_error(&error) => {}
        Err(error) => state.prefetch.buffered = Some(Buffered::error(error)),
    }
}

fn accept_lookup(state: &mut TopicPartitionState, result: Result<Offset>) {
    state.prefetch.has_lookup_failed = result.is_err();
    if result.as_ref().is_err_and(is_routing_error) {
        return;
    }
    match (result, state.prefetch.buffered.take()) {
        // The log has since grown to include the fetch position, so the error no longer applies.
        (Ok(end), Some(Buffered::UnconfirmedError(Error::OffsetOutOfRange { requested, .. }))) if requested <= end => {}
        (Err(error), _) | (Ok(_), Some(Buffered::UnconfirmedError(error))) => {
            state.prefetch.buffered = Some(Buffered::Ready(Err(error)));
        }
        (Ok(offset), _) => state.fetch_position = FetchPosition::At(offset.into()),
    }
}
