//! Wraps the Windows calls that take a path, and makes them report the same kinds of errors as on Unix.
//!
//! Files are opened with all sharing modes, so that they can be renamed and removed while they are open. Virus scanners
//! and indexers briefly open files without those modes, so a call that fails for that reason is repeated.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::ops::Deref;
use std::os::windows::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_DELETE_PENDING, ERROR_PATH_NOT_FOUND, ERROR_SHARING_VIOLATION,
};
use windows_sys::Win32::Storage::FileSystem::{
    DELETE, FILE_ADD_FILE, FILE_ADD_SUBDIRECTORY, FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT,
    FILE_LIST_DIRECTORY, FILE_READ_ATTRIBUTES, FILE_SHARE_READ, FILE_SHARE_WRITE,
};

use super::file_info;
use super::win32::{self, has_code};
use crate::clock::coarse_monotonic;
use crate::storage::pending_removals::{self, Volume};
use crate::storage::platform::FileId;
use crate::types::Timestamp;
use crate::util::random::Random;

/// The longest time that a call waits for others to close a file.
const MAX_WAIT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// The attributes of a file or directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Status {
    pub(crate) is_directory: bool,
    pub(crate) len: u64,
    pub(crate) modified: Timestamp,
}

/// An open directory. Neither it nor its ancestors can be renamed or removed, so its path keeps referring to it.
#[derive(Debug)]
pub(crate) struct Directory {
    handle: fs::File,
    /// The path without links.
    path: PathBuf,
}

impl Deref for Directory {
    type Target = fs::File;

    fn deref(&self) -> &fs::File {
        &self.handle
    }
}

/// A path for the operating system.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    path: PathBuf,
}

