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
//! A commit also depends on the output that the application wrote before it, to any topic. The files do not show that
//! dependency, so each pass reads the partitions in [`READ_ORDER`], which puts the commits first.
//!
//! If compaction changes a new batch before a pass has copied it, the backup synchronizes and tries again. Without that
//! retry, compaction could remove a record in favor of a newer record that lies after the cut, and the backup would
//! contain neither. A partition whose batches have no dependencies is instead synchronized alone, and ends there.
//!
//! A pass reads the metadata before each step of that order, and treats a new partition as having been empty until
//! then. The backup has the topics that exist when pass 2 has read the commits, except those that are deleted before it
//! ends. Suppose that `orders` is deleted and created again, and that the cut ends before the deletion of the old
//! topic's committed offsets. The new topic would get those offsets, so the backup tries again.
//!
//! A late deletion could lose *old* records, those from before the backup. Suppose that the application copies topic A
//! to topic B after the cut, and then deletes A. The backup would have neither A nor the copies in B. If a partition
//! loses all its old records after pass 2 has started, the backup therefore tries again. That happens at most once for
//! each partition.
//!
//! On a node of a cluster, a pass copies each replica up to its high watermark. The replicas lag independently, so the
//! pass first waits until each high watermark has reached the current end of its log. It then finds everything that has
//! been acknowledged, as it does in a standalone log, provided that the node is in sync. [`SourceNode`] checks that.

mod cut;
mod gaps;
mod history_check;
mod options;
mod partition_copy;
#[cfg(feature = "tiering")]
mod remote_copy;
mod segment_copy;
pub(crate) mod source_node;
mod staging;

use std::mem;
use std::path::Path;
use std::sync::Arc;

use super::read_only::stored_log::StoredLog;
use crate::clock::Clock;
use crate::directory::backup_dir::{BackupDir, BackupFile, FileList, GAPS_FILE, PartitionEnd};
use crate::directory::log_dir::{META_PROPERTIES_FILE, METADATA_DIR, NODE_STATE_FILE};
use crate::error::{Error, LogDirProblem, Result};
use crate::log::Log;
use crate::metadata::metadata_log::has_credentials;
use crate::metadata::state_machine::{MetadataImage, OFFSETS_TOPIC, STATE_TOPIC, TopicImage};
use crate::node::Node;
use crate::partition::{CheckpointKind, LogSource, PartitionSource, Visibility};
use crate::storage::checkpoint::{OffsetCheckpoint, line_checksum};
use crate::storage::directory::parent_of;
use crate::tools::metadata_files::files_for_image;
use crate::types::{Offset, Timestamp, TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::{sync, trace};
use cut::{
    Clocks, Cut, FIRST_PASS, FoundCut, SECOND_PASS, THIRD_PASS, Window, find_cut, partitions_with_stale_commits,
};
use history_check::{PreviousBackup, backup_point};
use partition_copy::{PartitionAge, PartitionCopy};
use source_node::{SourceNode, UnprovenCut};
use staging::Staging;

pub(super) use gaps::Gaps;
pub use options::{BackupOptions, BackupReport};

/// The number of times that a backup tries to make a consistent copy before it fails with `Error::LogChanged`.
const MAX_ATTEMPTS: usize = 100;
/// The maximum number of dependencies that the three passes may record. Limits their memory to about 200 MiB.
const MAX_DEPENDENCIES: usize = 1 << 20;
/// The order in which a pass reads the topics. An offset commit can depend on the commit of a transaction, and both can
/// depend on records. A dependency is written before the batch that needs it, so the pass finds it by reading it later.
const READ_ORDER: [TopicKind; 3] = [TopicKind::Offsets, TopicKind::Transactions, TopicKind::Records];

impl Log {
    /// Copies the log to `directory`, which may be on another file system, without pausing producers or consumers.
    ///
    /// The backup has the topic configs, and all records, offset commits and transactions that were acknowledged before
    /// the call. Each transaction is restored entirely or not at all, and committed offsets are never ahead of the
    /// records. If the backup has a commit of offsets or of a transaction, it also has the records that were
    /// acknowledged before that commit, in every topic. In a cluster that uses transactions, this last guarantee needs
    /// [clocks that agree](crate::guide::backups#backups-in-a-cluster).
    ///
    /// If `directory` has an earlier backup, all of it is compared with the log. Only the differences are copied, and
    /// they take effect atomically.
    ///
    /// Topics may change during the call. One that is created or deleted meanwhile can be left out.
    ///
    /// An update removes only what the log has deleted. A log that was created again, or restored from an older backup,
    /// is therefore refused even if it has the same cluster id. A restored log can update the backup that it came from.
    ///
    /// Records that are only in the object store are downloaded. The backup is independent of that store, and has
    /// remote storage disabled for all topics.
    ///
    /// To restore a backup, use [`ReadOnlyLog::restore_backup`](super::ReadOnlyLog::restore_backup).
    ///
    /// In a cluster, the call copies this node's replicas. It fails unless the node is in contact with the controller
    /// and has an in-sync replica of every partition, so the same guarantees hold. A replica that is catching up, as
    /// after a start, gets [`ClusterConfig::api_timeout`](crate::ClusterConfig::api_timeout) to do so. See the
    /// [guide](crate::guide::backups#backups-in-a-cluster).
    ///
    /// # Errors
    ///
    /// After an error, `directory` holds either the earlier backup or the new one.
    ///
    /// - [`Error::InvalidLogDir`] if `directory` is neither empty nor a backup, or [`Error::InconsistentClusterId`] if
    ///   it is a backup with another cluster id.
    /// - [`Error::InvalidLogDir`] with [`LogDirProblem::OtherHistory`] if the earlier backup has topics or records that
    ///   the log neither has nor has deleted.
    /// - [`Error::InvalidLogDir`] with [`LogDirProblem::PartialBackup`] if this node of a cluster may lack acknowledged
    ///   records. See [`BackupOptions::allow_partial`].
    /// - [`Error::InvalidLogDir`] if it is inside a log, or [`Error::Locked`] if another backup is writing it.
    /// - [`Error::Corrupt`] if a batch of the log is corrupt or missing.
    /// - [`Error::UnacknowledgedLoss`] if a partition has lost data, until that is restored or
    ///   [acknowledged](crate::partition::PartitionHandle::acknowledge_corruption).
    /// - [`Error::LogChanged`] if, in each of many attempts, new records were compacted, deleted or truncated before
    ///   they could be copied. This mainly concerns internal topics and partitions that have transactions.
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
        backup(&files, Some(node), directory.as_ref(), options, &**node.clock())
    }
}

