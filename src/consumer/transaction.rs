//! A transaction that commits a consumer's input together with its output.
//!
//! Any poll can revoke a partition, and its new owner starts at the committed offset. Before each poll, the transaction
//! therefore sends the offsets of its earlier input. The new owner then waits for the transaction's outcome (KIP-447),
//! instead of processing the same records.

use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use super::consumer_records::ConsumerRecords;
use super::core::InputOutcome;
use super::handle::Consumer;
use super::poll_waiter;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::producer::{CommitFailure, Transaction, TransactionalProducer};

/// Exactly-once processing.
impl Consumer {
    /// Begins a transaction of `producer` that reads its input from this consumer. See [`ConsumerTransaction`].
    ///
    /// This replaces Kafka's `beginTransaction` and `sendOffsetsToTransaction`, and the seek after an abort.
    ///
    /// The transaction may take as long as this consumer's
    /// [`max_poll_interval`](super::ConsumerBuilder::max_poll_interval), unless the producer has a
    /// [timeout](crate::producer::TransactionalProducerBuilder::transaction_timeout) of its own.
    ///
    /// # Errors
    ///
    /// A call that follows a failed one waits for up to 100 ms before it fails too, so that a loop cannot spin.
    ///
    /// - [`Error::InputNotCommitted`] if the consumer has returned records outside a transaction, and has not committed
    ///   them. The transaction could not tell whether they were processed. Poll [through the
    ///   transaction](ConsumerTransaction::poll) instead.
    /// - Any error of [`TransactionalProducer::begin`].
    #[doc(alias = "sendOffsetsToTransaction")]
    #[doc(alias = "send_offsets")]
    pub fn begin_transaction<'a>(
        &'a mut self,
        producer: &'a mut TransactionalProducer,
    ) -> Result<ConsumerTransaction<'a>> {
        let result = producer.begin_with_poll_interval(self.core.processing.max_poll_interval());
        let transaction = result.map_err(|error| poll_waiter::pace_error(self, error))?;
        self.begin_input()?;
        Ok(ConsumerTransaction { transaction, input: Input { consumer: self }, has_unsent_offsets: false })
    }

    /// Makes the records of the following polls the input of a transaction.
    pub(super) fn begin_input(&mut self) -> Result<()> {
        self.core.begin_transaction().map_err(|error| poll_waiter::pace_error(self, error))
    }
}

/// A [`Transaction`] that also reads, so that each input record takes effect exactly once. Created by
/// [`Consumer::begin_transaction`].
///
/// A commit stores the output and the offsets of the input atomically. If the transaction ends in any other way, its
/// output is discarded, and the consumer returns the same input again. That includes a transaction that is dropped, for
/// example by `?`. A loop can therefore log an error and continue.
///
/// It dereferences to the [`Transaction`], whose [`send`](Transaction::send) writes the output.
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Error, Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// # log.ensure_topic("invoices", TopicConfig::new().partitions(4))?;
/// # log.producer().open()?.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
/// let mut producer = log.transactional_producer("billing-1").open()?;
/// let mut bill = || {
///     let mut transaction = consumer.begin_transaction(&mut producer)?;
///     for order in &transaction.poll(Duration::from_secs(1))? {
///         transaction.send("invoices", Record::new("12.50").key(order.key().unwrap_or_default()))?;
///     }
///     transaction.commit()
/// };
/// loop {
///     match bill() {
///         Ok(()) => {}
///         Err(error @ (Error::ProducerFenced { .. } | Error::Closed { .. })) => return Err(error.into()),
///         Err(error) => eprintln!("cannot bill: {error}"), // An outage, for example.
///     }
///     # break;
/// }
/// # let offsets = log.describe_group("billing")?.offsets;
/// # assert_eq!(offsets.iter().map(|entry| entry.committed.offset.0).sum::<u64>(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// While the transaction is open, [`auto_commit`](super::ConsumerBuilder::auto_commit) and a listener's
/// [`commit`](super::RebalanceContext::commit) commit nothing.
///
/// # Failures
///
/// After a transaction has failed, the next one receives the same input at once. If that fails too, the consumer waits
/// for a [backoff](super::ConsumerBuilder::retry_backoff), and returns the input in smaller polls. Each further failure
/// doubles the backoff and makes the polls smaller, down to one record. A loop that commits after each poll thus
/// commits the records before a failing one, and the group's offset then names that record. Its partition stops, and
/// the other partitions continue. Polls do not return records during their backoff, whatever their timeout is.
///
/// After ten failures, the consumer reports the record as an [`Error::UnfinishedRecord`] in
/// [`Log::background_errors`](crate::Log::background_errors). To give up on it, check
/// [`ConsumerRecords::time_since_first_failure`], send the record to another topic, and commit.
#[must_use = "a transaction is aborted when dropped"]
pub struct ConsumerTransaction<'a> {
    transaction: Transaction<'a>,
    input: Input<'a>,
    /// Whether a poll has returned records since the offsets were last sent.
    has_unsent_offsets: bool,
}

