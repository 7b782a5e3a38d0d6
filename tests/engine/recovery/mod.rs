//! Recovery from crashes, I/O errors and corruption.

mod corrupt_headers;
mod corruption;
mod deleted_files;
mod embedded_batches;
mod failed_sync;
mod header_flips;
mod index_checkpoints;
mod invalid_log_start;
mod live_damage;
mod missing_files;
mod path_conflicts;
mod power_loss;
mod recovery_point;
mod scrubbing;
mod truncate_corruption;
mod unacknowledged_loss;
mod unreadable_blocks;
mod unrelated_files;
mod unsynced_tail;
mod unverified_deletion;

#[cfg(feature = "slow-tests")]
mod derived_state;
#[cfg(feature = "slow-tests")]
mod every_sync;
#[cfg(feature = "slow-tests")]
mod failing_open;
#[cfg(feature = "slow-tests")]
mod integrity;
#[cfg(feature = "slow-tests")]
mod io_errors;
#[cfg(feature = "slow-tests")]
mod journal;
#[cfg(feature = "slow-tests")]
mod metadata_corruption;
#[cfg(feature = "slow-tests")]
mod mixed_files;
#[cfg(feature = "slow-tests")]
mod observers;
#[cfg(feature = "slow-tests")]
mod page_cache;
#[cfg(feature = "slow-tests")]
mod restart_work;
#[cfg(feature = "slow-tests")]
mod restored_tail;
#[cfg(feature = "slow-tests")]
mod sparse_files;
#[cfg(feature = "slow-tests")]
mod verify;
