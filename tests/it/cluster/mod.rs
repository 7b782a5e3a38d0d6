//! Tests of several nodes, on `support::cluster::TestCluster`.

mod network;
