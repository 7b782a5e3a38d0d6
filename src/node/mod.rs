//! The runtime of a log (the equivalent of one Kafka broker): open partitions, the controller, the coordinators and
//! background tasks.
//!
//! # Components
//!
//! [`Node`] creates, starts and stops the components. Each one owns its state and locks, and holds only components
//! that are above it in this table.
//!
//! | Component | Responsibility |
//! |---|---|
//! | `DiskMonitor` | in a cluster, whether the disk is broken or does not respond |
//! | `DiskReserve` | disk space for the writes that are needed to recover from a full disk |
//! | [`Environment`] | the clock, random numbers, the closed flag and the errors of background work |
//! | [`Scheduler`] | background threads, deadlines, blocking waits and the executor for `async` tasks |
//! | [`MetadataCache`] | the committed cluster metadata, without partition handles |
//! | [`LocalTopics`] | the route to each partition: its leader and any local replica |
//! | [`Peers`] | in a cluster, requests to and from other nodes |
//! | [`LogManager`] | the log directory, checkpoints, the journal, flushes, writeback, the log cleaner and metrics |
//! | `ReplicaManager` | in a cluster, the roles of the local replicas, fetch sessions and ISR changes |
//! | [`ControllerClient`] | the controller and applying its metadata: `StandaloneController` or `ClusterMember` |
//! | [`ReadService`] | fetches, offset lookups and statistics for the partitions that this node leads |
//! | [`PartitionClient`] | the same requests for any partition, routed to its leader |
//! | [`ProducerIdManager`] | the current block of producer ids |
//! | [`GroupCoordinator`] | consumer groups and their offsets, on a `CoordinatorRuntime` |
//! | [`GroupClient`] | requests to group coordinators on any node, and the heartbeats of local members |
//! | [`TransactionCoordinator`] | transactions and their markers, on a `CoordinatorRuntime` |
//! | [`TransactionClient`] | requests to transaction coordinators on any node |
//! | `LeaderAppender` | appends for producers in a cluster, and the verification of their transactions |
//! | [`RetentionManager`] | retention, which can keep records until certain consumer groups have read them |
//! | [`Maintenance`] | periodic work: retries of failed partition updates, retention, scrubbing and checkpoints |
//! | `UploadManager` | with an object store, the uploads of the partitions that this node leads |
//! | [`Admin`] | requests to create, change and delete topics |
//!
//! Calls to a component further down the table, and calls to clients, go through weak references to traits such as
//! `ScheduledTask` and `LocalMember`. The executor's tasks and the router's handlers may hold any component.
//! Closing the node drops them, which leaves no reference cycles.
//!
//! # Lock order
//!
//! 1. The close lock, `Node::close_lock`.
//! 2. The lock that serializes a producer's sends to one partition. In a standalone log, this is
//!    `StandaloneSender::send_state`, and its holder may allocate a producer id or call the transaction coordinator. In
//!    a cluster, it is `ClusterSender::send_lock`, and executor tasks make those calls instead. Its holder may then
//!    lock the partition's in-flight batches. The `send_lock` in `consumer/membership.rs`, which serializes a group
//!    member's requests, is at the same level.
//! 3. The `available` ids of the [`ProducerIdManager`].
//! 4. The admin lock, `StandaloneController::admin_lock`, which serializes changes to the log directory. In a cluster,
//!    the `loader` lock in `cluster/membership/publisher.rs` takes its place, and is held while metadata is applied.
//! 5. The `QuorumController`, the log cleaner, the flush queue, the metrics, or one transaction context (a shard of the
//!    transaction coordinator). The list of open transactions that have not been checked since startup (`unchecked` in
//!    `transaction/standalone/startup_check.rs`) is locked before a transaction context.
//! 6. One group context (a shard of the group coordinator). Both kinds of context are in
//!    `CoordinatorRuntime::contexts`.
//! 7. In a cluster, one replica's `ReplicaCore::write_gate`, which is held during a follower's writes and during
//!    role changes.
//! 8. That replica's role (`ReplicaCore::state`).
//! 9. One of these:
//!    - A permit to decompress a batch, from the `LeaderAppender`'s `DecompressionSlots`.
//!    - `RetentionManager::quota_lock`, and then `SpaceReclaimer::pass_lock`.
//!    - `Evictor::pass_lock`.
//!    - `Scrubber::state`, or `SourceScrubber::running` in `cluster/replica_manager/repairer.rs`. No thread waits for
//!      either of them.
//! 10. A partition's locks, in the order that `partition/mod.rs` gives.
//! 11. `DiskReserve::resize_lock`.
//!
//! The remaining locks are held only briefly, and never while acquiring one of these. The only exception to the order
//! is at startup, before other threads exist: the transaction coordinator locks the available producer ids while it
//! holds a transaction context's lock.
//!
//! The timer thread appends producers' batches, so it can block on the admin lock. A thread that holds the admin lock
//! must therefore never wait for the timer thread.
//!
//! Only application threads block on another node. While they do, they must hold none of these locks except for the
//! close lock.

