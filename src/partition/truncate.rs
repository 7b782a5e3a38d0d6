//! The API for removing records from the end of the log.

use super::Partition;
use super::writer::TruncateMode;
#[cfg(doc)]
use crate::config::HighWatermarkMode;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::types::Offset;

impl Partition {
    /// Durably removes the records at and after `offset`, and returns the new log end offset.
    ///
    /// Whole batches are removed, including the one that contains `offset`. The log then ends after the last remaining
    /// record, which can be below `offset`. If that batch is corrupt, the log ends after the last valid batch before
    /// it. A replica can therefore be repaired by truncating to the offset in [`Error::Corrupt`] and fetching again.
    ///
    /// An offset at or beyond the log end removes no records. Under [`HighWatermarkMode::Manual`] it still removes a
    /// trailing leader epoch that has no records, as a follower requires before its next fetch. That epoch is not
    /// reused.
    ///
    /// Under [`HighWatermarkMode::Automatic`], forced truncation below the high watermark starts a new leader epoch, so
    /// that consumers that read the removed records get [`Error::LogTruncation`].
    ///
    /// # Errors
    ///
    /// - [`Error::BelowHighWatermark`] if the log would end below the high watermark and `mode` is not
    ///   [`TruncateMode::Force`].
    /// - [`Error::PolicyViolation`] if the partition is part of a cluster.
    /// - [`Error::Io`] if a file operation fails before truncation starts.
    /// - [`Error::Poisoned`] if truncation fails partway or the partition was already poisoned. Reopening recovers a
    ///   prefix of the log.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    pub fn truncate_to(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        self.check_not_replicated()?;
        self.truncate_as_follower(offset, mode)
    }

    /// Implements [`Self::truncate_to`]. A replicated partition must be a follower, and keeps its log start offset
    /// unless `offset` is below it.
    pub(crate) fn truncate_as_follower(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        self.inner.lock_writer()?.truncate_to(offset, mode)?;
        self.inner.published.notify();
        Ok(self.log_end_offset())
    }
}
