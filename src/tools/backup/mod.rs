//! Copies a log without pausing its writer, which may be another process.
//!
//! The partitions are copied one after another, so their ends belong to different times. A backup therefore first
//! *synchronizes* each copy with its source, which makes the two equal up to the high watermark. It then makes three
//! passes that copy only new batches, and chooses a *cut*: an end offset for each partition, such that no included
//! batch depends on an excluded one. For example, an offset commit depends on the records that were consumed.
//!
//! ```text
//!  ───────────────┼──────────────┼───────╥──────┼──────────────┤
//!            synchronized      pass 1   cut   pass 2         pass 3
//! ```
//!
//! A batch depends only on batches that were written before it, so by the end of a pass, the copies contain every batch
//! that the batches of the previous pass depend on. A cut between passes 1 and 2 can therefore be checked using only
//! the batches of the three passes. A consistent cut exists, because the log itself was in such a state between those
//! passes.
//!
//! If compaction changes a new batch before a pass has copied it, or if the topics change, the backup synchronizes and
//! tries again. Without that retry, compaction could remove a record in favor of a newer record that lies after the
//! cut, and the backup would contain neither.
//!
//! A node of a cluster is an exception. Its replicas lag independently, so a consistent cut may not exist. The copy of
//! each replica simply ends at its high watermark.

