//! Sends fetch, offset lookup and statistics requests for [`PartitionQuery`]s, and converts each response to results
//! in the order of the queries.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::rpc::fetch_service::{FetchLimits, has_progress_or_error};
use crate::cluster::rpc::router::Router;
use crate::error::{ClusterError, Error, Result};
use crate::log::fetch::read_service::{FetchSpec, LeaderStats, LocateSpec, OffsetSpec, PartitionQuery, ReadService};
use crate::log::leader::is_routing_error;
use crate::log::manager::local_topics::LocalTopics;
use crate::log::runtime::environment::Environment;
use crate::log::runtime::executor::{BoxFuture, Executor, yield_now};
use crate::partition::{AbortedRange, RawFetch};
use crate::protocol::{
    AbortedTransaction, EARLIEST_TIMESTAMP, FetchPartition, FetchPartitionData, FetchRequest, FetchResponse,
    FetchTopic, LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
    PartitionStatsQuery, PartitionStatsRequest, PartitionStatsResponse, group_by_topic,
};
use crate::types::{IsolationLevel, NodeId, Offset, TopicId};

/// The timeout of a fetch from a follower, in addition to the long poll. The consumer then fetches from the leader.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends queries to a given node.
pub(crate) struct ReadClient {
    pub(crate) env: Arc<Environment>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) router: Arc<Router>,
    pub(crate) topics: Arc<LocalTopics>,
    pub(crate) local: Arc<ReadService>,
}

impl ReadClient {
    /// Fetches from `node`, retrying until it responds. A fetch from a follower is not retried after an error, so that
    /// the caller can use the leader instead. Unless `limits.max_wait` is zero, also repeats the fetch until a
    /// partition makes progress or fails.
    ///
    /// Returns fewer results than queries if the size limit is reached. The future does not follow leader changes, so
    /// the caller must drop it when the leaders change.
    pub(super) fn fetch<'a>(
        &'a self,
        node: NodeId,
        queries: &'a [PartitionQuery<FetchSpec>],
        limits: FetchLimits,
    ) -> BoxFuture<'a, Vec<Result<RawFetch>>> {
        Box::pin(async move {
            let request = fetch_request(queries, limits);
            let has_follower = queries.iter().any(|query| query.spec.from_follower);
            let mut backoff = self.router.backoff();
            loop {
                let deadline = if has_follower {
                    self.executor.now().after(limits.max_wait).after(FOLLOWER_TIMEOUT)
                } else {
                    self.env.request_deadline()
                };
                let response = self.router.call(node, &request, deadline).await;
                match response.and_then(|response| fetch_results(queries, response)) {
                    Ok(results) if limits.max_wait.is_zero() || has_progress_or_error(queries, &results) => {
                        return results;
                    }
                    Ok(_) => {
                        backoff.reset();
                        // The router limits the number of outstanding calls. Yield to any fetch that is waiting for a
                        // slot, so that idle consumers cannot starve it.
                        yield_now().await;
                    }
                    Err(error) if is_routing_error(&error) && !has_follower => {
                        self.executor.sleep(backoff.next_delay()).await;
                    }
                    Err(error) => return vec![Err(error); queries.len()],
                }
            }
        })
    }

    /// Makes one attempt to look up offsets on `node`.
    pub(super) fn list_offsets<'a>(
        &'a self,
        node: NodeId,
        queries: &'a [PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
    ) -> BoxFuture<'a, Vec<Result<Offset>>> {
        if node == self.env.node_id() {
            return Box::pin(self.local.list_offsets(queries, isolation));
        }
        Box::pin(async move {
            let request = list_offsets_request(&self.topics, queries, isolation);
            let response = self.router.call(node, &request, self.env.request_deadline()).await;
            let results = response.and_then(|response| list_offsets_results(queries, response));
            results.unwrap_or_else(|error| vec![Err(error); queries.len()])
        })
    }

    /// Makes one attempt to request statistics from `node`.
    pub(super) fn stats<'a>(
        &'a self,
        node: NodeId,
        queries: &'a [PartitionQuery<Option<LocateSpec>>],
    ) -> BoxFuture<'a, Vec<Result<LeaderStats>>> {
        if node == self.env.node_id() {
            return Box::pin(self.local.stats(queries));
        }
        Box::pin(async move {
            let response = self.router.call(node, &stats_request(queries), self.env.request_deadline()).await;
            let results = response.and_then(|response| stats_results(queries.len(), response));
            results.unwrap_or_else(|error| vec![Err(error); queries.len()])
        })
    }
}

