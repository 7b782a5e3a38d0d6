//! Conformance suite for [`Transport`].
//!
//! The numbers in failure messages refer to the rules documented on [`Transport`].

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;

use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::cluster::transport::{Frame, Transport};
use crate::types::NodeId;
use crate::util::collections::SortedSet;

const NODES: [NodeId; 3] = [NodeId(0), NodeId(1), NodeId(2)];
const UNKNOWN_NODE: NodeId = NodeId(99);
/// The time after which a frame that is sent repeatedly counts as undeliverable.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
const LARGEST_FRAME_BYTES: usize = 4_000_000;
const SHORT_WAIT: Duration = Duration::from_millis(10);
/// A transport that reports no stopped node within this time is taken to be unable to tell.
const FIRST_REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time within which the other nodes must then report it too.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The transports of [`NODES`].
type Network = [Arc<dyn Transport>; 3];

/// Checks that an implementation satisfies the [`Transport`] contract.
///
/// `connect` is called once per check. It creates a new network of the given nodes, and returns their transports in
/// the same order. The suite tolerates lost, delayed, duplicated and reordered frames. It uses threads and real time,
/// and cannot check authentication or memory use.
///
/// # Panics
///
/// Panics at the first violation, naming the rule. Hangs if `send` blocks or `recv` ignores its timeout.
pub fn transport_suite(connect: &dyn Fn([NodeId; 3]) -> Network) {
    let checks = [
        recv_times_out,
        frames_reach_only_their_destination,
        frames_of_all_sizes_arrive_unaltered,
        concurrent_frames_are_not_interleaved,
        send_does_not_wait_for_the_receiver,
        closed_peer_does_not_affect_others,
        all_peers_or_none_report_a_refusal,
    ];
    for check in checks {
        let network = connect(NODES);
        check(&network);
        for transport in network {
            transport.close();
        }
    }
}

fn recv_times_out(network: &Network) {
    for timeout in [Duration::ZERO, SHORT_WAIT] {
        assert!(network[0].recv(timeout).is_none(), "rule 1: received a frame that was never sent");
    }
}

fn frames_reach_only_their_destination(network: &Network) {
    let mut checker = DeliveryChecker::new(network);
    network[0].send(UNKNOWN_NODE, vec![0].into());
    let links = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
    for (tag, (from, to)) in (1..).zip(links) {
        checker.deliver(from, to, &vec![tag].into());
    }
}

fn frames_of_all_sizes_arrive_unaltered(network: &Network) {
    let mut checker = DeliveryChecker::new(network);
    let period: Vec<u8> = (0..251).collect();
    let pattern = Bytes::from(period.repeat(5000)).slice(..1 << 20);
    for len in [1, 255, 256, 1500, 65_535, 65_536, pattern.len()] {
        let chunks = vec![pattern.slice(..len / 3), Bytes::new(), pattern.slice(len / 3..len)];
        checker.deliver(0, 1, &Frame::new(chunks));
    }
    // This frame has more chunks than one vectored write accepts.
    let one_byte_chunks = (0..3000).map(|index| pattern.slice(index..=index)).collect();
    checker.deliver(0, 1, &Frame::new(one_byte_chunks));
    let repeated = Frame::new(vec![pattern.clone(); LARGEST_FRAME_BYTES.div_ceil(pattern.len())]);
    let largest_frame = Frame::from(repeated.to_bytes().slice(..LARGEST_FRAME_BYTES));
    checker.deliver(0, 1, &largest_frame);
}

fn concurrent_frames_are_not_interleaved(network: &Network) {
    let deadline = SystemClock.monotonic().after(DELIVERY_TIMEOUT);
    let mut missing: SortedSet<u8> = (0..8).collect();
    while !missing.is_empty() {
        check_deadline(deadline);
        thread::scope(|scope| {
            for &tag in &missing {
                let frame = Frame::new(vec![vec![tag; 100].into(); 10]);
                scope.spawn(move || {
                    for _ in 0..20 {
                        network[0].send(NODES[1], frame.clone());
                    }
                });
            }
            while let Some((_, frame)) = network[1].recv(SHORT_WAIT) {
                let bytes = frame.to_bytes();
                let tag = bytes.first().copied().unwrap_or_default();
                assert!(bytes == [tag; 1000][..], "rule 1: frames from different threads were mixed");
                missing.remove(&tag);
            }
        });
    }
}

