//! Makes sends wait while the network is behind with their topic.
//!
//! The buffer memory alone is no such limit. At 2 Mbit/s, it takes longer than the delivery timeout to drain.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::builder::BufferFullPolicy;
use crate::error::Result;
use crate::log::produce::PartitionSender;
use crate::log::runtime::scheduler::Scheduler;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// An overload can also end without a notification, through time or the progress of other partitions.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct BackPressure {
    scheduler: Arc<Scheduler>,
    /// For each topic, the partition that was last found to be overloaded.
    overloaded: Mutex<SortedMap<String, Weak<dyn PartitionSender>>>,
    /// Whether `overloaded` has entries, so that most sends need no lock.
    is_active: AtomicBool,
}

impl BackPressure {
    pub(super) fn new(scheduler: &Arc<Scheduler>) -> Self {
        Self { scheduler: Arc::clone(scheduler), overloaded: Mutex::default(), is_active: AtomicBool::new(false) }
    }

    /// Checks a partition of `topic` that has been given another batch.
    pub(super) fn update(&self, topic: &str, sender: &Arc<dyn PartitionSender>) {
        if sender.is_overloaded() {
            let mut overloaded = self.overloaded.lock();
            overloaded.insert(topic.to_owned(), Arc::downgrade(sender));
            self.is_active.store(true, Ordering::Relaxed);
        }
    }

    /// Blocks while `topic` is overloaded, for as long as `policy` allows. Returns the policy for the rest of the send.
    /// A timeout is no error, because the record may still fit in the buffer memory.
    #[inline]
    pub(super) fn wait(&self, topic: &str, policy: BufferFullPolicy) -> Result<BufferFullPolicy> {
        match self.relief(topic, policy) {
            Some(relief) => self.scheduler.block_on(relief),
            None => Ok(policy),
        }
    }

    /// Like [`Self::wait`], for an async producer.
    #[cfg(feature = "async")]
    pub(super) async fn wait_async(&self, topic: &str, policy: BufferFullPolicy) -> Result<BufferFullPolicy> {
        match self.relief(topic, policy) {
            Some(relief) => self.scheduler.run_for_client(relief).await,
            None => Ok(policy),
        }
    }

    #[inline]
    fn relief(&self, topic: &str, policy: BufferFullPolicy) -> Option<impl Future<Output = BufferFullPolicy> + use<>> {
        if !self.is_active.load(Ordering::Relaxed) {
            return None;
        }
        let BufferFullPolicy::Block(timeout) = policy else { return None };
        let sender = self.overloaded_sender(topic)?;
        let executor = Arc::clone(self.scheduler.executor());
        let deadline = executor.now().after(timeout);
        Some(async move {
            while sender.is_overloaded() && executor.now() < deadline {
                let next_check = executor.now().after(CHECK_INTERVAL).min(deadline);
                executor.timeout_at(next_check, sender.progressed().until_true(|| !sender.is_overloaded())).await;
            }
            BufferFullPolicy::Block(deadline.since(executor.now()))
        })
    }

    /// Forgets the overloads that have ended, and returns the one of `topic`.
    #[cold]
    fn overloaded_sender(&self, topic: &str) -> Option<Arc<dyn PartitionSender>> {
        let mut overloaded = self.overloaded.lock();
        overloaded.retain(|_, sender| sender.upgrade().is_some_and(|sender| sender.is_overloaded()));
        self.is_active.store(!overloaded.is_empty(), Ordering::Relaxed);
        overloaded.get(topic)?.upgrade()
    }
}
