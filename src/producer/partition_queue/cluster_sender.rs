//! Passes a producer's batches for one partition of a cluster to the [`PartitionSender`] that delivers them in the
//! background. A batch has its result once it is acknowledged, or has failed and will not be retried.
//!
//! A batch is *due* once its linger time has expired or a caller waits for it. A due batch that cannot be sent yet
//! stays open, and a task, its *deferred flush*, waits until it can. For example, the *send window* allows five batches
//! in flight. If 100 threads each send a record and wait, the first five records fill the window, and the other 95
//! share one batch.
//!
//! Batches that no caller waits for leave in periodic *rounds*, together with those of the producer's other partitions.

use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::{BatchCompletion, BatchMetadata, FlushScope, PartitionQueue, ProducerBatch};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::node::produce::{Acknowledgement, ClosedBatch, MAX_IN_FLIGHT, PartitionSender, Readiness};
use crate::partition::AppendCondition;
use crate::producer::context::ProducerContext;
use crate::producer::linger_queue::BatchId;
use crate::producer::overload::Overload;
use crate::record::builder::BatchBuilder;
use crate::runtime::executor::Task;
use crate::types::Compression;
use crate::util::sync::Mutex;

/// The limit on [`Trigger::gathering_time`]. The latency that it is based on can include a whole failover.
const MAX_GATHERING_TIME: Duration = Duration::from_millis(50);

/// The records of a batch share its deadline. A due batch stays open for at most the delivery timeout divided by this
/// number, and then until the producer's next round, so that its last record still gets most of that time.
const OPEN_TIME_DIVISOR: u32 = 10;

pub(in crate::producer) struct ClusterSender {
    background: Arc<dyn PartitionSender>,
    send_lock: Mutex<SendState>,
    /// Whether the partition was *overloaded* when its last batch was sent: more was queued for it than the network
    /// will carry soon. If not, a send need not ask `background` again, which would take a lock.
    was_overloaded: AtomicBool,
}

#[derive(Default)]
struct SendState {
    /// Set from when the oldest unsent batch is deferred until it is sent, even if the task has finished by then.
    deferred: Option<DeferredFlush>,
    /// The newest batch that the background sender has received. It completes after all earlier ones.
    last_sent: Weak<BatchCompletion>,
}

/// The wait of a due batch that could not be sent at once. The batch takes these steps:
///
/// 1. Its linger timer stops, so that the rounds skip it. It still takes records.
/// 2. The task waits until the batch can be sent, or until the limit of [`OPEN_TIME_DIVISOR`].
/// 3. If a caller waits for the batch, the task sends it.
/// 4. Otherwise, the task returns the batch to the linger queue, and ends. The next round finds that this value still
///    exists, and so sends the batch instead of deferring it again.
struct DeferredFlush {
    due_at: MonotonicTime,
    trigger: Trigger,
    _task: Task<()>,
}

/// Why a batch is due, in order of urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trigger {
    /// A round has taken the batch. An async producer also uses this trigger when a caller waits for the batch.
    LingerExpired,
    CallerWaits,
}

impl Trigger {
    /// Returns how much longer a due batch should collect records, or `None` while it must wait for earlier batches.
    ///
    /// An acknowledgement wakes many callers at once. If each sent its next record immediately, the first few would
    /// fill the send window, and all others would lose a round trip. So if there are more callers than the window has
    /// batches, those batches are spread evenly over the round trip. With a round trip of 10 ms and a window of five
    /// batches, each batch collects records for 2 ms.
    #[expect(clippy::cast_possible_truncation, reason = "the constant is small")]
    fn gathering_time(self, queue: &PartitionQueue, readiness: Readiness) -> Option<Duration> {
        let latency = match readiness {
            Readiness::Idle => return Some(Duration::ZERO),
            Readiness::Blocked => return None,
            Readiness::CanPipeline { latency } => latency,
        };
        match self {
            Self::LingerExpired if is_producer_busy(queue) => None,
            Self::CallerWaits if queue.context.waiting_callers() > MAX_IN_FLIGHT => {
                Some(MAX_GATHERING_TIME.min(latency / MAX_IN_FLIGHT as u32))
            }
            Self::LingerExpired | Self::CallerWaits => Some(Duration::ZERO),
        }
    }
}

impl ClusterSender {
    pub(super) fn new(background: Arc<dyn PartitionSender>) -> Self {
        Self { background, send_lock: Mutex::default(), was_overloaded: AtomicBool::new(false) }
    }

    pub(super) fn flush(&self, queue: &PartitionQueue, scope: FlushScope) -> Result<()> {
        self.send_batches(queue, &mut self.send_lock.lock(), scope)
    }

