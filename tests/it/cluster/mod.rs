//! Tests of several nodes, on `support::cluster::TestCluster`.

mod controller;
mod fetching;
mod groups;
mod lag;
mod network;
mod producer;
mod reassignment;
mod replication;
mod transactions;
