//! A deterministic cluster on one thread, with in-memory storage and virtual time.
//!
//! By default, node 0 is the only voter and holds no replicas. The data nodes are `1..=n`.
//!
//! Ordinary blocking calls work: while a node waits in `Transport::recv`, the other nodes run and time advances.
//! Otherwise nothing happens until the test calls [`TestCluster::run_for`] or [`TestCluster::run_until`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::cluster::transport::Frame;
use taffrail::config::ClusterConfig;
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::{NodeId, PartitionState};
use taffrail::{Log, LogBuilder, Result, Timestamp, TopicConfig, Transport};

use super::bad_blocks::BadBlocks;
pub use super::network::Faults;
use super::network::Network;

/// The log directory in each node's storage.
pub const DIRECTORY: &str = "/log";
/// The virtual time after which [`TestCluster::run_until`] fails.
const TIME_LIMIT: Duration = Duration::from_secs(120);
const NEVER: MonotonicTime = MonotonicTime(u64::MAX);

#[must_use]
pub struct TestClusterBuilder {
    data_nodes: u32,
    seed: u64,
    faults: Faults,
    config: ClusterConfig,
    customize: Box<dyn Fn(u32, LogBuilder) -> LogBuilder + Send + Sync>,
    wrap_storage: fn(Arc<dyn Storage>) -> Arc<dyn Storage>,
}

impl TestClusterBuilder {
    pub fn seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    pub fn faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// Sets the initial voters of the metadata quorum. Node 0 runs even if it is not among them.
    pub fn voters(mut self, ids: impl IntoIterator<Item = u32>) -> Self {
        self.config = self.config.voters(ids.into_iter().map(NodeId));
        self
    }

    /// Changes the cluster configuration, which starts with the default timeouts and small internal topics.
    pub fn config(self, change: impl FnOnce(ClusterConfig) -> ClusterConfig) -> Self {
        Self { config: change(self.config), ..self }
    }

    /// Sets a function that changes a node's builder each time the node starts.
    pub fn customize(self, customize: impl Fn(u32, LogBuilder) -> LogBuilder + Send + Sync + 'static) -> Self {
        Self { customize: Box::new(customize), ..self }
    }

    /// Sets a function that wraps the storage of a node each time the node starts.
    pub fn wrap_storage(self, wrap_storage: fn(Arc<dyn Storage>) -> Arc<dyn Storage>) -> Self {
        Self { wrap_storage, ..self }
    }

    /// Starts all nodes, and runs until every node sees all nodes as active.
    pub fn start(self) -> TestCluster {
        let world = World {
            clock: Arc::new(ManualClock::at(Timestamp(1_700_000_000_000))),
            network: Mutex::new(Network::new(self.seed, self.faults)),
            running: Mutex::default(),
            on_step: OnceLock::new(),
        };
        let mut cluster = TestCluster {
            world: Arc::new(world),
            disks: Mutex::default(),
            bad_blocks: Mutex::default(),
            formatted: BTreeMap::new(),
            options: self,
        };
        let config = cluster.config().clone();
        for voter in config.get_voters() {
            cluster.format(voter.0).unwrap();
            cluster.formatted.insert(voter.0, cluster.storage(voter.0).snapshot());
        }
        let ids = 0..=cluster.options.data_nodes;
        for id in ids.clone() {
            cluster.restart(id);
        }
        cluster.run_until("all nodes are active", || {
            ids.clone().all(|id| active_nodes(&cluster.log(id)).into_iter().eq(ids.clone()))
        });
        cluster
    }
}

pub struct TestCluster {
    world: Arc<World>,
    disks: Mutex<BTreeMap<u32, MemoryStorage>>,
    bad_blocks: Mutex<BTreeMap<u32, BadBlocks>>,
    /// The disk of each initial voter before its first start.
    formatted: BTreeMap<u32, MemoryStorage>,
    options: TestClusterBuilder,
}

/// Construction and time.
impl TestCluster {
    pub fn new(data_nodes: u32) -> Self {
        Self::builder(data_nodes).start()
    }

