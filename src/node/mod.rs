//! The runtime of a log: open partitions, the controller, the coordinators and background tasks.
//!
//! - Storage: `log_dir`, `log_manager`, `log_cleaner` and `retention_holds`.
//! - Cluster metadata: `controller`, `metadata_log`, `admin` and `producer_ids`.
//! - Coordinators: `group_coordinator` and `txn_coordinator`, built on `runtime`, `shard_driver` and `runner`.
//! - Startup, shutdown and background threads: `lifecycle` and `scheduler`.
//!
//! Clients look up topics with [`Node::topic`], register a [`ScheduledTask`] for timed work, and block in
//! [`Node::wait`].
//!
//! Lock order: `producer_ids`, `admin_lock`, `controller`, then a partition. None of these is held while calling into a
//! client.

mod admin;
mod completion;
mod controller;
mod group_coordinator;
mod groups;
mod lifecycle;
mod log_cleaner;
mod log_dir;
mod log_manager;
mod membership;
mod metadata_log;
mod metrics;
mod next_deadline;
mod producer_ids;
mod retention_holds;
mod runner;
mod runtime;
mod scheduler;
mod shard_driver;
mod shard_loader;
mod txn_coordinator;
mod txn_markers;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::ThreadId;

use crate::clock::{Clock, ClockReading, MonotonicTime};
use crate::config::TopicConfig;
use crate::controller::MetadataImage;
use crate::error::{CloseReason, Error, Result};
use crate::partition::{OffsetCheckpoints, Partition};
use crate::random::Random;
use crate::sync::{self, ArcCell, Event, Mutex, MutexGuard, Signal};
use crate::types::{NodeId, TopicId, TopicPartition};

pub(crate) use groups::PendingOffsetCommit;
pub(crate) use lifecycle::NodeOptions;
pub(crate) use membership::MembershipManager;
pub(crate) use retention_holds::{HeldGroupOffsets, RetentionLoss, RetentionLossQueue};

use controller::QuorumController;
use group_coordinator::GroupCoordinator;
use log_cleaner::LogCleaner;
use log_dir::LogDir;
use metrics::MetricsState;
use producer_ids::ProducerIdManager;
use retention_holds::RetentionLossSubscribers;
use runtime::CoordinatorRuntime;
use scheduler::{BackgroundThreads, FlushQueue, LastRuns, PartitionFlusher, TimerWaker};
use txn_coordinator::TransactionContext;

/// A topic and its open partitions.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: Arc<str>,
    pub(crate) id: TopicId,
    pub(crate) config: TopicConfig,
    /// All partitions, in index order.
    pub(crate) partitions: Vec<Partition>,
}

impl Topic {
    /// Returns a partition, or [`Error::UnknownPartition`] if `index` is out of range.
    pub(crate) fn partition(&self, index: u32) -> Result<&Partition> {
        self.partitions.get(index as usize).ok_or_else(|| Error::UnknownPartition {
            topic: self.name.to_string(),
            partition: index,
            partitions: u32::try_from(self.partitions.len()).unwrap_or(u32::MAX),
        })
    }
}

/// All topics, by name.
pub(crate) type Topics = BTreeMap<Arc<str>, Arc<Topic>>;

/// Maps topic ids to names.
pub(crate) struct TopicNames<'t>(BTreeMap<TopicId, &'t str>);

impl<'t> TopicNames<'t> {
    pub(crate) fn new(topics: &'t Topics) -> Self {
        Self(topics.values().map(|topic| (topic.id, &*topic.name)).collect())
    }

    /// Replaces topic ids with names, omitting the partitions of unknown topics.
    pub(crate) fn resolve(&self, partitions: impl Iterator<Item = (TopicId, u32)>) -> BTreeSet<TopicPartition> {
        let name = |(id, partition)| Some(TopicPartition { topic: (*self.0.get(&id)?).to_owned(), partition });
        partitions.filter_map(name).collect()
    }
}

/// A task that the scheduler runs at its deadline.
pub(crate) trait ScheduledTask: Send + Sync {
    /// Returns the next time to run, or `None` if idle. The task must call [`Node::wake_scheduler`] whenever this
    /// becomes earlier.
    fn deadline(&self) -> Option<MonotonicTime>;

    /// Runs the task. It must not block on other nodes or on readers.
    fn run(&self, now: ClockReading);

    /// Flushes pending work at shutdown. Later client calls must return [`Error::Closed`].
    fn close(&self);
}

/// The state shared by a log and all its clients.
pub(crate) struct Node {
    clock: Arc<dyn Clock>,
    log_dir: LogDir,
    checkpoints: Arc<OffsetCheckpoints>,
    id: NodeId,
    background_threads: bool,
    random: Mutex<Random>,
    controller: Mutex<QuorumController>,
    metadata_partition: Partition,
    /// The committed cluster metadata.
    image: Arc<ArcCell<MetadataImage>>,
    /// Serializes changes to the log directory by admin commands, maintenance and shutdown.
    admin_lock: Mutex<()>,
    /// Held for the duration of [`Node::close`].
    close_lock: Mutex<()>,
    /// The image that the local partitions match, or `None` if the last reconciliation failed.
    reconciled_image: Mutex<Option<sync::Arc<MetadataImage>>>,
    topics: ArcCell<Topics>,
    producer_ids: Mutex<ProducerIdManager>,
    txn_runtime: CoordinatorRuntime<TransactionContext>,
    group_coordinator: GroupCoordinator,
    /// Incremented whenever `topics` changes.
    topics_version: AtomicU64,
    changed: Event,
    scheduled_tasks: Mutex<Vec<Weak<dyn ScheduledTask>>>,
    flush_queue: FlushQueue,
    cleaner: LogCleaner,
    loss_subscribers: RetentionLossSubscribers,
    metrics: MetricsState,
    timer_waker: TimerWaker,
    last_runs: Mutex<LastRuns>,
    threads: Mutex<Option<BackgroundThreads>>,
    /// The ids of the background threads.
    thread_ids: OnceLock<Vec<ThreadId>>,
    stopping: AtomicBool,
    closed: OnceLock<CloseReason>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("directory", &self.log_dir.directory).finish_non_exhaustive()
    }
}

