//! Writing records to topics.
//!
//! - A [`Producer`], created with [`Log::producer`](crate::Log::producer), sends individual records.
//! - A [`TransactionalProducer`], created with [`Log::transactional_producer`](crate::Log::transactional_producer),
//!   writes to several partitions atomically. A [`Transaction`] can also commit a consumer's offsets.
//! - An [`Appender`], created with [`Log::appender`](crate::Log::appender), writes to one partition only for as long as
//!   nobody else does.
//!
//! A [`Partitioner`] chooses each record's partition, and the record joins that partition's open batch. Sending returns
//! a [`Delivery`] before the record is durable. Call [`Delivery::wait`] or [`Producer::flush`] to wait for the
//! acknowledgement that [`ProducerBuilder::acks`] selects.
//!
//! A producer can be cloned and shared between threads. A batch is appended by the thread that fills it, waits on one
//! of its records, flushes, or needs its memory. If no thread does, the log appends it when its [linger
//! time](ProducerBuilder::linger) expires.
//!
//! A producer starts a thread only for [delivery callbacks](Producer::send_with_callback) and, with the `async`
//! feature, for [futures][crate::guide::async_services]. In a standalone log (one without a cluster), it also starts
//! one to [wait with a timeout](Delivery::wait_timeout) or to [wait for the disk](ProducerBuilder::max_unsynced_bytes).
//!
//! In a cluster, a producer on any node sends each batch to the leader of its partition. It follows leader changes and
//! retries until the [delivery timeout](ProducerBuilder::delivery_timeout), without duplicating or reordering records.
#![cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::async_services]: crate#cargo-features")]

// `send` looks up the topic (`metadata`), chooses a partition (`partitioner`), and encodes the record into that
// partition's open batch (`partition_queue`). A new batch gets its memory from the `buffer_pool` and its deadline from
// the `linger_queue`. A closed batch goes to the `standalone_sender`, which numbers it (`sequencer`) and appends it, or
// to the `cluster_sender`, which queues it for a background task. The `accumulator` flushes batches across partitions.
//
// Invariants:
//
// - Records for a partition are appended in the order in which their `send` calls returned.
// - Every delivery resolves to metadata or an error.
// - Incomplete batches never exceed the buffer memory limit.

mod accumulator;
mod appender;
#[cfg(feature = "async")]
mod async_producer;
#[cfg(feature = "async")]
mod async_transaction;
mod batch_size;
mod buffer_pool;
mod builder;
mod callers;
mod context;
mod delivery;
mod linger_queue;
mod metadata;
mod overload;
mod partition_queue;
mod partitioner;
mod sequencer;
mod settings;
mod sticky;
mod sync_backlog;
mod sync_thread;
#[cfg(test)]
mod tests;
mod transaction;
mod transaction_manager;

use std::borrow::Borrow;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::record::builder::Record;
use crate::runtime::clients::client_thread::ClientThread;
use crate::runtime::executor::Task;
use crate::types::{ProducerId, Timestamp};
use crate::util::sync::ProcessLocal;

#[cfg(feature = "async")]
pub use appender::async_appender::AsyncAppender;
pub use appender::{Appender, AppenderBuilder};
#[cfg(feature = "async")]
pub use async_producer::{AsyncProducer, DeliveryFuture};
#[cfg(feature = "async")]
pub use async_transaction::{AsyncTransaction, AsyncTransactionalProducer, TransactionDeliveryFuture};
pub use builder::{BufferFullPolicy, ProducerBuilder};
pub use delivery::{Delivery, RecordMetadata, TransactionDelivery};
pub use partitioner::{DefaultPartitioner, KeySpreadPartitioner, Partitioner, PartitionerContext};
pub(crate) use transaction::CommitFailure;
pub use transaction::{Transaction, TransactionalProducer, TransactionalProducerBuilder};

use accumulator::RecordAccumulator;
use builder::ProducerConfig;
use callers::Caller;
use context::{FailureCursor, ProducerContext, ProducerThread, SendMode, ThreadRole};
use metadata::{PartitionChoice, ProducerMetadata, TopicRoute};
use partition_queue::{AcceptedRecord, FlushScope, NoRoom, PartitionQueue, PushResult, StandaloneSender};
use sticky::BatchState;
use transaction_manager::TransactionManager;

