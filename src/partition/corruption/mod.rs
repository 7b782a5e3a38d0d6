//! Tracks, acknowledges and repairs corruption in an open partition.

pub(super) mod api;
pub(super) mod findings;
pub(super) mod findings_store;
mod lost_markers;
mod reserved_tail;
#[cfg(feature = "log")]
pub(super) mod scrub;
pub(super) mod segment_repair;
pub(super) mod tracker;
