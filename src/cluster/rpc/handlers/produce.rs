//! Handles the batches that producers on other nodes send to this node.
//!
//! A request may have several batches for one partition. They are appended in order, and their results are returned in
//! the same order.
//!
//! A response does not wait for its slowest partition. If batches are pending, it has a *continuation*: an id with
//! which the producer asks for the remaining results. Each response lists all batches of the request, and gives the
//! pending ones a timeout error.

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::cluster::clients::produce::MAX_REQUEST_BATCHES;
use crate::cluster::rpc::appender::{AppendOptions, Attempt, BatchSource, LeaderAppender};
use crate::cluster::rpc::conditions::decode_condition;
use crate::cluster::rpc::router::{MAX_CALLS_PER_API, RequestContext, Router};
use crate::error::{Error, OtherError, Result};
use crate::metadata::state_machine::is_internal;
use crate::node::produce::Acknowledgement;
use crate::partition::GivenTimestamps;
use crate::protocol::{
    ConditionalProduceRequest, ConditionalProduceResponse, PartitionProduceData, PartitionProduceResponse,
    ProduceRequest, ProduceResponse, ProduceResultsRequest, ProduceResultsResponse, TopicProduceData,
    TopicProduceResponse, decode_acks,
};
use crate::runtime::executor::{Executor, Task};
use crate::runtime::job_queue::MAX_STRAGGLER_WAIT;
use crate::types::{NodeId, TopicId};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// A request that has had no new result for this long is *stalled*.
const STALL_TIME: Duration = Duration::from_millis(250);
/// The limit on one node's stalled requests that keep waiting for a new result. Each occupies one of the sender's
/// [`MAX_CALLS_PER_API`] outstanding calls, and the sender needs some of those for its healthy partitions. Any further
/// stalled request therefore gets a response without a new result, which ends its call.
const MAX_STALLED_CALLS: usize = MAX_CALLS_PER_API / 2;
/// The limit on the requests that wait for their producers to continue them.
const MAX_CONTINUATIONS: usize = 4096;

pub(crate) struct ProduceHandler {
    pub(crate) node: NodeId,
    pub(crate) executor: Arc<Executor>,
    pub(crate) appender: LeaderAppender,
    pub(crate) continuations: Arc<Continuations>,
    pub(crate) stalled_calls: StalledCalls,
}

impl ProduceHandler {
    pub(crate) fn register(self, router: &Router) {
        let handler = Arc::new(self);
        let resuming = Arc::clone(&handler);
        router.register(move |context, request: ProduceResultsRequest| {
            Arc::clone(&resuming).resume(context.from, request.continuation)
        });
        let conditional = Arc::clone(&handler);
        router.register(move |context, request: ConditionalProduceRequest| {
            let response = Arc::clone(&conditional).handle(request.produce, context);
            async move { Ok(ConditionalProduceResponse { produce: response.await? }) }
        });
        router.register(move |context, request: ProduceRequest| Arc::clone(&handler).handle(request, context));
    }

    async fn handle(self: Arc<Self>, request: ProduceRequest, context: RequestContext) -> Result<ProduceResponse> {
        let ProduceRequest { transactional_id, acks, timeout, topic_data } = request;
        let acks = decode_acks(acks).ok_or_else(|| Error::invalid_request("acks must be -1, 0 or 1"))?;
        let count: usize = topic_data.iter().map(|topic| topic.partition_data.len()).sum();
        if !(1..=MAX_REQUEST_BATCHES).contains(&count) {
            let reason = format!("a produce request must have 1 to {MAX_REQUEST_BATCHES} batches, got {count}");
            return Err(Error::Other(OtherError::InvalidRequest { reason }));
        }
        let deadline = context.deadline.min(self.executor.now().after(timeout));
        let transactional_id = transactional_id.map(Arc::from);
        let mut topics = Vec::new();
        for TopicProduceData { topic_id, partition_data, .. } in topic_data {
            let mut batches = Vec::with_capacity(partition_data.len());
            for data in partition_data {
                let index = data.index;
                let leader_epoch = data.current_leader_epoch;
                let options = AppendOptions {
                    acks,
                    transactional_id: transactional_id.clone(),
                    topic_id,
                    leader_epoch,
                    condition: None,
                    retry_age: None,
                    deadline,
                    source: BatchSource::Remote { recompression: None, given: given_timestamps(&data) },
                };
                let attempt: Attempt = match self.append(data, options) {
                    Ok(attempt) => attempt,
                    Err(error) => Box::pin(ready(Err(error))),
                };
                batches.push(PendingBatch { index, attempt, result: Poll::Pending });
            }
            topics.push(PendingTopic { topic_id, batches });
        }
        Ok(self.respond(context.from, PendingRequest { topics, batch_count: count, result_count: 0, deadline }).await)
    }