impl ConsumerTransaction<'_> {
    /// Returns records like [`Consumer::poll`], and adds them to the transaction's input.
    ///
    /// A transaction may poll several times, also during a rebalance. Each further poll first stores the offsets of the
    /// previous one, which takes as long as a commit. The transaction's
    /// [timeout](crate::producer::TransactionalProducerBuilder::transaction_timeout) starts with its first write, so it
    /// does not include the time for which the first poll waits.
    ///
    /// # Errors
    ///
    /// - Any error of [`Consumer::poll`]. The transaction can still commit its earlier input.
    /// - The errors with which [`Self::commit`] rejects offsets. The transaction can then only be aborted.
    pub fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        if self.has_unsent_offsets {
            let core = &mut self.input.consumer.core;
            if let Err(error) = self.transaction.send_offsets(core.transaction_offsets()?) {
                core.on_offsets_rejected(&error);
                return Err(error);
            }
            self.has_unsent_offsets = false;
        }
        let records = self.input.consumer.poll(timeout)?;
        self.has_unsent_offsets = !records.is_empty();
        Ok(records)
    }

    /// Commits the output and the offsets of the input, like [`Transaction::commit`].
    ///
    /// # Errors
    ///
    /// After any error, the consumer continues with the first record that has not taken effect. If the outcome is
    /// unknown, the consumer does not read the affected partitions until it is known.
    ///
    /// - [`Error::UnknownMemberId`], [`Error::FencedMemberEpoch`] or [`Error::FencedInstanceId`] if the consumer was
    ///   removed from the group or replaced, or was cut off from it before it had iterated over all input. Other
    ///   rebalances do not affect the transaction.
    /// - [`Error::OffsetsReset`] if the group was reset in a partition after the consumer had read from its old offset.
    /// - [`Error::UnknownTopic`] if an input topic was deleted, or the producer belongs to another log.
    /// - Any error of [`Transaction::commit`].
    pub fn commit(self) -> Result<()> {
        let Self { transaction, input, .. } = self;
        let result = transaction.commit_with(input.consumer.core.transaction_offsets()?);
        input.consumer.finish_input(result)
    }

    /// Discards the output, and moves the consumer back to the start of the input.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Transaction::abort`]. The consumer moves back regardless.
    pub fn abort(self) -> Result<()> {
        self.transaction.abort()
    }
}

impl Consumer {
    /// Applies the result of a transaction's commit to its input, and returns the result for the application.
    pub(super) fn finish_input(&mut self, result: std::result::Result<(), CommitFailure>) -> Result<()> {
        let (outcome, result) = match result {
            Ok(()) => (InputOutcome::Committed, Ok(())),
            Err(CommitFailure::Aborted(error)) => (InputOutcome::Aborted, Err(error)),
            Err(CommitFailure::InDoubt(error)) => (InputOutcome::InDoubt, Err(error)),
        };
        if let Err(error) = &result {
            self.core.on_offsets_rejected(error);
        }
        self.core.end_transaction(outcome);
        result
    }
}

impl<'a> Deref for ConsumerTransaction<'a> {
    type Target = Transaction<'a>;

    fn deref(&self) -> &Transaction<'a> {
        &self.transaction
    }
}

impl fmt::Debug for ConsumerTransaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerTransaction").field("consumer", &self.input.consumer).finish_non_exhaustive()
    }
}

/// The consumer of an open transaction. Dropping this moves the consumer back to the first records that the transaction
/// has polled, unless the transaction has already ended.
struct Input<'a> {
    consumer: &'a mut Consumer,
}

impl Drop for Input<'_> {
    fn drop(&mut self) {
        // `is_inherited` is true in a forked child process, where the consumer must not be used.
        if !self.consumer.core.is_inherited() {
            self.consumer.core.end_transaction(InputOutcome::Aborted);
        }
    }
}
