//! [`PartitionHandle`], the operations that are safe on a partition that a log manages.

use std::ops::RangeBounds;
use std::sync::Arc;

use crate::config::PartitionConfig;
use crate::error::{Error, Result};
use crate::partition::{
    CleanupStall, CorruptRange, FetchData, MaintenanceReport, OffsetAndTimestamp, Partition, PartitionStats,
    ReadOptions, RecordRange, RecoveryReport, RetentionPin,
};
use crate::record::OwnedRecord;
use crate::types::{LeaderEpoch, Offset, Timestamp, TopicPartition};

/// A handle for reading, inspecting and maintaining a partition, returned by [`Log::partition`](crate::Log::partition).
///
/// Unlike a [`Partition`], it cannot append, truncate, reconfigure or close, because the log's coordinators and
/// replicas depend on the partition's contents. Write records with a [`Producer`](crate::Producer).
///
/// The handle is cheap to clone, and does not keep the log open. In a cluster, it refers to this node's replica, which
/// may be a follower.
#[derive(Clone, Debug)]
pub struct PartitionHandle {
    partition: Partition,
}

impl PartitionHandle {
    pub(crate) const fn new(partition: Partition) -> Self {
        Self { partition }
    }

    /// Returns the topic and the partition index.
    #[must_use]
    pub fn name(&self) -> &TopicPartition {
        self.partition.name()
    }

    /// Returns the current configuration.
    pub fn config(&self) -> PartitionConfig {
        self.partition.config()
    }

