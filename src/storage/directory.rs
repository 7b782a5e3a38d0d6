//! Helpers that list, create, remove, sync and lock directories, and restrict their permissions. They call a
//! [`Storage`], and attach the path to its errors.

use std::io;
use std::path::Path;

use super::checkpoint::{partition_metadata, read_all};
use super::unreadable::is_media_error;
use super::{DirEntry, LockMode, Storage, StorageFile, StorageLock};
use crate::error::{Error, LogDirProblem, Result, is_out_of_descriptors, is_out_of_space};

/// The name of a directory's lock file, which holds the owner's process id.
pub(crate) const LOCK_FILE_NAME: &str = ".lock";
/// Tells the next recovery of a partition that a sync has failed.
pub(crate) const SYNC_FAILED_FILE: &str = "sync-failed.taffrail";
/// The name of a file that every log directory has.
pub(crate) const META_PROPERTIES_FILE: &str = "meta.properties";
pub(crate) const NODE_STATE_FILE: &str = "node.taffrail";
pub(crate) const METADATA_DIR: &str = "__taffrail_metadata-0";
const MAX_LOCK_FILE_BYTES: u64 = 64;
/// The name of the file that [`probe_directory`] creates.
pub(crate) const PROBE_FILE_NAME: &str = "write-probe.tmp";

/// Returns the parent directory, which is `.` for a bare name. Returns `None` for the root and for `.` itself.
pub(crate) fn parent_of(directory: &Path) -> Option<&Path> {
    let mut parent = directory.parent()?;
    if parent.as_os_str().is_empty() {
        parent = Path::new(".");
    }
    if parent == directory {
        return None;
    }
    Some(parent)
}

pub(crate) fn list(storage: &dyn Storage, directory: &Path) -> Result<Vec<DirEntry>> {
    storage.list(directory).map_err(|error| Error::io("list", directory, error))
}

pub(crate) fn list_if_exists(storage: &dyn Storage, directory: &Path) -> Result<Option<Vec<DirEntry>>> {
    if_exists(storage.list(directory)).map_err(|error| Error::io("list", directory, error))
}

/// Lists a partition's directory. A missing directory counts as empty. A symbolic link without a target is an error
/// instead, because the records may still exist, for example on a disk that is not mounted.
pub(crate) fn list_partition(storage: &dyn Storage, directory: &Path) -> Result<Vec<DirEntry>> {
    if let Some(entries) = list_if_exists(storage, directory)? {
        return Ok(entries);
    }
    let Some(parent) = parent_of(directory) else { return Ok(Vec::new()) };
    let siblings = list_if_exists(storage, parent)?.unwrap_or_default();
    // A link without a target is listed as a file.
    if siblings.iter().any(|entry| !entry.is_directory && directory.ends_with(&entry.name)) {
        return Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::DanglingLink });
    }
    Ok(Vec::new())
}

pub(crate) fn sync_directory(storage: &dyn Storage, directory: &Path) -> Result<()> {
    storage.sync_directory(directory).map_err(|error| Error::io(Error::SYNC, directory, error))
}

/// Stores a value as the name of an empty file: renames the file `previous` to `name`, or creates the file `name` if
/// there is no previous one.
///
/// Unlike an overwrite, a rename cannot be torn and needs no free space. The caller must sync the directory.
pub(crate) fn store_in_name(storage: &dyn Storage, directory: &Path, previous: Option<&str>, name: &str) -> Result<()> {
    let path = directory.join(name);
    if let Some(from) = previous.map(|previous| directory.join(previous)) {
        if from == path {
            return Ok(());
        }
        match storage.rename(&from, &path) {
            // Another program has deleted the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result.map_err(|error| Error::io("rename", from, error)),
        }
    }
    storage.create(&path, 0).map(drop).map_err(|error| Error::io("create", path, error))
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
    // The file is removed even if the write failed, but the write's error takes precedence.
    written?;
    removed
}

pub(crate) fn acquire_lock(storage: &dyn Storage, path: &Path, mode: LockMode) -> Result<Box<dyn StorageLock>> {
    storage.lock(path, mode).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::Locked { path: path.to_owned(), owner: read_lock_owner(storage, path) },
        _ => Error::io("lock", path, error),
    })
}

/// Takes a shared lock on `directory` if it is a log directory, and otherwise returns `None`. Fails if the log is open.
pub(crate) fn lock_if_log(storage: &dyn Storage, directory: &Path) -> Result<Option<Box<dyn StorageLock>>> {
    let lock_file = directory.join(LOCK_FILE_NAME);
    let is_log =
        storage.modified(&lock_file).is_ok() || storage.modified(&directory.join(META_PROPERTIES_FILE)).is_ok();
    if !is_log {
        return Ok(None);
    }
    let lock = acquire_lock(storage, &lock_file, LockMode::Shared)?;
    Ok(Some(lock))
}

