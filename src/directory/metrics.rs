//! Aggregates partition statistics and reports them as metrics.

use std::sync::Arc;

use super::local_topics::{LocalTopics, Topic, Topics};
use crate::metadata::state_machine::is_internal;
use crate::partition::{AppendTotals, CompactionReport, DeletedSegment, DeletionReason, Partition, PartitionStats};
use crate::types::TopicId;
use crate::util::collections::SortedMap;
use crate::util::metrics;
use crate::util::sync::Mutex;

/// Cumulative counters since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) appended: AppendTotals,
    pub(crate) syncs: u64,
}

impl Counters {
    fn for_topic(topic: &Topic) -> Self {
        topic.local_partitions().fold(Self::default(), Self::plus_partition)
    }

    fn plus_partition(self, partition: &Partition) -> Self {
        self.plus(Self { appended: partition.maintenance().append_totals(), syncs: partition.flusher().sync_count() })
    }

    fn plus(self, other: Self) -> Self {
        let records = self.appended.records + other.appended.records;
        let bytes = self.appended.bytes + other.appended.bytes;
        Self { appended: AppendTotals { records, bytes }, syncs: self.syncs + other.syncs }
    }
}

/// Statistics summed over partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogTotals {
    pub(crate) topics: usize,
    pub(crate) internal_topics: usize,
    pub(crate) partitions: usize,
    pub(crate) poisoned_partitions: usize,
    /// The number of partitions in which retention or compaction cannot make progress.
    pub(crate) stalled_partitions: usize,
    pub(crate) segments: usize,
    pub(crate) bytes: u64,
    pub(crate) pending_delete_bytes: u64,
    pub(crate) remote_bytes: u64,
    pub(crate) upload_lag_bytes: u64,
    /// The counters of all topics, including deleted ones.
    pub(crate) counters: Counters,
}

impl LogTotals {
    fn add_partition(&mut self, partition: &Partition) -> PartitionStats {
        let stats = partition.stats();
        self.partitions += 1;
        self.poisoned_partitions += usize::from(partition.health().is_poisoned());
        self.stalled_partitions += usize::from(partition.cleanup_stall().is_some());
        self.segments += stats.segments;
        self.bytes += stats.bytes;
        self.pending_delete_bytes += stats.pending_delete_bytes;
        #[cfg(feature = "tiering")]
        if let Some(tier) = stats.tier {
            self.remote_bytes += tier.remote_bytes.unwrap_or(0);
            self.upload_lag_bytes += tier.upload_lag_bytes;
        }
        self.counters = self.counters.plus_partition(partition);
        stats
    }
}

/// Topics that were deleted since the log was opened.
#[derive(Debug, Default)]
struct DeletedTopics {
    /// The sum of the final counters of these topics. It also includes the replicas that moved to other nodes.
    counters: Counters,
    /// The topics whose final metrics have not been reported.
    unreported: Vec<DeletedTopic>,
}

#[derive(Debug)]
struct DeletedTopic {
    name: Arc<str>,
    id: TopicId,
    partitions: usize,
    counters: Counters,
}

/// Reports on the open partitions. When a topic is deleted, its counters stay in the totals and its gauges are reset.
pub(crate) struct LogMetrics {
    topics: Arc<LocalTopics>,
    deleted: Mutex<DeletedTopics>,
    /// The counter values last reported for each topic. The lock also serializes reporting.
    reported: Mutex<SortedMap<TopicId, Counters>>,
    #[cfg(feature = "tiering")]
    tier_gauges: Mutex<super::tier_gauges::TierGauges>,
}

impl LogMetrics {
    pub(crate) fn new(topics: Arc<LocalTopics>) -> Self {
        Self {
            topics,
            deleted: Mutex::default(),
            reported: Mutex::default(),
            #[cfg(feature = "tiering")]
            tier_gauges: Mutex::default(),
        }
    }

