//! Tests of `Log` and its clients: topics, producers, readers, consumer groups, transactions and backups.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod admin;
mod background;
mod backup;
mod consumer;
mod conventions;
mod error_messages;
mod footprint;
mod hangs;
mod histories;
mod idle;
mod large_records;
mod naive_application;
mod producer;
mod read_only;
mod reader;
mod reading_writes_nothing;
mod settings;
mod short_runs;
mod time;
mod transactions;
mod waiting;
