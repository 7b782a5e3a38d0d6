//! Handles the batches that producers on other nodes send to this node.
//!
//! A request may have several batches for one partition. They are appended and answered in order.

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::controller::is_internal;
use crate::error::{Error, Result};
use crate::node::executor::Executor;
use crate::node::local_topics::LocalTopics;
use crate::node::produce::{Acknowledgement, AppendOptions, Attempt, LeaderAppender, MAX_REQUEST_BATCHES};
use crate::node::router::Router;
use crate::protocol::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
    TopicProduceResponse,
};
use crate::types::{NodeId, TopicId};

/// The longest that the result of one batch waits for the rest of its request. The remaining batches time out.
const MAX_RESULT_DELAY: Duration = Duration::from_millis(250);

pub(crate) struct ProduceHandler {
    pub(crate) node: NodeId,
    pub(crate) executor: Arc<Executor>,
    pub(crate) topics: Arc<LocalTopics>,
    pub(crate) appender: LeaderAppender,
}

impl ProduceHandler {
    pub(crate) fn register(self, router: &Router) {
        let handler = Arc::new(self);
        router.register(move |context, request: ProduceRequest| Arc::clone(&handler).handle(request, context.deadline));
    }

    async fn handle(self: Arc<Self>, request: ProduceRequest, deadline: MonotonicTime) -> Result<ProduceResponse> {
        let ProduceRequest { transactional_id, acks, timeout, topic_data } = request;
        let count: usize = topic_data.iter().map(|topic| topic.partition_data.len()).sum();
        if !(1..=MAX_REQUEST_BATCHES).contains(&count) {
            let reason = format!("a produce request must have 1 to {MAX_REQUEST_BATCHES} batches, got {count}");
            return Err(Error::InvalidRequest { reason });
        }
        let deadline = deadline.min(self.executor.now().after(timeout));
        let transactional_id = transactional_id.map(Arc::from);
        let mut topics = Vec::new();
        for TopicProduceData { topic_id, partition_data } in topic_data {
            let batches = partition_data.into_iter().map(|data| {
                let (index, leader_epoch) = (data.index, data.current_leader_epoch);
                let options = AppendOptions {
                    acks,
                    transactional_id: transactional_id.clone(),
                    topic_id,
                    leader_epoch,
                    deadline,
                };
                let attempt = self.append(data, options).unwrap_or_else(|error| Box::pin(ready(Err(error))));
                PendingBatch { index, attempt, result: Poll::Pending }
            });
            topics.push((topic_id, batches.collect::<Vec<_>>()));
        }

        self.executor.timeout_at(deadline, poll_fn(|context| poll_results(&mut topics, 1, context))).await;
        let deadline = deadline.min(self.executor.now().after(MAX_RESULT_DELAY));
        self.executor.timeout_at(deadline, poll_fn(|context| poll_results(&mut topics, count, context))).await;

        let responses = topics.into_iter().map(|(topic_id, batches)| TopicProduceResponse {
            topic_id,
            partition_responses: batches.into_iter().map(|batch| batch.into_response(self.node)).collect(),
        });
        Ok(ProduceResponse { responses: responses.collect(), ..ProduceResponse::default() })
    }

    fn append(&self, data: PartitionProduceData, options: AppendOptions) -> Result<Attempt> {
        let topic = self.topics.get_by_id(options.topic_id)?;
        if is_internal(&topic.name) {
            return Err(Error::InvalidName {
                name: topic.name.to_string(),
                reason: "cannot produce to an internal topic",
            });
        }
        self.appender.append_encoded(topic.replica(data.index)?, data.records, data.is_pipelined, options)
    }
}

struct PendingBatch {
    index: u32,
    attempt: Attempt,
    result: Poll<Result<Acknowledgement>>,
}

impl PendingBatch {
    fn into_response(self, node: NodeId) -> PartitionProduceResponse {
        let mut response = PartitionProduceResponse { index: self.index, ..PartitionProduceResponse::default() };
        match self.result {
            Poll::Ready(Ok(Acknowledgement { base_offset, append_time })) => {
                (response.base_offset, response.log_append_time) = (Some(base_offset), append_time);
            }
            Poll::Ready(Err(error)) => response.error = Some(error),
            Poll::Pending => response.error = Some(Error::RequestTimedOut { node }),
        }
        response
    }
}

/// Polls the unfinished batches, and is ready once `required` batches have a result.
fn poll_results(topics: &mut [(TopicId, Vec<PendingBatch>)], required: usize, context: &mut Context<'_>) -> Poll<()> {
    let mut finished = 0;
    for batch in topics.iter_mut().flat_map(|(_, batches)| batches) {
        if batch.result.is_pending() {
            batch.result = batch.attempt.as_mut().poll(context);
        }
        finished += usize::from(batch.result.is_ready());
    }
    if finished >= required { Poll::Ready(()) } else { Poll::Pending }
}
