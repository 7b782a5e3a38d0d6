//! Tests that a node's memory does not grow with the number of things that have come and gone.

use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::config::Retention;
use taffrail::{NodeId, Record, TopicConfig};

use crate::heap;
use crate::support::child::isolated;
use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);
/// The node that is measured. It is the only voter, and leads `t-0`.
const OLD: u32 = 1;
/// The lowest id of the client-only nodes that come and go.
const CLIENT: u32 = 10;
const FEW_CYCLES: u32 = 10;
const MANY_CYCLES: u32 = 50;
/// Allows for collections that keep some capacity, and for the metadata's bounded history of registrations.
const MAX_BYTES_PER_CYCLE: usize = 350;

fn start() -> TestCluster {
    let builder = TestCluster::builder(3).voters([OLD]).config(|config| config.metadata_snapshot_interval(4));
    let cluster = builder.customize(|id, builder| builder.client_only(id >= CLIENT)).start();
    let config = TopicConfig::new().partitions(1).replication_factor(3).producer_id_expiration(5 * SECOND);
    cluster.create_topic("t", config.retention(Retention::forever().age(5 * SECOND)));
    reassign(&cluster, &[OLD, 2, 3]);
    cluster
}

fn reassign(cluster: &TestCluster, target: &[u32]) {
    let target: Vec<_> = target.iter().copied().map(NodeId).collect();
    let plan = ReassignmentPlan::new().assign(("t", 0), target.iter().copied());
    cluster.log(OLD).cluster().unwrap().reassign(&plan).unwrap();
    cluster.run_until("the move is complete", || cluster.state("t", 0).replicas == target);
}

fn send(cluster: &TestCluster, node: u32, topic: &str) {
    let producer = cluster.log(node).producer().open().unwrap();
    producer.send(topic, Record::new("value")).unwrap().wait().unwrap();
}

fn send_and_read(cluster: &TestCluster, node: u32, topic: &str) {
    send(cluster, node, topic);
    let mut reader = cluster.log(node).reader().topics([topic]).open().unwrap();
    reader.poll(SECOND).unwrap();
}

/// Ends the node, and returns the bytes that this frees. Its files are not among them.
fn end_and_measure(cluster: &TestCluster) -> usize {
    let disk = cluster.storage(OLD);
    let next_disk = disk.kill();
    let before = heap::thread_bytes();
    cluster.restore(OLD, next_disk);
    before - heap::thread_bytes()
}

fn assert_no_growth(cycle: fn(&TestCluster, u32)) {
    isolated(|| {
        heap::reset_thread();
        let [few, many] = [FEW_CYCLES, MANY_CYCLES].map(|cycles| {
            let cluster = start();
            for number in 0..cycles {
                cycle(&cluster, number);
                cluster.run_for(SECOND);
            }
            cluster.run_for(40 * SECOND);
            end_and_measure(&cluster)
        });
        let per_cycle = many.saturating_sub(few) / (MANY_CYCLES - FEW_CYCLES) as usize;
        println!("{few} bytes after {FEW_CYCLES} cycles, {many} after {MANY_CYCLES}: {per_cycle} per cycle");
        assert!(per_cycle <= MAX_BYTES_PER_CYCLE);
    });
}

#[test]
fn closed_clients_leave_nothing_behind() {
    assert_no_growth(|cluster, _| {
        for node in [OLD, 2] {
            send_and_read(cluster, node, "t");
            let mut consumer = cluster.log(node).consumer("group").subscribe(["t"]).open().unwrap();
            consumer.poll(SECOND).unwrap();
            consumer.close().unwrap();
        }
    });
}

#[test]
fn deleted_topics_leave_nothing_behind() {
    assert_no_growth(|cluster, number| {
        let topic = format!("topic-{number}");
        cluster.create_topic(&topic, TopicConfig::new().partitions(2).replication_factor(3));
        send_and_read(cluster, OLD, &topic);
        send_and_read(cluster, 2, &topic);
        cluster.log(OLD).delete_topic(&topic).unwrap();
    });
}

#[test]
fn deleted_segments_leave_nothing_behind() {
    assert_no_growth(|cluster, _| {
        send_and_read(cluster, 2, "t");
        cluster.log(OLD).partition(("t", 0)).unwrap().roll().unwrap();
    });
}

#[test]
fn restarted_peers_leave_nothing_behind() {
    assert_no_growth(|cluster, _| {
        cluster.restart(2);
        cluster.log(2).cluster().unwrap().wait_for_nodes(1, 60 * SECOND).unwrap();
        send(cluster, 2, "t");
    });
}

#[test]
fn departed_nodes_leave_nothing_behind() {
    assert_no_growth(|cluster, number| {
        let client = CLIENT + number;
        cluster.restart(client);
        cluster.log(client).cluster().unwrap().wait_for_nodes(1, 60 * SECOND).unwrap();
        send(cluster, client, "t");
        cluster.kill(client);
    });
}

#[test]
fn moved_replicas_leave_nothing_behind() {
    assert_no_growth(|cluster, _| {
        reassign(cluster, &[2, 3]);
        reassign(cluster, &[OLD, 2, 3]);
    });
}
