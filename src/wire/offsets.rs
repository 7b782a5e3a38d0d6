//! Handles `ListOffsets`, `OffsetForLeaderEpoch` and `DeleteRecords`.
//!
//! A search by timestamp may have to decompress batches. It holds a *decompression slot* while it does so. The server
//! has a fixed number of these slots, which bounds the memory for decompression.

#[cfg(feature = "tiering")]
use std::future::poll_fn;
use std::sync::Arc;
#[cfg(feature = "tiering")]
use std::task::Poll;

use super::codes;
use super::context::RequestContext;
use super::context::audit::{Change, Scope};
use super::security::Operation;
use crate::clock::MonotonicTime;
use crate::directory::local_topics::Topic;
use crate::error::{Error, OtherError, Result};
use crate::metadata::state_machine::is_internal;
#[cfg(feature = "tiering")]
use crate::node::fetch::read_service::remote_search::RemoteSearch;
use crate::node::fetch::read_service::{LookupSource, PartitionQuery};
use crate::partition::{OffsetAndTimestamp, Partition};
use crate::protocol::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
    EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderPartitionResult, OffsetForLeaderTopicResult,
};
use crate::types::{IsolationLevel, LeaderEpoch, Offset, Timestamp};
use crate::util::collections::SortedSet;

/// Requests the record with the largest timestamp (KIP-734).
const MAX_TIMESTAMP: i64 = -3;
/// Requests the first offset that is on the leader's disk (KIP-405).
const EARLIEST_LOCAL_TIMESTAMP: i64 = -4;
/// Requests the last offset in tiered storage (KIP-1005).
const LATEST_TIERED_TIMESTAMP: i64 = -5;

pub(super) async fn list_offsets(context: RequestContext, request: ListOffsetsRequest) -> ListOffsetsResponse {
    // Only the latest versions have a timeout.
    let context = if request.timeout.is_zero() { context } else { context.with_timeout(request.timeout) };
    let mut topics = Vec::new();
    let mut queries = Vec::new();
    let mut seen = SortedSet::new();
    for wanted in request.topics {
        let topic_id = context.topic(Operation::Describe, &wanted.name).map(|topic| topic.id);
        let mut partitions = Vec::with_capacity(wanted.partitions.len());
        for query in &wanted.partitions {
            let partition = query.partition_index;
            let mut response = ListOffsetsPartitionResponse { partition_index: partition, ..Default::default() };
            match topic_id.clone() {
                Ok(topic_id) => {
                    let is_new = seen.insert((topic_id, partition));
                    if is_new {
                        let leader_epoch = query.current_leader_epoch;
                        queries.push(PartitionQuery { topic_id, partition, leader_epoch, spec: query.timestamp });
                    } else {
                        response.error = Some(codes::INVALID_REQUEST);
                    }
                }
                Err(error) => response.error = Some(error),
            }
            partitions.push(response);
        }
        topics.push(ListOffsetsTopicResponse { name: wanted.name, partitions });
    }

    let isolation = request.isolation_level;
    let results = context.executor().timeout_at(context.deadline(), look_up(&context, &queries, isolation)).await;
    let results = results.unwrap_or_else(|| vec![Err(codes::REQUEST_TIMED_OUT); queries.len()]);

    // There is one result for each partition that has no error yet.
    let partitions = topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    let pending = partitions.filter(|partition| partition.error.is_none());
    for (partition, result) in pending.zip(results) {
        match result {
            Ok(Some(found)) => {
                partition.timestamp = Some(found.timestamp);
                partition.offset = Some(found.offset);
                partition.leader_epoch = found.leader_epoch;
            }
            Ok(None) => {}
            // Clients know `OFFSET_NOT_AVAILABLE` since version 5.
            Err(Error::Other(OtherError::OffsetNotAvailable { .. })) if context.version < 5 => {
                partition.error = Some(codes::LEADER_NOT_AVAILABLE);
            }
            Err(error) => partition.error = Some(codes::for_partition(&error)),
        }
    }
    ListOffsetsResponse { topics, ..ListOffsetsResponse::default() }
}

