//! Keeps a monitor's copy of the committed offsets, and selects those that a check examines.
//!
//! A group is *active* while it has members, and for some time after its offsets have changed: twice the window over
//! which the monitor averages rates. Every check examines all offsets of the active groups. The work for the other
//! groups, which are *idle*, does not grow with their number:
//!
//! - Their offsets are fetched again only when the [`GroupDirectory`] reports a change, or one of their topics has
//!   grown.
//! - To keep their alerts current, each check *probes* a few of their offsets in each partition: those that retention
//!   or a truncation would reach first ([`OffsetRanking`]).
//! - To keep their gauges current, the groups are *refreshed* in turn: a check examines all offsets of a group. The
//!   older a group's last commit is, the less often it is refreshed.

use std::sync::Arc;
use std::time::Duration;

use super::alert_tracker::{AlertTracker, MarginZone};
use super::collector::fetch_offsets;
use super::group_directory::GroupDirectory;
use super::offset_ranking::OffsetRanking;
use super::settings::MonitorSettings;
use super::{LagAlert, PartitionLag};
use crate::clock::{ClockReading, MonotonicTime};
use crate::directory::local_topics::Topics;
use crate::group::state_machine::{CommittedOffsets, GroupState, OffsetAndMetadata};
use crate::ids::PartitionId;
use crate::node::Node;
use crate::types::{LeaderEpoch, Offset, Timestamp, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// The time between two refreshes is the age of the group's last commit divided by this. For example, a group that
/// committed a day ago is refreshed every 86 seconds. The lag of an idle group grows with that age, so its gauges are
/// off by about a thousandth.
const REFRESHES_PER_AGE: u32 = 1000;
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// A check starts no further refresh once it has this many offsets for each second of the monitor's interval.
const REFRESHED_OFFSETS_PER_SECOND: u64 = 200;
/// How much later than this node a coordinator may learn that a topic has grown.
const MAX_METADATA_DELAY: Duration = Duration::from_secs(60);

/// The work of one check.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) offsets: Vec<SelectedOffset>,
    pub(super) deleted_offsets: Vec<(Arc<str>, TopicPartition)>,
    pub(super) deleted_groups: Vec<String>,
}

#[derive(Debug)]
pub(super) struct SelectedOffset {
    pub(super) group: Arc<str>,
    pub(super) partition: TopicPartition,
    pub(super) topic_id: TopicId,
    pub(super) committed: OffsetAndMetadata,
    pub(super) purpose: Purpose,
}

/// The reason for which a check examines an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Updates the consume rate, the gauges and the alert.
    Sample,
    /// Updates the gauges and the alert.
    Refresh,
    /// Updates the alert.
    Probe,
    /// The group has become active, and this is the offset that it had while it was idle. Idle groups are not sampled,
    /// so the check adds samples of this offset for the period from `from` to `until`. The consume rate starts from
    /// them.
    Baseline { from: MonotonicTime, until: MonotonicTime },
}

/// The groups of one monitor.
#[derive(Debug, Default)]
pub(super) struct WatchedGroups {
    directory: GroupDirectory,
    groups: SortedMap<Arc<str>, WatchedGroup>,
    /// The groups whose offsets must be fetched.
    outdated: SortedSet<String>,
    /// The groups' offsets in each partition, ordered so that the ones to probe can be found.
    rankings: SortedMap<PartitionId, OffsetRanking>,
    /// The topics that the latest check has seen.
    topic_sizes: SortedMap<TopicId, TopicSize>,
    /// The time of the latest finished call to [`Self::select`].
    last_selection: MonotonicTime,
}

#[derive(Clone, Copy, Debug)]
struct TopicSize {
    partitions: u32,
    /// The time at which a check has seen the topic grow, until every coordinator must know of that growth.
    grown_at: Option<MonotonicTime>,
}

