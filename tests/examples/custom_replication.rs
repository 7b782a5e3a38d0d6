//! Tests the `custom_replication` example.

use taffrail::testkit::replication_suite;

use crate::programs::custom_replication::{self, AllReplicas};
use crate::support::seeds;

#[test]
fn protocol_passes_the_conformance_suite() {
    replication_suite(seeds(), &|_context| Box::new(AllReplicas::default()));
}

#[test]
fn commits_wait_for_a_stopped_replica() {
    custom_replication::run().unwrap();
}
