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

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::reads::ReadClient;
use crate::clock::MonotonicTime;
use crate::cluster::rpc::fetch_service::{FetchLimits, MAX_FETCH_BYTES};
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::log::fetch::prefetcher::{AssignedPartition, Assignment, Demand, Lookup, PrefetchOptions, Prefetcher};
use crate::log::fetch::read_service::{FetchSpec, OffsetSpec, PartitionQuery};
use crate::log::runtime::executor::{Executor, Task};
use crate::partition::RawFetch;
use crate::types::{NodeId, Offset, TopicId};
use crate::util::collections::SortedMap;

/// The requests in flight for one consumer or reader in a cluster.
pub(super) struct ClusterPrefetcher {
    client: Arc<ReadClient>,
    executor: Arc<Executor>,
    /// Wakes an idle poll (one that is waiting for records) when a request completes.
    waker: Waker,
    fetches_from_followers: bool,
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
        assignment: &mut dyn Assignment,
        current_query: impl Fn(&dyn AssignedPartition) -> Option<PartitionQuery<T>>,
        accept: impl Fn(&mut dyn AssignedPartition, Result<R>),
        waker: &Waker,
    ) -> bool {
        let mut context = Context::from_waker(waker);
        let Poll::Ready(results) = Pin::new(&mut self.task).poll(&mut context) else { return false };
        // The results are wrapped in `Option`, so that they can be moved out in any order.
        let mut results: Vec<_> = results.into_iter().map(Some).collect();
        for position in 0..assignment.partition_count() {
            let state = assignment.partition_mut(position);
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

impl ClusterPrefetcher {
    pub(super) fn new(client: Arc<ReadClient>, cluster: &ClusterConfig, options: PrefetchOptions) -> Self {
        let PrefetchOptions { waker, isolation, max_partition_bytes } = options;
        Self {
            executor: Arc::clone(&client.executor),
            client,
            waker,
            fetches_from_followers: cluster.fetch_from_followers,
            limits: FetchLimits { isolation, max_bytes: MAX_FETCH_BYTES, max_wait: cluster.max_fetch_wait },
            max_partition_bytes,
            retry_backoff: cluster.retry_backoff,
            fetches: SortedMap::new(),
            lookups: SortedMap::new(),
            receive_round: 0,
            sent_revision: None,
        }
    }

    fn requests_by_node(&self, assignment: &dyn Assignment) -> SortedMap<NodeId, NodeRequests> {
        let mut requests_by_node: SortedMap<_, NodeRequests> = SortedMap::new();
        for index in 0..assignment.partition_count() {
            let Some((node, demand)) = assignment.partition(index).demand(self.max_partition_bytes) else { continue };
            let requests = requests_by_node.entry(node).or_default();
            match demand {
                Demand::Lookup { query, is_retry } => {
                    requests.lookups.push(query);
                    if !is_retry {
                        requests.has_new_lookup = true;
                    }
                }
                Demand::Fetch { query, last_served_round, can_long_poll } => {
                    requests.fetches.push(NeededFetch { query, last_served_round });
                    if !can_long_poll {
                        requests.has_backlog = true;
                    }
                }
                Demand::Buffered { bytes } => {
                    requests.buffered_bytes = Some(requests.buffered_bytes.unwrap_or(0) + bytes);
                }
                Demand::Nothing => {}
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
        let task = self.executor.spawn(async move { client.fetch(node, &sent, limits).await });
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
            client.list_offsets(node, &queries, isolation).await
        });
        self.lookups.insert(node, InFlight::new(&requests.lookups, task, /* is_long_poll */ false));
    }
}

impl Prefetcher for ClusterPrefetcher {
    fn receive(&mut self, assignment: &mut dyn Assignment) -> bool {
        let in_flight_count = self.fetches.len() + self.lookups.len();
        self.fetches.retain(|_, fetch| {
            let current_query = |state: &dyn AssignedPartition| state.fetch_query(self.max_partition_bytes);
            let accept = |state: &mut dyn AssignedPartition, result| {
                state.accept_fetch(result, self.limits.isolation, self.receive_round + 1, self.executor.now());
            };
            let is_complete = fetch.poll_results(assignment, current_query, accept, &self.waker);
            !is_complete
        });
        self.lookups.retain(|_, lookup| {
            let current_query = |state: &dyn AssignedPartition| state.lookup_query();
            let accept = |state: &mut dyn AssignedPartition, result| state.accept_lookup(result);
            let is_complete = lookup.poll_results(assignment, current_query, accept, &self.waker);
            !is_complete
        });
        let any_completed = self.fetches.len() + self.lookups.len() < in_flight_count;
        if any_completed {
            self.receive_round += 1;
            assignment.bump_revision();
        }
        any_completed
    }

    fn send(&mut self, assignment: &dyn Assignment) {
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

    fn next_check(&self, deadline: MonotonicTime) -> MonotonicTime {
        // A partition may be read from a follower on this node. That follower raises no signal if it stops replicating.
        if self.fetches_from_followers {
            deadline.min(self.executor.now().after(self.limits.max_wait))
        } else {
            deadline
        }
    }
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
