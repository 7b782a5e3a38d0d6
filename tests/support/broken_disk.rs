//! Disks that stay broken until they are repaired.

use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokenDisk {
    /// Everything that changes the disk fails.
    ReadOnly,
    /// Reads fail too.
    Dead,
    /// No space is left. Deleting files frees space.
    Full,
}

impl BrokenDisk {
    pub const ALL: [Self; 3] = [Self::ReadOnly, Self::Dead, Self::Full];

    pub fn apply(self, storage: &MemoryStorage) {
        match self {
            Self::ReadOnly | Self::Dead => storage.fail_when(move |operation| self.fault_for(operation)),
            Self::Full => storage.set_capacity(Some(storage.used_bytes())),
        }
    }

    /// Returns the error that this disk gives. As on a real file system, a failed write leaves the file as it was, so
    /// undoing it succeeds and does not poison the partition.
    pub fn fault_for(self, operation: &Operation) -> Option<Fault> {
        match (self, operation.kind) {
            (Self::Full, _) | (_, OperationKind::Length) => None,
            (_, OperationKind::Truncate) if operation.range.is_empty() => None,
            (Self::ReadOnly, kind) if kind.is_mutating() => Some(Fault::PermissionDenied),
            (Self::ReadOnly, _) => None,
            (Self::Dead, OperationKind::Write | OperationKind::Extend) => Some(Fault::ShortWrite(0)),
            (Self::Dead, _) => Some(Fault::Io),
        }
    }

    pub fn repair(storage: &MemoryStorage) {
        storage.clear_faults();
        storage.set_capacity(None);
    }
}
