//! A producer for `async` code.
//!
//! A send only encodes the record into memory. The producer's thread appends a batch once it is full, its linger time
//! expires, or one of its deliveries is awaited. That thread also waits for the syncs.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::Producer;
use super::buffer_pool::Reservation;
use super::builder::{BufferFullPolicy, ProducerBuilder};
use super::callers::Caller;
use super::context::{SendMode, ThreadRole};
use super::delivery::{Delivery, RecordMetadata};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::record::builder::Record;
use crate::runtime::clients::client_thread::{ClientThread, Reply};
use crate::runtime::clients::yield_point::{SharedYieldPoint, YieldPoint, yield_if_due};

impl ProducerBuilder {
    /// Opens a producer for `async` code, and starts its thread.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the log has no
    /// [background threads](crate::LogBuilder::background_threads), [`Error::Io`] if the thread cannot be started, or
    /// any error of [`Self::open`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the producer is closed in the background.
    pub async fn open_async(self) -> Result<AsyncProducer> {
        yield_if_due().await;
        let thread = Producer::start_thread(&self.node)?;
        let producer = thread.call(|()| self.open()).await?;
        Ok(AsyncProducer::new(producer, thread))
    }
}

/// A [`Producer`] whose methods return futures, created by [`ProducerBuilder::open_async`].
///
/// The futures work on any executor, and never block its threads on disk or network I/O. The producer does that I/O on
/// one thread of its own, however many tasks use it. Clones share the thread and the batches.
///
/// Dropping the last clone does not block. The open batches are appended in the background, at the latest by
/// [`Log::close`](crate::Log::close). See [Async services](crate::guide::async_services).
///
/// ```
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
/// let producer = log.producer().open_async().await?;
/// let delivery = producer.send("orders", Record::new("placed").key("customer-7")).await?;
/// println!("durable at offset {}", delivery.await?.offset);
/// producer.close().await
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct AsyncProducer {
    producer: Producer,
    thread: ClientThread<()>,
    /// Makes a series of sends through this handle yield now and then, so that the executor can run other tasks.
    yield_point: SharedYieldPoint,
}

impl Clone for AsyncProducer {
    fn clone(&self) -> Self {
        Self { producer: self.producer.clone(), thread: self.thread.clone(), yield_point: SharedYieldPoint::default() }
    }
}

impl fmt::Debug for AsyncProducer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncProducer").field("producer", &self.producer).finish_non_exhaustive()
    }
}

impl AsyncProducer {
    /// Wraps a producer that has no incomplete batches.
    pub(super) fn new(producer: Producer, thread: ClientThread<()>) -> Self {
        producer.attach_thread(thread.clone(), ThreadRole::CallbacksAndAppends);
        Self { producer, thread, yield_point: SharedYieldPoint::default() }
    }

    /// Adds a record to its partition's open batch, like [`Producer::send`], and returns a future for its
    /// acknowledgement. Await both to know that the record is stored: `producer.send(topic, record).await?.await?`.
    ///
    /// The future of `send` itself normally completes on its first poll, but sometimes lets other tasks run first. If
    /// [buffer memory](ProducerBuilder::buffer_memory) is exhausted, or the network is behind with the record's
    /// partition, it waits as long as [`BufferFullPolicy`] allows. In a cluster, it also waits for the latest metadata
    /// before it reports an unknown topic or partition. Records for the same partition are stored in the order in which
    /// these futures completed.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Producer::send`], except that the [`DeliveryFuture`] reports a record that is too
    /// large after compression.
    ///
    /// # Cancellation safety
    ///
    /// The record is accepted by the poll that returns `Ok`. If the future is dropped earlier, the record is not sent.
    pub async fn send(&self, topic: &str, record: Record<'_>) -> Result<DeliveryFuture> {
        self.yield_point.yield_if_due().await;
        let node = &self.producer.context.node;
        match self.send_with_known_metadata(topic, &record).await {
            Err(error) if error.is_missing_metadata() && node.controller().can_metadata_lag() => {
                let controller = Arc::clone(node.controller());
                let deadline = node.env().api_deadline();
                let metadata_sync = async move { controller.sync_metadata(deadline).await };
                node.scheduler().run_for_client(metadata_sync).await??;
                self.send_with_known_metadata(topic, &record).await
            }
            result => result,
        }
    }

    /// Adds `record` to a batch without blocking. If memory is exhausted, waits asynchronously for a reservation, and
    /// tries again with it. After the deadline, one more attempt is made, without a reservation.
    async fn send_with_known_metadata(&self, topic: &str, record: &Record<'_>) -> Result<DeliveryFuture> {
        let context = &self.producer.context;
        let mut policy = context.config.buffer_full_policy;
        let mut destination = self.producer.destination(topic, record)?;
        if let Some(overload) = destination.queue()?.sender.overload() {
            // The network is behind with this partition. The wait uses up part of the policy's timeout.
            policy = overload.wait_async(context.node.scheduler(), policy).await?;
        }
        let mut memory_deadline = None;
        let mut reservation = None;
        loop {
            let caller = Caller::current_task().await;
            let error = match self.producer.push(caller, &destination, record, BufferFullPolicy::Fail, reservation) {
                Err(error @ Error::BufferExhausted { .. }) => error,
                result => return result.map(DeliveryFuture::new),
            };
            let BufferFullPolicy::Block(timeout) = policy else { return Err(error) };
            let now = context.node.clock().monotonic();
            // The timeout starts with the first wait for memory.
            let deadline = match memory_deadline {
                Some(deadline) if deadline <= now => return Err(error),
                Some(deadline) => deadline,
                None => now.after(timeout),
            };
            memory_deadline = Some(deadline);
            reservation = self.reserve_memory(record.batch_size_bytes(), deadline).await?;
            // The topic may have changed during the wait.
            destination = self.producer.destination(topic, record)?;
        }
    }

