//! A storage and a clock that panic in one chosen call.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use taffrail::Timestamp;
use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::storage::{BootId, DirEntry, Fault, LockMode, MemoryStorage, Storage, StorageFile, StorageLock};

/// The calls that a [`Trap`] counts, and the moment at which one of them panics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Site {
    BeforeStorageCall,
    AfterStorageCall,
    /// After a sync that has failed, as in a storage that unwraps its errors.
    FailedSync,
    Clock,
}

/// Counts calls, and makes one of them panic.
#[derive(Debug)]
pub struct Trap {
    pub disk: MemoryStorage,
    pub site: Site,
    target: u64,
    calls: AtomicU64,
}

impl Trap {
    /// Creates a trap for the call with the zero-based number `target`.
    pub fn new(site: Site, target: u64) -> Arc<Self> {
        Arc::new(Self { disk: MemoryStorage::new(target), site, target, calls: AtomicU64::new(0) })
    }

    pub fn storage(self: &Arc<Self>) -> Arc<dyn Storage> {
        Arc::new(Trapped { inner: self.disk.shared(), trap: Arc::clone(self) })
    }

    pub fn clock(self: &Arc<Self>, inner: Arc<dyn Clock>) -> Arc<dyn Clock> {
        Arc::new(Trapped { inner, trap: Arc::clone(self) })
    }

    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }

    pub fn has_panicked(&self) -> bool {
        self.calls() > self.target
    }

    /// Counts a call at `site`, and returns whether it is the one that panics.
    fn count(&self, site: Site) -> bool {
        site == self.site && self.calls.fetch_add(1, Ordering::SeqCst) == self.target
    }

    fn pass(&self, site: Site) {
        if self.count(site) {
            panic_quietly();
        }
    }

    fn around<T>(&self, call: impl FnOnce() -> T) -> T {
        self.pass(Site::BeforeStorageCall);
        let output = call();
        self.pass(Site::AfterStorageCall);
        output
    }
}

/// Panics without calling the panic hook, which would print thousands of messages.
fn panic_quietly() -> ! {
    resume_unwind(Box::new("deliberate failure"))
}

#[derive(Debug)]
struct Trapped<T: ?Sized> {
    inner: Arc<T>,
    trap: Arc<Trap>,
}

impl Clock for Trapped<dyn Clock> {
    fn wall(&self) -> Timestamp {
        self.trap.pass(Site::Clock);
        self.inner.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        self.trap.pass(Site::Clock);
        self.inner.monotonic()
    }

    fn as_manual(&self) -> Option<&ManualClock> {
        self.inner.as_manual()
    }
}

impl Trapped<dyn Storage> {
    fn file(&self, open: impl FnOnce() -> io::Result<Arc<dyn StorageFile>>) -> io::Result<Arc<dyn StorageFile>> {
        let inner = self.trap.around(open)?;
        Ok(Arc::new(TrappedFile { inner, trap: Arc::clone(&self.trap) }))
    }
}

impl Storage for Trapped<dyn Storage> {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.file(|| self.inner.open(path, capacity))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.file(|| self.inner.open_read_only(path))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.file(|| self.inner.open_uncached(path))
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.file(|| self.inner.create(path, capacity))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.create_directory(path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.remove(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.remove_directory(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.rename(from, to))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.link(from, to))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.trap.around(|| self.inner.list(path))
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.trap.around(|| self.inner.modified(path))
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.trap.around(|| self.inner.set_modified(path, time))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.sync_directory(path))
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        self.trap.around(|| self.inner.lock(path, mode))
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        self.trap.around(|| self.inner.lock_subdirectory(path))
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.restrict_access(copy, source))
    }

    fn boot_id(&self) -> Option<BootId> {
        self.trap.around(|| self.inner.boot_id())
    }
}

#[derive(Debug)]
struct TrappedFile {
    inner: Arc<dyn StorageFile>,
    trap: Arc<Trap>,
}

impl StorageFile for TrappedFile {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        self.trap.around(|| self.inner.write(position, slices))
    }

    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.trap.around(|| self.inner.write_hint(position, bytes))
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        self.trap.around(|| self.inner.extend(len))
    }

    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        self.trap.around(|| self.inner.prepare_append(range))
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.trap.around(|| self.inner.read(range))
    }

    fn release_range(&self, range: Range<u64>) {
        self.trap.around(|| self.inner.release_range(range));
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.trap.around(|| self.inner.truncate(len))
    }

    fn unshare(&self) -> io::Result<()> {
        self.trap.around(|| self.inner.unshare())
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        self.trap.around(|| self.inner.rename(to))
    }

    fn sync(&self) -> io::Result<()> {
        if self.trap.count(Site::FailedSync) {
            let disk = &self.trap.disk;
            disk.fail_at(disk.operation_count(), Fault::SyncFailure);
            let _ = self.inner.sync();
            panic_quietly();
        }
        self.trap.around(|| self.inner.sync())
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.trap.around(|| self.inner.start_writeback(range));
    }

    fn len(&self) -> io::Result<u64> {
        self.trap.around(|| self.inner.len())
    }

    fn release(&self) {
        self.trap.around(|| self.inner.release());
    }
}

impl Drop for TrappedFile {
    fn drop(&mut self) {
        self.trap.pass(Site::BeforeStorageCall);
    }
}
