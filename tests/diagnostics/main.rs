//! Tests of the metrics and the `tracing` events that the library reports.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod client_metrics;
mod cluster_metrics;
mod debug_output;
#[cfg(feature = "slow-tests")]
mod deploys;
mod events;
mod recorder;
mod waits;
mod warnings;
