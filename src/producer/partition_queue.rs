//! Batches one producer's records for one partition, and sends the batches in order.
//!
//! ```text
//!   send ──(fill lock)──▶ open batch ──(send lock)──▶ standalone sender or cluster sender
//! ```
//!
//! The **fill lock** (`batches`) is held while one record is encoded. The **send lock** is held from taking a batch
//! until the sender has appended or queued it, but never while waiting for its acknowledgement. Batches are therefore
//! sent in the order in which they were filled, by any thread, while `send` fills the next one. Locks are taken in this
//! order: first the send lock, then the fill lock or the cluster sender's lock, and last the lock of the linger queue
//! or the buffer pool.
//!
//! An async producer's `send` must not take the send lock, which can be held during disk I/O. Instead, it moves a full
//! batch to a queue, and the producer's thread sends the batch from there. Flushing a batch first sends the full
//! batches before it.
//!
//! Invariants:
//!
//! - Records keep their push order, within a batch and across batches.
//! - Every batch is open, full, owned by the holder of the send lock, queued in the cluster sender, or complete.

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::batch_size::BatchSize;
use super::buffer_pool::Buffer;
use super::context::ProducerContext;
use super::linger_queue::{BatchId, LingerQueue};
use super::standalone_sender::{SendState, StandaloneSender};
use super::transaction_manager::TxnPartition;
use crate::error::{DataError, Error, Result, TransactionError};
use crate::log::manager::local_topics::Topic;
use crate::log::produce::{Acknowledgement, ClosedBatch, PartitionSender, StandaloneLeader};
use crate::log::runtime::executor::Task;
use crate::log::state_machine::ProducerIdentity;
use crate::partition::{AppendCondition, AppendInfo, AppendTicket, BatchLimits};
use crate::record::builder::{BatchBuilder, Record};
use crate::types::{Acks, Compression, Timestamp, TopicPartition};
use crate::util::sync::Mutex;
use crate::util::trace;

/// With more batches in flight, a producer pipelines only those that are full or waited on, as in Nagle's algorithm.
/// Every batch has a fixed cost, so a queue of nearly empty ones would add more latency than it saves.
const BUSY_BATCHES: usize = 32;

/// A producer's state for one partition.
pub(super) struct PartitionQueue {
    pub(super) context: Arc<ProducerContext>,
    linger_queue: Arc<LingerQueue<Self>>,
    topic: Arc<str>,
    index: u32,
    limits: BatchLimits,
    batch_size: BatchSize,
    batches: Mutex<UnsentBatches>,
    sender: Sender,
}

/// The batches that no thread has taken yet.
#[derive(Default)]
struct UnsentBatches {
    /// The full batches that wait for the producer's thread, oldest first. Always empty unless the producer is async.
    full: VecDeque<ProducerBatch>,
    open: Option<ProducerBatch>,
}

enum Sender {
    Standalone(StandaloneSender),
    Cluster {
        sender: Arc<dyn PartitionSender>,
        /// The send lock. It holds the task of a *deferred flush*, if any, which flushes an expired open batch once the
        /// partition is no longer congested.
        send_lock: Mutex<Option<Task<()>>>,
    },
}

/// A batch that is being filled or appended.
struct ProducerBatch {
    buffer: Buffer,
    completion: Arc<BatchCompletion>,
    compression: Compression,
    /// Set if a single record filled the batch and the producer is not async. `send` then returns any size error
    /// directly, so `flush` must not report it again.
    filled_by_one_record: bool,
    /// Set for the batch of an appender.
    condition: Option<AppendCondition>,
}

/// The result of adding a record to the open batch.
pub(super) enum PushResult {
    Accepted(AcceptedRecord),
    /// The record does not fit in the open batch.
    BatchFull(BatchId),
    /// There is no open batch, and the caller supplied no buffer for a new one.
    NeedsBuffer,
}