pub(crate) mod close_timer;
pub(crate) mod fetch;
pub(crate) mod maintenance;
pub(crate) mod peers;
pub(crate) mod produce;
pub(crate) mod retention;
pub(crate) mod retention_holds;
pub(crate) mod startup;
#[cfg_attr(not(feature = "tiering"), path = "tier/disabled.rs")]
pub(crate) mod tier;
pub(crate) mod topic_changes;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::{fmt, mem};

use crate::clock::{Clock, MonotonicTime};
use crate::controller::client::{ControllerClient, ControllerMode};
use crate::controller::producer_ids::ProducerIdManager;
use crate::controller::standalone::StandaloneController;
use crate::controller::stored_defaults::{self, FormerConfigs};
use crate::coordinator::runtime::CoordinatorRuntime;
use crate::directory::base_components::BaseComponents;
use crate::directory::local_topics::{LocalTopics, Topic};
use crate::directory::log_manager::LogManager;
use crate::directory::scrubber::Scrubber;
use crate::error::{CloseReason, Error, Result};
use crate::group::client::GroupClient;
use crate::group::coordinator::GroupCoordinator;
use crate::group::local_route::LocalRoute;
use crate::metadata::cache::MetadataCache;
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::{NodeTasks, Scheduler};
use crate::runtime::thread_wait::ThreadWait;
use crate::storage::checkpoint::properties::MetaProperties;
use crate::transaction::client::TransactionClient;
use crate::transaction::coordinator::TransactionCoordinator;
use crate::transaction::standalone::StandaloneTransactions;
use crate::types::TopicPartition;
use crate::util::sync::{Mutex, MutexGuard, ProcessLocal};
use crate::util::trace;
use fetch::partition_client::{LocalPartitionClient, PartitionClient};
use fetch::read_service::ReadService;
use maintenance::Maintenance;
use peers::Peers;
use produce::{BatchSender, SenderOptions, UnseenFailures};
use retention::RetentionManager;
use retention_holds::{HeldGroupOffsets, LocalHoldingGroups};
use startup::{NodeOptions, open_standalone};
use tier::manager::UploadManager;
use topic_changes::Admin;

/// The components shared by a log and all its clients.
pub(crate) struct Node {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    peers: Option<Box<dyn Peers>>,
    metadata: Arc<MetadataCache>,
    log_manager: Arc<LogManager>,
    reads: Arc<ReadService>,
    partitions: Arc<dyn PartitionClient>,
    controller: Arc<ControllerClient>,
    producer_ids: Arc<ProducerIdManager>,
    groups: Arc<GroupClient>,
    transactions: Arc<TransactionClient>,
    maintenance: Arc<Maintenance>,
    former_configs: Arc<FormerConfigs>,
    uploads: Option<Arc<UploadManager>>,
    unseen_failures: UnseenFailures,
    /// Set when [`Node::close`] starts, which is before the node is marked as closed.
    closing_reason: OnceLock<CloseReason>,
    /// The time at which the close of a client last gave up waiting for other nodes.
    close_expired_at: Mutex<Option<MonotonicTime>>,
    /// Held for the duration of [`Node::close`], and then keeps its result for later calls. The `ProcessLocal` wrapper
    /// lets `drop` detect a forked child.
    close_lock: ProcessLocal<Mutex<Result<()>>>,
    /// The last thread that acquired `close_lock` without waiting.
    closing_thread: Mutex<Option<ThreadId>>,
}

