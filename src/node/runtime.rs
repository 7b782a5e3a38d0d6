//! The runtime shared by the group and transaction coordinators.
//!
//! Each [`CoordinatorKind`] has a state topic. Each of its partitions has one state machine (a shard), kept in a
//! mutex-protected context. A group id or transactional id hashes to one context ([`CoordinatorRuntime::context_for`]).
//!
//! The runtime has no threads. A caller that needs a reply waits for the shard's pending writes itself, while other
//! callers sleep. Once it has its reply, it wakes another caller to take over, so no thread works longer than its own
//! request takes. The flush threads sync the writes that no caller waits for, and the timer thread polls them.
//!
//! Each context reports its deadline with [`CoordinatorRuntime::schedule_context`]. At the earliest one, the timer
//! thread services all contexts of that kind and schedules them again.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::completion::Completion;
use super::controller_client::ControllerClient;
use super::environment::Environment;
use super::local_topics::{LocalTopics, Topic};
use super::next_deadline::NextDeadline;
use super::scheduler::{COMPLETION_POLL_INTERVAL, Scheduler};
use super::shard_driver::{Input, PendingWrite, Responder, ShardDriver};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::{CleanupPolicy, TopicConfig};
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::state_machine::CoordinatorShard;
use crate::state_machine::partition_for::partition_for;
use crate::sync::Mutex;

/// The delay before a failed load is retried.
const RELOAD_BACKOFF: Duration = Duration::from_millis(100);
/// Kafka's default for `offsets.topic.segment.bytes` and `transaction.state.log.segment.bytes`.
const SEGMENT_BYTES: u32 = 100 << 20;

/// Creates, finds, drives and schedules the contexts of one kind of coordinator.
pub(super) struct CoordinatorRuntime<K> {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    topics: Arc<LocalTopics>,
    controller: Arc<ControllerClient>,
    /// Indexed by partition. Unset until the state topic exists.
    contexts: OnceLock<Vec<Mutex<K>>>,
    /// The earliest deadline of any context.
    next_deadline: NextDeadline,
}

impl<K: CoordinatorKind> CoordinatorRuntime<K> {
    pub(super) fn new(
        env: Arc<Environment>,
        scheduler: Arc<Scheduler>,
        topics: Arc<LocalTopics>,
        controller: Arc<ControllerClient>,
    ) -> Self {
        Self { env, scheduler, topics, controller, contexts: OnceLock::new(), next_deadline: NextDeadline::never() }
    }

    pub(super) fn contexts(&self) -> &[Mutex<K>] {
        self.contexts.get().map_or(&[], Vec::as_slice)
    }

    /// Returns the context that owns `key`, or `None` if the contexts have not been created.
    pub(super) fn context_for(&self, key: &str) -> Option<&Mutex<K>> {
        let contexts = self.contexts();
        contexts.get(shard_index(key, contexts.len()) as usize)
    }

    /// Returns the coordinator's state topic, creating it if necessary.
    pub(super) fn ensure_state_topic(&self) -> Result<Arc<Topic>> {
        if let Ok(topic) = self.topics.get(K::TOPIC) {
            return Ok(topic);
        }
        let config = TopicConfig::new().partitions(K::PARTITIONS).cleanup_policy(CleanupPolicy::Compact);
        let config = config.segment_bytes(SEGMENT_BYTES).max_message_bytes(K::MAX_MESSAGE_BYTES);
        let deadline =
            self.env.clock().monotonic().after(self.env.cluster().map(|c| c.api_timeout).unwrap_or_default());
        self.scheduler.block_on(self.controller.ensure_internal_topic(K::TOPIC, config, deadline))??;
        self.topics.get(K::TOPIC)
    }

    /// Returns the coordinator's contexts, creating the state topic if necessary.
    pub(super) fn ensure_contexts(&self) -> Result<&[Mutex<K>]> {
        self.env.check_open()?;
        match self.contexts() {
            [] => Ok(self.get_or_init(&*self.ensure_state_topic()?)),
            contexts => Ok(contexts),
        }
    }

    /// Returns the coordinator's contexts, or none if the state topic does not exist. Also works during shutdown.
    pub(super) fn existing_contexts(&self) -> &[Mutex<K>] {
        match (self.contexts(), self.topics.snapshot().get(K::TOPIC)) {
            ([], Some(topic)) => self.get_or_init(topic),
            (contexts, _) => contexts,
        }
    }

    /// Returns the context that owns `key`, creating the state topic if necessary.
    pub(super) fn ensure_context_for(&self, key: &str) -> Result<&Mutex<K>> {
        self.ensure_contexts()?;
        self.context_for(key).ok_or(Error::Internal("the coordinator has not started"))
    }

    /// Calls [`Self::drive_until_complete`] and then schedules the context's remaining work.
    pub(super) fn drive_and_schedule<T>(&self, context: &Mutex<K>, completion: &Completion<T>) {
        self.drive_until_complete(context, completion);
        self.schedule_context(context);
    }

    /// Reports the context's current deadline to the scheduler.
    pub(super) fn schedule_context(&self, context: &Mutex<K>) {
        let deadline = context.lock().deadline(self.env.now());
        self.schedule(deadline);
    }

