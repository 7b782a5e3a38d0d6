//! The file handle of [`FileStorage`](super::FileStorage).
//!
//! The descriptor and memory map are opened on demand, and the [pool](super::pool) may close them between operations.
//!
//! A mapped read returns a *loan*: a reference to bytes in the memory map, which must not change while it is held. Only
//! bytes before the *stable end* can be loaned. An `Extent` tracks that position and the file's length. The
//! descriptor's [range locks](super::range_locks) protect the loans from other handles and processes.
//!
//! Locks are acquired in this order:
//!
//! | Lock | Guards | Held during |
//! |---|---|---|
//! | `writer` | the writer's descriptor, extent and range locks | write, extend, truncate, map, close |
//! | `location` | the file's path and identity | open, rename, truncate |
//! | `file`, [`MmapSlot`] | pointers | a pointer clone or swap |
//!
//! A reader that needs a new map while the writer is busy copies instead. A reader of an open file therefore never
//! waits for another thread's I/O, and a write takes one uncontended lock.
//!
//! A closed file is reopened at its current path and must have the same identity. It may have become shorter, for
//! example because its writer is another handle and has removed the preallocated zeros. Reads then end early, as they
//! would through a descriptor that had stayed open.
//!
//! A file may be a hard or symbolic link to a file of another log, for example after `cp -al`. Before its first
//! modification, a handle therefore replaces such a link with a copy, which *unshares* the file. A handle also switches
//! to a copy to change bytes that are loaned. If the directory's sync fails after either replacement, a power loss
//! could bring the original back. Each later modification or sync repeats the directory's sync until it succeeds.
//!
//! Writes to a file that was removed or replaced would succeed, and be lost. A write therefore first checks that the
//! path still refers to the file, if there has been a sync or [`PATH_CHECK_INTERVAL`] has passed since the last check.
//! The same check finds a file that another process has truncated, unless a write since then has restored its length.
//!
//! The operating system may report a writeback error only once, to one descriptor. A file with unsynced writes is
//! therefore never closed while it is in use: the pool must sync it first. If that sync fails, the handle saves the
//! error and returns it from the next `sync` call by its *owner*, the code that opened the file.

use std::fmt;
use std::fs;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::super::StorageFile;
use super::super::loan::{Extent, LoanResult, Mapping, MmapSlot};
use super::super::mmap::{AppendMap, FileMap, loan_into_bytes};
use super::super::platform::{
    self, Directory, FileExt as _, FileId, FileInfo, Location, file_info, id_and_len_at, removed_error,
};
use super::pool::{CloseResult, DescriptorPool, PooledFile, Registration};
use super::range_locks::RangeLocks;
use super::resolver::Resolver;
use super::system;
use super::{OpenedFile, copy_prefix, failed_sync, open_with_eviction, retry_with_eviction, write_slices};
use crate::clock::{MonotonicTime, coarse_monotonic};
use crate::storage::directory::if_exists;
use crate::util::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::util::sync::{self, Mutex, RwLock};

/// Files whose length and capacity are both below this size are cheaper to copy than to map.
const MIN_MAPPED_BYTES: u64 = 64 << 10;

/// The longest time for which unsynced writes continue without a check that the file is still at its path. The public
/// documentation promises one second. This value is lower because `coarse_monotonic` lags behind the real time.
const PATH_CHECK_INTERVAL: Duration = Duration::from_millis(950);
const _: () = assert!(PATH_CHECK_INTERVAL.as_millis() < 1000, "the documentation promises one second");

/// Zeros are written in blocks of this size.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Ahead of unsynced appends, the file is extended with zeros in steps. A step is a power of two between these sizes.
const MIN_PREALLOCATION_BYTES: u64 = 16 << 10;
const MAX_PREALLOCATION_BYTES: u64 = 256 << 10;

/// For larger appends, a map saves little over a system call.
const MAX_MAPPED_APPEND_BYTES: u64 = 16 << 10;

/// The alternatives to plain read and write calls that a handle uses.
#[derive(Clone, Copy, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the methods are independent")]
pub(super) struct AccessMethods {
    pub(super) maps_reads: bool,
    pub(super) maps_appends: bool,
    /// Whether the file is also extended with zeros ahead of appends that are not mapped. Linux then caches that space
    /// as one large unit of memory (a *folio*) instead of many pages, which saves more time than the zeros cost.
    pub(super) preallocates: bool,
    /// Whether `extend` allocates each block of zeros separately, so that a truncation can free it.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux can allocate"))]
    pub(super) allocates_in_steps: bool,
    /// Whether reads bypass the page cache.
    #[cfg(target_os = "linux")]
    pub(super) reads_directly: bool,
}

/// A handle to a file whose descriptor can be closed and reopened transparently.
pub(super) struct FileHandle {
    weak_self: Weak<FileHandle>,
    pool: Arc<DescriptorPool>,
    resolver: Arc<Resolver>,
    /// The open parent directory, if this storage has locked it. With it, `check_path` need not resolve the whole path.
    locked_parent: Weak<Directory>,
    /// The size in bytes that the file is expected to reach. It is used to size memory maps.
    capacity: u64,
    methods: AccessMethods,
    /// Whether the file was writable when it was last opened.
    is_writable: AtomicBool,
    /// Whether another thread writes the file back as it grows. Appends then leave the allocation of blocks to that
    /// thread, because it can wait for the disk.
    #[cfg(target_os = "linux")]
    has_steady_writeback: AtomicBool,
    /// The value of the pool's logical clock when the file was last used.
    last_used: AtomicU64,
    /// The [`coarse_monotonic`] time from which a write checks the path again. A sync resets it to 0.
    next_path_check: AtomicU64,
    /// Counts modifications. The file is dirty while this differs from `synced_changes`.
    changes: AtomicU64,
    synced_changes: AtomicU64,
    /// The OS error code of a failed sync by the pool, not yet returned to the owner. The lock is held during that
    /// sync, so the owner cannot miss an error that the OS has reported but the pool has not yet stored.
    deferred_sync_error: Mutex<Option<i32>>,
    /// Whether a copy has replaced the file since the directory was last synced. Changed under the `location` lock.
    needs_directory_sync: AtomicBool,
    location: Mutex<FileLocation>,
    file: RwLock<Option<Arc<fs::File>>>,
    /// The open file's place in the pool. Changed only under the write lock of `file`.
    registration: Mutex<Option<Arc<Registration>>>,
    /// The current memory map and extent. Readers get the file's length here, without the `writer` lock.
    mmap_slot: MmapSlot<FileMap>,
    writer: Mutex<Writer>,
}

