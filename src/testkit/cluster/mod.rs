//! A deterministic cluster for an application's tests.

mod network;
mod world;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use network::{Faults, Network};
pub use world::World;

use crate::clock::{Clock, MonotonicTime};
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::log::handle::{Log, LogBuilder};
use crate::storage::{MemoryStorage, Storage};
use crate::types::NodeId;
use crate::util::sync::Mutex;

/// The virtual time after which [`TestCluster::run_until`] fails.
const TIME_LIMIT: Duration = Duration::from_secs(120);

/// A cluster that runs on the test's thread, with in-memory disks and virtual time. The same seed and the same calls
/// give the same run.
///
/// The nodes `1..=n` hold the replicas. Node 0 holds none, and by default is the only voter. Open clients on node 0 if
/// they should outlive the failures of the others.
///
/// Ordinary blocking calls work: while one waits, all nodes run and virtual time passes. Otherwise, nothing happens
/// until you call [`Self::run_for`] or [`Self::run_until`]. That includes a read from a
/// [`PartitionHandle`](crate::admin::PartitionHandle), which waits only for its own replica. The nodes have no
/// background threads, so futures and delivery callbacks are not available.
///
/// ```
/// use std::time::Duration;
/// use taffrail::testkit::TestCluster;
/// use taffrail::{NodeId, Record, TopicConfig};
///
/// let cluster = TestCluster::builder(3).seed(7).start()?;
/// let log = cluster.log(NodeId(0));
/// log.create_topic("orders", TopicConfig::new().replication_factor(3))?;
/// log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
///
/// let leader = log.partition_states("orders")?[0].leader.expect("the partition has a leader");
/// cluster.power_loss(leader);
/// let mut reader = log.reader().topics(["orders"]).open()?;
/// assert_eq!(reader.poll(Duration::from_secs(60))?.len(), 1);
///
/// cluster.restart(leader)?;
/// cluster.run_until("the old leader is in sync", || {
///     log.partition_states("orders").is_ok_and(|states| states[0].isr.contains(&leader))
/// });
/// # Ok::<(), taffrail::Error>(())
/// ```
pub struct TestCluster {
    world: Arc<World>,
    disks: Mutex<BTreeMap<NodeId, MemoryStorage>>,
    options: TestClusterBuilder,
}

impl TestCluster {
    /// Returns a builder for a cluster of node 0 and the nodes `1..=data_nodes`.
    pub fn builder(data_nodes: u32) -> TestClusterBuilder {
        let config =
            ClusterConfig::new("test", [NodeId(0)]).offsets_topic_partitions(3).transaction_topic_partitions(3);
        TestClusterBuilder {
            data_nodes,
            seed: 0,
            interleaves_workers: false,
            config,
            customize: Box::new(|_, builder| builder),
            new_disk: MemoryStorage::new,
            wrap_storage: Box::new(|_, storage| storage),
        }
    }

    /// Returns the log of a node. When the node is killed or restarted, this log and its clients are closed.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    #[must_use]
    #[track_caller]
    pub fn log(&self, id: NodeId) -> Log {
        let Some(log) = self.world.log(id) else { panic!("node {id} is not running") };
        log
    }

    /// Returns a node's disk, for injecting I/O errors. The log directory is `/log`. Killing the node invalidates the
    /// returned handle.
    #[must_use]
    pub fn storage(&self, id: NodeId) -> MemoryStorage {
        self.disks.lock().entry(id).or_insert_with(|| self.new_disk()).clone()
    }

    /// Returns the virtual time.
    #[must_use]
    pub fn now(&self) -> MonotonicTime {
        self.world.clock.monotonic()
    }

    /// Runs the nodes for `duration` of virtual time.
    pub fn run_for(&self, duration: Duration) {
        self.world.run_due_nodes(None, self.now().after(duration), &mut || false);
    }

    /// Runs the nodes until `condition` is true.
    ///
    /// # Panics
    ///
    /// Panics with `description` and the seed after two minutes of virtual time.
    #[track_caller]
    pub fn run_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let is_met = self.world.run(None, self.now().after(TIME_LIMIT), &mut condition);
        assert!(is_met, "timed out waiting until {description} (seed {})", self.options.seed);
    }

    /// Ends a node's process, if it is running. Its unsynced writes survive.
    pub fn kill(&self, id: NodeId) {
        self.terminate(id, self.storage(id).kill());
    }

    /// Like [`Self::kill`], but a random part of the unsynced writes is lost.
    pub fn power_loss(&self, id: NodeId) {
        self.terminate(id, self.storage(id).crash(self.world.random()));
    }

    /// Starts a node, and kills it first if it is running. An unknown `id` adds a node. Does not wait for the node to
    /// join the cluster.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`LogBuilder::open`].
    pub fn restart(&self, id: NodeId) -> Result<()> {
        self.restart_with(id, self.config().clone())
    }

    /// Cuts the link between two nodes in both directions. Frames that are in flight still arrive.
    pub fn cut(&self, first: NodeId, second: NodeId) {
        self.world.network().blocked.extend([(first, second), (second, first)]);
    }

    /// Cuts all links of a node.
    pub fn isolate(&self, id: NodeId) {
        for &other in self.disks.lock().keys() {
            self.cut(id, other);
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.world.network().blocked.clear();
    }

    fn log_builder(&self, id: NodeId) -> LogBuilder {
        let storage = (self.options.wrap_storage)(id, self.storage(id).shared());
        let builder = Log::builder("/log").storage(storage).disk_reserve_bytes(16 << 10);
        builder.clock(self.world.clock.clone()).background_threads(false).seed(self.world.random())
    }
}

