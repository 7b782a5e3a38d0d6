//! The empty file `sync-failed.taffrail`, which makes the next recovery distrust unsynced data.
//!
//! After a failed fsync, later fsyncs do not cover earlier writes (assumption 4 in [`crate::storage`]), even in another
//! process. This empty file records such a failure. It is created when a partition is poisoned or fails to recover,
//! unless a shortage was the cause. It is removed once recovery has rewritten everything above the recovery point.
//! Creating the file needs no fsync, because a power loss also discards the cached writes that may not have reached the
//! disk. The file must not outlast a successful recovery: a replica that starts with this file reports that it may have
//! lost records.

use std::io;

use super::dir_files::DirFiles;
use super::file_names::SYNC_FAILED_FILE;
use crate::error::Result;
use crate::storage::directory::file_exists;
use crate::util::trace;

/// Creates the file that tells the next recovery that unsynced data may be lost. If the file cannot be created,
/// closing the partition tries again.
pub(crate) fn create(dir: &DirFiles) {
    if let Err(error) = dir.storage.create(&dir.join(SYNC_FAILED_FILE), 0)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        trace::warn!(dir, error = &error, "failed to create the sync failure marker");
    }
}

/// Returns whether a sync has failed since recovery last rewrote the unsynced data.
pub(crate) fn exists(dir: &DirFiles) -> Result<bool> {
    file_exists(&*dir.storage, &dir.join(SYNC_FAILED_FILE))
}

/// Removes `sync-failed.taffrail`. Everything above the recovery point must have been rewritten.
pub(crate) fn remove(dir: &DirFiles) -> Result<()> {
    dir.remove(SYNC_FAILED_FILE)
}