/// The memory map that a read needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MapRequest {
    Any,
    /// The file has outgrown its current map.
    Larger,
}

struct FileLocation {
    /// The absolute path.
    path: PathBuf,
    identity: FileIdentity,
}

struct Writer {
    file: Option<Arc<fs::File>>,
    extent: sync::Arc<Extent>,
    range_locks: RangeLocks,
    /// A map of the preallocated space. It must be dropped before the file is truncated.
    append_map: Option<AppendMap>,
    /// Whether this handle has made sure that the file is not a link to another one.
    is_unshared: bool,
}

impl Writer {
    fn file(&self) -> &fs::File {
        self.file.as_deref().expect("ensure_writer_open was called first")
    }

    /// Tries to take the range lock for changing the bytes from `position` onwards. Returns `false` if the map of
    /// another descriptor prevents that.
    #[inline]
    fn try_lock_for_writes(&mut self, position: u64) -> io::Result<bool> {
        let file = self.file.as_deref().expect("ensure_writer_open was called first");
        self.range_locks.try_lock_for_writes(file, position)
    }

    /// Tries to take the range lock that a map needs. Returns `false` if that fails, or if the file is closed.
    fn try_lock_for_map(&mut self) -> bool {
        let Some(file) = &self.file else { return false };
        self.range_locks.try_lock_for_map(file, self.extent.length())
    }

    /// Writes the slices, through the map if it covers them, and returns the end position.
    #[inline]
    fn write(&mut self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<u64> {
        if let (Some(map), [bytes]) = (&mut self.append_map, slices) {
            let is_written = map.try_write(position, bytes);
            if is_written {
                return Ok(position + bytes.len() as u64);
            }
        }
        write_slices(self.file(), position, slices)
    }

    /// Allocates the next 2 MiB on disk if growing to `len` takes the file past a multiple of that size. This is
    /// cheaper than letting writes reserve one block at a time. The truncation that removes the zeros frees the unused
    /// blocks.
    ///
    /// For example, growing from 3.9 MiB to 4.1 MiB allocates the bytes from 4 MiB to 6 MiB. The first allocation
    /// starts at 2 MiB, so a smaller file gets none.
    #[cfg(target_os = "linux")]
    fn allocate_blocks(&self, len: u64) {
        const STEP_BYTES: u64 = 2 << 20;
        let start = self.extent.length().next_multiple_of(STEP_BYTES).max(STEP_BYTES);
        if start < len {
            self.allocate(start, STEP_BYTES);
        }
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, position: u64, len: u64) {
        // After a failure, the writes allocate their own blocks.
        let _ = rustix::fs::fallocate(self.file(), rustix::fs::FallocateFlags::KEEP_SIZE, position, len);
    }

    /// Extends the file with zeros towards `len`, in a single system call that may stop early.
    fn append_zeros(&self, len: u64) -> io::Result<()> {
        let start = self.extent.length();
        let mut remaining = usize::try_from(len.saturating_sub(start)).unwrap_or(0);
        let mut slices = Vec::new();
        while remaining > 0 {
            let block_len = remaining.min(ZEROS.len());
            slices.push(IoSlice::new(&ZEROS[..block_len]));
            remaining -= block_len;
        }
        let written = platform::write_vectored_at(self.file(), &slices, start)?;
        self.extent.set_length(start + written as u64);
        Ok(())
    }
}

impl Drop for Writer {
    /// Reduces the descriptor's range locks to those that its loans still need.
    fn drop(&mut self) {
        self.append_map = None;
        let loaned_end = self.extent.stop_lending_from(0);
        if let Some(file) = &self.file {
            self.range_locks.release(file, loaned_end);
        }
    }
}

/// Device, inode and creation time. The creation time is needed because inode numbers are reused.
struct FileIdentity {
    id: FileId,
    /// The time since the Unix epoch, or `None` if it is unknown.
    created: Option<Duration>,
}

impl FileIdentity {
    fn matches(&self, found: &FileInfo) -> bool {
        found.id == self.id && !self.is_older_than(found)
    }

    /// Returns whether `found` was created later than this file, and so is another file even if it has the same inode.
    ///
    /// An earlier creation time proves nothing: macOS and FreeBSD lower a file's creation time when its modification
    /// time is set to an earlier one.
    fn is_older_than(&self, found: &FileInfo) -> bool {
        match (self.created, found.created) {
            (Some(created), Some(found_created)) => created < found_created,
            // Without both times, nothing shows that the files differ.
            _ => false,
        }
    }
}

const fn identity(metadata: &FileInfo) -> FileIdentity {
    FileIdentity { id: metadata.id, created: metadata.created }
}

/// Returns the size of the steps in which to extend a file with zeros, ahead of appends of `append_bytes` each.
///
/// Each step costs a system call, which favors large folios. However, each append visits every block of its folio. The
/// sum of these costs is lowest if the folio grows with the square root of the append: 32 KiB for appends of 1 KiB, and
/// 128 KiB for those of 16 KiB.
fn folio_bytes(append_bytes: u64) -> u64 {
    /// Measured on ext4.
    const SCALE_BYTES: u64 = 512 << 10;
    let best = (append_bytes * SCALE_BYTES).isqrt();
    best.next_power_of_two().clamp(MIN_PREALLOCATION_BYTES, MAX_PREALLOCATION_BYTES)
}

fn file_replaced_error(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, "the file was replaced or modified externally")
}

