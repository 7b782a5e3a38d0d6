//! Adds more faults and shorthands to the library's [`testkit::TestCluster`].
//!
//! By default, node 0 is the only voter and holds no replicas. The data nodes are `1..=n`.
//!
//! Ordinary blocking calls work: while a node waits in `Transport::recv`, the other nodes run and time advances.
//! Otherwise nothing happens until the test calls [`TestCluster::run_for`] or [`TestCluster::run_until`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use taffrail::clock::{ManualClock, MonotonicTime};
use taffrail::cluster::transport::Frame;
use taffrail::config::ClusterConfig;
use taffrail::storage::{MemoryStorage, Storage};
pub use taffrail::testkit::Faults;
use taffrail::testkit::{self, LogTestExt as _};
use taffrail::types::{NodeId, PartitionState};
use taffrail::{Log, LogBuilder, Result, TopicConfig};

use super::bad_blocks::BadBlocks;

/// The log directory in each node's storage.
pub const DIRECTORY: &str = "/log";

#[must_use]
pub struct TestClusterBuilder {
    inner: testkit::TestClusterBuilder,
    seed: u64,
    faults: Faults,
    wrap_storage: fn(Arc<dyn Storage>) -> Arc<dyn Storage>,
}

impl TestClusterBuilder {
    pub fn seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    pub fn faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// Sets whether the seed reorders and delays the reads and writes of partitions.
    pub fn interleave_workers(self, enabled: bool) -> Self {
        Self { inner: self.inner.interleave_workers(enabled), ..self }
    }

    /// Sets the initial voters of the metadata quorum. Node 0 runs even if it is not among them.
    pub fn voters(self, ids: impl IntoIterator<Item = u32>) -> Self {
        self.config(|config| config.voters(ids.into_iter().map(NodeId)))
    }

    /// Changes the cluster configuration, which starts with the default timeouts and small internal topics.
    pub fn config(self, change: impl FnOnce(ClusterConfig) -> ClusterConfig) -> Self {
        Self { inner: self.inner.config(change), ..self }
    }

    /// Sets a function that changes a node's builder each time the node starts.
    pub fn customize(self, customize: impl Fn(u32, LogBuilder) -> LogBuilder + Send + Sync + 'static) -> Self {
        Self { inner: self.inner.customize(move |id, builder| customize(id.0, builder)), ..self }
    }

    /// Sets a function that wraps the storage of a node each time the node starts.
    pub fn wrap_storage(self, wrap_storage: fn(Arc<dyn Storage>) -> Arc<dyn Storage>) -> Self {
        Self { wrap_storage, ..self }
    }

    /// Starts all nodes, and runs until every node sees all nodes as active.
    pub fn start(self) -> TestCluster {
        let bad_blocks = BadBlocksByNode::default();
        let wrap_storage = {
            let bad_blocks = bad_blocks.clone();
            move |id: NodeId, storage| (self.wrap_storage)(bad_blocks.wrap(id.0, storage).shared())
        };
        // Every fifth seed has the rules of Windows.
        let new_disk = if self.seed % 5 == 3 { new_windows_disk } else { MemoryStorage::new };
        let mut formatted = BTreeMap::new();
        let prepare = |nodes: &testkit::Nodes| {
            for &id in nodes.config().get_voters() {
                formatted.insert(id.0, nodes.storage(id).snapshot());
            }
            nodes.world.network().faults = self.faults;
        };
        let inner = self.inner.seed(self.seed).disks(new_disk, Box::new(wrap_storage)).start_after(prepare).unwrap();
        TestCluster { inner, bad_blocks, formatted }
    }
}

pub struct TestCluster {
    inner: testkit::TestCluster,
    bad_blocks: BadBlocksByNode,
    /// The disk of each initial voter before its first start.
    formatted: BTreeMap<u32, MemoryStorage>,
}

/// Construction and time.
impl TestCluster {
    pub fn new(data_nodes: u32) -> Self {
        Self::builder(data_nodes).start()
    }

    pub fn builder(data_nodes: u32) -> TestClusterBuilder {
        let inner = testkit::TestCluster::builder(data_nodes);
        TestClusterBuilder { inner, seed: 0, faults: Faults::NONE, wrap_storage: |storage| storage }
    }

