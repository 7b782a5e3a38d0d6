//! Runs one node of a cluster over TCP. It publishes the lines of its standard input, and prints the lines that any
//! node has published.
//!
//! ```text
//! cargo run --release --features raft,tcp --example tcp_node    # demonstrates three processes on loopback
//! ```
//!
//! To run a cluster yourself, repeat these commands in three terminals, with the ids 1, 2 and 3:
//!
//! ```text
//! tcp_node format 1 data/node-1 localhost:7401,localhost:7402,localhost:7403    # only the first time
//! tcp_node run    1 data/node-1 localhost:7401,localhost:7402,localhost:7403
//! ```

#[path = "shared/tcp_node.rs"]
mod demo;
#[path = "shared/program.rs"]
mod program;

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use program::AppResult;
use taffrail::config::ClusterConfig;
use taffrail::transport::TcpTransport;
use taffrail::types::NodeId;
use taffrail::{Log, Producer, Record, TopicConfig};

const USAGE: &str = "\
usage: tcp_node                                   demonstrate three nodes on loopback
       tcp_node format ID DIR ADDRESSES           prepare DIR, once, when the cluster is created
       tcp_node run ID DIR ADDRESSES [TLS_DIR]    run a node until its standard input ends

ADDRESSES lists the host:port of the nodes 1, 2 and so on, separated by commas.
TLS_DIR contains ca.pem, node-ID.pem and node-ID.key. It needs the tls feature, and is optional only on loopback.";

const TOPIC: &str = "messages";
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), |arguments| match arguments.as_slice() {
        [] => demo::run(),
        [command, id, directory, addresses, rest @ ..] => {
            let id = NodeId(id.parse().map_err(|_| format!("invalid node id {id:?}"))?);
            let nodes: Vec<_> = (1..).map(NodeId).zip(addresses.split(',')).collect();
            match (command.as_str(), rest) {
                ("format", []) => Ok(Log::format(directory, id, &cluster_config(&nodes))?),
                ("run", [] | [_]) => run_node(id, directory, &nodes, listen(id, &nodes, rest.first())?),
                _ => Err("unexpected arguments; see --help".into()),
            }
        }
        _ => Err("missing arguments; see --help".into()),
    })
}

/// Every node is a voter. The timeouts are shorter than the defaults, for a quick failover.
fn cluster_config(nodes: &[(NodeId, &str)]) -> ClusterConfig {
    ClusterConfig::new("example", nodes.iter().map(|(id, _)| *id))
        .heartbeat_interval(Duration::from_millis(200))
        .session_timeout(Duration::from_secs(2))
        .election_timeout(Duration::from_millis(500))
        .shutdown_timeout(Duration::from_secs(1))
}

fn listen(id: NodeId, nodes: &[(NodeId, &str)], tls_dir: Option<&String>) -> AppResult<TcpTransport> {
    let (_, address) = nodes.iter().find(|(node, _)| *node == id).ok_or(format!("node {id} has no address"))?;
    let builder = TcpTransport::builder(id).peers(nodes.iter().copied());
    match tls_dir {
        None => Ok(builder.bind(address)?),
        #[cfg(feature = "tls")]
        Some(dir) => {
            let paths = [format!("{dir}/ca.pem"), format!("{dir}/node-{id}.pem"), format!("{dir}/node-{id}.key")];
            let [ca, certificate, key] =
                paths.map(|path| std::fs::read(&path).map_err(|error| format!("cannot read {path}: {error}")));
            Ok(builder.tls(taffrail::transport::TlsConfig::from_pem(ca?, certificate?, key?)?).bind(address)?)
        }
        #[cfg(not(feature = "tls"))]
        Some(_) => Err("TLS_DIR needs a build with --features raft,tls".into()),
    }
}

fn run_node(id: NodeId, directory: &str, nodes: &[(NodeId, &str)], transport: TcpTransport) -> AppResult<()> {
    let transport = Arc::new(transport);
    let log = Log::builder(directory).cluster(id, cluster_config(nodes), Arc::clone(&transport)).open()?;
    let wait_for = |count| log.wait_for_nodes(count, JOIN_TIMEOUT).inspect_err(|_| eprintln!("{}", transport.status()));
    wait_for(1)?;
    // The topic does not exist when the cluster first starts.
    if log.partition_states(TOPIC).is_err() {
        // The topic gets three replicas only if the other nodes have joined.
        wait_for(nodes.len())?;
        log.ensure_topic(TOPIC, TopicConfig::new())?;
    }
    writeln!(io::stdout(), "node {id} is ready on {}", transport.local_addr())?;

    let (producer, mut reader) = (log.producer().open()?, log.reader().topics([TOPIC]).open()?);
    let publisher = thread::spawn(move || publish_input(&producer));
    while !publisher.is_finished() {
        for record in &reader.poll(Duration::from_millis(100))? {
            writeln!(io::stdout(), "node {id} read {:?}", record.value_str().unwrap_or_default())?;
        }
    }
    publisher.join().map_err(|_| "the publishing thread panicked")??;
    Ok(log.close()?)
}

fn publish_input(producer: &Producer) -> AppResult<()> {
    for line in io::stdin().lines() {
        producer.send(TOPIC, Record::new(&line?))?.wait()?;
    }
    Ok(())
}