fn file_truncated_error() -> io::Error {
    io::Error::other("the file was truncated externally")
}

impl fmt::Debug for FileHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileStorageFile").field("path", &self.location.lock().path).finish_non_exhaustive()
    }
}

impl FileHandle {
    /// Wraps a newly opened file and registers it with the pool.
    pub(super) fn new(
        pool: &Arc<DescriptorPool>,
        resolver: &Arc<Resolver>,
        path: &Path,
        opened: OpenedFile,
        capacity: u64,
        methods: AccessMethods,
    ) -> Arc<Self> {
        let OpenedFile { file, metadata, is_writable } = opened;
        let length = metadata.len;
        // A mapped read must first ask Linux whether its pages are in memory. If the process may not write the file,
        // Linux always answers yes, so a read-only file is not mapped.
        let maps_reads = methods.maps_reads && is_writable && capacity.max(length) >= MIN_MAPPED_BYTES;
        let extent = sync::Arc::new(Extent::new(length, length));
        let file = Arc::new(file);
        let writer = Writer {
            file: Some(Arc::clone(&file)),
            extent: sync::Arc::clone(&extent),
            range_locks: RangeLocks::new(),
            append_map: None,
            is_unshared: false,
        };
        let handle = Arc::new_cyclic(|weak_self| Self {
            weak_self: Weak::clone(weak_self),
            pool: Arc::clone(pool),
            resolver: Arc::clone(resolver),
            locked_parent: resolver.locked_parent(path),
            capacity,
            methods: AccessMethods { maps_reads, ..methods },
            is_writable: AtomicBool::new(is_writable),
            #[cfg(target_os = "linux")]
            has_steady_writeback: AtomicBool::new(false),
            last_used: AtomicU64::new(pool.current_tick()),
            next_path_check: AtomicU64::new(coarse_monotonic().after(PATH_CHECK_INTERVAL).0),
            changes: AtomicU64::new(0),
            synced_changes: AtomicU64::new(0),
            deferred_sync_error: Mutex::new(None),
            needs_directory_sync: AtomicBool::new(false),
            location: Mutex::new(FileLocation { path: resolver.absolute(path), identity: identity(&metadata) }),
            file: RwLock::new(None),
            registration: Mutex::new(None),
            mmap_slot: MmapSlot::new(extent),
            writer: Mutex::new(writer),
        });
        handle.set_descriptor(file);
        handle
    }

    /// Makes `descriptor` the current one, and registers the file with the pool if it was closed. Returns the previous
    /// descriptor.
    fn set_descriptor(&self, descriptor: Arc<fs::File>) -> Option<Arc<fs::File>> {
        let mut file = self.file.write();
        if file.is_none() {
            let pooled_file = Weak::<Self>::clone(&self.weak_self);
            *self.registration.lock() = Some(self.pool.register(pooled_file));
        }
        file.replace(descriptor)
    }

    /// Removes the current descriptor, and ends the registration with the pool.
    fn take_descriptor(&self) -> Option<Arc<fs::File>> {
        let mut file = self.file.write();
        *self.registration.lock() = None;
        file.take()
    }

    /// Marks the file as recently used, so that the pool closes other files first.
    fn touch(&self) {
        self.last_used.store(self.pool.current_tick(), Ordering::Relaxed);
    }

    /// Records an unsynced modification. Call after the modification, with the writer lock held.
    fn mark_dirty(&self) {
        let changes = self.changes.load(Ordering::Relaxed);
        self.changes.store(changes + 1, Ordering::Release);
    }

    fn is_dirty(&self) -> bool {
        self.changes.load(Ordering::Acquire) != self.synced_changes.load(Ordering::Acquire)
    }

    /// Returns the descriptor, reopening the file if the pool closed it.
    fn descriptor(&self) -> io::Result<Arc<fs::File>> {
        let cached = self.file.read().clone();
        if let Some(file) = cached {
            return Ok(file);
        }
        self.pool.evict_if_full();
        self.descriptor_locked(&mut self.location.lock())
    }

    /// Like [`Self::descriptor`], for callers that hold the `location` lock.
    fn descriptor_locked(&self, location: &mut FileLocation) -> io::Result<Arc<fs::File>> {
        let cached = self.file.read().clone();
        if let Some(file) = cached {
            return Ok(file);
        }
        let resolved = self.resolver.resolve(&location.path)?;
        let OpenedFile { file, metadata, is_writable } = open_with_eviction(&self.pool, &resolved)?;
        if self.is_renumbered(location, &file, &metadata) {
            location.identity.id = metadata.id;
        }
        if !location.identity.matches(&metadata) {
            // Another file is at the path. Report `NotFound`, as for a file that was only removed.
            return Err(file_replaced_error(io::ErrorKind::NotFound));
        }
        if metadata.len < self.mmap_slot.length() {
            // The file was truncated while it was closed. Make the next write check the path, and so fail.
            self.next_path_check.store(0, Ordering::Relaxed);
        }
        let file = Arc::new(file);
        self.is_writable.store(is_writable, Ordering::Release);
        self.set_descriptor(Arc::clone(&file));
        Ok(file)
    }

