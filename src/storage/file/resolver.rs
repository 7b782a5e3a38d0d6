//! Resolves the application's paths. Every path passes through here before it reaches the operating system.
//!
//! - A relative path starts at the working directory that the storage was created in. This prevents a later change of
//!   working directory from splitting a log across two locations.
//! - A path in a locked directory starts at that directory's descriptor. A log therefore keeps using its directory even
//!   if the directory is renamed, and never touches another directory that takes its place.
//! - A path in a locked subdirectory resolves only while that subdirectory is still in its place. A partition that was
//!   moved away is no longer part of its log, so the log must not access it at its new location.
//!
//! Paths reported back to the application keep their original form.
//!
//! For each locked directory, the resolver also remembers the classes of users (the group or others) that must get no
//! access to new entries, because the directory holds a copy of data that they cannot read.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{env, fs, io};

use super::system;
use crate::storage::platform::{Classes, Directory, FileId, Location};
use crate::util::collections::SortedMap;
use crate::util::sync::RwLock;

#[derive(Debug)]
pub(super) struct Resolver {
    /// If the working directory was unknown or inaccessible, relative paths are left unchanged.
    working_directory: Option<PathBuf>,
    /// The locked directories, by absolute path.
    locked: RwLock<SortedMap<PathBuf, LockedDirectory>>,
}

#[derive(Clone, Debug)]
pub(super) enum LockedDirectory {
    /// A directory that was locked with `Storage::lock`, and the users who get no access to its new entries.
    Root(Arc<Directory>, Classes),
    /// A directory that was locked with `Storage::lock_subdirectory`.
    Subdirectory(FileId),
}

impl Resolver {
    /// Captures the current working directory.
    pub(super) fn new() -> Self {
        let working_directory = env::current_dir().ok().filter(|directory| fs::metadata(directory).is_ok());
        Self { working_directory, locked: RwLock::new(SortedMap::new()) }
    }

    /// Makes a relative path absolute. An empty path stays empty, and therefore invalid.
    pub(super) fn absolute(&self, path: &Path) -> PathBuf {
        match &self.working_directory {
            Some(base) if !path.as_os_str().is_empty() => base.join(path),
            _ => path.to_owned(),
        }
    }

    pub(super) fn resolve(&self, path: &Path) -> io::Result<Location> {
        let path = self.absolute(path);
        let mut subdirectory = None;
        for ancestor in path.ancestors() {
            let locked = self.locked.read().get(ancestor).cloned();
            match locked {
                Some(LockedDirectory::Subdirectory(id)) => subdirectory = Some((ancestor, id)),
                Some(LockedDirectory::Root(root, _)) => {
                    if let Some((subdirectory, id)) = subdirectory {
                        check_in_place(&locate_in_root(&root, ancestor, subdirectory), id)?;
                    }
                    return Ok(locate_in_root(&root, ancestor, &path));
                }
                None => {}
            }
            // Stop at a `..` component. For example, `data/../backup` is not inside `data`.
            if ancestor.file_name().is_none() {
                break;
            }
        }
        Ok(Location::new(&path))
    }

    /// Returns the descriptor of the parent of `path`, if that is a [`LockedDirectory::Root`]. The `Weak` can be
    /// upgraded for as long as the directory stays locked.
    pub(super) fn locked_parent(&self, path: &Path) -> Weak<Directory> {
        let path = self.absolute(path);
        let Some(parent) = path.parent() else { return Weak::new() };
        match self.locked.read().get(parent) {
            Some(LockedDirectory::Root(root, _)) => Arc::downgrade(root),
            Some(LockedDirectory::Subdirectory(_)) | None => Weak::new(),
        }
    }

    /// Returns the users who get no access to the new entries of `directory`, if that is a [`LockedDirectory::Root`].
    pub(super) fn denied_in(&self, directory: &Path) -> Option<Classes> {
        match self.locked.read().get(&self.absolute(directory)) {
            Some(LockedDirectory::Root(_, denied)) => Some(*denied),
            Some(LockedDirectory::Subdirectory(_)) | None => None,
        }
    }

    /// Returns the users who get no access to a new file or directory at `path`.
    pub(super) fn denied_at(&self, path: &Path) -> Classes {
        path.parent().and_then(|parent| self.denied_in(parent)).unwrap_or(Classes::NONE)
    }

    /// Sets the result of [`Self::denied_in`], for as long as `directory` stays locked.
    pub(super) fn deny_in(&self, directory: &Path, classes: Classes) {
        if let Some(LockedDirectory::Root(_, denied)) = self.locked.write().get_mut(&self.absolute(directory)) {
            *denied = classes;
        }
    }

    /// Records that `directory`, an absolute path, is locked. Paths inside it follow the rules for locked directories
    /// until [`Self::remove`] is called.
    pub(super) fn add(&self, directory: &Path, locked: LockedDirectory) {
        self.locked.write().insert(directory.to_owned(), locked);
    }

    pub(super) fn remove(&self, directory: &Path) {
        self.locked.write().remove(directory);
    }
}

/// Returns the location of `path` relative to `root`, the descriptor of the locked directory at `root_path`.
fn locate_in_root(root: &Arc<Directory>, root_path: &Path, path: &Path) -> Location {
    let relative = path.strip_prefix(root_path).unwrap_or(path);
    Location::inside(root, relative)
}

/// Fails unless the directory at `subdirectory` is still the one that had `id` when it was locked.
fn check_in_place(subdirectory: &Location, id: FileId) -> io::Result<()> {
    let current = subdirectory.id()?;
    if current == id {
        return Ok(());
    }
    // On file systems that store no inode numbers, such as FAT, the same directory can get a new one.
    if subdirectory.open_directory().is_ok_and(|directory| system::may_have_renumbered(&directory, id, current)) {
        return Ok(());
    }
    // The error must not be `NotFound`, which callers may take to mean that an optional file was never written. Nor may
    // it be `Other`, which they may take to mean a bad block.
    Err(io::Error::new(
        io::ErrorKind::StaleNetworkFileHandle,
        "the partition's directory was replaced or unmounted while in use; put it back, and open the log again",
    ))
}
