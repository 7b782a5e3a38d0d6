//! Flushes a producer's open batches across partitions: on linger expiry, to reclaim memory, and on close.
//!
//! A batch is *open* while it takes records, and *in flight* from its flush until it has a result. To *reclaim* memory
//! is to flush open batches early, so that their buffers return to the pool.
//!
//! The accumulator is a [`ScheduledTask`]. The scheduler runs it to append batches whose linger time has expired.
//! Closing the log also goes through that trait: `finish_commits` ends the producer's transaction, `drain` waits for
//! the remaining batches in a cluster, and `close` flushes what is left and fails what other nodes have yet to
//! acknowledge.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use super::buffer_pool::{Buffer, Reservation};
use super::builder::BufferFullPolicy;
use super::context::{ProducerContext, SendMode};
use super::linger_queue::LingerQueue;
use super::partition_queue::{FlushScope, PartitionQueue};
use crate::clock::{ClockReading, MonotonicTime};
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result, list_partitions};
use crate::node::close_timer::{CloseTimer, close_timed_out};
use crate::partition::BatchLimits;
use crate::runtime::clients::client_thread::ClientThread;
use crate::runtime::clock_driver::ClockDriver;
use crate::runtime::executor::{BoxFuture, race};
use crate::runtime::parallelism::Parallelism;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Signal};

pub(super) struct RecordAccumulator {
    pub(super) context: Arc<ProducerContext>,
    pub(super) linger_queue: Arc<LingerQueue<PartitionQueue>>,
    /// Whether the producer's thread has a job queued that reclaims memory.
    is_reclaim_queued: AtomicBool,
}

impl RecordAccumulator {
    pub(super) fn new(context: &Arc<ProducerContext>) -> Arc<Self> {
        let pacing = context.mode.pacing(context.config.delivery_timeout);
        let scheduler = Arc::clone(context.node.scheduler());
        Arc::new_cyclic(|this: &Weak<Self>| Self {
            context: Arc::clone(context),
            linger_queue: Arc::new(LingerQueue::new(context.config.linger, pacing, scheduler, this.clone())),
            is_reclaim_queued: AtomicBool::new(false),
        })
    }

    /// Creates the queue for one partition of `topic`.
    pub(super) fn new_queue(&self, topic: &Topic, index: u32, topic_limits: &BatchLimits) -> Arc<PartitionQueue> {
        PartitionQueue::new(&self.context, &self.linger_queue, topic, index, topic_limits)
    }

    /// Returns [`Error::Closed`] if the producer is closed.
    #[inline]
    pub(super) fn check_open(&self) -> Result<()> {
        if self.linger_queue.is_closed() { Err(self.context.closed_error()) } else { Ok(()) }
    }

    /// Returns the buffer memory in use, in bytes.
    #[cfg(test)]
    pub(super) fn memory_used(&self) -> usize {
        self.context.buffer_pool.used()
    }

    #[cfg(test)]
    pub(super) fn open_batches(&self) -> usize {
        self.linger_queue.open_queues().len()
    }

    /// Allocates a buffer of `bytes` or `batch_size`, whichever is larger. `policy` applies if memory is exhausted.
    ///
    /// # Errors
    ///
    /// Returns [`Error::RecordTooLarge`] if `bytes` exceeds the whole pool, [`Error::BufferExhausted`] if no memory is
    /// available in time, and [`Error::Closed`] if the producer closes while waiting.
    pub(super) fn allocate_buffer(
        &self,
        bytes: u64,
        mut batch_size: usize,
        policy: BufferFullPolicy,
        reservation: Option<Reservation>,
    ) -> Result<Buffer> {
        let limit = self.context.buffer_pool.limit();
        let bytes = match usize::try_from(bytes) {
            Ok(bytes) if bytes <= limit => bytes,
            _ => {
                let container = "the producer's `buffer_memory`";
                return Err(Error::RecordTooLarge { size: bytes, limit: limit as u64, container });
            }
        };
        if reservation.is_some() {
            // The caller reserved memory in advance, but only for the configured batch size.
            batch_size = batch_size.min(self.context.config.batch_size);
        }
        if let Some(buffer) = self.context.buffer_pool.try_allocate_from(reservation, bytes, batch_size) {
            return Ok(buffer);
        }
        match policy {
            BufferFullPolicy::Fail => Err(Error::BufferExhausted { limit }),
            BufferFullPolicy::Block(timeout) => {
                let deadline = self.context.node.clock().monotonic().after(timeout);
                let buffer =
                    self.wait_for_memory(deadline, || self.context.buffer_pool.try_allocate(bytes, batch_size))?;
                buffer.ok_or(Error::BufferExhausted { limit })
            }
        }
    }

