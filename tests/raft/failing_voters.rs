//! Clusters of three voters that also hold the replicas, in which one disk fails.

use std::time::Duration;

use taffrail::cluster::Readiness;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::{Log, Record, TopicConfig};

use crate::support::broken_disk::BrokenDisk;
use crate::support::cluster::{TestCluster, active_nodes};
use crate::support::hooked_storage::HookedStorage;
use crate::support::{WATCHDOG, wait_until};

/// Sends a record that does not fit on a full disk to each of the three partitions of `t`.
fn write_to_all_partitions(log: &Log) {
    let producer = log.producer().open().unwrap();
    let value = "v".repeat(5_000);
    let deliveries = [0, 1, 2].map(|index| producer.send("t", Record::new(&value).partition(index)).unwrap());
    for delivery in deliveries {
        delivery.wait().unwrap();
    }
}

fn assert_writes_continue(is_controller: bool) {
    for disk in BrokenDisk::ALL {
        for seed in 0..3 {
            let builder = TestCluster::builder(3).voters([1, 2, 3]).seed(seed);
            let cluster = builder.customize(|_, builder| builder.disk_reserve_bytes(256 << 10)).start();
            cluster.create_topic("t", TopicConfig::new().partitions(3));
            let log = cluster.log(0);
            write_to_all_partitions(&log);
            let node = if is_controller { cluster.controller() } else { cluster.controller() % 3 + 1 };
            disk.apply(&cluster.storage(node));
            for _ in 0..5 {
                let started = cluster.now();
                write_to_all_partitions(&log);
                let pause = cluster.now().since(started);
                assert!(pause <= Duration::from_secs(2), "{disk:?} paused the writes for {pause:?}");
                cluster.run_for(Duration::from_secs(1));
            }
            log.create_topic("u", TopicConfig::new()).unwrap();

            BrokenDisk::repair(&cluster.storage(node));
            cluster.run_until("the node has recovered", || {
                log.cluster().unwrap().describe().unwrap().under_replicated.is_empty()
            });
            assert_eq!(cluster.values(node, "t", 0).len(), 6);
            // The quorum needs the repaired voter now.
            cluster.kill(node % 3 + 1);
            log.delete_topic("u").unwrap();
        }
    }
}

#[test]
fn writes_continue_when_the_disk_of_the_active_controller_fails() {
    assert_writes_continue(true);
}

#[test]
fn writes_continue_when_the_disk_of_another_voter_fails() {
    assert_writes_continue(false);
}

/// Node 0 is not a voter, so it learns of a new controller only if the frozen one stops claiming to be active.
#[test]
fn cluster_continues_when_the_disk_of_the_active_controller_freezes() {
    let config = ClusterConfig::new("test", [1, 2, 3].map(NodeId))
        .election_timeout(Duration::from_millis(300))
        .heartbeat_interval(Duration::from_millis(100))
        .session_timeout(Duration::from_secs(2))
        .max_replica_lag(Duration::from_secs(2));
    let network = InProcessNetwork::new();
    let disks = [0, 1, 2, 3].map(|seed| HookedStorage::new(MemoryStorage::new(seed).shared()));
    let logs = [0, 1, 2, 3].map(|id| {
        let builder = || Log::builder("/log").storage(disks[id as usize].shared()).disk_reserve_bytes(0);
        if id != 0 {
            builder().format(NodeId(id), &config).unwrap();
        }
        builder().client_only(id == 0).cluster(NodeId(id), config.clone(), network.join(NodeId(id))).open().unwrap()
    });
    let client = &logs[0];
    client.cluster().unwrap().wait_for_nodes(4, WATCHDOG).unwrap();
    client.create_topic("t", TopicConfig::new().partitions(3)).unwrap();
    write_to_all_partitions(client);

    let controller = client.cluster().unwrap().describe().unwrap().controller;
    let frozen = disks[controller.0 as usize].freeze();
    client.create_topic("u", TopicConfig::new()).unwrap();
    write_to_all_partitions(client);
    assert_ne!(client.cluster().unwrap().describe().unwrap().controller, controller);
    wait_until("only the frozen node is fenced", || {
        active_nodes(client).into_iter().eq((0..4).filter(|id| *id != controller.0))
    });
    let frozen_node = logs[controller.0 as usize].cluster().unwrap();
    wait_until("the frozen node blames its disk", || frozen_node.readiness().unwrap() == Readiness::DiskFailed);

    drop(frozen);
    wait_until("the node has recovered", || client.cluster().unwrap().describe().unwrap().under_replicated.is_empty());
}
