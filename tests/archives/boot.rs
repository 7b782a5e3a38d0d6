//! Lets a log find the boot id with which an archive was written.

use std::io;
use std::path::Path;
use std::sync::Arc;

use taffrail::Timestamp;
use taffrail::storage::{BootId, DirEntry, LockMode, MemoryStorage, Storage, StorageFile, StorageLock};

use crate::archive::Archive;

/// The boot of the machine in which an archive is opened, relative to the one in which it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Boot {
    /// Unsynced writes cannot have been lost.
    Same,
    Later,
}

/// Returns the boot id with which the node in `directory` last started. It is found by its form, so that this does not
/// depend on the layout of `node.taffrail`.
pub(crate) fn stored_boot_id(archive: &Archive, directory: &str) -> BootId {
    let file = format!("{directory}/node.taffrail");
    let (_, state) = archive.files.iter().find(|(path, _)| *path == file).expect(&file);
    let text = String::from_utf8_lossy(state);
    for word in text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-') {
        let is_from_linux = word.len() == 36 && word.matches('-').count() == 4;
        if is_from_linux {
            return BootId(word.to_owned());
        }
        // The byte with the length can be a letter or digit too.
        if let Some(start) = word.find("memory-") {
            return BootId(word[start..].to_owned());
        }
    }
    panic!("{file} has no boot id");
}

/// Returns a storage that reports `boot_id` until the disk first loses power.
pub(crate) fn with_first_boot_id(inner: Arc<dyn Storage>, boot_id: BootId) -> Arc<dyn Storage> {
    let is_first_boot = inner.boot_id() == MemoryStorage::new(0).boot_id();
    if is_first_boot { Arc::new(FixedBootId { inner, boot_id }) } else { inner }
}

#[derive(Debug)]
struct FixedBootId {
    inner: Arc<dyn Storage>,
    boot_id: BootId,
}

impl Storage for FixedBootId {
    fn boot_id(&self) -> Option<BootId> {
        Some(self.boot_id.clone())
    }

    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.open(path, capacity)
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.open_uncached(path)
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.create(path, capacity)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.create_directory(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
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
}
