//! Handles `Produce`.
//!
//! A request has two phases. The first appends its batches, after which the connection can start the next request. The
//! second waits until they are durable or replicated. In a standalone log, the first request that waits performs the
//! fsync for all that were appended.

use std::sync::Arc;

use bytes::Bytes;

use super::codes;
use super::context::RequestContext;
use super::disconnect::Disconnect;
use super::outcome::Outcome;
use super::security::{Operation, Resource};
use crate::clock::MonotonicTime;
use crate::controller::is_internal;
use crate::error::{Error, Result};
use crate::node::produce::{AppendOptions, Attempt};
use crate::node::{Replica, Topic};
use crate::protocol::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
    TopicProduceResponse, decode_acks,
};
use crate::record::batches::Batches;
use crate::record::control::TransactionVersion;
use crate::record::header::BatchHeader;
use crate::types::{Acks, TopicId};

/// Earlier versions carry message sets, which record batches replaced in Kafka 0.11. They are advertised nevertheless,
/// because librdkafka does not compress unless version 0 is.
const FIRST_VERSION_WITH_BATCHES: i16 = 3;
/// The first version in which a batch adds its partition to the transaction (KIP-890).
const FIRST_VERSION_WITH_IMPLICIT_ADD: i16 = 12;
const FIRST_VERSION_WITH_TOPIC_IDS: i16 = 13;
/// Limits the work and the response size of listing the invalid records in a batch.
const MAX_LISTED_BATCH_BYTES: usize = 1 << 20;
const MAX_RECORD_ERRORS: usize = 10_000;

/// A partition as a request identifies it: the topic's name or id, and the index.
type PartitionKey<'a> = (&'a str, TopicId, u32);

pub(super) async fn produce(context: RequestContext, request: ProduceRequest) -> Outcome {
    let deadline = context.started_at.after(request.timeout);
    let acks = decode_acks(request.acks);
    let checked = check_request(&context, &request).and(acks.ok_or(codes::INVALID_REQUIRED_ACKS));
    let transactional_id: Option<Arc<str>> = request.transactional_id.map(Arc::from);
    let (mut response, mut batches, mut submitted) = (ProduceResponse::default(), Vec::new(), Vec::new());
    for data in &request.topic_data {
        let target = checked.clone().and_then(|acks| Ok((find_topic(&context, data)?, acks)));
        let partitions = data.partition_data.iter().map(|batch| {
            let key = (data.name.as_str(), data.topic_id, batch.index);
            let mut response = PartitionProduceResponse { index: batch.index, ..PartitionProduceResponse::default() };
            let found = target.as_ref().map_err(Clone::clone).and_then(|(topic, acks)| {
                let replica = topic.replica(batch.index)?;
                check_order(&context, key, replica, &batch.records).map(|()| (replica, topic.id, *acks))
            });
            match found {
                Ok((replica, topic_id, acks)) => {
                    response.log_start_offset = Some(replica.partition().log_start_offset());
                    let transactional_id = transactional_id.clone();
                    let options = AppendOptions { acks, transactional_id, topic_id, leader_epoch: None, deadline };
                    batches.push((Arc::clone(replica), batch.records.clone(), options));
                    submitted.push((key, &batch.records));
                }
                Err(error) => {
                    let error = record_rejection(&context, key, &batch.records, error);
                    response.error = Some(codes::for_partition(&error));
                }
            }
            response
        });
        let (name, partition_responses) = (data.name.clone(), partitions.collect());
        response.responses.push(TopicProduceResponse { name, topic_id: data.topic_id, partition_responses });
    }
    let version =
        if context.version < FIRST_VERSION_WITH_IMPLICIT_ADD { TransactionVersion::V1 } else { TransactionVersion::V2 };
    let mut attempts = context.session.appender.append_request(batches, version).await;
    for ((key, records), attempt) in submitted.iter().zip(&mut attempts) {
        match attempt {
            Ok(_) => record_append(&context, *key, records),
            Err(error) => *error = record_rejection(&context, *key, records, error.clone()),
        }
    }
    if acks != Some(Acks::None) {
        list_invalid_records(&mut response, &attempts, submitted.iter().map(|(_, records)| *records));
        return Outcome::Appended(Box::pin(acknowledge(context, response, attempts, deadline)));
    }
    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    if attempts.iter().any(Result::is_err) || partitions.any(|partition| partition.error.is_some()) {
        Outcome::Close(Disconnect::ProduceFailed)
    } else {
        Outcome::NoResponse
    }
}

/// Fails if the batch would overtake a rejected one, and the partition could not tell from its producer state.
fn check_order(context: &RequestContext, key: PartitionKey<'_>, replica: &Replica, batch: &[u8]) -> Result<()> {
    if let Ok(header) = BatchHeader::parse(batch)
        && context.session.rejected_batches.lock().has_predecessor(key, &header, context.started_at)
        && header.producer_id().is_some_and(|id| !replica.partition().has_producer(id))
    {
        // This error is retriable, and an idempotent producer retries its batches in order.
        return replica.check_leader(None).and(Err(codes::NOT_ENOUGH_REPLICAS));
    }
    Ok(())
}