mod cut;
mod history_check;
mod options;
mod partition_copy;
#[cfg(feature = "tiering")]
mod remote_copy;
mod segment_copy;
mod staging;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::read_only::stored_log::StoredLog;
use crate::error::{Error, LogDirProblem, Result};
use crate::log::log::Log;
use crate::log::manager::backup_dir::{BackupDir, BackupFile, FileList, PartitionEnd};
use crate::log::manager::log_dir::{META_PROPERTIES_FILE, METADATA_DIR, NODE_STATE_FILE};
use crate::log::metadata::metadata_log::has_credentials;
use crate::log::metadata::state_machine::{MetadataImage, TopicImage};
use crate::log::node::Node;
use crate::partition::{CheckpointKind, LogSource, PartitionSource, Visibility};
use crate::storage::checkpoint::{OffsetCheckpoint, line_checksum};
use crate::storage::directory::parent_of;
use crate::tools::metadata_files::files_for_image;
use crate::types::{Offset, Timestamp, TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::{sync, trace};
use cut::{Cut, Window, find_cut};
use history_check::{PreviousBackup, backup_point};
use partition_copy::PartitionCopy;
use staging::Staging;

pub use options::{BackupOptions, BackupReport};

/// The number of times that a backup tries to make a consistent copy before it fails with `Error::LogChanged`.
const MAX_ATTEMPTS: usize = 100;
/// The maximum number of dependencies that the three passes may record. Limits their memory to about 200 MiB.
const MAX_DEPENDENCIES: usize = 1 << 20;

impl Log {
    /// Copies the log to `directory`, which may be on another file system, without pausing producers or consumers.
    ///
    /// The backup has the topic configs, and all records, offset commits and transactions that were acknowledged before
    /// the call. Each transaction is restored entirely or not at all, and committed offsets are never ahead of the
    /// records. If `directory` has an earlier backup, all of it is compared with the log. Only the differences are
    /// copied, and they take effect atomically.
    ///
    /// An update removes only what the log has deleted. A log that was created again, or restored from an older backup,
    /// is therefore refused even if it has the same cluster id. A restored log can update the backup that it came from.
    ///
    /// Records that are only in the object store are downloaded. The backup is independent of that store, and has
    /// remote storage disabled for all topics.
    ///
    /// To restore a backup, use [`ReadOnlyLog::restore`](super::ReadOnlyLog::restore).
    ///
    /// In a cluster, the backup has only this node's replicas, and is not consistent across partitions. See the
    /// [runbook](crate::guide::runbook#backup-and-restore).
    ///
    /// # Errors
    ///
    /// After an error, `directory` holds either the earlier backup or the new one.
    ///
    /// - [`Error::InvalidLogDir`] if `directory` is neither empty nor a backup, or a non-retriable error if it is a
    ///   backup with another cluster id.
    /// - [`Error::InvalidLogDir`] with [`LogDirProblem::OtherHistory`] if the earlier backup has topics or records that
    ///   the log neither has nor has deleted.
    /// - [`Error::InvalidLogDir`] if it is inside a log, or [`Error::Locked`] if another backup is writing it.
    /// - [`Error::Corrupt`] if a batch of the log is corrupt or missing.
    /// - [`Error::UnacknowledgedLoss`] if a partition has lost data, until that is restored or
    ///   [acknowledged](crate::Partition::acknowledge_corruption).
    /// - [`Error::LogChanged`] if compaction, truncation or changes of topics interfered with each of many attempts.
    /// - [`Error::Tier`] if records are only in the object store, and the log has none or cannot read them.
    /// - [`Error::Io`] if a file cannot be read or written, or [`Error::Closed`] if the log is closed.
    pub fn backup(&self, directory: impl AsRef<Path>) -> Result<BackupReport> {
        self.backup_with(directory, &BackupOptions::new())
    }

    /// Like [`backup`](Self::backup), with options.
    ///
    /// # Errors
    ///
    /// Fails like [`backup`](Self::backup).
    pub fn backup_with(&self, directory: impl AsRef<Path>, options: &BackupOptions) -> Result<BackupReport> {
        let node = self.node();
        node.wait_for_metadata(node.env().api_deadline())?;
        let source = LogSource::new(Arc::clone(self.storage()), node.directory());
        #[cfg(feature = "tiering")]
        let source = source.with_bucket(node.log_manager().tier().map(|tier| tier.gate().remote.bucket.clone()));
        let files = StoredLog::open(source)?;
        backup(&files, Some(node), directory.as_ref(), options, node.clock().wall())
    }
}

/// Backs up `log` to `target`. `node` is the writer, if it is in this process.
pub(crate) fn backup(
    log: &StoredLog,
    node: Option<&Node>,
    target: &Path,
    options: &BackupOptions,
    now: Timestamp,
) -> Result<BackupReport> {
    let storage = &log.source.storage;
    check_outside_logs(log, target)?;
    let cluster_id = current_image(log, node)?.cluster_id().map(str::to_owned);
    let Some(cluster_id) = cluster_id else {
        return Err(Error::InvalidLogDir { path: log.source.directory.clone(), reason: LogDirProblem::NoTopicConfigs });
    };
    let (dir, previous) = BackupDir::begin(storage, target, &cluster_id)?;
    dir.restrict_access(&log.source.directory.join(META_PROPERTIES_FILE))?;
    dir.restrict_access(&log.source.directory.join(METADATA_DIR))?;
    let previous = previous.map(PreviousBackup::new).unwrap_or_default();
    let mut backup = Backup { log, node, previous, staging: Staging::new(&dir, options), copies: SortedMap::new() };
    let result = backup.copy_and_commit(cluster_id, now);
    match &result {
        Ok(report) => trace::info!(target, "completed a backup of {} bytes", report.size_bytes),
        Err(error) => {
            trace::warn!(target, error = &error, "the backup failed");
            // Free the space of the staged files. If that fails too, the next backup or restore does it.
            let _ = match error {
                Error::InvalidLogDir { reason: LogDirProblem::OtherHistory, .. } => dir.cancel(),
                _ => dir.recover().map(drop),
            };
        }
    }
    result
}

/// Fails if `target` is the directory of `log`, or is inside any log.
fn check_outside_logs(log: &StoredLog, target: &Path) -> Result<()> {
    let storage = &log.source.storage;
    let is_log = |path: &Path| {
        storage.list(&path.join(METADATA_DIR)).is_ok() || storage.modified(&path.join(NODE_STATE_FILE)).is_ok()
    };
    // Stop at a `..` component: in `data/../backup`, `data` does not contain the target.
    let mut ancestors = target.ancestors().take_while(|path| path.file_name().is_some()).filter_map(parent_of);
    if target == log.source.directory || ancestors.any(is_log) {
        return Err(Error::InvalidLogDir { path: target.to_owned(), reason: LogDirProblem::BackupInsideLog });
    }
    Ok(())
}

/// Returns the latest metadata. A running cluster node has it in memory, and any other log has it in its files.
fn current_image(log: &StoredLog, node: Option<&Node>) -> Result<sync::Arc<MetadataImage>> {
    match node {
        Some(node) if log.is_cluster_node => Ok(node.metadata().image()),
        _ => log.image(),
    }
}

/// Returns whether two images have the same topics, with the same partition counts.
fn has_same_partitions(a: &MetadataImage, b: &MetadataImage) -> bool {
    let layout = |topic: &TopicImage| (topic.id, topic.config.partitions);
    a.topics().map(layout).eq(b.topics().map(layout))
}

fn all_partitions(image: &MetadataImage) -> impl Iterator<Item = (&TopicImage, TopicPartition)> {
    image.topics().flat_map(|topic| {
        (0..topic.config.partitions)
            .map(move |partition| (topic, TopicPartition { topic: topic.name.clone(), partition }))
    })
}

/// A backup in progress.
struct Backup<'a> {
    log: &'a StoredLog,
    node: Option<&'a Node>,
    previous: PreviousBackup,
    /// Writes the new bytes to temporary files, which the commit makes part of the backup.
    staging: Staging<'a>,
    copies: SortedMap<TopicPartition, PartitionCopy>,
}

