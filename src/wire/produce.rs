//! Handles `Produce`.
//!
//! A request has two phases. The first appends its batches, after which the connection can start the next request. The
//! second waits until they are durable or replicated. In a standalone log, the first request that waits performs the
//! fsync for all requests that have been appended so far.
//!
//! Each batch passes through these steps:
//!
//! 1. [`check_batch`] finds its replica. A batch that fails here gets its error in the response at once.
//! 2. [`append_request`] writes it, and returns an [`Attempt`]: a future for its acknowledgement.
//! 3. [`acknowledge`] waits for the attempt, and fills in the response.
//!
//! # Batches that follow a rejected one
//!
//! An idempotent producer sends further batches before it learns that one was rejected. Suppose that it sends batch A
//! with the sequences 0 to 9 and batch B with 10 to 19, and that A is rejected with a retriable error. B must then get
//! a retriable error too, so that the producer sends both again in order. The partition alone would not do that:
//!
//! - If the partition does not know the producer, it accepts any sequence. It would append B, and then reject the retry
//!   of A as out of order. [`check_order`] therefore stops B before the append.
//! - If the partition knows the producer, it rejects B as out of order, which is not a retriable error.
//!   [`record_rejection`] therefore replaces that error.
//!
//! For both checks, the connection remembers its recent rejections in `rejected_batches`. A is called the *predecessor*
//! of B there: a rejected batch with the same partition and producer, and a lower sequence.

use std::sync::Arc;

use bytes::Bytes;

use super::codes;
use super::context::RequestContext;
use super::context::quotas::QuotaType;
use super::context::user_state::{Item, MAX_SMALL_SEGMENT_BYTES, SEGMENT_BYTES};
use super::disconnect::Disconnect;
use super::outcome::Outcome;
use super::security::{Operation, Resource};
use crate::clock::MonotonicTime;
use crate::cluster::rpc::appender::{AppendOptions, Attempt, BatchSource};
use crate::cluster::rpc::kafka_append::{AppendLimits, append_request};
use crate::directory::local_topics::Topic;
use crate::directory::replica::Replica;
use crate::error::{Error, OtherError, Result};
use crate::metadata::state_machine::is_internal;
use crate::partition::{DecompressionSlots, GivenTimestamps, Partition};
use crate::protocol::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
    TopicProduceResponse, decode_acks,
};
use crate::record::batches::Batches;
use crate::record::control::TransactionVersion;
use crate::record::header::BatchHeader;
use crate::record::rewrite::recompression::Recompression;
use crate::types::{Acks, TopicId};

/// Earlier versions carry message sets, which record batches replaced in Kafka 0.11. The server still advertises those
/// versions, because librdkafka compresses only if version 0 is advertised.
const FIRST_VERSION_WITH_BATCHES: i16 = 3;
/// The first version in which a batch adds its partition to the transaction (KIP-890).
const FIRST_VERSION_WITH_IMPLICIT_ADD: i16 = 12;
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;
/// These three limit the work and the response size of [`list_invalid_records`]: the decompressed size of a batch that
/// it searches, the number of such batches, and the number of records that it lists.
const MAX_LISTED_BATCH_BYTES: usize = 1 << 20;
const MAX_LISTED_BATCHES: usize = 100;
const MAX_RECORD_ERRORS: usize = 10_000;
/// An error after which every client sends the batch again. An idempotent producer retries its batches in order.
const RETRY_BATCH: Error = codes::NOT_ENOUGH_REPLICAS;

/// A partition as a request identifies it. Depending on the version, the request has the topic's name or its id.
#[derive(Clone, Copy, Hash)]
struct PartitionKey<'a> {
    topic_name: &'a str,
    topic_id: TopicId,
    index: u32,
}

/// The indexes of a batch in the lists of its request. The response lists its topics and partitions in the same order.
#[derive(Clone, Copy)]
struct BatchPosition {
    topic: usize,
    partition: usize,
}