    pub fn builder(data_nodes: u32) -> TestClusterBuilder {
        let config =
            ClusterConfig::new("test", [NodeId(0)]).offsets_topic_partitions(3).transaction_topic_partitions(3);
        TestClusterBuilder {
            data_nodes,
            seed: 0,
            faults: Faults::NONE,
            config,
            customize: Box::new(|_, builder| builder),
            wrap_storage: |storage| storage,
        }
    }

    pub fn config(&self) -> &ClusterConfig {
        &self.options.config
    }

    pub fn clock(&self) -> Arc<ManualClock> {
        Arc::clone(&self.world.clock)
    }

    pub fn now(&self) -> MonotonicTime {
        self.world.clock.monotonic()
    }

    /// Sets a callback that is invoked each time the nodes have run. The callback returns the deadline for its next
    /// invocation. The nodes also run during blocking calls, so a callback that makes such a call is reentered.
    pub fn on_step(&self, step: impl Fn() -> MonotonicTime + Send + Sync + 'static) {
        assert!(self.world.on_step.set(Box::new(step)).is_ok());
    }

    /// Returns the clock skew of a running node. The node sees the sum of the shared clock and the returned clock,
    /// which is reset when the node restarts.
    pub fn clock_skew(&self, id: u32) -> Arc<ManualClock> {
        Arc::clone(&lock(&self.world.running)[&id].process.skew)
    }

    pub fn run_for(&self, duration: Duration) {
        self.world.run_due_nodes(None, self.now().after(duration), &mut || false);
    }

    /// Runs until `condition` is true, and panics after two minutes of virtual time.
    #[track_caller]
    pub fn run_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let is_met = self.world.run(None, self.now().after(TIME_LIMIT), &mut condition);
        assert!(is_met, "timed out waiting until {description} (seed {})", self.options.seed);
    }
}

/// The network.
impl TestCluster {
    pub fn set_faults(&self, faults: Faults) {
        lock(&self.world.network).faults = faults;
    }

    /// Drops later frames from `from` to `to`. Frames in flight still arrive.
    pub fn block(&self, from: u32, to: u32) {
        lock(&self.world.network).blocked.insert((from, to));
    }

    pub fn unblock(&self, from: u32, to: u32) {
        lock(&self.world.network).blocked.remove(&(from, to));
    }

    /// Holds back the frames that `from` sends to `to` during the next `duration`, and releases them afterwards.
    pub fn clog(&self, from: u32, to: u32, duration: Duration) {
        lock(&self.world.network).clogged.insert((from, to), self.now().after(duration));
    }

    /// Blocks all links to and from a node.
    pub fn isolate(&self, id: u32) {
        for &other in lock(&self.disks).keys() {
            self.block(id, other);
            self.block(other, id);
        }
    }

    /// Unblocks all links. Does not end the effect of [`Self::clog`] or [`Self::set_faults`].
    pub fn heal(&self) {
        lock(&self.world.network).blocked.clear();
    }

    /// Returns the number of frames sent so far, including dropped ones.
    pub fn frames_sent(&self) -> usize {
        lock(&self.world.network).frames_sent
    }

    /// Returns the total size of the frames sent so far, including dropped ones.
    pub fn bytes_sent(&self) -> usize {
        lock(&self.world.network).bytes_sent
    }

    /// Sends a frame as if it came from the node `from`.
    pub fn inject(&self, from: u32, to: u32, frame: Frame) {
        lock(&self.world.network).send(from, to, frame, self.now());
    }
}

/// The nodes.
impl TestCluster {
    #[track_caller]
    pub fn log(&self, id: u32) -> Log {
        lock(&self.world.running).get(&id).expect("the node should be running").log.clone()
    }

    /// Formats the directory of an initial voter that is not running.
    pub fn format(&self, id: u32) -> Result<()> {
        self.log_builder(id).format(NodeId(id), self.config())
    }

    /// Runs until an unpaused node considers itself the active controller, and returns its id. If several do, returns
    /// the one with the highest quorum epoch.
    #[track_caller]
    pub fn controller(&self) -> u32 {
        let epoch_and_id_if_leader = |(id, log): (u32, Log)| {
            let quorum = log.cluster().ok()?.describe().ok()?.quorum;
            (quorum.leader == Some(NodeId(id))).then_some((quorum.epoch, id))
        };
        let find = || self.world.runnable(None).into_iter().filter_map(epoch_and_id_if_leader).max();
        self.run_until("a controller is active", || find().is_some());
        find().unwrap().1
    }

