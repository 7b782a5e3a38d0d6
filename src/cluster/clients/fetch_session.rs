//! A consumer's side of its fetch session with one node (KIP-227).
//!
//! A *query* holds a partition's fetch offset, epochs and size limit. The node remembers each partition's last query
//! until the node returns records or an error for that partition. A request therefore lists only the partitions that
//! the consumer has consumed or repositioned since the previous request.
//!
//! The prefetcher owns one [`SessionHandler`] per node, and tells it each partition's [`Demand`]: whether the partition
//! needs records, needs an offset lookup, or still has a buffered result. In a *rescan*, the prefetcher sets the
//! demands of all assigned partitions again. A *full* request lists every partition that needs records, and an
//! *incremental* one lists only the changes.
//!
//! A buffered result is *read ahead* if it is large enough to last for several more polls. Otherwise it is *nearly
//! consumed*, and its partition will soon need records again.
//!
//! Invariants:
//!
//! - At most one request is in flight. If its response is not received, the node's state is unknown, so the next
//!   request is a full one, which replaces the session.
//! - A result is used only if the partition would still send the same query. A seek, pause, revocation or leader change
//!   therefore discards it.
//! - A partition has at most one buffered result, and no request is sent while the buffered results total
//!   the [size of a response](FetchSize) or more.
//! - A *long poll* is a request that the node holds until it has records. It is replaced as soon as another partition
//!   needs records, and therefore does not start while a result is nearly consumed. Suppose that partition 0 is idle,
//!   and that partition 1 has buffered records for one more poll. The handler waits for that poll, and then sends one
//!   request for both partitions.

use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::fetch_size::FetchSize;
use super::reads::{ReadClient, SessionResponse, fetch_request, fetch_result};
use crate::cluster::rpc::consumer_sessions::{INITIAL_EPOCH, NO_SESSION};
use crate::cluster::rpc::fetch_service::needs_consumer_action;
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::node::fetch::prefetcher::Demand;
use crate::node::fetch::read_service::{FetchSpec, PartitionQuery};
use crate::partition::RawFetch;
use crate::runtime::executor::Task;
use crate::types::{IsolationLevel, NodeId};
use crate::util::collections::{SortedMap, SortedSet};

/// The partitions that a consumer fetches from one node. Kafka: `FetchSessionHandler`.
pub(super) struct SessionHandler {
    client: Arc<ReadClient>,
    node: NodeId,
    session_id: i32,
    next_epoch: i32,
    needs_full_request: bool,
    partitions: SortedMap<PartitionId, HandledPartition>,
    /// The partitions that the next incremental request must list.
    unsent: SortedSet<PartitionId>,
    totals: Totals,
    size: FetchSize,
    next_mode: FetchMode,
    in_flight: Option<InFlightFetch>,
}

struct HandledPartition {
    /// The index in the assignment, or `None` during a rescan until `set_demand` is called for the partition.
    index: Option<usize>,
    demand: Demand,
    /// The query that the node remembers.
    sent: Option<PartitionQuery<FetchSpec>>,
}

impl HandledPartition {
    /// Returns `true` if the node has the query that the partition needs.
    fn is_up_to_date(&self) -> bool {
        matches!(self.demand, Demand::Fetch { query, .. } if self.sent == Some(query))
    }

    /// Returns the index in the assignment, if the partition still waits for the result of the query that was sent.
    fn index_if_waiting(&self) -> Option<usize> {
        if self.is_up_to_date() { self.index } else { None }
    }
}

