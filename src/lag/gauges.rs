//! Publishes consumer lag as gauges. When a group or partition is deleted, its gauges are reset and no longer updated.

use std::collections::BTreeSet;

use super::PartitionLag;
use crate::metrics;
use crate::types::TopicPartition;

/// Tracks the groups and partitions that have published gauges.
#[derive(Debug, Default)]
pub(super) struct LagGauges {
    published: BTreeSet<(String, TopicPartition)>,
}

impl LagGauges {
    pub(super) fn publish(&mut self, group: &str, lag: &PartitionLag) {
        let (age, remaining) = (
            lag.time.unwrap_or_default(),
            lag.time_to_deletion.map_or(f64::INFINITY, |remaining| remaining.as_secs_f64()),
        );
        set_gauges(
            group,
            &lag.partition,
            [metrics::to_f64(lag.records), metrics::to_f64(lag.bytes), age.as_secs_f64(), remaining],
        );
        self.published.insert((group.to_owned(), lag.partition.clone()));
    }

    /// Resets the gauges of each group and partition for which `is_deleted` returns `true`, and stops tracking them.
    /// The lag becomes zero, and the time to deletion infinite.
    pub(super) fn reset_deleted(&mut self, is_deleted: impl Fn(&str, &TopicPartition) -> bool) {
        self.published.retain(|(group, partition)| {
            let is_deleted = is_deleted(group, partition);
            if is_deleted {
                set_gauges(group, partition, [0.0, 0.0, 0.0, f64::INFINITY]);
            }
            !is_deleted
        });
    }
}

fn set_gauges(group: &str, topic_partition: &TopicPartition, [records, bytes, age, seconds_to_deletion]: [f64; 4]) {
    let partition = topic_partition.partition.to_string();
    let labels = [group, topic_partition.topic.as_str(), partition.as_str()];
    metrics::GROUP_LAG_RECORDS.set(&labels, records);
    metrics::GROUP_LAG_BYTES.set(&labels, bytes);
    metrics::GROUP_LAG_SECONDS.set(&labels, age);
    metrics::GROUP_TIME_TO_DELETION_SECONDS.set(&labels, seconds_to_deletion);
}
