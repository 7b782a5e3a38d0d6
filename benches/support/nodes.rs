//! Starts a standalone log or a cluster in a temporary directory, and passes records through it.

use std::convert::identity;
use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use taffrail::{
    ClusterConfig, Durability, InProcessNetwork, Log, LogBuilder, NodeId, Producer, Record, TopicConfig, Transport,
};
use tempfile::TempDir;

/// The topic of a benchmark.
pub const TOPIC: &str = "events";
/// Limits every wait.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// The environment variable that replaces the default durability of a cluster's internal topics and of
/// [`topic_config`]. Nodes in child processes inherit it.
pub const DURABILITY_VARIABLE: &str = "BENCH_DURABILITY";

fn durability() -> Result<Durability> {
    let Ok(name) = std::env::var(DURABILITY_VARIABLE) else { return Ok(Durability::default()) };
    Ok(name.parse()?)
}

/// Returns the default settings of a topic, apart from [`DURABILITY_VARIABLE`].
pub fn topic_config() -> Result<TopicConfig> {
    Ok(TopicConfig::new().durability(durability()?))
}

/// Who votes in a cluster, and how its nodes stop. All other settings have their defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKind {
    /// Node 0 is the voter.
    SingleVoter,
    /// The same, for nodes that all stop together, and so do not wait to hand over their partitions.
    QuickShutdown,
    /// Nodes 1, 2 and 3 are the voters.
    ThreeVoters,
}

/// Prepares a node in a subdirectory of `root`, which is formatted if the node is a voter.
pub fn node_builder(root: &Path, id: NodeId, kind: ClusterKind, transport: impl Transport) -> Result<LogBuilder> {
    let voters = if kind == ClusterKind::ThreeVoters { 1..=3 } else { 0..=0 };
    let mut config = ClusterConfig::new("bench", voters.clone().map(NodeId)).internal_topic_durability(durability()?);
    if kind == ClusterKind::QuickShutdown {
        config = config.shutdown_timeout(Duration::from_millis(100));
    }
    let directory = root.join(id.to_string());
    if voters.contains(&id.0) {
        Log::builder(&directory).format(id, &config)?;
    }
    Ok(Log::builder(directory).cluster(id, config, transport))
}

/// The nodes in this process. Dropping them removes their files.
#[derive(Debug)]
pub struct Nodes {
    /// The running nodes, by their ids.
    pub logs: Vec<Log>,
    /// Holds the files of all nodes.
    pub root: TempDir,
    network: InProcessNetwork,
}

impl Nodes {
    /// Creates the directory and the network, without any nodes.
    pub fn empty() -> Result<Self> {
        Ok(Self { logs: Vec::new(), root: tempfile::tempdir()?, network: InProcessNetwork::new() })
    }

    /// Opens a standalone log if `count` is 1, and otherwise a cluster.
    pub fn start(count: u32, customize: impl Fn(LogBuilder) -> LogBuilder) -> Result<Self> {
        let mut nodes = Self::empty()?;
        if count == 1 {
            nodes.logs.push(customize(Log::builder(nodes.root.path())).open()?);
            return Ok(nodes);
        }
        for id in (0..count).map(NodeId) {
            let builder = node_builder(nodes.root.path(), id, ClusterKind::QuickShutdown, nodes.network.join(id))?;
            nodes.logs.push(customize(builder).open()?);
        }
        nodes.logs[0].cluster()?.wait_for_nodes(nodes.logs.len(), TIMEOUT)?;
        Ok(nodes)
    }

    /// Starts nodes with the default settings, and creates [`TOPIC`].
    pub fn with_topic(count: u32, config: TopicConfig) -> Result<Self> {
        let nodes = Self::start(count, identity)?;
        nodes.logs[0].create_topic(TOPIC, config)?;
        Ok(nodes)
    }

    /// Prepares a node that the caller opens and closes.
    pub fn builder(&self, id: NodeId) -> Result<LogBuilder> {
        node_builder(self.root.path(), id, ClusterKind::SingleVoter, self.network.join(id))
    }

    /// Spreads clients over the nodes.
    #[must_use]
    pub fn for_client(&self, client: usize) -> &Log {
        &self.logs[client % self.logs.len()]
    }

    /// Returns the index of the node that leads partition 0.
    pub fn leader(&self) -> Result<usize> {
        let leader = self.logs[0].describe_topic(TOPIC)?.assignments[0].leader;
        Ok(leader.map_or(0, |id| id.0 as usize % self.logs.len()))
    }

    /// Checks that all replicas are in sync.
    pub fn check_replicas(&self) -> Result<()> {
        if let Ok(cluster) = self.logs[0].cluster() {
            ensure!(cluster.describe()?.under_replicated.is_empty(), "a replica left the ISR during the measurement");
        }
        Ok(())
    }

    /// Like dropping the nodes, but reports errors.
    pub fn close(mut self) -> Result<()> {
        Ok(self.logs.drain(..).rev().try_for_each(Log::close)?)
    }
}

impl Drop for Nodes {
    /// The voter stops last, because the other nodes need it to shut down.
    fn drop(&mut self) {
        self.logs.reverse();
    }
}

/// Sends `value` without a key to each partition, and flushes.
pub fn send_to_each(producer: &Producer, partitions: u32, value: &[u8]) -> Result<()> {
    let mut producer = producer.clone();
    for partition in 0..partitions {
        let _ = producer.send(TOPIC, Record::new(value).partition(partition))?;
    }
    Ok(producer.flush()?)
}

/// Sends `value` with each of the keys `0..count`, and flushes.
pub fn send_keyed(producer: &Producer, count: u64, value: &[u8]) -> Result<()> {
    let mut producer = producer.clone();
    for key in 0..count {
        let _ = producer.send(TOPIC, Record::new(value).key(&key.to_be_bytes()))?;
    }
    Ok(producer.flush()?)
}

/// Obtains the values of at least `count` records from the start of `topic`. Returns the time that polling took.
pub fn read_values(log: &Log, topic: &str, count: u64) -> Result<Duration> {
    let mut reader = log.reader().topics([topic]).open()?;
    let started = Instant::now();
    let mut fetched = 0;
    while fetched < count {
        let records = reader.poll(TIMEOUT)?;
        ensure!(!records.is_empty(), "fetched only {fetched} of {count} records");
        for record in &records {
            black_box(record.value());
            fetched += 1;
        }
    }
    Ok(started.elapsed())
}

/// Checks `condition` every millisecond until it holds.
pub fn wait_for(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !condition()? {
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for {description}");
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
