//! A storage that records which operations are running, and whether one has failed.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;

use crate::error::is_out_of_space;
use crate::storage::directory::METADATA_DIR;
use crate::storage::{BootId, DirEntry, FileStorage, LockMode, Storage, StorageFile, StorageLock};
use crate::types::{Timestamp, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify, disk_waits};

/// Tracks the running and the failed operations of a [`MonitoredStorage`], on all threads.
///
/// The disk monitor calls `sample` periodically to detect an operation that hangs. Reading the clock for every
/// operation would be too slow, so running operations are only counted, in two *groups*. New operations join the newer
/// group, so the older group becomes empty unless an operation hangs. Whenever a sample finds the older group empty,
/// the groups swap roles.
///
/// Suppose that a write starts in group 0. The next sample finds group 1 empty, so new operations join group 1 from
/// then on. If the sample after that still finds group 0 in use, the write has run for a whole interval, and is
/// *blocked*.
///
/// Each replica has its own counters, so that the monitor can tell whether one replica hangs, or the whole disk.
#[derive(Debug, Default)]
pub(super) struct Activity {
    directory: PathBuf,
    /// The operations on the files that belong to no replica.
    shared: Arc<Running>,
    replicas: Mutex<SortedMap<TopicPartition, Arc<Running>>>,
    /// The index of the group that new operations join.
    newer_group: AtomicUsize,
    has_error: AtomicBool,
    /// Fires when `has_error` is set.
    pub(super) error_seen: Notify,
}

/// The number of running operations in each group.
type Running = [AtomicUsize; 2];

/// The operations of a replica that were in the older group at a sample.
#[derive(Debug)]
pub(super) struct BlockedOperations {
    running: Arc<Running>,
    group: usize,
}

impl BlockedOperations {
    pub(super) fn are_running(&self) -> bool {
        self.running[self.group].load(Ordering::Relaxed) > 0
    }
}

/// Whose operations have been running since before the previous sample.
pub(super) enum Blocked {
    Nothing,
    Replicas(Vec<(TopicPartition, BlockedOperations)>),
    /// The files that belong to no replica, and possibly replicas too.
    SharedFiles,
}

impl Activity {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), ..Self::default() }
    }

    /// Finds the blocked operations, except those of ignored replicas. Consecutive results other than
    /// [`Blocked::Nothing`] refer to the same operations. Only one task may call this.
    pub(super) fn sample(&self, is_ignored: impl Fn(&TopicPartition) -> bool) -> Blocked {
        let older_group = 1 - self.newer_group.load(Ordering::Relaxed);
        if self.shared[older_group].load(Ordering::Relaxed) > 0 {
            return Blocked::SharedFiles;
        }
        let mut replicas = self.replicas.lock();
        // Forget the replicas that have neither an open file nor an operation.
        replicas.retain(|_, running| Arc::strong_count(running) > 1);
        let mut blocked = Vec::new();
        for (name, running) in &*replicas {
            if running[older_group].load(Ordering::Relaxed) > 0 && !is_ignored(name) {
                blocked.push((name.clone(), BlockedOperations { running: Arc::clone(running), group: older_group }));
            }
        }
        if !blocked.is_empty() {
            return Blocked::Replicas(blocked);
        }
        // Swap the roles of the groups.
        self.newer_group.store(older_group, Ordering::Relaxed);
        Blocked::Nothing
    }

    /// Returns the counters for the operations on `path`.
    fn running_at(&self, path: &Path) -> Arc<Running> {
        match self.replica_at(path) {
            Some(name) => Arc::clone(self.replicas.lock().entry(name).or_default()),
            None => Arc::clone(&self.shared),
        }
    }

    fn replica_at(&self, path: &Path) -> Option<TopicPartition> {
        let name = path.strip_prefix(&self.directory).ok()?.iter().next()?.to_str()?;
        if name == METADATA_DIR { None } else { TopicPartition::from_directory_name(name).ok() }
    }

    /// Returns `true` if an operation has failed unexpectedly since the last [`Self::take_error`].
    pub(super) fn has_error(&self) -> bool {
        self.has_error.load(Ordering::Acquire)
    }

    pub(super) fn take_error(&self) -> bool {
        self.has_error.swap(false, Ordering::AcqRel)
    }

    #[inline]
    fn track<T>(&self, running: &Running, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let guard = self.start_operation(running);
        let result = operation();
        drop(guard);
        if let Err(error) = &result {
            self.on_error(error);
        }
        result
    }

    /// Counts an operation as running until the guard is dropped.
    fn start_operation<'a>(&self, running: &'a Running) -> RunningGuard<'a> {
        disk_waits::on_disk_call();
        let running = &running[self.newer_group.load(Ordering::Relaxed)];
        running.fetch_add(1, Ordering::Relaxed);
        RunningGuard(running)
    }

    /// Like [`Self::track`], for an operation whose target must exist. If it does not, the whole log directory may have
    /// been removed.
    #[inline]
    fn track_write<T>(&self, running: &Running, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let result = self.track(running, operation);
        if matches!(&result, Err(error) if error.kind() == io::ErrorKind::NotFound) {
            self.set_error();
        }
        result
    }

    #[cold]
    fn on_error(&self, error: &io::Error) {
        let is_routine = matches!(
            error.kind(),
            io::ErrorKind::NotFound
                | io::ErrorKind::AlreadyExists
                | io::ErrorKind::DirectoryNotEmpty
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::ResourceBusy
        );
        if !is_routine && !is_out_of_space(error) {
            self.set_error();
        }
    }

    #[cold]
    fn set_error(&self) {
        self.has_error.store(true, Ordering::Release);
        self.error_seen.notify();
    }
}

