//! Tests how a cluster handles malformed frames, nodes of another cluster and network faults. A *frame* is a message
//! between nodes.

use std::time::Duration;

use taffrail::config::ClusterConfig;
use taffrail::types::NodeId;
use taffrail::{Error, TopicConfig};

use crate::support::cluster::{Faults, TestCluster, active_nodes};
use crate::support::sample;

#[test]
fn malformed_frames_are_counted_and_change_nothing() {
    let cluster = TestCluster::new(2);
    cluster.create_topic("orders", TopicConfig::new());
    let before = cluster.state("orders", 0);
    for len in 0..100 {
        cluster.inject(1, 0, vec![len; len.into()].into());
        cluster.inject(77, 1, vec![0xff; len.into()].into());
    }
    cluster.run_for(Duration::from_secs(1));
    assert_eq!([0, 1, 2].map(|id| cluster.log(id).stats().unwrap().malformed_frames), [100, 100, 0]);
    assert_eq!(cluster.state("orders", 0), before);
    cluster.log(1).create_topic("payments", TopicConfig::new()).unwrap();
}

#[test]
fn node_of_another_cluster_is_rejected() {
    let cluster = TestCluster::new(1);
    cluster.try_restart(2, ClusterConfig::new("other", [NodeId(0)])).unwrap();
    let error = cluster.log(2).create_topic("orders", TopicConfig::new()).unwrap_err();
    assert!(matches!(error, Error::InconsistentClusterId { .. }), "{error}");
    assert!(cluster.log(0).stats().unwrap().rejected_frames > 0);
    assert!(cluster.log(0).list_topics().unwrap().is_empty());
    assert_eq!(active_nodes(&cluster.log(0)), [0, 1]);
}

#[test]
fn admin_calls_run_once_and_deterministically_on_a_lossy_network() {
    let run = |seed| {
        let cluster = TestCluster::builder(2).seed(seed).faults(Faults::LOSSY).start();
        let log = cluster.log(1);
        for _ in 0..3 {
            log.create_topic("orders", TopicConfig::new()).unwrap();
            assert_eq!(log.increase_partitions_to("orders", 2).unwrap().previous_count, 1);
            log.delete_topic("orders").unwrap();
        }
        cluster.run_for(Duration::from_secs(1));
        assert!(log.list_topics().unwrap().is_empty());
        (cluster.now(), [0, 1, 2].map(|id| cluster.storage(id).operation_count()))
    };
    for seed in sample(0..3) {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}

#[test]
fn node_is_reachable_again_after_each_kind_of_outage() {
    type Action = fn(&TestCluster, u32);
    let outages: [(Action, Action); 6] = [
        (TestCluster::pause, TestCluster::resume),
        (TestCluster::isolate, |cluster, _| cluster.heal()),
        (TestCluster::stop, TestCluster::restart),
        (TestCluster::kill, TestCluster::restart),
        (TestCluster::power_loss, TestCluster::restart),
        (TestCluster::wipe, TestCluster::restart),
    ];
    let cluster = TestCluster::new(1);
    for (begin, end) in outages {
        begin(&cluster, 1);
        cluster.run_until("the node is fenced", || active_nodes(&cluster.log(0)) == [0]);
        end(&cluster, 1);
        cluster.run_until("the node is active", || active_nodes(&cluster.log(0)) == [0, 1]);
    }
}

#[test]
fn idle_cluster_sends_few_frames() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    cluster.run_for(Duration::from_secs(5));
    let before = cluster.frames_sent();
    cluster.run_for(Duration::from_secs(10));
    let per_second = (cluster.frames_sent() - before) / 10;
    assert!(per_second <= 70, "{per_second} frames per second");
}
