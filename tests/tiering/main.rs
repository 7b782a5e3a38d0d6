//! Tests of tiered storage that need no server.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod attach;
mod catalog;
mod cluster;
mod committed_offsets;
mod downloads;
mod evidence;
#[cfg(unix)]
mod file_modes;
mod fixture;
mod full_disk;
#[cfg(feature = "wire")] // `testkit::fuzzing` needs it
mod fuzzing;
mod isolation;
mod log_start;
mod older_formats;
mod panics;
mod probe;
mod progress;
mod read_replicas;
mod reads;
mod restore;
mod retention;
mod stores;
mod tools;
#[cfg(unix)]
mod untrusted_stores;
mod uploads;
mod wrong_answers;