    async fn resume(self: Arc<Self>, from: NodeId, continuation: u64) -> Result<ProduceResultsResponse> {
        let expired = Error::request_timed_out(self.node);
        let request = self.continuations.take(continuation).ok_or(expired)?;
        Ok(ProduceResultsResponse { produce: self.respond(from, request).await })
    }

    /// Waits for a new result, and then briefly for the others.
    async fn respond(&self, from: NodeId, mut request: PendingRequest) -> ProduceResponse {
        let PendingRequest { batch_count, deadline, .. } = request;
        self.wait_for_new_result(from, &mut request).await;
        request.wait(&self.executor, batch_count, MAX_STRAGGLER_WAIT).await;
        if self.continuations.is_full() {
            // There is no room to continue the request later, so wait for all results now.
            request.wait(&self.executor, batch_count, deadline.since(self.executor.now())).await;
        }
        let mut response = request.to_response(self.node);
        if request.result_count < batch_count && self.executor.now() < deadline {
            response.continuation = Some(self.continuations.insert(&self.executor, request));
        }
        response
    }

    /// Waits until one more batch has a result. Gives up after [`STALL_TIME`] if the node `from` already has
    /// [`MAX_STALLED_CALLS`] stalled requests, and otherwise at the request's deadline.
    async fn wait_for_new_result(&self, from: NodeId, request: &mut PendingRequest) {
        let required = request.result_count + 1;
        request.wait(&self.executor, required, STALL_TIME).await;
        if request.result_count >= required {
            return;
        }
        let Some(_stalled_call) = self.stalled_calls.try_add(from) else { return };
        let remaining = request.deadline.since(self.executor.now());
        request.wait(&self.executor, required, remaining).await;
    }

    fn append(&self, data: PartitionProduceData, mut options: AppendOptions) -> Result<Attempt> {
        options.condition = data.condition.as_ref().map(decode_condition).transpose()?;
        options.retry_age = data.retry_age_ms.map(|millis| Duration::from_millis(millis.unsigned_abs()));
        let topic = self.appender.reads.topics().get_by_id(options.topic_id)?;
        if is_internal(&topic.name) {
            return Err(Error::InvalidName {
                name: topic.name.to_string(),
                reason: "cannot produce to an internal topic",
            });
        }
        self.appender.append(topic.replica(data.index)?, data.records, data.is_pipelined, options)
    }
}

fn given_timestamps(data: &PartitionProduceData) -> GivenTimestamps {
    if data.lists_given_timestamps {
        GivenTimestamps::Range(data.min_given_timestamp.zip(data.max_given_timestamp))
    } else {
        GivenTimestamps::All
    }
}

/// The number of stalled requests from each node whose responses are still waiting for a new result.
#[derive(Default)]
pub(crate) struct StalledCalls(Mutex<SortedMap<NodeId, usize>>);

impl StalledCalls {
    /// Counts a call until the result is dropped. Returns `None` if `node` has reached its limit.
    fn try_add(&self, node: NodeId) -> Option<StalledCall<'_>> {
        let mut counts = self.0.lock();
        let count = counts.entry(node).or_default();
        if *count >= MAX_STALLED_CALLS {
            return None;
        }
        *count += 1;
        Some(StalledCall { calls: self, node })
    }
}

struct StalledCall<'a> {
    calls: &'a StalledCalls,
    node: NodeId,
}

impl Drop for StalledCall<'_> {
    fn drop(&mut self) {
        let mut counts = self.calls.0.lock();
        let count = counts.remove(&self.node).unwrap_or_default();
        if count > 1 {
            counts.insert(self.node, count - 1);
        }
    }
}

/// The requests that have had a response, but still have pending batches.
pub(crate) struct Continuations {
    next_id: AtomicU64,
    /// Each request, and the task that drops it at its deadline.
    requests: Mutex<SortedMap<u64, (PendingRequest, Task<()>)>>,
}

impl Continuations {
    pub(crate) fn new(router: &Router) -> Arc<Self> {
        // An id from before a restart must not return the results of another request, so the ids start at the
        // incarnation, a random number for this run of the node. Halving it keeps the ids from reaching `u64::MAX`,
        // which encodes `None`.
        let first_id = router.incarnation() / 2;
        Arc::new(Self { next_id: AtomicU64::new(first_id), requests: Mutex::default() })
    }

    fn is_full(&self) -> bool {
        self.requests.lock().len() >= MAX_CONTINUATIONS
    }