impl Location {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: PathBuf::new() }.join(path)
    }

    /// Returns the location of `path` in an open directory. An empty path is the directory itself.
    pub(crate) fn inside(directory: &Arc<Directory>, path: &Path) -> Self {
        Self { path: directory.path.clone() }.join(path)
    }

    /// Appends `name`, and resolves links before each `..`, as Unix does. If `a/link` points to `b/c`, then `a/link/..`
    /// is `b`. Windows itself would only drop the link's name, and arrive at `a`.
    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        let mut path = self.path.clone();
        for component in name.as_ref().components() {
            if component == Component::ParentDir {
                path = without_links(&path);
            }
            path.push(component);
        }
        Self { path }
    }

    /// Returns the directory that has the path's last component as an entry.
    pub(crate) fn parent(&self) -> Self {
        match self.path.parent() {
            Some(parent) if parent.as_os_str().is_empty() => Self { path: PathBuf::from(".") },
            Some(parent) => Self { path: parent.to_owned() },
            None => self.clone(),
        }
    }

    pub(crate) fn with_suffix(&self, suffix: &str) -> Self {
        let mut path = self.path.clone();
        path.as_mut_os_string().push(suffix);
        Self { path }
    }

    fn open_file(&self, options: &OpenOptions) -> io::Result<fs::File> {
        match call(&self.path, || options.open(&self.path)) {
            Err(error) if has_code(&error, ERROR_ACCESS_DENIED) && self.path.is_dir() => {
                Err(io::ErrorKind::IsADirectory.into())
            }
            result => result,
        }
    }

    /// Opens a file or directory.
    fn open_any(&self, access: u32) -> io::Result<fs::File> {
        let mut options = OpenOptions::new();
        options.access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
        call(&self.path, || options.open(&self.path))
    }

    pub(crate) fn open_read_only(&self) -> io::Result<fs::File> {
        self.open_file(OpenOptions::new().read(true))
    }

    pub(crate) fn open_writable(&self) -> io::Result<fs::File> {
        self.open_file(OpenOptions::new().read(true).write(true))
    }

    pub(crate) fn open_directory(&self) -> io::Result<Directory> {
        let path = without_links(&self.path);
        let mut options = OpenOptions::new();
        options.access_mode(FILE_LIST_DIRECTORY).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
        options.share_mode(FILE_SHARE_READ | FILE_SHARE_WRITE);
        let handle = call(&path, || options.open(&path))?;
        if !handle.metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        Ok(Directory { handle, path })
    }

    /// Opens this directory, so that `sync_all` makes its entries durable. That needs the permission to add either kind
    /// of entry.
    pub(crate) fn open_for_sync(&self) -> io::Result<fs::File> {
        match self.open_any(FILE_ADD_FILE) {
            Err(error) if has_code(&error, ERROR_ACCESS_DENIED) => self.open_any(FILE_ADD_SUBDIRECTORY),
            result => result,
        }
    }

    /// Creates a file that does not exist yet.
    pub(super) fn create(&self) -> io::Result<fs::File> {
        match self.open_file(OpenOptions::new().read(true).write(true).create_new(true)) {
            Err(error) if error.kind() == io::ErrorKind::IsADirectory => Err(io::ErrorKind::AlreadyExists.into()),
            result => result,
        }
    }

    /// Opens a file, and creates it if necessary.
    pub(crate) fn open_or_create(&self, _unix_mode: u32) -> io::Result<fs::File> {
        self.open_file(OpenOptions::new().read(true).write(true).create(true).truncate(false))
    }

    /// Waits if a directory with this name is deleted, but still open.
    pub(super) fn create_directory(&self) -> io::Result<()> {
        call(&self.path, || retry(is_delete_pending, || fs::create_dir(&self.path)))
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        if self.entry_type()?.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        pending_removals::remove(&mut SystemVolume, &self.path)
    }

    pub(crate) fn remove_directory(&self) -> io::Result<()> {
        // Windows would remove a link or a mount point, even if its target has entries.
        if !self.entry_type()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        if !self.names()?.is_empty() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let is_removed = SystemVolume.try_remove_now(&self.path);
        if is_removed {
            return Ok(());
        }
        match fs::remove_dir(&self.path) {
            // The directory is locked, or is the working directory of a process.
            Err(error) if has_code(&error, ERROR_SHARING_VIOLATION) => Err(io::ErrorKind::ResourceBusy.into()),
            result => result,
        }
    }

    /// Replaces `to` atomically. Some file systems cannot replace an open file. On those, this waits for up to
    /// [`MAX_WAIT`] until `to` is closed.
    pub(crate) fn rename(&self, to: &Self) -> io::Result<()> {
        if to.path.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        // `NotFound` must mean that the source is missing, and never that `to` is deleted but still open.
        self.entry_type()?;
        let may_be_open =
            |error: &io::Error| has_code(error, ERROR_ACCESS_DENIED) || has_code(error, ERROR_SHARING_VIOLATION);
        retry(may_be_open, || fs::rename(&self.path, &to.path))
    }

    /// Creates a hard link. If this location is a symlink, links to its target.
    pub(crate) fn link(&self, to: &Self) -> io::Result<()> {
        let target = without_links(&self.path);
        call(&target, || fs::hard_link(&target, &to.path))
    }

    /// Returns the attributes, following a symlink. This opens the file, because the attributes in the directory's
    /// listing can be out of date while the file is open.
    pub(crate) fn status(&self) -> io::Result<Status> {
        let metadata = self.open_any(FILE_READ_ATTRIBUTES)?.metadata()?;
        Ok(Status { is_directory: metadata.is_dir(), len: metadata.len(), modified: metadata.modified()?.into() })
    }

    /// Returns the type without following a symlink.
    fn entry_type(&self) -> io::Result<fs::FileType> {
        let entry = call(&self.path, || open_entry(&self.path, FILE_READ_ATTRIBUTES))?;
        Ok(entry.metadata()?.file_type())
    }

    /// Returns whether the directory entry exists, even as a dangling symlink.
    pub(crate) fn has_entry(&self) -> bool {
        self.entry_type().is_ok()
    }

    /// Returns whether the directory entry exists and is a symlink.
    pub(crate) fn is_symlink(&self) -> bool {
        self.entry_type().is_ok_and(|entry| entry.is_symlink())
    }

    /// Returns whether the directory entry is a regular file or a directory, and not a symlink or a junction.
    pub(crate) fn is_ordinary(&self) -> io::Result<bool> {
        Ok(!self.entry_type()?.is_symlink())
    }

    pub(crate) fn id(&self) -> io::Result<FileId> {
        let (id, _) = self.id_and_len()?;
        Ok(id)
    }

    /// Like [`Self::id`], but also returns the length in bytes.
    pub(crate) fn id_and_len(&self) -> io::Result<(FileId, u64)> {
        let info = file_info(&self.open_any(FILE_READ_ATTRIBUTES)?)?;
        Ok((info.id, info.len))
    }

    /// Returns the names of a directory's entries, in no particular order.
    pub(crate) fn names(&self) -> io::Result<Vec<PathBuf>> {
        if !self.status()?.is_directory {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let names = pending_removals::list(&mut SystemVolume, &self.path)?;
        Ok(names.into_iter().map(PathBuf::from).collect())
    }
}

