//! Selects the range to compact, like Kafka's `LogCleanerManager.cleanableOffsets`.
//!
//! ```text
//! log start      first dirty          first uncleanable        log end
//!     |    clean     |   dirty, cleanable   |   dirty, uncleanable   |
//! ```
//!
//! The uncleanable range starts at the first segment that is active, extends past the last stable offset, or has a
//! record younger than `min.compaction.lag.ms`. A *retention pin*, which Kafka does not have, protects the records from a
//! given offset onwards. That offset limits the range in the same way as the last stable offset.

use std::time::Duration;

use crate::config::{PartitionConfig, Ratio};
use crate::types::Offset;

/// Base offset and size of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentSize {
    pub(super) base: Offset,
    pub(super) bytes: u64,
}

/// The settings that determine when to compact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CompactionPolicy {
    pub(super) min_dirty_ratio: Ratio,
    pub(super) min_lag: Duration,
    pub(super) max_lag: Duration,
}

impl From<&PartitionConfig> for CompactionPolicy {
    fn from(config: &PartitionConfig) -> Self {
        Self {
            min_dirty_ratio: config.min_cleanable_dirty_ratio,
            min_lag: config.min_compaction_lag,
            max_lag: config.effective_max_compaction_lag(),
        }
    }
}

/// The offsets that bound the cleanable range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CleanerOffsets {
    pub(super) log_start: Offset,
    /// The cleaner checkpoint.
    pub(super) cleaned_offset: Option<Offset>,
    pub(super) last_stable: Offset,
    /// The lowest offset protected by a retention pin.
    pub(super) pinned: Option<Offset>,
}

/// The part of the log that can be compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CleanableRange {
    /// The first offset that has not been compacted.
    pub(super) first_dirty: Offset,
    /// Base offset of the first segment that must not be compacted. Can be below `first_dirty`, for example if clean
    /// records are pinned.
    pub(super) first_uncleanable: Offset,
    pub(super) clean_bytes: u64,
    /// Size of the cleanable dirty segments. As in Kafka, a partly dirty segment also counts towards `clean_bytes`.
    pub(super) dirty_bytes: u64,
    /// Whether the minimum dirty ratio or the maximum compaction lag is exceeded, or a round has left work undone.
    pub(super) needs_compaction: bool,
}

impl CleanableRange {
    /// Returns whether compacting this range would rewrite all clean segments. A retention pin can prevent that.
    pub(super) fn includes_clean_segments(&self) -> bool {
        self.first_dirty <= self.first_uncleanable
    }

    /// Returns the ratio as `(dirty bytes, total bytes)`.
    pub(super) fn dirty_ratio(&self) -> (u64, u64) {
        (self.dirty_bytes, self.dirty_bytes + self.clean_bytes)
    }
}

/// Computes the cleanable range. `segments` lists all segments, ending with the active one. `age_below` returns the age
/// of the last record below an offset.
pub(super) fn select(
    segments: &[SegmentSize],
    state: CleanerOffsets,
    policy: CompactionPolicy,
    age_below: &dyn Fn(Offset) -> Duration,
) -> CleanableRange {
    let Some((active, sealed)) = segments.split_last() else { return CleanableRange::empty(state.log_start) };
    let first_dirty = match state.cleaned_offset {
        Some(cleaned) if (state.log_start..=active.base).contains(&cleaned) => cleaned,
        _ => state.log_start,
    };
    let start_index = segments.partition_point(|segment| segment.base <= first_dirty).saturating_sub(1);
    let first_protected = match state.pinned {
        Some(pinned) => pinned.min(state.last_stable),
        None => state.last_stable,
    };
    let end_index = first_uncleanable_index(sealed, active.base, start_index, first_protected, policy, age_below);
    let first_uncleanable = sealed.get(end_index).map_or(active.base, |segment| segment.base);
    let mut clean_bytes = 0;
    for segment in sealed {
        if segment.base >= first_dirty {
            break;
        }
        clean_bytes += segment.bytes;
    }
    let dirty = sealed.get(start_index..end_index).unwrap_or_default();
    let mut selection = CleanableRange {
        first_dirty,
        first_uncleanable,
        clean_bytes,
        dirty_bytes: dirty.iter().map(|segment| segment.bytes).sum(),
        needs_compaction: false,
    };
    if first_uncleanable > first_dirty {
        let (dirty_bytes, total_bytes) = selection.dirty_ratio();
        // Only a round whose offset map filled up leaves the checkpoint inside a segment.
        let is_partly_compacted =
            first_dirty > state.log_start && dirty.first().is_some_and(|segment| segment.base < first_dirty);
        let age_of_first_dirty = || age_below(first_dirty.plus(1));
        selection.needs_compaction = is_partly_compacted
            || policy.min_dirty_ratio.is_exceeded_by(dirty_bytes, total_bytes)
            || age_of_first_dirty() >= policy.max_lag;
    }
    selection
}

impl CleanableRange {
    const fn empty(offset: Offset) -> Self {
        Self { first_dirty: offset, first_uncleanable: offset, clean_bytes: 0, dirty_bytes: 0, needs_compaction: false }
    }
}