impl Node {
    /// Opens the directory of a standalone log, creating it if necessary.
    ///
    /// 1. Validate and lock the directory, and check `meta.properties`.
    /// 2. Delete the clean-shutdown file, load the checkpoints and the cluster metadata, and replay the journal.
    /// 3. Finish pending deletions, recover the partitions that the metadata lists, and import (add to the metadata)
    ///    those that exist only on disk.
    /// 4. Save the log's checkpoints. A partition that was once opened on its own, without a `Log`, has its own
    ///    checkpoint and lock files, which are now deleted.
    /// 5. Load the coordinators and start the background threads.
    ///
    /// If startup fails after a clean shutdown, the clean-shutdown file is restored, unless a partition now needs
    /// recovery.
    pub(crate) fn open(mut options: NodeOptions) -> Result<Arc<Self>> {
        let (base, controller) = open_standalone(&mut options)?;
        let controller = StandaloneController::new(&base, controller);
        Self::start(options, base, ControllerMode::Standalone(Box::new(controller)), None)
    }

    /// Creates the remaining components and starts them. `peers` is `None` for a standalone log.
    pub(crate) fn start(
        options: NodeOptions,
        mut base: BaseComponents,
        mode: ControllerMode,
        peers: Option<Box<dyn Peers>>,
    ) -> Result<Arc<Self>> {
        let meta = base.meta.take();
        let was_clean = base.was_clean;
        let node = Self::assemble(base, peers, mode, &options);
        if let Err(error) = node.start_components(meta.as_ref(), options.cluster_id, was_clean) {
            node.env.mark_closed(CloseReason::LogClosed);
            node.scheduler.executor().shut_down();
            if let Some(peers) = node.peers() {
                peers.shut_down();
            }
            node.log_manager.abort_startup(was_clean);
            return Err(error);
        }
        node.scheduler.fail_on_application_panic(&options.panics);
        stored_defaults::start(&node.scheduler, &node.controller, &node.metadata, &node.former_configs);
        Ok(Arc::new(node))
    }

    /// Creates the components that build on the log manager and the controller. Performs no I/O.
    fn assemble(
        base: BaseComponents,
        peers: Option<Box<dyn Peers>>,
        mode: ControllerMode,
        options: &NodeOptions,
    ) -> Self {
        let topics = base.log_manager.topics();
        let controller = Arc::new(ControllerClient::new(Arc::clone(&base.env), mode));
        let reads = Arc::new(ReadService::new(&base.scheduler, topics, &controller));
        let partitions = match &peers {
            Some(peers) => peers.connect_reads(&reads),
            None => Arc::new(LocalPartitionClient(Arc::clone(&reads))),
        };
        let producer_ids = Arc::new(ProducerIdManager::new(&base, Arc::clone(&controller)));
        let group_coordinator = Arc::new(GroupCoordinator::new(&base, Arc::clone(&controller), options.groups));
        let transaction_mode = match &peers {
            Some(peers) => peers.connect_transactions(&group_coordinator),
            None => Box::new(StandaloneTransactions::new(&base, &group_coordinator)),
        };
        let runtime = CoordinatorRuntime::new(&base, Arc::clone(&controller));
        let coordinator = TransactionCoordinator::new(&base, Arc::clone(&producer_ids), runtime, transaction_mode);
        let transactions = Arc::new(TransactionClient::new(&base, coordinator));
        let route = match &peers {
            Some(peers) => peers.connect_groups(&group_coordinator, &controller),
            None => Box::new(LocalRoute { coordinator: Arc::clone(&group_coordinator) }),
        };
        let groups = GroupClient::new(&base, route, group_coordinator);
        if let Some(peers) = &peers {
            peers.serve_appends(&reads, &transactions);
        }
        let holding_groups = match &peers {
            Some(peers) => peers.holding_groups(Arc::clone(&groups), Arc::clone(reads.losses())),
            None => Box::new(LocalHoldingGroups::new(Arc::clone(&groups))),
        };
        let retention = RetentionManager::new(Arc::clone(&base.env), Arc::clone(topics), holding_groups);
        let maintenance = Arc::new(Maintenance::new(&base, Arc::clone(&controller), retention, options.scrub));
        let uploads =
            base.log_manager.tier().map(|tier| UploadManager::start(tier.gate(), topics, &controller, &partitions));
        Self {
            env: base.env,
            scheduler: base.scheduler,
            peers,
            metadata: base.metadata,
            log_manager: base.log_manager,
            reads,
            partitions,
            controller,
            producer_ids,
            groups,
            transactions,
            maintenance,
            former_configs: Arc::new(FormerConfigs::new()),
            uploads,
            unseen_failures: UnseenFailures::default(),
            closing_reason: OnceLock::new(),
            close_expired_at: Mutex::new(None),
            close_lock: ProcessLocal::new(Mutex::new(Ok(()))),
            closing_thread: Mutex::new(None),
        }
    }

