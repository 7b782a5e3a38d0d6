//! Publishes real flight data to a three-node cluster, loses a leader halfway, and reads everything back.
//!
//! ```text
//! cargo run --release --example quickstart                  # the flights in examples/data
//! cargo run --release --example quickstart -- PATH          # another file in the same format
//! cargo run --release --example quickstart -- --data DIR    # keep the nodes' logs in DIR
//! ```
//!
//! Each flight becomes a record. The key is the aircraft's tail number, the timestamp is the scheduled departure, and
//! the value is the line of JSON. The program checks that every record is read back once and unchanged, in send order
//! per key, and then replays the topic from an offset and from a timestamp. A second run on the same directory appends
//! the file again and checks only the new records.

#[path = "shared/flights.rs"]
pub(crate) mod flights;
#[path = "shared/program.rs"]
pub(crate) mod program;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use flights::Flight;
use program::AppResult;
use taffrail::config::{ClusterConfig, Retention};
use taffrail::consumer::StartOffset;
use taffrail::error::LogDirProblem;
use taffrail::transport::InProcessNetwork;
use taffrail::types::NodeId;
use taffrail::{Error, Log, Offset, Producer, Reader, Record, TopicConfig};

pub(crate) const USAGE: &str = "\
usage: quickstart [PATH] [--data DIR]

Publishes the flights in PATH (JSON Lines, default: examples/data) to three nodes, and stops one of them halfway.
Then reads the flights back and checks them.
The logs are stored in DIR, or in a temporary directory that is deleted on exit.";

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const TOPIC: &str = "flights";
const PARTITIONS: u32 = 8;
/// The node that runs the controller and this program's clients.
const VOTER: NodeId = NodeId(1);
const FAILING_NODE: NodeId = NodeId(3);
const TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), try_main)
}

pub(crate) fn try_main(arguments: Vec<String>) -> AppResult<()> {
    let (path, data_dir) = parse_args(arguments)?;
    if let Some(data_dir) = &data_dir {
        check_data_dir(data_dir)?;
    }
    // The temporary directory is deleted on drop.
    let temp_dir = tempfile::tempdir()?;
    let directory = data_dir.unwrap_or_else(|| temp_dir.path().to_owned());
    let mut out = io::stdout();
    let summary = run(&path, &directory, &mut out)?;
    Ok(writeln!(out, "{summary}")?)
}

/// Returns the input file, and the log directory if `--data` was given.
fn parse_args(arguments: Vec<String>) -> AppResult<(PathBuf, Option<PathBuf>)> {
    let (mut path, mut data_dir) = (None, None);
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--data" => data_dir = Some(PathBuf::from(arguments.next().ok_or("--data needs a directory")?)),
            flag if flag.starts_with('-') => return Err(format!("unknown flag {flag}; see --help").into()),
            other if path.is_none() => path = Some(PathBuf::from(other)),
            other => return Err(format!("unexpected argument {other:?}: only one PATH is allowed").into()),
        }
    }
    Ok((path.unwrap_or_else(|| FLIGHTS_PATH.into()), data_dir))
}

/// Rejects an existing directory unless it is empty or from an earlier run.
fn check_data_dir(directory: &Path) -> AppResult<()> {
    if !directory.is_dir() || node_dir(directory, VOTER).is_dir() || directory.read_dir()?.next().is_none() {
        return Ok(());
    }
    Err(format!("{} is neither empty nor a log directory from an earlier run", directory.display()).into())
}

/// Record and key counts of a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) published: usize,
    pub(crate) read: usize,
    pub(crate) keys: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "published {}, read {}, keys {}, order kept", self.published, self.read, self.keys)
    }
}

/// Publishes the file to a cluster in `directory` and verifies it, reporting progress to `out`.
pub(crate) fn run(path: &Path, directory: &Path, out: &mut impl Write) -> AppResult<Summary> {
    let flights = flights::read(path)?;
    let network = InProcessNetwork::new();
    let [log, second, failing] = start_cluster(directory, &network)?;
    prepare_topic(&log)?;
    writeln!(out, "started 3 nodes in {}, with {PARTITIONS} partitions of 3 replicas", directory.display())?;
    let mut reader = open_at_end(&log)?;
    let start_offsets = positions(&reader)?;

    let producer = log.producer().open()?;
    let (first_half, second_half) = flights.split_at(flights.len() / 2);
    publish(&producer, first_half)?;
    // A disconnected node cannot hand over its partitions, so to the other nodes this is a crash.
    let led = partitions_led_by(&log, FAILING_NODE)?;
    network.disconnect(FAILING_NODE);
    failing.close()?;
    writeln!(
        out,
        "stopped node {FAILING_NODE} abruptly after {} flights; it led partitions {led:?}",
        first_half.len()
    )?;
    publish(&producer, second_half)?;
    // The producer retries until the new leaders have committed every record.
    producer.close()?;

    let read = read_to_end(&log, &mut reader)?;
    ensure(by_key(&read) == by_key(&flights), "the flights read differ from those published")?;
    let keys = by_key(&read).into_keys().flatten().count();

    for (partition, offset) in (0..).zip(start_offsets) {
        reader.seek(TOPIC, partition, offset)?;
    }
    ensure(by_key(&read_to_end(&log, &mut reader)?) == by_key(&flights), "the replay differs from the first read")?;
    writeln!(out, "replayed by offset: {} records", read.len())?;

    if let Some(time) = second_half.first().map(|flight| flight.scheduled) {
        // In each partition, the reader moves to the first record at or after `time`. An earlier run may have written
        // that record, so the replay can return more flights than this run published.
        reader.seek_to_time(TOPIC, time)?;
        let replayed = read_to_end(&log, &mut reader)?;
        let count_from_time = |flights: &[Flight]| flights.iter().filter(|flight| flight.scheduled >= time).count();
        ensure(count_from_time(&replayed) >= count_from_time(&flights), "the replay by timestamp starts too late")?;
        writeln!(out, "replayed from timestamp {time}: {} records", replayed.len())?;
    }

    second.close()?;
    log.close()?;
    Ok(Summary { published: flights.len(), read: read.len(), keys })
}

