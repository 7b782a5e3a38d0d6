//! One check by a lag monitor: collect inputs, sample rates, evaluate alerts and publish metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::alert_tracker::AlertTracker;
use super::collector::{CommittedOffsets, LagTarget, TimestampCache, fetch_holds, fetch_offsets};
use super::compute::{LagInputs, RetentionHeadroom, compute_partition_lag};
use super::gauges::LagGauges;
use super::hot_partition::HotPartitionDetector;
use super::sampler::RateSampler;
use super::settings::MonitorSettings;
use super::{LagAlert, PartitionLag, Rate};
use crate::clock::ClockReading;
use crate::controller::is_internal;
use crate::metrics;
use crate::node::{LeaderStats, Node, PartitionQuery, RetentionLoss, RetentionLossQueue, RetryPolicy, Topic, Topics};
use crate::sync;
use crate::types::{Offset, TopicId, TopicPartition};

/// State carried from one check to the next.
#[derive(Debug, Default)]
pub(super) struct MonitorState {
    alerts: AlertTracker,
    hot_partitions: HotPartitionDetector,
    /// The end offset of the last retention loss that a leader reported, by topic, partition and group. A retention
    /// loss is a range of unread records that was deleted because a retention hold (`Retention::hold_for_groups`)
    /// exceeded its byte limit.
    seen_losses: BTreeMap<(TopicId, u32, String), Offset>,
    pub(super) cache: CheckCache,
    pub(super) gauges: LagGauges,
}

/// Data that one check caches for the next.
#[derive(Debug, Default)]
pub(super) struct CheckCache {
    /// The last successfully listed groups. Listing fails while any coordinator is down, and checks then use this list.
    groups: BTreeSet<String>,
    timestamps: TimestampCache,
}

/// The lag inputs for one committed offset and, after sampling, the computed result.
struct PartitionEntry {
    inputs: LagInputs,
    result: Option<(PartitionLag, RetentionHeadroom)>,
}

/// The data gathered during one check.
pub(super) struct LagCheck {
    settings: Arc<MonitorSettings>,
    now: ClockReading,
    topics: sync::Arc<Topics>,
    /// The statistics from each partition's leader. Omits internal topics, and partitions whose leader is unavailable.
    partitions: BTreeMap<TopicPartition, LeaderStats>,
    /// Produce rates of each topic, indexed by partition.
    rates: BTreeMap<Arc<str>, Vec<Option<Rate>>>,
    /// Each group's committed offsets, and an entry for each offset that its partition's leader could locate. Omits
    /// groups whose offsets could not be fetched.
    offsets: BTreeMap<String, (CommittedOffsets, Vec<PartitionEntry>)>,
    /// The monitored groups, or `None` if they could not be listed.
    groups: Option<BTreeSet<String>>,
}

fn user_topics(topics: &Topics) -> impl Iterator<Item = &Arc<Topic>> {
    topics.values().filter(|topic| !is_internal(&topic.name))
}

