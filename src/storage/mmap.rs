//! Memory maps, range locks, writeback, asynchronous reads and fork detection.
//!
//! # Soundness
//!
//! A mapped `&[u8]` is backed by the page cache. Rust requires it to stay readable and unchanged while it is borrowed,
//! so readers access it only through a *loan*, which reserves a byte range of the file. These rules make that sound:
//!
//! 1. *The bytes stay mapped.* An [`MmapLoan`] holds a counted reference to its map, which is unmapped when the last
//!    reference is dropped.
//! 2. *The bytes are within the file.* Accessing a page entirely past the end of the file raises `SIGBUS`. A map may
//!    extend past the end, but slices are created only from an [`MmapLoan`], and `Mapping::lend` grants only ranges
//!    within the file.
//! 3. *The bytes are not truncated.* The writer truncates a file in place only if no affected byte is loaned. Otherwise
//!    it replaces the file with a truncated copy, and existing loans keep the original (see [`loan`](super::loan),
//!    checked with loom).
//! 4. *The bytes do not change.* The handle overwrites in place only if no affected byte is loaned, or if the new bytes
//!    equal the old ones (recovery rewrites bytes to make them durable). Appends land after all loaned bytes. Maps are
//!    read-only, except for an [`AppendMap`], which the handle drops before it overwrites or truncates anything.
//! 5. *No reference covers other bytes.* The map is held as a raw pointer and is never sliced as a whole.
//! 6. *No other descriptor interferes.* A handle tracks only the loans of its current descriptor. Before it maps or
//!    changes a file, it therefore takes a range lock that all processes see (`file/range_locks.rs`). Files are
//!    mapped only where such a lock can last as long as the map.
//! 7. *A fork hides no loan.* A child inherits the loans and shares the descriptor. It neither writes nor lends through
//!    that descriptor, and the parent assumes that the loans from before the fork never end ([`ForkMark`]).
//!
//! These rules cannot prevent another program from truncating or modifying the file. A loan is only handed out if its
//! pages are in memory, but reloading one that is evicted later can still fail (`SIGBUS`).
//! [`ReadMode`](super::ReadMode) documents this, and `ReadMode::Buffered` avoids maps entirely.
#![allow(unsafe_code)] // required for slicing memory maps and for `madvise`

use std::fmt;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering, compiler_fence, fence};

use bytes::Bytes;
use memmap2::{MmapOptions, MmapRaw};

use super::loan::MmapLoan;
use super::platform::address_space_limit;
#[cfg(target_os = "linux")]
use super::residency::Residency;
use crate::util::sync::{ProcessLocal, StaticMutex};

/// A file mapped for reading.
pub(super) struct FileMap {
    raw: MmapRaw,
    #[cfg(target_os = "linux")]
    residency: Residency,
    _reservation: ProcessLocal<MapReservation>,
    created: ForkMark,
    _lock_holder: Option<Box<dyn Send + Sync>>,
}

impl fmt::Debug for FileMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileMap").finish_non_exhaustive()
    }
}

impl FileMap {
    /// Maps `len` bytes from the start of the file. `len` may exceed the file's length.
    ///
    /// The descriptor must have locked the file (rule 6). If the map alone does not keep that lock, `lock_holder`
    /// must keep it.
    ///
    /// Fails if the map would exceed the process-wide limit on the number or total size of maps.
    pub(super) fn new(file: &File, len: u64, lock_holder: Option<Box<dyn Send + Sync>>) -> io::Result<Self> {
        let len = usize::try_from(len).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
        let reservation = MapReservation::new(len).ok_or(io::ErrorKind::OutOfMemory)?;
        let raw = MmapOptions::new().len(len).map_raw_read_only(file)?;
        Ok(Self {
            raw,
            #[cfg(target_os = "linux")]
            residency: Residency::new(len.div_ceil(page_bytes())),
            _reservation: ProcessLocal::new(reservation),
            created: ForkMark::now(),
            _lock_holder: lock_holder,
        })
    }

    /// Removes the pages of `range` from the process's resident set. They stay in the page cache.
    #[cfg(unix)]
    pub(super) fn release_pages(&self, range: Range<u64>) {
        let start = self.clamp_to_map(range.start);
        let end = self.clamp_to_map(range.end);
        if start < end {
            // A failure is harmless: the pages only stay resident.
            // SAFETY: the range is within the map. The map is shared and backed by a file, so the next access maps the
            // same bytes again, and loans see no change.
            let _ = unsafe { self.raw.unchecked_advise_range(memmap2::UncheckedAdvice::DontNeed, start, end - start) };
        }
    }

