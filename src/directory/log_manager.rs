//! Creates, opens, reconfigures and deletes local partitions to match the cluster metadata.
//!
//! Every operation is idempotent, so the next call resumes after a crash or an error at any point. *Publishing* a topic
//! adds it to [`LocalTopics`], where clients find it.
//!
//! A standalone log has every partition of every topic. It calls [`LogManager::apply_image`], which publishes a topic
//! only when all its partitions are open. A node of a cluster has only the replicas that are assigned to it. There, the
//! `ReplicaLoader` decides what to open and publish, and calls the individual steps itself.
//!
//! A *stray* is a partition directory that this node should no longer have, and is normally deleted. To *set aside* a
//! directory is to keep its files instead, by moving them to a directory with Kafka's suffix `-stray`.
//!
//! An *image* is the cluster's metadata at one version.
//!
//! The *checkpoints* are the files that store offsets, such as the recovery point, for every partition. An entry in
//! them also shows that this node has had the partition.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use super::journal_replay::replay_journal;
use super::local_topics::{LocalTopics, Route, Topic, Topics};
use super::log_cleaner::LogCleaner;
use super::log_dir::{LogDir, METADATA_DIR};
use super::metrics::LogMetrics;
use super::space::disk_reserve::DiskReserve;
use super::space::removal_queue::{Removal, RemovalQueue};
use super::space::space_reclaimer::SpaceReclaimer;
use super::writeback::Writeback;
use crate::config::{CleanerConfig, CorruptionPolicy, DiskQuota, JournalConfig, PartitionConfig};
use crate::directory::tier::node_tier::NodeTier;
use crate::error::{CloseReason, Error, LogDirProblem, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::{MetadataImage, PartitionImage, TopicImage, is_internal};
use crate::partition::journal::{Journal, Overlap};
use crate::partition::{
    LogContext, OffsetCheckpoints, Partition, PartitionKind, QuotaShare, QuotaUsage, SYNC_FAILED_FILE,
};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::runtime::flush_queue::{FlushQueue, PartitionFlusher};
use crate::runtime::scheduler::Scheduler;
use crate::storage::DirEntry;
use crate::storage::checkpoint::skip_if_disk_full;
use crate::storage::directory::file_exists;
use crate::storage::directory_names::DirectoryNames;
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::trace;

/// The error for each topic whose partitions could not be updated to match the metadata, by topic name.
pub(crate) type TopicErrors = SortedMap<String, Error>;

/// Owns the log directory and the partitions in it, like Kafka's `LogManager`.
///
/// After startup, callers must hold the admin lock (see `ControllerClient::exclusively`) to call a method that changes
/// the directory. The exceptions are the opening and the removal of single partitions, which start under that lock and
/// can continue in the background without it.
pub(crate) struct LogManager {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    log_dir: LogDir,
    checkpoints: Arc<OffsetCheckpoints>,
    /// The metadata log. The controller opens this partition, but it is checkpointed and closed with the others. Unset
    /// on a node that is not a member of the metadata quorum.
    metadata_partition: OnceLock<Partition>,
    /// Whether a partition that is not published may need recovery.
    needs_recovery: AtomicBool,
    topics: Arc<LocalTopics>,
    flush_queue: Arc<FlushQueue>,
    writeback: Arc<Writeback>,
    journal: Arc<Journal>,
    /// The error from replaying the journal at startup. If it is set, the journal stays disabled.
    replay_error: OnceLock<Error>,
    cleaner: Arc<LogCleaner>,
    corruption_policy: CorruptionPolicy,
    quota: Option<Arc<QuotaUsage>>,
    reserve: Arc<DiskReserve>,
    reclaimer: Arc<SpaceReclaimer>,
    removals: Arc<RemovalQueue>,
    metrics: LogMetrics,
    tier: Option<NodeTier>,
}

/// The settings and resources that apply to all partitions.
pub(crate) struct LogManagerOptions {
    pub(crate) cleaner: CleanerConfig,
    pub(crate) corruption_policy: CorruptionPolicy,
    pub(crate) journal: JournalConfig,
    pub(crate) quota: Option<DiskQuota>,
    pub(crate) reserve: Arc<DiskReserve>,
    pub(crate) tier: Option<NodeTier>,
}

/// The next step for a partition directory that is not open.
enum DirectoryOutcome {
    /// It is a stray of the topic with this id, and must be deleted.
    Delete(TopicId),
    /// It stays in place, or has been set aside.
    Done,
}

/// Who works through the queue of directories to remove.
enum RemovalRunner {
    /// The calling thread, if the node is closed, or is a standalone log without background threads.
    Caller,
    /// A new background thread.
    Thread,
    /// A task of the executor, on a cluster's node without background threads.
    Task,
}

impl LogManager {
    pub(crate) fn new(
        scheduler: Arc<Scheduler>,
        log_dir: LogDir,
        checkpoints: Arc<OffsetCheckpoints>,
        metadata_partition: Option<Partition>,
        options: LogManagerOptions,
    ) -> Self {
        let LogManagerOptions { cleaner, corruption_policy, journal, quota, reserve, tier } = options;
        let env = Arc::clone(scheduler.env());
        let topics = Arc::new(LocalTopics::new(Arc::clone(&env), Arc::clone(&scheduler)));
        let flush_queue = Arc::new(FlushQueue::new());
        let writeback = Arc::new(Writeback::new(Arc::clone(&topics), env.clock().monotonic()));
        let journal = Arc::new_cyclic(|weak| {
            let requester = flush_queue.checkpoint_requester(Weak::clone(weak));
            let parallelism = scheduler.parallelism();
            let overlap: Overlap = Box::new(move |count, operation| parallelism.for_each(count, operation));
            Journal::new(Arc::clone(&log_dir.storage), &log_dir.directory, journal, env.next_seed(), requester, overlap)
        });
        let cleaner = Arc::new(LogCleaner::new(Arc::clone(&env), Arc::clone(&topics), cleaner));
        let metrics = LogMetrics::new(Arc::clone(&topics));
        let quota = quota.map(|quota| Arc::new(QuotaUsage::new(quota)));
        let removals = Arc::new(RemovalQueue::default());
        let reclaimer = SpaceReclaimer::new(
            Arc::clone(&env),
            Arc::clone(&topics),
            quota.clone(),
            Arc::clone(&reserve),
            Arc::clone(&removals),
        );
        if let Some(partition) = &metadata_partition {
            partition.maintenance().set_disk_full_handler(Arc::downgrade(reclaimer.evictor()) as _);
        }
        Self {
            env,
            scheduler,
            log_dir,
            checkpoints,
            metadata_partition: metadata_partition.map_or_default(OnceLock::from),
            needs_recovery: AtomicBool::new(false),
            topics,
            flush_queue,
            writeback,
            journal,
            replay_error: OnceLock::new(),
            cleaner,
            corruption_policy,
            quota,
            reserve,
            reclaimer: Arc::new(reclaimer),
            removals,
            metrics,
            tier,
        }
    }

    /// Returns the access to the object store, if the node has one.
    pub(crate) const fn tier(&self) -> Option<&NodeTier> {
        self.tier.as_ref()
    }

    pub(crate) const fn log_dir(&self) -> &LogDir {
        &self.log_dir
    }

    pub(crate) fn metadata_partition(&self) -> Option<&Partition> {
        self.metadata_partition.get()
    }

    /// Sets the metadata log when this node joins the metadata quorum after startup.
    pub(crate) fn set_metadata_partition(&self, partition: Partition) {
        self.metadata_partition.get_or_init(|| partition);
    }

    pub(crate) const fn topics(&self) -> &Arc<LocalTopics> {
        &self.topics
    }

    pub(crate) const fn flush_queue(&self) -> &Arc<FlushQueue> {
        &self.flush_queue
    }

    pub(crate) const fn writeback(&self) -> &Arc<Writeback> {
        &self.writeback
    }

    pub(crate) const fn cleaner(&self) -> &Arc<LogCleaner> {
        &self.cleaner
    }

    pub(crate) const fn corruption_policy(&self) -> CorruptionPolicy {
        self.corruption_policy
    }

    pub(crate) const fn metrics(&self) -> &LogMetrics {
        &self.metrics
    }

    pub(crate) fn reserve(&self) -> &DiskReserve {
        &self.reserve
    }

    pub(crate) fn removals(&self) -> &RemovalQueue {
        &self.removals
    }

    pub(crate) fn reclaimer(&self) -> &SpaceReclaimer {
        &self.reclaimer
    }

    /// Returns the configuration of a topic's partitions on this node.
    pub(crate) fn partition_config(&self, metadata: &TopicImage) -> PartitionConfig {
        let mut config = metadata.config.partition_config();
        config.tier = metadata.tiering();
        if let Some(usage) = &self.quota {
            usage.quota().limit_segment_bytes(&mut config, metadata.config.partitions);
        }
        config
    }

    /// Returns the number of open files, if the storage backend reports it.
    pub(crate) fn open_files(&self) -> Option<usize> {
        let storage = self.log_dir.storage.as_file_storage()?;
        Some(storage.open_file_count())
    }

    /// Replays and removes the journal of the previous run, which allows this run to use a new one. Call this before
    /// opening any partition other than the metadata log.
    ///
    /// A standalone log passes its metadata, so that the journal is kept for a partition whose directory is missing. A
    /// node of a cluster copies such a partition from the other replicas.
    pub(crate) fn start_journal(&self, image: Option<&MetadataImage>) {
        let mut expected = Vec::new();
        for topic in image.into_iter().flat_map(MetadataImage::topics) {
            expected.extend((0..topic.config.partitions).map(|index| TopicPartition::from((&*topic.name, index))));
        }
        // A partition without a checkpoint entry may never have been created, so its directory need not exist.
        expected.retain(|name| self.checkpoints.contains(name));
        let reserve = Some(&*self.reserve);
        match replay_journal(&self.log_dir, &expected, reserve, Some(&self.scheduler)) {
            Ok(()) => self.journal.enable(),
            Err(error) => {
                self.replay_error.get_or_init(|| error);
                self.report_journal_errors();
            }
        }
    }

    /// Fails if the replay has failed because the process ran out of file descriptors or memory. The log should then
    /// not open, because the journal would stay disabled for the whole run, long after that shortage has ended.
    pub(crate) fn check_journal_replay(&self) -> Result<()> {
        match self.replay_error.get() {
            Some(error) if error.is_shortage() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Starts to remove the journal's copies of records, some of which may have been deleted. Does not block.
    pub(crate) fn erase_journal(&self) {
        self.journal.request_erasure();
    }

    /// Adds the reasons why the partitions cannot use the journal to the background errors.
    pub(crate) fn report_journal_errors(&self) {
        if let Some(error) = self.replay_error.get() {
            report_error!(
                self.env,
                error,
                "failed to replay the journal, which stays disabled until the log is opened again"
            );
        }
        if let Some(error) = self.journal.take_error() {
            report_error!(self.env, &error, "failed to write the journal");
        }
    }

    /// Checkpoints the recovered partitions, then deletes their own checkpoint and lock files. A partition has such
    /// files if it was once opened on its own, outside a log.
    pub(crate) fn finish_startup(&self, image: &MetadataImage) -> Result<()> {
        // An outdated checkpoint can list a deleted topic, whose offsets must not apply to a new topic of that name.
        self.checkpoints.retain(&|name| image.topic(&name.topic).is_some() || name.to_string() == METADATA_DIR);
        let topics = self.topics.snapshot();
        for partition in self.all_partitions(&topics) {
            partition.maintenance().stage_checkpoints()?;
        }
        let has_files_to_delete =
            self.all_partitions(&topics).into_iter().any(|partition| partition.dir().checkpoints.has_unmanaged_files());
        if !has_files_to_delete {
            // Nothing depends on this save, so on a full disk it is left to the maintenance.
            skip_if_disk_full(self.checkpoints.save())?;
            return Ok(());
        }
        self.checkpoints.save()?;
        for partition in self.all_partitions(&topics) {
            partition.dir().checkpoints.remove_unmanaged_files()?;
        }
        Ok(())
    }

    /// Saves the checkpoints. If that fails, syncs each partition's inventory file instead. That file also records how
    /// far the partition is synced, which recovery needs to tell damage from an incomplete last write.
    pub(crate) fn save_checkpoints(&self) -> Result<()> {
        let Err(error) = self.checkpoints.save() else { return Ok(()) };
        for partition in self.all_partitions(&self.topics.snapshot()) {
            partition.dir().sync_inventory();
        }
        Err(error)
    }

    /// Marks a topic of a standalone log as unavailable if one of its partitions is a link to a missing target. Call
    /// this before opening the partitions.
    ///
    /// Requests for an unavailable topic fail. The topic stays unavailable even if the target returns, because the log
    /// searches partitions for hanging transactions and used producer ids only at startup. This method fails for an
    /// internal topic, whose coordinator would otherwise appear to have no state.
    pub(crate) fn exclude_unreachable_topics(&self, image: &MetadataImage) -> Result<()> {
        for name in self.log_dir.dangling_links_among(&self.log_dir.list()?) {
            let Some(topic) = image.topic(&name.topic) else { continue };
            if name.partition >= topic.config.partitions {
                continue;
            }
            let path = self.log_dir.path(&name.to_string());
            let error = Error::InvalidLogDir { path, reason: LogDirProblem::DanglingLink };
            if is_internal(&topic.name) {
                return Err(error);
            }
            report_error!(self.env, &error, topic = &topic.name, "failed to open topic {}", topic.name);
            self.topics.mark_unavailable(&topic.name, topic.id, error);
            self.set_needs_recovery(true);
        }
        Ok(())
    }

    /// In a standalone log, opens and reconfigures partitions to match `image`. Skips the topics in `failures`, and
    /// adds those that fail or are unreachable. `applied` is an earlier image that had no failures. Topics that have
    /// not changed since then are not examined.
    ///
    /// The caller must have closed the deleted topics.
    pub(crate) fn apply_image(&self, image: &MetadataImage, applied: &MetadataImage, failures: &mut TopicErrors) {
        let changed = image.topic_changes_since(applied).inserted;
        for topic in &changed {
            // A topic that a full disk has made unavailable gets another attempt. An unreachable one does not.
            if let Err(error) = self.topics.check_available(&topic.name)
                && !error.is_disk_full()
            {
                failures.insert(topic.name.clone(), error);
            }
        }
        let current = self.topics.snapshot();
        let opened = self.open_missing_partitions(image, &changed, &current, failures);
        let updated = update_topics(self, &changed, &current, opened, failures);
        if !updated.is_empty() {
            self.topics.publish_updates(updated);
        }
    }

    /// Stops publishing a deleted topic, and returns it if it was published.
    pub(crate) fn unpublish_topic(&self, name: &str, id: TopicId) -> Option<Arc<Topic>> {
        self.topics.forget_unavailable(id);
        let mut topics = Topics::clone(&self.topics.snapshot());
        let topic = topics.remove(name).filter(|topic| topic.id == id)?;
        self.metrics.publish_topic_deletion(&topic, topics);
        Some(topic)
    }

    /// Stops publishing a deleted topic, closes its partitions, and starts to remove their files in the background.
    pub(crate) fn close_topic(self: &Arc<Self>, name: &str, id: TopicId) {
        let Some(topic) = self.unpublish_topic(name, id) else { return };
        let partitions: Vec<_> = topic.local_partitions().collect();
        // Errors do not matter, because the files are about to be deleted.
        self.scheduler.parallel_map(&partitions, |partition| partition.close_with_reason(CloseReason::TopicDeleted));
        if self.env.check_open().is_ok() {
            let names = partitions.iter().map(|partition| partition.name());
            self.start_removals(names.map(|name| (name.to_string(), Removal::Partition(id, name.clone()))).collect());
        }
    }

    /// Queues directories for removal, and starts to work through the queue unless that is already happening.
    fn start_removals(self: &Arc<Self>, removals: Vec<(String, Removal)>) {
        let needs_runner = self.removals.add(removals);
        if !needs_runner {
            return;
        }
        let manager = Arc::clone(self);
        match self.removal_runner() {
            RemovalRunner::Caller => self.run_removals(),
            RemovalRunner::Thread => {
                let spawned = self.scheduler.spawn("taffrail-remove", move |_| manager.run_removals());
                if spawned.is_err() {
                    // Nothing would drain the queue. The metadata still shows that the directories are obsolete, so a
                    // later attempt finds them again.
                    self.removals.clear();
                }
            }
            RemovalRunner::Task => self.scheduler.executor().spawn(manager.run_removals_as_task()).detach(),
        }
    }

    fn removal_runner(&self) -> RemovalRunner {
        let has_threads = self.scheduler.has_background_threads();
        let is_closed = self.env.check_open().is_err();
        if is_closed {
            RemovalRunner::Caller
        } else if has_threads {
            RemovalRunner::Thread
        } else if self.env.cluster().is_some() {
            RemovalRunner::Task
        } else {
            RemovalRunner::Caller
        }
    }

    fn run_removals(&self) {
        while self.remove_next().is_continue() {}
    }

    async fn run_removals_as_task(self: Arc<Self>) {
        loop {
            let manager = Arc::clone(&self);
            let flow = self.scheduler.executor().run_blocking(move || manager.remove_next()).await;
            if flow.is_break() {
                return;
            }
        }
    }

    fn remove_next(&self) -> ControlFlow<()> {
        let Some((directory, result)) = self.removals.remove_next(&self.log_dir) else { return ControlFlow::Break(()) };
        // A standalone log ignores the error here. It later calls `remove_topic`, which tries again and returns it.
        if let Err(error) = result
            && self.env.cluster().is_some()
        {
            let path = self.env.directory().join(directory);
            report_error!(self.env, &error, partition_dir = &path, "failed to delete a replica");
        }
        ControlFlow::Continue(())
    }

    /// Finishes the queued removals of a node that has closed.
    pub(crate) fn finish_removals(&self) {
        if !self.scheduler.has_background_threads() {
            self.run_removals();
        }
        self.removals.wait_for_all();
    }

    /// Returns the deleted topics whose files are being removed in the background. First waits for those whose names
    /// `image` has reused.
    pub(crate) fn removals_in_progress(&self, image: &MetadataImage) -> SortedSet<TopicId> {
        for name in self.removals.topics().values() {
            if image.topic_names().any(|other| other.eq_ignore_ascii_case(name)) {
                self.removals.wait_for_topic(name);
            }
        }
        self.removals.topics().keys().copied().collect()
    }

    /// In a standalone log, durably removes what is left of a deleted topic's directories. The topic must be closed,
    /// and not among the [`Self::removals_in_progress`].
    pub(crate) fn remove_topic(&self, name: &str, id: TopicId, partitions: u32) -> Result<()> {
        let indexes: Vec<u32> = (0..partitions).collect();
        let results = self.scheduler.parallel_map(&indexes, |index| self.remove_partition(name, id, *index));
        for result in results {
            result?;
        }
        self.log_dir.sync()?;
        // Save the checkpoints now, so that a new topic with the same name cannot inherit the old entries.
        self.checkpoints.save()
    }

    /// In a cluster, starts to remove the strays among `entries`: the partition directories that satisfy `is_stray`,
    /// and the `*-delete` directories of earlier removals. A directory that was copied in from another log is set aside
    /// instead.
    ///
    /// Skips the open partitions, and the directories in `busy`, which are being opened, closed or removed in the
    /// background. Adds the names of the directories that it queues to `queued_names`, so that the caller can treat
    /// them as busy until they leave the queue.
    ///
    /// Also syncs the log directory, which makes the removals that have already finished durable. After an error,
    /// continues with the other directories, and returns the first error.
    ///
    /// A corrupt topic id is first corrected from `image`, so that it is not mistaken for that of another topic.
    pub(crate) fn remove_strays(
        self: &Arc<Self>,
        image: &MetadataImage,
        entries: &[DirEntry],
        busy: &SortedSet<String>,
        queued_names: &mut SortedSet<String>,
        is_stray: &dyn Fn(TopicId, &TopicPartition) -> bool,
    ) -> Result<()> {
        let topics = self.topics.snapshot();
        let is_open =
            |name: &TopicPartition| topics.get(&*name.topic).is_some_and(|topic| topic.replica(name.partition).is_ok());
        let renamed = self.log_dir.renamed_among(entries)?.into_iter().filter(|name| !busy.contains(name));
        let mut strays: Vec<_> = renamed.map(|name| (name, Removal::Renamed)).collect();
        let mut result = Ok(());
        for name in self.log_dir.partitions_among(entries) {
            if is_open(&name) || busy.contains(&name.to_string()) {
                continue;
            }
            match self.handle_directory(image, &name, is_stray) {
                Ok(DirectoryOutcome::Delete(id)) => strays.push((name.to_string(), Removal::Partition(id, name))),
                Ok(DirectoryOutcome::Done) => {}
                Err(error) => keep_first_error(&mut result, Err(error)),
            }
        }
        for name in self.log_dir.dangling_links_among(entries) {
            if self.is_obsolete_link(image, &name, is_stray) && !busy.contains(&name.to_string()) {
                self.checkpoints.remove(&name);
                let removed = self.log_dir.remove_dangling_link(&name);
                keep_first_error(&mut result, removed);
            }
        }
        // Save the checkpoints before deleting, because after a crash, a checkpoint entry without a directory would
        // look like a lost replica. Delete even if that fails, because on a full disk the save can succeed only after
        // the deletion.
        keep_first_error(&mut result, self.checkpoints.save());
        keep_first_error(&mut result, self.log_dir.sync());
        queued_names.extend(strays.iter().map(|(name, _)| name.clone()));
        self.start_removals(strays);
        result
    }

    /// In a cluster, sets aside every partition directory, unless `image` lists the partition and `is_kept` accepts it.
    /// No partition may be open. Directories without a topic id are left to [`Self::remove_strays`], which never
    /// deletes their records.
    pub(crate) fn set_aside_unless(
        &self,
        image: &MetadataImage,
        is_kept: &dyn Fn(&PartitionImage) -> bool,
    ) -> Result<()> {
        let mut unassigned = Vec::new();
        for name in self.log_dir.list_partitions()? {
            let is_kept_as = |id| image.partition(id, name.partition).is_some_and(is_kept);
            match self.read_corrected_topic_id(image, &name) {
                Ok(Some(id)) if !is_kept_as(id) => unassigned.push((name, id)),
                Ok(_) => {}
                // The topic id is unreadable, but the name is that of a replica to keep. Opening that replica reports
                // the error later, without holding up the others.
                Err(_) if image.topic(&name.topic).is_some_and(|topic| is_kept_as(topic.id)) => {}
                Err(error) => return Err(error),
            }
        }
        for (name, _) in &unassigned {
            self.checkpoints.remove(name);
        }
        self.checkpoints.save()?;
        for (name, id) in &unassigned {
            self.set_aside(name, *id, "the recovered cluster does not assign this replica to this node")?;
        }
        self.log_dir.sync()
    }

    /// Returns whether a link to a missing target belonged to a replica that this node should no longer have. A link
    /// that never belonged to a replica may be another program's.
    fn is_obsolete_link(
        &self,
        image: &MetadataImage,
        name: &TopicPartition,
        is_stray: &dyn Fn(TopicId, &TopicPartition) -> bool,
    ) -> bool {
        match image.topic(&name.topic) {
            Some(topic) => is_stray(topic.id, name),
            None => self.checkpoints.contains(name) && name.to_string() != METADATA_DIR,
        }
    }

    /// Reads the topic id of a partition directory that is not open, and handles the directory accordingly.
    fn handle_directory(
        &self,
        image: &MetadataImage,
        name: &TopicPartition,
        is_stray: &dyn Fn(TopicId, &TopicPartition) -> bool,
    ) -> Result<DirectoryOutcome> {
        match self.read_corrected_topic_id(image, name) {
            Ok(Some(id)) => self.handle_directory_with_id(image, name, id, is_stray),
            Ok(None) => {
                self.handle_directory_without_id(image, name, is_stray)?;
                Ok(DirectoryOutcome::Done)
            }
            Err(error @ Error::Io { .. }) => Err(error),
            // The file that stores the topic id has an unsupported version, so leave the directory alone.
            Err(_) => Ok(DirectoryOutcome::Done),
        }
    }

    /// Sets a directory aside if it comes from another log, or prepares its deletion if it is a stray.
    fn handle_directory_with_id(
        &self,
        image: &MetadataImage,
        name: &TopicPartition,
        id: TopicId,
        is_stray: &dyn Fn(TopicId, &TopicPartition) -> bool,
    ) -> Result<DirectoryOutcome> {
        if self.is_foreign(image, name, id) {
            // If this log has a topic of the same name, the foreign directory may have overwritten that topic's
            // replica. In that case, keep the checkpoint so that `is_suspect` detects the loss.
            if image.topic(&name.topic).is_none() {
                self.checkpoints.remove(name);
            }
            self.set_aside(name, id, &format!("the cluster does not know topic id {id}"))?;
            return Ok(DirectoryOutcome::Done);
        }
        if is_stray(id, name) {
            self.checkpoints.remove(name);
            return Ok(DirectoryOutcome::Delete(id));
        }
        Ok(DirectoryOutcome::Done)
    }

    /// Handles a directory whose topic id is missing or corrupt. It is deleted only if it is a stray without records.
    fn handle_directory_without_id(
        &self,
        image: &MetadataImage,
        name: &TopicPartition,
        is_stray: &dyn Fn(TopicId, &TopicPartition) -> bool,
    ) -> Result<()> {
        match image.topic(&name.topic) {
            None => self.set_aside_former_replica(name)?,
            Some(topic) if is_stray(topic.id, name) => {
                if self.log_dir.is_unfinished_partition(name)? {
                    // The replica was moved away after an attempt to create it had failed, or it was removed and its
                    // directory had to stay. There is little or nothing to delete, so it need not be queued.
                    self.log_dir.remove_partition(name, topic.id)?;
                } else {
                    self.set_aside_former_replica(name)?;
                }
            }
            Some(topic) => self.adopt_or_set_aside(image, name, topic)?,
        }
        Ok(())
    }

    /// Reads a partition's topic id, after correcting it from `image` if it is corrupt.
    fn read_corrected_topic_id(&self, image: &MetadataImage, name: &TopicPartition) -> Result<Option<TopicId>> {
        if let Some(topic) = image.topic(&name.topic) {
            self.log_dir.correct_topic_id(name, topic.id)?;
        }
        self.log_dir.read_topic_id(name)
    }

    /// Returns whether this log has used the directory for a replica, and the directory still has data.
    fn was_replica(&self, name: &TopicPartition) -> Result<bool> {
        Ok(self.checkpoints.contains(name) && !self.log_dir.has_nothing_to_keep(name)?)
    }

    /// Sets a directory without a topic id aside if it held a replica, so that a later replica of the same name does
    /// not inherit the records.
    fn set_aside_former_replica(&self, name: &TopicPartition) -> Result<()> {
        if self.was_replica(name)? {
            self.set_aside_without_id(name)?;
            self.checkpoints.remove(name);
        }
        Ok(())
    }

    /// Handles a directory without a topic id, which is named like a replica of `topic` that this node should have.
    ///
    /// The directory is either that replica, or left over from a deleted topic of the same name. If it may be left over
    /// and another node leads the partition, the directory is set aside, and the records are fetched from the leader
    /// again. Otherwise the directory is kept as the replica, because it may be the last copy.
    fn adopt_or_set_aside(&self, image: &MetadataImage, name: &TopicPartition, topic: &TopicImage) -> Result<()> {
        // Nothing can be left over if no topic has been deleted.
        let may_be_left_over = self.was_replica(name)? && !image.recently_deleted().is_empty();
        let leader = image.partition(topic.id, name.partition).and_then(|partition| partition.state.leader);
        let has_other_leader = leader.is_some_and(|leader| leader != self.env.node_id());
        if may_be_left_over && has_other_leader {
            // The checkpoint stays, so that `is_suspect` detects the loss.
            self.set_aside_without_id(name)
        } else {
            self.log_dir.restore_topic_id(name, topic.id)
        }
    }

    fn set_aside_without_id(&self, name: &TopicPartition) -> Result<()> {
        self.set_aside(name, self.env.new_topic_id(), "the topic id is missing or corrupt")
    }

    /// Moves a partition to a `*-stray` directory that is named after `id`, and logs the reason.
    fn set_aside(&self, name: &TopicPartition, id: TopicId, reason: &str) -> Result<()> {
        let target = self.log_dir.set_aside(name, id)?;
        trace::warn!(self.env, partition = name, "{reason}; moved {name} to {}", target.display());
        Ok(())
    }

    /// Returns `true` if a partition directory was copied in from another log, rather than left by a deleted topic.
    fn is_foreign(&self, image: &MetadataImage, name: &TopicPartition, id: TopicId) -> bool {
        // The metadata keeps only the ids of recently deleted topics. Once it has forgotten some, a directory with an
        // unknown id counts as this log's own if it has a checkpoint entry.
        let was_deleted_long_ago = !image.remembers_all_deletions() && self.checkpoints.contains(name);
        let is_known_id = image.topic_by_id(id).is_some() || image.recently_deleted().contains(&id);
        !is_known_id && !was_deleted_long_ago
    }

    /// In a cluster, returns `true` if a replica that is about to be opened may have lost data. This applies only to a
    /// replica that has a checkpoint, and so existed before. Such a replica is suspect if its topic id is missing or
    /// unreadable, or if one of its syncs failed.
    pub(crate) fn is_suspect(&self, request: &PartitionToOpen<'_>) -> bool {
        let name = request.name();
        if !self.checkpoints.contains(&name) {
            return false;
        }
        let has_topic_id = matches!(self.log_dir.read_topic_id(&name), Ok(Some(_)));
        if !has_topic_id {
            return true;
        }
        let sync_failed_file = self.log_dir.path(&name.to_string()).join(SYNC_FAILED_FILE);
        // If the check itself fails, assume that a sync has failed.
        file_exists(&*self.log_dir.storage, &sync_failed_file).unwrap_or(true)
    }

    /// In a cluster, makes the replicas that were just opened or created durable, and returns the results in order. New
    /// replicas are checkpointed, so that [`Self::is_suspect`] notices if they disappear.
    pub(crate) fn persist_replicas(&self, mut results: Vec<Result<Partition>>) -> Vec<Result<Partition>> {
        if results.is_empty() {
            return results;
        }
        let synced = self.log_dir.sync();
        let checkpointed = match &synced {
            Ok(()) => self.checkpoint_new_replicas(&results),
            Err(error) => Err(error.clone()),
        };
        // A new replica is usable once it is checkpointed. An existing one needs only the directory sync.
        for result in &mut results {
            let Ok(partition) = result else { continue };
            let required = if is_new_replica(partition) { &checkpointed } else { &synced };
            if let Err(error) = required {
                *result = Err(error.clone());
            }
        }
        results
    }

    /// Saves the checkpoints if any of the replicas that were opened is new.
    fn checkpoint_new_replicas(&self, opened: &[Result<Partition>]) -> Result<()> {
        let mut has_new_replica = false;
        for partition in opened.iter().flatten() {
            if is_new_replica(partition) {
                partition.maintenance().stage_checkpoints()?;
                has_new_replica = true;
            }
        }
        if has_new_replica {
            self.checkpoints.save()?;
        }
        Ok(())
    }

    /// Sets whether the directory has partitions that are not published and may need recovery. If so, closing the log
    /// does not mark the shutdown as clean.
    pub(crate) fn set_needs_recovery(&self, needs_recovery: bool) {
        self.needs_recovery.store(needs_recovery, Ordering::Relaxed);
    }

    /// Poisons all partitions with `cause`, without accessing the disk.
    pub(crate) fn fail_partitions(&self, cause: &Error) {
        let topics = self.topics.snapshot();
        for partition in self.all_partitions(&topics) {
            partition.health().mark_log_failed(cause.clone());
        }
    }

    /// Closes all partitions and unlocks the directory. Marks the shutdown as clean unless there was an error.
    pub(crate) fn close(&self, reason: CloseReason) -> Result<()> {
        let result = self.close_cleanly(reason);
        self.scheduler.notify_listeners();
        self.log_dir.unlock();
        result
    }

    /// Closes all partitions, saves the checkpoints and marks the shutdown as clean. Stops at the first error.
    fn close_cleanly(&self, reason: CloseReason) -> Result<()> {
        self.close_partitions(reason)?;
        // The records are durable, so a full disk only causes a recovery on the next open.
        let is_saved = skip_if_disk_full(self.checkpoints.save())?;
        if is_saved {
            skip_if_disk_full(self.mark_clean_shutdown())?;
        }
        Ok(())
    }

    /// Like [`Self::close`], but after a failed startup. The shutdown is clean only if the previous one was, because
    /// some partitions may not have been recovered.
    pub(crate) fn abort_startup(&self, was_clean: bool) {
        let result = self.close_partitions(CloseReason::LogClosed).and_then(|()| self.checkpoints.save());
        if result.is_ok() && !self.checkpoints.needs_recovery() {
            self.log_dir.restore_clean_shutdown_file(was_clean);
        }
        self.log_dir.unlock();
    }

    /// Closes every partition, even if some fail, and then the journal.
    fn close_partitions(&self, reason: CloseReason) -> Result<()> {
        let topics = self.topics.snapshot();
        let partitions = self.all_partitions(&topics);
        let results = self.scheduler.parallel_map(&partitions, |partition| partition.close_with_reason(reason));
        let are_all_closed = results.iter().all(Result::is_ok);
        let journal_result = self.journal.close(are_all_closed);
        for result in results {
            result?;
        }
        journal_result
    }

    fn all_partitions<'a>(&'a self, topics: &'a Topics) -> Vec<&'a Partition> {
        let mut partitions = Vec::new();
        for topic in topics.values() {
            partitions.extend(topic.local_partitions());
        }
        if let Some(partition) = self.metadata_partition() {
            partitions.push(partition);
        }
        partitions
    }

    /// Writes the clean-shutdown file, unless a partition may need recovery on the next open or a background task has
    /// panicked.
    fn mark_clean_shutdown(&self) -> Result<()> {
        // A panic may have interrupted a write.
        let has_panicked = matches!(self.env.failure(), Some(Error::Internal { .. }));
        if self.checkpoints.needs_recovery() || has_panicked || self.needs_recovery.load(Ordering::Relaxed) {
            Ok(())
        } else {
            self.log_dir.write_clean_shutdown_file()
        }
    }

    fn remove_partition(&self, topic: &str, id: TopicId, index: u32) -> Result<()> {
        let name = TopicPartition { topic: topic.to_owned(), partition: index };
        let is_removed = self.log_dir.remove_partition(&name, id)?;
        if is_removed {
            self.checkpoints.remove(&name);
        }
        Ok(())
    }

    /// In a standalone log, opens or creates the partitions that are in the metadata but not open yet.
    fn open_missing_partitions(
        &self,
        image: &MetadataImage,
        topics: &[&Arc<TopicImage>],
        current: &Topics,
        failures: &mut TopicErrors,
    ) -> SortedMap<String, Vec<Partition>> {
        let mut missing = Vec::new();
        // Skip the topics in `failures`. A topic is there, for example, until the deletion of an earlier topic with the
        // same name has finished.
        for metadata in topics.iter().filter(|metadata| !failures.contains_key(&metadata.name)) {
            let open_count = published_topic(current, metadata).map_or(0, |existing| existing.partition_count());
            for index in open_count..metadata.config.partitions {
                missing.push(PartitionToOpen { metadata, index });
            }
        }
        let mut opened: SortedMap<String, Vec<Partition>> = SortedMap::new();
        if missing.is_empty() {
            return opened;
        }
        let mut results = self.open_partitions(&missing);
        if let Some(epoch) = image.first_leader_epoch() {
            results = self.scheduler.parallel_map(&results, |result| skip_epochs_below(result.clone()?, epoch));
        }
        // One sync makes all new directory entries durable.
        let synced = self.log_dir.sync();
        for (request, result) in missing.iter().zip(results) {
            let topic = request.metadata.name.clone();
            match (result, synced.clone()) {
                (Ok(partition), Ok(())) => opened.entry(topic).or_default().push(partition),
                (Err(error), _) | (Ok(_), Err(error)) => {
                    failures.entry(topic).or_insert(error);
                }
            }
        }
        // A checkpoint entry shows that the directory must exist. If it cannot be written now, maintenance writes it.
        if let Err(error) = self.checkpoints.add_partitions(opened.values().flatten().map(|partition| partition.name()))
        {
            trace::warn!(self.env, error = &error, "failed to checkpoint new partitions");
        }
        opened
    }

    /// Opens or creates partitions in parallel, and returns the results in order.
    pub(crate) fn open_partitions(&self, requests: &[PartitionToOpen<'_>]) -> Vec<Result<Partition>> {
        let conflicts = self.find_name_conflicts(requests);
        self.scheduler.parallel_map(requests, |request| match conflicts.get(&request.metadata.name) {
            Some(error) => Err(error.clone()),
            None => self.open_partition(request),
        })
    }

    /// Returns the topics that must not be passed to [`Self::open_partition`].
    pub(crate) fn find_name_conflicts(&self, requests: &[PartitionToOpen<'_>]) -> TopicErrors {
        if requests.is_empty() {
            return TopicErrors::new();
        }
        let mut names = DirectoryNames::read(&*self.log_dir.storage, &self.log_dir.directory);
        let mut conflicts = TopicErrors::new();
        for request in requests {
            let inserted = match &mut names {
                Ok(names) => names.insert(&request.name().to_string()),
                Err(error) => Err(error.clone()),
            };
            if let Err(error) = inserted {
                conflicts.insert(request.metadata.name.clone(), error);
            }
        }
        conflicts
    }

    pub(crate) fn open_partition(&self, request: &PartitionToOpen<'_>) -> Result<Partition> {
        let name = request.name();
        if request.metadata.tier.is_some() {
            self.require_store(&name.topic)?;
        }
        let flusher = PartitionFlusher::new(&self.flush_queue);
        let context = LogContext {
            checkpoints: Arc::clone(&self.checkpoints),
            topic_id: request.metadata.id,
            flush_listener: Some(Arc::clone(&flusher) as _),
            kind: if self.env.has_failover() { PartitionKind::Replica } else { PartitionKind::Standalone },
            node_id: self.env.cluster_node_id(),
        };
        // The coordinators decide for themselves which corrupt records they can skip.
        let policy = if is_internal(&name.topic) { CorruptionPolicy::Tolerate } else { self.corruption_policy };
        let partition = Partition::builder(self.log_dir.path(&name.to_string()))
            .config(self.partition_config(request.metadata))
            .storage(Arc::clone(&self.log_dir.storage))
            .clock(Arc::clone(self.env.clock()))
            .clock_monitor(Arc::clone(self.env.clock_monitor()))
            .cleaner(self.cleaner.config())
            .corruption_policy(policy)
            .in_log(context)
            .open()?;
        flusher.attach(&partition);
        partition.flusher().set_journal(&self.journal);
        if let Some(tier) = &self.tier {
            tier.connect(&partition);
        }
        partition.maintenance().set_disk_full_handler(Arc::downgrade(&self.reclaimer) as _);
        if let Some(usage) = &self.quota {
            partition.maintenance().set_quota(QuotaShare::new(usage, is_internal(&name.topic)));
        }
        Ok(partition)
    }
}

/// Raises a partition's leader epoch to `epoch`, the first one of a log that was restored from a backup.
///
/// The original log may have used the lower epochs for other records after the backup, and a consumer notices the
/// difference only if the epochs differ. This applies to a new partition too, because the original may have added it as
/// well.
fn skip_epochs_below(partition: Partition, epoch: LeaderEpoch) -> Result<Partition> {
    if partition.leader_epoch() < epoch {
        partition.begin_leader_epoch(epoch)?;
    }
    Ok(partition)
}

/// Identifies a partition to open or create by its topic's metadata and its index.
pub(crate) struct PartitionToOpen<'c> {
    pub(crate) metadata: &'c TopicImage,
    pub(crate) index: u32,
}

impl PartitionToOpen<'_> {
    pub(crate) const fn id(&self) -> PartitionId {
        PartitionId::new(self.metadata.id, self.index)
    }

    pub(crate) fn name(&self) -> TopicPartition {
        TopicPartition { topic: self.metadata.name.clone(), partition: self.index }
    }
}

/// In a standalone log, applies configuration changes, and returns the new and changed topics. A topic that failed
/// keeps its previous version, if it has one.
fn update_topics(
    manager: &LogManager,
    topics: &[&Arc<TopicImage>],
    current: &Topics,
    mut opened: SortedMap<String, Vec<Partition>>,
    failures: &mut TopicErrors,
) -> Vec<Topic> {
    let mut updated = Vec::new();
    for metadata in topics {
        let name = &metadata.name;
        let existing = published_topic(current, metadata);
        let added = opened.remove(name).unwrap_or_default();
        let is_unchanged = added.is_empty() && existing.is_some_and(|topic| topic.has_config_of(metadata));
        if is_unchanged || failures.contains_key(name) {
            continue;
        }
        let mut routes = Vec::new();
        if let Some(existing) = existing {
            if let Err(error) =
                reconfigure_partitions(&manager.scheduler, existing, &manager.partition_config(metadata))
            {
                failures.insert(name.clone(), error);
                continue;
            }
            routes.extend_from_slice(&existing.routes);
        }
        for partition in added {
            routes.push(Route::standalone(partition));
        }
        updated.push(Topic::new(metadata, routes));
    }
    updated
}

/// Returns the published version of the topic that `metadata` describes, but not a deleted topic of the same name.
fn published_topic<'t>(topics: &'t Topics, metadata: &TopicImage) -> Option<&'t Arc<Topic>> {
    topics.get(metadata.name.as_str()).filter(|topic| topic.id == metadata.id)
}

/// Applies `config` to the open partitions of `topic`, and returns the first error.
fn reconfigure_partitions(scheduler: &Scheduler, topic: &Topic, config: &PartitionConfig) -> Result<()> {
    let partitions: Vec<_> = topic.local_partitions().collect();
    // Update every partition even if one fails, because the new retention settings are already committed.
    scheduler.parallelism().try_sync_each(partitions.len(), &|index| partitions[index].apply_config(config.clone()))
}

/// Returns `true` if a replica that was just opened is empty and has lost nothing.
fn is_new_replica(partition: &Partition) -> bool {
    partition.log_end_offset() == Offset::ZERO && partition.recovery().is_intact()
}

/// Stores `next` in `result`, unless that already holds an error.
fn keep_first_error(result: &mut Result<()>, next: Result<()>) {
    if result.is_ok() {
        *result = next;
    }
}
