//! [`CoordinatorContext`], one shard of a coordinator, and [`CoordinatorKind`], what each coordinator adds to it.

use std::time::Duration;

use super::shard_driver::{Input, Responder, ShardDriver};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::runtime::background_errors::ERROR_LIFETIME;
use crate::runtime::completion::Completion;
use crate::runtime::scheduler::COMPLETION_POLL_INTERVAL;
use crate::state_machine::CoordinatorShard;

/// The delay before a failed load is retried.
pub(super) const RELOAD_BACKOFF: Duration = Duration::from_millis(100);
const _: () = assert!(RELOAD_BACKOFF.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// A [`CoordinatorContext`] extended with the state specific to the group or transaction coordinator.
pub(crate) trait CoordinatorKind: Sized + Send + 'static {
    type Shard: CoordinatorShard<Reply = Result<Self::Reply>> + Default + Send;
    type Reply;

    /// The name of the state topic.
    const TOPIC: &'static str;

    /// Returns the partition count that the state topic is created with.
    fn partition_count(cluster: Option<&ClusterConfig>) -> u32;

    fn new(inner: CoordinatorContext<Self::Shard, Self::Reply>) -> Self;

    /// Returns the next time at which this context must be serviced.
    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime>;

    fn inner_mut(&mut self) -> &mut CoordinatorContext<Self::Shard, Self::Reply>;
}

/// One coordinator shard, with the operations that both kinds of coordinator need.
#[derive(Debug)]
pub(crate) struct CoordinatorContext<M: CoordinatorShard<Reply = Result<R>>, R> {
    pub(crate) driver: ShardDriver<M, R>,
}

impl<M: CoordinatorShard<Reply = Result<R>> + Default, R> CoordinatorContext<M, R> {
    /// Processes one input, without waiting for a commit.
    pub(crate) fn step(&mut self, now: ClockReading, input: Input<M::Command, R>) {
        self.driver.step(now, input);
    }

    /// Submits a command without waiting for its reply.
    pub(crate) fn submit_detached(&mut self, now: ClockReading, command: M::Command) -> Responder<R> {
        let responder = Responder::new(Completion::new());
        self.step(now, Input::Command(command, Responder::clone(&responder)));
        responder
    }

    /// In a standalone log, loads the shard if it has records but is not loaded, for example after a write failure. A
    /// request would load it too, but the shard's actions and timeouts must proceed even if no request arrives.
    pub(crate) fn reload(&mut self, now: ClockReading) {
        if self.driver.needs_load() {
            self.step(now, Input::Load);
        }
    }

    /// Completes the pending writes whose result is known, without blocking.
    pub(crate) fn poll_writes(&mut self, now: ClockReading) {
        self.step(now, Input::Poll);
    }

    /// Returns the earliest time at which a write must be polled, a load must be retried, or a shard timer expires.
    pub(crate) fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        let needs_poll = self.driver.is_standalone() && self.driver.has_pending_writes();
        let next_poll = needs_poll.then(|| now.monotonic.after(COMPLETION_POLL_INTERVAL));
        let next_reload = self.driver.needs_load().then(|| now.monotonic.after(RELOAD_BACKOFF));
        let mut next_timer = self.driver.deadline();
        if let Some(time) = &mut next_timer
            && self.driver.has_waiting_marker()
        {
            // No timer can run before the marker is written, so an expired one would make the scheduler spin.
            *time = now.monotonic.after(COMPLETION_POLL_INTERVAL).max(*time);
        }
        let deadlines = [next_poll, next_reload, next_timer];
        deadlines.into_iter().flatten().min()
    }
}