/// A record that was added to a batch.
pub(super) struct AcceptedRecord {
    pub(super) batch: Arc<BatchCompletion>,
    /// The index of the record in its batch.
    pub(super) index: u32,
    /// The encoded size of the record.
    pub(super) bytes: usize,
    /// Set if the record filled its batch.
    pub(super) full_batch: Option<BatchId>,
}

impl PartitionQueue {
    pub(super) fn new(
        context: &Arc<ProducerContext>,
        linger_queue: &Arc<LingerQueue<Self>>,
        topic: &Topic,
        index: u32,
        topic_limits: &BatchLimits,
    ) -> Arc<Self> {
        let (sender, limits) = if let Some(batch_sender) = &context.batch_sender {
            let partition = TopicPartition::from((&*topic.name, index));
            let sender = Arc::clone(batch_sender).for_partition(topic.id, partition);
            (Sender::Cluster { sender, send_lock: Mutex::new(None) }, topic_limits.clone())
        } else {
            let leader = topic.route(index).ok().and_then(StandaloneLeader::of);
            let leader = leader.expect("a standalone log stores every partition of its topics");
            let limits = leader.limits();
            (Sender::Standalone(StandaloneSender::new(context, topic, index, leader)), limits)
        };
        Arc::new(Self {
            context: Arc::clone(context),
            linger_queue: Arc::clone(linger_queue),
            topic: Arc::clone(&topic.name),
            index,
            limits,
            batch_size: BatchSize::new(&context.config, topic.partition_count()),
            batches: Mutex::default(),
            sender,
        })
    }

    pub(super) fn index(&self) -> u32 {
        self.index
    }

    pub(super) const fn limits(&self) -> &BatchLimits {
        &self.limits
    }

    pub(super) fn acks(&self) -> Acks {
        self.context.config.acks
    }

    /// Returns the size at which a batch is full. Not cached, because the topic configuration can change.
    #[inline]
    pub(super) fn batch_size(&self, compression: Compression) -> usize {
        let mut limit = self.limits.max_batch_bytes();
        if compression != Compression::None {
            limit = limit.min(self.max_compressible_bytes());
        }
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        self.batch_size.get().min(limit)
    }

    /// Returns the uncompressed size of the largest batch that readers will decompress.
    fn max_compressible_bytes(&self) -> u64 {
        self.limits.max_decompressed_bytes() as u64 + HEADER_BYTES
    }

    /// Rejects a record that the partition would not accept in any batch. The compressed size is checked later, by the
    /// append.
    #[inline]
    pub(super) fn validate_record(&self, record: &Record<'_>, compression: Compression) -> Result<()> {
        if record.timestamp.is_some() || self.limits.requires_keys() {
            self.limits.check_record(record.key.is_some(), record.timestamp, &**self.context.node.clock())?;
        }
        let limit = self.limits.max_batch_bytes();
        // The upper bound is cheaper to compute than the exact size, and suffices for most records.
        if record.max_encoded_size() + HEADER_BYTES <= limit {
            return Ok(());
        }
        let size = record.batch_size_bytes();
        if size > limit && compression == Compression::None {
            return Err(Error::BatchTooLarge { size, limit });
        }
        if size > limit.max(self.max_compressible_bytes()) {
            let limit = self.limits.max_decompressed_bytes();
            return Err(Error::Data(DataError::DecompressedSizeExceeded { codec: compression.name(), limit }));
        }
        Ok(())
    }

