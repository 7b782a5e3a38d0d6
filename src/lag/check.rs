//! One check by a lag monitor. The monitor calls the methods of [`LagCheck`] in this order:
//!
//! 1. `collect` selects the committed offsets to examine. It then asks the partitions' leaders how much was appended,
//!    and to *locate* each selected offset, which means to report how much of the log follows it.
//! 2. `queue_losses` notes the unread records that retention has deleted.
//! 3. `sample` updates the produce and consume rates, and computes the lag.
//! 4. `evaluate_alerts` returns the alerts that are new since the previous check.
//! 5. `publish_metrics` updates the gauges.

use std::sync::Arc;
use std::time::Duration;

use super::collector::{LagTarget, TimestampCache, fetch_holds};
use super::compute::{LagInputs, RetentionHeadroom, compute_partition_lag};
use super::hot_partition::HotPartitionDetector;
use super::sampler::RateSampler;
use super::settings::MonitorSettings;
use super::watched_groups::{Purpose, SelectedOffset, WatchedGroups};
use super::{LagAlert, PartitionLag, Rate, gauges};
use crate::clock::ClockReading;
use crate::directory::local_topics::{Topic, Topics};
use crate::directory::retention_loss::{RetentionLoss, RetentionLossQueue};
use crate::metadata::state_machine::is_internal;
use crate::node::Node;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::{LeaderStats, LocateSpec, PartitionQuery};
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::{metrics, sync};

/// State carried from one check to the next.
#[derive(Debug, Default)]
pub(super) struct MonitorState {
    hot_partitions: HotPartitionDetector,
    #[cfg(feature = "tiering")]
    uploads: super::upload_alerts::UploadAlerts,
    /// The end offset of the last retention loss that a leader reported, by topic, partition and group. A retention
    /// hold (`Retention::hold_for_groups`) keeps records until a group has read them. A retention loss is a range of
    /// unread records that was deleted anyway, for example because the hold exceeded its byte limit.
    seen_losses: SortedMap<(TopicId, u32, String), Offset>,
    pub(super) cache: CheckCache,
}

/// Data that one check caches for the next.
#[derive(Debug, Default)]
pub(super) struct CheckCache {
    groups: WatchedGroups,
    /// The timestamps of the groups' next unread records, so that the leaders need not read the same records again.
    timestamps: TimestampCache,
}

/// The data gathered during one check.
pub(super) struct LagCheck {
    settings: Arc<MonitorSettings>,
    now: ClockReading,
    topics: sync::Arc<Topics>,
    /// The statistics from each partition's leader. Omits internal topics, and partitions whose leader is unavailable.
    partitions: SortedMap<TopicPartition, LeaderStats>,
    /// Produce rates of each topic, indexed by partition.
    rates: SortedMap<Arc<str>, Vec<Option<Rate>>>,
    /// The selected offsets that their partitions' leaders could locate, until [`Self::sample`] takes them.
    located: Vec<(SelectedOffset, LagInputs)>,
    /// Computed from `located`.
    results: Vec<(SelectedOffset, PartitionLag, RetentionHeadroom)>,
    deleted_offsets: Vec<(Arc<str>, TopicPartition)>,
    deleted_groups: Vec<String>,
    /// The number of groups, or `None` if they could not be listed.
    group_count: Option<usize>,
}

fn user_topics(topics: &Topics) -> impl Iterator<Item = &Arc<Topic>> {
    topics.values().filter(|topic| !is_internal(&topic.name))
}

/// Returns `None` if the partition does not exist.
fn lag_target<'a>(topics: &'a Topics, offset: &'a SelectedOffset) -> Option<LagTarget<'a>> {
    let topic = topics.get(offset.partition.topic.as_str())?;
    if topic.id != offset.topic_id {
        return None;
    }
    LagTarget::new(topics, &offset.group, &offset.partition, Some(&offset.committed))
}

