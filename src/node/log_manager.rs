//! Creates, opens, reconfigures and deletes local partitions to match the cluster metadata.
//!
//! Every operation is idempotent, so the next call resumes after a crash or an error at any point. *Publishing* a topic
//! adds it to [`LocalTopics`], where clients find it. A standalone log does so only when all its partitions are open.
//! In a cluster, the `ReplicaLoader` decides what to publish.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use super::disk_reserve::DiskReserve;
use super::environment::Environment;
use super::flush_queue::{FlushQueue, PartitionFlusher};
use super::journal_replay::replay_journal;
use super::local_topics::{LocalTopics, Route, Topic, Topics};
use super::log_cleaner::LogCleaner;
use super::log_dir::{LogDir, METADATA_DIR};
use super::metrics::LogMetrics;
use super::scheduler::Scheduler;
use super::space_reclaimer::SpaceReclaimer;
use crate::config::{CleanerConfig, CorruptionPolicy, DiskQuota, JournalConfig, PartitionConfig};
use crate::controller::{MetadataImage, TopicImage, is_internal};
use crate::error::{CloseReason, Error, LogDirProblem, Result};
use crate::journal::Journal;
use crate::partition::{LogContext, OffsetCheckpoints, Partition, QuotaShare, QuotaUsage, SYNC_FAILED_FILE};
use crate::storage::checkpoint::skip_if_disk_full;
use crate::trace;
use crate::types::{Offset, TopicId, TopicPartition};

/// The error for each topic whose partitions could not be updated to match the metadata, by topic name.
pub(super) type TopicErrors = BTreeMap<String, Error>;

/// Owns the log directory and the partitions in it, like Kafka's `LogManager`.
///
/// After startup, callers must hold the admin lock (see `ControllerClient::exclusively`) to call a method that changes
/// the directory.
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
    journal: Arc<Journal>,
    /// The failure of the replay at startup, which keeps the journal disabled.
    replay_error: OnceLock<Error>,
    cleaner: Arc<LogCleaner>,
    corruption_policy: CorruptionPolicy,
    quota: Option<Arc<QuotaUsage>>,
    reserve: Arc<DiskReserve>,
    reclaimer: Arc<SpaceReclaimer>,
    metrics: LogMetrics,
}

/// The settings and resources that apply to all partitions.
pub(super) struct LogManagerOptions {
    pub(super) cleaner: CleanerConfig,
    pub(super) corruption_policy: CorruptionPolicy,
    pub(super) journal: JournalConfig,
    pub(super) quota: Option<DiskQuota>,
    pub(super) reserve: Arc<DiskReserve>,
}

impl LogManager {
    pub(super) fn new(
        env: Arc<Environment>,
        scheduler: Arc<Scheduler>,
        log_dir: LogDir,
        checkpoints: Arc<OffsetCheckpoints>,
        metadata_partition: Option<Partition>,
        options: LogManagerOptions,
    ) -> Self {
        let LogManagerOptions { cleaner, corruption_policy, journal, quota, reserve } = options;
        let topics = Arc::new(LocalTopics::new(Arc::clone(&env), Arc::clone(&scheduler)));
        let flush_queue = Arc::new(FlushQueue::new());
        let journal = Arc::new_cyclic(|weak| {
            let requester = flush_queue.checkpoint_requester(Weak::clone(weak));
            Journal::new(Arc::clone(&log_dir.storage), &log_dir.directory, journal, env.next_seed(), requester)
        });
        let cleaner = Arc::new(LogCleaner::new(Arc::clone(&env), Arc::clone(&topics), cleaner));
        let metrics = LogMetrics::new(Arc::clone(&topics));
        let quota = quota.map(|quota| Arc::new(QuotaUsage::new(quota)));
        let reclaimer = SpaceReclaimer::new(Arc::clone(&env), Arc::clone(&topics), quota.clone(), Arc::clone(&reserve));
        Self {
            env,
            scheduler,
            log_dir,
            checkpoints,
            metadata_partition: metadata_partition.map(OnceLock::from).unwrap_or_default(),
            needs_recovery: AtomicBool::new(false),
            topics,
            flush_queue,
            journal,
            replay_error: OnceLock::new(),
            cleaner,
            corruption_policy,
            quota,
            reserve,
            reclaimer: Arc::new(reclaimer),
            metrics,
        }
    }

