//! Tests of `TcpTransport` on loopback. Misbehaving peers are played by raw sockets.
//!
//! A node opens two connections to each peer: a *control* connection for small, urgent frames such as heartbeats, and a
//! *bulk* connection for frames that carry records.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use taffrail::Transport;
use taffrail::cluster::transport::{Frame, MAX_FRAME_BYTES, PeerStatus, TcpStatus, TcpTransport, TcpTransportBuilder};
use taffrail::testkit::transport_suite;
use taffrail::types::NodeId;

pub(crate) const ANY_PORT: &str = "127.0.0.1:0";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The priority byte in the handshake of a control connection.
const CONTROL: u8 = 0;
/// The priority byte in the handshake of a bulk connection.
const BULK: u8 = 1;
/// A handshake response that accepts the connection: magic, the longest possible timeout, and a zero byte for success.
const ACCEPTED: &[u8] = b"TFRL\xff\xff\xff\xff\0";
/// The id of the peer that a raw socket plays.
const RAW_PEER_ID: u32 = 9;

/// Returns a builder whose connections never time out, so that a timeout cannot make a test pass by accident.
pub(crate) fn builder(id: u32) -> TcpTransportBuilder {
    TcpTransport::builder(NodeId(id)).connection_timeout(Duration::MAX)
}

/// Starts the nodes `0..N`, each with all others as peers.
pub(crate) fn start<const N: usize>(builder: impl Fn(u32) -> TcpTransportBuilder) -> [TcpTransport; N] {
    let listeners = [(); N].map(|()| TcpListener::bind(ANY_PORT).unwrap());
    let peers: Vec<_> =
        (0..).map(NodeId).zip(listeners.iter().map(|listener| listener.local_addr().unwrap())).collect();
    let mut ids = 0..;
    listeners.map(|listener| builder(ids.next().unwrap()).peers(peers.clone()).listen(listener).unwrap())
}

#[track_caller]
pub(crate) fn wait_until(transport: &TcpTransport, mut condition: impl FnMut(&TcpStatus) -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition(&transport.status()) {
        assert!(Instant::now() < deadline, "timed out: {:#?}", transport.status());
        thread::sleep(POLL_INTERVAL);
    }
}

#[track_caller]
fn wait_for_peer(transport: &TcpTransport, id: u32, condition: impl Fn(&PeerStatus) -> bool) {
    wait_until(transport, |status| condition(&status.peers[&NodeId(id)]));
}

#[track_caller]
pub(crate) fn expect_outgoing_error(transport: &TcpTransport, id: u32, text: &str) {
    wait_for_peer(transport, id, |peer| peer.outgoing_error.as_ref().is_some_and(|error| error.contains(text)));
}

#[track_caller]
fn expect_incoming_error(transport: &TcpTransport, id: u32, text: &str) {
    wait_for_peer(transport, id, |peer| peer.incoming_error.as_ref().is_some_and(|error| error.contains(text)));
}

#[track_caller]
pub(crate) fn expect_rejection(transport: &TcpTransport, text: &str) {
    wait_until(transport, |status| status.last_rejection.as_ref().is_some_and(|reason| reason.contains(text)));
}

/// Checks that nodes 0 and 1 exchange frames of both priorities, and receive nothing from other nodes.
#[track_caller]
pub(crate) fn assert_connected(first: &TcpTransport, second: &TcpTransport) {
    let unique = |kind| Frame::from(format!("{kind} {:?}", Instant::now()).into_bytes());
    for (sender, receiver, from, to) in [(first, second, 0, 1), (second, first, 1, 0)] {
        for frame in [unique("control"), unique("bulk").bulk()] {
            wait_until(sender, |_| {
                sender.send(NodeId(to), frame.clone());
                std::iter::from_fn(|| receiver.recv(POLL_INTERVAL)).any(|(source, arrived)| {
                    assert_eq!(source, NodeId(from));
                    arrived.to_bytes() == frame.to_bytes()
                })
            });
        }
    }
}

/// Returns a handshake request to node 0: magic, version, priority, sender id, destination id and timeout.
pub(crate) fn handshake(from: u32, priority: u8) -> Vec<u8> {
    [&b"TFRL\x01"[..], &[priority], &from.to_be_bytes(), &[0; 4], &[0xff; 4]].concat()
}