    /// Opens the partitions of a standalone log, and then starts the coordinators and the background threads.
    fn start_components(
        &self,
        meta: Option<&MetaProperties>,
        cluster_id: Option<String>,
        was_clean: bool,
    ) -> Result<()> {
        self.log_manager.check_journal_replay()?;
        if let ControllerMode::Standalone(controller) = self.controller.mode() {
            controller.start(self.env.node_id(), meta, cluster_id)?;
            self.log_manager.finish_startup(&self.metadata.image())?;
            self.producer_ids.skip_known();
            if let Some(uploads) = &self.uploads {
                uploads.start_standalone();
            }
        }
        if let Some(peers) = self.peers() {
            peers.prefetch_producer_ids(Arc::clone(&self.producer_ids));
        }
        self.log_manager.reserve().refill()?;
        self.groups.local_coordinator().start();
        self.transactions.start();
        self.groups.local_coordinator().set_txn_verifier(Arc::downgrade(&self.transactions) as _);
        #[cfg(feature = "tiering")]
        tier::restore::follower::BucketFollower::start(
            &self.metadata,
            &self.log_manager,
            &self.controller,
            self.groups.local_coordinator(),
        );
        self.log_manager.metrics().report_recoveries();
        let is_new = meta.is_none();
        if !is_new && !was_clean {
            self.maintenance.schedule_catch_up();
        }
        self.scheduler.start(NodeTasks {
            coordinators: vec![Arc::downgrade(&self.groups) as _, Arc::downgrade(&self.transactions) as _],
            flush_queue: Arc::clone(self.log_manager.flush_queue()),
            network: self.peers().map(Peers::poller),
            workers: vec![
                Arc::downgrade(&self.maintenance) as _,
                Arc::downgrade(self.log_manager.cleaner()) as _,
                Arc::downgrade(self.log_manager.writeback()) as _,
            ],
        })
    }

    /// Returns the partitions that had no directory when their topic was found on disk and imported at startup. They
    /// were created empty.
    pub(crate) fn absent_partitions(&self) -> Vec<TopicPartition> {
        match self.controller.mode() {
            ControllerMode::Standalone(controller) => controller.absent_partitions(),
            ControllerMode::Cluster(_) => Vec::new(),
        }
    }

    /// Finishes the consumers' commits, ends the producers' transactions, flushes the producers, stops the threads,
    /// closes all partitions and writes the clean-shutdown file.
    ///
    /// After an error, the remaining partitions are still closed and the directory is unlocked, but the shutdown is not
    /// marked clean. The first error is returned.
    ///
    /// A concurrent or later call blocks until the node is closed, and returns the same result. If blocking would
    /// deadlock, the call returns `Ok` immediately instead. For example, the first call joins the background threads,
    /// so they must not wait for it.
    pub(crate) fn close(&self) -> Result<()> {
        self.close_with(CloseReason::LogClosed)
    }

    /// Like [`Self::close`], but sets the reason that later calls report in `Error::Closed`.
    pub(crate) fn close_with(&self, reason: CloseReason) -> Result<()> {
        self.env.check_not_forked()?;
        let Some(mut close_result) = self.lock_for_close() else { return Ok(()) };
        self.closing_reason.get_or_init(|| reason);
        let short_run = self.prepare_to_close();
        let was_open = self.env.mark_closed(reason);
        if !was_open {
            // An earlier call has already closed the node.
            return close_result.clone();
        }
        self.stop_components(reason, short_run.as_ref());
        *close_result = self.close_directory(reason);
        close_result.clone()
    }

    /// Runs the steps of a close for which the node must still serve requests. A repeated close calls this too, but
    /// then neither stores the time, nor applies retention, nor hands over leaderships.
    fn prepare_to_close(&self) -> Option<ShortRun> {
        // A commit that includes a consumer's offsets must finish before that consumer leaves its group.
        self.scheduler.finish_commits();
        if let Some(peers) = self.peers() {
            peers.drain();
        }
        let short_run = self.prepare_short_run_close();
        if !self.scheduler.is_background_thread() && self.env.check_open().is_ok() {
            self.maintenance.store_before_close();
        }
        if let Some(member) = self.controller.cluster() {
            // Only leaders apply retention, so it must run before this node gives up its leaderships.
            if let Some(short_run) = &short_run {
                self.maintenance.finish_short_run(&short_run.group_offsets);
            }
            member.leave();
        }
        short_run
    }

