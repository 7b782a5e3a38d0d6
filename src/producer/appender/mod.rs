//! Appends to one partition for as long as nobody else does.
//!
//! An appender is an idempotent producer whose batches each carry an [`AppendCondition`], such as "the log ends at
//! offset 100, with this appender's previous batch". The leader checks the condition under the writer lock. Once a
//! batch has failed, all later batches of the appender fail too.
//!
//! The leader could recognize the previous batch by its producer state, but that state expires. Just before a batch is
//! sent, its condition therefore also gets `kept_in`: a leader epoch in which the log is known to have kept the
//! previous batch. Suppose that a batch is acknowledged in epoch 5, and that the appender is then idle until its state
//! has expired. The leader accepts the next batch if the end of the log has not changed since epoch 5. The partition's
//! sender adds that epoch, so this file always leaves `kept_in` at `None`.

#[cfg(feature = "async")]
pub(super) mod async_appender;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::Producer;
use super::buffer_pool::Reservation;
use super::builder::{BufferFullPolicy, ProducerBuilder};
use super::context::SendMode;
use super::delivery::Delivery;
use super::metadata::TopicRoute;
use crate::clock::MonotonicTime;
use crate::config::invalid_setting;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::node::fetch::position::Position;
use crate::partition::{AppendCondition, BatchLimits};
use crate::record::builder::{BatchBuilder, Record};
use crate::record::header::HEADER_BYTES;
use crate::runtime::clients::call_order::Subject;
use crate::runtime::clients::turn::Turn;
use crate::types::{Offset, Timestamp, TopicId, TopicPartition};

/// Builder for an [`Appender`], created by [`Log::appender`](crate::Log::appender).
#[derive(Debug)]
#[must_use]
pub struct AppenderBuilder {
    producer: ProducerBuilder,
    partition: TopicPartition,
    position: Option<Position>,
}

impl AppenderBuilder {
    pub(crate) fn new(node: Arc<Node>, partition: TopicPartition) -> Self {
        // Every batch is sent as soon as possible, so none needs a timer.
        let producer = ProducerBuilder::new(node).linger(Duration::MAX);
        Self { producer, partition, position: None }
    }

    /// Makes the first batch succeed only if the partition ends at `position`. Opening the appender then writes
    /// nothing, and does not affect other appenders.
    ///
    /// Pass the [`Reader::position`](crate::Reader::position) up to which you have applied the records. A plain
    /// [`Offset`] works too, but still matches if the log has lost records and has grown to that offset again.
    pub fn at(mut self, position: impl Into<Position>) -> Self {
        self.position = Some(position.into());
        self
    }

    /// Sets how long a batch is retried in a cluster, and how long [`Appender::append`] waits for earlier batches to
    /// make room. Must not be zero. Default: 2 minutes.
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.producer = self.producer.delivery_timeout(timeout);
        self
    }

    /// Opens the appender.
    ///
    /// Without a position from [`Self::at`], this *takes over* the partition: it commits a batch that has one offset
    /// but no records, after which earlier appenders can append nothing. Read up to [`Appender::next_offset`] before
    /// you decide what to append.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::InvalidName`] if the topic is internal.
    /// - [`Error::TopicIdMismatch`] if the position is from another topic, such as an earlier one with this name.
    /// - [`Error::InvalidConfig`] if the timeout is zero, or the position is 2^63 or greater.
    /// - Any error of [`ProducerBuilder::open`] or, when taking over, of [`Delivery::wait`]. It is always safe to try
    ///   again.
    /// - A timeout if a cluster does not respond within [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    pub fn open(self) -> Result<Appender> {
        let turn = self.take_turn()?;
        self.open_in(&turn)
    }

    /// Takes a place in the order of the calls that open an appender for this partition. [`Self::open_in`] waits for an
    /// earlier call that was cancelled but is still running, because its takeover could otherwise end the new appender.
    fn take_turn(&self) -> Result<Turn> {
        Turn::take(self.producer.node.scheduler(), Subject::Partition(self.partition.clone()))
    }

    /// Opens the appender, once the earlier calls in the order of `turn` have ended.
    fn open_in(self, turn: &Turn) -> Result<Appender> {
        let Self { producer: mut builder, partition, position } = self;
        let start = match position {
            Some(position) => AppendCondition::At { offset: position.offset, last_epoch: position.leader_epoch },
            None => AppendCondition::Takeover,
        };
        if let Some(offset) = start.offset()
            && offset > Offset::MAX
        {
            return Err(invalid_setting("position", format!("must be below 2^63, got {offset}")));
        }
        let deadline = builder.node.env().api_deadline();
        let topic = builder.node.find_topic(&partition.topic, Some(partition.partition), deadline)?;
        let largest_batch = BatchLimits::new(&topic.config.partition_config()).max_batch_bytes();
        // The records of one `append` must share a batch, so the buffer memory must hold the topic's largest batch.
        let config = &mut builder.config;
        config.buffer_memory = config.buffer_memory.max(usize::try_from(largest_batch).unwrap_or(usize::MAX));
        config.buffer_full_policy = BufferFullPolicy::Block(config.delivery_timeout);
        let producer = builder.open_with_deadline(deadline)?;
        let topic_id = producer.metadata.route(&partition.topic)?.topic_id();
        if let Some(position) = position {
            position.check_topic(&partition.topic, topic_id)?;
        }

        let mut appender = Appender { producer, partition, topic_id, next: start };
        turn.wait()?;
        if start == AppendCondition::Takeover {
            appender.take_over(turn, deadline)?;
        }
        Ok(appender)
    }
}