    #[cfg(unix)]
    fn clamp_to_map(&self, position: u64) -> usize {
        usize::try_from(position).unwrap_or(usize::MAX).min(self.raw.len())
    }
}

/// The preallocated end of a file, mapped for writing.
pub(super) struct AppendMap {
    raw: MmapRaw,
    /// The position in the file at which the map starts.
    start: u64,
    _reservation: ProcessLocal<MapReservation>,
}

impl AppendMap {
    /// Maps `range`, which must stay within the file. The descriptor must have locked the file both for writes and
    /// for a map, for as long as this value lives. The limits of [`FileMap::new`] apply.
    pub(super) fn new(file: &File, range: Range<u64>) -> io::Result<Self> {
        let len = usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(usize::MAX);
        let reservation = MapReservation::new(len).ok_or(io::ErrorKind::OutOfMemory)?;
        let raw = MmapOptions::new().offset(range.start).len(len).map_raw(file)?;
        // This only saves page faults, and fails before Linux 5.14.
        #[cfg(target_os = "linux")]
        let _ = raw.advise(memmap2::Advice::PopulateWrite);
        Ok(Self { raw, start: range.start, _reservation: ProcessLocal::new(reservation) })
    }

    /// Copies `bytes` to `position` in the file, which must be after all loaned bytes. Returns `false` if they are not
    /// all within the map.
    ///
    /// Recovery expects a killed process to leave a prefix of its last write. `memcpy` may store the start last, so
    /// this copies small pieces in ascending order.
    pub(super) fn try_write(&mut self, position: u64, bytes: &[u8]) -> bool {
        let Some(distance) = position.checked_sub(self.start) else { return false };
        let mut index = usize::try_from(distance).unwrap_or(usize::MAX);
        if index.saturating_add(bytes.len()) > self.raw.len() {
            return false;
        }
        let map = self.raw.as_mut_ptr();
        let mut copy = |piece: &[u8]| {
            // SAFETY: the pieces add up to `bytes`, which fits in the map (checked above). No other descriptor
            // truncates or lends the destination (rule 6). This one has not loaned it either, so no reference covers
            // it (rule 5), not even `piece`.
            unsafe { map.add(index).copy_from_nonoverlapping(piece.as_ptr(), piece.len()) };
            compiler_fence(Ordering::Release);
            index += piece.len();
        };
        // Of 35 bytes, for example, this copies the first 3 one at a time, and then two pieces of 16.
        let (first_bytes, pieces) = bytes.as_rchunks::<16>();
        for byte in first_bytes {
            copy(&[*byte]);
        }
        for piece in pieces {
            copy(piece);
        }
        // Another process must not see a later write without this one.
        fence(Ordering::Release);
        true
    }
}

/// The limit on live maps in the process. Linux allows about twice as many by default (`vm.max_map_count`).
const MAX_MAPS: usize = 32_768;

/// The number and total length of the live maps in the process, including those that only a loan keeps alive.
static MAP_USAGE: StaticMutex<MapUsage> = StaticMutex::new(MapUsage { maps: 0, bytes: 0 });

struct MapUsage {
    maps: usize,
    bytes: usize,
}

/// Counts one map in [`MAP_USAGE`] until dropped.
#[derive(Debug)]
struct MapReservation {
    bytes: usize,
}

impl MapReservation {
    /// Returns `None` if the maps would exceed [`MAX_MAPS`] or a quarter of the process's address space.
    fn new(bytes: usize) -> Option<Self> {
        let address_space = match address_space_limit() {
            Some(limit) => usize::try_from(limit).unwrap_or(usize::MAX),
            None => usize::MAX,
        };
        let max_bytes = address_space / 4;
        let mut usage = MAP_USAGE.lock();
        if usage.maps >= MAX_MAPS || usage.bytes.saturating_add(bytes) > max_bytes {
            return None;
        }
        usage.maps += 1;
        usage.bytes += bytes;
        Some(Self { bytes })
    }
}

impl Drop for MapReservation {
    fn drop(&mut self) {
        let mut usage = MAP_USAGE.lock();
        usage.maps -= 1;
        usage.bytes -= self.bytes;
    }
}

