//! Manages the log directory and its partitions: opening, flushing, compaction, retention and disk space.

pub(crate) mod backup_dir;
pub(crate) mod base_components;
pub(crate) mod batch_file;
pub(crate) mod journal_replay;
pub(crate) mod leader;
pub(crate) mod local_topics;
pub(crate) mod log_cleaner;
pub(crate) mod log_dir;
pub(crate) mod log_manager;
pub(crate) mod metrics;
#[cfg(any(feature = "tiering", feature = "tools"))]
pub(crate) mod new_log;
pub(crate) mod replica;
pub(crate) mod retention_loss;
pub(crate) mod scrubber;
pub(crate) mod space;
pub(crate) mod store_checks;
#[cfg_attr(not(feature = "tiering"), path = "tier/disabled.rs")]
pub(crate) mod tier;
#[cfg(feature = "tiering")]
mod tier_gauges;
pub(crate) mod topic_import;
pub(crate) mod writeback;
