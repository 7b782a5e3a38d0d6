//! Kafka's offset checkpoint files, shared by all partitions in a log directory.
//!
//! Each [`CheckpointKind`] has one file with one entry per partition, in the format of Kafka's `OffsetCheckpointFile`.
//!
//! [`OffsetCheckpoints::write`] sets an entry and rewrites the file durably. [`OffsetCheckpoints::stage`] only sets it
//! in memory, until the next write of that file or [`OffsetCheckpoints::save`]. Losing a staged entry is safe: a stale
//! recovery point or high watermark only causes work to be repeated after a restart.
//!
//! A checkpoint's lock is held while its file is written, so the file is always a consistent snapshot of the entries.
//! The calls to `write` that wait for the lock meanwhile share the next write of the file.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::inventory::Inventory;
use crate::error::{Error, Result};
use crate::segment::SegmentFileName;
use crate::storage::Storage;
use crate::storage::checkpoint::{
    MAX_CHECKPOINT_BYTES, OffsetCheckpoint, left_unchanged, line_checksum, parent_directory, read_all,
};
use crate::storage::directory::file_exists;
use crate::types::{Offset, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;
use crate::util::trace;

/// Identifies one of the offset checkpoint files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointKind {
    /// The offset below which everything is synced.
    RecoveryPoint,
    LogStart,
    HighWatermark,
    /// The offset below which the log has been compacted.
    Cleaner,
}

impl CheckpointKind {
    pub(crate) const ALL: [Self; 4] = [Self::RecoveryPoint, Self::LogStart, Self::HighWatermark, Self::Cleaner];

    /// Returns the file name that Kafka uses.
    pub(crate) const fn file_name(self) -> &'static str {
        match self {
            Self::RecoveryPoint => "recovery-point-offset-checkpoint",
            Self::LogStart => "log-start-offset-checkpoint",
            Self::HighWatermark => "replication-offset-checkpoint",
            Self::Cleaner => "cleaner-offset-checkpoint",
        }
    }

    /// Reads the checkpoint at `path`, or returns `None` if it is missing.
    ///
    /// As in Kafka, a corrupt file is ignored with a warning. So is a cleaner checkpoint with an unsupported version,
    /// since losing it only repeats compaction work.
    pub(crate) fn read(self, storage: &dyn Storage, path: &Path) -> Result<Option<SortedMap<TopicPartition, Offset>>> {
        self.ignore_if_invalid(path, self.read_verified(storage, path))
    }

    fn ignore_if_invalid<T>(self, path: &Path, result: Result<Option<T>>) -> Result<Option<T>> {
        match result {
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn!(path, error = &reason, "ignoring corrupt checkpoint");
                Ok(None)
            }
            Err(error @ Error::UnsupportedVersion { .. }) if self == Self::Cleaner => {
                trace::warn!(path, error = &error, "ignoring checkpoint");
                Ok(None)
            }
            other => other,
        }
    }

    /// Like [`Self::read`], but a corrupt file is an error.
    pub(crate) fn read_verified(
        self,
        storage: &dyn Storage,
        path: &Path,
    ) -> Result<Option<SortedMap<TopicPartition, Offset>>> {
        let Some(bytes) = read_all(storage, path, MAX_CHECKPOINT_BYTES)? else { return Ok(None) };
        let entries = OffsetCheckpoint::parse(&bytes).map_err(|error| error.with_path(path))?;
        if self == Self::LogStart
            && !line_checksum::is_present(&bytes)
            && let Some(&log_start) = entries.values().min()
            && contradicts_inventory(storage, parent_directory(path), log_start)?
        {
            return Err(Error::malformed_file(
                path.to_owned(),
                "the offset has no checksum, and the inventory has a lower one",
            ));
        }
        Ok(Some(entries))
    }
}

