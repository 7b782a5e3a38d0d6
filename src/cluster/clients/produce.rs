//! Sends one producer's batches to their leaders. Batches that are ready for the same node share a request.
//!
//! A leader can respond before all batches of a request have finished. It then reports a timeout for the unfinished
//! batches, and adds a *continuation*: an id with which this client asks for their real results.

use std::future::ready;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::rpc::appender::{AppendOptions, Attempt, BatchSource, LeaderAppender};
use crate::cluster::rpc::conditions::encode_condition;
use crate::cluster::rpc::router::Router;
use crate::directory::leader::Leader;
use crate::error::{Error, OtherError, Result, TimeoutReason};
use crate::node::produce::{Acknowledgement, ClosedBatch};
use crate::partition::{AppendCondition, LocalBatch};
use crate::protocol::{
    ConditionalProduceRequest, PartitionProduceData, ProduceRequest, ProduceResponse, ProduceResultsRequest,
    TopicProduceData, encode_acks,
};
use crate::record::builder::BatchBuilder;
use crate::runtime::executor::{Task, yield_now};
use crate::types::{Acks, NodeId, TopicId};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify};

/// The maximum number of batches in a request.
pub(crate) const MAX_REQUEST_BATCHES: usize = 256;
/// The maximum total size of the batches in a request. A larger batch is sent alone. Kafka: `max.request.size`.
const MAX_REQUEST_BYTES: usize = 1 << 20;

/// Sends batches to their leaders. It never retries, because the producer decides which batches to send again.
pub(crate) struct ProduceClient {
    router: Arc<Router>,
    appender: LeaderAppender,
    request_timeout: Duration,
    acks: Acks,
    transactional_id: Option<Arc<str>>,
    requests: Mutex<Requests>,
}

#[derive(Default)]
struct Requests {
    /// The latest request to each node, to which batches can be added until it is sent.
    latest: SortedMap<NodeId, Weak<PendingRequest>>,
    /// The number of [`Hold`] guards.
    holds: usize,
    /// The requests that are held back until any [`Hold`] is dropped, oldest first.
    held: Vec<Weak<PendingRequest>>,
}

/// Where and how to send a batch.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub(super) topic_id: TopicId,
    pub(super) partition: u32,
    pub(super) leader: &'a Leader,
    pub(super) condition: Option<AppendCondition>,
    /// Whether the batch before this one has not been acknowledged.
    pub(super) is_pipelined: bool,
    /// Set if an earlier attempt may have written the batch: an upper bound on the time since then.
    pub(super) retry_age: Option<Duration>,
}

impl ProduceClient {
    pub(crate) fn new(
        router: Arc<Router>,
        appender: LeaderAppender,
        request_timeout: Duration,
        acks: Acks,
        transactional_id: Option<Arc<str>>,
    ) -> Self {
        Self { router, appender, request_timeout, acks, transactional_id, requests: Mutex::default() }
    }