    /// Encodes a record into the open batch. If there is none, opens one using `buffer`.
    pub(super) fn push(
        self: &Arc<Self>,
        record: &Record<'_>,
        timestamp: Timestamp,
        compression: Compression,
        buffer: &mut Option<Buffer>,
    ) -> Result<PushResult> {
        let mut batches = self.batches.lock();
        let batch = if let Some(batch) = &mut batches.open {
            if !self.has_room(batch, record, timestamp) {
                return Ok(PushResult::BatchFull(batch.completion.id));
            }
            batch
        } else {
            let Some(buffer) = buffer.take() else { return Ok(PushResult::NeedsBuffer) };
            let new_batch = self.new_batch(buffer, compression)?;
            batches.open.insert(new_batch)
        };
        let size_before = batch.buffer.builder.size_bytes();
        let index = match batch.push(record, timestamp) {
            Ok(index) => index,
            Err(error) => {
                self.discard_if_empty(&mut batches.open);
                return Err(error);
            }
        };
        let size = batch.buffer.builder.size_bytes();
        let is_full = size >= self.fill_limit(batch);
        let full_batch = if is_full { Some(batch.completion.id) } else { None };
        batch.filled_by_one_record = is_full && batch.buffer.builder.len() == 1 && !self.context.is_async();
        Ok(PushResult::Accepted(AcceptedRecord {
            batch: Arc::clone(&batch.completion),
            index,
            bytes: size - size_before,
            full_batch,
        }))
    }

    /// Sends the records in `buffer` as one batch. Only an appender calls this, so the queue has no open batch.
    pub(super) fn send_conditional(
        self: &Arc<Self>,
        buffer: Buffer,
        compression: Compression,
        condition: AppendCondition,
    ) -> Result<Arc<BatchCompletion>> {
        let mut batches = self.batches.lock();
        let mut batch = self.new_batch(buffer, compression)?;
        batch.condition = Some(condition);
        let completion = Arc::clone(&batch.completion);
        batches.open = Some(batch);
        drop(batches);

        let flush = || self.flush_full_batch(completion.id);
        if !self.context.is_async() && self.cluster_sender().is_some_and(|sender| sender.is_idle()) {
            // The caller probably waits for this batch, so save the time of waking another thread.
            self.context.node.scheduler().executor().call_then_poll_tasks(flush);
        } else {
            flush();
        }
        Ok(completion)
    }

    #[inline]
    fn has_room(&self, batch: &ProducerBatch, record: &Record<'_>, timestamp: Timestamp) -> bool {
        let builder = &batch.buffer.builder;
        let limit = self.fill_limit(batch) as u64;
        // The upper bound is cheaper to compute than the exact size, so try it first.
        let max_size_after_push = builder.size_bytes() as u64 + record.max_encoded_size();
        max_size_after_push <= limit || builder.size_after_push(record, timestamp) <= limit
    }

    /// Returns the size limit for `batch`: the current batch size, capped by the capacity of its buffer.
    #[inline]
    fn fill_limit(&self, batch: &ProducerBatch) -> usize {
        self.batch_size(batch.compression).min(batch.buffer.capacity())
    }

    /// Opens a batch and starts its linger timer.
    fn new_batch(self: &Arc<Self>, mut buffer: Buffer, compression: Compression) -> Result<ProducerBatch> {
        buffer.builder = std::mem::take(&mut buffer.builder).compression(compression);
        let now = self.context.node.clock().monotonic();
        let Some((id, is_earliest_deadline)) = self.linger_queue.insert(now, self) else {
            return Err(self.context.closed_error());
        };
        if is_earliest_deadline {
            self.context.activate_linger_task();
        }
        // Threads waiting for memory can flush the new batch to reclaim its buffer.
        self.context.buffer_pool.notify();
        Ok(ProducerBatch {
            buffer,
            completion: BatchCompletion::new(self, id),
            compression,
            filled_by_one_record: false,
            condition: None,
        })
    }

    /// Discards a batch whose first record was rejected.
    #[cold]
    fn discard_if_empty(&self, open_batch: &mut Option<ProducerBatch>) {
        let empty_batch = open_batch.take_if(|batch| batch.buffer.builder.is_empty());
        if let Some(batch) = empty_batch {
            self.linger_queue.remove(batch.completion.id);
        }
    }

