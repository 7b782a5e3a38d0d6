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

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::position::FetchPosition;
use super::subscription_state::{Buffered, SubscriptionState, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::log::fetch::partition_client::PartitionClient;
use crate::log::fetch::read_service::{FetchLimits, FetchSpec, MAX_FETCH_BYTES, OffsetSpec, PartitionQuery};
use crate::log::leader::is_routing_error;
use crate::log::manager::local_topics::Target;
use crate::log::node::Node;
use crate::log::runtime::executor::{Executor, Task};
use crate::partition::RawFetch;
use crate::types::{IsolationLevel, NodeId, Offset, TopicId};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Signal, signal_waker};

/// The requests in flight for one consumer or reader in a cluster.
pub(super) struct Prefetcher {
    client: Arc<PartitionClient>,
    executor: Arc<Executor>,
    /// Wakes an idle poll (one that is waiting for records) when a request completes.
    waker: Waker,
    limits: FetchLimits,
    max_partition_bytes: usize,
    retry_backoff: Duration,
    fetches: SortedMap<NodeId, InFlight<FetchSpec, RawFetch>>,
    lookups: SortedMap<NodeId, InFlight<Lookup, Offset>>,
    /// Counts the calls to `receive` that found a completed request. Each partition remembers the round in which it
    /// last received records, so that the least recently served partitions are fetched first.
    receive_round: u64,
    /// The assignment's revision (change counter) at the last call to `send`. No new requests are needed until it
    /// changes.
    sent_revision: Option<u64>,
}

/// An offset lookup for one partition.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Lookup {
    spec: OffsetSpec,
    /// The partition's [`lookup_id`](super::subscription_state::Prefetch::lookup_id).
    id: u64,
}

/// A request to one leader. It has a query of type `T` and a result of type `R` for each partition.
struct InFlight<T, R> {
    /// The queries, by topic and partition.
    queries: SortedMap<(TopicId, u32), SentQuery<T>>,
    task: Task<Vec<Result<R>>>,
    is_long_poll: bool,
}

struct SentQuery<T> {
    query: PartitionQuery<T>,
    /// The index of the query in the request, and of its result in the response.
    index: usize,
}

impl<T: Copy + PartialEq, R> InFlight<T, R> {
    fn new(queries: &[PartitionQuery<T>], task: Task<Vec<Result<R>>>, is_long_poll: bool) -> Self {
        let mut by_partition = SortedMap::new();
        for (index, &query) in queries.iter().enumerate() {
            by_partition.insert((query.topic_id, query.partition), SentQuery { query, index });
        }
        Self { queries: by_partition, task, is_long_poll }
    }

    fn index_of(&self, query: &PartitionQuery<T>) -> Option<usize> {
        let sent = self.queries.get(&(query.topic_id, query.partition))?;
        if sent.query == *query { Some(sent.index) } else { None }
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
        let mut context = Context::from_waker(waker);
        let Poll::Ready(results) = Pin::new(&mut self.task).poll(&mut context) else { return false };
        // The results are wrapped in `Option`, so that they can be moved out in any order.
        let mut results: Vec<_> = results.into_iter().map(Some).collect();
        for state in assignment.states_mut() {
            let Some(query) = current_query(state) else { continue };
            let Some(index) = self.index_of(&query) else { continue };
            if let Some(result) = results.get_mut(index).and_then(Option::take) {
                accept(state, result);
            }
        }
        true
    }
}

/// The requests that the assigned partitions need from one leader.
#[derive(Default)]
struct NodeRequests {
    fetches: Vec<NeededFetch>,
    /// Whether the leader is expected to have a result for one of the fetches already.
    has_backlog: bool,
    /// The size of the records from this leader that no poll has returned yet, or `None` if no results are buffered.
    buffered_bytes: Option<usize>,
    lookups: Vec<PartitionQuery<Lookup>>,
    /// Whether any lookup is a first attempt, in which case the request is sent without the retry backoff.
    has_new_lookup: bool,
}

/// The fetch that one partition needs.
struct NeededFetch {
    query: PartitionQuery<FetchSpec>,
    /// The partition's `Prefetch::last_served_round`, which determines the order of the queries in a request.
    last_served_round: u64,
}