/// Returns `true` if a process is seen to hold the lock file at `path` exclusively. Unlike [`lock_if_log`], this takes
/// no lock, so it cannot make a start fail. It can miss a holder, for example one in another container.
#[cfg(feature = "tools")]
pub(crate) fn is_seen_locked(storage: &dyn Storage, path: &Path) -> bool {
    let Some(owner) = read_lock_owner(storage, path) else { return false };
    storage.as_file_storage().is_some() && is_in_lock_table(path, owner)
}

/// Searches the kernel's table, whose lines look like `1: FLOCK  ADVISORY  WRITE 4711 08:01:1234 0 EOF`. The device
/// number is ignored, because some file systems report another one to `stat`.
#[cfg(all(feature = "tools", target_os = "linux"))]
fn is_in_lock_table(path: &Path, owner: u32) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    let (Ok(file), Ok(table)) = (std::fs::metadata(path), std::fs::read_to_string("/proc/locks")) else { return false };
    let (owner, inode) = (owner.to_string(), format!(":{}", file.ino()));
    table.lines().any(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        matches!(fields[..], [_, "FLOCK", _, "WRITE", process, id, ..] if process == owner && id.ends_with(&inode))
    })
}

#[cfg(all(feature = "tools", not(target_os = "linux")))]
const fn is_in_lock_table(_path: &Path, _owner: u32) -> bool {
    false
}

/// Locks the directory of a partition that is opened on its own. Fails if a log has it open, even if `directory` is a
/// symbolic link from outside that log.
pub(crate) fn lock_unmanaged_partition(
    storage: &dyn Storage,
    directory: &Path,
    entries: &[DirEntry],
) -> Result<Box<dyn StorageLock>> {
    let contains = |name: &str| entries.iter().any(|entry| entry.name == name);
    // Only a partition that was opened on its own has a lock file. A log removes that file when it takes over.
    let is_from_log = contains(partition_metadata::NAME) && !contains(LOCK_FILE_NAME);
    // Use `..` instead of `parent_of`. If `directory` is a symbolic link, the operating system follows it first, so
    // `..` is the log that really contains the partition.
    // The lock on the log only checks that the log is not open, and is released on return.
    let _log_lock = if is_from_log { lock_if_log(storage, &directory.join(".."))? } else { None };
    acquire_lock(storage, &directory.join(LOCK_FILE_NAME), LockMode::Exclusive)
}

/// Keeps `directory` from being opened as a partition, without creating a file. Fails if it is open already, on its
/// own or in a log.
pub(crate) fn lock_out_partition(storage: &dyn Storage, directory: &Path) -> Result<Vec<Box<dyn StorageLock>>> {
    let mut locks = vec![acquire_lock(storage, &directory.join(LOCK_FILE_NAME), LockMode::Shared)?];
    // A log that is short of descriptors does not keep a lock on each partition, so lock the log's directory too.
    let is_from_log = storage.modified(&directory.join(partition_metadata::NAME)).is_ok();
    if is_from_log && let Some(parent) = parent_of(directory) {
        locks.extend(lock_if_log(storage, parent)?);
    }
    Ok(locks)
}

/// Locks the directory of a partition for the log that contains it.
pub(crate) fn lock_partition_in_log(storage: &dyn Storage, directory: &Path) -> Result<Option<Box<dyn StorageLock>>> {
    storage.lock_subdirectory(directory).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::Locked { path: directory.to_owned(), owner: None },
        _ => Error::io("lock", directory, error),
    })
}

/// Makes `copy` no more readable than `source`. Call this before writing to it.
pub(crate) fn restrict_access(storage: &dyn Storage, copy: &Path, source: &Path) -> Result<()> {
    // A source that does not exist has nothing to protect.
    ignore_not_found(storage.restrict_access(copy, source))
        .map_err(|error| Error::io("restrict the permissions of", copy, error))
}

/// Like [`restrict_access`], for a source whose permissions are unknown.
#[cfg(feature = "tiering")]
pub(crate) fn restrict_as_private(storage: &dyn Storage, copy: &Path) -> Result<()> {
    let Some(files) = storage.as_file_storage() else { return Ok(()) };
    files.restrict(copy, None).map_err(|error| Error::io("restrict the permissions of", copy, error))
}

/// Denies everyone but the owner access to a directory and its files. Returns whether that changed the directory.
pub(crate) fn make_private(storage: &dyn Storage, directory: &Path) -> Result<bool> {
    let Some(files) = storage.as_file_storage() else { return Ok(false) };
    files.make_private(directory).map_err(|error| Error::io("restrict the permissions of", directory, error))
}

