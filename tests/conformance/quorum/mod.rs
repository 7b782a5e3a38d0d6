//! Two suites for the private trait `MetadataQuorum`, and the tests that run them on its implementations.

#[cfg(feature = "raft")]
mod multi_voter;
#[cfg(feature = "raft")]
mod raft;
mod single_node;
mod single_voter;
#[cfg(feature = "raft")]
mod slow_elections;
