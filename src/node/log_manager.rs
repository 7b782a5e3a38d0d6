//! Creates, opens, reconfigures and deletes local partitions to match the cluster metadata.
//!
//! Every operation is idempotent, so the next call resumes after a crash or an error at any point. A topic is published
//! only when all its partitions are open.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::log_dir::LogDir;
use super::{Node, PartitionFlusher, Topic, Topics};
use crate::config::PartitionConfig;
use crate::controller::{Action, Command, MetadataImage, TopicImage};
use crate::error::{CloseReason, Error, Result};
use crate::partition::{LogContext, Partition};
use crate::trace;
use crate::types::{TopicId, TopicPartition};

/// Reconciliation errors by topic name.
pub(super) type TopicErrors = BTreeMap<String, Error>;

struct PartitionToOpen<'c> {
    metadata: &'c TopicImage,
    index: u32,
}

impl Node {
    /// Updates the local partitions to match the metadata, and returns the errors of the topics that need a retry.
    /// Except during startup, the caller must hold the admin lock.
    pub(super) fn apply_metadata(&self) -> TopicErrors {
        let mut failures = self.remove_deleted_topics();
        let image = self.image.load();
        let current = self.topics.load();
        let opened = self.open_missing_partitions(&image, &current, &mut failures);
        let topics = build_topics(&image, &current, opened, &mut failures);
        let is_changed = topics.len() != current.len()
            || topics.iter().zip(&*current).any(|((_, new), (_, old))| !Arc::ptr_eq(new, old));
        if is_changed {
            self.publish_topics(topics);
        }
        failures
    }

    /// Closes the partitions of deleted topics and removes their directories.
    fn remove_deleted_topics(&self) -> TopicErrors {
        let mut failures = TopicErrors::new();
        // Recording one removal can commit another deletion whose fsync had failed, so query again after each.
        let mut attempted = BTreeSet::new();
        let mut next_removal = || {
            let actions = self.controller.lock().actions(self.clock.now());
            actions.into_iter().find(|Action::DeleteTopicDirs { id, .. }| attempted.insert(*id))
        };
        while let Some(Action::DeleteTopicDirs { name, id, partitions }) = next_removal() {
            let mut topics = Topics::clone(&self.topics.load());
            if topics.get(name.as_str()).is_some_and(|topic| topic.id == id)
                && let Some(topic) = topics.remove(name.as_str())
            {
                self.publish_topic_deletion(&topic, topics);
                // Errors do not matter, because the files are about to be deleted.
                topic.partitions.iter().for_each(|partition| drop(partition.close_in_log(CloseReason::TopicDeleted)));
            }
            let indexes: Vec<u32> = (0..partitions).collect();
            let results = self.parallel_map(&indexes, |index| self.remove_partition(&name, id, *index));
            let result = results.into_iter().fold(Ok(()), Result::and);
            // Save the checkpoints now, so that a new topic with the same name cannot inherit the old entries.
            let result = result.and_then(|()| self.log_dir.sync()).and_then(|()| self.checkpoints.save());
            let result = result.and_then(|()| self.call_controller(Command::CompleteDeletion { id }).map(drop));
            if let Err(error) = result {
                trace::warn(&self.log_dir.directory, || {
                    format!("failed to finish deleting topic {name}, will retry: {error}")
                });
                failures.insert(name, error);
            }
        }
        failures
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
            let open_count = existing.map_or(0, |existing| existing.partitions.len());
            let open_count = u32::try_from(open_count).unwrap_or(u32::MAX);
            missing.extend((open_count..metadata.config.partitions).map(|index| PartitionToOpen { metadata, index }));
        }
        let mut opened: BTreeMap<String, Vec<Partition>> = BTreeMap::new();
        if missing.is_empty() {
            return opened;
        }
        let results = self.parallel_map(&missing, |request| self.open_partition(request));
        // One sync makes all new directory entries durable.
        let synced = self.log_dir.sync();
        for (request, result) in missing.iter().zip(results) {
            match result.and_then(|partition| synced.clone().map(|()| partition)) {
                Ok(partition) => opened.entry(request.metadata.name.clone()).or_default().push(partition),
                Err(error) => drop(failures.entry(request.metadata.name.clone()).or_insert(error)),
            }
        }
        opened
    }

    /// Applies `operation` to each item and returns the results in order. Runs in parallel only if background threads
    /// are enabled.
    pub(super) fn parallel_map<T: Sync, R: Send>(&self, items: &[T], operation: impl Fn(&T) -> R + Sync) -> Vec<R> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // The work mostly waits for syncs, so use more threads than cores.
        let threads = (cores * 4).min(items.len().div_ceil(8));
        if threads <= 1 || !self.background_threads {
            return items.iter().map(operation).collect();
        }
        let (operation, chunk_size) = (&operation, items.len().div_ceil(threads));
        std::thread::scope(|scope| {
            let run = |chunk| move || -> Vec<R> { <[T]>::iter(chunk).map(operation).collect() };
            let handles: Vec<_> = items.chunks(chunk_size).map(|chunk| scope.spawn(run(chunk))).collect();
            handles.into_iter().flat_map(|thread| thread.join().expect("partition worker thread panicked")).collect()
        })
    }

    fn open_partition(&self, request: &PartitionToOpen<'_>) -> Result<Partition> {
        let name = TopicPartition { topic: request.metadata.name.clone(), partition: request.index };
        let flusher = PartitionFlusher::new(&self.flush_queue);
        let context = LogContext {
            checkpoints: Arc::clone(&self.checkpoints),
            topic_id: request.metadata.id,
            flush_listener: Some(Arc::clone(&flusher) as _),
            fail_on_corruption: false,
        };
        let partition = Partition::builder(self.log_dir.path(&name.to_string()))
            .config(partition_config(request.metadata))
            .storage(Arc::clone(&self.log_dir.storage))
            .clock(Arc::clone(&self.clock))
            .cleaner(self.cleaner.config())
            .in_log(context)
            .open()?;
        flusher.attach(&partition);
        Ok(partition)
    }
}

