//! Handles `InitProducerId`, `AddPartitionsToTxn`, `AddOffsetsToTxn` and `EndTxn`.
//!
//! With KIP-890, a client sends only `InitProducerId` and `EndTxn`, and gets a new epoch after each transaction.
//!
//! Older clients add their partitions explicitly, and keep their epoch, so a delayed `EndTxn` could end the wrong
//! transaction. Suppose that a producer's `EndTxn` is delayed on connection 1. The producer times out, repeats it on
//! connection 2, and begins its next transaction. Then the first `EndTxn` arrives, with an epoch that is still valid.
//! To reject it, the coordinator is told each request's connection, and refuses the requests from a connection that the
//! producer has *replaced* with a newer one.

pub(super) mod admin;

use super::codes;
use super::context::RequestContext;
use super::context::user_state::Item;
use super::security::{Operation, Resource};
use crate::error::{Error, Result};
use crate::metadata::state_machine::is_internal;
use crate::protocol::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnResult, AddPartitionsToTxnTopicResult, AddPartitionsToTxnTransaction, EndTxnRequest,
    EndTxnResponse, InitProducerIdRequest, InitProducerIdResponse, PartitionError,
};
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::transaction::request::TxnRequest;
use crate::transaction::state_machine::{ConnectionId, Reply, validate_id, validate_timeout};
use crate::types::{ProducerEpoch, TopicPartition};
use crate::util::collections::SortedSet;

/// The first version of `AddPartitionsToTxn` that is for brokers. It can have several transactions.
const FIRST_VERSION_FOR_BROKERS: i16 = 4;
/// The first version of `EndTxn` whose response has the producer's next epoch.
const FIRST_VERSION_WITH_EPOCH_BUMP: i16 = 5;

pub(super) async fn init_producer_id(
    context: RequestContext,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let identity = match &request.transactional_id {
        Some(id) => init_transactional(&context, id, &request).await,
        None => init_idempotent(&context).await.map(Some),
    };
    let mut response = InitProducerIdResponse::default();
    match identity {
        Ok(Some(identity)) => {
            response.producer_id = Some(identity.id);
            response.producer_epoch = Some(identity.epoch);
        }
        Ok(None) => {}
        Err(error) => response.error = Some(error),
    }
    response
}

/// Asks the coordinator for the next identity (producer id and epoch) of a transactional producer.
async fn init_transactional(
    context: &RequestContext,
    id: &str,
    request: &InitProducerIdRequest,
) -> Result<Option<ProducerIdentity>> {
    authorize(context, id)?;
    let timeout = request.transaction_timeout;
    validate_timeout(timeout).map_err(|_| codes::INVALID_TRANSACTION_TIMEOUT)?;
    let expected = match (request.producer_id, request.producer_epoch) {
        (Some(id), Some(epoch)) => Some(ProducerIdentity { id, epoch }),
        (None, None) => None,
        _ => return Err(codes::INVALID_REQUEST),
    };
    call(context, id, TxnRequest::InitProducerId { timeout, lease: None, expected }).await
}

/// Returns a new producer id for a producer without transactions.
async fn init_idempotent(context: &RequestContext) -> Result<ProducerIdentity> {
    if !may_write_to_any_topic(context) {
        context.authorize(Operation::IdempotentWrite, Resource::Cluster)?;
    }
    let allocated = context.node().producer_ids().allocate_unused_async(context.deadline()).await;
    let id = allocated.map_err(|_| codes::COORDINATOR_LOAD_IN_PROGRESS)?;
    Ok(ProducerIdentity { id, epoch: ProducerEpoch(0) })
}

fn may_write_to_any_topic(context: &RequestContext) -> bool {
    let topics = context.node().local_topics().snapshot();
    topics.keys().any(|name| context.is_allowed(Operation::Write, Resource::Topic(name)))
}