    /// Returns the totals for all topics. The metadata log is excluded.
    pub(crate) fn totals(&self) -> LogTotals {
        // Hold the lock throughout, so that a topic deleted concurrently is counted exactly once.
        let deleted = self.deleted.lock();
        let mut totals = LogTotals { counters: deleted.counters, ..LogTotals::default() };
        for topic in self.topics.snapshot().values() {
            if is_internal(&topic.name) {
                totals.internal_topics += 1;
            } else {
                totals.topics += 1;
            }
            for partition in topic.local_partitions() {
                totals.add_partition(partition);
            }
        }
        totals
    }

    /// Replaces the node's topics with `topics`, from which `topic` was removed, and keeps that topic's counters in the
    /// totals.
    pub(crate) fn publish_topic_deletion(&self, topic: &Topic, topics: Topics) {
        let counters = Counters::for_topic(topic);
        let mut deleted = self.deleted.lock();
        deleted.counters = deleted.counters.plus(counters);
        if metrics::ENABLED {
            let name = Arc::clone(&topic.name);
            let partitions = topic.routes.len();
            deleted.unreported.push(DeletedTopic { name, id: topic.id, partitions, counters });
        }
        self.topics.publish(topics);
    }

    /// Replaces the node's topics with `topics`, which no longer have the replicas in `removed`. Keeps the counters of
    /// the removed replicas in the totals.
    pub(crate) fn publish_replica_removal(&self, removed: &[Partition], topics: Topics) {
        let mut reported = self.reported.lock();
        if metrics::ENABLED {
            for (old, new) in self.topics.snapshot().values().zip(topics.values()) {
                if Arc::ptr_eq(old, new) {
                    continue;
                }
                // A topic's counters are sums over its local replicas, so removing a replica lowers them. Report the
                // increase up to now, and measure the next one from the lower values. If 100 records were last
                // reported, and the sum is 130 with the replica and 50 without it, this reports 30 and stores 50.
                let previous = reported.insert(new.id, Counters::for_topic(new));
                report_counter_deltas(&old.name, previous.unwrap_or_default(), Counters::for_topic(old));
            }
            for name in removed.iter().map(|partition| partition.name()) {
                reset_partition_gauges(&name.topic, &name.partition.to_string());
            }
        }
        let mut deleted = self.deleted.lock();
        deleted.counters = removed.iter().fold(deleted.counters, Counters::plus_partition);
        self.topics.publish(topics);
    }

    /// Updates the gauges and counters of every topic.
    pub(crate) fn report_topics(&self) {
        if !metrics::ENABLED {
            return;
        }
        // Create the counter at zero, so that a monitoring system sees the first error as an increase.
        metrics::DISK_FULL_ERRORS.increment(&[], 0);
        let mut reported = self.reported.lock();
        #[cfg(feature = "tiering")]
        self.tier_gauges.lock().report(&self.topics.snapshot());
        // Take the deleted topics before loading the active ones, so that no topic is in both.
        let deleted = std::mem::take(&mut self.deleted.lock().unreported);
        for topic in deleted {
            let previous = reported.remove(&topic.id);
            report_counter_deltas(&topic.name, previous.unwrap_or_default(), topic.counters);
            let was_reported_before = previous.is_some();
            if was_reported_before {
                reset_topic_gauges(&topic);
            }
        }
        for topic in self.topics.snapshot().values() {
            let counters = report_topic_gauges(topic);
            let previous = reported.insert(topic.id, counters);
            report_counter_deltas(&topic.name, previous.unwrap_or_default(), counters);
        }
    }

    /// Counts the partitions by the outcome of their recovery.
    pub(crate) fn report_recoveries(&self) {
        if !metrics::ENABLED {
            return;
        }
        metrics::describe();
        for partition in self.topics.snapshot().values().flat_map(|topic| topic.local_partitions()) {
            let recovery = partition.recovery();
            let outcome = if !recovery.is_intact() {
                "corrupt"
            } else if recovery.clean_shutdown {
                "clean"
            } else {
                "recovered"
            };
            metrics::RECOVERIES.increment(&[outcome], 1);
        }
    }
}

