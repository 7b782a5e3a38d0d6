//! Groups consecutive segments to be compacted into one, like Kafka's `groupSegmentsBySize`.
//!
//! A group grows while its log data and both indexes fit in one segment, and its last offset fits in an index entry
//! relative to the first base offset. Empty segments are exempt from the offset limit.
//!
//! Compaction normally shrinks the data. If recompression makes it outgrow one segment, the writer rolls another.

use crate::segment::SegmentConfig;
use crate::types::Offset;

/// Offset range and file sizes of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupCandidate {
    pub(super) base: Offset,
    /// Base offset of the next segment.
    pub(super) end: Offset,
    pub(super) bytes: u64,
    /// Sizes of the offset index and the time index.
    pub(super) index_bytes: [u64; 2],
}

/// Returns how many leading segments form a group: at least one, unless `segments` is empty.
pub(super) fn first_group_len(segments: &[GroupCandidate], config: &SegmentConfig) -> usize {
    let Some(first) = segments.first() else { return 0 };
    let mut bytes = 0_u64;
    let mut offset_index_bytes = 0_u64;
    let mut time_index_bytes = 0_u64;
    for (count, segment) in segments.iter().enumerate() {
        bytes += segment.bytes;
        let [offset_index_size, time_index_size] = segment.index_bytes;
        offset_index_bytes += offset_index_size;
        time_index_bytes += time_index_size;
        let last_offset = segment.end.0.saturating_sub(1);
        let offset_overflows =
            segment.bytes > 0 && last_offset.saturating_sub(first.base.0) > i32::MAX.unsigned_abs().into();
        let is_too_large = bytes > config.segment_bytes.into()
            || offset_index_bytes > config.segment_index_bytes.into()
            || time_index_bytes > config.segment_index_bytes.into();
        if count > 0 && (offset_overflows || is_too_large) {
            return count;
        }
    }
    segments.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PartitionConfig;

    fn candidates(sizes: &[u64]) -> Vec<GroupCandidate> {
        let candidate = |(index, bytes): (u64, &u64)| GroupCandidate {
            base: Offset(10 * index),
            end: Offset(10 * index + 10),
            bytes: *bytes,
            index_bytes: [8, 12],
        };
        (0..).zip(sizes).map(candidate).collect()
    }

    fn group_len(segments: &[GroupCandidate], segment_bytes: u32, index_bytes: u32) -> usize {
        let config = PartitionConfig::new().segment_bytes(segment_bytes).segment_index_bytes(index_bytes);
        first_group_len(segments, &SegmentConfig::from(&config))
    }

    #[test]
    fn group_is_limited_by_segment_size() {
        assert_eq!(group_len(&candidates(&[100, 100, 100, 100]), 300, 1000), 3, "exactly full");
        assert_eq!(group_len(&candidates(&[100, 100, 101, 100]), 300, 1000), 2);
        assert_eq!(group_len(&candidates(&[400, 1]), 300, 1000), 1, "an oversized segment forms its own group");
        assert_eq!(group_len(&candidates(&[0, 0, 300, 0, 0]), 300, 1000), 5);
        assert_eq!(group_len(&candidates(&[]), 300, 1000), 0);
    }

    #[test]
    fn group_is_limited_by_index_size() {
        assert_eq!(group_len(&candidates(&[1, 1, 1, 1]), 300, 36), 3, "three entries of 12 bytes");
        assert_eq!(group_len(&candidates(&[1, 1, 1, 1]), 300, 35), 2);
    }

    #[test]
    fn group_is_limited_by_relative_offset() {
        let second = |bytes, end| GroupCandidate { base: Offset(10), end: Offset(end), bytes, index_bytes: [0, 0] };
        let len_with = |segment| group_len(&[candidates(&[1])[0], segment], 300, 1000);
        assert_eq!(len_with(second(1, 1 << 31)), 2, "the last offset is 2^31 - 1");
        assert_eq!(len_with(second(1, (1 << 31) + 1)), 1);
        assert_eq!(len_with(second(0, (1 << 31) + 1)), 2, "an empty segment has no last offset");
    }
}
