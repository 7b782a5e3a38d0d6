//! Tests that start processes, or that measure or change process-wide state.
//!
//! A test that depends on process-wide state must run inside [`support::child::isolated`].
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod compatibility;
mod directory_lock;
mod isolation;
mod kill_journal;
mod kill_log;
mod kill_partition;
mod readme;
mod working_directory;

#[cfg(feature = "slow-tests")]
mod abandoned_groups;
#[cfg(feature = "slow-tests")]
mod batch_memory;
#[cfg(feature = "slow-tests")]
mod beside_writer;
#[cfg(feature = "slow-tests")]
mod callback_memory;
#[cfg(feature = "slow-tests")]
mod cluster;
#[cfg(feature = "slow-tests")]
mod compaction_memory;
#[cfg(all(feature = "slow-tests", target_os = "linux"))]
mod failed_syncs;
#[cfg(feature = "slow-tests")]
mod file_storage;
#[cfg(all(feature = "slow-tests", unix))]
mod fork;
#[cfg(feature = "slow-tests")]
mod growth;
#[cfg(feature = "slow-tests")]
mod heap;
#[cfg(feature = "slow-tests")]
mod idle_memory;
#[cfg(all(feature = "slow-tests", target_os = "linux"))]
mod kept_bytes;
#[cfg(feature = "slow-tests")]
mod many_partitions;
#[cfg(all(feature = "slow-tests", target_os = "linux"))]
mod mapped_writes;
#[cfg(all(feature = "slow-tests", target_os = "linux"))]
mod mounts;
#[cfg(feature = "slow-tests")]
mod old_node;
#[cfg(all(feature = "slow-tests", target_os = "linux"))]
mod old_process;
#[cfg(all(feature = "slow-tests", target_os = "linux"))]
mod resource_limits;
#[cfg(feature = "slow-tests")]
mod shortage;
#[cfg(feature = "slow-tests")]
mod verify_memory;