    /// Returns `None` if retention and compaction do not run during this close: the run was not short, the node has
    /// already closed or failed, or this is a background thread.
    fn prepare_short_run_close(&self) -> Option<ShortRun> {
        // A background thread may be closing the log from within the work that retention would wait for.
        if self.scheduler.is_background_thread() {
            return None;
        }
        let group_offsets = self.maintenance.prepare_close()?;
        Some(ShortRun { group_offsets })
    }

    /// Stops the clients, the threads, the network and the controller of a node that is marked as closed.
    fn stop_components(&self, reason: CloseReason, short_run: Option<&ShortRun>) {
        self.scheduler.close();
        // A standalone log applies retention only now, because closing the scheduler has made its producers write their
        // last batches.
        if self.controller.cluster().is_none()
            && let Some(short_run) = short_run
        {
            self.maintenance.finish_short_run(&short_run.group_offsets);
        }
        if let Some(peers) = self.peers() {
            peers.shut_down();
        }
        if short_run.is_some() {
            self.maintenance.compact_after_short_run();
        }
        match self.controller.mode() {
            ControllerMode::Standalone(controller) => controller.close(),
            ControllerMode::Cluster(member) => member.close(reason),
        }
    }

    /// Closes the partitions and the log directory. Also fails if the application has not seen a producer's failure.
    fn close_directory(&self, reason: CloseReason) -> Result<()> {
        // Wait for any running admin operation. Later ones fail because the node is marked as closed.
        let result = self.controller.exclusively(&|| self.log_manager.close(reason));
        if let Err(error) = &result {
            trace::warn!(self.env, error = &error, "failed to shut down cleanly");
        }
        let delivered = self.unseen_failures.check_empty();
        if let Err(error) = &delivered {
            trace::warn!(self.env, error = &error, "the log was closed with an unreported failure");
        }
        result.and(delivered)
    }

