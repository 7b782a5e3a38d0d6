//! Writing records to topics.
//!
//! - A [`Producer`], created with [`Log::producer`](crate::Log::producer), sends individual records.
//! - A [`TransactionalProducer`], created with [`Log::transactional_producer`](crate::Log::transactional_producer),
//!   writes to several partitions atomically. A [`Transaction`] can also commit a consumer's offsets.
//!
//! A [`Partitioner`] chooses each record's partition, and the record joins that partition's open batch. Sending returns
//! a [`Delivery`] before the record is durable. Call [`Delivery::wait`] or [`Producer::flush`] to wait for the
//! acknowledgement that [`ProducerBuilder::acks`] selects.
//!
//! A producer starts no threads and can be shared between threads. A batch is appended by the thread that fills it,
//! waits on one of its records, flushes, or needs its memory. If no thread does, the log appends it when its [linger
//! time](ProducerBuilder::linger) expires.

// `send` looks up the topic (`metadata`), chooses a partition (`partitioner`), and encodes the record into that
// partition's open batch (`partition_queue`). A new batch gets its memory from the `buffer_pool` and its deadline from
// the `linger_queue`. It receives sequence numbers when it is appended (`sequencer`). The `accumulator` flushes batches
// across partitions.
//
// Invariants:
//
// - Records for a partition are appended in the order in which their `send` calls returned.
// - Every delivery resolves to metadata or an error.
// - Open batches never exceed the buffer memory limit.

mod accumulator;
mod buffer_pool;
mod builder;
mod context;
mod delivery;
mod linger_queue;
mod metadata;
mod partition_queue;
mod partitioner;
mod sequencer;
mod sticky;
#[cfg(test)]
mod tests;
mod transaction;
mod transaction_manager;

use std::borrow::Borrow;
use std::fmt;
use std::sync::{Arc, Weak};

use crate::error::Result;
use crate::node::{Node, ScheduledTask};
use crate::record::builder::Record;
use crate::types::{ProducerId, Timestamp};

pub use builder::{BufferFullPolicy, ProducerBuilder};
pub use delivery::{Delivery, RecordMetadata};
pub use partitioner::{DefaultPartitioner, KeySpreadPartitioner, Partitioner, PartitionerContext, murmur2};
pub use transaction::{Transaction, TransactionalProducer, TransactionalProducerBuilder};

use accumulator::RecordAccumulator;
use builder::ProducerConfig;
use context::ProducerContext;
use metadata::{ProducerMetadata, TopicRoute};
use partition_queue::{AcceptedRecord, PushResult};
use transaction_manager::TransactionManager;

/// Sends records to topics.
///
/// Records for the same partition are stored in the order in which their `send` calls returned, across all threads. The
/// same holds for records with the same key, as long as the partition count does not change. A failed batch does not
/// affect later batches.
///
/// `send` takes `&self`, so threads can share a producer by reference. Dropping the producer appends its open batches
/// without waiting for a sync, and only logs failures. Use [`Producer::close`] to wait and to receive errors.
///
/// ```
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("data");
/// let log = Log::open(&path)?;
/// log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// let producer = log.producer().open()?;
///
/// // Send one record and wait for its acknowledgement.
/// let metadata = producer.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
/// println!("stored in partition {} at offset {}", metadata.partition, metadata.offset);
///
/// // Send many records, then wait for all of them.
/// for amount in 1..=100 {
///     let value = format!("{{\"amount\":{amount}}}");
///     producer.send("orders", Record::new(&value).key("customer-7"))?;
/// }
/// producer.flush()?;
/// producer.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "KafkaProducer")]
pub struct Producer {
    context: Arc<ProducerContext>,
    accumulator: Arc<RecordAccumulator>,
    metadata: Arc<ProducerMetadata>,
}

impl Producer {
    fn new(
        node: Arc<Node>,
        config: ProducerConfig,
        producer_id: Option<ProducerId>,
        txn_manager: Option<Arc<TransactionManager>>,
    ) -> Self {
        let context = ProducerContext::new(node, config, producer_id, txn_manager);
        let accumulator = RecordAccumulator::new(&context);
        let metadata = Arc::new(ProducerMetadata::new(&accumulator));
        let (linger_task, metadata_task) = (Arc::downgrade(&accumulator), Arc::downgrade(&metadata));
        let tasks: [Weak<dyn ScheduledTask>; 2] = [linger_task, metadata_task];
        for task in tasks {
            context.node.scheduler().register(task);
        }
        Self { context, accumulator, metadata }
    }

