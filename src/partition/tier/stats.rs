//! Describes a partition's tier for statistics, without any request to the store.

use std::time::Duration;

use crate::partition::PartitionHandle;
use crate::types::Offset;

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

impl TierStats {
    /// Returns `None` unless the partition is tiered.
    pub(crate) fn of(partition: &PartitionHandle) -> Option<Self> {
        let tier = partition.inner.dir.tier.state()?;
        let (view, offsets) = partition.inner.published.load();
        let next_upload = tier.tiered_offset.max(view.log_start());
        let mut stats = Self {
            local_log_start_offset: view.local_log_start,
            tiered_offset: tier.tiered_offset,
            upload_lag_records: offsets.last_stable.0.saturating_sub(next_upload.0),
            // The uploader reports a log that it cannot read. The upper bound suffices here.
            upload_lag_bytes: partition.upload_source().stable_bytes_from(next_upload).unwrap_or(view.size_bytes()),
            ..Self::default()
        };
        if partition.is_replicated() && partition.replication().leading_epoch().is_none() {
            return Some(stats);
        }
        stats.remote_bytes = tier.manifest.map(|manifest| manifest.bytes());
        if let Some(since) = tier.upload_status.pending_since
            && stats.upload_lag_records > 0
        {
            stats.upload_lag = partition.inner.clock.monotonic().since(since);
        }
        Some(stats)
    }
}
