//! Helpers that list, create, sync and lock directories, and attach the path to errors.

use std::io;
use std::path::Path;

use super::checkpoint::read_all;
use super::{DirEntry, LockMode, Storage, StorageFile, StorageLock};
use crate::error::{Error, Result};
use crate::trace;

/// The name of a directory's lock file, which holds the owner's process id.
pub(crate) const LOCK_FILE_NAME: &str = ".lock";
const MAX_LOCK_FILE_BYTES: u64 = 64;
/// The name of the file that [`probe_directory`] creates.
pub(crate) const PROBE_FILE_NAME: &str = "write-probe.tmp";

/// Returns the parent directory, which is `.` for a bare name. Returns `None` for the root and for `.` itself.
pub(crate) fn parent_of(directory: &Path) -> Option<&Path> {
    let parent = directory.parent().map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent });
    parent.filter(|parent| *parent != directory)
}

pub(crate) fn list(storage: &dyn Storage, directory: &Path) -> Result<Vec<DirEntry>> {
    storage.list(directory).map_err(|error| Error::io("list", directory, error))
}

pub(crate) fn sync_directory(storage: &dyn Storage, directory: &Path) -> Result<()> {
    storage.sync_directory(directory).map_err(|error| Error::io("sync", directory, error))
}

/// Checks that `directory` accepts writes: creates a file, passes it to `write`, and removes it again.
pub(crate) fn probe_directory(
    storage: &dyn Storage,
    directory: &Path,
    write: impl FnOnce(&dyn StorageFile) -> io::Result<()>,
) -> io::Result<()> {
    let path = directory.join(PROBE_FILE_NAME);
    let file = match storage.create(&path, 0) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            storage.remove(&path)?;
            storage.create(&path, 0)?
        }
        created => created?,
    };
    let written = write(&*file);
    drop(file);
    let removed = storage.remove(&path);
    written.and(removed)
}

pub(crate) fn acquire_lock(storage: &dyn Storage, path: &Path, mode: LockMode) -> Result<Box<dyn StorageLock>> {
    storage.lock(path, mode).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::Locked { path: path.to_owned(), owner: read_lock_owner(storage, path) },
        _ => Error::io("lock", path, error),
    })
}

/// Reads the holder's process id from a lock file.
fn read_lock_owner(storage: &dyn Storage, path: &Path) -> Option<u32> {
    let bytes = read_all(storage, path, MAX_LOCK_FILE_BYTES).ok()??;
    std::str::from_utf8(&bytes).ok()?.trim().parse().ok()
}

/// Lists a directory, durably creating it and its ancestors if missing. Never lists an ancestor, which may hold
/// thousands of partitions.
pub(crate) fn list_or_create(storage: &dyn Storage, directory: &Path) -> Result<Vec<DirEntry>> {
    match storage.list(directory) {
        Ok(entries) => return Ok(entries),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(Error::io("list", directory, error)),
    }
    create_with_parents(storage, directory)?;
    list(storage, directory)
}

/// Lists a directory, creating it if missing. The parent must exist and is not synced.
pub(crate) fn list_or_create_unsynced(storage: &dyn Storage, directory: &Path) -> Result<Vec<DirEntry>> {
    match storage.list(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            storage.create_directory(directory).map_err(|error| Error::io("create", directory, error))?;
            Ok(Vec::new())
        }
        result => result.map_err(|error| Error::io("list", directory, error)),
    }
}

/// Creates a directory and any missing ancestors, making each durable before creating the next.
fn create_with_parents(storage: &dyn Storage, directory: &Path) -> Result<()> {
    let parent = parent_of(directory);
    let created = match (storage.create_directory(directory), parent) {
        (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
            create_with_parents(storage, parent)?;
            storage.create_directory(directory)
        }
        (result, _) => result,
    };
    created.map_err(|error| Error::io("create", directory, error))?;
    parent.map_or(Ok(()), |parent| sync_if_permitted(storage, parent))
}

/// Syncs an ancestor directory, or logs a warning if permission is denied.
///
/// A directory with execute but no read permission can be traversed, but cannot be opened for fsync. A new entry in
/// such a directory can be lost on power failure until the file system writes it back.
fn sync_if_permitted(storage: &dyn Storage, directory: &Path) -> Result<()> {
    match storage.sync_directory(directory) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            trace::warn(
                directory,
                || "permission denied while syncing the directory; new entries in it may not be durable",
            );
            Ok(())
        }
        result => result.map_err(|error| Error::io("sync", directory, error)),
    }
}

/// Makes the path to `directory` durable. An earlier process may have been killed after creating one of the directories
/// on that path, but before syncing its parent.
pub(crate) fn sync_ancestors(storage: &dyn Storage, directory: &Path) -> Result<()> {
    let Some(parent) = parent_of(directory) else { return Ok(()) };
    sync_if_permitted(storage, parent)?;
    let ancestors = std::iter::successors(parent_of(parent), |path| parent_of(path));
    // Best effort: higher ancestors may be inaccessible, in which case their creator is responsible for them.
    ancestors.for_each(|path| drop(storage.sync_directory(path)));
    Ok(())
}
