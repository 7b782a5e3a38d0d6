//! Nodes that learn each other's addresses, over TCP with mutual TLS.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use taffrail::cluster::transport::{TcpTransport, TcpTransportBuilder};
use taffrail::storage::MemoryStorage;
use taffrail::{ClusterConfig, Error, Log, NodeId, Record, TopicConfig, Transport};

use crate::connections::{
    ANY_PORT, TIMEOUT, assert_connected, builder, expect_outgoing_error, expect_rejection, wait_until,
};
use crate::tls::secure;

/// Listens on `address`, and advertises it.
fn listen(builder: TcpTransportBuilder, address: impl std::net::ToSocketAddrs) -> TcpTransport {
    let listener = TcpListener::bind(address).unwrap();
    builder.advertise(listener.local_addr().unwrap()).listen(listener).unwrap()
}

fn member(id: u32) -> TcpTransportBuilder {
    secure(id).allow_nodes(NodeId(0)..=NodeId(2))
}

fn config() -> ClusterConfig {
    ClusterConfig::new("test", [NodeId(0)])
}

struct Node {
    log: Log,
    transport: Arc<TcpTransport>,
}

impl Node {
    fn open(id: u32, disk: &MemoryStorage, transport: TcpTransport) -> Self {
        let transport = Arc::new(transport);
        let builder = Log::builder("/log").storage(disk.shared());
        let log = builder.cluster(NodeId(id), config(), Arc::clone(&transport)).open().unwrap();
        Self { log, transport }
    }

    fn found(builder: TcpTransportBuilder) -> Self {
        let disk = MemoryStorage::new(0);
        Log::builder("/log").storage(disk.shared()).format(NodeId(0), &config()).unwrap();
        Self::open(0, &disk, listen(builder, ANY_PORT))
    }

    /// Starts a node at a new address, with node 0 as its only peer.
    fn join(id: u32, disk: &MemoryStorage, founder: SocketAddr) -> Self {
        Self::open(id, disk, listen(member(id).peer(NodeId(0), founder), ANY_PORT))
    }

    fn wait_for_nodes(&self, count: usize) -> taffrail::Result<()> {
        self.log.cluster()?.wait_for_nodes(count, TIMEOUT)
    }

    fn send(&self) -> u64 {
        let producer = self.log.producer().open().unwrap();
        producer.send("orders", Record::new("value")).unwrap().wait().unwrap().offset.0
    }
}

#[test]
fn nodes_join_move_and_restart_with_outdated_peer_lists() {
    let founder = Node::found(member(0));
    let seed = founder.transport.local_addr();
    let disks = [MemoryStorage::new(1), MemoryStorage::new(2)];
    let first = Node::join(1, &disks[0], seed);
    first.wait_for_nodes(2).unwrap();
    first.log.cluster().unwrap().add_voter(NodeId(1)).unwrap();
    first.log.cluster().unwrap().remove_voter(NodeId(0)).unwrap();

    // The only peer of this node is no longer the controller.
    let second = Node::join(2, &disks[1], seed);
    second.wait_for_nodes(3).unwrap();
    second.log.create_topic("orders", TopicConfig::new().replication_factor(3)).unwrap();
    assert_eq!(second.send(), 0);

    // Node 0 never returns. Node 2 has no metadata log, so only its stored addresses lead it to the controller.
    let [first_address, second_address] = [&first, &second].map(|node| node.transport.local_addr());
    for node in [founder, second, first] {
        node.log.close().unwrap();
    }
    let second = Node::open(2, &disks[1], listen(member(2).peer(NodeId(0), seed), second_address));
    let first = Node::open(1, &disks[0], listen(member(1).peer(NodeId(0), seed), first_address));
    second.wait_for_nodes(2).unwrap();
    assert_eq!(second.send(), 1);

    // The controller moves, and lists a running node. That node follows it, although it does not list it.
    first.log.close().unwrap();
    let first = Node::open(1, &disks[0], listen(member(1).peer(NodeId(2), second_address), ANY_PORT));
    first.wait_for_nodes(2).unwrap();
    assert_eq!(second.send(), 2);
}

#[test]
fn voters_that_have_all_moved_find_each_other_through_a_node_that_is_no_voter() {
    // A seed that keeps its address also keeps the voters' old ones, and passes them on.
    for does_seed_move in [true, false] {
        let disks = [0, 1, 2].map(MemoryStorage::new);
        Log::builder("/log").storage(disks[0].shared()).format(NodeId(0), &config()).unwrap();
        let start_all = |seed_address: &str| {
            let seed = Node::open(0, &disks[0], listen(member(0), seed_address));
            let address = seed.transport.local_addr();
            [seed, Node::join(1, &disks[1], address), Node::join(2, &disks[2], address)]
        };
        let nodes = start_all(ANY_PORT);
        nodes[0].wait_for_nodes(3).unwrap();
        let cluster = nodes[0].log.cluster().unwrap();
        cluster.add_voter(NodeId(1)).unwrap();
        cluster.add_voter(NodeId(2)).unwrap();
        cluster.remove_voter(NodeId(0)).unwrap();
        nodes[0].log.create_topic("orders", TopicConfig::new().replication_factor(3)).unwrap();
        assert_eq!(nodes[0].send(), 0);
        let old_address = nodes[0].transport.local_addr().to_string();
        for node in nodes {
            node.log.close().unwrap();
        }

        let nodes = start_all(if does_seed_move { ANY_PORT } else { &old_address });
        nodes[0].wait_for_nodes(3).unwrap();
        assert_eq!(nodes[0].send(), 1);
    }
}

