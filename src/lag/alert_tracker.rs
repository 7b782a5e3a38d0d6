//! Raises each alert once per state change rather than on every check. Performs no I/O.
//!
//! The *margin* is the configured warning threshold (`RetentionMargin`): a group with less headroom than that is inside
//! the margin.
//!
//! `NearRetentionLimit` is raised only when a group enters the margin in a partition that has no active alert.
//! `UnreadRecordsDeleted` and `InvalidOffset` are raised whenever their condition begins, even if another alert is
//! active. No alert is raised when a condition ends.
//!
//! Retention deletes whole segments, so the headroom changes in steps and a group that is catching up may cross the
//! margin repeatedly. To avoid flapping, the alert clears only when the headroom exceeds the margin by 25%.

use super::{LagAlert, PartitionLag};

/// The active alert for one group and partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AlertState {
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

impl AlertState {
    /// Returns the alert that is active for `lag`, or `None` if the partition is healthy.
    fn next(previous: Option<Self>, lag: &PartitionLag, zone: MarginZone) -> Option<Self> {
        if lag.lost.is_some() {
            return Some(Self::UnreadDeleted);
        }
        if lag.invalid_offset.is_some() {
            return Some(Self::InvalidOffset);
        }
        let has_committed = lag.committed.is_some();
        let is_near_limit = match zone {
            MarginZone::Inside => true,
            MarginZone::Hysteresis => previous == Some(Self::NearLimit),
            MarginZone::Outside => false,
        };
        if has_committed && is_near_limit { Some(Self::NearLimit) } else { None }
    }
}

/// The alert state of one group in one partition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AlertTracker {
    state: Option<AlertState>,
}

impl AlertTracker {
    /// Returns the active alert, or `None` if the partition is healthy.
    pub(super) const fn state(self) -> Option<AlertState> {
        self.state
    }

    /// Updates the partition's state and returns an alert if the change calls for one.
    ///
    /// A partition without a committed offset never alerts, because the monitor cannot know where the consumer will
    /// start reading.
    pub(super) fn update(&mut self, group: &str, lag: &PartitionLag, zone: MarginZone) -> Option<LagAlert> {
        let previous = self.state;
        self.state = AlertState::next(previous, lag, zone);
        let state = self.state?;
        if previous == Some(state) {
            return None;
        }

        let group = group.to_owned();
        let partition = lag.partition.clone();
        match state {
            // The group is recovering from a more serious alert.
            AlertState::NearLimit if previous.is_some() => None,
            AlertState::NearLimit => {
                let time_to_deletion = lag.time_to_deletion.unwrap_or_default();
                Some(LagAlert::NearRetentionLimit { group, partition, time_to_deletion, lag: Box::new(lag.clone()) })
            }
            AlertState::UnreadDeleted => {
                let lost = lag.lost.clone()?;
                Some(LagAlert::UnreadRecordsDeleted { group, partition, lost })
            }
            AlertState::InvalidOffset => {
                let committed = lag.committed?;
                let reason = lag.invalid_offset?;
                Some(LagAlert::InvalidOffset { group, partition, committed, reason })
            }
        }
    }
}
