//! Routes transaction requests to their coordinator, on this node or another.
//!
//! The transaction coordinator is the same in a standalone log and in a cluster, and leaves the differences to a
//! [`TransactionMode`]. This is the mode for clusters. As in Kafka, a transactional id is hashed to a partition of
//! `__transaction_state`, whose leader is its coordinator. A [`TransactionContext`] holds the state of one such
//! partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::marker_channel::MarkerChannel;
use super::renewals;
use crate::clock::{ClockReading, MonotonicTime};
use crate::cluster::rpc::handlers::transactions as handlers;
use crate::coordinator::runtime::shard_index;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::directory::leader::Leader;
use crate::error::{Error, Result};
use crate::metadata::cache::MetadataCache;
use crate::protocol::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction, EndTxnRequest,
    InitProducerIdRequest, SetTransactionTimeoutRequest, check_error_field, group_by_topic,
};
use crate::record::control::TransactionResult;
use crate::runtime::executor::{BoxFuture, Task};
use crate::state_machine::ProducerIdentity;
use crate::transaction::context::{PendingMarkers, TransactionContext};
use crate::transaction::coordinator::{Resolution, TransactionCoordinator, TransactionMode};
use crate::transaction::marker_write::MarkerWrite;
use crate::transaction::request::{TxnCall, TxnRequest};
use crate::transaction::state_machine::Reply;
use crate::types::{ProducerEpoch, ProducerId, TopicPartition};
use crate::util::sync::Mutex;
use crate::util::trace::{self, Subject as _};

/// The mode of a node in a cluster. It retries each request until it reaches the right coordinator.
#[derive(Clone)]
pub(crate) struct ClusterTransactions {
    pub(crate) metadata: Arc<MetadataCache>,
    pub(crate) markers: Arc<MarkerChannel>,
}

impl ClusterTransactions {
    /// Translates `request` to Kafka's protocol, and sends it once to a coordinator on another node.
    async fn call_remote(
        &self,
        leader: &Leader,
        id: &str,
        request: TxnRequest<'_>,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        let transactional_id = id.to_owned();
        match request {
            TxnRequest::InitProducerId { timeout, lease, expected } => {
                let request = InitProducerIdRequest {
                    transactional_id: Some(transactional_id),
                    transaction_timeout: timeout,
                    producer_id: expected.map(|producer| producer.id),
                    producer_epoch: expected.map(|producer| producer.epoch),
                    coordinator_epoch: Some(leader.epoch),
                    lease,
                };
                let response = self.markers.router.call(leader.node, &request, deadline).await?;
                to_identity(response.error, response.producer_id, response.producer_epoch)
            }
            TxnRequest::SetTimeout { producer, timeout } => {
                let request = SetTransactionTimeoutRequest {
                    transactional_id,
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    transaction_timeout: timeout,
                };
                self.markers.router.call(leader.node, &request, deadline).await?;
                Ok(Reply::Done)
            }
            TxnRequest::AddPartitions { producer, partitions }
            | TxnRequest::VerifyPartitions { producer, partitions } => {
                let entries = partitions.iter().map(|(id, name)| ((*id, &name.topic), name.partition));
                let topics = group_by_topic(entries).map(|((id, name), partitions)| AddPartitionsToTxnTopic {
                    name: name.clone(),
                    partitions,
                    topic_id: Some(id),
                });
                let transaction = AddPartitionsToTxnTransaction {
                    transactional_id,
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    verify_only: matches!(request, TxnRequest::VerifyPartitions { .. }),
                    topics: topics.collect(),
                };
                self.call_add_partitions(leader, transaction, deadline).await
            }
            // A keep-alive is sent as the verification of no partitions.
            TxnRequest::KeepAlive => {
                let transaction =
                    AddPartitionsToTxnTransaction { transactional_id, verify_only: true, ..Default::default() };
                self.call_add_partitions(leader, transaction, deadline).await
            }
            TxnRequest::EndTxnInEpoch { .. } => {
                Err(Error::Internal { reason: "Kafka clients send this request to the coordinator" })
            }
            TxnRequest::EndTxn { producer, outcome } => {
                let committed = outcome == TransactionResult::Committed;
                let request = EndTxnRequest {
                    transactional_id,
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    committed,
                };
                let response = self.markers.router.call(leader.node, &request, deadline).await?;
                to_identity(response.error, response.producer_id, response.producer_epoch)
            }
        }
    }

    async fn call_add_partitions(
        &self,
        leader: &Leader,
        transaction: AddPartitionsToTxnTransaction,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        let request = AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() };
        let response = self.markers.router.call(leader.node, &request, deadline).await?;
        check_error_field(response.error)?;
        Ok(Reply::Done)
    }
}

impl TransactionMode for ClusterTransactions {
    fn start(&self, coordinator: &Arc<TransactionCoordinator>) {
        self.markers.router.executor().spawn(self.clone().end_hanging_transactions()).detach();
        let listener = Arc::clone(coordinator);
        coordinator.runtime().start_shards(move |context| listener.advance(context));
        handlers::register(&self.markers.router, coordinator, &self.markers);
    }

    fn waits_for_peers(&self) -> bool {
        true
    }

