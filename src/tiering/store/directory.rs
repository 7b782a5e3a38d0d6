//! An object store in a directory.
//!
//! A write goes to a temporary file in `.staging`, which is synced and then renamed. The lock of that directory covers
//! only the check of the condition and the changes to directory entries. Reads take no lock.

use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, slice, thread};

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};

use super::{MAX_OBJECT_BYTES, OBJECT_TOO_LARGE, Object, ObjectStore, ObjectVersion, PutCondition, PutOutcome};
use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::error::{Error, Result, TierProblem};
use crate::storage::directory::if_exists;
use crate::storage::{FileStorage, LockMode, Storage};
use crate::util::random::Random;
use crate::util::sync::Mutex;

const STAGING_DIRECTORY: &str = ".staging";
const TEMPORARY_SUFFIX: &str = ".tmp";
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(1);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);
/// The age from which a temporary file counts as abandoned. If its writer is still running, that write fails.
const ABANDONED_AFTER_MILLIS: i64 = 3_600_000;
/// A listing enters no further directory once it has this many keys.
const KEYS_PER_LIST: usize = 1000;

/// An [`ObjectStore`] in a directory, for example on a large, slow disk.
///
/// Each object is a plain file whose path is its key, so a copy of a bucket is a valid store, and the other way round.
/// Any number of threads and processes can share the directory. To share it between hosts, the file system must support
/// `flock` and must not cache directory entries. A request blocks for as long as the file system does.
///
/// Reading needs no write permission. Writers remove the temporary files of crashed processes after an hour or two.
/// Symbolic links inside the directory are refused.
///
/// On Unix, only their owner can read new objects. To share them with a group on Linux, set the set-group-id bit of the
/// directory and its subdirectories (`chmod g+s`).
///
/// ```
/// use std::sync::Arc;
/// use taffrail::Log;
/// use taffrail::tiering::DirectoryStore;
///
/// # let archive = tempfile::tempdir()?;
/// # let data = tempfile::tempdir()?;
/// let store = DirectoryStore::open(archive.path())?;
/// let log = Log::builder(data.path()).object_store(Arc::new(store)).open()?;
/// # log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct DirectoryStore {
    storage: FileStorage,
    root: PathBuf,
    staging: PathBuf,
    /// Threads queue here, so that only one of them polls the lock of the staging directory.
    writer: Mutex<()>,
    next_cleanup: Mutex<MonotonicTime>,
}

