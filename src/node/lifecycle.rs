//! Node startup and shutdown.
//!
//! Startup runs in this order:
//!
//! 1. Validate and lock the directory, and check `meta.properties`.
//! 2. Delete the clean-shutdown file, and load the checkpoints and the cluster metadata.
//! 3. Finish pending deletions, recover the known partitions, and import unknown ones.
//! 4. Save the checkpoints, then delete the files left over from standalone use of a partition.
//! 5. Load the coordinators and start the background threads.
//!
//! If startup fails after a clean shutdown, the clean-shutdown file is restored, unless a partition now needs recovery.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use super::controller::QuorumController;
use super::group_coordinator::GroupCoordinator;
use super::log_cleaner::LogCleaner;
use super::log_dir::{LogDir, check_meta_properties};
use super::log_manager::{TopicImport, find_imports};
use super::metrics::MetricsState;
use super::producer_ids::ProducerIdManager;
use super::retention_holds::RetentionLossSubscribers;
use super::runtime::CoordinatorRuntime;
use super::scheduler::{BackgroundThreads, FlushQueue, LastRuns, TimerWaker};
use super::{Node, ScheduledTask};
use crate::clock::Clock;
use crate::config::{CleanerConfig, GroupConfig};
use crate::controller::{Command, check_cluster_id};
use crate::error::{CloseReason, Error, Result};
use crate::partition::{OffsetCheckpoints, Partition};
use crate::random::Random;
use crate::storage::Storage;
use crate::storage::checkpoint::properties::MetaProperties;
use crate::sync::{self, ArcCell, Event, Mutex};
use crate::trace;
use crate::types::NodeId;

/// Options for [`Node::open`].
#[derive(Debug)]
pub(crate) struct NodeOptions {
    pub(crate) directory: PathBuf,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) background_threads: bool,
    /// The cluster id that an existing directory must have, and that a new one is given.
    pub(crate) cluster_id: Option<String>,
    pub(crate) cleaner: CleanerConfig,
    pub(crate) groups: GroupConfig,
    pub(crate) seed: u64,
}

impl Node {
    /// Opens a log directory, creating it if necessary.
    pub(crate) fn open(options: NodeOptions) -> Result<Arc<Self>> {
        let NodeOptions { directory, storage, clock, background_threads, cluster_id, cleaner, groups, seed } = options;
        cleaner.validate()?;
        groups.validate()?;
        if let Some(name) = cluster_id.as_deref() {
            check_cluster_id(name).map_err(|reason| Error::InvalidName { name: name.to_owned(), reason })?;
        }
        let log_dir = LogDir::open(Arc::clone(&storage), &directory, cluster_id.as_deref())?;
        let meta = log_dir.read_meta_properties()?;
        check_meta_properties(&log_dir.directory, meta.as_ref(), cluster_id.as_deref())?;
        let was_clean = log_dir.remove_clean_shutdown_file()?;
        let restore = |_: &Error| restore_clean_shutdown_file(&log_dir, was_clean);
        let checkpoints = Arc::new(OffsetCheckpoints::open(storage, &directory, was_clean).inspect_err(restore)?);
        let id = meta.as_ref().map_or(NodeId(0), |meta| meta.node_id);
        let mut controller = QuorumController::open(&log_dir, &checkpoints, &clock, id).inspect_err(restore)?;
        let image = controller.image().load();
        check_cluster_ids_match(&log_dir.directory, image.cluster_id(), meta.as_ref(), cluster_id.as_deref())
            .inspect_err(restore)?;
        let startup_tasks = controller.start();
        let now = clock.monotonic();
        let node = Arc::new(Self {
            metadata_partition: controller.partition().clone(),
            image: Arc::clone(controller.image()),
            clock,
            log_dir,
            checkpoints,
            id,
            background_threads,
            // Mix in the metadata version so that reopening with the same seed does not repeat topic ids.
            random: Mutex::new(Random::seeded(seed ^ image.version().wrapping_mul(SEED_STRIDE))),
            controller: Mutex::new(controller),
            admin_lock: Mutex::new(()),
            close_lock: Mutex::new(()),
            reconciled_image: Mutex::new(None),
            topics: ArcCell::new(sync::Arc::default()),
            producer_ids: Mutex::new(ProducerIdManager::default()),
            txn_runtime: CoordinatorRuntime::new(),
            group_coordinator: GroupCoordinator::new(groups),
            topics_version: AtomicU64::new(0),
            changed: Event::new(),
            scheduled_tasks: Mutex::new(Vec::new()),
            flush_queue: FlushQueue::new(),
            cleaner: LogCleaner::new(cleaner, now),
            loss_subscribers: RetentionLossSubscribers::default(),
            metrics: MetricsState::default(),
            timer_waker: TimerWaker::new(),
            last_runs: Mutex::new(LastRuns::new(now)),
            threads: Mutex::new(None),
            thread_ids: OnceLock::new(),
            stopping: AtomicBool::new(false),
            closed: OnceLock::new(),
        });
        node.run_controller_tasks(startup_tasks);
        let result = node
            .start(meta.as_ref(), cluster_id)
            .and_then(|()| if background_threads { node.start_threads() } else { Ok(()) });
        if let Err(error) = result {
            node.abort_startup(was_clean);
            return Err(error);
        }
        Ok(node)
    }

