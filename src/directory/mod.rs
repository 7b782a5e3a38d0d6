//! Manages the log directory and the partitions in it.
//!
//! | Modules | Job |
//! |---|---|
//! | `log_dir`, `log_manager` | lock the directory; create, open and delete its partitions |
//! | `base_components`, `journal_replay`, `topic_import`, `batch_file` | the steps and results of opening it |
//! | `local_topics`, `replica`, `leader` | find a partition's leader and its local replica |
//! | `log_cleaner`, `scrubber`, `writeback` | compact, verify and write back segments in the background |
//! | `space` | reserve and free disk space |
//! | `tier`, `store_checks` | connect the partitions to an object store |
//! | `metrics`, `tier_gauges`, `retention_loss` | report statistics, and unread records that were deleted |
//! | `backup_dir`, `new_log` | write the directory of a backup, an import or a restore |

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
