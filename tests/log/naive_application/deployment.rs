//! The processes and disks on which an application runs, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::storage::MemoryStorage;
use taffrail::{ConsumerRecords, Log, NodeId, Result, Timestamp};

use crate::support::cluster::DIRECTORY;

pub(super) trait Deployment {
    const NODES: &[NodeId];

    /// Creates the disks. No node is running yet.
    fn new(seed: u64) -> Self;
    fn clock(&self) -> Arc<ManualClock>;
    fn storage(&self, node: NodeId) -> MemoryStorage;
    /// Returns the log of a node, if it is running.
    fn log(&self, node: NodeId) -> Option<Log>;
    fn start(&mut self, node: NodeId) -> Result<()>;
    /// Starts a node after `delay`, even if another node is in a blocking call by then.
    fn start_later(&mut self, node: NodeId, delay: Duration);
    /// Ends a node's process, whether or not its log is closed.
    fn kill(&mut self, node: NodeId);
    fn run_for(&self, duration: Duration);
    /// Cuts a node off from the others, if there are any.
    fn isolate(&self, _: NodeId) {}
    fn heal(&self) {}

    /// Polls for up to a second.
    fn poll(&self, mut poll: impl FnMut(Duration) -> Result<ConsumerRecords>) -> Result<ConsumerRecords> {
        poll(Duration::from_secs(1))
    }
}

pub(super) struct Standalone {
    random: fastrand::Rng,
    clock: Arc<ManualClock>,
    storage: MemoryStorage,
    cluster_id: Option<&'static str>,
    log: Option<Log>,
}

impl Deployment for Standalone {
    const NODES: &[NodeId] = &[NodeId(1)];

    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let cluster_id = random.bool().then_some("shop");
        let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
        Self { random, clock, storage: MemoryStorage::new(seed), cluster_id, log: None }
    }

    fn clock(&self) -> Arc<ManualClock> {
        Arc::clone(&self.clock)
    }

    fn storage(&self, _: NodeId) -> MemoryStorage {
        self.storage.clone()
    }

    fn log(&self, _: NodeId) -> Option<Log> {
        self.log.clone()
    }

    fn start(&mut self, _: NodeId) -> Result<()> {
        let mut builder = Log::builder(DIRECTORY).storage(self.storage.shared()).clock(self.clock());
        if let Some(id) = self.cluster_id {
            builder = builder.cluster_id(id);
        }
        self.log = Some(builder.background_threads(false).seed(self.random.u64(..)).open()?);
        Ok(())
    }

    fn start_later(&mut self, node: NodeId, delay: Duration) {
        self.clock.advance(delay);
        self.start(node).unwrap();
    }

    fn kill(&mut self, _: NodeId) {
        self.storage = self.storage.kill();
        self.log = None;
    }

    fn run_for(&self, duration: Duration) {
        const TICKS: u32 = 4;
        for _ in 0..TICKS {
            self.clock.advance(duration / TICKS);
            if let Some(log) = &self.log {
                log.tick();
            }
        }
    }

    /// In a standalone log, a blocked poll would take real time.
    fn poll(&self, mut poll: impl FnMut(Duration) -> Result<ConsumerRecords>) -> Result<ConsumerRecords> {
        let records = poll(Duration::ZERO)?;
        if !records.is_empty() {
            return Ok(records);
        }
        self.run_for(Duration::from_secs(1));
        poll(Duration::ZERO)
    }
}

#[cfg(feature = "raft")]
pub(super) mod cluster {
    use std::collections::BTreeMap;

    use parking_lot::Mutex;
    use taffrail::ClusterConfig;
    use taffrail::clock::MonotonicTime;
    use taffrail::testkit::TestCluster;

    use super::{Arc, Deployment, Duration, Log, ManualClock, MemoryStorage, NodeId, Result};

    /// The cluster of the README.
    pub(in super::super) struct ThreeNodes(Arc<Shared>);

    struct Shared {
        cluster: TestCluster,
        start_times: Mutex<BTreeMap<NodeId, MonotonicTime>>,
    }

    const NEVER: MonotonicTime = MonotonicTime(u64::MAX);

    impl Shared {
        /// Starts the nodes that are due, and returns the time of the next start.
        fn start_due_nodes(&self) -> MonotonicTime {
            let now = self.cluster.now();
            let due: Vec<_> = self.start_times.lock().extract_if(.., |_, time| *time <= now).collect();
            for (node, _) in due {
                self.cluster.restart(node).unwrap();
            }
            self.start_times.lock().values().copied().min().unwrap_or(NEVER)
        }
    }

    impl Deployment for ThreeNodes {
        const NODES: &[NodeId] = &[NodeId(1), NodeId(2), NodeId(3)];

        fn new(seed: u64) -> Self {
            let config = ClusterConfig::new("shop", Self::NODES.iter().copied());
            let cluster = TestCluster::builder(3).seed(seed).config(|_| config).format().unwrap();
            cluster.nodes().world.network().faults.max_delay_ms = seed % 8;
            let shared = Arc::new(Shared { cluster, start_times: Mutex::default() });
            let weak = Arc::downgrade(&shared);
            let on_step = move || weak.upgrade().map_or(NEVER, |shared| shared.start_due_nodes());
            assert!(shared.cluster.nodes().world.on_step.set(Box::new(on_step)).is_ok());
            Self(shared)
        }

        fn clock(&self) -> Arc<ManualClock> {
            Arc::clone(&self.0.cluster.nodes().world.clock)
        }

        fn storage(&self, node: NodeId) -> MemoryStorage {
            self.0.cluster.storage(node)
        }

        fn log(&self, node: NodeId) -> Option<Log> {
            let running = self.0.cluster.nodes().world.runnable(None);
            running.into_iter().find(|(id, _)| *id == node).map(|(_, log)| log)
        }

        fn start(&mut self, node: NodeId) -> Result<()> {
            self.0.cluster.restart(node)
        }

        fn start_later(&mut self, node: NodeId, delay: Duration) {
            self.0.start_times.lock().insert(node, self.0.cluster.now().after(delay));
        }

        fn kill(&mut self, node: NodeId) {
            self.0.start_times.lock().remove(&node);
            self.0.cluster.kill(node);
        }

        fn run_for(&self, duration: Duration) {
            self.0.cluster.run_for(duration);
        }

        fn isolate(&self, node: NodeId) {
            self.0.cluster.isolate(node);
        }

        fn heal(&self) {
            self.0.cluster.heal();
        }
    }
}
