//! The progress that every tool reports.

/// The progress of a backup, restore, import, export or verification, passed to its `on_progress` callback.
///
/// The work is counted in bytes. Only a backup or restore counts partitions instead, because it does not know in
/// advance how many bytes have changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Progress {
    /// The work that is finished, which ends at `total`. A backup then adds the records that arrived in the meantime.
    pub done: u64,
    /// The whole work.
    pub total: u64,
    /// The number of bytes written to the copy so far. It stays 0 during a verification.
    pub copied_bytes: u64,
}

impl Progress {
    pub(super) const fn new(total: u64) -> Self {
        Self { done: 0, total, copied_bytes: 0 }
    }

    /// Advances a tool whose work is to copy bytes.
    pub(super) const fn add_copied(&mut self, bytes: u64) {
        self.done += bytes;
        self.copied_bytes += bytes;
    }
}
