//! The code that the group coordinator and the transaction coordinator share.

mod backlog;
#[cfg(feature = "wire")]
pub(crate) mod client_timeout;
pub(crate) mod keep_alive;
pub(crate) mod runtime;
mod shard_append;
pub(crate) mod shard_driver;
pub(crate) mod shard_loader;
pub(crate) mod state_machine_runner;
pub(crate) mod txn_marker;
