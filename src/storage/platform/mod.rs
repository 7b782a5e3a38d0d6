//! The calls of [`FileStorage`](super::FileStorage) that differ between Unix and Windows. Both modules export the same
//! names, and one of them is compiled.

#[cfg_attr(unix, path = "unix/mod.rs")]
#[cfg_attr(windows, path = "windows/mod.rs")]
mod os;

use std::io;
use std::time::Duration;

pub(crate) use self::os::open_file_limit;
pub(super) use self::os::{
    CAN_REPLACE_OPEN_FILES, CreationMode, Directory, FileExt, IO_ERROR_CODE, Location, Lock, address_space_limit,
    boot_id, copy_permissions, file_info, id_and_len_at, read_into_spare_capacity, restrict, sync_data, write_at,
    write_vectored_at,
};
pub(super) use self::os::{Classes, check_linkable, is_sparse, make_private, restrict_entries};

/// Identifies a file or directory for as long as it exists or is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileId {
    pub(crate) device: u64,
    pub(crate) inode: u64,
}

/// The attributes of an open file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileInfo {
    pub(crate) id: FileId,
    pub(crate) len: u64,
    /// The number of hard links.
    pub(crate) links: u64,
    /// The creation time since the Unix epoch, or `None` if it is unknown or can change.
    pub(crate) created: Option<Duration>,
}

/// The error for a file or directory that is open, but can no longer be found.
pub(super) fn removed_error() -> io::Error {
    let message = "it was removed or replaced while in use; close the log, and put it back or restore it from a copy";
    io::Error::new(io::ErrorKind::NotFound, message)
}