fn record_append(context: &RequestContext, key: PartitionKey<'_>, batch: &[u8]) {
    if let Ok(header) = BatchHeader::parse(batch) {
        context.session.rejected_batches.lock().remove(key, &header);
    }
}

/// Returns the error for the client. It is retriable if the batch is out of order only because an earlier one has yet
/// to be retried.
fn record_rejection(context: &RequestContext, key: PartitionKey<'_>, batch: &[u8], error: Error) -> Error {
    let Ok(header) = BatchHeader::parse(batch) else { return error };
    let mut rejected = context.session.rejected_batches.lock();
    if matches!(error, Error::OutOfOrderSequence { .. }) && rejected.may_await_retry(key, &header, context.started_at) {
        return codes::NOT_ENOUGH_REPLICAS;
    }
    let is_retriable = codes::is_retriable_for_produce(&to_code(&error));
    rejected.insert(key, &header, is_retriable, context.executor().now());
    error
}

fn check_request(context: &RequestContext, request: &ProduceRequest) -> Result<()> {
    match request.transactional_id.as_deref() {
        _ if context.version < FIRST_VERSION_WITH_BATCHES => Err(codes::UNSUPPORTED_FOR_MESSAGE_FORMAT),
        Some(id) if i16::try_from(id.len()).is_err() => Err(codes::INVALID_REQUEST),
        Some(id) => context.authorize(Operation::Write, Resource::TransactionalId(id)),
        None => Ok(()),
    }
}

fn find_topic(context: &RequestContext, data: &TopicProduceData) -> Result<Arc<Topic>> {
    let topic = if context.version < FIRST_VERSION_WITH_TOPIC_IDS {
        context.topic(Operation::Write, &data.name)?
    } else {
        context.topic_by_id(Operation::Write, data.topic_id)?
    };
    if is_internal(&topic.name) { Err(codes::INVALID_TOPIC_EXCEPTION) } else { Ok(topic) }
}

/// Lists the records that lack the key that a compacted topic requires (KIP-467), so that the client can tell them
/// from the rest of their batch. The attempts belong to the partitions of `response` that have no error yet.
fn list_invalid_records<'a>(
    response: &mut ProduceResponse,
    attempts: &[Result<Attempt>],
    records: impl Iterator<Item = &'a Bytes>,
) {
    let partitions = response.responses.iter_mut().flat_map(|topic| &mut topic.partition_responses);
    let mut budget = MAX_RECORD_ERRORS;
    for ((partition, attempt), records) in partitions.filter(|entry| entry.error.is_none()).zip(attempts).zip(records) {
        if matches!(attempt, Err(Error::NullKey { .. }))
            && let Ok(batches) = Batches::parse(records.clone(), MAX_LISTED_BATCH_BYTES)
        {
            let records = (0..).zip(batches.iter().flat_map(|batch| batch.records()));
            let invalid = records.filter(|(_, record)| record.key().is_none()).take(budget);
            let entry = |(batch_index, _)| BatchIndexAndErrorMessage {
                batch_index,
                batch_index_error_message: Some("a compacted topic requires a key".to_owned()),
            };
            partition.record_errors = invalid.map(entry).collect();
            budget -= partition.record_errors.len();
        }
    }
}

/// Waits for the attempts, which belong to the partitions of `response` that have no error yet.
async fn acknowledge(
    context: RequestContext,
    mut response: ProduceResponse,
    attempts: Vec<Result<Attempt>>,
    deadline: MonotonicTime,
) -> Outcome {
    let mut attempts = attempts.into_iter();
    for topic in &mut response.responses {
        for partition in &mut topic.partition_responses {
            let Some(attempt) = partition.error.is_none().then(|| attempts.next()).flatten() else { continue };
            let result = match attempt {
                Ok(attempt) => {
                    context.executor().timeout_at(deadline, attempt).await.unwrap_or(Err(codes::REQUEST_TIMED_OUT))
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(appended) => {
                    (partition.base_offset, partition.log_append_time) =
                        (Some(appended.base_offset), appended.append_time);
                }
                Err(error) => (partition.error, partition.error_message) = (Some(to_code(&error)), describe(&error)),
            }
        }
    }
    Outcome::respond(&response, context.version)
}

fn to_code(error: &Error) -> Error {
    match error {
        Error::ProducerFenced { .. } => codes::INVALID_PRODUCER_EPOCH,
        // The transaction could not be verified. Kafka uses this code because every client retries after it.
        Error::ConcurrentTransactions
        | Error::NotCoordinator { .. }
        | Error::CoordinatorLoading { .. }
        | Error::NodeUnavailable { .. } => codes::NOT_ENOUGH_REPLICAS,
        _ => codes::for_partition(error),
    }
}

/// Returns a message if the error is the batch's fault. The code describes the other errors well enough.
fn describe(error: &Error) -> Option<String> {
    let is_invalid = matches!(
        error,
        Error::InvalidBatch { .. }
            | Error::InvalidRecord(_)
            | Error::NullKey { .. }
            | Error::InvalidTimestamp { .. }
            | Error::DecompressedSizeExceeded { .. }
            | Error::CodecDisabled { .. }
    );
    codes::message(error).filter(|_| is_invalid)
}