impl DirectoryStore {
    /// Opens the store in the directory `path`, without writing to it.
    ///
    /// The store never creates this directory. If you choose one below the mount point of a disk, requests therefore
    /// fail while the disk is not mounted.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tier`] if the directory does not exist, and [`Error::Io`] if it cannot be read.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let root = path.as_ref().to_owned();
        let storage = FileStorage::private();
        if let Err(error) = storage.list(&root) {
            if error.kind() != ErrorKind::NotFound {
                return Err(Error::io("open the object store in", root, error));
            }
            let location = root.display().to_string();
            return Err(Error::Tier { location, problem: TierProblem::Missing, detail: missing_root().to_string() });
        }
        let staging = root.join(STAGING_DIRECTORY);
        Ok(Self { storage, root, staging, writer: Mutex::default(), next_cleanup: Mutex::default() })
    }

    fn check_root(&self) -> io::Result<()> {
        let modified = if_exists(self.storage.modified(&self.root))?;
        if modified.is_some() { Ok(()) } else { Err(missing_root()) }
    }

    /// Returns the path of a key or a prefix. Fails at a symbolic link, which could lead out of the store.
    fn path(&self, key: &str) -> io::Result<PathBuf> {
        let mut path = self.root.clone();
        for name in key.split_terminator('/') {
            path.push(name);
            let checked = self.storage.check_ordinary(&path);
            checked.map_err(|error| io::Error::new(error.kind(), format!("cannot use {}: {error}", path.display())))?;
        }
        Ok(path)
    }

    fn read(&self, key: &str, range: Range<u64>) -> io::Result<Option<Bytes>> {
        let Some(file) = if_exists(self.storage.open_read_only(&self.path(key)?))? else {
            // If the whole store is missing, as on a disk that is not mounted, the object may still exist.
            self.check_root()?;
            return Ok(None);
        };
        if if_exists(file.len())?.is_some_and(|len| len > MAX_OBJECT_BYTES) {
            return Err(io::Error::new(ErrorKind::InvalidData, OBJECT_TOO_LARGE));
        }
        if_exists(file.read(range))
    }

    /// Creates the staging directory. Once per [`CLEANUP_INTERVAL`], also removes what crashed writers have left.
    fn prepare_to_write(&self) -> io::Result<()> {
        self.check_root()?;
        self.storage.create_directory(&self.path(STAGING_DIRECTORY)?)?;
        let now = SystemClock.monotonic();
        let mut next_cleanup = self.next_cleanup.lock();
        if now < *next_cleanup {
            return Ok(());
        }
        *next_cleanup = now.after(CLEANUP_INTERVAL);
        drop(next_cleanup);
        self.remove_abandoned_files()?;
        self.remove_empty_directories()
    }

    /// Runs `change` while no other thread or process changes the store.
    fn with_lock<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let deadline = SystemClock.monotonic().after(LOCK_TIMEOUT);
        let _writer = self.writer.lock();
        loop {
            match self.storage.lock(&self.staging.join("lock"), LockMode::Exclusive) {
                Ok(_lock) => return change(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if SystemClock.monotonic() >= deadline {
                return Err(io::Error::new(ErrorKind::TimedOut, "another process keeps the directory locked"));
            }
            thread::sleep(LOCK_RETRY_DELAY);
        }
    }

    fn write_file(&self, path: &Path, parts: &[Bytes]) -> io::Result<()> {
        let slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let file = self.storage.create(path, 0)?;
        file.write(0, &slices)?;
        file.sync()
    }

    /// Makes `temporary` the object `key` if `condition` holds, and returns whether it did. Requires the lock.
    fn publish(&self, temporary: &Path, key: &str, condition: &PutCondition) -> io::Result<bool> {
        let path = self.path(key)?;
        let holds = match condition {
            PutCondition::Always => true,
            PutCondition::IfAbsent => if_exists(self.storage.modified(&path))?.is_none(),
            PutCondition::IfVersion(expected) => match self.read(key, 0..u64::MAX)? {
                Some(bytes) => version_of(&[bytes]) == *expected,
                None => false,
            },
        };
        if !holds {
            return Ok(false);
        }
        for parent in parents(key) {
            self.storage.create_directory(&self.root.join(parent))?;
        }
        self.storage.rename(temporary, &path)?;
        Ok(true)
    }

    /// Removes an object, and the directories that it leaves empty. Requires the lock.
    fn remove(&self, key: &str) -> io::Result<()> {
        if_exists(self.storage.remove(&self.path(key)?))?;
        for parent in parents(key).rev() {
            self.remove_if_empty(parent)?;
        }
        Ok(())
    }

    /// Requires the lock, because a writer may have just created the directory.
    fn remove_if_empty(&self, directory: &str) -> io::Result<()> {
        let Err(error) = self.storage.remove_directory(&self.root.join(directory)) else { return Ok(()) };
        match error.kind() {
            // `NotADirectory` means a symbolic link, and `ResourceBusy` means a mount point.
            ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::ResourceBusy => {
                Ok(())
            }
            _ => Err(error),
        }
    }

    /// Syncs every directory on the path to `key`, since the writer that created one may not have synced it yet.
    fn sync_parents(&self, key: &str) -> io::Result<()> {
        for parent in parents(key).rev() {
            if_exists(self.storage.sync_directory(&self.root.join(parent)))?;
        }
        self.storage.sync_directory(&self.root)
    }

    /// Returns the keys of the files in a directory and the prefixes of its subdirectories, in ascending order.
    fn children(&self, prefix: &str) -> io::Result<Vec<String>> {
        let entries = if_exists(self.storage.list(&self.path(prefix)?))?;
        let mut children = Vec::new();
        for entry in entries.unwrap_or_default() {
            if is_valid_name(&entry.name) {
                let separator = if entry.is_directory { "/" } else { "" };
                children.push(format!("{prefix}{}{separator}", entry.name));
            }
        }
        children.sort_unstable();
        Ok(children)
    }

    fn remove_abandoned_files(&self) -> io::Result<()> {
        let now = SystemClock.wall();
        for entry in self.storage.list(&self.staging)? {
            let path = self.staging.join(&entry.name);
            let Some(modified) = if_exists(self.storage.modified(&path))? else { continue };
            if entry.name.ends_with(TEMPORARY_SUFFIX) && now.0.saturating_sub(modified.0) >= ABANDONED_AFTER_MILLIS {
                if_exists(self.storage.remove(&path))?;
            }
        }
        Ok(())
    }

    /// Removes the directories of tiers and partitions that a crash has left empty, without listing any objects.
    fn remove_empty_directories(&self) -> io::Result<()> {
        for prefix in self.children("")? {
            let Some(tier) = prefix.strip_suffix('/') else { continue };
            if self.path(tier).is_err() {
                // An unrelated link must not prevent writes.
                continue;
            }
            for child in self.children(&prefix)? {
                if let Some(partition) = child.strip_suffix('/') {
                    self.with_lock(|| self.remove_if_empty(partition))?;
                }
            }
            self.with_lock(|| self.remove_if_empty(tier))?;
        }
        Ok(())
    }
}

