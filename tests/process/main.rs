//! Tests that start processes, or that measure or change process-wide state.
//!
//! A test that depends on process-wide state must run inside [`support::child::isolated`].
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod batch_memory;
mod beside_writer;
mod cluster;
mod compaction_memory;
mod compatibility;
mod directory_lock;
#[cfg(target_os = "linux")]
mod failed_syncs;
mod file_storage;
#[cfg(unix)]
mod fork;
mod growth;
mod heap;
mod idle_memory;
mod isolation;
#[cfg(target_os = "linux")]
mod kept_bytes;
mod kill_journal;
mod kill_log;
mod kill_partition;
mod many_partitions;
#[cfg(target_os = "linux")]
mod mapped_writes;
#[cfg(target_os = "linux")]
mod mounts;
mod readme;
#[cfg(target_os = "linux")]
mod resource_limits;
mod shortage;
mod verify_memory;
mod working_directory;