    /// Sends a record like [`Self::send`], but never waits for metadata or for buffer memory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::BufferExhausted`] immediately if no memory is available. Otherwise fails like [`Self::send`].
    #[expect(clippy::needless_pass_by_value, reason = "takes the same arguments as `send`")]
    pub fn try_send(&self, topic: &str, record: Record<'_>) -> Result<DeliveryFuture> {
        self.producer.try_send(topic, &record).map(DeliveryFuture::new)
    }

    /// Reserves memory for a batch of `bytes`. Returns `None` if `deadline` passes first.
    pub(super) async fn reserve_memory(&self, bytes: u64, deadline: MonotonicTime) -> Result<Option<Reservation>> {
        let scheduler = self.producer.context.node.scheduler();
        let accumulator = Arc::clone(&self.producer.accumulator);
        let executor = Arc::clone(scheduler.executor());
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let wait = async move { executor.timeout_at(deadline, accumulator.reserve_memory(bytes)).await };
        scheduler.run_for_client(wait).await
    }

    /// Waits until every record sent before the first poll has failed or is acknowledged, like [`Producer::flush`].
    ///
    /// Give each task that flushes a clone of its own, and send its records through that clone.
    ///
    /// Tasks can also share one handle through a mutex, as threads can share a [`Producer`]. The producer recognizes a
    /// task by its waker. Futures that are joined within one task therefore count as one caller, and need clones of
    /// their own. So does a task that calls [`Self::try_send`], which has no waker.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Producer::flush`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the records are still written, and this handle's next flush reports any failure.
    pub async fn flush(&mut self) -> Result<()> {
        let caller = Caller::current_task().await;
        let context = &self.producer.context;
        let producer = self.producer.clone();
        let position = self.producer.failure_cursor.flush_position(context, caller);
        let result = match context.mode {
            SendMode::Standalone => {
                let flush = move |(): &mut ()| {
                    let result = super::append_and_sync(&producer.accumulator, &producer.metadata);
                    // Record a failure for the next flush, because this future may be dropped before the job ends.
                    if let Err(error) = &result {
                        producer.context.record_failure(error);
                    }
                    result
                };
                self.thread.call(flush).await
            }
            SendMode::Cluster(_) => {
                let completion = self.thread.call(move |()| Ok(producer.accumulator.send_all())).await?;
                context.node.scheduler().run_for_client(completion).await
            }
        };
        // Wait for the jobs that were queued meanwhile, because they may fail the batches of a deleted topic, which
        // this flush must report.
        self.thread.call(|()| Ok(())).await?;
        context.report_failures(&mut self.producer.failure_cursor, position)?;
        result
    }

    /// Flushes the producer and drops this handle, like [`Producer::close`]. Other clones remain usable.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Producer::close`].
    ///
    /// # Cancellation safety
    ///
    /// Dropping the future is the same as dropping this handle: the records are still written.
    pub async fn close(mut self) -> Result<()> {
        let context = &self.producer.context;
        if let SendMode::Cluster(_) = context.mode {
            let accumulator = Arc::clone(&self.producer.accumulator);
            let completion = self.thread.call(move |()| Ok(accumulator.send_all())).await?;
            let accumulator = Arc::clone(&self.producer.accumulator);
            let wait = async move { accumulator.wait_while_closing(completion).await };
            // If the log closes meanwhile, the flush reports that.
            if let Ok(Err(error)) = context.node.scheduler().run_for_client(wait).await {
                self.producer.give_up(error)?;
            }
        }
        self.flush().await
    }
}

/// A future for the acknowledgement of a record, with the same result as [`Delivery::wait`].
///
/// The first poll flushes the record's batch without waiting for [`linger`](ProducerBuilder::linger). Concurrent
/// futures share one sync.
///
/// The record can still fail, so the compiler warns if this future is unused. Await it, or pass it to [`drop`] if a
/// later [`flush`](AsyncProducer::flush) reports the failure.
///
/// # Cancellation safety
///
/// The record is sent whether or not this future is polled, so it can be dropped at any time.
#[must_use = "the record is not stored yet, and may still fail; await this too, or drop it and call `flush`"]
pub struct DeliveryFuture {
    delivery: Delivery,
    /// Set by the first poll that finds no result.
    reply: Option<Reply<RecordMetadata>>,
    yield_point: YieldPoint,
}

impl DeliveryFuture {
    pub(super) fn new(delivery: Delivery) -> Self {
        Self { delivery, reply: None, yield_point: YieldPoint::default() }
    }
}

impl Future for DeliveryFuture {
    type Output = Result<RecordMetadata>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { delivery, reply, yield_point } = self.get_mut();
        if let Some(reply) = reply {
            return Pin::new(reply).poll(context);
        }
        if let Some(result) = delivery.try_wait() {
            ready!(yield_point.poll(context));
            return Poll::Ready(result);
        }
        // Let the producer's thread flush the batch and do the blocking wait.
        delivery.request_flush()?;
        let (receiver, responder) = Reply::pair();
        delivery.on_complete(move |delivery| responder.complete_with(|| delivery.wait()));
        let reply = reply.insert(receiver);
        Pin::new(reply).poll(context)
    }
}

impl fmt::Debug for DeliveryFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DeliveryFuture").field(&self.delivery).finish()
    }
}
