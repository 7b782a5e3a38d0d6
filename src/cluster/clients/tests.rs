//! Tests which partitions a poll visits when it fetches from another node.

use crate::cluster::transport::InProcessNetwork;
use crate::config::{ClusterConfig, Durability, TopicConfig};
use crate::log::log::Log;
use crate::record::builder::{BatchBuilder, Record};
use crate::storage::MemoryStorage;
use crate::types::NodeId;

#[test]
fn record_from_another_node_causes_no_visit_to_other_partitions() {
    let network = InProcessNetwork::new();
    let config = ClusterConfig::new("test", [NodeId(0)]);
    let storage = MemoryStorage::new(1);
    let builder = |path| Log::builder(path).storage(storage.shared()).background_threads(false);
    let open = |path, id| builder(path).cluster(id, config.clone(), network.join(id)).open().unwrap();
    builder("/leader").format(NodeId(0), &config).unwrap();
    let leader = open("/leader", NodeId(0));
    leader.cluster().unwrap().wait_for_nodes(1, config.api_timeout).unwrap();
    leader.create_topic("t", TopicConfig::new().partitions(100).durability(Durability::Os)).unwrap();
    let topic = leader.node().local_topics().get("t").unwrap();
    let client = open("/client", NodeId(1));
    let tick = || {
        leader.tick();
        client.tick();
    };
    while client.node().local_topics().get("t").is_err() {
        tick();
    }

    let mut reader = client.reader().topics(["t"]).open().unwrap();
    let mut checked = 0;
    for (round, index) in (0..100).step_by(7).enumerate() {
        let metadata_version = client.node().local_topics().version();
        let visits = reader.visit_count();
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("value")).unwrap();
        let _ = topic.partition(index).unwrap().append(&mut batch).unwrap();
        while reader.try_poll().unwrap().is_empty() {
            tick();
        }
        assert!(reader.try_poll().unwrap().is_empty());
        if round > 0 && client.node().local_topics().version() == metadata_version {
            // One visit returns the record, and the next finds the partition idle again.
            assert_eq!(reader.visit_count() - visits, 2);
            checked += 1;
        }
    }
    assert!(checked > 0);
}
