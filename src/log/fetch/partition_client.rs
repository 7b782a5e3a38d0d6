//! Sends fetches, offset lookups and requests for statistics to the leaders of partitions.

use std::sync::Arc;
use std::time::Duration;

use super::read_service::{
    FetchLimits, FetchSpec, LeaderStats, LocateSpec, MAX_PARTITIONS_PER_REQUEST, OffsetSpec, PartitionQuery,
    ReadService,
};
use crate::clock::MonotonicTime;
use crate::error::{ClusterError, Error, ProtocolError, Result};
use crate::log::leader::{Leader, is_routing_error};
use crate::log::runtime::environment::Environment;
use crate::log::runtime::executor::{BoxFuture, Executor, join_all, race};
use crate::partition::RawFetch;
use crate::types::{IsolationLevel, LeaderEpoch, NodeId, Offset};
use crate::util::collections::SortedMap;

/// The timeout of calls with [`RetryPolicy::BestEffort`].
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Determines how long a call retries the partitions whose leaders are unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Retries for the cluster's `api_timeout`, which outlasts a failover.
    UntilApiTimeout,
    /// Retries briefly, and does not wait for partitions without a leader.
    BestEffort,
}

/// Sends queries to one node, and returns one result for each.
type Attempt<'a, T, R> = dyn Fn(NodeId, Vec<PartitionQuery<T>>) -> BoxFuture<'a, Vec<Result<R>>> + Sync + 'a;

/// A query that has no final result yet.
#[derive(Clone, Copy)]
struct PendingQuery<T> {
    /// The position of the query in the original call.
    index: usize,
    query: PartitionQuery<T>,
}

/// The client of every node's [`ReadService`]. Results are in the order of the queries. In a standalone log, they are
/// ready on the first poll.
pub(crate) struct PartitionClient {
    env: Arc<Environment>,
    executor: Arc<Executor>,
    /// `None` in a standalone log.
    remote: Option<Box<dyn RemoteReads>>,
    local: Arc<ReadService>,
}

impl PartitionClient {
    pub(crate) fn new(
        env: &Arc<Environment>,
        executor: &Arc<Executor>,
        remote: Option<Box<dyn RemoteReads>>,
        local: &Arc<ReadService>,
    ) -> Self {
        Self { env: Arc::clone(env), executor: Arc::clone(executor), remote, local: Arc::clone(local) }
    }

    /// Fetches from `node`, retrying until it responds. A fetch from a follower is not retried after an error, so that
    /// the caller can use the leader instead. Unless `limits.max_wait` is zero, also repeats the fetch until a
    /// partition makes progress or fails.
    ///
    /// Returns fewer results than queries if the size limit is reached. The future does not follow leader changes, so
    /// the caller must drop it when the leaders change.
    pub(crate) async fn fetch_from(
        &self,
        node: NodeId,
        queries: &[PartitionQuery<FetchSpec>],
        limits: FetchLimits,
    ) -> Vec<Result<RawFetch>> {
        match &self.remote {
            Some(remote) => remote.fetch(node, queries, limits).await,
            None => vec![Err(Error::Protocol(ProtocolError::NodeUnavailable { node })); queries.len()],
        }
    }

