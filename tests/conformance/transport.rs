//! Runs the transport conformance suite against correct and broken transports, and tests `InProcessNetwork`.
//!
//! The rule numbers in the suite's failure messages refer to the documentation of [`Transport`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use taffrail::cluster::transport::{Frame, InProcessNetwork, InProcessTransport, Transport};
use taffrail::testkit::transport_suite;
use taffrail::types::NodeId;

/// Replaces `Transport::send`. The `u32` is the number of frames that the node has sent before this one.
type SendFn = fn(&InProcessTransport, u32, NodeId, Frame);

#[derive(Debug)]
struct HookedTransport {
    inner: InProcessTransport,
    count: AtomicU32,
    send: SendFn,
    /// The node that this transport reports as refusing connections.
    refusing: Option<NodeId>,
}

impl Transport for HookedTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        (self.send)(&self.inner, self.count.fetch_add(1, Ordering::Relaxed), to, frame);
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        self.inner.recv(timeout)
    }

    fn is_refusing(&self, node: NodeId) -> bool {
        self.refusing == Some(node)
    }
}

/// Runs the suite on in-process transports whose `send` is replaced by the given function.
fn check_hooked(send: SendFn) {
    transport_suite(&|nodes| {
        let network = InProcessNetwork::new();
        nodes.map(|node| {
            Arc::new(HookedTransport { inner: network.join(node), count: 0.into(), send, refusing: None }) as _
        })
    });
}

/// Sends `frame` from `sender` to node 2 `count` times, and returns the number of frames that `receiver` gets.
fn transfer(sender: &InProcessTransport, receiver: &InProcessTransport, frame: &Frame, count: usize) -> usize {
    (0..count).for_each(|_| sender.send(NodeId(2), frame.clone()));
    std::iter::from_fn(|| receiver.recv(Duration::ZERO)).count()
}

#[test]
fn in_process_transport_conforms() {
    transport_suite(&|nodes| {
        let network = InProcessNetwork::new();
        nodes.map(|node| Arc::new(network.join(node)) as _)
    });
}

#[test]
fn suite_accepts_loss_and_duplication() {
    check_hooked(|inner, count, to, frame| (0..count % 3).for_each(|_| inner.send(to, frame.clone())));
}

#[test]
#[should_panic(expected = "rule 1")]
fn suite_rejects_partial_frames() {
    check_hooked(|inner, _, to, frame| inner.send(to, frame.chunks()[0].clone().into()));
}

#[test]
#[should_panic(expected = "rule 2")]
fn suite_rejects_delivery_to_the_wrong_node() {
    check_hooked(|inner, _, to, frame| (to.0..3).for_each(|to| inner.send(NodeId(to), frame.clone())));
}

#[test]
#[should_panic(expected = "rule 6")]
fn suite_rejects_refusals_that_only_lower_ids_report() {
    transport_suite(&|nodes| {
        let network = InProcessNetwork::new();
        nodes.map(|node| {
            let send: SendFn = |inner, _, to, frame| inner.send(to, frame);
            let refusing = Some(NodeId(node.0 + 1));
            Arc::new(HookedTransport { inner: network.join(node), count: 0.into(), send, refusing }) as _
        })
    });
}

#[test]
fn in_process_queues_are_bounded() {
    let network = InProcessNetwork::new();
    let sender = network.join(NodeId(1));
    let receiver = network.join(NodeId(2));
    let mebibytes = |count| Frame::new(vec![vec![0; 1 << 20].into(); count]);
    // A queue holds at most 4,096 frames or 256 MiB, and a frame at most 128 MiB. Draining a queue frees its space.
    for _ in 0..2 {
        assert_eq!(transfer(&sender, &receiver, &vec![0].into(), 5000), 4096);
        assert_eq!(transfer(&sender, &receiver, &mebibytes(1), 300), 256);
        assert_eq!(transfer(&sender, &receiver, &mebibytes(129), 1), 0);
    }
}

#[test]
fn disconnected_node_neither_sends_nor_receives() {
    let network = InProcessNetwork::new();
    let sender = network.join(NodeId(1));
    let receiver = network.join(NodeId(2));
    for node in [NodeId(1), NodeId(2)] {
        network.disconnect(node);
        assert_eq!(transfer(&sender, &receiver, &vec![0].into(), 1), 0);
        network.reconnect(node);
        assert_eq!(transfer(&sender, &receiver, &vec![0].into(), 1), 1);
    }
}

#[test]
fn joining_again_replaces_the_previous_transport() {
    let network = InProcessNetwork::new();
    let [old, new, receiver] = [1, 1, 2].map(|id| network.join(NodeId(id)));
    assert_eq!(transfer(&old, &receiver, &vec![0].into(), 1), 0);
    drop(old);
    assert_eq!(transfer(&new, &receiver, &vec![0].into(), 1), 1);
}

#[test]
fn close_unblocks_recv() {
    let transport = InProcessNetwork::new().join(NodeId(1));
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(transport.recv(Duration::MAX).is_none()));
        transport.close();
    });
}
