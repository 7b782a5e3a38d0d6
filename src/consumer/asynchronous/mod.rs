//! A consumer and a reader for `async` code.

mod poller;
mod transaction;

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;

use self::poller::{AsyncPoller, BlockingClient};
pub use self::transaction::AsyncConsumerTransaction;
use super::builder::ConsumerBuilder;
use super::committed_offset::CommittedOffset;
use super::consumer_record::ConsumerRecord;
use super::consumer_records::{ConsumerRecords, PartitionRecords};
use super::core::ConsumerCore;
use super::fetcher::{FetchBound, Fetcher};
use super::handle::Consumer;
use super::poll_waiter::{self, Pollable};
use super::processing::{PendingRecord, ProcessingTracker};
use super::reader::{Reader, ReaderBuilder};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::runtime::clients::yield_point::yield_if_due;
use crate::types::{Offset, TopicPartition};

impl ConsumerBuilder {
    /// Opens a consumer for `async` code, and starts its thread.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the log has no
    /// [background threads](crate::LogBuilder::background_threads), [`Error::Io`] if the thread cannot be started, or
    /// any error of [`Self::open`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the consumer never joins, but the [start](Self::start_offset) of a new group may still
    /// be stored. That happens before this log opens another consumer of the group.
    pub async fn open_async(self) -> Result<AsyncConsumer> {
        yield_if_due().await;
        let node = Arc::clone(&self.node);
        let max_poll_interval = self.max_poll_interval;
        let subject = self.group_to_wait_for();
        // The turn is this open's place in the order of the calls that change the group.
        let turn = self.take_turn()?;
        let _cancel = turn.cancel_on_drop();
        let poller = AsyncPoller::open(node, subject, move || self.open_in(&turn)).await?;
        Ok(AsyncConsumer { poller, max_poll_interval })
    }
}

/// A [`Consumer`] whose methods return futures, created by [`ConsumerBuilder::open_async`]. It is also a [`Stream`] of
/// records, which ends after it has reported that the log is closed.
///
/// The futures work on any executor, and never block its threads on disk or network I/O. The consumer does that I/O on
/// a thread of its own, which also runs the [`RebalanceListener`](super::RebalanceListener). If the listener panics, so
/// does the future that was waiting for the poll.
///
/// A record counts as processed once you have asked for the next one, or committed. For handlers that run
/// concurrently, use [`recv_pending`](Self::recv_pending) or [`pending_records`](Self::pending_records) instead. No
/// commit covers a record that was fetched but not returned. Dropping the consumer leaves the group in the background,
/// without committing. See [Async services](crate::guide::async_services).
///
/// ```
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
/// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open_async().await?;
/// for record in consumer.poll().await? {
///     println!("{}-{} {:?}", record.topic(), record.partition(), record.value_str());
/// }
/// consumer.commit().await?;
/// consumer.close().await
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct AsyncConsumer {
    poller: AsyncPoller<Consumer>,
    max_poll_interval: Duration,
}

impl AsyncConsumer {
    /// Waits for records, like [`Consumer::poll`] without a timeout. The result is never empty.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::poll`].
    ///
    /// # Cancellation safety
    ///
    /// This method can be used with a timeout or in a `select!` loop. If the future is dropped, the poll continues in
    /// the background, and takes part in rebalances until it has records or an error. The next call returns that
    /// result.
    pub async fn poll(&mut self) -> Result<ConsumerRecords> {
        self.poller.poll().await
    }

    /// Returns the next record, like the [`Stream`]. It polls again when the previous poll's records are used up, or
    /// were fetched at least 100 ms ago. [`max_poll_interval`](ConsumerBuilder::max_poll_interval) therefore limits the
    /// time spent on each record, not on all records of a poll.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::poll`].
    ///
    /// # Cancellation safety
    ///
    /// The same as for [`Self::poll`]: dropping the future loses no record.
    pub async fn recv(&mut self) -> Result<ConsumerRecord> {
        self.poller.recv().await
    }

    /// Like [`Self::recv`], but returns a record that counts as processed only when you mark it as done. Use this to
    /// give each record to a task of its own. See [`PendingRecord`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::poll`].
    ///
    /// # Cancellation safety
    ///
    /// The same as for [`Self::poll`]: dropping the future loses no record.
    pub async fn recv_pending(&mut self) -> Result<PendingRecord> {
        yield_if_due().await;
        poll_fn(|context| self.poller.poll_pending_record(context)).await
    }

