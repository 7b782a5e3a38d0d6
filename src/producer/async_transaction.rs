//! A transactional producer for `async` code.
//!
//! The producer has two threads. The first belongs to the [`AsyncProducer`] that sends the records. The second owns the
//! [`TransactionalProducer`] and runs its blocking calls, such as `begin` and `commit`, in order. A transaction
//! therefore always ends before the next one begins, even if the futures of those calls are dropped.

use std::fmt;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};

use super::Producer;
use super::async_producer::{AsyncProducer, DeliveryFuture};
use super::delivery::RecordMetadata;
#[cfg(doc)]
use super::transaction::Transaction;
use super::transaction::{CommitFailure, TransactionalProducer, TransactionalProducerBuilder, is_fenced_or_aborted};
use super::transaction_manager::TransactionManager;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::group::state_machine::{DEFAULT_MAX_POLL_INTERVAL, TransactionOffsets};
use crate::record::builder::Record;
use crate::runtime::clients::client_thread::{ClientThread, Reply};
use crate::runtime::clients::yield_point::yield_if_due;

impl TransactionalProducerBuilder {
    /// Opens a transactional producer for `async` code, and starts its two threads.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the log has no
    /// [background threads](crate::LogBuilder::background_threads), [`Error::Io`] if a thread cannot be started, or
    /// any error of [`Self::open`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the call may still fence the producer that has the transactional id, but not one that
    /// this log opens later.
    pub async fn open_async(self) -> Result<AsyncTransactionalProducer> {
        yield_if_due().await;
        let node = Arc::clone(&self.node);
        let producer_thread = Producer::start_thread(&node)?;
        let turn = self.take_turn()?;
        turn.block_later_calls();
        let _cancel = turn.cancel_on_drop();
        let thread = ClientThread::open(node.scheduler(), "taffrail-txn", move || self.open_in(&turn)).await?;
        let (producer, txn_manager) = thread
            .call(|opened| {
                let producer = opened.producer.clone();
                let txn_manager = Arc::clone(&opened.txn_manager);
                Ok((producer, txn_manager))
            })
            .await?;
        Ok(AsyncTransactionalProducer { producer: AsyncProducer::new(producer, producer_thread), txn_manager, thread })
    }
}

/// A [`TransactionalProducer`] whose methods return futures, created by [`TransactionalProducerBuilder::open_async`].
///
/// The futures work on any executor, and never block its threads on disk or network I/O. Dropping the producer closes
/// it without blocking.
///
/// ```
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # log.ensure_topic("invoices", TopicConfig::new())?;
/// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
/// let mut producer = log.transactional_producer("billing-1").open_async().await?;
/// let transaction = producer.begin().await?;
/// transaction.send("orders", Record::new("placed")).await?;
/// transaction.send("invoices", Record::new("12.50")).await?;
/// transaction.commit().await
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct AsyncTransactionalProducer {
    producer: AsyncProducer,
    txn_manager: Arc<TransactionManager>,
    thread: ClientThread<TransactionalProducer>,
}

impl fmt::Debug for AsyncTransactionalProducer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncTransactionalProducer").field("id", &self.txn_manager.id).finish_non_exhaustive()
    }
}

impl AsyncTransactionalProducer {
    /// Begins a transaction, like [`TransactionalProducer::begin`], once the previous one has ended.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`TransactionalProducer::begin`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, no transaction is left open. If the call was retrying a commit whose result was
    /// unknown, that result is not reported.
    pub async fn begin(&mut self) -> Result<AsyncTransaction<'_>> {
        self.begin_with_poll_interval(DEFAULT_MAX_POLL_INTERVAL).await
    }

    /// Like [`Self::begin`], for a consumer with this `max_poll_interval`.
    pub(crate) async fn begin_with_poll_interval(&mut self, interval: Duration) -> Result<AsyncTransaction<'_>> {
        let begin = move |producer: &mut TransactionalProducer| {
            let transaction = producer.begin_with_poll_interval(interval)?;
            // Forget the blocking `Transaction`, because dropping it would abort. If this future is dropped, nothing
            // needs to be aborted, because the coordinator learns of a transaction only through its first write.
            std::mem::forget(transaction);
            Ok(())
        };
        self.thread.call(begin).await?;
        Ok(AsyncTransaction { producer: self })
    }
}