    /// Flushes a batch that `send` found full. An async producer's thread does so in the background.
    #[inline]
    pub(super) fn flush_full_batch(self: &Arc<Self>, batch_id: BatchId) {
        let Some(thread) = self.context.append_thread() else {
            // A failure is reported through the batch's deliveries.
            let _ = self.flush_batch(Some(batch_id));
            return;
        };
        let mut batches = self.batches.lock();
        let Some(batch) = batches.open.take_if(|batch| batch.completion.id == batch_id) else {
            // Another thread has already taken the batch.
            return;
        };
        batches.full.push_back(batch);
        drop(batches);
        let queue = Arc::clone(self);
        thread.submit(move |()| {
            // A failure is reported through the batch's deliveries.
            let _ = queue.flush_batch(Some(batch_id));
        });
    }

    /// Waits for the send lock, then sends the unsent batches. If `batch_id` is given, later batches are not sent.
    ///
    /// An error is also reported through the batch's deliveries. In a cluster, this only queues the batches, so most
    /// errors occur after it has returned.
    pub(super) fn flush_batch(&self, batch_id: Option<BatchId>) -> Result<()> {
        let result = match &self.sender {
            Sender::Standalone(sender) => {
                let mut send_state = sender.send_state.lock();
                self.append_batches(sender, &mut send_state, batch_id)
            }
            Sender::Cluster { sender, send_lock } => {
                let mut deferred_flush = send_lock.lock();
                self.send_batches(sender, &mut deferred_flush, batch_id)
            }
        };
        self.notify_unlocked();
        result
    }

    /// Like [`Self::flush_batch`], but returns `None` if another batch is in flight. A caller that needs memory can
    /// wait for that batch instead.
    pub(super) fn try_flush_batch(&self, batch_id: BatchId) -> Option<Result<()>> {
        let result = match &self.sender {
            Sender::Standalone(sender) => {
                let mut send_state = sender.send_state.try_lock()?;
                self.append_batches(sender, &mut send_state, Some(batch_id))
            }
            Sender::Cluster { sender, send_lock } => {
                if !sender.is_idle() {
                    return None;
                }
                let mut deferred_flush = send_lock.try_lock()?;
                self.send_batches(sender, &mut deferred_flush, Some(batch_id))
            }
        };
        self.notify_unlocked();
        Some(result)
    }

    /// Flushes a batch whose linger time has expired. While the partition is congested, the batch stays
    /// open instead, so that the buffer memory does not fill up with nearly empty batches.
    pub(super) fn flush_expired(self: &Arc<Self>, batch_id: BatchId) -> Result<()> {
        let Sender::Cluster { sender, send_lock } = &self.sender else { return self.flush_batch(Some(batch_id)) };
        let mut deferred_flush = send_lock.lock();
        let should_defer = self.is_congested(&**sender) && self.batches.lock().is_only_open_batch(batch_id);
        let result = if should_defer {
            self.linger_queue.mark_in_flight(batch_id);
            *deferred_flush = Some(self.spawn_deferred_flush(sender, batch_id));
            Ok(())
        } else {
            self.send_batches(sender, &mut deferred_flush, Some(batch_id))
        };
        drop(deferred_flush);
        self.notify_unlocked();
        result
    }

    /// Returns `true` if earlier batches are waiting to be sent, or are in flight while the producer is busy.
    fn is_congested(&self, sender: &dyn PartitionSender) -> bool {
        if sender.is_idle() {
            return false;
        }
        let pool = &self.context.buffer_pool;
        sender.has_backlog() || pool.used() > pool.limit() / 2 || self.linger_queue.in_flight_count() > BUSY_BATCHES
    }

    /// Spawns a task that flushes a batch once the partition is no longer congested.
    fn spawn_deferred_flush(self: &Arc<Self>, sender: &Arc<dyn PartitionSender>, batch_id: BatchId) -> Task<()> {
        let queue = Arc::clone(self);
        let sender = Arc::clone(sender);
        self.context.node.scheduler().executor().spawn(async move {
            sender.progressed().until_true(|| !queue.is_congested(&*sender)).await;
            // A failure is reported through the batch's deliveries.
            let _ = queue.flush_batch(Some(batch_id));
        })
    }