    /// Waits until the callbacks that `thread` has yet to run are within their limit, which is half of the buffer
    /// memory. Returns the policy for the rest of the send.
    ///
    /// The callbacks have a limit of their own. If they took memory from the pool, a callback that sends a record could
    /// wait for the memory that it occupies itself.
    pub(super) fn wait_for_callback_memory(&self, thread: &ClientThread<()>) -> Result<BufferFullPolicy> {
        let policy = self.context.config.buffer_full_policy;
        let limit = self.context.buffer_pool.limit();
        let has_room = || self.context.callback_bytes.load(Ordering::Acquire) <= limit / 2;
        if has_room() {
            return Ok(policy);
        }
        // Waiting would deadlock if the caller is a callback, or if a callback is waiting for the caller. Such a caller
        // may exceed the limit.
        let Some(_wait) = thread.begin_wait() else { return Ok(policy) };
        let BufferFullPolicy::Block(timeout) = policy else { return Err(Error::BufferExhausted { limit }) };
        let clock = self.context.node.clock();
        let deadline = clock.monotonic().after(timeout);
        let room = self.wait_for_memory(deadline, || has_room().then_some(()))?;
        room.ok_or(Error::BufferExhausted { limit })?;
        Ok(BufferFullPolicy::Block(deadline.since(clock.monotonic())))
    }

    /// Reclaims or waits for memory until `attempt` succeeds. Returns `None` if `deadline` passes first.
    fn wait_for_memory<T>(&self, deadline: MonotonicTime, attempt: impl Fn() -> Option<T>) -> Result<Option<T>> {
        let signal = sync::Arc::new(Signal::default());
        // Until these guards are dropped, both the pool and the scheduler raise the signal.
        let _listeners = (self.context.buffer_pool.listen(&signal), self.context.node.scheduler().listen(&signal));
        let mut driver = ClockDriver::until(deadline);
        loop {
            self.check_open()?;
            // If the node has failed, no batch will complete and free its memory, so stop waiting.
            self.context.node.check_open()?;
            if let Some(value) = self.reclaim_until(&attempt) {
                return Ok(Some(value));
            }
            let timed_out = !self.context.node.scheduler().wait_with(&signal, deadline, &mut driver);
            if timed_out {
                return Ok(self.reclaim_until(&attempt));
            }
        }
    }

    /// Waits until `bytes` or one batch size is available, whichever is larger, and reserves that memory. The
    /// producer's thread reclaims memory meanwhile.
    pub(super) async fn reserve_memory(self: &Arc<Self>, bytes: usize) -> Reservation {
        let bytes = bytes.max(self.context.config.batch_size);
        self.context.buffer_pool.reserve(bytes, || self.queue_reclaim(bytes)).await
    }

    /// Makes the producer's thread flush batches until `bytes` are available, unless such a job is already queued.
    fn queue_reclaim(self: &Arc<Self>, bytes: usize) {
        let was_queued = self.is_reclaim_queued.swap(true, Ordering::AcqRel);
        if was_queued {
            return;
        }
        let accumulator = Arc::clone(self);
        self.context.run_blocking(move || {
            accumulator.is_reclaim_queued.swap(false, Ordering::AcqRel);
            let pool = &accumulator.context.buffer_pool;
            let has_room = || pool.limit() - pool.used() >= bytes;
            let reclaimed = accumulator.reclaim_until(|| has_room().then_some(()));
            if reclaimed.is_some() {
                pool.notify();
            }
        });
    }

    /// Flushes open batches, oldest first, until `attempt` succeeds. Skips queues with a batch in flight.
    fn reclaim_until<T>(&self, attempt: impl Fn() -> Option<T>) -> Option<T> {
        let mut last_tried = None;
        loop {
            if let Some(value) = attempt() {
                return Some(value);
            }
            let (batch_id, queue) = self.linger_queue.oldest(last_tried)?;
            // A failure is reported through the batch's deliveries.
            let _ = queue.try_flush(batch_id);
            last_tried = Some(batch_id);
        }
    }

