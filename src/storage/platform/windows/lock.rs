//! Locks on files and directories. Windows releases both kinds when the process ends.
//!
//! A file lock is mandatory: nobody else can read the locked bytes. It therefore covers one byte far past the end of
//! the file, so that the holder's process id stays readable.
//!
//! A directory cannot be locked. Instead, a holder keeps a named *event* open. This kernel object is never signalled,
//! and serves only as a name that all processes see. The name consists of the directory's id and the lock mode. A
//! holder first creates its own event, and then looks for the event of the other mode. If two conflicting attempts
//! overlap, at least one of them therefore fails.

use std::os::windows::io::OwnedHandle;
use std::sync::Arc;
use std::{fs, io};

use windows_sys::Win32::Foundation::ERROR_LOCK_VIOLATION;

use super::{Directory, file_info, win32};
use crate::storage::LockMode;

const LOCKED_BYTE: u32 = 1 << 30;

/// The lock on one open file or directory.
#[derive(Debug)]
pub(crate) enum Lock {
    File(Arc<fs::File>),
    /// The directory stays open, so that its id is not reused.
    Directory {
        _event: OwnedHandle,
        _directory: Arc<Directory>,
    },
}

impl Lock {
    pub(crate) fn on_file(file: Arc<fs::File>, mode: LockMode) -> io::Result<Self> {
        match win32::lock_byte(&file, LOCKED_BYTE, mode) {
            Ok(()) => Ok(Self::File(file)),
            Err(error) if win32::has_code(&error, ERROR_LOCK_VIOLATION) => Err(io::ErrorKind::WouldBlock.into()),
            Err(error) => Err(error),
        }
    }

    /// Returns `None` if the event cannot be created: in a sandbox, or while another user holds a shared lock too.
    pub(crate) fn on_directory(directory: Arc<Directory>, mode: LockMode) -> io::Result<Option<Self>> {
        let id = file_info(&directory)?.id;
        let prefix = format!(r"Global\taffrail-{:x}-{:x}", id.device, id.inode);
        let exclusive = format!("{prefix}-exclusive");
        let shared = format!("{prefix}-shared");
        let own_name = if mode == LockMode::Exclusive { &exclusive } else { &shared };
        // No event is named just `prefix`. If one seems to exist, a sandbox is denying access to every name.
        let is_sandboxed = || event_exists(&prefix);
        let (event, existed) = match win32::create_event(own_name) {
            Ok((event, existed)) => (Some(event), existed),
            // The event belongs to another user.
            Err(_) if event_exists(own_name) && !is_sandboxed() => (None, true),
            Err(_) => return Ok(None),
        };
        let has_conflict = match mode {
            LockMode::Exclusive => existed || event_exists(&shared),
            LockMode::Shared => event_exists(&exclusive),
        };
        if has_conflict {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(event.map(|event| Self::Directory { _event: event, _directory: directory }))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Self::File(file) = self {
            let _ = win32::unlock_byte(file, LOCKED_BYTE); // closing also unlocks, but not always at once
        }
    }
}

/// An event to which access is denied counts as existing.
fn event_exists(name: &str) -> bool {
    match win32::open_event(name) {
        Ok(_) => true,
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}