/// Stops counting an operation as running, even if it panics.
struct RunningGuard<'a>(&'a AtomicUsize);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Forwards every operation to another storage, and records it in an [`Activity`].
#[derive(Debug)]
pub(super) struct MonitoredStorage {
    pub(super) inner: Arc<dyn Storage>,
    pub(super) activity: Arc<Activity>,
}

impl MonitoredStorage {
    fn monitor(&self, path: &Path, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        let running = self.activity.running_at(path);
        Arc::new(MonitoredFile { inner: file, activity: Arc::clone(&self.activity), running })
    }

    fn track<T>(&self, path: &Path, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.activity.track(&self.activity.running_at(path), operation)
    }

    fn track_write<T>(&self, path: &Path, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.activity.track_write(&self.activity.running_at(path), operation)
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide that of the inner storage")]
impl Storage for MonitoredStorage {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.track(path, || self.inner.open(path, capacity))?;
        Ok(self.monitor(path, file))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.track(path, || self.inner.open_read_only(path))?;
        Ok(self.monitor(path, file))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.track(path, || self.inner.open_uncached(path))?;
        Ok(self.monitor(path, file))
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.track_write(path, || self.inner.create(path, capacity))?;
        Ok(self.monitor(path, file))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.track_write(path, || self.inner.create_directory(path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.track(path, || self.inner.remove(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.track(path, || self.inner.remove_directory(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.track(from, || self.inner.rename(from, to))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.track(from, || self.inner.link(from, to))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<DirEntry>> {
        self.track(directory, || self.inner.list(directory))
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.track(path, || self.inner.modified(path))
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.track(path, || self.inner.set_modified(path, time))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.track(path, || self.inner.sync_directory(path))
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        self.track(path, || self.inner.lock(path, mode))
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        self.track(path, || self.inner.lock_subdirectory(path))
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        self.track(copy, || self.inner.restrict_access(copy, source))
    }

    fn boot_id(&self) -> Option<BootId> {
        self.inner.boot_id()
    }

    fn as_file_storage(&self) -> Option<&FileStorage> {
        self.inner.as_file_storage()
    }
}

#[derive(Debug)]
struct MonitoredFile {
    inner: Arc<dyn StorageFile>,
    activity: Arc<Activity>,
    running: Arc<Running>,
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide that of the inner file")]
impl StorageFile for MonitoredFile {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        self.activity.track_write(&self.running, || self.inner.write(position, slices))
    }

    fn write_reserved(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        self.activity.track_write(&self.running, || self.inner.write_reserved(position, slices))
    }

    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.activity.track(&self.running, || self.inner.write_hint(position, bytes))
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        self.activity.track_write(&self.running, || self.inner.extend(len))
    }

    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        let _running = self.activity.start_operation(&self.running);
        self.inner.prepare_append(range)
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.activity.track(&self.running, || self.inner.read(range))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.activity.track(&self.running, || self.inner.truncate(len))
    }

    fn unshare(&self) -> io::Result<()> {
        self.activity.track(&self.running, || self.inner.unshare())
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        self.activity.track(&self.running, || self.inner.rename(to))
    }

    fn sync(&self) -> io::Result<()> {
        self.activity.track(&self.running, || self.inner.sync())
    }

    fn len(&self) -> io::Result<u64> {
        self.activity.track(&self.running, || self.inner.len())
    }

    fn is_empty(&self) -> io::Result<bool> {
        self.activity.track(&self.running, || self.inner.is_empty())
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.inner.start_writeback(range);
    }

    fn release_range(&self, range: Range<u64>) {
        self.inner.release_range(range);
    }

    fn release(&self) {
        self.inner.release();
    }
}
