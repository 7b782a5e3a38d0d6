//! The file system calls of Windows, with the same interface as those of Unix.
//!
//! | Rule of Windows | Consequence |
//! |---|---|
//! | A mapped file can be neither truncated nor deleted. | Files are never mapped. |
//! | A deleted file may keep its name while it is open. | It is renamed first: see `storage::pending_removals`. |
//! | An open file may not be replaceable. | The log closes it first, and waits for other programs to do so. |
//! | A directory with open files cannot be renamed. | The log renames only files. |
//! | File locks are mandatory, and directories have none. | See [`lock`]. |
//! | A flush needs write access. | Files and directories are opened again for it. |
//! | Positional reads and writes move the cursor. | Nothing uses the cursor. |

mod location;
mod lock;
mod win32;

use std::fs;
use std::io::{self, IoSlice};
use std::os::windows::fs::FileExt as _;
use std::sync::OnceLock;

use windows_sys::Win32::Foundation::ERROR_IO_DEVICE;

pub(crate) use self::location::{Directory, Location, id_and_len_at};
pub(crate) use self::lock::Lock;
use super::{FileId, FileInfo};

pub(crate) const CAN_REPLACE_OPEN_FILES: bool = false;
pub(crate) const IO_ERROR_CODE: i32 = ERROR_IO_DEVICE.cast_signed();

/// New files and directories always inherit the access control list of their parent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CreationMode {
    Inherited,
}

#[expect(clippy::unused_self, reason = "Unix has several modes")]
impl CreationMode {
    pub(crate) const fn exact(_mode: u32) -> Self {
        Self::Inherited
    }

    pub(crate) const fn private() -> Self {
        Self::Inherited
    }

    pub(crate) const fn is_exact(self) -> bool {
        false
    }

    pub(crate) fn create_file(self, location: &Location, _denied: Classes) -> io::Result<fs::File> {
        location.create()
    }

    pub(crate) fn create_directory(self, location: &Location, _denied: Classes) -> io::Result<()> {
        location.create_directory()
    }
}

/// Windows has no classes of users.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Classes;

impl Classes {
    pub(crate) const NONE: Self = Self;
}

/// Only checks that the paths exist. The entries keep the access control lists that they inherit.
pub(crate) fn restrict_entries(
    directory: &Location,
    source: Option<&Location>,
    denied: Classes,
) -> io::Result<Classes> {
    source.unwrap_or(directory).status()?;
    directory.status()?;
    Ok(denied)
}

#[expect(clippy::unnecessary_wraps, reason = "this can fail on Unix")]
pub(crate) const fn check_linkable(_file: &Location, _denied: Classes) -> io::Result<()> {
    Ok(())
}

pub(crate) fn copy_permissions(copy: &fs::File, source: &fs::File) -> io::Result<()> {
    copy.set_permissions(source.metadata()?.permissions())
}

/// Only checks that the directory exists. It keeps the access control list that it has inherited.
pub(crate) fn make_private(directory: &Location) -> io::Result<bool> {
    directory.status()?;
    Ok(false)
}

/// Only checks that both paths exist. The copy keeps the access control list that it has inherited.
pub(crate) fn restrict(copy: &Location, source: &Location) -> io::Result<()> {
    source.status()?;
    copy.status()?;
    Ok(())
}

/// The methods of Unix's `FileExt`. Each call passes its own position, so threads can share a file.
pub(crate) trait FileExt {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;
    fn read_exact_at(&self, buffer: &mut [u8], position: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], position: u64) -> io::Result<()>;
}

impl FileExt for fs::File {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.seek_read(buffer, position)
    }

    fn read_exact_at(&self, buffer: &mut [u8], position: u64) -> io::Result<()> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.seek_read(&mut buffer[filled..], position + filled as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => filled += count,
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut written = 0;
        while written < bytes.len() {
            match self.seek_write(&bytes[written..], position + written as u64)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => written += count,
            }
        }
        Ok(())
    }
}

pub(crate) fn file_info(file: &fs::File) -> io::Result<FileInfo> {
    let found = win32::file_information(file)?;
    let inode = join_halves(found.nFileIndexHigh, found.nFileIndexLow);
    Ok(FileInfo {
        id: FileId { device: found.dwVolumeSerialNumber.into(), inode },
        len: join_halves(found.nFileSizeHigh, found.nFileSizeLow),
        links: found.nNumberOfLinks.into(),
        // A renamed file takes over the creation time of a file that recently had its new name. The time is not needed
        // to tell files apart, because an id of NTFS includes a count of its reuses.
        created: None,
    })
}

pub(crate) fn write_at(file: &fs::File, bytes: &[u8], position: u64) -> io::Result<usize> {
    file.seek_write(bytes, position)
}

/// Makes one read call that appends to `buffer` without growing it, and returns the number of bytes read.
pub(crate) fn read_into_spare_capacity(file: &fs::File, buffer: &mut Vec<u8>, position: u64) -> io::Result<usize> {
    let filled = buffer.len();
    buffer.resize(buffer.capacity(), 0);
    let result = file.read_at(&mut buffer[filled..], position);
    buffer.truncate(filled + result.as_ref().copied().unwrap_or(0));
    result
}

/// Writes at most the first slice, because Windows has no vectored write for cached files.
pub(crate) fn write_vectored_at(file: &fs::File, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
    let Some(first) = slices.first() else { return Ok(0) };
    file.seek_write(first, position)
}

/// Flushes through a second handle if possible, for two reasons. A flush needs write access, which `file` may lack.
/// Windows also runs the calls on one handle one at a time, so reads and writes on `file` would wait for the flush.
pub(crate) fn sync_data(file: &fs::File) -> io::Result<()> {
    match win32::reopen_for_writing(file) {
        Ok(second) => second.sync_data(),
        Err(_) => file.sync_data(),
    }
}

pub(crate) const fn open_file_limit() -> Option<u64> {
    None
}

pub(crate) const fn address_space_limit() -> Option<u64> {
    None
}

/// Returns an id that consists of the number of boots and the time of this boot.
///
/// The time is that of the registry key that lists the processors. That key exists only in memory, so each boot writes
/// it again. The number alone could repeat after a power loss, and the time alone could repeat with a broken clock.
pub(crate) fn boot_id() -> Option<String> {
    static BOOT_ID: OnceLock<Option<String>> = OnceLock::new();
    BOOT_ID.get_or_init(read_boot_id).clone()
}

fn read_boot_id() -> Option<String> {
    const PROCESSORS: &str = r"HARDWARE\DESCRIPTION\System\CentralProcessor";
    const PREFETCH: &str = r"SYSTEM\CurrentControlSet\Control\Session Manager\Memory Management\PrefetchParameters";
    let written = win32::registry_write_time(PROCESSORS)?;
    let time = join_halves(written.dwHighDateTime, written.dwLowDateTime);
    if time == 0 {
        return None;
    }
    let count = win32::registry_number(PREFETCH, "BootId").unwrap_or(0);
    Some(format!("{count:08x}-{time:016x}"))
}

fn join_halves(high: u32, low: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

/// Returns whether a file may take less disk space than its length.
pub(crate) fn is_sparse(file: &std::fs::File) -> io::Result<bool> {
    use std::os::windows::fs::MetadataExt as _;

    const FILE_ATTRIBUTE_SPARSE_FILE: u32 = 0x200;
    Ok(file.metadata()?.file_attributes() & FILE_ATTRIBUTE_SPARSE_FILE != 0)
}
