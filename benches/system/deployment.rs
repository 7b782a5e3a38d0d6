//! Starts nodes in this process and in child processes.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{self, Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, fs, hint, thread};

use anyhow::{Context as _, Result, bail};
use support::nodes::{ClusterKind, Nodes, TIMEOUT, TOPIC, node_builder};
use taffrail::cluster::transport::TlsConfig;
use taffrail::storage::FileStorage;
use taffrail::{LogBuilder, NodeId, TcpTransport};

use crate::REPOSITORY;
use crate::hooked_storage::{HookPoint, HookedStorage};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Setup {
    Standalone,
    /// Three nodes in this process
    Cluster,
    /// The voter in this process, and two nodes in others
    Tcp,
    /// The same with TLS
    Tls,
    /// A client-only node in this process, and three voters in others, whose disks can be slowed
    Voters,
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

pub(crate) struct Deployment {
    /// The nodes in other processes, whose ids start at 1.
    pub(crate) children: Vec<Process>,
    pub(crate) nodes: Nodes,
}

impl Deployment {
    /// `customize` changes the nodes that run in this process.
    pub(crate) fn start(setup: Setup, customize: fn(LogBuilder) -> LogBuilder) -> Result<Self> {
        let count = match setup {
            Setup::Standalone => 1,
            Setup::Cluster | Setup::Tcp | Setup::Tls => 3,
            Setup::Voters => 4,
        };
        let mut children = Vec::new();
        if matches!(setup, Setup::Standalone | Setup::Cluster) {
            return Ok(Self { nodes: Nodes::start(count, customize)?, children });
        }
        let mut nodes = Nodes::empty()?;
        let first = TcpNode { setup, id: 0, root: nodes.root.path().to_owned(), addresses: free_addresses(count)? };
        nodes.logs.push(customize(first.builder()?).client_only(setup == Setup::Voters).open()?);
        for id in 1..count {
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["node", &setup.to_string(), &id.to_string()]).arg(&first.root);
            children.push(Process::spawn(command.args(first.addresses.iter().map(ToString::to_string)))?);
        }
        nodes.logs[0].cluster()?.wait_for_nodes(count as usize, TIMEOUT)?;
        Ok(Self { children, nodes })
    }

    /// Returns the CPU time that all processes have used.
    pub(crate) fn cpu_seconds(&mut self) -> Result<f64> {
        let mut seconds = support::cpu_seconds();
        for child in &mut self.children {
            child.write_line("cpu")?;
            seconds += child.read_line()?.parse::<f64>()?;
        }
        Ok(seconds)
    }

    /// Checks that all replicas are in sync, and stops the nodes.
    pub(crate) fn stop(self) -> Result<()> {
        self.nodes.check_replicas()?;
        // Closing a node would otherwise sync all events.
        self.nodes.logs[0].delete_topic(TOPIC)?;
        drop(self.children);
        self.nodes.close()
    }
}

fn free_addresses(count: u32) -> io::Result<Vec<SocketAddr>> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<Vec<_>>>()?;
    listeners.iter().map(TcpListener::local_addr).collect()
}

/// A child process, which is killed when this value is dropped.
pub(crate) struct Process(pub(crate) Child);

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Result<Self> {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        Ok(Self(child.with_context(|| format!("failed to run {command:?}"))?))
    }

    pub(crate) fn write_line(&mut self, line: &str) -> Result<()> {
        Ok(writeln!(self.0.stdin.as_mut().expect("stdin is piped"), "{line}")?)
    }

    pub(crate) fn read_line(&mut self) -> Result<String> {
        let output = BufReader::new(self.0.stdout.as_mut().expect("stdout is piped"));
        Ok(output.lines().next().context("the process has exited")??)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[derive(clap::Args)]
pub(crate) struct TcpNode {
    setup: Setup,
    id: u32,
    root: PathBuf,
    /// The addresses of all nodes, by their ids
    addresses: Vec<SocketAddr>,
}

impl TcpNode {
    fn builder(&self) -> Result<LogBuilder> {
        let id = NodeId(self.id);
        let mut transport = TcpTransport::builder(id).peers((0..).map(NodeId).zip(&self.addresses));
        if self.setup == Setup::Tls {
            let names = ["ca.pem", &format!("node-{id}.pem"), &format!("node-{id}.key")];
            let [authority, certificate, key] =
                names.map(|name| fs::read(format!("{REPOSITORY}/tests/data/tls/{name}")));
            transport = transport.tls(TlsConfig::from_pem(authority?, certificate?, key?)?);
        }
        let kind = if self.setup == Setup::Voters { ClusterKind::ThreeVoters } else { ClusterKind::QuickShutdown };
        node_builder(&self.root, id, kind, transport.bind(self.addresses[self.id as usize])?)
    }

    /// Runs the node, and obeys the commands on standard input until that ends.
    pub(crate) fn run(&self) -> Result<()> {
        let storage = HookedStorage::new(Arc::new(FileStorage::new()));
        let log = match self.setup {
            Setup::Voters => self.builder()?.storage(storage.shared()).open()?,
            _ => self.builder()?.open()?,
        };
        for command in io::stdin().lines() {
            match command?.as_str() {
                "cpu" => println!("{}", support::cpu_seconds()),
                "stop" => log.clone().close()?,
                "stall" => {
                    let started = Instant::now();
                    delay_writes(&storage, move || rest_of_stall(started.elapsed()));
                }
                "overload" => {
                    delay_writes(&storage, || Duration::from_millis(1200));
                    thread::spawn(|| {
                        loop {
                            hint::spin_loop();
                        }
                    });
                }
                other => bail!("unknown command {other}"),
            }
        }
        process::exit(0);
    }
}

fn delay_writes(storage: &HookedStorage, delay: impl Fn() -> Duration + Copy + Send + Sync + 'static) {
    for point in [HookPoint::BeforeWrite, HookPoint::BeforeSync] {
        storage.set_hook(point, move |_| {
            thread::sleep(delay());
            Ok(())
        });
    }
}

/// Returns the time until the next break, for a disk that stalls for 15 s at a time with breaks of 0.1 s.
fn rest_of_stall(elapsed: Duration) -> Duration {
    let position = Duration::from_secs_f64(elapsed.as_secs_f64() % 15.1);
    Duration::from_secs(15).saturating_sub(position)
}
