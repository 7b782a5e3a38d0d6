//! Sets disk space aside for the writes that are needed to recover from a full disk.
//!
//! The reserve is a file of zeros, so other programs cannot take its space. All file operations of a node pass through
//! [`DiskReserve::storage`]. If one fails for lack of space, the reserve shrinks as far as the operation's [`Priority`]
//! allows, and the operation is retried.
//!
//! Each priority must leave a certain part of the reserve untouched. While the reserve is smaller than that part, files
//! of that priority cannot grow. Space that becomes free therefore goes to the reserve before it goes to new records.
//!
//! For example, the default reserve has 4 MiB. On a full disk, offset commits can shrink it to 256 KiB, and the
//! metadata log can use the rest. Appends to ordinary topics fail until the reserve is back at 4 MiB.
//!
//! `src/guide/design/full_disk.md` explains the design.

use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::directory::log_dir::METADATA_DIR;
use crate::error::{Error, Result, is_out_of_space};
use crate::metadata::state_machine::STATE_TOPIC;
use crate::metadata::state_machine::is_internal;
use crate::partition::journal;
use crate::storage::directory::PROBE_FILE_NAME;
use crate::storage::{BootId, DirEntry, FileStorage, LockMode, Storage, StorageFile, StorageLock};
use crate::types::Timestamp;
use crate::util::sync::Mutex;
use crate::util::{metrics, mutants, trace};

const FILE_NAME: &str = "reserve.taffrail";
/// The default size of the reserve. It leaves room to create both internal topics, which take about 1 MiB each.
pub(crate) const DEFAULT_RESERVE_BYTES: u64 = 4 << 20;
/// The number of bytes by which the reserve shrinks before the first retry of an operation. The amount doubles with
/// each further retry.
const FIRST_RELEASE_BYTES: u64 = 16 << 10;

/// Determines how much of the reserve an operation may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Priority {
    /// The records and directories of ordinary topics, indexes, preallocation and the journal use none of it.
    Low,
    /// Committed offsets, producer snapshots and compaction output may use all but a sixteenth.
    Medium,
    /// The state of transactions and the markers that end them may use all but a thirty-second, because an open
    /// transaction keeps its segment from being compacted or evicted.
    Transaction,
    /// The metadata log, checkpoints and directory entries may use all of it, because these writes are needed to open
    /// the log and to delete data.
    High,
}

impl Priority {
    /// Returns the priority of writes to a file, given its path within the log directory.
    fn of_file(path: &Path) -> Self {
        let directory = path.parent().unwrap_or(path);
        match path.extension().and_then(OsStr::to_str) {
            Some("index" | "timeindex") => Self::Low,
            Some("taffrail") if journal::FILE_NAMES.iter().any(|name| path.as_os_str() == *name) => Self::Low,
            // A file keeps its priority when it is renamed from `.log.pending` to `.log`.
            Some("log" | "pending") => Self::of_partition(directory),
            // A probe file tests whether records can be written to its directory, so it has the same priority as those
            // records.
            Some("tmp") if path.ends_with(PROBE_FILE_NAME) => Self::of_partition(directory),
            Some("tmp") if path.to_string_lossy().ends_with(".snapshot.tmp") => Self::Medium,
            // Checkpoints and other metadata files are written under a `.tmp` name, and then renamed.
            Some("tmp" | "txnindex") => Self::High,
            _ => Self::Medium,
        }
    }

    /// Returns the priority of the records in a partition's directory, whose name has the form `<topic>-<index>`.
    fn of_partition(directory: &Path) -> Self {
        match directory.to_str() {
            Some(METADATA_DIR) => Self::High,
            Some(name) => match name.rsplit_once('-') {
                Some((STATE_TOPIC, _)) => Self::Transaction,
                Some((topic, _)) if is_internal(topic) => Self::Medium,
                _ => Self::Low,
            },
            None => Self::Low,
        }
    }
}

/// The reserve file of a log directory.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    /// The configured size of the reserve.
    full_bytes: u64,
    /// The size of the file. It is assumed to be `full_bytes` until the file is first opened.
    bytes: AtomicU64,
    /// Held while resizing the file, and while retrying an operation, so that a refill cannot take the released space.
    resize_lock: Mutex<()>,
}

