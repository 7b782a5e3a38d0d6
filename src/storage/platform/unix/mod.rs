//! Linux, macOS and other Unix systems.
//!
//! Every sync goes through the standard library, which uses `F_FULLFSYNC` on macOS. A plain `fsync` would leave the
//! data in the drive's cache there.

mod access;
mod location;
mod lock;

use std::fs;
use std::io::{self, IoSlice};
pub(crate) use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::time::UNIX_EPOCH;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

pub(crate) use self::access::{
    Classes, CreationMode, check_linkable, copy_permissions, make_private, restrict, restrict_entries,
};
pub(crate) use self::location::{Location, id_and_len_at};
pub(crate) use self::lock::Lock;
use super::{FileId, FileInfo};

pub(crate) const CAN_REPLACE_OPEN_FILES: bool = true;
pub(crate) const IO_ERROR_CODE: i32 = Errno::IO.raw_os_error();

/// An open directory.
pub(crate) type Directory = fs::File;

/// Fails for a special file, such as a device. Every file passes through here before it is read or written.
pub(crate) fn file_info(file: &fs::File) -> io::Result<FileInfo> {
    let metadata = file.metadata()?;
    if !metadata.is_file() && !metadata.is_dir() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is a special file, such as a pipe or a device"));
    }
    let created = match metadata.created() {
        Ok(time) => time.duration_since(UNIX_EPOCH).ok(),
        Err(_) => None,
    };
    let id = FileId { device: metadata.dev(), inode: metadata.ino() };
    Ok(FileInfo { id, len: metadata.len(), links: metadata.nlink(), created })
}

/// Returns whether a file takes less disk space than its length.
pub(crate) fn is_sparse(file: &fs::File) -> io::Result<bool> {
    let metadata = file.metadata()?;
    Ok(metadata.blocks().saturating_mul(512) < metadata.len())
}

/// Makes one read call that appends to `buffer` without growing it, and returns the number of bytes read.
#[inline]
pub(crate) fn read_into_spare_capacity(file: &fs::File, buffer: &mut Vec<u8>, position: u64) -> io::Result<usize> {
    Ok(rustix::io::pread(file, rustix::buffer::spare_capacity(buffer), position)?)
}

/// Makes one write call, without further stack frames. Returns the number of bytes written, which may be 0.
#[expect(clippy::inline_always, reason = "the CPU mispredicts function returns that follow a system call")]
#[inline(always)]
pub(crate) fn write_at(file: &fs::File, bytes: &[u8], position: u64) -> io::Result<usize> {
    match rustix::io::pwrite(file, bytes, position) {
        Ok(written) => Ok(written),
        Err(Errno::INTR) => Ok(0),
        Err(error) => Err(error.into()),
    }
}

/// Makes one write call, and returns the number of bytes written.
pub(crate) fn write_vectored_at(file: &fs::File, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
    Ok(rustix::io::pwritev(file, slices, position)?)
}

#[inline]
pub(crate) fn sync_data(file: &fs::File) -> io::Result<()> {
    file.sync_data()
}

/// Returns the process's soft limit on open files, or `None` if there is none.
pub(crate) fn open_file_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns the process's soft limit on its address space in bytes, or `None` if there is none.
pub(crate) fn address_space_limit() -> Option<u64> {
    getrlimit(Resource::As).current
}

#[cfg(not(target_os = "macos"))]
pub(crate) fn boot_id() -> Option<String> {
    let contents = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let id = contents.trim();
    if id.is_empty() {
        return None;
    }
    Some(id.to_owned())
}

#[cfg(target_os = "macos")]
#[expect(unsafe_code, reason = "`sysctlbyname` has no safe wrapper")]
pub(crate) fn boot_id() -> Option<String> {
    let name = c"kern.bootsessionuuid";
    let mut buffer = [0_u8; 64];
    let mut len = buffer.len();
    // SAFETY: `name` ends with a zero, `buffer` is valid for `len` bytes, and no new value is passed.
    let status =
        unsafe { libc::sysctlbyname(name.as_ptr(), buffer.as_mut_ptr().cast(), &raw mut len, std::ptr::null_mut(), 0) };
    let id = std::ffi::CStr::from_bytes_until_nul(&buffer).ok()?;
    if status != 0 || id.is_empty() {
        return None;
    }
    Some(id.to_string_lossy().into_owned())
}
