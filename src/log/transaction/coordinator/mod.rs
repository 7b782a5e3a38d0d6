//! Runs the transaction coordinator's shards, and routes producers' requests to them.
//!
//! A *shard* is the coordinator state for one partition of `__transaction_state`.
//!
//! A standalone log and a cluster node both use the state machine in [`crate::log::transaction::state_machine`]. They differ in how a transaction's
//! markers are written:
//!
//! - The `standalone` module writes and syncs the markers on the producer's thread. It sees every partition and shard,
//!   so it can also end *hanging* transactions, which are open in a partition although no shard would end them. The
//!   `context` module pairs each shard with its unfinished marker writes, which `pending_markers` performs.
//! - The `cluster` module sends the markers to the partitions' leaders in the background, through `marker_channel`.
//!   After an unclean election, the `hanging` module replaces the markers that were lost.

mod client;
mod cluster;
mod context;
mod hanging;
mod marker_channel;
mod pending_markers;
mod request;
mod standalone;

pub(crate) use client::TransactionClient;
pub(crate) use client::expect_identity;
pub(crate) use cluster::ClusterCoordinator;
pub(crate) use request::TxnRequest;
#[cfg(all(test, not(loom)))]
pub(crate) use standalone::StandaloneCoordinator;