fn node_dir(directory: &Path, id: NodeId) -> PathBuf {
    directory.join(format!("node-{id}"))
}

/// Opens three nodes in this process. Nodes on different machines need a `Transport` over a real network instead.
fn start_cluster(directory: &Path, network: &InProcessNetwork) -> AppResult<[Log; 3]> {
    // With the default timeouts, the controller would take 9 s to notice the failure.
    let cluster = ClusterConfig::new("quickstart", [VOTER])
        .heartbeat_interval(Duration::from_millis(100))
        .session_timeout(Duration::from_secs(1))
        .shutdown_timeout(Duration::from_millis(500));
    match Log::format(node_dir(directory, VOTER), VOTER, &cluster) {
        Ok(()) | Err(Error::InvalidLogDir { reason: LogDirProblem::AlreadyFormatted, .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let open = |id| Log::builder(node_dir(directory, id)).cluster(id, cluster.clone(), network.join(id)).open();
    let nodes = [open(VOTER)?, open(NodeId(2))?, open(FAILING_NODE)?];
    for node in &nodes {
        node.wait_for_nodes(nodes.len(), TIMEOUT)?;
    }
    Ok(nodes)
}

/// Creates the topic if needed, and waits until all replicas are in sync and the leaders are spread over the nodes.
fn prepare_topic(log: &Log) -> AppResult<()> {
    // Retention defaults to 7 days and uses record timestamps, so it would delete these flights from 2013 immediately.
    let config = TopicConfig::new().partitions(PARTITIONS).replication_factor(3).retention(Retention::forever());
    let differences = log.ensure_topic(TOPIC, config)?.differences;
    ensure(differences.is_empty(), &format!("topic {TOPIC:?} exists with a different config: {differences:?}"))?;
    // The node that failed in an earlier run must catch up before it can lead again.
    let started = Instant::now();
    while !log.describe_cluster()?.under_replicated.is_empty() {
        ensure(started.elapsed() < TIMEOUT, "timed out waiting for the replicas to catch up")?;
        std::thread::sleep(Duration::from_millis(10));
    }
    log.elect_preferred_leaders()?;
    Ok(())
}

fn partitions_led_by(log: &Log, node: NodeId) -> AppResult<Vec<u32>> {
    let states = (0..).zip(log.partition_states(TOPIC)?);
    Ok(states.filter(|(_, state)| state.leader == Some(node)).map(|(partition, _)| partition).collect())
}

/// Sends the flights without waiting for acknowledgements. Closing the producer reports any failure.
fn publish(producer: &Producer, flights: &[Flight]) -> AppResult<()> {
    for flight in flights {
        let record = Record::new(&flight.line).timestamp(flight.scheduled);
        match &flight.tail_number {
            Some(tail) => producer.send(TOPIC, record.key(tail))?,
            None => producer.send(TOPIC, record)?,
        };
    }
    Ok(())
}

fn open_at_end(log: &Log) -> AppResult<Reader> {
    Ok(log.reader().topics([TOPIC]).start_offset(StartOffset::Latest).open()?)
}

/// Returns the reader's position in each partition.
fn positions(reader: &Reader) -> AppResult<Vec<Offset>> {
    (0..PARTITIONS).map(|partition| Ok(reader.position(TOPIC, partition)?.offset)).collect()
}

/// Reads all committed records after the reader's positions.
fn read_to_end(log: &Log, reader: &mut Reader) -> AppResult<Vec<Flight>> {
    let (end_offsets, mut flights) = (positions(&open_at_end(log)?)?, Vec::new());
    while positions(reader)? != end_offsets {
        let records = reader.poll(TIMEOUT)?;
        ensure(!records.is_empty(), "timed out waiting for records")?;
        for record in &records {
            flights.push(Flight {
                tail_number: record.key().map(|key| String::from_utf8_lossy(key).into_owned()),
                scheduled: record.timestamp().ok_or("a record has no timestamp")?,
                line: record.value_str().ok_or("a record is not valid UTF-8")?.to_owned(),
            });
        }
    }
    Ok(flights)
}

/// Groups flights by tail number, keeping their order. Flights without one have no defined order and are sorted.
fn by_key(flights: &[Flight]) -> BTreeMap<Option<&str>, Vec<&Flight>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for flight in flights {
        groups.entry(flight.tail_number.as_deref()).or_default().push(flight);
    }
    groups.entry(None).or_default().sort_by_key(|flight| &flight.line);
    groups
}

fn ensure(condition: bool, message: &str) -> AppResult<()> {
    if condition { Ok(()) } else { Err(message.into()) }
}