impl AsRef<[u8]> for MmapLoan<FileMap> {
    fn as_ref(&self) -> &[u8] {
        let Range { start, end } = self.range();
        let map = &self.map().raw;
        assert!(start <= end && end <= map.len() as u64, "loaned range exceeds its map");
        #[expect(clippy::cast_possible_truncation, reason = "the value is at most the map's length, a usize")]
        let len = (end - start) as usize;
        #[expect(clippy::cast_possible_truncation, reason = "the value is at most the map's length, a usize")]
        let start = start as usize;
        // SAFETY: the range is within the map (asserted above). Because it is loaned, it is also within the file, and
        // is neither truncated nor modified while `self` holds the map, whether by this handle (rules 2 to 4) or by
        // another handle or process (rules 6 and 7).
        unsafe { std::slice::from_raw_parts(map.as_ptr().add(start), len) }
    }
}

/// A byte range for the locks that belong to an open file description, which only Linux has. No call waits.
#[derive(Clone, Copy)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "nothing is locked"))]
pub(super) enum LockRange {
    FirstByte,
    From(u64),
}

#[cfg(target_os = "linux")]
impl LockRange {
    pub(super) fn lock_shared(self, file: &File) -> io::Result<()> {
        self.control(file, libc::F_OFD_SETLK, libc::F_RDLCK).map(drop)
    }

    pub(super) fn unlock(self, file: &File) {
        // After a failure, the lock ends with the descriptor and its maps.
        let _ = self.control(file, libc::F_OFD_SETLK, libc::F_UNLCK);
    }

    pub(super) fn is_locked_by_others(self, file: &File) -> io::Result<bool> {
        Ok(self.control(file, libc::F_OFD_GETLK, libc::F_WRLCK)? != libc::F_UNLCK)
    }

    /// Runs a lock command, and returns the type of lock that it reports.
    fn control(self, file: &File, command: libc::c_int, lock_type: libc::c_int) -> io::Result<libc::c_int> {
        use std::os::fd::AsRawFd;

        // SAFETY: the structure consists of integers. Zeros describe the range from the start of the file onwards.
        let mut lock: libc::flock = unsafe { std::mem::zeroed() };
        lock.l_type = lock_type.try_into().map_err(io::Error::other)?;
        match self {
            Self::FirstByte => lock.l_len = 1,
            Self::From(start) => lock.l_start = start.try_into().unwrap_or(libc::off_t::MAX),
        }
        // SAFETY: each lock command takes a pointer to one `flock`, and `file` keeps the descriptor open.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
        if status == 0 { Ok(lock.l_type.into()) } else { Err(io::Error::last_os_error()) }
    }
}

#[cfg(not(target_os = "linux"))]
#[expect(clippy::unused_self, reason = "Linux uses the range")]
impl LockRange {
    pub(super) fn lock_shared(self, _file: &File) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) const fn unlock(self, _file: &File) {}

    pub(super) fn is_locked_by_others(self, _file: &File) -> io::Result<bool> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Starts to write the dirty pages in a range of `file`, without waiting for them.
#[cfg(target_os = "linux")]
pub(super) fn start_writeback(file: &File, range: Range<u64>) {
    use std::os::fd::AsRawFd;

    // A length of 0 would stand for the rest of the file.
    if range.is_empty() {
        return;
    }
    let position = range.start.cast_signed();
    let len = (range.end - range.start).cast_signed();
    // No `SYNC_FILE_RANGE_WAIT_*` flag is set, so the next sync still reports any writeback error.
    // SAFETY: the call takes no pointers, and `file` keeps the descriptor open.
    let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), position, len, libc::SYNC_FILE_RANGE_WRITE) };
}

/// A context of Linux's asynchronous I/O, with room for one request.
#[cfg(target_os = "linux")]
pub(super) struct AioContext(libc::c_ulong);

/// Linux's `struct iocb`. The default is a read without options.
#[cfg(target_os = "linux")]
#[derive(Default)]
#[repr(C)]
struct AioRequest {
    data: u64,
    key_and_rw_flags: u64,
    opcode: u16,
    priority: i16,
    descriptor: i32,
    buffer: u64,
    len: u64,
    position: u64,
    reserved: u64,
    flags: u32,
    event_descriptor: u32,
}

/// Linux's `struct io_event`.
#[cfg(target_os = "linux")]
#[derive(Default)]
#[repr(C)]
struct AioEvent {
    data: u64,
    request: u64,
    result: i64,
    secondary_result: i64,
}

#[cfg(target_os = "linux")]
impl AioContext {
    const REQUESTS: libc::c_long = 1;