    pub fn config(&self) -> &ClusterConfig {
        self.inner.nodes().config()
    }

    pub fn clock(&self) -> Arc<ManualClock> {
        Arc::clone(&self.inner.nodes().world.clock)
    }

    pub fn now(&self) -> MonotonicTime {
        self.inner.now()
    }

    /// Sets a callback that is invoked each time the nodes have run. The callback returns the deadline for its next
    /// invocation. The nodes also run during blocking calls, so a callback that makes such a call is reentered.
    pub fn on_step(&self, step: impl Fn() -> MonotonicTime + Send + Sync + 'static) {
        assert!(self.inner.nodes().world.on_step.set(Box::new(step)).is_ok());
    }

    /// Returns the clock skew of a running node. The node sees the sum of the shared clock and the returned clock,
    /// which is reset when the node restarts.
    pub fn clock_skew(&self, id: u32) -> Arc<ManualClock> {
        self.inner.nodes().world.clock_skew(NodeId(id))
    }

    pub fn run_for(&self, duration: Duration) {
        self.inner.run_for(duration);
    }

    /// Runs until `condition` is true, and panics after two minutes of virtual time.
    #[track_caller]
    pub fn run_until(&self, description: &str, condition: impl FnMut() -> bool) {
        self.inner.run_until(description, condition);
    }
}

/// The network.
impl TestCluster {
    pub fn set_faults(&self, faults: Faults) {
        self.inner.nodes().world.network().faults = faults;
    }

    /// Drops later frames from `from` to `to`. Frames in flight still arrive.
    pub fn block(&self, from: u32, to: u32) {
        self.inner.nodes().world.network().blocked.insert((NodeId(from), NodeId(to)));
    }

    pub fn unblock(&self, from: u32, to: u32) {
        self.inner.nodes().world.network().blocked.remove(&(NodeId(from), NodeId(to)));
    }

    /// Holds back the frames that `from` sends to `to` during the next `duration`, and releases them afterwards.
    pub fn clog(&self, from: u32, to: u32, duration: Duration) {
        self.inner.nodes().world.network().clogged.insert((NodeId(from), NodeId(to)), self.now().after(duration));
    }

    /// Sets the bytes per second at which `from` sends records to `to`, or removes the limit.
    pub fn limit_bandwidth(&self, from: u32, to: u32, rate: Option<u64>) {
        let link = (NodeId(from), NodeId(to));
        let mut network = self.inner.nodes().world.network();
        match rate {
            Some(rate) => network.bandwidths.insert(link, rate),
            None => network.bandwidths.remove(&link),
        };
    }

    /// Makes all frames queue behind the records on a link with limited bandwidth.
    pub fn ignore_priorities(&self) {
        self.inner.nodes().world.network().has_priorities = false;
    }

    /// Sets the round trip of all links, which is 2 ms at first.
    pub fn set_round_trip(&self, round_trip: Duration) {
        self.inner.nodes().world.network().latency = round_trip / 2;
    }

    pub fn largest_frame_bytes(&self) -> usize {
        self.inner.nodes().world.network().largest_frame_bytes
    }

    /// Sets the links, as (sender, destination), on which the sender's transport reports a refused connection.
    pub fn set_refusals(&self, links: impl IntoIterator<Item = (u32, u32)>) {
        self.inner.nodes().world.network().refusals =
            links.into_iter().map(|(from, to)| (NodeId(from), NodeId(to))).collect();
    }

    /// Sets the nodes that every transport reports as its peers. At first, there are none.
    pub fn set_peers(&self, ids: impl IntoIterator<Item = u32>) {
        self.inner.nodes().world.network().peers = ids.into_iter().map(NodeId).collect();
    }

    /// Blocks all links to and from a node.
    pub fn isolate(&self, id: u32) {
        self.inner.isolate(NodeId(id));
    }

    /// Unblocks all links. Does not end the effect of [`Self::clog`] or [`Self::set_faults`].
    pub fn heal(&self) {
        self.inner.heal();
    }

    /// Returns the number of frames sent so far, including dropped ones.
    pub fn frames_sent(&self) -> usize {
        self.inner.nodes().world.network().frames_sent
    }

