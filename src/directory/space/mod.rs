//! Keeps disk space in reserve, and frees space when the log is short of it.

pub(crate) mod disk_reserve;
#[cfg_attr(not(feature = "tiering"), path = "eviction_disabled.rs")]
mod eviction;
pub(crate) mod removal_queue;
pub(crate) mod space_reclaimer;
