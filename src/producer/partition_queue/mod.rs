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
//! To flush a batch is to take it from the queue and pass it to the [`Sender`]. The occasion decides how:
//!
//! | Method | Occasion | If the partition is busy |
//! |---|---|---|
//! | [`PartitionQueue::flush`] | The batches must leave now. | It waits for the send lock. |
//! | [`PartitionQueue::try_flush`] | The caller can turn to another partition. | It does nothing. |
//! | [`PartitionQueue::flush_expired`] | The linger time has expired. | In a cluster, the batch stays open. |
//!
//! Invariants:
//!
//! - Records keep their push order, within a batch and across batches.
//! - Every batch is open, full, owned by the holder of the send lock, queued in the cluster sender, or complete.

mod ack_timer;
mod cluster_sender;
mod sender;
mod standalone_sender;

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use self::ack_timer::AckTimer;
use self::cluster_sender::ClusterSender;
use self::sender::Sender;
pub(super) use self::standalone_sender::{StandaloneSender, SyncOutcome};
use super::batch_size::BatchSize;
use super::buffer_pool::Buffer;
use super::context::{ProducerContext, SendMode};
use super::linger_queue::{BatchId, LingerQueue};
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::node::produce::{Acknowledgement, StandaloneLeader};
use crate::partition::{AppendCondition, AppendTicket, BatchLimits};
use crate::record::builder::{BatchBuilder, Record};
use crate::types::{Compression, Timestamp, TopicPartition};
use crate::util::sync::{Latch, Mutex};
use crate::util::{metrics, trace};

/// A producer's state for one partition.
pub(super) struct PartitionQueue {
    pub(super) context: Arc<ProducerContext>,
    pub(super) linger_queue: Arc<LingerQueue<Self>>,
    pub(super) topic: Arc<str>,
    index: u32,
    limits: BatchLimits,
    pub(super) batch_size: BatchSize,
    batches: Mutex<UnsentBatches>,
    pub(super) sender: Sender,
    ack_timer: AckTimer,
}

/// The batches that no thread has taken yet.
#[derive(Default)]
struct UnsentBatches {
    /// The full batches that wait for the producer's thread, oldest first. Always empty unless the producer is async.
    full: VecDeque<ProducerBatch>,
    open: Option<ProducerBatch>,
}

/// The unsent batches that a flush sends.
#[derive(Clone, Copy)]
pub(super) enum FlushScope {
    /// All that exist once the send lock is held.
    All,
    /// This batch and the older ones.
    UpTo(BatchId),
}

/// A batch that is being filled or appended.
pub(super) struct ProducerBatch {
    pub(super) buffer: Buffer,
    pub(super) completion: Arc<BatchCompletion>,
    pub(super) compression: Compression,
    /// The queue's batch size when this batch was opened. A later increase does not apply to this batch.
    max_size: usize,
    /// Set if a single record filled the batch and the producer is not async. `send` then returns any size error
    /// directly, so `flush` must not report it again.
    send_returns_size_error: bool,
    /// Set for the batch of an appender.
    pub(super) condition: Option<AppendCondition>,
}

/// The result of adding a record to the open batch.
pub(super) enum PushResult {
    Accepted(AcceptedRecord),
    NoRoom(NoRoom),
}

/// Why a partition has no room for a record.
pub(super) enum NoRoom {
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
    /// Creates the queue for one partition of `topic`, with the sender for this kind of log.
    pub(super) fn new(
        context: &Arc<ProducerContext>,
        linger_queue: &Arc<LingerQueue<Self>>,
        topic: &Topic,
        index: u32,
        topic_limits: &BatchLimits,
    ) -> Arc<Self> {
        let (sender, limits, first_buffer_bytes) = match &context.mode {
            SendMode::Standalone => {
                let leader = topic.route(index).ok().and_then(StandaloneLeader::of);
                let leader = leader.expect("a standalone log stores every partition of its topics");
                let limits = leader.limits();
                let sender = StandaloneSender::new(context, topic, index, leader);
                // No batch waits for a leader, so each gets a full buffer.
                (Sender::Standalone(Box::new(sender)), limits, context.config.batch_size)
            }
            SendMode::Cluster(batch_sender) => {
                let partition = TopicPartition::from((&*topic.name, index));
                let sender = ClusterSender::new(Arc::clone(batch_sender).for_partition(topic.id, partition));
                (Sender::Cluster(Box::new(sender)), topic_limits.clone(), 0)
            }
        };
        Arc::new(Self {
            context: Arc::clone(context),
            linger_queue: Arc::clone(linger_queue),
            topic: Arc::clone(&topic.name),
            index,
            limits,
            batch_size: BatchSize::new(context, topic.partition_count(), first_buffer_bytes),
            batches: Mutex::default(),
            sender,
            ack_timer: AckTimer::new(&topic.name),
        })
    }