    /// Calls `work`, and returns the number of frames of each [kind](testkit::frame_kind) that were sent meanwhile.
    pub fn count_frames(&self, work: impl FnOnce()) -> BTreeMap<&'static str, usize> {
        self.inner.nodes().world.network().recording = Some(Vec::new());
        work();
        let frames = self.inner.nodes().world.network().recording.take().unwrap();
        let mut counts = BTreeMap::new();
        for frame in frames {
            *counts.entry(testkit::frame_kind(frame)).or_default() += 1;
        }
        counts
    }

    /// Returns the total size of the frames sent so far, including dropped ones.
    pub fn bytes_sent(&self) -> usize {
        self.inner.nodes().world.network().bytes_sent
    }

    /// Sends a frame as if it came from the node `from`.
    pub fn inject(&self, from: u32, to: u32, frame: Frame) {
        self.inner.nodes().world.network().send(NodeId(from), NodeId(to), frame, self.now());
    }
}

/// The nodes.
impl TestCluster {
    #[track_caller]
    pub fn log(&self, id: u32) -> Log {
        self.inner.log(NodeId(id))
    }

    /// Formats the directory of an initial voter that is not running.
    pub fn format(&self, id: u32) -> Result<()> {
        self.inner.nodes().format(NodeId(id))
    }

    /// Runs until an unpaused node considers itself the active controller, and returns its id. If several do, returns
    /// the one with the highest quorum epoch.
    #[track_caller]
    pub fn controller(&self) -> u32 {
        let epoch_and_id_if_leader = |(id, log): (NodeId, Log)| {
            let quorum = log.cluster().ok()?.describe().ok()?.quorum;
            (quorum.leader == Some(id)).then_some((quorum.epoch, id.0))
        };
        let find = || self.inner.nodes().world.runnable(None).into_iter().filter_map(epoch_and_id_if_leader).max();
        self.run_until("a controller is active", || find().is_some());
        find().unwrap().1
    }

    /// Returns a node's storage with its unreadable blocks, which last until the disk is replaced.
    pub fn bad_blocks(&self, id: u32) -> BadBlocks {
        self.bad_blocks.wrap(id, self.storage(id).shared())
    }

    /// Returns a node's storage. Killing the node invalidates the handle.
    pub fn storage(&self, id: u32) -> MemoryStorage {
        self.inner.storage(NodeId(id))
    }

    /// Returns a copy of an initial voter's disk from just after it was formatted.
    pub fn formatted_storage(&self, id: u32) -> MemoryStorage {
        self.formatted[&id].snapshot()
    }

    /// Stops running a node until it is resumed, and queues its incoming frames. As an exception, the node still runs
    /// while the test makes a blocking call on it.
    pub fn pause(&self, id: u32) {
        self.inner.nodes().world.set_paused(NodeId(id), true);
    }

    pub fn resume(&self, id: u32) {
        self.inner.nodes().world.set_paused(NodeId(id), false);
    }

    /// Shuts a node down cleanly.
    pub fn stop(&self, id: u32) {
        self.log(id).close().unwrap();
        self.kill(id);
    }

    /// Ends a node's process, if it is running. Unsynced writes survive.
    pub fn kill(&self, id: u32) {
        self.inner.kill(NodeId(id));
    }

    /// Like [`Self::kill`], but a random part of the unsynced writes is lost, and the boot id changes.
    pub fn power_loss(&self, id: u32) {
        self.inner.power_loss(NodeId(id));
    }

    /// Like [`Self::power_loss`], but the boot id stays the same.
    pub fn lose_unsynced_writes(&self, id: u32) {
        self.inner
            .nodes()
            .terminate(NodeId(id), self.storage(id).lose_unsynced_writes(self.inner.nodes().world.random()));
    }

    /// Like [`Self::kill`], but replaces the node's disk with an empty one.
    pub fn wipe(&self, id: u32) {
        self.restore(id, self.inner.nodes().new_disk());
    }

    /// Like [`Self::kill`], but replaces the node's disk with `backup`.
    pub fn restore(&self, id: u32, backup: MemoryStorage) {
        self.bad_blocks.0.lock().unwrap().remove(&id);
        self.inner.nodes().terminate(NodeId(id), backup);
    }

    /// Starts a node, killing it first if it is running. An unknown `id` adds a new node. Does not wait for the node to
    /// register.
    #[track_caller]
    pub fn restart(&self, id: u32) {
        self.inner.restart(NodeId(id)).unwrap();
    }

