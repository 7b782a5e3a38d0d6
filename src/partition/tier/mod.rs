//! A partition's side of tiered storage.
//!
//! A *tier* is the set of objects that a topic has uploaded to the bucket. Each partition has a *manifest* there, an
//! object that lists its data objects. The *tiered offset* is the end of the listed records. An *eviction* removes
//! uploaded segments from the disk, so the *local log start offset* can be above the log start offset.

mod contradiction;
pub(super) mod download;
mod download_state;
pub(super) mod evidence;
pub(super) mod faults;
pub(super) mod file;
pub(super) mod recovery;
pub(super) mod remote_chunk;
pub(super) mod remote_read;
pub(super) mod remote_spans;
pub(super) mod restore;
pub(super) mod state;
pub(super) mod stats;
pub(super) mod tiered_log;
pub(super) mod upload;