/// Removes a directory that the log no longer needs. Keeps it if it has the files of other programs, or is a symbolic
/// link or a mount point.
pub(crate) fn remove_if_unused(storage: &dyn Storage, directory: &Path) -> Result<()> {
    let Err(error) = storage.remove_directory(directory) else { return Ok(()) };
    match error.kind() {
        io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::NotADirectory | io::ErrorKind::ResourceBusy => Ok(()),
        _ => Err(Error::io("remove", directory, error)),
    }
}

/// Reads the holder's process id from a lock file.
fn read_lock_owner(storage: &dyn Storage, path: &Path) -> Option<u32> {
    let Ok(Some(bytes)) = read_all(storage, path, MAX_LOCK_FILE_BYTES) else { return None };
    let text = std::str::from_utf8(&bytes).ok()?;
    text.trim().parse().ok()
}

/// Lists a directory, durably creating it and its ancestors if missing. Never lists an ancestor, which may hold
/// thousands of partitions.
pub(crate) fn list_or_create(storage: &dyn Storage, directory: &Path) -> Result<Vec<DirEntry>> {
    if let Some(entries) = list_if_exists(storage, directory)? {
        return Ok(entries);
    }
    create_with_parents(storage, directory)?;
    list(storage, directory)
}

/// Lists a directory, creating it if missing. The parent must exist and is not synced.
pub(crate) fn list_or_create_unsynced(storage: &dyn Storage, directory: &Path) -> Result<Vec<DirEntry>> {
    if let Some(entries) = list_if_exists(storage, directory)? {
        return Ok(entries);
    }
    storage.create_directory(directory).map_err(|error| Error::io("create", directory, error))?;
    Ok(Vec::new())
}

/// Creates a directory and any missing ancestors, making each durable before creating the next.
fn create_with_parents(storage: &dyn Storage, directory: &Path) -> Result<()> {
    let parent = parent_of(directory);
    let mut created = storage.create_directory(directory);
    let is_parent_missing = created.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    if is_parent_missing && let Some(parent) = parent {
        create_with_parents(storage, parent)?;
        created = storage.create_directory(directory);
    }
    created.map_err(|error| Error::io("create", directory, error))?;
    sync_parent(storage, directory)
}

/// Makes the entry of `directory` in its parent durable.
fn sync_parent(storage: &dyn Storage, directory: &Path) -> Result<()> {
    let Some(parent) = parent_of(directory) else { return Ok(()) };
    let mut result = storage.sync_directory(parent);
    // A directory with execute but no read permission can be traversed, but cannot be opened for fsync.
    let is_denied = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    if is_denied && let Some(files) = storage.as_file_storage() {
        result = files.sync_file_system(directory);
    }
    result.map_err(|error| Error::io(Error::SYNC, parent, error))
}

/// Makes the path to `directory` durable. An earlier process may have been killed after creating one of the directories
/// on that path, but before syncing its parent.
pub(crate) fn sync_ancestors(storage: &dyn Storage, directory: &Path) -> Result<()> {
    let Some(parent) = parent_of(directory) else { return Ok(()) };
    sync_parent(storage, directory)?;
    let mut current = parent;
    while let Some(ancestor) = parent_of(current) {
        // Report only a failing disk, or a lack of space or descriptors. A higher ancestor may also be inaccessible or
        // support no sync. Whoever created the entry in it is then responsible for making that entry durable.
        let synced = storage.sync_directory(ancestor);
        if let Err(error) = synced
            && (is_media_error(&error) || is_out_of_space(&error) || is_out_of_descriptors(&error))
        {
            return Err(Error::io(Error::SYNC, ancestor, error));
        }
        current = ancestor;
    }
    Ok(())
}

/// Returns `None` for a missing file.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Treats a missing file as success.
pub(crate) fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Removes a file. The caller must sync the directory.
pub(crate) fn remove(storage: &dyn Storage, path: &Path) -> Result<()> {
    storage.remove(path).map_err(|error| Error::io("remove", path, error))
}

/// Removes a file if it exists. The caller must sync the directory.
pub(crate) fn remove_if_exists(storage: &dyn Storage, path: &Path) -> Result<()> {
    ignore_not_found(storage.remove(path)).map_err(|error| Error::io("remove", path, error))
}

/// Returns whether a file exists. Errors other than `NotFound` are returned, so that a failing disk is not mistaken for
/// a missing file.
pub(crate) fn file_exists(storage: &dyn Storage, path: &Path) -> Result<bool> {
    let modified = if_exists(storage.modified(path)).map_err(|error| Error::io("look for", path, error))?;
    Ok(modified.is_some())
}