    pub(super) const fn log_dir(&self) -> &LogDir {
        &self.log_dir
    }

    pub(super) fn metadata_partition(&self) -> Option<&Partition> {
        self.metadata_partition.get()
    }

    /// Sets the metadata log when this node joins the metadata quorum after startup.
    pub(super) fn set_metadata_partition(&self, partition: Partition) {
        self.metadata_partition.get_or_init(|| partition);
    }

    pub(super) const fn topics(&self) -> &Arc<LocalTopics> {
        &self.topics
    }

    pub(super) const fn flush_queue(&self) -> &Arc<FlushQueue> {
        &self.flush_queue
    }

    pub(crate) const fn cleaner(&self) -> &Arc<LogCleaner> {
        &self.cleaner
    }

    pub(crate) const fn metrics(&self) -> &LogMetrics {
        &self.metrics
    }

    pub(crate) fn reserve(&self) -> &DiskReserve {
        &self.reserve
    }

    pub(super) fn reclaimer(&self) -> &SpaceReclaimer {
        &self.reclaimer
    }

    /// Returns the configuration of a topic's partitions on this node.
    pub(super) fn partition_config(&self, metadata: &TopicImage) -> PartitionConfig {
        let mut config = metadata.config.partition_config();
        if let Some(usage) = &self.quota {
            usage.quota().limit_segment_bytes(&mut config, metadata.config.partitions);
        }
        config
    }

    /// Returns the number of open files, if the storage backend reports it.
    pub(crate) fn open_files(&self) -> Option<usize> {
        self.log_dir.storage.open_file_count()
    }

    /// Replays and removes the journal of the previous run, which allows this run to use a new one. Call this before
    /// opening any partition other than the metadata log.
    pub(super) fn start_journal(&self) {
        let reserve = Some(&*self.reserve);
        match replay_journal(&self.log_dir, reserve, Some(&self.scheduler)) {
            Ok(()) => self.journal.enable(),
            Err(error) => {
                self.replay_error.get_or_init(|| error);
                self.report_journal_errors();
            }
        }
    }

    /// Adds the reasons why the partitions cannot use the journal to the background errors.
    pub(super) fn report_journal_errors(&self) {
        let errors = self.env.background_errors();
        if let Some(error) = self.replay_error.get() {
            errors.report("replay the journal, which stays disabled until the log is opened again", error);
        }
        if let Some(error) = self.journal.take_error() {
            errors.report("write the journal", &error);
        }
    }

    /// Checkpoints the recovered partitions, then deletes their own checkpoint and lock files. A partition has such
    /// files if it was once opened on its own, outside a log.
    pub(super) fn finish_startup(&self) -> Result<()> {
        let topics = self.topics.snapshot();
        self.all_partitions(&topics).try_for_each(Partition::stage_checkpoints)?;
        if !self.all_partitions(&topics).any(Partition::has_standalone_files) {
            // Maintenance saves the checkpoints once there is space.
            return skip_if_disk_full(self.checkpoints.save()).map(drop);
        }
        self.checkpoints.save()?;
        self.all_partitions(&topics).try_for_each(Partition::remove_standalone_files)
    }

    pub(super) fn save_checkpoints(&self) -> Result<()> {
        self.checkpoints.save()
    }

    /// Marks a topic of a standalone log as unavailable if one of its partitions is a link to a missing target. Call
    /// this before opening the partitions.
    ///
    /// The topic stays unavailable even if the target returns, because only startup finds its hanging transactions and
    /// its producer ids. Fails for an internal topic, whose coordinator would otherwise appear to have no state.
    pub(super) fn exclude_unreachable_topics(&self, image: &MetadataImage) -> Result<()> {
        for name in self.log_dir.list_dangling_links()? {
            let Some(topic) = image.topic(&name.topic) else { continue };
            if name.partition >= topic.config.partitions {
                continue;
            }
            let path = self.log_dir.path(&name.to_string());
            let error = Error::InvalidLogDir { path, reason: LogDirProblem::DanglingLink };
            if is_internal(&topic.name) {
                return Err(error);
            }
            self.env.background_errors().report(&format!("open topic {}", topic.name), &error);
            self.topics.mark_unavailable(&topic.name, topic.id, error);
            self.set_needs_recovery(true);
        }
        Ok(())
    }

