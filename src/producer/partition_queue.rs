//! Batches one producer's records for one partition, and appends the batches in order.
//!
//! ```text
//!   send ──(fill lock)──▶ open batch ──taken, sealed and appended (send lock)──▶ partition
//! ```
//!
//! The **fill lock** (`open_batch`) is held while one record is encoded. The **send lock** (`send_state`) is held from
//! taking a batch until it is appended, but never while waiting for it to be synced. Batches are therefore appended in
//! the order in which they were filled, by any thread, while `send` fills the next one. The lock order is send, fill,
//! then linger queue or buffer pool.
//!
//! Each append yields a *ticket* (`AppendTicket`), which is used later to check whether that append is durable.
//!
//! Invariants:
//!
//! - Records keep their push order, within a batch and across batches.
//! - Every batch is open, being appended by the holder of the send lock, or complete.

use std::fmt;
use std::sync::{Arc, OnceLock};

use super::buffer_pool::Buffer;
use super::context::ProducerContext;
use super::linger_queue::{BatchId, LingerQueue};
use super::sequencer::Sequencer;
use super::transaction_manager::TxnPartition;
use crate::error::{Error, Result};
use crate::node::Topic;
use crate::partition::{AppendInfo, AppendTicket, Partition};
use crate::record::builder::{BatchBuilder, Record};
use crate::state_machine::ProducerIdentity;
use crate::sync::Mutex;
use crate::trace;
use crate::types::{Acks, Compression, Offset, Sequence, Timestamp, TopicId, TopicPartition};

/// A producer's state for one partition.
pub(super) struct PartitionQueue {
    context: Arc<ProducerContext>,
    linger_queue: Arc<LingerQueue<Self>>,
    topic: Arc<str>,
    topic_id: TopicId,
    index: u32,
    partition: Partition,
    open_batch: Mutex<Option<ProducerBatch>>,
    send_state: Mutex<SendState>,
}

/// A batch that is being filled or appended.
struct ProducerBatch {
    buffer: Buffer,
    completion: Arc<BatchCompletion>,
    compression: Compression,
    /// If set, `send` returns a size error directly, so `flush` must not report it again.
    filled_by_one_record: bool,
}

/// State guarded by the send lock.
#[derive(Default)]
struct SendState {
    /// The metadata version at which the topic was last known to exist.
    metadata_version: Option<u64>,
    /// The latest append, until it is known to be durable.
    last_ticket: Option<AppendTicket>,
    /// Appends that preceded a reopen or truncation and are not yet known to be durable or lost.
    stale_tickets: Vec<AppendTicket>,
    /// The identity of the transaction that this partition was added to, and its next sequence number.
    txn_sequence: Option<(ProducerIdentity, Sequence)>,
    /// Created for the first batch of an idempotent producer.
    sequencer: Option<Sequencer>,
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
    /// Whether a new batch moved the linger deadline earlier, so that the scheduler must be woken.
    pub(super) is_deadline_earlier: bool,
}