#[test]
fn known_address_and_valid_certificate_do_not_admit_a_node() {
    let first = listen(secure(0).allow_nodes(NodeId(1)..=NodeId(1)), ANY_PORT);
    let [second, third] = [1, 2].map(|id| listen(secure(id).peer(NodeId(0), first.local_addr()), ANY_PORT));
    assert_connected(&first, &second);
    first.remove_peer(NodeId(1));
    first.learn_addresses(&[(NodeId(1), second.local_addr().to_string()), (NodeId(2), third.local_addr().to_string())]);
    wait_until(&second, |status| {
        second.send(NodeId(0), vec![1].into());
        status.to_string().contains("node 1 is not a peer")
    });
    expect_outgoing_error(&third, 0, "node 2 is not a peer");
    assert!(first.status().peers.is_empty());
}

#[test]
fn configured_address_replaces_the_learned_one() {
    let node = member(0).bind(ANY_PORT).unwrap();
    node.set_peer(NodeId(1), "127.0.0.1:1").unwrap();
    node.learn_addresses(&[(NodeId(1), "127.0.0.1:2".to_owned()), (NodeId(2), "127.0.0.1:3".to_owned())]);
    expect_outgoing_error(&node, 1, "connecting to 127.0.0.1:1 failed");
    expect_outgoing_error(&node, 2, "connecting to 127.0.0.1:3 failed");
    assert!(!node.status().to_string().contains("connecting to 127.0.0.1:2"), "{}", node.status());

    node.learn_addresses(&[]);
    assert_eq!(node.status().peers.into_keys().collect::<Vec<_>>(), [NodeId(1)]);
}

#[test]
fn more_peers_than_the_limit_can_come_and_go() {
    let voter = listen(builder(0).allow_nodes(NodeId(1)..=NodeId(300)), ANY_PORT);
    for id in 1..=300 {
        let client = listen(builder(id).peer(NodeId(0), voter.local_addr()), ANY_PORT);
        wait_until(&client, |status| status.peers[&NodeId(0)].is_connected());
        // Every other peer leaves the metadata while it is still connected. The rest never register.
        if id % 2 == 0 {
            voter.learn_addresses(&[(NodeId(id), client.local_addr().to_string())]);
            voter.learn_addresses(&[]);
            assert!(voter.status().peers.contains_key(&NodeId(id)));
        }
        drop(client);
        wait_until(&voter, |status| status.peers.is_empty());
    }
}

#[test]
fn closed_client_only_node_leaves_no_peer_on_any_node() {
    let founder = Node::found(member(0));
    let seed = founder.transport.local_addr();
    let observer = Node::join(1, &MemoryStorage::new(1), seed);
    let log = Log::builder("/log").storage(MemoryStorage::new(2).shared()).client_only(true);
    let log = log.cluster(NodeId(2), config(), listen(member(2).peer(NodeId(0), seed), ANY_PORT)).open().unwrap();
    observer.wait_for_nodes(3).unwrap();
    log.close().unwrap();
    for node in [&founder, &observer] {
        wait_until(&node.transport, |status| !status.peers.contains_key(&NodeId(2)));
    }
}

#[test]
fn second_process_on_a_copy_stops_without_disturbing_the_first() {
    let founder = Node::found(member(0).connection_timeout(Duration::from_secs(2)));
    let seed = founder.transport.local_addr();
    let disk = MemoryStorage::new(1);
    let original = Node::join(1, &disk, seed);
    original.wait_for_nodes(2).unwrap();
    founder.log.create_topic("orders", TopicConfig::new().replication_factor(2)).unwrap();
    assert_eq!(founder.send(), 0);
    let before = founder.log.partition_states("orders").unwrap();

    let copy = Node::join(1, &disk.snapshot(), seed);
    let result = copy.wait_for_nodes(1);
    assert!(matches!(result, Err(Error::DuplicateNodeId { node: NodeId(1), .. })), "{result:?}");
    expect_rejection(&founder.transport, "another process is connected as node 1, from 127.0.0.1");
    assert_eq!(original.send(), 1);
    assert_eq!(founder.log.partition_states("orders").unwrap(), before);
}

#[test]
fn first_process_outlasts_a_second_that_another_peer_has_accepted() {
    const PEER_TIMEOUT: Duration = Duration::from_secs(1);
    let [restarted, other] = [0, 2].map(|id| listen(member(id).connection_timeout(PEER_TIMEOUT), ANY_PORT));
    let original = listen(member(1).peer(NodeId(2), other.local_addr()), ANY_PORT);
    wait_until(&original, |status| status.peers[&NodeId(2)].is_connected());
    std::thread::sleep(4 * PEER_TIMEOUT);

    // The original is rejected before the copy is.
    let copy = listen(member(1).peer(NodeId(0), restarted.local_addr()), ANY_PORT);
    wait_until(&copy, |status| status.peers[&NodeId(0)].is_connected());
    original.set_peer(NodeId(0), restarted.local_addr()).unwrap();
    expect_outgoing_error(&original, 0, "another process");
    copy.set_peer(NodeId(2), other.local_addr()).unwrap();

    wait_until(&original, |status| status.peers[&NodeId(0)].is_connected() || original.is_duplicate());
    assert_eq!([original.is_duplicate(), copy.is_duplicate()], [false, true]);
}
