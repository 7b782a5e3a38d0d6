//! Opens and locks a partition's directory, and gives access to the components that maintain its files.
//!
//! An unmanaged partition keeps everything in its own directory. If the directory is named `<topic>-<partition>`, the
//! partition also uses some files of the parent directory:
//!
//! ```text
//! <parent>/
//!   .lock                         locked shared, if the parent is a log
//!   *-offset-checkpoint           read if the local checkpoint is missing
//!   .kafka_cleanshutdown          used only if there is no local .lock
//!   <topic>-<partition>/
//!     .lock                       locked exclusively while open
//!     .kafka_cleanshutdown        written on close, removed before recovery
//!     *-offset-checkpoint         Kafka's format, one entry each
//!     leader-epoch-checkpoint
//!     partition.metadata          topic id
//!     flags.taffrail              partition flags
//!     aborted.taffrail            transaction index checksums
//!     inventory.taffrail          segment sizes and the synced offset
//!     timestamps.taffrail         largest timestamp of each sealed segment
//!     indexed-<offset>-*.taffrail checksum of the indexes up to that offset
//!     append-times.taffrail         when the records were appended
//!     verification.taffrail       how far a replica was verified for a reassignment
//!     findings.taffrail           present until corruption is repaired or acknowledged
//!     user-metadata.taffrail      the application's own value
//!     journaled-<id>.taffrail     present while entries in the log's journal apply
//!     tier-<id>-*.taffrail        present if the partition is tiered; prevents opening it without its log
//!     synced-<offset>.taffrail    the synced offset of the metadata log
//!     sync-failed.taffrail        present after a failed fsync
//! ```
//!
//! Inside a log, the lock file, the clean-shutdown file and the offset checkpoints belong to the log.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use super::dir_files::DirFiles;
use super::epoch_checkpoint::EpochCheckpoint;
use super::file_names::{check_not_tiered, check_tier_supported, enclosing_log, is_own_file};
use super::flags::FlagsStore;
use super::inventory::{self, InventoryWriter};
use super::legacy_check::check_foreign_segments;
use super::offset_checkpoints::OffsetCheckpoints;
use super::partition_checkpoints::{CheckpointOwner, PartitionCheckpoints};
use crate::config::CorruptionPolicy;
use crate::error::{Error, LogDirProblem, Result};
use crate::partition::corruption::findings_store::FindingsStore;
use crate::partition::corruption::tracker::CorruptionTracker;
use crate::partition::kind::PartitionKind;
use crate::partition::tier::state::TierTracker;
use crate::storage::directory::{
    LOCK_FILE_NAME, META_PROPERTIES_FILE, acquire_lock, list_or_create, list_or_create_unsynced, lock_if_log,
    lock_partition_in_log, lock_unmanaged_partition, sync_ancestors, sync_directory,
};
use crate::storage::{LockMode, Storage, StorageLock, formats};
use crate::types::{NodeId, TopicPartition};
use crate::util::invariant::debug_invariant;
use crate::util::sync::Mutex;
use crate::util::sync::atomic::AtomicUsize;
use crate::util::trace;

/// A locked partition directory. It dereferences to [`DirFiles`], which has its path and the plain file operations.
#[derive(Debug)]
pub(crate) struct PartitionDir {
    files: Arc<DirFiles>,
    pub(crate) kind: PartitionKind,
    pub(crate) checkpoints: PartitionCheckpoints,
    pub(crate) epoch_checkpoint: EpochCheckpoint,
    /// Released on close or drop.
    locks: Mutex<Vec<Box<dyn StorageLock>>>,
    /// The number of `.cleaned` segments created since the last successful swap. If a swap installs a different number,
    /// an abandoned rewrite may have left files behind, so the swap looks for them. The initial value is one, so that
    /// the first swap always looks.
    pub(crate) cleaned_segments: AtomicUsize,
    /// The latest failure to write or sync a producer snapshot, until maintenance retries it.
    pub(crate) snapshot_error: Mutex<Option<Box<Error>>>,
    pub(crate) corruption: CorruptionTracker,
    pub(crate) tier: TierTracker,
    /// Maintains `inventory.taffrail`. `None` in the metadata log, which does not use that file.
    pub(crate) inventory: Option<InventoryWriter>,
}

