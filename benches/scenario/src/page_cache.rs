//! Removes the files of a running log from the page cache, without root privileges.

use std::fs;
use std::path::Path;

use crate::Result;

/// Returns the number of bytes that this process has read from the disk, if the operating system reports it.
pub(crate) fn disk_read_bytes() -> Option<u64> {
    let counters = fs::read_to_string("/proc/self/io").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok())
}

/// Evicts the segments below `directory`. `posix_fadvise` skips dirty and mapped pages, so this first syncs the files
/// and pages out their mappings.
#[cfg(target_os = "linux")]
pub(crate) fn evict(directory: &Path) -> Result<()> {
    use std::os::fd::AsRawFd as _;

    let directory = directory.canonicalize()?;
    let mut directories = vec![directory.clone()];
    let mut segments = Vec::new();
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "log") {
                fs::File::open(&path)?.sync_data()?;
                segments.push(path);
            }
        }
    }
    let prefix = directory.to_string_lossy();
    for line in fs::read_to_string("/proc/self/maps")?.lines().filter(|line| line.contains(&*prefix)) {
        let range = line.split_once(' ').and_then(|(range, _)| range.split_once('-'));
        let (start, end) = range.ok_or("cannot parse /proc/self/maps")?;
        let start = usize::from_str_radix(start, 16)?;
        let end = usize::from_str_radix(end, 16)?;
        // SAFETY: `MADV_PAGEOUT` never changes the contents of memory, even if the range has been remapped since.
        unsafe { libc::madvise(std::ptr::without_provenance_mut(start), end - start, libc::MADV_PAGEOUT) };
    }
    for path in segments {
        let file = fs::File::open(path)?;
        // SAFETY: The descriptor is open, and the call accesses no memory of this process.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    }
    Ok(())
}

/// Warns that the cache stays warm.
#[cfg(not(target_os = "linux"))]
pub(crate) fn evict(_directory: &Path) -> Result<()> {
    eprintln!("the page cache can only be emptied on Linux, so the group catches up from a warm cache");
    Ok(())
}
