//! The public `TestCluster`, as an application uses it.

use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::testkit::TestCluster;
use taffrail::{Error, NodeId, Record, TopicConfig};

/// Sends and consumes a record after each fault of the leader, and returns the leaders and the times.
fn run_faults(seed: u64) -> Vec<(NodeId, MonotonicTime)> {
    let cluster = TestCluster::builder(3).seed(seed).start().unwrap();
    let log = cluster.log(NodeId(0));
    log.create_topic("t", TopicConfig::new().replication_factor(3)).unwrap();
    let state = || log.partition_states("t").unwrap().remove(0);
    let producer = log.producer().open().unwrap();
    let mut consumer = log.consumer("g").subscribe(["t"]).open().unwrap();
    let faults: [fn(&TestCluster, NodeId); 4] =
        [TestCluster::kill, TestCluster::power_loss, TestCluster::isolate, |cluster, id| cluster.cut(id, NodeId(0))];
    let mut history = Vec::new();
    for inject in faults {
        let leader = state().leader.unwrap();
        let mut old_reader = cluster.log(leader).reader().topics(["t"]).open().unwrap();
        inject(&cluster, leader);
        producer.send("t", Record::new("v")).unwrap().wait().unwrap();
        assert_ne!(state().leader, Some(leader));
        assert_eq!(consumer.poll(Duration::from_secs(60)).unwrap().len(), 1);
        consumer.commit().unwrap();

        cluster.heal();
        cluster.restart(leader).unwrap();
        assert!(matches!(old_reader.poll(Duration::MAX), Err(Error::Closed { .. })));
        cluster.run_until("all replicas are in sync", || state().isr.len() == 3);
        history.push((leader, cluster.now()));
    }
    history
}

#[test]
fn blocking_calls_survive_faults_and_a_seed_repeats_its_run() {
    assert_eq!(run_faults(7), run_faults(7));
}
