//! Manages the log directory and its partitions: opening, flushing, compaction, retention and disk space.

pub(crate) mod backup_dir;
pub(crate) mod base_components;
pub(crate) mod batch_file;
pub(crate) mod disk_reserve;
#[cfg_attr(not(feature = "tiering"), path = "eviction_disabled.rs")]
mod eviction;
pub(crate) mod flush_queue;
pub(crate) mod journal_replay;
pub(crate) mod local_topics;
pub(crate) mod log_cleaner;
pub(crate) mod log_dir;
pub(crate) mod log_manager;
pub(crate) mod maintenance;
pub(crate) mod metrics;
#[cfg(any(feature = "tiering", feature = "tools"))]
pub(crate) mod new_log;
pub(crate) mod removal_queue;
pub(crate) mod retention;
pub(crate) mod retention_holds;
pub(crate) mod retention_loss;
pub(crate) mod scrubber;
pub(crate) mod space_reclaimer;
pub(crate) mod store_checks;
#[cfg(feature = "tiering")]
mod tier_gauges;
pub(crate) mod topic_import;
pub(crate) mod writeback;
