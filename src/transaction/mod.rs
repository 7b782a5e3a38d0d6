//! Transactions: their state machine, the coordinator that runs it, and the client that reaches the coordinator.
//!
//! ```text
//!  producer ─► client ─► mode ─► coordinator ─► context ─► state_machine
//!                                     └─► mode ─► marker_write ─► partition
//! ```
//!
//! A standalone log and a cluster node run the same coordinator. Its *mode*, a `TransactionMode`, carries requests to
//! it and markers from it: on the calling thread in a standalone log, and over the network in a cluster.

#[cfg(feature = "wire")]
pub(crate) mod admin;
pub(crate) mod client;
pub(crate) mod context;
pub(crate) mod coordinator;
pub(crate) mod held_leases;
pub(crate) mod marker_write;
pub(crate) mod request;
pub(crate) mod standalone;
pub(crate) mod state_machine;
mod verification;
