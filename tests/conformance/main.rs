//! Runs the `testkit` conformance suites against the built-in implementations.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod quorum;
mod replication;
mod storage;
mod transport;
