//! Tests of `Cluster::readiness`.

use std::time::Duration;

use taffrail::cluster::Readiness;
use taffrail::{Record, TopicConfig};

use crate::support::cluster::TestCluster;

fn readiness(cluster: &TestCluster, node: u32) -> Readiness {
    cluster.log(node).cluster().unwrap().readiness().unwrap()
}

fn wait_until_ready(cluster: &TestCluster, node: u32) {
    cluster.run_until("the node is ready", || readiness(cluster, node) == Readiness::Ready);
}

#[test]
fn restarted_node_is_ready_once_its_replicas_are_in_sync() {
    let cluster = TestCluster::new(2);
    cluster.create_topic("t", TopicConfig::new().partitions(2));
    cluster.stop(2);
    cluster.block(2, 1);
    cluster.restart(2);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(readiness(&cluster, 1), Readiness::Ready);
    assert_eq!(readiness(&cluster, 2).to_string(), "2 replicas are not in sync, such as t-0");
    cluster.heal();
    wait_until_ready(&cluster, 2);

    // The metadata of an isolated node still lists it as in sync.
    cluster.isolate(2);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(readiness(&cluster, 2), Readiness::NoController);
}

#[test]
fn node_stays_ready_while_it_receives_a_replica() {
    let cluster = TestCluster::new(2);
    cluster.create_topic("t", TopicConfig::new().replication_factor(1));
    let leader = cluster.leader("t", 0);
    let other = 3 - leader;
    cluster.block(other, leader);
    cluster.log(0).cluster().unwrap().set_replication_factor("t", 2).unwrap();
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(cluster.isr("t", 0), [leader]);
    assert_eq!(readiness(&cluster, other), Readiness::Ready);
}

#[test]
fn replacing_each_disk_as_soon_as_all_nodes_are_ready_loses_nothing() {
    for seed in 0..3 {
        let cluster = TestCluster::builder(3).voters([1, 2, 3]).seed(seed).start();
        cluster.create_topic("t", TopicConfig::new());
        cluster.log(0).producer().open().unwrap().send("t", Record::new("kept")).unwrap().wait().unwrap();
        for node in 1..=3 {
            cluster.wipe(node);
            cluster.restart(node);
            cluster.run_until("all nodes are ready", || (1..=3).all(|id| readiness(&cluster, id) == Readiness::Ready));
        }
        cluster.run_for(Duration::from_secs(5));
        assert_eq!(cluster.values(1, "t", 0), ["kept"]);
        assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
    }
}
