//! Tests the transport of the `tokio_transport` example. `.ci/run examples` runs the program itself.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use taffrail::cluster::transport::MAX_FRAME_BYTES;
use taffrail::{NodeId, Transport};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::programs::tokio_transport::transport::TokioTransport;

const TIMEOUT: Duration = Duration::from_secs(60);
const CONTROL: u32 = 0;
const BULK: u32 = 1;

fn bind(runtime: &Runtime) -> TcpListener {
    runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap()
}

/// Starts node 2. The test plays node 1, which opens the connections, so nothing listens at the address of node 1.
fn start_second_node(runtime: &Runtime) -> (TokioTransport, SocketAddr) {
    let listener = bind(runtime);
    let address = listener.local_addr().unwrap();
    let addresses = BTreeMap::from([(NodeId(1), "127.0.0.1:1".parse().unwrap()), (NodeId(2), address)]);
    (TokioTransport::start(runtime.handle(), NodeId(2), listener, &addresses), address)
}

/// Connects as node 1, and exchanges hellos.
fn connect(address: SocketAddr, priority: u32) -> TcpStream {
    exchange_hellos(TcpStream::connect(address).unwrap(), priority)
}

fn exchange_hellos(mut stream: TcpStream, priority: u32) -> TcpStream {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all([1, 2, priority].map(u32::to_be_bytes).as_flattened()).unwrap();
    stream.read_exact(&mut [0; 12]).unwrap();
    stream
}

fn assert_delivers(stream: &mut TcpStream, transport: &TokioTransport) {
    stream.write_all(b"\0\0\0\x02hi").unwrap();
    let (from, frame) = transport.recv(TIMEOUT).unwrap();
    assert_eq!((from, frame.to_bytes()), (NodeId(1), "hi".into()));
}

/// Reads until the transport closes the connection, and returns the number of keep-alives that it sent.
fn keep_alives_until_closed(stream: TcpStream) -> usize {
    let mut bytes = Vec::new();
    stream.take(100).read_to_end(&mut bytes).unwrap();
    assert!(bytes.len() < 100, "the connection stayed open");
    bytes.len() / 4
}

#[test]
fn transport_passes_the_conformance_suite() {
    let runtime = Runtime::new().unwrap();
    taffrail::testkit::transport_suite(&|nodes| {
        let listeners = nodes.map(|id| (id, bind(&runtime)));
        let addresses = listeners.iter().map(|(id, listener)| (*id, listener.local_addr().unwrap())).collect();
        listeners.map(|(id, listener)| Arc::new(TokioTransport::start(runtime.handle(), id, listener, &addresses)) as _)
    });
}

#[test]
fn both_neighbours_report_a_stopped_node_until_it_returns() {
    let runtime = Runtime::new().unwrap();
    let listeners = [1, 2, 3].map(|id| (NodeId(id), bind(&runtime)));
    let addresses = listeners.iter().map(|(id, listener)| (*id, listener.local_addr().unwrap())).collect();
    let start = |(id, listener)| TokioTransport::start(runtime.handle(), id, listener, &addresses);
    let [lower, stopped, higher] = listeners.map(start);
    let wait_for_reports = |expected: bool| {
        let started = Instant::now();
        while [&lower, &higher].iter().any(|peer| peer.is_refusing(NodeId(2)) != expected) {
            assert!(started.elapsed() < TIMEOUT, "`is_refusing` did not become {expected}");
            std::thread::sleep(Duration::from_millis(10));
        }
    };

    runtime.block_on(stopped.shutdown());
    wait_for_reports(true);
    assert!(!lower.is_refusing(NodeId(3)) && !higher.is_refusing(NodeId(1)));

    let listener = runtime.block_on(TcpListener::bind(addresses[&NodeId(2)])).unwrap();
    let _restarted = start((NodeId(2), listener));
    wait_for_reports(false);
}

#[test]
fn oversized_frame_is_not_read() {
    let runtime = Runtime::new().unwrap();
    let (_transport, address) = start_second_node(&runtime);
    let mut stream = connect(address, BULK);
    let len = MAX_FRAME_BYTES + 1;
    stream.write_all(&u32::try_from(len).unwrap().to_be_bytes()).unwrap();

    // Under Wine, a large write can block for ever if the peer resets the connection during it.
    let piece = [0; 4096];
    let written = (0..len / piece.len()).try_for_each(|_| stream.write_all(&piece));
    assert!(written.is_err());
}

#[test]
fn second_connection_with_the_same_id_is_rejected() {
    let runtime = Runtime::new().unwrap();
    let (transport, address) = start_second_node(&runtime);
    let mut first = connect(address, CONTROL);
    assert_delivers(&mut first, &transport);

    assert_eq!(keep_alives_until_closed(connect(address, CONTROL)), 0);
    assert_delivers(&mut first, &transport);
}

#[test]
fn peer_does_not_wait_for_silent_connections_to_time_out() {
    let runtime = Runtime::new().unwrap();
    let (transport, address) = start_second_node(&runtime);
    let mut silent: Vec<_> = (0..70).map(|_| TcpStream::connect(address).unwrap()).collect();
    assert_delivers(&mut connect(address, CONTROL), &transport);

    // The oldest connections have made room, and a later one has not timed out yet.
    assert_delivers(&mut exchange_hellos(silent.remove(50), BULK), &transport);
    assert_eq!(keep_alives_until_closed(silent.remove(0)), 0);
}

#[test]
fn silent_peer_is_disconnected_and_can_return() {
    let runtime = Runtime::new().unwrap();
    let (transport, address) = start_second_node(&runtime);
    assert!(keep_alives_until_closed(connect(address, CONTROL)) > 0);
    assert_delivers(&mut connect(address, CONTROL), &transport);
}

#[test]
fn close_ends_recv_and_the_connections() {
    let runtime = Runtime::new().unwrap();
    let (transport, address) = start_second_node(&runtime);
    let stream = connect(address, CONTROL);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(transport.recv(Duration::MAX).is_none()));
        transport.close();
    });
    keep_alives_until_closed(stream);
}

#[test]
fn debug_output_leaves_out_the_queues() {
    let runtime = Runtime::new().unwrap();
    let (transport, _) = start_second_node(&runtime);
    assert_eq!(format!("{transport:?}"), "TokioTransport { id: NodeId(2), .. }");
}