    pub(super) fn try_flush(&self, queue: &PartitionQueue, last: BatchId) -> Option<Result<()>> {
        if self.background.readiness() != Readiness::Idle {
            return None;
        }
        let mut state = self.send_lock.try_lock()?;
        Some(self.send_batches(queue, &mut state, FlushScope::UpTo(last)))
    }

    pub(super) fn flush_expired(&self, queue: &Arc<PartitionQueue>, last: BatchId) -> Result<()> {
        self.flush_due(queue, last, Trigger::LingerExpired)
    }

    pub(super) fn overload(&self) -> Option<Overload> {
        let is_overloaded = self.was_overloaded.load(Ordering::Relaxed) && self.background.is_overloaded();
        is_overloaded.then(|| Overload(Arc::clone(&self.background)))
    }

    /// Flushes a batch that the calling thread will probably wait for.
    pub(super) fn flush_before_wait(&self, batch: &BatchCompletion) {
        if self.background.readiness() == Readiness::Idle {
            // Save the time of waking another thread.
            batch.queue.context.node.scheduler().executor().call_then_poll_own_tasks(|| self.flush_awaited(batch));
        } else {
            self.flush_awaited(batch);
        }
    }

    pub(super) fn wait(&self, batch: &BatchCompletion) -> Result<Acknowledgement> {
        if let Some(result) = batch.position() {
            return result;
        }
        let _caller = batch.queue.context.register_waiting_caller();
        let scheduler = batch.queue.context.node.scheduler();
        scheduler.executor().call_then_poll_own_tasks(|| self.flush_awaited(batch));
        scheduler.block_on(batch.completed())?;
        batch.position().ok_or(Error::Internal { reason: "the batch is complete but has no result" })?
    }

    pub(super) fn wait_timeout(
        &self,
        batch: &Arc<BatchCompletion>,
        timeout: Duration,
    ) -> Option<Result<Acknowledgement>> {
        let _caller = batch.queue.context.register_waiting_caller();
        let scheduler = batch.queue.context.node.scheduler();
        let executor = scheduler.executor();
        let deadline = executor.now().after(timeout);
        executor.call_then_poll_own_tasks(|| self.flush_awaited(batch));
        match scheduler.block_on(executor.timeout_at(deadline, batch.completed())) {
            Ok(_) => batch.position(),
            Err(error) => Some(Err(error)),
        }
    }

    pub(super) fn send_all(&self, queue: &PartitionQueue, pending: &mut Vec<Arc<BatchCompletion>>) {
        // With the send lock, no batch is on its way from the queue to the background sender.
        let state = self.send_lock.lock();
        pending.extend(state.last_sent.upgrade());
        let unsent = queue.unsent_batches();
        drop(state);
        if let Some(newest) = unsent.last() {
            // A failure is reported through the batch's deliveries and the flush.
            let _ = self.flush_due(&newest.queue, newest.id, Trigger::CallerWaits);
        }
        pending.extend(unsent);
    }

    pub(super) fn pending_records(&self) -> usize {
        self.background.pending_records()
    }

    pub(super) fn fail_in_flight(&self, error: &Error) {
        self.background.fail_all(error);
    }

    /// Sends the batches up to `last`. If that is the open batch, it may stay open until it can be sent.
    fn flush_due(&self, queue: &Arc<PartitionQueue>, last: BatchId, trigger: Trigger) -> Result<()> {
        let mut state = self.send_lock.lock();
        if !self.should_defer(queue, &state, last, trigger) {
            return self.send_batches(queue, &mut state, FlushScope::UpTo(last));
        }
        // Defer the flush. The batch still takes records, but the rounds skip it.
        queue.linger_queue.stop_timer(last);
        let due_at = match &state.deferred {
            // Only a more urgent trigger replaces a deferred flush.
            Some(deferred) if deferred.trigger >= trigger => return Ok(()),
            Some(deferred) => deferred.due_at,
            None => queue.context.node.clock().monotonic(),
        };
        state.deferred = Some(self.defer_flush(queue, last, trigger, due_at));
        Ok(())
    }

    /// Returns whether the due batch `batch_id` should stay open for more records, instead of being sent now.
    fn should_defer(&self, queue: &PartitionQueue, state: &SendState, batch_id: BatchId, trigger: Trigger) -> bool {
        let can_send_now = trigger.gathering_time(queue, self.background.readiness()) == Some(Duration::ZERO);
        if can_send_now {
            return false;
        }
        // A batch is deferred only once for its linger time. If no caller waits, its deferred flush ends by returning
        // the batch to the linger queue. The next round finds the batch expired a second time, and must send it.
        let was_deferred_on_expiry =
            state.deferred.as_ref().is_some_and(|deferred| deferred.trigger == Trigger::LingerExpired);
        if trigger == Trigger::LingerExpired && was_deferred_on_expiry {
            return false;
        }
        // A deferred flush is always for the oldest unsent batch, and a full batch gains nothing from waiting.
        queue.is_only_unsent_batch(batch_id)
    }