/// An open transaction. Dropping it aborts it in the background.
#[derive(Debug)]
#[must_use = "a transaction is aborted when dropped"]
pub struct AsyncTransaction<'p> {
    producer: &'p mut AsyncTransactionalProducer,
}

impl AsyncTransaction<'_> {
    /// Sends a record as part of the transaction, like [`Transaction::send`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`AsyncProducer::send`], or [`Error::TransactionAbortable`] if the transaction has
    /// already failed. After any error, the transaction can only be aborted.
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped before it completes, the record is not sent, and the transaction can still commit.
    pub async fn send(&self, topic: &str, record: Record<'_>) -> Result<TransactionDeliveryFuture> {
        let AsyncTransactionalProducer { producer, txn_manager, thread } = &*self.producer;
        let result = match txn_manager.check_not_failed() {
            Ok(()) => txn_manager.fail_on_error(producer.send(topic, record).await),
            Err(error) => {
                yield_if_due().await;
                Err(error)
            }
        };
        match result {
            Err(error) if is_fenced_or_aborted(&error) => {
                thread.call(|owner| Err(owner.explain_send_error(error))).await
            }
            result => result.map(TransactionDeliveryFuture),
        }
    }

    /// Adds a consumer's offsets to the transaction. Once polled, the call continues if the future is dropped.
    pub(crate) async fn send_offsets(&self, offsets: TransactionOffsets) -> Result<()> {
        let send_offsets = |producer: &mut TransactionalProducer| {
            // Dropping the blocking `Transaction` would abort it.
            let transaction = ManuallyDrop::new(producer.open_transaction());
            transaction.send_offsets(offsets)
        };
        self.producer.thread.call(send_offsets).await
    }

    /// Queues the commit of the transaction together with a consumer's offsets. The result goes to the receiver.
    pub(crate) fn start_commit_with(
        self,
        offsets: TransactionOffsets,
    ) -> Receiver<std::result::Result<(), CommitFailure>> {
        self.producer.txn_manager.start_commit();
        let (sender, receiver) = bounded(1);
        // The job ends the transaction, so `drop` must not abort it.
        let transaction = ManuallyDrop::new(self);
        transaction.producer.thread.submit(move |producer| {
            let result = producer.open_transaction().commit_with(offsets);
            // The send fails only if the consumer's thread has ended, and then nobody needs the result.
            let _ = sender.send(result);
        });
        receiver
    }

    /// Commits the transaction, like [`Transaction::commit`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Transaction::commit`].
    ///
    /// # Cancellation safety
    ///
    /// Dropping the future before its first poll aborts the transaction. After that, the commit continues and is still
    /// atomic, but its result is not reported.
    pub async fn commit(self) -> Result<()> {
        // A close of the log waits for the commit from now on, even while its job is still queued.
        self.producer.txn_manager.start_commit();
        self.end(|producer| producer.open_transaction().commit()).await
    }

    /// Aborts the transaction, like [`Transaction::abort`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Transaction::abort`].
    ///
    /// # Cancellation safety
    ///
    /// The transaction is also aborted if the future is dropped.
    pub async fn abort(self) -> Result<()> {
        self.end(|producer| producer.open_transaction().abort()).await
    }

    fn end(self, end: fn(&mut TransactionalProducer) -> Result<()>) -> Reply<()> {
        // `end` ends the transaction, so `drop` must not abort it.
        let transaction = ManuallyDrop::new(self);
        transaction.producer.thread.call(end)
    }
}

impl Drop for AsyncTransaction<'_> {
    fn drop(&mut self) {
        // A forked child process inherits this handle but not the thread, so it has nothing to abort.
        if !self.producer.thread.is_inherited() {
            self.producer.thread.submit(|producer| {
                // Dropping the blocking `Transaction` aborts it.
                let transaction = producer.open_transaction();
                drop(transaction);
            });
        }
    }
}

/// The [`DeliveryFuture`] of a record in an [`AsyncTransaction`].
///
/// It can be ignored without a warning, because the commit fails if the record does.
#[derive(Debug)]
pub struct TransactionDeliveryFuture(DeliveryFuture);

impl Future for TransactionDeliveryFuture {
    type Output = Result<RecordMetadata>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context)
    }
}