/// Appends a query for each partition of the application's topics. Returns those partitions, in the same order.
fn push_partition_queries(
    topics: &Topics,
    queries: &mut Vec<PartitionQuery<Option<LocateSpec>>>,
) -> Vec<TopicPartition> {
    let mut partitions = Vec::new();
    for topic in user_topics(topics) {
        for index in 0..topic.partition_count() {
            queries.push(PartitionQuery::new(topic.id, index, None));
            partitions.push(TopicPartition::from((&*topic.name, index)));
        }
    }
    partitions
}

impl LagCheck {
    /// Collects the committed offsets, and the number of records and bytes appended to each partition, skipping groups
    /// and partitions that cannot be read.
    pub(super) async fn collect(
        node: Arc<Node>,
        settings: Arc<MonitorSettings>,
        cache: CheckCache,
    ) -> (Self, CheckCache) {
        let CheckCache { mut groups, timestamps } = cache;
        let mut selection = groups.select(&node, &settings).await;
        let topics = node.local_topics().snapshot();
        // A target is a selected offset together with its topic. Drop the offsets of partitions that no longer exist,
        // so that `targets[i]` belongs to `selection.offsets[i]`.
        selection.offsets.retain(|offset| lag_target(&topics, offset).is_some());
        let targets: Vec<_> = selection.offsets.iter().filter_map(|offset| lag_target(&topics, offset)).collect();
        // Some topics keep records until certain groups have read them, so the offsets of those groups are needed too.
        let holds = fetch_holds(&node, &targets).await;

        // There is one query for each target, followed by one for each partition. The responses have the same order.
        let mut queries = Vec::new();
        for target in &targets {
            queries.push(target.query(&timestamps));
        }
        let user_partitions = push_partition_queries(&topics, &mut queries);
        let now = node.clock().now();
        let mut responses = node.partitions().stats(&queries, RetryPolicy::BestEffort).await.into_iter();

        // Take the responses for the targets. An entry of `all_inputs` is `None` if its query has failed.
        let mut next_timestamps = TimestampCache::new();
        let mut all_inputs = Vec::with_capacity(targets.len());
        for (target, response) in targets.iter().zip(&mut responses) {
            let inputs = response.ok().map(|response| target.inputs(&response, &holds, &timestamps));
            if let Some(inputs) = &inputs {
                target.cache_timestamp(inputs, &mut next_timestamps);
            }
            all_inputs.push(inputs);
        }
        let mut located = Vec::with_capacity(all_inputs.len());
        for (offset, inputs) in selection.offsets.into_iter().zip(all_inputs) {
            match inputs {
                Some(inputs) => located.push((offset, inputs)),
                None => groups.refresh_again(&offset),
            }
        }

        // The remaining responses are those for the partitions.
        let mut partitions = SortedMap::new();
        for (partition, response) in user_partitions.into_iter().zip(responses) {
            if let Ok(stats) = response {
                partitions.insert(partition, stats);
            }
        }
        let check = Self {
            settings,
            now,
            topics,
            partitions,
            rates: SortedMap::new(),
            located,
            results: Vec::new(),
            deleted_offsets: selection.deleted_offsets,
            deleted_groups: selection.deleted_groups,
            group_count: groups.total(),
        };
        (check, CheckCache { groups, timestamps: next_timestamps })
    }

