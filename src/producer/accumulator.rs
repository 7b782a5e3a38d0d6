//! State shared by a producer's partition queues: configuration, buffer pool, linger queue and failures.
//!
//! The accumulator is a [`ScheduledTask`]. The node runs it to append batches whose linger time has expired.

use std::sync::Arc;

use super::buffer_pool::{Buffer, BufferPool};
use super::builder::{BufferFullPolicy, ProducerConfig};
use super::linger_queue::{BatchId, LingerQueue};
use super::partition_queue::PartitionQueue;
use super::transaction_manager::TransactionManager;
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{CloseReason, Error, Result};
use crate::node::{Node, ScheduledTask};
use crate::sync::{self, Mutex, Signal};
use crate::types::{Acks, ProducerId};

pub(super) struct RecordAccumulator {
    pub(super) node: Arc<Node>,
    pub(super) config: ProducerConfig,
    /// Set if the producer is idempotent but not transactional.
    pub(super) producer_id: Option<ProducerId>,
    buffer_pool: Arc<BufferPool>,
    linger_queue: LingerQueue,
    /// Set if the producer is transactional.
    pub(super) txn_manager: Option<Arc<TransactionManager>>,
    failures: Mutex<Failures>,
}

/// Tracks failed batches so that `flush` can report them.
#[derive(Debug, Default)]
struct Failures {
    count: u64,
    /// The value of `count` when failures were last reported.
    reported: u64,
    last: Option<Error>,
}