impl Backup<'_> {
    /// Copies the log, and then atomically replaces the previous backup with the copy.
    fn copy_and_commit(&mut self, cluster_id: String, now: Timestamp) -> Result<BackupReport> {
        let (image, cut) = self.copy_consistently()?;
        let (files, report) = self.finish_staging(&image, &cut)?;
        self.previous.check_partitions(self.staging.dir, &image, &self.copies, &cut)?;
        let mut partitions = Vec::new();
        for (copy, (name, end)) in self.copies.values().zip(&cut) {
            let last_epoch = copy.epoch_before(end.offset);
            partitions.push(PartitionEnd {
                name: name.clone(),
                topic_id: copy.topic_id,
                offset: end.offset,
                last_epoch,
            });
        }
        let list = FileList {
            cluster_id,
            created: now,
            files,
            metadata_version: image.version(),
            restore_epoch: image.first_leader_epoch(),
            partitions,
        };
        self.staging.dir.commit(&list)?;
        Ok(report)
    }

    /// Repeats the copy until an attempt is consistent. Returns the metadata and the cut of that attempt.
    fn copy_consistently(&mut self) -> Result<(sync::Arc<MetadataImage>, Cut)> {
        let mut image = current_image(self.log, self.node)?;
        self.previous.check_topics(self.staging.dir, &image)?;
        // The offset from the latest `LogChanged` error, which is reported if every attempt fails.
        let mut last_offset = Offset::ZERO;
        for _ in 0..MAX_ATTEMPTS {
            let result = self.copy_partitions(&image);
            // The metadata is read last, so that it covers every producer id in the copies.
            let earlier = image;
            image = current_image(self.log, self.node)?;
            if !has_same_partitions(&earlier, &image) {
                // Topics or partitions were added or removed during the attempt, so try again.
                continue;
            }
            match result {
                Ok(Some(cut)) => return Ok((image, cut)),
                Ok(None) => {}
                Err(Error::LogChanged { offset }) => last_offset = offset,
                Err(error) => return Err(error),
            }
        }
        Err(Error::LogChanged { offset: last_offset })
    }

    /// Makes one attempt. Returns `None` if it found no consistent cut.
    fn copy_partitions(&mut self, image: &MetadataImage) -> Result<Option<Cut>> {
        self.select_partitions(image)?;
        let Some(cut) = self.copy_local_records()? else { return Ok(None) };
        #[cfg(feature = "tiering")]
        for copy in self.copies.values_mut() {
            copy.download(&mut self.staging)?;
        }
        Ok(Some(cut))
    }

    fn copy_local_records(&mut self) -> Result<Option<Cut>> {
        let count = self.copies.len();
        let mut budget = MAX_DEPENDENCIES;
        // Synchronize twice. The first round can take hours. The second round copies what was written in the meantime,
        // which keeps the three passes short.
        for _ in 0..2 {
            for (done, copy) in (1..).zip(self.copies.values_mut()) {
                copy.synchronize(&mut self.staging)?;
                self.staging.report(done, count);
            }
        }
        if self.log.is_cluster_node {
            return Ok(Some(self.copies.iter().map(|(name, copy)| (name.clone(), copy.end())).collect()));
        }
        let mut windows: SortedMap<_, _> = self.copies.keys().map(|name| (name.clone(), Window::default())).collect();
        for pass in 0..3 {
            for (copy, window) in self.copies.values_mut().zip(windows.values_mut()) {
                copy.copy_new_batches(window, &mut budget, &mut self.staging)?;
                window.ends[pass] = copy.end();
            }
        }
        Ok(find_cut(&windows))
    }

    /// Keeps or creates a copy for each partition of `image` that belongs in the backup.
    fn select_partitions(&mut self, image: &MetadataImage) -> Result<()> {
        let mut earlier_copies = std::mem::take(&mut self.copies);
        for (topic, name) in all_partitions(image) {
            let stored_id = self.log.source.topic_id(&name)?;
            let visibility = if !self.log.is_cluster_node {
                Visibility::Written
            } else if stored_id == Some(topic.id) {
                Visibility::Replicated(self.high_watermark(topic.id, name.partition).unwrap_or_default())
            } else {
                // This node has no replica of the partition.
                continue;
            };
            let topic_id = if stored_id.is_some() { Some(topic.id) } else { None };
            let source =
                PartitionSource { log: Arc::clone(&self.log.source), name: name.clone(), topic_id, visibility };
            self.staging.dir.restrict_access(&source.directory())?;
            // The download comes last, so check now that it can work.
            if !self.staging.options.local_only {
                source.check_remote_readable()?;
            }
            let copy = match earlier_copies.remove(&name) {
                Some(copy) if copy.topic_id == topic.id => copy,
                _ => PartitionCopy::new(source, topic, self.previous.files_of(&name), &mut self.staging),
            };
            self.copies.insert(name, copy);
        }
        Ok(())
    }

    /// Returns the high watermark of a partition, if the node is running and has opened that partition.
    fn high_watermark(&self, topic_id: TopicId, partition: u32) -> Option<Offset> {
        let topic = self.node?.local_topics().get_by_id(topic_id).ok()?;
        let partition = topic.partition(partition).ok()?;
        Some(partition.high_watermark())
    }

    /// Stages the metadata, and returns all files of the backup.
    fn finish_staging(&mut self, image: &MetadataImage, cut: &Cut) -> Result<(Vec<BackupFile>, BackupReport)> {
        let mut files = Vec::new();
        let mut start_offsets = SortedMap::new();
        let mut end_offsets = SortedMap::new();
        let mut omitted_offsets = BTreeMap::new();
        for (copy, (name, end)) in self.copies.values().zip(cut) {
            files.extend(copy.files(*end, &mut self.staging)?);
            start_offsets.insert(name.clone(), copy.log_start.min(end.offset));
            end_offsets.insert(name.clone(), end.offset);
            if !copy.omitted.is_empty() {
                omitted_offsets.insert(name.clone(), copy.omitted.clone());
            }
        }
        let highest_epoch = self.copies.values().filter_map(PartitionCopy::latest_epoch).max().unwrap_or_default();
        let point = backup_point(image.version(), cut.values().map(|end| end.offset));
        for (name, bytes) in files_for_image(&image.to_backup(highest_epoch, point))? {
            // A node that is not a voter has no metadata log whose permissions the backup could take.
            if has_credentials(&bytes) {
                self.staging.dir.make_private()?;
            }
            files.push(self.staging.add_file(METADATA_DIR, name, &bytes)?);
        }
        let checkpoints = [(CheckpointKind::LogStart, &start_offsets), (CheckpointKind::RecoveryPoint, &end_offsets)];
        for (kind, offsets) in checkpoints {
            let bytes = line_checksum::add(&OffsetCheckpoint::render(offsets));
            files.push(self.staging.add_file("", kind.file_name(), &bytes)?);
        }
        self.staging.flush()?;
        let report = BackupReport {
            end_offsets: end_offsets.into_iter().collect(),
            missing_partitions: all_partitions(image)
                .map(|(_, name)| name)
                .filter(|name| !cut.contains_key(name))
                .collect(),
            omitted_offsets,
            size_bytes: files.iter().map(|file| file.copy.len).sum(),
            copied_bytes: self.staging.copied_bytes(),
        };
        Ok((files, report))
    }
}
