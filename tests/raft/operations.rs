//! Converting a standalone log to a cluster, and unclean leader elections, with several voters in the metadata quorum.

use std::time::Duration;

use taffrail::config::ClusterConfig;
use taffrail::storage::{Fault, Operation};
use taffrail::types::NodeId;
use taffrail::{Log, Offset, Record, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};

const MINUTE: Duration = Duration::from_secs(60);

fn send(log: &Log, value: &str) -> Offset {
    log.producer().open().unwrap().send("t", Record::new(value)).unwrap().wait().unwrap().offset
}

#[test]
fn converted_log_grows_to_three_voters_and_survives_the_loss_of_its_disk() {
    let cluster = TestCluster::new(0);
    let config = ClusterConfig::new("test", [NodeId(1)]);
    cluster.kill(0);
    let builder = || {
        Log::builder(DIRECTORY).storage(cluster.storage(1).shared()).clock(cluster.clock()).background_threads(false)
    };
    let consume = |log: &Log| {
        let mut consumer = log.consumer("g").subscribe(["t"]).open().unwrap();
        let offsets: Vec<_> = consumer.poll(MINUTE).unwrap().iter().map(|record| record.offset()).collect();
        consumer.commit().unwrap();
        offsets
    };
    let log = builder().open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    assert_eq!([send(&log, "a")], *consume(&log));
    log.close().unwrap();
    builder().convert_to_cluster(NodeId(1), &config).unwrap();

    (1..=3).for_each(|id| cluster.try_restart(id, config.clone()).unwrap());
    let log = cluster.log(2);
    log.cluster().unwrap().wait_for_nodes(3, MINUTE).unwrap();
    (2..=3).for_each(|id| log.cluster().unwrap().add_voter(NodeId(id)).unwrap());
    log.cluster().unwrap().set_replication_factor("t", 3).unwrap();
    log.cluster().unwrap().wait_for_reassignments(MINUTE).unwrap();
    cluster.run_until("the offsets are replicated", || cluster.isr("__consumer_offsets", 0).len() == 3);
    cluster.wipe(1);
    assert_eq!(send(&log, "b"), Offset(1));
    assert_eq!(consume(&log), [Offset(1)]);
}

#[test]
fn new_controller_runs_the_unclean_election_and_reports_the_lost_offsets() {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    cluster.create_topic("t", TopicConfig::new().partitions(3).min_insync_replicas(1).unclean_leader_election(true));
    let log = cluster.log(0);
    let controller = cluster.controller();
    let index = (0..3).find(|index| cluster.leader("t", *index) == controller).unwrap();
    let followers = cluster.followers("t", index);
    let fail_writes = move |operation: &Operation| {
        operation.path.starts_with(format!("{DIRECTORY}/t-{index}")).then_some(Fault::NoSpace)
    };
    for id in &followers {
        cluster.storage(*id).fail_when(fail_writes);
    }
    log.producer().open().unwrap().send("t", Record::new("lost").partition(index)).unwrap().wait().unwrap();
    cluster.kill(controller);
    cluster.run_for(MINUTE / 60);
    for id in &followers {
        cluster.storage(*id).clear_faults();
    }
    cluster.wait_for_new_leader("t", index, controller);
    cluster.restart(controller);
    cluster.run_for(MINUTE / 10);
    let losses = log.cluster().unwrap().describe().unwrap().possible_loss;
    let offsets: Vec<_> = losses.iter().map(|loss| (loss.first_offset, loss.end_offset)).collect();
    assert_eq!(offsets, [(Some(Offset(0)), Some(Offset(1)))]);
}