    /// Adds a record to its partition's open batch, and appends the batch if it is full.
    ///
    /// A batch that is not full is appended when its linger time expires, or earlier by [`Delivery::wait`] or
    /// [`Self::flush`]. A record without a timestamp gets the current time.
    ///
    /// # Errors
    ///
    /// The record is not sent if this returns an error:
    ///
    /// - [`Error::UnknownTopic`](crate::Error::UnknownTopic) or
    ///   [`Error::UnknownPartition`](crate::Error::UnknownPartition) if the destination does not exist.
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if the topic is internal.
    /// - [`Error::NullKey`](crate::Error::NullKey) if the topic is compacted and the record has no key.
    /// - [`Error::InvalidTimestamp`](crate::Error::InvalidTimestamp) if the timestamp is out of range.
    /// - [`Error::BatchTooLarge`](crate::Error::BatchTooLarge) or
    ///   [`Error::DecompressedSizeExceeded`](crate::Error::DecompressedSizeExceeded) if the record exceeds the topic's
    ///   size limits.
    /// - [`Error::RecordTooLarge`](crate::Error::RecordTooLarge) if it exceeds the producer's total buffer memory.
    /// - [`Error::BufferExhausted`](crate::Error::BufferExhausted) if no buffer memory is available. See
    ///   [`BufferFullPolicy`].
    /// - [`Error::Closed`](crate::Error::Closed) if the log is closed.
    ///
    /// Other append errors are reported through the [`Delivery`]. If a record becomes invalid while its batch is open,
    /// the whole batch fails. This can happen if its timestamp grows too old, or if the topic is reconfigured to
    /// require keys.
    pub fn send<'r>(&self, topic: &str, record: impl Borrow<Record<'r>>) -> Result<Delivery> {
        self.send_with_policy(topic, record.borrow(), self.context.config.buffer_full_policy)
    }

    /// Sends a record like [`Self::send`], but never waits for buffer memory, as with [`BufferFullPolicy::Fail`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::BufferExhausted`](crate::Error::BufferExhausted) immediately if no memory is available.
    /// Otherwise fails like [`Self::send`].
    pub fn try_send<'r>(&self, topic: &str, record: impl Borrow<Record<'r>>) -> Result<Delivery> {
        self.send_with_policy(topic, record.borrow(), BufferFullPolicy::Fail)
    }

    /// Blocks until every record sent so far has failed or is acknowledged according to [`Acks`](crate::Acks).
    ///
    /// # Errors
    ///
    /// Returns the latest failure that no flush had reported when this call began, even if a delivery has already
    /// returned it. See [`Delivery::wait`] for the possible errors. The other batches are still flushed. With
    /// [`Acks::None`](crate::Acks::None), no failures are reported.
    ///
    /// A failure is reported to the next flush on any thread. If several threads flush, use a record's delivery to
    /// learn its result.
    pub fn flush(&self) -> Result<()> {
        let already_reported = self.context.reported_failures();
        self.accumulator.flush_open_batches();
        let queues = self.metadata.queues();
        for queue in &queues {
            // This also waits for appends on other threads. The context records any failure.
            drop(queue.flush_batch(None));
        }
        let durable = queues.iter().map(|queue| queue.wait_all_durable()).fold(Ok(()), Result::and);
        self.context.report_failures(already_reported).and(durable)
    }

    /// Flushes and closes the producer. Existing deliveries remain valid.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::flush`]. The producer is closed regardless.
    pub fn close(self) -> Result<()> {
        self.flush()
    }

    fn send_with_policy(&self, topic: &str, record: &Record<'_>, policy: BufferFullPolicy) -> Result<Delivery> {
        let Self { context, accumulator, .. } = self;
        accumulator.check_open()?;
        let route = self.metadata.route(topic)?;
        let timestamp = record.timestamp.unwrap_or_else(|| context.node.clock().wall());
        let mut buffer = None;
        let (mut partition, mut is_sticky) = route.choose_partition(&context.config, record);
        loop {
            let queue = route.queue(partition)?;
            queue.validate_record(record, route.compression)?;
            let push_result = queue.push(record, timestamp, route.compression, &mut buffer)?;
            if let PushResult::Accepted(accepted) = push_result {
                return self.finish_send(&route, partition, is_sticky, timestamp, accepted);
            }
            // No open batch can take the record, so the sticky partition may switch.
            if is_sticky && route.update_sticky(&context.config, partition, 0, true) {
                (partition, is_sticky) = route.choose_partition(&context.config, record);
                continue;
            }
            match push_result {
                PushResult::NeedsBuffer => {
                    let batch_size = queue.batch_size(route.compression);
                    buffer = Some(accumulator.allocate_buffer(record.batch_size_bytes(), batch_size, policy)?);
                }
                // A failure is reported through the batch's deliveries.
                PushResult::BatchFull(batch_id) => drop(queue.flush_batch(Some(batch_id))),
                PushResult::Accepted(_) => {}
            }
        }
    }

    /// Updates the sticky partition, wakes the scheduler if necessary, and flushes the batch if it is full.
    #[inline]
    fn finish_send(
        &self,
        route: &TopicRoute,
        partition: u32,
        is_sticky: bool,
        timestamp: Timestamp,
        accepted: AcceptedRecord,
    ) -> Result<Delivery> {
        let AcceptedRecord { batch, index, bytes, full_batch, is_deadline_earlier } = accepted;
        let delivery = Delivery::new(batch, index, timestamp);
        if is_sticky {
            route.update_sticky(&self.context.config, partition, bytes, full_batch.is_some());
        }
        if is_deadline_earlier {
            self.context.node.scheduler().wake();
        }
        if let Some(batch_id) = full_batch {
            // A failure is reported through the batch's deliveries.
            drop(route.queue(partition)?.flush_batch(Some(batch_id)));
            if let Some(error) = delivery.size_error() {
                return Err(error);
            }
        }
        Ok(delivery)
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.accumulator.close();
    }
}

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer").field("config", &self.context.config).finish_non_exhaustive()
    }
}
