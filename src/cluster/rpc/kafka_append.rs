//! Appends the batches of a Kafka client's Produce request, on the thread of its connection and within its limits.
//!
//! The checks and the verification of transactions are those of [`super::appender`].

use std::sync::Arc;

use bytes::Bytes;

use super::appender::{
    AppendOptions, Attempt, TransactionStart, UnverifiedBatch, append_validated, check_encoded, retry_if_guard_cleared,
};
use crate::directory::replica::Replica;
use crate::error::{Error, Result};
use crate::partition::GivenTimestamps;
use crate::record::control::TransactionVersion;
use crate::runtime::executor::race;
use crate::transaction::client::TransactionClient;

/// Limits the work of one request of a Kafka client, which can have any number of batches.
pub(crate) trait AppendLimits: Sync {
    /// Fails if the batch must not be appended.
    fn admit(&self, replica: &Replica, batch: &[u8], options: &AppendOptions) -> Result<()>;

    /// Like [`crate::partition::DecompressionSlots::run`], but waits for a *slot* (a permit to decompress one batch)
    /// among those that the request's user may take.
    fn decompress<T: Send>(
        &self,
        max_bytes: usize,
        decode: impl Fn(usize) -> Result<T> + Send + Sync,
    ) -> impl Future<Output = Result<T>> + Send;

    /// Completes when the request may continue after an append.
    fn pause(&self) -> impl Future<Output = ()> + Send;
}

/// Appends the batches of a Kafka client's request, which must all have the same transactional id. Returns a result
/// for each, in order, once all are appended. The batches that start a transaction in their partition share one
/// call to the coordinator.
pub(crate) async fn append_request(
    transactions: &TransactionClient,
    batches: Vec<(Arc<Replica>, Bytes, AppendOptions)>,
    version: TransactionVersion,
    limits: &impl AppendLimits,
) -> Vec<Result<Attempt>> {
    let mut states = Vec::with_capacity(batches.len());
    let mut deferred: Vec<UnverifiedBatch> = Vec::new();
    for (replica, batch, options) in batches {
        let state = match admit_batch(limits, &replica, &batch, &options) {
            Ok(Admission::Append) => BatchState::Done(validate_and_append(limits, &replica, &batch, &options).await),
            Ok(Admission::Verify(start)) if has_other_producer(&deferred, start) => {
                BatchState::Done(Err(Error::invalid_record("the batches of a request must have the same producer")))
            }
            Ok(Admission::Verify(start)) => {
                deferred.push(UnverifiedBatch { replica, batch, start, options });
                BatchState::Deferred(deferred.len() - 1)
            }
            Err(error) => BatchState::Done(Err(error)),
        };
        states.push(state);
        limits.pause().await;
    }

    let mut partitions = Vec::with_capacity(deferred.len());
    for batch in &deferred {
        partitions.push((batch.options.topic_id, batch.replica.partition()));
    }
    let verified = match deferred.first() {
        Some(UnverifiedBatch { replica, start, options, .. }) => {
            let id = options.transactional_id.as_deref().unwrap_or_default();
            let verified = transactions.verify_for_append(id, start.producer, &partitions, version, options.deadline);
            // Stop waiting if the replica stops serving Kafka clients, for example because this node is cut off from
            // the others. It would otherwise wait for an unreachable coordinator until the deadline.
            let refused = async { Err(replica.changed().until(|| replica.check_serves_kafka_clients().err()).await) };
            race(verified, refused).await.map(Some)
        }
        None => Ok(None),
    };

    let mut results = Vec::with_capacity(states.len());
    for state in states {
        match state {
            BatchState::Done(result) => results.push(result),
            BatchState::Deferred(index) => {
                let result = match &verified {
                    Ok(_guard) => append_deferred(limits, &deferred[index], version).await,
                    Err(error) => Err(error.clone()),
                };
                results.push(result);
                limits.pause().await;
            }
        }
    }
    results
}

/// The next step for a batch that is within the limits.
#[derive(Clone, Copy)]
enum Admission {
    Append,
    Verify(TransactionStart),
}

/// The state of a batch before the coordinator is called.
enum BatchState {
    /// The batch was appended or rejected.
    Done(Result<Attempt>),
    /// The batch waits for the coordinator, at this index among the deferred batches.
    Deferred(usize),
}

fn admit_batch(
    limits: &impl AppendLimits,
    replica: &Replica,
    batch: &[u8],
    options: &AppendOptions,
) -> Result<Admission> {
    let header = check_encoded(replica, batch, options)?;
    limits.admit(replica, batch, options)?;
    match TransactionStart::of(replica.partition(), &header) {
        Some(start) => Ok(Admission::Verify(start)),
        None => Ok(Admission::Append),
    }
}

fn has_other_producer(deferred: &[UnverifiedBatch], start: TransactionStart) -> bool {
    deferred.first().is_some_and(|first| first.start.producer != start.producer)
}

/// Appends a batch after the coordinator has confirmed its transaction.
async fn append_deferred(
    limits: &impl AppendLimits,
    deferred: &UnverifiedBatch,
    version: TransactionVersion,
) -> Result<Attempt> {
    let UnverifiedBatch { replica, batch, options, .. } = deferred;
    limits.admit(replica, batch, options)?;
    deferred.check(version)?;
    validate_and_append(limits, replica, batch, options).await.map_err(retry_if_guard_cleared)
}

async fn validate_and_append(
    limits: &impl AppendLimits,
    replica: &Arc<Replica>,
    batch: &[u8],
    options: &AppendOptions,
) -> Result<Attempt> {
    let partition = replica.partition();
    let validator = partition.validator()?;
    let max_bytes = validator.max_decompressed_bytes();
    let needs_slot = validator.needs_slot(batch, options.source.recompression())?;
    let decode = |limit| validator.validate_within(limit, batch, options.source.recompression(), GivenTimestamps::All);
    let checked = if needs_slot { limits.decompress(max_bytes, decode).await? } else { decode(max_bytes)? };
    append_validated(replica, checked, options)
}
