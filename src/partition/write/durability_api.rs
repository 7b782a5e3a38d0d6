//! The API for syncing, closing and reopening a partition, and for managing its high watermark and leader epoch.

use std::sync::Arc;

use crate::config::HighWatermarkMode;
use crate::error::{CloseReason, Error, Result};
use crate::partition::{Partition, PartitionHandle};
use crate::types::{LeaderEpoch, Offset};

impl PartitionHandle {
    /// Blocks until everything appended so far is synced to disk. The records are then visible to readers, unless the
    /// application manages the high watermark.
    ///
    /// This covers the records that are in the log now. If another thread may have truncated or reopened the partition
    /// since your append, use [`AppendInfo::wait`](crate::partition::AppendInfo::wait), which reports their loss.
    ///
    /// # Errors
    ///
    /// - [`Error::Poisoned`] if this or an earlier sync failed.
    /// - [`Error::FlushIncomplete`] if the disk is too full to update the partition's metadata, or the process lacks
    ///   descriptors. The records stay in the log, so sync again instead of appending them again.
    /// - [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used.
    pub fn sync(&self) -> Result<()> {
        self.sync_log().map_err(Error::during_flush)
    }

    /// Like [`Self::sync`], but does not wrap a retriable error in `Error::FlushIncomplete`.
    pub(crate) fn sync_log(&self) -> Result<()> {
        self.inner.ensure_writable()?;
        self.inner.flusher.flush()
    }

    /// Returns the error that poisoned the partition, or `None` if it is healthy or closed. A poisoned partition
    /// rejects writes until [`Partition::reopen`] or `Log::reopen_partition` succeeds. If the cause is a lack of
    /// descriptors or memory, the next write or [`Self::maintain`] reopens it, and a `Log` does so by itself.
    #[must_use]
    pub fn poison_cause(&self) -> Option<Arc<Error>> {
        self.inner.health.poison_cause()
    }
}

impl Partition {
    /// Blocks until everything below `offset` is synced. Concurrent callers share one fsync.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LogEndOffsetMismatch`] if `offset` is beyond the log end offset, or [`Error::FlushIncomplete`]
    /// if the log is truncated or reopened during the call. Otherwise fails like [`PartitionHandle::sync`].
    pub fn sync_to(&self, offset: Offset) -> Result<()> {
        match self.inner.sync_log_to(offset) {
            Err(error @ Error::LogEndOffsetMismatch { .. }) => Err(error),
            result => result.map_err(Error::during_flush),
        }
    }

    /// Writes and syncs zeros after the records, so that the next `bytes` bytes of appends are faster to sync.
    ///
    /// A sync that only overwrites a file needs no update of the file system's metadata. By default, a partition keeps
    /// up to 512 KiB of zeros, and only for small syncs. Writing the zeros takes about as long as it saves later, so
    /// call this while the partition is idle, to prepare for a burst. Appends on other threads continue meanwhile.
    ///
    /// Existing zeros count towards `bytes`, and the file never grows beyond
    /// [`segment_bytes`](crate::PartitionConfig::segment_bytes). Rolling, truncating, closing and recovering the
    /// partition free the unused space. So does [`PartitionHandle::maintain`] if the disk is too full for a checkpoint.
    /// Under `Durability::Os`, this does nothing, and `maintain` keeps any earlier zeros.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the zeros cannot be written, for example on a full disk, and frees their space.
    /// Otherwise fails like [`PartitionHandle::sync`].
    pub fn preallocate(&self, bytes: u64) -> Result<()> {
        /// Limits how long the zeros delay another thread's append or sync.
        const STEP_BYTES: u64 = 1 << 20;
        self.inner.ensure_writable()?;
        let segment_bytes = self.inner.lock_writer()?.config().effective_segment_bytes();
        let bytes = bytes.min(segment_bytes.into());
        for _ in 0..bytes.div_ceil(STEP_BYTES) {
            let result = self.inner.lock_writer()?.grow_preallocation(bytes, STEP_BYTES);
            if result.is_err() {
                self.maintenance().free_preallocation()?;
            }
            let has_grown = result?;
            if !has_grown {
                break;
            }
            self.inner.flusher.sync_own_files().map_err(Error::during_flush)?;
        }
        Ok(())
    }