/// Updates a topic's gauges and returns its counters.
fn report_topic_gauges(topic: &Topic) -> Counters {
    let name: &str = &topic.name;
    let mut totals = LogTotals::default();
    let corrupt = topic.local_partitions().filter(|partition| partition.corruption().needs_repair()).count();
    metrics::CORRUPT_PARTITIONS.set(&[name], metrics::to_f64(corrupt as u64));
    // Create the counters at zero, so that a monitoring system sees the first event as an increase.
    for counter in [metrics::CORRUPT_RANGES, metrics::REPAIRED_SEGMENTS, metrics::REPAIRED_BYTES] {
        counter.increment(&[name], 0);
    }
    for partition in topic.local_partitions() {
        let PartitionStats { log_end_offset, high_watermark, .. } = totals.add_partition(partition);
        let index = partition.name().partition.to_string();
        metrics::PARTITION_LOG_END_OFFSET.set(&[name, &index], metrics::to_f64(log_end_offset.0));
        metrics::PARTITION_HIGH_WATERMARK.set(&[name, &index], metrics::to_f64(high_watermark.0));
    }
    metrics::TOPIC_BYTES.set(&[name], metrics::to_f64(totals.bytes));
    metrics::TOPIC_SEGMENTS.set(&[name], metrics::to_f64(totals.segments as u64));
    metrics::TOPIC_STALLED_PARTITIONS.set(&[name], metrics::to_f64(totals.stalled_partitions as u64));
    totals.counters
}

/// Reports the increase since the last report. Absolute values would go backwards when a topic name is reused.
fn report_counter_deltas(name: &str, previous: Counters, current: Counters) {
    metrics::RECORDS_IN.increment(&[name], current.appended.records.saturating_sub(previous.appended.records));
    metrics::BYTES_IN.increment(&[name], current.appended.bytes.saturating_sub(previous.appended.bytes));
    metrics::SYNCS.increment(&[name], current.syncs.saturating_sub(previous.syncs));
}

/// Sets the gauges of a deleted topic to zero.
fn reset_topic_gauges(topic: &DeletedTopic) {
    let name: &str = &topic.name;
    metrics::TOPIC_BYTES.set(&[name], 0.0);
    metrics::TOPIC_SEGMENTS.set(&[name], 0.0);
    metrics::CORRUPT_PARTITIONS.set(&[name], 0.0);
    metrics::TOPIC_STALLED_PARTITIONS.set(&[name], 0.0);
    for index in 0..topic.partitions {
        reset_partition_gauges(name, &index.to_string());
    }
}

fn reset_partition_gauges(topic: &str, index: &str) {
    metrics::PARTITION_LOG_END_OFFSET.set(&[topic, index], 0.0);
    metrics::PARTITION_HIGH_WATERMARK.set(&[topic, index], 0.0);
}

/// Counts the segments and bytes that retention deleted.
pub(crate) fn report_retention_metrics(topic: &Topic, deleted: &[DeletedSegment]) {
    if !metrics::ENABLED {
        return;
    }
    for segment in deleted {
        let reason = match segment.reason {
            DeletionReason::BelowLogStart => "below_start",
            DeletionReason::Size => "size",
            DeletionReason::Age => "age",
            DeletionReason::Manual => "manual",
            DeletionReason::Quota => "quota",
            DeletionReason::HoldExceeded => "hold_exceeded",
        };
        metrics::RETENTION_SEGMENTS.increment(&[&topic.name, reason], 1);
        metrics::RETENTION_BYTES.increment(&[&topic.name, reason], segment.bytes);
    }
}

pub(crate) fn report_compaction_metrics(topic: &str, report: &CompactionReport) {
    metrics::COMPACTIONS.increment(&[topic], 1);
    metrics::COMPACTION_BYTES.increment(&[topic], report.bytes_before.saturating_sub(report.bytes_after));
}
