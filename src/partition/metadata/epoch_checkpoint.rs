//! Kafka's `leader-epoch-checkpoint`, which stores the start offset of each leader epoch.

use std::sync::Arc;

use super::dir_files::DirFiles;
use super::file_names::EPOCH_CHECKPOINT_FILE;
use crate::error::{Error, Result};
use crate::storage::checkpoint::{self, line_checksum};
use crate::types::{LeaderEpoch, Offset};
use crate::util::sync::atomic::{AtomicBool, Ordering};
use crate::util::trace;

/// Reads and writes a partition's leader epoch checkpoint, and remembers whether a write is outstanding.
#[derive(Debug)]
pub(crate) struct EpochCheckpoint {
    files: Arc<DirFiles>,
    /// Set while the file lacks changes, because their write was deferred.
    is_outdated: AtomicBool,
}

impl EpochCheckpoint {
    pub(super) fn new(files: &Arc<DirFiles>) -> Self {
        Self { files: Arc::clone(files), is_outdated: AtomicBool::new(false) }
    }

    /// Reads the leader epoch checkpoint. Returns `None` if it is missing or corrupt and must be rebuilt from the log.
    pub(crate) fn read(&self) -> Result<Option<Vec<(LeaderEpoch, Offset)>>> {
        let path = self.files.join(EPOCH_CHECKPOINT_FILE);
        match checkpoint::read_epochs(&*self.files.storage, &path) {
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn!(
                    self.files,
                    path = &path,
                    error = &reason,
                    "rebuilding corrupt leader epoch checkpoint from the log"
                );
                Ok(None)
            }
            other => other,
        }
    }

    pub(crate) fn write(&self, entries: &[(LeaderEpoch, Offset)]) -> Result<()> {
        let bytes = line_checksum::add(&checkpoint::render_epochs(entries));
        self.files.write_file(EPOCH_CHECKPOINT_FILE, &bytes)?;
        self.is_outdated.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the epochs of a partition that is closing. The caller must sync the directory before it records a clean
    /// shutdown.
    pub(crate) fn write_final(&self, entries: &[(LeaderEpoch, Offset)]) -> Result<()> {
        self.files
            .replace_if_changed(EPOCH_CHECKPOINT_FILE, &line_checksum::add(&checkpoint::render_epochs(entries)))?;
        self.is_outdated.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the epochs that recovery has determined. On a full disk, defers the write, which must then happen before
    /// the next append or clean shutdown. If the process stops first, the next recovery determines the epochs again.
    pub(crate) fn write_or_defer(&self, entries: &[(LeaderEpoch, Offset)]) -> Result<()> {
        let is_written = checkpoint::skip_if_disk_full(self.write(entries))?;
        self.is_outdated.store(!is_written, Ordering::Relaxed);
        Ok(())
    }

    /// Records that the epochs must be written before the next append or clean shutdown.
    pub(crate) fn defer_write(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }

    /// Returns whether a deferred write is outstanding.
    #[inline]
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed)
    }
}
