//! A standalone log or a cluster, in virtual time. A standalone log is node 0, like the controller of a cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock as _, ManualClock};
use taffrail::config::{CleanerConfig, ClusterConfig, JournalConfig, TieringConfig};
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::{Log, LogBuilder, Result};

use super::plan::{Layout, Plan, Who};
use super::store::Store;
use crate::machine::{LOG_WITH_SMALL_INTERNAL_TOPICS, START};
use crate::plan::Stop;
use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::damage::reboot;

pub(super) const SECOND: Duration = Duration::from_secs(1);

enum Machines {
    Standalone(MemoryStorage),
    Cluster(Box<TestCluster>, u32),
}

pub(super) struct Nodes {
    plan: Plan,
    store: Store,
    machines: Machines,
    clock: Arc<ManualClock>,
    pub(super) running: BTreeMap<u32, Log>,
}

impl Nodes {
    pub(super) fn new(plan: &Plan, store: &Store) -> Self {
        let mut running = BTreeMap::new();
        let (clock, machines) = match plan.layout {
            Layout::Standalone => (Arc::new(ManualClock::at(START)), Machines::Standalone(standalone_disk(plan.seed))),
            Layout::Cluster { data_nodes, .. } => {
                let cluster = start_cluster(plan.clone(), store.clone(), data_nodes);
                for node in 0..=data_nodes {
                    store.register(node, cluster.storage(node));
                    running.insert(node, cluster.log(node));
                }
                (cluster.clock(), Machines::Cluster(Box::new(cluster), data_nodes))
            }
        };
        let mut nodes = Self { plan: plan.clone(), store: store.clone(), machines, clock, running };
        for node in nodes.stopped() {
            nodes.start(node).unwrap();
        }
        nodes
    }

    pub(super) fn is_cluster(&self) -> bool {
        matches!(self.machines, Machines::Cluster(..))
    }

    pub(super) fn select(&self, who: Who) -> Vec<u32> {
        let Machines::Cluster(_, data_nodes) = self.machines else { return vec![0] };
        let leader = self.leader().unwrap_or(1);
        match who {
            Who::Leader => vec![leader],
            Who::Follower => vec![leader % data_nodes + 1],
            Who::DataNodes => (1..=data_nodes).collect(),
            Who::Everyone => (0..=data_nodes).rev().collect(),
        }
    }

    pub(super) fn stopped(&self) -> Vec<u32> {
        self.select(Who::Everyone).into_iter().filter(|node| !self.running.contains_key(node)).collect()
    }

    pub(super) fn leader(&self) -> Option<u32> {
        if !self.is_cluster() {
            return Some(0);
        }
        let states = self.running.get(&0)?.partition_states(self.plan.topic.name()).ok()?;
        Some(states[0].leader?.0)
    }

    pub(super) fn leader_log(&self) -> Option<Log> {
        self.running.get(&self.leader()?).cloned()
    }

    pub(super) fn disk(&self, node: u32) -> MemoryStorage {
        match &self.machines {
            Machines::Standalone(disk) => disk.clone(),
            Machines::Cluster(cluster, _) => cluster.storage(node),
        }
    }

    pub(super) fn disks(&self) -> BTreeMap<u32, MemoryStorage> {
        self.select(Who::Everyone).into_iter().map(|node| (node, self.disk(node))).collect()
    }

    pub(super) fn replace_disk(&mut self, node: u32, disk: MemoryStorage) {
        match &mut self.machines {
            Machines::Standalone(current) => *current = disk,
            Machines::Cluster(cluster, _) => cluster.restore(node, disk),
        }
    }

    /// Discards all nodes in favour of the stopped standalone log on `disk`.
    pub(super) fn replace_all(&mut self, disk: MemoryStorage) {
        for node in self.select(Who::Everyone) {
            self.stop(node, Stop::Kill);
        }
        self.machines = Machines::Standalone(disk);
    }

