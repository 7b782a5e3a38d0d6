//! A staging cluster that starts from snapshots of a production cluster's disks.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use taffrail::cluster::transport::TcpTransport;
use taffrail::storage::MemoryStorage;
use taffrail::{ClusterConfig, Log, NodeId, Transport};

use crate::connections::{ANY_PORT, TIMEOUT, assert_connected, builder, expect_outgoing_error, wait_until};

/// The nodes from this id on were added later, and no node lists them.
const ADDED: u32 = 2;

fn reserve_addresses() -> [SocketAddr; 4] {
    [(); 4].map(|()| TcpListener::bind(ANY_PORT).unwrap()).map(|listener| listener.local_addr().unwrap())
}

/// Opens a node. The `addresses` are indexed by node id.
fn open(id: u32, disk: &MemoryStorage, addresses: &[SocketAddr], is_advertised: bool) -> (Log, Arc<TcpTransport>) {
    let address = addresses[id as usize];
    let listed = (0..ADDED).map(NodeId).zip(addresses);
    let mut transport = builder(id).peers(listed).allow_nodes(NodeId(0)..=NodeId(9));
    if is_advertised {
        transport = transport.advertise(address);
    }
    let transport = Arc::new(transport.bind(address).unwrap());
    let config = ClusterConfig::new("shop", [NodeId(0)]).session_timeout(Duration::from_secs(1));
    let builder = Log::builder("/log").storage(disk.shared()).format_if_empty(true);
    let log = builder.cluster(NodeId(id), config, Arc::clone(&transport)).open().unwrap();
    (log, transport)
}

#[test]
fn copy_of_a_cluster_never_contacts_its_original() {
    for do_listed_nodes_advertise in [true, false] {
        let start = |id, disk: &_, addresses: &[_]| open(id, disk, addresses, do_listed_nodes_advertise || id >= ADDED);
        let production = reserve_addresses();
        let disks = [0, 1, 2].map(MemoryStorage::new);
        let originals = [0, 1, 2].map(|id| start(id, &disks[id as usize], &production).0);
        originals[0].cluster().unwrap().wait_for_nodes(3, TIMEOUT).unwrap();
        let snapshot = disks[0].snapshot();
        let staging = reserve_addresses();
        for log in originals.into_iter().rev() {
            log.close().unwrap();
        }
        let listeners = production.map(|address| TcpListener::bind(address).unwrap());

        // Node 1 of the copy is down, and it has no node 2. A new node joins it, and both nodes are deployed again.
        let new_disk = MemoryStorage::new(3);
        for _ in 0..2 {
            let nodes = [start(0, &snapshot, &staging), start(3, &new_disk, &staging)];
            for (log, _) in &nodes {
                log.cluster().unwrap().wait_for_nodes(2, TIMEOUT).unwrap();
            }
            for (log, transport) in nodes.iter().rev() {
                assert!(!transport.status().peers.contains_key(&NodeId(ADDED)), "{}", transport.status());
                log.clone().close().unwrap();
            }
        }
        for listener in listeners {
            listener.set_nonblocking(true).unwrap();
            assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        }
    }
}

#[test]
fn process_at_the_expected_address_replaces_a_stranger() {
    for is_configured in [true, false] {
        let [own, expected, other, _] = reserve_addresses();
        let node = builder(0).allow_nodes(NodeId(1)..=NodeId(1)).bind(own).unwrap();
        if is_configured {
            node.set_peer(NodeId(1), expected).unwrap();
        } else {
            node.learn_addresses(&[(NodeId(1), expected.to_string())]);
        }
        let start = |address| builder(1).peer(NodeId(0), own).advertise(address).bind(address).unwrap();
        let stranger = start(other);
        assert_connected(&node, &stranger);

        let original = start(expected);
        wait_until(&original, |status| status.peers[&NodeId(0)].is_connected());
        assert_connected(&node, &original);
        wait_until(&stranger, |status| {
            stranger.send(NodeId(0), vec![1].into());
            status.to_string().contains("another process is connected as node 1")
        });
    }
}

/// A node that restarts quickly can connect before its peer has read the end of the previous connection. Its transport
/// connects as soon as it is bound, so it does not know its cluster yet.
#[test]
fn second_process_is_not_reported_as_a_duplicate_at_once() {
    for has_first_joined in [false, true] {
        let node = builder(0).allow_nodes(NodeId(1)..=NodeId(1)).bind(ANY_PORT).unwrap();
        let advertising = |address| builder(1).peer(NodeId(0), node.local_addr()).advertise(address);
        let [first_address, second_address, ..] = reserve_addresses();
        let first = advertising(first_address).bind(first_address).unwrap();
        if has_first_joined {
            node.learn_cluster("shop", Some([1; 16]));
            first.learn_cluster("shop", Some([1; 16]));
        }
        wait_until(&first, |status| status.peers[&NodeId(0)].is_connected());
        let second = advertising(second_address).reconnect_backoff(Duration::MAX, Duration::MAX);
        let second = second.bind(second_address).unwrap();
        expect_outgoing_error(&second, 0, "the previous connection of node 1 has not ended yet");
    }
}