/// Like [`Location::id_and_len`], for a path that starts at the open directory `start`.
pub(crate) fn id_and_len_at(start: &Directory, path: &Path) -> io::Result<(FileId, u64)> {
    Location { path: start.path.join(path) }.id_and_len()
}

/// The operating system's file systems.
struct SystemVolume;

impl Volume for SystemVolume {
    fn try_remove_now(&mut self, path: &Path) -> bool {
        let Ok(entry) = open_entry(path, DELETE) else { return false };
        win32::unlink(&entry).is_ok()
    }

    fn remove_when_closed(&mut self, path: &Path) -> io::Result<()> {
        let is_directory_link = fs::symlink_metadata(path).is_ok_and(|entry| entry.file_type().is_symlink_dir());
        if is_directory_link { fs::remove_dir(path) } else { fs::remove_file(path) }
    }

    fn rename_entry(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        call(from, || fs::rename(from, to))
    }

    fn entry_names(&mut self, directory: &Path) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in call(directory, || fs::read_dir(directory))? {
            names.push(entry?.file_name());
        }
        Ok(names)
    }

    fn unique_number(&mut self) -> u64 {
        Random::from_system().below(u64::MAX)
    }
}

/// Opens a file, a directory or a link itself.
fn open_entry(path: &Path, access: u32) -> io::Result<fs::File> {
    let flags = FILE_FLAG_BACKUP_SEMANTICS | FILE_FLAG_OPEN_REPARSE_POINT;
    OpenOptions::new().access_mode(access).custom_flags(flags).open(path)
}

/// Resolves the links in a path. Returns it unchanged if it does not exist, or if its drive lacks that function.
fn without_links(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Runs a call on `path`, waits while another program blocks it, and converts its error.
fn call<T>(path: &Path, operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    match retry(|error| has_code(error, ERROR_SHARING_VIOLATION), operation) {
        Err(error) if is_delete_pending(&error) => Err(io::ErrorKind::NotFound.into()),
        Err(error) if has_code(&error, ERROR_PATH_NOT_FOUND) && path.ancestors().skip(1).any(Path::is_file) => {
            Err(io::ErrorKind::NotADirectory.into())
        }
        result => result,
    }
}

/// Returns whether a call has failed because the file is deleted, but keeps its name while it is still open. `error`
/// must come from the thread's last system call, because the check reads that call's status.
fn is_delete_pending(error: &io::Error) -> bool {
    has_code(error, ERROR_DELETE_PENDING) || (has_code(error, ERROR_ACCESS_DENIED) && win32::was_delete_pending())
}

/// Repeats `operation` while its error is temporary, for up to [`MAX_WAIT`].
fn retry<T>(is_temporary: impl Fn(&io::Error) -> bool, mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let deadline = coarse_monotonic().after(MAX_WAIT);
    loop {
        match operation() {
            Err(error) if coarse_monotonic() < deadline && is_temporary(&error) => thread::sleep(RETRY_DELAY),
            result => return result,
        }
    }
}
