//! The API for removing records from the end of the log, and for restarting it at another offset.

use super::writer::TruncateMode;
#[cfg(doc)]
use crate::config::HighWatermarkMode;
use crate::error::Result;
#[cfg(doc)]
use crate::error::{DataError, Error, RequestError};
use crate::partition::Partition;
use crate::types::Offset;

impl Partition {
    /// Durably removes the records at and after `offset`, and returns the new log end offset.
    ///
    /// All records below `offset` are kept, even across a crash during the call, and the log start offset does not
    /// change. A batch that contains `offset` is rewritten without the removed records, and starts a new segment. The
    /// rewritten batch keeps its compression, its leader epoch and its producer, whose sequence numbers continue after
    /// the last remaining record.
    ///
    /// The log then ends at `offset`, with three exceptions:
    ///
    /// - An offset at or beyond the log end removes no records.
    /// - If there is a gap in the offsets before `offset`, the log ends after the last remaining batch.
    /// - If the batch at `offset` is corrupt, the log ends after the last valid batch before it.
    ///
    /// Under [`HighWatermarkMode::Automatic`], forced truncation below the high watermark starts a new leader epoch, so
    /// that consumers that read the removed records get [`Error::LogTruncation`]. Under [`HighWatermarkMode::Manual`],
    /// a trailing leader epoch that has no records is removed, and is not reused.
    ///
    /// Records that were already read stay valid. However, if any of them borrows the memory map of the truncated
    /// segment, that segment may have to be copied. Drop such records first to avoid the copy. The call waits for a
    /// running step of compaction.
    ///
    /// ```
    /// use taffrail::partition::TruncateMode;
    /// use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};
    /// # let directory = tempfile::tempdir()?;
    /// # let partition = Partition::open(directory.path().join("wal"), PartitionConfig::new())?;
    /// let mut batch = BatchBuilder::new();
    /// for _ in 0..10 {
    ///     batch.push(&Record::new("entry"))?;
    /// }
    /// partition.append(&mut batch)?.wait()?;
    /// assert_eq!(partition.truncate_to(Offset(7), TruncateMode::Force)?, Offset(7));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::OffsetOutOfRange`] if `offset` is below the log start offset. Use [`Partition::reset_to`] instead.
    /// - [`RequestError::BelowHighWatermark`] if the log would end below the high watermark and `mode` is not
    ///   [`TruncateMode::Force`].
    /// - [`DataError::CodecDisabled`] or [`DataError::DecompressedSizeExceeded`] if the batch to rewrite cannot be
    ///   decoded.
    /// - [`RequestError::ManagedPartition`] if the partition is part of a cluster.
    /// - [`Error::Io`] if a file operation fails before truncation starts.
    /// - [`Error::Poisoned`] if truncation fails partway or the partition was already poisoned. Reopening recovers a
    ///   prefix of the log.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    pub fn truncate_to(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        self.check_not_replicated()?;
        self.inner.health.check_writable()?;
        let mut cleaner = self.inner.cleaner.pause();
        let removal = self.inner.lock_removals()?;
        self.inner.lock_writer()?.truncate_exactly(offset, mode, || cleaner.reset())?;
        drop(removal);
        drop(cleaner);
        self.inner.published.notify();
        Ok(self.log_end_offset())
    }

    /// Durably removes the batch that contains `offset` and all later ones, as a Kafka follower does. Returns the new
    /// log end offset.
    ///
    /// Use this with [`Partition::append_as_follower`], so that every batch stays identical to the leader's. Unlike
    /// with [`Partition::truncate_to`], records below `offset` can be removed too, and the log start offset moves back
    /// if the log would end below it. A replica can be repaired by truncating to the offset in [`Error::Corrupt`] and
    /// fetching again.
    ///
    /// Gaps, corrupt batches and leader epochs are handled as in [`Partition::truncate_to`].
    ///
    /// # Errors
    ///
    /// Fails like [`Partition::truncate_to`], except that any offset is accepted and no codec is needed to rewrite a
    /// batch.
    pub fn truncate_as_follower(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        self.check_not_replicated()?;
        self.truncate_whole_batches(offset, mode)
    }

    /// Implements [`Self::truncate_as_follower`]. A replicated partition must be a follower, and keeps its log start
    /// offset unless `offset` is below it.
    pub(crate) fn truncate_whole_batches(&self, offset: Offset, mode: TruncateMode) -> Result<Offset> {
        let _removal = self.inner.lock_removals()?;
        self.inner.lock_writer()?.truncate_whole_batches(offset, mode)?;
        self.inner.published.notify();
        Ok(self.log_end_offset())
    }

    /// Durably discards all records, and continues with an empty log that starts and ends at `offset`.
    ///
    /// `offset` can be below, within or beyond the current log. Use this to start a new partition at an offset other
    /// than zero, or after the application has installed a snapshot of its own state. Committed and
    /// [pinned](Partition::pin) records are discarded too, and so is the state of idempotent producers. Under
    /// [`HighWatermarkMode::Automatic`], a new leader epoch starts.
    ///
    /// A crash during the call leaves either the empty log or a prefix of the old one, which may also be empty. When
    /// installing a snapshot, store it before this call, and repeat the call after a restart if the log does not start
    /// at `offset`.
    ///
    /// Equivalent to Kafka's `truncateFullyAndStartAt`.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidRecord`] if `offset` is above [`Offset::MAX`].
    /// - [`RequestError::ManagedPartition`] if the partition is part of a cluster.
    /// - [`Error::Poisoned`] if a file operation fails or the partition was already poisoned.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    #[doc(alias = "truncateFullyAndStartAt")]
    pub fn reset_to(&self, offset: Offset) -> Result<()> {
        self.check_not_replicated()?;
        self.truncate_fully_and_start_at(offset)
    }
}