impl PartitionQueue {
    pub(super) fn new(
        context: &Arc<ProducerContext>,
        linger_queue: &Arc<LingerQueue<Self>>,
        topic: &Topic,
        index: u32,
        partition: &Partition,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            linger_queue: Arc::clone(linger_queue),
            topic: Arc::clone(&topic.name),
            topic_id: topic.id,
            index,
            partition: partition.clone(),
            open_batch: Mutex::new(None),
            send_state: Mutex::default(),
        })
    }

    pub(super) fn index(&self) -> u32 {
        self.index
    }

    pub(super) fn acks(&self) -> Acks {
        self.context.config.acks
    }

    /// Returns the size at which a batch is full. Not cached, because the topic configuration can change.
    #[inline]
    pub(super) fn batch_size(&self, compression: Compression) -> usize {
        let limit = self.partition.max_batch_bytes();
        let limit = if compression == Compression::None { limit } else { limit.min(self.max_compressible_bytes()) };
        self.context.config.batch_size.min(usize::try_from(limit).unwrap_or(usize::MAX))
    }

    /// Returns the uncompressed size of the largest batch that readers will decompress.
    fn max_compressible_bytes(&self) -> u64 {
        self.partition.max_decompressed_bytes() as u64 + HEADER_BYTES
    }

    /// Rejects a record that the partition would not accept in any batch. The compressed size is checked later, by the
    /// append.
    #[inline]
    pub(super) fn validate_record(&self, record: &Record<'_>, compression: Compression) -> Result<()> {
        if record.timestamp.is_some() || self.partition.requires_keys() {
            self.partition.check_record(record.key.is_some(), record.timestamp)?;
        }
        let limit = self.partition.max_batch_bytes();
        if record.max_encoded_size() + HEADER_BYTES > limit {
            let size = record.batch_size_bytes();
            if size > limit && compression == Compression::None {
                return Err(Error::BatchTooLarge { size, limit });
            }
            if size > limit.max(self.max_compressible_bytes()) {
                let limit = self.partition.max_decompressed_bytes();
                return Err(Error::DecompressedSizeExceeded { codec: compression.name(), limit });
            }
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
        let mut open_batch = self.open_batch.lock();
        let mut is_deadline_earlier = false;
        let batch = match &mut *open_batch {
            Some(batch) if !self.has_room(batch, record, timestamp) => {
                return Ok(PushResult::BatchFull(batch.completion.id));
            }
            Some(batch) => batch,
            slot => {
                let Some(buffer) = buffer.take() else { return Ok(PushResult::NeedsBuffer) };
                let (batch, is_earlier) = self.new_batch(buffer, compression)?;
                is_deadline_earlier = is_earlier;
                slot.insert(batch)
            }
        };
        let size_before = batch.buffer.builder.size_bytes();
        let index = match batch.push(record, timestamp) {
            Ok(index) => index,
            Err(error) => {
                self.discard_if_empty(&mut open_batch);
                return Err(error);
            }
        };
        let size = batch.buffer.builder.size_bytes();
        let full_batch = (size >= self.fill_limit(batch)).then(|| batch.completion.id);
        batch.filled_by_one_record = full_batch.is_some() && batch.buffer.builder.len() == 1;
        Ok(PushResult::Accepted(AcceptedRecord {
            batch: Arc::clone(&batch.completion),
            index,
            bytes: size - size_before,
            full_batch,
            is_deadline_earlier,
        }))
    }

    #[inline]
    fn has_room(&self, batch: &ProducerBatch, record: &Record<'_>, timestamp: Timestamp) -> bool {
        let (builder, limit) = (&batch.buffer.builder, self.fill_limit(batch) as u64);
        builder.size_bytes() as u64 + record.max_encoded_size() <= limit
            || builder.size_after_push(record, timestamp) <= limit
    }

    /// Returns the size limit for `batch`: the current batch size, capped by the capacity of its buffer.
    #[inline]
    fn fill_limit(&self, batch: &ProducerBatch) -> usize {
        self.batch_size(batch.compression).min(batch.buffer.capacity())
    }

    /// Opens a batch. Also returns whether the batch moved the linger deadline earlier.
    fn new_batch(self: &Arc<Self>, mut buffer: Buffer, compression: Compression) -> Result<(ProducerBatch, bool)> {
        buffer.builder = std::mem::take(&mut buffer.builder).compression(compression);
        let now = self.context.node.clock().monotonic();
        let (id, is_earlier) = self.linger_queue.insert(now, self).ok_or_else(|| self.context.closed_error())?;
        // Threads waiting for memory can flush the new batch to reclaim its buffer.
        self.context.buffer_pool.notify();
        Ok((
            ProducerBatch {
                buffer,
                completion: BatchCompletion::new(self, id),
                compression,
                filled_by_one_record: false,
            },
            is_earlier,
        ))
    }

    /// Discards a batch whose first record was rejected.
    #[cold]
    fn discard_if_empty(&self, open_batch: &mut Option<ProducerBatch>) {
        if let Some(batch) = open_batch.take_if(|batch| batch.buffer.builder.is_empty()) {
            self.linger_queue.remove(batch.completion.id);
        }
    }

    /// Waits for any append in flight, then appends the open batch. If `batch_id` is given, only that batch is
    /// appended.
    ///
    /// An error is also reported through the batch's deliveries.
    pub(super) fn flush_batch(&self, batch_id: Option<BatchId>) -> Result<()> {
        let result = self.flush_locked(&mut self.send_state.lock(), batch_id);
        self.notify_unlocked();
        result
    }

    /// Like [`Self::flush_batch`], but returns `None` if another thread holds the send lock.
    pub(super) fn try_flush_batch(&self, batch_id: BatchId) -> Option<Result<()>> {
        let result = self.flush_locked(&mut *self.send_state.try_lock()?, Some(batch_id));
        self.notify_unlocked();
        Some(result)
    }

    /// Wakes threads waiting for memory, which may have skipped this queue while its send lock was held.
    fn notify_unlocked(&self) {
        self.context.buffer_pool.notify();
    }

    fn flush_locked(&self, state: &mut SendState, batch_id: Option<BatchId>) -> Result<()> {
        let Some(batch) = self.take_batch(batch_id) else { return Ok(()) };
        self.linger_queue.mark_in_flight(batch.completion.id);
        let mut in_flight = InFlightBatch {
            queue: self,
            batch,
            result: Err(Error::Internal("a thread panicked while appending the batch")),
        };
        in_flight.result = self.append(state, &mut in_flight.batch);
        let result = in_flight.result.as_ref().map(drop).map_err(Clone::clone);
        drop(in_flight);
        result
    }

    /// Takes the open batch, so that the next record starts a new one.
    fn take_batch(&self, batch_id: Option<BatchId>) -> Option<ProducerBatch> {
        let mut open_batch = self.open_batch.lock();
        open_batch.take_if(|batch| batch_id.is_none_or(|id| id == batch.completion.id))
    }

    fn append(&self, state: &mut SendState, batch: &mut ProducerBatch) -> Result<BatchMetadata> {
        self.check_topic(state)?;
        if batch.compression != Compression::None {
            batch.buffer.attach_compression_buffer();
        }
        let appended = self.append_sequenced(state, batch).map_err(|error| self.translate_error(error))?;
        let metadata = batch_metadata(&appended);
        self.track_ticket(state, metadata.ticket);
        Ok(metadata)
    }

    /// Records `ticket` as the latest append. Its sync covers all earlier appends, except those from before a reopen or
    /// truncation, which are tracked separately.
    fn track_ticket(&self, state: &mut SendState, ticket: AppendTicket) {
        let Some(previous) =
            state.last_ticket.replace(ticket).filter(|previous| previous.has_different_generation(ticket))
        else {
            return;
        };
        if self.acks() != Acks::All {
            return;
        }
        match self.try_wait_durable(previous) {
            Some(Ok(())) => {}
            Some(Err(error)) => self.context.record_failure(&error),
            None => state.stale_tickets.push(previous),
        }
    }

    #[cfg(test)]
    pub(super) fn stale_ticket_count(&self) -> usize {
        self.send_state.lock().stale_tickets.len()
    }

    /// Appends a batch, with the next sequence number if the producer is idempotent or transactional.
    fn append_sequenced(&self, state: &mut SendState, batch: &mut ProducerBatch) -> Result<AppendInfo<'_>> {
        let compression = batch.compression;
        let append = |builder: &mut BatchBuilder| self.append_with_fallback(builder, compression);
        if self.context.txn_manager.is_some() {
            return self.append_in_transaction(state, &mut batch.buffer.builder, append);
        }
        let Some(id) = self.context.producer_id else { return append(&mut batch.buffer.builder) };
        let node = &self.context.node;
        let sequencer = match &mut state.sequencer {
            Some(sequencer) => sequencer,
            slot => slot.insert(Sequencer::new(id, node, &self.partition)?),
        };
        sequencer.append(node, &self.partition, &mut batch.buffer.builder, append)
    }

    /// Appends a batch as part of the open transaction.
    fn append_in_transaction<'l>(
        &'l self,
        state: &mut SendState,
        builder: &mut BatchBuilder,
        append: impl Fn(&mut BatchBuilder) -> Result<AppendInfo<'l>>,
    ) -> Result<AppendInfo<'l>> {
        let record_count = u32::try_from(builder.len()).unwrap_or(u32::MAX);
        self.join_transaction(state, builder)?;
        let appended = match append(builder) {
            // The batch would start a transaction that the partition does not expect.
            Err(Error::TransactionAborted) => {
                self.verify_transaction(state)?;
                append(builder)?
            }
            other => other?,
        };
        if let Some((_, next_sequence)) = &mut state.txn_sequence {
            *next_sequence = next_sequence.plus(record_count);
        }
        Ok(appended)
    }

    /// Checks with the coordinator that a transaction unknown to the partition is still ongoing.
    #[cold]
    fn verify_transaction(&self, state: &SendState) -> Result<()> {
        let (Some(txn_manager), Some((producer, next_sequence))) = (&self.context.txn_manager, state.txn_sequence)
        else {
            return Ok(());
        };
        txn_manager.add_partitions(&self.context.node, producer, &[self.txn_partition()])?;
        if next_sequence != Sequence(0) {
            // The transaction's earlier records in this partition were truncated.
            return Err(Error::LogChanged { offset: self.partition.log_end_offset() });
        }
        Ok(())
    }

    /// Appends a batch, and retries without compression if the compressed batch exceeds a size limit.
    fn append_with_fallback(&self, builder: &mut BatchBuilder, compression: Compression) -> Result<AppendInfo<'_>> {
        match self.append_once(builder) {
            // Compression can enlarge a batch, and the decompression limit can be lower than the batch size limit.
            Err(Error::BatchTooLarge { .. } | Error::DecompressedSizeExceeded { .. })
                if compression != Compression::None
                    && builder.size_bytes() as u64 <= self.partition.max_batch_bytes() =>
            {
                *builder = std::mem::take(builder).compression(Compression::None);
                self.append_once(builder)
            }
            other => other,
        }
    }

    fn append_once(&self, builder: &mut BatchBuilder) -> Result<AppendInfo<'_>> {
        if self.context.txn_manager.is_some() {
            self.partition.append_verified(builder)
        } else {
            self.partition.append(builder)
        }
    }

    /// Adds the partition to the open transaction if necessary, and sets the batch's producer id, epoch and sequence.
    fn join_transaction(&self, state: &mut SendState, builder: &mut BatchBuilder) -> Result<()> {
        let Some(txn_manager) = &self.context.txn_manager else { return Ok(()) };
        let added_as = state.txn_sequence.map(|(producer, _)| producer);
        let producer = txn_manager.maybe_add_partition(&self.context.node, added_as, || self.txn_partition())?;
        let (_, next_sequence) = *match &mut state.txn_sequence {
            Some(current) if current.0 == producer => current,
            other => other.insert((producer, Sequence(0))),
        };
        builder.producer(producer.id, producer.epoch, next_sequence);
        builder.transactional(true);
        Ok(())
    }

    /// Returns the partition if it has an open batch but has not been added to the transaction yet.
    pub(super) fn pending_txn_partition(&self, producer: ProducerIdentity) -> Option<TxnPartition> {
        let is_added = self.send_state.lock().txn_sequence.is_some_and(|(current, _)| current == producer);
        (!is_added && self.open_batch.lock().is_some()).then(|| self.txn_partition())
    }

    fn txn_partition(&self) -> TxnPartition {
        let name = TopicPartition { topic: self.topic.to_string(), partition: self.index };
        TxnPartition { topic_id: self.topic_id, name, partition: self.partition.clone() }
    }

    /// Fails if the topic was deleted, even if it has since been recreated.
    fn check_topic(&self, state: &mut SendState) -> Result<()> {
        let version = self.context.node.local_topics().version();
        if state.metadata_version != Some(version) {
            if self.is_topic_deleted() {
                return Err(Error::UnknownTopic { name: self.topic.to_string() });
            }
            state.metadata_version = Some(version);
        }
        Ok(())
    }

    fn is_topic_deleted(&self) -> bool {
        self.context.node.local_topics().snapshot().get(&self.topic).is_none_or(|topic| topic.id != self.topic_id)
    }

    /// Maps `Closed` to `UnknownTopic` if the partition was closed because its topic was deleted.
    fn translate_error(&self, error: Error) -> Error {
        match error {
            Error::Closed { .. } if self.is_topic_deleted() => Error::UnknownTopic { name: self.topic.to_string() },
            other => other,
        }
    }

    /// Blocks until an append is durable.
    pub(super) fn wait_durable(&self, ticket: AppendTicket) -> Result<()> {
        self.partition.wait_durable(ticket).map_err(|error| self.translate_error(error))
    }

    /// Returns the result of [`Self::wait_durable`] if it is available without blocking.
    pub(super) fn try_wait_durable(&self, ticket: AppendTicket) -> Option<Result<()>> {
        self.partition.poll_durable(ticket).map(|durable| durable.map_err(|error| self.translate_error(error)))
    }

    /// Blocks until all appends are durable, if `acks` requires it.
    ///
    /// A permanent failure is returned once. After a transient one, such as a full disk, the next call waits for the
    /// same append again.
    pub(super) fn wait_all_durable(&self) -> Result<()> {
        let tickets: Vec<AppendTicket> = {
            let state = self.send_state.lock();
            state.stale_tickets.iter().copied().chain(state.last_ticket).collect()
        };
        let mut result = Ok(());
        for ticket in tickets.into_iter().filter(|_| self.acks() == Acks::All) {
            let durable = self.wait_durable(ticket);
            if durable.is_ok() || self.try_wait_durable(ticket).is_some() {
                let mut state = self.send_state.lock();
                state.stale_tickets.retain(|stale| *stale != ticket);
                state.last_ticket.take_if(|last| *last == ticket);
            }
            result = result.and(durable);
        }
        result
    }

    /// Fails the open batch and all appends that are not yet durable. Called after the topic is deleted.
    pub(super) fn fail_pending(&self) {
        // A failure is reported through the batch's deliveries and the next `flush`.
        drop(self.flush_batch(None));
        let tickets: Vec<AppendTicket> = {
            let mut state = self.send_state.lock();
            let last = state.last_ticket.take();
            std::mem::take(&mut state.stale_tickets).into_iter().chain(last).collect()
        };
        for ticket in tickets.into_iter().filter(|_| self.acks() == Acks::All) {
            if let Some(Err(error)) = self.try_wait_durable(ticket) {
                self.context.record_failure(&error);
            }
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
    pub(super) base_offset: Offset,
    /// The timestamp of all records in the batch, if the topic uses `LogAppendTime`.
    pub(super) append_time: Option<Timestamp>,
    pub(super) ticket: AppendTicket,
}

/// The result of a batch, shared by the deliveries of its records.
pub(super) struct BatchCompletion {
    pub(super) queue: Arc<PartitionQueue>,
    id: BatchId,
    result: OnceLock<Result<BatchMetadata>>,
}

impl BatchCompletion {
    fn new(queue: &Arc<PartitionQueue>, id: BatchId) -> Arc<Self> {
        Arc::new(Self { queue: Arc::clone(queue), id, result: OnceLock::new() })
    }

    /// Returns the append result, or `None` if the batch is open or in flight.
    pub(super) fn result(&self) -> Option<&Result<BatchMetadata>> {
        self.result.get()
    }

    /// Sets the result, unless it is already set.
    fn complete(&self, result: Result<BatchMetadata>) {
        drop(self.result.set(result));
    }

    /// Returns the append result, flushing the batch first if it is still open.
    pub(super) fn wait_appended(&self) -> Result<BatchMetadata> {
        if self.result.get().is_none() {
            // A failure is stored in `self.result`.
            drop(self.queue.flush_batch(Some(self.id)));
        }
        self.result.get_or_init(|| Err(Error::Internal("the batch was flushed but has no result"))).clone()
    }
}

/// A guard that completes a batch and then frees its buffer when dropped, even if the append panics.
struct InFlightBatch<'a> {
    queue: &'a PartitionQueue,
    batch: ProducerBatch,
    result: Result<BatchMetadata>,
}

impl Drop for InFlightBatch<'_> {
    fn drop(&mut self) {
        if let Err(error) = &self.result
            && !(self.batch.filled_by_one_record && is_too_large(error))
        {
            self.queue.context.record_failure(error);
        }
        self.batch.completion.complete(self.result.clone());
        self.queue.linger_queue.remove(self.batch.completion.id);
    }
}

/// Returns `true` for the size errors that `send` returns directly for the record that filled the batch.
pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(error, Error::BatchTooLarge { .. } | Error::DecompressedSizeExceeded { .. })
}

fn batch_metadata(appended: &AppendInfo<'_>) -> BatchMetadata {
    BatchMetadata { base_offset: appended.offsets.start, append_time: appended.append_time, ticket: appended.ticket() }
}

const HEADER_BYTES: u64 = crate::record::header::HEADER_BYTES as u64;