    /// Adds the [retention losses](MonitorState::seen_losses) that the partition leaders reported to `queue`, from
    /// which they become `HoldExceeded` alerts. Skips losses that an earlier check has seen, or that happened before
    /// the monitor started.
    pub(super) fn queue_losses(&self, state: &mut MonitorState, monitor_age: Duration, queue: &RetentionLossQueue) {
        let topic_ids: SortedSet<_> = self.topics.values().map(|topic| topic.id).collect();
        state.seen_losses.retain(|(topic_id, ..), _| topic_ids.contains(topic_id));
        for (partition, stats) in &self.partitions {
            for recent in stats.losses.iter().filter(|recent| recent.age <= monitor_age) {
                let topic_id = self.topics[partition.topic.as_str()].id;
                let key = (topic_id, partition.partition, recent.group.clone());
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
        for group in &self.deleted_groups {
            samples.forget(group);
        }
        for (offset, inputs) in std::mem::take(&mut self.located) {
            let SelectedOffset { group, partition, committed, .. } = &offset;
            let appended = self.partitions.get(partition).map_or_default(|stats| stats.appended);
            let lag_bytes = inputs.location.lag_bytes;
            samples.watch(group);
            match offset.purpose {
                // An idle group has become active, and this is its old offset. The offset supplies the samples that
                // were not taken while the group was idle. No lag is computed from it.
                Purpose::Baseline { from, until } => {
                    for time in samples.sample_times(from, until) {
                        samples.record_consumed(time, group, partition, committed.offset, lag_bytes, appended);
                    }
                    continue;
                }
                Purpose::Sample => {
                    samples.record_consumed(now, group, partition, committed.offset, lag_bytes, appended);
                }
                // The group is idle, so its consume rate is not sampled.
                Purpose::Refresh | Purpose::Probe => {}
            }
            let throughput = samples.throughput(group, partition, now);
            let (lag, headroom) = compute_partition_lag(&inputs, throughput, self.now.wall);
            self.results.push((offset, lag, headroom));
        }
        for topic in user_topics(&self.topics) {
            let mut rates = Vec::new();
            for index in 0..topic.partition_count() {
                let partition = TopicPartition::from((&*topic.name, index));
                rates.push(samples.produce_rate(&partition, now));
            }
            self.rates.insert(Arc::clone(&topic.name), rates);
        }
        samples.prune(now);
    }

    /// Updates the alert state and returns the new alerts.
    pub(super) fn evaluate_alerts(
        &self,
        state: &mut MonitorState,
        losses: SortedMap<(TopicPartition, String), RetentionLoss>,
    ) -> Vec<LagAlert> {
        let mut alerts = self.lag_alerts(&mut state.cache.groups);
        alerts.extend(self.hot_partition_alerts(&mut state.hot_partitions));
        #[cfg(feature = "tiering")]
        alerts.extend(state.uploads.update(&self.topics, &self.partitions, self.settings.window, self.now.monotonic));
        for ((partition, group), loss) in losses {
            if self.settings.monitors_group(&group) {
                alerts.push(LagAlert::HoldExceeded { group, partition, lost: loss.offsets, bytes: loss.bytes });
            }
        }
        alerts
    }

    /// Updates the alert state of each examined offset, and returns the new alerts.
    fn lag_alerts(&self, groups: &mut WatchedGroups) -> Vec<LagAlert> {
        let mut alerts = Vec::new();
        for (offset, lag, headroom) in &self.results {
            let zone = headroom.zone(self.settings.margin);
            if let Some(alert) = groups.update_alert(offset, lag, zone) {
                alerts.push(alert);
            }
        }
        alerts.sort_by(|left, right| (left.group(), left.partition()).cmp(&(right.group(), right.partition())));
        alerts
    }

    /// Updates `detector` with the produce rates, and returns the new alerts.
    fn hot_partition_alerts(&self, detector: &mut HotPartitionDetector) -> Vec<LagAlert> {
        let Some(threshold) = self.settings.hot_partition_threshold else { return Vec::new() };
        detector.retain_topics(|topic| self.rates.contains_key(topic));
        let mut alerts = Vec::new();
        for (topic, rates) in &self.rates {
            if rates.len() > 1 {
                let topic_alerts = detector.update(topic, rates, threshold, self.settings.window, self.now.monotonic);
                alerts.extend(topic_alerts);
            }
        }
        alerts
    }

    pub(super) fn publish_metrics(&self) {
        if !metrics::ENABLED {
            return;
        }
        let monitors_all_groups = self.settings.groups.is_none();
        if monitors_all_groups && let Some(count) = self.group_count {
            metrics::GROUPS.set(&[], metrics::to_f64(count as u64));
        }
        // A recreated topic has the same gauges as the deleted one. Reset the gauges of deleted offsets first, so that
        // a reset does not overwrite a value for the new topic.
        for (group, partition) in &self.deleted_offsets {
            gauges::reset(group, partition);
        }
        for (offset, lag, _) in &self.results {
            // A probe examines a single offset of an idle group, only to keep its alert current.
            if offset.purpose != Purpose::Probe {
                gauges::publish(&offset.group, lag);
            }
        }
    }
}