/// Backs up `log` to `target`. `node` is the writer, if it is in this process.
pub(crate) fn backup(
    log: &StoredLog,
    node: Option<&Node>,
    target: &Path,
    options: &BackupOptions,
    clock: &dyn Clock,
) -> Result<BackupReport> {
    let storage = &log.source.storage;
    let now = clock.wall();
    check_outside_logs(log, target)?;
    let Some(cluster_id) = current_image(log, node)?.cluster_id().map(str::to_owned) else {
        return Err(Error::InvalidLogDir { path: log.source.directory.clone(), reason: LogDirProblem::NoTopicConfigs });
    };
    let inherited_gaps = Gaps::of_backup(log)?;
    if !options.allow_partial && inherited_gaps.lacks_latest_records() {
        let reason = LogDirProblem::PartialBackup { reason: "the source is itself a partial backup" };
        return Err(Error::InvalidLogDir { path: log.source.directory.clone(), reason });
    }
    let source_node =
        if log.is_cluster_node { Some(SourceNode::check(log, node, clock, options.allow_partial)?) } else { None };
    let first_image = current_image(log, node)?;
    let (dir, previous) = BackupDir::begin(storage, target, &cluster_id)?;
    dir.restrict_access(&log.source.directory.join(META_PROPERTIES_FILE))?;
    dir.restrict_access(&log.source.directory.join(METADATA_DIR))?;
    let previous = previous.map_or_default(PreviousBackup::new);
    let staging = Staging::new(&dir, options);
    let copies = SortedMap::new();
    let mut backup = Backup { log, node, clock, source_node, inherited_gaps, first_image, previous, staging, copies };
    let result = backup.copy_and_commit(cluster_id, now);
    match &result {
        Ok(report) => trace::info!(target, "completed a backup of {} bytes", report.size_bytes),
        Err(error) => {
            trace::warn!(target, error = &error, "the backup failed");
            // Free the space of the staged files. If that fails too, the next backup or restore does it.
            let _ = match error {
                // The update was refused, so also remove the marker that shows it as interrupted.
                Error::InvalidLogDir {
                    reason: LogDirProblem::OtherHistory | LogDirProblem::PartialBackup { .. },
                    ..
                } => dir.cancel(),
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

fn has_partition(image: &MetadataImage, topic_id: TopicId, partition: u32) -> bool {
    image.topic_by_id(topic_id).is_some_and(|topic| partition < topic.config.partitions)
}

fn all_partitions(image: &MetadataImage) -> impl Iterator<Item = (&TopicImage, TopicPartition)> {
    image.topics().flat_map(|topic| {
        (0..topic.config.partitions)
            .map(move |partition| (topic, TopicPartition { topic: topic.name.clone(), partition }))
    })
}

/// What a topic holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TopicKind {
    Offsets,
    Transactions,
    Records,
}

impl TopicKind {
    fn of(partition: &TopicPartition) -> Self {
        match partition.topic.as_str() {
            OFFSETS_TOPIC => Self::Offsets,
            STATE_TOPIC => Self::Transactions,
            _ => Self::Records,
        }
    }
}

/// How the copy of a newly selected partition gets its records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewCopy {
    /// The passes have not begun, and the copy will be synchronized before they do.
    AwaitsSynchronization,
    /// The passes have begun. The partition counts as empty in the earlier ones, and the next one copies its batches.
    StartsEmpty,
}

/// The result of one attempt to copy the log.
enum Attempt {
    Consistent(Box<MetadataImage>, Cut),
    /// No cut includes all dependencies of its batches, or the cut would give a new topic the committed offsets of a
    /// deleted one, or a replica may have been out of sync during the passes.
    Inconsistent,
    /// A partition has lost all records from before the backup, possibly after the cut.
    OldRecordsDeleted,
}

/// A cut, and the state of the backup at the time that the cut stands for.
struct Snapshot {
    cut: Cut,
    /// The metadata that decides which topics the backup has.
    image_at_cut: sync::Arc<MetadataImage>,
    /// The number of partitions that still had records from before the backup when pass 2 started.
    copies_with_old_records: usize,
    /// The new partitions to which the cut gives the committed offsets of a deleted topic with the same name. The cut
    /// is consistent only if the backup ends up without these partitions.
    partitions_with_stale_commits: Vec<TopicPartition>,
}

/// What one pass has observed, apart from the batches.
struct PassSummary {
    /// The metadata after the pass had read the commits of offsets and transactions.
    image: sync::Arc<MetadataImage>,
    /// The number of partitions that still had records from before the backup when the pass started to copy.
    copies_with_old_records: usize,
}

/// A backup in progress.
struct Backup<'a> {
    log: &'a StoredLog,
    node: Option<&'a Node>,
    clock: &'a dyn Clock,
    /// `None` for a standalone log.
    source_node: Option<SourceNode<'a>>,
    /// What the log lacks, if it is itself a backup.
    inherited_gaps: Gaps,
    /// The metadata when the backup started.
    first_image: sync::Arc<MetadataImage>,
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
    fn copy_consistently(&mut self) -> Result<(MetadataImage, Cut)> {
        self.previous.check_topics(self.staging.dir, &self.first_image)?;
        // The offset from the latest `LogChanged` error, which is reported if every attempt fails.
        let mut last_offset = Offset::ZERO;
        let mut failures = 0;
        while failures < MAX_ATTEMPTS {
            match self.attempt() {
                Ok(Attempt::Consistent(image, cut)) => return Ok((*image, cut)),
                // Each such attempt leaves fewer partitions with old records, so it needs no limit.
                Ok(Attempt::OldRecordsDeleted) => continue,
                Ok(Attempt::Inconsistent) => {}
                Err(Error::LogChanged { offset }) => last_offset = offset,
                Err(error) => return Err(error),
            }
            failures += 1;
        }
        Err(Error::LogChanged { offset: last_offset })
    }

    fn attempt(&mut self) -> Result<Attempt> {
        self.select_partitions(NewCopy::AwaitsSynchronization)?;
        // Records that are only in the object store are downloaded last, so check now that they can be read.
        if !self.staging.options.local_only {
            self.update_copies(|copy, _| copy.source.check_remote_readable())?;
        }
        // Synchronize twice. The first round can take hours. The second round copies what was written in the meantime,
        // which keeps the three passes short.
        self.synchronize()?;
        self.select_partitions(NewCopy::AwaitsSynchronization)?;
        self.synchronize()?;
        let image_before_passes = current_image(self.log, self.node)?;
        let snapshot = self.run_passes()?;
        let Some(Snapshot { mut cut, image_at_cut, copies_with_old_records, partitions_with_stale_commits }) = snapshot
        else {
            return Ok(Attempt::Inconsistent);
        };
        let is_confirmed = self.confirm_source(&image_before_passes)?;
        if !is_confirmed {
            return Ok(Attempt::Inconsistent);
        }
        #[cfg(feature = "tiering")]
        self.update_copies(PartitionCopy::download)?;

        // The metadata is read last, so that it covers every producer id in the copies. It also reveals the partitions
        // whose files were being removed while they were copied.
        let final_image = current_image(self.log, self.node)?.without_additions_since(&image_at_cut);
        self.discard_obsolete_copies(&final_image)?;
        if self.count_copies_with_old_records() < copies_with_old_records {
            return Ok(Attempt::OldRecordsDeleted);
        }
        if partitions_with_stale_commits.iter().any(|name| self.copies.contains_key(name)) {
            return Ok(Attempt::Inconsistent);
        }
        cut.retain(|name, _| self.copies.contains_key(name));
        Ok(Attempt::Consistent(Box::new(final_image), cut))
    }

    fn synchronize(&mut self) -> Result<()> {
        let count = self.copies.len();
        let mut done = 0;
        self.update_copies(|copy, staging| {
            copy.synchronize(staging)?;
            done += 1;
            staging.report(done, count);
            Ok(())
        })
    }

    fn wait_for_high_watermarks(&mut self, kind: TopicKind) -> Result<()> {
        let Some(source_node) = &mut self.source_node else { return Ok(()) };
        let copies = self.copies.values().filter(|copy| TopicKind::of(&copy.source.name) == kind);
        source_node.wait_for_high_watermarks(copies.collect())
    }

    /// Checks that the passes, which began with the metadata `before`, have missed nothing that a cluster has
    /// acknowledged. Returns `false` if they must be repeated.
    fn confirm_source(&mut self, before: &MetadataImage) -> Result<bool> {
        let Some(source_node) = &mut self.source_node else { return Ok(true) };
        let was_in_sync = source_node.confirm(before)?;
        if !was_in_sync {
            return Ok(false);
        }
        // The node may have created the replica of a recent topic only after the passes.
        let image = current_image(self.log, self.node)?;
        for (topic, name) in all_partitions(&image) {
            let is_left_out = has_partition(before, topic.id, name.partition) && !self.copies.contains_key(&name);
            if is_left_out && self.belongs_in_backup(&image, topic.id, &name)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes the three passes over the synchronized copies. Returns `None` if they have no consistent cut.
    fn run_passes(&mut self) -> Result<Option<Snapshot>> {
        let mut dependency_budget = MAX_DEPENDENCIES;
        for copy in self.copies.values_mut() {
            copy.window = Window::default();
        }
        let started_at = self.clock.wall();
        self.run_pass(FIRST_PASS, &mut dependency_budget)?;
        let PassSummary { image, copies_with_old_records } = self.run_pass(SECOND_PASS, &mut dependency_budget)?;
        self.run_pass(THIRD_PASS, &mut dependency_budget)?;

        let mut windows = self.take_windows(&image);
        let passes = started_at..=self.clock.wall();
        let clocks = if self.source_node.is_some() { Clocks::of_cluster(&windows, &passes) } else { Clocks::One };
        let cut = match (find_cut(&mut windows, clocks), &mut self.source_node) {
            (Some(FoundCut::Consistent(cut)), _) => cut,
            (Some(FoundCut::Unproven(cut)), Some(source_node)) if clocks == Clocks::Differing => {
                match source_node.handle_differing_clocks()? {
                    UnprovenCut::Retry => return Ok(None),
                    UnprovenCut::AcceptAsPartial => cut,
                }
            }
            (Some(FoundCut::Unproven(_)) | None, _) => return Ok(None),
        };
        let partitions_with_stale_commits = partitions_with_stale_commits(&windows, &cut);
        Ok(Some(Snapshot { cut, image_at_cut: image, copies_with_old_records, partitions_with_stale_commits }))
    }

    /// Copies the new batches of all partitions. `budget` is the number of dependencies that may still be recorded.
    fn run_pass(&mut self, pass: usize, budget: &mut usize) -> Result<PassSummary> {
        let [offsets, transactions, records] = READ_ORDER;
        let mut copy_batches =
            |copy: &mut PartitionCopy, staging: &mut Staging<'_>| copy.run_pass(pass, budget, staging);

        self.prepare_to_read(offsets)?;
        let copies_with_old_records = self.count_copies_with_old_records();
        self.update_copies_of(&[offsets], &mut copy_batches)?;

        self.prepare_to_read(transactions)?;
        self.update_copies_of(&[transactions], &mut copy_batches)?;

        let image = self.prepare_to_read(records)?;
        self.update_copies_of(&[records], &mut copy_batches)?;
        Ok(PassSummary { image, copies_with_old_records })
    }

    /// Brings the set of copies up to date before a pass reads the topics of `kind`. Returns the latest metadata.
    fn prepare_to_read(&mut self, kind: TopicKind) -> Result<sync::Arc<MetadataImage>> {
        if self.source_node.is_some() {
            // Select the partitions before the wait, so that it includes the new ones. The selection after the wait
            // gives the copies the high watermarks that their replicas have reached.
            self.select_partitions(NewCopy::StartsEmpty)?;
            self.wait_for_high_watermarks(kind)?;
        }
        self.select_partitions(NewCopy::StartsEmpty)
    }

    /// Takes each copy's *window*: its end in each pass, and the dependencies of the batches that the passes copied.
    fn take_windows(&mut self, image: &MetadataImage) -> SortedMap<TopicPartition, Window> {
        let mut windows = SortedMap::new();
        for (name, copy) in &mut self.copies {
            let mut window = mem::take(&mut copy.window);
            // The batches of a replica that is out of sync may arrive too late for any cut. The backup is partial then,
            // so their dependencies are ignored.
            if let Some(source_node) = &self.source_node
                && !source_node.is_in_sync(image, copy.topic_id, name.partition)
            {
                window.batches.clear();
            }
            windows.insert(name.clone(), window);
        }
        windows
    }

    fn count_copies_with_old_records(&self) -> usize {
        self.copies.values().filter(|copy| !copy.old_offsets.is_empty()).count()
    }

    fn update_copies(&mut self, update: impl FnMut(&mut PartitionCopy, &mut Staging<'_>) -> Result<()>) -> Result<()> {
        self.update_copies_of(&READ_ORDER, update)
    }

    /// Calls `update` on each copy whose topic is of one of `kinds`. An error does not count if the partition has been
    /// deleted or moved away.
    fn update_copies_of(
        &mut self,
        kinds: &[TopicKind],
        mut update: impl FnMut(&mut PartitionCopy, &mut Staging<'_>) -> Result<()>,
    ) -> Result<()> {
        let names: Vec<_> = self.copies.keys().filter(|name| kinds.contains(&TopicKind::of(name))).cloned().collect();
        for name in names {
            let Some(copy) = self.copies.get_mut(&name) else { continue };
            let Err(error) = update(copy, &mut self.staging) else { continue };
            let image = current_image(self.log, self.node)?;
            self.discard_obsolete_copies(&image)?;
            if self.copies.contains_key(&name) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Makes the set of copies match the latest metadata, and returns that metadata.
    fn select_partitions(&mut self, new_copy: NewCopy) -> Result<sync::Arc<MetadataImage>> {
        let image = current_image(self.log, self.node)?;
        self.discard_obsolete_copies(&image)?;
        for (topic, name) in all_partitions(&image) {
            let visibility = self.visibility(topic.id, name.partition);
            if let Some(copy) = self.copies.get_mut(&name) {
                copy.source.visibility = visibility;
            } else if self.belongs_in_backup(&image, topic.id, &name)? {
                let mut copy = self.new_copy(topic, &name, visibility)?;
                if new_copy == NewCopy::StartsEmpty {
                    copy.start_empty(&mut self.staging);
                }
                self.copies.insert(name, copy);
            }
        }
        Ok(image)
    }

    fn new_copy(&mut self, topic: &TopicImage, name: &TopicPartition, visibility: Visibility) -> Result<PartitionCopy> {
        let stored_id = self.log.source.topic_id(name)?;
        let topic_id = if stored_id.is_some() { Some(topic.id) } else { None };
        let source = PartitionSource { log: Arc::clone(&self.log.source), name: name.clone(), topic_id, visibility };
        self.staging.dir.restrict_access(&source.directory())?;
        let age = if has_partition(&self.first_image, topic.id, name.partition) {
            PartitionAge::OlderThanBackup
        } else {
            PartitionAge::New
        };
        Ok(PartitionCopy::new(source, topic, age, self.previous.files_of(name), &mut self.staging))
    }

    fn discard_obsolete_copies(&mut self, image: &MetadataImage) -> Result<()> {
        let mut obsolete = Vec::new();
        for (name, copy) in &self.copies {
            if !self.belongs_in_backup(image, copy.topic_id, name)? {
                obsolete.push(name.clone());
            }
        }
        for name in &obsolete {
            self.copies.remove(name);
        }
        Ok(())
    }

    /// Returns whether `image` has the partition, and, in a cluster, whether this node has a replica of it.
    fn belongs_in_backup(&self, image: &MetadataImage, topic_id: TopicId, name: &TopicPartition) -> Result<bool> {
        if !has_partition(image, topic_id, name.partition) {
            return Ok(false);
        }
        let Some(source_node) = &self.source_node else { return Ok(true) };
        // The directory of a replica that has moved away keeps its topic id while its segments are removed.
        if !source_node.may_have_replica(image, topic_id, name.partition) {
            return Ok(false);
        }
        Ok(self.log.source.topic_id(name)? == Some(topic_id))
    }

    fn visibility(&self, topic_id: TopicId, partition: u32) -> Visibility {
        if let Some(source_node) = &self.source_node {
            let high_watermark = source_node.open_replica(topic_id, partition).map(|replica| replica.high_watermark());
            Visibility::Replicated(high_watermark.unwrap_or_default())
        } else {
            Visibility::Written
        }
    }

    /// Returns what a backup with these partitions lacks.
    fn find_gaps(&mut self, image: &MetadataImage, cut: &Cut) -> Result<Gaps> {
        let mut gaps = self.inherited_gaps.clone();
        if let Some(source_node) = &mut self.source_node {
            for (topic, name) in all_partitions(image) {
                // An in-sync node that has yet to create the replica of a new partition has missed no committed record.
                if has_partition(&self.first_image, topic.id, name.partition) && !cut.contains_key(&name) {
                    source_node.note_missing(name)?;
                }
            }
            source_node.add_gaps(image, |name| cut.contains_key(name), &mut gaps);
        }
        for (name, copy) in &self.copies {
            if !copy.remote_only.is_empty() {
                gaps.omitted.insert(name.clone(), copy.remote_only.clone());
            }
            // Unconfirmed records are those above the high watermark. In a replica that is in sync, they have arrived
            // during the backup, so they are no gap.
            if gaps.out_of_sync.contains(name) && !copy.unconfirmed_offsets().is_empty() {
                gaps.unconfirmed.insert(name.clone(), copy.unconfirmed_offsets());
            }
        }
        Ok(gaps)
    }

    /// Stages the metadata, and returns all files of the backup.
    fn finish_staging(&mut self, image: &MetadataImage, cut: &Cut) -> Result<(Vec<BackupFile>, BackupReport)> {
        let gaps = self.find_gaps(image, cut)?;
        let mut files = Vec::new();
        let mut start_offsets = SortedMap::new();
        let mut end_offsets = SortedMap::new();
        for (copy, (name, end)) in self.copies.values().zip(cut) {
            files.extend(copy.files(*end, &mut self.staging)?);
            start_offsets.insert(name.clone(), copy.log_start.min(end.offset));
            end_offsets.insert(name.clone(), end.offset);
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
        if !gaps.is_empty() {
            files.push(self.staging.add_file("", GAPS_FILE, &gaps.to_file())?);
        }
        self.staging.flush()?;
        let report = BackupReport {
            end_offsets: end_offsets.into_iter().collect(),
            size_bytes: files.iter().map(|file| file.copy.len).sum(),
            copied_bytes: files.iter().map(|file| self.staging.copied_bytes(file.copy)).sum(),
            ..gaps.into_report()
        };
        Ok((files, report))
    }
}
