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
//! - A cluster sends the markers to the partitions' leaders in the background. See [`ClusterTransactions`].

mod client;
mod context;
mod pending_markers;
mod request;
mod standalone;

pub(crate) use client::{ClusterTransactions, Coordinator, TransactionClient, expect_identity};
pub(crate) use request::TxnRequest;
pub(crate) use standalone::StandaloneCoordinator;
