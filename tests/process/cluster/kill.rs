//! Kills leaders that run in child processes, while the parent writes to them over TCP.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::{Child, Stdio};

use taffrail::types::NodeId;
use taffrail::{Log, LogBuilder};

use super::tcp::TcpTransport;
use super::workload::{
    VOTER, Writers, assert_exactly_once, cluster_config, rebalance_leaders, topic_config, wait_until_fenced,
};
use crate::support::{WATCHDOG, child, wait_until};

#[test]
fn killed_leaders_lose_and_duplicate_nothing() {
    if let Some(input) = child::enter() {
        let (id, root) = input.split_once(' ').unwrap();
        let _log = open(Path::new(root), NodeId(id.parse().unwrap()));
        // Run until killed. Standard input closes if the parent dies, so the child never outlives it.
        io::copy(&mut io::stdin(), &mut io::sink()).unwrap();
        return;
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path();
    builder(root, VOTER).format(VOTER, &cluster_config()).unwrap();
    let log = open(root, VOTER);
    let mut nodes: BTreeMap<_, _> = (2..=4).map(NodeId).map(|id| (id, NodeProcess::spawn(root, id))).collect();
    log.wait_for_nodes(4, WATCHDOG).unwrap();
    log.create_topic("events", topic_config()).unwrap();

    let writers = Writers::start(&[&log], "events");
    for (partition, restarts_at_once) in [false, true, false].into_iter().enumerate() {
        writers.wait_for_progress();
        let mut leader = None;
        wait_until("the partition has a leader", || {
            leader = log.partition_states("events").unwrap()[partition].leader;
            leader.is_some()
        });
        let leader = leader.unwrap();
        drop(nodes.remove(&leader));
        if !restarts_at_once {
            wait_until_fenced(&log, leader);
            writers.wait_for_progress();
        }
        nodes.insert(leader, NodeProcess::spawn(root, leader));
        writers.wait_for_progress();
        rebalance_leaders(&log);
    }
    // Every partition is now read from a replica that has recovered from a kill.
    assert_exactly_once(&log, "events", &writers.finish());
    assert_eq!(log.describe_cluster().unwrap().possible_loss, []);
}

fn builder(root: &Path, id: NodeId) -> LogBuilder {
    Log::builder(root.join(format!("node-{id}")))
}

fn open(root: &Path, id: NodeId) -> Log {
    builder(root, id)
        .cluster(id, cluster_config(), TcpTransport::bind(root, id))
        .client_only(id == VOTER)
        .open()
        .unwrap()
}

/// A node in a child process, which gets `SIGKILL` when this is dropped.
struct NodeProcess(Child);

impl NodeProcess {
    fn spawn(root: &Path, id: NodeId) -> Self {
        let mut command = child::command(&child::current_test(), format!("{id} {}", root.display()));
        Self(child::spawn(command.stdin(Stdio::piped())))
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}
