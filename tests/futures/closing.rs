//! Tests closing the clients of the last running node, over TCP.

use std::net::TcpListener;
use std::time::Duration;

use taffrail::{ClusterConfig, Log, NodeId, Record, TcpTransport, TopicConfig};

use super::executor::block_on;
use crate::support::WATCHDOG;

#[test]
fn last_node_gives_up_and_reports_what_is_unfinished() {
    let root = tempfile::tempdir().unwrap();
    let config = ClusterConfig::new("shop", [0, 1, 2].map(NodeId)).offsets_topic_partitions(1);
    let listeners = [0, 1, 2].map(|id| (NodeId(id), TcpListener::bind("127.0.0.1:0").unwrap()));
    let peers = listeners.each_ref().map(|(id, listener)| (*id, listener.local_addr().unwrap()));
    let mut logs = Vec::new();
    for (id, listener) in listeners {
        let transport = TcpTransport::builder(id).peers(peers).listen(listener).unwrap();
        let directory = root.path().join(id.to_string());
        Log::builder(&directory).format(id, &config).unwrap();
        logs.push(Log::builder(directory).cluster(id, config.clone(), transport).open().unwrap());
    }
    let log = logs.pop().unwrap();
    log.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let blocking = log.producer().open().unwrap();
    blocking.send("t", Record::new("a")).unwrap().wait().unwrap();
    let producer = block_on(log.producer().open_async()).unwrap();
    let builder = log.consumer("g").subscribe(["t"]).auto_commit(Duration::from_secs(3600));
    let mut consumer = block_on(builder.open_async()).unwrap();
    assert_eq!(block_on(consumer.poll()).unwrap().len(), 1);
    drop(logs);

    let delivery = producer.try_send("t", Record::new("b")).unwrap();
    let _ = blocking.send("t", Record::new("c")).unwrap();
    for result in [block_on(consumer.close()), block_on(producer.close()), log.close()] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("before closing"), "{error}");
    }
    block_on(delivery).unwrap_err();
}
