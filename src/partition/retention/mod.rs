//! Deletes the oldest segments, and advances the log start offset.

pub(super) mod append_times;
pub(super) mod clock_monitor;
pub(super) mod manager;
pub(super) mod pending_deletes;
mod period_behind;
pub(super) mod pins;
pub(super) mod rules;
#[cfg(feature = "tiering")]
mod tiered;
