//! Finds and checks the partitions of a directory, for a verification or a repair.
//!
//! [`Scanner::new`] determines the kind of directory. [`Scanner::scan`] then checks the metadata log, which supplies
//! the expected topic ids, followed by the top-level files and each partition.
//!
//! No lock is taken, so a running log can delete or replace a file during a check. Unless the log is closed, a problem
//! therefore counts only if repeated checks find it.

use std::path::{Path, PathBuf};

use super::metadata::RecoveredMetadata;
use super::originals::Originals;
use super::report::VerifyReport;
use crate::config::UNKNOWN_TOPIC_DECOMPRESSED_BYTES;
use crate::directory::backup_dir;
use crate::directory::log_dir::{
    IMPORT_MARKER_FILE, META_PROPERTIES_FILE, METADATA_DIR, NODE_STATE_FILE, REPAIR_MARKER_FILE, RESTORE_MARKER_FILE,
    is_partition_listing, parse_partition_dir,
};
use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::format_check::check_formats;
use crate::metadata::metadata_log::METADATA_TOPIC_ID;
use crate::metadata::state_machine::MetadataImage;
use crate::partition::{
    PartitionVerifier, PendingReplays, Problem, ProblemKind, StoredCheckpoints, VerifiedPartition, enclosing_log,
};
use crate::storage::checkpoint::{partition_metadata, properties};
use crate::storage::directory::{file_exists, list, parent_of};
use crate::storage::{DirEntry, Storage};
use crate::tools::progress::Progress;
use crate::types::{NodeId, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

/// The number of times that a check is repeated after it has found problems in a log that may be running.
const MAX_REPEATED_CHECKS: usize = 2;
/// The number of bytes to check in a partition between two progress reports.
const PROGRESS_INTERVAL_BYTES: u64 = 1 << 20;

/// The kind of directory, as determined from its contents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// The files of a single partition.
    SinglePartition,
    StandaloneLog,
    ClusterNode,
    /// Partitions without a metadata log, as in a broker's directory.
    WithoutMetadata,
}

impl Layout {
    fn detect(
        storage: &dyn Storage,
        path: &Path,
        entries: &[DirEntry],
        checkpoints: &StoredCheckpoints,
    ) -> Result<Self> {
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        let is_partition = |entry: &DirEntry| {
            matches!(parse_partition_dir(entry), Ok(Some(_)))
                && storage.list(&path.join(&entry.name)).is_ok_and(|entries| is_partition_listing(&entries))
        };
        // The checkpoints still identify a log that has lost its metadata log, or a partition without segments.
        let has_metadata_checkpoint = checkpoints.partitions().any(|name| name.to_string() == METADATA_DIR);
        let has_own_checkpoint = checkpoints.partitions().any(|name| path.ends_with(name.to_string()));
        if exists(NODE_STATE_FILE) {
            Ok(Self::ClusterNode)
        } else if exists(METADATA_DIR) || has_metadata_checkpoint {
            Ok(Self::StandaloneLog)
        } else if is_partition_listing(entries) || has_own_checkpoint {
            Ok(Self::SinglePartition)
        } else if entries.iter().any(is_partition) {
            Ok(Self::WithoutMetadata)
        } else {
            Err(Error::InvalidLogDir { path: path.to_owned(), reason: LogDirProblem::NoPartitions })
        }
    }
}

/// The result of checking a directory.
#[derive(Default)]
pub(super) struct VerifiedDirectory {
    /// The problems that belong to neither `metadata` nor `partitions`, including those of unreadable partitions.
    pub(super) problems: Vec<Problem>,
    pub(super) metadata: Option<(VerifiedPartition, RecoveredMetadata)>,
    pub(super) partitions: Vec<VerifiedPartition>,
}

impl VerifiedDirectory {
    pub(super) fn report(&self) -> VerifyReport {
        let mut report = VerifyReport { problems: self.problems.clone(), ..VerifyReport::default() };
        if let Some((partition, _)) = &self.metadata {
            report.problems.extend_from_slice(&partition.problems);
        }
        for partition in &self.partitions {
            report.problems.extend_from_slice(&partition.problems);
            report.partitions.push(partition.summary.clone());
        }
        report
    }
}