/// Returns the index of the first segment that must not be compacted.
fn first_uncleanable_index(
    sealed: &[SegmentSize],
    active_base: Offset,
    start_index: usize,
    first_protected: Offset,
    policy: CompactionPolicy,
    age_below: &dyn Fn(Offset) -> Duration,
) -> usize {
    let next_base = |index: usize| sealed.get(index + 1).map_or(active_base, |segment| segment.base);
    let end_index = (0..sealed.len()).find(|index| next_base(*index) > first_protected).unwrap_or(sealed.len());
    if policy.min_lag.is_zero() {
        return end_index;
    }
    (start_index..end_index).find(|index| age_below(next_base(*index)) < policy.min_lag).unwrap_or(end_index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: CompactionPolicy =
        CompactionPolicy { min_dirty_ratio: Ratio::new(0.5), min_lag: Duration::ZERO, max_lag: Duration::MAX };

    /// Returns five segments of 100 bytes and 10 offsets each. The last one is active.
    fn segments() -> Vec<SegmentSize> {
        (0..5).map(|index| SegmentSize { base: Offset(10 * index), bytes: 100 }).collect()
    }

    fn state(cleaned: Option<u64>, last_stable: u64) -> CleanerOffsets {
        CleanerOffsets {
            log_start: Offset(0),
            cleaned_offset: cleaned.map(Offset),
            last_stable: Offset(last_stable),
            pinned: None,
        }
    }

    /// Returns `(first_dirty, first_uncleanable, clean_bytes, dirty_bytes, needs_compaction)` for the test segments.
    fn select_at(state: CleanerOffsets, policy: CompactionPolicy, now: u64) -> (u64, u64, u64, u64, bool) {
        // The record at offset `n` was appended at the time `100 * n`.
        let age_below = |end: Offset| Duration::from_millis(now.saturating_sub(100 * (end.0 - 1)));
        let range = select(&segments(), state, policy, &age_below);
        (range.first_dirty.0, range.first_uncleanable.0, range.clean_bytes, range.dirty_bytes, range.needs_compaction)
    }

    #[test]
    fn all_sealed_segments_start_dirty() {
        assert_eq!(select_at(state(None, 50), POLICY, 0), (0, 40, 0, 400, true));
    }

    #[test]
    fn dirty_ratio_must_exceed_minimum() {
        assert_eq!(select_at(state(Some(20), 50), POLICY, 0), (20, 40, 200, 200, false), "exactly half");
        assert_eq!(select_at(state(Some(10), 50), POLICY, 0), (10, 40, 100, 300, true));
        let zero_ratio = CompactionPolicy { min_dirty_ratio: Ratio::new(0.0), ..POLICY };
        assert_eq!(select_at(state(Some(30), 50), zero_ratio, 0), (30, 40, 300, 100, true));
        assert_eq!(select_at(state(Some(40), 50), zero_ratio, 0), (40, 40, 400, 0, false), "nothing is dirty");
    }

    #[test]
    fn last_stable_offset_and_pins_limit_range() {
        assert_eq!(select_at(state(None, 39), POLICY, 0).1, 30);
        assert_eq!(select_at(state(None, 40), POLICY, 0).1, 40);
        assert_eq!(select_at(state(None, 5), POLICY, 0), (0, 0, 0, 0, false));
        let pinned = CleanerOffsets { pinned: Some(Offset(25)), ..state(None, 50) };
        assert_eq!(select_at(pinned, POLICY, 0).1, 20);
        let advanced_start = CleanerOffsets { log_start: Offset(5), ..state(None, 7) };
        assert_eq!(
            select_at(advanced_start, POLICY, 0),
            (5, 0, 100, 0, false),
            "the first segment contains the last stable offset"
        );
    }

    #[test]
    fn min_lag_limits_range() {
        let policy = CompactionPolicy { min_lag: Duration::from_millis(500), ..POLICY };
        assert_eq!(select_at(state(None, 50), policy, 2400).1, 20, "segment 1 is just old enough, segment 2 is not");
        assert_eq!(select_at(state(None, 50), policy, 2399).1, 10);
        assert_eq!(select_at(state(None, 50), policy, 0), (0, 0, 0, 0, false));
    }

    #[test]
    fn max_lag_overrides_dirty_ratio() {
        let policy = CompactionPolicy { min_dirty_ratio: Ratio::new(1.0), max_lag: Duration::from_secs(10), ..POLICY };
        assert!(
            !select_at(state(Some(20), 50), policy, 11_999).4,
            "the first record of segment 2 is almost old enough"
        );
        assert!(select_at(state(Some(20), 50), policy, 12_000).4);
        assert!(!select_at(state(Some(40), 50), policy, 1_000_000).4, "an empty range never needs compaction");
    }

    #[test]
    fn out_of_range_checkpoint_is_ignored() {
        assert_eq!(select_at(state(Some(41), 50), POLICY, 0).0, 0);
        let advanced_start = CleanerOffsets { log_start: Offset(15), ..state(Some(12), 50) };
        assert_eq!(
            select_at(advanced_start, POLICY, 0),
            (15, 40, 200, 300, true),
            "segment 1 counts as both clean and dirty"
        );
    }

    #[test]
    fn partial_compaction_resumes_mid_segment() {
        assert_eq!(select_at(state(Some(25), 50), POLICY, 0), (25, 40, 300, 200, true));
        assert_eq!(
            select_at(state(Some(35), 50), CompactionPolicy { min_dirty_ratio: Ratio::new(0.1), ..POLICY }, 0),
            (35, 40, 400, 100, true)
        );
    }
}