    /// Returns whether this handle's file is closed, and the newly opened `file` is the same file with a new inode
    /// number.
    ///
    /// File systems such as FAT store no inode numbers, so the number can change while a file is closed. On those, a
    /// file counts as the same if it has the expected length and was not created later.
    fn is_renumbered(&self, location: &FileLocation, file: &fs::File, metadata: &FileInfo) -> bool {
        self.file.read().is_none()
            && metadata.len == self.mmap_slot.length()
            && !location.identity.is_older_than(metadata)
            && system::may_have_renumbered(file, location.identity.id, metadata.id)
    }

    /// Checks that the path still refers to this file. If the file is closed, its length must also equal the tracked
    /// length. Only the writer calls this, so no write can change the length during the check.
    fn check_identity(&self, location: &FileLocation) -> io::Result<()> {
        let resolved = self.resolver.resolve(&location.path)?;
        let file = retry_with_eviction(&self.pool, || resolved.open_read_only())?;
        let metadata = file_info(&file)?;
        let same_identity = location.identity.matches(&metadata) || self.is_renumbered(location, &file, &metadata);
        let is_open = self.file.read().is_some();
        let is_length_accepted = is_open || metadata.len == self.mmap_slot.length();
        if same_identity && is_length_accepted { Ok(()) } else { Err(file_replaced_error(io::ErrorKind::Other)) }
    }

    #[inline]
    fn check_path_if_due(&self, writer: &Writer) -> io::Result<()> {
        let now = coarse_monotonic();
        if now.0 < self.next_path_check.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.check_path(writer, now)
    }