/// Appends batches to one partition, each only if it directly follows the previous one.
///
/// A database can therefore decide on a write from its current state: the write fails with [`Error::AppendConflict`]
/// if anyone else has written in the meantime. A [`Producer`] would store it after the other records instead. See
/// [Write-ahead logs][crate::guide::write_ahead_logs#a-replicated-log].
///
/// An appender works on any node, and follows leader changes. It always uses [`Acks::All`](crate::Acks::All) and the
/// topic's compression, and cannot join a transaction. It can be idle for any time. Dropping it does not cancel its
/// batches: [`Log::close`](crate::Log::close) waits for them, and reports a failure that you have not received.
///
/// ```
/// use taffrail::{Error, Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// log.ensure_topic("wal", TopicConfig::new())?;
/// let mut old = log.appender(("wal", 0)).open()?;
/// old.append(&[Record::new("90").key("alice"), Record::new("10").key("bob")])?.wait()?;
///
/// let mut new = log.appender(("wal", 0)).open()?;
/// let outdated = old.append(&[Record::new("0").key("alice")])?.wait();
/// assert!(matches!(outdated, Err(Error::AppendConflict { .. })));
/// new.append(&[Record::new("80").key("alice")])?.wait()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[cfg_attr(
    not(feature = "cluster"),
    doc = "",
    doc = "[crate::guide::write_ahead_logs#a-replicated-log]: crate#cargo-features"
)]
#[doc(alias = "conditional append", alias = "compare-and-set")]
pub struct Appender {
    producer: Producer,
    partition: TopicPartition,
    topic_id: TopicId,
    /// The condition of the next batch.
    next: AppendCondition,
}