    /// Acquires the close lock. Returns `None` if another thread holds it, and waiting for that thread would deadlock.
    fn lock_for_close(&self) -> Option<MutexGuard<'_, Result<()>>> {
        let mut closing_thread = self.closing_thread.lock();
        if let Some(guard) = self.close_lock.try_lock() {
            *closing_thread = Some(std::thread::current().id());
            return Some(guard);
        }
        // Another call is closing the node. It joins the background threads, so none of them may wait for it.
        let holder = *closing_thread;
        drop(closing_thread);
        if self.scheduler.is_background_thread() {
            return None;
        }
        let holder = holder?;
        // `begin` returns `None` if the holder is this thread, or is itself waiting for this thread.
        let _wait = ThreadWait::begin(holder)?;
        Some(self.close_lock.lock())
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        self.env.check_open()
    }

    /// Like [`Self::check_open`], but also fails while the node is closing.
    pub(crate) fn check_not_closing(&self) -> Result<()> {
        self.check_open()?;
        match self.closing_reason() {
            Some(reason) => Err(self.env.client_closed_error(reason)),
            None => Ok(()),
        }
    }

    pub(crate) fn closing_reason(&self) -> Option<CloseReason> {
        self.closing_reason.get().copied()
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        self.env.clock()
    }

    pub(crate) fn directory(&self) -> &Path {
        self.env.directory()
    }

    pub(crate) fn env(&self) -> &Environment {
        &self.env
    }

    pub(crate) fn scheduler(&self) -> &Arc<Scheduler> {
        &self.scheduler
    }

    /// Returns the connection to the other nodes, or `None` in a standalone log.
    pub(crate) fn peers(&self) -> Option<&dyn Peers> {
        self.peers.as_deref()
    }

    pub(crate) fn metadata(&self) -> &MetadataCache {
        &self.metadata
    }

    pub(crate) fn cluster_id(&self) -> String {
        match self.env.cluster() {
            Some(cluster) => cluster.id.clone(),
            None => self.metadata.image().cluster_id().unwrap_or_default().to_owned(),
        }
    }

    pub(crate) fn local_topics(&self) -> &LocalTopics {
        self.log_manager.topics()
    }

    /// Returns a topic, which must have `partition` if one is given. If either is unknown, catches up with the
    /// controller's metadata and looks again. Only the controller can tell that a topic does not exist.
    pub(crate) fn find_topic(&self, name: &str, partition: Option<u32>, deadline: MonotonicTime) -> Result<Arc<Topic>> {
        self.scheduler.block_on(self.find_topic_async(name, partition, deadline))?
    }

    /// Like [`Self::find_topic`], but does not block the thread.
    pub(crate) async fn find_topic_async(
        &self,
        name: &str,
        partition: Option<u32>,
        deadline: MonotonicTime,
    ) -> Result<Arc<Topic>> {
        if let Ok(topic) = self.find_known_topic(name, partition) {
            return Ok(topic);
        }
        self.controller.sync_metadata(deadline).await?;
        self.find_known_topic(name, partition)
    }

    /// Like [`Self::find_topic`], but uses only the metadata that this node already has.
    pub(crate) fn find_known_topic(&self, name: &str, partition: Option<u32>) -> Result<Arc<Topic>> {
        self.check_metadata_loaded()?;
        let topic = self.local_topics().get(name)?;
        if let Some(index) = partition {
            topic.route(index)?;
        }
        Ok(topic)
    }

    /// Fails if the node is closed, or has not received and applied any metadata since it started.
    pub(crate) fn check_metadata_loaded(&self) -> Result<()> {
        self.check_open()?;
        match self.controller.cluster() {
            Some(member) if !member.has_applied_metadata() => Err(Error::MetadataNotLoaded),
            _ => Ok(()),
        }
    }

    pub(crate) const fn partitions(&self) -> &Arc<dyn PartitionClient> {
        &self.partitions
    }

    pub(crate) fn log_manager(&self) -> &LogManager {
        &self.log_manager
    }

    pub(crate) const fn controller(&self) -> &Arc<ControllerClient> {
        &self.controller
    }

    /// Blocks until this node has caught up with the controller's metadata.
    pub(crate) fn sync_metadata(&self, deadline: MonotonicTime) -> Result<()> {
        self.scheduler.block_on(self.controller.sync_metadata(deadline))?
    }

    /// Blocks until a node that is starting has its first metadata.
    pub(crate) fn wait_for_metadata(&self, deadline: MonotonicTime) -> Result<()> {
        match self.check_metadata_loaded() {
            Err(Error::MetadataNotLoaded) => self.sync_metadata(deadline),
            result => result,
        }
    }

    /// Like [`Self::wait_for_metadata`], but also catches up with the controller if it responds soon.
    pub(crate) fn refresh_metadata(&self, deadline: MonotonicTime) -> Result<()> {
        self.wait_for_metadata(deadline)?;
        // Without the controller, the caller continues with the metadata that this node has.
        let _ = self.scheduler.block_on(self.controller.try_sync_metadata(deadline))?;
        Ok(())
    }

    /// Creates the sender through which a producer reaches the leaders, or returns `None` in a standalone log.
    pub(crate) fn batch_sender(&self, options: SenderOptions) -> Option<Arc<dyn BatchSender>> {
        let peers = self.peers()?;
        Some(peers.batch_sender(&self.reads, &self.transactions, &self.producer_ids, options))
    }

    pub(crate) const fn unseen_failures(&self) -> &UnseenFailures {
        &self.unseen_failures
    }

    pub(super) const fn close_expired_at(&self) -> &Mutex<Option<MonotonicTime>> {
        &self.close_expired_at
    }

    pub(crate) fn producer_ids(&self) -> &Arc<ProducerIdManager> {
        &self.producer_ids
    }

    pub(crate) fn groups(&self) -> &Arc<GroupClient> {
        &self.groups
    }

    pub(crate) const fn txn_client(&self) -> &Arc<TransactionClient> {
        &self.transactions
    }

    /// Returns the offsets topic, which is created if necessary, and the index of the partition that stores `group`.
    pub(crate) async fn group_partition(&self, group: &str, deadline: MonotonicTime) -> Result<(Arc<Topic>, u32)> {
        let topic = self.groups.local_coordinator().runtime().state_topic(deadline).await?;
        let index = crate::coordinator::runtime::shard_index(group, topic.routes.len());
        Ok((topic, index))
    }

    pub(crate) const fn reads(&self) -> &Arc<ReadService> {
        &self.reads
    }

    pub(crate) fn scrubber(&self) -> &Scrubber {
        self.maintenance.scrubber()
    }

    pub(crate) fn former_configs(&self) -> &FormerConfigs {
        &self.former_configs
    }

    pub(crate) fn retention(&self) -> &RetentionManager {
        self.maintenance.retention()
    }

    /// Returns `None` if the node has no object store.
    pub(crate) fn uploads(&self) -> Option<&UploadManager> {
        self.uploads.as_deref()
    }

    pub(crate) fn admin(&self) -> Admin<'_> {
        Admin {
            controller: &self.controller,
            groups: self.groups.local_coordinator(),
            log_dir: self.log_manager.log_dir(),
        }
    }
}

