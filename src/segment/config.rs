//! The settings of a segment.

use crate::config::PartitionConfig;

/// The subset of [`PartitionConfig`] that applies to a segment, with the same defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_field_names, reason = "the suffix is the unit")]
pub(crate) struct SegmentConfig {
    /// Maximum size of the segment in bytes before it rolls (Kafka: `segment.bytes`).
    pub(crate) segment_bytes: u32,
    /// Number of log bytes between index entries (Kafka: `index.interval.bytes`).
    pub(crate) index_interval_bytes: u32,
    /// Maximum size of an index in bytes before the segment rolls (Kafka: `segment.index.bytes`).
    pub(crate) segment_index_bytes: u32,
    /// Maximum decompressed size of one batch, in bytes.
    pub(crate) max_decompressed_bytes: usize,
}

impl Default for SegmentConfig {
    fn default() -> Self {
        Self::from(&PartitionConfig::new())
    }
}

impl From<&PartitionConfig> for SegmentConfig {
    fn from(config: &PartitionConfig) -> Self {
        Self {
            segment_bytes: config.effective_segment_bytes(),
            index_interval_bytes: config.index_interval_bytes,
            segment_index_bytes: config.segment_index_bytes,
            max_decompressed_bytes: config.max_decompressed_bytes,
        }
    }
}