/// For this repository's tests. Not part of the public API.
#[doc(hidden)]
impl TestCluster {
    #[must_use]
    pub fn world(&self) -> &World {
        &self.world
    }

    pub const fn config(&self) -> &ClusterConfig {
        &self.options.config
    }

    #[must_use]
    pub fn new_disk(&self) -> MemoryStorage {
        (self.options.new_disk)(self.world.random())
    }

    pub fn format(&self, id: NodeId) -> Result<()> {
        self.log_builder(id).format(id, self.config())
    }

    /// Starts all nodes, and runs until each of them sees all as active.
    pub fn start_nodes(&self) -> Result<()> {
        let ids = (0..=self.options.data_nodes).map(NodeId);
        let mut handles = Vec::new();
        for id in ids.clone() {
            self.restart(id)?;
            handles.push(self.log(id).cluster()?);
        }
        self.run_until("all nodes are active", || {
            handles.iter().all(|handle| {
                let Ok(description) = handle.describe() else { return false };
                let active = description.nodes.iter().filter(|node| node.is_active);
                active.map(|node| node.id).eq(ids.clone())
            })
        });
        Ok(())
    }

    pub fn restart_with(&self, id: NodeId, config: ClusterConfig) -> Result<()> {
        if self.world.log(id).is_some() {
            self.kill(id);
        }
        let process = self.world.new_process(id, self.storage(id));
        let builder = self.log_builder(id).clock(process.clone()).cluster(id, config, Arc::clone(&process));
        let log = (self.options.customize)(id, builder.client_only(id == NodeId(0))).open()?;
        if self.options.interleaves_workers {
            log.node().scheduler().partition_workers().interleave(self.world.random());
        }
        self.world.add_node(log, process);
        Ok(())
    }

    /// Ends a node's process, and sets the disk with which it starts next.
    pub fn terminate(&self, id: NodeId, next_disk: MemoryStorage) {
        self.disks.lock().insert(id, next_disk);
        self.world.terminate(id);
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // Closing a node that has panicked could panic again, which would abort all tests.
        if !std::thread::panicking() {
            self.world.terminate_all();
        }
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster").field("seed", &self.options.seed).finish_non_exhaustive()
    }
}

/// Changes a value each time a node starts.
type StartHook<T> = Box<dyn Fn(NodeId, T) -> T + Send + Sync>;

/// Builder for a [`TestCluster`], created by [`TestCluster::builder`].
#[must_use]
pub struct TestClusterBuilder {
    data_nodes: u32,
    seed: u64,
    interleaves_workers: bool,
    config: ClusterConfig,
    customize: StartHook<LogBuilder>,
    new_disk: fn(u64) -> MemoryStorage,
    wrap_storage: StartHook<Arc<dyn Storage>>,
}

impl TestClusterBuilder {
    /// Sets the seed of all random choices, such as which writes survive a power loss. Default: 0.
    pub fn seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    /// Changes the cluster's configuration, which starts with the default timeouts and small internal topics.
    /// Several [voters](ClusterConfig::voters()) require the `raft` feature.
    pub fn config(self, change: impl FnOnce(ClusterConfig) -> ClusterConfig) -> Self {
        Self { config: change(self.config), ..self }
    }

    /// Sets a function that changes a node's builder each time the node starts. It must keep the storage, the clock and
    /// the transport, and must not enable background threads.
    pub fn customize(self, customize: impl Fn(NodeId, LogBuilder) -> LogBuilder + Send + Sync + 'static) -> Self {
        Self { customize: Box::new(customize), ..self }
    }

    /// Starts the nodes, and runs until all of them have joined the cluster.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Log::format`] and [`LogBuilder::open`].
    ///
    /// # Panics
    ///
    /// Panics if the cluster does not form, for example because a voter is not among its nodes.
    pub fn start(self) -> Result<TestCluster> {
        let cluster = self.format_voters()?;
        cluster.start_nodes()?;
        Ok(cluster)
    }
}

/// For this repository's tests. Not part of the public API.
#[doc(hidden)]
impl TestClusterBuilder {
    /// Sets whether the seed reorders and delays the reads and writes of partitions.
    pub fn interleave_workers(self, interleaves_workers: bool) -> Self {
        Self { interleaves_workers, ..self }
    }

    pub fn disks(self, new_disk: fn(u64) -> MemoryStorage, wrap_storage: StartHook<Arc<dyn Storage>>) -> Self {
        Self { new_disk, wrap_storage, ..self }
    }

    /// Returns a cluster in which no node runs yet.
    pub fn format_voters(self) -> Result<TestCluster> {
        let cluster = TestCluster { world: Arc::new(World::new(self.seed)), disks: Mutex::default(), options: self };
        for &voter in cluster.config().get_voters() {
            cluster.format(voter)?;
        }
        Ok(cluster)
    }
}

impl fmt::Debug for TestClusterBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestClusterBuilder").field("seed", &self.seed).finish_non_exhaustive()
    }
}
