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
}

/// Reports the progress of a tool whose work is to copy bytes.
pub(super) struct CopyProgress<'a> {
    progress: Progress,
    on_progress: &'a mut dyn FnMut(Progress),
}

impl<'a> CopyProgress<'a> {
    /// Reports that none of the `total_bytes` are copied yet.
    pub(super) fn start(total_bytes: u64, on_progress: &'a mut dyn FnMut(Progress)) -> Self {
        let progress = Progress::new(total_bytes);
        on_progress(progress);
        Self { progress, on_progress }
    }

    /// Reports that `bytes` more are copied.
    pub(super) fn advance(&mut self, bytes: u64) {
        self.progress.done += bytes;
        self.progress.copied_bytes += bytes;
        (self.on_progress)(self.progress);
    }
}
