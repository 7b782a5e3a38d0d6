//! Writes the directory of a new standalone log without running it, for an import or a restore.
//!
//! A marker file keeps the directory from being opened until it is complete. A repeated attempt starts over. If a
//! restore rejects its source after it has begun to write, [`TargetListing`] removes what the restore has added.

use std::path::Path;
use std::sync::Arc;

use super::log_dir::{LogDir, META_PROPERTIES_FILE};
use crate::clock::Clock;
use crate::config::PartitionConfig;
use crate::error::{CloseReason, Error, LogDirProblem, Result};
use crate::ids::DirectoryId;
use crate::metadata::quorum_controller::QuorumController;
use crate::metadata::state_machine::{Command, MetadataImage};
use crate::partition::{CheckpointKind, LogContext, OffsetCheckpoints, Partition, PartitionKind};
use crate::storage::directory::{
    LOCK_FILE_NAME, acquire_lock, file_exists, list, list_if_exists, list_or_create, remove, remove_if_unused,
    sync_directory,
};
use crate::storage::untrusted::check_no_links;
use crate::storage::{DirEntry, LockMode, Storage};
use crate::types::{NodeId, TopicId, TopicPartition};
use crate::util::{sync, trace};

/// A locked directory that is marked as unfinished.
pub(crate) struct NewLog {
    pub(crate) dir: LogDir,
    marker_file: &'static str,
    clock: Arc<dyn Clock>,
    checkpoints: Arc<OffsetCheckpoints>,
}

impl NewLog {
    /// Locks the directory, creates `marker_file`, and removes the partitions and checkpoints of an earlier attempt.
    /// The other files of that attempt are overwritten later. Fails with `not_empty` if the directory has other data.
    pub(crate) fn begin(
        storage: &Arc<dyn Storage>,
        clock: &Arc<dyn Clock>,
        directory: &Path,
        marker_file: &'static str,
        not_empty: LogDirProblem,
    ) -> Result<Self> {
        let not_empty = Error::InvalidLogDir { path: directory.to_owned(), reason: not_empty };
        // Check before locking too, to avoid creating a lock file in a directory that is rejected.
        leftover_partitions(&**storage, directory, marker_file, &not_empty)?;
        check_no_links(&**storage, directory)?;
        let dir = LogDir::lock_for_replacement(Arc::clone(storage), directory)?;
        let leftovers = leftover_partitions(&**storage, directory, marker_file, &not_empty)?;
        let marker = dir.path(marker_file);
        let created = storage.open(&marker, 0).or_else(|_| storage.create(&marker, 0));
        created.and_then(|file| file.sync()).map_err(|error| Error::io("create", marker, error))?;
        dir.sync()?;
        remove_leftovers(&dir, &leftovers)?;
        let checkpoints = OffsetCheckpoints::open(Arc::clone(storage), directory, /* clean_shutdown */ false)?;
        Ok(Self { dir, marker_file, clock: Arc::clone(clock), checkpoints: Arc::new(checkpoints) })
    }

    /// Loads the checkpoint files that the caller has copied into the directory.
    pub(crate) fn load_checkpoints(&mut self, was_clean: bool) -> Result<()> {
        let checkpoints = OffsetCheckpoints::open(Arc::clone(&self.dir.storage), &self.dir.directory, was_clean)?;
        self.checkpoints = Arc::new(checkpoints);
        Ok(())
    }

    /// Creates `meta.properties` and the metadata log, and returns the metadata that results from `commands`.
    pub(crate) fn write_metadata(
        &self,
        cluster_id: &str,
        directory_id: DirectoryId,
        commands: Vec<Command>,
    ) -> Result<sync::Arc<MetadataImage>> {
        let node_id = NodeId::default();
        let metadata_log = self.dir.open_metadata_log(&self.checkpoints, &self.clock)?;
        let mut controller = QuorumController::open(metadata_log, node_id)?;
        let now = self.clock.now();
        // Run the controller once without inputs, so that this node, the only voter, completes its election.
        controller.process(now, []);
        controller.call(now, Command::Format { cluster_id: cluster_id.to_owned() })?;
        for command in commands {
            controller.call(now, command)?;
        }
        Self::close_partition(controller.partition())?;
        self.dir.write_meta_properties(cluster_id, node_id, directory_id)?;
        Ok(controller.image())
    }

    /// Opens or creates a partition, which must then be passed to [`Self::close_partition`].
    pub(crate) fn open_partition(
        &self,
        name: &TopicPartition,
        topic_id: TopicId,
        config: PartitionConfig,
    ) -> Result<Partition> {
        let context = LogContext {
            checkpoints: Arc::clone(&self.checkpoints),
            topic_id,
            flush_listener: None,
            kind: PartitionKind::Standalone,
            node_id: None,
        };
        Partition::builder(self.dir.path(&name.to_string()))
            .config(config)
            .storage(Arc::clone(&self.dir.storage))
            .clock(Arc::clone(&self.clock))
            .in_log(context)
            .open()
    }

    pub(crate) fn close_partition(partition: &Partition) -> Result<()> {
        partition.maintenance().stage_checkpoints()?;
        partition.close_with_reason(CloseReason::LogClosed)
    }

