//! Kills the active controller of a three-node cluster under load, and checks that no record is lost or duplicated.
//!
//! ```text
//! cargo run --release --features raft --example cluster
//! ```
//!
//! All three nodes are voters and hold replicas. The two survivors elect a new controller, which fences the failed node
//! and moves its partitions to other leaders. The producer sees a pause, but no error.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, Offset, Reader, Record, StartOffset, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TOPIC: &str = "numbers";
const PARTITIONS: u32 = 6;
const ROUNDS: u32 = 100;
const RECORDS_PER_ROUND: u32 = 1000;
const SESSION_TIMEOUT: Duration = Duration::from_secs(1);
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn main() -> ExitCode {
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> AppResult<()> {
    let root = tempfile::tempdir()?;
    let network = InProcessNetwork::new();
    let nodes = start_cluster(root.path(), &network)?;
    let controller = nodes[0].cluster()?.describe()?.controller;
    println!("started 3 nodes; node {controller} is the active controller");

    // The clients run on a node that survives.
    let log = if controller == NODES[0] { &nodes[1] } else { &nodes[0] };
    log.create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS).replication_factor(3))?;
    let mut producer = log.producer().delivery_timeout(TIMEOUT).open()?;

    let mut acknowledged = 0;
    let mut pause = Duration::ZERO;
    for round in 0..ROUNDS {
        let started = Instant::now();
        for number in acknowledged..acknowledged + RECORDS_PER_ROUND {
            let _ = producer.send(TOPIC, Record::new(&number.to_string()).partition(number % PARTITIONS))?;
        }
        if round == ROUNDS / 2 {
            // To the other nodes, this is a crash. The records of this round are still in flight.
            network.disconnect(controller);
            println!("killed node {controller} after {acknowledged} acknowledged records");
        }
        producer.flush()?; // Fails unless every record is acknowledged.
        acknowledged += RECORDS_PER_ROUND;
        pause = pause.max(started.elapsed());
    }
    producer.close()?;
    println!("node {} is the new active controller", log.cluster()?.describe()?.controller);
    println!("pause {pause:.2?} (session timeout {SESSION_TIMEOUT:?}, election timeout {ELECTION_TIMEOUT:?})");

    let numbers = read_all(log)?;
    for node in nodes {
        node.close()?;
    }

    let distinct: BTreeSet<_> = numbers.iter().collect();
    let lost = (0..acknowledged).filter(|number| !distinct.contains(number)).count();
    let duplicated = numbers.len() - distinct.len();
    println!("acknowledged {acknowledged}, lost {lost}, duplicated {duplicated}");
    if lost > 0 || duplicated > 0 {
        return Err("the records read differ from those acknowledged".into());
    }
    Ok(())
}

fn start_cluster(directory: &Path, network: &InProcessNetwork) -> AppResult<Vec<Log>> {
    // With the default timeouts, the pause would be several seconds.
    let cluster = ClusterConfig::new("example", NODES)
        .heartbeat_interval(Duration::from_millis(100))
        .session_timeout(SESSION_TIMEOUT)
        .election_timeout(ELECTION_TIMEOUT)
        .shutdown_timeout(Duration::from_millis(500));
    let mut nodes = Vec::new();
    for id in NODES {
        let directory = directory.join(format!("node-{id}"));
        let node =
            Log::builder(directory).cluster(id, cluster.clone(), network.join(id)).format_if_empty(true).open()?;
        nodes.push(node);
    }
    Ok(nodes)
}

/// Reads to the end of every partition, so that a duplicate after the last expected record is found too.
fn read_all(log: &Log) -> AppResult<Vec<u32>> {
    let reader_at_end = log.reader().topics([TOPIC]).start_offset(StartOffset::Latest).open()?;
    let end_offsets = positions(&reader_at_end)?;

    let mut reader = log.reader().topics([TOPIC]).open()?;
    let mut numbers = Vec::new();
    while positions(&reader)? != end_offsets {
        let records = reader.poll(TIMEOUT)?;
        if records.is_empty() {
            return Err("timed out waiting for records".into());
        }
        for record in &records {
            numbers.push(record.value_str().unwrap_or_default().parse()?);
        }
    }
    Ok(numbers)
}

/// Returns the reader's next offset in each partition.
fn positions(reader: &Reader) -> AppResult<Vec<Offset>> {
    let mut offsets = Vec::new();
    for partition in 0..PARTITIONS {
        offsets.push(reader.position((TOPIC, partition))?.offset);
    }
    Ok(offsets)
}
