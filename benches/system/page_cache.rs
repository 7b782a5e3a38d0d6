//! Controls the page cache without root privileges. Only Linux evicts pages, so "cold" results are warm elsewhere.

#![cfg_attr(not(target_os = "linux"), allow(unused))]

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// Fills up to `bytes` of free memory and frees it again. It reads a sparse file, so the memory belongs to the page
/// cache, and a small machine does not run out of it.
///
/// The host of a virtual machine may take back the memory that the machine does not use. The next use of such a page
/// then costs more than everything else that a record needs. Whichever loop ran first would pay for both.
pub(crate) fn touch_free_memory(bytes: u64) -> io::Result<()> {
    let file = tempfile::tempfile()?;
    file.set_len(bytes)?;
    io::copy(&mut BufReader::with_capacity(256 << 10, file), &mut io::sink())?;
    Ok(())
}

/// Starts to write the first `len` bytes of `file` to the disk.
pub(crate) fn start_writeback(file: &File, len: u64) {
    #[cfg(target_os = "linux")]
    if len > 0 {
        use std::os::fd::AsRawFd as _;
        // SAFETY: The descriptor is open, and the call accesses no memory of this process.
        unsafe { libc::sync_file_range(file.as_raw_fd(), 0, len.cast_signed(), libc::SYNC_FILE_RANGE_WRITE) };
    }
}

/// Evicts the files of a closed log. Their inodes and directory entries stay cached, because only root can drop those.
pub(crate) fn evict(directory: &Path) -> Result<()> {
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(File::open(directory)?)?;
    find_files(directory, "")?.iter().try_for_each(|path| drop_pages(&File::open(path)?, None))
}

/// Evicts the segments of a running log, after syncing them and paging out their mappings.
pub(crate) fn evict_segments(directory: &Path) -> Result<()> {
    let segments = find_files(directory, ".log")?;
    for path in &segments {
        #[cfg(target_os = "linux")]
        File::open(path)?.sync_data()?;
    }
    let prefix = directory.canonicalize()?.display().to_string();
    #[cfg(target_os = "linux")]
    for line in fs::read_to_string("/proc/self/maps")?.lines().filter(|line| line.contains(&prefix)) {
        let range = line.split_once(' ').and_then(|(range, _)| range.split_once('-'));
        let (start, end) = range.context("cannot parse /proc/self/maps")?;
        let start = usize::from_str_radix(start, 16)?;
        let end = usize::from_str_radix(end, 16)?;
        // SAFETY: `MADV_PAGEOUT` never changes the contents of memory, even if the range has been remapped since.
        unsafe { libc::madvise(std::ptr::without_provenance_mut(start), end - start, libc::MADV_PAGEOUT) };
    }
    segments.iter().try_for_each(|path| drop_pages(&File::open(path)?, None))
}

/// Evicts the first three quarters of each segment, without the syncs that would disturb a measurement.
pub(crate) fn evict_old_records(directory: &Path) -> Result<()> {
    for path in find_files(directory, ".log")? {
        // Retention may have deleted the segment.
        let Ok(file) = File::open(path) else { continue };
        drop_pages(&file, NonZeroU64::new(file.metadata()?.len() / 4 * 3))?;
    }
    Ok(())
}

/// Evicts the first `len` bytes or the whole file, except for dirty and mapped pages.
fn drop_pages(file: &File, len: Option<NonZeroU64>) -> Result<()> {
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(file, 0, len, rustix::fs::Advice::DontNeed)?;
    Ok(())
}

fn find_files(directory: &Path, suffix: &str) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(find_files(&path, suffix)?);
        } else if path.to_string_lossy().ends_with(suffix) {
            files.push(path);
        }
    }
    Ok(files)
}
