//! The calls to Linux. They do nothing on other systems, where the benchmark only compiles.

#![cfg_attr(not(target_os = "linux"), allow(unused_variables))]

use std::fs::{self, File};
use std::io;
#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

/// Returns the CPU time that this process has used.
#[cfg(target_os = "linux")]
pub(crate) fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    assert_eq!(status, 0, "failed to read the CPU time");
    Duration::from_secs(time.tv_sec.unsigned_abs()) + Duration::from_nanos(time.tv_nsec.unsigned_abs())
}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn cpu_time() -> Duration {
    Duration::ZERO
}

/// Starts to write the first `len` bytes of `file` to the disk.
pub(crate) fn start_writeback(file: &File, len: u64) {
    #[cfg(target_os = "linux")]
    if len > 0 {
        // SAFETY: The descriptor is open, and the call accesses no memory of this process.
        unsafe { libc::sync_file_range(file.as_raw_fd(), 0, len.cast_signed(), libc::SYNC_FILE_RANGE_WRITE) };
    }
}

/// Evicts the first three quarters of each segment below `directory` from the page cache, except for dirty and mapped
/// pages. Syncing those would disturb the measurement.
pub(crate) fn evict_segments(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            evict_segments(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "log") {
            // Retention may have deleted the segment.
            let Ok(file) = File::open(path) else { continue };
            let len = file.metadata()?.len() / 4 * 3;
            #[cfg(target_os = "linux")]
            // SAFETY: The descriptor is open, and the call accesses no memory of this process.
            unsafe {
                libc::posix_fadvise(file.as_raw_fd(), 0, len.cast_signed(), libc::POSIX_FADV_DONTNEED);
            }
        }
    }
    Ok(())
}