impl LagCheck {
    /// Collects the committed offsets, and the number of records and bytes appended to each partition, skipping groups
    /// and partitions that cannot be read.
    pub(super) async fn collect(
        node: Arc<Node>,
        settings: Arc<MonitorSettings>,
        cache: CheckCache,
    ) -> (Self, CheckCache) {
        let topics = node.local_topics().snapshot();
        let mut groups = settings.groups.clone();
        if groups.is_none() {
            let listings = node.groups().list_async(node.partitions().deadline(RetryPolicy::BestEffort)).await;
            groups = listings.ok().map(|listings| listings.into_iter().map(|listing| listing.group).collect());
        }
        let mut next_cache = CheckCache { groups: groups.clone().unwrap_or(cache.groups), ..CheckCache::default() };
        let mut committed: BTreeMap<String, CommittedOffsets> = BTreeMap::new();
        for (group, offsets) in fetch_offsets(&node, &next_cache.groups).await {
            committed.insert(group, offsets.into_iter().map(|(partition, commit)| (partition, commit.value)).collect());
        }
        let mut targets = Vec::new();
        for (group, offsets) in &committed {
            targets
                .extend(offsets.iter().filter_map(|(name, commit)| LagTarget::new(&topics, group, name, Some(commit))));
        }
        let holds = fetch_holds(&node, &targets).await;

        let mut queries: Vec<_> = targets.iter().map(|target| target.query(&cache.timestamps)).collect();
        let mut user_partitions = Vec::new();
        for topic in user_topics(&topics) {
            for index in 0..topic.partition_count() {
                queries.push(PartitionQuery::new(topic.id, index, None));
                user_partitions.push(TopicPartition::from((&*topic.name, index)));
            }
        }
        let now = node.clock().now();
        let mut responses = node.partitions().stats(&queries, RetryPolicy::BestEffort).await.into_iter();

        let mut entries: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for (target, response) in targets.iter().zip(&mut responses) {
            let Ok(response) = response else { continue };
            let inputs = target.inputs(&response, &holds, &cache.timestamps);
            target.cache_timestamp(&inputs, &mut next_cache.timestamps);
            entries.entry(target.group.to_owned()).or_default().push(PartitionEntry { inputs, result: None });
        }
        let partitions = user_partitions
            .into_iter()
            .zip(responses)
            .filter_map(|(name, response)| Some((name, response.ok()?)))
            .collect();
        let offsets = committed.into_iter().map(|(group, offsets)| {
            let entries = entries.remove(&group).unwrap_or_default();
            (group, (offsets, entries))
        });
        (
            Self { settings, now, topics, partitions, rates: BTreeMap::new(), offsets: offsets.collect(), groups },
            next_cache,
        )
    }

    /// Adds the [retention losses](MonitorState::seen_losses) that the partition leaders reported to `queue`, from
    /// which they become `HoldExceeded` alerts. Skips losses that an earlier check has seen, or that happened before
    /// the monitor started.
    pub(super) fn queue_losses(&self, state: &mut MonitorState, monitor_age: Duration, queue: &RetentionLossQueue) {
        let topic_ids: BTreeSet<_> = self.topics.values().map(|topic| topic.id).collect();
        state.seen_losses.retain(|(topic_id, ..), _| topic_ids.contains(topic_id));
        for (partition, stats) in &self.partitions {
            for recent in stats.losses.iter().filter(|recent| recent.age <= monitor_age) {
                let key = (self.topics[partition.topic.as_str()].id, partition.partition, recent.group.clone());
                let seen_end = state.seen_losses.entry(key).or_default();
                if *seen_end < recent.loss.offsets.end {
                    *seen_end = recent.loss.offsets.end;
                    queue.merge(&(partition.clone(), recent.group.clone()), &recent.loss);
                }
            }
        }
    }

    /// Records rate samples and computes the lag from the updated rates.
    pub(super) fn sample(&mut self, samples: &mut RateSampler) {
        let now = self.now.monotonic;
        for (partition, stats) in &self.partitions {
            if let Some(epoch) = stats.leader_epoch {
                samples.set_leader_epoch(partition, epoch);
            }
            samples.record_produced(now, partition, stats.appended);
        }
        for (group, (_, entries)) in &mut self.offsets {
            for PartitionEntry { inputs, result } in entries {
                let appended = self.partitions.get(&inputs.partition).map(|stats| stats.appended).unwrap_or_default();
                let committed = inputs.committed.unwrap_or(Offset::ZERO);
                samples.record_consumed(now, group, &inputs.partition, committed, inputs.location.lag_bytes, appended);
                let throughput = samples.throughput(group, &inputs.partition, now);
                *result = Some(compute_partition_lag(inputs, throughput, self.now.wall));
            }
        }
        let rates = user_topics(&self.topics).map(|topic| {
            let rate_of = |index: u32| samples.produce_rate(&(&*topic.name, index).into(), now);
            (Arc::clone(&topic.name), (0..topic.partition_count()).map(rate_of).collect())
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
            self.topics.get(partition.topic.as_str()).is_some_and(|topic| topic.route(partition.partition).is_ok());
        let has_offset = match self.offsets.get(group) {
            Some((offsets, _)) => offsets.contains_key(partition),
            None => self.groups.as_ref().is_none_or(|groups| groups.contains(group)),
        };
        !partition_exists || !has_offset
    }
}
