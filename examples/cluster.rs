//! Kills the active controller of a three-node cluster under load, and checks that no record is lost or duplicated.
//!
//! ```text
//! cargo run --release --features raft --example cluster
//! ```
//!
//! All three nodes are voters and hold replicas. The two survivors elect a new controller, which fences the failed node
//! and moves its partitions to other leaders. The producer sees a pause, but no error.

#[path = "shared/program.rs"]
mod program;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use program::AppResult;
use taffrail::config::ClusterConfig;
use taffrail::consumer::StartOffset;
use taffrail::transport::InProcessNetwork;
use taffrail::types::NodeId;
use taffrail::{Log, Offset, Producer, Reader, Record, TopicConfig};

const USAGE: &str = "\
usage: cluster

Runs three nodes in a temporary directory, kills the active controller under load, and checks the records.";

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TOPIC: &str = "numbers";
const PARTITIONS: u32 = 6;
const ROUNDS: u32 = 100;
const RECORDS_PER_ROUND: u32 = 1000;
const SESSION_TIMEOUT: Duration = Duration::from_secs(1);
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(15);

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), |arguments| match arguments.first() {
        Some(argument) => Err(format!("unexpected argument {argument:?}; see --help").into()),
        None => run(tempfile::tempdir()?.path(), &mut io::stdout()),
    })
}

pub(crate) fn run(directory: &Path, out: &mut impl Write) -> AppResult<ExitCode> {
    let network = InProcessNetwork::new();
    let nodes = start_cluster(directory, &network)?;
    let controller = nodes[0].describe_cluster()?.controller;
    writeln!(out, "started 3 nodes; node {controller} is the active controller")?;

    // The clients run on a node that survives.
    let log = if controller == NODES[0] { &nodes[1] } else { &nodes[0] };
    log.create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS).replication_factor(3))?;
    let producer = log.producer().delivery_timeout(TIMEOUT).open()?;

    let (mut acknowledged, mut pause) = (0, Duration::ZERO);
    for round in 0..ROUNDS {
        let started = Instant::now();
        send(&producer, acknowledged..acknowledged + RECORDS_PER_ROUND)?;
        if round == ROUNDS / 2 {
            // To the other nodes, this is a crash. The records of this round are still in flight.
            network.disconnect(controller);
            writeln!(out, "killed node {controller} after {acknowledged} acknowledged records")?;
        }
        producer.flush()?; // Fails unless every record is acknowledged.
        acknowledged += RECORDS_PER_ROUND;
        pause = pause.max(started.elapsed());
    }
    producer.close()?;
    writeln!(out, "node {} is the new active controller", log.describe_cluster()?.controller)?;
    writeln!(out, "pause {pause:.2?} (session timeout {SESSION_TIMEOUT:?}, election timeout {ELECTION_TIMEOUT:?})")?;

    let numbers = read_all(log)?;
    let distinct: BTreeSet<_> = numbers.iter().collect();
    let lost = (0..acknowledged).filter(|number| !distinct.contains(number)).count();
    let duplicated = numbers.len() - distinct.len();
    for node in nodes {
        node.close()?;
    }
    writeln!(out, "acknowledged {acknowledged}, lost {lost}, duplicated {duplicated}")?;
    Ok(if lost + duplicated == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn start_cluster(directory: &Path, network: &InProcessNetwork) -> AppResult<Vec<Log>> {
    // With the default timeouts, the pause would be about 10 s.
    let cluster = ClusterConfig::new("example", NODES)
        .heartbeat_interval(Duration::from_millis(100))
        .session_timeout(SESSION_TIMEOUT)
        .election_timeout(ELECTION_TIMEOUT)
        .shutdown_timeout(Duration::from_millis(500));
    let mut nodes = Vec::new();
    for id in NODES {
        let directory = directory.join(format!("node-{id}"));
        Log::format(&directory, id, &cluster)?;
        nodes.push(Log::builder(directory).cluster(id, cluster.clone(), network.join(id)).open()?);
    }
    for node in &nodes {
        node.wait_for_nodes(NODES.len(), TIMEOUT)?;
    }
    Ok(nodes)
}

/// Spreads `numbers` over the partitions, without waiting for acknowledgements.
fn send(producer: &Producer, numbers: Range<u32>) -> AppResult<()> {
    for number in numbers {
        producer.send(TOPIC, Record::new(&number.to_string()).partition(number % PARTITIONS))?;
    }
    Ok(())
}

/// Reads to the end of every partition, so that a duplicate after the last expected record is found too.
fn read_all(log: &Log) -> AppResult<Vec<u32>> {
    let open = |start| log.reader().topics([TOPIC]).start_offset(start).open();
    let end_offsets = positions(&open(StartOffset::Latest)?)?;
    let (mut reader, mut numbers) = (open(StartOffset::Earliest)?, Vec::new());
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

fn positions(reader: &Reader) -> AppResult<Vec<Offset>> {
    (0..PARTITIONS).map(|partition| Ok(reader.position(TOPIC, partition)?.offset)).collect()
}
