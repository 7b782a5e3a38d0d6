//! Formats, starts and ends the nodes of a test cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::world::World;
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::log::{Log, LogBuilder};
use crate::storage::{MemoryStorage, Storage};
use crate::types::NodeId;
use crate::util::sync::Mutex;

/// Changes a value each time a node starts.
pub(super) type StartHook<T> = Box<dyn Fn(NodeId, T) -> T + Send + Sync>;

/// The settings of a `TestClusterBuilder`.
pub(super) struct Options {
    pub(super) data_nodes: u32,
    pub(super) seed: u64,
    pub(super) interleaves_workers: bool,
    pub(super) config: ClusterConfig,
    pub(super) customize: StartHook<LogBuilder>,
    pub(super) new_disk: fn(u64) -> MemoryStorage,
    pub(super) wrap_storage: StartHook<Arc<dyn Storage>>,
}

/// The nodes' disks, and the world in which their processes run.
#[doc(hidden)]
#[allow(missing_debug_implementations, reason = "not part of the public API")]
pub struct Nodes {
    pub world: Arc<World>,
    pub(super) disks: Mutex<BTreeMap<NodeId, MemoryStorage>>,
    pub(super) options: Options,
}

#[doc(hidden)]
impl Nodes {
    /// Formats the voters. No node runs yet.
    pub(super) fn new(options: Options) -> Result<Self> {
        let nodes = Self { world: Arc::new(World::new(options.seed)), disks: Mutex::default(), options };
        for &voter in &nodes.config().voters {
            nodes.format(voter)?;
        }
        Ok(nodes)
    }

    pub const fn config(&self) -> &ClusterConfig {
        &self.options.config
    }

    #[must_use]
    pub fn storage(&self, id: NodeId) -> MemoryStorage {
        self.disks.lock().entry(id).or_insert_with(|| self.new_disk()).clone()
    }

    #[must_use]
    pub fn new_disk(&self) -> MemoryStorage {
        (self.options.new_disk)(self.world.random())
    }

    pub fn format(&self, id: NodeId) -> Result<()> {
        self.log_builder(id).format(id, self.config())
    }

    /// Starts a node, after killing it if it is running.
    pub fn restart_with(&self, id: NodeId, config: ClusterConfig) -> Result<()> {
        if self.world.log(id).is_some() {
            self.terminate(id, self.storage(id).kill());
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

    fn log_builder(&self, id: NodeId) -> LogBuilder {
        let storage = (self.options.wrap_storage)(id, self.storage(id).shared());
        let builder = Log::builder("/log").storage(storage).disk_reserve_bytes(16 << 10);
        builder.clock(self.world.clock.clone()).background_threads(false).seed(self.world.random())
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        // Closing a node that has panicked could panic again, which would abort all tests.
        if !std::thread::panicking() {
            self.world.terminate_all();
        }
    }
}
