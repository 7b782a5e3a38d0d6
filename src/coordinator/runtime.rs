//! The runtime shared by the group and transaction coordinators.
//!
//! Each [`CoordinatorKind`] stores its state in a *state topic*: `__consumer_offsets` or `__transaction_state`.
//!
//! - A *shard* is the state machine for one partition of that topic. It is *loaded* by replaying the partition.
//! - A [`ShardDriver`] passes commands to a shard, and appends the resulting records to the partition.
//! - A *context* holds one driver behind a mutex. Each group id or transactional id hashes to one context.
//!
//! In a standalone log, a caller that needs a reply syncs the shard's pending writes itself, with a
//! [`StandaloneSyncer`]. The flush threads sync the writes that no caller waits for, and the timer thread checks
//! whether those writes have completed.
//!
//! In a cluster, each context has a [`ShardTask`]. It keeps the shard loaded while this node leads the partition with
//! enough in-sync replicas, and completes the writes as the high watermark advances.
//!
//! A context's *deadline* is the next time at which it must check a write, retry a load or fire a timer. Each context
//! reports its deadline with [`CoordinatorRuntime::schedule_context`]. At the earliest deadline, the timer thread
//! services all contexts of that kind and schedules them again.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::context::{CoordinatorContext, CoordinatorKind, RELOAD_BACKOFF};
use super::shard_driver::{ShardDriver, check_can_commit};
use super::shard_loader::load_shard;
use super::shard_source::ShardSource;
use super::standalone_syncer::StandaloneSyncer;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::CorruptionPolicy;
use crate::controller::client::ControllerClient;
use crate::directory::base_components::BaseComponents;
use crate::directory::leader::{Leader, LeaderCall};
use crate::directory::local_topics::{LocalTopics, Target, Topic};
use crate::directory::log_cleaner::LogCleaner;
use crate::directory::replica::Replica;
use crate::error::{Error, OtherError, Result};
use crate::metadata::internal_topics::internal_topic_config;
use crate::runtime::background_errors::report_error;
use crate::runtime::completion::Completion;
use crate::runtime::environment::Environment;
use crate::runtime::executor::race;
use crate::runtime::next_deadline::NextDeadline;
use crate::runtime::scheduler::Scheduler;
use crate::state_machine::partition_for::partition_for;
use crate::types::LeaderEpoch;
use crate::util::sync::{Mutex, Notify};
use crate::util::trace::Subject as _;

/// Creates, finds, drives and schedules the contexts of one kind of coordinator.
pub(crate) struct CoordinatorRuntime<K> {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    topics: Arc<LocalTopics>,
    cleaner: Arc<LogCleaner>,
    corruption_policy: CorruptionPolicy,
    controller: Arc<ControllerClient>,
    /// Indexed by partition. Unset until the state topic exists.
    contexts: OnceLock<Vec<Mutex<K>>>,
    /// The earliest deadline of any context.
    next_deadline: NextDeadline,
}

impl<K: CoordinatorKind> CoordinatorRuntime<K> {
    pub(crate) fn new(base: &BaseComponents, controller: Arc<ControllerClient>) -> Arc<Self> {
        Arc::new(Self {
            env: Arc::clone(&base.env),
            scheduler: Arc::clone(&base.scheduler),
            topics: Arc::clone(base.log_manager.topics()),
            cleaner: Arc::clone(base.log_manager.cleaner()),
            corruption_policy: base.log_manager.corruption_policy(),
            controller,
            contexts: OnceLock::new(),
            next_deadline: NextDeadline::never(),
        })
    }

    /// In a cluster, spawns a [`ShardTask`] for each partition of the state topic, once that topic exists. Calls
    /// `on_change` after a shard is loaded or unloaded, and whenever its writes may have been committed. The call runs
    /// on the executor, with no locks held.
    pub(crate) fn start_shards(self: &Arc<Self>, on_change: impl Fn(&Mutex<K>) + Send + Sync + 'static) {
        let runtime = Arc::clone(self);
        let on_change: ChangeListener<K> = Arc::new(on_change);
        let start = async move {
            let topic = runtime.topics.changed().until(|| runtime.topics.get(K::TOPIC).ok()).await;
            let shard_count = runtime.get_or_init(&topic).len();
            for index in (0..).take(shard_count) {
                let task = ShardTask { runtime: Arc::clone(&runtime), index, on_change: Arc::clone(&on_change) };
                runtime.scheduler.executor().spawn(task.run()).detach();
            }
        };
        self.scheduler.executor().spawn(start).detach();
    }

