//! Wraps the Unix system calls that take a path. The path can be relative to an open directory, as in `openat`, so that
//! the call still works after that directory is renamed.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, RawMode, Stat};

use crate::storage::checkpoint::parent_directory;
use crate::storage::platform::{FileId, removed_error};
use crate::types::Timestamp;

/// The attributes of a file or directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Status {
    pub(crate) id: FileId,
    pub(crate) is_directory: bool,
    pub(crate) len: u64,
    pub(crate) modified: Timestamp,
    /// The permission bits.
    pub(crate) mode: u32,
    pub(crate) owner: u32,
    pub(crate) group: u32,
    /// The number of hard links.
    pub(crate) links: u64,
}

impl Status {
    #[allow(
        clippy::cast_lossless,
        clippy::cast_possible_wrap,
        clippy::cast_sign_loss,
        clippy::unnecessary_cast,
        reason = "the types of the fields depend on the target"
    )]
    fn from_stat(stat: &Stat) -> Self {
        let seconds = stat.st_mtime as i64;
        let milliseconds = stat.st_mtime_nsec as i64 / 1_000_000;
        Self {
            id: FileId { device: stat.st_dev as u64, inode: stat.st_ino as u64 },
            is_directory: FileType::from_raw_mode(stat.st_mode) == FileType::Directory,
            len: stat.st_size as u64,
            modified: Timestamp(seconds.saturating_mul(1000).saturating_add(milliseconds)),
            mode: stat.st_mode as u32 & 0o7777,
            owner: stat.st_uid,
            group: stat.st_gid,
            links: stat.st_nlink as u64,
        }
    }
}

/// A path, and the directory at which it starts.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    /// `None` stands for the working directory.
    start: Option<Arc<fs::File>>,
    path: PathBuf,
}

impl Location {
    pub(crate) fn new(path: &Path) -> Self {
        Self { start: None, path: path.to_owned() }
    }

    /// Returns the location of `path` in an open directory. An empty path is the directory itself.
    pub(crate) fn inside(directory: &Arc<fs::File>, path: &Path) -> Self {
        Self { start: Some(Arc::clone(directory)), path: Path::new(".").join(path) }
    }

    /// Returns whether the path starts at an open directory. The storage creates such a location only for a directory
    /// that it has locked exclusively, such as a log directory.
    pub(crate) const fn is_inside_locked_directory(&self) -> bool {
        self.start.is_some()
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        Self { start: self.start.clone(), path: self.path.join(name) }
    }

    /// Returns the directory that has the path's last component as an entry.
    pub(crate) fn parent(&self) -> Self {
        Self { start: self.start.clone(), path: parent_directory(&self.path).to_owned() }
    }

    pub(crate) fn with_suffix(&self, suffix: &str) -> Self {
        let mut path = self.path.clone();
        path.as_mut_os_string().push(suffix);
        Self { start: self.start.clone(), path }
    }

