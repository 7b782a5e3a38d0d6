//! Checks taffrail's encodings against the `kafka-protocol` crate.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod assignments;
mod batches;
#[path = "../../../support/counts.rs"]
mod counts;
mod messages;
