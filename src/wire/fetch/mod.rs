//! Handles `Fetch`. Batches are returned as they are stored, without decompressing them. [`empty_batches`] leaves out
//! those that have no records.
//!
//! A [`FetchSession`] (KIP-227) holds the client's partitions, each at an index called its *slot*. A slot is *ready* if
//! the partition may have something new for the client. The handler reads only the ready slots. If they have too few
//! records, it waits for a change and reads again, until the request's `max_wait` has passed.
//!
//! A response omits the partitions that have no records, no error and no new offsets. The partitions that it includes
//! stay ready, so the next request reads them again even if it does not list them.

mod empty_batches;

use std::sync::Arc;
use std::time::Duration;

use self::empty_batches::read_without_empty_batches;
use super::codes;
use super::context::RequestContext;
use super::context::quotas::{Quota, QuotaType};
use super::outcome::Outcome;
use super::pool::{Reservation, UNPOOLED_BYTES};
use super::security::Operation;
use crate::cluster::rpc::consumer_sessions::{FetchSession, ReportedOffsets, SessionError, SessionTopic, TopicKey};
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::partition::{Partition, RawFetch, ReadOptions};
use crate::protocol::{
    AbortedTransaction, FetchPartition, FetchPartitionData, FetchRequest, FetchResponse, Message as _, non_negative,
};
use crate::types::{IsolationLevel, Offset};
use crate::util::collections::SortedMap;

/// The size limit of the records in a response, which a single batch can exceed. Kafka: `fetch.max.bytes`.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// A response may take an eighth of the memory that its user has left, so that the user can have many unsent responses.
const MEMORY_SHARE_DIVISOR: usize = 8;
/// The delay of a response that has no records for lack of memory.
pub(super) const MEMORY_BACKOFF: Duration = Duration::from_millis(100);
/// How long after `max_wait` a response is sent that has only empty batches. kafka-go 0.4 goes back to offset 1 if such
/// a response arrives before its own deadline, which is up to a millisecond later than `max_wait`.
const EMPTY_BATCH_DELAY: Duration = Duration::from_millis(5);
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;

pub(super) async fn fetch(context: RequestContext, mut request: FetchRequest) -> Outcome {
    let sessions = &context.session.server.fetch_sessions;
    let topic_key = if context.version >= FIRST_VERSION_WITH_TOPIC_IDS { TopicKey::Id } else { TopicKey::Name };
    let mut session = match sessions.begin(context.principal().as_bytes(), topic_key, &mut request) {
        Ok(session) => session,
        Err(error) => {
            let response = FetchResponse { error: Some(session_error(error)), ..FetchResponse::default() };
            return Outcome::respond(&response, context.version);
        }
    };

    let quota = context.quota(QuotaType::Fetch);
    let max_bytes = response_limit(&context, byte_count(request.max_bytes), quota);
    let (read, reservation) = wait_for_records(&context, &request, max_bytes, &mut session).await;
    let ReadAttempt { results, first_skipped, bytes, .. } = read;

    let mut responses = Vec::new();
    for (slot, result) in results {
        let Some(partition) = session.partition(slot) else { continue };
        // Remember the offsets that the client gets, so that later responses can omit the partition until they change.
        partition.reported = result.as_ref().ok().map(reported_offsets);
        let data = to_response(partition.request.partition, result);
        session.respond(slot, data, &mut responses);
    }
    // Start the next response with the first partition that was skipped. Otherwise it could starve, because a batch
    // that exceeds the size limits is returned only at the start of a response.
    if let Some(slot) = first_skipped {
        session.continue_at(slot);
    }
    let session_id = sessions.finish(session);
    let throttle_time = match quota {
        Some(quota) => context.charge(quota, bytes),
        None => Duration::ZERO,
    };
    let response = FetchResponse { throttle_time, session_id, responses, ..FetchResponse::default() };
    let body = FetchResponse::FORMAT.encode_for_client(&response, context.version);
    Outcome::Records { body, record_bytes: bytes, reservation }
}

/// Reads until there are enough records or `max_wait` has passed. Returns the last read, and the memory for it.
async fn wait_for_records(
    context: &RequestContext,
    request: &FetchRequest,
    mut max_bytes: usize,
    session: &mut FetchSession,
) -> (ReadAttempt, Reservation) {
    let max_wait = request.max_wait.min(context.config().idle_timeout);
    let deadline = context.executor().now().after(max_wait);
    let memory = &context.session.server.record_memory;
    let user = context.session.user();
    let mut reservation = Reservation::empty(memory);
    let mut resume_offsets = ResumeOffsets::new();
    loop {
        let limit = max_bytes.min(affordable_bytes(context));
        let read = read_ready_partitions(context, request, limit, session, &mut resume_offsets);
        let is_delayed = read.has_only_empty_batches() && !max_wait.is_zero();
        let deadline = if is_delayed { deadline.after(EMPTY_BATCH_DELAY) } else { deadline };
        if !read.should_respond && context.executor().now() < deadline {
            // Drop the records, because holding them would keep deleted segments on disk during the wait.
            drop(read);
            session.wait(deadline).await;
            continue;
        }
        let is_reserved = reservation.try_resize(user, memory.message_cost(read.bytes));
        if is_reserved {
            return (read, reservation);
        }
        // The user is out of memory. Pause, and then respond without records.
        drop(read);
        let retry_at = context.executor().now().after(MEMORY_BACKOFF);
        context.executor().sleep_until(retry_at.min(deadline)).await;
        max_bytes = 0;
    }
}