impl WatchedGroups {
    /// Fetches the offsets that have changed, and selects the work of a check. Skips the groups whose coordinators are
    /// unavailable.
    pub(super) async fn select(&mut self, node: &Node, settings: &MonitorSettings) -> Selection {
        let changes = self.directory.update(node, settings).await;
        let mut selection = Selection::default();
        for name in changes.deleted {
            self.remove_group(name, &mut selection);
        }
        let mut with_members = SortedSet::new();
        for (offsets_partition, summary) in changes.changed {
            if !settings.monitors_group(&summary.group) {
                continue;
            }
            let name: Arc<str> = summary.group.as_str().into();
            self.groups.entry(Arc::clone(&name)).or_insert_with(|| WatchedGroup::new(name, offsets_partition));
            if summary.state != GroupState::Empty {
                with_members.insert(summary.group.clone());
            }
            self.outdated.insert(summary.group);
        }
        self.outdate_groups_of_grown_topics(&node.local_topics().snapshot(), node.clock().monotonic());

        let fetched = fetch_offsets(node, &self.outdated).await;
        let topics = node.local_topics().snapshot();
        let now = node.clock().now();
        for (name, commits) in fetched {
            self.outdated.remove(&name);
            let Some(group) = self.groups.get_mut(name.as_str()) else { continue };
            let offsets = GroupOffsets::new(commits, &topics);
            let has_moved = !group.is_new() && !offsets.has_same_positions(&group.offsets);
            if has_moved || with_members.contains(&name) {
                group.activate(now.monotonic, self.last_selection, settings.window, &mut selection);
            }
            group.replace_offsets(offsets, &mut self.rankings, &mut selection);
        }

        self.rankings.retain(|_, ranking| !ranking.is_empty());
        let unselected_count = self.select_groups(now, settings, &mut selection);
        if unselected_count > 0 {
            self.select_probes(&mut selection);
        }
        self.last_selection = now.monotonic;
        selection
    }

    /// Marks the groups as outdated that lack the last partition of a topic that has just grown. A group gets an offset
    /// in an added partition without a commit, so its coordinator does not list it as changed.
    fn outdate_groups_of_grown_topics(&mut self, topics: &Topics, now: MonotonicTime) {
        let previous_sizes = std::mem::take(&mut self.topic_sizes);
        for topic in topics.values() {
            let partitions = topic.partition_count();
            let grown_at = match previous_sizes.get(&topic.id) {
                Some(previous) if previous.partitions < partitions => Some(now),
                Some(previous) => previous.grown_at,
                None => None,
            };
            if grown_at.is_some() {
                self.outdate_groups_without(PartitionId::new(topic.id, partitions - 1));
            }
            let grown_at = grown_at.filter(|time| now.since(*time) < MAX_METADATA_DELAY);
            self.topic_sizes.insert(topic.id, TopicSize { partitions, grown_at });
        }
    }

    fn outdate_groups_without(&mut self, partition: PartitionId) {
        for (name, WatchedGroup { offsets, .. }) in &self.groups {
            if offsets.topic_names.contains_key(&partition.topic_id) && !offsets.positions.contains_key(&partition) {
                self.outdated.insert(name.to_string());
            }
        }
    }

    fn remove_group(&mut self, name: String, selection: &mut Selection) {
        if let Some(mut group) = self.groups.remove(name.as_str()) {
            group.replace_offsets(GroupOffsets::default(), &mut self.rankings, selection);
        }
        self.outdated.remove(&name);
        selection.deleted_groups.push(name);
    }

    /// Selects all offsets of the groups that are active, new, or due for a refresh. Returns the number of groups that
    /// are left `Unselected`, whose alerts depend on probes.
    fn select_groups(&mut self, now: ClockReading, settings: &MonitorSettings, selection: &mut Selection) -> usize {
        let mut due = Vec::new();
        let mut unselected_count = 0;
        for (name, group) in &mut self.groups {
            let has_reached_coordinator = self.directory.is_current(group.offsets_partition);
            if !has_reached_coordinator || self.outdated.contains(&**name) {
                group.status = CheckStatus::Unavailable;
            } else if group.is_active(now.monotonic) {
                group.select(Purpose::Sample, now, selection);
            } else if group.is_new() {
                group.select(Purpose::Refresh, now, selection);
            } else {
                group.status = CheckStatus::Unselected;
                unselected_count += 1;
                if group.next_refresh <= now.monotonic {
                    due.push(group);
                }
            }
        }

        // Refresh the groups that have been due the longest, until the budget of offsets is used up.
        due.sort_by_key(|group| group.next_refresh);
        let mut budget = REFRESHED_OFFSETS_PER_SECOND.saturating_mul(settings.interval.as_secs().max(1));
        for group in due {
            if budget == 0 {
                break;
            }
            budget = budget.saturating_sub(group.offsets.positions.len() as u64);
            group.select(Purpose::Refresh, now, selection);
            unselected_count -= 1;
        }
        unselected_count
    }

