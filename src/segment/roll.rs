//! Decides when to roll a new segment, following Kafka's `LogSegment.shouldRoll`.

use std::time::Duration;

use super::config::SegmentConfig;
use super::index::sparse_index::relative_offset;
use crate::types::{Offset, Timestamp};

/// Describes a pending append, for deciding whether to roll the segment first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RollParams {
    /// The size of the append in bytes.
    pub(crate) bytes: u64,
    /// The largest timestamp in the append.
    pub(crate) max_timestamp: Option<Timestamp>,
    /// The last offset in the append.
    pub(crate) last_offset: Offset,
}

/// The reason for rolling a new segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RollReason {
    /// The segment would exceed `segment_bytes` (Kafka: `segment.bytes`).
    Size,
    /// The append is more than `max_segment_age` newer than the segment's first batch (Kafka: `segment.ms`).
    Age,
    /// The offset index is full.
    OffsetIndexFull,
    /// The time index is full, except for the entry reserved for sealing the segment.
    TimeIndexFull,
    /// The last offset of the append does not fit in an index entry, which stores 31 bits relative to the base offset.
    OffsetRange,
}

/// The state of the active segment before an append.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentState {
    pub(super) base_offset: Offset,
    pub(super) size: u64,
    /// The max timestamp of the first batch.
    pub(super) first_timestamp: Option<Timestamp>,
    pub(super) created: Timestamp,
    pub(super) offset_entries: usize,
    pub(super) time_entries: usize,
}

/// Returns the reason to roll before the append, if any.
#[inline]
pub(super) fn roll_reason(
    segment: &SegmentState,
    params: &RollParams,
    config: &SegmentConfig,
    max_age: Option<Duration>,
    now: Timestamp,
) -> Option<RollReason> {
    const OFFSET_ENTRY_BYTES: u32 = 8;
    const TIME_ENTRY_BYTES: u32 = 12;

    let has_batches = segment.size > 0;
    if has_batches && segment.size + params.bytes > u64::from(config.segment_bytes) {
        return Some(RollReason::Size);
    }
    if has_batches && is_too_old(segment, params, max_age, now) {
        return Some(RollReason::Age);
    }
    let max_offset_entries = (config.segment_index_bytes / OFFSET_ENTRY_BYTES) as usize;
    if segment.offset_entries >= max_offset_entries {
        return Some(RollReason::OffsetIndexFull);
    }
    // One time index entry is reserved for sealing the segment.
    let max_time_entries = (config.segment_index_bytes / TIME_ENTRY_BYTES) as usize;
    if segment.time_entries >= max_time_entries.saturating_sub(1) {
        return Some(RollReason::TimeIndexFull);
    }
    let fits_in_index = relative_offset(params.last_offset, segment.base_offset).is_some();
    if !fits_in_index {
        return Some(RollReason::OffsetRange);
    }
    None
}

/// Measures the age by record timestamps, or by the wall clock if the first batch has no timestamp.
fn is_too_old(segment: &SegmentState, params: &RollParams, max_age: Option<Duration>, now: Timestamp) -> bool {
    let Some(max_age) = max_age else { return false };
    let age_ms = match segment.first_timestamp {
        Some(first) => Timestamp::to_i64(params.max_timestamp).saturating_sub(first.0),
        None => now.0.saturating_sub(segment.created.0),
    };
    i128::from(age_ms) > i128::try_from(max_age.as_millis()).unwrap_or(i128::MAX)
}

#[cfg(test)]
mod tests {
    use super::{Duration, Offset, RollParams, RollReason, SegmentConfig, SegmentState, Timestamp, roll_reason};

    const CONFIG: SegmentConfig = SegmentConfig {
        segment_bytes: 1000,
        index_interval_bytes: 4096,
        segment_index_bytes: 80,
        max_decompressed_bytes: 1 << 20,
    };
    const SEGMENT: SegmentState = SegmentState {
        base_offset: Offset(10),
        size: 900,
        first_timestamp: Some(Timestamp(1000)),
        created: Timestamp(5000),
        offset_entries: 0,
        time_entries: 0,
    };
    const PARAMS: RollParams = RollParams { bytes: 100, max_timestamp: Some(Timestamp(1000)), last_offset: Offset(20) };

    fn reason(segment: SegmentState, params: RollParams, now: i64) -> Option<RollReason> {
        roll_reason(&segment, &params, &CONFIG, Some(Duration::from_millis(10)), Timestamp(now))
    }

    #[test]
    fn rolls_by_size_and_record_time() {
        assert_eq!(reason(SEGMENT, RollParams { bytes: 101, ..PARAMS }, 0), Some(RollReason::Size));
        assert_eq!(reason(SEGMENT, PARAMS, 0), None);
        let with_timestamp = |timestamp| RollParams { max_timestamp: Some(Timestamp(timestamp)), ..PARAMS };
        assert_eq!(reason(SEGMENT, with_timestamp(1010), i64::MAX), None);
        assert_eq!(reason(SEGMENT, with_timestamp(1011), 0), Some(RollReason::Age));
        assert_eq!(reason(SEGMENT, with_timestamp(500), 0), None);
        let no_timestamp = SegmentState { first_timestamp: None, ..SEGMENT };
        assert_eq!(reason(no_timestamp, with_timestamp(9000), 5010), None);
        assert_eq!(reason(no_timestamp, with_timestamp(500), 5011), Some(RollReason::Age));
    }

    #[test]
    fn empty_segment_rolls_only_on_offset_overflow() {
        let empty = SegmentState { size: 0, first_timestamp: None, ..SEGMENT };
        assert_eq!(reason(empty, RollParams { bytes: 5000, ..PARAMS }, i64::MAX), None);
        let with_last_offset = |last| RollParams { last_offset: Offset(last), ..PARAMS };
        assert_eq!(reason(empty, with_last_offset(10 + u64::from(i32::MAX.unsigned_abs())), 0), None);
        assert_eq!(
            reason(empty, with_last_offset(11 + u64::from(i32::MAX.unsigned_abs())), 0),
            Some(RollReason::OffsetRange)
        );
        assert_eq!(reason(SEGMENT, with_last_offset(9), 0), Some(RollReason::OffsetRange));
    }

    /// An 80-byte index holds 10 offset entries or 6 time entries. One time entry is reserved for sealing.
    #[test]
    fn rolls_when_index_is_full() {
        assert_eq!(reason(SegmentState { offset_entries: 9, ..SEGMENT }, PARAMS, 0), None);
        assert_eq!(
            reason(SegmentState { offset_entries: 10, ..SEGMENT }, PARAMS, 0),
            Some(RollReason::OffsetIndexFull)
        );
        assert_eq!(reason(SegmentState { time_entries: 4, ..SEGMENT }, PARAMS, 0), None);
        assert_eq!(reason(SegmentState { time_entries: 5, ..SEGMENT }, PARAMS, 0), Some(RollReason::TimeIndexFull));
    }
}