impl ObjectStore for DirectoryStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        check_key(key)?;
        if let Some(range) = range {
            let bytes = self.read(key, range)?;
            return Ok(bytes.map(|bytes| Object::new(bytes, ObjectVersion::default())));
        }
        let Some(bytes) = self.read(key, 0..u64::MAX)? else { return Ok(None) };
        // Another writer's rename is visible before it is durable, so sync it before returning the object. A log
        // deletes local records once it has read a manifest that lists them, and a power loss must not undo that
        // manifest afterwards.
        if let Err(error) = self.sync_parents(key)
            && !is_read_only(&error)
        {
            return Err(error);
        }
        let version = version_of(slice::from_ref(&bytes));
        Ok(Some(Object::new(bytes, version)))
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        check_key(key)?;
        self.prepare_to_write()?;
        let id = u128::from_be_bytes(Random::from_system().uuid());
        let temporary = TemporaryFile {
            storage: &self.storage,
            path: self.staging.join(format!("{id:032x}-{}{TEMPORARY_SUFFIX}", std::process::id())),
        };
        self.write_file(&temporary.path, parts)?;
        let is_published = self.with_lock(|| self.publish(&temporary.path, key, condition))?;
        if !is_published {
            return Ok(PutOutcome::ConditionFailed);
        }
        self.sync_parents(key)?;
        let version = if *condition == PutCondition::Always { ObjectVersion::default() } else { version_of(parts) };
        Ok(PutOutcome::Written(version))
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        if !prefix.is_empty() {
            check_key(prefix.strip_suffix('/').ok_or_else(invalid_key)?)?;
        }
        let after = after.unwrap_or("");
        let mut keys = Vec::new();
        // This is a stack for a depth-first walk, with the lowest key on top.
        let mut pending = self.children(prefix)?;
        pending.reverse();
        // Stop only before entering a directory, even if that returns more than `KEYS_PER_LIST` keys. Otherwise, a
        // large directory would be read again for each further call.
        while let Some(child) = pending.pop() {
            let is_directory = child.ends_with('/');
            if !is_directory {
                if child.as_str() > after {
                    keys.push(child);
                }
                continue;
            }
            if keys.len() >= KEYS_PER_LIST {
                break;
            }
            // If `after` is `b/5`, the walk skips `a/`. It enters `b/`, which contains `after`, and also `c/`.
            let may_have_later_keys = after.starts_with(&child) || child.as_str() > after;
            if may_have_later_keys {
                pending.extend(self.children(&child)?.into_iter().rev());
            }
        }
        self.check_root()?;
        Ok(keys)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        for key in keys {
            check_key(key)?;
        }
        self.prepare_to_write()?;
        for siblings in keys.chunk_by(|a, b| parents(a).eq(parents(b))) {
            for key in siblings {
                self.with_lock(|| self.remove(key))?;
            }
            self.sync_parents(&siblings[0])?;
        }
        Ok(())
    }
}

impl fmt::Display for DirectoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.root.display())
    }
}

impl fmt::Debug for DirectoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectoryStore").field("root", &self.root).finish_non_exhaustive()
    }
}

/// A file that is removed when this is dropped, unless it has been renamed.
struct TemporaryFile<'a> {
    storage: &'a FileStorage,
    path: PathBuf,
}

impl Drop for TemporaryFile<'_> {
    fn drop(&mut self) {
        let _ = self.storage.remove(&self.path); // the next cleanup retries, and reports a failure
    }
}

/// Like an `ETag` of S3, a version is a checksum of the content.
fn version_of(parts: &[Bytes]) -> ObjectVersion {
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    for part in parts {
        digest.update(part);
    }
    ObjectVersion(format!("{:016x}", digest.finalize()))
}

/// Returns `a` and `a/b` for the key `a/b/c`.
fn parents(key: &str) -> impl DoubleEndedIterator<Item = &str> {
    key.match_indices('/').map(|(index, _)| &key[..index])
}

/// Rejects any key that could lead out of the store, or into its staging directory.
fn check_key(key: &str) -> io::Result<()> {
    if key.split('/').all(is_valid_name) { Ok(()) } else { Err(invalid_key()) }
}

fn is_valid_name(name: &str) -> bool {
    let has_valid_bytes = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'));
    has_valid_bytes && !name.is_empty() && !name.starts_with('.')
}

/// Returns whether a sync was rejected because this process cannot write to the store.
fn is_read_only(error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::InvalidInput => true,
        // Linux syncs a read-only mount without an error, unless a failure has made it read-only.
        ErrorKind::ReadOnlyFilesystem => !cfg!(target_os = "linux"),
        ErrorKind::PermissionDenied => cfg!(windows),
        _ => false,
    }
}

fn invalid_key() -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, "the key is invalid")
}

fn missing_root() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "the store's directory does not exist")
}