    fn select_probes(&mut self, selection: &mut Selection) {
        let is_unselected =
            |name: &str| self.groups.get(name).is_some_and(|group| group.status == CheckStatus::Unselected);
        for (id, ranking) in &mut self.rankings {
            for name in ranking.take_probes(is_unselected) {
                let Some(group) = self.groups.get(name) else { continue };
                selection.offsets.extend(group.selected_offset(*id, Purpose::Probe));
            }
        }
    }

    /// Handles an offset for which the partition's leader returned no lag. If the offset was part of a refresh, makes
    /// the group due again in the next check, so that its gauges need not wait for its next turn.
    pub(super) fn refresh_again(&mut self, offset: &SelectedOffset) {
        if offset.purpose == Purpose::Refresh
            && let Some(group) = self.groups.get_mut(&offset.group)
        {
            group.next_refresh = self.last_selection;
        }
    }

    /// Updates the alert state of `offset`, and returns an alert if the change calls for one.
    pub(super) fn update_alert(
        &mut self,
        offset: &SelectedOffset,
        lag: &PartitionLag,
        zone: MarginZone,
    ) -> Option<LagAlert> {
        let id = PartitionId::new(offset.topic_id, offset.partition.partition);
        let position = self.groups.get_mut(&offset.group)?.offsets.positions.get_mut(&id)?;
        let before = position.alerts.state();
        let alert = position.alerts.update(&offset.group, lag, zone);
        let after = position.alerts.state();
        if before != after {
            self.rankings.entry(id).or_default().change_alert(&offset.group, position.offset, before, after);
        }
        alert
    }

    /// Returns the number of groups, or `None` unless the latest check has listed all of them.
    pub(super) const fn total(&self) -> Option<usize> {
        self.directory.total()
    }
}

#[derive(Debug)]
struct WatchedGroup {
    name: Arc<str>,
    /// The group's partition of the offsets topic.
    offsets_partition: u32,
    offsets: GroupOffsets,
    /// The time of the first check that selected the group, or `None` if the group is new.
    first_check: Option<MonotonicTime>,
    /// `None` if the group has never been active.
    active_until: Option<MonotonicTime>,
    next_refresh: MonotonicTime,
    status: CheckStatus,
}

/// The part that a group has in the current check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckStatus {
    /// The offsets may be outdated, so they must raise no alert.
    Unavailable,
    /// The check examines all offsets of the group.
    Selected,
    /// The group is idle and is not refreshed in this check, which may probe some of its offsets.
    Unselected,
}

impl WatchedGroup {
    fn new(name: Arc<str>, offsets_partition: u32) -> Self {
        Self {
            name,
            offsets_partition,
            offsets: GroupOffsets::default(),
            first_check: None,
            active_until: None,
            next_refresh: MonotonicTime::default(),
            status: CheckStatus::Unavailable,
        }
    }

    /// Returns `true` until a check has selected the group for the first time.
    const fn is_new(&self) -> bool {
        self.first_check.is_none()
    }

    fn is_active(&self, now: MonotonicTime) -> bool {
        self.active_until.is_some_and(|until| now <= until)
    }

    /// Makes the group active. Call this before `replace_offsets`, because a group that was idle needs its old offsets
    /// as the baseline of its consume rate.
    fn activate(
        &mut self,
        now: MonotonicTime,
        previous_check: MonotonicTime,
        window: Duration,
        selection: &mut Selection,
    ) {
        if let Some(first_check) = self.first_check
            && !self.is_active(now)
        {
            self.add_offsets(Purpose::Baseline { from: first_check, until: previous_check }, selection);
        }
        // Two windows are long enough for the sampled consume rate to reach zero.
        self.active_until = Some(now.after(window.saturating_mul(2)));
    }

