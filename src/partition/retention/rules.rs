//! Decides which of the oldest segments to delete. Performs no I/O.
//!
//! The rules apply in the order of Kafka's `UnifiedLog.deleteOldSegments`: log start offset, `retention.bytes`, then
//! `retention.ms`. Only segments entirely below the high watermark are eligible. If the active segment is to be deleted
//! too, the caller rolls first.
//!
//! Two mechanisms delay deletion. A [`RetentionPin`](crate::partition::RetentionPin) protects records unconditionally. A
//! [`GroupHold`] protects a segment that consumer groups have not finished reading, as long as that segment and all
//! later segments fit within a size limit.

use std::time::Duration;

use crate::config::PartitionConfig;
use crate::partition::published::LogSegments;
use crate::types::Offset;

/// The reason a segment was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DeletionReason {
    /// The segment was entirely below the log start offset.
    BelowLogStart,
    /// The log exceeded `retention.bytes`.
    Size,
    /// The segment's last record was appended more than `retention.ms` ago.
    Age,
    /// The application selected it in [`Partition::delete_segments_while`](crate::Partition::delete_segments_while).
    Manual,
    /// The segment was deleted by size or age before a group had read it, because the size limit of
    /// [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) was exceeded.
    HoldExceeded,
    /// The log exceeded its [`DiskQuota`](crate::config::DiskQuota).
    Quota,
}

/// A segment that was deleted from the start of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DeletedSegment {
    /// The segment's base offset.
    pub base_offset: Offset,
    /// The exclusive end of its offset range.
    pub end_offset: Offset,
    /// Its size in bytes, excluding indexes.
    pub bytes: u64,
    /// The reason it was deleted.
    pub reason: DeletionReason,
}

impl DeletedSegment {
    /// Returns whether the segment was deleted before a group in `hold_for_groups` had finished reading it.
    pub(crate) fn is_unread(&self) -> bool {
        self.reason == DeletionReason::HoldExceeded
    }
}

/// The offsets and size of a segment, such as a candidate for
/// [`Partition::delete_segments_while`](crate::Partition::delete_segments_while).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct SegmentSummary {
    /// The segment's base offset.
    pub base_offset: Offset,
    /// The exclusive end of its offset range.
    pub end_offset: Offset,
    /// Its size in bytes, excluding indexes.
    pub bytes: u64,
}

/// One reason per segment to delete, starting with the oldest.
pub(crate) type DeletionPlan = Vec<DeletionReason>;

/// The size and age limits in effect. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetentionPolicy {
    pub(crate) max_bytes: Option<u64>,
    pub(crate) max_age: Option<Duration>,
}

impl From<&PartitionConfig> for RetentionPolicy {
    fn from(config: &PartitionConfig) -> Self {
        if !config.cleanup_policy.deletes() {
            return Self::default();
        }
        Self { max_bytes: config.retention.bytes, max_age: config.retention.age }
    }
}

/// Whether a run of retention applies the age limit. The size limits always apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgeLimit {
    Apply,
    Ignore,
}

/// The progress in one partition of the consumer groups that retention waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupProgress<'a> {
    /// The groups that `committed` was computed from. If they differ from the configured groups, the whole log counts
    /// as unread.
    pub(crate) groups: &'a [String],
    /// `None` if any group's offset is missing or unknown.
    pub(crate) committed: Option<CommittedBounds>,
}

/// The lowest and the highest of several groups' committed offsets in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommittedBounds {
    pub(crate) lowest: Offset,
    pub(crate) highest: Offset,
}

/// Protects up to `max_bytes` of unread records from retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupHold {
    pub(crate) first_unread: Offset,
    pub(crate) max_bytes: u64,
}

impl GroupHold {
    /// Returns the hold that `config` requires, if any. A committed offset above the high watermark is invalid and
    /// counts as unknown.
    pub(crate) fn from_config(
        config: &PartitionConfig,
        progress: Option<GroupProgress<'_>>,
        high_watermark: Offset,
    ) -> Option<Self> {
        let retention = &config.retention;
        if retention.held_groups.is_empty() {
            return None;
        }
        let first_unread = if let Some(progress) = progress
            && progress.groups == retention.held_groups
            && let Some(committed) = progress.committed
            && committed.highest <= high_watermark
        {
            committed.lowest
        } else {
            Offset::ZERO
        };
        Some(Self { first_unread, max_bytes: retention.max_held_bytes })
    }

    /// Returns the first unread offset in the newest segments that fit within the size limit together.
    pub(crate) fn first_held_offset(self, view: &LogSegments) -> Offset {
        let mut remaining_bytes = view.size_bytes();
        for (base_offset, bytes) in view.segments.sizes() {
            if remaining_bytes <= self.max_bytes {
                return base_offset.max(self.first_unread);
            }
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
        }
        Offset::MAX
    }
}