/// Returns one result for each query. A query's `spec` is the `timestamp` field of the request: either a time, or a
/// negative constant such as [`MAX_TIMESTAMP`].
async fn look_up(
    context: &RequestContext,
    queries: &[PartitionQuery<i64>],
    isolation: IsolationLevel,
) -> Vec<Result<Option<OffsetAndTimestamp>>> {
    let reads = context.node().reads();
    let queries_with_epoch: Vec<_> = queries.iter().map(|query| with_leader_epoch(context, *query)).collect();
    let mut results = Vec::with_capacity(queries.len());
    for query in &queries_with_epoch {
        let result = match query.spec {
            MAX_TIMESTAMP => find_max_timestamp(context, *query, isolation).await,
            _ => find_local(context, *query, isolation).await,
        };
        results.push(result);
    }
    // This node may have been replaced as leader without knowing. Unless its leadership is confirmed, fail the results
    // that depend on the end of the log.
    reads.confirm_lookups(&queries_with_epoch, &mut results, lookup_source).await;
    for (query, result) in queries.iter().zip(&mut results) {
        // These errors concern the epoch that `with_leader_epoch` has added. A client that sent no epoch may not know
        // them.
        if query.leader_epoch.is_none()
            && let Err(Error::Other(OtherError::FencedLeaderEpoch { .. } | OtherError::UnknownLeaderEpoch { .. })) =
                result
        {
            *result = Err(codes::NOT_LEADER_OR_FOLLOWER);
        }
    }
    #[cfg(feature = "tiering")]
    let results = {
        // Tiered storage has the older records, so a match there takes precedence over the local result.
        let start_search = |partition, timestamp, local: &Option<OffsetAndTimestamp>| -> Option<RemoteSearch> {
            let search = remote_search(partition, timestamp, *local)?;
            Some(Box::pin(poll_in_slots(context.clone(), search)))
        };
        reads.search_remote(queries, results, start_search, Some).await
    };
    results
}

/// Gives a query without a leader epoch the current one.
///
/// Suppose that this node reads an offset in epoch 5, loses its leadership, and leads again in epoch 7. Confirming the
/// leadership of epoch 7 says nothing about that offset. With epoch 5 in the query, the confirmation fails.
fn with_leader_epoch(context: &RequestContext, mut query: PartitionQuery<i64>) -> PartitionQuery<i64> {
    if query.leader_epoch.is_none()
        && let Ok(topic) = context.node().local_topics().get_by_id(query.topic_id)
        && let Ok(route) = topic.route(query.partition)
    {
        query.leader_epoch = Some(route.state.leader_epoch);
    }
    query
}

/// Returns the part of the log on which the result of a lookup depends.
const fn lookup_source(timestamp: i64) -> LookupSource {
    match timestamp {
        EARLIEST_TIMESTAMP | EARLIEST_LOCAL_TIMESTAMP => LookupSource::Start,
        LATEST_TIMESTAMP | LATEST_TIERED_TIMESTAMP => LookupSource::End,
        _ => LookupSource::Records,
    }
}

/// Looks up an offset in the local segments.
///
/// This runs on the thread that polls the connection. The node has only a few threads for scans, and needs them for its
/// own work.
async fn find_local(
    context: &RequestContext,
    query: PartitionQuery<i64>,
    isolation: IsolationLevel,
) -> Result<Option<OffsetAndTimestamp>> {
    context.yield_if_due().await;
    let source = lookup_source(query.spec);
    let _slot = match source {
        LookupSource::Records => Some(context.acquire_large_slot().await?),
        LookupSource::Start | LookupSource::End => None,
    };
    query.read(context.node().reads().topics(), |leader| {
        source.check_available(leader)?;
        leader.check_serves_kafka_clients()?;
        find_offset(leader.partition(), query.spec, isolation)
    })
}

