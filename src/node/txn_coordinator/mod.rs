//! Runs the transaction coordinator's shards, and routes producers' requests to them.
//!
//! Both kinds of log use the state machine in [`crate::txn`]. They differ in how a transaction's markers are written:
//!
//! - `standalone` writes and syncs them on the producer's thread, with `context` and `pending_markers`. It sees every
//!   partition and shard, so it can also end hanging transactions.
//! - `cluster` sends them to the partitions' leaders in the background, through `marker_channel`. After an unclean
//!   election, `hanging` replaces the markers that were lost.

mod client;
mod cluster;
mod context;
mod hanging;
mod marker_channel;
mod pending_markers;
mod request;
mod standalone;

pub(crate) use client::TransactionClient;
pub(super) use client::expect_identity;
pub(super) use cluster::ClusterCoordinator;
pub(super) use request::TxnRequest;
#[cfg(all(test, not(loom)))]
pub(super) use standalone::StandaloneCoordinator;
