//! Describes a partition's tier for statistics and consumer lag, without any request to the store.

use std::time::Duration;

use super::remote_spans::remote_spans;
use crate::error::Result;
use crate::partition::published::LogSegments;
use crate::partition::{OffsetLocation, Partition};
use crate::types::{Offset, Timestamp};

/// Point-in-time statistics for the tiered storage of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct TierStats {
    /// The first offset on the replica's disk.
    pub local_log_start_offset: Offset,
    /// The offset below which all retained records are in the object store.
    pub tiered_offset: Offset,
    /// The size in bytes of the uploaded batches, including those that are still on the disk too. `None` on a follower,
    /// and until the leader has read its manifest.
    pub remote_bytes: Option<u64>,
    /// The number of retained offsets below the last stable offset that are not uploaded yet.
    pub upload_lag_records: u64,
    /// The size in bytes of those records.
    pub upload_lag_bytes: u64,
    /// The time for which the oldest of them has waited on this leader. It is normally below the topic's
    /// [upload interval](crate::TopicConfig::upload_interval).
    pub upload_lag: Duration,
}

impl Partition {
    /// Returns `None` unless the partition is tiered.
    pub(crate) fn tier_stats(&self) -> Option<TierStats> {
        let tier = self.inner.dir.tier.state()?;
        let (view, offsets) = self.inner.published.load();
        let next_upload = tier.tiered_offset.max(view.log_start());
        let mut stats = TierStats {
            local_log_start_offset: view.local_log_start,
            tiered_offset: tier.tiered_offset,
            upload_lag_records: offsets.last_stable.0.saturating_sub(next_upload.0),
            // The uploader reports a log that it cannot read. The upper bound suffices here.
            upload_lag_bytes: self.stable_bytes_from(next_upload).unwrap_or(view.size_bytes()),
            ..TierStats::default()
        };
        if self.is_replicated() && self.leading_epoch().is_none() {
            return Some(stats);
        }
        stats.remote_bytes = tier.manifest.map(|manifest| manifest.bytes());
        if let Some(since) = tier.upload_status.pending_since
            && stats.upload_lag_records > 0
        {
            stats.upload_lag = self.inner.clock.monotonic().since(since);
        }
        Some(stats)
    }

    /// Extends `local`, the location of the local log start offset, back to the remote `offset`.
    ///
    /// Sizes and times are interpolated within the manifest's entry, and the result describes an empty segment at
    /// `offset`. Without a manifest, only the local bytes count.
    pub(crate) fn locate_remote(
        &self,
        view: &LogSegments,
        offset: Offset,
        local: OffsetLocation,
    ) -> Result<OffsetLocation> {
        let Some(tier) = self.inner.dir.tier.state() else { return Ok(local) };
        let mut bytes = 0_u64;
        let mut timestamp = None;
        for span in remote_spans(&tier, view, local.log_end_offset)?.unwrap_or_default() {
            let summary = span.summary;
            let count = summary.end_offset.0 - summary.base_offset.0;
            let unread_count = summary.end_offset.0.saturating_sub(offset.0).min(count);
            bytes = bytes.saturating_add(scale(summary.bytes, unread_count, count));
            if summary.base_offset <= offset {
                let newest = span.max_timestamp;
                // The previous span is fully read, so `timestamp` is still its largest one.
                let oldest = timestamp.unwrap_or(newest).min(newest);
                let later_millis = scale(newest.0.abs_diff(oldest.0), unread_count.saturating_sub(1), count);
                timestamp = Some(Timestamp(newest.0.saturating_sub_unsigned(later_millis)));
            }
        }
        Ok(OffsetLocation {
            lag_bytes: local.lag_bytes.saturating_add(bytes),
            bytes_after_segment: view.size_bytes().saturating_add(bytes),
            segment_bytes: 0,
            segment_max_timestamp: timestamp,
            ..local
        })
    }

    /// Returns the base offset and the largest timestamp of the oldest object whose records have left the disk.
    pub(crate) fn oldest_remote_timestamp(&self) -> Option<(Offset, Timestamp)> {
        let tier = self.inner.dir.tier.state()?;
        let (view, offsets) = self.inner.published.load();
        // Retention makes the same call, and reports its errors.
        let Ok(Some(spans)) = remote_spans(&tier, &view, offsets.log_end) else { return None };
        spans.first().map(|span| (span.summary.base_offset, span.max_timestamp))
    }
}

/// Returns `value * part / whole`, for a `part` of at most `whole`.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(part) / u128::from(whole)).unwrap_or(value)
}