    /// Wakes the threads that wait for buffer memory. They flush batches to free some, and may have skipped this queue
    /// while its send lock was held.
    fn notify_unlocked(&self) {
        self.context.buffer_pool.notify();
    }

    /// Passes the unsent batches to `send`, oldest first. Stops after the batch `last`. If `last` is `None`, stops
    /// after the batch that is newest when the call starts. Returns the first error. The caller must hold the send
    /// lock.
    fn take_batches(&self, mut last: Option<BatchId>, mut send: impl FnMut(ProducerBatch) -> Result<()>) -> Result<()> {
        let mut result = Ok(());
        loop {
            let mut batches = self.batches.lock();
            if last.is_none() {
                last = batches.newest();
            }
            let Some(last_id) = last else { return result };
            let Some(batch) = batches.pop_oldest(last_id) else { return result };
            drop(batches);

            let is_last = batch.completion.id == last_id;
            let send_result = send(batch);
            if result.is_ok() {
                result = send_result;
            }
            if is_last {
                return result;
            }
        }
    }

    fn append_batches(&self, sender: &StandaloneSender, state: &mut SendState, last: Option<BatchId>) -> Result<()> {
        self.take_batches(last, |batch| self.append_batch(sender, state, batch))
    }

    fn send_batches(
        &self,
        sender: &Arc<dyn PartitionSender>,
        deferred_flush: &mut Option<Task<()>>,
        last: Option<BatchId>,
    ) -> Result<()> {
        self.take_batches(last, |batch| {
            // Cancel any deferred flush. It can only be for the oldest unsent batch, which is this one.
            *deferred_flush = None;
            self.send_batch(sender, batch)
        })
    }

    fn append_batch(&self, sender: &StandaloneSender, state: &mut SendState, batch: ProducerBatch) -> Result<()> {
        self.linger_queue.mark_in_flight(batch.completion.id);
        let mut in_flight = InFlightBatch {
            batch,
            result: Err(Error::Internal { reason: "a thread panicked while appending the batch" }),
        };
        let ProducerBatch { compression, condition, .. } = in_flight.batch;
        let buffer = &mut in_flight.batch.buffer;
        if compression != Compression::None {
            buffer.attach_compression_buffer();
        }
        let appended = self.with_uncompressed_retry(&mut buffer.builder, compression, |builder| {
            sender.append(state, builder, condition)
        });
        in_flight.result = appended.map(|appended| batch_metadata(&appended));
        let result = match &in_flight.result {
            Ok(_) => Ok(()),
            Err(error) => Err(error.clone()),
        };
        // This completes the batch.
        drop(in_flight);
        result
    }

    /// Compresses a batch and passes it to `sender`.
    fn send_batch(&self, sender: &Arc<dyn PartitionSender>, batch: ProducerBatch) -> Result<()> {
        let ProducerBatch { mut buffer, completion, compression, filled_by_one_record, condition } = batch;
        self.linger_queue.mark_in_flight(completion.id);
        self.batch_size.adapt(buffer.builder.size_bytes());
        if compression != Compression::None {
            buffer.attach_compression_buffer();
            let size_check = self
                .with_uncompressed_retry(&mut buffer.builder, compression, |builder| self.limits.check_size(builder));
            if let Err(error) = size_check {
                completion.complete(Err(error.clone()), filled_by_one_record);
                return Err(error);
            }
            buffer.detach_compression_buffer();
        }
        let ProducerContext { node, config, txn_manager, .. } = &*self.context;
        buffer.builder.transactional(txn_manager.is_some());
        // The delivery timeout starts now, or when the linger time expired if that was earlier.
        let linger_expiry = completion.id.opened_at().after(config.linger);
        let ready_at = linger_expiry.min(node.clock().monotonic());
        let deadline = ready_at.after(config.delivery_timeout);
        Arc::clone(sender).send(Box::new(QueuedBatch { buffer, completion, condition }), deadline);
        Ok(())
    }

