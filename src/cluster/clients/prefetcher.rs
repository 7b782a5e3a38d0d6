//! Runs a consumer's fetches and offset lookups in the background, so that a poll never waits for a particular node.
//!
//! At most one fetch and one lookup are in flight to each leader. Only the polling thread starts them and takes their
//! results.
//!
//! If `fetch_from_followers` selects a follower for a partition, the partition is fetched from that node, under the
//! same rules as from a leader. Lookups always go to the leader. A fetch that fails on the follower is repeated on the
//! leader.
//!
//! Each partition has a [`Demand`], which is the request that it needs next. Receiving or consuming records updates
//! only that partition's demand. A *rescan* collects the demands of all partitions. It is needed only if the
//! assignment's *revision* (a change counter) has increased, a partition has moved to another node, or a partition
//! needs a lookup.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::fetch_session::{ReceivedFetch, SessionHandler};
use super::reads::ReadClient;
use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::ids::PartitionId;
use crate::node::fetch::prefetcher::{AssignedPartition, Assignment, Demand, Lookup, PrefetchOptions, Prefetcher};
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::runtime::executor::{Executor, Task};
use crate::types::{IsolationLevel, NodeId, Offset};
use crate::util::collections::{SortedMap, SortedSet};

/// The requests in flight for one consumer or reader in a cluster.
pub(super) struct ClusterPrefetcher {
    client: Arc<ReadClient>,
    executor: Arc<Executor>,
    /// Wakes an idle poll (one that is waiting for records) when a request completes.
    waker: Waker,
    /// The time at which a poll next tries every partition, or `None` unless `fetch_from_followers` is set. With that
    /// setting, a partition may be read from a follower on this node. Nothing wakes the poll if that follower stops
    /// replicating, so the poll must check periodically.
    next_follower_check: Option<MonotonicTime>,
    isolation: IsolationLevel,
    max_wait: Duration,
    max_partition_bytes: usize,
    retry_backoff: Duration,
    sessions: SortedMap<NodeId, SessionHandler>,
    lookups: SortedMap<NodeId, InFlightLookup>,
    /// Counts the calls to `receive` that found a completed fetch. Each partition remembers the round in which it
    /// last received records, so that the least recently served partitions are fetched first.
    receive_round: u64,
    /// The assignment's revision (change counter) at the last rescan, or `None` if another rescan is needed anyway.
    scanned_revision: Option<u64>,
    /// The only partitions that the current poll can return, if it is restricted.
    restriction: Option<SortedSet<PartitionId>>,
}

/// A request for offsets from one leader.
struct InFlightLookup {
    /// The queries, by topic and partition.
    queries: SortedMap<PartitionId, SentLookup>,
    task: Task<Vec<Result<Offset>>>,
}

struct SentLookup {
    query: PartitionQuery<Lookup>,
    /// The index of the query in the request, and of its result in the response.
    index: usize,
}

impl InFlightLookup {
    fn index_of(&self, query: &PartitionQuery<Lookup>) -> Option<usize> {
        let sent = self.queries.get(&query.partition_id())?;
        if sent.query == *query { Some(sent.index) } else { None }
    }

    /// If the request has completed, stores its results and returns `true`. A result is discarded unless its partition
    /// still needs the same lookup.
    fn receive(&mut self, assignment: &mut dyn Assignment, waker: &Waker) -> bool {
        let mut context = Context::from_waker(waker);
        let Poll::Ready(results) = Pin::new(&mut self.task).poll(&mut context) else { return false };
        for position in 0..assignment.partition_count() {
            let state = assignment.partition_mut(position);
            let Some(query) = state.lookup_query() else { continue };
            let Some(index) = self.index_of(&query) else { continue };
            if let Some(result) = results.get(index) {
                state.accept_lookup(result.clone());
            }
        }
        assignment.bump_revision();
        true
    }
}

/// The lookups that the assigned partitions need from one leader.
#[derive(Default)]
struct NeededLookups {
    queries: Vec<PartitionQuery<Lookup>>,
    /// Whether any lookup is a first attempt, in which case the request is sent without the retry backoff.
    has_first_attempt: bool,
}

impl ClusterPrefetcher {
    pub(super) fn new(client: Arc<ReadClient>, cluster: &ClusterConfig, options: PrefetchOptions) -> Self {
        let PrefetchOptions { waker, isolation, max_partition_bytes } = options;
        Self {
            executor: Arc::clone(client.router.executor()),
            client,
            waker,
            next_follower_check: if cluster.fetch_from_followers { Some(MonotonicTime::default()) } else { None },
            isolation,
            max_wait: cluster.max_fetch_wait,
            max_partition_bytes,
            retry_backoff: cluster.retry_backoff,
            sessions: SortedMap::new(),
            lookups: SortedMap::new(),
            receive_round: 0,
            scanned_revision: None,
            restriction: None,
        }
    }

    /// Returns the node that serves `partition`, and what the partition needs from it. If the current poll cannot
    /// return the partition, the partition fetches nothing and its buffered result does not count, but its lookups
    /// still run.
    fn demand(&self, partition: &dyn AssignedPartition) -> Option<(NodeId, Demand)> {
        let (node, demand) = partition.demand(self.max_partition_bytes)?;
        let is_excluded = self.restriction.as_ref().is_some_and(|only| !only.contains(&partition.id()));
        match demand {
            Demand::Fetch { .. } | Demand::Buffered { .. } if is_excluded => Some((node, Demand::Nothing)),
            _ => Some((node, demand)),
        }
    }

    fn is_rescan_due(&self, assignment: &dyn Assignment) -> bool {
        self.scanned_revision.is_none_or(|scanned| scanned != assignment.revision())
    }

