//! Handles `DescribeProducers`, `DescribeTransactions`, `ListTransactions` and `WriteTxnMarkers` (KIP-664).

use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::protocol::{
    ActiveProducer, DescribeProducersPartition, DescribeProducersRequest, DescribeProducersResponse,
    DescribeProducersTopic, DescribeTransactionsRequest, DescribeTransactionsResponse, DescribedTransaction,
    ListTransactionsRequest, ListTransactionsResponse, ListedTransaction, PartitionError, PartitionsOfTopic,
    TopicErrors, WritableTxnMarkerResult, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::transaction::state_machine::TransactionState;
use crate::util::collections::SortedSet;
use crate::wire::admin::distinct_partitions;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::context::audit::{Scope, audited};
use crate::wire::offsets::with_leader;
use crate::wire::security::{Operation, Resource};

/// The names of Kafka's states. The last two do not occur here.
const STATE_NAMES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

const fn state_name(state: TransactionState) -> &'static str {
    match state {
        TransactionState::Empty => "Empty",
        TransactionState::Ongoing => "Ongoing",
        TransactionState::Prepared(TransactionResult::Committed) => "PrepareCommit",
        TransactionState::Prepared(TransactionResult::Aborted) => "PrepareAbort",
        TransactionState::Complete(TransactionResult::Committed) => "CompleteCommit",
        TransactionState::Complete(TransactionResult::Aborted) => "CompleteAbort",
    }
}

pub(in crate::wire) async fn describe_producers(
    context: RequestContext,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let requested = request.topics.into_iter().map(|topic| (topic.name, topic.partition_indexes));
    let mut topics = Vec::new();
    for (name, indexes) in distinct_partitions(requested) {
        let topic = context.topic(Operation::Read, &name);
        let mut partitions = Vec::new();
        for partition_index in indexes {
            let mut described = DescribeProducersPartition { partition_index, ..Default::default() };
            match with_leader(&topic, partition_index, None, |partition| Ok(active_producers(partition))) {
                Ok(producers) => described.active_producers = producers,
                Err(error) => described.error = Some(codes::for_partition_admin(&error)),
            }
            partitions.push(described);
        }
        topics.push(DescribeProducersTopic { name, partitions });
    }
    DescribeProducersResponse { topics, ..Default::default() }
}

fn active_producers(partition: &Partition) -> Vec<ActiveProducer> {
    let mut producers = Vec::new();
    let states: Vec<_> = partition.with_producers(|all| all.iter().map(|(id, state)| (id, state.clone())).collect());
    for (producer_id, state) in states {
        let last_sequence = state.recent_batches.last().and_then(|batch| batch.last_sequence);
        producers.push(ActiveProducer {
            producer_id,
            producer_epoch: state.epoch.0.into(),
            last_sequence: last_sequence.map(|sequence| sequence.0),
            last_timestamp: state.last_timestamp,
            coordinator_epoch: state.coordinator_epoch,
            current_txn_start_offset: state.txn_first_offset,
        });
    }
    producers
}

pub(in crate::wire) async fn describe_transactions(
    context: RequestContext,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    // Remove duplicates, so that a small request cannot cause a huge response.
    let ids: SortedSet<_> = request.transactional_ids.into_iter().collect();
    let mut transaction_states = Vec::new();
    for transactional_id in ids {
        let described = match describe_transaction(&context, &transactional_id) {
            Ok(described) => described,
            Err(error) => DescribedTransaction { error: Some(error), transactional_id, ..Default::default() },
        };
        transaction_states.push(described);
    }
    DescribeTransactionsResponse { transaction_states, ..Default::default() }
}

fn describe_transaction(context: &RequestContext, id: &str) -> Result<DescribedTransaction> {
    context.authorize(Operation::Describe, Resource::TransactionalId(id))?;
    if id.is_empty() {
        return Err(codes::INVALID_REQUEST);
    }
    let found = context.node().txn_client().admin().describe(id).map_err(|error| codes::for_coordinator(&error))?;
    let metadata = found.ok_or(codes::TRANSACTIONAL_ID_NOT_FOUND)?;
    let mut topics = Vec::new();
    for (topic, indexes) in metadata.partitions {
        if context.is_allowed(Operation::Describe, Resource::Topic(&topic)) {
            topics.push(PartitionsOfTopic { topic, partitions: indexes.into_iter().collect() });
        }
    }
    Ok(DescribedTransaction {
        error: None,
        transactional_id: id.to_owned(),
        transaction_state: state_name(metadata.state).to_owned(),
        transaction_timeout: metadata.timeout_ms,
        transaction_start_time: metadata.started_at,
        producer_id: metadata.producer_id,
        producer_epoch: metadata.producer_epoch,
        topics,
    })
}

