//! Decides which problems can be repaired, and repairs them.
//!
//! `Verifier::repair` calls [`repair`] for a log, or for a single partition that belongs to no log. The steps are:
//!
//! 1. Lock the directory. In a log, also replay the journal, which can hold acknowledged data that the segments lack.
//! 2. Scan the files, and make a [`Plan`]. A dry run performs only this step.
//! 3. Save copies of the files that will change ([`Originals`]).
//! 4. Repair the partitions, and then replace the metadata log if it is damaged.
//! 5. Verify the repaired partitions again.

use std::path::Path;
use std::sync::Arc;

use super::metadata::{RecoveredMetadata, derive_topic_id};
use super::originals::Originals;
use super::report::{RepairMode, RepairReport};
use super::scan::{Layout, Scanner, VerifiedDirectory};
use super::uploaded::{UploadedRecords, offsets_to_discard};
use crate::clock::{Clock, SystemClock};
use crate::directory::backup_dir;
use crate::directory::journal_replay::replay_journal;
use crate::directory::log_dir::{
    LogDir, META_PROPERTIES_FILE, METADATA_DIR, NODE_STATE_FILE, REPAIR_MARKER_FILE, VOTER_FILE,
};
use crate::error::{CloseReason, Error, LogDirProblem, Result};
use crate::metadata::feed::Snapshot;
use crate::metadata::quorum::RaftLog;
use crate::partition::{
    LogContext, OffsetCheckpoints, PartitionKind, PartitionVerifier, Problem, ProblemKind, StoredCheckpoints,
    VerifiedPartition, check_foreign_segments, is_affected_by_repair, repair_partition, schedule_replica_repair,
};
use crate::storage::directory::{list, list_or_create, lock_unmanaged_partition, parent_of, remove, sync_directory};
use crate::storage::{Storage, StorageLock};
use crate::tools::progress::Progress;
use crate::types::TopicPartition;
use crate::util::trace;

pub(crate) fn repair(
    storage: &Arc<dyn Storage>,
    path: &Path,
    mode: RepairMode,
    uploaded: &UploadedRecords,
    on_progress: &mut dyn FnMut(Progress),
) -> Result<RepairReport> {
    let mut scanner = Scanner::new(&**storage, path, /* decode records */ false)?;
    let path = &scanner.path.clone();
    let root = if scanner.layout == Layout::SinglePartition { parent_of(path).unwrap_or(path) } else { path };
    check_directory(&**storage, path, root, scanner.layout, mode)?;

    if mode == RepairMode::DryRun {
        let verified = scanner.scan(on_progress)?;
        return Ok(Plan::new(verified, scanner.layout, uploaded)?.report);
    }

    let lock = Lock::acquire(storage, path, scanner.layout)?;
    if let Lock::Log(log_dir) = &lock {
        match replay_journal(log_dir, &[], None, None) {
            // A partition's directory is a dangling link, which the scan will report. The other partitions were
            // replayed, and the journal is kept for that one.
            Err(Error::InvalidLogDir { reason: LogDirProblem::DanglingLink, .. }) => {}
            result => result?,
        }
    }

    let verified = scanner.scan(on_progress)?;
    if scanner.layout == Layout::ClusterNode {
        // Only mark the corrupt records. The node restores them from the other replicas when it starts.
        for partition in &verified.partitions {
            schedule_replica_repair(&**storage, partition)?;
        }
    }
    let mut plan = Plan::new(verified, scanner.layout, uploaded)?;
    if plan.report.repaired.is_empty() {
        return Ok(plan.report);
    }

    let originals = Originals::create(&**storage, path)?;
    plan.save_partitions(&originals)?;
    plan.report.originals = Some(originals.path());

    match lock {
        Lock::Log(ref log_dir) => plan.repair_log(log_dir, &originals)?,
        Lock::Partition(partition_lock) => {
            // The partition takes this lock itself when it is opened.
            drop(partition_lock);
            for partition in &plan.partitions {
                repair_partition(storage, partition, None)?;
            }
        }
    }

    plan.verify_result(&**storage, root)?;
    for problem in &plan.report.repaired {
        trace::warn!(path, "repaired {problem}");
    }
    for lost in &plan.report.lost_settings {
        trace::warn!(path, "{lost}");
    }
    Ok(plan.report)
}

/// Rejects the kinds of directory that must not be repaired. For a single partition, `root` is the parent of `path`.
fn check_directory(storage: &dyn Storage, path: &Path, root: &Path, layout: Layout, mode: RepairMode) -> Result<()> {
    let invalid = |reason| Err(Error::InvalidLogDir { path: path.to_owned(), reason });
    if mode == RepairMode::Write && backup_dir::is_backup(&list(storage, path)?) {
        return invalid(LogDirProblem::IsBackup);
    }
    if layout == Layout::WithoutMetadata {
        return invalid(LogDirProblem::NoMetadataLog);
    }
    if layout == Layout::SinglePartition {
        let log_files = [METADATA_DIR, NODE_STATE_FILE, META_PROPERTIES_FILE];
        let is_inside_log = list(storage, root)?.iter().any(|entry| log_files.contains(&entry.name.as_str()));
        if is_inside_log {
            return invalid(LogDirProblem::PartitionOfLog);
        }
    }
    Ok(())
}