    /// Checks that the path still refers to this file, which must be open, and that the file has not shrunk. A failed
    /// check is repeated by the next write.
    #[cold]
    fn check_path(&self, writer: &Writer, now: MonotonicTime) -> io::Result<()> {
        let location = self.location.lock();
        let found = if let Some(parent) = self.locked_parent.upgrade()
            && let Some(name) = location.path.file_name()
        {
            id_and_len_at(&parent, Path::new(name))
        } else {
            self.resolver.resolve(&location.path).and_then(|resolved| resolved.id_and_len())
        };
        let (id, len) = if_exists(found)?.ok_or_else(removed_error)?;
        if id != location.identity.id {
            return Err(removed_error());
        }
        if len < writer.extent.length() {
            return Err(file_truncated_error());
        }
        self.next_path_check.store(now.after(PATH_CHECK_INTERVAL).0, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the length for a new map. On Linux a map can extend past the end of the file and reflects later appends,
    /// so a growing file is remapped only when it has doubled in size.
    ///
    /// With a capacity of 100 MiB, a file of 30 MiB gets a map of 60 MiB, and a file of 70 MiB gets one of 100 MiB. A
    /// file of 120 MiB is not expected to grow, and gets a map of 120 MiB, unless it has already outgrown a map.
    fn map_len(&self, request: MapRequest) -> u64 {
        let length = self.mmap_slot.length();
        if !cfg!(target_os = "linux") {
            return length;
        }
        let doubled = length.saturating_mul(2).max(MIN_MAPPED_BYTES);
        if length <= self.capacity {
            doubled.min(self.capacity)
        } else if request == MapRequest::Larger {
            doubled
        } else {
            length
        }
    }

    /// Returns the memory map, creating a new one if necessary. Returns `None` if the file cannot be mapped, or if
    /// another thread holds the `writer` lock.
    fn get_or_map(&self, request: MapRequest) -> io::Result<Option<sync::Arc<Mapping<FileMap>>>> {
        // Reopen the file if the pool has closed it.
        self.descriptor()?;
        let Some(mut writer) = self.writer.try_lock() else { return Ok(None) };
        let previous = self.mmap_slot.map();
        if request == MapRequest::Any && previous.is_some() {
            return Ok(previous);
        }
        let len = self.map_len(request);
        let Some(map) = self.try_map(&mut writer, len) else { return Ok(None) };
        let map = self.mmap_slot.install(map, len);
        // Unlock first, so that appends do not wait while the previous map is unmapped.
        drop(writer);
        drop(previous);
        Ok(Some(map))
    }

    fn try_map(&self, writer: &mut Writer, len: u64) -> Option<FileMap> {
        // The pool may have closed the file again.
        let file = self.file.read().clone()?;
        // Accessing a map beyond the end of its file raises `SIGBUS`.
        if file_info(&file).ok()?.len < writer.extent.length() {
            return None;
        }
        writer.file = Some(Arc::clone(&file));
        // The range lock must last as long as the map. Where the map itself does not keep the lock, the map must keep
        // the descriptor open, which counts towards the pool's limit.
        let mut lock_holder: Option<Box<dyn Send + Sync>> = None;
        if !system::map_keeps_locks(&file) {
            let slot = self.pool.reserve_for_lock()?;
            lock_holder = Some(Box::new((Arc::clone(&file), slot)));
        }
        let is_locked = writer.try_lock_for_map();
        if !is_locked {
            return None;
        }
        FileMap::new(&file, len, lock_holder).ok()
    }

    /// Reads `range` without copying. Returns `None` if a buffered read is required.
    fn read_mapped(&self, range: &Range<u64>) -> io::Result<Option<Bytes>> {
        let mut map = self.mmap_slot.map();
        if map.is_none() {
            map = self.get_or_map(MapRequest::Any)?;
        }
        let Some(map) = map else { return Ok(None) };
        match Mapping::lend(map, range.clone()) {
            LoanResult::Granted(loan) => Ok(loan_into_bytes(loan)),
            LoanResult::Unstable => Ok(None),
            LoanResult::NeedsRemap => self.remap_and_read(range),
        }
    }

    /// Like [`Self::read_mapped`], for a file that has outgrown its map.
    fn remap_and_read(&self, range: &Range<u64>) -> io::Result<Option<Bytes>> {
        let Some(map) = self.get_or_map(MapRequest::Larger)? else { return Ok(None) };
        match Mapping::lend(map, range.clone()) {
            LoanResult::Granted(loan) => Ok(loan_into_bytes(loan)),
            LoanResult::Unstable | LoanResult::NeedsRemap => Ok(None),
        }
    }

    fn read_buffered(&self, range: &Range<u64>) -> io::Result<Bytes> {
        let file = self.descriptor()?;
        let end = range.end.min(self.mmap_slot.length());
        if end <= range.start {
            return Ok(Bytes::new());
        }
        let len = usize::try_from(end - range.start).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
        #[cfg(target_os = "linux")]
        if self.methods.reads_directly
            && let Some(bytes) = super::direct::read(&file, range.start, len)?
        {
            return Ok(bytes);
        }
        let mut bytes = Vec::new();
        // Unlike `Vec::with_capacity`, this does not abort the process if it lacks the address space.
        bytes.try_reserve_exact(len)?;
        while bytes.len() < len {
            let position = range.start + bytes.len() as u64;
            match platform::read_into_spare_capacity(&file, &mut bytes, position) {
                Ok(0) => break, // truncated concurrently
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                #[cfg(target_os = "linux")]
                Err(error) if error.raw_os_error() == Some(platform::IO_ERROR_CODE) => {
                    return self.retry_directly(range.start, len).ok_or(error);
                }
                Err(error) => return Err(error),
            }
        }
        bytes.truncate(len);
        Ok(Bytes::from(bytes))
    }

    /// Repeats a failed read without the page cache, in which one bad block makes its whole folio unreadable.
    #[cfg(target_os = "linux")]
    #[cold]
    fn retry_directly(&self, position: u64, len: usize) -> Option<Bytes> {
        // A direct read changes the mode of its descriptor, so it needs its own.
        let location = self.location.lock();
        let file = self.resolver.resolve(&location.path).ok()?.open_read_only().ok()?;
        if !location.identity.matches(&file_info(&file).ok()?) {
            return None;
        }
        drop(location);
        super::direct::read(&file, position, len).ok()?
    }

    /// Gives `writer` a descriptor, and syncs the directory if that is still due after a switch to a copy.
    fn ensure_writer_open(&self, writer: &mut Writer) -> io::Result<()> {
        self.touch();
        if writer.file.is_none() {
            writer.file = Some(self.descriptor()?);
        }
        self.finish_replacement()
    }

    /// Syncs the directory if that last step of [`Self::switch_to_copy`] has failed.
    #[inline]
    fn finish_replacement(&self) -> io::Result<()> {
        if !self.needs_directory_sync.load(Ordering::Acquire) {
            return Ok(());
        }
        self.sync_directory()
    }

    #[cold]
    fn sync_directory(&self) -> io::Result<()> {
        let location = self.location.lock();
        let parent = self.resolver.resolve(&location.path)?.parent();
        let directory = retry_with_eviction(&self.pool, || parent.open_for_sync())?;
        directory.sync_all().map_err(failed_sync)?;
        self.needs_directory_sync.store(false, Ordering::Release);
        Ok(())
    }

    /// Opens the file for a modification after its stable end. Switches to a copy if the modification would also be
    /// visible through a link at another path, or through the map of another descriptor.
    #[inline]
    fn prepare_modification(&self, writer: &mut Writer) -> io::Result<()> {
        self.ensure_writer_open(writer)?;
        if !writer.is_unshared {
            self.check_writable()?;
            self.copy_if_shared(writer)?;
        }
        let stable_end = writer.extent.stable_end();
        let is_locked = writer.try_lock_for_writes(stable_end)?;
        if !is_locked {
            self.switch_to_full_copy(writer)?;
        }
        Ok(())
    }

    #[cold]
    fn copy_if_shared(&self, writer: &mut Writer) -> io::Result<()> {
        let is_shared = self.is_shared(&self.location.lock(), &file_info(writer.file())?)?;
        if is_shared {
            return self.switch_to_full_copy(writer);
        }
        writer.is_unshared = true;
        Ok(())
    }

    #[cold]
    fn switch_to_full_copy(&self, writer: &mut Writer) -> io::Result<()> {
        let mut location = self.location.lock();
        let length = writer.extent.length();
        let stable_end = writer.extent.stable_end();
        let result = self.switch_to_copy(writer, &mut location, length, stable_end);
        self.mark_dirty();
        result
    }

    /// Returns whether modifying the file in place would change it at another path too.
    fn is_shared(&self, location: &FileLocation, metadata: &FileInfo) -> io::Result<bool> {
        Ok(metadata.links > 1 || self.resolver.resolve(&location.path)?.is_symlink())
    }

    /// Returns `PermissionDenied` for a read-only file, for which the OS would report only a bad descriptor.
    fn check_writable(&self) -> io::Result<()> {
        if self.is_writable.load(Ordering::Acquire) {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "this process has read but not write permission for the file",
        ))
    }

    /// Rereads the file length after a failed write, which may have been partial.
    fn refresh_length(writer: &Writer) {
        if let Ok(metadata) = file_info(writer.file()) {
            writer.extent.set_length(metadata.len);
        }
    }

    /// Returns whether the bytes beyond `position` can be modified in place, because no reader of any handle holds
    /// them. If so, also prevents new loans of them.
    fn try_reclaim_from(&self, writer: &mut Writer, position: u64) -> io::Result<bool> {
        let is_locked = writer.try_lock_for_writes(position)?;
        if !is_locked {
            return Ok(false);
        }
        Ok(self.mmap_slot.try_reclaim_from(&writer.extent, position, || writer.range_locks.has_forked()))
    }

    /// Prevents new loans on the bytes that are about to be overwritten. If a reader may already hold those bytes and
    /// the write would change them, switches to a copy of the file. The caller must restore the stable end, also after
    /// an error. Otherwise, the next write to those bytes would be treated as an append, and skip this check.
    #[cold]
    fn prepare_overwrite(&self, writer: &mut Writer, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        writer.append_map = None;
        let length = writer.extent.length();
        let stable_end = writer.extent.stable_end();
        let is_reclaimed = self.try_reclaim_from(writer, position)?;
        if !is_reclaimed && !contents_match(writer.file(), position, stable_end, slices)? {
            let mut location = self.location.lock();
            self.switch_to_copy(writer, &mut location, length, position)?;
        }
        Ok(())
    }

    /// Durably replaces the file with a copy of its first `len` bytes. Existing loans keep the old inode alive.
    fn switch_to_copy(
        &self,
        writer: &mut Writer,
        location: &mut FileLocation,
        len: u64,
        stable_end: u64,
    ) -> io::Result<()> {
        self.check_identity(location)?;
        let resolved = self.resolver.resolve(&location.path)?;
        // Open the directory first, so that a lack of descriptors cannot leave the rename unsynced.
        let directory = retry_with_eviction(&self.pool, || resolved.parent().open_for_sync())?;
        let temporary = resolved.with_suffix(".copy.deleted");
        let result = self.replace_with_prefix_copy(writer, &temporary, &resolved, len);
        if result.is_err() {
            let _ = temporary.remove(); // report the original error
        }
        let (copy, metadata, range_locks) = result?;
        self.needs_directory_sync.store(true, Ordering::Release);
        let copy = Arc::new(copy);
        let extent = sync::Arc::new(Extent::new(len, stable_end));
        location.identity = identity(&metadata);
        self.is_writable.store(true, Ordering::Release);
        let previous = self.set_descriptor(Arc::clone(&copy));
        self.mmap_slot.replace(sync::Arc::clone(&extent));
        *writer = Writer { file: Some(copy), extent, range_locks, append_map: None, is_unshared: true };
        drop(previous);
        directory.sync_all().map_err(failed_sync)?;
        self.needs_directory_sync.store(false, Ordering::Release);
        Ok(())
    }

    /// Copies the first `len` bytes to `temporary`, and renames that to `target`. May close this file. The caller holds
    /// the `location` lock, so no reader can reopen it meanwhile.
    fn replace_with_prefix_copy(
        &self,
        writer: &mut Writer,
        temporary: &Location,
        target: &Location,
        len: u64,
    ) -> io::Result<(fs::File, FileInfo, RangeLocks)> {
        let copy = retry_with_eviction(&self.pool, || copy_prefix(writer.file(), temporary, len))?;
        if self.is_dirty() {
            // If a writeback of the original has failed, the copy may have been read from outdated blocks. Only the
            // original's descriptor can report that failure, so sync it now. The owner's next sync returns any error.
            self.sync_for_eviction();
        }
        if !platform::CAN_REPLACE_OPEN_FILES {
            writer.file = None;
            self.take_descriptor();
            self.pool.record_close();
        }
        temporary.rename(target)?;
        Ok(copy)
    }
}

/// Returns whether the file's bytes from `position` up to `end` already equal the slices.
fn contents_match(file: &fs::File, position: u64, end: u64, slices: &[IoSlice<'_>]) -> io::Result<bool> {
    let mut block = vec![0; ZEROS.len()];
    let mut cursor = position;
    for chunk in slices.iter().flat_map(|slice| slice.chunks(ZEROS.len())) {
        let remaining = usize::try_from(end.saturating_sub(cursor)).unwrap_or(usize::MAX);
        let len = remaining.min(chunk.len());
        file.read_exact_at(&mut block[..len], cursor)?;
        if block[..len] != chunk[..len] {
            return Ok(false);
        }
        cursor += chunk.len() as u64;
    }
    Ok(true)
}

impl StorageFile for FileHandle {
    fn write(&self, position: u64, slices: &[IoSlice<'_>]) -> io::Result<()> {
        let mut writer = self.writer.lock();
        self.prepare_modification(&mut writer)?;
        if position > writer.extent.length() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "write position is past the end of the file"));
        }
        self.check_path_if_due(&writer)?;
        let previous_stable_end = writer.extent.stable_end();
        let is_overwrite = position < previous_stable_end;
        if is_overwrite {
            // This can lower the stable end to `position`, so each outcome below raises it again.
            let prepared = self.prepare_overwrite(&mut writer, position, slices);
            if prepared.is_err() {
                writer.extent.advance_stable_end(previous_stable_end);
                return prepared;
            }
        }
        match writer.write(position, slices) {
            Ok(end) => {
                writer.extent.advance_stable_end(end.max(previous_stable_end));
                self.mark_dirty();
                Ok(())
            }
            Err(error) => {
                writer.extent.advance_stable_end(previous_stable_end);
                Self::refresh_length(&writer);
                self.mark_dirty();
                // If the file is read-only, report that instead of the operating system's error.
                self.check_writable()?;
                Err(error)
            }
        }
    }

