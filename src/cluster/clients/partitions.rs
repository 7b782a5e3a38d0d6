//! Sends fetches, offset lookups, deletions and requests for statistics to the leaders of partitions.

use std::sync::Arc;
use std::time::Duration;

use super::prefetcher::ClusterPrefetcher;
use super::reads::ReadClient;
use crate::clock::MonotonicTime;
use crate::cluster::rpc::fetch_service::MAX_PARTITIONS_PER_REQUEST;
use crate::config::ClusterConfig;
use crate::directory::leader::{Leader, is_routing_error};
use crate::error::{Error, Result};
use crate::node::fetch::partition_client::{PartitionClient, RetryPolicy};
use crate::node::fetch::prefetcher::{PrefetchOptions, Prefetcher};
use crate::node::fetch::read_service::{FetchSpec, LeaderStats, LocateSpec, OffsetSpec, PartitionQuery};
use crate::partition::FetchData;
use crate::protocol::AdvanceLogStartRequest;
use crate::runtime::executor::{BoxFuture, join_all, race};
use crate::types::{IsolationLevel, LeaderEpoch, NodeId, Offset};
use crate::util::collections::SortedMap;
use crate::util::trace::Subject as _;

/// The timeout of calls with [`RetryPolicy::BestEffort`].
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends queries to one node, and returns one result for each.
type Attempt<'a, T, R> = dyn Fn(NodeId, Vec<PartitionQuery<T>>) -> BoxFuture<'a, Vec<Result<R>>> + Sync + 'a;

/// A query that has no final result yet.
#[derive(Clone, Copy)]
struct PendingQuery<T> {
    /// The position of the query in the original call.
    index: usize,
    query: PartitionQuery<T>,
}

/// Routes each query to the leader of its partition, and follows leader changes.
pub(crate) struct ClusterPartitionClient {
    pub(crate) config: ClusterConfig,
    pub(crate) reads: Arc<ReadClient>,
}

impl PartitionClient for ClusterPartitionClient {
    fn fetch(
        &self,
        query: PartitionQuery<FetchSpec>,
        isolation: IsolationLevel,
        max_wait: Duration,
        deadline: MonotonicTime,
    ) -> BoxFuture<'_, Result<FetchData>> {
        Box::pin(async move {
            let router = &self.reads.router;
            let topics = self.reads.local.topics();
            let max_decompressed_bytes = topics.get_by_id(query.topic_id)?.config.partition.max_decompressed_bytes;
            let max_wait = self.long_poll_duration(max_wait);
            let attempt = move |leader: Leader| {
                let query = PartitionQuery { leader_epoch: Some(leader.epoch), ..query };
                self.reads.fetch_partition(leader.node, query, isolation, max_wait)
            };
            let raw = router.call_leader(topics, query.topic_id, query.partition, deadline, attempt).await?;
            // Decompression can take too long for the executor's thread.
            let decode = move || FetchData::from_raw(raw, query.spec.offset, isolation, max_decompressed_bytes);
            router.executor().run_scan(decode).await
        })
    }

    fn list_offsets<'a>(
        &'a self,
        queries: &'a [PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Vec<Result<Offset>>> {
        Box::pin(async move {
            let attempt: &Attempt<'_, _, _> =
                &|node, queries| Box::pin(async move { self.reads.list_offsets(node, &queries, isolation).await });
            self.call_leaders(queries, RetryPolicy::Until(deadline), attempt).await
        })
    }

    fn stats<'a>(
        &'a self,
        queries: &'a [PartitionQuery<Option<LocateSpec>>],
        policy: RetryPolicy,
    ) -> BoxFuture<'a, Vec<Result<LeaderStats>>> {
        Box::pin(async move {
            let attempt: &Attempt<'_, _, _> =
                &|node, queries| Box::pin(async move { self.reads.stats(node, &queries).await });
            self.call_leaders(queries, policy, attempt).await
        })
    }

    fn delete_records(&self, query: PartitionQuery<Offset>, deadline: MonotonicTime) -> BoxFuture<'_, Result<Offset>> {
        let PartitionQuery { topic_id, partition, spec, .. } = query;
        let offset = spec.min(Offset::MAX);
        let router = &self.reads.router;
        router.call_leader(self.reads.local.topics(), topic_id, partition, deadline, move |leader| async move {
            let current_leader_epoch = Some(leader.epoch);
            let request = AdvanceLogStartRequest { topic_id, partition, current_leader_epoch, offset };
            let response = router.call(leader.node, &request, router.env().request_deadline()).await?;
            Ok(response.log_start_offset)
        })
    }

    fn deadline(&self, policy: RetryPolicy) -> MonotonicTime {
        match policy {
            RetryPolicy::Until(deadline) => deadline,
            RetryPolicy::BestEffort => {
                self.reads.router.executor().now().after(self.config.api_timeout.min(BEST_EFFORT_TIMEOUT))
            }
        }
    }

    fn prefetcher(&self, options: PrefetchOptions) -> Option<Box<dyn Prefetcher>> {
        Some(Box::new(ClusterPrefetcher::new(Arc::clone(&self.reads), &self.config, options)))
    }
}

impl ClusterPartitionClient {
    /// Returns how long one request waits on the leader, if the caller can wait for `max_wait`.
    fn long_poll_duration(&self, max_wait: Duration) -> Duration {
        if max_wait.is_zero() {
            return Duration::ZERO;
        }
        // A request has whole milliseconds. If its wait were rounded down to zero, the caller would spin.
        max_wait.min(self.config.max_fetch_wait).max(Duration::from_millis(1))
    }

