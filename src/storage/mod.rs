//! File system abstraction.
//!
//! A log uses [`FileStorage`], the operating system's file system, by default. Pass your own instance to
//! `LogBuilder::storage` to choose the [`ReadMode`] or to limit open files.
//!
//! To store data elsewhere, implement [`Storage`] and [`StorageFile`]. The `testkit` feature provides a conformance
//! suite for them, and `MemoryStorage`, which keeps files in memory and simulates crashes and I/O errors. An
//! implementation that wraps another one must forward every method, including those that have a default.
//!
//! If a method panics, the log or partition catches the panic and fails. It stops changing its files, and recovers them
//! when it is closed and opened again, as it does after a crash.
//!
//! # Disk model
//!
//! The log relies on these assumptions:
//!
//! 1. Bytes covered by a completed [`StorageFile::sync`] survive a power loss, as does the file length needed to read
//!    them.
//! 2. Unsynced writes may be kept, lost or torn, in any order and at any granularity.
//! 3. Creating, renaming and removing a directory entry are atomic, and durable after [`Storage::sync_directory`].
//!    Until then, each may be lost.
//! 4. After a failed sync, the state of the unsynced bytes is unknown, even if they read back correctly. They must be
//!    rewritten and synced to become durable.
//! 5. Writes are immediately visible to the same process, synced or not.
//! 6. A call that fails with the system's error for too many open files has had no effect, and may be repeated. If it
//!    was a sync, the next one still reports any earlier failure to write the file back.

pub(crate) mod checkpoint;
pub(crate) mod directory;
#[cfg(feature = "log")]
pub(crate) mod directory_names;
mod file;
#[cfg_attr(not(feature = "log"), allow(dead_code, reason = "only a log has partitions to check"))]
pub(crate) mod formats;
mod loan;
#[cfg(any(test, feature = "testkit"))]
mod memory;
mod mmap;
#[cfg(any(windows, test, feature = "testkit"))]
mod pending_removals;
mod platform;
#[cfg(target_os = "linux")]
mod residency;
pub(crate) mod rewriter;
pub(crate) mod unreadable;
#[cfg(feature = "log")]
pub(crate) mod untrusted;

use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

pub use self::file::{FileStorage, ReadMode};
#[cfg(any(test, feature = "testkit"))]
pub use self::memory::{Fault, MemoryStorage, Operation, OperationKind};
pub(crate) use self::mmap::ForkDetector;
#[cfg(all(feature = "tcp", feature = "wire"))]
pub(crate) use self::platform::open_file_limit;
use crate::types::Timestamp;

/// A directory entry, returned by [`Storage::list`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DirEntry {
    /// The file name, without the directory.
    pub name: String,
    /// The length in bytes, or 0 for a directory.
    pub len: u64,
    /// Whether the entry is a directory.
    pub is_directory: bool,
}

impl DirEntry {
    /// Creates the entry for a file of `len` bytes.
    #[must_use]
    pub const fn file(name: String, len: u64) -> Self {
        Self { name, len, is_directory: false }
    }

    /// Creates the entry for a directory.
    #[must_use]
    pub const fn directory(name: String) -> Self {
        Self { name, len: 0, is_directory: true }
    }
}

/// Identifies one boot of the operating system. Equal values mean that there was no reboot in between.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BootId(pub String);

/// The kind of lock to acquire with [`Storage::lock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockMode {
    /// Excludes all other holders.
    Exclusive,
    /// Allows other shared holders.
    Shared,
}

/// A lock that is held until it is dropped.
pub trait StorageLock: Send + Sync + fmt::Debug {
    /// Returns a short name for what an exclusive lock has locked, or `None` (the default) if there is no such name.
    ///
    /// Two locks with the same id must exclude each other, on any machine. A copy of the directory therefore needs
    /// another id. A node that restarts with the same id knows that its previous process has ended, so that process's
    /// consumers leave their groups at once. Without an id, the groups wait for their sessions to expire.
    fn id(&self) -> Option<String> {
        None
    }
}