/// Returns how many bytes of records the next response may have, given the memory that the user has left.
pub(super) fn affordable_bytes(context: &RequestContext) -> usize {
    UNPOOLED_BYTES + context.session.server.record_memory.available(context.session.user()) / MEMORY_SHARE_DIVISOR
}

/// Returns the size limit of the records in a response.
///
/// The limit is zero for a client that is already above its quota. A throttle pauses only one connection, so the client
/// could otherwise evade it by opening another.
pub(super) fn response_limit(context: &RequestContext, requested: usize, quota: Option<Quota>) -> usize {
    // A limit of zero would return no records, but a client that asks for zero bytes must still get one batch.
    let limit = requested.clamp(1, MAX_RESPONSE_BYTES);
    let Some(quota) = quota else { return limit };
    let throttle_time = context.charge(quota, /* bytes */ 0);
    if throttle_time.is_zero() { limit.min(quota.burst_bytes()) } else { 0 }
}

const fn session_error(error: SessionError) -> Error {
    match error {
        SessionError::NotFound => codes::FETCH_SESSION_ID_NOT_FOUND,
        SessionError::InvalidEpoch => codes::INVALID_FETCH_SESSION_EPOCH,
        SessionError::TopicIdMismatch => codes::FETCH_SESSION_TOPIC_ID_ERROR,
    }
}

/// For each slot whose read has passed only empty batches and now waits for a download, the offset at which it
/// continues. Starting over could need the chunk of those batches, which the download may have evicted from the cache.
type ResumeOffsets = SortedMap<usize, Offset>;

/// One attempt to read the ready partitions of a session.
struct ReadAttempt {
    /// The slot and result of each partition that the response must include.
    results: Vec<(usize, Result<RawFetch>)>,
    /// The first slot that a size limit has kept from returning any records.
    first_skipped: Option<usize>,
    /// The size of the records in `results`.
    bytes: usize,
    /// Whether to respond without waiting for more records.
    should_respond: bool,
}

impl ReadAttempt {
    fn has_only_empty_batches(&self) -> bool {
        let has_batch = |result: &Result<RawFetch>| result.as_ref().is_ok_and(|fetched| !fetched.records.is_empty());
        self.bytes == 0 && self.results.iter().any(|(_, result)| has_batch(result))
    }
}

/// Reads the ready partitions in order. Only the first batch of the response may exceed the size limits (KIP-74).
///
/// Suppose that `max_bytes` is 1 MiB, and that partitions A and B each have a batch of 2 MiB. The batch of A is
/// returned because it is the first, and B is *skipped*. B stays ready, and the next response starts with it.
fn read_ready_partitions(
    context: &RequestContext,
    request: &FetchRequest,
    max_bytes: usize,
    session: &mut FetchSession,
    resume_offsets: &mut ResumeOffsets,
) -> ReadAttempt {
    let mut reader = PartitionReader {
        resume_offsets,
        isolation: request.isolation_level,
        remaining_bytes: max_bytes,
        response_bytes: 0,
        has_stopped_early: false,
    };
    let mut results = Vec::new();
    let mut first_skipped = None;
    // Adjacent slots usually have the same topic, so keep the result of the latest lookup.
    let mut requested_topic = None;
    let mut topic = Err(codes::UNKNOWN_TOPIC_OR_PARTITION);
    for slot in session.take_ready() {
        let Some(partition) = session.partition(slot) else { continue };
        if requested_topic.as_ref() != Some(&partition.topic) {
            requested_topic = Some(Arc::clone(&partition.topic));
            topic = find_topic(context, &partition.topic);
        }
        let read = match &topic {
            Ok(topic) => reader.read(slot, topic, &partition.request).map_err(|error| codes::for_fetch(&error)),
            Err(error) => Err(codes::for_fetch(error)),
        };
        let was_skipped = matches!(read, Ok(PartitionRead::Skipped(_)));
        let result = read.map(PartitionRead::into_fetch);
        let is_included = match &result {
            Ok(fetched) => {
                let client_knows_offsets = partition.reported == Some(reported_offsets(fetched));
                !fetched.records.is_empty() || !client_knows_offsets
            }
            Err(_) => true,
        };
        if was_skipped && first_skipped.is_none() {
            first_skipped = Some(slot);
        }
        // `take_ready` has cleared the slot's mark. Restore it if the partition may have more for the client.
        if is_included || was_skipped {
            session.mark_ready(slot);
        }
        if is_included {
            results.push((slot, result));
        }
    }
    let has_error = results.iter().any(|(_, result)| result.is_err());
    let should_respond = has_error
        || session.is_empty()
        || reader.has_stopped_early
        || reader.remaining_bytes == 0
        || reader.response_bytes >= byte_count(request.min_bytes);
    ReadAttempt { results, first_skipped, bytes: reader.response_bytes, should_respond }
}

