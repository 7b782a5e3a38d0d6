//! One check by a lag monitor: collect inputs, sample rates, evaluate alerts and publish metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::alert_tracker::AlertTracker;
use super::collector::{CommittedOffsets, LagCollector, TimestampCaches};
use super::compute::{LagInputs, RetentionHeadroom, compute_partition_lag};
use super::gauges::LagGauges;
use super::hot_partition::HotPartitionDetector;
use super::sampler::RateSampler;
use super::settings::MonitorSettings;
use super::{LagAlert, PartitionLag, Rate};
use crate::clock::ClockReading;
use crate::controller::is_internal;
use crate::metrics;
use crate::node::{Node, RetentionLoss, Topic, Topics};
use crate::partition::AppendTotals;
use crate::sync;
use crate::types::{Offset, TopicPartition};

/// State carried from one check to the next.
#[derive(Debug, Default)]
pub(super) struct MonitorState {
    alerts: AlertTracker,
    hot_partitions: HotPartitionDetector,
    timestamps: TimestampCaches,
    pub(super) gauges: LagGauges,
}

/// The lag inputs for one committed offset and, after sampling, the computed result.
struct PartitionEntry {
    inputs: LagInputs,
    result: Option<(PartitionLag, RetentionHeadroom)>,
}

/// The data gathered during one check.
pub(super) struct LagCheck<'a> {
    node: &'a Node,
    settings: &'a MonitorSettings,
    now: ClockReading,
    topics: sync::Arc<Topics>,
    /// Volume appended to each partition since it was opened.
    appended: BTreeMap<TopicPartition, AppendTotals>,
    /// Produce rates of each topic, indexed by partition.
    rates: BTreeMap<Arc<str>, Vec<Option<Rate>>>,
    /// Keyed by group. Omits groups whose offsets could not be fetched.
    offsets: BTreeMap<String, (CommittedOffsets, Vec<PartitionEntry>)>,
    /// The monitored groups, or `None` if they could not be listed.
    groups: Option<BTreeSet<String>>,
}

impl<'a> LagCheck<'a> {
    pub(super) fn new(node: &'a Node, settings: &'a MonitorSettings, now: ClockReading) -> Self {
        let topics = node.local_topics().snapshot();
        let groups = match &settings.groups {
            Some(groups) => Some(groups.clone()),
            None => {
                node.groups().list().ok().map(|listings| listings.into_iter().map(|listing| listing.group).collect())
            }
        };
        let (appended, rates, offsets) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { node, settings, now, topics, appended, rates, offsets, groups }
    }

    fn user_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics.values().filter(|topic| !is_internal(&topic.name))
    }

    /// Collects appended volumes and committed offsets, skipping groups and partitions that cannot be read.
    pub(super) fn collect(&mut self, state: &mut MonitorState) {
        let partitions = self.user_topics().flat_map(|topic| topic.local_partitions());
        let appended = partitions.map(|partition| (partition.name().clone(), partition.append_totals())).collect();
        self.appended = appended;
        let topics = sync::Arc::clone(&self.topics);
        let mut collector = LagCollector::new(self.node, &topics);
        for group in self.groups.iter().flatten() {
            let Ok(offsets) = self.node.groups().committed_offsets_with_metadata(group) else { continue };
            let cache = state.timestamps.for_group(group);
            cache.retain(|partition, _| offsets.contains_key(partition));
            let inputs = offsets.iter().filter_map(|(partition, committed)| {
                collector.collect(group, partition, Some(committed), Some(&mut *cache))?.ok()
            });
            let entries = inputs.map(|inputs| PartitionEntry { inputs, result: None }).collect();
            self.offsets.insert(group.clone(), (offsets, entries));
        }
    }

    /// Records rate samples and computes the lag from the updated rates.
    pub(super) fn sample(&mut self, samples: &mut RateSampler) {
        let now = self.now.monotonic;
        self.appended.iter().for_each(|(partition, volume)| samples.record_produced(now, partition, *volume));
        for (group, (_, entries)) in &mut self.offsets {
            for PartitionEntry { inputs, result } in entries {
                let appended = self.appended.get(&inputs.partition).copied().unwrap_or_default();
                let committed = inputs.committed.unwrap_or(Offset::ZERO);
                samples.record_consumed(now, group, &inputs.partition, committed, inputs.location.lag_bytes, appended);
                let throughput = samples.throughput(group, &inputs.partition, now);
                *result = Some(compute_partition_lag(inputs, throughput, self.now.wall));
            }
        }
        let rates = self.user_topics().map(|topic| {
            let rate_of = |partition: &crate::partition::Partition| samples.produce_rate(partition.name(), now);
            (Arc::clone(&topic.name), topic.local_partitions().map(rate_of).collect())
        });
        self.rates = rates.collect();
        samples.prune(now);
    }

    /// Updates the alert state and returns the new alerts.
    pub(super) fn evaluate_alerts(
        &self,
        state: &mut MonitorState,
        losses: BTreeMap<(TopicPartition, String), RetentionLoss>,
    ) -> Vec<LagAlert> {
        let mut alerts = Vec::new();
        for (group, (offsets, entries)) in &self.offsets {
            state.alerts.retain_partitions(group, &offsets.keys().cloned().collect());
            for (lag, headroom) in entries.iter().filter_map(|entry| entry.result.as_ref()) {
                alerts.extend(state.alerts.update(group, lag, headroom.zone(self.settings.margin)));
            }
        }
        if let Some(groups) = &self.groups {
            state.alerts.retain_groups(groups);
            state.timestamps.retain_groups(|group| groups.contains(group));
        }
        if let Some(threshold) = self.settings.hot_partition_threshold {
            state.hot_partitions.retain_topics(|topic| self.rates.contains_key(topic));
            for (topic, rates) in self.rates.iter().filter(|(_, rates)| rates.len() > 1) {
                alerts.extend(state.hot_partitions.update(
                    topic,
                    rates,
                    threshold,
                    self.settings.window,
                    self.now.monotonic,
                ));
            }
        }
        let is_monitored = |group: &str| self.settings.groups.as_ref().is_none_or(|groups| groups.contains(group));
        let losses = losses.into_iter().filter(|((_, group), _)| is_monitored(group));
        alerts.extend(losses.map(|((partition, group), RetentionLoss { offsets, bytes })| LagAlert::HoldExceeded {
            group,
            partition,
            lost: offsets,
            bytes,
        }));
        alerts
    }

    pub(super) fn publish_metrics(&self, gauges: &mut LagGauges) {
        if !metrics::ENABLED {
            return;
        }
        if let Some(groups) = self.groups.as_ref().filter(|_| self.settings.groups.is_none()) {
            metrics::GROUPS.set(&[], metrics::to_f64(groups.len() as u64));
        }
        for (group, (_, entries)) in &self.offsets {
            let results = entries.iter().filter_map(|entry| entry.result.as_ref());
            results.for_each(|(lag, _)| gauges.publish(group, lag));
        }
        gauges.reset_deleted(|group, partition| self.is_deleted(group, partition));
    }

    /// Returns whether the partition or the group's committed offset was deleted. An unreadable group does not count as
    /// deleted.
    fn is_deleted(&self, group: &str, partition: &TopicPartition) -> bool {
        let partition_exists =
            self.topics.get(partition.topic.as_str()).is_some_and(|topic| topic.partition(partition.partition).is_ok());
        let has_offset = match self.offsets.get(group) {
            Some((offsets, _)) => offsets.contains_key(partition),
            None => self.groups.as_ref().is_none_or(|groups| groups.contains(group)),
        };
        !partition_exists || !has_offset
    }
}
