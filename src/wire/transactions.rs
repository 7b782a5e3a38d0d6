//! Handles `InitProducerId`, `AddPartitionsToTxn`, `AddOffsetsToTxn` and `EndTxn`.
//!
//! With KIP-890, a client sends only the first and the last of these, and gets a new epoch after each transaction.
//! Older clients add their partitions explicitly, and keep their epoch.

use std::collections::BTreeSet;

use super::codes;
use super::context::RequestContext;
use super::security::{Operation, Resource};
use crate::controller::is_internal;
use crate::error::{Error, Result};
use crate::node::TxnRequest;
use crate::protocol::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopicResult, EndTxnRequest, EndTxnResponse, InitProducerIdRequest, InitProducerIdResponse,
    PartitionError,
};
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::txn::{Reply, validate_id, validate_timeout};
use crate::types::{ProducerEpoch, TopicPartition};

/// The first version of `EndTxn` whose response has the producer's next epoch.
const FIRST_VERSION_WITH_EPOCH_BUMP: i16 = 5;

pub(super) async fn init_producer_id(
    context: RequestContext,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let identity = async {
        let Some(id) = &request.transactional_id else { return init_idempotent(&context).await };
        authorize(&context, id)?;
        let timeout = request.transaction_timeout;
        validate_timeout(timeout).map_err(|_| codes::INVALID_TRANSACTION_TIMEOUT)?;
        if request.producer_id.is_some() != request.producer_epoch.is_some() {
            return Err(codes::INVALID_REQUEST);
        }
        let expected =
            request.producer_id.zip(request.producer_epoch).map(|(id, epoch)| ProducerIdentity { id, epoch });
        call(&context, id, TxnRequest::InitProducerId { timeout, expected }, context.version >= 4).await
    };
    let (error, identity) = split(identity.await);
    let (producer_id, producer_epoch) = identity.map(|identity| (identity.id, identity.epoch)).unzip();
    InitProducerIdResponse { error, producer_id, producer_epoch, ..InitProducerIdResponse::default() }
}

/// Returns a new producer id for a producer without transactions.
async fn init_idempotent(context: &RequestContext) -> Result<Option<ProducerIdentity>> {
    let may_write = |name: &str| context.is_allowed(Operation::Write, Resource::Topic(name));
    if let Err(error) = context.authorize(Operation::IdempotentWrite, Resource::Cluster)
        && !context.node().local_topics().snapshot().keys().any(|name| may_write(name))
    {
        return Err(error);
    }
    let id = context.node().producer_ids().allocate_async(context.deadline()).await;
    Ok(Some(ProducerIdentity { id: id.map_err(|_| codes::COORDINATOR_LOAD_IN_PROGRESS)?, epoch: ProducerEpoch(0) }))
}

pub(super) async fn add_partitions(
    context: RequestContext,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let id = &request.v3_and_below_transactional_id;
    let authorized = authorize(&context, id);
    let (mut results, mut partitions) = (Vec::new(), BTreeSet::new());
    for wanted in request.v3_and_below_topics {
        let topic = authorized.clone().and_then(|()| context.topic(Operation::Write, &wanted.name));
        let errors = wanted.partitions.into_iter().map(|partition_index| {
            let error = match &topic {
                Ok(topic) if is_internal(&topic.name) => Some(codes::TOPIC_AUTHORIZATION_FAILED),
                Ok(topic) if partition_index >= topic.partition_count() => Some(codes::UNKNOWN_TOPIC_OR_PARTITION),
                Ok(topic) => {
                    partitions.insert((topic.id, TopicPartition::from((&*topic.name, partition_index))));
                    None
                }
                Err(error) => Some(error.clone()),
            };
            PartitionError { partition_index, error }
        });
        results.push(AddPartitionsToTxnTopicResult { results_by_partition: errors.collect(), name: wanted.name });
    }
    // Either all partitions are added, or none.
    let has_errors = results.iter().flat_map(|topic| &topic.results_by_partition).any(|result| result.error.is_some());
    let error = if has_errors || authorized.is_err() {
        Some(codes::OPERATION_NOT_ATTEMPTED)
    } else {
        let producer =
            ProducerIdentity { id: request.v3_and_below_producer_id, epoch: request.v3_and_below_producer_epoch };
        let partitions = Vec::from_iter(partitions);
        call(&context, id, TxnRequest::AddPartitions { producer, partitions: &partitions }, context.version >= 2)
            .await
            .err()
    };
    for result in results.iter_mut().flat_map(|topic| &mut topic.results_by_partition) {
        result.error = result.error.take().or_else(|| error.clone());
    }
    AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results, ..AddPartitionsToTxnResponse::default() }
}

pub(super) async fn add_offsets(context: RequestContext, request: AddOffsetsToTxnRequest) -> AddOffsetsToTxnResponse {
    let added = async {
        authorize(&context, &request.transactional_id)?;
        context.authorize(Operation::Read, Resource::Group(&request.group_id))?;
        let partition = context.node().group_partition(&request.group_id, context.deadline()).await;
        let (topic, index) = partition.map_err(|_| codes::COORDINATOR_NOT_AVAILABLE)?;
        let producer = ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch };
        let partitions = [(topic.id, (&*topic.name, index).into())];
        let add = TxnRequest::AddPartitions { producer, partitions: &partitions };
        call(&context, &request.transactional_id, add, context.version >= 2).await
    };
    AddOffsetsToTxnResponse { error: added.await.err(), ..AddOffsetsToTxnResponse::default() }
}

pub(super) async fn end_txn(context: RequestContext, request: EndTxnRequest) -> EndTxnResponse {
    let producer = ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch };
    let outcome = if request.committed { TransactionResult::Committed } else { TransactionResult::Aborted };
    let end = if context.version < FIRST_VERSION_WITH_EPOCH_BUMP {
        TxnRequest::EndTxnInEpoch { producer, outcome }
    } else {
        TxnRequest::EndTxn { producer, outcome }
    };
    let (error, next) = match authorize(&context, &request.transactional_id) {
        Ok(()) => split(call(&context, &request.transactional_id, end, context.version >= 2).await),
        Err(error) => (Some(error), None),
    };
    let (producer_id, producer_epoch) = next.map(|next| (next.id, next.epoch)).unzip();
    EndTxnResponse { error, producer_id, producer_epoch, ..EndTxnResponse::default() }
}

fn authorize(context: &RequestContext, id: &str) -> Result<()> {
    context.authorize(Operation::Write, Resource::TransactionalId(id))?;
    validate_id(id).map_err(|_| codes::INVALID_REQUEST)
}

/// Calls this node's coordinator, and returns the producer's next identity if the reply has one. `knows_fenced` is
/// whether the request's version has the code `PRODUCER_FENCED` (KIP-588).
async fn call(
    context: &RequestContext,
    id: &str,
    request: TxnRequest<'_>,
    knows_fenced: bool,
) -> Result<Option<ProducerIdentity>> {
    match context.node().txn_client().call_local(id, request, context.deadline()).await {
        Ok(Reply::Identity(identity)) => Ok(Some(identity)),
        Ok(_) => Ok(None),
        Err(Error::ProducerFenced { .. }) if !knows_fenced => Err(codes::INVALID_PRODUCER_EPOCH),
        Err(error) => Err(codes::for_coordinator(&error)),
    }
}

fn split(result: Result<Option<ProducerIdentity>>) -> (Option<Error>, Option<ProducerIdentity>) {
    result.map_or_else(|error| (Some(error), None), |identity| (None, identity))
}