    /// Retries until the call's deadline if the coordinator moves, or the previous transaction is still completing.
    fn call<'a>(
        &'a self,
        coordinator: &'a Arc<TransactionCoordinator>,
        call: TxnCall<'a>,
    ) -> BoxFuture<'a, Result<Reply>> {
        let TxnCall { id, request, deadline, attempts } = call;
        Box::pin(async move {
            let runtime = coordinator.runtime();
            let executor = self.markers.router.executor();
            let mut backoff = self.markers.router.backoff();
            let topic = runtime.state_topic(deadline).await?;
            let index = shard_index(id, topic.routes.len());
            // An attempt returns two nested results. `call_coordinator` may retry after an outer error. It passes the
            // inner result through, so an inner error is final.
            let mut attempt = |leader: Leader| {
                *attempts += 1;
                async move {
                    // A topic that this node no longer knows has been deleted, so a retry cannot succeed.
                    if let Err(error) = request.check_partitions(&self.markers.topics.snapshot()) {
                        return Ok(Err(error));
                    }
                    let is_local = leader.replica.is_some();
                    let reply = if is_local {
                        coordinator.handle(id, request, None, deadline).await?
                    } else {
                        self.call_remote(&leader, id, request, deadline).await?
                    };
                    Ok(Ok(reply))
                }
            };
            loop {
                let error = match runtime.call_coordinator(&topic, index, deadline, &mut attempt).await {
                    Err(error @ Error::ConcurrentTransactions) => error,
                    Err(error) => return Err(error),
                    Ok(final_result) => return final_result,
                };
                let delay = backoff.after_failure(
                    self.markers.router.env().event_fields(),
                    format_args!("a request of transaction {id:?}"),
                    &error,
                );
                let retry_at = executor.now().after(delay);
                if retry_at >= deadline {
                    return Err(error.at_deadline());
                }
                executor.sleep_until(retry_at).await;
            }
        })
    }

    fn start_renewals(
        &self,
        coordinator: &Arc<TransactionCoordinator>,
        id: &str,
        producer: ProducerIdentity,
    ) -> Option<Task<()>> {
        let router = &self.markers.router;
        let renewals = renewals::run(Arc::clone(router), Arc::clone(coordinator), id.to_owned(), producer);
        Some(router.executor().spawn(renewals))
    }

    fn resolve<'a>(
        &'a self,
        _coordinator: &'a TransactionCoordinator,
        producer: ProducerIdentity,
        partition: &'a TopicPartition,
    ) -> BoxFuture<'a, Result<Resolution>> {
        Box::pin(self.ask_coordinators(producer, partition))
    }

    fn prepare_context<'a>(
        &self,
        coordinator: &'a Arc<TransactionCoordinator>,
        id: &str,
    ) -> Result<&'a Mutex<TransactionContext>> {
        coordinator.runtime().local_context(id)
    }

    fn send_markers(
        &self,
        coordinator: &Arc<TransactionCoordinator>,
        id: &str,
        marker: TxnMarkerEntry,
        partitions: Vec<TopicPartition>,
    ) -> Box<dyn PendingMarkers> {
        let env = Arc::clone(self.markers.router.env());
        let channel = Arc::clone(&self.markers);
        let coordinator = Arc::clone(coordinator);
        let id = id.to_owned();
        let is_committed = Arc::new(AtomicBool::new(false));
        let task_is_committed = Arc::clone(&is_committed);
        let task = self.markers.router.executor().spawn(async move {
            if let Err(error) = channel.send(marker, partitions).await {
                // `send` fails only if a newer coordinator has fenced this one. Leave the markers pending, so that this
                // coordinator neither completes the transaction nor sends them again.
                trace::warn!(env, error = &error, "leaving transaction {id} to a newer coordinator");
                return;
            }
            task_is_committed.store(true, Ordering::Release);
            if let Some(context) = coordinator.runtime().context_for(&id) {
                coordinator.advance_and_schedule(context);
            }
        });
        Box::new(MarkerTask { is_committed, _task: task })
    }

    fn wait_for_markers<'a>(
        &'a self,
        _coordinator: &'a Arc<TransactionCoordinator>,
        context: &'a Mutex<TransactionContext>,
        id: &'a str,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let completed = context.lock().completed().clone();
            completed.until_true(|| !context.lock().is_prepared(id)).await;
        })
    }
}

/// The task that sends the markers of one transaction.
struct MarkerTask {
    /// Whether every marker is below its partition's high watermark. This applies to abort markers too.
    is_committed: Arc<AtomicBool>,
    _task: Task<()>,
}

impl PendingMarkers for MarkerTask {
    fn poll(&mut self, _now: ClockReading) -> bool {
        self.is_committed.load(Ordering::Acquire)
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        None
    }

    fn unsynced_writes(&self) -> &[MarkerWrite] {
        &[]
    }
}

fn to_identity(error: Option<Error>, id: Option<ProducerId>, epoch: Option<ProducerEpoch>) -> Result<Reply> {
    check_error_field(error)?;
    let (Some(id), Some(epoch)) = (id, epoch) else {
        return Err(Error::invalid_request("the response has no producer id or epoch"));
    };
    Ok(Reply::Identity(ProducerIdentity { id, epoch }))
}
