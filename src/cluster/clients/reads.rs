//! Sends fetch, offset lookup and statistics requests for [`PartitionQuery`]s, and converts the responses. The results
//! of lookups and statistics are in the order of the queries.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::rpc::consumer_sessions::{FINAL_EPOCH, INITIAL_EPOCH, NO_SESSION, next_epoch};
use crate::cluster::rpc::fetch_service::MAX_FETCH_BYTES;
use crate::cluster::rpc::router::Router;
use crate::directory::leader::is_routing_error;
use crate::directory::local_topics::LocalTopics;
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::node::fetch::read_service::{FetchSpec, LeaderStats, LocateSpec, OffsetSpec, PartitionQuery, ReadService};
use crate::partition::RawFetch;
use crate::protocol::{
    AbortedTransaction, EARLIEST_TIMESTAMP, FetchPartition, FetchPartitionData, FetchRequest, FetchResponse,
    FetchTopic, FetchableTopicResponse, LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopic, PENDING_UPLOAD_TIMESTAMP, PartitionStatsQuery, PartitionStatsRequest,
    PartitionStatsResponse, START_UPLOAD_TIMESTAMP, check_error_field, group_by_topic,
};
use crate::runtime::executor::{BoxFuture, yield_now};
use crate::segment::AbortedRange;
use crate::types::{IsolationLevel, NodeId, Offset, TopicId};
use crate::util::trace;

/// The timeout of a fetch from a follower, in addition to the long poll. The consumer then fetches from the leader.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a consumer's node tries to close a fetch session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The results of a fetch, and the session in which the next fetch can continue.
pub(super) struct SessionResponse {
    pub(super) session_id: i32,
    pub(super) next_epoch: i32,
    pub(super) topics: Vec<FetchableTopicResponse>,
    /// The time that the last request took.
    pub(super) duration: Duration,
}

/// Sends queries to a given node.
pub(crate) struct ReadClient {
    pub(crate) router: Arc<Router>,
    pub(crate) local: Arc<ReadService>,
}

impl ReadClient {
    /// Fetches from `node`. Unless `request.max_wait` is zero, repeats the fetch until there is a result or the session
    /// id changes.
    ///
    /// After a [routing error](is_routing_error), a *full* request, which lists all partitions, is retried. An
    /// *incremental* request, which continues a session, fails with [`OtherError::InvalidFetchSession`] instead.
    ///
    /// `has_follower` means that `node` serves at least one of the partitions as a follower. Every error is then
    /// returned unchanged, so that the caller can use the leader.
    ///
    /// The future does not follow leader changes, so the caller must drop it when the leaders change.
    pub(super) async fn fetch(
        self: Arc<Self>,
        node: NodeId,
        mut request: FetchRequest,
        has_follower: bool,
    ) -> Result<SessionResponse> {
        let is_full = request.session_epoch == INITIAL_EPOCH;
        let mut backoff = self.router.backoff();
        loop {
            let deadline = if has_follower {
                self.router.executor().now().after(request.max_wait).after(FOLLOWER_TIMEOUT)
            } else {
                self.router.env().request_deadline()
            };
            let sent_at = self.router.executor().now();
            match self.router.call(node, &request, deadline).await {
                Ok(FetchResponse { error: Some(error), .. }) | Err(error) => {
                    trace::debug!(
                        self.router.env(),
                        error = &error,
                        "a consumer's fetch session with node {node} ended"
                    );
                    if has_follower || !is_routing_error(&error) {
                        return Err(error);
                    }
                    // The node may or may not have applied the request to its session, so the caller must start anew.
                    if !is_full {
                        return Err(Error::Other(OtherError::InvalidFetchSession));
                    }
                    self.router.executor().sleep(backoff.next_delay()).await;
                }
                Ok(FetchResponse { session_id, responses, .. }) => {
                    let next_epoch = next_epoch(request.session_epoch);
                    // A full request replaces any earlier session. If the node has created one, the caller needs its
                    // id.
                    let previous_id = if is_full { NO_SESSION } else { request.session_id };
                    let has_session_changed = session_id != previous_id;
                    if request.max_wait.is_zero() || !responses.is_empty() || has_session_changed {
                        let duration = self.router.executor().now().since(sent_at);
                        return Ok(SessionResponse { session_id, next_epoch, topics: responses, duration });
                    }
                    // The long poll has ended without a result, so repeat it. A full request gets here only if the node
                    // has created no session, and is repeated unchanged.
                    if !is_full {
                        // The session now has the positions, so the next request need not list them.
                        request.session_epoch = next_epoch;
                        request.topics.clear();
                    }
                    backoff.reset();
                    // The router limits the number of outstanding calls. Yield to any fetch that waits for that limit,
                    // so that idle consumers cannot starve it.
                    yield_now().await;
                }
            }
        }
    }