struct InFlightFetch {
    task: Task<Result<SessionResponse>>,
    mode: FetchMode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchMode {
    /// The node is expected to have a result already, and responds at once.
    Immediate,
    LongPoll,
}

/// The result of the query that an assigned partition needs.
pub(super) struct ReceivedFetch {
    pub(super) index: usize,
    pub(super) result: Result<RawFetch>,
}

impl SessionHandler {
    pub(super) fn new(client: &Arc<ReadClient>, node: NodeId) -> Self {
        Self {
            client: Arc::clone(client),
            node,
            session_id: NO_SESSION,
            next_epoch: INITIAL_EPOCH,
            needs_full_request: true,
            partitions: SortedMap::new(),
            unsent: SortedSet::new(),
            totals: Totals::default(),
            size: FetchSize::new(),
            next_mode: FetchMode::LongPoll,
            in_flight: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    pub(super) fn contains(&self, id: PartitionId) -> bool {
        self.partitions.contains_key(&id)
    }

    /// Adds a partition, or replaces its index and demand.
    pub(super) fn set_demand(&mut self, id: PartitionId, index: usize, demand: Demand) {
        let new = HandledPartition { index: None, demand: Demand::Nothing, sent: None };
        let partition = self.partitions.entry(id).or_insert(new);
        self.totals.subtract(&partition.demand);
        self.totals.add(&demand);
        partition.index = Some(index);
        partition.demand = demand;
        match demand {
            // The partition needs an immediate result, so list it even if its query is unchanged.
            Demand::Fetch { can_long_poll: false, .. } => {
                self.next_mode = FetchMode::Immediate;
                self.unsent.insert(id);
            }
            Demand::Fetch { .. } if !partition.is_up_to_date() => {
                self.unsent.insert(id);
            }
            _ => {
                self.unsent.remove(&id);
            }
        }
    }

    /// Prepares for a call to [`Self::set_demand`] for each remaining partition, followed by [`Self::finish_rescan`].
    pub(super) fn begin_rescan(&mut self) {
        self.totals = Totals::default();
        self.unsent.clear();
        for partition in self.partitions.values_mut() {
            partition.index = None;
            partition.demand = Demand::Nothing;
        }
    }

    /// Removes the partitions whose demand was not set during the rescan, and abandons a request that no longer serves
    /// any partition.
    pub(super) fn finish_rescan(&mut self) {
        let previous_count = self.partitions.len();
        self.partitions.retain(|_, partition| partition.index.is_some());
        // The incremental requests of this handler do not remove partitions from the session, so start a new one.
        if self.partitions.len() < previous_count {
            self.needs_full_request = true;
        }
        if !self.partitions.values().any(HandledPartition::is_up_to_date) {
            self.abandon_request();
        }
    }

    fn abandon_request(&mut self) {
        if self.in_flight.is_some() {
            self.in_flight = None;
            self.needs_full_request = true;
        }
    }

    /// Returns `true` if it is time to call [`Self::send`].
    pub(super) fn needs_request(&self) -> bool {
        if let Some(fetch) = &self.in_flight {
            // A request in flight is replaced only if it is a long poll that lacks the query of some partition.
            let delays_a_partition = fetch.mode == FetchMode::LongPoll && !self.unsent.is_empty();
            if !delays_a_partition {
                return false;
            }
        }
        if self.totals.fetchable == 0 || self.totals.buffered_bytes >= self.size.response_bytes() {
            return false;
        }
        // Postpone a long poll while a result is nearly consumed. That partition will soon be fetchable, and the long
        // poll would then have to be replaced.
        self.next_mode == FetchMode::Immediate || self.totals.nearly_consumed == 0
    }

    /// Starts a request in place of any that is in flight. A long poll waits for `max_wait` at a time.
    pub(super) fn send(&mut self, isolation: IsolationLevel, max_wait: Duration) {
        self.abandon_request();
        if self.needs_full_request {
            self.needs_full_request = false;
            self.next_epoch = INITIAL_EPOCH;
            for (&id, partition) in &mut self.partitions {
                partition.sent = None;
                self.unsent.insert(id);
            }
        }
        let mut request = fetch_request(&self.take_unsent(), isolation);
        request.max_bytes = u32::try_from(self.size.response_bytes()).unwrap_or(u32::MAX);
        request.session_id = self.session_id;
        request.session_epoch = self.next_epoch;
        let mode = mem::replace(&mut self.next_mode, FetchMode::LongPoll);
        if mode == FetchMode::LongPoll {
            request.max_wait = max_wait;
        }
        let has_follower = self.totals.from_follower > 0;
        let task =
            self.client.router.executor().spawn(Arc::clone(&self.client).fetch(self.node, request, has_follower));
        self.in_flight = Some(InFlightFetch { task, mode });
    }

    /// Returns the queries for the next request, and records them as sent.
    fn take_unsent(&mut self) -> Vec<PartitionQuery<FetchSpec>> {
        let mut queries = Vec::with_capacity(self.unsent.len());
        for id in mem::take(&mut self.unsent) {
            if let Some(partition) = self.partitions.get_mut(&id)
                && let Demand::Fetch { mut query, max_polls, .. } = partition.demand
            {
                partition.sent = Some(query);
                // The query's size limit is for one poll. Read ahead for several polls if the node is far away.
                let polls = self.size.polls_per_fetch().min(max_polls);
                query.spec.max_bytes = query.spec.max_bytes.saturating_mul(polls as usize);
                queries.push(query);
            }
        }
        if self.next_epoch == INITIAL_EPOCH {
            // A new session serves the partitions in this order, so those that have waited longest go first (KIP-74).
            queries.sort_by_key(|query| match self.partitions[&query.partition_id()].demand {
                Demand::Fetch { last_served_round, .. } => last_served_round,
                _ => 0,
            });
        }
        queries
    }

    /// If the request has completed, adds its usable results to `received` and returns `true`. The caller must then
    /// set the demands of those partitions.
    pub(super) fn receive(&mut self, waker: &Waker, received: &mut Vec<ReceivedFetch>) -> bool {
        let Some(fetch) = &mut self.in_flight else { return false };
        let Poll::Ready(result) = Pin::new(&mut fetch.task).poll(&mut Context::from_waker(waker)) else { return false };
        let mode = fetch.mode;
        self.in_flight = None;
        match result {
            Ok(response) => self.apply_response(response, mode, received),
            Err(Error::Other(OtherError::InvalidFetchSession)) => self.needs_full_request = true,
            Err(error) => {
                self.needs_full_request = true;
                // The error becomes the result of every partition that was waiting for this request.
                for index in self.partitions.values().filter_map(HandledPartition::index_if_waiting) {
                    received.push(ReceivedFetch { index, result: Err(error.clone()) });
                }
            }
        }
        true
    }

    fn apply_response(&mut self, response: SessionResponse, mode: FetchMode, received: &mut Vec<ReceivedFetch>) {
        self.session_id = response.session_id;
        self.next_epoch = response.next_epoch;
        if response.session_id == NO_SESSION {
            self.needs_full_request = true;
        }
        let mut response_bytes = 0;
        for topic in response.topics {
            for data in topic.partitions {
                response_bytes += data.records.len();
                let id = PartitionId::new(topic.topic_id, data.partition_index);
                let Some(partition) = self.partitions.get_mut(&id) else {
                    continue;
                };
                let Some(query) = partition.sent else { continue };
                let waiting_index = partition.index_if_waiting();
                let result = fetch_result(data);
                if let Err(error) = &result {
                    self.client.log_partition_error(self.node, id, error);
                }
                // The node forgets a query once its result has advanced the offset, or is an error that the consumer
                // must handle. It does not read the partition again until a request lists it.
                let has_node_forgotten_query = needs_consumer_action(&query, &result);
                if has_node_forgotten_query {
                    partition.sent = None;
                }
                if let Some(index) = waiting_index {
                    received.push(ReceivedFetch { index, result });
                }
            }
        }
        // A response that reached the size limit has probably left out records.
        if response_bytes >= self.size.response_bytes() {
            self.next_mode = FetchMode::Immediate;
        }
        // The duration of a long poll includes its wait for records, and so does not measure the round trip.
        if mode == FetchMode::Immediate {
            self.size.record(response_bytes, response.duration);
        }
    }
}

impl Drop for SessionHandler {
    fn drop(&mut self) {
        if self.session_id != NO_SESSION {
            let close = Arc::clone(&self.client).close_session(self.node, self.session_id);
            self.client.router.executor().spawn(close).detach();
        }
    }
}

/// Sums over the demands of a session's partitions.
#[derive(Default)]
struct Totals {
    /// The partitions that need records.
    fetchable: usize,
    /// Those of them that the node serves as a follower.
    from_follower: usize,
    /// The partitions whose buffered result is not read ahead. They will soon be fetchable again.
    nearly_consumed: usize,
    buffered_bytes: usize,
}

impl Totals {
    fn add(&mut self, demand: &Demand) {
        match demand {
            Demand::Fetch { query, .. } => {
                self.fetchable += 1;
                self.from_follower += usize::from(query.spec.from_follower);
            }
            Demand::Buffered { bytes, is_read_ahead } => {
                self.nearly_consumed += usize::from(!is_read_ahead);
                self.buffered_bytes += bytes;
            }
            Demand::Lookup { .. } | Demand::Nothing => {}
        }
    }

    fn subtract(&mut self, demand: &Demand) {
        match demand {
            Demand::Fetch { query, .. } => {
                self.fetchable -= 1;
                self.from_follower -= usize::from(query.spec.from_follower);
            }
            Demand::Buffered { bytes, is_read_ahead } => {
                self.nearly_consumed -= usize::from(!is_read_ahead);
                self.buffered_bytes -= bytes;
            }
            Demand::Lookup { .. } | Demand::Nothing => {}
        }
    }
}
