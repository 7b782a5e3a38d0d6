//! Integration tests, by subject. They share one process; tests that need their own are in `tests/integration/process`.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../../support/mod.rs"]
mod support;

mod admin;
mod background;
mod backup;
mod cluster;
mod compaction;
mod consumer;
mod conventions;
mod disk_full;
mod error_messages;
mod footprint;
mod hangs;
mod histories;
mod idle;
mod kafka_compat;
mod large_records;
mod naive_application;
mod partition;
mod producer;
mod read_only;
mod reader;
mod reading_writes_nothing;
mod record;
mod recovery;
mod segment;
mod settings;
mod short_runs;
mod storage;
mod sync_counts;
mod time;
mod transactions;
mod waiting;
