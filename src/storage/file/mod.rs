//! A [`Storage`] backed by the operating system's file system.
//!
//! On top of plain files it provides zero-copy reads through memory maps, a limit on open descriptors ([`pool`]),
//! handles that reopen their files transparently ([`handle`]), and paths that keep their meaning if the working
//! directory changes or a locked directory is renamed ([`resolver`]). The calls that differ between operating systems
//! are in [`platform`].

#[cfg(target_os = "linux")]
mod direct;
mod handle;
mod lock;
mod pool;
mod range_locks;
mod resolver;
mod system;

use std::fmt;
use std::fs;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use super::mmap::ForkDetector;
use super::platform::{self, CreationMode, FileExt as _, FileInfo, Location, file_info};
use super::{BootId, DirEntry, LockMode, Storage, StorageFile, StorageLock};
use crate::error::is_out_of_descriptors;
use crate::types::{Timestamp, named_variants};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, ProcessLocal};
use handle::{AccessMethods, FileHandle};
use lock::DirectoryLock;
use pool::DescriptorPool;
use range_locks::RangeLocks;
use resolver::Resolver;
use system::FileSystem;

/// Selects memory-mapped or buffered reads for a [`FileStorage`].
///
/// Mapped reads avoid a copy. No call of this crate changes the bytes that a read has returned, whichever handle or
/// process makes it. A writer that would change them replaces the file with a copy instead, which needs disk space.
///
/// Mapped reads only return pages that were in the page cache at most 10 ms earlier. Other data is copied with a read
/// call, so an unreadable block causes an ordinary error. Two risks remain until the application drops the records:
///
/// - If the operating system evicts a page, the next access reloads it without verifying its checksum again. If the
///   block has become unreadable, the process is terminated with `SIGBUS`.
/// - If a program that does not use this crate truncates the file, that raises `SIGBUS` too. If it overwrites the
///   file, the records change, which is undefined behaviour.
///
/// [`Buffered`](Self::Buffered) has neither risk.
///
/// A map takes at most twice the size of its file or 64 KiB, whichever is larger. All storages together keep at most
/// 32,768 maps, which take at most a quarter of the process's address space (`ulimit -v`). Beyond that, reads are
/// buffered.
///
/// The mapped pages that the application has read count towards its resident memory, although they belong to the page
/// cache. Pages that were read for other nodes or for Kafka clients are released as those readers advance, except
/// for the last few MiB that they read from each segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReadMode {
    /// Returns slices of a memory map, on the known local file systems of Linux.
    ///
    /// Elsewhere, a map cannot be protected from other processes, so reads are copied. So are the reads of a file that
    /// is small or read-only, or that another open handle has written to.
    Mapped,
    /// Copies every read into a new buffer. The records then never change, and keep no file alive. This is the default.
    #[default]
    Buffered,
}

named_variants!(ReadMode { Mapped = "mapped", Buffered = "buffered" });

/// A [`Storage`] backed by the operating system's file system.
///
/// An open file must be modified only through its handle, and should have one handle at a time. A second handle sees
/// the length that the file had when that handle was opened. If it writes to a file that the first handle has mapped,
/// it replaces the file. On Linux, handles find each other through shared `fcntl` locks on the files.
///
/// Relative paths are resolved against the working directory at the time the storage was created. If that directory
/// cannot be determined, they are passed to the operating system unchanged.
///
/// While a directory is [locked](Storage::lock), the paths in it refer to that directory, even if it is renamed or
/// another one takes its place. If an open file is removed or replaced, writes to it fail after the next sync, and at
/// the latest after a second.
///
/// # Windows
///
/// - Use a local NTFS volume. Reads are always buffered.
/// - New files, including backups and other copies, inherit the permissions of their directory.
/// - A locked directory cannot be renamed or removed.
/// - If another program, such as a virus scanner, blocks access to a file, a call waits for up to five seconds.
///
/// # Examples
///
/// ```
/// use std::io::IoSlice;
/// use taffrail::storage::{FileStorage, Storage};
///
/// # let directory = tempfile::tempdir()?;
/// let path = directory.path().join("notes");
/// let storage = FileStorage::new().max_open_files(64);
/// let file = storage.create(&path, 1 << 20)?;
/// file.write(0, &[IoSlice::new(b"hello world")])?;
/// file.sync()?;
/// storage.sync_directory(directory.path())?;
/// assert_eq!(&file.read(6..100)?[..], b"world");
/// # Ok::<(), std::io::Error>(())
/// ```
pub struct FileStorage {
    read_mode: ReadMode,
    mapped_writes: bool,
    pool: Arc<DescriptorPool>,
    resolver: Arc<Resolver>,
    creation_mode: CreationMode,
    /// The file systems that have been used, by device id.
    file_systems: Mutex<SortedMap<u64, FileSystem>>,
    fork_detector: Arc<ForkDetector>,
}

