//! Finds the few committed offsets of a partition whose alerts can change next.
//!
//! A lag monitor does not examine the offset of every idle group in every check. It *probes* a few: it asks the leader
//! for their lag, and updates their alerts.
//!
//! Retention reaches the lowest offset first, and a truncation the highest. Among the offsets that have the same alert,
//! it is therefore enough to probe the lowest and the highest. For example, if three groups without an alert are at
//! offsets 10, 50 and 90, and neither 10 nor 90 needs an alert, then 50 needs none either.

use std::sync::Arc;

use super::alert_tracker::AlertState;
use crate::types::Offset;
use crate::util::collections::SortedSet;

/// For each alert that has changed, the next check probes this many more offsets at each end. If the alerts of 500
/// offsets change at once, four checks find them all, because they probe up to 1, 9, 73 and 585 offsets.
const PROBES_PER_CHANGE: usize = 8;

/// A committed offset and its group.
type Entry = (Offset, Arc<str>);

/// The committed offsets of one partition, in order and by their active alert.
#[derive(Debug, Default)]
pub(super) struct OffsetRanking {
    healthy: SortedSet<Entry>,
    near_limit: SortedSet<Entry>,
    invalid: SortedSet<Entry>,
    /// The number of alerts that have changed since the last call to `take_probes`.
    change_count: usize,
}

impl OffsetRanking {
    const fn entries(&mut self, alert: Option<AlertState>) -> Option<&mut SortedSet<Entry>> {
        match alert {
            None => Some(&mut self.healthy),
            Some(AlertState::NearLimit) => Some(&mut self.near_limit),
            Some(AlertState::InvalidOffset) => Some(&mut self.invalid),
            // This alert lasts until the group commits another offset, so there is no need to probe it.
            Some(AlertState::UnreadDeleted) => None,
        }
    }

    pub(super) fn insert(&mut self, group: &Arc<str>, offset: Offset, alert: Option<AlertState>) {
        if let Some(entries) = self.entries(alert) {
            entries.insert((offset, Arc::clone(group)));
        }
    }

    pub(super) fn remove(&mut self, group: &Arc<str>, offset: Offset, alert: Option<AlertState>) {
        if let Some(entries) = self.entries(alert) {
            entries.remove(&(offset, Arc::clone(group)));
        }
    }

    pub(super) fn change_alert(
        &mut self,
        group: &Arc<str>,
        offset: Offset,
        from: Option<AlertState>,
        to: Option<AlertState>,
    ) {
        self.remove(group, offset, from);
        self.insert(group, offset, to);
        self.change_count += 1;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.healthy.is_empty() && self.near_limit.is_empty() && self.invalid.is_empty()
    }

    /// Returns the groups whose offsets to check now, from among those for which `is_candidate` returns `true`.
    pub(super) fn take_probes(&mut self, is_candidate: impl Fn(&str) -> bool) -> SortedSet<&Arc<str>> {
        let count = 1 + PROBES_PER_CHANGE * std::mem::take(&mut self.change_count);
        let mut probes = SortedSet::new();
        for entries in [&self.healthy, &self.near_limit, &self.invalid] {
            let mut groups = entries.iter().map(|(_, group)| group).filter(|group| is_candidate(group));
            probes.extend(groups.by_ref().take(count));
            probes.extend(groups.rev().take(count));
        }
        probes
    }
}
