//! A transaction of an [`AsyncConsumer`].
//!
//! The consumer and the producer each have a thread that runs their calls in order. Whenever a future or the
//! transaction is dropped, the jobs that end the transaction are queued on both threads before any later call.

use std::fmt;
use std::ops::Deref;

use super::AsyncConsumer;
use super::poller::AsyncPoller;
use crate::consumer::consumer_records::ConsumerRecords;
use crate::consumer::core::InputOutcome;
use crate::consumer::handle::Consumer;
use crate::consumer::poll_waiter;
#[cfg(doc)]
use crate::consumer::transaction::ConsumerTransaction;
use crate::error::{Error, Result};
use crate::group::state_machine::TransactionOffsets;
use crate::producer::{AsyncTransaction, AsyncTransactionalProducer, CommitFailure};

impl AsyncConsumer {
    /// Begins a transaction of `producer` that reads its input from this consumer, like
    /// [`Consumer::begin_transaction`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::begin_transaction`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, no transaction is left open.
    pub async fn begin_transaction<'a>(
        &'a mut self,
        producer: &'a mut AsyncTransactionalProducer,
    ) -> Result<AsyncConsumerTransaction<'a>> {
        let transaction = match producer.begin_with_poll_interval(self.max_poll_interval).await {
            Ok(transaction) => transaction,
            Err(error) => {
                // Delay a repeated error, so that a loop that retries does not spin. The delay blocks, so it runs on
                // the consumer's thread.
                let error = self.poller.call(|consumer| Ok(poll_waiter::pace_error(consumer, error))).await?;
                return Err(error);
            }
        };
        // A dropped future may have left a poll running. End that poll before creating the `Input`, which is the guard
        // that aborts the consumer's side of the transaction. An abort discards the poll in progress, but moves back
        // only to records that were fetched in the transaction. The records of the earlier poll would then be lost.
        self.poller.interrupt_poll().await;
        let input = Input { poller: &mut self.poller };
        input.poller.call(Consumer::begin_input).await?;
        Ok(AsyncConsumerTransaction { transaction, input, has_unsent_offsets: false })
    }
}

/// A [`ConsumerTransaction`] whose methods return futures, created by [`AsyncConsumer::begin_transaction`].
///
/// It dereferences to the [`AsyncTransaction`], whose [`send`](AsyncTransaction::send) writes the output. Dropping it
/// aborts it in the background, and the consumer then returns the same input again.
///
/// ```
/// # use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # log.ensure_topic("invoices", TopicConfig::new())?;
/// # log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
/// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open_async().await?;
/// let mut producer = log.transactional_producer("billing-1").open_async().await?;
/// let mut transaction = consumer.begin_transaction(&mut producer).await?;
/// for order in transaction.poll().await? {
///     transaction.send("invoices", Record::from(&order)).await?;
/// }
/// transaction.commit().await
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "a transaction is aborted when dropped"]
pub struct AsyncConsumerTransaction<'a> {
    transaction: AsyncTransaction<'a>,
    input: Input<'a>,
    /// Whether a poll has returned records since the offsets were last sent.
    has_unsent_offsets: bool,
}

impl AsyncConsumerTransaction<'_> {
    /// Waits for records, like [`ConsumerTransaction::poll`] without a timeout. The result is never empty.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`ConsumerTransaction::poll`].
    ///
    /// # Cancellation safety
    ///
    /// Dropping the future loses no record, and the transaction can still commit the input that it has returned.
    pub async fn poll(&mut self) -> Result<ConsumerRecords> {
        // Any poll can revoke a partition, so the offsets of earlier polls cannot wait for `commit`. Once they are
        // sent, a new owner waits for the transaction's outcome (KIP-447), instead of processing the same records.
        if self.has_unsent_offsets {
            let offsets = self.input.offsets().await?;
            if let Err(error) = self.transaction.send_offsets(offsets).await {
                let reject = move |consumer: &mut Consumer| {
                    consumer.core.on_offsets_rejected(&error);
                    Err(error)
                };
                return self.input.poller.call(reject).await;
            }
            self.has_unsent_offsets = false;
        }
        let records = self.input.poller.poll().await?;
        self.has_unsent_offsets = true;
        Ok(records)
    }

    /// Commits the output and the offsets of the input, like [`ConsumerTransaction::commit`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`ConsumerTransaction::commit`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the transaction either commits or aborts. Its result is not reported, but the consumer
    /// continues with the first record that has not taken effect.
    pub async fn commit(self) -> Result<()> {
        let Self { transaction, mut input, .. } = self;
        let offsets = input.offsets().await?;
        // Both jobs are queued before the next `await`, so a dropped future cannot separate them.
        let receiver = transaction.start_commit_with(offsets);
        let finish = move |consumer: &mut Consumer| {
            let panicked = || CommitFailure::InDoubt(Error::Internal { reason: "a transaction's commit has panicked" });
            let result = receiver.recv().unwrap_or_else(|_| Err(panicked()));
            consumer.finish_input(result)
        };
        input.poller.rewind_and_run(finish).await
    }

    /// Discards the output, and moves the consumer back to the start of the input.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`ConsumerTransaction::abort`].
    ///
    /// # Cancellation safety
    ///
    /// The transaction is also aborted if the future is dropped.
    pub async fn abort(self) -> Result<()> {
        self.transaction.abort().await
    }
}

impl<'a> Deref for AsyncConsumerTransaction<'a> {
    type Target = AsyncTransaction<'a>;

    fn deref(&self) -> &AsyncTransaction<'a> {
        &self.transaction
    }
}

impl fmt::Debug for AsyncConsumerTransaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncConsumerTransaction").field("transaction", &self.transaction).finish_non_exhaustive()
    }
}

/// The consumer of an open transaction. Dropping this moves the consumer back to the first records that the transaction
/// has polled, unless the transaction has already ended.
struct Input<'a> {
    poller: &'a mut AsyncPoller<Consumer>,
}

impl Input<'_> {
    /// Returns the offsets after the records that the transaction's polls have returned.
    async fn offsets(&mut self) -> Result<TransactionOffsets> {
        self.poller.call(|consumer| consumer.core.transaction_offsets()).await
    }
}

impl Drop for Input<'_> {
    fn drop(&mut self) {
        // The abort also moves back to the records of a poll that is still in progress.
        self.poller.discard_poll_and_run(|consumer| consumer.core.end_transaction(InputOutcome::Aborted));
    }
}
