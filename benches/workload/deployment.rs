//! Starts and stops the nodes of one row.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, fs};

use taffrail::cluster::transport::TlsConfig;
use taffrail::{ClusterConfig, InProcessNetwork, Log, LogBuilder, NodeId, TcpTransport, Transport};
use tempfile::TempDir;

use crate::BenchResult;

/// The first argument of a child process.
pub(crate) const NODE_COMMAND: &str = "node";
const VOTER: NodeId = NodeId(0);
const NODES: [NodeId; 3] = [VOTER, NodeId(1), NodeId(2)];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setup {
    Standalone,
    Cluster,
    Tcp,
    Tls,
}

impl FromStr for Setup {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let setups = [Self::Standalone, Self::Cluster, Self::Tcp, Self::Tls];
        setups.into_iter().find(|setup| setup.to_string() == text).ok_or("unknown setup")
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Standalone => "standalone",
            Self::Cluster => "cluster",
            Self::Tcp => "tcp",
            Self::Tls => "tls",
        })
    }
}

pub(crate) struct Deployment {
    /// The nodes in this process. The first is the voter.
    logs: Vec<Log>,
    children: Vec<Child>,
    root: TempDir,
}

impl Deployment {
    /// `customize` changes the nodes that run in this process.
    pub(crate) fn start(setup: Setup, customize: fn(LogBuilder) -> LogBuilder) -> BenchResult<Self> {
        let root = tempfile::tempdir()?;
        let mut logs = Vec::new();
        let mut children = Vec::new();
        match setup {
            Setup::Standalone => logs.push(customize(Log::builder(root.path())).open()?),
            Setup::Cluster => {
                let network = InProcessNetwork::new();
                for id in NODES {
                    logs.push(customize(node_builder(root.path(), id, network.join(id))?).open()?);
                }
            }
            Setup::Tcp | Setup::Tls => {
                let addresses = free_addresses()?;
                logs.push(customize(node_builder(root.path(), VOTER, listen(setup, VOTER, &addresses)?)?).open()?);
                for id in &NODES[1..] {
                    let mut command = Command::new(std::env::current_exe()?);
                    command.args([NODE_COMMAND, &setup.to_string(), &id.to_string(), &addresses]).arg(root.path());
                    children.push(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
                }
            }
        }
        if setup != Setup::Standalone {
            logs[0].cluster()?.wait_for_nodes(NODES.len(), Duration::from_secs(30))?;
        }
        Ok(Self { logs, children, root })
    }

    /// Spreads the clients over the nodes in this process.
    pub(crate) fn client_node(&self, client: usize) -> &Log {
        &self.logs[client % self.logs.len()]
    }

    /// Returns the CPU time that all processes have used.
    pub(crate) fn cpu_seconds(&mut self) -> BenchResult<f64> {
        let mut seconds = own_cpu_seconds();
        for child in &mut self.children {
            writeln!(child.stdin.as_mut().ok_or("the node has no input")?)?;
            let mut line = String::new();
            BufReader::new(child.stdout.as_mut().ok_or("the node has no output")?).read_line(&mut line)?;
            seconds += line.trim().parse::<f64>()?;
        }
        Ok(seconds)
    }

    /// Checks that every partition has three in-sync replicas, and stops the nodes, the voter last.
    pub(crate) fn stop(self) -> BenchResult<()> {
        let log = &self.logs[0];
        if let Ok(cluster) = log.cluster()
            && !cluster.describe()?.under_replicated.is_empty()
        {
            return Err("a replica left the ISR during the measurement".into());
        }
        // Closing a node would otherwise sync all events.
        log.delete_topic(crate::load::TOPIC)?;
        for mut child in self.children {
            child.kill()?;
            child.wait()?;
        }
        for log in self.logs.into_iter().rev() {
            log.close()?;
        }
        self.root.close()?;
        Ok(())
    }
}

/// Runs a node until its input ends, and prints its CPU time for each input line.
pub(crate) fn run_child_node(arguments: &[String]) -> BenchResult<()> {
    let [setup, id, addresses, root] = arguments else {
        return Err("expected SETUP ID ADDRESSES DIRECTORY".into());
    };
    let id = NodeId(id.parse()?);
    let _log = node_builder(Path::new(root), id, listen(setup.parse()?, id, addresses)?)?.open()?;
    for line in io::stdin().lines() {
        line?;
        println!("{}", own_cpu_seconds());
    }
    Ok(())
}

fn node_builder(root: &Path, id: NodeId, transport: impl Transport) -> BenchResult<LogBuilder> {
    let directory = root.join(id.to_string());
    let config = ClusterConfig::new("workload", [VOTER]).shutdown_timeout(Duration::from_millis(100));
    if id == VOTER {
        Log::format(&directory, id, &config)?;
    }
    Ok(Log::builder(directory).cluster(id, config, transport))
}

fn listen(setup: Setup, id: NodeId, addresses: &str) -> BenchResult<TcpTransport> {
    let mut builder = TcpTransport::builder(id);
    let mut own_address = "";
    for (node, address) in NODES.into_iter().zip(addresses.split(',')) {
        if node == id {
            own_address = address;
        } else {
            builder = builder.peer(node, address);
        }
    }
    if setup == Setup::Tls {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/tls");
        let authority = fs::read(directory.join("ca.pem"))?;
        let certificate = fs::read(directory.join(format!("node-{id}.pem")))?;
        let key = fs::read(directory.join(format!("node-{id}.key")))?;
        builder = builder.tls(TlsConfig::from_pem(authority, certificate, key)?);
    }
    Ok(builder.bind(own_address)?)
}

/// Returns an unused loopback address for each node, separated by commas.
fn free_addresses() -> io::Result<String> {
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    for _ in NODES {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addresses.push(listener.local_addr()?.to_string());
        listeners.push(listener); // Keep the port in use, so that the next one differs.
    }
    Ok(addresses.join(","))
}

#[cfg(unix)]
fn own_cpu_seconds() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    assert_eq!(status, 0, "failed to read the CPU time");
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The CPU time is measured only on Unix.
#[cfg(windows)]
const fn own_cpu_seconds() -> f64 {
    f64::NAN
}