    fn start(&self) -> BorrowedFd<'_> {
        match &self.start {
            Some(directory) => directory.as_fd(),
            None => CWD,
        }
    }

    fn open(&self, flags: OFlags, mode: u32) -> io::Result<fs::File> {
        let open = |flags: OFlags| {
            let flags = flags | OFlags::CLOEXEC | OFlags::NOCTTY;
            rustix::io::retry_on_intr(|| rustix::fs::openat(self.start(), &self.path, flags, to_mode(mode)))
        };
        // Without `NONBLOCK`, opening a named pipe would wait for a writer. The flag does not affect a regular file,
        // unless a file server has a lease on it. The call then fails with `WOULDBLOCK`, and is repeated without the
        // flag, so that it waits for the lease to end.
        let descriptor = match open(flags | OFlags::NONBLOCK) {
            Err(rustix::io::Errno::WOULDBLOCK) => open(flags)?,
            result => result?,
        };
        Ok(fs::File::from(descriptor))
    }

    pub(crate) fn open_read_only(&self) -> io::Result<fs::File> {
        self.open(OFlags::RDONLY, 0)
    }

    pub(crate) fn open_writable(&self) -> io::Result<fs::File> {
        self.open(OFlags::RDWR, 0)
    }

    pub(crate) fn open_directory(&self) -> io::Result<fs::File> {
        self.open(OFlags::RDONLY | OFlags::DIRECTORY, 0)
    }

    /// Opens this directory, so that `sync_all` makes its entries durable.
    pub(crate) fn open_for_sync(&self) -> io::Result<fs::File> {
        self.open_read_only()
    }

    /// Creates a file that does not exist yet. The umask applies to `mode`.
    pub(crate) fn create(&self, mode: u32) -> io::Result<fs::File> {
        self.open(OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, mode)
    }

    /// Opens a file, and creates it if necessary. The umask applies to `mode`.
    pub(crate) fn open_or_create(&self, mode: u32) -> io::Result<fs::File> {
        self.open(OFlags::RDWR | OFlags::CREATE, mode)
    }

    /// Creates a directory. The umask applies to `mode`.
    pub(crate) fn create_directory(&self, mode: u32) -> io::Result<()> {
        Ok(rustix::fs::mkdirat(self.start(), &self.path, to_mode(mode))?)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(self.start(), &self.path, AtFlags::empty())?)
    }

    pub(crate) fn remove_directory(&self) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(self.start(), &self.path, AtFlags::REMOVEDIR)?)
    }

    pub(crate) fn rename(&self, to: &Self) -> io::Result<()> {
        Ok(rustix::fs::renameat(self.start(), &self.path, to.start(), &to.path)?)
    }

    /// Creates a hard link. If this location is a symlink, links to its target. A hard link to the symlink itself would
    /// lead to a different file once the target is replaced.
    pub(crate) fn link(&self, to: &Self) -> io::Result<()> {
        Ok(rustix::fs::linkat(self.start(), &self.path, to.start(), &to.path, AtFlags::SYMLINK_FOLLOW)?)
    }

    pub(crate) fn set_mode(&self, mode: u32) -> io::Result<()> {
        Ok(rustix::fs::chmodat(self.start(), &self.path, to_mode(mode), AtFlags::empty())?)
    }

    /// Returns the attributes, following a symlink.
    pub(crate) fn status(&self) -> io::Result<Status> {
        let stat = rustix::fs::statat(self.start(), &self.path, AtFlags::empty())?;
        Ok(Status::from_stat(&stat))
    }

    /// Returns whether the directory entry exists, even as a dangling symlink.
    pub(crate) fn has_entry(&self) -> bool {
        rustix::fs::statat(self.start(), &self.path, AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }

    /// Returns whether the directory entry exists and is a symlink.
    pub(crate) fn is_symlink(&self) -> bool {
        let stat = rustix::fs::statat(self.start(), &self.path, AtFlags::SYMLINK_NOFOLLOW);
        stat.is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Symlink)
    }

    /// Returns whether the directory entry is a regular file or a directory, without following a symlink.
    pub(crate) fn is_ordinary(&self) -> io::Result<bool> {
        let stat = rustix::fs::statat(self.start(), &self.path, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(matches!(FileType::from_raw_mode(stat.st_mode), FileType::RegularFile | FileType::Directory))
    }

    /// Returns the id without reading the timestamps, which would force Linux to update them on the next write.
    pub(crate) fn id(&self) -> io::Result<FileId> {
        let (id, _) = self.id_and_len()?;
        Ok(id)
    }

    /// Like [`Self::id`], but also returns the length in bytes.
    pub(crate) fn id_and_len(&self) -> io::Result<(FileId, u64)> {
        id_and_len_at(&self.start(), &self.path)
    }

    /// Returns the names of a directory's entries, in no particular order.
    pub(crate) fn names(&self) -> io::Result<Vec<PathBuf>> {
        let mut names = Vec::new();
        for entry in Dir::new(self.open_directory()?)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                names.push(PathBuf::from(name));
            }
        }
        // A locked directory stays reachable through its descriptor after it was removed, and then reads as empty.
        if names.is_empty() && self.is_inside_locked_directory() && self.is_removed()? {
            return Err(removed_error());
        }
        Ok(names)
    }

    /// Returns whether this directory was removed. A link count of 0 does not prove that, because some file systems
    /// always report 0. A removed directory also lacks the entry `.`.
    fn is_removed(&self) -> io::Result<bool> {
        if self.status()?.links > 0 {
            return Ok(false);
        }
        let mut entries = Dir::new(self.open_directory()?)?;
        Ok(entries.next().is_none())
    }
}

/// Like [`Location::id_and_len`], for a path that starts at the open directory `start`.
pub(crate) fn id_and_len_at(start: &dyn AsFd, path: &Path) -> io::Result<(FileId, u64)> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::StatxFlags;

        let fields = StatxFlags::INO | StatxFlags::SIZE;
        if let Ok(found) = rustix::fs::statx(start, path, AtFlags::empty(), fields) {
            let device = rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor);
            return Ok((FileId { device, inode: found.stx_ino }, found.stx_size));
        }
    }
    let status = Status::from_stat(&rustix::fs::statat(start, path, AtFlags::empty())?);
    Ok((status.id, status.len))
}

#[allow(clippy::cast_possible_truncation, clippy::unnecessary_cast, reason = "a mode has 12 bits on every target")]
const fn to_mode(mode: u32) -> Mode {
    Mode::from_bits_truncate(mode as RawMode)
}
