//! Handles `InitProducerId`, `AddPartitionsToTxn`, `EndTxn`, `WriteTxnMarkers`, `RenewLease`, `SetTransactionTimeout`
//! and `ResolveTransaction`.
//!
//! These requests come from other nodes of the cluster. The last three do not exist in Kafka. `ResolveTransaction` asks
//! a coordinator whether to commit or abort a transaction that was left open in a partition.

use std::sync::Arc;

use crate::cluster::rpc::router::{RequestContext, Router};
use crate::cluster::transaction::marker_channel::MarkerChannel;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::error::{Error, Result};
use crate::metadata::state_machine::STATE_TOPIC;
use crate::protocol::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, EndTxnRequest, EndTxnResponse, InitProducerIdRequest,
    InitProducerIdResponse, PartitionError, RenewLeaseRequest, RenewLeaseResponse, ResolveTransactionRequest,
    ResolveTransactionResponse, SetTransactionTimeoutRequest, SetTransactionTimeoutResponse, TopicErrors,
    WritableTxnMarkerResult, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::state_machine::ProducerIdentity;
use crate::transaction::client::expect_identity;
use crate::transaction::coordinator::{Resolution, TransactionCoordinator};
use crate::transaction::request::TxnRequest;
use crate::types::{TopicId, TopicPartition, check_topic_name};

/// The maximum number of partitions in one request.
const MAX_PARTITIONS: usize = 1 << 20;

pub(crate) fn register(router: &Router, coordinator: &Arc<TransactionCoordinator>, markers: &Arc<MarkerChannel>) {
    let this = Arc::clone(coordinator);
    router.register(move |context, request| init_producer_id(Arc::clone(&this), context, request));
    let this = Arc::clone(coordinator);
    let channel = Arc::clone(markers);
    router.register(move |context, request| add_partitions(Arc::clone(&this), Arc::clone(&channel), context, request));
    let this = Arc::clone(coordinator);
    router.register(move |context, request| end_txn(Arc::clone(&this), context, request));
    let channel = Arc::clone(markers);
    router.register(move |_, request| write_markers(Arc::clone(&channel), request));
    let this = Arc::clone(coordinator);
    router.register(move |_, request| resolve(Arc::clone(&this), request));
    let this = Arc::clone(coordinator);
    router.register(move |_, request| {
        let coordinator = Arc::clone(&this);
        async move { renew_lease(&coordinator, &request) }
    });
    let this = Arc::clone(coordinator);
    router.register(move |context, request| set_timeout(Arc::clone(&this), context, request));
}

async fn init_producer_id(
    coordinator: Arc<TransactionCoordinator>,
    context: RequestContext,
    message: InitProducerIdRequest,
) -> Result<InitProducerIdResponse> {
    let id = message.transactional_id.ok_or_else(|| Error::invalid_request("the transactional id is missing"))?;
    let expected = match (message.producer_id, message.producer_epoch) {
        (Some(id), Some(epoch)) => Some(ProducerIdentity { id, epoch }),
        (None, None) => None,
        _ => return Err(Error::invalid_request("a producer id and epoch must be given together")),
    };
    let request = TxnRequest::InitProducerId { timeout: message.transaction_timeout, lease: message.lease, expected };
    let reply = coordinator.handle(&id, request, message.coordinator_epoch, context.deadline).await?;
    let next = expect_identity(reply)?;
    Ok(InitProducerIdResponse { producer_id: Some(next.id), producer_epoch: Some(next.epoch), ..Default::default() })
}

async fn set_timeout(
    coordinator: Arc<TransactionCoordinator>,
    context: RequestContext,
    message: SetTransactionTimeoutRequest,
) -> Result<SetTransactionTimeoutResponse> {
    let producer = ProducerIdentity { id: message.producer_id, epoch: message.producer_epoch };
    let request = TxnRequest::SetTimeout { producer, timeout: message.transaction_timeout };
    coordinator.handle(&message.transactional_id, request, None, context.deadline).await?;
    Ok(SetTransactionTimeoutResponse {})
}

fn renew_lease(coordinator: &Arc<TransactionCoordinator>, message: &RenewLeaseRequest) -> Result<RenewLeaseResponse> {
    let producer = ProducerIdentity { id: message.producer_id, epoch: message.producer_epoch };
    coordinator.renew_lease(&message.transactional_id, producer)?;
    Ok(RenewLeaseResponse {})
}

