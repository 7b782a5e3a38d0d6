//! Tests of the example programs.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod command_line;
mod custom_replication;
mod exactly_once;
mod fan_out;
mod kafka_segment;
mod latest_state;
mod programs;
mod quickstart;
mod tokio_transport;
mod worker_pool;
