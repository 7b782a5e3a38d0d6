//! The producer, partitioning and producer state.

mod appender;
mod batches;
mod buffer_memory;
mod callbacks;
mod config;
mod failures;
mod fixture;
mod model;
mod partitioning;
mod records;
mod shutdown;
mod snapshots;
mod timeouts;
mod topics;
