//! Handles `Fetch`. Batches are returned as they are stored, without copying or decompressing them.
//!
//! There are no fetch sessions (KIP-227). Every response has the session id 0, so clients keep sending full requests.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use super::codes;
use super::context::RequestContext;
use super::security::Operation;
use crate::error::Result;
use crate::node::Replica;
use crate::partition::{Partition, RawFetch, ReadOptions};
use crate::protocol::{
    AbortedTransaction, FetchPartition, FetchPartitionData, FetchRequest, FetchResponse, FetchTopic,
    FetchableTopicResponse,
};
use crate::sync::NotifyGuard;
use crate::types::{IsolationLevel, Offset};

/// The size limit of the records in a response, which a single batch can exceed. Kafka: `fetch.max.bytes`.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;

pub(super) async fn fetch(context: RequestContext, request: FetchRequest) -> FetchResponse {
    if request.session_epoch > 0 {
        return FetchResponse { error: Some(codes::FETCH_SESSION_ID_NOT_FOUND), ..FetchResponse::default() };
    }
    let sources: Vec<_> = request.topics.iter().flat_map(|topic| find_sources(&context, topic)).collect();
    let read_if_ready = || Some(read(&request, &sources)).filter(|read| read.is_ready);
    let mut ready = read_if_ready();
    if ready.is_none() {
        let mut subscription: Option<(Waker, Vec<NotifyGuard>)> = None;
        let wait = poll_fn(|task| {
            let waker = task.waker();
            if subscription.as_ref().is_none_or(|(subscribed, _)| !subscribed.will_wake(waker)) {
                let replicas = sources.iter().filter_map(|source| source.replica.as_ref().ok());
                let guards = replicas.map(|replica| replica.changed().subscribe(waker.clone()));
                subscription = Some((waker.clone(), guards.collect()));
            }
            read_if_ready().map_or(Poll::Pending, Poll::Ready)
        });
        let deadline = context.executor().now().after(request.max_wait.min(context.config().idle_timeout));
        ready = context.executor().timeout_at(deadline, wait).await;
    }
    let mut results = ready.unwrap_or_else(|| read(&request, &sources)).results.into_iter();
    let responses = request.topics.iter().map(|topic| FetchableTopicResponse {
        topic: topic.topic.clone(),
        topic_id: topic.topic_id,
        partitions: topic
            .partitions
            .iter()
            .zip(&mut results)
            .map(|(query, result)| to_response(query.partition, result))
            .collect(),
    });
    FetchResponse { responses: responses.collect(), ..FetchResponse::default() }
}

/// One partition of a request.
struct Source<'a> {
    query: &'a FetchPartition,
    replica: Result<Arc<Replica>>,
}

fn find_sources<'a>(context: &RequestContext, request: &'a FetchTopic) -> impl Iterator<Item = Source<'a>> + use<'a> {
    let topic = if context.version < FIRST_VERSION_WITH_TOPIC_IDS {
        context.topic(Operation::Read, &request.topic)
    } else {
        context.topic_by_id(Operation::Read, request.topic_id)
    };
    request.partitions.iter().map(move |query| {
        let replica = topic.as_ref().map_err(Clone::clone).and_then(|topic| topic.replica(query.partition).cloned());
        Source { query, replica: replica.map_err(|error| codes::for_partition(&error)) }
    })
}

/// One attempt to read all partitions of a request.
struct Read {
    results: Vec<Result<RawFetch>>,
    /// Whether to respond without waiting for more records.
    is_ready: bool,
}

/// Reads the partitions in order. Only the first batch of the response may exceed the size limits (KIP-74).
fn read(request: &FetchRequest, sources: &[Source<'_>]) -> Read {
    let isolation = request.isolation_level;
    let mut remaining = (request.max_bytes as usize).clamp(1, MAX_RESPONSE_BYTES);
    let (mut total, mut is_ready) = (0, request.max_wait.is_zero() || sources.is_empty());
    let mut read_source = |Source { query, replica }: &Source<'_>| {
        let replica = replica.as_ref().map_err(Clone::clone)?;
        replica.check_leader(query.current_leader_epoch)?;
        let offset = Offset::from_i64(query.fetch_offset).ok_or(codes::OFFSET_OUT_OF_RANGE)?;
        let partition = replica.partition();
        if remaining == 0 {
            return Ok(without_records(partition));
        }
        let max_bytes = remaining.min(query.partition_max_bytes as usize);
        let options = ReadOptions::new().isolation_level(isolation).max_bytes(max_bytes);
        let fetched = partition.read_raw(offset, None, options);
        // A replica that has just resigned may have truncated its log.
        let fetched =
            fetched.map_err(|error| replica.check_leader(query.current_leader_epoch).err().unwrap_or(error))?;
        let size = fetched.records.len();
        let end = match isolation {
            IsolationLevel::ReadCommitted => fetched.last_stable_offset,
            IsolationLevel::ReadUncommitted => fetched.high_watermark,
        };
        // A read that stops early, at a size limit or at the end of a segment, would not grow by waiting.
        is_ready |= size > 0 && fetched.next_offset < end;
        if size == 0 && fetched.high_watermark < partition.log_end_offset() {
            partition.expedite_flush();
        }
        // A dropped batch counts too, which bounds the bytes that one request reads.
        remaining = remaining.saturating_sub(size);
        if size > max_bytes && total > 0 {
            return Ok(without_records(partition));
        }
        total += size;
        Ok(fetched)
    };
    let results = sources.iter().map(|source| read_source(source).map_err(|error| codes::for_partition(&error)));
    let results: Vec<_> = results.collect();
    is_ready |= remaining == 0 || total >= request.min_bytes as usize || results.iter().any(Result::is_err);
    Read { results, is_ready }
}

fn without_records(partition: &Partition) -> RawFetch {
    let state = partition.log_state();
    RawFetch {
        high_watermark: state.high_watermark,
        last_stable_offset: state.last_stable,
        log_start_offset: state.log_start,
        ..RawFetch::default()
    }
}

fn to_response(partition_index: u32, result: Result<RawFetch>) -> FetchPartitionData {
    let empty = FetchPartitionData { partition_index, ..FetchPartitionData::default() };
    let fetched = match result {
        Ok(fetched) => fetched,
        Err(error) => return FetchPartitionData { error: Some(error), ..empty },
    };
    let aborted = fetched.aborted.iter().map(|aborted| AbortedTransaction {
        producer_id: aborted.producer_id,
        first_offset: aborted.first_offset,
        last_offset: None,
    });
    FetchPartitionData {
        high_watermark: Some(fetched.high_watermark),
        last_stable_offset: Some(fetched.last_stable_offset),
        log_start_offset: Some(fetched.log_start_offset),
        aborted_transactions: Some(aborted.collect()),
        records: fetched.records,
        ..empty
    }
}