impl Node {
    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.log_dir.directory
    }

    /// Returns a seed for a new random number generator.
    pub(crate) fn next_seed(&self) -> u64 {
        self.random.lock().below(u64::MAX)
    }

    /// Returns a snapshot of a topic. Callers that cache it must refresh it when [`Self::topics_version`] changes.
    pub(crate) fn topic(&self, name: &str) -> Result<Arc<Topic>> {
        self.check_open()?;
        let unknown = || Error::UnknownTopic { name: name.to_owned() };
        self.topics.load().get(name).cloned().ok_or_else(unknown)
    }

    pub(crate) fn topics(&self) -> sync::Arc<Topics> {
        self.topics.load()
    }

    /// Returns a counter that increases whenever the topics change.
    pub(crate) fn topics_version(&self) -> u64 {
        self.topics_version.load(Ordering::Acquire)
    }

    /// Replaces the topics and notifies the listeners and the scheduler.
    pub(crate) fn publish_topics(&self, topics: Topics) {
        self.topics.store(sync::Arc::new(topics));
        self.topics_version.fetch_add(1, Ordering::AcqRel);
        self.changed.notify();
        self.wake_scheduler();
    }

    /// Raises `signal` on every topic change and at shutdown, until the guard is dropped. Check the state after this
    /// call, because earlier changes are not signalled.
    pub(crate) fn listen(self: &Arc<Self>, signal: &sync::Arc<Signal>) -> NodeListenerGuard {
        self.changed.listen(|| true, signal);
        NodeListenerGuard { node: Arc::clone(self), signal: sync::Arc::clone(signal) }
    }

    /// Acquires the lock that serializes changes to the log directory. Returns [`Error::Closed`] if the log is closed.
    fn lock_admin(&self) -> Result<MutexGuard<'_, ()>> {
        let guard = self.admin_lock.lock();
        self.check_open()?;
        Ok(guard)
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        if self.log_dir.storage.is_forked() {
            return Err(Error::Forked);
        }
        self.closed.get().map_or(Ok(()), |reason| Err(Error::closed(self.directory(), *reason)))
    }

    /// Returns the error for a closed client. If the log is closed too, the log's reason replaces `reason`.
    pub(crate) fn client_closed_error(&self, reason: CloseReason) -> Error {
        Error::closed(self.directory(), self.closed.get().copied().unwrap_or(reason))
    }

    /// Runs `task` at each of its deadlines until it is dropped.
    pub(crate) fn register_task(&self, task: Weak<dyn ScheduledTask>) {
        self.scheduled_tasks.lock().push(task);
        self.wake_scheduler();
    }

    /// Notifies the scheduler that a deadline has become earlier. This is cheap if the timer thread is awake.
    ///
    /// Without background threads, it wakes the node's listeners, which run the tasks in [`Self::wait`].
    pub(crate) fn wake_scheduler(&self) {
        if self.background_threads {
            self.timer_waker.wake();
        } else {
            self.changed.notify();
        }
    }

    /// Blocks until `signal` is raised or `deadline` passes, and returns `true` if it was raised. Without background
    /// threads, runs scheduled tasks while waiting.
    pub(crate) fn wait(&self, signal: &Signal, deadline: MonotonicTime) -> bool {
        if self.background_threads {
            return signal.wait(deadline.since(self.clock.monotonic()));
        }
        loop {
            self.tick();
            let now = self.clock.monotonic();
            let wake_at = self.next_tick().min(deadline);
            if signal.wait(wake_at.since(now)) {
                return true;
            }
            if self.clock.monotonic() >= deadline {
                return false;
            }
        }
    }
}

/// Unregisters a signal from the node when dropped.
#[derive(Debug)]
pub(crate) struct NodeListenerGuard {
    node: Arc<Node>,
    signal: sync::Arc<Signal>,
}

impl Drop for NodeListenerGuard {
    fn drop(&mut self) {
        self.node.changed.unlisten(&self.signal);
    }
}

#[cfg(test)]
impl Node {
    /// Creates an empty in-memory node without background threads.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Self::with_storage(&crate::storage::MemoryStorage::new(0), clock)
    }

    /// Opens or creates a node on `storage`, without background threads.
    pub(crate) fn with_storage(storage: &crate::storage::MemoryStorage, clock: Arc<dyn Clock>) -> Arc<Self> {
        let (cleaner, groups) = (crate::config::CleanerConfig::new(), crate::config::GroupConfig::new());
        let (directory, storage) = ("/log".into(), storage.shared());
        let options = NodeOptions {
            directory,
            storage,
            clock,
            background_threads: false,
            cluster_id: None,
            cleaner,
            groups,
            seed: 7,
        };
        Self::open(options).expect("the test node should open")
    }

    #[cfg(not(loom))]
    /// Makes later calls return [`Error::Closed`], without performing the rest of [`Self::close`].
    pub(crate) fn mark_closed(&self) {
        self.closed.get_or_init(|| CloseReason::LogClosed);
        self.changed.notify();
    }
}