    /// Unlike `write`, this leaves the file clean, so the pool can close it without a sync. It also avoids calling
    /// `fstat`, which would force Linux to update the file's timestamps on the next write.
    fn write_hint(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let slices = [IoSlice::new(bytes)];
        // The code below neither checks this handle's loans nor updates the length. Use `write` if either is needed.
        if self.methods.maps_reads || position.saturating_add(bytes.len() as u64) > self.len()? {
            return self.write(position, &slices);
        }
        let mut writer = self.writer.lock();
        self.prepare_modification(&mut writer)?;
        let is_locked = writer.try_lock_for_writes(position)?;
        if !is_locked {
            self.switch_to_full_copy(&mut writer)?;
        }
        write_slices(writer.file(), position, &slices)?;
        Ok(())
    }

    fn extend(&self, len: u64) -> io::Result<()> {
        let mut writer = self.writer.lock();
        self.ensure_writer_open(&mut writer)?;
        let mut cursor = writer.extent.length();
        if cursor < len {
            self.check_writable()?;
            self.prepare_modification(&mut writer)?;
            // Extending a truncated file would hide the truncation from the next write.
            self.check_path_if_due(&writer)?;
        }
        while cursor < len {
            let remaining = usize::try_from(len - cursor).unwrap_or(usize::MAX);
            let block_len = remaining.min(ZEROS.len());
            #[cfg(target_os = "linux")]
            if self.methods.allocates_in_steps {
                writer.allocate(cursor, block_len as u64);
            }
            let result = writer.file().write_all_at(&ZEROS[..block_len], cursor);
            cursor += block_len as u64;
            match result {
                Ok(()) => writer.extent.set_length(cursor),
                Err(_) => Self::refresh_length(&writer),
            }
            self.mark_dirty();
            result?;
        }
        Ok(())
    }