fn find_topic(context: &RequestContext, topic: &SessionTopic) -> Result<Arc<Topic>> {
    if context.version < FIRST_VERSION_WITH_TOPIC_IDS {
        context.topic(Operation::Read, &topic.name)
    } else {
        context.topic_by_id(Operation::Read, topic.id)
    }
}

const fn reported_offsets(fetched: &RawFetch) -> ReportedOffsets {
    ReportedOffsets {
        log_start: fetched.log_start_offset,
        last_stable: fetched.last_stable_offset,
        high_watermark: fetched.high_watermark,
    }
}

/// Reads one partition after another, within the size limit that they share.
struct PartitionReader<'a> {
    resume_offsets: &'a mut ResumeOffsets,
    isolation: IsolationLevel,
    /// The number of bytes that may still be read.
    remaining_bytes: usize,
    /// The size of the records returned so far.
    response_bytes: usize,
    /// Whether a read stopped at a size limit or at the end of a segment. Such a read would not grow by waiting.
    has_stopped_early: bool,
}

enum PartitionRead {
    Fetched(RawFetch),
    /// A size limit left no room for any records, so this has only the partition's offsets.
    Skipped(RawFetch),
}

impl PartitionRead {
    fn into_fetch(self) -> RawFetch {
        match self {
            Self::Fetched(fetched) | Self::Skipped(fetched) => fetched,
        }
    }
}

impl PartitionReader<'_> {
    fn read(&mut self, slot: usize, topic: &Topic, query: &FetchPartition) -> Result<PartitionRead> {
        let replica = topic.replica(query.partition)?;
        replica.check_leader(query.current_leader_epoch)?;
        // Send the client elsewhere if this replica's disk hangs, or if another node may have taken over as leader.
        replica.check_serves_kafka_clients()?;
        let offset = Offset::from_i64(query.fetch_offset).ok_or(codes::OFFSET_OUT_OF_RANGE)?;
        let partition = replica.partition();
        if self.remaining_bytes == 0 {
            return Ok(PartitionRead::Skipped(without_records(partition)));
        }

        let max_bytes = self.remaining_bytes.min(byte_count(query.partition_max_bytes));
        let options = ReadOptions::new().isolation_level(self.isolation).max_bytes(max_bytes);
        let start = self.resume_offsets.remove(&slot).unwrap_or(offset);
        let mut fetched = match read_without_empty_batches(partition, start, options) {
            Ok(fetched) => fetched,
            Err(error) => {
                // A replica that has just lost its leadership may have truncated its log. In that case, report the
                // leader change instead of the read error.
                replica.check_leader(query.current_leader_epoch)?;
                return Err(error);
            }
        };

        let end = fetched.max_offset(self.isolation);
        let size = fetched.records.len();
        if fetched.next_offset >= end {
            // If the log ends in a gap, only an empty batch can move the client to the end. A client that ignores the
            // batch gets it in every response, so it is not part of `size`. It neither ends the wait, nor takes the
            // place of another partition's records.
            fetched.fill_gap(offset..end);
        } else if size == 0 && fetched.next_offset > offset {
            self.resume_offsets.insert(slot, fetched.next_offset);
        }
        if size > 0 && fetched.next_offset < end {
            self.has_stopped_early = true;
        }
        // The consumer is waiting for records above the high watermark, which may need a sync to become visible.
        // Request that sync now instead of waiting for the periodic flush.
        if size == 0 && fetched.high_watermark < partition.log_end_offset() {
            partition.flusher().expedite_flush();
        }

        // Subtract the size even if the records are dropped below. This bounds the bytes that one request reads.
        self.remaining_bytes = self.remaining_bytes.saturating_sub(size);
        let is_first_in_response = self.response_bytes == 0;
        if size > max_bytes && !is_first_in_response {
            return Ok(PartitionRead::Skipped(without_records(partition)));
        }
        self.response_bytes += size;
        Ok(PartitionRead::Fetched(fetched))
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

/// Converts a size in a request. A negative one counts as zero.
fn byte_count(size: u32) -> usize {
    non_negative(size).unwrap_or(0) as usize
}
