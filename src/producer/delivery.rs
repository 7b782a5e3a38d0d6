//! Tracks the result of a sent record.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use super::partition_queue::{BatchCompletion, is_too_large};
use crate::error::{Error, Result};
use crate::node::produce::Acknowledgement;
use crate::types::{Offset, Timestamp};

/// The partition, offset and timestamp of an acknowledged record.
#[doc(alias = "DeliveryReport")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct RecordMetadata {
    /// The zero-based partition index.
    pub partition: u32,
    /// The record's offset in that partition.
    pub offset: Offset,
    /// The append time if the topic uses `LogAppendTime`. Otherwise, the record's own timestamp or, if it had none, the
    /// time of the send.
    pub timestamp: Timestamp,
}

/// A handle to the result of a send, like the future returned by Kafka's `send`.
///
/// The record can still fail, so the compiler warns if a delivery is unused. Call [`Self::wait`], or discard the
/// delivery with `let _ =` if a later [`flush`](super::Producer::flush) reports the failure.
///
/// Dropping it does not cancel the send. It always resolves to [`RecordMetadata`] or an error, even if the producer or
/// log is closed or the topic is deleted.
#[must_use = "the record is not stored yet, and may still fail; call `wait`, or discard this and call `flush`"]
pub struct Delivery {
    batch: Arc<BatchCompletion>,
    /// The index of the record in its batch.
    index: u32,
    timestamp: Timestamp,
}

impl Delivery {
    pub(super) fn new(batch: Arc<BatchCompletion>, index: u32, timestamp: Timestamp) -> Self {
        Self { batch, index, timestamp }
    }

    /// Returns the index of the partition that the record was sent to.
    #[must_use]
    pub fn partition(&self) -> u32 {
        self.batch.queue.index()
    }

    /// Blocks until the record is acknowledged according to the producer's [`Acks`](crate::Acks).
    ///
    /// If the record's batch is still open, this call appends it without waiting for `linger`. With `Acks::All`, it
    /// then waits until the batch is durable, or committed in a cluster. Concurrent waiters share one sync.
    ///
    /// In a cluster, they also share batches: a batch stays open until it can be sent. If more than five threads are
    /// waiting and the partition has a batch in flight, it collects their records for a fifth of the time that the
    /// latest acknowledgement took, but for at most 50 ms.
    ///
    /// # Errors
    ///
    /// Returns the error from the append or the sync. A batch fails as a whole, so the cause may be another record in
    /// it. In particular:
    ///
    /// - [`Error::UnknownTopic`] if the topic was deleted.
    /// - [`Error::AppendConflict`] if an [`Appender`](super::Appender) sent the record, and another writer came first.
    /// - [`Error::Closed`] if the log was closed before the acknowledgement. The record may or may not be in the log.
    /// - [`Error::Poisoned`] if a sync failed. The record may or may not be in the log.
    /// - [`Error::TimedOut`] if a cluster did not acknowledge the record in time.
    /// - [`Error::DeliveryUnknown`] if the record may have been written, and a retry could duplicate it. For example,
    ///   the partition was truncated or reopened before the record became durable.
    ///
    /// If the error is [retriable](crate::ErrorKind::Retriable), the record was not written and can be sent again.
    pub fn wait(self) -> Result<RecordMetadata> {
        self.report(self.batch.queue.sender.wait(&self.batch))
    }

    /// Like [`Self::wait`], but returns `None` if the record is not acknowledged within `timeout`.
    ///
    /// `None` is not a failure. The producer keeps trying to deliver the record, so sending it again would duplicate
    /// it. Wait on this delivery again instead.
    ///
    /// In a standalone log, the append and the sync run on a helper thread of the producer, which serves one call at a
    /// time. If the log has no [background threads](crate::LogBuilder::background_threads), or the thread cannot be
    /// started, the caller does that work and the timeout has no effect.
    #[must_use = "the record may have failed, or may still be in flight"]
    pub fn wait_timeout(&self, timeout: Duration) -> Option<Result<RecordMetadata>> {
        if let Some(result) = self.try_wait() {
            return Some(result);
        }
        let result = self.batch.queue.sender.wait_timeout(&self.batch, timeout)?;
        Some(self.report(result))
    }

    /// Returns the result of [`Self::wait`] if it is available without appending, syncing or blocking.
    #[must_use]
    pub fn try_wait(&self) -> Option<Result<RecordMetadata>> {
        let result = self.batch.queue.sender.try_wait(&self.batch)?;
        Some(self.report(result))
    }

    /// Passes a copy of this delivery to `callback` on the producer's thread, once the batch has a result.
    /// [`Self::wait`] can then block only for a sync.
    pub(super) fn on_complete(&self, callback: impl FnOnce(Self) + Send + 'static) {
        let delivery = Self::new(Arc::clone(&self.batch), self.index, self.timestamp);
        self.batch.on_complete(Box::new(move || callback(delivery)));
    }

    /// Makes an async producer's thread flush the record's batch.
    pub(super) fn request_flush(&self) -> Result<()> {
        self.batch.request_flush()
    }

    /// Converts the batch's result into the one that the application receives.
    fn report(&self, result: Result<Acknowledgement>) -> Result<RecordMetadata> {
        if result.is_err() {
            self.batch.queue.context.mark_failures_seen();
        } else {
            self.batch.queue.record_acknowledgement(self.batch.id);
        }
        result.map(|position| self.metadata(position))
    }

    fn metadata(&self, position: Acknowledgement) -> RecordMetadata {
        RecordMetadata {
            partition: self.partition(),
            offset: position.base_offset.plus(self.index.into()),
            timestamp: position.append_time.unwrap_or(self.timestamp),
        }
    }

    /// Returns the error if the record's batch was rejected as too large.
    pub(super) fn size_error(&self) -> Option<Error> {
        match self.batch.result() {
            Some(Err(error)) if is_too_large(error) => Some(error.clone()),
            _ => None,
        }
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("partition", &self.partition())
            .field("index", &self.index)
            .field("result", &self.batch.result())
            .finish_non_exhaustive()
    }
}

/// The [`Delivery`] of a record in a [`Transaction`](super::Transaction).
///
/// It can be ignored without a warning, because the commit fails if the record does.
#[derive(Debug)]
pub struct TransactionDelivery(pub(super) Delivery);

impl TransactionDelivery {
    /// Blocks until the record is written, like [`Delivery::wait`]. The transaction can still be aborted afterwards.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Delivery::wait`]. The transaction can then only be aborted.
    pub fn wait(self) -> Result<RecordMetadata> {
        self.0.wait()
    }
}

impl Deref for TransactionDelivery {
    type Target = Delivery;

    fn deref(&self) -> &Delivery {
        &self.0
    }
}

impl From<TransactionDelivery> for Delivery {
    fn from(delivery: TransactionDelivery) -> Self {
        delivery.0
    }
}