impl fmt::Debug for FileStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileStorage")
            .field("read_mode", &self.read_mode)
            .field("mapped_writes", &self.mapped_writes)
            .finish_non_exhaustive()
    }
}

impl Default for FileStorage {
    fn default() -> Self {
        Self::new()
    }
}

impl FileStorage {
    /// Creates a storage with [`ReadMode::Buffered`] and the default [`max_open_files`](Self::max_open_files).
    #[must_use]
    pub fn new() -> Self {
        Self {
            read_mode: ReadMode::Buffered,
            mapped_writes: false,
            pool: DescriptorPool::shared(system::default_max_open_files()),
            resolver: Arc::new(Resolver::new()),
            creation_mode: CreationMode::Inherited,
            file_systems: Mutex::new(SortedMap::new()),
            fork_detector: Arc::new(ForkDetector::new()),
        }
    }

    /// Creates a storage for copies whose sources have unknown permissions.
    pub(crate) fn private() -> Self {
        Self { creation_mode: CreationMode::private(), ..Self::new() }
    }

    /// Sets how files are read. The default is [`ReadMode::Buffered`].
    #[must_use]
    pub fn read_mode(mut self, mode: ReadMode) -> Self {
        self.read_mode = mode;
        self
    }

    /// Sets whether small, unsynced appends are copied into a memory map, which is several times faster than a system
    /// call. The default is `false`.
    ///
    /// This applies under [`Durability::Os`](crate::config::Durability::Os), and under `Auto` while it behaves as `Os`.
    /// The records still survive a crash of the process, and other processes can read them immediately.
    ///
    /// A partition maps 256 KiB at a time for appends of up to 16 KiB, once it has written 128 KiB to a segment without
    /// a sync. It first fills that space with zeros, so a full disk still causes an ordinary error. Writing zeros
    /// reserves the space only on ext4, XFS and tmpfs under Linux. On other file systems, this setting has no effect.
    ///
    /// # Risk of `SIGBUS`
    ///
    /// A write to memory cannot return an error. The process is terminated with `SIGBUS` instead if:
    ///
    /// - the disk fails, or the file system becomes read-only because of an error;
    /// - another program truncates the active segment;
    /// - the disk is full, and a reflink copy shares the blocks of the active segment.
    #[must_use]
    pub fn mapped_writes(mut self, enabled: bool) -> Self {
        self.mapped_writes = enabled;
        self
    }

    /// Gives this storage its own limit on open file descriptors. A value of 0 is treated as 1.
    ///
    /// By default, all storages in the process share one limit: half of the process's soft limit on open files (`ulimit
    /// -n`), clamped to between 8 and 16,384. Up to a quarter of these descriptors hold locks on partition directories,
    /// and on the mapped files of an overlay file system.
    ///
    /// Some locks do not count towards the limit: each log, and each partition opened without a log, uses two more
    /// descriptors. A partition of a log uses one more if its directory is a symbolic link or a mount point.
    ///
    /// Any number of files can be in use: the least recently used ones are closed, and reopened on demand. Files with
    /// unsynced writes are closed last, after being synced. Concurrent calls can briefly exceed the limit by one file
    /// per thread.
    #[must_use]
    pub fn max_open_files(mut self, count: usize) -> Self {
        self.pool = Arc::new(DescriptorPool::new(count));
        self
    }

    /// Returns whether the current process is a fork of the one that created this storage. A forked child does not own
    /// the files and locks.
    #[must_use]
    pub fn is_forked(&self) -> bool {
        self.fork_detector.is_forked()
    }

    pub(crate) fn fork_detector(&self) -> Arc<ForkDetector> {
        Arc::clone(&self.fork_detector)
    }

    /// Returns whether a file takes less disk space than its length, as after `cp --sparse=always`.
    pub(crate) fn is_sparse(&self, path: &Path) -> io::Result<bool> {
        let file = self.resolver.resolve(path)?.open_read_only()?;
        platform::is_sparse(&file)
    }

