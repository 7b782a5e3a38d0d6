//! An appender for `async` code.

use std::fmt;

use super::{Appender, AppenderBuilder, max_batch_size};
use crate::error::{Error, Result};
use crate::producer::Producer;
use crate::producer::async_producer::{AsyncProducer, DeliveryFuture};
use crate::producer::builder::BufferFullPolicy;
use crate::record::builder::Record;
use crate::runtime::clients::yield_point::yield_if_due;
use crate::types::Offset;

impl AppenderBuilder {
    /// Opens an appender for `async` code, and starts its thread.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the log has no
    /// [background threads](crate::LogBuilder::background_threads), [`Error::Io`] if the thread cannot be started, or
    /// any error of [`Self::open`].
    ///
    /// # Cancellation safety
    ///
    /// If the future is dropped, the takeover may still end earlier appenders, but none that this log opens later.
    pub async fn open_async(self) -> Result<AsyncAppender> {
        yield_if_due().await;
        let thread = Producer::start_thread(&self.producer.node)?;
        let turn = self.take_turn()?;
        turn.block_later_calls();
        let _cancel = turn.cancel_on_drop();
        let appender = thread.call(move |()| self.open_in(&turn)).await?;
        let producer = AsyncProducer::new(appender.producer.clone(), thread);
        Ok(AsyncAppender { appender, producer })
    }
}

/// An [`Appender`] that returns futures, created by [`AppenderBuilder::open_async`]. Like an [`AsyncProducer`], it
/// works on any executor, and does its I/O on one thread of its own.
pub struct AsyncAppender {
    appender: Appender,
    producer: AsyncProducer,
}

impl fmt::Debug for AsyncAppender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncAppender").field("appender", &self.appender).finish_non_exhaustive()
    }
}

impl AsyncAppender {
    /// Returns the offset at which the next batch must start, like [`Appender::next_offset`].
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.appender.next_offset()
    }

    /// Appends `records` atomically, like [`Appender::append`], and returns a future for its acknowledgement.
    /// The call itself waits only if earlier batches have used up the memory, or are waiting for a slow link.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Appender::append`].
    ///
    /// # Cancellation safety
    ///
    /// The batch is accepted by the poll that returns `Ok`. If the future is dropped earlier, it is not sent.
    pub async fn append(&mut self, records: &[Record<'_>]) -> Result<DeliveryFuture> {
        yield_if_due().await;
        let context = &self.appender.producer.context;
        let deadline = context.node.clock().monotonic().after(context.config.delivery_timeout);
        let mut route = self.appender.route()?;
        if let Some(overload) = route.queue(self.appender.partition.partition)?.sender.overload() {
            overload.wait_async(context.node.scheduler(), context.config.buffer_full_policy).await?;
            route = self.appender.route()?;
        }
        let mut result = self.appender.append_with_policy(&route, records, BufferFullPolicy::Fail, None);
        if let Err(Error::BufferExhausted { limit }) = result {
            let bytes = max_batch_size(records).min(limit as u64);
            let reservation = self.producer.reserve_memory(bytes, deadline).await?;
            route = self.appender.route()?;
            result = self.appender.append_with_policy(&route, records, BufferFullPolicy::Fail, reservation);
        }
        result.map(DeliveryFuture::new)
    }
}