    /// Opens and reconfigures partitions to match `image`. Skips the topics in `failures`, and adds those that fail or
    /// are unavailable.
    pub(super) fn apply_image(&self, image: &MetadataImage, failures: &mut TopicErrors) {
        for topic in image.topics() {
            if let Err(error) = self.topics.check_available(&topic.name) {
                failures.insert(topic.name.clone(), error);
            }
        }
        let current = self.topics.snapshot();
        let opened = self.open_missing_partitions(image, &current, failures);
        let topics = build_topics(image, &current, opened, failures, &|topic| self.partition_config(topic));
        let is_changed = topics.len() != current.len()
            || topics.iter().zip(&*current).any(|((_, new), (_, old))| !Arc::ptr_eq(new, old));
        if is_changed {
            self.topics.publish(topics);
        }
    }

    /// Stops publishing a deleted topic and closes its partitions.
    pub(super) fn close_topic(&self, name: &str, id: TopicId) {
        self.topics.forget_unavailable(id);
        let mut topics = Topics::clone(&self.topics.snapshot());
        if topics.get(name).is_some_and(|topic| topic.id == id)
            && let Some(topic) = topics.remove(name)
        {
            self.metrics.publish_topic_deletion(&topic, topics);
            // Errors do not matter, because the files are about to be deleted.
            topic.local_partitions().for_each(|partition| drop(partition.close_with_reason(CloseReason::TopicDeleted)));
        }
    }

    /// Closes the partitions of a deleted topic and durably removes their directories.
    pub(super) fn remove_topic(&self, name: &str, id: TopicId, partitions: u32) -> Result<()> {
        self.close_topic(name, id);
        let indexes: Vec<u32> = (0..partitions).collect();
        let results = self.scheduler.parallel_map(&indexes, |index| self.remove_partition(name, id, *index));
        results.into_iter().collect::<Result<()>>()?;
        self.log_dir.sync()?;
        // Save the checkpoints now, so that a new topic with the same name cannot inherit the old entries.
        self.checkpoints.save()
    }

    /// Removes the partition directories that are not open and satisfy `is_stray`. A directory that was copied in from
    /// another log is moved to a `*-stray` directory instead. Continues after an error.
    ///
    /// A corrupt topic id is first corrected from `image`, so that it is not mistaken for that of another topic.
    pub(super) fn remove_strays(
        &self,
        image: &MetadataImage,
        is_stray: &dyn Fn(TopicId, &TopicPartition) -> bool,
    ) -> Result<()> {
        let topics = self.topics.snapshot();
        let is_open =
            |name: &TopicPartition| topics.get(&*name.topic).is_some_and(|topic| topic.replica(name.partition).is_ok());
        let (mut strays, mut result) = (Vec::new(), Ok(()));
        for name in self.log_dir.list_partitions()?.into_iter().filter(|name| !is_open(name)) {
            let corrected =
                image.topic(&name.topic).map_or(Ok(()), |topic| self.log_dir.correct_topic_id(&name, topic.id));
            match corrected.and_then(|()| self.log_dir.read_topic_id(&name)) {
                Ok(Some(id)) if self.is_foreign(image, &name, id) => {
                    // If this log has a topic of the same name, the foreign directory may have overwritten that topic's
                    // replica. In that case, keep the checkpoint so that `is_suspect` detects the loss.
                    if image.topic(&name.topic).is_none() {
                        self.checkpoints.remove(&name);
                    }
                    result = result.and(self.set_aside(&name, id, &format!("the cluster does not know topic id {id}")));
                }
                Ok(Some(id)) if is_stray(id, &name) => {
                    self.checkpoints.remove(&name);
                    strays.push((name, id));
                }
                // The replica was moved away after an attempt to create it had failed.
                Ok(None)
                    if let Some(topic) = image.topic(&name.topic)
                        && is_stray(topic.id, &name)
                        && self.log_dir.is_unused_partition(&name) =>
                {
                    strays.push((name, topic.id));
                }
                Ok(None) => {
                    let assigned = image.topic(&name.topic).filter(|topic| !is_stray(topic.id, &name));
                    result = result.and(self.resolve_unknown_topic_id(image, &name, assigned));
                }
                Err(error @ Error::Io { .. }) => result = Err(error),
                _ => {}
            }
        }
        for name in self.log_dir.list_dangling_links()? {
            // A link that never belonged to a replica is not this log's to remove.
            let is_obsolete = match image.topic(&name.topic) {
                Some(topic) => is_stray(topic.id, &name),
                None => self.checkpoints.contains(&name) && name.to_string() != METADATA_DIR,
            };
            if is_obsolete {
                self.checkpoints.remove(&name);
                result = result.and(self.log_dir.remove_dangling_link(&name));
            }
        }
        // Save the checkpoints before deleting, because after a crash, a checkpoint entry without a directory would
        // look like a lost replica. Ignore a failure, because on a full disk the save can succeed only after the
        // deletion.
        drop(self.checkpoints.save());
        let results = self.scheduler.parallel_map(&strays, |(name, id)| {
            self.log_dir.empty_partition(name)?;
            self.log_dir.remove_partition(name, *id).map(drop)
        });
        self.log_dir.sync()?;
        self.checkpoints.save()?;
        results.into_iter().fold(result, Result::and)
    }