    /// Makes `batch` due, unless an earlier caller has done so.
    fn flush_awaited(&self, batch: &BatchCompletion) {
        let is_first_caller = batch.mark_flush_requested();
        if is_first_caller {
            // A failure is stored in the batch.
            let _ = self.flush_due(&batch.queue, batch.id, Trigger::CallerWaits);
        }
    }

    fn send_batches(&self, queue: &PartitionQueue, state: &mut SendState, scope: FlushScope) -> Result<()> {
        queue.take_batches(scope, |batch| self.send_batch(queue, state, batch))
    }

    fn send_batch(&self, queue: &PartitionQueue, state: &mut SendState, mut batch: ProducerBatch) -> Result<()> {
        // A deferred flush can only be for the oldest unsent batch, which is this one. Dropping it cancels its task.
        let due_at = match state.deferred.take() {
            Some(deferred) => deferred.due_at,
            None => queue.context.node.clock().monotonic(),
        };
        queue.batch_size.adapt(batch.buffer.builder.size_bytes());
        if batch.compression != Compression::None {
            if let Err(error) = batch.with_compression(|builder| queue.limits().check_size(builder)) {
                batch.complete_in_flush(Err(error.clone()));
                return Err(error);
            }
            batch.buffer.detach_compression_buffer();
        }
        let ProducerContext { config, txn_manager, .. } = &*queue.context;
        batch.buffer.builder.set_transactional(txn_manager.is_some());
        // The delivery timeout starts when the batch becomes due. If the linger timer has fired late, `due_at` is late
        // too, so the timeout starts at the linger expiry at the latest.
        let linger_expiry = batch.completion.id.opened_at().after(config.linger);
        let deadline = due_at.min(linger_expiry).after(config.delivery_timeout);
        state.last_sent = Arc::downgrade(&batch.completion);
        let load = Arc::clone(&self.background).send(Box::new(SentBatch { batch, shared: None }), deadline);
        queue.batch_size.shrink_to(load.max_batch_bytes);
        self.was_overloaded.store(load.is_overloaded, Ordering::Relaxed);
        Ok(())
    }

    fn defer_flush(
        &self,
        queue: &Arc<PartitionQueue>,
        batch_id: BatchId,
        trigger: Trigger,
        due_at: MonotonicTime,
    ) -> DeferredFlush {
        let executor = queue.context.node.scheduler().executor();
        let latest = due_at.after(queue.context.config.delivery_timeout / OPEN_TIME_DIVISOR);
        let queue = Arc::clone(queue);
        let background = Arc::clone(&self.background);
        let task = executor.spawn(async move {
            let executor = queue.context.node.scheduler().executor();
            executor.timeout_at(latest, until_ready(&queue, &*background, trigger)).await;
            // An async producer flushes an awaited batch with `Trigger::LingerExpired`, so also ask the batch itself.
            let is_awaited = trigger == Trigger::CallerWaits || queue.is_open_batch_awaited();
            if !is_awaited {
                // Leave the batch to the next round, in which it shares a request with other batches.
                return queue.linger_queue.reopen(batch_id);
            }
            // A failure is reported through the batch's deliveries.
            let _ = queue.flush(FlushScope::UpTo(batch_id));
        });
        DeferredFlush { due_at, trigger, _task: task }
    }
}

/// Waits until a due batch can be sent, and has collected records for long enough.
async fn until_ready(queue: &PartitionQueue, sender: &dyn PartitionSender, trigger: Trigger) {
    let executor = queue.context.node.scheduler().executor();
    let gathering_time = sender.progressed().until(|| trigger.gathering_time(queue, sender.readiness())).await;
    let idle = sender.progressed().until_true(|| sender.readiness() == Readiness::Idle);
    executor.timeout_at(executor.now().after(gathering_time), idle).await;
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

/// Returns `true` if the producer is short of memory, or has many batches in flight. It then pipelines only the batches
/// that are full or waited on, as in Nagle's algorithm.
fn is_producer_busy(queue: &PartitionQueue) -> bool {
    let pool = &queue.context.buffer_pool;
    pool.used() > pool.limit() / 2 || queue.linger_queue.is_busy()
}
