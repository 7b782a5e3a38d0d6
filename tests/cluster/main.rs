//! Tests of several nodes, on `support::cluster::TestCluster`.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod controller;
mod groups;
mod panics;
mod producer;
mod replication;
mod test_cluster;

#[cfg(feature = "slow-tests")]
mod appender;
#[cfg(feature = "slow-tests")]
mod blocking_transport;
#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod client_only;
#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod closing;
#[cfg(feature = "slow-tests")]
mod compaction;
#[cfg(feature = "slow-tests")]
mod conversion;
#[cfg(feature = "slow-tests")]
mod default_replicas;
#[cfg(all(feature = "slow-tests", debug_assertions))]
mod disk_waits;
#[cfg(feature = "slow-tests")]
mod failing_disks;
#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod failover;
#[cfg(feature = "slow-tests")]
mod fetching;
#[cfg(feature = "slow-tests")]
mod follower_fetch;
#[cfg(feature = "slow-tests")]
mod foreign_nodes;
#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod formatting;
#[cfg(feature = "slow-tests")]
mod isolation;
#[cfg(feature = "slow-tests")]
mod lag;
#[cfg(feature = "slow-tests")]
mod large_topics;
#[cfg(feature = "slow-tests")]
mod leader_balance;
#[cfg(feature = "slow-tests")]
mod links;
#[cfg(feature = "slow-tests")]
mod liveness;
#[cfg(feature = "slow-tests")]
mod load;
#[cfg(feature = "slow-tests")]
mod network;
mod newer_metadata;
#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod outages;
#[cfg(feature = "slow-tests")]
mod pauses;
#[cfg(feature = "slow-tests")]
mod pins;
#[cfg(feature = "slow-tests")]
mod reassignment;
#[cfg(feature = "slow-tests")]
mod repair;
#[cfg(feature = "slow-tests")]
mod running_resets;
#[cfg(feature = "slow-tests")]
mod scrubbing;
#[cfg(feature = "slow-tests")]
mod slow_disks;
#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod starting;
#[cfg(all(feature = "slow-tests", feature = "wire"))]
mod stranded_leaders;
#[cfg(feature = "slow-tests")]
mod topic_id;
#[cfg(feature = "slow-tests")]
mod traffic;
#[cfg(feature = "slow-tests")]
mod transactions;
#[cfg(feature = "slow-tests")]
mod trust;
#[cfg(feature = "slow-tests")]
mod unclean;
#[cfg(feature = "slow-tests")]
mod waiting_callers;
