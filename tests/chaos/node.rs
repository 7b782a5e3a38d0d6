//! The configuration of the nodes, and the program that the child processes run.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{self, Child, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use taffrail::cluster::transport::TcpTransport;
use taffrail::config::{ClusterConfig, GroupConfig};
use taffrail::types::NodeId;
use taffrail::{Acks, Log};

use crate::clients::{Clients, OUTPUT, Options, PARTITIONS};
use crate::history::{Event, History, Recorder};
use crate::support::child;

/// The node in the test process, which holds no replicas.
pub(crate) const CLIENT: u32 = 0;
/// The nodes in child processes, which hold the replicas and form the metadata quorum.
pub(crate) const SERVERS: [u32; 3] = [1, 2, 3];
pub(crate) const NODES: [u32; 4] = [CLIENT, 1, 2, 3];
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_millis(1000);
pub(crate) const MEMBER_SESSION_TIMEOUT: Duration = SESSION_TIMEOUT.saturating_mul(3);
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(400);
/// The interval at which a condition is checked while waiting for it.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a configuration with short timeouts. A busy machine may fence healthy nodes, which the tests must tolerate.
pub(crate) fn cluster_config() -> ClusterConfig {
    ClusterConfig::new("chaos", SERVERS.map(NodeId))
        .heartbeat_interval(Duration::from_millis(200))
        .session_timeout(SESSION_TIMEOUT)
        .election_timeout(ELECTION_TIMEOUT)
        .max_replica_lag(Duration::from_millis(1500))
        .retry_backoff(Duration::from_millis(20))
        .offsets_topic_partitions(PARTITIONS)
        .transaction_topic_partitions(PARTITIONS)
}

/// Returns the parent of a node's directory, at which a test can mount a volume.
pub(crate) fn volume_directory(root: &Path, node: u32) -> PathBuf {
    root.join(format!("node-{node}"))
}

pub(crate) fn directory(root: &Path, node: u32) -> PathBuf {
    volume_directory(root, node).join("log")
}

/// Opens a node, and returns its log and the port on which it listens. The node reaches each of [`NODES`] through the
/// corresponding entry of `ports`.
pub(crate) fn open(root: &Path, node: u32, ports: &[u16]) -> (Log, u16) {
    let peers = NODES.into_iter().zip(ports).map(|(peer, port)| (NodeId(peer), format!("127.0.0.1:{port}")));
    let builder = TcpTransport::builder(NodeId(node)).peers(peers);
    let builder = builder.reconnect_backoff(Duration::from_millis(20), Duration::from_millis(100));
    let transport = builder.bind("127.0.0.1:0").unwrap();
    let port = transport.local_addr().port();
    // Every run covers both a single worker and many, as leaders and as followers.
    let config = cluster_config().io_threads(if node.is_multiple_of(2) { 1 } else { 8 });
    let builder = Log::builder(directory(root, node)).cluster(NodeId(node), config, transport);
    let groups = GroupConfig::new().heartbeat_interval(SESSION_TIMEOUT / 2);
    (builder.groups(groups).client_only(node == CLIENT).open().unwrap(), port)
}

/// A node in a child process, which gets `SIGKILL` when this value is dropped.
pub(crate) struct NodeProcess(Child);

impl NodeProcess {
    pub(crate) fn spawn(root: &Path, node: u32, process: u64, ports: &[u16], history: &History) -> Self {
        let mut command = child::command(&child::current_test(), serde_json::json!([node, process, ports]).to_string());
        command.arg("--include-ignored");
        Self(child::spawn(command.current_dir(root).stdin(Stdio::piped()).stderr(history.pipe())))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Waits until all threads have stopped after a `SIGSTOP`.
    pub(crate) fn wait_until_stopped(&self) {
        waitpid(Some(Pid::from_child(&self.0)), WaitOptions::UNTRACED).unwrap();
    }

    /// Sends one of the commands in [`run_if_child`].
    pub(crate) fn send(&mut self, command: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{command}").unwrap();
    }

    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// In a child process, runs a node and its clients, and never returns.
pub(crate) fn run_if_child(acks: Acks) {
    run_if_child_with(acks, |_, _, _| {});
}

/// Like [`run_if_child`], with a function that starts further clients.
pub(crate) fn run_if_child_with(acks: Acks, start_clients: fn(&Log, &Recorder, Options)) {
    let Some(input) = child::enter() else { return };
    let (node, process, ports): (u32, u64, Vec<u16>) = serde_json::from_str(&input).unwrap();
    let recorder = Recorder::in_child(node);
    let commands = receive_commands();
    let panic_recorder = recorder.clone();
    std::panic::set_hook(Box::new(move |panic| {
        panic_recorder.note(panic);
        process::exit(1);
    }));
    #[cfg(feature = "tracing")]
    tracing::subscriber::set_global_default(recorder.clone()).unwrap();

    let (log, port) = open(Path::new("."), node, &ports);
    recorder.record(Event::Listening { port });
    while log.partition_states(OUTPUT).is_err() {
        thread::sleep(CHECK_INTERVAL);
    }
    let options = Options {
        node,
        process,
        acks,
        send_interval: Duration::from_millis(150),
        padding_bytes: 0,
        session_timeout: Some(MEMBER_SESSION_TIMEOUT),
    };
    let mut clients = Clients::start(&log, &recorder, options);
    start_clients(&log, &recorder, options);
    loop {
        match commands.recv().unwrap().split(' ').collect::<Vec<_>>()[..] {
            ["stop-producer"] => clients.stop_producer(),
            ["stop-clients"] => clients.stop(),
            ["close"] => log.clone().close().unwrap(),
            ["wait-until-intact", topic, partition] => {
                let verify = || log.partition((topic, partition.parse().unwrap()))?.verify();
                while !verify().is_ok_and(|corrupt_ranges| corrupt_ranges.is_empty()) {
                    thread::sleep(10 * CHECK_INTERVAL);
                }
            }
            ref command => panic!("unknown command {command:?}"),
        }
        recorder.record(Event::CommandFinished);
    }
}

/// Returns the lines of standard input. Ends this process if the test process dies.
fn receive_commands() -> mpsc::Receiver<String> {
    // A process that was stopped with `SIGSTOP` cannot notice that its input has closed, so have the kernel kill it
    // instead.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).unwrap();
    let (sender, commands) = mpsc::channel();
    thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).for_each(|line| sender.send(line).unwrap());
        process::exit(1);
    });
    commands
}