impl BatchPosition {
    /// Returns the batch's partition and its bytes.
    fn in_request(self, request: &ProduceRequest) -> (PartitionKey<'_>, &Bytes) {
        let topic = &request.topic_data[self.topic];
        let batch = &topic.partition_data[self.partition];
        (PartitionKey { topic_name: &topic.name, topic_id: topic.topic_id, index: batch.index }, &batch.records)
    }

    fn in_response(self, response: &mut ProduceResponse) -> &mut PartitionProduceResponse {
        &mut response.responses[self.topic].partition_responses[self.partition]
    }
}

/// The topic that receives the batches of one entry of a request, and the acknowledgement that they need.
struct Target {
    topic: Arc<Topic>,
    acks: Acks,
}

impl Target {
    fn new(topic: Arc<Topic>, requested: Acks) -> Self {
        // With `flush.messages=1` or `flush.ms=0`, Kafka syncs a batch before it acknowledges it, even for `acks=1`.
        // Here only `Acks::All` waits for a sync, so use that instead.
        let expects_sync = requested == Acks::Leader && topic.config.flushes_every_append();
        let acks = if expects_sync { Acks::All } else { requested };
        Self { topic, acks }
    }
}

/// The result of [`check_batches`].
struct CheckedRequest {
    /// Has an entry for every batch. Those of the batches that failed a check have their errors.
    response: ProduceResponse,
    /// The batches that passed, as arguments for [`append_request`]. It returns one attempt for each, in this order.
    batches: Vec<(Arc<Replica>, Bytes, AppendOptions)>,
    /// The position of each of `batches`, and thus of each attempt.
    positions: Vec<BatchPosition>,
}

pub(super) async fn produce(context: RequestContext, request: ProduceRequest) -> Outcome {
    let deadline = context.replication_deadline(request.timeout);
    let acks = decode_acks(request.acks);
    let CheckedRequest { mut response, batches, positions } = check_batches(&context, &request, deadline);
    if let Some(quota) = context.quota(QuotaType::Produce) {
        let partitions = request.topic_data.iter().flat_map(|topic| &topic.partition_data);
        let bytes = partitions.map(|partition| partition.records.len()).sum();
        response.throttle_time = context.charge(quota, bytes);
    }

    let version =
        if context.version < FIRST_VERSION_WITH_IMPLICIT_ADD { TransactionVersion::V1 } else { TransactionVersion::V2 };
    let mut attempts = append_request(context.node().txn_client(), batches, version, &context).await;
    for (position, attempt) in positions.iter().zip(&mut attempts) {
        let (key, batch) = position.in_request(&request);
        match attempt {
            Ok(_) => record_append(&context, key, batch),
            Err(error) => *error = record_rejection(&context, key, batch, error.clone()),
        }
    }

    if acks == Some(Acks::None) {
        return outcome_without_acks(&response, &attempts);
    }
    list_invalid_records(&request, &mut response, &positions, &attempts);
    Outcome::Appended(Box::pin(acknowledge(context, response, positions, attempts, deadline)))
}

/// Applies the limits of the request and of its user while [`append_request`] runs.
impl AppendLimits for RequestContext {
    fn admit(&self, replica: &Replica, batch: &[u8], options: &AppendOptions) -> Result<()> {
        self.check_deadline()?;
        let partition = replica.partition();
        let index = partition.name().partition;
        if let Ok(header) = BatchHeader::parse(batch)
            && let Some(producer) = header.producer_id()
            && !partition.has_producer(producer)
        {
            self.reserve_state(Item::Producer(options.topic_id, index, producer), /* growth */ 0)?;
        }
        reserve_segment(self, options.topic_id, partition)
    }