    /// Holds back new requests until the guard is dropped.
    pub(super) fn hold_requests(&self) -> Hold<'_> {
        self.requests.lock().holds += 1;
        Hold(self)
    }

    /// Adds a batch to the latest request for its leader, if that request is unsent and has room. Otherwise, creates a
    /// request.
    fn send_remote(&self, to: Destination<'_>, batch: &mut BatchBuilder) -> Result<Attempt> {
        let (min_given_timestamp, max_given_timestamp) = batch.given_timestamps().unzip();
        let data = PartitionProduceData {
            index: to.partition,
            records: Bytes::copy_from_slice(batch.encode()?),
            current_leader_epoch: Some(to.leader.epoch),
            is_pipelined: to.is_pipelined,
            condition: to.condition.map(encode_condition),
            retry_age_ms: to.retry_age.map(|age| i64::try_from(age.as_millis()).unwrap_or(i64::MAX)),
            lists_given_timestamps: true,
            min_given_timestamp,
            max_given_timestamp,
        };
        let mut requests = self.requests.lock();
        let latest = requests.latest.entry(to.leader.node).or_default();
        if let Some(request) = latest.upgrade() {
            let mut unsent = request.exchange.unsent.lock();
            if let Some(batches) = unsent.as_mut()
                && batches.has_room(&data)
            {
                let position = batches.push(to.topic_id, data);
                return Ok(request.attempt(position));
            }
        }
        let mut batches = RequestBatches::default();
        let position = batches.push(to.topic_id, data);
        let exchange = Arc::new(Exchange { unsent: Mutex::new(Some(batches)), ..Exchange::default() });
        let request = Arc::new(PendingRequest { to: to.leader.node, exchange, task: OnceLock::new() });
        *latest = Arc::downgrade(&request);
        if requests.holds > 0 {
            requests.held.push(Arc::downgrade(&request));
        } else {
            self.start_request(&request);
        }
        Ok(request.attempt(position))
    }

    /// Spawns a task that sends the batches of `request`, and any that are added before it runs.
    fn start_request(&self, request: &PendingRequest) {
        let to = request.to;
        let shared = Arc::clone(&request.exchange);
        let router = Arc::clone(&self.router);
        let transactional_id = self.transactional_id.as_deref().map(str::to_owned);
        let acks = self.acks;
        let timeout = self.request_timeout;
        let deadline = self.router.executor().now().after(timeout);
        let task = self.router.executor().spawn(async move {
            let RequestBatches { topics: topic_data, has_conditions, .. } =
                shared.unsent.lock().take().unwrap_or_default();
            let request = ProduceRequest { transactional_id, acks: encode_acks(acks), timeout, topic_data };
            let response = if has_conditions {
                let request = ConditionalProduceRequest { produce: request };
                router.call(to, &request, deadline).await.map(|response| response.produce)
            } else {
                router.call(to, &request, deadline).await
            };
            let mut next_continuation = shared.publish(response);
            while let Some(continuation) = next_continuation {
                // The router limits the number of outstanding calls. Let the calls that wait for that limit go first.
                yield_now().await;
                let results = router.call(to, &ProduceResultsRequest { continuation }, deadline).await;
                // This error says nothing about the unfinished batches. They keep the timeout from the previous
                // response, which tells the producer that they may have been written.
                let Ok(results) = results else { return shared.abandon_pending() };
                next_continuation = shared.publish(Ok(results.produce));
            }
        });
        request.task.get_or_init(|| task);
    }

    /// Queues a batch for its leader. Never waits for the disk or another node.
    /// The returned `Attempt` is a future for the leader's acknowledgement.
    pub(super) fn send(&self, to: Destination<'_>, batch: &mut dyn ClosedBatch) -> Attempt {
        let attempt = match &to.leader.replica {
            // The leader is on this node.
            Some(replica) => {
                let options = AppendOptions {
                    acks: self.acks,
                    transactional_id: self.transactional_id.clone(),
                    topic_id: to.topic_id,
                    leader_epoch: Some(to.leader.epoch),
                    condition: to.condition,
                    retry_age: to.retry_age,
                    deadline: self.router.executor().now().after(self.request_timeout),
                    source: BatchSource::Local(LocalBatch::of(batch.builder())),
                };
                let records = batch.share();
                records.and_then(|records| self.appender.append(replica, records, to.is_pipelined, options))
            }
            None => self.send_remote(to, batch.builder()),
        };
        attempt.unwrap_or_else(|error| Box::pin(ready(Err(error))))
    }
}

/// Delays the start of new requests. Without it, another thread could send a request as soon as it has its first batch,
/// and the batches that the holder is about to add would need a second request.
pub(super) struct Hold<'a>(&'a ProduceClient);

impl Drop for Hold<'_> {
    /// Starts all held requests, so that they keep their order, and overlapping holds cannot delay them forever.
    fn drop(&mut self) {
        let mut requests = self.0.requests.lock();
        requests.holds -= 1;
        for request in requests.held.drain(..).filter_map(|request| request.upgrade()) {
            self.0.start_request(&request);
        }
    }
}

