//! Starts, stops and connects the nodes, and waits for their clients to make progress.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use taffrail::config::Durability;
use taffrail::types::NodeId;
use taffrail::{Acks, Log, TopicConfig};
use tempfile::TempDir;

use crate::checker::{self, Report};
use crate::clients::{Clients, END_RECORD_ID, INPUT, OUTPUT, Options, PARTITIONS};
use crate::history::{self, Event, History};
use crate::node::{self, CHECK_INTERVAL, CLIENT, MEMBER_SESSION_TIMEOUT, NODES, NodeProcess, SERVERS};
use crate::proxy::{Link, Proxy};
use crate::registers;
use crate::support::WATCHDOG;

/// The user topics and the internal topics.
pub(crate) const TOPICS: [&str; 4] = [INPUT, OUTPUT, "__consumer_offsets", "__transaction_state"];
const HISTORY_FILE: &str = "history.txt";

/// Lets only one cluster run at a time, so that one test's load does not lengthen the failovers that another measures.
pub(crate) static RUNNING: Mutex<()> = Mutex::new(());

pub(crate) struct Cluster {
    pub(crate) history: History,
    /// The log of the node [`CLIENT`], which runs in the test process.
    log: Log,
    clients: Option<Clients>,
    processes: BTreeMap<u32, NodeProcess>,
    started_processes: u64,
    /// The proxies by (source node, destination node).
    proxies: BTreeMap<(u32, u32), Proxy>,
    root: TempDir,
    _running: MutexGuard<'static, ()>,
}

impl Cluster {
    pub(crate) fn start(acks: Acks) -> Self {
        Self::start_with(acks, 0, |_| {})
    }

    /// Starts a cluster in which the producer on [`CLIENT`] pads its records. `prepare` receives the root directory
    /// before any node uses it.
    pub(crate) fn start_with(acks: Acks, padding_bytes: usize, prepare: impl FnOnce(&Path)) -> Self {
        let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        let root = TempDir::with_prefix("taffrail-chaos-").unwrap();
        prepare(root.path());
        let history = History::create(&root.path().join(HISTORY_FILE), CLIENT);
        let proxies: BTreeMap<_, _> =
            NODES.into_iter().flat_map(|from| NODES.map(|to| ((from, to), Proxy::start()))).collect();
        let (log, port) = node::open(root.path(), CLIENT, &NODES.map(|to| proxies[&(CLIENT, to)].port()));
        let mut cluster = Self {
            history,
            log,
            clients: None,
            processes: BTreeMap::new(),
            started_processes: 0,
            proxies,
            root,
            _running: running,
        };
        cluster.set_port(CLIENT, Some(port));
        for node in SERVERS {
            Log::builder(cluster.directory(node)).format(NodeId(node), &node::cluster_config()).unwrap();
            cluster.spawn(node);
        }
        cluster.log.cluster().unwrap().wait_for_nodes(4, WATCHDOG).unwrap();
        let config = TopicConfig::new().partitions(PARTITIONS).replication_factor(3).segment_bytes(32 << 10);
        cluster.log.create_topic(INPUT, config.clone()).unwrap();
        cluster.log.create_topic(OUTPUT, config.durability(Durability::Sync)).unwrap();
        let options = Options {
            node: CLIENT,
            process: 0,
            acks,
            send_interval: Duration::from_millis(50),
            padding_bytes,
            session_timeout: Some(MEMBER_SESSION_TIMEOUT),
        };
        cluster.clients = Some(Clients::start(&cluster.log, cluster.history.recorder(), options));
        cluster.wait_for_clients();
        cluster.wait_for_recovery();
        cluster
    }

    /// Lets the consumers finish, reads all records and checks the history.
    pub(crate) fn finish(&mut self) -> Report {
        let mut clients = self.clients.take().unwrap();
        let started = Instant::now();
        clients.stop_producer();
        for node in SERVERS {
            self.command(node, "stop-producer");
        }
        clients.end_input();
        for number in 0..2 * PARTITIONS {
            let is_end =
                |_, event| matches!(event, Event::Polled { partition, id: END_RECORD_ID, .. } if partition == number);
            self.wait_for_event(&format!("the group reaches the end of partition {number}"), started, is_end);
        }
        clients.stop();
        for node in SERVERS {
            self.command(node, "stop-clients");
        }
        clients.read_everything(WATCHDOG);
        self.history.recorder().record(Event::CommandFinished);
        let is_last = |node, event| (node, event) == (CLIENT, Event::CommandFinished);
        self.wait_for_event("the history is complete", started, is_last);
        assert_eq!(self.log.cluster().unwrap().describe().unwrap().possible_loss, []);
        checker::check(&self.history.events())
    }

