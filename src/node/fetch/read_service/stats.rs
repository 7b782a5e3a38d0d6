//! The statistics that a leader reports about a partition.

use crate::directory::retention_loss::RecentLoss;
use crate::error::{Error, Result};
use crate::partition::{AppendTotals, Partition, PartitionStats, ReadOptions, SegmentSummary, list_segments};
use crate::types::{LeaderEpoch, Offset, OffsetLocation, Timestamp};

/// The maximum size of the aborted batches and transaction markers to skip when searching for the next visible record.
/// If the limit is reached, the record's timestamp is estimated.
const MAX_SKIPPED_BYTES: usize = 16 << 20;

/// Asks how far a group's committed offset is from the end of the log, in bytes and time, to compute its lag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocateSpec {
    pub(crate) offset: Offset,
    /// The leader epoch of the record before `offset`, if known. It is used to detect truncation.
    pub(crate) last_epoch: Option<LeaderEpoch>,
    /// An offset for which the client already knows [`OffsetLocation::next_timestamp`], so that it is not read again.
    pub(crate) cached_offset: Option<Offset>,
    /// Whether to fill in [`LeaderStats::segments`] too.
    pub(crate) lists_segments: bool,
}

/// The state of a partition on its leader.
///
/// This is the reply to two kinds of query, which share one message. Each leaves the other's fields at their defaults:
///
/// - A query with a [`LocateSpec`] fills in `location`, and `segments` if it asks for them.
/// - A query without one fills in all other fields, which summarize the partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderStats {
    pub(crate) stats: PartitionStats,
    /// The number of records and bytes appended. Values are comparable only within one `leader_epoch`, because each
    /// replica starts counting when it is opened.
    pub(crate) appended: AppendTotals,
    /// The leader epoch in which the statistics were read, or `None` in a standalone log.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) compaction_error: Option<Error>,
    pub(crate) upload_error: Option<Error>,
    /// Whether the leader has yet to compare its log with the partition's manifest, which lists the uploaded objects.
    pub(crate) awaits_manifest: bool,
    /// The records that retention recently deleted although a group in `hold_for_groups` had not consumed them.
    pub(crate) losses: Vec<RecentLoss>,
    /// During a reassignment, the offset up to which all target replicas have copied the log.
    pub(crate) copied_offset: Option<Offset>,
    pub(crate) location: OffsetLocation,
    /// The local segments, oldest first, each with the time of its last write.
    pub(crate) segments: Vec<(SegmentSummary, Timestamp)>,
}

impl LeaderStats {
    /// Reads the fields that `partition` knows. For a summary, `ReadService::complete_summaries` then adds
    /// `leader_epoch`, `losses` and `copied_offset`.
    pub(super) fn read(partition: &Partition, locate: Option<LocateSpec>) -> Result<Self> {
        match locate {
            Some(spec) if spec.lists_segments => {
                Ok(Self { segments: list_segments(partition)?, ..Self::locate(partition, spec)? })
            }
            Some(spec) => Self::locate(partition, spec),
            None => Ok(Self {
                stats: partition.stats(),
                appended: partition.maintenance().append_totals(),
                compaction_error: partition.compaction_error(),
                upload_error: partition.tier().upload_error(),
                awaits_manifest: partition.tier().awaits_manifest(),
                ..Self::default()
            }),
        }
    }

    /// Fills in `location`. Its `next_timestamp` is `None` if there is no unread record, if the client has cached the
    /// timestamp, or if the record cannot be read. The client recognizes the first case by the offsets in `location`,
    /// and the second by its own cache. Otherwise, it treats the timestamp as unknown.
    fn locate(partition: &Partition, LocateSpec { offset, last_epoch, cached_offset, .. }: LocateSpec) -> Result<Self> {
        let mut location = OffsetLocation::find(partition, offset, last_epoch)?;
        // The group resumes at its committed offset, unless truncation or retention has removed that offset.
        let resume_offset = location.truncated_at.unwrap_or(offset).max(location.log_start_offset);
        if resume_offset < partition.local_log_start_offset() {
            // The record is only in the object store. Estimate its timestamp, to leave the download cache to consumers.
            location.next_timestamp = location.segment_max_timestamp;
            return Ok(Self { location, ..Self::default() });
        }
        let has_unread_records = resume_offset < location.last_stable_offset;
        let is_cached = cached_offset == Some(resume_offset);
        location.next_timestamp =
            if has_unread_records && !is_cached { next_timestamp(partition, resume_offset) } else { None };
        Ok(Self { location, ..Self::default() })
    }
}

/// Returns the timestamp of the first visible record at or after `offset`, or `None` if there is none or it cannot be
/// read. After [`MAX_SKIPPED_BYTES`], returns the timestamp of the batch that the search has reached.
fn next_timestamp(partition: &Partition, mut offset: Offset) -> Option<Timestamp> {
    let mut skipped_bytes = 0;
    loop {
        // Read only one batch at first, because it usually has the record. Each further read asks for as many bytes as
        // have been skipped so far.
        let fetched = partition.try_read(offset, ReadOptions::new().max_bytes(skipped_bytes + 1)).ok()?;
        if let Some(record) = fetched.iter().next() {
            return record.timestamp();
        }
        if fetched.next_offset() <= offset {
            return None;
        }
        offset = fetched.next_offset();
        skipped_bytes += fetched.batches().size_bytes();
        if skipped_bytes >= MAX_SKIPPED_BYTES {
            return fetched.batches().iter().next_back()?.header().max_timestamp();
        }
    }
}