    pub fn try_restart(&self, id: u32, config: ClusterConfig) -> Result<()> {
        self.inner.nodes().restart_with(NodeId(id), config)
    }
}

/// Topics and partitions.
impl TestCluster {
    /// Creates a topic from node 0, and runs until it is known to all unpaused nodes that are connected to node 0.
    #[track_caller]
    pub fn create_topic(&self, name: &str, config: TopicConfig) {
        let blocked = self.inner.nodes().world.network().blocked.clone();
        let mut nodes = self.inner.nodes().world.runnable(None);
        nodes.retain(|(id, _)| !blocked.contains(&(NodeId(0), *id)) && !blocked.contains(&(*id, NodeId(0))));
        let knows_topic = |(_, log): &(NodeId, Log)| log.partition_states(name).is_ok();
        self.run_until("no node knows an earlier topic of this name", || !nodes.iter().any(knows_topic));
        self.log(0).create_topic(name, config).unwrap();
        self.run_until("all nodes know the topic", || nodes.iter().all(knows_topic));
    }

    /// Returns the state of a partition according to the unpaused node with the lowest id, normally the controller.
    /// Other nodes learn of a change a few milliseconds later.
    #[track_caller]
    pub fn state(&self, topic: &str, partition: u32) -> PartitionState {
        let (_, log) = self.inner.nodes().world.runnable(None).swap_remove(0);
        log.partition_states(topic).unwrap().swap_remove(partition as usize)
    }

    #[track_caller]
    pub fn leader(&self, topic: &str, partition: u32) -> u32 {
        self.state(topic, partition).leader.expect("the partition should have a leader").0
    }

    /// Returns the replicas other than the leader, in assignment order.
    pub fn followers(&self, topic: &str, partition: u32) -> Vec<u32> {
        let state = self.state(topic, partition);
        state.replicas.iter().filter(|id| Some(**id) != state.leader).map(|id| id.0).collect()
    }

    /// Returns the in-sync replicas, sorted.
    pub fn isr(&self, topic: &str, partition: u32) -> Vec<u32> {
        let mut isr: Vec<_> = self.state(topic, partition).isr.iter().map(|id| id.0).collect();
        isr.sort_unstable();
        isr
    }

    /// Runs until the controller has elected a leader other than `old`, and returns it.
    #[track_caller]
    pub fn wait_for_new_leader(&self, topic: &str, partition: u32, old: u32) -> u32 {
        self.run_until("a new leader is elected", || self.state(topic, partition).leader.is_some_and(|id| id.0 != old));
        self.leader(topic, partition)
    }

    /// Returns the values in a node's replica up to its log end offset, or nothing if the replica is not open.
    pub fn values(&self, id: u32, topic: &str, partition: u32) -> Vec<String> {
        let Ok(replica) = self.log(id).raw_partition(topic, partition) else { return Vec::new() };
        super::wal::read_all(&replica).unwrap().into_iter().map(|(_, value)| value).collect()
    }
}

/// Returns the nodes that are active according to the metadata of `log`, sorted.
pub fn active_nodes(log: &Log) -> Vec<u32> {
    let nodes = log.cluster().unwrap().describe().unwrap().nodes;
    nodes.iter().filter(|node| node.is_active).map(|node| node.id.0).collect()
}

#[derive(Clone, Default)]
struct BadBlocksByNode(Arc<Mutex<BTreeMap<u32, BadBlocks>>>);

impl BadBlocksByNode {
    fn wrap(&self, id: u32, storage: Arc<dyn Storage>) -> BadBlocks {
        self.0.lock().unwrap().entry(id).or_insert_with(|| BadBlocks::new(Arc::clone(&storage))).wrapping(storage)
    }
}

fn new_windows_disk(seed: u64) -> MemoryStorage {
    let storage = MemoryStorage::new(seed);
    storage.enforce_windows_rules();
    storage
}

/// Returns the last error of a call that has retried until its deadline.
#[track_caller]
pub fn timeout_cause(error: &taffrail::Error) -> &taffrail::Error {
    match error {
        taffrail::Error::TimedOut { reason: taffrail::error::TimeoutReason::Retries { cause, .. }, .. } => cause,
        _ => panic!("expected a timeout after retries, but got: {error}"),
    }
}