    /// Returns `None` if the system does not allow another context.
    pub(super) fn new() -> Option<Self> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: `id` is valid for writes.
        let status = unsafe { libc::syscall(libc::SYS_io_setup, Self::REQUESTS, &raw mut id) };
        if status == 0 { Some(Self(id)) } else { None }
    }

    /// Submits a read and waits for it. Returns the context with the result, or `None` if the context has failed.
    pub(super) fn read(
        self,
        file: &File,
        buffer: &mut [u8],
        position: u64,
    ) -> Option<(Self, rustix::io::Result<usize>)> {
        use std::os::fd::AsRawFd;

        let mut request = AioRequest {
            descriptor: file.as_raw_fd(),
            len: buffer.len() as u64,
            buffer: buffer.as_mut_ptr().expose_provenance() as u64,
            position,
            ..AioRequest::default()
        };
        let requests = [&raw mut request];
        // SAFETY: the request is valid, and `buffer` stays borrowed until the read has ended, because this function
        // either receives its event or drops the context, which waits for it.
        let submitted = unsafe { libc::syscall(libc::SYS_io_submit, self.0, Self::REQUESTS, requests.as_ptr()) };
        if submitted != Self::REQUESTS {
            return None;
        }
        let mut event = AioEvent::default();
        let no_timeout = std::ptr::null::<libc::timespec>();
        // SAFETY: `event` is valid for writes, and at most one event is requested.
        let received = unsafe {
            libc::syscall(libc::SYS_io_getevents, self.0, Self::REQUESTS, Self::REQUESTS, &raw mut event, no_timeout)
        };
        if received != Self::REQUESTS {
            return None;
        }
        let result = match usize::try_from(event.result) {
            Ok(count) => Ok(count),
            Err(_) => Err(rustix::io::Errno::from_raw_os_error(i32::try_from(-event.result).ok()?)),
        };
        Some((self, result))
    }
}

#[cfg(target_os = "linux")]
impl Drop for AioContext {
    fn drop(&mut self) {
        // SAFETY: the call takes no pointers, and the context is not used again.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}

/// Wraps a loan in `Bytes` without copying. On Linux, returns `None` if any of its pages is not in memory, because only
/// a read call can report a failure to load it. Also returns `None` for the map of a parent process (rule 7).
pub(super) fn loan_into_bytes(loan: MmapLoan<FileMap>) -> Option<Bytes> {
    if loan.range().is_empty() {
        return Some(Bytes::new());
    }
    if loan.map().created.is_inherited() {
        return None;
    }
    is_resident(&loan).then(|| Bytes::from_owner(loan))
}

#[cfg(target_os = "linux")]
fn is_resident(loan: &MmapLoan<FileMap>) -> bool {
    let map = loan.map();
    let page_bytes = page_bytes();
    let Range { start, end } = loan.range();
    let pages = map.clamp_to_map(start) / page_bytes..map.clamp_to_map(end).div_ceil(page_bytes);
    let file_pages = map.clamp_to_map(loan.mapped_stable_len()).div_ceil(page_bytes);
    // `residency` reuses recent answers of the kernel, and calls the closure only if it needs a new one.
    map.residency.contains(pages, file_pages, |first_page, states| {
        let address = map.raw.as_mut_ptr().wrapping_add(first_page * page_bytes);
        // SAFETY: the call does not access the pages, and `states` has one byte for each of them.
        let status = unsafe { libc::mincore(address.cast(), states.len() * page_bytes, states.as_mut_ptr()) };
        if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    })
}

#[cfg(not(target_os = "linux"))]
const fn is_resident(_loan: &MmapLoan<FileMap>) -> bool {
    true
}

#[cfg(target_os = "linux")]
#[inline]
fn page_bytes() -> usize {
    // SAFETY: the call takes no pointers.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    // The size is a power of two. In this form, the compiler turns divisions by it into shifts.
    1 << bytes.trailing_zeros()
}

static STARTED_FORKS: AtomicU64 = AtomicU64::new(0);
static FINISHED_FORKS: AtomicU64 = AtomicU64::new(0);
/// A child's value is one more than its parent's.
static FORK_DEPTH: AtomicU64 = AtomicU64::new(0);

/// A snapshot of the process's fork counters, which later tells whether there has been a `fork`. Unlike a
/// [`ForkDetector`], this also works in the parent, and is cheap enough to create for each descriptor.
#[derive(Clone, Copy)]
pub(super) struct ForkMark {
    finished_forks: u64,
    depth: u64,
}

impl ForkMark {
    pub(super) fn now() -> Self {
        if !Self::is_supported() {
            return Self { finished_forks: 0, depth: 0 };
        }
        Self { finished_forks: FINISHED_FORKS.load(Ordering::SeqCst), depth: FORK_DEPTH.load(Ordering::Relaxed) }
    }

    /// Returns whether the mark was made by an ancestor of this process.
    #[inline]
    pub(super) fn is_inherited(self) -> bool {
        FORK_DEPTH.load(Ordering::Relaxed) != self.depth
    }

    /// Returns whether another process may have a copy of the values that were created after the mark.
    pub(super) fn has_forked_since(self) -> bool {
        // Comparing started with finished forks also counts a fork that was in progress when the mark was made. If 3
        // forks had started and 2 had finished, the mark holds 2, so the third fork counts.
        STARTED_FORKS.load(Ordering::SeqCst) != self.finished_forks
    }

    /// Returns whether forks are counted. The first call starts the counting.
    #[cfg(target_os = "linux")]
    pub(super) fn is_supported() -> bool {
        extern "C" fn before_fork() {
            STARTED_FORKS.fetch_add(1, Ordering::SeqCst);
        }
        extern "C" fn in_parent() {
            FINISHED_FORKS.fetch_add(1, Ordering::SeqCst);
        }
        extern "C" fn in_child() {
            FINISHED_FORKS.store(STARTED_FORKS.load(Ordering::SeqCst), Ordering::SeqCst);
            FORK_DEPTH.fetch_add(1, Ordering::Relaxed);
        }
        static IS_REGISTERED: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
            // SAFETY: the handlers only update atomics, which is allowed even in the child of a process with threads.
            let status = unsafe { libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child)) };
            status == 0
        });
        *IS_REGISTERED
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) const fn is_supported() -> bool {
        false
    }
}

