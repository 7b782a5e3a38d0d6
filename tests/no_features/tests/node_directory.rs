//! Tests how a build without the `cluster` feature treats the directory of a node in a cluster.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use taffrail::{Log, TopicConfig};

#[test]
fn opening_a_cluster_node_names_the_feature_and_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("data");
    let log = Log::builder(&directory).disk_reserve_bytes(0).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log.close().unwrap();
    // This build cannot format a node, whose directory is recognized by this file.
    fs::write(directory.join("node.taffrail"), "state").unwrap();
    let before = read_tree(root.path());

    let error = Log::open(&directory).unwrap_err();
    assert!(error.to_string().contains("feature `cluster`"), "{error}");
    assert_eq!(read_tree(root.path()), before);
}

#[test]
fn backup_is_refused_and_stays_unchanged() {
    let root = tempfile::tempdir().unwrap();
    // A restore would create a lock file and remove the staged file.
    for name in ["backup.taffrail", "backup-unfinished.taffrail", "backup-0.staged"] {
        fs::write(root.path().join(name), "").unwrap();
    }
    let before = read_tree(root.path());

    let error = Log::open(root.path()).unwrap_err();
    assert!(error.to_string().contains("it is a backup"), "{error}");
    assert_eq!(read_tree(root.path()), before);
}

/// Returns the content of every file below `directory`, and `None` for every subdirectory.
fn read_tree(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut tree = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            tree.extend(read_tree(&path));
            tree.insert(path, None);
        } else {
            let content = fs::read(&path).unwrap();
            tree.insert(path, Some(content));
        }
    }
    tree
}