    async fn decompress<T: Send>(
        &self,
        max_bytes: usize,
        decode: impl Fn(usize) -> Result<T> + Send + Sync,
    ) -> Result<T> {
        // A slot is the permission to decompress one batch. The decompressed size is not known in advance, so try one
        // of the many slots for small batches first. If the batch exceeds that size, start again in a large slot.
        let small_slot = self.acquire_small_slot().await?;
        if let Some(result) = DecompressionSlots::decode_if_small(max_bytes, &decode) {
            return result;
        }
        drop(small_slot);
        let _large_slot = self.acquire_large_slot().await?;
        decode(max_bytes.min(self.config().max_decompressed_bytes()))
    }

    fn pause(&self) -> impl Future<Output = ()> + Send {
        self.yield_if_due()
    }
}

/// Counts another segment against the user's limit, if the latest sealed segment of `partition` is small.
///
/// Every segment takes memory, and settings or timestamps can make each batch start a new one. A small sealed segment
/// is a sign that the next append may do so too. Large segments do not count, because the disk limits their number.
pub(super) fn reserve_segment(context: &RequestContext, topic_id: TopicId, partition: &Partition) -> Result<()> {
    let latest_segment_bytes = partition.log_state().sealed_segment_sizes().next();
    if latest_segment_bytes.is_some_and(|size| size <= MAX_SMALL_SEGMENT_BYTES) {
        context.reserve_state(Item::Segments(topic_id, partition.name().partition), SEGMENT_BYTES)?;
    }
    Ok(())
}

/// Checks every batch of a request, and prepares the appends of those that pass.
fn check_batches(context: &RequestContext, request: &ProduceRequest, deadline: MonotonicTime) -> CheckedRequest {
    let checked_acks = match check_request(context, request) {
        Ok(()) => decode_acks(request.acks).ok_or(codes::INVALID_REQUIRED_ACKS),
        Err(error) => Err(error),
    };
    let transactional_id: Option<Arc<str>> = request.transactional_id.as_deref().map(Arc::from);

    let mut response = ProduceResponse::default();
    let mut batches = Vec::new();
    let mut positions = Vec::new();
    for (topic_position, data) in request.topic_data.iter().enumerate() {
        let target = match &checked_acks {
            Ok(acks) => find_topic(context, data).map(|topic| Target::new(topic, *acks)),
            Err(error) => Err(error.clone()),
        };
        let mut partition_responses = Vec::with_capacity(data.partition_data.len());
        for (partition_position, batch) in data.partition_data.iter().enumerate() {
            let key = PartitionKey { topic_name: &data.name, topic_id: data.topic_id, index: batch.index };
            let mut partition = PartitionProduceResponse { index: batch.index, ..PartitionProduceResponse::default() };
            match check_batch(context, &target, key, &batch.records) {
                Ok((target, replica)) => {
                    partition.log_start_offset = Some(replica.partition().log_start_offset());
                    let options = AppendOptions {
                        acks: target.acks,
                        transactional_id: transactional_id.clone(),
                        topic_id: target.topic.id,
                        leader_epoch: None,
                        condition: None,
                        retry_age: None,
                        deadline,
                        source: BatchSource::Remote {
                            recompression: recompression(&target.topic, &batch.records),
                            given: GivenTimestamps::All,
                        },
                    };
                    batches.push((Arc::clone(replica), batch.records.clone(), options));
                    positions.push(BatchPosition { topic: topic_position, partition: partition_position });
                }
                Err(error) => {
                    let error = record_rejection(context, key, &batch.records, error);
                    partition.error = Some(codes::for_partition(&error));
                }
            }
            partition_responses.push(partition);
        }
        let name = data.name.clone();
        response.responses.push(TopicProduceResponse { name, topic_id: data.topic_id, partition_responses });
    }
    CheckedRequest { response, batches, positions }
}

/// Returns how to convert `batch`, if the topic requires a codec and the batch has a different one.
fn recompression(topic: &Topic, batch: &[u8]) -> Option<Recompression> {
    let codec = topic.config.compression?;
    let header = BatchHeader::parse(batch).ok()?;
    if header.compression() == codec {
        return None;
    }
    let level = topic.config.stored_value(&format!("compression.{codec}.level"));
    Some(Recompression { codec, level: level.and_then(|level| level.parse().ok()) })
}