    pub(super) fn index(&self) -> u32 {
        self.index
    }

    pub(super) const fn limits(&self) -> &BatchLimits {
        &self.limits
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
        // With a codec, a record above `limit` may still fit once it is compressed. It is rejected here only if readers
        // would also refuse to decompress it.
        let largest_accepted = limit.max(self.max_compressible_bytes());
        if size > largest_accepted {
            let limit = self.limits.max_decompressed_bytes();
            return Err(Error::DecompressedSizeExceeded { codec: compression.name(), limit });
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
            let has_room = self.make_room_for(batch, record, timestamp);
            if !has_room {
                return Ok(PushResult::NoRoom(NoRoom::BatchFull(batch.completion.id)));
            }
            batch
        } else {
            let Some(buffer) = buffer.take() else { return Ok(PushResult::NoRoom(NoRoom::NeedsBuffer)) };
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
        batch.send_returns_size_error = is_full && batch.buffer.builder.len() == 1 && !self.context.is_async();
        Ok(PushResult::Accepted(AcceptedRecord {
            batch: Arc::clone(&batch.completion),
            index,
            bytes: size - size_before,
            full_batch,
        }))
    }

    /// Adds all of an appender's `records` to the open batch, or none of them. Returns that batch and the index of the
    /// last record in it. Returns `None` if the records need a new batch, in which case the queue has no open batch.
    ///
    /// The batch keeps its condition, which is about the position of its first record.
    pub(super) fn join_conditional(
        self: &Arc<Self>,
        records: &[Record<'_>],
        now: Timestamp,
    ) -> Result<Option<(Arc<BatchCompletion>, u32)>> {
        let mut batches = self.batches.lock();
        let Some(batch) = &mut batches.open else { return Ok(None) };
        let completion = Arc::clone(&batch.completion);
        let added_bytes: u64 = records.iter().map(Record::max_encoded_size).sum();
        let has_room = self.make_room(batch, batch.buffer.builder.size_bytes() as u64 + added_bytes);
        if !has_room {
            drop(batches);
            self.send_full_batch(completion.id);
            return Ok(None);
        }
        let mut last_index = 0;
        for record in records {
            // This cannot fail halfway, because the appender has checked the timestamps, and the records fit.
            last_index = batch.push(record, now)?;
        }
        Ok(Some((completion, last_index)))
    }

    /// Opens a batch with the records in `buffer`, and sends it as soon as possible. Only an appender calls this, after
    /// [`Self::join_conditional`] has returned `None`.
    pub(super) fn send_conditional(
        self: &Arc<Self>,
        buffer: Buffer,
        compression: Compression,
        condition: AppendCondition,
    ) -> Result<Arc<BatchCompletion>> {
        let mut batches = self.batches.lock();
        debug_assert!(batches.open.is_none());
        let mut batch = self.new_batch(buffer, compression)?;
        batch.condition = Some(condition);
        let completion = Arc::clone(&batch.completion);
        batches.open = Some(batch);
        drop(batches);

        if self.context.is_async() {
            completion.request_flush()?;
            return Ok(completion);
        }
        match &self.sender {
            Sender::Standalone(_) => {
                // A failure is stored in the batch.
                let _ = self.flush(FlushScope::UpTo(completion.id));
            }
            Sender::Cluster(sender) => sender.flush_before_wait(&completion),
        }
        Ok(completion)
    }

    /// Lets `batch` grow to `size` bytes. Returns `false` if that exceeds its limit or the free memory.
    fn make_room(&self, batch: &mut ProducerBatch, size: u64) -> bool {
        let limit = self.fill_limit(batch);
        if size > limit as u64 {
            return false;
        }
        if size > batch.buffer.capacity() as u64 {
            batch.buffer.try_grow(self.batch_size.capacity_for(size, limit));
        }
        size <= batch.buffer.capacity() as u64
    }

    /// Like [`Self::make_room`], for one more record.
    #[inline]
    fn make_room_for(&self, batch: &mut ProducerBatch, record: &Record<'_>, timestamp: Timestamp) -> bool {
        let builder = &batch.buffer.builder;
        let allocated = self.fill_limit(batch).min(batch.buffer.capacity());
        // The upper bound is cheaper to compute than the exact size, so try it first.
        if builder.size_bytes() as u64 + record.max_encoded_size() <= allocated as u64 {
            return true;
        }
        let size = builder.size_after_push(record, timestamp);
        self.make_room(batch, size)
    }

    /// Returns the size at which `batch` is full.
    #[inline]
    fn fill_limit(&self, batch: &ProducerBatch) -> usize {
        self.batch_size(batch.compression).min(batch.max_size)
    }

    /// Returns the capacity to allocate for a new batch whose first records take `bytes`.
    pub(super) fn initial_capacity(&self, bytes: u64, compression: Compression) -> usize {
        self.batch_size.capacity_for(bytes, self.batch_size(compression))
    }

    /// Opens a batch and starts its linger timer.
    fn new_batch(self: &Arc<Self>, mut buffer: Buffer, compression: Compression) -> Result<ProducerBatch> {
        buffer.builder = std::mem::take(&mut buffer.builder).compression(compression);
        let now = self.context.node.clock().monotonic();
        let id = self.linger_queue.insert(now, self).ok_or_else(|| self.context.closed_error())?;
        // Threads waiting for memory can flush the new batch to reclaim its buffer.
        self.context.buffer_pool.notify();
        Ok(ProducerBatch {
            buffer,
            completion: BatchCompletion::new(self, id),
            compression,
            max_size: self.batch_size(compression),
            send_returns_size_error: false,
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
    pub(super) fn send_full_batch(self: &Arc<Self>, batch_id: BatchId) {
        let Some(thread) = self.context.append_thread() else {
            // A failure is reported through the batch's deliveries.
            let _ = self.flush(FlushScope::UpTo(batch_id));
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
            let _ = queue.flush(FlushScope::UpTo(batch_id));
        });
    }

    /// Waits for the send lock, then sends the unsent batches in `scope`.
    ///
    /// An error is also reported through the batch's deliveries. In a cluster, this only queues the batches, so most
    /// errors occur after it has returned.
    pub(super) fn flush(&self, scope: FlushScope) -> Result<()> {
        let result = match &self.sender {
            Sender::Standalone(sender) => sender.flush(self, scope),
            Sender::Cluster(sender) => sender.flush(self, scope),
        };
        self.notify_unlocked();
        result
    }

    /// Like [`Self::flush`] for the batches up to `last`, but returns `None` if another batch is in flight. A caller
    /// that needs memory can wait for that batch instead.
    pub(super) fn try_flush(&self, last: BatchId) -> Option<Result<()>> {
        let result = match &self.sender {
            Sender::Standalone(sender) => sender.try_flush(self, last)?,
            Sender::Cluster(sender) => sender.try_flush(self, last)?,
        };
        self.notify_unlocked();
        Some(result)
    }

    /// Flushes a batch whose linger time has expired. While a partition of a cluster is congested, the batch stays open
    /// instead, so that the buffer memory does not fill up with nearly empty batches.
    pub(super) fn flush_expired(self: &Arc<Self>, batch_id: BatchId) -> Result<()> {
        let result = match &self.sender {
            Sender::Standalone(sender) => sender.flush(self, FlushScope::UpTo(batch_id)),
            Sender::Cluster(sender) => sender.flush_expired(self, batch_id),
        };
        self.notify_unlocked();
        result
    }

    /// Sends all batches for a caller that will wait for them. They have a result once the batches that this adds to
    /// `pending` are complete.
    pub(super) fn send_all(&self, pending: &mut Vec<Arc<BatchCompletion>>) {
        match &self.sender {
            Sender::Standalone(_) => {
                // A failure is reported through the batch's deliveries and the next `flush`.
                let _ = self.flush(FlushScope::All);
            }
            Sender::Cluster(sender) => sender.send_all(self, pending),
        }
    }

    /// Wakes the threads that wait for buffer memory. They flush batches to free some, and may have skipped this queue
    /// while its send lock was held.
    fn notify_unlocked(&self) {
        self.context.buffer_pool.notify();
    }

    /// Passes the batches in `scope` to `send`, oldest first, and returns the first error. The caller must hold the
    /// send lock.
    fn take_batches(&self, scope: FlushScope, mut send: impl FnMut(ProducerBatch) -> Result<()>) -> Result<()> {
        let mut batches = self.batches.lock();
        let Some(newest) = batches.newest() else { return Ok(()) };
        let last_id = match scope {
            FlushScope::All => newest,
            FlushScope::UpTo(batch_id) => batch_id,
        };
        let mut result = Ok(());
        while let Some(batch) = batches.pop_oldest(last_id) {
            drop(batches);

            let is_last = batch.completion.id == last_id;
            self.linger_queue.stop_timer(batch.completion.id);
            let send_result = send(batch);
            result = result.and(send_result);
            if is_last {
                break;
            }
            batches = self.batches.lock();
        }
        result
    }

    pub(super) fn has_unsent_batch(&self) -> bool {
        self.batches.lock().newest().is_some()
    }

    /// Returns the unsent batches, oldest first.
    fn unsent_batches(&self) -> Vec<Arc<BatchCompletion>> {
        let batches = self.batches.lock();
        batches.full.iter().chain(&batches.open).map(|batch| Arc::clone(&batch.completion)).collect()
    }

    /// Returns `true` if a caller has asked for the open batch to be flushed.
    fn is_open_batch_awaited(&self) -> bool {
        let batches = self.batches.lock();
        batches.open.as_ref().is_some_and(|batch| batch.completion.is_flush_requested.load(Ordering::Relaxed))
    }

    fn is_only_unsent_batch(&self, batch_id: BatchId) -> bool {
        let batches = self.batches.lock();
        batches.full.is_empty() && batches.newest() == Some(batch_id)
    }

    /// Fails all batches that are not acknowledged. Called after the topic is deleted.
    pub(super) fn fail_pending(&self) {
        // A failure is reported through the batch's deliveries and the next `flush`.
        let _ = self.flush(FlushScope::All);
        // In a cluster, the background sender sees the deletion in the metadata.
        if let Sender::Standalone(sender) = &self.sender {
            sender.on_topic_deleted();
        }
    }

    /// Measures the time until the acknowledgement of `batch`, which the caller has just learned of.
    #[inline]
    pub(super) fn record_acknowledgement(&self, batch: BatchId) {
        self.ack_timer.record(batch, &**self.context.node.clock());
    }

    /// Logs a batch failure, because there may be no caller left to observe it.
    pub(super) fn log_failure(&self, error: &Error) {
        trace::warn!(
            self.context.node.env(),
            topic = &self.topic,
            index = self.index,
            error = error,
            "failed to append a producer batch"
        );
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

    /// Removes the oldest batch, unless it is newer than `last`.
    fn pop_oldest(&mut self, last: BatchId) -> Option<ProducerBatch> {
        let is_in_scope = |batch: &mut ProducerBatch| !batch.completion.id.is_newer_than(last);
        if self.full.is_empty() { self.open.take_if(is_in_scope) } else { self.full.pop_front_if(is_in_scope) }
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

    /// Runs `operation`, which compresses the batch. Repeats it without compression if the result is too large.
    fn with_compression<T>(&mut self, mut operation: impl FnMut(&mut BatchBuilder) -> Result<T>) -> Result<T> {
        if self.compression == Compression::None {
            return operation(&mut self.buffer.builder);
        }
        self.buffer.attach_compression_buffer();
        let builder = &mut self.buffer.builder;
        let limits = &self.completion.queue.limits;
        match operation(builder) {
            // The uncompressed batch may still fit, for two reasons. Compression can enlarge a batch, and the
            // decompression limit, which applies only to compressed batches, can be lower than the batch size limit.
            Err(error) if is_too_large(&error) && builder.size_bytes() as u64 <= limits.max_batch_bytes() => {
                *builder = std::mem::take(builder).compression(Compression::None);
                operation(builder)
            }
            other => other,
        }
    }

    /// Completes the batch on the thread that flushes it. A failure is recorded for the producer's next `flush`, unless
    /// `send` returns it.
    fn complete_in_flush(&self, result: Result<BatchMetadata>) {
        let is_returned_by_send = self.send_returns_size_error && result.as_ref().is_err_and(is_too_large);
        if is_returned_by_send {
            self.completion.set_result(result);
        } else {
            self.completion.complete(result);
        }
    }
}

/// The result of successfully appending a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchMetadata {
    /// The base offset of the batch, and its append time.
    pub(super) position: Acknowledgement,
    /// Set if the batch is acknowledged only once this local append is durable.
    pub(super) required_sync: Option<AppendTicket>,
}

type Callback = Box<dyn FnOnce() + Send>;

/// The memory that a batch keeps while it has callbacks: its completion, and an estimate for its list and its job.
const CALLBACK_BATCH_BYTES: usize = size_of::<BatchCompletion>() + 160;

/// Returns the memory of a callback, with its allocator's header and its place in a list that may be half empty.
fn callback_bytes(callback: &Callback) -> usize {
    size_of_val(&**callback) + 3 * size_of::<Callback>()
}

/// The result of a batch, shared by the deliveries (the handles that `send` returns) of its records.
pub(super) struct BatchCompletion {
    pub(super) queue: Arc<PartitionQueue>,
    pub(super) id: BatchId,
    result: OnceLock<Result<BatchMetadata>>,
    /// The callbacks to run on the producer's thread once `result` is set.
    callbacks: Mutex<Vec<Callback>>,
    is_flush_requested: AtomicBool,
    completed: Latch,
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
            completed: Latch::default(),
        })
    }

    /// Returns the append result, or `None` if the batch is open or in flight.
    pub(super) fn result(&self) -> Option<&Result<BatchMetadata>> {
        self.result.get()
    }

    /// Like [`Self::result`], but returns only the base offset and the append time. The batch may not be durable yet.
    pub(super) fn position(&self) -> Option<Result<Acknowledgement>> {
        let result = self.result()?.clone();
        Some(result.map(|metadata| metadata.position))
    }

    /// Sets the result, and records a failure for the next flush to report.
    pub(super) fn complete(self: &Arc<Self>, result: Result<BatchMetadata>) {
        if let Err(error) = &result {
            self.queue.context.record_failure(error);
        }
        self.set_result(result);
    }

    fn set_result(self: &Arc<Self>, result: Result<BatchMetadata>) {
        // If the batch already has a result, that result is kept.
        let _ = self.result.set(result);
        // A batch that still waits for a sync is not acknowledged yet.
        let is_acknowledged = || matches!(self.queue.sender.try_wait(self), Some(Ok(_)));
        if metrics::ENABLED && is_acknowledged() {
            self.queue.record_acknowledgement(self.id);
        }
        if self.queue.context.thread.get().is_some() && !self.callbacks.lock().is_empty() {
            self.submit_callbacks();
        }
        self.queue.linger_queue.remove(self.id);
        self.completed.open();
    }

    /// Waits until the batch has a result, and its callbacks are queued for the producer's thread.
    pub(super) async fn completed(&self) {
        self.completed.wait().await;
    }

    /// Records that a caller wants the batch flushed. Returns `true` for the first such caller, which must flush it.
    fn mark_flush_requested(&self) -> bool {
        let was_requested = self.is_flush_requested.swap(true, Ordering::Relaxed);
        !was_requested
    }

    /// Runs `callback` on the producer's thread, which must have been started, once the result is set.
    pub(super) fn on_complete(self: &Arc<Self>, callback: Callback) {
        let mut callbacks = self.callbacks.lock();
        let batch_bytes = if callbacks.is_empty() { CALLBACK_BATCH_BYTES } else { 0 };
        self.queue.context.callback_bytes.fetch_add(batch_bytes + callback_bytes(&callback), Ordering::Relaxed);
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
        if callbacks.is_empty() {
            return;
        }
        let bytes = CALLBACK_BATCH_BYTES + callbacks.iter().map(callback_bytes).sum::<usize>();
        for callback in callbacks {
            let outcome = catch_unwind(AssertUnwindSafe(callback));
            if outcome.is_err() {
                trace::warn!(
                    self.queue.context.node.env(),
                    topic = &self.queue.topic,
                    index = self.queue.index,
                    "a delivery callback panicked"
                );
            }
        }
        self.queue.context.callback_bytes.fetch_sub(bytes, Ordering::Release);
        self.queue.context.buffer_pool.notify();
    }

    /// Makes an async producer's thread flush the batch as if its linger time had expired.
    pub(super) fn request_flush(&self) -> Result<()> {
        let Some(thread) = self.queue.context.append_thread() else { return Ok(()) };
        thread.check_running()?;
        if self.result.get().is_some() {
            return Ok(());
        }
        let is_first_caller = self.mark_flush_requested();
        if !is_first_caller {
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
}

/// Returns `true` for the size errors that `send` returns directly for the record that filled the batch.
pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(error, Error::BatchTooLarge { .. } | Error::DecompressedSizeExceeded { .. })
}

const HEADER_BYTES: u64 = crate::record::header::HEADER_BYTES as u64;