    /// Handles a directory whose topic id is missing or corrupt. It may hold anything, so it is never deleted.
    /// `assigned` is the topic of the same name, unless it has no such replica on this node.
    ///
    /// The directory is either that replica, or left over from a deleted topic of the same name. If it may be left over
    /// and another node leads the partition, the replica is copied again. Otherwise the directory is kept as the
    /// replica, because it may be the last copy.
    fn resolve_unknown_topic_id(
        &self,
        image: &MetadataImage,
        name: &TopicPartition,
        assigned: Option<&TopicImage>,
    ) -> Result<()> {
        let was_replica = self.checkpoints.contains(name) && !self.log_dir.is_unused_partition(name);
        let set_aside = || self.set_aside(name, self.env.new_topic_id(), "the topic id is missing or corrupt");
        let Some(topic) = assigned else {
            if was_replica {
                // A later replica of this name must not inherit the records.
                set_aside()?;
                self.checkpoints.remove(name);
            }
            return Ok(());
        };
        let leader = image.partition(topic.id, name.partition).and_then(|partition| partition.state.leader);
        let has_other_leader = leader.is_some_and(|leader| leader != self.env.node_id());
        if was_replica && has_other_leader && !image.recently_deleted().is_empty() {
            // The checkpoint stays, so that `is_suspect` detects the loss.
            set_aside()
        } else {
            self.log_dir.restore_topic_id(name, topic.id)
        }
    }

    /// Moves a partition to a `*-stray` directory that is named after `id`, and logs the reason.
    fn set_aside(&self, name: &TopicPartition, id: TopicId, reason: &str) -> Result<()> {
        let target = self.log_dir.set_aside(name, id)?;
        trace::warn(&self.log_dir.directory, || format!("{reason}; moved {name} to {}", target.display()));
        Ok(())
    }

    /// Returns `true` if a partition directory was copied in from another log, rather than left by a deleted topic.
    fn is_foreign(&self, image: &MetadataImage, name: &TopicPartition, id: TopicId) -> bool {
        let was_deleted_long_ago = !image.remembers_all_deletions() && self.checkpoints.contains(name);
        image.topic_by_id(id).is_none() && !image.recently_deleted().contains(&id) && !was_deleted_long_ago
    }

    /// Returns `true` if a replica that is about to be opened may have lost data. This applies only to a replica that
    /// has a checkpoint, and so existed before. Such a replica is suspect if its topic id is missing or unreadable, or
    /// if one of its syncs failed.
    pub(super) fn is_suspect(&self, request: &PartitionToOpen<'_>) -> bool {
        let name = request.name();
        let was_poisoned =
            || self.log_dir.storage.modified(&self.log_dir.path(&name.to_string()).join(SYNC_FAILED_FILE)).is_ok();
        self.checkpoints.contains(&name)
            && (!matches!(self.log_dir.read_topic_id(&name), Ok(Some(_))) || was_poisoned())
    }

