//! The write path: validating, appending, syncing and truncating.

pub(super) mod append;
#[cfg(feature = "log")]
pub(super) mod batch_limits;
pub(super) mod batch_split;
pub(super) mod condition;
pub(super) mod decompression_slots;
pub(super) mod durability_api;
mod file_syncer;
pub(super) mod flush_scheduler;
pub(super) mod flush_state;
pub(super) mod flusher;
pub(super) mod index_checkpointer;
pub(super) mod journal_state;
pub(super) mod local_log;
pub(super) mod log_validator;
pub(super) mod pending_sync;
pub(super) mod quota;
pub(super) mod roll;
pub(super) mod roll_state;
pub(super) mod segment_swap;
#[cfg(feature = "tiering")]
mod tier_writer;
pub(super) mod truncate;
pub(super) mod writer;
