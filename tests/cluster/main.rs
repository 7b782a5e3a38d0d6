//! Tests of several nodes, on `support::cluster::TestCluster`.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod appender;
mod blocking_transport;
#[cfg(feature = "raft")]
mod closing;
mod controller;
mod conversion;
mod default_replicas;
#[cfg(debug_assertions)]
mod disk_waits;
mod failing_disks;
#[cfg(feature = "raft")]
mod failover;
mod fetching;
mod follower_fetch;
mod foreign_nodes;
mod groups;
mod isolation;
mod lag;
mod large_topics;
mod leader_balance;
mod links;
mod liveness;
mod network;
mod pauses;
mod pins;
mod producer;
mod reassignment;
mod repair;
mod replication;
mod scrubbing;
mod slow_disks;
#[cfg(feature = "raft")]
mod starting;
#[cfg(feature = "wire")]
mod stranded_leaders;
mod test_cluster;
mod topic_id;
mod transactions;
mod trust;
mod unclean;
mod waiting_callers;