    /// Replaces the offsets, but keeps their alerts.
    fn replace_offsets(
        &mut self,
        mut offsets: GroupOffsets,
        rankings: &mut SortedMap<PartitionId, OffsetRanking>,
        selection: &mut Selection,
    ) {
        for (id, old) in &self.offsets.positions {
            if let Some(ranking) = rankings.get_mut(id) {
                ranking.remove(&self.name, old.offset, old.alerts.state());
            }
            if let Some(new) = offsets.positions.get_mut(id) {
                new.alerts = old.alerts;
            } else if let Some(partition) = self.offsets.partition_name(*id) {
                selection.deleted_offsets.push((Arc::clone(&self.name), partition));
            }
        }
        for (id, new) in &offsets.positions {
            rankings.entry(*id).or_default().insert(&self.name, new.offset, new.alerts.state());
        }
        self.offsets = offsets;
    }

    fn select(&mut self, purpose: Purpose, now: ClockReading, selection: &mut Selection) {
        self.add_offsets(purpose, selection);
        let age = Duration::from_millis(now.wall.0.abs_diff(self.offsets.last_commit.0));
        self.next_refresh = now.monotonic.after((age / REFRESHES_PER_AGE).min(MAX_REFRESH_INTERVAL));
        self.first_check.get_or_insert(now.monotonic);
        self.status = CheckStatus::Selected;
    }

    fn add_offsets(&self, purpose: Purpose, selection: &mut Selection) {
        for id in self.offsets.positions.keys() {
            selection.offsets.extend(self.selected_offset(*id, purpose));
        }
    }

    fn selected_offset(&self, id: PartitionId, purpose: Purpose) -> Option<SelectedOffset> {
        let Position { offset, leader_epoch, .. } = *self.offsets.positions.get(&id)?;
        Some(SelectedOffset {
            group: Arc::clone(&self.name),
            partition: self.offsets.partition_name(id)?,
            topic_id: id.topic_id,
            committed: OffsetAndMetadata {
                offset,
                leader_epoch,
                metadata: String::new(),
                negative_offset: None,
                known_reset: None,
            },
            purpose,
        })
    }
}

/// The committed offsets of one group. They refer to topics by id, because they can outlive a topic.
#[derive(Debug, Default)]
struct GroupOffsets {
    positions: SortedMap<PartitionId, Position>,
    topic_names: SortedMap<TopicId, String>,
    last_commit: Timestamp,
}

#[derive(Clone, Copy, Debug)]
struct Position {
    offset: Offset,
    leader_epoch: Option<LeaderEpoch>,
    alerts: AlertTracker,
}

impl GroupOffsets {
    fn new(commits: CommittedOffsets, topics: &Topics) -> Self {
        let mut positions = Vec::with_capacity(commits.len());
        let mut topic_names = SortedMap::new();
        let mut last_commit = Timestamp::default();
        for (TopicPartition { topic, partition }, commit) in commits {
            // Only the coordinator of a cluster returns topic ids.
            let current_id = topics.get(topic.as_str()).map(|topic| topic.id);
            let Some(topic_id) = commit.topic_id.or(current_id) else { continue };
            let OffsetAndMetadata { offset, leader_epoch, .. } = commit.value;
            let position = Position { offset, leader_epoch, alerts: AlertTracker::default() };
            positions.push((PartitionId::new(topic_id, partition), position));
            topic_names.insert(topic_id, topic);
            last_commit = last_commit.max(commit.commit_timestamp);
        }
        Self { positions: positions.into_iter().collect(), topic_names, last_commit }
    }

    fn has_same_positions(&self, other: &Self) -> bool {
        let key = |(id, position): (&PartitionId, &Position)| (*id, position.offset, position.leader_epoch);
        self.positions.iter().map(key).eq(other.positions.iter().map(key))
    }

    fn partition_name(&self, id: PartitionId) -> Option<TopicPartition> {
        let topic = self.topic_names.get(&id.topic_id)?.clone();
        Some(TopicPartition { topic, partition: id.index })
    }
}
