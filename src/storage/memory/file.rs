//! File and lock handles of the in-memory storage, which are released on drop.

use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::machine::SimulatedMachine;
use super::normalize_path;
use crate::storage::{StorageFile, StorageLock};
use crate::util::sync::Mutex;

/// An open file on a simulated machine.
pub(super) struct MemoryFile {
    machine: Arc<Mutex<SimulatedMachine>>,
    handle: u64,
    /// Whether this handle has made sure that the file has no other links.
    is_unshared: AtomicBool,
    bypasses_cache: bool,
}

impl MemoryFile {
    pub(super) fn new(machine: &Arc<Mutex<SimulatedMachine>>, handle: u64) -> Self {
        Self { machine: Arc::clone(machine), handle, is_unshared: AtomicBool::new(false), bypasses_cache: false }
    }

    pub(super) fn uncached(mut self) -> Self {
        self.bypasses_cache = true;
        self
    }

    /// Detaches the file from its other links before this handle first modifies it.
    fn prepare_modification(&self) -> io::Result<()> {
        if !self.is_unshared.load(Ordering::Relaxed) {
            self.unshare()?;
            self.is_unshared.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl fmt::Debug for MemoryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.machine.lock().handles.get(&self.handle).map(|handle| Arc::clone(&handle.path));
        f.debug_tuple("MemoryFile").field(&path).finish()
    }
}

impl Drop for MemoryFile {
    fn drop(&mut self) {
        self.machine.lock().remove_handle(self.handle);
    }
}

impl StorageFile for MemoryFile {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(slices.iter().map(|slice| slice.len()).sum());
        for slice in slices {
            bytes.extend_from_slice(slice);
        }
        self.prepare_modification()?;
        self.machine.lock().write(self.handle, position, Bytes::from(bytes))
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        self.prepare_modification()?;
        self.machine.lock().extend(self.handle, len)
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let content = if self.bypasses_cache {
            self.machine.lock().read_uncached(self.handle, range.clone())?
        } else {
            self.machine.lock().read(self.handle, range.clone())?
        };
        Ok(content.read(range))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.machine.lock().truncate(self.handle, len)
    }

    fn release(&self) {
        self.machine.lock().release_handle(self.handle);
    }

    fn unshare(&self) -> io::Result<()> {
        self.machine.lock().unshare(self.handle)
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        let to = normalize_path(to)?;
        self.machine.lock().rename_handle(self.handle, &to)
    }

    fn sync(&self) -> io::Result<()> {
        self.machine.lock().sync(self.handle)
    }

    fn len(&self) -> io::Result<u64> {
        self.machine.lock().len(self.handle)
    }
}

/// A lock that is held until it is dropped.
pub(super) struct MemoryLock {
    machine: Arc<Mutex<SimulatedMachine>>,
    directory: String,
    /// The lock file, which stays open under the rules of Windows.
    _file: Option<MemoryFile>,
}

impl MemoryLock {
    pub(super) fn new(machine: &Arc<Mutex<SimulatedMachine>>, directory: String, file: Option<MemoryFile>) -> Self {
        Self { machine: Arc::clone(machine), directory, _file: file }
    }
}

impl fmt::Debug for MemoryLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MemoryLock").field(&self.directory).finish()
    }
}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.machine.lock().unlock(&self.directory);
    }
}

impl StorageLock for MemoryLock {
    fn id(&self) -> Option<String> {
        Some(self.machine.lock().lock_id(&self.directory))
    }
}
