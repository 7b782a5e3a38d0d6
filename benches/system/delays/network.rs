//! A cluster whose transport has a fixed latency, and counts its frames.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{ClusterKind, Nodes, TIMEOUT, node_builder};
use taffrail::cluster::transport::{Frame, InProcessTransport};
use taffrail::{InProcessNetwork, NodeId, Transport};

static FRAMES: AtomicU64 = AtomicU64::new(0);

/// Opens a cluster with three voters, whose node ids start at 1.
pub(crate) fn start_cluster(count: u32, round_trip: Duration) -> Result<Nodes> {
    let mut nodes = Nodes::empty()?;
    let network = InProcessNetwork::new();
    for id in (1..=count).map(NodeId) {
        let transport = DelayedTransport::new(network.join(id), round_trip / 2);
        nodes.logs.push(node_builder(nodes.root.path(), id, ClusterKind::ThreeVoters, transport)?.open()?);
    }
    nodes.logs[0].cluster()?.wait_for_nodes(nodes.logs.len(), TIMEOUT)?;
    Ok(nodes)
}

/// Returns the number of frames that all such clusters have sent.
pub(crate) fn frame_count() -> u64 {
    FRAMES.load(Ordering::Relaxed)
}

/// Delivers frames in order, and does not limit the bandwidth.
#[derive(Debug)]
struct DelayedTransport {
    inner: Arc<InProcessTransport>,
    in_flight: mpsc::Sender<(Instant, NodeId, Frame)>,
}

impl DelayedTransport {
    fn new(inner: InProcessTransport, latency: Duration) -> Self {
        let inner = Arc::new(inner);
        let (in_flight, frames) = mpsc::channel();
        let transport = Self { inner: Arc::clone(&inner), in_flight };
        thread::spawn(move || {
            for (sent_at, to, frame) in frames {
                thread::sleep(latency.saturating_sub(sent_at.elapsed()));
                inner.send(to, frame);
            }
        });
        transport
    }
}

impl Transport for DelayedTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        FRAMES.fetch_add(1, Ordering::Relaxed);
        self.in_flight.send((Instant::now(), to, frame)).expect("the thread should outlive the transport");
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        self.inner.recv(timeout)
    }

    fn close(&self) {
        self.inner.close();
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        false
    }
}
