//! Loads the topics and groups of a log directory without locking or changing it.
//!
//! `ReadOnlyLog`, backups and exports read a log through [`StoredLog`]. The topics come from the metadata log. The
//! groups come from replaying each partition of `__consumer_offsets` into a shard. Both are cached, and brought up to
//! date by each call.

use std::sync::Arc;

use crate::clock::ClockReading;
use crate::config::{Durability, PartitionConfig, TopicConfig, UNKNOWN_TOPIC_DECOMPRESSED_BYTES};
use crate::coordinator::shard_loader::LoadedShard;
use crate::directory::backup_dir;
use crate::directory::log_dir::{
    METADATA_DIR, NODE_STATE_FILE, check_no_import_needed, is_partition_listing, parse_partition_dir,
    reject_partition_dir,
};
use crate::error::{Error, LogDirProblem, Result};
use crate::group::state_machine::{Command, GroupCoordinatorShard, Reply};
use crate::metadata::format_check::check_formats;
use crate::metadata::state_machine::{MetadataImage, TopicImage, check_allowed_topic_name, is_internal};
use crate::partition::{LogSource, PartitionSource, ReadOnlyPartition, ReadOptions, Visibility};
use crate::state_machine::StateMachine;
use crate::storage::checkpoint::clean_shutdown_file;
use crate::storage::directory::{file_exists, list};
use crate::tools::metadata_files::{read_image, read_voters};
use crate::types::{IsolationLevel, NodeId, Offset, TopicId, TopicPartition};
use crate::util::collections::{Entry, SortedMap};
use crate::util::sync::{self, Mutex};

/// A topic in a [`ReadOnlyLog`](crate::tools::ReadOnlyLog).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredTopic {
    /// The topic name.
    pub name: String,
    /// The unique topic id (KIP-516), or zeros if the directory does not record one.
    pub id: TopicId,
    /// The configuration.
    pub config: TopicConfig,
    /// Whether the topic is known only from its directories. `config` is then a placeholder with unlimited retention.
    pub imported: bool,
    /// Whether the topic stores the state of consumer groups or transactions.
    pub is_internal: bool,
    /// The indexes of the partitions in the directory, in ascending order. A node of a cluster may have only some.
    pub partitions: Vec<u32>,
    /// The partition count before the topic last grew, if it has grown.
    pub(super) grown_from: Option<u32>,
}

impl StoredTopic {
    /// Describes a topic in the metadata, without any partitions yet.
    fn from_image(image: &MetadataImage, topic: &TopicImage) -> Self {
        Self {
            config: topic.config.in_effect(),
            imported: topic.imported,
            grown_from: image.grown_from(topic),
            ..Self::without_settings(&topic.name, topic.id)
        }
    }

    /// Describes a topic that is known only from its directories, without any partitions yet.
    fn without_settings(name: &str, id: TopicId) -> Self {
        let config = TopicConfig::new().to_description();
        Self {
            name: name.to_owned(),
            id,
            config,
            imported: true,
            is_internal: is_internal(name),
            partitions: Vec::new(),
            grown_from: None,
        }
    }
}

/// A log directory that another process may have open.
#[derive(Debug)]
pub(crate) struct StoredLog {
    pub(crate) source: Arc<LogSource>,
    pub(crate) is_cluster_node: bool,
    metadata: Mutex<CachedMetadata>,
    /// The replayed partitions of the offsets topic, each with the reader that continues the replay.
    shards: Mutex<SortedMap<u32, (ReadOnlyPartition, LoadedShard<GroupCoordinatorShard>)>>,
}

#[derive(Debug)]
struct CachedMetadata {
    partition: ReadOnlyPartition,
    /// The log end offset of the metadata log when `image` was loaded, or `None` before the first load.
    end: Option<Offset>,
    image: sync::Arc<MetadataImage>,
}

