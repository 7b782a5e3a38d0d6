//! The nodes of a cluster on simulated disks, in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use taffrail::testkit::TestCluster;
use taffrail::{ClusterConfig, Log, LogBuilder, NodeId};

use crate::contents::{ClusterContents, ClusterState, Expected, LogContents};
use crate::files::{Files, clear_directory};
use crate::standalone::{DAY, Machine, configure};
use crate::workload::{Deployment, Workload};
use crate::{Archive, CLUSTER_ID, Result};

pub(crate) const SNAPSHOT_FILE: &str = "__taffrail_metadata-0/snapshot.taffrail";
const WRITING_SEED: u64 = 1;
/// Gives the disks other boot ids than those that wrote the archive.
const CHECKING_SEED: u64 = 2;

pub(crate) fn cluster_config(voters: &[u32]) -> ClusterConfig {
    let config = ClusterConfig::new(CLUSTER_ID, voters.iter().copied().map(NodeId));
    config.offsets_topic_partitions(2).transaction_topic_partitions(2)
}

/// A cluster whose clients run on node 1.
pub(crate) struct Nodes {
    cluster: TestCluster,
    config: ClusterConfig,
    /// The nodes whose directories belong in an archive.
    members: BTreeSet<u32>,
    running: BTreeSet<u32>,
}

impl Nodes {
    /// Formats and starts the nodes `1..=count`, which must be the voters of `config`.
    pub(crate) fn create(count: u32, config: ClusterConfig) -> Result<Self> {
        let mut nodes = Self::with_empty_disks(count, config, WRITING_SEED)?;
        for id in 1..=count {
            nodes.builder(id).format(NodeId(id), &nodes.config)?;
            nodes.start(id)?;
        }
        nodes.wait_until_in_sync()?;
        Ok(nodes)
    }

    /// Converts a standalone log to a cluster of node 1, and starts that node.
    pub(crate) fn convert(standalone: &Files, config: ClusterConfig) -> Result<Self> {
        let mut nodes = Self::with_empty_disks(1, config, WRITING_SEED)?;
        standalone.write(&nodes.cluster.storage(NodeId(1)), "/log")?;
        nodes.builder(1).convert_to_cluster(NodeId(1), &nodes.config)?;
        nodes.start(1)?;
        nodes.wait_until_in_sync()?;
        Ok(nodes)
    }

    pub(crate) fn start(&mut self, id: u32) -> Result {
        self.cluster.restart(NodeId(id))?;
        self.members.insert(id);
        self.running.insert(id);
        Ok(())
    }

    pub(crate) fn close(&mut self, id: u32) -> Result {
        self.cluster.log(NodeId(id)).close()?;
        self.kill(id);
        Ok(())
    }

    pub(crate) fn kill(&mut self, id: u32) {
        self.cluster.kill(NodeId(id));
        self.running.remove(&id);
    }

    /// Leaves the directory of a stopped node out of the archives.
    pub(crate) fn discard(&mut self, id: u32) {
        self.members.remove(&id);
    }

    pub(crate) fn files(&self, id: u32) -> Files {
        self.files_in(id, "/log")
    }

    pub(crate) fn files_in(&self, id: u32, directory: &str) -> Files {
        Files::read(&self.cluster.storage(NodeId(id)), directory)
    }

    /// Waits until all running nodes are active, and every replica is in sync and where it belongs.
    pub(crate) fn wait_until_in_sync(&self) -> Result {
        let cluster = self.log().cluster()?;
        // After a restart, the metadata can still describe the node's previous process.
        self.run_for(Duration::from_secs(15));
        cluster.wait_for_nodes(self.running.len(), Duration::from_secs(120))?;
        cluster.wait_for_reassignments(Duration::from_secs(120))?;
        self.cluster.run_until("all replicas are in sync", || {
            cluster.describe().is_ok_and(|state| state.offline.is_empty() && state.under_replicated.is_empty())
        });
        Ok(())
    }

    /// Ends a history. Returns the archive that killing all nodes would leave, and the one that closing them leaves.
    pub(crate) fn finish(mut self, workload: &mut Workload, names: [&'static str; 2]) -> Result<Vec<Archive>> {
        workload.leave_transactions_open(&self.log())?;
        let contents = workload.expected_contents(&self)?;
        let state = ClusterState::read(&self.log())?;

        let [killed_name, closed_name] = names;
        let killed = self.archive(killed_name, contents.clone(), state.clone())?;
        // Node 1 runs the clients. If it closes last, it has too few replicas to abort their transactions.
        for id in self.running.clone().into_iter().rev() {
            self.close(id)?;
        }
        let closed = self.archive(closed_name, contents, state)?;
        Ok(vec![killed, closed])
    }

    /// Copies the nodes' directories, and checks that another cluster finds the given contents in the copies.
    fn archive(&self, name: &'static str, log: LogContents, state: ClusterState) -> Result<Archive> {
        let copies: BTreeMap<u32, Files> = self.members.iter().map(|&id| (id, self.files(id))).collect();

        let count = u32::try_from(copies.len())?;
        let mut opened = Self::with_empty_disks(count, cluster_config(&state.voters), CHECKING_SEED)?;
        for (&id, files) in &copies {
            files.write(&opened.cluster.storage(NodeId(id)), "/log")?;
            opened.start(id)?;
        }
        opened.wait_until_in_sync()?;
        for node in opened.logs() {
            assert_eq!(node.cluster_id(), log.cluster_id);
            log.check(&node)?;
        }
        let reopened = LogContents::read(&opened.log())?;
        let log = log.or_aborted(reopened, &copies.values().collect::<Vec<_>>())?;
        let found = ClusterState::read(&opened.log())?;
        assert_eq!(found.voters, state.voters);
        for partition in &state.possible_loss {
            assert!(found.possible_loss.contains(partition), "the possible loss in {partition} is forgotten");
        }

        let directories = copies.into_iter().map(|(id, files)| (format!("node-{id}"), files)).collect();
        Ok(Archive { name, directories, expected: Expected::Cluster(ClusterContents { log, state }) })
    }

    /// Returns stopped nodes with empty disks.
    ///
    /// A `TestCluster` always starts as a new cluster, and with a node 0 that an archive should not have. This discards
    /// that first cluster, and keeps only the disks, the network and the clock.
    fn with_empty_disks(count: u32, config: ClusterConfig, seed: u64) -> Result<Self> {
        let builder = TestCluster::builder(count).seed(seed).config(|_| config.clone());
        let cluster = builder.customize(|id, builder| configure(builder).rack(format!("rack-{id}"))).start()?;
        for id in (0..=count).map(NodeId) {
            cluster.kill(id);
            clear_directory(&cluster.storage(id), Path::new("/log"))?;
        }
        // A node drops the frames that arrive while it is stopped.
        cluster.run_for(Duration::from_secs(10));
        Ok(Self { cluster, config, members: BTreeSet::new(), running: BTreeSet::new() })
    }

    /// Returns a builder for preparing the directory of a stopped node.
    fn builder(&self, id: u32) -> LogBuilder {
        let machine = Machine { storage: self.cluster.storage(NodeId(id)), ..Machine::new() };
        machine.clock.advance(DAY);
        machine.builder().seed(id.into())
    }
}

impl Deployment for Nodes {
    fn log(&self) -> Log {
        self.cluster.log(NodeId(1))
    }

    fn logs(&self) -> Vec<Log> {
        self.running.iter().map(|&id| self.cluster.log(NodeId(id))).collect()
    }

    fn run_for(&self, duration: Duration) {
        self.cluster.run_for(duration);
    }
}