    /// Passes the demand of every partition to its node's session, and starts the lookups.
    fn rescan_if_needed(&mut self, assignment: &dyn Assignment) {
        if !self.is_rescan_due(assignment) {
            return;
        }
        self.scanned_revision = Some(assignment.revision());
        for session in self.sessions.values_mut() {
            session.begin_rescan();
        }
        let mut lookups: SortedMap<NodeId, NeededLookups> = SortedMap::new();
        for index in 0..assignment.partition_count() {
            let partition = assignment.partition(index);
            let Some((node, demand)) = self.demand(partition) else { continue };
            if let Demand::Lookup { query, is_retry } = demand {
                let needed = lookups.entry(node).or_default();
                needed.queries.push(query);
                if !is_retry {
                    needed.has_first_attempt = true;
                }
            }
            let session = self.sessions.entry(node).or_insert_with(|| SessionHandler::new(&self.client, node));
            session.set_demand(partition.id(), index, demand);
        }
        for session in self.sessions.values_mut() {
            session.finish_rescan();
        }
        self.sessions.retain(|_, session| !session.is_empty());

        self.lookups.retain(|node, _| lookups.contains_key(node));
        for (&node, needed) in &lookups {
            self.send_lookup(node, needed);
        }
    }

    /// Starts a lookup on `node`, unless the one in flight still covers at least one of the needed queries.
    fn send_lookup(&mut self, node: NodeId, needed: &NeededLookups) {
        if let Some(lookup) = self.lookups.get(&node)
            && needed.queries.iter().any(|query| lookup.index_of(query).is_some())
        {
            return;
        }
        let mut sent = SortedMap::new();
        let mut queries = Vec::with_capacity(needed.queries.len());
        for &query in &needed.queries {
            sent.insert(query.partition_id(), SentLookup { query, index: queries.len() });
            queries.push(without_lookup_id(&query));
        }
        let delay = if needed.has_first_attempt { Duration::ZERO } else { self.retry_backoff };
        let client = Arc::clone(&self.client);
        let isolation = self.isolation;
        let look_up = async move {
            client.router.executor().sleep(delay).await;
            let results = client.list_offsets(node, &queries, isolation).await;
            for (query, result) in queries.iter().zip(&results) {
                if let Err(error) = result {
                    client.log_partition_error(node, query.partition_id(), error);
                }
            }
            results
        };
        let task = self.executor.call_then_poll_own_tasks(|| self.executor.spawn(look_up));
        self.lookups.insert(node, InFlightLookup { queries: sent, task });
    }

    /// Stores the results of the completed lookups, and returns whether there were any.
    fn receive_lookups(&mut self, assignment: &mut dyn Assignment) -> bool {
        let previous_count = self.lookups.len();
        self.lookups.retain(|_, lookup| {
            let is_complete = lookup.receive(assignment, &self.waker);
            !is_complete
        });
        self.lookups.len() < previous_count
    }

    /// Stores the results of the completed fetches, and returns whether there were any.
    fn receive_fetches(&mut self, assignment: &mut dyn Assignment) -> bool {
        let mut received = Vec::new();
        let mut any_completed = false;
        for session in self.sessions.values_mut() {
            any_completed |= session.receive(&self.waker, &mut received);
        }
        if !any_completed {
            return false;
        }
        self.receive_round += 1;
        let now = self.executor.now();
        for ReceivedFetch { index, result } in received {
            assignment.partition_mut(index).accept_fetch(result, self.isolation, self.receive_round, now);
            assignment.mark_received(index);
            self.update(assignment, index);
        }
        true
    }
}

impl Prefetcher for ClusterPrefetcher {
    fn receive(&mut self, assignment: &mut dyn Assignment) -> bool {
        let is_check_due = self.next_follower_check.is_some_and(|time| time < self.executor.now());
        if is_check_due {
            self.next_follower_check = Some(self.executor.now().after(self.max_wait / 2));
            assignment.bump_revision();
        }
        // The fetch sessions must know the current demands to recognize outdated results.
        self.rescan_if_needed(assignment);
        let has_fetched = self.receive_fetches(assignment);

        let has_looked_up = self.receive_lookups(assignment);
        has_fetched || has_looked_up
    }

    fn update(&mut self, assignment: &dyn Assignment, index: usize) {
        // The rescan will cover this partition.
        if self.is_rescan_due(assignment) {
            return;
        }
        let partition = assignment.partition(index);
        if let Some((node, demand)) = self.demand(partition)
            && !matches!(demand, Demand::Lookup { .. })
            && let Some(session) = self.sessions.get_mut(&node)
            && session.contains(partition.id())
        {
            session.set_demand(partition.id(), index, demand);
        } else {
            // The partition needs a lookup, or no longer belongs to the same session. Both require a rescan.
            self.scanned_revision = None;
        }
    }

    fn send(&mut self, assignment: &dyn Assignment) {
        self.rescan_if_needed(assignment);
        for session in self.sessions.values_mut() {
            if session.needs_request() {
                // Polling the request's task on this thread starts it without the cost of waking a background thread.
                self.executor.call_then_poll_own_tasks(|| session.send(self.isolation, self.max_wait));
            }
        }
    }

    fn restrict_to(&mut self, partitions: Option<SortedSet<PartitionId>>) {
        if self.restriction != partitions {
            self.restriction = partitions;
            self.scanned_revision = None;
        }
    }

    fn next_check(&self, deadline: MonotonicTime) -> MonotonicTime {
        match self.next_follower_check {
            Some(_) => deadline.min(self.executor.now().after(self.max_wait)),
            None => deadline,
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
