//! Converts between a leader's statistics and the message that carries them between nodes.

use std::time::Duration;

use crate::directory::retention_loss::{RecentLoss, RetentionLoss};
use crate::error::{Error, Result};
use crate::node::fetch::read_service::LeaderStats;
use crate::partition::{AppendTotals, PartitionStats, SegmentSummary};
use crate::protocol::{LossData, PartitionStatsData, SegmentData, check_error_field};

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
            upload_error,
            awaits_manifest,
            segments,
        } = leader;
        let segments = segments.into_iter().map(|(SegmentSummary { base_offset, end_offset, bytes }, modified)| {
            SegmentData { base_offset, end_offset, bytes, modified }
        });
        let losses = losses.into_iter().map(|RecentLoss { group, loss, age }| LossData {
            group,
            start_offset: loss.offsets.start,
            end_offset: loss.offsets.end,
            bytes: loss.bytes,
            age_ms: to_millis(age),
        });
        let data = Self {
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
            location,
            upload_error,
            awaits_manifest,
            segment_list: segments.collect(),
            ..Self::default()
        };
        #[cfg(feature = "tiering")]
        if let Some(tier) = stats.tier {
            return Self {
                tiered_offset: Some(tier.tiered_offset),
                local_log_start_offset: Some(tier.local_log_start_offset),
                remote_bytes: tier.remote_bytes,
                upload_lag_records: tier.upload_lag_records,
                upload_lag_bytes: tier.upload_lag_bytes,
                upload_lag_ms: to_millis(tier.upload_lag),
                ..data
            };
        }
        data
    }
}

impl TryFrom<PartitionStatsData> for LeaderStats {
    type Error = Error;

    fn try_from(data: PartitionStatsData) -> Result<Self> {
        check_error_field(data.error)?;
        let losses = data.losses.into_iter().map(|LossData { group, start_offset, end_offset, bytes, age_ms }| {
            let loss = RetentionLoss { offsets: start_offset..end_offset, bytes };
            RecentLoss { group, loss, age: Duration::from_millis(age_ms) }
        });
        let segments = data.segment_list.into_iter().map(|SegmentData { base_offset, end_offset, bytes, modified }| {
            (SegmentSummary { base_offset, end_offset, bytes }, modified)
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
                #[cfg(feature = "tiering")]
                tier: data.tiered_offset.map(|tiered_offset| crate::partition::TierStats {
                    tiered_offset,
                    local_log_start_offset: data.local_log_start_offset.unwrap_or_default(),
                    remote_bytes: data.remote_bytes,
                    upload_lag_records: data.upload_lag_records,
                    upload_lag_bytes: data.upload_lag_bytes,
                    upload_lag: Duration::from_millis(data.upload_lag_ms),
                }),
            },
            appended: AppendTotals { records: data.appended_records, bytes: data.appended_bytes },
            leader_epoch: data.leader_epoch,
            compaction_error: data.compaction_error,
            upload_error: data.upload_error,
            awaits_manifest: data.awaits_manifest,
            copied_offset: data.copied_offset,
            losses: losses.filter(|recent| !recent.loss.offsets.is_empty()).collect(),
            location: data.location,
            segments: segments.collect(),
        })
    }
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