fn find_offset(partition: &Partition, timestamp: i64, isolation: IsolationLevel) -> Result<Option<OffsetAndTimestamp>> {
    let state = partition.log_state();
    let offset = match timestamp {
        EARLIEST_TIMESTAMP => state.log_start,
        EARLIEST_LOCAL_TIMESTAMP => state.local_log_start,
        LATEST_TIMESTAMP if isolation == IsolationLevel::ReadCommitted => state.last_stable.max(state.log_start),
        LATEST_TIMESTAMP => state.high_watermark.max(state.log_start),
        LATEST_TIERED_TIMESTAMP => match partition.tiered_offset() {
            // `end` is the offset after the last uploaded record.
            Some(end) if end > state.log_start => Offset(end.0 - 1),
            _ => return Ok(None),
        },
        // Any other negative value is a kind of lookup that this server does not know.
        ..0 => return Err(codes::UNSUPPORTED_VERSION),
        _ => return partition.offset_for_timestamp_with(Timestamp(timestamp), isolation),
    };
    // The offset belongs to the last epoch that starts at or before it.
    let leader_epoch = state.epochs().iter().rfind(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch);
    Ok(Some(OffsetAndTimestamp { timestamp: Timestamp(-1), offset, leader_epoch }))
}

/// Finds the first visible record with the largest timestamp in the segments.
async fn find_max_timestamp(
    context: &RequestContext,
    query: PartitionQuery<i64>,
    isolation: IsolationLevel,
) -> Result<Option<OffsetAndTimestamp>> {
    let mut search = MaxTimestampSearch::at_least(Timestamp(0));
    while let Some(target) = search.next_target() {
        let found = find_local(context, PartitionQuery { spec: target.0, ..query }, isolation).await?;
        search.record(target, found);
    }
    Ok(search.best)
}

/// Starts the search for a remote record that takes precedence over `local`, the result from the segments.
#[cfg(feature = "tiering")]
fn remote_search(partition: Partition, timestamp: i64, local: Option<OffsetAndTimestamp>) -> Option<RemoteSearch> {
    match timestamp {
        MAX_TIMESTAMP => {
            let min = local.map_or(Timestamp(0), |found| found.timestamp);
            Some(Box::pin(find_remote_max_timestamp(partition, min)))
        }
        0.. => Some(Box::pin(async move { partition.remote().search(Timestamp(timestamp)).await })),
        _ => None,
    }
}

/// Runs `search`, and holds a decompression slot during each poll of it, but not while it waits for a download.
///
/// Each iteration acquires a slot, polls `search` once, and releases the slot. If `search` is pending, the iteration
/// ends when the task is woken.
#[cfg(feature = "tiering")]
async fn poll_in_slots(context: RequestContext, mut search: RemoteSearch) -> Result<Option<OffsetAndTimestamp>> {
    loop {
        let mut slot = Some(context.acquire_large_slot().await?);
        let step = poll_fn(|task| {
            // The first call takes the slot. A second call means that the task was woken, and needs a new slot.
            let Some(_slot) = slot.take() else { return Poll::Ready(None) };
            search.as_mut().poll(task).map(Some)
        });
        if let Some(result) = step.await {
            return result;
        }
    }
}

/// Finds the first remote record with the largest timestamp, if that is at least `min`.
#[cfg(feature = "tiering")]
async fn find_remote_max_timestamp(partition: Partition, min: Timestamp) -> Result<Option<OffsetAndTimestamp>> {
    // The manifest of the uploaded records usually lists their largest timestamp. Trying that timestamp first saves the
    // downloads that a bisection would need.
    let listed = partition.tier().manifest().and_then(|manifest| manifest.max_timestamp());
    let likely = listed.unwrap_or(min).max(min);
    let mut search = MaxTimestampSearch::at_least(min);
    search.record(likely, partition.remote().search(likely).await?);
    while let Some(target) = search.next_target() {
        search.record(target, partition.remote().search(target).await?);
    }
    Ok(search.best)
}

