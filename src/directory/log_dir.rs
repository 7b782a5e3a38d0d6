//! Validates, locks and manages the log directory.
//!
//! ```text
//!   <log>/.lock                    locked exclusively while the log is open
//!   <log>/.kafka_cleanshutdown     written on close, deleted before any partition is opened
//!   <log>/meta.properties          cluster id and node id
//!   <log>/node.taffrail            the state of a node in a cluster
//!   <log>/reserve.taffrail         space for recovering from a full disk
//!   <log>/clock.taffrail           the time that the log trusts
//!   <log>/scrub.taffrail           the progress of scrubbing
//!   <log>/journal-<n>.taffrail     the journal, removed on close
//!   <log>/*-checkpoint             offset checkpoints for all partitions
//!   <log>/__taffrail_metadata-0/   the metadata log
//!   <log>/<topic>-<n>/             the partitions
//!   <log>/<topic>-<n>.<id>-delete/ the files of a removed replica, if its name was needed before they were gone
//! ```
//!
//! An existing log ignores subdirectories that are not partitions. Creating a new log fails if there are such
//! subdirectories, because they suggest a wrong path. Even a new log ignores hidden directories, and those that a Kafka
//! broker has renamed to `*-delete`, `*-future` or `*-stray`.
//!
//! A partition's directory can be a symbolic link or a mount point, and can hold the files of other programs. Deleting
//! the partition removes only its *own* files, those that Kafka or taffrail creates. If the directory has to stay, a
//! later partition of that name uses it.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::clock::Clock;
use crate::config::MAX_PARTITIONS;
use crate::directory::backup_dir;
use crate::error::{Error, LogDirProblem, Result};
use crate::ids::{DirectoryId, NodeEpoch};
use crate::metadata::format_check::check_formats;
use crate::metadata::metadata_log::MetadataLog;
use crate::partition::journal::JournalStamp;
use crate::partition::{CheckpointKind, FLAGS_FILE, OffsetCheckpoints, is_own_file, is_tier_file};
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::properties::{self, MetaProperties};
use crate::storage::checkpoint::{clean_shutdown_file, partition_metadata, read_all, write_atomically};
use crate::storage::directory::{
    LOCK_FILE_NAME, acquire_lock, file_exists, list, list_if_exists, list_or_create, lock_if_log,
    lock_partition_in_log, parent_of, remove_if_unused, restrict_access, sync_ancestors, sync_directory,
};
pub(crate) use crate::storage::directory::{METADATA_DIR, NODE_STATE_FILE};
use crate::storage::directory_names::DirectoryNames;
use crate::storage::formats;
use crate::storage::{DirEntry, LockMode, Storage, StorageLock};
use crate::types::{NodeId, Offset, TopicId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;
use crate::util::trace;

pub(crate) use crate::storage::directory::META_PROPERTIES_FILE;

/// The directory can have thousands of entries, so up to this many names are quicker to look up than to list.
const MAX_LOOKUPS: usize = 256;
const IGNORED_DIRS: &[&str] = &["lost+found", "remote-log-index-cache"];
/// Suffixes of partition directories that a broker is deleting, is moving, or does not recognize.
const IGNORED_SUFFIXES: &[&str] = &[DELETE_SUFFIX, "-future", STRAY_SUFFIX];
const DELETE_SUFFIX: &str = "-delete";
const STRAY_SUFFIX: &str = "-stray";
/// A broker's metadata log, which is incompatible with taffrail's.
const KAFKA_METADATA_TOPIC: &str = "__cluster_metadata";
pub(crate) const KAFKA_METADATA_DIR: &str = "__cluster_metadata-0";
/// Exists while a broker's directory is being imported.
pub(crate) const IMPORT_MARKER_FILE: &str = "import.taffrail";
/// Exists while a log is being restored from an object store.
pub(crate) const RESTORE_MARKER_FILE: &str = "restore.taffrail";
/// The prefix of taffrail's own directories.
const RESERVED_PREFIX: &str = "__taffrail_";
/// The identity of a voter in the metadata quorum. The file is in the directory of the metadata log.
pub(crate) const VOTER_FILE: &str = formats::VOTER.name;
/// Exists while a repair replaces the metadata log.
pub(crate) const REPAIR_MARKER_FILE: &str = formats::REPAIR.name;

/// A locked log directory.
#[derive(Debug)]
pub(crate) struct LogDir {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) directory: PathBuf,
    /// Whether the directory had a metadata log when it was opened.
    pub(crate) has_metadata_log: bool,
    /// Whether the directory belonged to a cluster when it was opened.
    pub(crate) is_in_cluster: bool,
    /// `None` after [`Self::unlock`].
    locks: Mutex<Option<Locks>>,
    /// See [`Self::set_node_epoch`].
    node_epoch: Mutex<Option<NodeEpoch>>,
}

