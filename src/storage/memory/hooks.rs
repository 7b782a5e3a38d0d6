//! The methods of [`MemoryStorage`] that only this repository's tests need. Not part of the public API.

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use super::faults::{Fault, FaultRule, Operation};
use super::{MemoryStorage, normalize_path};
use crate::types::Timestamp;

#[doc(hidden)]
impl MemoryStorage {
    /// Behaves from now on, also after a crash or kill, as `FileStorage` does on the strictest file systems of Windows.
    ///
    /// - Replacing a file that is open or locked fails with [`io::ErrorKind::PermissionDenied`].
    /// - A removed file stays in its directory under a hidden name until it is closed. Until then, the directory cannot
    ///   be removed. After a power loss, the file may take up space until the directory is next listed.
    ///
    /// Setting the environment variable `TAFFRAIL_WINDOWS_RULES=1` does this for every new storage.
    pub fn enforce_windows_rules(&self) {
        self.machine.lock().has_windows_rules = true;
    }

    /// Simulates a volume that fails and is mounted again while the operating system keeps running. This is like
    /// [`Self::crash`], except that the boot id does not change.
    #[must_use = "only the returned storage remains usable"]
    pub fn lose_unsynced_writes(&self, seed: u64) -> Self {
        Self::from_machine(self.machine.lock().lose_unsynced_writes(seed))
    }

    /// Returns an independent copy of the storage, in the state that [`Self::kill`] would return. Unlike `kill`, this
    /// leaves `self` usable.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        Self::from_machine(self.machine.lock().copy())
    }

    /// Returns whether power was lost through [`Self::crash_at`] or [`Self::crash`].
    #[must_use]
    pub fn has_lost_power(&self) -> bool {
        self.machine.lock().has_lost_power()
    }

    /// Starts recording operations for [`Self::history`].
    pub fn record_history(&self) {
        self.machine.lock().faults.history.get_or_insert_default();
    }

    /// Returns the operations since [`Self::record_history`] in order, including failed ones.
    #[must_use]
    pub fn history(&self) -> Vec<Operation> {
        self.machine.lock().faults.history.clone().unwrap_or_default()
    }

    /// Makes operation `number` fail. Has no effect if the fault cannot apply, such as a short write on a sync.
    pub fn fail_at(&self, number: u64, fault: Fault) {
        self.add_rule(FaultRule::At(number, fault));
    }

    /// Makes all matching operations from `number` onwards fail, until [`Self::clear_faults`] is called.
    ///
    /// - [`Fault::NoSpace`] matches operations that need disk space.
    /// - [`Fault::PermissionDenied`] matches [mutating](super::OperationKind::is_mutating) operations.
    /// - [`Fault::SyncFailure`] matches file and directory syncs.
    /// - [`Fault::ShortWrite`] matches `write` and `extend`.
    /// - [`Fault::Io`] matches all operations.
    pub fn fail_from(&self, number: u64, fault: Fault) {
        self.fail_between(number..u64::MAX, fault);
    }

    /// Makes the matching operations in a range fail. See [`Self::fail_from`] for which operations match.
    pub fn fail_between(&self, numbers: Range<u64>, fault: Fault) {
        self.add_rule(FaultRule::During(numbers, fault));
    }

    /// Simulates a full disk until [`Self::clear_disk_full`] is called.
    ///
    /// Growing a file or creating a directory entry fails. Overwriting existing bytes still succeeds. Deleting files
    /// does not help, as if another program took all freed space at once. See also [`Self::set_capacity`].
    pub fn set_disk_full(&self) {
        self.machine.lock().faults.is_disk_full = true;
    }

    /// Undoes [`Self::set_disk_full`].
    pub fn clear_disk_full(&self) {
        self.machine.lock().faults.is_disk_full = false;
    }

    /// Returns the disk space in use. A file occupies whole blocks of 4 KiB until it has been both removed and closed.
    /// A directory occupies one block.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.machine.lock().used_bytes()
    }

    /// Returns a file's contents without its unsynced changes, or `None` if its path is not durable.
    #[must_use]
    pub fn durable_contents(&self, path: impl AsRef<Path>) -> Option<Bytes> {
        let machine = self.machine.lock();
        let path = normalize_path(path.as_ref()).ok()?;
        let node = machine.namespace.durable().resolve(&path)?;
        let inode = machine.inode(node.inode()?)?;
        Some(inode.durable().read(0..u64::MAX))
    }

    /// Sets the modification time that later writes record. The initial value is 0.
    pub fn set_time(&self, time: Timestamp) {
        self.machine.lock().time = time;
    }

    /// Sets a file's modification time, as returned by [`Storage::modified`].
    ///
    /// # Errors
    ///
    /// Fails if `path` is not an existing file.
    pub fn set_modified(&self, path: impl AsRef<Path>, time: Timestamp) -> io::Result<()> {
        self.update_inode(path.as_ref(), |inode| inode.modified = time)
    }
}
