//! The interface through which clients query the leaders of partitions.

use std::sync::Arc;
use std::time::Duration;

use super::prefetcher::{PrefetchOptions, Prefetcher};
use super::read_service::{FetchSpec, LeaderStats, LocateSpec, OffsetSpec, PartitionQuery, ReadService};
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::partition::FetchData;
use crate::runtime::executor::BoxFuture;
use crate::types::{IsolationLevel, Offset};

/// The client of every node's [`ReadService`]. Results are in the order of the queries.
pub(crate) trait PartitionClient: Send + Sync {
    /// Reads from the current leader, which does not confirm its leadership. If the read cannot advance, waits for at
    /// most `max_wait`. The wait can end early.
    fn fetch(
        &self,
        query: PartitionQuery<FetchSpec>,
        isolation: IsolationLevel,
        max_wait: Duration,
        deadline: MonotonicTime,
    ) -> BoxFuture<'_, Result<FetchData>>;

    /// Looks up offsets on the current leaders.
    fn list_offsets<'a>(
        &'a self,
        queries: &'a [PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Vec<Result<Offset>>>;

    /// Requests statistics from the current leaders, with one request to each.
    fn stats<'a>(
        &'a self,
        queries: &'a [PartitionQuery<Option<LocateSpec>>],
        policy: RetryPolicy,
    ) -> BoxFuture<'a, Vec<Result<LeaderStats>>>;

    /// Deletes the records below an offset on all in-sync replicas, and returns the leader's log start offset.
    fn delete_records(&self, query: PartitionQuery<Offset>, deadline: MonotonicTime) -> BoxFuture<'_, Result<Offset>>;

    /// Returns the deadline of a call that starts now.
    fn deadline(&self, policy: RetryPolicy) -> MonotonicTime;

    /// Creates a consumer's prefetcher, or returns `None` if all partitions are read directly.
    fn prefetcher(&self, options: PrefetchOptions) -> Option<Box<dyn Prefetcher>>;
}

/// Determines how long a call retries the partitions whose leaders are unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Retries until the deadline of the application's call, which outlasts a failover.
    Until(MonotonicTime),
    /// Retries briefly, and does not wait for partitions without a leader.
    BestEffort,
}

/// The client of a standalone log, which leads all partitions. Results are ready on the first poll, unless they need
/// the object store or wait for new records.
pub(crate) struct LocalPartitionClient(pub(crate) Arc<ReadService>);

impl PartitionClient for LocalPartitionClient {
    fn fetch(
        &self,
        query: PartitionQuery<FetchSpec>,
        isolation: IsolationLevel,
        max_wait: Duration,
        _deadline: MonotonicTime,
    ) -> BoxFuture<'_, Result<FetchData>> {
        Box::pin(self.0.fetch_standalone(query, isolation, max_wait))
    }

    fn list_offsets<'a>(
        &'a self,
        queries: &'a [PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
        _deadline: MonotonicTime,
    ) -> BoxFuture<'a, Vec<Result<Offset>>> {
        Box::pin(self.0.list_offsets(queries, isolation))
    }

    fn stats<'a>(
        &'a self,
        queries: &'a [PartitionQuery<Option<LocateSpec>>],
        _policy: RetryPolicy,
    ) -> BoxFuture<'a, Vec<Result<LeaderStats>>> {
        Box::pin(self.0.stats(queries))
    }

    fn delete_records(&self, query: PartitionQuery<Offset>, _deadline: MonotonicTime) -> BoxFuture<'_, Result<Offset>> {
        Box::pin(async move {
            query.read(self.0.topics(), |leader| leader.partition().delete_records_if_policy_allows(query.spec))
        })
    }

    fn deadline(&self, _policy: RetryPolicy) -> MonotonicTime {
        MonotonicTime(u64::MAX)
    }

    fn prefetcher(&self, _options: PrefetchOptions) -> Option<Box<dyn Prefetcher>> {
        None
    }
}
