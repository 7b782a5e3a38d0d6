//! Leadership returns to the preferred replicas by itself.

use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::{NodeId, Record};

use super::repair::{corrupt, start_with, topic};
use crate::support::broken_disk::BrokenDisk;
use crate::support::cluster::{TestCluster, TestClusterBuilder};

const INTERVAL: Duration = Duration::from_secs(5);

fn builder(data_nodes: u32) -> TestClusterBuilder {
    TestCluster::builder(data_nodes).config(|config| config.leader_balance_interval(Some(INTERVAL)))
}

fn restart(cluster: &TestCluster, node: u32) {
    cluster.stop(node);
    cluster.restart(node);
    cluster.run_until("the node is in sync", || {
        cluster.log(0).cluster().unwrap().describe().unwrap().under_replicated.is_empty()
    });
}

#[track_caller]
fn assert_leadership_stays_away(cluster: &TestCluster, preferred: u32) {
    let state = cluster.state("t", 0);
    assert_ne!(cluster.leader("t", 0), preferred);
    cluster.run_for(2 * INTERVAL);
    assert_eq!(cluster.state("t", 0), state);
}

#[test]
fn leaders_are_even_again_after_a_rolling_restart_unless_disabled() {
    for interval in [Some(INTERVAL), None] {
        let cluster = TestCluster::builder(3).config(|config| config.leader_balance_interval(interval)).start();
        cluster.create_topic("t", topic().partitions(6));
        let counts = || [1, 2, 3].map(|node| (0..6).filter(|index| cluster.leader("t", *index) == node).count());
        for node in 1..=3 {
            restart(&cluster, node);
        }
        let uneven = counts();
        assert_eq!(uneven[2], 0);
        cluster.run_for(2 * INTERVAL);
        assert_eq!(counts(), if interval.is_some() { [2, 2, 2] } else { uneven });
    }
}

#[test]
fn cordoned_node_does_not_take_leadership() {
    let (cluster, [preferred, ..]) = start_with(builder(3), topic());
    let admin = cluster.log(0).cluster().unwrap();
    admin.cordon_node(NodeId(preferred)).unwrap();
    restart(&cluster, preferred);
    assert_leadership_stays_away(&cluster, preferred);
    admin.uncordon_node(NodeId(preferred)).unwrap();
    cluster.run_for(2 * INTERVAL);
    assert_eq!(cluster.leader("t", 0), preferred);
}

#[test]
fn leadership_does_not_move_during_a_reassignment() {
    let (cluster, [preferred, second, third]) = start_with(builder(3), topic());
    cluster.restart(4);
    restart(&cluster, preferred);
    for node in 1..=3 {
        cluster.block(4, node);
    }
    let plan = ReassignmentPlan::new().assign(("t", 0), [second, third, 4].map(NodeId));
    cluster.log(0).cluster().unwrap().reassign(&plan).unwrap();
    assert_leadership_stays_away(&cluster, preferred);
}

#[test]
fn corrupt_replica_does_not_take_leadership_back() {
    let (cluster, [preferred, second, third]) = start_with(builder(3), topic());
    // The full disk keeps the repair from finishing.
    corrupt(&cluster, preferred, 5);
    cluster.log(preferred).partition(("t", 0)).unwrap().verify().unwrap();
    cluster.storage(preferred).fail_when(|operation| {
        let is_copy = operation.path.extension().is_some_and(|extension| extension == "cleaned");
        is_copy.then_some(taffrail::storage::Fault::NoSpace)
    });
    assert!([second, third].contains(&cluster.wait_for_new_leader("t", 0, preferred)));
    assert_eq!(cluster.isr("t", 0), [1, 2, 3]);
    assert_leadership_stays_away(&cluster, preferred);
}

#[test]
fn full_replica_does_not_take_leadership_although_it_is_in_sync() {
    let (cluster, [preferred, ..]) = start_with(builder(3), topic().min_insync_replicas(3));
    restart(&cluster, preferred);
    BrokenDisk::Full.apply(&cluster.storage(preferred));
    let producer = cluster.log(0).producer().acks(taffrail::Acks::Leader).open().unwrap();
    producer.send("t", Record::new("more")).unwrap().wait().unwrap();
    assert_leadership_stays_away(&cluster, preferred);
    assert_eq!(cluster.isr("t", 0), [1, 2, 3]);
}
