//! Makes sends wait while the network is behind with their partition.
//!
//! The limit on buffer memory is not enough. At 2 Mbit/s, the default 32 MiB take 134 s to send. The default delivery
//! timeout is 120 s, so the last batches would fail although the network works.

use std::sync::Arc;
use std::time::Duration;

use super::builder::BufferFullPolicy;
use crate::error::Result;
use crate::node::produce::PartitionSender;
use crate::runtime::scheduler::Scheduler;

/// An overload can also end without a notification, through time or the progress of other partitions.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A partition for which more is queued than the network will carry soon.
pub(super) struct Overload(pub(super) Arc<dyn PartitionSender>);

impl Overload {
    /// Blocks until the overload ends, for as long as `policy` allows. Returns the policy for the rest of the send.
    /// A timeout is no error, because the record may still fit in the buffer memory.
    #[cold]
    pub(super) fn wait(self, scheduler: &Arc<Scheduler>, policy: BufferFullPolicy) -> Result<BufferFullPolicy> {
        let BufferFullPolicy::Block(timeout) = policy else { return Ok(policy) };
        scheduler.block_on(self.until_ended(scheduler, timeout)).map(BufferFullPolicy::Block)
    }

    /// Like [`Self::wait`], for an async producer.
    #[cfg(feature = "async")]
    pub(super) async fn wait_async(
        self,
        scheduler: &Arc<Scheduler>,
        policy: BufferFullPolicy,
    ) -> Result<BufferFullPolicy> {
        let BufferFullPolicy::Block(timeout) = policy else { return Ok(policy) };
        scheduler.run_for_client(self.until_ended(scheduler, timeout)).await.map(BufferFullPolicy::Block)
    }

    /// The future returns the part of `timeout` that is left.
    fn until_ended(self, scheduler: &Scheduler, timeout: Duration) -> impl Future<Output = Duration> + use<> {
        let Self(sender) = self;
        let executor = Arc::clone(scheduler.executor());
        let deadline = executor.now().after(timeout);
        async move {
            while sender.is_overloaded() && executor.now() < deadline {
                let next_check = executor.now().after(CHECK_INTERVAL).min(deadline);
                executor.timeout_at(next_check, sender.progressed().until_true(|| !sender.is_overloaded())).await;
            }
            deadline.since(executor.now())
        }
    }
}