    fn prepare_append(&self, range: Range<u64>) -> Option<u64> {
        let bytes = range.end.saturating_sub(range.start);
        let is_mapped = self.methods.maps_appends && bytes <= MAX_MAPPED_APPEND_BYTES;
        let is_worthwhile = is_mapped || (self.methods.preallocates && bytes < MAX_PREALLOCATION_BYTES);
        if !is_worthwhile || range.end >= self.capacity {
            return None;
        }
        let alignment = if is_mapped { MAX_PREALLOCATION_BYTES } else { folio_bytes(bytes) };
        let target_len = range.end.checked_next_multiple_of(alignment)?.min(self.capacity);

        let mut writer = self.writer.lock();
        writer.append_map = None;
        if range.start > writer.extent.length() {
            return None;
        }
        self.prepare_modification(&mut writer).ok()?;
        // Extending a truncated file would hide the truncation from the write.
        self.check_path_if_due(&writer).ok()?;
        #[cfg(target_os = "linux")]
        if self.methods.preallocates && !self.has_steady_writeback.load(Ordering::Relaxed) {
            writer.allocate_blocks(target_len);
        }
        writer.append_zeros(target_len).ok()?;
        self.mark_dirty();
        let len = writer.extent.length();
        if is_mapped && len >= range.end {
            // Without a map, the appends use system calls.
            let is_locked = writer.try_lock_for_map();
            if is_locked {
                writer.append_map = AppendMap::new(writer.file(), range.start..len).ok();
            }
        }
        Some(len)
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.touch();
        if self.methods.maps_reads
            && let Some(bytes) = self.read_mapped(&range)?
        {
            return Ok(bytes);
        }
        self.read_buffered(&range)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        let mut writer = self.writer.lock();
        writer.append_map = None;
        self.ensure_writer_open(&mut writer)?;
        let metadata = file_info(writer.file())?;
        if metadata.len <= len {
            return Ok(());
        }
        self.check_writable()?;
        let mut location = self.location.lock();
        let is_shared = self.is_shared(&location, &metadata)?;
        let extent = sync::Arc::clone(&writer.extent);
        let stable_end = extent.stable_end();
        // The file itself can be cut only if no reader holds the removed bytes, and no other path links to it.
        // Otherwise a shorter copy replaces it.
        let is_reclaimed = self.try_reclaim_from(&mut writer, len)?;
        let in_place = is_reclaimed && !is_shared;
        extent.set_length(len);
        let result = if in_place {
            writer.file().set_len(len)
        } else {
            self.switch_to_copy(&mut writer, &mut location, len, stable_end.min(len))
        };
        self.mark_dirty();
        // `switch_to_copy` can fail after the copy has replaced the file. The writer then has the copy's extent.
        let switched_to_copy = !sync::Arc::ptr_eq(&extent, &writer.extent);
        if result.is_err() && !switched_to_copy {
            extent.set_length(metadata.len); // nothing was truncated
            extent.advance_stable_end(stable_end);
        }
        result
    }

    #[cfg(unix)]
    fn release_range(&self, range: Range<u64>) {
        if let Some(mapping) = self.mmap_slot.map() {
            mapping.map().release_pages(range);
        }
    }

    fn release(&self) {
        // Close even a dirty file, as dropping the handle would. A later `sync` still flushes it.
        self.synced_changes.fetch_max(self.changes.load(Ordering::Acquire), Ordering::AcqRel);
        let result = self.try_close();
        if result == CloseResult::Closed {
            self.pool.record_close();
        }
    }

    fn unshare(&self) -> io::Result<()> {
        let mut writer = self.writer.lock();
        self.ensure_writer_open(&mut writer)?;
        self.copy_if_shared(&mut writer)
    }

    fn rename(&self, to: &Path) -> io::Result<()> {
        let to = self.resolver.absolute(to);
        let mut location = self.location.lock();
        if to.parent() != location.path.parent() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "cannot rename an open file into another directory",
            ));
        }
        self.check_identity(&location)?;
        let source = self.resolver.resolve(&location.path)?;
        let destination = self.resolver.resolve(&to)?;
        source.rename(&destination)?;
        location.path = to;
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.touch();
        // Load the counter before the descriptor, so that the sync covers every change counted. This also holds if the
        // writer switches to a copy of the file in between, because a copy is synced when it is created.
        let changes = self.changes.load(Ordering::Acquire);
        let result = platform::sync_data(&*self.descriptor()?);
        self.next_path_check.store(0, Ordering::Relaxed);
        let deferred_error = self.deferred_sync_error.lock().take();
        if let Some(code) = deferred_error {
            return Err(failed_sync(io::Error::from_raw_os_error(code)));
        }
        result.map_err(failed_sync)?;
        self.finish_replacement()?;
        self.synced_changes.fetch_max(changes, Ordering::AcqRel);
        Ok(())
    }

    #[cfg(target_os = "linux")]
    fn start_writeback(&self, range: Range<u64>) {
        self.has_steady_writeback.store(true, Ordering::Relaxed);
        // A closed file has no unsynced bytes.
        let Some(file) = self.file.read().clone() else { return };
        crate::storage::mmap::start_writeback(&file, range.start..range.end.min(self.mmap_slot.length()));
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.mmap_slot.length())
    }
}