impl NodeRequests {
    /// Adds the buffered result of a partition to `buffered_bytes`. An error counts as a result of zero bytes.
    fn count_buffered(&mut self, result: &Result<RawFetch>) {
        let bytes = match result {
            Ok(fetched) => fetched.records.len(),
            Err(_) => 0,
        };
        self.buffered_bytes = Some(self.buffered_bytes.unwrap_or(0) + bytes);
    }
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
            fetches: SortedMap::new(),
            lookups: SortedMap::new(),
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
            let is_complete = fetch.poll_results(assignment, current_query, accept, &self.waker);
            !is_complete
        });
        self.lookups.retain(|_, lookup| {
            let is_complete = lookup.poll_results(assignment, lookup_query, accept_lookup, &self.waker);
            !is_complete
        });
        let any_completed = self.fetches.len() + self.lookups.len() < in_flight_count;
        if any_completed {
            self.receive_round += 1;
            assignment.bump_revision();
        }
        any_completed
    }

    /// Starts the requests that `assignment` needs and cancels the others. Call [`Self::receive`] before waiting.
    pub(super) fn send(&mut self, assignment: &SubscriptionState) {
        if self.sent_revision == Some(assignment.revision()) {
            return;
        }
        self.sent_revision = Some(assignment.revision());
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

    fn requests_by_node(&self, assignment: &SubscriptionState) -> SortedMap<NodeId, NodeRequests> {
        let mut requests_by_node: SortedMap<_, NodeRequests> = SortedMap::new();
        for state in assignment.states() {
            let Ok(route) = state.route() else { continue };
            let Some(leader) = route.state.leader else { continue };
            let lookup = lookup_query(state);
            let node = match state.follower() {
                Some(Target::Remote(follower)) if lookup.is_none() => follower,
                _ => leader,
            };
            let requests = requests_by_node.entry(node).or_default();
            let prefetch = &state.prefetch;
            if let Some(query) = lookup {
                requests.lookups.push(query);
                if !prefetch.has_lookup_failed {
                    requests.has_new_lookup = true;
                }
            } else if let Some(query) = fetch_query(state, self.max_partition_bytes) {
                requests.fetches.push(NeededFetch { query, last_served_round: prefetch.last_served_round });
                if !prefetch.can_long_poll {
                    requests.has_backlog = true;
                }
            } else if !state.paused
                && let Some(Buffered::Ready(result)) = &prefetch.buffered
            {
                requests.count_buffered(result);
            }
        }
        requests_by_node
    }

    fn send_fetch(&mut self, node: NodeId, mut requests: NodeRequests) {
        // The leader stops at the size limit, so the partitions that have waited longest go first (KIP-74).
        requests.fetches.sort_by_key(|fetch| fetch.last_served_round);
        let queries: Vec<_> = requests.fetches.into_iter().map(|fetch| fetch.query).collect();
        // Keep a fetch in flight if it still serves some partition. A long poll is kept only if it serves all of them,
        // because it would delay the others.
        if let Some(fetch) = self.fetches.get(&node) {
            let included_count = fetch.count_included(&queries);
            let serves_some = included_count > 0;
            let serves_all = included_count == queries.len();
            if serves_some && (serves_all || !fetch.is_long_poll) {
                return;
            }
            self.fetches.remove(&node);
        }
        if queries.is_empty() {
            return;
        }
        let is_long_poll = !requests.has_backlog;
        // A long poll waits until all buffered results are consumed. Any other fetch waits only if the buffer is full.
        if let Some(buffered_bytes) = requests.buffered_bytes
            && (is_long_poll || buffered_bytes >= MAX_FETCH_BYTES)
        {
            return;
        }
        let limits = if is_long_poll { self.limits } else { FetchLimits { max_wait: Duration::ZERO, ..self.limits } };
        let client = Arc::clone(&self.client);
        let sent = queries.clone();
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
        let queries: Vec<_> = requests.lookups.iter().map(without_lookup_id).collect();
        let delay = if requests.has_new_lookup { Duration::ZERO } else { self.retry_backoff };
        let client = Arc::clone(&self.client);
        let executor = Arc::clone(&self.executor);
        let isolation = self.limits.isolation;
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
    if !is_remote || state.paused || state.prefetch.buffered.is_some() {
        return None;
    }
    let position = state.remote_position()?;
    let spec = FetchSpec {
        offset: position.offset,
        last_epoch: position.leader_epoch,
        max_bytes,
        from_follower: state.follower().is_some(),
    };
    query(state, spec)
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
    query(state, Lookup { spec, id: state.prefetch.lookup_id })
}

/// Returns the query to send to the leader. The lookup id is used only to match the result with the partition.
fn without_lookup_id(query: &PartitionQuery<Lookup>) -> PartitionQuery<OffsetSpec> {
    PartitionQuery {
        topic_id: query.topic_id,
        partition: query.partition,
        leader_epoch: query.leader_epoch,
        spec: query.spec.spec,
    }
}

fn query<T>(state: &TopicPartitionState, spec: T) -> Option<PartitionQuery<T>> {
    let route = state.route().ok()?;
    let leader_epoch = Some(route.state.leader_epoch);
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
            if state.prefetch.use_leader_until.is_some_and(|time| time <= now) {
                state.prefetch.use_leader_until = None;
            }
            let end = match isolation {
                IsolationLevel::ReadCommitted => fetched.last_stable_offset,
                IsolationLevel::ReadUncommitted => fetched.high_watermark,
            };
            let advanced = state.remote_position().is_some_and(|position| fetched.next_offset > position.offset);
            if advanced {
                state.prefetch.can_long_poll = fetched.next_offset >= end;
                state.prefetch.last_served_round = receive_round;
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
    let offset = match result {
        Ok(offset) => offset,
        Err(error) if is_routing_error(&error) => return,
        Err(error) => {
            state.prefetch.buffered = Some(Buffered::Ready(Err(error)));
            return;
        }
    };
    match state.prefetch.buffered.take() {
        // The log has since grown to include the fetch position, so the error no longer applies.
        Some(Buffered::UnconfirmedError(Error::OffsetOutOfRange { requested, .. })) if requested <= offset => {}
        // The node is still the leader, which confirms the error.
        Some(Buffered::UnconfirmedError(error)) => state.prefetch.buffered = Some(Buffered::Ready(Err(error))),
        _ => state.fetch_position = FetchPosition::At(offset.into()),
    }
}
