//! The statistics that a leader reports about a partition, and their encoding.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::log::manager::retention_loss::{RecentLoss, RetentionLoss};
use crate::partition::{AppendTotals, OffsetLocation, Partition, PartitionStats, ReadOptions};
use crate::protocol::{LocationData, LossData, PartitionStatsData};
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// The maximum size of the aborted batches and transaction markers to skip when searching for the next visible record.
/// If the limit is reached, the record's timestamp is estimated.
const MAX_SKIPPED_BYTES: usize = 16 << 20;

/// Asks how far a group's committed offset is from the end of the log, in bytes and time, to compute its lag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocateSpec {
    pub(crate) offset: Offset,
    /// The leader epoch of the record before `offset`, if known. It is used to detect truncation.
    pub(crate) last_epoch: Option<LeaderEpoch>,
    /// An offset for which the client already knows [`LeaderStats::next_timestamp`], so that it is not read again.
    pub(crate) cached_offset: Option<Offset>,
}

/// The state of a partition on its leader.
///
/// A query with a [`LocateSpec`] fills in `location` and `next_timestamp`. A query without one fills in the rest.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderStats {
    pub(crate) stats: PartitionStats,
    /// The number of records and bytes appended. Values are comparable only within one `leader_epoch`, because each
    /// replica starts counting when it is opened.
    pub(crate) appended: AppendTotals,
    /// The leader epoch in which the statistics were read, or `None` in a standalone log.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) compaction_error: Option<Error>,
    /// The records that retention recently deleted although a group in `hold_for_groups` had not consumed them.
    pub(crate) losses: Vec<RecentLoss>,
    /// During a reassignment, the offset up to which all target replicas have copied the log.
    pub(crate) copied_offset: Option<Offset>,
    pub(crate) location: OffsetLocation,
    /// The timestamp of the first visible record at the location.
    pub(crate) next_timestamp: Option<Timestamp>,
}

impl LeaderStats {
    pub(super) fn read(partition: &Partition, locate: Option<LocateSpec>) -> Result<Self> {
        let Some(LocateSpec { offset, last_epoch, cached_offset }) = locate else {
            return Ok(Self {
                stats: partition.stats(),
                appended: partition.append_totals(),
                compaction_error: partition.compaction_error(),
                ..Self::default()
            });
        };
        let location = partition.locate(offset, last_epoch)?;
        let offset = location.truncated_at.unwrap_or(offset).max(location.log_start_offset);
        let is_needed = offset < location.last_stable_offset && cached_offset != Some(offset);
        let next_timestamp = if is_needed { next_timestamp(partition, offset) } else { None };
        Ok(Self { location, next_timestamp, ..Self::default() })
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

impl From<LeaderStats> for PartitionStatsData {
    fn from(leader: LeaderStats) -> Self {
        let LeaderStats {
            stats,
            appended,
            leader_epoch,
            compaction_error,
            losses,
            copied_offset,
            location,
            next_timestamp,
        } = leader;
        let losses = losses.into_iter().map(|RecentLoss { group, loss, age }| LossData {
            group,
            start_offset: loss.offsets.start,
            end_offset: loss.offsets.end,
            bytes: loss.bytes,
            age_ms: to_millis(age),
        });
        Self {
            error: None,
            leader_epoch,
            segments: stats.segments,
            bytes: stats.bytes,
            pending_delete_bytes: stats.pending_delete_bytes,
            oldest_pending_delete_ms: stats.oldest_pending_delete.map(to_millis),
            log_start_offset: stats.log_start_offset,
            log_end_offset: stats.log_end_offset,
            high_watermark: stats.high_watermark,
            synced_offset: stats.synced_offset,
            appended_records: appended.records,
            appended_bytes: appended.bytes,
            compaction_error,
            losses: losses.collect(),
            copied_offset,
            location: LocationData {
                log_start_offset: location.log_start_offset,
                last_stable_offset: location.last_stable_offset,
                high_watermark: location.high_watermark,
                log_end_offset: location.log_end_offset,
                truncated_at: location.truncated_at,
                lag_bytes: location.lag_bytes,
                bytes_after_segment: location.bytes_after_segment,
                segment_bytes: location.segment_bytes,
                segment_max_timestamp: location.segment_max_timestamp,
                next_timestamp,
            },
        }
    }
}

impl TryFrom<PartitionStatsData> for LeaderStats {
    type Error = Error;

    fn try_from(data: PartitionStatsData) -> Result<Self> {
        if let Some(error) = data.error {
            return Err(error);
        }
        let losses = data.losses.into_iter().map(|LossData { group, start_offset, end_offset, bytes, age_ms }| {
            let loss = RetentionLoss { offsets: start_offset..end_offset, bytes };
            RecentLoss { group, loss, age: Duration::from_millis(age_ms) }
        });
        Ok(Self {
            stats: PartitionStats {
                segments: data.segments,
                bytes: data.bytes,
                pending_delete_bytes: data.pending_delete_bytes,
                oldest_pending_delete: data.oldest_pending_delete_ms.map(Duration::from_millis),
                log_start_offset: data.log_start_offset,
                log_end_offset: data.log_end_offset,
                high_watermark: data.high_watermark,
                synced_offset: data.synced_offset,
            },
            appended: AppendTotals { records: data.appended_records, bytes: data.appended_bytes },
            leader_epoch: data.leader_epoch,
            compaction_error: data.compaction_error,
            copied_offset: data.copied_offset,
            losses: losses.filter(|recent| !recent.loss.offsets.is_empty()).collect(),
            location: OffsetLocation {
                log_start_offset: data.location.log_start_offset,
                last_stable_offset: data.location.last_stable_offset,
                high_watermark: data.location.high_watermark,
                log_end_offset: data.location.log_end_offset,
                truncated_at: data.location.truncated_at,
                lag_bytes: data.location.lag_bytes,
                bytes_after_segment: data.location.bytes_after_segment,
                segment_bytes: data.location.segment_bytes,
                segment_max_timestamp: data.location.segment_max_timestamp,
            },
            next_timestamp: data.location.next_timestamp,
        })
    }
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