impl DiskReserve {
    /// Creates the reserve without performing I/O. The file is created by [`Self::refill`].
    pub(crate) fn new(storage: Arc<dyn Storage>, directory: &Path, full_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            storage,
            directory: directory.to_owned(),
            full_bytes,
            bytes: AtomicU64::new(full_bytes),
            resize_lock: Mutex::new(()),
        })
    }

    /// Returns a storage whose operations within the log directory use this reserve.
    pub(crate) fn storage(self: &Arc<Self>) -> Arc<dyn Storage> {
        Arc::new(ReservingStorage { inner: Arc::clone(&self.storage), reserve: Arc::clone(self) })
    }

    /// Returns the current size of the reserve.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns `true` if the reserve has its full size.
    pub(crate) fn is_complete(&self) -> bool {
        self.bytes() >= self.full_bytes
    }

    /// Brings the file as close to its full size as possible. The log directory must be locked.
    pub(crate) fn refill(&self) -> Result<()> {
        match self.try_refill() {
            Err(error) if !is_out_of_space(&error) => Err(Error::io("reserve disk space in", self.path(), error)),
            _ => Ok(()),
        }
    }

    fn try_refill(&self) -> io::Result<()> {
        let _guard = self.resize_lock.lock();
        let mut bytes = 0;
        let result = self.resize_file(&mut bytes);
        self.set_bytes(bytes);
        result
    }

    /// Resizes the file to its full size. Stores its last known size in `bytes`, even if the resizing fails.
    fn resize_file(&self, bytes: &mut u64) -> io::Result<()> {
        let file = match self.storage.open(&self.path(), 0) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if self.full_bytes == 0 {
                    return Ok(());
                }
                self.storage.create(&self.path(), 0)?
            }
            Err(error) => return Err(error),
        };
        // Shrinking a file that has other links would free no space.
        file.unshare()?;
        // A sparse file has the right length without occupying the space, so allocate it again from the start.
        if let Some(storage) = self.storage.as_file_storage()
            && storage.is_sparse(&self.path())?
        {
            file.truncate(0)?;
        }
        *bytes = file.len()?;
        if *bytes == self.full_bytes {
            return Ok(());
        }
        let resized =
            if *bytes < self.full_bytes { file.extend(self.full_bytes) } else { file.truncate(self.full_bytes) };
        // On a full disk, the file may have grown only partly.
        *bytes = file.len()?;
        resized?;
        file.sync()?;
        self.storage.sync_directory(&self.directory)
    }

    fn set_bytes(&self, bytes: u64) {
        let previous_bytes = self.bytes.swap(bytes, Ordering::Relaxed);
        let was_complete = previous_bytes >= self.full_bytes;
        metrics::DISK_RESERVE_BYTES.set(&[], metrics::to_f64(bytes));
        if was_complete && !self.is_complete() {
            trace::warn!(self.directory, "the disk reserve is in use; free disk space to resume appends");
        } else if !was_complete && self.is_complete() {
            trace::info!(self.directory, "restored the disk reserve");
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(FILE_NAME)
    }

    /// Returns the part of the reserve that operations of `priority` must leave.
    const fn min_bytes(&self, priority: Priority) -> u64 {
        match priority {
            Priority::Low => self.full_bytes,
            Priority::Medium => self.full_bytes / 16,
            Priority::Transaction => self.full_bytes / 32,
            Priority::High => 0,
        }
    }

    fn allows_growth(&self, priority: Priority) -> bool {
        self.bytes() >= self.min_bytes(priority)
    }

    /// Refills the reserve if it is smaller than `priority` requires. Fails if there is not enough space for that.
    fn prepare_growth(&self, priority: Priority) -> io::Result<()> {
        if self.allows_growth(priority) {
            return Ok(());
        }
        let refilled = self.try_refill();
        if let Err(error) = refilled
            && is_out_of_space(&error)
            && !self.allows_growth(priority)
        {
            let missing = self.min_bytes(priority).saturating_sub(self.bytes());
            let message = format!("{error}; free more than {missing} bytes to restore the log's disk reserve");
            return Err(io::Error::new(error.kind(), message));
        }
        Ok(())
    }

    /// Runs `operation`, and retries it with space from the reserve for as long as the disk is full.
    fn run<T>(&self, priority: Priority, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        self.retry(priority, operation, is_out_of_space)
    }

    /// Implements [`Self::run`] for any type of error.
    fn retry<T, E>(
        &self,
        priority: Priority,
        operation: impl Fn() -> std::result::Result<T, E>,
        is_disk_full: impl Fn(&E) -> bool,
    ) -> std::result::Result<T, E> {
        let mut result = operation();
        if priority == Priority::Low || !result.as_ref().is_err_and(&is_disk_full) {
            return result;
        }
        let _guard = self.resize_lock.lock();
        let mut bytes = FIRST_RELEASE_BYTES;
        while result.as_ref().is_err_and(&is_disk_full) {
            mutants::inject!(UNUSED_DISK_RESERVE, break);
            // If the reserve cannot shrink, the caller gets the error of the operation.
            let has_released = self.release(bytes, priority).unwrap_or(false);
            if !has_released {
                break;
            }
            result = operation();
            bytes = bytes.saturating_mul(2);
        }
        result
    }

    /// Runs an operation that restores acknowledged records. On a full disk, retries it with as much of the reserve as
    /// an internal topic may use, so the operation must be safe to repeat.
    pub(crate) fn run_recovery(&self, operation: impl Fn(&dyn Storage) -> Result<()>) -> Result<()> {
        self.retry(Priority::Medium, || operation(&*self.storage), Error::is_disk_full)
    }

    /// Shrinks the file by up to `bytes`. Returns `false` if nothing is left for `priority`.
    fn release(&self, bytes: u64, priority: Priority) -> io::Result<bool> {
        let file = self.storage.open(&self.path(), 0)?;
        let len = file.len()?;
        let available_bytes = len.saturating_sub(self.min_bytes(priority));
        let new_len = len - bytes.min(available_bytes);
        self.set_bytes(new_len);
        match file.truncate(new_len) {
            // A file system that has no room for metadata can still remove files.
            Err(error) if is_out_of_space(&error) => {
                self.storage.remove(&self.path())?;
                self.set_bytes(0);
            }
            result => result?,
        }
        Ok(new_len < len)
    }
}

