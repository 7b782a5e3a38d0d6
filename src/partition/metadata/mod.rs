//! A partition's directory, and the small files that describe its segments.

pub(super) mod dir_files;
pub(super) mod epoch_checkpoint;
pub(super) mod file_names;
pub(super) mod flags;
pub(super) mod inventory;
pub(crate) mod leader_epochs;
pub(super) mod legacy_check;
pub(super) mod offset_checkpoints;
pub(super) mod partition_checkpoints;
pub(super) mod partition_dir;
pub(super) mod store;
pub(super) mod sync_failed_marker;
pub(super) mod synced_marker;
pub(super) mod timestamp_cache;
pub(super) mod topic_id;
pub(super) mod user_metadata;