/// Opens a raw socket to `transport`, without sending a handshake.
pub(crate) fn dial(transport: &TcpTransport) -> TcpStream {
    let socket = TcpStream::connect(transport.local_addr()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Adds `RAW_PEER_ID` as a peer of `transport`, and returns the listener at that peer's address.
fn add_raw_peer(transport: &TcpTransport) -> TcpListener {
    let listener = TcpListener::bind(ANY_PORT).unwrap();
    transport.set_peer(NodeId(RAW_PEER_ID), listener.local_addr().unwrap()).unwrap();
    listener
}

/// Connects to `transport` as `RAW_PEER_ID`, and completes the handshake.
fn connect_raw(transport: &TcpTransport, priority: u8) -> TcpStream {
    let mut socket = dial(transport);
    let mut response = [0; 9];
    socket.write_all(&handshake(RAW_PEER_ID, priority)).unwrap();
    socket.read_exact(&mut response).unwrap();
    assert_eq!(response[8], 0, "{}", transport.status());
    socket
}

/// Accepts the control connection and the bulk connection.
fn accept_raw(listener: &TcpListener) -> [TcpStream; 2] {
    let mut sockets = [(); 2].map(|()| {
        let mut socket = listener.accept().unwrap().0;
        let mut request = [0; 27];
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.read_exact(&mut request).unwrap();
        socket.write_all(ACCEPTED).unwrap();
        (request[5], socket)
    });
    sockets.sort_by_key(|(priority, _)| *priority);
    sockets.map(|(_, socket)| socket)
}

#[track_caller]
fn assert_closed(mut socket: &TcpStream) {
    if let Err(error) = std::io::copy(&mut socket, &mut std::io::sink()) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
fn tcp_transport_conforms() {
    transport_suite(&|_| start(builder).map(|transport| Arc::new(transport) as _));
}

#[test]
fn reconnects_by_host_name_after_a_restart() {
    let [first, second] = start(builder);
    let address = second.local_addr();
    first.set_peer(NodeId(1), format!("localhost:{}", address.port())).unwrap();
    assert_connected(&first, &second);
    second.close();
    wait_until(&first, |status| {
        first.send(NodeId(1), vec![1].into());
        status.to_string().contains(&format!("connecting to {address} failed: Connection refused"))
    });
    wait_for_peer(&first, 1, |peer| peer.queued_bytes == 0);
    assert_connected(&first, &builder(1).peer(NodeId(0), first.local_addr()).bind(address).unwrap());
}

#[test]
fn peers_are_added_moved_and_removed_at_run_time() {
    let first = builder(0).bind(ANY_PORT).unwrap();
    let start_second = || builder(1).peer(NodeId(0), first.local_addr()).bind(ANY_PORT).unwrap();
    let second = start_second();
    expect_outgoing_error(&second, 0, "node 1 is not a peer of node 0");
    first.set_peer(NodeId(1), second.local_addr()).unwrap();
    assert_connected(&first, &second);

    second.remove_peer(NodeId(0));
    expect_incoming_error(&first, 1, "");
    let moved = start_second();
    first.set_peer(NodeId(1), moved.local_addr()).unwrap();
    assert_connected(&first, &moved);

    let _listener = add_raw_peer(&first);
    let socket = connect_raw(&first, CONTROL);
    first.remove_peer(NodeId(RAW_PEER_ID));
    assert_closed(&socket);
}

#[test]
fn address_of_the_wrong_node_is_reported() {
    let [first, second] = start(builder);
    first.set_peer(NodeId(2), second.local_addr()).unwrap();
    expect_outgoing_error(&first, 2, "node 0 reached node 1 at its address for node 2");
    assert_connected(&first, &second);
}

#[test]
fn plaintext_outside_loopback_needs_an_opt_in() {
    for result in [builder(0).bind("0.0.0.0:0"), builder(0).peer(NodeId(1), "192.0.2.1:1").bind(ANY_PORT)] {
        assert!(result.unwrap_err().to_string().contains("set allow_plaintext"));
    }
    // The host name `0` resolves to 0.0.0.0, which is not a loopback address but reaches this machine.
    let [first, second] = start(|id| builder(id).allow_plaintext(id == 0));
    first.set_peer(NodeId(1), format!("0:{}", second.local_addr().port())).unwrap();
    assert_connected(&first, &second);
    second.set_peer(NodeId(0), format!("0:{}", first.local_addr().port())).unwrap();
    expect_outgoing_error(&second, 0, "set allow_plaintext");
}

#[test]
fn invalid_settings_are_rejected() {
    let addresses = ["", "host", ":1", "host:70000", "tcp://host:1"].map(|address| builder(0).peer(NodeId(1), address));
    let settings = [
        builder(0).connection_timeout(Duration::ZERO),
        builder(0).reconnect_backoff(Duration::ZERO, TIMEOUT),
        builder(0).reconnect_backoff(TIMEOUT, POLL_INTERVAL),
        builder(0).max_queued_bytes(0),
    ];
    for builder in addresses.into_iter().chain(settings) {
        assert_eq!(builder.bind(ANY_PORT).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}

#[test]
fn half_a_frame_does_not_delay_other_connections() {
    let [first, second] = start(builder);
    let _listener = add_raw_peer(&first);
    let mut bulk = connect_raw(&first, BULK);
    // A length prefix of 128 MiB, followed by only four bytes.
    bulk.write_all(b"\x08\0\0\0half").unwrap();
    assert_connected(&first, &second);
    let mut control = connect_raw(&first, CONTROL);
    control.write_all(b"\0\0\0\x04beat").unwrap();
    while first.recv(TIMEOUT).unwrap().1.to_bytes() != "beat" {}
}

#[test]
fn half_a_frame_times_out_and_is_discarded() {
    let [node] = start(|id| builder(id).connection_timeout(SHORT_TIMEOUT));
    let _listener = add_raw_peer(&node);
    let mut socket = connect_raw(&node, CONTROL);
    socket.write_all(b"\0\0\0\x08half").unwrap();
    expect_incoming_error(&node, RAW_PEER_ID, "the peer was silent for 300ms");
    assert_closed(&socket);
    assert!(node.recv(Duration::ZERO).is_none());
}

#[test]
fn oversized_frame_closes_the_connection() {
    let [node] = start(builder);
    let _listener = add_raw_peer(&node);
    let mut socket = connect_raw(&node, CONTROL);
    socket.write_all(&u32::try_from(MAX_FRAME_BYTES + 1).unwrap().to_be_bytes()).unwrap();
    expect_incoming_error(&node, RAW_PEER_ID, "a frame of 134217729 bytes exceeds the limit");
    assert_closed(&socket);
}

#[test]
fn malformed_handshakes_are_rejected() {
    let [first, second] = start(builder);
    for (bytes, reason) in [
        (&b"GET / HTTP/1.1\r\n"[..], "not a taffrail node"),
        (b"TFRL\x02\0", "unsupported transport version 2"),
        (&handshake(1, 2), "unknown priority 2"),
        (&handshake(0, CONTROL), "node 0 is not a peer"),
        (b"TFR", "closed the connection"),
    ] {
        dial(&first).write_all(bytes).unwrap();
        expect_rejection(&first, reason);
    }
    assert_connected(&first, &second);
}

#[test]
fn peer_that_never_reads_fills_only_its_own_queue() {
    let [first, second] = start(|id| builder(id).max_queued_bytes(4 << 20));
    let [mut control, bulk] = accept_raw(&add_raw_peer(&first));
    let frame = Frame::new(vec![vec![0; 1 << 20].into(); 64]).bulk();
    first.send(NodeId(RAW_PEER_ID), frame.clone());
    bulk.peek(&mut [0]).unwrap();
    (0..100).for_each(|_| first.send(NodeId(RAW_PEER_ID), frame.clone()));
    wait_for_peer(&first, RAW_PEER_ID, |peer| (peer.queued_bytes, peer.dropped_frames) == (frame.len(), 99));
    assert_connected(&first, &second);

    first.send(NodeId(RAW_PEER_ID), b"beat".to_vec().into());
    let mut bytes = [0; 8];
    control.read_exact(&mut bytes).unwrap();
    assert_eq!(&bytes, b"\0\0\0\x04beat");
    first.close();
    assert_closed(&bulk);
}

#[test]
fn silent_connections_are_replaced_whether_idle_or_blocked() {
    let [node] = start(|id| builder(id).connection_timeout(SHORT_TIMEOUT));
    let listener = add_raw_peer(&node);
    let _silent = accept_raw(&listener);
    node.send(NodeId(RAW_PEER_ID), Frame::new(vec![vec![0; 1 << 20].into(); 64]).bulk());
    expect_outgoing_error(&node, RAW_PEER_ID, "the peer was silent for 300ms");
    // Queue another frame. The bulk connection is blocked in a write, so the queue becomes empty only if the transport
    // gives up on that connection and tries to connect again.
    node.send(NodeId(RAW_PEER_ID), Frame::from(vec![1]).bulk());
    wait_for_peer(&node, RAW_PEER_ID, |peer| peer.queued_bytes == 0);
    expect_outgoing_error(&node, RAW_PEER_ID, "the handshake did not finish");
}

/// Checks that idle connections outlive the connection timeout. Only node 0 has a short timeout. Reconnecting is
/// disabled, so that a new connection cannot hide a closed one.
pub(crate) fn check_idle_connections(builder: fn(u32) -> TcpTransportBuilder) {
    let timeout = |id| if id == 0 { Duration::from_secs(1) } else { Duration::MAX };
    let [first, second] =
        start(|id| builder(id).connection_timeout(timeout(id)).reconnect_backoff(Duration::MAX, Duration::MAX));
    thread::sleep(2 * timeout(0));
    assert_connected(&first, &second);
}

#[test]
fn idle_connections_stay_open() {
    check_idle_connections(builder);
}

#[test]
fn recv_prefers_control_frames_without_starving_bulk_frames() {
    let [first, second, third] = start(|id| if id == 0 { builder(id).max_queued_bytes(100) } else { builder(id) });
    for (id, sender) in [(1, &second), (2, &third)] {
        for frame in [Frame::from(vec![BULK]).bulk(), Frame::from(vec![CONTROL])] {
            (0..101).for_each(|_| sender.send(NodeId(0), frame.clone()));
        }
        wait_for_peer(&first, id, |peer| peer.dropped_frames == 2);
    }
    let frames = std::iter::from_fn(|| first.recv(Duration::ZERO));
    let order: Vec<_> = frames.map(|(from, frame)| (from.0, frame.to_bytes()[0])).collect();
    // After 64 consecutive control frames, one bulk frame goes first.
    assert_eq!(order[..64], [(1, CONTROL), (2, CONTROL)].repeat(32));
    assert_eq!((order[64], order[65], order.len()), ((1, BULK), (1, CONTROL), 400));
}

#[test]
fn connection_flood_is_bounded_and_does_not_lock_out_peers() {
    let [first] = start(builder);
    let flood: Vec<_> = (0..80).map(|_| dial(&first)).collect();
    // At most 64 handshakes may be pending, so the oldest 16 connections are closed.
    flood[..16].iter().for_each(assert_closed);
    expect_rejection(&first, "too many handshakes");
    let second = builder(1).peer(NodeId(0), first.local_addr()).bind(ANY_PORT).unwrap();
    first.set_peer(NodeId(1), second.local_addr()).unwrap();
    assert_connected(&first, &second);

    // A peer that completes its handshakes replaces only its own connection.
    let _listener = add_raw_peer(&first);
    let mut previous = connect_raw(&first, CONTROL);
    for _ in 0..100 {
        assert_closed(&std::mem::replace(&mut previous, connect_raw(&first, CONTROL)));
    }
    assert!(first.status().peers[&NodeId(1)].is_connected());
}

#[test]
fn close_ends_recv_and_handshakes_and_frees_the_port() {
    let [node] = start(builder);
    let incoming = dial(&node);
    let outgoing = add_raw_peer(&node).accept().unwrap().0;
    thread::scope(|scope| {
        scope.spawn(|| assert!(node.recv(Duration::MAX).is_none()));
        node.close();
    });
    TcpListener::bind(node.local_addr()).unwrap();
    assert_closed(&incoming);
    assert_closed(&outgoing);
    assert!(node.set_peer(NodeId(1), "localhost:1").is_err());
}

#[test]
fn idle_transport_notices_that_a_stopped_peer_refuses_connections() {
    let [first, second] = start(builder);
    assert_connected(&first, &second);
    assert!(!first.is_refusing(NodeId(1)));
    drop(second);
    wait_until(&first, |_| first.is_refusing(NodeId(1)));
}