    /// Ensures that the scheduler services the runtime no later than `deadline`.
    pub(super) fn schedule(&self, deadline: Option<MonotonicTime>) {
        if deadline.is_some_and(|deadline| self.next_deadline.schedule(deadline)) {
            self.scheduler.wake();
        }
    }

    /// Returns the earliest deadline of any context.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        self.next_deadline.get()
    }

    /// Returns `true` if the deadline has passed. The caller must then service and schedule every context.
    pub(super) fn clear_expired_deadline(&self, now: MonotonicTime) -> bool {
        self.next_deadline.clear_if_expired(now)
    }

    /// Blocks until `completion` has a value, without taking it. Meanwhile, completes any pending writes that no
    /// other thread has taken.
    pub(super) fn drive_until_complete<T>(&self, context: &Mutex<K>, completion: &Completion<T>) {
        completion.mark_awaited();
        while !completion.is_complete() {
            if !self.drive_one_write(context) {
                completion.park();
            }
        }
        wake_next_waiter(context);
    }

    /// Waits for one pending write, outside the lock, and reports its result. Returns `false` if there was none.
    pub(super) fn drive_one_write(&self, context: &Mutex<K>) -> bool {
        let write = {
            let mut guard = context.lock();
            let Some(write) = guard.inner_mut().pending_writes.pop() else { return false };
            (write, guard.inner_mut().driver.partition().clone())
        };
        let (PendingWrite { token, ticket }, partition) = write;
        let result = partition.wait_durable(ticket);
        context.lock().inner_mut().step(self.env.now(), Input::WriteDone(token, result));
        true
    }

    fn get_or_init(&self, topic: &Topic) -> &[Mutex<K>] {
        let new_driver = |partition: &Partition| ShardDriver::new(partition.clone(), Arc::clone(self.env.clock()));
        let new_context = |partition| {
            Mutex::new(K::new(CoordinatorContext { driver: new_driver(partition), pending_writes: Vec::new() }))
        };
        self.contexts.get_or_init(|| topic.local_partitions().map(new_context).collect())
    }
}

/// A [`CoordinatorContext`] extended with the state specific to the group or transaction coordinator.
pub(super) trait CoordinatorKind: Sized {
    type Shard: CoordinatorShard<Reply = Result<Self::Reply>> + Default;
    type Reply;

    /// The name of the state topic.
    const TOPIC: &'static str;
    /// The partition count that the state topic is created with.
    const PARTITIONS: u32;
    const MAX_MESSAGE_BYTES: u32;

    fn new(inner: CoordinatorContext<Self::Shard, Self::Reply>) -> Self;

    /// Returns the next time at which this context must be serviced.
    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime>;

    fn inner_mut(&mut self) -> &mut CoordinatorContext<Self::Shard, Self::Reply>;
}

/// One coordinator shard and its writes that are not durable yet.
#[derive(Debug)]
pub(super) struct CoordinatorContext<M: CoordinatorShard<Reply = Result<R>>, R> {
    pub(super) driver: ShardDriver<M, R>,
    pending_writes: Vec<PendingWrite>,
}

impl<M: CoordinatorShard<Reply = Result<R>> + Default, R> CoordinatorContext<M, R> {
    /// Processes one input and queues the resulting writes.
    pub(super) fn step(&mut self, now: ClockReading, input: Input<M::Command, R>) {
        let writes = self.driver.step(now, input);
        self.pending_writes.extend(writes);
    }

    /// Submits a command without waiting for its reply.
    pub(super) fn submit_detached(&mut self, now: ClockReading, command: M::Command) -> Responder<R> {
        let responder = Responder::new(Completion::new());
        self.step(now, Input::Command(command, Responder::clone(&responder)));
        responder
    }

    /// Loads the shard if it has records but is not loaded, for example after a write failure. The shard's actions and
    /// timeouts must proceed even if no request arrives.
    pub(super) fn reload(&mut self, now: ClockReading) {
        if self.driver.needs_load() {
            self.step(now, Input::Load);
        }
    }

    /// Completes the pending writes whose result is known, without blocking.
    pub(super) fn poll_writes(&mut self, now: ClockReading) {
        for write in std::mem::take(&mut self.pending_writes) {
            match self.driver.partition().poll_durable(write.ticket) {
                Some(result) => self.step(now, Input::WriteDone(write.token, result)),
                None => self.pending_writes.push(write),
            }
        }
    }

    pub(super) fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        let next_poll = (!self.pending_writes.is_empty()).then(|| now.monotonic.after(COMPLETION_POLL_INTERVAL));
        let next_reload = self.driver.needs_load().then(|| now.monotonic.after(RELOAD_BACKOFF));
        next_poll.into_iter().chain(next_reload).chain(self.driver.deadline()).min()
    }
}

/// Returns the index of the state topic partition that owns `key`.
pub(super) fn shard_index(key: &str, partition_count: usize) -> u32 {
    partition_for(key, u32::try_from(partition_count).unwrap_or(u32::MAX))
}

/// Wakes another waiting thread to take over the remaining writes.
fn wake_next_waiter<K: CoordinatorKind>(context: &Mutex<K>) {
    let mut context = context.lock();
    let CoordinatorContext { driver, pending_writes } = context.inner_mut();
    if !pending_writes.is_empty() {
        driver.wake_one_waiter();
    }
}
