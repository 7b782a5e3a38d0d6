//! A cluster that is restored from a backup gets its replicas back.

use std::path::Path;
use std::time::Duration;

use taffrail::cluster::Readiness;
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::{Log, NodeId, Offset, Retention, TopicConfig};

use super::builder;
use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::pipeline::{append_numbers, numbers};

/// The name, the replication factor and the `min.insync.replicas` of each topic.
const TOPICS: [(&str, u32, u32); 4] = [("default", 3, 2), ("lax", 3, 1), ("pair", 2, 2), ("strict", 3, 3)];

/// Returns a cluster with [`TOPICS`], and a node that has all partitions.
fn original() -> (TestCluster, u32) {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    let config = TopicConfig::new().retention(Retention::forever());
    cluster.create_topic("default", config.clone());
    for (name, replicas, min_isr) in &TOPICS[1..] {
        cluster.create_topic(name, config.clone().replication_factor(*replicas).min_insync_replicas(*min_isr));
    }
    for (name, ..) in TOPICS {
        append_numbers(&cluster.log(0), name, 0..5);
    }
    let mut consumer = cluster.log(0).consumer("billing").assign([("default", 0)]).open().unwrap();
    consumer.commit_offsets([(("default", 0), Offset(3))]).unwrap();
    drop(consumer);
    let node = cluster.leader("pair", 0);
    (cluster, node)
}

/// Backs up `node`, loses all disks, and starts node 1 from the backup.
fn lose_and_restore(cluster: &TestCluster, node: u32) {
    cluster.log(node).backup("backup").unwrap();
    let backup = cluster.storage(node).snapshot();
    (0..=3).for_each(|node| cluster.wipe(node));
    let disk = MemoryStorage::new(1);
    for path in backup.paths().iter().filter(|path| path.starts_with("backup")) {
        copy_file(&backup, &disk, path);
    }
    builder(&disk, "backup").open_read_only().unwrap().restore_backup(DIRECTORY).unwrap();
    builder(&disk, DIRECTORY).clock(cluster.clock()).convert_to_cluster(NodeId(1), cluster.config()).unwrap();
    cluster.restore(1, disk);
    cluster.restart(1);
    cluster.run_for(Duration::from_secs(10));
}

fn copy_file(from: &MemoryStorage, to: &MemoryStorage, path: &Path) {
    let Some(contents) = from.contents(path) else { return };
    to.create_directory("backup".as_ref()).unwrap();
    to.create_directory(path.parent().unwrap()).unwrap();
    to.create(path, 0).unwrap();
    to.set_contents(path, &contents).unwrap();
}

fn is_healthy(log: &Log) -> bool {
    let cluster = log.cluster().unwrap();
    cluster.describe().unwrap().under_replicated.is_empty() && cluster.readiness().unwrap() == Readiness::Ready
}

fn assert_replicas_are_back(cluster: &TestCluster) {
    cluster.run_until("the cluster is healthy", || (1..=3).all(|node| is_healthy(&cluster.log(node))));
    for (name, replicas, min_isr) in TOPICS {
        let config = cluster.log(1).describe_topic(name).unwrap().config;
        let counts = (config.get_replication_factor(), config.get_min_insync_replicas());
        assert_eq!(counts, (Some(replicas), Some(min_isr)), "{name}");
        let copies = (1..=3).filter(|node| cluster.values(*node, name, 0) == numbers(0..5)).count();
        assert_eq!(copies, replicas as usize, "{name}");
    }
    assert_eq!(cluster.isr("__consumer_offsets", 0), [1, 2, 3]);
    assert_eq!(cluster.log(1).cluster().unwrap().describe().unwrap().quorum.voters.len(), 3);
}

#[test]
fn restored_cluster_gets_its_replicas_back() {
    let (cluster, node) = original();
    lose_and_restore(&cluster, node);
    (2..=3).for_each(|node| cluster.restart(node));
    cluster.run_for(Duration::from_secs(5));
    assert_replicas_are_back(&cluster);
    // The backup that it came from is still its own.
    cluster.log(1).backup("backup").unwrap();
}

#[test]
fn restored_cluster_is_unhealthy_until_it_has_its_replicas() {
    let (cluster, node) = original();
    lose_and_restore(&cluster, node);
    for next in 2..=3 {
        let admin = cluster.log(1).cluster().unwrap();
        assert!(admin.describe().unwrap().under_replicated.contains(&("default", 0).into()));
        assert_ne!(admin.readiness().unwrap(), Readiness::Ready);
        // The application starts with its usual calls.
        cluster.log(1).ensure_topic("strict", TopicConfig::new().replication_factor(3).min_insync_replicas(3)).unwrap();
        cluster.restart(next);
        cluster.run_for(Duration::from_secs(10));
    }
    assert_replicas_are_back(&cluster);
}

#[test]
fn backup_of_a_half_restored_cluster_remembers_the_original_replicas() {
    let (cluster, node) = original();
    lose_and_restore(&cluster, node);
    lose_and_restore(&cluster, 1);
    (2..=3).for_each(|node| cluster.restart(node));
    cluster.run_for(Duration::from_secs(5));
    assert_replicas_are_back(&cluster);
}

#[test]
fn restored_topic_keeps_a_lower_factor_that_is_named() {
    let (cluster, node) = original();
    lose_and_restore(&cluster, node);
    cluster.restart(2);
    cluster.run_for(Duration::from_secs(10));
    let log = cluster.log(1);
    log.cluster().unwrap().set_replication_factor("default", 2).unwrap();
    log.set_topic_config("lax", log.describe_topic("lax").unwrap().config.replication_factor(1)).unwrap();
    cluster.run_for(Duration::from_secs(10));
    cluster.restart(3);
    cluster.run_until("the cluster is healthy", || is_healthy(&log));
    assert_eq!(["default", "lax", "strict"].map(|name| cluster.isr(name, 0).len()), [2, 1, 3]);
}