    /// Flushes the batches that are due: the expired ones in a standalone log, and in a cluster all open batches once
    /// the linger queue starts its next round of sends.
    fn flush_expired(&self, now: ClockReading) {
        for (batch_id, queue) in self.linger_queue.start_round(now.monotonic) {
            // An async producer appends on its own thread, because the timer thread must stay free to time out sends
            // that wait for memory. Mark the batch now, so that it does not expire again meanwhile.
            if self.context.is_async() {
                self.linger_queue.stop_timer(batch_id);
            }
            self.context.run_blocking(move || {
                if let Err(error) = queue.flush_expired(batch_id) {
                    queue.log_failure(&error);
                }
            });
        }
        self.linger_queue.refresh_deadline();
    }

    /// In a standalone log, appends the batches that expire by `time`, except in partitions that another thread is
    /// appending to. A concurrent flush and the timer thread thus divide the partitions between them, instead of
    /// waiting for each other's lock in every partition.
    pub(super) fn append_uncontended(&self, time: MonotonicTime, on_failure: fn(&PartitionQueue, &Error)) {
        // An append normally waits for no sync, so further threads would not help. The exception is a transaction's
        // first batch in each partition, which waits until the coordinator has durably added that partition.
        let parallelism = match self.context.txn_manager {
            Some(_) => self.context.node.scheduler().parallelism(),
            None => Parallelism::Serial,
        };
        let expired = self.linger_queue.expired(time);
        parallelism.sync_each(expired.len(), &|index| {
            let (batch_id, queue) = &expired[index];
            let result = queue.try_flush(*batch_id);
            if let Some(Err(error)) = result {
                on_failure(queue, &error);
            }
        });
    }

    /// Appends all open batches without waiting for a sync.
    pub(super) fn flush_open_batches(&self) {
        for queue in self.linger_queue.open_queues() {
            // A failure is reported through the batch's deliveries and the next `flush`.
            let _ = queue.flush(FlushScope::All);
        }
    }

    /// Starts to write all open batches, without waiting for a sync or for other nodes.
    pub(super) fn start_flush(&self) {
        match self.context.mode {
            SendMode::Standalone => self.flush_open_batches(),
            // The batches are sent even if nothing awaits the future.
            SendMode::Cluster(_) => drop(self.send_all()),
        }
    }

    /// Sends the open batches of a producer in a cluster as soon as possible. Returns a future that waits until those
    /// and all earlier batches are acknowledged or have failed.
    pub(super) fn send_all(&self) -> impl Future<Output = ()> + use<> {
        let mut pending = Vec::new();
        self.context.mode.send_together(|| {
            for queue in self.linger_queue.incomplete_queues() {
                queue.send_all(&mut pending);
            }
        });
        // The newest batch usually completes last. Waiting for it first saves waking up for the others.
        let newest = pending.iter().max_by_key(|batch| batch.id).cloned();
        async move {
            for batch in newest.iter().chain(&pending) {
                batch.completed().await;
            }
        }
    }

    /// Waits for `completion`, which comes from [`Self::send_all`]. Fails if the [`CloseTimer`], which limits how long
    /// a close waits for other nodes, expires while records are still unacknowledged.
    pub(super) async fn wait_while_closing(&self, completion: impl Future<Output = ()> + Send) -> Result<()> {
        let completed = async {
            completion.await;
            Ok(())
        };
        let expired = async {
            let timer = CloseTimer::new(&self.context.node);
            let queues = self.linger_queue.incomplete_queues();
            let mut topics: Vec<_> = queues.iter().map(|queue| &*queue.topic).collect();
            topics.sort_unstable();
            topics.dedup();
            timer.expired(&topics, &|| self.context.acknowledged_batches.load(Ordering::Relaxed)).await;
            self.check_no_pending_records()
        };
        race(completed, expired).await
    }

    /// Completes when a close should give up on the end of a transaction. The timer watches all topics for an outage,
    /// because the coordinator may be waiting to write the previous transaction's markers to any of them.
    async fn transaction_wait_expired(&self) {
        let topics = self.context.node.local_topics().snapshot();
        let names: Vec<_> = topics.values().map(|topic| &*topic.name).collect();
        let timer = CloseTimer::new(&self.context.node);
        timer.expired(&names, &|| self.context.acknowledged_batches.load(Ordering::Relaxed)).await;
    }

    /// Waits until a dropped producer has left nothing for a close of the log to finish. `completion` comes from
    /// [`Self::send_all`].
    pub(super) async fn wait_until_finished(&self, completion: impl Future<Output = ()>) {
        completion.await;
        if let Some(txn_manager) = &self.context.txn_manager {
            // A transaction can still be open if the application has leaked it. Nobody can commit it now, so release
            // its lease. The coordinator aborts the transaction when the lease expires, so wait no longer than that.
            txn_manager.end();
            let executor = self.context.node.scheduler().executor();
            let lease_end = executor.now().after(self.context.node.txn_client().lease_period());
            executor.timeout_at(lease_end, txn_manager.unregistered()).await;
        }
    }