/// Finds the largest timestamp by bisecting the range of timestamps.
///
/// Each step looks up the first record whose timestamp is at or after a target. If there is one, the search continues
/// above that record's timestamp, and otherwise below the target. A step that finds no record is cheap, because it
/// reads none.
///
/// Suppose that the records have the timestamps 20, 70 and 40, and that 0 to 99 remain to be tried. The target 49 finds
/// 70, which leaves 71 to 99. The target 85 finds nothing, and neither do the lower ones after it, so 70 is the result.
struct MaxTimestampSearch {
    /// The timestamps above this one, up to and including `high`, remain to be tried.
    low: i64,
    high: i64,
    /// The record with the largest timestamp so far.
    best: Option<OffsetAndTimestamp>,
}

impl MaxTimestampSearch {
    /// `min` must not be negative.
    const fn at_least(min: Timestamp) -> Self {
        Self { low: min.0 - 1, high: i64::MAX, best: None }
    }

    const fn next_target(&self) -> Option<Timestamp> {
        if self.low < self.high { Some(Timestamp(self.high.midpoint(self.low + 1))) } else { None }
    }

    /// Records the result of a lookup of `target`.
    fn record(&mut self, target: Timestamp, found: Option<OffsetAndTimestamp>) {
        match found {
            Some(found) => {
                self.low = found.timestamp.max(target).0;
                self.best = Some(found);
            }
            None => self.high = target.0 - 1,
        }
    }
}

pub(super) async fn offset_for_leader_epoch(
    context: RequestContext,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let mut topics = Vec::with_capacity(request.topics.len());
    for wanted in request.topics {
        let topic = context.topic(Operation::Describe, &wanted.topic);
        let mut partitions = Vec::with_capacity(wanted.partitions.len());
        for query in &wanted.partitions {
            let found = with_leader(&topic, query.partition, query.current_leader_epoch, |partition| {
                Ok(query.leader_epoch.and_then(|epoch| find_end_of_epoch(partition, epoch)))
            });
            let mut result = OffsetForLeaderPartitionResult { partition: query.partition, ..Default::default() };
            match found {
                Ok(Some((leader_epoch, end_offset))) => {
                    result.leader_epoch = Some(leader_epoch);
                    result.end_offset = Some(end_offset);
                }
                Ok(None) => {}
                Err(error) => result.error = Some(error),
            }
            partitions.push(result);
        }
        topics.push(OffsetForLeaderTopicResult { topic: wanted.topic, partitions });
    }
    OffsetForLeaderEpochResponse { topics, ..OffsetForLeaderEpochResponse::default() }
}

fn find_end_of_epoch(partition: &Partition, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
    if let Some(found) = partition.end_offset_for_epoch(epoch) {
        return Some(found);
    }
    // The current epoch may have no records yet.
    if epoch == partition.leader_epoch() { Some((epoch, partition.log_end_offset())) } else { None }
}

pub(super) async fn delete_records(context: RequestContext, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let deadline = context.replication_deadline(request.timeout);
    // Start all deletions before waiting for any, so that the followers learn of them together.
    let mut started = Vec::with_capacity(request.topics.len());
    for wanted in request.topics {
        let topic = context.topic(Operation::Delete, &wanted.name);
        let mut partitions = Vec::with_capacity(wanted.partitions.len());
        for query in &wanted.partitions {
            let partition_index = query.partition_index;
            let deleted =
                delete_on_leader(&context, &topic, &wanted.name, partition_index, query.offset, deadline).await;
            context.yield_if_due().await;
            let result = match deleted {
                Ok(start) => DeleteRecordsPartitionResult { partition_index, low_watermark: Some(start), error: None },
                Err(error) => DeleteRecordsPartitionResult { partition_index, low_watermark: None, error: Some(error) },
            };
            partitions.push(result);
        }
        started.push((topic, DeleteRecordsTopicResult { name: wanted.name, partitions }));
    }

    let mut topics = Vec::with_capacity(started.len());
    for (topic, mut result) in started {
        for partition in &mut result.partitions {
            let (Ok(topic), Some(start)) = (&topic, partition.low_watermark) else { continue };
            let replicated = until_deleted(topic, partition.partition_index, start);
            let replicated = context.executor().timeout_at(deadline, replicated).await;
            if let Err(error) = replicated.unwrap_or(Err(codes::REQUEST_TIMED_OUT)) {
                partition.low_watermark = None;
                partition.error = Some(codes::for_partition(&error));
            }
        }
        topics.push(result);
    }
    DeleteRecordsResponse { topics, ..DeleteRecordsResponse::default() }
}

