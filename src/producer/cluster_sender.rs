//! Passes a producer's batches for one partition of a cluster to the [`PartitionSender`] that delivers them in the
//! background. A batch has its result once it is acknowledged, or has failed and will not be retried.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::context::ProducerContext;
use super::linger_queue::BatchId;
use super::partition_queue::{BatchCompletion, BatchMetadata, FlushScope, PartitionQueue, ProducerBatch, Sender};
use crate::error::{Error, Result};
use crate::log::produce::{Acknowledgement, ClosedBatch, PartitionSender};
use crate::log::runtime::executor::{BoxFuture, Task};
use crate::partition::AppendCondition;
use crate::record::builder::BatchBuilder;
use crate::types::Compression;
use crate::util::sync::Mutex;

/// With more batches in flight, a producer pipelines only those that are full or waited on, as in Nagle's algorithm.
/// Every batch has a fixed cost, so a queue of nearly empty ones would add more latency than it saves.
const BUSY_BATCHES: usize = 32;

/// The task, if any, that flushes an expired batch once the partition is no longer congested.
type DeferredFlush = Option<Task<()>>;

pub(super) struct ClusterSender {
    background: Arc<dyn PartitionSender>,
    send_lock: Mutex<DeferredFlush>,
}

impl ClusterSender {
    pub(super) fn new(background: Arc<dyn PartitionSender>) -> Self {
        Self { background, send_lock: Mutex::new(None) }
    }

    fn send_batches(&self, queue: &PartitionQueue, deferred: &mut DeferredFlush, scope: FlushScope) -> Result<()> {
        queue.take_batches(scope, |batch| {
            // Cancel any deferred flush. It can only be for the oldest unsent batch, which is this one.
            *deferred = None;
            self.send_batch(queue, batch)
        })
    }

    fn send_batch(&self, queue: &PartitionQueue, mut batch: ProducerBatch) -> Result<()> {
        queue.batch_size.adapt(batch.buffer.builder.size_bytes());
        if batch.compression != Compression::None {
            if let Err(error) = batch.with_compression(|builder| queue.limits().check_size(builder)) {
                batch.complete_in_flush(Err(error.clone()));
                return Err(error);
            }
            batch.buffer.detach_compression_buffer();
        }
        let ProducerContext { node, config, txn_manager, .. } = &*queue.context;
        batch.buffer.builder.transactional(txn_manager.is_some());
        // The delivery timeout starts now, or when the linger time expired if that was earlier.
        let linger_expiry = batch.completion.id.opened_at().after(config.linger);
        let ready_at = linger_expiry.min(node.clock().monotonic());
        let deadline = ready_at.after(config.delivery_timeout);
        Arc::clone(&self.background).send(Box::new(SentBatch { batch, shared: None }), deadline);
        queue.batch_size.shrink_to(self.background.max_batch_bytes());
        queue.context.back_pressure.update(&queue.topic, &self.background);
        Ok(())
    }

    fn spawn_deferred_flush(&self, queue: &Arc<PartitionQueue>, batch_id: BatchId) -> Task<()> {
        let executor = queue.context.node.scheduler().executor();
        let queue = Arc::clone(queue);
        let background = Arc::clone(&self.background);
        executor.spawn(async move {
            background.progressed().until_true(|| !is_congested(&queue, &*background)).await;
            // A failure is reported through the batch's deliveries.
            let _ = queue.flush_batch(batch_id);
        })
    }
}

impl Sender for ClusterSender {
    fn flush(&self, queue: &PartitionQueue, scope: FlushScope) -> Result<()> {
        self.send_batches(queue, &mut self.send_lock.lock(), scope)
    }

    fn try_flush(&self, queue: &PartitionQueue, last: BatchId) -> Option<Result<()>> {
        if !self.background.is_idle() {
            return None;
        }
        let mut deferred = self.send_lock.try_lock()?;
        Some(self.send_batches(queue, &mut deferred, FlushScope::UpTo(last)))
    }