    // The contexts are *initialized* once, after the state topic exists. That loads no shard. The next seven methods
    // differ in what they do until then:
    //
    // - `contexts_if_initialized` and `context_for` change nothing, and find no context.
    // - `contexts_if_topic_exists`, `local_context` and `context_at` initialize the contexts if this node knows the
    //   state topic. They never create the topic.
    // - `ensure_contexts` and `ensure_context_for` also create the topic if necessary, and block until it exists.

    /// Returns the contexts, or an empty slice if they have not been initialized. Does not initialize them, even if the
    /// state topic exists.
    pub(crate) fn contexts_if_initialized(&self) -> &[Mutex<K>] {
        match self.contexts.get() {
            Some(contexts) => contexts,
            None => &[],
        }
    }

    /// Returns the context that owns `key`, or `None` if the contexts have not been initialized. Does not initialize
    /// them.
    pub(crate) fn context_for(&self, key: &str) -> Option<&Mutex<K>> {
        let contexts = self.contexts_if_initialized();
        contexts.get(shard_index(key, contexts.len()) as usize)
    }

    /// Returns the contexts, initializing them on first use, or an empty slice if the state topic does not exist. Also
    /// works during shutdown.
    pub(crate) fn contexts_if_topic_exists(&self) -> &[Mutex<K>] {
        let contexts = self.contexts_if_initialized();
        if contexts.is_empty()
            && let Some(topic) = self.topics.snapshot().get(K::TOPIC)
        {
            return self.get_or_init(topic);
        }
        contexts
    }

    /// Returns the context that owns `key`, initializing the contexts on first use. Returns a retriable error if this
    /// node does not know the state topic yet.
    pub(crate) fn local_context(&self, key: &str) -> Result<&Mutex<K>> {
        let contexts = self.contexts_if_topic_exists();
        // Without the topic, use its future partition count, so that the error names the right partition.
        let count = if contexts.is_empty() { K::partition_count(self.env.cluster()) as usize } else { contexts.len() };
        self.context_at(shard_index(key, count))
    }

    /// Like [`Self::local_context`], for a partition of the state topic. Also fails if there is no such partition.
    pub(crate) fn context_at(&self, index: u32) -> Result<&Mutex<K>> {
        self.contexts_if_topic_exists().get(index as usize).ok_or_else(|| not_coordinator::<K>(index))
    }

    /// Returns the contexts, creating the state topic and initializing them if necessary. Fails if the log is no longer
    /// open, or if the topic cannot be created.
    pub(crate) fn ensure_contexts(&self) -> Result<&[Mutex<K>]> {
        self.env.check_open()?;
        let contexts = self.contexts_if_initialized();
        if !contexts.is_empty() {
            return Ok(contexts);
        }
        let topic = self.ensure_state_topic()?;
        Ok(self.get_or_init(&topic))
    }

    /// Like [`Self::ensure_contexts`], but returns the context that owns `key`.
    pub(crate) fn ensure_context_for(&self, key: &str) -> Result<&Mutex<K>> {
        self.ensure_contexts()?;
        self.context_for(key).ok_or(Error::Internal { reason: "the coordinator has not started" })
    }

    /// Returns the coordinator's state topic, creating it if necessary.
    pub(crate) async fn state_topic(&self, deadline: MonotonicTime) -> Result<Arc<Topic>> {
        if let Ok(topic) = self.topics.get(K::TOPIC) {
            return Ok(topic);
        }
        let cluster = self.env.cluster();
        let config = internal_topic_config(K::TOPIC, cluster).partitions(K::partition_count(cluster));
        Box::pin(self.controller.ensure_internal_topic(K::TOPIC, config, deadline)).await?;
        self.topics.get(K::TOPIC)
    }

    /// Returns the coordinator's state topic, or `None` if no node has created it.
    pub(crate) async fn existing_state_topic(&self, deadline: MonotonicTime) -> Result<Option<Arc<Topic>>> {
        self.env.check_open()?;
        let find = || self.topics.snapshot().get(K::TOPIC).cloned();
        if find().is_none() {
            Box::pin(self.controller.sync_metadata(deadline)).await?;
        }
        Ok(find())
    }

    /// Blocks on [`Self::state_topic`].
    pub(crate) fn ensure_state_topic(&self) -> Result<Arc<Topic>> {
        self.scheduler.block_on(self.state_topic(self.env.api_deadline()))?
    }

