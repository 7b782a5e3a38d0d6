//! Partitioning and producer state.

mod model;
mod partitioning;
mod snapshots;
