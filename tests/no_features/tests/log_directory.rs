//! Tests how a build without the `log` feature treats the directory of a log.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::fs;

use taffrail::{Partition, PartitionConfig};

#[test]
fn opening_a_whole_log_names_the_feature_and_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let log = root.path().join("data");
    fs::create_dir_all(log.join("__taffrail_metadata-0")).unwrap();

    let error = Partition::open(&log, PartitionConfig::default()).unwrap_err();
    assert!(error.to_string().contains("feature `log`"), "{error}");
    assert_eq!(fs::read_dir(&log).unwrap().count(), 1);
    assert_eq!(fs::read_dir(&root).unwrap().count(), 1);
}
