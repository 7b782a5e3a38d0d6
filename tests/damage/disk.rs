//! The disk under a log, and access to its files.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use taffrail::Timestamp;
use taffrail::storage::{MemoryStorage, Storage};

/// The contents of files, by their paths within a directory.
pub(crate) type Files = BTreeMap<PathBuf, Bytes>;

/// The disk space of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocks {
    Own,
    /// Zeros take no space, so the copy has no reserve.
    Sparse,
    HardLinks,
    Reflinks,
}

/// A way to copy a directory, with its name.
pub(crate) type CopyMethod = (&'static str, Blocks);

/// A simulated or real file system.
pub(crate) trait Disk {
    fn root(&self) -> &Path;

    fn storage(&self) -> Arc<dyn Storage>;

    /// Returns the unit in which half of the seeds preallocate segments, if the storage never does so by itself.
    fn preallocation(&self) -> Option<u64>;

    /// Sets the modification time of later writes, unless the disk has a clock of its own.
    fn set_time(&self, _time: Timestamp) {}

    /// Loses any of the unsynced changes. No file may be open.
    fn lose_power(&mut self, rng: &mut Rng);

    /// Lets another program take all free space.
    fn fill(&self);

    /// Undoes [`Self::fill`].
    fn free(&self);

    /// Copies a directory durably in one of the usual ways.
    fn copy(&self, from: &Path, to: &Path, rng: &mut Rng) -> CopyMethod;
}

impl dyn Disk {
    /// Reads the files in `directory` and its subdirectories.
    pub(crate) fn files(&self, directory: &Path) -> Files {
        let storage = self.storage();
        let mut files = Files::new();
        for entry in storage.list(directory).unwrap() {
            let path = directory.join(&entry.name);
            if entry.is_directory {
                for (name, bytes) in self.files(&path) {
                    files.insert(Path::new(&entry.name).join(name), bytes);
                }
            } else if !entry.name.ends_with(".removed.taffrail") {
                let bytes = storage.open_uncached(&path).unwrap().read(0..entry.len).unwrap();
                files.insert(entry.name.into(), bytes);
            }
        }
        files
    }

    /// Durably creates or replaces a file.
    pub(crate) fn write(&self, path: &Path, bytes: &[u8]) {
        let storage = self.storage();
        self.create_parents(path);
        if storage.modified(path).is_ok() {
            storage.remove(path).unwrap();
        }
        let file = storage.create(path, 0).unwrap();
        file.write(0, &[IoSlice::new(bytes)]).unwrap();
        file.sync().unwrap();
        self.sync_parent(path);
    }

    /// Durably removes a file or a directory.
    pub(crate) fn remove(&self, path: &Path) {
        let storage = self.storage();
        if let Ok(entries) = storage.list(path) {
            for entry in entries {
                self.remove(&path.join(entry.name));
            }
            storage.remove_directory(path).unwrap();
        } else {
            storage.remove(path).unwrap();
        }
        self.sync_parent(path);
    }

    fn create_parents(&self, path: &Path) {
        let parent = path.parent().unwrap();
        if self.storage().list(parent).is_err() {
            self.create_parents(parent);
            self.storage().create_directory(parent).unwrap();
            self.sync_parent(parent);
        }
    }

    fn sync_parent(&self, path: &Path) {
        self.storage().sync_directory(path.parent().unwrap()).unwrap();
    }
}

pub(crate) struct SimulatedDisk(MemoryStorage);

impl SimulatedDisk {
    pub(crate) fn new(seed: u64) -> Self {
        Self(MemoryStorage::new(seed))
    }
}

impl Disk for SimulatedDisk {
    fn set_time(&self, time: Timestamp) {
        self.0.set_time(time);
    }

    fn root(&self) -> &Path {
        Path::new("/")
    }

    fn storage(&self) -> Arc<dyn Storage> {
        self.0.shared()
    }

    fn preallocation(&self) -> Option<u64> {
        Some(4096)
    }

    fn lose_power(&mut self, rng: &mut Rng) {
        self.0 = self.0.crash(rng.u64(..));
    }

    fn fill(&self) {
        self.0.set_capacity(Some(self.0.used_bytes()));
    }

    fn free(&self) {
        self.0.set_capacity(None);
    }

    fn copy(&self, from: &Path, to: &Path, rng: &mut Rng) -> CopyMethod {
        let disk: &dyn Disk = self;
        let uses_links = rng.bool();
        for (name, bytes) in disk.files(from) {
            let target = to.join(&name);
            if uses_links {
                disk.create_parents(&target);
                self.0.link(&from.join(&name), &target).unwrap();
                self.0.open(&target, 0).unwrap().sync().unwrap();
                disk.sync_parent(&target);
            } else {
                disk.write(&target, &bytes);
            }
        }
        if uses_links { ("hard links", Blocks::HardLinks) } else { ("new files", Blocks::Own) }
    }
}