    /// Like [`LeaderCall::run`] for a partition of the state topic, but also retries while its ISR is too small.
    pub(crate) async fn call_coordinator<T: Send, F: Future<Output = Result<T>> + Send>(
        &self,
        topic: &Topic,
        index: u32,
        deadline: MonotonicTime,
        mut attempt: impl FnMut(Leader) -> F + Send,
    ) -> Result<T> {
        let executor = self.scheduler.executor();
        let mut backoff = self.env.backoff();
        let mut previous_error = None;
        loop {
            let call = LeaderCall {
                env: &self.env,
                executor,
                topics: &self.topics,
                topic: topic.id,
                partition: index,
                deadline,
            };
            let mut error = match call.run(&mut attempt).await {
                Err(error) if is_isr_too_small(&error) => error,
                result => return result.map_err(|error| self.controller.name_outage(error)),
            };
            let delay = backoff.after_failure(self.env.event_fields(), "a request to a coordinator", &error);
            // Suppose that the first attempt appends its records and then loses a replica, and that the second is
            // rejected before it appends, because the ISR is too small. The second error says that nothing was written,
            // but the first attempt's records may still be committed. The first error therefore replaces the second.
            // Only an error about the ISR is replaced in this way. Any other error was returned above.
            if let Some(earlier @ Error::NotEnoughReplicasAfterAppend { .. }) = previous_error {
                error = earlier;
            }
            let retry_at = executor.now().after(delay);
            if retry_at >= deadline {
                return Err(self.controller.name_outage(error.at_deadline()));
            }
            previous_error = Some(error);
            executor.sleep_until(retry_at).await;
        }
    }

    pub(crate) fn executor(&self) -> &Arc<crate::runtime::executor::Executor> {
        self.scheduler.executor()
    }

    pub(crate) fn topics(&self) -> &LocalTopics {
        &self.topics
    }

    /// Waits for the reply to a request that was submitted to `context`, and returns it. A standalone log first syncs
    /// on the calling thread, as in [`Self::drive_and_schedule`].
    pub(crate) async fn complete<T>(&self, context: &Mutex<K>, completion: &Completion<T>) -> T {
        if self.env.cluster().is_none() {
            self.syncer(context).drive_until_complete(completion);
        }
        self.schedule_context(context);
        completion.wait_async().await
    }

    /// Waits until it is certain that no other node was the shard's coordinator at `time`, which must be in the past.
    /// Either the followers' fetches or the controller's current metadata can show that. A standalone log does not
    /// wait.
    pub(crate) async fn confirm_leadership(&self, context: &Mutex<K>, time: MonotonicTime) -> Result<()> {
        let executor = self.scheduler.executor();
        let load_count = context.lock().inner_mut().driver.load_count();
        let is_decided = || match self.last_confirmation(context, load_count) {
            Ok(Some(confirmed_at)) => confirmed_at >= time,
            // The leadership has not been confirmed at any time yet.
            Ok(None) => false,
            // The shard has been unloaded, so there is nothing left to confirm.
            Err(_) => true,
        };
        // No deadline is passed here, because the caller applies its own.
        self.controller.wait_for_confirmation(executor, MonotonicTime(u64::MAX), &is_decided).await;
        // Fail if the shard was unloaded during the wait.
        self.last_confirmation(context, load_count)?;
        Ok(())
    }

    /// Unloads the shard if it has become unavailable (see [`ShardDriver::unload_if_unavailable`]), and then returns:
    ///
    /// - `Ok(Some(time))`: the latest time at which this node is known to have led the shard's partition.
    /// - `Ok(None)`: the shard is still loaded, but there is no such time.
    /// - An error if the shard has not stayed loaded since its driver returned `load_count`. A `load_count` of `None`
    ///   means that the shard was not loaded then, and always gives an error.
    fn last_confirmation(&self, context: &Mutex<K>, load_count: Option<u64>) -> Result<Option<MonotonicTime>> {
        let mut context = context.lock();
        let driver = &mut context.inner_mut().driver;
        let confirmed_at =
            driver.replica().and_then(|replica| replica.leadership_confirmed_at(self.scheduler.executor().now()));
        driver.unload_if_unavailable();
        let is_still_loaded = match (load_count, driver.load_count()) {
            (Some(before), Some(current)) => before == current,
            (None, _) | (_, None) => false,
        };
        if is_still_loaded { Ok(confirmed_at) } else { Err(driver.unavailable_error()) }
    }

