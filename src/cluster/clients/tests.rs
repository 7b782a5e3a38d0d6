//! Tests the work that the clients of another node's partitions cause.

use bytes::Bytes;

use crate::clock::MonotonicTime;
use crate::cluster::transport::InProcessNetwork;
use crate::config::{ClusterConfig, Durability, TopicConfig};
use crate::error::Result;
use crate::log::Log;
use crate::node::produce::{Acknowledgement, ClosedBatch, SenderOptions};
use crate::partition::AppendCondition;
use crate::record::builder::{BatchBuilder, Record};
use crate::storage::MemoryStorage;
use crate::types::{Acks, NodeId, Offset};

/// Returns the node that leads the 100 partitions of the topic `t`, and another node.
fn leader_and_client() -> (Log, Log) {
    let network = InProcessNetwork::new();
    let config = ClusterConfig::new("test", [NodeId(0)]);
    let storage = MemoryStorage::new(1);
    let builder = |path| Log::builder(path).storage(storage.shared()).background_threads(false);
    let open = |path, id| builder(path).cluster(id, config.clone(), network.join(id)).open().unwrap();
    builder("/leader").format(NodeId(0), &config).unwrap();
    let leader = open("/leader", NodeId(0));
    leader.cluster().unwrap().wait_for_nodes(1, config.api_timeout).unwrap();
    leader.create_topic("t", TopicConfig::new().partitions(100).durability(Durability::Os)).unwrap();
    let client = open("/client", NodeId(1));
    while client.node().local_topics().get("t").is_err() {
        leader.tick();
        client.tick();
    }
    (leader, client)
}

struct TestBatch(BatchBuilder);

impl ClosedBatch for TestBatch {
    fn builder(&mut self) -> &mut BatchBuilder {
        &mut self.0
    }

    fn share(&mut self) -> Result<Bytes> {
        self.0.encode().map(Bytes::copy_from_slice)
    }

    fn condition(&self) -> Option<AppendCondition> {
        None
    }

    fn complete(self: Box<Self>, _: Result<Acknowledgement>) {}
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn request_waits_for_its_batches_while_the_tasks_are_polled() {
    let (leader, client) = leader_and_client();
    let topic = leader.node().local_topics().get("t").unwrap();
    let options = SenderOptions { acks: Acks::Leader, producer_id: None, transaction: None };
    let sender = client.node().batch_sender(options).unwrap();
    let partition = sender.clone().for_partition(topic.id, ("t", 0).into());
    let end_after_ticks = || {
        for _ in 0..20 {
            client.tick();
            leader.tick();
        }
        topic.partition(0).unwrap().log_end_offset()
    };
    sender.send_together(&mut || {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("value")).unwrap();
        partition.clone().send(Box::new(TestBatch(batch)), MonotonicTime(u64::MAX));
        assert_eq!(end_after_ticks(), Offset(0));

        // A call that ends meanwhile may have added batches to the request, and will wait for them.
        sender.send_together(&mut || {});
        assert_eq!(end_after_ticks(), Offset(1));
    });
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn record_from_another_node_causes_no_visit_to_other_partitions() {
    let (leader, client) = leader_and_client();
    let topic = leader.node().local_topics().get("t").unwrap();
    let mut reader = client.reader().topics(["t"]).open().unwrap();
    let mut checked = 0;
    for (round, index) in (0..100).step_by(7).enumerate() {
        let metadata_version = client.node().local_topics().version();
        let visits = reader.visit_count();
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("value")).unwrap();
        let _ = topic.partition(index).unwrap().append(&mut batch).unwrap();
        while reader.try_poll().unwrap().is_empty() {
            leader.tick();
            client.tick();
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