/// The lock on the directory that is being repaired.
enum Lock {
    Log(LogDir),
    Partition(Box<dyn StorageLock>),
}

impl Lock {
    fn acquire(storage: &Arc<dyn Storage>, path: &Path, layout: Layout) -> Result<Self> {
        if layout == Layout::SinglePartition {
            let entries = list(&**storage, path)?;
            check_foreign_segments(&**storage, path, &entries)?;
            lock_unmanaged_partition(&**storage, path, &entries).map(Self::Partition)
        } else {
            LogDir::open(Arc::clone(storage), path, None).map(Self::Log)
        }
    }
}

/// The changes of a repair.
#[derive(Default)]
struct Plan {
    /// The invalid files at the top level of the log directory. The repair deletes them, and the log recreates them.
    invalid_files: Vec<Problem>,
    /// The replacement for the metadata log, if it is damaged and can be repaired.
    new_metadata: Option<(RaftLog, Option<Snapshot>)>,
    /// The partitions to repair.
    partitions: Vec<VerifiedPartition>,
    report: RepairReport,
}

impl Plan {
    /// Sorts the problems into those that will be repaired and those that remain: first those of the top-level files,
    /// then those of the metadata log, and then those of each partition.
    fn new(verified: VerifiedDirectory, layout: Layout, uploaded: &UploadedRecords) -> Result<Self> {
        // With tiered storage, decide first which damaged records can be downloaded from the object store.
        let mut verified = uploaded.prepare_repair(verified, layout)?;
        let mut plan = Self::default();
        plan.add_top_level_problems(verified.problems, layout);
        if let Some((metadata_partition, metadata)) = verified.metadata {
            plan.add_metadata_log(metadata_partition, metadata, &mut verified.partitions, layout)?;
        }
        for partition in verified.partitions {
            plan.add_partition(partition, layout);
        }
        Ok(plan)
    }

    /// `problems` are those of the top-level files, and one for each partition that the scan could not read.
    fn add_top_level_problems(&mut self, problems: Vec<Problem>, layout: Layout) {
        for problem in problems {
            if layout == Layout::StandaloneLog && is_repairable(&problem) {
                self.report.repaired.push(problem.clone());
                self.invalid_files.push(problem);
            } else {
                self.report.remaining.push(problem);
            }
        }
    }

    /// Plans to replace the metadata log, which is stored in `metadata_partition`, if it is damaged and repairable.
    fn add_metadata_log(
        &mut self,
        metadata_partition: VerifiedPartition,
        metadata: RecoveredMetadata,
        partitions: &mut [VerifiedPartition],
        layout: Layout,
    ) -> Result<()> {
        if metadata_partition.problems.is_empty() {
            return Ok(());
        }
        if metadata_partition.problems.iter().all(is_repairable) {
            let top_level_problems = &self.report.remaining;
            let lost_bucket = metadata.check_bucket_known(&metadata_partition.path, partitions);
            let reconstruction = Reconstruction::decide(layout, top_level_problems, lost_bucket.as_ref());
            self.report.remaining.extend(lost_bucket);
            self.choose_new_metadata(metadata, partitions, reconstruction)?;
        }
        if self.new_metadata.is_some() {
            self.report.repaired.extend(metadata_partition.problems);
        } else {
            self.report.remaining.extend(metadata_partition.problems);
        }
        Ok(())
    }

    /// Plans to repair a damaged partition, if all its problems are repairable.
    fn add_partition(&mut self, partition: VerifiedPartition, layout: Layout) {
        if partition.problems.is_empty() {
            return;
        }
        // Leave the segments of a cluster unchanged: a repair would discard offsets that other replicas can restore.
        if layout == Layout::ClusterNode || !partition.problems.iter().all(is_repairable) {
            self.report.remaining.extend(partition.problems);
            return;
        }
        self.report.repaired.extend_from_slice(&partition.problems);
        if let Some(offsets) = offsets_to_discard(&partition) {
            self.report.discarded_offsets.insert(partition.summary.partition.clone(), offsets);
        }
        self.partitions.push(partition);
    }

    /// Plans to write a complete metadata log again, or else to reconstruct it from `partitions` if that is safe.
    fn choose_new_metadata(
        &mut self,
        metadata: RecoveredMetadata,
        partitions: &mut [VerifiedPartition],
        reconstruction: Reconstruction,
    ) -> Result<()> {
        self.new_metadata = match metadata.complete_log {
            Some(log) => Some((log, metadata.snapshot)),
            None if reconstruction == Reconstruction::Unsafe => None,
            None => {
                let log = metadata.reconstruct(partitions, &mut self.report.lost_settings)?;
                Some((log, None))
            }
        };
        Ok(())
    }