    /// Returns a stream of the records of [`Self::recv_pending`], for combinators such as `try_for_each_concurrent`.
    /// The stream ends after it has reported that the log is closed. Dropping it loses no record. Dropping such a
    /// combinator cancels its handlers, so their records are returned again.
    pub fn pending_records(&mut self) -> impl Stream<Item = Result<PendingRecord>> + Send + Unpin {
        PendingRecords { poller: &mut self.poller }
    }

    /// Returns the next records, or `None` once all partitions have been read up to the ends that they had at the
    /// start, like [`Consumer::poll_to_end`] without a timeout. Dropping the future loses no record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::poll_to_end`].
    pub async fn poll_to_end(&mut self) -> Result<Option<ConsumerRecords>> {
        self.poller.poll_to(FetchBound::EndOffsets).await
    }

    /// Commits the offsets after the records that were returned so far, like [`Consumer::commit`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::commit`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the commit may still happen. It covers a record that is returned later only if that
    /// record has been processed by then. If the commit is skipped or fails, the next commit includes its offsets.
    pub async fn commit(&mut self) -> Result<()> {
        self.poller.commit().await
    }

    /// Commits explicit offsets, like [`Consumer::commit_offsets`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::commit_offsets`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the commit may still happen, but it cannot overwrite a later commit.
    pub async fn commit_offsets(
        &mut self,
        offsets: impl IntoIterator<Item = (impl Into<TopicPartition>, impl Into<CommittedOffset>)>,
    ) -> Result<()> {
        let offsets: Vec<(TopicPartition, CommittedOffset)> =
            offsets.into_iter().map(|(partition, offset)| (partition.into(), offset.into())).collect();
        self.poller.call_keeping_records(|consumer| consumer.commit_offsets(offsets)).await
    }

    /// Runs `operation` on the consumer's thread, where it can use any method of [`Consumer`] and may block.
    ///
    /// If records were fetched but not returned yet, the fetch position first moves back to them, and a later poll
    /// fetches them again. If `operation` panics, so does the future.
    ///
    /// ```
    /// # use taffrail::{Log, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path())?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
    /// let mut consumer = log.consumer("billing").assign([("orders", 0)]).open_async().await?;
    /// consumer.call(|consumer| consumer.seek_to_end("orders")).await
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the error of `operation`, or [`Error::Forked`] in a forked child process.
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, `operation` either does not run at all, or runs to completion before any later call.
    /// Do not poll in `operation`, because dropping the future would lose the records of that poll.
    pub async fn call<R: Send + 'static>(
        &mut self,
        operation: impl FnOnce(&mut Consumer) -> Result<R> + Send + 'static,
    ) -> Result<R> {
        self.poller.call(operation).await
    }

    /// Closes the consumer and leaves the group, like [`Consumer::close`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::close`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the consumer still leaves the group, but may skip the automatic commit and the
    /// listener.
    pub async fn close(mut self) -> Result<()> {
        self.poller.call(Consumer::close_in_place).await
    }

    /// Finishes the work of the concurrent handlers, commits it, and closes the consumer, like
    /// [`Consumer::close_gracefully`].
    ///
    /// `dispatch` runs in the caller's task, and must start a handler without blocking, for example by spawning a task.
    /// The earlier handlers must keep running while this future is awaited.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::close_gracefully`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the consumer still leaves the group, but may skip the final commit.
    pub async fn close_gracefully(mut self, timeout: Duration, dispatch: impl FnMut(PendingRecord)) -> Result<()> {
        self.poller.close_gracefully(timeout, dispatch).await
    }
}

impl Stream for AsyncConsumer {
    type Item = Result<ConsumerRecord>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poller.poll_stream(context, AsyncPoller::poll_record)
    }
}

struct PendingRecords<'a> {
    poller: &'a mut AsyncPoller<Consumer>,
}

impl Stream for PendingRecords<'_> {
    type Item = Result<PendingRecord>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poller.poll_stream(context, AsyncPoller::poll_pending_record)
    }
}

impl fmt::Debug for AsyncConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncConsumer").finish_non_exhaustive()
    }
}

impl BlockingClient for Consumer {
    const HAS_GROUP: bool = true;

    fn fetcher(&mut self) -> &mut Fetcher {
        &mut self.core.fetcher
    }