/// Checks one directory.
pub(crate) struct Scanner<'a> {
    storage: &'a dyn Storage,
    pub(super) path: PathBuf,
    pub(super) layout: Layout,
    decode_records: bool,
    /// The checkpoints of the directory that contains the partitions. A running log changes them, so they are read
    /// again before a check is repeated.
    checkpoints: StoredCheckpoints,
    /// The metadata that was last read from the directory, if it has any. In a node of a cluster, it may be outdated.
    /// The checks that need current metadata therefore take `standalone_metadata`, which is `None` for a node.
    image: MetadataImage,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(storage: &'a dyn Storage, path: &Path, decode_records: bool) -> Result<Self> {
        let entries = list(storage, path)?;
        check_formats(storage, path, &entries)?;
        backup_dir::check_readable(storage, path, &entries)?;
        let checkpoints = StoredCheckpoints::read(storage, path)?;
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        if exists(IMPORT_MARKER_FILE) {
            return Err(Error::InvalidLogDir { path: path.to_owned(), reason: LogDirProblem::UnfinishedImport });
        }
        if exists(RESTORE_MARKER_FILE) {
            return Err(Error::InvalidLogDir { path: path.to_owned(), reason: LogDirProblem::UnfinishedRestore });
        }
        let layout = Layout::detect(storage, path, &entries, &checkpoints)?;
        // A path such as `.` does not contain the partition's name, so make it absolute.
        let is_unnamed = layout == Layout::SinglePartition && path.file_name().is_none();
        let path =
            if is_unnamed { std::path::absolute(path).unwrap_or_else(|_| path.to_owned()) } else { path.to_owned() };
        Ok(Self { storage, path, layout, decode_records, checkpoints, image: MetadataImage::default() })
    }

    pub(super) fn scan(&mut self, on_progress: &mut dyn FnMut(Progress)) -> Result<VerifiedDirectory> {
        let mut result = VerifiedDirectory { metadata: self.check_metadata()?, ..VerifiedDirectory::default() };
        // Only the partitions of a standalone log are compared with the metadata. A node's copy may be outdated.
        let standalone_metadata = match &result.metadata {
            Some((_, metadata)) if self.layout == Layout::StandaloneLog => Some(metadata),
            _ => None,
        };
        self.reload_checkpoints()?;
        result.problems.clone_from(&self.checkpoints.problems);
        if let Some(problem) = self.check_meta_properties(standalone_metadata)? {
            result.problems.push(problem);
        }
        result.partitions = self.check_partitions(standalone_metadata, &mut result.problems, on_progress)?;
        if let Some(metadata) = standalone_metadata {
            for partition in &mut result.partitions {
                partition.tier.expected_id = metadata.current_tier(&partition.summary.partition.topic);
            }
        }
        Ok(result)
    }

    /// Reads `checkpoints` again, so that they are no older than the metadata that was just read.
    fn reload_checkpoints(&mut self) -> Result<()> {
        self.checkpoints = match self.log_directory() {
            Some(root) => StoredCheckpoints::read(self.storage, root)?,
            None => StoredCheckpoints::default(),
        };
        Ok(())
    }

    /// Checks each partition. One that cannot be checked is added to `problems` instead of the result.
    fn check_partitions(
        &mut self,
        standalone_metadata: Option<&RecoveredMetadata>,
        problems: &mut Vec<Problem>,
        on_progress: &mut dyn FnMut(Progress),
    ) -> Result<Vec<VerifiedPartition>> {
        let sizes = self.list_partitions(standalone_metadata)?;
        let pending_replays = PendingReplays::default();
        let mut partitions = Vec::new();
        let mut progress = Progress::new(sizes.values().sum());
        on_progress(progress);
        for (name, size) in sizes {
            let mut scanned = progress.done;
            let end = progress.done + size;
            // The partition can grow or be checked twice, so its progress is capped at the size that was listed.
            let mut on_bytes = |bytes| {
                scanned = end.min(scanned + bytes);
                if scanned >= progress.done + PROGRESS_INTERVAL_BYTES {
                    progress.done = scanned;
                    on_progress(progress);
                }
            };
            let path = self.partition_path(&name);
            let topic_id = expected_topic_id(standalone_metadata, &name);
            let mut checked = match self.check_replayed(&pending_replays, &path) {
                Ok(()) => self.check_partition(&path, &name, topic_id, &mut on_bytes),
                Err(error) => Err(error),
            };
            // A running log may have recreated the topic since the metadata was read. After a `Directory` problem, such
            // as a wrong topic id, read the metadata again and repeat the check.
            if topic_id.is_some() && checked.as_ref().is_ok_and(has_directory_problem) {
                let topic_id = self.reload_topic_id(&name)?;
                self.reload_checkpoints()?;
                checked = self.check_partition(&path, &name, topic_id, &mut on_bytes);
            }
            match checked {
                Ok(partition) => partitions.push(partition),
                Err(error @ Error::Tier { .. }) => return Err(error),
                Err(error) => problems.push(Problem::new(ProblemKind::Directory, &path, error.to_string())),
            }
            progress.done = end;
            on_progress(progress);
        }
        Ok(partitions)
    }

    /// Fails if some data of the partition at `path` is only in the log's journal, as it can be after a power loss.
    fn check_replayed(&self, pending_replays: &PendingReplays, path: &Path) -> Result<()> {
        let Some(log_directory) = self.log_directory() else { return Ok(()) };
        pending_replays.check(self.storage, log_directory, path)
    }

    /// Returns the directory that contains the partitions, or `None` for a partition that cannot belong to a log.
    fn log_directory(&self) -> Option<&Path> {
        if self.layout == Layout::SinglePartition { enclosing_log(&self.path) } else { Some(&*self.path) }
    }

    fn partition_path(&self, name: &TopicPartition) -> PathBuf {
        if self.layout == Layout::SinglePartition { self.path.clone() } else { self.path.join(name.to_string()) }
    }

    /// Reads the metadata log again, and returns the id that the topic of a partition has now.
    fn reload_topic_id(&mut self, name: &TopicPartition) -> Result<Option<TopicId>> {
        let Some((_, latest)) = self.check_metadata()? else { return Ok(None) };
        Ok(expected_topic_id(Some(&latest), name))
    }

    /// Returns the partitions that exist or should exist, each with the total size of its segments in bytes.
    fn list_partitions(
        &self,
        standalone_metadata: Option<&RecoveredMetadata>,
    ) -> Result<SortedMap<TopicPartition, u64>> {
        let is_log = |entry: &&DirEntry| Path::new(&entry.name).extension().is_some_and(|name| name == "log");
        let size = |entries: &[DirEntry]| entries.iter().filter(is_log).map(|entry| entry.len).sum::<u64>();
        let entries = list(self.storage, &self.path)?;
        if self.layout == Layout::SinglePartition {
            let name =
                TopicPartition::of_unmanaged_directory(&self.path.file_name().unwrap_or_default().to_string_lossy());
            return Ok([(name, size(&entries))].into());
        }
        let mut sizes = SortedMap::new();
        // A partition with a checkpoint should exist, even if its directory is missing.
        if self.layout != Layout::WithoutMetadata {
            for name in self.checkpoints.partitions() {
                let is_deleted =
                    complete_image(standalone_metadata).is_some_and(|image| image.topic(&name.topic).is_none());
                if !is_deleted {
                    sizes.insert(name.clone(), 0);
                }
            }
        }
        for name in entries.iter().filter_map(|entry| parse_partition_dir(entry).ok().flatten()) {
            match self.storage.list(&self.path.join(name.to_string())) {
                Ok(entries) => {
                    if is_partition_listing(&entries) {
                        sizes.insert(name, size(&entries));
                    }
                }
                // Include an unreadable directory, so that its check reports the error.
                Err(_) => {
                    sizes.insert(name, 0);
                }
            }
        }
        sizes.retain(|name, _| name.to_string() != METADATA_DIR);
        self.omit_partitions_being_removed(&mut sizes, standalone_metadata)?;
        Ok(sizes)
    }

    /// Omits the partitions whose files the log may have begun to delete, because missing files are no problem there.
    fn omit_partitions_being_removed(
        &self,
        sizes: &mut SortedMap<TopicPartition, u64>,
        standalone_metadata: Option<&RecoveredMetadata>,
    ) -> Result<()> {
        if self.layout == Layout::ClusterNode {
            let node = properties::read_if_intact(self.storage, &self.path.join(META_PROPERTIES_FILE))?;
            let node_id = node.map(|node| node.node_id);
            sizes.retain(|name, _| !self.is_removed_replica(name, node_id));
        }
        if let Some(metadata) = standalone_metadata {
            for (&id, deletion) in metadata.image.pending_deletions() {
                sizes.retain(|name, _| !self.belongs_to_topic(name, &deletion.name, id));
            }
        }
        Ok(())
    }

    /// Returns whether a partition has the name of `topic`, and its directory has no topic id other than `id`.
    fn belongs_to_topic(&self, name: &TopicPartition, topic: &str, id: TopicId) -> bool {
        name.topic == topic && self.stored_topic_id(name).is_none_or(|stored| stored == id)
    }

    /// Returns the topic id in a partition's directory, or `None` if it is missing or unreadable.
    fn stored_topic_id(&self, name: &TopicPartition) -> Option<TopicId> {
        let path = self.partition_path(name).join(partition_metadata::NAME);
        partition_metadata::read(self.storage, &path).ok().flatten()
    }

    /// Returns whether the node may have begun to delete a replica, because its topic was deleted or the replica was
    /// moved to another node. Missing files are then no problem.
    fn is_removed_replica(&self, name: &TopicPartition, node_id: Option<NodeId>) -> bool {
        let Some(id) = self.stored_topic_id(name) else { return false };
        let Some(partition) = self.image.partition(id, name.partition) else {
            return self.image.recently_deleted().contains(&id);
        };
        let is_unassigned = node_id.is_some_and(|node| !partition.state.replicas.contains(&node));
        // The stored metadata may be outdated, so it is not enough. The node removes a replica from the checkpoints
        // before it deletes the first file. A replica that still has a checkpoint must therefore be complete.
        is_unassigned && !self.checkpoints.partitions().any(|other| other == name)
    }

    fn check_meta_properties(&self, standalone_metadata: Option<&RecoveredMetadata>) -> Result<Option<Problem>> {
        let path = self.path.join(META_PROPERTIES_FILE);
        let expected = standalone_metadata.and_then(|metadata| metadata.image.cluster_id());
        let problem = |description: &str| Problem::new(ProblemKind::DerivedFile, &path, description);
        let Some(meta) = properties::read_if_intact(self.storage, &path)? else {
            let is_corrupt = file_exists(self.storage, &path)?;
            return Ok(is_corrupt.then(|| problem("the file is corrupt")));
        };
        let (Some(found), Some(expected)) = (meta.cluster_id.as_deref(), expected) else { return Ok(None) };
        Ok((found != expected).then(|| problem("the cluster id differs from that in the metadata log")))
    }

    /// Checks the metadata log, if the directory should have one. Corrects `layout` if the metadata is a cluster's.
    fn check_metadata(&mut self) -> Result<Option<(VerifiedPartition, RecoveredMetadata)>> {
        let storage = self.storage;
        if self.layout != Layout::StandaloneLog
            && !list(storage, &self.path)?.iter().any(|entry| entry.name == METADATA_DIR)
        {
            return Ok(None);
        }
        // An interrupted repair may have left a partial metadata log. In that case, check the original metadata log,
        // which the repair saved first.
        let unfinished = Originals::find_unfinished(storage, &self.path)?;
        let root = unfinished.as_ref().unwrap_or(&self.path);
        let mut checkpoints = StoredCheckpoints::read(storage, root)?;
        let path = &root.join(METADATA_DIR);
        let name = &TopicPartition::from_directory_name(METADATA_DIR)?;
        let verifier = PartitionVerifier { storage, path, name, topic_id: Some(METADATA_TOPIC_ID), decode_limit: None };
        let mut metadata = RecoveredMetadata::default();
        let mut partition = check_repeatedly(storage, &mut checkpoints, &mut |checkpoints| {
            let mut partition = verifier.run(checkpoints, &mut |_| {})?;
            metadata = RecoveredMetadata::read(storage, &mut partition)?;
            Ok(partition)
        })?;
        if unfinished.is_some() {
            let repair_marker = self.path.join(REPAIR_MARKER_FILE);
            partition.problems.push(Problem::new(ProblemKind::Metadata, &repair_marker, "a repair was interrupted"));
        }
        if metadata.image.is_cluster() {
            self.layout = Layout::ClusterNode;
        }
        self.image.clone_from(&metadata.image);
        Ok(Some((partition, metadata)))
    }

    fn check_partition(
        &mut self,
        path: &Path,
        name: &TopicPartition,
        topic_id: Option<TopicId>,
        on_bytes: &mut dyn FnMut(u64),
    ) -> Result<VerifiedPartition> {
        let decode_limit = self.decode_records.then(|| decompression_limit(&self.image, &name.topic));
        let verifier = PartitionVerifier { storage: self.storage, path, name, topic_id, decode_limit };
        check_repeatedly(self.storage, &mut self.checkpoints, &mut |checkpoints| verifier.run(checkpoints, on_bytes))
    }
}