fn send_does_not_wait_for_the_receiver(network: &Network) {
    let mut checker = DeliveryChecker::new(network);
    let frame = Frame::from(vec![1; 4096]);
    checker.deliver(0, 1, &frame);
    for _ in 0..10_000 {
        network[0].send(NODES[1], frame.clone());
    }
    checker.deliver(0, 2, &vec![2].into());
    checker.deliver(0, 1, &vec![3].into());
}

fn closed_peer_does_not_affect_others(network: &Network) {
    network[1].close();
    network[0].send(NODES[1], vec![1].into());
    DeliveryChecker::new(network).deliver(0, 2, &vec![2].into());
}

/// Checks that either both peers of a closed node report it through `is_refusing`, or neither does.
///
/// Closes the node with the middle id, so that the check fails if only lower ids or only higher ids open connections.
fn all_peers_or_none_report_a_refusal(network: &Network) {
    let mut checker = DeliveryChecker::new(network);
    checker.deliver(0, 1, &vec![0].into());
    checker.deliver(2, 1, &vec![2].into());
    network[1].close();
    let closed_at = SystemClock.monotonic();
    let peers = [&network[0], &network[2]];
    loop {
        let reports = peers.iter().filter(|peer| peer.is_refusing(NODES[1])).count();
        let elapsed = SystemClock.monotonic().since(closed_at);
        let cannot_detect_refusals = reports == 0 && elapsed >= FIRST_REFUSAL_TIMEOUT;
        if reports == peers.len() || cannot_detect_refusals {
            return;
        }
        assert!(
            elapsed < REFUSAL_TIMEOUT,
            "rule 6: only one of two peers reports that a closed node refuses connections; both must try to connect"
        );
        for peer in peers {
            peer.send(NODES[1], vec![1].into());
            // The frame does not matter. Unlike a sleep, this lets a transport without threads make progress.
            let _ = peer.recv(SHORT_WAIT);
        }
    }
}

/// Compares received frames with those that were sent.
struct DeliveryChecker<'a> {
    network: &'a Network,
    sent: Vec<SentFrame>,
}

struct SentFrame {
    from: NodeId,
    to: NodeId,
    frame: Frame,
}

impl<'a> DeliveryChecker<'a> {
    fn new(network: &'a Network) -> Self {
        Self { network, sent: Vec::new() }
    }

    /// Sends `frame` repeatedly until it arrives. Its contents must differ from those of all earlier frames.
    fn deliver(&mut self, from: usize, to: usize, frame: &Frame) {
        self.sent.push(SentFrame { from: NODES[from], to: NODES[to], frame: frame.clone() });
        let deadline = SystemClock.monotonic().after(DELIVERY_TIMEOUT);
        let mut wait = SHORT_WAIT;
        loop {
            check_deadline(deadline);
            self.network[from].send(NODES[to], frame.clone());
            while let Some((sender, received)) = self.network[to].recv(wait) {
                let bytes = received.to_bytes();
                let index = self.sent.iter().position(|sent| has_contents(&sent.frame, &bytes));
                let index = index.expect("rule 1: received a frame that was altered or never sent to a known node");
                let sent = &self.sent[index];
                assert_eq!((sender, NODES[to]), (sent.from, sent.to), "rule 2: wrong sender or destination");
                // Duplicates of earlier frames may still arrive. The awaited frame is the last one in `sent`.
                if index + 1 == self.sent.len() {
                    return;
                }
            }
            wait = (wait * 2).min(Duration::from_secs(2));
        }
    }
}

fn has_contents(frame: &Frame, bytes: &[u8]) -> bool {
    let mut remaining = bytes;
    for chunk in frame.chunks() {
        let Some(rest) = remaining.strip_prefix(&chunk[..]) else { return false };
        remaining = rest;
    }
    remaining.is_empty()
}

fn check_deadline(deadline: MonotonicTime) {
    assert!(SystemClock.monotonic() < deadline, "rule 3: a frame that was sent repeatedly never arrived");
}
