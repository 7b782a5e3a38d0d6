//! Tests of the optional features and the command. Run them with `cargo test -p taffrail-cli`.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod addresses;
mod certificates;
mod cli;
mod cloud;
mod cluster_metrics;
mod debug_output;
mod events;
mod examples;
mod failing_voters;
mod first_start;
mod futures;
mod operations;
mod serialization;
#[path = "../../support/mod.rs"]
mod support;
mod tcp;
mod tiered_objects;
mod tls;
mod warnings;
mod wire;

mod readiness;
mod recovery;
mod scaling;
mod voters;