    /// Sends each query to its leader with `attempt`, with retries. Returns the results in the order of `queries`.
    async fn call_leaders<T: Copy + Send + Sync, R: Clone + Send + Sync>(
        &self,
        queries: &[PartitionQuery<T>],
        policy: RetryPolicy,
        attempt: &Attempt<'_, T, R>,
    ) -> Vec<Result<R>> {
        // The queries for each leader are retried separately, so that a node that is down does not delay the others.
        let mut by_initial_leader: SortedMap<_, Vec<_>> = SortedMap::new();
        for (index, query) in queries.iter().enumerate() {
            let leader = self.leader(query).ok().map(|(node, _)| node);
            by_initial_leader.entry(leader).or_default().push(PendingQuery { index, query: *query });
        }
        let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
        for entries in by_initial_leader.values() {
            for chunk in entries.chunks(MAX_PARTITIONS_PER_REQUEST) {
                calls.push(Box::pin(self.retry(chunk.to_vec(), policy, attempt)));
            }
        }
        let mut results = SortedMap::new();
        for chunk_results in join_all(calls).await {
            results.extend(chunk_results);
        }
        results.into_values().collect()
    }

    /// Retries each query while its result is a [routing error](is_routing_error) such as `NotLeader`, until the
    /// deadline.
    /// Returns the last result of each query, keyed by its index in the original call.
    async fn retry<T: Copy + Send + Sync, R: Clone + Send + Sync>(
        &self,
        mut pending: Vec<PendingQuery<T>>,
        policy: RetryPolicy,
        attempt: &Attempt<'_, T, R>,
    ) -> SortedMap<usize, Result<R>> {
        let deadline = self.deadline(policy);
        let mut backoff = self.reads.router.env().backoff();
        let mut results = SortedMap::new();
        loop {
            // Group the pending queries by their current leader.
            let mut by_leader: SortedMap<NodeId, Vec<PendingQuery<T>>> = SortedMap::new();
            for PendingQuery { index, mut query } in std::mem::take(&mut pending) {
                match self.leader(&query) {
                    Ok((node, epoch)) => {
                        query.leader_epoch = Some(epoch);
                        by_leader.entry(node).or_default().push(PendingQuery { index, query });
                    }
                    Err(error) => {
                        let awaits_election = matches!(error, Error::LeaderNotAvailable { .. });
                        if awaits_election && policy != RetryPolicy::BestEffort {
                            pending.push(PendingQuery { index, query });
                        }
                        results.insert(index, Err(error));
                    }
                }
            }
            for (node, entries) in by_leader {
                let queries: Vec<_> = entries.iter().map(|entry| entry.query).collect();
                let attempted = race(attempt(node, queries.clone()), self.abandon(node, &queries, deadline)).await;
                for (entry, result) in entries.into_iter().zip(attempted) {
                    if result.as_ref().is_err_and(is_routing_error) {
                        pending.push(entry);
                    }
                    results.insert(entry.index, result);
                }
            }

            // Every pending query has an error as its latest result, so this returns only if none is pending.
            let Some(Err(error)) = pending.first().and_then(|entry| results.get(&entry.index)) else { return results };
            let delay =
                backoff.after_failure(self.reads.router.env().event_fields(), "a query to a partition's leader", error);
            let retry_at = self.reads.router.executor().now().after(delay);
            if retry_at >= deadline {
                // Report a timeout only if the deadline is the caller's. A best-effort caller instead wants to know why
                // each partition is unavailable.
                if policy != RetryPolicy::BestEffort {
                    mark_timed_out(&pending, &mut results);
                }
                return results;
            }
            self.reads.router.executor().sleep_until(retry_at).await;
        }
    }

    /// Waits until an attempt on `node` is no longer worth waiting for: the deadline has passed, or one of its
    /// partitions has a new leader epoch. Then returns a timeout for each query.
    async fn abandon<T: Sync, R: Clone>(
        &self,
        node: NodeId,
        queries: &[PartitionQuery<T>],
        deadline: MonotonicTime,
    ) -> Vec<Result<R>> {
        self.reads.router.executor().timeout_at(deadline, self.leader_change(queries)).await;
        vec![Err(Error::request_timed_out(node)); queries.len()]
    }

    /// Waits until the leader epoch of any query differs from the one in this node's metadata.
    async fn leader_change<T>(&self, queries: &[PartitionQuery<T>]) {
        let is_stale = |query: &PartitionQuery<T>| {
            let current_epoch = self.leader(query).ok().map(|(_, epoch)| epoch);
            current_epoch != query.leader_epoch
        };
        self.reads.local.topics().changed().until_true(|| queries.iter().any(is_stale)).await;
    }

    fn leader<T>(&self, query: &PartitionQuery<T>) -> Result<(NodeId, LeaderEpoch)> {
        let leader = Leader::find(self.reads.local.topics(), query.topic_id, query.partition)?;
        Ok((leader.node, leader.epoch))
    }
}

/// Turns the latest error of each pending query into a timeout that has the error as its cause.
fn mark_timed_out<T, R>(pending: &[PendingQuery<T>], results: &mut SortedMap<usize, Result<R>>) {
    for entry in pending {
        if let Some(Err(error)) = results.get_mut(&entry.index) {
            *error = error.clone().at_deadline();
        }
    }
}