    /// Returns a node's storage with its unreadable blocks, which last until the disk is replaced.
    pub fn bad_blocks(&self, id: u32) -> BadBlocks {
        let storage = self.storage(id);
        lock(&self.bad_blocks).entry(id).or_insert_with(|| BadBlocks::new(storage.shared())).wrapping(storage.shared())
    }

    /// Returns a node's storage. Killing the node invalidates the handle.
    pub fn storage(&self, id: u32) -> MemoryStorage {
        lock(&self.disks).entry(id).or_insert_with(|| new_disk(self.options.seed, self.random())).clone()
    }

    /// Returns a copy of an initial voter's disk from just after it was formatted.
    pub fn formatted_storage(&self, id: u32) -> MemoryStorage {
        self.formatted[&id].snapshot()
    }

    /// Stops running a node until it is resumed, and queues its incoming frames. As an exception, the node still runs
    /// while the test makes a blocking call on it.
    pub fn pause(&self, id: u32) {
        lock(&self.world.running).get_mut(&id).unwrap().is_paused = true;
    }

    pub fn resume(&self, id: u32) {
        lock(&self.world.running).get_mut(&id).unwrap().is_paused = false;
    }

    /// Shuts a node down cleanly.
    pub fn stop(&self, id: u32) {
        self.log(id).close().unwrap();
        self.kill(id);
    }

    /// Ends a node's process, if it is running. Unsynced writes survive.
    pub fn kill(&self, id: u32) {
        self.terminate(id, self.storage(id).kill());
    }

    /// Like [`Self::kill`], but a random part of the unsynced writes is lost, and the boot id changes.
    pub fn power_loss(&self, id: u32) {
        self.terminate(id, self.storage(id).crash(self.random()));
    }

    /// Like [`Self::power_loss`], but the boot id stays the same.
    pub fn lose_unsynced_writes(&self, id: u32) {
        self.terminate(id, self.storage(id).lose_unsynced_writes(self.random()));
    }

    /// Like [`Self::kill`], but replaces the node's disk with an empty one.
    pub fn wipe(&self, id: u32) {
        lock(&self.bad_blocks).remove(&id);
        self.terminate(id, new_disk(self.options.seed, self.random()));
    }

    /// Like [`Self::kill`], but replaces the node's disk with `backup`.
    pub fn restore(&self, id: u32, backup: MemoryStorage) {
        lock(&self.bad_blocks).remove(&id);
        self.terminate(id, backup);
    }

    /// Starts a node, killing it first if it is running. An unknown `id` adds a new node. Does not wait for the node to
    /// register.
    #[track_caller]
    pub fn restart(&self, id: u32) {
        self.try_restart(id, self.config().clone()).unwrap();
    }

    pub fn try_restart(&self, id: u32, config: ClusterConfig) -> Result<()> {
        if lock(&self.world.running).contains_key(&id) {
            self.kill(id);
        }
        // Discard the messages that arrived while the node was down.
        while lock(&self.world.network).receive(id, self.now()).is_some() {}
        let world = Arc::clone(&self.world);
        let storage = self.storage(id);
        let process = Arc::new(Process { id, world, storage, is_terminated: false.into(), skew: Arc::default() });
        let builder = self.log_builder(id).clock(process.clone()).cluster(NodeId(id), config, Arc::clone(&process));
        let log = (self.options.customize)(id, builder.client_only(id == 0)).open()?;
        lock(&self.world.running).insert(id, RunningNode { log, process, is_paused: false });
        Ok(())
    }

    fn log_builder(&self, id: u32) -> LogBuilder {
        let storage = (self.options.wrap_storage)(self.bad_blocks(id).shared());
        let builder = Log::builder(DIRECTORY).storage(storage).disk_reserve_bytes(16 << 10);
        builder.clock(self.clock()).background_threads(false).seed(self.random())
    }

    fn terminate(&self, id: u32, next_disk: MemoryStorage) {
        lock(&self.disks).insert(id, next_disk);
        let node = lock(&self.world.running).remove(&id);
        if let Some(node) = node {
            node.terminate();
        }
    }

    fn random(&self) -> u64 {
        lock(&self.world.network).random()
    }
}

