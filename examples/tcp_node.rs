//! Runs one node of a cluster over TCP. It publishes the lines of its standard input, and prints the lines that any
//! node has published.
//!
//! ```text
//! cargo run --release --features raft,tcp --example tcp_node    # demonstrates three processes on loopback
//! ```
//!
//! To run a cluster yourself, repeat this command in three terminals, with the ids 1, 2 and 3:
//!
//! ```text
//! tcp_node 1 data/node-1 localhost:7401,localhost:7402,localhost:7403
//! ```
//!
//! The addresses are those of the nodes 1, 2 and so on. Except on loopback, a node also needs the `tls` feature, and
//! as its last argument a directory that contains `ca.pem`, `node-ID.pem` and `node-ID.key`.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use taffrail::{ClusterConfig, Log, NodeId, Producer, Record, TcpTransport, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TOPIC: &str = "messages";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let Err(error) = run(&arguments) {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(arguments: &[&str]) -> AppResult<()> {
    match *arguments {
        [] => demonstrate(),
        [id, directory, addresses] => Node::parse(id, directory, addresses)?.run(None),
        [id, directory, addresses, tls_dir] => Node::parse(id, directory, addresses)?.run(Some(tls_dir)),
        _ => Err("expected `ID DIR ADDRESSES [TLS_DIR]` or no arguments".into()),
    }
}

struct Node<'a> {
    id: NodeId,
    directory: &'a str,
    /// The address of every node, including this one.
    addresses: BTreeMap<NodeId, &'a str>,
}

impl<'a> Node<'a> {
    fn parse(id: &str, directory: &'a str, addresses: &'a str) -> AppResult<Self> {
        let id = id.parse().map_err(|_| format!("invalid node id {id:?}"))?;
        let addresses = (1..).map(NodeId).zip(addresses.split(',')).collect();
        Ok(Self { id: NodeId(id), directory, addresses })
    }

    /// Every node is a voter. The timeouts are shorter than the defaults, for a quick failover.
    fn cluster_config(&self) -> ClusterConfig {
        ClusterConfig::new("example", self.addresses.keys().copied())
            .heartbeat_interval(Duration::from_millis(200))
            .session_timeout(Duration::from_secs(2))
            .election_timeout(Duration::from_millis(500))
            .shutdown_timeout(Duration::from_secs(1))
    }

    /// Runs the node until its standard input ends.
    fn run(&self, tls_dir: Option<&str>) -> AppResult<()> {
        let id = self.id;
        let transport = Arc::new(self.listen(tls_dir)?);
        let builder = Log::builder(self.directory).format_if_empty(true);
        let log = builder.cluster(id, self.cluster_config(), Arc::clone(&transport)).open()?;
        if let Err(error) = log.ensure_topic(TOPIC, TopicConfig::new()) {
            // The status shows which connections are failing, and why.
            eprintln!("{}", transport.status());
            return Err(error.into());
        }
        println!("node {id} is ready on {}", transport.local_addr());

        let producer = log.producer().open()?;
        let publisher = thread::spawn(move || publish_input(&producer));
        let mut reader = log.reader().topics([TOPIC]).open()?;
        while !publisher.is_finished() {
            for record in &reader.poll(Duration::from_millis(100))? {
                println!("node {id} read {:?}", record.value_str().unwrap_or_default());
            }
        }
        publisher.join().map_err(|_| "the publishing thread panicked")??;
        log.close()?;
        Ok(())
    }

    fn listen(&self, tls_dir: Option<&str>) -> AppResult<TcpTransport> {
        let id = self.id;
        let address = self.addresses.get(&id).ok_or_else(|| format!("node {id} has no address"))?;
        let builder = TcpTransport::builder(id).peers(self.addresses.clone());
        match tls_dir {
            None => Ok(builder.bind(address)?),
            #[cfg(feature = "tls")]
            Some(dir) => {
                let read = |path: String| std::fs::read(&path).map_err(|error| format!("cannot read {path}: {error}"));
                let ca = read(format!("{dir}/ca.pem"))?;
                let certificate = read(format!("{dir}/node-{id}.pem"))?;
                let key = read(format!("{dir}/node-{id}.key"))?;
                let tls = taffrail::cluster::transport::TlsConfig::from_pem(ca, certificate, key)?;
                Ok(builder.tls(tls).bind(address)?)
            }
            #[cfg(not(feature = "tls"))]
            Some(_) => Err("TLS_DIR needs a build with --features raft,tls".into()),
        }
    }
}