/// Waits until the records below `offset` are committed, and deletes them from this node's replica. Returns the new log
/// start offset.
async fn delete_on_leader(
    context: &RequestContext,
    topic: &Result<Arc<Topic>>,
    name: &str,
    index: u32,
    offset: i64,
    deadline: MonotonicTime,
) -> Result<Offset> {
    let committed = context.executor().timeout_at(deadline, until_deletable(topic, index, offset)).await;
    with_leader(topic, index, None, |partition| {
        // A failed wait is reported only here, so that an error about the topic or the leader takes precedence.
        committed.unwrap_or(Err(codes::REQUEST_TIMED_OUT))?;
        context.check_deadline()?;
        let action = format!("delete the records of {name}-{index} before offset {offset}");
        let change = Change::start(context, Scope::Partition(name, index), [action]);
        let deleted = delete_before(name, partition, offset);
        change.finish(&deleted);
        deleted
    })
}

/// Waits until the records below `offset` are committed, which they may not be after a write with `acks=1`.
async fn until_deletable(topic: &Result<Arc<Topic>>, index: u32, offset: i64) -> Result<()> {
    // With an unknown topic or a negative offset, there is nothing to wait for. The deletion deals with both.
    let (Ok(topic), Some(offset)) = (topic, Offset::from_i64(offset)) else { return Ok(()) };
    topic.replica(index)?.until_deletable(offset).await
}

/// Waits for the in-sync followers, so that the records below `start` do not reappear under the next leader.
async fn until_deleted(topic: &Topic, index: u32, start: Offset) -> Result<()> {
    match topic.replica(index)?.cluster() {
        Some(replica) => replica.as_leader().until_deleted(start).await,
        None => Ok(()),
    }
}

/// Deletes the records before `offset`, or before the high watermark if it is −1. Returns the new log start offset.
fn delete_before(topic: &str, partition: &Partition, offset: i64) -> Result<Offset> {
    if is_internal(topic) {
        return Err(codes::INVALID_TOPIC_EXCEPTION);
    }
    if offset == -1 {
        // On a single Kafka broker, the high watermark includes unsynced records, so the client expects all records to
        // be deleted. Sync first, which raises the high watermark of a standalone log to its end.
        //
        // Ignore a failed sync. On a full disk, the records that are already committed must still be deleted. The
        // deletion itself reports any other failure.
        let _ = partition.commit_up_to(partition.log_end_offset());
        return partition.delete_records_if_policy_allows(partition.high_watermark());
    }
    let offset = Offset::from_i64(offset).ok_or(codes::OFFSET_OUT_OF_RANGE)?;
    partition.delete_records_if_policy_allows(offset)
}

/// Calls `operation` if this node leads the partition. An error is reduced to the code that clients expect.
pub(super) fn with_leader<T>(
    topic: &Result<Arc<Topic>>,
    index: u32,
    epoch: Option<LeaderEpoch>,
    operation: impl FnOnce(&Partition) -> Result<T>,
) -> Result<T> {
    let topic = topic.as_ref().map_err(Clone::clone)?;
    let replica = topic.replica(index).map_err(|error| codes::for_partition(&error))?;
    replica.check_leader(epoch).map_err(|error| codes::for_partition(&error))?;
    operation(replica.partition()).map_err(|error| codes::for_partition(&error))
}