/// A run of the log that was so brief that retention and compaction may never have run. They then run during the close.
struct ShortRun {
    /// The committed offsets of the groups with holds, which retention needs. They are fetched early in the close,
    /// while the coordinators still answer.
    group_offsets: HeldGroupOffsets,
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.close_lock.is_inherited() {
            // Leak the components, so that a forked child runs none of their destructors. These hold references to
            // all the other components.
            mem::forget(Arc::clone(&self.maintenance));
            mem::forget(Arc::clone(&self.partitions));
            mem::forget(Arc::clone(&self.groups));
            mem::forget(Arc::clone(&self.transactions));
            mem::forget(self.uploads.clone());
        } else if self.check_open().is_ok() || self.env.failure().is_some() {
            // `check_open` also fails after a fatal error, but such a node still has threads to stop and files to
            // close. A destructor cannot return the error, and `close_with` logs it.
            let _ = self.close_with(CloseReason::LogDropped);
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("directory", &self.directory()).finish_non_exhaustive()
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
        Self::with_policy(storage, clock, crate::config::CorruptionPolicy::default())
    }

    /// Like [`Self::with_storage`], with the given response to corruption.
    pub(crate) fn with_policy(
        storage: &crate::storage::MemoryStorage,
        clock: Arc<dyn Clock>,
        corruption_policy: crate::config::CorruptionPolicy,
    ) -> Arc<Self> {
        let cleaner = crate::config::CleanerConfig::new();
        let groups = crate::config::GroupConfig::new();
        let directory = "/log".into();
        let storage = storage.shared();
        let options = NodeOptions {
            scrub: crate::directory::scrubber::ScrubOptions::DEFAULT,
            disk_quota: None,
            disk_reserve_bytes: 0,
            journal: crate::config::JournalConfig::new(),
            directory,
            storage,
            clock,
            panics: Arc::default(),
            background_threads: false,
            cluster_id: None,
            cleaner,
            corruption_policy,
            groups,
            seed: 7,
            tier: crate::directory::tier::remote::TierOptions::default(),
        };
        Self::open(options).expect("the test node should open")
    }

    #[cfg(not(loom))]
    /// Makes later calls return `Error::Closed`, without performing the rest of [`Self::close`].
    pub(crate) fn mark_closed(&self) {
        self.env.mark_closed(CloseReason::LogClosed);
        self.scheduler.notify_listeners();
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::config::{CleanerConfig, GroupConfig};
    use crate::storage::MemoryStorage;

    #[test]
    fn dropping_the_node_frees_all_components() {
        for background_threads in [false, true] {
            // The environment and the partitions hold the clock, and the other components hold the environment. A leak
            // of any component therefore shows in the clock's reference count.
            let clock: Arc<dyn Clock> = Arc::new(SystemClock);
            let options = NodeOptions {
                scrub: crate::directory::scrubber::ScrubOptions::DEFAULT,
                disk_quota: None,
                disk_reserve_bytes: 0,
                journal: crate::config::JournalConfig::new(),
                directory: "/log".into(),
                storage: MemoryStorage::new(1).shared(),
                clock: Arc::clone(&clock),
                panics: Arc::default(),
                background_threads,
                cluster_id: None,
                cleaner: CleanerConfig::new(),
                corruption_policy: crate::config::CorruptionPolicy::default(),
                groups: GroupConfig::new(),
                seed: 7,
                tier: crate::directory::tier::remote::TierOptions::default(),
            };
            let node = Node::open(options).unwrap();
            node.groups().ensure_offsets_topic().unwrap();
            node.txn_client().wait_for_markers("id").unwrap();
            drop(node);
            assert_eq!(Arc::strong_count(&clock), 1);
        }
    }
}