    /// Saves the files that the repair of the partitions will change. After an error, removes the copies again.
    fn save_partitions(&self, originals: &Originals<'_>) -> Result<()> {
        for partition in &self.partitions {
            let saved = originals.save(&partition.path, &|name| is_affected_by_repair(partition, name));
            if let Err(error) = saved {
                originals.discard();
                return Err(error);
            }
        }
        Ok(())
    }

    /// Applies the plan to a locked log, after saving the original checkpoints and metadata.
    fn repair_log(&mut self, log_dir: &LogDir, originals: &Originals<'_>) -> Result<()> {
        let storage = &log_dir.storage;
        originals.save(&log_dir.directory, &|name| name.ends_with("-checkpoint") || name == META_PROPERTIES_FILE)?;
        // An interrupted repair has already saved the original metadata log, and may have left a partial replacement.
        if self.new_metadata.is_some() && !log_dir.has_unfinished_repair()? {
            originals.save(&log_dir.path(METADATA_DIR), &|_| true)?;
            originals.mark_unfinished()?;
        }
        let was_clean = log_dir.remove_clean_shutdown_file()?;
        for problem in &self.invalid_files {
            remove(&**storage, &problem.path)?;
        }
        let checkpoints = Arc::new(OffsetCheckpoints::open(Arc::clone(storage), &log_dir.directory, was_clean)?);
        for partition in &self.partitions {
            let context = LogContext {
                checkpoints: Arc::clone(&checkpoints),
                topic_id: partition.topic_id.unwrap_or_else(|| derive_topic_id(&partition.summary.partition.topic)),
                flush_listener: None,
                kind: PartitionKind::Standalone,
                node_id: None,
            };
            let discarded = repair_partition(storage, partition, Some(context))?;
            if let Some(planned) = self.report.discarded_offsets.get_mut(&partition.summary.partition) {
                *planned = discarded;
            }
        }
        if let Some((raft_log, snapshot)) = &self.new_metadata {
            replace_metadata(log_dir, &checkpoints, raft_log, snapshot.as_ref())?;
        }
        checkpoints.save()?;
        log_dir.sync()?;
        if was_clean {
            log_dir.write_clean_shutdown_file()?;
        }
        Ok(())
    }

    /// Checks the repaired partitions again, so that the report does not claim more than was achieved.
    fn verify_result(&mut self, storage: &dyn Storage, root: &Path) -> Result<()> {
        let checkpoints = StoredCheckpoints::read(storage, root)?;
        for VerifiedPartition { path, summary, topic_id, .. } in &self.partitions {
            let verifier =
                PartitionVerifier { storage, path, name: &summary.partition, topic_id: *topic_id, decode_limit: None };
            let rechecked = verifier.run(&checkpoints, &mut |_| {})?;
            self.report.remaining.extend(rechecked.problems);
        }
        self.report.repaired.retain(|problem| !self.report.remaining.contains(problem));
        Ok(())
    }
}

/// Whether a metadata log that has lost entries may be reconstructed from the partitions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reconstruction {
    Safe,
    Unsafe,
}

impl Reconstruction {
    /// `top_level_problems` are those that the repair cannot resolve. `lost_bucket` reports that the partitions are
    /// tiered, but that the remaining metadata does not identify their bucket.
    fn decide(layout: Layout, top_level_problems: &[Problem], lost_bucket: Option<&Problem>) -> Self {
        // The other nodes of a cluster depend on the original entries.
        let is_shared = layout == Layout::ClusterNode;
        // These problems include the partitions that could not be read, which the new metadata could omit.
        let may_omit_partition = !top_level_problems.is_empty();
        if is_shared || may_omit_partition || lost_bucket.is_some() { Self::Unsafe } else { Self::Safe }
    }
}

const fn is_repairable(problem: &Problem) -> bool {
    !matches!(
        problem.kind,
        ProblemKind::Directory | ProblemKind::Unsupported | ProblemKind::UserMetadata | ProblemKind::ObjectStore
    )
}

/// Deletes the metadata log and writes a new one. Then removes the file that marks the repair as unfinished.
fn replace_metadata(
    log_dir: &LogDir,
    checkpoints: &Arc<OffsetCheckpoints>,
    raft_log: &RaftLog,
    snapshot: Option<&Snapshot>,
) -> Result<()> {
    let storage = &*log_dir.storage;
    let directory = log_dir.path(METADATA_DIR);
    for entry in list_or_create(storage, &directory)? {
        if !entry.is_directory && entry.name != VOTER_FILE {
            remove(storage, &directory.join(&entry.name))?;
        }
    }
    sync_directory(storage, &directory)?;
    checkpoints.remove(&TopicPartition::from_directory_name(METADATA_DIR)?);
    let mut log = log_dir.open_metadata_log(checkpoints, &(Arc::new(SystemClock) as Arc<dyn Clock>))?;
    match snapshot {
        Some((last_included, bytes)) => log.write_snapshot(raft_log, *last_included, bytes)?,
        None => log.append_all(raft_log)?,
    }
    log.partition().close_with_reason(CloseReason::LogClosed)?;
    checkpoints.save()?;
    remove(storage, &log_dir.path(REPAIR_MARKER_FILE))
}