/// A request with `acks=0` has no response, so only closing the connection can report a failure.
fn outcome_without_acks(response: &ProduceResponse, attempts: &[Result<Attempt>]) -> Outcome {
    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    let has_failed = attempts.iter().any(Result::is_err) || partitions.any(|partition| partition.error.is_some());
    if has_failed { Outcome::Close(Disconnect::ProduceFailed) } else { Outcome::NoResponse }
}

/// Returns the target and its replica if the batch may be appended.
fn check_batch<'a>(
    context: &RequestContext,
    target: &'a Result<Target>,
    key: PartitionKey<'_>,
    batch: &[u8],
) -> Result<(&'a Target, &'a Arc<Replica>)> {
    let target = target.as_ref().map_err(Clone::clone)?;
    let replica = target.topic.replica(key.index)?;
    // Send the client elsewhere if this replica's disk hangs, or if another node may have taken over as leader.
    replica.check_serves_kafka_clients()?;
    check_order(context, key, replica, batch)?;
    Ok((target, replica))
}

/// Fails if the batch follows a rejected one from a producer that the partition does not know. The partition would
/// accept any sequence from that producer, so the batch would overtake the retry of the rejected one.
fn check_order(context: &RequestContext, key: PartitionKey<'_>, replica: &Replica, batch: &[u8]) -> Result<()> {
    let Ok(header) = BatchHeader::parse(batch) else { return Ok(()) };
    let follows_rejection = context.session.rejected_batches.lock().has_predecessor(key, &header, context.started_at);
    if !follows_rejection {
        return Ok(());
    }
    let is_unknown_producer = header.producer_id().is_some_and(|id| !replica.partition().has_producer(id));
    if !is_unknown_producer {
        return Ok(());
    }
    // If this node is not the leader, report that instead, so that the client looks for the leader.
    replica.check_leader(None)?;
    Err(RETRY_BATCH)
}

/// Forgets the earlier rejections of the batch's producer in this partition.
fn record_append(context: &RequestContext, key: PartitionKey<'_>, batch: &[u8]) {
    if let Ok(header) = BatchHeader::parse(batch) {
        context.session.rejected_batches.lock().remove(key, &header);
    }
}

/// Remembers that a batch was rejected with `error`, and returns the error for the client. If the batch is out of order
/// only because an earlier one has yet to be retried, returns a retriable error instead.
fn record_rejection(context: &RequestContext, key: PartitionKey<'_>, batch: &[u8], error: Error) -> Error {
    let Ok(header) = BatchHeader::parse(batch) else { return error };
    let mut rejected = context.session.rejected_batches.lock();
    if matches!(error, Error::OutOfOrderSequence { .. }) {
        let predecessor_may_be_retried = rejected.may_await_retry(key, &header, context.started_at);
        if predecessor_may_be_retried {
            return RETRY_BATCH;
        }
    }
    let is_retriable = codes::is_retriable_for_produce(&error_for_producer(&error));
    rejected.insert(key, &header, is_retriable, context.executor().now());
    error
}

fn check_request(context: &RequestContext, request: &ProduceRequest) -> Result<()> {
    if context.version < FIRST_VERSION_WITH_BATCHES {
        return Err(codes::UNSUPPORTED_FOR_MESSAGE_FORMAT);
    }
    let Some(id) = &request.transactional_id else { return Ok(()) };
    context.authorize(Operation::Write, Resource::TransactionalId(id))
}

fn find_topic(context: &RequestContext, data: &TopicProduceData) -> Result<Arc<Topic>> {
    let topic = if context.version < FIRST_VERSION_WITH_TOPIC_IDS {
        context.topic(Operation::Write, &data.name)?
    } else {
        context.topic_by_id(Operation::Write, data.topic_id)?
    };
    if is_internal(&topic.name) { Err(codes::INVALID_TOPIC_EXCEPTION) } else { Ok(topic) }
}