impl RecordAccumulator {
    pub(super) fn new(
        node: Arc<Node>,
        config: ProducerConfig,
        producer_id: Option<ProducerId>,
        txn_manager: Option<Arc<TransactionManager>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            txn_manager,
            buffer_pool: BufferPool::new(config.buffer_memory),
            linger_queue: LingerQueue::new(config.linger),
            failures: Mutex::default(),
            producer_id,
            config,
        })
    }

    /// Returns [`Error::Closed`] if the producer is closed.
    #[inline]
    pub(super) fn check_open(&self) -> Result<()> {
        if self.linger_queue.is_closed() { Err(self.closed_error()) } else { Ok(()) }
    }

    #[cold]
    fn closed_error(&self) -> Error {
        self.node.client_closed_error(CloseReason::ProducerClosed)
    }

    /// Returns the buffer memory in use, in bytes.
    #[cfg(test)]
    pub(super) fn memory_used(&self) -> usize {
        self.buffer_pool.used()
    }

    #[cfg(test)]
    pub(super) fn open_batches(&self) -> usize {
        self.linger_queue.open_queues().len()
    }

    /// Registers a new batch, as [`LingerQueue::insert`] does. Wakes threads waiting for memory, which can flush it to
    /// reclaim its buffer.
    pub(super) fn register_batch(&self, queue: &Arc<PartitionQueue>) -> Result<(BatchId, bool)> {
        let result = self.linger_queue.insert(self.node.clock().monotonic(), queue);
        self.buffer_pool.notify();
        result.ok_or_else(|| self.closed_error())
    }

    /// Wakes threads waiting for memory, which may have skipped a queue while its send lock was held.
    pub(super) fn notify_queue_unlocked(&self) {
        self.buffer_pool.notify();
    }

    pub(super) fn mark_in_flight(&self, batch_id: BatchId) {
        self.linger_queue.mark_in_flight(batch_id);
    }

    /// Removes a batch that has completed or stayed empty.
    pub(super) fn remove_batch(&self, batch_id: BatchId) {
        self.linger_queue.remove(batch_id);
    }

    /// Records a failed batch. This also fails the open transaction, if any.
    pub(super) fn record_failure(&self, error: &Error) {
        if let Some(txn_manager) = &self.txn_manager {
            txn_manager.record_failure(error);
        }
        let mut failures = self.failures.lock();
        failures.count += 1;
        failures.last = Some(error.clone());
    }

    /// Marks all failures so far as reported.
    pub(super) fn discard_failures(&self) {
        let mut failures = self.failures.lock();
        failures.reported = failures.count;
    }

    /// Returns the number of failures reported so far.
    pub(super) fn reported_failures(&self) -> u64 {
        self.failures.lock().reported
    }

    /// Marks all failures as reported, and returns the latest one if there are more than `already_reported`. Always
    /// succeeds with [`Acks::None`].
    pub(super) fn report_failures(&self, already_reported: u64) -> Result<()> {
        let mut failures = self.failures.lock();
        failures.reported = failures.count;
        match &failures.last {
            Some(last) if failures.count > already_reported && self.config.acks != Acks::None => Err(last.clone()),
            _ => Ok(()),
        }
    }

    /// Allocates a buffer of `bytes` or `batch_size`, whichever is larger. `policy` applies if memory is exhausted.
    ///
    /// # Errors
    ///
    /// Returns [`Error::RecordTooLarge`] if `bytes` exceeds the whole pool, [`Error::BufferExhausted`] if no memory is
    /// available in time, and [`Error::Closed`] if the producer closes while waiting.
    pub(super) fn allocate_buffer(&self, bytes: u64, batch_size: usize, policy: BufferFullPolicy) -> Result<Buffer> {
        let limit = self.buffer_pool.limit();
        let too_large = Error::RecordTooLarge { size: bytes, limit: limit as u64 };
        let bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes <= limit).ok_or(too_large)?;
        let exhausted = Error::BufferExhausted { limit };
        match (self.buffer_pool.try_allocate(bytes, batch_size), policy) {
            (Some(buffer), _) => Ok(buffer),
            (None, BufferFullPolicy::Fail) => Err(exhausted),
            (None, BufferFullPolicy::Block(timeout)) => {
                let deadline = self.node.clock().monotonic().after(timeout);
                self.wait_for_buffer(bytes, batch_size, deadline)?.ok_or(exhausted)
            }
        }
    }

    /// Reclaims or waits for memory until the allocation succeeds. Returns `None` if `deadline` passes first.
    fn wait_for_buffer(&self, bytes: usize, batch_size: usize, deadline: MonotonicTime) -> Result<Option<Buffer>> {
        let signal = sync::Arc::new(Signal::new());
        let _listener = self.buffer_pool.listen(&signal);
        loop {
            self.check_open()?;
            if let Some(buffer) = self.reclaim_buffer(bytes, batch_size) {
                return Ok(Some(buffer));
            }
            if !self.node.wait(&signal, deadline) {
                return Ok(self.reclaim_buffer(bytes, batch_size));
            }
        }
    }

    /// Flushes open batches, oldest first, until the allocation succeeds. Skips queues that another thread is flushing.
    fn reclaim_buffer(&self, bytes: usize, batch_size: usize) -> Option<Buffer> {
        let mut last_tried = None;
        loop {
            if let Some(buffer) = self.buffer_pool.try_allocate(bytes, batch_size) {
                return Some(buffer);
            }
            let (batch_id, queue) = self.linger_queue.oldest(last_tried)?;
            // A failure is reported through the batch's deliveries.
            drop(queue.try_flush_batch(batch_id));
            last_tried = Some(batch_id);
        }
    }

    /// Appends all open batches without waiting for a sync.
    pub(super) fn flush_open_batches(&self) {
        for queue in self.linger_queue.open_queues() {
            // A failure is reported through the batch's deliveries and the next `flush`.
            drop(queue.flush_batch(None));
        }
    }

    /// Rejects further records and blocks until all batches are appended, including those in flight on other threads.
    /// Does not wait for a sync.
    pub(super) fn close(&self) {
        let queues = self.linger_queue.close();
        self.buffer_pool.notify();
        for queue in queues {
            log_if_failed(&queue, &queue.flush_batch(None));
        }
        self.linger_queue.refresh_deadline();
    }
}

impl ScheduledTask for RecordAccumulator {
    fn deadline(&self) -> Option<MonotonicTime> {
        self.linger_queue.deadline()
    }

    fn run(&self, now: ClockReading) {
        for (batch_id, queue) in self.linger_queue.expired(now.monotonic) {
            log_if_failed(&queue, &queue.flush_batch(Some(batch_id)));
        }
        self.linger_queue.refresh_deadline();
    }

    fn close(&self) {
        self.close();
    }
}

fn log_if_failed(queue: &PartitionQueue, result: &Result<()>) {
    if let Err(error) = result {
        queue.log_failure(error);
    }
}
