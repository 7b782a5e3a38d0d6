//! A partition's offset checkpoints, and the record of whether it was closed cleanly.
//!
//! An unmanaged partition keeps both in its own directory. Inside a log, they belong to the log's
//! [`OffsetCheckpoints`]. A local `.lock` shows that the partition was opened without a log. The partition's own files
//! then take precedence over the log's, and are removed once the log has saved their contents.

use std::path::PathBuf;
use std::sync::Arc;

use super::dir_files::DirFiles;
use super::file_names::enclosing_log;
use super::offset_checkpoints::{CheckpointKind, OffsetCheckpoints};
use crate::error::{Error, Result};
use crate::partition::kind::PartitionKind;
use crate::storage::checkpoint::{OffsetCheckpoint, clean_shutdown_file, line_checksum};
use crate::storage::directory::{LOCK_FILE_NAME, file_exists};
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedMap;

/// A partition's entries in the offset checkpoint files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckpointedOffsets {
    pub(crate) recovery_point: Option<Offset>,
    pub(crate) log_start: Option<Offset>,
    pub(crate) high_watermark: Option<Offset>,
    /// The offset below which the log has been compacted and may have gaps.
    pub(crate) cleaned_offset: Option<Offset>,
}

/// The owner of the offset checkpoints and the clean-shutdown file.
#[derive(Debug)]
pub(super) enum CheckpointOwner {
    /// The partition is unmanaged, and has files of its own.
    Partition,
    Log(Arc<OffsetCheckpoints>),
}

/// Who used the partition's directory before this open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PreviousUse {
    /// An unmanaged partition, whose `.lock` file is still there. This lasts until a log has saved that partition's
    /// offsets and removed its files.
    Unmanaged,
    /// A log, or nobody. The directory had no `.lock` file.
    LogOrNone,
}

/// Reads and writes one partition's checkpoints, wherever their owner keeps them.
#[derive(Debug)]
pub(crate) struct PartitionCheckpoints {
    files: Arc<DirFiles>,
    kind: PartitionKind,
    owner: CheckpointOwner,
    previous_use: PreviousUse,
}

impl PartitionCheckpoints {
    /// `had_lock_file` tells whether the directory had its own `.lock` file before this open.
    pub(super) fn new(files: &Arc<DirFiles>, kind: PartitionKind, owner: CheckpointOwner, had_lock_file: bool) -> Self {
        let previous_use = if had_lock_file { PreviousUse::Unmanaged } else { PreviousUse::LogOrNone };
        Self { files: Arc::clone(files), kind, owner, previous_use }
    }

    /// Returns whether this open found the files of an earlier, unmanaged open.
    pub(crate) const fn has_unmanaged_files(&self) -> bool {
        matches!(self.previous_use, PreviousUse::Unmanaged)
    }

    /// Removes the local checkpoints and then the lock file left by an unmanaged open. The log must have saved the
    /// offsets first.
    pub(crate) fn remove_unmanaged_files(&self) -> Result<()> {
        if !self.has_unmanaged_files() {
            return Ok(());
        }
        for kind in CheckpointKind::ALL {
            self.files.remove(kind.file_name())?;
        }
        self.files.sync_directory()?;
        self.files.remove(LOCK_FILE_NAME)?;
        self.files.sync_directory()
    }

    /// Tells the log that the partition's new directory is durable.
    pub(super) fn finish_creation(&self) {
        if let CheckpointOwner::Log(checkpoints) = &self.owner {
            checkpoints.finish_creation(&self.files.name);
        }
    }

    pub(crate) fn read_all(&self) -> Result<CheckpointedOffsets> {
        Ok(CheckpointedOffsets {
            recovery_point: self.read(CheckpointKind::RecoveryPoint)?,
            log_start: self.read(CheckpointKind::LogStart)?,
            high_watermark: self.read(CheckpointKind::HighWatermark)?,
            cleaned_offset: self.read(CheckpointKind::Cleaner)?,
        })
    }