/// Sends records to topics.
///
/// Records for the same partition are stored in the order in which their `send` calls returned, across all threads. The
/// same holds for records with the same key, as long as the partition count does not change. A failed batch does not
/// affect later batches.
///
/// Threads can share a producer by reference or by cloning it. Clones share their batches, memory and producer id. Each
/// caller that [flushes](Self::flush) needs a clone of its own, and must send its records through that clone.
///
/// Dropping the last clone appends the open batches without waiting for a sync. In a cluster, the batches are sent in
/// the background for as long as the log is open. Use [`Producer::close`] to wait and to receive errors. Otherwise,
/// [`Log::close`](crate::Log::close) reports them.
///
/// ```
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("data");
/// let log = Log::open(&path)?;
/// log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// let mut producer = log.producer().open()?;
///
/// // Send one record and wait for its acknowledgement.
/// let metadata = producer.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
/// println!("stored in partition {} at offset {}", metadata.partition, metadata.offset);
///
/// // Send many records, and discard their deliveries. The flush waits for all of them.
/// for amount in 1..=100 {
///     let value = format!("{{\"amount\":{amount}}}");
///     let _ = producer.send("orders", Record::new(&value).key("customer-7"))?;
/// }
/// producer.flush()?;
/// producer.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "KafkaProducer")]
pub struct Producer {
    context: Arc<ProducerContext>,
    accumulator: Arc<RecordAccumulator>,
    metadata: ProcessLocal<Arc<ProducerMetadata>>,
    close_guard: Arc<ProcessLocal<CloseGuard>>,
    failure_cursor: FailureCursor,
}

impl Clone for Producer {
    fn clone(&self) -> Self {
        Self {
            context: Arc::clone(&self.context),
            accumulator: Arc::clone(&self.accumulator),
            metadata: self.metadata.clone(),
            close_guard: Arc::clone(&self.close_guard),
            failure_cursor: self.failure_cursor.for_clone(&self.context),
        }
    }
}

impl Producer {
    fn new(
        node: Arc<Node>,
        config: ProducerConfig,
        producer_id: Option<ProducerId>,
        txn_manager: Option<Arc<TransactionManager>>,
    ) -> Result<Self> {
        let context = ProducerContext::new(node, config, producer_id, txn_manager);
        let accumulator = RecordAccumulator::new(&context);
        let metadata = Arc::new(ProducerMetadata::new(&accumulator));
        let linger_task: Weak<RecordAccumulator> = Arc::downgrade(&accumulator);
        let metadata_task: Weak<ProducerMetadata> = Arc::downgrade(&metadata);
        context.node.scheduler().register(linger_task);
        context.node.scheduler().register(metadata_task);
        // A close that has started before the registration would not finish this producer's records.
        context.node.check_not_closing()?;
        let close_guard = Arc::new(ProcessLocal::new(CloseGuard(Arc::clone(&accumulator))));
        let failure_cursor = FailureCursor::new(&context);
        Ok(Self { context, accumulator, metadata: ProcessLocal::new(metadata), close_guard, failure_cursor })
    }

    /// Returns the id of a producer that is idempotent but not transactional.
    pub(crate) fn id(&self) -> Option<ProducerId> {
        self.context.producer_id
    }

    fn start_thread(node: &Node) -> Result<ClientThread<()>> {
        ClientThread::start(node.scheduler(), "taffrail-send", || Some(()))
    }

    /// Makes `jobs` the producer's thread, unless it already has one.
    fn attach_thread(&self, jobs: ClientThread<()>, role: ThreadRole) -> &ProducerThread {
        self.context.thread.get_or_init(|| ProducerThread { jobs, role, _failure_watch: self.spawn_failure_watch() })
    }

    /// Spawns a task that fails the unacknowledged batches if the node fails.
    fn spawn_failure_watch(&self) -> Task<()> {
        let node = Arc::clone(&self.context.node);
        let accumulator = Arc::downgrade(&self.accumulator);
        self.context.node.scheduler().executor().spawn(async move {
            node.env().failed().await;
            let Some(accumulator) = accumulator.upgrade() else { return };
            if let Err(error) = node.check_open() {
                accumulator.fail_unacknowledged(&error);
            }
        })
    }

