//! The default replication factor does not depend on the moment at which a topic is created.

use std::time::Duration;

use taffrail::{Log, NodeId, TopicConfig};

use crate::support::cluster::TestCluster;

#[cfg(feature = "raft")]
mod three_voters {
    use std::collections::BTreeSet;

    use taffrail::{ErrorKind, NodeId, TopicConfig, testkit};

    const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    /// Starts `nodes`, without running them.
    fn start(seed: u64, nodes: &[NodeId]) -> testkit::TestCluster {
        let builder = testkit::TestCluster::builder(3).seed(seed).config(|config| config.voters(VOTERS));
        let cluster = builder.format().unwrap();
        for &node in nodes {
            cluster.restart(node).unwrap();
        }
        cluster
    }

    #[test]
    fn first_topic_is_spread_over_all_voters() {
        for (seed, node) in (0..12).zip(VOTERS.into_iter().cycle()) {
            for config in [TopicConfig::new(), TopicConfig::new().replication_factor(3)] {
                let cluster = start(seed, &VOTERS);
                cluster.log(node).ensure_topic("t", config.partitions(3)).unwrap();
                let states = cluster.log(node).partition_states("t").unwrap();
                assert!(states.iter().all(|state| state.replicas.len() == 3), "seed {seed}: {states:?}");
                let preferred_leaders: BTreeSet<_> = states.iter().map(|state| state.replicas[0]).collect();
                assert_eq!(preferred_leaders.len(), 3, "seed {seed}: {states:?}");
            }
        }
    }

    /// Expects creation to fail while node 3 is missing, and to succeed once it has started.
    fn assert_creation_needs_node_3(cluster: &testkit::TestCluster) {
        let log = cluster.log(NodeId(2));
        let error = log.ensure_topic("t", TopicConfig::new()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Retriable);
        assert!(error.to_string().contains("voters [3]"), "{error}");
        cluster.restart(NodeId(3)).unwrap();
        assert!(log.ensure_topic("t", TopicConfig::new()).unwrap().created);
        assert_eq!(log.partition_states("t").unwrap()[0].replicas.len(), 3);
    }

    #[test]
    fn creation_names_a_voter_that_never_started() {
        assert_creation_needs_node_3(&start(0, &VOTERS[..2]));
    }

    #[test]
    fn creation_names_a_voter_that_stopped_before_it_joined() {
        let cluster = start(0, &VOTERS);
        let first = cluster.log(NodeId(1)).cluster().unwrap();
        cluster.run_until("the first election", || first.describe().is_ok_and(|state| state.quorum.epoch.0 > 0));
        cluster.kill(NodeId(3));
        assert_creation_needs_node_3(&cluster);
    }
}

#[test]
fn named_factor_waits_for_nodes_that_are_not_voters() {
    let cluster = TestCluster::new(2);
    cluster.restart(3);
    cluster.clog(3, 0, Duration::from_secs(5));
    cluster.log(0).create_topic("t", TopicConfig::new().replication_factor(3)).unwrap();
}

#[test]
fn cordoned_node_does_not_lower_the_default() {
    let cluster = TestCluster::new(3);
    let log = cluster.log(0);
    log.cluster().unwrap().cordon_node(NodeId(3)).unwrap();
    let error = log.create_topic("t", TopicConfig::new()).unwrap_err();
    assert!(error.to_string().contains("uncordon"), "{error}");
    log.create_topic("t", TopicConfig::new().replication_factor(2)).unwrap();
}

fn reports(log: &Log, topic: &str) -> bool {
    log.background_errors().iter().any(|error| error.to_string().contains(&format!("topic {topic:?}")))
}

#[test]
fn default_below_three_is_reported_until_a_factor_is_named() {
    let cluster = TestCluster::new(2);
    let log = cluster.log(1);
    log.ensure_topic("named", TopicConfig::new().replication_factor(2)).unwrap();
    for topic in ["accepted", "raised"] {
        log.ensure_topic(topic, TopicConfig::new()).unwrap();
        assert!(reports(&log, topic));
        log.set_topic_config(topic, TopicConfig::new().max_message_bytes(5000)).unwrap();
    }
    cluster.restart(0);
    cluster.restart(3);
    cluster.run_for(Duration::from_secs(20));
    assert!(reports(&cluster.log(0), "accepted") && reports(&log, "raised") && !reports(&log, "named"));

    log.set_topic_config("accepted", TopicConfig::new().replication_factor(2)).unwrap();
    log.cluster().unwrap().set_replication_factor("raised", 3).unwrap();
    cluster.run_for(Duration::from_secs(20));
    assert!(log.background_errors().is_empty(), "{:?}", log.background_errors());
}
