//! A partition's side of tiered storage.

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
