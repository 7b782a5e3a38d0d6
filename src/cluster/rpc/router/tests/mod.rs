//! Tests of routers on a network that the test controls.

mod bad_input;
mod calls;
mod large_messages;
mod leader_changes;
mod limits;
mod status_queries;

use bytes::Bytes;

use super::*;
use crate::clock::{Clock, ManualClock};
use crate::cluster::transport::Frame;
use crate::config::ClusterConfig;
use crate::error::Error;
use crate::protocol::{request, structs};
use crate::runtime::executor::Task;
use crate::storage::MemoryStorage;
use crate::util::collections::SortedMap;

structs! {
    /// Requests `data` back after `delay`.
    struct EchoRequest {
        tag: u64,
        delay: Duration,
        data: Vec<Bytes>,
    }

    struct EchoResponse {
        tag: u64,
        data: Vec<Bytes>,
    }

    /// Has no handler.
    struct OtherRequest {
        tag: u64,
    }

    struct OtherResponse {
        tag: u64,
    }
}
request!(30000: EchoRequest => EchoResponse, 0..=0, flexible 0);
request!(30001: OtherRequest => OtherResponse, 0..=0, flexible 0);

const CALLER: NodeId = NodeId(0);
const CALLEE: NodeId = NodeId(1);
const TIMEOUT: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(10);

/// The frames in flight, each with its destination.
#[derive(Debug, Default)]
struct Wire(Mutex<Vec<(NodeId, Frame)>>);

impl Transport for Wire {
    fn send(&self, to: NodeId, frame: Frame) {
        self.0.lock().push((to, frame));
    }

    fn recv(&self, _: Duration) -> Option<(NodeId, Frame)> {
        None
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        false
    }
}

/// A caller and a callee.
#[derive(Default)]
struct Pair {
    clock: Arc<ManualClock>,
    wire: Arc<Wire>,
    routers: SortedMap<NodeId, Arc<Router>>,
    /// The tags of the requests whose handlers have started.
    started: Arc<Mutex<Vec<u64>>>,
}

impl Pair {
    fn new() -> Self {
        let mut pair = Self::default();
        pair.restart(CALLER, "test");
        pair.restart(CALLEE, "test");
        pair
    }

    /// Creates a pair in which the caller has a session.
    fn connected() -> Self {
        let pair = Self::new();
        let call = pair.call(CALLEE, echo(0, 0));
        // No time passes, so the link counts as fast.
        while call.try_take().transpose().unwrap().is_none() {
            pair.deliver(pair.take_frames());
            pair.advance(Duration::ZERO);
        }
        pair.started.lock().clear();
        pair
    }

    /// Starts a node, always with the same seed.
    fn restart(&mut self, node: NodeId, cluster_id: &str) {
        self.clock.advance(Duration::from_millis(1));
        let cluster = ClusterConfig::new(cluster_id, [CALLER]);
        let storage = MemoryStorage::new(0).shared();
        let env = Environment::new(node, Some(cluster), "/log".into(), storage, self.clock.clone(), 7);
        let executor = Executor::new(self.clock.clone(), || {});
        let router = Router::new(Arc::new(env), Arc::clone(&executor), self.wire.clone());
        let started = Arc::clone(&self.started);
        router.register(move |_, request: EchoRequest| {
            started.lock().push(request.tag);
            let executor = Arc::clone(&executor);
            async move {
                executor.sleep(request.delay).await;
                Ok(EchoResponse { tag: request.tag, data: request.data })
            }
        });
        if let Some(previous) = self.routers.insert(node, router) {
            previous.endpoint.executor.shut_down();
        }
    }

    fn call<R: Request>(&self, to: NodeId, request: R) -> Task<Result<R::Response>> {
        let router = Arc::clone(&self.routers[&CALLER]);
        let executor = Arc::clone(&router.endpoint.executor);
        let deadline = self.clock.monotonic().after(TIMEOUT);
        executor.call_then_poll_tasks(|| executor.spawn(async move { router.call(to, &request, deadline).await }))
    }

    fn take_frames(&self) -> Vec<(NodeId, Frame)> {
        std::mem::take(&mut self.wire.0.lock())
    }

    fn deliver(&self, frames: impl IntoIterator<Item = (NodeId, Frame)>) {
        for (to, frame) in frames {
            let router = &self.routers[&to];
            let from = if to == CALLER { CALLEE } else { CALLER };
            router.endpoint.executor.call_then_poll_tasks(|| router.on_frame(from, frame));
        }
    }

    fn advance(&self, duration: Duration) {
        self.clock.advance(duration);
        self.routers.values().for_each(|router| router.endpoint.executor.run(self.clock.monotonic()));
    }

    /// Delivers all frames until `task` finishes.
    fn finish<T>(&self, task: &Task<T>) -> T {
        loop {
            if let Some(output) = task.try_take() {
                return output;
            }
            self.deliver(self.take_frames());
            self.advance(STEP);
        }
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        self.routers.values().for_each(|router| router.endpoint.executor.shut_down());
    }
}

/// Returns a request that is identified by `tag` and carries `len` bytes.
fn echo(tag: u64, len: usize) -> EchoRequest {
    EchoRequest { tag, delay: Duration::ZERO, data: vec![vec![7; len].into()] }
}
