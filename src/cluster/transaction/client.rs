//! Routes transaction requests to their coordinator, on this node or another.

use std::sync::Arc;

use super::coordinator::ClusterCoordinator;
use super::hanging::HangingTransactions;
use super::marker_channel::MarkerChannel;
use crate::clock::{ClockReading, MonotonicTime};
use crate::cluster::rpc::handlers::transactions as handlers;
use crate::cluster::rpc::router::Router;
use crate::error::{ClusterError, Error, Result, TransactionError};
use crate::log::coordinator::runtime::{CoordinatorRuntime, shard_index};
use crate::log::group::coordinator::GroupCoordinator;
use crate::log::leader::Leader;
use crate::log::manager::local_topics::LocalTopics;
#[cfg(feature = "wire")]
use crate::log::manager::local_topics::Topic;
use crate::log::metadata::cache::MetadataCache;
use crate::log::metadata::controller_client::ControllerClient;
use crate::log::metadata::producer_ids::ProducerIdManager;
use crate::log::runtime::environment::Environment;
use crate::log::runtime::executor::BoxFuture;
use crate::log::runtime::scheduled_task::ScheduledTask;
use crate::log::runtime::scheduler::Scheduler;
use crate::log::state_machine::ProducerIdentity;
use crate::log::transaction::coordinator::{ClusterTransactions, TxnRequest};
use crate::log::transaction::state_machine::Reply;
use crate::protocol::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction, EndTxnRequest,
    InitProducerIdRequest, group_by_topic,
};
use crate::record::control::TransactionResult;
use crate::types::{ProducerEpoch, ProducerId};

/// Owns this node's coordinator, and retries each request until it reaches the right one.
pub(crate) struct CoordinatorClient {
    scheduler: Arc<Scheduler>,
    router: Arc<Router>,
    topics: Arc<LocalTopics>,
    coordinator: Arc<ClusterCoordinator>,
}

impl CoordinatorClient {
    #[expect(clippy::too_many_arguments, reason = "each argument is a component of the node")]
    pub(crate) fn new(
        env: Arc<Environment>,
        scheduler: Arc<Scheduler>,
        router: Arc<Router>,
        metadata: Arc<MetadataCache>,
        topics: Arc<LocalTopics>,
        controller: Arc<ControllerClient>,
        producer_ids: Arc<ProducerIdManager>,
        groups: Arc<GroupCoordinator>,
    ) -> Self {
        let executor = scheduler.executor();
        let markers = MarkerChannel::new(
            Arc::clone(&env),
            Arc::clone(executor),
            Arc::clone(&topics),
            Arc::clone(&router),
            groups,
        );
        let runtime =
            CoordinatorRuntime::new(Arc::clone(&env), Arc::clone(&scheduler), Arc::clone(&topics), controller);
        let coordinator = ClusterCoordinator::new(
            Arc::clone(&env),
            Arc::clone(executor),
            Arc::clone(&topics),
            producer_ids,
            markers,
            runtime,
        );
        let hanging = HangingTransactions {
            env,
            executor: Arc::clone(executor),
            router: Arc::clone(&router),
            metadata,
            topics: Arc::clone(&topics),
            coordinator: Arc::clone(&coordinator),
        };
        executor.spawn(hanging.run()).detach();
        Self { scheduler, router, topics, coordinator }
    }

    async fn call_with_retries(
        &self,
        id: &str,
        request: TxnRequest<'_>,
        deadline: MonotonicTime,
        attempts: &mut u64,
    ) -> Result<Reply> {
        let coordinator = &self.coordinator;
        let runtime = coordinator.runtime();
        let executor = self.scheduler.executor();
        let mut backoff = self.router.backoff();
        let topic = runtime.state_topic(deadline).await?;
        let index = shard_index(id, topic.routes.len());
        let mut attempt = |leader: Leader| {
            *attempts += 1;
            async move {
                // A topic that this node no longer knows has been deleted, so return `Ok(Err(..))` to stop the retries.
                if let Err(error) = request.check_partitions(&self.topics.snapshot()) {
                    return Ok(Err(error));
                }
                let reply = match leader.replica {
                    Some(_) => coordinator.handle(id, request, None, deadline).await?,
                    None => self.call_remote(&leader, id, request, deadline).await?,
                };
                Ok(Ok(reply))
            }
        };
        loop {
            let result = runtime.call_coordinator(&topic, index, deadline, &mut attempt).await;
            let retry_at = executor.now().after(backoff.next_delay());
            match result {
                Err(Error::Transaction(TransactionError::ConcurrentTransactions)) if retry_at < deadline => {
                    executor.sleep_until(retry_at).await
                }
                result => return result?,
            }
        }
    }

    async fn call_remote(
        &self,
        leader: &Leader,
        id: &str,
        request: TxnRequest<'_>,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        let transactional_id = id.to_owned();
        match request {
            TxnRequest::InitProducerId { timeout, expected } => {
                let request = InitProducerIdRequest {
                    transactional_id: Some(transactional_id),
                    transaction_timeout: timeout,
                    producer_id: expected.map(|producer| producer.id),
                    producer_epoch: expected.map(|producer| producer.epoch),
                    coordinator_epoch: Some(leader.epoch),
                };
                let response = self.router.call(leader.node, &request, deadline).await?;
                to_identity(response.error, response.producer_id, response.producer_epoch)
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
                let request = AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() };
                let response = self.router.call(leader.node, &request, deadline).await?;
                match response.error {
                    Some(error) => Err(error),
                    None => Ok(Reply::Done),
                }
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
                let response = self.router.call(leader.node, &request, deadline).await?;
                to_identity(response.error, response.producer_id, response.producer_epoch)
            }
        }
    }
}

impl ClusterTransactions for CoordinatorClient {
    fn start(&self) {
        self.coordinator.start();
        handlers::register(&self.router, &self.coordinator);
    }

    fn call<'a>(
        &'a self,
        id: &'a str,
        request: TxnRequest<'a>,
        deadline: MonotonicTime,
        attempts: &'a mut u64,
    ) -> BoxFuture<'a, Result<Reply>> {
        Box::pin(self.call_with_retries(id, request, deadline, attempts))
    }

    #[cfg(feature = "wire")]
    fn call_local<'a>(
        &'a self,
        id: &'a str,
        request: TxnRequest<'a>,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<Reply>> {
        Box::pin(self.coordinator.handle(id, request, None, deadline))
    }

    #[cfg(feature = "wire")]
    fn state_topic(&self, deadline: MonotonicTime) -> BoxFuture<'_, Result<Arc<Topic>>> {
        Box::pin(self.coordinator.runtime().state_topic(deadline))
    }
}

impl ScheduledTask for CoordinatorClient {
    fn deadline(&self) -> Option<MonotonicTime> {
        self.coordinator.runtime().deadline()
    }

    fn run(&self, now: ClockReading) {
        self.coordinator.run_timers(now);
    }

    fn fail(&self, error: &Error) {
        self.coordinator.runtime().fail_all(error);
    }
}

fn to_identity(error: Option<Error>, id: Option<ProducerId>, epoch: Option<ProducerEpoch>) -> Result<Reply> {
    if let Some(error) = error {
        return Err(error);
    }
    let (Some(id), Some(epoch)) = (id, epoch) else {
        return Err(Error::Cluster(ClusterError::InvalidRequest {
            reason: "the response has no producer id or epoch".to_owned(),
        }));
    };
    Ok(Reply::Identity(ProducerIdentity { id, epoch }))
}
