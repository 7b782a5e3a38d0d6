//! Publishes consumer lag as gauges. When a group or partition is deleted, its gauges are reset and no longer updated.

use super::PartitionLag;
use crate::types::TopicPartition;
use crate::util::metrics;

pub(super) fn publish(group: &str, lag: &PartitionLag) {
    let seconds_to_deletion = match lag.time_to_deletion {
        Some(remaining) => remaining.as_secs_f64(),
        None => f64::INFINITY,
    };
    let values = GaugeValues {
        lag_records: metrics::to_f64(lag.records),
        lag_bytes: metrics::to_f64(lag.bytes),
        lag_seconds: lag.time.unwrap_or_default().as_secs_f64(),
        seconds_to_deletion,
    };
    set_gauges(group, &lag.partition, &values);
}

/// Resets the gauges of a deleted offset. The lag becomes zero, and the time to deletion infinite.
pub(super) fn reset(group: &str, partition: &TopicPartition) {
    set_gauges(group, partition, &GaugeValues::NO_LAG);
}

/// The values of the gauges for one group and partition.
struct GaugeValues {
    lag_records: f64,
    lag_bytes: f64,
    lag_seconds: f64,
    seconds_to_deletion: f64,
}

impl GaugeValues {
    const NO_LAG: Self =
        Self { lag_records: 0.0, lag_bytes: 0.0, lag_seconds: 0.0, seconds_to_deletion: f64::INFINITY };
}

fn set_gauges(group: &str, topic_partition: &TopicPartition, values: &GaugeValues) {
    let partition = topic_partition.partition.to_string();
    let labels = [group, topic_partition.topic.as_str(), partition.as_str()];
    metrics::GROUP_LAG_RECORDS.set(&labels, values.lag_records);
    metrics::GROUP_LAG_BYTES.set(&labels, values.lag_bytes);
    metrics::GROUP_LAG_SECONDS.set(&labels, values.lag_seconds);
    metrics::GROUP_TIME_TO_DELETION_SECONDS.set(&labels, values.seconds_to_deletion);
}
