//! Writes records with a producer of the node, which chooses their partitions and follows leader changes.

use std::sync::Arc;
use std::time::Duration;

use super::request::{Handle, find_topic};
use super::topics::leader_stats;
use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::PartitionQuery;
use crate::producer::{BufferFullPolicy, Producer, ProducerBuilder};
use crate::record::batches::Batches;
use crate::record::builder::Record;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::context::quotas::QuotaType;
use crate::wire::context::time_limit::DEFAULT_TIMEOUT;
use crate::wire::context::topic_producer::TopicProducer;
use crate::wire::context::user_state::{Item, MAX_SMALL_SEGMENT_BYTES};
use crate::wire::operator::messages::{Failure, ProduceRecords, Produced};
use crate::wire::pool::Reservation;
use crate::wire::produce::reserve_segment;
use crate::wire::security::Operation;

/// Outlasts an election, and ends before a client gives up on the response.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
const _: () = assert!(
    DELIVERY_TIMEOUT.as_millis() > ClusterConfig::DEFAULT_SESSION_TIMEOUT.as_millis(),
    "a write would fail before a dead leader is replaced"
);
const _: () = assert!(DELIVERY_TIMEOUT.as_millis() < DEFAULT_TIMEOUT.as_millis(), "the client could give up first");
const BATCH_BYTES: usize = 16 << 10;
const BUFFER_MEMORY: usize = 32 << 20;

impl Handle for ProduceRecords {
    async fn handle(self, context: &RequestContext) -> Result<Produced> {
        let topic = find_topic(context, Operation::Write, &self.topic, None).await?;
        let bytes = self.batch.len();
        let producer = connection_producer(context, &topic, bytes).await?;
        reserve_state(context, &topic, &producer).await?;
        let quota = context.quota(QuotaType::Produce);
        let throttle_time = quota.map_or(Duration::ZERO, |quota| context.charge(quota, bytes));
        let deadline = context.deadline();
        let results =
            context.call_blocking_to_completion(move |node| send_all(node, &producer, self, deadline)).await?;
        Ok(Produced { throttle_time, ..results })
    }
}

/// Returns the connection's producer for `topic`, and reserves the memory that it needs for `bytes` of records.
async fn connection_producer(context: &RequestContext, topic: &Topic, bytes: usize) -> Result<Producer> {
    let previous = context.session.producer.lock().take();
    let mut current = match previous.filter(|previous| previous.topic_id == topic.id) {
        Some(current) => current,
        None => TopicProducer {
            topic_id: topic.id,
            producer: context.call_blocking(open_producer).await?,
            memory: Reservation::empty(&context.session.server.record_memory),
            buffer_bytes: 0,
        },
    };
    // The last batch of each partition may be almost empty.
    let needed_bytes = bytes + BATCH_BYTES * topic.routes.len();
    current.buffer_bytes = current.buffer_bytes.max(needed_bytes.min(BUFFER_MEMORY));
    let cost = current.memory.pool().message_cost(current.buffer_bytes);
    let is_reserved = current.memory.try_resize(context.session.user(), cost);
    if !is_reserved {
        let message = format!("user {} is at the server's memory limit; try again later", context.principal());
        return Err(codes::with_message(&codes::POLICY_VIOLATION, message));
    }
    let producer = current.producer.clone();
    *context.session.producer.lock() = Some(current);
    Ok(producer)
}

fn open_producer(node: &Arc<Node>) -> Result<Producer> {
    ProducerBuilder::new(Arc::clone(node))
        .delivery_timeout(DELIVERY_TIMEOUT)
        .buffer_memory(BUFFER_MEMORY)
        .buffer_full_policy(BufferFullPolicy::Block(DELIVERY_TIMEOUT))
        .open()
}

/// Counts the state that the records can add to the partitions of `topic` against the user's limits.
async fn reserve_state(context: &RequestContext, topic: &Topic, producer: &Producer) -> Result<()> {
    let mut remote_partitions = Vec::new();
    for index in 0..topic.partition_count() {
        if let Some(id) = producer.id() {
            context.reserve_state(Item::Producer(topic.id, index, id), /* growth */ 0)?;
        }
        match topic.replica(index) {
            Ok(replica) => reserve_segment(context, topic.id, replica.partition())?,
            Err(_) => remote_partitions.push(PartitionQuery::new(topic.id, index, None)),
        }
        context.yield_if_due().await;
    }
    if remote_partitions.is_empty() {
        return Ok(());
    }
    let results = leader_stats(context, remote_partitions.clone(), RetryPolicy::BestEffort).await?;
    for (query, result) in remote_partitions.iter().zip(results) {
        // If the leader is unavailable, the next request counts its segments.
        let Ok(leader) = result else { continue };
        // Only sealed segments count, and only small ones, because the disk limits the number of large ones. The leader
        // reports just totals, so use the average size.
        let count = leader.stats.segments.saturating_sub(1);
        let are_small = count > 0 && leader.stats.bytes / count as u64 <= MAX_SMALL_SEGMENT_BYTES;
        if are_small {
            let segments = Item::RemoteSegments { topic: topic.id, index: query.partition, count };
            context.reserve_state(segments, /* growth */ 0)?;
        }
    }
    Ok(())
}

/// Sends the records up to the first one that the producer refuses, and waits for the result of each.
fn send_all(node: &Node, producer: &Producer, request: ProduceRecords, deadline: MonotonicTime) -> Result<Produced> {
    let batches = Batches::parse(request.batch, /* max_decompressed_bytes */ 0)?;
    let records = batches.iter().flat_map(|batch| batch.records());
    let mut deliveries = Vec::with_capacity(request.choices.len());
    let mut refusal = None;
    for (view, choices) in records.zip(request.choices) {
        let mut record = Record::from(view);
        record.partition = choices.partition;
        record.timestamp = record.timestamp.filter(|_| choices.has_timestamp);
        let is_late = node.clock().monotonic() >= deadline;
        let sent = if is_late { Err(Error::timed_out()) } else { producer.send(&request.topic, record) };
        match sent {
            Ok(delivery) => deliveries.push(delivery),
            Err(error) => {
                refusal = Some((deliveries.len(), Failure::new(&error)));
                break;
            }
        }
    }
    // A flush sends and syncs all partitions together. Each delivery reports its own failure.
    let _ = producer.clone().flush();
    let mut acknowledged = 0;
    let mut first_failure = None;
    for (index, delivery) in deliveries.into_iter().enumerate() {
        match delivery.wait() {
            Ok(_) => acknowledged += 1,
            Err(error) if first_failure.is_none() => first_failure = Some((index, Failure::new(&error))),
            Err(_) => {}
        }
    }
    Ok(Produced { acknowledged, first_failure: first_failure.or(refusal), ..Produced::default() })
}