    /// Reads an offset from the local checkpoint file, falling back to the parent's. A corrupt file counts as missing.
    fn read(&self, kind: CheckpointKind) -> Result<Option<Offset>> {
        let name = kind.file_name();
        if self.reads_own_files()
            && let Some(offsets) = kind.read(&*self.files.storage, &self.files.join(name))?
        {
            return Ok(local_entry(&offsets, &self.files.name));
        }
        match &self.owner {
            CheckpointOwner::Partition => {
                let Some(parent_path) = self.parent_path(name) else { return Ok(None) };
                let Some(offsets) = kind.read(&*self.files.storage, &parent_path)? else { return Ok(None) };
                Ok(offsets.get(&self.files.name).copied())
            }
            CheckpointOwner::Log(checkpoints) => Ok(checkpoints.get(kind, &self.files.name)),
        }
    }

    /// Returns those of the partition's own checkpoints that are corrupt.
    pub(crate) fn corrupt_own_files(&self) -> Vec<CheckpointKind> {
        let mut corrupt = Vec::new();
        if !self.reads_own_files() {
            return corrupt;
        }
        for kind in CheckpointKind::ALL {
            let path = self.files.join(kind.file_name());
            // `read_all` handles the other errors.
            if let Err(Error::CorruptFile { .. }) = kind.read_verified(&*self.files.storage, &path) {
                corrupt.push(kind);
            }
        }
        corrupt
    }

    /// Returns the path of a standalone log's shared log start checkpoint if it was corrupt. Without that checkpoint,
    /// records that were deleted may be readable again.
    ///
    /// Returns `None` for a replica, because its node would take the report for a loss of records.
    pub(crate) fn corrupt_shared_file(&self) -> Option<PathBuf> {
        match (&self.owner, self.kind) {
            (CheckpointOwner::Log(checkpoints), PartitionKind::Standalone) => {
                checkpoints.corrupt_file(CheckpointKind::LogStart)
            }
            _ => None,
        }
    }

    /// Sets a checkpoint durably.
    pub(crate) fn write(&self, kind: CheckpointKind, offset: Offset) -> Result<()> {
        match &self.owner {
            CheckpointOwner::Partition => {
                self.replace_own_file(kind, offset)?;
                self.files.sync_directory()
            }
            CheckpointOwner::Log(checkpoints) => checkpoints.write(kind, &self.files.name, offset),
        }
    }

    /// Sets a checkpoint of an unmanaged partition. The caller must sync the directory.
    fn replace_own_file(&self, kind: CheckpointKind, offset: Offset) -> Result<()> {
        let entries = SortedMap::from([(self.files.name.clone(), offset)]);
        self.files.replace_if_changed(kind.file_name(), &line_checksum::add(&OffsetCheckpoint::render(&entries)))
    }

    /// Sets a checkpoint that is safe to lose. Inside a log, the write is deferred and shared with other partitions.
    pub(crate) fn stage(&self, kind: CheckpointKind, offset: Offset) -> Result<()> {
        self.stage_all(&[(kind, offset)])
    }

    /// Like [`Self::stage`], for checkpoints that may become durable in any order. In an unmanaged partition, they
    /// share one sync of the directory.
    pub(crate) fn stage_all(&self, offsets: &[(CheckpointKind, Offset)]) -> Result<()> {
        match &self.owner {
            CheckpointOwner::Partition => {
                let written = offsets.iter().try_for_each(|&(kind, offset)| self.replace_own_file(kind, offset));
                // If the disk had room for only some of the files, those still become durable.
                self.files.sync_directory()?;
                written
            }
            CheckpointOwner::Log(checkpoints) => {
                for &(kind, offset) in offsets {
                    checkpoints.stage(kind, &self.files.name, offset);
                }
                Ok(())
            }
        }
    }

    /// Makes a checkpoint durable if it was only staged.
    pub(crate) fn save_staged(&self, kind: CheckpointKind) -> Result<()> {
        match &self.owner {
            CheckpointOwner::Partition => Ok(()),
            CheckpointOwner::Log(checkpoints) => checkpoints.save_file(kind),
        }
    }

