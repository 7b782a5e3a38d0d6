//! Runs the conformance suite on `CloudStore`, and checks its `Debug` output.
//!
//! The library enables no cloud provider. The command does, so `src/cli/tests/cloud_providers` tests their clients.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::sync::Arc;

use object_store::memory::InMemory;
use object_store::prefix::PrefixStore;
use taffrail::testkit::object_store_suite;
use taffrail::tiering::CloudStore;

#[test]
fn conforms() {
    object_store_suite(&|| Arc::new(CloudStore::new(Arc::new(PrefixStore::new(InMemory::new(), "a/b"))).unwrap()));
}

#[test]
fn debug_output_has_no_credentials() {
    let store = CloudStore::new(Arc::new(InMemory::new())).unwrap().name("s3://ann:hunter2@logs/orders?token=hunter2");
    assert_eq!(format!("{store:?}"), r#"CloudStore { name: "s3://logs/orders", .. }"#);
}