fn publish_input(producer: &Producer) -> AppResult<()> {
    for line in io::stdin().lines() {
        producer.send(TOPIC, Record::new(&line?))?.wait()?;
    }
    Ok(())
}

// The rest of this file is the demonstration. A real node does not need it.

/// Starts three nodes as child processes, then kills and restarts one of them.
fn demonstrate() -> AppResult<()> {
    let root = tempfile::tempdir()?;
    let addresses = free_addresses()?;
    let deadline = Instant::now() + Duration::from_secs(30);
    let start = |id: &str| {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(id).arg(root.path().join(id)).arg(&addresses);
        Process::start(command, deadline)
    };

    let first = start("1")?;
    let second = start("2")?;
    let third = start("3")?;
    first.publish("placed")?;
    for node in [&first, &second, &third] {
        node.expect_output(&["is ready", "placed"])?;
    }

    drop(first);
    println!("killed node 1");
    second.publish("paid")?;
    for node in [&second, &third] {
        node.expect_output(&["paid"])?;
    }

    let first = start("1")?;
    first.expect_output(&["is ready", "placed", "paid"])?;
    for node in [first, second, third] {
        node.finish()?;
    }
    println!("3 processes read every record in order, although one was killed and restarted");
    Ok(())
}

/// Returns three unused loopback addresses, separated by commas.
fn free_addresses() -> io::Result<String> {
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    for _ in 0..3 {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addresses.push(listener.local_addr()?.to_string());
        listeners.push(listener); // Keep the port in use, so that the next one differs.
    }
    Ok(addresses.join(","))
}

/// A child process, which is killed on drop.
struct Process {
    child: Child,
    lines: Receiver<String>,
    deadline: Instant,
}

impl Process {
    fn start(mut command: Command, deadline: Instant) -> AppResult<Self> {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("the node has no output")?);
        // Reading a pipe cannot time out, so a thread forwards the lines to a channel.
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || -> AppResult<()> {
            for line in output.lines() {
                sender.send(line?)?;
            }
            Ok(())
        });
        Ok(Self { child, lines, deadline })
    }

    fn publish(&self, value: &str) -> AppResult<()> {
        let mut input = self.child.stdin.as_ref().ok_or("the node has no input")?;
        writeln!(input, "{value}").map_err(|error| format!("cannot write to a node: {error}"))?;
        Ok(())
    }

    /// Prints the next lines of output, each of which must contain the corresponding text.
    fn expect_output(&self, texts: &[&str]) -> AppResult<()> {
        for text in texts {
            let line = self.next_line()?.ok_or("a node exited early")?;
            if !line.contains(text) {
                return Err(format!("expected {text:?}, but {line}").into());
            }
            println!("{line}");
        }
        Ok(())
    }

    /// Closes the input, and waits for the process to succeed without further output.
    fn finish(mut self) -> AppResult<()> {
        self.child.stdin = None;
        if let Some(line) = self.next_line()? {
            return Err(format!("unexpected output: {line}").into());
        }
        let status = self.child.wait()?;
        if !status.success() {
            return Err(format!("a node failed with {status}").into());
        }
        Ok(())
    }

    /// Returns `None` if the process has exited.
    fn next_line(&self) -> AppResult<Option<String>> {
        let timeout = self.deadline.saturating_duration_since(Instant::now());
        match self.lines.recv_timeout(timeout) {
            Ok(line) => Ok(Some(line)),
            Err(RecvTimeoutError::Disconnected) => Ok(None),
            Err(RecvTimeoutError::Timeout) => Err("timed out waiting for a node".into()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
