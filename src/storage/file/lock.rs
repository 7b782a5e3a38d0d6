//! Locks a directory with a lock on the directory itself, which applies no matter which path is used to reach it.
//!
//! The lock file inside the directory is locked too. That keeps out other hosts on a network file system, where
//! the lock on a directory is only local.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::platform::{Classes, CreationMode, FileExt as _, FileId, Location, Lock, boot_id, file_info};
use super::super::{LockMode, StorageLock};
use super::pool::{DescriptorPool, LockSlot};
use super::range_locks::RangeLocks;
use super::resolver::{LockedDirectory, Resolver};
use crate::error::is_out_of_space;
use crate::storage::directory::if_exists;
use crate::util::sync::ProcessLocal;

/// A lock on a directory, which is held until it is dropped.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    /// This field is declared first, so that it is dropped before the locks are released. Otherwise, dropping it could
    /// remove the registration of the next lock holder.
    _registration: Option<Registration>,
    _file: Option<Lock>,
    _directory: Option<Lock>,
    /// Counts the descriptor of a subdirectory's lock towards the limit on open files.
    _slot: Option<LockSlot>,
    /// The directory's id, if [`Self::exclusive`] has locked the directory itself and not only its lock file.
    locked: Option<FileId>,
}

impl StorageLock for ProcessLocal<DirectoryLock> {
    /// A copy of the directory must get another id, but a copy of a whole disk has the same inode numbers. On the same
    /// machine, the device number tells that copy from the original. On another machine, the boot id does.
    fn id(&self) -> Option<String> {
        let FileId { device, inode } = self.locked?;
        Some(format!("{}/{device}/{inode}", boot_id()?))
    }
}

impl DirectoryLock {
    /// Locks the directory of the lock file at `path`, and creates that file if necessary.
    pub(super) fn exclusive(resolver: &Arc<Resolver>, path: &Path, mode: CreationMode) -> io::Result<Self> {
        let path = resolver.absolute(path);
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let descriptor = resolver.resolve(&path)?.parent().open_directory()?;
        let descriptor = Arc::new(descriptor);
        let directory = Lock::on_directory(Arc::clone(&descriptor), LockMode::Exclusive)?;
        let file = lock_file(&Location::inside(&descriptor, Path::new(name)), mode)?;
        let locked = if directory.is_some() { Some(file_info(&descriptor)?.id) } else { None };
        let registration = Registration::new(resolver, parent, LockedDirectory::Root(descriptor, Classes::NONE));
        Ok(Self { _registration: Some(registration), _file: Some(file), _directory: directory, _slot: None, locked })
    }

    /// Locks the directory of the lock file at `location`, without changing anything in it.
    pub(super) fn shared(location: &Location) -> io::Result<Self> {
        let directory = share_directory(&location.parent())?;
        let file = match location.open_read_only() {
            Ok(file) => Some(Lock::on_file(Arc::new(file), LockMode::Shared)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(Self { _registration: None, _file: file, _directory: directory, _slot: None, locked: None })
    }

    /// Locks a subdirectory of a locked directory.
    ///
    /// A log can have more partitions than the process has descriptors. If `pool` has none to spare, the subdirectory's
    /// lock is acquired and released at once, and only the parent's lock protects it. A subdirectory that is a symlink
    /// to another location or is on another device always keeps its own lock, because another process could reach it
    /// without finding the parent's lock.
    pub(super) fn subdirectory(resolver: &Arc<Resolver>, pool: &Arc<DescriptorPool>, path: &Path) -> io::Result<Self> {
        let location = resolver.resolve(path)?;
        let descriptor = Arc::new(location.open_directory()?);
        let id = file_info(&descriptor)?.id;
        let lock = Lock::on_directory(descriptor, LockMode::Exclusive)?;

        let parent = location.parent().id()?;
        let actual_parent = location.join("..");
        let is_linked = actual_parent.id()? != parent;
        if is_linked {
            // The symlink may lead into another log, which may have locked only its top directory. Fail if that
            // directory is locked.
            share_directory(&actual_parent)?;
        }
        let is_stored_elsewhere = is_linked || id.device != parent.device;
        let slot = pool.reserve_for_lock();
        let keeps_lock = slot.is_some() || is_stored_elsewhere;
        let directory = lock.filter(|_| keeps_lock);
        let registration = Registration::new(resolver, &resolver.absolute(path), LockedDirectory::Subdirectory(id));
        Ok(Self { _registration: Some(registration), _file: None, _directory: directory, _slot: slot, locked: None })
    }
}

/// Takes a shared lock on a directory, unless this process may not read it.
fn share_directory(location: &Location) -> io::Result<Option<Lock>> {
    match location.open_directory() {
        Ok(directory) => Lock::on_directory(Arc::new(directory), LockMode::Shared),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        Err(error) => Err(error),
    }
}

/// Locks the lock file exclusively, and writes the process id to it.
fn lock_file(location: &Location, mode: CreationMode) -> io::Result<Lock> {
    if location.is_symlink() {
        // The directory is probably a copy made of symbolic links, whose files change whenever the originals do.
        let message = "it is a symbolic link, so the directory's files may belong to another log; copy them with \
                       `cp -aL` instead of linking to them";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    loop {
        let file = Arc::new(open_lock_file(location, mode)?);
        let lock = Lock::on_file(Arc::clone(&file), LockMode::Exclusive)?;
        if !is_same_file(location, &file)? {
            continue; // the previous holder removed the file after we opened it
        }
        if file_info(&file)?.links > 1 {
            // The directory was copied with hard links, as by `cp -al`, so two directories share this lock file.
            // Replace it with a new file, so that each directory can be locked on its own.
            location.remove()?;
            continue;
        }
        write_process_id(&file)?;
        return Ok(lock);
    }
}

/// Opens the lock file, and creates it if necessary.
fn open_lock_file(location: &Location, mode: CreationMode) -> io::Result<fs::File> {
    match mode.create_file(location, Classes::NONE) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => location.open_or_create(0o666),
        result => result,
    }
}

/// Replaces the contents of the lock file with the process id, unless a handle has mapped them.
fn write_process_id(file: &fs::File) -> io::Result<()> {
    let mut range_locks = RangeLocks::new();
    let is_locked = range_locks.try_lock_for_writes(file, 0)?;
    if !is_locked {
        return Ok(());
    }
    let process_id = std::process::id().to_string();
    let written = file.set_len(0).and_then(|()| file.write_all_at(process_id.as_bytes(), 0));
    match written {
        // Ignore a full disk, because the lock works without the process id.
        Err(error) if is_out_of_space(&error) => Ok(()),
        result => result,
    }
}

/// Returns whether `location` still refers to `file`.
fn is_same_file(location: &Location, file: &fs::File) -> io::Result<bool> {
    let Some(current) = if_exists(location.id())? else { return Ok(false) };
    Ok(current == file_info(file)?.id)
}

/// Makes the resolver treat a directory as locked, until this is dropped.
#[derive(Debug)]
struct Registration {
    resolver: Arc<Resolver>,
    directory: PathBuf,
}

impl Registration {
    fn new(resolver: &Arc<Resolver>, directory: &Path, locked: LockedDirectory) -> Self {
        resolver.add(directory, locked);
        Self { resolver: Arc::clone(resolver), directory: directory.to_owned() }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.resolver.remove(&self.directory);
    }
}