impl PartitionDir {
    /// Locks the directory of an unmanaged partition, creating it if needed.
    pub(crate) fn open_unmanaged(
        storage: Arc<dyn Storage>,
        directory: &Path,
        policy: CorruptionPolicy,
    ) -> Result<Self> {
        // Without a name, it is unknown whether the directory belongs to a log.
        let Some(file_name) = directory.file_name() else {
            let reason = "the path must end in the name of the partition's directory";
            return Err(Error::InvalidName { name: directory.display().to_string(), reason });
        };
        let name = TopicPartition::of_unmanaged_directory(&file_name.to_string_lossy());
        // Lock the parent first, so that nothing is created inside a log that is open elsewhere.
        let parent_lock = match enclosing_log(directory) {
            Some(parent) => lock_if_log(&*storage, parent)?,
            None => None,
        };
        let entries = list_or_create(&*storage, directory)?;
        if entries.iter().any(|entry| entry.name == META_PROPERTIES_FILE || entry.name.starts_with("__taffrail_")) {
            return Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::IsLog });
        }
        formats::check_files(&*storage, directory, &entries)?;
        check_not_tiered(directory, &entries)?;
        check_foreign_segments(&*storage, directory, &entries)?;
        let had_lock_file = entries.iter().any(|entry| entry.name == LOCK_FILE_NAME);
        if !had_lock_file {
            sync_ancestors(&*storage, directory)?;
        }
        let local_lock = lock_unmanaged_partition(&*storage, directory, &entries)?;
        let locks = match parent_lock {
            Some(parent_lock) => vec![local_lock, parent_lock],
            None => vec![local_lock],
        };
        if !had_lock_file {
            sync_directory(&*storage, directory)?;
        }
        let kind = PartitionKind::Unmanaged;
        let tier = TierTracker::new(&storage, directory, &entries);
        let files = Arc::new(DirFiles::new(storage, directory, name, None, entries));
        let checkpoints = PartitionCheckpoints::new(&files, kind, CheckpointOwner::Partition, had_lock_file);
        Ok(Self::new(files, kind, checkpoints, locks, tier, policy))
    }

    /// Opens or creates a partition directory inside a log. The log has locked the parent directory, and is responsible
    /// for syncing it.
    pub(crate) fn open_in_log(
        storage: Arc<dyn Storage>,
        directory: &Path,
        checkpoints: Arc<OffsetCheckpoints>,
        kind: PartitionKind,
        policy: CorruptionPolicy,
        node_id: Option<NodeId>,
    ) -> Result<Self> {
        debug_invariant!(kind != PartitionKind::Unmanaged, "a log manages its partitions");
        let file_name = directory.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let name = TopicPartition::from_directory_name(file_name)?;
        let entries = list_or_create_unsynced(&*storage, directory)?;
        check_tier_supported(directory, &entries)?;
        check_foreign_segments(&*storage, directory, &entries)?;
        let had_lock_file = entries.iter().any(|entry| entry.name == LOCK_FILE_NAME);
        if had_lock_file {
            // Take the lock only to check that the partition is not open without a log elsewhere.
            let lock = acquire_lock(&*storage, &directory.join(LOCK_FILE_NAME), LockMode::Exclusive)?;
            drop(lock);
        }
        let locks = match lock_partition_in_log(&*storage, directory)? {
            Some(lock) => vec![lock],
            None => Vec::new(),
        };
        // Resume a creation that an earlier attempt left unfinished.
        let is_creating = !entries.iter().any(is_own_file) || checkpoints.is_creating(&name);
        if is_creating {
            checkpoints.begin_creation(&name);
        }
        let tier = TierTracker::new(&storage, directory, &entries);
        let files = Arc::new(DirFiles::new(storage, directory, name, node_id, entries));
        if is_creating {
            files.begin_creation();
        }
        let checkpoints = PartitionCheckpoints::new(&files, kind, CheckpointOwner::Log(checkpoints), had_lock_file);
        Ok(Self::new(files, kind, checkpoints, locks, tier, policy))
    }

    fn new(
        files: Arc<DirFiles>,
        kind: PartitionKind,
        checkpoints: PartitionCheckpoints,
        locks: Vec<Box<dyn StorageLock>>,
        tier: TierTracker,
        policy: CorruptionPolicy,
    ) -> Self {
        let uses_inventory = kind != PartitionKind::Metadata;
        Self {
            kind,
            checkpoints,
            epoch_checkpoint: EpochCheckpoint::new(&files),
            locks: Mutex::new(locks),
            cleaned_segments: AtomicUsize::new(1),
            snapshot_error: Mutex::new(None),
            corruption: CorruptionTracker::new(kind, policy, &files.name.topic),
            tier,
            inventory: uses_inventory.then(|| InventoryWriter::new(&files.storage, &files.path)),
            files,
        }
    }

    /// Performs the directory sync that was deferred during creation, if any.
    pub(crate) fn finish_creation(&self) -> Result<()> {
        if self.files.is_creating() {
            self.files.sync_after_creation()?;
            self.checkpoints.finish_creation();
        }
        Ok(())
    }

    pub(crate) fn unlock(&self) {
        self.locks.lock().clear();
    }

    pub(crate) fn flags(&self) -> FlagsStore<'_> {
        FlagsStore { files: &self.files, tier: &self.tier }
    }

    pub(crate) fn findings_store(&self) -> FindingsStore<'_> {
        FindingsStore { files: &self.files, kind: self.kind, tracker: &self.corruption, flags: self.flags() }
    }

    /// Fails with `reason` if the partition belongs to a log.
    pub(crate) fn check_unmanaged(&self, reason: &'static str) -> Result<()> {
        if self.kind == PartitionKind::Unmanaged { Ok(()) } else { Err(Error::ManagedPartition { reason }) }
    }

    /// Fails if the partition rejects clients because of corruption.
    #[inline]
    pub(crate) fn check_online(&self) -> Result<()> {
        if self.corruption.rejects_clients() {
            return Err(self.offline_error());
        }
        Ok(())
    }

    #[cold]
    fn offline_error(&self) -> Error {
        let partition = self.name.clone();
        if self.corruption.goes_offline()
            && let Some(range) = self.corruption.findings().ranges.iter().find(|range| range.was_durable)
        {
            return Error::PartitionOffline { partition, cause: Arc::new(range.to_error()) };
        }
        Error::ReplicaUnderRepair { partition }
    }

    /// Returns whether the partition rejects clients until an operator has resolved its findings.
    pub(crate) fn is_offline(&self) -> bool {
        self.kind != PartitionKind::Replica && self.corruption.rejects_clients()
    }

    /// Durably removes the inventory (`inventory.taffrail`), so that recovery does not report deliberately removed
    /// segments as lost.
    pub(crate) fn invalidate_inventory(&self) -> Result<()> {
        let Some(inventory) = &self.inventory else { return Ok(()) };
        inventory.invalidate()
    }

    /// Makes the inventory's synced offset durable. Call this when no other file shows how far the log is synced.
    /// Recovery needs that offset to tell damage to synced records from a torn tail. A failure only weakens that check.
    pub(crate) fn sync_inventory(&self) {
        let Some(inventory) = &self.inventory else { return };
        if let Err(error) = inventory.sync() {
            trace::warn!(self, error = &error, "failed to sync {}", inventory::FILE_NAME);
        }
    }
}

impl Deref for PartitionDir {
    type Target = DirFiles;

    fn deref(&self) -> &DirFiles {
        &self.files
    }
}

impl trace::Subject for PartitionDir {
    fn event_fields(&self) -> trace::Fields<'_> {
        self.files.event_fields()
    }
}