    fn insert(self: &Arc<Self>, executor: &Arc<Executor>, request: PendingRequest) -> u64 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let continuations = Arc::clone(self);
        let timers = Arc::clone(executor);
        let deadline = request.deadline;
        let expiry = executor.spawn(async move {
            timers.sleep_until(deadline).await;
            continuations.take(id);
        });
        self.requests.lock().insert(id, (request, expiry));
        id
    }

    fn take(&self, id: u64) -> Option<PendingRequest> {
        let (request, _expiry) = self.requests.lock().remove(&id)?;
        Some(request)
    }
}

struct PendingRequest {
    topics: Vec<PendingTopic>,
    batch_count: usize,
    result_count: usize,
    deadline: MonotonicTime,
}

impl PendingRequest {
    /// Waits up to `timeout` until `required` batches have a result.
    async fn wait(&mut self, executor: &Executor, required: usize, timeout: Duration) {
        let deadline = self.deadline.min(executor.now().after(timeout));
        executor.timeout_at(deadline, poll_fn(|context| self.poll_results(required, context))).await;
    }

    fn poll_results(&mut self, required: usize, context: &mut Context<'_>) -> Poll<()> {
        for batch in self.topics.iter_mut().flat_map(|topic| &mut topic.batches) {
            if batch.result.is_pending() {
                batch.result = batch.attempt.as_mut().poll(context);
                self.result_count += usize::from(batch.result.is_ready());
            }
        }
        if self.result_count >= required { Poll::Ready(()) } else { Poll::Pending }
    }

    fn to_response(&self, node: NodeId) -> ProduceResponse {
        let responses = self.topics.iter().map(|topic| TopicProduceResponse {
            topic_id: topic.topic_id,
            partition_responses: topic.batches.iter().map(|batch| batch.to_response(node)).collect(),
            ..TopicProduceResponse::default()
        });
        ProduceResponse { responses: responses.collect(), ..ProduceResponse::default() }
    }
}

/// The batches that a request has for one topic.
struct PendingTopic {
    topic_id: TopicId,
    batches: Vec<PendingBatch>,
}

struct PendingBatch {
    index: u32,
    attempt: Attempt,
    result: Poll<Result<Acknowledgement>>,
}

impl PendingBatch {
    fn to_response(&self, node: NodeId) -> PartitionProduceResponse {
        let mut response = PartitionProduceResponse { index: self.index, ..PartitionProduceResponse::default() };
        match self.result.clone() {
            Poll::Ready(Ok(Acknowledgement { base_offset, append_time })) => {
                response.base_offset = Some(base_offset);
                response.log_append_time = append_time;
            }
            Poll::Ready(Err(error)) => response.error = Some(error),
            Poll::Pending => response.error = Some(Error::request_timed_out(node)),
        }
        response
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::cluster::peers::testing::router_of;
    use crate::cluster::transport::InProcessNetwork;
    use crate::config::{ClusterConfig, TopicConfig};
    use crate::log::Log;
    use crate::protocol::ProduceCondition;
    use crate::record::builder::{BatchBuilder, Record};
    use crate::storage::MemoryStorage;
    use crate::types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence};

    const NODE: NodeId = NodeId(1);
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Starts a cluster of one node with the topic `orders`.
    fn start() -> (Log, TopicId) {
        let storage = MemoryStorage::new(1);
        let config = ClusterConfig::new("test", [NODE]).transaction_topic_partitions(1);
        let builder = || Log::builder("/log").storage(storage.shared()).background_threads(false);
        builder().format(NODE, &config).unwrap();
        let log = builder().cluster(NODE, config, InProcessNetwork::new().join(NODE)).open().unwrap();
        log.cluster().unwrap().wait_for_nodes(1, TIMEOUT).unwrap();
        let topic = log.create_topic("orders", TopicConfig::new().max_message_bytes(200)).unwrap();
        (log, topic)
    }

    fn batch(change: impl FnOnce(&mut BatchBuilder)) -> PartitionProduceData {
        let mut builder = BatchBuilder::new();
        builder.push(&Record::new("a")).unwrap();
        change(&mut builder);
        PartitionProduceData { records: Bytes::copy_from_slice(builder.encode().unwrap()), ..Default::default() }
    }

    /// Sends one request with the transactional id `id`, and returns the base offset or error of each batch.
    fn produce(
        log: &Log,
        id: Option<&str>,
        topic_id: TopicId,
        partition_data: Vec<PartitionProduceData>,
    ) -> Result<Vec<Result<Offset>>> {
        let node = log.node();
        let topic_data = vec![TopicProduceData { topic_id, partition_data, ..Default::default() }];
        let request =
            ProduceRequest { transactional_id: id.map(str::to_owned), acks: -1, timeout: TIMEOUT, topic_data };
        let call = router_of(node).call(NODE, &request, node.clock().monotonic().after(TIMEOUT));
        let results = node.scheduler().block_on(call)??.responses.remove(0).partition_responses;
        Ok(results.into_iter().map(|result| result.base_offset.ok_or_else(|| result.error.unwrap())).collect())
    }