/// Returns whether `directory` is a partition that has evidently not deleted its records up to `log_start`: its
/// inventory (the stored list of segments) has a lower log start offset, and the first listed segment still exists.
///
/// Without a checksum, one flipped digit could turn a log start offset of 100 into 900, and make recovery delete the
/// records in between. A log's shared checkpoint never counts as contradicted, because a log has no inventory.
fn contradicts_inventory(storage: &dyn Storage, directory: &Path, log_start: Offset) -> Result<bool> {
    let inventory = Inventory::read(storage, directory)?;
    let Some(first) = inventory.first_base_offset() else { return Ok(false) };
    // An inventory that was retracted (rewritten before a truncation or a swap) has no log start offset to compare.
    if inventory.is_retracted_or_missing() || log_start <= inventory.log_start {
        return Ok(false);
    }
    file_exists(storage, &SegmentFileName::log(first).path_in(directory))
}

/// The checkpoint files of a log.
#[derive(Debug)]
pub(crate) struct OffsetCheckpoints {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    /// Whether the previous process shut the log down cleanly.
    pub(crate) clean_shutdown: bool,
    /// Indexed by [`CheckpointKind`], in the order of its variants.
    by_kind: [CheckpointState; 4],
    /// Partitions whose directory this process started to create but has not finished.
    creating: Mutex<SortedSet<TopicPartition>>,
    /// The replicas that have been opened since the log started. `clean_shutdown` no longer applies to them.
    opened: Mutex<SortedSet<TopicPartition>>,
    /// The partitions that were last closed in a state that needs recovery.
    closed_uncleanly: Mutex<SortedSet<TopicPartition>>,
}

#[derive(Debug, Default)]
struct CheckpointState {
    entries: Mutex<SortedMap<TopicPartition, Offset>>,
    /// The calls to `write` that wait for the lock of `entries`. No other lock is acquired while this one is held.
    queued: Mutex<Vec<Arc<QueuedWrite>>>,
    /// Whether the entries may differ from the file, apart from those of a `write` in progress. It changes only under
    /// the lock of `entries`. It is read without that lock, so that a roll does not wait for another partition's
    /// `write`.
    is_dirty: AtomicBool,
    /// Whether the file was corrupt when the log started.
    was_corrupt: bool,
}

#[derive(Debug)]
struct QueuedWrite {
    partition: TopicPartition,
    offset: Offset,
    result: OnceLock<Result<()>>,
}

impl CheckpointState {
    fn is_dirty(&self) -> bool {
        self.is_dirty.load(Ordering::Acquire)
    }

    fn set_dirty(&self, is_dirty: bool) {
        self.is_dirty.store(is_dirty, Ordering::Release);
    }
}

impl OffsetCheckpoints {
    /// Loads the checkpoint files. Missing and corrupt files are treated as empty.
    pub(crate) fn open(storage: Arc<dyn Storage>, directory: &Path, clean_shutdown: bool) -> Result<Self> {
        let read = |kind: CheckpointKind| read_state(&*storage, kind, &directory.join(kind.file_name()));
        // Every file is read before an error is returned.
        let recovery_point = read(CheckpointKind::RecoveryPoint);
        let log_start = read(CheckpointKind::LogStart);
        let high_watermark = read(CheckpointKind::HighWatermark);
        let cleaner = read(CheckpointKind::Cleaner);
        let by_kind = [recovery_point?, log_start?, high_watermark?, cleaner?];
        Ok(Self {
            storage,
            directory: directory.to_owned(),
            clean_shutdown,
            by_kind,
            creating: Mutex::default(),
            opened: Mutex::default(),
            closed_uncleanly: Mutex::default(),
        })
    }

    /// Replaces the checkpoint files in the directory `to` with the entries in `from` that satisfy `filter`.
    pub(crate) fn copy(
        storage: &dyn Storage,
        from: &Path,
        to: &Path,
        filter: &dyn Fn(&TopicPartition) -> bool,
    ) -> Result<()> {
        for kind in CheckpointKind::ALL {
            let mut entries = kind.read(storage, &from.join(kind.file_name()))?.unwrap_or_default();
            entries.retain(|partition, _| filter(partition));
            OffsetCheckpoint::write(storage, &to.join(kind.file_name()), &entries)?;
        }
        Ok(())
    }

