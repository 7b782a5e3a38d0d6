//! An in-memory storage that simulates crashes, torn writes and I/O errors.
//!
//! It implements the [disk model](super) exactly and guarantees nothing more:
//!
//! 1. The bytes and file length covered by a completed sync survive [`MemoryStorage::crash`].
//! 2. Each later change is independently kept, lost, or torn at any byte. If the length survives but the bytes do not,
//!    they read as zeros.
//! 3. Each directory change since the last directory sync may be lost. It survives only if all earlier changes to the
//!    same paths do. Renames are atomic. Syncing a file does not make its directory entry durable. A rename across
//!    directories is durable only after both directories are synced.
//! 4. After a failed sync, the unsynced bytes stay readable. Some may have reached the disk, and no later sync persists
//!    the rest unless they are rewritten. A later successful sync does persist lengths and directory entries.
//! 5. Writes are visible immediately, including to the next process ([`MemoryStorage::kill`]).
//!
//! The same seeds and sequence of operations always produce the same bytes. State is copy-on-write, so simulating a
//! crash copies little more than the unsynced data.

mod content;
mod crash_outcomes;
mod faults;
mod file;
#[cfg(feature = "internals")]
mod hooks;
mod inode;
mod machine;
mod namespace;
mod operations;
mod windows;

use std::fmt;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use self::faults::FaultRule;
pub use self::faults::{Fault, Operation, OperationKind};
use self::file::{MemoryFile, MemoryLock};
use self::inode::Inode;
use self::machine::SimulatedMachine;
use super::{BootId, DirEntry, LockMode, Storage, StorageFile, StorageLock, pending_removals};
use crate::types::Timestamp;
use crate::util::sync::Mutex;

/// An in-memory [`Storage`] for tests that simulates power loss, process kills and I/O errors.
///
/// Clones share the same simulated machine. Initially two directories exist: `/` and a separate root for relative
/// paths. Paths must be UTF-8 and must not contain `..`; `.` components are ignored.
///
/// # Examples
///
/// ```
/// use std::io::IoSlice;
/// use std::path::Path;
/// use taffrail::storage::{MemoryStorage, Storage, StorageFile};
///
/// # fn main() -> std::io::Result<()> {
/// let storage = MemoryStorage::new(7);
/// let file = storage.create(Path::new("/log"), 0)?;
/// storage.sync_directory(Path::new("/"))?;
/// file.write(0, &[IoSlice::new(b"synced ")])?;
/// file.sync()?;
/// file.write(7, &[IoSlice::new(b"or not")])?;
///
/// let recovered = storage.crash(1).contents("/log").expect("the directory was synced");
/// assert!(recovered.starts_with(b"synced ") && recovered.len() <= 13);
/// assert!(file.len().is_err());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct MemoryStorage {
    machine: Arc<Mutex<SimulatedMachine>>,
}

/// Construction, crashes and restarts.
impl MemoryStorage {
    /// Creates an empty storage. `seed` determines which bytes failed writes and syncs leave on disk.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let storage = Self::from_machine(SimulatedMachine::new(seed));
        if std::env::var_os("TAFFRAIL_WINDOWS_RULES").is_some_and(|value| value == "1") {
            storage.machine.lock().has_windows_rules = true;
        }
        storage
    }

    /// Returns a handle to the same storage as a trait object.
    #[must_use]
    pub fn shared(&self) -> Arc<dyn Storage> {
        Arc::new(self.clone())
    }

    /// Simulates a power loss and returns the storage as found after the reboot.
    ///
    /// The returned storage has a new boot id, no locks, no faults and an operation count of 0. All later operations on
    /// `self` and its files fail. `seed` determines which unsynced changes survive; call this again with other seeds to
    /// explore other outcomes of the same crash.
    #[must_use = "only the returned storage remains usable"]
    pub fn crash(&self, seed: u64) -> Self {
        Self::from_machine(self.machine.lock().crash(seed))
    }

    /// Simulates killing the process and returns the storage as the next process finds it.
    ///
    /// The returned storage has all written data, synced or not, the same boot id, no locks, no faults and an operation
    /// count of 0. All later operations on `self` and its files fail. If power has already been lost, the returned
    /// storage has no power either; use `crash` to reboot.
    #[must_use = "only the returned storage remains usable"]
    pub fn kill(&self) -> Self {
        Self::from_machine(self.machine.lock().kill())
    }

    /// Returns whether the process was killed through [`Self::kill_at`] or [`Self::kill`].
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.machine.lock().is_killed()
    }

    fn from_machine(machine: SimulatedMachine) -> Self {
        Self { machine: Arc::new(Mutex::new(machine)) }
    }
}

/// Fault injection. An *operation* is a call to a fallible method of [`Storage`] or [`StorageFile`]. Operations are
/// numbered from 0.
impl MemoryStorage {
    /// Returns the number of operations started so far, which is also the number of the next one.
    #[must_use]
    pub fn operation_count(&self) -> u64 {
        self.machine.lock().faults.operation_count
    }

    /// Calls `rule` for each operation, and fails the operation if `rule` returns an applicable fault. Calling the
    /// storage from `rule` deadlocks.
    pub fn fail_when(&self, rule: impl Fn(&Operation) -> Option<Fault> + Send + Sync + 'static) {
        self.add_rule(FaultRule::Custom(Arc::new(rule)));
    }

    /// Schedules a power loss at operation `number`, so that it and all later operations fail.
    ///
    /// An interrupted `write` or `extend` may partly reach the disk. Any other interrupted operation has no effect.
    pub fn crash_at(&self, number: u64) {
        self.machine.lock().faults.crash_at = Some(number);
    }

