//! The API for advancing the log start offset, deleting old segments and pinning records.

use super::pins::{PinScope, RetentionPin};
use super::rules::{DeletedSegment, SegmentSummary};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::partition::Partition;
use crate::types::{Offset, Timestamp};

impl Partition {
    /// Protects the records at and after `offset` from retention, manual deletion and compaction until the pin is
    /// dropped.
    ///
    /// Pins are not stored. In a `Log`, set them directly after opening it: retention first runs after a second, or
    /// after a quarter of a second if the log was not closed.
    ///
    /// If compaction failed while replacing segments and poisoned the partition ([`Partition::poison_cause`]),
    /// reopening may finish the replacement, even if that removes pinned records.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OffsetOutOfRange`] if `offset` is outside the log, or [`Error::Closed`] or [`Error::Forked`] if
    /// the partition can no longer be used.
    pub fn pin(&self, offset: Offset) -> Result<RetentionPin> {
        self.inner.retention.pin(offset)
    }

    /// Advances the log start offset to `offset`, or to the lowest [`RetentionPin`] if that is lower. Returns the new
    /// log start offset.
    ///
    /// The change is durable on return, and segments entirely below the new offset are deleted. The cleanup policy and
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) are ignored. The log start offset
    /// never moves backwards.
    ///
    /// In a cluster, this does not wait for the followers. If a follower becomes the leader before it learns the new
    /// offset, the records become readable again.
    ///
    /// # Errors
    ///
    /// - [`Error::OffsetOutOfRange`] if `offset` is above the log end offset.
    /// - A non-retriable error if `offset` is in the log, but above the high watermark.
    /// - [`Error::NotLeader`] if the partition is a follower in a cluster.
    /// - [`Error::Io`] if a file operation fails. On a full disk, some of the segments may have been deleted.
    /// - [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    pub fn advance_log_start_offset(&self, offset: Offset) -> Result<Offset> {
        self.inner.ensure_writable()?;
        self.inner.retention.advance_log_start_offset(offset)
    }

    /// Deletes the records below `offset`, or below the high watermark if it is `None`. Returns the new log start
    /// offset.
    ///
    /// Equivalent to Kafka's `DeleteRecords` (KIP-107). Ignores
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups).
    ///
    /// In a cluster, this does not wait for the followers. If a follower becomes the leader before it learns the new
    /// offset, the records become readable again.
    ///
    /// # Errors
    ///
    /// Returns a non-retriable error if the cleanup policy does not include deletion, or a retriable error if any of
    /// the records are pinned. Otherwise fails like [`Partition::advance_log_start_offset`].
    #[doc(alias = "DeleteRecords")]
    pub fn delete_records(&self, offset: Option<Offset>) -> Result<Offset> {
        self.inner.ensure_writable()?;
        self.inner.retention.delete_records(offset)
    }

    /// Deletes the oldest segments while `predicate` returns `true`, regardless of the cleanup policy. Only unpinned
    /// segments entirely below the high watermark are considered.
    ///
    /// The predicate runs without locks and may call into the partition. Deletion stops at a segment that has changed
    /// or been pinned in the meantime.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file operation fails, or [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`]
    /// if the partition is not writable. Returns [`Error::NotLeader`] if it is a follower in a cluster.
    pub fn delete_segments_while(&self, predicate: impl FnMut(&SegmentSummary) -> bool) -> Result<Vec<DeletedSegment>> {
        self.inner.ensure_writable()?;
        self.inner.retention.delete_segments_while(predicate)
    }

    /// Returns a pin that replaces those that were dropped since retention last ran.
    pub(crate) fn renew_released_pins(&self) -> Option<RetentionPin> {
        self.inner.retention.pins.renew_released()
    }

    /// Pins the records that were appended since the partition was opened.
    pub(crate) fn pin_new_records(&self) -> RetentionPin {
        let end = self.log_end_offset();
        let first_new = Offset(end.0.saturating_sub(self.append_totals().records));
        self.inner.retention.pins.add(first_new, PinScope::DiskOrObjectStore)
    }

    /// Returns the oldest segments that could be deleted to meet the log's disk quota (unpinned and entirely below the
    /// high watermark), until their total size reaches `max_bytes`. Each is paired with the largest timestamp up to and
    /// including that segment, so the timestamps never decrease.
    pub(crate) fn quota_candidates(&self, max_bytes: u64, now: Timestamp) -> Result<Vec<(Timestamp, SegmentSummary)>> {
        self.inner.retention.quota_candidates(max_bytes, now)
    }

    /// Deletes the [`Self::quota_candidates`] that start below `end` to meet the disk quota, even on a follower.
    pub(crate) fn delete_for_quota(&self, end: Offset) -> Result<Vec<DeletedSegment>> {
        self.inner.retention.delete_for_quota(end)
    }
}
