//! Finds partition directories that are missing from the cluster metadata, such as those copied from a Kafka broker.

use std::collections::BTreeMap;

use super::log_dir::LogDir;
use crate::controller::MetadataImage;
use crate::error::{Error, Result};
use crate::types::{TopicId, TopicPartition};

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
