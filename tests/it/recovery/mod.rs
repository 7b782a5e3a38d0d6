//! Recovery from crashes, I/O errors and corruption.

mod corrupt_headers;
mod corruption;
mod deleted_files;
mod embedded_batches;
mod failed_sync;
mod failing_open;
mod header_flips;
mod integrity;
mod invalid_log_start;
mod io_errors;
mod journal;
mod metadata_corruption;
mod missing_files;
mod mixed_files;
mod page_cache;
mod path_conflicts;
mod power_loss;
mod recovery_point;
mod scrubbing;
mod sparse_files;
mod truncate_corruption;
mod unacknowledged_loss;
mod unreadable_blocks;
mod unrelated_files;
mod unsynced_tail;
mod verify;
