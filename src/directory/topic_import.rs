//! Finds partition directories that are missing from the cluster metadata, such as those copied from a Kafka broker. To
//! *import* them is to add them to the metadata.

use bytes::Bytes;

use super::batch_file::for_each_batch;
use super::log_dir::LogDir;
use crate::config::MAX_PARTITIONS;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::internal_topics::KAFKA_PARTITIONS;
use crate::metadata::state_machine::{MetadataImage, is_internal};
use crate::protocol::{decode_prefix, split_version};
use crate::segment::SegmentFileName;
use crate::state_machine::partition_for::partition_for;
use crate::storage::directory::list;
use crate::types::{TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// Limits the search for an internal topic's partition count: at most this many partitions are assumed to follow the
/// highest one that has a directory.
const MAX_TRAILING_ABSENT: u32 = 1000;

/// A topic with partition directories that are not in the cluster metadata.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TopicImport {
    pub(crate) topic: String,
    /// The topic id from `partition.metadata`, if any directory has one.
    pub(crate) id: Option<TopicId>,
    /// The partition count after the import.
    pub(crate) partitions: u32,
    /// The new partitions that have no directory.
    pub(crate) absent: Vec<u32>,
}

/// Returns the topics to import from the log directory, ignoring directories that are pending deletion.
///
/// # Errors
///
/// Returns [`Error::InconsistentTopicId`] if the directories of a topic have different topic ids.
pub(crate) fn find_imports(log_dir: &LogDir, image: &MetadataImage) -> Result<Vec<TopicImport>> {
    let mut by_topic: SortedMap<String, Vec<TopicPartition>> = SortedMap::new();
    let is_in_metadata = |name: &TopicPartition| {
        image.topic(&name.topic).is_some_and(|existing| name.partition < existing.config.partitions)
    };
    for name in log_dir.list_partitions()? {
        if !is_in_metadata(&name) && log_dir.is_partition(&name)? && !is_pending_deletion(log_dir, image, &name)? {
            check_not_tiered(log_dir, &name)?;
            by_topic.entry(name.topic.clone()).or_default().push(name);
        }
    }
    let mut imports = Vec::new();
    for (topic, names) in by_topic {
        imports.push(plan_import(log_dir, image, topic, &names)?);
    }
    Ok(imports)
}

/// Rejects a tiered partition, which an import would cut off from its uploaded records.
fn check_not_tiered(log_dir: &LogDir, name: &TopicPartition) -> Result<()> {
    if !log_dir.is_tiered(name)? {
        return Ok(());
    }
    let problem = if cfg!(feature = "tiering") { TierProblem::Diverged } else { TierProblem::FeatureDisabled };
    let detail = "the partition has records in an object store, but this log's metadata does not list it";
    Err(Error::local_tier(&log_dir.path(&name.to_string()), problem, detail))
}

fn plan_import(
    log_dir: &LogDir,
    image: &MetadataImage,
    topic: String,
    names: &[TopicPartition],
) -> Result<TopicImport> {
    let existing = image.topic(&topic).map(|existing| existing.id);
    let id = common_topic_id(log_dir, names, existing)?;
    let mut present = SortedSet::new();
    for name in names {
        present.insert(name.partition);
    }
    let highest_index = present.last().copied().unwrap_or(0);
    let mut partitions = highest_index.saturating_add(1);
    if is_internal(&topic) && existing.is_none() {
        partitions = infer_partition_count(log_dir, names, partitions)?;
    }
    let first_new = image.topic(&topic).map_or(0, |existing| existing.config.partitions);
    let mut absent = Vec::new();
    for index in first_new..partitions {
        if !present.contains(&index) {
            absent.push(index);
        }
    }
    Ok(TopicImport { topic, id, partitions, absent })
}

/// Returns the topic id that the directories `names` agree on. `existing` is the id in the metadata, if the topic
/// already exists.
fn common_topic_id(log_dir: &LogDir, names: &[TopicPartition], existing: Option<TopicId>) -> Result<Option<TopicId>> {
    let mut id = existing;
    for name in names {
        let found = log_dir.read_topic_id(name)?;
        // Additional partitions of an existing topic must have its id. Those of a new topic may have none.
        if found.is_none() && existing.is_none() {
            continue;
        }
        if let Some(expected) = id
            && found != id
        {
            let path = log_dir.path(&name.to_string());
            return Err(Error::InconsistentTopicId { path, found, expected });
        }
        id = found;
    }
    Ok(id)
}

/// Infers the original partition count of an internal topic: the count for which each group id or transactional id
/// hashes to the partition that stores it. Prefers Kafka's default, and then the lowest.
///
/// The directory names give only the lower bound `min_count`, because the last partitions may be on other brokers.
fn infer_partition_count(log_dir: &LogDir, names: &[TopicPartition], min_count: u32) -> Result<u32> {
    let preferred = KAFKA_PARTITIONS.max(min_count);
    let max_count = MAX_PARTITIONS.min(min_count + MAX_TRAILING_ABSENT);
    let mut candidates = vec![preferred];
    candidates.extend(min_count..=max_count);
    for name in names {
        // Each id rules out the counts that would have put it in another partition.
        for_each_id(log_dir, name, &mut |id| candidates.retain(|count| partition_for(id, *count) == name.partition))?;
    }
    Ok(candidates.first().copied().unwrap_or(preferred))
}

/// Calls `visit` with the group id or transactional id of each readable record in a partition of an internal topic.
fn for_each_id(log_dir: &LogDir, name: &TopicPartition, visit: &mut dyn FnMut(&str)) -> Result<()> {
    let storage = &*log_dir.storage;
    let directory = log_dir.path(&name.to_string());
    for segment in list(storage, &directory)? {
        let Some(base) = SegmentFileName::parse_leading_offset(&segment.name, ".log") else { continue };
        let result = for_each_batch(storage, &directory.join(&segment.name), base, &mut |batch| {
            if batch.header().is_control() {
                return Ok(());
            }
            for record in batch.records() {
                if let Ok(id) = decode_id(record.key().unwrap_or_default()) {
                    visit(&id);
                }
            }
            Ok(())
        });
        // Corruption is reported when the partition is loaded.
        if let Err(error @ Error::Io { .. }) = result {
            return Err(error);
        }
    }
    Ok(())
}

/// Decodes the group id or transactional id, which is the first field of every type of key.
fn decode_id(key: &[u8]) -> std::result::Result<String, String> {
    let (key_type, fields) = split_version(key)?;
    let mut id = String::new();
    decode_prefix(&mut id, key_type, /* is_flexible */ false, &mut Bytes::copy_from_slice(fields))?;
    Ok(id)
}

/// Returns `true` if the directory is left over from a deleted topic.
fn is_pending_deletion(log_dir: &LogDir, image: &MetadataImage, name: &TopicPartition) -> Result<bool> {
    let mut deletions = image.pending_deletions().iter().filter(|(_, deletion)| deletion.name == name.topic).peekable();
    if deletions.peek().is_none() {
        return Ok(false);
    }
    match log_dir.read_topic_id(name)? {
        Some(topic_id) => Ok(deletions.any(|(id, _)| *id == topic_id)),
        None => Ok(true),
    }
}