    /// Runs `operation`, and repeats it without compression if the compressed batch exceeds a size limit.
    fn with_uncompressed_retry<T>(
        &self,
        builder: &mut BatchBuilder,
        compression: Compression,
        mut operation: impl FnMut(&mut BatchBuilder) -> Result<T>,
    ) -> Result<T> {
        match operation(builder) {
            // The uncompressed batch may still fit, for two reasons. Compression can enlarge a batch, and the
            // decompression limit, which applies only to compressed batches, can be lower than the batch size limit.
            Err(error)
                if is_too_large(&error)
                    && compression != Compression::None
                    && builder.size_bytes() as u64 <= self.limits.max_batch_bytes() =>
            {
                *builder = std::mem::take(builder).compression(Compression::None);
                operation(builder)
            }
            other => other,
        }
    }

    pub(super) const fn standalone_sender(&self) -> Option<&StandaloneSender> {
        match &self.sender {
            Sender::Standalone(sender) => Some(sender),
            Sender::Cluster { .. } => None,
        }
    }

    pub(super) const fn cluster_sender(&self) -> Option<&Arc<dyn PartitionSender>> {
        match &self.sender {
            Sender::Standalone(_) => None,
            Sender::Cluster { sender, .. } => Some(sender),
        }
    }

    /// Returns the partition if it has an unsent batch, and the producer has yet to add it to the transaction.
    pub(super) fn pending_txn_partition(&self, producer: ProducerIdentity) -> Option<TxnPartition> {
        let sender = self.standalone_sender()?;
        if sender.is_in_transaction(producer) {
            return None;
        }
        let batches = self.batches.lock();
        let has_unsent_batch = batches.newest().is_some();
        if has_unsent_batch { Some(sender.txn_partition()) } else { None }
    }

    /// Fails all batches that are not acknowledged. Called after the topic is deleted.
    pub(super) fn fail_pending(&self) {
        // A failure is reported through the batch's deliveries and the next `flush`.
        let _ = self.flush_batch(None);
        // Only a standalone sender must be told. A cluster sender notices the deletion itself.
        if let Some(sender) = self.standalone_sender() {
            sender.fail_pending();
        }
    }

    /// Logs a batch failure, because there may be no caller left to observe it.
    pub(super) fn log_failure(&self, error: &Error) {
        let path = std::path::Path::new(&*self.topic);
        trace::warn(path, || format!("failed to append a producer batch to partition {}: {error}", self.index));
    }
}

impl fmt::Debug for PartitionQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartitionQueue").field("topic", &self.topic).field("index", &self.index).finish_non_exhaustive()
    }
}

impl UnsentBatches {
    fn newest(&self) -> Option<BatchId> {
        let batch = self.open.as_ref().or(self.full.back())?;
        Some(batch.completion.id)
    }

    fn is_only_open_batch(&self, batch_id: BatchId) -> bool {
        self.full.is_empty() && self.newest() == Some(batch_id)
    }

    /// Removes the oldest batch, unless it is newer than `last`.
    fn pop_oldest(&mut self, last: BatchId) -> Option<ProducerBatch> {
        let is_due = |batch: &mut ProducerBatch| !batch.completion.id.is_newer_than(last);
        if self.full.is_empty() { self.open.take_if(is_due) } else { self.full.pop_front_if(is_due) }
    }
}

impl ProducerBatch {
    /// Encodes a record and returns its index in the batch.
    fn push(&mut self, record: &Record<'_>, timestamp: Timestamp) -> Result<u32> {
        let builder: &mut BatchBuilder = &mut self.buffer.builder;
        // A batch is smaller than 2^32 bytes, so its record count fits.
        let index = u32::try_from(builder.len()).unwrap_or(u32::MAX);
        builder.default_timestamp(timestamp);
        builder.push(record)?;
        Ok(index)
    }
}