    /// Returns whether the controller's current metadata makes this node the leader of a partition of the state topic.
    /// Returns `false` if that cannot be confirmed within `timeout`.
    pub(crate) async fn is_elected(&self, index: u32, timeout: Duration) -> bool {
        let deadline = self.scheduler.executor().now().after(timeout);
        if Box::pin(self.controller.try_sync_metadata(deadline)).await.is_err() {
            return false;
        }
        let Ok(topic) = self.topics.get(K::TOPIC) else { return false };
        let Ok(route) = topic.route(index) else { return false };
        route.state.leader == Some(self.env.node_id())
    }

    /// In a standalone log, syncs the shard's writes on this thread until `completion` has a value. Then schedules the
    /// context's remaining work.
    ///
    /// Unlike [`Self::complete`], this leaves the reply in `completion`, and does not wait for it in a cluster.
    pub(crate) fn drive_and_schedule<T>(&self, context: &Mutex<K>, completion: &Completion<T>) {
        self.syncer(context).drive_until_complete(completion);
        self.schedule_context(context);
    }

    /// Reports the context's current deadline to the scheduler.
    pub(crate) fn schedule_context(&self, context: &Mutex<K>) {
        let deadline = context.lock().deadline(self.env.now());
        self.schedule(deadline);
    }

    /// Ensures that the scheduler services the runtime no later than `deadline`.
    pub(crate) fn schedule(&self, deadline: Option<MonotonicTime>) {
        let Some(deadline) = deadline else { return };
        let is_earliest = self.next_deadline.schedule(deadline);
        if is_earliest {
            self.scheduler.wake();
        }
    }

    /// Returns the earliest deadline of any context.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        self.next_deadline.get()
    }

    /// Returns `true` if the deadline has passed. The caller must then service and schedule every context.
    pub(crate) fn clear_expired_deadline(&self, now: MonotonicTime) -> bool {
        self.next_deadline.clear_if_expired(now)
    }

    /// Syncs the shard's pending writes on this thread, and replies to their requests. Returns `false` if there were
    /// none. Only for a standalone log.
    pub(crate) fn sync_pending_writes(&self, context: &Mutex<K>) -> bool {
        self.syncer(context).sync_pending_writes()
    }

    fn syncer<'a>(&'a self, context: &'a Mutex<K>) -> StandaloneSyncer<'a, K> {
        StandaloneSyncer { env: &self.env, context }
    }

    /// Unloads all shards and fails their pending requests.
    pub(crate) fn fail_all(&self, error: &Error) {
        for context in self.contexts_if_initialized() {
            context.lock().inner_mut().driver.fail(error);
        }
    }

    /// Returns the contexts. The first call creates one for each partition of the state topic, with no shard loaded.
    fn get_or_init(&self, topic: &Topic) -> &[Mutex<K>] {
        let new_context = |index| {
            let source = match topic.replica(index) {
                Ok(replica) if replica.is_standalone() => ShardSource::Standalone(Arc::clone(replica)),
                // In a cluster, every partition gets a context, whether or not this node has a replica of it.
                _ => ShardSource::cluster((K::TOPIC, index).into()),
            };
            let env = Arc::clone(&self.env);
            let cleaner = Arc::clone(&self.cleaner);
            let driver = ShardDriver::new(source, env, cleaner, self.corruption_policy);
            Mutex::new(K::new(CoordinatorContext { driver }))
        };
        self.contexts.get_or_init(|| (0..topic.partition_count()).map(new_context).collect())
    }
}

type ChangeListener<K> = Arc<dyn Fn(&Mutex<K>) + Send + Sync>;

/// Loads one shard in a cluster, completes its writes and unloads it.
struct ShardTask<K> {
    runtime: Arc<CoordinatorRuntime<K>>,
    index: u32,
    on_change: ChangeListener<K>,
}

impl<K: CoordinatorKind> ShardTask<K> {
    /// Waits until this node leads the partition, serves the shard until that leadership ends, and starts over.
    async fn run(self) {
        let topics_changed = self.runtime.topics.changed();
        loop {
            let (replica, epoch) = topics_changed.until(|| self.leadership()).await;
            let resigned = topics_changed.until_true(|| !self.is_leader(&replica, epoch));
            race(resigned, self.lead(&replica, epoch)).await;
            self.unload(&not_coordinator::<K>(self.index));
        }
    }

    fn context(&self) -> &Mutex<K> {
        &self.runtime.contexts_if_initialized()[self.index as usize]
    }