fn partition_config(metadata: &TopicImage) -> PartitionConfig {
    metadata.config.partition_config()
}

/// Applies configuration changes and returns the topics to publish. A topic that failed keeps its previous version, if
/// it has one.
fn build_topics(
    image: &MetadataImage,
    current: &Topics,
    mut opened: BTreeMap<String, Vec<Partition>>,
    failures: &mut TopicErrors,
) -> Topics {
    let mut topics = Topics::new();
    for metadata in image.topics() {
        let name = &metadata.name;
        let existing = current.get(name.as_str()).filter(|existing| existing.id == metadata.id);
        let added = opened.remove(name).unwrap_or_default();
        let is_unchanged = existing.is_some_and(|existing| added.is_empty() && existing.config == metadata.config);
        let current_partitions = existing.map_or(&[][..], |existing| &existing.partitions);
        if !is_unchanged && !failures.contains_key(name) {
            // Update every partition even if one fails, because the new retention settings are already committed.
            let results =
                current_partitions.iter().map(|partition| partition.set_config_in_log(partition_config(metadata)));
            let result = results.fold(Ok(()), Result::and);
            failures.extend(result.err().map(|error| (name.clone(), error)));
        }
        if is_unchanged || failures.contains_key(name) {
            topics.extend(existing.map(|existing| (Arc::clone(&existing.name), Arc::clone(existing))));
            continue;
        }
        let partitions = current_partitions.iter().cloned().chain(added).collect();
        let name: Arc<str> = Arc::from(name.as_str());
        let topic = Topic { name: Arc::clone(&name), id: metadata.id, config: metadata.config.clone(), partitions };
        topics.insert(name, Arc::new(topic));
    }
    topics
}

/// A topic with partition directories that are not in the cluster metadata.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TopicImport {
    pub(super) topic: String,
    /// The topic id from `partition.metadata`, if any directory has one.
    pub(super) id: Option<TopicId>,
    /// The partition count after the import.
    pub(super) partitions: u32,
}

/// Returns the topics to import from the log directory, ignoring directories that are pending deletion.
///
/// # Errors
///
/// Returns [`Error::InvalidLogDir`] if a directory is named like a partition but is not one, or
/// [`Error::InconsistentTopicId`] if the directories of a topic have different topic ids.
pub(super) fn find_imports(log_dir: &LogDir, image: &MetadataImage) -> Result<Vec<TopicImport>> {
    let mut by_topic: BTreeMap<String, Vec<TopicPartition>> = BTreeMap::new();
    let is_in_metadata = |name: &TopicPartition| {
        image.topic(&name.topic).is_some_and(|existing| name.partition < existing.config.partitions)
    };
    for name in log_dir.list_partitions()?.into_iter().filter(|name| !is_in_metadata(name)) {
        if !is_pending_deletion(log_dir, image, &name)? {
            by_topic.entry(name.topic.clone()).or_default().push(name);
        }
    }
    by_topic.into_iter().map(|(topic, names)| plan_import(log_dir, image, topic, &names)).collect()
}

fn plan_import(
    log_dir: &LogDir,
    image: &MetadataImage,
    topic: String,
    names: &[TopicPartition],
) -> Result<TopicImport> {
    let existing = image.topic(&topic).map(|existing| existing.id);
    let mut id = existing;
    for name in names {
        log_dir.check_is_partition(name)?;
        let found = log_dir.read_topic_id(name)?;
        // Additional partitions of an existing topic must have its id. Those of a new topic may have none.
        if let Some(expected) = id
            && found != id
            && (found.is_some() || existing.is_some())
        {
            return Err(Error::InconsistentTopicId { path: log_dir.path(&name.to_string()), found, expected });
        }
        id = id.or(found);
    }
    let partitions = names.iter().map(|name| name.partition.saturating_add(1)).max().unwrap_or(1);
    Ok(TopicImport { topic, id, partitions })
}

/// Returns `true` if the directory is left over from a deleted topic.
fn is_pending_deletion(log_dir: &LogDir, image: &MetadataImage, name: &TopicPartition) -> Result<bool> {
    let mut deletions = image.pending_deletions().iter().filter(|(_, deletion)| deletion.name == name.topic).peekable();
    if deletions.peek().is_none() {
        return Ok(false);
    }
    let topic_id = log_dir.read_topic_id(name)?;
    Ok(deletions.any(|(id, _)| topic_id.is_none_or(|topic_id| topic_id == *id)))
}
