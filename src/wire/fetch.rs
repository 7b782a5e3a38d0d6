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
use crate::log::replica::Replica;
use crate::partition::{Partition, RawFetch, ReadOptions};
use crate::protocol::{
    AbortedTransaction, FetchPartition, FetchPartitionData, FetchRequest, FetchResponse, FetchableTopicResponse,
};
use crate::types::{IsolationLevel, Offset};
use crate::util::sync::NotifyGuard;

/// The size limit of the records in a response, which a single batch can exceed. Kafka: `fetch.max.bytes`.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;

pub(super) async fn fetch(context: RequestContext, request: FetchRequest) -> FetchResponse {
    if request.session_epoch > 0 {
        return FetchResponse { error: Some(codes::FETCH_SESSION_ID_NOT_FOUND), ..FetchResponse::default() };
    }
    let sources = find_sources(&context, &request);
    let mut ready = read_if_ready(&request, &sources);
    if ready.is_none() {
        ready = wait_until_ready(&context, &request, &sources).await;
    }
    // After the wait has timed out, respond with the records that are available.
    let read = ready.unwrap_or_else(|| read(&request, &sources));

    // The results are in the order of the request's partitions.
    let mut results = read.results.into_iter();
    let mut responses = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (query, result) in topic.partitions.iter().zip(&mut results) {
            partitions.push(to_response(query.partition, result));
        }
        responses.push(FetchableTopicResponse { topic: topic.topic.clone(), topic_id: topic.topic_id, partitions });
    }
    FetchResponse { responses, ..FetchResponse::default() }
}

/// Reads again whenever a partition changes. Returns `None` if the request's maximum wait expires first.
async fn wait_until_ready(context: &RequestContext, request: &FetchRequest, sources: &[Source<'_>]) -> Option<Read> {
    let mut subscription: Option<Subscription> = None;
    let wait = poll_fn(|task| {
        let waker = task.waker();
        let is_subscribed = subscription.as_ref().is_some_and(|subscription| subscription.waker.will_wake(waker));
        if !is_subscribed {
            subscription = Some(Subscription::new(waker, sources));
        }
        match read_if_ready(request, sources) {
            Some(read) => Poll::Ready(read),
            None => Poll::Pending,
        }
    });
    let max_wait = request.max_wait.min(context.config().idle_timeout);
    let deadline = context.executor().now().after(max_wait);
    context.executor().timeout_at(deadline, wait).await
}

/// A waker that is woken when any partition of a request changes.
struct Subscription {
    waker: Waker,
    _guards: Vec<NotifyGuard>,
}

impl Subscription {
    fn new(waker: &Waker, sources: &[Source<'_>]) -> Self {
        let mut guards = Vec::new();
        for source in sources {
            if let Ok(replica) = &source.replica {
                guards.push(replica.changed().subscribe(waker.clone()));
            }
        }
        Self { waker: waker.clone(), _guards: guards }
    }
}

/// One partition of a request.
struct Source<'a> {
    query: &'a FetchPartition,
    replica: Result<Arc<Replica>>,
}

/// Looks up the replica for each partition of the request, in order.
fn find_sources<'a>(context: &RequestContext, request: &'a FetchRequest) -> Vec<Source<'a>> {
    let mut sources = Vec::new();
    for requested in &request.topics {
        let topic = if context.version < FIRST_VERSION_WITH_TOPIC_IDS {
            context.topic(Operation::Read, &requested.topic)
        } else {
            context.topic_by_id(Operation::Read, requested.topic_id)
        };
        for query in &requested.partitions {
            let replica = match &topic {
                Ok(topic) => topic.replica(query.partition).cloned(),
                Err(error) => Err(error.clone()),
            };
            sources.push(Source { query, replica: replica.map_err(|error| codes::for_partition(&error)) });
        }
    }
    sources
}

/// One attempt to read all partitions of a request.
struct Read {
    results: Vec<Result<RawFetch>>,
    /// Whether to respond without waiting for more records.
    is_ready: bool,
}

fn read_if_ready(request: &FetchRequest, sources: &[Source<'_>]) -> Option<Read> {
    let read = read(request, sources);
    if read.is_ready { Some(read) } else { None }
}

/// Reads the partitions in order. Only the first batch of the response may exceed the size limits (KIP-74).
fn read(request: &FetchRequest, sources: &[Source<'_>]) -> Read {
    let mut reader = SourceReader {
        isolation: request.isolation_level,
        remaining_bytes: (request.max_bytes as usize).clamp(1, MAX_RESPONSE_BYTES),
        response_bytes: 0,
        has_stopped_early: false,
    };
    let mut results = Vec::with_capacity(sources.len());
    for source in sources {
        let result = reader.read(source);
        results.push(result.map_err(|error| codes::for_partition(&error)));
    }
    let is_ready = request.max_wait.is_zero()
        || sources.is_empty()
        || reader.has_stopped_early
        || reader.remaining_bytes == 0
        || reader.response_bytes >= request.min_bytes as usize
        || results.iter().any(Result::is_err);
    Read { results, is_ready }
}

/// Reads one partition after another, within the size limit that they share.
struct SourceReader {
    isolation: IsolationLevel,
    /// The number of bytes that may still be read.
    remaining_bytes: usize,
    /// The size of the records returned so far.
    response_bytes: usize,
    /// Whether a read stopped at a size limit or at the end of a segment. Such a read would not grow by waiting.
    has_stopped_early: bool,
}

impl SourceReader {
    fn read(&mut self, source: &Source<'_>) -> Result<RawFetch> {
        let query = source.query;
        let replica = source.replica.as_ref().map_err(Clone::clone)?;
        replica.check_leader(query.current_leader_epoch)?;
        let offset = Offset::from_i64(query.fetch_offset).ok_or(codes::OFFSET_OUT_OF_RANGE)?;
        let partition = replica.partition();
        if self.remaining_bytes == 0 {
            return Ok(without_records(partition));
        }

        let max_bytes = self.remaining_bytes.min(query.partition_max_bytes as usize);
        let options = ReadOptions::new().isolation_level(self.isolation).max_bytes(max_bytes);
        let fetched = match partition.read_raw(offset, None, options) {
            Ok(fetched) => fetched,
            Err(error) => {
                // A replica that has just resigned may have truncated its log.
                replica.check_leader(query.current_leader_epoch)?;
                return Err(error);
            }
        };

        let size = fetched.records.len();
        let end = match self.isolation {
            IsolationLevel::ReadCommitted => fetched.last_stable_offset,
            IsolationLevel::ReadUncommitted => fetched.high_watermark,
        };
        if size > 0 && fetched.next_offset < end {
            self.has_stopped_early = true;
        }
        if size == 0 && fetched.high_watermark < partition.log_end_offset() {
            partition.expedite_flush();
        }

        // A dropped batch counts too, which bounds the bytes that one request reads.
        self.remaining_bytes = self.remaining_bytes.saturating_sub(size);
        if size > max_bytes && self.response_bytes > 0 {
            return Ok(without_records(partition));
        }
        self.response_bytes += size;
        Ok(fetched)
    }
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
