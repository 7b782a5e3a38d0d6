//! A storage that catches the panics of the application's storage.
//!
//! A call that has panicked returns an error. Unlike an ordinary error, this one promises nothing about the call's
//! effect: a rename may have happened, for example. If the caller then cleaned up as after a failed rename, it could
//! destroy data. Every later call that would change a file therefore fails too. The files stay as if the process had
//! been killed at that moment, and the next open recovers them.

use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::{PANICKED, PanicGuard};
use crate::storage::directory::SYNC_FAILED_FILE;
use crate::storage::{BootId, DirEntry, FileStorage, LockMode, Storage, StorageFile, StorageLock};
use crate::types::Timestamp;

/// Makes a call, and turns its panic into an error.
#[inline]
fn call<T>(guard: &PanicGuard, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    guard.catch(operation).unwrap_or_else(|_| Err(panic_error()))
}

/// Like [`call`], for an operation that changes files. Fails without making the call if there has been a panic.
#[inline]
fn change<T>(guard: &PanicGuard, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    check_no_panic(guard)?;
    call(guard, operation)
}

#[inline]
fn check_no_panic(guard: &PanicGuard) -> io::Result<()> {
    if guard.has_panicked() { Err(panic_error()) } else { Ok(()) }
}

/// Uses the kind `ReadOnlyFilesystem`, because callers neither retry it nor mistake it for a bad block or a missing
/// file.
#[cold]
fn panic_error() -> io::Error {
    io::Error::new(io::ErrorKind::ReadOnlyFilesystem, PANICKED)
}

pub(super) struct GuardedStorage {
    inner: Arc<dyn Storage>,
    guard: Arc<PanicGuard>,
}

impl GuardedStorage {
    pub(super) const fn new(inner: Arc<dyn Storage>, guard: Arc<PanicGuard>) -> Self {
        Self { inner, guard }
    }

    fn wrap(&self, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(GuardedFile { inner: Some(file), guard: Arc::clone(&self.guard) })
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide that of the inner storage")]
impl Storage for GuardedStorage {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = call(&self.guard, || self.inner.open(path, capacity))?;
        Ok(self.wrap(file))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        let file = call(&self.guard, || self.inner.open_read_only(path))?;
        Ok(self.wrap(file))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        let file = call(&self.guard, || self.inner.open_uncached(path))?;
        Ok(self.wrap(file))
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        // One file can be created even after a panic: the marker that tells the next recovery that a sync has failed.
        // The panic may have been that failure, if the application's storage unwraps the result of its syncs.
        if !path.ends_with(SYNC_FAILED_FILE) {
            check_no_panic(&self.guard)?;
        }
        let file = call(&self.guard, || self.inner.create(path, capacity))?;
        Ok(self.wrap(file))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner.create_directory(path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner.remove(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner.remove_directory(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner.rename(from, to))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner.link(from, to))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<DirEntry>> {
        call(&self.guard, || self.inner.list(directory))
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        call(&self.guard, || self.inner.modified(path))
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        change(&self.guard, || self.inner.set_modified(path, time))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner.sync_directory(path))
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        change(&self.guard, || self.inner.lock(path, mode))
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        change(&self.guard, || self.inner.lock_subdirectory(path))
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner.restrict_access(copy, source))
    }

    fn boot_id(&self) -> Option<BootId> {
        self.guard.catch(|| self.inner.boot_id()).ok()?
    }

    fn as_file_storage(&self) -> Option<&FileStorage> {
        self.guard.catch(|| self.inner.as_file_storage()).ok()?
    }
}

impl fmt::Debug for GuardedStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[derive(Debug)]
struct GuardedFile {
    /// `None` only while the file is dropped.
    inner: Option<Arc<dyn StorageFile>>,
    guard: Arc<PanicGuard>,
}

impl GuardedFile {
    #[inline]
    fn inner(&self) -> &dyn StorageFile {
        self.inner.as_deref().expect("the file has not been dropped")
    }

    /// Makes a call that has no result.
    fn hint(&self, operation: impl FnOnce()) {
        // The guard reports a panic to its listener.
        let _ = self.guard.catch(operation);
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide that of the inner file")]
impl StorageFile for GuardedFile {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        change(&self.guard, || self.inner().write(position, slices))
    }

    fn write_reserved(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        change(&self.guard, || self.inner().write_reserved(position, slices))
    }

    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        change(&self.guard, || self.inner().write_hint(position, bytes))
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        change(&self.guard, || self.inner().extend(len))
    }

    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        change(&self.guard, || Ok(self.inner().prepare_append(range))).ok()?
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        call(&self.guard, || self.inner().read(range))
    }

    fn release_range(&self, range: Range<u64>) {
        self.hint(|| self.inner().release_range(range));
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        change(&self.guard, || self.inner().truncate(len))
    }

    fn unshare(&self) -> io::Result<()> {
        change(&self.guard, || self.inner().unshare())
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        change(&self.guard, || self.inner().rename(to))
    }

    fn sync(&self) -> io::Result<()> {
        change(&self.guard, || self.inner().sync())
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.hint(|| self.inner().start_writeback(range));
    }

    fn len(&self) -> io::Result<u64> {
        call(&self.guard, || self.inner().len())
    }

    fn release(&self) {
        self.hint(|| self.inner().release());
    }

    fn is_empty(&self) -> io::Result<bool> {
        call(&self.guard, || self.inner().is_empty())
    }
}

impl Drop for GuardedFile {
    fn drop(&mut self) {
        let file = self.inner.take();
        self.hint(|| drop(file));
    }
}