    /// Opens or creates replicas, and returns the results in order. New replicas are checkpointed, so that
    /// [`Self::is_suspect`] notices if they disappear.
    pub(super) fn open_replicas(&self, requests: &[PartitionToOpen<'_>]) -> Vec<Result<Partition>> {
        if requests.is_empty() {
            return Vec::new();
        }
        let results = self.scheduler.parallel_map(requests, |request| self.open_partition(request));
        let synced = self.log_dir.sync();
        let is_new =
            |partition: &&Partition| partition.log_end_offset() == Offset::ZERO && partition.recovery().is_intact();
        let mut new = results.iter().flatten().filter(is_new).peekable();
        let saved = synced.clone().and_then(|()| match new.peek() {
            Some(_) => new.try_for_each(Partition::stage_checkpoints).and_then(|()| self.checkpoints.save()),
            None => Ok(()),
        });
        let check = |opened: Partition| if is_new(&&opened) { &saved } else { &synced }.clone().map(|()| opened);
        results.into_iter().map(|result| result.and_then(check)).collect()
    }

    /// Sets whether the directory has partitions that are not published and may need recovery. If so, closing the log
    /// does not mark the shutdown as clean.
    pub(super) fn set_needs_recovery(&self, needs_recovery: bool) {
        self.needs_recovery.store(needs_recovery, Ordering::Relaxed);
    }

    /// Poisons all partitions with `cause`, without accessing the disk.
    pub(super) fn fail_partitions(&self, cause: &Error) {
        let topics = self.topics.snapshot();
        for partition in self.all_partitions(&topics) {
            partition.mark_log_failed(cause.clone());
        }
    }

    /// Closes all partitions and unlocks the directory. Marks the shutdown as clean unless there was an error.
    pub(super) fn close(&self, reason: CloseReason) -> Result<()> {
        let result = self.close_partitions(reason).and_then(|()| {
            // The records are durable, so a full disk only causes a recovery on the next open.
            skip_if_disk_full(self.checkpoints.save().and_then(|()| self.mark_clean_shutdown())).map(drop)
        });
        self.scheduler.notify_listeners();
        self.log_dir.unlock();
        result
    }

    /// Like [`Self::close`], but after a failed startup. The shutdown is clean only if the previous one was, because
    /// some partitions may not have been recovered.
    pub(super) fn abort_startup(&self, was_clean: bool) {
        let result = self.close_partitions(CloseReason::LogClosed).and_then(|()| self.checkpoints.save());
        if result.is_ok() && !self.checkpoints.needs_recovery() {
            self.log_dir.restore_clean_shutdown_file(was_clean);
        }
        self.log_dir.unlock();
    }

    /// Closes every partition, even if some fail, and then the journal.
    fn close_partitions(&self, reason: CloseReason) -> Result<()> {
        let topics = self.topics.snapshot();
        let partitions: Vec<_> = self.all_partitions(&topics).collect();
        let results = self.scheduler.parallel_map(&partitions, |partition| partition.close_with_reason(reason));
        let journal_result = self.journal.close(results.iter().all(Result::is_ok));
        results.into_iter().chain([journal_result]).collect()
    }

    fn all_partitions<'a>(&'a self, topics: &'a Topics) -> impl Iterator<Item = &'a Partition> {
        topics.values().flat_map(|topic| topic.local_partitions()).chain(self.metadata_partition())
    }

    /// Writes the clean-shutdown file, unless a partition may need recovery on the next open or a background task has
    /// panicked.
    fn mark_clean_shutdown(&self) -> Result<()> {
        // A panic may have interrupted a write.
        let has_panicked = matches!(self.env.failure(), Some(Error::Internal(_)));
        if self.checkpoints.needs_recovery() || has_panicked || self.needs_recovery.load(Ordering::Relaxed) {
            Ok(())
        } else {
            self.log_dir.write_clean_shutdown_file()
        }
    }

    fn remove_partition(&self, topic: &str, id: TopicId, index: u32) -> Result<()> {
        let name = TopicPartition { topic: topic.to_owned(), partition: index };
        if self.log_dir.remove_partition(&name, id)? {
            self.checkpoints.remove(&name);
        }
        Ok(())
    }

    /// Opens or creates the partitions that are in the metadata but not open yet.
    fn open_missing_partitions(
        &self,
        image: &MetadataImage,
        current: &Topics,
        failures: &mut TopicErrors,
    ) -> BTreeMap<String, Vec<Partition>> {
        let mut missing = Vec::new();
        // Skip a topic until the deletion of its predecessor with the same name has finished.
        for metadata in image.topics().filter(|metadata| !failures.contains_key(&metadata.name)) {
            let existing = current.get(metadata.name.as_str()).filter(|existing| existing.id == metadata.id);
            let open_count = existing.map_or(0, |existing| existing.routes.len());
            let open_count = u32::try_from(open_count).unwrap_or(u32::MAX);
            missing.extend((open_count..metadata.config.partitions).map(|index| PartitionToOpen { metadata, index }));
        }
        let mut opened: BTreeMap<String, Vec<Partition>> = BTreeMap::new();
        if missing.is_empty() {
            return opened;
        }
        let results = self.scheduler.parallel_map(&missing, |request| self.open_partition(request));
        // One sync makes all new directory entries durable.
        let synced = self.log_dir.sync();
        for (request, result) in missing.iter().zip(results) {
            match result.and_then(|partition| synced.clone().map(|()| partition)) {
                Ok(partition) => opened.entry(request.metadata.name.clone()).or_default().push(partition),
                Err(error) => drop(failures.entry(request.metadata.name.clone()).or_insert(error)),
            }
        }
        // A checkpoint entry shows that the directory must exist. If it cannot be written now, maintenance writes it.
        if let Err(error) = self.checkpoints.add_partitions(opened.values().flatten().map(Partition::name)) {
            trace::warn(&self.log_dir.directory, || format!("failed to checkpoint new partitions: {error}"));
        }
        opened
    }

    fn open_partition(&self, request: &PartitionToOpen<'_>) -> Result<Partition> {
        let name = request.name();
        let flusher = PartitionFlusher::new(&self.flush_queue);
        let context = LogContext {
            checkpoints: Arc::clone(&self.checkpoints),
            topic_id: request.metadata.id,
            flush_listener: Some(Arc::clone(&flusher) as _),
            fail_on_corruption: false,
            replicated: self.env.cluster().is_some(),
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
        partition.set_journal(&self.journal);
        partition.set_disk_full_handler(Arc::downgrade(&self.reclaimer) as _);
        if let Some(usage) = &self.quota {
            partition.set_quota(QuotaShare::new(usage, is_internal(&name.topic)));
        }
        Ok(partition)
    }
}

/// Identifies a partition to open or create by its topic's metadata and its index.
pub(super) struct PartitionToOpen<'c> {
    pub(super) metadata: &'c TopicImage,
    pub(super) index: u32,
}

impl PartitionToOpen<'_> {
    pub(super) const fn id(&self) -> (TopicId, u32) {
        (self.metadata.id, self.index)
    }

