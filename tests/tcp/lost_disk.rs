//! The first node of a grown cluster loses its disk, and still lists itself as the only voter.

use std::net::TcpListener;
use std::sync::Arc;

use taffrail::cluster::transport::TcpTransport;
use taffrail::error::LogDirProblem;
use taffrail::storage::MemoryStorage;
use taffrail::{ClusterConfig, Error, Log, NodeId, Record, TopicConfig};

use crate::connections::{ANY_PORT, TIMEOUT, wait_until};

fn config() -> ClusterConfig {
    ClusterConfig::new("test", [NodeId(0)])
}

fn formatted_disk() -> MemoryStorage {
    let disk = MemoryStorage::new(0);
    Log::builder("/log").storage(disk.shared()).format(NodeId(0), &config()).unwrap();
    disk
}

fn open(id: u32, disk: &MemoryStorage, listeners: &[TcpListener], peers: &[u32]) -> (Log, Arc<TcpTransport>) {
    let address = |id: u32| listeners[id as usize].local_addr().unwrap();
    let transport = TcpTransport::builder(NodeId(id))
        .peers(peers.iter().map(|&peer| (NodeId(peer), address(peer))))
        .allow_nodes(NodeId(0)..=NodeId(2))
        .advertise(address(id));
    let transport = Arc::new(transport.listen(listeners[id as usize].try_clone().unwrap()).unwrap());
    let builder = Log::builder("/log").storage(disk.shared()).format_if_empty(true);
    (builder.cluster(NodeId(id), config(), Arc::clone(&transport)).open().unwrap(), transport)
}

fn send(log: &Log) -> u64 {
    log.ensure_topic("t", TopicConfig::new()).unwrap();
    log.producer().open().unwrap().send("t", Record::new("value")).unwrap().wait().unwrap().offset.0
}

#[test]
fn second_cluster_stops_and_its_node_rejoins_with_an_empty_directory() {
    let listeners = [0; 3].map(|_| TcpListener::bind(ANY_PORT).unwrap());
    let (first, _) = open(0, &formatted_disk(), &listeners, &[]);
    let others = [1, 2].map(|id| open(id, &MemoryStorage::new(0), &listeners, &[0]).0);
    first.cluster().unwrap().wait_for_nodes(3, TIMEOUT).unwrap();
    for id in [1, 2] {
        first.cluster().unwrap().add_voter(NodeId(id)).unwrap();
    }
    assert_eq!(send(&first), 0);
    first.close().unwrap();

    let (second, transport) = open(0, &formatted_disk(), &listeners, &[]);
    wait_until(&transport, |_| second.list_topics().is_err());
    let error = second.list_topics().unwrap_err();
    assert!(matches!(error, Error::InvalidLogDir { reason: LogDirProblem::Superseded, .. }), "{error}");
    drop((second, transport));
    assert_eq!(send(&others[0]), 1);

    let (rejoined, _) = open(0, &MemoryStorage::new(0), &listeners, &[1, 2]);
    assert_eq!(send(&rejoined), 2);
}
