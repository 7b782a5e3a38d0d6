//! Runs the controller of a standalone log, and *reconciles* the partitions with the committed metadata: it creates,
//! reconfigures and deletes them to match.
//!
//! Any command can change any topic, even a command that is rejected or only reads. The reason is that after a failed
//! fsync, the next command reloads the metadata log, which can commit the change that had failed. Every command must
//! therefore be followed by reconciliation. Other modules can reach the controller only through
//! [`AdminGuard::execute`], which does both. Within this file, `call` runs a command alone, and its callers are
//! responsible for reconciling.
//!
//! Commands and reconciliation run under the *admin lock*, which serializes all changes to the log directory.

use std::sync::Arc;

use crate::directory::base_components::BaseComponents;
use crate::directory::log_manager::{LogManager, TopicErrors};
use crate::directory::topic_import::{TopicImport, find_imports};
use crate::error::{Error, Result};
use crate::ids::DirectoryId;
use crate::metadata::cache::MetadataCache;
use crate::metadata::internal_topics::internal_topic_config;
use crate::metadata::quorum_controller::QuorumController;
use crate::metadata::state_machine::{
    Action, Command, MetadataImage, Reply, SKIPPED_PRODUCER_IDS, epoch_after_restore, is_internal,
};
use crate::partition::DiskFullHandler as _;
use crate::runtime::environment::{Environment, mix_seed};
use crate::state_machine::StateMachine;
use crate::storage::checkpoint::properties::MetaProperties;
use crate::types::{NodeId, ProducerId, TopicId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::{self, Mutex, MutexGuard};
use crate::util::trace;

/// The result of the last reconciliation.
#[derive(Default)]
struct Reconciled {
    /// The image whose topics the local partitions match. After a failure it is an empty image, so that the next
    /// reconciliation examines all topics again.
    image: sync::Arc<MetadataImage>,
    /// Whether nothing has failed, and no deletion is pending.
    is_finished: bool,
}

/// A controller that runs on the calling thread.
pub(crate) struct StandaloneController {
    env: Arc<Environment>,
    metadata: Arc<MetadataCache>,
    log_manager: Arc<LogManager>,
    /// Serializes changes to the log directory by controller commands, maintenance and shutdown.
    admin_lock: Mutex<Reconciled>,
    controller: Mutex<QuorumController>,
    /// The partitions that had no directory when their topic was imported at startup.
    absent_partitions: Mutex<Vec<TopicPartition>>,
}

impl StandaloneController {
    pub(crate) fn new(base: &BaseComponents, controller: QuorumController) -> Self {
        base.metadata.publish(controller.image());
        Self {
            env: Arc::clone(&base.env),
            metadata: Arc::clone(&base.metadata),
            log_manager: Arc::clone(&base.log_manager),
            admin_lock: Mutex::default(),
            controller: Mutex::new(controller),
            absent_partitions: Mutex::default(),
        }
    }

    /// Starts the controller and opens the partitions that the metadata lists. Then *imports* any other partition
    /// directories, which means adding them to the metadata.
    pub(crate) fn start(
        &self,
        node_id: NodeId,
        meta: Option<&MetaProperties>,
        cluster_id: Option<String>,
    ) -> Result<()> {
        // Run the controller once without inputs, so that this node, the only voter, completes its election.
        self.controller.lock().process(self.env.now(), []);
        self.init_cluster_id(node_id, meta, cluster_id)?;
        self.finish_restore()?;
        // A topic is unreachable if one of its partition directories is a symlink whose target is missing. Such a topic
        // is marked as unavailable: it is not opened, and requests for it fail.
        self.log_manager.exclude_unreachable_topics(&self.metadata.image())?;
        // Finish pending deletions first, so that their directories are not imported.
        self.reconcile_at_startup()?;
        let imports = find_imports(self.log_manager.log_dir(), &self.metadata.image())?;
        let before_imports = self.metadata.image().version();
        for import in imports {
            self.import_topic(import)?;
        }
        self.configure_internal_topics()?;
        let has_changed_metadata = self.metadata.image().version() != before_imports;
        if has_changed_metadata {
            self.reconcile_at_startup()?;
        }
        Ok(())
    }

    pub(crate) fn absent_partitions(&self) -> Vec<TopicPartition> {
        self.absent_partitions.lock().clone()
    }

    /// Adds the failure of the latest metadata snapshot, if any, to the background errors.
    pub(crate) fn report_snapshot_error(&self) {
        self.controller.lock().report_snapshot_error(&self.env);
    }

    /// Reopens the metadata log if it was poisoned by a *shortage*: the process had run out of file descriptors or
    /// memory. Unlike other I/O errors, a shortage casts no doubt on the disk.
    pub(crate) fn recover_from_shortage(&self) {
        let mut controller = self.controller.lock();
        if controller.partition().poison_cause().is_some_and(|cause| cause.is_shortage()) {
            controller.recover();
        }
    }

    /// Finishes the pending deletions when the log closes. A failure is logged, and left to the next open.
    pub(crate) fn close(&self) {
        let _admin_guard = self.lock_even_if_closed();
        self.log_manager.removals().wait_for_all();
        if self.env.failure().is_none() {
            self.recover_from_shortage();
            self.remove_deleted_topics();
        }
    }

    /// Acquires the admin lock. Fails if the node is closed.
    pub(crate) fn lock(&self) -> Result<AdminGuard<'_>> {
        let guard = self.lock_even_if_closed();
        self.env.check_open()?;
        Ok(guard)
    }

    /// Acquires the admin lock once the files of a deleted topic with this name are no longer being removed. Removing
    /// them can take long, so it happens without the lock.
    pub(crate) fn lock_after_removal(&self, topic: &str) -> Result<AdminGuard<'_>> {
        let removals = self.log_manager.removals();
        loop {
            let mut guard = self.lock()?;
            // A deletion that returned an error may still be committed. Executing any command reveals such a deletion
            // and starts to remove its files, so execute one that changes nothing.
            let (reply, _) = guard.execute(Command::CountPartitions { name: topic.to_owned() });
            reply?;
            if !removals.contains_topic(topic) {
                return Ok(guard);
            }
            drop(guard);
            removals.finish_topic(topic, self.log_manager.log_dir());
        }
    }

    pub(crate) fn lock_even_if_closed(&self) -> AdminGuard<'_> {
        AdminGuard { controller: self, reconciled: self.admin_lock.lock() }
    }

    /// Reconciles, and returns the first error that must prevent startup.
    fn reconcile_at_startup(&self) -> Result<()> {
        let image = self.metadata.image();
        let failures = self.lock()?.reconcile();
        for (topic, error) in failures {
            // If the metadata no longer has the topic, what failed was its deletion, which is retried later.
            let Some(metadata) = image.topic(&topic) else { continue };
            // Requests for an unavailable topic already fail.
            if self.log_manager.topics().check_available(&topic).is_err() {
                continue;
            }
            let can_start_without_topic = error.is_disk_full() && self.can_open_later(&topic)?;
            if !can_start_without_topic {
                return Err(error);
            }
            trace::warn!(self.env, topic = &topic, error = &error, "failed to create topic {topic}, will retry");
            // A topic that is simply absent from the local topics looks deleted, but this one may have records in the
            // journal. Make its requests fail with the disk's error until a later reconciliation opens it.
            self.log_manager.topics().mark_unavailable(&topic, metadata.id, error);
            // Until the topic's partitions are open, closing the log must not mark the shutdown as clean.
            self.log_manager.set_needs_recovery(true);
        }
        Ok(())
    }

    /// Returns whether the log can start without a topic that a full disk has kept from opening.
    ///
    /// It can if the topic's segments have never held a record, as after a creation that ran out of space. Such a topic
    /// may still have records in the journal: a power loss can discard all that was written to the segments, and the
    /// full disk then keeps the journal from restoring it.
    ///
    /// For an ordinary topic that does no harm, because its requests fail until it opens. An internal topic is
    /// different. Its coordinator would start without any state, and report for example that a group has no committed
    /// offsets.
    fn can_open_later(&self, topic: &str) -> Result<bool> {
        let log_dir = self.log_manager.log_dir();
        if is_internal(topic) && log_dir.needs_journal(topic)? {
            return Ok(false);
        }
        log_dir.is_unwritten(topic)
    }

    /// Writes the cluster id to the metadata log and creates `meta.properties`, if either is missing. An id is
    /// generated only if none is stored or configured.
    fn init_cluster_id(
        &self,
        node_id: NodeId,
        meta: Option<&MetaProperties>,
        configured_id: Option<String>,
    ) -> Result<()> {
        let properties_id = meta.and_then(|meta| meta.cluster_id.clone());
        let metadata_id = self.metadata.image().cluster_id().map(str::to_owned);
        let cluster_id = if let Some(id) = metadata_id {
            id
        } else {
            let id = properties_id.or(configured_id).unwrap_or_else(|| self.env.new_topic_id().to_string());
            self.call(Command::Format { cluster_id: id.clone() })?;
            id
        };
        if meta.is_none() {
            let directory_id = DirectoryId(self.env.new_uuid());
            self.log_manager.log_dir().write_meta_properties(&cluster_id, node_id, directory_id)?;
        }
        Ok(())
    }

    /// On the first start after a restore from a backup, skips far ahead in the leader epochs and the producer ids.
    ///
    /// The original log may have kept running after the backup, and clients may remember the epochs and ids that it
    /// used. Suppose that the backup ends at offset 100, and a consumer has read the original up to offset 150 in epoch
    /// 3. If the restored log continued in epoch 3, it could grow past offset 150, and the consumer would not notice
    /// that those are other records.
    fn finish_restore(&self) -> Result<()> {
        let image = self.metadata.image();
        let Some(highest_epoch) = image.backed_up_epoch() else { return Ok(()) };
        // Two restores must get different epochs even if the application fixes the seed.
        let seed = mix_seed(self.env.next_seed(), self.env.clock().wall().0.cast_unsigned());
        // A log that has run out of epochs or ids must still open, so that its records can be read.
        let first_leader_epoch = epoch_after_restore(highest_epoch, seed).unwrap_or(highest_epoch);
        let min_producer_id = ProducerId(image.next_producer_id().0.saturating_add(SKIPPED_PRODUCER_IDS));
        self.call(Command::FinishRestore { first_leader_epoch, min_producer_id })?;
        Ok(())
    }

    /// Adds partitions found on disk to the metadata, as a new topic or as part of an existing one. A new topic retains
    /// all records until it is configured.
    fn import_topic(&self, import: TopicImport) -> Result<()> {
        let TopicImport { topic: name, id, partitions, absent } = import;
        trace::warn!(
            self.env,
            topic = &name,
            "importing topic {name} with {partitions} partitions, because the metadata lacks its directories"
        );
        if !absent.is_empty() {
            trace::warn!(self.env, topic = &name, "partitions {absent:?} of {name} are absent and start empty");
            self.absent_partitions.lock().extend(absent.into_iter().map(|index| TopicPartition::from((&*name, index))));
        }
        let id = id.unwrap_or_else(|| self.env.new_topic_id());
        self.call(Command::ImportTopic { name, id, partitions })?;
        Ok(())
    }

    /// Applies the standard configuration to internal topics that were imported, in this run or an earlier one.
    fn configure_internal_topics(&self) -> Result<()> {
        let image = self.metadata.image();
        for topic in image.topics().filter(|topic| topic.imported && is_internal(&topic.name)) {
            let config = internal_topic_config(&topic.name, None).partitions(topic.config.partitions);
            self.call(Command::SetTopicConfig { name: topic.name.clone(), config })?;
        }
        Ok(())
    }

    /// Submits a command to the controller and waits for the reply, without updating the local partitions. The caller
    /// must be part of a reconciliation, or be followed by one.
    fn call(&self, command: Command) -> Result<Reply> {
        self.log_manager.check_store_for_command(&command, &self.metadata.image())?;
        let mut controller = self.controller.lock();
        let reply = controller.call(self.env.now(), command);
        self.metadata.publish(controller.image());
        reply
    }

    /// Tries to free disk space, and returns whether it did. If the files of deleted topics are being removed, waits
    /// for that. Otherwise removes local segments whose records are in the object store.
    fn free_space(&self, disk_full: &Error) -> bool {
        let has_removed_files = self.log_manager.removals().wait_for_all();
        if has_removed_files {
            return true;
        }
        self.log_manager.reclaimer().evictor().free_space(/* bytes */ 0, disk_full)
    }

    /// Removes the partitions of deleted topics, and records each completed removal in the metadata.
    fn remove_deleted_topics(&self) -> TopicErrors {
        let mut failures = TopicErrors::new();
        // Recording one removal can commit another deletion whose fsync had failed, so query again after each.
        let mut attempted = SortedSet::new();
        loop {
            let actions = self.metadata.image().actions(self.env.now());
            let next = actions.into_iter().find(|Action::DeleteTopicDirs { id, .. }| !attempted.contains(id));
            let Some(Action::DeleteTopicDirs { name, id, partitions }) = next else { break };
            attempted.insert(id);
            if let Err(error) = self.continue_deletion(&name, id, partitions) {
                trace::warn!(
                    self.env,
                    topic = &name,
                    error = &error,
                    "failed to finish deleting topic {name}, will retry"
                );
                failures.insert(name, error);
            }
        }
        failures
    }

    /// Takes a topic's deletion as far as it can go now. The first call closes the topic, and starts to remove its
    /// files in the background. The call that finds the removal finished records the deletion as complete.
    fn continue_deletion(&self, name: &str, id: TopicId, partitions: u32) -> Result<()> {
        self.log_manager.close_topic(name, id);
        let in_progress = self.log_manager.removals_in_progress(&self.metadata.image());
        if in_progress.contains(&id) {
            return Ok(());
        }
        self.log_manager.remove_topic(name, id, partitions)?;
        self.call(Command::CompleteDeletion { id })?;
        Ok(())
    }
}

