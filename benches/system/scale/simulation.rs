//! A cluster and a standalone log in virtual time, and the counts of their work.
//!
//! Both run on the calling thread, and computing takes no virtual time. Their counts therefore do not depend on the
//! speed of this machine. Their CPU time leaves out thread switches, and includes the simulated disks and network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use taffrail::clock::ManualClock;
use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::testkit::TestCluster;
use taffrail::{ClusterConfig, Log, LogBuilder, NodeId, Timestamp, TopicConfig};

use super::SECOND;
use crate::resources;

const RACKS: u32 = 3;

/// The nodes `1..=n` in three racks, of which the first three are the voters. Node 0 holds only clients.
pub(super) struct Cluster {
    pub(super) simulation: TestCluster,
    pub(super) ids: Vec<NodeId>,
    syncs: Arc<AtomicU64>,
}

impl Cluster {
    pub(super) fn start(nodes: u32, round_trip: Duration) -> Result<Self> {
        let simulation = TestCluster::builder(nodes)
            .config(|_| ClusterConfig::new("bench", [1, 2, 3].map(NodeId)))
            .customize(|id, builder| builder.rack(format!("rack-{}", id.0 % RACKS)))
            .start()?;
        simulation.nodes().world.network().latency = round_trip / 2;
        let cluster = Self { simulation, ids: (1..=nodes).map(NodeId).collect(), syncs: Arc::default() };
        for &id in &cluster.ids {
            cluster.count_syncs(id);
        }
        Ok(cluster)
    }

    /// Returns the log of node 0.
    pub(super) fn client(&self) -> Log {
        self.simulation.log(NodeId(0))
    }

    /// Creates a topic with three replicas, and lets all nodes open them.
    pub(super) fn create_topic(&self, name: &str, partitions: u32) -> Result<()> {
        self.client().create_topic(name, TopicConfig::new().partitions(partitions).replication_factor(3))?;
        self.simulation.run_for(SECOND);
        Ok(())
    }

    /// Returns the work that all nodes do while `work` runs.
    pub(super) fn measure(&self, work: impl FnOnce() -> Result<()>) -> Result<Work> {
        let started = self.simulation.now();
        let syncs_before = self.syncs.load(Ordering::Relaxed);
        let world = &self.simulation.nodes().world;
        world.network().frames_sent = 0;
        world.network().bytes_sent = 0;
        let ((), cpu_seconds) = super::with_cpu_seconds(work)?;
        let seconds = self.simulation.now().since(started).as_secs_f64();
        let network = world.network();
        Ok(Work {
            frames: network.frames_sent as f64 / seconds,
            network_bytes: network.bytes_sent as f64 / seconds,
            syncs: (self.syncs.load(Ordering::Relaxed) - syncs_before) as f64 / seconds,
            cores: cpu_seconds / seconds,
        })
    }

    /// Drops `clients` and kills all nodes. Returns the MiB that this frees, which leaves out the simulated disks.
    pub(super) fn kill_and_measure_memory<C>(self, clients: C) -> f64 {
        let before = resources::heap_mib();
        for &id in &self.ids {
            self.simulation.kill(id);
        }
        drop(clients);
        before - resources::heap_mib()
    }

    fn count_syncs(&self, id: NodeId) {
        let syncs = Arc::clone(&self.syncs);
        self.simulation.storage(id).fail_when(move |operation| {
            if matches!(operation.kind, OperationKind::Sync | OperationKind::SyncDirectory) {
                syncs.fetch_add(1, Ordering::Relaxed);
            }
            None
        });
    }
}

/// The work of a whole cluster in each second of virtual time.
pub(super) struct Work {
    pub(super) frames: f64,
    pub(super) network_bytes: f64,
    pub(super) syncs: f64,
    pub(super) cores: f64,
}

/// The bytes that a simulated disk has transferred.
#[derive(Default)]
pub(super) struct DiskTraffic {
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
}

impl DiskTraffic {
    /// Adds up the operations since `record_history` was called.
    pub(super) fn of(disk: &MemoryStorage) -> Result<Self> {
        let mut traffic = Self::default();
        for operation in disk.history() {
            let range = operation.range;
            if operation.kind == OperationKind::Write {
                traffic.written_bytes += range.end - range.start;
            } else if operation.kind == OperationKind::Read {
                // A read may ask for more than the file has. A file that was removed since counts as empty.
                let file = disk.shared().open(&operation.path, 0);
                let file_bytes = if let Ok(file) = file { file.len()? } else { 0 };
                traffic.read_bytes += range.end.min(file_bytes).saturating_sub(range.start);
            }
        }
        Ok(traffic)
    }
}

/// The clock of a standalone log that has no background threads.
pub(super) struct VirtualTime(Arc<ManualClock>);

impl VirtualTime {
    pub(super) fn new() -> Self {
        Self(Arc::new(ManualClock::at(Timestamp(1_700_000_000_000))))
    }

    pub(super) fn open(&self, builder: LogBuilder) -> Result<Log> {
        Ok(builder.clock(Arc::clone(&self.0) as _).background_threads(false).open()?)
    }

    /// Lets `duration` pass, and runs the log's background work after each `step`.
    pub(super) fn run_for(&self, log: &Log, duration: Duration, step: Duration) {
        for _ in 0..duration.as_millis() / step.as_millis() {
            self.0.advance(step);
            log.tick();
        }
    }
}