/// The offsets that constrain deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeletionLimits {
    pub(crate) log_start: Offset,
    pub(crate) high_watermark: Offset,
    /// The lowest offset protected by a retention pin.
    pub(crate) pinned: Option<Offset>,
    pub(crate) group_hold: Option<GroupHold>,
}

impl DeletionLimits {
    fn can_delete(self, segment: &SegmentSummary) -> bool {
        let is_pinned = self.pinned.is_some_and(|pinned| pinned < segment.end_offset);
        segment.end_offset <= self.high_watermark && !is_pinned
    }
}

/// Returns the leading segments that `limits` allow to be deleted. `segments` must end with the active one.
pub(crate) fn deletable(
    segments: impl ExactSizeIterator<Item = SegmentSummary>,
    limits: DeletionLimits,
) -> impl Iterator<Item = SegmentSummary> {
    let count = segments.len();
    segments.enumerate().map_while(move |(index, segment)| {
        let is_empty_active = index + 1 == count && segment.bytes == 0;
        if !is_empty_active && limits.can_delete(&segment) { Some(segment) } else { None }
    })
}

/// Selects the segments to delete. `total_bytes` is the size of all of `segments`. `age_below` returns the age of
/// the last record below an offset.
///
/// Suppose that the log has four segments of 100 bytes, and that `retention.bytes` is 250. Only the first is deleted,
/// because deleting the second would leave 200 bytes. If a group has not read the first, and the hold allows 400 bytes
/// or more, nothing is deleted.
pub(crate) fn plan(
    segments: impl ExactSizeIterator<Item = SegmentSummary>,
    total_bytes: u64,
    policy: RetentionPolicy,
    limits: DeletionLimits,
    age_below: impl Fn(Offset) -> Duration,
) -> DeletionPlan {
    let mut plan = DeletionPlan::new();
    let mut remaining_bytes = total_bytes;
    for segment in deletable(segments, limits) {
        // Deleting by size never takes the log below `retention.bytes`.
        let is_surplus = policy.max_bytes.is_some_and(|max| remaining_bytes >= max.saturating_add(segment.bytes));
        let mut reason = if segment.end_offset <= limits.log_start {
            DeletionReason::BelowLogStart
        } else if is_surplus {
            DeletionReason::Size
        } else if policy.max_age.is_some_and(|max_age| age_below(segment.end_offset) > max_age) {
            DeletionReason::Age
        } else {
            break;
        };
        if let Some(group_hold) = limits.group_hold
            && group_hold.first_unread < segment.end_offset
            && reason != DeletionReason::BelowLogStart
        {
            if remaining_bytes <= group_hold.max_bytes {
                break;
            }
            reason = DeletionReason::HoldExceeded;
        }
        remaining_bytes -= segment.bytes;
        plan.push(reason);
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segments(sizes: &[u64]) -> Vec<SegmentSummary> {
        let base_offset = |index: usize| Offset(10 * index as u64);
        let summary = |(index, bytes): (usize, &u64)| SegmentSummary {
            base_offset: base_offset(index),
            end_offset: base_offset(index + 1),
            bytes: *bytes,
        };
        sizes.iter().enumerate().map(summary).collect()
    }

    /// Plans at the time 1000, for segments whose last records were appended at `append_times`.
    fn plan(
        segments: &[SegmentSummary],
        policy: RetentionPolicy,
        limits: DeletionLimits,
        append_times: &[u64],
    ) -> DeletionPlan {
        let total_bytes = segments.iter().map(|segment| segment.bytes).sum();
        let age_below = |end| {
            let index = segments.iter().position(|segment| segment.end_offset == end).unwrap();
            Duration::from_millis(1000_u64.saturating_sub(append_times[index]))
        };
        super::plan(segments.iter().copied(), total_bytes, policy, limits, age_below)
    }

    fn limits(high_watermark: u64) -> DeletionLimits {
        DeletionLimits { log_start: Offset(0), high_watermark: Offset(high_watermark), pinned: None, group_hold: None }
    }

    fn plan_with_hold(retention_bytes: u64, from: u64, max_bytes: u64) -> DeletionPlan {
        let limits =
            DeletionLimits { group_hold: Some(GroupHold { first_unread: Offset(from), max_bytes }), ..limits(50) };
        let policy = RetentionPolicy { max_bytes: Some(retention_bytes), max_age: None };
        plan(&segments(&[100; 5]), policy, limits, &[])
    }

    fn deleted_by_size(bytes: u64, limits: DeletionLimits) -> usize {
        let policy = RetentionPolicy { max_bytes: Some(bytes), max_age: None };
        plan(&segments(&[100; 5]), policy, limits, &[]).len()
    }

    fn deleted_by_age(append_times: &[u64], limits: DeletionLimits) -> usize {
        let policy = RetentionPolicy { max_bytes: None, max_age: Some(Duration::from_millis(100)) };
        let segments = segments(&vec![100; append_times.len()]);
        plan(&segments, policy, limits, append_times).len()
    }

    #[test]
    fn deletes_oldest_segments_by_size_and_age() {
        assert_eq!(deleted_by_size(250, limits(50)), 2);
        assert_eq!(deleted_by_size(250, limits(15)), 1);
        assert_eq!(deleted_by_size(0, limits(50)), 5);
        assert_eq!(deleted_by_age(&[10, 999_999, 10], limits(50)), 1);
    }

    #[test]
    fn limits_apply_at_exact_boundaries() {
        assert_eq!(deleted_by_age(&[899, 900, 1000], limits(30)), 1, "a segment exactly at the age limit is retained");
        assert_eq!(deleted_by_size(500, limits(50)), 0);
        assert_eq!(deleted_by_size(400, limits(50)), 1);
        assert_eq!(deleted_by_size(401, limits(50)), 0);
    }

    #[test]
    fn size_and_age_limits_combine() {
        let policy = RetentionPolicy { max_bytes: Some(250), max_age: Some(Duration::from_millis(100)) };
        let plan = plan(&segments(&[100; 5]), policy, limits(50), &[10, 10, 10, 1000, 1000]);
        assert_eq!(plan, [DeletionReason::Size, DeletionReason::Size, DeletionReason::Age]);
    }

    #[test]
    fn pinned_segments_are_retained() {
        let pinned = |offset| DeletionLimits { pinned: Some(Offset(offset)), ..limits(50) };
        assert_eq!(deleted_by_size(0, pinned(20)), 2);
        assert_eq!(deleted_by_size(0, pinned(19)), 1);
        assert_eq!(deleted_by_age(&[0; 5], pinned(0)), 0);
    }

    /// Uses five segments of 100 bytes and ten offsets. Without a hold, a 100-byte limit deletes four.
    #[test]
    fn unread_segments_are_retained_up_to_limit() {
        use DeletionReason::{HoldExceeded, Size};
        assert_eq!(plan_with_hold(100, 20, 300), [Size, Size], "consumed segments are deleted and 300 bytes are held");
        assert_eq!(plan_with_hold(100, 19, 400), [Size], "a segment with one unread record is retained");
        assert_eq!(plan_with_hold(100, 20, 299), [Size, Size, HoldExceeded], "one byte over the hold limit");
        assert_eq!(plan_with_hold(100, 0, 500), [], "exactly at the hold limit");
        assert_eq!(plan_with_hold(100, 0, 250), [HoldExceeded; 3], "deletes until the rest fits the hold limit");
        assert_eq!(plan_with_hold(300, 0, 0), [HoldExceeded; 2], "never deletes more than retention requires");
        assert_eq!(plan_with_hold(100, 50, 0), [Size; 4], "everything has been consumed");
    }

    #[test]
    fn log_start_offset_overrides_group_hold() {
        let group_hold = Some(GroupHold { first_unread: Offset(0), max_bytes: 1000 });
        let limits = DeletionLimits { log_start: Offset(20), group_hold, ..limits(50) };
        let plan = plan(&segments(&[100; 5]), RetentionPolicy { max_bytes: Some(0), max_age: None }, limits, &[]);
        assert_eq!(plan, [DeletionReason::BelowLogStart; 2]);
    }

    #[test]
    fn unknown_group_progress_holds_whole_log() {
        let retention = crate::config::Retention::forever().hold_for_groups(["a", "b"], 7);
        let config = PartitionConfig::new().retention(retention.clone());
        let hold_for = |config, progress| {
            GroupHold::from_config(config, progress, Offset(30))
                .map(|group_hold| (group_hold.first_unread.0, group_hold.max_bytes))
        };
        let groups = retention.get_held_groups();
        let bounds = |offset| CommittedBounds { lowest: Offset(offset), highest: Offset(offset) };
        let progress = |groups, offset: Option<u64>| Some(GroupProgress { groups, committed: offset.map(bounds) });
        assert_eq!(hold_for(&config, progress(groups, Some(20))), Some((20, 7)));
        assert_eq!(hold_for(&config, progress(groups, Some(30))), Some((30, 7)));
        assert_eq!(hold_for(&config, progress(groups, Some(31))), Some((0, 7)), "offset above the high watermark");
        assert_eq!(hold_for(&config, progress(groups, None)), Some((0, 7)));
        assert_eq!(hold_for(&config, None), Some((0, 7)));
        let other_groups = ["a".to_owned()];
        assert_eq!(
            hold_for(&config, progress(&other_groups, Some(20))),
            Some((0, 7)),
            "the progress of group b is unknown"
        );
        assert_eq!(hold_for(&PartitionConfig::new(), progress(&other_groups, Some(20))), None);
    }

    #[test]
    fn empty_active_segment_is_retained() {
        let policy = RetentionPolicy { max_bytes: Some(0), max_age: None };
        let plan = plan(&segments(&[100, 0]), policy, limits(50), &[]);
        assert_eq!(plan.len(), 1);
    }
}