/// A file system that stores the log's directories and files.
///
/// Paths are passed through as the application supplied them, and may be relative. Every method can be called from any
/// thread. A missing file or directory must be reported as [`io::ErrorKind::NotFound`]. Besides the errors listed, any
/// fallible method may return other I/O errors.
///
/// A file is modified through one handle at a time. A second handle sees at least the bytes that existed when it was
/// opened, unless the first handle truncates them.
pub trait Storage: Send + Sync + fmt::Debug + 'static {
    /// Opens an existing file.
    ///
    /// `capacity` is the size in bytes that the file is expected to reach. An implementation may use it to prepare for
    /// reads, for example to size a memory map, but allocates no space for it.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>>;

    /// Opens an existing file only for reading, while another handle or process may be changing it.
    ///
    /// Reads must stay safe if another program truncates the file, so they must not use a memory map. The default calls
    /// [`open`](Self::open). A storage that wraps [`FileStorage`] must therefore forward this method, because the
    /// `open` of `FileStorage` may map the file.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.open(path, 0)
    }

    /// Like [`open_read_only`](Self::open_read_only), for verifying what the disk holds. Reads should neither use nor
    /// fill a cache. The default calls `open_read_only`.
    ///
    /// If a full disk prevents overwriting, recovery takes what this returns after a sync to be durable. A storage on
    /// which overwriting needs space, and whose cache keeps the data of a failed sync, must therefore implement this.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.open_read_only(path)
    }

    /// Creates and opens an empty file. See [`open`](Self::open) for `capacity`.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::AlreadyExists`] if `path` exists, or [`io::ErrorKind::NotFound`] if its parent does
    /// not.
    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>>;

    /// Creates a directory, unless it already exists.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the parent does not exist, or [`io::ErrorKind::AlreadyExists`] if `path`
    /// is a file.
    fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// Open handles can still be dropped safely. Reads through them may either succeed or return
    /// [`io::ErrorKind::NotFound`].
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory. A removed file that is still open may count as an entry.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::DirectoryNotEmpty`] if it has entries, or [`io::ErrorKind::NotFound`] if it does not
    /// exist.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;

    /// Renames a file that is not open, replacing any file at `to`. Use [`StorageFile::rename`] for an open file.
    ///
    /// The log never replaces a file that it keeps open, so an implementation may reject that.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if `from` or the parent of `to` does not exist.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Creates `to` as a hard link to `from`, on the same file system.
    ///
    /// Truncating through one path breaks the link, and the other path keeps the full contents. The first write or
    /// extension through a handle should break it too, because operators copy logs with links. A handle that has
    /// already written may go on changing both paths.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::AlreadyExists`] if `to` exists, or [`io::ErrorKind::NotFound`] if `from` does not.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Returns the entries of a directory, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the directory does not exist.
    fn list(&self, directory: &Path) -> io::Result<Vec<DirEntry>>;

    /// Returns a file's modification time, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    fn modified(&self, path: &Path) -> io::Result<Timestamp>;

    /// Sets a file's modification time. The change need not survive a power loss.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()>;

    /// Makes earlier creations, renames and removals in a directory durable.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be opened or synced. The changes may then not be durable.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// Locks the directory that contains the lock file `path`, without blocking.
    ///
    /// The lock belongs to the directory, so it stays in effect if the file is removed or replaced. An exclusive holder
    /// creates the file if necessary, and writes its process id to it in decimal, if there is space.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::WouldBlock`] if this or another process holds a conflicting lock.
    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>>;

    /// Locks a subdirectory of a directory that the caller has locked exclusively, without blocking or creating a file.
    ///
    /// This lock keeps out any process that reaches the subdirectory by another path, such as a symbolic link. The
    /// default returns `None`, which suits a storage in which a directory has only one path.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::WouldBlock`] if this or another process holds a lock on the subdirectory.
    fn lock_subdirectory(&self, _path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        Ok(None)
    }

    /// Restricts the permissions of the file or directory `copy`, so that users who cannot read `source` have no access
    /// to it. If `source` is a directory, a user must be able to read all of its files to keep access.
    ///
    /// If `copy` is a [locked](Self::lock) directory, [`FileStorage`] restricts its present and future entries instead,
    /// and exempts a group for which the directory is meant.
    ///
    /// The log calls this before it copies data. The default does nothing, which suits a storage without permissions.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::NotFound`] if either path does not exist. Also fails if the permissions of `copy` must
    /// change, but cannot.
    fn restrict_access(&self, _copy: &Path, _source: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Returns the id of the current boot, or `None` if it is unknown.
    fn boot_id(&self) -> Option<BootId>;

    /// Returns the [`FileStorage`] that this storage is or wraps, or `None` (the default) for any other storage.
    ///
    /// The log uses it to count open files, find symbolic links, keep secrets private, and detect a forked process.
    fn as_file_storage(&self) -> Option<&FileStorage> {
        None
    }
}

impl dyn Storage {
    /// Returns whether the files belong to the process from which the current one was forked.
    pub(crate) fn is_forked(&self) -> bool {
        self.as_file_storage().is_some_and(FileStorage::is_forked)
    }
}

/// An open file. Positions are in bytes from the start of the file.
///
/// Every method can be called from any thread, but only one thread at a time writes, truncates or renames. Bytes
/// returned by [`read`](Self::read) never change, even after a later write, truncation, rename or removal. Reads do not
/// wait for writes, and may observe any part of a concurrent write.
///
/// Zero-copy reads can be expected only below the end of the written data. Zeros added by [`extend`](Self::extend), and
/// bytes being overwritten, may be copied on every read.
pub trait StorageFile: Send + Sync + fmt::Debug {
    /// Writes all of `slices` consecutively, starting at `position`.
    ///
    /// If other programs can remove or replace the file, writes should start to fail soon after that has happened.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidInput`], without changing the file, if `position` is past its end. After any
    /// other error, any part of the data may have been written and the file may have grown.
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()>;