async fn add_partitions(
    coordinator: Arc<TransactionCoordinator>,
    markers: Arc<MarkerChannel>,
    context: RequestContext,
    message: AddPartitionsToTxnRequest,
) -> Result<AddPartitionsToTxnResponse> {
    let [transaction] = &message.transactions[..] else {
        return Err(Error::invalid_request("expected exactly one transaction"));
    };
    let mut partitions = Vec::new();
    for topic in &transaction.topics {
        push_partitions(&mut partitions, &topic.name, topic.topic_id, &topic.partitions)?;
    }
    let producer = ProducerIdentity { id: transaction.producer_id, epoch: transaction.producer_epoch };
    let request = if transaction.verify_only && partitions.is_empty() {
        // A keep-alive has no message of its own. It is sent as the verification of no partitions.
        TxnRequest::KeepAlive
    } else if transaction.verify_only {
        TxnRequest::VerifyPartitions { producer, partitions: &partitions }
    } else {
        TxnRequest::AddPartitions { producer, partitions: &partitions }
    };
    // This node must know the partitions first. One that is missing from its metadata would count as deleted, and get
    // no transaction marker.
    markers.wait_for_partitions(request, context.deadline).await?;
    coordinator.handle(&transaction.transactional_id, request, None, context.deadline).await?;
    Ok(AddPartitionsToTxnResponse::default())
}

async fn end_txn(
    coordinator: Arc<TransactionCoordinator>,
    context: RequestContext,
    message: EndTxnRequest,
) -> Result<EndTxnResponse> {
    let producer = ProducerIdentity { id: message.producer_id, epoch: message.producer_epoch };
    let request = TxnRequest::EndTxn { producer, outcome: to_result(message.committed) };
    let reply = coordinator.handle(&message.transactional_id, request, None, context.deadline).await?;
    let next = expect_identity(reply)?;
    Ok(EndTxnResponse { producer_id: Some(next.id), producer_epoch: Some(next.epoch), ..Default::default() })
}

async fn write_markers(
    markers: Arc<MarkerChannel>,
    message: WriteTxnMarkersRequest,
) -> Result<WriteTxnMarkersResponse> {
    let [marker] = &message.markers[..] else { return Err(Error::invalid_request("expected exactly one marker")) };
    let mut partitions = Vec::new();
    for topic in &marker.topics {
        push_partitions(&mut partitions, &topic.name, topic.topic_id, &topic.partition_indexes)?;
    }
    let entry = TxnMarkerEntry {
        producer: ProducerIdentity { id: marker.producer_id, epoch: marker.producer_epoch },
        result: to_result(marker.transaction_result),
        version: if marker.keeps_epoch { TransactionVersion::V1 } else { TransactionVersion::V2 },
        coordinator_epoch: marker.coordinator_epoch,
    };
    let results = markers.write(entry, partitions).await.into_iter();
    let mut errors =
        results.map(|(name, result)| PartitionError { partition_index: name.partition, error: result.err() });
    // The results are in the order of the request, so each topic takes the next ones.
    let mut topics = Vec::with_capacity(marker.topics.len());
    for topic in &marker.topics {
        let partitions = errors.by_ref().take(topic.partition_indexes.len()).collect();
        topics.push(TopicErrors { name: topic.name.clone(), partitions });
    }
    let result = WritableTxnMarkerResult { producer_id: marker.producer_id, topics };
    Ok(WriteTxnMarkersResponse { markers: vec![result] })
}

async fn resolve(
    coordinator: Arc<TransactionCoordinator>,
    message: ResolveTransactionRequest,
) -> Result<ResolveTransactionResponse> {
    let producer = ProducerIdentity { id: message.producer_id, epoch: message.producer_epoch };
    let partition = TopicPartition { topic: message.topic, partition: message.partition };
    let mut response = ResolveTransactionResponse::default();
    match coordinator.resolve(message.state_partition, producer, &partition).await? {
        Resolution::Pending { id } => {
            response.is_pending = true;
            response.transactional_id = id;
        }
        Resolution::Hanging(result) => response.is_committed = result == TransactionResult::Committed,
    }
    Ok(response)
}

/// Validates one topic of a request, and appends its partitions to `partitions`.
fn push_partitions(
    partitions: &mut Vec<(TopicId, TopicPartition)>,
    name: &str,
    id: Option<TopicId>,
    indexes: &[u32],
) -> Result<()> {
    let id = id.ok_or_else(|| Error::invalid_request("a topic id is missing"))?;
    check_topic_name(name).map_err(Error::invalid_request)?;
    if name == STATE_TOPIC {
        return Err(Error::invalid_request("a transaction cannot include the transaction state topic"));
    }
    if partitions.len() + indexes.len() > MAX_PARTITIONS {
        return Err(Error::invalid_request("the request names too many partitions"));
    }
    partitions.extend(indexes.iter().map(|index| (id, (name, *index).into())));
    Ok(())
}

const fn to_result(is_commit: bool) -> TransactionResult {
    if is_commit { TransactionResult::Committed } else { TransactionResult::Aborted }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::OtherError;

    #[test]
    fn invalid_partitions_are_rejected() {
        let id = Some(TopicId([1; 16]));
        let long_name = "t".repeat(1000);
        for (name, id, count) in
            [("t", None, 1), (&long_name, id, 1), (STATE_TOPIC, id, 1), ("t", id, MAX_PARTITIONS + 1)]
        {
            let result = push_partitions(&mut Vec::new(), name, id, &vec![0; count]);
            assert!(matches!(result, Err(Error::Other(OtherError::InvalidRequest { .. }))), "{result:?}");
        }
    }
}
