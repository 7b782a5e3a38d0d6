//! Tests of the storage engine: record batches, segments, partitions, compaction and recovery.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod compaction;
mod kafka_compat;
mod partition;
mod record;
mod recovery;
mod segment;

#[cfg(feature = "slow-tests")]
mod disk_full;
#[cfg(feature = "slow-tests")]
mod storage;
#[cfg(feature = "slow-tests")]
mod sync_counts;