impl Appender {
    /// Returns the offset at which the next batch must start. It includes the batches that are still in flight.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        // Only the condition of a takeover has no offset, and `open` replaces that condition before it returns.
        self.next.offset().unwrap_or_default()
    }

    /// Appends `records` atomically, and returns the delivery of the last one. [`Record::partition`] is ignored.
    ///
    /// You can append again without waiting. The records are written only if all earlier ones were, so it is enough to
    /// wait for the last delivery, and to discard the others with `let _ =`. Appends that cannot be sent at once share
    /// a batch, and succeed or fail together. The records of one call are always in the same batch. Threads can share
    /// an appender through a mutex, and should wait for their deliveries after unlocking it.
    ///
    /// A failed delivery ends the appender. After [`Error::AppendConflict`], neither that batch nor a later one was
    /// written. [`Delivery::wait`] lists the other errors, some of which leave the outcome unknown. To learn it, take
    /// over with a new appender, and read up to its [`next_offset`](Self::next_offset). In a standalone log, a sync
    /// that only lacks descriptors does not end the appender, because the batch stays in the log.
    ///
    /// # Errors
    ///
    /// Nothing is written if this call fails. These errors mean that the appender has ended:
    ///
    /// - [`Error::AppendConflict`] if an earlier batch had a conflict.
    /// - [`Error::AppenderFailed`] if an earlier batch failed for another reason.
    /// - [`Error::UnknownTopic`] if the topic was deleted, or [`Error::Closed`] if the log is closed.
    ///
    /// After these errors, it remains usable:
    ///
    /// - [`Error::InvalidRecord`] if `records` is empty.
    /// - [`Error::BatchTooLarge`] if the uncompressed batch exceeds the topic's limit.
    /// - [`Error::NullKey`] or [`Error::InvalidTimestamp`] if the topic does not accept a record.
    /// - [`Error::BufferExhausted`] if earlier batches do not make room in time.
    pub fn append(&mut self, records: &[Record<'_>]) -> Result<Delivery> {
        let context = &self.producer.context;
        let mut policy = context.config.buffer_full_policy;
        let mut route = self.route()?;
        if let Some(overload) = route.queue(self.partition.partition)?.sender.overload() {
            // The network is behind with this partition. The wait uses up part of the policy's timeout.
            policy = overload.wait(context.node.scheduler(), policy)?;
            route = self.route()?;
        }
        self.append_with_policy(&route, records, policy, None)
    }

    /// Returns the topic's route, or fails if the appender has ended. Call this again after a wait.
    fn route(&self) -> Result<Arc<TopicRoute>> {
        self.check_usable()?;
        let route = self.producer.metadata.route(&self.partition.topic)?;
        if route.topic_id() != self.topic_id {
            return Err(Error::UnknownTopic { name: self.partition.topic.clone() });
        }
        Ok(route)
    }

    /// Commits the batch that ends earlier appenders.
    fn take_over(&mut self, turn: &Turn, deadline: MonotonicTime) -> Result<()> {
        // The leader removes this record. Its key makes it valid in a compacted topic.
        let delivery = self.append(&[Record::tombstone("")])?;
        let Producer { context, accumulator, .. } = &self.producer;
        if let SendMode::Cluster(_) = context.mode {
            let scheduler = context.node.scheduler();
            let completed = async {
                let completion = scheduler.executor().timeout_at(deadline, accumulator.send_all()).await;
                let condition = || format!("a leader and enough in-sync replicas of {}", self.partition);
                completion.ok_or_else(|| Error::wait_timed_out(condition()))
            };
            if let Err(error) = scheduler.block_on(turn.run(completed)).flatten() {
                // Stop the retries, which could otherwise end an appender that is opened later.
                accumulator.fail_unacknowledged(&error);
            }
        }
        let takeover = delivery.wait()?;
        self.next = AppendCondition::AfterOwnBatch { offset: takeover.offset.plus(1), kept_in: None };
        Ok(())
    }

    fn append_with_policy(
        &mut self,
        route: &TopicRoute,
        records: &[Record<'_>],
        policy: BufferFullPolicy,
        reservation: Option<Reservation>,
    ) -> Result<Delivery> {
        let Producer { context, accumulator, .. } = &self.producer;
        let queue = route.queue(self.partition.partition)?;
        let Some(last) = records.last() else { return Err(Error::invalid_record("the batch is empty")) };
        let now = context.node.clock().wall().max(Timestamp(0));
        let bytes = self.validate(records, queue.limits(), now)?;

        // A batch has fewer than 2^31 records.
        let count = u32::try_from(records.len()).unwrap_or(u32::MAX);
        // Add the records to the open batch if there is one with room. Otherwise, start a batch with `self.next`.
        let joined = queue.join_conditional(records, now)?;
        let (batch, last_index) = if let Some(joined) = joined {
            joined
        } else {
            if let BufferFullPolicy::Block(timeout) = policy {
                context.wait_for_sync_backlog(timeout)?;
            }
            let capacity = queue.initial_capacity(bytes, route.compression);
            let mut buffer = accumulator.allocate_buffer(bytes, capacity, policy, reservation)?;
            encode(records, now, &mut buffer.builder)?;
            (queue.send_conditional(buffer, route.compression, self.next)?, count - 1)
        };
        self.next = AppendCondition::AfterOwnBatch { offset: self.next_offset().plus(count.into()), kept_in: None };
        Ok(Delivery::new(batch, last_index, last.timestamp.unwrap_or(now)))
    }

    fn check_usable(&self) -> Result<()> {
        self.producer.accumulator.check_open()?;
        let Some(failure) = self.producer.context.last_failure() else { return Ok(()) };
        self.producer.context.mark_failures_seen();
        match failure {
            conflict @ Error::AppendConflict { .. } => Err(conflict),
            cause => Err(Error::AppenderFailed { cause: Arc::new(cause) }),
        }
    }

    /// Checks `records` against the topic's limits, and returns a buffer size that suffices for them.
    fn validate(&self, records: &[Record<'_>], limits: &BatchLimits, now: Timestamp) -> Result<u64> {
        let clock = &**self.producer.context.node.clock();
        for (index, record) in (0..).zip(records) {
            if record.key.is_none() && limits.requires_keys() {
                return Err(Error::NullKey { index });
            }
            limits.check_record(record.key.is_some(), record.timestamp, clock)?;
        }
        let limit = limits.max_batch_bytes();
        let max_size = max_batch_size(records);
        if max_size <= limit {
            return Ok(max_size);
        }
        // The upper bound exceeds the limit, but the exact size may not.
        let mut batch = BatchBuilder::new();
        encode(records, now, &mut batch)?;
        let size = batch.size_bytes() as u64;
        if size <= limit { Ok(size) } else { Err(Error::BatchTooLarge { size, limit }) }
    }
}

impl fmt::Debug for Appender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Appender").field("partition", &self.partition).field("next", &self.next).finish_non_exhaustive()
    }
}

/// Returns an upper bound on the size of a batch of `records`.
fn max_batch_size(records: &[Record<'_>]) -> u64 {
    HEADER_BYTES as u64 + records.iter().map(Record::max_encoded_size).sum::<u64>()
}

fn encode(records: &[Record<'_>], now: Timestamp, batch: &mut BatchBuilder) -> Result<()> {
    batch.default_timestamp(now);
    for record in records {
        batch.push(record)?;
    }
    Ok(())
}