    /// Makes one attempt to fetch a partition from `node`, without a session. Waits up to `max_wait` for records.
    pub(super) async fn fetch_partition(
        &self,
        node: NodeId,
        query: PartitionQuery<FetchSpec>,
        isolation: IsolationLevel,
        max_wait: Duration,
    ) -> Result<RawFetch> {
        let mut request = FetchRequest { max_wait, ..fetch_request(&[query], isolation) };
        loop {
            let response = self.router.call(node, &request, self.router.env().request_deadline()).await?;
            check_error_field(response.error)?;
            let mut partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
            if let Some(data) = partitions.next() {
                return fetch_result(data);
            }
            if request.max_wait.is_zero() {
                return Err(Error::request_timed_out(node));
            }
            // The wait has ended without a result. Ask again without waiting, because only then does the node return a
            // routing error, or the offsets of an idle partition.
            request.max_wait = Duration::ZERO;
        }
    }

    /// Logs that `node` has failed a consumer's fetch or offset lookup for one partition.
    pub(super) fn log_partition_error(
        &self,
        node: NodeId,
        PartitionId { topic_id, index }: PartitionId,
        error: &Error,
    ) {
        let Ok(topic) = self.local.topics().get_by_id(topic_id) else { return };
        let name = &topic.name;
        trace::debug!(
            self.router.env(),
            topic = name,
            index = index,
            error = error,
            "a consumer cannot read {name}-{index} from node {node}"
        );
    }

    /// Makes one attempt to close a fetch session on `node`.
    pub(super) async fn close_session(self: Arc<Self>, node: NodeId, session_id: i32) {
        let request = FetchRequest { session_id, session_epoch: FINAL_EPOCH, ..FetchRequest::default() };
        // If this fails, the node evicts the session later.
        let _ = self.router.call(node, &request, self.router.executor().now().after(CLOSE_TIMEOUT)).await;
    }

    /// Makes one attempt to look up offsets on `node`.
    pub(super) fn list_offsets<'a>(
        &'a self,
        node: NodeId,
        queries: &'a [PartitionQuery<OffsetSpec>],
        isolation: IsolationLevel,
    ) -> BoxFuture<'a, Vec<Result<Offset>>> {
        if node == self.router.env().node_id() {
            return Box::pin(self.local.list_offsets(queries, isolation));
        }
        Box::pin(async move {
            let request = list_offsets_request(self.local.topics(), queries, isolation);
            let response = self.router.call(node, &request, self.router.env().request_deadline()).await;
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
        if node == self.router.env().node_id() {
            return Box::pin(self.local.stats(queries));
        }
        Box::pin(async move {
            let response = self.router.call(node, &stats_request(queries), self.router.env().request_deadline()).await;
            let results = response.and_then(|response| stats_results(queries.len(), response));
            results.unwrap_or_else(|error| vec![Err(error); queries.len()])
        })
    }
}

/// Returns a request that has no session and does not wait.
pub(super) fn fetch_request(queries: &[PartitionQuery<FetchSpec>], isolation_level: IsolationLevel) -> FetchRequest {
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
        min_bytes: 1,
        max_bytes: saturate(MAX_FETCH_BYTES),
        isolation_level,
        topics: topics
            .map(|(topic_id, partitions)| FetchTopic { topic_id, partitions, ..Default::default() })
            .collect(),
        ..FetchRequest::default()
    }
}

pub(super) fn fetch_result(mut data: FetchPartitionData) -> Result<RawFetch> {
    check_error_field(data.error.take())?;
    raw_fetch(data).ok_or_else(mismatch)
}

/// Returns `None` if a required field is missing.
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
        compacted_end: data.compacted_end.unwrap_or_default(),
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
            OffsetSpec::PendingUpload => PENDING_UPLOAD_TIMESTAMP,
            OffsetSpec::StartUpload => START_UPLOAD_TIMESTAMP,
            OffsetSpec::Time(timestamp) => timestamp.0,
        },
        is_search: matches!(query.spec, OffsetSpec::Time(_)),
    });
    let mut request = ListOffsetsRequest { isolation_level, ..ListOffsetsRequest::default() };
    for (id, partitions) in partitions {
        let name = topics.get_by_id(id).map_or_default(|topic| topic.name.to_string());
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
        lists_segments: query.spec.is_some_and(|spec| spec.lists_segments),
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
    Error::Other(OtherError::InvalidRequest { reason: "the leader's response does not match the request".to_owned() })
}
