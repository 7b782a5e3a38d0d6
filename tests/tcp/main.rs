//! Tests of `TcpTransport`, with and without mutual TLS.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod certificates;
mod connections;
#[cfg(feature = "slow-tests")]
mod copies;
mod first_start;
mod lost_disk;
mod tls;
