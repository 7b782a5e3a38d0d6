//! Deleting a partition removes its own files, and keeps links and the files of other programs.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::storage::{Fault, FileStorage, MemoryStorage, Storage};
use taffrail::tools::verify::Verifier;
use taffrail::types::NodeId;
use taffrail::{Log, Offset, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::on_disk::{names, open_with_topic, send, values};
use crate::support::platform::symlink;
use crate::support::{WATCHDOG, wait_until};

const FOREIGN_NAMES: [&str; 4] = ["00000000000000000000.log.bak", "@eaDir", "lost+found", "notes.txt"];

fn add_foreign_files(storage: &dyn Storage, directory: &Path) {
    for name in ["@eaDir", "lost+found"] {
        storage.create_directory(&directory.join(name)).unwrap();
    }
    for name in ["00000000000000000000.log.bak", "@eaDir/00000000000000000000.log", "notes.txt"] {
        storage.create(&directory.join(name), 0).unwrap();
    }
    storage.sync_directory(directory).unwrap();
}

fn list(storage: &dyn Storage, directory: &Path) -> Vec<String> {
    storage.list(directory).unwrap().into_iter().map(|entry| entry.name).collect()
}

/// Deletes and creates `t` in the closed log at `path`. Between the two, its directory must have only `remaining`.
fn delete_and_recreate(path: &Path, remaining: &[&str]) {
    for is_reopened in [false, true] {
        let mut log = Log::open(path).unwrap();
        send(&log, "old").unwrap();
        log.partition(("t", 0)).unwrap().roll().unwrap();
        for suffix in ["cut-61", "log.kept", "log.epoch-3.kept", "index.swap", "log.7.deleted"] {
            fs::write(path.join(format!("t-0/{:020}.{suffix}", 9)), "old").unwrap();
        }
        log.delete_topic("t").unwrap();
        wait_until("the files are removed", || names(&path.join("t-0")) == remaining);
        if is_reopened {
            log.close().unwrap();
            assert_eq!(Verifier::new(path).verify().unwrap().problems, []);
            log = Log::open(path).unwrap();
            assert!(log.list_topics().unwrap().is_empty());
        }
        log.create_topic("t", TopicConfig::new()).unwrap();
        assert_eq!(send(&log, "new").unwrap(), Offset(0));
        log.close().unwrap();
        let log = Log::open(path).unwrap();
        assert_eq!(values(&log), ["new"]);
        assert!(log.recovery_problems().is_empty());
    }
}

/// Creates a closed log whose `t-0` is a link to `target`.
fn create_with_link(path: &Path, target: &Path) {
    open_with_topic(path).close().unwrap();
    fs::rename(path.join("t-0"), target).unwrap();
    symlink(target, path.join("t-0")).unwrap();
}

#[test]
fn topic_with_foreign_files_can_be_deleted_and_recreated() {
    let root = tempfile::tempdir().unwrap();
    open_with_topic(root.path()).close().unwrap();
    add_foreign_files(&FileStorage::new(), &root.path().join("t-0"));
    delete_and_recreate(root.path(), &FOREIGN_NAMES);
    assert!(root.path().join("t-0/@eaDir/00000000000000000000.log").exists());
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn linked_topic_is_recreated_behind_the_same_link() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let target = root.path().join("other-disk");
    create_with_link(&path, &target);
    delete_and_recreate(&path, &[]);
    assert_eq!(fs::read_link(path.join("t-0")).unwrap(), target);
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn topic_behind_a_dangling_link_can_be_deleted_and_recreated() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let target = root.path().join("other-disk");
    create_with_link(&path, &target);
    let log = Log::open(&path).unwrap();
    send(&log, "old").unwrap();
    fs::rename(&target, root.path().join("unmounted")).unwrap();
    log.delete_topic("t").unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    send(&log, "new").unwrap();
    log.close().unwrap();
    fs::rename(root.path().join("unmounted"), &target).unwrap();
    assert_eq!(values(&Log::open(&path).unwrap()), ["new"]);
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn replica_behind_a_link_can_be_deleted_and_recreated() {
    for is_dangling in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let target = root.path().join("other-disk");
        let config = ClusterConfig::new("cluster", [NodeId(1)]);
        Log::builder(&path).format(NodeId(1), &config).unwrap();
        fs::create_dir(&target).unwrap();
        symlink(&target, path.join("t-0")).unwrap();
        let log = Log::builder(&path).cluster(NodeId(1), config, InProcessNetwork::new().join(NodeId(1)));
        let log = log.open().unwrap();
        log.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
        log.create_topic("t", TopicConfig::new().replication_factor(1)).unwrap();
        send(&log, "old").unwrap();
        if is_dangling {
            fs::rename(&target, root.path().join("unmounted")).unwrap();
        }
        log.delete_topic("t").unwrap();
        wait_until("the replica is deleted", || {
            if is_dangling { !path.join("t-0").is_symlink() } else { names(&target).is_empty() }
        });
        log.create_topic("t", TopicConfig::new().replication_factor(1)).unwrap();
        assert_eq!(send(&log, "new").unwrap(), Offset(0));
        assert_eq!(path.join("t-0").is_symlink(), !is_dangling);
    }
}

/// Formats `path` as the only node of a cluster, and opens it.
fn open_new_node(path: &Path) -> Log {
    let config = ClusterConfig::new("cluster", [NodeId(1)]);
    Log::builder(path).format(NodeId(1), &config).unwrap();
    let builder = Log::builder(path).cluster(NodeId(1), config, InProcessNetwork::new().join(NodeId(1)));
    let log = builder.open().unwrap();
    log.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
    log
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn node_keeps_a_dangling_link_that_never_was_a_replica() {
    let root = tempfile::tempdir().unwrap();
    let log = open_new_node(root.path());
    let link = root.path().join("archive-2024");
    symlink("unmounted", &link).unwrap();
    log.create_topic("t", TopicConfig::new().replication_factor(1)).unwrap();
    send(&log, "old").unwrap();
    log.delete_topic("t").unwrap();
    wait_until("the replica is deleted", || !root.path().join("t-0").exists());
    log.close().unwrap();
    assert!(link.is_symlink());
}

#[test]
fn read_only_node_omits_the_leftovers_of_a_deleted_replica() {
    let root = tempfile::tempdir().unwrap();
    let log = open_new_node(root.path());
    log.create_topic("t", TopicConfig::new().replication_factor(1)).unwrap();
    send(&log, "old").unwrap();
    add_foreign_files(&FileStorage::new(), &root.path().join("t-0"));
    log.delete_topic("t").unwrap();
    wait_until("the replica is deleted", || names(&root.path().join("t-0")) == FOREIGN_NAMES);
    log.close().unwrap();
    let topics = Log::open_read_only(root.path()).unwrap().list_topics().unwrap();
    assert!(topics.is_empty(), "{topics:?}");
}

#[test]
fn backup_keeps_foreign_files_when_it_drops_a_topic() {
    let root = tempfile::tempdir().unwrap();
    let backup = root.path().join("backup");
    let log = open_with_topic(&root.path().join("data"));
    send(&log, "old").unwrap();
    log.backup(&backup).unwrap();
    add_foreign_files(&FileStorage::new(), &backup.join("t-0"));
    log.delete_topic("t").unwrap();
    log.backup(&backup).unwrap();
    assert_eq!(names(&backup.join("t-0")), FOREIGN_NAMES);
    assert!(Log::builder(&backup).restore_backup_in_place().unwrap().list_topics().unwrap().is_empty());
}

#[test]
fn interrupted_deletion_keeps_foreign_files_and_all_records_or_none() {
    let open = |storage: &MemoryStorage| {
        let builder = Log::builder("data").storage(storage.shared());
        builder.background_threads(false).disk_reserve_bytes(0).open().unwrap()
    };
    let directory = Path::new("data/t-0");
    for step in 0.. {
        let storage = MemoryStorage::new(step);
        let log = open(&storage);
        log.create_topic("t", TopicConfig::new()).unwrap();
        send(&log, "old").unwrap();
        add_foreign_files(&storage, directory);
        let operations = AtomicU64::new(0);
        storage.fail_when(move |_| (operations.fetch_add(1, Ordering::Relaxed) >= step).then_some(Fault::Io));
        let is_complete = log.delete_topic("t").is_ok();

        let storage = storage.crash(step);
        let log = open(&storage);
        if !log.list_topics().unwrap().is_empty() {
            assert!(!is_complete);
            assert_eq!(values(&log), ["old"], "step {step}");
            log.delete_topic("t").unwrap();
        }
        assert_eq!(list(&storage, directory), FOREIGN_NAMES, "step {step}");
        log.create_topic("t", TopicConfig::new()).unwrap();
        assert_eq!(send(&log, "new").unwrap(), Offset(0), "step {step}");
        if is_complete {
            break;
        }
    }
}

#[test]
fn replica_with_foreign_files_can_be_reassigned_deleted_and_recreated() {
    let cluster = TestCluster::new(3);
    let directory = Path::new(DIRECTORY).join("t-0");
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    send(&cluster.log(1), "old").unwrap();
    add_foreign_files(&cluster.storage(3), &directory);
    let move_to = |nodes: &[u32]| {
        let plan = ReassignmentPlan::new().assign(("t", 0), nodes.iter().copied().map(NodeId));
        cluster.log(0).cluster().unwrap().reassign(&plan).unwrap();
        cluster.log(0).cluster().unwrap().wait_for_reassignments(Duration::from_secs(60)).unwrap();
    };
    let is_deleted = || list(&cluster.storage(3), &directory) == FOREIGN_NAMES;

    move_to(&[1, 2]);
    cluster.run_until("the replica is deleted", is_deleted);
    move_to(&[1, 2, 3]);
    cluster.run_until("the replica is copied", || cluster.values(3, "t", 0) == ["old"]);
    cluster.log(0).delete_topic("t").unwrap();
    cluster.run_until("the topic is deleted", is_deleted);
    cluster.stop(3);
    cluster.restart(3);
    cluster.log(0).cluster().unwrap().wait_for_nodes(3, Duration::from_secs(60)).unwrap();
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    send(&cluster.log(1), "new").unwrap();
    cluster.run_until("the new topic is copied", || cluster.values(3, "t", 0) == ["new"]);
}