    /// Returns the path of a checkpoint if it was corrupt when the log started.
    pub(crate) fn corrupt_file(&self, kind: CheckpointKind) -> Option<PathBuf> {
        self.state(kind).was_corrupt.then(|| self.directory.join(kind.file_name()))
    }

    /// Returns whether the partition can skip recovery.
    pub(crate) fn had_clean_shutdown(&self, partition: &TopicPartition) -> bool {
        self.clean_shutdown && !self.is_creating(partition) && !self.opened.lock().contains(partition)
    }

    pub(crate) fn forget_clean_shutdown(&self, partition: &TopicPartition) {
        self.opened.lock().insert(partition.clone());
    }

    pub(crate) fn is_creating(&self, partition: &TopicPartition) -> bool {
        self.creating.lock().contains(partition)
    }

    /// Marks the partition's directory as being created. Until that finishes, a later open cannot assume that the files
    /// in the directory are durable.
    pub(crate) fn begin_creation(&self, partition: &TopicPartition) {
        self.creating.lock().insert(partition.clone());
    }

    /// Records that all files in the partition's new directory are durable.
    pub(crate) fn finish_creation(&self, partition: &TopicPartition) {
        self.creating.lock().remove(partition);
    }

    /// Records whether a partition that is being closed needs recovery. This replaces the result of an earlier close.
    pub(crate) fn record_close(&self, partition: &TopicPartition, needs_recovery: bool) {
        let mut closed_uncleanly = self.closed_uncleanly.lock();
        if needs_recovery {
            closed_uncleanly.insert(partition.clone());
        } else {
            closed_uncleanly.remove(partition);
        }
    }

    /// Returns whether any partition has incomplete files, so that the shutdown must not be marked as clean.
    pub(crate) fn needs_recovery(&self) -> bool {
        !self.closed_uncleanly.lock().is_empty() || !self.creating.lock().is_empty()
    }

    /// Returns whether the partition has been checkpointed, and so must exist.
    pub(crate) fn contains(&self, partition: &TopicPartition) -> bool {
        self.get(CheckpointKind::RecoveryPoint, partition).is_some()
    }

