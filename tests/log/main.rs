//! Tests of `Log` and its clients: topics, producers, readers, consumer groups, transactions and backups.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod admin;
mod background;
mod backup;
mod backup_order;
mod consumer;
mod conventions;
mod defaults;
mod error_messages;
mod footprint;
mod idle;
mod journal_erasure;
mod naive_application;
mod own_timestamps;
mod producer;
mod read_only;
mod reader;
mod remote_clients;
mod settings;
mod time;
mod transactions;

#[cfg(feature = "slow-tests")]
mod hangs;
#[cfg(feature = "slow-tests")]
mod histories;
#[cfg(feature = "slow-tests")]
mod large_records;
#[cfg(feature = "slow-tests")]
mod offset_expiry;
#[cfg(feature = "slow-tests")]
mod panics;
#[cfg(feature = "slow-tests")]
mod reading_writes_nothing;
#[cfg(feature = "slow-tests")]
mod short_runs;
#[cfg(feature = "slow-tests")]
mod waiting;
