//! Locks a directory with an advisory lock (`flock`) on a file inside it.
//!
//! The lock belongs to the open file description, not to the process. A second attempt in the same process therefore
//! fails, and a forked child shares the lock. Only the process that acquired the lock unlocks it explicitly, so a child
//! cannot release the lock by dropping its handle. Unlocking explicitly also releases the lock while a child still has
//! the file open.

use std::fs;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use super::super::mmap::ForkDetector;
use super::super::{LockMode, StorageLock};
use crate::error::is_out_of_space;

/// A lock that is held until it is dropped.
#[derive(Debug)]
pub(super) struct FileLock {
    file: fs::File,
    fork_detector: Arc<ForkDetector>,
}

impl FileLock {
    pub(super) fn acquire(path: &Path, mode: LockMode, fork_detector: &Arc<ForkDetector>) -> io::Result<Self> {
        loop {
            let file = fs::File::options().read(true).write(true).create(true).truncate(false).open(path)?;
            let locked = match mode {
                LockMode::Exclusive => file.try_lock(),
                LockMode::Shared => file.try_lock_shared(),
            };
            locked.map_err(|error| match error {
                fs::TryLockError::Error(error) => error,
                fs::TryLockError::WouldBlock => io::ErrorKind::WouldBlock.into(),
            })?;
            if !is_same_file(path, &file)? {
                continue; // the previous holder removed the file after we opened it
            }
            if mode == LockMode::Exclusive {
                let pid = std::process::id().to_string();
                file.set_len(0)?;
                match file.write_all_at(pid.as_bytes(), 0) {
                    // Ignore a full disk, because the process id is only used in error messages.
                    Err(error) if is_out_of_space(&error) => {}
                    result => result?,
                }
            }
            return Ok(Self { file, fork_detector: Arc::clone(fork_detector) });
        }
    }
}

/// Returns whether `path` still refers to `file`.
fn is_same_file(path: &Path, file: &fs::File) -> io::Result<bool> {
    let opened = file.metadata()?;
    match fs::metadata(path) {
        Ok(current) => Ok((current.dev(), current.ino()) == (opened.dev(), opened.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

impl StorageLock for FileLock {}

impl Drop for FileLock {
    fn drop(&mut self) {
        if !self.fork_detector.is_forked() {
            let _ = self.file.unlock(); // closing also unlocks, unless a child shares the descriptor
        }
    }
}
