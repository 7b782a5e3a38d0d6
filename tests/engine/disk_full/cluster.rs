//! Full disks and quotas on the nodes of a cluster.
//!
//! Node 0 runs the controller and the clients, and nodes 1 to 3 hold the replicas. `send(log, topic, count)` writes
//! `count` records of 60 kB.
//!
//! A *disk quota* limits the size of the data that a node stores. It is unrelated to Kafka's client quotas.

use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::config::{DiskQuota, QuotaPolicy, Retention};

use super::disk::{MIB, commit, send, send_until_full};
use crate::support::cluster::TestCluster;

fn topic() -> TopicConfig {
    TopicConfig::new().replication_factor(3).segment_bytes(200_000)
}

/// Starts a cluster with 20 records. If `quota` is set, it applies only to node 3.
fn start(quota: Option<DiskQuota>) -> TestCluster {
    let builder = TestCluster::builder(3).config(|config| config.offsets_topic_partitions(1));
    let builder = builder.customize(move |id, builder| match quota {
        Some(quota) if id == 3 => builder.disk_quota(quota),
        _ => builder.disk_reserve_bytes(MIB),
    });
    let cluster = builder.start();
    cluster.create_topic("t", topic());
    send(&cluster.log(0), "t", 20).unwrap();
    cluster
}

fn fill_disk(cluster: &TestCluster, id: u32) {
    cluster.storage(id).set_capacity(Some(cluster.storage(id).used_bytes()));
}

/// Frees space by lowering the retention size of `t`, then waits until all replicas are in sync.
fn lower_retention(cluster: &TestCluster) {
    cluster.log(0).set_topic_config("t", topic().retention(Retention::forever().bytes(200_000))).unwrap();
    cluster.run_for(Duration::from_secs(3));
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0).len() == 3);
}

#[test]
fn cluster_fails_over_and_frees_space_when_all_disks_are_full() {
    let cluster = start(None);
    (0..=3).for_each(|id| fill_disk(&cluster, id));
    send_until_full(&cluster.log(0), "t");
    commit(&cluster.log(0), "t", 5).unwrap();
    let leader = cluster.leader("t", 0);
    cluster.power_loss(leader);
    cluster.wait_for_new_leader("t", 0, leader);
    fill_disk(&cluster, leader);
    cluster.restart(leader);
    lower_retention(&cluster);
    send(&cluster.log(0), "t", 5).unwrap();

    (0..=3).for_each(|id| fill_disk(&cluster, id));
    cluster.log(0).delete_topic("t").unwrap();
    cluster.run_for(Duration::from_secs(3));
    cluster.create_topic("new", topic());
    send(&cluster.log(0), "new", 2).unwrap();
}

#[test]
fn follower_with_a_full_disk_rejoins_after_retention() {
    let cluster = start(None);
    fill_disk(&cluster, cluster.followers("t", 0)[0]);
    send(&cluster.log(0), "t", 20).unwrap();
    assert_eq!(cluster.isr("t", 0).len(), 2);
    lower_retention(&cluster);
}

#[test]
fn follower_deletes_segments_to_stay_within_its_own_quota() {
    let cluster = start(Some(DiskQuota::new(MIB, QuotaPolicy::DeleteOldest)));
    assert_ne!(cluster.leader("t", 0), 3);
    cluster.run_for(Duration::from_secs(3));
    let bytes = |id| cluster.log(id).stats().unwrap().bytes;
    assert!(bytes(3) <= MIB && bytes(1) > MIB);
    send(&cluster.log(0), "t", 5).unwrap();
    assert_eq!(cluster.isr("t", 0).len(), 3);
}
