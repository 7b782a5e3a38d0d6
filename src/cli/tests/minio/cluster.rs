//! Three `taffrail serve` processes on small disks, and a client-only node in the test process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, thread};

use taffrail::{ClusterConfig, Log, NodeId, TcpTransport};
use tempfile::TempDir;

use crate::process::{Process, free_address};
use crate::server::Minio;
use crate::{STORE_URL, WATCHDOG, wait_until};

pub(crate) const SERVERS: [u32; 3] = [1, 2, 3];
const CLIENT: NodeId = NodeId(0);

/// Returns the mount point of a node's disk.
pub(crate) fn disk(node: u32) -> PathBuf {
    Path::new(&env::var_os("TAFFRAIL_MOUNTS").expect("TAFFRAIL_MOUNTS is not set")).join(node.to_string())
}

pub(crate) struct Cluster {
    pub(crate) client: Log,
    peers: String,
    processes: BTreeMap<u32, Process>,
    /// Holds the client's directory and the servers' output.
    pub(crate) root: TempDir,
}

impl Cluster {
    pub(crate) fn start(minio: &Minio) -> Self {
        let root = TempDir::with_prefix("taffrail-tiered-").unwrap();
        let addresses = [0, 1, 2, 3].map(|node| (NodeId(node), free_address()));
        let transport = TcpTransport::builder(CLIENT).peers(addresses.clone()).bind(addresses[0].1.as_str()).unwrap();
        let config = ClusterConfig::new("taffrail", SERVERS.map(NodeId))
            .heartbeat_interval(Duration::from_millis(400))
            .session_timeout(Duration::from_secs(2));
        for node in SERVERS {
            Log::builder(disk(node).join("log")).format(NodeId(node), &config).unwrap();
        }
        let builder = Log::builder(root.path().join("client")).cluster(CLIENT, config, transport);
        let client = builder.client_only(true).open().unwrap();
        let peers = addresses.map(|(node, address)| format!("{node}={address}")).join(",");
        let mut cluster = Self { client, peers, processes: BTreeMap::new(), root };
        for node in SERVERS {
            cluster.restart(node, minio);
        }
        cluster.client.cluster().unwrap().wait_for_nodes(4, WATCHDOG).unwrap();
        cluster
    }

    pub(crate) fn kill(&mut self, node: u32) {
        self.processes.remove(&node).unwrap().kill();
    }

    pub(crate) fn restart(&mut self, node: u32, minio: &Minio) {
        let mut command = minio.cli("serve log --listen 127.0.0.1:0 --voters 1,2,3 --session-timeout 2s");
        command.args(["--node-id", &node.to_string(), "--peers", &self.peers, "--store", STORE_URL]);
        let output = self.root.path().join(format!("node-{node}.txt"));
        self.processes.insert(node, Process::start(command.current_dir(disk(node)), output));
    }

    /// Waits until the cluster can tolerate another fault, and spreads the leaders over the nodes.
    pub(crate) fn wait_for_replicas(&self) {
        let cluster = self.client.cluster().unwrap();
        let is_healthy = || {
            let Ok(description) = cluster.describe() else { return false };
            description.nodes.iter().all(|node| node.is_active)
                && description.under_replicated.is_empty()
                && description.quorum.voters.iter().map(|voter| voter.lag).eq(SERVERS.map(|_| Some(0)))
                && description.quorum.learners.is_empty()
        };
        // The election also brings the client's metadata up to date.
        wait_until("all replicas are in sync", || {
            is_healthy() && cluster.elect_preferred_leaders().is_ok() && is_healthy()
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            for topic in self.client.list_topics().unwrap() {
                println!("{topic}: {:?}", self.client.partition_states(&topic));
            }
        }
    }
}