/// Holds the admin lock.
pub(crate) struct AdminGuard<'a> {
    controller: &'a StandaloneController,
    reconciled: MutexGuard<'a, Reconciled>,
}

impl AdminGuard<'_> {
    /// Commits a command and then reconciles, whatever the reply is. Returns the results of both steps.
    pub(crate) fn execute(&mut self, command: Command) -> (Result<Reply>, TopicErrors) {
        let reply = self.controller.call(command);
        let failures = self.reconcile();
        (reply, failures)
    }

    /// Like [`Self::execute`], but fails if `topic` could not be reconciled.
    pub(crate) fn execute_for_topic(&mut self, topic: &str, command: Command) -> Result<Reply> {
        let (reply, mut failures) = self.execute(command);
        let reply = reply?;
        match failures.remove(topic) {
            Some(error) => Err(error),
            None => Ok(reply),
        }
    }

    /// Updates the local partitions unless they already match the metadata. Returns an error for each topic that could
    /// not be updated. The next call retries those topics.
    pub(crate) fn reconcile(&mut self) -> TopicErrors {
        let StandaloneController { metadata, log_manager, .. } = self.controller;
        let is_up_to_date = self.reconciled.is_finished && metadata.is_latest(&self.reconciled.image);
        if is_up_to_date {
            return TopicErrors::new();
        }
        let mut failures = self.controller.remove_deleted_topics();
        let image = metadata.image();
        // Leave the empty image in place until every topic has succeeded. After a failure, the next call therefore
        // examines all topics, and not only those that have changed.
        let previous = std::mem::take(&mut *self.reconciled);
        log_manager.apply_image(&image, &previous.image, &mut failures);
        if let Some(error) = failures.values().find(|error| error.is_disk_full()) {
            let has_freed_space = self.controller.free_space(error);
            if has_freed_space {
                // Start over, because the failed topics may fit now.
                return self.reconcile();
            }
        }
        if failures.is_empty() {
            // All partitions are open now, including any that startup had to skip.
            log_manager.set_needs_recovery(false);
            *self.reconciled = Reconciled { is_finished: image.pending_deletions().is_empty(), image };
        }
        failures
    }
}