/// Runs `check` on a partition. If it finds problems while the log may be running, repeats it and keeps only the
/// problems that recur. `checkpoints` are those of the partition's parent directory, and are read again after problems.
fn check_repeatedly(
    storage: &dyn Storage,
    checkpoints: &mut StoredCheckpoints,
    check: &mut dyn FnMut(&StoredCheckpoints) -> Result<VerifiedPartition>,
) -> Result<VerifiedPartition> {
    let mut result = check(checkpoints)?;
    for _ in 0..MAX_REPEATED_CHECKS {
        if result.problems.is_empty() {
            break;
        }
        *checkpoints = StoredCheckpoints::read(storage, parent_of(&result.path).unwrap_or(&result.path))?;
        // If the log was closed both before and after the check, no file can have changed, so the check need not be
        // repeated.
        let was_closed_before = result.is_clean;
        if was_closed_before && is_closed(storage, checkpoints, &result.path)? {
            break;
        }
        let earlier = result.problems;
        result = check(checkpoints)?;
        result.problems.retain(|new| earlier.iter().any(|old| old.path == new.path && old.position == new.position));
    }
    Ok(result)
}

/// Returns whether the log, or else the partition at `path` itself, has a clean-shutdown file.
fn is_closed(storage: &dyn Storage, log_checkpoints: &StoredCheckpoints, path: &Path) -> Result<bool> {
    Ok(log_checkpoints.is_clean || StoredCheckpoints::read(storage, path)?.is_clean)
}

pub(super) fn decompression_limit(image: &MetadataImage, topic: &str) -> usize {
    image.topic(topic).map_or(UNKNOWN_TOPIC_DECOMPRESSED_BYTES, |topic| topic.config.partition.max_decompressed_bytes)
}

fn has_directory_problem(partition: &VerifiedPartition) -> bool {
    partition.problems.iter().any(|problem| problem.kind == ProblemKind::Directory)
}

/// Returns the image unless the metadata log has lost entries, in which case it may be outdated.
fn complete_image(metadata: Option<&RecoveredMetadata>) -> Option<&MetadataImage> {
    let metadata = metadata?;
    if metadata.complete_log.is_some() { Some(&metadata.image) } else { None }
}

/// Returns the topic id that a partition must have.
fn expected_topic_id(metadata: Option<&RecoveredMetadata>, name: &TopicPartition) -> Option<TopicId> {
    complete_image(metadata)?.topic(&name.topic).map(|topic| topic.id)
}