    #[test]
    fn invalid_batches_fail_individually_and_write_nothing() {
        let ((log, topic), valid) = (start(), batch(|_| {}));
        let mut corrupt = valid.records.to_vec();
        *corrupt.last_mut().unwrap() ^= 1;
        let out_of_order = batch(|builder| builder.set_producer(ProducerId(7), ProducerEpoch(0), Sequence(3)));
        let batches = vec![
            PartitionProduceData::default(),
            PartitionProduceData { records: corrupt.into(), ..valid.clone() },
            PartitionProduceData { records: valid.records.repeat(2).into(), ..valid.clone() },
            PartitionProduceData { index: 1, ..valid.clone() },
            PartitionProduceData { current_leader_epoch: Some(LeaderEpoch(9)), ..valid.clone() },
            PartitionProduceData { is_pipelined: true, ..out_of_order },
            batch(|builder| builder.push(&Record::new(&"v".repeat(200))).unwrap()),
            PartitionProduceData {
                condition: Some(ProduceCondition { kind: 9, ..Default::default() }),
                ..valid.clone()
            },
            valid,
        ];
        let results = produce(&log, None, topic, batches).unwrap();
        let is_expected = matches!(
            results[..],
            [
                Err(Error::InvalidBatch { .. }),
                Err(Error::InvalidBatch { .. }),
                Err(Error::InvalidRecord { .. }),
                Err(Error::UnknownPartition { .. }),
                Err(Error::Other(OtherError::UnknownLeaderEpoch { .. })),
                Err(Error::OutOfOrderSequence { .. }),
                Err(Error::BatchTooLarge { .. }),
                Err(Error::InvalidRecord { .. }),
                Ok(Offset(0)),
            ]
        );
        assert!(is_expected, "{results:?}");
    }

    #[test]
    fn rejects_oversized_requests_and_unknown_or_internal_topics() {
        let (log, topic) = start();
        let send = |topic, count| produce(&log, None, topic, vec![batch(|_| {}); count]);
        for count in [0, MAX_REQUEST_BATCHES + 1] {
            assert!(matches!(send(topic, count), Err(Error::Other(OtherError::InvalidRequest { .. }))));
        }
        assert!(matches!(send(TopicId([9; 16]), 1).unwrap()[0], Err(Error::Other(OtherError::UnknownTopicId { .. }))));
        log.transactional_producer("id").open().unwrap();
        let internal = log.node().local_topics().get("__transaction_state").unwrap().id;
        assert!(matches!(send(internal, 1).unwrap()[0], Err(Error::InvalidName { .. })));
        assert!(matches!(send(topic, MAX_REQUEST_BATCHES).unwrap()[0], Ok(Offset(0))));
    }

    #[test]
    fn only_a_verified_batch_starts_a_transaction() {
        let (log, topic) = start();
        log.create_topic("other", TopicConfig::new()).unwrap();
        let send = |id, (producer_id, epoch), sequence| {
            let batch = batch(|builder| {
                builder.set_producer(producer_id, epoch, Sequence(sequence));
                builder.set_transactional(true);
            });
            // Send the batch twice and return the second result. The second copy must be verified too, although the
            // first one has already set the partition's verification guard.
            produce(&log, id, topic, vec![batch; 2]).unwrap().pop().unwrap()
        };
        let mut producer = log.transactional_producer("id").open().unwrap();
        let transaction = producer.begin().unwrap();
        let aborted = transaction.identity();
        transaction.send("other", Record::new("a")).unwrap().wait().unwrap();
        transaction.abort().unwrap();
        let current = (producer.producer_id(), producer.epoch());

        assert!(matches!(send(Some("id"), aborted, 0), Err(Error::ProducerFenced { .. } | Error::TransactionAborted)));
        assert!(matches!(send(None, current, 0), Err(Error::InvalidRecord { .. })));
        assert!(matches!(send(Some("another"), current, 0), Err(Error::InvalidProducerIdMapping { .. })));
        assert!(matches!(send(Some("id"), current, 1), Err(Error::OutOfOrderSequence { .. })));
        assert_eq!(log.partition(("orders", 0)).unwrap().log_end_offset(), Offset(0));
        assert!(matches!(send(Some("id"), current, 0), Ok(Offset(0))));
    }
}
