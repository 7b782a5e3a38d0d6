//! Log segments: a `.log` file and its indexes, with one writer and many concurrent readers.
//!
//! - [`Segment`] is the writer's handle. It appends, preallocates, seals, truncates and recovers.
//! - [`SegmentReader`] is shared by readers. It reads batches and searches by offset or timestamp.
//! - [`OffsetIndex`] and [`TimeIndex`] are sparse indexes that can be rebuilt from the `.log`.
//! - [`TxnIndex`] lists aborted transactions.
//!
//! # Invariants
//!
//! - The `.log` is the source of truth. Index entries are verified against the batch headers that they point to.
//! - Every batch returned by a read has been validated.
//! - The file of an active segment can be longer than its data, because of preallocation.

mod append_only_vec;
mod compaction;
mod files;
mod index;
mod index_check;
mod index_table;
mod indexer;
mod inspect;
mod offset_index;
mod read;
mod read_batches;
mod reader;
mod recover;
mod roll;
mod scan;
mod time_index;
mod timestamps;
mod truncate;
mod txn_index;
mod txn_index_writer;
mod validator;
mod writer;

pub use offset_index::{IndexEntry, OffsetIndex};
pub use read::{ReadBounds, SegmentBatches};
pub use reader::SegmentReader;
pub use recover::{InvalidTail, RecoveryChecks, RecoveryMode, RecoveryOptions, SegmentCorruption, SegmentRecovery};
pub use roll::{RollParams, RollReason};
pub use time_index::{TimeIndex, TimeIndexEntry};
pub use txn_index::{AbortedTransaction, TxnIndex};
pub use writer::Segment;

use crate::config::PartitionConfig;

/// The subset of [`PartitionConfig`] that applies to a segment, with the same defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentConfig {
    /// Maximum size of the segment in bytes before it rolls (Kafka: `segment.bytes`).
    pub segment_bytes: u32,
    /// Number of log bytes between index entries (Kafka: `index.interval.bytes`).
    pub index_interval_bytes: u32,
    /// Maximum size of an index in bytes before the segment rolls (Kafka: `segment.index.bytes`).
    pub segment_index_bytes: u32,
    /// Maximum decompressed size of one batch, in bytes.
    pub max_decompressed_bytes: usize,
}

impl Default for SegmentConfig {
    fn default() -> Self {
        Self::from(&PartitionConfig::new())
    }
}

impl From<&PartitionConfig> for SegmentConfig {
    fn from(config: &PartitionConfig) -> Self {
        Self {
            segment_bytes: config.segment_bytes,
            index_interval_bytes: config.index_interval_bytes,
            segment_index_bytes: config.segment_index_bytes,
            max_decompressed_bytes: config.max_decompressed_bytes,
        }
    }
}