/// Detects whether the current process is a fork of the one that created this value.
///
/// On Linux it uses a `MADV_WIPEONFORK` page, which a child sees as zeros, so a check costs one load. On other systems,
/// and on kernels without that feature, it compares process ids.
#[derive(Debug)]
pub(crate) struct ForkDetector {
    page: Option<memmap2::MmapMut>,
    pid: u32,
}

impl ForkDetector {
    pub(super) fn new() -> Self {
        Self { page: map_wipe_on_fork_page(), pid: std::process::id() }
    }

    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        match &self.page {
            Some(page) => {
                let sentinel: *const u8 = page.as_ptr();
                // SAFETY: the pointer addresses the first byte of a page that `self` keeps mapped. The read is volatile
                // because the kernel zeroes the page on fork, when the child has only one thread.
                let value = unsafe { sentinel.read_volatile() };
                value == 0
            }
            None => std::process::id() != self.pid,
        }
    }
}

#[cfg(target_os = "linux")]
fn map_wipe_on_fork_page() -> Option<memmap2::MmapMut> {
    const MAP_LEN: usize = 1; // the kernel rounds up
    let mut page = memmap2::MmapMut::map_anon(MAP_LEN).ok()?;
    // SAFETY: the address and length describe a private anonymous mapping that we own. The advice has no effect on this
    // process and only zeroes the page in a child.
    let status = unsafe { libc::madvise(page.as_mut_ptr().cast(), MAP_LEN, libc::MADV_WIPEONFORK) };
    page[0] = 1;
    if status == 0 { Some(page) } else { None }
}

#[cfg(not(target_os = "linux"))]
fn map_wipe_on_fork_page() -> Option<memmap2::MmapMut> {
    None
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::super::loan::{Extent, LoanResult, Mapping, MmapSlot};
    use super::*;
    use crate::util::sync::Arc;

    #[test]
    #[cfg_attr(windows, ignore = "needs memory maps")]
    fn loan_is_clamped_to_file_and_outlives_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, b"abcdef").unwrap();
        let file = File::open(&path).unwrap();
        let extent = Arc::new(Extent::new(6, 6));
        let slot = MmapSlot::new(Arc::clone(&extent));
        let map = slot.install(FileMap::new(&file, 1 << 20, None).unwrap(), 1 << 20);
        let LoanResult::Granted(loan) = Mapping::lend(map, 2..1000) else {
            panic!("a stable range should be leasable")
        };
        let bytes = loan_into_bytes(loan).unwrap();
        drop((file, directory, slot, extent));
        assert_eq!(&bytes[..], b"cdef", "loaned bytes should outlive the path, the descriptor and the slot");
    }

    #[test]
    fn original_process_is_not_forked() {
        assert!(!ForkDetector::new().is_forked());
        let by_pid = ForkDetector { page: None, pid: std::process::id() };
        assert!(!by_pid.is_forked());
        assert!(ForkDetector { page: None, pid: std::process::id() + 1 }.is_forked());
    }
}