    /// Returns the builder with which a tool uses `disk`.
    pub(super) fn builder(&self, disk: &MemoryStorage) -> LogBuilder {
        // No two builders get the same seed.
        self.clock.advance(Duration::from_millis(1));
        let builder = Log::builder(DIRECTORY).storage(disk.shared()).clock(self.clock.clone());
        let builder = builder.background_threads(false).seed(self.plan.seed ^ self.clock.monotonic().0);
        configure(builder, &self.plan).object_store(self.store.connect(None))
    }

    pub(super) fn start(&mut self, node: u32) -> Result<()> {
        self.store.register(node, self.disk(node));
        let log = match &self.machines {
            Machines::Standalone(disk) => self.builder(disk).object_store(self.store.connect(Some(node))).open()?,
            Machines::Cluster(cluster, _) => {
                cluster.try_restart(node, cluster.config().clone())?;
                cluster.log(node)
            }
        };
        self.running.insert(node, log);
        Ok(())
    }

    pub(super) fn stop(&mut self, node: u32, stop: Stop) {
        let log = self.running.remove(&node);
        if stop == Stop::Clean
            && let Some(Err(error)) = log.clone().map(Log::close)
        {
            crate::trace(format_args!("    node {node} fails to close: {error}"));
        }
        let disk = self.disk(node);
        let next = if stop == Stop::PowerLoss { disk.crash(self.plan.seed) } else { disk.kill() };
        self.replace_disk(node, next);
    }

    pub(super) fn run_for(&self, duration: Duration) {
        match (&self.machines, self.running.get(&0)) {
            (Machines::Cluster(cluster, _), _) => cluster.run_for(duration),
            (Machines::Standalone(_), Some(log)) => self.run_log_for(log, duration),
            (Machines::Standalone(_), None) => self.clock.advance(duration),
        }
    }

    pub(super) fn run_log_for(&self, log: &Log, duration: Duration) {
        let end = self.clock.monotonic().after(duration);
        while self.clock.monotonic() < end {
            log.tick();
            let next = log.next_tick().map_or(end, |next| next.min(end));
            let millis = next.0.saturating_sub(self.clock.monotonic().0).div_ceil(1_000_000);
            self.clock.advance(Duration::from_millis(millis.max(1)));
        }
    }
}

fn configure(builder: LogBuilder, plan: &Plan) -> LogBuilder {
    builder
        .tiering(TieringConfig::new().object_bytes(plan.object_bytes))
        .cleaner(CleanerConfig::new().dedupe_buffer_size(16 << 10).backoff(5 * SECOND))
        .journal(JournalConfig::new().max_bytes(0))
        .disk_reserve_bytes(0)
}

fn start_cluster(plan: Plan, store: Store, data_nodes: u32) -> TestCluster {
    let shorten = |config: ClusterConfig| {
        let config = config.offsets_topic_partitions(1).heartbeat_interval(SECOND).session_timeout(3 * SECOND);
        config.max_replica_lag(4 * SECOND).api_timeout(3 * SECOND).shutdown_timeout(SECOND)
    };
    let builder = TestCluster::builder(data_nodes).seed(plan.seed).config(shorten);
    builder.customize(move |node, builder| configure(builder, &plan).object_store(store.connect(Some(node)))).start()
}

fn standalone_disk(seed: u64) -> MemoryStorage {
    let disk = MemoryStorage::new(seed);
    disk.create_directory(DIRECTORY.as_ref()).unwrap();
    for (name, bytes) in &*LOG_WITH_SMALL_INTERNAL_TOPICS {
        let path = Path::new(DIRECTORY).join(name);
        if disk.list(path.parent().unwrap()).is_err() {
            disk.create_directory(path.parent().unwrap()).unwrap();
        }
        disk.set_contents(path, bytes).unwrap();
    }
    disk.sync_directory("/".as_ref()).unwrap();
    reboot(&disk)
}
