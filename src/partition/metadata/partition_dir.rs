//! A partition's directory, with its lock, checkpoints and metadata files.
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
//!     indexed-<offset>-*.taffrail   checksum of the indexes up to that offset
//!     append-times.taffrail         when the records were appended
//!     verification.taffrail         how far a replica was verified for a reassignment
//!     findings.taffrail           present until corruption is repaired or acknowledged
//!     user-metadata.taffrail      the application's own value
//!     journaled-<id>.taffrail     present while entries in the log's journal apply
//!     tier-<id>-*.taffrail        present if the partition is tiered; prevents opening it without its log
//!     synced-<offset>.taffrail    the synced offset of the metadata log
//!     sync-failed.taffrail        present after a failed fsync
//! ```
//!
//! Inside a log, the lock file, clean-shutdown file and [`OffsetCheckpoints`] belong to the log. A local `.lock` shows that
//! the partition was opened without a log. The partition's own files then take precedence over the log's, and are
//! removed once the log has saved their contents.
//!
//! # `flags.taffrail`
//!
//! Version 1 has this payload:
//!
//! ```text
//! position  size  field
//!        0     1  bit 0: the log has had an offset gap between batches
//!                 bit 1: the log has had a transactional batch
//!                 bit 2: the log has had a batch with a producer id
//!                 bit 3: user-metadata.taffrail must exist
//!                 bit 4: findings.taffrail must exist
//!                 bit 5: tier-<id>-*.taffrail must exist
//!                 bit 6: a segment may have been started before the previous one was synced
//!        1     4  highest leader epoch ever started, big-endian, or -1 for the last entry of the epoch checkpoint
//!        5     4  leader epoch in which a replica caught up, or -1
//!        9     8  offset that the log must reach for that epoch to count
//!       17     8  offset below which a replica may have removed tombstones and transaction markers
//! ```
//!
//! Bits 0 and 1 are synced before the first such batch is written. Bit 2 is synced before the recovery point passes the
//! batch, which is early enough because recovery scans everything above the recovery point. If there are segments but
//! no file, as in a directory copied from a broker, bits 0 to 2 count as set. Bits 3 and 4 are set once their
//! files are durable, and bit 4 is cleared before its file is removed, so that a crash cannot make a file look lost.
//! Bit 6 is synced before the first such roll.
//!
//! As in Kafka, truncation drops epochs without records from the epoch checkpoint. The highest epoch is saved in this
//! file first, so that it is never reused.
//!
//! # `sync-failed.taffrail`
//!
//! After a failed fsync, later fsyncs do not cover earlier writes (assumption 4 in [`crate::storage`]), even in another
//! process. This empty file records such a failure. It is created when a partition is poisoned or fails to recover,
//! unless a shortage was the cause. It is removed once recovery has rewritten everything above the recovery point.
//! Creating the file needs no fsync, because a power loss also discards the cached writes that may not have reached the
//! disk. The file must not outlast a successful recovery: a replica that starts with this file reports that it may have
//! lost records.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::inventory::{self, InventoryWriter};
use super::legacy_check::check_foreign_segments;
use super::offset_checkpoints::{CheckpointKind, OffsetCheckpoints};
use crate::config::CorruptionPolicy;
use crate::error::{Error, LogDirProblem, Result, TierProblem};
use crate::partition::corruption::findings::{FINDINGS_FILE, Findings};
use crate::partition::corruption::tracker::{CorruptionTracker, FindingsFile};
use crate::partition::kind::PartitionKind;
use crate::partition::replica::history::ReplicaHistory;
use crate::partition::tier::state::TierTracker;
use crate::segment::{PENDING_LOG_SUFFIX, SegmentFileName};
use crate::storage::checkpoint::{
    self, OffsetCheckpoint, clean_shutdown_file, framed, line_checksum, partition_metadata,
};
pub(crate) use crate::storage::directory::SYNC_FAILED_FILE;
use crate::storage::directory::{
    LOCK_FILE_NAME, META_PROPERTIES_FILE, PROBE_FILE_NAME, acquire_lock, file_exists, list, list_or_create,
    list_or_create_unsynced, lock_if_log, lock_partition_in_log, lock_unmanaged_partition, parent_of, remove_if_exists,
    sync_ancestors, sync_directory,
};
use crate::storage::formats;
use crate::storage::{DirEntry, LockMode, Storage, StorageLock};
use crate::types::{LeaderEpoch, NodeId, Offset, TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::invariant::debug_invariant;
use crate::util::sync::Mutex;
use crate::util::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::util::trace;

pub(crate) const EPOCH_CHECKPOINT_FILE: &str = "leader-epoch-checkpoint";
pub(crate) const FLAGS_FILE: &str = formats::FLAGS.name;
pub(crate) const USER_METADATA_FILE: &str = formats::USER_METADATA.name;
pub(crate) const TXN_CHECKSUMS_FILE: &str = formats::ABORTED.name;
pub(crate) const FLAGS_VERSION: u16 = formats::FLAGS.version;
/// Larger than the current format needs, so that a newer file is reported as unsupported rather than corrupt.
pub(crate) const MAX_FLAGS_BYTES: u64 = 4096;
const HAS_GAPS_BIT: u8 = 1 << 0;
const HAS_TRANSACTIONS_BIT: u8 = 1 << 1;
const HAS_PRODUCERS_BIT: u8 = 1 << 2;
const HAS_USER_METADATA_BIT: u8 = 1 << 3;
/// Bit 4 of the flags. It is not part of [`PartitionFlags`], because it describes one directory and not its copies.
const REQUIRES_FINDINGS_BIT: u8 = 1 << 4;
/// Bit 5 of the flags. Like bit 4, it does not apply to copies.
const REQUIRES_TIER_FILE_BIT: u8 = 1 << 5;
const HAS_UNSYNCED_ROLLS_BIT: u8 = 1 << 6;

/// Persistent facts about everything the partition has ever contained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent bit in the file")]
pub(crate) struct PartitionFlags {
    pub(crate) has_gaps: bool,
    pub(crate) has_transactions: bool,
    /// Set from the start in the partitions of a log, and otherwise by the first batch with a producer id.
    pub(crate) has_producers: bool,
    pub(crate) has_user_metadata: bool,
    /// Whether a segment may have been started before the previous one was synced. If not, no crash explains damage to
    /// a sealed segment.
    pub(crate) has_unsynced_rolls: bool,
    /// The highest leader epoch ever started, if the epoch checkpoint may lack it.
    pub(crate) highest_epoch: Option<LeaderEpoch>,
    pub(crate) replica: ReplicaHistory,
}

impl PartitionFlags {
    /// Flags for a new, empty partition.
    pub(crate) const NONE: Self = Self {
        has_gaps: false,
        has_transactions: false,
        has_producers: false,
        has_user_metadata: false,
        has_unsynced_rolls: false,
        highest_epoch: None,
        replica: ReplicaHistory::NONE,
    };
    /// Conservative flags for a partition with unknown contents.
    pub(crate) const UNKNOWN: Self = Self { has_gaps: true, has_transactions: true, has_producers: true, ..Self::NONE };

    /// Reads the file in a partition directory, or returns `None` if it is missing.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        let file = FlagsFile::read(storage, directory)?;
        Ok(file.map(|file| file.flags))
    }

    /// Like [`Self::read`], but a corrupt file counts as [`Self::UNKNOWN`].
    pub(crate) fn read_or_unknown(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        match Self::read(storage, directory) {
            Err(Error::CorruptFile { .. }) => Ok(Some(Self::UNKNOWN)),
            result => result,
        }
    }

    pub(crate) fn to_file(self) -> Vec<u8> {
        framed::frame(FLAGS_VERSION, &self.to_bytes())
    }

    pub(crate) fn parse(bytes: &[u8]) -> Self {
        let Some((&[flags, epoch @ ..], rest)) = bytes.split_first_chunk::<5>() else { return Self::UNKNOWN };
        let Some(replica) = ReplicaHistory::decode(rest) else { return Self::UNKNOWN };
        let highest_epoch = LeaderEpoch::from_i32(i32::from_be_bytes(epoch));
        Self {
            has_gaps: flags & HAS_GAPS_BIT != 0,
            has_transactions: flags & HAS_TRANSACTIONS_BIT != 0,
            // Transactions imply producers, even if the bit for producers is clear.
            has_producers: flags & (HAS_PRODUCERS_BIT | HAS_TRANSACTIONS_BIT) != 0,
            has_user_metadata: flags & HAS_USER_METADATA_BIT != 0,
            has_unsynced_rolls: flags & HAS_UNSYNCED_ROLLS_BIT != 0,
            highest_epoch,
            replica,
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let mut flags = 0;
        if self.has_gaps {
            flags |= HAS_GAPS_BIT;
        }
        if self.has_transactions {
            flags |= HAS_TRANSACTIONS_BIT;
        }
        if self.has_producers {
            flags |= HAS_PRODUCERS_BIT;
        }
        if self.has_user_metadata {
            flags |= HAS_USER_METADATA_BIT;
        }
        if self.has_unsynced_rolls {
            flags |= HAS_UNSYNCED_ROLLS_BIT;
        }
        let mut bytes = vec![flags];
        let highest_epoch = self.highest_epoch.map_or(-1, |epoch| epoch.0);
        bytes.extend(highest_epoch.to_be_bytes());
        self.replica.encode(&mut bytes);
        bytes
    }
}

/// The content of `flags.taffrail`.
#[derive(Clone, Copy)]
pub(crate) struct FlagsFile {
    pub(crate) flags: PartitionFlags,
    /// Whether `findings.taffrail` must exist.
    pub(crate) requires_findings: bool,
    pub(crate) requires_tier_file: bool,
}

impl FlagsFile {
    /// Reads the file in a partition directory, or returns `None` if it is missing.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(FLAGS_FILE);
        let Some(bytes) = framed::read_correcting(storage, &path, FLAGS_VERSION, MAX_FLAGS_BYTES)? else {
            return Ok(None);
        };
        let bits = bytes.first().copied().unwrap_or_default();
        Ok(Some(Self {
            flags: PartitionFlags::parse(&bytes),
            requires_findings: bits & REQUIRES_FINDINGS_BIT != 0,
            requires_tier_file: bits & REQUIRES_TIER_FILE_BIT != 0,
        }))
    }
}