/// The result of successfully appending a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchMetadata {
    pub(super) position: Acknowledgement,
    /// Set in a standalone log, where the batch may not be durable yet.
    pub(super) ticket: Option<AppendTicket>,
}

/// The result of a batch, shared by the deliveries (the handles that `send` returns) of its records.
pub(super) struct BatchCompletion {
    pub(super) queue: Arc<PartitionQueue>,
    id: BatchId,
    result: OnceLock<Result<BatchMetadata>>,
    /// The callbacks to run on the producer's thread once `result` is set.
    callbacks: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
    is_flush_requested: AtomicBool,
}

impl Drop for BatchCompletion {
    fn drop(&mut self) {
        // A delivery can outlive its producer, and so hold the last reference to the queue. In a forked child, leak the
        // queue, so that the child does not drop the parent's state. Wrapping the queue in `ProcessLocal` would do the
        // same, but would cost two system calls for every batch.
        if self.queue.context.node.env().check_not_forked().is_err() {
            std::mem::forget(Arc::clone(&self.queue));
        }
    }
}

impl BatchCompletion {
    fn new(queue: &Arc<PartitionQueue>, id: BatchId) -> Arc<Self> {
        Arc::new(Self {
            queue: Arc::clone(queue),
            id,
            result: OnceLock::new(),
            callbacks: Mutex::default(),
            is_flush_requested: AtomicBool::new(false),
        })
    }

    /// Returns the append result, or `None` if the batch is open or in flight.
    pub(super) fn result(&self) -> Option<&Result<BatchMetadata>> {
        self.result.get()
    }

    /// Sets the result, and records a failure for the next flush to report. If `send_returns_size_error` is set, a size
    /// error is not recorded, because `send` returns it directly.
    fn complete(self: &Arc<Self>, result: Result<BatchMetadata>, send_returns_size_error: bool) {
        if let Err(error) = &result {
            let is_returned_by_send = send_returns_size_error && is_too_large(error);
            if !is_returned_by_send {
                self.queue.context.record_failure(error);
            }
        }
        // If the batch already has a result, that result is kept.
        let _ = self.result.set(result);
        if self.queue.context.thread.get().is_some() && !self.callbacks.lock().is_empty() {
            self.submit_callbacks();
        }
        let is_deadline_earlier = self.queue.linger_queue.remove(self.id);
        if is_deadline_earlier {
            self.queue.context.activate_linger_task();
        }
    }

    /// Completes the batch with the final result from the cluster sender.
    fn complete_in_cluster(self: &Arc<Self>, result: Result<Acknowledgement>) {
        // Only the first failure is logged, because an outage fails many batches at once.
        if let Err(error) = &result
            && !self.queue.context.has_unreported_failures()
            && !matches!(error, Error::AppendConflict { .. } | Error::Transaction(TransactionError::TransactionAborted))
        {
            self.queue.log_failure(error);
        }
        let result = result.map(|position| BatchMetadata { position, ticket: None });
        self.complete(result, /* send_returns_size_error */ false);
    }

    /// Runs `callback` on the producer's thread, which must have been started, once the result is set.
    pub(super) fn on_complete(self: &Arc<Self>, callback: Box<dyn FnOnce() + Send>) {
        let mut callbacks = self.callbacks.lock();
        callbacks.push(callback);
        // If there are earlier callbacks, the job that runs them also runs this one.
        if callbacks.len() == 1 && self.result.get().is_some() {
            self.submit_callbacks();
        }
    }

    fn submit_callbacks(self: &Arc<Self>) {
        let Some(thread) = self.queue.context.thread.get() else { return };
        let batch = Arc::clone(self);
        thread.jobs.submit(move |()| batch.run_callbacks());
    }

