//! Keeps the handles of a file, in any process, from changing the bytes that another handle has mapped.
//!
//! A descriptor announces what it is about to do by taking a shared, advisory lock on a byte range:
//!
//! | Locked bytes | Meaning |
//! |---|---|
//! | 0 | The descriptor changes the file. |
//! | `n + 1` | Byte `n` of the file may be accessed through a map of the descriptor. |
//!
//! A descriptor first takes its own lock, and then looks for the other kind among the other descriptors. Of two that
//! race, at least one therefore sees the other. Nobody waits: a reader that finds a writer copies the bytes, and a
//! writer that finds its bytes mapped switches to a copy of the file. The locks last until the descriptor is closed,
//! so later reads and appends need no system call.
//!
//! Linux keeps a descriptor's locks for as long as a map of it exists. Suppose that an application keeps a record that
//! ends at byte 500, and closes its partition. The descriptor then releases all locks but the one for the first 500
//! bytes, which ends with the record. The next writer appends in place, and needs a copy only to truncate below 500.
//!
//! Linux searches the locks of a file linearly. Taking a lock is therefore slow if the application keeps records from
//! thousands of closed descriptors of the same file.

use std::fs::File;
use std::io;

use super::system;
use crate::storage::mmap::{ForkMark, LockRange};
use crate::storage::platform::file_info;

const WRITER_RANGE: LockRange = LockRange::FirstByte;

/// Returns the range that stands for the mapped bytes from `position` onwards.
const fn mapped_range_from(position: u64) -> LockRange {
    LockRange::From(position.saturating_add(1))
}

/// The range locks of one descriptor, which must be passed to each method.
pub(super) struct RangeLocks {
    /// Whether the descriptor holds the lock on byte 0.
    is_writer: bool,
    /// Whether the descriptor holds the lock on the bytes from 1 onwards.
    is_mapper: bool,
    /// The position from which no other descriptor has mapped the file or can do so, if one is known.
    unmapped_from: Option<u64>,
    /// Tells whether the process has forked since this value was created, and whether this process is the child.
    created: ForkMark,
}

impl RangeLocks {
    pub(super) fn new() -> Self {
        Self { is_writer: false, is_mapper: false, unmapped_from: None, created: ForkMark::now() }
    }

    /// Returns whether the other descriptors' maps allow changing the bytes from `position` onwards. If so, that stays
    /// true until [`Self::release`].
    #[inline]
    pub(super) fn try_lock_for_writes(&mut self, file: &File, position: u64) -> io::Result<bool> {
        if self.created.is_inherited() {
            // The locks cannot tell a child from its parent, with which it shares the descriptor.
            return Err(io::Error::other("the file was opened before this process was forked; open it again"));
        }
        if self.unmapped_from.is_some_and(|unmapped| unmapped <= position) {
            return Ok(true);
        }
        self.acquire_for_writes(file, position)
    }

    #[cold]
    fn acquire_for_writes(&mut self, file: &File, position: u64) -> io::Result<bool> {
        if !self.is_writer {
            // No handle maps a file on the network, where a lock would be slow.
            if system::is_local(file) == Some(false) {
                self.unmapped_from = Some(0);
                return Ok(true);
            }
            match WRITER_RANGE.lock_shared(file) {
                Ok(()) => self.is_writer = true,
                // Another program has locked the file exclusively. Handles can map it as soon as that ends.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                // The system has no such locks, so no handle maps the file.
                Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
                    self.unmapped_from = Some(0);
                    return Ok(true);
                }
                Err(error) => return Err(error),
            }
        }
        if mapped_range_from(position).is_locked_by_others(file)? {
            return Ok(false);
        }
        self.unmapped_from = Some(position);
        Ok(true)
    }

    /// Returns whether the file may be mapped. If so, it has at least `len` bytes, and no other descriptor changes it
    /// until [`Self::release`].
    pub(super) fn try_lock_for_map(&mut self, file: &File, len: u64) -> bool {
        // A forked child shares the descriptor's locks, so they cannot keep the parent from changing the child's mapped
        // bytes. Never map in a child, or where forks cannot be detected.
        if self.created.is_inherited() || !ForkMark::is_supported() {
            return false;
        }
        if self.is_mapper {
            return true;
        }
        // Look before locking too, because even a brief lock could make a writer copy the file.
        if !can_map(file, len) || system::is_local(file) != Some(true) {
            return false;
        }
        let locked = mapped_range_from(0).lock_shared(file);
        self.is_mapper = locked.is_ok() && can_map(file, len);
        if !self.is_mapper {
            mapped_range_from(0).unlock(file);
        }
        self.is_mapper
    }

    /// Returns whether a forked child may hold loans from the descriptor.
    pub(super) fn has_forked(&self) -> bool {
        self.created.has_forked_since()
    }

    /// Releases all locks but the one for the bytes below `loaned_end`. The descriptor must not write or lend again.
    pub(super) fn release(&self, file: &File, loaned_end: u64) {
        if self.created.is_inherited() {
            // A forked child shares the descriptor, so unlocking would release the parent's locks.
            return;
        }
        if self.is_mapper {
            mapped_range_from(loaned_end).unlock(file);
        }
        if self.is_writer {
            WRITER_RANGE.unlock(file);
        }
    }
}

/// Returns whether the file is known to have no other writer, and no earlier writer has truncated it below `len`.
fn can_map(file: &File, len: u64) -> bool {
    matches!(WRITER_RANGE.is_locked_by_others(file), Ok(false)) && file_info(file).is_ok_and(|info| info.len >= len)
}