    /// Returns the replica and its epoch if the metadata names this node as the leader.
    fn leadership(&self) -> Option<(Arc<Replica>, LeaderEpoch)> {
        let topics = self.runtime.topics.snapshot();
        let route = topics.get(K::TOPIC)?.route(self.index).ok()?;
        let Target::Local(replica) = route.target() else { return None };
        Some((Arc::clone(replica), route.state.leader_epoch))
    }

    /// Returns `true` if the metadata still names `replica` as the leader in `epoch`.
    fn is_leader(&self, replica: &Arc<Replica>, epoch: LeaderEpoch) -> bool {
        let Some((current_replica, current_epoch)) = self.leadership() else { return false };
        Arc::ptr_eq(&current_replica, replica) && current_epoch == epoch
    }

    /// Keeps the shard loaded whenever the replica can commit records. Never returns.
    async fn lead(&self, replica: &Arc<Replica>, epoch: LeaderEpoch) {
        let executor = self.runtime.scheduler.executor();
        loop {
            self.wait_until_can_commit(replica, epoch).await;
            if let Some(queue) = replica.write_queue() {
                // An append of the unloaded shard may still be running, and the load must include it. The queue runs
                // its jobs in order, so an empty job waits for that append.
                queue.submit_or_run(|| ()).await;
            }
            let partition = replica.partition().clone();
            let policy = self.runtime.corruption_policy;
            match executor.run_scan(move || load_shard(&partition, policy)).await {
                Ok(loaded) => {
                    let unloaded = self.update(|context, now| {
                        context.driver.activate(now, Arc::clone(replica), epoch, loaded);
                        context.driver.unloaded().clone()
                    });
                    self.complete_writes_until_unloaded(replica, &unloaded).await;
                }
                Err(error) => {
                    report_error!(
                        self.runtime.env,
                        &error,
                        partition = replica.partition().name(),
                        "failed to load coordinator state"
                    );
                    self.unload(&error);
                }
            }
            executor.sleep(RELOAD_BACKOFF).await;
        }
    }

    /// Waits until the replica can commit records. Meanwhile, requests fail with the reason why it cannot.
    async fn wait_until_can_commit(&self, replica: &Arc<Replica>, epoch: LeaderEpoch) {
        let check = || {
            if let Err(error) = check_can_commit(replica, epoch) {
                self.unload(&error);
                return None;
            }
            Some(())
        };
        replica.changed().until(check).await;
    }

    /// Completes the committed writes whenever the replica changes. Returns once the shard is unloaded, either by this
    /// task or by a request, which fires `unloaded`.
    async fn complete_writes_until_unloaded(&self, replica: &Replica, unloaded: &Notify) {
        let complete_writes = replica.changed().until_true(|| {
            let is_loaded = self.poll_writes();
            !is_loaded
        });
        let unloaded_by_request = unloaded.until_true(|| !self.context().lock().inner_mut().driver.is_loaded());
        race(complete_writes, unloaded_by_request).await;
    }

    /// Completes the committed writes. Returns `true` if the shard is still loaded.
    fn poll_writes(&self) -> bool {
        self.update(|context, now| {
            context.poll_writes(now);
            context.driver.unload_if_unavailable();
            context.driver.is_loaded()
        })
    }

    fn unload(&self, reason: &Error) {
        self.update(|context, _| context.driver.fail(reason));
    }

    /// Runs `change` on the locked context. Then calls the coordinator's listener, and reschedules the context.
    fn update<T>(&self, change: impl FnOnce(&mut CoordinatorContext<K::Shard, K::Reply>, ClockReading) -> T) -> T {
        let context = self.context();
        let output = change(context.lock().inner_mut(), self.runtime.env.now());
        (self.on_change)(context);
        self.runtime.schedule_context(context);
        output
    }
}

/// Returns the index of the state topic partition that owns `key`.
pub(crate) fn shard_index(key: &str, partition_count: usize) -> u32 {
    partition_for(key, u32::try_from(partition_count).unwrap_or(u32::MAX))
}

const fn is_isr_too_small(error: &Error) -> bool {
    matches!(error, Error::NotEnoughReplicas { .. } | Error::NotEnoughReplicasAfterAppend { .. })
}

fn not_coordinator<K: CoordinatorKind>(index: u32) -> Error {
    Error::Other(OtherError::NotCoordinator { partition: (K::TOPIC, index).into() })
}