impl StoredLog {
    pub(crate) fn open(source: LogSource) -> Result<Self> {
        let directory = &source.directory;
        let entries = list(&*source.storage, directory)?;
        check_formats(&*source.storage, directory, &entries)?;
        check_no_import_needed(directory, &entries)?;
        reject_partition_dir(directory, &entries)?;
        backup_dir::check_readable(&*source.storage, directory, &entries)?;
        let contains = |name| entries.iter().any(|entry| entry.name == name);
        if ![METADATA_DIR, NODE_STATE_FILE, "meta.properties"].into_iter().any(contains) {
            return Err(Error::InvalidLogDir { path: directory.clone(), reason: LogDirProblem::NotALog });
        }
        let source = Arc::new(source);
        let partition =
            ReadOnlyPartition::new(metadata_source(&source)?, PartitionConfig::new().max_decompressed_bytes);
        let metadata =
            Mutex::new(CachedMetadata { partition, end: None, image: sync::Arc::new(MetadataImage::default()) });
        Ok(Self { source, is_cluster_node: contains(NODE_STATE_FILE), metadata, shards: Mutex::default() })
    }

    /// Returns the cluster metadata in the directory. It is empty if there is no metadata log.
    pub(crate) fn image(&self) -> Result<sync::Arc<MetadataImage>> {
        let mut cached = self.metadata.lock();
        let end = Some(cached.partition.status()?.log_end_offset);
        if cached.end != end {
            cached.image = read_image(&metadata_source(&self.source)?)?;
            cached.end = end;
        }
        Ok(sync::Arc::clone(&cached.image))
    }

    /// Returns the voters according to the metadata log of `node`, which owns the directory.
    pub(crate) fn voters(&self, node: NodeId) -> Result<Vec<NodeId>> {
        Ok(read_voters(&metadata_source(&self.source)?)?.unwrap_or_else(|| vec![node]))
    }

    /// Returns whether `node`, which owns the directory, was closed cleanly, and had the cluster's latest metadata
    /// then.
    ///
    /// The metadata was the latest if it records the node's own shutdown. It was also the latest if the other active
    /// voters were no majority, because they could then commit nothing without the node. For example, this holds for
    /// the second of three voters to shut down. Otherwise the node was cut off, and the controller may have removed it
    /// from every ISR.
    pub(crate) fn was_closed_with_latest_metadata(&self, node: NodeId) -> Result<bool> {
        if !self.was_closed_cleanly()? {
            return Ok(false);
        }
        let image = self.image()?;
        let voters = self.voters(node)?;
        let is_active = |voter: NodeId| image.active_node_epoch(voter).is_some();
        let other_active_voters = voters.iter().filter(|voter| **voter != node && is_active(**voter)).count();
        let others_are_majority = other_active_voters > voters.len() / 2;
        Ok(image.has_shut_down(node) || !others_are_majority)
    }

    pub(crate) fn was_closed_cleanly(&self) -> Result<bool> {
        file_exists(&*self.source.storage, &self.source.directory.join(clean_shutdown_file::NAME))
    }