/// Topics and partitions.
impl TestCluster {
    /// Creates a topic from node 0, and runs until it is known to all unpaused nodes that are connected to node 0.
    #[track_caller]
    pub fn create_topic(&self, name: &str, config: TopicConfig) {
        let blocked = lock(&self.world.network).blocked.clone();
        let mut nodes = self.world.runnable(None);
        nodes.retain(|(id, _)| !blocked.contains(&(0, *id)) && !blocked.contains(&(*id, 0)));
        let knows_topic = |(_, log): &(u32, Log)| log.partition_states(name).is_ok();
        self.run_until("no node knows an earlier topic of this name", || !nodes.iter().any(knows_topic));
        self.log(0).create_topic(name, config).unwrap();
        self.run_until("all nodes know the topic", || nodes.iter().all(knows_topic));
    }

    /// Returns the state of a partition according to the unpaused node with the lowest id, normally the controller.
    /// Other nodes learn of a change a few milliseconds later.
    #[track_caller]
    pub fn state(&self, topic: &str, partition: u32) -> PartitionState {
        let (_, log) = self.world.runnable(None).swap_remove(0);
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

impl Drop for TestCluster {
    fn drop(&mut self) {
        // Closing a node that has panicked could panic again, which would abort all tests.
        if !std::thread::panicking() {
            let running = std::mem::take(&mut *lock(&self.world.running));
            running.into_values().for_each(RunningNode::terminate);
        }
    }
}

/// Returns the nodes that are active according to the metadata of `log`, sorted.
pub fn active_nodes(log: &Log) -> Vec<u32> {
    let nodes = log.cluster().unwrap().describe().unwrap().nodes;
    nodes.iter().filter(|node| node.is_active).map(|node| node.id.0).collect()
}

/// The state that the test and the transports share. No lock is held while a node runs.
struct World {
    clock: Arc<ManualClock>,
    network: Mutex<Network>,
    running: Mutex<BTreeMap<u32, RunningNode>>,
    on_step: OnceLock<Box<dyn Fn() -> MonotonicTime + Send + Sync>>,
}

impl World {
    /// Runs all nodes except `blocked_node`, which is inside a blocking call. Returns `true` as soon as `condition`
    /// holds, or `false` at `deadline`.
    fn run(&self, blocked_node: Option<u32>, deadline: MonotonicTime, condition: &mut dyn FnMut() -> bool) -> bool {
        loop {
            for (_, log) in self.runnable(blocked_node) {
                log.tick();
            }
            let next_step = self.on_step.get().map(|step| step());
            if condition() {
                return true;
            }
            let now = self.clock.monotonic();
            if now >= deadline {
                return false;
            }
            let next = self.next_event(blocked_node).into_iter().chain(next_step).fold(deadline, Ord::min);
            self.advance_to(next);
        }
    }

    /// Like [`Self::run`], for a `condition` that uses no node. Only a deadline or a frame can then give a node work, so
    /// each step skips the other nodes.
    fn run_due_nodes(
        &self,
        blocked_node: Option<u32>,
        deadline: MonotonicTime,
        condition: &mut dyn FnMut() -> bool,
    ) -> bool {
        if self.on_step.get().is_some() {
            // The callback may use any node.
            return self.run(blocked_node, deadline, condition);
        }
        let mut nodes = Vec::new();
        for (&id, node) in lock(&self.running).iter() {
            if !node.is_paused && Some(id) != blocked_node {
                nodes.push((node.clone(), node.next_tick().unwrap_or(NEVER)));
            }
        }
        self.schedule_arrivals(&mut nodes);
        loop {
            let now = self.clock.monotonic();
            for (node, due) in &mut nodes {
                if *due <= now {
                    node.log.tick();
                    *due = node.next_tick().unwrap_or(NEVER);
                }
            }
            if condition() {
                return true;
            }
            if now >= deadline {
                return false;
            }
            let mut next = self.schedule_arrivals(&mut nodes).min(deadline);
            if let Some(id) = blocked_node
                && let Some(arrival) = lock(&self.network).next_arrival(id)
            {
                next = next.min(arrival);
            }
            self.advance_to(next);
        }
    }

    /// Makes each node due no later than its next frame arrives. Returns the time at which the first node is due.
    fn schedule_arrivals(&self, nodes: &mut [(RunningNode, MonotonicTime)]) -> MonotonicTime {
        let network = lock(&self.network);
        let mut first = NEVER;
        for (node, due) in nodes {
            if let Some(arrival) = network.next_arrival(node.process.id) {
                *due = arrival.min(*due);
            }
            first = first.min(*due);
        }
        first
    }

    /// Advances the clock to `time`, and by at least a millisecond.
    fn advance_to(&self, time: MonotonicTime) {
        // Whole milliseconds keep the wall clock in step with the monotonic one.
        let millis = time.0.saturating_sub(self.clock.monotonic().0).div_ceil(1_000_000);
        self.clock.advance(Duration::from_millis(millis.max(1)));
    }

    /// Returns the next time at which a frame arrives or a node has work.
    fn next_event(&self, blocked_node: Option<u32>) -> Option<MonotonicTime> {
        let running = lock(&self.running);
        let nodes = running.iter().filter(|(id, node)| !node.is_paused && Some(**id) != blocked_node);
        let ids = nodes.clone().map(|(id, _)| *id).chain(blocked_node);
        let arrivals = ids.filter_map(|id| lock(&self.network).next_arrival(id));
        nodes.filter_map(|(_, node)| node.next_tick()).chain(arrivals).min()
    }

    /// Returns the id and log of each running node that is not paused, other than `except`.
    fn runnable(&self, except: Option<u32>) -> Vec<(u32, Log)> {
        let running = lock(&self.running);
        let runnable = running.iter().filter(|(id, node)| !node.is_paused && Some(**id) != except);
        runnable.map(|(id, node)| (*id, node.log.clone())).collect()
    }
}

#[derive(Clone)]
struct RunningNode {
    log: Log,
    process: Arc<Process>,
    is_paused: bool,
}

impl RunningNode {
    fn next_tick(&self) -> Option<MonotonicTime> {
        Some(MonotonicTime(self.log.next_tick()?.0.saturating_sub(self.process.skew.monotonic().0)))
    }

    fn terminate(self) {
        self.process.is_terminated.store(true, Ordering::Relaxed);
        // The process is already terminated, so the close may fail.
        let _ = self.log.close();
    }
}

/// The transport and the clock of a node, from its start until it is killed or stopped.
struct Process {
    id: u32,
    world: Arc<World>,
    storage: MemoryStorage,
    is_terminated: AtomicBool,
    /// Added to the shared clock. On a killed node, `recv` advances the skew, so that blocking calls time out without
    /// time passing for the other nodes.
    skew: Arc<ManualClock>,
}

impl Process {
    fn is_dead(&self) -> bool {
        self.is_terminated.load(Ordering::Relaxed) || self.storage.is_killed()
    }
}

impl Transport for Process {
    fn send(&self, to: NodeId, frame: Frame) {
        if !self.is_dead() {
            lock(&self.world.network).send(self.id, to.0, frame, self.world.clock.monotonic());
        }
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        if self.is_dead() {
            self.skew.advance(timeout.max(Duration::from_secs(1)));
            return None;
        }
        let receive = || lock(&self.world.network).receive(self.id, self.world.clock.monotonic());
        let mut received = receive();
        if received.is_none() && !timeout.is_zero() {
            self.world.run_due_nodes(Some(self.id), self.world.clock.monotonic().after(timeout), &mut || {
                self.is_dead() || {
                    received = receive();
                    received.is_some()
                }
            });
        }
        received.map(|(from, frame)| (NodeId(from), frame))
    }
}

impl Clock for Process {
    fn wall(&self) -> Timestamp {
        Timestamp(self.world.clock.wall().0 + self.skew.wall().0)
    }

    fn monotonic(&self) -> MonotonicTime {
        MonotonicTime(self.world.clock.monotonic().0 + self.skew.monotonic().0)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("id", &self.id).finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Creates a disk for the simulation of `seed`. Every fifth seed has the rules of Windows.
fn new_disk(seed: u64, disk_seed: u64) -> MemoryStorage {
    let storage = MemoryStorage::new(disk_seed);
    if seed % 5 == 3 {
        storage.enforce_windows_rules();
    }
    storage
}