    /// Returns the first readable offset.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.partition.log_start_offset()
    }

    /// Returns the first offset that is on this node's disk. See [`Partition::local_log_start_offset`].
    #[cfg(feature = "tiering")]
    #[must_use]
    pub fn local_log_start_offset(&self) -> Offset {
        self.partition.local_log_start_offset()
    }

    /// Returns the offset below which records are in the object store. See [`Partition::tiered_offset`].
    #[cfg(feature = "tiering")]
    #[must_use]
    pub fn tiered_offset(&self) -> Option<Offset> {
        self.partition.tiered_offset()
    }

    /// Returns the offset that the next record will get.
    #[must_use]
    pub fn log_end_offset(&self) -> Offset {
        self.partition.log_end_offset()
    }

    /// Returns the offset below which records are committed and visible to readers.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.partition.high_watermark()
    }

    /// Returns the offset below which all transactions are complete.
    /// [`IsolationLevel::ReadCommitted`](crate::types::IsolationLevel::ReadCommitted) reads stop here.
    #[must_use]
    pub fn last_stable_offset(&self) -> Offset {
        self.partition.last_stable_offset()
    }

    /// Returns the leader epoch assigned to new batches.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.partition.leader_epoch()
    }

    /// Reads batches starting at `offset`, waiting up to [`ReadOptions::max_wait`] if none are available.
    ///
    /// # Errors
    ///
    /// See [`Partition::read`] for the details and errors.
    pub fn read(&self, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        self.partition.read(offset, options)
    }

    /// Reads the batches available at `offset` without waiting.
    ///
    /// # Errors
    ///
    /// See [`Partition::try_read`] for the details and errors.
    pub fn try_read(&self, offset: Offset, options: ReadOptions) -> Result<FetchData> {
        self.partition.try_read(offset, options)
    }

    /// Returns the record at `offset`, or `None` if there is none.
    ///
    /// # Errors
    ///
    /// See [`Partition::get`] for the details and errors.
    pub fn get(&self, offset: Offset) -> Result<Option<OwnedRecord>> {
        self.partition.get(offset)
    }

    /// Returns the oldest record, or `None` if there is none. See [`Partition::get`] for which records are visible.
    ///
    /// # Errors
    ///
    /// See [`Partition::first`] for the details and errors.
    pub fn first(&self) -> Result<Option<OwnedRecord>> {
        self.partition.first()
    }

    /// Returns the newest record, or `None` if there is none. See [`Partition::get`] for which records are visible.
    ///
    /// # Errors
    ///
    /// See [`Partition::last`] for the details and errors.
    pub fn last(&self) -> Result<Option<OwnedRecord>> {
        self.partition.last()
    }

    /// Returns a double-ended iterator over the records whose offsets are in `offsets`.
    ///
    /// See [`Partition::range`] for details.
    pub fn range(&self, offsets: impl RangeBounds<Offset>) -> RecordRange<'_> {
        self.partition.range(offsets)
    }

    /// Returns the first record below the last stable offset whose timestamp is at or after `timestamp` (milliseconds
    /// since the Unix epoch), or `None` if there is none.
    ///
    /// # Errors
    ///
    /// See [`Partition::offset_for_timestamp`] for the details and errors.
    pub fn offset_for_timestamp(&self, timestamp: Timestamp) -> Result<Option<OffsetAndTimestamp>> {
        self.partition.offset_for_timestamp(timestamp)
    }

    /// Returns the partition's current statistics.
    #[must_use]
    pub fn stats(&self) -> PartitionStats {
        self.partition.stats()
    }

    /// Returns the reason that retention or compaction could not make progress when it last ran, if any.
    ///
    /// See [`Partition::cleanup_stall`] for details.
    #[must_use]
    pub fn cleanup_stall(&self) -> Option<CleanupStall> {
        self.partition.cleanup_stall()
    }

    /// Returns the error that poisoned the partition, or `None` if it is healthy or closed. A poisoned partition
    /// rejects writes until [`Log::reopen_partition`](crate::Log::reopen_partition) succeeds. If the cause is a lack of
    /// descriptors or memory, the log reopens it.
    #[must_use]
    pub fn poison_cause(&self) -> Option<Arc<Error>> {
        self.partition.poison_cause()
    }

    /// Returns whether reads and appends fail with [`Error::PartitionOffline`] because durable data is corrupt or
    /// missing. [`Self::recovery`] lists the affected offsets.
    ///
    /// See [`Partition::is_offline`] for details.
    #[must_use]
    pub fn is_offline(&self) -> bool {
        self.partition.is_offline()
    }

    /// Returns the recovery report from the last open or reopen. It includes earlier problems that have been neither
    /// repaired nor [acknowledged](Self::acknowledge_corruption), and its corrupt ranges are kept up to date.
    #[must_use]
    pub fn recovery(&self) -> Arc<RecoveryReport> {
        self.partition.recovery()
    }

    /// Reads every batch, checks its checksum, offsets and leader epoch, and returns the unreadable ranges.
    ///
    /// # Errors
    ///
    /// See [`Partition::verify`] for the details and errors.
    pub fn verify(&self) -> Result<Vec<CorruptRange>> {
        self.partition.verify()
    }

    /// Accepts the loss that [`Self::recovery`] reports, and brings the partition online. **The corrupt bytes are
    /// deleted.**
    ///
    /// # Errors
    ///
    /// See [`Partition::acknowledge_corruption`] for the details and errors.
    pub fn acknowledge_corruption(&self) -> Result<()> {
        self.partition.acknowledge_corruption()
    }

    /// Protects the records at and after `offset` from retention, manual deletion and compaction until the pin is
    /// dropped.
    ///
    /// In a cluster, a pin protects only this node's replica. If the leader deletes records that this follower has yet
    /// to copy, the follower keeps the pinned ones, logs a warning, and stays out of sync until no pin is below its
    /// high watermark.
    ///
    /// A pin does not delay a repair. A damaged replica is truncated or emptied, and copies the leader's log again. It
    /// thus loses the pinned records that the leader no longer has. To keep them, pin them on every replica.
    ///
    /// # Errors
    ///
    /// See [`Partition::pin`] for the details and errors.
    pub fn pin(&self, offset: Offset) -> Result<RetentionPin> {
        self.partition.pin(offset)
    }

    /// Blocks until everything appended so far is synced to disk. The records are then visible to readers, unless the
    /// application manages the high watermark.
    ///
    /// # Errors
    ///
    /// See [`Partition::sync`] for the details and errors.
    pub fn sync(&self) -> Result<()> {
        self.partition.sync()
    }

    /// Seals the active segment and starts a new one at the log end offset. Does nothing if the active segment is
    /// empty.
    ///
    /// # Errors
    ///
    /// See [`Partition::roll`] for the details and errors.
    pub fn roll(&self) -> Result<()> {
        self.partition.roll()
    }

    /// Runs the maintenance tasks that are due, such as retention, without waiting for the log to run them.
    ///
    /// # Errors
    ///
    /// See [`Partition::maintain`] for the details and errors.
    pub fn maintain(&self) -> Result<MaintenanceReport> {
        self.partition.maintain()
    }
}