    /// Returns the topics by name. If `only` is given, omits all others.
    pub(crate) fn topics(&self, only: Option<&str>) -> Result<SortedMap<String, StoredTopic>> {
        let image = self.image()?;
        let is_wanted = |name: &str| only.is_none_or(|only| only == name);
        let mut topics = SortedMap::new();
        for topic in image.topics().filter(|topic| is_wanted(&topic.name)) {
            topics.insert(topic.name.clone(), StoredTopic::from_image(&image, topic));
        }

        // A standalone log has every partition that its metadata lists.
        let is_standalone = !self.is_cluster_node && image.cluster_id().is_some();
        if is_standalone {
            for topic in topics.values_mut() {
                topic.partitions = (0..topic.config.partitions).collect();
            }
            return Ok(topics);
        }

        // A cluster node or a Kafka broker has the partitions that have a directory, even if its metadata lacks their
        // topic.
        for name in &self.list_partition_dirs()? {
            if !is_wanted(&name.topic) || check_allowed_topic_name(&name.topic).is_err() {
                continue;
            }
            let topic = match topics.entry(name.topic.clone()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let id = self.source.topic_id(name)?.unwrap_or(TopicId([0; 16]));
                    entry.insert(StoredTopic::without_settings(&name.topic, id))
                }
            };
            topic.config.partitions = topic.config.partitions.max(name.partition + 1);
            topic.partitions.push(name.partition);
        }
        Ok(topics)
    }

    /// Returns the partitions that have a directory, in ascending order.
    fn list_partition_dirs(&self) -> Result<Vec<TopicPartition>> {
        let entries = list(&*self.source.storage, &self.source.directory)?;
        let mut names = Vec::new();
        for entry in &entries {
            let Ok(Some(name)) = parse_partition_dir(entry) else { continue };
            // The directory of a deleted partition stays if it is a link or has files of other programs.
            let listing = self.source.storage.list(&self.source.directory.join(name.to_string()));
            let is_deleted = listing.is_ok_and(|files| !is_partition_listing(&files));
            if !is_deleted {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    pub(crate) fn partition(&self, topic: &StoredTopic, partition: u32) -> Result<ReadOnlyPartition> {
        let name = TopicPartition { topic: topic.name.clone(), partition };
        if partition >= topic.config.partitions {
            return Err(Error::UnknownPartition { topic: name.topic, partition, partitions: topic.config.partitions });
        }
        if topic.partitions.binary_search(&partition).is_err() {
            return Err(Error::InvalidLogDir { path: self.source.directory.clone(), reason: LogDirProblem::NoReplica });
        }
        let visibility = if self.is_cluster_node {
            Visibility::Replicated(Offset::ZERO)
        } else if matches!(topic.config.effective_durability(), Durability::Os) {
            Visibility::Written
        } else {
            Visibility::Synced
        };
        let topic_id = self.source.topic_id(&name)?;
        let source = PartitionSource { log: Arc::clone(&self.source), name, topic_id, visibility };
        let max_decompressed_bytes = if topic.imported {
            UNKNOWN_TOPIC_DECOMPRESSED_BYTES
        } else {
            topic.config.partition.max_decompressed_bytes
        };
        Ok(ReadOnlyPartition::new(source, max_decompressed_bytes))
    }

    /// Replays the new records in one partition of the offsets topic, and then returns the group coordinator's reply to
    /// `command`. Any state changes that the command would make are discarded.
    pub(crate) fn query_groups(
        &self,
        topic: &StoredTopic,
        index: u32,
        now: ClockReading,
        command: Command,
    ) -> Result<Reply> {
        let mut shards = self.shards.lock();
        // After an error the entry stays removed, so the next call replays the whole partition.
        let (mut partition, mut loaded) = match shards.remove(&index) {
            Some(shard) => shard,
            None => (self.partition(topic, index)?, LoadedShard::new(Offset::ZERO)),
        };
        partition.check_no_loss()?;
        let path = self.source.directory.join(partition.name().to_string());
        // Stop at the high watermark of the first read, so that a busy writer cannot prolong the replay.
        let mut end = None;
        loop {
            let fetched = partition.read(ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted))?;
            for batch in fetched.batches() {
                loaded.replay_batch(&path, &batch)?;
            }
            let end_offset = *end.get_or_insert(fetched.high_watermark());
            if fetched.is_empty() || fetched.next_offset() >= end_offset {
                break;
            }
        }
        let reply = loaded.shard.decide(now, command).reply;
        shards.insert(index, (partition, loaded));
        reply
    }
}

fn metadata_source(log: &Arc<LogSource>) -> Result<PartitionSource> {
    let name = TopicPartition::from_directory_name(METADATA_DIR)?;
    Ok(PartitionSource { log: Arc::clone(log), name, topic_id: None, visibility: Visibility::Written })
}
