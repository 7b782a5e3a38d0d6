//! A transport with a fixed latency.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use taffrail::cluster::transport::{Frame, InProcessTransport};
use taffrail::{NodeId, Transport};

/// Delivers frames in order, and does not limit the bandwidth.
#[derive(Debug)]
pub(super) struct DelayedTransport {
    inner: Arc<InProcessTransport>,
    in_flight: mpsc::Sender<(Instant, NodeId, Frame)>,
}

impl DelayedTransport {
    pub(super) fn new(inner: InProcessTransport, latency: Duration) -> Self {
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