    fn run_callbacks(&self) {
        let callbacks = std::mem::take(&mut *self.callbacks.lock());
        for callback in callbacks {
            let outcome = catch_unwind(AssertUnwindSafe(callback));
            if outcome.is_err() {
                trace::warn(self.queue.context.node.directory(), || "a delivery callback panicked");
            }
        }
    }

    /// Makes an async producer's thread flush the batch as if its linger time had expired.
    pub(super) fn request_flush(&self) -> Result<()> {
        let Some(thread) = self.queue.context.append_thread() else { return Ok(()) };
        thread.check_running()?;
        if self.result.get().is_some() {
            return Ok(());
        }
        let was_requested = self.is_flush_requested.swap(true, Ordering::Relaxed);
        if was_requested {
            return Ok(());
        }
        let queue = Arc::clone(&self.queue);
        let id = self.id;
        thread.submit(move |()| {
            // A failure is stored in `self.result`.
            let _ = queue.flush_expired(id);
        });
        Ok(())
    }

    /// Waits for the result, flushing the batch first if it is still open.
    pub(super) fn wait(&self) -> Result<BatchMetadata> {
        if self.result.get().is_none() {
            if let Some(sender) = self.queue.cluster_sender() {
                let scheduler = self.queue.context.node.scheduler();
                scheduler.executor().call_then_poll_tasks(|| self.flush());
                scheduler.block_on(sender.progressed().until_true(|| self.result.get().is_some()))?;
            } else {
                self.flush();
            }
        }
        let result =
            self.result.get_or_init(|| Err(Error::Internal { reason: "the batch was flushed but has no result" }));
        result.clone()
    }

    /// Like [`Self::wait`], but returns `None` if a cluster has not completed the batch within `timeout`.
    pub(super) fn wait_timeout(&self, timeout: Duration) -> Option<Result<BatchMetadata>> {
        let Some(sender) = self.queue.cluster_sender() else { return Some(self.wait()) };
        if self.result.get().is_none() {
            let scheduler = self.queue.context.node.scheduler();
            let executor = scheduler.executor();
            let deadline = executor.now().after(timeout);
            executor.call_then_poll_tasks(|| self.flush());
            let completion = sender.progressed().until_true(|| self.result.get().is_some());
            if let Err(error) = scheduler.block_on(executor.timeout_at(deadline, completion)) {
                return Some(Err(error));
            }
        }
        self.result.get().cloned()
    }

    fn flush(&self) {
        // A failure is stored in `self.result`.
        let _ = self.queue.flush_batch(Some(self.id));
    }
}

/// A batch that was passed to a [`PartitionSender`].
struct QueuedBatch {
    buffer: Buffer,
    completion: Arc<BatchCompletion>,
    condition: Option<AppendCondition>,
}

impl ClosedBatch for QueuedBatch {
    fn builder(&mut self) -> &mut BatchBuilder {
        &mut self.buffer.builder
    }

    fn condition(&self) -> Option<AppendCondition> {
        self.condition
    }

    fn complete(self: Box<Self>, result: Result<Acknowledgement>) {
        drop(self.buffer);
        self.completion.complete_in_cluster(result);
    }
}

/// A guard that completes a batch and then frees its buffer when dropped, even if the append panics.
struct InFlightBatch {
    batch: ProducerBatch,
    result: Result<BatchMetadata>,
}

impl Drop for InFlightBatch {
    fn drop(&mut self) {
        self.batch.completion.complete(self.result.clone(), self.batch.filled_by_one_record);
    }
}

/// Returns `true` for the size errors that `send` returns directly for the record that filled the batch.
pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(error, Error::BatchTooLarge { .. } | Error::Data(DataError::DecompressedSizeExceeded { .. }))
}

fn batch_metadata(appended: &AppendInfo<'_>) -> BatchMetadata {
    let position = Acknowledgement { base_offset: appended.offsets.start, append_time: appended.append_time };
    BatchMetadata { position, ticket: Some(appended.ticket()) }
}

const HEADER_BYTES: u64 = crate::record::header::HEADER_BYTES as u64;