    /// Creates the topic that the clients in [`registers`] wait for.
    pub(crate) fn create_registers(&mut self) {
        let config = TopicConfig::new().partitions(PARTITIONS).replication_factor(3).segment_bytes(32 << 10);
        self.log.create_topic(registers::TOPIC, config).unwrap();
        self.wait_for_registers();
    }

    /// Waits until each register has been written again.
    pub(crate) fn wait_for_registers(&mut self) {
        let started = Instant::now();
        for index in 0..PARTITIONS {
            let is_write = |_, event| matches!(event, Event::Replaced { register, .. } if register == index);
            self.wait_for_event(&format!("register {index} is written"), started, is_write);
        }
    }

    pub(crate) fn directory(&self, node: u32) -> PathBuf {
        node::directory(self.root.path(), node)
    }

    pub(crate) fn controller(&self) -> u32 {
        self.log.cluster().unwrap().describe().unwrap().controller.0
    }

    pub(crate) fn spawn(&mut self, node: u32) {
        self.history.recorder().note(format_args!("starting node {node}"));
        self.started_processes += 1;
        let ports = NODES.map(|to| self.proxies[&(node, to)].port());
        let started = Instant::now();
        let process = NodeProcess::spawn(self.root.path(), node, self.started_processes, &ports, &self.history);
        self.processes.insert(node, process);
        let mut listening_port = None;
        self.wait_for_event(&format!("node {node} listens"), started, |_, event| {
            if let Event::Listening { port } = event {
                listening_port = Some(port);
            }
            listening_port.is_some()
        });
        self.set_port(node, listening_port);
    }

    pub(crate) fn kill(&mut self, nodes: &[u32]) {
        for &node in nodes {
            self.set_port(node, None);
            self.signal(node, Signal::KILL);
        }
        self.processes.retain(|node, _| !nodes.contains(node));
    }

    /// Shuts a node down cleanly, and ends its process.
    pub(crate) fn close(&mut self, node: u32) {
        self.command(node, "stop-clients");
        self.command(node, "close");
        self.kill(&[node]);
    }

    /// Stops a node's process until it gets `SIGCONT`. Its files do not change after this returns.
    pub(crate) fn suspend(&self, node: u32) {
        self.signal(node, Signal::STOP);
        self.processes[&node].wait_until_stopped();
    }

    /// Adds an entry to the metadata log of every voter.
    pub(crate) fn change_metadata(&mut self) {
        let log = self.log.clone();
        let topic = format!("unused-{}", self.started_processes);
        let config = TopicConfig::new().replication_factor(3);
        self.wait_until("a topic is created", |_| log.ensure_topic(&topic, config.clone()).is_ok());
        self.wait_for_replicas();
    }

    pub(crate) fn signal(&self, node: u32, signal: Signal) {
        self.history.recorder().note(format_args!("sending {signal:?} to node {node}"));
        self.processes[&node].signal(signal);
    }

    /// Runs a command in a child process and waits for it to finish.
    pub(crate) fn command(&mut self, node: u32, command: &str) {
        self.history.recorder().note(format_args!("sending `{command}` to node {node}"));
        let started = Instant::now();
        self.processes.get_mut(&node).unwrap().send(command);
        let is_finished = |_, event| event == Event::CommandFinished;
        self.wait_for_event(&format!("node {node} finishes `{command}`"), started, is_finished);
    }

    /// Sets the state of each link for which `is_selected(source, destination)` returns `true`.
    pub(crate) fn set_links(&self, link: Link, is_selected: impl Fn(u32, u32) -> bool) {
        let links: Vec<_> = self.proxies.keys().filter(|&&(from, to)| from != to && is_selected(from, to)).collect();
        self.history.recorder().note(format_args!("setting links to {link:?}: {links:?}"));
        for key in links {
            self.proxies[key].set_link(link);
        }
    }

    fn set_port(&self, node: u32, port: Option<u16>) {
        for from in NODES {
            self.proxies[&(from, node)].set_destination(port);
        }
    }

    /// Waits until every input partition has acknowledged a new record from each of `nodes`.
    pub(crate) fn wait_for_writes(&mut self, nodes: &[u32]) {
        let mut sent = BTreeSet::new();
        let mut written = BTreeSet::new();
        self.wait_for_event(&format!("nodes {nodes:?} can write to all partitions"), Instant::now(), |node, event| {
            match event {
                Event::Sending { id, .. } if nodes.contains(&node) => sent.insert(id),
                Event::Acknowledged { partition, id, .. } if sent.contains(&id) => written.insert((node, partition)),
                _ => false,
            };
            written.len() == nodes.len() * PARTITIONS as usize
        });
    }