    /// Adds a record to its partition's open batch, and appends the batch if it is full. `Ok` means only that the
    /// record was accepted. The [`Delivery`] or a [flush](Self::flush) tells whether it was stored.
    ///
    /// A batch that is not full is appended when its linger time expires, or earlier by [`Delivery::wait`] or
    /// [`Self::flush`]. A record without a timestamp gets the current time.
    ///
    /// In a standalone log, this call waits for a sync if the producer is too far
    /// [ahead of the disk](ProducerBuilder::max_unsynced_bytes).
    ///
    /// In a cluster, this call waits for the latest metadata before it reports an unknown topic or partition. It
    /// also waits while more records are queued for the partition than the network will carry soon, even if buffer
    /// memory is free. [`BufferFullPolicy`] limits that wait.
    ///
    /// # Errors
    ///
    /// The record is not sent if this returns an error:
    ///
    /// - [`Error::UnknownTopic`] or
    ///   [`Error::UnknownPartition`] if the destination does not exist.
    /// - [`Error::InvalidName`] if the topic is internal.
    /// - [`Error::NullKey`] if the topic is compacted and the record has no key.
    /// - [`Error::InvalidTimestamp`] if the record has a timestamp that is out of range.
    /// - [`Error::BatchTooLarge`] or
    ///   [`Error::DecompressedSizeExceeded`] if the record exceeds the topic's
    ///   size limits.
    /// - [`Error::RecordTooLarge`] if it exceeds the producer's total buffer memory.
    /// - [`Error::BufferExhausted`] if no buffer memory is available. See
    ///   [`BufferFullPolicy`].
    /// - [`Error::TimedOut`] if the latest metadata does not arrive within
    ///   [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    /// - [`Error::Closed`] if the log is closed.
    ///
    /// Other append errors are reported through the [`Delivery`]. If a record becomes invalid while its batch is open,
    /// the whole batch fails. This can happen if its timestamp grows too old, or if the topic is reconfigured to
    /// require keys.
    pub fn send<'r>(&self, topic: &str, record: impl Borrow<Record<'r>>) -> Result<Delivery> {
        self.send_with_latest_metadata(topic, record.borrow(), self.context.config.buffer_full_policy)
    }

    /// Sends a record. If its topic or partition is unknown, waits for the latest metadata and tries again.
    fn send_with_latest_metadata(
        &self,
        topic: &str,
        record: &Record<'_>,
        policy: BufferFullPolicy,
    ) -> Result<Delivery> {
        match self.send_with_policy(topic, record, policy) {
            Err(error) if error.is_missing_metadata() && self.context.node.controller().can_metadata_lag() => {
                self.context.node.sync_metadata(self.context.node.env().api_deadline())?;
                self.send_with_policy(topic, record, policy)
            }
            result => result,
        }
    }

    /// Sends a record like [`Self::send`], but never waits for metadata, buffer memory or unsynced batches.
    ///
    /// # Errors
    ///
    /// Returns [`Error::BufferExhausted`] immediately if no memory is available.
    /// Otherwise fails like [`Self::send`].
    pub fn try_send<'r>(&self, topic: &str, record: impl Borrow<Record<'r>>) -> Result<Delivery> {
        self.send_with_policy(topic, record.borrow(), BufferFullPolicy::Fail)
    }

    /// Sends a record like [`Self::send`], and passes the result of [`Delivery::wait`] to `callback` when it is known.
    ///
    /// The callback runs exactly once, even if the producer or the log is closed first. Unlike waiting, it does not
    /// shorten the batch's [linger time](ProducerBuilder::linger).
    ///
    /// Callbacks run one at a time on a thread of this producer, which the first call starts. For the records that one
    /// thread sent to one partition, they run in the order of the sends. No lock is held, so a callback may use or
    /// close any producer, or the log. A panic in a callback affects nothing else.
    ///
    /// The callbacks that have yet to run may take half as much memory as
    /// [`buffer_memory`](ProducerBuilder::buffer_memory). Each counts with the size of the values that it captures,
    /// but not with the heap memory that those own. At that limit, this call waits or fails as the [`BufferFullPolicy`]
    /// says, unless the callbacks are waiting for the caller. A callback can therefore always send.
    ///
    /// Equivalent to Kafka's `send(record, callback)`.
    ///
    /// ```
    /// use taffrail::{Log, Record, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path())?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// let mut producer = log.producer().open()?;
    /// producer.send_with_callback("orders", Record::new("placed"), |result| match result {
    ///     Ok(metadata) => println!("durable at offset {}", metadata.offset),
    ///     Err(error) => eprintln!("failed to store the order: {error}"),
    /// })?;
    /// producer.flush()?; // The callback has run.
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The record is not sent and the callback is not called if this returns an error:
    ///
    /// - [`Error::InvalidConfig`] if the log has no [background threads](crate::LogBuilder::background_threads). Use
    ///   [`Delivery::try_wait`] instead.
    /// - [`Error::Io`] if the thread cannot be started.
    /// - Any error of [`Self::send`].
    pub fn send_with_callback<'r>(
        &self,
        topic: &str,
        record: impl Borrow<Record<'r>>,
        callback: impl FnOnce(Result<RecordMetadata>) + Send + 'static,
    ) -> Result<()> {
        let ProducerThread { jobs, .. } = if let Some(thread) = self.context.thread.get() {
            thread
        } else {
            let jobs = Self::start_thread(&self.context.node)?;
            self.attach_thread(jobs, ThreadRole::Callbacks)
        };
        jobs.check_running()?;
        let policy = self.accumulator.wait_for_callback_memory(jobs)?;
        let scheduler = Arc::clone(self.context.node.scheduler());
        let delivery = self.send_with_latest_metadata(topic, record.borrow(), policy)?;
        delivery.on_complete(move |delivery| {
            // `wait` may sync the partition on this thread. The callback must run even if that sync panics.
            let result = scheduler.fail_on_panic(|| delivery.wait());
            callback(result);
        });
        Ok(())
    }

    /// Blocks until every record sent so far has failed or is acknowledged according to [`Acks`](crate::Acks).
    ///
    /// The flush also waits until the records' [callbacks](Self::send_with_callback) have returned, unless that would
    /// deadlock. It skips this wait if it is called from one of this producer's callbacks, or from a callback of
    /// another producer that one of this producer's callbacks is flushing.
    ///
    /// A handle tracks the failures that it has to report, so this method needs exclusive access to it. A caller that
    /// shares a producer clones it, sends through the clone, and flushes the clone:
    ///
    /// ```
    /// use taffrail::{Producer, Record};
    ///
    /// fn store(shared: &Producer, orders: &[&str]) -> taffrail::Result<()> {
    ///     let mut producer = shared.clone();
    ///     for order in orders {
    ///         let _ = producer.send("orders", Record::new(*order))?;
    ///     }
    ///     producer.flush()
    /// }
    /// ```
    ///
    /// Send and flush through the same handle, on the same thread. The last section explains what happens otherwise.
    ///
    /// # Errors
    ///
    /// Returns an error if any of these records has failed:
    ///
    /// - A record that this handle has sent since the handle's previous flush.
    /// - A record that the calling thread has sent since the thread's previous flush, through any handle.
    /// - A record of a clone, if it has failed in the meantime. Clones share their batches, so the producer cannot tell
    ///   whose record has failed.
    /// - A record of a clone that has failed earlier, if no flush has reported that yet.
    ///
    /// The first two cases apply even if a delivery or another flush has already returned the error.
    ///
    /// Flushing again does not store the failed records. If they were sent through this handle, its later flushes
    /// and its [`close`](Self::close) therefore fail too, until it has accepted another record. That error is
    /// [not retriable](crate::ErrorKind::NonRetriable).
    ///
    /// If several batches failed, returns the latest error. See [`Delivery::wait`] for the possible errors. The other
    /// batches are still flushed. With [`Acks::None`](crate::Acks::None), no failures are reported.
    ///
    /// The error describes only one batch, and other records may have been written, so it is never retriable. A
    /// [retriable](crate::ErrorKind::Retriable) error of the batch becomes [`Error::FlushIncomplete`]. Use each
    /// record's delivery to decide whether to send that record again.
    ///
    /// # Sharing a handle
    ///
    /// Do not send through a shared producer and then call `shared.clone().flush()`. Such a clone cannot tell the
    /// caller's records from those of other callers. It misses no failure, but it reports too many: once any record of
    /// the shared producer has failed, every later flush of this kind returns a non-retriable error that says so.
    /// Callers that share a producer without cloning it should wait for their deliveries instead.
    ///
    /// Threads can share one handle through a mutex, if each thread flushes its own records. A flush on another thread
    /// can miss a failure. Suppose that the records of callers A and B fail. A's flush returns the error, and A sends
    /// again, after which the handle's flushes can succeed. If B now flushes on a thread other than the one on which it
    /// sent, that flush succeeds, although B's record has failed. The same happens if A and B take turns on one thread.
    /// If they send through temporary clones and flush on another thread, only the first flush fails.
    pub fn flush(&mut self) -> Result<()> {
        let result = self.flush_records();
        self.wait_for_callbacks();
        result
    }

    fn wait_for_callbacks(&self) {
        if let Some(thread) = self.context.thread.get() {
            thread.jobs.wait_for_jobs();
        }
    }

    /// Like [`Self::flush`], but does not wait for the application's callbacks, unless the producer is async.
    fn flush_records(&mut self) -> Result<()> {
        let position = self.failure_cursor.flush_position(&self.context, Caller::current_thread());
        let result = match self.context.mode {
            SendMode::Standalone => append_and_sync(&self.accumulator, &self.metadata),
            SendMode::Cluster(_) => {
                let _caller = self.context.register_waiting_caller();
                let completion = self.send_all_from_this_thread();
                self.context.node.scheduler().block_on(completion)
            }
        };
        if let Some(thread) = self.context.append_thread() {
            // Only an async producer has an append thread. It is the thread that runs callbacks, in a second role. Its
            // jobs may fail the batches of a deleted topic, which this flush must report.
            thread.wait_for_jobs();
        }
        self.context.report_failures(&mut self.failure_cursor, position)?;
        result
    }

    /// Like [`Self::flush`], but returns `None` if it is still waiting for acknowledgements or callbacks after
    /// `timeout`. A standalone log needs background threads for that, as described for [`Delivery::wait_timeout`].
    ///
    /// `None` is not a failure. The producer keeps trying to deliver the records, so sending them again would duplicate
    /// them. Flush again instead, which also reports any batches that have failed. A failed sync is returned even if
    /// callbacks are still running.
    #[must_use = "records may have failed, or may still be in flight"]
    pub fn flush_timeout(&mut self, timeout: Duration) -> Option<Result<()>> {
        let position = self.failure_cursor.flush_position(&self.context, Caller::current_thread());
        let scheduler = self.context.node.scheduler();
        let executor = scheduler.executor();
        let deadline = executor.now().after(timeout);
        let result = match self.context.mode {
            SendMode::Standalone => self.append_and_sync_timeout(timeout)?,
            SendMode::Cluster(_) => {
                let _caller = self.context.register_waiting_caller();
                let completion = self.send_all_from_this_thread();
                match scheduler.block_on(executor.timeout_at(deadline, completion)) {
                    Ok(Some(())) => Ok(()),
                    // The deadline has passed.
                    Ok(None) => return None,
                    Err(error) => Err(error),
                }
            }
        };
        if let Some(thread) = self.context.thread.get() {
            let has_timed_out = thread.jobs.wait_for_jobs_timeout(deadline.since(executor.now()));
            // Return a sync error even if the callbacks have timed out, because the next flush might not report it.
            if has_timed_out && result.is_ok() {
                return None;
            }
        }
        let reported = self.context.report_failures(&mut self.failure_cursor, position);
        Some(reported.and(result))
    }

    /// In a cluster, sends the open batches without waking another thread if possible. Returns a future that waits
    /// until all batches so far are acknowledged or have failed.
    fn send_all_from_this_thread(&self) -> impl Future<Output = ()> + use<> {
        self.context.node.scheduler().executor().call_then_poll_own_tasks(|| self.accumulator.send_all())
    }

    /// Like [`append_and_sync`], but returns `None` after `timeout`.
    fn append_and_sync_timeout(&self, timeout: Duration) -> Option<Result<()>> {
        if self.is_idle() {
            return Some(Ok(()));
        }
        // The job can outlive this call, so give it only the parts that it needs. A clone of the producer would keep
        // the producer open after the application has dropped it.
        let accumulator = Arc::clone(&self.accumulator);
        let metadata = Arc::clone(&self.metadata);
        self.context.run_with_timeout(timeout, Box::new(move || append_and_sync(&accumulator, &metadata)))
    }

    /// In a standalone log, returns `true` if there is nothing to append or sync.
    fn is_idle(&self) -> bool {
        if !self.accumulator.linger_queue.is_empty() {
            return false;
        }
        self.metadata.queues().iter().filter_map(|queue| queue.sender.as_standalone()).all(StandaloneSender::is_idle)
    }

    /// Flushes the producer, and closes it unless it has other clones. Existing deliveries remain valid.
    ///
    /// In a cluster, this waits for as long as records are being acknowledged. If too few nodes are left, it gives up
    /// after [`shutdown_timeout`](crate::config::ClusterConfig::shutdown_timeout()), and the remaining deliveries fail
    /// unless the producer has other clones. To wait for the whole delivery timeout, call [`Self::flush`] first.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::flush`]. If the call gives up, the error counts the unacknowledged records,
    /// and names their partitions. This handle is dropped regardless.
    pub fn close(mut self) -> Result<()> {
        if let SendMode::Cluster(_) = self.context.mode {
            let scheduler = self.context.node.scheduler();
            let completion = self.send_all_from_this_thread();
            // If the log closes meanwhile, the flush reports that.
            if let Ok(Err(error)) = scheduler.block_on(self.accumulator.wait_while_closing(completion)) {
                self.give_up(error)?;
            }
        }
        self.flush()
    }

    /// Fails the records that a close has stopped waiting for, so that a flush reports them at once. Returns the error
    /// instead if another clone may still want to wait for them.
    fn give_up(&self, error: Error) -> Result<()> {
        if Arc::strong_count(&self.close_guard) > 1 {
            return Err(error.during_flush());
        }
        self.accumulator.fail_unacknowledged(&error);
        Ok(())
    }

    fn send_with_policy(&self, topic: &str, record: &Record<'_>, mut policy: BufferFullPolicy) -> Result<Delivery> {
        let destination = self.destination(topic, record)?;
        if let Some(overload) = destination.queue()?.sender.overload() {
            // The network is behind with this partition. The wait uses up part of the policy's timeout.
            policy = overload.wait(self.context.node.scheduler(), policy)?;
        }
        self.push(Caller::current_thread(), &destination, record, policy, None)
    }

    #[inline]
    fn destination(&self, topic: &str, record: &Record<'_>) -> Result<Destination> {
        self.accumulator.check_open()?;
        let route = self.metadata.route(topic)?;
        let choice = route.choose_partition(&self.context.config, record);
        Ok(Destination { route, choice })
    }

    /// Adds `record` to the open batch of its partition.
    ///
    /// If that batch has no room, this flushes it and tries again. If there is no open batch, this allocates a buffer
    /// and tries again. `reservation` is memory that an async send has already set aside for that buffer.
    fn push(
        &self,
        caller: Caller,
        destination: &Destination,
        record: &Record<'_>,
        policy: BufferFullPolicy,
        mut reservation: Option<buffer_pool::Reservation>,
    ) -> Result<Delivery> {
        let Self { context, accumulator, .. } = self;
        let failure_count = context.failure_count();
        let route = &destination.route;
        let timestamp = record.timestamp.unwrap_or_else(|| context.node.clock().wall().max(Timestamp(0)));
        let mut buffer = None;
        let mut choice = destination.choice;
        loop {
            let queue = route.queue(choice.partition)?;
            queue.validate_record(record, route.compression)?;
            let reason = match queue.push(record, timestamp, route.compression, &mut buffer)? {
                PushResult::Accepted(accepted) => {
                    self.failure_cursor.record_send(context, caller, failure_count);
                    return self.finish_send(route, choice, timestamp, accepted);
                }
                PushResult::NoRoom(reason) => reason,
            };

            // No open batch can take the record. Records without a key go to the *sticky* partition, which preferably
            // changes between two batches, so give it that chance now.
            if choice.is_sticky {
                let has_switched = route.update_sticky(&context.config, choice.partition, 0, BatchState::Closed);
                if has_switched {
                    choice = route.choose_partition(&context.config, record);
                    continue;
                }
            }

            match reason {
                NoRoom::BatchFull(batch_id) => queue.send_full_batch(batch_id),
                NoRoom::NeedsBuffer => {
                    if let BufferFullPolicy::Block(timeout) = policy {
                        context.wait_for_sync_backlog(timeout)?;
                    }
                    // The next push opens a batch with this buffer.
                    let bytes = record.batch_size_bytes();
                    let capacity = queue.initial_capacity(bytes, route.compression);
                    let new_buffer = accumulator.allocate_buffer(bytes, capacity, policy, reservation.take())?;
                    buffer = Some(new_buffer);
                }
            }
        }
    }

    /// Updates the sticky partition, and flushes the batch if it is full.
    #[inline]
    fn finish_send(
        &self,
        route: &TopicRoute,
        choice: PartitionChoice,
        timestamp: Timestamp,
        accepted: AcceptedRecord,
    ) -> Result<Delivery> {
        let AcceptedRecord { batch, index, bytes, full_batch } = accepted;
        let delivery = Delivery::new(batch, index, timestamp);
        if choice.is_sticky {
            let state = if full_batch.is_some() { BatchState::Closed } else { BatchState::Open };
            route.update_sticky(&self.context.config, choice.partition, bytes, state);
        }
        if let Some(batch_id) = full_batch {
            route.queue(choice.partition)?.send_full_batch(batch_id);
            // An async producer flushes in the background, so it reports a size error only through the delivery.
            if !self.context.is_async()
                && let Some(error) = delivery.size_error()
            {
                self.context.mark_failures_seen();
                return Err(error);
            }
        }
        Ok(delivery)
    }
}