/// A produce request in flight. The [`Attempt`] of each of its batches holds a reference, so the request is cancelled
/// once all of them are dropped.
struct PendingRequest {
    to: NodeId,
    exchange: Arc<Exchange>,
    /// Unset while the request is held back.
    task: OnceLock<Task<()>>,
}

/// The state that a request's task shares with the attempts of its batches.
#[derive(Default)]
struct Exchange {
    /// The batches to send, or `None` once the task has taken them.
    unsent: Mutex<Option<RequestBatches>>,
    /// The latest response.
    response: Mutex<Option<Result<ProduceResponse>>>,
    responded: Notify,
}

impl Exchange {
    /// Stores a response. If the leader has responded before all batches have finished, returns the *continuation*:
    /// the id with which to ask for the remaining results. Until then, those batches have a timeout as their result.
    fn publish(&self, response: Result<ProduceResponse>) -> Option<u64> {
        let continuation = response.as_ref().ok().and_then(|response| response.continuation);
        *self.response.lock() = Some(response);
        self.responded.notify();
        continuation
    }

    /// Makes the latest response final.
    fn abandon_pending(&self) {
        if let Some(Ok(response)) = &mut *self.response.lock() {
            response.continuation = None;
        }
        self.responded.notify();
    }

    /// Returns `None` while the batch is pending.
    fn acknowledgement(&self, position: Position) -> Result<Option<Acknowledgement>> {
        let response = self.response.lock();
        let Some(response) = &*response else { return Ok(None) };
        let response = response.as_ref().map_err(Clone::clone)?;
        let missing =
            || Error::Other(OtherError::InvalidRequest { reason: "a produce response omits a batch".to_owned() });
        let topic = response.responses.get(position.topic).ok_or_else(missing)?;
        let result = topic.partition_responses.get(position.batch).ok_or_else(missing)?;
        match &result.error {
            // While the response has a continuation, a timeout only means that the batch has not finished yet.
            Some(Error::TimedOut { reason: TimeoutReason::Request { .. } }) if response.continuation.is_some() => {
                Ok(None)
            }
            Some(error) => Err(error.clone()),
            None => {
                let base_offset = result.base_offset.ok_or_else(missing)?;
                Ok(Some(Acknowledgement { base_offset, append_time: result.log_append_time }))
            }
        }
    }
}

/// The indexes of a topic in a request, and of a batch in that topic. The response has the same order.
#[derive(Clone, Copy)]
struct Position {
    topic: usize,
    batch: usize,
}

impl PendingRequest {
    fn attempt(self: &Arc<Self>, position: Position) -> Attempt {
        let request = Arc::clone(self);
        Box::pin(async move {
            let exchange = &request.exchange;
            exchange.responded.until(|| exchange.acknowledgement(position).transpose()).await
        })
    }
}

#[derive(Default)]
struct RequestBatches {
    topics: Vec<TopicProduceData>,
    count: usize,
    bytes: usize,
    has_conditions: bool,
}

impl RequestBatches {
    fn has_room(&self, data: &PartitionProduceData) -> bool {
        self.count < MAX_REQUEST_BATCHES && self.bytes + data.records.len() <= MAX_REQUEST_BYTES
    }

    fn push(&mut self, topic_id: TopicId, data: PartitionProduceData) -> Position {
        self.count += 1;
        self.has_conditions |= data.condition.is_some();
        self.bytes += data.records.len();
        let existing = self.topics.iter().position(|topic| topic.topic_id == topic_id);
        let topic = if let Some(index) = existing {
            index
        } else {
            self.topics.push(TopicProduceData { topic_id, ..TopicProduceData::default() });
            self.topics.len() - 1
        };
        let batches = &mut self.topics[topic].partition_data;
        batches.push(data);
        Position { topic, batch: batches.len() - 1 }
    }
}