    fn flush_expired(&self, queue: &Arc<PartitionQueue>, last: BatchId) -> Result<()> {
        let mut deferred = self.send_lock.lock();
        if is_congested(queue, &*self.background) && queue.is_only_unsent_batch(last) {
            queue.linger_queue.mark_in_flight(last);
            *deferred = Some(self.spawn_deferred_flush(queue, last));
            return Ok(());
        }
        self.send_batches(queue, &mut deferred, FlushScope::UpTo(last))
    }

    fn flush_before_wait(&self, batch: &BatchCompletion) {
        if self.background.is_idle() {
            // Save the time of waking another thread.
            batch.queue.context.node.scheduler().executor().call_then_poll_own_tasks(|| batch.flush());
        } else {
            batch.flush();
        }
    }

    fn wait(&self, batch: &BatchCompletion) -> Result<Acknowledgement> {
        let scheduler = batch.queue.context.node.scheduler();
        if batch.result().is_none() {
            scheduler.executor().call_then_poll_own_tasks(|| batch.flush());
        }
        scheduler.block_on(self.background.progressed().until(|| batch.position()))?
    }

    fn wait_timeout(&self, batch: &Arc<BatchCompletion>, timeout: Duration) -> Option<Result<Acknowledgement>> {
        let scheduler = batch.queue.context.node.scheduler();
        let executor = scheduler.executor();
        let deadline = executor.now().after(timeout);
        executor.call_then_poll_own_tasks(|| batch.flush());
        let completion = self.background.progressed().until_true(|| batch.result().is_some());
        match scheduler.block_on(executor.timeout_at(deadline, completion)) {
            Ok(_) => batch.position(),
            Err(error) => Some(Err(error)),
        }
    }

    fn try_wait(&self, batch: &BatchCompletion) -> Option<Result<Acknowledgement>> {
        batch.position()
    }

    fn completion(&self) -> BoxFuture<'static, ()> {
        Arc::clone(&self.background).completion()
    }

    fn pending_records(&self) -> usize {
        self.background.pending_records()
    }

    fn fail_in_flight(&self, error: &Error) {
        self.background.fail_all(error);
    }
}

/// A batch that has been passed to its [`PartitionSender`].
struct SentBatch {
    batch: ProducerBatch,
    /// The builder's output buffer, while a worker may read it.
    shared: Option<Bytes>,
}

impl SentBatch {
    /// Returns the output buffer to the builder. It is copied only if a worker still reads it.
    fn stop_sharing(&mut self) {
        if let Some(shared) = self.shared.take() {
            *self.batch.buffer.builder.output_buffer() = Vec::from(shared);
        }
    }
}

impl ClosedBatch for SentBatch {
    fn builder(&mut self) -> &mut BatchBuilder {
        self.stop_sharing();
        &mut self.batch.buffer.builder
    }

    fn share(&mut self) -> Result<Bytes> {
        let builder = self.builder();
        let size = builder.encode()?.len();
        let buffer = Bytes::from(mem::take(builder.output_buffer()));
        let encoded = buffer.slice(..size);
        self.shared = Some(buffer);
        Ok(encoded)
    }

    fn condition(&self) -> Option<AppendCondition> {
        self.batch.condition
    }

    fn complete(mut self: Box<Self>, result: Result<Acknowledgement>) {
        self.stop_sharing();
        let ProducerBatch { buffer, completion, .. } = self.batch;
        drop(buffer);
        if result.is_ok() {
            completion.queue.context.acknowledged_batches.fetch_add(1, Ordering::Relaxed);
        }
        // Only the first failure is logged, because an outage fails many batches at once.
        if let Err(error) = &result
            && !completion.queue.context.has_unreported_failures()
            && !matches!(error, Error::AppendConflict { .. } | Error::TransactionAborted)
        {
            completion.queue.log_failure(error);
        }
        completion.complete(result.map(|position| BatchMetadata { position, required_sync: None }));
    }
}

/// Returns `true` if earlier batches are waiting to be sent, or are in flight while the producer is busy.
fn is_congested(queue: &PartitionQueue, sender: &dyn PartitionSender) -> bool {
    if sender.is_idle() {
        return false;
    }
    let pool = &queue.context.buffer_pool;
    sender.has_backlog() || pool.used() > pool.limit() / 2 || queue.linger_queue.in_flight_count() > BUSY_BATCHES
}
