//! A storage wrapper that runs callbacks at selected operations, so that a test can interleave work or inject an error
//! at an exact point.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use taffrail::Timestamp;
use taffrail::storage::{BootId, DirEntry, FileStorage, LockMode, Storage, StorageFile, StorageLock};

/// The point at which a hook runs. The hook receives the path that the file was opened with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HookPoint {
    /// Before a file is created.
    BeforeCreate,
    /// Before a hard link is created. The hook receives the path of the new link.
    BeforeLink,
    /// Before a file is removed. The hook receives its current path.
    BeforeRemove,
    /// Before a file is opened for reading.
    BeforeOpen,
    /// Before a file is read.
    BeforeRead,
    /// Before a file is written.
    BeforeWrite,
    /// Before a file is synced.
    BeforeSync,
    /// After a file is synced successfully.
    AfterSync,
    /// Before a directory is synced.
    BeforeDirectorySync,
    /// Before any operation that may need a new descriptor, if files can be closed between their uses.
    BeforeDescriptorUse,
}

type Hook = Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>;

/// Keeps a storage frozen. See [`HookedStorage::freeze`].
#[must_use]
pub struct Frozen {
    _sender: crossbeam_channel::Sender<()>,
}

/// Forwards every operation to another storage and runs the registered hooks.
#[derive(Clone)]
pub struct HookedStorage {
    inner: Arc<dyn Storage>,
    hooks: Arc<Mutex<BTreeMap<HookPoint, Hook>>>,
    writebacks: Arc<Mutex<Vec<Range<u64>>>>,
}

impl HookedStorage {
    pub fn new(inner: Arc<dyn Storage>) -> Self {
        Self { inner, hooks: Arc::default(), writebacks: Arc::default() }
    }

    pub fn shared(&self) -> Arc<dyn Storage> {
        Arc::new(self.clone())
    }

    /// Replaces the hook at `point`. The hook runs for every such operation on any thread, including operations that
    /// the hook itself performs. If the hook returns an error, the operation fails with it.
    pub fn set_hook(&self, point: HookPoint, hook: impl Fn(&Path) -> io::Result<()> + Send + Sync + 'static) {
        self.hooks.lock().unwrap().insert(point, Arc::new(hook));
    }

    /// Registers a hook that is skipped while it is already running, on this thread or another.
    pub fn set_non_reentrant_hook(&self, point: HookPoint, hook: impl FnMut(&Path) + Send + 'static) {
        let idle_hook = Mutex::new(Some(hook));
        self.set_hook(point, move |path| {
            let hook = idle_hook.lock().unwrap().take();
            if let Some(mut hook) = hook {
                hook(path);
                *idle_hook.lock().unwrap() = Some(hook);
            }
            Ok(())
        });
    }

    /// Makes every creation, write and sync of a file block until the returned value is dropped.
    pub fn freeze(&self) -> Frozen {
        let (sender, receiver) = crossbeam_channel::unbounded::<()>();
        for point in [HookPoint::BeforeCreate, HookPoint::BeforeWrite, HookPoint::BeforeSync] {
            let receiver = receiver.clone();
            self.set_hook(point, move |_| {
                receiver.recv().unwrap_err();
                Ok(())
            });
        }
        Frozen { _sender: sender }
    }

    /// Returns the ranges of any files whose writeback was started since the last call.
    pub fn take_writebacks(&self) -> Vec<Range<u64>> {
        std::mem::take(&mut self.writebacks.lock().unwrap())
    }

    pub fn clear_hooks(&self) {
        self.hooks.lock().unwrap().clear();
    }

    fn run_hook(&self, point: HookPoint, path: &Path) -> io::Result<()> {
        let hook = self.hooks.lock().unwrap().get(&point).cloned();
        match hook {
            Some(hook) => hook(path),
            None => Ok(()),
        }
    }

    fn wrap_file(&self, path: &Path, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(HookedFile { inner: file, path: path.to_owned(), storage: self.clone() })
    }
}

impl fmt::Debug for HookedStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HookedStorage").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl Storage for HookedStorage {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        Ok(self.wrap_file(path, self.inner.open(path, capacity)?))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.run_hook(HookPoint::BeforeOpen, path)?;
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        Ok(self.wrap_file(path, self.inner.open_read_only(path)?))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.run_hook(HookPoint::BeforeOpen, path)?;
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        Ok(self.wrap_file(path, self.inner.open_uncached(path)?))
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.run_hook(HookPoint::BeforeCreate, path)?;
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        Ok(self.wrap_file(path, self.inner.create(path, capacity)?))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.create_directory(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.run_hook(HookPoint::BeforeRemove, path)?;
        self.inner.remove(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_hook(HookPoint::BeforeLink, to)?;
        self.inner.link(from, to)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        self.inner.list(path)
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.inner.modified(path)
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        self.inner.set_modified(path, time)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.run_hook(HookPoint::BeforeDirectorySync, path)?;
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        self.inner.sync_directory(path)
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        self.inner.lock(path, mode)
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        self.run_hook(HookPoint::BeforeDescriptorUse, path)?;
        self.inner.lock_subdirectory(path)
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        self.run_hook(HookPoint::BeforeDescriptorUse, copy)?;
        self.inner.restrict_access(copy, source)
    }

    fn boot_id(&self) -> Option<BootId> {
        self.inner.boot_id()
    }

    fn as_file_storage(&self) -> Option<&FileStorage> {
        self.inner.as_file_storage()
    }
}

struct HookedFile {
    inner: Arc<dyn StorageFile>,
    path: PathBuf,
    storage: HookedStorage,
}

impl fmt::Debug for HookedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HookedFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl StorageFile for HookedFile {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        self.storage.run_hook(HookPoint::BeforeWrite, &self.path)?;
        self.storage.run_hook(HookPoint::BeforeDescriptorUse, &self.path)?;
        self.inner.write(position, slices)
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        self.storage.run_hook(HookPoint::BeforeDescriptorUse, &self.path)?;
        self.inner.extend(len)
    }

    /// Always preallocates, which `FileStorage` does only on some systems.
    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        // A partial extension shows in the length.
        let _ = self.inner.extend(range.end.next_multiple_of(64 << 10));
        self.inner.len().ok()
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.storage.run_hook(HookPoint::BeforeRead, &self.path)?;
        self.storage.run_hook(HookPoint::BeforeDescriptorUse, &self.path)?;
        self.inner.read(range)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.storage.run_hook(HookPoint::BeforeDescriptorUse, &self.path)?;
        self.inner.truncate(len)
    }

    fn unshare(&self) -> io::Result<()> {
        self.storage.run_hook(HookPoint::BeforeDescriptorUse, &self.path)?;
        self.inner.unshare()
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        self.storage.run_hook(HookPoint::BeforeDescriptorUse, &self.path)?;
        self.inner.rename(to)
    }

    fn sync(&self) -> io::Result<()> {
        self.storage.run_hook(HookPoint::BeforeSync, &self.path)?;
        self.storage.run_hook(HookPoint::BeforeDescriptorUse, &self.path)?;
        self.inner.sync()?;
        self.storage.run_hook(HookPoint::AfterSync, &self.path)
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.storage.writebacks.lock().unwrap().push(range.clone());
        self.inner.start_writeback(range);
    }

    fn release(&self) {
        self.inner.release();
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
}
