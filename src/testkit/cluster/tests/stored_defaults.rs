//! Tests that a node stores the defaults of the topics of earlier releases.

use std::time::Duration;

use crate::config::{StoredTopicConfig, TopicConfig};
use crate::testkit::cluster::TestCluster;
use crate::types::NodeId;

#[test]
fn outdated_topic_stores_the_new_defaults_once_its_node_is_active() {
    let node = NodeId(1);
    let cluster = TestCluster::builder(1).start().unwrap();
    let defaults = || cluster.log(node).node().metadata().image().topic("t").unwrap().config.to_stored().defaults;
    cluster.run_for(Duration::from_secs(10));
    let stored = StoredTopicConfig { partitions: 1, ..StoredTopicConfig::default() };
    cluster.log(node).create_topic("t", TopicConfig::from_stored(stored).unwrap()).unwrap();
    assert_eq!(defaults(), []);

    cluster.kill(node);
    cluster.restart(node).unwrap();
    cluster.run_for(Duration::from_secs(30));
    assert_eq!(defaults().len(), 3);
}
