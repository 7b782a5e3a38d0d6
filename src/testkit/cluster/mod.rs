//! A deterministic cluster for an application's tests.

pub(super) mod network;
pub(super) mod nodes;
#[cfg(all(test, not(loom)))]
mod tests;
pub(super) mod world;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::nodes::{Nodes, Options, StartHook};
use crate::clock::{Clock, MonotonicTime};
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::log::{Log, LogBuilder};
use crate::storage::{MemoryStorage, Storage};
use crate::types::NodeId;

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
/// [`PartitionHandle`](crate::partition::PartitionHandle), which waits only for its own replica. The nodes have no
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
    nodes: Nodes,
}

impl TestCluster {
    /// Returns a builder for a cluster of node 0 and the nodes `1..=data_nodes`.
    pub fn builder(data_nodes: u32) -> TestClusterBuilder {
        let config =
            ClusterConfig::new("test", [NodeId(0)]).offsets_topic_partitions(3).transaction_topic_partitions(3);
        let options = Options {
            data_nodes,
            seed: 0,
            interleaves_workers: false,
            config,
            customize: Box::new(|_, builder| builder),
            new_disk: MemoryStorage::new,
            wrap_storage: Box::new(|_, storage| storage),
        };
        TestClusterBuilder { options }
    }

    /// Returns the log of a node. When the node is killed or restarted, this log and its clients are closed.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    #[must_use]
    #[track_caller]
    pub fn log(&self, id: NodeId) -> Log {
        let Some(log) = self.nodes.world.log(id) else { panic!("node {id} is not running") };
        log
    }

    /// Returns a node's disk, for injecting I/O errors. The log directory is `/log`. Killing the node invalidates the
    /// returned handle.
    #[must_use]
    pub fn storage(&self, id: NodeId) -> MemoryStorage {
        self.nodes.storage(id)
    }

    /// Returns the virtual time.
    #[must_use]
    pub fn now(&self) -> MonotonicTime {
        self.nodes.world.clock.monotonic()
    }

    /// Runs the nodes for `duration` of virtual time.
    pub fn run_for(&self, duration: Duration) {
        self.nodes.world.run_due_nodes(None, self.now().after(duration), &mut || false);
    }

    /// Runs the nodes until `condition` is true.
    ///
    /// # Panics
    ///
    /// Panics with `description` and the seed after two minutes of virtual time.
    #[track_caller]
    pub fn run_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let is_met = self.nodes.world.run(None, self.now().after(TIME_LIMIT), &mut condition);
        assert!(is_met, "timed out waiting until {description} (seed {})", self.nodes.options.seed);
    }

    /// Ends a node's process, if it is running. Its unsynced writes survive.
    pub fn kill(&self, id: NodeId) {
        self.nodes.terminate(id, self.storage(id).kill());
    }

    /// Like [`Self::kill`], but a random part of the unsynced writes is lost.
    pub fn power_loss(&self, id: NodeId) {
        self.nodes.terminate(id, self.storage(id).crash(self.nodes.world.random()));
    }

    /// Starts a node, and kills it first if it is running. An unknown `id` adds a node. Does not wait for the node to
    /// join the cluster.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`LogBuilder::open`].
    pub fn restart(&self, id: NodeId) -> Result<()> {
        self.nodes.restart_with(id, self.nodes.config().clone())
    }

    /// Cuts the link between two nodes in both directions. Frames that are in flight still arrive.
    pub fn cut(&self, first: NodeId, second: NodeId) {
        self.nodes.world.network().blocked.extend([(first, second), (second, first)]);
    }

    /// Cuts all links of a node.
    pub fn isolate(&self, id: NodeId) {
        for &other in self.nodes.disks.lock().keys() {
            self.cut(id, other);
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.nodes.world.network().blocked.clear();
    }

    /// Returns the simulation behind the cluster. Not part of the public API.
    #[doc(hidden)]
    #[cfg(feature = "internals")]
    #[must_use]
    pub const fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Starts all nodes, and runs until each of them sees all as active.
    fn start(nodes: Nodes) -> Result<Self> {
        let cluster = Self { nodes };
        let ids = (0..=cluster.nodes.options.data_nodes).map(NodeId);
        let mut handles = Vec::new();
        for id in ids.clone() {
            cluster.restart(id)?;
            handles.push(cluster.log(id).cluster()?);
        }
        cluster.run_until("all nodes are active", || {
            handles.iter().all(|handle| {
                let Ok(description) = handle.describe() else { return false };
                let active = description.nodes.iter().filter(|node| node.is_active);
                active.map(|node| node.id).eq(ids.clone())
            })
        });
        Ok(cluster)
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster").field("seed", &self.nodes.options.seed).finish_non_exhaustive()
    }
}

/// Builder for a [`TestCluster`], created by [`TestCluster::builder`].
#[must_use]
pub struct TestClusterBuilder {
    options: Options,
}

impl TestClusterBuilder {
    /// Sets the seed of all random choices, such as which writes survive a power loss. Default: 0.
    pub fn seed(mut self, seed: u64) -> Self {
        self.options.seed = seed;
        self
    }

    /// Changes the cluster's configuration, which starts with the default timeouts and small internal topics.
    /// Several [voters](ClusterConfig::voters()) require the `raft` feature.
    pub fn config(mut self, change: impl FnOnce(ClusterConfig) -> ClusterConfig) -> Self {
        self.options.config = change(self.options.config);
        self
    }

    /// Sets a function that changes a node's builder each time the node starts. It must keep the storage, the clock and
    /// the transport, and must not enable background threads.
    pub fn customize(mut self, customize: impl Fn(NodeId, LogBuilder) -> LogBuilder + Send + Sync + 'static) -> Self {
        self.options.customize = Box::new(customize);
        self
    }

    /// Starts the nodes, and runs until all of them have joined the cluster.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`LogBuilder::format`] and [`LogBuilder::open`].
    ///
    /// # Panics
    ///
    /// Panics if the cluster does not form, for example because a voter is not among its nodes.
    pub fn start(self) -> Result<TestCluster> {
        TestCluster::start(Nodes::new(self.options)?)
    }
}

/// For this repository's tests. Not part of the public API.
#[doc(hidden)]
#[cfg(feature = "internals")]
impl TestClusterBuilder {
    /// Sets whether the seed reorders and delays the reads and writes of partitions.
    pub fn interleave_workers(mut self, interleaves_workers: bool) -> Self {
        self.options.interleaves_workers = interleaves_workers;
        self
    }

    pub fn disks(mut self, new_disk: fn(u64) -> MemoryStorage, wrap_storage: StartHook<Arc<dyn Storage>>) -> Self {
        self.options.new_disk = new_disk;
        self.options.wrap_storage = wrap_storage;
        self
    }

    /// Formats the voters, and starts no node.
    pub fn format(self) -> Result<TestCluster> {
        Ok(TestCluster { nodes: Nodes::new(self.options)? })
    }

    /// Like [`Self::start`], but calls `prepare` after the voters are formatted and before any node runs.
    pub fn start_after(self, prepare: impl FnOnce(&Nodes)) -> Result<TestCluster> {
        let nodes = Nodes::new(self.options)?;
        prepare(&nodes);
        TestCluster::start(nodes)
    }
}

impl fmt::Debug for TestClusterBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestClusterBuilder").field("seed", &self.options.seed).finish_non_exhaustive()
    }
}
