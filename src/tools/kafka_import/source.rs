//! Reads a broker's directory and decides what to copy from it. Nothing here writes or locks.

use std::path::Path;

use super::metadata::{BrokerMetadata, BrokerTopic};
use super::report::{ImportReport, ImportedTopic};
use super::settings::topic_config;
use crate::directory::log_dir::{KAFKA_METADATA_DIR, META_PROPERTIES_FILE};
use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::internal_topics::internal_topic_config;
use crate::metadata::state_machine::is_internal;
use crate::partition::check_foreign_segments;
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::properties::{self, MetaProperties};
use crate::storage::checkpoint::{clean_shutdown_file, partition_metadata};
use crate::storage::directory::{file_exists, list};
use crate::storage::untrusted::check_no_links;
use crate::storage::{DirEntry, Storage};
use crate::types::{NodeId, ProducerId, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

type TopicsByName<'a> = SortedMap<&'a String, (TopicId, &'a BrokerTopic)>;

/// The log directory of a stopped broker.
pub(super) struct Source<'a> {
    storage: &'a dyn Storage,
    pub(super) directory: &'a Path,
    pub(super) cluster_id: String,
    pub(super) next_producer_id: ProducerId,
    pub(super) was_clean: bool,
    metadata_files: Vec<DirEntry>,
    /// The partitions to copy, with the entries of their directories.
    pub(super) partitions: SortedMap<TopicPartition, Vec<DirEntry>>,
}

impl<'a> Source<'a> {
    /// Reads the directory. Also returns the parts of the report that are known before copying.
    pub(super) fn read(storage: &'a dyn Storage, directory: &'a Path) -> Result<(Self, ImportReport)> {
        check_no_links(storage, directory)?;
        let mut directories = list(storage, directory)?;
        directories.retain(|entry| entry.is_directory);
        let meta = properties::read(storage, &directory.join(META_PROPERTIES_FILE))?;
        let has_metadata_dir = directories.iter().any(|entry| entry.name == KAFKA_METADATA_DIR);
        let (cluster_id, node_id) = match meta {
            Some(MetaProperties { cluster_id: Some(cluster_id), node_id }) if has_metadata_dir => (cluster_id, node_id),
            _ => {
                return Err(Error::InvalidLogDir {
                    path: directory.to_owned(),
                    reason: LogDirProblem::NothingToImport,
                });
            }
        };
        let was_clean = file_exists(storage, &directory.join(clean_shutdown_file::NAME))?;
        let metadata_dir = directory.join(KAFKA_METADATA_DIR);
        let metadata_files = list(storage, &metadata_dir)?;
        let metadata = BrokerMetadata::read(storage, &metadata_dir, &metadata_files, was_clean)?;
        let topics: TopicsByName<'_> = metadata.topics.iter().map(|(id, topic)| (&topic.name, (*id, topic))).collect();

        let mut source = Self {
            storage,
            directory,
            cluster_id,
            next_producer_id: ProducerId(metadata.next_producer_id),
            was_clean,
            metadata_files,
            partitions: SortedMap::new(),
        };
        let mut report = ImportReport { clean_shutdown: was_clean, ..ImportReport::default() };
        source.select_partitions(directories, &topics, node_id, &mut report)?;
        for (name, files) in &source.partitions {
            check_foreign_segments(storage, &directory.join(name.to_string()), files)?;
        }
        source.report_topics(&metadata, topics, node_id, &mut report);
        Ok((source, report))
    }

    /// Selects the `directories` that have segments and belong to a partition in the broker's metadata. Reports the
    /// partition directories that are not in the metadata, and those for which the broker has left the ISR.
    fn select_partitions(
        &mut self,
        directories: Vec<DirEntry>,
        topics: &TopicsByName<'_>,
        node_id: NodeId,
        report: &mut ImportReport,
    ) -> Result<()> {
        for entry in directories {
            if entry.name == KAFKA_METADATA_DIR {
                continue;
            }
            let Ok(name) = TopicPartition::from_directory_name(&entry.name) else { continue };
            let path = self.directory.join(&entry.name);
            let has_canonical_name = name.to_string() == entry.name;
            if let Some((id, topic)) = topics.get(&name.topic)
                && let Some(isr) = topic.isrs.get(&name.partition)
                && has_canonical_name
                && may_belong_to(self.storage, &path, *id)?
            {
                if !isr.is_empty() && !isr.contains(&node_id) {
                    report.out_of_sync_partitions.push(name.clone());
                }
                self.partitions.insert(name, list(self.storage, &path)?);
            } else {
                report.skipped_directories.push(entry.name);
            }
        }
        self.partitions.retain(|_, files| last_segment(files).is_some());
        Ok(())
    }

    /// Reports each topic with its configuration in the new log, and the partitions that were not selected.
    fn report_topics(
        &self,
        metadata: &BrokerMetadata,
        topics: TopicsByName<'_>,
        node_id: NodeId,
        report: &mut ImportReport,
    ) {
        for (name, (id, topic)) in topics {
            let count = topic.isrs.last_key_value().map_or(1, |(last_partition, _)| last_partition + 1);
            let config = if is_internal(name) {
                internal_topic_config(name, None)
            } else {
                topic_config(metadata, node_id, name, &mut report.skipped_settings)
            };
            let config = config.partitions(count).to_description();
            report.topics.push(ImportedTopic { name: name.clone(), id, config });
            for index in 0..count {
                let partition = TopicPartition { topic: name.clone(), partition: index };
                if !self.partitions.contains_key(&partition) {
                    report.absent_partitions.push(partition);
                }
            }
        }
    }

    /// Returns the files to copy for a partition. Omits `partition.metadata`, which the import writes itself, and
    /// deleted segments.
    pub(super) fn files(&self, name: &TopicPartition) -> Vec<&DirEntry> {
        let Some(files) = self.partitions.get(name) else { return Vec::new() };
        // After a crash, omit the active segment's indexes. They are sparse files of 10 MiB each, which recovery
        // rebuilds anyway.
        let recovered_segment = if self.was_clean { None } else { last_segment(files) };
        let is_needed = |name: &str| match name.rsplit_once('.') {
            Some((base, "index" | "timeindex")) => Some(base) != recovered_segment,
            Some((_, "deleted")) => false,
            _ => name != partition_metadata::NAME,
        };
        files.iter().filter(|file| !file.is_directory && is_needed(&file.name)).collect()
    }

    /// Checks that the files still have their names and lengths.
    ///
    /// This detects a running broker, whose metadata log grows twice a second by default. The broker's file lock cannot
    /// be used for that, because it is not visible through [`Storage`].
    pub(super) fn check_unchanged(&self) -> Result<()> {
        self.check_directory_unchanged(KAFKA_METADATA_DIR, &self.metadata_files)?;
        for (name, files) in &self.partitions {
            self.check_directory_unchanged(&name.to_string(), files)?;
        }
        Ok(())
    }

    fn check_directory_unchanged(&self, name: &str, files: &[DirEntry]) -> Result<()> {
        let path = self.directory.join(name);
        if list(self.storage, &path)? != files {
            return Err(Error::InvalidLogDir { path, reason: LogDirProblem::ChangedDuringImport });
        }
        Ok(())
    }
}

/// Returns the name of the last segment in `files`, without its extension.
fn last_segment(files: &[DirEntry]) -> Option<&str> {
    let segment = files.iter().rfind(|file| SegmentFileName::parse_leading_offset(&file.name, ".log").is_some())?;
    segment.name.strip_suffix(".log")
}

/// Returns `false` if the partition directory has a valid topic id other than `id`.
fn may_belong_to(storage: &dyn Storage, directory: &Path, id: TopicId) -> Result<bool> {
    match partition_metadata::read(storage, &directory.join(partition_metadata::NAME)) {
        Ok(Some(found)) => Ok(found == id),
        Ok(None) | Err(Error::CorruptFile { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}