    /// Schedules a process kill before the first [mutating](OperationKind::is_mutating) operation from `number` onwards,
    /// so that it and all later operations fail. Continue with [`Self::kill`] or [`Self::crash`].
    pub fn kill_at(&self, number: u64) {
        self.machine.lock().faults.kill_at = Some(number);
    }

    /// Clears all faults, and any scheduled crash or kill.
    pub fn clear_faults(&self) {
        let faults = &mut self.machine.lock().faults;
        faults.rules.clear();
        faults.crash_at = None;
        faults.kill_at = None;
        faults.is_disk_full = false;
    }

    fn add_rule(&self, rule: FaultRule) {
        self.machine.lock().faults.rules.push(rule);
    }
}

/// Direct access to the simulated disk. These methods do not count as operations, and also work after a crash or kill.
impl MemoryStorage {
    /// Sets the size of the disk in bytes. Default: `None` (unlimited).
    ///
    /// Files and directories occupy whole blocks of 4 KiB. A write that does not fit writes what it can, and fails with
    /// [`io::ErrorKind::StorageFull`]. The capacity survives a crash, a kill and [`Self::clear_faults`].
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.machine.lock().capacity = bytes;
    }

    /// Returns the paths of all files, sorted.
    #[must_use]
    pub fn paths(&self) -> Vec<PathBuf> {
        let machine = self.machine.lock();
        let paths = machine.namespace.current().files().map(|(path, _)| PathBuf::from(path));
        paths.filter(|path| !pending_removals::is_pending_removal(path)).collect()
    }

    /// Returns a file's current contents, or `None` if it does not exist.
    #[must_use]
    pub fn contents(&self, path: impl AsRef<Path>) -> Option<Bytes> {
        let machine = self.machine.lock();
        let path = normalize_path(path.as_ref()).ok()?;
        let number = machine.lookup_file(&path).ok()?;
        let inode = machine.inode(number)?;
        Some(inode.content().read(0..u64::MAX))
    }

    /// Durably sets a file's contents, creating the file and its parent directories if necessary.
    ///
    /// # Errors
    ///
    /// Fails if `path` is a directory, has a file as an ancestor, is not UTF-8, or contains `..`.
    pub fn set_contents(&self, path: impl AsRef<Path>, bytes: &[u8]) -> io::Result<()> {
        let mut machine = self.machine.lock();
        let path = normalize_path(path.as_ref())?;
        machine.set_durable_contents(&Arc::from(path), bytes)
    }

    /// Flips a bit of the byte at `position`, in both the visible and the durable contents.
    ///
    /// Bit 0 is the least significant. Has no effect if `position` is past the end of the file.
    ///
    /// # Errors
    ///
    /// Fails if `path` is not an existing file.
    pub fn flip_bit(&self, path: impl AsRef<Path>, position: u64, bit: u8) -> io::Result<()> {
        self.update_inode(path.as_ref(), |inode| inode.flip_bit(position, bit))
    }

    fn update_inode(&self, path: &Path, update: impl FnOnce(&mut Inode)) -> io::Result<()> {
        let mut machine = self.machine.lock();
        let inode = machine.lookup_file(&normalize_path(path)?)?;
        update(machine.inode_mut(inode));
        Ok(())
    }
}

impl fmt::Debug for MemoryStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machine = self.machine.lock();
        f.debug_struct("MemoryStorage")
            .field("boot", &machine.boot_id().0)
            .field("operations", &machine.faults.operation_count)
            .finish_non_exhaustive()
    }
}

impl Storage for MemoryStorage {
    fn open(&self, path: &Path, _capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let handle = self.machine.lock().open(&normalize_path(path)?)?;
        Ok(Arc::new(MemoryFile::new(&self.machine, handle)))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        let handle = self.machine.lock().open(&normalize_path(path)?)?;
        Ok(Arc::new(MemoryFile::new(&self.machine, handle).uncached()))
    }

    fn create(&self, path: &Path, _capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let handle = self.machine.lock().create(&normalize_path(path)?)?;
        Ok(Arc::new(MemoryFile::new(&self.machine, handle)))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.machine.lock().create_directory(&normalize_path(path)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.machine.lock().remove(&normalize_path(path)?)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.machine.lock().remove_directory(&normalize_path(path)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.machine.lock().rename(&normalize_path(from)?, &normalize_path(to)?)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.machine.lock().link(&normalize_path(from)?, &normalize_path(to)?)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<DirEntry>> {
        self.machine.lock().list(&normalize_path(directory)?)
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.machine.lock().modified(&normalize_path(path)?)
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.machine.lock().set_modified(&normalize_path(path)?, time)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.machine.lock().sync_directory(&normalize_path(path)?)
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        let path = normalize_path(path)?;
        let mut machine = self.machine.lock();
        let directory = machine.lock(&path, mode)?;
        let file = machine.hold_lock_file(&path).map(|handle| MemoryFile::new(&self.machine, handle));
        Ok(Box::new(MemoryLock::new(&self.machine, directory, file)))
    }

    fn boot_id(&self) -> Option<BootId> {
        Some(self.machine.lock().boot_id())
    }
}

/// Joins the path's components with slashes, dropping `.` components and any trailing slash.
fn normalize_path(path: &Path) -> io::Result<String> {
    let invalid = || {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("unsupported path {}: must be UTF-8 without `..`", path.display()),
        )
    };
    let mut normalized = String::with_capacity(path.as_os_str().len());
    for component in path.components() {
        let part = match component {
            Component::RootDir => "/",
            Component::CurDir => continue,
            Component::Normal(part) => part.to_str().ok_or_else(invalid)?,
            Component::ParentDir | Component::Prefix(_) => return Err(invalid()),
        };
        if !matches!(normalized.as_bytes(), [] | [b'/']) {
            normalized.push('/');
        }
        normalized.push_str(part);
    }
    Ok(normalized)
}
