//! Publishes real flights to a three-node cluster, stops one node halfway, and reads every flight back.
//!
//! ```text
//! cargo run --example quickstart            # the flights in examples/data
//! cargo run --example quickstart -- PATH    # another file in the same format
//! ```

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, Record, Timestamp, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn main() -> ExitCode {
    let path = std::env::args().nth(1);
    if let Err(error) = run(path.as_deref().unwrap_or(FLIGHTS_PATH)) {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(path: &str) -> AppResult<()> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let text = text.trim_start_matches('\u{feff}'); // Some editors start a file with a byte order mark.
    let mut flights = Vec::new();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let (tail, scheduled) = parse_flight(line).map_err(|error| format!("{path}, line {number}: {error}"))?;
        flights.push((tail, scheduled, line));
    }

    // Start three nodes in this process. Node 1 is the controller, and short timeouts make the failover quick.
    let root = tempfile::tempdir()?;
    let directory = |id: NodeId| root.path().join(format!("node-{id}"));
    let network = InProcessNetwork::new();
    let cluster = ClusterConfig::new("quickstart", [NodeId(1)])
        .heartbeat_interval(Duration::from_millis(100))
        .session_timeout(Duration::from_secs(1))
        .election_timeout(Duration::from_millis(300))
        .shutdown_timeout(Duration::from_millis(500));
    let start =
        |id| Log::builder(directory(id)).cluster(id, cluster.clone(), network.join(id)).format_if_empty(true).open();
    let log = start(NodeId(1))?;
    let second = start(NodeId(2))?;
    let third = start(NodeId(3))?;

    let config = TopicConfig::new().partitions(8).replication_factor(3);
    log.create_topic("flights", config)?;
    println!("started 3 nodes, with 8 partitions of 3 replicas");

    // Publish each flight with the aircraft's tail number as its key.
    let producer = log.producer().open()?;
    let mut sent: BTreeMap<Vec<u8>, Vec<String>> = BTreeMap::new();
    for (index, (tail, scheduled, line)) in flights.iter().enumerate() {
        if index == flights.len() / 2 {
            network.disconnect(NodeId(3)); // To the other nodes, this is a crash.
            println!("stopped node 3 abruptly after {index} flights");
        }
        let mut record = Record::new(line).timestamp(*scheduled);
        if let Some(tail) = tail {
            record = record.key(tail);
            sent.entry(tail.clone().into_bytes()).or_default().push(line.to_string());
        }
        let _ = producer.send("flights", record)?;
    }
    producer.close()?; // Retries until the new leaders have committed every record.

    // Read the topic from the beginning. A reader is a consumer without a group.
    let mut reader = log.reader().topics(["flights"]).open()?;
    let mut received: BTreeMap<Vec<u8>, Vec<String>> = BTreeMap::new();
    let mut read = 0;
    while read < flights.len() {
        let records = reader.poll(TIMEOUT)?;
        if records.is_empty() {
            return Err(format!("timed out after reading {read} flights").into());
        }
        for record in &records {
            read += 1;
            if let (Some(tail), Some(line)) = (record.key(), record.value_str()) {
                received.entry(tail.to_vec()).or_default().push(line.to_owned());
            }
        }
    }
    for node in [third, second, log] {
        node.close()?;
    }

    if received != sent {
        return Err("the flights read differ from those published".into());
    }
    println!("published {}, read {read}, keys {}, order kept", flights.len(), received.len());
    Ok(())
}

/// Returns the tail number and the departure time of `{"tail":"N14228","scheduled":"2013-01-01T05:15:00-05:00"}`.
pub(crate) fn parse_flight(line: &str) -> AppResult<(Option<String>, Timestamp)> {
    let flight: serde_json::Value = serde_json::from_str(line)?;
    let tail = match &flight["tail"] {
        serde_json::Value::String(tail) => Some(tail.clone()),
        serde_json::Value::Null => None,
        other => return Err(format!("tail is {other}, expected a string or null").into()),
    };
    let text = flight["scheduled"].as_str().ok_or("scheduled is missing or not a string")?;
    let Ok(scheduled) = chrono::DateTime::parse_from_rfc3339(text) else {
        return Err(format!("{text:?} is not an RFC 3339 timestamp").into());
    };
    Ok((tail, Timestamp(scheduled.timestamp_millis())))
}