pub(in crate::wire) async fn list_transactions(
    context: RequestContext,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let mut response = ListTransactionsResponse::default();
    match list_matching(&context, &request).await {
        Ok(listed) => response.transaction_states = listed,
        Err(error) => response.error = Some(codes::bare(&error)),
    }
    response.unknown_state_filters = request.state_filters;
    response.unknown_state_filters.retain(|name| !STATE_NAMES.contains(&name.as_str()));
    response
}

async fn list_matching(context: &RequestContext, request: &ListTransactionsRequest) -> Result<Vec<ListedTransaction>> {
    let listed = context.node().txn_client().admin().list(context.deadline()).await;
    // This is the only code after which clients ask the same node again.
    let mut listed = listed.map_err(|_| codes::COORDINATOR_LOAD_IN_PROGRESS)?;
    listed.retain(|(id, _)| context.is_allowed(Operation::Describe, Resource::TransactionalId(id)));
    if !request.state_filters.is_empty() {
        let states: SortedSet<_> = request.state_filters.iter().map(String::as_str).collect();
        listed.retain(|(_, metadata)| states.contains(&state_name(metadata.state)));
    }
    if !request.producer_id_filters.is_empty() {
        let producers: SortedSet<_> = request.producer_id_filters.iter().copied().collect();
        listed.retain(|(_, metadata)| producers.contains(&metadata.producer_id.0));
    }
    // The filter selects the transactions that started more than this many milliseconds ago. It is off if negative.
    if request.duration_filter >= 0 {
        let started_before = context.node().clock().wall().0.saturating_sub(request.duration_filter);
        // As in Kafka, an id that has never had a transaction has the start time −1.
        listed.retain(|(_, metadata)| metadata.started_at.map_or(-1, |time| time.0) < started_before);
    }
    if let Some(pattern) = &request.transactional_id_pattern
        && !pattern.is_empty()
    {
        let ids: Vec<_> = listed.iter().map(|(id, _)| id.as_str()).collect();
        let matches = context.match_pattern(pattern, &ids).await?;
        listed = listed.into_iter().zip(matches).filter_map(|(entry, is_match)| is_match.then_some(entry)).collect();
    }
    let entries = listed.into_iter().map(|(transactional_id, metadata)| ListedTransaction {
        transactional_id,
        producer_id: metadata.producer_id,
        transaction_state: state_name(metadata.state).to_owned(),
    });
    Ok(entries.collect())
}

/// Lets an operator abort a transaction in single partitions. It writes no commit markers.
pub(in crate::wire) async fn write_txn_markers(
    context: RequestContext,
    request: WriteTxnMarkersRequest,
) -> WriteTxnMarkersResponse {
    let is_allowed = context.is_allowed(Operation::ClusterAction, Resource::Cluster)
        || context.authorize(Operation::Alter, Resource::Cluster).is_ok();
    let mut markers = Vec::with_capacity(request.markers.len());
    for marker in request.markers {
        let producer = ProducerIdentity { id: marker.producer_id, epoch: marker.producer_epoch };
        let is_commit = marker.transaction_result;
        let mut topics = Vec::with_capacity(marker.topics.len());
        for wanted in marker.topics {
            let topic = if !is_allowed {
                Err(codes::CLUSTER_AUTHORIZATION_FAILED)
            } else if is_commit {
                // Only a coordinator can commit.
                Err(codes::INVALID_REQUEST)
            } else {
                context.node().local_topics().get(&wanted.name)
            };
            let mut partitions = Vec::with_capacity(wanted.partition_indexes.len());
            for partition_index in wanted.partition_indexes {
                let error = match &topic {
                    Ok(topic) => abort(&context, topic, partition_index, producer).await.err(),
                    Err(error) => Some(codes::for_partition_admin(error)),
                };
                partitions.push(PartitionError { partition_index, error });
            }
            topics.push(TopicErrors { name: wanted.name, partitions });
        }
        markers.push(WritableTxnMarkerResult { producer_id: producer.id, topics });
    }
    WriteTxnMarkersResponse { markers }
}

async fn abort(context: &RequestContext, topic: &Topic, index: u32, producer: ProducerIdentity) -> Result<()> {
    let replica = topic.replica(index).map_err(|error| codes::for_partition_admin(&error))?;
    let admin = context.node().txn_client().admin();
    let abort = admin.abort(context.node().groups().local_coordinator(), replica, producer, context.deadline());
    let action = format!("abort the transaction of producer {} in {}-{index}", producer.id.0, topic.name);
    let abort = audited(context, Scope::Partition(&topic.name, index), action, abort);
    match context.executor().timeout_at(context.deadline(), abort).await {
        Some(Ok(())) => Ok(()),
        Some(Err(Error::ProducerFenced { .. })) => Err(codes::INVALID_PRODUCER_EPOCH),
        Some(Err(error)) => Err(codes::for_partition_admin(&error)),
        None => Err(codes::for_partition_admin(&codes::REQUEST_TIMED_OUT)),
    }
}
