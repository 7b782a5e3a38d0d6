//! Raises each alert once per state change rather than on every check. Performs no I/O.
//!
//! A group's *headroom* is the retention left before its next unread record can be deleted. The *margin* is the
//! configured warning threshold (`RetentionMargin`): a group with less headroom than that is inside the margin.
//!
//! `NearRetentionLimit` is raised only when a group enters the margin in a partition that has no active alert.
//! `UnreadRecordsDeleted` and `InvalidOffset` are raised whenever their condition begins, even if another alert is
//! active. Recovery raises no alert.
//!
//! Retention deletes whole segments, so the headroom changes in steps and a group that is catching up may cross the
//! margin repeatedly. To avoid flapping, the alert clears only when the headroom exceeds the margin by 25%.

use std::collections::{BTreeMap, BTreeSet};

use super::{LagAlert, PartitionLag};
use crate::types::TopicPartition;

/// The active alert for one group and partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AlertState {
    NearLimit,
    UnreadDeleted,
    InvalidOffset,
}

/// The location of a committed offset relative to the retention margin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MarginZone {
    Inside,
    /// Outside the margin, but within 1.25 times the margin. An active `NearRetentionLimit` alert stays active.
    Hysteresis,
    Outside,
}

type GroupPartition = (String, TopicPartition);

/// The active alerts. Healthy partitions have no entry.
#[derive(Debug, Default)]
pub(super) struct AlertTracker {
    states: BTreeMap<GroupPartition, AlertState>,
}

impl AlertTracker {
    /// Updates the partition's state and returns an alert if the change calls for one.
    ///
    /// A partition without a committed offset never alerts, because the monitor cannot know where the consumer will
    /// start reading.
    pub(super) fn update(&mut self, group: &str, lag: &PartitionLag, zone: MarginZone) -> Option<LagAlert> {
        let key = (group.to_owned(), lag.partition.clone());
        let previous = self.states.get(&key).copied();
        let state = match &lag.lost {
            Some(_) => Some(AlertState::UnreadDeleted),
            None if lag.invalid_offset.is_some() => Some(AlertState::InvalidOffset),
            None if lag.committed.is_none() => None,
            None => match zone {
                MarginZone::Inside => Some(AlertState::NearLimit),
                MarginZone::Hysteresis => previous.filter(|previous| *previous == AlertState::NearLimit),
                MarginZone::Outside => None,
            },
        };
        match state {
            Some(state) => self.states.insert(key, state),
            None => self.states.remove(&key),
        };
        let (group, partition) = (group.to_owned(), lag.partition.clone());
        match (state, previous) {
            (Some(AlertState::NearLimit), None) => {
                let (time_to_deletion, lag) = (lag.time_to_deletion.unwrap_or_default(), Box::new(lag.clone()));
                Some(LagAlert::NearRetentionLimit { group, partition, time_to_deletion, lag })
            }
            (Some(AlertState::UnreadDeleted), None | Some(AlertState::NearLimit | AlertState::InvalidOffset)) => {
                lag.lost.clone().map(|lost| LagAlert::UnreadRecordsDeleted { group, partition, lost })
            }
            (Some(AlertState::InvalidOffset), None | Some(AlertState::NearLimit | AlertState::UnreadDeleted)) => {
                let (committed, reason) = lag.committed.zip(lag.invalid_offset)?;
                Some(LagAlert::InvalidOffset { group, partition, committed, reason })
            }
            _ => None,
        }
    }

    /// Drops the state of `group` for all partitions not in `partitions`.
    pub(super) fn retain_partitions(&mut self, group: &str, partitions: &BTreeSet<TopicPartition>) {
        self.states.retain(|(entry_group, partition), _| entry_group != group || partitions.contains(partition));
    }

    /// Drops the state of all groups not in `groups`.
    pub(super) fn retain_groups(&mut self, groups: &BTreeSet<String>) {
        self.states.retain(|(group, _), _| groups.contains(group));
    }
}
