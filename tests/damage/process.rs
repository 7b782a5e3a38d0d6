//! The storage of a process that can stop at any operation, also in the middle of a write.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use fastrand::Rng;
use parking_lot::Mutex;
use taffrail::storage::{BootId, DirEntry, FileStorage, LockMode, Storage, StorageFile, StorageLock};
use taffrail::{Log, Timestamp};

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Running,
    /// Completes this many changes to the disk. If the next one is a write, only `last_write_percent` of it happens.
    Stopping {
        changes: u32,
        last_write_percent: usize,
    },
    /// Stops at the next sync of a file that has several writes in flight.
    StoppingAtSync,
    Stopped,
}

#[derive(Clone, Debug)]
pub(crate) struct Process {
    inner: Arc<dyn Storage>,
    state: Arc<Mutex<State>>,
    /// A log that runs during the next sync, as its other threads would.
    pub(crate) runs_during_sync: Arc<Mutex<Option<Log>>>,
    boot: u32,
    /// The unit in which segments are preallocated, as `FileStorage` does on some systems. `None` leaves it to `inner`.
    preallocation: Option<u64>,
}

impl Process {
    pub(crate) fn new(inner: Arc<dyn Storage>, boot: u32, preallocation: Option<u64>) -> Self {
        let state = Arc::new(Mutex::new(State::Running));
        Self { inner, state, runs_during_sync: Arc::default(), boot, preallocation }
    }

    pub(crate) fn shared(&self) -> Arc<Self> {
        Arc::new(self.clone())
    }

    /// Makes the process stop at one of its next changes to the disk.
    pub(crate) fn stop_soon(&self, rng: &mut Rng) {
        if rng.u8(..3) == 0 {
            *self.state.lock() = State::StoppingAtSync;
            return;
        }
        let limit = rng.choice([4, 16, 64]).unwrap();
        *self.state.lock() = State::Stopping { changes: rng.u32(..limit), last_write_percent: rng.usize(..=100) };
    }

    pub(crate) fn stop(&self) {
        *self.state.lock() = State::Stopped;
    }

    pub(crate) fn has_stopped(&self) -> bool {
        *self.state.lock() == State::Stopped
    }

    fn begin_change(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        match &mut *state {
            State::Running | State::StoppingAtSync => {}
            State::Stopping { changes: 0, .. } | State::Stopped => {
                *state = State::Stopped;
                return Err(io::Error::other("the process has stopped"));
            }
            State::Stopping { changes, .. } => *changes -= 1,
        }
        Ok(())
    }

    fn wrap(&self, inner: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(File { inner, process: self.clone(), unsynced_writes: AtomicU32::new(0) })
    }
}

impl Storage for Process {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap(self.inner.open(path, capacity)?))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap(self.inner.open_read_only(path)?))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.wrap(self.inner.open_uncached(path)?))
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.begin_change()?;
        Ok(self.wrap(self.inner.create(path, capacity)?))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.begin_change()?;
        self.inner.create_directory(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.begin_change()?;
        self.inner.remove(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.begin_change()?;
        self.inner.remove_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.begin_change()?;
        self.inner.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.begin_change()?;
        self.inner.link(from, to)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.inner.list(path)
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.inner.modified(path)
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.begin_change()?;
        self.inner.set_modified(path, time)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.begin_change()?;
        self.inner.sync_directory(path)
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        self.begin_change()?;
        self.inner.lock(path, mode)
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        self.inner.lock_subdirectory(path)
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        self.inner.restrict_access(copy, source)
    }

    fn as_file_storage(&self) -> Option<&FileStorage> {
        self.inner.as_file_storage()
    }

    fn boot_id(&self) -> Option<BootId> {
        Some(BootId(format!("boot-{}", self.boot)))
    }
}

#[derive(Debug)]
struct File {
    inner: Arc<dyn StorageFile>,
    process: Process,
    unsynced_writes: AtomicU32,
}

impl StorageFile for File {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        let state = *self.process.state.lock();
        if let State::Stopping { changes: 0, last_write_percent } = state {
            let mut bytes = Vec::new();
            for slice in slices {
                bytes.extend_from_slice(slice);
            }
            bytes.truncate(bytes.len() * last_write_percent / 100);
            self.inner.write(position, &[IoSlice::new(&bytes)])?;
        }
        self.process.begin_change()?;
        self.unsynced_writes.fetch_add(1, Ordering::Relaxed);
        self.inner.write(position, slices)
    }

    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        if self.process.has_stopped() {
            return None;
        }
        let Some(unit) = self.process.preallocation else { return self.inner.prepare_append(range) };
        // A partial extension shows in the length.
        let _ = self.inner.extend(range.end.next_multiple_of(unit));
        self.inner.len().ok()
    }

    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.process.begin_change()?;
        self.inner.write_hint(position, bytes)
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        self.process.begin_change()?;
        self.inner.extend(len)
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.inner.read(range)
    }

    fn release_range(&self, range: Range<u64>) {
        self.inner.release_range(range);
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.process.begin_change()?;
        self.inner.truncate(len)
    }

    fn unshare(&self) -> io::Result<()> {
        self.process.begin_change()?;
        self.inner.unshare()
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        self.process.begin_change()?;
        self.inner.rename(to)
    }

    fn sync(&self) -> io::Result<()> {
        let concurrent = self.process.runs_during_sync.lock().take();
        if let Some(log) = concurrent {
            log.tick();
        }
        let writes = self.unsynced_writes.swap(0, Ordering::Relaxed);
        if writes > 1 && *self.process.state.lock() == State::StoppingAtSync {
            self.process.stop();
        }
        self.process.begin_change()?;
        self.inner.sync()
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.inner.start_writeback(range);
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn release(&self) {
        self.inner.release();
    }
}