    /// Looks up offsets on the current leaders.
    pub(crate) async fn list_offsets(
        &self,
        queries: &[PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
    ) -> Vec<Result<Offset>> {
        let attempt: &Attempt<'_, _, _> =
            &|node, queries| Box::pin(async move { self.list_offsets_on(node, &queries, isolation).await });
        self.call_leaders(queries, RetryPolicy::UntilApiTimeout, attempt).await
    }

    /// Makes one attempt to look up offsets on `node`.
    pub(crate) async fn list_offsets_on(
        &self,
        node: NodeId,
        queries: &[PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
    ) -> Vec<Result<Offset>> {
        match &self.remote {
            Some(remote) if node != self.env.node_id() => remote.list_offsets(node, queries, isolation).await,
            _ => self.local.list_offsets(queries, isolation).await,
        }
    }

    /// Requests statistics from the current leaders, with one request to each.
    pub(crate) async fn stats(
        &self,
        queries: &[PartitionQuery<Option<LocateSpec>>],
        policy: RetryPolicy,
    ) -> Vec<Result<LeaderStats>> {
        self.call_leaders(queries, policy, &|node, queries| Box::pin(self.stats_on(node, queries))).await
    }

    async fn stats_on(
        &self,
        node: NodeId,
        queries: Vec<PartitionQuery<Option<LocateSpec>>>,
    ) -> Vec<Result<LeaderStats>> {
        match &self.remote {
            Some(remote) if node != self.env.node_id() => remote.stats(node, &queries).await,
            _ => self.local.stats(&queries).await,
        }
    }

    /// Returns the deadline of a call that starts now.
    pub(crate) fn deadline(&self, policy: RetryPolicy) -> MonotonicTime {
        let Some(cluster) = self.env.cluster() else { return MonotonicTime(u64::MAX) };
        let timeout = match policy {
            RetryPolicy::UntilApiTimeout => cluster.api_timeout,
            RetryPolicy::BestEffort => cluster.api_timeout.min(BEST_EFFORT_TIMEOUT),
        };
        self.executor.now().after(timeout)
    }

    async fn call_leaders<T: Copy + Send + Sync, R: Clone + Send + Sync>(
        &self,
        queries: &[PartitionQuery<T>],
        policy: RetryPolicy,
        attempt: &Attempt<'_, T, R>,
    ) -> Vec<Result<R>> {
        if self.env.cluster().is_none() {
            return attempt(self.env.node_id(), queries.to_vec()).await;
        }
        // The queries for each leader are retried separately, so that a node that is down does not delay the others.
        let mut by_initial_leader: SortedMap<_, Vec<_>> = SortedMap::new();
        for (index, query) in queries.iter().enumerate() {
            let leader = self.leader(query).ok().map(|(node, _)| node);
            by_initial_leader.entry(leader).or_default().push(PendingQuery { index, query: *query });
        }
        let chunks = by_initial_leader.values().flat_map(|entries| entries.chunks(MAX_PARTITIONS_PER_REQUEST));
        let calls: Vec<_> = chunks.map(|chunk| self.retry(chunk.to_vec(), policy, attempt)).collect();
        let results: SortedMap<_, _> = join_all(calls).await.into_iter().flatten().collect();
        results.into_values().collect()
    }

    /// Retries each query until its result is not a [routing error](is_routing_error), or the deadline passes.
    /// Returns the last result of each query, keyed by its index in the original call.
    async fn retry<T: Copy + Send + Sync, R: Clone + Send + Sync>(
        &self,
        mut pending: Vec<PendingQuery<T>>,
        policy: RetryPolicy,
        attempt: &Attempt<'_, T, R>,
    ) -> SortedMap<usize, Result<R>> {
        let deadline = self.deadline(policy);
        let mut backoff = self.env.backoff();
        let mut results = SortedMap::new();
        loop {
            let mut by_leader: SortedMap<NodeId, Vec<PendingQuery<T>>> = SortedMap::new();
            for PendingQuery { index, mut query } in std::mem::take(&mut pending) {
                match self.leader(&query) {
                    Ok((node, epoch)) => {
                        query.leader_epoch = Some(epoch);
                        by_leader.entry(node).or_default().push(PendingQuery { index, query });
                    }
                    Err(error) => {
                        if matches!(error, Error::Cluster(ClusterError::LeaderNotAvailable { .. }))
                            && policy != RetryPolicy::BestEffort
                        {
                            pending.push(PendingQuery { index, query });
                        }
                        results.insert(index, Err(error));
                    }
                }
            }
            for (node, entries) in by_leader {
                let queries: Vec<_> = entries.iter().map(|entry| entry.query).collect();
                let abandoned = async {
                    self.executor.timeout_at(deadline, self.leader_change(&queries)).await;
                    vec![Err(Error::Cluster(ClusterError::RequestTimedOut { node })); queries.len()]
                };
                let attempted = race(attempt(node, queries.clone()), abandoned).await;
                for (entry, result) in entries.into_iter().zip(attempted) {
                    if result.as_ref().is_err_and(is_routing_error) {
                        pending.push(entry);
                    }
                    results.insert(entry.index, result);
                }
            }
            let retry_at = self.executor.now().after(backoff.next_delay());
            if pending.is_empty() || retry_at >= deadline {
                return results;
            }
            self.executor.sleep_until(retry_at).await;
        }
    }

    /// Waits until the leader epoch of any query differs from the one in this node's metadata.
    async fn leader_change<T>(&self, queries: &[PartitionQuery<T>]) {
        let is_stale = |query: &PartitionQuery<T>| {
            let current_epoch = self.leader(query).ok().map(|(_, epoch)| epoch);
            current_epoch != query.leader_epoch
        };
        self.local.topics().changed().until(|| queries.iter().any(is_stale).then_some(())).await;
    }

    fn leader<T>(&self, query: &PartitionQuery<T>) -> Result<(NodeId, LeaderEpoch)> {
        let leader = Leader::find(self.local.topics(), query.topic_id, query.partition)?;
        Ok((leader.node, leader.epoch))
    }
}

/// Reaches the [`ReadService`] of the other nodes of a cluster.
pub(crate) trait RemoteReads: Send + Sync {
    /// Implements [`PartitionClient::fetch_from`].
    fn fetch<'a>(
        &'a self,
        node: NodeId,
        queries: &'a [PartitionQuery<FetchSpec>],
        limits: FetchLimits,
    ) -> BoxFuture<'a, Vec<Result<RawFetch>>>;

    /// Makes one attempt to look up offsets on `node`.
    fn list_offsets<'a>(
        &'a self,
        node: NodeId,
        queries: &'a [PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
    ) -> BoxFuture<'a, Vec<Result<Offset>>>;

    /// Makes one attempt to request statistics from `node`.
    fn stats<'a>(
        &'a self,
        node: NodeId,
        queries: &'a [PartitionQuery<Option<LocateSpec>>],
    ) -> BoxFuture<'a, Vec<Result<LeaderStats>>>;
}

#[cfg(all(test, not(loom)))]
impl PartitionClient {
    pub(crate) const fn local(&self) -> &Arc<ReadService> {
        &self.local
    }
}