pub(super) async fn add_partitions(
    context: RequestContext,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let mut response = AddPartitionsToTxnResponse::default();
    if context.version < FIRST_VERSION_FOR_BROKERS {
        let transaction = AddPartitionsToTxnTransaction {
            transactional_id: request.v3_and_below_transactional_id,
            producer_id: request.v3_and_below_producer_id,
            producer_epoch: request.v3_and_below_producer_epoch,
            verify_only: false,
            topics: request.v3_and_below_topics,
        };
        response.results_by_topic_v3_and_below = add_to_transaction(&context, transaction).await.topic_results;
    } else if let Err(error) = context.authorize(Operation::ClusterAction, Resource::Cluster) {
        response.error = Some(error);
    } else {
        for transaction in request.transactions {
            response.results_by_transaction.push(add_to_transaction(&context, transaction).await);
        }
    }
    response
}

/// Adds partitions to a transaction, or only verifies that it has all of them.
async fn add_to_transaction(
    context: &RequestContext,
    transaction: AddPartitionsToTxnTransaction,
) -> AddPartitionsToTxnResult {
    let id = &transaction.transactional_id;
    let authorized = authorize(context, id);
    let mut results = Vec::new();
    let mut partitions = SortedSet::new();
    for wanted in transaction.topics {
        let topic = match &authorized {
            Ok(()) => context.topic(Operation::Write, &wanted.name),
            Err(error) => Err(error.clone()),
        };
        let mut results_by_partition = Vec::with_capacity(wanted.partitions.len());
        for partition_index in wanted.partitions {
            let error = match &topic {
                Ok(topic) if is_internal(&topic.name) => Some(codes::TOPIC_AUTHORIZATION_FAILED),
                Ok(topic) if partition_index >= topic.partition_count() => Some(codes::UNKNOWN_TOPIC_OR_PARTITION),
                Ok(topic) => {
                    partitions.insert((topic.id, TopicPartition::from((&*topic.name, partition_index))));
                    None
                }
                Err(error) => Some(error.clone()),
            };
            results_by_partition.push(PartitionError { partition_index, error });
        }
        results.push(AddPartitionsToTxnTopicResult { name: wanted.name, results_by_partition });
    }

    // Either all partitions are added, or none.
    let has_errors = results.iter().flat_map(|topic| &topic.results_by_partition).any(|result| result.error.is_some());
    let error = if has_errors || authorized.is_err() {
        Some(codes::OPERATION_NOT_ATTEMPTED)
    } else {
        let producer = ProducerIdentity { id: transaction.producer_id, epoch: transaction.producer_epoch };
        let partitions: Vec<_> = partitions.into_iter().collect();
        let request = if transaction.verify_only {
            TxnRequest::VerifyPartitions { producer, partitions: &partitions }
        } else {
            TxnRequest::AddPartitions { producer, partitions: &partitions }
        };
        let is_from_producer = context.version < FIRST_VERSION_FOR_BROKERS;
        let connection = is_from_producer.then_some(context.session.connection);
        call_from(context, connection, id, request).await.err()
    };
    for result in results.iter_mut().flat_map(|topic| &mut topic.results_by_partition) {
        if result.error.is_none() {
            result.error.clone_from(&error);
        }
    }
    AddPartitionsToTxnResult { transactional_id: transaction.transactional_id, topic_results: results }
}

pub(super) async fn add_offsets(context: RequestContext, request: AddOffsetsToTxnRequest) -> AddOffsetsToTxnResponse {
    let added = add_group_partition(&context, &request).await;
    AddOffsetsToTxnResponse { error: added.err(), ..AddOffsetsToTxnResponse::default() }
}

/// Adds the group's partition of the offsets topic to the transaction.
async fn add_group_partition(context: &RequestContext, request: &AddOffsetsToTxnRequest) -> Result<()> {
    authorize(context, &request.transactional_id)?;
    context.authorize(Operation::Read, Resource::Group(&request.group_id))?;
    let partition = context.node().group_partition(&request.group_id, context.coordinator_deadline()).await;
    let (topic, index) = partition.map_err(|_| codes::COORDINATOR_NOT_AVAILABLE)?;
    let producer = ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch };
    let partitions = [(topic.id, TopicPartition::from((&*topic.name, index)))];
    let add = TxnRequest::AddPartitions { producer, partitions: &partitions };
    call(context, &request.transactional_id, add).await?;
    Ok(())
}

