//! The processes of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;

use super::load::append;
use crate::support::platform;
use crate::support::wait_until;
use crate::{Run, Running, Workspace};

const MAX_NODE_ID: usize = 6;

pub(super) struct Nodes {
    running: BTreeMap<usize, Running>,
    /// Node `n` has the directory `data-n`.
    pub(super) workspace: Workspace,
    client_addresses: [String; MAX_NODE_ID],
    peer_addresses: [String; MAX_NODE_ID],
    /// The node to which commands connect, and through which new nodes join.
    pub(super) contact: usize,
    pub(super) cluster_id: &'static str,
    /// If this is set, every node lists the nodes up to this id as its peers, and the first three as the voters.
    pub(super) last_deployed: Option<usize>,
}

impl Nodes {
    /// Creates a standalone log with `topics`, and starts it as node 1 of a cluster.
    pub(super) fn convert(topics: &[&str]) -> Self {
        let mut nodes = Self::with_standalone_log(topics);
        nodes.workspace.ok("cluster convert data-1 --node-id 1 --write");
        nodes.start(1);
        nodes
    }

    /// Creates a standalone log with `topics` in the directory of node 1.
    pub(super) fn with_standalone_log(topics: &[&str]) -> Self {
        let nodes = Self {
            running: BTreeMap::new(),
            workspace: Workspace::new(),
            client_addresses: std::array::from_fn(|_| free_address()),
            peer_addresses: std::array::from_fn(|_| free_address()),
            contact: 1,
            cluster_id: "taffrail",
            last_deployed: None,
        };
        for topic in topics {
            nodes.workspace.ok(&format!("create-topic data-1 {topic} --create-log"));
        }
        nodes
    }

    pub(super) fn address(&self, node: usize) -> String {
        self.client_addresses[node - 1].clone()
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.client_addresses.to_vec()
    }

    /// Starts a node, and waits until it has joined.
    pub(super) fn start(&mut self, node: usize) {
        let Self { contact, cluster_id, .. } = *self;
        let (ids, voters) = match self.last_deployed {
            Some(count) => ((1..=count).collect(), "1,2,3".to_owned()),
            None => (BTreeSet::from([contact, node]), contact.to_string()),
        };
        let peers: Vec<_> = ids.iter().map(|id| format!("{id}={}", self.peer_addresses[id - 1])).collect();
        let mut command = self.workspace.command(&format!(
            "serve data-{node} --listen {} --node-id {node} --peers {} --voters {voters} --cluster-id {cluster_id}",
            self.address(node),
            peers.join(",")
        ));
        command.args(["--http", "0"]);
        let path = self.workspace.path(&format!("output-{node}"));
        let output = File::create(&path).unwrap();
        let mut server = Running(command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap());
        wait_until("the node is ready", || {
            let exit_status = server.0.try_wait().unwrap();
            let text = fs::read_to_string(&path).unwrap();
            assert_eq!(exit_status, None, "{text}");
            text.contains("listening on ")
        });
        self.running.insert(node, server);
    }

    /// Returns what a node has printed since its latest start.
    pub(super) fn output(&self, node: usize) -> String {
        fs::read_to_string(self.workspace.path(&format!("output-{node}"))).unwrap()
    }

    pub(super) fn kill(&mut self, node: usize) {
        self.running.remove(&node).unwrap();
    }

    pub(super) fn stop(&mut self, node: usize) {
        let mut server = self.running.remove(&node).unwrap();
        platform::stop(&mut server.0);
    }

    /// Kills the nodes at once, and deletes their directories.
    pub(super) fn destroy(&mut self, nodes: &[usize]) {
        for node in nodes {
            self.running.get_mut(node).unwrap().0.kill().unwrap();
        }
        for node in nodes {
            self.running.remove(node);
            fs::remove_dir_all(self.workspace.path(&format!("data-{node}"))).unwrap();
        }
    }

    fn command_line(&self, command: &str) -> String {
        format!("cluster {command} --server {}", self.address(self.contact))
    }

    pub(super) fn run(&self, command: &str) -> Run {
        let mut child = self.workspace.command(&self.command_line(command)).spawn().unwrap();
        // A move that is stuck would otherwise block the test for ever.
        wait_until(command, || child.try_wait().unwrap().is_some());
        Run::wait(child)
    }

    #[track_caller]
    pub(super) fn ok(&self, command: &str) -> String {
        self.run(command).success().stdout
    }

    #[track_caller]
    pub(super) fn fails(&self, command: &str, expected: &str) {
        self.workspace.fails(&self.command_line(command), expected);
    }

    pub(super) fn status(&self) -> Value {
        self.run("status --json").json()
    }

    /// Returns one field of each registered node.
    pub(super) fn column(&self, name: &str) -> Value {
        self.status()["nodes"].as_array().unwrap().iter().map(|node| node[name].clone()).collect()
    }

    pub(super) fn leader(&self, topic: &str) -> usize {
        let status = self.run(&format!("status {topic} --json")).json();
        status["partitions"][0]["leader"].as_u64().unwrap().try_into().unwrap()
    }

    pub(super) fn append(&self, topic: &str, value: &str) {
        wait_until("a leader accepts the record", || {
            self.client_addresses.iter().any(|address| append(address, topic, value).is_some())
        });
    }

    pub(super) fn wait_until_fenced(&self, node: usize) {
        wait_until("the node is fenced", || self.run("status").stdout.contains(&format!("node {node} is fenced")));
    }

    pub(super) fn wait_until_healthy(&self) {
        wait_until("the cluster is healthy", || self.run("status").code == Some(0));
    }
}

/// Returns an unused address. Its port is below those that the system assigns, so other tests cannot take it.
pub(crate) fn free_address() -> String {
    static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
    loop {
        let attempt = ATTEMPTS.fetch_add(1, Ordering::Relaxed);
        let address = format!("127.0.0.1:{}", 20_000 + std::process::id() % 200 * 40 + attempt);
        if TcpListener::bind(&address).is_ok() {
            return address;
        }
    }
}
