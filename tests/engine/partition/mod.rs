//! An unmanaged partition: appends, reads, retention and truncation.

mod appends_during_roll;
mod appends_during_sync;
mod blocking_reads;
mod concurrent_reads;
mod decompression_limit;
mod deletion_failures;
mod directory_names;
mod epoch_assignment;
mod failed_operations;
mod fetch_lifetime;
mod follower_append;
mod invalid_input;
mod linked_segments;
mod lookups;
mod many_segments;
mod model;
mod offset_gaps;
mod preallocation;
mod read_races;
mod record_range;
mod reopen;
mod retention_callbacks;
mod size_retention;
mod sync_during_truncation;
mod truncation;
mod user_metadata;
mod wal_api;

#[cfg(feature = "slow-tests")]
mod exact_truncation;