    /// Makes the directory a log that was shut down cleanly, and unlocks it.
    pub(crate) fn finish(self) -> Result<()> {
        self.checkpoints.save()?;
        self.dir.write_clean_shutdown_file()?;
        remove(&*self.dir.storage, &self.dir.path(self.marker_file))?;
        self.dir.sync()
    }
}

/// The entries of a directory before a restore wrote to it.
pub(crate) struct TargetListing<'a> {
    storage: &'a dyn Storage,
    directory: &'a Path,
    /// `None` if the directory did not exist.
    entries: Option<Vec<DirEntry>>,
}

impl<'a> TargetListing<'a> {
    pub(crate) fn read(storage: &'a dyn Storage, directory: &'a Path) -> Result<Self> {
        let entries = list_if_exists(storage, directory)?;
        Ok(Self { storage, directory, entries })
    }

    pub(crate) fn entries(&self) -> &[DirEntry] {
        self.entries.as_deref().unwrap_or_default()
    }

    /// Removes what a restore has added before it refused its source. The directory must be unlocked.
    ///
    /// Only logs a failure, because the refusal is the more useful error, and `marker_file` still protects the rest.
    pub(crate) fn undo_restore(&self, marker_file: &str) {
        if let Err(error) = self.remove_added(marker_file) {
            trace::warn!(self.directory, error = &error, "failed to remove the files of a refused restore");
        }
    }

    fn remove_added(&self, marker_file: &str) -> Result<()> {
        let Self { storage, directory, .. } = *self;
        // Without the marker, nothing was written, or another restore has completed in the meantime.
        let marker = directory.join(marker_file);
        if !file_exists(storage, &marker)? {
            return Ok(());
        }
        let lock = acquire_lock(storage, &directory.join(LOCK_FILE_NAME), LockMode::Exclusive)?;
        // Check again, because another restore may have completed before the lock was acquired.
        if !file_exists(storage, &marker)? {
            return Ok(());
        }
        let mut added = list(storage, directory)?;
        added.retain(is_log_entry);
        added.retain(|entry| self.entries().iter().all(|earlier| earlier.name != entry.name));
        let is_marker_or_lock = |entry: &DirEntry| entry.name == marker_file || entry.name == LOCK_FILE_NAME;
        let (marker_and_lock, contents): (Vec<_>, Vec<_>) = added.into_iter().partition(is_marker_or_lock);
        for entry in contents {
            let path = directory.join(entry.name);
            if entry.is_directory {
                remove_partition(storage, &path)?;
            } else {
                remove(storage, &path)?;
            }
        }
        // The marker must outlast the contents, even across a power loss.
        sync_directory(storage, directory)?;
        for entry in marker_and_lock {
            remove(storage, &directory.join(entry.name))?;
        }
        drop(lock);
        let has_created_directory = self.entries.is_none();
        if has_created_directory {
            remove_if_unused(storage, directory)?;
        }
        Ok(())
    }
}

/// Returns whether a restore can have created `entry`, unlike a file of another program.
fn is_log_entry(entry: &DirEntry) -> bool {
    let name = entry.name.as_str();
    if entry.is_directory {
        return TopicPartition::from_directory_name(name).is_ok();
    }
    let is_checkpoint = CheckpointKind::ALL.iter().any(|kind| kind.file_name() == name);
    is_checkpoint || name == LOCK_FILE_NAME || name == META_PROPERTIES_FILE || name.ends_with(".taffrail")
}

/// Returns the partition directories that an unfinished attempt left, or `not_empty` if there is other data.
fn leftover_partitions(
    storage: &dyn Storage,
    directory: &Path,
    marker_file: &str,
    not_empty: &Error,
) -> Result<Vec<String>> {
    let mut entries = list_or_create(storage, directory)?;
    entries.retain(|entry| ![LOCK_FILE_NAME, "lost+found", ".snapshot"].contains(&entry.name.as_str()));
    let has_marker = entries.iter().any(|entry| entry.name == marker_file);
    if !entries.is_empty() && !has_marker {
        return Err(not_empty.clone());
    }
    let names: Vec<_> = entries.into_iter().filter(|entry| entry.is_directory).map(|entry| entry.name).collect();
    for name in &names {
        if TopicPartition::from_directory_name(name).is_err() {
            return Err(not_empty.clone());
        }
        let files = list(storage, &directory.join(name))?;
        if files.iter().any(|entry| entry.is_directory) {
            return Err(not_empty.clone());
        }
    }
    Ok(names)
}

fn remove_leftovers(dir: &LogDir, partitions: &[String]) -> Result<()> {
    let storage = &*dir.storage;
    for name in partitions {
        remove_partition(storage, &dir.path(name))?;
    }
    for kind in CheckpointKind::ALL {
        let path = dir.path(kind.file_name());
        if file_exists(storage, &path)? {
            remove(storage, &path)?;
        }
    }
    dir.sync()
}

fn remove_partition(storage: &dyn Storage, path: &Path) -> Result<()> {
    for file in list(storage, path)? {
        remove(storage, &path.join(&file.name))?;
    }
    sync_directory(storage, path)?;
    storage.remove_directory(path).map_err(|error| Error::io("remove", path, error))
}