    /// Fails if the last component of `path` exists, and is a symbolic link or a special file.
    pub(crate) fn check_ordinary(&self, path: &Path) -> io::Result<()> {
        match self.resolver.resolve(path)?.is_ordinary() {
            Ok(true) => Ok(()),
            Ok(false) => Err(io::Error::other(
                "it is a symbolic link or a special file, which could lead anywhere; remove it, or put its target there",
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Denies everyone but the owner access to a directory and its files. Returns whether the directory had allowed any.
    pub(crate) fn make_private(&self, directory: &Path) -> io::Result<bool> {
        platform::make_private(&self.resolver.resolve(directory)?)
    }

    /// Implements [`Storage::restrict_access`]. A source of `None` counts as readable only by its owner.
    ///
    /// If `copy` is a locked directory, the user may have supplied it, so it keeps its permissions. Its present and
    /// future entries are restricted instead. With a [`file_mode`](Self::file_mode), the permissions of new entries are
    /// fixed, so the directory itself must be restricted.
    pub(crate) fn restrict(&self, copy: &Path, source: Option<&Path>) -> io::Result<()> {
        let location = self.resolver.resolve(copy)?;
        let source = source.map(|source| self.resolver.resolve(source)).transpose()?;
        let has_file_mode = self.creation_mode.is_exact();
        // For a locked directory, the resolver remembers the classes of users (group, others) that earlier calls have
        // denied access to its entries. For any other path, `denied_in` returns `None`.
        if let Some(already_denied) = self.resolver.denied_in(copy)
            && !has_file_mode
        {
            let restrict = || platform::restrict_entries(&location, source.as_ref(), already_denied);
            let denied = retry_with_eviction(&self.pool, restrict)?;
            self.resolver.deny_in(copy, denied);
            return Ok(());
        }
        match source {
            Some(source) => retry_with_eviction(&self.pool, || platform::restrict(&location, &source)),
            None => platform::make_private(&location).map(drop),
        }
    }

    /// Syncs the file system that holds `directory`. Only Linux has a call for that. Elsewhere, this relies on the sync
    /// of the directory to commit the file system's earlier changes to metadata.
    pub(crate) fn sync_file_system(&self, directory: &Path) -> io::Result<()> {
        let location = self.resolver.resolve(directory)?;
        let directory = retry_with_eviction(&self.pool, || location.open_for_sync())?;
        #[cfg(target_os = "linux")]
        rustix::fs::syncfs(&directory)?;
        directory.sync_all().map_err(failed_sync)
    }

    pub(crate) fn open_file_count(&self) -> usize {
        self.pool.open_count()
    }

    /// Sets the permissions of new files, such as `0o640`, regardless of the umask. New directories get the same
    /// permissions, and can be searched by those who can read them. Existing files do not change.
    ///
    /// By default, a new log, partition or backup gets a directory that only its owner can use. In a directory that
    /// exists, the umask applies, except that a user who cannot search the directory gets no permissions.
    ///
    /// With this setting, a copy such as the journal or a backup is never more readable than its source, even if the
    /// permissions of the copy's directory must be narrowed. The owner can always read and write, and bits outside
    /// `0o666` are ignored.
    ///
    /// None of this applies to [Windows](Self#windows).
    #[must_use]
    pub fn file_mode(mut self, mode: u32) -> Self {
        self.creation_mode = CreationMode::exact((mode & 0o666) | 0o600);
        self
    }

    /// Chooses the optimizations that both the settings and the file's file system allow.
    fn access_methods(&self, opened: &OpenedFile) -> AccessMethods {
        let device = opened.metadata.id.device;
        let file_system = *self.file_systems.lock().entry(device).or_insert_with(|| FileSystem::of(&opened.file));
        AccessMethods {
            maps_reads: self.read_mode == ReadMode::Mapped && file_system.is_local,
            maps_appends: self.mapped_writes && file_system.overwrites_in_place,
            preallocates: file_system.has_large_folios,
            allocates_in_steps: file_system.frees_whole_extents,
            #[cfg(target_os = "linux")]
            reads_directly: false,
        }
    }

    fn open_reader(&self, path: &Path, methods: AccessMethods) -> io::Result<Arc<dyn StorageFile>> {
        self.pool.evict_if_full();
        let location = self.resolver.resolve(path)?;
        let file = retry_with_eviction(&self.pool, || location.open_read_only())?;
        let opened = OpenedFile { metadata: file_info(&file)?, file, is_writable: false };
        Ok(FileHandle::new(&self.pool, &self.resolver, path, opened, /* capacity */ 0, methods))
    }

    fn new_handle(&self, path: &Path, capacity: u64, opened: OpenedFile) -> Arc<dyn StorageFile> {
        let methods = self.access_methods(&opened);
        FileHandle::new(&self.pool, &self.resolver, path, opened, capacity, methods)
    }
}

impl Storage for FileStorage {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.pool.evict_if_full();
        let location = self.resolver.resolve(path)?;
        let opened = open_with_eviction(&self.pool, &location)?;
        Ok(self.new_handle(path, capacity, opened))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.open_reader(path, AccessMethods::default())
    }

    #[cfg(target_os = "linux")]
    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn StorageFile>> {
        self.open_reader(path, AccessMethods { reads_directly: true, ..AccessMethods::default() })
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.pool.evict_if_full();
        let location = self.resolver.resolve(path)?;
        let denied = self.resolver.denied_at(path);
        let file = retry_with_eviction(&self.pool, || self.creation_mode.create_file(&location, denied))?;
        let metadata = file_info(&file)?;
        Ok(self.new_handle(path, capacity, OpenedFile { file, metadata, is_writable: true }))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let location = self.resolver.resolve(path)?;
        let denied = self.resolver.denied_at(path);
        let Err(error) = self.creation_mode.create_directory(&location, denied) else { return Ok(()) };
        if error.kind() == io::ErrorKind::AlreadyExists && location.status().is_ok_and(|status| status.is_directory) {
            return Ok(());
        }
        Err(error)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.resolver.resolve(path)?.remove()
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.resolver.resolve(path)?.remove_directory()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = self.resolver.resolve(from)?;
        let to = self.resolver.resolve(to)?;
        from.rename(&to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = self.resolver.resolve(from)?;
        platform::check_linkable(&from, self.resolver.denied_at(to))?;
        let to = self.resolver.resolve(to)?;
        from.link(&to)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<DirEntry>> {
        let directory = self.resolver.resolve(directory)?;
        let names = retry_with_eviction(&self.pool, || directory.names())?;
        let mut entries = Vec::new();
        for name in names {
            if let Some(entry) = inspect_entry(&directory, &name) {
                entries.push(entry);
            }
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        Ok(self.resolver.resolve(path)?.status()?.modified)
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        let location = self.resolver.resolve(path)?;
        let file = retry_with_eviction(&self.pool, || location.open_writable())?;
        file.set_modified(time.into())
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let location = self.resolver.resolve(path)?;
        let directory = retry_with_eviction(&self.pool, || location.open_for_sync())?;
        directory.sync_all().map_err(failed_sync)
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        let lock = retry_with_eviction(&self.pool, || match mode {
            LockMode::Exclusive => DirectoryLock::exclusive(&self.resolver, path, self.creation_mode),
            LockMode::Shared => DirectoryLock::shared(&self.resolver.resolve(path)?),
        })?;
        Ok(Box::new(ProcessLocal::new(lock)))
    }

    fn lock_subdirectory(&self, path: &Path) -> io::Result<Option<Box<dyn StorageLock>>> {
        self.pool.evict_if_full();
        let lock = retry_with_eviction(&self.pool, || DirectoryLock::subdirectory(&self.resolver, &self.pool, path))?;
        Ok(Some(Box::new(ProcessLocal::new(lock))))
    }

    fn restrict_access(&self, copy: &Path, source: &Path) -> io::Result<()> {
        self.restrict(copy, Some(source))
    }

    fn boot_id(&self) -> Option<BootId> {
        platform::boot_id().map(BootId)
    }

    fn as_file_storage(&self) -> Option<&FileStorage> {
        Some(self)
    }
}

/// Describes an entry of `directory`. Returns `None` if it was removed concurrently.
fn inspect_entry(directory: &Location, name: &Path) -> Option<DirEntry> {
    let location = directory.join(name);
    let name = name.to_string_lossy().into_owned();
    match location.status() {
        Ok(status) if status.is_directory => Some(DirEntry { name, len: 0, is_directory: true }),
        Ok(status) => Some(DirEntry { name, len: status.len, is_directory: false }),
        Err(error) => {
            let was_removed = !location.has_entry() && error.kind() == io::ErrorKind::NotFound;
            if was_removed {
                return None;
            }
            // List dangling and inaccessible symlinks too, so that opening them reports the error. Omitting them would
            // make a segment on an unmounted disk appear not to exist.
            Some(DirEntry { name, len: 0, is_directory: false })
        }
    }
}

struct OpenedFile {
    file: fs::File,
    metadata: FileInfo,
    is_writable: bool,
}

/// Opens a file for reading and writing, falling back to read-only if writing is not permitted.
fn open_file(location: &Location) -> io::Result<OpenedFile> {
    let (file, is_writable) = match location.open_writable() {
        Ok(file) => (file, true),
        Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem) => {
            (location.open_read_only()?, false)
        }
        Err(error) => return Err(error),
    };
    let metadata = file_info(&file)?;
    Ok(OpenedFile { file, metadata, is_writable })
}

fn open_with_eviction(pool: &DescriptorPool, location: &Location) -> io::Result<OpenedFile> {
    retry_with_eviction(pool, || open_file(location))
}

/// Calls `open`, closing a pooled file and retrying whenever the process or system is out of descriptors.
fn retry_with_eviction<T>(pool: &DescriptorPool, mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        let error = match open() {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        if !is_out_of_descriptors(&error) {
            return Err(error);
        }
        let evicted = pool.evict_one();
        if !evicted {
            return Err(error);
        }
    }
}

/// Converts the error of a sync that has run, so that it never has the code for too many open files.
///
/// Callers take that code to mean that the sync did not start, and can be repeated without losing data. However, a file
/// system in user space may fail a sync with any code.
fn failed_sync(error: io::Error) -> io::Error {
    if is_out_of_descriptors(&error) { io::Error::other(error) } else { error }
}

/// Returns `len` zeros. Unlike `vec!`, this does not abort the process if it lacks the address space.
#[cfg(target_os = "linux")]
fn allocate_buffer(len: usize) -> io::Result<Vec<u8>> {
    let mut buffer = Vec::new();
    buffer.try_reserve_exact(len)?;
    buffer.resize(len, 0);
    Ok(buffer)
}

/// Writes the slices consecutively and returns the end position.
#[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
#[inline(always)]
fn write_slices(file: &fs::File, position: u64, slices: &[IoSlice<'_>]) -> io::Result<u64> {
    match slices {
        [] => Ok(position),
        [slice] => {
            // Unlike `write_all_at`, this makes the system call without further stack frames.
            let written = platform::write_at(file, slice, position)?;
            if written < slice.len() {
                file.write_all_at(&slice[written..], position + written as u64)?;
            }
            Ok(position + slice.len() as u64)
        }
        _ => write_coalesced(file, position, slices),
    }
}

/// Coalesces small slices into one write, because a copy is cheaper than a system call.
fn write_coalesced(file: &fs::File, mut position: u64, slices: &[IoSlice<'_>]) -> io::Result<u64> {
    const MAX_COALESCED_BYTES: usize = 64 << 10;
    let mut buffer = Vec::new();
    for slice in slices {
        if buffer.len() + slice.len() > MAX_COALESCED_BYTES && !buffer.is_empty() {
            file.write_all_at(&buffer, position)?;
            position += buffer.len() as u64;
            buffer.clear();
        }
        if slice.len() > MAX_COALESCED_BYTES {
            file.write_all_at(slice, position)?;
            position += slice.len() as u64;
        } else {
            buffer.extend_from_slice(slice);
        }
    }
    file.write_all_at(&buffer, position)?;
    Ok(position + buffer.len() as u64)
}

/// Writes a synced copy of the first `len` bytes of `file` to `target`.
///
/// Returns the open copy, its attributes, and the lock that tells other handles that the copy is being written.
fn copy_prefix(file: &fs::File, target: &Location, len: u64) -> io::Result<(fs::File, FileInfo, RangeLocks)> {
    const BLOCK_BYTES: u64 = 256 << 10;
    // An interrupted copy may have left a file here. Do not reuse it, because it may have been linked to since.
    if target.has_entry() {
        target.remove()?;
    }
    let copy = target.open_or_create(0o600)?;
    let mut range_locks = RangeLocks::new();
    let is_locked = range_locks.try_lock_for_writes(&copy, 0)?;
    if !is_locked {
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, "another handle is using the file's temporary copy"));
    }
    platform::copy_permissions(&copy, file)?;
    let mut block = Vec::new();
    let mut position = 0;
    while position < len {
        let block_len = (len - position).min(BLOCK_BYTES);
        block.resize(usize::try_from(block_len).expect("the block size fits in usize"), 0);
        file.read_exact_at(&mut block, position)?;
        copy.write_all_at(&block, position)?;
        position += block.len() as u64;
    }
    copy.sync_all()?;
    let metadata = file_info(&copy)?;
    Ok((copy, metadata, range_locks))
}
