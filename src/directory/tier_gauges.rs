//! Reports the gauges of tiered partitions, and resets them when a partition is gone or no longer tiered.

use super::local_topics::Topics;
use crate::partition::TierStats;
use crate::types::TopicPartition;
use crate::util::collections::SortedSet;
use crate::util::metrics;

#[derive(Debug, Default)]
pub(super) struct TierGauges {
    reported: SortedSet<TopicPartition>,
}

impl TierGauges {
    pub(super) fn report(&mut self, topics: &Topics) {
        let previous = std::mem::take(&mut self.reported);
        for partition in topics.values().flat_map(|topic| topic.local_partitions()) {
            if let Some(stats) = TierStats::of(partition) {
                set_gauges(partition.name(), &stats);
                self.reported.insert(partition.name().clone());
            }
        }
        for name in &previous {
            if !self.reported.contains(name) {
                set_gauges(name, &TierStats::default());
            }
        }
    }
}

fn set_gauges(name: &TopicPartition, stats: &TierStats) {
    let index = name.partition.to_string();
    let labels = [name.topic.as_str(), index.as_str()];
    metrics::TIER_LOCAL_START_OFFSET.set(&labels, metrics::to_f64(stats.local_log_start_offset.0));
    metrics::TIER_TIERED_OFFSET.set(&labels, metrics::to_f64(stats.tiered_offset.0));
    metrics::TIER_REMOTE_BYTES.set(&labels, metrics::to_f64(stats.remote_bytes.unwrap_or(0)));
    metrics::TIER_UPLOAD_LAG_RECORDS.set(&labels, metrics::to_f64(stats.upload_lag_records));
    metrics::TIER_UPLOAD_LAG_BYTES.set(&labels, metrics::to_f64(stats.upload_lag_bytes));
    metrics::TIER_UPLOAD_LAG_SECONDS.set(&labels, stats.upload_lag.as_secs_f64());
}
