//! Tests of several nodes, on `support::cluster::TestCluster`.

mod controller;
mod network;
mod producer;
mod replication;
