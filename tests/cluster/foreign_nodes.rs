//! A node of another cluster runs in the place of one of this cluster's nodes.

use std::time::Duration;

use taffrail::{ClusterConfig, Log, NodeId, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const MINUTE: Duration = Duration::from_secs(60);

#[track_caller]
fn send(log: &Log) -> u64 {
    log.producer().open().unwrap().send("t", Record::new("value")).unwrap().wait().unwrap().offset.0
}

/// Replaces the controller with the node of the same id in another cluster, and later puts it back.
fn assert_outlasts_foreign_node(name: &str, voters: &[u32]) {
    let config = ClusterConfig::new(name, voters.iter().copied().map(NodeId));
    let foreign = TestCluster::builder(3).seed(1).config(|_| config.clone()).start();
    let cluster = TestCluster::builder(3).voters(voters.iter().copied()).start();
    cluster.create_topic("t", TopicConfig::new());
    let replaced = cluster.controller();
    let client = cluster.log(replaced % 3 + 1);
    assert_eq!(send(&client), 0);
    let own_disk = cluster.storage(replaced).snapshot();

    cluster.restore(replaced, foreign.storage(replaced).snapshot());
    cluster.try_restart(replaced, config).unwrap();
    assert_eq!(send(&client), 1);
    cluster.run_for(MINUTE / 4);
    for node in (0..=3).filter(|node| *node != replaced) {
        cluster.log(node).check_open().unwrap();
    }

    cluster.restore(replaced, own_disk);
    cluster.restart(replaced);
    cluster.log(replaced).cluster().unwrap().wait_for_nodes(4, MINUTE).unwrap();
    assert_eq!(send(&client), 2);
}

#[test]
fn foreign_controller_stops_no_node() {
    assert_outlasts_foreign_node("other", &[0]);
}

#[test]
fn foreign_controller_with_the_same_cluster_id_stops_no_node() {
    assert_outlasts_foreign_node("test", &[0]);
}

#[test]
#[cfg(feature = "raft")]
fn foreign_voter_stops_no_node() {
    for name in ["test", "other"] {
        assert_outlasts_foreign_node(name, &[1, 2, 3]);
    }
}

#[test]
#[cfg(feature = "raft")]
fn new_node_joins_although_the_first_voter_is_foreign() {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    cluster.wipe(1);
    cluster.try_restart(1, ClusterConfig::new("other", [NodeId(9)])).unwrap();
    cluster.restart(4);
    cluster.log(4).cluster().unwrap().wait_for_nodes(4, MINUTE).unwrap();
}

#[cfg(all(feature = "raft", feature = "tcp"))]
mod tcp {
    use std::net::{SocketAddr, TcpListener};
    use std::sync::Arc;

    use taffrail::storage::MemoryStorage;
    use taffrail::{Error, TcpTransport, Transport};

    use super::*;

    const VOTERS: [NodeId; 3] = [NodeId(0), NodeId(1), NodeId(2)];
    const CONNECTION_TIMEOUT: Duration = Duration::from_millis(300);

    struct Node {
        log: Log,
        disk: MemoryStorage,
        transport: Arc<TcpTransport>,
    }

    fn listen() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").unwrap()
    }

    fn addresses(listeners: &[TcpListener; 3]) -> [SocketAddr; 3] {
        listeners.each_ref().map(|listener| listener.local_addr().unwrap())
    }

    fn open(name: &str, id: NodeId, disk: MemoryStorage, listener: &TcpListener, peers: &[TcpListener; 3]) -> Node {
        let builder = TcpTransport::builder(id)
            .peers(VOTERS.into_iter().zip(addresses(peers)))
            .allow_nodes(NodeId(3)..=NodeId(3))
            .advertise(listener.local_addr().unwrap())
            .connection_timeout(CONNECTION_TIMEOUT)
            .reconnect_backoff(CONNECTION_TIMEOUT / 10, CONNECTION_TIMEOUT / 10);
        let transport = Arc::new(builder.listen(listener.try_clone().unwrap()).unwrap());
        let config = ClusterConfig::new(name, VOTERS);
        let builder = Log::builder("/log").storage(disk.shared());
        let log = builder.cluster(id, config, Arc::clone(&transport)).open().unwrap();
        Node { log, disk, transport }
    }

    fn start(name: &str) -> ([Node; 3], [TcpListener; 3]) {
        let listeners = VOTERS.map(|_| listen());
        let nodes = VOTERS.map(|id| {
            let disk = MemoryStorage::new(0);
            Log::builder("/log").storage(disk.shared()).format(id, &ClusterConfig::new(name, VOTERS)).unwrap();
            open(name, id, disk, &listeners[id.0 as usize], &listeners)
        });
        for node in &nodes {
            node.log.cluster().unwrap().wait_for_nodes(3, MINUTE).unwrap();
        }
        (nodes, listeners)
    }

    fn assert_both_clusters_continue(foreign_name: &str) {
        let ([stopped, ours @ ..], our_listeners) = start("test");
        let ([moving, theirs @ ..], their_listeners) = start(foreign_name);
        stopped.log.close().unwrap();
        moving.log.close().unwrap();
        let moved = open(foreign_name, NodeId(0), moving.disk, &our_listeners[0], &their_listeners);
        // A duplicate gives up after at most six timeouts.
        std::thread::sleep(8 * CONNECTION_TIMEOUT);
        for node in ours.iter().chain(&theirs) {
            assert!(!node.transport.is_duplicate(), "{}", node.transport.status());
        }
        moved.log.cluster().unwrap().wait_for_nodes(3, MINUTE).unwrap();
        ours[0].log.create_topic("t", TopicConfig::new()).unwrap();
        assert_eq!(send(&ours[1].log), 0);
    }

    #[test]
    fn foreign_node_at_a_known_address_makes_no_node_a_duplicate() {
        assert_both_clusters_continue("other");
    }

    #[test]
    fn foreign_node_with_the_same_cluster_id_makes_no_node_a_duplicate() {
        assert_both_clusters_continue("test");
    }

    #[test]
    fn duplicates_and_wrong_cluster_ids_are_reported() {
        let (nodes, listeners) = start("test");
        let join = |name, id, disk| {
            let node = open(name, NodeId(id), disk, &listen(), &listeners);
            node.log.cluster().and_then(|cluster| cluster.wait_for_nodes(1, MINUTE)).unwrap_err()
        };
        let error = join("other", 3, MemoryStorage::new(0));
        assert!(matches!(error, Error::InconsistentClusterId { .. }), "{error}");
        let error = join("test", 1, MemoryStorage::new(0));
        assert!(matches!(error, Error::DuplicateNodeId { .. }), "{error}");
        nodes[1].log.check_open().unwrap();
    }
}