pub(super) async fn end_txn(context: RequestContext, request: EndTxnRequest) -> EndTxnResponse {
    let producer = ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch };
    let outcome = if request.committed { TransactionResult::Committed } else { TransactionResult::Aborted };
    let end = if context.version < FIRST_VERSION_WITH_EPOCH_BUMP {
        TxnRequest::EndTxnInEpoch { producer, outcome }
    } else {
        TxnRequest::EndTxn { producer, outcome }
    };
    let ended = match authorize(&context, &request.transactional_id) {
        Ok(()) => call(&context, &request.transactional_id, end).await,
        Err(error) => Err(error),
    };
    let mut response = EndTxnResponse::default();
    match ended {
        Ok(Some(next)) => {
            response.producer_id = Some(next.id);
            response.producer_epoch = Some(next.epoch);
        }
        Ok(None) => {}
        Err(error) => response.error = Some(error),
    }
    response
}

fn authorize(context: &RequestContext, id: &str) -> Result<()> {
    context.authorize(Operation::Write, Resource::TransactionalId(id))?;
    validate_id(id).map_err(|_| codes::INVALID_REQUEST)
}

/// Calls this node's coordinator for a producer, and returns the producer's next identity if the reply has one.
async fn call(context: &RequestContext, id: &str, request: TxnRequest<'_>) -> Result<Option<ProducerIdentity>> {
    call_from(context, Some(context.session.connection), id, request).await
}

/// Like [`call`]. `connection` is `None` if a broker has sent the request.
async fn call_from(
    context: &RequestContext,
    connection: Option<ConnectionId>,
    id: &str,
    request: TxnRequest<'_>,
) -> Result<Option<ProducerIdentity>> {
    reserve_state(context, id, request).map_err(|error| codes::bare(&error))?;
    let reply = context.node().txn_client().call_local(connection, id, request, context.deadline());
    match context.call_coordinator(reply).await {
        Ok(Reply::Identity(identity)) => Ok(Some(identity)),
        Ok(Reply::ConnectionReplaced) => Err(context.session.close_as_replaced()),
        // The coordinator was loaded after this connection was opened, so it cannot tell whether the producer has
        // replaced the connection. Clients retry after this error, and a retry shows that the connection is in use.
        Ok(Reply::ConnectionUnknown) => Err(codes::for_coordinator(&Error::ConcurrentTransactions)),
        Ok(_) => Ok(None),
        Err(Error::ProducerFenced { .. }) if context.version < first_version_with_producer_fenced(request) => {
            Err(codes::INVALID_PRODUCER_EPOCH)
        }
        Err(error) => Err(codes::for_coordinator(&error)),
    }
}

/// Returns the first version of the client's request that has the code `PRODUCER_FENCED` (KIP-588).
const fn first_version_with_producer_fenced(request: TxnRequest<'_>) -> i16 {
    if matches!(request, TxnRequest::InitProducerId { .. }) { 4 } else { 2 }
}

/// Counts the transactional id or the producer state that `request` creates against the user's limits on stored state.
fn reserve_state(context: &RequestContext, id: &str, request: TxnRequest<'_>) -> Result<()> {
    match request {
        TxnRequest::InitProducerId { .. } => {
            let exists = matches!(context.node().txn_client().admin().describe(id), Ok(Some(_)));
            if !exists {
                context.reserve_state(Item::TransactionalId(id.to_owned()), /* growth */ 0)?;
            }
        }
        TxnRequest::AddPartitions { producer, partitions } => {
            for (topic, partition) in partitions {
                context.reserve_state(Item::Producer(*topic, partition.partition, producer.id), /* growth */ 0)?;
            }
        }
        _ => {}
    }
    Ok(())
}