    /// Advances the high watermark to `offset` under [`HighWatermarkMode::Manual`].
    ///
    /// The high watermark never moves backwards. Records that are not yet durable become visible once they are.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if the high watermark mode is automatic.
    /// - [`Error::ManagedPartition`] if the partition is part of a cluster.
    /// - [`Error::OffsetOutOfRange`] if `offset` is beyond the log end offset.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn advance_high_watermark(&self, offset: Offset) -> Result<()> {
        self.check_not_replicated()?;
        let inner = &*self.inner;
        inner.ensure_writable()?;
        if inner.settings.high_watermark_mode() != HighWatermarkMode::Manual {
            let reason = "advance_high_watermark requires HighWatermarkMode::Manual".to_owned();
            return Err(Error::InvalidConfig { setting: "high_watermark_mode", reason });
        }
        let writer = inner.writer.lock();
        inner.health.check_open()?;
        let log_end_offset = inner.published.log_end();
        if offset > log_end_offset {
            let partition = self.name().clone();
            let log_start_offset = self.log_start_offset();
            return Err(Error::OffsetOutOfRange { partition, requested: offset, log_start_offset, log_end_offset });
        }
        inner.high_watermark.request(offset);
        drop(writer);
        inner.published.notify();
        Ok(())
    }

    /// Starts a leader epoch at the log end offset (KIP-101). The epoch is durable on return, and subsequent leader
    /// appends carry it.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidLeaderEpoch`] if `epoch` is not greater than the current epoch.
    /// - [`Error::ManagedPartition`] if the partition is part of a cluster.
    /// - [`Error::Io`] if the epoch checkpoint cannot be written.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn begin_leader_epoch(&self, epoch: LeaderEpoch) -> Result<()> {
        self.check_not_replicated()?;
        self.inner.ensure_writable()?;
        self.inner.lock_writer()?.metadata.begin_epoch(epoch)
    }

    /// Syncs the log, writes the indexes, checkpoints and clean-shutdown file, and unlocks the directory.
    ///
    /// If [`PartitionHandle::maintain`] or [`Partition::compact`] has begun a round of compaction, this first spends up
    /// to five seconds on finishing it.
    ///
    /// Other handles return [`Error::Closed`] afterwards. Closing a closed partition returns the result of the first
    /// call.
    ///
    /// # Errors
    ///
    /// - [`Error::Io`] or [`Error::Poisoned`] if the shutdown was not clean. The partition is still closed, and the
    ///   next open recovers it.
    /// - [`Error::ManagedPartition`] if the partition belongs to a `Log`.
    /// - [`Error::Forked`] if called in a forked child process.
    pub fn close(self) -> Result<()> {
        self.inner.dir.check_unmanaged("cannot close a partition that belongs to a log; close the log instead")?;
        self.inner.close(CloseReason::PartitionClosed)?;
        self.inner.health.close_result()
    }

    /// Closes a partition on behalf of the log that owns it.
    pub(crate) fn close_with_reason(&self, reason: CloseReason) -> Result<()> {
        self.inner.close(reason)
    }

    /// Recovers the partition from disk after a failed write or sync has poisoned it.
    ///
    /// Existing handles, readers and pins remain valid. Unacknowledged records may or may not survive.
    ///
    /// After a panic in the application's storage or clock, this fails. Close the partition and open it again instead.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] or [`Error::Forked`] if the partition can no longer be used. If recovery fails,
    /// returns [`Error::Poisoned`] with the new cause and leaves the partition poisoned. Returns
    /// [`Error::ManagedPartition`] in a cluster, which recovers its replicas automatically.
    pub fn reopen(&self) -> Result<()> {
        self.check_not_replicated()?;
        self.recover()
    }

    /// Implements [`Self::reopen`]. A replicated partition becomes a follower, even if recovery fails.
    pub(crate) fn recover(&self) -> Result<()> {
        self.inner.reopen_if(|_| true)
    }
}
