//! One check by a lag monitor. The monitor calls the methods of [`LagCheck`] in this order:
//!
//! 1. `collect` fetches the committed offsets from the coordinators. It then asks the partitions' leaders how much was
//!    appended, and to *locate* each offset, which means to report how much of the log follows it.
//! 2. `queue_losses` notes the unread records that retention has deleted.
//! 3. `sample` updates the produce and consume rates, and computes the lag.
//! 4. `evaluate_alerts` returns the alerts that are new since the previous check.
//! 5. `publish_metrics` updates the gauges.

use std::sync::Arc;
use std::time::Duration;

use super::alert_tracker::AlertTracker;
use super::collector::{LagTarget, TimestampCache, fetch_holds, fetch_offsets};
use super::compute::{LagInputs, RetentionHeadroom, compute_partition_lag};
use super::gauges::LagGauges;
use super::hot_partition::HotPartitionDetector;
use super::sampler::RateSampler;
use super::settings::MonitorSettings;
use super::{LagAlert, PartitionLag, Rate};
use crate::clock::ClockReading;
use crate::log::fetch::partition_client::RetryPolicy;
use crate::log::fetch::read_service::{LeaderStats, PartitionQuery};
use crate::log::group::state_machine::OffsetAndMetadata;
use crate::log::manager::local_topics::{Topic, Topics};
use crate::log::manager::retention_loss::{RetentionLoss, RetentionLossQueue};
use crate::log::metadata::state_machine::is_internal;
use crate::log::node::Node;
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::{metrics, sync};

type OffsetsByPartition = SortedMap<TopicPartition, OffsetAndMetadata>;

/// State carried from one check to the next.
#[derive(Debug, Default)]
pub(super) struct MonitorState {
    alerts: AlertTracker,
    hot_partitions: HotPartitionDetector,
    #[cfg(feature = "tiering")]
    uploads: super::upload_alerts::UploadAlerts,
    /// The end offset of the last retention loss that a leader reported, by topic, partition and group. A retention
    /// hold (`Retention::hold_for_groups`) keeps records until a group has read them. A retention loss is a range of
    /// unread records that was deleted anyway, for example because the hold exceeded its byte limit.
    seen_losses: SortedMap<(TopicId, u32, String), Offset>,
    pub(super) cache: CheckCache,
    pub(super) gauges: LagGauges,
}

/// Data that one check caches for the next.
#[derive(Debug, Default)]
pub(super) struct CheckCache {
    /// The last successfully listed groups. Listing fails while any coordinator is down, and checks then use this list.
    groups: SortedSet<String>,
    timestamps: TimestampCache,
}

/// One group's committed offsets.
struct GroupOffsets {
    committed: OffsetsByPartition,
    /// One for each offset that its partition's leader could locate.
    inputs: Vec<LagInputs>,
    /// Computed from `inputs` by [`LagCheck::sample`].
    results: Vec<(PartitionLag, RetentionHeadroom)>,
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
    /// The offsets of each group. Omits groups whose offsets could not be fetched.
    offsets: SortedMap<String, GroupOffsets>,
    /// The monitored groups, or `None` if they could not be listed.
    groups: Option<SortedSet<String>>,
}

fn user_topics(topics: &Topics) -> impl Iterator<Item = &Arc<Topic>> {
    topics.values().filter(|topic| !is_internal(&topic.name))
}

/// Returns the configured groups, or else all groups. Returns `None` if they cannot be listed.
async fn monitored_groups(node: &Node, settings: &MonitorSettings) -> Option<SortedSet<String>> {
    if let Some(groups) = &settings.groups {
        return Some(groups.clone());
    }
    let deadline = node.partitions().deadline(RetryPolicy::BestEffort);
    let listings = node.groups().list_async(deadline).await.ok()?;
    Some(listings.into_iter().map(|listing| listing.group).collect())
}

/// Fetches the committed offsets of each group, omitting the groups that are unavailable.
async fn fetch_committed(node: &Node, groups: &SortedSet<String>) -> SortedMap<String, OffsetsByPartition> {
    let mut committed = SortedMap::new();
    for (group, offsets) in fetch_offsets(node, groups).await {
        let offsets = offsets.into_iter().map(|(partition, commit)| (partition, commit.value)).collect();
        committed.insert(group, offsets);
    }
    committed
}