/// Reads the findings (the unresolved corruption and data loss) from `findings.taffrail` in `directory`. A missing
/// file counts as empty, unless the flags require it.
pub(crate) fn read_findings(storage: &dyn Storage, directory: &Path) -> Result<Findings> {
    let was_required = requires_findings_file(storage, directory)?;
    if let Some(findings) = Findings::read_file(storage, directory)? {
        return Ok(findings);
    }
    // Read the flag again, because a running writer may have cleared it and removed the file in the meantime.
    if was_required && requires_findings_file(storage, directory)? {
        return Err(missing_findings_error(directory));
    }
    Ok(Findings::default())
}

fn missing_findings_error(directory: &Path) -> Error {
    Error::malformed_file(directory.join(FINDINGS_FILE), "the file is missing")
}

/// Returns whether the flags in a partition directory show that `findings.taffrail` must exist.
fn requires_findings_file(storage: &dyn Storage, directory: &Path) -> Result<bool> {
    match FlagsFile::read(storage, directory) {
        Ok(Some(file)) => Ok(file.requires_findings),
        Ok(None) | Err(Error::CorruptFile { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// A partition's entries in the offset checkpoint files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckpointedOffsets {
    pub(crate) recovery_point: Option<Offset>,
    pub(crate) log_start: Option<Offset>,
    pub(crate) high_watermark: Option<Offset>,
    /// The offset below which the log has been compacted and may have gaps.
    pub(crate) cleaned_offset: Option<Offset>,
}

/// A locked partition directory.
#[derive(Debug)]
pub(crate) struct PartitionDir {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) path: PathBuf,
    pub(crate) name: TopicPartition,
    pub(crate) kind: PartitionKind,
    /// The cluster node that has this replica, for events.
    pub(crate) node_id: Option<NodeId>,
    store: CheckpointStore,
    /// Released on close or drop.
    locks: Mutex<Vec<Box<dyn StorageLock>>>,
    /// Whether the directory already had its own `.lock` file when it was opened.
    had_lock_file: bool,
    /// The listing made on open, until [`Self::take_listing`] consumes it.
    initial_entries: Mutex<Option<Vec<DirEntry>>>,
    /// Set while a new directory inside a log is being populated. Directory syncs are deferred to
    /// [`Self::finish_creation`].
    is_creating: AtomicBool,
    /// Set while the leader epoch checkpoint lacks changes that recovery could not write on a full disk.
    has_deferred_epochs: AtomicBool,
    /// The number of `.cleaned` segments created since the last successful swap (see `segment_swap.rs`). A swap looks
    /// for leftover files if this differs from its own number of segments. The initial value is one, so that the first
    /// swap always looks.
    pub(crate) cleaned_segments: AtomicUsize,
    /// The latest failure to write or sync a producer snapshot, until maintenance retries it.
    pub(crate) snapshot_error: Mutex<Option<Box<Error>>>,
    pub(crate) corruption: CorruptionTracker,
    pub(crate) tier: TierTracker,
    /// Maintains `inventory.taffrail`. `None` in the metadata log, which does not use that file.
    pub(crate) inventory: Option<InventoryWriter>,
}

/// The owner of the lock file, the offset checkpoints and the clean-shutdown file.
#[derive(Debug)]
enum CheckpointStore {
    /// The partition owns them.
    Unmanaged,
    Log {
        checkpoints: Arc<OffsetCheckpoints>,
    },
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
        Ok(Self {
            tier: TierTracker::new(&storage, directory, &entries),
            corruption: CorruptionTracker::new(PartitionKind::Unmanaged, policy, &name.topic),
            inventory: Some(InventoryWriter::new(&storage, directory)),
            storage,
            path: directory.to_owned(),
            name,
            kind: PartitionKind::Unmanaged,
            node_id: None,
            store: CheckpointStore::Unmanaged,
            locks: Mutex::new(locks),
            had_lock_file,
            initial_entries: Mutex::new(Some(entries)),
            has_deferred_epochs: AtomicBool::new(false),
            is_creating: AtomicBool::new(false),
            cleaned_segments: AtomicUsize::new(1),
            snapshot_error: Mutex::new(None),
        })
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
        let store = CheckpointStore::Log { checkpoints };
        let uses_inventory = kind != PartitionKind::Metadata;
        Ok(Self {
            tier: TierTracker::new(&storage, directory, &entries),
            corruption: CorruptionTracker::new(kind, policy, &name.topic),
            inventory: if uses_inventory { Some(InventoryWriter::new(&storage, directory)) } else { None },
            storage,
            path: directory.to_owned(),
            name,
            kind,
            node_id,
            store,
            locks: Mutex::new(locks),
            had_lock_file,
            has_deferred_epochs: AtomicBool::new(false),
            is_creating: AtomicBool::new(is_creating),
            cleaned_segments: AtomicUsize::new(1),
            snapshot_error: Mutex::new(None),
            initial_entries: Mutex::new(Some(entries)),
        })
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

    /// Loads the findings from `findings.taffrail`. If that file is itself corrupt or missing, reports that and makes
    /// recovery verify the whole log.
    pub(crate) fn load_findings(&self, is_required: bool) -> Result<()> {
        let (stored, mut findings) = match self.read_stored_findings(is_required) {
            Ok(findings) => (FindingsFile::of(&findings), findings),
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn!(self, path = &path, error = &reason, "verifying the whole log");
                let ranges = vec![Findings::stand_in(path, &reason)];
                let findings = Findings { ranges, replay_from: Some(Offset::ZERO), ..Findings::default() };
                (FindingsFile::Unknown, findings)
            }
            Err(error) => return Err(error),
        };
        if self.kind == PartitionKind::Replica {
            // A stand-in range reports that the findings file was unreadable. It belongs to no segment, so a replica
            // would wait forever for its repair.
            findings.ranges.retain(|range| !range.is_stand_in());
        }
        self.corruption.with_state(|state| {
            state.stored = stored;
            state.findings = findings;
        });
        Ok(())
    }

    fn read_stored_findings(&self, is_required: bool) -> Result<Findings> {
        if self.kind == PartitionKind::Metadata {
            return Ok(Findings::default());
        }
        match Findings::read_file(&*self.storage, &self.path)? {
            None if is_required => Err(missing_findings_error(&self.path)),
            findings => Ok(findings.unwrap_or_default()),
        }
    }

    /// Durably stores the findings if they have changed. Only recovery and the holder of the writer lock may call this.
    pub(crate) fn save_findings(&self) -> Result<()> {
        if self.kind == PartitionKind::Metadata {
            return Ok(());
        }
        let wanted = FindingsFile::of(&self.corruption.findings());
        let has_findings = wanted != FindingsFile::Absent;
        if self.corruption.with_state(|state| state.stored != wanted) {
            let result = match &wanted {
                FindingsFile::Contains(bytes) => self.write_file(FINDINGS_FILE, bytes),
                _ => self.remove_findings_file(),
            };
            let stored = if result.is_ok() { wanted } else { FindingsFile::Unknown };
            self.corruption.with_state(|state| state.stored = stored);
            result?;
        }
        if has_findings {
            // Even if the findings are unchanged, an interrupted call may not have
            // set `REQUIRES_FINDINGS_BIT`.
            checkpoint::skip_if_disk_full(self.require_findings_file())?;
        }
        Ok(())
    }

    /// Durably records that `findings.taffrail` must exist.
    fn require_findings_file(&self) -> Result<()> {
        if requires_findings_file(&*self.storage, &self.path)? {
            return Ok(());
        }
        // The file must be durable before the flag, and may come from a process that did not sync the directory.
        self.sync_directory()?;
        self.write_flags_file(self.stored_flags()?, /* requires_findings */ true)
    }

    fn remove_findings_file(&self) -> Result<()> {
        if requires_findings_file(&*self.storage, &self.path)? {
            self.write_flags_file(self.stored_flags()?, /* requires_findings */ false)?;
        } else {
            // An earlier attempt may have cleared the flag without syncing the directory.
            self.sync_directory()?;
        }
        self.remove(FINDINGS_FILE)?;
        self.sync_directory()
    }

    /// Durably removes the inventory (`inventory.taffrail`), so that recovery does not report deliberately removed
    /// segments as lost.
    pub(crate) fn invalidate_inventory(&self) -> Result<()> {
        let Some(inventory) = &self.inventory else { return Ok(()) };
        inventory.invalidate()
    }

    /// Makes the inventory's synced offset durable. Call this when no other file shows how far the log is synced, or
    /// recovery could take damage to synced records for a torn tail. A failure only weakens that check.
    pub(crate) fn sync_inventory(&self) {
        let Some(inventory) = &self.inventory else { return };
        if let Err(error) = inventory.sync() {
            trace::warn!(self, error = &error, "failed to sync {}", inventory::FILE_NAME);
        }
    }

    pub(crate) fn unlock(&self) {
        self.locks.lock().clear();
    }

    /// Returns whether the directory had its own `.lock` file on open, which shows that it was once opened without a
    /// log.
    pub(crate) const fn has_unmanaged_files(&self) -> bool {
        self.had_lock_file
    }

    /// Removes the local checkpoints and then the lock file left by an unmanaged open. The log must have saved the
    /// offsets first.
    pub(crate) fn remove_unmanaged_files(&self) -> Result<()> {
        if !self.had_lock_file {
            return Ok(());
        }
        for kind in CheckpointKind::ALL {
            self.remove(kind.file_name())?;
        }
        self.sync_directory()?;
        self.remove(LOCK_FILE_NAME)?;
        self.sync_directory()
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(crate) fn list(&self) -> Result<Vec<DirEntry>> {
        list(&*self.storage, &self.path)
    }

    /// Lists the directory. The first call reuses the listing made on open.
    pub(crate) fn take_listing(&self) -> Result<Vec<DirEntry>> {
        let entries = self.initial_entries.lock().take();
        match entries {
            Some(entries) => Ok(entries),
            None => self.list(),
        }
    }

    /// Performs the directory sync that was deferred during creation, if any.
    pub(crate) fn finish_creation(&self) -> Result<()> {
        if self.is_creating.load(Ordering::Relaxed) {
            self.sync_directory()?;
            self.is_creating.store(false, Ordering::Relaxed);
            if let CheckpointStore::Log { checkpoints } = &self.store {
                checkpoints.finish_creation(&self.name);
            }
        }
        Ok(())
    }

    /// Syncs the directory, unless [`Self::finish_creation`] will do so.
    pub(crate) fn sync_unless_creating(&self) -> Result<()> {
        if self.is_creating.load(Ordering::Relaxed) { Ok(()) } else { self.sync_directory() }
    }

    /// Replaces a file atomically. It is durable on return or, in a new directory, after [`Self::finish_creation`].
    pub(crate) fn write_file(&self, name: &str, bytes: &[u8]) -> Result<()> {
        checkpoint::write_and_rename(&*self.storage, &self.join(name), bytes)?;
        self.sync_unless_creating()
    }

    /// Replaces a file atomically, unless it already contains `bytes`.
    ///
    /// Such a file gets its name only after a successful sync, so visible contents are durable. The name need not be,
    /// after a killed process or a failed sync. The caller must therefore sync the directory in either case.
    fn replace_if_changed(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let path = self.join(name);
        match checkpoint::read_all(&*self.storage, &path, bytes.len() as u64) {
            Ok(Some(stored)) if stored == bytes => Ok(()),
            Ok(_) | Err(Error::CorruptFile { .. }) => checkpoint::write_and_rename(&*self.storage, &path, bytes),
            Err(error) => Err(error),
        }
    }

    /// Replaces a file without syncing it, so a crash may lose or tear it.
    pub(crate) fn write_unsynced(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.remove(name)?;
        let path = self.join(name);
        let file = self.storage.create(&path, 0).map_err(|error| Error::io("create", &path, error))?;
        let result = file.write(0, &[IoSlice::new(bytes)]).map_err(|error| Error::io("write", &path, error));
        if result.is_err() {
            self.remove(name)?;
        }
        result
    }

    pub(crate) fn sync_directory(&self) -> Result<()> {
        sync_directory(&*self.storage, &self.path)
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        remove_if_exists(&*self.storage, &self.join(name))
    }

    /// Removes the `.log` file and the indexes of a segment that is not part of the open log.
    pub(crate) fn remove_segment_files(&self, base: Offset) -> Result<()> {
        for suffix in [".log", ".index", ".timeindex", ".txnindex"] {
            self.remove(&SegmentFileName::new(base, suffix).to_string())?;
        }
        Ok(())
    }

    /// Sets a segment aside by renaming it to `.kept`, and removes the indexes that can be rebuilt.
    pub(crate) fn quarantine(&self, base: Offset, quarantined: &mut Vec<PathBuf>) -> Result<()> {
        let entries = self.list()?;
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        for suffix in [".log", ".txnindex"] {
            let name = SegmentFileName::new(base, suffix).to_string();
            if !exists(&name) {
                continue;
            }
            let mut kept_name = format!("{name}.kept");
            let mut attempt = 1;
            while exists(&kept_name) {
                attempt += 1;
                kept_name = format!("{name}.{attempt}.kept");
            }
            let from = self.join(&name);
            let to = self.join(&kept_name);
            self.rename(&from, &to)?;
            quarantined.push(to);
        }
        self.remove_segment_files(base)
    }

    /// Renames a file through a handle, which works even if readers have the file open.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let file = self.storage.open(from, 0).map_err(|error| Error::io("open", from, error))?;
        file.rename(to).map_err(|error| Error::io("rename", from, error))
    }

    /// Creates the file that tells the next recovery that unsynced data may be lost. If the file cannot be created,
    /// closing the partition tries again.
    pub(crate) fn mark_failed_sync(&self) {
        if let Err(error) = self.storage.create(&self.join(SYNC_FAILED_FILE), 0)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            trace::warn!(self, error = &error, "failed to create the sync failure marker");
        }
    }

    /// Returns whether a sync has failed since recovery last rewrote the unsynced data.
    pub(crate) fn has_failed_sync(&self) -> Result<bool> {
        file_exists(&*self.storage, &self.join(SYNC_FAILED_FILE))
    }

    /// Removes `sync-failed.taffrail`. Everything above the recovery point must have been rewritten.
    pub(crate) fn clear_failed_sync(&self) -> Result<()> {
        self.remove(SYNC_FAILED_FILE)
    }

    /// Returns whether the last shutdown was clean, and durably removes the local clean-shutdown file.
    pub(crate) fn take_clean_shutdown_file(&self) -> Result<bool> {
        let local_path = self.join(clean_shutdown_file::NAME);
        if self.had_lock_file {
            return clean_shutdown_file::remove(&*self.storage, &local_path);
        }
        match &self.store {
            CheckpointStore::Log { checkpoints } => Ok(checkpoints.had_clean_shutdown(&self.name)),
            CheckpointStore::Unmanaged => {
                let parent_result = match self.parent_path(clean_shutdown_file::NAME) {
                    Some(path) => file_exists(&*self.storage, &path),
                    None => Ok(false),
                };
                let had_local_file = clean_shutdown_file::remove(&*self.storage, &local_path)?;
                // An error from the parent directory matters only if there was no local file.
                if had_local_file { Ok(true) } else { parent_result }
            }
        }
    }

    /// Returns whether the partition belongs to a log that was shut down cleanly.
    pub(crate) fn log_had_clean_shutdown(&self) -> bool {
        matches!(&self.store, CheckpointStore::Log { checkpoints } if checkpoints.clean_shutdown)
    }

    /// Makes any later open of this partition run recovery. The log's clean-shutdown file covers only the first open.
    pub(crate) fn forget_clean_shutdown(&self) {
        if let CheckpointStore::Log { checkpoints } = &self.store {
            checkpoints.forget_clean_shutdown(&self.name);
        }
    }

    /// Keeps the log from marking its shutdown as clean until the partition is deleted.
    pub(crate) fn record_unclean_close(&self) {
        if let CheckpointStore::Log { checkpoints } = &self.store {
            checkpoints.record_close(&self.name, /* needs_recovery */ true);
        }
    }

    /// Writes the clean-shutdown file if unmanaged. A log writes its own after closing all partitions.
    ///
    /// If a full disk has left the leader epoch checkpoint out of date, the shutdown is not marked as clean.
    pub(crate) fn write_clean_shutdown_file(&self) -> Result<()> {
        match &self.store {
            CheckpointStore::Log { checkpoints } => {
                checkpoints.record_close(&self.name, self.has_deferred_epochs());
                Ok(())
            }
            CheckpointStore::Unmanaged if self.has_deferred_epochs() => Ok(()),
            CheckpointStore::Unmanaged => {
                // Everything else is durable, and only the existence of this file matters. It may therefore be torn.
                self.write_unsynced(clean_shutdown_file::NAME, clean_shutdown_file::without_epoch().as_bytes())?;
                self.sync_directory()
            }
        }
    }

    pub(crate) fn read_checkpoints(&self) -> Result<CheckpointedOffsets> {
        Ok(CheckpointedOffsets {
            recovery_point: self.read_checkpoint(CheckpointKind::RecoveryPoint)?,
            log_start: self.read_checkpoint(CheckpointKind::LogStart)?,
            high_watermark: self.read_checkpoint(CheckpointKind::HighWatermark)?,
            cleaned_offset: self.read_checkpoint(CheckpointKind::Cleaner)?,
        })
    }

    /// Reads an offset from the local checkpoint file, falling back to the parent's. A corrupt file counts as missing.
    fn read_checkpoint(&self, kind: CheckpointKind) -> Result<Option<Offset>> {
        let name = kind.file_name();
        let may_have_local_file = self.kind == PartitionKind::Unmanaged || self.had_lock_file;
        if may_have_local_file && let Some(offsets) = kind.read(&*self.storage, &self.join(name))? {
            return Ok(local_entry(&offsets, &self.name));
        }
        match &self.store {
            CheckpointStore::Unmanaged => {
                let Some(parent_path) = self.parent_path(name) else { return Ok(None) };
                let Some(offsets) = kind.read(&*self.storage, &parent_path)? else { return Ok(None) };
                Ok(offsets.get(&self.name).copied())
            }
            CheckpointStore::Log { checkpoints } => Ok(checkpoints.get(kind, &self.name)),
        }
    }

    /// Returns those of the partition's own checkpoints that are corrupt.
    pub(crate) fn corrupt_checkpoints(&self) -> Vec<CheckpointKind> {
        let mut corrupt = Vec::new();
        if self.kind != PartitionKind::Unmanaged && !self.had_lock_file {
            return corrupt;
        }
        for kind in CheckpointKind::ALL {
            // `read_checkpoints` handles the other errors.
            if let Err(Error::CorruptFile { .. }) = kind.read_verified(&*self.storage, &self.join(kind.file_name())) {
                corrupt.push(kind);
            }
        }
        corrupt
    }

    /// Returns the path of a standalone log's shared log start checkpoint if it was corrupt, so that deleted records
    /// may have returned. A replica does not report this, because its node would take the report for a loss of records.
    pub(crate) fn corrupt_shared_checkpoint(&self) -> Option<PathBuf> {
        match (&self.store, self.kind) {
            (CheckpointStore::Log { checkpoints }, PartitionKind::Standalone) => {
                checkpoints.corrupt_file(CheckpointKind::LogStart)
            }
            _ => None,
        }
    }

    /// Sets a checkpoint durably.
    pub(crate) fn write_checkpoint(&self, kind: CheckpointKind, offset: Offset) -> Result<()> {
        match &self.store {
            CheckpointStore::Unmanaged => {
                self.replace_own_checkpoint(kind, offset)?;
                self.sync_directory()
            }
            CheckpointStore::Log { checkpoints } => checkpoints.write(kind, &self.name, offset),
        }
    }

    /// Sets a checkpoint of an unmanaged partition. The caller must sync the directory.
    fn replace_own_checkpoint(&self, kind: CheckpointKind, offset: Offset) -> Result<()> {
        let entries = SortedMap::from([(self.name.clone(), offset)]);
        self.replace_if_changed(kind.file_name(), &line_checksum::add(&OffsetCheckpoint::render(&entries)))
    }

    /// Sets a checkpoint that is safe to lose. Inside a log, the write is deferred and shared with other partitions.
    pub(crate) fn stage_checkpoint(&self, kind: CheckpointKind, offset: Offset) -> Result<()> {
        self.stage_checkpoints(&[(kind, offset)])
    }

    /// Like [`Self::stage_checkpoint`], for checkpoints that may become durable in any order. In an unmanaged
    /// partition, they share one sync of the directory.
    pub(crate) fn stage_checkpoints(&self, offsets: &[(CheckpointKind, Offset)]) -> Result<()> {
        match &self.store {
            CheckpointStore::Unmanaged => {
                let written = offsets.iter().try_for_each(|&(kind, offset)| self.replace_own_checkpoint(kind, offset));
                // If the disk had room for only some of the files, those still become durable.
                self.sync_directory()?;
                written
            }
            CheckpointStore::Log { checkpoints } => {
                for &(kind, offset) in offsets {
                    checkpoints.stage(kind, &self.name, offset);
                }
                Ok(())
            }
        }
    }

    /// Makes a checkpoint durable if it was only staged.
    pub(crate) fn save_staged_checkpoint(&self, kind: CheckpointKind) -> Result<()> {
        match &self.store {
            CheckpointStore::Unmanaged => Ok(()),
            CheckpointStore::Log { checkpoints } => checkpoints.save_file(kind),
        }
    }

    /// Checkpoints the recovery point and the high watermark with [`Self::stage_checkpoint`].
    pub(crate) fn stage_progress(&self, recovery_point: Offset, high_watermark: Offset) -> Result<()> {
        self.stage_checkpoints(&[
            (CheckpointKind::RecoveryPoint, recovery_point),
            (CheckpointKind::HighWatermark, high_watermark),
        ])
    }

    /// Reads the leader epoch checkpoint. Returns `None` if it is missing or corrupt and must be rebuilt from the log.
    pub(crate) fn read_epochs(&self) -> Result<Option<Vec<(LeaderEpoch, Offset)>>> {
        let path = self.join(EPOCH_CHECKPOINT_FILE);
        match checkpoint::read_epochs(&*self.storage, &path) {
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn!(
                    self,
                    path = &path,
                    error = &reason,
                    "rebuilding corrupt leader epoch checkpoint from the log"
                );
                Ok(None)
            }
            other => other,
        }
    }

    pub(crate) fn write_epochs(&self, entries: &[(LeaderEpoch, Offset)]) -> Result<()> {
        let bytes = line_checksum::add(&checkpoint::render_epochs(entries));
        self.write_file(EPOCH_CHECKPOINT_FILE, &bytes)?;
        self.has_deferred_epochs.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the epochs of a partition that is closing. The caller must sync the directory before it records a clean
    /// shutdown.
    pub(crate) fn write_final_epochs(&self, entries: &[(LeaderEpoch, Offset)]) -> Result<()> {
        self.replace_if_changed(EPOCH_CHECKPOINT_FILE, &line_checksum::add(&checkpoint::render_epochs(entries)))?;
        self.has_deferred_epochs.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the epochs that recovery has determined. On a full disk, defers the write, which must then happen before
    /// the next append or clean shutdown. If the process stops first, the next recovery determines the epochs again.
    pub(crate) fn write_or_defer_epochs(&self, entries: &[(LeaderEpoch, Offset)]) -> Result<()> {
        let is_written = checkpoint::skip_if_disk_full(self.write_epochs(entries))?;
        self.has_deferred_epochs.store(!is_written, Ordering::Relaxed);
        Ok(())
    }

    /// Records that the epochs must be written before the next append or clean shutdown.
    pub(crate) fn defer_epochs(&self) {
        self.has_deferred_epochs.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn has_deferred_epochs(&self) -> bool {
        self.has_deferred_epochs.load(Ordering::Relaxed)
    }

    /// Reads the flags file, or returns `None` if it is missing.
    pub(crate) fn read_flags(&self) -> Result<Option<PartitionFlags>> {
        PartitionFlags::read(&*self.storage, &self.path)
    }

    /// Reads the flags file. A corrupt or missing one counts as [`PartitionFlags::UNKNOWN`].
    pub(crate) fn stored_flags(&self) -> Result<PartitionFlags> {
        let flags = PartitionFlags::read_or_unknown(&*self.storage, &self.path)?;
        Ok(flags.unwrap_or(PartitionFlags::UNKNOWN))
    }

    /// Replaces the flags, without changing whether `findings.taffrail` must exist.
    pub(crate) fn write_flags(&self, flags: PartitionFlags) -> Result<()> {
        let requires_findings = requires_findings_file(&*self.storage, &self.path)?;
        self.write_flags_file(flags, requires_findings)
    }

    fn write_flags_file(&self, flags: PartitionFlags, requires_findings: bool) -> Result<()> {
        let mut bytes = flags.to_bytes();
        if requires_findings {
            bytes[0] |= REQUIRES_FINDINGS_BIT;
        }
        if self.tier.requires_file() {
            bytes[0] |= REQUIRES_TIER_FILE_BIT;
        }
        self.write_file(FLAGS_FILE, &framed::frame(FLAGS_VERSION, &bytes))
    }

    pub(crate) fn read_topic_id(&self) -> Result<Option<TopicId>> {
        partition_metadata::read(&*self.storage, &self.join(partition_metadata::NAME))
    }

    /// Checks that the directory belongs to topic `id`, and writes the id if it is missing or corrupt.
    pub(crate) fn ensure_topic_id(&self, id: TopicId) -> Result<()> {
        let found = match self.read_topic_id() {
            // A replica does not restore a corrupt id, because its directory may be left over from a deleted topic with
            // the same name. The node checks for such a directory before it opens the replica.
            Err(error @ Error::CorruptFile { .. }) if self.kind != PartitionKind::Replica => {
                trace::warn!(self, error = &error, "restoring the topic id from the metadata");
                None
            }
            result => result?,
        };
        match found {
            None => self.write_topic_id(id),
            Some(found) if found == id => Ok(()),
            Some(found) if partition_metadata::is_corrupted_id(found, id) => {
                trace::warn!(self, "restoring the corrupt topic id from the metadata");
                self.write_topic_id(id)
            }
            Some(found) => {
                Err(Error::InconsistentTopicId { path: self.path.clone(), found: Some(found), expected: id })
            }
        }
    }

    pub(crate) fn write_topic_id(&self, id: TopicId) -> Result<()> {
        self.write_file(partition_metadata::NAME, partition_metadata::render(id).as_bytes())
    }

    fn parent_path(&self, name: &str) -> Option<PathBuf> {
        enclosing_log(&self.path).map(|parent| parent.join(name))
    }
}

impl trace::Subject for PartitionDir {
    fn event_fields(&self) -> trace::Fields<'_> {
        self.path.event_fields().node(self.node_id).partition(&self.name)
    }
}

/// Returns whether an entry of a partition's directory shows that the partition is tiered.
pub(crate) fn is_tier_file(entry: &DirEntry) -> bool {
    entry.name.starts_with("tier-") && is_own_file(entry)
}

/// Rejects the directory of a tiered partition if this build has no tiered storage.
pub(crate) fn check_tier_supported(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    if cfg!(feature = "tiering") { Ok(()) } else { check_not_tiered(directory, entries) }
}

/// Rejects the directory of a tiered partition, whose segments would pass for the whole log.
pub(crate) fn check_not_tiered(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    for entry in entries {
        if is_tier_file(entry) {
            let problem = if cfg!(feature = "tiering") { TierProblem::NoStore } else { TierProblem::FeatureDisabled };
            let detail = "the partition keeps records in the object store of its log";
            return Err(Error::local_tier(directory, problem, detail));
        }
    }
    Ok(())
}

/// Returns the parent of a partition's directory, unless the directory's name shows that it is not part of a log.
pub(crate) fn enclosing_log(directory: &Path) -> Option<&Path> {
    let name = directory.file_name()?.to_str()?;
    let is_partition_name = TopicPartition::from_directory_name(name).is_ok();
    if is_partition_name { parent_of(directory) } else { None }
}

/// Returns the partition's entry in its own checkpoint file. A sole entry is accepted under any name, because the
/// directory may have been renamed.
pub(crate) fn local_entry(entries: &SortedMap<TopicPartition, Offset>, name: &TopicPartition) -> Option<Offset> {
    let entry = if entries.len() == 1 { entries.values().next() } else { entries.get(name) };
    entry.copied()
}

/// Returns the offset in the name of a log, index or producer snapshot file.
pub(crate) fn file_base_offset(name: &str) -> Option<Offset> {
    [".log", ".index", ".timeindex", ".txnindex", ".snapshot"]
        .iter()
        .find_map(|suffix| SegmentFileName::parse_offset(name, suffix))
}

/// Returns whether an entry of a partition's directory is a file that Kafka or taffrail creates there. Any other entry
/// belongs to another program, and is never removed.
pub(crate) fn is_own_file(entry: &DirEntry) -> bool {
    const NAMES: [&str; 4] =
        [LOCK_FILE_NAME, EPOCH_CHECKPOINT_FILE, partition_metadata::NAME, clean_shutdown_file::NAME];
    if entry.is_directory {
        return false;
    }
    let name = entry.name.as_str();
    // Recovery and replication save the data that they remove as `<base>.cut-<position>` or `<file>.kept`.
    let is_set_aside = name.split_once('.').is_some_and(|(base, suffix)| {
        SegmentFileName::parse_offset(base, "").is_some() && (suffix.starts_with("cut-") || suffix.ends_with(".kept"))
    });
    NAMES.contains(&name)
        || CheckpointKind::ALL.iter().any(|kind| kind.file_name() == name)
        || name.trim_end_matches(".tmp").ends_with(".taffrail")
        || name.ends_with(".copy.deleted")
        || file_base_offset(name.trim_end_matches(".swap")).is_some()
        || SegmentFileName::parse_offset(name, PENDING_LOG_SUFFIX).is_some()
        || is_leftover(name)
        || is_set_aside
}

/// Returns whether `name` is a temporary file of Kafka or taffrail that is safe to delete.
///
/// ```text
/// <file>.deleted       deleted by Kafka (also .cleaned.deleted and .swap.deleted)
/// <file>.<n>.deleted   a deleted segment that was not unlinked yet
/// <file>.copy.deleted  a copy that was about to replace the file
/// <file>.cleaned       unfinished compaction output
/// <file>.tmp           a metadata file that was not renamed into place
/// write-probe.tmp      a test of whether the disk accepts writes again
/// ```
pub(crate) fn is_leftover(name: &str) -> bool {
    if name == PROBE_FILE_NAME {
        return true;
    }
    if let Some(rest) = name.strip_suffix(".deleted") {
        if file_base_offset(rest).is_some() {
            return true;
        }
        let Some((file, infix)) = rest.rsplit_once('.') else { return false };
        let is_number = !infix.is_empty() && infix.bytes().all(|byte| byte.is_ascii_digit());
        let is_known_infix = is_number || matches!(infix, "copy" | "cleaned" | "swap");
        return is_known_infix && file_base_offset(file).is_some();
    }
    if let Some(file) = name.strip_suffix(".tmp") {
        return is_written_atomically(file);
    }
    name.strip_suffix(".cleaned").is_some_and(|file| file_base_offset(file).is_some())
}

/// Returns whether the file called `name` is written as `<name>.tmp` and then renamed.
fn is_written_atomically(name: &str) -> bool {
    const NAMES: [&str; 8] = [
        clean_shutdown_file::NAME,
        inventory::FILE_NAME,
        EPOCH_CHECKPOINT_FILE,
        partition_metadata::NAME,
        FLAGS_FILE,
        FINDINGS_FILE,
        USER_METADATA_FILE,
        TXN_CHECKSUMS_FILE,
    ];
    NAMES.contains(&name)
        || CheckpointKind::ALL.iter().any(|kind| kind.file_name() == name)
        || SegmentFileName::parse_offset(name, ".snapshot").is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn flags_file_is_pinned() {
        let none = PartitionFlags::NONE;
        let each_bit = [
            ("01", PartitionFlags { has_gaps: true, ..none }),
            ("06", PartitionFlags { has_transactions: true, has_producers: true, ..none }),
            ("04", PartitionFlags { has_producers: true, ..none }),
            ("08", PartitionFlags { has_user_metadata: true, ..none }),
            ("40", PartitionFlags { has_unsynced_rolls: true, ..none }),
        ];
        for (bits, flags) in each_bit {
            let content = format!("{bits} ffffffff ffffffff 0000000000000000 0000000000000000");
            assert_eq!(flags.to_file(), frame(1, &content));
            assert_eq!(PartitionFlags::parse(&hex(&content)), flags);
        }
        assert_eq!([REQUIRES_FINDINGS_BIT, REQUIRES_TIER_FILE_BIT], [0x10, 0x20]);

        let content = "00 00000001 00000002 0000000000000003 0000000000000004";
        let flags = PartitionFlags::parse(&hex(content));
        assert_eq!(flags.highest_epoch, Some(LeaderEpoch(1)));
        assert_eq!(flags.replica.caught_up.map(|point| (point.epoch, point.offset)), Some((LeaderEpoch(2), Offset(3))));
        assert_eq!(flags.replica.tombstone_horizon, Offset(4));
        assert_eq!(flags.to_file(), frame(1, content));
    }
}
