//! The code that the group coordinator and the transaction coordinator share.

mod backlog;
#[cfg(feature = "wire")]
pub(crate) mod client_timeout;
pub(crate) mod context;
pub(crate) mod keep_alive;
pub(crate) mod runtime;
mod shard_append;
pub(crate) mod shard_driver;
pub(crate) mod shard_loader;
mod shard_source;
mod shard_writer;
mod standalone_syncer;
pub(crate) mod state_machine_runner;
pub(crate) mod sync_turns;
pub(crate) mod txn_marker;