/// The file locks of a log directory, which are released on drop.
#[derive(Debug)]
struct Locks {
    /// An exclusive lock on the directory.
    directory: Box<dyn StorageLock>,
    /// A shared lock on the parent directory, if that is also a log.
    _parent: Option<Box<dyn StorageLock>>,
}

impl LogDir {
    /// Creates the directory if necessary, validates its contents and cluster id, and locks it.
    pub(crate) fn open(storage: Arc<dyn Storage>, directory: &Path, cluster_id: Option<&str>) -> Result<Self> {
        let parent_lock = lock_parent_log(&*storage, directory)?;
        let entries = list_or_create(&*storage, directory)?;
        check_formats(&*storage, directory, &entries)?;
        check_no_import_needed(directory, &entries)?;
        if backup_dir::is_backup(&entries) {
            backup_dir::check_readable(&*storage, directory, &entries)?;
            return Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::IsBackup });
        }
        reject_partition_dir(directory, &entries)?;
        let has_metadata_log = contains(&entries, METADATA_DIR);
        let is_in_cluster = contains(&entries, NODE_STATE_FILE);
        let has_reserved_entry = entries.iter().any(|entry| entry.name.starts_with(RESERVED_PREFIX));
        let is_existing_log = is_in_cluster || has_reserved_entry || has_had_metadata_log(&*storage, directory)?;
        if !is_existing_log {
            check_subdirectory_names(directory, &entries)?;
            check_importable(&*storage, directory, &entries)?;
        }
        // Check before locking, to avoid creating a lock file in another cluster's directory. The caller checks again,
        // because the current lock holder can still change the file.
        let can_rebuild_properties = is_in_cluster || has_metadata_log;
        let meta = read_meta_properties(&*storage, directory, can_rebuild_properties)?;
        check_meta_properties(directory, meta.as_ref(), cluster_id)?;
        let path = directory.join(LOCK_FILE_NAME);
        let is_new = !contains(&entries, LOCK_FILE_NAME);
        if is_new {
            sync_ancestors(&*storage, directory)?;
        }
        let lock = acquire_lock(&*storage, &path, LockMode::Exclusive)?;
        if is_new {
            sync_directory(&*storage, directory)?;
        }
        let locks = Locks { directory: lock, _parent: parent_lock };
        Ok(Self { has_metadata_log, is_in_cluster, ..Self::new(storage, directory, locks) })
    }

    /// Locks an existing directory whose contents an import or a restore will replace.
    pub(crate) fn lock_for_replacement(storage: Arc<dyn Storage>, directory: &Path) -> Result<Self> {
        let parent_lock = lock_parent_log(&*storage, directory)?;
        sync_ancestors(&*storage, directory)?;
        let lock = acquire_lock(&*storage, &directory.join(LOCK_FILE_NAME), LockMode::Exclusive)?;
        Ok(Self::new(storage, directory, Locks { directory: lock, _parent: parent_lock }))
    }

    fn new(storage: Arc<dyn Storage>, directory: &Path, locks: Locks) -> Self {
        Self {
            storage,
            directory: directory.to_owned(),
            has_metadata_log: false,
            is_in_cluster: false,
            locks: Mutex::new(Some(locks)),
            node_epoch: Mutex::new(None),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub(crate) fn error(&self, reason: LogDirProblem) -> Error {
        Error::InvalidLogDir { path: self.directory.clone(), reason }
    }

    /// Opens the metadata log, creating it if necessary.
    pub(crate) fn open_metadata_log(
        &self,
        checkpoints: &Arc<OffsetCheckpoints>,
        clock: &Arc<dyn Clock>,
    ) -> Result<MetadataLog> {
        MetadataLog::open(&self.storage, &self.directory, checkpoints, clock)
    }

    /// Reads `meta.properties`, or returns `None` if it does not exist.
    pub(crate) fn read_meta_properties(&self) -> Result<Option<MetaProperties>> {
        read_meta_properties(&*self.storage, &self.directory, self.is_in_cluster || self.has_metadata_log)
    }

    pub(crate) fn write_meta_properties(
        &self,
        cluster_id: &str,
        node_id: NodeId,
        directory_id: DirectoryId,
    ) -> Result<()> {
        properties::write(&*self.storage, &self.path(META_PROPERTIES_FILE), cluster_id, node_id, directory_id)
    }

    pub(crate) fn has_unfinished_repair(&self) -> Result<bool> {
        let entries = list(&*self.storage, &self.directory)?;
        Ok(contains(&entries, REPAIR_MARKER_FILE))
    }

    pub(crate) fn has_clean_shutdown_file(&self) -> Result<bool> {
        file_exists(&*self.storage, &self.path(clean_shutdown_file::NAME))
    }

    /// Durably deletes the clean-shutdown file. Returns `true` if the last shutdown was clean.
    pub(crate) fn remove_clean_shutdown_file(&self) -> Result<bool> {
        clean_shutdown_file::remove(&*self.storage, &self.path(clean_shutdown_file::NAME))
    }

    pub(crate) fn write_clean_shutdown_file(&self) -> Result<()> {
        let path = self.path(clean_shutdown_file::NAME);
        let node_epoch = *self.node_epoch.lock();
        match node_epoch {
            Some(epoch) => clean_shutdown_file::write_with_epoch(&*self.storage, &path, epoch, self.checkpoint_crc()?),
            None => clean_shutdown_file::write(&*self.storage, &path),
        }
    }

    /// Returns the node epoch in the clean-shutdown file. Returns `None` if there is none, or if the recovery points
    /// have changed since the shutdown.
    pub(crate) fn read_clean_node_epoch(&self) -> Result<Option<NodeEpoch>> {
        let path = self.path(clean_shutdown_file::NAME);
        let checkpoint_crc = self.checkpoint_crc()?;
        clean_shutdown_file::read_epoch(&*self.storage, &path, checkpoint_crc)
    }

    /// Returns the CRC-32 of the recovery point checkpoint. After a clean shutdown, that file has the log end offset of
    /// every partition, so a changed checksum can reveal that older files were copied over the directory.
    fn checkpoint_crc(&self) -> Result<u32> {
        const MAX_FILE_BYTES: u64 = 64 << 20;
        let path = self.path(CheckpointKind::RecoveryPoint.file_name());
        match read_all(&*self.storage, &path, MAX_FILE_BYTES) {
            Ok(Some(bytes)) => Ok(crc32fast::hash(&bytes)),
            Ok(None) | Err(Error::CorruptFile { .. }) => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Sets the node epoch that the clean-shutdown file will hold. The controller trusts the node's replicas only if
    /// that is the epoch of its latest registration.
    pub(crate) fn set_node_epoch(&self, node_epoch: Option<NodeEpoch>) {
        *self.node_epoch.lock() = node_epoch;
    }

    /// Writes the clean-shutdown file back after a failed startup, if the last shutdown was clean. This avoids an
    /// unnecessary recovery.
    pub(crate) fn restore_clean_shutdown_file(&self, was_clean: bool) {
        if was_clean && let Err(error) = self.write_clean_shutdown_file() {
            trace::warn!(
                self.directory,
                error = &error,
                "failed to restore the clean-shutdown file, the next open will run recovery"
            );
        }
    }

    /// Returns the partitions on disk, excluding the metadata log.
    pub(crate) fn list_partitions(&self) -> Result<Vec<TopicPartition>> {
        Ok(self.partitions_among(&self.list()?))
    }

    pub(crate) fn list(&self) -> Result<Vec<DirEntry>> {
        list(&*self.storage, &self.directory)
    }

    /// Returns at least those entries whose names are in `names`. If there are few names, looks up each one instead of
    /// listing the whole directory.
    pub(crate) fn list_at_least(&self, names: &SortedSet<String>) -> Result<Vec<DirEntry>> {
        if names.len() > MAX_LOOKUPS {
            return self.list();
        }
        let mut entries = Vec::new();
        for name in names.iter().filter(|name| !self.is_free(name)) {
            // The entry exists, but is not a readable directory. Only a listing tells what it is.
            if self.storage.list(&self.path(name)).is_err() {
                return self.list();
            }
            entries.push(DirEntry::directory(name.clone()));
        }
        Ok(entries)
    }

    /// Like [`Self::list_partitions`], for some of the directory's entries.
    pub(crate) fn partitions_among(&self, entries: &[DirEntry]) -> Vec<TopicPartition> {
        let mut names = Vec::new();
        for entry in entries {
            let Ok(Some(name)) = parse_partition_dir(entry) else { continue };
            // A hidden directory is skipped only if it is known not to be a partition.
            let is_hidden = name.topic.starts_with('.');
            if is_hidden && matches!(self.is_partition(&name), Ok(false)) {
                continue;
            }
            if !name.topic.starts_with(RESERVED_PREFIX) {
                names.push(name);
            }
        }
        names
    }

    /// Returns `true` if the journal may have records of `topic` that have not been replayed. A partition shows that
    /// with a *stamp*, an empty file in its directory.
    pub(crate) fn needs_journal(&self, topic: &str) -> Result<bool> {
        for name in self.list_partitions()?.iter().filter(|name| name.topic == topic) {
            let directory = self.path(&name.to_string());
            let entries = list(&*self.storage, &directory)?;
            if !JournalStamp::find(&directory, &entries).is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns `true` if no partition of `topic` has any segment other than an empty one at offset 0. The journal may
    /// still have records of the topic, if a power loss has discarded them from the segments.
    pub(crate) fn is_unwritten(&self, topic: &str) -> Result<bool> {
        let first_segment = SegmentFileName::log(Offset::ZERO).to_string();
        let is_written =
            |entry: &DirEntry| entry.name.ends_with(".log") && (entry.len > 0 || entry.name != first_segment);
        for name in self.list_partitions()?.iter().filter(|name| name.topic == topic) {
            let entries = list(&*self.storage, &self.path(&name.to_string()))?;
            if entries.iter().any(is_written) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Checks that the disk has room for `count` new partitions, by briefly allocating it.
    pub(crate) fn check_space_for_partitions(&self, count: u32) -> Result<()> {
        /// The size of an empty partition: one file system block for the directory, and one for each of its files.
        const PARTITION_BYTES: u64 = 6 * 4096;
        let path = self.path("space-check.tmp");
        let file = self.storage.open(&path, 0).or_else(|_| self.storage.create(&path, 0));
        let allocated = file.and_then(|file| file.extend(u64::from(count) * PARTITION_BYTES));
        // Remove the file even if the allocation failed.
        let removed = self.storage.remove(&path);
        let io_error = |error| Error::io("add partitions to", &self.directory, error);
        allocated.map_err(io_error)?;
        removed.map_err(io_error)
    }

    /// Returns whether a partition's directory shows that it keeps records in an object store.
    pub(crate) fn is_tiered(&self, name: &TopicPartition) -> Result<bool> {
        let entries = list(&*self.storage, &self.path(&name.to_string()))?;
        Ok(entries.iter().any(is_tier_file))
    }

    /// Returns whether a directory that is named like a partition really is one. It is not if it contains no partition
    /// files, or if it is hidden and unreadable.
    pub(crate) fn is_partition(&self, name: &TopicPartition) -> Result<bool> {
        match check_is_partition(&*self.storage, &self.path(&name.to_string())) {
            Ok(()) => Ok(true),
            Err(Error::InvalidLogDir { .. }) => Ok(false),
            // For example, `.Trash-1000` is readable only by its owner.
            Err(Error::Io { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied && name.topic.starts_with('.') =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Checks that the directories of `partitions` can be created or reused.
    ///
    /// The name `orders-0` is available if nothing has it, or if it is a directory that no partition uses. A file of
    /// that name, or a directory with a segment, is an error.
    pub(crate) fn check_paths_available(&self, topic: &str, partitions: Range<u32>) -> Result<()> {
        let is_free = |index| self.is_free(&TopicPartition::from((topic, index)).to_string());
        if partitions.len() <= MAX_LOOKUPS && partitions.clone().all(is_free) {
            return Ok(());
        }
        for entry in self.list()? {
            let Ok(name) = TopicPartition::from_directory_name(&entry.name) else { continue };
            if !name.topic.eq_ignore_ascii_case(topic) || !partitions.contains(&name.partition) {
                continue;
            }
            let path = self.path(&entry.name);
            let is_occupied_directory = entry.is_directory && self.is_occupied(&name)?;
            if name.topic == topic {
                let is_reusable = entry.is_directory && !is_occupied_directory;
                if !is_reusable {
                    return Err(Error::InvalidLogDir { path, reason: LogDirProblem::PathExists });
                }
                continue;
            }
            // The names differ only in case, like `Orders-0` and `orders-0`.
            if is_occupied_directory {
                // If the directory belongs to an existing topic, the controller rejects the new name.
                continue;
            }
            // `insert` fails if the file system ignores case.
            let wanted = TopicPartition { topic: topic.to_owned(), partition: name.partition };
            DirectoryNames::read(&*self.storage, &self.directory)?.insert(&wanted.to_string())?;
        }
        Ok(())
    }

    /// Returns `true` if nothing has this name, not even a link to a missing target.
    fn is_free(&self, name: &str) -> bool {
        let path = self.path(name);
        let may_be_link = self.storage.as_file_storage().is_some_and(|files| files.check_ordinary(&path).is_err());
        !may_be_link && matches!(file_exists(&*self.storage, &path), Ok(false))
    }

    /// Returns `true` if a new partition must not reuse this directory. That is so if the directory has a segment, a
    /// topic id or a lock file, or more than an interrupted creation leaves.
    ///
    /// This method and the next two answer different questions, so several can be true of one directory:
    ///
    /// | The partition's own files | `is_occupied` | `has_nothing_to_keep` | `is_unfinished_partition` |
    /// |---|---|---|---|
    /// | none | no | yes | yes |
    /// | only an empty segment | yes | yes | yes |
    /// | only a valid `partition.metadata` | yes | no | yes |
    /// | a segment with records | yes | no | no |
    fn is_occupied(&self, name: &TopicPartition) -> Result<bool> {
        let entries = list(&*self.storage, &self.path(&name.to_string()))?;
        let has_partition_file = entries.iter().any(|entry| is_own_file(entry) && is_partition_file(&entry.name));
        Ok(has_partition_file || !self.is_unfinished_partition(name)?)
    }

    /// Returns `true` if a partition directory has nothing worth setting aside: only empty files, temporary files and
    /// indexes.
    pub(crate) fn has_nothing_to_keep(&self, name: &TopicPartition) -> Result<bool> {
        self.has_only_files(name, &[".tmp", ".index", ".timeindex"])
    }

    /// Returns `true` if a partition directory has only what an interrupted creation can leave. After a power loss,
    /// that is any subset of the first files, in any state.
    pub(crate) fn is_unfinished_partition(&self, name: &TopicPartition) -> Result<bool> {
        self.has_only_files(name, &[".tmp", ".index", ".timeindex", FLAGS_FILE, partition_metadata::NAME])
    }

    /// Returns `true` if each of a partition's own files is empty or has one of the `suffixes`.
    fn has_only_files(&self, name: &TopicPartition, suffixes: &[&str]) -> Result<bool> {
        let is_allowed = |entry: &DirEntry| {
            !is_own_file(entry) || entry.len == 0 || suffixes.iter().any(|suffix| entry.name.ends_with(suffix))
        };
        let path = self.path(&name.to_string());
        let entries = self.storage.list(&path).map_err(|error| Error::io("list", &path, error))?;
        Ok(entries.iter().all(is_allowed))
    }

    /// Reads the topic id from a partition's `partition.metadata`, if there is a valid one.
    pub(crate) fn read_topic_id(&self, name: &TopicPartition) -> Result<Option<TopicId>> {
        let path = self.path(&name.to_string()).join(partition_metadata::NAME);
        match partition_metadata::read(&*self.storage, &path) {
            Ok(id) => Ok(id),
            Err(Error::CorruptFile { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Rewrites a `partition.metadata` that differs in exactly one byte from the file for topic id `expected`. Topic
    /// ids are random, so a difference this small means that the file is corrupt, not that it belongs to another topic.
    pub(crate) fn correct_topic_id(&self, name: &TopicPartition, expected: TopicId) -> Result<()> {
        let path = self.path(&name.to_string()).join(partition_metadata::NAME);
        let expected = partition_metadata::render(expected).into_bytes();
        let found = match read_all(&*self.storage, &path, expected.len() as u64) {
            Ok(bytes) => bytes.unwrap_or_default(),
            Err(Error::CorruptFile { .. }) => return Ok(()),
            Err(error) => return Err(error),
        };
        let differing_bytes = found.iter().zip(&expected).filter(|(found, expected)| found != expected).count();
        if found.len() == expected.len() && differing_bytes == 1 {
            trace::warn!(path, partition = name, "restoring the corrupt file from the cluster metadata");
            write_atomically(&*self.storage, &path, &expected)?;
        }
        Ok(())
    }

    /// Replaces a corrupt `partition.metadata`. A missing one stays missing until the partition is opened, so that
    /// `LogManager::is_suspect` can see that the replica has lost files.
    pub(crate) fn restore_topic_id(&self, name: &TopicPartition, id: TopicId) -> Result<()> {
        let path = self.path(&name.to_string()).join(partition_metadata::NAME);
        match partition_metadata::read(&*self.storage, &path) {
            Err(Error::CorruptFile { .. }) => {
                trace::warn!(path, "restoring the corrupt file from the cluster metadata");
                write_atomically(&*self.storage, &path, partition_metadata::render(id).as_bytes())
            }
            Err(error) => Err(error),
            Ok(_) => Ok(()),
        }
    }

    /// Like [`Self::remove_partition`], but stops as soon as `should_pause` returns `true`. Deletes
    /// `partition.metadata` last, so that a crash cannot leave records whose topic is unknown.
    pub(crate) fn remove_obsolete_partition(
        &self,
        name: &TopicPartition,
        topic_id: TopicId,
        should_pause: &dyn Fn() -> bool,
    ) -> Result<()> {
        if self.read_topic_id(name)? == Some(topic_id) {
            let directory = self.path(&name.to_string());
            let mut entries = list(&*self.storage, &directory)?;
            entries.retain(|entry| entry.name != partition_metadata::NAME);
            self.remove_own_files(&directory, &entries, should_pause)?;
        }
        if !should_pause() {
            self.remove_partition(name, topic_id)?;
        }
        Ok(())
    }

    /// Frees a partition's name by moving its files to a `*-delete` directory.
    pub(crate) fn rename_for_removal(&self, name: &TopicPartition, topic_id: TopicId) -> Result<()> {
        let directory = self.path(&name.to_string());
        let lock = lock_partition_in_log(&*self.storage, &directory)?;
        self.move_to_new_directory(name, topic_id, &self.directory, DELETE_SUFFIX)?;
        drop(lock);
        remove_if_unused(&*self.storage, &directory)
    }

    /// Returns the names of the directories that [`Self::rename_for_removal`] has created, except those that hold only
    /// the files of other programs.
    pub(crate) fn renamed_among(&self, entries: &[DirEntry]) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in entries {
            if entry.is_directory
                && is_renamed_for_removal(&entry.name)
                && let Some(files) = list_if_exists(&*self.storage, &self.path(&entry.name))?
                && (files.is_empty() || files.iter().any(is_own_file))
            {
                names.push(entry.name.clone());
            }
        }
        Ok(names)
    }

    /// Deletes one of the directories of [`Self::renamed_among`]. Stops as soon as `should_pause` returns `true`.
    pub(crate) fn remove_renamed(&self, name: &str, should_pause: &dyn Fn() -> bool) -> Result<()> {
        let directory = self.path(name);
        let entries = list_if_exists(&*self.storage, &directory)?;
        let Some(entries) = entries else { return Ok(()) };
        self.remove_own_files(&directory, &entries, should_pause)?;
        remove_if_unused(&*self.storage, &directory)
    }

    /// Deletes a partition's files. Also deletes the directory, unless it is a link or a mount point, or holds other
    /// files. If the directory belongs to another topic id, leaves it unchanged and returns `false`.
    ///
    /// The name must not be reused until this succeeds. Call [`Self::sync`] to make the deletion durable.
    pub(crate) fn remove_partition(&self, name: &TopicPartition, topic_id: TopicId) -> Result<bool> {
        let directory = self.path(&name.to_string());
        let entries = match self.storage.list(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.remove_dangling_link(name)?;
                // The process that deleted the directory may have been killed before syncing the parent.
                self.sync()?;
                return Ok(true);
            }
            Err(error) => return Err(Error::io("list", &directory, error)),
            Ok(entries) => entries,
        };
        if self.read_topic_id(name)?.is_some_and(|found| found != topic_id) {
            return Ok(false);
        }
        self.remove_own_files(&directory, &entries, &|| false)?;
        remove_if_unused(&*self.storage, &directory)?;
        Ok(true)
    }

    /// Durably removes the partition's own files among `entries`, until `should_pause` returns `true`.
    fn remove_own_files(&self, directory: &Path, entries: &[DirEntry], should_pause: &dyn Fn() -> bool) -> Result<()> {
        let _lock = lock_partition_in_log(&*self.storage, directory)?;
        for entry in entries.iter().filter(|entry| is_own_file(entry)) {
            if should_pause() {
                break;
            }
            let path = directory.join(&entry.name);
            self.storage.remove(&path).map_err(|error| Error::io("remove", path, error))?;
        }
        // Without this sync, the files could reappear in a new directory of the same name after a power loss.
        sync_directory(&*self.storage, directory)
    }

    /// Returns the partitions whose directory is a symbolic link to a missing target.
    pub(crate) fn dangling_links_among(&self, entries: &[DirEntry]) -> Vec<TopicPartition> {
        let mut names = Vec::new();
        for entry in entries {
            if !entry.is_directory
                && let Ok(name) = TopicPartition::from_directory_name(&entry.name)
                && let Err(error) = self.storage.modified(&self.path(&entry.name))
                && error.kind() == io::ErrorKind::NotFound
            {
                names.push(name);
            }
        }
        names
    }

    /// Removes the symbolic link, if any, of a deleted partition whose directory cannot be found. A leftover link would
    /// keep the name from being reused, and would bring the partition back if the link's target reappeared.
    pub(crate) fn remove_dangling_link(&self, name: &TopicPartition) -> Result<()> {
        let path = self.path(&name.to_string());
        match self.storage.remove(&path) {
            Ok(()) => trace::warn!(
                path,
                partition = name,
                "removed the deleted partition's link, but could not reach its files"
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(Error::io("remove", path, error)),
        }
        Ok(())
    }

    /// Moves a partition to a directory named `<topic>-<n>.<32 hex digits>-stray`, as Kafka does, and returns its path.
    /// If the partition is on another file system, the new directory is created inside the partition's directory.
    pub(crate) fn set_aside(&self, name: &TopicPartition, topic_id: TopicId) -> Result<PathBuf> {
        let directory = self.path(&name.to_string());
        let lock = lock_partition_in_log(&*self.storage, &directory)?;
        let target = match self.move_to_new_directory(name, topic_id, &self.directory, STRAY_SUFFIX) {
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::CrossesDevices => {
                self.move_to_new_directory(name, topic_id, &directory, STRAY_SUFFIX)?
            }
            result => result?,
        };
        drop(lock);
        remove_if_unused(&*self.storage, &directory)?;
        Ok(target)
    }

    /// Moves a partition's files to a directory in `parent` whose name ends in `suffix`, and returns that directory.
    ///
    /// [`Storage`] cannot rename directories, so the files move one by one. `partition.metadata` moves last, which lets
    /// the next call continue after a crash.
    fn move_to_new_directory(
        &self,
        name: &TopicPartition,
        topic_id: TopicId,
        parent: &Path,
        suffix: &str,
    ) -> Result<PathBuf> {
        let storage = &*self.storage;
        let source = self.path(&name.to_string());
        let is_topic_id_file = |entry: &DirEntry| entry.name == partition_metadata::NAME;
        let mut id = u128::from_be_bytes(topic_id.0);
        let target = loop {
            // The topic name is shortened so that the whole name fits in 255 bytes.
            let target = parent.join(format!("{:.200}-{}.{id:032x}{suffix}", name.topic, name.partition));
            let entries = list_or_create(storage, &target)?;
            // A directory with `partition.metadata` holds the result of an earlier move, so try another name. One
            // without it is new, or was left by an interrupted move that this call continues.
            let is_taken = entries.iter().any(is_topic_id_file);
            if !is_taken {
                break target;
            }
            id = id.wrapping_add(1);
        };
        restrict_access(storage, &target, &source)?;
        sync_directory(storage, parent)?;
        let mut topic_id_files = Vec::new();
        let mut other_files = Vec::new();
        for entry in list(storage, &source)? {
            if !is_own_file(&entry) {
                continue;
            }
            if is_topic_id_file(&entry) {
                topic_id_files.push(entry);
            } else {
                other_files.push(entry);
            }
        }
        self.move_files(&other_files, &source, &target)?;
        self.move_files(&topic_id_files, &source, &target)?;
        Ok(target)
    }

    /// Durably moves `entries` from the directory `source` to the directory `target`.
    fn move_files(&self, entries: &[DirEntry], source: &Path, target: &Path) -> Result<()> {
        let storage = &*self.storage;
        for entry in entries {
            let path = source.join(&entry.name);
            if let Err(error) = storage.rename(&path, &target.join(&entry.name)) {
                remove_if_unused(storage, target)?;
                return Err(Error::io("rename", path, error));
            }
        }
        sync_directory(storage, target)?;
        sync_directory(storage, source)
    }

    /// Makes the directory's entries durable.
    pub(crate) fn sync(&self) -> Result<()> {
        sync_directory(&*self.storage, &self.directory)
    }

    pub(crate) fn unlock(&self) {
        *self.locks.lock() = None;
    }

    /// Returns the [id](StorageLock::id) of the directory's lock.
    pub(crate) fn lock_id(&self) -> Option<String> {
        self.locks.lock().as_ref()?.directory.id()
    }
}

/// Reads `meta.properties`. If `can_rebuild` is set, a corrupt file counts as missing, and startup writes it again from
/// the configuration or metadata.
fn read_meta_properties(storage: &dyn Storage, directory: &Path, can_rebuild: bool) -> Result<Option<MetaProperties>> {
    let path = directory.join(META_PROPERTIES_FILE);
    if can_rebuild { properties::read_if_intact(storage, &path) } else { properties::read(storage, &path) }
}

/// Returns whether `name` has the form `<anything>.<id>-delete`, with an id of 32 characters.
fn is_renamed_for_removal(name: &str) -> bool {
    let Some(rest) = name.strip_suffix(DELETE_SUFFIX) else { return false };
    rest.rsplit_once('.').is_some_and(|(_, id)| id.len() == 32)
}

fn contains(entries: &[DirEntry], name: &str) -> bool {
    entries.iter().any(|entry| entry.name == name)
}

/// Checks that `meta.properties` has the expected cluster id, if both are present.
pub(crate) fn check_meta_properties(
    directory: &Path,
    meta: Option<&MetaProperties>,
    cluster_id: Option<&str>,
) -> Result<()> {
    let found = meta.and_then(|meta| meta.cluster_id.as_deref());
    match (found, cluster_id) {
        (Some(found), Some(expected)) if found != expected => Err(Error::InconsistentClusterId {
            path: directory.to_owned(),
            found: format!("cluster {found}"),
            expected: format!("cluster {expected}"),
        }),
        _ => Ok(()),
    }
}

/// Rejects a Kafka broker's directory and the target of an unfinished import or restore.
pub(crate) fn check_no_import_needed(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    let is_log = contains(entries, METADATA_DIR) || contains(entries, NODE_STATE_FILE);
    let reason = if contains(entries, IMPORT_MARKER_FILE) {
        LogDirProblem::UnfinishedImport
    } else if contains(entries, RESTORE_MARKER_FILE) {
        LogDirProblem::UnfinishedRestore
    } else if contains(entries, KAFKA_METADATA_DIR) && contains(entries, META_PROPERTIES_FILE) && !is_log {
        LogDirProblem::KafkaBroker
    } else {
        return Ok(());
    };
    Err(Error::InvalidLogDir { path: directory.to_owned(), reason })
}

/// Takes a shared lock on the parent directory if it is a log, so that a log cannot be opened inside an open one.
fn lock_parent_log(storage: &dyn Storage, directory: &Path) -> Result<Option<Box<dyn StorageLock>>> {
    match parent_of(directory) {
        Some(parent) => lock_if_log(storage, parent),
        None => Ok(None),
    }
}

/// Returns whether `entries` include a file that only a partition has.
pub(crate) fn is_partition_listing(entries: &[DirEntry]) -> bool {
    entries.iter().any(|entry| !entry.is_directory && is_partition_file(&entry.name) && entry.name != LOCK_FILE_NAME)
}

pub(crate) fn reject_partition_dir(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    if is_partition_listing(entries) {
        return Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::IsPartition });
    }
    Ok(())
}

/// Returns whether the directory's recovery points include that of a metadata log.
fn has_had_metadata_log(storage: &dyn Storage, directory: &Path) -> Result<bool> {
    let kind = CheckpointKind::RecoveryPoint;
    let offsets = kind.read(storage, &directory.join(kind.file_name()))?.unwrap_or_default();
    Ok(offsets.keys().any(|name| name.topic.starts_with(RESERVED_PREFIX)))
}

/// Checks, before the first open writes anything, that every directory named like a partition is one.
fn check_importable(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
    for entry in entries.iter().filter(|entry| !entry.name.starts_with('.')) {
        if let Ok(Some(_)) = parse_partition_dir(entry) {
            check_is_partition(storage, &directory.join(&entry.name))?;
        }
    }
    Ok(())
}

fn check_is_partition(storage: &dyn Storage, path: &Path) -> Result<()> {
    let entries = list(storage, path)?;
    if entries.iter().any(|entry| !entry.is_directory && is_partition_file(&entry.name)) {
        return Ok(());
    }
    let reason =
        LogDirProblem::NotAPartition { reason: "it is named like a partition but contains no partition files" };
    Err(Error::InvalidLogDir { path: path.to_owned(), reason })
}

/// Returns `true` for a segment, `partition.metadata` or a lock file. Only the lock file also occurs in a log
/// directory.
fn is_partition_file(name: &str) -> bool {
    SegmentFileName::resembles_log(name) || name == partition_metadata::NAME || name == LOCK_FILE_NAME
}

fn check_subdirectory_names(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    for entry in entries.iter().filter(|entry| !entry.name.starts_with('.')) {
        parse_partition_dir(entry).map_err(|rule| Error::InvalidLogDir {
            path: directory.join(&entry.name),
            reason: LogDirProblem::NotAPartition { reason: rule },
        })?;
    }
    Ok(())
}

/// Parses the name of a partition directory. Returns `None` for files and ignored directories. If the name is invalid,
/// the error is the rule that it violates.
pub(crate) fn parse_partition_dir(entry: &DirEntry) -> std::result::Result<Option<TopicPartition>, &'static str> {
    let name = entry.name.as_str();
    // A renamed partition has a dot before its id, as in `orders-0.<id>-delete`.
    let has_ignored_suffix = name.contains('.') && IGNORED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    if !entry.is_directory || has_ignored_suffix || IGNORED_DIRS.contains(&name) {
        return Ok(None);
    }
    let parsed = TopicPartition::from_directory_name(name).map_err(|error| error.reason)?;
    if parsed.to_string() != name || parsed.partition >= MAX_PARTITIONS {
        return Err("partition index must be below 100000 and have no leading zeros");
    }
    if parsed.topic.starts_with(KAFKA_METADATA_TOPIC) {
        return Err("a Kafka broker's metadata log can be read only by `tools::KafkaImport`");
    }
    Ok(Some(parsed))
}