    pub(super) fn name(&self) -> TopicPartition {
        TopicPartition { topic: self.metadata.name.clone(), partition: self.index }
    }
}

/// Applies configuration changes and returns the topics to publish. A topic that failed keeps its previous version, if
/// it has one.
fn build_topics(
    image: &MetadataImage,
    current: &Topics,
    mut opened: BTreeMap<String, Vec<Partition>>,
    failures: &mut TopicErrors,
    partition_config: &dyn Fn(&TopicImage) -> PartitionConfig,
) -> Topics {
    let mut topics = Topics::new();
    for metadata in image.topics() {
        let name = &metadata.name;
        let existing = current.get(name.as_str()).filter(|existing| existing.id == metadata.id);
        let added = opened.remove(name).unwrap_or_default();
        let is_unchanged = existing.is_some_and(|existing| added.is_empty() && existing.config == metadata.config);
        let current_routes = existing.map_or(&[][..], |existing| &existing.routes);
        if !is_unchanged && !failures.contains_key(name) {
            // Update every partition even if one fails, because the new retention settings are already committed.
            let partitions = existing.into_iter().flat_map(|existing| existing.local_partitions());
            let results = partitions.map(|partition| partition.apply_config(partition_config(metadata)));
            let result = results.fold(Ok(()), Result::and);
            failures.extend(result.err().map(|error| (name.clone(), error)));
        }
        if is_unchanged || failures.contains_key(name) {
            topics.extend(existing.map(|existing| (Arc::clone(&existing.name), Arc::clone(existing))));
            continue;
        }
        let routes = current_routes.iter().cloned().chain(added.into_iter().map(Route::standalone)).collect();
        let name: Arc<str> = Arc::from(name.as_str());
        let topic = Topic { name: Arc::clone(&name), id: metadata.id, config: metadata.config.clone(), routes };
        topics.insert(name, Arc::new(topic));
    }
    topics
}