    fn start_threads(self: &Arc<Self>) -> Result<()> {
        let threads = BackgroundThreads::start(self)?;
        self.thread_ids.get_or_init(|| threads.ids());
        *self.threads.lock() = Some(threads);
        Ok(())
    }

    /// Closes the node after a failed startup. The shutdown is clean only if the previous one was, because some
    /// partitions may not have been recovered.
    fn abort_startup(&self, was_clean: bool) {
        let reason = *self.closed.get_or_init(|| CloseReason::LogClosed);
        let result = self.close_partitions(reason).and_then(|()| self.checkpoints.save());
        restore_clean_shutdown_file(
            &self.log_dir,
            was_clean && result.is_ok() && !self.checkpoints.has_unfinished_creations(),
        );
        self.log_dir.unlock();
    }

    /// Opens the partitions and the coordinators once the controller is running.
    fn start(&self, meta: Option<&MetaProperties>, cluster_id: Option<String>) -> Result<()> {
        self.init_cluster_id(meta, cluster_id)?;
        // Finish pending deletions first, so that their directories are not imported.
        self.reconcile_at_startup()?;
        let imports = find_imports(&self.log_dir, &self.image.load())?;
        if !imports.is_empty() {
            imports.into_iter().try_for_each(|import| self.import_topic(import))?;
            self.reconcile_at_startup()?;
        }
        let topics = self.topics.load();
        let partitions = || topics.values().flat_map(|topic| &topic.partitions).chain([&self.metadata_partition]);
        partitions().try_for_each(Partition::stage_checkpoints)?;
        self.checkpoints.save()?;
        partitions().try_for_each(Partition::remove_standalone_files)?;
        self.skip_known_producer_ids();
        self.recover_groups();
        self.recover_transactions();
        self.report_recovery_metrics();
        Ok(())
    }