    /// Fails with a description of the records that wait for other nodes, if there are any.
    fn check_no_pending_records(&self) -> Result<()> {
        let mut queues = SortedMap::new();
        for queue in self.linger_queue.incomplete_queues() {
            // The sender counts only closed batches. A failure is reported through the batch's deliveries.
            let _ = queue.flush(FlushScope::All);
            queues.insert(TopicPartition::from((&*queue.topic, queue.index())), queue);
        }
        let records = match queues.values().map(|queue| queue.sender.pending_records()).sum::<usize>() {
            0 => return Ok(()),
            1 => "1 record".to_owned(),
            count => format!("{count} records"),
        };
        Err(close_timed_out(&format!("acknowledge {records} for {}", list_partitions(queues.keys()))))
    }

    /// Fails the incomplete batches of a transaction that has ended.
    pub(super) fn abort_batches(&self) {
        // The transaction has ended, so flushing fails the open batches instead of writing them.
        self.flush_open_batches();
        self.fail_unacknowledged(&Error::TransactionAborted);
    }

    /// Flushes all batches, which also waits for those that other threads are appending or queueing. In a cluster, then
    /// fails every batch that is not acknowledged yet.
    pub(super) fn fail_unacknowledged(&self, error: &Error) {
        for queue in self.linger_queue.incomplete_queues() {
            // A failure is reported through the batch's deliveries and the next `flush`.
            let _ = queue.flush(FlushScope::All);
            queue.sender.fail_in_flight(error);
        }
    }

    /// Rejects further records, and blocks until all batches are appended or, in a cluster, queued. Does not wait for a
    /// sync or for another node.
    pub(super) fn close(&self) {
        let queues = self.linger_queue.close();
        self.context.buffer_pool.notify();
        for queue in queues {
            if let Err(error) = queue.flush(FlushScope::All) {
                queue.log_failure(&error);
            }
        }
        self.linger_queue.refresh_deadline();
    }
}

impl ScheduledTask for RecordAccumulator {
    fn deadline(&self) -> Option<MonotonicTime> {
        self.linger_queue.deadline()
    }

    fn activates_itself(&self) -> bool {
        true
    }

    fn run(&self, now: ClockReading) {
        match self.context.mode {
            SendMode::Standalone => {
                // First append what needs no wait for a lock. `flush_expired` then waits for the remaining partitions.
                if !self.context.is_async() {
                    self.append_uncontended(now.monotonic, PartitionQueue::log_failure);
                }
                self.flush_expired(now);
            }
            SendMode::Cluster(_) => {
                let send = || self.context.mode.send_together(|| self.flush_expired(now));
                self.context.node.scheduler().executor().call_then_poll_tasks(send);
            }
        }
    }

    fn finish_commits(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(txn_manager) = &self.context.txn_manager else { return };
            let closed = self.context.closed_error();
            race(txn_manager.fail_unless_committed(&closed), self.transaction_wait_expired()).await;
            // If the wait has expired, a commit is still in progress. The abort below then competes with that commit,
            // and the coordinator accepts only one of them.
            txn_manager.record_failure(&closed);
            txn_manager.end();
            self.abort_batches();
            // Ask the coordinator to abort, but stop as soon as it is known to have no open transaction. That is the
            // case at once if the transaction has written nothing, or once the producer's own abort has succeeded.
            let abort = txn_manager.abort_abandoned(&self.context.node, txn_manager.producer());
            let transaction_ended = race(txn_manager.unregistered(), abort);
            race(transaction_ended, self.transaction_wait_expired()).await;
        })
    }

    fn drain(&self) -> BoxFuture<'_, ()> {
        // Reject further records first. The wait below covers only the batches that exist now, so the close could fail
        // a later record, even in a healthy cluster.
        self.close();
        let completion = self.send_all();
        Box::pin(async move {
            if let Err(error) = self.wait_while_closing(completion).await {
                self.context.report_to_log(&error);
            }
        })
    }

    fn close(&self) {
        self.close();
        self.fail_unacknowledged(&self.context.closed_error());
    }

    fn fail(&self, error: &Error) {
        self.close();
        self.fail_unacknowledged(error);
    }
}
