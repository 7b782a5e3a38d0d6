//! The partition as a replica: its role, its high watermark, and appends of fetched batches.

pub(super) mod api;
pub(super) mod follower_append;
pub(super) mod high_watermark;
pub(super) mod history;
pub(super) mod role;