    /// Reconciles, and returns the first error for an active topic. Failed deletions do not prevent startup and are
    /// retried later.
    fn reconcile_at_startup(&self) -> Result<()> {
        let image = self.image.load();
        let mut failures = self.reconcile().into_iter();
        failures.find(|(topic, _)| image.topic(topic).is_some()).map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Writes the cluster id to the metadata log and creates `meta.properties`, if either is missing. An id is
    /// generated only if none is stored or configured.
    fn init_cluster_id(&self, meta: Option<&MetaProperties>, configured_id: Option<String>) -> Result<()> {
        let properties_id = meta.and_then(|meta| meta.cluster_id.clone());
        let metadata_id = self.image.load().cluster_id().map(str::to_owned);
        let cluster_id = metadata_id.clone().or(properties_id).or(configured_id).unwrap_or_else(|| self.new_uuid());
        if metadata_id.is_none() {
            self.call_controller(Command::Format { cluster_id: cluster_id.clone() })?;
        }
        if meta.is_none() {
            self.log_dir.write_meta_properties(&cluster_id, self.id, &self.new_uuid())?;
        }
        Ok(())
    }

    fn new_uuid(&self) -> String {
        self.new_topic_id().to_string()
    }

    /// Adds partitions found on disk to the metadata, as a new topic or as part of an existing one. A new topic retains
    /// all records until it is configured.
    fn import_topic(&self, import: TopicImport) -> Result<()> {
        let TopicImport { topic: name, id, partitions } = import;
        trace::info(&self.log_dir.directory, || format!("importing topic {name} with {partitions} partitions"));
        let exists = self.image.load().topic(&name).is_some();
        let id = id.unwrap_or_else(|| self.new_topic_id());
        self.call_controller(if exists {
            Command::AddPartitions { name, total: partitions }
        } else {
            Command::ImportTopic { name, id, partitions }
        })
        .map(drop)
    }

    /// Flushes the producers, stops the threads, closes all partitions and writes the clean-shutdown file.
    ///
    /// After an error, the remaining partitions are still closed and the directory is unlocked, but the shutdown is not
    /// marked clean. The first error is returned.
    ///
    /// A concurrent call blocks until the node is closed. On a background thread it returns immediately instead,
    /// because the first caller joins that thread.
    pub(crate) fn close(&self) -> Result<()> {
        self.close_with(CloseReason::LogClosed)
    }

    /// Like [`Self::close`], with the reason that later calls report.
    pub(crate) fn close_with(&self, reason: CloseReason) -> Result<()> {
        if self.log_dir.storage.is_forked() {
            return Err(Error::Forked);
        }
        let _close_guard = match self.close_lock.try_lock() {
            Some(guard) => guard,
            None if self.is_background_thread() => return Ok(()),
            None => self.close_lock.lock(),
        };
        if self.closed.set(reason).is_err() {
            return Ok(());
        }
        self.close_groups();
        let tasks: Vec<Arc<dyn ScheduledTask>> =
            self.scheduled_tasks.lock().iter().filter_map(std::sync::Weak::upgrade).collect();
        for task in &tasks {
            task.close();
        }
        let threads = self.threads.lock().take();
        if let Some(mut threads) = threads {
            threads.stop(self);
        }
        // Wait for any running admin operation. Later ones fail because `closed` is set.
        let admin_guard = self.admin_lock.lock();
        let result = self
            .close_partitions(reason)
            .and_then(|()| self.checkpoints.save())
            .and_then(|()| self.mark_clean_shutdown());
        self.changed.notify();
        self.log_dir.unlock();
        drop(admin_guard);
        if let Err(error) = &result {
            trace::warn(&self.log_dir.directory, || format!("failed to shut down cleanly: {error}"));
        }
        result
    }

    fn is_background_thread(&self) -> bool {
        self.thread_ids.get().is_some_and(|ids| ids.contains(&std::thread::current().id()))
    }

    /// Writes the clean-shutdown file, unless a partially opened topic needs recovery on the next open.
    fn mark_clean_shutdown(&self) -> Result<()> {
        if self.checkpoints.has_unfinished_creations() { Ok(()) } else { self.log_dir.write_clean_shutdown_file() }
    }

    fn close_partitions(&self, reason: CloseReason) -> Result<()> {
        let topics = self.topics.load();
        let partitions: Vec<_> =
            topics.values().flat_map(|topic| &topic.partitions).chain([&self.metadata_partition]).collect();
        self.parallel_map(&partitions, |partition| partition.close_in_log(reason)).into_iter().fold(Ok(()), Result::and)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.closed.get().is_none() {
            drop(self.close_with(CloseReason::LogDropped));
        }
    }
}

/// 2^64 divided by the golden ratio. Multiplying by it spreads consecutive counters over the seed space.
pub(super) const SEED_STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Writes the clean-shutdown file back after a failed startup, to avoid an unnecessary recovery.
fn restore_clean_shutdown_file(log_dir: &LogDir, was_clean: bool) {
    if was_clean && let Err(error) = log_dir.write_clean_shutdown_file() {
        trace::warn(&log_dir.directory, || {
            format!("failed to restore the clean-shutdown file, the next open will run recovery: {error}")
        });
    }
}

/// Checks the cluster id in the metadata log against `meta.properties` and the configured id. Missing ids are ignored.
fn check_cluster_ids_match(
    directory: &Path,
    metadata_id: Option<&str>,
    meta: Option<&MetaProperties>,
    configured_id: Option<&str>,
) -> Result<()> {
    let Some(metadata_id) = metadata_id else { return Ok(()) };
    let mismatch = |found: String, expected: String| {
        Err(Error::InconsistentClusterId { path: directory.to_owned(), found, expected })
    };
    let describe_metadata_id = || format!("cluster {metadata_id} (from the metadata log)");
    match (meta.and_then(|meta| meta.cluster_id.as_deref()), configured_id) {
        (Some(properties_id), _) if properties_id != metadata_id => {
            mismatch(format!("cluster {properties_id} (from meta.properties)"), describe_metadata_id())
        }
        (_, Some(expected_id)) if expected_id != metadata_id => {
            mismatch(describe_metadata_id(), format!("cluster {expected_id}"))
        }
        _ => Ok(()),
    }
}
