//! Disks that stay broken until they are repaired.

use taffrail::storage::{Fault, MemoryStorage};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokenDisk {
    /// Everything that changes the disk fails.
    ReadOnly,
    /// Every operation fails.
    Dead,
    /// No space is left. Deleting files frees space.
    Full,
}

impl BrokenDisk {
    pub const ALL: [Self; 3] = [Self::ReadOnly, Self::Dead, Self::Full];

    pub fn apply(self, storage: &MemoryStorage) {
        match self {
            Self::ReadOnly => storage.fail_from(0, Fault::PermissionDenied),
            Self::Dead => storage.fail_from(0, Fault::Io),
            Self::Full => storage.set_capacity(Some(storage.used_bytes())),
        }
    }

    pub fn repair(storage: &MemoryStorage) {
        storage.clear_faults();
        storage.set_capacity(None);
    }
}