    fn poll_until_woken(&mut self, bound: Option<&FetchBound>) -> Result<Option<ConsumerRecords>> {
        self.core.confirm_previous_poll();
        let Some(records) = poll_without_timeout(self, bound)? else { return Ok(None) };
        // The poller normally marks records as unconfirmed when it returns them. If a transaction aborts, the position
        // moves back to the first unconfirmed record. That must include these records even if the application never
        // receives them, so mark them now.
        if self.core.commits.is_in_transaction() {
            self.add_unconfirmed(&records)?;
        }
        Ok(Some(records))
    }

    fn tracker(&mut self, records: &PartitionRecords) -> Result<Option<ProcessingTracker>> {
        let ConsumerCore { fetcher, processing, .. } = &mut *self.core;
        processing.tracker(fetcher, records).map(Some)
    }
}

impl ReaderBuilder {
    /// Opens a reader for `async` code, and starts its thread. The future can be dropped at any time.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the log has no
    /// [background threads](crate::LogBuilder::background_threads), [`Error::Io`] if the thread cannot be started, or
    /// any error of [`Self::open`].
    pub async fn open_async(self) -> Result<AsyncReader> {
        yield_if_due().await;
        let node = Arc::clone(&self.node);
        let poller = AsyncPoller::open(node, None, || self.open()).await?;
        Ok(AsyncReader { poller })
    }
}

/// A [`Reader`] whose methods return futures, created by [`ReaderBuilder::open_async`]. It is also a [`Stream`] of
/// records, which ends after it has reported that the log is closed.
///
/// It has one thread of its own, and its methods have the same cancellation safety as those of [`AsyncConsumer`].
pub struct AsyncReader {
    poller: AsyncPoller<Reader>,
}

impl AsyncReader {
    /// Waits for records, like [`AsyncConsumer::poll`]. Dropping the future loses no record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::poll`].
    pub async fn poll(&mut self) -> Result<ConsumerRecords> {
        self.poller.poll().await
    }

    /// Returns the next records of `partition` that are below `end`, or `None` once the position has reached it, like
    /// [`Reader::poll_to`] without a timeout. Dropping the future loses no record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::poll_to`].
    pub async fn poll_to(
        &mut self,
        partition: impl Into<TopicPartition>,
        end: Offset,
    ) -> Result<Option<ConsumerRecords>> {
        self.poller.poll_to(FetchBound::OnePartition { partition: partition.into(), end }).await
    }

    /// Returns the next records, or `None` once all partitions have been read up to the ends that they had at the
    /// start, like [`Reader::poll_to_end`] without a timeout. Dropping the future loses no record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::poll_to_end`].
    pub async fn poll_to_end(&mut self) -> Result<Option<ConsumerRecords>> {
        self.poller.poll_to(FetchBound::EndOffsets).await
    }

    /// Returns the next record, like the [`Stream`]. Dropping the future loses no record.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::poll`].
    pub async fn recv(&mut self) -> Result<ConsumerRecord> {
        self.poller.recv().await
    }

    /// Runs `operation` on the reader's thread, like [`AsyncConsumer::call`]. Use this to save a [`Reader::position`],
    /// and to [seek](Reader::seek) to it after a restart.
    ///
    /// # Errors
    ///
    /// Returns the error of `operation`, or [`Error::Forked`] in a forked child process.
    pub async fn call<R: Send + 'static>(
        &mut self,
        operation: impl FnOnce(&mut Reader) -> Result<R> + Send + 'static,
    ) -> Result<R> {
        self.poller.call(operation).await
    }
}

impl Stream for AsyncReader {
    type Item = Result<ConsumerRecord>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poller.poll_stream(context, AsyncPoller::poll_record)
    }
}

impl fmt::Debug for AsyncReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncReader").finish_non_exhaustive()
    }
}

impl BlockingClient for Reader {
    const HAS_GROUP: bool = false;

    fn fetcher(&mut self) -> &mut Fetcher {
        &mut self.fetcher
    }

    fn poll_until_woken(&mut self, bound: Option<&FetchBound>) -> Result<Option<ConsumerRecords>> {
        poll_without_timeout(&mut *self.fetcher, bound)
    }

    fn tracker(&mut self, _: &PartitionRecords) -> Result<Option<ProcessingTracker>> {
        Ok(None)
    }
}

fn poll_without_timeout(
    client: &mut impl Pollable<Records = ConsumerRecords>,
    bound: Option<&FetchBound>,
) -> Result<Option<ConsumerRecords>> {
    match bound {
        Some(bound) => poll_waiter::poll_to(client, bound, Duration::MAX),
        None => poll_waiter::poll(client, Duration::MAX).map(Some),
    }
}