/// Returns the groups and partitions for which to compute lag: one target per committed offset whose partition exists.
fn lag_targets<'a>(topics: &'a Topics, committed: &'a SortedMap<String, OffsetsByPartition>) -> Vec<LagTarget<'a>> {
    let mut targets = Vec::new();
    for (group, offsets) in committed {
        for (partition, commit) in offsets {
            if let Some(target) = LagTarget::new(topics, group, partition, Some(commit)) {
                targets.push(target);
            }
        }
    }
    targets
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
        let groups = monitored_groups(&node, &settings).await;
        let mut next_cache = CheckCache { groups: groups.clone().unwrap_or(cache.groups), ..CheckCache::default() };
        let committed = fetch_committed(&node, &next_cache.groups).await;
        let targets = lag_targets(&topics, &committed);
        // Some topics keep records until certain groups have read them, so the offsets of those groups are needed too.
        let holds = fetch_holds(&node, &targets).await;

        // There is one query for each target, followed by one for each partition. The responses have the same order.
        let mut queries = Vec::new();
        for target in &targets {
            queries.push(target.query(&cache.timestamps));
        }
        let mut user_partitions = Vec::new();
        for topic in user_topics(&topics) {
            for index in 0..topic.partition_count() {
                queries.push(PartitionQuery::new(topic.id, index, None));
                user_partitions.push(TopicPartition::from((&*topic.name, index)));
            }
        }
        let now = node.clock().now();
        let mut responses = node.partitions().stats(&queries, RetryPolicy::BestEffort).await.into_iter();

        let mut inputs_by_group: SortedMap<String, Vec<_>> = SortedMap::new();
        for (target, response) in targets.iter().zip(&mut responses) {
            let Ok(response) = response else { continue };
            let inputs = target.inputs(&response, &holds, &cache.timestamps);
            target.cache_timestamp(&inputs, &mut next_cache.timestamps);
            inputs_by_group.entry(target.group.to_owned()).or_default().push(inputs);
        }
        let mut partitions = SortedMap::new();
        for (partition, response) in user_partitions.into_iter().zip(responses) {
            if let Ok(stats) = response {
                partitions.insert(partition, stats);
            }
        }
        let mut offsets = SortedMap::new();
        for (group, committed) in committed {
            let inputs = inputs_by_group.remove(&group).unwrap_or_default();
            offsets.insert(group, GroupOffsets { committed, inputs, results: Vec::new() });
        }
        let check = Self { settings, now, topics, partitions, rates: SortedMap::new(), offsets, groups };
        (check, next_cache)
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
        for (group, offsets) in &mut self.offsets {
            for inputs in &offsets.inputs {
                let appended = self.partitions.get(&inputs.partition).map(|stats| stats.appended).unwrap_or_default();
                let committed = inputs.committed.unwrap_or(Offset::ZERO);
                samples.record_consumed(now, group, &inputs.partition, committed, inputs.location.lag_bytes, appended);
                let throughput = samples.throughput(group, &inputs.partition, now);
                offsets.results.push(compute_partition_lag(inputs, throughput, self.now.wall));
            }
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
        let mut alerts = self.lag_alerts(&mut state.alerts);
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

    /// Updates `tracker` with the lag of each group, and returns the new alerts.
    fn lag_alerts(&self, tracker: &mut AlertTracker) -> Vec<LagAlert> {
        let mut alerts = Vec::new();
        for (group, offsets) in &self.offsets {
            let partitions = offsets.committed.keys().cloned().collect();
            tracker.retain_partitions(group, &partitions);
            for (lag, headroom) in &offsets.results {
                let zone = headroom.zone(self.settings.margin);
                if let Some(alert) = tracker.update(group, lag, zone) {
                    alerts.push(alert);
                }
            }
        }
        if let Some(groups) = &self.groups {
            tracker.retain_groups(groups);
        }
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

    pub(super) fn publish_metrics(&self, gauges: &mut LagGauges) {
        if !metrics::ENABLED {
            return;
        }
        let monitors_all_groups = self.settings.groups.is_none();
        if monitors_all_groups && let Some(groups) = &self.groups {
            metrics::GROUPS.set(&[], metrics::to_f64(groups.len() as u64));
        }
        for (group, offsets) in &self.offsets {
            for (lag, _) in &offsets.results {
                gauges.publish(group, lag);
            }
        }
        gauges.reset_deleted(|group, partition| self.is_deleted(group, partition));
    }

    /// Returns whether the partition or the group's committed offset was deleted. An unreadable group does not count as
    /// deleted.
    fn is_deleted(&self, group: &str, partition: &TopicPartition) -> bool {
        let partition_exists =
            self.topics.get(partition.topic.as_str()).is_some_and(|topic| topic.route(partition.partition).is_ok());
        if !partition_exists {
            return true;
        }
        if let Some(offsets) = self.offsets.get(group) {
            return !offsets.committed.contains_key(partition);
        }
        self.groups.as_ref().is_some_and(|groups| !groups.contains(group))
    }
}
