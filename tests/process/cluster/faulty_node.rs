//! A node that panics, is slow or is unreachable.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use taffrail::cluster::replication::IsrReplication;
use taffrail::cluster::transport::{Frame, InProcessNetwork, InProcessTransport};
use taffrail::config::Durability;
use taffrail::types::NodeId;
use taffrail::{Error, Log, Record, Transport};

use super::workload::{PARTITIONS, VOTER, cluster_config, topic_config, wait_until_fenced};
use crate::support::WATCHDOG;

const FAULTY_NODE: NodeId = NodeId(3);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    PanicInSend,
    PanicInRecv,
    PanicInReplicationFactory,
    Slow,
    Down,
}

/// A transport that behaves normally until a fault is stored in its `OnceLock`.
#[derive(Debug)]
struct FaultyTransport(InProcessTransport, Arc<OnceLock<Fault>>);

impl Transport for FaultyTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        match self.1.get() {
            Some(Fault::PanicInSend) => panic!("deliberate failure"),
            Some(Fault::Down) => {}
            _ => self.0.send(to, frame),
        }
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        match self.1.get() {
            Some(Fault::PanicInRecv) => panic!("deliberate failure"),
            Some(Fault::Slow) => std::thread::sleep(Duration::from_millis(5)),
            Some(Fault::Down) => {
                std::thread::sleep(timeout);
                return None;
            }
            _ => {}
        }
        self.0.recv(timeout)
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        false
    }
}

/// Starts three nodes with the topic `t`, injects `fault`, and calls `test` with a healthy node and the faulty one.
fn with_fault(fault: Fault, test: impl FnOnce(&Log, &Log)) {
    let root = tempfile::tempdir().unwrap();
    let network = InProcessNetwork::new();
    let builder = |id| Log::builder(root.path().join(format!("node-{id}")));
    builder(VOTER).format(VOTER, &cluster_config()).unwrap();
    let [first, _second] =
        [VOTER, NodeId(2)].map(|id| builder(id).cluster(id, cluster_config(), network.join(id)).open().unwrap());
    let injected = Arc::new(OnceLock::new());
    let transport = FaultyTransport(network.join(FAULTY_NODE), Arc::clone(&injected));
    let faulty = builder(FAULTY_NODE).cluster(FAULTY_NODE, cluster_config(), transport).replication({
        let injected = Arc::clone(&injected);
        move |context| {
            assert_ne!(injected.get(), Some(&Fault::PanicInReplicationFactory), "deliberate failure");
            Box::new(IsrReplication::new(context))
        }
    });
    let faulty = faulty.open().unwrap();
    faulty.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
    faulty.create_topic("t", topic_config().durability(Durability::Os).segment_bytes(16 << 20)).unwrap();
    injected.set(fault).unwrap();
    test(&first, &faulty);
}

#[test]
fn panic_fails_the_node_and_moves_its_leaderships() {
    for fault in [Fault::PanicInSend, Fault::PanicInRecv, Fault::PanicInReplicationFactory] {
        with_fault(fault, |healthy, faulty| {
            let lingering = faulty.producer().linger(WATCHDOG).open();
            let pending = lingering.as_ref().ok().and_then(|producer| producer.send("t", Record::new("a")).ok());
            healthy.create_topic("u", topic_config()).unwrap();
            assert!(
                matches!(faulty.cluster().unwrap().wait_for_nodes(4, WATCHDOG), Err(Error::Internal { .. })),
                "{fault:?}"
            );
            assert!(pending.is_none_or(|delivery| delivery.wait().is_err()));
            wait_until_fenced(healthy, FAULTY_NODE);
            let producer = healthy.producer().open().unwrap();
            for partition in 0..PARTITIONS {
                producer.send("t", Record::new("a").partition(partition)).unwrap().wait().unwrap();
            }
            faulty.clone().close().unwrap();
        });
    }
}

#[test]
fn heap_is_bounded_while_a_peer_is_slow_or_down() {
    use crate::heap;
    use crate::support::child::isolated;
    use crate::support::sample;

    isolated(|| {
        for fault in sample([Fault::Slow, Fault::Down]) {
            with_fault(fault, |healthy, _| {
                let mut producer = healthy.producer().buffer_memory(4 << 20).open().unwrap();
                let value = "v".repeat(256 << 10);
                let before = heap::process_bytes();
                // The records total 128 MiB.
                for index in 0..512 {
                    let _ = producer.send("t", Record::new(&value).partition(index % PARTITIONS)).unwrap();
                    let growth = heap::process_bytes().saturating_sub(before);
                    assert!(growth < 32 << 20, "{fault:?}: {growth} bytes after {index} records");
                }
                producer.flush().unwrap();
            });
        }
    });
}
