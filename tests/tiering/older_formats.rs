//! The directories and buckets of builds from before the first release are refused, and left unchanged.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::tiering::{AttachMode, DirectoryStore, RestoreMode};
use taffrail::tools::KafkaExport;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{ErrorKind, Log, NodeId, Partition, Result, TopicConfig};
use tempfile::TempDir;

use crate::evidence::{TIMEOUT, keeping_half, uploaded};
use crate::fixture::{Fixture, TOPIC, append, tiered_topic};
use crate::support::platform::unpack;
use crate::support::repository;
use crate::support::trees::{copy_tree, snapshot_directory};

const OLDER_DIRECTORY: &str = "from before the first release";
const OLDER_OBJECT: &str = "the object has version 1, not 2";
const NODE: NodeId = NodeId(1);

fn older(name: &str) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    unpack(repository().join(format!("tests/data/older-format/{name}.tar.gz")), &root);
    root
}

#[track_caller]
fn assert_refused<T>(result: Result<T>, reason: &str) {
    let Err(error) = result else { panic!("the older format was accepted") };
    assert!(error.to_string().contains(reason), "{error}");
    assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
}

fn cluster() -> ClusterConfig {
    ClusterConfig::new("fixture", [NODE])
}

/// A restore from a backup, and a backup of a closed log, start by opening it read-only.
fn assert_log_is_refused(path: &Path) {
    let before = snapshot_directory(path);
    let other = tempfile::tempdir().unwrap();
    assert_refused(Log::open(path), OLDER_DIRECTORY);
    assert_refused(Log::open_read_only(path), OLDER_DIRECTORY);
    assert_refused(Verifier::new(path).verify(), OLDER_DIRECTORY);
    assert_refused(Verifier::new(path).repair(RepairMode::Write), OLDER_DIRECTORY);
    assert_refused(KafkaExport::new(path, &other).run(), OLDER_DIRECTORY);
    assert_refused(Log::builder(&other).disk_reserve_bytes(0).open().unwrap().backup(path), OLDER_DIRECTORY);
    assert_refused(Log::builder(path).plan_recovery("new", &[NODE]), OLDER_DIRECTORY);

    let reason = if path.join("__taffrail_metadata-0").exists() { OLDER_DIRECTORY } else { "no standalone log" };
    assert_refused(Log::builder(path).convert_to_cluster(NODE, &cluster()), reason);
    let reason = if path.join("backup.taffrail").exists() { "standalone log" } else { OLDER_DIRECTORY };
    assert_refused(Log::builder(path).format(NODE, &cluster()), reason);
    assert_refused(Log::builder(path).cluster(NODE, cluster(), InProcessNetwork::new().join(NODE)).open(), reason);
    assert!(snapshot_directory(path) == before);
}

#[test]
fn logs_nodes_and_backups_are_refused() {
    for name in ["log", "tiered-log", "node", "backup"] {
        println!("{name}");
        let root = older(name);
        assert_log_is_refused(root.path());
        fs::remove_dir_all(root.path().join("__taffrail_metadata-0")).unwrap();
        assert_log_is_refused(root.path());
    }
}

#[test]
fn node_without_partitions_is_refused() {
    let root = tempfile::tempdir().unwrap();
    fs::copy(older("node").path().join("node.taffrail"), root.path().join("node.taffrail")).unwrap();
    assert_log_is_refused(root.path());
}

#[test]
fn partitions_are_refused() {
    for (name, partition) in [("partition", "wal"), ("log", "orders-0")] {
        let root = older(name);
        let before = snapshot_directory(root.path());
        let path = root.path().join(partition);
        assert_refused(Partition::builder(&path).open(), OLDER_DIRECTORY);
        assert_refused(Verifier::new(&path).verify(), OLDER_DIRECTORY);
        assert_refused(Verifier::new(&path).repair(RepairMode::Write), OLDER_DIRECTORY);
        assert!(snapshot_directory(root.path()) == before);
    }
}

#[test]
fn partition_that_was_copied_into_a_current_log_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let open = || Log::builder(&root).disk_reserve_bytes(0).open();
    let log = open().unwrap();
    log.create_topic("other", TopicConfig::new()).unwrap();
    log.close().unwrap();
    let path = root.path().join("orders-0");
    copy_tree(&older("log").path().join("orders-0"), &path);
    let before = snapshot_directory(&path);
    let error = open().and_then(|log| log.partition(("orders", 0))).unwrap_err();
    assert!(error.to_string().contains(OLDER_DIRECTORY), "{error}");
    assert_refused(Verifier::new(&root).repair(RepairMode::Write), OLDER_DIRECTORY);
    assert!(snapshot_directory(&path) == before);
}

#[test]
fn bucket_is_refused() {
    let root = older("bucket");
    let store = Arc::new(DirectoryStore::open(&root).unwrap());
    let before = snapshot_directory(root.path());
    let builder = |fixture: &Fixture| fixture.builder("/log").object_store(store.clone());
    for mode in [RestoreMode::TakeOver, RestoreMode::Rehearsal, RestoreMode::ReadReplica] {
        assert_refused(builder(&Fixture::new()).restore(mode), OLDER_OBJECT);
        assert_refused(builder(&Fixture::new()).restore_partial(mode), OLDER_OBJECT);
    }
    let first_upload = builder(&Fixture::new()).open().and_then(|log| {
        log.create_topic(TOPIC, tiered_topic())?;
        append(&log, 0..1);
        log.upload(TIMEOUT)
    });
    assert_refused(first_upload, OLDER_OBJECT);

    let (fixture, log) = uploaded(keeping_half());
    log.close().unwrap();
    assert_refused(builder(&fixture).open().and_then(|log| log.attach_store(AttachMode::Write)), OLDER_OBJECT);
    let verifier = Verifier::new("/log").storage(fixture.storage.clone()).object_store(store.clone());
    assert_refused(verifier.verify(), OLDER_OBJECT);
    assert!(snapshot_directory(root.path()) == before);
}