/// The partition that was chosen for a record.
struct Destination {
    route: Arc<TopicRoute>,
    choice: PartitionChoice,
}

impl Destination {
    #[inline]
    fn queue(&self) -> Result<&Arc<PartitionQueue>> {
        self.route.queue(self.choice.partition)
    }
}

/// In a standalone log, appends all batches and waits until they are durable. Returns only sync errors. Append
/// errors are recorded in the context, for `report_failures`.
fn append_and_sync(accumulator: &RecordAccumulator, metadata: &ProducerMetadata) -> Result<()> {
    // Start with the partitions that no other thread is appending to. This thread and the timer thread then share the
    // work, instead of waiting for each other at every batch.
    accumulator.append_uncontended(MonotonicTime(u64::MAX), |_, _| ());
    accumulator.flush_open_batches();
    let queues = metadata.queues();
    // A ticket identifies an append to wait for. Collect the tickets of all partitions before the first wait. Other
    // threads keep appending, so a partition would otherwise have a newer append by its turn, and need another sync.
    let mut pending = Vec::with_capacity(queues.len());
    for queue in &queues {
        // This also waits for appends on other threads. The context records any failure.
        let _ = queue.flush(FlushScope::All);
        if let Some(sender) = queue.sender.as_standalone() {
            pending.push((queue, sender, sender.unsynced()));
        }
    }
    // Wait for every partition, even after an error, and return the first error.
    let parallelism = accumulator.context.node.scheduler().parallelism();
    parallelism.try_sync_each(pending.len(), &|index| {
        let (queue, sender, unsynced) = &pending[index];
        sender.wait_all_durable(&unsynced.tickets)?;
        if let Some(batch) = unsynced.batch_to_measure {
            queue.record_acknowledgement(batch);
        }
        Ok(())
    })
}

/// Closes the producer when its last clone is dropped.
struct CloseGuard(Arc<RecordAccumulator>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let accumulator = Arc::clone(&self.0);
        self.0.context.run_blocking(move || {
            accumulator.close();
            let node = Arc::clone(&accumulator.context.node);
            let txn_manager = accumulator.context.txn_manager.as_deref();
            let has_open_transaction = txn_manager.is_some_and(TransactionManager::may_be_registered);
            let may_have_batches_in_flight = matches!(accumulator.context.mode, SendMode::Cluster(_));
            if may_have_batches_in_flight || has_open_transaction {
                // Keep the accumulator registered, so that closing the log drains or fails the remaining batches, and
                // aborts a transaction that is still open.
                let completion = accumulator.send_all();
                let keep_alive = async move { accumulator.wait_until_finished(completion).await };
                node.scheduler().executor().spawn(keep_alive).detach();
            }
        });
    }
}

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer")
            .field("directory", &self.context.node.directory())
            .field("acks", &self.context.config.acks)
            .finish_non_exhaustive()
    }
}