/// A storage that applies a [`DiskReserve`] to the paths in the log directory.
#[derive(Debug)]
struct ReservingStorage {
    inner: Arc<dyn Storage>,
    reserve: Arc<DiskReserve>,
}

impl ReservingStorage {
    fn wrap(&self, path: &Path, inner: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        let Ok(path) = path.strip_prefix(&self.reserve.directory) else { return inner };
        Arc::new(ReservingFile { inner, reserve: Arc::clone(&self.reserve), priority: Priority::of_file(path) })
    }

    /// Returns the priority of adding a directory entry for a file. Paths outside the log directory get `Low`, so that
    /// they never use the reserve.
    fn entry_priority(&self, path: &Path) -> Priority {
        if path.starts_with(&self.reserve.directory) { Priority::High } else { Priority::Low }
    }
}

impl Storage for ReservingStorage {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.inner.open(path, capacity)?;
        Ok(self.wrap(path, file))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.open_read_only(path)
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.open_uncached(path)
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.reserve.run(self.entry_priority(path), || self.inner.create(path, capacity))?;
        Ok(self.wrap(path, file))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let Ok(name) = path.strip_prefix(&self.reserve.directory) else { return self.inner.create_directory(path) };
        let priority = Priority::of_partition(name);
        self.reserve.prepare_growth(priority)?;
        self.reserve.run(priority, || self.inner.create_directory(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.reserve.run(self.entry_priority(to), || self.inner.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_directory(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.link(from, to)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<DirEntry>> {
        self.inner.list(directory)
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.inner.modified(path)
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.inner.set_modified(path, time)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_directory(path)
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        self.inner.lock(path, mode)
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        self.inner.lock_subdirectory(path)
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        self.inner.restrict_access(copy, source)
    }

    fn boot_id(&self) -> Option<BootId> {
        self.inner.boot_id()
    }

    fn as_file_storage(&self) -> Option<&FileStorage> {
        self.inner.as_file_storage()
    }
}

/// A file in the log directory.
#[derive(Debug)]
struct ReservingFile {
    inner: Arc<dyn StorageFile>,
    reserve: Arc<DiskReserve>,
    priority: Priority,
}

impl ReservingFile {
    #[inline(never)]
    fn write_with_reserve(&self, priority: Priority, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        // The reserve is too small for this priority. Refill it first if the write makes the file longer.
        if !self.reserve.allows_growth(priority) {
            let end = slices.iter().fold(position, |end, slice| end.saturating_add(slice.len() as u64));
            if end > self.inner.len()? {
                self.reserve.prepare_growth(priority)?;
            }
        }
        self.reserve.run(priority, || self.inner.write(position, slices))
    }
}

impl StorageFile for ReservingFile {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        // Keep the common case a tail call. The CPU mispredicts function returns that follow a system call, so an extra
        // stack frame would slow down every append.
        if self.priority == Priority::Low && self.reserve.is_complete() {
            self.inner.write(position, slices)
        } else {
            self.write_with_reserve(self.priority, position, slices)
        }
    }

    fn write_reserved(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        // A partition writes transaction markers this way, whatever the priority of its other records.
        self.write_with_reserve(Priority::Transaction, position, slices)
    }

    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_hint(position, bytes)
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        // Extending a file is preallocation, which never uses the reserve, whatever the file's priority.
        self.reserve.prepare_growth(Priority::Low)?;
        self.inner.extend(len)
    }

    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        if self.reserve.is_complete() { self.inner.prepare_append(range) } else { None }
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        self.reserve.run(Priority::High, || self.inner.rename(to))
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.inner.read(range)
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.inner.start_writeback(range);
    }

    fn release_range(&self, range: Range<u64>) {
        self.inner.release_range(range);
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.reserve.run(Priority::Medium, || self.inner.truncate(len))
    }

    fn release(&self) {
        self.inner.release();
    }

    fn unshare(&self) -> io::Result<()> {
        self.reserve.run(self.priority, || self.inner.unshare())
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_segment_has_the_priority_of_its_partition() {
        for directory in ["orders-0", "__consumer_offsets-0", "__cluster_metadata-0"].map(Path::new) {
            let pending = directory.join("00000000000000000007.log.pending");
            assert!(Priority::of_file(&pending) == Priority::of_partition(directory), "{}", directory.display());
        }
    }
}