    /// Checkpoints the recovery point and the high watermark with [`Self::stage`].
    pub(crate) fn stage_progress(&self, recovery_point: Offset, high_watermark: Offset) -> Result<()> {
        self.stage_all(&[
            (CheckpointKind::RecoveryPoint, recovery_point),
            (CheckpointKind::HighWatermark, high_watermark),
        ])
    }

    /// Returns whether the last shutdown was clean, and durably removes the local clean-shutdown file.
    pub(crate) fn take_clean_shutdown_file(&self) -> Result<bool> {
        let local_path = self.files.join(clean_shutdown_file::NAME);
        match (&self.owner, self.previous_use) {
            // A log's clean shutdown says nothing about a partition that was opened without it.
            (_, PreviousUse::Unmanaged) => clean_shutdown_file::remove(&*self.files.storage, &local_path),
            (CheckpointOwner::Log(checkpoints), PreviousUse::LogOrNone) => {
                Ok(checkpoints.had_clean_shutdown(&self.files.name))
            }
            (CheckpointOwner::Partition, PreviousUse::LogOrNone) => {
                // The partition is unmanaged now, but an enclosing log may have used it last. That log's file therefore
                // counts too.
                let parent_has_file = match self.parent_path(clean_shutdown_file::NAME) {
                    Some(path) => file_exists(&*self.files.storage, &path),
                    None => Ok(false),
                };
                let had_local_file = clean_shutdown_file::remove(&*self.files.storage, &local_path)?;
                // An error from the parent directory matters only if there was no local file.
                if had_local_file { Ok(true) } else { parent_has_file }
            }
        }
    }

    /// Returns whether the partition belongs to a log that was shut down cleanly.
    pub(crate) fn log_had_clean_shutdown(&self) -> bool {
        matches!(&self.owner, CheckpointOwner::Log(checkpoints) if checkpoints.clean_shutdown)
    }

    /// Makes any later open of this partition run recovery. The log's clean-shutdown file covers only the first open.
    pub(crate) fn forget_clean_shutdown(&self) {
        if let CheckpointOwner::Log(checkpoints) = &self.owner {
            checkpoints.forget_clean_shutdown(&self.files.name);
        }
    }

    /// Keeps the log from marking its shutdown as clean, until the partition is deleted or is closed cleanly.
    pub(crate) fn record_unclean_close(&self) {
        if let CheckpointOwner::Log(checkpoints) = &self.owner {
            checkpoints.record_close(&self.files.name, /* needs_recovery */ true);
        }
    }

    /// Writes the clean-shutdown file if unmanaged. A log writes its own after closing all partitions.
    pub(crate) fn record_clean_close(&self) -> Result<()> {
        match &self.owner {
            CheckpointOwner::Log(checkpoints) => {
                checkpoints.record_close(&self.files.name, /* needs_recovery */ false);
                Ok(())
            }
            CheckpointOwner::Partition => {
                // Everything else is durable, and only the existence of this file matters. It may therefore be torn.
                self.files
                    .write_unsynced(clean_shutdown_file::NAME, clean_shutdown_file::without_epoch().as_bytes())?;
                self.files.sync_directory()
            }
        }
    }

    fn parent_path(&self, name: &str) -> Option<PathBuf> {
        enclosing_log(&self.files.path).map(|parent| parent.join(name))
    }

    /// Returns whether checkpoints in the partition's own directory count.
    const fn reads_own_files(&self) -> bool {
        match (&self.owner, self.previous_use) {
            (CheckpointOwner::Partition, _) | (CheckpointOwner::Log(_), PreviousUse::Unmanaged) => true,
            (CheckpointOwner::Log(_), PreviousUse::LogOrNone) => false,
        }
    }
}

/// Returns the partition's entry in its own checkpoint file. A sole entry is accepted under any name, because the
/// directory may have been renamed.
pub(crate) fn local_entry(entries: &SortedMap<TopicPartition, Offset>, name: &TopicPartition) -> Option<Offset> {
    let entry = if entries.len() == 1 { entries.values().next() } else { entries.get(name) };
    entry.copied()
}
