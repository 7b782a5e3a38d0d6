//! The empty file `sync-failed.taffrail`, which makes the next recovery distrust unsynced data.
//!
//! After a failed fsync, later fsyncs do not cover earlier writes (assumption 4 in [`crate::storage`]), even in another
//! process. Those writes can still be read from the page cache, although they may never reach the disk.
//!
//! The file is created when a partition is poisoned or fails to recover, unless the cause was a lack of file
//! descriptors or memory. Creating it needs no fsync: a power loss that removes the file also empties the page cache,
//! so recovery then reads what the disk really has.
//!
//! The file is removed once recovery has rewritten everything above the recovery point. It must not outlast a
//! successful recovery, because a replica that starts with this file reports that it may have lost records.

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