    /// Writes like [`write`](Self::write), but may use space that is set aside for recovering from a full disk.
    ///
    /// A partition calls this to end a transaction. The default calls [`write`](Self::write).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`write`](Self::write).
    fn write_reserved(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        self.write(position, slices)
    }

    /// Overwrites a few bytes at `position` with data that may be lost in a crash, even after a [`sync`](Self::sync).
    /// The caller has already called [`unshare`](Self::unshare), so the file has no other hard links.
    ///
    /// A partition calls this after every sync, to record the offset up to which its log is synced. The default calls
    /// [`write`](Self::write).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`write`](Self::write).
    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(position, &[IoSlice::new(bytes)])
    }

    /// Extends the file to `len` bytes by writing zeros, which take up disk space. Has no effect on a longer file.
    ///
    /// # Errors
    ///
    /// Fails if the zeros cannot be written, for example on a full disk. The file may then be partly extended.
    fn extend(&self, len: u64) -> io::Result<()>;

    /// Indicates that a write to `range` is about to grow the file, and that more appends will follow without a sync.
    ///
    /// If it makes those appends cheaper, an implementation may extend the file with zeros and return its new length.
    /// Otherwise it returns `None`, as the default does. It leaves any error for the write to report.
    fn prepare_append(&self, _range: Range<u64>) -> Option<u64> {
        None
    }

    /// Reads the part of `range` that lies within the file. The result is short or empty if the file ends early.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error. May return [`io::ErrorKind::NotFound`] if the file was removed.
    ///
    /// The log treats bytes as corrupt if reading them fails twice with the system's error for a bad block, such as
    /// `EIO`, or with [`io::ErrorKind::Other`] or [`io::ErrorKind::InvalidData`], while [`len`](Self::len) succeeds.
    /// Use another kind, such as [`io::ErrorKind::TimedOut`], for a storage that is only unavailable.
    fn read(&self, range: Range<u64>) -> io::Result<Bytes>;

    /// Indicates that `range` is unlikely to be read again soon. It may extend past the end of the file.
    ///
    /// An implementation may release the memory that it uses for the range, but the results of earlier reads must stay
    /// valid. The default does nothing.
    fn release_range(&self, _range: Range<u64>) {}

    /// Truncates the file to `len` bytes. Has no effect on a shorter file.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error. The file then has its old length, with one exception. An implementation may truncate by
    /// replacing the file with a shorter copy. If it then fails to sync the directory, the file has the new length,
    /// and the handle behaves as after such a failure of [`unshare`](Self::unshare).
    fn truncate(&self, len: u64) -> io::Result<()>;

    /// Detaches the file from its other hard links ([`Storage::link`]), if any, by durably replacing it with a copy.
    ///
    /// The other links keep their contents. Call this before modifying a file that may have been linked while open.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be inspected, or the copy cannot be written and synced. If only the sync of the
    /// directory fails, the handle must repeat that sync before any later modification or sync can succeed.
    fn unshare(&self) -> io::Result<()>;

    /// Renames the file within its directory, replacing any file at `to`.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidInput`] if `to` is in another directory. Also fails if the handle's path no
    /// longer refers to this file. Nothing is renamed in either case.
    fn rename(&self, to: &Path) -> io::Result<()>;

    /// Makes all earlier writes, extensions and truncations of the file durable, including those made through other
    /// handles.
    ///
    /// # Errors
    ///
    /// Fails if this sync or an earlier background writeback failed. The unsynced bytes must then be rewritten before
    /// another sync can make them durable. A failure may be reported only once, even if several syncs overlap.
    fn sync(&self) -> io::Result<()>;

    /// Indicates that the unsynced bytes in `range`, which may extend past the end of the file, can be written to disk.
    ///
    /// A log calls this shortly before a sync, and steadily for segments that it does not sync. It makes nothing
    /// durable, and the next [`sync`](Self::sync) must report any failure. The call may block, but should not delay
    /// writes after the range. The default does nothing.
    fn start_writeback(&self, _range: Range<u64>) {}

    /// Returns the file length in bytes. This includes preallocated zeros, so it does not indicate where the log data
    /// ends.
    ///
    /// # Errors
    ///
    /// Fails if the length cannot be determined.
    fn len(&self) -> io::Result<u64>;

    /// Indicates that this handle is no longer in use, although it may not be dropped for a while.
    ///
    /// An implementation should close the underlying file, so that removing the file frees its space. Later calls must
    /// still work for as long as the file exists. The default does nothing.
    fn release(&self) {}

    /// Returns whether the file length is 0.
    ///
    /// # Errors
    ///
    /// Returns any error from [`len`](Self::len).
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}