    /// Durably adds a recovery point of zero for each of `partitions` that has none.
    pub(crate) fn add_partitions<'a>(&self, partitions: impl Iterator<Item = &'a TopicPartition>) -> Result<()> {
        let mut entries = self.state(CheckpointKind::RecoveryPoint).entries.lock();
        let count = entries.len();
        for partition in partitions {
            entries.entry(partition.clone()).or_default();
        }
        if entries.len() > count {
            self.write_file(CheckpointKind::RecoveryPoint, &entries)?;
        }
        Ok(())
    }

    fn state(&self, kind: CheckpointKind) -> &CheckpointState {
        &self.by_kind[kind as usize]
    }

    pub(crate) fn get(&self, kind: CheckpointKind, partition: &TopicPartition) -> Option<Offset> {
        self.state(kind).entries.lock().get(partition).copied()
    }

    /// Sets an entry in memory. The next write of the file persists it.
    pub(crate) fn stage(&self, kind: CheckpointKind, partition: &TopicPartition, offset: Offset) {
        let mut entries = self.state(kind).entries.lock();
        if entries.get(partition) != Some(&offset) {
            entries.insert(partition.clone(), offset);
            self.state(kind).set_dirty(true);
        }
    }

    /// Sets an entry and writes the file. On error the entry remains set in memory, and may or may not be on disk. The
    /// exception is a log start offset whose file is known to be unchanged: its previous entry is restored.
    pub(crate) fn write(&self, kind: CheckpointKind, partition: &TopicPartition, offset: Offset) -> Result<()> {
        let state = self.state(kind);
        let write = Arc::new(QueuedWrite { partition: partition.clone(), offset, result: OnceLock::new() });
        state.queued.lock().push(Arc::clone(&write));
        let mut entries = state.entries.lock();
        // A thread that held the lock in the meantime may have completed this write together with its own.
        let is_completed = write.result.get().is_some();
        if !is_completed {
            self.write_queued(kind, &mut entries);
        }
        let abandoned = Error::Internal { reason: "another thread panicked while it wrote a checkpoint" };
        write.result.get().cloned().unwrap_or(Err(abandoned))
    }

    /// Completes all queued writes, with at most one write of the file. The caller holds the lock of `entries`.
    fn write_queued(&self, kind: CheckpointKind, entries: &mut SortedMap<TopicPartition, Offset>) {
        let state = self.state(kind);
        let queued = std::mem::take(&mut *state.queued.lock());
        let mut changes = Vec::new();
        for write in queued {
            let previous = entries.get(&write.partition).copied();
            let is_already_in_file = previous == Some(write.offset) && !state.is_dirty();
            if is_already_in_file {
                write.result.get_or_init(|| Ok(()));
            } else {
                changes.push((write, previous));
            }
        }
        if changes.is_empty() {
            return;
        }
        for (write, _) in &changes {
            entries.insert(write.partition.clone(), write.offset);
        }
        let result = self.write_file(kind, entries);
        // A log start offset that stayed in memory would reach the disk with the next write of this file. It would then
        // delete records, although the caller was told that the deletion had failed.
        let must_restore = kind == CheckpointKind::LogStart && result.as_ref().is_err_and(left_unchanged);
        for (write, previous) in changes {
            if must_restore {
                match previous {
                    Some(previous) => entries.insert(write.partition.clone(), previous),
                    None => entries.remove(&write.partition),
                };
            }
            write.result.get_or_init(|| result.clone());
        }
    }

    /// Removes a deleted partition's entries in memory. The next write of each file persists the removal.
    pub(crate) fn remove(&self, partition: &TopicPartition) {
        self.opened.lock().remove(partition);
        self.closed_uncleanly.lock().remove(partition);
        self.creating.lock().remove(partition);
        for kind in CheckpointKind::ALL {
            let mut entries = self.state(kind).entries.lock();
            let removed = entries.remove(partition);
            if removed.is_some() {
                self.state(kind).set_dirty(true);
            }
        }
    }

    /// Removes the entries of all partitions that do not satisfy `filter`, in memory.
    pub(crate) fn retain(&self, filter: &dyn Fn(&TopicPartition) -> bool) {
        for kind in CheckpointKind::ALL {
            let mut entries = self.state(kind).entries.lock();
            let count = entries.len();
            entries.retain(|partition, _| filter(partition));
            if entries.len() < count {
                self.state(kind).set_dirty(true);
            }
        }
    }

    /// Writes all files that have unsaved changes.
    pub(crate) fn save(&self) -> Result<()> {
        for kind in CheckpointKind::ALL {
            self.save_file(kind)?;
        }
        Ok(())
    }

    /// Writes one file if it has unsaved changes.
    pub(crate) fn save_file(&self, kind: CheckpointKind) -> Result<()> {
        if !self.state(kind).is_dirty() {
            return Ok(());
        }
        let entries = self.state(kind).entries.lock();
        if self.state(kind).is_dirty() {
            self.write_file(kind, &entries)?;
        }
        Ok(())
    }

    /// The caller holds the lock of `entries`.
    fn write_file(&self, kind: CheckpointKind, entries: &SortedMap<TopicPartition, Offset>) -> Result<()> {
        let result = OffsetCheckpoint::write(&*self.storage, &self.directory.join(kind.file_name()), entries);
        self.state(kind).set_dirty(result.is_err());
        result
    }
}

fn read_state(storage: &dyn Storage, kind: CheckpointKind, path: &Path) -> Result<CheckpointState> {
    let result = kind.read_verified(storage, path);
    let was_corrupt = matches!(result, Err(Error::CorruptFile { .. }));
    let entries = kind.ignore_if_invalid(path, result)?.unwrap_or_default();
    Ok(CheckpointState {
        entries: Mutex::new(entries),
        queued: Mutex::default(),
        is_dirty: AtomicBool::new(was_corrupt),
        was_corrupt,
    })
}