    /// Waits until each group member and pipeline worker has started and finished a new iteration without an error.
    /// Each client reports the end of an iteration with an event. Two events per client are needed, because the first
    /// may end an iteration that began before this call.
    pub(crate) fn wait_for_clients(&mut self) {
        self.wait_for_clients_on(&NODES);
    }

    /// Like [`Self::wait_for_clients`], but only for the clients on `nodes`.
    pub(crate) fn wait_for_clients_on(&mut self, nodes: &[u32]) {
        let started = Instant::now();
        for expected in nodes.iter().flat_map(|&node| [(node, Event::OffsetsCommitted), (node, Event::Processed)]) {
            let mut count = 0;
            self.wait_for_event(&format!("{expected:?} occurs twice"), started, |node, event| {
                count += u32::from((node, event) == expected);
                count == 2
            });
        }
    }

    /// Waits until all kinds of clients work and the cluster can tolerate another fault. Also moves the leaders to
    /// their preferred nodes.
    pub(crate) fn wait_for_recovery(&mut self) {
        let started = Instant::now();
        self.wait_for_replicas();
        self.wait_for_consumers(started);
    }

    /// Waits until the group has read a record of each input partition, and the pipeline has committed a transaction,
    /// after the time `started`.
    pub(crate) fn wait_for_consumers(&mut self, started: Instant) {
        for index in 0..PARTITIONS {
            let is_read = |_, event| matches!(event, Event::Polled { partition, .. } if partition == index);
            self.wait_for_event(&format!("the group reads {INPUT}-{index}"), started, is_read);
        }
        self.wait_for_event("a transaction commits", started, |_, event| matches!(event, Event::Committed { .. }));
    }

    /// Waits until every input partition has been seen with a leader, and without `node` in its ISR.
    pub(crate) fn wait_until_out_of_sync(&mut self, node: u32) {
        let log = self.log.clone();
        for partition in 0..PARTITIONS as usize {
            self.wait_until(&format!("node {node} leaves the ISR of {INPUT}-{partition}"), |_| {
                let state = &log.partition_states(INPUT).unwrap()[partition];
                state.leader.is_some() && !state.isr.contains(&NodeId(node))
            });
        }
    }

    /// Waits until all replicas and voters are in sync, and moves the leaders to their preferred nodes.
    pub(crate) fn wait_for_replicas(&mut self) {
        self.wait_for_writes(&NODES);
        let log = self.log.clone();
        let is_healthy = || {
            let description = log.cluster().unwrap().describe().unwrap();
            description.nodes.iter().all(|node| node.is_active)
                && description.under_replicated.is_empty()
                && description.quorum.voters.iter().map(|voter| voter.lag).eq(SERVERS.map(|_| Some(0)))
                && description.quorum.learners.is_empty()
        };
        // `elect_preferred_leaders` also brings this node's metadata up to date, so the second check cannot see a stale
        // state.
        let is_ready =
            |_: &History| is_healthy() && log.cluster().unwrap().elect_preferred_leaders().is_ok() && is_healthy();
        self.wait_until("all replicas and voters are in sync", is_ready);
    }

    /// Waits until `is_awaited(node, event)` returns `true` for an event at or after the time `since`.
    fn wait_for_event(&mut self, description: &str, since: Instant, mut is_awaited: impl FnMut(u32, Event) -> bool) {
        let mut seen = 0;
        self.wait_until(description, |history| {
            let entries = history.since(since);
            entries[std::mem::replace(&mut seen, entries.len())..]
                .iter()
                .any(|entry| is_awaited(entry.node, entry.event))
        });
    }

    fn wait_until(&mut self, description: &str, mut condition: impl FnMut(&History) -> bool) {
        let started = Instant::now();
        while !condition(&self.history) {
            assert!(started.elapsed() < WATCHDOG, "timed out waiting until {description}");
            for (node, process) in &mut self.processes {
                assert_eq!(process.exit_status(), None, "node {node} has exited");
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }

    fn print_diagnostics(&self) {
        history::print_last_notes(&self.root.path().join(HISTORY_FILE));
        println!("{:?}", self.log.cluster().unwrap().describe());
        for topic in TOPICS {
            println!("{topic}: {:?}", self.log.partition_states(topic));
        }
        println!("{HISTORY_FILE} and the nodes' directories are in {}", self.root.path().display());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            self.processes.clear();
            self.root.disable_cleanup(true);
            self.print_diagnostics();
        }
        // A panic here would abort a test that is already failing.
        let _ = self.log.clone().close();
    }
}