fn fetch_request(queries: &[PartitionQuery<FetchSpec>], limits: FetchLimits) -> FetchRequest {
    let saturate = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX);
    let topics = by_topic(queries, |query| FetchPartition {
        partition: query.partition,
        current_leader_epoch: query.leader_epoch,
        fetch_offset: query.spec.offset.min(Offset::MAX).to_i64(),
        last_fetched_epoch: query.spec.last_epoch,
        from_follower: query.spec.from_follower,
        partition_max_bytes: saturate(query.spec.max_bytes),
        ..FetchPartition::default()
    });
    FetchRequest {
        max_wait: limits.max_wait,
        min_bytes: 1,
        max_bytes: saturate(limits.max_bytes),
        isolation_level: limits.isolation,
        topics: topics
            .map(|(topic_id, partitions)| FetchTopic { topic_id, partitions, ..Default::default() })
            .collect(),
        ..FetchRequest::default()
    }
}

fn fetch_results(queries: &[PartitionQuery<FetchSpec>], response: FetchResponse) -> Result<Vec<Result<RawFetch>>> {
    if let Some(error) = response.error {
        return Err(error);
    }
    let mut results = Vec::new();
    for topic in response.responses {
        for data in topic.partitions {
            let expected = queries.get(results.len()).map(|query| (query.topic_id, query.partition));
            if expected != Some((topic.topic_id, data.partition_index)) {
                return Err(mismatch());
            }
            let result = match data.error {
                Some(error) => Err(error),
                None => raw_fetch(data).ok_or_else(mismatch),
            };
            results.push(result);
        }
    }
    Ok(results)
}

fn raw_fetch(data: FetchPartitionData) -> Option<RawFetch> {
    let mut aborted = Vec::new();
    for AbortedTransaction { producer_id, first_offset, last_offset } in data.aborted_transactions? {
        aborted.push(AbortedRange { producer_id, first_offset, last_offset: last_offset? });
    }
    Some(RawFetch {
        records: data.records,
        next_offset: data.next_offset?,
        leader_epoch: data.last_fetched_epoch,
        high_watermark: data.high_watermark?,
        last_stable_offset: data.last_stable_offset?,
        log_start_offset: data.log_start_offset?,
        aborted,
    })
}

fn list_offsets_request(
    topics: &LocalTopics,
    queries: &[PartitionQuery<OffsetSpec>],
    isolation_level: IsolationLevel,
) -> ListOffsetsRequest {
    let partitions = by_topic(queries, |query| ListOffsetsPartition {
        partition_index: query.partition,
        current_leader_epoch: query.leader_epoch,
        timestamp: match query.spec {
            OffsetSpec::Earliest => EARLIEST_TIMESTAMP,
            OffsetSpec::Latest => LATEST_TIMESTAMP,
            OffsetSpec::Time(timestamp) => timestamp.0,
        },
        is_search: matches!(query.spec, OffsetSpec::Time(_)),
    });
    let mut request = ListOffsetsRequest { isolation_level, ..ListOffsetsRequest::default() };
    for (id, partitions) in partitions {
        let name = topics.get_by_id(id).map(|topic| topic.name.to_string()).unwrap_or_default();
        request.topics.push(ListOffsetsTopic { name, partitions, topic_id: Some(id) });
    }
    request
}

fn list_offsets_results(
    queries: &[PartitionQuery<OffsetSpec>],
    response: ListOffsetsResponse,
) -> Result<Vec<Result<Offset>>> {
    let mut results = Vec::with_capacity(queries.len());
    for topic in response.topics {
        for found in topic.partitions {
            let query = queries.get(results.len()).ok_or_else(mismatch)?;
            if found.partition_index != query.partition {
                return Err(mismatch());
            }
            results.push(match found.error {
                Some(error) => Err(error),
                None => found.offset.ok_or_else(mismatch),
            });
        }
    }
    if results.len() != queries.len() {
        return Err(mismatch());
    }
    Ok(results)
}

fn stats_request(queries: &[PartitionQuery<Option<LocateSpec>>]) -> PartitionStatsRequest {
    let partitions = queries.iter().map(|query| PartitionStatsQuery {
        topic_id: query.topic_id,
        partition: query.partition,
        current_leader_epoch: query.leader_epoch,
        committed_offset: query.spec.map(|spec| spec.offset),
        committed_leader_epoch: query.spec.and_then(|spec| spec.last_epoch),
        cached_offset: query.spec.and_then(|spec| spec.cached_offset),
    });
    PartitionStatsRequest { partitions: partitions.collect() }
}

fn stats_results(query_count: usize, response: PartitionStatsResponse) -> Result<Vec<Result<LeaderStats>>> {
    if response.partitions.len() != query_count {
        return Err(mismatch());
    }
    let mut results = Vec::with_capacity(query_count);
    for partition in response.partitions {
        results.push(LeaderStats::try_from(partition));
    }
    Ok(results)
}

/// Groups adjacent queries for the same topic, which preserves their order.
fn by_topic<T, M>(
    queries: &[PartitionQuery<T>],
    convert: impl Fn(&PartitionQuery<T>) -> M,
) -> impl Iterator<Item = (TopicId, Vec<M>)> {
    group_by_topic(queries.iter().map(move |query| (query.topic_id, convert(query))))
}

fn mismatch() -> Error {
    Error::Cluster(ClusterError::InvalidRequest {
        reason: "the leader's response does not match the request".to_owned(),
    })
}
