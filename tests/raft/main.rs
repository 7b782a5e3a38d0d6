//! Tests of clusters whose metadata quorum has several voters.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod copies;
mod examples;
mod failing_voters;
mod growth;
mod operations;
mod readiness;
mod recovery;
mod scaling;
mod voters;
