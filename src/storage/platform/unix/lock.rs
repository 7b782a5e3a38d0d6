//! Advisory locks (`flock`) on files and directories.
//!
//! A lock belongs to the open file description, not to the process. A second attempt in the same process therefore
//! fails, and a forked child shares the lock. Only the process that acquired the lock unlocks it explicitly, so a child
//! cannot release the lock by dropping its handle. Unlocking explicitly also releases the lock while a child still has
//! the file open.

use std::sync::Arc;
use std::{fs, io};

use crate::storage::LockMode;

/// The lock on one open file or directory.
#[derive(Debug)]
pub(crate) struct Lock(Arc<fs::File>);

impl Lock {
    pub(crate) fn on_file(file: Arc<fs::File>, mode: LockMode) -> io::Result<Self> {
        match mode {
            LockMode::Exclusive => file.try_lock()?,
            LockMode::Shared => file.try_lock_shared()?,
        }
        Ok(Self(file))
    }

    /// Returns `None` if the file system cannot lock directories. File systems report that with various errors, so
    /// every error except `WouldBlock` is taken to mean it.
    pub(crate) fn on_directory(directory: Arc<fs::File>, mode: LockMode) -> io::Result<Option<Self>> {
        match Self::on_file(directory, mode) {
            Ok(lock) => Ok(Some(lock)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            Err(_) => Ok(None),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.unlock(); // closing also unlocks, unless a child shares the descriptor
    }
}