impl PooledFile for FileHandle {
    fn last_used(&self) -> u64 {
        self.last_used.load(Ordering::Relaxed)
    }

    fn try_close(&self) -> CloseResult {
        let Some(mut writer) = self.writer.try_lock() else { return CloseResult::Busy };
        if self.is_dirty() {
            return CloseResult::Dirty;
        }
        // The loans and range locks belong to the descriptor, so the next one starts without any.
        let extent = sync::Arc::new(Extent::new(writer.extent.length(), writer.extent.stable_end()));
        self.mmap_slot.replace(sync::Arc::clone(&extent));
        let range_locks = RangeLocks::new();
        *writer = Writer { file: None, extent, range_locks, append_map: None, is_unshared: writer.is_unshared };
        let file = self.take_descriptor();
        if file.is_some() { CloseResult::Closed } else { CloseResult::AlreadyClosed }
    }

    fn sync_for_eviction(&self) -> bool {
        let mut deferred_error = self.deferred_sync_error.lock();
        let changes = self.changes.load(Ordering::Acquire);
        let Some(file) = self.file.read().clone() else { return true };
        match platform::sync_data(&file) {
            Ok(()) => {
                self.synced_changes.fetch_max(changes, Ordering::AcqRel);
                true
            }
            Err(error) => {
                *deferred_error = Some(error.raw_os_error().unwrap_or(platform::IO_ERROR_CODE));
                false
            }
        }
    }
}

impl Drop for FileHandle {
    fn drop(&mut self) {
        if self.file.read().is_some() {
            self.pool.record_close();
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::super::super::Storage;
    use super::super::FileStorage;
    use super::*;

    fn open(path: &Path) -> Arc<FileHandle> {
        let file = fs::File::options().read(true).write(true).open(path).unwrap();
        let metadata = file_info(&file).unwrap();
        let opened = OpenedFile { file, metadata, is_writable: true };
        FileHandle::new(
            &Arc::new(DescriptorPool::new(1)),
            &Arc::new(Resolver::new()),
            path,
            opened,
            0,
            AccessMethods::default(),
        )
    }

    /// Guards against reporting an unhelpful "bad file descriptor" error.
    #[test]
    fn modifying_read_only_file_is_permission_denied() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, b"abc").unwrap();
        let file = fs::File::open(&path).unwrap();
        let metadata = file_info(&file).unwrap();
        let opened = OpenedFile { file, metadata, is_writable: false };
        let file = FileHandle::new(
            &Arc::new(DescriptorPool::new(1)),
            &Arc::new(Resolver::new()),
            &path,
            opened,
            0,
            AccessMethods::default(),
        );
        let assert_denied = |result: io::Result<()>| {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
            assert!(error.to_string().contains("not write"), "{error}");
        };
        assert_denied(file.write(3, &[IoSlice::new(b"d")]));
        assert_denied(file.extend(10));
        assert_denied(file.truncate(1));
        file.truncate(3).unwrap();
        file.extend(3).unwrap();
        assert_eq!(&file.read(0..10).unwrap()[..], b"abc");
    }

    /// A writeback error is reported once per descriptor. If the pool's sync consumes it, the owner's next sync must
    /// still fail, or the owner would consider lost bytes durable.
    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs a device that fails every sync")]
    fn failed_pool_sync_fails_next_owner_sync() {
        const EINVAL: i32 = 22;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        FileStorage::new().create(&path, 0).unwrap();
        let device = open(&path);
        device.write(0, &[IoSlice::new(b"lost")]).unwrap();
        *device.file.write() = Some(Arc::new(fs::File::open("/dev/null").unwrap())); // fails every sync
        assert!(!device.sync_for_eviction());
        assert_eq!((*device.deferred_sync_error.lock(), device.try_close()), (Some(EINVAL), CloseResult::Dirty));

        let file = open(&path);
        file.write(0, &[IoSlice::new(b"lost")]).unwrap();
        *file.deferred_sync_error.lock() = Some(EINVAL);
        assert_eq!(file.sync().unwrap_err().raw_os_error(), Some(EINVAL));
        assert_eq!(file.try_close(), CloseResult::Dirty, "a failed sync must leave the file dirty");
        file.sync().unwrap();
        assert_eq!(file.try_close(), CloseResult::Closed);
    }

    #[test]
    fn length_changes_are_dirty_until_synced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        FileStorage::new().create(&path, 0).unwrap();
        let file = open(&path);
        assert!(!file.is_dirty());
        file.extend(10).unwrap();
        assert!(file.is_dirty());
        file.sync().unwrap();
        file.truncate(3).unwrap();
        assert!(file.is_dirty(), "truncation should make the file dirty");
        assert!(file.sync_for_eviction() && !file.is_dirty());
    }

    #[test]
    fn released_files_do_not_accumulate_in_the_pool() {
        let directory = tempfile::tempdir().unwrap();
        let storage = FileStorage::new().max_open_files(10);
        let files = ["a", "b"].map(|name| storage.create(&directory.path().join(name), 0).unwrap());
        for _ in 0..200 {
            for file in &files {
                file.release();
                file.read(0..1).unwrap();
            }
        }
        assert_eq!(storage.open_file_count(), 2);
        assert!(storage.pool.queue_len() < 100);
    }

    #[test]
    fn hint_is_written_without_making_the_file_dirty() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "old data").unwrap();
        let file = open(&path);
        file.write_hint(0, b"new").unwrap();
        assert!(!file.is_dirty());
        assert_eq!(fs::read(&path).unwrap(), b"new data");
    }
}