/// Lists the records that lack the key that a compacted topic requires (KIP-467), so that the client can tell them from
/// the rest of their batch.
fn list_invalid_records(
    request: &ProduceRequest,
    response: &mut ProduceResponse,
    positions: &[BatchPosition],
    attempts: &[Result<Attempt>],
) {
    let mut budget = MAX_RECORD_ERRORS;
    let invalid = positions.iter().zip(attempts).filter(|(_, attempt)| matches!(attempt, Err(Error::NullKey { .. })));
    for (position, _) in invalid.take(MAX_LISTED_BATCHES) {
        let (_, batch) = position.in_request(request);
        let record_errors = records_without_key(batch, budget);
        budget -= record_errors.len();
        position.in_response(response).record_errors = record_errors;
    }
}

/// Returns an entry for each of the first `limit` records that have no key.
fn records_without_key(records: &Bytes, limit: usize) -> Vec<BatchIndexAndErrorMessage> {
    let Ok(batches) = Batches::parse(records.clone(), MAX_LISTED_BATCH_BYTES) else { return Vec::new() };
    let records = batches.iter().flat_map(|batch| batch.records());
    let mut entries = Vec::new();
    for (batch_index, record) in (0..).zip(records) {
        if entries.len() == limit {
            break;
        }
        if record.key().is_none() {
            let batch_index_error_message = Some("a compacted topic requires a key".to_owned());
            entries.push(BatchIndexAndErrorMessage { batch_index, batch_index_error_message });
        }
    }
    entries
}

/// Waits for each attempt, and puts its result at its position in the response.
async fn acknowledge(
    context: RequestContext,
    mut response: ProduceResponse,
    positions: Vec<BatchPosition>,
    attempts: Vec<Result<Attempt>>,
    deadline: MonotonicTime,
) -> Outcome {
    for (position, attempt) in positions.into_iter().zip(attempts) {
        let result = match attempt {
            Ok(attempt) => {
                let acknowledged = context.executor().timeout_at(deadline, attempt).await;
                acknowledged.unwrap_or(Err(codes::REQUEST_TIMED_OUT))
            }
            Err(error) => Err(error),
        };
        let partition = position.in_response(&mut response);
        match result {
            Ok(appended) => {
                partition.base_offset = Some(appended.base_offset);
                partition.log_append_time = appended.append_time;
            }
            Err(error) => {
                partition.error = Some(error_for_producer(&error));
                partition.error_message = invalid_batch_message(&error);
            }
        }
    }
    Outcome::respond(&response, context.version)
}

/// Returns an error without a message, which has the code that producers expect for a failed append.
fn error_for_producer(error: &Error) -> Error {
    match error {
        Error::ProducerFenced { .. } => codes::INVALID_PRODUCER_EPOCH,
        // The transaction could not be verified. Kafka uses this code because every client retries after it.
        Error::ConcurrentTransactions
        | Error::Other(
            OtherError::NotCoordinator { .. }
            | OtherError::NodeUnavailable { .. }
            | OtherError::CoordinatorLoading { .. },
        ) => codes::NOT_ENOUGH_REPLICAS,
        _ => codes::for_partition(error),
    }
}

/// Returns a message if the batch itself is invalid. The code describes the other errors well enough.
fn invalid_batch_message(error: &Error) -> Option<String> {
    let is_invalid = matches!(
        error,
        Error::InvalidBatch { .. }
            | Error::InvalidRecord { .. }
            | Error::DecompressedSizeExceeded { .. }
            | Error::NullKey { .. }
            | Error::InvalidTimestamp { .. }
            | Error::CodecDisabled { .. }
    );
    if is_invalid { codes::message(error) } else { None }
}
